//! The oracles, each of which checks one guarantee throughout a run.
//!
//! Oracles observe client responses, dot allocations, peer messages and synced disk contents. They do not
//! rely on a node's internal state, except for its adopted ring and its clock readings. Each oracle is
//! incremental: the cost of an event does not grow with the length of the run.
//!
//! Labels such as P1 refer to the guarantees listed in `node/docs/internals/oracles.md`. Labels such as W2
//! refer to the invariants behind them; each oracle states the invariants that it checks.

pub mod availability;
mod bucket_rollbacks;
pub mod buckets;
pub(crate) mod bulk_loads;
pub mod causality;
pub mod chunk_references;
mod clocks;
pub mod conditional_writes;
pub mod convergence;
pub(crate) mod corrupt_copy_tracking;
pub mod counter;
pub mod departed_nodes;
pub(crate) mod documents;
pub mod durability;
pub mod expected_availability;
pub mod expiry;
mod expiry_and_gc_index;
pub(crate) mod expiry_model;
pub mod failed_writes_not_applied;
pub mod feed;
pub(crate) mod fencing_tokens;
pub mod forged_contexts;
mod forwarded_writes;
pub mod gc;
pub mod hints;
pub mod idempotence;
pub mod index;
pub mod last_write_wins;
pub mod latency;
pub mod linearizability;
pub mod listing;
pub(crate) mod lost_range_recovery;
pub mod merkle;
mod minimum_write_count;
mod monotonic_reads;
pub mod observe;
pub mod ownership_handoff;
pub mod paxos_votes;
pub mod peer_messages;
pub mod phantom_values;
pub mod query_pages;
mod quorums;
pub mod read_consistency;
pub mod rebuild_completeness;
pub mod record_size_limit;
pub mod replica_acks;
pub mod resource_limits;
pub mod retries;
pub mod ring;
pub mod ring_change_transfers;
pub mod ring_plans;
pub mod scrub_and_verify;
pub mod session_monotonic_reads;
pub mod sets;
mod shards;
pub mod sites;
pub mod skipped_reads;
pub mod stale_data_dir_fencing;
pub mod stale_merges_after_gc;
pub mod strong_availability;
pub mod timestamps;
mod tolerated_violations;
pub(crate) mod upgrade_formats;
mod zones;

use std::fmt;

pub use self::tolerated_violations::ExemptionCounts;
pub(crate) use self::tolerated_violations::{exempt, exempt_if};
use crate::clients::history::OpIndex;

/// A violation of one of the store's guarantees, as detected by an oracle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The name and label of the guarantee, for example `durability (P1)`.
    pub guarantee: &'static str,
    /// When an oracle found the violation, in simulated nanoseconds.
    pub at: u64,
    /// A description of the violation.
    pub detail: String,
}

impl Violation {
    pub(crate) fn new(guarantee: &'static str, at: u64, detail: String) -> Self {
        Self { guarantee, at, detail }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = self.at / 1_000_000_000;
        let nanos = self.at % 1_000_000_000;
        let Self { guarantee, detail, .. } = self;
        write!(f, "{guarantee} broken at {seconds}.{nanos:09}: {detail}")
    }
}

/// The result of an oracle's check.
pub type CheckResult = Result<(), Violation>;

/// The siblings in one response of a node, each identified by the write that created it.
#[derive(Clone, Debug)]
pub struct SiblingList {
    /// The index of the key that the response is about.
    pub key: u32,
    /// When the node sent the response, in simulated nanoseconds.
    pub at: u64,
    /// The operation that wrote each sibling.
    pub ops: Vec<OpIndex>,
}
