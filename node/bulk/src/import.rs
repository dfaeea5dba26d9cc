//! `quorate import`: writes every line of a file, and retries each write until it is acknowledged.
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
pub(super) mod offline_read;
mod redis_snapshot;
mod replace_bucket;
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
use serde_json::{Value, json};
use tokio::sync::mpsc;

use self::{
    line_reader::{LineFormat, LineReader, LineResult, decompress_if_gzip},
    redis_snapshot::{SnapshotFile, run_on_new_thread},
    skipped_entries::SkippedEntries,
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
use crate::{failure::Failure, terminal::output::CommandOutput};

/// The maximum length of a line in bytes. A line with the largest key and value is shorter.
const LINE_BYTES_MAX: usize = 8 << 20;
/// The advice that tells the user how to finish an import that has stopped.
const RESUME_ADVICE: &str = "import the same lines again";

/// Import a JSON Lines, TSV or CSV file, or a Redis snapshot, into a bucket.
///
/// A key that already has a different value keeps it, and its line fails, unless you add --replace. If
/// several lines have the same key, the last one counts. In a counter bucket, a line sets its counter; with
/// --key, the count must be the only other column. In a document bucket, each value must be a JSON object or
/// a Redis hash. The file may be compressed with gzip.
///
/// A Redis or Valkey snapshot (dump.rdb) is checked before anything is written. Its keys keep their types and
/// expiry times. The import lists what it skips, such as streams, and then exits with code 2.
///
/// If an import is interrupted, repeat the command. It checks every line against the bucket again.
///
/// While replicas are down, the import retries indefinitely. Full disks end the import after a
/// minute without progress. Use --timeout to set a limit for each line instead.
#[derive(Debug, clap::Args)]
pub(crate) struct ImportArgs {
    /// The bucket, which must exist.
    bucket: String,
    /// The file; `-` is stdin.
    file: PathBuf,
    /// The input format. By default, jsonl and tsv are detected from the first line, and csv only from the
    /// file extension (.csv or .csv.gz).
    #[arg(long, value_enum)]
    format: Option<LineFormat>,
    /// The field or column that contains the key. With this option, tsv needs a header line, as csv
    /// does. Use a JSON pointer for a nested field: `/_id/$oid`. Not needed for the output of
    /// export.
    #[arg(long)]
    key: Option<String>,
    /// The field, JSON pointer or column that contains the sort key; a sorted bucket needs it. Sort keys
    /// are compared byte by byte, so use --sort-width for numbers.
    #[arg(long, requires = "key")]
    sort: Option<String>,
    /// Keep numeric sort keys in numeric order, by padding them with zeros to this many digits before
    /// the decimal point.
    #[arg(long, value_name = "DIGITS", requires = "sort", value_parser = clap::value_parser!(u8).range(1..))]
    sort_width: Option<u8>,
    /// Store this csv or tsv column as a number instead of a string; may be given several times.
    /// Empty cells become null, and rows with a non-numeric value are rejected.
    #[arg(long, value_name = "COLUMN", requires = "key")]
    number: Vec<String>,
    /// The database to import from a Redis snapshot; defaults to 0.
    #[arg(long, conflicts_with_all = ["format", "key"])]
    db: Option<u16>,
    /// Overwrite keys that already have a different value. Keys that are not in the file are kept.
    #[arg(long)]
    replace: bool,
    /// Bulk load the whole file, then replace the bucket's data with it. If any line is invalid, nothing
    /// changes. During the bulk load, the bucket serves reads but rejects writes. Not supported for strong
    /// buckets. Use `bucket rollback` to undo a swap.
    #[arg(long)]
    swap: bool,
    /// Number of lines to write concurrently. The writes are sent in batches.
    #[arg(long, default_value_t = CONCURRENT_KEYS_MAX)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=4096))]
    concurrency: u16,
}

/// The state of a running import.
struct ImportRun<'a> {
    args: &'a ImportArgs,
    client: &'a Client,
    bucket: BucketInfo,
    retry_for: Option<Duration>,
    began: Instant,
    tally: Arc<ProgressCounters>,
    lines_read: Arc<AtomicU64>,
}

