//! The jobs that callers submit for a key, and their results.

use std::sync::Arc;

use bytes::Bytes;
use quorate_model::{
    gc_epoch::GcEpoch,
    indexed_queue::IndexedQueue,
    limits::RECORD_METADATA_BYTES,
    storage::{IoId, RecordKey, format::Record, record_chunks, secondary_index::IndexRules},
    versions::{
        ClientPutOrDelete, Dot, NewActorReason, VersionSet, VersionVector, WriteConstraints,
        counter::CompactedBase,
        mode::{WriteEffect, document::edit::EditKind},
        strong::Round,
    },
};
use quorate_ring::{ClusterVersion, MemberId, NodeUuid};
use smallvec::SmallVec;

use super::{
    corruption::CorruptionId,
    local_record::{LocalRecord, PriorState, StoredRecord, UnreadRecord},
    paxos_jobs::{AcceptorVote, PaxosResult, Proposal},
    record_location::Location,
};
use crate::message::{Overwrite, RecordHash, RpcId};
pub use quorate_model::versions::Rejection;

/// Identifies an operation that this node coordinates. Its requests to peers carry it in their [`RpcId`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OpHandle(pub u64);

impl OpHandle {
    /// Returns the operation that has sent the request with this id.
    pub const fn from_rpc_id(id: RpcId) -> Self {
        Self(id.0 & ((1 << RpcId::OPERATION_ID_BITS) - 1))
    }

    /// Returns the id of the operation's first round of requests.
    pub const fn first_rpc_id(self) -> RpcId {
        RpcId(self.0)
    }
}

/// A write of one of this node's own records, on its way to the store.
#[derive(Clone, Copy, Debug)]
pub struct PendingRecordWrite<'a> {
    /// The record that is written.
    pub key: &'a RecordKey,
    /// The state that is written; absent if the record is deleted.
    pub new: &'a LocalRecord,
    /// True unless another record of the same Merkle leaf is being written outside this batch.
    pub is_alone_in_leaf: bool,
    /// False if the next write of this batch is in the same Merkle leaf.
    pub is_last_in_leaf: bool,
    pub(super) entry: &'a ActiveKey,
    /// The key's earlier writes that have not completed.
    pub(super) pending: &'a [WriteInFlight],
}

impl PendingRecordWrite<'_> {
    /// Returns the state after the key's last completed write.
    pub fn durable(self) -> PriorState {
        self.entry.durable_state()
    }

    /// Returns each state that this write may replace on disk, oldest first. There are several, because a
    /// full disk may reject any write that has not completed.
    pub fn possible_prior_states(self) -> impl Iterator<Item = PriorState> {
        let pending = self.pending.iter().map(|write| PriorState::Read(write.state.clone()));
        std::iter::once(self.durable()).chain(pending)
    }
}

/// Something that a job has come across, and that the node reports.
#[derive(Debug)]
pub enum Finding {
    /// A merge has found different writes under one dot.
    ReusedDot,
    /// The job did not need to read the record.
    ReadSkipped(SkippedRead),
}

/// A read of the store that a replica has done without.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SkippedRead {
    /// The replica has confirmed that its record has this hash.
    Confirmed(RecordHash),
    /// The replica has replaced its record by this encoded one. Its derived tables have assumed the summary.
    Overwritten(Bytes, UnreadRecord),
}

/// A completed write of a record, with the state before and after.
#[derive(Debug)]
pub struct CompletedRecordWrite {
    /// The record or hint that was written.
    pub location: Location,
    /// The state that the write has replaced.
    pub old: PriorState,
    /// The state that is now stored; absent if the record was deleted.
    pub new: LocalRecord,
}

