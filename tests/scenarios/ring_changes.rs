//! Ring changes, step by step: joining and leaving members that die, an operator whose node dies,
//! and two operators who do not know of each other.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_core::storage::Table;
use quorate_ring::Phase;
use quorate_sim::{
    Options,
    story::{
        Story,
        admin::{NodeChange, commit},
    },
};
use quorate_wire::{BucketChange, ErrorCode, IndexInfo, RingRequest, StagedChange};

const KEYS: u32 = 6;

/// Returns a cluster of five members, and two nodes that wait to join the ring and hold no data.
fn with_spares(seed: u64) -> Story {
    let mut options = Options::fault_free(seed);
    options.spare = 2;
    options.workload.keys = usize::try_from(KEYS).expect("a few");
    Story::with(options)
}

/// Reads and writes every key through these nodes in turn. Each read must show the last write.
fn check_all_keys(story: &mut Story, through: &[usize]) {
    for key in 0..KEYS {
        let at = |position: usize| through[position % through.len()];
        let position = usize::try_from(key).expect("a few");
        let read = story.get(at(position), key, 2);
        let seen = (!read.ops().is_empty()).then(|| read.context());
        let (op, response) = story.put(at(position + 1), key, seen);
        assert_eq!(response.ops(), [op]);
        assert_eq!(story.get(at(position + 2), key, 2).ops(), [op]);
    }
}

/// Two nodes join and two leave in one change. Every read shows the write
/// before it, in each step, through old, new and leaving members.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn two_join_and_two_leave_at_once_and_reads_follow_writes_all_the_while() {
    let mut story = with_spares(11);
    let all = [0, 1, 2, 3, 4, 5, 6];
    check_all_keys(&mut story, &all[..5]);
    let moving = [
        (NodeChange::Join, 5),
        (NodeChange::Join, 6),
        (NodeChange::Leave, 0),
        (NodeChange::Leave, 1),
    ];
    let digest = story.stage(0, &moving);
    // Slow transfers, so that every step lasts long enough for all these requests.
    story.world.network.slow_down(Some(5), 300);
    story.ring_request(3, commit(&digest)).expect("it is agreed on");
    let mut phases = Vec::new();
    while !story.is_settled() {
        phases.push(story.config().phase);
        check_all_keys(&mut story, &all);
    }
    phases.dedup();
    assert!(phases.contains(&Phase::Moving), "{phases:?}");
    check_all_keys(&mut story, &all[2..]);
    story.end();
}

/// The joining nodes hear only from one member, which has no copy of the keys that it reads.
#[test]
fn a_majority_read_leaves_its_result_on_the_new_owners_too() {
    let mut options = Options::fault_free(12);
    options.spare = 2;
    options.workload.keys = 60;
    let mut story = Story::with(options);
    let keys: Vec<u32> = (0..60)
        .filter(|key| (0..3).all(|position| story.owner(*key, position) != 4))
        .collect();
    for key in &keys {
        story.put(story.owner(*key, 0), *key, None);
    }
    let digest = story.stage(
        4,
        &[
            (NodeChange::Join, 5),
            (NodeChange::Join, 6),
            (NodeChange::Leave, 0),
            (NodeChange::Leave, 1),
        ],
    );
    for (old, new) in (0..4).flat_map(|old| [(old, 5), (old, 6)]) {
        story.world.network.set_cut(old, new, true);
        story.world.network.set_cut(new, old, true);
    }
    story.ring_request(4, commit(&digest)).expect("it is agreed on");
    story.wait(2_000);
    let has_arrived = |story: &Story, key: u32| {
        [5, 6]
            .iter()
            .any(|new| story.world.stored_record(*new, key).is_some())
    };
    assert!(!keys.iter().any(|key| has_arrived(&story, *key)));
    for key in &keys {
        assert_eq!(story.get(4, *key, 2).ops().len(), 1);
    }
    assert!(keys.iter().any(|key| has_arrived(&story, *key)));
}

/// A joining node without its data counts for no read, and replaces no
/// replica's acknowledgement. The change is aborted, the node is gone, and no data is missing.
#[test]
fn a_joiner_that_never_gets_its_data_is_asked_for_nothing_and_missed_by_nobody() {
    let mut story = with_spares(13);
    let members = [0, 1, 2, 3, 4];
    check_all_keys(&mut story, &members);
    let digest = story.stage(0, &[(NodeChange::Join, 5)]);
    story.ring_request(0, commit(&digest)).expect("it is agreed on");
    story.world.isolate(5);
    for _ in 0..3 {
        check_all_keys(&mut story, &members);
        story.wait(2_000);
        assert_eq!(story.config().phase, Phase::Moving, "it waits for n6");
    }
    story.world.crash(5, None);
    // Abort through another node than the one that began the change.
    story.ring_request(3, RingRequest::Abort).expect("it is taken back");
    story.wait_until_settled();
    let ring = story.config();
    assert!(ring.ring.members().iter().all(|node| node.name != "n6"));
    check_all_keys(&mut story, &members);
    story.world.network.restore_links();
    story.end();
}

