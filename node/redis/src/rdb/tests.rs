//! Reads the snapshots of real servers, which `snapshots/make` has made, and damaged copies of them.

use std::{collections::BTreeMap, io::BufReader};

use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::value::Value;

const REDIS_6: &[u8] = include_bytes!("../../snapshots/redis-6.2.rdb");
const REDIS_7_0: &[u8] = include_bytes!("../../snapshots/redis-7.0.rdb");
const REDIS_7_2: &[u8] = include_bytes!("../../snapshots/redis-7.2.rdb");
const REDIS_7_4: &[u8] = include_bytes!("../../snapshots/redis-7.4.rdb");
const REDIS_8: &[u8] = include_bytes!("../../snapshots/redis-8.8.rdb");
const VALKEY_9: &[u8] = include_bytes!("../../snapshots/valkey-9.1.rdb");
const ALL: [&[u8]; 6] = [REDIS_6, REDIS_7_0, REDIS_7_2, REDIS_7_4, REDIS_8, VALKEY_9];
const WITH_FIELD_EXPIRY: [&[u8]; 3] = [REDIS_7_4, REDIS_8, VALKEY_9];

const YEAR_2100: u64 = 4_102_444_800_000;
const PLAIN: ImportTarget = ImportTarget {
    database: 0,
    is_sorted: false,
    is_document: false,
    value_bytes_max: 1 << 20,
    now_ms: YEAR_2100 - 1,
};
const SORTED: ImportTarget = ImportTarget {
    is_sorted: true,
    ..PLAIN
};

/// What becomes of a snapshot. Records are found by key and sort key.
#[derive(Debug, Default)]
struct Conversion {
    records: BTreeMap<(Bytes, Bytes), (Value, Option<u64>)>,
    skipped: BTreeMap<Bytes, SkipReason>,
    non_key_entries: Vec<SnapshotEntry>,
}

impl Conversion {
    fn get(&self, key: &str, sort: &str) -> Option<(Value, Option<u64>)> {
        self.records.get(&(bytes(key), bytes(sort))).cloned()
    }

    fn skip_reason(&self, key: &str) -> Option<SkipReason> {
        self.skipped.get(key.as_bytes()).copied()
    }
}

fn convert(snapshot: &[u8], target: ImportTarget) -> Result<Conversion, SnapshotError> {
    // A small buffer splits numbers and strings.
    let mut reader = SnapshotReader::new(BufReader::with_capacity(7, snapshot))?;
    let mut found = Conversion::default();
    while let Some(entry) = reader.next_entry()? {
        let SnapshotEntry::Key(key) = entry else {
            found.non_key_entries.push(entry);
            continue;
        };
        let reason = target.convert(&mut reader, &key, |record| {
            let value = (Value::decode(&record.value).unwrap(), record.expires_at_ms);
            found
                .records
                .insert((record.name.key, record.name.sort), value);
        })?;
        found
            .skipped
            .extend(reason.map(|reason| (key.name, reason)));
    }
    Ok(found)
}

/// Reads a snapshot without asking for values. Returns whether it has a checksum.
fn check(snapshot: &[u8]) -> Result<bool, RdbError> {
    let mut reader = SnapshotReader::new(snapshot).map_err(|error| error.cause)?;
    while reader.next_entry().map_err(|error| error.cause)?.is_some() {}
    Ok(reader.is_verified())
}

