//! Tests of the maintenance thread with real files: it reclaims disk space, and repairs corrupt SSTables.

use std::{
    fs::{self, OpenOptions},
    ops::Range,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    thread,
};

use bytes::Bytes;
use fjall::{AbstractTree as _, Keyspace};
use lsm_tree::compaction::MoveDown;
use quorate_model::storage::{
    BucketId, Command, Completion, IoId, RecordKey, Table, UnreadableError, Write,
};
use rand::Rng as _;
use rand_pcg::Pcg64Mcg;
use tempfile::TempDir;

use super::*;
use crate::{
    CommitWorker, DiskEngine, Durability, Engine as _, ScanBounds, SyncMode,
    conformance::support::{LsmLevel, SstableBlockKind, any_file_contains, compact, wait_until},
    free_bytes,
};

const KEYS: u64 = 600;
const VALUE_BYTES: usize = 10_000;

fn options() -> DiskOptions {
    DiskOptions {
        disk_reserve_bytes: 0,
        // Disable the block cache, so that every read goes to the file.
        cache_bytes: 0,
        ..DiskOptions::default()
    }
}

fn key(number: u64) -> Bytes {
    RecordKey::new(number, BucketId(1), "key".into()).store_key()
}

/// Returns a pseudo-random value for this key number and version, so that it does not compress.
fn value(number: u64, version: u64) -> Bytes {
    let mut bytes = vec![0; VALUE_BYTES];
    Pcg64Mcg::new(u128::from(number << 16 | version << 8)).fill_bytes(&mut bytes);
    bytes.into()
}

fn put(number: u64, value: Bytes) -> Write {
    let table = Table::Objects;
    let key = key(number);
    Write::Put { table, key, value }
}

fn delete(number: u64) -> Write {
    let table = Table::Objects;
    let key = key(number);
    Write::Delete { table, key }
}

fn versioned_puts(numbers: Range<u64>, version: u64) -> Vec<Write> {
    numbers.map(|number| put(number, value(number, version))).collect()
}

/// Commits the writes, and flushes them into a new SSTable. Returns the path of its file.
fn write_sstable(engine: &mut DiskEngine, writes: &[Write]) -> PathBuf {
    engine.commit(writes, SyncMode::Now).unwrap();
    let keyspace = downcast_to_fjall_adapter(engine).read_with_keyspace(Keyspace::clone).unwrap();
    keyspace.rotate_memtable_and_wait().unwrap();
    let version = keyspace.tree.current_version();
    let newest = version.iter_tables().max_by_key(|table| table.id());
    newest.unwrap().path.to_path_buf()
}

fn populated_engine(options: DiskOptions) -> (TempDir, DiskEngine, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let (mut engine, _) = DiskEngine::open(dir.path(), options).unwrap();
    let table = write_sstable(&mut engine, &versioned_puts(0..KEYS, 1));
    (dir, engine, table)
}

/// Returns the total size in bytes of all files in the folder that holds this SSTable.
fn sstable_dir_bytes(table: &Path) -> u64 {
    let files = fs::read_dir(table.parent().unwrap()).unwrap();
    files.filter_map(|file| Some(file.ok()?.metadata().ok()?.len())).sum()
}

/// Corrupts the file: inverts one byte where the pattern `at` first occurs.
fn corrupt(file: &Path, at: &[u8]) {
    let bytes = fs::read(file).unwrap();
    let at = bytes.windows(at.len()).position(|some| some == at).unwrap();
    let file = OpenOptions::new().write(true).open(file).unwrap();
    file.write_all_at(&[!bytes[at]], at as u64).unwrap();
}

/// Moves the memtable into SSTables at `level`.
pub(crate) fn flush_to(engine: &DiskEngine, level: LsmLevel) {
    let keyspace = downcast_to_fjall_adapter(engine).read_with_keyspace(Keyspace::clone).unwrap();
    keyspace.rotate_memtable_and_wait().unwrap();
    match level {
        LsmLevel::First => {}
        LsmLevel::Middle => keyspace.tree.compact(Arc::new(MoveDown(0, 3)), 0).unwrap(),
        LsmLevel::Last => keyspace.tree.major_compact(32 << 10, u64::MAX).unwrap(),
    }
}

