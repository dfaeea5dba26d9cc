//! How the ring changes, as one member sees it.

#![allow(
    clippy::wildcard_enum_match_arm,
    reason = "a test looks for one kind of message"
)]

mod buckets;
mod moving;
mod voting;

use quorate_ring::{Change, ClusterConfig, NodeId, NodeUuid, Phase, RingEpoch, Staged, Voter};
use quorate_wire::{Response, RingRequest, StagedChange};

use crate::{
    message::{
        Message, RpcId,
        ring::{Progress, RingMessage},
    },
    node::fixture::{Bench, node, settled},
    rebalance::paxos::{Ballot, Vote},
};

/// Takes the messages about the ring, without the regular reports of progress.
fn said(bench: &mut Bench) -> Vec<(NodeId, RingMessage)> {
    bench.take(|message| match message {
        Message::Ring { message, .. } if !matches!(message, RingMessage::Beat(_)) => {
            Some(message.clone())
        }
        _ => None,
    })
}

fn tell(bench: &mut Bench, from: usize, message: RingMessage) {
    let id = RpcId(0);
    bench.hear(from, Message::Ring { id, message });
}

/// Takes the staged changes that other members are asked to store.
fn shared(bench: &mut Bench) -> Vec<(NodeId, RpcId)> {
    bench.take(|message| match message {
        Message::Ring {
            id,
            message: RingMessage::Staged(_),
        } => Some(*id),
        _ => None,
    })
}

/// A member has the staged changes on disk.
fn confirm(bench: &mut Bench, (from, id): (NodeId, RpcId)) {
    let message = RingMessage::StagedIs(1);
    bench.answer(from, Message::Ring { id, message });
}

