//! An in-memory index of the hints on this node, with the intended replica, key and size of each.
//!
//! The index shows whether a key or range has hints without reading the disk. Every hint write updates
//! it, so it includes hints that are not yet durable.
//!
//! After a restart, the index is rebuilt from the store in the background. The node rejects new hints
//! in the meantime, because it cannot enforce the limit on their total size. For delivery, see
//! `hinted_handoff`.

use std::{collections::BTreeMap, ops::Bound};

use bytes::Bytes;
use litemap::LiteMap;
use quorate_gossip::Instant;
use quorate_model::{
    limits::Limits,
    storage::{RecordKey, Table, Write, format::Record},
};
use quorate_ring::MemberId;
use quorate_wire::Limit;

use super::{
    key_job::Job,
    local_record::{LocalRecord, StoredRecord},
    record_location::Location,
};

/// Overhead of a hint, in bytes, counted in addition to its record and key.
const HINT_OVERHEAD_BYTES: usize = 256;
/// With more hints than this, finding the oldest would hold the node's lock for too long.
const HINTS_EXAMINED_MAX: usize = 65_536;
const FORCE_FSYNC_KEY: &[u8] = b"hint-sync_marker";

/// The size and age of one stored hint.
#[derive(Clone, Copy, Debug)]
pub(super) struct IndexedHint {
    bytes: usize,
    /// The write time of the record's newest version when the hint was created, in Unix milliseconds.
    since_ms: u64,
    /// Whatever the hint held before this instant has been delivered. `None` if no such instant is known.
    delivered_until: Option<Instant>,
}

/// The hints that this node keeps for one other replica.
#[derive(Debug, Default)]
pub(super) struct HintsForOwner {
    pub(super) keys: BTreeMap<RecordKey, IndexedHint>,
    bytes: usize,
}

/// The index of stored hints.
#[derive(Debug)]
pub struct HintIndex {
    pub(super) by_owner: LiteMap<MemberId, HintsForOwner>,
    bytes: usize,
    /// Total bytes of the hint writes that the store has not completed.
    bytes_in_flight: usize,
    bytes_max: usize,
    count_max: usize,
    pub(super) complete: bool,
    /// When the complete index was last examined. A hint that is added later holds nothing from before.
    examined_at: Option<Instant>,
}

/// Totals of the hints that this node keeps for one other replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OwnerHintTotals {
    /// The replica that the hints are meant for.
    pub owner: MemberId,
    /// The number of hints.
    pub count: usize,
    /// The total size of the hints.
    pub bytes: usize,
    /// The time of the oldest hint in Unix milliseconds, estimated from the first thousand. `None` if there
    /// are no hints.
    pub oldest_ms: Option<u64>,
}

/// Returns a small write that forces a sync of its batch, because the store syncs every write to the
/// `Meta` table. The sync also covers all earlier writes.
pub(super) fn fsync_barrier_write() -> Write {
    Write::Put { table: Table::Meta, key: Bytes::from_static(FORCE_FSYNC_KEY), value: Bytes::new() }
}

impl HintIndex {
    pub(super) const fn new(limits: &Limits) -> Self {
        Self {
            by_owner: LiteMap::new(),
            bytes: 0,
            bytes_in_flight: 0,
            bytes_max: limits.hint_bytes_max,
            count_max: limits.hints_max,
            complete: false,
            examined_at: None,
        }
    }

    /// True if the index contains all stored hints.
    pub const fn has_indexed_all_hints(&self) -> bool {
        self.complete
    }

    /// Marks the index as complete: every stored hint was passed to
    /// [`add_scanned_hint`](Self::add_scanned_hint).
    pub(super) const fn mark_all_hints_indexed(&mut self) {
        self.complete = true;
    }

    /// Returns the bytes that hints use, and their limit.
    pub const fn bytes_used_and_limit(&self) -> (usize, usize) {
        (self.bytes + self.bytes_in_flight, self.bytes_max)
    }

    /// Returns how close the hints are to the limit on their bytes or on their number, in percent.
    pub fn capacity_used_percent(&self) -> usize {
        let percent = |used: usize, max: usize| used.saturating_mul(100) / max.max(1);
        percent(self.bytes, self.bytes_max).max(percent(self.count(), self.count_max))
    }

    pub fn count(&self) -> usize {
        self.by_owner.values().map(|backlog| backlog.keys.len()).sum()
    }

