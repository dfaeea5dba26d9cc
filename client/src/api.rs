//! The public API for data: clients, buckets, operations and sessions. The crate root re-exports it.

pub(crate) mod bucket;
pub(crate) mod client;
pub(crate) mod document_enums;
pub(crate) mod format;
pub(crate) mod json_edit;
pub(crate) mod ops;
pub(crate) mod session;
pub(crate) mod sibling;
pub(crate) mod typed;
pub(crate) mod unknown_fields;
pub(crate) mod values;
