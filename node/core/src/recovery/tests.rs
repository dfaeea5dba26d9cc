//! Tests of how a starting process registers its data directory with the members.

#![allow(clippy::wildcard_enum_match_arm, reason = "a test looks for one kind of message")]

mod table;

use quorate_model::storage::data_dir_identity::member_incarnations::DataDirCheckResult;
use quorate_ring::{ClusterConfig, ConfigVoter, NodeUuid, RingEpoch};
use quorate_runtime::{
    fixtures::{OWN_UUID, member_id, ring_change_config},
    message::{
        DataDirAnnounceResponse, Message, RpcId, WriteAck,
        fetch_record::Fetch,
        gc::{GcMessage, GcReadiness},
        ring_change::RingMessage,
    },
};

use crate::node::fixture::{Fixture, range_reads::row};

/// A registered node that has stored a key.
fn with_record() -> (Fixture, String) {
    let mut fixture = Fixture::new(3);
    let key = fixture.find_owned_or_unowned_key(true);
    let put = fixture.put(&key, |write| write.w = Some(1));
    fixture.expect_written(put);
    fixture.take_replicate_messages();
    (fixture, key)
}

fn uuid(fixture: &Fixture) -> NodeUuid {
    fixture.node.shared.replica.data_dir_identity().uuid
}

/// Delivers a member's response that accepts the node's data directory. `counts` says whether that
/// member's own copies count towards read quorums.
fn register(fixture: &mut Fixture, from: usize, counts: bool) {
    let (number, nonce) = newest_incarnation(fixture);
    let registered = Message::Announced(DataDirAnnounceResponse {
        uuid: uuid(fixture),
        number,
        nonce,
        verdict: DataDirCheckResult::Accepted,
        epoch: RingEpoch::FIRST,
        counts_for_reads: counts,
    });
    fixture.receive(from, registered);
}

/// The number and random id of the newest checkpoint (incarnation) in the data directory's history.
fn newest_incarnation(fixture: &Fixture) -> (u64, u64) {
    let identity = fixture.node.shared.replica.data_dir_identity();
    identity.incarnations.newest()
}

/// Returns the configuration after `config` that names `uuid` as the node's data directory.
fn config_with_uuid(config: &ClusterConfig, uuid: NodeUuid) -> ClusterConfig {
    let voter = ConfigVoter { node: member_id(1), uuid };
    config.with_data_dir_ids(&[voter], "named".to_owned())
}

#[test]
fn node_serves_once_majority_accepts_its_data_dir() {
    let fixture = Fixture::new(3);
    assert!(fixture.node.shared.replica.copies().may_serve_reads(false));
    assert!(fixture.counts_toward_quorums());
}

#[test]
fn node_acknowledges_no_writes_until_peers_accept_its_data_dir() {
    let mut fixture = Fixture::with_data_dir_announce_verdict(3, None);
    fixture.register_data_directories();
    assert!(!fixture.counts_toward_quorums());
    let key = fixture.find_owned_or_unowned_key(true);
    let put = fixture.put(&key, |write| write.w = Some(1));
    assert!(fixture.reply_for(put).is_none(), "it is on this disk, which may be an old copy");
}

#[test]
fn node_does_not_vote_on_config_until_peers_accept_its_data_dir() {
    let mut fixture = Fixture::with_data_dir_announce_verdict(3, None);
    let epoch = RingEpoch::new(fixture.node.state_view().config().epoch.get() + 1);
    let ballot = quorate_runtime::message::config_paxos::Ballot { round: 9, uuid: 2, boot: 1 };
    let message = RingMessage::Prepare { epoch, ballot };
    fixture.receive(2, Message::Ring { id: RpcId(0), message });
    let votes = fixture.take_sent_messages(|message| {
        let Message::Ring { message, .. } = message else {
            return None;
        };
        matches!(message, RingMessage::Voted { .. }).then_some(())
    });
    assert!(votes.is_empty());
}

#[test]
fn data_dir_rejected_by_peers_gets_new_uuid() {
    let fixture = Fixture::with_data_dir_announce_verdict(3, Some(DataDirCheckResult::Rejected));
    let identity = fixture.node.shared.replica.data_dir_identity();
    assert_ne!(identity.uuid, OWN_UUID);
    assert!(!fixture.counts_toward_quorums(), "its records are old");
}

