//! Tests write batches on one node, whose peers and disk the tests simulate.

#![allow(clippy::wildcard_enum_match_arm, reason = "a test looks for one kind of message")]

use quorate_model::{
    storage::{Command, lost_range::LostTokenRange},
    versions::VersionVector,
};
use quorate_runtime::{
    fixtures::{member_id, ring_change_config},
    message::{Message, RpcId, fetch_record::Fetch, handoff::HandoffReceipt},
};
use quorate_wire::{
    BatchWriteOutcome::{Skipped, Unknown, Written},
    Request,
};

use super::*;
use crate::node::fixture::Fixture;

fn cluster() -> Fixture {
    let mut fixture = Fixture::new(3);
    fixture.sent.clear();
    fixture.store_log = Some(Vec::new());
    fixture
}

/// Returns a batch for the keys "0", "1" and so on.
fn batch(count: u128) -> WriteBatchRequest {
    let write = |number: u128| WriteRequest {
        bucket: "default".to_owned(),
        key: number.to_string().into(),
        value: Some("paged".into()),
        op_id: (1_000 + number).to_be_bytes().to_vec().into(),
        ..WriteRequest::default()
    };
    WriteBatchRequest {
        bucket: "default".to_owned(),
        writes: (0..count).map(write).collect(),
        timeout_ms: 5_000,
    }
}

/// Makes both peers respond to their absence check. All keys are absent, except `present_key` on n3.
fn respond_to_lookups(fixture: &mut Fixture, present_key: &str) {
    let lookups = fixture.take_sent_messages(|message| match message {
        Message::FindAbsent { id, request, .. } => Some((*id, request.keys.clone())),
        _ => None,
    });
    assert_eq!(lookups.len(), 2);
    for (peer, (id, keys)) in lookups {
        let absent =
            keys.iter().map(|key| peer != member_id(3) || key.key != present_key).collect();
        fixture.receive_from(peer, Message::FoundAbsent { id, absent });
    }
}

/// Makes both peers acknowledge their batch of records. n3 fails to store the key `rejected`.
fn respond_to_copies(fixture: &mut Fixture, rejected: &str) {
    let copies = fixture.take_sent_messages(|message| match message {
        Message::Handoff { id, request, .. } => Some((*id, request.records.clone())),
        _ => None,
    });
    assert_eq!(copies.len(), 2);
    for (peer, (id, records)) in copies {
        let verdicts = records.iter().map(|sent| {
            let fails = peer == member_id(3) && sent.key.key == rejected;
            (
                if fails { WriteAck::Failed(String::new()) } else { WriteAck::Durable },
                VersionVector::new(),
            )
        });
        let reply = HandoffReceipt { verdicts: verdicts.collect(), time_share: 0 };
        fixture.receive_from(peer, Message::Receipt { id, reply });
    }
}

fn outcomes(fixture: &Fixture, request: u64) -> &[BatchWriteOutcome] {
    match fixture.reply_for(request) {
        Some(Response::WriteBatch(reply)) => &reply.outcomes,
        other => panic!("{other:?}"),
    }
}

fn commands(fixture: &Fixture) -> Vec<&'static str> {
    let name = |command: &Command| match command {
        Command::Read { .. } => "read",
        Command::ReadMany { .. } => "read many",
        Command::Scan { .. } => "scan",
        Command::Write { .. } => "write",
    };
    fixture.store_log.iter().flatten().map(name).collect()
}

#[test]
fn batch_costs_one_scan_one_write_and_two_calls_per_peer() {
    let mut fixture = cluster();
    let request = fixture.request(Request::WriteBatch(batch(256)));
    respond_to_lookups(&mut fixture, "");
    respond_to_copies(&mut fixture, "");
    assert!(
        outcomes(&fixture, request)
            .iter()
            .all(|outcome| matches!(outcome, Written(on) if on.len() == 3))
    );
    assert_eq!(commands(&fixture), ["scan", "write"]);
    assert_eq!(fixture.sent, []);
}

#[test]
fn replica_stores_batch_without_reads_and_keeps_concurrent_write() {
    let mut fixture = cluster();
    let records = (0..256).map(|number| number.to_string()).map(|key| HandoffRecord {
        key: fixture.record_key(&key),
        record: fixture.record_written_by_peer(&key, "paged"),
        hash: None,
        gc_epoch: GcEpoch::ZERO,
    });
    let mut records: Vec<_> = records.collect();
    records.sort_by_key(|sent| sent.key.clone());
    let keys = records.iter().map(|sent| sent.key.clone()).collect();
    let (id, epoch) = (RpcId(1), fixture.config().epoch);
    fixture.receive(2, Message::FindAbsent { id, epoch, request: FindAbsentKeys { keys } });
    fixture.put("7", |_| {});
    fixture.receive(2, Message::Handoff { id, epoch, request: Handoff { records } });
    assert_eq!(commands(&fixture), ["scan", "write", "write"]);
    assert_eq!(fixture.stored_record("7").unwrap().version_set.siblings().count(), 2);
}

