//! Runs the load generator against a real cluster, and checks its results.

use std::{
    fs,
    net::{SocketAddr, TcpListener},
    path::Path,
    process::Stdio,
    thread,
};

use quorate_harness::{DevCluster, Ports, quorate_bench, signal, wait_until, words};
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
    let page = fs::read_to_string(dev.dir.path().join("out.html")).unwrap();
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
    // `merge` compares these.
    assert!(stats["cluster"].is_string(), "{stats}");
    assert_eq!(
        (&stats["bucket_mode"], &stats["bucket_settings"]["w"]),
        (&"siblings".into(), &2.into())
    );
    // The HTTP driver sends contexts, so its writes leave no siblings.
    assert_eq!(dev.ok(&["get", "default", "r000000000"]).json["siblings"][1], Value::Null);
    let page = fs::read_to_string(dev.dir.path().join("out.html")).unwrap();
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
    // A store that cannot be measured fails the run, but does not cost the results of the first.
    let also = format!("--also=redis://:wrong@{}", dev.ports.redis(1));
    let output =
        dev.bench(&["run", "--workload=put", "--records=64", "--duration=1s", "--json=-", &also]);
    let stats: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert!(!output.status.success() && stats["ops"].is_u64(), "{output:?}");
    assert!(stats["failures"].to_string().contains("was not measured"), "{stats}");
}

#[test]
#[ignore = "second tier"]
fn results_are_kept_if_another_store_hangs_or_its_run_is_interrupted() {
    let dev = DevCluster::with_nodes(1);
    for (name, reason) in [("INT", "interrupted"), ("HUP", "the store did not respond")] {
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut bench = dev.program(Path::new("nohup"));
        bench.arg(quorate_bench());
        bench.args(words("run --workload put --clients 2 --records 2 --duration 1s --json -"));
        let address = silent.local_addr().unwrap();
        bench.arg(format!("--also=redis://{address}"));
        let mut child = bench.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        silent.set_nonblocking(true).unwrap();
        let _connection = wait_until("the second run begins", || {
            assert_eq!(child.try_wait().unwrap(), None);
            silent.accept().ok()
        });
        signal(child.id(), name);
        let output = child.wait_with_output().unwrap();
        let stats: Value = serde_json::from_slice(&output.stdout).unwrap();
        assert!(output.status.code() == Some(1) && stats["ops"].is_u64(), "{output:?}");
        let failure = format!("redis at {address} was not measured: {reason}");
        assert!(stats["failures"].to_string().contains(&failure), "{stats}");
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

/// Writes a profile outside the cluster's directory, as on another machine.
fn write_remote_profile(dev: &DevCluster) {
    let profile = fs::read_to_string(dev.path("client.toml")).unwrap();
    let lines = profile.lines().map(|line| match line.split_once(" = \"") {
        Some((name @ ("ca" | "cert" | "key"), path)) => format!("{name} = \"quorate-dev/{path}\n"),
        _ => format!("{line}\n"),
    });
    fs::write(dev.dir.path().join("remote.toml"), lines.collect::<String>()).unwrap();
}

#[test]
fn simultaneous_runs_use_all_cores_and_merge_into_one_report() {
    let dev = DevCluster::shared_with_bucket("bench-merged");
    write_remote_profile(&dev);
    let load = "run --profile remote.toml --bucket bench-merged --workload a --shared-keys \
                --clients 4 --records 5 --rate 50 --duration 1s";
    let run_as = |name: &str| {
        let (stats, _) = dev.bench_report(load, &[]);
        fs::write(dev.dir.path().join(name), stats.to_string()).unwrap();
        stats
    };
    // On a busy machine, one run may start too late.
    let (runs, merged) = wait_until("two runs have overlapped", || {
        let runs = thread::scope(|scope| {
            let runs = ["a.json", "b.json"].map(|name| scope.spawn(|| run_as(name)));
            runs.map(|run| run.join().unwrap())
        });
        let output = dev.bench(&words("merge a.json b.json --json - --report all.html"));
        if output.status.success() { Ok((runs, output.stdout)) } else { Err(output) }
    });
    let merged: Value = serde_json::from_slice(&merged).unwrap();
    let sum = |field: &str| runs.iter().map(|run| run[field].as_u64().unwrap()).sum::<u64>();
    for field in ["ops", "reads", "rate", "clients", "generator_threads"] {
        assert_eq!(merged[field], sum(field), "{field}");
    }
    let cores = thread::available_parallelism().unwrap().get();
    assert_eq!(runs[0]["generator_threads"], cores.min(4));
    assert!(fs::read_to_string(dev.dir.path().join("all.html")).unwrap().contains("b.json"));
    assert_eq!(dev.bench(&words("merge a.json a.json")).status.code(), Some(2));
}

#[test]
fn fault_that_cannot_be_injected_is_rejected_before_the_run() {
    let dev = DevCluster::shared();
    write_remote_profile(&dev);
    for (command, fault, reason) in [
        ("run --workload a --profile remote.toml", "cut n1 @9s", "no `quorate dev` cluster"),
        ("run --workload a", "cut n1,n2,n3 @9s", "all nodes"),
        ("quorums", "kill n4 @9s", "unknown node"),
    ] {
        let output = dev.bench(&[&words(command)[..], &["--fault", fault]].concat());
        let text = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{text}");
        assert!(text.contains(reason) && !text.contains("op/s"), "{text}");
    }
}

#[test]
fn bench_without_cluster_suggests_quorate_dev() {
    let output = DevCluster::unstarted().bench(&["run", "--workload", "put"]);
    assert_eq!(output.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&output.stderr).contains("quorate dev"));
}
