//! Tests reads: session guarantees, digest reads, damaged records, and restarts of a read.

use super::*;
use crate::{
    effect::event::Event,
    message::fetch::{Fetch, Fetched},
    model::{
        gc_epoch::GcEpoch,
        versions::{Minter, VersionSet, tests::sample::uuid},
    },
};

/// Returns a replica's answer to a read, with the given `suspect` and `digest` flags.
fn marked(id: RpcId, state: ReplicaState, suspect: bool, digest: bool) -> Message {
    Message::Fetched {
        id,
        reply: Fetched {
            state,
            suspect,
            digest,
            gc_epoch: GcEpoch::ZERO,
            accepted: false,
        },
    }
}

fn present(fixture: &Fixture, key: &str, version_set: &VersionSet) -> ReplicaState {
    ReplicaState::Present(record(&fixture.record_key(key), version_set.clone()))
}

/// Starts a read whose session has seen a version vector entry that compaction has since removed from the
/// key's version vector. With `is_damaged`, the last replica's record is damaged.
fn read_after_compaction(is_damaged: bool) -> (Fixture, u64) {
    let mut fixture = Fixture::new(3);
    let record_key = fixture.record_key("cart");
    let seen = put(None, &mut minter(9), 1, &[], Some("old")).context();
    let held = put(
        None,
        &mut Minter::new(uuid(9), 20_001, 30_001),
        2,
        &[],
        Some("new"),
    );
    fixture.plant("cart", record(&record_key, held.clone()));
    let cluster = &fixture.node.shared.cluster;
    let seen = cluster.context_key.seal(cluster.id, &record_key, &seen);
    let get = fixture.ask(Request::Get(GetRequest {
        bucket: "default".to_owned(),
        key: "cart".into(),
        r: Some(1),
        seen: vec![seen],
        timeout_ms: 5_000,
        ..GetRequest::default()
    }));
    for (from, id) in fetches(&mut fixture) {
        let state = if is_damaged && from == node(3) {
            ReplicaState::Unreadable
        } else {
            present(&fixture, "cart", &held)
        };
        fixture.answer(from, fetched(id, state));
    }
    (fixture, get)
}

#[test]
fn a_session_goes_on_after_a_compaction_only_if_all_replicas_have_answered() {
    let (fixture, get) = read_after_compaction(false);
    assert_eq!(fixture.got(get).siblings.len(), 1);
    let (fixture, get) = read_after_compaction(true);
    assert_eq!(fixture.code(get), "stale");
}

#[test]
fn a_digest_confirms_the_local_record() {
    let mut fixture = Fixture::new(3);
    let held = put(None, &mut minter(9), 1, &[], Some("milk"));
    fixture.plant("cart", record(&fixture.record_key("cart"), held.clone()));
    let get = fixture.get("cart", 2);
    let (from, id) = fetches(&mut fixture)[0];
    let state = present(&fixture, "cart", &held.without_values());
    fixture.answer(from, marked(id, state, false, true));
    assert_eq!(
        fixture.got(get).siblings[0].value.as_deref(),
        Some(&b"milk"[..])
    );
}

#[test]
fn a_get_is_refused_while_other_gets_hold_too_many_large_records() {
    let mut fixture = Fixture::new(3);
    let large = "x".repeat(10_000).leak();
    let held = put(None, &mut minter(9), 1, &[], Some(large));
    fixture.plant("cart", record(&fixture.record_key("cart"), held.clone()));
    fixture.node.shared.cluster.limits.request_bytes_max = 1;
    // Both gets are admitted before the size of the record is known.
    fixture.holds_reads = true;
    fixture.hold_disk();
    let [first, second] = [(); 2].map(|()| fixture.get("cart", 2));
    fixture.release_disk();
    assert_eq!(fixture.code(second), "overloaded");
    let (from, id) = fetches(&mut fixture)[0];
    let state = present(&fixture, "cart", &held);
    fixture.answer(from, fetched(id, state));
    assert_eq!(fixture.got(first).siblings.len(), 1);
    assert_eq!(fixture.node.shared.load.bytes, 0);
}

#[test]
fn a_flood_of_large_gets_leaves_room_for_other_requests() {
    let mut fixture = Fixture::new(3);
    let large = "x".repeat(10_000).leak();
    let held = put(None, &mut minter(9), 1, &[], Some(large));
    fixture.plant("cart", record(&fixture.record_key("cart"), held));
    fixture.node.shared.cluster.limits.request_bytes_max = 100_000;
    let [.., refused] = [(); 20].map(|()| fixture.get("cart", 2));
    assert_eq!(fixture.code(refused), "overloaded");
    for admitted in [fixture.get("small", 2), fixture.put("small", |_| {})] {
        assert!(fixture.reply(admitted).is_none(), "it waits for replicas");
    }
}

