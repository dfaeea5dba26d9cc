//! Reads RocksDB's files through symbolic links in temporary directories.
//!
//! `RepairDB` combines the intact SSTables and the write-ahead logs into one database. It rejects a whole
//! SSTable for one corrupt block, so each rejected file becomes a database of its own.

use std::{
    ffi::OsStr,
    fs, io, iter,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use rocksdb::{DB, DBRawIterator, InfoLogger, LogLevel, Options};
use tempfile::TempDir;

use super::source::{Entry, Problems, Source, files};

const OPEN_FILES_MAX: i32 = 256;

pub(super) fn open(engine: &Path, problems: &Problems) -> io::Result<Vec<Box<dyn Source>>> {
    let options = options(engine, problems)?;
    // Only the MANIFEST can tell that an SSTable is missing.
    let original = link_all(&files(engine, &["sst", ""])?)?;
    if let Err(error) = DB::open_for_read_only(&options, original.path(), false) {
        let named = error.as_ref().split([' ', ':', ',']).map(Path::new);
        let tables = named.filter(|path| path.extension() == Some("sst".as_ref()));
        for file in tables
            .map(|path| engine.join(name(path)))
            .filter(|file| !file.exists())
        {
            problems.add(&file, "it is missing".into());
        }
    }

    let links = link_all(&files(engine, &["sst", "log"])?)?;
    DB::repair(&options, links.path()).map_err(io::Error::other)?;
    let rejected = files(&links.path().join("lost"), &["sst"])?;
    let open = |links: TempDir, origin: &Path| -> io::Result<Box<dyn Source>> {
        let db = DB::open_for_read_only(&options, links.path(), false).map_err(io::Error::other)?;
        Ok(Box::new(Database {
            db,
            origin: origin.to_owned(),
            problems: problems.clone(),
            _links: links,
        }))
    };
    let mut sources = vec![open(links, engine)?];
    for file in rejected.iter().map(|link| engine.join(name(link))) {
        match link_as_database(&file).and_then(|links| open(links, &file)) {
            Ok(source) => {
                problems.add(
                    &file,
                    "it is corrupt, and was read as far as possible".into(),
                );
                sources.push(source);
            }
            Err(error) => problems.add(&file, format!("none of it can be read ({error})")),
        }
    }
    Ok(sources)
}

fn options(engine: &Path, problems: &Problems) -> io::Result<Options> {
    let options = Options::default().get_options_from_string("merge_operator=UInt64AddOperator");
    let mut options = options.map_err(io::Error::other)?;
    options.set_max_open_files(OPEN_FILES_MAX);
    let (engine, problems) = (engine.to_owned(), problems.clone());
    // `RepairDB` reports the skipped parts of a write-ahead log only here, as "Log #7: dropping 9 bytes".
    options.set_info_logger(InfoLogger::new_callback_logger(
        LogLevel::Warn,
        move |_, text| {
            if let Some((_, rest)) = text.split_once("Log #")
                && let Some((number, reason)) = rest.split_once(": ")
            {
                problems.add(
                    &engine.join(format!("{number:0>6}.log")),
                    reason.trim_end().into(),
                );
            }
        },
    ));
    Ok(options)
}

fn name(path: &Path) -> &OsStr {
    path.file_name().unwrap_or_default()
}

/// Creates a temporary directory that only its owner can read, because it will hold the contents of the logs.
fn link_all(files: &[PathBuf]) -> io::Result<TempDir> {
    let private = std::os::unix::fs::PermissionsExt::from_mode(0o700);
    let links = tempfile::Builder::new()
        .prefix("quorate-salvage")
        .permissions(private)
        .tempdir()?;
    for file in files {
        symlink(file, links.path().join(name(file)))?;
    }
    Ok(links)
}

/// Creates a database that consists of one SSTable. RocksDB's C API has no reader for single files.
fn link_as_database(file: &Path) -> io::Result<TempDir> {
    // The tags of a `VersionEdit`. Every release of RocksDB reads them.
    const LOG_NUMBER: u64 = 2;
    const NEXT_FILE_NUMBER: u64 = 3;
    const LAST_SEQUENCE: u64 = 4;
    const NEW_FILE: u64 = 100;
    const SEQUENCE_MAX: u64 = 1 << 55;
    const FULL_RECORD: u8 = 1;
    let mut edit = vec![FULL_RECORD];
    let (level, number, bytes) = (0, 2, file.metadata()?.len());
    put_varints(
        &mut edit,
        &[
            LOG_NUMBER,
            0,
            NEXT_FILE_NUMBER,
            number + 1,
            LAST_SEQUENCE,
            SEQUENCE_MAX,
        ],
    );
    put_varints(&mut edit, &[NEW_FILE, level, number, bytes]);
    for bound in [0, u8::MAX] {
        // The length, a key of one byte, its type, and its sequence number.
        edit.extend([9, bound, 1, 0, 0, 0, 0, 0, 0, 0]);
    }
    put_varints(&mut edit, &[0, SEQUENCE_MAX]);
    let checksum = crc32c::crc32c(&edit)
        .rotate_right(15)
        .wrapping_add(0xa282_ead8);
    let length = (edit.len() - 1).to_le_bytes();
    let links = link_all(&[])?;
    symlink(file, links.path().join(format!("{number:06}.sst")))?;
    fs::write(
        links.path().join("MANIFEST-000001"),
        [&checksum.to_le_bytes(), &length[..2], &edit].concat(),
    )?;
    fs::write(links.path().join("CURRENT"), "MANIFEST-000001\n")?;
    Ok(links)
}

fn put_varints(out: &mut Vec<u8>, numbers: &[u64]) {
    for mut number in numbers.iter().copied() {
        while number >= 0x80 {
            out.push(number.to_le_bytes()[0] | 0x80);
            number >>= 7;
        }
        out.push(number.to_le_bytes()[0]);
    }
}

struct Database {
    db: DB,
    /// The path under which errors are reported.
    origin: PathBuf,
    problems: Problems,
    // Must follow `db`, so that the database is closed before its files are deleted.
    _links: TempDir,
}

impl Database {
    fn seek(&self, key: &[u8]) -> DBRawIterator<'_> {
        let mut cursor = self.db.raw_iterator();
        cursor.seek(key);
        cursor
    }
}

