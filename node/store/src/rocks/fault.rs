//! Classifies RocksDB's errors, and passes a finding of corruption on to the next start.
#![expect(
    clippy::disallowed_types,
    reason = "adapters of the real disk may touch files"
)]

use std::{
    fs::{self, File},
    io::{self, Write as _},
    os::unix::fs::FileExt as _,
    path::Path,
    thread,
    time::Duration,
};

use quorate_core::model::key::successor;
use rocksdb::{DB, ReadOptions};

use super::settings;
use crate::{
    directory::{Directory, corruption_report},
    disk::adapter::ReadError,
    options::DiskOptions,
};

/// How often a sector must fail again to count as bad, and the pause before each attempt.
const SECTOR_ATTEMPTS: usize = 5;
const SECTOR_PAUSE: Duration = Duration::from_secs(1);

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

/// Reports the error of a failed start if it may be a bad sector, in a file of any kind.
pub(crate) fn report_failed_start(dir: &Path, message: &str) {
    if unreadable_file(message).is_some() {
        report(dir, message);
    }
}

/// Returns the name of the engine's file for which RocksDB reports `EIO`.
pub(super) fn unreadable_file(message: &str) -> Option<&str> {
    let (_, rest) = message
        .split_once("IO error: ")?
        .1
        .rsplit_once("/engine/")?;
    rest.split([':', ' ']).next().filter(|_| is_eio(rest))
}

/// Returns the reported error if it occurs again. Otherwise removes the report, so that a transient fault
/// does not cost the store. Fails, and keeps the report, if the disk does not work well enough to tell.
pub(super) fn confirm_report(
    directory: &Directory,
    options: DiskOptions,
) -> io::Result<Option<String>> {
    let path = corruption_report(directory.path());
    if !path.try_exists()? {
        return Ok(None);
    }
    let message = String::from_utf8_lossy(&fs::read(&path)?).into_owned();
    let engine = directory.engine();
    let holds = if let Some(name) = unreadable_file(&message) {
        let check_disk = || {
            thread::sleep(SECTOR_PAUSE);
            fs::read(directory.mark())?;
            // The page cache can serve that read during an outage, but not a sync.
            let mut report = File::options().write(true).open(&path)?;
            report.write_all(message.as_bytes())?;
            report.sync_all()
        };
        match File::open(engine.join(name)) {
            Ok(file) => has_bad_sector(|block, at| file.read_at(block, at), check_disk)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => false,
            Err(error) => return Err(error),
        }
    } else if Fault::of(&message) == Fault::Corrupt {
        match scan(&engine, options, table_in(&message)) {
            Ok(()) => false,
            Err(ReadError::Corrupt(_)) => true,
            Err(ReadError::Io(reason)) => return Err(io::Error::other(reason)),
        }
    } else {
        false
    };
    if !holds {
        tracing::warn!(
            error = message,
            "the store's error did not recur; the store is kept"
        );
        fs::remove_file(path)?;
    }
    Ok(holds.then_some(message))
}

/// Returns whether one offset of a file keeps failing while the rest of the disk works.
fn has_bad_sector(
    read_at: impl Fn(&mut [u8], u64) -> io::Result<usize>,
    check_disk: impl Fn() -> io::Result<()>,
) -> io::Result<bool> {
    let mut block = vec![0; 64 << 10];
    let (mut offset, mut failures) = (0, 0);
    while failures <= SECTOR_ATTEMPTS {
        match read_at(&mut block, offset) {
            Ok(0) => return Ok(false),
            Ok(bytes) => (offset, failures) = (offset + bytes as u64, 0),
            Err(error) if is_eio(&error.to_string()) => {
                check_disk()?;
                failures += 1;
            }
            Err(error) => return Err(error),
        }
    }
    Ok(true)
}

/// Reads the key range of one SSTable, or else everything, and changes no file. Opening alone would not
/// notice every missing SSTable.
fn scan(engine: &Path, options: DiskOptions, table: Option<&str>) -> Result<(), ReadError> {
    let mut settings = settings::derive(options)?;
    settings.create_if_missing(false);
    let db = DB::open_for_read_only(&settings, engine, false)?;
    let mut range = ReadOptions::default();
    if let Some(table) = table {
        let mut files = db.live_files()?.into_iter();
        let Some(file) = files.find(|file| file.name.trim_start_matches('/') == table) else {
            return Ok(());
        };
        if let (Some(first), Some(last)) = (file.start_key, file.end_key) {
            range.set_iterate_range(first..successor(&last).to_vec());
        }
    }
    let mut cursor = db.raw_iterator_opt(range);
    cursor.seek_to_first();
    while cursor.valid() {
        cursor.next();
    }
    Ok(cursor.status()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sector_is_bad_only_if_it_keeps_failing_on_a_working_disk() {
        let eio = || io::Error::from_raw_os_error(5);
        let failing = |times: usize| {
            let left = std::cell::Cell::new(times);
            move |_: &mut [u8], at| match at {
                1 if left.replace(left.get().saturating_sub(1)) > 0 => Err(eio()),
                _ => Ok(usize::from(at < 3)),
            }
        };
        assert!(has_bad_sector(failing(usize::MAX), || Ok(())).unwrap());
        assert!(!has_bad_sector(failing(SECTOR_ATTEMPTS), || Ok(())).unwrap());
        assert!(has_bad_sector(failing(usize::MAX), || Err(eio())).is_err());
        let wal = "/d/engine: IO error: While reading: /d/engine/000008.log: I/O error";
        assert_eq!(unreadable_file(wal), Some("000008.log"));
    }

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
