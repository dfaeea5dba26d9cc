//! How a hint is kept and delivered.

#![allow(
    clippy::wildcard_enum_match_arm,
    reason = "a test looks for one kind of message"
)]

use std::collections::{BTreeMap, BTreeSet};

use quorate_ring::{NodeId, Placement, Token};

use crate::{
    effect::api::HostStatus,
    message::{
        Message, RpcId, Verdict,
        handoff::{Handoff, HandoffRecord},
        hint::{FetchHints, HeldHints, HintMessage},
        ring::RingMessage,
    },
    model::{
        gc_epoch::GcEpoch,
        versions::{
            VersionVector,
            tests::sample::{minter, put},
        },
    },
    node::fixture::{Fixture, node, record, settled},
};

/// Returns a node that keeps a hint for `key`, and the replica that the hint is meant for.
fn hint_holder(key: &str) -> (Fixture, NodeId) {
    let mut fixture = Fixture::new(5);
    let record_key = fixture.record_key(key);
    let owner = fixture.node.shared.cluster.owners(&record_key)[0];
    let body = HintMessage::Store {
        epoch: fixture.node.view().config().epoch,
        record: fixture.record(key, "kept"),
        key: record_key,
        owner,
        gc_epoch: GcEpoch::ZERO,
    };
    let id = RpcId(1);
    fixture.hear(2, Message::Hint { id, body });
    let stored = fixture.take(|message| match message {
        Message::Replicated { verdict, .. } => Some(verdict.clone()),
        _ => None,
    });
    assert_eq!(stored, [(node(2), Verdict::Durable)]);
    (fixture, owner)
}

/// Waits until the node sends the hint, answers with receipts for `vector`, and returns the receivers.
fn deliver(fixture: &mut Fixture, vector: &VersionVector) -> Vec<NodeId> {
    let mut attempts = (0..1_000).map(|_| {
        fixture.pass(10);
        fixture.handoffs()
    });
    let delivered = attempts.find(|sent| !sent.is_empty());
    let delivered = delivered.expect("a hint is due within seconds");
    for &(to, id) in &delivered {
        fixture.receipt(to, id, Verdict::Durable, vector);
    }
    delivered.into_iter().map(|(to, _)| to).collect()
}

/// The version vector of the hint that [`hint_holder`] has.
fn vector() -> VersionVector {
    let kept = put(None, &mut minter(9), 9, &[], Some("kept"));
    kept.version_vector().clone()
}

fn held(fixture: &Fixture) -> usize {
    fixture
        .node
        .view()
        .hints_held()
        .expect("the index is complete")
        .0
}

#[test]
fn a_hint_is_deleted_when_its_owner_has_it_on_disk() {
    let key = Fixture::new(5).key(false);
    let (mut fixture, owner) = hint_holder(&key);
    assert_eq!(held(&fixture), 1);
    let to = deliver(&mut fixture, &vector());
    assert_eq!(to, [owner]);
    assert_eq!(held(&fixture), 0);
}

#[test]
fn a_node_that_has_left_is_not_empty_before_it_has_delivered_its_hints() {
    let key = Fixture::new(5).key(false);
    let (mut fixture, _) = hint_holder(&key);
    fixture.adopt(&settled(&fixture.config(), &[2, 3, 4, 5]));
    fixture.pass(5_000);
    assert!(!fixture.node.view().progress_of_moves().clean);
    fixture.handoffs();
    deliver(&mut fixture, &vector());
    fixture.pass(5_000);
    assert!(fixture.node.view().progress_of_moves().clean);
}

#[test]
fn a_receipt_that_does_not_cover_the_hint_proves_nothing() {
    let key = Fixture::new(5).key(false);
    let (mut fixture, _) = hint_holder(&key);
    deliver(&mut fixture, &VersionVector::new());
    assert_eq!(held(&fixture), 1, "it is delivered again");
}

#[test]
fn a_node_keeps_no_hint_for_itself() {
    let mut fixture = Fixture::new(5);
    let key = fixture.key(true);
    let record_key = fixture.record_key(&key);
    let body = HintMessage::Store {
        epoch: fixture.node.view().config().epoch,
        record: fixture.record(&key, "kept"),
        key: record_key,
        owner: node(1),
        gc_epoch: GcEpoch::ZERO,
    };
    fixture.hear(2, Message::Hint { id: RpcId(1), body });
    assert_eq!(held(&fixture), 0);
}

#[test]
fn a_hint_that_has_changed_since_it_was_sent_stays() {
    let key = Fixture::new(5).key(false);
    let (mut fixture, owner) = hint_holder(&key);
    fixture.pass(500);
    let (to, id) = fixture.handoffs()[0];
    let record_key = fixture.record_key(&key);
    let newer = put(None, &mut minter(8), 8, &[], Some("newer"));
    let body = HintMessage::Store {
        epoch: fixture.config().epoch,
        record: record(&record_key, newer),
        key: record_key,
        owner,
        gc_epoch: GcEpoch::ZERO,
    };
    fixture.hear(2, Message::Hint { id: RpcId(2), body });
    fixture.receipt(to, id, Verdict::Durable, &vector());
    assert_eq!(held(&fixture), 1, "its owner lacks the newer version");
}

#[test]
fn a_silent_owner_is_tried_less_and_less() {
    let key = Fixture::new(5).key(false);
    let (mut fixture, _) = hint_holder(&key);
    let attempts = |fixture: &mut Fixture| {
        fixture.pass(60_000);
        let sent = fixture.handoffs().into_iter();
        sent.map(|(_, id)| id).collect::<BTreeSet<_>>().len()
    };
    let first = attempts(&mut fixture);
    let second = attempts(&mut fixture);
    assert!(second > 0 && second < first, "{first}, then {second}");
}

