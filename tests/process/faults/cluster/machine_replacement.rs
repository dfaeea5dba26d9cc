//! Whole machines that are replaced, cloned, or restored from snapshots.

use std::{
    fs,
    process::{Child, Stdio},
};

use quorate_harness::{DevCluster, copy_dir, signal, wait_until, words};

use super::data_directories::{
    data_dir, data_dir_id, get_value, put, status_row, wait_until_rebuilt,
};

/// A node that the test has started with `quorate serve`. Dropping this kills it.
struct ServeProcess(Child);

impl ServeProcess {
    fn start(dev: &DevCluster, arguments: &str) -> Self {
        let mut command = dev.command(&words(&format!("serve --config quorate-dev/{arguments}")));
        command.stdout(Stdio::null()).stderr(Stdio::null());
        Self(command.spawn().unwrap())
    }

    fn exit_code(mut self) -> Option<i32> {
        wait_until("the process stops", || self.0.try_wait().unwrap()).code()
    }
}

impl Drop for ServeProcess {
    fn drop(&mut self) {
        // Ignore errors: the node may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn snapshot(dev: &DevCluster, number: u16, to: &str) {
    dev.node("pause", number);
    copy_dir(&dev.path(&format!("node{number}")), &dev.path(to));
    dev.node("resume", number);
}

/// Returns a three-node cluster that was bootstrapped from n1 alone.
fn grown_from_one_node() -> DevCluster {
    let dev = DevCluster::with_nodes(1);
    put(&dev, "old", "tea");
    for name in ["n2", "n3"] {
        dev.ok(&["dev", "add"]);
        dev.change_ring(&["join", name]);
    }
    dev
}

/// Kills all nodes, then wipes and restarts `initial_members`: n1 alone, or n1 and n2 without n3. They form a
/// second cluster and accept a write.
fn bootstrap_again(dev: &DevCluster, initial_members: &[u16]) {
    for number in 1..=3 {
        dev.node("kill", number);
    }
    for &number in initial_members {
        fs::remove_dir_all(data_dir(dev, number)).unwrap();
        fs::remove_file(dev.path(&format!("node{number}/node.joined"))).unwrap();
    }
    if initial_members.contains(&2) {
        let _n1 = ServeProcess::start(dev, "node1/node.toml --bootstrap-without n3");
        dev.node("start", 2);
        wait_until("n1 has stored the new cluster", || {
            dev.run_on(1, &["ring", "show"]).json["epoch"].as_u64() >= Some(2)
        });
    }
    dev.node("start", 1);
    dev.retry(&words("put default new milk"));
    dev.retry(&words("bucket create stray"));
}

fn wait_until_rejoined(dev: &DevCluster, number: u16) {
    wait_until("the node has rejoined", || {
        let response = dev.run_on(number, &words("get default old --r 1")).json;
        response["siblings"][0]["value"] == "tea"
    });
}

#[test]
fn node_that_bootstrapped_second_cluster_stops_and_can_rejoin_with_writes_set_aside() {
    let dev = grown_from_one_node();
    let before = data_dir_id(&dev, "n1");
    bootstrap_again(&dev, &[1]);
    dev.node("start", 2);
    wait_until("n1 stops", || !dev.is_running(1));
    dev.node("start", 3);
    let rejection = dev.run(&words("serve --config quorate-dev/node1/node.toml")).json.to_string();
    assert!(
        rejection.contains("(certificate ") && rejection.contains(&dev.address(2)),
        "{rejection}"
    );

    let _n1 = ServeProcess::start(&dev, &format!("node1/node.toml --join {}", dev.address(3)));
    wait_until_rejoined(&dev, 1);
    wait_until_rebuilt(&dev, "n1", &before);
    assert_eq!(get_value(&dev, "old", "3").as_deref(), Some("tea"));
    assert_eq!(get_value(&dev, "new", "3"), None);
    let buckets = dev.ok(&["bucket", "list"]).json.to_string();
    assert!(!buckets.contains("stray"));
    dev.ok(&["salvage", "n1", "--restore", "--all"]);
    assert_eq!(get_value(&dev, "new", "3").as_deref(), Some("milk"));
}

#[test]
fn keep_cluster_flag_only_warns_about_second_cluster() {
    let dev = grown_from_one_node();
    bootstrap_again(&dev, &[1]);
    dev.node("start", 2);
    wait_until("n1 stops", || !dev.is_running(1));
    for arguments in ["node1/node.toml --keep-cluster", "node1/node.toml"] {
        let _n1 = ServeProcess::start(&dev, arguments);
        wait_until("n1 warns", || {
            dev.run_on(1, &["status"]).json.to_string().contains("second_cluster")
        });
        assert_eq!(dev.run_on(1, &words("get default new")).values(), ["milk"]);
    }
}

#[test]
fn rebootstrapped_node_rejoins_automatically_only_if_recent() {
    let dev = DevCluster::start();
    dev.retry(&words("put default old tea --w 3"));
    dev.wait_until_settled();
    bootstrap_again(&dev, &[1, 2]);
    dev.node("kill", 2);
    fs::write(data_dir(&dev, 2).join("founding.toml"), "at_ms = 0").unwrap();
    dev.node("start", 2);
    dev.node("start", 3);
    wait_until("n2 stops", || !dev.is_running(2));
    assert_eq!(ServeProcess::start(&dev, "node2/node.toml").exit_code(), Some(2));
    wait_until_rejoined(&dev, 1);
    let _n2 = ServeProcess::start(&dev, &format!("node2/node.toml --join {}", dev.address(3)));
    wait_until_rejoined(&dev, 2);
}

#[test]
fn stopping_node_exits_instead_of_restarting_to_rejoin() {
    let dev = DevCluster::start();
    dev.retry(&words("put default old tea --w 3"));
    dev.wait_until_settled();
    dev.set_config(1, "drain_grace", Some("1h"));
    bootstrap_again(&dev, &[1, 2]);
    signal(dev.pid(1).unwrap(), "TERM");
    wait_until("n1 is stopping", || dev.log(1).contains("stopping;"));
    dev.node("start", 3);
    wait_until("n1 stops", || !dev.is_running(1));
    dev.node("start", 1);
    wait_until_rejoined(&dev, 1);
}

#[test]
fn cloned_node_exits_while_original_runs_and_needs_manual_takeover() {
    let dev = DevCluster::start();
    put(&dev, "k", "tea");
    dev.wait_until_settled();
    let before = data_dir_id(&dev, "n1");
    snapshot(&dev, 1, "clone");
    let file = dev.path("clone/node.toml");
    let text = fs::read_to_string(&file).unwrap();
    let text = text.replace(&dev.address(1), &dev.address(4));
    let lines: Vec<_> = text
        .lines()
        .filter(|line| !line.starts_with("redis =") && !line.starts_with("dev_cut_file ="))
        .collect();
    let (cut, clone_cut) = (dev.path("cut"), dev.path("clone/cut"));
    let setting = format!("dev_cut_file = \"{}\"\n", clone_cut.display());
    fs::write(file, setting + &lines.join("\n")).unwrap();
    let clone = || ServeProcess::start(&dev, "clone/node.toml --http 127.0.0.1:0");
    dev.retry(&words("put default all tea --w 3"));

    // The clone reaches only n3, which can observe the original n1 only indirectly, through n2.
    fs::write(&cut, format!("{}\n{}", dev.address(1), dev.address(3))).unwrap();
    fs::write(&clone_cut, format!("{}\n{}", dev.address(4), dev.address(2))).unwrap();
    wait_until("n3 is cut off", || dev.log(3).contains("changed the simulated"));
    let waiting = clone();
    wait_until("n3 defers the clone", || dev.log(3).contains("still seems to be running"));
    fs::remove_file(cut).unwrap();
    fs::remove_file(clone_cut).unwrap();
    assert_eq!(waiting.exit_code(), Some(2));
    assert_eq!(data_dir_id(&dev, "n1"), before);
    assert_eq!(status_row(&dev, "n1")["address"], *dev.address(1));

    // Even with the original down, the clone starts only after an operator deletes `refused-clone`.
    dev.node("kill", 1);
    assert_eq!(clone().exit_code(), Some(2));
    fs::remove_file(dev.path("clone/data/refused-clone")).unwrap();
    let moved = clone();
    assert_eq!(get_value(&dev, "k", "3").as_deref(), Some("tea"));
    drop(moved);
    dev.node("start", 1);
    wait_until_rebuilt(&dev, "n1", &before);
    assert_eq!(get_value(&dev, "k", "3").as_deref(), Some("tea"));
}

/// Follows `node/docs/backup.md`.
#[test]
fn cluster_restores_from_snapshots_taken_seconds_apart() {
    let dev = DevCluster::with_nodes(4);
    let run = |line: &str| dev.ok(&words(line));
    run("bucket create locks --mode strong");
    run("bucket create hits --mode counter");
    run("bucket create followed --feed 1h");
    let follow = || {
        dev.output(&words("feed followed --until-current --cursor-file cursor -- cat"))
            .status
            .code()
    };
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
        dev.sleep_until_copy_is_stale();
        snapshot(&dev, number, &format!("snapshot{number}"));
    }
    run("put followed k lost");
    assert_eq!(follow(), Some(0));
    for number in 1..=4 {
        dev.node("kill", number);
        copy_dir(&dev.path(&format!("snapshot{number}/data")), &data_dir(&dev, number));
    }
    let nodes = [1, 2, 3, 4]
        .map(|n| ServeProcess::start(&dev, &format!("node{n}/node.toml --from-snapshot")));
    dev.retry(&words("repair --wait"));
    dev.retry(&words("verify"));
    run("put locks k after");
    run("increment hits k");
    run("put b4 k after");

