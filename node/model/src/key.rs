//! The key of a record, and its encoding in the store.
//!
//! Everything that depends on the parts of a key is in this file: the order of records, their keys in
//! the store, and the bytes that bind a checksum, a context or a hash to one record.

use std::fmt;

use bytes::Bytes;
use quorate_ring::MemberId;
use quorate_wire::record_name;
use serde::{Deserialize, Deserializer, Serialize, de::Error as _};

/// Longer keys from a peer or the disk are rejected as malformed, because a very long one would make the
/// engine panic. Clients cannot reach this limit, and it keeps all store keys within the engine's limit.
const RECORD_KEY_BYTES_MAX: usize = 16 << 10;

/// Identifies a bucket for ever. The name of a dropped bucket may be reused, its id may not.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct BucketId(pub u64);

impl BucketId {
    /// Set in the id of a sorted bucket, so that a record key can be parsed without looking up its bucket.
    pub const SORTED_BUCKET_FLAG: u64 = 1 << 52;

    /// True if the bucket's keys are collections of items.
    #[must_use]
    pub const fn is_sorted_bucket(self) -> bool {
        self.0 & Self::SORTED_BUCKET_FLAG != 0
    }
}

/// Identifies a record throughout the cluster. Record keys sort in the same order as in the store.
///
/// Deserialization rejects unknown fields, because ignoring one could address the wrong record.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RecordKey {
    /// The hash of the bucket's name and the key. It selects the partition.
    #[serde(rename = "t")]
    pub token: u64,
    /// The bucket.
    #[serde(rename = "b")]
    pub bucket: BucketId,
    /// The key that the client chose. In a sorted bucket, the [name](record_name::encode_key_and_sort) of the
    /// item.
    #[serde(rename = "k", deserialize_with = "deserialize_bounded_key")]
    pub key: Bytes,
}

fn deserialize_bounded_key<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
    let key = Bytes::deserialize(deserializer)?;
    if key.len() > RECORD_KEY_BYTES_MAX {
        return Err(D::Error::invalid_length(key.len(), &"the key of a record"));
    }
    Ok(key)
}

impl RecordKey {
    /// Returns the key of a record. `token` must be the ring's hash of the bucket and `key`.
    #[must_use]
    pub const fn new(token: u64, bucket: BucketId, key: Bytes) -> Self {
        Self { token, bucket, key }
    }

    /// Returns a lower bound of all records with this token. No record has this key.
    #[must_use]
    pub const fn token_lower_bound(token: u64) -> Self {
        Self::new(token, BucketId(0), Bytes::new())
    }

    /// Returns the client's key, and the sort key, which is empty unless the bucket is sorted.
    #[must_use]
    pub fn key_and_sort_key(&self) -> (Bytes, Bytes) {
        if self.bucket.is_sorted_bucket() {
            record_name::split_key_and_sort(&self.key)
        } else {
            (self.key.clone(), Bytes::new())
        }
    }

    /// Returns the record's key in the `Objects` table. It begins with the token, so that a partition
    /// is one range.
    #[must_use]
    pub fn store_key(&self) -> Bytes {
        self.prefixed_store_key(&[])
    }

    /// Returns the key in the `Hints` table of this record's hint for `owner`. All hints for one owner
    /// are adjacent, ordered by token.
    #[must_use]
    pub fn hint_store_key(&self, owner: MemberId) -> Bytes {
        self.prefixed_store_key(&owner.get().to_be_bytes())
    }

    #[inline]
    fn prefixed_store_key(&self, prefix: &[u8]) -> Bytes {
        let mut out = Vec::with_capacity(prefix.len() + 16 + self.key.len());
        out.extend_from_slice(prefix);
        out.extend_from_slice(&self.token.to_be_bytes());
        out.extend_from_slice(&self.bucket.0.to_be_bytes());
        out.extend_from_slice(&self.key);
        out.into()
    }

    /// Reverses [`store_key`](Self::store_key). Returns `None` if `store_key` is too short or too long.
    #[must_use]
    pub fn parse_store_key(store_key: &Bytes) -> Option<Self> {
        let (token, rest) = store_key.split_first_chunk()?;
        let (bucket, key) = rest.split_first_chunk()?;
        if key.len() > RECORD_KEY_BYTES_MAX {
            return None;
        }
        let bucket = BucketId(u64::from_be_bytes(*bucket));
        Some(Self::new(u64::from_be_bytes(*token), bucket, store_key.slice_ref(key)))
    }

