//! Computes a record's contribution to its Merkle leaf: a keyed hash of bucket, key, versions and vector.
//!
//! - Ids of superseded operations are left out, since each node forgets them at its own time.
//! - The value of a version that expires is left out too, since each replica removes it at its own
//!   time. The hash of its request represents it.
//! - A record without any history adds nothing, as if it were absent.
//! - An unreadable record adds a hash that no other node can have, so it never looks absent or
//!   equal. A suspect record adds that hash to its own.

use std::fmt;

use bytes::{BufMut as _, Bytes, BytesMut};
use quorate_model::{
    storage::{RecordKey, format, merkle_trie::MerkleDepth},
    versions::{ContextMacKey, HlcTimestamp, VersionSet, codec},
};
use quorate_ring::{MemberId, NodeUuid};
use twox_hash::XxHash3_64;

use super::local_record::{LocalRecord, PriorState, StoredRecord};
use crate::message::RecordHash;

const HASH_SECRET_BYTES: usize = 192;
/// Values longer than this many bytes are hashed separately, not copied into the record's hash input.
const INLINE_VALUE_BYTES_MAX: usize = 512;

/// Hashes records with a secret of the cluster.
pub struct RecordHasher {
    secret: [u8; HASH_SECRET_BYTES],
    me: MemberId,
    scratch: BytesMut,
}

impl fmt::Debug for RecordHasher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RecordHasher").finish_non_exhaustive()
    }
}

impl RecordHasher {
    /// Derives the hash secret from the cluster's key, so that all nodes hash a sound record alike.
    pub fn new(cluster: &ContextMacKey, me: MemberId) -> Self {
        let mut secret = [0; HASH_SECRET_BYTES];
        cluster.derive_secret("leaf hashes", &mut secret);
        Self { secret, me, scratch: BytesMut::new() }
    }

    /// The hash that a key's record adds to its leaf.
    pub fn hash_record(&mut self, key: &RecordKey, local: &LocalRecord) -> u64 {
        match local {
            LocalRecord::Absent => 0,
            LocalRecord::Unreadable => self.hash_corrupt_record(key),
            LocalRecord::Present(stored) => self.hash_stored_record(key, stored),
        }
    }

    /// The hash that a key's record added to its leaf before a write.
    pub fn hash_prior_state(&mut self, key: &RecordKey, prior: &PriorState) -> u64 {
        match prior {
            PriorState::Read(local) => self.hash_record(key, local),
            PriorState::Unread(unread) => unread.merkle_hash,
        }
    }

    pub(super) fn hash_stored_record(&mut self, key: &RecordKey, stored: &StoredRecord) -> u64 {
        stored.merkle_hash.get_or_init(|| {
            let state = self.hash_version_set(key, &stored.record.version_set);
            if stored.record.suspect {
                state.wrapping_add(self.hash_corrupt_record(key))
            } else {
                state
            }
        })
    }

    pub(super) fn hash_encoding(&self, key: &RecordKey, stored: &StoredRecord) -> RecordHash {
        RecordHash(stored.hash.get_or_init(|| self.hash_encoded_bytes(key, &stored.bytes).0))
    }

    /// Returns the hash by which nodes name an encoded record to each other.
    pub fn hash_encoded_bytes(&self, key: &RecordKey, record: &[u8]) -> RecordHash {
        let hash = |bytes| keyed_hash(&self.secret, bytes);
        let parts = [key.bucket.0, hash(&key.key), hash(record)].map(u64::to_le_bytes);
        RecordHash(hash(parts.as_flattened()))
    }

    /// The hash of a key's versions and version vector. Zero if there are none.
    pub fn hash_version_set(&mut self, key: &RecordKey, version_set: &VersionSet) -> u64 {
        if version_set.version_vector().is_empty() {
            return 0;
        }
        self.begin_record_hash(key);
        codec::put_version_vector(&mut self.scratch, version_set.version_vector());
        for (dot, sibling) in version_set.siblings() {
            let never_expires = sibling.expires_at_ms.is_none();
            let value = sibling.value.as_ref().filter(|_| never_expires);
            let out = &mut self.scratch;
            #[expect(clippy::cast_possible_truncation, reason = "both halves are taken")]
            let halves = |number: u128| (number as u64, (number >> u64::BITS) as u64);
            let (uuid, id) = (halves(dot.actor.uuid.get()), halves(sibling.op.id));
            let words = [
                uuid.0,
                uuid.1,
                dot.actor.epoch,
                dot.n,
                sibling.op.principal,
                id.0,
                id.1,
                sibling.request_hash,
                sibling.written_at_ms,
                sibling.expires_at_ms.map_or(0, |at| at.saturating_add(1)),
                version_set.ordering_timestamp().map_or(0, HlcTimestamp::get),
            ];
            out.put_slice(words.map(u64::to_le_bytes).as_flattened());
            if let Some(content_type) = &sibling.content_type {
                out.put_slice(content_type.as_str().as_bytes());
            }
            out.put_u64_le(value.map_or(u64::MAX, |value| value.len() as u64));
            match value {
                Some(value) if value.len() <= INLINE_VALUE_BYTES_MAX => out.put_slice(value),
                Some(value) => out.put_u64_le(keyed_hash(&self.secret, value)),
                None => {}
            }
        }
        self.finish()
    }

