//! Backups and restores that are large, corrupt or interrupted, or that run while nodes are down.

use std::{fs, path::Path, process::Stdio};

use quorate_harness::{
    DevCluster,
    cli_output::{export, stdout_of},
    parse_output, signal, spawn, wait_until, words,
};
use serde_json::json;

/// Corrupts 30 bytes in the middle of a file. This exceeds the framing between two blocks, so some data is
/// always affected.
fn corrupt_file(file: &Path) {
    let mut bytes = fs::read(file).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle..middle + 30].iter_mut().for_each(|byte| *byte ^= 4);
    fs::write(file, bytes).unwrap();
}

#[test]
fn full_and_incremental_backups_round_trip() {
    let dev = DevCluster::start();
    let line = |n: u32| format!("k{n}\tvalue {n}\n");
    let lines: String = (0..3_000).map(line).collect();
    let imported = dev.run_with_stdin(&["import", "default", "-"], lines.as_bytes());
    assert!(imported.status.success());
    dev.ok(&["put", "default", "k1", "sibling"]);
    dev.ok(&["put", "default", "6279", "ff00", "--hex", "--ttl", "1h"]);
    dev.ok(&["bucket", "create", "counters", "--mode", "strong", "--ttl", "1h"]);
    dev.ok(&["increment", "counters", "visits", "7"]);
    dev.ok(&["bucket", "create", "last", "--mode", "lww"]);
    dev.ok(&["put", "last", "k", "v"]);

    let backup = dev.ok(&["backup", "monday"]).json;
    assert_eq!((&backup["keys"], &backup["siblings"]), (&json!(3_003), &json!(3_004)));
    dev.fails(2, "invalid_argument", &["backup", "monday"]);
    let verified = dev.ok(&["backup", "verify", "monday"]).json;
    for field in ["keys", "siblings", "bytes", "damaged"] {
        assert_eq!(verified[field], backup[field], "{field}");
    }

    // The next backup is incremental: it contains only the changes.
    dev.ok(&["delete", "default", "k2", "--w", "3"]);
    dev.ok(&["put", "default", "k3", "changed"]);
    let tuesday = dev.ok(&["backup", "tuesday", "--since", "monday"]).json;
    assert_eq!(tuesday["keys"], 3_002);
    let shown = dev.ok(&["backup", "show", "tuesday"]).json;
    assert_eq!(shown["buckets"][1]["files"][0]["records"], 2);
    assert_eq!(shown["buckets"][0]["files"], json!([]));
    let read = shown["buckets"][1]["read"].as_u64().unwrap();
    assert!(read < 100, "only the changed keys, not {read}");
    let verified = dev.ok(&["backup", "verify", "tuesday"]).json;
    for field in ["keys", "siblings", "bytes"] {
        assert_eq!(verified[field], tuesday[field], "{field}");
    }

    // A restore under another name reproduces the bucket byte for byte.
    let copy = ["restore", "tuesday", "--bucket", "default", "--as", "copy"];
    dev.ok(&copy);
    let expected = export(&dev, "default");
    assert_eq!(expected.len(), 3_000);
    let lossy = dev.output(&["export", "counters", "--format", "tsv"]);
    assert!(String::from_utf8_lossy(&lossy.stderr).contains("keys that expire: 1"));
    assert!(export(&dev, "copy") == expected);

    // A restore changes a non-empty bucket only with `--merge` or `--replace`.
    dev.ok(&["put", "default", "k4", "newer"]);
    dev.ok(&["delete", "default", "k5"]);
    dev.ok(&["delete", "counters", "visits"]);
    let before = export(&dev, "default");
    dev.fails(6, "conflict", &["restore", "tuesday"]);
    let dry = dev.ok(&["restore", "tuesday", "--replace", "--dry-run"]).json;
    let row = |json: &serde_json::Value, at: usize| {
        let row = &json["buckets"][at];
        ["added", "replaced", "same", "kept"].map(|field| row[field].as_u64().unwrap())
    };
    assert_eq!(row(&dry, 1), [1, 1, 2_998, 0]);
    assert!(export(&dev, "default") == before);
    let merged = dev.ok(&["restore", "tuesday", "--merge"]).json;
    assert_eq!(row(&merged, 0), [1, 0, 0, 0], "a deleted counter is back");
    assert_eq!(row(&merged, 1), [1, 0, 2_998, 1], "the newer value stays");
    assert_eq!(dev.ok(&["get", "default", "k4"]).values(), ["newer", "value 4"]);
    dev.ok(&["restore", "tuesday", "--replace"]);
    assert!(export(&dev, "default") == expected);
    assert_eq!(dev.ok(&["get", "counters", "visits"]).values(), ["7"]);

    // A restore creates a strong bucket that does not exist yet.
    let counters = ["restore", "monday", "--bucket", "counters", "--as", "again"];
    dev.ok(&counters);
    assert_eq!(dev.ok(&["get", "again", "visits"]).values(), ["7"]);

    // Siblings cannot be restored into a last-write-wins bucket.
    let other = ["restore", "monday", "--bucket", "default", "--as", "last", "--merge"];
    dev.fails(2, "invalid_argument", &other);
}

