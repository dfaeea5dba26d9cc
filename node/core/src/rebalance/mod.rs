//! What the members agree on: the ring and the buckets, and the transfers that follow from a
//! change.

mod buckets;
pub(crate) mod change;
mod cleanup;
pub(crate) mod configuration;
pub(crate) mod define;
pub mod paxos;
mod progress;
mod pulling;
mod rebuilding;
mod refill;
pub(crate) mod stage;
mod staging;
#[cfg(test)]
mod tests;
pub(crate) mod transfers;
mod voting;
mod warnings;
