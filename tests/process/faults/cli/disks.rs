//! The disks of real nodes: compaction frees space, and a node recovers from corruption by itself.

use std::{
    fmt::Write as _,
    fs::{self, OpenOptions},
    io::{self, Read as _},
    os::unix::fs::FileExt as _,
    path::Path,
};

use quorate_harness::{
    DevCluster,
    cli_output::{export, stdout_of},
    engine_files::{list_files, sstables},
    on_each_engine, quorate, wait_until, words,
};

const KEYS: usize = 100;

/// Writes 2 MB of poorly compressible values, and waits until all replicas have them.
fn fill(dev: &DevCluster, bucket: &str) {
    let mut lines = String::new();
    for key in 0..KEYS {
        let mut bytes = [0; 10_000];
        let mut hasher = blake3::Hasher::new();
        hasher.update(&key.to_le_bytes()).finalize_xof().fill(&mut bytes);
        write!(lines, "{key}\t").unwrap();
        for byte in bytes {
            write!(lines, "{byte:02x}").unwrap();
        }
        lines.push('\n');
    }
    let imported =
        dev.run_with_stdin(&["import", bucket, "-", "--format", "tsv"], lines.as_bytes());
    assert!(imported.status.success(), "{imported:?}");
    dev.ok(&["cluster", "wait-converged"]);
}

fn sstable_bytes(dev: &DevCluster, number: u16) -> u64 {
    sstables(dev, number).iter().map(|(bytes, _)| bytes).sum()
}

/// Stops a node, corrupts a block of its largest table file, and restarts the node.
fn corrupt_block(dev: &DevCluster, number: u16) {
    dev.node("stop", number);
    let (bytes, path) = sstables(dev, number).pop().unwrap();
    let file = OpenOptions::new().write(true).open(path).unwrap();
    file.write_all_at(b"damage", bytes / 2).unwrap();
    dev.node("start", number);
}

fn wait_until_intact(dev: &DevCluster) {
    wait_until("all copies are intact", || {
        dev.run(&["scrub", "--wait"]).result()?;
        let verified = dev.run(&["verify"]).result()?;
        (verified["records"] == 3 * KEYS).then_some(()).ok_or(verified)
    });
}

fn gap_count(dev: &DevCluster, number: usize) -> u64 {
    wait_until("the node responds", || {
        let status = dev.ok(&["cluster", "status"]).json;
        status["nodes"][number - 1]["gaps"].as_u64().ok_or(status)
    })
}

on_each_engine!(compact_frees_dropped_and_expired_data_and_reports_down_node);
fn compact_frees_dropped_and_expired_data_and_reports_down_node(engine: &str) {
    let dev = DevCluster::with_engine(3, engine);
    dev.ok(&["bucket", "create", "dropped"]);
    fill(&dev, "dropped");
    dev.ok(&["put", "default", "kept", "v", "--w", "3"]);
    dev.ok(&["compact"]);
    assert!(sstable_bytes(&dev, 1) > 1_000_000);
    dev.ok(&["bucket", "drop", "dropped", "--yes"]);
    dev.ok(&["bucket", "create", "brief", "--ttl", "1s"]);
    fill(&dev, "brief");
    // A node removes expired values only after a margin for clock skew, so compaction is repeated.
    wait_until("the space is back", || {
        dev.ok(&["compact"]);
        (1..=3).all(|number| sstable_bytes(&dev, number) < 300_000)
    });
    assert_eq!(dev.ok(&["get", "default", "kept"]).values(), ["v"]);

    dev.node("stop", 3);
    let partial = dev.run(&["compact"]);
    let nodes = partial.json["nodes"].as_array().unwrap().iter();
    let done: Vec<bool> = nodes.map(|node| node["done"] == true).collect();
    assert_eq!((partial.exit, done), (1, vec![true, true, false]));
}

on_each_engine!(corrupt_blocks_are_refetched_once_other_replicas_are_up);
fn corrupt_blocks_are_refetched_once_other_replicas_are_up(engine: &str) {
    let dev = DevCluster::with_engine(3, engine);
    fill(&dev, "default");
    dev.ok(&["compact"]);
    dev.node("stop", 3);
    // n1 and n2 lose the same records, so only n3 still has them.
    for number in 1..=2 {
        corrupt_block(&dev, number);
    }
    dev.ok(&["scrub"]);
    wait_until("both nodes report a gap", || gap_count(&dev, 1) > 0 && gap_count(&dev, 2) > 0);
    wait_until("the log names the missing replica", || {
        let log = fs::read_to_string(dev.path("node1/node.log")).unwrap();
        log.lines().any(|line| line.contains("cannot be rebuilt") && line.contains("n3"))
    });
    wait_until("the status names the missing replica", || {
        stdout_of(&dev, "cluster status")
            .contains("the refill on n1 waits for n3, which is unreachable")
    });
    // Keys outside the lost token range remain available. Which keys those are depends on the ring's
    // random hash seed.
    let outside = (0..KEYS)
        .map(|number| format!("meanwhile{number}"))
        .find(|key| dev.run(&["get", "default", key]).exit == 3);
    dev.ok(&["put", "default", &outside.expect("most keys are available"), "v"]);

    dev.node("start", 3);
    wait_until("all copies are intact", || {
        dev.ok(&["scrub", "--wait"]);
        let verified = dev.run(&["verify"]);
        verified.exit == 0 && verified.json["records"] == 3 * (KEYS + 1)
    });
    assert_eq!((gap_count(&dev, 1), gap_count(&dev, 2)), (0, 0));
}

