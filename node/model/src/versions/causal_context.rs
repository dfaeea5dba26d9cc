//! Causal contexts: what a client has read of a key, authenticated with a MAC ("sealed") so that the
//! client can only return it unchanged.
//!
//! A forged context could delete versions that its author never saw. So a context carries a keyed
//! BLAKE3 hash over the cluster, the bucket, the key and its content. It is opaque but not secret:
//! its version vector contains node UUIDs and counters, and of values only hashes.
//!
//! The distribution and rotation of the cluster's secret are handled elsewhere.

use std::fmt;

use bytes::{BufMut, Bytes, BytesMut};
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{
    codec::{self, Malformed, Reader},
    dot::{Dot, OpId},
    hlc_timestamp::HlcTimestamp,
    mode::{
        counter::state::{CompactionRound, CounterCausalContext, Tally},
        document::field_hashes::FieldHashes,
    },
    version_vector::VersionVector,
};
use crate::key::RecordKey;

/// Maximum number of operation ids in a causal context. The ids let a write also replace duplicates of
/// the versions that its writer has read. If an id is left out, such a duplicate can survive until
/// replicas merge.
pub const CONTEXT_OP_IDS_MAX: usize = 128;

const FORMAT_VERSION: u8 = 1;
/// The same layout, for a [partial](Context::is_partial) context.
const PARTIAL_FORMAT_VERSION: u8 = 2;

const MAC_BYTES: usize = 16;
const OP_ID_BYTES: usize = 24;

/// The versions that a writer had read. An empty context belongs to a blind write, which replaces
/// nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Context {
    /// Covers every version that the writer has read.
    pub vector: VersionVector,
    /// The ids of the operations that wrote the versions the writer has read, strictly ascending.
    pub seen_ops: SmallVec<OpId, 1>,
    /// In last-write-wins buckets: the highest timestamp that the writer has read.
    pub timestamp: Option<HlcTimestamp>,
    /// In counter buckets: the state of each subtotal that the writer has read.
    pub counter: Option<Box<CounterCausalContext>>,
    /// In document buckets: the hashes of the fields that the writer has read.
    pub field_hashes: FieldHashes,
    /// A hash of the values that were read; zero if there were none. Long polls compare it to detect expiry,
    /// which does not change the version vector.
    pub values_hash: u32,
    /// True if `vector` also covers values that the holder has not seen, because it has only written the key.
    /// The vector then serves for reads, and `seen_ops` or `field_hashes` say what a write may replace.
    pub is_partial: bool,
}

/// Why a node rejected the causal context that a client sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidContextError {
    /// The context was issued for another key.
    #[error("the context belongs to another key")]
    OtherKey,
    /// This release does not know the context's format version.
    #[error("the context has format {0}; this release supports up to {PARTIAL_FORMAT_VERSION}")]
    UnknownFormat(u8),
    /// This cluster did not issue the context for this bucket and key, or it was changed since.
    #[error("the context is corrupt, forged, or from another cluster or bucket")]
    NotAuthentic,
}

impl Context {
    /// Makes a context. Sorts the operation ids in `seen_ops`, and keeps at most [`CONTEXT_OP_IDS_MAX`] of
    /// them.
    #[must_use]
    pub fn new(vector: VersionVector, seen_ops: impl IntoIterator<Item = OpId>) -> Self {
        let mut seen_ops: SmallVec<OpId, 1> = seen_ops.into_iter().collect();
        seen_ops.sort_unstable();
        seen_ops.dedup();
        seen_ops.truncate(CONTEXT_OP_IDS_MAX);
        Self { vector, seen_ops, ..Self::default() }
    }

    /// Sets the highest last-write-wins timestamp that the writer has read.
    #[must_use]
    pub fn with_timestamp(self, timestamp: Option<HlcTimestamp>) -> Self {
        Self { timestamp, ..self }
    }

    /// Marks the context as [partial](Self::is_partial).
    #[must_use]
    pub(super) fn into_partial(self) -> Self {
        // A long poll must find that the key has other values than the holder knows.
        let values_hash = nonzero_hash32(&[], self.values_hash.into());
        Self { is_partial: true, values_hash, ..self }
    }

