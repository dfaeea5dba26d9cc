//! How a process comes to act for its node.

#![allow(
    clippy::wildcard_enum_match_arm,
    reason = "a test looks for one kind of message"
)]

use quorate_ring::{ClusterConfig, NodeUuid, RingEpoch, Voter};

use crate::{
    identity::{state::Lifecycle, table::Opinion},
    message::{
        AnnounceAnswer, Message, RpcId, Verdict,
        gc::{GcMessage, GcReadiness},
        ring::{Item, RingMessage},
    },
    node::fixture::{Bench, OWN, node},
};

/// A registered node that has stored a key.
fn with_record() -> (Bench, String) {
    let mut bench = Bench::new(3);
    let key = bench.key(true);
    let put = bench.put(&key, |write| write.w = Some(1));
    bench.written(put);
    bench.copies();
    (bench, key)
}

fn uuid(bench: &Bench) -> NodeUuid {
    bench.node.shared.replica.identity().uuid
}

/// A member has registered the node, and says whether its own copies count.
fn register(bench: &mut Bench, from: usize, counts: bool) {
    let (number, mark) = newest(bench);
    let registered = Message::Announced(AnnounceAnswer {
        uuid: uuid(bench),
        number,
        mark,
        opinion: Opinion::Welcome,
        epoch: RingEpoch::FIRST,
        counts,
    });
    bench.hear(from, registered);
}

/// Number and mark of the directory's newest incarnation.
fn newest(bench: &Bench) -> (u64, u64) {
    let identity = bench.node.shared.replica.identity();
    identity.incarnations.newest()
}

/// The next configuration, which names this directory for the node.
fn naming(config: &ClusterConfig, uuid: NodeUuid) -> ClusterConfig {
    let voter = Voter {
        node: node(1),
        uuid,
    };
    config.naming(&[voter], "named".to_owned())
}

#[test]
fn a_node_serves_when_a_majority_has_registered_it() {
    let bench = Bench::new(3);
    assert_eq!(bench.node.shared.replica.lifecycle(), Lifecycle::Serving);
    assert!(bench.may_acknowledge());
}

#[test]
fn an_unregistered_node_acknowledges_nothing() {
    let mut bench = Bench::with(3, None);
    assert!(!bench.may_acknowledge());
    let key = bench.key(true);
    let put = bench.put(&key, |write| write.w = Some(1));
    assert!(
        bench.reply(put).is_none(),
        "it is on this disk, which may be an old copy"
    );
}

#[test]
fn an_unregistered_node_does_not_vote() {
    let mut bench = Bench::with(3, None);
    let epoch = RingEpoch::new(bench.node.view().config().epoch.get() + 1);
    let ballot = crate::rebalance::paxos::Ballot {
        round: 9,
        uuid: 2,
        boot: 1,
    };
    let message = RingMessage::Prepare { epoch, ballot };
    bench.hear(
        2,
        Message::Ring {
            id: RpcId(0),
            message,
        },
    );
    let votes = bench.take(|message| {
        let Message::Ring { message, .. } = message else {
            return None;
        };
        matches!(message, RingMessage::Voted { .. }).then_some(())
    });
    assert!(votes.is_empty());
}

#[test]
fn a_directory_that_is_refused_gets_another_name() {
    let bench = Bench::with(3, Some(Opinion::Refused));
    let identity = bench.node.shared.replica.identity();
    assert_ne!(identity.uuid, OWN);
    assert!(!bench.may_acknowledge(), "its records are old");
}

#[test]
fn a_node_that_may_hold_old_records_stands_against_garbage_collection() {
    let mut bench = Bench::with(3, None);
    let body = GcMessage::Vote {
        epoch: bench.node.view().config().epoch,
        slot: 0,
        candidates: Vec::new(),
    };
    bench.hear(2, Message::Gc { id: RpcId(1), body });
    let ready = bench.take(|message| match message {
        Message::Gc {
            body: GcMessage::Voted { readiness, .. },
            ..
        } => Some(*readiness),
        _ => None,
    });
    assert!(
        ready
            .iter()
            .all(|(_, readiness)| *readiness != GcReadiness::Good)
    );
    assert_eq!(ready.len(), 1);
}

#[test]
fn a_refused_directory_begins_again_and_keeps_its_records_in_quarantine() {
    let (mut bench, key) = with_record();
    bench.opinion = Some(Opinion::Refused);
    bench.pass(2_500);
    assert_ne!(uuid(&bench), OWN);
    assert!(bench.stored(&key).is_none(), "it may be deleted elsewhere");
    assert_eq!(bench.quarantined(), 1, "an operator can still find it");
}

#[test]
fn a_copy_of_the_directory_in_another_process_is_noticed() {
    let mut bench = Bench::new(3);
    let (number, mark) = newest(&bench);
    let other = Message::Announced(AnnounceAnswer {
        uuid: OWN,
        number,
        mark: mark + 1,
        opinion: Opinion::Welcome,
        epoch: RingEpoch::FIRST,
        counts: true,
    });
    bench.hear(2, other);
    assert_ne!(uuid(&bench), OWN, "two processes would create equal dots");
}

#[test]
fn a_quarantine_that_was_interrupted_goes_on_after_a_restart() {
    let (mut bench, key) = with_record();
    bench.opinion = Some(Opinion::Refused);
    bench.hold_disk();
    bench.pass(2_500);
    assert!(bench.stored(&key).is_some(), "its beginning is not on disk");
    bench.restart();
    assert!(bench.stored(&key).is_none());
    assert_eq!(bench.quarantined(), 1);
}

