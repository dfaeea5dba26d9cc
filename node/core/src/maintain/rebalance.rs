//! Changes of the cluster configuration (the ring and the buckets): agreement by Paxos, and the
//! data transfers that follow.

mod access;
mod buckets;
pub(crate) mod change;
mod cleanup;
pub(crate) mod configuration;
pub(crate) mod define;
pub(crate) mod finalize;
mod floors;
mod leases;
mod moving;
mod paxos;
mod polling;
mod progress;
mod rebuilding;
mod refill;
pub(crate) mod stage;
mod staging;
#[cfg(test)]
mod tests;
mod voting;
mod warnings;
