//! Encodes and decodes the bodies of requests and responses.
//!
//! Bodies are `MessagePack` maps with named fields, decoded by `rmp-serde`. A missing optional field gets its
//! default. An unknown field is rejected in a request, and ignored in a response. Trailing bytes, unknown
//! kinds, and nesting deeper than [`NESTING_DEPTH_MAX`] are rejected. Declared lengths are validated before
//! any memory is allocated.

use bytes::BytesMut;
use rmp::Marker;
use rmp_serde::decode::Error as BodyError;
use serde::{Deserialize, Serialize, de::Error as _};

use super::{
    bucket::{BucketInfo, BucketRequest},
    frame::{self, EncodeError, kind},
    query::QuerySource,
    request::Request,
    response::Response,
};

/// The deepest nesting of arrays and maps in a body. The protocol's own messages need about six.
pub const NESTING_DEPTH_MAX: usize = 32;

/// Why a frame's body cannot be decoded. Later frames of the same stream can still be read.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    /// The header names a message kind that this release does not know.
    #[error("unknown message kind {kind}")]
    UnknownKind {
        /// The kind number in the frame header.
        kind: u16,
    },
    /// The body does not match its kind.
    #[error("the message body is invalid for its kind: {0}")]
    Body(#[from] BodyError),
    /// There are bytes after the body.
    #[error("trailing bytes after the message body")]
    TrailingBytes,
}

/// Encodes a value with named fields, as [`decode_body`] reads it.
pub fn encode_body<T: Serialize>(value: &T) -> Result<Vec<u8>, rmp_serde::encode::Error> {
    rmp_serde::to_vec_named(value)
}

/// Decodes one body, from which `T` may borrow. Also used for messages between nodes.
pub fn decode_body<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Result<T, DecodeError> {
    CheckedBody::new(body)?.decode()
}

/// A body that is one complete `MessagePack` item. Checking that allocates nothing, whereas serde would
/// reserve memory for any array length that the body claims.
#[derive(Clone, Copy, Debug)]
pub struct CheckedBody<'a> {
    bytes: &'a [u8],
    list_items: u64,
}

impl<'a> CheckedBody<'a> {
    /// Fails if the body is truncated, malformed or nested too deeply, or has trailing bytes.
    pub fn new(bytes: &'a [u8]) -> Result<Self, DecodeError> {
        let mut list_items = 0;
        match skip_item(bytes, &mut list_items) {
            Some([]) => Ok(Self { bytes, list_items }),
            Some(_) => Err(DecodeError::TrailingBytes),
            None => {
                Err(BodyError::custom("it is truncated, malformed or nested too deeply").into())
            }
        }
    }

    /// The number of arrays and of their elements. Each may be encoded in one byte, but takes dozens when
    /// it is decoded.
    #[must_use]
    pub fn list_items(self) -> usize {
        usize::try_from(self.list_items).unwrap_or(usize::MAX)
    }

    fn decode<T: Deserialize<'a>>(self) -> Result<T, DecodeError> {
        Ok(rmp_serde::from_slice(self.bytes)?)
    }
}