    /// Returns the hash of a record's stored bytes. Unlike the record's Merkle hash, it also covers the
    /// ids of recent operations.
    pub fn hash_stored_bytes(&mut self, store_key: &[u8], record: &[u8]) -> u64 {
        self.begin_tagged_hash(0, store_key);
        self.scratch.put_slice(record);
        self.finish()
    }

    /// Like [`hash_stored_bytes`](Self::hash_stored_bytes), but ignores the Paxos vote, in which the replicas
    /// of a strong key differ even if they agree.
    pub fn hash_without_paxos_vote(&mut self, store_key: &Bytes, record: &Bytes) -> u64 {
        let shared = format::strip_paxos_vote(store_key, record);
        self.hash_stored_bytes(store_key, shared.as_ref().unwrap_or(record))
    }

    /// Returns a hash for a corrupt record. It differs on every node, so the record never compares
    /// as equal.
    pub fn hash_corrupt_record(&mut self, key: &RecordKey) -> u64 {
        self.begin_record_hash(key);
        self.finish_with_node_id()
    }

    /// Returns a hash for a leaf whose keys cannot be read. It differs on every node.
    pub fn hash_unreadable_leaf(&mut self, leaf: u32) -> u64 {
        self.begin_tagged_hash(u64::MAX, &leaf.to_le_bytes());
        self.finish_with_node_id()
    }

    /// Returns a check value for stored leaf hashes. It depends on the hash key, the data directory,
    /// its boot counter, and the depth of the trees.
    pub fn stored_tree_check_value(
        &mut self,
        (uuid, boot): (NodeUuid, u64),
        depth: MerkleDepth,
    ) -> u64 {
        self.begin_tagged_hash(boot, &uuid.get().to_le_bytes());
        self.scratch.put_u8(depth.bits());
        self.finish_with_node_id()
    }

    fn begin_record_hash(&mut self, key: &RecordKey) {
        self.scratch.clear();
        key.feed_to_hasher(|part| self.scratch.put_slice(part));
    }

    /// Starts hashing an input that is not a record. `kind` is hashed too, so that different kinds of
    /// input get different hashes.
    fn begin_tagged_hash(&mut self, kind: u64, name: &[u8]) {
        self.scratch.clear();
        self.scratch.put_u64_le(kind);
        self.scratch.put_u64_le(name.len() as u64);
        self.scratch.put_slice(name);
    }

    /// Finishes the hash with this node's id, so that no other node computes the same one.
    fn finish_with_node_id(&mut self) -> u64 {
        self.scratch.put_u64_le(self.me.get());
        self.finish()
    }

    fn finish(&mut self) -> u64 {
        keyed_hash(&self.secret, &self.scratch).max(1)
    }
}

fn keyed_hash(secret: &[u8; HASH_SECRET_BYTES], bytes: &[u8]) -> u64 {
    XxHash3_64::oneshot_with_secret(secret, bytes).expect("the secret is long enough")
}

#[cfg(test)]
mod tests {
    use std::hash::Hasher as _;

    use super::*;

    /// Stored hashes, and those of other nodes, may have been computed by the other library.
    #[test]
    fn both_xxh3_libraries_agree() {
        let secret = RecordHasher::new(&ContextMacKey::new([1; 32]), MemberId::new(1)).secret;
        let input: Vec<u8> = secret.iter().cycle().skip(7).take(5_000).copied().collect();
        for length in 0..input.len() {
            let expected = xxhash_rust::xxh3::xxh3_64_with_secret(&input[..length], &secret);
            assert_eq!(keyed_hash(&secret, &input[..length]), expected, "{length} bytes");
            let expected = xxhash_rust::xxh3::xxh3_64(&input[..length]);
            assert_eq!(XxHash3_64::oneshot(&input[..length]), expected, "{length} bytes");
            let mut stream = XxHash3_64::new();
            input[..length].chunks(700).for_each(|part| stream.write(part));
            assert_eq!(stream.finish(), expected, "{length} bytes in parts");
        }
    }
}
