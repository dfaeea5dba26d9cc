//! Nodes with several shards, while their number changes, and after directories were lost or rolled back.

use std::fs;

use quorate_harness::{DevCluster, checked_writers::with_writers, copy_dir, wait_until, words};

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
