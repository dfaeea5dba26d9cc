//! The encoding of a document's state.
//!
//! ```text
//! document: time of the last delete | root field
//! partial:  hash of the whole document u64 | expiry of the omitted entries | document
//! field:    name | 2 * entries + has children | entries | (count | children)?
//! entry:    flags | origin? | expiry? | text? | (count | superseded tags u64)?
//! origin:   index of the actor in the vector | distance below its counter | tag u64 | difference of dates
//! ```
//!
//! An entry leaves out its origin and its expiry if they equal those of the entry before it.

use bytes::{BufMut as _, Bytes, BytesMut};

use crate::{
    json::{DEPTH_MAX, FIELDS_MAX},
    versions::{
        Dot, VersionVector,
        codec::{self, Malformed, Reader},
        mode::document::{
            resolved_view::DocumentSize,
            state::{
                DeltaOmittedFields, Document, Expiry, Field, FieldContent, FieldEntry,
                OriginatingWrite, RequestDedupTag,
            },
        },
    },
};

const KIND_OBJECT: u8 = 0;
const KIND_LEAF: u8 = 1;
const KIND_EXPIRED: u8 = 2;
const IS_SUPERSEDED: u8 = 4;
const HAS_ORIGINATING_WRITE: u8 = 8;
const HAS_EXPIRY: u8 = 16;
const HAS_SUPERSEDED_TAGS: u8 = 32;

/// The typical encoded size of a field beyond its JSON text, if its origin (dot, tag, time) is stored.
const FIELD_OVERHEAD_BYTES: usize = 14;

/// Estimates how much longer the encoding is than the document's JSON text.
pub(super) fn estimated_metadata_bytes(document: &Document) -> usize {
    DocumentSize::measure(&document.root).fields * FIELD_OVERHEAD_BYTES
}

pub(super) fn put_document(out: &mut BytesMut, document: &Document, vector: &VersionVector) {
    if let Some(omitted) = document.omitted {
        out.put_u64_le(omitted.hash);
        put_expiry(out, omitted.expiry);
    }
    codec::put_varint(out, document.deleted_at_ms);
    let mut coder = FieldEntryCodec::new(vector);
    document.root.for_each_field(&mut |field| {
        put_text(out, &field.name);
        let has_children = !field.children.is_empty();
        codec::put_count(out, 2 * field.entries.len() + usize::from(has_children));
        for entry in &field.entries {
            coder.put_entry(out, entry);
        }
        if has_children {
            codec::put_count(out, field.children.len());
        }
    });
}

/// Decodes a document. `reader` must read from `record`, so that names and values can share its buffer.
pub(super) fn read_document(
    reader: &mut Reader<'_>,
    record: &Bytes,
    vector: &VersionVector,
    is_partial: bool,
) -> Result<Document, Malformed> {
    let omitted = if is_partial {
        Some(DeltaOmittedFields {
            hash: u64::from_le_bytes(reader.read_array()?),
            expiry: read_expiry(reader)?,
        })
    } else {
        None
    };
    let deleted_at_ms = reader.read_varint()?;
    let mut coder = FieldEntryCodec { is_partial, ..FieldEntryCodec::new(vector) };
    let root = coder.read_field(reader, record, 0)?;
    Ok(Document { root, deleted_at_ms, omitted })
}

fn put_expiry(out: &mut BytesMut, expiry: Expiry) {
    codec::put_varint(out, expiry.set_at_ms);
    // Adding one wraps "never" (`u64::MAX`) to zero, which takes a single byte.
    codec::put_varint(out, expiry.end_ms.wrapping_add(1));
}

fn read_expiry(reader: &mut Reader<'_>) -> Result<Expiry, Malformed> {
    Ok(Expiry { set_at_ms: reader.read_varint()?, end_ms: reader.read_varint()?.wrapping_sub(1) })
}

fn put_text(out: &mut BytesMut, text: &[u8]) {
    codec::put_count(out, text.len());
    out.put_slice(text);
}

fn read_text(reader: &mut Reader<'_>, record: &Bytes) -> Result<Bytes, Malformed> {
    let length = reader.read_count(1)?;
    Ok(record.slice_ref(reader.read_slice(length)?))
}

/// State for encoding each field entry relative to the record's version vector and the previous entry.
struct FieldEntryCodec<'a> {
    vector: &'a VersionVector,
    last_origin: Option<OriginatingWrite>,
    last_expiry: Expiry,
    /// True if a field may be empty, which stands for its removal.
    is_partial: bool,
}

impl<'a> FieldEntryCodec<'a> {
    const fn new(vector: &'a VersionVector) -> Self {
        Self { vector, last_origin: None, last_expiry: Expiry::NO_EXPIRY, is_partial: false }
    }

    fn previous_entry_time_ms(&self) -> u64 {
        self.last_origin.map_or(0, |origin| origin.date_ms)
    }

