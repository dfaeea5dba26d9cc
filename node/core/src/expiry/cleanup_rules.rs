//! Decides which cleanup a record needs, when it is due, and which owner performs it.

use quorate_model::{
    storage::{
        RecordKey,
        expiry_gc_schedule::{ScheduledTask, ScheduledTaskKind},
    },
    versions::mode::RecordCompactionKind,
};
use quorate_runtime::{
    cluster::Cluster,
    context::Cx,
    replica::{LocalRecord, PriorState},
};
use smallvec::SmallVec;

use crate::gc;

/// Returns the cleanup that a record needs, and when. A plain value without a TTL needs none.
pub(super) fn cleanup_tasks_for_record(
    cluster: &Cluster,
    key: &RecordKey,
    local_state: &LocalRecord,
) -> SmallVec<ScheduledTask, 3> {
    let Some(state) = local_state.version_set() else {
        return SmallVec::new();
    };
    let mut pending: SmallVec<_, _> = ScheduledTask::timed_tasks_of(state).collect();
    let can_shrink = match state.mode_behavior().compaction_kind() {
        RecordCompactionKind::PruneVector => {
            gc::has_prunable_version_vector(&cluster.limits, state)
        }
        RecordCompactionKind::CompactCounter(counter) => {
            counter.may_need_compaction()
                && counter.has_compaction_work(&gc::owner_data_directories(cluster, key))
        }
    };
    if can_shrink {
        pending.push(ScheduledTask { kind: ScheduledTaskKind::Compaction, unix_second: 0 });
    }
    pending
}

/// Returns the cleanup that was scheduled for the state that a write replaces.
pub(super) fn cleanup_tasks_for_prior_state(
    cluster: &Cluster,
    key: &RecordKey,
    prior: &PriorState,
) -> SmallVec<ScheduledTask, 3> {
    match prior {
        PriorState::Read(local_state) => cleanup_tasks_for_record(cluster, key, local_state),
        PriorState::Unread(unread) => unread.cleanup.into_iter().collect(),
    }
}

/// Returns the first second whose rows are not due yet.
///
/// The removal of a value cannot be undone, so it must not depend on this node's clock. It needs the clocks
/// of a majority, and waits until the value has expired by every trusted clock.
pub(super) fn first_second_not_yet_due(cx: &Cx<'_>, kind: ScheduledTaskKind) -> u64 {
    let past_ms = match kind {
        ScheduledTaskKind::Expiry => cx.time_lower_bound_ms(),
        ScheduledTaskKind::Compaction => Some(0),
        ScheduledTaskKind::Tombstone => gc::tombstone_cutoff_ms(cx),
    };
    past_ms.map_or(0, |past_ms| past_ms / 1_000 + 1)
}

/// True if this node acts on a row that is due. Otherwise another owner's work, or the handoff of the
/// record, will delete the row.
pub(super) fn is_responsible_for_cleanup(
    cluster: &Cluster,
    kind: ScheduledTaskKind,
    key: &RecordKey,
) -> bool {
    let is_up = |node: &_| *node == cluster.me || cluster.can_reach(*node);
    match kind {
        ScheduledTaskKind::Expiry if is_strong_key(cluster, key) => {
            cluster.owners(key).into_iter().find(is_up) == Some(cluster.me)
        }
        // A former owner only hands the record off. A write could store it behind the scan of that cleanup.
        ScheduledTaskKind::Expiry => {
            cluster.is_owned_here(key) && !cluster.catalogue.is_dropped(key.bucket)
        }
        ScheduledTaskKind::Compaction | ScheduledTaskKind::Tombstone => {
            cluster.owners(key).first() == Some(&cluster.me)
        }
    }
}

pub(super) fn is_strong_key(cluster: &Cluster, key: &RecordKey) -> bool {
    cluster.catalogue.find_strong_bucket(key.bucket).is_some()
}
