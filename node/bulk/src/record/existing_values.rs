//! Decides whether an import may overwrite what a key already has.

use bytes::Bytes;
use quorate_model::{json, limits::RestoreLimits};
use quorate_wire::Mode;

use super::json_line::BulkSibling;

/// What a write does if its key has a value that differs from the new ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DifferentValue {
    Keep,
    Replace,
}

impl DifferentValue {
    /// True if `stored` must stay, because `new` lacks one of its values or conflicts. Expiry times and media
    /// types do not count, nor do the order and spacing of a document's fields.
    pub(crate) fn forbids_write(
        self,
        mode: Mode,
        stored: &[BulkSibling],
        new: &[BulkSibling],
    ) -> bool {
        let is_in_new = |old: &BulkSibling| {
            new.iter().any(|new| {
                (old.value == new.value
                    || mode == Mode::Document && is_same_document(&old.value, &new.value))
                    && (old.conflicts.is_empty() || old.conflicts == new.conflicts)
            })
        };
        self == Self::Keep && !stored.iter().all(is_in_new)
    }
}

fn is_same_document(left: &Bytes, right: &Bytes) -> bool {
    let parse = |text| json::parse_with_field_limit(text, RestoreLimits::HIGHEST.fields).ok();
    parse(left).is_some_and(|left| Some(left) == parse(right))
}
