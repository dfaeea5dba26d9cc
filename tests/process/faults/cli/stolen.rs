//! Nodes that go on running after their removal. One is stolen, as in `how-to/stolen-node.md`.

use std::fs;

use quorate_harness::{Dev, http::HttpClient, redis::Redis, wait_until, words};
use serde_json::Value;

/// Runs a command through n1 until it succeeds.
fn admin(dev: &Dev, line: &str) -> Value {
    wait_until(line, || dev.through(1, &words(line)).result())
}

fn change_ring(dev: &Dev, change: &str) {
    admin(dev, &format!("ring stage {change}"));
    wait_until("the plan is committed", || {
        let plan = admin(dev, "ring plan");
        dev.through(1, &["ring", "commit", plan["digest"].as_str().unwrap()])
            .result()
    });
    admin(dev, "ring wait");
}

/// Asserts that n3 can neither read nor change anything.
fn assert_powerless(dev: &Dev) {
    for line in [
        "get accounts anna",
        "put accounts anna 0",
        "bucket create loot",
    ] {
        let tried = dev.through(3, &words(&format!("{line} --timeout 1s")));
        // Exit code 2 would be a mistake in the command.
        assert!(![0, 2].contains(&tried.exit), "{line}: {}", tried.json);
    }
    assert!(!admin(dev, "bucket list").to_string().contains("loot"));
    assert_eq!(
        dev.through(1, &words("get accounts anna")).values(),
        ["100"]
    );
}

#[test]
fn a_stolen_node_is_ended_and_its_name_is_used_again() {
    let dev = Dev::start();
    dev.wait_until_settled();
    admin(&dev, "bucket create accounts --mode strong");
    admin(&dev, "put accounts anna 100");

    let http = HttpClient::of(&dev, 1);
    let is_listed = || http.get("/v1/nodes", &[]).json().to_string().contains("n3");
    wait_until("clients discover n3", is_listed);
    admin(&dev, "access revoke --cert quorate-dev/node3/tls/node.pem");
    assert!(!is_listed());
    let topology = Redis::open(&dev, 1).ask("CLUSTER NODES").to_string();
    assert!(!topology.contains(&format!("{}@", dev.ports.redis(3))));
    wait_until("the connections of n3 have ended", || {
        admin(&dev, "cluster status")["nodes"][2]["state"] == "down"
    });
    assert_powerless(&dev);
    change_ring(&dev, "remove n3 --dead");
    // Staging the name does not bring the old key back.
    admin(&dev, "ring stage join n3");
    assert_powerless(&dev);

    dev.node("kill", 3);
    fs::remove_dir_all(dev.path("node3/data")).unwrap();
    fs::remove_dir_all(dev.path("node3/tls")).unwrap();
    dev.ok(&words(
        "tls node --ca quorate-dev/ca --name n3 --host 127.0.0.1 --out quorate-dev/node3/tls",
    ));
    dev.node("start", 3);
    change_ring(&dev, "join n3");
    assert_eq!(
        dev.through(3, &words("get accounts anna")).values(),
        ["100"]
    );

    wait_until("clients discover the successor", is_listed);

    // A removal alone ends a running node too.
    change_ring(&dev, "remove n3 --dead");
    assert_powerless(&dev);
}

#[test]
fn nodes_that_were_removed_together_take_no_writes_once_they_reach_a_member() {
    let dev = Dev::of(5);
    dev.wait_until_settled();
    dev.ok(&words("dev cut n4,n5"));
    admin(&dev, "ring stage remove n4 --dead");
    change_ring(&dev, "remove n5 --dead");
    let put = |number| dev.through(number, &words("put default k v --timeout 2s"));
    wait_until("the two take writes by themselves", || put(4).result());

    dev.ok(&words("dev heal"));
    for number in [4, 5] {
        let http = HttpClient::of(&dev, number);
        wait_until("a removed node is not ready", || {
            http.get("/health/ready?admitted", &[]).status == 503
        });
        assert_eq!(put(number).exit, 5);
        wait_until("PING names the remedy", || {
            let reply = Redis::open(&dev, number).try_ask("PING");
            reply.is_some_and(|reply| reply.to_string().contains("ring stage join"))
        });
    }
}

#[test]
fn a_majority_that_went_on_yields_to_a_forced_change() {
    let dev = Dev::of(3);
    dev.wait_until_settled();
    admin(&dev, "bucket create shared");
    dev.ok(&words("dev cut n1"));
    let other = |line: &str| wait_until(line, || dev.through(2, &words(line)).result());
    admin(&dev, "ring stage remove n2 --dead");
    admin(&dev, "ring stage remove n3 --dead");
    let plan = admin(&dev, "ring plan");
    let digest = plan["digest"].as_str().unwrap();
    admin(&dev, &format!("ring commit --force dev {digest}"));
    admin(&dev, "ring wait");
    admin(&dev, "bucket create kept --n 1");
    admin(&dev, "put kept k survivor");
    admin(&dev, "access revoke thief");
    // The other side makes more changes than the survivor.
    for number in 0..12 {
        other(&format!("bucket create unknown{number}"));
    }
    other("put unknown0 k secret");
    other("put shared k late");

    dev.ok(&words("dev heal"));
    for number in [2, 3] {
        let http = HttpClient::of(&dev, number);
        wait_until("a removed node is not ready", || {
            http.get("/health/ready?admitted", &[]).status == 503
        });
    }
    change_ring(&dev, "join n2 n3");
    assert_eq!(dev.ok(&words("get kept k")).values(), ["survivor"]);
    assert_eq!(dev.ok(&words("get shared k --r 3")).values(), ["late"]);
    other("bucket create new");
    assert!(
        dev.through(2, &words("get new k --r 3"))
            .values()
            .is_empty()
    );
    // The revocation has survived, so only the second command has nothing to undo.
    assert!(other("access reinstate thief")["warning"].is_null());
    assert!(other("access reinstate thief")["warning"].is_string());
}
