//! Tests the forwarding of writes to a replica of their key.

#![allow(clippy::wildcard_enum_match_arm, reason = "a test looks for one kind of message")]

use std::time::Duration;

use quorate_model::{gc_epoch::GcEpoch, storage::RecordKey};
use quorate_ring::{MemberId, NodeUuid};
use quorate_runtime::{
    fixtures::{member_id, record_key, ring_change_config, ring_for},
    message::{
        ForwardRequest, Message, ReplicaKeyState, RpcId, fetch_record::FetchReply,
        ring_change::RingMessage,
    },
};
use quorate_wire::{
    BucketOptions, Cause, ErrorBody, ErrorCode, GetRequest, Mode, Request, Response, WriteReply,
    WriteRequest,
};

use crate::node::fixture::Fixture;

/// A write that the node has forwarded to a replica.
struct SentForward {
    to: MemberId,
    id: RpcId,
    write: WriteRequest,
    is_fallback: bool,
    time_left: Duration,
}

fn take_forwards(fixture: &mut Fixture) -> Vec<SentForward> {
    let taken = fixture.take_sent_messages(|message| match message {
        Message::Forward(forward) => {
            let ForwardRequest { id, write, is_fallback, time_left, .. } = &**forward;
            Some((*id, write.clone(), *is_fallback, *time_left))
        }
        _ => None,
    });
    let taken = taken.into_iter();
    taken
        .map(|(to, (id, write, is_fallback, time_left))| SentForward {
            to,
            id,
            write,
            is_fallback,
            time_left,
        })
        .collect()
}

/// Returns a node that is no replica of a key, the id of a client's put of that key, and the
/// message with which the node has forwarded the put.
fn start_forwarded_put() -> (Fixture, u64, SentForward) {
    let mut fixture = Fixture::new(5);
    let key = fixture.find_owned_or_unowned_key(false);
    let put = fixture.put(&key, |_| {});
    let first = take_forwards(&mut fixture).remove(0);
    (fixture, put, first)
}

fn respond(fixture: &mut Fixture, forwarded: &SentForward, response: Response) {
    let id = forwarded.id;
    fixture.receive_from(forwarded.to, Message::Forwarded { id, response: response.into() });
}

fn reject(fixture: &mut Fixture, forwarded: &SentForward, code: ErrorCode) {
    respond(fixture, forwarded, Response::Error(ErrorBody::new(code, "no")));
}

/// Responds to a forwarded write with `StaleEpoch`: the receiver has another ring, and did not execute it.
fn reject_as_stale(fixture: &mut Fixture, forwarded: &SentForward) {
    let message = RingMessage::StaleEpoch(fixture.config().to_bytes().into());
    let id = forwarded.id;
    fixture.receive_from(forwarded.to, Message::Ring { id, message });
}

#[test]
fn rejected_forward_tries_next_replica_without_retry_flag() {
    let (mut fixture, put, first) = start_forwarded_put();
    reject(&mut fixture, &first, ErrorCode::Overloaded);
    let next = take_forwards(&mut fixture).remove(0);
    assert_ne!(next.to, first.to, "another replica is tried immediately");
    assert!(!next.write.retry);
    respond(&mut fixture, &next, Response::Written(WriteReply::default()));
    fixture.expect_written(put);
}

/// Returns a node that knows the bucket `strong`, with `n` replicas.
fn with_strong(n: u8) -> Fixture {
    let mut fixture = Fixture::new(5);
    let mut catalogue = fixture.node.shared.cluster.catalogue.clone();
    let options =
        BucketOptions { mode: Some(Mode::Strong), n: Some(n), ..BucketOptions::default() };
    catalogue.create(member_id(2), "strong", &options, &ring_for(3)).unwrap();
    fixture
        .adopt_config(&fixture.config().with_buckets(catalogue.to_bytes().into(), String::new()));
    fixture
}

