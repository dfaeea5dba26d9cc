//! Tests of how data moves to its new owners, and of requests during the move.

use quorate_model::{
    gc_epoch::GcEpoch,
    storage::{gc_epochs::slot_of_token, scan::StoreRange},
    versions::VersionVector,
};
use quorate_ring::{Placement, Token};
use quorate_runtime::{
    fixtures::{member, ring_change_config},
    message::{
        WriteAck,
        range_read::{PageExtra, RangeReadPurpose, ReadRange},
    },
    replica::merkle_hash::RecordHasher,
};
use quorate_wire::{ConditionKind, Limit, RingRequest};

use super::*;
use crate::node::fixture::range_reads::{SentRangeRead, last_transfer_page, row};

/// Delivers a copy of the key's record that another node has replicated under ring epoch `epoch`.
fn replicate(fixture: &mut Fixture, key: &str, epoch: RingEpoch) {
    let record_key = fixture.record_key(key);
    let copy = Message::Replicate {
        id: RpcId(1),
        epoch,
        key: record_key,
        record: fixture.record_written_by_peer(key, "value"),
        gc_epoch: GcEpoch::ZERO,
        overwrite: None,
    };
    fixture.receive(2, copy);
}

/// True if the node acknowledged the replicated record, false if it rejected its epoch; else `None`.
fn acknowledged(fixture: &mut Fixture) -> Option<bool> {
    let responses = fixture.take_sent_messages(|message| match message {
        Message::Replicated { verdict: WriteAck::Durable, .. } => Some(true),
        Message::Ring { message: RingMessage::StaleEpoch(_), .. } => Some(false),
        _ => None,
    });
    responses.first().map(|(_, acknowledged)| *acknowledged)
}

/// Returns a key that `n1` owns now, and whose owners change under `config` if and only if `moves`.
fn key(fixture: &Fixture, config: &ClusterConfig, moves: bool) -> String {
    fixture.find_key(|record_key, owners| {
        owners.contains(&member_id(1))
            && config.may_change_token_owners(Token::new(record_key.token)) == moves
    })
}

#[test]
fn new_owner_pulls_from_all_old_owners_except_dead() {
    for dead in [None, Some(member_id(5))] {
        let mut fixture = Fixture::new(5);
        let before = fixture.config().ring;
        let mut without = ring_change_config(&fixture.config(), &[1, 2, 3, 4]);
        without.dead.extend(dead);
        fixture.adopt_config(&without);
        let pulled = fixture.reply_to_transfer_requests(&[]);
        assert!(!pulled.is_empty());
        for (_, tokens) in &pulled {
            let same = pulled.iter().filter(|(_, other)| other == tokens);
            let mut sources: Vec<MemberId> = same.map(|(from, _)| *from).collect();
            let owners = before.owners(Token::new(*tokens.start()), Placement::new(3));
            let mut owners = owners.to_vec();
            owners.retain(|owner| *owner != member_id(1) && Some(*owner) != dead);
            sources.sort_unstable();
            owners.sort_unstable();
            assert_eq!(sources, owners);
        }
    }
}

#[test]
fn down_source_does_not_block_other_transfers() {
    let mut fixture = Fixture::new(5);
    fixture.adopt_config(&ring_change_config(&fixture.config(), &[1, 2, 3, 4]));
    let stalled = fixture.take_range_reads().remove(0);
    fixture.stop_peer(stalled.to);
    fixture.advance_ms(300);
    let started = fixture.take_range_reads();
    assert!(
        started
            .iter()
            .any(|pull| pull.to != stalled.to && pull.request.keys == stalled.request.keys)
    );
}

/// Returns how many records a transfer request lists as already present.
fn claimed_count(pull: &SentRangeRead) -> usize {
    let RangeReadPurpose::Transfer { existing_hashes: hashes, .. } = &pull.request.kind else {
        panic!("no transfer: {pull:?}")
    };
    hashes.len()
}