/// The final output and exit code of an import.
struct ImportReport {
    json: Value,
    text: Vec<String>,
    exit_code: u8,
}

impl ImportReport {
    fn print(self, out: &mut CommandOutput) -> Result<u8, Failure> {
        out.print(self.json, || self.text)?;
        Ok(self.exit_code)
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

impl ImportArgs {
    /// Whether the lines come from stdin.
    pub(crate) fn reads_stdin(&self) -> bool {
        self.file.as_os_str() == "-"
    }

    /// Runs the import. The exit code is 0 only if every line was acknowledged. Each line's write is retried
    /// for `retry_for`, or indefinitely if it is `None`.
    pub(crate) async fn run(
        &self,
        client: &Client,
        retry_for: Option<Duration>,
        out: &mut CommandOutput,
    ) -> Result<u8, Failure> {
        if self.swap {
            return Box::pin(self.run_with_swap(client, retry_for, out)).await;
        }
        let bucket = client.admin().bucket(&self.bucket).await;
        let bucket = bucket.map_err(|error| self.suggest_strong_bucket(error.into()))?;
        self.import_into_bucket(bucket, client, retry_for).await?.print(out)
    }

    async fn import_into_bucket(
        &self,
        bucket: BucketInfo,
        client: &Client,
        retry_for: Option<Duration>,
    ) -> Result<ImportReport, Failure> {
        let began = Instant::now();
        let client = &quorate_client::raw::with_bucket_guard(client, &bucket);
        if self.sort.is_some() && !bucket.sorted {
            let message =
                "--sort needs a bucket that was created with --sorted; nothing was imported";
            return Err(Failure::usage(message));
        }
        // Reading a pipe can block, and this thread must stay free for signals and bulk load lease renewals.
        let path = self.file.clone();
        let opened = run_on_new_thread(move || {
            let (input, file) = open_input(&path)?;
            let version = file_size_and_mtime(file.as_ref());
            Ok::<_, Failure>((decompress_if_gzip(input)?, file, version))
        });
        let (mut input, file, version) = opened.await??;
        let watched = file.as_ref().map(File::try_clone).transpose()?;
        let run = ImportRun {
            args: self,
            client,
            bucket,
            retry_for,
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
            return Err(Failure::usage(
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
    fn suggest_strong_bucket(&self, mut failure: Failure) -> Failure {
        if failure.code == ErrorCode::UnknownBucket && self.has_rdb_extension() {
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
    fn is_redis_snapshot(&self, head: &[u8]) -> Result<bool, Failure> {
        let expects_lines = self.format.is_some() || self.key.is_some();
        if !detect_format::is_redis_snapshot(head) {
            return Ok(self.db.is_some() || (self.has_rdb_extension() && !expects_lines));
        }
        if expects_lines {
            return Err(Failure::usage(
                "the input is a Redis snapshot; nothing was imported. Run the command without \
                 --format and --key",
            ));
        }
        Ok(true)
    }

    /// Returns the parser for a file of lines that begins with `head`.
    fn line_reader(&self, head: &[u8]) -> Result<LineReader, Failure> {
        Ok(LineReader {
            format: self.detect_format(head)?,
            key_field: self.key.clone(),
            sort_field: self.sort.clone(),
            sort_width: self.sort_width,
            number_columns: self.number.clone(),
            bytes_max: LINE_BYTES_MAX,
        })
    }

    /// Determines the format from the options and the first bytes. Rejects a file that would be misparsed.
    fn detect_format(&self, head: &[u8]) -> Result<LineFormat, Failure> {
        if detect_format::is_redis_aof(head) {
            return Err(Failure::usage(
                "the input is part of a Redis append-only file, which is not supported; nothing \
                 was imported. Create a snapshot instead: redis-cli --rdb dump.rdb",
            ));
        }
        let format = match self.format {
            Some(format) => format,
            None => LineFormat::guess_format(head, &self.file)?,
        };
        let is_guessed_tsv = self.format.is_none() && format == LineFormat::Tsv;
        let problem = match (format, &self.key) {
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
            (LineFormat::Jsonl, _) if !self.number.is_empty() => {
                "--number applies only to csv and tsv, because JSON lines are stored unchanged; \
                 nothing was imported"
            }
            (LineFormat::Csv, None) => "csv needs --key COLUMN, the column that contains the key",
            _ => return Ok(format),
        };
        Err(Failure::usage(problem))
    }
}

/// Returns the size and modification time of an open file.
fn file_size_and_mtime(file: Option<&File>) -> Option<(u64, SystemTime)> {
    let metadata = file?.metadata().ok()?;
    Some((metadata.len(), metadata.modified().ok()?))
}

/// Opens the input. For a regular file, which can be reread, also returns a second handle.
fn open_input(path: &Path) -> Result<(Box<dyn BufRead + Send>, Option<File>), Failure> {
    if path.as_os_str() == "-" {
        return Ok((Box::new(BufReader::new(std::io::stdin())), None));
    }
    let problem = |error| Failure::usage(format!("{}: {error}", path.display()));
    let file = File::open(path).map_err(problem)?;
    let metadata = file.metadata().map_err(problem)?;
    if metadata.is_dir() {
        return Err(Failure::usage(format!("{} is a directory", path.display())));
    }
    let again = metadata.is_file().then(|| file.try_clone()).transpose()?;
    Ok((Box::new(BufReader::with_capacity(1 << 16, file)), again))
}

impl ImportRun<'_> {
    async fn import_lines(
        &self,
        mut input: Box<dyn BufRead + Send>,
        file: Option<File>,
    ) -> Result<ImportReport, Failure> {
        let mut lines = self.args.line_reader(input.fill_buf()?)?;
        if self.bucket.sorted && self.args.sort.is_none() && !lines.is_export_format() {
            return Err(Failure::usage(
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
        let lines = lines.spawn_reader_thread(input);
        let position = move || Some((file.as_ref()?.stream_position().ok()?, size?));
        self.write_with_progress(lines, source, position).await?;
        Ok(self.line_import_report())
    }

    async fn import_snapshot(
        &self,
        input: Box<dyn BufRead + Send>,
        file: Option<File>,
    ) -> Result<ImportReport, Failure> {
        if self.bucket.mode == Mode::Counter {
            return Err(Failure::usage(
                "a Redis snapshot cannot be imported into a bucket of counters; nothing was \
                 imported. Use a strong bucket, which also supports INCR",
            ));
        }
        let file = match file {
            Some(file) => SnapshotFile::new(file)?,
            None => SnapshotFile::spool_to_temp_file(input).await?,
        };
        file.check_integrity().await?;
        let start =
            ClusterTimeAtStart::fetch_from_cluster(self.client, Instant::now(), self.retry_for)
                .await?;
        let database = self.args.db.unwrap_or(0);
        let (lines, skipped) = file.clone().start_reading_database(database, &self.bucket, start);
        self.write_with_progress(lines, ImportInputKind::Snapshot, move || {
            file.position_and_file_size()
        })
        .await?;
        Ok(self.snapshot_import_report(skipped.await?))
    }

    /// Returns the unit for progress messages and the report.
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
    ) -> Result<(), Failure> {
        let client = self.client;
        let tally = &self.tally;
        let unit = self.progress_unit(source);
        // Remove any interrupted restore's checkpoint, because the bucket will now contain other data too.
        UnfinishedRestoreMarker::write_or_delete_marker(client, &self.bucket, None).await;
        let (counts, lines_read) = (tally.clone(), self.lines_read.clone());
        let progress = ProgressDisplayTask::start_display(tally.clone(), unit, move || {
            // The reader is thousands of lines ahead, so scale its position by the share of finished lines.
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
            // A swap fills an empty version of the bucket, in which only its own lines can be replaced.
            if self.args.replace || self.args.swap {
                DifferentValue::Replace
            } else {
                DifferentValue::Keep
            },
            self.args.key.iter().chain(&self.args.sort).cloned().collect(),
            self.retry_for,
            tally.clone(),
        ));
        let stuck = detect_full_disk_stall(client, tally, RESUME_ADVICE);
        let ended = tokio::select! {
            biased;
            ended = dispatch::write_all_lines(self, &worker, lines) => ended,
            failure = stuck, if self.retry_for.is_none() => Err(failure),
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

    fn snapshot_import_report(&self, mut skipped: SkippedEntries) -> ImportReport {
        let tally = &self.tally;
        let seconds = self.began.elapsed().as_secs_f64();
        skipped.add_expired(tally.expired_count());
        let imported = tally.done_count() - tally.expired_count();
        let failed = tally.failed_count();
        let failures: Vec<Failure> =
            tally.failures().into_iter().map(|(_, failure)| failure).collect();
        let errors = failures
            .iter()
            .map(|failure| json!({ "code": failure.code.as_str(), "message": failure.message }));
        let json = json!({
            "bucket": self.bucket.name, "imported": imported, "failed": failed,
            "seconds": (seconds * 1e3).round() / 1e3, "errors": errors.collect::<Value>(),
            "left_out": skipped.to_json(&self.bucket),
        });
        let unit = self.progress_unit(ImportInputKind::Snapshot);
        let mut text =
            vec![format!("imported {imported} {unit} in {seconds:.1} s, {failed} failed")];
        text.extend(failures.iter().map(|failure| format!("  {failure}")));
        if (failures.len() as u64) < failed {
            text.push(format!("  and {} more", failed - failures.len() as u64));
        }
        text.extend(skipped.to_text(&self.bucket));
        let incomplete = skipped.skipped_any_live_key().then_some(ErrorCode::InvalidArgument);
        let code = failures.first().map(|failure| failure.code).or(incomplete);
        let exit_code = code.map_or(0, ErrorCode::exit_code);
        ImportReport { json, text, exit_code }
    }

    fn line_import_report(&self) -> ImportReport {
        let tally = &self.tally;
        let took = self.began.elapsed();
        let imported = tally.done_count();
        let failed = tally.failed_count();
        let replaced = tally.replaced_count();
        let expired = tally.expired_count();
        let failures = tally.failures();
        let exit_code = failures.first().map_or(0, |(_, failure)| failure.code.exit_code());
        let errors: Vec<Value> = failures
            .iter()
            .map(|(line, failure)| {
                json!({
                    "line": line, "code": failure.code.as_str(), "message": failure.message,
                })
            })
            .collect();
        let json = json!({
            "bucket": self.bucket.name, "imported": imported, "failed": failed, "replaced": replaced,
            "expired": expired, "seconds": (took.as_secs_f64() * 1e3).round() / 1e3, "errors": errors,
        });
        let mut text = vec![format!(
            "imported {imported} lines in {:.1} s, {failed} failed",
            took.as_secs_f64()
        )];
        if replaced != 0 {
            let at_least =
                if imported > DUPLICATE_CHECK_KEYS_MAX as u64 { "at least " } else { "" };
            text.push(format!(
                "  {at_least}{replaced} of them replaced an earlier line with the same key"
            ));
        }
        if expired != 0 {
            text.push(format!("  {expired} of them had expired, and changed nothing"));
        }
        text.extend(failures.iter().map(|(line, failure)| format!("  line {line}: {failure}")));
        if (failures.len() as u64) < failed {
            text.push(format!("  and {} more", failed - failures.len() as u64));
        }
        ImportReport { json, text, exit_code }
    }
}
