//! What sets and counters keep on the disk.

use bytes::Bytes;
use quorate_core::{
    storage::{RecordKey, format},
    versions::Container,
};
use quorate_sim::{story::Story, world::clock::unix_ms};
use quorate_wire::{BucketChange, BucketOptions, Mode, Request, Response, Update, WriteRequest};

/// Returns a cluster in which all nodes own the keys of the bucket `merged`.
fn with_a_bucket(mode: Mode, sorted: bool) -> Story {
    let mut story = Story::begin(1);
    let options = BucketOptions {
        mode: Some(mode),
        sorted: Some(sorted),
        n: Some(5),
        ..BucketOptions::default()
    };
    story.ask(
        0,
        BucketChange::Create(options).of("merged").within(5_000),
        5_000,
    );
    story
}

/// Applies an update through the first node, and returns that node's only record.
fn apply(story: &mut Story, update: Update, op: u8, resent: bool) -> Container {
    let value = if update == Update::Add {
        Bytes::new()
    } else {
        "1".into()
    };
    let put = Request::Put(WriteRequest {
        bucket: "merged".to_owned(),
        key: "key".into(),
        value: Some(value),
        update,
        op_id: vec![op; 16].into(),
        retry: resent,
        resent,
        issued_ms: unix_ms(10_000_000_000),
        timeout_ms: 5_000,
        ..WriteRequest::default()
    });
    let answer = story.ask(0, put, 5_000);
    assert!(matches!(answer, Some(Response::Written(_))), "{answer:?}");
    story.wait(100);
    let objects = story.world.processes[0].disk.objects().unwrap_or_default();
    let mut records = objects
        .iter()
        .filter_map(|(key, bytes)| format::decode(&RecordKey::parse(key)?, bytes).ok());
    let Some(record) = records.next() else {
        panic!("the record is stored")
    };
    record.container
}

#[test]
fn a_member_that_is_added_again_has_one_value() {
    let mut story = with_a_bucket(Mode::Siblings, true);
    for op in 1..5 {
        assert_eq!(
            apply(&mut story, Update::Add, op, false).siblings().count(),
            1
        );
    }
}

#[test]
fn the_note_of_a_retry_changes_the_hash_and_is_not_folded_early() {
    let count = |resent| {
        apply(
            &mut with_a_bucket(Mode::Counter, false),
            Update::Increment,
            1,
            resent,
        )
    };
    let [first, again] = [false, true].map(count);
    let [first, again] = [&first, &again].map(|record| record.counter().unwrap());
    assert_eq!((first.value(), again.value()), (Some(1), Some(1)));
    assert_ne!(first.hash(), again.hash());
    assert!(again.propose(&[], 1).is_none() && again.propose(&[], u64::MAX).is_some());
}
