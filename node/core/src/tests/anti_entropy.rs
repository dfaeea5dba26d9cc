//! How differences between replicas are found and repaired without any client.

#![allow(clippy::wildcard_enum_match_arm, reason = "a test looks for one kind of message")]

mod io_cost;

use bytes::Bytes;
use quorate_model::{
    gc_epoch::GcEpoch,
    storage::{
        RecordKey,
        merkle_trie::{MerkleDepth, TokenPrefix},
    },
    versions::fixtures::{dot_allocator, put},
};
use quorate_ring::MemberId;
use quorate_runtime::{
    effect::observability_event::Event,
    fixtures::member_id,
    message::{
        Message, ReplicaKeyState, RpcId,
        anti_entropy::{
            BatchLimits, DifferingSubtree, LeafKey, RecordSummary, TreeMessage, TreeReadiness,
        },
        fetch_record::Fetch,
    },
};

use crate::node::fixture::Fixture;

fn take_tree_messages(fixture: &mut Fixture) -> Vec<(MemberId, (RpcId, TreeMessage))> {
    fixture.take_sent_messages(|message| match message {
        Message::Tree { id, body } => Some((*id, body.clone())),
        _ => None,
    })
}

/// Returns the response of a peer that holds only `peer_key`. Returns a `Pull` or `Push` request as `Err`.
fn peer_response(
    request: TreeMessage,
    peer_key: Option<&LeafKey>,
    is_incomplete: bool,
) -> Result<TreeMessage, Box<TreeMessage>> {
    let leaf = peer_key.map(|entry| MerkleDepth::MIN.leaf_of_token(entry.record_key.token));
    let hash = |prefix: TokenPrefix| {
        let span = MerkleDepth::MIN.leaves_under_prefix(prefix);
        u64::from(leaf.is_some_and(|leaf| (span.first..span.end).contains(&leaf)))
    };
    Ok(match request {
        TreeMessage::CompareHashes { branches, .. } => TreeMessage::Hashes {
            readiness: TreeReadiness::Ready,
            differing: branches
                .iter()
                .filter(|branch| hash(branch.prefix) != branch.hash)
                .map(|branch| DifferingSubtree {
                    prefix: branch.prefix,
                    hashes: MerkleDepth::MIN.child_prefixes(branch.prefix).map(hash).collect(),
                })
                .collect(),
        },
        TreeMessage::AskLeaves { .. } => TreeMessage::Leaves {
            entries: peer_key.cloned().into_iter().collect(),
            more: false,
            is_incomplete,
        },
        transfer => return Err(Box::new(transfer)),
    })
}

/// Simulates `n2`, holding only `peer_key`, in a comparison. Returns the node's first `Pull` or `Push`.
fn run_until_transfer(
    fixture: &mut Fixture,
    peer_key: Option<&LeafKey>,
    is_incomplete: bool,
) -> (RpcId, TreeMessage) {
    for _ in 0..100 {
        fixture.advance_ms(50);
        let mut first_transfer = None;
        for (from, (id, request)) in take_tree_messages(fixture) {
            match peer_response(request, peer_key, is_incomplete) {
                _ if from != member_id(2) => {}
                Ok(body) => fixture.receive_from(from, Message::Tree { id, body }),
                Err(transfer) => first_transfer = first_transfer.or(Some((id, *transfer))),
            }
        }
        if let Some(transfer) = first_transfer {
            return transfer;
        }
    }
    panic!("nothing is moved");
}

#[test]
fn anti_entropy_pushes_record_missing_on_peer() {
    let mut fixture = Fixture::new(3);
    let put = fixture.put("cart", |write| write.w = Some(1));
    fixture.expect_written(put);
    let (_, transfer) = run_until_transfer(&mut fixture, None, false);
    let record = fixture.read_raw_record("cart").expect("it is stored");
    let records = vec![(fixture.record_key("cart"), record, GcEpoch::ZERO)];
    assert_eq!(transfer, TreeMessage::Push { records });
}

#[test]
fn incomplete_peer_listing_triggers_pull() {
    let mut fixture = Fixture::new(3);
    fixture.put("cart", |write| write.w = Some(1));
    let (_, transfer) = run_until_transfer(&mut fixture, None, true);
    let record_keys = vec![fixture.record_key("cart")];
    assert_eq!(transfer, TreeMessage::Pull { record_keys });
}

