//! Nodes that keep running after their removal, including a stolen one (see `security.md`).

use std::fs;

use quorate_harness::{DevCluster, http::HttpClient, redis::RedisClient, wait_until, words};
use serde_json::Value;

/// Runs a command through n1 until it succeeds.
fn run_on_n1(dev: &DevCluster, line: &str) -> Value {
    wait_until(line, || dev.run_on(1, &words(line)).result())
}

fn change_ring(dev: &DevCluster, change: &str) {
    run_on_n1(dev, &format!("ring stage {change}"));
    wait_until("the plan is committed", || {
        let plan = run_on_n1(dev, "ring plan");
        dev.run_on(1, &["ring", "commit", plan["digest"].as_str().unwrap()]).result()
    });
    run_on_n1(dev, "ring wait");
}

/// Asserts that n3 can neither read nor change anything.
fn assert_locked_out(dev: &DevCluster) {
    for line in ["get accounts anna", "put accounts anna 0", "bucket create loot"] {
        let tried = dev.run_on(3, &words(&format!("{line} --timeout 1s")));
        // The command must fail, but not with exit code 2, which indicates a usage error.
        assert!(![0, 2].contains(&tried.exit), "{line}: {}", tried.json);
    }
    assert!(!run_on_n1(dev, "bucket list").to_string().contains("loot"));
    assert_eq!(dev.run_on(1, &words("get accounts anna")).values(), ["100"]);
}

#[test]
fn stolen_node_is_locked_out_and_its_name_can_be_reused() {
    let dev = DevCluster::start();
    dev.wait_until_settled();
    run_on_n1(&dev, "bucket create accounts --mode strong");
    run_on_n1(&dev, "put accounts anna 100");

    let http = HttpClient::new(&dev, 1);
    let is_listed = || http.get("/v1/nodes", &[]).json().to_string().contains("n3");
    wait_until("clients discover n3", is_listed);
    run_on_n1(&dev, "access revoke --cert quorate-dev/node3/tls/node.pem");
    assert!(!is_listed());
    let topology = RedisClient::open(&dev, 1).call("CLUSTER NODES").to_string();
    assert!(!topology.contains(&format!("{}@", dev.ports.redis(3))));
    wait_until("the connections of n3 have ended", || {
        run_on_n1(&dev, "cluster status")["nodes"][2]["state"] == "down"
    });
    assert_locked_out(&dev);
    change_ring(&dev, "remove n3 --dead");
    // Staging a join under the same name must not readmit the revoked certificate.
    run_on_n1(&dev, "ring stage join n3");
    assert_locked_out(&dev);

    dev.node("kill", 3);
    fs::remove_dir_all(dev.path("node3/data")).unwrap();
    fs::remove_dir_all(dev.path("node3/tls")).unwrap();
    dev.ok(&words(
        "tls node --ca quorate-dev/ca --name n3 --host 127.0.0.1 --out quorate-dev/node3/tls",
    ));
    dev.node("start", 3);
    change_ring(&dev, "join n3");
    assert_eq!(dev.run_on(3, &words("get accounts anna")).values(), ["100"]);

    wait_until("clients discover the successor", is_listed);

    // Removal locks out a node that was only cut off, even without a revocation.
    dev.ok(&words("dev cut n3"));
    change_ring(&dev, "remove n3 --dead");
    dev.ok(&words("dev heal"));
    assert_locked_out(&dev);
}

#[test]
fn removed_nodes_reject_writes_once_they_reach_member() {
    let dev = DevCluster::with_nodes(5);
    dev.wait_until_settled();
    dev.ok(&words("dev cut n4,n5"));
    run_on_n1(&dev, "ring stage remove n4 --dead");
    change_ring(&dev, "remove n5 --dead");
    let put = |number| dev.run_on(number, &words("put default k v --timeout 2s"));
    wait_until("the two take writes by themselves", || put(4).result());

    dev.ok(&words("dev heal"));
    for number in [4, 5] {
        let http = HttpClient::new(&dev, number);
        wait_until("a removed node is not ready", || {
            http.get("/health/ready?admitted", &[]).status == 503
        });
        assert_eq!(put(number).exit, 5);
        wait_until("PING names the remedy", || {
            let reply = RedisClient::open(&dev, number).try_call("PING");
            reply.is_some_and(|reply| reply.to_string().contains("ring stage join"))
        });
    }
}

#[test]
fn partitioned_majority_yields_to_forced_ring_change() {
    let dev = DevCluster::with_nodes(3);
    dev.wait_until_settled();
    run_on_n1(&dev, "bucket create shared");
    dev.ok(&words("dev cut n1"));
    let other = |line: &str| wait_until(line, || dev.run_on(2, &words(line)).result());
    run_on_n1(&dev, "ring stage remove n2 --dead");
    run_on_n1(&dev, "ring stage remove n3 --dead");
    let plan = run_on_n1(&dev, "ring plan");
    let digest = plan["digest"].as_str().unwrap();
    run_on_n1(&dev, &format!("ring commit --force dev {digest}"));
    run_on_n1(&dev, "ring wait");
    run_on_n1(&dev, "bucket create kept --n 1");
    run_on_n1(&dev, "put kept k survivor");
    run_on_n1(&dev, "access revoke thief --yes");
    // The removed majority makes more configuration changes than n1, but n1's configuration must win.
    for number in 0..12 {
        other(&format!("bucket create unknown{number}"));
    }
    other("put unknown0 k secret");
    other("put shared k late");

    dev.ok(&words("dev heal"));
    for number in [2, 3] {
        let http = HttpClient::new(&dev, number);
        wait_until("a removed node is not ready", || {
            http.get("/health/ready?admitted", &[]).status == 503
        });
    }
    change_ring(&dev, "join n2 n3");
    assert_eq!(dev.ok(&words("get kept k")).values(), ["survivor"]);
    assert!(dev.run_on(1, &words("get shared k --r 3")).values().is_empty());
    // The value of the unknown bucket stays in quarantine, which makes the command fail.
    assert_eq!(dev.run_on(1, &words("salvage n2 --restore --all")).exit, 1);
    assert_eq!(dev.ok(&words("get shared k --r 3")).values(), ["late"]);
    assert!(run_on_n1(&dev, "salvage n2").to_string().contains("secret"));
    other("bucket create new");
    assert!(dev.run_on(2, &words("get new k --r 3")).values().is_empty());
    // The revocation is still in force, so only the second `reinstate` warns that there is nothing to undo.
    assert!(other("access reinstate thief --not-leaked")["warning"].is_null());
    assert!(other("access reinstate thief --not-leaked")["warning"].is_string());
}
