//! Chooses workload keys that share prefixes in the store or leaves in the Merkle tree.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_model::storage::merkle_trie::MerkleDepth;
use quorate_ring::Token;
use quorate_wire::record_name;

use crate::world::key_owners::TOKEN_SEED;

/// Moves the keys that share a leaf of the Merkle tree with another key to the front of `keys`.
pub(super) fn shared_leaves_first(keys: &mut [Bytes], bucket: &str) {
    let leaf =
        |key: &Bytes| MerkleDepth::MIN.leaf_of_token(Token::for_key(TOKEN_SEED, bucket, key).get());
    let mut count: BTreeMap<u32, u32> = BTreeMap::new();
    for key in &*keys {
        *count.entry(leaf(key)).or_default() += 1;
    }
    keys.sort_by_cached_key(|key| {
        let leaf = leaf(key);
        let is_alone = count[&leaf] == 1;
        (is_alone, if is_alone { 0 } else { leaf })
    });
}

/// Returns the encoded key and sort key of an item. Sort keys enumerate the strings over 0x00, `c` and 0xff,
/// so many are prefixes of others. The same holds for the keys.
pub(super) fn item_name(number: usize, collections: usize) -> Bytes {
    let mut rest = number / collections;
    let mut sort = Vec::new();
    while rest > 0 {
        sort.push([0, b'c', u8::MAX][(rest - 1) % 3]);
        rest = (rest - 1) / 3;
    }
    record_name::encode_key_and_sort("c".repeat(1 + number % collections).as_bytes(), &sort)
}
