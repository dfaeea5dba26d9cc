//! How the ring changes, as one member sees it.

#![allow(clippy::wildcard_enum_match_arm, reason = "a test looks for one kind of message")]

mod buckets;
mod cluster_version;
mod data_movement;
mod planning;
mod voting;

use quorate_ring::{
    Change, ClusterConfig, ConfigVoter, MemberId, NodeUuid, Phase, RingEpoch, StagedChanges,
};
use quorate_runtime::{
    fixtures::{member_id, stable_config},
    message::{
        Message, RpcId,
        config_paxos::{Ballot, Vote},
        range_read::PageRejection,
        ring_change::{RingChangeProgress, RingMessage},
    },
};
use quorate_wire::{Response, RingRequest, StagedChange};

use crate::node::fixture::Fixture;

/// Takes the ring messages that the node has sent, except for its periodic progress reports.
fn take_ring_messages(fixture: &mut Fixture) -> Vec<(MemberId, RingMessage)> {
    fixture.take_sent_messages(|message| match message {
        Message::Ring { message, .. } if !matches!(message, RingMessage::ProgressReport(_)) => {
            Some(message.clone())
        }
        _ => None,
    })
}

fn deliver(fixture: &mut Fixture, from: usize, message: RingMessage) {
    let id = RpcId(0);
    fixture.receive(from, Message::Ring { id, message });
}

/// Takes the node's requests to other members to store the staged changes.
fn take_stage_requests(fixture: &mut Fixture) -> Vec<(MemberId, RpcId)> {
    fixture.take_sent_messages(|message| match message {
        Message::Ring { id, message: RingMessage::Staged(_) } => Some(*id),
        _ => None,
    })
}

/// Delivers a member's confirmation that it has the staged changes on disk.
fn confirm_staged(fixture: &mut Fixture, (from, id): (MemberId, RpcId)) {
    let message = RingMessage::StagedAck(1);
    fixture.receive_from(from, Message::Ring { id, message });
}

