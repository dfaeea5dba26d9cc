//! Explains why a node's share of the partitions does not follow its weight.

use std::collections::BTreeMap;

use crate::{
    apply_changes::PlannedTopology,
    fair_shares::{FairShare, ShareLimit},
    member::Member,
    ring::Ring,
    site_preference_lists::Balancing,
};

/// A node, its fair share, and the number of partitions that the plan gives it.
type NodeShare<'a> = (&'a Member, FairShare, usize);

/// Returns the explanations for the buckets that have `replicas` replicas in a site of the new ring.
/// `ring` is that ring [by node](Ring::by_node).
pub(super) fn explain_shares(
    plan: &PlannedTopology,
    ring: &Ring,
    site: &str,
    replicas: usize,
) -> Vec<String> {
    let Some(table) = ring.site_preference_lists(site) else {
        return Vec::new();
    };
    let members: Vec<&Member> = ring.members_in_site(site).collect();
    let shares = table.shares(&members, replicas).zip(&members);
    let nodes: Vec<_> = shares.map(|((share, owned), member)| (*member, share, owned)).collect();
    let there = if ring.has_several_sites() { format!(" in site {site}") } else { String::new() };
    let plural = if replicas == 1 { "" } else { "s" };
    let reasons = explain_limits(&nodes).into_iter().chain(explain_imbalance(plan, site, &nodes));
    reasons.map(|reason| format!("with {replicas} replica{plural}{there}, {reason}")).collect()
}

/// Names the nodes and zones for which a rule of placement overrides the weights.
fn explain_limits(nodes: &[NodeShare<'_>]) -> Vec<String> {
    if !nodes.iter().any(|(_, share, _)| share.misses_weight()) {
        return Vec::new();
    }
    let mut limited: BTreeMap<(ShareLimit, &str), (f64, usize)> = BTreeMap::new();
    for (member, share, owned) in nodes {
        if let Some(limit) = share.limit {
            let name = if limit == ShareLimit::NodeMaximum { &member.name } else { &member.zone };
            let sums = limited.entry((limit, name)).or_default();
            *sums = (sums.0 + share.by_weight, sums.1 + owned);
        }
    }
    let explain = |((limit, name), (wanted, owned)): ((ShareLimit, &str), (f64, usize))| {
        let (kind, rule) = match limit {
            ShareLimit::NodeMaximum => ("", "a node holds at most one replica of a partition"),
            ShareLimit::ZoneMaximum => {
                ("zone ", "the replicas of a partition go to different zones")
            }
            ShareLimit::ZoneMinimum => ("zone ", "every zone holds a replica of each partition"),
        };
        format!(
            "{kind}{name} gets {owned} partitions, not the {wanted:.0} that its weight asks for: {rule}"
        )
    };
    limited.into_iter().map(explain).collect()
}

/// Names the node that is furthest from its fair share, if any is beyond the tolerance.
fn explain_imbalance(
    plan: &PlannedTopology,
    site: &str,
    nodes: &[NodeShare<'_>],
) -> Option<String> {
    let unbalanced = nodes.iter().filter(|(_, share, owned)| !share.tolerated().contains(owned));
    let (member, share, owned) =
        unbalanced.max_by_key(|(_, share, owned)| owned.abs_diff(*share.rounded().start()))?;
    // A staged weight would replace the staged join or replacement of the same node.
    let mut staying = nodes.iter().map(|(member, ..)| *member);
    let staying = staying.find(|member| plan.old.member(member.id).is_some());
    let command = staying.map_or_else(
        || "stage any node's weight again after this change".to_owned(),
        |member| format!("quorate ring stage weight {} {}", member.name, member.weight),
    );
    let reason = match plan.balancing.get(site)? {
        Balancing::IfNodesChange => {
            format!("this change does not rebalance the nodes. To rebalance them too: {command}")
        }
        Balancing::IfUnbalanced | Balancing::Always => {
            "buckets with other numbers of replicas use the same preference lists".to_owned()
        }
    };
    Some(format!(
        "{} gets {owned} partitions, not the {:.0} that its weight and zone allow: {reason}",
        member.name, share.allowed
    ))
}
