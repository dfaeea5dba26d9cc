//! Reads RocksDB's files through symbolic links in temporary directories.
//!
//! `RepairDB` combines the intact SSTables and the write-ahead logs into one database. It rejects a whole
//! SSTable for one corrupt block, so each rejected file becomes a database of its own.

use std::{
    ffi::OsStr,
    fs, io,
    os::unix::fs::{PermissionsExt as _, symlink},
    path::{Path, PathBuf},
};

use bytes::Bytes;
use quorate_model::key::store_key_successor;
use rocksdb::{DB, InfoLogger, LogLevel, Options};
use tempfile::TempDir;

use super::{
    corruption_tolerant_scan::{RowOrUnreadableRange, scan_skipping_corrupt_blocks},
    database::Database,
    manifest,
};
use crate::{
    disk::engine_adapter::EngineReadView as _,
    salvage::source::{FirstErrorPerFile, SalvageSource, SalvagedEntry, files_with_extensions},
};

const OPEN_FILES_MAX: i32 = 256;

pub(crate) fn open(
    engine: &Path,
    errors: &FirstErrorPerFile,
) -> io::Result<Vec<Box<dyn SalvageSource>>> {
    let options = options(engine, errors)?;
    // Only the MANIFEST can tell that an SSTable is missing.
    let original = symlink_into_temp_dir(engine, &files_with_extensions(engine, &["sst", ""])?)?;
    if let Err(error) = DB::open_for_read_only(&options, original.path(), false) {
        let named = error.as_ref().split([' ', ':', ',']).map(Path::new);
        let tables = named.filter(|path| path.extension() == Some("sst".as_ref()));
        for file in tables.map(|path| engine.join(file_name(path))).filter(|file| !file.exists()) {
            errors.record_file_error(&file, "it is missing".into());
        }
    }

    let links = symlink_into_temp_dir(engine, &files_with_extensions(engine, &["sst", "log"])?)?;
    DB::repair(&options, links.path()).map_err(io::Error::other)?;
    let rejected = files_with_extensions(&links.path().join("lost"), &["sst"])?;
    let open = |links: TempDir, origin: &Path| -> io::Result<Box<dyn SalvageSource>> {
        let db = DB::open_for_read_only(&options, links.path(), false).map_err(io::Error::other)?;
        Ok(Box::new(SymlinkedDb {
            db: Database::ReadOnly(db.into()),
            origin: origin.to_owned(),
            errors: errors.clone(),
            _links: links,
        }))
    };
    let mut sources = vec![open(links, engine)?];
    for file in rejected.iter().map(|link| engine.join(file_name(link))) {
        match wrap_sstable_as_database(engine, &file).and_then(|links| open(links, &file)) {
            Ok(source) => {
                errors.record_file_error(
                    &file,
                    "it is corrupt, and was read as far as possible".into(),
                );
                sources.push(source);
            }
            Err(error) => {
                errors.record_file_error(&file, format!("none of it can be read ({error})"));
            }
        }
    }
    Ok(sources)
}

fn options(engine: &Path, errors: &FirstErrorPerFile) -> io::Result<Options> {
    let options = Options::default().get_options_from_string("merge_operator=UInt64AddOperator");
    let mut options = options.map_err(io::Error::other)?;
    options.set_max_open_files(OPEN_FILES_MAX);
    let (engine, errors) = (engine.to_owned(), errors.clone());
    // `RepairDB` reports the skipped parts of a write-ahead log only here, as "Log #7: dropping 9 bytes".
    options.set_info_logger(InfoLogger::new_callback_logger(LogLevel::Warn, move |_, text| {
        if let Some((_, rest)) = text.split_once("Log #")
            && let Some((number, reason)) = rest.split_once(": ")
        {
            errors.record_file_error(
                &engine.join(format!("{number:0>6}.log")),
                reason.trim_end().into(),
            );
        }
    }));
    Ok(options)
}

fn file_name(path: &Path) -> &OsStr {
    path.file_name().unwrap_or_default()
}

/// Creates a temporary directory that only its owner can read, because it will hold the contents of the logs.
fn symlink_into_temp_dir(engine: &Path, files: &[PathBuf]) -> io::Result<TempDir> {
    let private = fs::Permissions::from_mode(0o700);
    let mut builder = tempfile::Builder::new();
    builder.prefix("quorate-salvage").permissions(private);
    // In the container image, only the data volume is writable.
    let links =
        builder.tempdir().or_else(|error| builder.tempdir_in(engine.parent().ok_or(error)?))?;
    for file in files {
        symlink(file, links.path().join(file_name(file)))?;
    }
    Ok(links)
}

/// Creates a database that consists of one SSTable. RocksDB's C API has no reader for single files.
fn wrap_sstable_as_database(engine: &Path, file: &Path) -> io::Result<TempDir> {
    let (links, number) = (symlink_into_temp_dir(engine, &[])?, 2);
    symlink(file, links.path().join(format!("{number:06}.sst")))?;
    manifest::create_for_single_sstable(links.path(), number, file.metadata()?.len())?;
    Ok(links)
}

struct SymlinkedDb {
    db: Database,
    /// The path under which errors are reported.
    origin: PathBuf,
    errors: FirstErrorPerFile,
    // Must follow `db`, so that the database is closed before its files are deleted.
    _links: TempDir,
}

impl SalvageSource for SymlinkedDb {
    fn scan(&self, table: u8) -> Box<dyn Iterator<Item = SalvagedEntry> + '_> {
        let parts = scan_skipping_corrupt_blocks(&self.db, vec![table]..vec![table + 1]);
        Box::new(parts.filter_map(|part| match part {
            RowOrUnreadableRange::Row((key, value)) => {
                Some(SalvagedEntry { key, sequence: 0, value: Some(value) })
            }
            RowOrUnreadableRange::Unreadable(_, error) => {
                self.errors.record_file_error(&self.origin, error.to_string());
                None
            }
        }))
    }

    fn get(&self, key: &[u8]) -> Option<(u64, Bytes)> {
        if let Ok(Some(value)) = self.db.get(key) {
            return Some((0, value));
        }
        // A point read relies on the filters, and on an order of the files that `RepairDB` has only guessed.
        let mut entries = self.db.range(key.to_vec()..store_key_successor(key).into(), false);
        Some((0, entries.next()?.ok()?.1))
    }
}
