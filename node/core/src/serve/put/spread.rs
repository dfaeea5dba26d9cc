//! Sends a write's record to the owners in all sites.
//!
//! The record crosses to each other site once: one owner there passes it on, unchanged. Every owner answers
//! the coordinator itself, and repeats go directly. A copy that the quorum does not need is sent once, and
//! gets no fallback. If it is lost, anti-entropy brings it.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_ring::NodeId;

use super::{AFTER_REFUSAL, AFTER_REFUSAL_MAX, PendingCopy, WriteOp, WritePhase, fallback};
use crate::{
    message::{Class, Message, Relay},
    model::quorum::Nodes,
    runtime::{context::Cx, resend::Resend},
};

impl WriteOp {
    /// Sends the record, or else its `delta`, to every owner that has not stored it yet.
    pub(super) fn replicate(&mut self, cx: &mut Cx<'_>, delta: Option<&Bytes>) {
        let cluster = cx.cluster;
        let mut owners: Nodes = self.quorum.voters().collect();
        if cluster.has_several_sites() {
            owners = cluster.holders(&self.write.record_key).into();
        }
        owners.retain(|node| *node != cluster.me && !self.stored.contains(node));
        let mut remote: BTreeMap<&str, Nodes> = BTreeMap::new();
        for node in owners {
            let is_needed = self.quorum.has_voter(node);
            if is_needed {
                self.expect(cx, node);
            }
            if cluster.is_in_remote_site(node) {
                remote.entry(cluster.site_of(node)).or_default().push(node);
            } else {
                // Send the record even to an owner that seems out of reach, because it may be back. Its
                // fallback is asked at once, so the write loses no time.
                self.send_as(cx, node, delta);
            }
            if is_needed && self.write.sloppy && !cluster.reaches(node) {
                self.is_away(cx, node);
            }
        }
        for owners in remote.into_values() {
            self.relay(cx, owners, delta);
        }
    }

    /// Sends one message for the owners of another site. The same one relays all writes of a key while it is
    /// up, so that deltas keep their order.
    fn relay(&self, cx: &mut Cx<'_>, mut owners: Nodes, delta: Option<&Bytes>) {
        let first = owners.iter().position(|node| cx.cluster.reaches(*node));
        let (WritePhase::Replicating { sent, .. }, Some(first)) = (&self.phase, first) else {
            return;
        };
        let relay = owners.remove(first);
        let message = Message::Relay(Box::new(Relay {
            coordinator: cx.cluster.me,
            onward: owners.into_vec(),
            id: self.rpc,
            epoch: cx.cluster.ring.epoch(),
            key: self.write.record_key.clone(),
            record: delta.unwrap_or(&sent.0).clone(),
            gc_epoch: sent.1,
        }));
        cx.out.send(relay, Class::Data, message);
    }

    /// Starts to wait for one node's copy, with timers for resending and for a fallback.
    pub(super) fn expect(&mut self, cx: &Cx<'_>, node: NodeId) {
        let wait = cx.rpc_timeout(node);
        let sent = cx.now.mono;
        // Wait for this node for at most a quarter of the remaining time, to leave time for a fallback node.
        let share = self.deadline.since(sent) / 4;
        let mut resend = Resend::new(wait * 2);
        resend.start(sent);
        let copy = PendingCopy {
            sent,
            resend,
            fallback_at: self.write.sloppy.then_some(sent + wait.min(share)),
            after_refusal: Resend::new(AFTER_REFUSAL).at_most(AFTER_REFUSAL_MAX),
            limit: None,
        };
        self.waiting.insert(node, copy);
    }

    pub(super) fn send(&self, cx: &mut Cx<'_>, node: NodeId) {
        self.send_as(cx, node, None);
    }

    /// Sends the record to a node, or to an owner its `delta`.
    fn send_as(&self, cx: &mut Cx<'_>, node: NodeId, delta: Option<&Bytes>) {
        let WritePhase::Replicating { sent, .. } = &self.phase else {
            return;
        };
        let (bytes, gc_epoch) = sent;
        let record_key = &self.write.record_key;
        let id = self.rpc;
        let message = match self.fallbacks.get(&node) {
            None => cx
                .cluster
                .replicate(record_key, id, delta.unwrap_or(bytes), *gc_epoch),
            Some(owner) => fallback::store_hint(cx, record_key, id, *owner, bytes, *gc_epoch),
        };
        cx.out.send(node, Class::Data, message);
    }
}
