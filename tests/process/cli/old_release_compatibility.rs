//! Checks that this build reads data written by earlier releases. `old_release_compatibility/make` creates
//! the fixtures.
//!
//! The data directories of 0.5.0 have format 5, and must open in every release. The fixture `unsupported` is
//! older. It has only the backup, and one data directory of each engine.

use std::{
    fs,
    path::Path,
    process::{Child, Command},
};

use quorate_harness::{
    DevCluster, bash, cli_output::export, http::HttpClient, redis::RedisClient, signal, spawn,
    wait_until, words,
};
use serde_json::{Value, json};

const NODES: u16 = 4;

/// Unpacks a fixture into the working directory of a cluster that has not started.
fn unpack(dev: &DevCluster, release: &str) {
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("cli/old_release_compatibility");
    let mut tar = Command::new("tar");
    tar.arg("-xzf").arg(fixtures.join(format!("{release}.tar.gz")));
    assert!(tar.current_dir(&dev.dir).status().unwrap().success());
}

fn read(dev: &DevCluster, name: &str) -> String {
    fs::read_to_string(dev.dir.path().join(name)).unwrap()
}

/// Rewrites one of the fixture's files to use the ports reserved for this test.
fn use_own_ports(dev: &DevCluster, name: &str) {
    let text = fs::read_to_string(dev.path(name)).unwrap();
    let own = |word: &str| {
        let port: u16 = word.strip_prefix("127.0.0.1:")?.parse().ok()?;
        // With shards, `quorate dev` leaves 16 QUIC ports to each node.
        let number = port % 100 / 16 + port % 100 % 16 + 1;
        let address = match port / 100 {
            164 => dev.ports.redis(number),
            174 => dev.ports.quic(number),
            _ => dev.ports.http(number),
        };
        Some(address.to_string())
    };
    let words = text.split('"').map(|word| own(word).unwrap_or_else(|| word.to_owned()));
    fs::write(dev.path(name), words.collect::<Vec<_>>().join("\"")).unwrap();
}

