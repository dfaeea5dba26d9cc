//! Members that move to other addresses, nodes that are forgotten, and nodes that are slow.

use std::time::Duration;

use quorate_gossip::MemberState;
use quorate_ring::{Member, NodeId};
use quorate_sim::{
    Options,
    story::{
        Story,
        admin::{NodeChange, commit},
    },
};

const KEY: u32 = 0;

/// Returns the members that a node knows.
fn members(story: &Story, observer: usize) -> Vec<Member> {
    let machine = story.world.processes[observer].machine.as_ref();
    machine.expect("the story lets it live").view().members()
}

fn member_state(story: &Story, observer: usize, about: usize) -> Option<MemberState> {
    let node = story.world.processes[about].id;
    let machine = story.world.processes[observer].machine.as_ref();
    machine
        .expect("the story lets it live")
        .view()
        .member_state(node)
}

fn address(story: &Story, observer: usize, about: usize) -> String {
    let node: NodeId = story.world.processes[about].id;
    let all = members(story, observer);
    let member = all.iter().find(|member| member.id == node);
    member.expect("it is a member").address.clone()
}

fn change_address(story: &mut Story, node: usize, address: &str) {
    story.world.crash(node, None);
    address.clone_into(&mut story.world.processes[node].address);
}

/// Nodes find a member that returns at another address, also if they start later, and it keeps its
/// data.
#[test]
fn a_member_that_moves_is_found_where_it_is() {
    let mut story = Story::begin(61);
    let a = story.owner(KEY, 0);
    let b = story.owner(KEY, 1);
    let (first, _) = story.put(a, KEY, None);
    for position in ["10.0.0.7:7400", "10.0.0.8:7400", "127.0.0.1:7400"] {
        change_address(&mut story, b, position);
        story.wait(8_000);
        assert_eq!(member_state(&story, a, b), Some(MemberState::Down));
        story.world.start(b);
        story.wait(8_000);
        for observer in 0..5 {
            assert_eq!(address(&story, observer, b), position, "as n{} sees it", observer + 1);
            assert_ne!(
                member_state(&story, observer, b),
                Some(MemberState::Down),
                "as n{} sees it",
                observer + 1
            );
        }
        story.world.crash(a, None);
        story.wait(3_000);
        story.world.start(a);
        story.wait(5_000);
        assert_eq!(address(&story, a, b), position, "it is on disk");
    }
    assert_eq!(story.get(b, KEY, 3).ops(), [first]);
    story.end();
}

/// Two members that move at the same time find each other through the others.
#[test]
fn two_members_that_move_at_once_find_each_other() {
    let mut story = Story::begin(62);
    let a = story.owner(KEY, 0);
    let b = story.owner(KEY, 1);
    change_address(&mut story, a, "10.0.0.1:7400");
    change_address(&mut story, b, "10.0.0.2:7400");
    story.wait(2_000);
    story.world.start(a);
    story.world.start(b);
    story.wait(15_000);
    assert_eq!(address(&story, a, b), "10.0.0.2:7400");
    assert_eq!(address(&story, b, a), "10.0.0.1:7400");
    assert_eq!(member_state(&story, a, b), Some(MemberState::Up));
    story.put(a, KEY, None);
    story.end();
}

/// All nodes forget a long-dead member that never entered the ring, also a node that was down
/// itself. They accept that member again when it joins.
#[test]
fn who_has_no_place_is_forgotten_after_a_while() {
    let mut options = Options::fault_free(63);
    options.spare = 1;
    options.limits.pending_member_ttl = Duration::from_secs(20);
    let mut story = Story::with(options);
    let spare = 5;
    let away = 3;
    let knows = |story: &Story, observer: usize| {
        let id = story.world.processes[spare].id;
        members(story, observer).iter().any(|member| member.id == id)
    };
    story.wait(30_000);
    assert!((0..5).all(|observer| knows(&story, observer)), "while it lives");
    story.world.crash(spare, None);
    story.wait(5_000);
    story.world.crash(away, None);
    story.wait(40_000);
    story.world.start(away);
    story.wait(30_000);
    let left: Vec<usize> = (0..5).filter(|observer| knows(&story, *observer)).collect();
    assert!(left.is_empty(), "all have forgotten it: {left:?}");
    let moment = story.world.processes[0].clock.moment(story.world.now);
    let member =
        quorate_sim::world::key_layout::KeyLayout::member(&story.world.processes[spare].name.clone());
    let machine = story.world.processes[0].machine.as_mut().expect("it lives");
    machine
        .handle_join_request(moment, &member)
        .expect("it is welcome again");
    story.world.start(spare);
    story.wait(10_000);
    assert!((0..5).all(|observer| knows(&story, observer)), "it has joined again");
}

