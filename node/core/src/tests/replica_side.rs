//! Tests a replica's responses to other nodes.

#![allow(clippy::wildcard_enum_match_arm, reason = "a test looks for one kind of message")]

use bytes::Bytes;
use quorate_model::{
    gc_epoch::GcEpoch,
    storage::{
        RecordKey, data_dir_identity::member_incarnations::DataDirCheckResult,
        gc_epochs::slot_of_token,
    },
    versions::fixtures::{dot_allocator, put},
};
use quorate_runtime::{
    effect::observability_event::Event,
    fixtures::{encoded_record, member_id, ring_for},
    message::{
        BucketId, Message, ReplicaKeyState, RpcId, WriteAck,
        fetch_record::{Fetch, FetchReply},
        gc::GcMessage,
    },
};
use quorate_wire::{BucketOptions, Limit};

use crate::node::fixture::Fixture;

/// Delivers a record from another node, and returns this node's verdict, if it responds.
fn replicate(
    fixture: &mut Fixture,
    key: &str,
    record: Bytes,
    bucket: Option<BucketId>,
) -> Option<WriteAck> {
    let record_key = fixture.record_key(key);
    let copy = Message::Replicate {
        id: RpcId(1),
        epoch: fixture.config().epoch,
        key: RecordKey { bucket: bucket.unwrap_or(record_key.bucket), ..record_key },
        record,
        gc_epoch: GcEpoch::ZERO,
        overwrite: None,
    };
    fixture.receive(2, copy);
    verdict(fixture)
}

fn verdict(fixture: &mut Fixture) -> Option<WriteAck> {
    let verdicts = fixture.take_sent_messages(|message| match message {
        Message::Replicated { verdict, .. } => Some(verdict.clone()),
        _ => None,
    });
    verdicts.into_iter().map(|(_, verdict)| verdict).next()
}

/// Delivers another node's read. Returns the record's state, whether it is marked as suspect, and
/// whether it is a digest.
fn fetch(
    fixture: &mut Fixture,
    key: &str,
    digest_threshold: Option<u32>,
) -> (ReplicaKeyState, bool, bool) {
    let record_key = fixture.record_key(key);
    let fetch = Message::Fetch {
        id: RpcId(1),
        epoch: fixture.config().epoch,
        request: Fetch { key: record_key, digest_threshold, cached_hash: None },
    };
    fixture.receive(2, fetch);
    let responses = fixture.take_sent_messages(|message| match message {
        Message::Fetched { reply: FetchReply { state, suspect, digest, .. }, .. } => {
            Some((state.clone(), *suspect, *digest))
        }
        _ => None,
    });
    responses.into_iter().next().expect("the replica responds").1
}

#[test]
fn replica_acks_only_after_disk_write() {
    let mut fixture = Fixture::new(3);
    let key = fixture.find_owned_or_unowned_key(true);
    let record = fixture.record_written_by_peer(&key, "value");
    fixture.hold_disk_completions();
    assert_eq!(replicate(&mut fixture, &key, record, None), None);
    let (state, ..) = fetch(&mut fixture, &key, None);
    assert_eq!(state, ReplicaKeyState::Absent, "a power cut could undo it");
    fixture.release_disk_completions();
    assert_eq!(verdict(&mut fixture), Some(WriteAck::Durable));
}

#[test]
fn replica_rejects_record_corrupted_in_transit() {
    let mut fixture = Fixture::new(3);
    let key = fixture.find_owned_or_unowned_key(true);
    let mut record = fixture.record_written_by_peer(&key, "value").to_vec();
    *record.last_mut().unwrap() ^= 1;
    let verdict = replicate(&mut fixture, &key, record.into(), None);
    assert!(matches!(verdict, Some(WriteAck::Failed(_))));
    assert!(fixture.stored_record(&key).is_none());
}

#[test]
fn replica_keeps_and_reports_different_values_with_same_dot() {
    let mut fixture = Fixture::new(3);
    let key = fixture.find_owned_or_unowned_key(true);
    let one = fixture.record_written_by_peer(&key, "one");
    let other = fixture.record_written_by_peer(&key, "other");
    replicate(&mut fixture, &key, one, None);
    let verdict = replicate(&mut fixture, &key, other, None);
    assert_eq!(verdict, Some(WriteAck::Durable));
    assert_eq!(fixture.stored_record(&key).unwrap().version_set.siblings().len(), 2);
    let seen = |event: &Event| matches!(event, Event::EqualDotsDiffer { .. });
    assert!(fixture.events.iter().any(seen));
}

