//! Stores that cannot be opened: when their nodes rebuild, and what `salvage` recovers from them.

use std::{
    collections::BTreeMap,
    fmt::Write as _,
    fs,
    path::{Path, PathBuf},
    process::{Child, Stdio},
};

use quorate_harness::{
    DevCluster, cli_output::stdout_of, copy_dir, http::metrics, on_each_engine, wait_until, words,
};
use serde_json::Value;

const KEYS: u64 = 100;

/// Returns poorly compressible text. Every 25th value is large enough to be stored in chunks.
fn value(key: u64) -> String {
    let hashes = if key.is_multiple_of(25) { 150 } else { 25 };
    let hash = |part| blake3::hash(format!("{key} {part}").as_bytes()).to_string();
    (0..hashes).map(hash).collect()
}

fn fill(dev: &DevCluster, bucket: &str) {
    let mut lines = String::new();
    for key in 0..KEYS {
        writeln!(lines, "{key}\t{}", value(key)).unwrap();
    }
    let imported =
        dev.run_with_stdin(&["import", bucket, "-", "--format", "tsv"], lines.as_bytes());
    assert!(imported.status.success(), "{imported:?}");
    dev.wait_until_settled();
}

/// Returns the number of values in a bucket, and checks that they are those of [`fill`].
fn verify_and_count(dev: &DevCluster, bucket: &str) -> u64 {
    let exported = wait_until("the export succeeds", || {
        let output = dev.text_command(&["export", bucket, "--format", "tsv"]).output().unwrap();
        output.status.success().then_some(output.stdout)
    });
    let text = String::from_utf8(exported).unwrap();
    for line in text.lines() {
        let (key, found) = line.split_once('\t').unwrap();
        assert!(found == value(key.parse().unwrap()), "key {key} has changed");
    }
    text.lines().count() as u64
}

/// Stops a node, and empties the file that its engine reads first.
fn break_store(dev: &DevCluster, number: u16, engine: &str) {
    dev.node("stop", number);
    let file = if engine == "fjall" { "version" } else { "CURRENT" };
    fs::write(dev.path(&format!("node{number}/data/engine/{file}")), "").unwrap();
}

/// Starts n1, and waits until it logs `reason`. Returns the `dev node start` process, which is still running.
fn start_blocked(dev: &DevCluster, reason: &str) -> Child {
    let starting = dev.command(&words("dev node start 1")).stdout(Stdio::null()).spawn().unwrap();
    wait_until("n1 logs the reason", || dev.log(1).contains(reason));
    assert!(!dev.path("node1/data/engine.refused-1").exists());
    starting
}

/// Creates the `ABANDON` file that n1's log suggests, and waits until the node is ready.
fn abandon_store(dev: &DevCluster, mut starting: Child) {
    let log = dev.log(1);
    let (_, advice) = log.rsplit_once("`touch ").unwrap();
    fs::write(advice.split_once('`').unwrap().0, "").unwrap();
    starting.wait().unwrap();
    dev.node("start", 1);
}

fn status_of_n1(dev: &DevCluster) -> Value {
    dev.retry(&["cluster", "status"])["nodes"][0].clone()
}

fn wait_for_condition(dev: &DevCluster, text: &str) {
    wait_until("the status shows the condition", || {
        status_of_n1(dev)["conditions"].to_string().contains(text)
    });
}

fn wait_until_rebuilt(dev: &DevCluster) {
    wait_until("n1 is rebuilt", || {
        status_of_n1(dev)["rebuilding"] == false && dev.run(&["verify"]).exit == 0
    });
}

/// Returns the contents of all files below `dir`.
fn read_all_files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut all = BTreeMap::new();
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            all.extend(read_all_files(&path));
        } else {
            all.insert(path.clone(), fs::read(path).unwrap());
        }
    }
    all
}

const SALVAGE_COMMAND: &str = "salvage quorate-dev/node1/data/engine.refused-1 --restore --all";

on_each_engine!(unopenable_store_is_rebuilt_and_corruption_stays_reported);
fn unopenable_store_is_rebuilt_and_corruption_stays_reported(engine: &str) {
    let dev = DevCluster::with_engine(3, engine);
    fill(&dev, "default");
    dev.node("stop", 3);
    break_store(&dev, 1, engine);
    let mut starting = start_blocked(&dev, "n3 is down");
    wait_for_condition(&dev, "engine/ABANDON");
    dev.node("start", 3);
    starting.wait().unwrap();
    wait_until_rebuilt(&dev);
    assert_eq!(verify_and_count(&dev, "default"), KEYS);

    dev.node("stop", 1);
    dev.node("start", 1);
    wait_for_condition(&dev, "engine.refused-1");
    assert_eq!(status_of_n1(&dev)["corrupt"], 1);
    assert!(metrics(&dev, 1).contains("quorate_storage_corruption_findings 1"));
    for line in ["cluster check --down n2", "scrub --wait", "verify"] {
        wait_until(line, || dev.run(&words(line)).result());
    }
    assert_eq!(dev.ok(&words(SALVAGE_COMMAND)).json["held"], KEYS);
    fs::remove_dir_all(dev.path("node1/data/engine.refused-1")).unwrap();
    wait_until("the warning has ended", || {
        let status = status_of_n1(&dev);
        status["corrupt"] == 0 && !status.to_string().contains("corruption_found")
    });
}

