//! Everybody who sends requests to the simulated cluster, and the [`history`] of these requests.

mod behaviour;
pub(crate) mod bucket_changes;
pub mod callers;
pub mod convergence;
pub(crate) mod counters;
pub(crate) mod documents;
pub mod feeds;
pub mod history;
pub(crate) mod lifetimes;
mod listings;
mod monitoring;
pub mod operator;
pub mod overlap;
pub mod pages;
pub mod queries;
pub mod redis;
pub(crate) mod restores;
pub(crate) mod revocations;
pub mod strong;
pub(crate) mod swaps;
pub mod terms;
pub(crate) mod tokens;
pub mod upgrade;
pub mod workload;
