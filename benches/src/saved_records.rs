//! Saves each record's sequence number and context after a run, so that the next run need not read them.
//!
//! The file has one line per record. A run deletes it before writing anything, so an interrupted run
//! leaves no outdated file.

use std::{
    fs::{self, File},
    io::{self, BufWriter, Write as _},
    path::Path,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use quorate_client::Context;

/// A record that only one client writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct OwnRecord<C> {
    pub(crate) record: usize,
    pub(crate) context: Option<C>,
    /// The sequence number in the last value that this client sent for the record.
    pub(crate) sequence: u64,
}

/// A driver's context that can be saved as one line of text.
pub(crate) trait SavedContext: Sized {
    fn to_line(&self) -> String;
    fn from_line(line: &str) -> Option<Self>;
}

impl SavedContext for () {
    fn to_line(&self) -> String {
        String::new()
    }

    fn from_line(_: &str) -> Option<Self> {
        Some(())
    }
}

impl SavedContext for i64 {
    fn to_line(&self) -> String {
        self.to_string()
    }

    fn from_line(line: &str) -> Option<Self> {
        line.parse().ok()
    }
}

impl SavedContext for String {
    fn to_line(&self) -> String {
        self.clone()
    }

    fn from_line(line: &str) -> Option<Self> {
        Some(line.to_owned())
    }
}

impl SavedContext for Context {
    fn to_line(&self) -> String {
        STANDARD.encode(self.as_bytes())
    }

    fn from_line(line: &str) -> Option<Self> {
        Some(Self::from_bytes(Bytes::from(STANDARD.decode(line).ok()?)))
    }
}

/// Writes the file atomically. `records` must be all records, in order.
pub(crate) fn save<C: SavedContext>(path: &Path, records: &[OwnRecord<C>]) -> io::Result<()> {
    let temporary = path.with_extension("tmp");
    let mut file = BufWriter::new(File::create(&temporary)?);
    for own in records {
        match &own.context {
            Some(context) => writeln!(file, "{} {}", own.sequence, context.to_line())?,
            None => writeln!(file, "{}", own.sequence)?,
        }
    }
    file.flush()?;
    fs::rename(temporary, path)
}

/// Reads and deletes the file. Returns `None` if it is missing or corrupt.
pub(crate) fn take<C: SavedContext>(path: &Path) -> Option<Vec<OwnRecord<C>>> {
    let text = fs::read_to_string(path).ok()?;
    fs::remove_file(path).ok()?;
    let mut records = Vec::new();
    for (record, line) in text.lines().enumerate() {
        let (sequence, context) = match line.split_once(' ') {
            Some((sequence, context)) => (sequence, Some(C::from_line(context)?)),
            None => (line, None),
        };
        records.push(OwnRecord { record, context, sequence: sequence.parse().ok()? });
    }
    Some(records)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saved_records_can_be_taken_only_once() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("bench.records");
        let records = [(0, Some("abc".to_owned())), (1, None)].map(|(record, context)| OwnRecord {
            record,
            context,
            sequence: 7,
        });
        save(&path, &records).unwrap();
        assert_eq!(take::<String>(&path).unwrap(), records);
        assert!(take::<String>(&path).is_none());
    }
}