/// The recipient of a job's result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobRequester {
    /// An operation of this node.
    Op(OpHandle),
    /// One of a background operation's many jobs, with its index. Its record bypasses the cache.
    BulkItem(OpHandle, u32),
    /// A peer, with the id of the request to which the result belongs.
    Peer(MemberId, RpcId),
    /// A peer's read, with the conditions under which the response may omit data.
    PeerRead(MemberId, RpcId, ReadReplyOptions),
    /// A peer that lacks the base of a delta, and gets the whole record instead.
    LaggingPeer(MemberId, RpcId),
    /// An anti-entropy task: a comparison of Merkle trees, started by this node or by a peer.
    AntiEntropy(u64),
    /// A request for all hints that this node keeps of one key.
    HintLookup(u64),
    /// Tombstone garbage collection, which either reads a record to vote on it, or purges it.
    Gc(u64),
    /// Background expiry and cleanup, with the index of the due-work row in the current step.
    Expiry(usize),
    /// A peer that acts as Paxos proposer for a strongly consistent key.
    Proposer(MemberId, RpcId),
    /// No recipient: a repair in the background.
    Nobody,
}

/// The conditions under which the response to a peer's read may omit data.
/// [`Fetch`](crate::message::fetch_record::Fetch) describes the fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadReplyOptions {
    /// If the values exceed this many bytes, the response may leave them out. `None` asks for a full read.
    pub digest_threshold: Option<u32>,
    /// The hash of a record that the peer has. A record with the same bytes is not sent.
    pub cached_hash: Option<RecordHash>,
}

impl JobRequester {
    /// Returns the caller's handle, if it is an operation of this node.
    pub(super) const fn op_handle(self) -> Option<OpHandle> {
        if let Self::Op(handle) | Self::BulkItem(handle, _) = self { Some(handle) } else { None }
    }

    /// Returns true if no client waits for this caller's job.
    pub(super) const fn is_background(self, job: &Job) -> bool {
        match self {
            // An operation's job is background work if it merges a record for a range transfer, or
            // removes a record in the cleanup after a ring change.
            Self::Op(_) => {
                matches!(job, Job::Merge(_) | Job::DeleteIfUnchanged(..) | Job::Quarantine(..))
            }
            Self::Peer(..)
            | Self::PeerRead(..)
            | Self::LaggingPeer(..)
            | Self::HintLookup(_)
            | Self::Proposer(..) => false,
            Self::BulkItem(..)
            | Self::AntiEntropy(_)
            | Self::Expiry(_)
            | Self::Gc(_)
            | Self::Nobody => true,
        }
    }

    /// Returns the peer that counts this job's result towards a write quorum, and the id of its
    /// request.
    pub const fn peer_awaiting_ack(self) -> Option<(MemberId, RpcId)> {
        match self {
            Self::Peer(node, id) | Self::Proposer(node, id) => Some((node, id)),
            Self::Op(_)
            | Self::BulkItem(..)
            | Self::PeerRead(..)
            | Self::LaggingPeer(..)
            | Self::AntiEntropy(_)
            | Self::HintLookup(_)
            | Self::Expiry(_)
            | Self::Gc(_)
            | Self::Nobody => None,
        }
    }
}

/// A client's write that this node coordinates, with the limits that it must respect.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct ClientWriteJob {
    /// The value or deletion, with its causal context and operation id.
    pub write: ClientPutOrDelete,
    /// What the write does to the key under the bucket's mode.
    pub effect: WriteEffect,
    /// The key's state, merged from a quorum of replicas, or from fewer if it already contains this write.
    /// None if the caller has not read the key first.
    pub base: Option<VersionSet>,
    /// The GC epoch when `base` was read. Purging tombstones raises this counter, so an
    /// older value shows that `base` may hold deleted data.
    pub gc_epoch: GcEpoch,
    /// The precondition and the limits that the write must meet.
    pub checks: WriteConstraints,
    /// Determines the formats that the new record may use.
    pub cluster_version: ClusterVersion,
    /// True if the store is known to lack the key, so that the read is skipped.
    pub is_known_absent: bool,
    /// True if the write was sent before, so that its first attempt may be stranded.
    pub is_resent: bool,
    /// True if the record must remember the write's id for much longer than usual.
    pub remembers_retry: bool,
    /// True if the other replicas can use an [`Overwrite`].
    pub allows_overwrite: bool,
}

impl ClientWriteJob {
    /// True if the write may be replicated as a delta of the state `before` it.
    pub(super) fn may_replicate_as_delta_of(&self, before: &VersionSet) -> bool {
        // A delta would lack the operation ids of all but the first value of a restore.
        !matches!(self.effect, WriteEffect::Restore(_))
            && before.counter().is_none_or(|counter| !counter.duplicates.is_empty())
    }