on_each_engine!(full_disk_rejects_puts_but_accepts_deletes);
fn full_disk_rejects_puts_but_accepts_deletes(engine: &str) {
    let dev = DevCluster::with_engine(1, engine);
    dev.ok(&["bucket", "create", "locks", "--mode", "strong"]);
    dev.ok(&["put", "locks", "k", "v"]);
    dev.node("stop", 1);
    dev.set_config(1, "disk_free_min", Some("1000PiB"));
    dev.node("start", 1);
    wait_until("a put is rejected for lack of space", || {
        dev.run(&["put", "locks", "k", "v"]).json["error"]["limit"] == "disk_full"
    });
    dev.ok(&["delete", "locks", "k", "--blind"]);
}

on_each_engine!(single_node_rejects_reads_of_lost_keys_until_accept_loss);
fn single_node_rejects_reads_of_lost_keys_until_accept_loss(engine: &str) {
    let dev = DevCluster::with_engine(1, engine);
    fill(&dev, "default");
    dev.ok(&["compact"]);
    corrupt_block(&dev, 1);
    wait_until("the status names the remedy", || {
        dev.run(&["scrub"]);
        stdout_of(&dev, "cluster status").contains("accept-loss n1")
    });
    let get = |key: &usize| dev.run(&["get", "default", &key.to_string()]).exit;
    let lost: Vec<_> = (0..KEYS).filter(|key| get(key) != 0).collect();
    assert!((1..10).contains(&lost.len()), "{lost:?}");
    assert!(lost.iter().all(|key| get(key) != 3), "a lost key counts as absent");
    dev.ok(&words("accept-loss n1 --yes"));
    wait_until("the lost keys are absent", || {
        gap_count(&dev, 1) == 0 && lost.iter().all(|key| get(key) == 3)
    });
}

on_each_engine!(truncated_wal_is_detected_and_refilled);
fn truncated_wal_is_detected_and_refilled(engine: &str) {
    let dev = DevCluster::with_engine(3, engine);
    fill(&dev, "default");
    let before = export(&dev, "default");
    dev.node("kill", 1);
    let mut logs = list_files(&dev, 1, |path| {
        path.extension().is_some_and(|kind| kind == "jnl" || kind == "log")
    });
    let log = OpenOptions::new().write(true).open(logs.pop().unwrap().1);
    log.unwrap().set_len(500_000).unwrap();
    dev.node("start", 1);
    wait_until("n1 logs the loss", || dev.log(1).contains("has lost acknowledged writes"));
    wait_until_intact(&dev);
    assert!(export(&dev, "default") == before, "the data has changed");
}

on_each_engine!(
    #[ignore = "needs the right to create a user namespace"]
    full_file_system_accepts_deletes_and_recovers_without_restart
);
fn full_file_system_accepts_deletes_and_recovers_without_restart(engine: &str) {
    let dev = DevCluster::with_engine(1, engine);
    dev.ok(&words("put default kept v"));
    dev.ok(&words("put default deleted v"));
    dev.ok(&words("put default other v"));
    dev.node("stop", 1);
    dev.set_config(1, "disk_free_min", Some("520MiB"));
    dev.set_config(1, "data_dir", Some("small/data"));
    let script = "cd quorate-dev/node1 && mkdir small && mount -t tmpfs -o size=650m none small && \
        cp -r data small && \"$0\" dev node start 1 --dir ..";
    let mut start = dev.program(Path::new("unshare"));
    start.args(["--map-root-user", "--mount", "sh", "-c", script]).arg(quorate());
    assert!(start.status().unwrap().success());

    // The tmpfs is mounted only in the node's namespace, so access it through /proc.
    let path = format!("/proc/{}/cwd/small/ballast", dev.pid(1).unwrap());
    let mut ballast = fs::File::create(path).unwrap();
    io::copy(&mut io::repeat(1).take(200 << 20), &mut ballast).unwrap();
    wait_until("a put is rejected for lack of space", || {
        dev.run(&words("put default new v")).json["error"]["limit"] == "disk_full"
    });
    dev.ok(&words("delete default deleted"));
    // Fill the disk completely only for RocksDB, because fjall stops after a failed write.
    if engine == "rocksdb" {
        io::copy(&mut io::repeat(1), &mut ballast).unwrap_err();
        // Repeat the delete, because a few more records fit in the last page of the write-ahead log.
        wait_until("even a delete is rejected", || {
            dev.run(&words("delete default other")).exit != 0
        });
        assert_eq!(dev.ok(&words("get default kept")).values(), ["v"]);
    }
    ballast.set_len(0).unwrap();
    dev.retry(&words("put default later v"));
    assert_eq!(dev.ok(&words("get default kept")).values(), ["v"]);
    assert_eq!(dev.run(&words("get default deleted")).exit, 3);
    assert_eq!(dev.log(1).matches("opened the data directory").count(), 2);
}
