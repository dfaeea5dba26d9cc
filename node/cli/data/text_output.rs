//! Formats the responses to reads and writes as human-readable text.

use bytes::Bytes;
use quorate_client::Context;
use quorate_view::{
    quoting::{format_field_conflicts, quote_shell_argument},
    text_formats::{format_value, hex, rfc3339},
};
use quorate_wire::{GetReply, Version, WriteReply, by_node::node_names};

use super::key_args::Target;
use crate::terminal::program::program_path;

/// Returns the two commands that read the siblings of a key and replace them with one value.
fn sibling_resolution_commands(target: &Target<'_>) -> [String; 2] {
    let Target { bucket, name, has_sort } = target;
    let program = program_path();
    let bucket = quote_shell_argument(bucket.as_bytes());
    // Make the name usable as command-line arguments: use hex if it contains a NUL byte, and put `--`
    // before a key that begins with a dash.
    let is_hex = name.key.contains(&0) || name.sort.contains(&0);
    let shown = |bytes: &[u8]| {
        if is_hex && !bytes.is_empty() { hex(bytes) } else { quote_shell_argument(bytes) }
    };
    let (before, merged) = match name.key.first() {
        _ if is_hex => ("--hex ", "'<merged value in hex>'"),
        Some(b'-') => ("-- ", "'<merged value>'"),
        _ => ("", "'<merged value>'"),
    };
    let sort = has_sort.then(|| format!("--sort {} ", shown(&name.sort)));
    let before = sort.unwrap_or_default() + before;
    let key = shown(&name.key);
    let last = "--context last";
    let get = format!("{program} get {before}{bucket} {key}");
    let put = match before.as_str() {
        "" => format!("{program} put {bucket} {key} {last} {merged}"),
        _ => format!("{program} put {last} {before}{bucket} {key} {merged}"),
    };
    [get, put]
}

pub(super) fn context_line(context: &Bytes) -> String {
    format!("context {}", Context::from_bytes(context.clone()).to_text())
}

/// Returns the merged document in a write response, if any. Having no single writer, its operation id is 0.
pub(super) fn merged_document_of_reply(written: &WriteReply) -> Option<&Version> {
    let first = written.siblings.first();
    first.filter(|version| version.value.is_some() && version.op_id.iter().all(|byte| *byte == 0))
}

pub(super) fn format_write_reply(target: &Target<'_>, written: &WriteReply) -> Vec<String> {
    let durable = match &node_names(&written.durable_on)[..] {
        [] => format!("in the memory of {}", node_names(&written.stored_on).join(", ")),
        nodes => format!("durable on {}", nodes.join(", ")),
    };
    let version = written.version.map(|version| format!("version {version}  "));
    let mut lines = vec![format!("ok  {}{durable}", version.unwrap_or_default())];
    if written.unread_context.is_some() {
        lines.push(
            "    the response had no room for the key's values; use get to read them".to_owned(),
        );
    }
    let values = || written.siblings.iter().filter_map(|version| version.value.as_ref());
    let count = written.siblings.iter().filter(|v| !v.tombstone).count();
    // Concurrent adds of the same set member create empty siblings, which the user need not resolve.
    let is_member = target.has_sort && count > 1 && values().all(Bytes::is_empty);
    if written.version.is_some() || is_member {
        return lines;
    }
    let is_own = |v: &&Version| v.op_id == written.op_id;
    let deletes = written.siblings.iter().find(is_own).is_some_and(|own| own.tombstone);
    if count > 1 || (deletes && count > 0) {
        lines.push(if deletes {
            format!("    the key still has values ({count}): this delete had not seen them")
        } else {
            format!("    {count} siblings now: this write had not seen the others")
        });
        let [get, put] = sibling_resolution_commands(target);
        lines.push(format!("to resolve:  {get}"));
        lines.push(format!("             {put}"));
    }
    lines
}

pub(super) fn format_get_reply(target: &Target<'_>, got: &GetReply) -> Vec<String> {
    let responded = match got.fallbacks {
        0 => format!("{} of {} replicas responded", got.responded, got.contacted),
        some => format!(
            "{} replicas responded, plus {some} fallback nodes standing in for unavailable replicas",
            got.responded.saturating_sub(some)
        ),
    };
    let mut lines = vec![match got.siblings.len() {
        0 => format!("not found    {responded}"),
        1 => format!("1 value    {responded}"),
        many => format!("{many} siblings, written concurrently    {responded}"),
    }];
    lines.extend(format_sibling_values(got.siblings.iter()));
    if let Some(version) = got.version {
        lines.push(format!("version {version}"));
        return lines;
    }
    if got.siblings.len() > 1 {
        lines.push(format!("to resolve:  {}", sibling_resolution_commands(target)[1]));
    } else if got.siblings.iter().any(|version| !version.conflicts.is_empty()) {
        lines.push(
            "to resolve:  patch each conflicting field with the value that it should have, using \
             --context last --resolve"
                .to_owned(),
        );
    }
    lines
}

pub(super) fn format_sibling_values<'a>(
    siblings: impl Iterator<Item = &'a Version>,
) -> Vec<String> {
    let mut lines = Vec::new();
    for (number, sibling) in (1..).zip(siblings) {
        let value = format_value(sibling.value.as_deref().unwrap_or_default());
        let when = rfc3339(sibling.written_at_ms);
        let end = sibling.expires_at_ms.map(rfc3339);
        let end = end.map_or_else(String::new, |end| format!("    expires {end}"));
        lines.push(format!("  {number}  {value}    {when}{end}"));
        lines.extend(format_field_conflicts(sibling).map(|text| format!("     {text}")));
    }
    lines
}
