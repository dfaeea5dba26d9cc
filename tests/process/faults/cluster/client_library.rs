//! The Rust library under bursts, and with callers that are cancelled or blocked.

use std::{future::poll_fn, pin::pin, task::Poll, time::Duration};

use quorate_client::{Batch, Client, ErrorCode};
use quorate_harness::{DevCluster, http::metrics, wait_until, words};
use tokio::task::JoinSet;

const HOUR: Duration = Duration::from_hours(1);

#[tokio::test]
async fn ten_thousand_concurrent_puts_wake_their_waiters() {
    let dev = DevCluster::with_nodes(1);
    dev.ok(&words("bucket create burst --n 1 --r 1 --w 1"));
    // With the default timeout, the test would depend on the speed of the machine.
    let builder = Client::builder(&dev.profile()).timeout(Duration::from_mins(5));
    let bucket = builder.connect().await.unwrap().bucket("burst");
    let keys = || (0..10_000_u32).map(|key| key.to_string());
    let waiters: Vec<_> = keys()
        .map(|key| tokio::spawn(bucket.get(key).unless(&None).wait(HOUR).into_future()))
        .collect();
    let puts: JoinSet<_> = keys().map(|key| bucket.put(&key, key.clone()).into_future()).collect();
    for result in puts.join_all().await {
        result.unwrap();
    }
    for (key, waiter) in keys().zip(waiters) {
        assert_eq!(waiter.await.unwrap().unwrap().unwrap().siblings[0].value, key);
    }
}

#[tokio::test]
async fn lock_renews_while_caller_blocks_and_is_released_on_cancel() {
    let dev = DevCluster::start();
    dev.ok(&words("bucket create locks --mode strong"));
    let client = dev.client().await;
    let version = || dev.retry(&words("get locks blocked"))["version"].as_u64();
    let held = client.bucket("locks").lock("blocked").acquire().await.unwrap();
    // Block the only thread of the test's runtime. The lock must still be renewed.
    wait_until("the lock is renewed", || version() > Some(held.token()));
    assert!(!held.is_lost());
    held.release().await.unwrap();

    let lock = client.bucket("locks").lock("cancelled").lease(HOUR);
    for polls in 1..=3 {
        let cancelled = async {
            let mut acquire = pin!(lock.clone().acquire());
            let mut left = polls;
            poll_fn(|context| {
                left -= 1;
                let is_over = acquire.as_mut().poll(context).is_ready() || left == 0;
                if is_over { Poll::Ready(()) } else { Poll::Pending }
            })
            .await;
        };
        let next = async {
            cancelled.await;
            lock.clone().acquire().await?.release().await
        };
        let next = tokio::time::timeout(Duration::from_mins(1), Box::pin(next)).await;
        next.expect("no lock was left behind").unwrap();
    }
}

#[tokio::test]
async fn batch_shares_messages_and_fsyncs_with_per_key_results() {
    const KEYS: usize = 1_000;
    let dev = DevCluster::start();
    let builder = Client::builder(&dev.profile()).timeout(Duration::from_mins(1));
    let bucket = builder.connect().await.unwrap().bucket("default");
    let count = |name: &str| -> usize {
        let metrics = metrics(&dev, 1);
        let value = metrics.lines().find_map(|line| line.strip_prefix(name));
        value.unwrap().trim().parse().unwrap()
    };
    let costs = || {
        ["quorate_peer_messages_sent_total", "quorate_storage_fsync_duration_seconds_count"]
            .map(count)
    };
    let keys = || (0..KEYS).map(|key| key.to_string());
    bucket.put("7", "7").w(3).await.unwrap();
    let before = costs();
    let puts: Batch<_> = keys().map(|key| bucket.put(&key, key.clone()).if_absent()).collect();
    for (key, result) in puts.await.unwrap_err().results.into_iter().enumerate() {
        assert_eq!(
            result.err().map(|error| error.code()),
            (key == 7).then_some(ErrorCode::Conflict)
        );
    }
    // Without batching, each key would cost this node two messages and an fsync.
    let after = costs();
    assert!(after[0] - before[0] < KEYS && after[1] - before[1] < KEYS / 2, "{before:?} {after:?}");
    for (key, got) in keys().zip(bucket.get_many(keys()).await) {
        assert_eq!(got.unwrap().siblings[0].value, key);
    }
}
