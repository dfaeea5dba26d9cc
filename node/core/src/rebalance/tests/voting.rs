//! How one member votes on the next configuration, and gets one chosen.

use bytes::Bytes;

use super::*;
use crate::{node::fixture::moving, runtime::event::Event};

fn ballot(round: u64) -> Ballot {
    Ballot {
        round,
        uuid: 2,
        boot: 1,
    }
}

/// Another member sends a message of a ballot; the node's vote, if it votes.
fn vote(bench: &mut Bench, from: usize, message: RingMessage) -> Option<Vote> {
    tell(bench, from, message);
    let mut votes = said(bench).into_iter();
    votes.find_map(|(_, message)| match message {
        RingMessage::Voted { vote, .. } => Some(vote),
        _ => None,
    })
}

/// A configuration in which `n3` leaves the ring.
fn leave(bench: &Bench) -> ClusterConfig {
    moving(&bench.config(), &[1, 2])
}

fn prepare(bench: &Bench, round: u64) -> RingMessage {
    RingMessage::Prepare {
        epoch: next(bench),
        ballot: ballot(round),
    }
}

fn propose(bench: &Bench, round: u64, config: &ClusterConfig) -> RingMessage {
    RingMessage::Propose {
        epoch: next(bench),
        ballot: ballot(round),
        value: config.to_bytes().into(),
    }
}

/// The value that the node proposes after a promise of `n2`.
fn proposed(bench: &mut Bench, promise: Option<(Ballot, Bytes)>) -> ClusterConfig {
    let (epoch, ballot) = (next(bench), prepared(bench));
    let vote = Vote::Promise(promise);
    tell(
        bench,
        2,
        RingMessage::Voted {
            epoch,
            ballot,
            vote,
        },
    );
    let value = said(bench)
        .into_iter()
        .find_map(|(_, message)| match message {
            RingMessage::Propose { value, .. } => Some(value),
            _ => None,
        });
    let value = value.expect("a majority has promised");
    ClusterConfig::from_bytes(&value).expect("it is well formed")
}

#[test]
fn a_voter_tells_a_rival_what_it_has_accepted() {
    let mut bench = Bench::new(3);
    let leave = leave(&bench);
    let (first, accept) = (prepare(&bench, 5), propose(&bench, 5, &leave));
    assert_eq!(vote(&mut bench, 2, first), Some(Vote::Promise(None)));
    assert_eq!(vote(&mut bench, 2, accept), Some(Vote::Accepted));
    let rival = prepare(&bench, 6);
    let accepted = Some((ballot(5), leave.to_bytes().into()));
    assert_eq!(vote(&mut bench, 3, rival), Some(Vote::Promise(accepted)));
}

#[test]
fn a_voter_keeps_its_promise_after_a_restart() {
    let mut bench = Bench::new(3);
    let rival = prepare(&bench, 6);
    vote(&mut bench, 3, rival);
    bench.restart();
    bench.pass(500);
    let late = propose(&bench, 5, &leave(&bench));
    let refused = Some(Vote::Refused(ballot(6)));
    assert_eq!(vote(&mut bench, 2, late), refused);
}

#[test]
fn a_voter_accepts_only_what_follows_the_configuration_in_force() {
    let mut bench = Bench::new(3);
    let other = ClusterConfig {
        previous: 1,
        ..leave(&bench)
    };
    let strange = propose(&bench, 5, &other);
    assert_eq!(vote(&mut bench, 2, strange), None);
}

#[test]
fn a_proposer_completes_what_its_rival_has_begun() {
    let mut bench = Bench::new(3);
    stage(&mut bench);
    let digest = plan(&mut bench);
    let request = commit(&mut bench, &digest);
    let leave = leave(&bench);
    let accepted = Some((ballot(1), leave.to_bytes().into()));
    assert_eq!(proposed(&mut bench, accepted), leave);
    bench.adopt(&leave);
    assert_eq!(bench.code(request), "conflict", "another change has won");
}

#[test]
fn a_beaten_proposer_begins_again_above_its_rival() {
    let mut bench = Bench::new(3);
    stage(&mut bench);
    let digest = plan(&mut bench);
    commit(&mut bench, &digest);
    let (epoch, beaten) = (next(&bench), prepared(&mut bench));
    let refused = RingMessage::Voted {
        epoch,
        ballot: beaten,
        vote: Vote::Refused(ballot(50)),
    };
    tell(&mut bench, 2, refused);
    bench.pass(500);
    assert!(ballot(50) < prepared(&mut bench));
}

#[test]
fn an_accepted_change_that_nobody_completes_is_proposed_again() {
    let mut bench = Bench::new(3);
    let leave = leave(&bench);
    let accept = propose(&bench, 5, &leave);
    assert_eq!(vote(&mut bench, 2, accept), Some(Vote::Accepted));
    bench.pass(2_500);
    assert!(said(&mut bench).is_empty(), "its proposer may still do it");
    bench.pass(2_500);
    assert_eq!(proposed(&mut bench, None), leave);
}

#[test]
fn a_configuration_is_in_force_when_it_is_on_disk() {
    let mut bench = Bench::new(3);
    let leave = leave(&bench);
    bench.hold_disk();
    bench.adopt(&leave);
    assert_ne!(bench.config(), leave);
    bench.release_disk();
    assert_eq!(bench.config(), leave);
    bench.restart();
    assert_eq!(bench.config(), leave);
}

#[test]
fn a_configuration_with_another_past_is_reported_and_not_adopted() {
    let mut bench = Bench::new(3);
    let other = ClusterConfig {
        previous: 1,
        ..leave(&bench)
    };
    bench.adopt(&other);
    assert_ne!(bench.config(), other);
    let fork = |event: &Event| matches!(event, Event::RingFork { .. });
    assert!(bench.events.iter().any(fork));
}
