//! Injects the same faults into the simulated store and into the files of the real engines.

use std::{
    env, fs,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use quorate_model::storage::{
    Table, UnreadableError,
    lost_range::LostTokenRange,
    scan::{bucket_of_store_key, token_of_store_key},
};
use rand_pcg::Pcg64Mcg;
use tempfile::TempDir;

use super::support::{LsmLevel, SstableBlockKind, find_bytes};
use crate::{
    DiskEngine, DiskOptions, Engine, EngineKind, MemoryEngine, ScanBounds, StoreScanPage,
    free_bytes, memory::ValueCorruptionKind,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExhaustedDiskResource {
    Bytes,
    Inodes,
}

/// A simulated or real store, with methods to inject faults.
pub(super) enum FaultyStore {
    /// Also holds the key of a corrupt block that has not been read yet, if any.
    Simulated(Box<MemoryEngine>, Option<Bytes>),
    Real(Option<DiskEngine>, TempDir),
}

pub(super) fn options(engine: Option<EngineKind>) -> DiskOptions {
    DiskOptions {
        engine,
        table_bytes: 32 << 10,
        disk_reserve_bytes: 0,
        disk_low_bytes: 0,
        ..DiskOptions::default()
    }
}

impl FaultyStore {
    /// Creates a store on this engine, or a simulated one.
    pub(super) fn new(kind: Option<EngineKind>) -> Self {
        if kind.is_none() {
            return Self::Simulated(Box::default(), None);
        }
        let dir = TempDir::new().unwrap();
        Self::Real(Some(DiskEngine::open(dir.path(), options(kind)).unwrap().0), dir)
    }

    /// Returns the engine, unless the store is simulated or stopped.
    pub(super) fn disk_engine(&self) -> Option<&DiskEngine> {
        match self {
            Self::Simulated(..) => None,
            Self::Real(engine, _) => engine.as_ref(),
        }
    }

    pub(super) fn engine(&mut self) -> &mut dyn Engine {
        match self {
            Self::Simulated(engine, _) => &mut **engine,
            Self::Real(engine, _) => engine.as_mut().unwrap(),
        }
    }

    /// Simulates the repair of a corrupt block: once the disk accepts writes, the unreadable key becomes a
    /// lost range.
    fn simulate_block_repair(&mut self) {
        if let Self::Simulated(engine, corrupt) = self
            && engine.commit(&[], crate::SyncMode::Now).is_ok()
            && let Some(key) = corrupt.take()
        {
            engine.simulate_lost_token_range(LostTokenRange {
                bucket: Some(bucket_of_store_key(&key)),
                ..LostTokenRange::new(token_of_store_key(&key), token_of_store_key(&key))
            });
        }
    }

    pub(super) fn get(
        &mut self,
        table: Table,
        key: &[u8],
    ) -> Result<Option<Bytes>, UnreadableError> {
        self.simulate_block_repair();
        match self.disk_engine() {
            Some(engine) => engine.reader().get(table, key),
            None => self.engine().get(table, key),
        }
    }

    pub(super) fn scan(
        &mut self,
        table: Table,
        bounds: &ScanBounds,
    ) -> Result<StoreScanPage, UnreadableError> {
        self.simulate_block_repair();
        match self.disk_engine() {
            Some(engine) => engine.reader().scan(table, bounds),
            None => self.engine().scan(table, bounds),
        }
    }

    pub(super) fn lost_token_ranges(&self) -> Vec<LostTokenRange> {
        match self {
            Self::Simulated(engine, _) => engine.lost_token_ranges().collect(),
            Self::Real(engine, _) => engine.as_ref().unwrap().reader.lost_token_ranges(),
        }
    }

    pub(super) fn stop(&mut self) {
        match self {
            Self::Simulated(engine, _) => engine.simulate_process_kill(),
            Self::Real(engine, _) => *engine = None,
        }
    }

    /// Starts the store again. It must keep its identity.
    pub(super) fn restart(&mut self) {
        self.stop();
        let opened = match self {
            Self::Simulated(engine, _) => engine.reopen(),
            Self::Real(slot, dir) => {
                let (engine, opened) = DiskEngine::open(dir.path(), options(None)).unwrap();
                *slot = Some(engine);
                opened
            }
        };
        assert_eq!((opened.lost_writes, opened.quarantined), (None, None));
    }

    /// Moves the latest commits into SSTables at `level`, so that they have no other copy.
    pub(super) fn flush_to_level(&mut self, level: LsmLevel) {
        self.engine().flush().unwrap();
        let Some(engine) = self.disk_engine() else {
            return;
        };
        #[cfg(feature = "rocksdb")]
        if engine.reader.engine_kind() == EngineKind::RocksDb {
            return crate::rocks::tests::flush_to(engine, level);
        }
        crate::fjall::repair_and_reclaim_tests::flush_to(engine, level);
    }

    /// Returns the engine's files, in the order of their names.
    pub(super) fn engine_file_paths(&self) -> Vec<PathBuf> {
        let Self::Real(_, dir) = self else {
            return Vec::new();
        };
        let folders =
            ["engine", "engine/keyspaces/1/tables"].map(|name| fs::read_dir(dir.path().join(name)));
        let mut files: Vec<_> =
            folders.into_iter().flatten().flatten().map(|file| file.unwrap().path()).collect();
        files.sort();
        files
    }

    /// Stops the store, and flips a bit in the data, index or filter block for this incompressible value.
    pub(super) fn corrupt_sstable_block(
        &mut self,
        key: &Bytes,
        value: &[u8],
        block: SstableBlockKind,
    ) {
        self.stop();
        if let Self::Simulated(engine, corrupt) = self {
            if block != SstableBlockKind::Filter {
                assert!(engine.corrupt_key(
                    &mut Pcg64Mcg::new(1),
                    Table::Objects,
                    key,
                    ValueCorruptionKind::Unreadable
                ));
                *corrupt = Some(key.clone());
            }
            return;
        }
        // Empty the journals, or fjall would replay the flushed commits and so mask the corruption.
        for journal in self
            .engine_file_paths()
            .iter()
            .filter(|path| path.extension().is_some_and(|kind| kind == "jnl"))
        {
            fs::write(journal, "").unwrap();
        }
        let is_rocks = |path: &Path| path.extension().is_some_and(|kind| kind == "sst");
        let is_table =
            |path: &PathBuf| is_rocks(path) || path.parent().unwrap().ends_with("tables");
        let mut flipped = 0;
        for path in self.engine_file_paths().into_iter().filter(is_table) {
            let bytes = fs::read(&path).unwrap();
            let Some(data) = find_bytes(&bytes, &value[100..132]) else {
                continue;
            };
            let at = match block {
                SstableBlockKind::Data => data,
                #[cfg(feature = "rocksdb")]
                _ if is_rocks(&path) => crate::rocks::tests::block_offset(&bytes, block),
                SstableBlockKind::Index | SstableBlockKind::Filter => {
                    crate::fjall::repair_and_reclaim_tests::block_offset(&path, block)
                }
            };
            let file = fs::OpenOptions::new().write(true).open(path).unwrap();
            file.write_all_at(&[bytes[at] ^ 1], at as u64).unwrap();
            flipped += 1;
        }
        assert_ne!(flipped, 0, "the value is in no SSTable");
    }

    /// Fills the small test disk until only `left` bytes or inodes are free.
    pub(super) fn fill_disk(&mut self, resource: ExhaustedDiskResource, left: u64) {
        if let Self::Simulated(engine, _) = self {
            return engine.set_disk_full(left == 0);
        }
        let ballast = env::temp_dir().join("ballast");
        fs::create_dir(&ballast).unwrap();
        let file = |number: u64| ballast.join(number.to_string());
        if resource == ExhaustedDiskResource::Bytes {
            let bytes = usize::try_from(free_bytes(&ballast).unwrap() - left).unwrap();
            // The store may have taken some of the space meanwhile.
            fs::write(file(0), vec![0; bytes]).ok();
        } else {
            (0..u64::MAX).try_for_each(|number| fs::write(file(number), "")).unwrap_err();
            (0..left).for_each(|number| fs::remove_file(file(number)).unwrap());
        }
    }

    pub(super) fn free_disk_space(&mut self) {
        match self {
            Self::Simulated(engine, _) => engine.set_disk_full(false),
            Self::Real(..) => fs::remove_dir_all(env::temp_dir().join("ballast")).unwrap(),
        }
    }
}
