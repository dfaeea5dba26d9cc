//! The encoding of a record: what is stored for a key, and what replicas send each other.
//!
//! ```text
//! magic 'Q' | version | mode and flags | crc32c u32 | list of chunks? | body | chunks
//! body: version vector | versions | recent operations | dedup horizon? | state of the mode | vote? | base?
//! ```
//!
//! That is version 2. A record that lists retried writes has version 3, and its body ends with that list.
//!
//! Only a [`Delta`] has a base. It is sent, but never stored, and [`decode`] rejects it.
//!
//! The [chunks](record_chunks) are the large values in the order of their versions, followed by the segment
//! of operation ids.
//!
//! The checksum covers the bucket, the key, the first three bytes, the list of chunks with their hashes,
//! and the body. So it also detects a record stored under the wrong key, and corruption of dots. A decoded
//! record is encoded to the same bytes again. A reader never panics, and allocates no more than its input
//! justifies.
//!
//! The checksum detects accidents. It does not protect against an attacker who can write to the
//! disk.

mod counter;
mod document;
mod strong;

use bytes::{BufMut, Bytes, BytesMut};
use quorate_wire::ContentType;
use smallvec::SmallVec;

pub use self::strong::AcceptorState;
use super::record_chunks::{self, FLAG_HAS_CHUNKS, HEADER_BYTES, MAGIC, RecordLayout};
use crate::{
    key::RecordKey,
    versions::{
        Actor, Delta, Dot, HlcTimestamp, ModeState, OpHash, OpId, RecentOp, RecentOps, RetriedOps,
        Sibling, VersionSet, VersionVector,
        codec::{self, Malformed, Reader},
        strong::StrongState,
    },
};

/// The format version of a record that lists no retried writes.
pub const RECORD_VERSION: u8 = 2;
const RECORD_VERSION_WITH_RETRIES: u8 = 3;

const FLAG_MAY_LACK_WRITES: u8 = 1;
/// Flag bit: the record has dropped old ids from its list of recent operations. The body then includes
/// the time up to which ids were dropped.
const FLAG_HAS_EVICTED_OP_IDS: u8 = 2;
/// Flag bit: the record's body ends with the replica's Paxos [`AcceptorState`].
const FLAG_PAXOS_VOTE: u8 = 4;
/// The bytes are a delta, and the body ends with its base.
const FLAG_DELTA: u8 = 8;
/// Three bits of the flags byte hold the record's mode.
const MODE_MASK: u8 = 0x70;
const MODE_SIBLINGS: u8 = 0x00;
const MODE_LWW: u8 = 0x10;
const MODE_STRONG: u8 = 0x20;
const MODE_COUNTER: u8 = 0x30;
const MODE_DOCUMENT: u8 = 0x40;
/// The changed fields of a document. Only a delta may have this mode.
const MODE_PARTIAL_DOCUMENT: u8 = 0x50;
const HAS_VALUE: u8 = 1;
const HAS_EXPIRY: u8 = 2;
/// The version's value is the next chunk.
const VALUE_IS_IN_CHUNK: u8 = 4;
const HAS_CONTENT_TYPE: u8 = 8;
const HAS_TTL_RENEWAL: u8 = 16;

/// From this size, a value with siblings is stored as a chunk, because it will probably survive a write.
const CHUNK_BYTES_MIN_WITH_SIBLINGS: usize = 512;
/// From this size, a value is always stored as a chunk. The extra disk read matters little at this size.
const CHUNK_BYTES_MIN: usize = 32 << 10;

/// Minimum encoded size of a version without its value, in bytes.
const SIBLING_METADATA_BYTES_MIN: usize = 36;
/// Typical encoded size of a version without its value, in bytes.
const SIBLING_METADATA_BYTES_TYPICAL: usize = 33 + 2 + 2 + 6 + 6 + 3;
/// Minimum and typical encoded size, in bytes, of an entry in a record's list of recent operations.
const RECENT_OP_BYTES_MIN: usize = OpHash::BYTES + 4 + 1;
const RECENT_OP_BYTES_TYPICAL: usize = OpHash::BYTES + 4 + 2;
/// A delta is sent only if it saves this many bytes, and a fifth of the record. Otherwise the second
/// encoding, and the risk of a missing base, cost more than it gains.
const DELTA_SAVED_BYTES_MIN: usize = 128;

