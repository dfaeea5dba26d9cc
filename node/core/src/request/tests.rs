//! How requests work, one node at a time.

#![allow(
    clippy::wildcard_enum_match_arm,
    reason = "a test looks for one kind of message"
)]

mod operators;
mod reads;
mod strong;
mod writes;

use bytes::Bytes;
use quorate_ring::NodeId;
use quorate_wire::{BucketOptions, Condition, GetRequest, Limit, Request, Response, WriteRequest};

use crate::{
    message::{
        ForwardRequest, Message, ReplicaState, RpcId, Verdict, gc::GcMessage, hint::HintMessage,
    },
    node::fixture::{Bench, address, node, record, settled},
    storage::generations::{Generations, slot_of},
    versions::tests::sample::{minter, put},
};

/// Takes the questions for a record that the node has sent, without those that only measure the
/// latency of a replica.
fn fetches(bench: &mut Bench) -> Vec<(NodeId, RpcId)> {
    bench.take(|message| match message {
        Message::Fetch { id, full_max, .. } if *full_max != Some(0) => Some(*id),
        _ => None,
    })
}

/// Takes the writes that the node has forwarded.
fn forwards(bench: &mut Bench) -> Vec<(NodeId, (RpcId, WriteRequest))> {
    bench.take(|message| match message {
        Message::Forward(ForwardRequest { id, write, .. }) => Some((*id, write.clone())),
        _ => None,
    })
}

/// Takes the hints that the node has sent, each with the replica that it is for.
fn hints(bench: &mut Bench) -> Vec<(NodeId, (RpcId, NodeId))> {
    bench.take(|message| match message {
        Message::Hint {
            id,
            body: HintMessage::Store { owner, .. },
        } => Some((*id, *owner)),
        _ => None,
    })
}

/// A node in a ring of three, with a bucket that has the name of its mode.
fn with_bucket(mode: &str) -> Bench {
    let mut bench = Bench::new(3);
    let mut catalogue = bench.node.shared.cluster.catalogue.clone();
    let options = BucketOptions {
        mode: Some(mode.parse().unwrap()),
        ..BucketOptions::default()
    };
    catalogue.create(node(2), mode, &options, 3).unwrap();
    let buckets = catalogue.to_bytes().into();
    bench.adopt(&bench.config().defining(buckets, String::new()));
    bench
}

/// The node learns that the slot of a key was collected, or the one that is so many `further`.
fn fence(bench: &mut Bench, key: &str, further: u8) {
    let body = GcMessage::Behind {
        slot: slot_of(bench.place(key).token).wrapping_add(further),
        generation: Generations::next(0, bench.config().epoch),
    };
    bench.hear(2, Message::Gc { id: RpcId(0), body });
}

fn stop_other_owners(bench: &mut Bench, key: &str) {
    let cluster = &bench.node.shared.cluster;
    let owners = cluster.owners(&address(cluster, key));
    for owner in owners.into_iter().filter(|owner| *owner != node(1)) {
        bench.stop(owner);
    }
}

fn fetched(id: RpcId, state: ReplicaState) -> Message {
    Message::Fetched {
        id,
        state,
        suspect: false,
        digest: false,
        generation: 0,
        accepted: false,
    }
}

#[test]
fn a_put_is_answered_when_w_nodes_have_it_on_disk() {
    let mut bench = Bench::new(3);
    let key = bench.key(true);
    bench.hold_disk();
    let put = bench.put(&key, |write| write.w = Some(2));
    let copies = bench.copies();
    assert_eq!(copies.len(), 2, "both other replicas get a copy at once");
    bench.durable(copies[0].0, copies[0].1);
    bench.durable(copies[0].0, copies[0].1);
    assert!(bench.reply(put).is_none(), "one node counts once");
    bench.release_disk();
    assert_eq!(bench.written(put).durable_on.len(), 2);
}

#[test]
fn a_copy_that_was_refused_does_not_count() {
    let mut bench = Bench::new(3);
    let key = bench.key(true);
    let put = bench.put(&key, |write| write.w = Some(2));
    let copies = bench.copies();
    let (from, id) = copies[0];
    let verdict = Verdict::Overloaded(Limit::StoreQueueBytes);
    bench.answer(from, Message::Replicated { id, verdict });
    assert!(bench.reply(put).is_none());
    bench.durable(copies[1].0, copies[1].1);
    assert_eq!(bench.written(put).durable_on.len(), 2);
}

