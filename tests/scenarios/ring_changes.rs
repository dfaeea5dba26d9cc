//! Ring changes in which joining members, leaving members or the coordinator crash, and conflicting changes
//! by two operators.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_model::storage::Table;
use quorate_ring::Phase;
use quorate_sim::{
    Options,
    test_cluster::{
        TestCluster,
        admin::{NodeChange, commit},
    },
};
use quorate_wire::{BucketChange, Condition, ErrorCode, IndexInfo, RingRequest, StagedChange};

const KEYS: u32 = 6;

/// Returns a cluster of five members, and two nodes that wait to join the ring and hold no data.
fn with_spares(seed: u64) -> TestCluster {
    let mut options = Options::fault_free(seed);
    options.spare = 2;
    options.workload.keys = usize::try_from(KEYS).expect("a few");
    TestCluster::with_options(options)
}

/// Reads and writes every key through these nodes in turn. Each read must show the last write.
fn check_all_keys(cluster: &mut TestCluster, through: &[usize]) {
    for key in 0..KEYS {
        let at = |position: usize| through[position % through.len()];
        let position = usize::try_from(key).expect("a few");
        let read = cluster.get(at(position), key, 2);
        let seen = (!read.ops().is_empty()).then(|| read.context());
        let (op, response) = cluster.put(at(position + 1), key, seen);
        assert_eq!(response.ops(), [op]);
        assert_eq!(cluster.get(at(position + 2), key, 2).ops(), [op]);
    }
}

/// Two nodes join and two leave in one ring change. In every phase, reads through remaining, joining and
/// leaving members return the latest write.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn reads_see_latest_write_while_two_nodes_join_and_two_leave() {
    let mut cluster = with_spares(11);
    let all = [0, 1, 2, 3, 4, 5, 6];
    check_all_keys(&mut cluster, &all[..5]);
    let moving = [
        (NodeChange::Join, 5),
        (NodeChange::Join, 6),
        (NodeChange::Leave, 0),
        (NodeChange::Leave, 1),
    ];
    let digest = cluster.stage(0, &moving);
    // Slow the transfers, so that every phase lasts long enough for all these requests.
    cluster.world.network.slow_down(Some(5), 300);
    cluster.ring_request(3, commit(&digest)).expect("the commit succeeds");
    let mut phases = Vec::new();
    while !cluster.is_settled() {
        phases.push(cluster.config().phase);
        check_all_keys(&mut cluster, &all);
    }
    phases.dedup();
    assert!(phases.contains(&Phase::Moving), "{phases:?}");
    check_all_keys(&mut cluster, &all[2..]);
    cluster.finish();
}

/// The joining nodes reach only one member, which owns none of the keys, so only read repair can copy them.
#[test]
fn quorum_read_repairs_new_owners_during_ring_change() {
    let mut options = Options::fault_free(12);
    options.spare = 2;
    options.workload.keys = 60;
    let mut cluster = TestCluster::with_options(options);
    let keys: Vec<u32> =
        (0..60).filter(|key| (0..3).all(|position| cluster.owner(*key, position) != 4)).collect();
    for key in &keys {
        cluster.put(cluster.owner(*key, 0), *key, None);
    }
    let digest = cluster.stage(
        4,
        &[
            (NodeChange::Join, 5),
            (NodeChange::Join, 6),
            (NodeChange::Leave, 0),
            (NodeChange::Leave, 1),
        ],
    );
    for (old, new) in (0..4).flat_map(|old| [(old, 5), (old, 6)]) {
        cluster.world.network.set_cut(old, new, true);
        cluster.world.network.set_cut(new, old, true);
    }
    cluster.ring_request(4, commit(&digest)).expect("the commit succeeds");
    cluster.wait(2_000);
    let has_arrived = |cluster: &TestCluster, key: u32| {
        [5, 6].iter().any(|new| cluster.world.stored_record(*new, key).is_some())
    };
    assert!(!keys.iter().any(|key| has_arrived(&cluster, *key)));
    for key in &keys {
        assert_eq!(cluster.get(4, *key, 2).ops().len(), 1);
    }
    assert!(keys.iter().any(|key| has_arrived(&cluster, *key)));
}