/// Returns an offset within the first index or filter block of an SSTable.
pub(crate) fn block_offset(table: &Path, block: SstableBlockKind) -> usize {
    let sections = sfa::Reader::new(table).unwrap();
    let names: &[&[u8]] =
        if block == SstableBlockKind::Index { &[b"index", b"tli"] } else { &[b"filter"] };
    let section = names.iter().find_map(|name| sections.toc().section(name)).unwrap();
    usize::try_from(section.pos()).unwrap() + 40
}

fn get(engine: &DiskEngine, number: u64) -> Result<Option<Bytes>, UnreadableError> {
    engine.get(Table::Objects, &key(number))
}

fn reopened(dir: &TempDir, engine: DiskEngine) -> DiskEngine {
    drop(engine);
    let (engine, opened) = DiskEngine::open(dir.path(), options()).unwrap();
    assert_eq!((opened.lost_writes, opened.quarantined), (None, None));
    engine
}

#[test]
fn memtable_size_can_change_between_restarts() {
    let dir = tempfile::tempdir().unwrap();
    for (memtable_bytes_max, holds_all) in [(1 << 30, true), (50_000, false), (1 << 30, true)] {
        let options = DiskOptions { memtable_bytes_max, ..options() };
        let (mut engine, _) = DiskEngine::open(dir.path(), options).unwrap();
        for number in 0..20 {
            let writes = versioned_puts(number..number + 1, 1);
            engine.commit(&writes, SyncMode::Later).unwrap();
        }
        let size = |keyspace: &Keyspace| keyspace.tree.active_memtable().size();
        let size = downcast_to_fjall_adapter(&engine).read_with_keyspace(size).unwrap();
        assert_eq!(size > 10 * VALUE_BYTES as u64, holds_all, "{size}");
    }
}

#[test]
fn idle_store_reclaims_deleted_space() {
    let (_dir, mut engine, table) = populated_engine(options());
    let deletes: Vec<Write> = (0..KEYS).map(delete).collect();
    engine.commit(&deletes, SyncMode::Now).unwrap();
    wait_until("the files shrink", || sstable_dir_bytes(&table) < 100_000);
}

#[test]
#[ignore = "second tier"]
fn large_store_reclaims_space_only_when_reopen_is_allowed() {
    let (_dir, mut engine, table) = populated_engine(DiskOptions {
        whole_compaction_bytes_max: 0,
        disk_low_bytes: 0,
        ..options()
    });
    engine.reader.allow_reopen_for_reclaim(false);
    let before = sstable_dir_bytes(&table);
    let deletes: Vec<Write> = (50..KEYS).map(delete).collect();
    engine.commit(&deletes, SyncMode::Now).unwrap();
    wait_until("the copying begins", || engine.reader.compaction_progress().percent >= 50);
    thread::sleep(4 * crate::disk::maintenance::POLL_INTERVAL);
    assert!(sstable_dir_bytes(&table) >= before);
    engine.reader.allow_reopen_for_reclaim(true);
    wait_until("the files shrink", || sstable_dir_bytes(&table) < before / 2);
}

#[test]
#[ignore = "second tier"]
fn sampling_reclaims_space_across_many_sstables() {
    const MANY: u64 = 3 * KEYS;
    let options = DiskOptions {
        whole_compaction_bytes_max: 0,
        // On a nearly full disk, samples follow each other quickly, and 1 MiB is worth reclaiming.
        disk_low_bytes: u64::MAX,
        ..options()
    };
    let (dir, mut engine, table) = populated_engine(options);
    write_sstable(&mut engine, &versioned_puts(KEYS..MANY, 1));
    let tables = downcast_to_fjall_adapter(&engine).read_with_keyspace(|keyspace| {
        keyspace.tree.major_compact(400_000, 0).unwrap();
        keyspace.tree.table_count()
    });
    assert!(tables.unwrap() > 32, "it takes three samples to see all");
    let is_kept = |number: u64| number.is_multiple_of(3);
    let deletes: Vec<Write> = (0..MANY).filter(|at| !is_kept(*at)).map(delete).collect();
    engine.commit(&deletes, SyncMode::Now).unwrap();
    // The margin is below the 4 MB that would remain if one sample of SSTables were skipped.
    let bytes_max = KEYS * VALUE_BYTES as u64 + 3_000_000;
    wait_until("the files shrink", || sstable_dir_bytes(&table) < bytes_max);
    let engine = reopened(&dir, engine);
    for number in 0..MANY {
        let expected = is_kept(number).then(|| value(number, 1));
        assert!(get(&engine, number) == Ok(expected), "{number}");
    }
}

