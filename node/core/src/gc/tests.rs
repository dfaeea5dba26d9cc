//! Tests of tombstone GC (vote, fence, commit), with the node as initiator and as responding member.

#![allow(clippy::wildcard_enum_match_arm, reason = "a test looks for one kind of message")]

use std::time::Duration;

use quorate_model::{
    gc_epoch::GcEpoch,
    storage::gc_epochs::slot_of_token,
    versions::{
        Actor, OpHash, VersionSet,
        counter::{
            Counter, IncrementAckState, IncrementIdentity, IncrementRetention, TtlWindowEnd,
        },
        digest,
    },
};
use quorate_ring::{ConfigVoter, MemberId, NodeUuid};
use quorate_runtime::{
    effect::observability_event::Event,
    fixtures::{encoded_record, member, member_id},
    message::{
        Message, RpcId, WriteAck,
        gc::{Candidate, GcAction, GcMessage, GcReadiness},
        hint::HintMessage,
        ring_change::{RingChangeProgress, RingMessage},
    },
};
use quorate_wire::{Limit, RingRequest, StagedChange};

use crate::{
    gc::{CANDIDATES_MAX, gc_action_to_propose},
    node::fixture::Fixture,
};

/// Returns a node that is the first owner of a deleted key with an old enough tombstone, and the key.
fn with_tombstone() -> (Fixture, String) {
    let mut fixture = Fixture::new(3);
    fixture.node.shared.cluster.limits.tombstone_age = Duration::ZERO;
    let key = fixture.find_key(|_, owners| owners[0] == member_id(1));
    let delete = fixture.delete(&key, None);
    fixture.expect_written(delete);
    fixture.take_replicate_messages();
    (fixture, key)
}

/// Queues the key's tombstone, so that a GC round is due.
fn enqueue_tombstone(fixture: &mut Fixture, key: &str) {
    let record_key = fixture.record_key(key);
    let record = fixture.stored_record(key).expect("it has a tombstone");
    let proposed = (digest(&record.version_set), GcAction::Purge);
    fixture.node.components.gc.candidates.enqueue(record_key, proposed);
    fixture.advance_ms(1_100);
}

/// Takes the GC requests and responses that the node has sent.
fn take_gc_messages(fixture: &mut Fixture) -> Vec<(MemberId, (RpcId, GcMessage))> {
    fixture.take_sent_messages(|message| match message {
        Message::Gc { id, body } => Some((*id, body.clone())),
        _ => None,
    })
}

/// Simulates a member that agrees to the node's GC request.
fn accept_request(fixture: &mut Fixture, (from, (id, request)): (MemberId, (RpcId, GcMessage))) {
    let readiness = GcReadiness::Ready;
    let body = match request {
        GcMessage::Vote { candidates, .. } => GcMessage::Voted {
            readiness,
            gc_epoch: GcEpoch::ZERO,
            agreed: vec![true; candidates.len()],
        },
        GcMessage::Fence { .. } => GcMessage::Fenced { readiness },
        _ => GcMessage::Committed { done: 1 },
    };
    fixture.receive_from(from, Message::Gc { id, body });
}

/// Delivers another member's GC request to the node, and returns the node's response, if any.
fn send_request(fixture: &mut Fixture, from: usize, body: GcMessage) -> Option<GcMessage> {
    let id = RpcId(1);
    fixture.receive(from, Message::Gc { id, body });
    take_gc_messages(fixture).into_iter().map(|(_, (_, body))| body).next()
}

fn fence(fixture: &Fixture, key: &str) -> GcMessage {
    let epoch = fixture.config().epoch;
    GcMessage::Fence {
        epoch,
        slot: slot_of_token(fixture.record_key(key).token),
        gc_epoch: GcEpoch::ZERO.next(epoch),
    }
}

const fn fenced(readiness: GcReadiness) -> GcMessage {
    GcMessage::Fenced { readiness }
}

/// Returns a GC commit message that deletes the key's current record.
fn commit(fixture: &Fixture, key: &str) -> GcMessage {
    let record = fixture.stored_record(key).expect("it has a tombstone");
    let epoch = fixture.config().epoch;
    GcMessage::Commit {
        epoch,
        slot: slot_of_token(fixture.record_key(key).token),
        gc_epoch: GcEpoch::ZERO.next(epoch),
        candidates: vec![Candidate {
            record_key: fixture.record_key(key),
            digest: digest(&record.version_set),
            action: GcAction::Purge,
        }],
    }
}

