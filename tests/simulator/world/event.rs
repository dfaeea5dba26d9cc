//! The events in the simulation's queue.

use bytes::Bytes;
use quorate_model::storage::{Command, Completion};
use quorate_runtime::message::{Message, batch, wire};
use quorate_wire::Response;

use super::codec::MUST_ROUND_TRIP;
use crate::{
    clients::{
        strong::StrongOpId,
        workload::{Attempt, CallOutcome},
    },
    faults::nemesis::Fault,
};

/// An event in the simulation's queue.
#[derive(Debug)]
pub enum Event {
    /// The network partition of this site ends. With `None`, some site is cut off.
    SitePartition(Option<usize>),
    /// A message arrives.
    Deliver {
        /// The index of the sending node.
        from: usize,
        /// The index of the receiving node.
        to: usize,
        /// If set, only the receiver's process with this boot count gets the message.
        only_boot: Option<u32>,
        /// The message.
        payload: Payload,
    },
    /// The buffered messages of this (sender, receiver) pair are packed into frames and sent.
    FlushFrames(usize, usize),
    /// A client's request arrives.
    Request(Box<Attempt>),
    /// A client receives the response to one of its attempts, or an error.
    ClientOutcome(u64, CallOutcome),
    /// A node's timer fires. The second field counts the node's starts, so that a timer from before a restart
    /// is ignored.
    Timer(usize, u32),
    /// A node's disk finishes a commit. The second field counts the node's starts, so that a commit from
    /// before a restart is ignored.
    DiskCommit(usize, u32),
    /// A node's disk carries out a read or a scan. The second field counts the node's starts, so that a read
    /// from before a restart is ignored.
    DiskRead(usize, u32, Box<Command>),
    /// A node receives the results of store commands from its disk. The second field counts the node's
    /// starts, so that results from before a restart are ignored.
    DiskCompletions(usize, u32, Vec<Completion>),
    /// A client begins an operation.
    Operation,
    /// A client that still awaits the response to a write sends the same write to a second node. The field is
    /// the serial number of the first request.
    HedgeWrite(u64),
    /// A client lists keys.
    ListKeys,
    /// The operator requests a report.
    Monitor,
    /// A client begins a query.
    Query,
    /// A client begins an operation on a counter or a set.
    CounterOp,
    /// A client begins an operation on a document.
    Document,
    /// A client retries the document write with this operation number.
    DocumentRetry(usize),
    /// The client of the expiring key with this number takes its next step.
    ExpiringKeyOp(usize),
    /// The client that restores backups sends its next request.
    Restore,
    /// The consumer with this number asks for a page of its feed.
    PollFeed(usize),
    /// The operator asks whether the replicas have converged.
    PollConvergence,
    /// A client writes or reads the bucket with uneven quorums.
    QuorumOverlapOp,
    /// The nemesis chooses a fault.
    RandomFault,
    /// A planned fault begins.
    Fault(Fault),
    /// A fault ends.
    FaultEnd(FaultEnd),
    /// The oracles check the invariants that must hold at any time.
    CheckInvariants,
    /// An operator changes the ring.
    Operator,
    /// A node learns that a client cancels an attempt.
    Cancel(usize, u64),
    /// An operator takes the next step of a rolling upgrade.
    Upgrade,
    /// An operator drains a node, or puts it back into service.
    Drain,
    /// A client creates, changes or drops a bucket.
    BucketChange,
    /// A fencing-token client sends its next request.
    FencingTokenOp,
    /// A client sends a request to the bulk-loaded bucket.
    BulkLoadOp,
    /// A client begins an operation on a strong key.
    Strong(usize),
    /// A Redis command for a strong key arrives at a node.
    RedisCommand(usize, usize, StrongOpId),
    /// A node responds to a request that it made for its queued Redis commands. The fields are the node, how
    /// often it has been started, the key, and the response.
    RedisResponse(usize, u32, usize, Box<Response>),
    /// A Redis client times out.
    ClientTimeout(StrongOpId),
}

/// A message in flight.
#[derive(Clone, Debug)]
pub enum Payload {
    /// A frame with one message or several.
    Encoded(Bytes),
    /// The message as a Rust value, when encoding is off.
    Plain(Box<Message>),
}

impl Payload {
    /// Returns the messages, in their order.
    pub(crate) fn into_messages(self) -> Vec<Message> {
        match self {
            Self::Plain(message) => vec![*message],
            Self::Encoded(bytes) => {
                batch::decode_frame(&wire::parse_single_frame(&bytes).expect(MUST_ROUND_TRIP))
                    .expect(MUST_ROUND_TRIP)
            }
        }
    }
}

/// The action that ends an injected fault.
#[derive(Debug)]
pub enum FaultEnd {
    /// The process starts, unless it is up.
    Start(usize),
    /// The process continues, if it was not restarted since the pause.
    Resume(usize, u32),
    /// The links work again.
    Heal(Vec<(usize, usize)>),
    /// The disk has its usual speed again.
    SlowDisk(usize),
    /// The reads of the disk no longer hang.
    HangingReads(usize),
    /// A full disk accepts writes again.
    DiskFull(usize),
    /// A nearly full disk has plenty of space again.
    DiskLow(usize),
    /// The store of this shard can be opened again.
    Unopenable(usize),
}
