//! Turns the keys of a snapshot into the records that Redis commands read from a bucket.

use std::io::BufRead;

use bytes::Bytes;
use quorate_wire::{
    Name,
    record_name::{KEY_BYTES_MAX, SORT_KEY_BYTES_MAX},
};

use super::{
    primitives::RdbErrorAtOffset,
    reader::{SnapshotKey, SnapshotReader},
    values::ValueElement,
};
use crate::{
    command_plan::{HASH_FIELD_SORT_KEY_PREFIX, SET_MEMBER_SORT_KEY_PREFIX},
    document_as_hash,
    value::Value,
};

/// Why a key of a snapshot is not imported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SkipReason {
    /// The value is a stream.
    Stream,
    /// The value is an array.
    Array,
    /// The value's type is defined by a Redis module.
    Module,
    /// The hash has per-field expiry, which requires a sorted bucket.
    FieldExpiry,
    /// The value is a list or a sorted set, and the bucket is sorted.
    ListOrZset,
    /// The bucket stores documents, and the value cannot become one.
    NotDocument,
    /// The value exceeds the bucket's limits. In a sorted bucket, the members that fit are still imported.
    TooLarge,
    /// The key is empty or too long.
    KeyLength,
    /// The key has expired, or has no unexpired elements.
    Expired,
    /// The key is in another database, which has this number.
    OtherDatabase(u16),
}

/// A record to import: a whole key or, in a sorted bucket, one field or member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotRecord {
    /// The key, and the sort key of an item.
    pub name: Name,
    /// The value as the bucket stores it.
    pub value: Bytes,
    /// When the value expires, in Unix milliseconds.
    pub expires_at_ms: Option<u64>,
}

/// The selection of keys to import, and the settings of the destination bucket.
#[derive(Clone, Copy, Debug)]
pub struct RdbImportSettings {
    /// The number of the database in the snapshot.
    pub database: u16,
    /// True if the bucket stores each field and member as an item.
    pub is_sorted: bool,
    /// True if the bucket stores each hash as a JSON document.
    pub is_document: bool,
    /// The bucket's maximum value size, in bytes.
    pub value_bytes_max: usize,
    /// The current time in Unix milliseconds. Keys that have expired by then are skipped.
    pub now_ms: u64,
}

impl RdbImportSettings {
    /// Reads the value of `key`, which `reader` has just returned, and passes its records to `write`.
    /// Returns the reason if all or part of the key is skipped. Fails if the snapshot is unreadable.
    pub fn key_to_records(
        &self,
        reader: &mut SnapshotReader<impl BufRead>,
        key: &SnapshotKey,
        mut write: impl FnMut(SnapshotRecord),
    ) -> Result<Option<SkipReason>, RdbErrorAtOffset> {
        if key.database != self.database {
            return Ok(Some(SkipReason::OtherDatabase(key.database)));
        }
        if self.is_expired(key.expires_at_ms) {
            return Ok(Some(SkipReason::Expired));
        }
        if key.name.is_empty() || key.name.len() > KEY_BYTES_MAX {
            return Ok(Some(SkipReason::KeyLength));
        }
        let mut skip_reason = None;
        let mut is_live = false;
        let mut builder = ValueBuilder::default();
        reader.read_value_elements(&mut |element| {
            let added = match element {
                ValueElement::Field(_, _, expires_at_ms) if self.is_expired(expires_at_ms) => {
                    return;
                }
                ValueElement::Field(_, _, Some(_)) if self.is_document => {
                    Err(SkipReason::NotDocument)
                }
                ValueElement::Field(name, value, expires_at_ms) if self.is_sorted => self
                    .field_or_member_record(
                        key,
                        [HASH_FIELD_SORT_KEY_PREFIX, &name],
                        value,
                        expires_at_ms,
                    )
                    .map(&mut write),
                ValueElement::Member(name) if self.is_sorted => self
                    .field_or_member_record(
                        key,
                        [SET_MEMBER_SORT_KEY_PREFIX, &name],
                        Bytes::new(),
                        None,
                    )
                    .map(&mut write),
                ValueElement::ZsetMember(..) | ValueElement::ListItem(_) if self.is_sorted => {
                    Err(SkipReason::ListOrZset)
                }
                ValueElement::String(_)
                | ValueElement::Field(..)
                | ValueElement::Member(_)
                | ValueElement::ZsetMember(..)
                | ValueElement::ListItem(_)
                | ValueElement::TooLarge
                | ValueElement::Stream
                | ValueElement::Array
                | ValueElement::Module => builder.add_element(element, self.value_bytes_max),
            };
            skip_reason = skip_reason.or_else(|| added.err());
            is_live = true;
        })?;
        if !is_live {
            return Ok(Some(SkipReason::Expired));
        }
        if let (None, Some(value)) = (skip_reason, builder.value) {
            let encoded = if self.is_document {
                document_as_hash::value_to_document(&value)
            } else {
                Some(value.encode())
            };
            let Some(value) = encoded else {
                return Ok(Some(SkipReason::NotDocument));
            };
            if value.len() > self.value_bytes_max {
                return Ok(Some(SkipReason::TooLarge));
            }
            write(SnapshotRecord {
                name: Name::from_key(key.name.clone()),
                value,
                expires_at_ms: key.expires_at_ms,
            });
        }
        Ok(skip_reason)
    }