#[test]
fn a_write_on_its_way_to_the_disk_does_not_count_after_a_quarantine() {
    let (mut bench, key) = with_record();
    bench.opinion = Some(Opinion::Refused);
    bench.hold_disk();
    let put = bench.put(&key, |write| {
        write.w = Some(1);
        write.timeout_ms = 20_000;
    });
    bench.pass(2_500);
    bench.release_disk();
    bench.adopt(&naming(&bench.config(), uuid(&bench)));
    register(&mut bench, 2, true);
    register(&mut bench, 3, true);
    assert!(bench.may_acknowledge() && bench.stored(&key).is_none());
    assert!(bench.reply(put).is_none(), "no replica has it");
}

#[test]
fn during_a_quarantine_no_record_is_sent() {
    let (mut bench, key) = with_record();
    bench.opinion = Some(Opinion::Refused);
    bench.hold_disk();
    bench.pass(2_500);
    let place = bench.place(&key);
    let fetch = Message::Fetch {
        id: RpcId(1),
        epoch: bench.config().epoch,
        key: place,
        full_max: None,
    };
    bench.hear(2, fetch);
    let verdicts = bench.take(|message| match message {
        Message::Replicated { verdict, .. } => Some(verdict.clone()),
        _ => None,
    });
    assert!(matches!(verdicts[0].1, Verdict::Overloaded(_)));
}

#[test]
fn only_a_directory_that_was_written_to_begins_a_new_incarnation() {
    let mut bench = Bench::new(3);
    let before = newest(&bench);
    bench.pass(5_000);
    assert_eq!(newest(&bench), before);
    let key = bench.key(true);
    bench.put(&key, |_| {});
    bench.pass(5_000);
    assert_eq!(newest(&bench).0, before.0 + 1);
}

#[test]
fn a_node_is_ready_when_a_majority_can_answer_reads() {
    let mut bench = Bench::with(3, None);
    bench.name_directories();
    register(&mut bench, 2, false);
    register(&mut bench, 3, false);
    assert!(bench.may_acknowledge());
    bench.pass(1_000);
    assert!(
        !bench.node.view().is_ready(),
        "its own copy is one of three"
    );
    register(&mut bench, 2, true);
    assert!(bench.node.view().is_ready());
}

#[test]
fn a_node_that_hears_from_nobody_answers_reads_of_one_copy() {
    let mut bench = Bench::with(3, None);
    bench.name_directories();
    let key = bench.key(true);
    let early = bench.get(&key, 1);
    assert!(bench.reply(early).is_none(), "its directory may be old");
    bench.pass(1_000);
    let (one, two) = (bench.get(&key, 1), bench.get(&key, 2));
    bench.got(one);
    assert!(bench.reply(two).is_none());
}

#[test]
fn a_lost_directory_is_refilled_before_it_counts() {
    let mut bench = Bench::new(3);
    let key = bench.key(true);
    let place = bench.place(&key);
    let item = Item {
        key: place,
        record: bench.record(&key, "kept"),
        generation: u64::MAX,
    };
    bench.adopt(&naming(&bench.config(), NodeUuid::new(99)));
    let suspending = bench.config().suspending(&[node(1)], "lost".to_owned());
    bench.adopt(&suspending);
    bench.pass(300);
    let from = bench.transfer(&[item]);
    for member in [2, 3] {
        let of_it = from.iter().filter(|(from, _)| *from == node(member));
        let tokens = of_it.map(|(_, range)| u128::from(range.end() - range.start()) + 1);
        assert_eq!(tokens.sum::<u128>(), 1 << 64, "everything n{member} has");
    }
    assert!(bench.stored(&key).is_some());
    let lifecycle = |bench: &Bench| bench.node.shared.replica.lifecycle();
    assert_eq!(lifecycle(&bench), Lifecycle::Rebuilding);
    bench.adopt(&naming(&suspending, OWN));
    assert_eq!(lifecycle(&bench), Lifecycle::Serving);
}

#[test]
fn a_refused_directory_never_gets_its_uuid_back() {
    let mut bench = Bench::with(3, None);
    let (number, mark) = bench.node.shared.replica.identity().incarnations.newest();
    bench.hold_disk();
    for (from, opinion) in [(2, Opinion::Refused), (3, Opinion::Another)] {
        bench.hear(
            from,
            Message::Announced(AnnounceAnswer {
                uuid: OWN,
                number,
                mark,
                opinion,
                epoch: RingEpoch::FIRST,
                counts: true,
            }),
        );
    }
    bench.release_disk();
    assert_ne!(bench.node.shared.replica.identity().uuid, OWN);
}

#[test]
fn a_refused_directory_gets_its_new_uuid_once_the_disk_has_room() {
    let mut bench = Bench::with(3, None);
    bench.is_disk_full = true;
    bench.opinion = Some(Opinion::Refused);
    bench.pass(2_500);
    assert_eq!(bench.node.shared.replica.identity().uuid, OWN);
    bench.is_disk_full = false;
    bench.pass(2_500);
    assert_ne!(bench.node.shared.replica.identity().uuid, OWN);
}

#[test]
fn a_node_that_was_down_is_not_ready_before_it_has_the_newest_configuration() {
    let mut bench = Bench::new(3);
    let missed = bench.config().defining(Vec::new(), String::new());
    bench.peers_epoch = missed.epoch;
    bench.restart();
    bench.pass(3_000);
    assert!(!bench.node.view().is_ready());
    bench.adopt(&missed);
    bench.pass(500);
    assert!(bench.node.view().is_ready());
}
