//! Determines which nodes are *unadmitted*: their messages are ignored, and none are sent to them.
//!
//! A certificate proves only a name. So a node that has merely requested to join (an *applicant*) is
//! unadmitted, as is one that the configuration lists as removed. Both are admitted while their join is
//! staged.
//!
//! Neither tombstone GC nor the retry watermark waits for these nodes. Their records may hold purged values,
//! or attempts of writes whose ids the keys have forgotten. So such a node quarantines what it has from an
//! earlier membership, and the members accept no record from it until it has reported that it is empty.
//!
//! A node that leaves the ring gracefully is trusted while it may still hold records and hints. After that it
//! is *retired*, until its join is staged again. It stays connected, so that the status can list it until it
//! is stopped, but serves no clients, and members hear from it only what it says about itself.
//!
//! The server enforces retirement, because it relays some messages itself. It also checks for revoked
//! certificates, which it alone sees.

use std::{collections::BTreeSet, time::Duration};

use quorate_model::transfer_time_share::TransferShare;
use quorate_ring::{MemberId, StagedChanges};
use quorate_wire::{ErrorBody, Limit};

use crate::{
    cluster::{Cluster, is_ring_member},
    effect::{node_io::NodeOutput, outbox::Outbox},
    message::{
        Message, hint::HintMessage, maintenance::MaintenanceMessage, ring_change::RingMessage,
    },
};

/// A node that awaits admission counts as down after this long without a join request. It sends one every ten
/// seconds, but some of the recipients may be down.
pub(super) const JOINING_NODE_DOWN_AFTER: Duration = Duration::from_mins(1);

impl Cluster {
    /// True if only join requests are accepted from `node`, which may be this node itself.
    pub fn is_unadmitted(&self, node: MemberId) -> bool {
        self.unadmitted.contains(&node)
    }

    /// True if `node` is unadmitted, or is admitted only because its join is staged.
    pub fn is_removed_or_applicant(&self, node: MemberId) -> bool {
        let is_applicant = self.pending_members.get(&node).is_some_and(|it| it.applicant);
        self.config.removed.contains(&node) || is_applicant && self.config.member(node).is_none()
    }

    /// True if a peer's message must be ignored. A node whose join is staged may not know yet that it was
    /// removed, and still act as a replica.
    pub fn ignores_message(&self, from: MemberId, message: &Message) -> bool {
        let carries_records = || {
            matches!(
                message,
                Message::Replicate { .. }
                    | Message::Handoff { .. }
                    | Message::Hint {
                        body: HintMessage::Store { .. } | HintMessage::Fetched(_),
                        ..
                    }
                    | Message::Fetched { .. }
                    | Message::RangePage { .. }
                    | Message::Tree { .. }
                    | Message::Strong { .. }
            )
        };
        let may_have_old_records = || {
            self.staged_joins.contains(&from)
                && self.is_removed_or_applicant(from)
                && !self.is_empty_nonmember(from)
        };
        from != self.me && (self.is_unadmitted(from) || may_have_old_records() && carries_records())
    }

    /// True if `peer` is retired.
    pub fn is_retired(&self, peer: MemberId) -> bool {
        self.is_empty_nonmember(peer) && self.retires_once_empty(peer)
    }

    /// True if `peer` has departed, or is retired although it has asked to join again.
    pub fn is_out_of_service(&self, peer: MemberId) -> bool {
        self.has_departed(peer) || peer != self.me && self.is_retired(peer)
    }

    /// True if `node` is admitted, but no shard of its machine is in the ring or staged to join it.
    pub fn retires_once_empty(&self, node: MemberId) -> bool {
        let config = &self.config;
        if is_ring_member(config, node) || self.is_unadmitted(node) {
            return false;
        }
        let members = config.members_of_either_ring().into_iter();
        let members = members.filter(|member| is_ring_member(config, *member));
        let mut needed = members.chain(self.staged_joins.iter().copied());
        !needed.any(|member| member.shares_node_with(node))
    }