/// A joining node without data does not count towards read quorums, or in place of a replica's
/// acknowledgement. Aborting the change removes the node without losing data.
#[test]
fn stalled_join_blocks_no_requests_and_can_be_aborted() {
    let mut cluster = with_spares(13);
    let members = [0, 1, 2, 3, 4];
    check_all_keys(&mut cluster, &members);
    let digest = cluster.stage(0, &[(NodeChange::Join, 5)]);
    cluster.ring_request(0, commit(&digest)).expect("the commit succeeds");
    cluster.world.isolate(5);
    for _ in 0..3 {
        check_all_keys(&mut cluster, &members);
        cluster.wait(2_000);
        assert_eq!(cluster.config().phase, Phase::Moving, "it waits for n6");
    }
    cluster.world.crash(5, None);
    // Abort through another node than the one that began the change.
    cluster.ring_request(3, RingRequest::Abort).expect("the change is aborted");
    cluster.wait_until_settled();
    let ring = cluster.config();
    assert!(ring.ring.members().iter().all(|node| node.name != "n6"));
    check_all_keys(&mut cluster, &members);
    cluster.world.network.restore_links();
    cluster.finish();
}

/// The change waits for a leaving member that dies before it has delivered its
/// records. It ends when the member returns, or is aborted through any other node.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn leave_of_crashed_node_waits_for_restart_or_abort() {
    for (seed, comes_back) in [(381, true), (382, false)] {
        let mut cluster = with_spares(seed);
        let others = [0, 1, 2, 3];
        check_all_keys(&mut cluster, &[0, 1, 2, 3, 4]);
        let digest = cluster.stage(0, &[(NodeChange::Leave, 4), (NodeChange::Join, 5)]);
        cluster.world.network.slow_down(Some(5), 300);
        cluster.ring_request(1, commit(&digest)).expect("the commit succeeds");
        cluster.wait(100);
        cluster.world.crash(4, None);
        cluster.wait(10_000);
        check_all_keys(&mut cluster, &others);
        assert_eq!(cluster.config().phase, Phase::Moving, "it waits for n5");
        if comes_back {
            cluster.world.start(4);
        } else {
            cluster.ring_request(2, RingRequest::Abort).expect("the change is aborted");
            cluster.world.start(4);
        }
        cluster.wait_until_settled();
        let members = cluster.config().ring.members().to_vec();
        let is_member = |name: &str| members.iter().any(|node| node.name == name);
        assert_eq!((is_member("n5"), is_member("n6")), (!comes_back, comes_back));
        check_all_keys(&mut cluster, &others);
        cluster.finish();
    }
}

/// The node through which a change was committed dies at any moment. The others continue the
/// change, or a second commit does, without waiting for that node's return.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn ring_change_continues_after_coordinator_crash() {
    let mut resumed = 0;
    for after in [0, 1, 2, 3, 4, 6, 8, 12, 20, 50, 100, 200, 400] {
        let mut cluster = with_spares(3_700 + after);
        check_all_keys(&mut cluster, &[0, 1, 2, 3, 4]);
        let digest = cluster.stage(1, &[(NodeChange::Weight, 2)]);
        let serial = cluster.start_ring(0, commit(&digest));
        cluster.wait(after);
        cluster.world.crash(0, None);
        // The change may have been committed even without a response. Check the epoch, and commit again if it
        // has not advanced.
        let _ = cluster.await_ring(serial);
        cluster.wait(10_000);
        if cluster.config().epoch.get() == 2 {
            let digest = cluster.plan_digest(3).expect("a plan");
            cluster.ring_request(3, commit(&digest)).expect("the commit succeeds");
        } else {
            resumed += 1;
        }
        check_all_keys(&mut cluster, &[1, 2, 3, 4]);
        // The change cannot finish until the crashed member restarts.
        cluster.world.start(0);
        cluster.wait_until_settled();
        assert_eq!(weight(&cluster, 2), 2, "died after {after} ms");
        check_all_keys(&mut cluster, &[0, 1, 2, 3, 4]);
        cluster.finish();
    }
    assert!((3..13).contains(&resumed), "{resumed} of 13 continued without a second commit");
}