/// The record of a key on a replica.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Record {
    /// The key's versions and their version vector.
    pub version_set: VersionSet,
    /// True if this replica lost an earlier state of the key, and has not yet recovered it from all
    /// others. The record must not count towards a read quorum.
    pub suspect: bool,
    /// This replica's Paxos acceptor state, for a strongly consistent key. Other replicas ignore it
    /// when they receive the record.
    pub vote: Option<AcceptorState>,
}

impl Record {
    /// True if this replica has promised a Paxos round above its state's, so a proposer is about to replace
    /// that state. Deleting the record would lose the promise.
    pub fn has_pending_paxos_promise(&self) -> bool {
        let round = self.version_set.ballot().map(|ballot| ballot.round);
        self.vote.is_some_and(|vote| round < Some(vote.promised))
    }

    /// Wraps a key's state in a record to send to other replicas: not marked as possibly incomplete
    /// (`suspect`), and without a Paxos vote.
    #[must_use]
    pub const fn from_version_set(version_set: VersionSet) -> Self {
        Self { version_set, suspect: false, vote: None }
    }
}

/// The bytes are not a valid record for this key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CorruptRecord {
    /// Too short, or without the magic byte.
    #[error("the data is not a valid record")]
    NotARecord,
    /// The record's format version is unknown: the record is corrupt, or a newer release wrote it.
    #[error(
        "the record has format {0}; this release supports {RECORD_VERSION} and {RECORD_VERSION_WITH_RETRIES}"
    )]
    UnknownVersion(u8),
    /// The checksum or the hash of a chunk does not match: the record is corrupt, or belongs to another key.
    #[error("the record's checksum does not match its content and key")]
    Checksum,
    /// The checksum matches, but the content is invalid.
    #[error("the record's checksum matches, but its content is malformed")]
    Malformed,
}

impl From<Malformed> for CorruptRecord {
    fn from(Malformed: Malformed) -> Self {
        Self::Malformed
    }
}

/// Encodes a record. The checksum binds it to its bucket and key.
#[must_use]
pub fn encode(key: &RecordKey, record: &Record) -> Bytes {
    encode_record_or_delta(key, record, &VersionVector::new()).bytes
}

/// Encodes a delta. Returns `None` if it saves too little compared to the full record of `record_bytes`
/// bytes, which should then be sent instead.
#[must_use]
pub fn encode_delta(key: &RecordKey, delta: Delta, record_bytes: usize) -> Option<Bytes> {
    let Delta { base, partial } = delta;
    let bytes = estimated_size(&partial) + codec::estimated_vector_size(&base);
    let is_worth = !base.is_empty() && is_delta_small_enough(bytes, record_bytes);
    is_worth.then(|| encode_record_or_delta(key, &Record::from_version_set(partial), &base).bytes)
}

fn is_delta_small_enough(delta_bytes: usize, record_bytes: usize) -> bool {
    delta_bytes + DELTA_SAVED_BYTES_MIN.max(record_bytes / 5) <= record_bytes
}

/// False if the versions added since `before` are already too large for [`encode_delta`], so that the delta
/// need not be built.
pub fn may_benefit_from_delta(
    after: &VersionSet,
    before: &VersionSet,
    record_bytes: usize,
) -> bool {
    let added = after
        .siblings()
        .filter(|(dot, _)| !before.version_vector().covers(*dot))
        .map(|(_, new)| SIBLING_METADATA_BYTES_TYPICAL + new.value.as_ref().map_or(0, Bytes::len));
    after.mode_behavior().has_computed_value() || is_delta_small_enough(added.sum(), record_bytes)
}

/// True if the header says that the bytes are a delta. Checks nothing else.
#[must_use]
pub fn is_delta(bytes: &[u8]) -> bool {
    bytes.get(2).is_some_and(|flags| flags & FLAG_DELTA != 0)
}

