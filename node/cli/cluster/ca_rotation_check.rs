//! Finds the nodes that a CA rotation has missed, by comparing the certificates that they use.
//!
//! Established connections keep working with old certificates, so a missed node looks healthy until restart.

use quorate_wire::{NodeStatus, by_node::NodeReport};

/// Returns a warning if `node` could not connect to all others after a restart.
pub(super) fn restart_lockout_warning(node: &NodeStatus, nodes: &[NodeReport]) -> Option<String> {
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
