//! Tests reads: session guarantees, digest reads, corrupt records, and restarts of a read.

use quorate_model::{
    gc_epoch::GcEpoch,
    storage::gc_epochs::slot_of_token,
    versions::{DotAllocator, VersionSet, fixtures::uuid},
};
use quorate_ring::RingEpoch;
use quorate_runtime::{
    effect::observability_event::Event,
    message::{
        fetch_record::{Fetch, FetchReply},
        gc::GcMessage,
        hint::{HintMessage, StoredHints},
    },
};

use super::*;

/// Returns a replica's response to a read, with the given `suspect` and `digest` flags.
fn fetch_reply_with_flags(
    id: RpcId,
    state: ReplicaKeyState,
    suspect: bool,
    digest: bool,
) -> Message {
    Message::Fetched {
        id,
        reply: FetchReply { state, suspect, digest, gc_epoch: GcEpoch::ZERO, accepted: false },
    }
}

fn present(fixture: &Fixture, key: &str, version_set: &VersionSet) -> ReplicaKeyState {
    ReplicaKeyState::Present(encoded_record(&fixture.record_key(key), version_set.clone()))
}

/// Responds to the requests for hints that the node has sent.
fn report_no_hints(fixture: &mut Fixture) {
    let requests = fixture.take_sent_messages(|message| match message {
        Message::Hint { id, body: HintMessage::Fetch(_) } => Some(*id),
        _ => None,
    });
    for (from, id) in requests {
        let none = StoredHints { complete: true, hints: Vec::new(), gc_epoch: GcEpoch::ZERO };
        fixture.receive_from(from, Message::Hint { id, body: HintMessage::Fetched(none) });
    }
}

#[test]
fn session_read_finds_hint_that_is_delivered_during_the_search() {
    let mut fixture = Fixture::new(3);
    let written = put(None, &mut dot_allocator(9), 1, &[], Some("hinted"));
    let cluster = &fixture.node.shared.cluster;
    let key = fixture.record_key("cart");
    let seen = cluster.context_key.encode_with_mac(cluster.id, &key, &written.context());
    let get = fixture.request(Request::Get(GetRequest {
        bucket: "default".to_owned(),
        key: "cart".into(),
        r: Some(1),
        session_contexts: vec![seen],
        timeout_ms: 5_000,
        ..GetRequest::default()
    }));
    for (from, id) in take_fetches(&mut fixture) {
        fixture.receive_from(from, fetch_reply(id, ReplicaKeyState::Absent));
    }
    report_no_hints(&mut fixture);
    for (from, id) in take_fetches(&mut fixture) {
        fixture.receive_from(from, fetch_reply(id, present(&fixture, "cart", &written)));
    }
    assert_eq!(fixture.expect_get_reply(get).siblings.len(), 1);
}

/// Starts a read whose session has seen a version vector entry that compaction has since removed from the
/// key's version vector. With `is_corrupt`, the last replica's record is corrupt.
fn read_after_compaction(is_corrupt: bool) -> (Fixture, u64) {
    let mut fixture = Fixture::new(3);
    let record_key = fixture.record_key("cart");
    let seen = put(None, &mut dot_allocator(9), 1, &[], Some("old")).context();
    let stored = put(None, &mut DotAllocator::new(uuid(9), 20_001, 30_001), 2, &[], Some("new"));
    fixture.store_raw_record("cart", encoded_record(&record_key, stored.clone()));
    let cluster = &fixture.node.shared.cluster;
    let seen = cluster.context_key.encode_with_mac(cluster.id, &record_key, &seen);
    let get = fixture.request(Request::Get(GetRequest {
        bucket: "default".to_owned(),
        key: "cart".into(),
        r: Some(1),
        session_contexts: vec![seen],
        timeout_ms: 5_000,
        ..GetRequest::default()
    }));
    let respond = |fixture: &mut Fixture| {
        for (from, id) in take_fetches(fixture) {
            let state = if is_corrupt && from == member_id(3) {
                ReplicaKeyState::Unreadable
            } else {
                present(fixture, "cart", &stored)
            };
            fixture.receive_from(from, fetch_reply(id, state));
        }
    };
    respond(&mut fixture);
    report_no_hints(&mut fixture);
    respond(&mut fixture);
    (fixture, get)
}

