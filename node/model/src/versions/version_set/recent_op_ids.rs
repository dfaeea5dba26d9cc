//! Remembers the ids of operations whose versions were superseded, so that a retry is not applied twice.
//!
//! The list is limited by count and by age. Beyond that, only each writer's last id is kept (see
//! `last_op_per_writer`). Forgetting an id can let a duplicate through, but cannot lose a version.
//! Writes that are likely to have a duplicate are also kept in a second list (see `retried_ops`).
//!
//! To keep writes cheap however long the list is, it has two parts: a short mutable *tail*, and an immutable
//! *segment* that successive states share. Periodically the tail is *flushed* into a new segment, and only
//! then are ids evicted.

mod encoded_segment;
mod retried_ops;

use std::{iter, mem};

use bytes::Bytes;

use self::encoded_segment::OpIdSegment;
pub(crate) use self::retried_ops::RetriedOps;
pub use self::{encoded_segment::RecentOp, retried_ops::RETRIED_OPS_MAX};
use crate::versions::{
    dot::OpHash,
    last_op_per_writer::{self, TimestampedOp},
};

/// A key keeps at least this many ids of superseded operations, the newest ones, until they are older
/// than [`OP_ID_RETENTION_MS`].
pub const RETAINED_OP_IDS_MIN: usize = 64;

/// A flush keeps at most this many ids of superseded operations, besides the writer table.
pub const RETAINED_OP_IDS_MAX: usize = 1_024;

/// A key keeps more than [`RETAINED_OP_IDS_MIN`] operation ids only if they are at most this many
/// milliseconds older than the newest. A request that the client has retried at another node may still be in
/// transit for that long.
pub const IDS_ABOVE_MIN_RETENTION_MS: u64 = 10_000;

/// How long a key keeps the id of a superseded write, in milliseconds. A later retry may create a duplicate.
pub const OP_ID_RETENTION_MS: u64 = 15 * 60 * 1_000;

/// The number of ids at which the first immutable segment is created.
const OPS_FOR_FIRST_SEGMENT: usize = 32;

/// Up to this many ids, inserting each into the tail is cheaper than sorting it.
const SINGLE_INSERTS_MAX: usize = 8;

/// How long expired ids may stay in a segment, so that it is not rebuilt each time one expires.
const SEGMENT_EVICTION_GRACE_MS: u64 = 60 * 1_000;

/// The superseded operations that a key remembers. Two lists are equal if they have the same ids, however
/// these are divided between segment and tail.
#[derive(Clone, Debug, Default, Eq)]
pub struct RecentOps {
    segment: OpIdSegment,
    /// The ids since the last flush, strictly ascending by hash. An entry overrides that of the segment.
    tail: Vec<RecentOp>,
    /// The ids of operations sent up to this time, in Unix milliseconds, may have been dropped.
    pub(crate) dedup_horizon_ms: u64,
    /// A separate list, which the lookups of this type ignore, because it also has live operations.
    pub(crate) retried: RetriedOps,
}

impl PartialEq for RecentOps {
    fn eq(&self, other: &Self) -> bool {
        let is_same = self.tail == other.tail && self.segment == other.segment;
        self.dedup_horizon_ms == other.dedup_horizon_ms
            && self.retried == other.retried
            && (is_same || self.iter().eq(other.iter()))
    }
}

impl RecentOps {
    /// Makes a list from an encoded segment, which may be empty, and a tail. `None` if either is malformed.
    pub(crate) fn from_parts(
        segment: Bytes,
        tail: Vec<RecentOp>,
        dedup_horizon_ms: u64,
    ) -> Option<Self> {
        let segment = OpIdSegment::decode(segment)?;
        tail.is_sorted_by(|a, b| a.op < b.op).then_some(Self {
            segment,
            tail,
            dedup_horizon_ms,
            retried: RetriedOps::default(),
        })
    }

    /// Returns an empty list with the same deduplication horizon.
    pub(crate) fn empty_with_same_dedup_horizon(&self) -> Self {
        Self { dedup_horizon_ms: self.dedup_horizon_ms, ..Self::default() }
    }

    /// Returns the encoded segment, which is empty if there is none, and the tail.
    pub(crate) fn segment_and_tail(&self) -> (&Bytes, &[RecentOp]) {
        (self.segment.bytes(), &self.tail)
    }

    /// Replaces the segment by equal bytes in another buffer.
    pub(crate) fn replace_segment_buffer(&mut self, bytes: Bytes) {
        self.segment.replace_backing_buffer(bytes);
    }

    /// Returns an upper bound of the number of ids.
    pub(crate) fn len(&self) -> usize {
        self.segment.len() + self.tail.len()
    }

    /// True if the list has no id.
    pub(crate) const fn is_empty(&self) -> bool {
        self.segment.is_empty() && self.tail.is_empty()
    }