/// Encodes a record again without its Paxos vote. Returns `None` if it has no vote, or is corrupt.
pub fn strip_paxos_vote(store_key: &Bytes, bytes: &Bytes) -> Option<Bytes> {
    bytes.get(2).filter(|flags| *flags & FLAG_PAXOS_VOTE != 0)?;
    let key = RecordKey::parse_store_key(store_key)?;
    let mut record = decode(&key, bytes).ok()?;
    record.vote = None;
    Some(encode(&key, &record))
}

/// Encodes a record like [`encode`], and replaces its values and its segment of operation ids by slices of
/// the result. Otherwise each would keep alive the buffer of the request or older record that it came from.
pub fn encode_and_share_buffer(key: &RecordKey, record: &mut Record) -> Bytes {
    let EncodedRecord { bytes, head_bytes, version_ends } =
        encode_record_or_delta(key, record, &VersionVector::new());
    let siblings = record.version_set.siblings().len();
    let mut next_chunk = head_bytes;
    for (value, end) in record.version_set.values_mut().zip(version_ends) {
        match value {
            Some(value) if is_stored_as_chunk(value, siblings) => {
                next_chunk += value.len();
                *value = bytes.slice(next_chunk - value.len()..next_chunk);
            }
            Some(value) => *value = bytes.slice(end - value.len()..end),
            None => {}
        }
    }
    if strong_state_of(record.version_set.mode()).is_none() {
        let recent = record.version_set.recent_ops_mut();
        recent.replace_segment_buffer(bytes.slice(next_chunk..));
    }
    bytes
}

/// An encoded record, with the offsets of its values.
struct EncodedRecord {
    bytes: Bytes,
    /// The offset of the first chunk.
    head_bytes: usize,
    /// The offset at which each version ends. An inline value is the last field of its version.
    version_ends: SmallVec<usize, 4>,
}

/// True if a value is stored as a chunk, in a record with this many siblings.
const fn is_stored_as_chunk(value: &Bytes, siblings: usize) -> bool {
    value.len() >= if siblings > 1 { CHUNK_BYTES_MIN_WITH_SIBLINGS } else { CHUNK_BYTES_MIN }
}

fn collect_record_chunks(version_set: &VersionSet) -> SmallVec<Bytes, 2> {
    let siblings = version_set.siblings();
    let count = siblings.len();
    let stored = siblings.filter(|_| !version_set.mode_behavior().has_computed_value());
    let values = stored.filter_map(|(_, sibling)| sibling.value.as_ref());
    let segment = match strong_state_of(version_set.mode()) {
        Some(state) => strong::encode_older_ops_segment(state),
        None => version_set.recent_ops().segment_and_tail().0.clone(),
    };
    let large = values.filter(|value| is_stored_as_chunk(value, count)).cloned();
    large.chain(Some(segment).filter(|segment| !segment.is_empty())).collect()
}

