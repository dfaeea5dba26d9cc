//! Each Redis user's memory and CPU time are limited, so that other users are still served.

use std::fs;

use quorate_harness::{
    DevCluster, WAIT_MAX,
    redis::{RedisClient, encode},
    wait_until,
};
use serde_json::{Value, json};

/// A script that loops until it reaches the time limit.
const ENDLESS_SCRIPT: &str = "local s = ('1'):rep(4e6) while s + 1 do end";

fn token(dev: &DevCluster, name: &str) -> String {
    let ca = dev.path("ca");
    let made =
        dev.ok(&["tls", "token", "--ca", ca.to_str().unwrap(), "--role", "write", "--name", name]);
    made.json["token"].as_str().unwrap().to_owned()
}

fn call(redis: &mut RedisClient, words: &[&str]) -> Value {
    redis.write(&encode(words.iter().copied())).unwrap();
    redis.read()
}

#[track_caller]
fn assert_error(redis: &mut RedisClient, words: &[&str], why: &str) {
    let reply = call(redis, words).to_string();
    assert!(reply.starts_with("\"-") && reply.contains(why), "{}: {reply:.200}", words[0]);
}

#[test]
fn redis_memory_and_script_time_are_bounded_per_user() {
    let dev = DevCluster::with_nodes(1);
    let other = &mut RedisClient::open_ready(&dev, 1);
    let token = token(&dev, "rude");
    let connect = || RedisClient::connect(dev.ports.redis(1), &token, WAIT_MAX).unwrap();

    check_idle_connections_free_arguments(&connect);
    check_disconnect_stops_scripts(connect(), other);

    let attacker = &mut connect();
    let straight = format!("local s, x = ('1'):rep(8e6) {}", "x=s+1 ".repeat(10_000));
    assert_error(attacker, &["EVAL_RO", &straight, "0"], "limit of time");
    assert_eq!(call(attacker, &["SADD", "set", &"m".repeat(100_000)]), 1);
    assert_error(attacker, &["SRANDMEMBER", "set", "-100000"], "exceed 16 MiB");

    let lock = call(other, &["SCRIPT", "LOAD", "return 1"]);
    let load = |number| call(attacker, &["SCRIPT", "LOAD", &format!("return '{number:060000}'")]);
    let flood: Vec<_> = (0..150).map(load).collect();
    assert_eq!(call(attacker, &["SCRIPT", "EXISTS", flood[0].as_str().unwrap()]), json!([0]));
    assert_eq!(attacker.call("SCRIPT FLUSH"), "+OK");
    assert_eq!(call(other, &["EVALSHA", lock.as_str().unwrap(), "0"]), 1);

    check_scripts_can_be_disabled(&dev);
}

/// If idle connections retained these 3 MB arguments, six would exhaust the user's request memory.
fn check_idle_connections_free_arguments(connect: &impl Fn() -> RedisClient) {
    let long = "0".repeat(3_000_000);
    for (words, why) in [
        (&["CLIENT", "SETNAME", &long][..], "at most 1024 bytes"),
        (&["HELLO", "2", "SETNAME", &long], "at most 1024 bytes"),
        (&["GET", &long], "a key must be"),
        (&["WATCH", &long], "a key must be"),
        (&["BLPOP", "list", &long], "32 KiB"),
        (&["KEYS", &long], "a pattern must be"),
        (&["SCAN", "0", "MATCH", &long], "a pattern must be"),
        (&["SSCAN", "set", "0", "MATCH", &long], "a pattern must be"),
        (&["CONFIG", "GET", &long], "a pattern must be"),
    ] {
        for idle in &mut [(); 7].map(|()| connect()) {
            assert_error(idle, words, why);
        }
    }
    let watch = [vec!["WATCH"], vec![&long[..4_000]; 750]].concat();
    for idle in &mut [(); 7].map(|()| connect()) {
        assert_eq!(call(idle, &watch), "+OK");
    }
}

fn check_disconnect_stops_scripts(mut leaving: RedisClient, other: &mut RedisClient) {
    // These scripts would run for minutes if the disconnect did not stop them.
    let slow = encode(["EVAL", ENDLESS_SCRIPT, "0"]).repeat(100);
    let pipeline = [encode(["SET", "k", "before"]), slow, encode(["SET", "k", "after"])];
    leaving.write(&pipeline.concat()).unwrap();
    assert_eq!(leaving.read(), "+OK");
    drop(leaving);
    wait_until("the connection has ended", || {
        (other.info_field("connected_clients") == "1").then_some(())
    });
    assert_eq!(other.call("GET k"), "before");
}

fn check_scripts_can_be_disabled(dev: &DevCluster) {
    dev.node("kill", 1);
    let path = dev.path("node1/node.toml");
    let settings = fs::read_to_string(&path).unwrap();
    fs::write(path, format!("redis_scripts = false\n{settings}")).unwrap();
    dev.node("start", 1);
    let redis = &mut RedisClient::open_ready(dev, 1);
    assert_error(redis, &["SCRIPT", "LOAD", "return 1"], "redis_scripts");
    assert_eq!(redis.call("MULTI"), "+OK");
    for name in ["EVAL", "EVAL_RO", "EVALSHA", "EVALSHA_RO"] {
        assert_error(redis, &[name, "return 1", "1", "k"], "redis_scripts");
    }
    assert_error(redis, &["EXEC"], "EXECABORT");
}
