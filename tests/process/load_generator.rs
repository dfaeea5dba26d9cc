//! Runs the load generator against a real cluster, and checks its results.

use std::net::SocketAddr;

use quorate_harness::{DevCluster, Ports, words};
use serde_json::Value;

#[test]
fn short_bench_run_verifies_and_writes_report() {
    let dev = DevCluster::start();
    let load = "run --workload a --clients 8 --records 50 --warm-up 1s --duration 1s --verify \
                --report out.html";
    let (stats, text) = dev.bench_report(load, &[]);
    // Require only one operation, because the disk of a busy machine may stall for the whole second of load.
    assert!(stats["ops"].as_u64() > Some(0), "{stats}");
    for wrong in ["lost", "stale", "duplicated", "resurrected"] {
        assert_eq!(stats[wrong], 0, "{wrong}");
    }
    assert_eq!(stats["verified"], true);
    assert_eq!(stats["loop"], "closed");
    assert!(stats["cpu_us_per_op"].as_f64() > Some(0.0), "{stats}");
    assert_eq!(stats["resident_bytes"].as_array().map(Vec::len), Some(3));
    assert!(stats["latency_us"]["get"]["p50"].as_u64() > Some(0));
    let series = stats["series"].as_array().unwrap();
    assert!(series[0]["at"].as_f64() <= Some(0.0), "the warm-up is shown");
    assert!(series[1]["at"].as_f64() > Some(0.0));
    assert_eq!(series[0]["nodes"].as_array().map(Vec::len), Some(3));
    let counted = stats["latency_us"]["get"]["count"].as_u64();
    let in_seconds = series[1..].iter().map(|s| s["latency_us"]["get"]["count"].as_u64());
    assert!(in_seconds.flatten().sum::<u64>() <= counted.unwrap());
    assert!(text.contains("op/s"), "a line each second: {text}");
    let page = std::fs::read_to_string(dev.dir.path().join("out.html")).unwrap();
    assert!(page.contains("\"series\":[{") && page.contains("--workload a"));
}

#[test]
#[ignore = "second tier"]
fn bench_measures_http_and_redis_without_leaking_token() {
    let dev = DevCluster::start();
    let token = dev.token();
    let ports = |port: fn(&Ports, u16) -> SocketAddr| {
        [1, 2, 3].map(|number| port(&dev.ports, number).to_string()).join(",")
    };
    let http = format!("http://:{token}@{}", ports(Ports::http));
    let redis = format!("--also=redis://:{token}@{}", ports(Ports::redis));
    let load = "run --workload a --clients 8 --records 50 --duration 1s --verify --bucket default \
                --report out.html --target";
    let (stats, text) = dev.bench_report(load, &[&http, &redis]);
    for (run, target) in [(&stats, "http"), (&stats["also"][0], "redis")] {
        assert_eq!(run["target"], target);
        assert!(run["ops"].as_u64() > Some(0), "{text}");
        for wrong in ["lost", "stale", "duplicated", "resurrected"] {
            assert_eq!(run[wrong], 0, "{target}: {wrong}");
        }
    }
    // The HTTP driver sends contexts, so its writes leave no siblings.
    assert_eq!(dev.ok(&["get", "default", "r000000000"]).json["siblings"][1], Value::Null);
    let page = std::fs::read_to_string(dev.dir.path().join("out.html")).unwrap();
    for report in [stats.to_string(), text, page] {
        assert!(!report.contains(&token), "{report}");
    }
    for (scheme, port, rejection) in
        [("http", dev.ports.http(1), "token"), ("redis", dev.ports.redis(1), "WRONGPASS")]
    {
        let target = format!("{scheme}://:wrong@{port}");
        let output = dev.bench(&["run", "--workload", "put", "--target", &target]);
        assert!(!output.status.success(), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(rejection), "{output:?}");
    }
}

#[test]
fn bench_compare_reads_two_reports() {
    let dev = DevCluster::shared();
    for (name, workload) in [("a.json", "get"), ("b.json", "put")] {
        let load = format!("run --workload {workload} --clients 4 --records 20 --duration 1s");
        let output = dev.bench(&[&words(&load)[..], &["--json", name]].concat());
        assert_eq!(output.status.code(), Some(0));
    }
    let output = dev.bench(&words("compare a.json b.json --output json"));
    let compared: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(compared["metrics"][0]["metric"], "ops/s");
    assert_eq!(compared["metrics"][0]["verdict"], "too few samples");
    let output = dev.bench(&words("compare a.json missing.json"));
    assert_eq!(output.status.code(), Some(2));
}

#[test]
fn bench_without_cluster_suggests_quorate_dev() {
    let output = DevCluster::unstarted().bench(&["run", "--workload", "put"]);
    assert_eq!(output.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&output.stderr).contains("quorate dev"));
}
