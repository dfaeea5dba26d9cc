//! Redis clients discover the serving nodes, and get errors that make them fail over from any other node.

use std::{collections::BTreeSet, io::ErrorKind, net::TcpStream, thread};

use quorate_harness::{
    DevCluster,
    redis::{RedisClient, has_prefix},
    wait_until, words,
};
use serde_json::{Value, json};

/// Sends a command on a new connection, because a node closes its connections whenever it loses its quorum.
fn call(dev: &DevCluster, number: u16, command: &str) -> Value {
    wait_until(command, || RedisClient::open(dev, number).try_call(command))
}

/// Waits until the command succeeds through a node, and returns its reply.
fn retry(dev: &DevCluster, number: u16, command: &str) -> Value {
    wait_until(command, || match call(dev, number, command) {
        Value::String(error) if error.starts_with('-') => Err(error),
        reply => Ok(reply),
    })
}

/// Waits until `CLUSTER SLOTS` on node `via_node` maps all slots to exactly `serving`. Returns the reply.
fn wait_for_slots(dev: &DevCluster, via_node: u16, serving: &[u16]) -> Value {
    let port = |number: &u16| u64::from(dev.ports.redis(*number).port());
    let expected: BTreeSet<_> = serving.iter().map(port).collect();
    wait_until("the slots are on the serving nodes", || {
        let slots = retry(dev, via_node, "CLUSTER SLOTS");
        let mut next = 0;
        let mut ports = BTreeSet::new();
        for range in slots.as_array().unwrap() {
            assert_eq!(range[0], next, "{slots}");
            next = range[1].as_u64().unwrap() + 1;
            ports.insert(range[2][1].as_u64().unwrap());
        }
        assert_eq!(next, 16_384);
        if ports == expected { Ok(slots) } else { Err(slots) }
    })
}

#[test]
fn cluster_slots_and_sentinels_follow_node_kill_and_restart() {
    let dev = DevCluster::start();
    let slots = wait_for_slots(&dev, 1, &[1, 2, 3]);
    assert_eq!(wait_for_slots(&dev, 2, &[1, 2, 3]), slots);
    for number in 1..=3 {
        assert_eq!(retry(&dev, number, "SET k v"), "+OK", "any node serves it");
        let own = dev.ports.redis(number);
        assert_eq!(
            retry(&dev, number, "SENTINEL get-master-addr-by-name any"),
            json!([own.ip().to_string(), own.port().to_string()])
        );
    }
    assert_eq!(retry(&dev, 1, "WAIT 2 0"), 1, "two of three have a write");
    assert_eq!(retry(&dev, 1, "ROLE")[0], "master");
    assert_eq!(retry(&dev, 1, "SENTINEL masters")[1][1], "quorate");

    dev.node("kill", 3);
    wait_for_slots(&dev, 1, &[1, 2]);
    let others = retry(&dev, 1, "SENTINEL sentinels any");
    assert_eq!(others.as_array().unwrap().len(), 1);
    assert_eq!(others[0][5], dev.ports.redis(2).port().to_string());

    dev.node("start", 3);
    assert_eq!(wait_for_slots(&dev, 1, &[1, 2, 3]), slots);
    assert_eq!(wait_for_slots(&dev, 3, &[1, 2, 3]), slots);
}

#[test]
fn drained_node_closes_redis_port_until_undrained() {
    let dev = DevCluster::start();
    wait_for_slots(&dev, 1, &[1, 2, 3]);
    let pooled = RedisClient::open(&dev, 2);
    dev.retry(&words("drain n2"));
    assert_eq!(pooled.read_to_end(), 0);
    wait_until("the port is closed", || {
        let connected = TcpStream::connect(dev.ports.redis(2));
        connected.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
    });
    wait_for_slots(&dev, 1, &[1, 3]);

    dev.retry(&words("drain n2 --undo"));
    assert_eq!(retry(&dev, 2, "PING"), "+PONG");
    wait_for_slots(&dev, 1, &[1, 2, 3]);
}