/// The node through which a change was committed dies. The change can be aborted through any other
/// node.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn any_node_can_abort_ring_change_after_coordinator_crash() {
    for other in 1..5 {
        let mut cluster = with_spares(3_750);
        check_all_keys(&mut cluster, &[0, 1, 2, 3, 4]);
        let digest = cluster.stage(0, &[(NodeChange::Join, 5), (NodeChange::Leave, 4)]);
        cluster.world.network.slow_down(Some(5), 300);
        cluster.ring_request(0, commit(&digest)).expect("the commit succeeds");
        cluster.wait(50);
        cluster.world.crash(0, None);
        cluster.wait(5_000);
        assert_eq!(cluster.config().phase, Phase::Moving);
        cluster.ring_request(other, RingRequest::Abort).expect("the change is aborted");
        check_all_keys(&mut cluster, &[1, 2, 3, 4]);
        cluster.world.start(0);
        cluster.wait_until_settled();
        assert_eq!(cluster.config().ring.members().len(), 5);
        check_all_keys(&mut cluster, &[0, 1, 2, 3, 4]);
        cluster.finish();
    }
}

/// Every node promptly reports that a ring change is complete, including a node that has just restarted.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn all_nodes_promptly_report_ring_change_completion() {
    for seed in 3_800..3_810 {
        let mut cluster = with_spares(seed);
        check_all_keys(&mut cluster, &[0, 1, 2, 3, 4]);
        let digest = cluster.stage(0, &[(NodeChange::Join, 5), (NodeChange::Leave, 4)]);
        cluster.ring_request(0, commit(&digest)).expect("the commit succeeds");
        cluster.wait_until_settled();
        cluster.wait(300);
        for by in 0..6 {
            assert!(cluster.reports_change_done(by), "n{}", by + 1);
        }
        cluster.world.crash(2, Some(10_000_000_000));
        cluster.wait(12_000);
        for by in 0..6 {
            assert!(cluster.reports_change_done(by), "n{}", by + 1);
        }
        cluster.finish();
    }
}

fn weight(cluster: &TestCluster, node: usize) -> u32 {
    let config = cluster.config();
    let members = config.ring.members().iter();
    let named = |name: &str| name == format!("n{}", node + 1);
    let mut members = members.filter(|member| named(&member.name));
    members.next().expect("a member").weight
}

/// Cuts the network between the nodes in `side` and all other nodes.
fn split_network(cluster: &mut TestCluster, side: &[usize]) {
    for node in 0..cluster.world.processes.len() {
        for other in side {
            if !side.contains(&node) {
                cluster.world.network.set_cut(node, *other, true);
                cluster.world.network.set_cut(*other, node, true);
            }
        }
    }
}

/// Operators commit different ring changes on the two sides of a partition. The majority's change succeeds,
/// the minority's fails with an error, and the ring history does not fork.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn only_majority_side_commits_ring_change_in_network_partition() {
    let mut cluster = with_spares(37);
    let lost = cluster.stage(0, &[(NodeChange::Weight, 0)]);
    cluster.ring_request(2, RingRequest::Unstage).expect("nothing is staged");
    let won = cluster.stage(3, &[(NodeChange::Weight, 4)]);
    cluster.ring_request(2, RingRequest::Unstage).expect("nothing is staged");
    let again = cluster.stage(0, &[(NodeChange::Weight, 0)]);
    assert_eq!(lost, again, "equal plans have equal digests");
    split_network(&mut cluster, &[0, 1]);
    let waiting = cluster.start_ring(0, commit(&lost));
    let rejection = cluster.await_ring(waiting).expect_err("three nodes are unreachable");
    let code = rejection.map(|error| error.code);
    assert_eq!(code, Some(ErrorCode::UnknownOutcome));
    // Wait long: a node that cannot reach most others suspects its own network, and so is slow to declare
    // them down.
    cluster.wait(40_000);
    cluster.ring_request(3, RingRequest::Unstage).expect("nothing is staged");
    assert_eq!(cluster.stage(3, &[(NodeChange::Weight, 4)]), won);
    cluster.ring_request(4, commit(&won)).expect("three of five agree");
    let rejection =
        cluster.ring_request(1, commit(&lost)).expect_err("the partition has been detected");
    let code = rejection.map(|error| error.code);
    assert_eq!(code, Some(ErrorCode::Unavailable));
    // A commit that is pending when the partition ends reports that another ring change has won.
    let waiting = cluster.start_ring(0, commit(&lost));
    cluster.world.network.restore_links();
    let rejection = cluster.await_ring(waiting).expect_err("another was first");
    let code = rejection.map(|error| error.code);
    assert!(matches!(code, Some(ErrorCode::Unavailable | ErrorCode::Conflict)), "{code:?}");
    cluster.wait_until_settled();
    assert_eq!((weight(&cluster, 0), weight(&cluster, 4)), (1, 2));
    let rejection =
        cluster.ring_request(0, commit(&lost)).expect_err("the plan is for an old ring");
    assert_eq!(rejection.map(|error| error.code), Some(ErrorCode::Conflict));
    cluster.finish();
}

