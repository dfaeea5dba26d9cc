//! Clients of the library and Redis clients, while nodes are killed, paused, moved and restored.

mod address_change;
mod client_examples;
mod client_library;
mod counters;
mod data_directories;
#[cfg(feature = "rocksdb")]
mod engine_migration;
mod feed_mirror;
mod late_forwarded_writes;
mod linearizability;
mod machine_replacement;
mod quarantined_records;
mod redis;
mod redis_contention;
mod redis_failover;
mod redis_pagination;
mod redis_user_limits;
mod redis_writes;
mod request_batching;
mod ring_change_failover;
mod rolling_restart;
mod shards;
mod sites;
mod strong_keys;

use std::{
    io::Write as _,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use quorate_client::{ErrorCode, Got};
use quorate_harness::{
    DevCluster,
    checked_writers::{check_durability, sleep_during_fault, with_writers},
    on_each_engine, wait_until, wait_until_async,
};

on_each_engine!(acked_writes_survive_killing_all_nodes_at_once);
fn acked_writes_survive_killing_all_nodes_at_once(engine: &str) {
    let dev = DevCluster::with_engine(3, engine);
    with_writers(&dev, |_| {
        for _ in 0..2 {
            (1..=3).for_each(|number| dev.node("kill", number));
            (1..=3).for_each(|number| dev.node("start", number));
        }
    });
}

#[test]
fn acked_writes_survive_node_pause_and_restart() {
    check_durability(|dev| {
        dev.node("pause", 2);
        std::thread::sleep(Duration::from_secs(2));
        dev.node("resume", 2);
        dev.node("stop", 3);
        sleep_during_fault();
        dev.node("start", 3);
    });
}

/// Returns sample data that resembles a package index: one line of JSON for each package.
fn package_index(count: usize) -> String {
    let line = |n: usize| {
        let depends: Vec<_> = (0..n % 7).map(|d| format!("lib{}", (n * 31 + d) % count)).collect();
        serde_json::json!({
            "Package": format!("package-{n}"), "Version": format!("{}.{}-{}", n % 9, n % 41, n % 5),
            "Depends": depends.join(", "), "Installed-Size": n * 37 % 90_000,
            "Description": format!("{} «ünïcode» {}", "words ".repeat(n % 50), n),
        })
        .to_string()
    };
    (0..count).map(|n| line(n) + "\n").collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn import_survives_node_kill_and_is_readable_from_every_node() {
    let dev = DevCluster::start();
    let index = package_index(3_000);
    let mut file = tempfile::NamedTempFile::new().unwrap();
    file.write_all(index.as_bytes()).unwrap();
    dev.ok(&["bucket", "create", "packages"]);
    let import = dev
        .command(&["import", "packages", file.path().to_str().unwrap()])
        .args(["--format", "jsonl", "--key", "Package"])
        .stdout(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    let watcher = dev.pinned_client(3).await;
    wait_until_async("the import has begun", async || {
        let got = watcher.bucket("packages").get("package-200").await.unwrap();
        !got.siblings.is_empty()
    })
    .await;
    dev.node("kill", 2);
    let output = import.wait_with_output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    assert_eq!(output.status.code(), Some(0), "{text}");
    let counts: serde_json::Value = serde_json::from_str(&text).unwrap();
    assert_eq!((&counts["imported"], &counts["failed"]), (&3_000.into(), &0.into()));

    dev.node("start", 2);
    // Read with r=3, so that read repair delivers the writes that the killed node missed.
    let all = dev.client().await;
    let mut repaired = Vec::new();
    for line in index.lines() {
        let package: serde_json::Value = serde_json::from_str(line).unwrap();
        let key = package["Package"].as_str().unwrap().to_owned();
        let got = all.bucket("packages").get(&key).r(3).await.unwrap();
        assert_eq!(got.value().unwrap().map(|v| &v[..]), Some(line.as_bytes()), "{key}");
        repaired.push((key, line));
    }
    for number in 1..=3 {
        let client = dev.pinned_client(number).await;
        for (key, line) in &repaired {
            let got = client.bucket("packages").get(key).r(1).await.unwrap();
            assert_eq!(
                got.value().unwrap().map(|v| &v[..]),
                Some(line.as_bytes()),
                "{key} on n{number}"
            );
        }
    }
}

/// Returns the greatest number among the values, or zero if there is none.
fn max_value(got: &Got) -> u64 {
    let values = got.siblings.iter().map(|sibling| &sibling.value);
    let numbers = values.filter_map(|value| std::str::from_utf8(value).ok()?.parse().ok());
    numbers.max().unwrap_or(0)
}

/// With r = w = 1, killed nodes restart without the latest writes. A session must read its own writes or get
/// an error, but never read an older value.
#[test]
fn session_reads_stay_monotonic_across_node_kills() {
    let dev = DevCluster::start();
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let stop = Arc::new(AtomicBool::new(false));
    let client = runtime.block_on(dev.client());
    let done = stop.clone();
    let reads = Arc::new(AtomicU64::new(0));
    let counted = reads.clone();
    let task = runtime.spawn(async move {
        let session = client.session().bucket("default");
        let mut written = 0;
        let mut stale = 0;
        let mut next = 0;
        while !done.load(Ordering::Relaxed) {
            next += 1;
            let put = session.put("k", next.to_string()).w(1);
            if put.timeout(Duration::from_secs(1)).await.is_ok() {
                written = next;
            }
            for _ in 0..3 {
                let get = session.get("k").r(1);
                match get.timeout(Duration::from_millis(300)).await {
                    Ok(got) => {
                        assert!(written <= max_value(&got), "{written} was written: {got:?}");
                        written = written.max(max_value(&got));
                        counted.fetch_add(1, Ordering::Relaxed);
                    }
                    Err(error) if error.code() == ErrorCode::Stale => stale += 1,
                    Err(_) => {}
                }
            }
        }
        (written, stale)
    });
    wait_until("enough reads have succeeded during the faults", || {
        for number in [1, 2, 3, 1, 2, 3] {
            dev.node("kill", number);
            sleep_during_fault();
            dev.node("start", number);
        }
        reads.load(Ordering::Relaxed) > 100 || task.is_finished()
    });
    stop.store(true, Ordering::Relaxed);
    let (written, stale) = runtime.block_on(task).expect("it does not panic");
    eprintln!("{written} written, {reads:?} read, {stale} stale");
}
