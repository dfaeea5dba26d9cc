//! Finds out which of this node's copies are lost, outdated or corrupt, and fetches them again.
//!
#![doc = include_str!("recovery/README.md")]

pub(crate) mod corrupt_records;
mod corrupt_strong_keys;
mod formation;
mod gaps;
pub(crate) mod gc_epochs;
pub(crate) mod lost_range_refill;
mod node_rebuild;
mod peer_registration;
mod quarantine_count;
mod readiness;
pub(crate) mod stale_data_quarantine;
pub(crate) mod state;
#[cfg(test)]
mod tests;
