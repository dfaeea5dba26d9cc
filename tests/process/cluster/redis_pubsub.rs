//! Messages that a Redis client publishes reach the subscribers on all nodes.

use quorate_harness::{
    DevCluster,
    redis::{RedisClient, has_prefix, publisher},
};
use serde_json::json;

#[test]
fn published_messages_reach_all_nodes_in_order() {
    let dev = DevCluster::with_nodes(3);
    let mut publisher = publisher(&dev);
    let [mut near, mut old, mut new] = [1, 2, 3].map(|node| RedisClient::open_ready(&dev, node));
    new.call("HELLO 3");
    assert_eq!(near.call("SUBSCRIBE news.a"), json!(["subscribe", "news.a", 1]));
    assert_eq!(old.call("SUBSCRIBE news.a"), json!(["subscribe", "news.a", 1]));
    assert_eq!(new.call("PSUBSCRIBE news.*"), json!([">", "psubscribe", "news.*", 1]));
    assert_eq!(new.call("SSUBSCRIBE orders"), json!([">", "ssubscribe", "orders", 1]));
    assert_eq!(old.call("PING hello"), json!(["pong", "hello"]));
    assert!(has_prefix(&old.call("ECHO no"), "-ERR Can't execute 'echo'"));
    assert_eq!(new.call("PUBSUB NUMPAT"), 1);

    // Small messages must not overtake large ones, and identical messages must not be deduplicated.
    let large = "x".repeat(300 << 10);
    let payloads: Vec<_> = (0..100)
        .map(|number: u32| match number % 50 {
            0 | 1 => large.clone(),
            _ => number.to_string(),
        })
        .collect();
    for payload in &payloads {
        publisher.send(&format!("PUBLISH news.a {payload}"));
    }
    for payload in &payloads {
        assert_eq!(publisher.read(), 1, "only this node's receivers count");
        assert!(near.read() == json!(["message", "news.a", payload]));
        assert!(old.read() == json!(["message", "news.a", payload]));
        assert!(new.read() == json!([">", "pmessage", "news.*", "news.a", payload]));
    }
    let rejection = publisher.call(&format!("PUBLISH news.a {}", large.repeat(4))).to_string();
    assert!(rejection.contains("nothing was published"), "{rejection}");

    assert_eq!(old.call("UNSUBSCRIBE"), json!(["unsubscribe", "news.a", 0]));
    assert_eq!(old.call("ECHO yes"), "yes");
    dev.node("kill", 2);
    assert_eq!(publisher.call("PUBLISH orders unheard"), 0);
    assert_eq!(publisher.call("SPUBLISH orders one"), 0);
    assert_eq!(new.read(), json!([">", "smessage", "orders", "one"]));
}
