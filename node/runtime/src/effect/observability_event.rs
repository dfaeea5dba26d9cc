//! Events for logs, metrics and the simulator's oracles. No logic depends on them.

use quorate_gossip::Event as MembershipEvent;
use quorate_model::{
    gc_epoch::GcEpoch,
    storage::RecordKey,
    versions::{Dot, HlcTimestamp, NewActorReason, OpId, VersionSet, counter::TtlWindowEnd},
};
use quorate_ring::{MemberId, NodeUuid, Phase, RingEpoch};
use quorate_wire::{Limit, QuarantineReason};

use crate::replica::SkippedRead;

/// Something that happened in a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// This node coordinated a write, and created the dot of its new version.
    DotAllocated {
        /// The record's key.
        key: RecordKey,
        /// The dot of the new version.
        dot: Dot,
        /// The id of the write operation that created the version.
        op: OpId,
        /// The version's timestamp, in last-write-wins buckets.
        timestamp: Option<HlcTimestamp>,
        /// In counter buckets: the end of the time window of the subtotal that was incremented.
        window_end: Option<TtlWindowEnd>,
        /// Why the write needed a new actor (epoch) in the key's version vector; `None` if it did not.
        rule: Option<NewActorReason>,
    },
    /// This node has served a peer from the hash that it remembers of a record, without reading the record.
    ReadSkipped {
        /// The record's key.
        key: RecordKey,
        /// What the node did instead.
        read: SkippedRead,
    },
    /// A stored record failed its checksum, or the engine could not read it.
    CorruptRecord {
        /// The record's key.
        key: RecordKey,
    },
    /// This node has merged different writes that had the same dot, and has kept them as concurrent writes.
    EqualDotsDiffer {
        /// The record's key.
        key: RecordKey,
    },
    /// A peer sent a record that failed its checksum, and this node dropped the record.
    CorruptMessage {
        /// The sender.
        from: MemberId,
    },
    /// A read found a replica out of date, and the replica was repaired.
    ReadRepair {
        /// The replica.
        replica: MemberId,
        /// True if the read waited for the repair.
        blocking: bool,
    },
    /// A key's siblings reached the bucket's warning level.
    ManySiblings {
        /// The record's key.
        key: RecordKey,
        /// Number of siblings.
        count: usize,
    },
    /// A scrub has found a collection with a million items or more, tombstones included.
    ManyItems {
        /// The key of one of the items.
        key: RecordKey,
    },
    /// This node rejected a request because it had reached a limit.
    Rejected {
        /// Name of the limit.
        limit: Limit,
    },
    /// Most clocks of the cluster were ahead, and are correct again. Keys written meanwhile have
    /// last-write-wins timestamps in the future.
    ClocksCorrected {
        /// How far this node's last-write-wins timestamps were ahead, in milliseconds.
        ahead_ms: u64,
    },
    /// This node merged a record whose last-write-wins timestamp is in the future.
    TimestampAhead {
        /// The record's key.
        key: RecordKey,
        /// The record's last-write-wins timestamp.
        timestamp: HlcTimestamp,
    },
    /// This node's Paxos for a strongly consistent key has taken a step.
    Paxos {
        /// What happened.
        step: PaxosStep,
    },
    /// This node delivered a hint to its owner, and deleted the hint.
    HintDelivered {
        /// The replica that the hint was meant for.
        owner: MemberId,
    },
    /// A hint became unreadable. Its owner has to be repaired by other replicas.
    HintLost {
        /// The replica that the hint was meant for.
        owner: MemberId,
    },
    /// A fallback stored a hint for a replica that is down or unresponsive.
    FallbackUsed {
        /// The replica.
        owner: MemberId,
        /// The fallback.
        fallback: MemberId,
    },
    /// Gossip changed its view of a member.
    Membership(MembershipEvent),
    /// A peer has stopped responding to this node. Requests no longer wait for it.
    PeerUnreachable {
        /// The peer.
        node: MemberId,
    },
    /// A peer that was unreachable is responding again.
    PeerReachable {
        /// The peer.
        node: MemberId,
    },
    /// An anti-entropy comparison with a peer has ended.
    ReplicasCompared {
        /// The peer.
        peer: MemberId,
        /// True if no difference is left.
        agreed: bool,
        /// Records transferred.
        moved_keys: u64,
        /// Bytes sent and received for these records.
        moved_bytes: u64,
    },
    /// Garbage collection removes a tombstone, or obsolete version vector entries. All owners have agreed.
    GarbageCollected {
        /// The record's key.
        key: RecordKey,
        /// The key's new GC epoch: replicas reject records read under earlier ones.
        gc_epoch: GcEpoch,
        /// True if the record is deleted, false if only its version vector is compacted.
        is_purged: bool,
        /// The record's versions and version vector before garbage collection.
        state: Box<VersionSet>,
    },
    /// This node cannot yet refetch the records lost in a corrupt block, because another replica is down.
    GapRefillBlocked {
        /// A replica that is down.
        node: MemberId,
    },
    /// This node has refetched the records lost in a corrupt block from all other replicas.
    GapRefilled,
    /// This node has learned that a bucket was dropped, or that a bulk load has replaced it. Whatever is kept
    /// under the bucket's name must be discarded, because a new bucket with that name may have other users.
    BucketDropped {
        /// Name of the bucket.
        bucket: String,
    },
    /// This node has built a secondary index, and can now take part in its queries.
    IndexBuilt {
        /// Name of the bucket.
        bucket: String,
        /// Name of the index.
        index: String,
    },
    /// This node has returned one page of query results.
    Queried {
        /// Number of records examined.
        examined: u64,
        /// Number of examined records that needed a separate read by key.
        point_reads: u64,
        /// Items in the page.
        returned: u64,
    },
    /// A cleanup pass removed records of dropped buckets.
    DroppedBucketsPurged {
        /// Number of records.
        records: u64,
    },
    /// A member blocks garbage collection. Reported when the reason changes.
    GcBlocked {
        /// The member.
        node: MemberId,
        /// The reason.
        why: &'static str,
    },
    /// The Merkle tree did not match the stored records, and was corrected.
    TreeCorrected {
        /// Number of corrected leaves.
        leaves: u64,
    },
    /// A scrub pass over all stored records has ended.
    Scrubbed {
        /// Records read.
        records: u64,
        /// Total size of the records read, in bytes.
        bytes: u64,
        /// Number of corrupt records.
        corrupt: u64,
    },
    /// A member has a new address.
    MemberMoved {
        /// The member's name.
        name: String,
        /// The member's new address.
        address: String,
    },
    /// This node forgot a pending member: a node that had joined but was not in the ring.
    MemberForgotten {
        /// The forgotten member's name.
        name: String,
    },
    /// This node adopted a new cluster configuration.
    RingChanged {
        /// The new configuration's epoch.
        epoch: RingEpoch,
        /// The phase of the ring change that the new configuration is in.
        phase: Phase,
        /// Hash of this configuration and all before it.
        hash: u128,
    },
    /// Two configurations claim the same epoch: an operator forced a change although a competing
    /// configuration had survived. An operator must resolve the conflict.
    RingFork {
        /// The epoch.
        epoch: RingEpoch,
    },
    /// An operator changed the ring without a majority.
    RingForced {
        /// What was changed, and by whom.
        note: String,
    },
    /// This data directory must not continue under its identity: it was restored, rolled back or
    /// copied.
    DirectoryFenced {
        /// The directory's UUID.
        uuid: NodeUuid,
        /// How the directory was found to be outdated.
        reason: &'static str,
    },
    /// All records of this data directory are in quarantine, for an operator to inspect.
    Quarantined {
        /// Number of records.
        records: u64,
        /// The reason.
        why: QuarantineReason,
    },
    /// The members have agreed to disregard this node's earlier data. It now refetches its data from the
    /// other owners.
    Rebuilding {
        /// Number of token range transfers that the rebuild needs.
        transfers: usize,
    },
    /// The rebuild is complete, and this node counts towards read quorums again.
    Rebuilt,
    /// The node cannot read the current cluster configuration. It must stop with a non-zero exit status.
    UnreadableConfig {
        /// The part that is unreadable.
        reason: String,
    },
    /// The node has discarded the named metadata, which it could not decode but can recompute or refetch.
    UnreadableMetadata(&'static str),
    /// The store failed. The node must stop with a non-zero exit status.
    StoreFailed {
        /// The store's error.
        reason: String,
    },
    /// The node is ready to serve requests.
    Ready,
    /// The node has taken a rare path. Only tests look at this event.
    Covered(CoveragePoint),
}

