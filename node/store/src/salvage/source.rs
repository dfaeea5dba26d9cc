//! The engine-independent interface through which a salvage reads files.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
};

use bytes::Bytes;

/// One version of an engine key.
#[derive(Clone)]
pub(crate) struct SalvagedEntry {
    pub(crate) key: Bytes,
    /// The engine's sequence number, or zero if it does not reveal any.
    pub(crate) sequence: u64,
    /// `None` if the key was deleted.
    pub(crate) value: Option<Bytes>,
}

/// One or more files, as a sorted map.
pub(crate) trait SalvageSource {
    /// Returns the readable entries from the start of a table on, by key and then newest first.
    fn scan(&self, table: u8) -> Box<dyn Iterator<Item = SalvagedEntry> + '_>;

    /// Returns the sequence number and the newest value of a key. May ignore a later deletion.
    fn get(&self, key: &[u8]) -> Option<(u64, Bytes)>;
}

/// The first error of each file. Clones share the list.
#[derive(Clone, Default)]
pub(crate) struct FirstErrorPerFile(Arc<Mutex<BTreeMap<String, String>>>);

impl FirstErrorPerFile {
    pub(crate) fn record_file_error(&self, file: &Path, reason: String) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.entry(file.display().to_string()).or_insert(reason);
    }

    pub(crate) fn errors_by_file(&self) -> BTreeMap<String, String> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// Returns the entries of `dir` that have one of these extensions, where "" stands for none.
pub(crate) fn files_with_extensions(dir: &Path, extensions: &[&str]) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    if !dir.try_exists()? {
        return Ok(found);
    }
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let extension = path.extension().unwrap_or_default();
        if extensions.iter().any(|allowed| *allowed == extension) {
            found.push(path);
        }
    }
    Ok(found)
}