#[test]
#[ignore = "second tier"]
fn full_and_per_table_compaction_keep_exactly_live_values() {
    for whole_compaction_bytes_max in [u64::MAX, 0] {
        let options = DiskOptions { whole_compaction_bytes_max, ..options() };
        let (dir, mut engine, table) = populated_engine(options);
        // Overwrite and delete keys, until the second SSTable has no live value, and a third of the
        // first is live.
        write_sstable(&mut engine, &versioned_puts(0..200, 2));
        write_sstable(&mut engine, &versioned_puts(0..100, 3));
        let deletes: Vec<Write> = (100..400).map(delete).collect();
        engine.commit(&deletes, SyncMode::Later).unwrap();
        engine.reader.request_compaction(1);
        wait_until("the compaction ends", || {
            engine.reader.compaction_progress().completed_request == 1
        });
        assert_eq!(engine.reader.compaction_progress().failure, None);
        let bytes = sstable_dir_bytes(&table);
        assert!(bytes < 310 * VALUE_BYTES as u64, "{bytes}");
        engine.commit(&versioned_puts(0..1, 4), SyncMode::Now).unwrap();
        for _ in 0..2 {
            for number in 0..KEYS {
                let version = match number {
                    0 => Some(4),
                    1..100 => Some(3),
                    100..400 => None,
                    _ => Some(1),
                };
                let expected = version.map(|version| value(number, version));
                assert!(get(&engine, number) == Ok(expected), "{number}");
            }
            engine = reopened(&dir, engine);
        }
    }
}

#[test]
fn erasure_follows_value_that_another_compaction_has_moved() {
    let options = DiskOptions { whole_compaction_bytes_max: 0, disk_low_bytes: 0, ..options() };
    let dir = tempfile::tempdir().unwrap();
    let (mut engine, _) = DiskEngine::open(dir.path(), options).unwrap();
    write_sstable(&mut engine, &versioned_puts(0..9, 1));
    engine.commit(&[delete(4)], SyncMode::Now).unwrap();
    engine.reader.allow_reopen_for_reclaim(false);
    engine.reader.request_compaction(1);
    let drafts = engine.writer.lock().directory.repair_staging_path();
    wait_until("the copy is written", || any_file_contains(&drafts, &value(8, 1)[..32]));
    // With this threshold, the compaction keeps all versions.
    let merge = |keyspace: &Keyspace| keyspace.tree.major_compact(1 << 30, 0).unwrap();
    downcast_to_fjall_adapter(&engine).read_with_keyspace(merge).unwrap();
    engine.reader.allow_reopen_for_reclaim(true);
    wait_until("the compaction ends", || {
        engine.reader.compaction_progress().completed_request == 1
    });
    assert_eq!(engine.reader.compaction_progress().failure, None);
    assert!(!any_file_contains(dir.path(), &value(4, 1)[..32]));
    assert!(get(&engine, 5) == Ok(Some(value(5, 1))));
}

#[test]
fn store_without_journal_keeps_its_values_and_prefers_newer_ones() {
    let dir = tempfile::tempdir().unwrap();
    let (mut engine, _) = DiskEngine::open(dir.path(), options()).unwrap();
    for version in 1..=30 {
        engine.commit(&versioned_puts(0..1, version), SyncMode::Later).unwrap();
    }
    assert_eq!(compact(&engine), None);
    drop(engine);
    fs::remove_file(dir.path().join("engine/0.jnl")).unwrap();
    let (mut engine, _) = DiskEngine::open(dir.path(), options()).unwrap();
    assert!(get(&engine, 0) == Ok(Some(value(0, 30))));
    engine.commit(&versioned_puts(0..1, 31), SyncMode::Now).unwrap();
    assert_eq!(compact(&engine), None);
    assert!(get(&engine, 0) == Ok(Some(value(0, 31))));
}

