//! How a hint is kept and delivered.

#![allow(clippy::wildcard_enum_match_arm, reason = "a test looks for one kind of message")]

use std::collections::{BTreeMap, BTreeSet};

use quorate_model::{
    gc_epoch::GcEpoch,
    versions::{
        VersionVector,
        fixtures::{dot_allocator, put},
    },
};
use quorate_ring::{ClusterConfig, MemberId, Placement, Token};
use quorate_runtime::{
    effect::node_io::HostStatus,
    fixtures::{encoded_record, member_id, stable_config},
    message::{
        Message, RpcId, WriteAck,
        anti_entropy::{AskRoots, MerkleRoots, TreeMessage},
        handoff::{Handoff, HandoffRecord},
        hint::{FetchHints, HintMessage, StoredHints},
        ring_change::RingMessage,
    },
};

use crate::node::fixture::Fixture;

/// Returns a node that keeps a hint for `key`, and the replica that the hint is meant for.
fn hint_holder(key: &str) -> (Fixture, MemberId) {
    let mut fixture = Fixture::new(5);
    let record_key = fixture.record_key(key);
    let owner = fixture.node.shared.cluster.owners(&record_key)[0];
    let body = HintMessage::Store {
        epoch: fixture.node.state_view().config().epoch,
        record: fixture.record_written_by_peer(key, "kept"),
        key: record_key,
        owner,
        gc_epoch: GcEpoch::ZERO,
    };
    let id = RpcId(1);
    fixture.receive(2, Message::Hint { id, body });
    let stored = fixture.take_sent_messages(|message| match message {
        Message::Replicated { verdict, .. } => Some(verdict.clone()),
        _ => None,
    });
    assert_eq!(stored, [(member_id(2), WriteAck::Durable)]);
    (fixture, owner)
}

/// Waits until the node sends the hint, responds with receipts for `vector`, and returns the recipients.
fn deliver(fixture: &mut Fixture, vector: &VersionVector) -> Vec<MemberId> {
    let mut attempts = (0..1_000).map(|_| {
        fixture.advance_ms(10);
        fixture.take_handoffs()
    });
    let delivered = attempts.find(|sent| !sent.is_empty());
    let delivered = delivered.expect("a hint is due within seconds");
    for &(to, id) in &delivered {
        fixture.ack_handoff(to, id, WriteAck::Durable, vector);
    }
    delivered.into_iter().map(|(to, _)| to).collect()
}

/// The version vector of the hint that [`hint_holder`] has.
fn hint_vector() -> VersionVector {
    let hinted = put(None, &mut dot_allocator(9), 9, &[], Some("kept"));
    hinted.version_vector().clone()
}

fn hint_count(fixture: &Fixture) -> usize {
    fixture.node.state_view().stored_hint_totals().expect("the index is complete").0
}

#[test]
fn hint_is_deleted_after_durable_receipt() {
    let key = Fixture::new(5).find_owned_or_unowned_key(false);
    let (mut fixture, owner) = hint_holder(&key);
    assert_eq!(hint_count(&fixture), 1);
    let to = deliver(&mut fixture, &hint_vector());
    assert_eq!(to, [owner]);
    assert_eq!(hint_count(&fixture), 0);
}

#[test]
fn departed_node_finishes_cleanup_only_after_delivering_hints() {
    let key = Fixture::new(5).find_owned_or_unowned_key(false);
    let (mut fixture, _) = hint_holder(&key);
    fixture.adopt_config(&stable_config(&fixture.config(), &[2, 3, 4, 5]));
    fixture.advance_ms(5_000);
    assert!(!fixture.node.state_view().ring_change_progress().is_cleaned_up);
    fixture.take_handoffs();
    deliver(&mut fixture, &hint_vector());
    fixture.advance_ms(5_000);
    assert!(fixture.node.state_view().ring_change_progress().is_cleaned_up);
}

#[test]
fn hint_is_kept_when_receipt_lacks_its_versions() {
    let key = Fixture::new(5).find_owned_or_unowned_key(false);
    let (mut fixture, _) = hint_holder(&key);
    deliver(&mut fixture, &VersionVector::new());
    assert_eq!(hint_count(&fixture), 1, "it is delivered again");
}

#[test]
fn node_rejects_hint_for_itself() {
    let mut fixture = Fixture::new(5);
    let key = fixture.find_owned_or_unowned_key(true);
    let record_key = fixture.record_key(&key);
    let body = HintMessage::Store {
        epoch: fixture.node.state_view().config().epoch,
        record: fixture.record_written_by_peer(&key, "kept"),
        key: record_key,
        owner: member_id(1),
        gc_epoch: GcEpoch::ZERO,
    };
    fixture.receive(2, Message::Hint { id: RpcId(1), body });
    assert_eq!(hint_count(&fixture), 0);
}

