//! Decides which cleanup a record needs, when it is due, and which owner performs it.

use smallvec::SmallVec;

use crate::{
    cluster::Cluster,
    maintain::gc,
    model::versions::mode::RecordCompaction,
    replica::LocalRecord,
    runtime::context::Cx,
    storage::{
        RecordKey,
        expiry_gc_schedule::{DueWork, DueWorkKind},
    },
};

/// Returns the cleanup that a record needs, and when. A plain value without a TTL needs none.
pub(super) fn pending_maintenance(
    cluster: &Cluster,
    key: &RecordKey,
    local_state: &LocalRecord,
) -> SmallVec<[DueWork; 3]> {
    let mut pending = SmallVec::new();
    let Some(state) = local_state.version_set() else {
        return pending;
    };
    let mut add = |kind, second| {
        pending.push(DueWork {
            kind,
            unix_second: second,
        });
    };
    if let Some(at_ms) = state.expires_at_ms() {
        add(DueWorkKind::Expiry, at_ms.div_ceil(1_000));
    }
    if state.is_all_tombstones() {
        add(DueWorkKind::Tombstone, state.modified_at_ms() / 1_000);
    }
    let can_shrink = match state.rules().compaction_kind() {
        RecordCompaction::PruneVector => gc::has_prunable_version_vector(&cluster.limits, state),
        RecordCompaction::CompactCounter(counter) => {
            counter.may_compact()
                && counter.has_compactable_part(&gc::owner_data_directories(cluster, key))
        }
    };
    if can_shrink {
        add(DueWorkKind::Compaction, 0);
    }
    pending
}

/// Returns the first second whose rows are not due yet.
///
/// The removal of a value cannot be undone, so it must not depend on this node's clock. It needs the clocks
/// of a majority, and waits until the value has expired by every trusted clock.
pub(super) fn due_cutoff_second(cx: &Cx<'_>, kind: DueWorkKind) -> u64 {
    let past_ms = match kind {
        DueWorkKind::Expiry => cx.time_lower_bound_ms(),
        DueWorkKind::Compaction => Some(0),
        DueWorkKind::Tombstone => gc::tombstone_cutoff_ms(cx),
    };
    past_ms.map_or(0, |past_ms| past_ms / 1_000 + 1)
}

/// True if this node acts on a row that is due. Otherwise another owner's work will delete the row.
pub(super) fn is_responsible(cluster: &Cluster, kind: DueWorkKind, key: &RecordKey) -> bool {
    let is_up = |node: &_| *node == cluster.me || cluster.reaches(*node);
    match kind {
        DueWorkKind::Expiry if is_strong_key(cluster, key) => {
            cluster.owners(key).into_iter().find(is_up) == Some(cluster.me)
        }
        DueWorkKind::Expiry => !cluster.catalogue.is_dropped(key.bucket),
        DueWorkKind::Compaction | DueWorkKind::Tombstone => {
            cluster.owners(key).first() == Some(&cluster.me)
        }
    }
}

pub(super) fn is_strong_key(cluster: &Cluster, key: &RecordKey) -> bool {
    cluster.catalogue.find_strong_bucket(key.bucket).is_some()
}
