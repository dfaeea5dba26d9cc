//! Searches every short history of a small cluster for a lost write.
//!
//! Three primaries and one fallback hold one key. Clients write with no context, or with one that they read
//! at any node. A write is acknowledged when two nodes have it on disk. The nodes run the product's own
//! `apply_client_write` and `merge_remote_state`.
//!
//! The search is breadth-first over all interleavings and visits each state once, so the first counterexample
//! is a shortest one. The families of faults (hand-off and drop, a node that loses the key, a power cut
//! between send and fsync) are searched separately, because each alone allows a greater depth.
//!
//! A write is *lost* if it is missing from the merge of all replicas, although it was acknowledged, one of
//! its durable copies was never destroyed, and no surviving write had seen it.
//!
//! The dot allocation rules keep dots unique. A search that omits any of them must find a lost write, and a
//! search with all of them must not. The production code cannot disable a rule, so the model does it by
//! composing the individual predicates.

mod cluster_model;
mod explore;
pub mod gc;
mod parameters;
pub mod ring_change;
mod version_set_pool;

use std::{fmt, thread};

use quorate_model::versions::NewActorReason;

pub use explore::{Counterexample, SearchReport};
pub use parameters::{FaultFamily, ModelStep, TimestampChoice};

/// The results of one search, which may cover several families of faults.
#[derive(Debug)]
pub struct Reports {
    /// One report for each family (combination) of faults that was searched.
    pub families: Vec<SearchReport>,
}

impl Reports {
    /// Returns the first lost write.
    #[must_use]
    pub fn lost_write(&self) -> Option<&Counterexample> {
        self.families.iter().find_map(|report| report.lost_write.as_ref())
    }

    /// Returns the first violation of any kind.
    #[must_use]
    pub fn violation(&self) -> Option<&Counterexample> {
        self.families.iter().find_map(SearchReport::violation)
    }
}

impl fmt::Display for Reports {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.families.iter().try_for_each(|report| report.fmt(f))
    }
}

/// Searches all histories of up to `depth` steps, with the dot allocation rules in `rules_off` disabled. It
/// searches the fault families that need these rules, or all families if `rules_off` is empty. Families run
/// in parallel, and those with more states use a lower depth (see [`FaultFamily::depth_reduction`]).
///
/// With all rules and two idle cores, depth 9 takes about ten seconds, and depth 10 less than a minute.
///
/// # Panics
///
/// If a search thread panics.
#[must_use]
pub fn dot_allocation(depth: usize, rules_off: &[NewActorReason]) -> Reports {
    let families = if rules_off.is_empty() {
        FaultFamily::FAMILIES.to_vec()
    } else {
        rules_off.iter().copied().map(FaultFamily::requiring_rule).collect()
    };
    let families = thread::scope(|scope| {
        let begin =
            |faults: FaultFamily| scope.spawn(move || explore_family(faults, depth, rules_off));
        let running: Vec<_> = families.into_iter().map(begin).collect();
        let end = |search: thread::ScopedJoinHandle<'_, SearchReport>| search.join();
        let ended = running.into_iter().map(end);
        ended.collect::<Result<_, _>>().expect("a search does not panic")
    });
    Reports { families }
}

fn explore_family(faults: FaultFamily, depth: usize, rules_off: &[NewActorReason]) -> SearchReport {
    let depth = depth.saturating_sub(faults.depth_reduction);
    explore::explore(&parameters::SearchParams { faults, rules_off }, depth)
}

/// Searches all histories of up to `depth` steps in which requests are retried at any node. Each
/// must take effect once, and none may be lost. Depth 9 takes a few seconds, and depth 10 half a
/// minute; see [`FaultFamily::depth_reduction`].
#[must_use]
pub fn retries(depth: usize) -> Reports {
    let families = [FaultFamily::RETRIES, FaultFamily::LWW_RETRIES];
    let families = families.map(|faults| explore_family(faults, depth, &[]));
    Reports { families: families.into() }
}

/// Searches histories with retried requests like [`retries`], but only with last-write-wins, and with a
/// new timestamp for each retry.
#[must_use]
pub fn retries_with_new_timestamps(depth: usize) -> Reports {
    let faults =
        FaultFamily { timestamps: TimestampChoice::ExecutionTime, ..FaultFamily::LWW_RETRIES };
    Reports { families: vec![explore_family(faults, depth, &[])] }
}
