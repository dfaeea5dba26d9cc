//! Redis commands that read and then write a key are atomic, and keep what they do not change.

use std::{sync::Barrier, thread};

use quorate_harness::{
    DevCluster,
    http::HttpClient,
    redis::{RedisClient, has_prefix},
    wait_until, words,
};
use serde_json::{Value, json};

const ROUNDS: usize = 20;

/// Sends each command through two nodes at once. `#` stands for the round. Returns the pairs of replies.
fn race(dev: &DevCluster, database: u8, command: &str) -> Vec<[Value; 2]> {
    let barrier = Barrier::new(2);
    let run = |node| {
        let mut redis = RedisClient::select(dev, node, database);
        let call = |round: usize| {
            barrier.wait();
            redis.call(&command.replace('#', &round.to_string()))
        };
        (0..ROUNDS).map(call).collect::<Vec<_>>()
    };
    thread::scope(|scope| {
        let other = scope.spawn(|| run(2));
        run(1).into_iter().zip(other.join().unwrap()).map(Into::into).collect()
    })
}

#[test]
fn conditions_have_one_winner_in_every_mode_and_yield_to_a_partition() {
    let dev = DevCluster::start();
    let buckets = ["--mode siblings", "--mode lww", "--sorted", "--mode document", "--r 1 --w 1"];
    for (database, options) in (1..).zip(buckets) {
        dev.retry(&words(&format!("bucket create redis-{database} {options}")));
    }
    dev.wait_until_settled();
    let assert_one_winner = |database, command| {
        for replies in race(&dev, database, command) {
            assert!(
                replies.contains(&json!(0)) && replies.contains(&json!(1)),
                "{command}: {replies:?}"
            );
        }
    };
    for database in [1, 2] {
        // The second `SETNX` finds a deleted key.
        for command in ["SETNX k# v", "DEL k#", "SETNX k# v", "HSETNX h# f v"] {
            assert_one_winner(database, command);
        }
        race(&dev, database, "INCR n");
        assert_eq!(RedisClient::select(&dev, 3, database).call("GET n"), (2 * ROUNDS).to_string());
    }
    assert_one_winner(3, "SADD s #");
    assert_one_winner(3, "SREM s #");
    race(&dev, 4, "HSET d# f v");
    assert_one_winner(4, "DEL d#");

    let mut isolated = RedisClient::select(&dev, 3, 5);
    dev.ok(&words("dev cut n3"));
    wait_until("the isolated node writes", || isolated.call("INCR n").is_number());
}

#[test]
fn changes_keep_content_type_and_bucket_ttl() {
    let dev = DevCluster::with_nodes(1);
    let web = HttpClient::new(&dev, 1);
    for (database, mode) in (1..).zip(["strong", "lww", "siblings"]) {
        dev.retry(&words(&format!("bucket create redis-{database} --mode {mode} --ttl 1h")));
        let mut redis = RedisClient::select(&dev, 1, database);
        let path = |key| format!("/kv/redis-{database}/{key}");
        let type_of = |key| web.get(&path(key), &[]).header("content-type").unwrap().to_owned();
        wait_until("the node knows the time", || {
            web.put(&path("k"), b"1", &[("Content-Type", "text/html")]).status == 200
        });
        for command in ["APPEND k 0", "INCR k", "GETEX k EX 900", "EXPIRE k 600", "COPY k copy"] {
            assert!(!has_prefix(&redis.call(command), "-"), "{mode}: {command}");
            assert_eq!(type_of("k"), "text/html", "{mode}: {command}");
        }
        assert_eq!(type_of("copy"), "text/html");
        for command in
            ["PERSIST k", "GETEX k PERSIST", "EVAL return(redis.call('persist','k')) 1 k"]
        {
            assert!(has_prefix(&redis.call(command), "-ERR the bucket has a ttl"), "{command}");
        }
        assert!(redis.call("TTL k").as_i64().unwrap() <= 600);
        assert_eq!(redis.call("SET k v"), "+OK");
        assert_eq!(type_of("k"), "application/octet-stream");
    }
}

#[test]
fn del_removes_every_item_of_a_sorted_key() {
    let dev = DevCluster::with_nodes(1);
    dev.retry(&words("bucket create redis --sorted"));
    let mut redis = RedisClient::open_ready(&dev, 1);
    for command in ["SET k v", "HSET k f v", "SADD k m"] {
        assert!(!has_prefix(&redis.call(command), "-"), "{command}");
    }
    assert_eq!(redis.call("DEL k"), 1);
    assert_eq!(dev.ok(&words("items redis k --count")).json["count"], 0);
}
