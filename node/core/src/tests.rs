//! Tests the protocols of `quorate-dynamo` and the local replica in a whole node, whose peers the tests
//! simulate. The other features have their tests beside them.

#![allow(clippy::wildcard_enum_match_arm, reason = "a test looks for one kind of message")]

mod anti_entropy;
mod derived_tables;
mod documents;
mod dropped_buckets;
mod forwarding;
mod handoff;
mod hints;
mod interruptions;
mod local_replica;
mod merkle_persistence;
mod reads;
mod replica_side;
mod size_limits;
mod slow_requests;
mod writes;

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_model::{
    gc_epoch::GcEpoch,
    storage::{Table, gc_epochs::slot_of_token},
    versions::fixtures::{dot_allocator, put},
};
use quorate_ring::MemberId;
use quorate_runtime::{
    fixtures::{encoded_record, member_id, record_key, ring_for, stable_config},
    message::{
        Message, ReplicaKeyState, RpcId, WriteAck,
        fetch_record::{Fetch, FetchReply},
        gc::GcMessage,
        hint::HintMessage,
    },
};
use quorate_wire::{BucketOptions, Condition, GetRequest, Limit, Request, Response, WriteRequest};

use crate::node::fixture::Fixture;

/// Takes the `Fetch` requests that the node has sent, except those that only measure the latency of
/// a replica.
pub(crate) fn take_fetches(fixture: &mut Fixture) -> Vec<(MemberId, RpcId)> {
    fixture.take_sent_messages(|message| match message {
        Message::Fetch { id, request: Fetch { digest_threshold, .. }, .. }
            if *digest_threshold != Some(0) =>
        {
            Some(*id)
        }
        _ => None,
    })
}

/// Makes the peers respond to each get with the node's own record. Returns the number of gets.
pub(crate) fn respond_to_fetches(fixture: &mut Fixture) -> usize {
    let mut gets = BTreeSet::new();
    loop {
        let fetches = fixture.take_sent_messages(|message| match message {
            Message::Fetch { id, request, .. } if request.digest_threshold != Some(0) => {
                Some((*id, request.key.store_key()))
            }
            _ => None,
        });
        if fetches.is_empty() {
            return gets.len();
        }
        for (from, (id, store_key)) in fetches {
            let stored = fixture
                .table_contents(Table::Objects)
                .into_iter()
                .find(|(key, _)| *key == store_key);
            let state = stored
                .map_or(ReplicaKeyState::Absent, |(_, record)| ReplicaKeyState::Present(record));
            fixture.receive_from(from, fetch_reply(id, state));
            gets.insert(id);
        }
    }
}

/// Takes the writes that the node has forwarded.
pub(crate) fn take_forwards(fixture: &mut Fixture) -> Vec<(MemberId, (RpcId, WriteRequest))> {
    fixture.take_sent_messages(|message| match message {
        Message::Forward(forward) => Some((forward.id, forward.write.clone())),
        _ => None,
    })
}

/// Takes the hints that the node has sent, each with the replica that it is for.
pub(crate) fn take_hints(fixture: &mut Fixture) -> Vec<(MemberId, (RpcId, MemberId))> {
    fixture.take_sent_messages(|message| match message {
        Message::Hint { id, body: HintMessage::Store { owner, .. } } => Some((*id, *owner)),
        _ => None,
    })
}

/// Returns a node in a ring of three, with a bucket of this mode that is also named `mode`.
pub(crate) fn with_bucket(mode: &str) -> Fixture {
    with_options(mode, BucketOptions::default())
}

/// As [`with_bucket`], with further options for the bucket.
pub(crate) fn with_options(mode: &str, options: BucketOptions) -> Fixture {
    let mut fixture = Fixture::new(3);
    let mut catalogue = fixture.node.shared.cluster.catalogue.clone();
    let options = BucketOptions { mode: Some(mode.parse().unwrap()), ..options };
    catalogue.create(member_id(2), mode, &options, &ring_for(3)).unwrap();
    let buckets = catalogue.to_bytes().into();
    fixture.adopt_config(&fixture.config().with_buckets(buckets, String::new()));
    fixture
}

