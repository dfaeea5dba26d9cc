//! Decides which nodes are *barred*: no message of theirs is handled, and none is sent to them.
//!
//! A certificate proves only a name. So a node that has merely asked to join (an *applicant*) is barred, and
//! so is a name that the configuration lists as removed. Both are let in while an admin has staged their
//! join. A node that has left the ring in order is not barred, because it may still hold records and hints.
//!
//! Not decided here: which certificates are revoked. Only the server sees certificates.

use std::{collections::BTreeSet, time::Duration};

use quorate_ring::{NodeId, StagedChanges};
use quorate_wire::{ErrorBody, Limit};

use crate::{
    cluster::Cluster,
    effect::{api::Output, outbox::Outbox},
};

/// An applicant counts as down after this long without a request to join. It asks every ten seconds, but
/// some of the members that it asks may be down.
pub(super) const APPLICANT_TIMEOUT: Duration = Duration::from_mins(1);

impl Cluster {
    /// True if `node` may do nothing but ask to join. That can be this node itself.
    pub(crate) fn is_unadmitted(&self, node: NodeId) -> bool {
        self.unadmitted.contains(&node)
    }

    /// True if a node outside the ring has lately asked to join. Gossip does not watch applicants.
    pub(crate) fn recently_asked_to_join(&self, node: NodeId) -> bool {
        let pending = self.pending_members.get(&node);
        pending.is_some_and(|pending| pending.last_seen.elapsed(self.now.mono) < APPLICANT_TIMEOUT)
    }

    /// Refuses a request if this node is barred. The error makes the libraries use another node.
    pub(crate) fn check_admitted(&self) -> Result<(), ErrorBody> {
        if !self.is_unadmitted(self.me) {
            return Ok(());
        }
        let name = self.name(self.me);
        let message = format!("{name} has not been admitted to the cluster");
        Err(ErrorBody::overloaded(Limit::Draining, message)
            .not_applied()
            .with_advice(&format!(
                "Try another node, \
             or run quorate ring stage join {name}"
            )))
    }

    /// Lets in the nodes whose join is staged, and bars those whose join was withdrawn.
    pub(crate) fn record_staged_joins(&mut self, out: &mut Outbox, staged: &StagedChanges) {
        self.staged_joins = staged.joining().collect();
        self.update_unadmitted(out);
    }

    /// Works out anew who is barred, and ends or begins the contact with each node for which that changes.
    pub(super) fn update_unadmitted(&mut self, out: &mut Outbox) {
        let mut unadmitted: BTreeSet<NodeId> = self.config.removed.iter().copied().collect();
        for (&node, pending) in &self.pending_members {
            if !pending.applicant || self.config.member(node).is_some() {
                continue;
            }
            unadmitted.insert(node);
            if self.staged_joins.contains(&node) {
                self.gossip.add(self.now.mono, node);
            } else {
                self.gossip.remove(node);
            }
        }
        // Gossip does not watch a dead member of the old ring, which would count as up once it is let in.
        for &node in &self.staged_joins {
            if self.config.member(node).is_some() {
                self.gossip.add(self.now.mono, node);
            }
        }
        unadmitted.retain(|node| !self.staged_joins.contains(node));
        for &node in unadmitted.difference(&self.unadmitted) {
            out.push(Output::Disconnect(node));
        }
        for &node in self.unadmitted.difference(&unadmitted) {
            let pending = || Some(self.pending_members.get(&node)?.member.clone());
            let in_ring = self
                .config
                .member(node)
                .map(|member| self.with_current_address(member));
            if let Some(member) = in_ring.or_else(pending).filter(|_| node != self.me) {
                out.push(Output::Connect(member));
            }
        }
        self.unadmitted = unadmitted;
    }

    /// True if `output` would reach a barred node.
    pub(crate) fn targets_unadmitted_node(&self, output: &Output) -> bool {
        match output {
            Output::Send { to, .. } => self.is_unadmitted(*to),
            Output::Connect(member) => self.is_unadmitted(member.id),
            Output::Disconnect(_) | Output::Reply { .. } | Output::Store(_) | Output::Event(_) => {
                false
            }
        }
    }
}
