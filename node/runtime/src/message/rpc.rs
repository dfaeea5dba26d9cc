//! Typed calls between nodes: each request names the type of its reply.
//!
//! The table at the end of this file maps each request and reply type to the [`Message`] that carries it.

use std::fmt::Debug;

use bytes::Bytes;
use quorate_model::transfer_time_share::TransferShare;
use quorate_ring::{ClusterVersion, RingEpoch};
use quorate_wire::{
    CompactionStatus, CredentialUse, LossReport, NodeStatus, SlowRequest, TopReport,
};

use crate::message::{
    Message, RpcId, TrafficClass,
    anti_entropy::{AskRoots, MerkleRoots, TreeMessage},
    change_feed::WatchRequest,
    fetch_record::{Fetch, FetchReply, FindAbsentKeys},
    gc::GcMessage,
    handoff::{Handoff, HandoffReceipt},
    hint::{FetchHints, HintCounts, HintMessage, StoredHints},
    maintenance::{
        AcceptDataLoss, AskCompaction, AskScrub, AskSlowLog, DiscardQuarantined, Drain,
        MaintenanceMessage, ScrubProgress,
    },
    range_read::{PageRejection, RangePage, ReadRange},
    ring_change::{ConfirmEpoch, RingMessage},
    strong_paxos::{StrongRequest, StrongVote},
};

/// A request to another node. It may arrive more than once.
pub trait RpcRequest: Debug + Send + 'static {
    /// The type of the response.
    type Reply: Debug + Send;

    /// Returns the traffic class of the request.
    fn class(&self) -> TrafficClass;

    /// Wraps the request in a message. `epoch` is the sender's current ring epoch, so a retransmission may
    /// carry a later one.
    fn message(&self, id: RpcId, epoch: RingEpoch) -> Message;

    /// Returns the reply in a message. `None` if the message is of another kind.
    fn reply(message: Message) -> Option<Self::Reply>;
}

/// Asks a node for its row of `cluster status`.
#[derive(Clone, Debug)]
pub struct AskStatus;

/// Asks a node for the totals of the hints that it keeps.
#[derive(Clone, Debug)]
pub struct CountHints;

/// Asks a node which credentials have connections to it.
#[derive(Clone, Debug)]
pub struct ListCredentials;

/// Asks a node for its part of `top`.
#[derive(Clone, Debug)]
pub struct AskTopKeys;

/// Asks a node to merge these staged ring changes into its own, and to store the result.
#[derive(Clone, Debug)]
pub struct StoreStagedRingChanges(pub Bytes);

/// Asks a node to raise the version of its data directory.
#[derive(Clone, Debug)]
pub struct RaiseDataDirVersion(pub ClusterVersion);

impl RpcRequest for ReadRange {
    type Reply = Result<RangePage, PageRejection>;

    fn class(&self) -> TrafficClass {
        self.kind.traffic_class()
    }

    fn message(&self, id: RpcId, epoch: RingEpoch) -> Message {
        let request = Box::new(self.clone());
        Message::ReadRange { id, epoch, request }
    }

    fn reply(message: Message) -> Option<Self::Reply> {
        let Message::RangePage { page, .. } = message else {
            return None;
        };
        Some(*page)
    }
}

/// Implements [`RpcRequest`]. A row has three lines: the types and the traffic class, the message of the
/// request, and the pattern of the reply.
macro_rules! calls {
    ($(
        $call:ty => $reply:ty, $class:ident,
            |$id:pat_param, $epoch:pat_param, $request:pat_param| $message:expr,
            $pattern:pat => $value:expr;
    )*) => {$(
        impl RpcRequest for $call {
            type Reply = $reply;

            fn class(&self) -> TrafficClass {
                TrafficClass::$class
            }

            fn message(&self, $id: RpcId, $epoch: RingEpoch) -> Message {
                let $request = self.clone();
                $message
            }

            fn reply(message: Message) -> Option<$reply> {
                if let $pattern = message { Some($value) } else { None }
            }
        }
    )*};
}

