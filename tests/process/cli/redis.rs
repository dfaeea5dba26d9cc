//! The settings of the Redis interface.

use std::{
    fs,
    io::{self, BufRead as _, BufReader, Write as _},
    net::TcpStream,
    sync::Arc,
};

use quorate_harness::{DevCluster, signal, wait_until};
use rustls::{ClientConfig, ClientConnection, StreamOwned};

use crate::http::tls::install_certificate;

/// Sends a command to the first node, and returns the first line of the response.
fn call_over_tls(
    dev: &DevCluster,
    client: &Arc<ClientConfig>,
    command: &str,
) -> io::Result<String> {
    let tls = ClientConnection::new(client.clone(), "localhost".try_into().unwrap()).unwrap();
    let mut stream = StreamOwned::new(tls, TcpStream::connect(dev.ports.redis(1))?);
    write!(stream, "AUTH {}\r\n{command}\r\n", dev.token())?;
    let mut lines = BufReader::new(stream).lines();
    assert_eq!(lines.next().unwrap()?, "+OK");
    lines.next().unwrap()
}

#[test]
fn redis_port_uses_configured_bucket_and_reloads_certificate() {
    let dev = DevCluster::start();
    dev.ok(&["bucket", "create", "redis-2026"]);
    dev.ok(&["put", "redis-2026", "k", "v"]);
    let old = install_certificate(&dev, "redis");
    let file = dev.path("node1/node.toml");
    let settings =
        "redis_buckets = ['default']\nredis_tls = { cert = 'redis.pem', key = 'redis.key' }";
    fs::write(&file, format!("{settings}\n{}", fs::read_to_string(&file).unwrap())).unwrap();
    dev.node("kill", 1);
    dev.node("start", 1);
    dev.ok(&["cluster", "wait-converged"]);
    assert_eq!(call_over_tls(&dev, &old, "SET k v").unwrap(), "+OK");
    assert_eq!(dev.ok(&["get", "default", "k"]).values(), ["v"]);
    assert_eq!(call_over_tls(&dev, &old, "FLUSHALL").unwrap(), "+OK");
    assert_eq!(call_over_tls(&dev, &old, "EXISTS k").unwrap(), ":0");
    assert_eq!(
        dev.ok(&["get", "redis-2026", "k"]).values(),
        ["v"],
        "the bucket is not a Redis database"
    );

    let new = install_certificate(&dev, "redis");
    call_over_tls(&dev, &new, "PING").unwrap_err();
    signal(dev.pid(1).unwrap(), "HUP");
    wait_until("the node uses the new certificate", || call_over_tls(&dev, &new, "PING"));
    call_over_tls(&dev, &old, "PING").unwrap_err();
}

#[test]
fn redis_database_creation_needs_admin_and_uses_three_replicas() {
    let dev = DevCluster::with_nodes(1);
    let ask = |role: &str, command: &str| {
        let ca = dev.path("ca");
        let token = dev.ok(&["tls", "token", "--ca", ca.to_str().unwrap(), "--role", role]);
        let token = token.json["token"].as_str().unwrap();
        let mut stream = TcpStream::connect(dev.ports.redis(1)).unwrap();
        write!(stream, "AUTH {token}\r\n{command}\r\n").unwrap();
        BufReader::new(stream).lines().nth(1).unwrap().unwrap()
    };
    for (role, command) in [("read", "GET k"), ("read", "DBSIZE"), ("write", "SET k v")] {
        let rejection = ask(role, command);
        assert!(rejection.starts_with("-NOPERM"), "{rejection}");
        assert!(rejection.contains("quorate bucket create redis"), "{rejection}");
    }
    dev.fails(2, "unknown_bucket", &["bucket", "show", "redis"]);
    assert_eq!(ask("admin", "GET k"), "$-1");
    assert_eq!(ask("write", "SET k v"), "+OK");
    assert!(ask("read", "SCRIPT FLUSH").starts_with("-NOPERM"));
    assert_eq!(ask("write", "SCRIPT FLUSH"), "+OK");
    assert!(ask("write", "COPY k k DB 1").starts_with("-NOPERM"));
    for bucket in ["default", "redis"] {
        assert_eq!(dev.ok(&["bucket", "show", bucket]).json["n"], 3);
    }
    let log = fs::read_to_string(dev.path("node1/node.log")).unwrap();
    assert!(log.contains("under-replicated buckets: default, redis."), "{log}");
}
