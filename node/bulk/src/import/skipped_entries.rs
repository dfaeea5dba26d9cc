//! Counts and reports the entries of a Redis snapshot that an import has skipped.

use std::collections::BTreeMap;

use quorate_redis::rdb::SkipReason;
use quorate_view::quoting::{format_key, quote_shell_argument};
use quorate_wire::{
    BucketInfo, Mode,
    frame::VALUE_BYTES_MAX,
    record_name::{KEY_BYTES_MAX, SORT_KEY_BYTES_MAX},
};
use serde_json::{Value, json};

/// The number of names that are shown for each reason.
const EXAMPLES_MAX: usize = 5;
/// Example names are truncated to this length.
const EXAMPLE_BYTES_MAX: usize = 100;

/// Why a part of a snapshot was left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum EntrySkipReason {
    Key(SkipReason),
    Functions,
    ModuleData,
}

impl EntrySkipReason {
    /// Returns the reason's code for JSON output, and its human-readable description.
    fn code_and_description(self, bucket: &BucketInfo) -> (&'static str, String) {
        let (reason, text) = match self {
            Self::Key(SkipReason::Stream) => ("stream", "streams"),
            Self::Key(SkipReason::Array) => ("array", "arrays"),
            Self::Key(SkipReason::Module) => {
                ("module", "keys whose type is defined by a Redis module")
            }
            Self::Key(SkipReason::FieldExpiry) => {
                ("field_expiry", "hashes with per-field expiry, which need a sorted bucket")
            }
            Self::Key(SkipReason::ListOrZset) => {
                ("ordered", "lists and sorted sets, which need a bucket that is not sorted")
            }
            Self::Key(SkipReason::NotDocument) => (
                "not_document",
                "keys that a document bucket cannot store (it accepts only JSON objects, and \
                 hashes of UTF-8 text without per-field expiry)",
            ),
            Self::Key(SkipReason::TooLarge) => return ("too_large", too_large_description(bucket)),
            Self::Key(SkipReason::KeyLength) => {
                let text = format!("keys that are empty, or longer than {KEY_BYTES_MAX} bytes");
                return ("key_length", text);
            }
            Self::Key(SkipReason::Expired) => ("expired", "keys that have expired"),
            Self::Key(SkipReason::OtherDatabase(number)) => {
                let text = format!("keys of database {number} (import them with --db {number})");
                return ("other_database", text);
            }
            Self::Functions => ("functions", "function libraries"),
            Self::ModuleData => ("module_data", "auxiliary data of Redis modules"),
        };
        (reason, text.to_owned())
    }
}

fn too_large_description(bucket: &BucketInfo) -> String {
    let max = bucket.value_bytes_max as usize;
    let mut text = format!("values of more than {max} bytes");
    if max < VALUE_BYTES_MAX {
        text += " (raise the limit with `quorate bucket set --value-bytes-max 4MiB`)";
    }
    if bucket.sorted && bucket.mode != Mode::Document {
        let max = SORT_KEY_BYTES_MAX - 1;
        text = format!(
            "{text}, or members of more than {max} bytes; the other members of these keys were \
             imported"
        );
    }
    text
}

/// For each reason, the number of skipped entries and a few example names.
#[derive(Debug, Default)]
pub(super) struct SkippedEntries(BTreeMap<EntrySkipReason, SkipCountAndExamples>);

#[derive(Debug, Default)]
struct SkipCountAndExamples {
    count: u64,
    examples: Vec<Vec<u8>>,
}

impl SkippedEntries {
    pub(super) fn add(&mut self, omission: EntrySkipReason, name: &[u8]) {
        let row = self.0.entry(omission).or_default();
        row.count += 1;
        if row.examples.len() < EXAMPLES_MAX {
            row.examples.push(match name.get(..EXAMPLE_BYTES_MAX) {
                Some(begin) if begin.len() < name.len() => [begin, b"..."].concat(),
                Some(_) | None => name.to_vec(),
            });
        }
    }

    /// Counts keys that expired after they were read, but before they were written.
    pub(super) fn add_expired(&mut self, count: u64) {
        if count > 0 {
            let expired = EntrySkipReason::Key(SkipReason::Expired);
            self.0.entry(expired).or_default().count += count;
        }
    }

    /// Whether any unexpired key of the selected database was skipped, in whole or in part.
    pub(super) fn skipped_any_live_key(&self) -> bool {
        self.0.keys().any(|omission| match omission {
            EntrySkipReason::Key(reason) => {
                !matches!(reason, SkipReason::Expired | SkipReason::OtherDatabase(_))
            }
            EntrySkipReason::Functions | EntrySkipReason::ModuleData => false,
        })
    }

    pub(super) fn to_json(&self, bucket: &BucketInfo) -> Value {
        let rows = self.0.iter().map(|(omission, row)| {
            let (reason, message) = omission.code_and_description(bucket);
            let examples: Vec<String> = row.examples.iter().map(|name| format_key(name)).collect();
            let mut json = json!({
                "reason": reason, "count": row.count, "message": message, "examples": examples,
            });
            if let EntrySkipReason::Key(SkipReason::OtherDatabase(number)) = omission {
                json["database"] = json!(number);
            }
            json
        });
        rows.collect()
    }

    pub(super) fn to_text(&self, bucket: &BucketInfo) -> Vec<String> {
        let rows = self.0.iter().map(|(omission, row)| {
            let mut names: Vec<String> =
                row.examples.iter().map(|name| quote_shell_argument(name)).collect();
            if row.count > names.len() as u64 {
                names.push("...".to_owned());
            }
            let (_, what) = omission.code_and_description(bucket);
            format!("{:>8}  {what}: {}", row.count, names.join(" "))
        });
        let heading = (!self.0.is_empty()).then(|| "left out:".to_owned());
        heading.into_iter().chain(rows).collect()
    }
}
