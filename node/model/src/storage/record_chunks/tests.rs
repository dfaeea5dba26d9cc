//! Tests writing and reassembling records with chunks.

use std::{cell::Cell, collections::BTreeMap, convert::Infallible};

use proptest::prelude::*;

use super::*;
use crate::{
    storage::{
        BucketId, RecordKey,
        format::{self, CorruptRecord, Record},
    },
    versions::{VersionSet, fixtures},
};

static KEY: RecordKey = RecordKey::new(0, BucketId(1), Bytes::from_static(b"key"));

#[derive(Clone, Default)]
struct Disk(BTreeMap<(Table, Bytes), Bytes>);

impl Disk {
    fn apply(&mut self, writes: Vec<Write>) {
        for write in writes {
            match write {
                Write::Put { table, key, value } => self.0.insert((table, key), value),
                Write::Delete { table, key } => self.0.remove(&(table, key)),
            };
        }
    }

    fn get(&self, table: Table, key: &[u8]) -> Option<Bytes> {
        self.0.get(&(table, Bytes::copy_from_slice(key))).cloned()
    }

    fn record(&self) -> Option<Bytes> {
        let head = self.get(Table::Objects, &KEY.store_key())?;
        let get = |table, key: &[u8]| Ok::<_, Infallible>(self.get(table, key));
        reassemble(&KEY.store_key(), head, get).unwrap()
    }
}

/// Returns a key's record after each of these writes: the size of the value, and whether it is blind.
fn record_history(writes: impl IntoIterator<Item = (usize, bool)>) -> Vec<Bytes> {
    let mut dot_allocator = fixtures::dot_allocator(1);
    let mut state = VersionSet::new();
    let write = |(id, (bytes, is_blind)): (u16, (usize, bool))| {
        let value = " ".repeat(bytes) + &id.to_string();
        let seen = if is_blind { vec![] } else { vec![&state] };
        let local = (id > 1).then_some(&state);
        state = fixtures::put(
            local,
            &mut dot_allocator,
            fixtures::numbered_op(1, id).id,
            &seen,
            Some(&value),
        );
        format::encode(&KEY, &Record::from_version_set(state.clone()))
    };
    (1..).zip(writes).map(write).collect()
}

fn replace(old: &[u8], new: &Bytes) -> Vec<Write> {
    store_writes_for_record(KEY.store_key(), Some(new), [old].into_iter())
}

fn stored_bytes(records: &[Bytes]) -> usize {
    let all = records.windows(2).flat_map(|pair| replace(&pair[0], &pair[1]));
    all.map(|write| write.size_bytes()).sum::<usize>() / (records.len() - 1)
}

#[test]
fn adding_small_sibling_does_not_rewrite_large_value() {
    let records = record_history([(100_000, true), (100, true)]);
    assert!(stored_bytes(&records) < 300);
}

#[test]
fn hot_key_write_does_not_rewrite_all_op_ids() {
    let records = record_history(vec![(100, false); 3_000]);
    assert!(records[2_000].len() > 12_000);
    let each = stored_bytes(&records[2_000..]);
    assert!(each < 1_400, "{each}");
}

#[test]
fn missing_or_altered_chunk_fails_checksum() {
    let record = &record_history([(100_000, true)])[0];
    let mut disk = Disk::default();
    disk.apply(replace(&[], record));
    let key = chunk_keys(&KEY.store_key(), record).next().unwrap();
    let table = Table::Chunks;
    let value = vec![0; 100_000].into();
    let key_again = key.clone();
    for write in [Write::Put { table, key, value }, Write::Delete { table, key: key_again }] {
        disk.apply(vec![write]);
        let decoded = format::decode(&KEY, &disk.record().unwrap());
        assert_eq!(decoded, Err(CorruptRecord::Checksum));
    }
}

#[test]
fn chunk_read_racing_with_write_returns_newer_record() {
    let records = record_history([(100_000, true), (100_000, false)]);
    let mut disk = Disk::default();
    disk.apply(replace(&[], &records[0]));
    let head = disk.get(Table::Objects, &KEY.store_key()).unwrap();
    for new in [Some(&records[1]), None] {
        let mut disk = disk.clone();
        let reads = Cell::new(0);
        disk.apply(store_writes_for_record(KEY.store_key(), new, [&records[0][..]].into_iter()));
        let get = |table, key: &[u8]| {
            reads.set(reads.get() + 1);
            Ok::<_, Infallible>(disk.get(table, key))
        };
        assert_eq!(reassemble(&KEY.store_key(), head.clone(), get), Ok(new.cloned()));
        assert!(reads.get() <= 3);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    /// All writes are in progress at once, and the disk rejects some of them.
    #[test]
    fn rejected_writes_leave_no_missing_or_orphaned_chunks(
        steps in prop::collection::vec(
            (prop::sample::select(vec![10, 600, 40_000]), any::<bool>(), any::<bool>()),
            1..50,
        ),
    ) {
        let records = record_history(steps.iter().map(|(bytes, is_blind, _)| (*bytes, *is_blind)));
        let mut disk = Disk::default();
        let mut earlier = vec![&[][..]];
        for (record, (_, _, is_rejected)) in records.iter().zip(&steps) {
            let batch = store_writes_for_record(KEY.store_key(), Some(record), earlier.iter().copied());
            earlier.push(record);
            if *is_rejected {
                continue;
            }
            disk.apply(batch);
            prop_assert_eq!(disk.record(), Some(record.clone()));
            prop_assert_eq!(disk.0.len(), 1 + chunk_keys(&KEY.store_key(), record).count());
            prop_assert!(format::decode(&KEY, record).is_ok());
        }
        disk.apply(store_writes_for_record(KEY.store_key(), None, earlier.into_iter()));
        prop_assert!(disk.0.is_empty());
    }
}