#[test]
fn session_fails_when_peer_cannot_list_keys() {
    let mut fixture = Fixture::new(3);
    fixture.put("cart", |write| write.w = Some(1));
    let record = ReplicaKeyState::Present(fixture.read_raw_record("cart").expect("it is stored"));
    for _ in 0..20 {
        let (id, transfer) = run_until_transfer(&mut fixture, None, true);
        let body = match transfer {
            TreeMessage::Pull { .. } => TreeMessage::Pulled {
                records: vec![(fixture.record_key("cart"), record.clone(), GcEpoch::ZERO)],
            },
            _ => TreeMessage::Pushed { failed: 0 },
        };
        fixture.receive_from(member_id(2), Message::Tree { id, body });
        let pairs = fixture.node.state_view().peer_sync_reports();
        assert!(pairs.iter().all(|pair| pair.agreed_ms_ago.is_none()));
        if pairs.iter().any(|pair| pair.last_error.contains("cannot be scanned")) {
            return;
        }
    }
    panic!("the comparison does not fail");
}

#[test]
fn pull_returns_record_larger_than_batch_limit() {
    let mut fixture = Fixture::new(3);
    let record = fixture
        .record_written_by_peer("cart", &"x".repeat(BatchLimits::SAME_SITE_LIMITS.batch_bytes));
    fixture.store_raw_record("cart", record.clone());
    let record_keys = vec![fixture.record_key("cart")];
    let id = RpcId(7);
    let body = TreeMessage::Pull { record_keys };
    fixture.receive(2, Message::Tree { id, body });
    let records =
        vec![(fixture.record_key("cart"), ReplicaKeyState::Present(record), GcEpoch::ZERO)];
    let response = (member_id(2), (id, TreeMessage::Pulled { records }));
    assert!(take_tree_messages(&mut fixture).contains(&response));
}

#[test]
fn pulled_record_is_merged_as_sibling() {
    let mut fixture = Fixture::new(3);
    let written = fixture.put("cart", |write| write.w = Some(1));
    fixture.expect_written(written);
    let record_key: RecordKey = fixture.record_key("cart");
    let theirs = put(None, &mut dot_allocator(9), 9, &[], Some("theirs"));
    let vector = theirs.version_vector().clone();
    let entry = LeafKey {
        record_key: record_key.clone(),
        summary: RecordSummary::Record { vector, hash: 1 },
    };
    let (id, transfer) = run_until_transfer(&mut fixture, Some(&entry), false);
    let record_keys = vec![record_key.clone()];
    assert_eq!(transfer, TreeMessage::Pull { record_keys });
    let record = ReplicaKeyState::Present(fixture.record_written_by_peer("cart", "theirs"));
    let records = vec![(record_key, record, GcEpoch::ZERO)];
    let body = TreeMessage::Pulled { records };
    fixture.receive(2, Message::Tree { id, body });
    let merged = fixture.stored_record("cart").expect("it is stored");
    assert_eq!(merged.version_set.siblings().len(), 2);
}

#[test]
fn scrub_resumes_after_restart_and_speeds_up_on_request() {
    let mut fixture = Fixture::new(1);
    fixture.advance_ms(2_000);
    for key in 0..1_200 {
        fixture.put(&key.to_string(), |_| ());
    }
    fixture.advance_ms(2_000);
    // Each process reads one page at its start, and then pauses.
    let mut reached = 0;
    for _ in 0..3 {
        fixture.restart();
        fixture.advance_ms(12_000);
        let progress = fixture.node.start_or_poll_scrub(false);
        assert!(progress.running && reached < progress.progress_ppm, "{progress:?}");
        reached = progress.progress_ppm;
    }
    let requested_seq = fixture.node.start_or_poll_scrub(true).requested;
    fixture.advance_ms(50);
    assert_eq!(fixture.node.start_or_poll_scrub(false).fulfilled, requested_seq);
}

#[test]
fn scrub_detects_corruption_and_starts_recovery() {
    let mut fixture = Fixture::new(3);
    fixture.store_raw_record("cart", Bytes::from_static(b"rotten"));
    fixture.node.start_or_poll_scrub(true);
    fixture.advance_ms(2_000);
    let is_reported = |event: &Event| matches!(event, Event::Scrubbed { corrupt: 1, .. });
    assert!(fixture.events.iter().any(is_reported));
    let recovery = fixture.take_sent_messages(|message| match message {
        Message::Fetch { request: Fetch { digest_threshold: Fetch::FOR_RECOVERY, .. }, .. } => {
            Some(())
        }
        _ => None,
    });
    assert!(!recovery.is_empty(), "other replicas may still have it");
}

#[test]
fn expired_value_becomes_tombstone_after_clock_skew_margin() {
    let mut fixture = Fixture::new(3);
    let put = fixture.put("session", |write| {
        write.w = Some(1);
        write.ttl_ms = Some(1_000);
    });
    fixture.expect_written(put);
    for (ms, expected) in [(5_000, false), (10_000, true)] {
        fixture.advance_ms(ms);
        fixture.node.start_or_poll_scrub(true);
        fixture.advance_ms(2_000);
        let record = fixture.stored_record("session").expect("its dot is still needed");
        assert_eq!(record.version_set.is_all_tombstones(), expected);
    }
}
