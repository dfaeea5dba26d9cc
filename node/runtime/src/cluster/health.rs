//! The health conditions of this node, and what it knows about those of its peers.
//!
//! The server observes the disk and the certificates, and this module adds the node's membership. Health
//! checks, the status and the log all use the resulting set. No protocol depends on it.

use std::time::Duration;

use quorate_ring::{MemberId, Shard};
use quorate_wire::{ConditionKind, NodeCondition};

use super::{Cluster, is_ring_member, node_admission::JOINING_NODE_DOWN_AFTER};

/// How long the status shows a member's report that its store cannot be opened, unless it is repeated.
const STORE_OPEN_FAILURE_TTL: Duration = Duration::from_secs(15);
const STORE_OPEN_ERROR_CHARS_MAX: usize = 2_000;

impl Cluster {
    /// Records that a member's store cannot be opened. Such a member cannot respond to status requests.
    pub fn record_unopenable_store(&mut self, node: MemberId, message: &str) {
        let printable = message.chars().filter(|char| !char.is_control());
        let reports = &mut self.health.unopenable_stores;
        reports.insert(node, (self.now.mono, printable.take(STORE_OPEN_ERROR_CHARS_MAX).collect()));
        reports.retain(|node, _| self.config.member(*node).is_some());
    }

    /// Returns the condition of a member that has recently reported that its store cannot be opened.
    pub fn unopenable_store_condition(&self, node: MemberId) -> Option<NodeCondition> {
        let (at, message) = self.health.unopenable_stores.get(&node)?;
        (self.now.mono.since(*at) < STORE_OPEN_FAILURE_TTL)
            .then(|| NodeCondition::critical(ConditionKind::StoreUnopenable, message.clone()))
    }

    /// Returns all health conditions of this node.
    pub fn own_health_conditions(&self) -> Vec<NodeCondition> {
        let mut all = self.health.host_conditions.clone();
        all.extend(self.non_member_health_condition(self.me));
        all
    }

    /// Returns the health condition of a running node that has left the ring, was removed, or is unadmitted.
    pub fn non_member_health_condition(&self, node: MemberId) -> Option<NodeCondition> {
        let is_unadmitted = self.is_unadmitted(node);
        if !is_unadmitted && !self.is_former_member(node) {
            return None;
        }
        let own = self.addresses.own_announced_member().filter(|own| own.id == node);
        let name = own.map_or_else(|| self.member_name(node), |own| own.name.clone());
        let (name, shard) = Shard::split_member_name(&name);
        let first = self.config.ring.member(MemberId::from_name(name));
        Some(if first.is_some() && shard != Shard::FIRST && !self.config.removed.contains(&node) {
            let (number, used) = (shard.get(), self.config.ring.shards());
            let message =
                format!("shard {number} of {name} is not in the ring, which uses {used} per node");
            if is_unadmitted {
                NodeCondition::critical(ConditionKind::NotAdmitted, message)
            } else {
                NodeCondition::warning(ConditionKind::LeftRing, message)
            }
        } else if !is_unadmitted {
            let message = format!(
                "{name} is running, but no longer in the ring: stop it once quorate ring wait has \
                 succeeded"
            );
            NodeCondition::warning(ConditionKind::LeftRing, message)
        } else if self.config.removed.contains(&node) {
            let message = format!(
                "{name} was removed from the ring as dead, but is running: stop it, or readmit it \
                 with quorate ring stage join {name}"
            );
            NodeCondition::critical(ConditionKind::Removed, message)
        } else {
            let message = format!(
                "the members close the connections of an unadmitted node; {name} will not serve requests \
                 until you run: quorate ring stage join {name}"
            );
            NodeCondition::critical(ConditionKind::NotAdmitted, message)
        })
    }

    /// True if `node` is a former member, and its return is neither requested nor staged.
    pub fn is_former_member(&self, node: MemberId) -> bool {
        let was_member = || self.config.member(node).is_some();
        let pending = self.pending_members.get(&node);
        !is_ring_member(&self.config, node)
            && !self.staged_joins.contains(&node)
            && pending.map_or_else(was_member, |pending| pending.has_left)
    }

    /// True if `node` is another node that has left the ring, and is down or has handed off all its data. An
    /// operator may stop such a node at any time, so reports neither wait for it nor warn about it.
    pub fn has_departed(&self, node: MemberId) -> bool {
        node != self.me
            && self.is_former_member(node)
            && (self.is_empty_nonmember(node) || !self.is_up(node))
    }

    /// Returns a node's most severe health condition that can stall a ring change.
    pub fn ring_change_blocker(&self, node: MemberId) -> Option<ConditionKind> {
        if node != self.me {
            return self.health.peer_blockers.get(&node).copied().filter(|_| self.is_up(node));
        }
        let own = self.health.host_conditions.iter();
        own.filter(|condition| condition.critical || condition.kind == ConditionKind::DiskFull)
            .max_by_key(|condition| condition.critical)
            .map(|condition| condition.kind)
    }

    /// Records the condition that blocks ring changes on a peer, from its progress report.
    pub fn set_ring_change_blocker(&mut self, node: MemberId, blocker: Option<ConditionKind>) {
        match blocker.filter(|_| self.is_known_node(node)) {
            Some(kind) => self.health.peer_blockers.insert(node, kind),
            None => self.health.peer_blockers.remove(&node),
        };
    }

    /// Lists nodes for an error message, as in "n2, n3 (the disk hangs)".
    pub fn format_nodes_with_health(&self, nodes: impl IntoIterator<Item = MemberId>) -> String {
        let describe = |node| match self.ring_change_blocker(node) {
            Some(kind) => format!("{} ({})", self.member_name(node), kind.summary()),
            None => self.member_name(node),
        };
        let mut names: Vec<_> = nodes.into_iter().map(describe).collect();
        names.sort_unstable();
        names.join(", ")
    }

    /// Records a join request from `node`, if the last ring change removed it as dead. After the next ring
    /// change, such a node is tracked as a pending member instead.
    pub(super) fn record_removed_node_join_request(&mut self, node: MemberId) {
        let last_seen = &mut self.health.removed_last_seen;
        last_seen.insert(node, self.now.mono);
        last_seen.retain(|node, _| self.config.dead.contains(node));
    }

    /// Returns the names of the members removed as dead that sent a join request within the last minute.
    pub fn running_removed_node_names(&self) -> Vec<String> {
        let last_seen = self.health.removed_last_seen.iter();
        let recent =
            last_seen.filter(|(_, at)| self.now.mono.since(**at) < JOINING_NODE_DOWN_AFTER);
        self.node_names(recent.map(|(node, _)| *node))
    }
}