#[test]
fn a_hint_waits_until_its_owner_is_up() {
    let key = Fixture::new(5).key(false);
    let (mut fixture, owner) = hint_holder(&key);
    fixture.stop(owner);
    fixture.handoffs();
    fixture.pass(30_000);
    assert_eq!(fixture.handoffs(), []);
    fixture.start_all();
    fixture.pass(1_000);
    assert_eq!(fixture.handoffs()[0].0, owner, "it is not late");
}

#[test]
fn hints_are_delivered_after_a_restart_without_any_traffic() {
    let key = Fixture::new(5).key(false);
    let (mut fixture, owner) = hint_holder(&key);
    fixture.restart();
    assert_eq!(deliver(&mut fixture, &vector()), [owner]);
    assert_eq!(held(&fixture), 0);
}

#[test]
fn a_hint_for_a_node_that_has_left_goes_to_all_owners() {
    let mut fixture = Fixture::new(5);
    let after = settled(&fixture.config(), &[1, 2, 3, 4]);
    let owners = |token| {
        after
            .ring
            .owners(Token::new(token), Placement::new(3))
            .to_vec()
    };
    let key = fixture.key_with(|record_key, before| {
        before[0] == node(5) && !owners(record_key.token).contains(&node(1))
    });
    let expected = owners(fixture.record_key(&key).token);
    (fixture, _) = hint_holder(&key);
    fixture.adopt(&after);
    fixture.pass(1_000);
    let mut sent: BTreeMap<NodeId, RpcId> = fixture.handoffs().into_iter().collect();
    sent.remove(&node(5));
    let to: BTreeSet<NodeId> = sent.keys().copied().collect();
    assert_eq!(to, expected.into_iter().collect());
    let (last, id) = sent.pop_last().expect("there are three");
    for (to, id) in sent {
        fixture.receipt(to, id, Verdict::Durable, &vector());
    }
    assert_eq!(held(&fixture), 1, "one owner may lack it");
    fixture.receipt(last, id, Verdict::Durable, &vector());
    assert_eq!(held(&fixture), 0);
}

#[test]
fn the_owner_confirms_what_it_has_on_disk() {
    let mut fixture = Fixture::new(3);
    let key = fixture.key(true);
    let record_key = fixture.record_key(&key);
    let epoch = fixture.config().epoch;
    let request = Handoff {
        records: vec![HandoffRecord {
            key: record_key,
            record: fixture.record(&key, "kept"),
            hash: None,
            gc_epoch: GcEpoch::ZERO,
        }],
    };
    let receipts = |fixture: &mut Fixture| {
        fixture.take(|message| match message {
            Message::Receipt { reply, .. } => Some(reply.verdicts[0].clone()),
            _ => None,
        })
    };
    fixture.hold_disk();
    fixture.hear(
        2,
        Message::Handoff {
            id: RpcId(1),
            epoch,
            request,
        },
    );
    assert_eq!(receipts(&mut fixture), []);
    fixture.release_disk();
    assert_eq!(
        receipts(&mut fixture),
        [(node(2), (Verdict::Durable, vector()))]
    );
}

#[test]
fn a_reader_gets_all_hints_of_a_key() {
    let key = Fixture::new(5).key(false);
    let (mut fixture, owner) = hint_holder(&key);
    let record_key = fixture.record_key(&key);
    let body = HintMessage::Ask(FetchHints { key: record_key });
    fixture.hear(3, Message::Hint { id: RpcId(1), body });
    let told = fixture.take(|message| match message {
        Message::Hint {
            body: HintMessage::Held(HeldHints {
                complete, hints, ..
            }),
            ..
        } => Some((*complete, hints.clone())),
        _ => None,
    });
    let kept = fixture.record(&key, "kept");
    assert_eq!(told, [(node(3), (true, vec![(owner, kept)]))]);
}

#[test]
fn without_disk_space_a_node_keeps_only_deletes_for_others() {
    let mut fixture = Fixture::new(5);
    let key = fixture.key(false);
    fixture.node.handle_host_status(HostStatus {
        disk_low: true,
        ..HostStatus::default()
    });
    for (value, expected) in [(Some("value"), 0), (None, 1)] {
        let record_key = fixture.record_key(&key);
        let version = put(None, &mut minter(9), 9, &[], value);
        let body = HintMessage::Store {
            epoch: fixture.config().epoch,
            record: record(&record_key, version),
            key: record_key,
            owner: node(3),
            gc_epoch: GcEpoch::ZERO,
        };
        fixture.hear(2, Message::Hint { id: RpcId(1), body });
        assert_eq!(held(&fixture), expected);
    }
}

#[test]
fn a_node_that_has_left_the_ring_is_not_clean_while_it_keeps_a_hint() {
    let says_clean = |mut fixture: Fixture| {
        fixture.adopt(&settled(&fixture.config(), &[2, 3, 4, 5]));
        fixture.take(|_| Some(()));
        fixture.pass(10_000);
        let reports = fixture.take(|message| match message {
            Message::Ring {
                message: RingMessage::Beat(progress),
                ..
            } => Some(progress.clean),
            _ => None,
        });
        reports.iter().any(|(_, clean)| *clean)
    };
    assert!(says_clean(Fixture::new(5)));
    assert!(!says_clean(hint_holder(&Fixture::new(5).key(false)).0));
}
