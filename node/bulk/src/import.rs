//! Writes every line of a file, and retries each write until it is acknowledged.
//!
//! A line that `export` has written holds a key with all its siblings, and after the import the key has
//! exactly these siblings. In other files, a line is a value.
//!
//! Lines with the same key are written in order (`dispatch`). The
//! operation id of a line is derived from bucket, key and line: a repeated import recognises its
//! earlier writes. It skips no line, because the bucket may have changed since an interrupted run.
//! Without `--replace`, a key whose value is in none of its lines stays as it is, and these lines fail.
//! After success, every key has the value of its last line. Concurrent writes of other clients may stay as
//! siblings. In a bucket with a time to live, a repeated import writes every line again, which renews it.
//!
//! The keys of a Redis snapshot are written like the lines of an export.

mod counter_value;
mod detect_format;
mod dispatch;
mod line_reader;
mod misquoted_rows;
mod numbers;
#[doc(hidden)]
pub mod offline_read;
mod redis_snapshot;
pub mod replace_bucket;
mod row_parser;
mod skipped_entries;
mod worker;

use std::{
    fs::File,
    io::{BufRead, BufReader, Seek as _},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant, SystemTime},
};

use quorate_client::Client;
use quorate_model::limits::Limits;
use quorate_wire::{BucketInfo, ErrorCode, Mode};
use tokio::sync::mpsc;

use self::{
    line_reader::{LineReader, LineResult, decompress_if_gzip},
    redis_snapshot::{SnapshotFile, run_on_new_thread},
    worker::{DUPLICATE_CHECK_KEYS_MAX, ImportInputKind, ImportWorker},
};
use super::{
    batcher::CONCURRENT_KEYS_MAX,
    progress::{ProgressDisplayTask, detect_full_disk_stall},
    progress_counters::ProgressCounters,
    record::existing_values::DifferentValue,
    record::{ClusterTimeAtStart, check_bucket_not_dropped},
    restore_marker::UnfinishedRestoreMarker,
};
use crate::{environment::Environment, error::BulkError};

pub use self::{
    line_reader::LineFormat,
    skipped_entries::{EntrySkipReason, SkipCountAndExamples, SkippedEntries},
};
pub use quorate_redis::rdb::SkipReason;

/// The default of [`Import::concurrency`].
pub const DEFAULT_CONCURRENCY: u16 = CONCURRENT_KEYS_MAX;
/// The maximum length of a line in bytes. A line with the largest key and value is shorter.
const LINE_BYTES_MAX: usize = 8 << 20;
/// The advice that tells the user how to finish an import that has stopped.
const RESUME_ADVICE: &str = "import the same lines again";

/// Imports a file of lines, or a Redis snapshot, into a bucket. The file may be compressed with gzip.
#[derive(Clone, Debug)]
pub struct Import {
    /// The bucket, which must exist.
    pub bucket: String,
    /// The file; `-` is stdin.
    pub file: PathBuf,
    /// How to read it.
    pub input: InputOptions,
    /// Overwrites the keys that have a different value. Otherwise their lines fail.
    pub replace: bool,
    /// The number of lines that are written concurrently; at least 1.
    pub concurrency: u16,
    /// How long the write of a line is retried; `None` for indefinitely.
    pub retry_for: Option<Duration>,
    /// Receives notes and progress.
    pub env: &'static dyn Environment,
}

/// How to find the keys and values in a file. The default suits an export, and a Redis snapshot.
#[derive(Clone, Debug, Default)]
pub struct InputOptions {
    /// The format of the lines; `None` to detect it.
    pub format: Option<LineFormat>,
    /// The field, JSON pointer or column that contains the key.
    pub key: Option<String>,
    /// The same for the sort key.
    pub sort: Option<String>,
    /// Pads numeric sort keys with zeros to this many digits before the decimal point.
    pub sort_width: Option<u8>,
    /// The columns that are stored as numbers.
    pub number_columns: Vec<String>,
    /// The database of a Redis snapshot; 0 by default.
    pub database: Option<u16>,
}

/// The state of a running import.
struct ImportRun<'a> {
    args: &'a Import,
    client: &'a Client,
    bucket: BucketInfo,
    began: Instant,
    tally: Arc<ProgressCounters>,
    lines_read: Arc<AtomicU64>,
}

