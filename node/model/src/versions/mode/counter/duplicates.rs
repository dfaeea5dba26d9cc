//! A counter's entries for the increments that retries may have applied twice.
//!
//! An outage can leave thousands of entries, which ordinary increments do not change. They are therefore
//! kept in their encoded form, which successive states share, and are copied, compared and hashed in bulk.
//!
//! ```text
//! count | for each entry, ascending: id | amount | time | dots
//! ```

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use bytes::{BufMut as _, BytesMut};
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64;

use crate::versions::{
    codec::{ACTOR_BYTES, Malformed, Reader, put_actor, put_count, put_signed_varint, put_varint},
    dot::{Dot, OpHash},
};

/// Identifies an increment and all its retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct IncrementIdentity {
    /// The hash of its operation id.
    pub op: OpHash,
    /// The amount added; may be negative.
    pub amount: i64,
}

/// The dots of an increment that retries may have applied more than once. Used to subtract the surplus.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DuplicateIncrementDots {
    /// The newest time among its copies, in Unix milliseconds.
    pub at_ms: u64,
    /// The dots of its copies, strictly ascending.
    pub dots: SmallVec<Dot, 2>,
}

impl DuplicateIncrementDots {
    pub(super) fn merge(&mut self, other: &Self) {
        self.at_ms = self.at_ms.max(other.at_ms);
        self.dots.extend(&other.dots);
        self.dots.sort_unstable();
        self.dots.dedup();
    }
}

pub(super) type DuplicateEntry = (IncrementIdentity, DuplicateIncrementDots);
/// Dots to add to a counter's entries.
pub(super) type NewDuplicates = BTreeMap<IncrementIdentity, DuplicateIncrementDots>;

/// The increments that retries may have applied twice. A clone shares the entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DuplicateIncrements(Arc<EncodedEntries>);

/// All other fields are derived from `bytes`.
#[derive(Debug, Default, Eq)]
struct EncodedEntries {
    bytes: Vec<u8>,
    /// The position of each entry in `bytes`.
    index: Vec<(IncrementIdentity, Range<usize>)>,
    bytes_hash: u64,
    hash_input: Vec<u8>,
    with_surplus: Vec<DuplicateEntry>,
    oldest_ms: Option<u64>,
}

impl PartialEq for EncodedEntries {
    fn eq(&self, other: &Self) -> bool {
        self.bytes == other.bytes
    }
}

