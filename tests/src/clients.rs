//! Everybody who sends requests to the simulated cluster, and the [`history`] of these requests.

mod sessions_and_cancels;
pub(crate) mod bucket_changes;
pub mod ids_and_affinity;
pub mod convergence;
pub(crate) mod counters;
pub(crate) mod documents;
pub mod feeds;
pub mod history;
pub(crate) mod expiring_keys;
mod listings;
mod monitoring;
pub mod operator;
pub mod quorum_overlap;
pub mod write_batches;
pub mod queries;
pub mod redis;
pub(crate) mod restores;
pub(crate) mod revocations;
pub mod strong;
pub(crate) mod bulk_loads;
pub mod index_terms;
pub(crate) mod fencing_tokens;
pub mod upgrade;
pub mod workload;