    /// Returns the limit `record_bytes` for this write. Only ordinary writes that add data have one.
    pub(super) fn record_bytes_max(&self) -> usize {
        let mut values_max = self.checks.siblings_bytes_max;
        let adds_data = if let WriteEffect::EditDocument(edit) = self.effect {
            values_max = values_max.max(edit.bytes_max as usize);
            edit.kind != EditKind::Renew
        } else {
            matches!(
                self.effect,
                WriteEffect::AddSibling
                    | WriteEffect::UpdateSiblings
                    | WriteEffect::AddSetMember
                    | WriteEffect::Overwrite
                    | WriteEffect::Increment(_)
            )
        };
        if adds_data && self.write.value.is_some() {
            values_max + RECORD_METADATA_BYTES
        } else {
            usize::MAX
        }
    }
}

/// A request to vote on the compaction of a counter.
#[derive(Debug)]
pub struct CompactionVoteRequest {
    /// The total that is to replace the compacted subtotals and duplicate entries.
    pub base: CompactedBase,
    /// The initiator's hash of the subtotals and duplicate entries to compact.
    pub part_hash: u128,
    /// False for the second vote, which follows the raising of the GC epoch.
    pub is_first_vote: bool,
}

/// A job on one key.
#[derive(Debug)]
pub enum Job {
    /// Reads the key's durable state. A cached record may be used.
    Read,
    /// Reads the durable state from the disk, not from the cache.
    ReadDurable,
    /// Reads the latest state, including changes that are not durable yet.
    ReadLatest,
    /// Merges a state from another node into the local record.
    Merge(IncomingMerge),
    /// Merges a handed-off hint, and syncs the write whatever the node's durability setting, because the
    /// sender deletes its hint afterwards.
    MergeSynced(IncomingMerge),
    /// Applies a client's write, for which this node creates the new version.
    Coordinate(Box<ClientWriteJob>),
    /// Replaces the values that expired at or before `before_ms` (Unix milliseconds) by tombstones.
    Expire {
        /// The latest expiry time that counts as expired, in Unix milliseconds.
        before_ms: u64,
    },
    /// Deletes the record if it still has these bytes and no write is in progress. The caller has
    /// confirmed that the key's owners hold it. Empty bytes mean that the key must be absent.
    ///
    /// The caller passes the decoded record if a [range tracker](super::absent_key_tracking) has just proved
    /// it unchanged. The read is then skipped.
    DeleteIfUnchanged(Bytes, Option<Arc<StoredRecord>>),
    /// Moves the record into quarantine if it still has these bytes. The number is the current time in
    /// Unix milliseconds. The record is so old that tombstones of its key may have been purged
    /// since, so no node would merge it.
    Quarantine(Bytes, u64),
    /// Deletes the record whatever its state, because its bucket was dropped.
    Remove,
    /// Makes a suspect record count for quorums again, because no other replica has more to recover.
    EndRecovery {
        /// True to delete the record if it is unreadable. Otherwise such a record is left as it is.
        deletes_unreadable: bool,
    },
    /// Carries out garbage collection, if the record is still in the state that the owners agreed
    /// on.
    Gc(GcRequest),
    /// Votes on the compaction of a counter. [`JobResult::Stored`] means yes.
    VoteOnCompaction(Box<CompactionVoteRequest>),
    /// Applies the counter compaction that the owners have agreed on.
    CompactCounter(Box<CompactedBase>),
    /// Deletes a secondary index entry, unless the record still needs it. Produces no result.
    DeleteIndexEntry(Bytes, Box<IndexRules>),
    /// Paxos phase 1 on a strong key: promises to ignore rounds below this one.
    Promise(Round),
    /// Paxos phase 2 on a strong key: accepts a proposed state. The version vector is its base, as in
    /// [`IncomingMerge`]. The number is the GC epoch under which the proposer made the state.
    Accept(VersionSet, VersionVector, GcEpoch),
    /// Applies operations to a strong key.
    Propose(Box<Proposal>),
    /// Recovers the corrupt record of a strong key. All other owners have promised the Paxos round, and
    /// the version set is the newest state among them.
    Recover(CorruptionId, Round, VersionSet),
}

