//! Stores records in quarantine, where nothing reads them until an operator inspects them.
//!
//! A record is quarantined if it is so old that tombstones of its key may have been purged
//! since. Reads, comparisons and transfers no longer find it, only `quorate salvage` does. It is
//! kept in the `Meta` table, so that the move is synced. Its key there begins with its previous
//! position, and ends with the owner (for a hint) and the time. So a node can keep several records
//! of one key.
//!
//! The callers decide which records to quarantine, and when.

use bytes::{BufMut as _, Bytes, BytesMut};
use quorate_ring::MemberId;
use quorate_wire::QuarantineReason;

use super::{Table, Write, record_chunks};
use crate::key::RecordKey;

/// Prefix of the keys of quarantined records in [`Table::Meta`].
pub const QUARANTINE_PREFIX: &[u8] = b"aside/";
/// The exclusive end of the key range of quarantined records in the `Meta` table.
pub const QUARANTINE_KEY_RANGE_END: &[u8] = b"aside0";

/// A key in the `Meta` table that exists while the node is moving all its records into quarantine. Its
/// value is the reason.
pub const META_IN_PROGRESS_KEY: &[u8] = b"aside-run";

const FORMAT_VERSION: u8 = 1;
/// Length in bytes of the suffix of a quarantined record's store key: the replica that a hint was meant
/// for, and the time of the quarantine.
const KEY_SUFFIX_BYTES: usize = 16;

/// Identifies a quarantined record.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct QuarantineKey {
    /// The record's key.
    pub key: RecordKey,
    /// The replica that the record was kept for, if it was a hint.
    pub hint_for: Option<MemberId>,
    /// When it was quarantined, in Unix milliseconds by that node's clock.
    pub since_ms: u64,
}

impl QuarantineKey {
    /// The record's key in the `Meta` table.
    #[must_use]
    pub fn store_key(&self) -> Bytes {
        let object = self.key.store_key();
        let mut out =
            BytesMut::with_capacity(QUARANTINE_PREFIX.len() + object.len() + KEY_SUFFIX_BYTES);
        out.put_slice(QUARANTINE_PREFIX);
        out.put_slice(&object);
        out.put_u64(self.hint_for.map_or(0, MemberId::get));
        out.put_u64(self.since_ms);
        out.freeze()
    }

    /// Parses a key that [`store_key`](Self::store_key) made. None if it belongs to no quarantined record.
    #[must_use]
    pub fn parse(store_key: &Bytes) -> Option<Self> {
        let rest = store_key.strip_prefix(QUARANTINE_PREFIX)?;
        let (object, since_ms) = rest.split_last_chunk::<8>()?;
        let (object, hint_for) = object.split_last_chunk::<8>()?;

        Some(Self {
            key: RecordKey::parse_store_key(&store_key.slice_ref(object))?,
            hint_for: (*hint_for != [0; 8]).then(|| MemberId::new(u64::from_be_bytes(*hint_for))),
            since_ms: u64::from_be_bytes(*since_ms),
        })
    }
}

/// Returns the write which records that the node is moving all its records into quarantine. After a
/// restart, the node continues the move until it has stored the write from `delete_in_progress_marker`.
#[must_use]
pub fn put_in_progress_marker(why: QuarantineReason) -> Write {
    Write::Put {
        table: Table::Meta,
        key: Bytes::from_static(META_IN_PROGRESS_KEY),
        value: encode_reason_and_record(why, b""),
    }
}

/// Returns the write which records that the node has finished moving all its records into quarantine.
#[must_use]
pub const fn delete_in_progress_marker() -> Write {
    Write::Delete { table: Table::Meta, key: Bytes::from_static(META_IN_PROGRESS_KEY) }
}

/// Returns the writes that move a record or hint from `table` into quarantine at Unix time `since_ms`. Empty
/// if `store_key` is not the key of a record.
#[must_use]
pub fn move_to_quarantine_writes(
    why: QuarantineReason,
    since_ms: u64,
    table: Table,
    store_key: &Bytes,
    record: &Bytes,
) -> Vec<Write> {
    let parsed = if table == Table::Hints {
        RecordKey::parse_hint_store_key(store_key).map(|(owner, key)| (Some(owner), key))
    } else {
        RecordKey::parse_store_key(store_key).map(|key| (None, key))
    };
    let Some((hint_for, key)) = parsed else {
        return Vec::new();
    };
    let quarantined = QuarantineKey { key, hint_for, since_ms };
    let mut writes = vec![
        Write::Put {
            table: Table::Meta,
            key: quarantined.store_key(),
            value: encode_reason_and_record(why, record),
        },
        Write::Delete { table, key: store_key.clone() },
    ];
    if table == Table::Objects {
        let table = Table::Chunks;
        writes.extend(
            record_chunks::chunk_keys(store_key, record).map(|key| Write::Delete { table, key }),
        );
    }
    writes
}

/// Encodes the reason and the record's bytes as a quarantine value. Also used by [`put_in_progress_marker`].
#[must_use]
pub fn encode_reason_and_record(why: QuarantineReason, record: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(2 + record.len());
    out.put_u8(FORMAT_VERSION);
    out.put_u8(why as u8);
    out.put_slice(record);
    out.freeze()
}

/// Decodes a value from [`encode_reason_and_record`] into the reason and the record's bytes. None if the
/// value is corrupt or has a newer format. The record itself has its own checksum.
#[must_use]
pub fn decode_reason_and_record(value: &Bytes) -> Option<(QuarantineReason, Bytes)> {
    match value[..] {
        [FORMAT_VERSION, why, ..] => Some((QuarantineReason::from_code(why)?, value.slice(2..))),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::BucketId;

    fn quarantined() -> QuarantineKey {
        QuarantineKey {
            key: RecordKey::new(0x0102, BucketId(3), "milk".into()),
            hint_for: Some(MemberId::new(4)),
            since_ms: 5,
        }
    }

    #[test]
    fn quarantine_key_round_trips() {
        let key = quarantined().store_key();
        assert_eq!(QuarantineKey::parse(&key), Some(quarantined()));
        assert!(key.starts_with(QUARANTINE_PREFIX) && &key[..] < QUARANTINE_KEY_RANGE_END);
        for short in 0..QUARANTINE_PREFIX.len() + 32 {
            assert_eq!(QuarantineKey::parse(&key.slice(..short)), None);
        }
    }

    #[test]
    fn quarantined_record_matches_golden_bytes() {
        let key = quarantined().store_key();
        let golden = b"aside/\0\0\0\0\0\0\x01\x02\0\0\0\0\0\0\0\x03milk\
            \0\0\0\0\0\0\0\x04\0\0\0\0\0\0\0\x05";
        assert_eq!(&key[..], golden);
        let value = encode_reason_and_record(QuarantineReason::RolledBack, b"record");
        assert_eq!(&value[..], b"\x01\x02record");
        assert_eq!(
            decode_reason_and_record(&value),
            Some((QuarantineReason::RolledBack, Bytes::from_static(b"record")))
        );
    }

    #[test]
    fn malformed_quarantine_value_fails_to_decode() {
        for bytes in [&b""[..], b"\x01", b"\x02\x01x", b"\x01\x09x"] {
            assert_eq!(decode_reason_and_record(&Bytes::copy_from_slice(bytes)), None);
        }
    }
}
