//! Network partitions between real processes in network namespaces. Both sides read, write and try to change
//! the ring before the network heals. The multi-site tests are in `sites`, and those of NAT
//! and firewalls in `addresses`.

mod addresses;
mod namespaces;
mod sites;

use std::{
    collections::{BTreeMap, BTreeSet},
    process::Stdio,
};

use quorate_harness::{CliResult, JsonRepl, parse_output, wait_until};
use serde_json::Value;

use namespaces::NetnsCluster;

const MINORITY: [usize; 2] = [1, 2];
const MAJORITY: [usize; 3] = [3, 4, 5];
const KEYS: usize = 30;

/// Repeats a put until it is acknowledged, with the same operation id after an unknown outcome.
/// Returns the new context, and whether a fallback kept a hint.
fn put(shell: &mut JsonRepl, key: &str, value: &str, context: Option<&str>) -> (String, bool) {
    let seen = context.map_or_else(String::new, |context| format!(" --context {context}"));
    let line = format!("put default {key} {value} --timeout 1s{seen}");
    let mut id = None;
    wait_until(&format!("`{line}` is acknowledged"), || {
        let again = id.as_ref().map_or_else(String::new, |id| format!(" --op-id {id}"));
        let response = shell.call(&format!("{line}{again}"));
        if response["exit"] == 0 {
            let context = response["context"].as_str().expect("a put returns a context");
            let hinted = response["hinted"].as_u64().expect("a number");
            return Ok((context.to_owned(), hinted > 0));
        }
        // The write was certainly not applied, or must be retried under its operation id.
        if response["exit"] == 4 {
            id = response["error"]["op_id"].as_str().map(str::to_owned);
        }
        Err(response)
    })
}

fn values(response: &Value) -> BTreeSet<String> {
    let siblings = response["siblings"].as_array().into_iter().flatten();
    let values = siblings.filter_map(|sibling| sibling["value"].as_str());
    values.map(str::to_owned).collect()
}

/// Writes through the `nodes` on one side of the network split, and returns how many writes needed a hint.
/// Each key `seenN` is overwritten twice, starting from its context in `before`. Each key `blindN` is written
/// without a context.
fn write_on_side(
    cluster: &NetnsCluster,
    nodes: &[usize],
    side: &str,
    before: &BTreeMap<String, String>,
) -> usize {
    let mut shells: Vec<JsonRepl> = nodes.iter().map(|number| cluster.shell(*number)).collect();
    let mut hinted = 0;
    for number in 0..KEYS {
        let shell = &mut shells[number % nodes.len()];
        let key = format!("seen{number}");
        let (context, first) = put(shell, &key, &format!("{side}-first"), Some(&before[&key]));
        let (_, second) = put(shell, &key, &format!("{side}-last"), Some(&context));
        let (_, blind) = put(shell, &format!("blind{number}"), side, None);
        hinted += [first, second, blind].into_iter().filter(|h| *h).count();
    }
    hinted
}

/// Both sides of a network partition accept all writes. After it heals, every node returns the last
/// acknowledged value of each side, and no overwritten value.
#[test]
fn writes_on_both_sides_of_network_partition_merge_after_heal() {
    let cluster = NetnsCluster::with_nodes(5);
    let mut shell = cluster.shell(1);
    let before = (0..KEYS).map(|number| {
        let key = format!("seen{number}");
        let (context, _) = put(&mut shell, &key, "before", None);
        (key, context)
    });
    let before: BTreeMap<String, String> = before.collect();
    cluster.split(&MAJORITY);
    let (near, far) = std::thread::scope(|scope| {
        let near = scope.spawn(|| write_on_side(&cluster, &MINORITY, "near", &before));
        let far = scope.spawn(|| write_on_side(&cluster, &MAJORITY, "far", &before));
        let joined = |side: std::thread::ScopedJoinHandle<'_, usize>| side.join().expect("written");
        (joined(near), joined(far))
    });
    eprintln!("with fallbacks: {near} writes on the near side, {far} on the far side");
    assert!(near > 0 && far > 0, "a side had all replicas of every key");
    // Neither side has seen writes of the other.
    cluster.wait_until_up(1, &MINORITY);
    cluster.wait_until_up(3, &MAJORITY);
    let got = cluster.ok(1, &["get", "default", "blind0", "--r", "1"]);
    assert!(!values(&got).contains("far"), "{got}");
    cluster.heal();
    for number in [1, 3] {
        cluster.wait_until_up(number, &[1, 2, 3, 4, 5]);
    }
    cluster.ok(2, &["repair", "--wait", "--timeout", "120s"]);
    let converged = ["cluster", "wait-converged", "--timeout", "120s"];
    assert_eq!(cluster.ok(4, &converged)["converged"], true);
    let set = |values: [&str; 2]| values.map(str::to_owned).into();
    for node in 1..=5 {
        let mut shell = cluster.shell(node);
        for number in 0..KEYS {
            let seen = shell.call(&format!("get default seen{number} --r 1"));
            assert_eq!(values(&seen), set(["near-last", "far-last"]), "{seen}");
            let blind = shell.call(&format!("get default blind{number} --r 1"));
            assert_eq!(values(&blind), set(["near", "far"]), "{blind}");
        }
    }
}