/// A key's state from another node, to be merged into the local record.
#[derive(Debug)]
pub struct IncomingMerge {
    /// The versions to merge: a whole state, or a delta.
    pub incoming: VersionSet,
    /// If `incoming` is a delta, the version vector that the local state must include. Otherwise empty.
    pub base: VersionVector,
    /// The encoded record of `incoming`. It is stored unchanged if the merge adds nothing to it.
    pub bytes: Option<Bytes>,
    /// Identifies the corruption of the local record that this merge repairs. Set only if `incoming`
    /// contains the state of every other replica, read after the corruption was found.
    pub repairs_corruption: Option<CorruptionId>,
    /// The sender's GC epoch when it read or created the state. Purging tombstones raises
    /// this counter, and this replica rejects states with an older value.
    pub gc_epoch: GcEpoch,
    /// For strong keys: true if this node may count the state as accepted in Paxos, not merely copy it.
    pub may_vote: bool,
    /// True if a [range tracker](super::absent_key_tracking) has just proved the key absent, so the read is
    /// skipped.
    pub is_known_absent: bool,
    /// Names a record that `bytes` may replace without a read.
    pub overwrite: Option<Overwrite>,
}

impl IncomingMerge {
    /// Makes the `IncomingMerge` for a record that another node has sent. `bytes` is the record's encoding.
    pub fn from_peer_record(record: Record, bytes: Bytes, gc_epoch: GcEpoch) -> Self {
        Self {
            incoming: record.version_set,
            base: VersionVector::new(),
            // A suspect record's bytes cannot be stored as they are: that flag describes the sender's copy.
            bytes: (!record.suspect).then_some(bytes),
            repairs_corruption: None,
            gc_epoch,
            may_vote: false,
            is_known_absent: false,
            overwrite: None,
        }
    }

    /// Turns this into the merge of a delta, unless `base` is empty. The bytes of a delta are never stored.
    #[must_use]
    pub fn with_delta_base(self, base: VersionVector) -> Self {
        let bytes = self.bytes.filter(|_| base.is_empty());
        Self { base, bytes, ..self }
    }
}

/// The result of a job.
#[derive(Debug)]
pub enum JobResult {
    /// The state that a read job has found.
    Read(LocalRecord),
    /// The coordinator has created the new version `dot` in memory; `dot` is none if the write was a
    /// duplicate. [`JobResult::Stored`] follows once the version is durable.
    Coordinated {
        /// The dot of the new version; `None` if the write was a duplicate.
        dot: Option<Dot>,
        /// Why the node took a new actor for this write. `None` if it did not.
        rule: Option<NewActorReason>,
        /// The key's record after the write.
        stored: Arc<StoredRecord>,
        /// The encoded delta, if it is worth sending instead of the record.
        delta: Option<Bytes>,
        /// Names the record that `stored` may replace without a read. Never set together with `delta`.
        overwrite: Option<Overwrite>,
        /// For a document patch: the number of top-level fields added or removed.
        changes: Option<i64>,
    },
    /// The store has completed the writes that the job depends on, if there were any.
    Stored {
        /// True if the state is synced to disk, so that it survives a power cut.
        durable: bool,
    },
    /// Garbage collection of this record has begun. [`JobResult::Stored`] follows.
    GcStarted(Arc<StoredRecord>),
    /// The result of a Paxos job on a strong key.
    Strong(PaxosResult),
    /// The job was rejected, and has not changed the key.
    Rejected(Rejection),
}

impl JobResult {
    /// Returns the result for one of the [`WaitingCallers`].
    pub(super) fn once_stored(durable: bool, vote: Option<Box<AcceptorVote>>) -> Self {
        vote.map_or(Self::Stored { durable }, |vote| Self::from_acceptor_vote(*vote))
    }
}

/// A write of a record that the store has not completed.
#[derive(Debug)]
pub(crate) struct WriteInFlight {
    pub(crate) io_id: IoId,
    pub(crate) state: LocalRecord,
    pub(crate) callers: WaitingCallers,
}

/// The callers to notify when a write completes. A caller that is listed with a Paxos vote gets that vote;
/// the others get [`JobResult::Stored`].
pub(crate) type WaitingCallers = SmallVec<(JobRequester, Option<Box<AcceptorVote>>), 1>;

