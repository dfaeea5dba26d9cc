//! Planned restarts under load, by SIGTERM or after `drain`. No client sees an error.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering},
};

use quorate_client::Client;
use quorate_harness::{DevCluster, checked_writers::sleep_during_fault, wait_until};

const CLIENTS: usize = 8;

#[derive(Debug, Default)]
struct LoadCounts {
    succeeded: AtomicU64,
    failed: std::sync::Mutex<Vec<String>>,
    stop: AtomicBool,
}

impl LoadCounts {
    fn record(&self, result: Result<(), String>) {
        match result {
            Ok(()) => drop(self.succeeded.fetch_add(1, Ordering::Relaxed)),
            Err(error) => self.failed.lock().expect("nobody panics").push(error),
        }
    }

    fn wait_for(&self, more: u64) {
        let goal = self.succeeded.load(Ordering::Relaxed) + more;
        wait_until("more operations succeed", || self.succeeded.load(Ordering::Relaxed) >= goal);
    }
}

async fn run_client(client: Client, name: usize, counts: Arc<LoadCounts>) {
    let mut number = 0_u64;
    while !counts.stop.load(Ordering::Relaxed) {
        number += 1;
        let key = format!("k{name}-{}", number % 50);
        let put = client.bucket("default").put(&key, number.to_string());
        let written = put.await;
        counts.record(written.map(drop).map_err(|error| format!("put: {error}")));
        let got = client.bucket("default").get(&key).await;
        counts.record(got.map(drop).map_err(|error| format!("get: {error}")));
    }
}

/// Runs `work` on each node in turn under load, and lets the load make progress between two nodes.
fn on_each_node_under_load(work: impl Fn(&DevCluster, u16)) {
    let dev = DevCluster::start();
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let counts = Arc::new(LoadCounts::default());
    let tasks: Vec<_> = (0..CLIENTS)
        .map(|name| {
            let client = runtime.block_on(dev.client());
            runtime.spawn(run_client(client, name, counts.clone()))
        })
        .collect();
    counts.wait_for(500);
    for number in 1..=3 {
        work(&dev, number);
        counts.wait_for(500);
    }
    counts.stop.store(true, Ordering::Relaxed);
    for task in tasks {
        runtime.block_on(task).expect("clients do not panic");
    }
    let failed = counts.failed.lock().expect("nobody panics");
    let succeeded = counts.succeeded.load(Ordering::Relaxed);
    assert!(failed.is_empty(), "{} of {succeeded} failed: {failed:?}", failed.len());
    eprintln!("{succeeded} operations, none failed");
}

#[test]
fn rolling_restart_causes_no_client_errors() {
    on_each_node_under_load(|dev, number| {
        dev.node("stop", number);
        sleep_during_fault();
        dev.node("start", number);
    });
}

#[test]
fn rolling_drain_causes_no_client_errors() {
    on_each_node_under_load(|dev, number| {
        let name = format!("n{number}");
        let status = || dev.ok(&["cluster", "status"]).json.to_string();
        dev.ok(&["drain", &name]);
        assert!(status().contains("\"draining\":true"));
        sleep_during_fault();
        dev.ok(&["drain", &name, "--undo"]);
        assert!(!status().contains("\"draining\":true"));
    });
}