    /// Reverses [`hint_store_key`](Self::hint_store_key), and also returns the hint's owner.
    #[must_use]
    pub fn parse_hint_store_key(store_key: &Bytes) -> Option<(MemberId, Self)> {
        let (owner, rest) = store_key.split_first_chunk()?;
        let key = Self::parse_store_key(&store_key.slice_ref(rest))?;
        Some((MemberId::new(u64::from_be_bytes(*owner)), key))
    }

    /// Copies the key bytes, so that the result does not pin a larger buffer such as a scan result.
    #[must_use]
    pub fn deep_copy(&self) -> Self {
        Self::new(self.token, self.bucket, Bytes::copy_from_slice(&self.key))
    }

    /// Passes the bucket id and key to `feed`, to bind a checksum or hash to this record. The token is
    /// left out, because it follows from the other parts.
    pub fn feed_to_hasher(&self, mut feed: impl FnMut(&[u8])) {
        let mut head = [0; 16];
        head[..8].copy_from_slice(&self.bucket.0.to_le_bytes());
        head[8..].copy_from_slice(&(self.key.len() as u64).to_le_bytes());
        feed(&head);
        feed(&self.key);
    }
}

/// Formats the key for error messages, where it follows the word "key".
impl fmt::Display for RecordKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let show = |bytes: &[u8]| match std::str::from_utf8(bytes) {
            Ok(text) if text.len() <= 64 => format!("{text:?}"),
            Ok(_) | Err(_) => format!("of {} bytes", bytes.len()),
        };
        let (key, sort) = self.key_and_sort_key();
        f.write_str(&show(&key))?;
        if !sort.is_empty() {
            write!(f, " with sort key {}", show(&sort))?;
        }
        Ok(())
    }
}

/// Returns the lowest store key above `key`.
#[must_use]
pub fn store_key_successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// Returns the lowest store key above all keys that begin with `prefix`. If there is none, returns the empty
/// key, which stands for the end of the table.
#[must_use]
pub fn prefix_upper_bound(prefix: &[u8]) -> Bytes {
    let Some(last) = prefix.iter().rposition(|byte| *byte != u8::MAX) else {
        return Bytes::new();
    };
    [&prefix[..last], &[prefix[last] + 1]].concat().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn store_keys_sort_by_token_and_round_trip() {
        let low = RecordKey::new(1, BucketId(u64::MAX), "z".into());
        let high = RecordKey::token_lower_bound(2);
        assert!(low < high && low.store_key() < high.store_key());
        assert_eq!(RecordKey::parse_store_key(&low.store_key().slice(..15)), None);
        for key in [low, high] {
            assert_eq!(RecordKey::parse_store_key(&key.store_key()), Some(key.clone()));
            let owner = MemberId::new(7);
            assert_eq!(
                RecordKey::parse_hint_store_key(&key.hint_store_key(owner)),
                Some((owner, key))
            );
        }
    }

    #[test]
    fn oversized_record_key_fails_to_decode() {
        let longest_item = record_name::encode_key_and_sort(
            &[0; record_name::KEY_BYTES_MAX],
            &[0; record_name::SORT_KEY_BYTES_MAX],
        );
        for (key, is_valid) in [(longest_item, true), (vec![0; 1 << 16].into(), false)] {
            let key = RecordKey::new(1, BucketId(1), key);
            let sent = rmp_serde::to_vec_named(&key).unwrap();
            assert_eq!(rmp_serde::from_slice::<RecordKey>(&sent).is_ok(), is_valid);
            assert_eq!(RecordKey::parse_store_key(&key.store_key()).is_some(), is_valid);
        }
    }

    #[test]
    fn hint_store_key_matches_golden_bytes() {
        let key = RecordKey::new(2, BucketId(3), "milk".into());
        let golden = b"\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x03milk";
        assert_eq!(key.hint_store_key(MemberId::new(1))[..], *golden);
    }
}
