//! Notices that another program, such as a job that cleans up `*.log`, has deleted the write-ahead log (WAL).
//!
//! The engine would keep writing to the deleted file, and the next start would lack those commits.
#![expect(clippy::disallowed_types, reason = "adapters of the real disk may touch files")]

use std::{
    fs::{self, File},
    io::{self, Seek as _},
    mem,
    path::{Path, PathBuf},
    time::SystemTime,
};

/// Returns the files named `NUMBER.extension` in `dir`, in ascending order.
pub(crate) fn numbered_files(dir: &Path, extension: &str) -> io::Result<Vec<(u64, PathBuf)>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.extension().is_some_and(|found| found == extension)
            && let Some(number) = path.file_stem().and_then(|stem| stem.to_str()?.parse().ok())
        {
            files.push((number, path));
        }
    }
    files.sort();
    Ok(files)
}

/// Follows the newest WAL file of an engine. An engine deletes a WAL only after it has created the next one.
pub(crate) struct DeletedWalDetector {
    engine_dir: PathBuf,
    extension: &'static str,
    /// The open file keeps the contents available after a deletion.
    newest: Option<(u64, PathBuf, File)>,
    /// The folder's modification time at the last listing, to avoid listing thousands of files needlessly.
    listed_mtime: Option<SystemTime>,
}

impl DeletedWalDetector {
    pub(crate) fn new(engine_dir: PathBuf, extension: &'static str) -> Self {
        let mut watch = Self { engine_dir, extension, newest: None, listed_mtime: None };
        watch.is_deleted();
        watch
    }

    /// Returns whether the newest WAL is gone, and logs that.
    pub(crate) fn is_deleted(&mut self) -> bool {
        // Check this first: if the engine itself has deleted the file, the listing then has its successor.
        let is_gone =
            self.newest.as_ref().is_some_and(|(_, path, _)| matches!(path.try_exists(), Ok(false)));
        let modified = self.engine_dir.metadata().and_then(|folder| folder.modified()).ok();
        if mem::replace(&mut self.listed_mtime, modified) == modified && !is_gone {
            return false;
        }
        let Ok(mut files) = numbered_files(&self.engine_dir, self.extension) else {
            return false;
        };
        if let Some((number, path)) = files.pop()
            && self.newest.as_ref().is_none_or(|(known, ..)| *known < number)
        {
            if let Ok(file) = File::open(&path) {
                self.newest = Some((number, path, file));
            }
            return false;
        }
        if is_gone {
            tracing::error!(
                dir = %self.engine_dir.display(),
                "another program has deleted the write-ahead log, so the store is saving its contents \
                 again. Exclude the data directory from cleanup jobs"
            );
        }
        is_gone
    }

    /// Writes the deleted file again. The engine must not append to it before it has been reopened.
    pub(crate) fn restore_deleted_wal(&mut self) -> io::Result<()> {
        if let Some((_, path, file)) = &mut self.newest {
            let mut copy = tempfile::NamedTempFile::new_in(&self.engine_dir)?;
            file.rewind()?;
            io::copy(file, &mut copy)?;
            copy.as_file().sync_all()?;
            *file = copy.persist(path)?;
        }
        File::open(&self.engine_dir)?.sync_all()
    }
}
