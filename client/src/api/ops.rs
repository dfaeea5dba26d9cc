//! The builders of the operations on keys. Options that are not set come from the bucket's settings.

pub(crate) mod batch;
mod common_fields;
pub(crate) mod decoder;
pub(crate) mod feed;
pub(crate) mod get;
pub(crate) mod list_keys;
pub(crate) mod lock;
mod long_poll;
pub(crate) mod query;
pub(crate) mod resolve;
pub(crate) mod scan;
pub(crate) mod update;
pub(crate) mod watch;
pub(crate) mod write;

pub(crate) use common_fields::{CommonOpFields, millis_ceil};