#[test]
fn full_disk_accepts_deletes_grouped_with_rejected_puts() {
    let (dir, engine, _) = populated_engine(options());
    engine.writer.lock().options.disk_reserve_bytes = free_bytes(dir.path()).unwrap() / 2 * 3;
    let tombstone = Bytes::from_static(b"tombstone");
    let writes = [put(KEYS, tombstone.clone()), put(0, tombstone.clone()), delete(1)];
    let group =
        writes.into_iter().map(|write| Command::Write { io_id: IoId(0), writes: vec![write] });
    let mut worker = CommitWorker::new(engine, Durability::Sync);
    let done = worker.execute_command_group(group);
    let is_written = done.iter().map(|done| matches!(done, Completion::Written { .. }));
    assert!(is_written.eq([false, true, true]), "{done:?}");
    let stored = [KEYS, 0, 1].map(|number| get(worker.engine(), number));
    assert_eq!(stored, [Ok(None), Ok(Some(tombstone)), Ok(None)]);
}

#[test]
fn clearing_lost_range_marker_does_not_hide_second_loss_of_same_range() {
    let (dir, mut engine, _) = populated_engine(options());
    let [first, _] = [1, 2].map(|version| {
        let table = write_sstable(&mut engine, &versioned_puts(KEYS..KEYS + 100, version));
        corrupt(&table, &value(650, version)[..32]);
        assert!(get(&engine, 650).is_err());
        let saved_as = dir.path().join(format!("engine.damaged-{version}"));
        wait_until("the file is replaced", || saved_as.exists());
        engine.flush().unwrap();
        engine.reader.lost_token_ranges()[0]
    });
    engine.commit(&[first.delete_marker()], SyncMode::Now).unwrap();
    assert!(get(&engine, 650).is_err(), "it is not absent");
}

#[test]
fn manual_compaction_repairs_last_block_of_large_filter() {
    let (dir, mut engine, _) = populated_engine(options());
    let small = (KEYS..20_000).map(|number| put(number, Bytes::from_static(&[7; 50])));
    write_sstable(&mut engine, &small.collect::<Vec<_>>());
    let compact = |engine: &DiskEngine, request_seq| {
        engine.reader.request_compaction(request_seq);
        wait_until("the compaction ends", || {
            engine.reader.compaction_progress().completed_request == request_seq
        });
        assert_eq!(engine.reader.compaction_progress().failure, None);
    };
    compact(&engine, 1);
    let version = downcast_to_fjall_adapter(&engine)
        .read_with_keyspace(|keyspace| keyspace.tree.current_version())
        .unwrap();
    let table = version.iter_tables().next().unwrap();
    assert!(table.regions.filter_tli.is_some(), "the filter has several blocks");
    let filter = table.regions.filter.unwrap();
    let file = OpenOptions::new().write(true).open(&*table.path).unwrap();
    let end = *filter.offset() + u64::from(filter.size());
    file.write_all_at(b"damage", end - 10).unwrap();
    drop(version);
    compact(&engine, 2);
    assert!(dir.path().join("engine.damaged-1").exists());
    assert_eq!(get(&engine, 19_999), Ok(Some(Bytes::from_static(&[7; 50]))));
    assert!(engine.reader.lost_token_ranges().is_empty(), "no record was lost");
}

#[test]
fn commits_continue_after_compaction_hits_corrupt_block() {
    let (dir, mut engine, table) = populated_engine(options());
    corrupt(&table, &value(300, 1)[..32]);
    // No read touches the corrupt block. Write more SSTables, until a compaction runs into it.
    for version in 2..=10 {
        engine.commit(&versioned_puts(0..1, version), SyncMode::Now).unwrap();
        drop(
            downcast_to_fjall_adapter(&engine)
                .read_with_keyspace(Keyspace::rotate_memtable_and_wait),
        );
    }
    wait_until("a commit has waited for the repair", || {
        engine.commit(&versioned_puts(1..2, 2), SyncMode::Now).unwrap();
        !engine.reader.lost_token_ranges().is_empty()
    });
    let engine = reopened(&dir, engine);
    assert!(get(&engine, 300).is_err());
    for (number, version) in [(0, 10), (1, 2), (299, 1), (301, 1)] {
        assert!(get(&engine, number) == Ok(Some(value(number, version))), "{number}");
    }
}

