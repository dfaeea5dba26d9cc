//! The inputs and results of an operation's state machine.

use quorate_gossip::Instant;
use quorate_model::storage::{RecordKey, gc_epochs::slot_of_token};
use quorate_ring::MemberId;
use quorate_wire::{Cause, ErrorBody, ErrorCode};

use super::request_origin::Origin;
use crate::{
    effect::{
        internal_message::LocalWorkResult, node_io::RequestId, request_tracking::timeline::CallKind,
    },
    message::{Message, RpcId, rpc::RpcRequest},
    replica::{JobResult, PaxosResult},
};

/// Everything that can happen to an operation.
#[derive(Debug)]
pub enum Input {
    /// A node has replied to one of the operation's requests.
    Reply(Reply),
    /// Another component of this node has finished work for the operation.
    Notice(LocalWorkResult),
    /// The timeout that the operation returned in its last [`StepOutcome`] has expired.
    Timeout,
    /// The client has cancelled the request. It must still get exactly one response, now or later.
    Cancel,
    /// The node has adopted a new cluster configuration, so keys may have other owners.
    ConfigChanged,
    /// The GC epoch has risen in the operation's [`WatchedGcSlots`]. Records that it has read may hold
    /// deleted values, and peers reject them.
    GcEpochRaised,
}

impl Input {
    /// Returns the peer or disk call that this input completes, for the request's timeline.
    pub(super) fn completed_call_for_timeline(&self, me: MemberId) -> Option<(MemberId, CallKind)> {
        match self {
            Self::Reply(reply) => match &reply.body {
                ReplyBody::Message(message) => {
                    Some((reply.from, CallKind::from_reply_message(message)?))
                }
                // Only a forward ends here. Other calls are resent to the same node, and stay open.
                ReplyBody::StaleEpoch => Some((reply.from, CallKind::Forward)),
            },
            Self::Notice(LocalWorkResult::JobDone(done)) => {
                let is_syncing = matches!(
                    done,
                    JobResult::Coordinated { .. } | JobResult::Strong(PaxosResult::Proposed { .. })
                );
                (!is_syncing).then_some((me, CallKind::Disk))
            }
            Self::Notice(LocalWorkResult::Repaired(repaired)) => {
                Some((repaired.replica, CallKind::Write))
            }
            Self::Notice(_)
            | Self::Timeout
            | Self::Cancel
            | Self::ConfigChanged
            | Self::GcEpochRaised => None,
        }
    }
}

/// A node's reply. It may be late, or a duplicate: a `ScatterGather` drops those.
#[derive(Debug)]
pub struct Reply {
    /// The node that has replied.
    pub from: MemberId,
    /// The id of the request.
    pub id: RpcId,
    /// The node's response, or the notice that it rejected the request's epoch.
    pub body: ReplyBody,
}

/// The body of a node's reply.
#[derive(Debug)]
pub enum ReplyBody {
    /// The response as the node has sent it.
    Message(Message),
    /// The peer rejected the request because the configurations differed. This node now has the newer one,
    /// and the operation has already received any [`Input::ConfigChanged`].
    StaleEpoch,
}

impl Reply {
    /// Returns the content, if this is the reply to a call of type `C`.
    pub(crate) fn into_typed_reply<C: RpcRequest>(self) -> Option<C::Reply> {
        match self.body {
            ReplyBody::Message(message) => C::reply(message),
            ReplyBody::StaleEpoch => None,
        }
    }
}

/// Whether an operation continues after a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StepOutcome {
    /// The operation continues, with a timeout at this instant.
    WaitUntil(Instant),
    /// The operation has ended, and gets no more inputs.
    Finished,
}

/// The properties by which the operation table indexes an operation.
#[derive(Debug, Default)]
pub struct OperationFlags {
    /// The client's request whose cancellation causes an [`Input::Cancel`].
    pub request: Option<RequestId>,
    /// The slots whose GC epochs cause an [`Input::GcEpochRaised`].
    pub gc_slots: WatchedGcSlots,
    /// The operation's role for a key, if it has one that no other operation on this node may share.
    pub role: Option<ExclusiveKeyRole>,
    /// True if the operation serves another node's client. A node that shuts down waits for it.
    pub is_forwarded: bool,
    /// True if local writes count towards a quorum. Their results are then held back while the node may not
    /// acknowledge writes.
    pub counts_local_acks: bool,
    /// True for long polls; must be the same for all operations of a type. Their [`Input::ConfigChanged`] may
    /// be slightly delayed, but precedes any other input.
    pub is_waiter: bool,
}

impl OperationFlags {
    /// Returns the tags of an operation that `origin` can cancel, if that is a client.
    pub fn cancellable_by_origin(origin: Origin) -> Self {
        let request = if let Origin::Client { id, .. } = origin { Some(id) } else { None };
        Self { request, ..Self::default() }
    }
}

/// The slots (256ths of the token space, each with its own GC epoch) from which an operation holds records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum WatchedGcSlots {
    /// No raised GC epoch concerns the operation.
    #[default]
    None,
    /// Only this slot, which is the first byte of its tokens.
    One(u8),
    /// The operation may hold records from any slot.
    All,
}

impl WatchedGcSlots {
    /// Returns the slot of one token.
    pub const fn gc_slot_of_token(token: u64) -> Self {
        Self::One(slot_of_token(token))
    }
}

/// A role that at most one operation per node and key may have.
#[derive(Debug)]
pub enum ExclusiveKeyRole {
    /// The Paxos proposer of a strong key.
    Proposer(RecordKey),
    /// The recovery of a corrupt record.
    Recovery(RecordKey),
}

/// Returns the error with which a read responds to [`Input::Cancel`].
pub fn cancelled_error() -> ErrorBody {
    ErrorBody::new(ErrorCode::Unavailable, "the request was cancelled by its client")
        .with_cause(Cause::Cancelled)
}