/// Returns the members that the node has reported as blocking GC.
fn blocking_nodes(fixture: &Fixture) -> Vec<MemberId> {
    let events = fixture.events.iter();
    let blocked = events.filter_map(|event| match event {
        Event::GcBlocked { node, .. } => Some(*node),
        _ => None,
    });
    blocked.collect()
}

#[test]
fn gc_purges_tombstone_once_all_nodes_agree_and_block_older_writes() {
    let (mut fixture, key) = with_tombstone();
    enqueue_tombstone(&mut fixture, &key);
    for vote in take_gc_messages(&mut fixture) {
        accept_request(&mut fixture, vote);
    }
    let mut fences = take_gc_messages(&mut fixture);
    assert_eq!(fences.len(), 2);
    accept_request(&mut fixture, fences.remove(0));
    assert!(fixture.stored_record(&key).is_some(), "n3 may merge older records");
    accept_request(&mut fixture, fences.remove(0));
    assert!(fixture.stored_record(&key).is_none());
}

#[test]
fn gc_keeps_tombstone_when_owner_votes_no() {
    let (mut fixture, key) = with_tombstone();
    enqueue_tombstone(&mut fixture, &key);
    let mut votes = take_gc_messages(&mut fixture);
    accept_request(&mut fixture, votes.remove(0));
    let (from, (id, _)) = votes.remove(0);
    let body = GcMessage::Voted {
        readiness: GcReadiness::Ready,
        gc_epoch: GcEpoch::ZERO,
        agreed: vec![false],
    };
    fixture.receive_from(from, Message::Gc { id, body });
    assert_eq!(take_gc_messages(&mut fixture), [], "there is nothing to fence");
    assert!(fixture.stored_record(&key).is_some());
}

/// Returns a node that has proposed to compact a counter's only subtotal, written by a fallback, and the
/// counter's key. The owners have agreed, and all members have raised their GC epochs.
fn with_fenced_compaction() -> (Fixture, String) {
    let mut fixture = Fixture::new(3);
    fixture.node.shared.cluster.limits.tombstone_age = Duration::ZERO;
    let key = fixture.find_key(|_, owners| owners[0] == member_id(1));
    let record_key = fixture.record_key(&key);
    let mut counter = Counter::default();
    let actor = Actor { uuid: NodeUuid::new(77), epoch: 1 };
    let increment = IncrementIdentity { op: OpHash::new(1), amount: 5 };
    counter.assign_subtotal_to_ttl_window(actor, TtlWindowEnd::NEVER_EXPIRES, 0);
    counter
        .apply_increment(actor, increment, 1, true, IncrementRetention::with_recent_max(1), |_| {
            IncrementAckState::Acknowledged
        })
        .unwrap();
    let state = VersionSet::from_counter(counter);
    fixture.store_raw_record(&key, encoded_record(&record_key, state.clone()));
    let proposed = gc_action_to_propose(&fixture.node.shared.cx(), &record_key, &state).unwrap();
    fixture.node.components.gc.candidates.enqueue(record_key, proposed);
    fixture.advance_ms(1_100);
    for _ in ["vote", "fence"] {
        let mut requests = take_gc_messages(&mut fixture);
        // Ignore retransmitted requests, which come last.
        requests.truncate(2);
        for request in requests {
            accept_request(&mut fixture, request);
        }
    }
    (fixture, key)
}

#[test]
fn counter_compaction_needs_second_vote_after_older_writes_are_blocked() {
    for agrees in [true, false] {
        let (mut fixture, key) = with_fenced_compaction();
        let mut votes = take_gc_messages(&mut fixture);
        assert!(
            votes
                .iter()
                .all(|(_, (_, vote))| matches!(vote, GcMessage::Vote { is_second_vote: true, .. }))
        );
        accept_request(&mut fixture, votes.remove(0));
        let (from, (id, _)) = votes.remove(0);
        let body = GcMessage::Voted {
            readiness: GcReadiness::Ready,
            gc_epoch: GcEpoch::ZERO,
            agreed: vec![agrees],
        };
        fixture.receive_from(from, Message::Gc { id, body });
        let state = fixture.stored_record(&key).unwrap().version_set;
        let counter = state.counter().unwrap();
        assert_eq!((counter.value(), counter.subtotals.is_empty()), (Some(5), agrees));
    }
}