/// Returns a snapshot with these entries, and without a checksum.
fn snapshot_of(entries: &[&[u8]]) -> Vec<u8> {
    [b"REDIS0011", &entries.concat()[..], b"\xff", &[0; 8]].concat()
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn words<T: FromIterator<Bytes>>(text: &str) -> T {
    text.split(' ').map(bytes).collect()
}

fn string(text: &str) -> Value {
    Value::String(bytes(text))
}

fn hash(names: &str, values: &str) -> Value {
    Value::Hash(
        names
            .split(' ')
            .map(bytes)
            .zip(words::<Vec<_>>(values))
            .collect(),
    )
}

fn zset(members: &str, scores: &[f64]) -> Value {
    Value::Zset(
        members
            .split(' ')
            .map(bytes)
            .zip(scores.iter().copied())
            .collect(),
    )
}

#[test]
fn all_types_and_encodings_decode_for_all_server_versions() {
    let long =
        [("b", 64), ("c", 300), ("d", 16_378), ("e", 17_000)].map(|(text, n)| text.repeat(n));
    let list = format!(
        "0 12 13 -1 127 128 -4096 4095 -32768 32767 -8388608 8388607 -2147483648 2147483647 {}  {} end",
        i64::MIN,
        long.join(" ")
    );
    let infinity = f64::INFINITY;
    let expected = [
        ("string", string("hello")),
        ("empty", string("")),
        ("int8", string("-7")),
        ("int16", string("-300")),
        ("int32", string("70000")),
        ("int64", string("9007199254740993")),
        ("compressed", string(&"a".repeat(20_000))),
        ("expiring", string("soon")),
        ("list", Value::List(words(&list))),
        ("hash:small", hash("name born", "Ada 1815")),
        (
            "hash:large",
            hash("a b c d e", &format!("1 2 3 4 {}", "e".repeat(100))),
        ),
        ("set:16", Value::Set(words("-1 2"))),
        ("set:32", Value::Set(words("-70000 2"))),
        ("set:64", Value::Set(words("-5000000000 2"))),
        ("set:small", Value::Set(words("a 1"))),
        (
            "set:large",
            Value::Set(words(&format!("a {}", "b".repeat(2_000)))),
        ),
        (
            "zset:small",
            zset("low half 7 high", &[-infinity, 1.5, 3.0, infinity]),
        ),
        (
            "zset:large",
            zset("a b c d e", &[-infinity, -0.25, 0.0, 1e100, infinity]),
        ),
    ];
    for snapshot in ALL {
        assert!(is_snapshot(snapshot) && check(snapshot).unwrap());
        let found = convert(snapshot, PLAIN).unwrap();
        for (key, value) in expected.clone() {
            let expiry = matches!(key, "expiring" | "hash:small").then_some(YEAR_2100);
            assert_eq!(found.get(key, ""), Some((value, expiry)), "{key}");
        }
        let binary = &found.records[&(Bytes::from_static(b"binary\xff"), Bytes::new())];
        assert_eq!(binary.0, Value::String(Bytes::from_static(b"\xc1Rh\0")));
    }
}

#[test]
fn skipped_keys_are_reported_with_reason() {
    for snapshot in ALL {
        let mut skipped = vec![
            ("stream", SkipReason::Stream),
            ("expired", SkipReason::Expired),
            ("", SkipReason::KeyLength),
            ("elsewhere", SkipReason::OtherDatabase(3)),
        ];
        if WITH_FIELD_EXPIRY.contains(&snapshot) {
            skipped
                .extend(["fields:small", "fields:large"].map(|key| (key, SkipReason::FieldExpiry)));
        }
        if snapshot == REDIS_8 {
            skipped.extend([
                ("vectors", SkipReason::Module),
                ("array", SkipReason::Array),
            ]);
        }
        let found = convert(snapshot, PLAIN).unwrap();
        assert!(skipped.iter().all(|(key, _)| found.get(key, "").is_none()));
        let skipped = skipped.into_iter().map(|(key, why)| (bytes(key), why));
        assert_eq!(found.skipped, skipped.collect());
        let library = (snapshot != REDIS_6).then(|| SnapshotEntry::Functions(bytes("tools")));
        assert_eq!(found.non_key_entries, Vec::from_iter(library));
    }
}

#[test]
fn conversion_selects_requested_database() {
    let found = convert(
        REDIS_6,
        ImportTarget {
            database: 3,
            ..PLAIN
        },
    )
    .unwrap();
    assert_eq!(found.get("elsewhere", ""), Some((string("3"), None)));
    assert_eq!(found.records.len(), 1);
}

#[test]
fn value_is_skipped_only_above_bucket_size_limit() {
    let all = convert(REDIS_7_2, PLAIN).unwrap();
    for key in [
        "compressed",
        "list",
        "hash:large",
        "set:large",
        "zset:large",
    ] {
        let size = all.get(key, "").unwrap().0.encode().len();
        for (value_bytes_max, fits) in [(size, true), (size - 1, false), (1, false)] {
            let found = convert(
                REDIS_7_2,
                ImportTarget {
                    value_bytes_max,
                    ..PLAIN
                },
            )
            .unwrap();
            assert_eq!(found.get(key, "").is_some(), fits, "{key}");
            assert_eq!(
                found.skip_reason(key),
                (!fits).then_some(SkipReason::TooLarge)
            );
        }
    }
}

#[test]
fn sorted_bucket_gets_one_item_per_field_with_expiry() {
    for snapshot in WITH_FIELD_EXPIRY {
        let found = convert(snapshot, SORTED).unwrap();
        for (key, sort, value, expiry) in [
            ("string", "", "hello", None),
            ("hash:small", "hname", "Ada", Some(YEAR_2100)),
            ("fields:small", "hstays", "1", None),
            ("fields:small", "hgoes", "2", Some(YEAR_2100)),
            ("fields:large", "hstays", "1", None),
            ("fields:large", "hlater", "3", Some(YEAR_2100 + 5)),
            ("set:large", "sa", "", None),
        ] {
            assert_eq!(
                found.get(key, sort),
                Some((string(value), expiry)),
                "{key} {sort}"
            );
        }
        assert_eq!(found.skip_reason("set:large"), Some(SkipReason::TooLarge));
        assert_eq!(found.skip_reason("list"), Some(SkipReason::ListOrZset));
        assert_eq!(
            found.skip_reason("zset:small"),
            Some(SkipReason::ListOrZset)
        );
    }
}

#[test]
fn expired_hash_fields_are_dropped() {
    for snapshot in WITH_FIELD_EXPIRY {
        let found = convert(
            snapshot,
            ImportTarget {
                now_ms: YEAR_2100,
                ..PLAIN
            },
        )
        .unwrap();
        assert_eq!(
            found.get("fields:small", ""),
            Some((hash("stays", "1"), None))
        );
        assert_eq!(
            found.skip_reason("fields:large"),
            Some(SkipReason::FieldExpiry)
        );
    }
}

#[test]
fn module_data_is_skipped_and_reported() {
    // The name is "BAAAAAAA_". An integer, a float, a double and a string follow.
    let id = ((1_u64 << 58) + (63 << 10) + 1).to_be_bytes();
    let snapshot = snapshot_of(&[b"\xf7\x81", &id, b"\x02\x02\x03four\x04eight...\x05\x01x\0"]);
    let found = convert(&snapshot, PLAIN).unwrap();
    assert_eq!(
        found.non_key_entries,
        [SnapshotEntry::ModuleData(bytes("BAAAAAAA_"))]
    );
}

#[test]
fn truncation_and_bit_flips_are_always_detected() {
    for snapshot in [REDIS_6, REDIS_8] {
        for at in 0..snapshot.len() {
            assert!(
                matches!(check(&snapshot[..at]), Err(RdbError::Truncated)),
                "{at}"
            );
            let mut changed = snapshot.to_vec();
            changed[at] ^= 1 << (at % 8);
            assert!(check(&changed).is_err(), "{at}");
        }
    }
}

#[test]
fn corrupt_snapshot_error_names_cause() {
    let huge = b"\x81\xff\xff\xff\xff\xff\xff\xff\xff";
    let not_a_number = f64::NAN.to_le_bytes();
    let last = REDIS_6.len() - 1;
    for (snapshot, why) in [
        (b"id\tcity\n7\tOslo\n".to_vec(), "does not begin"),
        (b"REDIS0006\xff".to_vec(), "too old"),
        ([&REDIS_6[..last], &[!REDIS_6[last]]].concat(), "checksum"),
        ([REDIS_6, b"*1\r\n$4\r\nPING\r\n"].concat(), "append-only"),
        (snapshot_of(&[b"\x63\x01k"]), "unknown type 99"),
        (snapshot_of(&[b"\xfe", huge]), "database"),
        (snapshot_of(&[b"\0\x01k", huge]), "truncated"),
        (snapshot_of(&[b"\x02\x01k", huge, b"\x01a"]), "a length"),
        (snapshot_of(&[b"\0\x01k\xc3\x02\x03\x20\x00"]), "compressed"),
        (snapshot_of(&[b"\0\x01k\xc3\x02\x03\x00a"]), "compressed"),
        (
            snapshot_of(&[b"\0\x01k\xc3\x02", huge, b"\0a"]),
            "compressed",
        ),
        (
            snapshot_of(&[b"\x05\x01k\x01\x01a", &not_a_number]),
            "score",
        ),
        (
            snapshot_of(&[b"\x0b\x01k\x08\x02\0\0\0\xff\xff\xff\xff"]),
            "intset",
        ),
        (
            snapshot_of(&[b"\x0b\x01k\x09\0\0\0\0\x01\0\0\0a"]),
            "intset",
        ),
        // A field without a value.
        (
            snapshot_of(&[b"\x10\x01k\x09\x09\0\0\0\x01\0\x05\x01\xff"]),
            "listpack",
        ),
    ] {
        let error = check(&snapshot).unwrap_err().to_string();
        assert!(error.contains(why), "{why}: {error}");
    }
}

#[test]
fn hash_with_only_expired_fields_is_reported_expired() {
    let snapshot = snapshot_of(&[b"\x18\x01k", &5_u64.to_le_bytes(), b"\x01\x01\x01f\x01v"]);
    for target in [PLAIN, SORTED] {
        let found = convert(&snapshot, target).unwrap();
        assert_eq!(found.skip_reason("k"), Some(SkipReason::Expired));
    }
}

#[test]
fn huge_lzf_string_is_skipped_without_decompression() {
    // One letter, and references that repeat it 264 times each.
    let stored = [&b"\0a"[..], &b"\xe0\xff\0".repeat(100_000)].concat();
    let [before, after] = [300_002_u32, 26_400_001].map(u32::to_be_bytes);
    let snapshot = snapshot_of(&[b"\0\x01k\xc3\x80", &before, b"\x80", &after, &stored]);
    assert_eq!(
        convert(&snapshot, PLAIN).unwrap().skip_reason("k"),
        Some(SkipReason::TooLarge)
    );
}

#[test]
fn missing_checksum_and_trailing_eof_mark_are_accepted() {
    assert!(!check(&snapshot_of(&[b"\0\x01k\x01v"])).unwrap());
    assert!(check(&[REDIS_7_2, "5e".repeat(20).as_bytes()].concat()).unwrap());
}

proptest! {
    /// The import relies on this: after the check has passed, no key fails to be read.
    #[test]
    fn check_and_conversion_agree_on_corrupt_snapshots(
        snapshot in prop::sample::select(&ALL[..]),
        changes in prop::collection::vec(any::<(prop::sample::Index, u8)>(), 1..4),
        is_sorted: bool,
    ) {
        let mut changed = snapshot[..snapshot.len() - 8].to_vec();
        for (at, byte) in changes {
            *at.get_mut(&mut changed) = byte;
        }
        changed.extend([0; 8]);
        let converted = convert(&changed, ImportTarget { is_sorted, ..PLAIN });
        prop_assert_eq!(check(&changed).is_ok(), converted.is_ok());
    }
}

#[test]
fn aof_base_and_cluster_shard_are_detected() {
    let base = snapshot_of(&[b"\xfa\x08aof-base\xc0\x01"]);
    assert!(matches!(check(&base), Err(RdbError::AppendOnlyBase)));
    for (entry, is_cluster_shard) in [
        (&b"\xfa\x08aof-base\xc0\x00"[..], false),
        (b"\xf4\x07\x01\x00", true),
        (b"\xfa\x09slot-info\x057,1,0", true),
    ] {
        let snapshot = snapshot_of(&[entry]);
        let mut reader = SnapshotReader::new(&snapshot[..]).unwrap();
        assert_eq!(reader.next_entry().unwrap(), None);
        assert_eq!(reader.is_cluster_shard(), is_cluster_shard);
    }
}
