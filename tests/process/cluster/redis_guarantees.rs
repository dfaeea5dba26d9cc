//! Guarantees that Redis libraries rely on: pipeline order, cursors, transactions, scripts and blocking pops.

use std::thread;

use quorate_harness::{
    DevCluster,
    redis::{RedisClient, encode, has_prefix},
    wait_until, words,
};
use serde_json::{Value, json};

/// Sends commands that are separated by commas, and returns the last reply.
fn last_reply(redis: &mut RedisClient, commands: &str) -> Value {
    let mut reply = Value::Null;
    for command in commands.split(", ") {
        reply = redis.call(command);
    }
    reply
}

fn wait_for_blocked(redis: &mut RedisClient, count: usize) {
    wait_until("the clients are blocked", || {
        redis.info_field("blocked_clients") == count.to_string()
    });
}

#[test]
fn bucket_drop_invalidates_watch_and_scan_cursor() {
    let dev = DevCluster::with_nodes(1);
    let [mut present, mut absent, mut other] = [(); 3].map(|()| RedisClient::open_ready(&dev, 1));
    (0..120).for_each(|key| assert_eq!(other.call(&format!("SET {key} old")), "+OK"));
    let scan = format!("SCAN {}", other.call("SCAN 0")[0].as_str().unwrap());
    assert!(other.call(&scan).is_array());
    assert_eq!(present.call("WATCH 0"), "+OK");
    assert_eq!(absent.call("WATCH none"), "+OK");
    dev.ok(&words("bucket drop redis --yes"));
    dev.ok(&words("bucket create redis --mode strong"));
    assert_eq!(other.call("SET 0 new"), "+OK");
    assert_eq!(last_reply(&mut present, "MULTI, SET 0 x, EXEC"), Value::Null);
    assert_eq!(last_reply(&mut absent, "MULTI, SET none x, EXEC"), Value::Null);
    assert!(has_prefix(&other.call(&scan), "-ERR invalid cursor"));
}

#[test]
fn open_scan_continues_in_old_contents_after_bulk_load_replaces_them() {
    let dev = DevCluster::with_nodes(1);
    dev.ok(&words("bucket create redis --mode lww"));
    let mut redis = RedisClient::open_ready(&dev, 1);
    (0..150).for_each(|key| assert_eq!(redis.call(&format!("SET {key} old")), "+OK"));
    let first = redis.call("SCAN 0");
    let scan = format!("SCAN {} TYPE string", first[0].as_str().unwrap());
    let rest = redis.call(&scan);
    assert!(rest[1][0].is_string(), "{rest}");
    let swap = dev.run_with_stdin(&words("import redis - --format tsv --swap"), b"new\t1\n");
    assert!(swap.status.success(), "{swap:?}");
    assert_eq!(redis.call(&scan), rest);
    assert_eq!(redis.call("SCAN 0"), json!(["0", ["new"]]));
    assert_eq!(redis.call("KEYS *"), json!(["new"]));
    dev.ok(&words("bucket free redis --yes"));
    assert!(has_prefix(&redis.call(&scan), "-ERR invalid cursor"));
}

#[test]
#[ignore = "second tier"]
fn pipelined_writes_apply_in_order() {
    const ROUNDS: usize = 200;
    let dev = DevCluster::shared();
    let mut writer = RedisClient::select(&dev, 1, 5);
    let mut reader = RedisClient::select(&dev, 2, 5);
    // If pipelined writes were reordered, the small pointer would be stored before its large document.
    let document = "x".repeat(20_000);
    thread::scope(|scope| {
        let writing = scope.spawn(|| {
            for round in 0..ROUNDS {
                writer.send(&format!("SET document{round} {document}"));
                writer.send(&format!("SET pointer {round}"));
            }
            (0..2 * ROUNDS).for_each(|_| assert_eq!(writer.read(), "+OK"));
        });
        while !writing.is_finished() {
            if let Value::String(round) = reader.call("GET pointer") {
                assert_eq!(reader.call(&format!("EXISTS document{round}")), 1, "{round}");
            }
        }
    });
}

