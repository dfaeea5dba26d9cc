//! Once a node has been rebuilt, the oracles no longer exempt it from any guarantee.

use quorate_runtime::effect::observability_event::Event;
use quorate_sim::{
    Options,
    oracle::ExemptionCounts,
    test_cluster::{
        TestCluster,
        admin::{NodeChange, commit},
    },
};

const REBUILT_NODE: usize = 0;
const KEYS: u32 = 12;

/// Returns a cluster in which `REBUILT_NODE` has been rebuilt after starting on a corrupt copy of its store.
fn with_rebuilt_node(mut options: Options) -> TestCluster {
    options.workload.keys = KEYS as usize;
    let mut cluster = TestCluster::with_options(options);
    cluster.wait(1_000);
    let copy = cluster.world.processes[REBUILT_NODE].disk.snapshot();
    cluster.world.replace_directory(REBUILT_NODE, None, copy);
    cluster.world.processes[REBUILT_NODE].disk.set_store_aside();
    cluster.world.start(REBUILT_NODE);
    cluster.wait(10_000);
    assert!(cluster.has_reported(REBUILT_NODE, |event| matches!(event, Event::Rebuilt)));
    drop(ExemptionCounts::take());
    cluster
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn rebuilt_node_stores_acked_writes_and_pulls_new_ranges() {
    let mut cluster = with_rebuilt_node(Options::fault_free(1));
    for key in 0..KEYS {
        cluster.put(1, key, None);
    }
    let digest = cluster.stage(1, &[(NodeChange::Leave, 3), (NodeChange::Leave, 4)]);
    cluster.ring_request(1, commit(&digest)).expect("the change begins");
    cluster.wait_until_settled();
    assert_eq!(ExemptionCounts::take(), ExemptionCounts::default());
}

#[test]
fn rebuilt_node_counts_towards_strong_key_majority() {
    let mut options = Options::fault_free(2);
    options.nodes = 3;
    options.strong.clients = 2;
    options.strong.timeout_ms = 3_000;
    let mut cluster = with_rebuilt_node(options);
    cluster.world.crash(2, None);
    cluster.wait(9_000);
    cluster.world.plan_strong();
    cluster.wait(5_000);
    assert_eq!(ExemptionCounts::take(), ExemptionCounts::default());
}