/// Stages a change, and delivers the other members' confirmations.
fn stage_one(fixture: &mut Fixture, change: StagedChange) -> u64 {
    let staged = fixture.ring_request(RingRequest::Stage(change));
    for request in take_stage_requests(fixture) {
        confirm_staged(fixture, request);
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
    assert_eq!(fixture.expect_ring_status(staged).staged, ["weight n2 2"]);
}

/// The epoch that the members vote on.
fn next_epoch(fixture: &Fixture) -> RingEpoch {
    RingEpoch::new(fixture.config().epoch.get() + 1)
}

/// Delivers a member's progress report, as modified by `change`, to the node.
fn send_progress(fixture: &mut Fixture, from: usize, change: impl FnOnce(&mut RingChangeProgress)) {
    let mut progress = RingChangeProgress {
        epoch: fixture.config().epoch.get(),
        is_cleaned_up: true,
        ..RingChangeProgress::default()
    };
    change(&mut progress);
    deliver(fixture, from, RingMessage::ProgressReport(progress));
}

fn plan(fixture: &mut Fixture) -> String {
    let planned = fixture.ring_request(RingRequest::Plan);
    // The plan waits for the members' sizes, but does not need them.
    for read in fixture.take_range_reads() {
        fixture.receive_peer_page(&read, Err(PageRejection::Busy));
    }
    match fixture.reply_for(planned) {
        Some(Response::Plan(plan)) => plan.digest.clone(),
        other => panic!("no plan: {other:?}"),
    }
}

fn commit(fixture: &mut Fixture, digest: &str) -> u64 {
    let digest = digest.to_owned();
    fixture.ring_request(RingRequest::Commit { digest, force: None })
}

/// The last Paxos ballot that the node has sent in a `Prepare` message.
fn last_ballot(fixture: &mut Fixture) -> Ballot {
    let sent = take_ring_messages(fixture);
    let ballots = sent.iter().filter_map(|(_, message)| match message {
        RingMessage::Prepare { ballot, .. } => Some(*ballot),
        _ => None,
    });
    ballots.max().expect("a ballot has begun")
}

/// The configuration that the node has asked others to accept.
fn proposed_config(fixture: &mut Fixture) -> ClusterConfig {
    let sent = take_ring_messages(fixture);
    let proposed = sent.iter().find_map(|(_, message)| match message {
        RingMessage::Propose { value, .. } => Some(value),
        _ => None,
    });
    ClusterConfig::from_bytes(proposed.expect("a majority has promised")).unwrap()
}

#[test]
fn ring_plan_does_not_change_config() {
    let mut fixture = Fixture::new(3);
    stage(&mut fixture);
    let before = fixture.node.state_view().config().epoch;
    plan(&mut fixture);
    fixture.advance_ms(1_000);
    assert_eq!(fixture.node.state_view().config().epoch, before);
}

#[test]
fn ring_commit_rejects_wrong_plan_digest() {
    let mut fixture = Fixture::new(3);
    stage(&mut fixture);
    let late = commit(&mut fixture, "0000");
    assert_eq!(fixture.error_code(late), "conflict");
}

#[test]
fn ring_change_commits_after_majority_accepts() {
    let mut fixture = Fixture::new(3);
    stage(&mut fixture);
    let digest = plan(&mut fixture);
    let request = commit(&mut fixture, &digest);
    let ballot = last_ballot(&mut fixture);
    let epoch = next_epoch(&fixture);
    let voted = |vote| RingMessage::Voted { epoch, ballot, vote };
    deliver(&mut fixture, 2, voted(Vote::Promise(None)));
    let config = proposed_config(&mut fixture);
    assert_eq!((config.epoch, config.phase), (epoch, Phase::Moving));
    assert!(fixture.reply_for(request).is_none(), "nothing is agreed on yet");
    deliver(&mut fixture, 2, voted(Vote::Accepted));
    assert_eq!(fixture.expect_ring_status(request).state, Phase::Moving);
    assert_eq!(fixture.node.state_view().config().epoch, epoch);
}

#[test]
fn ring_change_proposal_records_data_dir_id_of_leaving_member() {
    let mut fixture = Fixture::new(4);
    stage_one(&mut fixture, StagedChange::Leave { node: "n4".to_owned() });
    let digest = plan(&mut fixture);
    commit(&mut fixture, &digest);
    let epoch = next_epoch(&fixture);
    let ballot = last_ballot(&mut fixture);
    for from in [2, 3] {
        let vote = Vote::Promise(None);
        let voted = RingMessage::Voted { epoch, ballot, vote };
        deliver(&mut fixture, from, voted);
    }
    assert_eq!(proposed_config(&mut fixture).joining_or_leaving.len(), 1);
}

#[test]
fn ring_commit_without_majority_returns_unknown_outcome() {
    let mut fixture = Fixture::new(3);
    stage(&mut fixture);
    let digest = plan(&mut fixture);
    let request = commit(&mut fixture, &digest);
    fixture.advance_ms(5_500);
    assert_eq!(fixture.error_code(request), "unknown_outcome");
}

#[test]
fn paxos_vote_is_sent_once_durable() {
    let mut fixture = Fixture::new(3);
    let epoch = next_epoch(&fixture);
    let ballot = Ballot { round: 99, uuid: 2, boot: 1 };
    fixture.hold_disk_completions();
    take_ring_messages(&mut fixture);
    deliver(&mut fixture, 2, RingMessage::Prepare { epoch, ballot });
    let votes = |fixture: &mut Fixture| {
        let sent = take_ring_messages(fixture);
        let votes = sent.iter();
        votes.filter(|(_, message)| matches!(message, RingMessage::Voted { .. })).count()
    };
    assert_eq!(votes(&mut fixture), 0);
    fixture.release_disk_completions();
    assert_eq!(votes(&mut fixture), 1);
}

#[test]
fn staging_completes_when_all_live_members_confirm() {
    let mut fixture = Fixture::new(3);
    let staged = fixture.ring_request(RingRequest::Stage(weight("n2")));
    let recipients = take_stage_requests(&mut fixture);
    assert_eq!(recipients.len(), 2);
    confirm_staged(&mut fixture, recipients[0]);
    assert!(fixture.reply_for(staged).is_none());
    fixture.stop_peer(recipients[1].0);
    fixture.advance_ms(1_000);
    assert_eq!(fixture.expect_ring_status(staged).staged, ["weight n2 2"]);
}

#[test]
fn plan_includes_changes_staged_on_other_nodes() {
    let mut fixture = Fixture::new(3);
    stage(&mut fixture);
    let before = plan(&mut fixture);
    let mut theirs = StagedChanges::new(fixture.config().epoch);
    theirs.stage(member_id(2), Change::Weight("n3".to_owned(), 4));
    deliver(&mut fixture, 2, RingMessage::Staged(theirs.to_bytes().into()));
    assert_ne!(plan(&mut fixture), before);
    let late = commit(&mut fixture, &before);
    assert_eq!(fixture.error_code(late), "conflict", "nobody has seen this plan");
}

#[test]
fn staged_changes_are_resent_to_stale_member() {
    let mut fixture = Fixture::new(3);
    stage(&mut fixture);
    send_progress(&mut fixture, 3, |progress| progress.staged_hash = 0);
    let recipients = take_stage_requests(&mut fixture);
    assert_eq!(recipients, [(member_id(3), RpcId(0))]);
}

#[test]
fn multi_node_join_is_staged_atomically() {
    let mut fixture = Fixture::new(5);
    let without = stable_config(&fixture.config(), &[1, 2, 3]);
    fixture.adopt_config(&without);
    fixture.restart();
    for nodes in [&["n4", "unknown"][..], &["n4", "n2"], &[]] {
        let rejected = stage_one(&mut fixture, join(nodes));
        assert_eq!(fixture.error_code(rejected), "invalid_argument", "{nodes:?}");
        let state = fixture.ring_request(RingRequest::Transfers);
        assert!(fixture.expect_ring_status(state).staged.is_empty(), "{nodes:?}");
    }
    let staged = stage_one(&mut fixture, join(&["n4", "n5"]));
    let staged = &fixture.expect_ring_status(staged).staged;
    assert_eq!(staged.len(), 2);
    assert!(staged.iter().all(|change| change.starts_with("join")));
}

#[test]
fn departed_node_cannot_rejoin_before_handoff_completes() {
    let mut fixture = Fixture::new(4);
    let without = stable_config(&fixture.config(), &[1, 2, 3]);
    fixture.adopt_config(&without);
    // After a restart, the node no longer knows which nodes have left the ring.
    fixture.restart();
    stage_one(&mut fixture, join(&["n4"]));
    let digest = plan(&mut fixture);
    let early = commit(&mut fixture, &digest);
    assert_eq!(fixture.error_code(early), "conflict");
    send_progress(&mut fixture, 4, |_| {});
    let request = commit(&mut fixture, &digest);
    assert!(fixture.reply_for(request).is_none(), "it is being agreed on");
}

#[test]
fn forced_commit_requires_majority_to_be_down() {
    let mut fixture = Fixture::new(3);
    stage(&mut fixture);
    let digest = plan(&mut fixture);
    let force = |fixture: &mut Fixture, cluster: &str| {
        fixture.ring_request(RingRequest::Commit {
            digest: digest.clone(),
            force: Some(cluster.to_owned()),
        })
    };
    let alive = force(&mut fixture, "test");
    assert_eq!(fixture.error_code(alive), "conflict");
    fixture.stop_peer(member_id(2));
    fixture.stop_peer(member_id(3));
    let ordinary = commit(&mut fixture, &digest);
    assert_eq!(fixture.error_code(ordinary), "unavailable");
    let unnamed = force(&mut fixture, "");
    assert_eq!(fixture.error_code(unnamed), "invalid_argument");
    fixture.hold_disk_completions();
    let forced = force(&mut fixture, "test");
    // A second request must not displace the one that waits for the disk.
    let repeated = force(&mut fixture, "test");
    assert_eq!(fixture.error_code(repeated), "conflict");
    fixture.release_disk_completions();
    assert!(fixture.reply_for(forced).is_some());
    assert_eq!(fixture.config().phase, Phase::Moving);
}

#[test]
fn second_rebuild_of_member_raises_gc_epoch_despite_missed_config() {
    let mut fixture = Fixture::new(3);
    let lost =
        |config: &ClusterConfig| config.with_suspended_members(&[member_id(2)], "lost".to_owned());
    let first = lost(&fixture.config());
    fixture.adopt_config(&first);
    let rebuilt = ConfigVoter { node: member_id(2), uuid: NodeUuid::new(7) };
    let second = lost(&first.with_data_dir_ids(&[rebuilt], "rebuilt".to_owned()));
    fixture.adopt_config(&second);
    // The member lost its data again, so the node must raise its GC epoch to the new epoch.
    let gc_epoch = fixture.node.shared.replica.gc_epochs.epoch_of_slot(0);
    assert_eq!(gc_epoch.ring_epoch(), second.epoch);
}

#[test]
fn idle_node_sends_progress_report_to_every_member_in_turn() {
    let mut fixture = Fixture::new(5);
    fixture.advance_ms(10_000);
    let reports = |fixture: &mut Fixture| {
        fixture.take_sent_messages(|message| match message {
            Message::Ring { message, .. } => {
                matches!(message, RingMessage::ProgressReport(_)).then_some(())
            }
            _ => None,
        })
    };
    reports(&mut fixture);
    fixture.advance_ms(4_500);
    let recipients: std::collections::BTreeSet<MemberId> =
        reports(&mut fixture).into_iter().map(|(node, ())| node).collect();
    assert_eq!(recipients.len(), 4, "{recipients:?}");
}

#[test]
fn aborted_join_leaves_records_of_joining_node_in_place() {
    for is_named_anew in [false, true] {
        let mut fixture = Fixture::new(4);
        fixture.adopt_config(&stable_config(&fixture.config(), &[2, 3, 4]));
        fixture.advance_ms(5_000);
        let mut joining =
            quorate_runtime::fixtures::ring_change_config(&fixture.config(), &[1, 2, 3, 4]);
        fixture.adopt_config(&joining);
        fixture.store_raw_record("k", fixture.record_written_by_peer("k", "acknowledged"));
        fixture.hold_disk_completions();
        if is_named_anew {
            joining = joining.with_data_dir_ids(&[], String::new());
            fixture.adopt_config(&joining);
        }
        fixture.adopt_config(&joining.abort_ring_change(|_| NodeUuid::ANY).unwrap());
        fixture.advance_ms(2_000);
        fixture.release_disk_completions();
        assert_eq!(fixture.quarantined_count(), 0);
        assert!(fixture.stored_record("k").is_some());
    }
}

#[test]
fn abort_that_full_disk_rejects_does_not_make_join_look_like_rejoin() {
    let mut fixture = Fixture::new(4);
    fixture.adopt_config(&stable_config(&fixture.config(), &[2, 3, 4]));
    fixture.advance_ms(5_000);
    let joining = quorate_runtime::fixtures::ring_change_config(&fixture.config(), &[1, 2, 3, 4]);
    fixture.adopt_config(&joining);
    fixture.store_raw_record("k", fixture.record_written_by_peer("k", "acknowledged"));
    let still_joining = joining.with_data_dir_ids(&[], String::new());
    let aborted = still_joining.abort_ring_change(|_| NodeUuid::ANY).unwrap();

    fixture.is_disk_full = true;
    fixture.adopt_config(&aborted);
    fixture.is_disk_full = false;
    fixture.adopt_config(&still_joining);
    fixture.advance_ms(2_000);
    assert_eq!(fixture.quarantined_count(), 0);
    assert!(fixture.stored_record("k").is_some());

    fixture.adopt_config(&aborted);
    assert_eq!(fixture.node.shared.replica.gc_epochs.left_ring_at_epoch(), aborted.epoch);
}

#[test]
fn departure_is_stored_with_next_configuration_if_full_disk_rejects_its_own() {
    let mut fixture = Fixture::new(4);
    let departure = stable_config(&fixture.config(), &[2, 3, 4]);
    fixture.store_raw_record("k", fixture.record_written_by_peer("k", "acknowledged"));
    fixture.hold_disk_completions();
    fixture.is_disk_full = true;
    fixture.adopt_config(&departure);
    fixture.is_disk_full = false;
    fixture.adopt_config(&departure.with_data_dir_ids(&[], String::new()));
    fixture.release_disk_completions();
    fixture.restart();
    assert!(fixture.node.shared.replica.gc_epochs.has_left_ring());
}
