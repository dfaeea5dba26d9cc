//! Internal messages between the parts of a node.

use std::sync::Arc;

use bytes::Bytes;
use quorate_gossip::Instant;
use quorate_ring::NodeId;
use quorate_wire::{ErrorBody, Limit, Response};

use crate::{
    message::RpcId,
    message::range::MissingRanges,
    model::{gc_epoch::GcEpoch, versions::VersionSet},
    replica::{JobResult, OpHandle, StoredRecord},
    storage::{IoId, RecordKey, Unreadable, Write, gap::RecordLoss},
};

/// The result of a read, for the operation that needs it.
#[derive(Debug)]
pub(crate) enum ReadOutcome {
    /// A quorum answered. Contains the merged versions, and the GC epoch under which they were read.
    Quorum(VersionSet, GcEpoch),
    Failed(ErrorBody),
}

/// A result of local work, addressed to one operation.
#[derive(Debug)]
pub(crate) enum Notice {
    /// The local replica has finished a job.
    JobDone(JobResult),
    /// The local replica has finished the job to which the operation gave this number.
    BulkItemDone(u32, JobResult),
    /// A read that the operation needs has ended.
    Read(ReadOutcome),
    /// A replica could not apply a delta that the operation has sent.
    MissingBase(MissingBase),
    /// A repair that the operation waits for has ended.
    Repaired(RepairOutcome),
    /// A page of this node's records that the operation has asked for.
    ScanPage {
        io_id: IoId,
        records: Result<Vec<(Bytes, Bytes)>, Unreadable>,
        /// True if the scan has stopped before the end of its range.
        more: bool,
    },
    /// The first of the records that the operation has asked this node's store for by key.
    Records(Vec<Result<Option<Bytes>, Unreadable>>),
    /// The answer to a read that the operation has started, with the number that it gave that read.
    ReadResponse(usize, Box<Response>),
    /// A queued waiter or page of a feed has got its permit to read.
    ReadPermit,
}

/// A replica lacks the state on which a delta builds, and needs the whole record.
#[derive(Debug)]
pub(crate) struct MissingBase {
    pub(crate) replica: NodeId,
    /// The id of the request with the delta.
    pub(crate) id: RpcId,
    /// This node's latest record of the key, if it may be sent.
    pub(crate) latest: Option<Arc<StoredRecord>>,
}

/// How a repair of one replica ended.
#[derive(Debug)]
pub(crate) struct RepairOutcome {
    pub(crate) replica: NodeId,
    /// Why the replica refused the repair; none if the replica stored it.
    pub(crate) rejection: Option<RepairFailure>,
}

/// Why a replica did not store a repair.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum RepairFailure {
    #[error("{0}")]
    Limit(Limit),
    /// The text is only for display.
    #[error("{0}")]
    Other(String),
}

/// An internal event that one component of the node reports, and on which other components must act.
#[derive(Debug)]
pub(crate) enum InternalEvent {
    /// A transfer has stored a page, and all before it.
    PageStored {
        transfer: OpHandle,
        bytes: u64,
        /// The store key at which the next page begins; `None` after the last page.
        next_key: Option<Bytes>,
        missing: MissingRanges,
    },
    /// A transfer is complete.
    TransferDone(OpHandle),
    /// A handoff has ended.
    HandoffEnded(OpHandle, HandoffResult),
    /// A peer that was out of reach answers again.
    PeerReachable(NodeId),
    /// The members have refused this node's data directory as outdated. Its completed transfers no
    /// longer count.
    DirectoryRejected,
    /// The node cannot read the cluster configuration for this reason, and has to stop.
    UnreadableConfig(String),
    /// A quarantine has begun. All work that relies on this node's records has to stop.
    QuarantineBegan,
    /// The quarantine has moved all outdated records away.
    QuarantineEnded,
    /// This batch deletes the store's marker of a loss. The node completes it for the derived tables, and
    /// stores it.
    ClearLossMarker(RecordLoss, Vec<Write>),
    /// Paxos must run again for this strongly consistent key: its value has expired, or a proposer has died.
    NeedsPaxosRound(RecordKey),
}

/// How the handoff of a page has ended.
#[derive(Debug)]
pub(crate) struct HandoffResult {
    /// In the order of the page's records.
    pub(crate) outcomes: Vec<HandoffOutcome>,
    /// When the governor allows the next page.
    pub(crate) next_batch_at: Instant,
}

/// How the handoff of one record has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum HandoffOutcome {
    /// Every recipient has the record on disk, and this node has deleted its copy.
    Delivered,
    /// No owner needs the copy, or may have it. It is deleted or quarantined.
    Discarded,
    /// There was no readable copy, and what there was is deleted.
    Unreadable,
    /// The copy, the ring or the GC epoch has changed, or the local disk hangs. The copy stays.
    Interrupted,
    /// This recipient did not answer. The copy stays.
    TimedOut(NodeId),
    /// Backpressure: this node, a recipient or the holder itself, has reached a limit. The copy stays.
    Overloaded(NodeId, Limit),
    /// This recipient could not store the record, for the given reason. The copy stays.
    Failed(NodeId, String),
}
