//! The hashes of a document's fields in a causal context. A put compares them to find what its writer has
//! changed. The record cannot tell that, because it may no longer have the values that were read.

use bytes::{BufMut as _, BytesMut};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::model::versions::codec::{self, Malformed, Reader};

/// A context has at most this many hashes, so that it fits into an HTTP header.
const HASHES_MAX: usize = 128;
/// A group is solved among at most this many fields, so a wrong solution has a chance of 2^-32 at most.
const CANDIDATES_MAX: usize = 32;

/// The hash of a field's path.
#[derive(Clone, Copy, Debug)]
pub(super) struct PathHash(u64);

impl PathHash {
    pub(super) const ROOT: Self = Self(0);

    pub(super) fn child(self, name: &[u8]) -> Self {
        Self(xxh3_64_with_seed(name, self.0))
    }

    fn with_text(self, text: &[u8]) -> u64 {
        xxh3_64_with_seed(text, !self.0)
    }

    fn group(self) -> usize {
        usize::from(self.0.to_le_bytes()[0]) % HASHES_MAX
    }
}

/// One hash for each field of a small document, ascending. A document of 128 fields or more has one hash for
/// each of 128 groups of paths instead.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FieldHashes(Vec<u64>);

impl FieldHashes {
    /// Hashes fields, which are given by path and text.
    pub(super) fn of(fields: &[(PathHash, &[u8])]) -> Self {
        if fields.len() >= HASHES_MAX {
            return Self::grouped(fields);
        }
        let mut hashes: Vec<_> = fields
            .iter()
            .map(|(path, text)| path.with_text(text))
            .collect();
        hashes.sort_unstable();
        Self(hashes)
    }

    fn grouped(fields: &[(PathHash, &[u8])]) -> Self {
        let mut groups = vec![0; HASHES_MAX];
        for (path, text) in fields {
            groups[path.group()] ^= path.with_text(text);
        }
        Self(groups)
    }

    pub(super) const fn is_grouped(&self) -> bool {
        self.0.len() == HASHES_MAX
    }

    /// Returns the hashes of single fields, ascending. They must not be grouped.
    pub(super) fn to_read_fields(&self) -> ReadFields {
        ReadFields(self.0.clone())
    }

    /// Finds the fields that make up these groups, among those of a put and those that the record still has.
    /// Returns `None` if a field that was read is in neither, because both sides have changed it.
    pub(super) fn ungroup(
        &self,
        put: &[(PathHash, &[u8])],
        stored: &[(PathHash, &[u8])],
    ) -> Option<ReadFields> {
        let mut groups = vec![[Vec::new(), Vec::new()]; HASHES_MAX];
        for (side, fields) in [put, stored].into_iter().enumerate() {
            for (path, text) in fields {
                groups[path.group()][side].push(path.with_text(text));
            }
        }
        let mut read = Vec::new();
        for (sides, xor) in groups.iter().zip(&self.0) {
            let is_as_read = |side: &&Vec<u64>| side.iter().fold(0, |all, hash| all ^ hash) == *xor;
            match sides.iter().find(is_as_read) {
                Some(side) => read.extend_from_slice(side),
                None => read.extend(subset_with_xor(sides.concat(), *xor)?),
            }
        }
        read.sort_unstable();
        Some(ReadFields(read))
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
        let hashes = (0..reader.count(8)?).map(|_| reader.array().map(u64::from_le_bytes));
        hashes.collect::<Result<_, _>>().map(Self)
    }
}

/// The hash of each field that the writer of a put has read, ascending.
pub(super) struct ReadFields(Vec<u64>);

impl ReadFields {
    /// True if the field at `path` had this text.
    pub(super) fn contains(&self, path: PathHash, text: &[u8]) -> bool {
        self.0.binary_search(&path.with_text(text)).is_ok()
    }
}

/// Returns those of `hashes` whose XOR is `xor`, by Gaussian elimination over GF(2).
fn subset_with_xor(mut hashes: Vec<u64>, xor: u64) -> Option<Vec<u64>> {
    // A row is a XOR of hashes, and the bit set of their positions.
    let reduce = |row: (u64, u64), by: &(u64, u64)| row.min((row.0 ^ by.0, row.1 ^ by.1));
    hashes.sort_unstable();
    hashes.dedup();
    hashes.truncate(CANDIDATES_MAX);
    let mut basis: Vec<(u64, u64)> = Vec::new();
    for (at, hash) in hashes.iter().enumerate() {
        basis.push(basis.iter().fold((*hash, 1 << at), reduce));
    }
    let (rest, chosen) = basis.iter().fold((xor, 0), reduce);
    let positions = (0..hashes.len()).filter(|at| chosen & (1 << at) != 0);
    (rest == 0).then(|| positions.map(|at| hashes[at]).collect())
}
