//! Finds separate nodes that run on one machine, and so may lose several copies of a key together.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use crate::member::Member;

/// Warns about each host on which several of the `nodes` can hold copies of one key, if a site has up to
/// `replicas` copies. Loopback addresses are exempt, because only a cluster for development has them.
#[must_use]
pub fn shared_host_warnings(nodes: &[Member], replicas: usize) -> Vec<String> {
    let mut by_host: BTreeMap<String, Vec<&Member>> = BTreeMap::new();
    for node in nodes {
        let (host, _port) = node.address.rsplit_once(':').unwrap_or_default();
        let host = host.trim_matches(['[', ']']).to_lowercase();
        if host != "localhost" && !host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback()) {
            by_host.entry(host).or_default().push(node);
        }
    }
    let can_share_keys = |a: &Member, b: &Member| {
        let in_site = nodes.iter().filter(|node| node.site == a.site);
        let zones = in_site.map(|node| &node.zone).collect::<BTreeSet<_>>().len();
        // With enough zones, a zone holds at most one copy.
        a.site != b.site || (replicas > 1 && (a.zone != b.zone || zones < replicas))
    };
    by_host.retain(|_, nodes| nodes[1..].iter().any(|other| can_share_keys(nodes[0], other)));
    let warning = |(host, nodes): (String, Vec<&Member>)| {
        let mut names: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
        names.sort_unstable();
        format!(
            "{} share the host {host}, so one failure can destroy several copies of a key. Run one \
             node on each machine, and raise its setting `shards` to use more cores",
            names.join(", ")
        )
    };
    by_host.into_iter().map(warning).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each node is written as `HOST,ZONE`.
    fn warnings(nodes: &str, replicas: usize) -> Vec<String> {
        let member = |(at, node): (u16, &str)| {
            let (host, zone) = node.split_once(',').unwrap();
            Member::new(&format!("n{at}"), &format!("{host}:{at}"), zone, 1).unwrap()
        };
        let nodes: Vec<_> = (1..).zip(nodes.split(' ')).map(member).collect();
        shared_host_warnings(&nodes, replicas)
    }

    #[test]
    fn only_nodes_that_can_hold_the_same_key_must_not_share_a_host() {
        for nodes in ["a,z A,z b,z", "a,x a,y b,z", "a,x a,x b,y"] {
            let [warning] = &warnings(nodes, 3)[..] else { panic!("{nodes}") };
            assert!(warning.starts_with("n1, n2 share the host a,"), "{warning}");
            assert!(warnings(nodes, 1).is_empty());
        }
        for nodes in ["a,z b,z", "a,x a,x b,y c,z", "127.0.0.1,z 127.0.0.1,z [::1],z [::1],z"] {
            assert!(warnings(nodes, 3).is_empty(), "{nodes}");
        }
    }
}