/// Encodes a record. `base` is empty unless the record is a delta.
fn encode_record_or_delta(key: &RecordKey, record: &Record, base: &VersionVector) -> EncodedRecord {
    let version_set = &record.version_set;
    let chunks = collect_record_chunks(version_set);
    let mut out =
        BytesMut::with_capacity(estimated_size(version_set) + codec::estimated_vector_size(base));
    out.put_u8(MAGIC);
    out.put_u8(RECORD_VERSION);
    let suspect = if record.suspect { FLAG_MAY_LACK_WRITES } else { 0 };
    let horizon = if version_set.dedup_horizon_ms() == 0 { 0 } else { FLAG_HAS_EVICTED_OP_IDS };

    let vote = if record.vote.is_some() { FLAG_PAXOS_VOTE } else { 0 };
    // Placeholders: the flags and the checksum are known only after the body is encoded.
    out.put_u8(0);
    out.put_u32_le(0);
    if !chunks.is_empty() {
        record_chunks::put_chunk_list(&mut out, &chunks);
    }
    let nothing = VersionSet::new();
    let versions =
        if version_set.mode_behavior().has_computed_value() { &nothing } else { version_set };
    let vector = if version_set.mode_behavior().has_derived_version_vector() {
        nothing.version_vector()
    } else {
        version_set.version_vector()
    };
    codec::put_version_vector(&mut out, vector);
    codec::put_count(&mut out, versions.siblings().len());
    let mut version_ends = SmallVec::new();
    for (dot, sibling) in versions.siblings() {
        put_sibling(&mut out, version_set, dot, sibling);
        version_ends.push(out.len());
    }
    put_recent_ops(&mut out, version_set.recent_ops().segment_and_tail().1);
    if horizon != 0 {
        codec::put_varint(&mut out, version_set.dedup_horizon_ms());
    }
    let mode = put_mode_state(&mut out, version_set.mode(), vector);
    out[2] = mode | suspect | horizon | vote;
    if let Some(vote) = record.vote {
        strong::put_vote(&mut out, vote);
    }
    if !base.is_empty() {
        out[2] |= FLAG_DELTA;
        codec::put_version_vector(&mut out, base);
    }
    if let Some(retried) = version_set.recent_ops().retried.bytes() {
        out[1] = RECORD_VERSION_WITH_RETRIES;
        out.put_slice(retried);
    }
    let head_bytes = out.len();
    if !chunks.is_empty() {
        out[2] |= FLAG_HAS_CHUNKS;
        record_chunks::append_chunks(&mut out, &chunks);
    }
    let crc = checksum(key, &out[..head_bytes]);
    out[3..HEADER_BYTES].copy_from_slice(&crc.to_le_bytes());
    let bytes = out.freeze();
    EncodedRecord { bytes, head_bytes, version_ends }
}

/// Estimates the size of the encoded record, to allocate its buffer. Excess capacity would stay
/// allocated as long as the bytes live.
fn estimated_size(version_set: &VersionSet) -> usize {
    let listed = |length| length + if length < CHUNK_BYTES_MIN_WITH_SIBLINGS { 0 } else { 16 };
    let values: usize = version_set
        .siblings()
        .map(|(_, sibling)| {
            SIBLING_METADATA_BYTES_TYPICAL + listed(sibling.value.as_ref().map_or(0, Bytes::len))
        })
        .sum();
    let types = version_set.siblings().filter_map(|(_, sibling)| sibling.content_type.as_ref());
    let values = values + types.map(|text| 2 + text.as_str().len()).sum::<usize>();
    let horizon = if version_set.dedup_horizon_ms() == 0 { 0 } else { 6 };
    let (segment, tail) = version_set.recent_ops().segment_and_tail();
    let segment = if segment.is_empty() { 0 } else { segment.len() + 16 };
    let retried = version_set.recent_ops().retried.bytes().map_or(0, Bytes::len);
    let recent = segment + retried + tail.len() * RECENT_OP_BYTES_TYPICAL + 8 + horizon;
    let mode = 8 + match version_set.mode() {
        ModeState::Siblings | ModeState::Lww { .. } => 0,
        ModeState::Strong { state, .. } => strong::estimated_size(state),
        ModeState::Counter(state) => counter::estimated_size(state),
        ModeState::Document(state) => document::estimated_metadata_bytes(state),
    };
    HEADER_BYTES
        + codec::estimated_vector_size(version_set.version_vector())
        + 2
        + values
        + recent
        + mode
}

/// Returns a strong key's state, which supplies the record's segment of operation ids. `None` otherwise.
fn strong_state_of(mode: &ModeState) -> Option<&StrongState> {
    match mode {
        ModeState::Siblings
        | ModeState::Lww { .. }
        | ModeState::Counter(_)
        | ModeState::Document(_) => None,
        ModeState::Strong { state, .. } => Some(state),
    }
}

