//! Two sites on separate hosts: each works alone in a network partition, and one is added and removed under
//! load.

use std::{
    collections::BTreeSet,
    ops::RangeInclusive,
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use quorate_harness::{JsonRepl, files_containing, wait_until, words};
use serde_json::Value;

use crate::{namespaces::NetnsCluster, plan_digest, put, values};

const SITES: [&str; 6] = ["eu", "eu", "eu", "us", "us", "us"];
const EU: RangeInclusive<usize> = 1..=3;
const US: RangeInclusive<usize> = 4..=6;
/// A value without repetitions, so that compression leaves it readable in the engine's files.
const MARKER: &str = "Qz7xK2mWv9pLr4Tj";
/// The pause between a client's writes, which leaves CPU time for the ring change.
const WRITE_INTERVAL: Duration = Duration::from_millis(100);

/// Retries an idempotent command through a node until it succeeds.
fn retry(cluster: &NetnsCluster, node: usize, line: &str) -> Value {
    let line = format!("{line} --timeout 60s");
    wait_until(&format!("`{line}` succeeds at n{node}"), || {
        cluster.run(node, &words(&line)).result()
    })
}

/// Retries a get until it succeeds, and returns the values. The set is empty if the key does not exist.
fn get(shell: &mut JsonRepl, key: &str, quorum: &str) -> BTreeSet<String> {
    wait_until(&format!("{key} can be read"), || {
        let got = shell.call(&format!("get default {key} {quorum}"));
        let has_responded = got["exit"] == 0 || got["exit"] == 3;
        has_responded.then(|| values(&got)).ok_or(got)
    })
}

/// Checks that the site of `node` has each key, with the marker as its value.
fn assert_has_keys(cluster: &NetnsCluster, node: usize, keys: &[String]) {
    let mut shell = cluster.shell(node);
    for key in keys {
        let found = get(&mut shell, key, "--r 2 --pr 2");
        assert_eq!(found, [MARKER.to_owned()].into(), "{key} at n{node}");
    }
}

/// Writes a few keys through each node of a site, and reads them at R = 2 through the next node.
fn write_and_read(cluster: &NetnsCluster, site: RangeInclusive<usize>, when: &str) -> Vec<String> {
    let mut written = Vec::new();
    for (node, next) in site.clone().zip(site.cycle().skip(1)) {
        let mut shell = cluster.shell(node);
        let keys: Vec<String> = (0..5).map(|key| format!("{when}-{node}-{key}")).collect();
        for key in &keys {
            put(&mut shell, key, MARKER, None);
        }
        assert_has_keys(cluster, next, &keys);
        written.extend(keys);
    }
    written
}

/// Each site serves reads and writes during a partition, even after all nodes restart. After the network
/// heals, both sites have every acknowledged write without a manual repair.
#[test]
fn partitioned_sites_serve_alone_and_converge_after_heal() {
    let mut cluster = NetnsCluster::in_sites(&SITES, 6);
    let (context, _) = put(&mut cluster.shell(1), "both", "before", None);
    retry(&cluster, 1, "cluster wait-converged");

    cluster.split(&[4, 5, 6]);
    let mut written = [EU, US].map(|site| write_and_read(&cluster, site, "cut"));
    cluster.restart_all();
    for (site, written) in [EU, US].into_iter().zip(&mut written) {
        cluster.wait_until_up(*site.start(), &site.clone().collect::<Vec<_>>());
        site.clone().for_each(|node| drop(retry(&cluster, node, "cluster status")));
        let node = *site.start();
        let name = SITES[site.start() - 1];
        assert_has_keys(&cluster, node, written);
        written.extend(write_and_read(&cluster, site, "restarted"));
        let mut shell = cluster.shell(node);
        put(&mut shell, "both", name, Some(&context));
        assert_eq!(get(&mut shell, "both", "--pr 2"), [name.to_owned()].into());
        let far = shell.call("get default both --sites all --timeout 1s");
        assert_eq!(far["error"]["code"], "unavailable", "{far}");
    }

    cluster.heal();
    cluster.wait_until_all_are_up();
    retry(&cluster, 4, "cluster wait-converged");
    // Reads stay within their site, so read repair cannot hide a write that anti-entropy has missed.
    for node in [1, 4] {
        assert_has_keys(&cluster, node, &written.concat());
        let both = get(&mut cluster.shell(node), "both", "--pr 2");
        assert_eq!(both, ["eu", "us"].map(str::to_owned).into());
    }
}

/// Sets its flag when it is dropped, so that writers also stop if the test fails.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Stages changes and commits them, while a client of each site writes new keys. Returns these keys.
fn change_under_load(cluster: &NetnsCluster, name: &str, changes: &[&str]) -> Vec<String> {
    let stop = AtomicBool::new(false);
    let written = Mutex::new(Vec::new());
    let count = || written.lock().expect("no writer has failed").len();
    let progress = || {
        let goal = count() + 20;
        wait_until("more writes are acknowledged", || count() >= goal);
    };
    let write = |node: usize| {
        let mut shell = cluster.shell(node);
        for number in (0..).take_while(|_: &u32| !stop.load(Ordering::Relaxed)) {
            let key = format!("{name}-{node}-{number}");
            put(&mut shell, &key, MARKER, None);
            written.lock().expect("no writer has failed").push(key);
            thread::sleep(WRITE_INTERVAL);
        }
    };
    thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        scope.spawn(|| write(2));
        scope.spawn(|| write(5));
        progress();
        for change in changes {
            cluster.ok(1, &words(&format!("{change} --timeout 60s")));
        }
        commit(cluster);
        progress();
    });
    written.into_inner().expect("no writer has failed")
}