#[test]
fn a_read_begins_again_only_if_its_own_slot_is_collected() {
    let mut fixture = Fixture::new(3);
    fixture.get("cart", 2);
    fetches(&mut fixture);
    fence(&mut fixture, "cart", 1);
    assert_eq!(fetches(&mut fixture), []);
    fence(&mut fixture, "cart", 0);
    assert_eq!(fetches(&mut fixture).len(), 1);
}

/// Delivers another node's copy of the key `cart`, or its request to read the key if `record` is None.
fn about_cart(fixture: &mut Fixture, record: Option<Bytes>) {
    let record_key = fixture.record_key("cart");
    let epoch = fixture.config().epoch;
    let id = RpcId(1);
    let key = record_key;
    let message = match record {
        Some(record) => Message::Replicate {
            id,
            epoch,
            key,
            record,
            gc_epoch: GcEpoch::ZERO,
        },
        None => Message::Fetch {
            id,
            epoch,
            request: Fetch {
                key,
                full_max: None,
                known: None,
            },
        },
    };
    fixture.hear(2, message);
}

/// Returns a node that has found its record of `cart` damaged, and the requests that its recovery has sent.
fn recovering() -> (Fixture, Vec<(NodeId, RpcId)>) {
    let mut fixture = Fixture::new(3);
    fixture.plant("cart", Bytes::from_static(b"rotten"));
    about_cart(&mut fixture, None);
    let asked = fetches(&mut fixture);
    (fixture, asked)
}

/// Returns a node whose record of `cart` is suspect because it replaced a damaged record, and that
/// record's versions.
fn suspect() -> (Fixture, VersionSet) {
    let (mut fixture, _) = recovering();
    let held = put(None, &mut minter(9), 1, &[], Some("milk"));
    let copy = record(&fixture.record_key("cart"), held.clone());
    about_cart(&mut fixture, Some(copy));
    fetches(&mut fixture);
    (fixture, held)
}

#[test]
fn a_replica_that_is_being_rebuilt_and_has_nothing_does_not_end_a_recovery() {
    let (mut fixture, asked) = recovering();
    let state = ReplicaState::Present(fixture.record("cart", "old"));
    fixture.answer(asked[0].0, fetched(asked[0].1, state));
    fixture.answer(
        asked[1].0,
        marked(asked[1].1, ReplicaState::Absent, true, false),
    );
    assert_eq!(fixture.raw("cart"), Some(Bytes::from_static(b"rotten")));
}

#[test]
fn a_suspect_record_is_marked_and_sent_with_its_values() {
    let (fixture, _) = suspect();
    let key = fixture.record_key("cart");
    let held = crate::replica::Held::decode(&key, &fixture.raw("cart").unwrap());
    let omissions = crate::replica::Omissions {
        full_max: Some(0),
        known: None,
    };
    let answer =
        fixture
            .node
            .shared
            .replica
            .build_read_reply(RpcId(1), &key, &held, omissions, false);
    assert!(matches!(answer, Message::Fetched { reply, .. } if reply.suspect && !reply.digest));
}

#[test]
fn a_read_of_one_other_replica_does_not_clear_a_suspect_record() {
    let (mut fixture, held) = suspect();
    let get = fixture.get("cart", 1);
    let (from, id) = fetches(&mut fixture)[0];
    fixture.answer(from, fetched(id, present(&fixture, "cart", &held)));
    fixture.got(get);
    assert!(fixture.stored("cart").unwrap().suspect);
}

#[test]
fn a_read_of_all_other_replicas_repairs_a_suspect_record_once() {
    let (mut fixture, held) = suspect();
    let newer = put(Some(&held), &mut minter(8), 2, &[], Some("eggs"));
    fixture.get("cart", 2);
    for (from, id) in fetches(&mut fixture) {
        fixture.answer(from, fetched(id, present(&fixture, "cart", &newer)));
    }
    let is_repair = |event: &&Event| matches!(event, Event::ReadRepair { .. });
    assert_eq!(fixture.events.iter().filter(is_repair).count(), 1);
    assert!(!fixture.stored("cart").unwrap().suspect);
}