    /// Returns all operations, ascending by hash.
    pub(crate) fn iter(&self) -> impl Iterator<Item = RecentOp> {
        let mut segment = self.segment.iter().peekable();
        let mut tail = self.tail.iter().peekable();
        iter::from_fn(move || {
            let next = tail.peek().map(|entry| entry.op);
            segment.next_if(|entry| Some(entry.op) == next);
            segment
                .next_if(|entry| next.is_none_or(|next| entry.op < next))
                .or_else(|| tail.next().copied())
        })
    }

    pub(crate) fn find(&self, op: OpHash) -> Option<RecentOp> {
        match self.tail.binary_search_by(|entry| entry.op.cmp(&op)) {
            Ok(index) => Some(self.tail[index]),
            Err(_) => self.segment.find(op),
        }
    }

    pub(crate) fn contains(&self, op: OpHash) -> bool {
        self.find(op).is_some()
    }

    /// True if `target`, which is not in the list, may have been evicted from it.
    pub(crate) fn may_have_evicted(&self, target: TimestampedOp) -> bool {
        let in_segment = self.segment.iter_from_hash(target.op);
        let later = in_segment.take_while(|entry| entry.op.is_later_op_of_same_writer(target.op));
        let in_tail = &self.tail[self.tail.partition_point(|entry| entry.op <= target.op)..];
        let in_tail = in_tail.iter().take_while(|entry| entry.op.writer() == target.op.writer());
        let mut entry = later.chain(in_tail.copied());
        target.at_ms <= self.dedup_horizon_ms
            || entry.any(|entry| entry.timestamped_op().displaces_earlier_op(target))
    }

    /// Removes an operation because it has a live version. Returns true if it was listed.
    pub(crate) fn remove(&mut self, op: OpHash) -> bool {
        let is_listed = self.contains(op);
        if self.segment.find(op).is_some() {
            self.move_segment_into_tail();
        }
        self.tail.retain(|entry| entry.op != op);
        is_listed
    }

    /// Returns the time under which to remember the ids that a write of `issued_ms` replaces.
    ///
    /// `now_ms` is zero on a node that does not know the cluster's time. Its clock may be far behind, and
    /// the next flush would then forget the newest ids first.
    pub(crate) fn timestamp_for_superseded_ops(&self, issued_ms: u64, now_ms: u64) -> u64 {
        if now_ms != 0 {
            return issued_ms;
        }
        let in_segment = self.segment.time_range_ms().map(|(_, newest)| newest);
        let times = self.tail.iter().map(|entry| entry.at_ms);
        times.chain(in_segment).fold(issued_ms, u64::max)
    }

    /// Forgets the ids that are more than [`OP_ID_RETENTION_MS`] older than `now_ms`.
    pub(crate) fn evict_expired(&mut self, now_ms: u64) {
        let since = now_ms.saturating_sub(OP_ID_RETENTION_MS);
        let times = self.segment.time_range_ms();
        if times.is_some_and(|(oldest, _)| oldest.saturating_add(SEGMENT_EVICTION_GRACE_MS) < since)
        {
            self.move_segment_into_tail();
        }
        let forgotten = self.tail.extract_if(.., |entry| entry.at_ms < since);
        self.dedup_horizon_ms =
            forgotten.fold(self.dedup_horizon_ms, |at, entry| at.max(entry.at_ms));
    }

    /// Adds the ids that another replica remembers. Returns true if the list changed.
    pub(crate) fn merge(&mut self, theirs: &Self) -> bool {
        let horizon_ms = self.dedup_horizon_ms.max(theirs.dedup_horizon_ms);
        let mut changed = self.retried.merge(&theirs.retried, horizon_ms);
        if self.segment.is_empty() && !theirs.segment.is_empty() {
            // Fast path for merging a full list into a delta: share the segment instead of copying its ids.
            let ours = mem::replace(&mut self.tail, theirs.tail.clone());
            self.segment = theirs.segment.clone();
            self.insert_all(ours);
            return true;
        }
        let segment = (self.segment != theirs.segment).then(|| theirs.segment.iter());
        for entry in segment.into_iter().flatten() {
            changed |= !self.is_past_retention(entry) && self.insert(entry);
        }
        // The tails are mostly equal, so walk through both instead of searching for each id.
        let mut at = 0;
        for entry in &theirs.tail {
            at += self.tail[at..].iter().take_while(|ours| ours.op < entry.op).count();
            if self.tail.get(at) != Some(entry) {
                changed |= !self.is_past_retention(*entry) && self.insert(*entry);
            }
        }
        changed
    }

