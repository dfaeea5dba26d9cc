//! Stores the large, rarely changing parts of a record separately, so that a write need not rewrite them.
//!
//! A large value or a segment of operation ids is a *chunk*. Chunks are at the end of the encoded record. The
//! bytes before them are the *head*, which lists them:
//!
//! ```text
//! header | length of the head u32 | count | for each chunk: length, hash u64 | body | chunks
//! ```
//!
//! [`Table::Objects`] has the head, and [`Table::Chunks`] each chunk, under the record's key and the chunk's
//! hash. A write stores the head and the new chunks, and deletes those that are no longer listed, in one
//! batch. Reads and scans return whole records, so chunks are invisible to other code.

use std::ops::Range;

use bytes::{BufMut as _, Bytes, BytesMut};
use smallvec::SmallVec;
use twox_hash::XxHash3_64;

use super::command::{Table, Write};
use crate::{
    sorted_set::SortedSet,
    versions::codec::{self, Malformed, Reader},
};

/// The length of a record's header: magic, version, flags and checksum.
pub(super) const HEADER_BYTES: usize = 7;
/// The first byte of a record.
pub(super) const MAGIC: u8 = b'Q';
/// The flag of a record that has chunks.
pub(super) const FLAG_HAS_CHUNKS: u8 = 0x80;

/// The byte range of a chunk in its record.
#[derive(Clone, Debug)]
pub(super) struct ChunkByteRange {
    pub(super) range: Range<usize>,
    hash: u64,
}

/// Returns the key in [`Table::Chunks`] of the chunk with this hash. `record` is the key of its record.
fn chunk_store_key(record: &[u8], hash: u64) -> Bytes {
    [record, &hash.to_be_bytes()].concat().into()
}

/// The byte ranges of an encoded record's body and chunks.
#[derive(Clone, Debug)]
pub(super) struct RecordLayout {
    /// The byte range of the body. The head ends with it.
    pub(super) body: Range<usize>,
    pub(super) chunks: SmallVec<ChunkByteRange, 2>,
}

impl RecordLayout {
    /// Parses the layout from a record or its head, without verifying the checksum.
    pub(super) fn parse(bytes: &[u8]) -> Result<Self, Malformed> {
        let mut reader = Reader::new(bytes);
        reader.read_array::<HEADER_BYTES>()?;
        let mut chunks = SmallVec::new();
        if !has_chunk_flag(bytes) {
            let body = HEADER_BYTES..bytes.len();
            return Ok(Self { body, chunks });
        }
        let head = u32::from_le_bytes(reader.read_array()?) as usize;
        let mut start = head;
        for _ in 0..reader.read_count(1 + 8)? {
            let length = usize::try_from(reader.read_varint()?).map_err(|_| Malformed)?;
            let end = start.checked_add(length).ok_or(Malformed)?;
            let hash = u64::from_le_bytes(reader.read_array()?);
            let range = start..end;
            chunks.push(ChunkByteRange { range, hash });
            start = end;
        }
        let body = bytes.len() - reader.remaining()..head;
        let fits = body.start <= head && head <= bytes.len() && !chunks.is_empty();
        fits.then_some(Self { body, chunks }).ok_or(Malformed)
    }

    /// Returns the layout of a record, or `None` if it is malformed or has no chunks.
    fn parse_if_chunked(bytes: &[u8]) -> Option<Self> {
        has_chunk_flag(bytes).then(|| Self::parse(bytes).ok()).flatten()
    }

    /// True if `bytes` end with exactly the listed chunks.
    pub(super) fn has_intact_chunks(&self, bytes: &[u8]) -> bool {
        let end = self.chunks.last().map_or(self.body.end, |last| last.range.end);
        let is_intact =
            |chunk: &ChunkByteRange| XxHash3_64::oneshot(&bytes[chunk.range.clone()]) == chunk.hash;
        end == bytes.len() && self.chunks.iter().all(is_intact)
    }
}

const fn has_chunk_flag(record: &[u8]) -> bool {
    matches!(record, [MAGIC, _, flags, ..] if *flags & FLAG_HAS_CHUNKS != 0)
}

/// Appends the list of chunks to a header. [`append_chunks`] must follow after the body.
pub(super) fn put_chunk_list(out: &mut BytesMut, chunks: &[Bytes]) {
    out.put_u32_le(0);
    codec::put_count(out, chunks.len());
    for chunk in chunks {
        codec::put_count(out, chunk.len());
        out.put_u64_le(XxHash3_64::oneshot(chunk));
    }
}

