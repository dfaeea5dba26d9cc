//! Redis clients on several nodes flood a subscriber, and compete for one key.

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    thread,
};

use quorate_harness::{
    DevCluster,
    redis::{RedisClient, publisher},
};
use serde_json::json;

#[test]
fn stalled_subscriber_is_disconnected_without_affecting_others() {
    let dev = DevCluster::with_nodes(3);
    let mut publisher = publisher(&dev);
    let [mut stuck, mut reader, mut watcher] = [(); 3].map(|()| RedisClient::open_ready(&dev, 2));
    stuck.call("SUBSCRIBE flood");
    reader.call("SUBSCRIBE flood");
    let payload = "x".repeat(512 << 10);
    let mut count = 0;
    while watcher.call("PUBSUB NUMSUB flood") == json!(["flood", 2]) {
        count += 1;
        assert!(count < 200, "the backlog has no limit");
        publisher.call(&format!("PUBLISH flood {count}{payload}"));
        assert!(reader.read() == json!(["message", "flood", format!("{count}{payload}")]));
    }
    assert_eq!(reader.call("PING on"), json!(["pong", "on"]));
    stuck.read_to_end();
}

#[test]
fn contending_list_writers_make_progress_on_all_nodes() {
    /// The minimum number of pushes per node. All nodes keep pushing until the slowest reaches it.
    const PUSHES_PER_NODE: usize = 100;
    let dev = DevCluster::with_nodes(3);
    let mut checker = publisher(&dev);
    let pushed = [(); 3].map(|()| AtomicUsize::new(0));
    let counts = || pushed.each_ref().map(|count| count.load(Ordering::Relaxed));
    // Cap the pushes: without fairness, one node would push thousands of times before the slowest finished.
    let should_continue = || {
        counts().iter().any(|count| *count < PUSHES_PER_NODE)
            && counts().iter().all(|count| *count < 20 * PUSHES_PER_NODE)
    };
    let mut clients = Vec::new();
    for (node, count) in (1..=3).zip(&pushed).cycle().take(12) {
        clients.push((RedisClient::open_ready(&dev, node), count));
    }
    thread::scope(|scope| {
        for (mut client, count) in clients {
            scope.spawn(move || {
                while should_continue() {
                    let length = client.call("RPUSH jobs job");
                    assert!(length.is_u64(), "{length}");
                    count.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
    });
    assert!(counts().iter().all(|count| *count >= PUSHES_PER_NODE), "{:?}", counts());
    assert_eq!(checker.call("LLEN jobs"), counts().iter().sum::<usize>());
}