#[test]
fn a_write_without_a_quorum_says_why_each_replica_is_missing() {
    let mut bench = Bench::new(3);
    let put = bench.put(&bench.key(true), |write| write.timeout_ms = 1_000);
    let (from, id) = bench.copies()[0];
    let verdict = Verdict::Overloaded(Limit::DiskFull);
    bench.answer(from, Message::Replicated { id, verdict });
    bench.pass(1_500);
    let Some(Response::Error(error)) = bench.reply(put) else {
        panic!("one copy is too few");
    };
    let says = |why| error.message.matches(why).count() == 1;
    assert!(says(": disk_full") && says(": silent"), "{}", error.message);
}

#[test]
fn a_fallback_keeps_a_hint_for_a_silent_replica() {
    let mut bench = Bench::new(5);
    let key = bench.key(true);
    let put = bench.put(&key, |write| write.w = Some(3));
    let copies = bench.copies();
    bench.durable(copies[0].0, copies[0].1);
    bench.pass(2_000);
    let (fallback, (id, owner)) = hints(&mut bench)[0];
    assert_eq!(owner, copies[1].0, "the hint is for the silent replica");
    assert!(!copies.iter().any(|(replica, _)| *replica == fallback));
    bench.durable(fallback, id);
    assert_eq!(bench.written(put).hinted, 1);
}

#[test]
fn a_fallback_is_used_again_if_its_replica_answers_after_all() {
    let mut bench = Bench::new(4);
    let put = bench.put(&bench.key(true), |write| {
        write.w = Some(3);
        write.timeout_ms = 20_000;
    });
    bench.pass(1_500);
    let (fallback, (first, slow)) = hints(&mut bench)[0];
    bench.durable(fallback, first);
    bench.durable(slow, first);
    bench.pass(5_000);
    let (to, (second, silent)) = hints(&mut bench)[0];
    assert!(to == fallback && silent != slow);
    bench.durable(fallback, first);
    assert!(bench.reply(put).is_none(), "that is the old receipt");
    bench.durable(fallback, second);
    assert_eq!(bench.written(put).durable_on.len(), 3);
}

#[test]
fn a_fallback_that_has_left_the_ring_gets_no_second_hint() {
    let mut bench = Bench::new(4);
    bench.put(&bench.key(true), |write| {
        write.w = Some(3);
        write.timeout_ms = 20_000;
    });
    bench.pass(1_500);
    let (fallback, (first, slow)) = hints(&mut bench)[0];
    bench.durable(fallback, first);
    bench.durable(slow, first);
    let others: Vec<usize> = (1..=4).filter(|other| node(*other) != fallback).collect();
    bench.adopt(&settled(&bench.config(), &others));
    bench.pass(5_000);
    assert_eq!(hints(&mut bench), []);
}

#[test]
fn a_fallback_is_asked_again_under_a_new_configuration() {
    let mut bench = Bench::new(4);
    let put = bench.put(&bench.key(true), |write| write.w = Some(2));
    bench.pass(1_500);
    assert!(!hints(&mut bench).is_empty());
    bench.adopt(&bench.config().naming(&[], String::new()));
    bench.pass(1_500);
    let (fallback, (id, _)) = hints(&mut bench)[0];
    bench.durable(fallback, id);
    assert_eq!(bench.written(put).hinted, 1);
}

#[test]
fn a_strict_write_knows_no_fallbacks() {
    let mut bench = Bench::new(5);
    let key = bench.key(true);
    let put = bench.put(&key, |write| {
        write.w = Some(3);
        write.sloppy = Some(false);
    });
    bench.copies();
    bench.pass(6_000);
    let hints = bench.take(|message| matches!(message, Message::Hint { .. }).then_some(()));
    assert!(hints.is_empty());
    assert_eq!(
        bench.code(put),
        "unknown_outcome",
        "copies are on their way"
    );
}

