//! The recipients of operations' responses, and the accounting of client requests in progress.

use quorate_gossip::Instant;
use quorate_ring::NodeId;

use crate::{effect::node_io::RequestId, message::RpcId, replica::OpHandle};

/// The recipient of an operation's response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    Client {
        id: RequestId,
        bytes: usize,
        urgency: RequestUrgency,
    },
    Peer {
        node: NodeId,
        rpc: RpcId,
    },
    /// A query, feed request or long poll on this node, which has issued the read as a subrequest.
    Query {
        query: OpHandle,
        number: usize,
        bytes: usize,
    },
}

/// Whether a request is latency-sensitive. Only the latency of urgent requests indicates the node's load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestUrgency {
    /// The client needs a prompt response. The request arrived at this instant.
    Urgent(Instant),
    /// The client has marked the request as background work.
    Background,
    /// The request mostly waits for a change, and has a separate admission limit.
    LongPoll,
}

/// The number and size of the client requests in progress.
#[derive(Clone, Copy, Debug, Default)]
pub struct OpenRequestCounts {
    pub requests: usize,
    pub waiters: usize,
    pub bytes: usize,
}

impl OpenRequestCounts {
    /// Counts a new client request as in progress, and returns the `Origin` to reply to.
    pub const fn begin_request(
        &mut self,
        id: RequestId,
        bytes: usize,
        urgency: RequestUrgency,
    ) -> Origin {
        *self.count_for_urgency_mut(urgency) += 1;
        self.bytes += bytes;
        Origin::Client { id, bytes, urgency }
    }

    pub(super) const fn count_for_urgency_mut(&mut self, urgency: RequestUrgency) -> &mut usize {
        match urgency {
            RequestUrgency::Urgent(_) | RequestUrgency::Background => &mut self.requests,
            RequestUrgency::LongPoll => &mut self.waiters,
        }
    }
}
