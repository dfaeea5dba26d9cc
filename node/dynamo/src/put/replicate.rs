//! The last phase of a write: sends a record to its replicas until W nodes have acknowledged it.
//!
//! Replication knows only the encoded record and its [`Quorum`], so it is the same for every bucket mode.
//! `acks` counts the acknowledgements, `fallback` replaces unavailable replicas, and `send` builds
//! the messages. Replicas receive the record in `replica_side::merge_from_peer`, and
//! fallbacks in `hinted_handoff::fallback_side::store_hint`. Their responses arrive in `on_response`.
//!
//! Unlike most requests to several nodes, replication does not use `ScatterGather`: each destination has its
//! own timers, a retransmission may contain a newer record, and acknowledgements may remain valid across
//! ring changes.

mod acks;
mod fallback;
mod send;

use std::time::Duration;

use bytes::Bytes;
use litemap::LiteMap;
use quorate_gossip::Instant;
use quorate_model::{node_map::NodeMap, quorum::Quorum};
use quorate_ring::MemberId;
use quorate_runtime::{
    cluster::peer_health::transfer_time_allowance,
    context::Cx,
    effect::internal_message::MissingDeltaBase,
    message::{Message, WriteAck},
    operation_table::{Reply, ReplyBody},
    replica::OpHandle,
    resend_timer::ResendTimer,
};
use quorate_wire::Limit;

use self::acks::Ack;
pub(super) use self::{acks::Acks, send::RecordSender};
use crate::replica_side::repair_lagging_replica;

/// The first pause before the coordinator resends a record that a replica has rejected. The pause
/// doubles with each rejection, up to `RESEND_BACKOFF_MAX`.
const RESEND_BACKOFF_MIN: Duration = Duration::from_millis(25);
const RESEND_BACKOFF_MAX: Duration = Duration::from_millis(1_600);

#[derive(Debug)]
pub(super) struct ReplicationPhase {
    sender: RecordSender,
    quorum: Quorum,
    /// Whether fallbacks may stand in for unavailable replicas.
    sloppy: bool,
    deadline: Instant,
    pending: NodeMap<UnacknowledgedCopy>,
    acks: Acks,
    /// The fallbacks that were asked, each with the replica it replaces.
    fallbacks: LiteMap<MemberId, MemberId>,
    /// The fallbacks that have rejected their hints, each with the limit that it has reached.
    rejected_hints: LiteMap<MemberId, Limit>,
    /// Until when a write that has met its quorum waits for a copy in another zone.
    zone_deadline: Option<Instant>,
    /// True if this node's own disk was too full for the record.
    was_disk_full: bool,
    confirmation: Confirmation,
}

/// Whether the replicas must acknowledge the record a second time.
///
/// A replica that loses its copy recovers what the others have at that moment. If the coordinator cannot
/// supply the write, the replica may end up without it, although it has acknowledged it. So once the quorum
/// is met, the record is sent again. A replica that loses it after that recovers it from the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Confirmation {
    Unneeded,
    Due,
    Requested,
}

/// A copy that was sent to a replica or fallback, and is not acknowledged yet.
#[derive(Debug)]
struct UnacknowledgedCopy {
    sent_at: Instant,
    resend: ResendTimer,
    /// When to use a fallback instead, if the recipient has not responded.
    fallback_at: Option<Instant>,
    /// The backoff before resending after a rejection; shorter than the backoff after a timeout.
    rejection_backoff: ResendTimer,
    /// The resource limit that the recipient gave as the reason for its last rejection. None if it has
    /// not rejected the copy.
    limit: Option<Limit>,
}

impl ReplicationPhase {
    pub(super) fn new(
        sender: RecordSender,
        quorum: Quorum,
        sloppy: bool,
        deadline: Instant,
    ) -> Self {
        Self {
            sender,
            quorum,
            sloppy,
            deadline,
            pending: NodeMap::default(),
            acks: Acks::default(),
            fallbacks: LiteMap::new(),
            rejected_hints: LiteMap::new(),
            zone_deadline: None,
            was_disk_full: false,
            confirmation: Confirmation::Unneeded,
        }
    }