/// Appends the state specific to the record's mode, and returns the mode's bits for the flags byte.
fn put_mode_state(out: &mut BytesMut, mode: &ModeState, vector: &VersionVector) -> u8 {
    match mode {
        ModeState::Siblings => MODE_SIBLINGS,
        ModeState::Lww { timestamp } => {
            out.put_u64_le(timestamp.get());
            MODE_LWW
        }
        ModeState::Strong { round, state } => {
            out.put_u64_le(round.get());
            strong::put_strong_state(out, state);
            MODE_STRONG
        }
        ModeState::Counter(state) => {
            counter::put_counter(out, state);
            MODE_COUNTER
        }
        ModeState::Document(state) => {
            document::put_document(out, state, vector);
            state.omitted.map_or(MODE_DOCUMENT, |_| MODE_PARTIAL_DOCUMENT)
        }
    }
}

fn read_mode_state(
    reader: &mut Reader<'_>,
    code: u8,
    segment: &mut Bytes,
    record: &Bytes,
    vector: &VersionVector,
) -> Result<ModeState, Malformed> {
    let mut timestamp = || Ok(HlcTimestamp::new(u64::from_le_bytes(reader.read_array()?)));
    Ok(match code {
        MODE_SIBLINGS => ModeState::Siblings,
        MODE_LWW => ModeState::Lww { timestamp: timestamp()? },
        MODE_STRONG => ModeState::Strong {
            round: timestamp()?,
            state: Box::new(strong::read_strong_state(reader, &std::mem::take(segment))?),
        },
        MODE_COUNTER => ModeState::Counter(Box::new(counter::read_counter(reader)?)),
        MODE_DOCUMENT | MODE_PARTIAL_DOCUMENT => {
            let is_partial = code == MODE_PARTIAL_DOCUMENT;
            ModeState::Document(document::read_document(reader, record, vector, is_partial)?.into())
        }
        _ => return Err(Malformed),
    })
}

fn put_sibling(out: &mut BytesMut, version_set: &VersionSet, dot: Dot, sibling: &Sibling) {
    let index = version_set
        .version_vector()
        .search_actor(dot.actor)
        .expect("a version set's version vector covers its versions");
    codec::put_count(out, index);
    codec::put_varint(out, dot.n);
    let value = match &sibling.value {
        Some(value) if is_stored_as_chunk(value, version_set.siblings().len()) => VALUE_IS_IN_CHUNK,
        Some(_) => HAS_VALUE,
        None => 0,
    };
    let expiry = if sibling.expires_at_ms.is_some() { HAS_EXPIRY } else { 0 };
    let typed = sibling.content_type.as_ref().map_or(0, |_| HAS_CONTENT_TYPE);
    let renewed = if sibling.renewed_at_ms == 0 { 0 } else { HAS_TTL_RENEWAL };

    out.put_u8(value | expiry | typed | renewed);
    out.put_u64_le(sibling.op.principal);
    out.put_u128_le(sibling.op.id);
    out.put_u64_le(sibling.request_hash);
    codec::put_varint(out, sibling.written_at_ms);
    if let Some(at) = sibling.expires_at_ms {
        codec::put_varint(out, at);
    }
    if renewed != 0 {
        codec::put_varint(out, sibling.renewed_at_ms);
    }
    if let Some(content_type) = &sibling.content_type {
        codec::put_count(out, content_type.as_str().len());
        out.put_slice(content_type.as_str().as_bytes());
    }

    if let Some(bytes) = sibling.value.as_ref().filter(|_| value == HAS_VALUE) {
        codec::put_count(out, bytes.len());
        out.put_slice(bytes);
    }
}

/// Encodes the tail of the recent operations. Times are stored as differences from the newest.
fn put_recent_ops(out: &mut BytesMut, recent: &[RecentOp]) {
    codec::put_count(out, recent.len());
    let Some(newest) = recent.iter().map(|entry| entry.at_ms).max() else {
        return;
    };
    codec::put_varint(out, newest);
    for entry in recent {
        out.put_slice(&entry.op.to_bytes());
        out.put_u32_le(entry.request_hash);
        codec::put_varint(out, newest - entry.at_ms);
    }
}

