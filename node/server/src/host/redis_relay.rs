//! Carries broadcasts between the Redis interfaces of the nodes, past the node's state machine.
//!
//! A broadcast goes once to each peer that this node can connect to. Nothing is confirmed or repeated.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use quorate_core::message::{Message, TrafficClass};
use quorate_ring::NodeId;

use super::Host;
use crate::net::link::Link;

/// How long a publisher waits for a peer that takes messages more slowly than it sends them.
const BACKPRESSURE_TIMEOUT: Duration = Duration::from_secs(1);

/// The function that takes the broadcasts of peers. A node without a Redis interface has none.
pub(super) type BroadcastHandler = OnceLock<Box<dyn Fn(NodeId, Bytes) + Send + Sync>>;

impl Host {
    /// Passes the broadcasts of peers to `receive` from now on. It must not wait. Only the first call
    /// counts.
    pub(crate) fn set_broadcast_handler(
        &self,
        receive: impl Fn(NodeId, Bytes) + Send + Sync + 'static,
    ) {
        self.broadcast_handler.get_or_init(|| Box::new(receive));
    }

    /// Hands a broadcast to the Redis interface, and a load report to the history. Returns any other
    /// message.
    pub(super) fn intercept_message(&self, from: NodeId, message: Message) -> Option<Message> {
        if let Message::Load(report) = &message {
            self.record_load(from, report);
            return None;
        }
        let Message::Redis { note: payload } = message else {
            return Some(message);
        };
        if let Some(receive) = self.broadcast_handler.get() {
            receive(from, payload);
        }
        None
    }

    /// Sends a small broadcast to all peers. It does not wait behind published messages.
    pub(crate) fn broadcast(&self, payload: Bytes) {
        let message = Message::Redis { note: payload };
        for (_, link) in self.peer_links() {
            link.send(TrafficClass::Data, &message, &self.metrics);
        }
    }

    /// Sends a published message to all peers, behind the earlier ones. A slow peer slows the publisher
    /// down. A peer that is out of reach, or makes no room in time, misses messages until it has caught up.
    pub(crate) async fn publish(&self, payload: Bytes) {
        let message = Message::Redis { note: payload };
        for (peer, link) in self.peer_links() {
            let max_wait = || {
                if self
                    .inner()
                    .node
                    .view()
                    .unreachable_members()
                    .contains(&peer)
                {
                    return Duration::ZERO;
                }
                BACKPRESSURE_TIMEOUT
            };
            link.publish(&message, max_wait, &self.metrics).await;
        }
    }

    pub(super) fn peer_links(&self) -> Vec<(NodeId, Arc<Link>)> {
        let inner = self.inner();
        let links = inner.links.iter();
        let others = links.filter(|(_, link)| !link.is_to_node(&self.name));
        others.map(|(peer, link)| (*peer, link.clone())).collect()
    }
}