#[test]
fn later_sources_skip_already_transferred_records() {
    let mut fixture = Fixture::new(5);
    let config = ring_change_config(&fixture.config(), &[1, 2, 3, 4]);
    let key = fixture.find_key(|record_key, owners| {
        let token = Token::new(record_key.token);
        !owners.contains(&member_id(1))
            && config.ring.owners(token, Placement::new(3)).contains(&member_id(1))
    });
    let record_key = fixture.record_key(&key);
    let row = row(&record_key, fixture.record_written_by_peer(&key, "value"));
    fixture.adopt_config(&config);
    let mut claimed = Vec::new();
    while claimed.len() < 3 {
        for pull in fixture.take_range_reads() {
            let has_key = pull.request.keys.contains(&row.key);
            claimed.extend(has_key.then(|| claimed_count(&pull)));
            let rows = Vec::from_iter((has_key && claimed_count(&pull) == 0).then(|| row.clone()));
            fixture.receive_peer_page(&pull, Ok(last_transfer_page(rows)));
        }
        fixture.advance_ms(300);
    }
    assert_eq!(claimed, [0, 1, 1]);
}

#[test]
fn transfer_omits_records_receiver_already_has() {
    let mut fixture = Fixture::new(3);
    let key = fixture.find_owned_or_unowned_key(true);
    let put = fixture.put(&key, |write| write.w = Some(1));
    fixture.expect_written(put);
    let record_key = fixture.record_key(&key);
    let record = fixture.read_raw_record(&key).expect("it is stored");
    let mut hasher = RecordHasher::new(&fixture.node.shared.cluster.context_key, member_id(9));
    let store_key = record_key.store_key();
    let hash = hasher.hash_stored_bytes(&store_key, &record);
    for (hashes, expected) in [(hash ^ 1, 1), (hash, 0)] {
        let kind = RangeReadPurpose::Transfer {
            existing_hashes: [hashes].into(),
            skipped_placements: Vec::new(),
            only_bucket: None,
            bytes_max: usize::MAX,
        };
        let page =
            fixture.serve_range_read_locally(&ReadRange::new(kind, StoreRange::default(), 10));
        assert_eq!(page.unwrap().transferred_records().len(), expected);
    }
}

#[test]
fn transfer_sends_no_unowned_records_to_remote_site() {
    let mut fixture = Fixture::new(3);
    let key = fixture.find_owned_or_unowned_key(true);
    fixture.put(&key, |write| write.w = Some(1));
    let config = fixture.config();
    let members = (1..=3).map(member).chain(member(4).with_site("us"));
    let ring = config.ring.next_ring_for_members(members.collect()).unwrap();
    fixture.adopt_config(
        &config.begin_ring_change(ring, Vec::new(), "test".to_owned(), |_| NodeUuid::ANY),
    );
    let kind = RangeReadPurpose::Transfer {
        existing_hashes: [].into(),
        skipped_placements: Vec::new(),
        only_bucket: None,
        bytes_max: usize::MAX,
    };
    let everything = ReadRange::new(kind, StoreRange::default(), 10);
    for (from, expected) in [(2, 1), (4, 0)] {
        fixture.receive_range_read(from, &everything);
        let page = fixture.take_sent_pages().pop().unwrap().unwrap();
        assert_eq!(page.transferred_records().len(), expected);
    }
}

#[test]
fn reads_switch_to_new_ring_only_after_all_transfers_finish() {
    let mut fixture = Fixture::new(3);
    fixture.adopt_config(&ring_change_config(&fixture.config(), &[1, 2, 3, 4]));
    fixture.reply_to_transfer_requests(&[]);
    for from in 2..=4 {
        send_progress(&mut fixture, from, |progress| {
            progress.total = 8;
            progress.done = if from == 4 { 7 } else { 8 };
        });
    }
    fixture.advance_ms(5_000);
    let ballots = |fixture: &mut Fixture| {
        let sent = take_ring_messages(fixture);
        let ballots = sent.iter();
        ballots.filter(|(_, message)| matches!(message, RingMessage::Prepare { .. })).count()
    };
    assert_eq!(ballots(&mut fixture), 0, "n4 would serve reads without the data");
    send_progress(&mut fixture, 4, |_| {});
    fixture.advance_ms(5_000);
    assert_ne!(ballots(&mut fixture), 0);
}