/// The change waits for a leaving member that dies before it has delivered its
/// records. It ends when the member returns, or is aborted through any other node.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn a_leaver_that_dies_on_the_way_is_waited_for_or_stays_a_member() {
    for (seed, comes_back) in [(381, true), (382, false)] {
        let mut story = with_spares(seed);
        let others = [0, 1, 2, 3];
        check_all_keys(&mut story, &[0, 1, 2, 3, 4]);
        let digest = story.stage(0, &[(NodeChange::Leave, 4), (NodeChange::Join, 5)]);
        story.world.network.slow_down(Some(5), 300);
        story.ring_request(1, commit(&digest)).expect("it is agreed on");
        story.wait(100);
        story.world.crash(4, None);
        story.wait(10_000);
        check_all_keys(&mut story, &others);
        assert_eq!(story.config().phase, Phase::Moving, "it waits for n5");
        if comes_back {
            story.world.start(4);
        } else {
            story.ring_request(2, RingRequest::Abort).expect("it is taken back");
            story.world.start(4);
        }
        story.wait_until_settled();
        let members = story.config().ring.members().to_vec();
        let is_member = |name: &str| members.iter().any(|node| node.name == name);
        assert_eq!(
            (is_member("n5"), is_member("n6")),
            (!comes_back, comes_back)
        );
        check_all_keys(&mut story, &others);
        story.end();
    }
}

/// The node through which a change was committed dies at any moment. The others continue the
/// change, or a second commit does, without waiting for that node's return.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn a_change_goes_on_without_the_node_that_was_told_to_begin_it() {
    let mut resumed = 0;
    for after in [0, 1, 2, 3, 4, 6, 8, 12, 20, 50, 100, 200, 400] {
        let mut story = with_spares(3_700 + after);
        check_all_keys(&mut story, &[0, 1, 2, 3, 4]);
        let digest = story.stage(1, &[(NodeChange::Weight, 2)]);
        let serial = story.start_ring(0, commit(&digest));
        story.wait(after);
        story.world.crash(0, None);
        // A missing answer proves nothing: the epoch shows whether the change was agreed on. If it was
        // not, commit it again.
        let _ = story.await_ring(serial);
        story.wait(10_000);
        if story.config().epoch.get() == 2 {
            let digest = story.plan_digest(3).expect("a plan");
            story.ring_request(3, commit(&digest)).expect("it is agreed on");
        } else {
            resumed += 1;
        }
        check_all_keys(&mut story, &[1, 2, 3, 4]);
        // The change needs the dead member, which returns late.
        story.world.start(0);
        story.wait_until_settled();
        assert_eq!(weight(&story, 2), 2, "died after {after} ms");
        check_all_keys(&mut story, &[0, 1, 2, 3, 4]);
        story.end();
    }
    assert!(
        (3..13).contains(&resumed),
        "{resumed} of 13 went on by themselves"
    );
}

/// The node through which a change was committed dies. The change can be aborted through any other
/// node.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn a_change_is_aborted_through_any_other_node_when_the_first_is_dead() {
    for other in 1..5 {
        let mut story = with_spares(3_750);
        check_all_keys(&mut story, &[0, 1, 2, 3, 4]);
        let digest = story.stage(0, &[(NodeChange::Join, 5), (NodeChange::Leave, 4)]);
        story.world.network.slow_down(Some(5), 300);
        story.ring_request(0, commit(&digest)).expect("it is agreed on");
        story.wait(50);
        story.world.crash(0, None);
        story.wait(5_000);
        assert_eq!(story.config().phase, Phase::Moving);
        story
            .ring_request(other, RingRequest::Abort)
            .expect("it is taken back");
        check_all_keys(&mut story, &[1, 2, 3, 4]);
        story.world.start(0);
        story.wait_until_settled();
        assert_eq!(story.config().ring.members().len(), 5);
        check_all_keys(&mut story, &[0, 1, 2, 3, 4]);
        story.end();
    }
}