#[test]
fn node_blocks_gc_until_peers_accept_its_data_dir() {
    let mut fixture = Fixture::with_data_dir_announce_verdict(3, None);
    let body = GcMessage::Vote {
        is_second_vote: false,
        epoch: fixture.node.state_view().config().epoch,
        slot: 0,
        candidates: Vec::new(),
    };
    fixture.receive(2, Message::Gc { id: RpcId(1), body });
    let ready = fixture.take_sent_messages(|message| match message {
        Message::Gc { body: GcMessage::Voted { readiness, .. }, .. } => Some(*readiness),
        _ => None,
    });
    assert!(ready.iter().all(|(_, readiness)| *readiness != GcReadiness::Ready));
    assert_eq!(ready.len(), 1);
}

#[test]
fn node_sets_its_records_aside_when_peers_reject_its_data_dir() {
    let (mut fixture, key) = with_record();
    fixture.directory_verdict = Some(DataDirCheckResult::Rejected);
    fixture.advance_ms(2_500);
    assert_ne!(uuid(&fixture), OWN_UUID);
    assert!(fixture.stored_record(&key).is_none(), "it may be deleted elsewhere");
    assert_eq!(fixture.quarantined_count(), 1, "an operator can still find it");
}

#[test]
fn cloned_directory_is_detected_and_gets_new_uuid() {
    let mut fixture = Fixture::new(3);
    let (number, nonce) = newest_incarnation(&fixture);
    let other = Message::Announced(DataDirAnnounceResponse {
        uuid: OWN_UUID,
        number,
        nonce: nonce + 1,
        verdict: DataDirCheckResult::Accepted,
        epoch: RingEpoch::FIRST,
        counts_for_reads: true,
    });
    fixture.receive(2, other);
    assert_ne!(uuid(&fixture), OWN_UUID, "two processes would create equal dots");
}

#[test]
fn setting_stale_records_aside_resumes_after_restart() {
    let (mut fixture, key) = with_record();
    fixture.directory_verdict = Some(DataDirCheckResult::Rejected);
    fixture.hold_disk_completions();
    fixture.advance_ms(2_500);
    assert!(fixture.stored_record(&key).is_some(), "its beginning is not on disk");
    fixture.restart();
    assert!(fixture.stored_record(&key).is_none());
    assert_eq!(fixture.quarantined_count(), 1);
}

#[test]
fn in_flight_write_is_not_acknowledged_after_peers_reject_data_dir() {
    let (mut fixture, key) = with_record();
    fixture.directory_verdict = Some(DataDirCheckResult::Rejected);
    fixture.hold_disk_completions();
    let put = fixture.put(&key, |write| {
        write.w = Some(1);
        write.timeout_ms = 20_000;
    });
    fixture.advance_ms(2_500);
    fixture.release_disk_completions();
    fixture.adopt_config(&config_with_uuid(&fixture.config(), uuid(&fixture)));
    register(&mut fixture, 2, true);
    register(&mut fixture, 3, true);
    assert!(fixture.counts_toward_quorums() && fixture.stored_record(&key).is_none());
    assert!(fixture.reply_for(put).is_none(), "no replica has it");
}

#[test]
fn peer_read_is_rejected_while_node_sets_stale_records_aside() {
    let (mut fixture, key) = with_record();
    fixture.directory_verdict = Some(DataDirCheckResult::Rejected);
    fixture.hold_disk_completions();
    fixture.advance_ms(2_500);
    let record_key = fixture.record_key(&key);
    let fetch = Message::Fetch {
        id: RpcId(1),
        epoch: fixture.config().epoch,
        request: Fetch { key: record_key, digest_threshold: None, cached_hash: None },
    };
    fixture.receive(2, fetch);
    let verdicts = fixture.take_sent_messages(|message| match message {
        Message::Replicated { verdict, .. } => Some(verdict.clone()),
        _ => None,
    });
    assert!(matches!(verdicts[0].1, WriteAck::Overloaded(_)));
}