/// Tells the node that tombstones were purged in a token range (slot): the range that holds `key`,
/// or the one `further` ranges after it.
pub(crate) fn raise_gc_epoch(fixture: &mut Fixture, key: &str, further: u8) {
    let body = GcMessage::StaleGcEpoch {
        slot: slot_of_token(fixture.record_key(key).token).wrapping_add(further),
        gc_epoch: GcEpoch::ZERO.next(fixture.config().epoch),
    };
    fixture.receive(2, Message::Gc { id: RpcId(0), body });
}

pub(crate) fn stop_other_owners(fixture: &mut Fixture, key: &str) {
    let cluster = &fixture.node.shared.cluster;
    let owners = cluster.owners(&record_key(cluster, key));
    for owner in owners.into_iter().filter(|owner| *owner != member_id(1)) {
        fixture.stop_peer(owner);
    }
}

pub(crate) fn fetch_reply(id: RpcId, state: ReplicaKeyState) -> Message {
    Message::Fetched {
        id,
        reply: FetchReply {
            state,
            suspect: false,
            digest: false,
            gc_epoch: GcEpoch::ZERO,
            accepted: false,
        },
    }
}

#[test]
fn put_succeeds_after_w_durable_acks() {
    let mut fixture = Fixture::new(3);
    let key = fixture.find_owned_or_unowned_key(true);
    fixture.hold_disk_completions();
    let put = fixture.put(&key, |write| write.w = Some(2));
    let copies = fixture.take_replicate_messages();
    assert_eq!(copies.len(), 2, "both other replicas get a copy immediately");
    fixture.ack_durable(copies[0].0, copies[0].1);
    fixture.ack_durable(copies[0].0, copies[0].1);
    assert!(fixture.reply_for(put).is_none(), "one node counts once");
    fixture.release_disk_completions();
    assert_eq!(fixture.expect_written(put).durable_on.len(), 2);
}

#[test]
fn replica_rejection_does_not_count_towards_w() {
    let mut fixture = Fixture::new(3);
    let key = fixture.find_owned_or_unowned_key(true);
    let put = fixture.put(&key, |write| write.w = Some(2));
    let copies = fixture.take_replicate_messages();
    let (from, id) = copies[0];
    let verdict = WriteAck::Overloaded(Limit::StoreQueueBytes);
    fixture.receive_from(from, Message::Replicated { id, verdict });
    assert!(fixture.reply_for(put).is_none());
    fixture.ack_durable(copies[1].0, copies[1].1);
    assert_eq!(fixture.expect_written(put).durable_on.len(), 2);
}

#[test]
fn write_quorum_error_gives_reason_per_replica() {
    let mut fixture = Fixture::new(3);
    let put = fixture.put(&fixture.find_owned_or_unowned_key(true), |write| {
        write.timeout_ms = 1_000;
    });
    let (from, id) = fixture.take_replicate_messages()[0];
    let verdict = WriteAck::Overloaded(Limit::DiskFull);
    fixture.receive_from(from, Message::Replicated { id, verdict });
    fixture.advance_ms(1_500);
    let Some(Response::Error(error)) = fixture.reply_for(put) else {
        panic!("one copy is too few");
    };
    let mentions = |why| error.message.matches(why).count() == 1;
    assert!(mentions(": disk_full") && mentions(": no response"), "{}", error.message);
}

#[test]
fn fallback_stores_hint_for_unresponsive_replica() {
    let mut fixture = Fixture::new(5);
    let key = fixture.find_owned_or_unowned_key(true);
    let put = fixture.put(&key, |write| write.w = Some(3));
    let copies = fixture.take_replicate_messages();
    fixture.ack_durable(copies[0].0, copies[0].1);
    fixture.advance_ms(2_000);
    let (fallback, (id, owner)) = take_hints(&mut fixture)[0];
    assert_eq!(owner, copies[1].0, "the hint is for the failed replica");
    assert!(!copies.iter().any(|(replica, _)| *replica == fallback));
    fixture.ack_durable(fallback, id);
    assert_eq!(fixture.expect_written(put).hinted, 1);
}

