//! Tests of versions: examples, laws, comparisons with models, and client contexts.

mod actor_epoch_reservation;
mod codec;
mod contexts;
mod deltas;
mod digest;
mod examples;
mod expiry;
mod lww;
mod merge_properties;
mod reference_model;
mod reused_dots;
mod set_and_ttl_retries;
pub(crate) mod strategies;
mod supported_updates;
mod tombstone_pruning;
mod write_checks;
