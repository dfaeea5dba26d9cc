//! Concurrent bucket creation and changes, including during network partitions and ring changes.

use std::time::Duration;

use quorate_ring::{Phase, Target};
use quorate_sim::{
    Options,
    test_cluster::{
        TestCluster,
        admin::{NodeChange, commit},
    },
    world::disk::Disk,
};
use quorate_wire::{
    BucketChange, BucketInfo, BucketOptions, BucketRequest, ErrorBody, ErrorCode, RingRequest,
    StagedChange,
};

type BucketResult = Result<BucketInfo, Option<ErrorBody>>;

/// Returns a cluster of five members and `spare` further nodes, whose clients have a long timeout.
pub(crate) fn with_long_timeouts(seed: u64, spare: usize) -> TestCluster {
    let mut options = Options::fault_free(seed);
    options.spare = spare;
    options.workload.timeout = Duration::from_secs(10);
    TestCluster::with_options(options)
}

fn error_code(result: &BucketResult) -> Option<ErrorCode> {
    match result {
        Err(Some(error)) => Some(error.code),
        Ok(_) | Err(None) => None,
    }
}

fn replica_count(result: &BucketResult) -> Option<u8> {
    result.as_ref().ok().map(|info| info.n)
}

fn create(name: &str, n: u8) -> BucketRequest {
    BucketChange::Create(BucketOptions { n: Some(n), ..BucketOptions::default() }).for_bucket(name)
}

/// Returns what a node reports about a bucket.
fn show_bucket(cluster: &mut TestCluster, node: usize, name: &str) -> BucketResult {
    let serial = cluster.start_bucket(node, BucketRequest::Show { name: name.to_owned() });
    cluster.await_bucket(serial)
}

/// Two clients concurrently create the same bucket with different settings. One succeeds, and the other gets
/// a conflict.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn concurrent_bucket_creation_gives_one_conflict() {
    for seed in 0..6 {
        let mut cluster = with_long_timeouts(370 + seed, 0);
        let pending = [(0, 1), (3, 3)].map(|(node, n)| cluster.start_bucket(node, create("b", n)));
        let result = pending.map(|serial| cluster.await_bucket(serial));
        let codes = result.each_ref().map(error_code);
        assert!(
            [[None, Some(ErrorCode::Conflict)], [Some(ErrorCode::Conflict), None]].contains(&codes),
            "{result:?}"
        );
        let won = result.iter().find_map(replica_count);
        for node in 0..5 {
            let there = show_bucket(&mut cluster, node, "b");
            assert_eq!(replica_count(&there), won, "n{} shows the winning settings", node + 1);
        }
        cluster.finish();
    }
}

/// In a partition, only the majority can create a bucket. The
/// minority learns of it afterwards.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn bucket_creation_needs_majority() {
    let mut cluster = with_long_timeouts(376, 0);
    for (minority, majority) in
        [3, 4].iter().flat_map(|minority| [0, 1, 2].map(|majority| (*minority, majority)))
    {
        cluster.world.network.set_cut(minority, majority, true);
        cluster.world.network.set_cut(majority, minority, true);
    }
    let minority = cluster.start_bucket(3, create("b", 1));
    let majority = cluster.start_bucket(0, create("b", 3));
    let minority = cluster.await_bucket(minority);
    let majority = cluster.await_bucket(majority);
    assert!(
        matches!(error_code(&minority), Some(ErrorCode::UnknownOutcome | ErrorCode::Unavailable)),
        "{minority:?}"
    );
    cluster.wait(20_000);
    // By now the majority knows that the others are down.
    let again = cluster.start_bucket(0, create("b", 2));
    let again = cluster.await_bucket(again);
    assert!(
        majority.is_ok() || error_code(&again) == Some(ErrorCode::Conflict),
        "{majority:?} {again:?}"
    );
    // The minority missed the creation of "b", so it must return `Unavailable` instead of `UnknownBucket`.
    for (change, expected) in [
        (create("c", 1), ErrorCode::Unavailable),
        (BucketChange::Drop.for_bucket("b"), ErrorCode::Unavailable),
        (BucketChange::Set(<_>::default()).for_bucket("b"), ErrorCode::Unavailable),
        (BucketChange::CreateIndex(<_>::default()).for_bucket("b"), ErrorCode::Unavailable),
        (create("default", 1), ErrorCode::Conflict),
    ] {
        let rejected = cluster.start_bucket(4, change);
        assert_eq!(error_code(&cluster.await_bucket(rejected)), Some(expected));
    }
    cluster.world.network.restore_links();
    cluster.wait(20_000);
    for node in 0..5 {
        assert_eq!(replica_count(&show_bucket(&mut cluster, node, "b")), Some(3), "n{}", node + 1);
        assert_eq!(
            error_code(&show_bucket(&mut cluster, node, "c")),
            Some(ErrorCode::UnknownBucket)
        );
    }
    cluster.finish();
}

/// The new bucket has more replicas than any other, so the running ring change needs additional transfers.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn ring_change_allows_bucket_creation_but_not_quorum_change() {
    let mut cluster = with_long_timeouts(378, 1);
    let digest = cluster.stage(0, &[(NodeChange::Join, 5)]);
    cluster.world.isolate(5);
    cluster.ring_request(0, commit(&digest)).expect("the commit succeeds");
    cluster.wait(20_000);
    cluster.fill_bucket(2, "b", 5, 20);
    assert_eq!(cluster.config().phase, Phase::Moving);
    let quorum = BucketOptions { w: Some(1), ..BucketOptions::default() };
    let pending = cluster.start_bucket(2, BucketChange::Set(quorum).for_bucket("default"));
    let result = cluster.await_bucket(pending);
    assert_eq!(error_code(&result), Some(ErrorCode::Conflict), "{result:?}");
    cluster.world.network.restore_links();
    cluster.wait_until_settled();
    for key in 0..20 {
        let get = quorate_wire::GetRequest {
            bucket: "b".to_owned(),
            key: key.to_string().into(),
            timeout_ms: 5_000,
            ..Default::default()
        };
        let got = cluster.request(5, quorate_wire::Request::Get(get), 5_000);
        let is_found =
            matches!(&got, Some(quorate_wire::Response::Got(got)) if got.siblings.len() == 1);
        assert!(is_found, "{got:?}");
    }
    cluster.finish();
}