#[test]
fn session_read_after_vector_compaction_needs_all_replicas() {
    let (fixture, get) = read_after_compaction(false);
    assert_eq!(fixture.expect_get_reply(get).siblings.len(), 1);
    let (fixture, get) = read_after_compaction(true);
    assert_eq!(fixture.error_code(get), "stale");
}

#[test]
fn matching_digest_counts_towards_read_quorum() {
    let mut fixture = Fixture::new(3);
    let stored = put(None, &mut dot_allocator(9), 1, &[], Some("milk"));
    fixture.store_raw_record("cart", encoded_record(&fixture.record_key("cart"), stored.clone()));
    let get = fixture.get("cart", 2);
    let (from, id) = take_fetches(&mut fixture)[0];
    let state = present(&fixture, "cart", &stored.without_values());
    fixture.receive_from(from, fetch_reply_with_flags(id, state, false, true));
    assert_eq!(fixture.expect_get_reply(get).siblings[0].value.as_deref(), Some(&b"milk"[..]));
}

#[test]
fn get_is_rejected_while_large_records_exhaust_memory_limit() {
    let mut fixture = Fixture::new(3);
    let large = "x".repeat(10_000).leak();
    let stored = put(None, &mut dot_allocator(9), 1, &[], Some(large));
    fixture.store_raw_record("cart", encoded_record(&fixture.record_key("cart"), stored.clone()));
    fixture.node.shared.cluster.limits.request_bytes_max = 1;
    // Both gets are admitted before the size of the record is known.
    fixture.holds_reads = true;
    fixture.hold_disk_completions();
    let [first, second] = [(); 2].map(|()| fixture.get("cart", 2));
    fixture.release_disk_completions();
    assert_eq!(fixture.error_code(second), "overloaded");
    let (from, id) = take_fetches(&mut fixture)[0];
    let state = present(&fixture, "cart", &stored);
    fixture.receive_from(from, fetch_reply(id, state));
    assert_eq!(fixture.expect_get_reply(first).siblings.len(), 1);
    assert_eq!(fixture.node.shared.load.bytes, 0);
}

#[test]
fn replies_count_against_memory_limit_until_server_takes_them() {
    let mut fixture = Fixture::new(1);
    let stored = put(None, &mut dot_allocator(9), 1, &[], Some("x".repeat(10_000).leak()));
    fixture.store_raw_record("cart", encoded_record(&fixture.record_key("cart"), stored));
    fixture.node.shared.cluster.limits.request_bytes_max = 1;
    // One read of the disk completes both gets.
    fixture.holds_reads = true;
    fixture.hold_disk_completions();
    let [first, second] = [(); 2].map(|()| fixture.get("cart", 1));
    fixture.release_disk_completions();
    assert_eq!(fixture.expect_get_reply(first).siblings.len(), 1);
    assert_eq!(fixture.error_code(second), "overloaded");
    let later = fixture.get("cart", 1);
    assert_eq!(fixture.expect_get_reply(later).siblings.len(), 1);
}

#[test]
fn large_get_flood_does_not_block_small_requests() {
    let mut fixture = Fixture::new(3);
    let large = "x".repeat(10_000).leak();
    let stored = put(None, &mut dot_allocator(9), 1, &[], Some(large));
    fixture.store_raw_record("cart", encoded_record(&fixture.record_key("cart"), stored));
    fixture.node.shared.cluster.limits.request_bytes_max = 100_000;
    let [.., rejected] = [(); 20].map(|()| fixture.get("cart", 2));
    assert_eq!(fixture.error_code(rejected), "overloaded");
    for admitted in [fixture.get("small", 2), fixture.put("small", |_| {})] {
        assert!(fixture.reply_for(admitted).is_none(), "it waits for replicas");
    }
}

