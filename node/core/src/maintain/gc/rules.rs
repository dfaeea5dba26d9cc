//! Decides when a key is due for garbage collection.

use super::queue::GcCandidate;
use crate::{
    message::gc::Goal,
    model::versions::{digest, mode::Compaction},
    runtime::context::Cx,
};

/// True if this node holds a hint for any key in this slot.
pub(crate) fn holds_hint(cx: &Cx<'_>, slot: u8) -> bool {
    let first = u64::from(slot) << 56;
    cx.replica.holds_hint_in(&(first..=first | u64::MAX >> 8))
}

/// Returns the newest time, in unix milliseconds, that is at least `tombstone_age` ago.
fn cutoff_ms(cx: &Cx<'_>) -> Option<u64> {
    let age = u64::try_from(cx.limits.tombstone_age.as_millis()).ok()?;
    cx.guessed_time_ms().checked_sub(age)
}

/// Returns true if the key was last written at least `tombstone_age` ago, by the cluster's time.
pub(crate) fn is_past_tombstone_age(cx: &Cx<'_>, touched_at_ms: u64) -> bool {
    Some(touched_at_ms) <= cutoff_ms(cx)
}

/// Returns the digest and the goal that this node should propose for a key now, if any. Only a key's first
/// owner proposes.
pub(crate) fn proposal(cx: &Cx<'_>, candidate: &GcCandidate) -> Option<(u128, Goal)> {
    let state = &candidate.state;
    let owners = cx.cluster.owners(&candidate.record_key);
    if owners.first() != Some(&cx.cluster.me) {
        return None;
    }
    let is_deleted = state.is_all_tombstones();
    if is_deleted && is_past_tombstone_age(cx, state.touched_at_ms()) {
        return Some((digest(state), Goal::Collect));
    }
    match state.rules().compaction() {
        Compaction::Fold(counter) => {
            let directory = |owner: &_| cx.cluster.config.directory(*owner);
            let directories: Vec<_> = owners.iter().filter_map(directory).collect();
            // A counter's cutoff time can never be lowered again, so it must not come from a wrong clock.
            cx.cluster_time_ms()?;
            let base = counter.propose(&directories, cutoff_ms(cx)?)?;
            Some((counter.part(&base)?, Goal::Fold(Box::new(base))))
        }
        Compaction::PruneClock => {
            let is_long = cx.limits.closed_epochs_min <= state.closed_epochs().len();
            (is_long && !is_deleted).then(|| (digest(state), Goal::Compact))
        }
    }
}
