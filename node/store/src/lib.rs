//! A node's local storage: the engines that execute [`quorate_model::storage::Command`]s.
//!
//! An [`Engine`] is an ordered map with atomic batches. [`DiskEngine`] stores data on disk in a
//! log-structured merge-tree (O'Neil et al., 1996), either fjall or RocksDB. [`MemoryEngine`] is the
//! simulator's disk.
//! [`CommitWorker`] adds group commit, so that concurrent commands share one sync. All engines pass the same
//! conformance tests, and guarantee that:
//!
//! - a batch is applied completely or not at all;
//! - a completion is marked `durable` only after a successful sync;
//! - corrupt data is reported as an error, never as an absent key;
//! - a corrupt block costs only its key range, which becomes a [gap](quorate_model::storage::lost_range);
//! - nothing is acknowledged after a failed sync.
//!
//! `quorate-core` defines the record format and verifies each record's checksum.
//!
//! # Example
//!
//! ```
//! use quorate_model::storage::{Table, Write};
//! use quorate_store::{Engine, MemoryEngine, SyncMode};
//!
//! let mut engine = MemoryEngine::new();
//! let write = Write::Put { table: Table::Meta, key: "greeting".into(), value: "hello".into() };
//! engine.commit(&[write], SyncMode::Now)?;
//!
//! // The commit survives a restart.
//! engine.simulate_process_kill();
//! engine.reopen();
//! let value = engine.get(Table::Meta, b"greeting").expect("the value is readable");
//! assert_eq!(value, Some("hello".into()));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod commit_loop;
#[cfg(test)]
mod conformance;
mod data_directory;
pub mod disk;
pub mod engine;
mod fjall;
mod fsync_probe;
pub mod group_commit;
mod last_commit_marker;
pub mod memory;
mod options;
#[cfg(feature = "rocksdb")]
mod rocks;
pub mod salvage;

pub use self::{
    commit_loop::run,
    data_directory::{
        NEWEST_FORMAT, OpenError, free_bytes, make_new_files_private, own_files_in_data_directory,
    },
    disk::{DiskEngine, DiskReader, Statistics},
    engine::{
        CommitError, Engine, EngineQuarantineReport, JournalTrimReport, LostWritesReport,
        OpenReport, ScanBounds, StoreScanPage, SyncMode,
    },
    fsync_probe::median_fdatasync_latency,
    group_commit::{CommitWorker, Durability},
    memory::MemoryEngine,
    options::{DiskOptions, EngineKind},
};