/// Only one node knows that a ring change was decided, and that node is cut off. All others restart,
/// and begin to agree on another change.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn ring_change_vote_survives_voter_restart() {
    let mut alone = 0;
    for pause in 4..14 {
        let mut cluster = TestCluster::new(3_950 + pause);
        let digest = cluster.stage(0, &[(NodeChange::Weight, 2)]);
        let before = cluster.config().epoch.get();
        cluster.start_ring(0, commit(&digest));
        // The proposer receives the votes, and then its links are cut, so no other node learns the
        // decision. Each iteration cuts the links at another moment.
        let until = cluster.world.now + pause * 250_000;
        cluster.world.run_until(until);
        for other in 1..5 {
            cluster.world.network.set_cut(0, other, true);
        }
        cluster.wait(300);
        let epoch = |cluster: &TestCluster, node: usize| {
            let machine = cluster.world.processes[node].machine.as_ref();
            machine.expect("it is up").state_view().config().epoch.get()
        };
        let knows = |node: &usize| epoch(&cluster, *node) != before;
        if (0..5).filter(knows).collect::<Vec<_>>() != [0] {
            continue;
        }
        alone += 1;
        for node in 1..5 {
            cluster.world.crash(node, None);
            cluster.world.start(node);
        }
        cluster.wait(3_000);
        let other = RingRequest::Stage(StagedChange::Weight { node: "n5".to_owned(), weight: 3 });
        for _ in 0..5 {
            let _ = cluster.ring_request(3, other.clone());
            if let Some(digest) = cluster.plan_digest(3) {
                let _ = cluster.ring_request(3, commit(&digest));
            }
            cluster.wait(500);
        }
        cluster.world.network.restore_links();
        cluster.wait_until_settled();
        assert_eq!(weight(&cluster, 2), 2, "cut off after {pause} steps");
        cluster.finish();
    }
    assert!(alone > 0, "the proposer never decided alone");
}

/// Replaces the owner at each position of the preference list in turn. Reads always return the last write.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn reads_see_latest_write_while_each_owner_is_replaced() {
    let mut options = Options::fault_free(14);
    options.nodes = 3;
    options.spare = 1;
    options.workload.keys = usize::try_from(KEYS).expect("a few");
    let mut cluster = TestCluster::with_options(options);
    let mut spare = 3;
    check_all_keys(&mut cluster, &[0, 1, 2]);
    for position in 0..3 {
        let leaver = cluster.owner(0, position);
        let stays = cluster.owner(0, (position + 1) % 3);
        let digest =
            cluster.stage(stays, &[(NodeChange::Join, spare), (NodeChange::Leave, leaver)]);
        cluster.world.network.slow_down(Some(spare), 300);
        cluster.ring_request(stays, commit(&digest)).expect("the commit succeeds");
        while !cluster.is_settled() {
            check_all_keys(&mut cluster, &[0, 1, 2, 3]);
        }
        cluster.world.network.slow_down(None, 1);
        let owners = [0, 1, 2].map(|position| cluster.owner(0, position));
        assert!(owners.contains(&spare) && !owners.contains(&leaver));
        spare = leaver;
        check_all_keys(&mut cluster, &owners);
    }
    cluster.finish();
}