    fn is_expired(&self, expires_at_ms: Option<u64>) -> bool {
        expires_at_ms.is_some_and(|at| at <= self.now_ms)
    }

    /// Returns the item for a field or member. It expires with its key, or earlier.
    fn field_or_member_record(
        &self,
        key: &SnapshotKey,
        sort: [&[u8]; 2],
        value: Bytes,
        expires_at_ms: Option<u64>,
    ) -> Result<SnapshotRecord, SkipReason> {
        let sort = sort.concat();
        let value = Value::String(value).encode();
        if sort.len() > SORT_KEY_BYTES_MAX || value.len() > self.value_bytes_max {
            return Err(SkipReason::TooLarge);
        }
        Ok(SnapshotRecord {
            name: Name::new(key.name.clone(), sort),
            value,
            expires_at_ms: expires_at_ms.into_iter().chain(key.expires_at_ms).min(),
        })
    }
}

/// Collects the elements of a key into a single value.
#[derive(Default)]
struct ValueBuilder {
    value: Option<Value>,
    /// The encoded value has at least this many bytes.
    bytes: usize,
}

impl ValueBuilder {
    /// Adds an element. Fails if its type is unsupported, or the value already exceeds `bytes_max`.
    fn add_element(&mut self, element: ValueElement, bytes_max: usize) -> Result<(), SkipReason> {
        if self.bytes > bytes_max {
            return Err(SkipReason::TooLarge);
        }
        // `MessagePack` puts two bytes or more before each string.
        self.bytes += 2 + element.byte_len();
        match (element, &mut self.value) {
            (ValueElement::Stream, _) => return Err(SkipReason::Stream),
            (ValueElement::Array, _) => return Err(SkipReason::Array),
            (ValueElement::Module, _) => return Err(SkipReason::Module),
            (ValueElement::TooLarge, _) => return Err(SkipReason::TooLarge),
            (ValueElement::Field(_, _, Some(_)), _) => return Err(SkipReason::FieldExpiry),
            (ValueElement::Field(name, text, _), Some(Value::Hash(hash))) => {
                _ = hash.insert(name, text);
            }
            (ValueElement::Member(name), Some(Value::Set(set))) => _ = set.insert(name),
            (ValueElement::ZsetMember(name, score), Some(Value::Zset(set))) => {
                _ = set.insert(name, score);
            }
            (ValueElement::ListItem(text), Some(Value::List(list))) => list.push_back(text),
            (ValueElement::String(text), first) => *first = Some(Value::String(text)),
            (ValueElement::Field(name, text, _), first) => {
                *first = Some(Value::Hash([(name, text)].into()));
            }
            (ValueElement::Member(name), first) => *first = Some(Value::Set([name].into())),
            (ValueElement::ZsetMember(name, score), first) => {
                *first = Some(Value::Zset([(name, score)].into()));
            }
            (ValueElement::ListItem(text), first) => *first = Some(Value::List([text].into())),
        }
        Ok(())
    }
}
