//! Derives all of RocksDB's options from the settings that the engines share.
//!
//! Compaction is leveled, in one column family, so the WAL is never larger than the memtables. Values are not
//! kept in blob files: those turn scans into random reads, are reclaimed by age instead of by key range, and
//! cannot be [repaired](super::repair) like SSTables.

use std::{error::Error, num::NonZero, ops::RangeInclusive, sync::Once, thread};

use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, DBCompressionType, DBRecoveryMode, Env,
    InfoLogger, LogLevel, LruCacheOptions, Options, WriteBufferManager,
};

use crate::options::{DiskOptions, MIB};

/// Larger blocks compress better and have a smaller index, but each read decompresses a whole block.
const BLOCK_BYTES: u64 = 4 << 10;
/// Level 0 has at most this many files before it is merged, because a scan seeks in each of them.
const LEVEL_0_FILES_MAX: u64 = 14;
/// Level 0 is merged when it has this fraction of the size of the other levels. It may consist entirely of
/// overwrites, so this limits the wasted disk space.
const LEVEL_0_PERCENT_OF_OTHER_LEVELS: u64 = 80;
const FILTER_BITS_PER_KEY: f64 = 10.0;
/// A run of this many deleted keys is flushed and compacted away, because it slows scans down.
const DELETES_TRIGGERING_COMPACTION: usize = 8_192;
/// Added to the nice value of compaction threads, which then get a sixth of another busy thread's CPU time.
/// RocksDB itself offers only 19, with which reads could starve the compactions that stalled writes wait for.
const COMPACTION_NICENESS: i32 = 8;

pub(super) fn db_options(store: DiskOptions) -> Result<Options, rocksdb::Error> {
    db_options_with_overrides(store, "")
}

/// `extra` has further options in RocksDB's text form. They cannot be added afterwards, because
/// `get_options_from_string` returns a copy that does not keep the logger's callback alive.
fn db_options_with_overrides(store: DiskOptions, extra: &str) -> Result<Options, rocksdb::Error> {
    // These options have no setter. Preallocated files would use up the disk reserve. With a verified
    // chain of WALs, a power cut leaves a prefix of the commits. Every commit is in the WAL, so closing
    // needs no flush.
    let mut options = Options::default().get_options_from_string(format!(
        "merge_operator=UInt64AddOperator;allow_fallocate=false;track_and_verify_wals=true;\
         avoid_flush_during_shutdown=true;\
         memtable_op_scan_flush_trigger={DELETES_TRIGGERING_COMPACTION};delayed_write_rate={};{extra}",
        128 * MIB
    ))?;
    options.create_if_missing(true);
    options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
    options.set_max_open_files(i32::try_from(store.open_files_max).unwrap_or(i32::MAX));
    // Use few shards, because the limit on open files is rounded up for each shard.
    options.set_table_cache_num_shard_bits(2);
    // A start reads the MANIFEST and the WAL, but not every SSTable.
    options.set_max_manifest_file_size(to_usize(16 * MIB));
    options.set_skip_stats_update_on_db_open(true);
    // Delete obsolete files in the background, so that scans do not block on it.
    options.set_avoid_unnecessary_blocking_io(true);
    options.set_stats_dump_period_sec(0);
    // RocksDB's own log file would fail on a full disk.
    options.set_info_logger(InfoLogger::new_callback_logger(LogLevel::Error, |level, text| {
        if matches!(level, LogLevel::Error | LogLevel::Fatal) {
            tracing::warn!(error = text.trim_end(), "RocksDB reports an error");
        }
    }));
    limit_memory(&mut options, store);
    configure_levels(&mut options, store);
    Ok(options)
}

/// Returns the options for reading as much as possible of a corrupt database.
pub(super) fn corruption_tolerant_options(store: DiskOptions) -> Result<Options, rocksdb::Error> {
    // An SSTable that does not open then fails only the reads that need it. Turning `paranoid_checks` off
    // would do that too, but would also skip corrupt records in the WAL.
    let mut options = db_options_with_overrides(store, "open_files_async=true")?;
    options.create_if_missing(false);
    // With a cache, opening an SSTable reads its whole index and filter, and fails if any part is corrupt.
    let mut tables = BlockBasedOptions::default();
    tables.disable_cache();
    tables.set_bloom_filter(FILTER_BITS_PER_KEY, false);
    options.set_block_based_table_factory(&tables);
    Ok(options)
}