impl Source for Database {
    fn scan(&self, table: u8) -> Box<dyn Iterator<Item = Entry> + '_> {
        let mut last = Bytes::from(vec![table]);
        let mut cursor = self.seek(&last);
        Box::new(iter::from_fn(move || {
            if let Err(error) = cursor.status() {
                self.problems.add(&self.origin, error.into_string());
                cursor = self.seek(&next_readable(&last, |key| self.seek(key).status().is_ok()));
            }
            let (key, value) = cursor.item()?;
            last = Bytes::copy_from_slice(key);
            let value = Some(Bytes::copy_from_slice(value));
            cursor.next();
            Some(Entry {
                key: last.clone(),
                sequence: 0,
                value,
            })
        }))
    }

    fn get(&self, key: &[u8]) -> Option<Bytes> {
        if let Ok(Some(value)) = self.db.get(key) {
            return Some(value.into());
        }
        // A point read relies on the filters, and on an order of the files that `RepairDB` has only guessed.
        let cursor = self.seek(key);
        let (_, value) = cursor.item().filter(|(found, _)| *found == key)?;
        Some(Bytes::copy_from_slice(value))
    }
}

/// Returns a key just after the corrupt block that follows `last`. An iterator cannot pass such a block.
fn next_readable(last: &[u8], can_seek: impl Fn(&[u8]) -> bool) -> Vec<u8> {
    // Enough for the table, the bucket, the token, and the start of a sort key.
    let width = last.len() + 48;
    let mut low = last.to_vec();
    low.resize(width, 0);
    // Inverts one bit, and sets all later ones.
    let flip = |key: &[u8], bit: usize| {
        let mut key = key.to_vec();
        let mask = 0x80 >> (bit % 8);
        key[bit / 8] = (key[bit / 8] ^ mask) | (mask - 1);
        key[bit / 8 + 1..].fill(u8::MAX);
        key
    };
    let mut high = vec![u8::MAX; width];
    loop {
        let is_better = |key: &Vec<u8>, high: &Vec<u8>| low < *key && key < high && can_seek(key);
        for bit in 0..8 * width {
            let lower = flip(&high, bit);
            if is_better(&lower, &high) {
                high = lower;
            }
        }
        // That bisection may have found the end of a later corrupt block, so also probe near the start.
        let mut probes = (0..8 * width).rev().map(|bit| flip(&low, bit));
        match probes.find(|key| is_better(key, &high)) {
            Some(lower) => high = lower,
            None => return high,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scan_resumes_after_the_first_of_several_corrupt_blocks() {
        let can_seek = |key: &[u8]| !matches!(key[0], 10..=13 | 60..=70 | 120..=130);
        for (last, expected) in [(10, 14), (60, 71), (120, 131)] {
            assert_eq!(next_readable(&[last], can_seek)[..2], [expected, 0]);
        }
    }
}
