//! Tests that every engine must pass. They run on each engine, and also compare the engines' results.

pub(crate) mod child_process;
mod fault_injection;
mod faults;
pub(crate) mod support;
mod whole_batches_and_erasure;

use bytes::Bytes;
use proptest::prelude::*;
use quorate_model::{
    storage::{
        BucketId, Command, Completion, IoId, RecordKey, Table, UnreadableError, Write,
        format::{self, Record},
        record_chunks,
    },
    versions::{
        ClientPutOrDelete, ClientWriteOutcome, Context, DotAllocator, OpId, RetryStatus,
        apply_client_write,
    },
};

use crate::{
    engine::{CommitError, Engine, ScanBounds, StoreScanPage, SyncMode},
    group_commit::{CommitWorker, Durability},
    memory::MemoryEngine,
    options::EngineKind,
};

/// An engine that can be stopped and started.
trait EngineUnderTest {
    fn engine(&mut self) -> &mut dyn Engine;
    /// Kills the engine, as `kill -9` does, and opens it again.
    fn reopen(&mut self);
}

#[derive(Default)]
struct MemoryFixture(MemoryEngine);

impl EngineUnderTest for MemoryFixture {
    fn engine(&mut self) -> &mut dyn Engine {
        &mut self.0
    }

    fn reopen(&mut self) {
        self.0.simulate_process_kill();
        let opened = self.0.reopen();
        assert_eq!(opened.lost_writes, None);
    }
}

struct DiskFixture {
    kind: EngineKind,
    dir: tempfile::TempDir,
    engine: Option<crate::DiskEngine>,
}

impl DiskFixture {
    fn new(kind: EngineKind) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut subject = Self { kind, dir, engine: None };
        subject.reopen();
        subject
    }
}

impl EngineUnderTest for DiskFixture {
    fn engine(&mut self) -> &mut dyn Engine {
        self.engine.as_mut().unwrap()
    }

    fn reopen(&mut self) {
        self.engine = None;
        let options = crate::DiskOptions {
            engine: Some(self.kind),
            disk_reserve_bytes: 0,
            ..Default::default()
        };
        let (engine, opened) = crate::DiskEngine::open(self.dir.path(), options).unwrap();
        assert_eq!((opened.lost_writes, opened.quarantined), (None, None));
        self.engine = Some(engine);
    }
}

fn text_to_bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn put_op(table: Table, key: &str, value: &str) -> Write {
    Write::Put { table, key: text_to_bytes(key), value: text_to_bytes(value) }
}

fn delete_op(table: Table, key: &str) -> Write {
    Write::Delete { table, key: text_to_bytes(key) }
}

fn scan_bounds(start: &str, end: &str, items_max: usize, bytes_max: usize) -> ScanBounds {
    ScanBounds::new(text_to_bytes(start), text_to_bytes(end), items_max, bytes_max)
}

fn page_keys(page: &StoreScanPage) -> Vec<&str> {
    page.items.iter().map(|(key, _)| std::str::from_utf8(key).unwrap()).collect()
}

fn committed_writes_survive_kill(subject: &mut dyn EngineUnderTest) {
    for (round, persist) in [SyncMode::Now, SyncMode::Later].into_iter().enumerate() {
        let key = format!("key{round}");
        let writes = [put_op(Table::Objects, &key, "a"), put_op(Table::Meta, &key, "b")];
        subject.engine().commit(&writes, persist).unwrap();
        for _ in 0..2 {
            let engine = subject.engine();
            assert_eq!(engine.get(Table::Objects, key.as_bytes()), Ok(Some(text_to_bytes("a"))));
            assert_eq!(engine.get(Table::Meta, key.as_bytes()), Ok(Some(text_to_bytes("b"))));
            subject.reopen();
        }
    }
}

fn tables_are_isolated(subject: &mut dyn EngineUnderTest) {
    let engine = subject.engine();
    engine.commit(&[put_op(Table::Objects, "key", "a")], SyncMode::Now).unwrap();
    assert_eq!(engine.get(Table::Meta, b"key"), Ok(None));
    assert_eq!(engine.scan(Table::Meta, &ScanBounds::whole_table()), Ok(StoreScanPage::default()));
    engine.commit(&[delete_op(Table::Meta, "key")], SyncMode::Now).unwrap();
    assert_eq!(engine.get(Table::Objects, b"key"), Ok(Some(text_to_bytes("a"))));
}