#[test]
fn rollback_detection_counter_advances_only_after_writes() {
    let mut fixture = Fixture::new(3);
    let before = newest_incarnation(&fixture);
    fixture.advance_ms(5_000);
    assert_eq!(newest_incarnation(&fixture), before);
    let key = fixture.find_owned_or_unowned_key(true);
    fixture.put(&key, |_| {});
    fixture.advance_ms(5_000);
    assert_eq!(newest_incarnation(&fixture).0, before.0 + 1);
}

#[test]
fn node_is_not_ready_before_its_cluster_has_formed() {
    let mut fixture = Fixture::with_data_dir_announce_verdict(3, None);
    fixture.advance_ms(10_000);
    assert!(!fixture.node.state_view().is_ready());
}

/// Lets time pass, and returns true if the node has proposed a configuration.
fn proposes_config(fixture: &mut Fixture) -> bool {
    fixture.advance_ms(10_000);
    let ballots = fixture.take_sent_messages(|message| {
        matches!(message, Message::Ring { message: RingMessage::Prepare { .. }, .. }).then_some(())
    });
    !ballots.is_empty()
}

#[test]
fn cluster_forms_only_once_every_initial_member_agrees() {
    let agreements: [fn(&mut Fixture); 2] = [
        |fixture| register(fixture, 3, true),
        |fixture| fixture.node.bootstrap_without(member_id(3)),
    ];
    for agree in agreements {
        let mut fixture = Fixture::with_data_dir_announce_verdict(3, None);
        register(&mut fixture, 2, true);
        let early = fixture.get("key", 1);
        assert_eq!(fixture.error_code(early), "overloaded", "clients retry during a start");
        assert!(!proposes_config(&mut fixture));
        let late = fixture.get("key", 1);
        assert_eq!(fixture.error_code(late), "unavailable");
        agree(&mut fixture);
        assert!(proposes_config(&mut fixture));
    }
}

#[test]
fn initial_member_with_a_cluster_does_not_agree_to_a_new_one() {
    let mut fixture = Fixture::with_data_dir_announce_verdict(3, None);
    fixture.peers_epoch = RingEpoch::new(7);
    fixture.directory_verdict = Some(DataDirCheckResult::Accepted);
    assert!(!proposes_config(&mut fixture));
    let get = fixture.get("key", 1);
    assert_eq!(fixture.error_code(get), "unavailable");
}

#[test]
fn node_is_ready_once_majority_serves_reads() {
    let mut fixture = Fixture::with_data_dir_announce_verdict(3, None);
    fixture.register_data_directories();
    register(&mut fixture, 2, false);
    register(&mut fixture, 3, false);
    assert!(fixture.counts_toward_quorums());
    fixture.advance_ms(1_000);
    assert!(!fixture.node.state_view().is_ready(), "its own copy is one of three");
    register(&mut fixture, 2, true);
    assert!(fixture.node.state_view().is_ready());
}

#[test]
fn isolated_node_serves_only_r1_reads() {
    let mut fixture = Fixture::with_data_dir_announce_verdict(3, None);
    fixture.register_data_directories();
    let key = fixture.find_owned_or_unowned_key(true);
    let early = fixture.get(&key, 1);
    assert!(fixture.reply_for(early).is_none(), "its directory may be old");
    fixture.advance_ms(1_000);
    let one = fixture.get(&key, 1);
    let two = fixture.get(&key, 2);
    fixture.expect_get_reply(one);
    assert!(fixture.reply_for(two).is_none());
}

#[test]
fn lost_directory_is_rebuilt_before_serving() {
    let mut fixture = Fixture::new(3);
    let key = fixture.find_owned_or_unowned_key(true);
    let record_key = fixture.record_key(&key);
    let item = row(&record_key, fixture.record_written_by_peer(&key, "kept"));
    fixture.adopt_config(&config_with_uuid(&fixture.config(), NodeUuid::new(99)));
    let suspending = fixture.config().with_suspended_members(&[member_id(1)], "lost".to_owned());
    fixture.adopt_config(&suspending);
    // The second source of a range is asked only after the pause that ends the first transfer.
    let mut from = Vec::new();
    for _ in 0..40 {
        fixture.advance_ms(300);
        from.extend(fixture.reply_to_transfer_requests(std::slice::from_ref(&item)));
    }
    assert_eq!(fixture.node.state_view().rebuild_transfers_left(), 0);
    for member in [2, 3] {
        let of_it = from.iter().filter(|(from, _)| *from == member_id(member));
        let tokens = of_it.map(|(_, range)| u128::from(range.end() - range.start()) + 1);
        assert_eq!(tokens.sum::<u128>(), 1 << 64, "everything n{member} has");
    }
    assert!(fixture.stored_record(&key).is_some());
    assert!(fixture.node.state_view().is_rebuilding());
    fixture.adopt_config(&config_with_uuid(&suspending, OWN_UUID));
    assert!(fixture.node.shared.replica.copies().may_serve_reads(false));
}

