//! The load generator with faults, ring changes under load, and the memory limit of a node.

mod bench_quorums;
mod bench_store_comparison;
mod membership_churn;
mod memory;

use quorate_harness::{DevCluster, words};
use serde_json::Value;

#[test]
fn multi_threaded_nodes_lose_no_writes_across_kill() {
    let dev = DevCluster::start();
    for number in 1..=3 {
        dev.node("stop", number);
        let file = dev.path(&format!("node{number}/node.toml"));
        let text = std::fs::read_to_string(&file).unwrap();
        let start = |threads: usize| std::fs::write(&file, format!("threads = {threads}\n{text}"));
        start(0).unwrap();
        let rejected =
            dev.fails(2, "invalid_argument", &["serve", "--config", file.to_str().unwrap()]);
        assert!(rejected.json.to_string().contains("threads must be 1 to 256"));
        start(4).unwrap();
        dev.node("start", number);
    }
    let log = std::fs::read_to_string(dev.path("node1/node.log")).unwrap();
    assert!(log.contains("threads=4"), "{log}");
    let load = "run --workload a --clients 32 --records 50 --duration 3s --verify --fault";
    let (stats, text) = dev.bench_report(load, &["kill n2 @1s, start n2 @2s"]);
    assert!(stats["ops"].as_u64() > Some(0), "{stats}");
    for wrong in ["lost", "stale", "duplicated", "resurrected"] {
        assert_eq!(stats[wrong], 0, "{wrong}: {text}");
    }
}

#[test]
fn open_loop_bench_keeps_its_rate_during_node_kill() {
    let dev = DevCluster::start();
    let load =
        "run --workload d --clients 16 --records 50 --rate 200 --duration 4s --verify --fault";
    let (stats, text) = dev.bench_report(load, &["kill n2 @1s, start n2 @2s"]);
    for wrong in ["lost", "duplicated", "resurrected"] {
        assert_eq!(stats[wrong], 0, "{wrong}: {text}");
    }
    assert_eq!(stats["loop"], "open");
    let started = stats["ops"].as_u64().unwrap() + stats["not_started"].as_u64().unwrap();
    // The bound has some slack: on a busy machine the run may end late, and the fixed rate schedules more
    // operations.
    assert!(started <= 900, "more than the rate allows: {started}");
    assert!(stats["latency_us"]["put"]["count"].as_u64() > Some(0), "inserts");
    let events = stats["events"].as_array().unwrap();
    let names: Vec<_> = events.iter().map(|event| event["name"].as_str().unwrap()).collect();
    assert_eq!(names, ["kill n2", "start n2"]);
    assert!(events.iter().all(|event| event["error"].is_null()), "{events:?}");
}

#[test]
fn shared_keys_lose_no_write_on_either_side_of_a_cut() {
    let dev = DevCluster::start();
    dev.retry(&words("bucket create strong --mode strong"));
    let load = "run --workload put --shared-keys --clients 8 --records 2 --duration 3s --verify";
    for (bucket, contention) in
        [("--bucket default --r 1 --w 1", "reads_with_siblings"), ("--bucket strong", "conflicts")]
    {
        let faults = ["--fault", "cut n1,n2 @500ms, heal @2s, cut n1 @2500ms"];
        let (stats, text) = dev.bench_report(&format!("{load} {bucket}"), &faults);
        assert_eq!((&stats["lost"], &stats["verified"]), (&0.into(), &true.into()), "{text}");
        assert!(stats[contention].as_u64() > Some(0), "{text}");
        assert_eq!(stats["events"].as_array().map(Vec::len), Some(3));
        let sides = std::fs::read_to_string(dev.path("cut")).unwrap();
        assert_eq!(sides.lines().count(), 1, "the last cut is healed: {text}");
    }
}

/// Of two concurrent updates in such a bucket, both are acknowledged, and one is discarded.
#[test]
fn verification_fails_when_last_write_wins_loses_updates() {
    let dev = DevCluster::start();
    dev.retry(&words("bucket create lww --mode lww"));
    let output = dev.bench(&words(
        "run --workload put --shared-keys --bucket lww --clients 8 --records 1 --duration 2s \
         --verify --json -",
    ));
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert_eq!(serde_json::from_slice::<Value>(&output.stdout).unwrap()["lost"], 1);
}

#[test]
fn search_reports_the_highest_passing_rate_or_fails() {
    let dev = DevCluster::with_nodes(1);
    for (limit, exit) in [("1m", 0), ("1us", 1)] {
        let line = "run --workload c --clients 4 --records 4 --duration 200ms --json - --max-p99";
        let output = dev.bench(&[&words(line)[..], &[limit]].concat());
        assert_eq!(output.status.code(), Some(exit), "{output:?}");
        let stats: Value = serde_json::from_slice(&output.stdout).unwrap();
        let steps = stats["search"]["steps"].as_array().unwrap();
        let passed = steps.iter().filter(|step| step["passed"] == true);
        let highest = passed.filter_map(|step| step["rate"].as_u64()).max();
        assert!(steps.len() >= 5, "{steps:?}");
        assert_eq!(stats["search"]["highest_rate"].as_u64(), highest);
        assert_eq!(stats["rate"].as_u64().filter(|_| exit == 0), highest);
    }
}

#[test]
fn bench_verifies_range_counter_and_patch_workloads() {
    let dev = DevCluster::start();
    for workload in ["e", "counter", "patch"] {
        let load = "run --clients 8 --records 50 --warm-up 1s --duration 1s --verify --workload";
        let (stats, _) = dev.bench_report(load, &[workload]);
        assert!(stats["ops"].as_u64() > Some(0), "{stats}");
        assert_eq!((&stats["lost"], &stats["verified"]), (&0.into(), &true.into()));
    }
}

#[test]
fn bench_rewrites_records_of_another_size() {
    let dev = DevCluster::start();
    let load =
        "run --workload c --clients 1 --records 1 --warm-up 0s --duration 100ms --value-bytes";
    // The value has random bytes, so it is printed in base64.
    for (bytes, encoded_bytes) in [("300", 400), ("600", 800)] {
        dev.bench_report(load, &[bytes]);
        let record = dev.ok(&["get", "bench", "r000000000"]).json;
        let value = record["siblings"][0]["value_base64"].as_str();
        assert_eq!(value.map(str::len), Some(encoded_bytes), "{record}");
    }
}