/// Returns a strong key of which the node is no owner, and whose owners in both rings meet a condition.
fn strong_key(fixture: &Fixture, meets: impl Fn(&[MemberId]) -> bool) -> String {
    let cluster = &fixture.node.shared.cluster;
    let bucket = cluster.catalogue.find("strong").unwrap();
    let is_match = |key: &String| {
        let record_key = cluster.record_key(&bucket, &key.clone().into(), &[]);
        !cluster.is_owned_here(&record_key) && meets(&cluster.owners_in_both_rings(&record_key))
    };
    (0..1_000).map(|number| number.to_string()).find(is_match).unwrap()
}

#[test]
fn strong_write_with_unknown_outcome_on_only_replica_is_retried_in_next_ring() {
    for switches in [true, false] {
        let mut fixture = with_strong(1);
        let change = ring_change_config(&fixture.config(), &[1, 2, 3, 4]);
        fixture.adopt_config(&change);
        let key = strong_key(&fixture, |owners| owners[0] == member_id(5));
        let put = fixture.put(&key, |write| "strong".clone_into(&mut write.bucket));
        let first = take_forwards(&mut fixture).remove(0);
        reject(&mut fixture, &first, ErrorCode::UnknownOutcome);
        assert!(fixture.reply_for(put).is_none());
        if switches {
            fixture.adopt_config(&change.switch_reads_to_new_ring(|_| NodeUuid::ANY));
            fixture.advance_ms(1);
            let next = take_forwards(&mut fixture).remove(0);
            assert!(next.to != first.to && next.write.retry);
        } else {
            fixture.advance_ms(600);
            assert_eq!(fixture.error_code(put), "unknown_outcome");
        }
    }
}

#[test]
fn strong_write_abandoned_by_proposer_retries_at_another_owner() {
    let mut fixture = with_strong(3);
    let key = strong_key(&fixture, |_| true);
    let put = fixture.put(&key, |write| "strong".clone_into(&mut write.bucket));
    let first = take_forwards(&mut fixture).remove(0);
    reject(&mut fixture, &first, ErrorCode::UnknownOutcome);
    let next = take_forwards(&mut fixture).remove(0);
    assert!(next.to != first.to && next.write.retry);
    respond(&mut fixture, &next, Response::Written(WriteReply::default()));
    fixture.expect_written(put);
}

#[test]
fn abandoned_strong_write_ends_once_no_owner_can_take_it() {
    let mut fixture = with_strong(3);
    let key = strong_key(&fixture, |_| true);
    let put = fixture.put(&key, |write| "strong".clone_into(&mut write.bucket));
    let first = take_forwards(&mut fixture).remove(0);
    reject(&mut fixture, &first, ErrorCode::UnknownOutcome);
    let second = take_forwards(&mut fixture).remove(0);
    for peer in (2..=5).map(member_id) {
        if peer != first.to && peer != second.to {
            fixture.stop_peer(peer);
        }
    }
    reject(&mut fixture, &second, ErrorCode::Unavailable);
    assert_eq!(fixture.error_code(put), "unknown_outcome");
}

#[test]
fn forward_rejected_by_all_replicas_is_not_applied() {
    let (mut fixture, put, first) = start_forwarded_put();
    let mut next = first;
    for _ in 0..2 {
        reject(&mut fixture, &next, ErrorCode::Overloaded);
        next = take_forwards(&mut fixture).remove(0);
    }
    reject(&mut fixture, &next, ErrorCode::Overloaded);
    assert_eq!(fixture.error_code(put), "overloaded");
    assert!(take_forwards(&mut fixture).is_empty(), "replicas that respond need no fallback");
}

#[test]
fn rejection_with_outstanding_attempt_becomes_unknown_outcome() {
    for code in
        [ErrorCode::Conflict, ErrorCode::InvalidArgument, ErrorCode::BadContext, ErrorCode::Denied]
    {
        let (mut fixture, put, first) = start_forwarded_put();
        fixture.advance_ms(2_000);
        let second = take_forwards(&mut fixture).remove(0);
        assert_ne!(second.to, first.to);
        reject(&mut fixture, &second, code);
        assert_eq!(fixture.error_code(put), "unknown_outcome", "{code:?}");
    }
}