fn last_write_of_key_in_batch_wins(subject: &mut dyn EngineUnderTest) {
    let writes = [
        put_op(Table::Objects, "a", "1"),
        delete_op(Table::Objects, "a"),
        put_op(Table::Objects, "b", "1"),
        put_op(Table::Objects, "b", "2"),
        put_op(Table::Objects, "c", "1"),
        delete_op(Table::Objects, "c"),
        put_op(Table::Objects, "c", ""),
    ];
    subject.engine().commit(&writes, SyncMode::Now).unwrap();
    for _ in 0..2 {
        let engine = subject.engine();
        assert_eq!(engine.get(Table::Objects, b"a"), Ok(None));
        assert_eq!(engine.get(Table::Objects, b"b"), Ok(Some(text_to_bytes("2"))));
        assert_eq!(engine.get(Table::Objects, b"c"), Ok(Some(Bytes::new())));
        subject.reopen();
    }
}

fn scans_are_ordered_and_respect_bounds(subject: &mut dyn EngineUnderTest) {
    let engine = subject.engine();
    let writes = ["b", "a", "ab", "c", "\u{7f}", "aa"].map(|key| put_op(Table::Objects, key, "12"));
    engine.commit(&writes, SyncMode::Now).unwrap();
    let scan = |bounds| engine.scan(Table::Objects, &bounds).unwrap();
    let all = scan(ScanBounds::whole_table());
    assert_eq!((page_keys(&all), all.more), (vec!["a", "aa", "ab", "b", "c", "\u{7f}"], false));
    let part = scan(scan_bounds("aa", "c", usize::MAX, usize::MAX));
    assert_eq!((page_keys(&part), part.more), (vec!["aa", "ab", "b"], false));
    let two = scan(scan_bounds("aa", "", 2, usize::MAX));
    assert_eq!((page_keys(&two), two.more), (vec!["aa", "ab"], true));
    let exact = scan(scan_bounds("aa", "c", 3, usize::MAX));
    assert_eq!((page_keys(&exact), exact.more), (vec!["aa", "ab", "b"], false));
    let small = scan(scan_bounds("", "", usize::MAX, 4));
    assert_eq!((page_keys(&small), small.more), (vec!["a", "aa"], true));
    let one = scan(scan_bounds("", "", usize::MAX, 1));
    assert_eq!(page_keys(&one), ["a"], "one item always fits");
    for empty in
        [scan_bounds("c", "a", 9, 9), scan_bounds("a", "a", 9, 9), scan_bounds("", "", 0, 9)]
    {
        assert_eq!(scan(empty), StoreScanPage::default());
    }
}

fn deletes_survive_kill(subject: &mut dyn EngineUnderTest) {
    subject.engine().commit(&[put_op(Table::Objects, "key", "a")], SyncMode::Now).unwrap();
    let gone = [delete_op(Table::Objects, "key"), delete_op(Table::Objects, "never was")];
    subject.engine().commit(&gone, SyncMode::Now).unwrap();
    for _ in 0..2 {
        assert_eq!(subject.engine().get(Table::Objects, b"key"), Ok(None));
        let page = subject.engine().scan(Table::Objects, &ScanBounds::whole_table());
        assert_eq!(page, Ok(StoreScanPage::default()));
        subject.reopen();
    }
}

fn large_keys_and_values_round_trip(subject: &mut dyn EngineUnderTest) {
    let key = Bytes::from(vec![b'k'; 5000]);
    let value: Bytes =
        (0..3_000_000u32).map(|n| (n.wrapping_mul(n) / 7).to_le_bytes()[1]).collect();
    let write = Write::Put { table: Table::Objects, key: key.clone(), value: value.clone() };
    subject.engine().commit(&[write], SyncMode::Now).unwrap();
    for _ in 0..2 {
        assert_eq!(subject.engine().get(Table::Objects, &key), Ok(Some(value.clone())));
        subject.reopen();
    }
}

fn worker_commits_group_once_and_propagates_failure(subject: &mut dyn EngineUnderTest) {
    let mut worker =
        CommitWorker::new(FailingEngine { engine: subject, commits: 1 }, Durability::Sync);
    let read = |io_id| Command::Read {
        background: false,
        io_id: IoId(io_id),
        table: Table::Objects,
        key: text_to_bytes("key"),
    };
    let write = |io_id, value| Command::Write {
        io_id: IoId(io_id),
        writes: vec![put_op(Table::Objects, "key", value)],
    };
    let done = worker.execute_command_group([write(1, "a"), read(2), write(3, "b")]);
    let expected = [
        Completion::Written { io_id: IoId(1), durable: true },
        Completion::Read { io_id: IoId(2), value: Ok(Some(text_to_bytes("b"))) },
        Completion::Written { io_id: IoId(3), durable: true },
    ];
    assert_eq!(done, expected);
    for _ in 0..2 {
        let done = worker.execute_command_group([write(4, "c"), read(5)]);
        assert!(done.iter().all(|done| matches!(done, Completion::Failed { .. })), "{done:?}");
    }
}

/// An engine wrapper that fails every commit after the first `commits`.
struct FailingEngine<'a> {
    engine: &'a mut dyn EngineUnderTest,
    commits: usize,
}

