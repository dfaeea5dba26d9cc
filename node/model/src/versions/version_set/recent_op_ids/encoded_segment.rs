//! An immutable set of operation ids that is searched in its encoded form.
//!
//! ```text
//! oldest time u64 | newest time u64 | evicted-up-to time u64
//! for each id: hash | request hash u32 | time after the oldest
//! ```
//!
//! Entries are sorted by hash. All time offsets have the same width: the bytes needed for the largest.

use bytes::{Buf as _, BufMut as _, Bytes};

use crate::versions::{dot::OpHash, last_op_per_writer::TimestampedOp};

const HEADER_BYTES: usize = 24;
const ENTRY_HASHES_BYTES: usize = OpHash::BYTES + 4;

/// An operation whose version was superseded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecentOp {
    /// Hash of the operation's id.
    pub op: OpHash,
    /// 32 bits of the hash of its request; zero if only the id is known.
    pub request_hash: u32,
    /// When the operation, or a write that replaced it, was applied, in Unix milliseconds. The time only
    /// decides when the id is forgotten.
    pub at_ms: u64,
}

impl RecentOp {
    pub(super) const fn timestamped_op(&self) -> TimestampedOp {
        TimestampedOp { at_ms: self.at_ms, op: self.op }
    }

    /// Combines what two replicas remember of one operation.
    pub(super) fn merged_with(self, other: Self) -> Self {
        Self {
            op: self.op,
            request_hash: self.request_hash.max(other.request_hash),
            at_ms: self.at_ms.max(other.at_ms),
        }
    }
}

/// A set of operations. A clone shares the bytes.
#[derive(Clone, Debug, Default, Eq)]
pub(super) struct OpIdSegment {
    bytes: Bytes,
}

impl PartialEq for OpIdSegment {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(&raw const *self.bytes, &raw const *other.bytes) || self.bytes == other.bytes
    }
}

impl OpIdSegment {
    /// Encodes operations that ascend strictly by hash. There must be at least one.
    pub(super) fn from_sorted_ops(ops: &[RecentOp], evicted_ms: u64) -> Self {
        let times = || ops.iter().map(|recent| recent.at_ms);
        let oldest = times().min().unwrap_or(0);
        let newest = times().max().unwrap_or(0);
        let width = timestamp_width_bytes((oldest, newest));
        let mut out = Vec::with_capacity(HEADER_BYTES + ops.len() * (ENTRY_HASHES_BYTES + width));
        out.put_u64_le(oldest);
        out.put_u64_le(newest);
        out.put_u64_le(evicted_ms);
        for recent in ops {
            out.put_slice(&recent.op.to_bytes());
            out.put_u32_le(recent.request_hash);
            out.put_uint_le(recent.at_ms - oldest, width);
        }
        Self { bytes: out.into() }
    }

    /// Validates an encoded segment, and returns `None` if it is malformed. Empty input is an empty segment.
    pub(super) fn decode(bytes: Bytes) -> Option<Self> {
        if bytes.is_empty() {
            return Some(Self::default());
        }
        let segment = Self { bytes };
        segment.time_range_ms().filter(|(oldest, newest)| oldest <= newest)?;
        let is_whole = segment.entries().len().is_multiple_of(segment.entry_size());
        let hashes = segment.entries().chunks_exact(segment.entry_size());
        let is_sorted = hashes.map(entry_op_hash).is_sorted_by(|a, b| a < b);
        (is_whole && is_sorted).then_some(segment)
    }

    pub(super) const fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Replaces the bytes by equal ones in another buffer.
    pub(super) fn replace_backing_buffer(&mut self, bytes: Bytes) {
        debug_assert_eq!(self.bytes, bytes);
        self.bytes = bytes;
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.entries().len() / self.entry_size()
    }

    /// Returns the times of the oldest and of the newest operation.
    pub(super) fn time_range_ms(&self) -> Option<(u64, u64)> {
        let mut header = self.bytes.get(..HEADER_BYTES)?;
        Some((header.get_u64_le(), header.get_u64_le()))
    }

    /// Returns the time up to which operations were evicted, except for the last one of each writer.
    pub(super) fn evicted_up_to_ms(&self) -> Option<u64> {
        let mut field = self.bytes.get(16..HEADER_BYTES)?;
        Some(field.get_u64_le())
    }

    /// Returns the operations, ascending by hash.
    pub(super) fn iter(&self) -> impl Iterator<Item = RecentOp> {
        let entries = self.entries().chunks_exact(self.entry_size());
        entries.map(|entry| self.decode_entry(entry))
    }

    /// Returns the operations whose hash is at least `op`, in ascending order.
    pub(super) fn iter_from_hash(&self, op: OpHash) -> impl Iterator<Item = RecentOp> {
        let entries = self.entries();
        let size = self.entry_size();
        let mut low = 0;
        let mut high = entries.len() / size;
        while low < high {
            let middle = low.midpoint(high);
            if entry_op_hash(&entries[middle * size..]) < op {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        let rest = entries[low * size..].chunks_exact(size);
        rest.map(|entry| self.decode_entry(entry))
    }

    pub(super) fn find(&self, op: OpHash) -> Option<RecentOp> {
        if self.is_empty() {
            return None;
        }
        self.iter_from_hash(op).next().filter(|recent| recent.op == op)
    }

    fn decode_entry(&self, mut entry: &[u8]) -> RecentOp {
        let op = entry_op_hash(entry);
        entry.advance(OpHash::BYTES);
        let request_hash = entry.get_u32_le();
        let after = entry.iter().rfold(0, |after, byte| after << 8 | u64::from(*byte));
        let (oldest, newest) = self.time_range_ms().unwrap_or_default();
        RecentOp { op, request_hash, at_ms: oldest.saturating_add(after).min(newest) }
    }

    fn entries(&self) -> &[u8] {
        self.bytes.get(HEADER_BYTES..).unwrap_or_default()
    }

    fn entry_size(&self) -> usize {
        ENTRY_HASHES_BYTES + self.time_range_ms().map_or(0, timestamp_width_bytes)
    }
}

fn entry_op_hash(entry: &[u8]) -> OpHash {
    OpHash::from_bytes(*entry.first_chunk().expect("an entry begins with its hash"))
}

/// Returns how many bytes each time takes in a segment with these oldest and newest times.
const fn timestamp_width_bytes((oldest, newest): (u64, u64)) -> usize {
    8 - (newest - oldest).leading_zeros() as usize / 8
}
