//! The oracles, each of which checks one guarantee throughout a run.
//!
//! Oracles observe client responses, dot allocations, peer messages and synced disk contents. They do not
//! rely on a node's internal state, except for its adopted ring and its clock readings. Each oracle is
//! incremental: the cost of an event does not grow with the length of the run.
//!
//! Labels such as P1 refer to the guarantees listed in `tests/README.md`. Labels such as W2 refer to the
//! invariants behind them; each oracle states the invariants that it checks.

pub mod availability;
pub mod buckets;
pub(crate) mod bulk_loads;
pub mod causality;
pub mod chunks;
mod clocks;
pub mod conditional_writes;
pub mod contexts;
pub mod convergence;
pub(crate) mod corruption;
pub mod counter;
pub mod definite_failures;
pub mod departed_nodes;
pub mod directory_fencing;
pub(crate) mod documents;
pub mod durability;
mod exemptions;
pub mod expiry;
pub(crate) mod expiry_model;
pub mod feed;
pub(crate) mod fencing_tokens;
pub mod gc;
pub mod handoff;
pub mod health;
pub mod hints;
pub mod idempotence;
pub mod index;
pub mod last_write_wins;
pub mod linearizability;
pub mod listing;
pub(crate) mod lost_ranges;
pub mod maintenance;
mod maintenance_index;
pub mod merkle;
pub mod messages;
mod monotonic_reads;
pub mod observe;
pub mod paxos_votes;
pub mod phantom_values;
mod progress;
pub mod query_pages;
mod quorums;
pub mod read_consistency;
pub mod rebuilds;
pub mod replica_acks;
pub mod resource_limits;
pub mod retries;
pub mod ring;
mod rollbacks;
pub mod session_contexts;
pub mod sets;
pub mod sites;
pub mod sizes;
pub mod stale_records;
pub mod strong_availability;
pub mod timestamps;
pub mod transfers;
pub(crate) mod upgrade_formats;
mod zones;

use std::fmt;

pub use self::exemptions::ExemptionCounts;
pub(crate) use self::exemptions::{exempt, exempt_if};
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
        Self {
            guarantee,
            at,
            detail,
        }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = self.at / 1_000_000_000;
        let nanos = self.at % 1_000_000_000;
        let Self {
            guarantee, detail, ..
        } = self;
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
