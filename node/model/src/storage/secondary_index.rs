//! Extracts the indexed field values (*terms*) from a JSON value, and encodes secondary index entries.
//!
//! ```text
//! index id u64 | term, escaped | 0 0 | the record's key in `Objects`   ->   nothing
//! ```
//!
//! A zero in a term is written as `0 ff`, so entries are ordered by term, and then as their records are.
//! Entries are local to their node: they are never sent, hashed, hinted or backed up.
//!
//! Two special terms sort after all others:
//!
//! - [`SKIPPED_MARKER_TERM`] marks a value that is not JSON, or whose field has the wrong type. An ordinary
//!   query, with its usual guarantees, can therefore count and list such values.
//! - [`UNINDEXED_MARKER_TERM`] stands for any entries of a value. Every query reads the records that have it.
//!   It bounds the entries of a value with very many terms, and release 0.6.0 gives it to each value that it
//!   does not index fully.
//!
//! The one invariant: once a node has built an index, it has *at least* the entries of all values that it
//! stores, or that marker. It may have more, because a query reads each record that an entry names.

use std::{collections::BTreeSet, sync::Arc};

use bytes::{Buf as _, Bytes};
use quorate_ring::ClusterVersion;
use quorate_wire::{IndexInfo, TermKind};
use serde_json::{Value, value::RawValue};

use super::{
    command::{Table, Write},
    json_pointer,
    metadata_framing::MetadataFormat,
    scan::StoreRange,
};
use crate::{
    format_gate::SKIPPED_INDEX_ENTRIES,
    key::{RecordKey, prefix_upper_bound},
    limits::Limits,
};

/// Terms are truncated to this many bytes in index entries. Queries recheck the full term in the record.
pub const TERM_BYTES_MAX: usize = 256;
/// Marks values that may lack entries. No text or number term begins with this byte.
pub const UNINDEXED_MARKER_TERM: &[u8] = &[0xff];
/// Marks values that are not JSON, or have a field or an element of the wrong type.
pub const SKIPPED_MARKER_TERM: &[u8] = &[0xff, 1];
/// Approximate memory of an index entry, in addition to its bytes.
pub const ENTRY_OVERHEAD_BYTES: usize = 96;

/// Release 0.6.0 indexes only values up to this size, and only this many elements of an array.
const RELEASE_06_VALUE_BYTES_MAX: usize = 256 << 10;
const RELEASE_06_TERMS_MAX: usize = 64;

const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

// The first byte of the term of a number.
const SIGN_NEGATIVE: u8 = 1;
const SIGN_ZERO: u8 = 2;
const SIGN_POSITIVE: u8 = 3;

/// The key in [`Table::Meta`] of the ids of the indexes that this node has built.
pub const META_BUILT_INDEXES_KEY: &[u8] = b"indexes-built";

const BUILT_INDEXES_FORMAT: MetadataFormat = MetadataFormat { magic: *b"QIDX", version: 2 };

/// The progress of an unfinished index build.
#[derive(Clone, Debug)]
pub struct BuildCursor {
    /// The ids of the indexes that are being built.
    pub indexes: BTreeSet<u64>,
    /// All records before this store key are indexed.
    pub next_key: Bytes,
    /// The total size of the records indexed so far.
    pub bytes: u64,
}

/// Returns the write that stores the ids of the built indexes, and the progress of the current build. Both
/// share one value, so that invalidating the built indexes also invalidates the cursor.
pub fn store_built_indexes(ids: &BTreeSet<u64>, cursor: Option<&BuildCursor>) -> Write {
    let encode = |ids: &BTreeSet<u64>| -> Vec<u8> {
        let numbers = std::iter::once(ids.len() as u64).chain(ids.iter().copied());
        numbers.flat_map(u64::to_le_bytes).collect()
    };
    let value = BUILT_INDEXES_FORMAT.encode(|out| {
        out.extend(encode(ids));
        if let Some(cursor) = cursor {
            out.extend(encode(&cursor.indexes));
            out.extend(cursor.bytes.to_le_bytes());
            out.extend_from_slice(&cursor.next_key);
        }
    });
    Write::put_meta(META_BUILT_INDEXES_KEY, value)
}

/// Decodes the ids of the built indexes. Returns an empty set if the value is corrupt.
pub fn parse_built_indexes(value: &[u8]) -> BTreeSet<u64> {
    read_index_ids(&mut BUILT_INDEXES_FORMAT.decode(value).unwrap_or_default()).unwrap_or_default()
}

