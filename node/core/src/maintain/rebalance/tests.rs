//! How the ring changes, as one member sees it.

#![allow(
    clippy::wildcard_enum_match_arm,
    reason = "a test looks for one kind of message"
)]

mod buckets;
mod moving;
mod versions;
mod voting;

use quorate_ring::{Change, ClusterConfig, NodeId, NodeUuid, Phase, RingEpoch, Staged, Voter};
use quorate_wire::{Response, RingRequest, StagedChange};

use crate::{
    message::{
        Message, RpcId,
        paxos::{Ballot, Vote},
        ring::{Progress, RingMessage},
    },
    node::fixture::{Fixture, node, settled},
};

/// Takes the ring messages that the node has sent, except for its periodic progress reports.
fn said(fixture: &mut Fixture) -> Vec<(NodeId, RingMessage)> {
    fixture.take(|message| match message {
        Message::Ring { message, .. } if !matches!(message, RingMessage::Beat(_)) => {
            Some(message.clone())
        }
        _ => None,
    })
}

fn tell(fixture: &mut Fixture, from: usize, message: RingMessage) {
    let id = RpcId(0);
    fixture.hear(from, Message::Ring { id, message });
}

/// Takes the node's requests to other members to store the staged changes.
fn shared(fixture: &mut Fixture) -> Vec<(NodeId, RpcId)> {
    fixture.take(|message| match message {
        Message::Ring {
            id,
            message: RingMessage::Staged(_),
        } => Some(*id),
        _ => None,
    })
}

/// Delivers a member's confirmation that it has the staged changes on disk.
fn confirm(fixture: &mut Fixture, (from, id): (NodeId, RpcId)) {
    let message = RingMessage::StagedIs(1);
    fixture.answer(from, Message::Ring { id, message });
}

/// Stages a change, and confirms that the other members have heard of it.
fn stage_one(fixture: &mut Fixture, change: StagedChange) -> u64 {
    let staged = fixture.ring(RingRequest::Stage(change));
    for told in shared(fixture) {
        confirm(fixture, told);
    }
    staged
}

fn weight(node: &str) -> StagedChange {
    let node = node.to_owned();
    StagedChange::Weight { node, weight: 2 }
}

fn join(nodes: &[&str]) -> StagedChange {
    StagedChange::Join {
        nodes: nodes.iter().map(|&node| node.to_owned()).collect(),
        zone: None,
        weight: None,
    }
}

fn stage(fixture: &mut Fixture) {
    let staged = stage_one(fixture, weight("n2"));
    assert_eq!(fixture.changed(staged).staged, ["weight n2 2"]);
}

/// The epoch that the members vote on.
fn next(fixture: &Fixture) -> RingEpoch {
    RingEpoch::new(fixture.config().epoch.get() + 1)
}

/// Delivers a member's progress report, as modified by `change`, to the node.
fn report(fixture: &mut Fixture, from: usize, change: impl FnOnce(&mut Progress)) {
    let mut progress = Progress {
        epoch: fixture.config().epoch.get(),
        clean: true,
        ..Progress::default()
    };
    change(&mut progress);
    tell(fixture, from, RingMessage::Beat(progress));
}

fn plan(fixture: &mut Fixture) -> String {
    let planned = fixture.ring(RingRequest::Plan);
    match fixture.reply(planned) {
        Some(Response::Plan(plan)) => plan.digest.clone(),
        other => panic!("no plan: {other:?}"),
    }
}

fn commit(fixture: &mut Fixture, digest: &str) -> u64 {
    let digest = digest.to_owned();
    fixture.ring(RingRequest::Commit {
        digest,
        force: None,
    })
}

/// The last Paxos ballot that the node has sent in a `Prepare` message.
fn prepared(fixture: &mut Fixture) -> Ballot {
    let said = said(fixture);
    let ballots = said.iter().filter_map(|(_, message)| match message {
        RingMessage::Prepare { ballot, .. } => Some(*ballot),
        _ => None,
    });
    ballots.max().expect("a ballot has begun")
}

/// The configuration that the node has asked others to accept.
fn proposed(fixture: &mut Fixture) -> ClusterConfig {
    let said = said(fixture);
    let proposed = said.iter().find_map(|(_, message)| match message {
        RingMessage::Propose { value, .. } => Some(value),
        _ => None,
    });
    ClusterConfig::from_bytes(proposed.expect("a majority has promised")).unwrap()
}

#[test]
fn a_plan_changes_nothing() {
    let mut fixture = Fixture::new(3);
    stage(&mut fixture);
    let before = fixture.node.view().config().epoch;
    plan(&mut fixture);
    fixture.pass(1_000);
    assert_eq!(fixture.node.view().config().epoch, before);
}

