//! Anti-entropy: finds and repairs differences between replicas, without any client traffic.
//!
//! `anti_entropy` finds the keys for which two replicas differ, by their Merkle trees. It only *merges*
//! records, through the normal path of the replica: versions decide which data survives.
//!
//! Not decided here: hints, read repair, and the repair of unreadable records.

pub(crate) mod anti_entropy;
mod drops;
pub(crate) mod lags;
pub mod merkle;
pub(crate) mod scrub;

#[cfg(test)]
mod tests;
