//! Measures how much slower requests are while data moves: while a node joins and receives its
//! data, and while a node that was down receives its hints.
//!
//! The same open-loop load runs in windows before, during and after the move, several times, so
//! that quiet and busy windows see the same machine. The result compares the medians of their 99th
//! percentiles. Latency is never asserted, since correct code would then fail on a busy machine.
//!
//! `cargo bench -p quorate-bench --bench moving -- join` measures a join, and `-- hints` the hints.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::print_stderr,
    reason = "a measurement ends with the first error"
)]

use std::{
    env, fs, thread,
    time::{Duration, Instant},
};

use quorate_harness::{DevCluster, words};
use serde_json::Value;

/// Length of one measurement window, in seconds.
const WINDOW_SECONDS: u64 = 6;
/// Length of a window while hints are delivered. It is shorter, because the delivery ends sooner.
const HINT_WINDOW_SECONDS: u64 = 2;
const COMPACTION_PAUSE: Duration = Duration::from_secs(20);

fn run_load(cluster: &DevCluster, seconds: u64) -> Value {
    let load = format!(
        "run --workload a --bucket small --records 200 --clients 64 --rate 400 --warm-up 1s \
         --duration {seconds}s --verify"
    );
    cluster.bench_report(&load, &[]).0
}

fn number_from_env(name: &str, default: u64) -> u64 {
    let given = env::var(name).ok();
    given.map_or(default, |given| given.parse().expect("a number"))
}

/// The p99 latencies of a series of measurement windows, in microseconds. One series is taken while
/// data moves, and one while it does not.
#[derive(Default)]
struct WindowLatencies {
    get: Vec<u64>,
    put: Vec<u64>,
}

impl WindowLatencies {
    /// Runs one more window of load, and checks its results.
    fn run_window(&mut self, cluster: &DevCluster, seconds: u64, label: &str) {
        self.add(&run_load(cluster, seconds), label);
    }

    fn add(&mut self, results: &Value, label: &str) {
        for anomaly in ["lost", "duplicated", "resurrected"] {
            assert_eq!(results[anomaly], 0, "{anomaly}");
        }
        let p99 = |op: &str| results["latency_us"][op]["p99"].as_u64().unwrap();
        let get = p99("get");
        let put = p99("put");
        self.get.push(get);
        self.put.push(put);
        let load = fs::read_to_string("/proc/loadavg").unwrap_or_default();
        let load = load.split(' ').next().unwrap_or_default().to_owned();
        let errors = &results["errors"];
        eprintln!(
            "{label:<12} get p99 {get:>7} us, put p99 {put:>7} us   errors {errors}, load {load}"
        );
    }
}

fn median(all: &[u64]) -> u64 {
    let mut all = all.to_vec();
    all.sort_unstable();
    all.get(all.len() / 2).copied().unwrap_or(0)
}

#[expect(clippy::cast_precision_loss, reason = "only for display")]
fn ratio(a: u64, b: u64) -> f64 {
    a as f64 / b.max(1) as f64
}

fn print_comparison(quiet: &WindowLatencies, busy: &WindowLatencies) {
    for (op, quiet, busy) in [("get", &quiet.get, &busy.get), ("put", &quiet.put, &busy.put)] {
        let q = median(quiet);
        let b = median(busy);
        let windows = quiet.len();
        let more = busy.len();
        let times = ratio(b, q);
        eprintln!(
            "{op} p99, medians: {q} us undisturbed ({windows} windows), {b} us meanwhile ({more}): \
             {times:.2} times"
        );
    }
}

fn change_n4_membership(cluster: &DevCluster, verb: &str) {
    cluster.ok(&words(&format!("ring stage {verb} n4")));
    cluster.commit_ring().result().unwrap();
}

/// Measures windows in which no data moves, after the compactions of the last move have ended.
fn run_quiet_windows(cluster: &DevCluster, quiet: &mut WindowLatencies) {
    thread::sleep(COMPACTION_PAUSE);
    for _ in 0..6 {
        quiet.run_window(cluster, WINDOW_SECONDS, "undisturbed");
    }
}

fn is_moving(cluster: &DevCluster) -> bool {
    cluster.ok(&words("ring transfers")).json["state"] == "moving"
}

