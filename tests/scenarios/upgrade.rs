//! Finalizing a rolling upgrade.

use quorate_model::storage::{Table, cluster_state::META_DATA_DIR_VERSION_KEY};
use quorate_ring::ClusterVersion;
use quorate_sim::{
    Options,
    test_cluster::{
        TestCluster,
        admin::{NodeChange, commit},
    },
};
use quorate_wire::{
    AccessChange, AccessRequest, ErrorBody, ErrorCode, Grant, MaintenanceRequest, Request,
    Response, upgrade::UpgradeState,
};

/// Returns five nodes that run the new release, at the old cluster version.
fn unfinalized_cluster(seed: u64) -> TestCluster {
    let mut cluster =
        TestCluster::with_options(Options { upgrades: true, ..Options::fault_free(seed) });
    cluster.world.upgrade.old_nodes.clear();
    cluster
}

fn start_finalize(cluster: &mut TestCluster, node: usize) -> u64 {
    cluster.start_admin(node, MaintenanceRequest::Finalize.with_timeout(1_000), 1_000)
}

fn finalize_result(cluster: &mut TestCluster, serial: u64) -> Result<(), ErrorBody> {
    if let Response::Error(error) = cluster.await_admin(serial).expect("the node responds") {
        return Err(error);
    }
    Ok(())
}

fn finalize(cluster: &mut TestCluster, node: usize) -> Result<(), ErrorBody> {
    let serial = start_finalize(cluster, node);
    finalize_result(cluster, serial)
}

fn upgrade_state(cluster: &mut TestCluster) -> UpgradeState {
    let Some(Response::Status(status)) = cluster.request(1, Request::Status, 3_000) else {
        panic!("no status");
    };
    status.upgrade()
}

fn finalized_disk_count(cluster: &TestCluster) -> usize {
    let disks = cluster.world.processes.iter().map(|process| &process.disk);
    disks.filter_map(|disk| disk.synced(Table::Meta, META_DATA_DIR_VERSION_KEY)).count()
}

#[test]
fn finalize_fails_and_names_old_or_unreachable_node() {
    let mut cluster = unfinalized_cluster(7500);
    cluster.put(0, 0, None);
    cluster.world.upgrade.old_nodes.insert(3);
    let error = finalize(&mut cluster, 0).unwrap_err();
    assert!(error.code == ErrorCode::Conflict && error.message.contains("n4 runs"), "{error}");
    assert_eq!(upgrade_state(&mut cluster), UpgradeState::Blocked);
    cluster.world.upgrade.old_nodes.clear();
    cluster.world.crash(4, None);
    let error = finalize(&mut cluster, 0).unwrap_err();
    assert!(error.code == ErrorCode::Unavailable && error.message.contains("from n5;"), "{error}");
    assert_eq!(finalized_disk_count(&cluster), 0);
    cluster.world.start(4);
    cluster.wait(3_000);
    assert_eq!(upgrade_state(&mut cluster), UpgradeState::Ready);
    finalize(&mut cluster, 0).unwrap();
    assert_eq!(
        (finalized_disk_count(&cluster), upgrade_state(&mut cluster)),
        (5, UpgradeState::Finalized)
    );
    finalize(&mut cluster, 2).unwrap();
}

#[test]
fn grant_without_pattern_waits_for_finalize() {
    let mut cluster = unfinalized_cluster(7510);
    let grant = |cluster: &mut TestCluster| {
        let change = AccessChange::Grant { user: "shop".to_owned(), grant: Grant::default() };
        cluster.request(0, AccessRequest::Change(change).with_timeout(5_000), 5_000)
    };
    let Some(Response::Error(error)) = grant(&mut cluster) else {
        panic!("the grant has succeeded")
    };
    assert!(error.message.contains("cluster finalize"), "{error}");
    finalize(&mut cluster, 0).unwrap();
    let Some(Response::Access(reply)) = grant(&mut cluster) else { panic!("the grant has failed") };
    assert!(reply.rules.grants.contains_key("shop"));
}

#[test]
fn interrupted_finalize_completes_through_another_node() {
    let mut cluster = unfinalized_cluster(7501);
    cluster.world.processes[4].disk.set_full(true);
    let error = finalize(&mut cluster, 0).unwrap_err();
    assert!(error.code == ErrorCode::UnknownOutcome && error.message.contains("by n5."), "{error}");
    cluster.world.processes[4].disk.set_full(false);
    for node in 0..5 {
        cluster.world.crash(node, None);
        cluster.world.start(node);
    }
    cluster.wait(3_000);
    assert_eq!(upgrade_state(&mut cluster), UpgradeState::Interrupted);
    assert!(cluster.config().version < ClusterVersion::NEWEST);
    finalize(&mut cluster, 2).unwrap();
    assert_eq!(cluster.config().version, ClusterVersion::NEWEST);
}

#[test]
fn cluster_that_is_too_old_for_rolling_upgrade_finalizes_by_itself() {
    let upgrades_from = ClusterVersion::new(3);
    let options = Options { upgrades: true, upgrades_from, ..Options::fault_free(7503) };
    let mut cluster = TestCluster::with_options(options);
    assert_eq!(
        (finalized_disk_count(&cluster), upgrade_state(&mut cluster)),
        (5, UpgradeState::Finalized)
    );
}

#[test]
fn finalize_ignores_dead_node_with_staged_join() {
    let mut cluster = unfinalized_cluster(7502);
    cluster.world.crash(4, None);
    cluster.wait(10_000);
    let digest = cluster.stage(0, &[(NodeChange::Remove, 4)]);
    cluster.ring_request(0, commit(&digest)).unwrap();
    cluster.wait_until_settled();
    cluster.stage(0, &[(NodeChange::Join, 4)]);
    // Restart the members, so that they forget that the removed node is down.
    for node in 0..4 {
        cluster.world.crash(node, None);
        cluster.world.start(node);
    }
    cluster.wait(10_000);
    finalize(&mut cluster, 0).unwrap();
}
