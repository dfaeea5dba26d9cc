//! Stores that lose the last commits of their write-ahead log, but keep the copy of the node's metadata.
#![cfg(test)]

use quorate_model::storage::{Table, lost_range::LostTokenRange};
use quorate_runtime::effect::observability_event::Event;
use quorate_sim::{Options, test_cluster::TestCluster};
use quorate_wire::ErrorCode;

const KEY: u32 = 0;

/// Returns three nodes with so many writes of `KEY` that a lost tail has nothing else.
fn busy_cluster() -> TestCluster {
    let mut cluster = TestCluster::with_options(Options { nodes: 3, ..Options::fault_free(31) });
    cluster.wait(3_000);
    cluster.put(0, KEY, None);
    for _ in 0..140 {
        let seen = cluster.get(0, KEY, 3).context();
        cluster.put(0, KEY, Some(seen));
    }
    cluster.wait(20);
    cluster
}

#[test]
fn majority_with_lost_tails_keeps_its_records_and_recovers_without_operator() {
    let mut cluster = busy_cluster();
    let latest = cluster.get(0, KEY, 3).ops();
    for node in [1, 2] {
        cluster.world.lose_log_tail(node, None);
    }
    cluster.world.isolate(0);
    for node in [1, 2] {
        cluster.world.start(node);
        assert_eq!(cluster.world.processes[node].disk.gaps(), [LostTokenRange::WHOLE_STORE]);
    }
    cluster.wait(5_000);
    for (node, r) in [(1, 1), (1, 2), (2, 2)] {
        assert_ne!(cluster.world.processes[node].disk.readable(Table::Objects), []);
        assert_eq!(cluster.get(node, KEY, r).code(), Some(ErrorCode::Unavailable));
    }
    cluster.world.network.restore_links();
    cluster.wait(10_000);
    cluster.world.isolate(0);
    assert_eq!(cluster.get(1, KEY, 2).ops(), latest);
    assert!(!cluster.has_reported(1, |event| matches!(event, Event::Quarantined { .. })));
    cluster.finish();
}
