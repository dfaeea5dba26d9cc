//! `quorate export`: prints a bucket, in a form that `import` can read.
//!
//! In JSONL, each line holds a key with all its siblings, so `import` can recreate the key exactly. In TSV,
//! each line holds a key, a tab and a value, and siblings get consecutive lines. A value that TSV cannot
//! represent is omitted and reported: it contains a newline or ends with CR, or its key contains a tab or a
//! newline.

use std::time::Duration;

use quorate_bulk::{
    ProgressCounters,
    record::{BucketScan, BulkRecord, check_bucket_not_dropped},
};
use quorate_client::Client;
use quorate_view::{
    data::{BucketKeyView, ValueView},
    quoting::format_key,
};
use serde::Serialize;
use serde_json::value::RawValue;

use crate::{
    failure::Failure,
    terminal::output::{CommandOutput, print_to_stderr},
};

/// Print every key of a bucket with its values. Exits with 1 if so many nodes are unreachable that
/// acknowledged writes may be missing.
#[derive(Debug, clap::Args)]
pub(crate) struct ExportArgs {
    /// The bucket.
    bucket: String,
    /// The output format.
    #[arg(long, value_enum, default_value_t = ExportFormat::Jsonl)]
    format: ExportFormat,
    /// Has no effect, because all reachable replicas are read.
    #[arg(long = "r", hide = true)]
    _r: Option<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum ExportFormat {
    /// A key with all its siblings, as JSON.
    Jsonl,
    /// Key, tab, value.
    Tsv,
}

/// Counts the keys and values that tsv cannot represent exactly.
#[derive(Debug, Default)]
struct TsvDataLossCounts {
    siblings: u64,
    expiring: u64,
    conflicts: u64,
    skipped: u64,
}

/// The JSON for one line of tsv. `quorate shell` prints it instead of the raw line.
#[derive(Serialize)]
struct TsvLineJsonView<'a> {
    #[serde(flatten)]
    key: BucketKeyView<'a>,
    #[serde(flatten)]
    value: ValueView<'a>,
}

impl ExportArgs {
    /// Runs the export. A read that misses its quorum is retried for `retry_for`.
    pub(crate) async fn run(
        &self,
        client: &Client,
        retry_for: Option<Duration>,
        out: &mut CommandOutput,
    ) -> Result<u8, Failure> {
        let tally = ProgressCounters::default();
        let mut losses = TsvDataLossCounts::default();
        let bucket = client.admin().bucket(&self.bucket).await?.pinned();
        if bucket.sorted && self.format == ExportFormat::Tsv {
            return Err(Failure::usage(
                "tsv has no column for sort keys; export this bucket as jsonl",
            ));
        }
        let mut gap = None;
        let mut pages = BucketScan::start(client, &bucket, retry_for, &tally).await?;
        out.begin_item_stream();
        while let Some(page) = pages.next().await? {
            if let Some((_, failure)) = page.corrupt.into_iter().next() {
                return Err(failure.into());
            }
            gap = page.gap;
            for record in &page.records {
                match self.format {
                    ExportFormat::Jsonl => {
                        let line = record.to_listed_line(bucket.sorted);
                        out.print_raw_item(&line, || {
                            serde_json::from_slice::<&RawValue>(&line).ok()
                        })?;
                    }
                    ExportFormat::Tsv => self.print_record(record, out, &mut losses)?,
                }
            }
        }
        out.flush()?;
        check_bucket_not_dropped(client, &bucket).await?;
        if let Some(gap) = &gap {
            print_to_stderr(&format!(
                "the export is partial, and may lack acknowledged writes: {gap}. Check `quorate cluster \
                 status`, and export again"
            ));
        }
        Ok(losses.print_summary() | u8::from(gap.is_some()))
    }

    fn print_record(
        &self,
        record: &BulkRecord,
        out: &mut CommandOutput,
        losses: &mut TsvDataLossCounts,
    ) -> Result<(), Failure> {
        let key = &record.key.key;
        losses.siblings += u64::from(record.siblings.len() > 1);
        losses.conflicts += u64::from(record.has_conflicts());
        losses.expiring +=
            u64::from(record.siblings.iter().any(|sibling| sibling.expires_at_ms.is_some()));
        for value in record.siblings.iter().map(|sibling| &sibling.value) {
            if key.contains(&b'\t') || key.contains(&b'\n') {
                losses.count_skipped_key(key, "a tab or newline in its key");
            } else if value.contains(&b'\n') {
                losses.count_skipped_key(key, "a newline in its value");
            } else if value.ends_with(b"\r") {
                losses.count_skipped_key(key, "a CR at the end of its value");
            } else {
                let entry = TsvLineJsonView {
                    key: BucketKeyView::new(&self.bucket, &record.key),
                    value: ValueView::new(value),
                };
                out.print_raw_item(&[key, &b"\t"[..], value].concat(), || entry)?;
            }
        }
        Ok(())
    }
}

impl TsvDataLossCounts {
    fn count_skipped_key(&mut self, key: &[u8], why: &str) {
        if self.skipped == 0 {
            print_to_stderr(&format!(
                "key {} was left out: it has {why}, which tsv cannot represent",
                format_key(key)
            ));
        }
        self.skipped += 1;
    }

    /// Reports the counts, and returns the exit code.
    fn print_summary(&self) -> u8 {
        if self.siblings != 0 {
            print_to_stderr(&format!(
                "keys with siblings: {}; all siblings were exported, but importing this file \
                 keeps only the last one of each key",
                self.siblings
            ));
        }
        if self.conflicts != 0 {
            print_to_stderr(&format!(
                "documents with conflicts: {}; use --format jsonl to export the conflicting \
                 values too",
                self.conflicts
            ));
        }
        if self.expiring != 0 {
            print_to_stderr(&format!(
                "keys that expire: {}; use --format jsonl to export their expiry times too",
                self.expiring
            ));
        }
        if self.skipped != 0 {
            print_to_stderr(&format!(
                "{} values left out; use --format jsonl to export them",
                self.skipped
            ));
        }
        u8::from(self.skipped != 0)
    }
}