#[test]
fn a_write_goes_to_a_replica_and_after_a_while_to_the_next() {
    let mut bench = Bench::new(5);
    let key = bench.key(false);
    let put = bench.put(&key, |_| {});
    let first = forwards(&mut bench);
    assert_eq!(first.len(), 1);
    assert!(!first[0].1.1.retry);
    bench.pass(2_500);
    let second = forwards(&mut bench);
    let (to, (id, write)) = &second[0];
    assert_ne!(*to, first[0].0);
    assert!(write.retry, "the first replica may have applied it");
    assert_eq!(write.op_id, first[0].1.1.op_id);
    let response = Response::Written(quorate_wire::WriteReply::default());
    let answer = Message::Forwarded { id: *id, response };
    bench.answer(*to, answer);
    bench.written(put);
}

#[test]
fn a_write_on_a_damaged_record_goes_to_another_replica() {
    let mut bench = Bench::new(3);
    let key = bench.key(true);
    bench.plant(&key, Bytes::from_static(b"rotten"));
    let put = bench.put(&key, |write| write.w = Some(1));
    assert!(forwards(&mut bench).is_empty(), "a quorum may replace it");
    bench.pass(2_000);
    let handed_on = forwards(&mut bench);
    let (to, (id, write)) = &handed_on[0];
    assert!(!write.retry, "nobody has applied it");
    let response = Response::Written(quorate_wire::WriteReply::default());
    bench.answer(*to, Message::Forwarded { id: *id, response });
    bench.written(put);
    assert!(bench.copies().is_empty());
}

#[test]
fn a_read_asks_as_many_replicas_as_it_needs() {
    let mut bench = Bench::new(3);
    let key = bench.key(true);
    let alone = bench.get(&key, 1);
    assert!(bench.got(alone).siblings.is_empty(), "this node is enough");
    fetches(&mut bench);
    let two = bench.get(&key, 2);
    let asked = fetches(&mut bench);
    assert_eq!(asked.len(), 1, "this node is the other one");
    assert!(bench.reply(two).is_none());
}

#[test]
fn a_majority_read_repairs_before_it_answers() {
    let mut bench = Bench::new(3);
    let key = bench.key(true);
    let get = bench.get(&key, 2);
    let (from, id) = fetches(&mut bench)[0];
    let state = ReplicaState::Present(bench.record(&key, "newer"));
    bench.hold_disk();
    bench.answer(from, fetched(id, state));
    assert!(
        bench.reply(get).is_none(),
        "this node does not have it on disk yet"
    );
    bench.release_disk();
    assert_eq!(
        bench.got(get).siblings[0].value.as_deref(),
        Some(&b"newer"[..])
    );
}

#[test]
fn a_read_that_begins_again_does_not_count_the_repair_with_its_previous_result() {
    let mut bench = Bench::new(3);
    let key = bench.key(true);
    let get = bench.get(&key, 2);
    let (from, id) = fetches(&mut bench)[0];
    bench.hold_disk();
    bench.adopt(&settled(&bench.config(), &[1, 2, 3]));
    let first = put(None, &mut minter(9), 1, &[], Some("first"));
    let second = put(Some(&first), &mut minter(8), 2, &[], Some("second"));
    let place = bench.place(&key);
    let state = |container| ReplicaState::Present(record(&place, container));
    bench.answer(from, fetched(id, state(first)));
    bench.release_one(); // The new ring: the read begins again.
    let (from, id) = fetches(&mut bench)[0];
    bench.answer(from, fetched(id, state(second)));
    bench.release_one(); // The first repair.
    assert!(bench.reply(get).is_none());
    bench.release_disk();
    assert_eq!(bench.got(get).siblings.len(), 2);
}

#[test]
fn an_unreadable_record_is_no_absent_key() {
    let mut bench = Bench::new(3);
    let key = bench.key(true);
    let get = bench.get(&key, 2);
    let (from, id) = fetches(&mut bench)[0];
    let damaged = fetched(id, ReplicaState::Unreadable);
    bench.answer(from, damaged);
    assert!(bench.reply(get).is_none());
    let next = fetches(&mut bench);
    assert_eq!(next.len(), 1, "another replica is asked instead");
    assert_ne!(next[0].0, from);
}

