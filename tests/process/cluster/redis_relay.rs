//! What the Redis interfaces of the nodes tell each other: published messages, and turns at a busy key.

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    thread,
};

use quorate_harness::{Dev, wait_until};
use serde_json::json;

use super::redis_client::{Redis, begins};

/// Returns a client of node 1, once its messages reach the other nodes.
fn publisher(dev: &Dev) -> Redis {
    let mut publisher = Redis::ready(dev, 1);
    for node in [2, 3] {
        let mut probe = Redis::ready(dev, node);
        probe.ask("SUBSCRIBE probe");
        wait_until("the nodes are connected", || {
            publisher.ask("PUBLISH probe x");
            probe.ask("PING") == json!(["message", "probe", "x"])
        });
    }
    publisher
}

#[test]
fn published_messages_reach_all_nodes_in_order() {
    let dev = Dev::of(3);
    let mut publisher = publisher(&dev);
    let [mut near, mut old, mut new] = [1, 2, 3].map(|node| Redis::ready(&dev, node));
    new.ask("HELLO 3");
    assert_eq!(
        near.ask("SUBSCRIBE news.a"),
        json!(["subscribe", "news.a", 1])
    );
    assert_eq!(
        old.ask("SUBSCRIBE news.a"),
        json!(["subscribe", "news.a", 1])
    );
    assert_eq!(
        new.ask("PSUBSCRIBE news.*"),
        json!([">", "psubscribe", "news.*", 1])
    );
    assert_eq!(
        new.ask("SSUBSCRIBE orders"),
        json!([">", "ssubscribe", "orders", 1])
    );
    assert_eq!(old.ask("PING hello"), json!(["pong", "hello"]));
    assert!(begins(&old.ask("ECHO no"), "-ERR Can't execute 'echo'"));
    assert_eq!(new.ask("PUBSUB NUMPAT"), 1);

    // Small messages do not overtake large ones, and equal messages all arrive.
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
    let refusal = publisher
        .ask(&format!("PUBLISH news.a {}", large.repeat(4)))
        .to_string();
    assert!(refusal.contains("nothing was published"), "{refusal}");

    assert_eq!(old.ask("UNSUBSCRIBE"), json!(["unsubscribe", "news.a", 0]));
    assert_eq!(old.ask("ECHO yes"), "yes");
    dev.node("kill", 2);
    assert_eq!(publisher.ask("PUBLISH orders unheard"), 0);
    assert_eq!(publisher.ask("SPUBLISH orders one"), 0);
    assert_eq!(new.read(), json!([">", "smessage", "orders", "one"]));
}

#[test]
fn a_subscriber_that_never_reads_is_disconnected_and_others_miss_nothing() {
    let dev = Dev::of(3);
    let mut publisher = publisher(&dev);
    let [mut stuck, mut reader, mut watcher] = [(); 3].map(|()| Redis::ready(&dev, 2));
    stuck.ask("SUBSCRIBE flood");
    reader.ask("SUBSCRIBE flood");
    let payload = "x".repeat(512 << 10);
    let mut count = 0;
    while watcher.ask("PUBSUB NUMSUB flood") == json!(["flood", 2]) {
        count += 1;
        assert!(count < 200, "the backlog has no limit");
        publisher.ask(&format!("PUBLISH flood {count}{payload}"));
        assert!(reader.read() == json!(["message", "flood", format!("{count}{payload}")]));
    }
    assert_eq!(reader.ask("PING on"), json!(["pong", "on"]));
    stuck.read_to_end();
}

#[test]
fn writers_of_one_list_make_progress_on_all_nodes() {
    /// The pushes that every node must reach. The others go on pushing until then.
    const GOAL: usize = 100;
    let dev = Dev::of(3);
    let mut checker = publisher(&dev);
    let pushed = [(); 3].map(|()| AtomicUsize::new(0));
    let counts = || pushed.each_ref().map(|count| count.load(Ordering::Relaxed));
    // Without turns, one node would push thousands of times before the last one has reached the goal.
    let goes_on = || {
        counts().iter().any(|count| *count < GOAL)
            && counts().iter().all(|count| *count < 20 * GOAL)
    };
    let mut clients = Vec::new();
    for (node, count) in (1..=3).zip(&pushed).cycle().take(12) {
        clients.push((Redis::ready(&dev, node), count));
    }
    thread::scope(|scope| {
        for (mut client, count) in clients {
            scope.spawn(move || {
                while goes_on() {
                    let length = client.ask("RPUSH jobs job");
                    assert!(length.is_u64(), "{length}");
                    count.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
    });
    assert!(
        counts().iter().all(|count| *count >= GOAL),
        "{:?}",
        counts()
    );
    assert_eq!(checker.ask("LLEN jobs"), counts().iter().sum::<usize>());
}