/// A key that has jobs or writes in progress.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub(crate) struct ActiveKey {
    /// True while `durable` is unknown, so that jobs must wait: for a read, or for the write over `unread`.
    pub(crate) is_reading: bool,
    /// The durable record, while it is overwritten without having been read.
    pub(crate) unread: Option<UnreadRecord>,
    /// True if an uncached record was only stored for a peer. The next such write needs only its hash.
    pub(crate) is_only_stored: bool,
    /// True if the state comes from the cache. The record on disk may have been corrupted since.
    pub(crate) from_cache: bool,
    /// True if a job has read the key. Only then is its absence worth caching.
    pub(crate) was_read: bool,
    /// True if a bulk job has touched the key. Caching such records would evict those that clients use.
    pub(crate) skips_cache: bool,
    /// The jobs that have not started, indexed by operation for cancellation.
    pub(crate) queue: IndexedQueue<Option<OpHandle>, (JobRequester, Job)>,
    /// Total bytes of the values from other nodes in the queue.
    pub(crate) queued_bytes: usize,
    pub(crate) latest: LocalRecord,
    pub(crate) durable: LocalRecord,
    /// The writes that the store has not completed, oldest first.
    pub(crate) writes: SmallVec<WriteInFlight, 1>,
    /// The corrupt record on disk, or empty bytes if its state is unknown. The next write stores every chunk
    /// that these bytes do not list, and deletes the listed chunks that are no longer needed.
    pub(crate) corrupt_bytes: Option<Bytes>,
}

impl ActiveKey {
    /// Makes the `ActiveKey` for a key whose record is cached, so that jobs can run immediately.
    pub(crate) fn from_cached_record(local: LocalRecord) -> Self {
        let unknown = Self::awaiting_store_read();
        Self {
            is_reading: false,
            from_cache: true,
            latest: local.clone(),
            durable: local,
            ..unknown
        }
    }

    /// Makes the `ActiveKey` for a key whose record must be read from the store.
    pub(crate) fn awaiting_store_read() -> Self {
        Self {
            is_reading: true,
            unread: None,
            is_only_stored: false,
            from_cache: false,
            skips_cache: false,
            was_read: false,
            queued_bytes: 0,
            queue: IndexedQueue::new(),
            latest: LocalRecord::Absent,
            durable: LocalRecord::Absent,
            writes: SmallVec::new(),
            corrupt_bytes: None,
        }
    }

    /// Returns the state after the key's last completed write. The key must not be waiting for a read.
    pub(crate) fn durable_state(&self) -> PriorState {
        self.unread.map_or_else(|| PriorState::Read(self.durable.clone()), PriorState::Unread)
    }

    /// Returns every record that the disk may hold when the next write of this key is applied. A full disk
    /// may reject any of the writes in progress. Empty bytes stand for no record.
    pub(crate) fn records_possibly_on_disk(&self) -> impl Iterator<Item = &[u8]> {
        let states = self.writes.iter().map(|write| &write.state).chain([&self.durable]);
        let records = states.map(|local| local.encoded_bytes().map_or(&[][..], |bytes| bytes));
        records.chain(self.corrupt_bytes.as_deref())
    }

    /// Makes the next write store all chunks again, if writes in flight prevent verifying them on disk.
    /// Returns true in that case. Otherwise a constantly written key would never replace a lost chunk.
    pub(crate) fn force_chunk_rewrite(&mut self) -> bool {
        let has_chunks =
            self.latest.encoded_bytes().is_some_and(|record| record_chunks::is_chunked(record));
        let is_unverified = has_chunks && !self.writes.is_empty();
        if is_unverified {
            self.corrupt_bytes = Some(Bytes::new());
        }
        is_unverified
    }