/// Returns the bytes after one `MessagePack` item, or `None` unless it is complete and has fewer than
/// [`NESTING_DEPTH_MAX`] levels of arrays and maps. Deserializing into `IgnoredAny` would cost as much as
/// decoding. Adds the arrays and their elements to `list_items`.
fn skip_item<'a>(mut bytes: &'a [u8], list_items: &mut u64) -> Option<&'a [u8]> {
    fn length<const N: usize>(bytes: &mut &[u8]) -> Option<u64> {
        let field = bytes.split_off(..N)?;
        Some(field.iter().fold(0, |length, byte| length << 8 | u64::from(*byte)))
    }
    // The items that remain at the current level, and at each level around it.
    let (mut left, mut outer, mut depth) = (1_u64, [0; NESTING_DEPTH_MAX - 1], 0_usize);
    loop {
        while left == 0 {
            let Some(parent) = depth.checked_sub(1) else { return Some(bytes) };
            (left, depth) = (outer[parent], parent);
        }
        left -= 1;
        let rest = &mut bytes;
        let mut array = |length: u64| {
            *list_items += 1 + length;
            (0, Some(length))
        };
        let (data_bytes, items) = match Marker::from_u8(*rest.split_off_first()?) {
            Marker::FixPos(_) | Marker::FixNeg(_) | Marker::Null | Marker::False | Marker::True => {
                continue;
            }
            Marker::U8 | Marker::I8 => (1, None),
            Marker::U16 | Marker::I16 | Marker::FixExt1 => (2, None),
            Marker::U32 | Marker::I32 | Marker::F32 => (4, None),
            Marker::U64 | Marker::I64 | Marker::F64 => (8, None),
            Marker::FixStr(length) => (length.into(), None),
            Marker::Str8 | Marker::Bin8 => (length::<1>(rest)?, None),
            Marker::Str16 | Marker::Bin16 => (length::<2>(rest)?, None),
            Marker::Str32 | Marker::Bin32 => (length::<4>(rest)?, None),
            Marker::FixExt2 => (1 + 2, None),
            Marker::FixExt4 => (1 + 4, None),
            Marker::FixExt8 => (1 + 8, None),
            Marker::FixExt16 => (1 + 16, None),
            Marker::Ext8 => (1 + length::<1>(rest)?, None),
            Marker::Ext16 => (1 + length::<2>(rest)?, None),
            Marker::Ext32 => (1 + length::<4>(rest)?, None),
            Marker::FixArray(length) => array(length.into()),
            Marker::Array16 => array(length::<2>(rest)?),
            Marker::Array32 => array(length::<4>(rest)?),
            Marker::FixMap(length) => (0, Some(2 * u64::from(length))),
            Marker::Map16 => (0, Some(2 * length::<2>(rest)?)),
            Marker::Map32 => (0, Some(2 * length::<4>(rest)?)),
            Marker::Reserved => return None,
        };
        if let Some(items) = items {
            *outer.get_mut(depth)? = left;
            (left, depth) = (items, depth + 1);
        } else {
            bytes = bytes.get(usize::try_from(data_bytes).ok()?..)?;
        }
    }
}

/// The body of a request without fields: an empty map, so that later releases can add fields.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct EmptyBody {}

/// Wraps a list in a map, so that later releases can add fields to the body.
#[derive(Serialize)]
struct BucketListBody<'a> {
    buckets: &'a [BucketInfo],
}

#[derive(Deserialize)]
struct OwnedBucketListBody {
    buckets: Vec<BucketInfo>,
}

impl Request {
    /// The kind of this request in the frame header.
    #[must_use]
    pub const fn kind(&self) -> u16 {
        match self {
            Self::Get(_) => kind::GET,
            Self::Put(_) => kind::PUT,
            Self::Delete(_) => kind::DELETE,
            Self::Restore(_) => kind::RESTORE,
            Self::WriteBatch(_) => kind::WRITE_BATCH,
            Self::Keys(_) => kind::KEYS,
            Self::Query(_) => kind::QUERY,
            Self::Wait(_) => kind::WAIT,
            Self::Feed(_) => kind::FEED,
            Self::Explain(_) => kind::EXPLAIN,
            Self::Bucket(_) => kind::BUCKET,
            Self::Ring => kind::RING,
            Self::Status => kind::STATUS,
            Self::Maintenance(_) => kind::MAINTENANCE,
            Self::RingChange(_) => kind::RING_CHANGE,
            Self::Access(_) => kind::ACCESS,
        }
    }

    /// Appends this request to `out` as one frame.
    pub fn append_to(&self, out: &mut BytesMut, id: u64) -> Result<(), EncodeError> {
        let kind = self.kind();
        match self {
            Self::Get(body) => frame::append(out, kind, id, body),
            Self::Put(body) | Self::Delete(body) | Self::Restore(body) => {
                frame::append(out, kind, id, body)
            }
            Self::Keys(body) => frame::append(out, kind, id, body),
            Self::WriteBatch(body) => frame::append(out, kind, id, body),
            Self::Query(body) => frame::append(out, kind, id, body),
            Self::Wait(body) => frame::append(out, kind, id, body),
            Self::Feed(body) => frame::append(out, kind, id, body),
            Self::Explain(body) => frame::append(out, kind, id, body),
            Self::Bucket(body) => frame::append(out, kind, id, body),
            Self::RingChange(body) => frame::append(out, kind, id, body),
            Self::Access(body) => frame::append(out, kind, id, body),
            Self::Ring | Self::Status => frame::append(out, kind, id, &EmptyBody {}),
            Self::Maintenance(body) => frame::append(out, kind, id, body),
        }
    }

