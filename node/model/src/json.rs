//! Validated JSON object trees, and merge patches (RFC 7396) on them.
//!
//! Only objects are parsed into trees. Arrays and scalars are kept as text, so numbers lose no precision.

mod reader;
mod restore_conflicts;
#[cfg(test)]
pub(crate) mod test_documents;
#[cfg(test)]
mod tests;
mod tree;

pub use self::{
    reader::{
        DEPTH_MAX, DocumentParseError, FIELDS_MAX, NAME_BYTES_MAX, parse, parse_with_field_limit,
    },
    restore_conflicts::ConflictTree,
    tree::{
        Json, Object, count_fields, json_content_type, json_pointer, merge_patch, only_removes,
        render, write_quoted_field_name,
    },
};

/// A put may exceed the field limit by this factor, to write back a document that has grown through merges.
pub const MERGED_FIELD_LIMIT_FACTOR: u8 = 4;
