//! The format of the cursors that clients get from listings, queries and feeds.
//!
//! A cursor is a position, followed by a checksum of that position and its [`CursorScope`]. So a cursor that
//! is corrupt or belongs to another request is rejected rather than misread. The checksum is not a signature:
//! a client can forge any position, so decoded positions must be validated.

use bytes::{Buf as _, Bytes};
use quorate_wire::{BucketInfo, ErrorBody, ErrorCode, Name, record_name::encode_key_and_sort};
use serde::Serialize;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::storage::{
    BucketId, RecordKey,
    scan::{ScanOrder, StoreRange},
};

const CHECKSUM_BYTES: usize = 8;

/// The requests for which a cursor is valid. The names of the variants go into the checksum.
#[derive(Clone, Copy, Debug, Serialize)]
pub enum CursorScope<'a> {
    /// The listings of one bucket. The position is a token in big-endian order, and then a key.
    Listing {
        /// The ring's seed, which distinguishes the default buckets of two clusters.
        seed: u32,
        /// The bucket.
        bucket: BucketId,
    },
    /// The listings of any bucket, for a caller that has only a token to begin at, such as Redis's `SCAN`.
    AnyListing,
    /// The queries of this range in this order.
    Query(&'a StoreRange, ScanOrder),
    /// The feeds of buckets with this name. A cursor from an earlier bucket or another cluster still decodes,
    /// so that its consumer gets a `resync` error.
    Feed(&'a str),
}

impl CursorScope<'_> {
    /// Returns the cursor of a position.
    #[must_use]
    pub fn encode_cursor(self, position: &[u8]) -> Bytes {
        [position, &self.checksum(position)].concat().into()
    }

    /// Returns the position in a cursor. Fails if the cursor is corrupt or belongs to another scope.
    pub fn decode_cursor(self, cursor: &Bytes) -> Result<Bytes, ErrorBody> {
        let position = unverified_cursor_position(cursor);
        if cursor.ends_with(&self.checksum(&position)) {
            Ok(position)
        } else {
            Err(self.invalid_cursor_error())
        }
    }

    /// Returns the error for a cursor that is invalid in this scope.
    pub fn invalid_cursor_error(self) -> ErrorBody {
        let other = match self {
            Self::Listing { .. } | Self::AnyListing => {
                "belongs to another bucket, an earlier bucket with this name, or another cluster"
            }
            Self::Query(..) => "belongs to another query",
            Self::Feed(_) => "belongs to another bucket",
        };
        let message = format!("the cursor is corrupt or {other}; start again without a cursor");
        ErrorBody::new(ErrorCode::InvalidArgument, message)
    }

    fn checksum(self, position: &[u8]) -> [u8; CHECKSUM_BYTES] {
        let scope = rmp_serde::to_vec(&self).expect("writing to memory cannot fail");
        xxh3_64_with_seed(position, xxh3_64(&scope)).to_le_bytes()
    }
}

/// Returns the position in a trusted cursor, without verifying its checksum.
#[must_use]
pub fn unverified_cursor_position(cursor: &Bytes) -> Bytes {
    cursor.slice(..cursor.len().saturating_sub(CHECKSUM_BYTES))
}

/// Returns the cursor of a listing that has ended at `position`, in a ring with this seed.
#[must_use]
pub fn encode_listing_cursor(seed: u32, position: &RecordKey) -> Bytes {
    let scope = CursorScope::Listing { seed, bucket: position.bucket };
    scope.encode_cursor(&[&position.token.to_be_bytes(), &position.key[..]].concat())
}

/// Returns the position after which a page of a listing begins.
pub fn decode_listing_cursor(
    seed: u32,
    bucket: BucketId,
    cursor: &Bytes,
) -> Result<RecordKey, ErrorBody> {
    if cursor.is_empty() {
        return Ok(RecordKey::new(0, bucket, Bytes::new()));
    }
    let scope = CursorScope::Listing { seed, bucket };
    let mut position =
        scope.decode_cursor(cursor).or_else(|_| CursorScope::AnyListing.decode_cursor(cursor))?;
    let token = position.try_get_u64().map_err(|_| scope.invalid_cursor_error())?;
    Ok(RecordKey::new(token, bucket, position))
}

/// The cursors of one bucket, for a client that lists ranges of it in parallel or knows its keys already.
#[derive(Clone, Copy, Debug)]
pub struct ListingCursors {
    seed: u32,
    bucket: BucketId,
    is_sorted: bool,
}

impl ListingCursors {
    /// `seed` is the ring's. Returns `None` if the settings lack the bucket's id.
    pub fn new(seed: u32, bucket: &BucketInfo) -> Option<Self> {
        Some(Self { seed, bucket: BucketId(bucket.id?), is_sorted: bucket.sorted })
    }

    /// Returns the cursor before the first key of a ring token.
    pub fn before_token(self, token: u64) -> Bytes {
        encode_listing_cursor(self.seed, &RecordKey::new(token, self.bucket, Bytes::new()))
    }

    /// Returns the cursor after a key, whose ring token is `token`.
    pub fn after_key(self, token: u64, Name { key, sort }: &Name) -> Bytes {
        let stored = if self.is_sorted { encode_key_and_sort(key, sort) } else { key.clone() };
        encode_listing_cursor(self.seed, &RecordKey::new(token, self.bucket, stored))
    }

    /// Returns the ring token at which a trusted cursor stands, or zero for an empty cursor.
    pub fn token(cursor: &Bytes) -> u64 {
        unverified_cursor_position(cursor).try_get_u64().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_decodes_only_intact_and_in_own_scope() {
        let listing = |seed, id| CursorScope::Listing { seed, bucket: BucketId(id) };
        let all = StoreRange::default();
        let none = StoreRange::empty();
        let scopes = [
            listing(1, 1),
            listing(1, 2),
            listing(2, 1),
            CursorScope::AnyListing,
            CursorScope::Query(&all, ScanOrder::Ascending),
            CursorScope::Query(&all, ScanOrder::Descending),
            CursorScope::Query(&none, ScanOrder::Ascending),
            CursorScope::Feed("a"),
            CursorScope::Feed("b"),
        ];
        for scope in scopes {
            let cursor = scope.encode_cursor(b"position");
            assert_eq!(scope.decode_cursor(&cursor).unwrap(), "position");
            assert_eq!(scopes.iter().filter(|any| any.decode_cursor(&cursor).is_ok()).count(), 1);
            for at in 0..cursor.len() {
                let mut corrupt = cursor.to_vec();
                corrupt[at] ^= 1;
                assert!(scope.decode_cursor(&corrupt.into()).is_err());
                assert!(scope.decode_cursor(&cursor.slice(..at)).is_err());
            }
        }
    }

    /// The encoding must not change, because consumers keep their cursors across upgrades.
    #[test]
    fn feed_cursor_matches_golden_bytes() {
        assert_eq!(
            CursorScope::Feed("a").encode_cursor(b"p")[..],
            *b"p\xfc\x37\xe4\x53\x47\xbc\xf1\xa4"
        );
    }
}
