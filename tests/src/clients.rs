//! The simulated clients and operators, and the [`history`] of their requests.

pub(crate) mod bucket_changes;
pub(crate) mod bulk_loads;
pub mod convergence;
pub(crate) mod counters;
pub(crate) mod documents;
pub(crate) mod expiring_keys;
pub mod feeds;
pub(crate) mod fencing_tokens;
pub mod history;
pub mod ids_and_affinity;
pub mod index_terms;
mod listings;
mod monitoring;
pub mod operator;
pub mod queries;
pub mod quorum_overlap;
pub mod redis;
pub(crate) mod restores;
pub(crate) mod revocations;
mod sessions_and_cancels;
pub mod strong;
pub mod upgrade;
pub mod workload;
pub mod write_batches;
