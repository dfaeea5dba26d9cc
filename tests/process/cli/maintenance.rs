//! The maintenance commands `verify`, `scrub`, `drain` and `cluster check`.

use quorate_harness::DevCluster;

fn draining_flags(dev: &DevCluster) -> Vec<bool> {
    let status = dev.ok(&["cluster", "status"]);
    let nodes = status.json["nodes"].as_array().expect("nodes").iter();
    let flags = nodes.map(|node| node["draining"].as_bool().expect("a flag"));
    flags.collect()
}

#[test]
#[ignore = "second tier"]
fn verify_scrub_drain_and_check_succeed_on_healthy_cluster() {
    let dev = DevCluster::start();
    for key in ["a", "b", "c"] {
        dev.ok(&["put", "default", key, "v", "--w", "3"]);
    }
    let verified = dev.ok(&["verify"]).json;
    assert_eq!((&verified["ok"], &verified["records"]), (&true.into(), &9.into()));
    let scrubbed = dev.ok(&["scrub", "--wait"]).json;
    let nodes = scrubbed["nodes"].as_array().expect("nodes");
    assert_eq!(nodes.len(), 3);
    let whole = |node: &serde_json::Value| node["done"] == true && node["records"] == 3;
    assert!(nodes.iter().all(whole), "{scrubbed}");

    assert_eq!(dev.ok(&["cluster", "check", "--down", "n2"]).json["ok"], true);
    let both = dev.fails(6, "conflict", &["cluster", "check", "--down", "n2,n3"]);
    let bucket = &both.json["error"]["buckets"][0];
    assert_eq!((&bucket["reads"], &bucket["sloppy"]), (&false.into(), &true.into()));

    dev.ok(&["drain", "n2"]);
    assert_eq!(draining_flags(&dev), [false, true, false]);
    for number in 0..20 {
        let key = format!("k{number}");
        dev.ok(&["put", "default", &key, "v"]);
        dev.ok(&["get", "default", &key]);
    }
    dev.ok(&["drain", "n2", "--undo"]);
    assert_eq!(draining_flags(&dev), [false, false, false]);

    let staged = dev.ok(&["ring", "stage", "zone", "n3", "b"]).json;
    assert_eq!(staged["staged"], serde_json::json!(["zone n3 b"]));
    let plan = dev.ok(&["ring", "plan"]).json;
    assert_eq!(plan["moves"], serde_json::json!([]), "three nodes hold everything");
    dev.ok(&["ring", "unstage"]);
}
