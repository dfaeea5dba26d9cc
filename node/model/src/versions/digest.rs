//! Hashes the part of a key's state that must be equal at all owners: its versions and its version vector.
//!
//! Recent operation ids are excluded, because replicas forget them at different times. For each version, the
//! hash covers its dot and whether it still has a value, since replicas also remove expired values at
//! different times. That suffices: a dot identifies one version, and a TTL renewal raises the version vector.

use std::borrow::Borrow;

use bytes::{BufMut as _, BytesMut};
use quorate_wire::Version;
use xxhash_rust::xxh3::{xxh3_64_with_seed, xxh3_128};

use super::{codec, version_set::VersionSet};

/// Hashes versions and version vector. Equal states have equal digests.
pub fn digest(version_set: &VersionSet) -> u128 {
    let mut out = BytesMut::with_capacity(256);
    codec::put_version_vector(&mut out, version_set.version_vector());
    for (dot, sibling) in version_set.siblings() {
        out.put_u128_le(dot.actor.uuid.get());
        out.put_u64_le(dot.actor.epoch);
        out.put_u64_le(dot.n);
        out.put_u8(u8::from(sibling.value.is_some()));
    }
    xxh3_128(&out)
}

/// Returns a key's digest for a key listing: a hash of the dots and expiries of its values, in any order.
/// A client can compute the same digest from the response to a read.
pub fn key_listing_digest(values: impl IntoIterator<Item: Borrow<Version>>) -> u64 {
    values.into_iter().fold(0, |hash, value| {
        let Version { dot, expires_at_ms, .. } = value.borrow();
        hash.wrapping_add(xxh3_64_with_seed(dot.as_bytes(), expires_at_ms.unwrap_or(0)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::versions::fixtures::{dot_allocator, put};

    #[test]
    fn digest_changes_when_tombstone_is_added() {
        let mut dot_allocator = dot_allocator(1);
        let one = put(None, &mut dot_allocator, 1, &[], Some("milk"));
        let two = put(Some(&one), &mut dot_allocator, 2, &[], None);
        assert_ne!(digest(&one), digest(&two));
        assert_eq!(digest(&one), digest(&one.clone()));
    }
}
