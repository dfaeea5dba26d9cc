//! Classifies RocksDB's errors, and passes a finding of corruption on to the next start.
#![expect(
    clippy::disallowed_types,
    reason = "adapters of the real disk may touch files"
)]

use std::{
    fs::{self, File},
    io::{self, Write as _},
    path::Path,
};

use crate::{
    directory::{Directory, corruption_report},
    disk::adapter::ReadError,
};

/// What an error means for the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// A file has wrong contents, or is missing.
    Corrupt,
    /// The disk has failed an access to an SSTable. A detached disk looks the same.
    BadSector,
    /// The disk is full, and the batch is not in the WAL.
    NoSpace,
    Other,
}

impl Fault {
    /// Classifies a message, which is all that RocksDB's C API reveals of an error.
    pub(super) fn of(message: &str) -> Self {
        let has = |text| message.contains(text);
        // RocksDB also reports a file that it may not open as corrupt, and then quotes the IO error.
        if !has("IO error") {
            return if message.starts_with("Corruption") {
                Self::Corrupt
            } else {
                Self::Other
            };
        }
        // After a failed sync of the WAL or its directory, the batch may be on disk.
        let is_wal_sync = has("sync: ") && !has(".sst: ") && !has("/MANIFEST-");
        if has("No space left on device") && !is_wal_sync {
            Self::NoSpace
        } else if has("No such file or directory") {
            Self::Corrupt
        } else if is_eio(message) && table_in(message).is_some() {
            Self::BadSector
        } else {
            Self::Other
        }
    }
}

impl From<rocksdb::Error> for ReadError {
    fn from(error: rocksdb::Error) -> Self {
        match Fault::of(error.as_ref()) {
            Fault::Corrupt => Self::Corrupt(error.into()),
            Fault::BadSector | Fault::NoSpace | Fault::Other => Self::Io(error.into()),
        }
    }
}

/// Whether the message has the text of `EIO`, in glibc or in musl.
fn is_eio(message: &str) -> bool {
    message.contains("Input/output error") || message.contains("I/O error")
}

/// Returns the file name of the SSTable that a message mentions.
fn table_in(message: &str) -> Option<&str> {
    let end = message.rfind(".sst")? + ".sst".len();
    message[..end].rsplit('/').next()
}

/// Leaves the first error in the data directory `dir`. If the report is lost, the error is found again.
pub(super) fn report(dir: &Path, message: &str) {
    let written = File::create_new(corruption_report(dir))
        .and_then(|mut file| file.write_all(message.as_bytes()));
    if let Err(error) = written
        && error.kind() != io::ErrorKind::AlreadyExists
    {
        tracing::warn!(%error, "cannot record that the store is corrupt");
    }
}

/// Returns the reported error if the store must be set aside. Removes a report that does not hold, so that an
/// outage of shared storage does not cost every node its store.
pub(super) fn confirm_report(directory: &Directory) -> io::Result<Option<String>> {
    let path = corruption_report(directory.path());
    if !path.try_exists()? {
        return Ok(None);
    }
    let message = String::from_utf8_lossy(&fs::read(&path)?).into_owned();
    let is_unreadable = |table| {
        let file = File::open(directory.engine().join(table));
        let read = file.and_then(|mut file| io::copy(&mut file, &mut io::sink()));
        read.is_err_and(|error| is_eio(&error.to_string()))
    };
    let holds = match Fault::of(&message) {
        Fault::Corrupt => true,
        Fault::BadSector => table_in(&message).is_some_and(is_unreadable),
        Fault::NoSpace | Fault::Other => false,
    };
    if !holds {
        fs::remove_file(path)?;
    }
    Ok(holds.then_some(message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_certain_corruption_costs_the_store_and_only_an_unwritten_batch_is_refused() {
        for (fault, message) in [
            (
                Fault::Corrupt,
                "Corruption: block checksum mismatch in /d/000009.sst",
            ),
            (
                Fault::Other,
                "Corruption: IO error: /d/000009.sst: Too many open files",
            ),
            (
                Fault::Other,
                "Not implemented: Unsupported compression method",
            ),
            (
                Fault::BadSector,
                "IO error: While pread: /d/000009.sst: I/O error",
            ),
            (
                Fault::Other,
                "IO error: While fdatasync: /d/000008.log: I/O error",
            ),
            (
                Fault::Other,
                "IO error: No space left on device: While fdatasync: /d/000008.log: ",
            ),
            (
                Fault::Other,
                "IO error: No space left on device: While fsync: a directory: ",
            ),
            (
                Fault::NoSpace,
                "IO error: No space left on device: While fdatasync: /d/000009.sst: ",
            ),
        ] {
            assert_eq!(Fault::of(message), fault, "{message}");
        }
    }
}
