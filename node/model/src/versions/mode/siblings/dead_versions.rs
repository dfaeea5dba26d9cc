//! Drops *dead* versions: tombstones and expired values.
//!
//! A write replaces only the versions in its context, so that no value is lost. Clients that write without
//! contexts would therefore accumulate dead versions indefinitely. Dead versions have no value to lose, so
//! the coordinator drops them whenever it creates a version. The version vector still covers them, so a merge
//! drops them on the other replicas too.

use std::cmp::Reverse;

use bytes::Bytes;

use crate::{
    sorted_set::SortedSet,
    versions::{
        dot::Dot,
        version_set::{ModeState, Sibling, SupersededOps, VersionSet, superseded_op_entry},
    },
};

/// Limits on the number and total size of expired values that a coordinator keeps.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ExpiredValueLimits {
    pub(crate) count: usize,
    pub(crate) bytes: usize,
}

impl VersionSet {
    /// Returns a copy without tombstones and expired values. Returns `None` if there is nothing to drop.
    ///
    /// The most recently expired values stay, as many as `limits` allows. If this node's wall clock is
    /// ahead, they may not really have expired.
    #[must_use]
    pub(crate) fn without_dead_versions(
        &self,
        now_ms: u64,
        limits: ExpiredValueLimits,
    ) -> Option<Self> {
        let is_dead = |(_, sibling): &&(_, Sibling)| !sibling.is_live_value(now_ms);
        let mut dead: Vec<_> = self.siblings.iter().filter(is_dead).collect();
        if dead.is_empty() {
            return None;
        }
        // Sort the most recently expired values first, because they are kept. Tombstones sort last, and
        // are never kept.
        dead.sort_by_key(|(dot, sibling)| {
            let expires = sibling.expires_at_ms.filter(|_| sibling.value.is_some());
            (Reverse(expires), *dot)
        });
        let mut bytes = 0;
        let stays = dead.iter().take(limits.count).take_while(|(_, sibling)| {
            bytes += sibling.value.as_ref().map_or(0, Bytes::len);
            sibling.value.is_some() && bytes <= limits.bytes
        });
        let stays = stays.count();
        let superseded = dead.split_off(stays);
        self.without_versions(&superseded)
    }

    /// Returns a copy in which these versions are superseded.
    pub(in crate::versions::mode) fn without_versions(
        &self,
        superseded: &[&(Dot, Sibling)],
    ) -> Option<Self> {
        if superseded.is_empty() || self.mode != ModeState::Siblings {
            return None;
        }
        let mut pruned = self.clone();
        let dots: SortedSet<Dot> = superseded.iter().map(|(dot, _)| *dot).collect();
        pruned.siblings.retain(|(dot, _)| !dots.contains(dot));
        let gone = superseded.iter().map(|(_, gone)| superseded_op_entry(gone, gone.written_at_ms));
        pruned.remember_superseded_ops(&gone.collect::<SupersededOps>());
        Some(pruned)
    }
}
