//! Request handling: the operations that coordinate client requests, and this node's responses to other
//! coordinators.
//!
//! To follow a request, start at `dispatch`, which admits it. Writes continue in `put` and reads in `get`.
//! Strongly consistent buckets use Paxos instead, in `strong`.

pub(crate) mod admin;
pub(crate) mod change_feed;
pub(crate) mod dispatch;
pub(crate) mod get;
pub(crate) mod indexes;
mod latency_probe;
pub(crate) mod peer_requests;
pub(crate) mod put;
pub(crate) mod range_read;
pub(crate) mod strong;
#[cfg(test)]
mod tests;
pub(crate) mod validate;
pub(crate) mod write_batch;

use std::{fmt::Write as _, time::Duration};

use bytes::Bytes;
pub use quorate_wire::record_name::KEY_BYTES_MAX;
use quorate_wire::{
    QuarantineRow, Version, frame::RESPONSE_BYTES_MAX,
    value_version::CONFLICT_JSON_POINTER_BYTES_MAX,
};

use crate::model::versions::{Dot, Sibling, VersionSet};

/// Maximum number of keys in one page.
pub const KEYS_PER_PAGE_MAX: u32 = 1_000;
/// Maximum age of the quorum read that precedes a write. An older read proves nothing: this process
/// may have been suspended since, and another coordinator may have applied the write meanwhile.
const PRE_READ_AGE_MAX: Duration = Duration::from_secs(1);

/// Converts a sibling of `state` to the version that clients see, with the conflicts of its value.
pub(crate) fn to_version_with_conflicts(
    state: &VersionSet,
    dot: Dot,
    sibling: &Sibling,
    with_value: bool,
) -> Version {
    let mut version = to_client_version(dot, sibling, with_value);
    if version.value.is_some() {
        add_document_conflicts(state, &mut version, CONFLICT_JSON_POINTER_BYTES_MAX);
    }
    version
}

/// Fills in the versions of a record for `salvage`, as they are at the Unix time `now_ms`.
pub fn fill_salvage_versions(row: &mut QuarantineRow, state: &VersionSet, now_ms: u64) {
    for (dot, sibling) in state.state_visible_at(now_ms).siblings() {
        // An expired value does not count as live.
        let live = sibling.expires_at_ms.is_none_or(|at| now_ms < at);
        let ttl = sibling.expires_at_ms.map(|at| at.saturating_sub(now_ms));
        row.versions.push(to_version_with_conflicts(state, dot, sibling, live));
        row.ttls_ms.push(ttl);
    }
    add_conflicts_that_fit_frame(state, &mut row.versions);
    row.corrupt = false;
}

/// Adds the document conflicts that [`to_version_with_conflicts`] has omitted, as far as they fit in a
/// response frame.
pub(crate) fn add_conflicts_that_fit_frame(state: &VersionSet, versions: &mut [Version]) {
    for version in versions.iter_mut().filter(|version| version.omitted_conflicts > 0) {
        add_document_conflicts(state, version, RESPONSE_BYTES_MAX / 4 * 3);
    }
}

fn add_document_conflicts(state: &VersionSet, version: &mut Version, pointer_bytes_max: usize) {
    let conflicts = state.mode_behavior().conflicts(pointer_bytes_max);
    version.conflicts = conflicts.by_pointer;
    version.omitted_conflicts = conflicts.omitted_fields;
}

/// Converts a sibling to the version that clients see.
pub(crate) fn to_client_version(dot: Dot, sibling: &Sibling, with_value: bool) -> Version {
    // A dot is printed as a UUID, two colons and two short numbers, so 48 bytes are usually enough.
    let mut name = String::with_capacity(48);
    write!(name, "{dot}").expect("writing to a string cannot fail");
    Version {
        dot: name,
        conflicts: quorate_wire::Conflicts::new(),
        omitted_conflicts: 0,
        value: sibling.value.clone().filter(|_| with_value),
        content_type: sibling.value.as_ref().and_then(|_| sibling.content_type.clone()),
        tombstone: sibling.value.is_none(),
        written_at_ms: sibling.written_at_ms,
        op_id: Bytes::copy_from_slice(&sibling.op.id.to_be_bytes()),
        expires_at_ms: sibling.expires_at_ms,
    }
}
