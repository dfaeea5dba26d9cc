//! Opens fjall's database with a node's settings, and distinguishes corruption from other errors.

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
use quorate_model::storage::{DATA_LOSS_MARKER_KEY, Table};

use super::journal_audit::{self, CommitMetadataKeys, JournalAuditResult};
use crate::{
    disk::key_layout::{LAST_COMMIT_NUMBER_KEY, engine_key},
    options::{DiskOptions, MIB},
};

/// The maximum size of all journals together, which also bounds the time to reopen.
const JOURNAL_BYTES_MAX: u64 = 256 * MIB;

/// The number of fjall's threads for flushes and compactions. fjall's default of one per CPU wastes
/// half of a two-CPU machine: with only two threads, one busy-waits while the other compacts.
pub(super) const BACKGROUND_THREADS: usize = 4;

/// How many memtables are flushed to disk before they are compacted together. With fjall's default of
/// four, our small memtables would cause twice as many rewrites of the first level.
const MEMTABLES_PER_COMPACTION: u8 = 8;
/// How much larger each level is than the one before: 8, 64, 320 and 12,800 SSTables. The time to choose a
/// compaction is cubic in the SSTables of its upper level, and reads may wait for it. So all levels but the
/// last stay small. fjall merges no SSTable with more than 50 others.
const LEVEL_SIZE_MULTIPLIERS: [f32; 4] = [8.0, 5.0, 40.0, 10.0];

/// Opens or creates the database. If `workers` is zero, it neither flushes nor compacts. Returns `None`
/// if fjall panicked.
pub(super) fn open(
    engine: &Path,
    options: DiskOptions,
    workers: usize,
) -> Option<fjall::Result<(Database, Keyspace)>> {
    let open = || {
        let db = Database::builder(engine)
            .cache_size(options.cache_bytes)
            .max_journaling_size(JOURNAL_BYTES_MAX)
            .max_cached_files(Some(options.open_files_max))
            .worker_threads_unchecked(workers)
            .open()?;
        let keyspace = db.keyspace("quorate", || {
            let compaction = Leveled::default()
                .with_l0_threshold(MEMTABLES_PER_COMPACTION)
                .with_level_ratio_policy(LEVEL_SIZE_MULTIPLIERS.to_vec())
                .with_table_target_size(options.table_bytes);
            // fjall would store this limit permanently, so disable it. The writer rotates the memtables.
            KeyspaceCreateOptions::default()
                .max_memtable_size(u64::MAX)
                // Compress all levels, because an SSTable can move down a level without being rewritten.
                .data_block_compression_policy(CompressionPolicy::all(CompressionType::Lz4))
                // A read that misses the cache fetches one part of an index or filter, not all of it.
                .index_block_partitioning_policy(PartitioningPolicy::new([false, true]))
                .filter_block_partitioning_policy(PartitioningPolicy::new([false, true]))
                .compaction_strategy(Arc::new(compaction))
        })?;
        // If no journal exists, fjall restarts its sequence numbers. Snapshots would then miss the SSTables'
        // entries, and compactions would prefer those to newer ones.
        if let Some(highest) = keyspace.tree.get_highest_seqno() {
            db.supervisor.seqno.fetch_max(highest + 1);
            db.supervisor.snapshot_tracker.set(highest + 1);
        }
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
pub(super) fn audit_journals(engine: &Path) -> io::Result<JournalAuditResult> {
    let data_loss_key = engine_key(Table::Meta, DATA_LOSS_MARKER_KEY);
    let keys = CommitMetadataKeys { sequence: &LAST_COMMIT_NUMBER_KEY, data_loss: &data_loss_key };
    journal_audit::audit(engine, keys)
}

/// Whether the error means that files are corrupt. A lack of file descriptors, permissions or disk
/// space is no reason to abandon a data directory.
pub(super) fn is_corruption(error: &fjall::Error) -> bool {
    if let fjall::Error::Io(error) | fjall::Error::Storage(fjall::LsmError::Io(error)) = error {
        return is_corrupt_file_error(error);
    }
    !matches!(error, fjall::Error::Locked)
}

/// Whether an I/O error comes from wrong or missing contents, rather than from the operating system.
pub(super) fn is_corrupt_file_error(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::UnexpectedEof
            | io::ErrorKind::InvalidData
            | io::ErrorKind::InvalidInput
            | io::ErrorKind::NotFound
            | io::ErrorKind::AlreadyExists
            | io::ErrorKind::Other
    )
}
