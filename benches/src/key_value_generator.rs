//! Keys and values of the load generator. A value starts with the index of its record and a
//! sequence number, so that a read can be checked.
//!
//! The high bits of a sequence number are the second in which the run began, so values of earlier
//! runs have lower numbers.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::{BufMut as _, Bytes, BytesMut};
use rand::{RngExt as _, SeedableRng as _};
use rand_pcg::Pcg64Mcg;

/// Size of a value's header: the record index and the sequence number.
pub(crate) const VALUE_BYTES_MIN: usize = 16;
/// The number of low bits in a value's sequence number that count one run's writes to the record.
const SEQUENCE_BITS: u32 = 24;

/// Builds a value of `size` bytes for a record and a sequence number.
///
/// Each run of 32 random bytes occurs twice, so values compress about twofold, as typical JSON does.
/// Different values share no runs, so the ratio hardly depends on the algorithm or the block size.
pub(crate) fn generate(record: usize, number: u64, size: usize) -> Bytes {
    let mut bytes = BytesMut::with_capacity(size);
    bytes.put_u64_le(record as u64);
    bytes.put_u64_le(number);
    let record_seed: u64 = Pcg64Mcg::seed_from_u64(record as u64).random();
    let mut rng = Pcg64Mcg::seed_from_u64(record_seed ^ number);
    while bytes.len() < size {
        let words: [u64; 4] = std::array::from_fn(|_| rng.random());
        for word in words.iter().chain(&words) {
            let length = (size - bytes.len()).min(8);
            bytes.put_slice(&word.to_le_bytes()[..length]);
        }
    }
    bytes.freeze()
}

/// Returns the sequence number of a value; `None` if the value does not belong to `record`.
pub(crate) fn sequence_number(record: usize, value: &[u8]) -> Option<u64> {
    let (stored_record, rest) = value.split_first_chunk()?;
    let (number, _) = rest.split_first_chunk()?;
    (u64::from_le_bytes(*stored_record) == record as u64).then_some(u64::from_le_bytes(*number))
}

/// Returns a patch that sets one field to `value`, in base64, and `others` more fields to small numbers.
pub(crate) fn to_patch(value: &[u8], others: usize) -> String {
    let mut fields = vec![format!(r#""value":"{}""#, STANDARD.encode(value))];
    fields.extend((0..others).map(|at| format!(r#""field{at}":{at}"#)));
    format!("{{{}}}", fields.join(","))
}

/// Returns the value that [`to_patch`] has set in a document.
pub(crate) fn from_document(document: &[u8]) -> Option<Bytes> {
    let document: serde_json::Value = serde_json::from_slice(document).ok()?;
    STANDARD.decode(document["value"].as_str()?).ok().map(Bytes::from)
}

/// Maps record indexes to keys. Initial records have the same keys in every run; inserted ones do not.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeyNames {
    records: usize,
    started: u64,
}

impl KeyNames {
    /// Creates the mapping. `started` is the Unix second in which the run began.
    pub(crate) fn new(records: usize, started: u64) -> Self {
        Self { records, started }
    }

    /// Returns the first sequence number of this run; lower ones belong to earlier runs.
    pub(crate) fn first_sequence(self) -> u64 {
        self.started << SEQUENCE_BITS
    }

    /// Returns the key of a record. An inserted record's key contains the run's start time, to be unique.
    pub(crate) fn key(self, record: usize) -> String {
        match record.checked_sub(self.records) {
            None => format!("r{record:09}"),
            Some(inserted) => format!("i{:x}-{inserted:09}", self.started),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_repeat_half_of_their_own_bytes_and_share_none() {
        let values = [(1, 1), (2, 1), (1, 2)].map(|(record, number)| generate(record, number, 656));
        let words = values.iter().flat_map(|value| value[VALUE_BYTES_MIN..].chunks(4));
        let distinct: std::collections::BTreeSet<_> = words.collect();
        assert_eq!(distinct.len() * 4, 3 * 640 / 2);
    }

    #[test]
    fn value_encodes_record_index_and_sequence_number() {
        for size in [16, 17, 100, 4_096] {
            let value = generate(7, 9, size);
            assert_eq!(value.len(), size);
            assert_eq!(sequence_number(7, &value), Some(9));
            assert_eq!(sequence_number(8, &value), None);
        }
        assert_eq!(sequence_number(0, b"short"), None);
    }

    #[test]
    fn inserted_keys_are_unique_per_run() {
        let one = KeyNames::new(10, 5);
        let two = KeyNames::new(10, 6);
        assert_eq!(one.key(9), two.key(9));
        assert_ne!(one.key(10), two.key(10));
        assert!(one.first_sequence() + 1_000_000 < two.first_sequence());
    }
}
