//! What a node knows of a key: that it is absent, its record, or that its record is unreadable.
//!
//! A record is decoded once, shared by all users, and kept together with its encoded bytes.

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use bytes::Bytes;
use quorate_model::{
    storage::{
        RecordKey,
        change_log::state_digest,
        expiry_gc_schedule::ScheduledTask,
        format::{self, AcceptorState, Record},
        secondary_index::{ENTRY_OVERHEAD_BYTES, IndexRules},
    },
    versions::VersionSet,
};

/// A hash that is computed on first use. Zero stands for "not yet", so such a hash is computed each time.
#[derive(Debug)]
pub(crate) struct CachedHash(AtomicU64);

impl CachedHash {
    const fn unknown() -> Self {
        Self(AtomicU64::new(0))
    }

    pub(super) fn set(&self, hash: u64) {
        self.0.store(hash, Relaxed);
    }

    pub(super) fn get_or_init(&self, compute: impl FnOnce() -> u64) -> u64 {
        if self.0.load(Relaxed) == 0 {
            self.set(compute());
        }
        self.0.load(Relaxed)
    }
}

/// A record with its encoded bytes.
#[derive(Debug)]
pub struct StoredRecord {
    /// The decoded form of `bytes`.
    pub record: Record,
    /// The record as it is stored and sent to peers.
    pub bytes: Bytes,
    /// The hash that the record contributes to its Merkle leaf. Computed on first use and cached: it is
    /// needed when the record is written, and again when it is replaced.
    pub(crate) merkle_hash: CachedHash,
    /// The hash of `bytes`, cached like `merkle_hash`.
    pub(super) hash: CachedHash,
    /// Cached like `merkle_hash`, in buckets with indexes.
    pub(super) index_entries: OnceLock<CachedIndexEntries>,
}

/// A record's cached secondary index entries, with the rules that they were computed for.
#[derive(Clone, Debug)]
pub(super) struct CachedIndexEntries {
    pub(super) rules: IndexRules,
    pub(super) bytes_per_value: usize,
    /// The entries of each value, in the order of the siblings.
    pub(super) by_value: Vec<Vec<Bytes>>,
}

impl StoredRecord {
    /// Pairs a record with its encoding. The caller must ensure that the two match.
    pub const fn new(record: Record, bytes: Bytes) -> Self {
        Self {
            record,
            bytes,
            merkle_hash: CachedHash::unknown(),
            hash: CachedHash::unknown(),
            index_entries: OnceLock::new(),
        }
    }

    /// Decodes a key's record. `None` if it is corrupt.
    pub(super) fn from_bytes(key: &RecordKey, bytes: Bytes) -> Option<Self> {
        Some(Self::new(format::decode(key, &bytes).ok()?, bytes))
    }

    /// Returns the memory of the record, and of the index entries that it has cached so far.
    pub(super) fn memory_bytes(&self) -> usize {
        let entries = self.index_entries.get().into_iter().flat_map(|all| &all.by_value).flatten();
        self.bytes.len()
            + self.record.version_set.mode_behavior().decoded_memory_bytes()
            + entries.map(|entry| ENTRY_OVERHEAD_BYTES + entry.len()).sum::<usize>()
    }

    /// True if the record was decoded from the same bytes.
    pub fn has_same_encoding(&self, bytes: &[u8]) -> bool {
        // Compare in chunks: `==` on slices calls `memcmp`, which is bytewise in the static binary's libc.
        let (ours, our_rest) = self.bytes.as_chunks::<16>();
        let (theirs, their_rest) = bytes.as_chunks::<16>();
        ours.iter().eq(theirs) && our_rest == their_rest
    }
}

/// The local state of a key.
#[derive(Clone, Debug)]
pub enum LocalRecord {
    /// The store has no record of the key.
    Absent,
    /// The store has a readable record, which may hold only tombstones.
    Present(Arc<StoredRecord>),
    /// The record is corrupt, so the key's state is unknown.
    Unreadable,
}

impl LocalRecord {
    /// Decodes bytes that were read from the store.
    pub fn decode(key: &RecordKey, bytes: &Bytes) -> Self {
        let stored = StoredRecord::from_bytes(key, bytes.clone());
        stored.map_or(Self::Unreadable, |stored| Self::Present(Arc::new(stored)))
    }