#[test]
fn rejection_of_resent_strong_write_is_unknown_outcome_unless_marked_definite() {
    for code in [ErrorCode::Conflict, ErrorCode::NotFound, ErrorCode::InvalidArgument] {
        for (definite, expected) in [(true, code), (false, ErrorCode::UnknownOutcome)] {
            let mut fixture = with_strong(3);
            let key = strong_key(&fixture, |_| true);
            let put = fixture.put(&key, |write| "strong".clone_into(&mut write.bucket));
            let first = take_forwards(&mut fixture).remove(0);
            fixture.advance_ms(2_000);
            let last = take_forwards(&mut fixture).pop().unwrap();
            reject(&mut fixture, &first, code);
            assert_eq!(fixture.reply_for(put), None, "a later attempt may succeed");
            let error = ErrorBody { definite, ..ErrorBody::new(code, "no") };
            respond(&mut fixture, &last, Response::Error(error));
            assert_eq!(fixture.error_code(put), expected.as_str());
        }
    }
}

#[test]
fn rejection_turned_into_unknown_outcome_keeps_cause_but_drops_not_applied_claim() {
    let error = ErrorBody::new(ErrorCode::NotFound, "key k has no value to renew");
    let rejection = error.not_applied().with_cause(Cause::NothingToRenew);
    let mut fixture = with_strong(3);
    let key = strong_key(&fixture, |_| true);
    let put = fixture.put(&key, |write| "strong".clone_into(&mut write.bucket));
    fixture.advance_ms(2_000);
    let last = take_forwards(&mut fixture).pop().unwrap();
    respond(&mut fixture, &last, Response::Error(rejection));
    let Some(Response::Error(error)) = fixture.reply_for(put) else {
        panic!("the write has not failed");
    };
    assert_eq!(error.code, ErrorCode::UnknownOutcome);
    assert_eq!(error.cause, Some(Cause::NothingToRenew));
    assert!(!error.problem().contains("nothing was applied"), "{error:?}");
}

#[test]
fn forward_to_unresponsive_replicas_has_unknown_outcome() {
    let (mut fixture, put, _) = start_forwarded_put();
    fixture.advance_ms(5_100);
    assert_eq!(fixture.error_code(put), "unknown_outcome");
}

#[test]
fn fallback_coordinates_when_all_replicas_are_down() {
    let mut fixture = Fixture::new(5);
    let cluster = &fixture.node.shared.cluster;
    let fallback =
        |record_key: &RecordKey| cluster.fallbacks_in_owner_site(record_key, member_id(1))[0];
    let key = fixture.find_key(|record_key, owners| {
        !owners.contains(&member_id(1)) && fallback(record_key) != member_id(1)
    });
    let fallback = fallback(&record_key(cluster, &key));
    for peer in (2..=5).map(member_id).filter(|peer| *peer != fallback) {
        fixture.stop_peer(peer);
    }
    let strict = fixture.put(&key, |write| write.sloppy = Some(false));
    assert_eq!(fixture.error_code(strict), "unavailable");
    fixture.put(&key, |_| {});
    let forwarded = take_forwards(&mut fixture).remove(0);
    assert!(forwarded.is_fallback);
    assert_eq!(forwarded.to, fallback);
}

#[test]
fn forward_is_retried_soon_after_stale_epoch() {
    let (mut fixture, _, first) = start_forwarded_put();
    reject_as_stale(&mut fixture, &first);
    fixture.advance_ms(10);
    let again = take_forwards(&mut fixture).remove(0);
    assert!(!again.write.retry, "it was not executed");
}

#[test]
fn stale_epoch_forwards_back_off_and_time_out_as_not_applied() {
    let (mut fixture, put, first) = start_forwarded_put();
    reject_as_stale(&mut fixture, &first);
    let mut attempts = 0;
    while fixture.reply_for(put).is_none() {
        fixture.advance_ms(5);
        for attempt in take_forwards(&mut fixture) {
            reject_as_stale(&mut fixture, &attempt);
            attempts += 1;
        }
    }
    assert!((10..50).contains(&attempts), "{attempts}");
    assert_eq!(fixture.error_code(put), "unavailable");
}

