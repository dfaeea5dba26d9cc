//! Tracks this node's corrupt records, and gives each occurrence of corruption an id.
//!
//! A corrupt record is recovered by merging the states of all other replicas, and the hints that reachable
//! nodes keep for them. Their responses repair only the corruption that was known when they were requested.
//! If the record has since been written and corrupted again, it may have held writes that no response
//! contains. A recovery therefore names the id of the corruption that it repairs.
//!
//! Another replica's record may be corrupt too. While that record is unreadable, the replica's response does
//! not count. Once it has been overwritten, the response counts like any other, because that replica cannot
//! contribute more. Two copies that are corrupt at the same time thus do not wait for each other.
//!
//! The number of tracked records is limited; beyond it, the oldest is dropped. The next access to its key
//! detects the corruption again, under a new id that recoveries already in progress do not repair.

use std::collections::BTreeMap;

use quorate_model::storage::{
    RecordKey,
    lost_range::{LostTokenRange, is_in_lost_range},
};

use super::record_location::Location;

/// Identifies one occurrence of corruption in a record, so that a recovery cannot clear a later one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CorruptionId(u64);

/// A record that does not count towards quorums, because it may have lost writes.
#[derive(Debug)]
pub enum Corruption {
    /// The record is unreadable.
    Unreadable(Location),
    /// The record was written over an unreadable one, and this node has not yet merged the copies of all
    /// other replicas.
    Suspect(Location),
}

impl Corruption {
    /// Returns which copy of which record is corrupt.
    pub const fn location(&self) -> &Location {
        let (Self::Unreadable(location) | Self::Suspect(location)) = self;
        location
    }
}

#[derive(Debug)]
struct TrackedCorruption {
    id: CorruptionId,
    /// True if a new record has overwritten the unreadable one.
    overwritten: bool,
}

/// The corrupt records that this node has found and not yet repaired.
#[derive(Debug)]
pub(super) struct CorruptionTracker {
    capacity: usize,
    last_id: u64,
    by_location: BTreeMap<Location, TrackedCorruption>,
    by_id: BTreeMap<CorruptionId, Location>,
}

impl CorruptionTracker {
    pub(super) const fn new(capacity: usize) -> Self {
        Self { capacity, last_id: 0, by_location: BTreeMap::new(), by_id: BTreeMap::new() }
    }

    pub(super) fn len(&self) -> usize {
        self.by_location.len()
    }

    /// Returns the id of the newest corruption.
    pub(super) const fn newest_corruption_id(&self) -> CorruptionId {
        CorruptionId(self.last_id)
    }

    /// Returns the id of the record's corruption, or `None` if no corruption is known.
    pub(super) fn corruption_id_at(&self, location: &Location) -> Option<CorruptionId> {
        self.by_location.get(location).map(|tracked| tracked.id)
    }

    /// Records that a record was read and is corrupt.
    pub(super) fn on_corruption_found(&mut self, corruption: &Corruption) {
        let location = corruption.location();
        let (again, overwritten) = match corruption {
            Corruption::Unreadable(_) => {
                (self.by_location.get(location).is_some_and(|k| k.overwritten), false)
            }
            Corruption::Suspect(_) => (false, true),
        };
        if again {
            self.on_record_repaired(location);
        }
        if self.by_location.contains_key(location) {
            return;
        }
        if self.by_location.len() >= self.capacity
            && let Some((_, oldest)) = self.by_id.pop_first()
        {
            self.by_location.remove(&oldest);
        }
        self.last_id += 1;
        let id = CorruptionId(self.last_id);
        self.by_id.insert(id, location.clone());
        self.by_location.insert(location.clone(), TrackedCorruption { id, overwritten });
    }

    /// Records that a corrupt record is being overwritten, but may still lack writes (it stays suspect).
    pub(super) fn mark_record_overwritten(&mut self, location: &Location) {
        if let Some(tracked) = self.by_location.get_mut(location) {
            tracked.overwritten = true;
        }
    }