    /// Returns as much of a peer's message as its sender is trusted with. A retired node can neither read nor
    /// change records or the configuration, and cannot regain trust by claiming to hold data again.
    pub fn trusted_part(&self, from: MemberId, mut message: Message) -> Option<Message> {
        if !self.is_retired(from) {
            return Some(message);
        }
        #[expect(clippy::wildcard_enum_match_arm, reason = "any new kind of message is untrusted")]
        match &mut message {
            Message::Gossip(gossip) => gossip.updates.clear(),
            Message::Announce { peer_incarnations, .. } => peer_incarnations.clear(),
            Message::Ring { message: RingMessage::ProgressReport(report), .. } => {
                report.is_cleaned_up = true;
                report.share = TransferShare::default();
            }
            // Until the next ring change, members count on it to vouch for their data directories.
            Message::Announced(_) if self.config.member(from).is_some() => {}
            Message::Heartbeat { .. }
            | Message::HeartbeatResponse { .. }
            | Message::StatusReport { .. }
            | Message::Ring {
                message:
                    RingMessage::FetchConfig | RingMessage::Confirmed | RingMessage::StagedAck(_),
                ..
            }
            | Message::Maintenance {
                body:
                    MaintenanceMessage::Scrubbing(_)
                    | MaintenanceMessage::Compacting(_)
                    | MaintenanceMessage::Discarded { .. }
                    | MaintenanceMessage::Drained { .. },
                ..
            } => {}
            _ => return None,
        }
        Some(message)
    }

    /// True if a node outside the ring has recently sent a join request. Gossip does not probe such nodes.
    pub fn recently_asked_to_join(&self, node: MemberId) -> bool {
        let pending = self.pending_members.get(&node);
        pending.is_some_and(|pending| {
            pending.last_seen.elapsed(self.now.mono) < JOINING_NODE_DOWN_AFTER
        })
    }

    /// Rejects a request if this node is unadmitted. The error makes client libraries try another node.
    pub fn check_admitted(&self) -> Result<(), ErrorBody> {
        if !self.is_unadmitted(self.me) {
            return Ok(());
        }
        let name = self.member_name(self.me);
        let message = format!("{name} has not been admitted to the cluster");
        Err(ErrorBody::overloaded(Limit::Draining, message).not_applied().with_advice(&format!(
            "Try another node, \
             or run quorate ring stage join {}",
            self.node_name(self.me)
        )))
    }

    /// Admits the members that the staged changes add, and revokes admission if a staged join was withdrawn.
    pub fn admit_nodes_with_staged_join(&mut self, out: &mut Outbox, staged: &StagedChanges) {
        let joining = staged.joining_shards(&self.ring);
        self.staged_joins = joining.map(|(node, shard)| node.id_of_shard(shard)).collect();
        self.recompute_unadmitted_nodes(out);
    }

    /// Recomputes the unadmitted nodes, and connects to or disconnects from each node whose status changed.
    pub(super) fn recompute_unadmitted_nodes(&mut self, out: &mut Outbox) {
        let mut unadmitted: BTreeSet<MemberId> = self.config.removed.iter().copied().collect();
        for (&node, pending) in &self.pending_members {
            if !pending.applicant || self.config.member(node).is_some() {
                continue;
            }
            unadmitted.insert(node);
            if self.staged_joins.contains(&node) {
                self.gossip.add_member(self.now.mono, node);
            } else {
                self.gossip.remove_member(node);
            }
        }
        // Resume probing a dead member of the old ring. Otherwise it would always count as up once admitted.
        for &node in &self.staged_joins {
            if self.config.member(node).is_some() {
                self.gossip.add_member(self.now.mono, node);
            }
        }
        unadmitted.retain(|node| !self.staged_joins.contains(node));
        for &node in unadmitted.difference(&self.unadmitted) {
            out.push(NodeOutput::Disconnect(node));
        }
        for &node in self.unadmitted.difference(&unadmitted) {
            let pending = || Some(self.pending_members.get(&node)?.member.clone());
            let in_ring =
                self.config.member(node).map(|member| self.member_with_current_address(member));
            if let Some(member) = in_ring.or_else(pending).filter(|_| node != self.me) {
                out.push(NodeOutput::Connect(member));
            }
        }
        self.unadmitted = unadmitted;
    }

    /// True if `output` is a message or connection to an unadmitted node.
    pub fn targets_unadmitted_node(&self, output: &NodeOutput) -> bool {
        match output {
            NodeOutput::Send { to, .. } => self.is_unadmitted(*to),
            NodeOutput::Connect(member) => self.is_unadmitted(member.id),
            NodeOutput::Disconnect(_)
            | NodeOutput::Reply { .. }
            | NodeOutput::Store(_)
            | NodeOutput::Compute(_)
            | NodeOutput::Event(_) => false,
        }
    }
}