on_each_engine!(only_replica_is_kept_until_abandoned_and_can_be_salvaged);
fn only_replica_is_kept_until_abandoned_and_can_be_salvaged(engine: &str) {
    let dev = DevCluster::with_engine(3, engine);
    dev.ok(&words("bucket create single --n 1 --r 1 --w 1"));
    fill(&dev, "single");
    break_store(&dev, 1, engine);
    abandon_store(&dev, start_blocked(&dev, "has no other replica"));
    wait_for_condition(&dev, "data_loss");
    assert_eq!(dev.run(&["verify"]).exit, 1);
    dev.ok(&words("accept-loss n1 --yes"));
    wait_until_rebuilt(&dev);
    assert!(verify_and_count(&dev, "single") < KEYS);
    dev.ok(&words(SALVAGE_COMMAND));
    assert_eq!(verify_and_count(&dev, "single"), KEYS);
}

on_each_engine!(unopenable_store_can_be_abandoned_during_ring_change);
fn unopenable_store_can_be_abandoned_during_ring_change(engine: &str) {
    let dev = DevCluster::with_engine(3, engine);
    fill(&dev, "default");
    dev.ok(&["dev", "add"]);
    dev.ok(&words("ring stage join n4"));
    break_store(&dev, 1, engine);
    wait_until("the change is committed", || dev.commit_ring().result());
    abandon_store(&dev, start_blocked(&dev, "a ring change is in progress"));
    dev.ok(&words("ring wait --timeout 2m"));
    wait_until_rebuilt(&dev);
    assert_eq!(verify_and_count(&dev, "default"), KEYS);
}