#[test]
fn fallback_is_reused_after_slow_replica_acks() {
    let mut fixture = Fixture::new(4);
    let put = fixture.put(&fixture.find_owned_or_unowned_key(true), |write| {
        write.w = Some(3);
        write.timeout_ms = 20_000;
    });
    fixture.advance_ms(1_500);
    let (fallback, (first, slow)) = take_hints(&mut fixture)[0];
    fixture.ack_durable(fallback, first);
    fixture.ack_durable(slow, first);
    fixture.advance_ms(5_000);
    let (to, (second, unresponsive)) = take_hints(&mut fixture)[0];
    assert!(to == fallback && unresponsive != slow);
    fixture.ack_durable(fallback, first);
    assert!(fixture.reply_for(put).is_none(), "the old ack is ignored");
    fixture.ack_durable(fallback, second);
    assert_eq!(fixture.expect_written(put).durable_on.len(), 3);
}

#[test]
fn departed_fallback_gets_no_second_hint() {
    let mut fixture = Fixture::new(4);
    fixture.put(&fixture.find_owned_or_unowned_key(true), |write| {
        write.w = Some(3);
        write.timeout_ms = 20_000;
    });
    fixture.advance_ms(1_500);
    let (fallback, (first, slow)) = take_hints(&mut fixture)[0];
    fixture.ack_durable(fallback, first);
    fixture.ack_durable(slow, first);
    let others: Vec<usize> = (1..=4).filter(|other| member_id(*other) != fallback).collect();
    fixture.adopt_config(&stable_config(&fixture.config(), &others));
    fixture.advance_ms(5_000);
    assert_eq!(take_hints(&mut fixture), []);
}

#[test]
fn put_resends_unacked_hint_across_config_change() {
    let mut fixture = Fixture::new(4);
    let put = fixture.put(&fixture.find_owned_or_unowned_key(true), |write| {
        write.w = Some(2);
    });
    fixture.advance_ms(1_500);
    assert!(!take_hints(&mut fixture).is_empty());
    fixture.adopt_config(&fixture.config().with_data_dir_ids(&[], String::new()));
    fixture.advance_ms(1_500);
    let (fallback, (id, _)) = take_hints(&mut fixture)[0];
    fixture.ack_durable(fallback, id);
    assert_eq!(fixture.expect_written(put).hinted, 1);
}

#[test]
fn strict_write_uses_no_fallbacks() {
    let mut fixture = Fixture::new(5);
    let key = fixture.find_owned_or_unowned_key(true);
    let put = fixture.put(&key, |write| {
        write.w = Some(3);
        write.sloppy = Some(false);
    });
    fixture.take_replicate_messages();
    fixture.advance_ms(6_000);
    let hints =
        fixture.take_sent_messages(|message| matches!(message, Message::Hint { .. }).then_some(()));
    assert!(hints.is_empty());
    assert_eq!(fixture.error_code(put), "unknown_outcome", "copies are on their way");
}

#[test]
fn forwarded_write_tries_next_replica_after_timeout() {
    let mut fixture = Fixture::new(5);
    let key = fixture.find_owned_or_unowned_key(false);
    let put = fixture.put(&key, |_| {});
    let first = take_forwards(&mut fixture);
    assert_eq!(first.len(), 1);
    assert!(!first[0].1.1.retry);
    fixture.advance_ms(2_500);
    let second = take_forwards(&mut fixture);
    let (to, (id, write)) = &second[0];
    assert_ne!(*to, first[0].0);
    assert!(write.retry, "the first replica may have applied it");
    assert_eq!(write.op_id, first[0].1.1.op_id);
    let response = Response::Written(quorate_wire::WriteReply::default());
    let message = Message::Forwarded { id: *id, response: response.into() };
    fixture.receive_from(*to, message);
    fixture.expect_written(put);
}

#[test]
fn write_to_corrupt_record_is_forwarded() {
    let mut fixture = Fixture::new(3);
    let key = fixture.find_owned_or_unowned_key(true);
    fixture.store_raw_record(&key, Bytes::from_static(b"rotten"));
    let put = fixture.put(&key, |write| write.w = Some(1));
    assert!(take_forwards(&mut fixture).is_empty(), "a quorum may replace it");
    fixture.advance_ms(2_000);
    let forwarded = take_forwards(&mut fixture);
    let (to, (id, write)) = &forwarded[0];
    assert!(!write.retry, "nobody has applied it");
    let response = Response::Written(quorate_wire::WriteReply::default());
    fixture.receive_from(*to, Message::Forwarded { id: *id, response: response.into() });
    fixture.expect_written(put);
    assert!(fixture.take_replicate_messages().is_empty());
}

