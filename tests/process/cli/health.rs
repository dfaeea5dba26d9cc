//! How a node's health conditions appear in commands, health checks and the log.

use std::fs;

use quorate_harness::{
    DevCluster,
    http::HttpClient,
    redis::{RedisClient, has_prefix},
    signal, wait_until, words,
};

/// Waits until a command through n1 prints `text`, as output or as an error.
fn wait_for_output(dev: &DevCluster, line: &str, text: &str) {
    let line = format!("{line} --pin --node {}", dev.address(1));
    wait_until(text, || {
        let output = dev.text_command(&words(&line)).output().unwrap();
        let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        printed.contains(text).then_some(()).ok_or(printed)
    });
}

/// Waits until a node has logged `condition`, and its health check and `PING` agree with `is_ready`.
fn wait_for_condition(dev: &DevCluster, number: u16, condition: &str, is_ready: bool) {
    wait_until(condition, || dev.log(number).contains(&format!("condition=\"{condition}\"")));
    let (status, reply) =
        if is_ready { (200, "+PONG") } else { (503, "-CLUSTERDOWN use another node") };
    wait_until("the health check agrees", || {
        HttpClient::new(dev, number).get("/health/ready", &[]).status == status
    });
    wait_until(reply, || {
        RedisClient::open(dev, number).try_call("PING").is_some_and(|got| has_prefix(&got, reply))
    });
}

#[test]
#[ignore = "second tier"]
fn full_disk_and_removed_members_appear_in_status_and_health() {
    let dev = DevCluster::with_nodes(4);
    dev.node("stop", 2);
    let config = dev.path("node2/node.toml");
    let text = fs::read_to_string(&config).unwrap();
    fs::write(&config, format!("disk_free_min = \"1000PiB\"\n{text}")).unwrap();
    dev.node("start", 2);
    wait_for_condition(&dev, 2, "disk_full", true);
    wait_for_output(&dev, "cluster status", "! n2 has only");
    wait_for_output(&dev, "cluster check --down n3", "should not stop now: n2 has only");
    wait_for_output(&dev, "cluster check --down n2", "next   quorate drain n2");
    wait_for_output(&dev, "drain n2", "next   restart n2");
    wait_for_output(&dev, "cluster check --down n2", "next   restart n2");
    dev.retry(&words("drain n2 --undo"));

    dev.retry(&words("ring stage leave n4"));
    wait_for_output(&dev, "ring plan", "n2 will receive data, but its disk is nearly full");
    dev.change_ring(&["leave", "n4"]);
    let left = "! n4 is running, but no longer in the ring";
    wait_for_output(&dev, "cluster status", left);
    wait_until("n4 knows that it has left", || dev.log(4).contains("condition=\"left_ring\""));

    dev.node("kill", 3);
    dev.change_ring(&["remove", "n3", "--dead"]);
    dev.node("start", 3);
    wait_for_condition(&dev, 3, "removed", false);
    wait_for_output(&dev, "cluster status", "! n3 was removed from the ring as dead");
    wait_for_output(&dev, "cluster status", left);
}

#[test]
#[ignore = "second tier"]
fn invalid_certificate_is_critical_only_if_peers_reject_it() {
    let dev = DevCluster::with_nodes(1);
    let issue = |options: &str| {
        fs::remove_dir_all(dev.path("node1/tls")).unwrap();
        let line =
            format!("tls node --ca quorate-dev/ca --name n1 --out quorate-dev/node1/tls {options}");
        dev.ok(&words(&line));
        signal(dev.pid(1).unwrap(), "HUP");
    };
    issue("--host 127.0.0.9");
    wait_for_condition(&dev, 1, "certificate_mismatch", true);
    wait_for_output(&dev, "cluster status", "does not cover its address 127.0.0.1");
    issue("--host 127.0.0.1 --expires 1s");
    wait_for_condition(&dev, 1, "certificate_expired", true);
    issue("--host 127.0.0.1");
    wait_until("the node is healthy again", || {
        dev.run(&["status"]).json["nodes"][0]["conditions"] == serde_json::json!([])
    });

    dev.ok(&["dev", "add"]);
    dev.change_ring(&["join", "n2"]);
    issue("--host 127.0.0.1 --expires 1s");
    wait_for_condition(&dev, 1, "certificate_expired", false);
    issue("--host 127.0.0.1");
    wait_for_condition(&dev, 1, "certificate_expired", true);
    // Revoke through n1 itself, so that it sees the revocation before its peers disconnect it.
    wait_until("n1 knows of its revocation", || {
        dev.run_on(1, &words("access revoke --cert quorate-dev/node1/tls/node.pem"));
        dev.log(1).contains("certificate_revoked")
    });
    wait_for_condition(&dev, 1, "certificate_revoked", false);
}

#[test]
#[ignore = "second tier"]
fn forwarded_requests_are_counted() {
    let dev = DevCluster::start();
    let forwarded = || HttpClient::new(&dev, 2).metrics()["quorate_requests_forwarded_total"];
    let mut clients = [1, 2].map(|number| RedisClient::open_ready(&dev, number));
    assert!(forwarded() < 1.0);
    // The second node prefers the first one, which has proposed the key's last write.
    let mut keys = 0..u32::MAX;
    wait_until("a write is forwarded", || {
        let set = format!("SET k{} v", keys.next().unwrap());
        clients.iter_mut().all(|client| client.call(&set) == "+OK") && forwarded() >= 1.0
    });
}