#[test]
fn read_restarts_only_after_gc_in_its_key_range() {
    let mut fixture = Fixture::new(3);
    fixture.get("cart", 2);
    take_fetches(&mut fixture);
    raise_gc_epoch(&mut fixture, "cart", 1);
    assert_eq!(take_fetches(&mut fixture), []);
    raise_gc_epoch(&mut fixture, "cart", 0);
    assert_eq!(take_fetches(&mut fixture).len(), 1);
}

/// Delivers another node's copy of the key `cart`, or its request to read the key if `record` is None.
fn replicate_or_fetch(fixture: &mut Fixture, record: Option<Bytes>) {
    let record_key = fixture.record_key("cart");
    let epoch = fixture.config().epoch;
    let id = RpcId(1);
    let key = record_key;
    let message = match record {
        Some(record) => {
            Message::Replicate { id, epoch, key, record, gc_epoch: GcEpoch::ZERO, overwrite: None }
        }
        None => Message::Fetch {
            id,
            epoch,
            request: Fetch { key, digest_threshold: None, cached_hash: None },
        },
    };
    fixture.receive(2, message);
}

/// Returns a node that has found its record of `cart` corrupt, and the requests that its recovery has sent.
fn start_recovery() -> (Fixture, Vec<(MemberId, RpcId)>) {
    let mut fixture = Fixture::new(3);
    fixture.store_raw_record("cart", Bytes::from_static(b"rotten"));
    replicate_or_fetch(&mut fixture, None);
    let sent = take_fetches(&mut fixture);
    (fixture, sent)
}

/// Returns a node whose record of `cart` is suspect because it replaced a corrupt record, and that
/// record's versions.
fn with_suspect_record() -> (Fixture, VersionSet) {
    let (mut fixture, _) = start_recovery();
    let stored = put(None, &mut dot_allocator(9), 1, &[], Some("milk"));
    let copy = encoded_record(&fixture.record_key("cart"), stored.clone());
    replicate_or_fetch(&mut fixture, Some(copy));
    take_fetches(&mut fixture);
    (fixture, stored)
}

#[test]
fn recovery_does_not_count_empty_rebuilding_replica() {
    let (mut fixture, sent) = start_recovery();
    let state = ReplicaKeyState::Present(fixture.record_written_by_peer("cart", "old"));
    fixture.receive_from(sent[0].0, fetch_reply(sent[0].1, state));
    fixture.receive_from(
        sent[1].0,
        fetch_reply_with_flags(sent[1].1, ReplicaKeyState::Absent, true, false),
    );
    assert_eq!(fixture.read_raw_record("cart"), Some(Bytes::from_static(b"rotten")));
}

#[test]
fn possibly_incomplete_record_is_flagged_and_never_sent_as_digest() {
    let (fixture, _) = with_suspect_record();
    let key = fixture.record_key("cart");
    let stored = quorate_runtime::replica::LocalRecord::decode(
        &key,
        &fixture.read_raw_record("cart").unwrap(),
    );
    let omissions =
        quorate_runtime::replica::ReadReplyOptions { digest_threshold: Some(0), cached_hash: None };
    let response =
        fixture.node.shared.replica.build_read_reply(RpcId(1), &key, &stored, omissions, false);
    assert!(matches!(response, Message::Fetched { reply, .. } if reply.suspect && !reply.digest));
}

#[test]
fn record_stays_flagged_as_incomplete_after_read_of_only_one_other_replica() {
    let (mut fixture, stored) = with_suspect_record();
    let get = fixture.get("cart", 1);
    let (from, id) = take_fetches(&mut fixture)[0];
    fixture.receive_from(from, fetch_reply(id, present(&fixture, "cart", &stored)));
    fixture.expect_get_reply(get);
    assert!(fixture.stored_record("cart").unwrap().suspect);
}

