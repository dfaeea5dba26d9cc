//! Retries on busy keys, and clients with wrong clocks, in every mode of bucket.

use bytes::Bytes;
use quorate_core::node::StateView;
use quorate_model::{
    storage::{RecordKey, format},
    versions::{
        RETAINED_OP_IDS_MAX, RETRIED_OPS_MAX, VersionSet, WRITER_RETENTION_MS, WRITERS_MAX,
    },
};
use quorate_ring::{Placement, Token};
use quorate_sim::{
    test_cluster::{
        TestCluster,
        admin::{NodeChange, commit},
    },
    world::{clock::unix_ms, key_owners::TOKEN_SEED},
};
use quorate_wire::{
    BucketChange, BucketOptions, Condition, ErrorBody, ErrorCode, GetReply, GetRequest, Limit,
    Mode, OpIdAllocator, Request, Response, UpdateKind, WriteReply, WriteRequest,
};

const MODES: [Mode; 4] = [Mode::Siblings, Mode::Lww, Mode::Strong, Mode::Counter];
const BUCKET: &str = "retried";
/// How long it takes a healthy cluster's watermark to pass the retry window of a write.
const UNTIL_IDS_AGE_MS: u64 = WRITER_RETENTION_MS + 15_000;
const HOUR_MS: i64 = 3_600_000;

/// One key in a cluster of five nodes, and the client-library state that generates its operation ids.
struct RetryFixture {
    cluster: TestCluster,
    mode: Mode,
    writers: OpIdAllocator,
    id_counter: u64,
    context: Option<Bytes>,
    /// How far all clocks were set ahead.
    ahead_ms: i64,
}

impl RetryFixture {
    fn new(mode: Mode, ttl_ms: u64) -> Self {
        Self::with_replicas(mode, ttl_ms, 5)
    }

    fn with_replicas(mode: Mode, ttl_ms: u64, n: u8) -> Self {
        let mut cluster = TestCluster::new(1);
        let options = BucketOptions {
            mode: Some(mode),
            n: Some(n),
            ttl_ms: Some(ttl_ms),
            ..BucketOptions::default()
        };
        cluster.request(
            0,
            BucketChange::Create(options).for_bucket(BUCKET).with_timeout(5_000),
            5_000,
        );
        Self {
            cluster,
            mode,
            writers: OpIdAllocator::default(),
            id_counter: 0,
            context: None,
            ahead_ms: 0,
        }
    }

    const fn uses_increments(&self) -> bool {
        matches!(self.mode, Mode::Strong | Mode::Counter)
    }

    /// Returns an operation id as a client library would generate it with a clock `skew_ms` ahead.
    fn next_op_id(&mut self, skew_ms: i64) -> u128 {
        self.id_counter += 1;
        let date_ms =
            unix_ms(self.cluster.world.now).saturating_add_signed(skew_ms + self.ahead_ms);
        self.writers.allocate_op_id(date_ms, || self.id_counter)
    }

    /// Builds a write as an HTTP client would, with a version 7 UUID from a clock that is `skew_ms` ahead.
    fn uuid_v7_write(&mut self, skew_ms: i64, value: u64) -> WriteRequest {
        let id = self.next_op_id(skew_ms) ^ 0xf << 76;
        WriteRequest { retry: true, ..self.write(id, value) }
    }

