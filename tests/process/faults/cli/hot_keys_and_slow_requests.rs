//! An operator finds a hot key and a paused replica with `top` and `slow`.

use quorate_harness::{
    DevCluster,
    http::{HttpClient, metrics},
    redis::RedisClient,
    wait_until, words,
};
use serde_json::{Value, json};

/// Contains the escape sequence that clears the screen, which `top` must not print unescaped.
const HOT_KEY: &str = "hot\x1b[2J";

fn table_output(dev: &DevCluster, line: &str) -> String {
    let output = dev.text_command(&words(line)).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn top_finds_hot_key_and_slow_finds_paused_replica() {
    let dev = DevCluster::with_nodes(4);
    dev.ok(&words("bucket create carts --sloppy false"));
    dev.ok(&["put", "carts", "large", &"x".repeat(50_000)]);
    let nodes = [1, 2, 3, 4].map(|number| HttpClient::new(&dev, number));
    let mut sent = 0;
    // One read in twenty is for the hot key, and these reads are spread over all four nodes.
    let mut load = || {
        for turn in 0..80 {
            sent += 1;
            let path = match turn % 20 {
                0 => "/kv/carts/hot%1B%5B2J".to_owned(),
                _ => format!("/kv/carts/cold-{sent}"),
            };
            nodes[turn / 20].get(&path, &[]);
        }
    };
    let top = wait_until("the hot key comes first", || {
        load();
        let top = dev.ok(&words("top --once")).json;
        let rate = |at: usize| top["keys"][at]["per_second"].as_f64().unwrap_or(0.0);
        // Require a response from every node, because only one has recorded the large key.
        let is_whole = top["silent"] == json!([]);
        let is_found = is_whole && top["keys"][0]["key"] == HOT_KEY && rate(0) > 3.0 * rate(1);
        if is_found { Ok(top) } else { Err(top) }
    });
    assert_eq!(top["buckets"][0]["bucket"], "carts");
    assert!(top["users"][0]["user"].is_string(), "{top}");
    let large = json!({ "bucket": "carts", "key": "large", "bytes": 50_000 });
    assert_eq!(top["largest"][0], large);
    let shown = wait_until("the table has the hot key", || {
        load();
        Some(table_output(&dev, "top --once")).filter(|shown| shown.contains("hot"))
    });
    assert!(!shown.contains('\x1b'), "{shown:?}");
    let counted = "quorate_bucket_requests_total{bucket=\"carts\",kind=\"read\",outcome=\"ok\"}";
    assert!(metrics(&dev, 1).contains(counted));

    // Choose a key of which n1 is not a replica, so that n1 forwards the write.
    let key = (0..1_000).map(|number| format!("k{number}")).find(|key| {
        let place = dev.ok(&["ring", "show", "--key", "carts", key]).json;
        !place["replicas"].as_array().unwrap().contains(&json!("n1"))
    });
    let key = key.unwrap();
    let put = format!("/kv/carts/{key}?w=3&timeout=2s");
    let is_found = |request: &Value| {
        request["key"] == *key
            && request["waited_for"] == json!(["n3"])
            && request["forwarded_by"] == "n1"
            && request["error"] == "unknown_outcome"
    };
    // Retry, because a write stops waiting for the paused replica once that replica is marked down.
    let slow = wait_until("a write has waited for the paused replica", || {
        dev.node("resume", 3);
        wait_until("all replicas respond", || nodes[0].put(&put, b"v", &[]).status < 300);
        dev.node("pause", 3);
        nodes[0].put(&put, b"v", &[]);
        let slow = dev.retry(&words("slow --limit 100"));
        let has_it = slow["requests"].as_array().unwrap().iter().any(is_found);
        if has_it { Ok(slow) } else { Err(slow) }
    });
    let mut requests = slow["requests"].as_array().unwrap().iter();
    let found = requests.find(|request| is_found(request)).unwrap();
    assert_eq!([&found["op"], &found["bucket"]], ["put", "carts"]);
    assert!(found["seconds"].is_f64() && found["user"].is_string());
    let paused = json!("n3");
    for response in [&slow, &dev.retry(&words("top --once"))] {
        assert!(response["silent"].as_array().unwrap().contains(&paused));
    }
    let shown = table_output(&dev, "slow --limit 100");
    // Do not require n3 here: on a busy machine, the reads may have waited longer for a disk.
    assert!(shown.contains("waited longest for "), "{shown}");
    assert!(shown.contains("! no response from"), "{shown}");

    let mut redis = RedisClient::open_ready(&dev, 1);
    wait_until("SLOWLOG has the write", || {
        let log = redis.call("SLOWLOG GET -1");
        let words = json!(["put", "carts", key, "waited for n3", "unknown_outcome"]);
        log.as_array().unwrap().iter().any(|entry| entry[3] == words)
    });
    assert_eq!(redis.call("SLOWLOG GET 1").as_array().unwrap().len(), 1);
    // Retry, because a second coordinator's attempt at the write may be logged after the reset.
    wait_until("a reset empties SLOWLOG", || {
        redis.call("SLOWLOG RESET");
        !redis.call("SLOWLOG GET -1").to_string().contains("carts")
    });
    assert!(redis.call("SLOWLOG LEN").is_number());
    dev.node("resume", 3);
    dev.fails(2, "invalid_argument", &words("slow --limit 0"));
}
