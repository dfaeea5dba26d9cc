//! Requests that look at many keys or nodes: listings, `explain`, `verify` and the state of repairs.

#![allow(clippy::wildcard_enum_match_arm, reason = "a test looks for one kind of message")]

use bytes::Bytes;
use quorate_model::{gc_epoch::GcEpoch, key::store_key_successor, storage::RecordKey};
use quorate_ring::{NodeUuid, Ring};
use quorate_runtime::{
    fixtures::{member, member_id, ring_change_config, ring_for},
    message::{
        Message, ReplicaKeyState,
        hint::{HintMessage, StoredHints},
        maintenance::QUARANTINE_ITEMS_MAX,
        range_read::{PageExtra, RangePage, Row},
    },
};
use quorate_wire::{
    BucketOptions, Defect, ExplainRequest, KeysRequest, MaintenanceReply, MaintenanceRequest,
    Request, Response, VerifyPage,
};

use crate::{
    node::fixture::{
        Fixture,
        range_reads::{last_page, row},
    },
    queries::KEYS_PER_PAGE_MAX,
    tests::fetch_reply,
};

pub(crate) fn list(fixture: &mut Fixture, limit: u32) -> u64 {
    fixture.request(Request::Keys(KeysRequest {
        bucket: "default".to_owned(),
        limit,
        timeout_ms: 5_000,
        ..KeysRequest::default()
    }))
}

#[test]
fn listing_rejects_out_of_range_limit() {
    let mut fixture = Fixture::new(1);
    for limit in [0, KEYS_PER_PAGE_MAX + 1] {
        let request = list(&mut fixture, limit);
        assert_eq!(fixture.error_code(request), "invalid_argument");
    }
}

#[test]
fn large_cluster_listing_limits_nodes_per_round() {
    let mut fixture = Fixture::new(12);
    list(&mut fixture, 10);
    assert!((2..=8).contains(&fixture.take_range_reads().len()));
}

#[test]
fn listing_contacts_all_replicas_of_partition_with_large_n() {
    let mut fixture = Fixture::new(9);
    let config = fixture.config();
    let uuid = |_| NodeUuid::ANY;
    let members = (1..=9).map(member).collect();
    let ring = Ring::initial(members, config.ring.partitions(), 7, 9).unwrap();
    let config = config.begin_ring_change(ring, Vec::new(), String::new(), uuid);
    let config = config.switch_reads_to_new_ring(uuid).complete_ring_change(uuid);
    let mut catalogue = fixture.node.shared.cluster.catalogue.clone();
    let options = BucketOptions { n: Some(9), ..BucketOptions::default() };
    catalogue.create(member_id(2), "wide", &options, &ring_for(9)).unwrap();
    fixture.adopt_config(&config.with_buckets(catalogue.to_bytes().into(), String::new()));
    fixture.request(Request::Keys(KeysRequest {
        bucket: "wide".to_owned(),
        limit: 10,
        timeout_ms: 5_000,
        ..KeysRequest::default()
    }));
    assert_eq!(fixture.take_range_reads().len(), 8);
}

#[test]
fn listing_does_not_skip_keys_after_short_replica_page() {
    let mut fixture = Fixture::new(3);
    let mut keys = ["a", "b", "c"];
    keys.sort_by_key(|key| fixture.record_key(key).token);
    // This node has missed the first two keys.
    fixture.store_raw_record(keys[2], fixture.record_written_by_peer(keys[2], "value"));
    let request = list(&mut fixture, 2);
    for key in &keys[..2] {
        let record_key = fixture.record_key(key);
        let record = fixture.record_written_by_peer(key, "");
        let read = fixture.take_range_reads().remove(0);
        let mut page = last_page(vec![row(&record_key, record)]);
        page.last_key = Some(record_key.store_key());
        fixture.receive_peer_page(&read, Ok(page));
    }
    let Some(Response::Keys(page)) = fixture.reply_for(request) else {
        panic!("the page is full");
    };
    assert_eq!(page.items[1].key, keys[1]);
}

