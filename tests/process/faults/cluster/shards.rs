//! Nodes with several shards, while their number changes, and after their stores have failed.

use std::fs;

use quorate_harness::{
    DevCluster,
    checked_writers::with_writers,
    copy_dir,
    http::HttpClient,
    redis::{RedisClient, publisher},
    wait_until, words,
};
use serde_json::json;

use super::data_directories::data_dir;

/// Returns for each of a node's two shards whether it has been rebuilt since the last start.
fn rebuilt_shards(dev: &DevCluster, number: u16) -> Vec<bool> {
    let log = dev.log(number);
    let since_start = log.rsplit_once("serving name=").unwrap().1;
    let is_rebuilt = |shard| {
        let suffix = format!("shard={shard}");
        since_start.lines().any(|line| line.contains("rebuilt: ") && line.ends_with(&suffix))
    };
    [0, 1].map(is_rebuilt).into()
}

/// Deletes everything in a node's data directory except the second shard.
fn lose_first_shard(dev: &DevCluster, number: u16) {
    let (data, kept) = (data_dir(dev, number), dev.path("kept"));
    fs::rename(data.join("shard-1"), &kept).unwrap();
    fs::remove_dir_all(&data).unwrap();
    fs::create_dir(&data).unwrap();
    fs::rename(kept, data.join("shard-1")).unwrap();
}

fn restart_all_with(dev: &DevCluster, shards: u8, progress: &dyn Fn(u64)) {
    for number in 1..=3 {
        dev.node("stop", number);
        dev.set_shards(number, shards);
        dev.node("start", number);
        progress(50);
    }
}

#[test]
fn number_of_shards_rises_and_falls_under_writes() {
    let dev = DevCluster::with_shards(1);
    with_writers(&dev, |progress| {
        restart_all_with(&dev, 4, progress);
        dev.change_ring(&["shards", "4"]);
        // A change cannot end while a node is down, so there is time to abort it.
        dev.node("kill", 3);
        progress(50);
        dev.retry(&words("ring stage shards 2"));
        wait_until("the change begins", || dev.commit_ring().result());
        progress(50);
        dev.ok(&["ring", "abort"]);
        dev.node("start", 3);
        dev.ok(&words("ring wait --timeout 4m"));
        dev.change_ring(&["shards", "2"]);
        dev.wait_until_settled();
        restart_all_with(&dev, 2, progress);
    });
    dev.wait_until_settled();
    dev.ok(&["verify"]);
}

#[test]
fn lost_directory_rebuilds_only_its_shard_and_rollback_rebuilds_all() {
    let dev = DevCluster::with_shards(2);
    with_writers(&dev, |progress| {
        for lost in [[false, true], [true, false]] {
            dev.node("kill", 2);
            if lost[0] {
                lose_first_shard(&dev, 2);
            } else {
                fs::remove_dir_all(data_dir(&dev, 2).join("shard-1")).unwrap();
            }
            dev.node("start", 2);
            wait_until("the shard is rebuilt", || rebuilt_shards(&dev, 2).contains(&true));
            progress(50);
            wait_until("the ring is stable", || dev.run(&["ring", "wait"]).result());
            assert_eq!(rebuilt_shards(&dev, 2), lost);
        }
        let saved = dev.path("saved");
        dev.node("pause", 2);
        copy_dir(&data_dir(&dev, 2), &saved);
        dev.node("resume", 2);
        progress(50);
        dev.sleep_until_copy_is_stale();
        dev.node("kill", 2);
        copy_dir(&saved, &data_dir(&dev, 2));
        dev.node("start", 2);
        wait_until("both shards are rebuilt", || rebuilt_shards(&dev, 2) == [true, true]);
    });
    dev.retry(&["verify"]);
}

#[test]
fn further_shards_follow_the_first_into_a_new_cluster() {
    let dev = DevCluster::with_nodes(1);
    dev.ok(&words("bucket create old"));
    dev.node("stop", 1);
    dev.set_shards(1, 2);
    dev.node("start", 1);
    dev.node("stop", 1);
    lose_first_shard(&dev, 1);
    fs::remove_file(dev.path("node1/node.joined")).unwrap();
    dev.node("start", 1);
    let log = dev.log(1);
    let mut opened = log.lines().filter(|line| line.contains("opened the data directory"));
    let last = opened.next_back().unwrap();
    assert!(last.contains("n1/1") && last.ends_with("epoch=1"), "{last}");
}

const KEYS: usize = 20;

