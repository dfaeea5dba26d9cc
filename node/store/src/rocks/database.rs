//! Opens and reads a RocksDB database.

use std::{iter, mem, path::Path, sync::Arc};

use bytes::Bytes;
use rocksdb::{DB, LiveFile, ReadOptions};

use super::settings;
use crate::{
    disk::{
        engine_adapter::{EngineReadView, Entries, ReadError},
        key_layout::KeyRange,
    },
    options::DiskOptions,
};

/// Each batch adds to this key with a merge operand. The sum equals the last commit number unless a batch is
/// missing.
pub(super) const COMMIT_COUNT_KEY: [u8; 2] = [0, 0];

/// A handle for a database. Dropping the last clone closes the database.
#[derive(Clone, Default)]
pub(super) enum Database {
    Writable(Arc<DB>),
    /// Serves reads during a repair, and while the disk is too full to open the database for writing.
    ReadOnly(Arc<DB>),
    #[default]
    Closed,
}

impl Database {
    /// Opens or creates the database.
    pub(super) fn open(engine: &Path, options: DiskOptions) -> Result<Self, ReadError> {
        Ok(Self::Writable(DB::open(&settings::db_options(options)?, engine)?.into()))
    }

    /// Opens the database without changing any file, even if SSTables are corrupt or missing.
    pub(super) fn open_read_only(engine: &Path, options: DiskOptions) -> Result<Self, ReadError> {
        let settings = settings::corruption_tolerant_options(options)?;
        Ok(Self::ReadOnly(DB::open_for_read_only(&settings, engine, false)?.into()))
    }

    pub(super) fn rocksdb_handle(&self) -> Result<&Arc<DB>, ReadError> {
        match self {
            Self::Writable(db) | Self::ReadOnly(db) => Ok(db),
            Self::Closed => Err(ReadError::Io("the store is reopening".to_owned())),
        }
    }

    /// Returns the SSTables that the MANIFEST lists.
    pub(super) fn live_sstables(&self) -> Result<Vec<LiveFile>, ReadError> {
        let mut files = self.rocksdb_handle()?.live_files()?;
        for file in &mut files {
            file.name.retain(|letter| letter != '/');
        }
        Ok(files)
    }

    /// Returns the SSTables that are missing or have the wrong size. RocksDB would notice only at a read.
    pub(super) fn missing_or_truncated_sstables(&self) -> Result<Vec<LiveFile>, ReadError> {
        let engine = self.rocksdb_handle()?.path();
        let mut files = self.live_sstables()?;
        files.retain(|file| match engine.join(&file.name).metadata() {
            Ok(found) => found.len() != file.size as u64,
            Err(error) => error.kind() == std::io::ErrorKind::NotFound,
        });
        Ok(files)
    }
}

/// Returns the number of a file from [`Database::live_sstables`].
pub(super) fn file_number(file: &LiveFile) -> u64 {
    file.name.trim_end_matches(".sst").parse().unwrap_or(0)
}

impl EngineReadView for Database {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, ReadError> {
        Ok(self.rocksdb_handle()?.get_pinned(key)?.as_deref().map(Bytes::copy_from_slice))
    }

    fn range(&self, range: KeyRange, reverse: bool) -> Entries<'_> {
        if range.is_empty() {
            return Box::new(iter::empty());
        }
        let mut options = ReadOptions::default();
        options.set_iterate_range(range);
        let mut cursor = match self.rocksdb_handle() {
            Ok(db) => db.raw_iterator_opt(options),
            Err(error) => return Box::new(iter::once(Err(error))),
        };
        let mut is_first = true;
        Box::new(iter::from_fn(move || {
            match (mem::take(&mut is_first), reverse) {
                (true, false) => cursor.seek_to_first(),
                (true, true) => cursor.seek_to_last(),
                (false, false) => cursor.next(),
                (false, true) => cursor.prev(),
            }
            // An error looks like the end of the range, except for the status.
            if let Err(error) = cursor.status() {
                return Some(Err(error.into()));
            }
            let (key, value) = cursor.item()?;
            Some(Ok((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value))))
        }))
    }
}
