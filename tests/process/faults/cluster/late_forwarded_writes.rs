//! A paused node receives forwarded writes late, after another node has executed them. It must not
//! apply them again.

use std::time::{Duration, Instant};

use quorate_client::Client;
use quorate_harness::DevCluster;

const KEYS: u64 = 12;

/// Puts a value through `gateway`, reads it, and deletes it. Returns false if a step fails; the
/// test then ignores the key.
async fn put_and_delete(gateway: &Client, bucket: &str, key: &str) -> bool {
    if gateway.bucket(bucket).put(key, "old").await.is_err() {
        return false;
    }
    let Ok(got) = gateway.bucket(bucket).get(key).await else {
        return false;
    };
    let Some(context) = got.context else {
        return false;
    };
    let delete = gateway.bucket(bucket).delete(key).context(&context);
    delete.await.is_ok()
}

#[tokio::test(flavor = "multi_thread")]
async fn delayed_write_on_resumed_node_does_not_undo_delete() {
    let dev = DevCluster::with_nodes(5);
    for (bucket, mode) in [("latest", "lww"), ("beside", "siblings")] {
        let options = ["--mode", mode, "--sloppy", "false"];
        dev.ok(&[&["bucket", "create", bucket], &options[..]].concat());
    }
    let mut checked = 0;
    for stopped in 1..=5 {
        let gateway = dev.pinned_client(stopped % 5 + 1).await;
        dev.node("pause", stopped);
        let mut deleted = Vec::new();
        for number in 0..KEYS {
            let bucket = ["latest", "beside"][usize::from(number % 2 == 0)];
            let key = format!("{stopped}-{number}");
            if put_and_delete(&gateway, bucket, &key).await {
                deleted.push((bucket, key));
            }
        }
        dev.node("resume", stopped);
        // A late write would arrive soon after the node resumes, so watch the keys for a second.
        let until = Instant::now() + Duration::from_secs(1);
        while Instant::now() < until {
            for (bucket, key) in &deleted {
                if let Ok(got) = gateway.bucket(*bucket).get(key.as_str()).await {
                    assert!(got.siblings.is_empty(), "{bucket}/{key} is back: {got:?}");
                }
            }
        }
        checked += deleted.len();
    }
    assert!(checked > 0, "no write was acknowledged while a node was paused");
}