#[test]
fn down_member_blocks_gc() {
    let (mut fixture, key) = with_tombstone();
    fixture.stop_peer(member_id(3));
    enqueue_tombstone(&mut fixture, &key);
    assert_eq!(take_gc_messages(&mut fixture), []);
    assert_eq!(blocking_nodes(&fixture), [member_id(3)]);
    fixture.restart_peers();
    fixture.advance_ms(5_000);
    assert!(!take_gc_messages(&mut fixture).is_empty(), "the key has waited");
}

#[test]
fn node_that_only_asked_to_join_does_not_block_gc() {
    let (mut fixture, key) = with_tombstone();
    fixture.node.handle_join_request(fixture.now, &member(9)).unwrap();
    enqueue_tombstone(&mut fixture, &key);
    assert!(!take_gc_messages(&mut fixture).is_empty());
}

#[test]
fn node_in_planned_join_blocks_gc_until_it_reports_holding_no_data() {
    let (mut fixture, key) = with_tombstone();
    fixture.node.handle_join_request(fixture.now, &member(9)).unwrap();
    fixture.ring_request(RingRequest::Stage(StagedChange::Join {
        nodes: vec![member(9).name],
        zone: None,
        weight: None,
    }));
    enqueue_tombstone(&mut fixture, &key);
    assert_eq!(
        (take_gc_messages(&mut fixture).len(), blocking_nodes(&fixture)),
        (0, vec![member_id(9)])
    );
    let empty = RingChangeProgress {
        epoch: fixture.config().epoch.get(),
        is_cleaned_up: true,
        ..RingChangeProgress::default()
    };
    let id = RpcId(0);
    let message = RingMessage::ProgressReport(empty);
    fixture.receive(9, Message::Ring { id, message });
    fixture.advance_ms(5_000);
    assert!(!take_gc_messages(&mut fixture).is_empty());
}

#[test]
fn gc_round_without_responses_is_abandoned_and_retried() {
    let (mut fixture, key) = with_tombstone();
    enqueue_tombstone(&mut fixture, &key);
    let first = take_gc_messages(&mut fixture).remove(0).1.0;
    // The node abandons the GC round, and pauses up to 10 s before the next one.
    fixture.advance_ms(20_000);
    assert!(!blocking_nodes(&fixture).is_empty(), "an operator can see it");
    let last = take_gc_messages(&mut fixture).pop().expect("another round has begun").1.0;
    assert_ne!(first, last);
    assert!(fixture.stored_record(&key).is_some());
}

#[test]
fn voter_rejects_tombstone_below_minimum_age() {
    let (mut fixture, key) = with_tombstone();
    let GcMessage::Commit { epoch, slot, candidates, .. } = commit(&fixture, &key) else {
        unreachable!("the helper returns a commit message");
    };
    for (age, expected) in [(Duration::from_hours(1), false), (Duration::ZERO, true)] {
        fixture.node.shared.cluster.limits.tombstone_age = age;
        let vote =
            GcMessage::Vote { is_second_vote: false, epoch, slot, candidates: candidates.clone() };
        let Some(GcMessage::Voted { agreed, .. }) = send_request(&mut fixture, 2, vote) else {
            panic!("it votes");
        };
        assert_eq!(agreed, [expected]);
    }
}

#[test]
fn node_with_hints_in_key_range_does_not_raise_its_gc_epoch() {
    let mut fixture = Fixture::new(5);
    let key = fixture.find_owned_or_unowned_key(false);
    let record_key = fixture.record_key(&key);
    let body = HintMessage::Store {
        epoch: fixture.config().epoch,
        record: fixture.record_written_by_peer(&key, "older"),
        owner: fixture.node.shared.cluster.owners(&record_key)[0],
        key: record_key.clone(),
        gc_epoch: GcEpoch::ZERO,
    };
    let id = RpcId(1);
    fixture.receive(2, Message::Hint { id, body });
    let request = fence(&fixture, &key);
    assert_eq!(send_request(&mut fixture, 2, request), Some(fenced(GcReadiness::HasHints)));
    let gc_epoch = fixture.node.shared.replica.gc_epoch(record_key.token);
    assert_eq!(gc_epoch, GcEpoch::ZERO, "the hint would be too old to be delivered");
}