#[test]
fn get_response_includes_n_only_if_it_exceeds_default() {
    for (n, reported) in [(3, None), (5, Some(5))] {
        let mut fixture = Fixture::new(3);
        let options = BucketOptions { n: Some(n), ..BucketOptions::default() };
        let catalogue = &mut fixture.node.shared.cluster.catalogue;
        catalogue.create(member_id(2), "wide", &options, &ring_for(n)).unwrap();
        let get = fixture.request(Request::Get(GetRequest {
            bucket: "wide".to_owned(),
            key: "k".into(),
            r: Some(1),
            timeout_ms: 1_000,
            ..Default::default()
        }));
        respond_to_fetches(&mut fixture);
        assert_eq!(fixture.expect_get_reply(get).replicas, reported);
    }
}

#[test]
fn get_contacts_only_r_replicas() {
    let mut fixture = Fixture::new(3);
    let key = fixture.find_owned_or_unowned_key(true);
    let alone = fixture.get(&key, 1);
    assert!(fixture.expect_get_reply(alone).siblings.is_empty(), "this node is enough");
    take_fetches(&mut fixture);
    let two = fixture.get(&key, 2);
    let sent = take_fetches(&mut fixture);
    assert_eq!(sent.len(), 1, "the second read is local");
    assert!(fixture.reply_for(two).is_none());
}

#[test]
fn majority_read_repairs_before_responding() {
    let mut fixture = Fixture::new(3);
    let key = fixture.find_owned_or_unowned_key(true);
    let get = fixture.get(&key, 2);
    let (from, id) = take_fetches(&mut fixture)[0];
    let state = ReplicaKeyState::Present(fixture.record_written_by_peer(&key, "newer"));
    fixture.hold_disk_completions();
    fixture.receive_from(from, fetch_reply(id, state));
    assert!(fixture.reply_for(get).is_none(), "this node does not have it on disk yet");
    fixture.release_disk_completions();
    assert_eq!(fixture.expect_get_reply(get).siblings[0].value.as_deref(), Some(&b"newer"[..]));
}

#[test]
fn restarted_read_ignores_outdated_local_repair() {
    let mut fixture = Fixture::new(3);
    let key = fixture.find_owned_or_unowned_key(true);
    let get = fixture.get(&key, 2);
    let (from, id) = take_fetches(&mut fixture)[0];
    fixture.hold_disk_completions();
    fixture.adopt_config(&stable_config(&fixture.config(), &[1, 2, 3]));
    let first = put(None, &mut dot_allocator(9), 1, &[], Some("first"));
    let second = put(Some(&first), &mut dot_allocator(8), 2, &[], Some("second"));
    let record_key = fixture.record_key(&key);
    let state = |version_set| ReplicaKeyState::Present(encoded_record(&record_key, version_set));
    fixture.receive_from(from, fetch_reply(id, state(first)));
    fixture.release_one_completion(); // The new ring: the read begins again.
    let (from, id) = take_fetches(&mut fixture)[0];
    fixture.receive_from(from, fetch_reply(id, state(second)));
    fixture.release_one_completion(); // The first repair.
    assert!(fixture.reply_for(get).is_none());
    fixture.release_disk_completions();
    assert_eq!(fixture.expect_get_reply(get).siblings.len(), 2);
}

#[test]
fn unreadable_record_does_not_count_as_absent() {
    let mut fixture = Fixture::new(3);
    let key = fixture.find_owned_or_unowned_key(true);
    let get = fixture.get(&key, 2);
    let (from, id) = take_fetches(&mut fixture)[0];
    let corrupt = fetch_reply(id, ReplicaKeyState::Unreadable);
    fixture.receive_from(from, corrupt);
    assert!(fixture.reply_for(get).is_none());
    let next = take_fetches(&mut fixture);
    assert_eq!(next.len(), 1, "another replica is asked instead");
    assert_ne!(next[0].0, from);
}

