//! Tests which configurations a node adopts, and when it votes for one.

#![allow(clippy::wildcard_enum_match_arm, reason = "a test looks for one kind of message")]

use quorate_model::storage::{Completion, IoId};
use quorate_ring::{ConfigVoter, NodeUuid, RingEpoch};
use quorate_runtime::{
    fixtures::{member_id, shared_state},
    message::{Message, RpcId, config_paxos::Ballot, ring_change::RingMessage},
};
use quorate_wire::{BucketOptions, ConditionKind};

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

#[test]
fn config_that_would_lose_or_mix_up_buckets_is_rejected() {
    // A restored majority has continued from `snapshot`, and has not seen the bucket "mine".
    for (theirs, is_forced, is_adopted) in [
        (&[][..], false, false),
        (&["other"], false, false),
        (&["other", "mine"], false, false),
        (&["mine", "later"], false, true),
        (&["other"], true, true),
    ] {
        let mut fixture = Fixture::new(3);
        let (snapshot, buckets) = (fixture.config(), fixture.node.shared.cluster.catalogue.clone());
        let create = |names: &[&str], is_forced| {
            let mut catalogue = buckets.clone();
            for name in names {
                let options = BucketOptions::default();
                catalogue.create(member_id(2), name, &options, &snapshot.ring).unwrap();
            }
            if is_forced {
                catalogue.record_forced_ring_change(snapshot.epoch);
            }
            snapshot.with_buckets(catalogue.to_bytes().into(), String::new())
        };
        fixture.adopt_config(&create(&["mine"], false));
        let mut newer = create(theirs, is_forced);
        for _ in 0..2 {
            newer = newer.with_data_dir_ids(&[], String::new());
        }
        fixture.adopt_config(&newer);
        assert_eq!(fixture.config().epoch == newer.epoch, is_adopted, "{theirs:?}");
        let conditions = fixture.node.state_view().status().conditions;
        let is_reported = conditions.iter().any(|it| it.kind == ConditionKind::SecondCluster);
        assert_eq!(is_reported, !is_adopted);
    }
}
