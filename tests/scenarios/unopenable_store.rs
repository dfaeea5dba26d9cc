//! A node whose store cannot be opened sets it aside only if the other replicas can rebuild it.

use std::collections::BTreeMap;

use quorate_model::storage::{BucketId, Table, lost_range::LostTokenRange};
use quorate_ring::MemberId;
use quorate_runtime::cluster::{
    pending_members::JoinResponse,
    unopenable_store::{RebuildBlocker, check_rebuild_is_safe},
};
use quorate_sim::{
    Options,
    test_cluster::{
        TestCluster,
        admin::{NodeChange, commit},
    },
    world::{key_owners::KeyLayout, rng::Rng},
};

const KEYS: u32 = 8;

/// Returns a cluster in which every key has a value.
fn filled_cluster(seed: u64, nodes: u8) -> TestCluster {
    let mut options = Options::fault_free(seed);
    options.nodes = nodes.into();
    options.workload.keys = KEYS as usize;
    let mut cluster = TestCluster::with_options(options);
    cluster.wait(1_000);
    for key in 0..KEYS {
        assert_eq!(cluster.put(0, key, None).1.code(), None);
    }
    cluster.wait(500);
    cluster
}

fn node_name(node: usize) -> String {
    format!("n{}", node + 1)
}

fn collect_member_reports(
    cluster: &mut TestCluster,
    node: usize,
) -> BTreeMap<MemberId, JoinResponse> {
    let mut responses = BTreeMap::new();
    for peer in 0..cluster.world.processes.len() {
        let process = &mut cluster.world.processes[peer];
        let moment = process.clock.moment(cluster.world.now);
        if let Some(machine) = &mut process.machine {
            let response = machine.handle_peer_store_unopenable(
                moment,
                &KeyLayout::member(&node_name(node)),
                "corrupt",
            );
            responses.extend(response.ok().map(|reply| (process.id, reply)));
            cluster.world.handle_outputs(peer);
        }
    }
    responses
}

/// Restarts a node with a store that cannot be opened, as the server does. If the store is set aside, checks
/// on the disks that each of its records is on both other replicas, and that those are running.
fn start_unopenable(cluster: &mut TestCluster, node: usize) -> Result<(), RebuildBlocker> {
    cluster.world.crash(node, None);
    let responses = collect_member_reports(cluster, node);
    let processes = &cluster.world.processes;
    check_rebuild_is_safe(processes[node].id, &responses)?;
    for key in processes[node].disk.keys(Table::Objects) {
        let running = processes.iter().filter(|process| process.is_up());
        let copies = running.filter(|process| process.disk.synced(Table::Objects, &key).is_some());
        assert_eq!(copies.count(), 2, "a replica lacks {key:?}");
    }
    cluster.world.start_without_store(node);
    Ok(())
}

/// Checks that every key has three copies, because the oracles exempt losses after a store is set aside.
fn assert_fully_replicated(mut cluster: TestCluster) {
    cluster.wait(10_000);
    for key in 0..KEYS {
        assert_eq!(cluster.get(0, key, 3).ops().len(), 1);
        let nodes = 0..cluster.world.processes.len();
        assert_eq!(nodes.filter(|node| cluster.world.record(*node, key).is_some()).count(), 3);
    }
    cluster.finish();
}

#[test]
fn unopenable_store_is_rebuilt_once_other_replicas_are_up() {
    let mut cluster = filled_cluster(1, 3);
    cluster.world.crash(1, None);
    assert_eq!(start_unopenable(&mut cluster, 0), Err(RebuildBlocker::Unresponsive(node_name(1))));
    // Two nodes with unopenable stores must not count on each other for a rebuild.
    assert_eq!(start_unopenable(&mut cluster, 1), Err(RebuildBlocker::Unresponsive(node_name(0))));
    cluster.world.crash(2, None);
    assert_eq!(start_unopenable(&mut cluster, 0), Err(RebuildBlocker::NoResponse));
    cluster.world.start(1);
    cluster.world.start(2);
    cluster.wait(5_000);
    assert_eq!(start_unopenable(&mut cluster, 0), Ok(()));
    assert_fully_replicated(cluster);
}