#[test]
fn explain_waits_for_hints_of_other_members() {
    let mut fixture = Fixture::new(3);
    let request = fixture.request(Request::Explain(ExplainRequest {
        sort: None,
        bucket: "default".to_owned(),
        key: "cart".into(),
        timeout_ms: 5_000,
    }));
    let sent = std::mem::take(&mut fixture.sent);
    for (from, message) in &sent {
        if let Message::Fetch { id, .. } = message {
            fixture.receive_from(*from, fetch_reply(*id, ReplicaKeyState::Absent));
        }
    }
    for (from, message) in sent {
        if let Message::Hint { id, .. } = message {
            let body = HintMessage::Fetched(StoredHints {
                complete: true,
                hints: vec![(member_id(1), fixture.record_written_by_peer("cart", "milk"))],
                gc_epoch: GcEpoch::ZERO,
            });
            fixture.receive_from(from, Message::Hint { id, body });
        }
    }
    let Some(Response::Explained(reply)) = fixture.reply_for(request) else {
        panic!("all nodes have responded");
    };
    assert_eq!(reply.hints.len(), 2);
}

fn discard(fixture: &mut Fixture, count: usize) -> u64 {
    let node = "n1".to_owned();
    let ids = vec![Bytes::from_static(b"id"); count];
    fixture.request(MaintenanceRequest::Discard { node, ids }.with_timeout(8_000))
}

fn maintenance_reply(fixture: &Fixture, request: u64) -> MaintenanceReply {
    match fixture.reply_for(request) {
        Some(Response::Maintenance(reply)) => reply.clone(),
        other => panic!("no maintenance reply: {other:?}"),
    }
}

#[test]
fn request_to_discard_set_aside_records_rejects_too_many_ids() {
    let mut fixture = Fixture::new(1);
    let most = discard(&mut fixture, QUARANTINE_ITEMS_MAX);
    maintenance_reply(&fixture, most);
    let more = discard(&mut fixture, QUARANTINE_ITEMS_MAX + 1);
    assert_eq!(fixture.error_code(more), "invalid_argument");
}

#[test]
fn single_node_reports_converged_after_scan() {
    let mut fixture = Fixture::new(1);
    fixture.advance_ms(5_000);
    let request = fixture
        .request(MaintenanceRequest::Repair { bucket: None, start: false }.with_timeout(8_000));
    assert!(
        matches!(maintenance_reply(&fixture, request), MaintenanceReply::Repair(report) if report.converged)
    );
}

/// Runs `verify` on a page with a key that all other nodes hold, and this node lacks. `verify` checks a
/// page several times; `stop` gives the key at which the other nodes' responses end in each check.
fn verify(fixture: &mut Fixture, key: &str, stop: fn(u32) -> Option<Bytes>) -> VerifyPage {
    let request = fixture.request(MaintenanceRequest::Verify { after: None }.with_timeout(8_000));
    for round in 1..=3 {
        for read in fixture.take_range_reads() {
            let row = Row { digest: Some(7), ..row(&fixture.record_key(key), Bytes::new()) };
            let page = RangePage {
                rows: vec![row],
                last_key: stop(round),
                extra: Some(PageExtra::Inspection { bytes: 1, unreadable_range: None }),
            };
            fixture.receive_peer_page(&read, Ok(page));
        }
        fixture.advance_ms(600);
    }
    let MaintenanceReply::Verify(page) = maintenance_reply(fixture, request) else {
        panic!("expected a verify reply")
    };
    *page
}

#[test]
fn verify_finds_missing_copies_and_misplaced_ones_if_ring_is_stable() {
    let mut fixture = Fixture::new(4);
    let key = fixture.find_owned_or_unowned_key(true);
    let found = |fixture: &mut Fixture| {
        let differences = verify(fixture, &key, |_| None).differences;
        differences.into_iter().map(|it| it.defect).collect::<Vec<_>>()
    };
    assert_eq!(found(&mut fixture), [Defect::Misplaced, Defect::Missing]);
    fixture.adopt_config(&ring_change_config(&fixture.config(), &[1, 2, 3, 4]));
    assert_eq!(found(&mut fixture), [Defect::Missing]);
}

#[test]
fn verify_page_ends_at_shortest_response() {
    let mut fixture = Fixture::new(3);
    let key = fixture.find_key(|record_key, _| record_key.token < 1 << 60);
    let stop = |round: u32| Some(RecordKey::token_lower_bound(u64::MAX >> round).store_key());
    assert_eq!(verify(&mut fixture, &key, stop).next, stop(3).as_deref().map(store_key_successor));
}
