//! The health conditions of a node, as each command, health check and log shows them.

use std::fs;

use quorate_harness::{
    Dev,
    http::HttpClient,
    redis::{Redis, begins},
    signal, wait_until, words,
};

/// Waits until a command through n1 prints `text`, as output or as an error.
fn says(dev: &Dev, line: &str, text: &str) {
    let line = format!("{line} --pin --node {}", dev.address(1));
    wait_until(text, || {
        let output = dev.plain(&words(&line)).output().unwrap();
        let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        said.contains(text).then_some(()).ok_or(said)
    });
}

/// Waits until a node has logged `condition`, and its health check and `PING` agree with `is_ready`.
fn has(dev: &Dev, number: u16, condition: &str, is_ready: bool) {
    wait_until(condition, || {
        dev.log(number)
            .contains(&format!("condition=\"{condition}\""))
    });
    let (status, reply) = if is_ready {
        (200, "+PONG")
    } else {
        (503, "-CLUSTERDOWN use another node")
    };
    wait_until("the health check agrees", || {
        HttpClient::of(dev, number).get("/health/ready", &[]).status == status
    });
    wait_until(reply, || {
        Redis::open(dev, number)
            .try_ask("PING")
            .is_some_and(|got| begins(&got, reply))
    });
}

#[test]
fn a_full_disk_and_former_members_are_reported_wherever_they_matter() {
    let dev = Dev::of(4);
    dev.node("stop", 2);
    let config = dev.path("node2/node.toml");
    let text = fs::read_to_string(&config).unwrap();
    fs::write(&config, format!("disk_free_min = \"1000PiB\"\n{text}")).unwrap();
    dev.node("start", 2);
    has(&dev, 2, "disk_full", true);
    says(&dev, "cluster status", "! n2 has only");
    says(
        &dev,
        "cluster check --down n3",
        "should not stop now: n2 has only",
    );
    says(&dev, "cluster check --down n2", "next   quorate drain n2");
    says(&dev, "drain n2", "next   restart n2");
    says(&dev, "cluster check --down n2", "next   restart n2");
    dev.insist(&words("drain n2 --undo"));

    dev.insist(&words("ring stage leave n4"));
    says(
        &dev,
        "ring plan",
        "n2 will receive data, but its disk is nearly full",
    );
    dev.change_ring(&["leave", "n4"]);
    let left = "! n4 is running, but no longer in the ring";
    says(&dev, "cluster status", left);
    has(&dev, 4, "left_ring", true);

    dev.node("kill", 3);
    dev.insist(&words("ring stage remove n3 --dead"));
    dev.change_ring(&["remove", "n3", "--dead"]);
    dev.node("start", 3);
    has(&dev, 3, "removed", false);
    says(
        &dev,
        "cluster status",
        "! n3 was removed from the ring as dead",
    );
    says(&dev, "cluster status", left);
}

#[test]
fn an_invalid_certificate_is_critical_only_if_peers_reject_it() {
    let dev = Dev::of(1);
    let issue = |options: &str| {
        fs::remove_dir_all(dev.path("node1/tls")).unwrap();
        let line =
            format!("tls node --ca quorate-dev/ca --name n1 --out quorate-dev/node1/tls {options}");
        dev.ok(&words(&line));
        signal(dev.pid(1).unwrap(), "HUP");
    };
    issue("--host 127.0.0.9");
    has(&dev, 1, "certificate_mismatch", true);
    says(
        &dev,
        "cluster status",
        "does not cover its address 127.0.0.1",
    );
    issue("--host 127.0.0.1 --expires 1s");
    has(&dev, 1, "certificate_expired", true);
    issue("--host 127.0.0.1");
    wait_until("the node is healthy again", || {
        dev.run(&["status"]).json["nodes"][0]["conditions"] == serde_json::json!([])
    });

    dev.ok(&["dev", "add"]);
    dev.insist(&words("ring stage join n2"));
    dev.change_ring(&["join", "n2"]);
    issue("--host 127.0.0.1 --expires 1s");
    has(&dev, 1, "certificate_expired", false);
    issue("--host 127.0.0.1");
    has(&dev, 1, "certificate_expired", true);
    // The node that coordinates a revocation learns of it, even though its peers then disconnect it.
    wait_until("n1 knows of its revocation", || {
        dev.through(
            1,
            &words("access revoke --cert quorate-dev/node1/tls/node.pem"),
        );
        dev.log(1).contains("certificate_revoked")
    });
    has(&dev, 1, "certificate_revoked", false);
}
