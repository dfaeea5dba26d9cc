//! Replicates a write to the key's owners in every site, and counts their acknowledgements.
//!
//! To save bandwidth between sites, the coordinator sends the record to one owner in each remote site,
//! which relays it unchanged to the other owners there. Acknowledgements and retransmissions bypass the
//! relay. A remote copy that the quorum does not require is sent only once and has no fallback; if the
//! message is lost, anti-entropy repairs that replica.
//!
//! Unlike most requests to several nodes, replication does not use `Gather`: each destination has its
//! own timers, a retransmission may contain a newer record, and acknowledgements remain valid across
//! ring changes.

use std::time::Duration;

use bytes::Bytes;
use litemap::LiteMap;
use quorate_ring::NodeId;

use super::{PendingCopy, WriteOp, WritePhase, fallback};
use crate::{
    effect::{activity::timeline::CallKind, notice::MissingBase},
    message::{Class, Message, Relay, Verdict},
    model::quorum::Nodes,
    replica::{Held, Job, Stored},
    runtime::{
        context::Cx,
        operation::{Flow, Operation as _, Reply, ReplyBody},
        resend::Resend,
    },
    serve::peers::repair_lagging,
};

/// The first pause before the coordinator resends a record that a replica has refused. The pause
/// doubles with each refusal, up to `RESEND_BACKOFF_MAX`.
const RESEND_BACKOFF_MIN: Duration = Duration::from_millis(25);
const RESEND_BACKOFF_MAX: Duration = Duration::from_millis(1_600);

impl WriteOp {
    /// Sends the record, or else its `delta`, to every owner that has not stored it yet.
    pub(super) fn replicate(&mut self, cx: &mut Cx<'_>, delta: Option<&Bytes>) {
        let cluster = cx.cluster;
        let mut owners: Nodes = self.quorum.voters().collect();
        if cluster.has_several_sites() {
            owners = cluster.owners_in_both_rings(&self.write.record_key).into();
        }
        owners.retain(|node| *node != cluster.me && !self.stored.contains(node));
        let mut remote: LiteMap<&str, Nodes> = LiteMap::new();
        let mut unreachable = Nodes::new();
        for node in owners {
            let is_needed = self.quorum.has_voter(node);
            if is_needed {
                self.await_ack(cx, node);
            }
            if cluster.is_in_remote_site(node) {
                // A relayed message does not show whose answers the write waits for.
                if is_needed {
                    cx.out.activity.on_call(self.handle, node, CallKind::Write);
                }
                remote.entry(cluster.site_of(node)).or_default().push(node);
            } else {
                // Send the record even to an owner that seems out of reach, because it may be back. Its
                // fallback is asked at once, so the write loses no time.
                self.send_record_or_delta(cx, node, delta);
            }
            if is_needed && self.write.sloppy && !cluster.reaches(node) {
                unreachable.push(node);
            }
        }
        // The choice of a fallback depends on the zones of all other copies.
        for node in unreachable {
            self.ensure_fallback(cx, node);
        }
        for (_, owners) in remote {
            self.relay_to_remote_site(cx, owners, delta);
        }
    }

    /// Sends one message for the owners of another site. The same one relays all writes of a key while it is
    /// up, so that deltas keep their order.
    fn relay_to_remote_site(&self, cx: &mut Cx<'_>, mut owners: Nodes, delta: Option<&Bytes>) {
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
    pub(super) fn await_ack(&mut self, cx: &Cx<'_>, node: NodeId) {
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
            after_refusal: Resend::new(RESEND_BACKOFF_MIN).with_max_pause(RESEND_BACKOFF_MAX),
            limit: None,
        };
        self.waiting.insert(node, copy);
    }

    pub(super) fn send_record(&self, cx: &mut Cx<'_>, node: NodeId) {
        self.send_record_or_delta(cx, node, None);
    }

    /// Sends the record to a node, or to an owner its `delta`.
    fn send_record_or_delta(&self, cx: &mut Cx<'_>, node: NodeId, delta: Option<&Bytes>) {
        let WritePhase::Replicating { sent, .. } = &self.phase else {
            return;
        };
        let (bytes, gc_epoch) = sent;
        let record_key = &self.write.record_key;
        let id = self.rpc;
        let message = match self.fallbacks.get(&node) {
            None => cx
                .cluster
                .replicate_message(record_key, id, delta.unwrap_or(bytes), *gc_epoch),
            Some(owner) => {
                fallback::store_hint_message(cx, record_key, id, *owner, bytes, *gc_epoch)
            }
        };
        cx.out.send(node, Class::Data, message);
    }

    pub(super) fn on_reply(&mut self, cx: &mut Cx<'_>, reply: Reply) -> Flow {
        if reply.id != self.rpc {
            return self.wait();
        }
        match reply.body {
            ReplyBody::Message(Message::Replicated { verdict, .. }) => {
                return self.on_replicated(cx, reply.from, &verdict);
            }
            ReplyBody::Stale if self.waiting.contains_key(&reply.from) => {
                self.send_record(cx, reply.from);
            }
            ReplyBody::Message(_) | ReplyBody::Stale => {}
        }
        self.wait()
    }

