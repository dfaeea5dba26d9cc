//! A node whose disk reads hang keeps serving its clients, but reports that it is not ready.

use std::{fs, process::Command};

use quorate_harness::{DevCluster, http::HttpClient, on_each_engine, wait_until};

/// More keys than the node has threads for reads.
const KEYS: usize = 80;
const INFLIGHT_READS_METRIC: &str = "quorate_storage_reads_inflight";

/// Restarts n1 so that its next reads need the disk. They hang while the cluster's file `hangs` exists,
/// and fail while its file `fails` exists.
fn restart_with_faulty_disk(dev: &DevCluster) {
    // The restart empties the cache of records.
    dev.node("stop", 1);
    let source = dev.path("disk.c");
    let library = dev.path("disk.so");
    fs::write(&source, include_str!("hanging_reads.c")).unwrap();
    let mut cc = Command::new("cc");
    cc.args(["-shared", "-fPIC", "-o"]).args([&library, &source]).arg("-ldl");
    assert!(cc.status().expect("a C compiler").success());
    let mut start = dev.command(&["dev", "node", "start", "1"]);
    start.env("LD_PRELOAD", &library);
    start.env("HANGS_WHILE", dev.path("hangs")).env("FAILS_WHILE", dev.path("fails"));
    assert!(start.output().unwrap().status.success());
    // Compaction writes new files, whose blocks are not cached yet.
    dev.ok(&["compact"]);
}

/// Injects `fault` (`hangs` or `fails`) into n1's disk. The closure `read` reads keys, and returns whether
/// the fault affected it.
///
/// The keys share one block. If a background scan caches it between the compaction and the fault, no read
/// needs the disk, so the preparation is repeated.
fn break_disk(dev: &DevCluster, fault: &str, read: impl Fn() -> bool) {
    for _ in 0..10 {
        restart_with_faulty_disk(dev);
        fs::write(dev.path(fault), "").unwrap();
        if read() {
            return;
        }
        fs::remove_file(dev.path(fault)).unwrap();
    }
    panic!("the reads never wait for a disk that {fault}");
}

#[test]
fn hanging_disk_fails_readiness_but_node_still_serves_and_stops() {
    let dev = DevCluster::start();
    dev.ok(&["bucket", "create", "locks", "--mode", "strong"]);
    let http = HttpClient::new(&dev, 1);
    let keys = (0..KEYS).map(|key| format!("/kv/default/{key}"));
    for path in keys.clone().chain(["/kv/locks/0".to_owned()]) {
        assert_eq!(http.put(&path, b"old", &[]).status, 200);
    }
    dev.ok(&["cluster", "wait-converged"]);
    break_disk(&dev, "hangs", || {
        std::thread::scope(|scope| {
            for path in keys.clone() {
                let http = &http;
                scope.spawn(move || {
                    wait_until("the key is read", || http.get(&path, &[]).body == b"old");
                });
            }
        });
        http.metrics()[INFLIGHT_READS_METRIC] > 64.0
    });
    for check in ["/health/ready", "/health/quorum"] {
        wait_until("the node says that its disk hangs", || {
            let response = http.get(check, &[]);
            response.status == 503 && response.body == b"not ready: the disk hangs\n"
        });
    }
    assert_eq!(http.get("/health/live", &[]).status, 200);
    wait_until("no other node may stop", || {
        let check = dev.run_on(2, &["cluster", "check", "--down", "n3"]);
        check.exit == 6 && check.json.to_string().contains("the disk of n1 hangs")
    });
    for bucket in ["default", "locks"] {
        dev.retry(&["--node", &dev.address(1), "put", bucket, "0", "new"]);
    }
    dev.node("stop", 1);
    fs::remove_file(dev.path("hangs")).unwrap();
    dev.node("start", 1);
    assert_eq!(dev.ok(&["get", "locks", "0"]).values(), ["new"]);
    let got = dev.ok(&["get", "default", "0", "--r", "3"]);
    let mut values = got.values();
    values.sort_unstable();
    values.dedup();
    assert_eq!(values, ["new", "old"]);
}

on_each_engine!(transient_read_error_is_retried_and_not_counted_as_corruption);
/// If the record were marked corrupt, recovery could replace it with an older copy from another replica.
fn transient_read_error_is_retried_and_not_counted_as_corruption(engine: &str) {
    let dev = DevCluster::with_engine(1, engine);
    let http = HttpClient::new(&dev, 1);
    assert_eq!(http.put("/kv/default/k", b"the only copy", &[]).status, 200);
    break_disk(&dev, "fails", || {
        let got = dev.run(&["get", "default", "k", "--timeout", "500ms"]);
        if got.exit == 0 {
            assert_eq!(got.values(), ["the only copy"]);
            return false;
        }
        assert_eq!((got.exit, got.code()), (5, "unavailable"));
        http.metrics()[INFLIGHT_READS_METRIC] >= 1.0
    });
    let readiness = || http.get("/health/ready", &[]).status;
    wait_until("the node is not ready", || readiness() == 503);
    fs::remove_file(dev.path("fails")).unwrap();
    wait_until("the node is ready again", || readiness() == 200);
    wait_until("the key is read", || http.get("/kv/default/k", &[]).body == b"the only copy");
    assert!(http.metrics()["quorate_storage_corrupt_records_total"] < 1.0);
}