#[test]
fn unopenable_store_is_kept_while_other_replica_is_empty() {
    let mut cluster = filled_cluster(2, 3);
    assert_eq!(start_unopenable(&mut cluster, 1), Ok(()));
    cluster.world.crash(0, None);
    cluster.wait(15_000);
    assert!(!cluster.config().is_suspended_for_rebuild(cluster.world.processes[1].id));
    assert_eq!(start_unopenable(&mut cluster, 0), Err(RebuildBlocker::NotServing(node_name(1))));
}

#[test]
fn unopenable_store_is_kept_only_if_peer_lost_shared_range() {
    let mut cluster = filled_cluster(3, 5);
    let [a, b, c] = [0, 1, 2].map(|position| cluster.owner(0, position));
    cluster.world.lose_block(b, 0);
    let outside = (0..5).find(|node| ![a, b, c].contains(node)).unwrap();
    let responses = collect_member_reports(&mut cluster, outside);
    assert_eq!(check_rebuild_is_safe(cluster.world.processes[outside].id, &responses), Ok(()));
    assert_eq!(start_unopenable(&mut cluster, a), Err(RebuildBlocker::Gap(node_name(b))));
}

#[test]
fn empty_lost_range_does_not_delay_rebuild_of_unopenable_store() {
    let mut cluster = filled_cluster(4, 3);
    let process = &mut cluster.world.processes[1];
    process.disk.lose_block(LostTokenRange {
        bucket: Some(BucketId(u64::MAX)),
        ..LostTokenRange::new(0, 0)
    });
    process.machine.as_mut().unwrap().handle_lost_token_ranges(process.disk.gaps());
    assert_eq!(start_unopenable(&mut cluster, 0), Ok(()));
    assert_fully_replicated(cluster);
}

#[test]
fn unopenable_store_is_kept_during_ring_change() {
    let mut cluster = filled_cluster(5, 5);
    let digest = cluster.stage(1, &[(NodeChange::Leave, 4)]);
    cluster.ring_request(1, commit(&digest)).expect("the change begins");
    assert_eq!(start_unopenable(&mut cluster, 0), Err(RebuildBlocker::RingChange));
}

#[test]
fn unopenable_store_is_kept_if_bucket_has_one_replica() {
    let mut cluster = filled_cluster(6, 3);
    cluster.fill_bucket(0, "single", 1, 12);
    assert_eq!(
        start_unopenable(&mut cluster, 0),
        Err(RebuildBlocker::OnlyReplica("single".into()))
    );
}

#[test]
fn unopenable_store_is_kept_if_peers_lack_majority() {
    let blocker = RebuildBlocker::NoMajority { serving: 1, members: 2 };
    assert_eq!(start_unopenable(&mut filled_cluster(7, 2), 0), Err(blocker));
}

#[test]
fn unopenable_store_is_kept_if_replica_sends_no_report() {
    let mut cluster = filled_cluster(8, 3);
    let [me, old] = [0, 2].map(|node| cluster.world.processes[node].id);
    let mut responses = collect_member_reports(&mut cluster, 0);
    responses.get_mut(&old).unwrap().report = None;
    assert_eq!(
        check_rebuild_is_safe(me, &responses),
        Err(RebuildBlocker::OldRelease(node_name(2)))
    );
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn store_failures_during_other_rebuilds_lose_no_record() {
    let mut outcomes = [0; 2];
    for seed in 0..6 {
        let mut cluster = filled_cluster(seed, 3);
        let mut rng = Rng::new(seed, 0);
        for _ in 0..10 {
            let node = *rng.pick(&[0, 1, 2]);
            let is_kept = start_unopenable(&mut cluster, node).is_err();
            outcomes[usize::from(is_kept)] += 1;
            if is_kept {
                // Restart with the old store, as if the operator had repaired its files.
                cluster.world.start(node);
            }
            cluster.wait(1 << rng.between(1, 8));
        }
        assert_fully_replicated(cluster);
    }
    assert!(outcomes.iter().all(|count| *count > 6), "{outcomes:?}");
}