    /// Returns an increment by `value`, or a put that replaces the last one.
    fn write(&self, id: u128, value: u64) -> WriteRequest {
        WriteRequest {
            bucket: BUCKET.to_owned(),
            key: "key".into(),
            value: Some(if self.mode == Mode::Document {
                format!(r#"{{"n":{value}}}"#).into()
            } else {
                value.to_string().into()
            }),
            update: if self.uses_increments() { UpdateKind::Increment } else { UpdateKind::Set },
            context: self.context.clone().filter(|_| self.mode == Mode::Siblings),
            op_id: Bytes::copy_from_slice(&id.to_be_bytes()),
            timeout_ms: 5_000,
            ..WriteRequest::default()
        }
    }

    fn send(&mut self, node: usize, write: &WriteRequest) -> Result<WriteReply, ErrorBody> {
        match self.cluster.request(node, Request::Put(write.clone()), 5_000) {
            Some(Response::Written(reply)) => {
                self.context = Some(reply.context.clone());
                Ok(reply)
            }
            Some(Response::Error(error)) => Err(error),
            other => panic!("{other:?}"),
        }
    }

    fn resend(&mut self, write: &WriteRequest) -> Result<WriteReply, ErrorBody> {
        let again = WriteRequest { retry: true, resent: true, ..write.clone() };
        self.send(1, &again)
    }

    /// Sends `count` writes of 1, and returns the first.
    fn write_many(&mut self, count: usize) -> WriteRequest {
        let mut first = None;
        for _ in 0..count {
            let id = self.next_op_id(0);
            let write = self.write(id, 1);
            let reply = self.send(0, &write).expect("no fault");
            self.writers.release_op_id(id, Ok(&Response::Written(reply)));
            first.get_or_insert(write);
        }
        first.expect("at least one write")
    }

    /// Stops all nodes, and starts two with wrong clocks. Two of five cannot confirm the time.
    fn restart_with_skewed_clocks(&mut self, skew_ms: i64) {
        self.cluster.wait(1_000);
        for node in 0..self.cluster.world.processes.len() {
            self.cluster.world.crash(node, None);
        }
        for node in 0..2 {
            self.cluster.world.processes[node].clock.set_offset(skew_ms);
            self.cluster.world.start(node);
        }
        self.cluster.wait(15_000);
    }

    fn send_with_w_1(&mut self, write: WriteRequest) -> Result<WriteReply, ErrorBody> {
        self.send(0, &WriteRequest { w: Some(1), ..write })
    }

    fn read(&mut self) -> GetReply {
        self.cluster.wait(50);
        let get = GetRequest {
            bucket: BUCKET.to_owned(),
            key: "key".into(),
            timeout_ms: 5_000,
            ..GetRequest::default()
        };
        match self.cluster.request(2, Request::Get(get), 5_000) {
            Some(Response::Got(reply)) => reply,
            other => panic!("{other:?}"),
        }
    }

    fn values(&mut self) -> Vec<Bytes> {
        let siblings = self.read().siblings.into_iter();
        siblings.filter_map(|version| version.value).collect()
    }

    fn delete(&mut self) {
        let id = self.next_op_id(0);
        let delete = WriteRequest {
            value: None,
            update: UpdateKind::Set,
            context: self.read().context,
            ..self.write(id, 0)
        };
        let reply = self.cluster.request(0, Request::Delete(delete), 5_000);
        assert!(matches!(reply, Some(Response::Written(_))), "{reply:?}");
        self.cluster.wait(100);
    }

    /// Cuts a node off, writes the value 1,000 through node 0, and retries that write on the cut-off node.
    fn strand_retry(&mut self, node: usize) {
        self.write_many(1);
        self.cluster.wait(UNTIL_IDS_AGE_MS);
        self.cluster.world.isolate(node);
        self.cluster.wait(10_000);
        let id = self.next_op_id(0);
        let first = self.write(id, 1_000);
        let context = self.send(0, &first).expect("a majority is connected").context;
        let retry = WriteRequest { w: Some(1), retry: true, resent: true, ..first };
        self.send(node, &retry).expect("one copy suffices");
        self.context = Some(context);
    }

    /// Writes 300 times: enough, and over a long enough time, for a healthy key to forget the earlier ids.
    fn outlast_retry_window(&mut self) {
        for _ in 0..2 {
            self.write_many(150);
            self.cluster.wait(UNTIL_IDS_AGE_MS);
        }
    }

    fn set_clocks(&mut self, ahead_ms: i64) {
        self.cluster.world.set_clocks(ahead_ms);
        self.ahead_ms = ahead_ms;
        self.cluster.wait(10_000);
    }

    fn node(&self, node: usize) -> StateView<'_> {
        self.cluster.world.processes[node].machine.as_ref().expect("the node runs").state_view()
    }

    /// Returns the key's record on a node, and its size in bytes.
    fn record(&self, node: usize) -> (VersionSet, usize) {
        let objects = self.cluster.world.processes[node].disk.objects().unwrap_or_default();
        let record = objects.iter().find_map(|(key, bytes)| {
            let key = RecordKey::parse_store_key(key).filter(|key| key.key == "key")?;
            let record = format::decode(&key, bytes).ok()?;
            Some((record.version_set, bytes.len()))
        });
        record.expect("the node has the key")
    }
}