/// A rare code path that no other event reveals. A test scenario asserts that its coverage point was
/// reported, so that it fails if it no longer reaches the path that it was written for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CoveragePoint {
    /// A request sent under a newer cluster configuration waits until this node has adopted that one.
    RequestPostponed,
    /// A page of a transfer has more records than the node merges at a time.
    PageMergedInParts,
    /// The node stores a checkpoint with a cursor in the middle of a transfer.
    TransferCursorStored,
    /// A transfer resumes from a stored cursor.
    TransferResumed,
    /// A read asked a fallback, but then got its quorum from the owners, and now waits for a read repair.
    ReadOutranFallback,
    /// Two replicas compare a Merkle leaf with many keys by the hashes of its subranges.
    WideLeafCompared,
    /// Anti-entropy has skipped a Merkle leaf with many keys, because it compared that leaf recently.
    WideLeafSkipped,
    /// The owners of a counter have agreed to compact its subtotals.
    CounterCompactionAgreed,
}

/// A step of Paxos for a key of a strongly consistent bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PaxosStep {
    /// A node has run Paxos phase 1. A node skips that phase while it is the key's only proposer.
    Prepared,
    /// A quorum has accepted a state.
    Agreed,
    /// Another node's Paxos proposal pre-empted this node's, which starts again.
    Preempted,
    /// A read found no majority for one state, and wrote the newest state back.
    ReadWroteBack,
}

impl PaxosStep {
    /// Returns the step's label in metrics.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Prepared => "prepared",
            Self::Agreed => "agreed",
            Self::Preempted => "lost",
            Self::ReadWroteBack => "read_unsettled",
        }
    }
}