on_each_engine!(salvage_restores_every_mode_into_new_single_node_cluster);
fn salvage_restores_every_mode_into_new_single_node_cluster(engine: &str) {
    let dev = DevCluster::with_engine(1, engine);
    let modes = ["siblings", "lww", "strong", "document", "counter"];
    let value = |mode| if mode == "counter" { "5" } else { r#"{"a":1}"# };
    for mode in modes {
        dev.ok(&["bucket", "create", mode, "--mode", mode]);
        let write = if mode == "counter" { "increment" } else { "put" };
        for key in ["kept", "deleted"] {
            dev.ok(&[write, mode, key, value(mode)]);
        }
        dev.ok(&["delete", mode, "deleted"]);
    }
    break_store(&dev, 1, engine);
    abandon_store(&dev, start_blocked(&dev, "knows no other member"));
    let first = dev.run(&words(SALVAGE_COMMAND));
    assert_eq!(first.exit, 1);
    for mode in modes {
        let create = first.json["missing_buckets"][mode].as_str().unwrap();
        dev.ok(&words(create)[1..]);
    }
    let unnamed = dev.run(&words(SALVAGE_COMMAND));
    assert_eq!(unnamed.exit, 1);
    assert_eq!(unnamed.json["restored"], 0);
    assert_eq!(unnamed.json["skipped_buckets"]["siblings"], 2);
    assert_eq!(dev.run(&words("salvage quorate-dev/node1/data")).exit, 2);
    let store = dev.path("node1/data/engine.refused-1");
    let foreign = DevCluster::with_engine(1, engine).run(&["salvage", store.to_str().unwrap()]);
    assert_eq!(foreign.exit, 2);
    // A second salvage must neither add siblings nor double a counter.
    for restored in [1, 0] {
        for mode in modes {
            let all = dev.ok(&words(&format!("{SALVAGE_COMMAND} {mode}"))).json;
            assert_eq!(all["restored"], restored, "{mode}: {all}");
            assert_eq!(dev.ok(&["get", mode, "kept"]).values(), [value(mode)]);
            assert_eq!(dev.run(&["get", mode, "deleted"]).exit, 3);
        }
    }
    for mode in modes.repeat(2) {
        assert_deleted_value_is_restored_only_by_key(&dev, mode, value(mode));
    }
}

fn assert_deleted_value_is_restored_only_by_key(dev: &DevCluster, mode: &str, value: &str) {
    dev.ok(&["delete", mode, "kept"]);
    let all = stdout_of(dev, &format!("{SALVAGE_COMMAND} {mode}"));
    let summary = "0 values restored, 0 already present, 1 skipped, 0 failed";
    assert!(all.contains(summary), "{mode}: {all}");
    assert_eq!(dev.run(&["get", mode, "kept"]).exit, 3, "{mode}");

    let by_key = SALVAGE_COMMAND.replace("--all", &format!("{mode} kept"));
    assert_eq!(dev.ok(&words(&by_key)).json["restored"], 1, "{mode}");
    assert_eq!(dev.ok(&["get", mode, "kept"]).values(), [value]);
    let outcome = match mode {
        "document" => "restored",
        "counter" => "failed",
        _ => "held",
    };
    assert_eq!(dev.run(&words(&by_key)).json[outcome], 1, "{mode}");
    assert_eq!(dev.ok(&["get", mode, "kept"]).values(), [value]);
    let listing = stdout_of(dev, &by_key.replace(" --restore", ""));
    assert_eq!(listing.contains("versions shown: 1 held"), outcome == "held", "{listing}");
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum FileFault {
    Missing,
    Empty,
    Truncated,
    FlippedBits,
}

/// Applies a fault to the largest file whose path contains `pattern`.
fn inject(dir: &Path, pattern: &str, fault: FileFault) {
    let mut files = read_all_files(dir);
    files.retain(|path, _| path.strip_prefix(dir).unwrap().to_str().unwrap().contains(pattern));
    let (path, mut bytes) = files.into_iter().max_by_key(|(_, bytes)| bytes.len()).unwrap();
    let length = bytes.len();
    match fault {
        FileFault::Missing => return fs::remove_file(path).unwrap(),
        FileFault::Empty => bytes.clear(),
        FileFault::Truncated => bytes.truncate(length / 2),
        FileFault::FlippedBits => {
            bytes[100] ^= 1;
            bytes[length / 2] ^= 1;
        }
    }
    fs::write(path, bytes).unwrap();
}

on_each_engine!(salvage_reads_intact_records_without_changing_directory);
fn salvage_reads_intact_records_without_changing_directory(engine: &str) {
    use FileFault::{Empty, FlippedBits, Missing, Truncated};
    let dev = DevCluster::with_engine(1, engine);
    fill(&dev, "default");
    dev.ok(&["compact"]);
    dev.ok(&["put", "default", &KEYS.to_string(), &value(KEYS)]);
    dev.node("kill", 1);
    copy_dir(&dev.path("node1/data/engine"), &dev.path("intact"));
    dev.node("start", 1);
    let is_fjall = engine == "fjall";
    let [current, manifest, log, table] = if is_fjall {
        ["1/current", "1/v", ".jnl", "1/tables/"]
    } else {
        ["CURRENT", "MANIFEST", ".log", ".sst"]
    };
    let all = KEYS + 1;
    // Each case lists the faults, the minimum number of intact records, and whether a file is reported as
    // unreadable.
    for (faults, fewest, is_reported) in [
        (&[(current, Empty)][..], all, false),
        (&[(current, Missing)], all, false),
        (&[(manifest, Truncated)], all, false),
        (&[(manifest, Missing)], all, false),
        (&[(log, Missing)], KEYS, false),
        (&[(log, FlippedBits)], KEYS, true),
        (&[(table, Missing)], 1, !is_fjall),
        (&[(table, Truncated)], 1, true),
        (&[(table, Truncated), (log, Missing)], if is_fjall { 30 } else { 0 }, true),
        (&[(table, FlippedBits), (log, Missing), (manifest, Missing)], 75, true),
    ] {
        let dir = dev.path("broken");
        copy_dir(&dev.path("intact"), &dir);
        for (pattern, fault) in faults {
            inject(&dir, pattern, *fault);
        }
        let before = read_all_files(&dir);
        let found = dev.ok(&words("salvage quorate-dev/broken --limit 1000")).json;
        assert!(read_all_files(&dir) == before, "{faults:?}: the directory has changed");
        let mut intact = 0;
        for row in found["listed"].as_array().unwrap().iter().filter(|row| row["damaged"] == false)
        {
            let key = row["key"].as_str().unwrap().parse().unwrap();
            assert!(row["versions"][0]["value"] == value(key), "{faults:?}: key {key}");
            intact += 1;
        }
        let unreadable = found["unreadable"].as_object().unwrap();
        assert!((fewest..=all).contains(&intact), "{faults:?}: {intact} records, {unreadable:?}");
        assert_eq!(!unreadable.is_empty(), is_reported, "{faults:?}: {unreadable:?}");
    }
}

#[cfg(feature = "rocksdb")]
#[test]
fn majority_without_write_ahead_log_recovers_with_the_file_that_the_error_names() {
    let dev = DevCluster::with_engine(3, "rocksdb");
    fill(&dev, "default");
    for number in [1, 2] {
        dev.node("kill", number);
    }
    for number in [1, 2] {
        let engine = dev.path(&format!("node{number}/data/engine"));
        // Only a restart moves the node's identity from the log into an SSTable for certain.
        dev.node("start", number);
        dev.node("kill", number);
        inject(&engine, ".log", FileFault::Missing);
    }
    for number in [1, 2] {
        let start = format!("dev node start {number}");
        let mut starting = dev.command(&words(&start)).stdout(Stdio::null()).spawn().unwrap();
        let file = wait_until("the node names the file", || {
            let log = dev.log(number);
            let (_, advice) = log.rsplit_once("create the empty file ")?;
            Some(advice.split_once(" and restart")?.0.to_owned())
        });
        dev.node("kill", number);
        starting.wait().unwrap();
        fs::write(file, "").unwrap();
    }
    dev.start_nodes().result().unwrap();
    assert_eq!(verify_and_count(&dev, "default"), KEYS);
}