/// Reads the cursor that is stored with the built indexes, if there is one.
pub fn parse_build_cursor(value: &[u8]) -> Option<BuildCursor> {
    let mut body = BUILT_INDEXES_FORMAT.decode(value).ok()?;
    read_index_ids(&mut body)?;
    Some(BuildCursor {
        indexes: read_index_ids(&mut body)?,
        bytes: body.try_get_u64_le().ok()?,
        next_key: Bytes::copy_from_slice(body),
    })
}

fn read_index_ids(body: &mut &[u8]) -> Option<BTreeSet<u64>> {
    (0..body.try_get_u64_le().ok()?).map(|_| body.try_get_u64_le().ok()).collect()
}

/// Extracts the distinct terms of a JSON value for one index, in an order-preserving byte encoding.
pub fn extract_terms(index: &IndexInfo, value: &[u8]) -> BTreeSet<Vec<u8>> {
    terms_by_index(std::slice::from_ref(index), value).next().unwrap_or_default().0
}

/// Returns the terms of a value in each of these indexes, and the number of elements that they came from. The
/// value is parsed once for all indexes.
fn terms_by_index(
    indexes: &[IndexInfo],
    value: &[u8],
) -> impl Iterator<Item = (BTreeSet<Vec<u8>>, usize)> {
    // An empty value (a set member) has nothing to index, and so does not count as skipped.
    let fields = if value.is_empty() {
        vec![Ok(None); indexes.len()]
    } else {
        let pointers: Vec<&str> = indexes.iter().map(|index| index.pointer.as_str()).collect();
        json_pointer::extract_fields(
            value.strip_prefix(BYTE_ORDER_MARK).unwrap_or(value),
            &pointers,
        )
    };
    indexes.iter().zip(fields).map(|(index, field)| terms_of_field(index, &field))
}

fn array_elements(json: &RawValue) -> Option<Vec<&RawValue>> {
    serde_json::from_str(Some(json.get()).filter(|text| text.starts_with('['))?).ok()
}

/// A field that is missing or null has no term, and does not count as skipped.
fn terms_of_field(
    index: &IndexInfo,
    field: &json_pointer::FieldLookup<'_>,
) -> (BTreeSet<Vec<u8>>, usize) {
    let Ok(field) = *field else {
        return ([SKIPPED_MARKER_TERM.into()].into(), 0);
    };
    let fields = field.and_then(array_elements).unwrap_or_else(|| Vec::from_iter(field));
    // Insert one by one: `collect` would first hold all repetitions in memory.
    let mut terms = BTreeSet::new();
    for field in fields.iter().filter(|field| field.get() != "null") {
        let term = match index.kind {
            TermKind::Text => json_pointer::string_bytes(field).map(Vec::from),
            TermKind::Number => encode_number_term(field),
        };
        terms.insert(term.unwrap_or_else(|| SKIPPED_MARKER_TERM.into()));
    }
    (terms, fields.len())
}

/// Encodes a query bound as a term. `None` if the index is numeric and `bound` is not a valid number.
pub fn encode_term(kind: TermKind, bound: &[u8]) -> Option<Vec<u8>> {
    match kind {
        TermKind::Text => Some(bound.into()),
        TermKind::Number => encode_number_term(serde_json::from_slice(bound).ok()?),
    }
}