/// A fourth node joins a ring of three and receives `QUORATE_MOVE_MIB` (1024) mebibytes. It leaves
/// and joins again, `QUORATE_MOVE_ROUNDS` (2) times in all.
fn measure_join() {
    const VALUE: u64 = 16 << 10;
    let cluster = DevCluster::with_nodes(3);
    // With three replicas on four nodes, the new node receives three quarters of the records. Write
    // enough for it to get the requested amount.
    let records = number_from_env("QUORATE_MOVE_MIB", 1_024) * (1 << 20) / VALUE * 4 / 3;
    let fill = format!(
        "run --workload get --bucket large --records {records} --value-bytes {VALUE} --clients 64 \
         --duration 1s"
    );
    cluster.bench_report(&fill, &[]);
    cluster.ok(&words("dev add"));
    let mut quiet = WindowLatencies::default();
    let mut busy = WindowLatencies::default();
    WindowLatencies::default().run_window(&cluster, WINDOW_SECONDS, "warm-up");
    for round in 0..number_from_env("QUORATE_MOVE_ROUNDS", 2) {
        if round > 0 {
            change_n4_membership(&cluster, "leave");
            cluster.ok(&words("ring wait --timeout 30m"));
        }
        run_quiet_windows(&cluster, &mut quiet);
        let began = Instant::now();
        change_n4_membership(&cluster, "join");
        while is_moving(&cluster) {
            let results = run_load(&cluster, WINDOW_SECONDS);
            // Count this measurement window only if data was still moving at its end.
            if is_moving(&cluster) {
                busy.add(&results, "joining");
            }
        }
        let took = began.elapsed().as_secs_f64();
        cluster.ok(&words("ring wait --timeout 30m"));
        let rows = cluster.ok(&words("cluster status")).json["nodes"].clone();
        let disk = rows[3]["disk_bytes"].as_u64().unwrap() >> 20;
        eprintln!("n4 has joined after {took:.0} s, {disk} MiB on its disk");
        run_quiet_windows(&cluster, &mut quiet);
    }
    print_comparison(&quiet, &busy);
}

/// One of five nodes is down while the load writes hints for `QUORATE_HINTS` (100000) records. Then
/// that node returns and receives them.
fn measure_hint_delivery() {
    let cluster = DevCluster::with_nodes(5);
    let target_hints = number_from_env("QUORATE_HINTS", 100_000);
    let mut quiet = WindowLatencies::default();
    let mut busy = WindowLatencies::default();
    WindowLatencies::default().run_window(&cluster, HINT_WINDOW_SECONDS, "warm-up");
    let hint_count = || cluster.ok(&words("hints")).json["total"].as_u64().unwrap();
    for round in 0..number_from_env("QUORATE_MOVE_ROUNDS", 2) {
        for _ in 0..6 {
            quiet.run_window(&cluster, HINT_WINDOW_SECONDS, "undisturbed");
        }
        cluster.ok(&words("dev node kill 5"));
        thread::sleep(Duration::from_secs(10));
        // With three replicas on five nodes, n5 owns three fifths of the keys. Write enough records
        // to get the requested number of hints.
        let records = target_hints * 5 / 3;
        let fill = format!(
            "run --workload get --bucket away{round} --records {records} --clients 128 \
             --duration 1s"
        );
        cluster.bench_report(&fill, &[]);
        let before = hint_count();
        cluster.ok(&words("dev node start 5"));
        let began = Instant::now();
        while hint_count() > 1_000 {
            let results = run_load(&cluster, HINT_WINDOW_SECONDS);
            if hint_count() > 1_000 {
                busy.add(&results, "delivering");
            }
        }
        let took = began.elapsed().as_secs_f64();
        let rate = ratio(before, began.elapsed().as_secs());
        eprintln!("{before} hints delivered in {took:.0} s or less, {rate:.0}/s");
        cluster.ok(&words("cluster wait-converged --timeout 10m"));
    }
    print_comparison(&quiet, &busy);
}

fn main() {
    match env::args().nth(1).as_deref() {
        Some("join") => measure_join(),
        Some("hints") => measure_hint_delivery(),
        _ => eprintln!("give what to measure: join or hints"),
    }
}
