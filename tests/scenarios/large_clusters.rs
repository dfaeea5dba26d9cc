//! Large clusters, in which most members are not heartbeat neighbours and some node is always down.

use quorate_ring::{Partition, Phase, Placement};
use quorate_sim::{
    Options,
    test_cluster::{
        TestCluster,
        admin::{NodeChange, commit},
    },
};
use quorate_wire::RingRequest;

const NODES: usize = 30;
const KEY: u32 = 0;

fn unreachable_count(cluster: &TestCluster, by: usize) -> usize {
    let node = cluster.world.processes[by].machine.as_ref().expect("it runs");
    node.state_view().unreachable_members().len()
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn idle_traffic_per_node_is_similar_at_10_and_40_nodes() {
    let [small, large] =
        [10, 40].map(|nodes| TestCluster::with_options(Options::large(700, nodes, 0)).idle_cost());
    assert!(large.messages < 1.2 * small.messages, "{small:?} {large:?}");
    assert!(large.peers < 14.0, "{large:?}");
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn tenth_of_members_can_be_replaced_under_load() {
    let mut cluster = TestCluster::with_options(Options::large(701, NODES, 3));
    cluster.replace_members();
    assert!(cluster.reports_change_done(0));
    cluster.finish();
}

/// Gossip alone would be much slower, because a node that gets no responses lengthens its own timeouts.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn idle_node_promptly_detects_isolation_and_heal() {
    let mut cluster = TestCluster::with_options(Options::large(702, NODES, 0));
    cluster.wait(40_000);
    cluster.world.isolate(0);
    cluster.wait(5_000);
    assert_eq!(unreachable_count(&cluster, 0), NODES - 1);
    cluster.world.network.restore_links();
    cluster.wait(5_000);
    assert_eq!(unreachable_count(&cluster, 0), 0);
}

/// Each additional peer costs two handshakes, which would add load to a node that may already be slow.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn briefly_isolated_node_does_not_connect_to_all_peers() {
    let mut cluster = TestCluster::with_options(Options::large(706, 2 * NODES, 0));
    cluster.wait(60_000);
    let since = cluster.world.now;
    cluster.wait(10_000);
    let idle = cluster.world.network.links_used_after(since);
    let since = cluster.world.now;
    cluster.world.isolate(0);
    cluster.wait(2_000);
    cluster.world.network.restore_links();
    cluster.wait(8_000);
    let links = cluster.world.network.links_used_after(since);
    assert!(links < idle + 2 * NODES, "{links} links, and {idle} when idle");
}

/// Gossip still reaches the replica indirectly, so only heartbeats can detect the cut link.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn requests_detect_cut_link_between_non_neighbours() {
    let mut cluster = TestCluster::with_options(Options::large(703, NODES, 0));
    cluster.wait(40_000);
    let owners = [0, 1, 2].map(|position| cluster.owner(KEY, position));
    let is_far = |node: &usize| {
        let view = cluster.world.processes[*node].machine.as_ref().unwrap().state_view();
        let knows = |owner: &usize| view.is_gossip_neighbour(cluster.world.processes[*owner].id);
        !owners.contains(node) && !owners.iter().any(knows)
    };
    let gateway = (0..NODES).find(is_far).unwrap();
    cluster.world.network.set_cut(gateway, owners[0], true);
    let (op, response) = cluster.put(gateway, KEY, None);
    assert_eq!(response.ops(), [op]);
    assert_eq!(cluster.get(gateway, KEY, 2).ops(), [op]);
    cluster.wait(3_000);
    assert_eq!(unreachable_count(&cluster, gateway), 1);
    cluster.finish();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn cluster_time_follows_correction_of_all_clocks() {
    const HOUR_MS: i64 = 3_600_000;
    let mut cluster = TestCluster::with_options(Options::large(704, NODES, 0));
    cluster.wait(40_000);
    cluster.world.set_clocks(HOUR_MS);
    cluster.wait(5_000);
    for process in &cluster.world.processes {
        let now = process.clock.moment(cluster.world.now);
        let time_ms = process.machine.as_ref().unwrap().state_view().cluster_time_ms(now);
        assert!(time_ms.unwrap().abs_diff(now.wall_ms) < 1_000);
    }
}