#[test]
fn a_commit_needs_the_plan_as_it_is_now() {
    let mut fixture = Fixture::new(3);
    stage(&mut fixture);
    let late = commit(&mut fixture, "0000");
    assert_eq!(fixture.code(late), "conflict");
}

#[test]
fn a_change_is_agreed_on_by_a_majority() {
    let mut fixture = Fixture::new(3);
    stage(&mut fixture);
    let digest = plan(&mut fixture);
    let request = commit(&mut fixture, &digest);
    let ballot = prepared(&mut fixture);
    let epoch = next(&fixture);
    let voted = |vote| RingMessage::Voted {
        epoch,
        ballot,
        vote,
    };
    tell(&mut fixture, 2, voted(Vote::Promise(None)));
    let config = proposed(&mut fixture);
    assert_eq!((config.epoch, config.phase), (epoch, Phase::Moving));
    assert!(fixture.reply(request).is_none(), "nothing is agreed on yet");
    tell(&mut fixture, 2, voted(Vote::Accepted));
    assert_eq!(fixture.changed(request).state, Phase::Moving);
    assert_eq!(fixture.node.view().config().epoch, epoch);
}

#[test]
fn a_proposal_names_the_directory_of_a_leaving_member() {
    let mut fixture = Fixture::new(4);
    stage_one(
        &mut fixture,
        StagedChange::Leave {
            node: "n4".to_owned(),
        },
    );
    let digest = plan(&mut fixture);
    commit(&mut fixture, &digest);
    let epoch = next(&fixture);
    let ballot = prepared(&mut fixture);
    for from in [2, 3] {
        let vote = Vote::Promise(None);
        let voted = RingMessage::Voted {
            epoch,
            ballot,
            vote,
        };
        tell(&mut fixture, from, voted);
    }
    assert_eq!(proposed(&mut fixture).joining_or_leaving.len(), 1);
}

#[test]
fn without_a_majority_the_outcome_is_unknown() {
    let mut fixture = Fixture::new(3);
    stage(&mut fixture);
    let digest = plan(&mut fixture);
    let request = commit(&mut fixture, &digest);
    fixture.pass(5_500);
    assert_eq!(fixture.code(request), "unknown_outcome");
}

#[test]
fn a_vote_leaves_when_it_is_on_disk() {
    let mut fixture = Fixture::new(3);
    let epoch = next(&fixture);
    let ballot = Ballot {
        round: 99,
        uuid: 2,
        boot: 1,
    };
    fixture.hold_disk();
    said(&mut fixture);
    tell(&mut fixture, 2, RingMessage::Prepare { epoch, ballot });
    let votes = |fixture: &mut Fixture| {
        let said = said(fixture);
        let votes = said.iter();
        votes
            .filter(|(_, message)| matches!(message, RingMessage::Voted { .. }))
            .count()
    };
    assert_eq!(votes(&mut fixture), 0);
    fixture.release_disk();
    assert_eq!(votes(&mut fixture), 1);
}

#[test]
fn a_change_is_staged_when_every_member_that_is_up_knows_it() {
    let mut fixture = Fixture::new(3);
    let staged = fixture.ring(RingRequest::Stage(weight("n2")));
    let told = shared(&mut fixture);
    assert_eq!(told.len(), 2);
    confirm(&mut fixture, told[0]);
    assert!(fixture.reply(staged).is_none());
    fixture.stop(told[1].0);
    fixture.pass(1_000);
    assert_eq!(fixture.changed(staged).staged, ["weight n2 2"]);
}

#[test]
fn what_was_staged_at_another_node_belongs_to_the_plan() {
    let mut fixture = Fixture::new(3);
    stage(&mut fixture);
    let before = plan(&mut fixture);
    let mut theirs = Staged::new(fixture.config().epoch);
    theirs.stage(node(2), Change::Weight("n3".to_owned(), 4));
    tell(
        &mut fixture,
        2,
        RingMessage::Staged(theirs.to_bytes().into()),
    );
    assert_ne!(plan(&mut fixture), before);
    let late = commit(&mut fixture, &before);
    assert_eq!(fixture.code(late), "conflict", "nobody has seen this plan");
}

#[test]
fn a_member_that_was_away_is_told_what_is_staged() {
    let mut fixture = Fixture::new(3);
    stage(&mut fixture);
    report(&mut fixture, 3, |progress| progress.staged = 0);
    let told = shared(&mut fixture);
    assert_eq!(told, [(node(3), RpcId(0))]);
}

