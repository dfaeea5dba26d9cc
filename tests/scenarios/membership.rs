//! Members that move to other addresses, nodes that are forgotten, and nodes that are slow.

use std::time::Duration;

use quorate_gossip::MemberState;
use quorate_ring::{Member, MemberId};
use quorate_sim::{
    Options,
    test_cluster::{
        TestCluster,
        admin::{NodeChange, commit},
    },
};
use quorate_wire::{ErrorCode, RingRequest, StagedChange};

const KEY: u32 = 0;

/// Returns the members that a node knows.
fn members(cluster: &TestCluster, observer: usize) -> Vec<Member> {
    let machine = cluster.world.processes[observer].machine.as_ref();
    machine.expect("the node is running").state_view().members()
}

fn member_state(cluster: &TestCluster, observer: usize, about: usize) -> Option<MemberState> {
    let node = cluster.world.processes[about].id;
    let machine = cluster.world.processes[observer].machine.as_ref();
    machine.expect("the node is running").state_view().member_state(node)
}

fn address(cluster: &TestCluster, observer: usize, about: usize) -> String {
    let node: MemberId = cluster.world.processes[about].id;
    let all = members(cluster, observer);
    let member = all.iter().find(|member| member.id == node);
    member.expect("it is a member").address.clone()
}

fn change_address(cluster: &mut TestCluster, node: usize, address: &str) {
    cluster.world.crash(node, None);
    address.clone_into(&mut cluster.world.processes[node].address);
}

/// A member that restarts at a new address keeps its data. All nodes find it, even after their own restart.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn member_is_found_at_new_address() {
    let mut cluster = TestCluster::new(61);
    let a = cluster.owner(KEY, 0);
    let b = cluster.owner(KEY, 1);
    let (first, _) = cluster.put(a, KEY, None);
    for new_address in ["10.0.0.7:7400", "10.0.0.8:7400", "127.0.0.1:7400"] {
        change_address(&mut cluster, b, new_address);
        cluster.wait(8_000);
        assert_eq!(member_state(&cluster, a, b), Some(MemberState::Down));
        cluster.world.start(b);
        cluster.wait(8_000);
        for observer in 0..5 {
            assert_eq!(address(&cluster, observer, b), new_address, "as n{} sees it", observer + 1);
            assert_ne!(
                member_state(&cluster, observer, b),
                Some(MemberState::Down),
                "as n{} sees it",
                observer + 1
            );
        }
        cluster.world.crash(a, None);
        cluster.wait(3_000);
        cluster.world.start(a);
        cluster.wait(5_000);
        assert_eq!(address(&cluster, a, b), new_address, "it is on disk");
    }
    assert_eq!(cluster.get(b, KEY, 3).ops(), [first]);
    cluster.finish();
}

/// Two members that move at the same time find each other through the others.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn members_changing_address_together_find_each_other() {
    let mut cluster = TestCluster::new(62);
    let a = cluster.owner(KEY, 0);
    let b = cluster.owner(KEY, 1);
    change_address(&mut cluster, a, "10.0.0.1:7400");
    change_address(&mut cluster, b, "10.0.0.2:7400");
    cluster.wait(2_000);
    cluster.world.start(a);
    cluster.world.start(b);
    cluster.wait(15_000);
    assert_eq!(address(&cluster, a, b), "10.0.0.2:7400");
    assert_eq!(address(&cluster, b, a), "10.0.0.1:7400");
    assert_eq!(member_state(&cluster, a, b), Some(MemberState::Up));
    cluster.put(a, KEY, None);
    cluster.finish();
}

/// All nodes forget a pending member that has long been dead, including a node that was itself down. The
/// member can later join again.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn dead_pending_member_is_eventually_forgotten() {
    let mut options = Options::fault_free(63);
    options.spare = 1;
    options.limits.pending_member_ttl = Duration::from_secs(20);
    let mut cluster = TestCluster::with_options(options);
    let spare = 5;
    let away = 3;
    let knows = |cluster: &TestCluster, observer: usize| {
        let id = cluster.world.processes[spare].id;
        members(cluster, observer).iter().any(|member| member.id == id)
    };
    cluster.wait(30_000);
    assert!((0..5).all(|observer| knows(&cluster, observer)), "while it lives");
    cluster.world.crash(spare, None);
    cluster.wait(5_000);
    cluster.world.crash(away, None);
    cluster.wait(40_000);
    cluster.world.start(away);
    cluster.wait(30_000);
    let left: Vec<usize> = (0..5).filter(|observer| knows(&cluster, *observer)).collect();
    assert!(left.is_empty(), "all have forgotten it: {left:?}");
    let moment = cluster.world.processes[0].clock.moment(cluster.world.now);
    let member = quorate_sim::world::key_owners::KeyLayout::member(
        &cluster.world.processes[spare].name.clone(),
    );
    let machine = cluster.world.processes[0].machine.as_mut().expect("it lives");
    machine.handle_join_request(moment, &member).expect("it may join again");
    cluster.world.start(spare);
    cluster.wait(10_000);
    assert!((0..5).all(|observer| knows(&cluster, observer)), "it has joined again");
}

