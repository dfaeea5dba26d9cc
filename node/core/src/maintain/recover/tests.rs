//! How a damaged record is replaced by what the other replicas have.

#![allow(
    clippy::wildcard_enum_match_arm,
    reason = "a test looks for one kind of message"
)]

use bytes::Bytes;
use quorate_ring::{NodeId, NodeUuid};

use crate::{
    effect::event::Event,
    message::{
        Message, ReplicaState, RpcId, Verdict,
        fetch::{Fetch, Fetched},
    },
    model::gc_epoch::GcEpoch,
    node::fixture::{Fixture, moving, node},
    storage::{Table, Write, gap::Gap},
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

#[test]
fn a_recovery_stores_nothing_on_a_node_that_has_lost_the_key_and_cleaned_up() {
    let mut fixture = Fixture::new(4);
    let key = fixture.key(true);
    let switched = moving(&fixture.config(), &[2, 3, 4]).switched(|_| NodeUuid::ANY);
    fixture.adopt(&switched);
    fixture.plant(&key, ROTTEN);
    read(&mut fixture, &key);
    let asked = questions(&mut fixture);
    assert_eq!(asked.len(), 3);
    fixture.adopt(&switched.settled(|_| NodeUuid::ANY));
    fixture.pass(3_000);
    assert!(fixture.node.parts.rebalance.is_clean());
    let record = fixture.record(&key, "kept");
    for question in asked {
        answer(
            &mut fixture,
            question,
            ReplicaState::Present(record.clone()),
        );
    }
    assert_eq!(fixture.raw(&key), None);
}

/// Lets the store lose a record before the node learns of its read or write, and then sends the record again.
fn is_refetched_record_stored(is_being_read: bool) -> bool {
    let mut fixture = Fixture::new(3);
    let key = fixture.key(true);
    let record = fixture.record(&key, "kept");
    let copy = |fixture: &Fixture| Message::Replicate {
        id: RpcId(2),
        epoch: fixture.config().epoch,
        key: fixture.record_key(&key),
        record: record.clone(),
        gc_epoch: GcEpoch::ZERO,
    };
    fixture.hold_disk();
    if is_being_read {
        fixture.holds_reads = true;
        fixture.plant(&key, record.clone());
        read(&mut fixture, &key);
    } else {
        fixture.hear(2, copy(&fixture));
    }
    assert!(fixture.raw(&key).is_some());
    fixture.write(vec![Write::Delete {
        table: Table::Objects,
        key: fixture.record_key(&key).store_key(),
    }]);
    fixture.node.handle_gaps(vec![Gap::new(0, u64::MAX)]);
    fixture.hear(3, copy(&fixture));
    fixture.release_disk();
    fixture.raw(&key).is_some()
}

#[test]
fn a_read_from_before_a_gap_does_not_make_a_lost_record_look_stored() {
    assert!(is_refetched_record_stored(true));
}

#[test]
fn a_write_from_before_a_gap_does_not_make_a_lost_record_look_stored() {
    assert!(is_refetched_record_stored(false));
}
