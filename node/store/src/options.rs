//! The choice of an engine, and the settings that all engines share.

use std::{fmt, str::FromStr};

pub(crate) const MIB: u64 = 1024 * 1024;

/// The library that stores a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EngineKind {
    /// fjall, for small nodes. Every build has it.
    Fjall,
    /// RocksDB, for large nodes. It needs the cargo feature `rocksdb`.
    RocksDb,
}

impl EngineKind {
    /// All engines, whether this build has them or not.
    pub const ALL: [Self; 2] = [Self::Fjall, Self::RocksDb];

    /// Returns the name in settings and in the FORMAT file.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Fjall => "fjall",
            Self::RocksDb => "rocksdb",
        }
    }

    /// Returns whether this build includes the engine.
    pub const fn is_compiled_in(self) -> bool {
        matches!(self, Self::Fjall) || cfg!(feature = "rocksdb")
    }
}

impl fmt::Display for EngineKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

impl FromStr for EngineKind {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let known = Self::ALL.into_iter().find(|kind| kind.name() == name);
        known.ok_or_else(|| format!("unknown engine {name:?}; use \"fjall\" or \"rocksdb\""))
    }
}

/// Settings of the engine.
#[derive(Clone, Copy, Debug)]
pub struct DiskOptions {
    /// The engine that the operator has chosen. A directory of another engine is rejected.
    pub engine: Option<EngineKind>,
    /// The engine of a new directory if `engine` is `None`. The default is fjall.
    pub default_engine: EngineKind,
    /// The number of stores in this process. RocksDB's stores share their background threads.
    pub stores_in_process: u8,
    /// The size of the block cache. The default is 48 MiB.
    pub cache_bytes: u64,
    /// The size at which fjall writes a memtable to disk; RocksDB's are up to half as large again. The
    /// default is 16 MiB. An engine uses up to four times this much memory beside `cache_bytes`.
    pub memtable_bytes_max: u64,
    /// The target size of a compacted SSTable. A fjall store keeps the size with which it was created. The
    /// default is 32 MiB.
    pub table_bytes: u64,
    /// Below this free disk space, records and hints may not grow, so that compaction, deletes and the node's
    /// own metadata still have space. Below half of it, they can only be removed. The default is 512 MiB.
    pub disk_reserve_bytes: u64,
    /// Below this free disk space, the store compacts even to reclaim only a little space. The default
    /// is 1 GiB.
    pub disk_low_bytes: u64,
    /// A fjall store with at most this much live data is compacted as a whole to reclaim space, which blocks
    /// its other compactions. The default is 512 MiB.
    pub whole_compaction_bytes_max: u64,
    /// The maximum number of SSTable files kept open. The default is 900.
    pub open_files_max: usize,
    /// Whether a store that is [corrupt beyond repair](crate::OpenError::Corrupt) may be moved to
    /// `engine.refused-N` and replaced by an empty one. By default, opening such a store fails.
    pub may_quarantine: bool,
}

impl Default for DiskOptions {
    fn default() -> Self {
        Self {
            engine: None,
            default_engine: EngineKind::Fjall,
            stores_in_process: 1,
            cache_bytes: 48 * MIB,
            memtable_bytes_max: 16 * MIB,
            table_bytes: 32 * MIB,
            disk_reserve_bytes: 512 * MIB,
            disk_low_bytes: 1024 * MIB,
            whole_compaction_bytes_max: 512 * MIB,
            open_files_max: 900,
            may_quarantine: false,
        }
    }
}
