//! `quorate import`.

use std::{path::PathBuf, time::Duration};

use quorate_bulk::{
    BulkError,
    import::{
        DEFAULT_CONCURRENCY, Import, ImportReport, InputOptions, LineFormat,
        replace_bucket::{SwapOutcome, SwapResult},
    },
};
use quorate_client::Client;
use quorate_wire::{BucketInfo, ErrorCode};
use serde_json::{Value, json};

use super::skipped_entries;
use crate::{
    failure::Failure,
    terminal::{
        bulk_environment::Terminal,
        output::{CommandOutput, print_to_stderr},
        program::program_path,
        signals::{CLEANUP_TIMEOUT, SignalListener, exit_code_for_signal},
    },
};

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
    format: Option<ImportFormat>,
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
    #[arg(long, default_value_t = DEFAULT_CONCURRENCY)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=4096))]
    concurrency: u16,
}

/// The format of a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum ImportFormat {
    /// One JSON object per line.
    Jsonl,
    /// Key, tab, value.
    Tsv,
    /// Comma-separated values with a header line.
    Csv,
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
        let import = Import {
            bucket: self.bucket.clone(),
            file: self.file.clone(),
            input: InputOptions {
                format: self.format.map(|format| match format {
                    ImportFormat::Jsonl => LineFormat::Jsonl,
                    ImportFormat::Tsv => LineFormat::Tsv,
                    ImportFormat::Csv => LineFormat::Csv,
                }),
                key: self.key.clone(),
                sort: self.sort.clone(),
                sort_width: self.sort_width,
                number_columns: self.number.clone(),
                database: self.db,
            },
            replace: self.replace,
            concurrency: self.concurrency,
            retry_for,
            env: &Terminal,
        };
        if !self.swap {
            return Summary::new(&import.run(client).await?).print(out);
        }
        let listen = || {
            let mut signals = SignalListener::install_handlers()?;
            Ok(async move { signals.wait_for_signal().await })
        };
        match Box::pin(import.swap(client, listen, CLEANUP_TIMEOUT)).await? {
            SwapOutcome::Finished(report, result) => {
                let mut summary = Summary::new(&report);
                summary.json["bucket"] = json!(self.bucket);
                summary.json["swapped"] = json!(matches!(result, SwapResult::Swapped(_)));
                match result {
                    SwapResult::Swapped(info) => report_old_generations(&mut summary, &info),
                    SwapResult::Cancelled(state) => summary.text.push(state),
                }
                summary.print(out)
            }
            SwapOutcome::Interrupted(signal, state) => {
                print_to_stderr(&format!("interrupted; {state}"));
                Ok(exit_code_for_signal(signal))
            }
        }
    }
}

/// The final output and exit code of an import.
struct Summary {
    json: Value,
    text: Vec<String>,
    exit_code: u8,
}

impl Summary {
    fn new(report: &ImportReport) -> Self {
        let ImportReport { bucket, done, expired, replaced, failed, failures, skipped, .. } =
            report;
        let (imported, unit) = match skipped {
            None => (*done, "lines"),
            Some(_) => (done - expired, if bucket.sorted { "items" } else { "keys" }),
        };
        let seconds = report.took.as_secs_f64();
        let error_json = |(line, error): &(u64, BulkError)| {
            let (code, message) = (error.code(), &error.message);
            match skipped {
                None => json!({ "line": line, "code": code.as_str(), "message": message }),
                Some(_) => json!({ "code": code.as_str(), "message": message }),
            }
        };
        let mut json = json!({
            "bucket": bucket.name, "imported": imported, "failed": failed,
            "seconds": (seconds * 1e3).round() / 1e3,
            "errors": failures.iter().map(error_json).collect::<Value>(),
        });
        let mut text =
            vec![format!("imported {imported} {unit} in {seconds:.1} s, {failed} failed")];
        if let Some(skipped) = skipped {
            json["left_out"] = skipped_entries::to_json(skipped, bucket);
            text.extend(failures.iter().map(|(_, error)| format!("  {error}")));
        } else {
            json["replaced"] = json!(replaced);
            json["expired"] = json!(expired);
            if *replaced != 0 {
                let at_least = if report.is_replaced_lower_bound { "at least " } else { "" };
                text.push(format!(
                    "  {at_least}{replaced} of them replaced an earlier line with the same key"
                ));
            }
            if *expired != 0 {
                text.push(format!("  {expired} of them had expired, and changed nothing"));
            }
            text.extend(failures.iter().map(|(line, error)| format!("  line {line}: {error}")));
        }
        if (failures.len() as u64) < *failed {
            text.push(format!("  and {} more", failed - failures.len() as u64));
        }
        text.extend(skipped.iter().flat_map(|skipped| skipped_entries::to_text(skipped, bucket)));
        Self { json, text, exit_code: report.error_code().map_or(0, ErrorCode::exit_code) }
    }

    fn print(self, out: &mut CommandOutput) -> Result<u8, Failure> {
        out.print(self.json, || self.text)?;
        Ok(self.exit_code)
    }
}

fn report_old_generations(summary: &mut Summary, info: &BucketInfo) {
    let (name, program) = (&info.name, program_path());
    summary.json["kept"] = serde_json::to_value(info.kept()).unwrap_or(Value::Null);
    summary
        .text
        .push(format!("swapped {name}; to undo this, run `{program} bucket rollback {name}`"));
    for retained in info.kept().iter().filter(|retained| retained.may_have_late_writes) {
        let generation = &retained.contents;
        print_to_stderr(&format!(
            "a node was unreachable during the swap and may have acknowledged late writes to the \
             bucket's old version. That version is retained: inspect it with `{program} export \
             {generation}`, then delete it with `{program} bucket free {generation}`"
        ));
    }
}
