//! Requests that look at many keys or nodes: listings, `explain`, `verify` and the state of repairs.

use quorate_wire::{
    BucketOptions, Defect, ExplainRequest, KeysRequest, MaintenanceReply, MaintenanceRequest,
    Verified,
};

use quorate_ring::{NodeUuid, Ring};

use super::*;
use crate::{
    message::{
        ScanRequest, ScannedKey,
        maintenance::{MaintenanceMessage, QUARANTINE_ITEMS_MAX, Seen},
    },
    node::fixture::{member, moving},
    request::KEYS_PAGE_MAX,
    storage::RecordKey,
};

fn list(bench: &mut Bench, limit: u32) -> u64 {
    bench.ask(Request::Keys(KeysRequest {
        bucket: "default".to_owned(),
        limit,
        timeout_ms: 5_000,
        ..KeysRequest::default()
    }))
}

fn scans(bench: &mut Bench) -> Vec<(NodeId, RpcId)> {
    bench.take(|message| match message {
        Message::Scan(ScanRequest { id, .. }) => Some(*id),
        _ => None,
    })
}

#[test]
fn a_page_has_at_least_one_key_and_not_too_many() {
    let mut bench = Bench::new(1);
    for limit in [0, KEYS_PAGE_MAX + 1] {
        let request = list(&mut bench, limit);
        assert_eq!(bench.code(request), "invalid_argument");
    }
}

#[test]
fn a_listing_asks_only_some_nodes_of_a_large_cluster_at_a_time() {
    let mut bench = Bench::new(12);
    list(&mut bench, 10);
    assert!((2..=8).contains(&scans(&mut bench).len()));
}

#[test]
fn a_listing_asks_all_replicas_of_a_partition_however_many_they_are() {
    let mut bench = Bench::new(9);
    let (config, uuid) = (bench.config(), |_| NodeUuid::ANY);
    let members = (1..=9).map(member).collect();
    let ring = Ring::founding(members, config.ring.partitions(), 7, 9).unwrap();
    let config = config.moving(ring, Vec::new(), String::new(), uuid);
    let config = config.switched(uuid).settled(uuid);
    let mut catalogue = bench.node.shared.cluster.catalogue.clone();
    let options = BucketOptions {
        n: Some(9),
        ..BucketOptions::default()
    };
    catalogue.create(node(2), "wide", &options, 9).unwrap();
    bench.adopt(&config.defining(catalogue.to_bytes().into(), String::new()));
    bench.ask(Request::Keys(KeysRequest {
        bucket: "wide".to_owned(),
        limit: 10,
        timeout_ms: 5_000,
        ..KeysRequest::default()
    }));
    assert_eq!(scans(&mut bench).len(), 8);
}

#[test]
fn a_page_has_no_key_beyond_the_end_of_a_replicas_answer() {
    let mut bench = Bench::new(3);
    let mut keys = ["a", "b", "c"];
    keys.sort_by_key(|key| bench.place(key).token);
    // This node has missed the first two keys.
    bench.plant(keys[2], bench.record(keys[2], "value"));
    let request = list(&mut bench, 2);
    for key in &keys[..2] {
        let (place, record) = (bench.place(key), bench.record(key, ""));

        let (from, id) = scans(&mut bench)[0];
        let scanned = Message::Scanned {
            id,
            end: Some(place.clone()),
            items: vec![ScannedKey { key: place, record }],
            error: None,
        };
        bench.answer(from, scanned);
    }
    let Some(Response::Keys(page)) = bench.reply(request) else {
        panic!("the page is full");
    };
    assert_eq!(page.items[1].key, keys[1]);
}