/// Returns what the node reports to `cluster wait-converged`.
fn merkle_roots(fixture: &mut Fixture) -> MerkleRoots {
    let body = TreeMessage::AskRoots(AskRoots { compare: false });
    fixture.receive(2, Message::Tree { id: RpcId(7), body });
    let mut sent = fixture.take_sent_messages(|message| match message {
        Message::Tree { body: TreeMessage::Roots(roots), .. } => Some(roots.clone()),
        _ => None,
    });
    sent.remove(0).1
}

#[test]
fn rescan_that_a_comparison_requests_does_not_delay_convergence() {
    let mut fixture = Fixture::new(3);
    fixture.advance_ms(5_000);
    fixture.holds_reads = true;
    fixture.hold_disk_completions();
    let body = TreeMessage::CompareHashes {
        epoch: fixture.config().epoch,
        placement: Placement::new(3),
        branches: Vec::new(),
        suspect_leaves: vec![1, 2, 3],
    };
    fixture.receive(2, Message::Tree { id: RpcId(6), body });
    assert!(!fixture.node.components.anti_entropy.are_trees_built(), "a rescan is pending");
    assert!(merkle_roots(&mut fixture).ready);
    fixture.node.components.anti_entropy.schedule_leaf_rescan(0);
    assert!(!merkle_roots(&mut fixture).ready, "a record is corrupt");
}

#[test]
fn hint_updated_during_delivery_is_kept() {
    let key = Fixture::new(5).find_owned_or_unowned_key(false);
    let (mut fixture, owner) = hint_holder(&key);
    fixture.advance_ms(500);
    let (to, id) = fixture.take_handoffs()[0];
    let record_key = fixture.record_key(&key);
    let newer = put(None, &mut dot_allocator(8), 8, &[], Some("newer"));
    let body = HintMessage::Store {
        epoch: fixture.config().epoch,
        record: encoded_record(&record_key, newer),
        key: record_key,
        owner,
        gc_epoch: GcEpoch::ZERO,
    };
    fixture.receive(2, Message::Hint { id: RpcId(2), body });
    assert_eq!(merkle_roots(&mut fixture).hint_lag_ms, None, "nothing was delivered yet");
    fixture.ack_handoff(to, id, WriteAck::Durable, &hint_vector());
    assert_eq!(hint_count(&fixture), 1, "its owner lacks the newer version");
    let lag = merkle_roots(&mut fixture).hint_lag_ms;
    assert!(lag.is_some_and(|lag| lag <= 501), "the earlier version was delivered: {lag:?}");
}

#[test]
fn hint_delivery_backs_off_for_unresponsive_owner() {
    let key = Fixture::new(5).find_owned_or_unowned_key(false);
    let (mut fixture, _) = hint_holder(&key);
    let attempts = |fixture: &mut Fixture| {
        fixture.advance_ms(60_000);
        let sent = fixture.take_handoffs().into_iter();
        sent.map(|(_, id)| id).collect::<BTreeSet<_>>().len()
    };
    let first = attempts(&mut fixture);
    let second = attempts(&mut fixture);
    assert!(second > 0 && second < first, "{first}, then {second}");
}

#[test]
fn hint_delivery_waits_until_owner_is_up() {
    let key = Fixture::new(5).find_owned_or_unowned_key(false);
    let (mut fixture, owner) = hint_holder(&key);
    fixture.stop_peer(owner);
    fixture.take_handoffs();
    fixture.advance_ms(30_000);
    assert_eq!(fixture.take_handoffs(), []);
    fixture.restart_peers();
    fixture.advance_ms(1_000);
    assert_eq!(fixture.take_handoffs()[0].0, owner, "it is not late");
}

#[test]
fn hints_are_delivered_after_restart_without_traffic() {
    let key = Fixture::new(5).find_owned_or_unowned_key(false);
    let (mut fixture, owner) = hint_holder(&key);
    fixture.restart();
    assert_eq!(deliver(&mut fixture, &hint_vector()), [owner]);
    assert_eq!(hint_count(&fixture), 0);
}

/// A backup relies on this to tell that a node which reports no hints may have some.
#[test]
fn node_that_is_reading_its_hints_has_a_reason_in_the_report_but_is_not_silent() {
    use quorate_wire::{MaintenanceReply, MaintenanceRequest, Response};
    let mut fixture = Fixture::new(1);
    fixture.restart();
    for reasons in [1, 0] {
        let request = fixture.request(MaintenanceRequest::Hints.with_timeout(1_000));
        let reply = fixture.reply_for(request);
        let Some(Response::Maintenance(MaintenanceReply::Hints(report))) = reply else {
            panic!("{reply:?}");
        };
        assert_eq!((report.reasons.len(), report.silent.len()), (reasons, 0));
        fixture.advance_ms(1_000);
    }
}