/// Returns the duration of a join under load, in simulated ms, with `delay_ms` of extra one-way latency.
fn join_duration_ms(delay_ms: u64) -> u64 {
    let mut options = Options::fault_free(19);
    options.spare = 1;
    options.net.delay_min += delay_ms * 1_000_000;
    let mut cluster = TestCluster::with_options(options);
    cluster.fill_bucket(0, "filled", 3, 300);
    let digest = cluster.stage(0, &[(NodeChange::Join, 5)]);
    cluster.ring_request(0, commit(&digest)).expect("the commit succeeds");
    let began = cluster.world.now;
    while !cluster.is_settled() {
        check_all_keys(&mut cluster, &[0, 1, 2, 3, 4, 5]);
        cluster.wait(200);
    }
    (cluster.world.now - began) / 1_000_000
}

/// Nodes must not mistake long round trips for load: a join between distant zones takes only a few
/// round trips longer.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn network_latency_barely_slows_join() {
    let near = join_duration_ms(0);
    let far = join_duration_ms(20);
    eprintln!("{near} ms, and {far} ms with a delay");
    assert!(far < near + 4_000, "{near} ms, and {far} ms with a delay");
}

/// Starts a member's leave, and runs until the `Switched` phase, just before the member deletes its records.
fn leave_until_switched(cluster: &mut TestCluster, leaver: usize) {
    let other = (leaver + 1) % 5;
    let digest = cluster.stage(other, &[(NodeChange::Leave, leaver)]);
    cluster.ring_request(other, commit(&digest)).expect("the commit succeeds");
    while cluster.config().phase != Phase::Switched {
        cluster.wait(1);
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn leaving_node_deletes_record_corrupted_after_transfer() {
    let mut cluster = with_spares(31);
    check_all_keys(&mut cluster, &[0, 1, 2]);
    let leaver = cluster.owner(0, 0);
    leave_until_switched(&mut cluster, leaver);
    assert!(cluster.world.flip_bit(leaver, 0));
    cluster.wait_until_settled();
    cluster.wait(10_000);
    assert_eq!(cluster.world.stored_record(leaver, 0), None);
    cluster.finish();
}

/// The cleanup cannot find a record that the disk has lost, but its cached copy and its due-work row remain.
#[test]
fn departed_node_does_not_store_lost_record_when_it_expires() {
    const TTL_MS: u64 = 120_000;
    let mut options = Options::fault_free(34);
    options.workload.keys = KEYS as usize;
    options.workload.expiring = 1;
    let mut cluster = TestCluster::with_options(options);
    let leaver = cluster.owner(0, 0);
    let op = cluster.prepare_write(0, false, None, Condition::None);
    cluster.world.history.ops[op.index()].ttl_ms = TTL_MS;
    // As the coordinator, the leaver caches the record.
    assert_eq!(cluster.send(leaver, op).ops(), [op]);
    cluster.wait(1_000);
    leave_until_switched(&mut cluster, leaver);
    assert!(cluster.world.lose_record(leaver, 0));
    cluster.wait_until_settled();
    cluster.wait(TTL_MS + 10_000);
    assert_eq!(cluster.world.stored_record(leaver, 0), None);
    cluster.finish();
}

/// Queries remove stale index entries only on the nodes they read, which never include a former member.
#[test]
fn leaving_node_deletes_stale_index_entries() {
    let mut options = Options::fault_free(32);
    options.workload.keys = KEYS as usize;
    options.data.indexed = true;
    let mut cluster = TestCluster::with_options(options);
    let index = IndexInfo {
        name: "by-term".to_owned(),
        pointer: "/terms".to_owned(),
        ..IndexInfo::default()
    };
    let create = BucketChange::CreateIndex(index).for_bucket(cluster.world.options.bucket());
    cluster.request(0, create.with_timeout(5_000), 5_000);
    cluster.wait(5_000);
    check_all_keys(&mut cluster, &[0, 1, 2]);
    let leaver = cluster.owner(0, 0);
    let stored = |cluster: &TestCluster, table| cluster.world.processes[leaver].disk.keys(table);
    assert!(!stored(&cluster, Table::Index).is_empty());
    leave_until_switched(&mut cluster, leaver);
    // Losing the records leaves their index entries stale.
    for key in 0..KEYS {
        cluster.world.lose_record(leaver, key);
    }
    cluster.wait_until_settled();
    cluster.wait(10_000);
    assert_eq!(stored(&cluster, Table::Index), [] as [&[u8]; 0]);
    cluster.finish();
}

/// The joining node's write queue holds only a few of a transfer page's records at a time.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn join_completes_despite_store_backpressure() {
    let mut options = Options::fault_free(33);
    options.spare = 1;
    options.limits.store_bytes_max = 2_000;
    let mut cluster = TestCluster::with_options(options);
    cluster.fill_bucket(0, "many", 3, 3_000);
    let digest = cluster.stage(0, &[(NodeChange::Join, 5)]);
    cluster.ring_request(0, commit(&digest)).expect("the commit succeeds");
    cluster.wait_until_settled();
    cluster.finish();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn merkle_trees_resize_with_ring_and_still_repair() {
    let mut options = Options::fault_free(12);
    options.spare = 2;
    options.workload.keys = KEYS as usize;
    options.limits.tree_depth_thresholds = [6, 7];
    let mut cluster = TestCluster::with_options(options);
    for change in [
        (NodeChange::Join, 5),
        (NodeChange::Join, 6),
        (NodeChange::Leave, 6),
        (NodeChange::Leave, 5),
    ] {
        let digest = cluster.stage(0, &[change]);
        cluster.ring_request(0, commit(&digest)).expect("the commit succeeds");
        while !cluster.is_settled() {
            check_all_keys(&mut cluster, &[0, 1, 2]);
        }
        cluster.wait(10_000);
        let victim = cluster.owner(0, 1);
        assert!(cluster.world.lose_record(victim, 0));
        cluster.wait(30_000);
        assert!(cluster.world.stored_record(victim, 0).is_some());
    }
    cluster.finish();
}

/// Returns the node and the store key of every stored record.
fn stored_copies(cluster: &TestCluster) -> BTreeSet<(usize, Bytes)> {
    let mut copies = BTreeSet::new();
    for (node, process) in cluster.world.processes.iter().enumerate() {
        let records = process.disk.objects().expect("the disk is readable");
        copies.extend(records.into_iter().map(|(key, _)| (node, key)));
    }
    copies
}

/// Returns a cluster with a spare node, and buckets of several kinds on which the replicas agree.
fn filled_cluster() -> TestCluster {
    let mut options = Options::fault_free(79);
    options.spare = 1;
    options.workload.keys = 40;
    let mut cluster = TestCluster::with_options(options);
    cluster.fill_bucket(0, "strong", 3, 15);
    cluster.fill_bucket(0, "single", 1, 15);
    for key in 0..40 {
        let (_, response) = cluster.put(0, key, None);
        if key % 2 == 0 {
            cluster.put(1, key, Some(response.context()));
        }
    }
    cluster.wait(2_000);
    cluster
}

/// Each change has its own cluster. A node that regained a key which it had once coordinated would add an
/// actor to the version vector, so the replicas would no longer agree.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn ring_change_sends_each_record_once_per_new_owner() {
    for change in [
        StagedChange::Join { nodes: vec!["n6".to_owned()], zone: None, weight: None },
        StagedChange::Leave { node: "n2".to_owned() },
        StagedChange::Replace { old: "n3".to_owned(), new: "n6".to_owned() },
    ] {
        let mut cluster = filled_cluster();
        let before = stored_copies(&cluster);
        cluster.world.delta_counts = <_>::default();
        cluster.ring_request(0, RingRequest::Stage(change.clone())).expect("it is staged");
        let digest = cluster.plan_digest(0).expect("a plan");
        cluster.ring_request(0, commit(&digest)).expect("the commit succeeds");
        cluster.wait_until_settled();
        let after = stored_copies(&cluster);
        let gained = after.difference(&before).count();
        assert!(gained > 0 && after.len() == before.len(), "{change:?}");
        let sent = cluster.world.delta_counts;
        assert_eq!(
            (sent.bulk_records, sent.full_records, sent.delta),
            (gained, 0, 0),
            "{change:?}"
        );
        cluster.finish();
    }
}
