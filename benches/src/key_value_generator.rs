//! Keys and values of the load generator. A value starts with the index of its record, the id of the run
//! that wrote it, and a sequence number, so that a read can be checked.
//!
//! A sequence number is the time of the write. So values of earlier runs have lower numbers, and a value of
//! another run with a higher number shows that both runs write the same record.

use std::{
    hash::{BuildHasher as _, RandomState},
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use rand::{RngExt as _, SeedableRng as _};
use rand_pcg::Pcg64Mcg;

/// Size of a value's header: the record index, the run and the sequence number.
pub(crate) const VALUE_BYTES_MIN: usize = 16;
/// The number of low bits in a sequence number that hold the fraction of a second.
const FRACTION_BITS: u32 = 24;

/// Identifies a value among those of its record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ValueId {
    pub(crate) run: u32,
    pub(crate) sequence: u64,
}

/// Distinguishes this run from all others, and numbers its values.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RunIdentity {
    pub(crate) id: u32,
    /// The start of the run, as the time since the Unix epoch.
    pub(crate) started_unix: Duration,
    started: Instant,
}

impl RunIdentity {
    #[expect(clippy::cast_possible_truncation, reason = "any random bits will do")]
    pub(crate) fn new() -> Self {
        Self {
            id: RandomState::new().hash_one(()) as u32,
            started_unix: SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default(),
            started: Instant::now(),
        }
    }

    /// Converts an instant of this run to the time since the Unix epoch.
    pub(crate) fn unix_time(self, instant: Instant) -> Duration {
        self.started_unix + (instant - self.started)
    }

    /// Returns the lowest sequence number of this run; lower ones belong to earlier runs.
    pub(crate) fn first_sequence(self) -> u64 {
        sequence_at(self.started_unix)
    }

    /// Returns the sequence number for a value that replaces one with the number `previous`.
    pub(crate) fn sequence_after(self, previous: u64) -> u64 {
        sequence_at(self.unix_time(Instant::now())).max(previous + 1)
    }

    /// Returns true if another run has written this value since this run began.
    pub(crate) fn is_foreign(self, value: ValueId) -> bool {
        value.run != self.id && value.sequence > self.first_sequence()
    }
}

fn sequence_at(unix_time: Duration) -> u64 {
    let fraction = (u64::from(unix_time.subsec_nanos()) << FRACTION_BITS) / 1_000_000_000;
    (unix_time.as_secs() << FRACTION_BITS) | fraction
}

/// Builds a value of `size` bytes for a record.
///
/// Each run of 32 random bytes occurs twice, so values compress about twofold, as typical JSON does.
/// Different values share no runs, so the ratio hardly depends on the algorithm or the block size.
pub(crate) fn generate(record: usize, id: ValueId, size: usize) -> Bytes {
    let mut bytes = BytesMut::with_capacity(size);
    bytes.put_uint_le(record as u64, 4);
    bytes.put_u32_le(id.run);
    bytes.put_u64_le(id.sequence);
    let record_seed: u64 = Pcg64Mcg::seed_from_u64(record as u64).random();
    let mut rng = Pcg64Mcg::seed_from_u64(record_seed ^ id.sequence);
    while bytes.len() < size {
        let words: [u64; 4] = std::array::from_fn(|_| rng.random());
        for word in words.iter().chain(&words) {
            let length = (size - bytes.len()).min(8);
            bytes.put_slice(&word.to_le_bytes()[..length]);
        }
    }
    bytes.freeze()
}

/// Returns the id of a value; `None` if the value does not belong to `record`.
pub(crate) fn identify(record: usize, mut value: &[u8]) -> Option<ValueId> {
    (value.len() >= VALUE_BYTES_MIN && value.get_uint_le(4) == record as u64)
        .then(|| ValueId { run: value.get_u32_le(), sequence: value.get_u64_le() })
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
    run: u32,
}

impl KeyNames {
    pub(crate) fn new(records: usize, run: u32) -> Self {
        Self { records, run }
    }

    /// Returns the key of a record. An inserted record's key contains the run's id, to be unique.
    pub(crate) fn key(self, record: usize) -> String {
        match record.checked_sub(self.records) {
            None => format!("r{record:09}"),
            Some(inserted) => format!("i{:08x}-{inserted:09}", self.run),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_repeat_half_of_their_own_bytes_and_share_none() {
        let values = [(1, 1), (2, 1), (1, 2)]
            .map(|(record, sequence)| generate(record, ValueId { run: 1, sequence }, 656));
        let words = values.iter().flat_map(|value| value[VALUE_BYTES_MIN..].chunks(4));
        let distinct: std::collections::BTreeSet<_> = words.collect();
        assert_eq!(distinct.len() * 4, 3 * 640 / 2);
    }

    #[test]
    fn value_encodes_record_index_and_sequence_number() {
        for size in [16, 17, 100, 4_096] {
            let id = ValueId { run: 8, sequence: 9 };
            let value = generate(7, id, size);
            assert_eq!(value.len(), size);
            assert_eq!(identify(7, &value), Some(id));
            assert_eq!(identify(8, &value), None);
        }
        assert_eq!(identify(0, b"short"), None);
    }

    #[test]
    fn inserted_keys_are_unique_per_run() {
        let one = KeyNames::new(10, 5);
        let two = KeyNames::new(10, 6);
        assert_eq!(one.key(9), two.key(9));
        assert_ne!(one.key(10), two.key(10));
    }
}
