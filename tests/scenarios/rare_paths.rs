//! Code paths that few seeds reach, each of which once had a bug. Every scenario asserts an event or
//! a coverage mark that proves that the path was taken.

use std::time::Duration;

use quorate_core::effect::event::{Event, Mark};
use quorate_sim::{
    Options,
    faults::nemesis::Fault,
    story::{
        Story,
        admin::{NodeChange, commit},
    },
};
use quorate_store::memory::DiskImage;
use quorate_wire::{Condition, ErrorCode, Response};

const KEY: u32 = 0;
const MS: u64 = 1_000_000;

/// Returns five nodes whose clients have a long timeout, and the three replicas of `KEY`.
fn cluster_and_replicas(seed: u64, sloppy: bool) -> (Story, [usize; 3]) {
    let mut options = Options::fault_free(seed);
    options.sloppy = sloppy;
    options.workload.timeout = Duration::from_secs(3);
    let story = Story::with(options);
    let replicas = [0, 1, 2].map(|position| story.owner(KEY, position));
    (story, replicas)
}

fn is_rejection(event: &Event) -> bool {
    matches!(event, Event::Rejected { .. })
}

#[test]
fn a_replica_that_refuses_a_copy_for_a_moment_gets_it_again_soon() {
    let (mut story, [a, b, c]) = cluster_and_replicas(600, false);
    story.world.crash(c, None);
    story.world.inject(Fault::DiskFull(b, 100 * MS));
    let began = story.world.now;
    let (op, response) = story.put(a, KEY, None);
    assert!(story.has_reported(b, is_rejection));
    assert_eq!(response.ops(), [op]);
    assert!(story.world.now - began < 500 * MS);
    story.end();
}

#[test]
fn a_replica_that_refuses_a_copy_and_then_dies_gets_a_fallback() {
    let (mut story, [a, b, c]) = cluster_and_replicas(601, true);
    let uses_fallback = |event: &Event| matches!(event, Event::FallbackUsed { .. });
    story.world.inject(Fault::DiskFull(b, 100 * MS));
    story.world.inject(Fault::DiskFull(c, 100 * MS));
    let op = story.prepare_write(KEY, false, None, Condition::None);
    let serial = story.start_write(a, op);
    story.wait(40);
    assert!(story.has_reported(b, is_rejection) && story.has_reported(c, is_rejection));
    assert!(!story.has_reported(a, uses_fallback));
    story.world.crash(b, None);
    story.world.crash(c, None);
    assert_eq!(story.await_result(serial).ops(), [op]);
    assert!(story.has_reported(a, uses_fallback));
    story.end();
}

#[test]
fn the_last_replica_hands_a_write_to_a_fallback_if_it_has_no_space() {
    let (mut story, [a, b, c]) = cluster_and_replicas(602, true);
    story.world.crash(b, None);
    story.world.crash(c, None);
    story.wait(15_000);
    story.world.inject(Fault::DiskLow(a, 5_000 * MS));
    let (op, response) = story.put(a, KEY, None);
    assert_eq!(response.ops(), [op]);
    let mints = |node: &usize| story.has_reported(*node, |it| matches!(it, Event::Minted { .. }));
    let coordinator = (0..5).find(mints).expect("the write has a dot");
    assert!(![a, b, c].contains(&coordinator));
    story.end();
}

/// A sloppy read that succeeds while a replica is dead must not fail because that replica has started.
#[test]
fn a_fallback_answers_for_a_replica_that_is_back_but_incomplete() {
    let (mut story, [a, b, c]) = cluster_and_replicas(603, true);
    let (op, _) = story.put(a, KEY, None);
    story.wait(1_000);
    story.world.replace_directory(b, None, DiskImage::default());
    story.world.isolate(c);
    story.world.start(b);
    story.wait(5_000);
    assert_eq!(story.get(a, KEY, 3).ops(), [op]);
    assert!(story.has_reported(b, |event| matches!(event, Event::Rebuilding { .. })));
    assert!(!story.has_reported(b, |event| *event == Event::Rebuilt));
    story.end();
}

#[test]
fn an_emptied_directory_answers_no_read_alone_after_a_restart() {
    let (mut story, [a, b, c]) = cluster_and_replicas(604, false);
    story.put(a, KEY, None);
    story.wait(1_000);
    story.world.replace_directory(b, None, DiskImage::default());
    story.world.crash(a, None);
    story.world.crash(c, None);
    story.world.start(b);
    story.wait(5_000);
    story.world.crash(b, None);
    story.world.isolate(b);
    story.world.start(b);
    story.wait(15_000);
    assert_eq!(story.get(b, KEY, 1).code(), Some(ErrorCode::Unavailable));
    let is_rebuilt = |story: &Story| story.has_reported(b, |event| *event == Event::Rebuilt);
    assert!(!is_rebuilt(&story));
    story.world.network.restore_links();
    story.world.start(a);
    story.world.start(c);
    story.wait(20_000);
    assert!(is_rebuilt(&story));
    story.end();
}