#[test]
fn coordinator_timeout_error_reaches_client() {
    for is_strong in [false, true] {
        let mut fixture = with_strong(3);
        let put = if is_strong {
            let key = strong_key(&fixture, |_| true);
            fixture.put(&key, |write| "strong".clone_into(&mut write.bucket))
        } else {
            fixture.put(&fixture.find_owned_or_unowned_key(false), |write| {
                write.sloppy = Some(false);
            })
        };
        let first = take_forwards(&mut fixture).remove(0);
        fixture.advance_ms(u64::try_from(first.time_left.as_millis()).unwrap() + 10);
        let error = Response::Error(ErrorBody::new(ErrorCode::UnknownOutcome, "n9: no response"));
        respond(&mut fixture, &first, error.clone());
        assert_eq!(fixture.reply_for(put), Some(&error));
    }
}

#[test]
fn duplicate_rejection_does_not_affect_later_attempt() {
    let (mut fixture, put, first) = start_forwarded_put();
    reject_as_stale(&mut fixture, &first);
    fixture.advance_ms(10);
    let second = take_forwards(&mut fixture).remove(0);
    // Deliver a duplicate of the first attempt's rejection. It must not count for the second attempt.
    reject_as_stale(&mut fixture, &first);
    fixture.advance_ms(10);
    assert!(take_forwards(&mut fixture).is_empty());
    reject(&mut fixture, &second, ErrorCode::Conflict);
    assert_eq!(fixture.error_code(put), "conflict");
}

/// A coordinator may apply a write, restart before it responds, and then reject the next attempt.
#[test]
fn outcome_is_unknown_if_first_forward_gets_no_response_and_retries_are_rejected() {
    let mut fixture = with_strong(1);
    let key = strong_key(&fixture, |_| true);
    let put = fixture.put(&key, |write| "strong".clone_into(&mut write.bucket));
    let first = take_forwards(&mut fixture).remove(0);
    let mut was_asked_again = false;
    while fixture.reply_for(put).is_none() {
        fixture.advance_ms(5);
        for attempt in take_forwards(&mut fixture) {
            was_asked_again |= attempt.to == first.to;
            reject_as_stale(&mut fixture, &attempt);
        }
    }
    assert!(was_asked_again);
    assert_eq!(fixture.error_code(put), "unknown_outcome");
}

/// While clocks disagree, the coordinator may be minutes ahead, and would mistake the write for a late retry.
#[test]
fn forward_omits_issue_time_while_clocks_disagree() {
    let mut fixture = Fixture::new(4);
    let key = fixture.find_owned_or_unowned_key(false);
    fixture.put(&key, |_| ());
    assert_ne!(take_forwards(&mut fixture)[0].write.issued_ms, 0);
    let now = fixture.now;
    for peer in 2..=4 {
        let wall_ms = now.wall_ms + 60_000 * peer as u64;
        let clock = &mut fixture.node.shared.clock;
        clock.record_peer_clock(member_id(peer), wall_ms, now);
    }
    fixture.put(&key, |_| ());
    assert_eq!(take_forwards(&mut fixture)[0].write.issued_ms, 0);
}

#[test]
fn strong_read_without_agreement_is_proposed_instead_of_awaiting_avoided_owner() {
    let mut fixture = with_strong(3);
    let avoided = member_id(5);
    let key = strong_key(&fixture, |owners| owners.contains(&avoided));
    fixture.node.shared.cluster.set_peer_draining(avoided, true);
    fixture.request(Request::Get(GetRequest {
        bucket: "strong".to_owned(),
        key: key.into(),
        timeout_ms: 5_000,
        ..GetRequest::default()
    }));
    let fetches = fixture.take_sent_messages(|message| match message {
        Message::Fetch { id, .. } => Some(*id),
        _ => None,
    });
    for (owner, id) in fetches {
        let reply = FetchReply {
            state: ReplicaKeyState::Absent,
            suspect: false,
            digest: false,
            gc_epoch: GcEpoch::first_in_ring_epoch(fixture.node.shared.cluster.ring.epoch()),
            accepted: false,
        };
        fixture.receive_from(owner, Message::Fetched { id, reply });
    }
    assert_ne!(take_forwards(&mut fixture).remove(0).to, avoided);
}
