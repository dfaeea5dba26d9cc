//! Decides which rows a record has, when they are due, and which owner acts on them.

use smallvec::SmallVec;

use crate::{
    cluster::Cluster,
    maintain::gc,
    model::versions::mode::Compaction,
    replica::Held,
    runtime::context::Cx,
    storage::{
        RecordKey,
        due::{Kind, Need},
    },
};

/// Returns the needs of a record. A plain value without a ttl has none.
pub(super) fn needs(cluster: &Cluster, key: &RecordKey, held: &Held) -> SmallVec<[Need; 3]> {
    let mut needs = SmallVec::new();
    let Some(state) = held.version_set() else {
        return needs;
    };
    let mut add = |kind, second| needs.push(Need { kind, second });
    if let Some(at_ms) = state.expires_at_ms() {
        add(Kind::Expiry, at_ms.div_ceil(1_000));
    }
    if state.is_all_tombstones() {
        add(Kind::Tombstone, state.touched_at_ms() / 1_000);
    }
    let can_shrink = match state.rules().compaction() {
        Compaction::PruneVector => gc::has_long_vector(&cluster.limits, state),
        Compaction::Fold(counter) => {
            counter.may_fold() && counter.has_closed_part(&gc::owner_directories(cluster, key))
        }
    };
    if can_shrink {
        add(Kind::Compaction, 0);
    }
    needs
}

/// Returns the first second whose rows are not due yet.
///
/// The removal of a value cannot be undone, so it must not depend on this node's clock. It needs the clocks
/// of a majority, and waits until no trusted clock still shows the value.
pub(super) fn horizon(cx: &Cx<'_>, kind: Kind) -> u64 {
    let past_ms = match kind {
        Kind::Expiry => cx.time_lower_bound_ms(),
        Kind::Compaction => Some(0),
        Kind::Tombstone => gc::cutoff_ms(cx),
    };
    past_ms.map_or(0, |past_ms| past_ms / 1_000 + 1)
}

/// True if this node acts on a row that is due. Otherwise another owner's work will delete the row.
pub(super) fn is_done_here(cluster: &Cluster, kind: Kind, key: &RecordKey) -> bool {
    let is_up = |node: &_| *node == cluster.me || cluster.reaches(*node);
    match kind {
        Kind::Expiry if is_strong(cluster, key) => {
            cluster.owners(key).into_iter().find(is_up) == Some(cluster.me)
        }
        Kind::Expiry => !cluster.catalogue.is_dropped(key.bucket),
        Kind::Compaction | Kind::Tombstone => cluster.owners(key).first() == Some(&cluster.me),
    }
}

pub(super) fn is_strong(cluster: &Cluster, key: &RecordKey) -> bool {
    cluster.catalogue.consensus_bucket(key.bucket).is_some()
}