#[test]
fn explain_waits_for_the_hints_of_other_members() {
    let mut bench = Bench::new(3);
    let request = bench.ask(Request::Explain(ExplainRequest {
        bucket: "default".to_owned(),
        key: "cart".into(),
        timeout_ms: 5_000,
    }));
    let sent = std::mem::take(&mut bench.sent);
    for (from, message) in &sent {
        if let Message::Fetch { id, .. } = message {
            bench.answer(*from, fetched(*id, ReplicaState::Absent));
        }
    }
    for (from, message) in sent {
        if let Message::Hint { id, .. } = message {
            let body = HintMessage::Held {
                complete: true,
                hints: vec![(node(1), bench.record("cart", "milk"))],
                generation: 0,
            };
            bench.answer(from, Message::Hint { id, body });
        }
    }
    let Some(Response::Explained(reply)) = bench.reply(request) else {
        panic!("all have answered");
    };
    assert_eq!(reply.hints.len(), 2);
}

fn discard(bench: &mut Bench, count: usize) -> u64 {
    let (node, ids) = ("n1".to_owned(), vec![Bytes::from_static(b"id"); count]);
    bench.ask(MaintenanceRequest::Discard { node, ids }.within(8_000))
}

fn maintained(bench: &Bench, request: u64) -> MaintenanceReply {
    match bench.reply(request) {
        Some(Response::Maintenance(reply)) => reply.clone(),
        other => panic!("no answer: {other:?}"),
    }
}

#[test]
fn only_so_many_quarantined_records_are_dropped_at_one_time() {
    let mut bench = Bench::new(1);
    let most = discard(&mut bench, QUARANTINE_ITEMS_MAX);
    maintained(&bench, most);
    let more = discard(&mut bench, QUARANTINE_ITEMS_MAX + 1);
    assert_eq!(bench.code(more), "invalid_argument");
}

#[test]
fn a_node_that_has_read_its_store_and_has_no_peers_has_converged() {
    let mut bench = Bench::new(1);
    bench.pass(5_000);
    let request = bench.ask(
        MaintenanceRequest::Repair {
            bucket: None,
            start: false,
        }
        .within(8_000),
    );
    assert!(
        matches!(maintained(&bench, request), MaintenanceReply::Repair(report) if report.converged)
    );
}

/// Verifies a page on which all other nodes hold a key, and this node does not. In each look, their
/// answers end at `end`.
fn verify(bench: &mut Bench, key: &str, end: fn(u32) -> Bytes) -> Verified {
    let request = bench.ask(MaintenanceRequest::Verify { after: None }.within(8_000));
    for _ in 0..3 {
        let asked = bench.take(|message| match message {
            Message::Maintenance {
                id,
                body: MaintenanceMessage::Inspect { look, .. },
            } => Some((*id, *look)),
            _ => None,
        });
        for (from, (id, look)) in asked {
            let (place, hash) = (bench.place(key), Some(7));
            let body = MaintenanceMessage::Inspected {
                look,
                records: vec![Seen {
                    place,
                    hash,
                    suspect: false,
                }],
                bytes: 1,
                next: end(look),
                blind_until: Bytes::new(),
            };
            bench.answer(from, Message::Maintenance { id, body });
        }
        bench.pass(600);
    }
    let MaintenanceReply::Verify(page) = maintained(bench, request) else {
        panic!("the answer to another question")
    };
    *page
}

#[test]
fn verify_finds_missing_copies_and_misplaced_ones_unless_the_ring_changes() {
    let mut bench = Bench::new(4);
    let key = bench.key(true);
    let found = |bench: &mut Bench| {
        let differences = verify(bench, &key, |_| Bytes::new()).differences;
        differences
            .into_iter()
            .map(|it| it.what)
            .collect::<Vec<_>>()
    };
    assert_eq!(found(&mut bench), [Defect::Misplaced, Defect::Missing]);
    bench.adopt(&moving(&bench.config(), &[1, 2, 3, 4]));
    assert_eq!(found(&mut bench), [Defect::Missing]);
}

#[test]
fn a_page_of_verify_ends_where_its_shortest_answer_has_ended() {
    let mut bench = Bench::new(3);
    let key = bench.key_with(|address, _| address.token < 1 << 60);
    let end = |look: u32| RecordKey::first(u64::MAX >> look).store_key();
    assert_eq!(verify(&mut bench, &key, end).next, Some(end(3)));
}
