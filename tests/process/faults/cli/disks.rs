//! The disks of real nodes: compaction frees space, and a node recovers from corruption by itself.

use std::{
    fmt::Write as _,
    fs::{self, OpenOptions},
    io::{self, Read as _},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

use quorate_harness::{Dev, on_each_engine, output::export, quorate, wait_until, words};

const KEYS: usize = 100;

/// Writes 2 MB that hardly compress, and waits until all replicas have them.
fn fill(dev: &Dev, bucket: &str) {
    let mut lines = String::new();
    for key in 0..KEYS {
        let mut bytes = [0; 10_000];
        let mut hasher = blake3::Hasher::new();
        hasher
            .update(&key.to_le_bytes())
            .finalize_xof()
            .fill(&mut bytes);
        write!(lines, "{key}\t").unwrap();
        for byte in bytes {
            write!(lines, "{byte:02x}").unwrap();
        }
        lines.push('\n');
    }
    let imported = dev.feed(
        &["import", bucket, "-", "--format", "tsv"],
        lines.as_bytes(),
    );
    assert!(imported.status.success(), "{imported:?}");
    dev.ok(&["cluster", "wait-converged"]);
}

/// Returns the sizes and paths of a node's engine files that `is_wanted`, the largest last.
fn files(dev: &Dev, number: u16, is_wanted: fn(&Path) -> bool) -> Vec<(u64, PathBuf)> {
    let engine = dev.path(&format!("node{number}/data/engine"));
    let folders = [engine.join("keyspaces/1/tables"), engine].map(fs::read_dir);
    let paths = folders
        .into_iter()
        .flatten()
        .flatten()
        .map(|file| file.unwrap().path());
    // A compaction may remove a file at any time.
    let mut files: Vec<_> = paths
        .filter(|path| is_wanted(path))
        .filter_map(|path| Some((path.metadata().ok()?.len(), path)))
        .collect();
    files.sort();
    files
}

fn tables(dev: &Dev, number: u16) -> Vec<(u64, PathBuf)> {
    files(dev, number, |path| {
        path.extension().is_some_and(|kind| kind == "sst")
            || path.parent().unwrap().ends_with("tables")
    })
}

fn bytes(dev: &Dev, number: u16) -> u64 {
    tables(dev, number).iter().map(|(bytes, _)| bytes).sum()
}

/// Damages a block of a node's largest table while the node is stopped.
fn damage(dev: &Dev, number: u16) {
    dev.node("stop", number);
    let (bytes, path) = tables(dev, number).pop().unwrap();
    let file = OpenOptions::new().write(true).open(path).unwrap();
    file.write_all_at(b"damage", bytes / 2).unwrap();
    dev.node("start", number);
}

fn wait_until_whole(dev: &Dev) {
    wait_until("all copies are whole", || {
        // This fails if a node restarts to set its store aside.
        dev.run(&["scrub", "--wait"]).result()?;
        let verified = dev.run(&["verify"]).result()?;
        (verified["records"] == 3 * KEYS)
            .then_some(())
            .ok_or(verified)
    });
}

/// True if n1 has kept corrupt data: one table with fjall, and otherwise the whole store.
fn has_set_aside(dev: &Dev, engine: &str) -> bool {
    let kind = if engine == "fjall" {
        "damaged"
    } else {
        "refused"
    };
    dev.path(&format!("node1/data/engine.{kind}-1")).exists()
}

fn gaps(dev: &Dev, number: usize) -> u64 {
    let status = dev.ok(&["cluster", "status"]).json;
    status["nodes"][number - 1]["gaps"].as_u64().unwrap()
}

on_each_engine!(compact_gives_back_dropped_and_expired_data_and_names_a_node_that_is_down);
fn compact_gives_back_dropped_and_expired_data_and_names_a_node_that_is_down(engine: &str) {
    let dev = Dev::with_engine(3, engine);
    dev.ok(&["bucket", "create", "dropped"]);
    fill(&dev, "dropped");
    dev.ok(&["put", "default", "kept", "v", "--w", "3"]);
    dev.ok(&["compact"]);
    assert!(bytes(&dev, 1) > 1_000_000);
    dev.ok(&["bucket", "drop", "dropped", "--yes"]);
    dev.ok(&["bucket", "create", "brief", "--ttl", "1s"]);
    fill(&dev, "brief");
    // A node removes expired values only after a margin for clock skew, so compaction is repeated.
    wait_until("the space is back", || {
        dev.ok(&["compact"]);
        (1..=3).all(|number| bytes(&dev, number) < 300_000)
    });
    assert_eq!(dev.ok(&["get", "default", "kept"]).values(), ["v"]);

    dev.node("stop", 3);
    let partial = dev.run(&["compact"]);
    let nodes = partial.json["nodes"].as_array().unwrap().iter();
    let done: Vec<bool> = nodes.map(|node| node["done"] == true).collect();
    assert_eq!((partial.exit, done), (1, vec![true, true, false]));
}

#[test]
fn damaged_blocks_are_rebuilt_once_the_other_replicas_are_up() {
    let dev = Dev::with_engine(3, "fjall");
    fill(&dev, "default");
    dev.ok(&["compact"]);
    dev.node("stop", 3);
    // n1 and n2 lose the same records, so only n3 still has them.
    for number in 1..=2 {
        damage(&dev, number);
    }
    dev.ok(&["scrub"]);
    wait_until("both tell of the loss", || {
        gaps(&dev, 1) == 1 && gaps(&dev, 2) == 1
    });
    wait_until("the log names the missing replica", || {
        let log = fs::read_to_string(dev.path("node1/node.log")).unwrap();
        log.lines()
            .any(|line| line.contains("cannot be rebuilt") && line.contains("n3"))
    });
    // Keys outside the lost token range remain available. Which keys those are depends on the ring's
    // random hash seed.
    let outside = (0..KEYS)
        .map(|number| format!("meanwhile{number}"))
        .find(|key| dev.run(&["get", "default", key]).exit == 3);
    dev.ok(&[
        "put",
        "default",
        &outside.expect("most keys are available"),
        "v",
    ]);

    dev.node("start", 3);
    wait_until("all copies are whole", || {
        dev.ok(&["scrub", "--wait"]);
        let verified = dev.run(&["verify"]);
        verified.exit == 0 && verified.json["records"] == 3 * (KEYS + 1)
    });
    assert_eq!((gaps(&dev, 1), gaps(&dev, 2)), (0, 0));
}

on_each_engine!(a_ring_change_does_not_wait_for_a_damaged_block);
fn a_ring_change_does_not_wait_for_a_damaged_block(engine: &str) {
    let dev = Dev::with_engine(3, engine);
    fill(&dev, "default");
    dev.ok(&["compact"]);
    dev.ok(&["dev", "add"]);
    dev.ok(&["ring", "stage", "join", "n4"]);
    damage(&dev, 1);
    wait_until("the change is committed", || dev.commit().result());
    dev.ok(&["ring", "wait", "--timeout", "2m"]);
    wait_until_whole(&dev);
    assert!(has_set_aside(&dev, engine));
}

on_each_engine!(a_single_node_with_a_full_disk_says_so_and_takes_deletes);
fn a_single_node_with_a_full_disk_says_so_and_takes_deletes(engine: &str) {
    let dev = Dev::with_engine(1, engine);
    dev.ok(&["bucket", "create", "locks", "--mode", "strong"]);
    dev.ok(&["put", "locks", "k", "v"]);
    dev.node("stop", 1);
    dev.set(1, "disk_free_min", Some("1000PiB"));
    dev.node("start", 1);
    wait_until("a put is refused for lack of space", || {
        dev.run(&["put", "locks", "k", "v"]).json["error"]["limit"] == "disk_full"
    });
    dev.ok(&["delete", "locks", "k", "--blind"]);
}

on_each_engine!(a_corrupt_block_is_never_served_and_needs_no_operator);
fn a_corrupt_block_is_never_served_and_needs_no_operator(engine: &str) {
    let dev = Dev::with_engine(3, engine);
    fill(&dev, "default");
    let read_all = || -> Vec<_> {
        let read = |key| {
            wait_until("n1 responds", || {
                let got = dev.through(1, &words(&format!("get default {key} --r 1")));
                assert_ne!(got.exit, 3, "key {key} counts as missing");
                (got.exit == 0).then(|| blake3::hash(got.values().concat().as_bytes()))
            })
        };
        (0..KEYS).map(read).collect()
    };
    let before = read_all();
    dev.ok(&["compact"]);
    damage(&dev, 1);
    assert_eq!(read_all(), before);
    wait_until_whole(&dev);
    assert!(has_set_aside(&dev, engine));
    assert_eq!(dev.engine(1), engine);
}

/// Corrupts a block on n1, and waits until it runs with that store.
#[cfg(feature = "rocksdb")]
fn keeps_corrupt_store(dev: &Dev) {
    damage(dev, 1);
    wait_until("n1 reports that it keeps its store", || {
        dev.run(&["scrub"]);
        dev.log(1).contains("is kept because")
    });
    assert!(!has_set_aside(dev, "rocksdb"));
}

#[test]
#[cfg(feature = "rocksdb")]
fn a_corrupt_single_node_serves_what_is_readable() {
    let dev = Dev::with_engine(1, "rocksdb");
    fill(&dev, "default");
    dev.ok(&["compact"]);
    keeps_corrupt_store(&dev);
    dev.insist(&words("bucket create other"));
    let exits = (0..KEYS).map(|key| dev.run(&["get", "default", &key.to_string()]).exit);
    let failed: Vec<_> = exits.filter(|exit| *exit != 0).collect();
    assert!(
        (1..10).contains(&failed.len()) && !failed.contains(&3),
        "{failed:?}"
    );
    wait_until("the scrub reports the corruption", || {
        let scrubbed = dev.run(&["scrub", "--wait"]);
        scrubbed.exit != 0 && scrubbed.json.to_string().contains("is corrupt")
    });
}

#[test]
#[cfg(feature = "rocksdb")]
fn a_corrupt_store_is_given_up_only_when_all_members_are_up() {
    let dev = Dev::with_engine(3, "rocksdb");
    fill(&dev, "default");
    dev.ok(&["compact"]);
    dev.node("stop", 3);
    keeps_corrupt_store(&dev);
    dev.node("start", 3);
    wait_until("n1 sets its store aside", || has_set_aside(&dev, "rocksdb"));
    wait_until_whole(&dev);
}

on_each_engine!(a_lost_end_of_the_write_ahead_log_is_detected_and_rebuilt);
fn a_lost_end_of_the_write_ahead_log_is_detected_and_rebuilt(engine: &str) {
    let dev = Dev::with_engine(3, engine);
    fill(&dev, "default");
    let before = export(&dev, "default");
    dev.node("kill", 1);
    let mut logs = files(&dev, 1, |path| {
        path.extension()
            .is_some_and(|kind| kind == "jnl" || kind == "log")
    });
    let log = OpenOptions::new().write(true).open(logs.pop().unwrap().1);
    log.unwrap().set_len(500_000).unwrap();
    dev.node("start", 1);
    wait_until("n1 logs the loss", || {
        dev.log(1).contains("has lost acknowledged writes")
    });
    wait_until_whole(&dev);
    assert!(export(&dev, "default") == before, "the data has changed");
}

on_each_engine!(
    #[ignore = "needs the right to create a user namespace"]
    a_full_file_system_takes_deletes_and_recovers_without_a_restart
);
fn a_full_file_system_takes_deletes_and_recovers_without_a_restart(engine: &str) {
    let dev = Dev::with_engine(1, engine);
    dev.ok(&words("put default kept v"));
    dev.ok(&words("put default deleted v"));
    dev.ok(&words("put default other v"));
    dev.node("stop", 1);
    dev.set(1, "disk_free_min", Some("520MiB"));
    dev.set(1, "data_dir", Some("small/data"));
    let script = "cd quorate-dev/node1 && mkdir small && mount -t tmpfs -o size=650m none small && \
        cp -r data small && \"$0\" dev node start 1 --dir ..";
    let mut start = dev.program(Path::new("unshare"));
    start
        .args(["--map-root-user", "--mount", "sh", "-c", script])
        .arg(quorate());
    assert!(start.status().unwrap().success());

    // Only the node's namespace has the mount.
    let path = format!("/proc/{}/cwd/small/ballast", dev.pid(1).unwrap());
    let mut ballast = fs::File::create(path).unwrap();
    io::copy(&mut io::repeat(1).take(200 << 20), &mut ballast).unwrap();
    wait_until("a put is refused for lack of space", || {
        dev.run(&words("put default new v")).json["error"]["limit"] == "disk_full"
    });
    dev.ok(&words("delete default deleted"));
    // fjall stops at a write that really fails.
    if engine == "rocksdb" {
        io::copy(&mut io::repeat(1), &mut ballast).unwrap_err();
        // The last page of the log has room for a few more records.
        wait_until("even a delete is refused", || {
            dev.run(&words("delete default other --blind")).exit != 0
        });
        assert_eq!(dev.ok(&words("get default kept")).values(), ["v"]);
    }
    ballast.set_len(0).unwrap();
    dev.insist(&words("put default later v"));
    assert_eq!(dev.ok(&words("get default kept")).values(), ["v"]);
    assert_eq!(dev.run(&words("get default deleted")).exit, 3);
    assert_eq!(dev.log(1).matches("opened the data directory").count(), 2);
}
