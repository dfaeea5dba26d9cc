//! Who waits for the result of an operation, and how many clients wait.

use quorate_gossip::Instant;
use quorate_ring::NodeId;

use crate::{effect::api::RequestId, message::RpcId, replica::OpHandle};

/// The recipient of an operation's answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    Client {
        id: RequestId,
        bytes: usize,
        urgency: RequestUrgency,
    },
    Peer {
        node: NodeId,
        rpc: RpcId,
    },
    /// A query, a page of a feed or a waiter of this node, which reads as a client would.
    Query {
        query: OpHandle,
        number: usize,
        bytes: usize,
    },
}

/// What the duration of a client's request says about this node's load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestUrgency {
    /// The client wants an answer at once. The request arrived at this instant.
    Urgent(Instant),
    /// Nobody waits for this request.
    Background,
    /// The request mostly waits for a change, and has a limit of its own.
    LongPoll,
}

/// The number and size of the client requests in progress.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct OpenRequests {
    pub(crate) requests: usize,
    pub(crate) waiters: usize,
    pub(crate) bytes: usize,
}

impl OpenRequests {
    /// Counts a new client request as in progress, and returns the `Origin` to reply to.
    pub(crate) const fn begin(
        &mut self,
        id: RequestId,
        bytes: usize,
        urgency: RequestUrgency,
    ) -> Origin {
        *self.counter_mut(urgency) += 1;
        self.bytes += bytes;
        Origin::Client { id, bytes, urgency }
    }

    pub(super) const fn counter_mut(&mut self, urgency: RequestUrgency) -> &mut usize {
        match urgency {
            RequestUrgency::Urgent(_) | RequestUrgency::Background => &mut self.requests,
            RequestUrgency::LongPoll => &mut self.waiters,
        }
    }
}
