//! Reads: sessions, digests, damaged records, and when a read begins again.

use super::*;
use crate::{
    runtime::event::Event,
    versions::{Container, Minter, tests::sample::uuid},
};

/// A replica's answer with these marks.
fn marked(id: RpcId, state: ReplicaState, suspect: bool, digest: bool) -> Message {
    Message::Fetched {
        id,
        state,
        suspect,
        digest,
        generation: 0,
        accepted: false,
    }
}

fn present(bench: &Bench, key: &str, container: &Container) -> ReplicaState {
    ReplicaState::Present(record(&bench.place(key), container.clone()))
}

/// A reader has seen an epoch that the clock has lost by compaction. The last replica may be damaged.
fn read_after_compaction(is_damaged: bool) -> (Bench, u64) {
    let mut bench = Bench::new(3);
    let place = bench.place("cart");
    let seen = put(None, &mut minter(9), 1, &[], Some("old")).context();
    let held = put(
        None,
        &mut Minter::new(uuid(9), 20_001, 30_001),
        2,
        &[],
        Some("new"),
    );
    bench.plant("cart", record(&place, held.clone()));
    let cluster = &bench.node.shared.cluster;
    let seen = cluster.context_key.seal(cluster.id, &place, &seen);
    let get = bench.ask(Request::Get(GetRequest {
        bucket: "default".to_owned(),
        key: "cart".into(),
        r: Some(1),
        seen: vec![seen],
        timeout_ms: 5_000,
        ..GetRequest::default()
    }));
    for (from, id) in fetches(&mut bench) {
        let state = if is_damaged && from == node(3) {
            ReplicaState::Unreadable
        } else {
            present(&bench, "cart", &held)
        };
        bench.answer(from, fetched(id, state));
    }
    (bench, get)
}

#[test]
fn a_session_goes_on_after_a_compaction_only_if_all_replicas_have_answered() {
    let (bench, get) = read_after_compaction(false);
    assert_eq!(bench.got(get).siblings.len(), 1);
    let (bench, get) = read_after_compaction(true);
    assert_eq!(bench.code(get), "stale");
}

#[test]
fn a_digest_confirms_the_local_record() {
    let mut bench = Bench::new(3);
    let held = put(None, &mut minter(9), 1, &[], Some("milk"));
    bench.plant("cart", record(&bench.place("cart"), held.clone()));
    let get = bench.get("cart", 2);
    let (from, id) = fetches(&mut bench)[0];
    let state = present(&bench, "cart", &held.without_values());
    bench.answer(from, marked(id, state, false, true));
    assert_eq!(
        bench.got(get).siblings[0].value.as_deref(),
        Some(&b"milk"[..])
    );
}

#[test]
fn a_read_begins_again_only_if_its_own_slot_is_collected() {
    let mut bench = Bench::new(3);
    bench.get("cart", 2);
    fetches(&mut bench);
    fence(&mut bench, "cart", 1);
    assert_eq!(fetches(&mut bench), []);
    fence(&mut bench, "cart", 0);
    assert_eq!(fetches(&mut bench).len(), 1);
}

/// Another node sends a message about the key `cart`.
fn about_cart(bench: &mut Bench, record: Option<Bytes>) {
    let (place, epoch) = (bench.place("cart"), bench.config().epoch);
    let (id, key) = (RpcId(1), place);
    let message = match record {
        Some(record) => Message::Replicate {
            id,
            epoch,
            key,
            record,
            generation: 0,
        },
        None => Message::Fetch {
            id,
            epoch,
            key,
            full_max: None,
        },
    };
    bench.hear(2, message);
}

/// A node that has found its record of `cart` damaged, and the questions of its recovery.
fn recovering() -> (Bench, Vec<(NodeId, RpcId)>) {
    let mut bench = Bench::new(3);
    bench.plant("cart", Bytes::from_static(b"rotten"));
    about_cart(&mut bench, None);
    let asked = fetches(&mut bench);
    (bench, asked)
}

