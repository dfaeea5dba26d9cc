//! Reads a Redis or Valkey snapshot, and converts its keys into import lines.
//!
//! The file is read twice. The first pass only validates it, so that a corrupt snapshot changes nothing.

use std::{
    fs::File,
    io::{self, BufRead, BufReader, Seek as _},
    sync::Arc,
};

use quorate_redis::rdb::{
    RdbErrorAtOffset, RdbImportSettings, SnapshotEntry, SnapshotReader, SnapshotRecord,
};
use quorate_wire::{BucketInfo, Mode};
use tokio::sync::{mpsc, oneshot};

use super::{
    line_reader::{ImportLine, LineResult, LineSender, decompress_if_gzip},
    skipped_entries::{EntrySkipReason, SkippedEntries},
};
use crate::{
    environment::Environment,
    error::{BulkError, ErrorKind},
    progress::ProgressDisplayTask,
    progress_counters::ProgressCounters,
    record::{BulkRecord, BulkSibling, ClusterTimeAtStart},
};

/// An open snapshot. Both passes read the same file, even if a server saves a new one under its name.
#[derive(Clone)]
pub(super) struct SnapshotFile {
    file: Arc<File>,
    size: u64,
}

impl SnapshotFile {
    pub(super) fn new(file: File) -> io::Result<Self> {
        Ok(Self { size: file.metadata()?.len(), file: Arc::new(file) })
    }

    /// Copies input that can be read only once into a temporary file.
    pub(super) async fn spool_to_temp_file(
        mut input: Box<dyn BufRead + Send>,
    ) -> Result<Self, BulkError> {
        let copy = run_on_new_thread(move || {
            let mut file = tempfile::tempfile()?;
            io::copy(&mut input, &mut file)?;
            Self::new(file)
        });
        copy.await?.map_err(|error| {
            BulkError::invalid(format!(
                "the snapshot cannot be copied into a temporary file: {error}; nothing was imported"
            ))
        })
    }

    /// Returns the position of the current pass and the file size, in bytes.
    pub(super) fn position_and_file_size(&self) -> Option<(u64, u64)> {
        Some(((&*self.file).stream_position().ok()?, self.size))
    }

    fn reader_from_start(&self) -> Result<SnapshotReader<Box<dyn BufRead + Send>>, BulkError> {
        (&*self.file).rewind()?;
        let input = BufReader::with_capacity(1 << 16, self.file.clone());
        SnapshotReader::new(decompress_if_gzip(Box::new(input))?).map_err(unreadable_snapshot_error)
    }

    /// Reads the whole snapshot, and fails if it is corrupt.
    pub(super) async fn check_integrity(&self, env: &dyn Environment) -> Result<(), BulkError> {
        let tally = Arc::new(ProgressCounters::default());
        let watched = self.clone();
        let file = self.clone();
        let progress =
            ProgressDisplayTask::start_display(env, tally.clone(), "keys checked", move || {
                watched.position_and_file_size()
            });
        let checked = run_on_new_thread(move || {
            let mut reader = file.reader_from_start()?;
            while reader.next_entry().map_err(unreadable_snapshot_error)?.is_some() {
                tally.add_done(1);
            }
            Ok::<_, BulkError>(reader)
        });
        let checked = checked.await;
        progress.stop_display().await;
        let reader = checked?.map_err(|failure| BulkError {
            message: format!("{failure}; nothing was imported"),
            advice: Some("fetch a new snapshot: redis-cli --rdb dump.rdb".to_owned()),
            ..failure
        })?;
        if reader.is_cluster_shard() {
            env.note(
                "the snapshot contains only one shard of a Redis Cluster; import the snapshots of \
                 the other primaries too",
            );
        }
        if !reader.is_checksum_verified() {
            env.note("the snapshot has no checksum, so corrupt values cannot be detected");
        }
        Ok(())
    }

    /// Starts reading one database. Returns a channel of lines, and a future for the skipped entries.
    pub(super) fn start_reading_database(
        self,
        env: &'static dyn Environment,
        database: u16,
        bucket: &BucketInfo,
        start: ClusterTimeAtStart,
    ) -> (mpsc::Receiver<LineResult>, impl Future<Output = Result<SkippedEntries, BulkError>> + use<>)
    {
        let (mut sender, lines) = LineSender::channel(env);
        let is_document = bucket.mode == Mode::Document;
        // A document keeps its fields in one record, even in a sorted bucket.
        let is_sorted = bucket.sorted && !is_document;
        let value_bytes_max = bucket.value_bytes_max as usize;
        let target = move || RdbImportSettings {
            database,
            is_sorted,
            is_document,
            value_bytes_max,
            now_ms: start.now_ms(),
        };
        let skipped = run_on_new_thread(move || {
            self.queue_keys_as_import_lines(target, &mut sender).unwrap_or_else(|failure| {
                sender.send(Err(failure));
                SkippedEntries::default()
            })
        });
        (lines, skipped)
    }

    fn queue_keys_as_import_lines(
        &self,
        target: impl Fn() -> RdbImportSettings,
        sender: &mut LineSender,
    ) -> Result<SkippedEntries, BulkError> {
        let mut reader = self.reader_from_start()?;
        let mut skipped = SkippedEntries::default();
        let mut number = 0;
        while sender.is_receiver_alive()
            && let Some(entry) = reader.next_entry().map_err(unreadable_snapshot_error)?
        {
            match entry {
                SnapshotEntry::Functions(name) => skipped.add(EntrySkipReason::Functions, &name),
                SnapshotEntry::ModuleData(name) => skipped.add(EntrySkipReason::ModuleData, &name),
                SnapshotEntry::Key(key) => {
                    let converted = target().key_to_records(&mut reader, &key, |record| {
                        number += 1;
                        sender.send(Ok(Ok(to_import_line(number, record))));
                    });
                    if let Some(reason) = converted.map_err(unreadable_snapshot_error)? {
                        skipped.add(EntrySkipReason::Key(reason), &key.name);
                    }
                }
            }
        }
        Ok(skipped)
    }
}

fn to_import_line(number: u64, record: SnapshotRecord) -> ImportLine {
    let record = BulkRecord {
        key: record.name,
        siblings: vec![BulkSibling {
            value: record.value,
            expires_at_ms: record.expires_at_ms,
            ..BulkSibling::default()
        }],
    };
    ImportLine::from_record(number, record)
}

fn unreadable_snapshot_error(error: RdbErrorAtOffset) -> BulkError {
    BulkError::invalid(format!("the Redis snapshot cannot be read: {error}"))
}

/// Runs blocking work on a new thread. Unlike `spawn_blocking`, this does not delay the program's exit.
pub(super) fn run_on_new_thread<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, BulkError>> {
    let (sender, result) = oneshot::channel();
    std::thread::spawn(move || drop(sender.send(work())));
    async {
        let stopped =
            |_| BulkError::new(ErrorKind::Internal, "the input reader stopped unexpectedly");
        result.await.map_err(stopped)
    }
}