/// Gray failure: reads contact a slow replica last. Once it is fast again, they return to it, even though no
/// read needed it in the meantime.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn slow_replica_is_read_last_until_it_recovers() {
    let mut cluster = TestCluster::new(64);
    let a = cluster.owner(KEY, 0);
    let b = cluster.owner(KEY, 1);
    let c = cluster.owner(KEY, 2);
    cluster.put(a, KEY, None);
    // Returns the highest latency among the last 20 of 80 reads, in milliseconds.
    let slowest = |cluster: &mut TestCluster, r: u8| {
        let mut took = Vec::new();
        for _ in 0..80 {
            let before = cluster.world.now;
            cluster.get(a, KEY, r);
            took.push((cluster.world.now - before) / 1_000_000);
            cluster.wait(250);
        }
        took.split_off(60).into_iter().max().unwrap_or(0)
    };
    cluster.world.network.slow_down(Some(b), 400);
    let worst = slowest(&mut cluster, 3);
    assert!(worst > 100, "a read with r=3 waits for b: {worst} ms");
    assert_ne!(member_state(&cluster, a, b), Some(MemberState::Down), "slow is not dead");
    let worst = slowest(&mut cluster, 2);
    assert!(worst < 5, "b is asked last: {worst} ms");
    // Now b is fast again and c is slow. The coordinator's latency estimate for b is still worse than for c,
    // so it must measure b again.
    cluster.world.network.slow_down(Some(c), 20);
    let worst = slowest(&mut cluster, 2);
    assert!(worst < 5, "b is preferred again: {worst} ms");
    cluster.finish();
}

/// A node that reports itself ready can read from a quorum, however slowly the nodes find each
/// other after all were down.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn ready_node_serves_quorum_reads() {
    for seed in 640..660 {
        let mut options = Options::fault_free(seed);
        options.nodes = 3;
        let mut cluster = TestCluster::with_options(options);
        let (op, _) = cluster.put(0, KEY, None);
        cluster.wait(1_000);
        for node in 0..3 {
            cluster.world.crash(node, None);
        }
        cluster.world.network.slow_down(Some(0), 20 * (seed - 639));
        for node in 0..3 {
            cluster.wait(37 * (seed - 640) * node as u64 / 2);
            cluster.world.start(node);
        }
        let mut ready = [false; 3];
        while ready != [true; 3] {
            for (node, ready) in ready.iter_mut().enumerate() {
                if !*ready && cluster.world.processes[node].is_ready() {
                    *ready = true;
                    let got = cluster.get(node, KEY, 2);
                    assert_eq!(got.ops(), [op], "seed {seed}, n{}", node + 1);
                }
            }
            cluster.world.step();
        }
        cluster.finish();
    }
}

/// Configuration files always list the initial members. Reviving a removed one would block GC for a week.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn restart_does_not_revive_removed_initial_member() {
    let mut options = Options::fault_free(64);
    options.spare = 1;
    // Let the record of the removal expire, so that the last ring change stores a member list without it.
    options.limits.pending_member_ttl = Duration::from_secs(20);
    let mut cluster = TestCluster::with_options(options);
    let dead = cluster.world.processes[4].id;
    cluster.world.crash(4, None);
    cluster.wait(20_000);
    for change in [(NodeChange::Remove, 4), (NodeChange::Join, 5), (NodeChange::Weight, 0)] {
        let digest = cluster.stage(0, &[change]);
        cluster.ring_request(0, commit(&digest)).expect("the commit succeeds");
        cluster.wait(30_000);
    }
    assert!(cluster.config().dead.is_empty());
    cluster.world.crash(0, None);
    cluster.world.start(0);
    cluster.wait(10_000);
    for observer in [0, 1] {
        assert!(members(&cluster, observer).iter().all(|member| member.id != dead));
    }
}

#[test]
fn node_that_responds_cannot_be_removed_as_dead() {
    let mut cluster = TestCluster::new(65);
    let before = cluster.config();
    let assert_rejected = |cluster: &mut TestCluster, by, request| {
        let error = cluster.ring_request(by, request).unwrap_err().expect("a response");
        assert_eq!(error.code, ErrorCode::Conflict);
        assert!(error.message.contains("quorate ring stage leave n5"), "{error:?}");
    };
    // The second of these nodes reaches n5 only indirectly, and the third is n5 itself.
    cluster.world.network.set_cut(1, 4, true);
    cluster.wait(15_000);
    for by in [0, 1, 4] {
        let node = "n5".to_owned();
        assert_rejected(&mut cluster, by, RingRequest::Stage(StagedChange::Remove { node }));
    }
    assert!(cluster.ring_request(0, RingRequest::Transfers).unwrap().staged.is_empty());
    cluster.world.network.set_cut(1, 4, false);

    cluster.world.crash(4, None);
    cluster.wait(15_000);
    let digest = cluster.stage(0, &[(NodeChange::Remove, 4)]);
    cluster.world.start(4);
    cluster.wait(5_000);
    for force in [None, Some("simulated".to_owned())] {
        assert_rejected(&mut cluster, 0, RingRequest::Commit { digest: digest.clone(), force });
    }
    assert_eq!(cluster.config(), before);
}
