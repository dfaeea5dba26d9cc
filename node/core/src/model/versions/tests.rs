//! Tests of versions: examples, laws, comparisons with models, and client contexts.

mod admission;
mod codec;
mod contexts;
mod deltas;
mod digest;
mod examples;
mod expiry;
mod latest;
mod laws;
mod leases;
mod model;
mod removals;
pub(crate) mod sample;
mod spent;