/// Maps each key written before the network partition to the numbers of its replica nodes.
type ReplicasByKey = BTreeMap<String, Vec<usize>>;

/// Checks that a node still serves during a network partition: reads the keys in `old` through it, and writes
/// new keys. Returns the new keys; each has its own name as its value.
fn check_serves(
    cluster: &NetnsCluster,
    (node, reached): (usize, &[usize]),
    old: &ReplicasByKey,
    cut: &str,
) -> Vec<String> {
    let mut shell = cluster.shell(node);
    let mut written = Vec::new();
    for (key, replicas) in old {
        let is_reachable = replicas.iter().any(|replica| reached.contains(replica));
        wait_until("a reachable replica responds", || {
            let got = shell.call(&format!("get default {key} --timeout 1s"));
            let context = format!("n{node} reads {key} of {replicas:?} in the {cut} cut: {got}");
            if got["exit"] == 0 {
                assert_eq!(values(&got), ["before".to_owned()].into(), "{context}");
                return Ok(());
            }
            assert_ne!(got["exit"], 3, "{context}");
            if is_reachable { Err(context) } else { Ok(()) }
        });
        let new = format!("{cut}-{node}-{key}");
        put(&mut shell, &new, &new, None);
        written.push(new);
    }
    written
}

/// Runs `check_serves` on three nodes concurrently. Each node is paired with the nodes that it can reach.
fn check_all_serve(
    cluster: &NetnsCluster,
    nodes: [(usize, &[usize]); 3],
    old: &ReplicasByKey,
    cut: &str,
) -> Vec<String> {
    std::thread::scope(|scope| {
        let clients = nodes.map(|node| scope.spawn(move || check_serves(cluster, node, old, cut)));
        let written = clients.map(|client| client.join().expect("all was served"));
        written.concat()
    })
}

/// In a partial network partition, one node reaches both sides, so gossip reports all nodes as up. In a
/// partial and in a full network partition, a node must read every key of which it reaches a replica, never
/// report an existing key as missing, and accept writes. No write may be lost.
#[test]
fn partial_and_full_network_partitions_allow_reads_and_writes() {
    let cluster = NetnsCluster::with_nodes(5);
    let mut shell = cluster.shell(1);
    let mut old = ReplicasByKey::new();
    for number in 0..KEYS {
        let key = format!("old{number}");
        // Use a strict quorum, so that `durable_on` lists no fallbacks even on a slow machine.
        let put =
            shell.call(&format!("put default {key} before --w 3 --sloppy false --timeout 60s"));
        let names = put["durable_on"].as_array().unwrap_or_else(|| panic!("{put}"));
        let numbers = names.iter().filter_map(|name| name.as_str()?[1..].parse().ok());
        let replicas: Vec<usize> = numbers.collect();
        // One key for each set of replicas is enough.
        if !old.values().any(|known| *known == replicas) {
            old.insert(key, replicas);
        }
    }
    // Choose the sides so that the smaller one has no replica of the first key.
    let far = &old["old0"][..];
    let near: Vec<usize> = (1..=5).filter(|node| !far.contains(node)).collect();

    cluster.cut_links(&near, &far[..2]);
    let with_bridge = [&near[..], &far[2..]].concat();
    let reachable = [(near[0], &with_bridge[..]), (far[0], far), (far[2], &[1, 2, 3, 4, 5])];
    let mut written = check_all_serve(&cluster, reachable, &old, "partial");
    cluster.split(far);
    let reachable = [(near[0], &near[..]), (near[1], &near[..]), (far[1], far)];
    written.extend(check_all_serve(&cluster, reachable, &old, "whole"));

    cluster.heal();
    cluster.wait_until_all_are_up();
    cluster.ok(1, &["cluster", "wait-converged", "--timeout", "120s"]);
    for key in written {
        let got = shell.call(&format!("get default {key} --r 3 --pr 3 --timeout 60s"));
        assert_eq!(values(&got), [key].into(), "{got}");
    }
}

