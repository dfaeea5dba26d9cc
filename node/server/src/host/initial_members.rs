//! Compares the initial members in a node's configuration with those of the running cluster.
//!
//! A node with an empty data directory builds its first ring from `[[members]]`. If that list is wrong, the
//! node has a ring that no member shares, and several such nodes could even form a second cluster.

use quorate_ring::{ClusterConfig, Member, MemberId, Ring};
use quorate_runtime::cluster::{has_formed, pending_members::JoinResponse};

use super::{Host, split_brain::SelfEvictionReason};
use crate::config::error::join_advice;

/// Names the settings in which two initial rings differ. Ignores addresses, because they may change.
pub(crate) fn ring_differences(ours: &Ring, theirs: &Ring) -> Vec<String> {
    let mut differences = Vec::new();
    if ours.shards() != theirs.shards() {
        differences.push("shards".to_owned());
    }
    let (ours, theirs) = (ours.by_node(), theirs.by_node());
    if ours.partitions() != theirs.partitions() {
        differences.push("cluster.partitions".to_owned());
    }
    if ours.effective_replicas_max() != theirs.effective_replicas_max() {
        differences.push("cluster.replicas_max".to_owned());
    }
    let is_same = |member: &&Member| {
        theirs.member(member.id).is_some_and(|known| {
            (&known.site, &known.zone, known.weight) == (&member.site, &member.zone, member.weight)
        })
    };
    let changed = ours.members().iter().filter(|member| !is_same(member));
    let missing = theirs.members().iter().filter(|member| ours.member(member.id).is_none());
    differences.extend(changed.chain(missing).map(|member| format!("member {}", member.name)));
    differences
}

/// True if the cluster that sent `response` has the member `name`. A member that is being rebuilt takes its
/// ring from the others, so it needs no correct list.
pub(crate) fn is_current_member(name: &str, response: &JoinResponse) -> bool {
    let current = ClusterConfig::from_bytes(&response.config);
    current.is_ok_and(|current| current.member(MemberId::from_name(name)).is_some())
}

/// Explains what node `name` must change, if the member that sent `response` has another initial ring than
/// `configured`.
pub(crate) fn describe_mismatch(
    name: &str,
    configured: &Ring,
    response: &JoinResponse,
) -> Option<String> {
    let initial = Ring::from_bytes(&response.ring).ok()?;
    let current = ClusterConfig::from_bytes(&response.config).ok().filter(has_formed)?;
    let differences = ring_differences(configured, &initial).join(", ");
    if differences.is_empty() {
        return None;
    }
    let mut names: Vec<_> = initial.nodes().map(|member| member.name.as_str()).collect();
    names.sort_unstable();
    let advice = join_advice(&current.ring.nodes().find(|it| it.name != name)?.address);
    Some(format!(
        "the running cluster was created by {}, and the configuration of {name} differs in: \
         {differences}. The cluster's ring is unchanged. {advice}",
        names.join(", ")
    ))
}

impl Host {
    /// True once this node knows that its initial members have formed a cluster.
    pub(crate) fn has_cluster_formed(&self) -> bool {
        has_formed(&self.cluster_config())
    }

    /// True while an initial member has not agreed to form a cluster.
    pub(crate) fn awaits_initial_members(&self) -> bool {
        self.lock_state().node.awaits_initial_members()
    }

    /// Stops this node and returns true if `response` shows that its initial members are wrong. No response
    /// can stop a node whose own cluster has formed.
    pub(crate) fn stop_if_initial_members_differ(&self, response: &JoinResponse) -> bool {
        let own = self.cluster_config();
        if has_formed(&own) {
            return false;
        }
        let Some(reason) = describe_mismatch(self.node_name(), &own.ring, response) else {
            return false;
        };
        let is_member = is_current_member(self.node_name(), response);
        self.stop_with_self_eviction(SelfEvictionReason::WrongInitialMembers { reason, is_member });
        true
    }
}