/// Returns the members that are not on any preference list affected by the staged plan.
fn uninvolved_members(cluster: &mut TestCluster) -> Vec<usize> {
    let plan = cluster.request(0, RingRequest::Plan.with_timeout(5_000), 5_000);
    let Some(quorate_wire::Response::Plan(plan)) = plan else {
        panic!("{plan:?}");
    };
    let ring = &cluster.config().ring;
    let takes_part = |node: usize| {
        let process = &cluster.world.processes[node];
        plan.moves.iter().any(|step| {
            let list = ring.partition_owners(Partition(step.partition), Placement::ALL_REPLICAS);
            list.contains(&process.id) || step.to == process.name
        })
    };
    (1..NODES).filter(|node| !takes_part(*node)).collect()
}

/// The uninvolved node reconnects with the old ring, and must not read a stale value from the former owners.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn ring_change_completes_without_uninvolved_node() {
    let mut options = Options::large(705, NODES, 1);
    options.sloppy = false;
    let mut cluster = TestCluster::with_options(options);
    let all: Vec<usize> = (0..NODES).collect();
    cluster.use_all_keys(&all);
    let digest = cluster.stage(0, &[(NodeChange::Join, NODES)]);
    let away = uninvolved_members(&mut cluster)[0];
    cluster.world.isolate(away);
    cluster.wait(20_000);
    let before = cluster.config().epoch;
    cluster.ring_request(0, commit(&digest)).expect("the commit succeeds");
    cluster.wait(20_000);
    assert_eq!(cluster.config().phase, Phase::Stable);
    assert!(cluster.config().ring.member(cluster.world.processes[NODES].id).is_some());
    assert!(cluster.reports_change_done(0));
    cluster.use_all_keys(&[0, NODES]);
    let view = cluster.world.processes[away].machine.as_ref().unwrap().state_view();
    assert_eq!(view.config().epoch, before);
    let moved = (0..200).find(|key| (0..3).any(|at| cluster.owner(*key, at) == NODES));
    let moved = moved.unwrap();
    let latest = cluster.get(0, moved, 3).ops();
    cluster.world.network.restore_links();
    // Reads may fail until the node reconnects, but the first successful one must return the last write.
    let mut response = cluster.get(away, moved, 2);
    while response.code().is_some() {
        response = cluster.get(away, moved, 2);
    }
    assert_eq!(response.ops(), latest);
    cluster.wait_until_settled();
    cluster.use_all_keys(&[away]);
    cluster.finish();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn ring_change_waits_for_former_owner() {
    let mut cluster = TestCluster::with_options(Options::large(706, NODES, 0));
    let leaver = cluster.owner(KEY, 0).max(cluster.owner(KEY, 1));
    let by = (leaver + 1) % NODES;
    let digest = cluster.stage(by, &[(NodeChange::Leave, leaver)]);
    cluster.world.isolate(leaver);
    cluster.ring_request(by, commit(&digest)).expect("the commit succeeds");
    cluster.wait(30_000);
    assert_eq!(cluster.config().phase, Phase::Moving);
    cluster.world.network.restore_links();
    cluster.wait_until_settled();
    cluster.finish();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn first_status_after_new_epoch_includes_every_member() {
    let mut cluster = TestCluster::with_options(Options::large(707, NODES, 0));
    cluster.fill_bucket(0, "b", 3, 0);
    cluster.wait(10_000);
    assert!(cluster.reports_change_done(1));
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn commit_that_waited_for_reports_beyond_its_timeout_changes_nothing() {
    let mut cluster = TestCluster::with_options(Options::large(708, NODES, 1));
    let digest = cluster.stage(0, &[(NodeChange::Join, NODES)]);
    cluster.wait(5_000);
    let before = cluster.config().epoch;
    cluster.world.pause(1); // the commit waits for its report
    cluster.start_admin(0, commit(&digest).with_timeout(3_000), 3_000);
    cluster.wait(100);
    cluster.world.pause(0);
    cluster.world.resume(1);
    cluster.wait(4_000);
    cluster.world.resume(0);
    cluster.wait(5_000);
    assert_eq!(cluster.config().epoch, before);
    cluster.ring_request(0, commit(&digest)).expect("the plan is still valid");
}
