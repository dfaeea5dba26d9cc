//! Tests of versions: examples, laws, comparisons with models, and client contexts.

mod codec;
mod contexts;
mod deltas;
mod digest;
mod epoch_leases;
mod examples;
mod expiry;
mod lww;
mod merge_properties;
mod reference_model;
pub(crate) mod sample;
mod sets_and_renewals;
mod supported_updates;
mod tombstone_pruning;
mod write_checks;
