//! Decides when a key is due for garbage collection.

use quorate_model::{
    limits::Limits,
    storage::RecordKey,
    versions::{VersionSet, digest, mode::RecordCompactionKind},
};
use quorate_ring::NodeUuid;
use quorate_runtime::{cluster::Cluster, context::Cx, message::gc::GcAction};

/// True if this node holds a hint for any key in this slot.
pub(crate) fn holds_hint_in_slot(cx: &Cx<'_>, slot: u8) -> bool {
    let first = u64::from(slot) << 56;
    cx.replica.has_hint_in_token_range(&(first..=first | u64::MAX >> 8))
}

/// Returns the newest time, in unix milliseconds, that is at least `tombstone_age` ago.
pub(crate) fn tombstone_cutoff_ms(cx: &Cx<'_>) -> Option<u64> {
    let age = u64::try_from(cx.limits.tombstone_age.as_millis()).ok()?;
    cx.clock().earliest_estimate_ms(cx.now).checked_sub(age)
}

/// Returns true if the key was last written at least `tombstone_age` ago, by the cluster's time.
pub(crate) fn is_past_gc_grace_period(cx: &Cx<'_>, touched_at_ms: u64) -> bool {
    Some(touched_at_ms) <= tombstone_cutoff_ms(cx)
}

/// True if a record has a value, and enough obsolete version vector entries to be worth a GC round.
pub(crate) fn has_prunable_version_vector(limits: &Limits, state: &VersionSet) -> bool {
    limits.prunable_actors_min <= state.version_vector().len()
        && limits.prunable_actors_min <= state.prunable_actors().len()
        && !state.is_all_tombstones()
}

/// Returns the data directories of a key's owners.
pub(crate) fn owner_data_directories(cluster: &Cluster, key: &RecordKey) -> Vec<NodeUuid> {
    let owners = cluster.owners(key).into_iter();
    owners.filter_map(|owner| cluster.config.voter_data_dir_id(owner)).collect()
}

/// Returns the record digest and the GC action that a key's first owner should propose now, if any.
pub(crate) fn gc_action_to_propose(
    cx: &Cx<'_>,
    key: &RecordKey,
    state: &VersionSet,
) -> Option<(u128, GcAction)> {
    if state.is_all_tombstones() && is_past_gc_grace_period(cx, state.modified_at_ms()) {
        return Some((digest(state), GcAction::Purge));
    }
    match state.mode_behavior().compaction_kind() {
        RecordCompactionKind::CompactCounter(counter) => {
            let directories = owner_data_directories(cx.cluster, key);
            // A counter's cutoff time can never be lowered again, so it must not come from a wrong clock.
            cx.cluster_time_ms()?;
            let base = counter.propose_compaction(&directories, tombstone_cutoff_ms(cx)?)?;
            Some((counter.compaction_input_hash(&base)?, GcAction::CompactCounter(Box::new(base))))
        }
        RecordCompactionKind::PruneVector => has_prunable_version_vector(cx.limits, state)
            .then(|| (digest(state), GcAction::PruneVector)),
    }
}