/// Every node soon reports the end of a change, whichever is asked, and so does a node that has
/// just restarted.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn every_node_soon_knows_that_a_change_is_over() {
    for seed in 3_800..3_810 {
        let mut story = with_spares(seed);
        check_all_keys(&mut story, &[0, 1, 2, 3, 4]);
        let digest = story.stage(0, &[(NodeChange::Join, 5), (NodeChange::Leave, 4)]);
        story.ring_request(0, commit(&digest)).expect("it is agreed on");
        story.wait_until_settled();
        story.wait(300);
        for by in 0..6 {
            assert!(story.reports_change_done(by), "n{}", by + 1);
        }
        story.world.crash(2, Some(10_000_000_000));
        story.wait(12_000);
        for by in 0..6 {
            assert!(story.reports_change_done(by), "n{}", by + 1);
        }
        story.end();
    }
}

fn weight(story: &Story, node: usize) -> u32 {
    let config = story.config();
    let members = config.ring.members().iter();
    let named = |name: &str| name == format!("n{}", node + 1);
    let mut members = members.filter(|member| named(&member.name));
    members.next().expect("a member").weight
}

/// Cuts the network between the nodes in `side` and all other nodes.
fn split_network(story: &mut Story, side: &[usize]) {
    for node in 0..story.world.processes.len() {
        for other in side {
            if !side.contains(&node) {
                story.world.network.set_cut(node, *other, true);
                story.world.network.set_cut(*other, node, true);
            }
        }
    }
}

/// Two changes are committed on the two sides of a partition. The majority's
/// change succeeds, the minority's operator gets an error, and there is one history.
#[test]
fn of_two_changes_on_two_sides_one_happens_and_the_other_is_refused() {
    let mut story = with_spares(37);
    let lost = story.stage(0, &[(NodeChange::Weight, 0)]);
    story
        .ring_request(2, RingRequest::Unstage)
        .expect("nothing is staged");
    let won = story.stage(3, &[(NodeChange::Weight, 4)]);
    story
        .ring_request(2, RingRequest::Unstage)
        .expect("nothing is staged");
    let again = story.stage(0, &[(NodeChange::Weight, 0)]);
    assert_eq!(lost, again, "a plan is what it says");
    split_network(&mut story, &[0, 1]);
    let waiting = story.start_ring(0, commit(&lost));
    let rejection = story
        .await_ring(waiting)
        .expect_err("three are out of reach");
    let code = rejection.map(|error| error.code);
    assert_eq!(code, Some(ErrorCode::UnknownOutcome));
    // Wait long: a node that cannot reach most others suspects its own network, and so is slow to declare
    // them down.
    story.wait(40_000);
    story
        .ring_request(3, RingRequest::Unstage)
        .expect("nothing is staged");
    assert_eq!(story.stage(3, &[(NodeChange::Weight, 4)]), won);
    story.ring_request(4, commit(&won)).expect("three of five agree");
    let rejection = story.ring_request(1, commit(&lost)).expect_err("it knows now");
    let code = rejection.map(|error| error.code);
    assert_eq!(code, Some(ErrorCode::Unavailable));
    // A commit that is pending when the partition ends reports that another ring change has won.
    let waiting = story.start_ring(0, commit(&lost));
    story.world.network.restore_links();
    let rejection = story.await_ring(waiting).expect_err("another was first");
    let code = rejection.map(|error| error.code);
    assert!(
        matches!(code, Some(ErrorCode::Unavailable | ErrorCode::Conflict)),
        "{code:?}"
    );
    story.wait_until_settled();
    assert_eq!((weight(&story, 0), weight(&story, 4)), (1, 2));
    let rejection = story
        .ring_request(0, commit(&lost))
        .expect_err("its ring is no more");
    assert_eq!(rejection.map(|error| error.code), Some(ErrorCode::Conflict));
    story.end();
}