    /// Sends the record, or its `delta` if there is one, to every replica that has not stored it yet.
    pub(super) fn replicate(&mut self, cx: &mut Cx<'_>, delta: Option<&Bytes>) {
        let mut replicas = self.sender.replicas_in_all_sites(cx.cluster, &self.quorum);
        replicas.retain(|node| *node != cx.cluster.me && !self.acks.has_replica_ack(*node));
        for &node in &replicas {
            if self.quorum.has_voter(node) {
                self.start_ack_timers(cx, node);
            }
        }
        // Send the record even to a replica that seems unreachable, because it may have recovered. Also use
        // its fallback immediately, so that the write is not delayed.
        let remote = self.sender.send_to_local_site_replicas(cx, &replicas, &self.quorum, delta);
        for &node in &replicas {
            if self.sloppy && !cx.cluster.can_reach(node) && self.quorum.has_voter(node) {
                self.ensure_owner_has_fallback(cx, node);
            }
        }
        for (_, replicas) in remote {
            self.sender.relay_to_remote_site(cx, replicas, delta);
        }
    }

    /// Handles a node's response. Returns true if the node has acknowledged or rejected the record.
    pub(super) fn on_response(&mut self, cx: &mut Cx<'_>, response: Reply) -> bool {
        match response.body {
            _ if response.id != self.sender.rpc => {}
            ReplyBody::Message(Message::Replicated { verdict, .. }) => {
                self.on_replicate_response(cx, response.from, &verdict);
                return true;
            }
            ReplyBody::StaleEpoch if self.pending.contains_key(response.from) => {
                self.send_record(cx, response.from);
            }
            ReplyBody::Message(_) | ReplyBody::StaleEpoch => {}
        }
        false
    }

    fn on_replicate_response(&mut self, cx: &mut Cx<'_>, from: MemberId, verdict: &WriteAck) {
        let is_fallback = self.fallbacks.contains_key(&from);
        match *verdict {
            WriteAck::Durable | WriteAck::Stored => {
                if let Some(copy) = self.pending.remove(from) {
                    cx.latencies.record_reply(from, copy.sent_at, cx.now.mono);
                    self.record_ack(from, *verdict == WriteAck::Durable);
                }
            }
            // A stale GC epoch is this node's fault, and the fallback takes the hint once it is raised.
            WriteAck::Overloaded(limit) if is_fallback && limit != Limit::GcEpoch => {
                self.rejected_hints.insert(from, limit);
                self.on_hint_rejected(cx, from);
            }
            WriteAck::Failed(_) if is_fallback => {
                self.on_hint_rejected(cx, from);
            }
            WriteAck::Overloaded(limit) => {
                if let Some(copy) = self.pending.get_mut(from) {
                    copy.fallback_at.take_if(|_| is_transient_rejection(limit) && !is_fallback);
                    copy.limit = Some(limit);
                    copy.resend.set_due(cx.now.mono + copy.rejection_backoff.double_pause());
                }
            }
            WriteAck::Failed(_) => {
                self.pending.remove(from);
            }
        }
    }

    /// Handles the rejection of the coordinator's own copy. A full disk is treated as on any other node: the
    /// record is sent to it again, and a fallback may replace it.
    pub(super) fn on_local_rejection(&mut self, cx: &mut Cx<'_>, limit: Limit) {
        let me = cx.cluster.me;
        self.was_disk_full |= limit == Limit::DiskFull;
        self.confirm_unless_stored_on(me);
        if limit == Limit::DiskFull && self.may_count(me) {
            self.start_ack_timers(cx, me);
            self.on_replicate_response(cx, me, &WriteAck::Overloaded(limit));
        }
    }

    pub(super) const fn has_full_disk_rejected_record(&self) -> bool {
        self.was_disk_full
    }

    /// Handles the loss of the coordinator's own copy: sends the record to this node as to any other. A copy
    /// that the disk has yet to store is newer than the loss, and counts as usual.
    pub(super) fn on_local_copy_lost(&mut self, cx: &mut Cx<'_>, write: OpHandle) {
        let me = cx.cluster.me;
        let was_stored = cx.out.discard_delayed_ack(write)
            || self.acks.acknowledging_nodes().any(|node| node == me);
        if was_stored && self.may_count(me) {
            self.forget_ack(me);
            self.start_ack_timers(cx, me);
            self.send_record(cx, me);
        }
    }