#[test]
fn gc_epoch_raise_is_acknowledged_once_durable() {
    let (mut fixture, key) = with_tombstone();
    let request = fence(&fixture, &key);
    fixture.hold_disk_completions();
    assert_eq!(send_request(&mut fixture, 2, request), None);
    fixture.release_disk_completions();
    let response = take_gc_messages(&mut fixture).remove(0).1.1;
    assert_eq!(response, fenced(GcReadiness::Ready));
    fixture.restart();
    let slot = slot_of_token(fixture.record_key(&key).token);
    let gc_epoch = fixture.node.shared.replica.gc_epochs.epoch_of_slot(slot);
    assert_eq!(gc_epoch, GcEpoch::ZERO.next(fixture.config().epoch));
}

#[test]
fn node_too_full_to_store_gc_epoch_votes_again_only_when_it_has_space() {
    let (mut fixture, key) = with_tombstone();
    let request = fence(&fixture, &key);
    let vote = GcMessage::Vote {
        epoch: fixture.config().epoch,
        slot: slot_of_token(fixture.record_key(&key).token).wrapping_add(1),
        candidates: Vec::new(),
        is_second_vote: false,
    };
    fixture.is_disk_full = true;
    assert_eq!(send_request(&mut fixture, 2, request), None);
    for initiator in [2, 3] {
        assert_eq!(send_request(&mut fixture, initiator, vote.clone()), None);
    }

    fixture.is_disk_full = false;
    send_request(&mut fixture, 3, vote.clone());
    let voted = GcMessage::Voted {
        readiness: GcReadiness::Ready,
        gc_epoch: GcEpoch::ZERO,
        agreed: Vec::new(),
    };
    assert_eq!(send_request(&mut fixture, 3, vote), Some(voted));
}

#[test]
fn request_to_raise_gc_epoch_may_be_repeated_only_by_same_node() {
    let (mut fixture, key) = with_tombstone();
    let request = fence(&fixture, &key);
    let mut send = |from| send_request(&mut fixture, from, request.clone());
    assert_eq!(send(2), Some(fenced(GcReadiness::Ready)));
    assert_eq!(send(2), Some(fenced(GcReadiness::Ready)), "its response was lost");
    assert_eq!(send(3), Some(fenced(GcReadiness::StaleGcEpoch)));
}

#[test]
fn gc_commit_deletes_nothing_until_older_writes_are_blocked() {
    let (mut fixture, key) = with_tombstone();
    let request = fence(&fixture, &key);
    let commit_request = commit(&fixture, &key);
    let done = send_request(&mut fixture, 2, commit_request.clone());
    assert_eq!(done, Some(GcMessage::Committed { done: 0 }));
    send_request(&mut fixture, 2, request);
    let done = send_request(&mut fixture, 2, commit_request);
    assert_eq!(done, Some(GcMessage::Committed { done: 1 }));
}

#[test]
fn gc_requests_from_stale_epoch_are_rejected() {
    let (mut fixture, key) = with_tombstone();
    let request = fence(&fixture, &key);
    let commit_request = commit(&fixture, &key);
    send_request(&mut fixture, 2, request.clone());
    fixture.adopt_config(&fixture.config().with_data_dir_ids(&[], String::new()));
    let response = send_request(&mut fixture, 2, request);
    assert_eq!(response, Some(fenced(GcReadiness::MovingData)));
    let done = send_request(&mut fixture, 2, commit_request);
    assert_eq!(done, Some(GcMessage::Committed { done: 0 }));
}

#[test]
fn member_raises_gc_epoch_although_config_lacks_its_data_dir_id() {
    let (mut fixture, key) = with_tombstone();
    let unnamed = ConfigVoter { node: member_id(1), uuid: NodeUuid::ANY };
    fixture.adopt_config(&fixture.config().with_data_dir_ids(&[unnamed], String::new()));
    let request = fence(&fixture, &key);
    let response = send_request(&mut fixture, 2, request);
    assert_eq!(response, Some(fenced(GcReadiness::Ready)));
}

