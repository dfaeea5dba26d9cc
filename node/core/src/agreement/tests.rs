//! Tests which configurations a node adopts, and when it votes for one.

#![allow(clippy::wildcard_enum_match_arm, reason = "a test looks for one kind of message")]

use quorate_model::storage::{Completion, IoId};
use quorate_ring::{ConfigVoter, NodeUuid, RingEpoch};
use quorate_runtime::{
    fixtures::{member_id, shared_state},
    message::{Message, RpcId, config_paxos::Ballot, ring_change::RingMessage},
};

use crate::node::fixture::Fixture;

#[test]
fn member_ignores_second_cluster_config_with_higher_epoch() {
    let mut fixture = Fixture::new(3);
    fixture.register_data_directories();
    let before = fixture.config();
    let voters = [2, 3]
        .map(|number| ConfigVoter { node: member_id(number), uuid: NodeUuid::new(number as u128) });
    let second = shared_state(3).cluster.config.with_data_dir_ids(&voters, String::new());
    let second = (0..9).fold(second, |config, _| config.with_access_rules(Vec::new()));
    fixture.adopt_config(&second);
    assert_eq!(fixture.config(), before);
}

/// Asks the node to vote, and counts the votes that it has sent.
fn request_votes(fixture: &mut Fixture) -> usize {
    let epoch = RingEpoch::new(fixture.config().epoch.get() + 1);
    let ballot = Ballot { round: 9, uuid: 2, boot: 1 };
    let id = RpcId(0);
    let message = RingMessage::Prepare { epoch, ballot };
    fixture.receive(2, Message::Ring { id, message });
    let votes = fixture.take_sent_messages(|message| match message {
        Message::Ring { message: RingMessage::Voted { .. }, .. } => Some(()),
        _ => None,
    });
    votes.len()
}

#[test]
fn paxos_vote_is_not_sent_while_disk_is_full() {
    let mut fixture = Fixture::new(3);
    fixture.is_disk_full = true;
    assert_eq!(request_votes(&mut fixture), 0);
    fixture.is_disk_full = false;
    assert_eq!(request_votes(&mut fixture), 1, "the proposer asks again");
}

#[test]
fn store_failure_stops_acknowledgements() {
    let mut fixture = Fixture::new(3);
    fixture.hold_disk_completions();
    assert_eq!(request_votes(&mut fixture), 0);
    let failed = Completion::Failed { io_id: IoId(0), reason: "fsync".to_owned() };
    fixture.node.handle_store_completion(fixture.now, failed);
    fixture.release_disk_completions();
    assert_eq!(request_votes(&mut fixture), 0);
    assert!(fixture.node.poll_timeout().is_none(), "the process has to end");
}
