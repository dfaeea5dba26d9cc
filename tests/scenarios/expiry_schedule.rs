//! Housekeeping follows the table of due work. The scrub rests in all these stories.

use std::{ops::Range, time::Duration};

use bytes::Bytes;
use quorate_core::storage::{RecordKey, Table, format};
use quorate_sim::{
    Options,
    story::{
        Story,
        admin::{NodeChange, commit},
    },
};
use quorate_wire::{BucketChange, BucketOptions, Mode, Request, Response, WriteRequest};

const BUCKET: &str = "sessions";
const TIMEOUT_MS: u32 = 5_000;

fn story(seed: u64, mode: Mode) -> Story {
    let mut options = Options::fault_free(seed);
    options.anti_entropy.audit_pause = Duration::from_hours(1);
    options.anti_entropy.interval = Duration::from_hours(1);
    options.limits.tombstone_age = Duration::from_secs(20);
    options.limits.gc_interval = Duration::from_secs(5);
    // Pages have eight rows.
    options.limits.replica_keys_max = 64;
    let mut story = Story::with(options);
    let options = BucketOptions {
        mode: Some(mode),
        ..BucketOptions::default()
    };
    expect_ok(
        &mut story,
        BucketChange::Create(options).for_bucket(BUCKET).with_timeout(TIMEOUT_MS),
    );
    story.wait(2_000);
    story
}

fn expect_ok(story: &mut Story, request: Request) {
    let response = story.request(0, request, TIMEOUT_MS);
    assert!(
        matches!(response, Some(Response::Bucket(_) | Response::Written(_))),
        "{response:?}"
    );
}

fn put(story: &mut Story, keys: Range<u128>, ttl_ms: Option<u64>) {
    for number in keys {
        let write = WriteRequest {
            bucket: BUCKET.to_owned(),
            key: number.to_string().into(),
            value: Some(Bytes::new()),
            op_id: Bytes::copy_from_slice(&number.to_be_bytes()),
            ttl_ms,
            timeout_ms: TIMEOUT_MS,
            ..WriteRequest::default()
        };
        expect_ok(story, Request::Put(write));
    }
    story.wait(500);
}

/// Counts the keys of a table on all nodes.
fn row_count(story: &Story, table: Table) -> usize {
    story
        .world
        .processes
        .iter()
        .map(|process| process.disk.keys(table).len())
        .sum()
}

fn values_read(story: &Story) -> usize {
    story
        .world
        .processes
        .iter()
        .map(|process| process.disk.values_read)
        .sum()
}

#[test]
fn housekeeping_reads_only_what_is_due() {
    let mut story = story(610, Mode::Siblings);
    put(&mut story, 0..200, None);
    assert_eq!(row_count(&story, Table::DueWork), 0);
    put(&mut story, 200..400, Some(86_400_000));
    put(&mut story, 400..410, Some(1_000));
    let before = values_read(&story);
    story.wait(40_000);
    assert_eq!(row_count(&story, Table::Objects), 3 * 400);
    assert_eq!(row_count(&story, Table::DueWork), 3 * 200);
    let after = values_read(&story);
    assert!(
        after - before < 3 * 10 * 10,
        "{} values were read",
        after - before
    );
    story.wait(70_000);
    assert_eq!(values_read(&story), after, "at rest");
}

#[test]
fn values_expire_after_a_restart_with_an_owner_down() {
    for mode in [Mode::Siblings, Mode::Strong] {
        let mut story = story(611, mode);
        put(&mut story, 0..60, Some(5_000));
        story.world.crash(0, None);
        story.world.crash(1, None);
        story.world.start(1);
        story.wait(28_000);
        for process in &story.world.processes[1..] {
            for (key, bytes) in process.disk.objects().unwrap() {
                let record = format::decode(&RecordKey::parse(&key).unwrap(), &bytes).unwrap();
                assert!(
                    record.version_set.is_all_tombstones(),
                    "{mode:?} on {}",
                    process.name
                );
            }
        }
        story.world.start(0);
        story.wait(60_000);
        assert_eq!(
            row_count(&story, Table::Objects) + row_count(&story, Table::DueWork),
            0,
            "{mode:?}"
        );
    }
}

#[test]
fn rows_move_with_their_range_and_go_with_their_bucket() {
    let mut story = story(612, Mode::Siblings);
    put(&mut story, 0..40, Some(86_400_000));
    let digest = story.stage(0, &[(NodeChange::Leave, 1)]);
    assert!(story.ring_request(0, commit(&digest)).is_ok());
    story.wait_until_settled();
    story.wait(10_000);
    assert!(story.world.processes[1].disk.keys(Table::DueWork).is_empty());
    assert_eq!(row_count(&story, Table::DueWork), 3 * 40);
    expect_ok(&mut story, BucketChange::Drop.for_bucket(BUCKET).with_timeout(TIMEOUT_MS));
    story.wait(10_000);
    assert_eq!(row_count(&story, Table::DueWork), 0);
}
