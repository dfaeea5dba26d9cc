//! Classifies RocksDB's errors.

use crate::disk::engine_adapter::ReadError;

/// What an error means for the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ErrorClass {
    /// A file has wrong contents, or is missing.
    Corrupt,
    /// The disk has failed a read of an SSTable. A detached disk looks the same.
    BadSector,
    /// The disk is full, and the batch is not in the WAL.
    NoSpace,
    Other,
}

impl ErrorClass {
    /// Classifies a message, which is all that RocksDB's C API reveals of an error.
    pub(super) fn from_message(message: &str) -> Self {
        let has = |text| message.contains(text);
        // RocksDB also reports a file that it may not open as corrupt, and then quotes the IO error.
        if !has("IO error") {
            return if message.starts_with("Corruption") { Self::Corrupt } else { Self::Other };
        }
        // After a failed sync of the WAL or its directory, the batch may be on disk.
        let is_wal_sync = has("sync: ") && !has(".sst: ") && !has("/MANIFEST-");
        let names_table = sstable_named_in_error(message).is_some();
        // A file also cannot be created if its directory is gone, which says nothing about its contents.
        let is_missing = has("No such file or directory") && !has("for appending");
        // glibc says "Disk quota exceeded", and musl "Quota exceeded".
        if (has("No space left on device") || has("uota exceeded")) && !is_wal_sync {
            Self::NoSpace
        } else if is_missing && (names_table || has("/MANIFEST-")) {
            Self::Corrupt
        } else if is_eio(message) && names_table && has("While pread") {
            Self::BadSector
        } else {
            Self::Other
        }
    }
}

/// Returns whether the error may be due to a corrupt SSTable or a bad sector.
pub(super) fn needs_repair(error: &ReadError) -> bool {
    matches!(
        ErrorClass::from_message(&error.to_string()),
        ErrorClass::Corrupt | ErrorClass::BadSector
    )
}

impl From<rocksdb::Error> for ReadError {
    fn from(error: rocksdb::Error) -> Self {
        match ErrorClass::from_message(error.as_ref()) {
            ErrorClass::Corrupt => Self::Corrupt(error.into()),
            ErrorClass::BadSector | ErrorClass::NoSpace | ErrorClass::Other => {
                Self::Io(error.into())
            }
        }
    }
}

/// Whether the message has the text of `EIO`, in glibc or in musl.
fn is_eio(message: &str) -> bool {
    message.contains("Input/output error") || message.contains("I/O error")
}

/// Returns the file name of the SSTable that a message mentions.
pub(super) fn sstable_named_in_error(message: &str) -> Option<&str> {
    let end = message.rfind(".sst")? + ".sst".len();
    message[..end].rsplit(['/', ' ']).next()
}

/// Returns the SSTable and the offset that a message mentions. Together, they identify a block.
pub(super) fn block_named_in_error(message: &str) -> (Option<&str>, Option<&str>) {
    let offset = message.rsplit_once(" offset ").and_then(|(_, rest)| rest.split(' ').next());
    (sstable_named_in_error(message), offset)
}

/// Returns the name of the engine's file for which RocksDB reports `EIO`.
pub(super) fn file_named_in_eio_error(message: &str) -> Option<&str> {
    let (_, rest) = message.split_once("IO error: ")?.1.rsplit_once("/engine/")?;
    rest.split([':', ' ']).next().filter(|_| is_eio(rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_file_name_is_parsed_from_error() {
        let wal = "/d/engine: IO error: While reading: /d/engine/000008.log: I/O error";
        assert_eq!(file_named_in_eio_error(wal), Some("000008.log"));
    }

    #[test]
    fn errors_classify_as_corruption_or_full_disk_only_when_certain() {
        for (fault, message) in [
            (
                ErrorClass::Other,
                "IO error: No such file or directory: While open a file for appending: /d/000009.sst",
            ),
            (ErrorClass::Other, "IO error: While appending to file: /d/000009.sst: I/O error"),
            (
                ErrorClass::NoSpace,
                "IO error: While appending to file: /d/000008.log: Disk quota exceeded",
            ),
            (ErrorClass::Corrupt, "Corruption: block checksum mismatch in /d/000009.sst"),
            (ErrorClass::Other, "Corruption: IO error: /d/000009.sst: Too many open files"),
            (ErrorClass::Other, "Not implemented: Unsupported compression method"),
            (ErrorClass::BadSector, "IO error: While pread: /d/000009.sst: I/O error"),
            (ErrorClass::Other, "IO error: While fdatasync: /d/000008.log: I/O error"),
            (
                ErrorClass::Other,
                "IO error: No space left on device: While fdatasync: /d/000008.log: ",
            ),
            (ErrorClass::Other, "IO error: No space left on device: While fsync: a directory: "),
            (
                ErrorClass::NoSpace,
                "IO error: No space left on device: While fdatasync: /d/000009.sst: ",
            ),
        ] {
            assert_eq!(ErrorClass::from_message(message), fault, "{message}");
        }
    }
}
