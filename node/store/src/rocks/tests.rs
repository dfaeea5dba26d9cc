//! Tests of RocksDB with real files: corruption, reclaiming space, stalls and limits.
//!
//! After corruption, every acknowledged value must be read back unchanged, or be unreadable, or the store
//! must report a loss. Closing the store does not flush its memtable, so the files are as after `kill -9`.

use std::{
    any::Any,
    fs,
    ops::Range,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use quorate_model::{
    key::store_key_successor,
    storage::{BucketId, DATA_LOSS_MARKER_KEY, RecordKey, Table, Write},
};
use rand::Rng as _;
use rand_pcg::Pcg64Mcg;
use rocksdb::ReadOptions;
use tempfile::TempDir;

use super::*;
use crate::{
    DiskEngine, Engine as _, EngineKind, OpenReport, ScanBounds, SyncMode,
    conformance::support::{LsmLevel, SstableBlockKind, compact, find_bytes, wait_until},
    data_directory::corruption_report_path,
    options::MIB,
};

/// The keys of a [`populated_dir`] store.
const KEYS: u64 = 200;

fn options() -> DiskOptions {
    DiskOptions {
        engine: Some(EngineKind::RocksDb),
        disk_reserve_bytes: 0,
        disk_low_bytes: 0,
        may_quarantine: true,
        ..DiskOptions::default()
    }
}

fn start(dir: &TempDir) -> (DiskEngine, OpenReport) {
    DiskEngine::open(dir.path(), options()).unwrap()
}

fn new_engine(options: DiskOptions) -> (TempDir, DiskEngine) {
    let dir = TempDir::new().unwrap();
    let (engine, opened) = DiskEngine::open(dir.path(), options).unwrap();
    assert_eq!(opened, OpenReport::default());
    (dir, engine)
}

fn adapter(engine: &DiskEngine) -> Arc<RocksAdapter> {
    let adapter: Arc<dyn Any + Send + Sync> = engine.reader.adapter.clone();
    adapter.downcast().unwrap()
}

/// Returns the store key for a number. Each run of 10,000 numbers is in its own bucket.
fn key(number: u64) -> Bytes {
    RecordKey::new(number, BucketId(number / 10_000), "key".into()).store_key()
}

/// Returns 1,000 bytes that do not compress.
fn value(number: u64) -> Bytes {
    let mut bytes = vec![0; 1_000];
    Pcg64Mcg::new(u128::from(number << 8)).fill_bytes(&mut bytes);
    bytes.into()
}

/// Commits one batch. A value of `None` deletes the key.
fn set(
    engine: &mut DiskEngine,
    numbers: impl Iterator<Item = u64>,
    value: impl Fn(u64) -> Option<Bytes>,
) {
    let table = Table::Objects;
    let write = |number| {
        let key = key(number);
        match value(number) {
            Some(value) => Write::Put { table, key, value },
            None => Write::Delete { table, key },
        }
    };
    engine.commit(&numbers.map(write).collect::<Vec<_>>(), SyncMode::Now).unwrap();
}

fn put(engine: &mut DiskEngine, numbers: Range<u64>) {
    set(engine, numbers, |number| Some(value(number)));
}

/// Returns a closed store with outdated values in one SSTable, and current ones in three others and the WAL.
fn populated_dir() -> TempDir {
    let (dir, mut engine) = new_engine(options());
    set(&mut engine, 0..KEYS, |_| Some("outdated".into()));
    for first in (0..KEYS).step_by(10) {
        if first == 150 {
            // The first WAL after a start does not name its predecessor.
            drop(engine);
            engine = start(&dir).0;
        } else if first % 50 == 0 {
            adapter(&engine).writable_db().unwrap().flush().unwrap();
        }
        put(&mut engine, first..first + 10);
    }
    engine.flush().unwrap();
    // This writes without the WAL, after which RocksDB would by default flush when it closes.
    adapter(&engine).check_background_error().unwrap();
    drop(engine);
    assert!(file_bytes(&dir, ".log") > 50_000);
    dir
}

fn copy(dir: &TempDir) -> TempDir {
    let copy = TempDir::new().unwrap();
    fs::create_dir(copy.path().join("engine")).unwrap();
    for file in files(dir, "")
        .into_iter()
        .chain(["FORMAT", "mark", "engine.meta"].map(|name| dir.path().join(name)))
    {
        fs::copy(&file, copy.path().join(file.strip_prefix(dir.path()).unwrap())).unwrap();
    }
    copy
}

/// Returns the engine's files whose names contain `part`, oldest first.
fn files(dir: &TempDir, part: &str) -> Vec<PathBuf> {
    let all = fs::read_dir(dir.path().join("engine")).unwrap().map(Result::unwrap);
    let named = all.filter(|file| file.file_name().to_string_lossy().contains(part));
    let mut files: Vec<_> = named.map(|file| file.path()).collect();
    files.sort();
    files
}

fn file_bytes(dir: &TempDir, part: &str) -> u64 {
    files(dir, part).iter().filter_map(|file| Some(file.metadata().ok()?.len())).sum()
}

fn edit(file: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(file).unwrap();
    change(&mut bytes);
    fs::write(file, bytes).unwrap();
}

/// Inverts a byte of this value in the SSTable that has it.
fn corrupt(dir: &TempDir, value: &[u8]) {
    let find = |file: PathBuf| {
        let at = fs::read(&file).unwrap().windows(32).position(|some| *some == value[100..132])?;
        Some((file, at))
    };
    let (file, at) = files(dir, ".sst").into_iter().find_map(find).unwrap();
    edit(&file, |bytes| bytes[at] ^= 0xff);
}

/// Moves the memtable into SSTables at `level`. The last level must be large enough to have one above it.
pub(crate) fn flush_to(engine: &DiskEngine, level: LsmLevel) {
    let db = adapter(engine).writable_db().unwrap();
    db.flush().unwrap();
    match level {
        LsmLevel::First => {}
        LsmLevel::Middle => {
            db.set_options(&[("level0_file_num_compaction_trigger", "1")]).unwrap();
            wait_until("level 0 is empty", || engine.reader.statistics().tables_by_level[0] == 0);
            assert_ne!(engine.reader.statistics().tables_by_level[5], 0);
        }
        LsmLevel::Last => assert_eq!(compact(engine), None),
    }
}

/// Returns an offset within a partition of the index or filter of an SSTable. The file has its data, filter,
/// index and properties in this order.
pub(crate) fn block_offset(table: &[u8], block: SstableBlockKind) -> usize {
    if block == SstableBlockKind::Index {
        // The top level of the index is shorter than this.
        return find_bytes(table, b"rocksdb.block.based").unwrap() - 85;
    }
    // The name of the property `rocksdb.data.size` is stored without the prefix of the one before.
    let properties = &table[find_bytes(table, b"data.block.restart").unwrap()..];
    let varint = &properties[find_bytes(properties, b"size").unwrap() + 4..];
    let last = varint.iter().position(|byte| *byte < 0x80).unwrap();
    5 + varint[..=last].iter().rfold(0, |sum, byte| sum << 7 | usize::from(byte & 0x7f))
}

/// Checks a [`populated_dir`] store after corruption, and that it works again once the loss is cleared.
fn reopen_and_check(dir: &TempDir, scenario: &str) -> OpenReport {
    let (engine, opened) = DiskEngine::open(dir.path(), options()).expect(scenario);
    for number in 0..KEYS {
        match engine.reader().get(Table::Objects, &key(number)) {
            Ok(Some(found)) if found == value(number) => {}
            Ok(found) => assert!(
                opened.lost_writes.is_some() && found.is_none_or(|found| found == "outdated"),
                "{scenario}: {number}"
            ),
            Err(_) => assert_ne!(engine.reader.lost_token_ranges(), [], "{scenario}: {number}"),
        }
    }
    drop(engine);
    let (mut engine, again) = start(dir);
    assert_eq!(again.lost_writes, opened.lost_writes, "{scenario}");
    let clear_loss = Write::Delete { table: Table::Meta, key: DATA_LOSS_MARKER_KEY.into() };
    engine.commit(&[clear_loss], SyncMode::Now).unwrap();
    drop(engine);
    assert_eq!(start(dir).1.lost_writes, None, "{scenario}");
    opened
}

#[test]
fn corrupt_or_missing_file_causes_no_silent_loss() {
    let original = populated_dir();
    assert_eq!(reopen_and_check(&copy(&original), "intact").lost_writes, None);
    let mut random = Pcg64Mcg::new(3);
    for (nth, file) in files(&original, "").iter().enumerate() {
        let length = file.metadata().unwrap().len();
        for round in (0..7).filter(|_| length > 0) {
            let dir = copy(&original);
            let file = &files(&dir, "")[nth];
            // Indexes, filters and footers are at the end.
            let span = if round > 3 { length.min(1_500) } else { length };
            let at = usize::try_from(length - 1 - random.next_u64() % span).unwrap();
            match round {
                0 => fs::remove_file(file).unwrap(),
                1 | 4 => edit(file, |bytes| bytes[at] ^= 4),
                2 | 5 => edit(file, |bytes| bytes.truncate(at)),
                _ => edit(file, |bytes| {
                    bytes[at..].iter_mut().take(512).for_each(|byte| *byte = 0);
                }),
            }
            let scenario = format!("{}, round {round} at {at}", file.display());
            let lost_writes = reopen_and_check(&dir, &scenario).lost_writes;
            assert!(
                lost_writes.is_none() || !scenario.contains(".sst"),
                "{scenario}: {lost_writes:?}"
            );
        }
    }
}

#[test]
fn truncated_manifest_is_detected_despite_intact_last_commit() {
    let original = populated_dir();
    let mut holes = 0;
    for cut in (1..file_bytes(&original, "MANIFEST")).step_by(40) {
        let dir = copy(&original);
        edit(&files(&dir, "MANIFEST").pop().unwrap(), |bytes| {
            bytes.truncate(usize::try_from(cut).unwrap());
        });
        let tables = files(&dir, ".sst").len();
        if let Some(quarantined) = reopen_and_check(&dir, &format!("cut at {cut}")).quarantined {
            holes += usize::from(quarantined.reason.contains("of its 21 commits"));
            let kept = numbered_files(quarantined.moved_to.as_ref(), "sst").unwrap();
            assert_eq!(kept.len(), tables, "salvage needs every SSTable");
        }
    }
    assert_ne!(holes, 0);
}

#[test]
fn lost_wal_tail_is_reported_only_if_synced() {
    for persist in [SyncMode::Now, SyncMode::Later] {
        let dir = populated_dir();
        let (mut engine, _) = start(&dir);
        let write = Write::Delete { table: Table::Objects, key: key(0) };
        engine.commit(&[write], persist).unwrap();
        drop(engine);
        edit(&files(&dir, ".log").pop().unwrap(), |bytes| {
            bytes.truncate(bytes.len() - 1);
        });
        let opened = reopen_and_check(&dir, "a torn batch");
        assert_eq!(
            (opened.lost_writes.is_some(), opened.quarantined),
            (persist == SyncMode::Now, None)
        );
    }
}

#[test]
fn crash_with_multiple_wals_keeps_prefix_of_commits() {
    for is_power_cut in [false, true] {
        let (dir, mut engine) = new_engine(options());
        let db = adapter(&engine).writable_db().unwrap();
        db.disable_file_deletions().unwrap();
        let manifest = files(&dir, "MANIFEST").pop().unwrap();
        let before_flushes = fs::read(&manifest).unwrap();
        put(&mut engine, 0..KEYS);
        let synced = usize::try_from(file_bytes(&dir, ".log")).unwrap();
        for _ in 0..3 {
            engine.commit(&[], SyncMode::Later).unwrap();
            if !is_power_cut {
                // Each WAL then ends with an empty batch.
                engine.flush().unwrap();
            }
            db.flush().unwrap();
        }
        drop((db, engine));
        fs::write(manifest, before_flushes).unwrap();
        if is_power_cut {
            edit(&files(&dir, ".log")[0], |bytes| bytes.truncate(synced));
        }
        let opened = reopen_and_check(&dir, "several WALs");
        assert_eq!((opened.lost_writes, opened.sequence), (None, if is_power_cut { 1 } else { 4 }));
    }
}

#[test]
fn flush_syncs_wal() {
    let (_dir, mut engine) = new_engine(options());
    let rocks = adapter(&engine);
    let has_syncs = |count: u32| {
        let text = rocks.writable_db().unwrap().property_value("rocksdb.dbstats").unwrap().unwrap();
        text.lines().any(|line| {
            line.starts_with("Cumulative WAL") && line.contains(&format!(" {count} syncs"))
        })
    };
    engine.commit(&[], SyncMode::Later).unwrap();
    assert!(has_syncs(0));
    engine.flush().unwrap();
    assert!(has_syncs(1));
    engine.commit(&[], SyncMode::Now).unwrap();
    assert!(has_syncs(2));
}

#[test]
fn scan_stops_at_corrupt_block() {
    for (reverse, only) in
        [(false, None), (true, None), (false, Some(BucketId(0))), (true, Some(BucketId(0)))]
    {
        let dir = populated_dir();
        corrupt(&dir, &value(75));
        let (engine, _) = start(&dir);
        // Prevent the repair.
        engine.reader.maintenance_state().update_and_notify(|state| state.stop = true);
        let mut bounds = ScanBounds { reverse, only_bucket: only, ..ScanBounds::whole_table() };
        let mut expected = crate::engine::reverse_if_descending_scan(0..KEYS, reverse);
        while let Ok(page) = engine.scan(Table::Objects, &bounds) {
            assert!(page.more && !page.items.is_empty());
            for (item, number) in page.items.iter().zip(&mut expected) {
                assert!(*item == (key(number), value(number)));
                if reverse {
                    bounds.end = key(number);
                } else {
                    bounds.start = store_key_successor(&key(number));
                }
            }
        }
    }
}

#[test]
fn idle_store_repairs_corruption_found_by_compaction() {
    let dir = populated_dir();
    corrupt(&dir, &value(75));
    let (mut engine, _) = start(&dir);
    let trigger = [("level0_file_num_compaction_trigger", "2")];
    adapter(&engine).writable_db().unwrap().set_options(&trigger).unwrap();
    wait_until("there is a gap", || !engine.reader.lost_token_ranges().is_empty());
    put(&mut engine, 0..1);
    drop(engine);
    assert_eq!(reopen_and_check(&dir, "repaired").lost_writes, None);
}

#[test]
fn last_level_repair_keeps_other_sstables() {
    let (dir, mut engine) = new_engine(DiskOptions { table_bytes: 64 << 10, ..options() });
    put(&mut engine, 0..2_000);
    assert_eq!(compact(&engine), None);
    drop(engine);
    // Open once to remove obsolete files. Then append a torn record to the MANIFEST, as a crash would.
    drop(start(&dir));
    edit(&files(&dir, "MANIFEST").pop().unwrap(), |bytes| {
        bytes.extend([1, 2, 3, 4, 90, 0, 1, 6]);
    });
    let (mut before, bytes) = (files(&dir, ".sst"), file_bytes(&dir, ".sst"));
    edit(&before.remove(10), |bytes| bytes.truncate(100));
    let (engine, opened) = start(&dir);
    assert_eq!((opened.lost_writes, engine.reader.lost_token_ranges().len()), (None, 1));
    assert!(before.iter().all(|file| file.exists()) && file_bytes(&dir, ".sst") < bytes);
    let lost = (0..2_000)
        .filter(|number| engine.get(Table::Objects, &key(*number)) != Ok(Some(value(*number))));
    assert!((1..200).contains(&lost.count()));
}

#[test]
fn open_fails_and_keeps_files_if_missing_sstable_overlaps_too_many_older_rows() {
    let dir = populated_dir();
    fs::remove_file(files(&dir, ".sst").pop().unwrap()).unwrap();
    let before = files(&dir, ".sst");
    let tiny = DiskOptions { table_bytes: 1 << 10, may_quarantine: false, ..options() };
    let error = DiskEngine::open(dir.path(), tiny).unwrap_err();
    assert!(matches!(error, OpenError::Corrupt { .. }), "{error}");
    assert!(before.iter().all(|file| file.exists()));
}

#[test]
fn open_completes_interrupted_engine_replacement() {
    let (dir, other) = (populated_dir(), populated_dir());
    fs::rename(other.path().join("engine"), dir.path().join("engine.repaired")).unwrap();
    fs::remove_file(dir.path().join("engine/CURRENT")).unwrap();
    assert_eq!(reopen_and_check(&dir, "half deleted").lost_writes, None);
}

#[test]
fn idle_store_reclaims_deleted_space() {
    // Tombstone records, scattered deletes, a moved range, and a dropped bucket.
    let cases = [
        (0..20_000, 2, Some(Bytes::from("tombstone"))),
        (0..20_000, 2, None),
        (2_000..9_000, 1, None),
        (10_000..20_000, 1, None),
    ];
    let stores = cases.map(|(numbers, step, replacement)| {
        let (dir, mut engine) = new_engine(DiskOptions { table_bytes: 128 << 10, ..options() });
        put(&mut engine, 0..20_000);
        assert_eq!(compact(&engine), None);
        let numbers = numbers.step_by(step);
        let bytes_max = file_bytes(&dir, "") - 900 * numbers.clone().count() as u64;
        set(&mut engine, numbers, |_| replacement.clone());
        (engine, dir, bytes_max)
    });
    for (engine, dir, bytes_max) in &stores {
        wait_until("the files shrink", || file_bytes(dir, "") < *bytes_max);
        assert!(engine.get(Table::Objects, &key(1)) == Ok(Some(value(1))));
    }
}

#[test]
fn scan_over_deletion_markers_triggers_their_compaction() {
    let (_dir, mut engine) = new_engine(options());
    // Too few bytes to be worth reclaiming.
    set(&mut engine, 0..10_000, |_| Some(Bytes::new()));
    assert_eq!(compact(&engine), None);
    set(&mut engine, 0..10_000, |_| None);
    let rocks = adapter(&engine);
    let passes_few = || {
        let mut options = ReadOptions::default();
        options.set_max_skippable_internal_keys(100);
        let db = rocks.writable_db().unwrap();
        let mut cursor = db.raw_iterator_opt(options);
        cursor.seek([Table::Objects as u8]);
        cursor.status().is_ok()
    };
    assert!(!passes_few());
    assert_eq!(engine.scan(Table::Objects, &ScanBounds::whole_table()).unwrap().items, []);
    // The scan has asked for a flush, which the next commit schedules.
    engine.commit(&[], SyncMode::Later).unwrap();
    wait_until("the markers are gone", passes_few);
}

#[test]
fn level_0_of_a_larger_store_is_merged_later() {
    let small = DiskOptions { memtable_bytes_max: MIB, table_bytes: 2 * MIB, ..options() };
    let (dir, mut engine) = new_engine(small);
    put(&mut engine, 0..20_000);
    assert_eq!(compact(&engine), None);
    let db = adapter(&engine).writable_db().unwrap();
    let mut add_files = |count| {
        for _ in 0..count {
            put(&mut engine, 0..1_200);
            db.flush().unwrap();
        }
        engine.reader.statistics()
    };
    add_files(4);
    wait_until("the trigger is raised", || {
        let newest = files(&dir, "OPTIONS").pop().unwrap();
        fs::read_to_string(newest).is_ok_and(|text| text.contains("num_compaction_trigger=1"))
    });
    let statistics = add_files(4);
    assert_eq!((statistics.tables_by_level[0], statistics.pending_compaction_bytes), (8, 0));
    add_files(6);
    wait_until("level 0 is merged", || engine.reader.statistics().tables_by_level[0] < 8);
}

#[test]
fn write_stall_delays_commits_and_is_counted() {
    let (_dir, mut engine) = new_engine(DiskOptions { table_bytes: 32 << 10, ..options() });
    // Any backlog stops writes.
    adapter(&engine)
        .writable_db()
        .unwrap()
        .set_options(&[("hard_pending_compaction_bytes_limit", "1")])
        .unwrap();
    let mut next = 0;
    wait_until("a commit is stalled", || {
        for _ in 0..20 {
            put(&mut engine, next..next + 100);
            next += 100;
        }
        engine.reader.statistics().write_stalls > 0
    });
    let statistics = engine.reader.statistics();
    assert!(!statistics.is_stalled && !statistics.write_stall_time.is_zero());
    assert!(
        (0..next).all(|number| engine.get(Table::Objects, &key(number)) == Ok(Some(value(number))))
    );
}

#[test]
#[cfg(target_os = "linux")]
fn memory_open_files_and_wal_stay_within_limits() {
    let (dir, mut engine) = new_engine(DiskOptions {
        cache_bytes: MIB,
        memtable_bytes_max: MIB,
        table_bytes: 64 << 10,
        open_files_max: 40,
        ..options()
    });
    for first in (0..20_000).step_by(200) {
        put(&mut engine, first..first + 200);
    }
    wait_until("old WALs are deleted", || file_bytes(&dir, ".log") < 3 * MIB);
    assert_eq!(compact(&engine), None);
    assert!((0..20_000).all(|number| engine.get(Table::Objects, &key(number)).unwrap().is_some()));
    let statistics = engine.reader.statistics();
    assert!(statistics.tables_by_level.iter().sum::<usize>() > 100);
    assert!((MIB..=5 * MIB).contains(&statistics.memory_bytes), "{statistics:?}");
    let open = fs::read_dir("/proc/self/fd")
        .unwrap()
        .filter_map(|file| fs::read_link(file.ok()?.path()).ok());
    let open = open.filter(|path| path.starts_with(dir.path().join("engine"))).count();
    assert!((1..=40).contains(&open), "{open}");
}

#[test]
fn transient_error_loses_no_data() {
    for error in [
        "Corruption: block checksum mismatch in FILE offset 0",
        "IO error: No such file or directory: FILE",
        "IO error: While pread offset 0 len 9: FILE: Input/output error",
        "Corruption: bad entry in block",
    ] {
        let dir = populated_dir();
        let error = error.replace("FILE", files(&dir, ".sst")[1].to_str().unwrap());
        fs::write(corruption_report_path(dir.path()), &error).unwrap();
        assert_eq!(reopen_and_check(&dir, &error).lost_writes, None);
        assert!(!DiskEngine::is_marked_corrupt(dir.path()));
        assert_eq!(start(&dir).0.reader.lost_token_ranges(), []);
    }
}

#[test]
fn deleted_space_is_reclaimed_after_restart() {
    let (dir, mut engine) = new_engine(options());
    put(&mut engine, 0..10_000);
    assert_eq!(compact(&engine), None);
    set(&mut engine, 0..9_900, |_| Some("tombstone".into()));
    drop(engine);
    let _open = start(&dir);
    wait_until("the files shrink", || file_bytes(&dir, ".sst") < 2 * MIB);
}

#[test]
fn low_disk_reclaims_space_without_saved_estimate() {
    let (dir, mut engine) = new_engine(options());
    put(&mut engine, 0..2_000);
    assert_eq!(compact(&engine), None);
    set(&mut engine, 0..1_900, |_| None);
    drop(engine);
    fs::remove_file(dir.path().join("engine/GARBAGE")).unwrap();
    let low = DiskOptions { disk_low_bytes: u64::MAX, ..options() };
    let _open = DiskEngine::open(dir.path(), low).unwrap();
    wait_until("the files shrink", || file_bytes(&dir, ".sst") < 500_000);
}