#[test]
fn stale_epoch_write_is_rejected_only_for_moving_keys() {
    let mut fixture = Fixture::new(5);
    let config = ring_change_config(&fixture.config(), &[1, 2, 3, 4]);
    let before = fixture.config().epoch;
    for moves in [true, false] {
        let key = key(&fixture, &config, moves);
        fixture.adopt_config(&config);
        replicate(&mut fixture, &key, before);
        assert_eq!(acknowledged(&mut fixture), Some(!moves));
    }
}

#[test]
fn write_overtaken_by_ring_change_is_not_acknowledged() {
    let mut fixture = Fixture::new(5);
    let config = ring_change_config(&fixture.config(), &[1, 2, 3, 4]);
    let key = key(&fixture, &config, true);
    fixture.hold_disk_completions();
    fixture.adopt_config(&config);
    let before = fixture.config().epoch;
    replicate(&mut fixture, &key, before);
    fixture.release_disk_completions();
    assert_eq!(acknowledged(&mut fixture), Some(false));
}

#[test]
fn newer_epoch_message_waits_for_config() {
    let mut fixture = Fixture::new(3);
    let config = ring_change_config(&fixture.config(), &[1, 2, 3, 4]);
    let key = fixture.find_owned_or_unowned_key(true);
    replicate(&mut fixture, &key, config.epoch);
    assert_eq!(acknowledged(&mut fixture), None);
    assert_eq!(take_ring_messages(&mut fixture), [(member_id(2), RingMessage::FetchConfig)]);
    fixture.adopt_config(&config);
    assert_eq!(acknowledged(&mut fixture), Some(true));
}

fn vector(fixture: &Fixture, key: &str) -> VersionVector {
    let record = fixture.stored_record(key).expect("it is stored");
    record.version_set.version_vector().clone()
}

/// A node that has just ceased to own the key that it holds.
fn former_owner() -> (Fixture, String) {
    let mut fixture = Fixture::new(3);
    let config = stable_config(&fixture.config(), &[1, 2, 3, 4]);
    let key = fixture.find_key(|record_key, _| {
        let owners = config.ring.owners(Token::new(record_key.token), Placement::new(3));
        !owners.contains(&member_id(1))
    });
    let put = fixture.put(&key, |write| write.w = Some(1));
    fixture.expect_written(put);
    fixture.take_replicate_messages();
    fixture.adopt_config(&config);
    (fixture, key)
}

#[test]
fn cleanup_rereads_record_rejected_for_stale_gc_epoch() {
    let (mut fixture, _) = former_owner();
    let (owner, id) = fixture.take_handoffs()[0];
    let verdict = WriteAck::Overloaded(Limit::GcEpoch);
    fixture.ack_handoff(owner, id, verdict, &VersionVector::new());
    fixture.advance_ms(3_000);
    assert!(fixture.take_handoffs().iter().any(|(_, new)| *new != id), "it is read again");
}

#[test]
fn former_owner_deletes_record_after_all_owners_confirm() {
    let (mut fixture, key) = former_owner();
    let vector = vector(&fixture, &key);
    let mut sent = fixture.take_handoffs();
    assert_eq!(sent.len(), 3);
    let last = sent.pop().expect("there are three");
    for (to, id) in sent {
        fixture.ack_handoff(to, id, WriteAck::Durable, &vector);
    }
    assert!(fixture.stored_record(&key).is_some(), "one owner may lack it");
    fixture.ack_handoff(last.0, last.1, WriteAck::Durable, &vector);
    assert!(fixture.stored_record(&key).is_none());
}

