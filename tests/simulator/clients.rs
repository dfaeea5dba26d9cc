//! The simulated clients and operators, and the [`history`] of their requests.

pub(crate) mod bucket_changes;
pub(crate) mod bulk_loads;
pub mod convergence_wait;
pub(crate) mod counters;
pub(crate) mod documents;
pub(crate) mod expiring_keys;
pub mod feeds;
pub(crate) mod fencing_tokens;
pub mod history;
pub mod index_terms;
mod key_listings;
mod monitoring;
pub mod op_ids_and_node_affinity;
pub mod queries;
pub mod quorum_overlap;
pub mod redis;
pub(crate) mod restores;
pub(crate) mod revocations;
pub mod ring_change_operator;
mod sessions_and_cancels;
pub mod strong;
pub mod upgrade;
pub mod workload;
pub mod write_batches;