/// Computes a record's checksum: over its bucket, its key, and its head except the checksum field.
fn checksum(key: &RecordKey, bytes: &[u8]) -> u32 {
    // Each call costs as much as a few hundred bytes do, so join the short parts.
    let mut prefix = Vec::with_capacity(32 + key.key.len());
    key.feed_to_hasher(|part| prefix.extend_from_slice(part));
    prefix.extend_from_slice(&bytes[..3]);
    crc32c::crc32c_append(crc32c::crc32c(&prefix), &bytes[HEADER_BYTES..])
}

/// Decodes the record of a key. Values are slices of `bytes`, not copies.
///
/// # Errors
///
/// If the bytes are not exactly what [`encode`] produces for this bucket and key.
pub fn decode(key: &RecordKey, bytes: &Bytes) -> Result<Record, CorruptRecord> {
    let (record, base) = decode_record_or_delta(key, bytes)?;
    base.is_empty().then_some(record).ok_or(CorruptRecord::Malformed)
}

/// True if a record has the right checksums. That is much cheaper than decoding it.
pub fn has_valid_checksums(key: &RecordKey, bytes: &[u8]) -> bool {
    verify_checksums(key, bytes).is_ok()
}

/// True if the header says that the record may lack writes. Checks no checksum.
#[must_use]
pub fn is_marked_suspect(bytes: &[u8]) -> bool {
    matches!(bytes, [_, _, flags, ..] if flags & FLAG_MAY_LACK_WRITES != 0)
}

/// Returns the flags and the layout of an intact record.
fn verify_checksums(key: &RecordKey, bytes: &[u8]) -> Result<(u8, RecordLayout), CorruptRecord> {
    let Some(header) = bytes.first_chunk::<HEADER_BYTES>() else {
        return Err(CorruptRecord::NotARecord);
    };
    let [magic, version, flags, crc @ ..] = *header;
    if magic != MAGIC {
        return Err(CorruptRecord::NotARecord);
    }
    if version != RECORD_VERSION && version != RECORD_VERSION_WITH_RETRIES {
        return Err(CorruptRecord::UnknownVersion(version));
    }
    let layout = RecordLayout::parse(bytes).map_err(|Malformed| CorruptRecord::Checksum)?;
    let head = &bytes[..layout.body.end];
    if u32::from_le_bytes(crc) != checksum(key, head) || !layout.has_intact_chunks(bytes) {
        return Err(CorruptRecord::Checksum);
    }
    Ok((flags, layout))
}

/// Decodes a full record or a [`Delta`], and returns it with its base. The base of a full record is empty.
///
/// # Errors
///
/// If the bytes are not what [`encode`] or [`encode_delta`] produces for this bucket and key.
pub fn decode_record_or_delta(
    key: &RecordKey,
    bytes: &Bytes,
) -> Result<(Record, VersionVector), CorruptRecord> {
    let (flags, layout) = verify_checksums(key, bytes)?;
    let mut chunks = layout.chunks.into_iter().map(|chunk| bytes.slice(chunk.range));
    let mut reader = Reader::new(&bytes[layout.body]);
    let vector = reader.read_version_vector()?;
    let siblings = read_siblings(&mut reader, &vector, bytes, &mut chunks)?;
    let mut segment = chunks.next().unwrap_or_default();
    let tail = read_recent_ops(&mut reader)?;
    let horizon_ms = match flags & FLAG_HAS_EVICTED_OP_IDS {
        0 => 0,
        _ => Some(reader.read_varint()?).filter(|at| *at != 0).ok_or(Malformed)?,
    };
    let mode = read_mode_state(&mut reader, flags & MODE_MASK, &mut segment, bytes, &vector)?;
    let has_vote = flags & FLAG_PAXOS_VOTE != 0;
    let vote = has_vote.then(|| strong::read_vote(&mut reader)).transpose()?;
    let base = match flags & FLAG_DELTA {
        0 if flags & MODE_MASK == MODE_PARTIAL_DOCUMENT => return Err(CorruptRecord::Malformed),
        0 => VersionVector::new(),
        _ => {
            Some(reader.read_version_vector()?).filter(|base| !base.is_empty()).ok_or(Malformed)?
        }
    };
    let mut recent = RecentOps::from_parts(segment, tail, horizon_ms)
        .filter(|_| chunks.next().is_none())
        .ok_or(Malformed)?;
    if bytes[1] == RECORD_VERSION_WITH_RETRIES {
        recent.retried =
            RetriedOps::decode(reader.read_slice(reader.remaining())?).ok_or(Malformed)?;
    }
    reader.expect_end()?;
    let version_set = VersionSet::from_parts(mode, siblings, vector, recent).ok_or(Malformed)?;
    let record = Record { version_set, suspect: flags & FLAG_MAY_LACK_WRITES != 0, vote };
    Ok((record, base))
}

