//! How data gets to its new owners, and what holds meanwhile.

use bytes::Bytes;
use quorate_ring::{Placement, Token};
use quorate_wire::{Limit, RingRequest};

use super::*;
use crate::{
    message::{
        Verdict,
        ring::{Item, PullRequest},
    },
    node::fixture::moving,
    sync::merkle::hash::Hasher,
};

/// Another node sends a copy that it has planned under this epoch.
fn copy(bench: &mut Bench, key: &str, epoch: RingEpoch) {
    let place = bench.place(key);
    let copy = Message::Replicate {
        id: RpcId(1),
        epoch,
        key: place,
        record: bench.record(key, "value"),
        generation: 0,
    };
    bench.hear(2, copy);
}

/// Whether the copy was acknowledged, or refused because of its epoch. None without an answer.
fn acknowledged(bench: &mut Bench) -> Option<bool> {
    let answers = bench.take(|message| match message {
        Message::Replicated {
            verdict: Verdict::Durable,
            ..
        } => Some(true),
        Message::Ring {
            message: RingMessage::Stale(_),
            ..
        } => Some(false),
        _ => None,
    });
    answers.first().map(|(_, acknowledged)| *acknowledged)
}

/// A key whose owners change with this configuration, or do not. `n1` is an owner before.
fn key(bench: &Bench, config: &ClusterConfig, moves: bool) -> String {
    bench.key_with(|address, owners| {
        owners.contains(&node(1)) && config.moved(Token::new(address.token)) == moves
    })
}

#[test]
fn a_new_owner_pulls_from_every_old_owner_that_is_not_dead() {
    for dead in [None, Some(node(5))] {
        let mut bench = Bench::new(5);
        let before = bench.config().ring;
        let mut without = moving(&bench.config(), &[1, 2, 3, 4]);
        without.dead.extend(dead);
        bench.adopt(&without);
        let pulled = bench.transfer(&[]);
        assert!(!pulled.is_empty());
        for (_, tokens) in &pulled {
            let same = pulled.iter().filter(|(_, other)| other == tokens);
            let mut sources: Vec<NodeId> = same.map(|(from, _)| *from).collect();
            let owners = before.owners(Token::new(*tokens.start()), Placement::new(3));
            let mut owners = owners.to_vec();
            owners.retain(|owner| *owner != node(1) && Some(*owner) != dead);
            sources.sort_unstable();
            owners.sort_unstable();
            assert_eq!(sources, owners);
        }
    }
}

/// The id of a request for a page, its first token, and the hashes of what the node already holds.
type Pulled = (RpcId, u64, Vec<u64>);

fn pulls(bench: &mut Bench) -> Vec<(NodeId, Pulled)> {
    bench.take(|message| match message {
        Message::Ring {
            id,
            message: RingMessage::Pull(PullRequest { first, held, .. }),
        } => Some((*id, *first, held.clone())),
        _ => None,
    })
}

#[test]
fn what_one_old_owner_has_sent_is_not_transferred_from_the_next() {
    let mut bench = Bench::new(5);
    let config = moving(&bench.config(), &[1, 2, 3, 4]);
    let key = bench.key_with(|address, owners| {
        let token = Token::new(address.token);
        !owners.contains(&node(1))
            && config
                .ring
                .owners(token, Placement::new(3))
                .contains(&node(1))
    });
    let place = bench.place(&key);
    let item = Item {
        key: place,
        record: bench.record(&key, "value"),
        generation: 0,
    };
    bench.adopt(&config);
    let mut sent = 0;
    let mut known = Vec::new();
    while sent < 3 {
        for (from, (id, first, held)) in pulls(&mut bench) {
            let tokens = config
                .ring
                .partitions()
                .tokens(config.ring.partitions().of(Token::new(item.key.token)));
            let is_its = first == *tokens.start();
            if is_its {
                known.push(held.len());
                sent += 1;
            }
            let message = RingMessage::Page {
                after: Bytes::new(),
                next: Bytes::new(),
                items: if is_its && held.is_empty() {
                    vec![item.clone()]
                } else {
                    Vec::new()
                },
                error: None,
                share: 0,
                generations: Vec::new(),
            };
            bench.answer(from, Message::Ring { id, message });
        }
        bench.pass(300);
    }
    assert_eq!(known, [0, 1, 1]);
}

#[test]
fn an_old_owner_leaves_out_what_the_new_one_holds() {
    let mut bench = Bench::new(3);
    let key = bench.key(true);
    let put = bench.put(&key, |write| write.w = Some(1));
    bench.written(put);
    let place = bench.place(&key);
    let record = bench.raw(&key).expect("it is stored");
    let mut hasher = Hasher::new(&bench.node.shared.cluster.context_key, node(9));
    let store_key = place.store_key();
    let hash = hasher.stored(&store_key, &record);
    for (held, expected) in [(vec![hash ^ 1], 1), (vec![hash], 0)] {
        let message = RingMessage::Pull(PullRequest {
            epoch: bench.config().epoch,
            after: Bytes::new(),
            first: 0,
            last: u64::MAX,
            held,
        });
        bench.hear(
            2,
            Message::Ring {
                id: RpcId(1),
                message,
            },
        );
        let pages = bench.take(|message| match message {
            Message::Ring {
                message: RingMessage::Page { items, .. },
                ..
            } => Some(items.len()),
            _ => None,
        });
        assert_eq!(pages, [(node(2), expected)]);
    }
}

