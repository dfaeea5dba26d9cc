//! The hashes of a document's fields in a causal context. A write uses them to find what its client has
//! seen and changed, because the record may no longer contain the values that the client read.

use bytes::{BufMut as _, BytesMut};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::versions::codec::{self, Malformed, Reader};

/// A context has at most this many hashes, so that it fits into an HTTP header.
const HASHES_MAX: usize = 128;
/// Maximum fields considered when decoding a group's XOR hash. Limits the chance of a false match to 2^-32.
const XOR_SEARCH_FIELDS_MAX: usize = 32;

/// The hash of a field's path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PathHash(u64);

impl PathHash {
    pub(super) const ROOT: Self = Self(0);

    pub(super) fn child_path_hash(self, name: &[u8]) -> Self {
        Self(xxh3_64_with_seed(name, self.0))
    }

    fn hash_with_value(self, text: &[u8]) -> u64 {
        xxh3_64_with_seed(text, !self.0)
    }

    fn xor_group_index(self) -> usize {
        usize::from(self.0.to_le_bytes()[0]) % HASHES_MAX
    }
}

/// The hashes of the fields that a client has read: one per field, sorted. With 128 fields or more, the
/// fields are divided by path into 128 groups, and each group is represented by the XOR of its hashes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FieldHashes(Vec<u64>);

impl FieldHashes {
    /// Hashes fields, which are given by path and text.
    pub(super) fn from_fields(fields: &[(PathHash, &[u8])]) -> Self {
        if fields.len() >= HASHES_MAX {
            return Self::xor_into_groups(fields);
        }
        Self(FieldsReadByClient::from_fields(fields).0)
    }

    fn xor_into_groups(fields: &[(PathHash, &[u8])]) -> Self {
        let mut groups = vec![0; HASHES_MAX];
        for (path, text) in fields {
            groups[path.xor_group_index()] ^= path.hash_with_value(text);
        }
        Self(groups)
    }

    pub(super) const fn is_xor_compressed(&self) -> bool {
        self.0.len() == HASHES_MAX
    }

    /// Returns the per-field hashes. Only valid if [`is_xor_compressed`](Self::is_xor_compressed) is false.
    pub(super) fn to_fields_read_by_client(&self) -> FieldsReadByClient {
        FieldsReadByClient(self.0.clone())
    }

    /// Returns the hash of each field that was read, and whether all are among the `put` and `stored`
    /// fields. They are not if both have changed a field. The stored fields of its XOR group then count as
    /// read only if `trusts_stored`.
    pub(super) fn recover_field_hashes(
        &self,
        put: &[(PathHash, &[u8])],
        stored: &[(PathHash, &[u8])],
        trusts_stored: bool,
    ) -> (FieldsReadByClient, bool) {
        if !self.is_xor_compressed() {
            let known = FieldsReadByClient::from_fields(&[put, stored].concat());
            let is_complete = self.0.iter().all(|hash| known.0.binary_search(hash).is_ok());
            return (self.to_fields_read_by_client(), is_complete);
        }
        let mut groups = vec![[Vec::new(), Vec::new()]; HASHES_MAX];
        for (side, fields) in [put, stored].into_iter().enumerate() {
            for (path, text) in fields {
                groups[path.xor_group_index()][side].push(path.hash_with_value(text));
            }
        }
        let (mut read, mut is_complete) = (Vec::new(), true);
        for (sides, xor) in groups.iter().zip(&self.0) {
            let is_as_read = |side: &&Vec<u64>| side.iter().fold(0, |all, hash| all ^ hash) == *xor;
            let found = sides.iter().find(is_as_read).cloned();
            let found = found.or_else(|| find_subset_xoring_to(sides.concat(), *xor));
            is_complete &= found.is_some();
            read.extend(
                found.as_ref().or_else(|| trusts_stored.then_some(&sides[1])).into_iter().flatten(),
            );
        }
        read.sort_unstable();
        (FieldsReadByClient(read), is_complete)
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn encode_into(&self, out: &mut BytesMut) {
        codec::put_count(out, self.0.len());
        for hash in &self.0 {
            out.put_u64_le(*hash);
        }
    }

    pub(crate) fn decode_from(reader: &mut Reader<'_>) -> Result<Self, Malformed> {
        let hashes =
            (0..reader.read_count(8)?).map(|_| reader.read_array().map(u64::from_le_bytes));
        hashes.collect::<Result<_, _>>().map(Self)
    }
}

/// The hash of each field that a writer has read, ascending.
pub(super) struct FieldsReadByClient(Vec<u64>);

impl FieldsReadByClient {
    pub(super) fn from_fields(fields: &[(PathHash, &[u8])]) -> Self {
        let mut hashes: Vec<_> =
            fields.iter().map(|(path, text)| path.hash_with_value(text)).collect();
        hashes.sort_unstable();
        Self(hashes)
    }

    /// True if the field at `path` had this text.
    pub(super) fn contains(&self, path: PathHash, text: &[u8]) -> bool {
        self.0.binary_search(&path.hash_with_value(text)).is_ok()
    }
}

/// Returns a subset of `hashes` whose XOR is `xor`, found by Gaussian elimination over GF(2).
fn find_subset_xoring_to(mut hashes: Vec<u64>, xor: u64) -> Option<Vec<u64>> {
    // A row is a XOR of hashes, and the bit set of their positions.
    let reduce = |row: (u64, u64), by: &(u64, u64)| row.min((row.0 ^ by.0, row.1 ^ by.1));
    hashes.sort_unstable();
    hashes.dedup();
    hashes.truncate(XOR_SEARCH_FIELDS_MAX);
    let mut basis: Vec<(u64, u64)> = Vec::new();
    for (at, hash) in hashes.iter().enumerate() {
        basis.push(basis.iter().fold((*hash, 1 << at), reduce));
    }
    let (rest, chosen) = basis.iter().fold((xor, 0), reduce);
    let positions = (0..hashes.len()).filter(|at| chosen & (1 << at) != 0);
    (rest == 0).then(|| positions.map(|at| hashes[at]).collect())
}
