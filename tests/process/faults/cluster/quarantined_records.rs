//! The quarantined records of a restored data directory, as an operator sees them.

use std::fs;

use quorate_harness::{DevCluster, cli_output::export, copy_dir, spawn, wait_until, words};
use serde_json::{Value, json};

use super::data_directories::{
    data_dir, data_dir_id, get_value, put, status_row, wait_until_rebuilt,
};

/// Returns the quarantined values of a key on n2, each with its state.
fn quarantined(dev: &DevCluster, key: &str) -> Vec<(String, String)> {
    let response = dev.run(&["salvage", "n2", "default", key]).json;
    let listed = response["listed"].as_array().cloned().unwrap_or_default();
    let versions = listed.iter().filter_map(|row| row["versions"].as_array());
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let versions = versions.flatten();
    versions.map(|version| (text(&version["value"]), text(&version["state"]))).collect()
}

#[test]
fn records_of_rolled_back_data_dir_are_set_aside_for_salvage_command() {
    let dev = DevCluster::start();
    for key in ["k", "l", "m"] {
        put(&dev, key, "first");
    }
    dev.wait_until_settled();
    let saved = dev.path("saved");
    copy_dir(&data_dir(&dev, 2), &saved);
    for key in ["k", "l"] {
        let seen = dev.run(&["get", "default", key]).json;
        let context = seen["context"].as_str().expect("a key has a context");
        let put = ["put", "default", key, "second", "--context", context];
        dev.ok(&put);
    }
    dev.sleep_until_copy_is_stale();
    let before = data_dir_id(&dev, "n2");
    dev.node("kill", 2);
    copy_dir(&saved, &data_dir(&dev, 2));
    dev.node("start", 2);
    wait_until_rebuilt(&dev, "n2", &before);
    dev.ok(&["cluster", "wait-converged"]);
    // The count omits quarantined versions that other replicas still have, because they need no decision from
    // the operator.
    wait_until("the status counts the quarantined records", || {
        status_row(&dev, "n2")["quarantined"] == 2
    });
    assert!(dev.ok(&words(&dev.status_advice("quarantine"))).json["records"].as_u64() >= Some(2));
    let replaced = ("first".to_owned(), "replaced".to_owned());
    assert_eq!(quarantined(&dev, "k"), std::slice::from_ref(&replaced));
    assert_eq!(quarantined(&dev, "m"), []);
    assert_eq!(get_value(&dev, "k", "3").as_deref(), Some("second"));

    // `--restore --all` restores only versions that no other node knows.
    let all = dev.run(&["salvage", "n2", "--restore", "--all"]).json;
    assert_eq!((&all["held"], &all["replaced"]), (&0.into(), &2.into()));
    assert_eq!((&all["restored"], &all["discarded"]), (&0.into(), &0.into()));
    let one = dev.run(&["salvage", "n2", "default", "k", "--restore"]).json;
    assert_eq!((&one["restored"], &one["discarded"]), (&1.into(), &1.into()));
    let both = dev.run(&["get", "default", "k"]).json;
    assert_eq!(both["siblings"].as_array().map(Vec::len), Some(2), "{both}");
    let rest = dev.run(&["salvage", "n2", "--discard", "--all"]).json;
    assert_eq!(rest["discarded"], 1, "{rest}");
    assert_eq!(dev.run(&["salvage", "n2"]).json["records"], 0);
    assert_eq!(get_value(&dev, "l", "3").as_deref(), Some("second"));

    assert_eq!(dev.run(&words("salvage n2 default k --restore")).exit, 3);
    assert_eq!(dev.run(&["salvage", "n9"]).exit, 2);
    assert_eq!(dev.run(&["salvage", "n2", "default"]).exit, 2);
    assert_eq!(dev.run(&["salvage", "n2", "--restore"]).exit, 2);
    assert_eq!(dev.run(&["salvage", "n2", "--all"]).exit, 2);
    dev.node("kill", 2);
    wait_until("it is seen to be down", || status_row(&dev, "n2")["state"] == "down");
    assert_eq!(dev.run(&["salvage", "n2", "--timeout", "1s"]).exit, 5);
    dev.node("start", 2);
}

