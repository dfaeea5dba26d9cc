//! Converts the siblings of a record to the versions that clients see.

use bytes::Bytes;
use quorate_model::versions::{Dot, Sibling, VersionSet};
use quorate_wire::{
    QuarantineRow, Version, frame::RESPONSE_BYTES_MAX,
    value_version::CONFLICT_JSON_POINTER_BYTES_MAX,
};

/// Converts siblings that are ordered by dot, and puts them in the order in which every client gets them.
pub(crate) fn oldest_first<'a>(
    siblings: impl Iterator<Item = (Dot, &'a Sibling)>,
    convert: impl Fn(Dot, &Sibling) -> Version,
) -> Vec<Version> {
    let mut versions: Vec<_> = siblings.map(|(dot, sibling)| convert(dot, sibling)).collect();
    versions.sort_by_key(|version| version.written_at_ms);
    versions
}

/// Converts a sibling of `state` to the version that clients see, with the conflicts of its value.
pub fn to_version_with_conflicts(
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
pub fn add_conflicts_that_fit_frame(state: &VersionSet, versions: &mut [Version]) {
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
pub fn to_client_version(dot: Dot, sibling: &Sibling, with_value: bool) -> Version {
    Version {
        dot: dot.name(),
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