impl Engine for FailingEngine<'_> {
    fn get(&self, _: Table, _: &[u8]) -> Result<Option<Bytes>, UnreadableError> {
        Ok(Some(text_to_bytes("b")))
    }

    fn scan(&self, _: Table, _: &ScanBounds) -> Result<StoreScanPage, UnreadableError> {
        Ok(StoreScanPage::default())
    }

    fn commit(&mut self, writes: &[Write], persist: SyncMode) -> Result<(), CommitError> {
        let Some(left) = self.commits.checked_sub(1) else {
            return Err(CommitError::Failed("no more".into()));
        };
        self.commits = left;
        self.engine.engine().commit(writes, persist)
    }

    fn flush(&mut self) -> Result<(), CommitError> {
        self.engine.engine().flush()
    }

    fn disk_bytes(&self) -> u64 {
        0
    }
}

fn get_and_scan_reassemble_chunked_records(subject: &mut dyn EngineUnderTest) {
    let write = ClientPutOrDelete {
        op: OpId { principal: 1, id: 1 },
        request_hash: 1,
        context: Context::default(),
        value: Some(vec![7; 100_000].into()),
        written_at_ms: 1,
        expires_at_ms: None,
        timestamp: None,
        retry: RetryStatus::No,
        sent_ms: None,
        now_ms: 1,
        watermark_ms: 1,
        content_type: None,
    };
    let mut dot_allocator = DotAllocator::new(quorate_ring::NodeUuid::new(1), 1, 9);
    let ClientWriteOutcome::NewVersion { version_set, .. } =
        apply_client_write(None, &mut dot_allocator, write)
    else {
        panic!("a first write is applied");
    };
    let record =
        format::encode(&RecordKey::token_lower_bound(0), &Record::from_version_set(version_set));
    let engine = subject.engine();
    for key in ["a", "b"] {
        let writes = record_chunks::store_writes_for_record(
            text_to_bytes(key),
            Some(&record),
            [&[][..]].into_iter(),
        );
        engine.commit(&writes, SyncMode::Now).unwrap();
    }
    assert_eq!(engine.get(Table::Objects, b"a"), Ok(Some(record.clone())));
    let page = engine.scan(Table::Objects, &scan_bounds("", "", 9, 50_000)).unwrap();
    assert_eq!((page.items, page.more), (vec![(text_to_bytes("a"), record.clone())], true));

    let table = Table::Chunks;
    let key = record_chunks::chunk_keys(b"a", &record).next().unwrap();
    engine.commit(&[Write::Delete { table, key }], SyncMode::Now).unwrap();
    let head = engine.get(Table::Objects, b"a").unwrap().unwrap();
    assert!(head.len() < 200 && record.starts_with(&head));
    let page = engine.scan(Table::Objects, &ScanBounds::whole_table()).unwrap();
    assert_eq!(page.items, [(text_to_bytes("a"), head), (text_to_bytes("b"), record)]);
}