    fn may_count(&self, node: MemberId) -> bool {
        self.quorum.has_voter(node) || self.fallbacks.contains_key(&node)
    }

    /// Records that a node has stored the record. A hint counts only if it is durable, and a node that has
    /// ceased to be a replica does not count.
    pub(super) fn record_ack(&mut self, node: MemberId, durable: bool) {
        match self.fallbacks.get(&node) {
            Some(&owner) if durable => self.acks.insert(node, Ack::Hint { owner }),
            None if self.quorum.has_voter(node) => self.acks.insert(node, Ack::Replica { durable }),
            Some(_) | None => {}
        }
    }

    /// Returns whether the write can be acknowledged. Starts or ends the wait for another zone.
    pub(super) fn check_ready_to_acknowledge(&mut self, cx: &mut Cx<'_>) -> bool {
        if self.confirmation == Confirmation::Due && self.acks.satisfy_quorum(&self.quorum) {
            self.request_confirmation(cx);
        }
        if !self.acks.satisfy_quorum(&self.quorum) {
            self.zone_deadline = None;
            return false;
        }
        !self.awaits_ack_from_another_zone(cx)
    }

    /// Requires a [`Confirmation`], unless the coordinator, `me`, has stored the record or one copy suffices.
    pub(super) fn confirm_unless_stored_on(&mut self, me: MemberId) {
        if self.quorum.votes_needed() > 1 && !self.acks.has_replica_ack(me) {
            self.confirmation = self.confirmation.max(Confirmation::Due);
        }
    }

    fn request_confirmation(&mut self, cx: &mut Cx<'_>) {
        self.confirmation = Confirmation::Requested;
        let mut replicas: Vec<MemberId> = self.acks.acknowledging_nodes().collect();
        replicas.retain(|node| *node != cx.cluster.me && self.acks.has_replica_ack(*node));
        for node in replicas {
            self.forget_ack(node);
            self.start_ack_timers(cx, node);
        }
        self.resend_with_new_id(cx);
    }

    /// Sends the pending copies again with a new message id, for which no earlier acknowledgement counts.
    fn resend_with_new_id(&mut self, cx: &mut Cx<'_>) {
        self.sender.rpc = self.sender.rpc.next_round_id();
        for node in self.pending.keys() {
            self.send_record(cx, *node);
        }
    }

    /// Starts to wait for one node's copy, with timers for resending and for a fallback.
    fn start_ack_timers(&mut self, cx: &Cx<'_>, node: MemberId) {
        let wait = cx.rpc_timeout(node) + transfer_time_allowance(self.sender.record.len());
        let sent_at = cx.now.mono;
        // Wait for this node for at most a quarter of the remaining time, to leave time for a fallback node.
        let share = self.deadline.since(sent_at) / 4;
        let mut resend = ResendTimer::new(wait * 2);
        resend.start(sent_at);
        let copy = UnacknowledgedCopy {
            sent_at,
            resend,
            fallback_at: self.sloppy.then_some(sent_at + wait.min(share)),
            rejection_backoff: ResendTimer::new(RESEND_BACKOFF_MIN)
                .with_max_pause(RESEND_BACKOFF_MAX),
            limit: None,
        };
        self.pending.insert(node, copy);
    }

    pub(super) fn next_timeout(&self) -> Option<Instant> {
        let timers = self.pending.values().map(|copy| {
            let due = copy.resend.due_at();
            copy.fallback_at.map_or(due, |at| at.min(due))
        });
        timers.chain(self.zone_deadline).min()
    }

    /// Sends the record again to each node whose timer is due.
    pub(super) fn resend_overdue_copies(&mut self, cx: &mut Cx<'_>) {
        let now = cx.now.mono;
        let due: Vec<MemberId> = self
            .pending
            .iter()
            .filter(|(_, copy)| copy.resend.is_due(now))
            .map(|(node, _)| *node)
            .collect();
        for node in due {
            self.send_record(cx, node);
            let rpc_timeout = cx.rpc_timeout(node);
            if let Some(copy) = self.pending.get_mut(node) {
                if copy.limit.is_none() {
                    cx.latencies.record_timeout(node, now.since(copy.sent_at));
                } else if self.sloppy {
                    // The node rejected the last attempt. If it does not respond to this one, it may be down.
                    copy.fallback_at.get_or_insert(now + rpc_timeout);
                }
                copy.resend.back_off(now);
            }
        }
    }

