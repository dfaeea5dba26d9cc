//! A corrupt block in a bucket with one replica, from the first error to `accept-loss`.

use std::{fs, os::unix::fs::FileExt as _};

use quorate_harness::{DevCluster, on_each_engine};

const KEYS: usize = 40;

/// Returns a poorly compressible value that is large enough to be stored in chunks.
fn value(key: usize) -> String {
    let part = |number: usize| blake3::hash(format!("{key} {number}").as_bytes()).to_string();
    (0..300).map(part).collect()
}

fn corrupt_largest_table(dev: &DevCluster) {
    dev.node("stop", 1);
    let engine = dev.path("node1/data/engine");
    let folders = [engine.join("keyspaces/1/tables"), engine].map(fs::read_dir);
    let (bytes, path) = folders
        .into_iter()
        .flatten()
        .flatten()
        .map(|file| file.unwrap().path())
        .filter(|path| {
            path.extension().is_some_and(|kind| kind == "sst")
                || path.parent().unwrap().ends_with("tables")
        })
        .map(|path| (path.metadata().unwrap().len(), path))
        .max()
        .unwrap();
    let file = fs::OpenOptions::new().write(true).open(path).unwrap();
    file.write_all_at(b"corrupt", bytes / 2).unwrap();
    dev.node("start", 1);
}

on_each_engine!(lost_keys_fail_until_accept_loss_and_then_read_as_absent);
fn lost_keys_fail_until_accept_loss_and_then_read_as_absent(engine: &str) {
    let dev = DevCluster::with_engine(1, engine);
    for key in 0..KEYS {
        dev.ok(&["put", "default", &key.to_string(), &value(key)]);
    }
    dev.ok(&["compact"]);
    assert_eq!(dev.ok(&["accept-loss", "n1"]).json["accepted"].to_string(), "{}");
    corrupt_largest_table(&dev);
    let is_reported =
        || dev.run(&["cluster", "status"]).json.to_string().contains("quorate accept-loss n1");
    let scrubbed = dev.run(&["scrub", "--wait"]);
    assert_eq!(scrubbed.exit, 1, "{}", scrubbed.json);
    assert!(scrubbed.json["data_loss"].to_string().contains("quorate accept-loss n1"));

    let get = |key: usize| dev.run(&["get", "default", &key.to_string()]);
    let lost: Vec<usize> = (0..KEYS).filter(|key| get(*key).exit != 0).collect();
    assert!(!lost.is_empty() && lost.len() < KEYS / 2, "{lost:?}");
    let error = get(lost[0]).json.to_string();
    assert!(error.contains("unavailable") && error.contains("accept-loss"), "{error}");
    assert_ne!(dev.run(&["verify"]).exit, 0);
    assert_eq!(dev.run(&["accept-loss", "n1"]).exit, 2);
    assert!(is_reported());

    let accepted = dev.ok(&["accept-loss", "n1", "--yes"]).json;
    assert!(accepted["accepted"]["default"].as_f64() > Some(0.0));
    dev.node("kill", 1);
    dev.node("start", 1);
    assert!(!is_reported());
    dev.ok(&["scrub", "--wait"]);
    for key in 0..KEYS {
        if lost.contains(&key) {
            assert_eq!(get(key).exit, 3);
        } else {
            assert_eq!(get(key).values(), [value(key).as_str()]);
        }
    }
    assert_eq!(dev.ok(&["verify"]).json["records"], KEYS - lost.len());
    dev.ok(&["backup", dev.path("backup").to_str().unwrap()]);
}

#[cfg(feature = "rocksdb")]
#[test]
fn strong_and_query_errors_in_lost_range_suggest_accept_loss() {
    use quorate_harness::{engine_files::sstables, wait_until, words};

    let dev = DevCluster::with_engine(1, "rocksdb");
    for line in [
        "bucket create strong --mode strong",
        "bucket create sorted --sorted",
        "index create default name /name",
        "put strong k v",
        "put sorted k v --sort s",
        &format!("put default k {}", value(0)),
        "compact",
    ] {
        dev.ok(&words(line));
    }
    dev.node("stop", 1);
    // Corrupt the SSTable's footer, which makes the whole file unreadable.
    let (bytes, path) = sstables(&dev, 1).pop().unwrap();
    let file = fs::OpenOptions::new().write(true).open(path).unwrap();
    file.write_all_at(b"corrupt", bytes - 7).unwrap();
    dev.node("start", 1);
    for line in ["get strong k", "put strong k v", "items sorted k", "find default name x"] {
        wait_until(line, || {
            let error = dev.run(&words(&format!("{line} --timeout 1s"))).json.to_string();
            error.contains("quorate accept-loss").then_some(()).ok_or(error)
        });
    }
}