/// Only one node knows that a ring change was decided, and that node is cut off. All others restart,
/// and begin to agree on another change.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn a_vote_that_was_cast_is_remembered_by_a_voter_that_dies() {
    let mut alone = 0;
    for pause in 4..14 {
        let mut story = Story::begin(3_950 + pause);
        let digest = story.stage(0, &[(NodeChange::Weight, 2)]);
        let before = story.config().epoch.get();
        story.start_ring(0, commit(&digest));
        // The proposer receives the votes, and then its links are cut, so no other node learns the
        // decision. Each iteration cuts the links at another moment.
        let until = story.world.now + pause * 250_000;
        story.world.run_until(until);
        for other in 1..5 {
            story.world.network.set_cut(0, other, true);
        }
        story.wait(300);
        let epoch = |story: &Story, node: usize| {
            let machine = story.world.processes[node].machine.as_ref();
            machine.expect("it is up").view().config().epoch.get()
        };
        let knows = |node: &usize| epoch(&story, *node) != before;
        if (0..5).filter(knows).collect::<Vec<_>>() != [0] {
            continue;
        }
        alone += 1;
        for node in 1..5 {
            story.world.crash(node, None);
            story.world.start(node);
        }
        story.wait(3_000);
        let other = RingRequest::Stage(StagedChange::Weight {
            node: "n5".to_owned(),
            weight: 3,
        });
        for _ in 0..5 {
            let _ = story.ring_request(3, other.clone());
            if let Some(digest) = story.plan_digest(3) {
                let _ = story.ring_request(3, commit(&digest));
            }
            story.wait(500);
        }
        story.world.network.restore_links();
        story.wait_until_settled();
        assert_eq!(weight(&story, 2), 2, "cut off after {pause} steps");
        story.end();
    }
    assert!(alone > 0, "nobody was ever alone with it");
}

/// Three owners are replaced, one after the other, at each place of the preference
/// list. Reads always show the last write.
#[test]
fn each_owner_is_replaced_in_turn_and_reads_follow_writes_all_the_while() {
    let mut options = Options::fault_free(14);
    options.nodes = 3;
    options.spare = 1;
    options.workload.keys = usize::try_from(KEYS).expect("a few");
    let mut story = Story::with(options);
    let mut spare = 3;
    check_all_keys(&mut story, &[0, 1, 2]);
    for position in 0..3 {
        let leaver = story.owner(0, position);
        let stays = story.owner(0, (position + 1) % 3);
        let digest = story.stage(stays, &[(NodeChange::Join, spare), (NodeChange::Leave, leaver)]);
        story.world.network.slow_down(Some(spare), 300);
        story.ring_request(stays, commit(&digest)).expect("it is agreed on");
        while !story.is_settled() {
            check_all_keys(&mut story, &[0, 1, 2, 3]);
        }
        story.world.network.slow_down(None, 1);
        let owners = [0, 1, 2].map(|position| story.owner(0, position));
        assert!(owners.contains(&spare) && !owners.contains(&leaver));
        spare = leaver;
        check_all_keys(&mut story, &owners);
    }
    story.end();
}

/// Simulated milliseconds of a join while clients work, if messages take this long each way.
fn join_duration_ms(delay_ms: u64) -> u64 {
    let mut options = Options::fault_free(19);
    options.spare = 1;
    options.net.delay_min += delay_ms * 1_000_000;
    let mut story = Story::with(options);
    story.fill_bucket(0, "filled", 3, 300);
    let digest = story.stage(0, &[(NodeChange::Join, 5)]);
    story.ring_request(0, commit(&digest)).expect("it is agreed on");
    let began = story.world.now;
    while !story.is_settled() {
        check_all_keys(&mut story, &[0, 1, 2, 3, 4, 5]);
        story.wait(200);
    }
    (story.world.now - began) / 1_000_000
}

/// Nodes must not mistake long round trips for load: a join between distant zones takes only a few
/// round trips longer.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn distance_does_not_slow_a_join_down() {
    let near = join_duration_ms(0);
    let far = join_duration_ms(20);
    eprintln!("{near} ms, and {far} ms with a delay");
    assert!(far < near + 4_000, "{near} ms, and {far} ms with a delay");
}

/// Lets a member leave, up to the last step before its cleanup.
fn leave_until_switched(story: &mut Story, leaver: usize) {
    let other = (leaver + 1) % 5;
    let digest = story.stage(other, &[(NodeChange::Leave, leaver)]);
    story.ring_request(other, commit(&digest)).expect("it is agreed on");
    while story.config().phase != Phase::Switched {
        story.wait(1);
    }
}

#[test]
fn a_leaver_deletes_a_record_that_was_damaged_too_late_for_a_repair() {
    let mut story = with_spares(31);
    check_all_keys(&mut story, &[0, 1, 2]);
    let leaver = story.owner(0, 0);
    leave_until_switched(&mut story, leaver);
    assert!(story.world.flip_bit(leaver, 0));
    story.wait_until_settled();
    story.wait(10_000);
    assert_eq!(story.world.stored_record(leaver, 0), None);
    story.end();
}