    pub fn hint_target_nodes(&self) -> impl Iterator<Item = MemberId> + '_ {
        self.by_owner.keys().copied()
    }

    /// Returns the totals of the stored hints, for each replica that they are meant for.
    pub fn totals_by_owner(&self) -> impl Iterator<Item = OwnerHintTotals> + '_ {
        self.by_owner.iter().map(|(owner, backlog)| OwnerHintTotals {
            owner: *owner,
            count: backlog.keys.len(),
            bytes: backlog.bytes,
            // The hints are ordered by key, not by age. So estimate the oldest from the first thousand.
            oldest_ms: backlog.keys.values().take(1_000).map(|k| k.since_ms).min(),
        })
    }

    /// Returns an instant such that all hints stored before it have been delivered, if one is known.
    pub(super) fn delivered_until(&mut self, now: Instant) -> Option<Instant> {
        self.examined_at = self.complete.then_some(now);
        let start = self.examined_at.filter(|_| self.count() <= HINTS_EXAMINED_MAX)?;
        let mut hints = self.by_owner.values().flat_map(|backlog| backlog.keys.values());
        hints.try_fold(start, |oldest, hint| Some(oldest.min(hint.delivered_until?)))
    }

    pub(super) fn mark_delivered(&mut self, owner: MemberId, key: &RecordKey, read_at: Instant) {
        let backlog = self.by_owner.get_mut(&owner);
        if let Some(hint) = backlog.and_then(|backlog| backlog.keys.get_mut(key)) {
            hint.delivered_until = hint.delivered_until.max(Some(read_at));
        }
    }

    /// Returns, in order, the keys above `after` and the sizes of the hints that this node keeps for `owner`.
    pub fn keys_after<'a>(
        &'a self,
        owner: MemberId,
        after: Option<&'a RecordKey>,
    ) -> impl Iterator<Item = (&'a RecordKey, usize)> + 'a {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        let backlog = self.by_owner.get(&owner);
        let keys = backlog.map(|backlog| backlog.keys.range((start, Bound::Unbounded)));
        keys.into_iter().flatten().map(|(key, hint)| (key, hint.bytes))
    }

    /// Returns the replicas for which this node keeps a hint of the key.
    pub fn hint_targets_for_key(&self, key: &RecordKey) -> Vec<MemberId> {
        let has_key = |(_, backlog): &(&MemberId, &HintsForOwner)| backlog.keys.contains_key(key);
        let owners = self.by_owner.iter().filter(has_key);
        owners.map(|(owner, _)| *owner).collect()
    }

    /// Adds a hint that a scan of the store found.
    pub(super) fn add_scanned_hint(
        &mut self,
        owner: MemberId,
        key: &RecordKey,
        bytes: usize,
        record: Option<&Record>,
    ) {
        let existing = self.by_owner.get(&owner);
        if !existing.is_some_and(|backlog| backlog.keys.contains_key(key)) {
            self.put(owner, key, bytes, record.map_or(0, newest_version_ms));
        }
    }

    fn put(&mut self, owner: MemberId, key: &RecordKey, bytes: usize, since_ms: u64) {
        let bytes = bytes + key.key.len() + HINT_OVERHEAD_BYTES;
        let backlog = self.by_owner.entry(owner).or_default();

        let existing = backlog.keys.entry(key.deep_copy()).or_insert(IndexedHint {
            bytes: 0,
            since_ms,
            delivered_until: self.examined_at,
        });
        let before = std::mem::replace(&mut existing.bytes, bytes);
        backlog.bytes = backlog.bytes - before + bytes;
        self.bytes = self.bytes - before + bytes;
        debug_assert_eq!(
            self.bytes,
            self.by_owner.values().map(|backlog| backlog.bytes).sum::<usize>(),
            "the limit on hints covers those for every replica"
        );
    }

    fn remove(&mut self, owner: MemberId, key: &RecordKey) {
        let Some(backlog) = self.by_owner.get_mut(&owner) else {
            return;
        };
        if let Some(existing) = backlog.keys.remove(key) {
            backlog.bytes -= existing.bytes;
            self.bytes -= existing.bytes;
        }
        if backlog.keys.is_empty() {
            assert_eq!(backlog.bytes, 0, "every hint releases the bytes that it took");
            self.by_owner.remove(&owner);
        }
    }

    /// Updates the index of hints after the store has completed a write at `location`.
    pub(super) fn update_after_store_write(&mut self, location: &Location, state: &LocalRecord) {
        let Some(owner) = location.hint_for else {
            return;
        };
        match state {
            LocalRecord::Present(stored) => {
                let StoredRecord { record, bytes, .. } = &**stored;
                self.put(owner, &location.key, bytes.len(), newest_version_ms(record));
            }
            LocalRecord::Absent | LocalRecord::Unreadable => self.remove(owner, &location.key),
        }
    }

    pub(super) const fn add_bytes_in_flight(&mut self, location: &Location, bytes: usize) {
        if location.is_hint() {
            self.bytes_in_flight += bytes;
        }
    }

    pub(super) const fn release_bytes_in_flight(&mut self, location: &Location, bytes: usize) {
        if location.is_hint() {
            self.bytes_in_flight -= bytes;
        }
    }

    fn is_full(&self) -> bool {
        self.bytes + self.bytes_in_flight >= self.bytes_max || self.count() >= self.count_max
    }

    /// Returns the resource limit for which the node must reject this job on a hint, if any.
    pub(super) fn exceeded_limit(&self, job: &Job) -> Option<Limit> {
        match job {
            Job::Merge(_) | Job::Coordinate(_) if !self.complete => Some(Limit::HintIndex),
            Job::Merge(_) | Job::Coordinate(_) if self.is_full() => Some(Limit::HintBytes),
            Job::Merge(_)
            | Job::Coordinate(_)
            | Job::Read
            | Job::ReadDurable
            | Job::ReadLatest
            | Job::Quarantine(..)
            | Job::Gc(_)
            | Job::VoteOnCompaction(_)
            | Job::CompactCounter(_)
            | Job::DeleteIndexEntry(..)
            | Job::Remove
            | Job::EndRecovery { .. }
            | Job::MergeSynced(_)
            | Job::Expire { .. }
            | Job::Promise(_)
            | Job::Accept(..)
            | Job::Propose(_)
            | Job::Recover(..)
            | Job::DeleteIfUnchanged(..) => None,
        }
    }
}

/// When the newest version was written, in Unix milliseconds.
fn newest_version_ms(record: &Record) -> u64 {
    let times = record.version_set.siblings().map(|(_, s)| s.written_at_ms);
    times.max().unwrap_or(0)
}