/// What an [`Import`] has done. For a Redis snapshot, the counts are of keys or items instead of lines.
#[derive(Debug)]
pub struct ImportReport {
    /// The bucket that was written.
    pub bucket: BucketInfo,
    /// How long the import took.
    pub took: Duration,
    /// The lines that succeeded.
    pub done: u64,
    /// Those among them whose values had all expired.
    pub expired: u64,
    /// Those among them that replaced an earlier line with the same key.
    pub replaced: u64,
    /// True if the input had too many keys to notice every such line.
    pub is_replaced_lower_bound: bool,
    /// The lines that failed.
    pub failed: u64,
    /// The first of them, each with its number.
    pub failures: Vec<(u64, BulkError)>,
    /// What was left out of a Redis snapshot. `None` for other input.
    pub skipped: Option<SkippedEntries>,
}

impl ImportReport {
    /// The code of the first failure. `None` if the whole input was imported.
    pub fn error_code(&self) -> Option<ErrorCode> {
        let is_incomplete = self.skipped.as_ref().is_some_and(SkippedEntries::skipped_any_live_key);
        let first = self.failures.first().map(|(_, error)| error.code());
        first.or_else(|| is_incomplete.then_some(ErrorCode::InvalidArgument))
    }
}

/// Whether the first line has the fields of an export.
fn looks_like_export(head: &[u8]) -> bool {
    // A byte order mark, a brace and spaces may come before the first field.
    let mut fields = (0..8).filter_map(|at| head.get(at..));
    head.is_empty()
        || fields
            .any(|field| field.starts_with(br#""key":"#) || field.starts_with(br#""key_base64":"#))
}

impl Import {
    /// Writes every line. A line that fails is counted in the report, and does not end the import.
    pub async fn run(&self, client: &Client) -> Result<ImportReport, BulkError> {
        let bucket = client.admin().bucket(&self.bucket).await;
        let bucket = bucket.map_err(|error| self.suggest_strong_bucket(error.into()))?;
        self.import_into_bucket(bucket, client).await
    }

    async fn import_into_bucket(
        &self,
        bucket: BucketInfo,
        client: &Client,
    ) -> Result<ImportReport, BulkError> {
        let began = Instant::now();
        let client = &quorate_client::raw::with_bucket_guard(client, &bucket);
        if self.input.sort.is_some() && !bucket.sorted {
            let message =
                "--sort needs a bucket that was created with --sorted; nothing was imported";
            return Err(BulkError::invalid(message));
        }
        // Reading a pipe can block, and this thread must stay free for signals and bulk load lease renewals.
        let path = self.file.clone();
        let opened = run_on_new_thread(move || {
            let (input, file) = open_input(&path)?;
            let version = file_size_and_mtime(file.as_ref());
            Ok::<_, BulkError>((decompress_if_gzip(input)?, file, version))
        });
        let (mut input, file, version) = opened.await??;
        let watched = file.as_ref().map(File::try_clone).transpose()?;
        let run = ImportRun {
            args: self,
            client,
            bucket,
            began,
            tally: Arc::default(),
            lines_read: Arc::default(),
        };
        let report = if self.is_redis_snapshot(input.fill_buf()?)? {
            run.import_snapshot(input, file).await?
        } else {
            run.import_lines(input, file).await?
        };
        if file_size_and_mtime(watched.as_ref()) != version {
            return Err(BulkError::invalid(
                "the file has changed during the import, so parts of different versions may have \
                 been imported; repeat the command when the file is complete",
            ));
        }
        Ok(report)
    }

    fn has_rdb_extension(&self) -> bool {
        let ending = self.file.extension();
        ending.is_some_and(|ending| ending.eq_ignore_ascii_case("rdb"))
    }

    /// Suggests a strong bucket if a Redis snapshot's bucket is missing: the default mode can lose `INCR`s.
    fn suggest_strong_bucket(&self, mut failure: BulkError) -> BulkError {
        if failure.code() == ErrorCode::UnknownBucket && self.has_rdb_extension() {
            failure.advice = Some(format!(
                "to create a bucket for Redis clients, run: quorate bucket create {} --mode \
                 strong --value-bytes-max 4MiB",
                self.bucket
            ));
        }
        failure
    }

    /// Whether the input is a Redis snapshot. The extension `.rdb` also counts, so that a snapshot without a
    /// valid header is reported as corrupt.
    fn is_redis_snapshot(&self, head: &[u8]) -> Result<bool, BulkError> {
        let expects_lines = self.input.format.is_some() || self.input.key.is_some();
        if !detect_format::is_redis_snapshot(head) {
            return Ok(
                self.input.database.is_some() || (self.has_rdb_extension() && !expects_lines)
            );
        }
        if expects_lines {
            return Err(BulkError::invalid(
                "the input is a Redis snapshot; nothing was imported. Run the command without \
                 --format and --key",
            ));
        }
        Ok(true)
    }

    /// Returns the parser for a file of lines that begins with `head`.
    fn line_reader(&self, head: &[u8]) -> Result<LineReader, BulkError> {
        Ok(LineReader {
            format: self.detect_format(head)?,
            key_field: self.input.key.clone(),
            sort_field: self.input.sort.clone(),
            sort_width: self.input.sort_width,
            number_columns: self.input.number_columns.clone(),
            bytes_max: LINE_BYTES_MAX,
        })
    }

    /// Determines the format from the options and the first bytes. Rejects a file that would be misparsed.
    fn detect_format(&self, head: &[u8]) -> Result<LineFormat, BulkError> {
        if detect_format::is_redis_aof(head) {
            return Err(BulkError::invalid(
                "the input is part of a Redis append-only file, which is not supported; nothing \
                 was imported. Create a snapshot instead: redis-cli --rdb dump.rdb",
            ));
        }
        let format = match self.input.format {
            Some(format) => format,
            None => LineFormat::guess_format(head, &self.file)?,
        };
        let is_guessed_tsv = self.input.format.is_none() && format == LineFormat::Tsv;
        let problem = match (format, &self.input.key) {
            _ if is_guessed_tsv && !detect_format::is_text(head) => {
                "the input is not UTF-8 text; nothing was imported. If each line is a key, a tab \
                 and a binary value, use --format tsv"
            }
            (LineFormat::Tsv, None) if is_guessed_tsv && detect_format::has_header_row(head) => {
                "the first line looks like a header with column names; nothing was imported. If \
                 it is a header, select the key column with --key COLUMN. If it is a key and a \
                 value, use --format tsv"
            }
            (LineFormat::Jsonl, _) if detect_format::is_pretty_json(head) => {
                "the input is pretty-printed JSON; nothing was imported. Convert it to one object \
                 per line with `jq -c .`, or with `jq -c '.[]'` if it is an array"
            }
            (LineFormat::Jsonl, None) if !looks_like_export(head) => {
                "the input was not written by `quorate export`; use --key FIELD to select the \
                 field that contains the key"
            }
            (LineFormat::Jsonl, _) if !self.input.number_columns.is_empty() => {
                "--number applies only to csv and tsv, because JSON lines are stored unchanged; \
                 nothing was imported"
            }
            (LineFormat::Csv, None) => "csv needs --key COLUMN, the column that contains the key",
            _ => return Ok(format),
        };
        Err(BulkError::invalid(problem))
    }
}

/// Returns the size and modification time of an open file.
fn file_size_and_mtime(file: Option<&File>) -> Option<(u64, SystemTime)> {
    let metadata = file?.metadata().ok()?;
    Some((metadata.len(), metadata.modified().ok()?))
}

/// Opens the input. For a regular file, which can be reread, also returns a second handle.
fn open_input(path: &Path) -> Result<(Box<dyn BufRead + Send>, Option<File>), BulkError> {
    if path.as_os_str() == "-" {
        return Ok((Box::new(BufReader::new(std::io::stdin())), None));
    }
    let problem = |error| BulkError::invalid(format!("{}: {error}", path.display()));
    let file = File::open(path).map_err(problem)?;
    let metadata = file.metadata().map_err(problem)?;
    if metadata.is_dir() {
        return Err(BulkError::invalid(format!("{} is a directory", path.display())));
    }
    let again = metadata.is_file().then(|| file.try_clone()).transpose()?;
    Ok((Box::new(BufReader::with_capacity(1 << 16, file)), again))
}

impl ImportRun<'_> {
    async fn import_lines(
        &self,
        mut input: Box<dyn BufRead + Send>,
        file: Option<File>,
    ) -> Result<ImportReport, BulkError> {
        let mut lines = self.args.line_reader(input.fill_buf()?)?;
        if self.bucket.sorted && self.args.input.sort.is_none() && !lines.is_export_format() {
            return Err(BulkError::invalid(
                "the bucket is sorted, so each line needs a sort key; nothing was imported. Select it with \
                 --key FIELD --sort FIELD",
            ));
        }
        let mut source = ImportInputKind::Values;
        if lines.is_export_format() {
            source = ImportInputKind::Export;
            // JSON may escape one byte as six.
            lines.bytes_max =
                6 * Limits::default().total_sibling_bytes_max(self.bucket.siblings_max) + (1 << 20);
        }
        let size = file_size_and_mtime(file.as_ref()).map(|(size, _)| size);
        let lines = lines.spawn_reader_thread(self.args.env, input);
        let position = move || Some((file.as_ref()?.stream_position().ok()?, size?));
        self.write_with_progress(lines, source, position).await?;
        Ok(self.report(None))
    }

    async fn import_snapshot(
        &self,
        input: Box<dyn BufRead + Send>,
        file: Option<File>,
    ) -> Result<ImportReport, BulkError> {
        if self.bucket.mode == Mode::Counter {
            return Err(BulkError::invalid(
                "a Redis snapshot cannot be imported into a bucket of counters; nothing was \
                 imported. Use a strong bucket, which also supports INCR",
            ));
        }
        let file = match file {
            Some(file) => SnapshotFile::new(file)?,
            None => SnapshotFile::spool_to_temp_file(input).await?,
        };
        file.check_integrity(self.args.env).await?;
        let start = ClusterTimeAtStart::fetch_from_cluster(
            self.client,
            Instant::now(),
            self.args.retry_for,
        )
        .await?;
        let database = self.args.input.database.unwrap_or(0);
        let (lines, skipped) =
            file.clone().start_reading_database(self.args.env, database, &self.bucket, start);
        self.write_with_progress(lines, ImportInputKind::Snapshot, move || {
            file.position_and_file_size()
        })
        .await?;
        let mut skipped = skipped.await?;
        skipped.add_expired(self.tally.expired_count());
        Ok(self.report(Some(skipped)))
    }

    /// Returns the unit for progress messages.
    const fn progress_unit(&self, source: ImportInputKind) -> &'static str {
        match source {
            ImportInputKind::Values | ImportInputKind::Export => "lines",
            ImportInputKind::Snapshot if self.bucket.sorted => "items",
            ImportInputKind::Snapshot => "keys",
        }
    }

    /// Writes all lines, and shows the progress. `position` returns the bytes read and the input's size.
    async fn write_with_progress(
        &self,
        lines: mpsc::Receiver<LineResult>,
        source: ImportInputKind,
        position: impl Fn() -> Option<(u64, u64)> + Send + 'static,
    ) -> Result<(), BulkError> {
        let client = self.client;
        let tally = &self.tally;
        let unit = self.progress_unit(source);
        // Remove any interrupted restore's checkpoint, because the bucket will now contain other data too.
        UnfinishedRestoreMarker::write_or_delete_marker(self.args.env, client, &self.bucket, None)
            .await;
        let (counts, lines_read) = (tally.clone(), self.lines_read.clone());
        let progress =
            ProgressDisplayTask::start_display(self.args.env, tally.clone(), unit, move || {
                // The reader is far ahead, so scale its position by the share of finished lines.
                let (bytes, size) = position()?;
                let ended = counts.done_count() + counts.failed_count();
                let read = lines_read.load(Ordering::Relaxed).max(1);
                let written = u128::from(bytes) * u128::from(ended) / u128::from(read);
                Some((u64::try_from(written).ok()?, size))
            });
        let worker = Arc::new(ImportWorker::new(
            client.clone(),
            &self.bucket,
            source,
            if self.args.replace { DifferentValue::Replace } else { DifferentValue::Keep },
            self.args.input.key.iter().chain(&self.args.input.sort).cloned().collect(),
            self.args.retry_for,
            tally.clone(),
        ));
        let stuck = detect_full_disk_stall(client, tally, RESUME_ADVICE);
        let ended = tokio::select! {
            biased;
            ended = dispatch::write_all_lines(self, &worker, lines) => ended,
            failure = stuck, if self.args.retry_for.is_none() => Err(failure),
        };
        progress.stop_display().await;
        ended.map_err(|mut failure| {
            if let done @ 1.. = tally.done_count() {
                failure.message =
                    format!("{failure}; at least {done} {unit} were imported before this error");
            }
            failure
        })?;
        check_bucket_not_dropped(client, &self.bucket).await
    }

    fn report(&self, skipped: Option<SkippedEntries>) -> ImportReport {
        let tally = &self.tally;
        ImportReport {
            bucket: self.bucket.clone(),
            took: self.began.elapsed(),
            done: tally.done_count(),
            expired: tally.expired_count(),
            replaced: tally.replaced_count(),
            is_replaced_lower_bound: tally.done_count() > DUPLICATE_CHECK_KEYS_MAX as u64,
            failed: tally.failed_count(),
            failures: tally.failures(),
            skipped,
        }
    }
}
