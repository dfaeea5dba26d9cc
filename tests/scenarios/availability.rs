//! Availability while some nodes are dead, or have no disk space.

use std::time::Duration;

use quorate_sim::{Options, clients::history::ReadContext, faults::nemesis::Fault, story::Story};
use quorate_wire::Condition;

const KEY: u32 = 0;
const MS: u64 = 1_000_000;

fn new_cluster(seed: u64, nodes: usize, sloppy: bool) -> Story {
    let mut options = Options::fault_free(seed);
    options.nodes = nodes;
    options.sloppy = sloppy;
    options.workload.timeout = Duration::from_secs(3);
    Story::with(options)
}

fn owners(story: &Story) -> [usize; 3] {
    [0, 1, 2].map(|position| story.owner(KEY, position))
}

/// A replica with little disk space coordinates no put. Another replica does, whichever node the client
/// asks.
#[test]
fn a_write_goes_to_a_replica_that_has_space() {
    let mut story = new_cluster(500, 5, false);
    let owners = owners(&story);
    let mut seen: Option<ReadContext> = None;
    for with_space in owners {
        for low in owners.into_iter().filter(|low| *low != with_space) {
            story.world.inject(Fault::DiskLow(low, 1_000 * MS));
        }
        for gateway in 0..5 {
            let (op, response) = story.put(gateway, KEY, seen.take());
            assert_eq!(response.ops(), [op]);
            seen = Some(response.context());
        }
        story.wait(1_000);
    }
    story.end();
}

/// All replicas of a key die at the same moment, and the failure detector has not noticed yet.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn a_sloppy_write_is_taken_as_soon_as_all_replicas_are_dead() {
    for (seed, nodes) in [(510, 5), (511, 6), (512, 7)] {
        for (position, gateway) in (0..nodes - 3).enumerate() {
            let mut story = new_cluster(seed, nodes, true);
            story.put(story.owner(KEY, 0), KEY, None);
            let owners = owners(&story);
            for node in owners {
                story.world.crash(node, None);
            }
            let mut others = (0..nodes).filter(|node| !owners.contains(node));
            let gateway = others.nth(gateway).expect("there are more nodes");
            let begun = story.world.now;
            let (op, response) = story.put(gateway, KEY, None);
            assert_eq!(response.ops(), [op], "{nodes} nodes, other {position}");
            let took = (story.world.now - begun) / MS;
            assert!(took < 2_000, "{took} ms");
            for node in owners {
                story.world.start(node);
            }
            story.wait(10_000);
            story.end();
        }
    }
}

/// All replicas of a key die at once, and the client sends the same write through each remaining node.
#[test]
fn a_repeated_sloppy_write_is_taken_as_soon_as_all_replicas_are_dead() {
    let mut story = new_cluster(513, 5, true);
    let owners = owners(&story);
    for node in owners {
        story.world.crash(node, None);
    }
    let others: Vec<usize> = (0..5).filter(|node| !owners.contains(node)).collect();
    let op = story.prepare_write(KEY, false, None, Condition::None);
    for node in others {
        assert_eq!(story.send(node, op).ops(), [op]);
    }
    for node in owners {
        story.world.start(node);
    }
    story.wait(10_000);
    story.end();
}

/// Two of three replicas die at the same moment. The third answers a read with r = 1, without delay
/// if it coordinates the read itself.
#[test]
fn a_read_of_one_is_answered_by_the_last_replica() {
    for nodes in [3, 5] {
        for last in 0..3 {
            let mut story = new_cluster(520, nodes, false);
            let owners = owners(&story);
            let (op, _) = story.put(owners[0], KEY, None);
            story.wait(1_000);
            for node in owners.into_iter().filter(|node| *node != owners[last]) {
                story.world.crash(node, None);
            }
            for gateway in 0..nodes {
                if story.world.processes[gateway].machine.is_none() {
                    continue;
                }
                let begun = story.world.now;
                assert_eq!(story.get(gateway, KEY, 1).ops(), [op]);
                let took = (story.world.now - begun) / MS;
                let most = if gateway == owners[last] { 10 } else { 500 };
                assert!(took < most, "{took} ms at n{}", gateway + 1);
            }
        }
    }
}