/// Encodes a number, preserving order, as its sign, decimal exponent and all significant digits. Nothing is
/// rounded, and 5 equals 5.0. `None` if `json` is not a number, or its exponent exceeds 32 bits.
fn encode_number_term(json: &RawValue) -> Option<Vec<u8>> {
    let unsigned = json.get().trim_start_matches('-');
    if !unsigned.starts_with(|first: char| first.is_ascii_digit()) {
        return None;
    }
    let (mantissa, exponent) = unsigned.split_once(['e', 'E']).unwrap_or((unsigned, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let digits = [whole, fraction].concat();
    let digits = digits.trim_start_matches('0');
    if digits.is_empty() {
        return Some(vec![SIGN_ZERO]);
    }
    let shift = i32::try_from(digits.len()).ok()? - i32::try_from(fraction.len()).ok()?;
    let exponent = shift.checked_add(exponent.parse().ok()?)?;
    let biased = exponent.abs_diff(i32::MIN).to_be_bytes();
    let magnitude = biased.into_iter().chain(digits.trim_end_matches('0').bytes());
    Some(if json.get().starts_with('-') {
        // The 0xff terminator makes -1.2 sort above -1.23.
        let inverted = magnitude.map(|byte| !byte).chain([u8::MAX]);
        [SIGN_NEGATIVE].into_iter().chain(inverted).collect()
    } else {
        [SIGN_POSITIVE].into_iter().chain(magnitude).collect()
    })
}

/// Returns the key prefix of all entries whose terms start with `term`, truncated to [`TERM_BYTES_MAX`].
pub fn partial_term_key_prefix(index: u64, term: &[u8]) -> Vec<u8> {
    let mut out = index.to_be_bytes().to_vec();
    for byte in term.iter().take(TERM_BYTES_MAX) {
        out.push(*byte);
        out.extend((*byte == 0).then_some(u8::MAX));
    }
    out
}

/// Returns the key prefix of all entries with exactly this term.
pub fn exact_term_key_prefix(index: u64, term: &[u8]) -> Vec<u8> {
    let mut out = partial_term_key_prefix(index, term);
    out.extend([0, 0]);
    out
}

/// Returns the store key of the index entry that maps `term` to `record`.
pub fn entry_key(index: u64, term: &[u8], record: &RecordKey) -> Bytes {
    let mut out = exact_term_key_prefix(index, term);
    out.extend_from_slice(&record.store_key());
    out.into()
}

/// Returns the entry that marks `record` as having unindexed values.
pub fn unindexed_marker(index: u64, record: &RecordKey) -> Bytes {
    entry_key(index, UNINDEXED_MARKER_TERM, record)
}

/// Returns the id of an entry's index.
pub fn index_id_of_entry(entry: &[u8]) -> Option<u64> {
    entry.first_chunk().copied().map(u64::from_be_bytes)
}

/// Returns the key of the record that an index entry points to. `None` if the entry is malformed.
pub fn record_key_of_entry(entry: &Bytes) -> Option<RecordKey> {
    // Escaping at most doubles a term's length, which bounds the search for its terminator.
    let mut pairs = entry.get(8..)?.windows(2).take(2 * TERM_BYTES_MAX + 1);
    let term = pairs.position(|pair| pair == [0, 0])?;
    RecordKey::parse_store_key(&entry.slice(8 + term + 2..))
}

/// Returns the range of an index's entries with [`UNINDEXED_MARKER_TERM`].
pub fn unindexed_range(index: u64) -> StoreRange {
    let start = exact_term_key_prefix(index, UNINDEXED_MARKER_TERM);
    StoreRange { end: prefix_upper_bound(&start), start: start.into() }
}

/// The indexes of a bucket, and all else that determines the entries of its records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IndexRules {
    /// The definitions of the indexes.
    pub indexes: Arc<[IndexInfo]>,
    /// See [`Limits::index_bytes_max`].
    bytes_max: usize,
    version: ClusterVersion,
}

impl IndexRules {
    /// Returns the rules for these indexes in a cluster at `version`.
    pub const fn new(indexes: Arc<[IndexInfo]>, limits: &Limits, version: ClusterVersion) -> Self {
        Self { indexes, bytes_max: limits.index_bytes_max, version }
    }

    /// Returns how many bytes of entries each of a record's `values` may have in one index. Together they get
    /// at most twice as many as a single value.
    pub fn bytes_per_value(&self, values: usize) -> usize {
        2 * self.bytes_max / values.max(2)
    }

    /// Returns the entries of one value of a record. In an index in which they would exceed `bytes_max`, the
    /// value gets only [`UNINDEXED_MARKER_TERM`].
    pub fn entries_of_value(&self, key: &RecordKey, value: &[u8], bytes_max: usize) -> Vec<Bytes> {
        let mut entries = Vec::new();
        for (index, (mut terms, elements)) in
            self.indexes.iter().zip(terms_by_index(&self.indexes, value))
        {
            // Release 0.6.0 deletes the entries that it would not have written, but keeps its marker.
            if !SKIPPED_INDEX_ENTRIES.is_enabled_at_version(self.version)
                && (terms.remove(SKIPPED_MARKER_TERM) || may_release_06_skip(value, elements))
            {
                terms.insert(UNINDEXED_MARKER_TERM.into());
            }
            let bytes = |term: &Vec<u8>| {
                ENTRY_OVERHEAD_BYTES + key.key.len() + term.len().min(TERM_BYTES_MAX)
            };
            if terms.iter().map(bytes).sum::<usize>() > bytes_max {
                terms = [UNINDEXED_MARKER_TERM.into()].into();
            }
            entries.extend(terms.iter().map(|term| entry_key(index.id, term, key)));
        }
        entries
    }
}

/// True if a value's entries have no [`UNINDEXED_MARKER_TERM`], and would get none for exceeding `bytes_max`.
pub fn are_complete_within(entries: &[Bytes], bytes_max: usize) -> bool {
    let is_marker = |entry: &Bytes| matches!(entry.get(8..10), Some([0xff, 0]));
    let bytes = entries.iter().map(|entry| ENTRY_OVERHEAD_BYTES + entry.len());
    bytes.sum::<usize>() <= bytes_max && !entries.iter().any(is_marker)
}

/// True if release 0.6.0 may not index all terms of a value, whose field has this many `elements`.
fn may_release_06_skip(value: &[u8], elements: usize) -> bool {
    value.len() > RELEASE_06_VALUE_BYTES_MAX
        || elements > RELEASE_06_TERMS_MAX
        || value.starts_with(BYTE_ORDER_MARK)
        // Like that release, this parser rejects unpaired surrogates.
        || value.contains(&b'\\') && serde_json::from_slice::<Value>(value).is_err()
}

/// Returns the write that stores an entry.
pub const fn put_entry(key: Bytes) -> Write {
    Write::Put { table: Table::Index, key, value: Bytes::new() }
}

/// Returns the write that deletes an entry.
pub const fn delete_entry(key: Bytes) -> Write {
    let table = Table::Index;
    Write::Delete { table, key }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, sample::select};

    use super::*;
    use crate::storage::BucketId;

    fn number(text: &str) -> Vec<u8> {
        encode_term(TermKind::Number, text.as_bytes()).unwrap()
    }

    #[test]
    fn number_terms_preserve_order_and_precision() {
        let ascending = "-1e400 -9223372036854775808 -9223372036854775807 -1.23 -1.2 -1 0 1e-400 0.1 \
                         0.10000000000000000001 5 9007199254740992 9007199254740993.0 \
                         89490200001234567891 89490200001234567892 1E+20";
        let terms: Vec<_> = ascending.split(' ').map(number).collect();
        assert!(terms.is_sorted_by(|a, b| a < b));
        assert_eq!((number("5.0"), number("-0.0")), (number("5"), number("0")));
        assert_eq!(encode_term(TermKind::Number, b"five"), None);
    }

    fn text_index(pointer: &str) -> IndexInfo {
        IndexInfo { pointer: pointer.into(), ..IndexInfo::default() }
    }

    fn terms(pointer: &str, value: &str) -> Vec<Vec<u8>> {
        extract_terms(&text_index(pointer), value.as_bytes()).into_iter().collect()
    }

    fn array_of(count: usize) -> String {
        format!("{:?}", Vec::from_iter((0..count).map(|n| n.to_string())))
    }

    #[test]
    fn values_of_wrong_type_are_marked_as_skipped() {
        let of = |value: &str| terms("/a/b", value);
        assert_eq!(of(r#"{"a":{"b":"x"}}"#), [b"x"]);
        assert_eq!(of(r#"{"a":{"b":["x",1,null,[122],"y"]}}"#), [b"x", b"y", SKIPPED_MARKER_TERM]);
        for absent in
            [r#"{"a":{"b":null}}"#, r#"{"a":{"b":[]}}"#, r#"{"a":null}"#, r#"{"a":[ ]}"#, "{}", ""]
        {
            assert!(of(absent).is_empty(), "{absent}");
        }
        for unfit in [
            r#"{"a":{"b":1}}"#,
            r#"{"a":[{"b":"x"}]}"#,
            r#"[{"a":{"b":"x"}}]"#,
            r#"{"a":"x"}"#,
            "{",
            &"[".repeat(9_999),
        ] {
            assert_eq!(of(unfit), [SKIPPED_MARKER_TERM], "{unfit}");
        }
    }

    #[test]
    fn every_string_has_a_term_and_a_marker_until_finalizing_if_release_06_lacks_it() {
        let key = RecordKey::new(1, BucketId(1), "k".into());
        let entries = |value: &str, version| {
            let rules = IndexRules::new([text_index("/a")].into(), &Limits::default(), version);
            rules.entries_of_value(&key, value.as_bytes(), usize::MAX)
        };
        for (value, term, is_marked) in [
            (r#"{"a":"\u0078"}"#, &b"x"[..], false),
            (&format!(r#"{{"a":{}}}"#, array_of(64)), b"63", false),
            (&format!(r#"{{"a":{}}}"#, array_of(65)), b"64", true),
            (&format!(r#"{{"a":"x"{}}}"#, " ".repeat(300_000)), b"x", true),
            ("\u{feff}{\"a\":\"x\"}", b"x", true),
            (r#"{"a":"x","\ud83d":1}"#, b"x", true),
            (r#"{"a":"x\ud83d"}"#, b"x\xed\xa0\xbd", true),
            (r#"{"a":["x",1]}"#, b"x", true),
        ] {
            for (version, is_marked) in
                [(ClusterVersion::V4, is_marked), (ClusterVersion::V5, false)]
            {
                let entries = entries(value, version);
                assert!(entries.contains(&entry_key(0, term, &key)), "{value}");
                let marker = entry_key(0, UNINDEXED_MARKER_TERM, &key);
                assert_eq!(entries.contains(&marker), is_marked, "{value}");
            }
        }
    }

    #[test]
    fn marker_replaces_entries_that_repeat_a_long_key_too_often() {
        let rules =
            IndexRules::new([text_index("")].into(), &Limits::default(), ClusterVersion::V5);
        let entries = |key_bytes, siblings| {
            let key = RecordKey::new(1, BucketId(1), vec![0; key_bytes].into());
            let bytes_max = rules.bytes_per_value(siblings);
            rules.entries_of_value(&key, array_of(3_000).as_bytes(), bytes_max)
        };
        assert_eq!(entries(10, 1).len(), 3_000);
        for entries in [entries(4_000, 1), entries(10, 100)] {
            assert!(matches!(&entries[..], [marker] if unindexed_range(0).contains(marker)));
        }
    }

    proptest! {
        #[test]
        fn number_terms_order_by_value_in_any_notation(
            pair in prop::array::uniform2((-120..120_i64, 0..4_u32)),
        ) {
            let sizes = pair.map(|(digits, exponent)| digits * 10_i64.pow(exponent));
            let terms = pair.map(|(digits, exponent)| number(&format!("{digits}.0e{exponent}")));
            prop_assert_eq!(terms[0].cmp(&terms[1]), sizes[0].cmp(&sizes[1]));
            prop_assert_eq!(&terms[0], &number(&sizes[0].to_string()));
        }

        #[test]
        fn index_entries_sort_by_term_then_record_key(
            terms in prop::array::uniform2(vec(select(vec![0, 1, 255_u8]), 0..4)),
            tokens in prop::array::uniform2(select(vec![0, u64::MAX])),
        ) {
            let keys = tokens.map(|token| RecordKey::new(token, BucketId(1), "k".into()));
            let entries = [0, 1].map(|at| entry_key(7, &terms[at], &keys[at]));
            let expected = (&terms[0], &keys[0]).cmp(&(&terms[1], &keys[1]));
            prop_assert_eq!(entries[0].cmp(&entries[1]), expected);
            prop_assert_eq!(record_key_of_entry(&entries[0]), Some(keys[0].clone()));
        }
    }

    #[test]
    fn index_entry_with_oversized_term_fails_to_parse() {
        let key = RecordKey::new(1, BucketId(1), "k".into());
        let longest = entry_key(7, &[0; 1_000], &key);
        assert_eq!(record_key_of_entry(&longest), Some(key));
        assert_eq!(
            record_key_of_entry(&[&longest[..8], b"x", &longest[8..]].concat().into()),
            None
        );
    }

    #[test]
    fn term_extraction_ignores_invalid_unrelated_fields() {
        let deep = "[".repeat(500) + &"]".repeat(500);
        let value =
            format!(r#" {{"bio":"\ud83d","n":1e400,"deep":{deep},"a/b":[0, ["x", 5, "y"]]}}"#);
        assert_eq!(terms("/a~1b/1", &value), [b"x", b"y", SKIPPED_MARKER_TERM]);
    }
}