#[test]
fn a_write_replaces_what_its_context_covers_and_nothing_else() {
    let mut bench = Bench::new(1);
    let first = bench.put("cart", |write| write.w = Some(1));
    let seen = bench.written(first).context.clone();
    let blind = bench.put("cart", |write| write.w = Some(1));
    assert_eq!(bench.written(blind).siblings.len(), 2);
    let merged = bench.put("cart", |write| {
        write.w = Some(1);
        write.context = Some(seen);
    });
    assert_eq!(
        bench.written(merged).siblings.len(),
        2,
        "the blind write stays"
    );
}

#[test]
fn a_precondition_is_checked_before_the_write() {
    let mut bench = Bench::new(1);
    let absent = |write: &mut WriteRequest| {
        write.w = Some(1);
        write.condition = Condition::IfAbsent;
    };
    let first = bench.put("lock", absent);
    bench.written(first);
    let second = bench.put("lock", absent);
    assert_eq!(bench.code(second), "conflict");
}

#[test]
fn a_retry_is_applied_once() {
    let mut bench = Bench::new(1);
    let op_id = Bytes::copy_from_slice(&[7; 16]);
    let again = |write: &mut WriteRequest| {
        write.w = Some(1);
        write.op_id = op_id.clone();
    };
    let first = bench.put("cart", again);
    let dot = bench.written(first).siblings[0].dot.clone();
    let second = bench.put("cart", |write| {
        again(write);
        write.retry = true;
    });
    let siblings = &bench.written(second).siblings;
    assert_eq!(siblings.len(), 1);
    assert_eq!(siblings[0].dot, dot);
}

#[test]
fn a_retry_asks_the_other_replicas_before_it_writes() {
    let mut bench = Bench::new(3);
    bench.put("cart", |write| write.retry = true);
    assert!(!fetches(&mut bench).is_empty());
    assert!(bench.stored("cart").is_none(), "they may have applied it");
}

#[test]
fn a_retry_by_hand_is_as_old_as_its_id() {
    let mut bench = Bench::new(1);
    let now_ms = bench.now.wall_ms;
    bench.pass(60_000);
    // A UUID of version 7.
    let id = u128::from(now_ms) << 80 | 7 << 76 | 0b10 << 62;
    let again = bench.put("cart", |write| {
        write.w = Some(1);
        write.op_id = Bytes::copy_from_slice(&id.to_be_bytes());
        write.retry = true;
    });
    assert_eq!(bench.written(again).siblings[0].written_at_ms, now_ms);
}

#[test]
fn what_cannot_be_right_is_refused_at_once() {
    let mut bench = Bench::new(3);
    let long = "k".repeat(super::KEY_BYTES_MAX + 1);
    for request in [
        bench.put("", |_| {}),
        bench.put(&long, |_| {}),
        bench.put("k", |write| write.w = Some(4)),
        bench.put("k", |write| write.value = None),
        bench.put("k", |write| write.op_id = Bytes::from_static(b"short")),
        bench.put("k", |write| write.condition = Condition::IfMatch),
        bench.get("k", 0),
    ] {
        assert_eq!(bench.code(request), "invalid_argument");
    }
    let forged = bench.put("k", |write| write.context = Some(Bytes::from_static(b"x")));
    assert_eq!(bench.code(forged), "bad_context");
    let nowhere = bench.put("k", |write| write.bucket = "nowhere".to_owned());
    assert_eq!(bench.code(nowhere), "unknown_bucket");
    assert!(bench.copies().is_empty());
}

#[test]
fn background_reads_get_all_the_time_until_other_clients_come() {
    let mut bench = Bench::new(3);
    let mut share = |background| {
        bench.pass(300);
        let get = bench.ask(Request::Get(GetRequest {
            bucket: "default".to_owned(),
            key: "k".into(),
            r: Some(1),
            background,
            timeout_ms: 1_000,
            ..GetRequest::default()
        }));
        bench.got(get).share
    };
    assert_eq!([true; 5].map(&mut share), [Some(1_000); 5]);
    assert_eq!([false; 5].map(&mut share), [None; 5]);
    assert!(share(true).unwrap() <= 500);
}
