//! Whole machines that are replaced, cloned, or restored from snapshots.

use std::{
    fs::{self, File},
    process::{Child, Stdio},
    time::UNIX_EPOCH,
};

use quorate_harness::{Dev, copy_dir, wait_until, words};

use super::directories::{data, id, put, row, value, wait_until_rebuilt};

/// A node that the test has started with `quorate serve`. Dropping this kills it.
struct Served(Child);

impl Served {
    fn start(dev: &Dev, arguments: &str) -> Self {
        let mut command = dev.command(&words(&format!("serve --config quorate-dev/{arguments}")));
        command.stdout(Stdio::null()).stderr(Stdio::null());
        Self(command.spawn().unwrap())
    }

    fn exit_code(mut self) -> Option<i32> {
        wait_until("the process stops", || self.0.try_wait().unwrap()).code()
    }
}

impl Drop for Served {
    fn drop(&mut self) {
        // Ignore errors: the node may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn snapshot(dev: &Dev, number: u16, to: &str) {
    dev.node("pause", number);
    copy_dir(&dev.path(&format!("node{number}")), &dev.path(to));
    dev.node("resume", number);
}

#[test]
fn a_replaced_founder_rejoins_and_quarantines_what_it_has_acknowledged() {
    let dev = Dev::of(1);
    put(&dev, "old", "tea");
    for name in ["n2", "n3"] {
        dev.ok(&["dev", "add"]);
        dev.change_ring(&["join", name]);
    }
    for (key, needs_confirmation) in [("soon", false), ("late", true)] {
        let before = id(&dev, "n1");
        for number in 1..=3 {
            dev.node("kill", number);
        }
        fs::remove_dir_all(data(&dev, 1)).unwrap();
        fs::remove_file(dev.path("node1/node.joined")).unwrap();
        dev.node("start", 1);
        put(&dev, key, "milk");
        dev.ok(&["bucket", "create", "stray"]);
        if needs_confirmation {
            dev.node("kill", 1);
            let keys = File::open(data(&dev, 1).join("net.keys")).unwrap();
            keys.set_modified(UNIX_EPOCH).unwrap();
            dev.node("start", 1);
        }
        dev.node("start", 2);
        dev.node("start", 3);
        if needs_confirmation {
            wait_until("n1 stops", || !dev.runs(1));
            assert_eq!(Served::start(&dev, "node1/node.toml").exit_code(), Some(2));
            let file = data(&dev, 1).join("rejoin");
            fs::rename(file.with_extension("unconfirmed"), file).unwrap();
            dev.node("start", 1);
        }
        wait_until("n1 has rejoined", || {
            dev.through(1, &["get", "default", "old"]).result()
        });
        wait_until_rebuilt(&dev, "n1", &before);
        assert_eq!(value(&dev, "old", "3").as_deref(), Some("tea"));
        assert_eq!(value(&dev, key, "3"), None);
        let buckets = dev.ok(&["bucket", "list"]).json.to_string();
        assert!(!buckets.contains("stray"));
        dev.ok(&["salvage", "n1", "--restore", "--all"]);
        assert_eq!(value(&dev, key, "3").as_deref(), Some("milk"));
    }
}

#[test]
fn a_clone_stops_while_the_original_runs_and_the_original_returns_after_a_takeover() {
    let dev = Dev::start();
    put(&dev, "k", "tea");
    dev.wait_until_settled();
    let before = id(&dev, "n1");
    snapshot(&dev, 1, "clone");
    let file = dev.path("clone/node.toml");
    let text = fs::read_to_string(&file).unwrap();
    let text = text.replace(&dev.address(1), &dev.address(4));
    let lines: Vec<_> = text
        .lines()
        .filter(|line| !line.starts_with("redis ="))
        .collect();
    fs::write(file, lines.join("\n")).unwrap();
    let clone = || Served::start(&dev, "clone/node.toml --http 127.0.0.1:0");
    dev.insist(&words("put default all tea --w 3"));
    assert_eq!(clone().exit_code(), Some(2));
    assert_eq!(id(&dev, "n1"), before);
    assert_eq!(row(&dev, "n1")["address"], *dev.address(1));

    // While the original is down, the clone is a node that has moved.
    dev.node("kill", 1);
    let moved = clone();
    assert_eq!(value(&dev, "k", "3").as_deref(), Some("tea"));
    drop(moved);
    dev.node("start", 1);
    wait_until_rebuilt(&dev, "n1", &before);
    assert_eq!(value(&dev, "k", "3").as_deref(), Some("tea"));
}

/// Follows "Restore all nodes from volume snapshots" in `node/docs/how-to/recover.md`.
#[test]
fn all_nodes_are_restored_from_snapshots_taken_seconds_apart() {
    let dev = Dev::of(4);
    let run = |line: &str| dev.ok(&words(line));
    run("bucket create locks --mode strong");
    run("bucket create hits --mode counter");
    run("increment hits k");
    for key in 0..10 {
        put(&dev, &format!("k{key}"), "before");
    }
    for number in 1..=4 {
        run(&format!("put locks k {number}"));
        run(&format!("bucket create b{number}"));
        for key in 0..4 {
            put(&dev, &format!("between{key}"), "v");
        }
        dev.let_copy_age();
        snapshot(&dev, number, &format!("snapshot{number}"));
    }
    for number in 1..=4 {
        dev.node("kill", number);
        copy_dir(
            &dev.path(&format!("snapshot{number}/data")),
            &data(&dev, number),
        );
    }
    let nodes =
        [1, 2, 3, 4].map(|n| Served::start(&dev, &format!("node{n}/node.toml --from-snapshot")));
    dev.insist(&words("repair --wait"));
    dev.insist(&words("verify"));
    run("put locks k after");
    run("increment hits k");
    run("put b4 k after");

    drop(nodes);
    dev.up().result().unwrap();
    for key in 0..10 {
        assert_eq!(
            value(&dev, &format!("k{key}"), "3").as_deref(),
            Some("before")
        );
    }
    assert_eq!(run("get locks k").values(), ["after"]);
    assert_eq!(run("get hits k").values(), ["2"]);
    assert_eq!(run("get b4 k").values(), ["after"]);
    for number in 1..=4 {
        assert_eq!(run(&format!("salvage n{number}")).json["records"], 0);
    }
}
