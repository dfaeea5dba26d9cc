//! Finalizing a rolling upgrade.

use quorate_core::storage::{Table, ring::META_VERSION_KEY};
use quorate_ring::ClusterVersion;
use quorate_sim::{
    Options,
    story::{
        Story,
        admin::{NodeChange, commit},
    },
};
use quorate_wire::{
    ErrorBody, ErrorCode, MaintenanceRequest, Request, Response, upgrade::UpgradeState,
};

/// Returns five nodes that run the new release, at the old cluster version.
fn unfinalized_cluster(seed: u64) -> Story {
    let mut story = Story::with(Options {
        upgrades: true,
        ..Options::fault_free(seed)
    });
    story.world.upgrade.old_nodes.clear();
    story
}

fn start_finalize(story: &mut Story, node: usize) -> u64 {
    story.start_admin(node, MaintenanceRequest::Finalize.with_timeout(1_000), 1_000)
}

fn finalize_result(story: &mut Story, serial: u64) -> Result<(), ErrorBody> {
    if let Response::Error(error) = story.await_admin(serial).expect("the node responds") {
        return Err(error);
    }
    Ok(())
}

fn finalize(story: &mut Story, node: usize) -> Result<(), ErrorBody> {
    let serial = start_finalize(story, node);
    finalize_result(story, serial)
}

fn upgrade_state(story: &mut Story) -> UpgradeState {
    let Some(Response::Status(status)) = story.request(1, Request::Status, 3_000) else {
        panic!("no status");
    };
    status.upgrade()
}

fn finalized_disk_count(story: &Story) -> usize {
    let disks = story.world.processes.iter().map(|process| &process.disk);
    disks
        .filter_map(|disk| disk.synced(Table::Meta, META_VERSION_KEY))
        .count()
}

#[test]
fn finalizing_names_an_old_or_unreachable_node_and_changes_nothing() {
    let mut story = unfinalized_cluster(7500);
    story.put(0, 0, None);
    story.world.upgrade.old_nodes.insert(3);
    let error = finalize(&mut story, 0).unwrap_err();
    assert!(
        error.code == ErrorCode::Conflict && error.message.contains("n4 runs"),
        "{error}"
    );
    assert_eq!(upgrade_state(&mut story), UpgradeState::Blocked);
    story.world.upgrade.old_nodes.clear();
    story.world.crash(4, None);
    let error = finalize(&mut story, 0).unwrap_err();
    assert!(
        error.code == ErrorCode::Unavailable && error.message.contains("from n5;"),
        "{error}"
    );
    assert_eq!(finalized_disk_count(&story), 0);
    story.world.start(4);
    story.wait(3_000);
    assert_eq!(upgrade_state(&mut story), UpgradeState::Ready);
    finalize(&mut story, 0).unwrap();
    assert_eq!(
        (finalized_disk_count(&story), upgrade_state(&mut story)),
        (5, UpgradeState::Finalized)
    );
    finalize(&mut story, 2).unwrap();
}

#[test]
fn an_interrupted_finalization_is_completed_through_another_node() {
    let mut story = unfinalized_cluster(7501);
    story.world.processes[4].disk.set_full(true);
    let error = finalize(&mut story, 0).unwrap_err();
    assert!(
        error.code == ErrorCode::UnknownOutcome && error.message.contains("by n5."),
        "{error}"
    );
    story.world.processes[4].disk.set_full(false);
    for node in 0..5 {
        story.world.crash(node, None);
        story.world.start(node);
    }
    story.wait(3_000);
    assert_eq!(upgrade_state(&mut story), UpgradeState::Interrupted);
    assert_eq!(story.config().version, ClusterVersion::OLDEST);
    finalize(&mut story, 2).unwrap();
    assert_eq!(story.config().version, ClusterVersion::NEWEST);
}

#[test]
fn finalizing_does_not_wait_for_a_dead_node_whose_return_is_staged() {
    let mut story = unfinalized_cluster(7502);
    story.world.crash(4, None);
    story.wait(10_000);
    let digest = story.stage(0, &[(NodeChange::Remove, 4)]);
    story.ring_request(0, commit(&digest)).unwrap();
    story.wait_until_settled();
    story.stage(0, &[(NodeChange::Join, 4)]);
    // A restart forgets that the node was down.
    for node in 0..4 {
        story.world.crash(node, None);
        story.world.start(node);
    }
    story.wait(10_000);
    finalize(&mut story, 0).unwrap();
}
