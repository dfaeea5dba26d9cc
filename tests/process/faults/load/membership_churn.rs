//! Members join and leave repeatedly under load. One test also kills those members with `kill -9`. No
//! acknowledged write may be lost, and without kills no request may fail.
//!
//! Each test runs one round. Set `QUORATE_CHURN_ROUNDS` for more.

use std::{
    env,
    sync::{Mutex, PoisonError},
    thread,
    time::Duration,
};

use quorate_harness::{DevCluster, wait_until, words};
use rand::{RngExt as _, SeedableRng as _};
use rand_pcg::Pcg64Mcg;
use serde_json::Value;

const NODES: u16 = 5;
/// Serializes these tests, because five nodes under load saturate a small machine.
static SERIAL_TEST_LOCK: Mutex<()> = Mutex::new(());

fn rounds() -> u64 {
    let given = env::var("QUORATE_CHURN_ROUNDS").ok();
    given.map_or(1, |given| given.parse().expect("a number of rounds"))
}

/// Starts a cluster with 32 partitions. Transfers yield to the load, so with the default of 256
/// each test would take minutes.
fn cluster() -> DevCluster {
    let dev = DevCluster::with_nodes(NODES);
    for partitions in ["128", "64", "32"] {
        dev.change_ring(&["resize", partitions]);
    }
    dev
}

/// Picks two different nodes.
fn random_node_pair(rng: &mut Pcg64Mcg) -> [u16; 2] {
    let first = rng.random_range(0..NODES);
    let second = (first + rng.random_range(1..NODES)) % NODES;
    [first + 1, second + 1]
}

/// Repeats a command that fails because a node is down, or still busy with the last change.
fn retry(dev: &DevCluster, command: &str) -> Value {
    dev.retry(&words(command))
}

fn is_stable(dev: &DevCluster) -> bool {
    retry(dev, "ring transfers")["state"] == "stable"
}

/// Makes two members leave or join, and runs `meanwhile`. Returns after the ring change and its cleanup.
fn change_members(dev: &DevCluster, verb: &str, pair: [u16; 2], mut meanwhile: impl FnMut()) {
    let before = retry(dev, "ring show")["nodes"].clone();
    // The outcome of a commit may be unknown. Repeat it only if the ring has not changed.
    wait_until("the change is committed", || {
        for node in pair {
            retry(dev, &format!("ring stage {verb} n{node}"));
        }
        let plan = retry(dev, "ring plan");
        let digest = plan["digest"].as_str().unwrap();
        match dev.run(&["ring", "commit", digest]).result() {
            Err(error) if is_stable(dev) && retry(dev, "ring show")["nodes"] == before => {
                Err(error)
            }
            _ => Ok(()),
        }
    });
    meanwhile();
    retry(dev, "ring wait --timeout 4m");
}

/// Repeats the load until the closure `scenario` has returned, and returns the report of each run. All
/// runs use the same records.
fn under_load(dev: &DevCluster, scenario: impl FnOnce() + Send) -> Vec<Value> {
    let load = "run --workload a --clients 16 --records 500 --rate 250 --duration 8s --verify";
    thread::scope(|scope| {
        // The first run creates the bucket and the records before anything changes.
        let mut runs = vec![dev.bench_report(&load.replace("8s", "1s"), &[]).0];
        let scenario = scope.spawn(scenario);
        loop {
            let over = scenario.is_finished();
            runs.push(dev.bench_report(load, &[]).0);
            if over {
                scenario.join().expect("the ring is changed");
                return runs;
            }
        }
    })
}

fn sum_field(runs: &[Value], field: &str) -> u64 {
    runs.iter().map(|run| run[field].as_u64().unwrap()).sum()
}

fn assert_converged(dev: &DevCluster) {
    dev.ok(&words("cluster wait-converged --timeout 2m"));
    dev.ok(&words("verify --timeout 2m"));
}

#[test]
fn membership_churn_under_load_causes_no_errors_or_data_loss() {
    let _guard = SERIAL_TEST_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let dev = cluster();
    let runs = under_load(&dev, || {
        for round in 0..rounds() {
            let pair = random_node_pair(&mut Pcg64Mcg::seed_from_u64(round));
            change_members(&dev, "leave", pair, || {});
            change_members(&dev, "join", pair, || {});
        }
    });
    for wrong in ["lost", "stale", "duplicated", "resurrected"] {
        assert_eq!(sum_field(&runs, wrong), 0, "{wrong}");
    }
    let failed: Vec<&Value> = runs.iter().map(|run| &run["errors"]).collect();
    assert!(failed.iter().all(|errors| **errors == serde_json::json!({})), "{failed:?}");
    assert_converged(&dev);
    eprintln!("{} operations, {} rounds", sum_field(&runs, "ops"), rounds());
}

#[test]
fn kills_during_membership_churn_lose_no_writes() {
    let _guard = SERIAL_TEST_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let dev = cluster();
    let runs = under_load(&dev, || {
        for round in 0..rounds() {
            let mut rng = Pcg64Mcg::seed_from_u64(1_000 + round);
            let pair = random_node_pair(&mut rng);
            for verb in ["leave", "join"] {
                change_members(&dev, verb, pair, || {
                    for _ in 0..2 {
                        let moving = pair[rng.random_range(0..2)];
                        random_sleep(&mut rng);
                        dev.node("kill", moving);
                        random_sleep(&mut rng);
                        dev.node("start", moving);
                    }
                });
            }
        }
    });
    // Requests may fail or be stale here, because nodes are down.
    for wrong in ["lost", "duplicated", "resurrected"] {
        assert_eq!(sum_field(&runs, wrong), 0, "{wrong}");
    }
    assert_converged(&dev);
    eprintln!("{} operations, {} rounds", sum_field(&runs, "ops"), rounds());
}

/// Sleeps for a random time, to vary the moment of a fault or its length.
fn random_sleep(rng: &mut Pcg64Mcg) {
    thread::sleep(Duration::from_millis(rng.random_range(0..1_500)));
}
