//! Concurrent HTTP and Redis requests are batched into shared messages between nodes. Multi-key commands wait
//! for memory instead of failing.

use std::io::{BufReader, Write as _};

use quorate_harness::{
    DevCluster,
    http::{HttpClient, read_response},
    redis::RedisClient,
    wait_until, words,
};
use serde_json::{Value, json};

const KEYS: u32 = 1_000;

#[test]
fn multi_key_requests_send_fewer_messages_than_keys() {
    let dev = DevCluster::start();
    let web = HttpClient::new(&dev, 1);
    let mut redis = RedisClient::open_ready(&dev, 1);
    let mut before = 0.0;
    // Without batching, each key would need a message to each of the two other replicas.
    let mut count_messages = |what: &str| {
        let now = web.metrics()["quorate_peer_messages_sent_total"];
        let sent = now - std::mem::replace(&mut before, now);
        eprintln!("{what}: {sent} messages");
        assert!(sent < f64::from(KEYS), "{what}");
    };
    let keys: Vec<String> = (0..KEYS).map(|number| format!("k{number}")).collect();

    // `k0` appears twice in the `MSET`, and its later value must win.
    let pairs: Vec<String> = keys.iter().map(|key| format!("{key} {key}")).collect();
    assert_eq!(redis.call(&format!("MSET k0 first {}", pairs.join(" "))), "+OK");
    count_messages("MSET");
    assert_eq!(redis.call(&format!("MGET {}", keys.join(" "))), json!(keys));
    count_messages("MGET");

    let put = |key| json!({ "op": "put", "bucket": "default", "key": key, "value": "v" });
    let batch = json!({ "operations": keys.iter().map(put).collect::<Value>() });
    let response = web.post("/kv/_batch", batch.to_string().as_bytes()).json();
    assert!((0..keys.len()).all(|at| response["results"][at]["status"] == 200));
    count_messages("HTTP");
}

#[test]
fn requests_on_separate_connections_share_peer_messages() {
    const PAIRS: u32 = 100;
    let dev = DevCluster::start();
    let web = HttpClient::new(&dev, 1);
    // Connect over HTTP last, because the node closes connections that do not send a request promptly.
    let redis: Vec<_> = (0..PAIRS).map(|_| RedisClient::open_ready(&dev, 1)).collect();
    let with_http = |redis| (redis, BufReader::new(web.connect()));
    let mut clients: Vec<_> = redis.into_iter().map(with_http).collect();
    let sent = || web.metrics()["quorate_peer_messages_sent_total"];
    // Retry, because background messages can inflate the count. Without batching, every round would fail.
    wait_until("a round takes fewer messages than either protocol has requests", || {
        let before = sent();
        // The pause makes all requests arrive together.
        dev.node("pause", 1);
        for (number, (redis, http)) in clients.iter_mut().enumerate() {
            redis.send(&format!("GET k{number}"));
            let get = web.request_head("GET", &format!("/kv/default/k{number}"), &[], None);
            http.get_mut().write_all(get.as_bytes()).unwrap();
        }
        dev.node("resume", 1);
        for (redis, http) in &mut clients {
            assert_eq!(redis.read(), Value::Null);
            assert_eq!(read_response(http).status, 404);
        }
        let messages = sent() - before;
        eprintln!("{messages} messages");
        messages < f64::from(PAIRS)
    });
}

#[test]
fn multi_key_command_waits_longer_for_memory_than_single_read() {
    let dev = DevCluster::with_nodes(1);
    dev.ok(&words("bucket create redis-1 --sorted"));
    let web = HttpClient::new(&dev, 1);
    let mut redis = RedisClient::open_ready(&dev, 1);
    assert_eq!(redis.call("SELECT 1"), "+OK");
    // The reads keep the default timeout, because a longer one would also make them wait longer for memory.
    let path = "/kv/default/large";
    let written = web.put(&format!("{path}?timeout=1m"), &vec![b'x'; 1_000_000], &[]);
    assert_eq!(written.status, 200);
    let reads = web.request_head("GET", path, &[], None).repeat(20);
    let mut unread = Vec::new();
    let mut is_rejected = || {
        for _ in 0..4 {
            let mut stream = web.connect();
            stream.write_all(reads.as_bytes()).unwrap();
            unread.push(stream);
        }
        web.get(path, &[]).status == 503
    };
    wait_until("unread responses fill the memory", &mut is_rejected);
    let members: Vec<String> = (0..KEYS).map(|number| number.to_string()).collect();
    redis.send(&format!("SADD set {}", members.join(" ")));
    for _ in 0..2 {
        wait_until("a later read is rejected", &mut is_rejected);
    }
    drop(unread);
    assert_eq!(redis.read(), KEYS);
}
