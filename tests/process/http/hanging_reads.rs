//! A node whose disk stops answering reads goes on serving its clients and its health checks.

use std::{fs, process::Command};

use quorate_harness::{Dev, wait_until};

use super::ask::HttpClient;

/// More keys than the node has threads for reads.
const KEYS: usize = 80;
const BUCKETS: [&str; 2] = ["default", "locks"];

#[test]
fn a_node_whose_reads_hang_answers_health_checks_and_requests_and_stops() {
    let dev = Dev::start();
    dev.ok(&["bucket", "create", "locks", "--mode", "strong"]);
    let http = HttpClient::of(&dev, 1);
    let keys = (0..KEYS).map(|key| format!("/kv/default/{key}"));
    for path in keys.clone().chain(["/kv/locks/0".to_owned()]) {
        assert_eq!(http.put(&path, b"old", &[]).status, 200);
    }
    dev.ok(&["cluster", "wait-converged"]);
    // The restart empties the cache of records.
    dev.node("stop", 1);
    let (source, library, flag) = (dev.path("hang.c"), dev.path("hang.so"), dev.path("hangs"));
    fs::write(&source, include_str!("hanging_reads.c")).unwrap();
    let mut cc = Command::new("cc");
    cc.args(["-shared", "-fPIC", "-o"])
        .args([&library, &source])
        .arg("-ldl");
    assert!(cc.status().expect("a C compiler").success());
    let mut start = dev.command(&["dev", "node", "start", "1"]);
    start.env("LD_PRELOAD", &library).env("HANGS_WHILE", &flag);
    assert!(start.output().unwrap().status.success());
    // The compaction writes new files, of which no block is cached.
    dev.ok(&["compact"]);
    fs::write(&flag, "").unwrap();

    std::thread::scope(|scope| {
        for path in keys {
            let http = &http;
            scope.spawn(move || {
                wait_until("the key is read", || http.get(&path, &[]).body == b"old")
            });
        }
    });
    let waiting = || http.metrics()["quorate_storage_reads_inflight"];
    assert!(waiting() > 64.0, "all readers hang: {}", waiting());
    assert_eq!(http.get("/health/ready", &[]).status, 200);
    for bucket in BUCKETS {
        dev.insist(&["--node", &dev.address(1), "put", bucket, "0", "new"]);
    }
    dev.node("stop", 1);
    let log = fs::read_to_string(dev.path("node1/node.log")).unwrap();
    assert_eq!(
        log.matches("Graceful").count(),
        2,
        "hanging threads must not prevent a stop: {log}"
    );
    fs::remove_file(&flag).unwrap();
    dev.node("start", 1);
    assert_eq!(dev.ok(&["get", "locks", "0"]).values(), ["new"]);
    let got = dev.ok(&["get", "default", "0", "--r", "3"]);
    let mut values = got.values();
    values.sort();
    values.dedup();
    assert_eq!(values, ["new", "old"]);
}