#[test]
fn large_pipeline_can_be_sent_before_reading_replies() {
    // 40 MB in each direction exceeds the socket buffers.
    const COMMANDS: usize = 400;
    let dev = DevCluster::with_nodes(1);
    let mut redis = RedisClient::open_ready(&dev, 1);
    let text = "x".repeat(100_000);
    (0..COMMANDS).for_each(|number| redis.send(&format!("ECHO {number}{text}")));
    (0..COMMANDS).for_each(|number| assert!(redis.read() == format!("{number}{text}")));
}

#[test]
fn multi_key_transaction_is_rejected_by_default() {
    let dev = DevCluster::with_nodes(1);
    let mut redis = RedisClient::open_ready(&dev, 1);
    let mut other = RedisClient::open_ready(&dev, 1);
    let rejection = last_reply(&mut redis, "MULTI, SET a 1, SET b 1").to_string();
    assert!(rejection.contains("redis_multi"), "{rejection}");
    assert!(has_prefix(&redis.call("EXEC"), "-EXECABORT"));
    assert_eq!(redis.call("EXISTS a b"), 0);

    let watched = "WATCH a, MULTI, INCR a, PUBLISH news a, EXEC";
    assert_eq!(last_reply(&mut redis, watched), json!([1, 0]));
    redis.call("WATCH a");
    assert_eq!(other.call("INCR a"), 2);
    assert_eq!(last_reply(&mut redis, "MULTI, INCR a, EXEC"), Value::Null);
    // A rejected multi-key `WATCH` must abort the transaction, because many clients ignore its reply.
    let unguarded = last_reply(&mut redis, "WATCH a b, MULTI, INCR a, EXEC");
    assert!(has_prefix(&unguarded, "-EXECABORT"), "{unguarded}");
    assert_eq!(redis.call("GET a"), "2");
}

#[test]
fn in_order_setting_allows_multi_key_transaction_without_watch() {
    let dev = DevCluster::unstarted();
    let mut up = dev.dev_command(&words("--detach --nodes 1 --redis-multi in-order"));
    assert!(up.output().unwrap().status.success());
    let mut redis = RedisClient::open_ready(&dev, 1);
    let batch = "MULTI, SET a 1, INCR a, SET b 5, LPOP a, MGET a b, EXEC";
    let mut replies = last_reply(&mut redis, batch);
    assert!(has_prefix(&replies[3].take(), "-WRONGTYPE"));
    assert_eq!(replies, json!(["+OK", 2, "+OK", null, ["2", "5"]]));
    let watched = last_reply(&mut redis, "WATCH a, MULTI, INCR a, INCR b, EXEC");
    assert!(has_prefix(&watched, "-EXECABORT"), "{watched}");
    assert_eq!(redis.call("MGET a b"), json!(["2", "5"]));
}

#[test]
fn script_runs_atomically_through_any_node() {
    const ROUNDS: u64 = 30;
    let dev = DevCluster::shared();
    let add = "local sum = (redis.call('GET', KEYS[1]) or 0) + 1 redis.call('SET', KEYS[1], sum) return sum";
    let work = |mut redis: RedisClient| {
        let mut once = || {
            redis.write(&encode(["EVAL", add, "1", "sum"])).unwrap();
            let reply = redis.read();
            assert!(reply.is_u64() || has_prefix(&reply, "-TRYAGAIN"), "{reply}");
            reply.as_u64()
        };
        (0..ROUNDS).map(|_| wait_until("the script runs", &mut once)).collect::<Vec<_>>()
    };
    let clients = [1, 2, 3, 1, 2, 3].map(|number| RedisClient::select(&dev, number, 6));
    let mut sums = thread::scope(|scope| {
        let threads = clients.map(|redis| scope.spawn(move || work(redis)));
        threads.map(|thread| thread.join().unwrap()).concat()
    });
    sums.sort_unstable();
    assert_eq!(sums, (1..=6 * ROUNDS).collect::<Vec<_>>());

    let mut redis = RedisClient::select(&dev, 1, 6);
    let both = "redis.call('SET', KEYS[1], 1) redis.call('SET', KEYS[2], 1)";
    redis.write(&encode(["EVAL", both, "2", "a", "b"])).unwrap();
    assert!(has_prefix(&redis.read(), "-ERR only one key changes"));
    assert_eq!(redis.call("EXISTS a b"), 0);
}