#[test]
fn a_read_repairs_the_replica_that_is_behind() {
    let mut fixture = Fixture::new(3);
    fixture.plant("cart", fixture.record("cart", "milk"));
    fixture.get("cart", 2);
    let (from, id) = fetches(&mut fixture)[0];
    fixture.answer(from, fetched(id, ReplicaState::Absent));
    assert_eq!(fixture.copies()[0].0, from);
}

/// Starts a majority read of a key that only this node has. The second replica's disk is full.
fn read_with_full_replica(fixture: &mut Fixture, pr: u8) -> u64 {
    fixture.plant("cart", fixture.record("cart", "milk"));
    let get = fixture.ask(Request::Get(GetRequest {
        bucket: "default".to_owned(),
        key: "cart".into(),
        pr: Some(pr),
        timeout_ms: 5_000,
        ..GetRequest::default()
    }));
    let (from, id) = fetches(fixture)[0];
    fixture.answer(from, fetched(id, ReplicaState::Absent));
    let (from, id) = fixture.copies()[0];
    let verdict = Verdict::Overloaded(Limit::DiskFull);
    fixture.answer(from, Message::Replicated { id, verdict });
    get
}

#[test]
fn a_full_replica_counts_as_a_fallback_only_as_a_last_resort() {
    let mut fixture = Fixture::new(3);
    let get = read_with_full_replica(&mut fixture, 0);
    assert!(
        fixture.reply(get).is_none(),
        "the third replica may have room"
    );

    let mut fixture = Fixture::new(3);
    fixture.stop(node(3));
    let get = read_with_full_replica(&mut fixture, 1);
    let got = fixture.got(get);
    assert_eq!((got.siblings.len(), got.answered, got.fallbacks), (1, 2, 1));

    let get = read_with_full_replica(&mut fixture, 2);
    fixture.pass(5_000);
    assert_eq!(fixture.code(get), "unavailable");
}

#[test]
fn a_node_that_is_being_rebuilt_does_not_answer_a_read_of_one_copy_alone() {
    let mut fixture = Fixture::new(3);
    fixture.adopt(&fixture.config().suspending(&[node(1)], String::new()));
    fixture.pass(1_000);
    assert!(fixture.may_acknowledge(), "it takes new writes");
    let get = fixture.get("cart", 1);
    assert!(fixture.reply(get).is_none());
}

#[test]
fn a_slow_local_disk_is_not_asked_again() {
    let mut fixture = Fixture::new(1);
    fixture.node.shared.cluster.limits.key_queue_max = 1;
    fixture.holds_reads = true;
    fixture.hold_disk();
    let get = fixture.get("cart", 1);
    fixture.pass(3_000);
    assert!(
        fixture.reply(get).is_none(),
        "a second job would be refused"
    );
    fixture.release_disk();
    fixture.got(get);
}

#[test]
fn a_slow_fallback_does_not_change_when_reads_of_its_own_keys_are_hedged() {
    let mut fixture = Fixture::new(5);
    let key = fixture.key(true);
    let cluster = &fixture.node.shared.cluster;
    let fallback = cluster.fallbacks_for(&record_key(cluster, &key), node(1))[0];
    stop_other_owners(&mut fixture, &key);
    let usual = |fixture: &Fixture| {
        let shared = &fixture.node.shared;
        shared.peers.tail_latency(fallback, &shared.cluster.limits)
    };
    let before = usual(&fixture);
    let get = fixture.get(&key, 2);
    fixture.pass(500);
    assert!(fixture.reply(get).is_none(), "it waits for the fallback");
    assert_eq!(usual(&fixture), before);
}

#[test]
fn a_replica_with_an_old_gc_epoch_is_soon_asked_again_although_another_is_asked_too() {
    let mut fixture = Fixture::new(3);
    fence(&mut fixture, "cart", 0);
    let get = fixture.get("cart", 2);
    let (outdated, id) = fetches(&mut fixture)[0];
    let mut answer = fetched(id, ReplicaState::Absent);
    fixture.answer(outdated, answer.clone());
    fixture.pass(6);
    assert!(fixture.reply(get).is_none());
    let asked = fetches(&mut fixture);
    assert_eq!(asked.len(), 2, "each peer is asked once");
    assert!(asked.contains(&(outdated, id)));
    if let Message::Fetched { reply, .. } = &mut answer {
        reply.gc_epoch = GcEpoch::ZERO.next(fixture.config().epoch);
    }
    fixture.answer(outdated, answer);
    assert!(matches!(fixture.reply(get), Some(Response::Got(_))));
}
