//! Describes the entries of a Redis snapshot that an import has skipped.

use quorate_bulk::import::{EntrySkipReason, SkipReason, SkippedEntries};
use quorate_view::quoting::{format_key, quote_shell_argument};
use quorate_wire::{
    BucketInfo, Mode,
    frame::VALUE_BYTES_MAX,
    record_name::{KEY_BYTES_MAX, SORT_KEY_BYTES_MAX},
};
use serde_json::{Value, json};

pub(super) fn to_json(skipped: &SkippedEntries, bucket: &BucketInfo) -> Value {
    let rows = skipped.0.iter().map(|(omission, row)| {
        let (reason, message) = code_and_description(*omission, bucket);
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

pub(super) fn to_text(skipped: &SkippedEntries, bucket: &BucketInfo) -> Vec<String> {
    let rows = skipped.0.iter().map(|(omission, row)| {
        let mut names: Vec<String> =
            row.examples.iter().map(|name| quote_shell_argument(name)).collect();
        if row.count > names.len() as u64 {
            names.push("...".to_owned());
        }
        let (_, what) = code_and_description(*omission, bucket);
        format!("{:>8}  {what}: {}", row.count, names.join(" "))
    });
    let heading = (!skipped.0.is_empty()).then(|| "left out:".to_owned());
    heading.into_iter().chain(rows).collect()
}

/// Returns the reason's code for JSON output, and its human-readable description.
fn code_and_description(reason: EntrySkipReason, bucket: &BucketInfo) -> (&'static str, String) {
    let (reason, text) = match reason {
        EntrySkipReason::Key(SkipReason::Stream) => ("stream", "streams"),
        EntrySkipReason::Key(SkipReason::Array) => ("array", "arrays"),
        EntrySkipReason::Key(SkipReason::Module) => {
            ("module", "keys whose type is defined by a Redis module")
        }
        EntrySkipReason::Key(SkipReason::FieldExpiry) => {
            ("field_expiry", "hashes with per-field expiry, which need a sorted bucket")
        }
        EntrySkipReason::Key(SkipReason::ListOrZset) => {
            ("ordered", "lists and sorted sets, which need a bucket that is not sorted")
        }
        EntrySkipReason::Key(SkipReason::NotDocument) => (
            "not_document",
            "keys that a document bucket cannot store (it accepts only JSON objects, and \
                 hashes of UTF-8 text without per-field expiry)",
        ),
        EntrySkipReason::Key(SkipReason::TooLarge) => {
            return ("too_large", too_large_description(bucket));
        }
        EntrySkipReason::Key(SkipReason::KeyLength) => {
            let text = format!("keys that are empty, or longer than {KEY_BYTES_MAX} bytes");
            return ("key_length", text);
        }
        EntrySkipReason::Key(SkipReason::Expired) => ("expired", "keys that have expired"),
        EntrySkipReason::Key(SkipReason::OtherDatabase(number)) => {
            let text = format!("keys of database {number} (import them with --db {number})");
            return ("other_database", text);
        }
        EntrySkipReason::Functions => ("functions", "function libraries"),
        EntrySkipReason::ModuleData => ("module_data", "auxiliary data of Redis modules"),
    };
    (reason, text.to_owned())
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
