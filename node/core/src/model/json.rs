//! JSON objects as checked trees, and merge patches (RFC 7396) on them.
//!
//! Only objects are taken apart. Arrays and scalars stay text, so numbers keep their digits.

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

/// Merges can make a document outgrow its limits. A put may write back this many times the fields.
pub const OVERSIZE_FACTOR: u8 = 4;