impl DuplicateIncrements {
    /// Returns the number of entries.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.index.len()
    }

    /// True if there are no entries.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.index.is_empty()
    }

    /// Returns the encoded entries, without their count.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.0.bytes
    }

    /// Reads and validates `count` entries.
    pub(crate) fn decode(reader: &mut Reader<'_>, count: usize) -> Result<Self, Malformed> {
        let mut start = *reader;
        let mut entries = EncodedEntries::default();
        entries.index.reserve_exact(count);
        entries.hash_input.reserve(count * (OpHash::BYTES + 32));
        let mut offset = 0;
        for _ in 0..count {
            let entry = read_entry(reader)?;
            let end = start.remaining() - reader.remaining();
            entries.index.push((entry.0, offset..end));
            offset = end;
            feed_entry_to_hasher(&entry, |part| entries.hash_input.extend_from_slice(part));
            entries.oldest_ms = Some(entries.oldest_ms.unwrap_or(u64::MAX).min(entry.1.at_ms));
            if entry.1.dots.len() > 1 {
                entries.with_surplus.push(entry);
            }
        }
        entries.bytes = start.read_slice(offset)?.to_vec();
        entries.bytes_hash = xxh3_64(&entries.bytes);
        let is_sorted = entries.index.is_sorted_by(|a, b| a.0 < b.0);
        is_sorted.then(|| Self(entries.into())).ok_or(Malformed)
    }

    pub(super) fn bytes_hash(&self) -> u64 {
        self.0.bytes_hash
    }

    /// Returns what [`feed_entry_to_hasher`] yields for all entries.
    pub(super) fn canonical_bytes_for_hash(&self) -> &[u8] {
        &self.0.hash_input
    }

    /// Returns the entries with several dots. Only these affect the counter's value.
    pub(super) fn entries_applied_repeatedly(&self) -> &[DuplicateEntry] {
        &self.0.with_surplus
    }

    /// Decodes all entries, in ascending order.
    pub(super) fn iter(&self) -> impl Iterator<Item = DuplicateEntry> {
        self.encoded_entries().map(|(_, bytes)| decode_valid_entry(bytes))
    }

    pub(super) fn contains(&self, increment: IncrementIdentity) -> bool {
        self.find_encoded(increment).is_some()
    }

    pub(super) fn find_op(&self, op: OpHash) -> Option<IncrementIdentity> {
        let at = self.0.index.partition_point(|(known, _)| known.op < op);
        Some(self.0.index.get(at)?.0).filter(|known| known.op == op)
    }

    /// Returns the entries that `other` lacks, or has with other contents.
    pub(super) fn difference(&self, other: &Self) -> NewDuplicates {
        if self == other {
            return NewDuplicates::new();
        }
        self.encoded_entries()
            .filter(|(increment, bytes)| other.find_encoded(*increment) != Some(*bytes))
            .map(|(_, bytes)| decode_valid_entry(bytes))
            .collect()
    }

    /// Adds entries, and merges them with existing entries of the same increments.
    pub(super) fn add(&mut self, new: NewDuplicates) {
        if new.is_empty() {
            return;
        }
        let mut out = BytesMut::with_capacity(self.bytes().len() + 64 * new.len());
        let mut count = self.len();
        let mut old = self.encoded_entries().peekable();
        for (increment, mut duplicate) in new {
            while let Some((_, bytes)) = old.next_if(|(known, _)| *known < increment) {
                out.put_slice(bytes);
            }
            match old.next_if(|(known, _)| *known == increment) {
                Some((_, bytes)) => duplicate.merge(&decode_valid_entry(bytes).1),
                None => count += 1,
            }
            put_entry(&mut out, increment, &duplicate);
        }
        old.for_each(|(_, bytes)| out.put_slice(bytes));
        if out != *self.bytes() {
            *self =
                Self::decode(&mut Reader::new(&out), count).expect("the entries were just encoded");
        }
    }

    /// Removes the entries that are no newer than `upto_ms`.
    pub(super) fn remove_entries_up_to_ms(&mut self, upto_ms: u64) {
        if self.0.oldest_ms.is_some_and(|ms| ms <= upto_ms) {
            let kept = self.iter().filter(|(_, entry)| upto_ms < entry.at_ms).collect();
            *self = Self::default();
            self.add(kept);
        }
    }

    fn encoded_entries(&self) -> impl Iterator<Item = (IncrementIdentity, &[u8])> {
        let index = self.0.index.iter();
        index.map(|(increment, range)| (*increment, &self.0.bytes[range.clone()]))
    }

    fn find_encoded(&self, increment: IncrementIdentity) -> Option<&[u8]> {
        let index = &self.0.index;
        let at = index.binary_search_by_key(&increment, |(known, _)| *known);
        Some(&self.0.bytes[index[at.ok()?].1.clone()])
    }
}

/// Yields the bytes by which replicas compare an entry. They must be the same in all releases.
pub(super) fn feed_entry_to_hasher(
    (increment, duplicate): &DuplicateEntry,
    mut feed: impl FnMut(&[u8]),
) {
    feed(&increment.op.to_bytes());
    for dot in &duplicate.dots {
        feed(&dot.actor.uuid.get().to_le_bytes());
        feed(&dot.actor.epoch.to_le_bytes());
        feed(&dot.n.to_le_bytes());
    }
}

impl IncrementIdentity {
    pub(crate) fn encode(self, out: &mut BytesMut) {
        out.put_slice(&self.op.to_bytes());
        put_signed_varint(out, self.amount);
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<Self, Malformed> {
        let op = OpHash::from_bytes(reader.read_array()?);
        let amount = reader.read_signed_varint()?;
        Ok(Self { op, amount })
    }
}

fn put_entry(out: &mut BytesMut, increment: IncrementIdentity, duplicate: &DuplicateIncrementDots) {
    increment.encode(out);
    put_varint(out, duplicate.at_ms);
    put_count(out, duplicate.dots.len());
    for dot in &duplicate.dots {
        put_actor(out, dot.actor);
        put_varint(out, dot.n);
    }
}

fn read_entry(reader: &mut Reader<'_>) -> Result<DuplicateEntry, Malformed> {
    let increment = IncrementIdentity::decode(reader)?;
    let at_ms = reader.read_varint()?;
    let mut dots = SmallVec::<Dot, 2>::new();
    for _ in 0..reader.read_count(ACTOR_BYTES)? {
        let actor = reader.read_actor()?;
        let n = reader.read_varint()?;
        dots.push(Dot { actor, n });
    }
    if dots.is_empty() || !dots.is_sorted_by(|a, b| a < b) {
        return Err(Malformed);
    }
    Ok((increment, DuplicateIncrementDots { at_ms, dots }))
}

fn decode_valid_entry(bytes: &[u8]) -> DuplicateEntry {
    read_entry(&mut Reader::new(bytes)).expect("indexed entries are valid")
}
