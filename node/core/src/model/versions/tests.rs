//! Tests of versions: examples, laws, comparisons with models, and client contexts.

mod write_checks;
mod codec;
mod contexts;
mod tombstone_pruning;
mod deltas;
mod digest;
mod examples;
mod expiry;
mod merge_properties;
mod epoch_leases;
mod lww;
mod reference_model;
mod sets_and_renewals;
mod supported_updates;
pub(crate) mod sample;
