//! Disks whose reads hang, while their writes go on.

use quorate_sim::story::{RequestResult, Story};
use quorate_wire::{Condition, KeysRequest, Request};

const KEY: u32 = 0;

/// Returns a simulated cluster in which no node has a cache, so that every request reads the disk.
fn uncached_cluster(seed: u64) -> Story {
    let mut options = quorate_sim::Options::fault_free(seed);
    options.limits.cache_bytes_max = 0;
    options.workload.timeout = std::time::Duration::from_secs(10);
    Story::with(options)
}

#[test]
fn a_node_whose_reads_hang_serves_through_the_other_replicas() {
    let mut story = uncached_cluster(380);
    let a = story.owner(KEY, 0);
    let (first, _) = story.put(a, KEY, None);
    story.wait(1_000);
    story.world.hang_reads(a);
    for r in 1..=2 {
        assert_eq!(story.get(a, KEY, r).ops(), [first]);
    }
    let seen = story.get(a, KEY, 2).context();
    let (second, response) = story.put(a, KEY, Some(seen));
    assert_eq!(response.ops(), [second]);
    // Even after 20 seconds of hanging disk reads, node `a` counts as alive and serves reads.
    story.wait(20_000);
    assert_eq!(story.get(a, KEY, 2).ops(), [second]);
    story.world.resume_reads(a);
    assert_eq!(story.get(a, KEY, 3).ops(), [second]);
    story.end();
}

/// While the disk reads of all replicas hang, a write waits and is not refused. It is applied once, although
/// it has reached every replica as a possible coordinator.
#[test]
fn a_write_waits_for_the_first_disk_that_answers_and_is_applied_once() {
    let mut story = uncached_cluster(381);
    let owners = [0, 1, 2].map(|position| story.owner(KEY, position));
    for node in owners {
        story.world.hang_reads(node);
    }
    let op = story.prepare_write(KEY, false, None, Condition::None);
    let serial = story.start_write(owners[0], op);
    story.wait(1_500);
    for node in owners {
        story.world.resume_reads(node);
    }
    assert!(matches!(story.await_result(serial), RequestResult::Siblings(..)));
    story.wait(1_000);
    assert_eq!(story.get(owners[1], KEY, 3).ops(), [op]);
    story.end();
}

/// A node marks the range of a lost disk block as a *gap* until it has refetched the records. The gap must
/// stay marked while an older scan runs, because that scan may have missed these records.
#[test]
fn a_gap_stays_open_until_older_scans_have_ended() {
    let mut story = Story::begin(382);
    let a = story.owner(KEY, 0);
    story.put(a, KEY, None);
    story.wait(1_000);
    story.world.hang_reads(a);
    let listing = KeysRequest {
        bucket: "default".to_owned(),
        limit: 10,
        timeout_ms: 100,
        ..KeysRequest::default()
    };
    story.start_admin(a, Request::Keys(listing), 100);
    story.wait(10);
    story.world.processes[a].disk.set_hanging(false);
    story.world.lose_block(a, KEY);
    story.wait(3_000);
    assert!(story.world.record(a, KEY).is_some());
    assert_eq!(story.world.processes[a].disk.gaps().len(), 1);
    story.world.resume_reads(a);
    story.wait(3_000);
    assert_eq!(story.world.processes[a].disk.gaps(), []);
    story.end();
}