/// Returns the weight of a node in the ring, as node `by` reports it.
fn weight(cluster: &NetnsCluster, by: usize, name: &str) -> Option<u64> {
    let status = cluster.ok(by, &["cluster", "status"]);
    let mut rows = status["nodes"].as_array().into_iter().flatten();
    rows.find(|row| row["name"] == name)?["weight"].as_u64()
}

fn plan_digest(cluster: &NetnsCluster, by: usize) -> String {
    let plan = cluster.ok(by, &["ring", "plan"]);
    let digest = plan["digest"].as_str().expect("a plan has a digest");
    digest.to_owned()
}

/// A ring commit on the minority side returns an error, both before and after the partition is detected.
/// After the network heals, a pending commit reports that the majority's change was committed first.
#[test]
fn majority_ring_change_wins_over_minority_in_network_partition() {
    let cluster = NetnsCluster::with_nodes(5);
    cluster.ok(1, &["ring", "stage", "weight", "n1", "2"]);
    let lost = plan_digest(&cluster, 1);
    cluster.split(&MAJORITY);

    // Commit immediately, before any node detects the partition.
    let commit = ["ring", "commit", &lost, "--timeout", "110s"];
    let waiting = cluster.quorate(1, &commit).stdout(Stdio::piped()).spawn().expect("it runs");
    let brief = cluster.run(2, &["ring", "commit", &lost, "--timeout", "1s"]);
    assert_eq!(brief.exit, 4, "{}", brief.json);
    assert_eq!(brief.json["error"]["code"], "unknown_outcome", "{}", brief.json);

    cluster.ok(3, &["ring", "unstage", "--timeout", "60s"]);
    let stage = ["ring", "stage", "weight", "n5", "2"];
    cluster.ok(4, &[&stage[..], &["--timeout", "60s"]].concat());
    let won = plan_digest(&cluster, 5);
    let committed = cluster.ok(3, &["ring", "commit", &won]);
    assert_eq!(committed["state"], "moving", "{committed}");

    // The node has now detected that it is in the minority, so it rejects the commit immediately.
    cluster.wait_until_up(2, &MINORITY);
    let rejected = cluster.run(2, &["ring", "commit", &lost]);
    assert_eq!(rejected.exit, 5, "{}", rejected.json);
    let message = rejected.json["error"]["message"].as_str().expect("a message");
    assert_eq!(rejected.json["error"]["code"], "unavailable");
    assert!(
        message.contains("2 of 5 members of the ring are up") && message.contains("--force"),
        "{message}"
    );
    cluster.heal();

    let output = waiting.wait_with_output().expect("it ends");
    let CliResult { exit, json: result } = parse_output(&output);
    assert_eq!((exit, &result["error"]["code"]), (6, &"conflict".into()));
    let message = result["error"]["message"].as_str().expect("a message");
    assert!(
        message.contains("another change was committed first") && message.contains("weight n5 2"),
        "{message}"
    );
    for number in 1..=5 {
        cluster.ok(number, &["ring", "wait", "--timeout", "120s"]);
    }
    let shown: Vec<Value> = (1..=5).map(|by| cluster.ok(by, &["ring", "show"])).collect();
    assert!(shown.iter().all(|ring| *ring == shown[0]), "one history: {shown:?}");
    assert_eq!(shown[0]["state"], "stable");
    for by in 1..=5 {
        let weights = (weight(&cluster, by, "n1"), weight(&cluster, by, "n5"));
        assert_eq!(weights, (Some(1), Some(2)), "as n{by} sees it");
    }
    // The minority's plan was made for a ring that has since been replaced.
    let late = cluster.run(1, &["ring", "commit", &lost]);
    assert_eq!(late.exit, 6, "{}", late.json);
    assert_eq!(late.json["error"]["code"], "conflict", "{}", late.json);
}
