//! Expiry and garbage collection are driven by the `DueWork` table. The scrub is idle in these scenarios.

use std::{ops::Range, time::Duration};

use bytes::Bytes;
use quorate_model::storage::{RecordKey, Table, format};
use quorate_sim::{
    Options,
    test_cluster::{
        TestCluster,
        admin::{NodeChange, commit},
    },
};
use quorate_wire::{BucketChange, BucketOptions, Mode, Request, Response, WriteRequest};

const BUCKET: &str = "sessions";
const TIMEOUT_MS: u32 = 5_000;

fn cluster_with_bucket(seed: u64, mode: Mode) -> TestCluster {
    let mut options = Options::fault_free(seed);
    options.anti_entropy.audit_pause = Duration::from_hours(1);
    options.anti_entropy.interval = Duration::from_hours(1);
    options.limits.tombstone_age = Duration::from_secs(20);
    options.limits.gc_interval = Duration::from_secs(5);
    // This limits each scan of the `DueWork` table to eight rows.
    options.limits.replica_keys_max = 64;
    let mut cluster = TestCluster::with_options(options);
    let options = BucketOptions { mode: Some(mode), ..BucketOptions::default() };
    expect_ok(
        &mut cluster,
        BucketChange::Create(options).for_bucket(BUCKET).with_timeout(TIMEOUT_MS),
    );
    cluster.wait(2_000);
    cluster
}

fn expect_ok(cluster: &mut TestCluster, request: Request) {
    let response = cluster.request(0, request, TIMEOUT_MS);
    assert!(matches!(response, Some(Response::Bucket(_) | Response::Written(_))), "{response:?}");
}

fn put(cluster: &mut TestCluster, keys: Range<u128>, ttl_ms: Option<u64>) {
    for number in keys {
        let write = WriteRequest {
            bucket: BUCKET.to_owned(),
            key: number.to_string().into(),
            value: Some(Bytes::new()),
            op_id: Bytes::copy_from_slice(&number.to_be_bytes()),
            ttl_ms,
            timeout_ms: TIMEOUT_MS,
            ..WriteRequest::default()
        };
        expect_ok(cluster, Request::Put(write));
    }
    cluster.wait(500);
}

/// Counts the keys of a table on all nodes.
fn row_count(cluster: &TestCluster, table: Table) -> usize {
    cluster.world.processes.iter().map(|process| process.disk.keys(table).len()).sum()
}

fn values_read(cluster: &TestCluster) -> usize {
    cluster.world.processes.iter().map(|process| process.disk.values_read).sum()
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn expiry_and_gc_read_only_due_records() {
    let mut cluster = cluster_with_bucket(610, Mode::Siblings);
    put(&mut cluster, 0..200, None);
    assert_eq!(row_count(&cluster, Table::DueWork), 0);
    put(&mut cluster, 200..400, Some(86_400_000));
    put(&mut cluster, 400..410, Some(1_000));
    let before = values_read(&cluster);
    cluster.wait(40_000);
    assert_eq!(row_count(&cluster, Table::Objects), 3 * 400);
    assert_eq!(row_count(&cluster, Table::DueWork), 3 * 200);
    let after = values_read(&cluster);
    assert!(after - before < 3 * 10 * 10, "{} values were read", after - before);
    cluster.wait(70_000);
    assert_eq!(values_read(&cluster), after, "idle nodes read nothing");
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn values_expire_after_restart_with_one_owner_down() {
    for mode in [Mode::Siblings, Mode::Strong] {
        let mut cluster = cluster_with_bucket(611, mode);
        put(&mut cluster, 0..60, Some(5_000));
        cluster.world.crash(0, None);
        cluster.world.crash(1, None);
        cluster.world.start(1);
        cluster.wait(28_000);
        for process in &cluster.world.processes[1..] {
            for (key, bytes) in process.disk.objects().unwrap() {
                let record =
                    format::decode(&RecordKey::parse_store_key(&key).unwrap(), &bytes).unwrap();
                assert!(record.version_set.is_all_tombstones(), "{mode:?} on {}", process.name);
            }
        }
        cluster.world.start(0);
        cluster.wait(60_000);
        assert_eq!(
            row_count(&cluster, Table::Objects) + row_count(&cluster, Table::DueWork),
            0,
            "{mode:?}"
        );
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn expiry_schedule_follows_ring_change_and_bucket_drop() {
    let mut cluster = cluster_with_bucket(612, Mode::Siblings);
    put(&mut cluster, 0..40, Some(86_400_000));
    let digest = cluster.stage(0, &[(NodeChange::Leave, 1)]);
    assert!(cluster.ring_request(0, commit(&digest)).is_ok());
    cluster.wait_until_settled();
    cluster.wait(10_000);
    assert!(cluster.world.processes[1].disk.keys(Table::DueWork).is_empty());
    assert_eq!(row_count(&cluster, Table::DueWork), 3 * 40);
    expect_ok(&mut cluster, BucketChange::Drop.for_bucket(BUCKET).with_timeout(TIMEOUT_MS));
    cluster.wait(10_000);
    assert_eq!(row_count(&cluster, Table::DueWork), 0);
}
