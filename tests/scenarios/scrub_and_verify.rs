//! Maintenance: the scrub and `verify`.
//!
//! Anti-entropy runs so rarely here that only these two operations can find or repair the corruption.

use std::time::Duration;

use bytes::Bytes;
use quorate_sim::{Options, test_cluster::TestCluster};
use quorate_wire::{Defect, ReplicaDifference};

const KEY: u32 = 0;
const HOUR: Duration = Duration::from_hours(1);

/// Returns a cluster that, after its start, neither compares Merkle trees nor scrubs for an hour.
fn without_background_repair(seed: u64) -> TestCluster {
    let mut options = Options::fault_free(seed);
    options.anti_entropy.interval = HOUR;
    options.anti_entropy.audit_pause = HOUR;
    TestCluster::with_options(options)
}

fn scrub(cluster: &mut TestCluster, node: usize) {
    let machine = cluster.world.processes[node].machine.as_mut();
    let requested = machine.expect("it runs").start_or_poll_scrub(true).requested;
    cluster.world.handle_outputs(node);
    cluster.wait(2_000);
    let machine = cluster.world.processes[node].machine.as_mut();
    let progress = machine.expect("it runs").start_or_poll_scrub(false);
    assert!(requested <= progress.fulfilled, "{progress:?}");
}

fn verify(cluster: &mut TestCluster) -> Vec<ReplicaDifference> {
    let mut after = Bytes::new();
    let mut found = Vec::new();
    loop {
        let page = cluster.world.verify_page(after).expect("a response");
        assert!(page.unresponsive.is_empty() && page.unlistable_nodes.is_empty());
        found.extend(page.differences);
        match page.next {
            Some(next) => after = next,
            None => return found,
        }
    }
}

/// Cached reads hide corruption on disk, but a scrub bypasses the cache.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn scrub_finds_corruption_hidden_by_cache() {
    let mut cluster = without_background_repair(71);
    let a = cluster.owner(KEY, 0);
    let b = cluster.owner(KEY, 1);
    let (first, _) = cluster.put(a, KEY, None);
    cluster.wait(1_000);
    // Only flip a bit: a record that the engine cannot list is left to anti-entropy, which is idle here.
    assert!(cluster.world.flip_bit(b, KEY), "the record was there");
    assert!(cluster.world.record(b, KEY).is_none(), "it is unreadable");
    assert_eq!(cluster.get(b, KEY, 1).ops(), [first], "from the cache");
    scrub(&mut cluster, b);
    assert!(cluster.world.record(b, KEY).is_some(), "it was repaired");
    let repaired = cluster.world.processes[b]
        .machine
        .as_ref()
        .map(|node| node.state_view().repaired_corrupt_count());
    assert_eq!(repaired, Some(1));
    cluster.finish();
}

/// A scrub requested while another pass is running is fulfilled only by a new, complete pass.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn overlapping_scrub_requests_are_all_fulfilled() {
    let mut cluster = without_background_repair(72);
    let a = cluster.owner(KEY, 0);
    let machine = cluster.world.processes[a].machine.as_mut().expect("it runs");
    let requests = [(); 3].map(|()| machine.start_or_poll_scrub(true).requested);
    cluster.world.handle_outputs(a);
    cluster.wait(2_000);
    let machine = cluster.world.processes[a].machine.as_mut().expect("it runs");
    assert_eq!(machine.start_or_poll_scrub(false).fulfilled, requests[2]);
    cluster.finish();
}

/// `verify` finds each kind of difference on the right node, and nothing else.
#[test]
fn verify_reports_corrupt_missing_and_stale_records() {
    let mut cluster = without_background_repair(174);
    let owners = [0, 1, 2].map(|position| cluster.owner(KEY, position));
    let others: Vec<u32> = (1..200)
        .filter(|key| (0..3).all(|position| owners.contains(&cluster.owner(*key, position))))
        .take(2)
        .collect();
    let keys = [KEY, others[0], others[1]];
    for key in keys {
        let node = cluster.owner(key, 0);
        cluster.put(node, key, None);
    }
    cluster.wait(1_000);
    assert_eq!(verify(&mut cluster), []);
    let old = cluster.world.stored_record(owners[2], KEY).expect("it is there");
    let node = cluster.owner(KEY, 0);
    cluster.put(node, KEY, None);
    cluster.wait(1_000);
    cluster.world.revert_record(owners[2], KEY, old);
    assert!(cluster.world.flip_bit(owners[0], keys[1]));
    assert!(cluster.world.lose_record(owners[1], keys[2]));
    let mut found: Vec<(Defect, Bytes, String)> = verify(&mut cluster)
        .into_iter()
        .map(|difference| (difference.defect, difference.key, difference.node))
        .collect();
    found.sort_unstable();
    let key = |at: usize| cluster.world.workload.keys()[keys[at] as usize].clone();
    let name = |at: usize| cluster.world.processes[owners[at]].name.clone();
    assert_eq!(
        found,
        [
            (Defect::Corrupt, key(1), name(0)),
            (Defect::Missing, key(2), name(1)),
            (Defect::Differs, key(0), name(2)),
        ]
    );
}

/// `verify` names a node that is down, and reports no differences for it.
#[test]
fn verify_reports_down_node_as_unresponsive() {
    let mut cluster = without_background_repair(74);
    let a = cluster.owner(KEY, 0);
    let b = cluster.owner(KEY, 1);
    cluster.put(a, KEY, None);
    cluster.world.crash(b, None);
    cluster.wait(10_000);
    let name = cluster.world.processes[b].name.clone();
    let page = loop {
        if let Some(page) = cluster.world.verify_page(Bytes::new()) {
            break page;
        }
    };
    assert_eq!((page.unresponsive, page.differences), (vec![name], Vec::new()));
}
