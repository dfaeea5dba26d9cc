//! Tests of versions: examples, laws, comparisons with models, and client contexts.

mod admission;
mod codec;
mod contexts;
mod dead;
mod deltas;
mod digest;
mod examples;
mod expiry;
mod laws;
mod leases;
mod lww;
mod model;
mod removals;
mod requests;
pub(crate) mod sample;