#[test]
fn restore_keeps_concurrent_writes() {
    let dev = DevCluster::start();
    let modes = ["lww", "siblings", "strong"];
    // The restore begins with this bucket, where w=3 makes it wait for the third node.
    dev.ok(&["bucket", "create", "all", "--w", "3"]);
    dev.ok(&["put", "all", "k", "v"]);
    let put = |key: &str, value: &str| modes.map(|mode| dev.ok(&["put", mode, key, value]));
    for mode in modes {
        dev.ok(&["bucket", "create", mode, "--mode", mode]);
    }
    put("before", "old");
    put("during", "old");
    dev.ok(&["backup", "b"]);
    put("before", "mistake");
    dev.ok(&["bucket", "drop", "all", "--yes"]);
    dev.node("stop", 3);
    dev.sleep_past_restore_margin();
    let mut restore = dev.command(&["restore", "b", "--replace"]);
    let restore = restore.stdout(Stdio::piped()).spawn().unwrap();
    dev.retry(&["bucket", "show", "all"]);
    put("during", "new");
    dev.node("start", 3);
    let restored = parse_output(&restore.wait_with_output().unwrap()).json;
    for (mode, at) in modes.into_iter().zip(2..) {
        assert_eq!(restored["buckets"][at]["kept"], 1, "{restored}");
        assert_eq!(dev.ok(&["get", mode, "before"]).values(), ["old"]);
        assert!(dev.ok(&["get", mode, "during"]).values().contains(&"new"));
    }
}

#[test]
fn restored_lww_value_loses_to_unseen_newer_write() {
    let dev = DevCluster::start();
    for bucket in ["old", "live"] {
        dev.ok(&["bucket", "create", bucket, "--mode", "lww"]);
        dev.ok(&["put", bucket, "deleted", "old"]);
    }
    dev.ok(&["put", "old", "k", "old"]);
    dev.ok(&["backup", "b", "--bucket", "old"]);
    dev.ok(&["delete", "live", "deleted", "--w", "3"]);
    dev.node("kill", 2);
    dev.node("kill", 3);
    dev.ok(&["put", "live", "k", "new", "--w", "1"]);
    dev.node("kill", 1);
    dev.node("start", 2);
    dev.node("start", 3);
    let restored = dev.ok(&["restore", "b", "--as", "live", "--merge"]).json;
    assert_eq!(restored["buckets"][0]["added"], 2);
    dev.node("start", 1);
    for (key, value) in [("k", "new"), ("deleted", "old")] {
        assert_eq!(dev.ok(&["get", "live", key, "--r", "3"]).values(), [value]);
    }
}