#[test]
fn reads_follow_when_every_member_has_its_data() {
    let mut bench = Bench::new(3);
    bench.adopt(&moving(&bench.config(), &[1, 2, 3, 4]));
    bench.transfer(&[]);
    for from in 2..=4 {
        report(&mut bench, from, |progress| {
            progress.total = 8;
            progress.done = if from == 4 { 7 } else { 8 };
        });
    }
    bench.pass(5_000);
    let ballots = |bench: &mut Bench| {
        let said = said(bench);
        let ballots = said.iter();
        ballots
            .filter(|(_, message)| matches!(message, RingMessage::Prepare { .. }))
            .count()
    };
    assert_eq!(ballots(&mut bench), 0, "n4 would answer reads without it");
    report(&mut bench, 4, |_| {});
    bench.pass(5_000);
    assert_ne!(ballots(&mut bench), 0);
}

#[test]
fn a_copy_that_was_planned_before_a_change_is_refused_where_data_moves() {
    let mut bench = Bench::new(5);
    let config = moving(&bench.config(), &[1, 2, 3, 4]);
    let before = bench.config().epoch;
    for moves in [true, false] {
        let key = key(&bench, &config, moves);
        bench.adopt(&config);
        copy(&mut bench, &key, before);
        assert_eq!(acknowledged(&mut bench), Some(!moves));
    }
}

#[test]
fn a_copy_that_a_change_has_overtaken_is_not_acknowledged() {
    let mut bench = Bench::new(5);
    let config = moving(&bench.config(), &[1, 2, 3, 4]);
    let key = key(&bench, &config, true);
    bench.hold_disk();
    bench.adopt(&config);
    let before = bench.config().epoch;
    copy(&mut bench, &key, before);
    bench.release_disk();
    assert_eq!(acknowledged(&mut bench), Some(false));
}

#[test]
fn a_message_from_a_later_configuration_waits_until_that_is_known() {
    let mut bench = Bench::new(3);
    let config = moving(&bench.config(), &[1, 2, 3, 4]);
    let key = bench.key(true);
    copy(&mut bench, &key, config.epoch);
    assert_eq!(acknowledged(&mut bench), None);
    assert_eq!(said(&mut bench), [(node(2), RingMessage::Want)]);
    bench.adopt(&config);
    assert_eq!(acknowledged(&mut bench), Some(true));
}

/// A node that has just ceased to own the key that it holds.
fn former_owner() -> (Bench, String) {
    let mut bench = Bench::new(3);
    let config = settled(&bench.config(), &[1, 2, 3, 4]);
    let key = bench.key_with(|address, _| {
        let owners = config
            .ring
            .owners(Token::new(address.token), Placement::new(3));
        !owners.contains(&node(1))
    });
    let put = bench.put(&key, |write| write.w = Some(1));
    bench.written(put);
    bench.copies();
    bench.adopt(&config);
    (bench, key)
}

#[test]
fn a_cleanup_does_not_wait_for_a_record_of_an_old_generation() {
    let (mut bench, _) = former_owner();
    let (owner, id) = bench.copies()[0];
    let verdict = Verdict::Overloaded(Limit::WriteGeneration);
    bench.answer(owner, Message::Replicated { id, verdict });
    bench.pass(3_000);
    assert!(
        bench.copies().iter().any(|(_, new)| *new != id),
        "it is read again"
    );
}

#[test]
fn a_former_owner_deletes_a_record_when_all_owners_have_it() {
    let (mut bench, key) = former_owner();
    let mut pushed = bench.copies();
    assert_eq!(pushed.len(), 3);
    let last = pushed.pop().expect("there are three");
    for (to, id) in pushed {
        bench.durable(to, id);
    }
    assert!(bench.stored(&key).is_some(), "one owner may lack it");
    bench.durable(last.0, last.1);
    assert!(bench.stored(&key).is_none());
}

#[test]
fn a_change_can_be_taken_back_until_reads_follow_it() {
    let mut bench = Bench::new(3);
    let config = moving(&bench.config(), &[1, 2, 3, 4]);
    bench.adopt(&config);
    let abort = |bench: &mut Bench| bench.ring(RingRequest::Abort);
    let taken_back = abort(&mut bench);
    assert!(bench.reply(taken_back).is_none(), "it is being agreed on");
    bench.adopt(&config.switched(|_| NodeUuid::ANY));
    let late = abort(&mut bench);
    assert_eq!(bench.code(late), "conflict");
}