#[test]
fn batch_in_dense_key_range_costs_one_extra_read() {
    let mut fixture = cluster();
    for key in (128..1_000).map(|number| number.to_string()) {
        fixture.store_raw_record(&key, fixture.record_written_by_peer(&key, "old"));
    }
    let request = fixture.request(Request::WriteBatch(batch(256)));
    respond_to_lookups(&mut fixture, "");
    respond_to_copies(&mut fixture, "");
    for (number, outcome) in outcomes(&fixture, request).iter().enumerate() {
        assert_eq!(*outcome == Skipped, number >= 128);
    }
    assert_eq!(commands(&fixture), ["scan", "read many", "write"]);
}

#[test]
fn batch_writes_only_valid_puts_to_new_keys() {
    let mut fixture = cluster();
    let mut batch = batch(7);
    batch.writes[1].key = "0".into();
    batch.writes[2].value = None;
    batch.writes[3].bucket = "other".to_owned();
    fixture.store_raw_record("4", "corrupt".into());
    let request = fixture.request(Request::WriteBatch(batch));
    fixture.put("5", |_| {});
    respond_to_lookups(&mut fixture, "6");
    respond_to_copies(&mut fixture, "");
    assert!(matches!(outcomes(&fixture, request)[0], Written(_)));
    assert_eq!(outcomes(&fixture, request)[1..], vec![Skipped; 6]);
}

#[test]
fn batch_on_full_disk_leaves_confirmation_to_individual_writes() {
    let mut fixture = cluster();
    fixture.is_disk_full = true;
    let request = fixture.request(Request::WriteBatch(batch(2)));
    respond_to_lookups(&mut fixture, "");
    respond_to_copies(&mut fixture, "1");
    assert_eq!(outcomes(&fixture, request), [Unknown, Unknown]);
}

#[test]
fn write_that_a_recovering_replica_could_not_fetch_is_not_acknowledged() {
    let mut fixture = cluster();
    let request = fixture.request(Request::WriteBatch(batch(2)));
    fixture.hold_disk_completions();
    respond_to_lookups(&mut fixture, "");
    let fetch = Fetch {
        key: fixture.record_key("0"),
        digest_threshold: Fetch::FOR_RECOVERY,
        cached_hash: None,
    };
    fixture
        .receive(2, Message::Fetch { id: RpcId(1), epoch: fixture.config().epoch, request: fetch });
    fixture.release_disk_completions();
    respond_to_copies(&mut fixture, "");
    assert!(matches!(outcomes(&fixture, request), [Unknown, Written(_)]));
}

#[test]
fn batch_without_read_quorum_writes_nothing() {
    let mut fixture = cluster();
    let request = fixture.request(Request::WriteBatch(batch(1)));
    fixture.advance_ms(1_100);
    respond_to_lookups(&mut fixture, "");
    assert_eq!(outcomes(&fixture, request), [Skipped]);
    assert_eq!(fixture.read_raw_record("0"), None);
}

#[test]
fn ring_change_ends_batch_with_unknown_outcome() {
    let mut fixture = cluster();
    let request = fixture.request(Request::WriteBatch(batch(1)));
    respond_to_lookups(&mut fixture, "");
    fixture.adopt_config(&ring_change_config(&fixture.config(), &[1, 2, 3, 4]));
    respond_to_copies(&mut fixture, "");
    assert_eq!(outcomes(&fixture, request), [Unknown]);
}

#[test]
fn batch_ends_with_unknown_outcome_once_its_replicas_are_unreachable() {
    let mut fixture = cluster();
    let request = fixture.request(Request::WriteBatch(batch(1)));
    respond_to_lookups(&mut fixture, "");
    let peers = [2, 3].map(member_id);
    for peer in peers {
        fixture.stop_peer_unreported(peer);
    }
    while peers.iter().any(|peer| fixture.node.shared.cluster.can_reach(*peer)) {
        assert!(fixture.reply_for(request).is_none());
        fixture.advance_ms(10);
    }
    assert_eq!(outcomes(&fixture, request), [Unknown]);
}

#[test]
fn lost_local_copy_does_not_count() {
    let mut fixture = cluster();
    let request = fixture.request(Request::WriteBatch(batch(2)));
    respond_to_lookups(&mut fixture, "");
    let token = fixture.record_key("0").token;
    fixture.node.handle_lost_token_ranges(vec![LostTokenRange::new(token, token)]);
    respond_to_copies(&mut fixture, "0");
    assert!(matches!(outcomes(&fixture, request), [Unknown, Written(_)]));
}
