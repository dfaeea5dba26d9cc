//! What one Redis user keeps or computes is bounded, and leaves room for the others.

use std::fs;

use quorate_harness::{
    Dev, WAIT_MAX,
    redis::{Redis, encode},
    wait_until,
};
use serde_json::{Value, json};

/// Only the limit of time ends this script.
const SLOW: &str = "local s = ('1'):rep(4e6) while s + 1 do end";

fn token(dev: &Dev, name: &str) -> String {
    let ca = dev.path("ca");
    let made = dev.ok(&[
        "tls",
        "token",
        "--ca",
        ca.to_str().unwrap(),
        "--role",
        "write",
        "--name",
        name,
    ]);
    made.json["token"].as_str().unwrap().to_owned()
}

fn ask(redis: &mut Redis, words: &[&str]) -> Value {
    redis.write(&encode(words.iter().copied())).unwrap();
    redis.read()
}

#[track_caller]
fn refused(redis: &mut Redis, words: &[&str], why: &str) {
    let reply = ask(redis, words).to_string();
    assert!(
        reply.starts_with("\"-") && reply.contains(why),
        "{}: {reply:.200}",
        words[0]
    );
}

#[test]
fn a_user_keeps_little_and_its_work_ends() {
    let dev = Dev::of(1);
    let other = &mut Redis::ready(&dev, 1);
    let token = token(&dev, "rude");
    let connect = || Redis::connect(dev.ports.redis(1), &token, WAIT_MAX).unwrap();

    idle_connections_keep_no_long_words(&connect);
    work_ends_when_its_client_leaves(connect(), other);

    let rude = &mut connect();
    let straight = format!("local s, x = ('1'):rep(8e6) {}", "x=s+1 ".repeat(10_000));
    refused(rude, &["EVAL_RO", &straight, "0"], "limit of time");
    assert_eq!(ask(rude, &["SADD", "set", &"m".repeat(100_000)]), 1);
    refused(rude, &["SRANDMEMBER", "set", "-100000"], "exceed 16 MiB");

    let lock = ask(other, &["SCRIPT", "LOAD", "return 1"]);
    let load = |number| {
        ask(
            rude,
            &["SCRIPT", "LOAD", &format!("return '{number:060000}'")],
        )
    };
    let flood: Vec<_> = (0..150).map(load).collect();
    assert_eq!(
        ask(rude, &["SCRIPT", "EXISTS", flood[0].as_str().unwrap()]),
        json!([0])
    );
    assert_eq!(rude.ask("SCRIPT FLUSH"), "+OK");
    assert_eq!(ask(other, &["EVALSHA", lock.as_str().unwrap(), "0"]), 1);

    scripts_can_be_switched_off(&dev);
}

/// Six of these words would fill the user's memory for requests, and its next one would be refused.
fn idle_connections_keep_no_long_words(connect: &impl Fn() -> Redis) {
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
            refused(idle, words, why);
        }
    }
    let watch = [vec!["WATCH"], vec![&long[..4_000]; 750]].concat();
    for idle in &mut [(); 7].map(|()| connect()) {
        assert_eq!(ask(idle, &watch), "+OK");
    }
}

fn work_ends_when_its_client_leaves(mut leaving: Redis, other: &mut Redis) {
    // To their ends, these scripts would run for minutes.
    let slow = encode(["EVAL", SLOW, "0"]).repeat(100);
    let pipeline = [
        encode(["SET", "k", "before"]),
        slow,
        encode(["SET", "k", "after"]),
    ];
    leaving.write(&pipeline.concat()).unwrap();
    assert_eq!(leaving.read(), "+OK");
    drop(leaving);
    wait_until("the connection has ended", || {
        (other.field("connected_clients") == "1").then_some(())
    });
    assert_eq!(other.ask("GET k"), "before");
}

fn scripts_can_be_switched_off(dev: &Dev) {
    dev.node("kill", 1);
    let path = dev.path("node1/node.toml");
    let settings = fs::read_to_string(&path).unwrap();
    fs::write(path, format!("redis_scripts = false\n{settings}")).unwrap();
    dev.node("start", 1);
    let redis = &mut Redis::ready(dev, 1);
    refused(redis, &["SCRIPT", "LOAD", "return 1"], "redis_scripts");
    assert_eq!(redis.ask("MULTI"), "+OK");
    for name in ["EVAL", "EVAL_RO", "EVALSHA", "EVALSHA_RO"] {
        refused(redis, &[name, "return 1", "1", "k"], "redis_scripts");
    }
    refused(redis, &["EXEC"], "EXECABORT");
}