/// Charges blocks, indexes, filters and memtables to one cache. The memtables get three quarters of their
/// budget, and the rest is left for open files and the buffers of compactions.
fn limit_memory(options: &mut Options, store: DiskOptions) {
    let memtables = 3 * store.memtable_bytes_max.max(MIB);
    let mut cache = LruCacheOptions::default();
    cache.set_capacity(to_usize(store.cache_bytes + memtables));
    // Use few shards, so that the largest values fit into each.
    cache.set_num_shard_bits(3);
    let cache = Cache::new_lru_cache_opts(&cache);
    let manager = WriteBufferManager::new_write_buffer_manager_with_cache(
        to_usize(memtables),
        false,
        cache.clone(),
    );
    options.set_write_buffer_manager(&manager);
    options.set_write_buffer_size(to_usize(memtable_bytes(store)));
    options.set_max_write_buffer_number(if 3 * memtable_bytes(store) <= memtables { 3 } else { 2 });
    // Use a memtable Bloom filter, because every write of a new key begins with a read that misses.
    options.set_memtable_prefix_bloom_ratio(0.02);
    options.set_memtable_whole_key_filtering(true);

    let mut tables = BlockBasedOptions::default();
    tables.set_block_cache(&cache);
    tables.set_block_size(to_usize(BLOCK_BYTES.min(store.table_bytes / 4)));
    // Fixed, so that a newer RocksDB does not prevent the rollback of a release.
    tables.set_format_version(6);
    tables.set_bloom_filter(FILTER_BITS_PER_KEY, false);
    tables.set_cache_index_and_filter_blocks(true);
    tables.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    tables.set_partition_filters(true);
    // A read checks the filter of every file in level 0. Pinning saves a cache lookup for each of them.
    tables.set_pin_l0_filter_and_index_blocks_in_cache(true);

    options.set_block_based_table_factory(&tables);
}

/// Returns the memtable size, capped so that a flush fits into the disk reserve, which scales with SSTables.
/// Two large memtables are better than three small ones, because level 0 then holds more in as many files.
pub(super) fn memtable_bytes(store: DiskOptions) -> u64 {
    (3 * store.memtable_bytes_max / 2).min(2 * store.table_bytes)
}

/// Returns the limits of [`level_0_trigger`]. Level 0 never needs to exceed the size of the base level.
pub(super) fn level_0_trigger_range(store: DiskOptions) -> RangeInclusive<u64> {
    let base_level = base_level_bytes(store);
    let files = |bytes: u64| (bytes / memtable_bytes(store).max(1)).min(LEVEL_0_FILES_MAX);
    files(base_level.min(8 * store.memtable_bytes_max))..=files(base_level)
}

/// Returns the number of files at which level 0 should be merged, given the files and bytes of each level.
/// `None` if level 0 is too small to estimate the size of its files.
///
/// Keys are hashed, so each merge rewrites the whole base level, and its cost per write falls as level 0
/// grows. RocksDB's own triggers are absolute, and would let overwrites multiply a small store's size.
pub(super) fn level_0_trigger(store: DiskOptions, levels: &[(usize, u64)]) -> Option<u64> {
    let (&(files, bytes), others) = levels.split_first()?;
    let file_bytes = NonZero::new(bytes.checked_div(files as u64)?)?;
    let other_bytes: u64 = others.iter().map(|(_, bytes)| bytes).sum();
    let allowed = other_bytes / 100 * LEVEL_0_PERCENT_OF_OTHER_LEVELS;
    let (min, max) = level_0_trigger_range(store).into_inner();
    Some(allowed.div_ceil(file_bytes.get()).clamp(min, max))
}

fn base_level_bytes(store: DiskOptions) -> u64 {
    16 * store.table_bytes
}