/// A query removes a stale entry only from the nodes that it asks, and none asks a node that has left.
#[test]
fn a_leaver_deletes_its_stale_index_entries() {
    let mut options = Options::fault_free(32);
    options.workload.keys = KEYS as usize;
    options.data.indexed = true;
    let mut story = Story::with(options);
    let index = IndexInfo {
        name: "by-term".to_owned(),
        pointer: "/terms".to_owned(),
        ..IndexInfo::default()
    };
    let create = BucketChange::CreateIndex(index).for_bucket(story.world.options.bucket());
    story.request(0, create.with_timeout(5_000), 5_000);
    story.wait(5_000);
    check_all_keys(&mut story, &[0, 1, 2]);
    let leaver = story.owner(0, 0);
    let stored = |story: &Story, table| story.world.processes[leaver].disk.keys(table);
    assert!(!stored(&story, Table::Index).is_empty());
    leave_until_switched(&mut story, leaver);
    // Records that vanish leave their entries behind.
    for key in 0..KEYS {
        story.world.lose_record(leaver, key);
    }
    story.wait_until_settled();
    story.wait(10_000);
    assert_eq!(stored(&story, Table::Index), [] as [&[u8]; 0]);
    story.end();
}

/// The joiner's store has room for a few of a page's records at a time.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn a_join_ends_although_the_store_refuses_most_of_each_page() {
    let mut options = Options::fault_free(33);
    options.spare = 1;
    options.limits.store_bytes_max = 2_000;
    let mut story = Story::with(options);
    story.fill_bucket(0, "many", 3, 3_000);
    let digest = story.stage(0, &[(NodeChange::Join, 5)]);
    story.ring_request(0, commit(&digest)).expect("it is agreed on");
    story.wait_until_settled();
    story.end();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn the_trees_follow_the_size_of_the_ring_and_still_repair() {
    let mut options = Options::fault_free(12);
    options.spare = 2;
    options.workload.keys = KEYS as usize;
    options.limits.tree_depth_thresholds = [6, 7];
    let mut story = Story::with(options);
    for change in [
        (NodeChange::Join, 5),
        (NodeChange::Join, 6),
        (NodeChange::Leave, 6),
        (NodeChange::Leave, 5),
    ] {
        let digest = story.stage(0, &[change]);
        story.ring_request(0, commit(&digest)).expect("it is agreed on");
        while !story.is_settled() {
            check_all_keys(&mut story, &[0, 1, 2]);
        }
        story.wait(10_000);
        let victim = story.owner(0, 1);
        assert!(story.world.lose_record(victim, 0));
        story.wait(30_000);
        assert!(story.world.stored_record(victim, 0).is_some());
    }
    story.end();
}

/// Returns the node and the store key of every stored record.
fn stored_copies(story: &Story) -> BTreeSet<(usize, Bytes)> {
    let mut copies = BTreeSet::new();
    for (node, process) in story.world.processes.iter().enumerate() {
        let records = process.disk.objects().expect("the disk is readable");
        copies.extend(records.into_iter().map(|(key, _)| (node, key)));
    }
    copies
}

/// Returns a cluster with a spare node, and buckets of several kinds on which the replicas agree.
fn filled_cluster() -> Story {
    let mut options = Options::fault_free(79);
    options.spare = 1;
    options.workload.keys = 40;
    let mut story = Story::with(options);
    story.fill_bucket(0, "strong", 3, 15);
    story.fill_bucket(0, "single", 1, 15);
    for key in 0..40 {
        let (_, response) = story.put(0, key, None);
        if key % 2 == 0 {
            story.put(1, key, Some(response.context()));
        }
    }
    story.wait(2_000);
    story
}

/// Each change has its own cluster. A node that regained a key which it had once coordinated would add an
/// actor to the version vector, so the replicas would no longer agree.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn a_ring_change_sends_each_record_once_to_each_new_owner() {
    for change in [
        StagedChange::Join {
            nodes: vec!["n6".to_owned()],
            zone: None,
            weight: None,
        },
        StagedChange::Leave {
            node: "n2".to_owned(),
        },
        StagedChange::Replace {
            old: "n3".to_owned(),
            new: "n6".to_owned(),
        },
    ] {
        let mut story = filled_cluster();
        let before = stored_copies(&story);
        story.world.delta_counts = <_>::default();
        story
            .ring_request(0, RingRequest::Stage(change.clone()))
            .expect("it is staged");
        let digest = story.plan_digest(0).expect("a plan");
        story.ring_request(0, commit(&digest)).expect("it is agreed on");
        story.wait_until_settled();
        let after = stored_copies(&story);
        let gained = after.difference(&before).count();
        assert!(gained > 0 && after.len() == before.len(), "{change:?}");
        let sent = story.world.delta_counts;
        assert_eq!(
            (sent.bulk_records, sent.full_records, sent.delta),
            (gained, 0, 0),
            "{change:?}"
        );
        story.end();
    }
}