/// Ends the head, and appends the chunks.
pub(super) fn append_chunks(out: &mut BytesMut, chunks: &[Bytes]) {
    let head = u32::try_from(out.len()).expect("a record is far smaller than 4 GiB");
    out[HEADER_BYTES..][..4].copy_from_slice(&head.to_le_bytes());
    for chunk in chunks {
        out.put_slice(chunk);
    }
}

/// True if a record has chunks.
pub fn is_chunked(record: &[u8]) -> bool {
    RecordLayout::parse_if_chunked(record).is_some()
}

/// Returns the keys in [`Table::Chunks`] that a record lists. `key` is its key in [`Table::Objects`].
pub fn chunk_keys(key: &[u8], record: &[u8]) -> impl Iterator<Item = Bytes> {
    listed_chunks(record).into_iter().map(|chunk| chunk_store_key(key, chunk.hash))
}

fn listed_chunks(record: &[u8]) -> SmallVec<ChunkByteRange, 2> {
    RecordLayout::parse(record).map_or_else(|_| SmallVec::new(), |layout| layout.chunks)
}

/// Returns the writes that store the record `new` under `key`, or delete the record if `new` is `None`.
///
/// `earlier` has every record that the disk may hold when these writes are applied: the durable one, and
/// those of writes in progress, which a full disk may reject. Empty bytes stand for no record.
pub fn store_writes_for_record<'a>(
    key: Bytes,
    new: Option<&Bytes>,
    earlier: impl Iterator<Item = &'a [u8]>,
) -> Vec<Write> {
    // Reserve space for the update of the record's Merkle leaf, which `anti_entropy` adds to the batch.
    let mut writes = Vec::with_capacity(2);
    let earlier: SmallVec<_, 4> = earlier.collect();
    if let Some(new) = new
        && !has_chunk_flag(new)
        && !earlier.iter().copied().any(has_chunk_flag)
    {
        writes.push(Write::Put { table: Table::Objects, key, value: new.clone() });
        return writes;
    }
    let hashes = |chunks: &[ChunkByteRange]| chunks.iter().map(|chunk| chunk.hash).collect();
    let earlier: SmallVec<SortedSet<u64>, 2> =
        earlier.into_iter().map(|record| hashes(&listed_chunks(record))).collect();
    let layout = new.and_then(|new| RecordLayout::parse_if_chunked(new));
    let chunks = layout.as_ref().map_or(&[][..], |layout| &layout.chunks);
    let kept = hashes(chunks);
    let dropped = earlier.iter().flat_map(SortedSet::iter).filter(|hash| !kept.contains(hash));
    let table = Table::Chunks;
    for hash in dropped.copied().collect::<SortedSet<u64>>().iter() {
        writes.push(Write::Delete { table, key: chunk_store_key(&key, *hash) });
    }
    let Some(new) = new else {
        let table = Table::Objects;
        writes.push(Write::Delete { table, key });
        return writes;
    };
    for chunk in chunks {
        if !earlier.iter().all(|stored| stored.contains(&chunk.hash)) {
            let key = chunk_store_key(&key, chunk.hash);
            let value = new.slice(chunk.range.clone());
            writes.push(Write::Put { table, key, value });
        }
    }
    let head = layout.as_ref().map_or(new.len(), |layout| layout.body.end);
    let table = Table::Objects;
    let value = new.slice(..head);
    writes.push(Write::Put { table, key, value });
    writes
}

/// Completes a value of [`Table::Objects`] with its chunks, which `get` reads from the store.
///
/// A write may replace the record between these reads. The result is then the newer record, or `None` if
/// it was deleted. If a chunk is lost, the result is the head alone, which decodes as a corrupt record.
///
/// # Errors
///
/// If `get` fails.
pub fn reassemble<E>(
    key: &[u8],
    mut head: Bytes,
    get: impl Fn(Table, &[u8]) -> Result<Option<Bytes>, E>,
) -> Result<Option<Bytes>, E> {
    while let Some(layout) =
        RecordLayout::parse_if_chunked(&head).filter(|parts| parts.body.end == head.len())
    {
        let found =
            layout.chunks.iter().map(|chunk| get(Table::Chunks, &chunk_store_key(key, chunk.hash)));
        if let Some(mut parts) = found.collect::<Result<Option<Vec<Bytes>>, E>>()? {
            parts.insert(0, head);
            return Ok(Some(parts.concat().into()));
        }
        match get(Table::Objects, key)? {
            Some(newer) if newer != head => head = newer,
            same => return Ok(same),
        }
    }
    Ok(Some(head))
}

#[cfg(test)]
mod tests;