#[test]
fn possibly_incomplete_record_is_repaired_once_after_read_of_all_replicas() {
    let (mut fixture, stored) = with_suspect_record();
    let newer = put(Some(&stored), &mut dot_allocator(8), 2, &[], Some("eggs"));
    fixture.get("cart", 2);
    for (from, id) in take_fetches(&mut fixture) {
        fixture.receive_from(from, fetch_reply(id, present(&fixture, "cart", &newer)));
    }
    let is_repair = |event: &&Event| matches!(event, Event::ReadRepair { .. });
    assert_eq!(fixture.events.iter().filter(is_repair).count(), 1);
    assert!(!fixture.stored_record("cart").unwrap().suspect);
}

#[test]
fn read_repairs_stale_replica() {
    let mut fixture = Fixture::new(3);
    fixture.store_raw_record("cart", fixture.record_written_by_peer("cart", "milk"));
    fixture.get("cart", 2);
    let (from, id) = take_fetches(&mut fixture)[0];
    fixture.receive_from(from, fetch_reply(id, ReplicaKeyState::Absent));
    assert_eq!(fixture.take_replicate_messages()[0].0, from);
}

/// Starts a majority read of a key that only this node has, which then waits for the second replica's repair.
fn read_with_stale_replica(fixture: &mut Fixture, pr: u8) -> u64 {
    fixture.store_raw_record("cart", fixture.record_written_by_peer("cart", "milk"));
    let get = fixture.request(Request::Get(GetRequest {
        bucket: "default".to_owned(),
        key: "cart".into(),
        pr: Some(pr),
        timeout_ms: 5_000,
        ..GetRequest::default()
    }));
    let (from, id) = take_fetches(fixture)[0];
    fixture.receive_from(from, fetch_reply(id, ReplicaKeyState::Absent));
    get
}

#[test]
fn read_accepts_long_overdue_acknowledgement_of_its_repair() {
    let mut fixture = Fixture::new(3);
    fixture.stop_peer(member_id(3));
    let get = read_with_stale_replica(&mut fixture, 2);
    let (from, id) = fixture.take_replicate_messages()[0];
    fixture.advance_ms(4_500);
    let resent = fixture.take_replicate_messages();
    assert!(resent.iter().any(|(_, newer)| *newer != id), "the first repair has timed out");
    fixture.receive_from(from, Message::Replicated { id, verdict: WriteAck::Durable });
    assert_eq!(fixture.expect_get_reply(get).siblings.len(), 1);
}

/// Like [`read_with_stale_replica`], but the second replica rejects the repair because its disk is full.
fn read_with_full_replica(fixture: &mut Fixture, pr: u8) -> u64 {
    let get = read_with_stale_replica(fixture, pr);
    let (from, id) = fixture.take_replicate_messages()[0];
    let verdict = WriteAck::Overloaded(Limit::DiskFull);
    fixture.receive_from(from, Message::Replicated { id, verdict });
    get
}

#[test]
fn replica_out_of_space_counts_as_fallback_only_as_last_resort() {
    let mut fixture = Fixture::new(3);
    let get = read_with_full_replica(&mut fixture, 0);
    assert!(fixture.reply_for(get).is_none(), "the third replica may have room");

    let mut fixture = Fixture::new(3);
    fixture.stop_peer(member_id(3));
    let get = read_with_full_replica(&mut fixture, 1);
    let got = fixture.expect_get_reply(get);
    assert_eq!((got.siblings.len(), got.responded, got.fallbacks), (1, 2, 1));

    let get = read_with_full_replica(&mut fixture, 2);
    fixture.advance_ms(5_000);
    assert_eq!(fixture.error_code(get), "unavailable");
}

#[test]
fn replica_with_overdue_repair_counts_as_fallback_only_while_another_is_unreachable() {
    let mut fixture = Fixture::new(3);
    let get = read_with_stale_replica(&mut fixture, 0);
    fixture.advance_ms(5_000);
    assert_eq!(fixture.error_code(get), "unavailable");

    let mut fixture = Fixture::new(3);
    fixture.stop_peer(member_id(3));
    let get = read_with_stale_replica(&mut fixture, 1);
    fixture.advance_ms(900);
    assert!(fixture.reply_for(get).is_none(), "the repair may succeed");
    fixture.advance_ms(200);
    let got = fixture.expect_get_reply(get);
    assert_eq!((got.siblings.len(), got.responded, got.fallbacks), (1, 2, 1));

    let get = read_with_stale_replica(&mut fixture, 2);
    fixture.advance_ms(5_000);
    assert_eq!(fixture.error_code(get), "unavailable");
}

