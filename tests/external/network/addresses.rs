//! Nodes behind NAT, and on machines with several addresses. These tests also need `nft`.

use std::fs;

use quorate_harness::{wait_until, words};

use crate::namespaces::NetnsCluster;

/// Waits until a write through n1 reaches all three nodes.
fn wait_for_write_on_all(cluster: &NetnsCluster) {
    let put = words("put default k v --w 3 --pw 3 --timeout 2s");
    wait_until("all nodes acknowledge a write", || cluster.run(1, &put).result());
}

/// n3 moves from port 7400 to 7500, and NAT rules publish it at 7400. The kernel applies them only to new
/// flows, so the other nodes' packets still go to the closed port, and keep their old entries alive.
#[test]
fn node_behind_nat_returns_despite_stale_entries() {
    let mut cluster = NetnsCluster::with_nodes(3);
    let rules = "nft 'table ip nat {
        chain inward { type nat hook prerouting priority -100; udp dport 7999 redirect to :7998; }
        chain outward { type nat hook postrouting priority 100; udp sport 7500 oif eth0 masquerade; }
    }'";
    cluster.run_script(3, rules);
    wait_for_write_on_all(&cluster);
    cluster.restart_after(3, |cluster| {
        let file = cluster.dir(3).join("node.toml");
        let moved = "listen = \"10.77.0.3:7500\"\nadvertise = \"10.77.0.3:7400\"";
        let text = fs::read_to_string(&file).unwrap().replace("listen = \"10.77.0.3:7400\"", moved);
        fs::write(file, text).unwrap();
        cluster.run_script(3, "nft add rule ip nat inward udp dport 7400 redirect to :7500");
    });
    wait_for_write_on_all(&cluster);
    let log = fs::read_to_string(cluster.dir(1).join("node.log")).unwrap();
    assert!(log.contains("the peer's address does not respond"), "no entry was stale: {log}");
}

/// The kernel of n3 prefers another source address, and the firewall lets only the listen address out.
#[test]
fn node_rebuilds_from_its_listen_address() {
    let mut cluster = NetnsCluster::with_nodes(3);
    wait_for_write_on_all(&cluster);
    cluster.restart_after(3, |cluster| {
        fs::remove_dir_all(cluster.dir(3).join("data")).unwrap();
        let script = "ip address add 10.77.0.33/24 dev eth0
            ip route replace 10.77.0.0/24 dev eth0 src 10.77.0.33
            nft 'table ip filter {
                chain out { type filter hook output priority 0; ip saddr 10.77.0.33 counter drop; }
            }'";
        cluster.run_script(3, script);
    });
    let get = words("get default k --r 3 --pr 3 --timeout 2s");
    wait_until("n3 is rebuilt", || cluster.run(1, &get).result());
    cluster.run_script(3, "nft list ruleset | grep -q 'packets 0 '");
}