#[test]
fn replica_rejects_writes_as_overloaded_until_peers_accept_its_data_dir() {
    let mut fixture = Fixture::with_data_dir_announce_verdict(3, None);
    let key = fixture.find_owned_or_unowned_key(true);
    let record = fixture.record_written_by_peer(&key, "value");
    let verdict = replicate(&mut fixture, &key, record, None);
    assert_eq!(verdict, Some(WriteAck::Overloaded(Limit::Unregistered)));
}

#[test]
fn replica_rejects_record_with_stale_gc_epoch() {
    let mut fixture = Fixture::new(3);
    let key = fixture.find_owned_or_unowned_key(true);
    let record = fixture.record_written_by_peer(&key, "collected");
    let slot = slot_of_token(fixture.record_key(&key).token);
    fixture.node.shared.replica.gc_epochs.commit_epoch_raise(slot, GcEpoch::new(5));
    let verdict = replicate(&mut fixture, &key, record, None);
    assert!(matches!(verdict, Some(WriteAck::Overloaded(_))), "{verdict:?}");
    assert!(fixture.stored_record(&key).is_none(), "it would bring a deleted key back");
    let sent_epochs = fixture.take_sent_messages(|message| match message {
        Message::Gc { body: GcMessage::StaleGcEpoch { gc_epoch, .. }, .. } => Some(*gc_epoch),
        _ => None,
    });
    assert_eq!(sent_epochs, [(member_id(2), GcEpoch::new(5))], "the sender reads its record again");
}

#[test]
fn late_replication_does_not_resurrect_dropped_bucket() {
    let mut fixture = Fixture::new(3);
    let key = fixture.find_owned_or_unowned_key(true);
    let catalogue = &mut fixture.node.shared.cluster.catalogue;
    let options = BucketOptions::default();
    catalogue.create(member_id(1), "carts", &options, &ring_for(3)).unwrap();
    let bucket = catalogue.find("carts").unwrap().id;
    catalogue.drop_bucket("carts").unwrap();
    let version = put(None, &mut dot_allocator(9), 9, &[], Some("value"));
    let record = encoded_record(&RecordKey { bucket, ..fixture.record_key(&key) }, version);
    let verdict = replicate(&mut fixture, &key, record, Some(bucket));
    let rejected = WriteAck::Overloaded(Limit::BucketDropped);
    assert_eq!(verdict, Some(rejected));
}

#[test]
fn digest_omits_large_values() {
    let mut fixture = Fixture::new(3);
    let key = fixture.find_owned_or_unowned_key(true);
    let record = fixture.record_written_by_peer(&key, &"large".repeat(100));
    replicate(&mut fixture, &key, record.clone(), None);
    let (_, _, digest) = fetch(&mut fixture, &key, Some(1_000));
    assert!(!digest, "it is not that large");
    let (state, _, digest) = fetch(&mut fixture, &key, Some(100));
    assert!(digest);
    assert_ne!(state, ReplicaKeyState::Present(record.clone()));
    let (state, ..) = fetch(&mut fixture, &key, None);
    assert_eq!(state, ReplicaKeyState::Present(record));
}

#[test]
fn rebuilding_replica_flags_responses_as_possibly_incomplete() {
    let mut fixture =
        Fixture::with_data_dir_announce_verdict(3, Some(DataDirCheckResult::Rejected));
    let key = fixture.find_owned_or_unowned_key(true);
    let (state, suspect, _) = fetch(&mut fixture, &key, None);
    assert_eq!((state, suspect), (ReplicaKeyState::Absent, true));
}

#[test]
fn writes_queued_behind_hung_read_do_not_starve_other_keys() {
    let mut fixture = Fixture::new(3);
    fixture.node.shared.cluster.limits.store_bytes_max = 8_000;
    let value = "v".repeat(600);
    let deliver = |fixture: &mut Fixture, key: &str| {
        let record = fixture.record_written_by_peer(key, &value);
        replicate(fixture, key, record, None)
    };
    fixture.holds_reads = true;
    fixture.hold_disk_completions();
    let verdicts = [(); 3].map(|()| deliver(&mut fixture, "hangs"));
    assert_eq!(verdicts, [None, None, Some(WriteAck::Overloaded(Limit::StoreQueueBytes))]);
    assert_eq!(fixture.drop_held_completions(), 1);
    assert_eq!(deliver(&mut fixture, "other"), Some(WriteAck::Durable));
}