#[test]
fn backup_to_failing_target_never_appears_complete() {
    let dev = DevCluster::start();
    dev.ok(&["bucket", "create", "all", "--w", "1"]);
    dev.ok(&["put", "all", "k", "v", "--w", "3"]);
    let path = |name: &str| dev.dir.path().join(name);
    fs::write(path("file"), "").unwrap();
    assert_ne!(dev.run(&["backup", "file/b"]).exit, 0);

    // The backups wait for the stopped third node, while the test breaks their target directories.
    dev.node("stop", 3);
    let running = ["gone", "blocked"].map(|name| {
        let backup = dev.command(&["backup", name, "--timeout=5m"]).stdout(Stdio::piped()).spawn();
        wait_until("the backup has begun", || path(name).join("unfinished.json").exists());
        (name, backup)
    });
    fs::remove_dir_all(path("gone")).unwrap();
    fs::create_dir(path("blocked/all.1.jsonl.gz")).unwrap();
    dev.node("start", 3);
    for (name, backup) in running {
        let failed = parse_output(&backup.unwrap().wait_with_output().unwrap());
        assert_ne!(failed.exit, 0);
        assert!(failed.json["error"]["message"].as_str().unwrap().contains(name));
        assert_ne!(dev.run(&["backup", "verify", name]).exit, 0);
    }
    fs::remove_dir(path("blocked/all.1.jsonl.gz")).unwrap();
    assert_eq!(dev.ok(&["backup", "blocked"]).json["keys"], 1);
    dev.ok(&["backup", "verify", "blocked"]);
}

