//! How a corrupt record is replaced by what the other replicas have.

#![allow(clippy::wildcard_enum_match_arm, reason = "a test looks for one kind of message")]

use bytes::Bytes;
use quorate_model::{
    gc_epoch::GcEpoch,
    storage::{Table, Write, lost_range::LostTokenRange},
};
use quorate_ring::{MemberId, NodeUuid};
use quorate_runtime::{
    effect::observability_event::Event,
    fixtures::{member_id, ring_change_config},
    message::{
        Message, ReplicaKeyState, RpcId, WriteAck,
        fetch_record::{Fetch, FetchReply},
    },
};

use crate::node::fixture::Fixture;

const CORRUPT_BYTES: Bytes = Bytes::from_static(b"rotten");

/// Takes the requests for full records that the node's recovery has sent.
fn take_fetches(fixture: &mut Fixture) -> Vec<(MemberId, RpcId)> {
    fixture.take_sent_messages(|message| match message {
        Message::Fetch {
            id, request: Fetch { digest_threshold: Fetch::FOR_RECOVERY, .. }, ..
        } => Some(*id),
        _ => None,
    })
}

/// Returns a node whose corrupt record another node has tried to read, and the record's key.
fn with_corrupt_record() -> (Fixture, String) {
    let mut fixture = Fixture::new(3);
    let key = fixture.find_owned_or_unowned_key(true);
    fixture.store_raw_record(&key, CORRUPT_BYTES);
    read(&mut fixture, &key);
    (fixture, key)
}

/// Delivers another node's request for the record of `key`.
fn read(fixture: &mut Fixture, key: &str) {
    let record_key = fixture.record_key(key);
    fixture.receive(
        2,
        Message::Fetch {
            id: RpcId(1),
            epoch: fixture.config().epoch,
            request: Fetch { key: record_key, digest_threshold: Some(4_096), cached_hash: None },
        },
    );
}

/// Takes the node's responses to reads: each record's state, and whether it is marked as suspect.
fn take_responses(fixture: &mut Fixture) -> Vec<(ReplicaKeyState, bool)> {
    let responses = fixture.take_sent_messages(|message| match message {
        Message::Fetched { reply: FetchReply { state, suspect, .. }, .. } => {
            Some((state.clone(), *suspect))
        }
        _ => None,
    });
    responses.into_iter().map(|(_, response)| response).collect()
}

fn respond(fixture: &mut Fixture, (from, id): (MemberId, RpcId), state: ReplicaKeyState) {
    let fetched = Message::Fetched {
        id,
        reply: FetchReply {
            state,
            suspect: false,
            digest: false,
            gc_epoch: GcEpoch::ZERO,
            accepted: false,
        },
    };
    fixture.receive_from(from, fetched);
}

#[test]
fn corrupt_record_is_reported_as_unreadable() {
    let (mut fixture, _) = with_corrupt_record();
    assert_eq!(take_responses(&mut fixture), [(ReplicaKeyState::Unreadable, true)]);
    let is_reported = |event: &Event| matches!(event, Event::CorruptRecord { .. });
    assert!(fixture.events.iter().any(is_reported), "an operator can see it");
}

#[test]
fn corrupt_record_is_recovered_from_all_other_replicas() {
    let (mut fixture, key) = with_corrupt_record();
    let fetches = take_fetches(&mut fixture);
    assert_eq!(fetches.len(), 2);
    let record = fixture.record_written_by_peer(&key, "kept");
    respond(&mut fixture, fetches[0], ReplicaKeyState::Present(record));
    assert_eq!(fixture.read_raw_record(&key), Some(CORRUPT_BYTES), "the other may have more");
    respond(&mut fixture, fetches[1], ReplicaKeyState::Absent);
    let recovered = fixture.stored_record(&key).expect("it is readable again");
    assert!(!recovered.suspect);
    assert_eq!(recovered.version_set.siblings().len(), 1);
}

#[test]
fn repeated_reads_start_only_one_recovery() {
    let (mut fixture, key) = with_corrupt_record();
    read(&mut fixture, &key);
    assert_eq!(take_fetches(&mut fixture).len(), 2);
}

#[test]
fn recovery_waits_until_all_replicas_are_up() {
    let mut fixture = Fixture::new(3);
    let key = fixture.find_owned_or_unowned_key(true);
    fixture.store_raw_record(&key, CORRUPT_BYTES);
    fixture.stop_peer(member_id(3));
    read(&mut fixture, &key);
    assert!(take_fetches(&mut fixture).is_empty(), "n3 may have more");
    fixture.restart_peers();
    read(&mut fixture, &key);
    assert_eq!(take_fetches(&mut fixture).len(), 2);
}

