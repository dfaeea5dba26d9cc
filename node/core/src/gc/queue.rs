//! Candidates of garbage collection: keys whose tombstones or old version vector entries may be deleted.
//!
//! The table of due work supplies them, and waits while the queue is full. Candidates are grouped by slot,
//! since one GC round covers one slot.

use std::collections::BTreeMap;

use quorate_model::storage::{RecordKey, gc_epochs::slot_of_token};
use quorate_runtime::message::gc::{Candidate, GcAction};

/// Maximum number of keys that wait for a GC round.
pub(crate) const CANDIDATES_MAX: usize = 16_384;

/// The keys that wait for a GC round.
#[derive(Debug, Default)]
pub(crate) struct GcQueue {
    waiting: BTreeMap<u8, BTreeMap<RecordKey, (u128, GcAction)>>,
    count: usize,
}

impl GcQueue {
    /// True if the queue has space for a page of new candidates, plus the candidates of an abandoned round.
    pub(crate) const fn has_capacity(&self) -> bool {
        self.count + 2 * ROUND_KEYS_MAX <= CANDIDATES_MAX
    }

    /// True if the queue is more than half full, and so may soon block the search for candidates.
    pub(crate) const fn is_over_half_full(&self) -> bool {
        self.count > CANDIDATES_MAX / 2
    }

    /// Drops the candidates of a slot. The next pass over the table of due work queues them again.
    pub(crate) fn drop_candidates_in_slot(&mut self, slot: u8) {
        self.count -= self.waiting.remove(&slot).map_or(0, |keys| keys.len());
    }

    /// Queues the digest and action to propose for a key, replacing any earlier proposal.
    pub(crate) fn enqueue(&mut self, key: RecordKey, proposal: (u128, GcAction)) {
        let slot = self.waiting.entry(slot_of_token(key.token)).or_default();
        self.count += usize::from(slot.insert(key, proposal).is_none());
    }

    /// Takes the candidates for the next GC round, from the first key-space slot after `last` that
    /// has any, at most `keys_max`. Wraps around.
    pub(crate) fn take_next_batch(
        &mut self,
        last: u8,
        keys_max: usize,
    ) -> Option<(u8, Vec<Candidate>)> {
        let after = last.checked_add(1).into_iter();
        let mut after = after.flat_map(|next| self.waiting.range(next..));
        let slot = after.next().or_else(|| self.waiting.iter().next());
        let slot = *slot?.0;
        let keys = self.waiting.get_mut(&slot)?;
        let mut taken = Vec::new();
        let mut bytes = 0;
        while taken.len() < keys_max.clamp(1, ROUND_KEYS_MAX)
            && bytes < ROUND_BYTES_MAX
            && let Some((record_key, (digest, action))) = keys.pop_first()
        {
            bytes += record_key.key.len();
            taken.push(Candidate { record_key, digest, action });
        }
        if keys.is_empty() {
            self.waiting.remove(&slot);
        }
        self.count -= taken.len();
        Some((slot, taken))
    }

    /// Queues the candidates of an abandoned GC round again.
    pub(crate) fn requeue(&mut self, slot: u8, candidates: Vec<Candidate>) {
        let keys = self.waiting.entry(slot).or_default();
        for candidate in candidates {
            let entry = (candidate.digest, candidate.action);

            self.count += usize::from(keys.insert(candidate.record_key, entry).is_none());
        }
    }

    pub(crate) const fn waiting_count(&self) -> usize {
        self.count
    }
}

/// Maximum number of keys in one GC round. Rounds are large because each delays the writes in its slot (token
/// range), and all items of a collection lie in one slot.
pub(crate) const ROUND_KEYS_MAX: usize = 1_024;
/// A GC round takes no more keys once they have this many bytes.
const ROUND_BYTES_MAX: usize = 512 << 10;

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use quorate_runtime::message::BucketId;

    use super::*;

    fn candidate(slot: u8, key: u8) -> Candidate {
        let record_key = RecordKey {
            token: u64::from(slot) << 56,
            bucket: BucketId(1),
            key: Bytes::copy_from_slice(&[key]),
        };
        Candidate { record_key, digest: 1, action: GcAction::Purge }
    }

    #[test]
    fn gc_queue_serves_key_ranges_in_turn_and_limits_batch_size() {
        let mut queue = GcQueue::default();
        let many = (0..100).map(|key| candidate(3, key)).collect();
        queue.requeue(3, many);
        queue.requeue(255, vec![candidate(255, 0)]);
        assert_eq!(queue.waiting_count(), 101);
        let (slot, taken) = queue.take_next_batch(0, 64).unwrap();
        assert_eq!((slot, taken.len()), (3, 64));
        assert_eq!(queue.take_next_batch(3, 64).unwrap().0, 255);
        let (slot, taken) = queue.take_next_batch(255, 64).unwrap();
        assert_eq!((slot, taken.len()), (3, 36));
        assert!(queue.take_next_batch(3, 64).is_none());
        assert_eq!(queue.waiting_count(), 0);
    }
}