/// After a majority of replicas has answered a read, no later read shows older data, whichever nodes it asks.
#[test]
fn a_read_that_has_asked_a_fallback_in_vain_waits_for_its_repair() {
    let (mut story, [a, b, c]) = cluster_and_replicas(605, true);
    story.world.network.set_cut(a, b, true);
    let (op, _) = story.put(a, KEY, None);
    story.world.crash(c, None);
    story.world.network.restore_links();
    let now = story.world.now;
    for node in (0..5).filter(|node| *node != a) {
        let delay = if node == b { 1_200 } else { 2_500 };
        story.world.network.stall(node, a, now + delay * MS);
    }
    assert_eq!(story.get(a, KEY, 2).ops(), [op]);
    assert!(story.has_reached(a, Mark::ReadOutranFallback));
    assert!(story.world.record(b, KEY).is_some());
    story.end();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn a_transfer_ends_although_its_pages_exceed_the_limit_of_keys_in_progress() {
    let mut options = Options::fault_free(606);
    options.spare = 1;
    options.workload.keys = 1_500;
    options.limits.replica_keys_max = 16;
    let mut story = Story::with(options);
    for key in 0..1_500 {
        story.put(story.owner(key, 0), key, None);
    }
    let digest = story.stage(0, &[(NodeChange::Join, 5)]);
    story.ring_request(0, commit(&digest)).expect("it is agreed on");
    story.wait(100);
    story.wait_until_settled();
    assert!(story.has_reached(5, Mark::PageMergedInParts));
    story.end();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn a_join_resumes_within_its_transfers_after_a_restart() {
    let mut options = Options::fault_free(608);
    options.spare = 1;
    options.workload.keys = 500;
    options.limits.transfer_page_bytes = 1;
    let mut story = Story::with(options);
    for key in 0..500 {
        story.put(story.owner(key, 0), key, None);
    }
    let digest = story.stage(0, &[(NodeChange::Join, 5)]);
    story.ring_request(0, commit(&digest)).expect("it is agreed on");
    while story.world.processes[5]
        .disk
        .objects()
        .is_some_and(|records| records.len() < 100)
    {
        story.wait(1);
    }
    story.world.crash(5, None);
    story.world.start(5);
    story.wait_until_settled();
    assert!(story.has_reached(5, Mark::TransferResumed));
    story.end();
}

/// A founding member loses its data directory while it rejoins the ring. It starts from the founding
/// ring, learns that it had left, and quarantines its records. It must store the writes that have
/// waited for the new ring only after that quarantine.
#[test]
fn a_node_that_rejoins_does_not_quarantine_the_writes_that_waited_for_it() {
    let mut options = Options::fault_free(607);
    options.nodes = 4;
    options.workload.keys = 100;
    let mut story = Story::with(options);
    let digest = story.stage(0, &[(NodeChange::Leave, 3)]);
    story.ring_request(0, commit(&digest)).expect("it is agreed on");
    story.wait(10_000);
    story.wait_until_settled();
    let digest = story.stage(0, &[(NodeChange::Join, 3)]);
    story.ring_request(0, commit(&digest)).expect("it is agreed on");
    story.world.replace_directory(3, None, DiskImage::default());
    story.world.start(3);
    story.world.processes[3].disk.set_slow(true);
    for key in 0..100 {
        let op = story.prepare_write(key, false, None, Condition::None);
        story.start_write(0, op);
        story.wait(2);
    }
    story.wait(5_000);
    assert!(story.has_reached(3, Mark::RequestPostponed));
    assert!(story.has_reported(3, |event| matches!(
        event,
        Event::Quarantined { records: 0, .. }
    )));
    story.wait_until_settled();
    story.end();
}

#[test]
fn coordinator_that_becomes_a_replica_does_not_count_its_own_hint_as_a_primary_copy() {
    let (mut story, replicas) = cluster_and_replicas(640, true);
    let others: Vec<_> = (0..5).filter(|node| !replicas.contains(node)).collect();
    let (fallback, other) = (others[1], others[0]);
    let leaves = [replicas[0], replicas[1]].map(|node| (NodeChange::Leave, node));
    let digest = story.stage(other, &leaves);
    for replica in replicas {
        story.world.network.set_cut(replica, fallback, true);
    }
    story.wait(4_000);
    // The last hints are queued behind the new configuration, and are synced after its adoption.
    story.world.inject(Fault::SlowDisk(fallback, 3_000 * MS));
    story.start_ring(other, commit(&digest));
    let mut serials = Vec::new();
    while !story.has_reported(fallback, |event| matches!(event, Event::RingChanged { .. })) {
        assert!(serials.len() < 100, "the ring change has not begun");
        let op = story.prepare_write(KEY, false, None, Condition::None);
        serials.push(story.start_write(fallback, op));
        story.wait(5);
    }
    assert!(story.has_reported(fallback, |event| matches!(event, Event::Minted { .. })));
    story.wait(200);
    story.world.network.restore_links();
    let Some(Response::Written(reply)) = story.await_admin(serials[serials.len() - 2]) else {
        panic!("the write has failed");
    };
    assert!(!reply.stored_on.contains(&format!("n{}", fallback + 1)));
    story.end();
}
