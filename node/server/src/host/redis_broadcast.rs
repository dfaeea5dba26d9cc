//! Relays broadcasts between the nodes' Redis front ends, bypassing the state machine.
//!
//! A broadcast is sent once to each reachable node, without acknowledgement or retry. It goes from the lead
//! shard to the reachable shard with the lowest number.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use quorate_ring::{MemberId, Shard};
use quorate_runtime::message::{Message, TrafficClass};

use super::{Host, Process};
use crate::net::peer_link::Link;

/// How long a publisher waits for space in the send queue of a slow peer.
const BACKPRESSURE_TIMEOUT: Duration = Duration::from_secs(1);

/// The function that takes the broadcasts of peers. A node without a Redis interface has none.
pub(super) type BroadcastHandler = OnceLock<Box<dyn Fn(MemberId, Bytes) + Send + Sync>>;

impl Process {
    /// Registers `receive` for broadcasts from peers. It must not block. Later calls are ignored.
    pub fn set_broadcast_handler(&self, receive: impl Fn(MemberId, Bytes) + Send + Sync + 'static) {
        self.broadcast_handler.get_or_init(|| Box::new(receive));
    }

    /// Sends a small broadcast to all other nodes. It does not wait behind published messages.
    pub fn broadcast(&self, payload: Bytes) {
        let (lead, message) = (self.lead(), Message::Redis { note: payload });
        for (_, link) in lead.links_to_other_nodes() {
            link.send(TrafficClass::Data, &message, &lead.metrics);
        }
    }

    /// Sends a pub/sub message to all other nodes, in order. A slow node applies backpressure to the
    /// publisher. One that is unreachable, or whose queue stays full, misses messages until it has caught up.
    pub async fn publish_to_peers(&self, payload: Bytes) {
        let (lead, message) = (self.lead(), Message::Redis { note: payload });
        for (peer, link) in lead.links_to_other_nodes() {
            let max_wait = || {
                if lead.lock_state().node.state_view().unreachable_members().contains(&peer) {
                    return Duration::ZERO;
                }
                BACKPRESSURE_TIMEOUT
            };
            link.send_pubsub_message(&message, max_wait, &lead.metrics).await;
        }
    }
}

impl Host {
    /// Consumes Redis broadcasts and load reports. Returns any other message, for the state machine.
    pub(super) fn consume_broadcast_or_load_report(
        &self,
        from: MemberId,
        message: Message,
    ) -> Option<Message> {
        if matches!(message, Message::Load(_) | Message::Redis { .. }) && self.is_retired(from) {
            return None;
        }
        if let Message::Load(report) = &message {
            self.record_traffic_report(from, report);
            return None;
        }
        let Message::Redis { note: payload } = message else {
            return Some(message);
        };
        if let Some(receive) = self.process.broadcast_handler.get() {
            receive(from, payload);
        }
        None
    }

    fn links_to_other_nodes(&self) -> Vec<(MemberId, Arc<Link>)> {
        let mut links = self.peer_links();
        let (me, config) = (MemberId::from_name(&self.name), self.cluster_config());
        links.retain(|(peer, link)| {
            let is_used = link.shard() == Shard::FIRST || config.ring.member(*peer).is_some();
            is_used && !peer.shares_node_with(me)
        });
        let unreachable = self.lock_state().node.state_view().unreachable_members();
        links.sort_by_key(|(peer, link)| (peer.node(), unreachable.contains(peer), link.shard()));
        links.dedup_by_key(|(peer, _)| peer.node());
        links
    }

    /// Returns the links to the peers that serve clients.
    pub(super) fn peer_links(&self) -> Vec<(MemberId, Arc<Link>)> {
        let inner = self.lock_state();
        let view = inner.node.state_view();
        let links = inner.links.iter().filter(|(peer, _)| !view.is_retired(**peer));
        let others = links.filter(|(_, link)| !link.leads_to_peer_named(&self.name));
        others.map(|(peer, link)| (*peer, link.clone())).collect()
    }
}