    /// The name of this request in traces, and the name of its bucket (empty if it has no bucket).
    #[must_use]
    pub fn op_and_bucket(&self) -> (&'static str, &str) {
        match self {
            Self::Get(get) => ("get", &get.bucket[..]),
            Self::Put(write) => ("put", &write.bucket[..]),
            Self::Delete(write) => ("delete", &write.bucket[..]),
            Self::Restore(write) => ("restore", &write.bucket[..]),
            Self::WriteBatch(batch) => ("page", &batch.bucket[..]),
            Self::Keys(keys) => ("keys", &keys.bucket[..]),
            Self::Wait(wait) => ("wait", wait.watched.bucket()),
            Self::Feed(feed) => ("feed", &feed.bucket[..]),
            Self::Query(query) => match query.source {
                QuerySource::Items(_) => ("items", &query.bucket[..]),
                QuerySource::Index(_) => ("find", &query.bucket[..]),
            },
            Self::Explain(explain) => ("explain", &explain.bucket[..]),
            Self::Bucket(bucket) => match &bucket.action {
                BucketRequest::List => ("bucket", ""),
                BucketRequest::Show { name } | BucketRequest::Change { name, .. } => {
                    ("bucket", name)
                }
            },
            Self::Ring => ("ring", ""),
            Self::Status => ("status", ""),
            Self::Maintenance(_) => ("maintenance", ""),
            Self::RingChange(_) => ("ring_change", ""),
            Self::Access(_) => ("access", ""),
        }
    }

    /// Decodes the body of a request.
    pub fn decode(kind: u16, body: &[u8]) -> Result<Self, DecodeError> {
        Self::decode_checked(kind, CheckedBody::new(body)?)
    }

    /// Like [`decode`](Self::decode), for a caller that first looks at the size of the body.
    pub fn decode_checked(kind: u16, body: CheckedBody<'_>) -> Result<Self, DecodeError> {
        Ok(match kind {
            kind::GET => Self::Get(body.decode()?),
            kind::PUT => Self::Put(body.decode()?),
            kind::DELETE => Self::Delete(body.decode()?),
            kind::RESTORE => Self::Restore(body.decode()?),
            kind::WRITE_BATCH => Self::WriteBatch(body.decode()?),
            kind::KEYS => Self::Keys(body.decode()?),
            kind::QUERY => Self::Query(body.decode()?),
            kind::WAIT => Self::Wait(body.decode()?),
            kind::FEED => Self::Feed(body.decode()?),
            kind::EXPLAIN => Self::Explain(body.decode()?),
            kind::BUCKET => Self::Bucket(body.decode()?),
            kind::RING => body.decode().map(|EmptyBody {}| Self::Ring)?,
            kind::STATUS => body.decode().map(|EmptyBody {}| Self::Status)?,
            kind::MAINTENANCE => Self::Maintenance(body.decode()?),
            kind::RING_CHANGE => Self::RingChange(body.decode()?),
            kind::ACCESS => Self::Access(body.decode()?),
            _ => return Err(DecodeError::UnknownKind { kind }),
        })
    }
}

impl Response {
    /// The kind of this response in the frame header.
    #[must_use]
    pub const fn kind(&self) -> u16 {
        match self {
            Self::Got(_) => kind::GET_REPLY,
            Self::Written(_) => kind::WRITE_REPLY,
            Self::WriteBatch(_) => kind::WRITE_BATCH_REPLY,
            Self::Keys(_) => kind::KEYS_REPLY,
            Self::Query(_) => kind::QUERY_REPLY,
            Self::Unchanged => kind::UNCHANGED,
            Self::Feed(_) => kind::FEED_REPLY,
            Self::Explained(_) => kind::EXPLAIN_REPLY,
            Self::Bucket(_) => kind::BUCKET_REPLY,
            Self::Plan(_) => kind::PLAN_REPLY,
            Self::Buckets(_) => kind::BUCKETS_REPLY,
            Self::Ring(_) => kind::RING_REPLY,
            Self::Status(_) => kind::STATUS_REPLY,
            Self::Maintenance(_) => kind::MAINTENANCE_REPLY,
            Self::RingChange(_) => kind::RING_CHANGE_REPLY,
            Self::Access(_) => kind::ACCESS_REPLY,
            Self::Error(_) => kind::ERROR,
        }
    }

