//! Decides when a key is due for garbage collection.

use super::queue::GcCandidate;
use crate::{message::gc::Goal, runtime::context::Cx};

/// True if this node holds a hint for any key in this slot (1/256) of the key space.
pub(crate) fn holds_hint(cx: &Cx<'_>, slot: u8) -> bool {
    let first = u64::from(slot) << 56;
    cx.replica.holds_hint_in(&(first..=first | u64::MAX >> 8))
}

/// Returns true if the key was last written at least `tombstone_age` ago, by the cluster's time.
pub(crate) fn is_old(cx: &Cx<'_>, touched_at_ms: u64) -> bool {
    let age = u64::try_from(cx.limits.tombstone_age.as_millis()).unwrap_or(u64::MAX);
    touched_at_ms.saturating_add(age) <= cx.guessed_time_ms()
}

/// True if this node should propose the key for a GC round now. Only a key's first owner does.
pub(crate) fn is_due(cx: &Cx<'_>, candidate: &GcCandidate) -> bool {
    let ripe = match candidate.goal {
        Goal::Collect => is_old(cx, candidate.touched_at_ms),
        Goal::Compact => cx.limits.closed_epochs_min <= candidate.closed,
    };
    ripe && cx.cluster.owners(&candidate.address).first() == Some(&cx.cluster.me)
}