    /// Sends the whole record to a replica, or as a hint to a fallback.
    fn send_record(&self, cx: &mut Cx<'_>, node: MemberId) {
        match self.fallbacks.get(&node) {
            None => self.sender.send(cx, node, None),
            Some(owner) => self.sender.send_hint(cx, node, *owner),
        }
    }

    /// Sends a newer record, which was read just now, to the nodes that have not acknowledged the write.
    pub(super) fn resend_newer_record(&mut self, cx: &mut Cx<'_>, record: &Bytes) {
        self.sender.set_outgoing_record(cx, record);
        for node in self.pending.keys() {
            self.send_record(cx, *node);
        }
    }

    /// Sends the whole record, or a `newer` one, to a replica that could not apply the delta.
    pub(super) fn on_missing_delta_base(
        &mut self,
        cx: &mut Cx<'_>,
        missing: &MissingDeltaBase,
        newer: Option<&Bytes>,
    ) {
        if missing.id != self.sender.rpc {
            repair_lagging_replica(cx, &self.sender.key, missing);
        } else if self.pending.contains_key(missing.replica) {
            if let Some(record) = newer {
                self.sender.set_outgoing_record(cx, record);
            }
            self.send_record(cx, missing.replica);
        }
    }

    /// Sends the record to the new replicas after a ring change.
    pub(super) fn retarget_after_ring_change(&mut self, cx: &mut Cx<'_>, quorum: Quorum) {
        let me = cx.cluster.me;
        // A node that is being rebuilt may have lost what it acknowledged, and a former replica may hand
        // off and delete its copy at any time.
        let is_intact = |node| node == me || !cx.cluster.config.is_suspended_for_rebuild(node);
        self.acks.retain(|node, ack| match ack {
            Ack::Replica { .. } => is_intact(node) && quorum.has_voter(node),
            Ack::Hint { owner } => is_intact(node) && quorum.fallback_counts_for_owner(node, owner),
        });
        // Forget the fallbacks that have not responded, so that they can be asked with the new message id.
        // This node's own hint stays assigned, unless its disk has rejected it.
        let keeps_own_hint = !self.rejected_hints.contains_key(&me);
        self.fallbacks.retain(|&node, &owner| {
            ((node == me && keeps_own_hint) || self.acks.is_hint_holder(node))
                && quorum.fallback_counts_for_owner(node, owner)
        });
        self.quorum = quorum;
        self.sender.rpc = self.sender.rpc.next_round_id();
        // Unlike its first copy, this node's later ones are acknowledged by a message, which has the old id.
        let awaits_own_copy = self.pending.contains_key(me) && self.may_count(me);
        self.pending.clear();
        if awaits_own_copy {
            self.start_ack_timers(cx, me);
            self.send_record(cx, me);
        }
        self.replicate(cx, None);
    }

    pub(super) fn forget_ack(&mut self, node: MemberId) {
        self.acks.retain(|other, _| other != node);
    }

    pub(super) const fn acks(&self) -> &Acks {
        &self.acks
    }

    /// Returns the replicas and fallbacks that have not acknowledged, each with the reason for its last
    /// rejection.
    pub(super) fn unacknowledged_nodes(&self) -> impl Iterator<Item = (MemberId, Option<Limit>)> {
        let pending = self.pending.iter().map(|(node, copy)| (*node, copy.limit));
        let rejected = self.rejected_hints.iter();
        pending.chain(rejected.map(|(node, limit)| (*node, Some(*limit))))
    }
}

/// Whether a rejection is transient, so that a fallback would only add load. A full disk is persistent, and a
/// new data directory stays unregistered for the duration of a network partition.
const fn is_transient_rejection(limit: Limit) -> bool {
    !matches!(limit, Limit::DiskFull | Limit::Unregistered)
}
