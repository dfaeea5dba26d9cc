//! How one member votes on the next configuration, and gets one chosen.

use bytes::Bytes;
use quorate_runtime::{effect::observability_event::Event, fixtures::ring_change_config};

use super::*;

fn ballot(round: u64) -> Ballot {
    Ballot { round, uuid: 2, boot: 1 }
}

/// Delivers another member's Paxos message to the node, and returns the node's vote, if any.
fn vote(fixture: &mut Fixture, from: usize, message: RingMessage) -> Option<Vote> {
    deliver(fixture, from, message);
    let mut votes = take_ring_messages(fixture).into_iter();
    votes.find_map(|(_, message)| match message {
        RingMessage::Voted { vote, .. } => Some(vote),
        _ => None,
    })
}

/// A configuration in which `n3` leaves the ring.
fn config_without_n3(fixture: &Fixture) -> ClusterConfig {
    ring_change_config(&fixture.config(), &[1, 2])
}

fn prepare(fixture: &Fixture, round: u64) -> RingMessage {
    RingMessage::Prepare { epoch: next_epoch(fixture), ballot: ballot(round) }
}

fn propose(fixture: &Fixture, round: u64, config: &ClusterConfig) -> RingMessage {
    RingMessage::Propose {
        epoch: next_epoch(fixture),
        ballot: ballot(round),
        value: config.to_bytes().into(),
    }
}

/// The value that the node proposes after a promise of `n2`.
fn proposed_after_promise(
    fixture: &mut Fixture,
    promise: Option<(Ballot, Bytes)>,
) -> ClusterConfig {
    let epoch = next_epoch(fixture);
    let ballot = last_ballot(fixture);
    let vote = Vote::Promise(promise);
    deliver(fixture, 2, RingMessage::Voted { epoch, ballot, vote });
    let value = take_ring_messages(fixture).into_iter().find_map(|(_, message)| match message {
        RingMessage::Propose { value, .. } => Some(value),
        _ => None,
    });
    let value = value.expect("a majority has promised");
    ClusterConfig::from_bytes(&value).expect("it is well formed")
}

#[test]
fn paxos_promise_includes_accepted_value() {
    let mut fixture = Fixture::new(3);
    let leave = config_without_n3(&fixture);
    let first = prepare(&fixture, 5);
    let accept = propose(&fixture, 5, &leave);
    assert_eq!(vote(&mut fixture, 2, first), Some(Vote::Promise(None)));
    assert_eq!(vote(&mut fixture, 2, accept), Some(Vote::Accepted));
    let rival = prepare(&fixture, 6);
    let accepted = Some((ballot(5), leave.to_bytes().into()));
    assert_eq!(vote(&mut fixture, 3, rival), Some(Vote::Promise(accepted)));
}

#[test]
fn paxos_promise_survives_restart() {
    let mut fixture = Fixture::new(3);
    let rival = prepare(&fixture, 6);
    vote(&mut fixture, 3, rival);
    fixture.restart();
    fixture.advance_ms(500);
    let late = propose(&fixture, 5, &config_without_n3(&fixture));
    let rejected = Some(Vote::Rejected(ballot(6)));
    assert_eq!(vote(&mut fixture, 2, late), rejected);
}

#[test]
fn voter_ignores_config_with_wrong_predecessor() {
    let mut fixture = Fixture::new(3);
    let other = ClusterConfig { previous_hash: 1, ..config_without_n3(&fixture) };
    let forked = propose(&fixture, 5, &other);
    assert_eq!(vote(&mut fixture, 2, forked), None);
}

#[test]
fn proposer_adopts_previously_accepted_value() {
    let mut fixture = Fixture::new(3);
    stage(&mut fixture);
    let digest = plan(&mut fixture);
    let request = commit(&mut fixture, &digest);
    let leave = config_without_n3(&fixture);
    let accepted = Some((ballot(1), leave.to_bytes().into()));
    assert_eq!(proposed_after_promise(&mut fixture, accepted), leave);
    fixture.adopt_config(&leave);
    assert_eq!(fixture.error_code(request), "conflict", "another change has won");
}

#[test]
fn preempted_proposer_retries_with_higher_ballot() {
    let mut fixture = Fixture::new(3);
    stage(&mut fixture);
    let digest = plan(&mut fixture);
    commit(&mut fixture, &digest);
    let epoch = next_epoch(&fixture);
    let preempted = last_ballot(&mut fixture);
    let rejected =
        RingMessage::Voted { epoch, ballot: preempted, vote: Vote::Rejected(ballot(50)) };
    deliver(&mut fixture, 2, rejected);
    fixture.advance_ms(500);
    assert!(ballot(50) < last_ballot(&mut fixture));
}

#[test]
fn voter_reproposes_accepted_value_after_timeout() {
    let mut fixture = Fixture::new(3);
    let leave = config_without_n3(&fixture);
    let accept = propose(&fixture, 5, &leave);
    assert_eq!(vote(&mut fixture, 2, accept), Some(Vote::Accepted));
    fixture.advance_ms(2_500);
    assert!(take_ring_messages(&mut fixture).is_empty(), "its proposer may still do it");
    fixture.advance_ms(2_500);
    assert_eq!(proposed_after_promise(&mut fixture, None), leave);
}

#[test]
fn config_takes_effect_once_durable() {
    let mut fixture = Fixture::new(3);
    let leave = config_without_n3(&fixture);
    fixture.hold_disk_completions();
    fixture.adopt_config(&leave);
    assert_ne!(fixture.config(), leave);
    fixture.release_disk_completions();
    assert_eq!(fixture.config(), leave);
    fixture.restart();
    assert_eq!(fixture.config(), leave);
}

#[test]
fn forked_config_is_reported_and_not_adopted() {
    let mut fixture = Fixture::new(3);
    let other = ClusterConfig { previous_hash: 1, ..config_without_n3(&fixture) };
    fixture.adopt_config(&other);
    assert_ne!(fixture.config(), other);
    let fork = |event: &Event| matches!(event, Event::RingFork { .. });
    assert!(fixture.events.iter().any(fork));
}