    /// Stops tracking an unreadable record that the store could not overwrite. Its key may lie in a lost
    /// token range and never have existed, so nothing else would clear it. The next access detects corruption
    /// again.
    pub(super) fn on_overwrite_rejected(&mut self, location: &Location) {
        self.on_record_repaired(location);
    }

    /// Stops tracking the unreadable keys in a lost token range that is now recovered. Most never existed, so
    /// no write would ever clear them. If one is really corrupt, the next access detects that again.
    ///
    /// Returns the suspect keys in the range, which stay tracked because their recovery may be in progress.
    pub(super) fn on_lost_range_recovered(&mut self, gap: LostTokenRange) -> Vec<RecordKey> {
        let is_in_gap = |key: &RecordKey| is_in_lost_range(&[gap], key.bucket, key.token);
        self.retain(|key, overwritten| overwritten || !is_in_gap(key));
        let keys = self.by_location.keys().map(|location| &location.key);
        keys.filter(|key| is_in_gap(key)).cloned().collect()
    }

    /// Tracks only the keys that `keeps` accepts. Its second argument says if the record was overwritten.
    pub(super) fn retain(&mut self, keeps: impl Fn(&RecordKey, bool) -> bool) {
        self.by_location.retain(|location, tracked| keeps(&location.key, tracked.overwritten));
        self.by_id.retain(|_, location| self.by_location.contains_key(location));
    }

    /// Records that a complete record is being written, which repairs the corruption.
    pub(super) fn on_record_repaired(&mut self, location: &Location) {
        if let Some(tracked) = self.by_location.remove(location) {
            self.by_id.remove(&tracked.id);
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use quorate_model::storage::BucketId;

    use super::*;

    fn location(key: u8) -> Location {
        Location::own_record(RecordKey::new(
            key.into(),
            BucketId(1),
            Bytes::copy_from_slice(&[key]),
        ))
    }

    fn unreadable(key: u8) -> Corruption {
        Corruption::Unreadable(location(key))
    }

    #[test]
    fn corruption_id_is_stable_until_record_is_overwritten() {
        let mut corruptions = CorruptionTracker::new(8);
        corruptions.on_corruption_found(&unreadable(1));
        let first = corruptions.corruption_id_at(&location(1));
        corruptions.on_corruption_found(&unreadable(1));
        assert_eq!(corruptions.corruption_id_at(&location(1)), first);
        corruptions.mark_record_overwritten(&location(1));
        corruptions.on_corruption_found(&Corruption::Suspect(location(1)));
        assert_eq!(corruptions.corruption_id_at(&location(1)), first);
        corruptions.on_corruption_found(&unreadable(1));
        assert!(first < corruptions.corruption_id_at(&location(1)));
    }

    #[test]
    fn corruption_after_recovery_gets_new_id() {
        let mut corruptions = CorruptionTracker::new(8);
        corruptions.on_corruption_found(&unreadable(1));
        let first = corruptions.corruption_id_at(&location(1));
        corruptions.on_record_repaired(&location(1));
        assert_eq!(corruptions.corruption_id_at(&location(1)), None);
        corruptions.on_corruption_found(&unreadable(1));
        assert!(first < corruptions.corruption_id_at(&location(1)));
    }

    #[test]
    fn full_corruption_tracker_evicts_oldest() {
        let mut corruptions = CorruptionTracker::new(2);
        for key in 1..=3 {
            corruptions.on_corruption_found(&unreadable(key));
        }
        assert_eq!(corruptions.corruption_id_at(&location(1)), None);
        assert!(
            corruptions.corruption_id_at(&location(2)).is_some()
                && corruptions.corruption_id_at(&location(3)).is_some()
        );
        assert_eq!((corruptions.len(), corruptions.by_id.len()), (2, 2));
    }
}