/// Waits until each node serves all keys of `bucket`, and asserts that none of them ever reads as absent.
fn assert_all_keys_are_served(dev: &DevCluster, bucket: &str) {
    for http in [1, 2, 3].map(|number| HttpClient::new(dev, number)) {
        for key in 0..KEYS {
            wait_until("the key is served", || {
                let status = http.get(&format!("/kv/{bucket}/{key}"), &[]).status;
                assert_ne!(status, 404, "{bucket}/{key}");
                status == 200
            });
        }
    }
}

fn wait_until_status_says(dev: &DevCluster, text: &str) {
    wait_until(text, || dev.run(&["cluster", "status"]).json.to_string().contains(text));
}

fn wait_until_complete(dev: &DevCluster, number: u16) {
    wait_until("all shards serve", || {
        HttpClient::new(dev, number).get("/health/ready?admitted", &[]).status == 200
    });
}

/// Shard 0 of n1 and shard 1 of n2 are corrupt. They must wait for as long as a bucket has one replica.
fn corrupt_shards_wait_while_the_others_serve(dev: &DevCluster) {
    let file = if dev.engine(1) == "fjall" { "version" } else { "CURRENT" };
    let dirs = [data_dir(dev, 1), data_dir(dev, 2).join("shard-1")];
    for (number, dir) in (1..).zip(&dirs) {
        dev.node("stop", number);
        fs::write(dir.join("engine").join(file), "").unwrap();
        dev.node("start", number);
    }
    let pids = [dev.pid(1), dev.pid(2)];
    for shard in ["n1 (shard 0)", "n2/1 (shard 1)"] {
        wait_until_status_says(dev, &format!("the store of {shard} cannot be opened"));
    }
    wait_until_status_says(dev, "has no other replica");
    assert_all_keys_are_served(dev, "default");
    assert_all_keys_are_served(dev, "locks");
    let http = HttpClient::new(dev, 1);
    for key in 0..KEYS {
        assert_ne!(http.get(&format!("/kv/single/{key}?timeout=100ms"), &[]).status, 404);
    }
    assert_eq!(http.get("/health/ready", &[]).body, b"ready, waiting for a shard\n");
    assert_eq!(http.get("/health/ready?admitted", &[]).status, 503);
    // A node without its first shard still sends and receives published messages.
    let (mut subscriber, mut remote) = (publisher(dev), RedisClient::open_ready(dev, 3));
    subscriber.call("SUBSCRIBE news");
    wait_until("a message arrives", || {
        remote.call("PUBLISH news x");
        subscriber.call("PING") == json!(["message", "news", "x"])
    });
    assert!(dirs.iter().all(|dir| !dir.join("engine.refused-1").exists()));

    wait_until("the bucket is gone", || {
        dev.run(&words("bucket drop single --yes"));
        HttpClient::new(dev, 3).get("/v1/buckets/single", &[]).status == 404
    });
    for number in [1, 2] {
        wait_until_complete(dev, number);
    }
    assert_eq!([dev.pid(1), dev.pid(2)], pids);
    assert!(dirs.iter().all(|dir| dir.join("engine.refused-1").exists()));
}

/// A store that fails for another reason than corruption is kept, and opened again.
fn unusable_shard_starts_once_it_is_repaired(dev: &DevCluster) {
    dev.node("stop", 3);
    let (lock, shard) = (data_dir(dev, 3).join("shard-1/lock"), "n3/1 (shard 1)");
    fs::remove_file(&lock).unwrap();
    fs::create_dir(&lock).unwrap();
    dev.node("start", 3);
    wait_until_status_says(dev, &format!("the store of {shard} cannot be used"));
    assert_all_keys_are_served(dev, "locks");
    fs::remove_dir(&lock).unwrap();
    wait_until_complete(dev, 3);
    assert_eq!(rebuilt_shards(dev, 3), [false, false]);
}

#[test]
fn shards_that_cannot_be_opened_stop_no_others_and_recover() {
    let dev = DevCluster::with_shards(2);
    dev.ok(&words("bucket create locks --mode strong"));
    dev.ok(&words("bucket create single --n 1 --r 1 --w 1"));
    let http = HttpClient::new(&dev, 1);
    for bucket in ["default", "locks", "single"] {
        for key in 0..KEYS {
            assert_eq!(http.put(&format!("/kv/{bucket}/{key}"), b"v", &[]).status / 100, 2);
        }
    }
    dev.wait_until_settled();
    corrupt_shards_wait_while_the_others_serve(&dev);
    dev.wait_until_settled();
    unusable_shard_starts_once_it_is_repaired(&dev);
    dev.retry(&["verify"]);
}
