//! Checks that commands report only what they have done, and that their advice works.

use quorate_harness::{CliResult, DevCluster, http::metrics, wait_until, words};

/// Returns the text output of a command.
fn stdout_of(dev: &DevCluster, args: &[&str]) -> String {
    String::from_utf8(dev.text_command(args).output().unwrap().stdout).unwrap()
}

/// Kills a node, and waits until n1 sees it as down.
fn kill_and_wait(dev: &DevCluster, number: u16) {
    dev.node("kill", number);
    wait_until("n1 sees the node as down", || {
        let status = dev.run_on(1, &["cluster", "status"]).json;
        status["nodes"][usize::from(number) - 1]["state"] == "down"
    });
}

/// Returns the text output of a command through n1, the node that `kill_and_wait` has waited for.
fn stdout_via_n1(dev: &DevCluster, args: &[&str]) -> String {
    stdout_of(dev, &[args, &["--pin", "--node", &dev.address(1)]].concat())
}

fn commit(dev: &DevCluster) -> String {
    let plan = dev.ok(&["ring", "plan"]).json;
    stdout_via_n1(dev, &["ring", "commit", plan["digest"].as_str().unwrap()])
}

fn transferred_bytes(dev: &DevCluster, number: u16) -> u64 {
    let metrics = metrics(dev, number);
    let mut lines = metrics.lines();
    let line = lines.find(|line| line.starts_with("quorate_transfer_bytes_total"));
    line.unwrap().rsplit(' ').next().unwrap().parse().unwrap()
}

#[test]
fn blocked_ring_change_names_dead_node_and_advice_unblocks_it() {
    let dev = DevCluster::start();
    dev.ok(&["put", "default", "k", "v", "--w", "3"]);
    dev.ok(&["dev", "add"]);
    kill_and_wait(&dev, 3);
    assert!(stdout_via_n1(&dev, &["verify"]).contains("not all nodes were checked"));
    assert!(stdout_via_n1(&dev, &["hints"]).contains("on the nodes that responded"));

    dev.ok(&["ring", "stage", "replace", "n3", "n4"]);
    assert!(commit(&dev).contains("nodes that are down: n3. "));
    let n1 = dev.address(1);
    let wait = ["ring", "wait", "--timeout", "2s", "--pin", "--node", &n1];
    let late = dev.fails(4, "unknown_outcome", &wait).json.to_string();
    assert!(late.contains("down: n3. ") && !late.contains("n2"), "{late}");

    let advice = late.split("quorate ").nth(1).unwrap().trim_end_matches(", then ");
    for stage in [advice, "ring stage join n4"] {
        dev.ok(&words(stage));
        commit(&dev);
        dev.ok(&["ring", "wait"]);
    }
    assert_eq!(dev.ok(&["get", "default", "k", "--r", "3"]).values(), ["v"]);
    assert!(transferred_bytes(&dev, 4) > 0, "transfers before the first scrape are counted");
}

fn follow_status_advice(dev: &DevCluster, kind: &str) -> CliResult {
    dev.ok(&words(&dev.status_advice(kind)))
}

#[test]
fn commands_that_status_recommends_work_as_printed() {
    let dev = DevCluster::start();
    dev.ok(&["drain", "n2"]);
    follow_status_advice(&dev, "draining");

    dev.ok(&["dev", "cut", "n1"]);
    let other_side = follow_status_advice(&dev, "no_majority").json;
    assert_eq!(other_side["cluster"]["seen_by"], "n2");
    dev.ok(&["dev", "heal"]);

    dev.ok(&["dev", "add"]);
    follow_status_advice(&dev, "join_requested");
    kill_and_wait(&dev, 4);
    let plan = stdout_via_n1(&dev, &["ring", "plan"]);
    assert!(plan.contains(": quorate ring stage remove n4 --dead\n"), "{plan}");
    follow_status_advice(&dev, "non_member_down");
    assert_eq!(dev.run_on(2, &["ring", "unstage"]).json["discarded"], serde_json::json!([]));

    kill_and_wait(&dev, 3);
    follow_status_advice(&dev, "node_down");
    commit(&dev);
    dev.ok(&["ring", "wait"]);
    let status = stdout_via_n1(&dev, &["cluster", "status"]);
    assert!(!status.contains("n3") && !status.contains("n4"), "{status}");
}

#[test]
fn forced_ring_plan_advises_stopping_other_nodes() {
    let dev = DevCluster::start();
    kill_and_wait(&dev, 2);
    kill_and_wait(&dev, 3);
    let status = stdout_via_n1(&dev, &["cluster", "status"]);
    assert!(status.contains("as seen by n1") && !status.contains("--dead"), "{status}");
    for node in ["n2", "n3"] {
        stdout_via_n1(&dev, &["ring", "stage", "remove", node, "--dead"]);
    }
    let plan = stdout_via_n1(&dev, &["ring", "plan"]);
    assert!(plan.contains("Stop n2, n3 first"), "{plan}");
}

#[test]
fn ring_wait_ignores_stopped_former_member() {
    let dev = DevCluster::start();
    dev.ok(&["ring", "stage", "leave", "n3"]);
    commit(&dev);
    let n1 = dev.address(1);
    let wait = ["ring", "wait", "--timeout", "60s", "--pin", "--node", &n1];
    dev.ok(&wait);
    dev.node("stop", 3);
    dev.ok(&["bucket", "create", "later"]);
    dev.ok(&wait);
}
