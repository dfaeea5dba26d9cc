//! Recovers the readable data of a store that does not open, without changing its files.
//!
//! The engine's list of files is ignored, because it is often the corrupt part. Every SSTable and write-ahead
//! log is read instead. If a newer entry was lost, an overwritten or deleted one reappears, so the result
//! must never be served or merged without an operator's decision.

mod fjall;
pub(crate) mod source;

use std::{collections::BTreeMap, convert::Infallible, io, iter, path::Path};

use bytes::Bytes;
use quorate_model::storage::{Table, record_chunks};

use self::source::{FirstErrorPerFile, SalvageSource, SalvagedEntry, files_with_extensions};
use crate::disk::key_layout::{engine_key, engine_key_to_store_key};

/// The readable parts of a store.
pub struct SalvageReader {
    sources: Vec<Box<dyn SalvageSource>>,
    errors: FirstErrorPerFile,
}

impl SalvageReader {
    /// Opens an engine's directory, such as `engine.refused-1`, and reads every file once. Fails if it holds
    /// no engine files, or needs an engine that this build lacks.
    pub fn open(engine: &Path) -> io::Result<Self> {
        let engine = &engine.canonicalize()?;
        let errors = FirstErrorPerFile::default();
        let sources = if engine.join("keyspaces").exists()
            || !files_with_extensions(engine, &["jnl"])?.is_empty()
        {
            fjall::open(engine, &errors)?
        } else if files_with_extensions(engine, &["sst", "log"])?.is_empty() {
            return Err(io::Error::other("it contains no SSTable and no write-ahead log"));
        } else {
            #[cfg(not(feature = "rocksdb"))]
            return Err(io::Error::other("it needs a build with the feature `rocksdb`"));
            #[cfg(feature = "rocksdb")]
            crate::rocks::salvage::open(engine, &errors)?
        };
        Ok(Self { sources, errors })
    }

    /// Returns each store key of a table with its newest readable value, or with several values if their
    /// order is unknown. Records include their chunks.
    pub fn readable_rows(&self, table: Table) -> impl Iterator<Item = (Bytes, Vec<Bytes>)> {
        let mut scans: Vec<_> =
            self.sources.iter().map(|source| source.scan(table as u8)).collect();
        // The next entry of each scan, by key.
        let mut heads = BTreeMap::<Bytes, Vec<(usize, SalvagedEntry)>>::new();
        let mut consumed: Vec<usize> = (0..scans.len()).collect();
        let mut previous = Bytes::new();
        let rows = iter::from_fn(move || {
            for index in consumed.drain(..) {
                if let Some(entry) = scans[index].find(|entry| entry.key != previous) {
                    heads.entry(entry.key.clone()).or_default().push((index, entry));
                }
            }
            let (key, entries) =
                heads.pop_first().filter(|(key, _)| key.starts_with(&[table as u8]))?;
            previous = key.clone();
            let key = key.slice_ref(engine_key_to_store_key(&key));
            consumed.extend(entries.iter().map(|(index, _)| *index));
            let newest = entries.iter().map(|(_, entry)| entry.sequence).max()?;
            let values: Vec<_> = entries
                .into_iter()
                .filter(|(_, entry)| entry.sequence == newest)
                .filter_map(|(_, entry)| Some(self.reassemble_chunks(table, &key, entry.value?)))
                .collect();
            Some((key, values))
        });
        rows.filter(|(_, values)| !values.is_empty())
    }

    /// Reads the values of a key again that [`Self::readable_rows`] has returned, but without any chunks.
    pub fn newest_values_of_key(&self, table: Table, key: &[u8]) -> Vec<Bytes> {
        let key = engine_key(table, key);
        let mut by_sequence = BTreeMap::<u64, Vec<Bytes>>::new();
        for (sequence, value) in self.sources.iter().filter_map(|source| source.get(&key)) {
            by_sequence.entry(sequence).or_default().push(value);
        }
        by_sequence.pop_last().unwrap_or_default().1
    }

    /// Returns the files that were found to be partly or wholly unreadable so far, each with the reason.
    pub fn unreadable_files(&self) -> BTreeMap<String, String> {
        self.errors.errors_by_file()
    }

    fn reassemble_chunks(&self, table: Table, key: &[u8], head: Bytes) -> Bytes {
        if table != Table::Objects {
            return head;
        }
        let get = |table, key: &[u8]| {
            if table == Table::Objects {
                return Ok::<_, Infallible>(Some(head.clone()));
            }
            // The key of a chunk includes its hash, so any copy is the right one.
            let key = engine_key(table, key);
            Ok(self.sources.iter().find_map(|source| Some(source.get(&key)?.1)))
        };
        let Ok(record) = record_chunks::reassemble(key, head.clone(), get);
        record.unwrap_or(head)
    }
}