#[test]
fn a_join_of_several_nodes_stages_all_or_none() {
    let mut fixture = Fixture::new(5);
    let without = settled(&fixture.config(), &[1, 2, 3]);
    fixture.adopt(&without);
    fixture.restart();
    for nodes in [&["n4", "unknown"][..], &["n4", "n2"], &[]] {
        let refused = stage_one(&mut fixture, join(nodes));
        assert_eq!(fixture.code(refused), "invalid_argument", "{nodes:?}");
        let state = fixture.ring(RingRequest::Transfers);
        assert!(fixture.changed(state).staged.is_empty(), "{nodes:?}");
    }
    let staged = stage_one(&mut fixture, join(&["n4", "n5"]));
    let staged = &fixture.changed(staged).staged;
    assert_eq!(staged.len(), 2);
    assert!(staged.iter().all(|change| change.starts_with("join")));
}

#[test]
fn a_node_that_still_hands_over_its_records_cannot_come_back() {
    let mut fixture = Fixture::new(4);
    let without = settled(&fixture.config(), &[1, 2, 3]);
    fixture.adopt(&without);
    // After a restart, the node no longer knows which nodes have left the ring.
    fixture.restart();
    stage_one(&mut fixture, join(&["n4"]));
    let digest = plan(&mut fixture);
    let early = commit(&mut fixture, &digest);
    assert_eq!(fixture.code(early), "conflict");
    report(&mut fixture, 4, |_| {});
    let request = commit(&mut fixture, &digest);
    assert!(fixture.reply(request).is_none(), "it is being agreed on");
}

#[test]
fn only_a_majority_that_is_gone_can_be_overruled() {
    let mut fixture = Fixture::new(3);
    stage(&mut fixture);
    let digest = plan(&mut fixture);
    let force = |fixture: &mut Fixture, cluster: &str| {
        fixture.ring(RingRequest::Commit {
            digest: digest.clone(),
            force: Some(cluster.to_owned()),
        })
    };
    let alive = force(&mut fixture, "test");
    assert_eq!(fixture.code(alive), "conflict");
    fixture.stop(node(2));
    fixture.stop(node(3));
    let ordinary = commit(&mut fixture, &digest);
    assert_eq!(fixture.code(ordinary), "unavailable");
    let careless = force(&mut fixture, "");
    assert_eq!(fixture.code(careless), "invalid_argument");
    fixture.hold_disk();
    let forced = force(&mut fixture, "test");
    // A second request must not displace the one that waits for the disk.
    let repeated = force(&mut fixture, "test");
    assert_eq!(fixture.code(repeated), "conflict");
    fixture.release_disk();
    assert!(fixture.reply(forced).is_some());
    assert_eq!(fixture.config().phase, Phase::Moving);
}

#[test]
fn a_second_rebuild_counts_although_the_end_of_the_first_was_missed() {
    let mut fixture = Fixture::new(3);
    let lost = |config: &ClusterConfig| config.suspending(&[node(2)], "lost".to_owned());
    let first = lost(&fixture.config());
    fixture.adopt(&first);
    let rebuilt = Voter {
        node: node(2),
        uuid: NodeUuid::new(7),
    };
    let second = lost(&first.naming(&[rebuilt], "rebuilt".to_owned()));
    fixture.adopt(&second);
    // The member lost its data again, so the node must raise its GC epoch to the new epoch.
    let gc_epoch = fixture.node.shared.replica.gc_epochs.of(0);
    assert_eq!(gc_epoch.ring_epoch(), second.epoch);
}

#[test]
fn while_nothing_changes_each_member_hears_of_this_one_in_turn() {
    let mut fixture = Fixture::new(5);
    fixture.pass(10_000);
    let beats = |fixture: &mut Fixture| {
        fixture.take(|message| match message {
            Message::Ring { message, .. } => matches!(message, RingMessage::Beat(_)).then_some(()),
            _ => None,
        })
    };
    beats(&mut fixture);
    fixture.pass(4_500);
    let told: std::collections::BTreeSet<NodeId> = beats(&mut fixture)
        .into_iter()
        .map(|(node, ())| node)
        .collect();
    assert_eq!(told.len(), 4, "{told:?}");
}

#[test]
fn a_node_whose_join_is_aborted_keeps_its_records_while_it_stores_that() {
    for is_named_anew in [false, true] {
        let mut fixture = Fixture::new(4);
        fixture.adopt(&settled(&fixture.config(), &[2, 3, 4]));
        fixture.pass(5_000);
        let mut joining = crate::node::fixture::moving(&fixture.config(), &[1, 2, 3, 4]);
        fixture.adopt(&joining);
        fixture.plant("k", fixture.record("k", "acknowledged"));
        fixture.hold_disk();
        if is_named_anew {
            joining = joining.naming(&[], String::new());
            fixture.adopt(&joining);
        }
        fixture.adopt(&joining.aborted(|_| NodeUuid::ANY).unwrap());
        fixture.pass(2_000);
        fixture.release_disk();
        assert_eq!(fixture.quarantined(), 0);
        assert!(fixture.stored("k").is_some());
    }
}
