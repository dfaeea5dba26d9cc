//! Lets a fallback node reuse its subtotal of a counter, so that an outage does not add a subtotal for every
//! increment.
//!
//! A node may extend its subtotal only if it knows all of its own earlier increments. An owner's record
//! proves that, but a hint does not: hints are deleted on delivery and can be recreated by another
//! node's write. The rules in `versions` would start a new subtotal each time. Instead, a fallback
//! remembers the dot of its last increment in memory, and continues from any state that includes that
//! dot. Losing this memory is safe, and costs one extra subtotal.
//!
//! Once the hint is gone, garbage collection may compact the subtotal into the counter's base. Compaction
//! first advances the GC epoch on all members, so a subtotal is never reused across GC epochs.

use std::collections::BTreeMap;

use quorate_model::{
    gc_epoch::GcEpoch,
    storage::RecordKey,
    versions::{Dot, VersionSet, VersionVector},
};

/// A delivered hint is not used again after this many milliseconds without a write. It may have increments
/// that the owners have deleted since.
const SUBTOTAL_REUSE_IDLE_MAX_MS: u64 = 60_000;
/// Maximum number of bytes of delivered hints. Beyond that, all are forgotten.
const DELIVERED_HINT_BYTES_MAX: usize = 16 << 20;
/// The overhead of a delivered hint in memory, in bytes.
const ENTRY_OVERHEAD_BYTES: usize = 2_048;

/// The last write that this node has coordinated for a counter, as a fallback.
#[derive(Clone, Copy, Debug)]
pub(super) struct LastFallbackWrite {
    pub(super) dot: Dot,
    /// The GC epoch of the key at that time.
    pub(super) gc_epoch: GcEpoch,
    /// When it was first sent, in Unix milliseconds.
    pub(super) at_ms: u64,
}

/// Tracks the counter subtotals that this node increments as a fallback, so that it can reuse them.
#[derive(Debug, Default)]
pub struct FallbackSubtotals {
    /// This node's last write to each counter whose hint is not yet delivered.
    hinted_writes: BTreeMap<RecordKey, LastFallbackWrite>,
    hinted_max: usize,
    /// The writes whose hint was delivered, each with that hint.
    delivered_hints: BTreeMap<RecordKey, (LastFallbackWrite, VersionSet)>,
    /// The bytes that have entered `delivered_hints` since it was last cleared.
    delivered_bytes: usize,
}

impl FallbackSubtotals {
    /// Returns an empty table for a node that keeps at most `hints_max` hints.
    pub(super) fn new(hints_max: usize) -> Self {
        Self { hinted_max: hints_max, ..Self::default() }
    }

    /// Stops reusing all subtotals. Required outside the ring, where a node is not notified of compactions.
    pub fn clear(&mut self) {
        *self = Self::new(self.hinted_max);
    }

    /// Remembers a write that has just entered a hint.
    pub(super) fn record_hinted_write(&mut self, key: &RecordKey, write: LastFallbackWrite) {
        self.delivered_hints.remove(key);
        self.hinted_writes.insert(key.deep_copy(), write);
        if self.hinted_writes.len() > self.hinted_max {
            self.hinted_writes.pop_first();
        }
    }

    /// Caches a delivered hint of size `bytes`, if it contains this node's last write to the counter.
    pub(super) fn cache_delivered_hint(
        &mut self,
        key: &RecordKey,
        hint: &VersionSet,
        bytes: usize,
    ) {
        let last = self.hinted_writes.get(key).copied();
        let Some(last) = last.filter(|last| hint.version_vector().covers(last.dot)) else {
            return;
        };
        self.hinted_writes.remove(key);
        if self.delivered_bytes > DELIVERED_HINT_BYTES_MAX {
            self.delivered_hints.clear();
            self.delivered_bytes = 0;
        }
        self.delivered_bytes += ENTRY_OVERHEAD_BYTES + key.key.len() + bytes;
        self.delivered_hints.insert(key.deep_copy(), (last, hint.clone()));
    }

    /// Returns the delivered hint on which a write from `at_ms` can build.
    pub(super) fn delivered_hint(
        &self,
        key: &RecordKey,
        gc_epoch: GcEpoch,
        at_ms: u64,
    ) -> Option<&VersionSet> {
        let last = self.last_write(key, gc_epoch)?;
        let (_, hint) = self.delivered_hints.get(key)?;
        (at_ms.saturating_sub(last.at_ms) <= SUBTOTAL_REUSE_IDLE_MAX_MS).then_some(hint)
    }

    /// Returns a vector with only this node's last dot, if `state` includes it and the subtotal can be
    /// reused.
    pub(super) fn last_own_dot_if_subtotal_reusable(
        &self,
        key: &RecordKey,
        gc_epoch: GcEpoch,
        state: &VersionSet,
    ) -> Option<VersionVector> {
        let last = self.last_write(key, gc_epoch)?;
        let mut vector = VersionVector::new();
        vector.insert(last.dot);
        state.version_vector().covers(last.dot).then_some(vector)
    }

    fn last_write(&self, key: &RecordKey, gc_epoch: GcEpoch) -> Option<&LastFallbackWrite> {
        let delivered = self.delivered_hints.get(key).map(|(last, _)| last);
        let last = self.hinted_writes.get(key).or(delivered)?;
        (last.gc_epoch == gc_epoch).then_some(last)
    }
}

#[cfg(test)]
mod tests {
    use quorate_model::{
        storage::BucketId,
        versions::{Actor, counter::Counter},
    };
    use quorate_ring::NodeUuid;

    use super::*;

    #[test]
    fn fallback_reuses_counter_subtotal_only_if_it_has_its_last_write_and_no_gc_ran() {
        let key = RecordKey::new(1, BucketId(1), "k".into());
        let actor = Actor { uuid: NodeUuid::new(7), epoch: 1 };
        let mut counter = Counter::default();
        counter.next_dot(actor);
        let older = VersionSet::from_counter(counter.clone());
        let dot = counter.next_dot(actor);
        let hint = VersionSet::from_counter(counter);
        let mut subtotals = FallbackSubtotals::new(1);
        subtotals.record_hinted_write(
            &key,
            LastFallbackWrite { dot, gc_epoch: GcEpoch::new(5), at_ms: 0 },
        );
        assert_eq!(
            subtotals.last_own_dot_if_subtotal_reusable(&key, GcEpoch::new(5), &older),
            None
        );
        subtotals.cache_delivered_hint(&key, &older, 0);
        subtotals.cache_delivered_hint(&key, &hint, 0);
        assert_eq!(
            subtotals.delivered_hint(&key, GcEpoch::new(5), SUBTOTAL_REUSE_IDLE_MAX_MS),
            Some(&hint)
        );
        assert_eq!(
            subtotals.delivered_hint(&key, GcEpoch::new(5), SUBTOTAL_REUSE_IDLE_MAX_MS + 1),
            None
        );
        assert!(
            subtotals.last_own_dot_if_subtotal_reusable(&key, GcEpoch::new(5), &hint).is_some()
        );
        assert_eq!(subtotals.last_own_dot_if_subtotal_reusable(&key, GcEpoch::new(6), &hint), None);
        assert_eq!(subtotals.delivered_hint(&key, GcEpoch::new(6), 0), None);
    }
}
