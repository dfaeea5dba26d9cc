//! Redis hash commands on the top-level fields of documents.

use quorate_harness::{
    DevCluster,
    redis::{RedisClient, has_prefix},
    wait_until, words,
};
use serde_json::json;

#[test]
fn hash_commands_operate_on_top_level_document_fields() {
    let dev = DevCluster::with_nodes(1);
    dev.retry(&words("bucket create redis --mode document"));
    dev.retry(&words("bucket create redis-1 --mode document --sorted"));
    let mut redis = RedisClient::open_ready(&dev, 1);
    wait_until("the node knows the time", || !has_prefix(&redis.call("EXPIRE k 9"), "-"));
    for database in ["1", "0"] {
        redis.call(&format!("SELECT {database}"));
        for (command, reply) in [
            (r#"QUORATE.PUT k {"n":1.10,"o":{"a":[1]},"s":"\u00e9","z":null}"#, json!(1)),
            ("HMGET k n o s z x", json!(["1.10", r#"{"a":[1]}"#, "é", "null", null])),
            ("HSET k s 5 t 6 t 7", json!(1)),
            ("HDEL k o z z x", json!(2)),
            ("HGETALL k", json!(["n", "1.10", "s", "5", "t", "7"])),
            ("TYPE k", json!("+hash")),
            ("HMSET other a 1", json!("+OK")),
            ("HDEL other a", json!(1)),
            ("EXISTS k other", json!(1)),
        ] {
            assert_eq!(redis.call(command), reply, "{database}: {command}");
        }
        for command in ["SET k v", "HINCRBY k t 1", "HSETNX k u 1", "EVAL return(1) 1 k"] {
            assert!(has_prefix(&redis.call(command), "-ERR"), "{command}");
        }
        assert!(has_prefix(&redis.call("GET k"), "-WRONGTYPE"));
        assert_eq!(redis.call("QUORATE.GET k")[0][0], r#"{"n":1.10,"s":"5","t":"7"}"#);
    }
    for (command, reply) in [
        ("EXPIREAT k 4000000000", 1_i64),
        ("HSET k u 1", 1),
        ("EXPIRETIME k", 4_000_000_000),
        ("PERSIST k", 1),
        ("TTL k", -1),
        ("EXPIRE k 9000", 1),
        ("DEL k", 1),
        ("HSET k u 1", 1),
        ("HLEN k", 1),
        ("TTL k", -1),
    ] {
        assert_eq!(redis.call(command), reply, "{command}");
    }
}

#[test]
#[ignore = "second tier"]
fn hash_changes_merge_after_network_partition() {
    let dev = DevCluster::start();
    dev.retry(&words("bucket create redis --mode document --r 2 --w 1"));
    dev.retry(&words(r#"patch redis k {"a":"0","b":"0","c":"0"} --w 3"#));
    let mut west = RedisClient::open_ready(&dev, 1);
    dev.retry(&words("dev cut n3"));
    assert_eq!(west.call("HDEL k a b"), 2);
    assert_eq!(west.call("HSET k c west"), 0);
    // Reconnect on each attempt: n3 closes its open connections once when it loses its read quorum.
    wait_until("n3 takes a write", || {
        RedisClient::open(&dev, 3).try_call("HMSET k b 0 d east") == Some(json!("+OK"))
    });
    dev.retry(&words("dev heal"));
    wait_until("the changes of both sides are there", || {
        west.call("HGETALL k") == json!(["b", "0", "c", "west", "d", "east"])
    });
}