fn read_siblings(
    reader: &mut Reader<'_>,
    vector: &VersionVector,
    bytes: &Bytes,
    chunks: &mut impl Iterator<Item = Bytes>,
) -> Result<Vec<(Dot, Sibling)>, Malformed> {
    let count = reader.read_count(SIBLING_METADATA_BYTES_MIN)?;
    let mut siblings = Vec::with_capacity(count);
    for _ in 0..count {
        let index = usize::try_from(reader.read_varint()?).map_err(|_| Malformed)?;
        let (actor, _): (Actor, u64) = *vector.entries().get(index).ok_or(Malformed)?;
        let n = reader.read_varint()?;
        let flags = reader.read_byte()?;
        let op = OpId {
            principal: u64::from_le_bytes(reader.read_array()?),
            id: u128::from_le_bytes(reader.read_array()?),
        };
        let request_hash = u64::from_le_bytes(reader.read_array()?);
        let written_at_ms = reader.read_varint()?;
        let has_expiry = flags & HAS_EXPIRY != 0;
        let expires_at_ms = has_expiry.then(|| reader.read_varint()).transpose()?;
        let renewed_at_ms = match flags & HAS_TTL_RENEWAL {
            0 => 0,
            _ => Some(reader.read_varint()?).filter(|at| *at != 0).ok_or(Malformed)?,
        };
        let is_typed = flags & HAS_CONTENT_TYPE != 0;
        let content_type = is_typed.then(|| read_content_type(reader)).transpose()?;

        let value = match flags & !(HAS_EXPIRY | HAS_CONTENT_TYPE | HAS_TTL_RENEWAL) {
            0 => None,
            HAS_VALUE => {
                let length = reader.read_count(1)?;
                Some(bytes.slice_ref(reader.read_slice(length)?))
            }
            VALUE_IS_IN_CHUNK => Some(chunks.next().ok_or(Malformed)?),
            _ => return Err(Malformed),
        };
        if value.as_ref().is_some_and(|value| is_stored_as_chunk(value, count))
            != (flags & VALUE_IS_IN_CHUNK != 0)
        {
            return Err(Malformed);
        }
        let sibling = Sibling {
            value,
            content_type,
            op,
            request_hash,
            written_at_ms,
            expires_at_ms,
            renewed_at_ms,
        };
        siblings.push((Dot { actor, n }, sibling));
    }
    Ok(siblings)
}

fn read_content_type(reader: &mut Reader<'_>) -> Result<ContentType, Malformed> {
    let length = reader.read_count(1)?;
    let text = str::from_utf8(reader.read_slice(length)?).map_err(|_| Malformed)?;
    text.parse().map_err(|_| Malformed)
}

fn read_recent_ops(reader: &mut Reader<'_>) -> Result<Vec<RecentOp>, Malformed> {
    let count = reader.read_count(RECENT_OP_BYTES_MIN)?;
    if count == 0 {
        return Ok(Vec::new());
    }
    let mut recent = Vec::with_capacity(count);
    let newest = reader.read_varint()?;
    let mut found_newest = false;
    for _ in 0..count {
        let op = OpHash::from_bytes(reader.read_array()?);
        let request_hash = u32::from_le_bytes(reader.read_array()?);
        let age = reader.read_varint()?;
        found_newest |= age == 0;
        recent.push(RecentOp {
            op,
            request_hash,
            at_ms: newest.checked_sub(age).ok_or(Malformed)?,
        });
    }
    found_newest.then_some(recent).ok_or(Malformed)
}

#[cfg(test)]
mod tests;
