//! Tests of how data moves to its new owners, and of requests during the move.

use quorate_ring::{Placement, Token};
use quorate_wire::{ConditionKind, Limit, RingRequest};

use super::*;
use crate::{
    message::{
        Verdict,
        range::{PageAnnex, RangeKind, ReadRange},
    },
    model::{gc_epoch::GcEpoch, versions::VersionVector},
    node::fixture::{
        member, moving,
        ranges::{SentRead, row, transfer_page},
    },
    replica::hash::Hasher,
    storage::{gc_epochs::slot_of, scan::StoreRange},
};

/// Delivers a copy of the key's record that another node has replicated under ring epoch `epoch`.
fn copy(fixture: &mut Fixture, key: &str, epoch: RingEpoch) {
    let record_key = fixture.record_key(key);
    let copy = Message::Replicate {
        id: RpcId(1),
        epoch,
        key: record_key,
        record: fixture.record(key, "value"),
        gc_epoch: GcEpoch::ZERO,
    };
    fixture.hear(2, copy);
}

/// True if the node acknowledged the replicated record, false if it refused its epoch; else `None`.
fn acknowledged(fixture: &mut Fixture) -> Option<bool> {
    let answers = fixture.take(|message| match message {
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

/// Returns a key that `n1` owns now, and whose owners change under `config` if and only if `moves`.
fn key(fixture: &Fixture, config: &ClusterConfig, moves: bool) -> String {
    fixture.key_with(|record_key, owners| {
        owners.contains(&node(1)) && config.moved(Token::new(record_key.token)) == moves
    })
}

#[test]
fn a_new_owner_pulls_from_every_old_owner_that_is_not_dead() {
    for dead in [None, Some(node(5))] {
        let mut fixture = Fixture::new(5);
        let before = fixture.config().ring;
        let mut without = moving(&fixture.config(), &[1, 2, 3, 4]);
        without.dead.extend(dead);
        fixture.adopt(&without);
        let pulled = fixture.transfer(&[]);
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

#[test]
fn a_source_that_goes_down_holds_up_no_transfer_from_the_others() {
    let mut fixture = Fixture::new(5);
    fixture.adopt(&moving(&fixture.config(), &[1, 2, 3, 4]));
    let stalled = fixture.range_reads().remove(0);
    fixture.stop(stalled.to);
    fixture.pass(300);
    let started = fixture.range_reads();
    assert!(
        started
            .iter()
            .any(|pull| pull.to != stalled.to && pull.request.keys == stalled.request.keys)
    );
}

/// Returns how many records the node says it has already.
fn held(pull: &SentRead) -> usize {
    let RangeKind::Transfer { held, .. } = &pull.request.kind else {
        panic!("no transfer: {pull:?}")
    };
    held.len()
}

#[test]
fn what_one_old_owner_has_sent_is_not_transferred_from_the_next() {
    let mut fixture = Fixture::new(5);
    let config = moving(&fixture.config(), &[1, 2, 3, 4]);
    let key = fixture.key_with(|record_key, owners| {
        let token = Token::new(record_key.token);
        !owners.contains(&node(1))
            && config
                .ring
                .owners(token, Placement::new(3))
                .contains(&node(1))
    });
    let record_key = fixture.record_key(&key);
    let row = row(&record_key, fixture.record(&key, "value"));
    fixture.adopt(&config);
    let mut known = Vec::new();
    while known.len() < 3 {
        for pull in fixture.range_reads() {
            let is_its = pull.request.keys.contains(&row.key);
            known.extend(is_its.then(|| held(&pull)));
            let rows = Vec::from_iter((is_its && held(&pull) == 0).then(|| row.clone()));
            fixture.send_page(&pull, Ok(transfer_page(rows)));
        }
        fixture.pass(300);
    }
    assert_eq!(known, [0, 1, 1]);
}

#[test]
fn an_old_owner_leaves_out_what_the_new_one_holds() {
    let mut fixture = Fixture::new(3);
    let key = fixture.key(true);
    let put = fixture.put(&key, |write| write.w = Some(1));
    fixture.written(put);
    let record_key = fixture.record_key(&key);
    let record = fixture.raw(&key).expect("it is stored");
    let mut hasher = Hasher::new(&fixture.node.shared.cluster.context_key, node(9));
    let store_key = record_key.store_key();
    let hash = hasher.hash_stored_bytes(&store_key, &record);
    for (held, expected) in [(hash ^ 1, 1), (hash, 0)] {
        let kind = RangeKind::Transfer {
            held: [held].into(),
            unwanted: Vec::new(),
            only: None,
            bytes_max: usize::MAX,
        };
        let page = fixture.own_page(&ReadRange::new(kind, StoreRange::default(), 10));
        assert_eq!(page.unwrap().transferred().len(), expected);
    }
}

#[test]
fn a_node_of_another_site_gets_no_record_that_it_does_not_own_even_if_it_asks() {
    let mut fixture = Fixture::new(3);
    let key = fixture.key(true);
    fixture.put(&key, |write| write.w = Some(1));
    let config = fixture.config();
    let members = (1..=3).map(member).chain(member(4).in_site("us"));
    let ring = config.ring.successor(members.collect()).unwrap();
    fixture.adopt(&config.moving(ring, Vec::new(), "test".to_owned(), |_| NodeUuid::ANY));
    let kind = RangeKind::Transfer {
        held: [].into(),
        unwanted: Vec::new(),
        only: None,
        bytes_max: usize::MAX,
    };
    let everything = ReadRange::new(kind, StoreRange::default(), 10);
    for (from, expected) in [(2, 1), (4, 0)] {
        fixture.read_range(from, &everything);
        let page = fixture.pages().pop().unwrap().unwrap();
        assert_eq!(page.transferred().len(), expected);
    }
}

#[test]
fn reads_follow_when_every_member_has_its_data() {
    let mut fixture = Fixture::new(3);
    fixture.adopt(&moving(&fixture.config(), &[1, 2, 3, 4]));
    fixture.transfer(&[]);
    for from in 2..=4 {
        report(&mut fixture, from, |progress| {
            progress.total = 8;
            progress.done = if from == 4 { 7 } else { 8 };
        });
    }
    fixture.pass(5_000);
    let ballots = |fixture: &mut Fixture| {
        let said = said(fixture);
        let ballots = said.iter();
        ballots
            .filter(|(_, message)| matches!(message, RingMessage::Prepare { .. }))
            .count()
    };
    assert_eq!(ballots(&mut fixture), 0, "n4 would answer reads without it");
    report(&mut fixture, 4, |_| {});
    fixture.pass(5_000);
    assert_ne!(ballots(&mut fixture), 0);
}

#[test]
fn a_copy_that_was_planned_before_a_change_is_refused_where_data_moves() {
    let mut fixture = Fixture::new(5);
    let config = moving(&fixture.config(), &[1, 2, 3, 4]);
    let before = fixture.config().epoch;
    for moves in [true, false] {
        let key = key(&fixture, &config, moves);
        fixture.adopt(&config);
        copy(&mut fixture, &key, before);
        assert_eq!(acknowledged(&mut fixture), Some(!moves));
    }
}

#[test]
fn a_copy_that_a_change_has_overtaken_is_not_acknowledged() {
    let mut fixture = Fixture::new(5);
    let config = moving(&fixture.config(), &[1, 2, 3, 4]);
    let key = key(&fixture, &config, true);
    fixture.hold_disk();
    fixture.adopt(&config);
    let before = fixture.config().epoch;
    copy(&mut fixture, &key, before);
    fixture.release_disk();
    assert_eq!(acknowledged(&mut fixture), Some(false));
}

#[test]
fn a_message_from_a_later_configuration_waits_until_that_is_known() {
    let mut fixture = Fixture::new(3);
    let config = moving(&fixture.config(), &[1, 2, 3, 4]);
    let key = fixture.key(true);
    copy(&mut fixture, &key, config.epoch);
    assert_eq!(acknowledged(&mut fixture), None);
    assert_eq!(said(&mut fixture), [(node(2), RingMessage::Want)]);
    fixture.adopt(&config);
    assert_eq!(acknowledged(&mut fixture), Some(true));
}

fn vector(fixture: &Fixture, key: &str) -> VersionVector {
    let record = fixture.stored(key).expect("it is stored");
    record.version_set.version_vector().clone()
}

/// A node that has just ceased to own the key that it holds.
fn former_owner() -> (Fixture, String) {
    let mut fixture = Fixture::new(3);
    let config = settled(&fixture.config(), &[1, 2, 3, 4]);
    let key = fixture.key_with(|record_key, _| {
        let owners = config
            .ring
            .owners(Token::new(record_key.token), Placement::new(3));
        !owners.contains(&node(1))
    });
    let put = fixture.put(&key, |write| write.w = Some(1));
    fixture.written(put);
    fixture.copies();
    fixture.adopt(&config);
    (fixture, key)
}

#[test]
fn a_cleanup_does_not_wait_for_a_record_of_an_old_gc_epoch() {
    let (mut fixture, _) = former_owner();
    let (owner, id) = fixture.handoffs()[0];
    let verdict = Verdict::Overloaded(Limit::GcEpoch);
    fixture.receipt(owner, id, verdict, &VersionVector::new());
    fixture.pass(3_000);
    assert!(
        fixture.handoffs().iter().any(|(_, new)| *new != id),
        "it is read again"
    );
}

#[test]
fn a_former_owner_deletes_a_record_when_all_owners_have_it() {
    let (mut fixture, key) = former_owner();
    let vector = vector(&fixture, &key);
    let mut sent = fixture.handoffs();
    assert_eq!(sent.len(), 3);
    let last = sent.pop().expect("there are three");
    for (to, id) in sent {
        fixture.receipt(to, id, Verdict::Durable, &vector);
    }
    assert!(fixture.stored(&key).is_some(), "one owner may lack it");
    fixture.receipt(last.0, last.1, Verdict::Durable, &vector);
    assert!(fixture.stored(&key).is_none());
}

#[test]
fn a_node_that_owns_a_record_again_does_not_claim_it_while_its_deletion_waits() {
    let (mut fixture, key) = former_owner();
    fixture.node.shared.replica.forget_cached();
    fixture.holds_reads = true;
    fixture.hold_disk();
    let vector = vector(&fixture, &key);
    for (to, id) in fixture.handoffs() {
        fixture.receipt(to, id, Verdict::Durable, &vector);
    }
    // Only the read before the deletion hangs.
    assert_eq!(fixture.lose_held(), 1);
    fixture.adopt(&moving(&fixture.config(), &[1, 2, 3]));
    let store_key = fixture.record_key(&key).store_key();
    let mut claimed = Vec::new();
    for _ in 0..20 {
        for pull in fixture.range_reads() {
            claimed.extend(pull.request.keys.contains(&store_key).then(|| held(&pull)));
            fixture.send_page(&pull, Ok(transfer_page(Vec::new())));
        }
        fixture.pass(300);
    }
    assert_eq!(claimed, [0, 0, 0], "each old owner must send the record");
}

#[test]
fn a_change_can_be_aborted_until_reads_follow_it() {
    let mut fixture = Fixture::new(3);
    let config = moving(&fixture.config(), &[1, 2, 3, 4]);
    fixture.adopt(&config);
    let abort = |fixture: &mut Fixture| fixture.ring(RingRequest::Abort);
    let taken_back = abort(&mut fixture);
    assert!(fixture.reply(taken_back).is_none(), "it is being agreed on");
    fixture.adopt(&config.switched(|_| NodeUuid::ANY));
    let late = abort(&mut fixture);
    assert_eq!(fixture.code(late), "conflict");
}

/// The GC epochs are all that is left of keys whose tombstones were collected.
#[test]
fn a_new_owner_adopts_the_gc_epochs_of_the_old_ones() {
    let mut fixture = Fixture::new(5);
    let gc_epoch = GcEpoch::ZERO.next(fixture.config().epoch);
    fixture.adopt(&moving(&fixture.config(), &[1, 2, 3, 4]));
    let pull = fixture.range_reads().remove(0);
    let first = *pull.request.keys.tokens().start();
    let mut page = transfer_page(Vec::new());
    page.annex = Some(PageAnnex::Transfer {
        gc_epochs: vec![(slot_of(first), gc_epoch)],
        share: 0,
        missing: <_>::default(),
    });
    // The next page names only the slots from its own start on.
    page.stop = Some(pull.request.keys.start.clone());
    fixture.send_page(&pull, Ok(page));
    fixture.pass(300);
    fixture.transfer(&[]);
    fixture.pass(1_000);
    assert_eq!(fixture.node.shared.replica.gc_epoch(first), gc_epoch);
}

#[test]
fn a_member_that_cannot_adopt_a_change_is_reported_with_its_obstacle() {
    let mut fixture = Fixture::new(3);
    let hanging = Some(ConditionKind::DiskHanging);
    report(&mut fixture, 3, |progress| progress.obstacle = hanging);
    fixture.adopt(&moving(&fixture.config(), &[1, 2, 3, 4]));
    let obstacle = |fixture: &mut Fixture| {
        let asked = fixture.ring(RingRequest::Transfers);
        fixture
            .changed(asked)
            .transfers
            .iter()
            .find_map(|row| row.obstacle)
    };
    assert_eq!(obstacle(&mut fixture), hanging);
    report(&mut fixture, 3, |_| {});
    assert_eq!(obstacle(&mut fixture), None);
}

#[test]
fn a_condition_of_a_later_release_does_not_make_a_report_unreadable() {
    let kind = quorate_wire::decode_body(b"\xa7on_fire");
    assert_eq!(kind.ok(), Some(ConditionKind::Other));
}

#[test]
fn a_failed_connection_is_reported_only_while_the_peer_is_unreachable() {
    let mut fixture = Fixture::new(3);
    fixture.node.shared.cluster.host_status.unreachable = vec![(
        "n2".to_owned(),
        quorate_wire::ConnectCause::Other,
        "refused".to_owned(),
    )];
    assert_eq!(fixture.node.view().status().unreachable, []);
    fixture.stop(node(2));
    assert_eq!(fixture.node.view().status().unreachable.len(), 1);
}