fn commit(cluster: &NetnsCluster) {
    cluster.ok(1, &["ring", "commit", &plan_digest(cluster, 1), "--timeout", "60s"]);
    cluster.ok(1, &["ring", "wait", "--timeout", "5m"]);
}

/// Compacts all nodes, and returns whether each node's files contain `MARKER`.
fn nodes_with_marker(cluster: &NetnsCluster) -> [bool; 6] {
    retry(cluster, 1, "compact");
    [1, 2, 3, 4, 5, 6].map(|node| !files_containing(&cluster.dir(node), MARKER).is_empty())
}

/// A new site receives all keys, and can serve them alone. When the site is removed, it hands off its
/// acknowledged writes and deletes all its records.
#[test]
fn site_is_added_and_removed_under_load() {
    let mut cluster = NetnsCluster::in_sites(&SITES, 3);
    let mut written = write_and_read(&cluster, EU, "before");
    cluster.start_nodes(3);
    retry(&cluster, 1, "ring stage join n4 n5 n6");
    for node in US {
        retry(&cluster, node, "cluster status");
    }
    let add = ["ring stage placement world eu=3,us=3", "bucket set default --placement world"];
    written.extend(change_under_load(&cluster, "adding", &add));
    retry(&cluster, 1, "cluster wait-converged");
    assert_eq!(nodes_with_marker(&cluster), [true; 6]);

    cluster.split(&[4, 5, 6]);
    assert_has_keys(&cluster, 4, &written);
    written.extend(write_and_read(&cluster, US, "cut"));
    cluster.heal();
    cluster.wait_until_all_are_up();

    // The nodes leave in a second step, because `compact` reaches only members.
    let remove = ["ring stage placement world eu=3"];
    written.extend(change_under_load(&cluster, "removing", &remove));
    wait_until("only eu has records", || {
        let found = nodes_with_marker(&cluster);
        (found == SITES.map(|site| site == "eu")).then_some(()).ok_or(found)
    });
    for node in US {
        cluster.ok(1, &words(&format!("ring stage leave n{node} --timeout 60s")));
    }
    commit(&cluster);
    cluster.split(&[4, 5, 6]);
    assert_has_keys(&cluster, 1, &written);
}