#[test]
fn corrupt_backup_reports_lost_keys_and_restores_intact_ones() {
    let dev = DevCluster::start();
    // Lines that compress badly, so that there are several blocks.
    let line = |n: u32| format!("k{n}\t{}\n", blake3::hash(&n.to_le_bytes()).to_hex().repeat(20));
    let lines: String = (0..1_000).map(line).collect();
    assert!(dev.run_with_stdin(&["import", "default", "-"], lines.as_bytes()).status.success());
    dev.ok(&["backup", "b"]);
    let expected = export(&dev, "default");
    let file = |name: &str| dev.dir.path().join("b").join(name);
    let copy = ["restore", "b", "--bucket", "default", "--as"];

    corrupt_file(&file("default.1.jsonl.gz"));
    let verified = dev.run(&["backup", "verify", "b"]);
    let corrupt = verified.json["damaged"].as_array().unwrap().len();
    assert_eq!(verified.exit, 1);
    assert!((1..500).contains(&corrupt), "{corrupt}");
    assert_eq!(verified.json["keys"], 1_000 - corrupt);
    let restored = dev.run(&[&copy[..], &["most"]].concat());
    assert_eq!((restored.exit, &restored.json["damaged"]), (1, &verified.json["damaged"]));
    let most = export(&dev, "most");
    assert_eq!(most.len(), 1_000 - corrupt);
    assert!(most.iter().all(|line| expected.binary_search(line).is_ok()));

    // If the key list is also corrupt, `verify` still reports how many keys are lost.
    corrupt_file(&file("default.1.keys.gz"));
    let verified = dev.run(&["backup", "verify", "b"]);
    assert_eq!(verified.exit, 1);
    let unnamed = verified.json["damaged_unnamed"].as_u64().unwrap();
    assert_eq!(verified.json["keys"].as_u64().unwrap() + unnamed, 1_000);
    dev.fails(1, "internal", &["backup", "next", "--since", "b"]);

    fs::remove_file(file("default.1.jsonl.gz")).unwrap();
    assert_eq!(dev.run(&["backup", "verify", "b"]).json["damaged_unnamed"], 1_000);
    let manifest = fs::read_to_string(file("backup.json")).unwrap();
    fs::write(file("backup.json"), manifest.replace(r#""n": 3"#, r#""n": 2"#)).unwrap();
    dev.fails(1, "internal", &["restore", "b", "--merge"]);
    fs::write(file("backup.json"), r#"{"format":99}"#).unwrap();
    let newer = dev.fails(2, "invalid_argument", &["restore", "b"]);
    assert!(newer.json["error"]["message"].as_str().unwrap().contains("newer release"));
    dev.fails(3, "not_found", &["restore", "nowhere"]);
}

#[test]
fn interrupted_backup_resumes() {
    let dev = DevCluster::start();
    let value = dev.dir.path().join("value");
    for n in 0..40_u32 {
        let mut bytes = vec![0; 1 << 20];
        blake3::Hasher::new().update(&n.to_le_bytes()).finalize_xof().fill(&mut bytes);
        fs::write(&value, bytes).unwrap();
        dev.ok(&["put", "default", &format!("k{n}"), "--file", value.to_str().unwrap()]);
    }
    let folder = dev.dir.path().join("b");
    wait_until("a backup is killed before it ends", || {
        let _ = fs::remove_dir_all(&folder);
        let mut first = dev.command(&["backup", "b"]);
        let mut first = first.stdout(Stdio::null()).spawn().unwrap();
        wait_until("the backup has begun", || folder.join("default.1.keys.gz").exists());
        signal(first.id(), "STOP");
        // A second backup to the same directory is rejected, because it would write the same files.
        dev.fails(2, "invalid_argument", &["backup", "b"]);
        first.kill().unwrap();
        first.wait().unwrap();
        !folder.join("backup.json").exists()
    });
    dev.fails(2, "invalid_argument", &["restore", "b"]);
    dev.ok(&["bucket", "create", "other"]);
    dev.fails(2, "invalid_argument", &["backup", "b", "--bucket", "other"]);
    assert_eq!(dev.ok(&["backup", "b"]).json["keys"], 40);
    assert_eq!(dev.ok(&["backup", "verify", "b"]).json["keys"], 40);

    // The backup can be restored into a smaller cluster with fewer partitions.
    let small = DevCluster::with_nodes(1);
    small.change_ring(&["resize", "128"]);
    let ring = small.ok(&["ring", "show"]).json;
    assert_eq!(ring["partitions"].as_array().unwrap().len(), 128);
    let backup = dev.dir.path().join("b");
    assert_eq!(small.ok(&["restore", backup.to_str().unwrap()]).json["keys"], 40);
    assert!(export(&small, "default") == export(&dev, "default"));
    let since = ["backup", "next", "--since", backup.to_str().unwrap()];
    small.fails(2, "invalid_argument", &since);
    let copy = ["restore", backup.to_str().unwrap(), "--as", "copy"];
    small.ok(&copy);
    assert_eq!(small.ok(&["bucket", "show", "copy"]).json["n"], 3);

    // The files of a backup can be imported as well.
    small.ok(&["bucket", "create", "import"]);
    let file = backup.join("default.1.jsonl.gz");
    assert_eq!(small.ok(&["import", "import", file.to_str().unwrap()]).json["failed"], 0);
}

#[test]
fn restore_handles_siblings_over_8_mib() {
    let dev = DevCluster::start();
    // Each request transfers all siblings, which can exceed the default timeout on a busy machine.
    let long_timeout = "--timeout=60s";
    dev.ok(&["bucket", "create", "wide", "--siblings-max=113"]);
    for byte in b'a'..=b'i' {
        let put = ["put", "wide", "k", "--file", "-", long_timeout];
        let output = dev.run_with_stdin(&put, &vec![byte; 1 << 20]);
        assert!(output.status.success(), "{output:?}");
    }
    // The key now exceeds the default limits of a bucket. Concurrent writes can cause the same
    // state.
    dev.ok(&["bucket", "set", "wide", "--siblings-max=100"]);
    dev.ok(&["backup", "b", "--bucket", "wide"]);
    dev.ok(&words("restore b --as copy"));
    let [copy, wide] =
        ["copy", "wide"].map(|name| dev.ok(&["get", name, "k", long_timeout]).values().concat());
    assert!(copy == wide && copy.len() == 9 << 20);
}

#[test]
fn import_accepts_leading_binary_key_and_very_long_line() {
    let dev = DevCluster::start();
    // JSON escapes each NUL character as six bytes.
    let zeros = json!({ "value": "\0".repeat(768 << 10) });
    let lines = [
        r#"{"key_base64":"/w==","siblings":[{"value":"v"}]}"#.to_owned(),
        format!(r#"{{"key":"a","siblings":[{zeros},{zeros}]}}"#),
    ];
    assert!(8 << 20 < lines[1].len());
    fs::write(dev.path("lines"), lines.join("\n")).unwrap();
    dev.ok(&["import", "default", dev.path("lines").to_str().unwrap()]);
    assert!(export(&dev, "default").iter().rev().eq(&lines));
}

#[test]
fn fencing_tokens_increase_across_restore() {
    let take = |dev: &DevCluster, lock: &str| {
        let taken = dev.ok(&["put", "locks", lock, "holder", "--if-absent"]);
        let version = taken.json["version"].as_u64().unwrap();
        dev.ok(&["delete", "locks", lock, "--if-version", &version.to_string()]);
        version
    };
    let create = ["bucket", "create", "locks", "--mode", "strong"];
    let old = DevCluster::start();
    old.ok(&create);
    old.ok(&["put", "locks", "held", "anna"]);
    old.ok(&["backup", "monday"]);
    let backup = old.dir.path().join("monday");
    let restore = ["restore", backup.to_str().unwrap(), "--merge"];
    let mut highest = (0..3).map(|_| take(&old, "free")).max().unwrap();
    old.ok(&["dev", "stop"]);

    // The same backup is restored twice: into a new bucket, and into one that is in use already.
    for is_in_use in [false, true] {
        let new = DevCluster::start();
        if is_in_use {
            new.ok(&create);
            take(&new, "free");
        }
        new.ok(&restore);
        let held = new.ok(&["get", "locks", "held"]);
        assert!(held.json["version"].as_u64().unwrap() > highest);
        new.ok(&["delete", "locks", "held", "--if-match", held.context()]);
        let token = take(&new, "free");
        assert!(token > highest && token < 1 << 53, "{token} after {highest}");
        highest = token;
    }
}

/// Merging concurrent writes can make a document exceed the size limit of a single write.
#[test]
fn oversized_document_can_be_imported_and_restored() {
    let dev = &DevCluster::start();
    let text = "x".repeat(3 << 20);
    let line = |value: serde_json::Value| {
        json!({"key": "big", "siblings": [{"value": value.to_string()}]}).to_string()
    };
    let whole = line(json!({"a": text, "b": {"c": null, "d": text}}));
    let import = |line: &str| dev.run_with_stdin(&words("import large -"), line.as_bytes());
    dev.ok(&words("bucket create large --mode document"));
    assert_eq!(parse_output(&import(&whole)).exit, 0);
    dev.ok(&words("backup outgrown --bucket large"));
    dev.ok(&words("restore outgrown --as restored"));
    let restored: serde_json::Value =
        serde_json::from_str(&stdout_of(dev, "get restored big --value")).unwrap();
    assert!(line(restored) == whole);
}

#[test]
fn incremental_backup_fails_on_unreadable_base_and_resumes() {
    let dev = DevCluster::with_nodes(1);
    for line in [
        "bucket create last --feed 1h",
        "put last kept v",
        "put last gone v",
        "backup base",
        "delete last gone",
    ] {
        dev.ok(&words(line));
    }
    let [index, hidden, next] =
        ["base/last.1.keys.gz", "hidden", "next"].map(|name| dev.dir.path().join(name));
    let backup = words("backup next --since base");
    wait_until("the index disappears between its check and its use", || {
        let _ = fs::remove_dir_all(&next);
        let mut child = spawn(&mut dev.command(&backup));
        while !next.join("unfinished.json").exists() && child.try_wait().unwrap().is_none() {
            std::thread::yield_now();
        }
        fs::rename(&index, &hidden).unwrap();
        let result = parse_output(&child.wait_with_output().unwrap());
        fs::rename(&hidden, &index).unwrap();
        result.exit == 1 && result.json.to_string().contains("its base cannot be read")
    });
    dev.ok(&backup);
    dev.ok(&words("restore next --bucket last --as copy"));
    assert_eq!(export(&dev, "copy"), export(&dev, "last"));
}

#[test]
fn gap_in_one_bucket_leaves_the_others_complete() {
    let dev = DevCluster::start();
    for line in ["bucket create all --w 1", "put all k v --w 3", "put default k v --w 3"] {
        dev.ok(&words(line));
    }
    dev.node("stop", 3);
    let partial = dev.run(&words("backup root --auto --timeout 5s"));
    assert_eq!((partial.exit, &partial.json["keys"]), (1, &json!(2)), "{}", partial.json);
    assert!(partial.json["gaps"].as_object().unwrap().keys().eq(["all"]), "{}", partial.json);
    assert_eq!(dev.ok(&words("backup list root")).json["backups"][0]["complete"], false);

    dev.node("start", 3);
    dev.ok(&words("restore root --bucket default --as copy"));
    assert_eq!(dev.ok(&words("get copy k")).values(), ["v"]);
    assert_eq!(dev.run(&words("restore root --merge")).exit, 1);
    dev.ok(&words("backup root --auto --timeout 60s"));
    assert_eq!(dev.ok(&words("backup verify root")).json["keys"], 3);
}