    /// Returns the record, if there is a readable one.
    pub const fn stored(&self) -> Option<&Arc<StoredRecord>> {
        match self {
            Self::Present(stored) => Some(stored),
            Self::Absent | Self::Unreadable => None,
        }
    }

    /// Returns the key's versions, if there is a readable record.
    pub fn version_set(&self) -> Option<&VersionSet> {
        self.stored().map(|stored| &stored.record.version_set)
    }

    /// Returns the encoded record, if there is a readable one.
    pub fn encoded_bytes(&self) -> Option<&Bytes> {
        self.stored().map(|stored| &stored.bytes)
    }

    /// True if the record is unreadable or suspect, so that it may lack versions that this node once stored.
    pub fn may_lack_writes(&self) -> bool {
        match self {
            Self::Present(stored) => stored.record.suspect,
            Self::Absent => false,
            Self::Unreadable => true,
        }
    }
}

/// What the derived tables need to know of a record that is overwritten without being read. Such a record has
/// no chunks and no index entries, and lacks a version of the record that replaces it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnreadRecord {
    /// The record's contribution to its Merkle leaf.
    pub merkle_hash: u64,
    /// The record's only row in the schedule of expiry and GC.
    pub cleanup: Option<ScheduledTask>,
}

/// The state of a key that a write replaces.
#[derive(Clone, Debug)]
pub enum PriorState {
    /// The state is in memory.
    Read(LocalRecord),
    /// The key has an intact record, which was not read.
    Unread(UnreadRecord),
}

impl PriorState {
    /// Returns the state, if it is in memory.
    pub const fn if_read(&self) -> Option<&LocalRecord> {
        match self {
            Self::Read(local) => Some(local),
            Self::Unread(_) => None,
        }
    }

    /// True if the state has the [`state_digest`] of the one that replaces it, so that no client sees a
    /// change.
    pub fn has_digest(&self, key: &RecordKey, digest: u64) -> bool {
        self.if_read().is_some_and(|local| state_digest(key, local.version_set()) == digest)
    }

    /// True if the record is corrupt.
    pub const fn is_unreadable(&self) -> bool {
        matches!(self, Self::Read(LocalRecord::Unreadable))
    }
}

/// Encodes a key's versions and version vector (`version_set`) as its record, and returns that as its new
/// state.
pub(crate) fn encode_as_local_record(
    key: &RecordKey,
    version_set: VersionSet,
    suspect: bool,
) -> LocalRecord {
    encode_with_paxos_vote(key, version_set, suspect, None)
}

/// Encodes a key's versions and version vector as its record, like [`encode_as_local_record`], but with this
/// replica's Paxos vote.
pub(crate) fn encode_with_paxos_vote(
    key: &RecordKey,
    version_set: VersionSet,
    suspect: bool,
    vote: Option<AcceptorState>,
) -> LocalRecord {
    let mut record = Record { version_set, suspect, vote };
    let bytes = format::encode_and_share_buffer(key, &mut record);
    LocalRecord::Present(Arc::new(StoredRecord::new(record, bytes)))
}

#[cfg(test)]
mod tests {
    use quorate_model::versions::fixtures;

    use super::*;
    use crate::message::BucketId;

    #[test]
    fn stored_value_shares_memory_with_encoded_record() {
        let key = RecordKey::new(1, BucketId(2), "key".into());
        let version_set =
            fixtures::put(None, &mut fixtures::dot_allocator(1), 1, &[], Some("value"));
        let LocalRecord::Present(stored) = encode_as_local_record(&key, version_set, false) else {
            panic!("expected a present record");
        };
        let (_, sibling) = stored.record.version_set.siblings().next().unwrap();
        let value = sibling.value.as_ref().unwrap();
        assert!(stored.bytes.as_ptr_range().contains(&value.as_ptr()));
    }

    #[test]
    fn has_bytes_compares_length_and_content() {
        let stored =
            StoredRecord::new(Record::from_version_set(VersionSet::new()), vec![0; 40].into());
        for length in 0..60 {
            assert_eq!(stored.has_same_encoding(&vec![0; length]), length == 40);
        }
        for at in 0..40 {
            let mut other = [0; 40];
            other[at] = 1;
            assert!(!stored.has_same_encoding(&other));
        }
    }
}
