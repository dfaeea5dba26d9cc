//! How a damaged record is replaced by what the other replicas have.

#![allow(
    clippy::wildcard_enum_match_arm,
    reason = "a test looks for one kind of message"
)]

use bytes::Bytes;
use quorate_ring::NodeId;

use crate::{
    effect::event::Event,
    message::{
        Message, ReplicaState, RpcId, Verdict,
        fetch::{Fetch, Fetched},
    },
    model::gc_epoch::GcEpoch,
    node::fixture::{Fixture, node},
};

const ROTTEN: Bytes = Bytes::from_static(b"rotten");

/// Takes the requests for full records that the node's recovery has sent.
fn questions(fixture: &mut Fixture) -> Vec<(NodeId, RpcId)> {
    fixture.take(|message| match message {
        Message::Fetch {
            id,
            request: Fetch { full_max: None, .. },
            ..
        } => Some(*id),
        _ => None,
    })
}

/// Returns a node whose damaged record another node has tried to read, and the record's key.
fn damaged() -> (Fixture, String) {
    let mut fixture = Fixture::new(3);
    let key = fixture.key(true);
    fixture.plant(&key, ROTTEN);
    read(&mut fixture, &key);
    (fixture, key)
}

/// Delivers another node's request for the record of `key`.
fn read(fixture: &mut Fixture, key: &str) {
    let record_key = fixture.record_key(key);
    fixture.hear(
        2,
        Message::Fetch {
            id: RpcId(1),
            epoch: fixture.config().epoch,
            request: Fetch {
                key: record_key,
                full_max: Some(4_096),
                known: None,
            },
        },
    );
}

/// Takes the node's answers to reads: each record's state, and whether it is marked as suspect.
fn answers(fixture: &mut Fixture) -> Vec<(ReplicaState, bool)> {
    let answers = fixture.take(|message| match message {
        Message::Fetched {
            reply: Fetched { state, suspect, .. },
            ..
        } => Some((state.clone(), *suspect)),
        _ => None,
    });
    answers.into_iter().map(|(_, answer)| answer).collect()
}

fn answer(fixture: &mut Fixture, (from, id): (NodeId, RpcId), state: ReplicaState) {
    let fetched = Message::Fetched {
        id,
        reply: Fetched {
            state,
            suspect: false,
            digest: false,
            gc_epoch: GcEpoch::ZERO,
            accepted: false,
        },
    };
    fixture.answer(from, fetched);
}

#[test]
fn a_damaged_record_is_neither_absent_nor_sent() {
    let (mut fixture, _) = damaged();
    assert_eq!(answers(&mut fixture), [(ReplicaState::Unreadable, true)]);
    let found = |event: &Event| matches!(event, Event::CorruptRecord { .. });
    assert!(fixture.events.iter().any(found), "an operator can see it");
}

#[test]
fn a_damaged_record_is_recovered_from_all_other_replicas() {
    let (mut fixture, key) = damaged();
    let asked = questions(&mut fixture);
    assert_eq!(asked.len(), 2);
    let record = fixture.record(&key, "kept");
    answer(&mut fixture, asked[0], ReplicaState::Present(record));
    assert_eq!(fixture.raw(&key), Some(ROTTEN), "the other may have more");
    answer(&mut fixture, asked[1], ReplicaState::Absent);
    let recovered = fixture.stored(&key).expect("it is readable again");
    assert!(!recovered.suspect);
    assert_eq!(recovered.version_set.siblings().len(), 1);
}

#[test]
fn a_record_is_recovered_once_however_often_it_is_read() {
    let (mut fixture, key) = damaged();
    read(&mut fixture, &key);
    assert_eq!(questions(&mut fixture).len(), 2);
}

#[test]
fn a_record_is_not_recovered_without_a_replica() {
    let mut fixture = Fixture::new(3);
    let key = fixture.key(true);
    fixture.plant(&key, ROTTEN);
    fixture.stop(node(3));
    read(&mut fixture, &key);
    assert!(questions(&mut fixture).is_empty(), "n3 may have more");
    fixture.start_all();
    read(&mut fixture, &key);
    assert_eq!(questions(&mut fixture).len(), 2);
}

#[test]
fn a_copy_over_a_damaged_record_does_not_count() {
    let (mut fixture, key) = damaged();
    answers(&mut fixture);
    let record_key = fixture.record_key(&key);
    let record = fixture.record(&key, "newer");
    let copy = Message::Replicate {
        id: RpcId(2),
        epoch: fixture.config().epoch,
        key: record_key,
        record,
        gc_epoch: GcEpoch::ZERO,
    };
    fixture.hear(3, copy);
    let verdicts = fixture.take(|message| match message {
        Message::Replicated { verdict, .. } => Some(verdict.clone()),
        _ => None,
    });
    assert_eq!(verdicts[0].1, Verdict::Durable, "the copy itself is safe");
    read(&mut fixture, &key);
    let (state, suspect) = answers(&mut fixture).remove(0);
    assert!(matches!(state, ReplicaState::Present(_)));
    assert!(suspect, "older versions may be lost");
}
