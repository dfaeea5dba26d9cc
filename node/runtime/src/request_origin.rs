//! The recipients of operations' responses, and the accounting of client requests in progress.

use quorate_gossip::Instant;
use quorate_ring::MemberId;

use crate::{effect::node_io::RequestId, message::RpcId, replica::OpHandle};

/// The recipient of an operation's response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A client that is connected to this node.
    Client {
        /// The id under which the server expects the reply.
        id: RequestId,
        /// The bytes of the memory budget for requests that are released with the reply.
        bytes: usize,
        /// Whether the request counts as latency-sensitive.
        urgency: RequestUrgency,
    },
    /// Another node, which has forwarded its client's request.
    Peer {
        /// The forwarding node.
        node: MemberId,
        /// The id of its request.
        rpc: RpcId,
    },
    /// A query, feed request or long poll on this node, which has issued the read as a subrequest.
    Query {
        /// The operation that gets the response.
        query: OpHandle,
        /// Tells the operation which of its reads the response belongs to.
        number: usize,
        /// The bytes of the memory budget for requests that are released with the response.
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
    /// The bytes of the requests that have ended since the server last took all of the node's outputs.
    pub replied_bytes: usize,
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

    /// Releases the bytes of a request or subrequest that has ended.
    pub(super) const fn release_replied_bytes(&mut self, bytes: usize) {
        self.bytes -= bytes;
        self.replied_bytes += bytes;
    }

    pub(super) const fn count_for_urgency_mut(&mut self, urgency: RequestUrgency) -> &mut usize {
        match urgency {
            RequestUrgency::Urgent(_) | RequestUrgency::Background => &mut self.requests,
            RequestUrgency::LongPoll => &mut self.waiters,
        }
    }
}
