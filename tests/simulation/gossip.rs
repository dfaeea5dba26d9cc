//! Measures the failure detector at scale: up to 200 nodes, 30 % loss, and paused processes.
//!
//! The simulation is seeded, has one queue of deliveries and timers, and encodes messages to measure their
//! real size. Use `--nocapture` to see the results. It asserts that traffic per node does not grow with the
//! cluster, that no live node stays marked down after packet loss ends, and that a slow process rarely causes
//! healthy nodes to be suspected.

#![expect(clippy::print_stdout, reason = "a test that prints what it measures")]

use std::{collections::BTreeMap, time::Duration};

use quorate_gossip::{Config, MemberState};

mod world;

use world::GossipWorld;

const CLUSTER_SIZES: [usize; 3] = [10, 50, 200];
const HEAVY_LOSS: f64 = 0.3;

/// Messages and bytes that each node sends per second.
fn traffic_per_node(count: usize, loss: f64) -> (f64, f64) {
    let mut world = GossipWorld::new(count, loss, Config::for_lan(), 5);
    // Let the initial gossip about all members die down before measuring.
    world.run(Duration::from_mins(4));
    let before = (world.messages_sent, world.bytes_sent);
    world.run(Duration::from_mins(1));
    let nodes = f64::from(u32::try_from(count).unwrap());
    let per_node = |sum: u64| f64::from(u32::try_from(sum).unwrap()) / nodes / 60.0;
    (per_node(world.messages_sent - before.0), per_node(world.bytes_sent - before.1))
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn gossip_traffic_per_node_does_not_grow_with_cluster_size() {
    for loss in [0.0, HEAVY_LOSS] {
        let sent = CLUSTER_SIZES.map(|count| traffic_per_node(count, loss));
        for (count, (messages, bytes)) in CLUSTER_SIZES.iter().zip(sent) {
            println!("{count} nodes, loss {loss}: {messages:.1} messages/s, {bytes:.0} bytes/s");
        }
        let [_, (messages, _), (most_messages, most_bytes)] = sent;
        assert!(most_messages <= messages * 1.2);
        // This bound holds while no member changes its state. Otherwise each message carries as many
        // updates as fit.
        assert!(most_bytes <= if loss == 0.0 { 1_000.0 } else { 10_000.0 });
    }
}

/// Returns how long after a node's death half of the other nodes, and all of them, consider it down.
fn detection_times(count: usize, loss: f64) -> (Duration, Option<Duration>) {
    let mut world = GossipWorld::new(count, loss, Config::for_lan(), 7);
    world.run(Duration::from_secs(20));
    let dead = count / 2;
    let died = world.now;
    world.kill(dead);
    let mut half = None;
    let mut all = None;
    while all.is_none() && world.now.since(died) < Duration::from_mins(2) {
        world.run(Duration::from_millis(100));
        let seen = world.down_observer_count(dead);
        let since = world.now.since(died);
        if count <= 2 * seen {
            half.get_or_insert(since);
        }
        if seen == count - 1 {
            all = Some(since);
        }
    }
    (half.expect("half of them notice"), all)
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn dead_node_is_detected_by_all_members() {
    for count in CLUSTER_SIZES {
        for loss in [0.0, HEAVY_LOSS] {
            let (half, all) = detection_times(count, loss);
            println!("{count} nodes, loss {loss}: half know after {half:.1?}, all after {all:.1?}");
            assert!(all.is_some());
        }
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn live_nodes_are_all_up_after_heavy_packet_loss_ends() {
    for count in CLUSTER_SIZES {
        let mut world = GossipWorld::new(count, 0.0, Config::for_lan(), 7);
        world.run(Duration::from_mins(2));
        world.loss_rate = HEAVY_LOSS;
        let mut wrong = 0;
        for _ in 0..60 {
            world.run(Duration::from_secs(1));
            wrong += (0..count).map(|about| world.down_observer_count(about)).sum::<usize>();
        }
        let pairs = f64::from(u32::try_from(count * (count - 1) * 60).unwrap());
        let share = f64::from(u32::try_from(wrong).unwrap()) / pairs;
        let suspicions = world.total_times_marked(MemberState::Suspect);
        let downs = world.total_times_marked(MemberState::Down);
        println!(
            "{count} live nodes, 30 % loss, one minute: {suspicions} suspicions, {downs} of them \
             became a false down; a node was wrongly down {:.3} % of the time",
            share * 100.0
        );
        world.loss_rate = 0.0;
        world.run(Duration::from_mins(1));
        for about in 0..count {
            assert_eq!(world.down_observer_count(about), 0, "node {about} lives");
        }
    }
}

/// Makes one process in ten handle its messages a second or two late. Returns how often healthy nodes were
/// suspected, and how often they were declared down.
fn false_alarms_with_starved_nodes(config: Config) -> (usize, usize) {
    const COUNT: usize = 50;
    const SLOW: usize = 5;
    let mut world = GossipWorld::new(COUNT, 0.0, config, 11);
    world.run(Duration::from_secs(10));
    for slow in 0..SLOW {
        world.starve(slow);
    }
    world.run(Duration::from_mins(2));
    let healthy = |state| (SLOW..COUNT).map(|about| world.times_marked(about, state)).sum();
    let outcome = (healthy(MemberState::Suspect), healthy(MemberState::Down));
    world.end_starvation();
    world.run(Duration::from_mins(1));
    for about in 0..COUNT {
        assert_eq!(world.down_observer_count(about), 0, "node {about} lives");
    }
    outcome
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn cpu_starved_nodes_cause_few_false_suspicions() {
    let with = false_alarms_with_starved_nodes(Config::for_lan());
    let without =
        false_alarms_with_starved_nodes(Config { health_score_max: 0, ..Config::for_lan() });
    println!(
        "5 of 50 processes starved for two minutes: {} suspicions and {} false downs of healthy \
         nodes, without the multiplier {} and {}",
        with.0, with.1, without.0, without.1
    );
    assert!(with.0 <= 17, "few are suspected");
    assert!(with.0 * 2 <= without.0, "the multiplier halves suspicions");
    assert_eq!(with.1, 0, "no healthy node is marked down");
}

#[test]
fn long_paused_node_suspects_no_healthy_peers() {
    let mut world = GossipWorld::new(20, 0.0, Config::for_lan(), 3);
    world.run(Duration::from_secs(10));
    world.pause(4);
    world.run(Duration::from_secs(40));
    assert_eq!(world.down_observer_count(4), 19, "all peers mark the paused node as down");
    world.resume(4);
    world.run(Duration::from_secs(30));
    let others: BTreeMap<usize, usize> = (0..20)
        .filter(|about| *about != 4)
        .map(|about| (about, world.times_marked(about, MemberState::Suspect)))
        .filter(|(_, suspicions)| *suspicions > 0)
        .collect();
    assert!(others.is_empty(), "suspected: {others:?}");
    assert_eq!(world.down_observer_count(4), 0, "it is back");
}