#[test]
fn returning_owner_refetches_record_with_pending_delete() {
    let (mut fixture, key) = former_owner();
    fixture.node.shared.replica.clear_cache();
    fixture.holds_reads = true;
    fixture.hold_disk_completions();
    let vector = vector(&fixture, &key);
    for (to, id) in fixture.take_handoffs() {
        fixture.ack_handoff(to, id, WriteAck::Durable, &vector);
    }
    // Only the read before the deletion hangs.
    assert_eq!(fixture.drop_held_completions(), 1);
    fixture.adopt_config(&ring_change_config(&fixture.config(), &[1, 2, 3]));
    let store_key = fixture.record_key(&key).store_key();
    let mut claimed = Vec::new();
    for _ in 0..20 {
        for pull in fixture.take_range_reads() {
            claimed.extend(pull.request.keys.contains(&store_key).then(|| claimed_count(&pull)));
            fixture.receive_peer_page(&pull, Ok(last_transfer_page(Vec::new())));
        }
        fixture.advance_ms(300);
    }
    assert_eq!(claimed, [0, 0, 0], "each old owner must send the record");
}

#[test]
fn ring_change_can_be_aborted_until_reads_switch() {
    let mut fixture = Fixture::new(3);
    let config = ring_change_config(&fixture.config(), &[1, 2, 3, 4]);
    fixture.adopt_config(&config);
    let abort = |fixture: &mut Fixture| fixture.ring_request(RingRequest::Abort);
    let aborted = abort(&mut fixture);
    assert!(fixture.reply_for(aborted).is_none(), "it is being agreed on");
    fixture.adopt_config(&config.switch_reads_to_new_ring(|_| NodeUuid::ANY));
    let late = abort(&mut fixture);
    assert_eq!(fixture.error_code(late), "conflict");
}

/// GC epochs must move with the data, because they are the only trace of keys whose tombstones were purged.
#[test]
fn new_owner_adopts_gc_epochs_of_old_owners() {
    let mut fixture = Fixture::new(5);
    let gc_epoch = GcEpoch::ZERO.next(fixture.config().epoch);
    fixture.adopt_config(&ring_change_config(&fixture.config(), &[1, 2, 3, 4]));
    let pull = fixture.take_range_reads().remove(0);
    let first = *pull.request.keys.token_range().start();
    let mut page = last_transfer_page(Vec::new());
    page.extra = Some(PageExtra::Transfer {
        gc_epochs: vec![(slot_of_token(first), gc_epoch)],
        time_share: 0,
        missing: <_>::default(),
    });
    // Later pages omit this slot's GC epoch, so the node must adopt it from the first page.
    page.last_key = Some(pull.request.keys.start.clone());
    fixture.receive_peer_page(&pull, Ok(page));
    fixture.advance_ms(300);
    fixture.reply_to_transfer_requests(&[]);
    fixture.advance_ms(1_000);
    assert_eq!(fixture.node.shared.replica.gc_epoch(first), gc_epoch);
}

#[test]
fn ring_status_shows_health_condition_of_stuck_member() {
    let mut fixture = Fixture::new(3);
    let hanging = Some(ConditionKind::DiskHanging);
    send_progress(&mut fixture, 3, |progress| {
        progress.blocking_condition = hanging;
    });
    fixture.adopt_config(&ring_change_config(&fixture.config(), &[1, 2, 3, 4]));
    let condition = |fixture: &mut Fixture| {
        let request = fixture.ring_request(RingRequest::Transfers);
        fixture.expect_ring_status(request).transfers.iter().find_map(|row| row.obstacle)
    };
    assert_eq!(condition(&mut fixture), hanging);
    send_progress(&mut fixture, 3, |_| {});
    assert_eq!(condition(&mut fixture), None);
}

#[test]
fn unknown_condition_kind_decodes_as_other() {
    let kind = quorate_wire::decode_body(b"\xa7on_fire");
    assert_eq!(kind.ok(), Some(ConditionKind::Other));
}

#[test]
fn connection_error_is_reported_only_while_peer_is_unreachable() {
    let mut fixture = Fixture::new(3);
    fixture.node.shared.cluster.host_status.unreachable =
        vec![("n2".to_owned(), quorate_wire::ConnectCause::Other, "refused".to_owned())];
    assert_eq!(fixture.node.state_view().status().unreachable, []);
    fixture.stop_peer(member_id(2));
    assert_eq!(fixture.node.state_view().status().unreachable.len(), 1);
}