    drop(nodes);
    dev.start_nodes().result().unwrap();
    for key in 0..10 {
        assert_eq!(get_value(&dev, &format!("k{key}"), "3").as_deref(), Some("before"));
    }
    assert_eq!(run("get locks k").values(), ["after"]);
    assert_eq!(run("get hits k").values(), ["2"]);
    assert_eq!(run("get b4 k").values(), ["after"]);
    assert_eq!(follow(), Some(6), "the consumer must resync");
    for number in 1..=4 {
        assert_eq!(run(&format!("salvage n{number}")).json["records"], 0);
    }
}

#[test]
fn restored_cluster_rejects_node_that_joined_after_the_snapshots() {
    let dev = DevCluster::start();
    put(&dev, "old", "tea");
    (1..=3).for_each(|number| snapshot(&dev, number, &format!("snapshot{number}")));
    dev.ok(&["dev", "add"]);
    dev.change_ring(&["join", "n4"]);
    (1..=4).for_each(|number| dev.node("kill", number));
    for number in 1..=3 {
        copy_dir(&dev.path(&format!("snapshot{number}/data")), &data_dir(&dev, number));
    }
    let nodes =
        [1, 2, 3].map(|n| ServeProcess::start(&dev, &format!("node{n}/node.toml --from-snapshot")));
    dev.retry(&words("repair --wait"));
    dev.retry(&words("bucket create fresh"));
    dev.retry(&words("put fresh k v"));
    drop(nodes);

    dev.node("start", 4);
    (1..=3).for_each(|number| dev.node("start", number));
    wait_until("a member rejects n4", || dev.log(4).contains("n4 is a member of ring"));
    assert!(!dev.output(&words("ring stage join n4")).status.success());

    dev.node("kill", 4);
    fs::remove_dir_all(data_dir(&dev, 4)).unwrap();
    dev.node("start", 4);
    dev.change_ring(&["join", "n4"]);
    assert_eq!(dev.ok(&words("get fresh k")).values(), ["v"]);
}

#[test]
fn incremental_backup_is_right_after_restore_from_snapshot_without_the_flag() {
    let dev = DevCluster::with_nodes(1);
    let run = |line: &str| dev.ok(&words(line));
    run("bucket create followed --feed 1h");
    run("put followed kept v");
    snapshot(&dev, 1, "snapshot");
    run("put followed added v");
    run("delete followed kept");
    run("backup base");
    dev.node("kill", 1);
    copy_dir(&dev.path("snapshot/data"), &data_dir(&dev, 1));
    // Uptimes are whole seconds.
    std::thread::sleep(std::time::Duration::from_secs(3));
    dev.node("start", 1);
    run("backup next --since base");
    run("restore next --bucket followed --as copy");
    assert_eq!(run("get copy kept").values(), ["v"]);
    assert_eq!(dev.run(&words("get copy added")).json["found"], false);
}