#[test]
fn blocking_pops_are_served_in_order_and_skip_closed_clients() {
    let dev = DevCluster::start();
    let mut pusher = RedisClient::open_ready(&dev, 1);
    let mut watcher = RedisClient::open_ready(&dev, 2);
    assert_eq!(watcher.call("BLPOP jobs 0.05"), Value::Null);
    let [gone, mut first, mut second] = [1, 2, 3].map(|count| {
        let mut redis = RedisClient::open(&dev, 2);
        redis.send("BLPOP other jobs 0");
        wait_for_blocked(&mut watcher, count);
        redis
    });
    drop(gone);
    wait_for_blocked(&mut watcher, 2);
    // A value of another type wakes no client, and waiting `BLPOP` clients do not block a later `BZPOPMIN`.
    assert_eq!(pusher.call("SET other text"), "+OK");
    let mut third = RedisClient::open(&dev, 2);
    third.send("BZPOPMIN jobs 0");
    wait_for_blocked(&mut watcher, 3);
    assert_eq!(pusher.call("ZADD jobs 1 member"), 1);
    assert_eq!(third.read(), json!(["jobs", "member", "1"]));
    assert_eq!(pusher.call("RPUSH jobs a b c"), 3);
    assert_eq!(first.read(), json!(["jobs", "a"]));
    assert_eq!(second.read(), json!(["jobs", "b"]));
    assert_eq!(pusher.call("LRANGE jobs 0 -1"), json!(["c"]));
}

#[test]
fn queued_blocking_pop_takes_nothing_after_disconnect() {
    let dev = DevCluster::with_nodes(1);
    let mut gone = RedisClient::open_ready(&dev, 1);
    let mut other = RedisClient::open_ready(&dev, 1);
    assert_eq!(other.call("RPUSH jobs job"), 1);
    // The first pop delays the second until the node detects that the client has disconnected.
    let commands = ["BLPOP empty 0", "BLPOP jobs 0", "SET done 1"];
    let commands = commands.map(|command| encode(command.split(' ')));
    gone.write(&commands.concat()).unwrap();
    drop(gone);
    wait_until("the last command runs", || other.call("EXISTS done") == 1);
    assert_eq!(other.call("LLEN jobs"), 1);
}

#[test]
fn pipeline_completes_after_client_closes_without_reading() {
    let dev = DevCluster::with_nodes(1);
    let mut gone = RedisClient::open_ready(&dev, 1);
    let mut other = RedisClient::open_ready(&dev, 1);
    let commands = (0..100).map(|number| encode(["SET", &number.to_string(), "v"]));
    gone.write(&commands.collect::<String>()).unwrap();
    drop(gone);
    wait_until("all commands run", || other.call("DBSIZE") == 100);
}

#[test]
fn bucket_ttl_is_visible_within_transaction_and_script() {
    let dev = DevCluster::with_nodes(1);
    dev.retry(&words("bucket create redis --mode strong --ttl 1h"));
    let mut redis = RedisClient::open_ready(&dev, 1);
    let limiter = "MULTI, INCR calls, EXPIRE calls 10 NX, TTL calls, EXEC";
    assert_eq!(last_reply(&mut redis, limiter), json!([1, 0, 3600]));
    let script = "redis.call('SET', KEYS[1], 1) return redis.call('TTL', KEYS[1])";
    redis.write(&encode(["EVAL", script, "1", "key"])).unwrap();
    assert_eq!(redis.read(), 3600);
}