/// A node whose record of `cart` was written over a damaged one, and that state.
fn suspect() -> (Bench, Container) {
    let (mut bench, _) = recovering();
    let held = put(None, &mut minter(9), 1, &[], Some("milk"));
    let copy = record(&bench.place("cart"), held.clone());
    about_cart(&mut bench, Some(copy));
    fetches(&mut bench);
    (bench, held)
}

#[test]
fn a_replica_that_is_being_rebuilt_and_has_nothing_does_not_end_a_recovery() {
    let (mut bench, asked) = recovering();
    let state = ReplicaState::Present(bench.record("cart", "old"));
    bench.answer(asked[0].0, fetched(asked[0].1, state));
    bench.answer(
        asked[1].0,
        marked(asked[1].1, ReplicaState::Absent, true, false),
    );
    assert_eq!(bench.raw("cart"), Some(Bytes::from_static(b"rotten")));
}

#[test]
fn a_read_of_one_other_replica_does_not_clear_a_suspect_record() {
    let (mut bench, held) = suspect();
    let get = bench.get("cart", 1);
    let (from, id) = fetches(&mut bench)[0];
    bench.answer(from, fetched(id, present(&bench, "cart", &held)));
    bench.got(get);
    assert!(bench.stored("cart").unwrap().suspect);
}

#[test]
fn a_read_of_all_other_replicas_repairs_a_suspect_record_once() {
    let (mut bench, held) = suspect();
    let newer = put(Some(&held), &mut minter(8), 2, &[], Some("eggs"));
    bench.get("cart", 2);
    for (from, id) in fetches(&mut bench) {
        bench.answer(from, fetched(id, present(&bench, "cart", &newer)));
    }
    let is_repair = |event: &&Event| matches!(event, Event::ReadRepair { .. });
    assert_eq!(bench.events.iter().filter(is_repair).count(), 1);
    assert!(!bench.stored("cart").unwrap().suspect);
}

#[test]
fn a_read_repairs_the_replica_that_is_behind() {
    let mut bench = Bench::new(3);
    bench.plant("cart", bench.record("cart", "milk"));
    bench.get("cart", 2);
    let (from, id) = fetches(&mut bench)[0];
    bench.answer(from, fetched(id, ReplicaState::Absent));
    assert_eq!(bench.copies()[0].0, from);
}

#[test]
fn a_node_that_is_being_rebuilt_does_not_answer_a_read_of_one_copy_alone() {
    let mut bench = Bench::new(3);
    bench.adopt(&bench.config().suspending(&[node(1)], String::new()));
    bench.pass(1_000);
    assert!(bench.may_acknowledge(), "it takes new writes");
    let get = bench.get("cart", 1);
    assert!(bench.reply(get).is_none());
}

#[test]
fn a_slow_local_disk_is_not_asked_again() {
    let mut bench = Bench::new(1);
    bench.node.shared.cluster.limits.key_queue_max = 1;
    bench.holds_reads = true;
    bench.hold_disk();
    let get = bench.get("cart", 1);
    bench.pass(3_000);
    assert!(bench.reply(get).is_none(), "a second job would be refused");
    bench.release_disk();
    bench.got(get);
}

#[test]
fn a_slow_fallback_does_not_change_when_reads_of_its_own_keys_are_hedged() {
    let mut bench = Bench::new(5);
    let (key, cluster) = (bench.key(true), &bench.node.shared.cluster);
    let fallback = cluster.fallbacks(&address(cluster, &key))[0];
    stop_other_owners(&mut bench, &key);
    let usual = |bench: &Bench| {
        let shared = &bench.node.shared;
        shared.peers.usual(fallback, &shared.cluster.limits)
    };
    let before = usual(&bench);
    let get = bench.get(&key, 2);
    bench.pass(500);
    assert!(bench.reply(get).is_none(), "it waits for the fallback");
    assert_eq!(usual(&bench), before);
}