    /// True if the record must be read from disk before this job, although it is cached. A peer may resend a
    /// cached state because this node's disk has lost it, so a merge that changes nothing is acknowledged
    /// only if the record is still on disk. Jobs that act on a scan's result also check the disk.
    pub(crate) fn must_reread_from_disk(&self, job: &Job) -> bool {
        if !self.from_cache || !self.writes.is_empty() {
            return false;
        }
        match (job, self.latest.version_set()) {
            (Job::ReadDurable | Job::DeleteIndexEntry(..), _) => true,
            (Job::DeleteIfUnchanged(record, _), _) => self.latest.encoded_bytes() != Some(record),
            (Job::Merge(merge) | Job::MergeSynced(merge), Some(local)) => {
                local.subsumes_state(&merge.incoming)
            }
            _ => false,
        }
    }
}

/// What a write of the store is for: records, reserving more actor epochs, or testing a full disk.
#[derive(Debug)]
pub(crate) enum StoreWritePurpose {
    Records {
        /// Each record with the bytes charged to the store queue. Sorted when the command is issued.
        records: SmallVec<(Location, usize), 1>,
        derived_bytes: usize,
    },
    EpochLease {
        uuid: NodeUuid,
        end: u64,
    },
    DiskProbe,
}

/// What consecutive jobs on one key need from the single store write that saves their changes.
#[derive(Debug, Default)]
pub(crate) struct NextStoreWriteFlags {
    /// True if the jobs have changed the key's state in memory since its last store write.
    pub(crate) changed: bool,
    /// True if the write must be fsynced, whatever the node's durability setting.
    pub(crate) must_sync: bool,
}

/// The store write that must complete before a job's result is reported.
pub(crate) enum AwaitedStoreWrite {
    /// None: the result is already reported, or the job has no result.
    No,
    /// The job changed the record, and waits for the write of that change.
    ForNextWrite,
    /// The job changed nothing, and waits until the present state is durable.
    ForPendingWrites,
    /// The job's caller gets this Paxos vote once the vote is on disk. The flag is true if the vote has
    /// changed the record.
    ForVote(AcceptorVote, bool),
}

pub(crate) fn next_io_id(io_ids: &mut u64) -> IoId {
    *io_ids += 1;
    IoId(*io_ids)
}

/// A garbage collection of one record that all owners have agreed on: the digest of the agreed state,
/// and whether to delete the record or compact its version vector.
#[derive(Clone, Copy, Debug)]
pub struct GcRequest {
    /// The digest of the state that the owners agreed on. A record in another state is left unchanged.
    pub digest: u128,
    /// True to delete the record, false to compact its version vector.
    pub deletes: bool,
}

impl Job {
    /// Returns the size of the values that another node has sent with this job.
    pub(super) fn peer_value_bytes(&self) -> usize {
        let (Self::Merge(IncomingMerge { incoming, .. })
        | Self::MergeSynced(IncomingMerge { incoming, .. })
        | Self::Accept(incoming, ..)) = self
        else {
            return 0;
        };
        let values = incoming.siblings().filter_map(|(_, sibling)| sibling.value.as_ref());
        values.map(Bytes::len).sum()
    }

    /// Returns the GC epoch of the state that the job brings from another node. None if the job brings no
    /// such state.
    pub(crate) const fn gc_epoch(&self) -> Option<GcEpoch> {
        match self {
            Self::Merge(merge) | Self::MergeSynced(merge) => Some(merge.gc_epoch),
            Self::Coordinate(intent) if intent.base.is_some() => Some(intent.gc_epoch),
            Self::Accept(_, _, gc_epoch) => Some(*gc_epoch),
            Self::Propose(proposal) => match &proposal.prepared {
                Some((_, _, gc_epoch)) => Some(*gc_epoch),
                None => None,
            },
            Self::Coordinate(_)
            | Self::Read
            | Self::ReadDurable
            | Self::ReadLatest
            | Self::Expire { .. }
            | Self::DeleteIfUnchanged(..)
            | Self::Quarantine(..)
            | Self::Remove
            | Self::EndRecovery { .. }
            | Self::Promise(_)
            | Self::Recover(..)
            | Self::VoteOnCompaction(_)
            | Self::CompactCounter(_)
            | Self::DeleteIndexEntry(..)
            | Self::Gc(_) => None,
        }
    }
}

impl CompletedRecordWrite {
    /// True if an unreadable record became readable.
    pub fn repairs_corruption(&self) -> bool {
        self.old.is_unreadable() && !matches!(self.new, LocalRecord::Unreadable)
    }
}
