//! Finds the nodes that a CA rotation has missed, by comparing the certificates that they use.
//!
//! Established connections keep working with old certificates, so a missed node looks healthy until restart.

use std::collections::BTreeMap;

use quorate_wire::NodeStatus;

/// Returns a warning if the nodes are not all at the same step of a rotation.
pub(super) fn mixed_ca_warning(nodes: &[NodeStatus]) -> Option<String> {
    let mut steps: BTreeMap<_, Vec<&str>> = BTreeMap::new();
    for node in nodes.iter().filter(|node| !node.issuer.is_empty()) {
        let step = (&node.issuer, &node.trusted_issuers);
        steps.entry(step).or_default().push(&node.name);
    }
    let groups: Vec<String> = steps.values().map(|names| names.join(", ")).collect();
    (groups.len() > 1).then(|| {
        format!(
            "these groups of nodes have loaded different certificate authorities: {}. Before the next step \
             of quorate tls rotate, run quorate tls renew for the nodes that were missed, copy their files, \
             and send them SIGHUP",
            groups.join(" | ")
        )
    })
}

/// Returns a warning if `node` could not connect to all others after a restart.
pub(super) fn restart_lockout_warning(node: &NodeStatus, nodes: &[NodeStatus]) -> Option<String> {
    let rejects =
        |one: &NodeStatus, other: &NodeStatus| !one.trusted_issuers.contains(&other.issuer);
    let peers: Vec<&str> = nodes
        .iter()
        .filter(|peer| !peer.issuer.is_empty() && !node.issuer.is_empty())
        .filter(|peer| rejects(node, peer) || rejects(peer, node))
        .map(|peer| peer.name.as_str())
        .collect();
    (!peers.is_empty()).then(|| {
        format!(
            "{} would be unable to reconnect to {}, because one side's certificate was issued by \
             a CA that the other side does not trust: see quorate cluster status",
            node.name,
            peers.join(", ")
        )
    })
}
