//! Data directories that are lost, restored or copied, with real files.

use std::{path::PathBuf, process::Command};

use quorate_harness::{DevCluster, copy_dir, http::HttpClient, run_in, wait_until};
use serde_json::Value;

/// Reads a key from `r` replicas. Retries, because a node that was just rebuilt may not count towards the
/// quorum yet.
pub(super) fn get_value(dev: &DevCluster, key: &str, r: &str) -> Option<String> {
    let response = wait_until(&format!("{r} replicas respond for {key}"), || {
        let response = dev.run(&["get", "default", key, "--r", r]).json;
        if response["error"].is_null() { Ok(response) } else { Err(response) }
    });
    response["siblings"][0]["value"].as_str().map(str::to_owned)
}

pub(super) fn put(dev: &DevCluster, key: &str, value: &str) -> Value {
    dev.ok(&["put", "default", key, value]).json
}

/// Returns the row of a node in `cluster status`.
pub(super) fn status_row(dev: &DevCluster, name: &str) -> Value {
    let status = dev.run(&["cluster", "status"]).json;
    let rows = status["nodes"].as_array().cloned().unwrap_or_default();
    rows.into_iter().find(|row| row["name"] == name).unwrap_or_default()
}

pub(super) fn wait_until_rebuilt(dev: &DevCluster, name: &str, before: &str) {
    wait_until("the node is rebuilt", || {
        let row = status_row(dev, name);
        row["rebuilding"] == false && row["id"].as_str().is_some_and(|id| id != before)
    });
}

pub(super) fn data_dir_id(dev: &DevCluster, name: &str) -> String {
    let row = status_row(dev, name);
    row["id"].as_str().expect("every node has an id").to_owned()
}

pub(super) fn data_dir(dev: &DevCluster, number: u16) -> PathBuf {
    dev.path(&format!("node{number}/data"))
}

#[test]
fn rebuilding_node_is_not_ready_for_load_balancers() {
    let dev = DevCluster::with_nodes(5);
    dev.wait_until_settled();
    // The rebuild needs every other replica, so it lasts until n3 returns.
    dev.node("kill", 3);
    dev.node("kill", 2);
    std::fs::remove_dir_all(data_dir(&dev, 2)).expect("it was there");
    dev.node("start", 2);
    let http = HttpClient::new(&dev, 2);
    let status = |path| http.get(path, &[]).status;
    wait_until("n2 is rebuilding", || {
        status_row(&dev, "n2")["rebuilding"] == true && status("/health/ready") == 200
    });
    assert_eq!(status("/health/ready?admitted"), 503);
    dev.node("start", 3);
    wait_until("n2 is ready", || status("/health/ready?admitted") == 200);
}

#[test]
fn wiped_node_is_rebuilt_without_stale_reads() {
    let dev = DevCluster::start();
    dev.wait_until_settled();
    for number in 0..50 {
        put(&dev, &format!("k{number}"), "before");
    }
    let before = data_dir_id(&dev, "n2");
    dev.node("kill", 2);
    std::fs::remove_dir_all(data_dir(&dev, 2)).expect("it was there");
    dev.node("start", 2);
    for number in 0..50 {
        let key = format!("k{number}");
        assert_eq!(get_value(&dev, &key, "2").as_deref(), Some("before"), "{key}");
    }
    wait_until_rebuilt(&dev, "n2", &before);
    dev.ok(&["cluster", "wait-converged"]);
    // n2 counts for read quorums again: with n3 down, every read needs it.
    dev.node("kill", 3);
    for number in 0..50 {
        let key = format!("k{number}");
        assert_eq!(get_value(&dev, &key, "2").as_deref(), Some("before"), "{key}");
    }
    // n2 also votes on ring changes again: with n3 down, the majority needs it.
    dev.ok(&["ring", "stage", "weight", "n1", "2"]);
    dev.commit_ring().result().unwrap();
    dev.node("start", 3);
    wait_until("the change is over", || dev.run(&["ring", "show"]).json["state"] == "stable");
    dev.ok(&["cluster", "wait-converged"]);
}