#[test]
fn node_without_quorum_rejects_only_databases_it_cannot_serve() {
    let dev = DevCluster::start();
    retry(&dev, 3, "SET k v");
    wait_for_slots(&dev, 1, &[1, 2, 3]);
    let is_down = |reply: Value| has_prefix(&reply, "-CLUSTERDOWN");
    let pooled = RedisClient::open(&dev, 3);
    dev.ok(&words("dev cut n3"));
    assert_eq!(pooled.read_to_end(), 0);
    for command in ["PING", "CLUSTER SLOTS", "SENTINEL masters"] {
        wait_until(command, || is_down(call(&dev, 3, command)));
    }

    dev.ok(&words("dev heal"));
    dev.retry(&words("bucket create redis-1 --mode lww --r 1 --w 1"));
    wait_until("n3 knows the bucket", || dev.run_on(3, &words("bucket show redis-1")).exit == 0);
    wait_for_slots(&dev, 1, &[1, 2, 3]);
    let mut kept = RedisClient::open(&dev, 3);
    let mut blocked = RedisClient::open(&dev, 3);
    blocked.send("BLPOP jobs 0");
    dev.ok(&words("dev cut n3"));
    wait_until("database 0 is strong", || is_down(kept.call("PING")));
    assert!(has_prefix(&blocked.read(), "-"), "the pop ends with an error");
    assert_eq!(kept.call("SELECT 1"), "+OK");
    assert_eq!(kept.call("PING"), "+PONG");
    assert_eq!(kept.call("SET k v"), "+OK");
    // For a user without a grant, the reply must not reveal that the bucket exists.
    let made = dev.ok(&words("tls token --ca quorate-dev/ca --role read --name other --scoped"));
    kept.call(&format!("AUTH {}", made.json["token"].as_str().unwrap()));
    assert!(is_down(kept.call("PING")));
}

#[test]
fn info_counts_clients_and_commands() {
    let dev = DevCluster::with_nodes(1);
    let mut redis = RedisClient::open(&dev, 1);
    let mut number = |name| redis.info_field(name).parse::<u64>().unwrap();
    let commands = number("total_commands_processed");
    let connections = number("total_connections_received");
    let other = RedisClient::open(&dev, 1);
    assert_eq!(number("total_commands_processed"), commands + 3);
    assert_eq!(number("total_connections_received"), connections + 1);
    wait_until("two are connected", || number("connected_clients") == 2);
    drop(other);
    wait_until("one has left", || number("connected_clients") == 1);
    wait_until("time passes", || number("uptime_in_seconds") > 0);
    assert!(number("used_memory") > 1 << 20);
    assert_eq!(number("process_id"), u64::from(dev.pid(1).unwrap()));
    assert_eq!(redis.info_field("maxmemory_policy"), "noeviction");
    assert_eq!(redis.call("INFO cluster"), "# Cluster\r\ncluster_enabled:0\r\n");
}

#[test]
fn select_succeeds_while_node_is_starting() {
    let dev = DevCluster::start();
    (2..=3).for_each(|number| dev.node("kill", number));
    // A node without peers waits a while before reporting ready, and `dev node start` blocks meanwhile. If
    // the client misses that window on a slow machine, restart the node and try again.
    wait_until("a client connects while the node is starting", || {
        dev.node("kill", 1);
        thread::scope(|scope| {
            scope.spawn(|| dev.run(&words("dev node start 1")));
            let mut redis = RedisClient::open(&dev, 1);
            assert_eq!(redis.try_call("SELECT 1")?, "+OK");
            let client = redis.try_call("CLIENT INFO")?;
            assert!(client.to_string().contains(" db=1"), "{client}");
            // A `LOADING` error now proves that the node was still starting during `SELECT`.
            has_prefix(&redis.try_call("GET key")?, "-LOADING").then_some(())
        })
    });
}