#[test]
fn hint_for_departed_node_goes_to_all_owners() {
    let mut fixture = Fixture::new(5);
    let without = |gone: usize| {
        let members: Vec<usize> = (1..=5).filter(|number| *number != gone).collect();
        (member_id(gone), stable_config(&fixture.config(), &members))
    };
    let configs: BTreeMap<_, _> = (2..=5).map(without).collect();
    let owners =
        |config: &ClusterConfig, token| config.ring.owners(Token::new(token), Placement::new(3));
    let key = fixture.find_key(|record_key, before| {
        let after = configs.get(&before[0]);
        after.is_some_and(|after| !owners(after, record_key.token).contains(&member_id(1)))
    });
    let departed;
    (fixture, departed) = hint_holder(&key);
    let after = &configs[&departed];
    let expected = owners(after, fixture.record_key(&key).token);
    fixture.adopt_config(after);
    fixture.advance_ms(1_000);
    let mut sent: BTreeMap<MemberId, RpcId> = fixture.take_handoffs().into_iter().collect();
    sent.remove(&departed);
    let to: BTreeSet<MemberId> = sent.keys().copied().collect();
    assert_eq!(to, expected.into_iter().collect());
    let (last, id) = sent.pop_last().expect("there are three");
    for (to, id) in sent {
        fixture.ack_handoff(to, id, WriteAck::Durable, &hint_vector());
    }
    assert_eq!(hint_count(&fixture), 1, "one owner may lack it");
    fixture.ack_handoff(last, id, WriteAck::Durable, &hint_vector());
    assert_eq!(hint_count(&fixture), 0);
}

#[test]
fn handoff_receipt_is_sent_once_durable() {
    let mut fixture = Fixture::new(3);
    let key = fixture.find_owned_or_unowned_key(true);
    let record_key = fixture.record_key(&key);
    let epoch = fixture.config().epoch;
    let request = Handoff {
        records: vec![HandoffRecord {
            key: record_key,
            record: fixture.record_written_by_peer(&key, "kept"),
            hash: None,
            gc_epoch: GcEpoch::ZERO,
        }],
    };
    let receipts = |fixture: &mut Fixture| {
        fixture.take_sent_messages(|message| match message {
            Message::Receipt { reply, .. } => Some(reply.verdicts[0].clone()),
            _ => None,
        })
    };
    fixture.hold_disk_completions();
    fixture.receive(2, Message::Handoff { id: RpcId(1), epoch, request });
    assert_eq!(receipts(&mut fixture), []);
    fixture.release_disk_completions();
    assert_eq!(receipts(&mut fixture), [(member_id(2), (WriteAck::Durable, hint_vector()))]);
}

#[test]
fn hint_lookup_returns_all_hints_of_key() {
    let key = Fixture::new(5).find_owned_or_unowned_key(false);
    let (mut fixture, owner) = hint_holder(&key);
    let record_key = fixture.record_key(&key);
    let body = HintMessage::Fetch(FetchHints { key: record_key });
    fixture.receive(3, Message::Hint { id: RpcId(1), body });
    let responses = fixture.take_sent_messages(|message| match message {
        Message::Hint {
            body: HintMessage::Fetched(StoredHints { complete, hints, .. }), ..
        } => Some((*complete, hints.clone())),
        _ => None,
    });
    let hinted = fixture.record_written_by_peer(&key, "kept");
    assert_eq!(responses, [(member_id(3), (true, vec![(owner, hinted)]))]);
}

#[test]
fn low_disk_accepts_only_delete_hints() {
    let mut fixture = Fixture::new(5);
    let key = fixture.find_owned_or_unowned_key(false);
    fixture.node.update_host_status(HostStatus { disk_low: true, ..HostStatus::default() });
    for (value, expected) in [(Some("value"), 0), (None, 1)] {
        let record_key = fixture.record_key(&key);
        let version = put(None, &mut dot_allocator(9), 9, &[], value);
        let body = HintMessage::Store {
            epoch: fixture.config().epoch,
            record: encoded_record(&record_key, version),
            key: record_key,
            owner: member_id(3),
            gc_epoch: GcEpoch::ZERO,
        };
        fixture.receive(2, Message::Hint { id: RpcId(1), body });
        assert_eq!(hint_count(&fixture), expected);
    }
}

#[test]
fn departed_node_with_hint_does_not_tell_peers_that_cleanup_is_done() {
    let reports_clean = |mut fixture: Fixture| {
        fixture.adopt_config(&stable_config(&fixture.config(), &[2, 3, 4, 5]));
        fixture.take_sent_messages(|_| Some(()));
        fixture.advance_ms(10_000);
        let reports = fixture.take_sent_messages(|message| match message {
            Message::Ring { message: RingMessage::ProgressReport(progress), .. } => {
                Some(progress.is_cleaned_up)
            }
            _ => None,
        });
        reports.iter().any(|(_, clean)| *clean)
    };
    assert!(reports_clean(Fixture::new(5)));
    assert!(!reports_clean(hint_holder(&Fixture::new(5).find_owned_or_unowned_key(false)).0));
}