#[test]
fn waiting_for_hung_read_blocks_no_commits_or_reads() {
    let dir = TempDir::new().unwrap();
    let (mut engine, _) = DiskEngine::open(dir.path(), options()).unwrap();
    let reader = engine.reader();
    let fjall = downcast_to_fjall_adapter(&engine);
    let waits = fjall.read_with_keyspace(|_| {
        let waits = [fjall.active_reads_barrier(), fjall.active_reads_barrier()];
        engine.commit(&[put(1, "new".into())], SyncMode::Now).unwrap();
        assert_eq!(reader.get(Table::Objects, &key(1)), Ok(Some("new".into())));
        assert!(waits.iter().all(|have_ended| !have_ended()));
        waits
    });
    assert!(waits.unwrap().iter().all(|have_ended| have_ended()));
}

fn put_in_bucket(bucket: u64, token: u64) -> Write {
    Write::Put {
        table: Table::Objects,
        key: RecordKey::new(token, BucketId(bucket), "key".into()).store_key(),
        value: value(token, bucket),
    }
}

#[test]
fn scan_skips_other_buckets_and_stops_before_corruption() {
    let dir = tempfile::tempdir().unwrap();
    let (mut engine, _) = DiskEngine::open(dir.path(), options()).unwrap();
    engine.reader.maintenance_state().update_and_notify(|state| state.stop = true);
    let writes: Vec<_> = (0..30).map(|token| put_in_bucket(1 + token % 3, token)).collect();
    let table = write_sstable(&mut engine, &writes);
    corrupt(&table, &value(16, 2)[..32]);
    for (only, reverse) in [(1, false), (1, true), (3, false), (3, true)] {
        let bounds =
            ScanBounds { only_bucket: Some(BucketId(only)), reverse, ..ScanBounds::whole_table() };
        let page = engine.scan(Table::Objects, &bounds).unwrap();
        assert_eq!((page.items.len(), page.more), (10, false));
    }
    let page = engine.scan(Table::Objects, &ScanBounds::whole_table()).unwrap();
    assert!(page.more && page.items.len() <= 16);
    assert!(page.items.iter().zip(&writes).all(|((key, _), write)| key == write.key()));
}

#[test]
fn commits_continue_when_engine_starts_no_compaction() {
    let dir = tempfile::tempdir().unwrap();
    let (mut engine, _) = DiskEngine::open(dir.path(), options()).unwrap();
    engine.reader.maintenance_state().update_and_notify(|state| state.stop = true);
    downcast_to_fjall_adapter(&engine).reopen(&engine.writer.lock(), 0, || Ok(())).unwrap();
    let keyspace = downcast_to_fjall_adapter(&engine).read_with_keyspace(Keyspace::clone).unwrap();
    for version in 0..40 {
        engine.commit(&versioned_puts(0..1, version), SyncMode::Later).unwrap();
        keyspace.tree.flush_active_memtable(0).unwrap();
        assert!(keyspace.tree.l0_run_count() < 30, "the next commit would never end");
    }
    assert!(get(&engine, 0) == Ok(Some(value(0, 39))));
}

#[test]
fn multi_bucket_scan_matches_sorted_map() {
    let dir = tempfile::tempdir().unwrap();
    let (mut engine, _) = DiskEngine::open(dir.path(), options()).unwrap();
    let mut model = crate::MemoryEngine::new();
    let mut random = Pcg64Mcg::new(1);
    // Buckets and token ranges are uneven, so that the guesses of the merge are often wrong.
    let write = |number: u64| {
        put_in_bucket(random.next_u64() % (1 + number % 9), random.next_u64() >> (number % 5))
    };
    let writes: Vec<_> = (0..300).map(write).collect();
    engine.commit(&writes, SyncMode::Later).unwrap();
    model.commit(&writes, SyncMode::Later).unwrap();
    for (items_max, bytes_max) in [(1, usize::MAX), (3, usize::MAX), (40, usize::MAX), (99, 55_000)]
    {
        for reverse in [false, true] {
            let mut bounds =
                ScanBounds { items_max, bytes_max, reverse, ..ScanBounds::whole_table() };
            loop {
                let page = engine.scan(Table::Objects, &bounds).unwrap();
                assert!(page == model.scan(Table::Objects, &bounds).unwrap(), "{bounds:?}");
                match page.items.last() {
                    Some((last, _)) if reverse => bounds.end = last.clone(),
                    Some((last, _)) => {
                        bounds.start = quorate_model::key::store_key_successor(last);
                    }
                    None => break,
                }
            }
        }
    }
}