    fn on_replicated(&mut self, cx: &mut Cx<'_>, from: NodeId, verdict: &Verdict) -> Flow {
        match *verdict {
            Verdict::Durable | Verdict::Stored => {
                if let Some(copy) = self.waiting.remove(&from) {
                    cx.peers.record_reply(from, copy.sent, cx.now.mono);
                    self.record_ack(from, *verdict == Verdict::Durable);
                }
            }
            Verdict::Overloaded(_) | Verdict::Failed(_) if self.fallbacks.contains_key(&from) => {
                self.on_hint_refused(cx, from);
            }
            Verdict::Overloaded(limit) => {
                if let Some(copy) = self.waiting.get_mut(&from) {
                    copy.fallback_at.take_if(|_| fallback::is_overload(limit));
                    copy.limit = Some(limit);
                    copy.resend
                        .set_due(cx.now.mono + copy.after_refusal.double_pause());
                }
            }
            Verdict::Failed(_) => {
                self.waiting.remove(&from);
            }
        }
        self.reply_if_quorum_met(cx)
    }

    /// Records an acknowledgement. A duplicate changes nothing.
    pub(super) fn record_ack(&mut self, node: NodeId, durable: bool) {
        if self.fallbacks.contains_key(&node) {
            if durable {
                self.hinted.insert(node);
                self.durable.insert(node);
            }
            return;
        }
        if !self.quorum.has_voter(node) {
            // The sender was an owner when it got the copy, but the ring has changed since.
            return;
        }
        self.stored.insert(node);
        if durable {
            self.durable.insert(node);
        }
    }

    pub(super) fn on_missing_base(&mut self, cx: &mut Cx<'_>, missing: &MissingBase) -> Flow {
        if missing.id != self.rpc {
            repair_lagging(cx, &self.write.record_key, missing);
        } else if self.waiting.contains_key(&missing.replica) {
            if let Some(latest) = &missing.latest {
                self.update_record_to_send(cx, latest);
            }
            self.send_record(cx, missing.replica);
        }
        self.wait()
    }

    /// Reads the local record again after tombstone GC. The replicas would refuse one that was read before.
    pub(super) fn reread_after_gc(&self, cx: &mut Cx<'_>) -> Flow {
        if matches!(self.phase, WritePhase::Replicating { .. }) {
            cx.submit(self.handle, self.local_copy_location(), Job::ReadLatest);
        }
        self.wait()
    }

    /// Resends the local record, which was just read again, to the replicas that have not answered.
    /// Sends nothing if the record no longer includes this write, because garbage collection or
    /// quarantine has removed it.
    pub(super) fn on_reread(&mut self, cx: &mut Cx<'_>, held: &Held) -> Flow {
        if let Held::Present(latest) = held
            && self.update_record_to_send(cx, latest)
        {
            for node in self.waiting.keys() {
                self.send_record(cx, *node);
            }
        }
        self.wait()
    }

    /// Makes the local record, which was read just now, the one to send. False if it lacks the write.
    fn update_record_to_send(&mut self, cx: &Cx<'_>, latest: &Stored) -> bool {
        let WritePhase::Replicating { dot, stored, sent } = &mut self.phase else {
            return false;
        };
        let version_set = &latest.record.version_set;
        let before = &stored.record.version_set;
        // If the write had been applied before, it has no new dot.
        let is_in = dot.map_or_else(
            || {
                version_set.knows(self.write.op).is_some()
                    || version_set
                        .version_vector()
                        .dominates(before.version_vector())
            },
            |dot| version_set.version_vector().covers(dot),
        );
        if is_in {
            let gc_epoch = cx.replica.gc_epoch(self.write.record_key.token);
            *sent = (latest.bytes.clone(), gc_epoch);
        }
        is_in
    }

    /// Sends the record again to each node whose timer is due.
    pub(super) fn resend_due(&mut self, cx: &mut Cx<'_>) {
        let now = cx.now.mono;
        let due: Vec<NodeId> = self
            .waiting
            .iter()
            .filter(|(_, copy)| copy.resend.is_due(now))
            .map(|(node, _)| *node)
            .collect();
        for node in due {
            self.send_record(cx, node);
            let rpc_timeout = cx.rpc_timeout(node);
            if let Some(copy) = self.waiting.get_mut(&node) {
                if copy.limit.is_none() {
                    cx.peers.record_timeout(node, now.since(copy.sent));
                } else if self.write.sloppy {
                    // The node has refused the copy before. If it stays silent now, it may be down.
                    copy.fallback_at.get_or_insert(now + rpc_timeout);
                }
                copy.resend.back_off(now);
            }
        }
    }
}