#[test]
fn rolled_back_data_dir_gets_new_id_without_data_loss() {
    let dev = DevCluster::start();
    let first = put(&dev, "k", "first");
    dev.wait_until_settled();
    let saved = dev.path("saved");
    copy_dir(&data_dir(&dev, 2), &saved);
    let mut dots = vec![first["siblings"].clone()];
    for number in 0..20 {
        dots.push(put(&dev, &format!("later{number}"), "kept")["siblings"].clone());
    }
    dev.sleep_until_copy_is_stale();
    let before = data_dir_id(&dev, "n2");
    dev.node("kill", 2);
    copy_dir(&saved, &data_dir(&dev, 2));
    dev.node("start", 2);
    for number in 0..20 {
        let key = format!("later{number}");
        assert_eq!(get_value(&dev, &key, "2").as_deref(), Some("kept"), "{key}");
    }
    wait_until_rebuilt(&dev, "n2", &before);
    for number in 0..20 {
        let key = format!("later{number}");
        assert_eq!(get_value(&dev, &key, "3").as_deref(), Some("kept"), "{key}");
        dots.push(put(&dev, &format!("more{number}"), "new")["siblings"].clone());
    }
    let mut names: Vec<String> = dots.iter().map(|dot| dot[0]["dot"].to_string()).collect();
    let all = names.len();
    names.sort();
    names.dedup();
    assert_eq!(names.len(), all, "no dot is reused");
    assert_eq!(get_value(&dev, "k", "3").as_deref(), Some("first"));
    dev.ok(&["cluster", "wait-converged"]);
}

#[test]
fn data_dir_of_other_member_is_rejected_unchanged() {
    let dev = DevCluster::start();
    put(&dev, "k", "one");
    dev.wait_until_settled();
    let before = data_dir_id(&dev, "n3");
    dev.node("stop", 2);
    dev.node("stop", 3);
    let (config, foreign) = (dev.path("node2/node.toml"), data_dir(&dev, 3));
    let assert_rejected = || {
        let (config, dir) = (config.to_str().unwrap(), foreign.to_str().unwrap());
        let result = run_in(dev.dir.path(), &["serve", "--config", config, "--data-dir", dir]);
        let message = result.json["error"]["message"].as_str().unwrap_or_default();
        assert_eq!(result.exit, 2, "{}", result.json);
        assert!(message.contains("of node n3, but the configuration is for node n2"), "{message}");
    };
    let saved = dev.path("saved");
    copy_dir(&foreign, &saved);
    assert_rejected();
    let compared = Command::new("diff").arg("-rq").args([&saved, &foreign]).status();
    assert!(compared.unwrap().success(), "no file has changed");
    // Without the copy of its metadata, only the open store reveals the owner.
    std::fs::remove_file(foreign.join("engine.meta")).unwrap();
    assert_rejected();
    dev.node("start", 2);
    dev.node("start", 3);
    assert_eq!(get_value(&dev, "k", "3").as_deref(), Some("one"));
    dev.wait_until_settled();
    assert_eq!(data_dir_id(&dev, "n3"), before);
}

#[test]
fn swapped_engine_folders_work_after_they_are_swapped_back() {
    let dev = DevCluster::start();
    put(&dev, "k", "one");
    dev.wait_until_settled();
    let before = ["n2", "n3"].map(|name| data_dir_id(&dev, name));
    dev.node("stop", 2);
    // Let the engines' commit numbers differ, so that one of them seems to have lost writes.
    dev.retry(&["put", "default", "other", "two"]);
    dev.node("stop", 3);
    let [second, third] = [2, 3].map(|number| data_dir(&dev, number).join("engine"));
    let swap = || {
        let aside = dev.path("aside");
        for (from, to) in [(&second, &aside), (&third, &second), (&aside, &third)] {
            std::fs::rename(from, to).unwrap();
        }
    };
    swap();
    for (number, owner) in [(2, "n3"), (3, "n2")] {
        let config = dev.path(&format!("node{number}/node.toml"));
        let result = run_in(dev.dir.path(), &["serve", "--config", config.to_str().unwrap()]);
        let message = result.json["error"]["message"].as_str().unwrap_or_default();
        assert!(message.contains(&format!("directory of node {owner}")), "{}", result.json);
    }
    swap();
    dev.node("start", 2);
    dev.node("start", 3);
    assert_eq!(get_value(&dev, "k", "3").as_deref(), Some("one"));
    dev.wait_until_settled();
    assert_eq!(["n2", "n3"].map(|name| data_dir_id(&dev, name)), before);
}