calls! {
    Fetch => FetchReply, Data,
        |id, epoch, request| Message::Fetch { id, epoch, request },
        Message::Fetched { reply, .. } => reply;

    FindAbsentKeys => Vec<bool>, Data,
        |id, epoch, request| Message::FindAbsent { id, epoch, request },
        Message::FoundAbsent { absent, .. } => absent;

    FetchHints => StoredHints, Data,
        |id, _, request| Message::Hint { id, body: HintMessage::Fetch(request) },
        Message::Hint { body: HintMessage::Fetched(reply), .. } => reply;

    Handoff => HandoffReceipt, Bulk,
        |id, epoch, request| Message::Handoff { id, epoch, request },
        Message::Receipt { reply, .. } => reply;

    StrongRequest => StrongVote, Data,
        |id, epoch, request| Message::Strong { id, epoch, request },
        Message::StrongVoted { vote, .. } => vote;

    WatchRequest => (), Data,
        |id, _, request| Message::Watch { id, request },
        Message::Watching { .. } => ();

    // The steps of a GC round share one type. The round matches each reply with its step.
    GcMessage => GcMessage, Bulk,
        |id, _, body| Message::Gc { id, body },
        Message::Gc { body, .. } => body;

    StoreStagedRingChanges => (), Control,
        |id, _, request| Message::Ring { id, message: RingMessage::Staged(request.0) },
        Message::Ring { message: RingMessage::StagedAck(_), .. } => ();

    ConfirmEpoch => (), Control,
        |id, _, request| Message::Ring { id, message: RingMessage::Confirm(request) },
        Message::Ring { message: RingMessage::Confirmed, .. } => ();

    RaiseDataDirVersion => (), Control,
        |id, _, request| Message::Ring { id, message: RingMessage::RaiseDirectoryVersion(request.0) },
        Message::Ring { message: RingMessage::Confirmed, .. } => ();

    AskStatus => NodeStatus, Control,
        |id, _, _| Message::Status { id },
        Message::StatusReport { status, .. } => *status;

    CountHints => HintCounts, Control,
        |id, _, _| Message::Hint { id, body: HintMessage::Count },
        Message::Hint { body: HintMessage::Counted(reply), .. } => reply;

    AskRoots => MerkleRoots, Control,
        |id, _, request| Message::Tree { id, body: TreeMessage::AskRoots(request) },
        Message::Tree { body: TreeMessage::Roots(reply), .. } => reply;

    AskScrub => ScrubProgress, Control,
        |id, _, request| Message::Maintenance { id, body: MaintenanceMessage::Scrub(request) },
        Message::Maintenance { body: MaintenanceMessage::Scrubbing(reply), .. } => reply;

    AskCompaction => CompactionStatus, Control,
        |id, _, request| Message::Maintenance { id, body: MaintenanceMessage::Compact(request) },
        Message::Maintenance { body: MaintenanceMessage::Compacting(reply), .. } => *reply;

    TransferShare => TransferShare, Control,
        |id, _, request| Message::Maintenance { id, body: MaintenanceMessage::SetShare(request) },
        Message::Maintenance { body: MaintenanceMessage::CurrentShare(reply), .. } => reply;

    Drain => (), Control,
        |id, _, request| Message::Maintenance { id, body: MaintenanceMessage::Drain(request) },
        Message::Maintenance { body: MaintenanceMessage::Drained { .. }, .. } => ();

    DiscardQuarantined => u64, Control,
        |id, _, request| Message::Maintenance { id, body: MaintenanceMessage::Discard(request) },
        Message::Maintenance { body: MaintenanceMessage::Discarded { count }, .. } => count;

    AcceptDataLoss => LossReport, Control,
        |id, _, request| Message::Maintenance { id, body: MaintenanceMessage::AcceptLoss(request) },
        Message::Maintenance { body: MaintenanceMessage::Losses(reply), .. } => reply;

    ListCredentials => Vec<CredentialUse>, Control,
        |id, _, _| Message::Maintenance { id, body: MaintenanceMessage::ListCredentials },
        Message::Maintenance { body: MaintenanceMessage::Credentials(reply), .. } => reply;

    AskTopKeys => TopReport, Control,
        |id, _, _| Message::Maintenance { id, body: MaintenanceMessage::AskTop },
        Message::Maintenance { body: MaintenanceMessage::Top(reply), .. } => *reply;

    AskSlowLog => Vec<SlowRequest>, Control,
        |id, _, request| Message::Maintenance { id, body: MaintenanceMessage::AskSlow(request) },
        Message::Maintenance { body: MaintenanceMessage::Slow(reply), .. } => reply;
}