macro_rules! conformance {
    ($($name:ident)*) => {
        mod memory {
            $(#[test] fn $name() { super::$name(&mut super::MemoryFixture::default()); })*
        }
        mod fjall {
            $(#[test] fn $name() { super::$name(&mut super::DiskFixture::new(crate::EngineKind::Fjall)); })*
        }
        #[cfg(feature = "rocksdb")]
        mod rocksdb {
            $(#[test] fn $name() { super::$name(&mut super::DiskFixture::new(crate::EngineKind::RocksDb)); })*
        }
    };
}

conformance! {
    committed_writes_survive_kill
    tables_are_isolated
    last_write_of_key_in_batch_wins
    scans_are_ordered_and_respect_bounds
    deletes_survive_kill
    large_keys_and_values_round_trip
    get_and_scan_reassemble_chunked_records
    worker_commits_group_once_and_propagates_failure
}

#[derive(Clone, Debug)]
enum EngineOp {
    Commit(Vec<Write>, SyncMode),
    Flush,
    Read(Table, Bytes),
    Scan(Table, ScanBounds),
    Reopen,
}

fn any_table() -> impl Strategy<Value = Table> {
    use Table::{Hints, Meta, Objects, Trees};
    prop_oneof![6 => Just(Objects), 1 => Just(Meta), 1 => Just(Hints), 6 => Just(Trees)]
}

fn any_bucket() -> impl Strategy<Value = BucketId> {
    prop_oneof![0..3_u64, Just(u64::MAX)].prop_map(BucketId)
}

fn any_key() -> impl Strategy<Value = Bytes> {
    let record = (0..4_u64, any_bucket(), any_short_key()).prop_map(|(token, bucket, key)| {
        RecordKey::new(token << 62, bucket, key.slice(1..)).store_key()
    });
    prop_oneof![any_short_key(), record]
}

fn any_short_key() -> impl Strategy<Value = Bytes> {
    proptest::collection::vec(prop_oneof![Just(0u8), Just(1), Just(0xfe), Just(0xff)], 1..3)
        .prop_map(Bytes::from)
}

fn any_write() -> impl Strategy<Value = Write> {
    let value = proptest::collection::vec(any::<u8>(), 0..40).prop_map(Bytes::from);
    prop_oneof![
        3 => (any_table(), any_key(), value)
            .prop_map(|(table, key, value)| Write::Put { table, key, value }),
        1 => (any_table(), any_key()).prop_map(|(table, key)| Write::Delete { table, key }),
    ]
}

fn any_engine_op() -> impl Strategy<Value = EngineOp> {
    let end = prop_oneof![Just(Bytes::new()), any_key()];
    let start = prop_oneof![Just(Bytes::new()), any_key()];
    let only = proptest::option::weighted(0.3, any_bucket());
    let bounds = (start, end, 0..9usize, 0..200usize, any::<bool>(), only);
    let bounds = bounds.prop_map(|(start, end, items_max, bytes_max, reverse, only)| ScanBounds {
        only_bucket: only,
        reverse,
        ..ScanBounds::new(start, end, items_max, bytes_max)
    });
    let persist = prop_oneof![Just(SyncMode::Now), Just(SyncMode::Later)];
    prop_oneof![
        10 => (proptest::collection::vec(any_write(), 1..6), persist)
            .prop_map(|(writes, persist)| EngineOp::Commit(writes, persist)),
        1 => Just(EngineOp::Flush),
        5 => (any_table(), any_key()).prop_map(|(table, key)| EngineOp::Read(table, key)),
        5 => (any_table(), bounds).prop_map(|(table, bounds)| EngineOp::Scan(table, bounds)),
        1 => Just(EngineOp::Reopen),
    ]
}

/// Performs a step and returns everything that can be observed of it.
fn apply_engine_op(subject: &mut dyn EngineUnderTest, step: &EngineOp) -> String {
    let engine = subject.engine();
    match step {
        EngineOp::Commit(writes, persist) => format!("{:?}", engine.commit(writes, *persist)),
        EngineOp::Flush => format!("{:?}", engine.flush()),
        EngineOp::Read(table, key) => format!("{:?}", engine.get(*table, key)),
        EngineOp::Scan(table, bounds) => format!("{:?}", engine.scan(*table, bounds)),
        EngineOp::Reopen => {
            subject.reopen();
            let engine = subject.engine();
            let pages = Table::ALL.map(|table| engine.scan(table, &ScanBounds::whole_table()));
            format!("{pages:?}")
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn disk_engines_match_memory_engine(steps in proptest::collection::vec(any_engine_op(), 1..60)) {
        for kind in EngineKind::ALL.into_iter().filter(|kind| kind.is_compiled_in()) {
            let mut memory = MemoryFixture::default();
            let mut disk = DiskFixture::new(kind);
            for step in steps.iter().chain([&EngineOp::Reopen]) {
                prop_assert_eq!(
                    apply_engine_op(&mut memory, step),
                    apply_engine_op(&mut disk, step),
                    "{}: {:?}",
                    kind,
                    step
                );
            }
        }
    }
}

proptest! {
    /// After a power cut the memory engine holds the state after some prefix of the commits, and
    /// never loses a synced one.
    #[test]
    fn crash_keeps_prefix_of_whole_commits(
        steps in proptest::collection::vec(any_engine_op(), 1..40),
        seed: u64,
    ) {
        let mut engine = MemoryEngine::new();
        let page = |engine: &MemoryEngine| {
            format!("{:?}", Table::ALL.map(|table| engine.scan(table, &ScanBounds::whole_table())))
        };
        let mut allowed = vec![page(&engine)];
        for step in &steps {
            apply_engine_op(&mut BorrowedEngine(&mut engine), step);
            match step {
                EngineOp::Commit(_, SyncMode::Later) => {}
                EngineOp::Commit(_, SyncMode::Now) | EngineOp::Flush => allowed.clear(),
                EngineOp::Read(..) | EngineOp::Scan(..) | EngineOp::Reopen => continue,
            }
            allowed.push(page(&engine));
        }
        let mut rng = rand_pcg::Pcg64Mcg::new(u128::from(seed));
        engine.simulate_power_cut(&mut rng);
        prop_assert_eq!(engine.reopen().lost_writes, None);
        prop_assert!(allowed.contains(&page(&engine)));
    }
}

struct BorrowedEngine<'a>(&'a mut MemoryEngine);

impl EngineUnderTest for BorrowedEngine<'_> {
    fn engine(&mut self) -> &mut dyn Engine {
        self.0
    }

    fn reopen(&mut self) {}
}