#[test]
fn read_of_deleted_key_keeps_waiting_if_all_repairs_are_overdue() {
    let mut fixture = Fixture::new(3);
    fixture.stop_peer(member_id(3));
    let [ours, theirs] = [8, 9].map(|n| put(None, &mut dot_allocator(n), n.into(), &[], None));
    fixture.store_raw_record("cart", encoded_record(&fixture.record_key("cart"), ours));
    let get = fixture.get("cart", 2);
    let (from, id) = take_fetches(&mut fixture)[0];
    fixture.hold_disk_completions();
    fixture.receive_from(from, fetch_reply(id, present(&fixture, "cart", &theirs)));
    fixture.advance_ms(1_100);
    assert_eq!(fixture.reply_for(get), None);

    fixture.release_disk_completions();
    let got = fixture.expect_get_reply(get);
    assert_eq!((got.siblings.len(), got.fallbacks), (0, 1));
}

#[test]
fn read_before_write_stops_waiting_for_repair_before_it_is_too_old() {
    let mut fixture = Fixture::new(3);
    fixture.stop_peer(member_id(3));
    let key = &fixture.keys_coordinated_here().next().unwrap();
    fixture.store_raw_record(key, fixture.record_written_by_peer(key, "milk"));
    let write = fixture.put(key, |write| write.condition = Condition::IfAbsent);
    let (from, id) = take_fetches(&mut fixture)[0];
    fixture.receive_from(from, fetch_reply(id, ReplicaKeyState::Absent));
    fixture.advance_ms(900);
    assert_eq!(fixture.error_code(write), "conflict");
}

#[test]
fn rebuilding_node_does_not_serve_r1_read_alone() {
    let mut fixture = Fixture::new(3);
    fixture.adopt_config(&fixture.config().with_suspended_members(&[member_id(1)], String::new()));
    fixture.advance_ms(1_000);
    assert!(fixture.counts_toward_quorums(), "it takes new writes");
    let get = fixture.get("cart", 1);
    assert!(fixture.reply_for(get).is_none());
}

#[test]
fn read_is_not_resubmitted_to_slow_local_disk() {
    let mut fixture = Fixture::new(1);
    fixture.node.shared.cluster.limits.key_queue_max = 1;
    fixture.holds_reads = true;
    fixture.hold_disk_completions();
    let get = fixture.get("cart", 1);
    fixture.advance_ms(3_000);
    assert!(fixture.reply_for(get).is_none(), "a second job would be rejected");
    fixture.release_disk_completions();
    fixture.expect_get_reply(get);
}

#[test]
fn read_that_a_full_key_queue_rejects_is_reported() {
    let mut fixture = Fixture::new(1);
    fixture.node.shared.cluster.limits.key_queue_max = 1;
    fixture.holds_reads = true;
    fixture.hold_disk_completions();
    let gets = [(); 3].map(|()| fixture.get("cart", 1));
    assert_eq!(fixture.error_code(gets[2]), "unavailable");
    let is_report = |event: &Event| matches!(event, Event::Rejected { limit: Limit::KeyQueue });
    assert!(fixture.events.iter().any(is_report));
}

#[test]
fn slow_fallback_read_does_not_change_hedge_delay() {
    let mut fixture = Fixture::new(5);
    let key = fixture.find_owned_or_unowned_key(true);
    let cluster = &fixture.node.shared.cluster;
    let fallback = cluster.fallbacks_in_owner_site(&record_key(cluster, &key), member_id(1))[0];
    stop_other_owners(&mut fixture, &key);
    let tail_latency = |fixture: &Fixture| {
        let shared = &fixture.node.shared;
        shared.latencies.tail_latency(fallback, &shared.cluster.limits)
    };
    let before = tail_latency(&fixture);
    let get = fixture.get(&key, 2);
    fixture.advance_ms(500);
    assert!(fixture.reply_for(get).is_none(), "it waits for the fallback");
    assert_eq!(tail_latency(&fixture), before);
}

