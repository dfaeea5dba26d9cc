//! The tests in `conformance` compare short histories with the memory engine. These are longer, and
//! look at the table as a release without the log does.

use bytes::Bytes;
use rand::RngExt as _;
use rand_pcg::Pcg64Mcg;
use tempfile::TempDir;

use super::*;
use crate::{
    Bounds, Engine, FjallEngine, FjallOptions, MemoryEngine, Persist,
    fjall::database::{SEQUENCE_KEY, prefixed},
};

const LEAF: &[u8] = &[0, 0, 0, 7];

fn open(dir: &TempDir) -> FjallEngine {
    let options = FjallOptions {
        disk_reserve_bytes: 0,
        ..FjallOptions::default()
    };
    let (engine, opened) = FjallEngine::open(dir.path(), options).unwrap();
    assert_eq!((opened.amnesia, opened.refused), (None, None));
    engine
}

fn put(key: &[u8], value: &[u8]) -> Write {
    Write::Put {
        table: Table::Trees,
        key: Bytes::copy_from_slice(key),
        value: Bytes::copy_from_slice(value),
    }
}

/// A value in the table itself.
fn without_log(engine: &FjallEngine, key: &[u8]) -> Option<Vec<u8>> {
    let key = prefixed(Table::Trees as u8, key);
    let value = engine.reader.read(|space| space.get(key)).unwrap().unwrap();
    value.map(|value| value.to_vec())
}

fn with_log(engine: &FjallEngine, key: &[u8]) -> Option<Vec<u8>> {
    engine.get(Table::Trees, key).unwrap().map(Vec::from)
}

/// Commits as a release without the log does, and closes the engine.
fn commit_without_log(engine: FjallEngine, key: &[u8], value: &[u8]) {
    let writer = engine.writer.lock();
    let (db, keyspace) = writer.open.as_ref().unwrap();
    let mut batch = db.batch();
    batch.insert(keyspace, prefixed(Table::Trees as u8, key), value);
    batch.insert(keyspace, SEQUENCE_KEY, (writer.sequence + 1).to_le_bytes());
    batch.commit().unwrap();
}

#[test]
fn checkpoints_and_restarts_change_nothing_that_is_read() {
    // Small commits use up the slots, and large ones the bytes.
    for (commits, writes_max) in [(3_000, 3), (150, 1_000)] {
        let dir = tempfile::tempdir().unwrap();
        let (mut engine, mut model) = (open(&dir), MemoryEngine::new());
        let mut rng = Pcg64Mcg::new(1);
        for commit in 1..=commits {
            let writes: Vec<Write> = (0..rng.random_range(1..=writes_max))
                .map(|_| {
                    let key = rng.random_range(0..500_u32).to_be_bytes();
                    if rng.random_range(0..4) == 0 {
                        let (table, key) = (Table::Trees, Bytes::copy_from_slice(&key));
                        return Write::Delete { table, key };
                    }
                    put(&key, &rng.random::<u64>().to_le_bytes())
                })
                .collect();
            engine.commit(&writes, Persist::Later).unwrap();
            model.commit(&writes, Persist::Now).unwrap();
            if commit % (commits / 2) == 0 {
                let log = engine.reader.tree_log();
                assert!(usize::from(log.slots) < commits / 2, "no checkpoint");
                drop(log);
                drop(engine);
                engine = open(&dir);
            }
            if commit % 25 == 0 {
                let all = Bounds::everything();
                let read = engine.scan(Table::Trees, &all);
                assert_eq!(read, model.scan(Table::Trees, &all), "commit {commit}");
            }
        }
    }
}

#[test]
fn a_checkpoint_writes_the_leaves_and_keeps_the_seal_in_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let writes = [put(LEAF, b"sum"), put(SEAL_KEY, b"seal")];
    open(&dir).commit(&writes, Persist::Now).unwrap();
    for _ in 0..2 {
        // The first commit after a start is a checkpoint.
        let mut engine = open(&dir);
        engine.commit(&[], Persist::Now).unwrap();
        assert_eq!(without_log(&engine, LEAF).unwrap(), b"sum");
        assert_eq!(without_log(&engine, SEAL_KEY), None);
        assert_eq!(with_log(&engine, SEAL_KEY).unwrap(), b"seal");
    }
}

#[test]
fn the_log_does_not_count_after_a_release_without_it_has_written() {
    let dir = tempfile::tempdir().unwrap();
    let mut engine = open(&dir);
    let writes = [put(LEAF, b"old"), put(SEAL_KEY, b"seal")];
    engine.commit(&writes, Persist::Now).unwrap();
    commit_without_log(engine, LEAF, b"new");
    let engine = open(&dir);
    assert_eq!(with_log(&engine, LEAF).unwrap(), b"new");
    assert_eq!(with_log(&engine, SEAL_KEY), None);
}

#[test]
fn a_log_with_a_missing_slot_leaves_no_seal() {
    let dir = tempfile::tempdir().unwrap();
    let mut engine = open(&dir);
    for key in [SEAL_KEY, LEAF, SEAL_KEY] {
        engine.commit(&[put(key, b"v")], Persist::Now).unwrap();
    }
    let writer = engine.writer.lock();
    let (_, keyspace) = writer.open.as_ref().unwrap();
    let seals = |log: TreeLog| log.latest(..).contains_key(&[Table::Trees as u8, 0][..]);
    assert!(seals(TreeLog::read(keyspace, writer.sequence)));
    // An older item in its place, and then none.
    keyspace.insert(key_of(1), 0_u64.to_le_bytes()).unwrap();
    assert!(!seals(TreeLog::read(keyspace, writer.sequence)));
    keyspace.remove(key_of(1)).unwrap();
    assert!(!seals(TreeLog::read(keyspace, writer.sequence)));
}
