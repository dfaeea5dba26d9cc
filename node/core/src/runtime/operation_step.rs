//! What goes into a step of an operation, and what comes out.

use quorate_gossip::Instant;
use quorate_ring::NodeId;
use quorate_wire::{Cause, ErrorBody, ErrorCode};

use super::request_origin::Origin;
use crate::{
    effect::{activity::timeline::CallKind, api::RequestId, notice::Notice},
    message::{Message, RpcId, call::Call},
    replica::{JobResult, PaxosResult},
    storage::{RecordKey, gc_epochs::slot_of},
};

/// Everything that can happen to an operation.
#[derive(Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "a box would cost each reply an allocation"
)]
pub(crate) enum Input {
    /// A node has replied to one of the operation's requests.
    Reply(Reply),
    /// Another part of this node has finished work for the operation.
    Notice(Notice),
    /// The instant in the operation's last [`Flow`] has come.
    Timeout,
    /// The client no longer waits. It must still get exactly one response, now or later.
    Cancel,
    /// The node has adopted a new cluster configuration, so keys may have other owners.
    ConfigChanged,
    /// The GC epoch has risen in the operation's [`GcSlots`]. Records that it has read may hold deleted values,
    /// and peers refuse them.
    GcEpochRaised,
}

impl Input {
    /// Returns the call that this input ends, for the timeline of its request.
    pub(super) fn completed_call(&self, me: NodeId) -> Option<(NodeId, CallKind)> {
        match self {
            Self::Reply(reply) => match &reply.body {
                ReplyBody::Message(message) => Some((reply.from, CallKind::of_reply(message)?)),
                // Other calls are repeated to the same node, whose next reply ends them.
                ReplyBody::StaleEpoch => Some((reply.from, CallKind::Forward)),
            },
            Self::Notice(Notice::JobDone(done)) => {
                let is_syncing = matches!(
                    done,
                    JobResult::Coordinated { .. } | JobResult::Strong(PaxosResult::Proposed { .. })
                );
                (!is_syncing).then_some((me, CallKind::Disk))
            }
            Self::Notice(Notice::Repaired(repaired)) => Some((repaired.replica, CallKind::Write)),
            Self::Notice(_)
            | Self::Timeout
            | Self::Cancel
            | Self::ConfigChanged
            | Self::GcEpochRaised => None,
        }
    }
}

/// A node's reply. It may be late, or a duplicate: a `Gather` drops those.
#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) from: NodeId,
    /// The id of the request.
    pub(crate) id: RpcId,
    pub(crate) body: ReplyBody,
}

/// What a node has replied.
#[derive(Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "a box would cost each reply an allocation"
)]
pub(crate) enum ReplyBody {
    Message(Message),
    /// The node has refused the request, because their configurations differed. This node has the newer one
    /// by now, and the operation has had its [`Input::ConfigChanged`].
    StaleEpoch,
}

impl Reply {
    /// Returns the content, if this is the reply to a call of type `C`.
    pub(crate) fn into_reply_to<C: Call>(self) -> Option<C::Reply> {
        match self.body {
            ReplyBody::Message(message) => C::reply(message),
            ReplyBody::StaleEpoch => None,
        }
    }
}

/// Whether an operation goes on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Flow {
    /// It goes on, and wants a timeout at this instant.
    WaitUntil(Instant),
    Finished,
}

/// What the node must know of an operation in order to find it without a search.
#[derive(Debug, Default)]
pub(crate) struct OpTags {
    /// The client's request whose cancellation causes an [`Input::Cancel`].
    pub(crate) request: Option<RequestId>,
    /// The slots whose GC epochs cause an [`Input::GcEpochRaised`].
    pub(crate) gc_slots: GcSlots,
    pub(crate) role: Option<ExclusiveRole>,
    /// True if the operation serves another node's client. A node that shuts down waits for it.
    pub(crate) is_forwarded: bool,
    /// True if local writes count towards a quorum. Their results are then held back while the node may not
    /// acknowledge writes.
    pub(crate) counts_local_acks: bool,
    /// True for all operations of a type that mostly sleeps. Their [`Input::ConfigChanged`] may come a moment late,
    /// but before any other input.
    pub(crate) is_waiter: bool,
}

impl OpTags {
    /// Returns the tags of an operation that `origin` can cancel, if that is a client.
    pub(crate) fn cancellable(origin: Origin) -> Self {
        let request = if let Origin::Client { id, .. } = origin {
            Some(id)
        } else {
            None
        };
        Self {
            request,
            ..Self::default()
        }
    }
}

/// The slots (256ths of the token space, each with its own GC epoch) from which an operation holds records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum GcSlots {
    #[default]
    None,
    One(u8),
    All,
}

impl GcSlots {
    /// Returns the slot of one token.
    pub(crate) const fn of(token: u64) -> Self {
        Self::One(slot_of(token))
    }
}

/// A role that only one operation of a node has for a key.
#[derive(Debug)]
pub(crate) enum ExclusiveRole {
    /// The Paxos proposer of a strong key.
    Proposer(RecordKey),
    /// The recovery of a damaged record.
    Recovery(RecordKey),
}

/// Returns the error with which a read answers [`Input::Cancel`].
pub(crate) fn cancelled_error() -> ErrorBody {
    ErrorBody::new(
        ErrorCode::Unavailable,
        "the request was cancelled by its client",
    )
    .with_cause(Cause::Cancelled)
}