fn configure_levels(options: &mut Options, store: DiskOptions) {
    options.set_target_file_size_base(store.table_bytes);
    options.set_max_bytes_for_level_base(base_level_bytes(store));
    let (min, max) = level_0_trigger_range(store).into_inner();
    let files = |count: u64| i32::try_from(count).unwrap_or(i32::MAX);
    options.set_level_zero_file_num_compaction_trigger(files(min));
    options.set_level_zero_slowdown_writes_trigger(files(max + 16));
    options.set_level_zero_stop_writes_trigger(files(max + 32));
    options.set_max_compaction_bytes(16 * store.table_bytes);
    options.add_compact_on_deletion_collector_factory(
        2 * DELETES_TRIGGERING_COMPACTION,
        DELETES_TRIGGERING_COMPACTION,
        0.0,
    );
    // The last level has nine tenths of the data; the others are rewritten too often for zstd.
    options.set_compression_type(DBCompressionType::Lz4);
    options.set_bottommost_compression_type(DBCompressionType::Zstd);
    let zstd_level = 1;
    options.set_bottommost_compression_options(-14, zstd_level, 0, 0, true);
    let cores = thread::available_parallelism().map_or(1, NonZero::get);
    let cores = i32::try_from(cores).unwrap_or(i32::MAX);
    let stores = i32::from(store.stores_in_process);
    options.set_max_background_jobs(cores.clamp(3, 8));
    start_background_threads(cores.clamp(3, 8 * stores), stores);

    // A burst of dirty pages would delay the syncs of the WAL.
    options.set_bytes_per_sync(MIB);
}

/// Starts the threads that all databases of the process share. Compactions get a lower CPU priority.
#[expect(clippy::disallowed_methods, reason = "the simulator does not use RocksDB")]
fn start_background_threads(compactions: i32, flushes: i32) {
    static STARTED: Once = Once::new();
    // New threads inherit the priority. A temporary thread starts them, because lowering it cannot be undone.
    let start = move || -> Result<(), Box<dyn Error + Send + Sync>> {
        let mut env = Env::new()?;
        env.set_high_priority_background_threads(flushes);
        rustix::process::nice(COMPACTION_NICENESS)?;
        env.set_low_priority_background_threads(compactions);
        Ok(())
    };
    // On other systems, the nice value applies to the whole process.
    if cfg!(target_os = "linux") {
        STARTED.call_once(|| {
            if let Ok(Err(error)) = thread::spawn(start).join() {
                tracing::info!(%error, "compactions run at normal CPU priority");
            }
        });
    }
}

fn to_usize(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use std::fs;

    use rustix::process::{Pid, getpriority_process};

    use super::*;

    #[test]
    fn level_0_grows_with_the_store_up_to_the_size_of_the_base_level() {
        for (memtable_mib, level_0, other_mib, expected) in [
            (16, (0, 0), 200, None),
            (16, (3, 0), 200, None),
            (16, (3, 30), 0, Some(5)),
            (16, (3, 30), 120, Some(10)),
            (16, (3, 30), 10_000, Some(14)),
            (64, (3, 90), 0, Some(8)),
            (64, (3, 90), 10_000, Some(8)),
        ] {
            let store =
                DiskOptions { memtable_bytes_max: memtable_mib * MIB, ..DiskOptions::default() };
            let levels = [(level_0.0, level_0.1 * MIB), (0, 0), (9, other_mib * MIB)];
            assert_eq!(level_0_trigger(store, &levels), expected, "{memtable_mib} {levels:?}");
        }
    }

    #[test]
    fn compactions_have_lower_priority_than_flushes() {
        let normal = getpriority_process(None).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let _db = rocksdb::DB::open(&db_options(DiskOptions::default()).unwrap(), &dir).unwrap();
        let lowered = (normal + COMPACTION_NICENESS).min(19);
        for (name, expected) in [("rocksdb:low\n", lowered), ("rocksdb:high\n", normal)] {
            let mut found = Vec::new();
            for task in fs::read_dir("/proc/self/task").unwrap().flatten() {
                if fs::read_to_string(task.path().join("comm")).is_ok_and(|comm| comm == name) {
                    let id = task.file_name().to_str().unwrap().parse().unwrap();
                    found.push(getpriority_process(Pid::from_raw(id)).unwrap());
                }
            }
            found.dedup();
            assert_eq!(found, [expected], "{name}");
        }
    }
}
