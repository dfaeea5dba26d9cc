//! How a hint is kept and delivered.

#![allow(
    clippy::wildcard_enum_match_arm,
    reason = "a test looks for one kind of message"
)]

use std::collections::{BTreeMap, BTreeSet};

use quorate_ring::{NodeId, Placement, Token};

use crate::{
    message::{Message, RpcId, Verdict, hint::HintMessage, ring::RingMessage},
    node::fixture::{Bench, node, record, settled},
    runtime::api::Surroundings,
    versions::{
        Clock,
        tests::sample::{minter, put},
    },
};

/// A node that keeps a hint for a replica of a key, and that replica.
fn keeper(key: &str) -> (Bench, NodeId) {
    let mut bench = Bench::new(5);
    let place = bench.place(key);
    let owner = bench.node.shared.cluster.owners(&place)[0];
    let body = HintMessage::Store {
        epoch: bench.node.view().config().epoch,
        record: bench.record(key, "kept"),
        key: place,
        owner,
        generation: 0,
    };
    let id = RpcId(1);
    bench.hear(2, Message::Hint { id, body });
    let stored = bench.take(|message| match message {
        Message::Replicated { verdict, .. } => Some(verdict.clone()),
        _ => None,
    });
    assert_eq!(stored, [(node(2), Verdict::Durable)]);
    (bench, owner)
}

/// Waits until the hint is delivered, and answers that the owner has seen so much of the key.
fn deliver(bench: &mut Bench, clock: &Clock) -> Vec<NodeId> {
    let mut attempts = (0..1_000).map(|_| {
        bench.pass(10);
        deliveries(bench)
    });
    let delivered = attempts.find(|sent| !sent.is_empty());
    let delivered = delivered.expect("a hint is due within seconds");
    for delivery in &delivered {
        receipt(bench, *delivery, clock.clone());
    }
    delivered.into_iter().map(|(to, _)| to).collect()
}

/// Takes the deliveries that the node has sent.
fn deliveries(bench: &mut Bench) -> Vec<(NodeId, RpcId)> {
    bench.take(|message| match message {
        Message::Hint {
            id,
            body: HintMessage::Deliver { .. },
        } => Some(*id),
        _ => None,
    })
}

/// The receiver of a delivery has this much of the key on disk.
fn receipt(bench: &mut Bench, (from, id): (NodeId, RpcId), clock: Clock) {
    let verdict = Verdict::Durable;
    let body = HintMessage::Delivered { verdict, clock };
    bench.answer(from, Message::Hint { id, body });
}

/// The clock of the hint that [`keeper`] has.
fn clock() -> Clock {
    let kept = put(None, &mut minter(9), 9, &[], Some("kept"));
    kept.clock().clone()
}

fn held(bench: &Bench) -> usize {
    bench
        .node
        .view()
        .hints_held()
        .expect("the index is complete")
        .0
}

#[test]
fn a_hint_is_deleted_when_its_owner_has_it_on_disk() {
    let key = Bench::new(5).key(false);
    let (mut bench, owner) = keeper(&key);
    assert_eq!(held(&bench), 1);
    let to = deliver(&mut bench, &clock());
    assert_eq!(to, [owner]);
    assert_eq!(held(&bench), 0);
}

#[test]
fn a_receipt_that_does_not_cover_the_hint_proves_nothing() {
    let key = Bench::new(5).key(false);
    let (mut bench, _) = keeper(&key);
    deliver(&mut bench, &Clock::new());
    assert_eq!(held(&bench), 1, "it is delivered again");
}

#[test]
fn a_node_keeps_no_hint_for_itself() {
    let mut bench = Bench::new(5);
    let key = bench.key(true);
    let place = bench.place(&key);
    let body = HintMessage::Store {
        epoch: bench.node.view().config().epoch,
        record: bench.record(&key, "kept"),
        key: place,
        owner: node(1),
        generation: 0,
    };
    bench.hear(2, Message::Hint { id: RpcId(1), body });
    assert_eq!(held(&bench), 0);
}

#[test]
fn a_hint_that_has_changed_since_it_was_sent_stays() {
    let key = Bench::new(5).key(false);
    let (mut bench, owner) = keeper(&key);
    bench.pass(500);
    let sent = deliveries(&mut bench)[0];
    let place = bench.place(&key);
    let newer = put(None, &mut minter(8), 8, &[], Some("newer"));
    let body = HintMessage::Store {
        epoch: bench.config().epoch,
        record: record(&place, newer),
        key: place,
        owner,
        generation: 0,
    };
    bench.hear(2, Message::Hint { id: RpcId(2), body });
    receipt(&mut bench, sent, clock());
    assert_eq!(held(&bench), 1, "its owner lacks the newer version");
}

#[test]
fn a_silent_owner_is_tried_less_and_less() {
    let key = Bench::new(5).key(false);
    let (mut bench, _) = keeper(&key);
    let attempts = |bench: &mut Bench| {
        bench.pass(60_000);
        let sent = deliveries(bench).into_iter();
        sent.map(|(_, id)| id).collect::<BTreeSet<_>>().len()
    };
    let (first, second) = (attempts(&mut bench), attempts(&mut bench));
    assert!(second > 0 && second < first, "{first}, then {second}");
}

