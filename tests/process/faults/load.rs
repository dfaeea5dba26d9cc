//! The load generator with faults, ring changes under load, and the memory limit of a node.

mod bench_quorums;
mod bench_store_comparison;
mod membership_churn;
mod memory;

use quorate_harness::DevCluster;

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
