//! Candidates of garbage collection: keys whose tombstones or old clock entries may be deleted.
//!
//! The background scan finds the candidates. The queue is bounded; the next scan finds again any
//! candidate that did not fit. Candidates are grouped by slot (1/256 of the key space), since one GC
//! round covers one slot.

use std::collections::BTreeMap;

use crate::{
    message::gc::{Candidate, Goal},
    storage::{RecordKey, generations::slot_of},
    versions::{Container, digest},
};

/// Maximum number of keys that wait for a GC round.
pub(crate) const WAITING_MAX: usize = 16_384;

/// A key whose tombstones, or whose obsolete clock entries (closed epochs), may be collected.
#[derive(Clone, Debug)]
pub(crate) struct GcCandidate {
    pub(crate) address: RecordKey,
    digest: u128,
    pub(super) goal: Goal,
    pub(super) touched_at_ms: u64,
    /// Number of clock entries that can be dropped.
    pub(super) closed: usize,
}

impl GcCandidate {
    /// Returns the record as a GC candidate. `None` if it has a live value and no obsolete clock entry.
    pub(crate) fn of(address: &RecordKey, container: &Container) -> Option<Self> {
        let closed = container.closed_epochs().len();
        let goal = if container.is_all_tombstones() {
            Goal::Collect
        } else if closed > 0 {
            Goal::Compact
        } else {
            return None;
        };
        Some(Self {
            closed,
            address: address.clone(),
            digest: digest(container),
            goal,
            touched_at_ms: container.touched_at_ms(),
        })
    }

    pub(crate) const fn is_tombstone(&self) -> bool {
        matches!(self.goal, Goal::Collect)
    }
}

/// The keys that wait for a GC round, and this node's count of tombstones.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    waiting: BTreeMap<u8, BTreeMap<RecordKey, (u128, Goal)>>,
    count: usize,
    /// Tombstones found in the current pass of the background scan, and in the last complete pass.
    met: u64,
    tombstones: u64,
}

impl Queue {
    /// Counts the candidates of a scanned page, and queues those that are due for a GC round.
    pub(crate) fn found(
        &mut self,
        candidates: Vec<GcCandidate>,
        is_due: impl Fn(&GcCandidate) -> bool,
    ) {
        for key in candidates {
            self.met += u64::from(key.is_tombstone());
            if !is_due(&key) || self.count >= WAITING_MAX {
                continue;
            }
            let slot = self.waiting.entry(slot_of(key.address.token)).or_default();
            let entry = (key.digest, key.goal);
            self.count += usize::from(slot.insert(key.address, entry).is_none());
        }
    }

    /// Restarts the count of tombstones, because the background scan begins a new pass.
    pub(crate) const fn begin_pass(&mut self) {
        self.met = 0;
    }

    /// Publishes the count of tombstones, because the background scan has completed a pass.
    pub(crate) const fn end_pass(&mut self) {
        self.tombstones = self.met;
    }

    /// Takes the candidates for the next GC round, from the first key-space slot after `last` that
    /// has any. Wraps around.
    pub(crate) fn take(&mut self, last: u8) -> Option<(u8, Vec<Candidate>)> {
        let after = last.checked_add(1).into_iter();
        let mut after = after.flat_map(|next| self.waiting.range(next..));
        let slot = after.next().or_else(|| self.waiting.iter().next());
        let slot = *slot?.0;
        let keys = self.waiting.get_mut(&slot)?;
        let mut taken = Vec::new();
        while taken.len() < ROUND_KEYS_MAX
            && let Some((address, (digest, goal))) = keys.pop_first()
        {
            taken.push(Candidate {
                place: address,
                digest,
                goal,
            });
        }
        if keys.is_empty() {
            self.waiting.remove(&slot);
        }
        self.count -= taken.len();
        Some((slot, taken))
    }

    /// Queues the candidates of an abandoned GC round again.
    pub(crate) fn give_back(&mut self, slot: u8, candidates: Vec<Candidate>) {
        let keys = self.waiting.entry(slot).or_default();
        for candidate in candidates {
            let entry = (candidate.digest, candidate.goal);

            self.count += usize::from(keys.insert(candidate.place, entry).is_none());
        }
    }

    pub(crate) const fn waiting(&self) -> usize {
        self.count
    }

    /// Number of tombstones on this node, as of the last complete scan.
    pub(crate) const fn tombstones(&self) -> u64 {
        self.tombstones
    }
}

/// Maximum number of keys in one GC round.
pub(crate) const ROUND_KEYS_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::message::BucketId;

    fn candidate(slot: u8, key: u8) -> Candidate {
        let place = RecordKey {
            token: u64::from(slot) << 56,
            bucket: BucketId(1),
            key: Bytes::copy_from_slice(&[key]),
        };
        Candidate {
            place,
            digest: 1,
            goal: Goal::Collect,
        }
    }

    #[test]
    fn slots_take_turns_and_rounds_are_bounded() {
        let mut queue = Queue::default();
        let many = (0..100).map(|key| candidate(3, key)).collect();
        queue.give_back(3, many);
        queue.give_back(255, vec![candidate(255, 0)]);
        assert_eq!(queue.waiting(), 101);
        let (slot, taken) = queue.take(0).unwrap();
        assert_eq!((slot, taken.len()), (3, ROUND_KEYS_MAX));
        assert_eq!(queue.take(3).unwrap().0, 255);
        let (slot, taken) = queue.take(255).unwrap();
        assert_eq!((slot, taken.len()), (3, 36));
        assert!(queue.take(3).is_none());
        assert_eq!(queue.waiting(), 0);
    }
}