/// Checks that the cluster has the fixture's data, and that the data can still be queried and updated.
fn check_data(dev: &DevCluster) {
    for bucket in words("default chat pages locks hits users redis") {
        let exported = read(dev, &format!("exports/{bucket}"));
        let mut expected: Vec<_> = exported.lines().collect();
        expected.sort_unstable();
        assert_eq!(export(dev, bucket), expected, "{bucket}");
    }
    dev.ok(&words("index wait users by-city"));
    let found = dev.output(&words("find users by-city Oslo")).stdout;
    assert!(String::from_utf8(found).unwrap().contains("anna"));
    assert_eq!(dev.ok(&words("increment locks number")).json["value"], 41);
    dev.ok(&words("increment hits home"));
    assert_eq!(dev.ok(&words("get hits home --r 3")).values(), ["41"]);
    dev.ok(&words(r#"patch users anna {"phones":null}"#));
    let anna = dev.ok(&words("get users anna --r 3"));
    assert_eq!(anna.values(), [r#"{"city":"Oslo","price":1.10}"#]);

    let mut redis = RedisClient::open_ready(dev, 1);
    assert_eq!(redis.call("HGET hash field"), "value");
    assert_eq!(redis.call("LRANGE list 0 -1"), json!(["a", "b"]));
    assert_eq!(redis.call("SMEMBERS set"), json!(["a"]));
    assert_eq!(redis.call("ZSCORE sorted a"), "1.5");
}

/// Unpacks the cluster of a fixture, and makes it ready to start.
fn prepare(release: &str) -> DevCluster {
    let mut dev = DevCluster::unstarted();
    dev.ports = dev.ports.with_room_for_shards();
    unpack(&dev, release);
    // Renew the fixture's certificates, which may have expired.
    let renew =
        |holder: &str| dev.ok(&words(format!("tls renew --ca quorate-dev/ca {holder}").trim()));
    renew("");
    renew("quorate-dev/client");
    use_own_ports(&dev, "client.toml");
    for number in 1..=NODES {
        renew(&format!("quorate-dev/node{number}/tls"));
        use_own_ports(&dev, &format!("node{number}/node.toml"));
    }
    dev
}

fn start(release: &str) -> DevCluster {
    let dev = prepare(release);
    dev.start_nodes().result().unwrap();
    dev.wait_until_settled();
    dev
}

/// Checks the data, hints, contexts and tokens of a fixture's cluster that has just started.
fn check_cluster(dev: &DevCluster) {
    // Check that no repair or rebuild has run, because either could hide a decoding error.
    let nodes = wait_until("all nodes reach each other at their new addresses", || {
        let nodes = dev.ok(&words("cluster status")).json["nodes"].take();
        let is_healthy = |node: &Value| {
            node["state"] == "up" && node["version"] != "" && node["unreachable"] == json!({})
        };
        if nodes.as_array().unwrap().iter().all(is_healthy) { Ok(nodes) } else { Err(nodes) }
    });
    for node in nodes.as_array().unwrap() {
        for count in ["corrupt", "gaps", "quarantined", "repaired"] {
            assert_eq!(node[count], 0, "{node}");
        }
    }
    wait_until("the stored hints are delivered", || {
        // With shards, each has its own series.
        let mut metrics = (1..=NODES).flat_map(|number| HttpClient::new(dev, number).metrics());
        metrics.any(|(series, count)| {
            series.starts_with("quorate_hints_replayed_total{")
                && series.contains(r#"outcome="delivered""#)
                && count > 0.0
        })
    });
    check_data(dev);

    let cart: Value = serde_json::from_str(&read(dev, "cart.json")).unwrap();
    let context = cart["context"].as_str().unwrap();
    dev.ok(&["put", "default", "cart", "both", "--context", context]);
    assert_eq!(dev.ok(&words("get default cart --r 3")).values(), ["both"]);
    check_token(dev);
}

fn check_token(dev: &DevCluster) {
    let shop = HttpClient::new(dev, 1).with_token(read(dev, "shop.token").trim());
    assert_eq!(shop.get("/kv/users/anna", &[]).status, 200);
    assert_eq!(shop.get("/kv/default/cart", &[]).status, 403);
}

quorate_harness::on_each_engine!(unsupported_data_directory_is_rejected_unchanged);
fn unsupported_data_directory_is_rejected_unchanged(engine: &str) {
    let dev = prepare(&format!("0.5.0-{engine}"));
    unpack(&dev, "unsupported");
    fs::remove_dir_all(dev.path("node1/data")).unwrap();
    fs::rename(dev.path(engine), dev.path("node1/data")).unwrap();
    super::engines::assert_start_fails(&dev, "Run 0.5.0 on every node");
}

fn check_backup(release: &str) {
    let dev = DevCluster::unstarted();
    unpack(&dev, release);
    fs::remove_dir_all(dev.path("")).unwrap();
    dev.start_nodes().result().unwrap();
    dev.ok(&words("restore backup --merge"));
    check_data(&dev);
}

#[test]
#[ignore = "second tier"]
fn backup_from_unsupported_release_restores_into_new_cluster() {
    check_backup("unsupported");
}

/// Starts n1 to n3, and returns their `dev node start` commands once the nodes wait only for n4.
fn start_all_but_n4(dev: &DevCluster) -> [Child; 3] {
    let starts =
        ["1", "2", "3"].map(|at| spawn(&mut dev.text_command(&["dev", "node", "start", at])));
    for number in 1..NODES {
        wait_until("the node waits for n4", || {
            let log = fs::read_to_string(dev.path(&format!("node{number}/node.log")));
            log.is_ok_and(|log| log.contains("It is waiting for n4 (not heard from)."))
        });
    }
    starts
}

fn wait_until_finalized(dev: &DevCluster) {
    wait_until("the cluster finalizes the upgrade by itself", || {
        dev.run(&words("cluster status")).json["upgrade"] == "finalized"
    });
}

quorate_harness::on_each_engine!(cluster_from_0_5_0_changes_nothing_until_all_members_run);
fn cluster_from_0_5_0_changes_nothing_until_all_members_run(engine: &str) {
    let dev = prepare(&format!("0.5.0-{engine}"));
    let list = "find quorate-dev/node*/data -printf '%p %s %T@\\n' | sort";
    let files = || String::from_utf8(bash(dev.dir.path(), list).output().unwrap().stdout).unwrap();
    let before = files();
    assert!(before.contains("FORMAT"), "{before}");
    let starts = start_all_but_n4(&dev);
    assert_eq!(files(), before);

    dev.node("start", 4);
    assert!(starts.into_iter().all(|mut start| start.wait().unwrap().success()));
    wait_until_finalized(&dev);
    dev.wait_until_settled();
    check_cluster(&dev);
    assert_eq!(dev.engine(1), engine);
}

#[test]
#[ignore = "second tier"]
fn cluster_from_0_5_0_continues_without_lost_member_if_one_node_is_told_to() {
    let dev = prepare("0.5.0-fjall");
    let starts = start_all_but_n4(&dev);
    fs::write(dev.path("node2/data/engine/FINALIZE"), "").unwrap();
    assert!(starts.into_iter().all(|mut start| start.wait().unwrap().success()));
    wait_until_finalized(&dev);
    dev.change_ring(&words("remove n4 --dead"));
    check_data(&dev);
}

quorate_harness::on_each_engine!(
    #[ignore = "second tier"]
    ring_change_of_earlier_release_completes
);
fn ring_change_of_earlier_release_completes(engine: &str) {
    for (release, upgrade) in [("0.5.0", "finalized"), ("0.6.0", "ready")] {
        let dev = start(&format!("{release}-{engine}-moving"));
        dev.ok(&words("ring wait --timeout 4m"));
        wait_until("the status shows the upgrade", || {
            dev.ok(&words("cluster status")).json["upgrade"] == upgrade
        });
        check_cluster(&dev);
        let found = dev.output(&words("find users by-city Tromso")).stdout;
        let found = String::from_utf8(found).unwrap();
        assert!(found.contains("long") && found.contains("large"), "{release}");
    }
}

#[test]
#[ignore = "second tier"]
fn backup_from_0_5_0_restores_into_new_cluster() {
    check_backup("0.5.0-rocksdb"); // a backup does not depend on the engine
}

quorate_harness::on_each_engine!(cluster_from_0_6_0_starts);
fn cluster_from_0_6_0_starts(engine: &str) {
    let dev = start(&format!("0.6.0-{engine}"));
    check_cluster(&dev);
    assert_eq!(dev.engine(1), engine);
}

#[test]
fn weak_keys_are_named_until_a_rotation_has_replaced_them() {
    let dev = prepare("0.6.0-fjall");
    let nodes = (1..=NODES).map(|number| format!(" quorate-dev/node{number}/tls"));
    let dirs = format!("--ca quorate-dev/ca quorate-dev/client{}", nodes.collect::<String>());
    let renew =
        || String::from_utf8(dev.output(&words(&format!("tls renew {dirs}"))).stderr).unwrap();
    let status = || dev.ok(&words("cluster status")).json.to_string();
    let token = || {
        let issued = dev.ok(&words("tls token --ca quorate-dev/ca --role admin"));
        issued.json["token"].as_str().unwrap().to_owned()
    };
    let advice = renew();
    for part in ["P-256 key of the CA", "P-256 key of quorate-dev/client", "rotate trust --tokens"]
    {
        assert!(advice.contains(part), "{advice}");
    }

    dev.start_nodes().result().unwrap();
    dev.wait_until_settled();
    wait_until("the status names the keys", || status().contains("P-256 key of n4"));
    assert!(!status().contains("Ed25519"), "nodes of 0.6.0 know no other tokens");
    wait_until("the upgrade is finalized", || dev.run(&words("cluster finalize --yes")).result());
    wait_until("the status names the key for tokens", || status().contains("Ed25519"));

    let old_token = token();
    let http_status =
        |token| HttpClient::new(&dev, 1).with_token(token).get("/v1/buckets", &[]).status;
    let rotate = |step: &str| {
        dev.ok(&words(&format!("tls rotate {step} {dirs}")));
        for number in 1..=NODES {
            let reloads = || dev.log(number).matches("were reloaded").count();
            let before = reloads();
            signal(dev.pid(number).unwrap(), "HUP");
            wait_until("the node has reloaded", || reloads() > before);
        }
    };
    rotate("trust --tokens");
    let new_token = token();
    rotate("sign");
    assert_eq!([http_status(&old_token), http_status(&new_token)], [200, 200]);
    rotate("retire");
    assert_eq!([http_status(&old_token), http_status(&new_token)], [401, 200]);
    assert_eq!(renew(), "");
    wait_until("the status names no key", || !status().contains("weak_key"));
}

/// The fixture's nodes all start at new addresses. The first seed of n1 is n2, and that of n2 is n1.
#[test]
#[ignore = "second tier"]
fn moved_nodes_that_have_found_each_other_still_look_for_the_rest() {
    let dev = prepare("0.6.0-fjall");
    dev.node("start", 3);
    dev.node("start", 4);
    wait_until("n3 and n4 connect to each other", || {
        dev.log(3).contains(r#"connected peer="n4""#)
            && dev.log(4).contains(r#"connected peer="n3""#)
    });
    dev.start_nodes().result().unwrap();
    dev.wait_until_settled();
}

#[test]
#[ignore = "second tier"]
fn backup_from_0_6_0_restores_into_new_cluster() {
    check_backup("0.6.0-rocksdb");
}