    /// Adds one id. Returns true if the list changed.
    pub(crate) fn insert(&mut self, entry: RecentOp) -> bool {
        match self.tail.binary_search_by(|existing| existing.op.cmp(&entry.op)) {
            Ok(index) => {
                let existing = &mut self.tail[index];
                let merged = existing.merged_with(entry);
                mem::replace(existing, merged) != merged
            }
            Err(index) => {
                let in_segment = self.segment.find(entry.op);
                let merged = in_segment.map_or(entry, |existing| existing.merged_with(entry));
                let is_new = in_segment != Some(merged);
                if is_new {
                    self.tail.insert(index, merged);
                }
                is_new
            }
        }
    }

    /// Like [`insert`](Self::insert) for each of `entries`, but moves the ids of the tail only a few times.
    pub(crate) fn insert_all(&mut self, entries: impl IntoIterator<Item = RecentOp>) -> bool {
        let mut entries = entries.into_iter().fuse();
        let mut changed = false;
        for entry in entries.by_ref().take(SINGLE_INSERTS_MAX) {
            changed |= self.insert(entry);
        }
        let merged = |entry: RecentOp| {
            let known = self.find(entry.op);
            Some(known.map_or(entry, |known| known.merged_with(entry)))
                .filter(|merged| known != Some(*merged))
        };
        let mut rest: Vec<_> = entries.filter_map(merged).collect();
        if !rest.is_empty() {
            self.tail.append(&mut rest);
            self.tail.sort_by_key(|entry| entry.op);
            self.tail.dedup_by(|later, kept| {
                let is_same = later.op == kept.op;
                if is_same {
                    *kept = kept.merged_with(*later);
                }
                is_same
            });
            changed = true;
        }
        changed
    }

    /// Flushes the tail into a new segment if that is due. A flush forgets the oldest ids beyond the limits,
    /// and records the time up to which ids were forgotten.
    ///
    /// Ids from around `now_ms` are kept even if the list has later times, which result from a wrong or
    /// corrected clock. A coordinator passes the retry watermark, so that no later id ages out.
    pub(crate) fn flush_tail_and_evict_if_due(&mut self, now_ms: u64) {
        self.retried.evict_expired(self.dedup_horizon_ms);
        if !self.is_tail_flush_due() {
            return;
        }
        let mut ops: Vec<_> = self.iter().collect();
        let newest = ops.iter().map(|entry| entry.at_ms).max().unwrap_or(0);
        let since = newest.saturating_sub(IDS_ABOVE_MIN_RETENTION_MS);
        let young = ops.iter().filter(|entry| since <= entry.at_ms).count();
        let excess =
            ops.len().saturating_sub(young.clamp(RETAINED_OP_IDS_MIN, RETAINED_OP_IDS_MAX));
        let mut evicted_ms = 0;
        if excess > 0 {
            let mut ages: Vec<_> = ops.iter().map(RecentOp::timestamped_op).collect();
            let last_unlisted = *ages.select_nth_unstable(excess - 1).1;
            evicted_ms = last_unlisted.at_ms;
            let listed_since_ms = ages[excess..].iter().min().map_or(0, |first| first.at_ms);
            let unlisted = ops.extract_if(.., |entry| entry.timestamped_op() <= last_unlisted);
            let horizon_ms = &mut self.dedup_horizon_ms;
            let table = last_op_per_writer::retain_last_op_per_writer(
                unlisted.collect(),
                RecentOp::timestamped_op,
                listed_since_ms.min(now_ms),
                horizon_ms,
            );
            ops.extend(table);
            ops.sort_by_key(|entry| entry.op);
        }
        self.segment = OpIdSegment::from_sorted_ops(&ops, evicted_ms);
        self.tail = Vec::new();
    }

    /// True if the tail should be flushed into a new segment. The ids' hashes trigger this, so replicas with
    /// different histories flush at the same write, and end up with identical segments.
    fn is_tail_flush_due(&self) -> bool {
        if self.segment.is_empty() {
            return self.tail.len() >= OPS_FOR_FIRST_SEGMENT;
        }
        // Each write stores the tail and each flush the segment, so sqrt(len) minimizes the bytes written.
        let interval = self.segment.len().isqrt().next_power_of_two();
        let ends_tail = |entry: &RecentOp| entry.op.is_sampled_one_in(interval);
        self.tail.len() >= 4 * interval || self.tail.iter().any(ends_tail)
    }

    /// Moves the ids of the segment into the tail.
    fn move_segment_into_tail(&mut self) {
        self.tail = self.iter().collect();
        self.segment = OpIdSegment::default();
    }

    /// True if this list may have dropped `entry`, and the next flush would drop it again.
    fn is_past_retention(&self, entry: RecentOp) -> bool {
        let evicted_ms = self.segment.evicted_up_to_ms();
        evicted_ms.is_some_and(|ms| entry.at_ms <= ms)
            && self.may_have_evicted(entry.timestamped_op())
    }
}
