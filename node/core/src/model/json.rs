//! Validated JSON object trees, and merge patches (RFC 7396) on them.
//!
//! Only objects are parsed into trees. Arrays and scalars are kept as text, so numbers lose no precision.

mod conflicts;
mod reader;
#[cfg(test)]
pub(crate) mod sample;
#[cfg(test)]
mod tests;
mod tree;

pub use self::{
    conflicts::conflict_layers,
    reader::{BadDocument, DEPTH_MAX, FIELDS_MAX, NAME_BYTES_MAX, parse, parse_with_limit},
    tree::{Json, Object, content_type, count_fields, merge_patch, pointer, render, write_name},
};

/// A put may exceed the field limit by this factor, to write back a document that has grown through merges.
pub const OVERSIZE_FACTOR: u8 = 4;