#[test]
fn record_written_over_corrupt_one_is_flagged_as_possibly_incomplete() {
    let (mut fixture, key) = with_corrupt_record();
    take_responses(&mut fixture);
    let record_key = fixture.record_key(&key);
    let record = fixture.record_written_by_peer(&key, "newer");
    let copy = Message::Replicate {
        id: RpcId(2),
        epoch: fixture.config().epoch,
        key: record_key,
        record,
        gc_epoch: GcEpoch::ZERO,
        overwrite: None,
    };
    fixture.receive(3, copy);
    let verdicts = fixture.take_sent_messages(|message| match message {
        Message::Replicated { verdict, .. } => Some(verdict.clone()),
        _ => None,
    });
    assert_eq!(verdicts[0].1, WriteAck::Durable, "the copy itself is safe");
    read(&mut fixture, &key);
    let (state, suspect) = take_responses(&mut fixture).remove(0);
    assert!(matches!(state, ReplicaKeyState::Present(_)));
    assert!(suspect, "older versions may be lost");
}

/// Starts a write with W = 2 that only this node has stored. Returns its request and its messages.
fn start_write(fixture: &mut Fixture, key: &str) -> (u64, Vec<(MemberId, RpcId)>) {
    let request = fixture.put(key, |_| {});
    assert!(fixture.stored_record(key).is_some());
    (request, fixture.take_replicate_messages())
}

#[test]
fn write_counts_its_corrupt_local_copy_only_after_storing_it_again() {
    let mut fixture = Fixture::new(3);
    let key = fixture.find_owned_or_unowned_key(true);
    let (request, copies) = start_write(&mut fixture, &key);
    fixture.store_raw_record(&key, CORRUPT_BYTES);
    fixture.node.shared.replica.clear_cache();
    read(&mut fixture, &key);
    for fetch in take_fetches(&mut fixture) {
        respond(&mut fixture, fetch, ReplicaKeyState::Absent);
    }
    fixture.ack_durable(copies[0].0, copies[0].1);
    assert_eq!(fixture.expect_written(request).durable_on.len(), 2);
    let record = fixture.stored_record(&key).expect("this node is one of the two");
    assert_eq!(record.version_set.siblings().len(), 1);
}

#[test]
fn write_stores_its_local_copy_again_if_its_range_is_lost() {
    let mut fixture = Fixture::new(3);
    let key = fixture.find_owned_or_unowned_key(true);
    let (request, copies) = start_write(&mut fixture, &key);
    let record_key = fixture.record_key(&key);
    let row = Write::Delete { table: Table::Objects, key: record_key.store_key() };
    fixture.write_to_disk(vec![row]);
    fixture.node.handle_lost_token_ranges(vec![LostTokenRange::new(1, u64::MAX)]);
    fixture.ack_durable(copies[0].0, copies[0].1);
    assert_eq!(fixture.expect_written(request).durable_on.len(), 2);
    let record = fixture.stored_record(&key).expect("this node is one of the two");
    assert_eq!(record.version_set.siblings().len(), 1);
}

#[test]
fn recovery_stores_nothing_on_former_owner_after_cleanup() {
    let mut fixture = Fixture::new(4);
    let key = fixture.find_owned_or_unowned_key(true);
    let switched = ring_change_config(&fixture.config(), &[2, 3, 4])
        .switch_reads_to_new_ring(|_| NodeUuid::ANY);
    fixture.adopt_config(&switched);
    fixture.store_raw_record(&key, CORRUPT_BYTES);
    read(&mut fixture, &key);
    let fetches = take_fetches(&mut fixture);
    assert_eq!(fetches.len(), 3);
    fixture.adopt_config(&switched.complete_ring_change(|_| NodeUuid::ANY));
    fixture.advance_ms(3_000);
    assert!(fixture.node.components.rebalance.holds_only_owned_records());
    let record = fixture.record_written_by_peer(&key, "kept");
    for fetch in fetches {
        respond(&mut fixture, fetch, ReplicaKeyState::Present(record.clone()));
    }
    assert_eq!(fixture.read_raw_record(&key), None);
}

/// Loses a record while its read or write is in flight, and resends it. Returns true if it is stored again.
fn is_refetched_record_stored(is_being_read: bool) -> bool {
    let mut fixture = Fixture::new(3);
    let key = fixture.find_owned_or_unowned_key(true);
    let record = fixture.record_written_by_peer(&key, "kept");
    let copy = |fixture: &Fixture| Message::Replicate {
        id: RpcId(2),
        epoch: fixture.config().epoch,
        key: fixture.record_key(&key),
        record: record.clone(),
        gc_epoch: GcEpoch::ZERO,
        overwrite: None,
    };
    fixture.hold_disk_completions();
    if is_being_read {
        fixture.holds_reads = true;
        fixture.store_raw_record(&key, record.clone());
        read(&mut fixture, &key);
    } else {
        fixture.receive(2, copy(&fixture));
    }
    assert!(fixture.read_raw_record(&key).is_some());
    fixture.write_to_disk(vec![Write::Delete {
        table: Table::Objects,
        key: fixture.record_key(&key).store_key(),
    }]);
    fixture.node.handle_lost_token_ranges(vec![LostTokenRange::new(0, u64::MAX)]);
    fixture.receive(3, copy(&fixture));
    fixture.release_disk_completions();
    fixture.read_raw_record(&key).is_some()
}

#[test]
fn refetched_lost_record_is_stored_despite_in_flight_read() {
    assert!(is_refetched_record_stored(true));
}

#[test]
fn refetched_lost_record_is_stored_despite_in_flight_write() {
    assert!(is_refetched_record_stored(false));
}
