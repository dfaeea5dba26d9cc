//! How a damaged record is replaced by what the other replicas have.

#![allow(
    clippy::wildcard_enum_match_arm,
    reason = "a test looks for one kind of message"
)]

use bytes::Bytes;
use quorate_ring::NodeId;

use crate::{
    message::{Message, ReplicaState, RpcId, Verdict},
    node::fixture::{Bench, node},
    runtime::event::Event,
};

const ROTTEN: Bytes = Bytes::from_static(b"rotten");

/// Takes the questions for complete records, as a recovery asks them.
fn questions(bench: &mut Bench) -> Vec<(NodeId, RpcId)> {
    bench.take(|message| match message {
        Message::Fetch {
            id, full_max: None, ..
        } => Some(*id),
        _ => None,
    })
}

/// A node whose record of a key is damaged, and another node reads it.
fn damaged() -> (Bench, String) {
    let mut bench = Bench::new(3);
    let key = bench.key(true);
    bench.plant(&key, ROTTEN);
    read(&mut bench, &key);
    (bench, key)
}

/// Another node reads the record.
fn read(bench: &mut Bench, key: &str) {
    let place = bench.place(key);
    bench.hear(
        2,
        Message::Fetch {
            id: RpcId(1),
            epoch: bench.config().epoch,
            key: place,
            full_max: Some(4_096),
        },
    );
}

/// What the node has answered: the state, and whether it does not count.
fn answers(bench: &mut Bench) -> Vec<(ReplicaState, bool)> {
    let answers = bench.take(|message| match message {
        Message::Fetched { state, suspect, .. } => Some((state.clone(), *suspect)),
        _ => None,
    });
    answers.into_iter().map(|(_, answer)| answer).collect()
}

fn answer(bench: &mut Bench, (from, id): (NodeId, RpcId), state: ReplicaState) {
    let fetched = Message::Fetched {
        id,
        state,
        suspect: false,
        digest: false,
        generation: 0,
        accepted: false,
    };
    bench.answer(from, fetched);
}

#[test]
fn a_damaged_record_is_neither_absent_nor_sent() {
    let (mut bench, _) = damaged();
    assert_eq!(answers(&mut bench), [(ReplicaState::Unreadable, true)]);
    let found = |event: &Event| matches!(event, Event::CorruptRecord { .. });
    assert!(bench.events.iter().any(found), "an operator can see it");
}

#[test]
fn a_damaged_record_is_recovered_from_all_other_replicas() {
    let (mut bench, key) = damaged();
    let asked = questions(&mut bench);
    assert_eq!(asked.len(), 2);
    let record = bench.record(&key, "kept");
    answer(&mut bench, asked[0], ReplicaState::Present(record));
    assert_eq!(bench.raw(&key), Some(ROTTEN), "the other may have more");
    answer(&mut bench, asked[1], ReplicaState::Absent);
    let recovered = bench.stored(&key).expect("it is readable again");
    assert!(!recovered.suspect);
    assert_eq!(recovered.container.siblings().len(), 1);
}

#[test]
fn a_record_is_recovered_once_however_often_it_is_read() {
    let (mut bench, key) = damaged();
    read(&mut bench, &key);
    assert_eq!(questions(&mut bench).len(), 2);
}

#[test]
fn a_record_is_not_recovered_without_a_replica() {
    let mut bench = Bench::new(3);
    let key = bench.key(true);
    bench.plant(&key, ROTTEN);
    bench.stop(node(3));
    read(&mut bench, &key);
    assert!(questions(&mut bench).is_empty(), "n3 may have more");
    bench.start_all();
    read(&mut bench, &key);
    assert_eq!(questions(&mut bench).len(), 2);
}

#[test]
fn a_copy_over_a_damaged_record_does_not_count() {
    let (mut bench, key) = damaged();
    answers(&mut bench);
    let place = bench.place(&key);
    let record = bench.record(&key, "newer");
    let copy = Message::Replicate {
        id: RpcId(2),
        epoch: bench.config().epoch,
        key: place,
        record,
        generation: 0,
    };
    bench.hear(3, copy);
    let verdicts = bench.take(|message| match message {
        Message::Replicated { verdict, .. } => Some(verdict.clone()),
        _ => None,
    });
    assert_eq!(verdicts[0].1, Verdict::Durable, "the copy itself is safe");
    read(&mut bench, &key);
    let (state, suspect) = answers(&mut bench).remove(0);
    assert!(matches!(state, ReplicaState::Present(_)));
    assert!(suspect, "older versions may be lost");
}