    /// Appends this response to `out` as one frame.
    pub fn append_to(&self, out: &mut BytesMut, id: u64) -> Result<(), EncodeError> {
        let kind = self.kind();
        match self {
            Self::Got(body) => frame::append(out, kind, id, body),
            Self::Written(body) => frame::append(out, kind, id, body),
            Self::Keys(body) => frame::append(out, kind, id, body),
            Self::WriteBatch(body) => frame::append(out, kind, id, body),
            Self::Query(body) => frame::append(out, kind, id, body),
            Self::Unchanged => frame::append(out, kind, id, &EmptyBody {}),
            Self::Feed(body) => frame::append(out, kind, id, body),
            Self::Explained(body) => frame::append(out, kind, id, body),
            Self::Bucket(body) => frame::append(out, kind, id, body),
            Self::Plan(body) => frame::append(out, kind, id, body),
            Self::Buckets(buckets) => frame::append(out, kind, id, &BucketListBody { buckets }),
            Self::Ring(body) => frame::append(out, kind, id, body),
            Self::Status(body) => frame::append(out, kind, id, body),
            Self::Maintenance(body) => frame::append(out, kind, id, body),
            Self::RingChange(body) => frame::append(out, kind, id, body),
            Self::Access(body) => frame::append(out, kind, id, body),
            Self::Error(body) => frame::append(out, kind, id, body),
        }
    }

    /// Decodes the body of a response.
    pub fn decode(kind: u16, body: &[u8]) -> Result<Self, DecodeError> {
        Ok(match kind {
            kind::GET_REPLY => Self::Got(decode_body(body)?),
            kind::WRITE_REPLY => Self::Written(decode_body(body)?),
            kind::WRITE_BATCH_REPLY => Self::WriteBatch(decode_body(body)?),
            kind::KEYS_REPLY => Self::Keys(decode_body(body)?),
            kind::QUERY_REPLY => Self::Query(decode_body(body)?),
            kind::UNCHANGED => decode_body(body).map(|EmptyBody {}| Self::Unchanged)?,
            kind::FEED_REPLY => Self::Feed(decode_body(body)?),
            kind::EXPLAIN_REPLY => Self::Explained(decode_body(body)?),
            kind::BUCKET_REPLY => Self::Bucket(decode_body(body)?),
            kind::PLAN_REPLY => Self::Plan(decode_body(body)?),
            kind::BUCKETS_REPLY => {
                Self::Buckets(decode_body(body).map(|body: OwnedBucketListBody| body.buckets)?)
            }
            kind::RING_REPLY => Self::Ring(decode_body(body)?),
            kind::STATUS_REPLY => Self::Status(decode_body(body)?),
            kind::MAINTENANCE_REPLY => Self::Maintenance(decode_body(body)?),
            kind::RING_CHANGE_REPLY => Self::RingChange(decode_body(body)?),
            kind::ACCESS_REPLY => Self::Access(decode_body(body)?),
            kind::ERROR => Self::Error(decode_body(body)?),
            _ => return Err(DecodeError::UnknownKind { kind }),
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde::de::IgnoredAny;

    use super::*;

    /// Returns the bytes after the first item, according to `rmp-serde`.
    fn skip_with_serde(mut bytes: &[u8]) -> Option<&[u8]> {
        let mut reader = rmp_serde::Deserializer::new(&mut bytes);
        reader.set_max_depth(NESTING_DEPTH_MAX);
        IgnoredAny::deserialize(&mut reader).ok()?;
        Some(bytes)
    }

    #[test]
    fn every_marker_and_depth_is_skipped_as_rmp_serde_does() {
        let nested =
            (0..2 * NESTING_DEPTH_MAX).map(|depth| [vec![0x91; depth], vec![0x90]].concat());
        let markers = (0..=u8::MAX).flat_map(|marker| {
            [0, 1, 3].map(|zeros| [vec![marker], vec![0; zeros], vec![2; 40]].concat())
        });
        for body in nested.chain(markers) {
            for bytes in (0..=body.len()).map(|end| &body[..end]) {
                assert_eq!(skip_item(bytes, &mut 0), skip_with_serde(bytes), "{bytes:x?}");
            }
        }
    }

    proptest! {
        #[test]
        fn random_items_are_skipped_as_rmp_serde_does(
            bytes in prop::collection::vec(prop_oneof![0..3_u8, 0x80..=0xdf_u8], 0..30),
        ) {
            prop_assert_eq!(skip_item(&bytes, &mut 0), skip_with_serde(&bytes));
        }
    }
}
