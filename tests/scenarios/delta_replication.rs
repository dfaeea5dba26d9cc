//! Writes are replicated as deltas. A replica that lacks a delta's base version gets the full record.

use bytes::Bytes;
use quorate_model::storage::{Table, format};
use quorate_sim::{
    Options,
    clients::history::ReadContext,
    oracle::observe::{delta_write_counts::DeltaCounts, digest_read_counts::DigestCounts},
    test_cluster::TestCluster,
};
use quorate_wire::{Condition, GetRequest, Request, Response, UpdateKind, WriteRequest};

const KEY: u32 = 0;
const SMALL_BYTES: usize = 100;
const LARGE_BYTES: usize = 100_000;
const STRONG_BUCKET: &str = "counters";

fn owners(cluster: &TestCluster) -> [usize; 3] {
    [0, 1, 2].map(|position| cluster.owner(KEY, position))
}

/// Runs `action`, waits for replication to finish, and counts the writes sent to replicas.
fn count_writes<T>(
    cluster: &mut TestCluster,
    action: impl FnOnce(&mut TestCluster) -> T,
) -> (T, DeltaCounts) {
    cluster.wait(50);
    cluster.world.delta_counts = DeltaCounts::default();
    let result = action(cluster);
    cluster.wait(50);
    (result, cluster.world.delta_counts)
}

/// Returns the counts of deltas sent, deltas whose base was missing, and full records sent.
const fn counts_by_kind(writes: DeltaCounts) -> [u64; 3] {
    [writes.delta, writes.base_missing, writes.full_records]
}

/// Replaces the key's value `times` times. Returns the last context.
fn overwrite(
    cluster: &mut TestCluster,
    node: usize,
    mut seen: Option<ReadContext>,
    times: usize,
) -> Option<ReadContext> {
    for _ in 0..times {
        seen = Some(cluster.put_large(node, KEY, seen, SMALL_BYTES).1.context());
    }
    seen
}

fn replicas_agree(cluster: &TestCluster) -> bool {
    let [a, b, c] = owners(cluster).map(|node| cluster.world.stored_record(node, KEY));
    a == b && b == c
}

#[test]
#[expect(clippy::print_stdout, reason = "the test prints its measurements")]
fn delta_for_small_sibling_omits_large_sibling() {
    let mut cluster = TestCluster::new(1);
    let [a, ..] = owners(&cluster);
    let (large, _) = cluster.put_large(a, KEY, None, LARGE_BYTES);
    let ((small, _), writes) =
        count_writes(&mut cluster, |cluster| cluster.put_large(a, KEY, None, SMALL_BYTES));
    println!(
        "{writes:?}, stored: {:?}",
        cluster.world.stored_record(a, KEY).map(|bytes| bytes.len())
    );
    assert_eq!(counts_by_kind(writes), [2, 0, 0]);
    assert!(writes.bytes < 2 * (SMALL_BYTES + 200), "{writes:?}");
    assert!(replicas_agree(&cluster));
    assert_eq!(cluster.get(a, KEY, 3).ops(), [large, small]);
    cluster.finish();
}

#[test]
#[expect(clippy::print_stdout, reason = "the test prints its measurements")]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn replicated_bytes_do_not_grow_with_key_history() {
    let mut cluster = TestCluster::new(2);
    let [a, ..] = owners(&cluster);
    let mut seen = None;
    for (before, expected) in [(1, [0, 0, 2]), (62, [2, 0, 0]), (1_000, [2, 0, 0])] {
        seen = overwrite(&mut cluster, a, seen, before);
        // Use the cheaper of two puts, because one may coincide with a compaction that sends the full record.
        let two = [(); 2].map(|()| {
            let writes;
            (seen, writes) =
                count_writes(&mut cluster, |cluster| overwrite(cluster, a, seen.take(), 1));
            writes
        });
        let writes = two.into_iter().min_by_key(|writes| writes.bytes).unwrap();
        println!(
            "{two:?}, stored: {:?}",
            cluster.world.stored_record(a, KEY).map(|bytes| bytes.len())
        );
        assert_eq!(counts_by_kind(writes), expected);
        assert!(writes.bytes < 2 * (SMALL_BYTES + 200), "{writes:?}");
        assert!(replicas_agree(&cluster));
    }
    cluster.world.digest_counts = DigestCounts::default();
    cluster.get(a, KEY, 3);
    let responses = cluster.world.digest_counts;
    assert_eq!(
        (responses.not_modified, responses.full_records),
        (2, 0),
        "reads send no ids either"
    );
    cluster.finish();
}

