//! The keys of one Redis command or HTTP batch share the messages between nodes.

use quorate_harness::Dev;
use serde_json::{Value, json};

use super::redis_client::Redis;
use crate::http::ask::HttpClient;

const KEYS: u32 = 1_000;

#[test]
fn many_keys_take_fewer_messages_than_keys() {
    let dev = Dev::start();
    let web = HttpClient::of(&dev, 1);
    let mut redis = Redis::ready(&dev, 1);
    let mut before = 0.0;
    // Alone, each key would need a message to each of the two other replicas.
    let mut count_messages = |what: &str| {
        let now = web.metrics()["quorate_peer_messages_sent_total"];
        let sent = now - std::mem::replace(&mut before, now);
        eprintln!("{what}: {sent} messages");
        assert!(sent < f64::from(KEYS), "{what}");
    };
    let keys: Vec<String> = (0..KEYS).map(|number| format!("k{number}")).collect();

    // Of two values for one key, the later one stays.
    let pairs: Vec<String> = keys.iter().map(|key| format!("{key} {key}")).collect();
    assert_eq!(
        redis.ask(&format!("MSET k0 first {}", pairs.join(" "))),
        "+OK"
    );
    count_messages("MSET");
    assert_eq!(redis.ask(&format!("MGET {}", keys.join(" "))), json!(keys));
    count_messages("MGET");

    let put = |key| json!({ "op": "put", "bucket": "default", "key": key, "value": "v" });
    let batch = json!({ "operations": keys.iter().map(put).collect::<Value>() });
    let answer = web.post("/kv/_batch", batch.to_string().as_bytes()).json();
    assert!((0..keys.len()).all(|at| answer["results"][at]["status"] == 200));
    count_messages("HTTP");
}
