//! Redis collections and scans that span several pages.

use std::collections::BTreeSet;

use quorate_harness::{
    DevCluster,
    redis::{RedisClient, has_prefix},
    wait_until, words,
};
use serde_json::json;

#[test]
fn sorted_buckets_serve_large_sets_hashes_and_counters() {
    let dev = DevCluster::shared();
    dev.ok(&words("bucket create redis-1 --sorted"));
    dev.ok(&words("bucket create redis-2 --sorted --mode counter"));
    let mut redis = RedisClient::open(&dev, 1);
    let members: Vec<String> = (0..1_500).map(|n| format!("m{n:04}")).collect();
    let mut expect = |lines: &[(&str, &str)]| {
        for (command, response) in lines {
            let line = redis.call(command);
            let is_number = line.as_i64().is_some_and(|number| *response == format!(":{number}"));
            assert!(is_number || has_prefix(&line, response), "{command}: {line}");
        }
    };
    expect(&[
        ("SELECT 2", "+OK"),
        ("HINCRBY views post 3", ":3"),
        ("HINCRBY views post 4", ":7"),
        ("HSET views post 0", "-ERR"),
        ("DEL views", ":1"),
        ("HINCRBY views post 1", ":1"),
        ("SELECT 1", "+OK"),
        (&format!("SADD set {}", members.join(" ")), ":1500"),
        ("SADD set m0001", ":0"),
        ("SREM set m0000 none", ":1"),
        ("SISMEMBER set m0000", ":0"),
        ("SCARD set", ":1499"),
        ("TYPE set", "+set"),
        ("HSET hash b 2 a 1", ":2"),
        ("LPUSH list a", "-ERR"),
        ("EXPIRE set 10", "-ERR"),
    ]);
    assert_eq!(redis.call("SMEMBERS set"), json!(members[1..]));
    assert_eq!(redis.call("HGETALL hash"), json!(["a", "1", "b", "2"]));
    assert_eq!(redis.call("DEL set hash none"), 2);
    assert_eq!(redis.call("EXISTS set hash"), 0);
}

#[test]
fn scan_returns_each_key_once_with_cursors_below_2_pow_53() {
    let dev = DevCluster::shared();
    dev.retry(&words("bucket create redis-4 --sorted --mode strong"));
    let mut redis = RedisClient::open(&dev, 1);
    let keys: BTreeSet<_> = (0..250).map(|number| format!("k{number}")).collect();
    for database in [3, 4] {
        redis.call(&format!("SELECT {database}"));
        wait_until("the node knows the bucket", || redis.call("GET k").is_null());
        for key in &keys {
            assert_eq!(redis.call(&format!("SADD {key} a b c")), 3);
        }
        let mut found = Vec::new();
        let mut cursor = 0_u64;
        let mut calls = 0;
        while calls == 0 || cursor != 0 {
            let reply = redis.call(&format!("SCAN {cursor}"));
            let (next, page): (String, Vec<String>) = serde_json::from_value(reply).unwrap();
            cursor = next.parse().unwrap();
            calls += 1;
            assert!(cursor < 1 << 53, "{cursor}");
            found.extend(page);
        }
        found.sort();
        assert!(calls > 1, "one page tests no cursor");
        assert_eq!(found, Vec::from_iter(keys.clone()), "database {database}");
    }
}