/// Overwrites `KEY` many times, isolating its third owner before the last writes. Returns the last context.
fn with_stale_replica(seed: u64) -> (TestCluster, Option<ReadContext>) {
    let mut options = Options::fault_free(seed);
    // Disable retries, which send full records and would distort the counts.
    options.workload.retry_after_ack = 0;
    let mut cluster = TestCluster::with_options(options);
    let [a, _, c] = owners(&cluster);
    let context = overwrite(&mut cluster, a, None, 30);
    cluster.wait(50);
    cluster.world.isolate(c);
    let context = overwrite(&mut cluster, a, context, 3);
    (cluster, context)
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn replica_without_delta_base_gets_full_record_after_ack() {
    let (mut cluster, seen) = with_stale_replica(3);
    let [a, _, c] = owners(&cluster);
    let (seen, writes) = count_writes(&mut cluster, |cluster| {
        cluster.world.network.restore_links();
        cluster.world.network.stall(a, c, cluster.world.now + 30_000_000);
        overwrite(cluster, a, seen, 1)
    });
    assert_eq!(counts_by_kind(writes), [2, 1, 1]);
    assert!(replicas_agree(&cluster), "it has the ids that it missed");
    let (_, writes) = count_writes(&mut cluster, |cluster| overwrite(cluster, a, seen, 1));
    assert_eq!(counts_by_kind(writes), [2, 0, 0]);
    cluster.finish();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn quorum_replica_without_delta_base_gets_full_record() {
    let (mut cluster, seen) = with_stale_replica(4);
    let [a, b, c] = owners(&cluster);
    let (_, writes) = count_writes(&mut cluster, |cluster| {
        cluster.world.network.restore_links();
        cluster.world.isolate(b);
        overwrite(cluster, a, seen, 1)
    });
    assert_eq!(counts_by_kind(writes), [2, 1, 1]);
    assert_eq!(cluster.world.stored_record(a, KEY), cluster.world.stored_record(c, KEY));
    cluster.finish();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn delta_carries_replaced_op_ids_unknown_to_replicas() {
    let mut cluster = TestCluster::new(5);
    let [a, b, c] = owners(&cluster);
    cluster.world.isolate(c);
    cluster.put_large(a, KEY, None, LARGE_BYTES);
    // Only the isolated owner `c` applies this write. A client reads it there, and replaces it through `a`.
    let replaced = cluster.prepare_write(KEY, false, None, Condition::None);
    cluster.start_write(c, replaced);
    cluster.wait(50);
    let seen = cluster.get(c, KEY, 1).context();
    let (_, writes) = count_writes(&mut cluster, |cluster| cluster.put(a, KEY, Some(seen)));
    assert_eq!(writes.delta, 2);
    assert_eq!(cluster.world.stored_record(a, KEY), cluster.world.stored_record(b, KEY));
    cluster.world.crash(a, None);
    cluster.send(b, replaced);
    assert_eq!(cluster.world.history.op(replaced).dots.len(), 1, "only one dot is allocated");
    cluster.finish();
}

/// A counter in a strong bucket, and its owners. The first owner proposes the increments.
struct StrongCounter {
    cluster: TestCluster,
    owners: Vec<usize>,
    last_op_id: u128,
}

impl StrongCounter {
    fn increment(&mut self, node: usize, op: u128) -> Option<i64> {
        let put = Request::Put(WriteRequest {
            bucket: STRONG_BUCKET.to_owned(),
            key: "visits".into(),
            value: Some(Bytes::from_static(b"1")),
            update: UpdateKind::Increment,
            op_id: Bytes::copy_from_slice(&op.to_be_bytes()),
            timeout_ms: 2_000,
            ..WriteRequest::default()
        });
        match self.cluster.request(node, put, 2_000) {
            Some(Response::Written(reply)) => reply.number,
            response => panic!("{response:?}"),
        }
    }

    /// Increments the counter `times` times, and counts the resulting writes to replicas.
    fn measure_increments(&mut self, times: usize) -> DeltaCounts {
        self.cluster.world.delta_counts = DeltaCounts::default();
        for _ in 0..times {
            self.last_op_id += 1;
            self.increment(self.owners[0], self.last_op_id);
        }
        self.cluster.wait(50);
        self.cluster.world.delta_counts
    }

    /// Returns the records of the first and of the third owner.
    fn records(&self) -> [Bytes; 2] {
        [self.owners[0], self.owners[2]].map(|node| {
            let records = self.cluster.world.processes[node].disk.objects();
            let (_, bytes) = records.and_then(|mut all| all.pop()).expect("it has the key");
            assert!(!format::is_delta(&bytes));
            bytes
        })
    }
}

#[test]
#[expect(clippy::print_stdout, reason = "the test prints its measurements")]
fn strong_write_delta_contains_only_new_operations() {
    let mut cluster = TestCluster::new(6);
    cluster.fill_bucket(0, STRONG_BUCKET, 3, 0);
    let mut counter = StrongCounter { cluster, owners: Vec::new(), last_op_id: 1 };
    counter.increment(0, 1);
    counter.cluster.wait(50);
    let disks = counter.cluster.world.processes.iter().map(|node| node.disk.objects());
    let holders =
        disks.enumerate().filter(|(_, all)| all.as_ref().is_some_and(|all| !all.is_empty()));
    counter.owners = holders.map(|(node, _)| node).collect();
    counter.measure_increments(100);

    let writes = counter.measure_increments(1);
    let [first, third] = counter.records();
    println!("{writes:?}, stored: {}", first.len());
    assert_eq!(counts_by_kind(writes), [2, 0, 0]);
    assert!(writes.bytes < 2 * 200, "{writes:?}");
    assert_eq!(first, third);

    let c = counter.owners[2];
    counter.cluster.world.isolate(c);
    counter.measure_increments(3);
    counter.cluster.world.network.restore_links();
    assert_eq!(counts_by_kind(counter.measure_increments(1)), [2, 1, 1]);
    let [first, third] = counter.records();
    assert_eq!(first, third, "it has the operations that it missed");
    assert_eq!(counter.increment(c, 103), Some(103), "a retry gets the original response");

    counter.cluster.world.digest_counts = DigestCounts::default();
    let get = Request::Get(GetRequest {
        bucket: STRONG_BUCKET.to_owned(),
        key: "visits".into(),
        timeout_ms: 2_000,
        ..GetRequest::default()
    });
    counter.cluster.wait(50);
    let got = counter.cluster.request(c, get, 2_000);
    assert!(matches!(got, Some(Response::Got(got)) if got.version == Some(106)));
    let responses = counter.cluster.world.digest_counts;
    assert!(responses.not_modified > 0 && responses.full_records == 0, "{responses:?}");
    counter.cluster.finish();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn corrupt_chunk_is_repaired_and_replaced_chunk_is_deleted() {
    let mut cluster = TestCluster::new(7);
    let [a, b, _] = owners(&cluster);
    cluster.put_large(a, KEY, None, LARGE_BYTES);
    let (_, both) = cluster.put_large(a, KEY, None, SMALL_BYTES);
    cluster.wait(50);
    let key = cluster.world.layout.store_keys[0].clone();
    assert!(cluster.world.processes[b].disk.corrupt_chunk(&key));
    assert!(!replicas_agree(&cluster));
    let corrupt = cluster.world.layout.record_keys[0].clone();
    cluster.world.record_corruption(b, corrupt);
    cluster.world.crash(b, None);
    cluster.world.start(b);
    cluster.wait(5_000);
    assert_eq!(cluster.get(a, KEY, 3).ops().len(), 2);
    cluster.wait(5_000);
    assert!(replicas_agree(&cluster));
    cluster.put_large(a, KEY, Some(both.context()), SMALL_BYTES);
    cluster.wait(50);
    for node in owners(&cluster) {
        assert!(cluster.world.processes[node].disk.keys(Table::Chunks).is_empty());
    }
    cluster.finish();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn in_flight_write_restores_lost_chunks() {
    let mut cluster = TestCluster::new(8);
    let [a, ..] = owners(&cluster);
    cluster.put_large(a, KEY, None, LARGE_BYTES);
    cluster.wait(50);
    let key = cluster.world.layout.store_keys[0].clone();
    cluster.world.processes[a].disk.set_slow(true);
    let op = cluster.prepare_write(KEY, false, None, Condition::None);
    let serial = cluster.start_write(a, op);
    while !cluster.world.processes[a].disk.is_writing(&key) {
        cluster.world.step();
    }
    assert!(cluster.world.processes[a].disk.corrupt_chunk(&key));
    cluster.world.lose_block(a, KEY);
    cluster.world.processes[a].disk.set_slow(false);
    // Isolate the node, so that no other replica can repair the record.
    cluster.world.isolate(a);
    cluster.await_result(serial);
    cluster.wait(1_000);
    assert!(cluster.world.record(a, KEY).is_some());
    cluster.world.network.restore_links();
    cluster.finish();
}
