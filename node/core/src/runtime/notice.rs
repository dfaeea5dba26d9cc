//! What the parts of a node tell each other.

use bytes::Bytes;
use quorate_ring::NodeId;
use quorate_wire::ErrorBody;

use crate::{
    replica::{Done, OpKey},
    storage::{RecordKey, Unreadable},
    versions::Container,
};

/// The result of a read, for the operation that needs it.
#[derive(Debug)]
pub(crate) enum ReadOutcome {
    /// A quorum answered. Contains the merged versions, and the write generation of the read.
    Quorum(Container, u64),
    Failed(ErrorBody),
}

/// What another part of the node reports to an operation.
#[derive(Debug)]
pub(crate) enum Notice {
    /// The local replica has finished a job.
    Local(Done),
    /// A read that the operation needs has ended.
    Read(ReadOutcome),
    /// A repair that the operation waits for has ended.
    Repaired(Repaired),
    /// A page of this node's records that the operation has asked for.
    Page(Result<Vec<(Bytes, Bytes)>, Unreadable>),
}

/// How a repair of one replica ended.
#[derive(Debug)]
pub(crate) struct Repaired {
    pub(crate) replica: NodeId,
    /// Why the replica refused the repair; none if the replica stored it.
    pub(crate) refusal: Option<String>,
}

/// What operations and other parts report to the node.
#[derive(Debug)]
pub(crate) enum News {
    /// A page of a transfer has been merged; its size in bytes.
    Received(u64),
    /// A transfer is complete.
    Pulled(OpKey),
    /// A record was delivered and deleted, or kept because it changed meanwhile.
    Pushed(OpKey),
    /// The delivery of a hint has ended.
    Hint(OpKey, Outcome),
    /// The reachable peers have compared their bucket catalogues with this node.
    CataloguesCompared,
    /// A peer that was out of reach answers again.
    Reached(NodeId),
    /// This node's directory must not continue under its uuid. It may lack pulled records.
    DirectoryRefused,
    /// All work that relies on the records of this node has to stop.
    QuarantineBegan,
    /// No record of an outdated directory is left.
    QuarantineEnded,
    /// The owners of a strong key have to agree on its state anew: its value has expired, or a
    /// proposer was lost.
    Unsettled(RecordKey),
}

/// The outcome of delivering one hint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The hint is deleted: every recipient has the record on disk.
    Delivered,
    /// The hint or the ring has changed meanwhile.
    Changed,
    /// There was no readable hint.
    Gone,
    /// This node did not answer.
    Silent(NodeId),
    /// This node refused the record for now, for this reason.
    Refused(NodeId, String),
}
