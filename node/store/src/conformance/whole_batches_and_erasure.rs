//! Tests of what concurrent readers see of a batch, and of what a requested compaction leaves in the files.

use std::thread;

use bytes::Bytes;
use quorate_model::storage::{Table, Write};
use rand::Rng as _;
use rand_pcg::Pcg64Mcg;

use super::support::{any_file_contains, compact, wait_until};
use crate::{DiskEngine, DiskOptions, Engine as _, EngineKind, ScanBounds, SyncMode};

const TABLE: Table = Table::Hints;

fn options(kind: EngineKind) -> DiskOptions {
    DiskOptions { engine: Some(kind), disk_reserve_bytes: 0, ..DiskOptions::default() }
}

fn engines() -> impl Iterator<Item = EngineKind> {
    EngineKind::ALL.into_iter().filter(|kind| kind.is_compiled_in())
}

fn key(number: u32) -> Bytes {
    Bytes::copy_from_slice(&number.to_be_bytes())
}

fn put(number: u32, value: Bytes) -> Write {
    Write::Put { table: TABLE, key: key(number), value }
}

fn incompressible(seed: u32) -> Bytes {
    let mut bytes = vec![0; 48];
    Pcg64Mcg::new(u128::from(seed) << 8).fill_bytes(&mut bytes);
    bytes.into()
}

#[test]
fn gets_and_scans_see_whole_batches_while_memtables_are_flushed() {
    const KEYS: u32 = 500;
    const ROUNDS: u32 = 60;
    for kind in engines() {
        let dir = tempfile::tempdir().unwrap();
        let options = DiskOptions { memtable_bytes_max: 200_000, ..options(kind) };
        let (mut engine, _) = DiskEngine::open(dir.path(), options).unwrap();
        let reader = engine.reader();
        thread::scope(|scope| {
            let writer = scope.spawn(|| {
                for round in 0..ROUNDS {
                    let writes: Vec<_> = (0..KEYS).map(|number| put(number, key(round))).collect();
                    engine.commit(&writes, SyncMode::Later).unwrap();
                }
            });
            while !writer.is_finished() {
                let [first, last] = [0, KEYS - 1].map(|at| reader.get(TABLE, &key(at)).unwrap());
                assert!(first <= last, "{kind}: a get saw only the start of a batch");
                let items = reader.scan(TABLE, &ScanBounds::whole_table()).unwrap().items;
                let is_one_round = items.iter().all(|(_, round)| *round == items[0].1);
                assert!(is_one_round && [0, KEYS as usize].contains(&items.len()), "{kind}");
            }
        });
        assert_eq!(reader.get(TABLE, &key(0)), Ok(Some(key(ROUNDS - 1))), "{kind}");
    }
}

#[test]
fn compaction_erases_every_deleted_and_overwritten_value() {
    const KEYS: u32 = 2_000;
    let large_fjall = DiskOptions { whole_compaction_bytes_max: 0, ..options(EngineKind::Fjall) };
    for options in engines().map(options).chain([large_fjall]) {
        let dir = tempfile::tempdir().unwrap();
        let (mut engine, _) = DiskEngine::open(dir.path(), options).unwrap();
        let writes: Vec<_> = (0..KEYS).map(|number| put(number, incompressible(number))).collect();
        engine.commit(&writes, SyncMode::Now).unwrap();
        assert_eq!(compact(&engine), None);
        // Two values are in an SSTable, too few for any sample. The third is only in the log.
        engine.commit(&[put(KEYS, incompressible(KEYS))], SyncMode::Now).unwrap();
        assert!(any_file_contains(dir.path(), &incompressible(KEYS)));
        let delete = |number| Write::Delete { table: TABLE, key: key(number) };
        engine.commit(&[delete(1), put(2, "new".into()), delete(KEYS)], SyncMode::Later).unwrap();

        assert_eq!(compact(&engine), None);
        // RocksDB deletes its obsolete files in the background.
        wait_until("the values are in no file", || {
            [1, 2, KEYS].iter().all(|dead| !any_file_contains(dir.path(), &incompressible(*dead)))
        });
        engine.commit(&[put(3, "later".into())], SyncMode::Now).unwrap();
        drop(engine);
        let (engine, opened) = DiskEngine::open(dir.path(), options).unwrap();
        assert_eq!((opened.lost_writes, opened.quarantined), (None, None));
        let found = [0, 1, 2, 3, KEYS].map(|number| engine.get(TABLE, &key(number)).unwrap());
        let (new, later) = (Some("new".into()), Some("later".into()));
        assert_eq!(found, [Some(incompressible(0)), None, new, later, None], "{options:?}");
    }
}