fn exceeded_limit(response: Result<WriteReply, ErrorBody>) -> Option<Limit> {
    response.err()?.limit
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn retry_applies_once_despite_many_intervening_writes() {
    for mode in MODES {
        let mut key = RetryFixture::new(mode, 0);
        let [applied, lost] = [10_000, 100_000].map(|value| {
            let id = key.next_op_id(0);
            key.write(id, value)
        });
        key.send(0, &applied).unwrap();
        let acked =
            key.write_many(if key.uses_increments() { 600 } else { RETAINED_OP_IDS_MAX + 300 });
        assert!(key.resend(&applied).unwrap().resent);
        // This id is forgotten, as its writer has sent later writes. An LWW retry keeps its old timestamp.
        let forgotten = (mode != Mode::Lww).then_some(Limit::RememberedOperations);
        assert_eq!(exceeded_limit(key.resend(&acked)), forgotten, "{mode}");
        key.resend(&lost).unwrap();
        let mut values = key.values();
        values.sort();
        match mode {
            Mode::Siblings => assert_eq!(values, ["1", "100000"]),
            Mode::Lww => assert_eq!(values, ["1"]),
            Mode::Document => unreachable!("these values are no JSON objects"),
            Mode::Strong | Mode::Counter => {
                assert_eq!(values, ["110600"]);
                assert_eq!(key.record(0).0, key.record(3).0);
                assert!(key.record(0).1 < 4_000, "one entry for each writer");
            }
        }
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn retry_of_possibly_forgotten_op_id_is_not_reapplied() {
    for mode in MODES {
        let mut key = RetryFixture::new(mode, 0);
        let id = key.next_op_id(0);
        let create = WriteRequest { condition: Condition::IfAbsent, ..key.write(id, 1_000) };
        key.send(0, &create).unwrap();
        let foreign = key.uuid_v7_write(0, 1);
        key.send(0, &foreign).unwrap();
        key.write_many(1);
        key.cluster.wait(UNTIL_IDS_AGE_MS);
        key.write_many(198);
        assert_eq!(exceeded_limit(key.resend(&foreign)), Some(Limit::RememberedOperations));
        // A counter still has this id, in the otherwise unused subtotal of the key's first replica.
        let forgotten = (mode != Mode::Counter).then_some(Limit::RememberedOperations);
        assert_eq!(key.resend(&create).err().map(|it| it.limit), forgotten.map(Some), "{mode}");
        assert_eq!(key.values(), [if key.uses_increments() { "1200" } else { "1" }]);
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn forgotten_retry_without_a_date_is_not_reapplied() {
    for mode in MODES.into_iter().chain([Mode::Document]) {
        let mut key = RetryFixture::new(mode, 0);
        let [applied, lost] = [1, 2].map(|id| WriteRequest { retry: true, ..key.write(id, 1_000) });
        key.send(0, &applied).unwrap();
        key.resend(&lost).unwrap();
        key.outlast_retry_window();
        let values = key.values();
        assert_eq!(
            exceeded_limit(key.resend(&applied)),
            Some(Limit::RememberedOperations),
            "{mode}"
        );
        assert_eq!(key.values(), values);
    }
}

/// Within an hour, the first attempt may have been applied, deleted and purged.
#[test]
fn retry_after_the_window_is_recognised_or_fails() {
    for mode in MODES.into_iter().chain([Mode::Document]) {
        let mut key = RetryFixture::new(mode, 0);
        key.cluster.wait(1_000);
        let write = key.uuid_v7_write(-HOUR_MS, 1);
        assert_eq!(exceeded_limit(key.resend(&write)), Some(Limit::RememberedOperations), "{mode}");
        key.send(0, &write).unwrap();
        key.resend(&write).unwrap();
    }
}

#[test]
fn stranded_first_attempt_does_not_undo_delete_of_busy_key() {
    for mode in [Mode::Counter, Mode::Siblings, Mode::Document, Mode::Lww] {
        let mut key = RetryFixture::new(mode, 0);
        key.cluster.wait(1_000);
        key.cluster.world.isolate(4);
        key.cluster.wait(10_000);
        let first = WriteRequest { w: Some(1), ..key.uuid_v7_write(0, 7) };
        key.send(4, &first).unwrap();
        key.resend(&first).unwrap();
        key.cluster.wait(100);
        key.write_many(1);
        key.cluster.wait(UNTIL_IDS_AGE_MS);
        key.write_many(150);
        key.delete();
        assert!(key.record(0).0.is_all_tombstones(), "{mode}");
        assert!(!key.record(4).0.is_all_tombstones(), "{mode}");

        key.cluster.world.network.heal();
        key.cluster.wait(30_000);
        for node in 0..5 {
            let (record, _) = key.record(node);
            let is_zero = record.counter().is_some_and(|counter| counter.value() == Some(0));
            assert!(record.is_all_tombstones() || is_zero, "{mode}: {record:?}");
        }
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn retry_stranded_for_a_day_does_not_undo_delete() {
    for mode in [Mode::Siblings, Mode::Document, Mode::Lww] {
        let mut key = RetryFixture::new(mode, 0);
        key.strand_retry(4);
        key.outlast_retry_window();
        key.set_clocks(24 * HOUR_MS);
        key.write_many(100);
        key.delete();
        key.cluster.world.network.heal();
        key.cluster.wait(30_000);
        assert!((0..5).all(|node| key.record(node).0.is_all_tombstones()), "{mode}");
        assert_eq!(key.node(0).retry_watermark().early_evictions, 0);
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn increment_stranded_on_any_node_counts_once_across_restarts() {
    // With three replicas, two of the nodes keep the retry as a hint.
    for stranded in 1..5 {
        let mut key = RetryFixture::with_replicas(Mode::Counter, 0, 3);
        key.strand_retry(stranded);
        for node in 0..5 {
            key.cluster.world.crash(node, None);
            key.cluster.world.start(node);
            key.cluster.wait(10_000);
        }
        key.outlast_retry_window();
        key.write_many(150);
        key.cluster.world.network.heal();
        key.outlast_retry_window();
        assert_eq!(key.values(), ["1751"], "stranded on node {stranded}");
        assert!((0..5).all(|node| key.node(node).retry_watermark().lag.as_secs() < 10));
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn watermark_waits_for_node_that_is_reachable_but_stores_nothing() {
    let mut key = RetryFixture::new(Mode::Counter, 0);
    key.cluster.wait(UNTIL_IDS_AGE_MS);
    // The links fail too briefly for anybody to notice.
    key.cluster.world.isolate(4);
    let first = WriteRequest { w: Some(1), ..key.uuid_v7_write(0, 1_000) };
    key.send(0, &first).unwrap();
    key.send(4, &WriteRequest { resent: true, timeout_ms: 200, ..first }).unwrap();
    key.cluster.world.processes[4].disk.set_full(true);
    key.cluster.world.network.heal();
    key.outlast_retry_window();
    key.write_many(150);
    // Anti-entropy has already spread the retry, but the node that applied it cannot know that.
    assert!(key.node(0).retry_watermark().lag.as_millis() > u128::from(UNTIL_IDS_AGE_MS));
    key.cluster.world.processes[4].disk.set_full(false);
    key.cluster.wait(UNTIL_IDS_AGE_MS);
    assert_eq!(key.values(), ["1450"]);
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn ids_dropped_after_longest_partition_are_counted() {
    for mode in [Mode::Siblings, Mode::Counter] {
        let mut key = RetryFixture::new(mode, 0);
        key.strand_retry(4);
        key.outlast_retry_window();
        assert_eq!(key.node(0).retry_watermark().early_evictions, 0);
        key.set_clocks(26 * HOUR_MS);
        key.write_many(150);
        let watermark = key.node(0).retry_watermark();
        assert!(watermark.early_evictions > 0 && watermark.lag.as_secs() > 26 * 3_600, "{mode}");
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn ids_beyond_limit_of_writers_are_dropped_and_counted_during_outage() {
    for mode in [Mode::Siblings, Mode::Counter] {
        let mut key = RetryFixture::new(mode, 0);
        key.cluster.world.crash(4, None);
        // Returns the size of the record, and the number of evictions.
        let mut add_writers = |count| {
            for _ in 0..count {
                key.writers = OpIdAllocator::default();
                key.write_many(1);
            }
            key.cluster.wait(UNTIL_IDS_AGE_MS);
            (key.record(0).1, key.node(0).retry_watermark().early_evictions)
        };
        let (full_bytes, evictions) = add_writers(WRITERS_MAX);
        assert_eq!(evictions, 0, "{mode}");
        let (bytes, evictions) = add_writers(WRITERS_MAX / 2);
        let bytes_max = full_bytes * (WRITERS_MAX + RETAINED_OP_IDS_MAX * 3 / 2) / WRITERS_MAX;
        assert!(evictions > 0 && bytes < bytes_max, "{mode}: {full_bytes} grew to {bytes} bytes");
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn counter_keeps_no_ids_of_writers_that_moved_to_other_keys_during_outage() {
    let mut key = RetryFixture::new(Mode::Counter, 0);
    key.cluster.world.crash(4, None);
    for _ in 0..200 {
        key.writers = OpIdAllocator::default();
        key.write_many(1);
        let id = key.next_op_id(0);
        key.send(0, &WriteRequest { key: "other".into(), ..key.write(id, 1) }).unwrap();
    }
    key.outlast_retry_window();
    key.write_many(150);
    let (record, _) = key.record(0);
    assert!(
        record.counter().unwrap().subtotals.values().all(|subtotal| subtotal.recent.len() < 150)
    );
    assert_eq!(key.node(0).retry_watermark().early_evictions, 0);
}

#[test]
fn retry_is_not_reapplied_if_its_failed_read_saw_first_attempt() {
    retry_after_failed_read(1);
}

#[test]
fn retry_is_not_reapplied_if_its_failed_read_met_a_large_value() {
    retry_after_failed_read(8_000);
}

fn retry_after_failed_read(value_bytes: usize) {
    let mut key = RetryFixture::new(Mode::Lww, 0);
    key.cluster.wait(1_000);
    key.cluster.world.isolate(4);
    // An id without a date gives each attempt a new timestamp.
    let first = WriteRequest { retry: true, ..key.write(1, 7) };
    key.send(0, &first).unwrap();
    let id = key.next_op_id(0);
    key.send(0, &WriteRequest { value: Some(vec![b'1'; value_bytes].into()), ..key.write(id, 1) })
        .unwrap();
    key.cluster.wait(50);
    let (replaced, _) = key.record(1);

    // Node 4 has neither write, and only one of the other replicas responds to its read.
    for node in [0, 2, 3] {
        key.cluster.world.crash(node, None);
    }
    key.cluster.world.network.heal();
    // With a longer timeout, anti-entropy would bring the record before the read fails.
    let retry = WriteRequest { w: Some(1), resent: true, timeout_ms: 300, ..first };
    key.send(4, &retry).unwrap();
    key.cluster.wait(50);
    assert_eq!(key.record(4).0.version_vector(), replaced.version_vector());
}

#[test]
fn stranded_first_attempt_does_not_return_as_sibling() {
    let mut cluster = TestCluster::new(1);
    let (stranded, healthy) = (cluster.owner(0, 0), cluster.owner(0, 1));
    cluster.world.isolate(stranded);
    let (retried, _) = cluster.put(stranded, 0, None);
    let mut seen = cluster.send(healthy, retried).context();
    assert_eq!(cluster.world.history.op(retried).dots.len(), 2);
    for _ in 0..200 {
        seen = cluster.put(healthy, 0, Some(seen)).1.context();
        cluster.wait(400);
    }
    assert!(!cluster.world.history.may_be_forgotten(retried, cluster.world.now));
    cluster.world.network.heal();
    cluster.wait(15_000);
    assert_eq!(cluster.get(healthy, 0, 3).ops().len(), 1);
    cluster.finish();
}

#[test]
fn retried_op_ids_are_bounded_by_count_and_age() {
    let mut key = RetryFixture::new(Mode::Siblings, 0);
    let mut retry_many = |count| {
        for _ in 0..count {
            let id = key.next_op_id(0);
            let reply = key.resend(&key.write(id, 1)).unwrap();
            key.writers.release_op_id(id, Ok(&Response::Written(reply)));
        }
        key.cluster.wait(100);
        key.record(0).0.retried_ops().collect::<Vec<_>>()
    };
    let oldest = retry_many(1)[0];
    assert!(retry_many(RETRIED_OPS_MAX - 1).contains(&oldest));
    let newest = retry_many(1);
    assert!(newest.len() == RETRIED_OPS_MAX && !newest.contains(&oldest));
    for (days, count) in [(1, RETRIED_OPS_MAX), (6, RETRIED_OPS_MAX), (8, RETRIED_OPS_MAX), (9, 0)]
    {
        key.cluster.world.set_clocks(days * 86_400_000);
        key.cluster.wait(UNTIL_IDS_AGE_MS);
        let write = key.uuid_v7_write(days * 86_400_000, 1);
        key.send(0, &write).unwrap();
        key.cluster.wait(100);
        assert_eq!(key.record(0).0.retried_ops().count(), count, "day {days}");
    }
}

#[test]
fn increments_share_retry_entries_instead_of_copying_them() {
    let mut key = RetryFixture::new(Mode::Counter, 0);
    for _ in 0..20 {
        let increment = key.uuid_v7_write(0, 1);
        key.resend(&increment).unwrap();
    }
    key.cluster.wait(100);
    let (before, _) = key.record(1);
    key.write_many(1);
    assert_eq!(key.values(), ["21"]);
    let mut merged = before.clone();
    assert!(merged.merge(&key.record(0).0));
    let [old, new] = [&before, &merged].map(|state| &state.counter().unwrap().duplicates);
    assert_eq!(new.len(), 20);
    assert!(std::ptr::eq(old.bytes(), new.bytes()));
}

#[test]
fn counter_delta_omits_retry_entries_unless_replica_has_other_entries() {
    let mut key = RetryFixture::new(Mode::Counter, 0);
    for turn in 0..60 {
        key.cluster.world.network.set_cut(1, 4, turn == 59);
        let increment = key.uuid_v7_write(0, 1);
        key.resend(&increment).unwrap();
        key.cluster.wait(10);
    }
    for base_missing in [1, 0] {
        let before = key.cluster.world.delta_counts;
        key.write_many(1);
        key.cluster.wait(20);
        let after = key.cluster.world.delta_counts;
        assert_eq!(after.delta - before.delta, 4);
        assert_eq!(after.base_missing - before.base_missing, base_missing);
        assert!((1..5).all(|node| key.record(node) == key.record(0)));
    }
    assert_eq!(key.values(), ["62"]);
}

#[test]
fn delta_carries_retried_id_to_replica_that_saw_only_its_context() {
    let mut key = RetryFixture::new(Mode::Siblings, 0);
    key.write_many(60);
    key.cluster.world.network.set_cut(1, 4, true);
    let id = key.next_op_id(0);
    key.resend(&key.write(id, 1)).unwrap();
    let id = key.next_op_id(0);
    key.send(4, &key.write(id, 2)).unwrap();
    key.cluster.wait(10);
    assert_eq!(key.record(4).0.retried_ops().count(), 0);
    let full_records = key.cluster.world.delta_counts.full_records;
    key.write_many(1);
    key.cluster.wait(10);
    assert_eq!(key.cluster.world.delta_counts.full_records, full_records);
    assert_eq!(key.record(4).0.retried_ops().count(), 1);
}

#[test]
fn counter_with_retry_entry_keeps_its_released_hash() {
    let mut key = RetryFixture::new(Mode::Counter, 0);
    let increment = key.uuid_v7_write(0, 1);
    key.resend(&increment).unwrap();
    key.cluster.wait(100);
    let (record, _) = key.record(1);
    let counter = record.counter().unwrap();
    let (actor, subtotal) = counter.subtotals.first_key_value().unwrap();
    let uuid = actor.uuid.get().to_le_bytes();
    let dot = [&uuid[..], &actor.epoch.to_le_bytes(), &1_u64.to_le_bytes()].concat();
    let op = subtotal.recent[0].increment.op.to_bytes();
    // The subtotal with nothing deleted, the retry entry, and then three rounds and two times.
    let input = [&dot[..], &[0; 8], &op, &dot, &[0; 64]].concat();
    assert_eq!(counter.hash(), xxhash_rust::xxh3::xxh3_64(&input));
}

#[test]
fn slow_clock_does_not_evict_own_op_ids_early() {
    let mut key = RetryFixture::new(Mode::Siblings, 0);
    key.write_many(100);
    key.restart_with_skewed_clocks(-3_600_000);
    for value in 0..100 {
        let undated = key.uuid_v7_write(600_000, value);
        key.send_with_w_1(undated).unwrap();
    }
    let (record, ..) = key.record(0);
    assert_eq!(record.dedup_horizon_ms(), 0);
    assert!(record.superseded_ops().all(|known| unix_ms(0) <= known.at_ms));
}

#[test]
fn own_op_id_dated_by_slow_clock_is_remembered_after_clocks_agree() {
    let mut key = RetryFixture::new(Mode::Siblings, 0);
    key.restart_with_skewed_clocks(-HOUR_MS);
    let undated = |key: &RetryFixture, id| WriteRequest { retry: true, ..key.write(id, 7) };
    let first = undated(&key, 1);
    key.send_with_w_1(first.clone()).unwrap();
    key.send_with_w_1(undated(&key, 2)).unwrap();
    for node in 2..5 {
        key.cluster.world.start(node);
    }
    key.cluster.wait(20_000);
    key.write_many(1);
    key.send(0, &first).unwrap();
    assert_eq!(key.values(), ["1"]);
}

#[test]
fn retry_is_deduplicated_after_clocks_are_set_back() {
    let mut key = RetryFixture::new(Mode::Siblings, 0);
    key.cluster.world.set_clocks(240_000);
    key.cluster.wait(5_000);
    key.write_many(100);
    key.cluster.world.set_clocks(0);
    key.cluster.wait(5_000);
    let replaced = key.uuid_v7_write(0, 7);
    key.send(0, &replaced).unwrap();
    key.write_many(100);
    key.resend(&replaced).unwrap();
    assert_eq!(key.values(), ["1"]);
}

#[test]
fn slow_clock_does_not_report_new_op_id_as_forgotten() {
    let mut key = RetryFixture::new(Mode::Siblings, 0);
    let forgotten = key.uuid_v7_write(0, 1);
    key.send(0, &forgotten).unwrap();
    key.write_many(1);
    key.cluster.wait(UNTIL_IDS_AGE_MS);
    key.write_many(198);
    key.restart_with_skewed_clocks(-3_600_000);
    let undated = key.uuid_v7_write(600_000, 2);
    let rejection = key.send_with_w_1(undated).unwrap_err();
    assert_eq!(rejection.limit, Some(Limit::ClocksCompared));
}

/// To a slow clock, the id seems to lie in the future, and so to have no date. Another node can use its date,
/// so the error must let the client try again.
#[test]
fn slow_clock_does_not_end_the_retries_of_a_dated_lww_write() {
    let mut key = RetryFixture::new(Mode::Lww, 0);
    key.restart_with_skewed_clocks(-13_000);
    let write = WriteRequest { w: Some(1), ..key.uuid_v7_write(0, 1) };
    assert_eq!(key.resend(&write).unwrap_err().limit, Some(Limit::ClocksCompared));
}

#[test]
fn increment_on_fast_clock_takes_time_from_op_id() {
    let mut key = RetryFixture::new(Mode::Counter, 0);
    key.restart_with_skewed_clocks(240_000);
    let increment = key.uuid_v7_write(0, 1);
    key.send_with_w_1(increment).unwrap();
    key.cluster.wait(100);
    let (record, ..) = key.record(0);
    let compaction =
        record.counter().unwrap().propose_compaction(&[], unix_ms(key.cluster.world.now));
    assert!(compaction.is_some());
}

#[test]
fn future_dated_write_is_rejected_with_cluster_time() {
    for mode in MODES {
        let mut key = RetryFixture::new(mode, 0);
        let id = key.next_op_id(3_000);
        let six_days = WriteRequest {
            issued_ms: unix_ms(key.cluster.world.now) + 6 * 86_400_000,
            ..key.write(1, 1)
        };
        let fast_clock = key.uses_increments().then(|| key.uuid_v7_write(25_000, 1));
        for write in [key.write(id, 1), six_days].into_iter().chain(fast_clock) {
            let error = key.send(0, &write).unwrap_err();
            assert_eq!(error.code, ErrorCode::InvalidArgument);
            assert_eq!(error.limit, Some(Limit::FutureDate));
            let time = unix_ms(key.cluster.world.now) / 100_000;
            assert!(error.message.contains(&time.to_string()), "{error}");
        }
        assert!(key.values().is_empty());
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn client_clock_skew_affects_neither_order_expiry_nor_retries() {
    for mode in MODES {
        for skew_ms in [-7_200_000, -30_000, 1_900, 7_200_000] {
            let mut key = RetryFixture::new(mode, 20_000);
            let began_ms = unix_ms(key.cluster.world.now);
            let first = key.uuid_v7_write(skew_ms, 1);
            key.send(0, &first).unwrap();
            for _ in 0..if key.uses_increments() { 150 } else { 1 } {
                let other = key.uuid_v7_write(0, 1);
                key.resend(&other).unwrap();
            }
            let last = key.uuid_v7_write(skew_ms, 1_000);
            key.send(3, &last).unwrap();
            key.resend(&first).unwrap();
            assert_eq!(key.values(), [if key.uses_increments() { "1151" } else { "1000" }]);
            let begins_ms = key.read().siblings[0].expires_at_ms.unwrap() - 20_000;
            let meanwhile = began_ms - 10..=unix_ms(key.cluster.world.now);
            assert!(meanwhile.contains(&begins_ms), "{mode}, {skew_ms}");
        }
    }
}

#[test]
fn old_op_id_date_does_not_backdate_record() {
    let mut key = RetryFixture::new(Mode::Siblings, 0);
    let id = key.next_op_id(-3_600_000);
    let began_ms = unix_ms(key.cluster.world.now);
    key.send(0, &key.write(id, 1)).unwrap();
    key.cluster.wait(50);
    assert!(began_ms - 10 <= key.record(0).0.modified_at_ms());
}

#[test]
fn failed_condition_is_marked_definite_only_for_resent_strong_write() {
    for mode in [Mode::Siblings, Mode::Strong] {
        let mut key = RetryFixture::new(mode, 0);
        key.write_many(1);
        let id = key.next_op_id(0);
        let create =
            WriteRequest { condition: Condition::IfAbsent, context: None, ..key.write(id, 1) };
        assert!(!key.send(0, &create).unwrap_err().definite);
        assert_eq!(key.resend(&create).unwrap_err().definite, mode == Mode::Strong);
    }
}

/// The watermark no longer waits for the removed node, so the key forgets the id of its stranded retry. The
/// join is staged first, so that the members admit the node before it knows of its removal.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn retry_stranded_on_removed_node_does_not_return_with_it() {
    for (mode, n, expected) in [(Mode::Counter, 3, "1301"), (Mode::Siblings, 5, "1")] {
        let mut key = RetryFixture::with_replicas(mode, 0, n);
        // With three replicas, remove a node that keeps the retry as a hint.
        let config = key.cluster.config();
        let owners =
            config.ring.owners(Token::for_key(TOKEN_SEED, BUCKET, b"key"), Placement::new(n));
        let is_fallback = |node: &usize| !owners.contains(&key.cluster.world.processes[*node].id);
        let removed = (1..5).find(is_fallback).unwrap_or(4);
        key.strand_retry(removed);
        key.cluster.wait(10_000);
        let digest = key.cluster.stage(0, &[(NodeChange::Remove, removed)]);
        key.cluster.ring_request(0, commit(&digest)).expect("the commit succeeds");
        key.cluster.wait(UNTIL_IDS_AGE_MS);
        key.outlast_retry_window();

        let digest = key.cluster.stage(0, &[(NodeChange::Join, removed)]);
        key.cluster.world.network.heal();
        key.cluster.wait(20_000);
        key.cluster.ring_request(0, commit(&digest)).expect("the node is empty");
        key.cluster.wait(1_000);
        key.cluster.wait_until_settled();
        key.cluster.wait(10_000);
        assert_eq!(key.values(), [expected], "{mode} on node {removed}");
        assert_eq!(key.node(removed).quarantine_totals().0, 1, "{mode} on node {removed}");
    }
}