/// Stages a change, and confirms that the other members have heard of it.
fn stage_one(bench: &mut Bench, change: StagedChange) -> u64 {
    let staged = bench.ring(RingRequest::Stage(change));
    for told in shared(bench) {
        confirm(bench, told);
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

fn stage(bench: &mut Bench) {
    let staged = stage_one(bench, weight("n2"));
    assert_eq!(bench.changed(staged).staged, ["weight n2 2"]);
}

/// The epoch that the members vote on.
fn next(bench: &Bench) -> RingEpoch {
    RingEpoch::new(bench.config().epoch.get() + 1)
}

/// A member reports its progress.
fn report(bench: &mut Bench, from: usize, change: impl FnOnce(&mut Progress)) {
    let mut progress = Progress {
        epoch: bench.config().epoch.get(),
        clean: true,
        ..Progress::default()
    };
    change(&mut progress);
    tell(bench, from, RingMessage::Beat(progress));
}

fn plan(bench: &mut Bench) -> String {
    let planned = bench.ring(RingRequest::Plan);
    match bench.reply(planned) {
        Some(Response::Plan(plan)) => plan.digest.clone(),
        other => panic!("no plan: {other:?}"),
    }
}

fn commit(bench: &mut Bench, digest: &str) -> u64 {
    let digest = digest.to_owned();
    bench.ring(RingRequest::Commit {
        digest,
        force: None,
    })
}

/// The last ballot that the node has asked others to take part in.
fn prepared(bench: &mut Bench) -> Ballot {
    let said = said(bench);
    let ballots = said.iter().filter_map(|(_, message)| match message {
        RingMessage::Prepare { ballot, .. } => Some(*ballot),
        _ => None,
    });
    ballots.max().expect("a ballot has begun")
}

/// The configuration that the node has asked others to accept.
fn proposed(bench: &mut Bench) -> ClusterConfig {
    let said = said(bench);
    let proposed = said.iter().find_map(|(_, message)| match message {
        RingMessage::Propose { value, .. } => Some(value),
        _ => None,
    });
    ClusterConfig::from_bytes(proposed.expect("a majority has promised")).unwrap()
}

#[test]
fn a_plan_changes_nothing() {
    let mut bench = Bench::new(3);
    stage(&mut bench);
    let before = bench.node.view().config().epoch;
    plan(&mut bench);
    bench.pass(1_000);
    assert_eq!(bench.node.view().config().epoch, before);
}

#[test]
fn a_commit_needs_the_plan_as_it_is_now() {
    let mut bench = Bench::new(3);
    stage(&mut bench);
    let late = commit(&mut bench, "0000");
    assert_eq!(bench.code(late), "conflict");
}

#[test]
fn a_change_is_agreed_on_by_a_majority() {
    let mut bench = Bench::new(3);
    stage(&mut bench);
    let digest = plan(&mut bench);
    let request = commit(&mut bench, &digest);
    let ballot = prepared(&mut bench);
    let epoch = next(&bench);
    let voted = |vote| RingMessage::Voted {
        epoch,
        ballot,
        vote,
    };
    tell(&mut bench, 2, voted(Vote::Promise(None)));
    let config = proposed(&mut bench);
    assert_eq!((config.epoch, config.phase), (epoch, Phase::Moving));
    assert!(bench.reply(request).is_none(), "nothing is agreed on yet");
    tell(&mut bench, 2, voted(Vote::Accepted));
    assert_eq!(bench.changed(request).state, Phase::Moving);
    assert_eq!(bench.node.view().config().epoch, epoch);
}

#[test]
fn a_proposal_names_the_directory_of_a_leaving_member() {
    let mut bench = Bench::new(4);
    stage_one(
        &mut bench,
        StagedChange::Leave {
            node: "n4".to_owned(),
        },
    );
    let digest = plan(&mut bench);
    commit(&mut bench, &digest);
    let (epoch, ballot) = (next(&bench), prepared(&mut bench));
    for from in [2, 3] {
        let vote = Vote::Promise(None);
        let voted = RingMessage::Voted {
            epoch,
            ballot,
            vote,
        };
        tell(&mut bench, from, voted);
    }
    assert_eq!(proposed(&mut bench).joining_or_leaving.len(), 1);
}

#[test]
fn without_a_majority_the_outcome_is_unknown() {
    let mut bench = Bench::new(3);
    stage(&mut bench);
    let digest = plan(&mut bench);
    let request = commit(&mut bench, &digest);
    bench.pass(5_500);
    assert_eq!(bench.code(request), "unknown_outcome");
}

#[test]
fn a_vote_leaves_when_it_is_on_disk() {
    let mut bench = Bench::new(3);
    let epoch = next(&bench);
    let ballot = Ballot {
        round: 99,
        uuid: 2,
        boot: 1,
    };
    bench.hold_disk();
    said(&mut bench);
    tell(&mut bench, 2, RingMessage::Prepare { epoch, ballot });
    let votes = |bench: &mut Bench| {
        let said = said(bench);
        let votes = said.iter();
        votes
            .filter(|(_, message)| matches!(message, RingMessage::Voted { .. }))
            .count()
    };
    assert_eq!(votes(&mut bench), 0);
    bench.release_disk();
    assert_eq!(votes(&mut bench), 1);
}

#[test]
fn a_change_is_staged_when_every_member_that_is_up_knows_it() {
    let mut bench = Bench::new(3);
    let staged = bench.ring(RingRequest::Stage(weight("n2")));
    let told = shared(&mut bench);
    assert_eq!(told.len(), 2);
    confirm(&mut bench, told[0]);
    assert!(bench.reply(staged).is_none());
    bench.stop(told[1].0);
    bench.pass(1_000);
    assert_eq!(bench.changed(staged).staged, ["weight n2 2"]);
}

#[test]
fn what_was_staged_at_another_node_belongs_to_the_plan() {
    let mut bench = Bench::new(3);
    stage(&mut bench);
    let before = plan(&mut bench);
    let mut theirs = Staged::new(bench.config().epoch);
    theirs.stage(node(2), Change::Weight("n3".to_owned(), 4));
    tell(&mut bench, 2, RingMessage::Staged(theirs.to_bytes().into()));
    assert_ne!(plan(&mut bench), before);
    let late = commit(&mut bench, &before);
    assert_eq!(bench.code(late), "conflict", "nobody has seen this plan");
}

#[test]
fn a_member_that_was_away_is_told_what_is_staged() {
    let mut bench = Bench::new(3);
    stage(&mut bench);
    report(&mut bench, 3, |progress| progress.staged = 0);
    let told = shared(&mut bench);
    assert_eq!(told, [(node(3), RpcId(0))]);
}

#[test]
fn a_join_of_several_nodes_stages_all_or_none() {
    let mut bench = Bench::new(5);
    let without = settled(&bench.config(), &[1, 2, 3]);
    bench.adopt(&without);
    bench.restart();
    for nodes in [&["n4", "unknown"][..], &["n4", "n2"], &[]] {
        let refused = stage_one(&mut bench, join(nodes));
        assert_eq!(bench.code(refused), "invalid_argument", "{nodes:?}");
        let state = bench.ring(RingRequest::Transfers);
        assert!(bench.changed(state).staged.is_empty(), "{nodes:?}");
    }
    let staged = stage_one(&mut bench, join(&["n4", "n5"]));
    let staged = &bench.changed(staged).staged;
    assert_eq!(staged.len(), 2);
    assert!(staged.iter().all(|change| change.starts_with("join")));
}

#[test]
fn a_node_that_still_hands_over_its_records_cannot_come_back() {
    let mut bench = Bench::new(4);
    let without = settled(&bench.config(), &[1, 2, 3]);
    bench.adopt(&without);
    // A new process does not know who has left.
    bench.restart();
    stage_one(&mut bench, join(&["n4"]));
    let digest = plan(&mut bench);
    let early = commit(&mut bench, &digest);
    assert_eq!(bench.code(early), "conflict");
    report(&mut bench, 4, |_| {});
    let request = commit(&mut bench, &digest);
    assert!(bench.reply(request).is_none(), "it is being agreed on");
}

#[test]
fn only_a_majority_that_is_gone_can_be_overruled() {
    let mut bench = Bench::new(3);
    stage(&mut bench);
    let digest = plan(&mut bench);
    let force = |bench: &mut Bench, cluster: &str| {
        bench.ring(RingRequest::Commit {
            digest: digest.clone(),
            force: Some(cluster.to_owned()),
        })
    };
    let alive = force(&mut bench, "bench");
    assert_eq!(bench.code(alive), "conflict");
    bench.stop(node(2));
    bench.stop(node(3));
    let ordinary = commit(&mut bench, &digest);
    assert_eq!(bench.code(ordinary), "unavailable");
    let careless = force(&mut bench, "");
    assert_eq!(bench.code(careless), "invalid_argument");
    let forced = force(&mut bench, "bench");
    assert!(bench.reply(forced).is_some());
    assert_eq!(bench.config().phase, Phase::Moving);
}

#[test]
fn a_second_rebuild_counts_although_the_end_of_the_first_was_missed() {
    let mut bench = Bench::new(3);
    let lost = |config: &ClusterConfig| config.suspending(&[node(2)], "lost".to_owned());
    let first = lost(&bench.config());
    bench.adopt(&first);
    let rebuilt = Voter {
        node: node(2),
        uuid: NodeUuid::new(7),
    };
    let second = lost(&first.naming(&[rebuilt], "rebuilt".to_owned()));
    bench.adopt(&second);
    // What was read before may have been collected since, and the member has forgotten that.
    let generation = bench.node.shared.replica.generations.of(0);
    assert_eq!(generation >> 32, second.epoch.get());
}

#[test]
fn while_nothing_changes_each_member_hears_of_this_one_in_turn() {
    let mut bench = Bench::new(5);
    bench.pass(10_000);
    let beats = |bench: &mut Bench| {
        bench.take(|message| match message {
            Message::Ring { message, .. } => matches!(message, RingMessage::Beat(_)).then_some(()),
            _ => None,
        })
    };
    beats(&mut bench);
    bench.pass(4_500);
    let told: std::collections::BTreeSet<NodeId> = beats(&mut bench)
        .into_iter()
        .map(|(node, ())| node)
        .collect();
    assert_eq!(told.len(), 4, "{told:?}");
}

#[test]
fn a_node_whose_join_is_aborted_keeps_its_records_while_it_stores_that() {
    for is_named_anew in [false, true] {
        let mut bench = Bench::new(4);
        bench.adopt(&settled(&bench.config(), &[2, 3, 4]));
        bench.pass(5_000);
        let mut joining = crate::node::fixture::moving(&bench.config(), &[1, 2, 3, 4]);
        bench.adopt(&joining);
        bench.plant("k", bench.record("k", "acknowledged"));
        bench.hold_disk();
        if is_named_anew {
            joining = joining.naming(&[], String::new());
            bench.adopt(&joining);
        }
        bench.adopt(&joining.aborted(|_| NodeUuid::ANY).unwrap());
        bench.pass(2_000);
        bench.release_disk();
        assert_eq!(bench.quarantined(), 0);
        assert!(bench.stored("k").is_some());
    }
}