    /// Returns the context that a write applies: a partial one replaces siblings only by their operation ids.
    #[must_use]
    pub fn for_write(mut self) -> Self {
        if self.is_partial && !self.seen_ops.is_empty() {
            self.vector = VersionVector::new();
        }
        self
    }

    /// True if a write with this context replaces the version that `op` wrote under `dot`.
    pub(super) fn covers_version(&self, dot: Dot, op: OpId) -> bool {
        self.vector.covers(dot) || self.seen_ops.binary_search(&op).is_ok()
    }

    /// True if the writer had read nothing.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.vector.is_empty() && self.seen_ops.is_empty()
    }
}

/// The cluster's secret key for the MAC that protects causal contexts from forgery.
#[derive(Clone)]
pub struct ContextMacKey([u8; 32]);

impl fmt::Debug for ContextMacKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ContextKey(..)")
    }
}

impl ContextMacKey {
    /// Wraps a secret that only the nodes of the cluster know.
    #[must_use]
    pub const fn new(secret: [u8; 32]) -> Self {
        Self(secret)
    }

    /// Derives a secret for another purpose. Each purpose must have its own name.
    pub fn derive_secret(&self, purpose: &str, out: &mut [u8]) {
        let mut hasher = blake3::Hasher::new_keyed(&self.0);
        // The derived secret cannot equal a context's MAC: the input of a MAC begins with 32 bytes, and
        // every `purpose` is shorter.
        hasher.update(purpose.as_bytes());
        hasher.finalize_xof().fill(out);
    }

    /// Encodes a context and adds its MAC. The result is the opaque bytes that a client receives.
    #[must_use]
    pub fn encode_with_mac(&self, cluster: u128, key: &RecordKey, context: &Context) -> Bytes {
        // The size is exact, except for counters and documents. Freezing a buffer that has spare capacity
        // would allocate again.
        let ops = context.seen_ops.len();
        let ops_bytes = codec::varint_size(ops as u64) + ops * OP_ID_BYTES;
        let vector_bytes = codec::exact_vector_size(&context.vector);
        let timestamp_bytes = context.timestamp.map_or(0, |_| 8);
        let bytes = 1 + 8 + vector_bytes + ops_bytes + timestamp_bytes + MAC_BYTES;
        let mut out = BytesMut::with_capacity(bytes);
        out.put_u8(if context.is_partial { PARTIAL_FORMAT_VERSION } else { FORMAT_VERSION });
        out.put_u32_le(nonzero_hash32(&key.key, 0));
        out.put_u32_le(context.values_hash);
        codec::put_version_vector(&mut out, &context.vector);
        codec::put_count(&mut out, context.seen_ops.len());
        for op in &context.seen_ops {
            out.put_u64_le(op.principal);
            out.put_u128_le(op.id);
        }
        if let Some(timestamp) = context.timestamp {
            out.put_u64_le(timestamp.get());
        }
        if let Some(counter) = &context.counter {
            for round in [counter.voted_round, counter.base_round] {
                out.put_u64_le(round.epoch);
                out.put_u64_le(round.number);
            }
            for (_, tally) in &counter.subtotals {
                codec::put_signed_varint(&mut out, tally.total);
            }
        }
        if !context.field_hashes.is_empty() {
            context.field_hashes.encode_into(&mut out);
        }
        let mac = self.mac(cluster, key, &out);
        out.put_slice(&mac);
        out.freeze()
    }

    /// Verifies and decodes a context that a client returned for this key.
    ///
    /// # Errors
    ///
    /// If this cluster did not issue the context for this bucket and key, or it was changed since.
    pub fn verify_and_decode(
        &self,
        cluster: u128,
        key: &RecordKey,
        sealed: &[u8],
    ) -> Result<Context, InvalidContextError> {
        let (body, mac) =
            sealed.split_last_chunk::<MAC_BYTES>().ok_or(InvalidContextError::NotAuthentic)?;
        let mut reader = Reader::new(body);
        let is_partial = match reader.read_byte() {
            Ok(FORMAT_VERSION) => false,
            Ok(PARTIAL_FORMAT_VERSION) => true,
            Ok(other) => return Err(InvalidContextError::UnknownFormat(other)),
            Err(Malformed) => return Err(InvalidContextError::NotAuthentic),
        };
        if !constant_time_eq(&self.mac(cluster, key, body), mac) {
            // The MAC is wrong, so the context is rejected in any case. The unauthenticated hash of the
            // key only selects the more helpful error.
            let hash = reader.read_array().map(u32::from_le_bytes);
            return match hash {
                Ok(hash) if hash != nonzero_hash32(&key.key, 0) => {
                    Err(InvalidContextError::OtherKey)
                }
                Ok(_) | Err(Malformed) => Err(InvalidContextError::NotAuthentic),
            };
        }
        decode_context_body(reader, is_partial)
            .map_err(|Malformed| InvalidContextError::NotAuthentic)
    }