/// Drops "junk" and changes the TTL and size limit of "logs" during a stalled ring change, then unblocks it.
fn change_buckets_while_moving(cluster: &mut TestCluster) {
    let options = BucketOptions {
        ttl_ms: Some(3_600_000),
        value_bytes_max: Some(1_000),
        // A quorum setting is accepted during a ring change if its value does not change.
        pw: Some(0),
        ..BucketOptions::default()
    };
    for change in
        [BucketChange::Drop.for_bucket("junk"), BucketChange::Set(options).for_bucket("logs")]
    {
        let pending = cluster.start_bucket(0, change);
        cluster.await_bucket(pending).expect("it does not wait for the ring");
    }
    cluster.wait(5_000);
    assert_eq!(cluster.config().phase, Phase::Moving);
    let disks = cluster.world.processes.iter().map(|process| &process.disk);
    assert_eq!(disks.filter_map(Disk::objects).flatten().count(), 0);
    cluster.world.network.restore_links();
    cluster.wait_until_settled();
    let logs = show_bucket(cluster, 1, "logs").expect("it exists");
    assert_eq!((logs.ttl_ms, logs.value_bytes_max), (3_600_000, 1_000));
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn stalled_ring_change_allows_bucket_drop_and_limit_change() {
    for n in [3, 5] {
        let mut cluster = with_long_timeouts(379, 1);
        cluster.fill_bucket(0, "junk", 2, 20);
        let pending = cluster.start_bucket(0, create("logs", 3));
        cluster.await_bucket(pending).expect("the ring is stable");
        if n != 3 {
            for name in ["junk", "logs"].map(str::to_owned) {
                let target = Target::Replicas(n);
                let stage = RingRequest::Stage(StagedChange::Bucket { name, target });
                cluster.ring_request(0, stage).expect("it is staged");
            }
        }
        let digest = cluster.stage(0, &[(NodeChange::Join, 5)]);
        cluster.world.network.set_cut(5, 2, true);
        cluster.wait(3_000);
        cluster.ring_request(0, commit(&digest)).expect("the commit succeeds");
        // An unreachable source is reported only after a delay, because the node may just be reconnecting.
        for (ms, blamed) in [(2_000, None), (3_000, Some("n3"))] {
            cluster.wait(ms);
            let status = cluster.ring_request(0, RingRequest::Transfers).expect("a status");
            let joiner = status.transfers.iter().find(|row| row.node == "n6");
            assert_eq!(joiner.expect("a row").unreachable_source.as_deref(), blamed);
        }
        change_buckets_while_moving(&mut cluster);
        assert_eq!(replica_count(&show_bucket(&mut cluster, 5, "logs")), Some(n));
        cluster.finish();
    }
}

/// A bucket is dropped while scrubs are reading its records, and one node sees the drop only on restart. The
/// records' hashes are removed from the Merkle trees, which the scrub must not report as corruption.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn dropped_bucket_is_purged_from_node_that_was_down() {
    for seed in 380..384 {
        let mut cluster = with_long_timeouts(seed, 0);
        let records = |cluster: &TestCluster| {
            let disks = cluster.world.processes.iter().map(|process| &process.disk);
            disks.filter_map(Disk::objects).flatten().count()
        };
        cluster.fill_bucket(0, "gone", 3, 2_000);
        cluster.wait(2_000);
        assert_eq!(records(&cluster), 3 * 2_000);
        cluster.world.crash(1, None);
        cluster.wait(20_000);
        let drop = cluster.start_bucket(0, BucketChange::Drop.for_bucket("gone"));
        cluster.await_bucket(drop).expect("n2 is known to be down");
        cluster.wait(1_000);
        cluster.world.start(1);
        cluster.wait(30_000);
        assert_eq!(records(&cluster), 0);
        cluster.finish();
    }
}

/// A full disk delays the purge. The leave must wait for it, since the node may be switched off afterwards.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn leave_finishes_only_after_dropped_bucket_is_purged() {
    let mut cluster = with_long_timeouts(384, 0);
    let records = |cluster: &TestCluster| {
        cluster.world.processes[4].disk.objects().map_or(0, |all| all.len())
    };
    cluster.fill_bucket(0, "gone", 3, 2_000);
    let digest = cluster.stage(0, &[(NodeChange::Leave, 4)]);
    cluster.ring_request(0, commit(&digest)).expect("the commit succeeds");
    while cluster.config().phase != Phase::Stable {
        cluster.wait(1);
    }
    let drop = cluster.start_bucket(0, BucketChange::Drop.for_bucket("gone"));
    cluster.await_bucket(drop).expect("the ring is stable");
    cluster.world.processes[4].disk.set_full(true);
    assert!(records(&cluster) > 0);
    cluster.wait(30_000);
    cluster.world.processes[4].disk.set_full(false);
    cluster.wait_until_settled();
    assert_eq!(records(&cluster), 0);
    cluster.finish();
}
