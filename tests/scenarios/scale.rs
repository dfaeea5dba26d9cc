//! Clusters in which most members are no neighbours, and some node is always down.

use quorate_ring::{Partition, Phase, Placement};
use quorate_sim::{
    Options,
    story::{
        Story,
        admin::{NodeChange, commit},
    },
};
use quorate_wire::RingRequest;

const NODES: usize = 30;
const KEY: u32 = 0;

fn out_of_reach(story: &Story, by: usize) -> usize {
    let node = story.world.processes[by].machine.as_ref().expect("it runs");
    node.view().out_of_reach().len()
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn an_idle_node_costs_about_the_same_among_forty_as_among_ten() {
    let [small, large] =
        [10, 40].map(|nodes| Story::with(Options::large(700, nodes, 0)).idle_cost());
    assert!(large.messages < 1.2 * small.messages, "{small:?} {large:?}");
    assert!(large.peers < 14.0, "{large:?}");
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn a_tenth_of_the_members_is_replaced_under_load() {
    let mut story = Story::with(Options::large(701, NODES, 3));
    story.replace_members();
    assert!(story.reports_change_done(0));
    story.end();
}

/// Gossip needs much longer to declare most members down, because a node that nobody answers doubts itself.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn an_idle_node_soon_notices_that_it_is_cut_off_from_all_and_that_they_are_back() {
    let mut story = Story::with(Options::large(702, NODES, 0));
    story.wait(40_000);
    story.world.isolate(0);
    story.wait(5_000);
    assert_eq!(out_of_reach(&story, 0), NODES - 1);
    story.world.network.restore_links();
    story.wait(5_000);
    assert_eq!(out_of_reach(&story, 0), 0);
}

/// Each further peer costs two handshakes, which a slow node can afford least.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn a_short_silence_of_one_node_does_not_connect_it_to_all_others() {
    let mut story = Story::with(Options::large(706, 2 * NODES, 0));
    story.wait(60_000);
    let since = story.world.now;
    story.wait(10_000);
    let idle = story.world.network.links_used_after(since);
    let since = story.world.now;
    story.world.isolate(0);
    story.wait(2_000);
    story.world.network.restore_links();
    story.wait(8_000);
    let links = story.world.network.links_used_after(since);
    assert!(
        links < idle + 2 * NODES,
        "{links} links, and {idle} when idle"
    );
}

/// Gossip reaches the replica through others, so only heartbeats can tell.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn requests_find_a_partial_partition_between_nodes_that_are_no_neighbours() {
    let mut story = Story::with(Options::large(703, NODES, 0));
    story.wait(40_000);
    let owners = [0, 1, 2].map(|position| story.owner(KEY, position));
    let is_far = |node: &usize| {
        let view = story.world.processes[*node]
            .machine
            .as_ref()
            .unwrap()
            .view();
        let knows = |owner: &usize| view.is_neighbour(story.world.processes[*owner].id);
        !owners.contains(node) && !owners.iter().any(knows)
    };
    let gateway = (0..NODES).find(is_far).unwrap();
    story.world.network.set_cut(gateway, owners[0], true);
    let (op, response) = story.put(gateway, KEY, None);
    assert_eq!(response.ops(), [op]);
    assert_eq!(story.get(gateway, KEY, 2).ops(), [op]);
    story.wait(3_000);
    assert_eq!(out_of_reach(&story, gateway), 1);
    story.end();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn the_time_follows_clocks_that_are_all_corrected() {
    const HOUR_MS: i64 = 3_600_000;
    let mut story = Story::with(Options::large(704, NODES, 0));
    story.wait(40_000);
    story.world.set_clocks(HOUR_MS);
    story.wait(5_000);
    for process in &story.world.processes {
        let now = process.clock.moment(story.world.now);
        let time_ms = process.machine.as_ref().unwrap().view().time_ms(now);
        assert!(time_ms.unwrap().abs_diff(now.wall_ms) < 1_000);
    }
}

/// Returns the members that are on no preference list which the staged plan changes.
fn uninvolved_members(story: &mut Story) -> Vec<usize> {
    let plan = story.request(0, RingRequest::Plan.with_timeout(5_000), 5_000);
    let Some(quorate_wire::Response::Plan(plan)) = plan else {
        panic!("{plan:?}");
    };
    let ring = &story.config().ring;
    let takes_part = |node: usize| {
        let process = &story.world.processes[node];
        plan.moves.iter().any(|step| {
            let list = ring.partition_owners(Partition(step.partition), Placement::ALL);
            list.contains(&process.id) || step.to == process.name
        })
    };
    (1..NODES).filter(|node| !takes_part(*node)).collect()
}

/// The node returns with the old ring, whose owners must not give it an old value.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn a_change_ends_without_a_node_that_has_no_part_in_it_and_that_node_catches_up() {
    let mut options = Options::large(705, NODES, 1);
    options.sloppy = false;
    let mut story = Story::with(options);
    let all: Vec<usize> = (0..NODES).collect();
    story.use_all_keys(&all);
    let digest = story.stage(0, &[(NodeChange::Join, NODES)]);
    let away = uninvolved_members(&mut story)[0];
    story.world.isolate(away);
    story.wait(20_000);
    let before = story.config().epoch;
    story.ring_request(0, commit(&digest)).expect("it is agreed on");
    story.wait(20_000);
    assert_eq!(story.config().phase, Phase::Stable);
    assert!(
        story
            .config()
            .ring
            .member(story.world.processes[NODES].id)
            .is_some()
    );
    assert!(story.reports_change_done(0));
    story.use_all_keys(&[0, NODES]);
    let view = story.world.processes[away].machine.as_ref().unwrap().view();
    assert_eq!(view.config().epoch, before);
    let moved = (0..200).find(|key| (0..3).any(|at| story.owner(*key, at) == NODES));
    let moved = moved.unwrap();
    let latest = story.get(0, moved, 3).ops();
    story.world.network.restore_links();
    // It may refuse while it reaches nobody, but the first answer has the last write.
    let mut response = story.get(away, moved, 2);
    while response.code().is_some() {
        response = story.get(away, moved, 2);
    }
    assert_eq!(response.ops(), latest);
    story.wait_until_settled();
    story.use_all_keys(&[away]);
    story.end();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn a_change_waits_for_a_former_owner() {
    let mut story = Story::with(Options::large(706, NODES, 0));
    let leaver = story.owner(KEY, 0).max(story.owner(KEY, 1));
    let by = (leaver + 1) % NODES;
    let digest = story.stage(by, &[(NodeChange::Leave, leaver)]);
    story.world.isolate(leaver);
    story.ring_request(by, commit(&digest)).expect("it is agreed on");
    story.wait(30_000);
    assert_eq!(story.config().phase, Phase::Moving);
    story.world.network.restore_links();
    story.wait_until_settled();
    story.end();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn the_first_status_after_a_new_epoch_has_the_report_of_every_member() {
    let mut story = Story::with(Options::large(707, NODES, 0));
    story.fill_bucket(0, "b", 3, 0);
    story.wait(10_000);
    assert!(story.reports_change_done(1));
}
