//! Kills the node that coordinates a ring change.

use std::{process::Stdio, thread, time::Duration};

use quorate_harness::{DevCluster, checked_writers::with_writers, wait_until};
use serde_json::Value;

/// Runs a command through a node. Returns its response, or `None` if it fails.
fn try_run_on(dev: &DevCluster, node: u16, args: &[&str]) -> Option<Value> {
    let options = ["--node", &dev.address(node), "--timeout", "5s"];
    dev.run(&[&options, args].concat()).result().ok()
}

/// Waits until these nodes agree on a stable ring. Returns its epoch.
fn wait_for_stable_ring(dev: &DevCluster, nodes: &[u16]) -> u64 {
    wait_until("the nodes agree on a stable ring", || {
        let seen: Vec<_> = nodes.iter().map(|node| ring_epoch_and_state(dev, *node)).collect();
        let agree = seen.windows(2).all(|pair| pair[0] == pair[1]);
        match &seen[0] {
            Some((epoch, state)) if agree && state == "stable" => Ok(*epoch),
            _ => Err(seen),
        }
    })
}

fn ring_epoch_and_state(dev: &DevCluster, node: u16) -> Option<(u64, String)> {
    let ring = try_run_on(dev, node, &["ring", "show"])?;
    Some((ring["epoch"].as_u64()?, ring["state"].as_str()?.to_owned()))
}

/// The node that commits a ring change is killed before, during and after the members agree on it. If
/// they have agreed, the others continue the change as far as they can, or abort it on request. When
/// the node returns, all nodes must have the same ring.
#[test]
fn ring_change_survives_kill_of_its_coordinator() {
    let dev = DevCluster::with_nodes(4);
    let others = [2, 3, 4];
    with_writers(&dev, |progress| {
        let mut ends = Vec::new();
        for (round, wait_ms) in [0, 3, 10, 30, 100, 300].into_iter().enumerate() {
            let weight = if round % 2 == 0 { "3" } else { "1" };
            // Try staging and planning up to ten times. They fail if a member responds too late, or if the
            // previous iteration's ring change was committed late and is still moving data.
            let mut plans = (0..10).filter_map(|_| {
                let before = wait_for_stable_ring(&dev, &[1, 2, 3, 4]);
                try_run_on(&dev, 1, &["ring", "stage", "weight", "n4", weight])?;
                Some((before, try_run_on(&dev, 1, &["ring", "plan"])?))
            });
            let (before, plan) = plans.next().expect("a plan");
            let digest = plan["digest"].as_str().expect("it has one").to_owned();
            let mut commit = dev
                .text_command(&["--node", &dev.address(1), "ring", "commit", &digest])
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .spawn()
                .expect("it runs");
            // The delay chooses the phase in which the node dies. The command needs 10 ms to start.
            thread::sleep(Duration::from_millis(10 + wait_ms));
            dev.node("kill", 1);
            progress(50);
            if round > 2 {
                // If there is nothing to abort, or it is too late, the abort is rejected.
                let is_aborted = try_run_on(&dev, 3, &["ring", "abort"]).is_some();
                assert!(!is_aborted || before < wait_for_stable_ring(&dev, &others));
            }
            progress(50);
            commit.wait().expect("it ends");
            dev.node("start", 1);
            let after = wait_for_stable_ring(&dev, &[1, 2, 3, 4]);
            ends.push((before, after));
            try_run_on(&dev, 3, &["ring", "unstage"]).expect("nothing stays behind");
        }
        eprintln!("epochs before and after: {ends:?}");
    });
}
