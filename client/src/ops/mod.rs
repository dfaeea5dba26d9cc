//! The builders of the operations on keys. Options that are not set come from the bucket's settings.

pub(crate) mod batch;
pub(crate) mod get;
pub(crate) mod keys;
mod target;
pub(crate) mod update;
pub(crate) mod write;

pub(crate) use target::{Target, millis};
