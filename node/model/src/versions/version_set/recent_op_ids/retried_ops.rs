//! Remembers the writes that were applied as retries, for much longer than other writes.
//!
//! The first attempt of such a write may be stranded on an unreachable node, under a dot that no other
//! replica has seen. When that node returns, only the operation id shows that its version is not a
//! concurrent write. Without the id, a value that was replaced or deleted meanwhile would come back.
//!
//! An entry is added together with the retry's version. A state that has the entry but no version of that
//! operation has therefore superseded it.
//!
//! Any node may hold the first attempt as a hint, so agreement among the replicas does not release an entry.
//! It stays until the key is purged, or until it exceeds a limit below.

use std::{cmp::Reverse, collections::BTreeMap};

use bytes::Bytes;

use super::encoded_segment::{OpIdSegment, RecentOp};
use crate::versions::dot::OpHash;

/// A key remembers at most this many retried writes, the newest ones.
pub const RETRIED_OPS_MAX: usize = 256;

/// How much longer a key remembers a retried write than other writes, in milliseconds.
const RETRIED_OPS_RETENTION_MS: u64 = 7 * 24 * 3_600 * 1_000;

/// The writes that were applied to a key as retries, whether or not their versions are still live.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RetriedOps(Option<Box<OpIdSegment>>);

impl RetriedOps {
    /// Decodes a list of at least one entry. Copies the bytes, because the list outlives many records.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let segment = OpIdSegment::decode(Bytes::copy_from_slice(bytes))?;
        segment.iter().next()?;
        Some(Self(Some(segment.into())))
    }

    /// Returns the encoding, or `None` if there are no entries.
    pub(crate) fn bytes(&self) -> Option<&Bytes> {
        self.0.as_deref().map(OpIdSegment::bytes)
    }

    pub(crate) fn find(&self, op: OpHash) -> Option<RecentOp> {
        self.0.as_ref()?.find(op)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = RecentOp> {
        self.0.iter().flat_map(|segment| segment.iter())
    }

    pub(crate) fn has_entry_since(&self, since_ms: u64) -> bool {
        let times = self.0.as_deref().and_then(OpIdSegment::time_range_ms);
        times.is_some_and(|(_, newest_ms)| since_ms <= newest_ms)
    }

    /// Adds an entry as the newest, even if clocks were wrong. `horizon_ms` is the deduplication horizon.
    pub(crate) fn push(&mut self, mut entry: RecentOp, horizon_ms: u64) {
        let later = self.iter().map(|known| known.at_ms.saturating_add(1));
        entry.at_ms = later.fold(entry.at_ms.max(horizon_ms), u64::max);
        *self = Self::from_newest_unexpired(self.iter().chain([entry]), horizon_ms);
    }

    /// Adds the entries of another replica. Returns true if the list changed.
    pub(super) fn merge(&mut self, theirs: &Self, horizon_ms: u64) -> bool {
        if theirs.0.is_none() || self == theirs {
            return false;
        }
        if self.0.is_none() {
            // Fast path for merging a full list into a delta.
            self.clone_from(theirs);
            self.evict_expired(horizon_ms);
            return self.0.is_some();
        }
        let merged = Self::from_newest_unexpired(self.iter().chain(theirs.iter()), horizon_ms);
        let changed = merged != *self;
        *self = merged;
        changed
    }

    /// Ages count from the deduplication horizon instead of a clock, so that all replicas decide alike.
    pub(super) fn evict_expired(&mut self, horizon_ms: u64) {
        let times = self.0.as_deref().and_then(OpIdSegment::time_range_ms);
        if times.is_some_and(|(oldest_ms, _)| is_expired(oldest_ms, horizon_ms)) {
            *self = Self::from_newest_unexpired(self.iter(), horizon_ms);
        }
    }

    /// Makes a list of the newest `entries` that have not expired.
    fn from_newest_unexpired(entries: impl Iterator<Item = RecentOp>, horizon_ms: u64) -> Self {
        let mut by_op = BTreeMap::new();
        for entry in entries.filter(|entry| !is_expired(entry.at_ms, horizon_ms)) {
            let known = by_op.entry(entry.op).or_insert(entry);
            *known = known.merged_with(entry);
        }
        let mut ops: Vec<_> = by_op.into_values().collect();
        if ops.len() > RETRIED_OPS_MAX {
            ops.sort_unstable_by_key(|entry| Reverse(entry.timestamped_op()));
            ops.truncate(RETRIED_OPS_MAX);
            ops.sort_unstable_by_key(|entry| entry.op);
        }
        Self((!ops.is_empty()).then(|| OpIdSegment::from_sorted_ops(&ops, 0).into()))
    }
}

const fn is_expired(at_ms: u64, horizon_ms: u64) -> bool {
    at_ms.saturating_add(RETRIED_OPS_RETENTION_MS) < horizon_ms
}
