//! The builders of the operations on keys. Options that are not set come from the bucket's settings.

pub(crate) mod batch;
pub(crate) mod feed;
pub(crate) mod get;
pub(crate) mod keys;
pub(crate) mod lock;
mod long_poll;
pub(crate) mod query;
mod scope;
pub(crate) mod update;
pub(crate) mod write;

pub(crate) use scope::{OpScope, millis_ceil};
