//! Opens fjall's database with the settings of a node, and tells damage from other errors.

use std::{
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
    sync::Arc,
};

use fjall::{
    AbstractTree as _, CompressionType, Database, Keyspace, KeyspaceCreateOptions,
    compaction::Leveled,
    config::{CompressionPolicy, PartitioningPolicy},
};
use quorate_core::storage::{DATA_LOSS_KEY, Table};

use super::layout::engine_key;
use crate::journal::{self, Audit, Keys};

/// The key that stores the number of the last commit. No table has this prefix.
pub(super) const SEQUENCE_KEY: [u8; 1] = [0];

pub(super) const MIB: u64 = 1024 * 1024;

/// The number of fjall's threads for flushes and compactions. fjall's default of one per CPU wastes
/// half of a two-CPU machine: with only two threads, one busy-waits while the other compacts.
pub(super) const WORKERS: usize = 4;

/// How many memtables are flushed to disk before they are compacted together. With fjall's default of
/// four, our small memtables would cause twice as many rewrites of the first level.
const MEMTABLES_PER_COMPACTION: u8 = 8;
/// How much larger each level is than the one before: 8, 64, 320 and 12,800 SSTables. The time to choose a
/// compaction is cubic in the SSTables of its upper level, and reads may wait for it. So all levels but the
/// last stay small. fjall merges no SSTable with more than 50 others.
const LEVEL_RATIOS: [f32; 4] = [8.0, 5.0, 40.0, 10.0];

/// Settings of the engine.
#[derive(Clone, Copy, Debug)]
pub struct FjallOptions {
    /// The size of the block cache. The default is 48 MiB.
    pub cache_bytes: u64,
    /// The size at which a memtable is written to disk. 16 MiB. Two are in memory at once, and each
    /// running compaction may keep two more.
    pub memtable_bytes_max: u64,
    /// The target size of a compacted SSTable; the first level holds eight. A store keeps the size with which
    /// it was created. The default is 32 MiB.
    pub table_bytes: u64,
    /// The maximum size of all journals together, which also bounds the time to reopen. The default is
    /// 256 MiB.
    pub journal_bytes_max: u64,
    /// Below this free disk space, records and hints may not grow, so that compaction, deletes and the node's
    /// own metadata still have room. Below half of it, they can only be removed. The default is 512 MiB.
    pub disk_reserve_bytes: u64,
    /// Below this free disk space, the store compacts even to reclaim only a little space. The default
    /// is 1 GiB.
    pub disk_low_bytes: u64,
    /// A store with at most this much live data is compacted as a whole. That blocks other compactions,
    /// so a larger store rewrites its SSTables one by one. The default is 512 MiB.
    pub whole_compaction_bytes_max: u64,
    /// The maximum number of SSTable files kept open. The default is 900.
    pub open_files_max: usize,
}

impl Default for FjallOptions {
    fn default() -> Self {
        Self {
            cache_bytes: 48 * MIB,
            memtable_bytes_max: 16 * MIB,
            table_bytes: 32 * MIB,
            journal_bytes_max: 256 * MIB,
            disk_reserve_bytes: 512 * MIB,
            disk_low_bytes: 1024 * MIB,
            whole_compaction_bytes_max: 512 * MIB,
            open_files_max: 900,
        }
    }
}

/// Opens or creates the database. If `workers` is zero, it neither flushes nor compacts. Returns `None`
/// if fjall panicked.
pub(super) fn open(
    engine: &Path,
    options: FjallOptions,
    workers: usize,
) -> Option<fjall::Result<(Database, Keyspace)>> {
    let open = || {
        let db = Database::builder(engine)
            .cache_size(options.cache_bytes)
            .max_journaling_size(options.journal_bytes_max)
            .max_cached_files(Some(options.open_files_max))
            .worker_threads_unchecked(workers)
            .open()?;
        let keyspace = db.keyspace("quorate", || {
            let compaction = Leveled::default()
                .with_l0_threshold(MEMTABLES_PER_COMPACTION)
                .with_level_ratio_policy(LEVEL_RATIOS.to_vec())
                .with_table_target_size(options.table_bytes);
            // fjall would keep this size for ever, so the writer replaces full memtables itself.
            KeyspaceCreateOptions::default()
                .max_memtable_size(u64::MAX)
                // A table keeps its format when it moves down, so all levels but 0 have the same. A read
                // that misses the cache then loads one part of an index or filter, not all of it.
                .data_block_compression_policy(CompressionPolicy::new([
                    CompressionType::None,
                    CompressionType::Lz4,
                ]))
                .index_block_partitioning_policy(PartitioningPolicy::new([false, true]))
                .filter_block_partitioning_policy(PartitioningPolicy::new([false, true]))
                .compaction_strategy(Arc::new(compaction))
        })?;
        Ok((db, keyspace))
    };
    catch_unwind(AssertUnwindSafe(open)).ok()
}

/// Runs the compaction that fjall would choose next, if there is one. fjall itself tries only four after each
/// flush, however many are due.
pub(super) fn compact_once(db: &Database, keyspace: &Keyspace) -> lsm_tree::Result<()> {
    let strategy = keyspace.config.compaction_strategy.clone();
    let oldest_reader = db.supervisor.snapshot_tracker.get_seqno_safe_to_gc();
    keyspace.tree.compact(strategy, oldest_reader)
}

/// Checks fjall's journals for lost commits and a torn end. Changes nothing.
pub(super) fn audit_journals(engine: &Path) -> io::Result<Audit> {
    let skip = engine_key(Table::Meta, DATA_LOSS_KEY);
    let keys = Keys {
        sequence: &SEQUENCE_KEY,
        skip: &skip,
    };
    journal::audit(engine, keys)
}

/// Whether the error means that files are damaged. A lack of file descriptors, permissions or disk
/// space is no reason to give up a data directory.
pub(super) fn is_damage(error: &fjall::Error) -> bool {
    if let fjall::Error::Io(error) | fjall::Error::Storage(fjall::LsmError::Io(error)) = error {
        return matches!(
            error.kind(),
            io::ErrorKind::UnexpectedEof
                | io::ErrorKind::InvalidData
                | io::ErrorKind::InvalidInput
                | io::ErrorKind::NotFound
                | io::ErrorKind::AlreadyExists
                | io::ErrorKind::Other
        );
    }
    !matches!(error, fjall::Error::Locked)
}