#[test]
fn salvage_command_restores_writes_that_no_other_replica_has() {
    let dev = DevCluster::start();
    put(&dev, "known", "to all");
    dev.ok(&words("bucket create users --mode document"));
    dev.ok(&words(r#"put users old {"a":1} --w 3"#));
    dev.wait_until_settled();
    dev.node("kill", 1);
    dev.node("kill", 3);
    dev.retry(&["put", "default", "alone", "precious", "--w", "1"]);
    dev.retry(&words(r#"patch users old {"a":2,"b":2} --w 1"#));
    dev.retry(&words(r#"patch users new {"c":3} --w 1 --ttl 1h"#));
    quarantine_unreplicated_writes(&dev);
    wait_until("the status counts the quarantined records", || {
        status_row(&dev, "n2")["quarantined"] == 3
    });
    let missing = ("precious".to_owned(), "missing".to_owned());
    assert_eq!(quarantined(&dev, "alone"), [missing]);
    let all = dev.run(&["salvage", "n2", "--restore", "--all"]).json;
    assert_eq!(all["restored"], 2, "{all}");
    let new = dev.ok(&words("get users new"));
    assert_eq!(new.values(), [r#"{"c":3}"#]);
    assert!(new.json["siblings"][0]["expires_at"].is_string());
    let left = dev.ok(&words("salvage n2")).json;
    assert_eq!(left["listed"][0]["versions"][0]["state"], "differs");
    dev.ok(&words("salvage n2 users old --restore"));
    let old = dev.ok(&words("get users old"));
    assert_eq!(old.values(), [r#"{"a":1,"b":2}"#]);
    assert_eq!(old.json["conflicts"], json!({ "/a": [2] }));
    assert_eq!(get_value(&dev, "alone", "3").as_deref(), Some("precious"));
    assert_eq!(get_value(&dev, "known", "3").as_deref(), Some("to all"));
}

/// Quarantines the writes that n2 has accepted while the other nodes are down, such as the key `alone`.
fn quarantine_unreplicated_writes(dev: &DevCluster) {
    let before = data_dir_id(dev, "n2");
    dev.node("kill", 2);
    let saved = dev.path("saved");
    copy_dir(&data_dir(dev, 2), &saved);
    // Wipe n2 before the others start, or they would receive the key from it.
    fs::remove_dir_all(data_dir(dev, 2)).expect("it was there");
    for node in [1, 3, 2] {
        dev.node("start", node);
    }
    wait_until_rebuilt(dev, "n2", &before);
    dev.ok(&["cluster", "wait-converged"]);
    assert_eq!(get_value(dev, "alone", "3"), None);
    let before = data_dir_id(dev, "n2");
    dev.node("kill", 2);
    copy_dir(&saved, &data_dir(dev, 2));
    dev.node("start", 2);
    wait_until_rebuilt(dev, "n2", &before);
    assert_eq!(get_value(dev, "alone", "3"), None);
}

#[test]
fn rerun_of_killed_salvage_neither_duplicates_nor_undeletes() {
    let dev = DevCluster::start();
    put(&dev, "known", "to all");
    dev.wait_until_settled();
    dev.node("kill", 1);
    dev.node("kill", 3);
    for key in 0..40 {
        dev.retry(&words(&format!("put default k{key} precious --w 1")));
    }
    quarantine_unreplicated_writes(&dev);
    wait_until("the status counts the quarantined records", || {
        status_row(&dev, "n2")["quarantined"] == 40
    });
    let first = dev.ok(&words("salvage n2 --limit 1")).json;
    let first = first["listed"][0]["key"].as_str().expect("a key");
    let salvage = words("salvage n2 --restore --all");
    let mut killed = spawn(&mut dev.command(&salvage));
    wait_until("a key is restored", || get_value(&dev, first, "3").is_some());
    killed.kill().expect("it is a child");
    killed.wait().expect("it is a child");
    dev.ok(&["delete", "default", first]);
    let repeated = dev.ok(&salvage).json;
    assert_eq!(get_value(&dev, first, "3"), None);
    let all = export(&dev, "default");
    assert_eq!((all.len(), all.concat().matches("precious").count()), (40, 39));
    // The deleted value stays in quarantine, unless the killed command had already discarded it.
    assert!(repeated["replaced"].as_u64() <= Some(1), "{repeated}");
    assert_eq!(dev.ok(&words("salvage n2")).json["records"], repeated["replaced"]);
}