/// Gray failure: a slow replica is asked last. When it is fast again, it is asked as before,
/// although no read has needed it meanwhile.
#[test]
fn a_slow_replica_is_asked_last_and_recovers_its_place() {
    let mut story = Story::begin(64);
    let a = story.owner(KEY, 0);
    let b = story.owner(KEY, 1);
    let c = story.owner(KEY, 2);
    story.put(a, KEY, None);
    // Returns the highest latency among the last 20 of 80 reads, in milliseconds.
    let slowest = |story: &mut Story, r: u8| {
        let mut took = Vec::new();
        for _ in 0..80 {
            let before = story.world.now;
            story.get(a, KEY, r);
            took.push((story.world.now - before) / 1_000_000);
            story.wait(250);
        }
        took.split_off(60).into_iter().max().unwrap_or(0)
    };
    story.world.network.slow_down(Some(b), 400);
    let worst = slowest(&mut story, 3);
    assert!(worst > 100, "who asks all waits for b: {worst} ms");
    assert_ne!(member_state(&story, a, b), Some(MemberState::Down), "slow is not dead");
    let worst = slowest(&mut story, 2);
    assert!(worst < 5, "b is asked last: {worst} ms");
    // Now b is fast again and c is slow. The coordinator's latency estimate for b is still worse than for c,
    // so it must measure b again.
    story.world.network.slow_down(Some(c), 20);
    let worst = slowest(&mut story, 2);
    assert!(worst < 5, "b has recovered its place: {worst} ms");
    story.end();
}

/// A node that reports itself ready can read from a quorum, however slowly the nodes find each
/// other after all were down.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn a_node_that_is_ready_answers_reads_of_a_quorum() {
    for seed in 640..660 {
        let mut options = Options::fault_free(seed);
        options.nodes = 3;
        let mut story = Story::with(options);
        let (op, _) = story.put(0, KEY, None);
        story.wait(1_000);
        for node in 0..3 {
            story.world.crash(node, None);
        }
        story.world.network.slow_down(Some(0), 20 * (seed - 639));
        for node in 0..3 {
            story.wait(37 * (seed - 640) * node as u64 / 2);
            story.world.start(node);
        }
        let mut ready = [false; 3];
        while ready != [true; 3] {
            for (node, ready) in ready.iter_mut().enumerate() {
                if !*ready && story.world.processes[node].is_ready() {
                    *ready = true;
                    let got = story.get(node, KEY, 2);
                    assert_eq!(got.ops(), [op], "seed {seed}, n{}", node + 1);
                }
            }
            story.world.step();
        }
        story.end();
    }
}

/// The configuration files list the founders for ever. Garbage collection would wait a week for such a ghost.
#[test]
fn a_restart_does_not_bring_back_a_founder_that_was_given_up() {
    let mut options = Options::fault_free(64);
    options.spare = 1;
    // The note of the removal expires, and the last change stores the members without it.
    options.limits.pending_member_ttl = Duration::from_secs(20);
    let mut story = Story::with(options);
    let dead = story.world.processes[4].id;
    story.world.crash(4, None);
    story.wait(20_000);
    for change in [(NodeChange::Remove, 4), (NodeChange::Join, 5), (NodeChange::Weight, 0)] {
        let digest = story.stage(0, &[change]);
        story.ring_request(0, commit(&digest)).expect("it is agreed on");
        story.wait(30_000);
    }
    assert!(story.config().dead.is_empty());
    story.world.crash(0, None);
    story.world.start(0);
    story.wait(10_000);
    for observer in [0, 1] {
        assert!(members(&story, observer).iter().all(|member| member.id != dead));
    }
}