#[test]
fn put_supersedes_only_versions_in_context() {
    let mut fixture = Fixture::new(1);
    let first = fixture.put("cart", |write| write.w = Some(1));
    let seen = fixture.expect_written(first).context.clone();
    let blind = fixture.put("cart", |write| write.w = Some(1));
    assert_eq!(fixture.expect_written(blind).siblings.len(), 2);
    let merged = fixture.put("cart", |write| {
        write.w = Some(1);
        write.context = Some(seen);
    });
    assert_eq!(fixture.expect_written(merged).siblings.len(), 2, "the blind write stays");
}

#[test]
fn if_absent_put_conflicts_with_existing_key() {
    let mut fixture = Fixture::new(1);
    let absent = |write: &mut WriteRequest| {
        write.w = Some(1);
        write.condition = Condition::IfAbsent;
    };
    let first = fixture.put("lock", absent);
    fixture.expect_written(first);
    let second = fixture.put("lock", absent);
    assert_eq!(fixture.error_code(second), "conflict");
}

#[test]
fn retried_put_is_applied_once() {
    let mut fixture = Fixture::new(1);
    let op_id = Bytes::copy_from_slice(&[7; 16]);
    let again = |write: &mut WriteRequest| {
        write.w = Some(1);
        write.op_id = op_id.clone();
    };
    let first = fixture.put("cart", again);
    let dot = fixture.expect_written(first).siblings[0].dot.clone();
    let second = fixture.put("cart", |write| {
        again(write);
        write.retry = true;
    });
    let siblings = &fixture.expect_written(second).siblings;
    assert_eq!(siblings.len(), 1);
    assert_eq!(siblings[0].dot, dot);
}

#[test]
fn retried_put_reads_replicas_before_applying() {
    let mut fixture = Fixture::new(3);
    fixture.put("cart", |write| write.retry = true);
    assert!(!take_fetches(&mut fixture).is_empty());
    assert!(fixture.stored_record("cart").is_none(), "they may have applied it");
}

#[test]
fn uuid_v7_op_id_does_not_set_write_time() {
    let mut fixture = Fixture::new(1);
    let now_ms = fixture.now.wall_ms;
    fixture.advance_ms(60_000);
    // Build an operation id that is a version 7 UUID with the current time.
    let id = u128::from(now_ms) << 80 | 7 << 76 | 0b10 << 62;
    let again = fixture.put("cart", |write| {
        write.w = Some(1);
        write.op_id = Bytes::copy_from_slice(&id.to_be_bytes());
        write.retry = true;
    });
    assert_eq!(fixture.expect_written(again).siblings[0].written_at_ms, now_ms + 60_000);
}

#[test]
fn invalid_requests_are_rejected_before_replication() {
    let mut fixture = Fixture::new(3);
    let long = "k".repeat(quorate_wire::record_name::KEY_BYTES_MAX + 1);
    for request in [
        fixture.put("", |_| {}),
        fixture.put(&long, |_| {}),
        fixture.put("k", |write| write.w = Some(4)),
        fixture.put("k", |write| write.value = None),
        fixture.put("k", |write| write.op_id = Bytes::from_static(b"short")),
        fixture.put("k", |write| write.condition = Condition::IfMatch),
        fixture.get("k", 0),
    ] {
        assert_eq!(fixture.error_code(request), "invalid_argument");
    }
    let forged = fixture.put("k", |write| write.context = Some(Bytes::from_static(b"x")));
    assert_eq!(fixture.error_code(forged), "bad_context");
    let nowhere = fixture.put("k", |write| write.bucket = "nowhere".to_owned());
    assert_eq!(fixture.error_code(nowhere), "unknown_bucket");
    assert!(fixture.take_replicate_messages().is_empty());
}

#[test]
fn background_reads_are_throttled_only_under_foreground_load() {
    let mut fixture = Fixture::new(3);
    let mut share = |background| {
        fixture.advance_ms(300);
        let get = fixture.request(Request::Get(GetRequest {
            bucket: "default".to_owned(),
            key: "k".into(),
            r: Some(1),
            background,
            timeout_ms: 1_000,
            ..GetRequest::default()
        }));
        fixture.expect_get_reply(get).background_share
    };
    assert_eq!([true; 5].map(&mut share), [Some(1_000); 5]);
    assert_eq!([false; 5].map(&mut share), [None; 5]);
    assert!(share(true).unwrap() <= 500);
}