    fn mac(&self, cluster: u128, key: &RecordKey, body: &[u8]) -> [u8; MAC_BYTES] {
        // Hashing in one call is much cheaper than feeding a `Hasher`.
        let mut input = Vec::with_capacity(32 + key.key.len() + body.len());
        input.extend_from_slice(&cluster.to_le_bytes());
        key.feed_to_hasher(|part| input.extend_from_slice(part));
        input.extend_from_slice(body);
        let hash = blake3::keyed_hash(&self.0, &input);
        *hash.as_bytes().first_chunk().expect("a hash is longer than a MAC")
    }
}

/// Returns a hash of 32 bits that is never zero.
pub(super) fn nonzero_hash32(bytes: &[u8], seed: u64) -> u32 {
    u32::try_from(xxh3_64_with_seed(bytes, seed) >> 32).unwrap_or_default().max(1)
}

fn decode_context_body(mut reader: Reader<'_>, is_partial: bool) -> Result<Context, Malformed> {
    reader.read_array::<4>()?;
    let values_hash = u32::from_le_bytes(reader.read_array()?);
    let vector = reader.read_version_vector()?;
    let count = reader.read_count(OP_ID_BYTES)?;
    let mut seen_ops = SmallVec::with_capacity(count);
    for _ in 0..count {
        seen_ops.push(OpId {
            principal: u64::from_le_bytes(reader.read_array()?),
            id: u128::from_le_bytes(reader.read_array()?),
        });
    }
    // The optional trailer has no tag. Its length and the version vector determine whether it holds a
    // document's field hashes, a timestamp, or a counter's state.
    let has_fields = reader.remaining() > 8 && !vector.has_placeholder_actor();
    let fields = has_fields.then(|| FieldHashes::decode_from(&mut reader)).transpose()?;
    let (timestamp, counter) = match reader.remaining() {
        0 => (None, None),
        8 => (Some(HlcTimestamp::new(u64::from_le_bytes(reader.read_array()?))), None),
        _ => (None, Some(Box::new(read_counter_context(&mut reader, &vector)?))),
    };
    reader.expect_end()?;
    Ok(Context {
        vector,
        seen_ops,
        timestamp,
        counter,
        field_hashes: fields.unwrap_or_default(),
        values_hash,
        is_partial,
    })
}

fn read_counter_context(
    reader: &mut Reader<'_>,
    vector: &VersionVector,
) -> Result<CounterCausalContext, Malformed> {
    let mut round = || {
        let epoch = u64::from_le_bytes(reader.read_array()?);
        let number = u64::from_le_bytes(reader.read_array()?);
        Ok(CompactionRound { epoch, number })
    };
    let voted_round = round()?;
    let base_round = round()?;
    // Skip the first entry of the version vector, which stands for the compacted base and is not a subtotal.
    let subtotals = vector.iter().skip(1).map(|(actor, n)| {
        let total = reader.read_signed_varint()?;
        Ok((actor, Tally { n, total }))
    });
    Ok(CounterCausalContext {
        subtotals: subtotals.collect::<Result<_, _>>()?,
        voted_round,
        base_round,
    })
}

/// Compares in constant time, so that the duration does not reveal the first difference.
fn constant_time_eq(a: &[u8; MAC_BYTES], b: &[u8; MAC_BYTES]) -> bool {
    let different = a.iter().zip(b).fold(0, |bits, (a, b)| bits | (a ^ b));
    std::hint::black_box(different) == 0
}
