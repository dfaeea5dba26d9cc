//! `quorate dev cut` and `heal`.

use quorate_harness::DevCluster;
use serde_json::json;

/// Checks that a write through this node cannot reach its quorum.
fn assert_isolated(dev: &DevCluster, number: u16) {
    let put = ["put", "default", "probe", "v", "--timeout", "2s"];
    let put = dev.run_on(number, &put);
    assert!(matches!(put.exit, 4 | 5), "{}", put.json);
}

#[test]
#[ignore = "second tier"]
fn dev_cut_separates_nodes_but_not_clients_and_survives_restart() {
    let dev = DevCluster::start();
    let cut = dev.ok(&["dev", "cut", "n3"]);
    assert_eq!(cut.json["sides"], json!([["n1", "n2"], ["n3"]]));
    let near = ["put", "default", "k", "near"];
    assert_eq!(dev.run_on(1, &near).exit, 0);
    let far = ["put", "default", "k", "far", "--w", "1"];
    assert_eq!(dev.run_on(3, &far).json["durable_on"], json!(["n3"]));
    assert_isolated(&dev, 3);

    dev.node("kill", 3);
    dev.node("start", 3);
    assert_isolated(&dev, 3);
    let get = ["get", "default", "k"];
    assert_eq!(dev.run_on(2, &get).values(), ["near"]);

    assert_eq!(dev.ok(&["dev", "heal"]).json["sides"], json!([["n1", "n2", "n3"]]));
    dev.ok(&["repair", "--wait"]);
    for number in 1..=3 {
        assert_eq!(dev.run_on(number, &get).values(), ["far", "near"]);
    }
}

#[test]
fn dev_cuts_accumulate_and_new_node_joins_largest_side() {
    let dev = DevCluster::start();
    dev.fails(2, "invalid_argument", &["dev", "cut", "n1,n2,n3"]);
    dev.fails(2, "invalid_argument", &["dev", "cut", "n4"]);
    dev.ok(&["dev", "cut", "n3"]);
    dev.ok(&["dev", "add"]);
    let cut = dev.ok(&["dev", "cut", "n1"]);
    assert_eq!(cut.json["sides"], json!([["n2", "n4"], ["n1"], ["n3"]]));
    assert_isolated(&dev, 1);
}

#[test]
#[ignore = "second tier"]
fn dev_cut_separates_all_shards_of_a_node() {
    let dev = DevCluster::with_options(2, &["--shards", "2"]);
    let keys = ["a", "b", "c", "d", "e", "f", "g", "h"];
    for key in keys {
        dev.ok(&["put", "default", key, "v"]);
    }
    dev.ok(&["dev", "cut", "n2"]);
    for key in keys {
        let put = dev.run(&["put", "default", key, "v", "--timeout", "1s"]);
        assert!(matches!(put.exit, 4 | 5), "{key}: {}", put.json);
    }
}

#[test]
fn dev_cut_requires_loopback_address_and_cut_file() {
    let dev = DevCluster::start();
    dev.node("stop", 1);
    let listen = format!("0.0.0.0:{}", dev.ports.quic(1).port());
    let config = "quorate-dev/node1/node.toml";
    let serve = ["serve", "--config", config, "--listen", &listen];
    let rejected = dev.fails(2, "invalid_argument", &serve);
    assert!(rejected.json.to_string().contains("dev_cut_file"));

    // A node without `dev_cut_file` would ignore the simulated partition, so `dev cut` must fail.
    let file = dev.path("node1/node.toml");
    let text = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, text.replace("dev_cut_file", "# dev_cut_file")).unwrap();
    dev.fails(2, "invalid_argument", &["dev", "cut", "n3"]);
}
