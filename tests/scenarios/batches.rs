//! The requests of a batch share network frames, but succeed or fail individually.

use quorate_sim::{
    Options,
    clients::history::OpIndex,
    test_cluster::{RequestResult, TestCluster},
};
use quorate_wire::{Condition, ErrorCode};

const KEYS: u32 = 60;

/// Returns three nodes, and an unsent conditional put for each key.
fn cluster_and_puts(seed: u64) -> (TestCluster, Vec<OpIndex>) {
    let mut options = Options::fault_free(seed);
    options.nodes = 3;
    options.workload.keys = KEYS as usize;
    options.workload.batch_max = KEYS as usize;
    let mut cluster = TestCluster::with_options(options);
    let puts =
        (0..KEYS).map(|key| cluster.prepare_write(key, false, None, Condition::IfAbsent)).collect();
    (cluster, puts)
}

fn start_batch(cluster: &mut TestCluster, node: usize, puts: &[OpIndex]) -> Vec<u64> {
    let world = &mut cluster.world;
    let attempts: Vec<_> =
        puts.iter().map(|op| world.workload.write(0, *op, &mut world.history)).collect();
    let serials = attempts.iter().map(|attempt| attempt.serial).collect();
    world.send_batch(node, attempts);
    serials
}

fn send_batch(cluster: &mut TestCluster, node: usize, puts: &[OpIndex]) -> Vec<RequestResult> {
    let serials = start_batch(cluster, node, puts);
    serials.into_iter().map(|serial| cluster.await_result(serial)).collect()
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn batch_shares_frames_and_conflict_fails_only_its_key() {
    let (mut cluster, puts) = cluster_and_puts(1);
    cluster.put(1, 7, None);
    cluster.wait(100);
    let before = cluster.world.batches.frames;
    for (key, response) in send_batch(&mut cluster, 0, &puts).iter().enumerate() {
        assert_eq!(response.code(), (key == 7).then_some(ErrorCode::Conflict));
    }
    let frames = cluster.world.batches.frames - before;
    assert!(frames <= 30, "{frames} frames for three coordinators; a single put takes six");
    cluster.finish();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn batch_retry_after_coordinator_crash_applies_each_key_once() {
    for ms in 1..5 {
        let (mut cluster, puts) = cluster_and_puts(ms);
        start_batch(&mut cluster, 0, &puts);
        cluster.wait(ms);
        cluster.world.crash(0, None);
        cluster.wait(3_000);
        for (response, put) in send_batch(&mut cluster, 1, &puts).iter().zip(&puts) {
            assert_eq!(response.ops(), [*put]);
        }
        cluster.world.start(0);
        cluster.finish();
    }
}

#[test]
fn put_after_read_of_absent_key_skips_disk_read() {
    let (mut cluster, _) = cluster_and_puts(2);
    assert_eq!(cluster.get(0, 0, 3).ops(), []);
    (0..3).for_each(|node| cluster.world.hang_reads(node));
    let (put, response) = cluster.put(0, 0, None);
    assert_eq!(response.ops(), [put]);
    (0..3).for_each(|node| cluster.world.resume_reads(node));
    cluster.finish();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn put_retries_after_crash_in_write_batch_apply_each_key_once() {
    for ms in [2, 4, 50] {
        let (mut cluster, puts) = cluster_and_puts(ms);
        let world = &mut cluster.world;
        let attempts =
            puts.iter().map(|op| world.workload.write(0, *op, &mut world.history)).collect();
        world.send_write_batch(0, attempts);
        cluster.wait(ms);
        cluster.world.crash(0, None);
        // A batch skips the conditional writes that another replica has to coordinate.
        let batched: Vec<_> = (0..KEYS).filter(|key| cluster.owner(*key, 0) == 0).collect();
        assert!(!batched.is_empty());
        assert!(ms < 50 || batched.iter().all(|key| cluster.world.record(1, *key).is_some()));
        cluster.wait(3_000);
        for (response, put) in send_batch(&mut cluster, 1, &puts).iter().zip(&puts) {
            assert_eq!(response.ops(), [*put]);
        }
        cluster.world.start(0);
        cluster.finish();
    }
}