#[test]
fn rebuilding_node_that_misses_epochs_keeps_its_records_unless_suspended_again() {
    for (others, is_suspended_again) in
        [(0, false), (1, false), (2, false), (0, true), (1, true), (2, true)]
    {
        let mut fixture = Fixture::new(3);
        let suspend_me =
            |config: ClusterConfig| config.with_suspended_members(&[member_id(1)], String::new());
        fixture.adopt_config(&config_with_uuid(&fixture.config(), NodeUuid::new(99)));
        fixture.adopt_config(&suspend_me(fixture.config()));
        fixture.advance_ms(1_000);
        let key = fixture.find_owned_or_unowned_key(true);
        let record = fixture.record_written_by_peer(&key, "acknowledged");
        fixture.store_raw_record(&key, record);

        let mut config = fixture.config().with_data_dir_ids(&[], String::new());
        if is_suspended_again {
            config = suspend_me(config_with_uuid(&config, NodeUuid::new(98)));
        }
        // A lost log tail raises the base epoch without suspending a member.
        config = config.with_suspended_members(&[member_id(2)][..others.min(1)], String::new());
        if others == 2 {
            // The other member's rebuild ends unseen too, and a ring change begins.
            let rebuilt = ConfigVoter { node: member_id(2), uuid: NodeUuid::new(97) };
            config = config.with_data_dir_ids(&[rebuilt], String::new());
            config = ring_change_config(&config, &[1, 2, 3, 4]);
        }
        fixture.adopt_config(&config);
        fixture.advance_ms(1_000);
        assert_eq!(fixture.config().epoch, config.epoch);
        assert_eq!(fixture.quarantined_count(), usize::from(is_suspended_again), "{others}");
    }
}

#[test]
fn data_dir_rejected_by_one_peer_keeps_new_uuid_if_another_accepts_old_one() {
    let mut fixture = Fixture::with_data_dir_announce_verdict(3, None);
    let (number, nonce) = fixture.node.shared.replica.data_dir_identity().incarnations.newest();
    fixture.hold_disk_completions();
    for (from, verdict) in
        [(2, DataDirCheckResult::Rejected), (3, DataDirCheckResult::AcceptedReplacement)]
    {
        fixture.receive(
            from,
            Message::Announced(DataDirAnnounceResponse {
                uuid: OWN_UUID,
                number,
                nonce,
                verdict,
                epoch: RingEpoch::FIRST,
                counts_for_reads: true,
            }),
        );
    }
    fixture.release_disk_completions();
    assert_ne!(fixture.node.shared.replica.data_dir_identity().uuid, OWN_UUID);
}

#[test]
fn uuid_change_is_retried_after_full_disk() {
    let mut fixture = Fixture::with_data_dir_announce_verdict(3, None);
    fixture.is_disk_full = true;
    fixture.directory_verdict = Some(DataDirCheckResult::Rejected);
    fixture.advance_ms(2_500);
    assert_eq!(fixture.node.shared.replica.data_dir_identity().uuid, OWN_UUID);
    fixture.is_disk_full = false;
    fixture.advance_ms(2_500);
    assert_ne!(fixture.node.shared.replica.data_dir_identity().uuid, OWN_UUID);
}

#[test]
fn restarted_node_is_not_ready_without_latest_config() {
    let mut fixture = Fixture::new(3);
    let missed = fixture.config().with_buckets(Vec::new(), String::new());
    fixture.peers_epoch = missed.epoch;
    fixture.restart();
    fixture.advance_ms(3_000);
    assert!(!fixture.node.state_view().is_ready());
    fixture.adopt_config(&missed);
    fixture.advance_ms(500);
    assert!(fixture.node.state_view().is_ready());
}