#[test]
fn read_soon_retries_replica_with_stale_gc_epoch() {
    let mut fixture = Fixture::new(3);
    raise_gc_epoch(&mut fixture, "cart", 0);
    let get = fixture.get("cart", 2);
    let (outdated, id) = take_fetches(&mut fixture)[0];
    let mut response = fetch_reply(id, ReplicaKeyState::Absent);
    fixture.receive_from(outdated, response.clone());
    fixture.advance_ms(6);
    assert!(fixture.reply_for(get).is_none());
    let sent = take_fetches(&mut fixture);
    assert_eq!(sent.len(), 2, "each peer is asked once");
    assert!(sent.contains(&(outdated, id)));
    if let Message::Fetched { reply, .. } = &mut response {
        reply.gc_epoch = GcEpoch::ZERO.next(fixture.config().epoch);
    }
    fixture.receive_from(outdated, response);
    assert!(matches!(fixture.reply_for(get), Some(Response::Got(_))));
}

/// Returns a node with a full disk and a record, whose peers report `gc_epoch` for that record.
fn full_node_behind(gc_epoch: GcEpoch) -> (Fixture, Message) {
    let mut fixture = Fixture::new(3);
    fixture.store_raw_record("cart", fixture.record_written_by_peer("cart", "milk"));
    fixture.is_disk_full = true;
    let slot = slot_of_token(fixture.record_key("cart").token);
    (fixture, Message::Gc { id: RpcId(0), body: GcMessage::StaleGcEpoch { slot, gc_epoch } })
}

#[test]
fn full_replica_responds_under_reported_gc_epoch_unless_it_has_missed_a_configuration() {
    let epoch = Fixture::new(3).config().epoch;
    let later = RingEpoch::new(epoch.get() + 1);
    let after_suspension = GcEpoch::first_in_ring_epoch(later);
    for (reported, expected) in [
        (GcEpoch::ZERO.next(epoch), GcEpoch::ZERO.next(epoch)),
        (after_suspension, GcEpoch::ZERO),
        (GcEpoch::ZERO.next(later), GcEpoch::ZERO),
    ] {
        let (mut fixture, report) = full_node_behind(reported);
        fixture.receive(2, report);
        let key = fixture.record_key("cart");
        let request = Fetch { key, digest_threshold: None, cached_hash: None };
        fixture.receive(2, Message::Fetch { id: RpcId(1), epoch, request });
        let sent = fixture.take_sent_messages(|message| {
            if let Message::Fetched { reply, .. } = message { Some(reply.gc_epoch) } else { None }
        });
        assert_eq!(sent, [(member_id(2), expected)]);
    }
}

#[test]
fn full_coordinator_repeats_read_under_reported_gc_epoch() {
    let raised = GcEpoch::ZERO.next(Fixture::new(3).config().epoch);
    for (of_response, expected) in [(raised, &[raised][..]), (GcEpoch::ZERO, &[])] {
        let (mut fixture, report) = full_node_behind(raised);
        read_with_stale_replica(&mut fixture, 2);
        let (from, _) = fixture.take_replicate_messages()[0];
        fixture.receive_from(from, report);

        let (from, id) = take_fetches(&mut fixture)[0];
        let mut response = fetch_reply(id, ReplicaKeyState::Absent);
        if let Message::Fetched { reply, .. } = &mut response {
            reply.gc_epoch = of_response;
        }
        fixture.receive_from(from, response);
        let repairs = fixture.take_sent_messages(|message| {
            if let Message::Replicate { gc_epoch, .. } = message { Some(*gc_epoch) } else { None }
        });
        assert_eq!(repairs.into_iter().map(|(_, gc_epoch)| gc_epoch).collect::<Vec<_>>(), expected);
    }
}