#[test]
fn gc_voter_limits_concurrent_requests() {
    let (mut fixture, key) = with_tombstone();
    let request = fence(&fixture, &key);
    send_request(&mut fixture, 2, request);
    let (_, most) = fixture.node.components.gc.voter.request_count_and_limit();
    let keys: Vec<String> =
        fixture.keys_coordinated_here().filter(|it| *it != key).take(most + 1).collect();
    for key in &keys {
        fixture.delete(key, None);
    }
    fixture.hold_disk_completions();
    let GcMessage::Commit { slot, .. } = commit(&fixture, &key) else {
        unreachable!("the helper returns a commit message");
    };
    for key in &keys {
        let mut commit_request = commit(&fixture, key);
        if let GcMessage::Commit { slot: fenced, .. } = &mut commit_request {
            *fenced = slot;
        }
        send_request(&mut fixture, 2, commit_request);
    }
    assert_eq!(fixture.node.components.gc.voter.request_count_and_limit(), (most, most));
}

#[test]
fn write_after_gc_vote_survives_commit() {
    let (mut fixture, key) = with_tombstone();
    let request = fence(&fixture, &key);
    let commit_request = commit(&fixture, &key);
    let put = fixture.put(&key, |write| write.w = Some(1));
    fixture.expect_written(put);
    send_request(&mut fixture, 2, request);
    let done = send_request(&mut fixture, 2, commit_request);
    assert_eq!(done, Some(GcMessage::Committed { done: 0 }));
    assert!(fixture.stored_record(&key).is_some());
}

#[test]
fn write_rejected_as_older_than_last_gc_is_reread_and_resent() {
    let mut fixture = Fixture::new(3);
    let key = fixture.find_owned_or_unowned_key(true);
    let put = fixture.put(&key, |write| write.w = Some(2));
    let (to, id) = fixture.take_replicate_messages()[0];
    let slot = slot_of_token(fixture.record_key(&key).token);
    let gc_epoch = GcEpoch::ZERO.next(fixture.config().epoch);
    let body = GcMessage::StaleGcEpoch { slot, gc_epoch };
    fixture.receive_from(to, Message::Gc { id: RpcId(0), body });
    let verdict = WriteAck::Overloaded(Limit::GcEpoch);
    fixture.receive_from(to, Message::Replicated { id, verdict });
    let again = fixture.take_sent_messages(|message| match message {
        Message::Replicate { id, gc_epoch, .. } => Some((*id, *gc_epoch)),
        _ => None,
    });
    let (to, (id, sent)) = again[0];
    assert_eq!(sent, gc_epoch);
    fixture.ack_durable(to, id);
    fixture.expect_written(put);
}

#[test]
fn repeated_reports_of_same_gc_epoch_cause_one_disk_write() {
    let mut fixture = Fixture::new(3);
    let ring = fixture.config().epoch;
    let first = GcEpoch::ZERO.next(ring);
    fixture.hold_disk_completions();
    for _ in 0..10 {
        for (slot, gc_epoch) in [(7, first), (7, first.next(ring)), (8, first)] {
            let body = GcMessage::StaleGcEpoch { slot, gc_epoch };
            fixture.receive(2, Message::Gc { id: RpcId(0), body });
        }
    }
    assert_eq!(fixture.drop_held_completions(), 3);
}

#[test]
fn blocked_gc_slot_does_not_starve_other_slots() {
    let (mut fixture, key) = with_tombstone();
    fixture.node.shared.cluster.limits.gc_interval = Duration::from_secs(1);
    let free = slot_of_token(fixture.record_key(&key).token);
    let other = fixture
        .find_key(|key, owners| owners[0] == member_id(1) && slot_of_token(key.token) != free);
    let mut item = fixture.record_key(&other);
    for number in 0..CANDIDATES_MAX {
        item.key = number.to_string().into();
        let queue = &mut fixture.node.components.gc.candidates;
        queue.enqueue(item.clone(), (0, GcAction::Purge));
    }
    for _ in 0..300 {
        fixture.advance_ms(100);
        for (from, (id, request)) in take_gc_messages(&mut fixture) {
            if matches!(request, GcMessage::Vote { slot, .. } if slot != free) {
                let body = GcMessage::Voted {
                    readiness: GcReadiness::HasHints,
                    gc_epoch: GcEpoch::ZERO,
                    agreed: Vec::new(),
                };
                fixture.receive_from(from, Message::Gc { id, body });
            } else {
                accept_request(&mut fixture, (from, (id, request)));
            }
        }
    }
    assert!(!blocking_nodes(&fixture).is_empty());
    assert!(fixture.stored_record(&key).is_none());
}