#[test]
fn a_hint_waits_until_its_owner_is_up() {
    let key = Bench::new(5).key(false);
    let (mut bench, owner) = keeper(&key);
    bench.stop(owner);
    deliveries(&mut bench);
    bench.pass(30_000);
    assert_eq!(deliveries(&mut bench), []);
    bench.start_all();
    bench.pass(1_000);
    assert_eq!(deliveries(&mut bench)[0].0, owner, "it is not late");
}

#[test]
fn hints_are_delivered_after_a_restart_without_any_traffic() {
    let key = Bench::new(5).key(false);
    let (mut bench, owner) = keeper(&key);
    bench.restart();
    assert_eq!(deliver(&mut bench, &clock()), [owner]);
    assert_eq!(held(&bench), 0);
}

#[test]
fn a_hint_for_a_node_that_has_left_goes_to_all_owners() {
    let mut bench = Bench::new(5);
    let after = settled(&bench.config(), &[1, 2, 3, 4]);
    let owners = |token| {
        after
            .ring
            .owners(Token::new(token), Placement::new(3))
            .to_vec()
    };
    let key = bench.key_with(|address, before| {
        before[0] == node(5) && !owners(address.token).contains(&node(1))
    });
    let expected = owners(bench.place(&key).token);
    (bench, _) = keeper(&key);
    bench.adopt(&after);
    bench.pass(1_000);
    let mut sent: BTreeMap<NodeId, RpcId> = deliveries(&mut bench).into_iter().collect();
    sent.remove(&node(5));
    let to: BTreeSet<NodeId> = sent.keys().copied().collect();
    assert_eq!(to, expected.into_iter().collect());
    let last = sent.pop_last().expect("there are three");
    for delivery in sent {
        receipt(&mut bench, delivery, clock());
    }
    assert_eq!(held(&bench), 1, "one owner may lack it");
    receipt(&mut bench, last, clock());
    assert_eq!(held(&bench), 0);
}

#[test]
fn the_owner_confirms_what_it_has_on_disk() {
    let mut bench = Bench::new(3);
    let key = bench.key(true);
    let place = bench.place(&key);
    let body = HintMessage::Deliver {
        epoch: bench.config().epoch,
        key: place,
        record: bench.record(&key, "kept"),
        generation: 0,
    };
    let receipts = |bench: &mut Bench| {
        bench.take(|message| match message {
            Message::Hint {
                body: HintMessage::Delivered { verdict, clock },
                ..
            } => Some((verdict.clone(), clock.clone())),
            _ => None,
        })
    };
    bench.hold_disk();
    bench.hear(2, Message::Hint { id: RpcId(1), body });
    assert_eq!(receipts(&mut bench), []);
    bench.release_disk();
    assert_eq!(
        receipts(&mut bench),
        [(node(2), (Verdict::Durable, clock()))]
    );
}

#[test]
fn a_reader_gets_all_hints_of_a_key() {
    let key = Bench::new(5).key(false);
    let (mut bench, owner) = keeper(&key);
    let place = bench.place(&key);
    let body = HintMessage::Ask { key: place };
    bench.hear(3, Message::Hint { id: RpcId(1), body });
    let told = bench.take(|message| match message {
        Message::Hint {
            body: HintMessage::Held {
                complete, hints, ..
            },
            ..
        } => Some((*complete, hints.clone())),
        _ => None,
    });
    let kept = bench.record(&key, "kept");
    assert_eq!(told, [(node(3), (true, vec![(owner, kept)]))]);
}

#[test]
fn without_disk_space_a_node_keeps_only_deletes_for_others() {
    let mut bench = Bench::new(5);
    let key = bench.key(false);
    bench.node.handle_surroundings(Surroundings {
        disk_low: true,
        ..Surroundings::default()
    });
    for (value, expected) in [(Some("value"), 0), (None, 1)] {
        let place = bench.place(&key);
        let version = put(None, &mut minter(9), 9, &[], value);
        let body = HintMessage::Store {
            epoch: bench.config().epoch,
            record: record(&place, version),
            key: place,
            owner: node(3),
            generation: 0,
        };
        bench.hear(2, Message::Hint { id: RpcId(1), body });
        assert_eq!(held(&bench), expected);
    }
}

#[test]
fn a_node_that_has_left_the_ring_is_not_clean_while_it_keeps_a_hint() {
    let says_clean = |mut bench: Bench| {
        bench.adopt(&settled(&bench.config(), &[2, 3, 4, 5]));
        bench.take(|_| Some(()));
        bench.pass(10_000);
        let reports = bench.take(|message| match message {
            Message::Ring {
                message: RingMessage::Beat(progress),
                ..
            } => Some(progress.clean),
            _ => None,
        });
        reports.iter().any(|(_, clean)| *clean)
    };
    assert!(says_clean(Bench::new(5)));
    assert!(!says_clean(keeper(&Bench::new(5).key(false)).0));
}
