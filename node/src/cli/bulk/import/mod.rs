//! `quorate import`: writes every line of a file, and repeats each write until it is acknowledged.
//!
//! A line that `export` has written holds a key with all its siblings, and after the import the key has
//! exactly these siblings. In other files, a line is a value.
//!
//! Lines are distributed over workers by key, so lines with the same key are written in order. The
//! operation id of a line is derived from bucket, key and line: a repeated import recognises its
//! earlier writes, and continues from there. After success, every key has the value of its last
//! line. Concurrent writes of other clients stay as siblings. In a bucket with a time to live, a
//! repeated import writes every line again, which renews it.

mod lines;
mod sniff;
mod worker;

use std::{
    fs::File,
    io::{BufRead, BufReader},
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use flate2::bufread::MultiGzDecoder;
use quorate_client::Client;
use quorate_wire::{ErrorCode, frame::ANSWER_BYTES_MAX};
use serde_json::{Value, json};
use tokio::{
    sync::{Semaphore, mpsc},
    task::JoinSet,
};

use self::{
    lines::{LineFormat, LineReader, LineResult},
    worker::{ImportWorker, QueuedLine},
};
use super::{
    progress::{ProgressTask, stuck_on_full_disks},
    record::still_exists,
    tally::BulkTally,
};
use crate::cli::{failure::Failure, terminal::output::Out};

/// The number of lines that may wait for one worker.
const QUEUE: usize = 4;
/// The memory budget for lines that are being written, in KiB.
const LINES_KIB: usize = 64 << 10;
/// The maximum length of a line in bytes. A line with the largest key and value is shorter.
const LINE_BYTES_MAX: usize = 8 << 20;
/// The maximum length of a line of an export. It holds all siblings, and JSON may escape one byte
/// as six.
const RECORD_LINE_BYTES_MAX: usize = 6 * ANSWER_BYTES_MAX;
/// The advice that tells the user how to finish an import that has stopped.
const RESUME: &str = "import the same lines again. Until then, some keys may lack siblings";

/// Write each line of a file to a bucket, replacing the values of its key, also those from earlier lines.
///
/// While replicas are down, the import retries a line without end. Full disks end the import after a
/// minute without progress. Use --timeout to set a limit for each line instead.
#[derive(Debug, clap::Args)]
pub(crate) struct ImportArgs {
    /// The bucket, which must exist.
    bucket: String,
    /// The file; `-` is stdin.
    file: PathBuf,
    /// The format of the file, if it cannot be seen from its first line.
    #[arg(long, value_enum)]
    format: Option<LineFormat>,
    /// Take the key from this field or column. The first line of tsv must then name the columns, as in
    /// csv. Not needed for lines that export has written.
    #[arg(long)]
    key: Option<String>,
    /// Take the sort key from this field or column, for a sorted bucket. Sort keys are ordered as bytes, so
    /// give numbers the same width.
    #[arg(long, requires = "key")]
    sort: Option<String>,
    /// Number of concurrent writes.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=1024))]
    concurrency: u16,
}

/// Whether the first line has the fields of an export.
fn looks_like_export(begin: &[u8]) -> bool {
    // A byte order mark, a brace and spaces may come before the first field.
    let mut fields = (0..8).filter_map(|at| begin.get(at..));
    begin.is_empty()
        || fields
            .any(|field| field.starts_with(br#""key":"#) || field.starts_with(br#""key_base64":"#))
}

impl ImportArgs {
    /// Whether the lines come from stdin.
    pub(crate) fn reads_stdin(&self) -> bool {
        self.file.as_os_str() == "-"
    }

    /// Runs the import. The exit code is 0 only if every line was acknowledged. The write of one
    /// line is repeated for `retry_for`, or without end if it is `None`.
    pub(crate) async fn run(
        &self,
        client: &Client,
        retry_for: Option<Duration>,
        out: &mut Out,
    ) -> Result<u8, Failure> {
        let began = Instant::now();
        let bucket = client.admin().bucket(&self.bucket).await?;
        if self.sort.is_some() && !bucket.sorted {
            let message =
                "--sort needs a bucket that was created with --sorted; nothing was imported";
            return Err(Failure::usage(message));
        }
        let (mut input, size) = self.open()?;
        if input.fill_buf()?.starts_with(b"\x1f\x8b") {
            input = Box::new(BufReader::new(MultiGzDecoder::new(input)));
        }
        let format = self.format(input.fill_buf()?)?;
        let read = Arc::new(AtomicU64::new(0));
        let mut lines = LineReader {
            format,
            field: self.key.clone(),
            sort: self.sort.clone(),
            bytes_max: LINE_BYTES_MAX,
        };
        let has_records = lines.has_records();
        if has_records {
            lines.bytes_max = RECORD_LINE_BYTES_MAX;
        }
        let lines = lines.read(input, read.clone());
        let tally = Arc::new(BulkTally::default());
        let progress = ProgressTask::start(tally.clone(), "lines", move || {
            Some((read.load(Ordering::Relaxed), size?))
        });
        let workers = (0..self.concurrency).map(|_| {
            ImportWorker::new(
                client.clone(),
                &bucket,
                has_records,
                retry_for,
                tally.clone(),
            )
        });
        let stuck = stuck_on_full_disks(client, &tally, RESUME);
        let worked = tokio::select! {
            biased;
            worked = self.work(workers, lines, &tally) => worked,
            failure = stuck, if retry_for.is_none() => Err(failure),
        };
        progress.end().await;
        worked.map_err(|mut failure| {
            if let done @ 1.. = tally.done_count() {
                failure.message = format!(
                    "{}; at least {done} lines were imported before",
                    failure.message
                );
            }
            failure
        })?;
        still_exists(client, &bucket).await?;
        self.report(&tally, began.elapsed(), out)
    }

    /// Determines the format from the options and the first bytes. Refuses a file that would be
    /// misread.
    fn format(&self, begin: &[u8]) -> Result<LineFormat, Failure> {
        if sniff::is_redis_snapshot(begin) {
            return Err(Failure::usage(
                "this is a snapshot of Redis (RDB), which import cannot read; nothing was imported",
            ));
        }
        let format = match self.format {
            Some(format) => format,
            None => LineFormat::guess(begin, &self.file)?,
        };
        let is_guessed_tsv = self.format.is_none() && format == LineFormat::Tsv;
        let problem = match (format, &self.key) {
            _ if is_guessed_tsv && !sniff::is_text(begin) => {
                "this is not text in UTF-8; nothing was imported. If its lines are key, tab and \
                 value all the same, say --format tsv"
            }
            (LineFormat::Tsv, None) if is_guessed_tsv && sniff::has_header(begin) => {
                "the first line looks like the names of columns; nothing was imported. If it is, \
                 name the column that contains the key with --key COLUMN. If it is a key and its \
                 value, say --format tsv"
            }
            (LineFormat::Jsonl, None) if !looks_like_export(begin) => {
                "the lines are not those of an export, so --key FIELD is needed: the field that \
                 contains the key"
            }
            (LineFormat::Csv, None) => "csv needs --key COLUMN, the column that contains the key",
            _ => return Ok(format),
        };
        Err(Failure::usage(problem))
    }

    fn open(&self) -> Result<(Box<dyn BufRead + Send>, Option<u64>), Failure> {
        if self.reads_stdin() {
            return Ok((Box::new(BufReader::new(std::io::stdin())), None));
        }
        let problem = |error| Failure::usage(format!("{}: {error}", self.file.display()));
        let file = File::open(&self.file).map_err(problem)?;
        let about = file.metadata().map_err(problem)?;
        if about.is_dir() {
            return Err(Failure::usage(format!(
                "{} is a directory",
                self.file.display()
            )));
        }
        let size = about.is_file().then_some(about.len());
        Ok((Box::new(BufReader::with_capacity(1 << 16, file)), size))
    }

    async fn work(
        &self,
        idle: impl Iterator<Item = ImportWorker>,
        mut lines: mpsc::Receiver<LineResult>,
        tally: &BulkTally,
    ) -> Result<(), Failure> {
        let mut workers = JoinSet::new();
        let mut queues = Vec::new();
        for worker in idle {
            let (queue, jobs) = mpsc::channel(QUEUE);
            queues.push(queue);
            workers.spawn(worker.run(jobs));
        }
        let room = Arc::new(Semaphore::new(LINES_KIB));
        while let Some(line) = lines.recv().await {
            let line = match line? {
                Ok(line) => line,
                Err(bad) => {
                    let code = ErrorCode::InvalidArgument;
                    tally.failed(bad.number, &Failure::new(code, bad.message));
                    continue;
                }
            };
            let kib = LINES_KIB.min(1 + (line.key.bytes() + line.value.len()) / 1024);
            let kib = u32::try_from(kib).unwrap_or(u32::MAX);
            // This cannot fail: the semaphore is never closed, and no line asks for more than it has.
            let Ok(room) = room.clone().acquire_many_owned(kib).await else {
                break;
            };
            let queue = line.key_hash() % u64::from(self.concurrency);
            let queue = &queues[usize::try_from(queue).unwrap_or(0)];
            if queue.send(QueuedLine { line, _room: room }).await.is_err() {
                // The worker's queue is closed: it has stopped at a fatal error, which is returned below.
                break;
            }
        }
        drop(queues);
        while let Some(worked) = workers.join_next().await {
            worked.map_err(|error| Failure::new(ErrorCode::Internal, error.to_string()))??;
        }
        Ok(())
    }

    fn report(&self, tally: &BulkTally, took: Duration, out: &mut Out) -> Result<u8, Failure> {
        let (imported, failed) = (tally.done_count(), tally.failed_count());
        let (replaced, expired) = (tally.replaced_count(), tally.expired_count());
        let failures = tally.failures();
        let exit = failures
            .first()
            .map_or(0, |(_, failure)| failure.code.exit_code());
        let errors: Vec<Value> = failures
            .iter()
            .map(|(line, failure)| {
                json!({
                    "line": line, "code": failure.code.as_str(), "message": failure.message,
                })
            })
            .collect();
        let json = json!({
            "bucket": self.bucket, "imported": imported, "failed": failed, "replaced": replaced,
            "expired": expired, "seconds": (took.as_secs_f64() * 1e3).round() / 1e3, "errors": errors,
        });
        out.answer(json, || {
            let mut text = vec![format!(
                "imported {imported} lines in {:.1} s, {failed} failed",
                took.as_secs_f64()
            )];
            if replaced != 0 {
                text.push(format!(
                    "  {replaced} of them replaced an earlier line with the same key"
                ));
            }
            if expired != 0 {
                text.push(format!(
                    "  {expired} of them had expired, and changed nothing"
                ));
            }
            text.extend(
                failures
                    .iter()
                    .map(|(line, failure)| format!("  line {line}: {failure}")),
            );
            if (failures.len() as u64) < failed {
                text.push(format!("  and {} more", failed - failures.len() as u64));
            }
            text
        })?;
        Ok(exit)
    }
}