    /// Returns the flags of the next entry, and makes it the previous one.
    fn next_entry_flags(&mut self, entry: &FieldEntry) -> u8 {
        let content = match entry.content {
            FieldContent::Object => KIND_OBJECT,
            FieldContent::Leaf(_) => KIND_LEAF,
            FieldContent::Expired => KIND_EXPIRED,
        };
        let flags = content
            | (IS_SUPERSEDED * u8::from(entry.is_superseded))
            | (HAS_SUPERSEDED_TAGS * u8::from(!entry.supersedes.is_empty()))
            | (HAS_ORIGINATING_WRITE * u8::from(self.last_origin != Some(entry.origin)))
            | (HAS_EXPIRY * u8::from(self.last_expiry != entry.expiry));
        self.last_origin = Some(entry.origin);
        self.last_expiry = entry.expiry;
        flags
    }

    fn put_entry(&mut self, out: &mut BytesMut, entry: &FieldEntry) {
        let previous_ms = self.previous_entry_time_ms();
        let flags = self.next_entry_flags(entry);
        out.put_u8(flags);
        if flags & HAS_ORIGINATING_WRITE != 0 {
            let OriginatingWrite { dot, tag, date_ms } = entry.origin;
            let index = self
                .vector
                .search_actor(dot.actor)
                .expect("a record's version vector covers its fields");
            codec::put_count(out, index);
            codec::put_varint(out, self.vector.entries()[index].1 - dot.n);
            out.put_u64_le(tag.0);
            codec::put_signed_varint(out, date_ms.wrapping_sub(previous_ms).cast_signed());
        }
        if flags & HAS_EXPIRY != 0 {
            put_expiry(out, entry.expiry);
        }
        if let FieldContent::Leaf(text) = &entry.content {
            put_text(out, text);
        }
        if flags & HAS_SUPERSEDED_TAGS != 0 {
            codec::put_count(out, entry.supersedes.len());
            entry.supersedes.iter().for_each(|tag| out.put_u64_le(tag.0));
        }
    }

    fn read_field(
        &mut self,
        reader: &mut Reader<'_>,
        record: &Bytes,
        depth: usize,
    ) -> Result<Field, Malformed> {
        let mut field = Field { name: read_text(reader, record)?, ..Field::default() };
        let shape = reader.read_varint()?;
        for _ in 0..shape / 2 {
            field.entries.push(self.read_entry(reader, record)?);
        }
        if shape % 2 == 1 {
            let count = reader.read_count(2)?;
            if count == 0 || depth > DEPTH_MAX {
                return Err(Malformed);
            }
            field.children.reserve_exact(count.min(FIELDS_MAX));
            for _ in 0..count {
                field.children.push(self.read_field(reader, record, depth + 1)?);
            }
        }
        let is_valid = str::from_utf8(&field.name).is_ok()
            && (depth == 0 || self.is_partial || !field.is_empty())
            && field.entries.is_sorted_by(|a, b| a.origin.dot < b.origin.dot)
            && field.children.is_sorted_by(|a, b| a.name < b.name);
        is_valid.then_some(field).ok_or(Malformed)
    }

    fn read_entry(
        &mut self,
        reader: &mut Reader<'_>,
        record: &Bytes,
    ) -> Result<FieldEntry, Malformed> {
        let flags = reader.read_byte()?;
        let origin = match flags & HAS_ORIGINATING_WRITE {
            0 => self.last_origin.ok_or(Malformed)?,
            _ => self.read_originating_write(reader)?,
        };
        let expiry = match flags & HAS_EXPIRY {
            0 => self.last_expiry,
            _ => read_expiry(reader)?,
        };
        let content = match flags
            & !(IS_SUPERSEDED | HAS_ORIGINATING_WRITE | HAS_EXPIRY | HAS_SUPERSEDED_TAGS)
        {
            KIND_OBJECT => FieldContent::Object,
            KIND_LEAF => FieldContent::Leaf(read_text(reader, record)?),
            KIND_EXPIRED => FieldContent::Expired,
            _ => return Err(Malformed),
        };
        let hidden = match flags & HAS_SUPERSEDED_TAGS {
            0 => 0,
            _ => reader.read_count(8)?,
        };
        let hides =
            (0..hidden).map(|_| reader.read_array().map(u64::from_le_bytes).map(RequestDedupTag));
        let entry = FieldEntry {
            origin,
            content,
            expiry,
            is_superseded: flags & IS_SUPERSEDED != 0,
            supersedes: hides.collect::<Result<_, _>>()?,
        };
        (self.next_entry_flags(&entry) == flags).then_some(entry).ok_or(Malformed)
    }

    fn read_originating_write(
        &self,
        reader: &mut Reader<'_>,
    ) -> Result<OriginatingWrite, Malformed> {
        let index = usize::try_from(reader.read_varint()?).map_err(|_| Malformed)?;
        let (actor, counter) = *self.vector.entries().get(index).ok_or(Malformed)?;
        let n = counter.checked_sub(reader.read_varint()?).filter(|n| *n > 0).ok_or(Malformed)?;
        Ok(OriginatingWrite {
            dot: Dot { actor, n },
            tag: RequestDedupTag(u64::from_le_bytes(reader.read_array()?)),
            date_ms: self
                .previous_entry_time_ms()
                .wrapping_add_signed(reader.read_signed_varint()?),
        })
    }
}
