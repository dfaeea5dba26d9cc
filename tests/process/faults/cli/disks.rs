//! The disks of real nodes: compaction frees space, and a node repairs a damaged block by itself.

use std::{
    fmt::Write as _,
    fs::{self, OpenOptions},
    os::unix::fs::FileExt as _,
    path::PathBuf,
};

use quorate_harness::{Dev, wait_until};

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

/// Returns the sizes and paths of a node's table files, the largest last.
fn tables(dev: &Dev, number: u16) -> Vec<(u64, PathBuf)> {
    let folder = dev.path(&format!("node{number}/data/engine/keyspaces/1/tables"));
    let files = fs::read_dir(folder).unwrap().map(Result::unwrap);
    let mut tables: Vec<_> = files
        .map(|file| (file.metadata().unwrap().len(), file.path()))
        .collect();
    tables.sort();
    tables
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

fn gaps(dev: &Dev, number: usize) -> u64 {
    let status = dev.ok(&["cluster", "status"]).json;
    status["nodes"][number - 1]["gaps"].as_u64().unwrap()
}

#[test]
fn compact_gives_back_dropped_and_expired_data_and_names_a_node_that_is_down() {
    let dev = Dev::start();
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
    let dev = Dev::start();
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

#[test]
fn a_ring_change_does_not_wait_for_a_damaged_block() {
    let dev = Dev::start();
    fill(&dev, "default");
    dev.ok(&["compact"]);
    dev.ok(&["dev", "add"]);
    dev.ok(&["ring", "stage", "join", "n4"]);
    damage(&dev, 1);
    wait_until("the change is committed", || dev.commit().result());
    dev.ok(&["ring", "wait", "--timeout", "2m"]);
    wait_until("all copies are whole", || {
        dev.ok(&["scrub", "--wait"]);
        let verified = dev.run(&["verify"]);
        verified.exit == 0 && verified.json["records"] == 3 * KEYS
    });
    assert!(dev.path("node1/data/engine.damaged-1").exists());
}

#[test]
fn a_single_node_with_a_full_disk_says_so_and_takes_deletes() {
    let dev = Dev::of(1);
    dev.ok(&["bucket", "create", "locks", "--mode", "strong"]);
    dev.ok(&["put", "locks", "k", "v"]);
    dev.node("stop", 1);
    let config = dev.path("node1/node.toml");
    let text = fs::read_to_string(&config).unwrap();
    fs::write(&config, format!("disk_free_min = \"1000PiB\"\n{text}")).unwrap();
    dev.node("start", 1);
    wait_until("a put is refused for lack of space", || {
        dev.run(&["put", "locks", "k", "v"]).json["error"]["limit"] == "disk_full"
    });
    dev.ok(&["delete", "locks", "k", "--blind"]);
}
