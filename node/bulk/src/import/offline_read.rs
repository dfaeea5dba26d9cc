//! Reads the input of an import without a cluster, for the fuzzer.

use std::io::{BufRead as _, Cursor};

use quorate_model::{json::ConflictTree, limits::RestoreLimits};
use quorate_redis::rdb::{RdbImportSettings, SnapshotEntry, SnapshotReader};
use quorate_wire::{BucketInfo, Mode};

use super::{
    Import, InputOptions,
    counter_value::extract_count,
    line_reader::{ImportLine, LineSender, decompress_if_gzip},
};
use crate::{environment::Silent, record::BulkRecord};

/// Lines and values are limited to this many bytes, so that a short input can exceed the limits.
const BYTES_MAX: usize = 1_000;

/// Parses `file` as an import with these options does, and prepares each line for a bucket of
/// documents and for one of counters. Returns the number of valid lines, or `None` if the file is rejected.
///
/// # Panics
///
/// If a line of an export changes when it is written and read again.
pub fn read_import_offline(input: InputOptions, file: Vec<u8>) -> Option<usize> {
    let args = Import {
        bucket: "bucket".to_owned(),
        file: "file".into(),
        input,
        replace: false,
        concurrency: 1,
        retry_for: None,
        env: &Silent,
    };
    let mut input = decompress_if_gzip(Box::new(Cursor::new(file))).ok()?;
    let mut valid = 0;
    if args.is_redis_snapshot(input.fill_buf().ok()?).ok()? {
        let settings = RdbImportSettings {
            database: 0,
            is_sorted: false,
            is_document: true,
            value_bytes_max: BYTES_MAX,
            now_ms: 0,
        };
        let mut reader = SnapshotReader::new(input).ok()?;
        while let Some(entry) = reader.next_entry().ok()? {
            if let SnapshotEntry::Key(key) = entry {
                settings.key_to_records(&mut reader, &key, |_| valid += 1).ok()?;
            }
        }
        return Some(valid);
    }
    let mut reader = args.line_reader(input.fill_buf().ok()?).ok()?;
    reader.bytes_max = BYTES_MAX;
    let (mut sender, mut lines) = LineSender::channel(&Silent);
    let thread = std::thread::spawn(move || reader.parse_and_queue_input(input, &mut sender));
    let key_fields: Vec<_> = args.input.key.iter().chain(&args.input.sort).cloned().collect();
    while let Some(line) = lines.blocking_recv() {
        if let Ok(Ok(line)) = line {
            prepare_line(line, &key_fields);
            valid += 1;
        }
    }
    thread.join().expect("no input causes a panic").ok().map(|()| valid)
}

fn prepare_line(line: ImportLine, key_fields: &[String]) {
    let _ = (line.memory_kib(), extract_count(&line.value, key_fields));
    let record = BulkRecord { key: line.key, siblings: line.siblings };
    if let Some(first) = record.siblings.first() {
        record.is_oversized_document(&BucketInfo { mode: Mode::Document, ..BucketInfo::default() });
        let _ = ConflictTree::new(&first.conflicts, RestoreLimits::HIGHEST)
            .map(|tree| tree.layer_documents());
        assert_eq!(BulkRecord::parse(&record.to_line()).as_ref(), Ok(&record));
    }
}
