//! Internal messages between the parts of a node.

use std::sync::Arc;

use bytes::Bytes;
use quorate_gossip::Instant;
use quorate_model::{
    gc_epoch::GcEpoch,
    storage::{IoId, RecordKey, UnreadableError, Write, lost_range::RecordLossEvent},
    versions::VersionSet,
};
use quorate_ring::MemberId;
use quorate_wire::{ErrorBody, Limit, Response};

use crate::{
    message::{RpcId, range_read::MissingRanges},
    replica::{JobResult, OpHandle, StoredRecord},
};

/// The result of a read, for the operation that needs it.
#[derive(Debug)]
pub enum ReadOutcome {
    /// A quorum responded. Contains the merged versions, and the GC epoch under which they were read.
    Quorum(VersionSet, GcEpoch),
    /// The read has failed, with this error for the client. If it had begun, it also has the merge of the
    /// records that did arrive, and their GC epoch.
    Failed(ErrorBody, Option<(VersionSet, GcEpoch)>),
}

/// A result of local work, addressed to one operation.
#[derive(Debug)]
pub enum LocalWorkResult {
    /// The local replica has finished a job.
    JobDone(JobResult),
    /// The local replica has finished one of the operation's many jobs, identified by its index.
    BulkItemDone(u32, JobResult),
    /// A read that the operation needs has ended.
    Read(ReadOutcome),
    /// A replica could not apply a delta that the operation has sent.
    MissingBase(MissingDeltaBase),
    /// A repair that the operation waits for has ended.
    Repaired(RepairOutcome),
    /// The result of a local store scan that the operation requested.
    ScanPage {
        /// The id of the scan command.
        io_id: IoId,
        /// The store keys and values that were read, or the error if they are unreadable.
        records: Result<Vec<(Bytes, Bytes)>, UnreadableError>,
        /// True if the scan has stopped before the end of its range.
        more: bool,
    },
    /// The result of a local multi-key read. It may cover only a prefix of the requested keys.
    Records(Vec<Result<Option<Bytes>, UnreadableError>>),
    /// The index and response of one of the reads that the operation has started.
    ReadResponse(usize, Box<Response>),
    /// A long poll or feed request that was queued by the concurrency limit may now read.
    ReadPermit,
}

/// A replica lacks the state on which a delta builds, and needs the whole record.
#[derive(Debug)]
pub struct MissingDeltaBase {
    /// The node that could not apply the delta.
    pub replica: MemberId,
    /// The id of the request with the delta.
    pub id: RpcId,
    /// This node's latest record of the key, if it may be sent.
    pub latest: Option<Arc<StoredRecord>>,
}

/// How a repair of one replica ended.
#[derive(Debug)]
pub struct RepairOutcome {
    /// The node to which the repair was sent.
    pub replica: MemberId,
    /// Why the replica rejected the repair; none if the replica stored it.
    pub rejection: Option<RepairFailure>,
}

/// Why a replica did not store a repair.
#[derive(Clone, Debug, thiserror::Error)]
pub enum RepairFailure {
    /// A limit or a condition of the node prevented the repair.
    #[error("{0}")]
    Limit(Limit),
    /// The text is only for display.
    #[error("{0}")]
    Other(String),
}

/// An internal event that one component of the node reports, and on which other components must act.
#[derive(Debug)]
pub enum InternalEvent {
    /// A transfer has stored a page of records, as well as all earlier pages.
    PageStored {
        /// The operation that runs the transfer.
        transfer: OpHandle,
        /// The size of the page.
        bytes: u64,
        /// The store key at which the next page begins; `None` after the last page.
        next_key: Option<Bytes>,
        /// The records that the source may have lacked when it read the page.
        missing: MissingRanges,
    },
    /// A transfer is complete.
    TransferDone(OpHandle),
    /// A handoff has ended.
    HandoffEnded(OpHandle, HandoffResult),
    /// A peer that was unreachable is responding again.
    PeerReachable(MemberId),
    /// At least one peer has stopped responding to heartbeats.
    PeersLost,
    /// The members have rejected this node's data directory as outdated. Its completed transfers no
    /// longer count.
    DirectoryRejected,
    /// The node cannot read the cluster configuration for this reason, and has to stop.
    UnreadableConfig(String),
    /// A quarantine has begun. All work that relies on this node's records has to stop.
    QuarantineBegan,
    /// The quarantine has moved all outdated records away.
    QuarantineEnded,
    /// A write batch that deletes the store's marker for lost records. The node adds the matching changes to
    /// the derived tables, and stores the batch.
    ClearLossMarker(RecordLossEvent, Vec<Write>),
    /// Paxos must run again for this strongly consistent key: its value has expired, or a proposer has died.
    NeedsPaxosRound(RecordKey),
}

/// The result of handing off one batch of records.
#[derive(Debug)]
pub struct HandoffResult {
    /// One outcome for each record, in the order of the batch.
    pub outcomes: Vec<HandoffOutcome>,
    /// The earliest time at which throttling allows the next batch.
    pub next_batch_at: Instant,
}

/// How the handoff of one record has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HandoffOutcome {
    /// Every recipient has the record on disk, and this node has deleted its copy.
    Delivered,
    /// No owner needs the record or may receive it. The local copy was deleted or quarantined.
    Discarded,
    /// The local copy was missing or unreadable. Any remains were deleted.
    Unreadable,
    /// The record, ring or GC epoch changed meanwhile, or the local disk is stalled. The local copy is kept.
    Interrupted,
    /// This recipient did not respond. The local copy is kept.
    TimedOut(MemberId),
    /// The given node (a recipient or the sender) has reached a limit. The local copy is kept.
    Overloaded(MemberId, Limit),
    /// This recipient could not store the record, for the given reason. The local copy is kept.
    Failed(MemberId, String),
}
