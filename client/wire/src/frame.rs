//! Frames: a header of sixteen bytes, then a body.
//!
//! Defines where a message begins and ends, which number identifies its type, and how large it may be. The
//! reader checks the size limit on the header, before it allocates memory for the body. While a body arrives,
//! memory grows with the bytes received, not with the announced length. [`codec`](super::codec) decodes the
//! bodies of clients' messages, and the node decodes those of messages between nodes.
//!
//! All integers are little-endian: length of the body (u32), kind (u16), flags (u8), version (u8),
//! request id (u64).

use std::{collections::VecDeque, io};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use serde::Serialize;

/// Size of a header in bytes.
pub const HEADER_BYTES: usize = 16;
/// The version of the frame header's layout. Headers with another version are rejected.
pub const VERSION: u8 = 1;
/// Largest value that any bucket may allow.
pub const VALUE_BYTES_MAX: usize = 4 << 20;
/// Largest body of a request: the largest value and the other fields.
pub const BODY_BYTES_MAX: usize = VALUE_BYTES_MAX + (64 << 10);
/// Largest body of a response, a restore or a message between nodes, which may contain all siblings of a key.
/// Each coordinator limits a key's siblings to a few values of the largest size, but siblings that
/// many coordinators wrote concurrently can add up to more.
pub const RESPONSE_BYTES_MAX: usize = 256 << 20;

/// The types of messages. A number never changes its meaning and is never reused. The node defines
/// the numbers 201 to 999, for messages between nodes.
pub mod kind {
    /// [`Request::Get`](crate::Request::Get).
    pub const GET: u16 = 1;
    /// [`Request::Put`](crate::Request::Put).
    pub const PUT: u16 = 2;
    /// [`Request::Delete`](crate::Request::Delete).
    pub const DELETE: u16 = 3;
    /// [`Request::Keys`](crate::Request::Keys).
    pub const KEYS: u16 = 4;
    /// [`Request::Explain`](crate::Request::Explain).
    pub const EXPLAIN: u16 = 5;
    /// [`Request::Bucket`](crate::Request::Bucket).
    pub const BUCKET: u16 = 6;
    /// [`Request::Ring`](crate::Request::Ring).
    pub const RING: u16 = 7;
    /// [`Request::Status`](crate::Request::Status).
    pub const STATUS: u16 = 8;
    /// [`Request::Query`](crate::Request::Query).
    pub const QUERY: u16 = 9;
    /// [`Request::Wait`](crate::Request::Wait).
    pub const WAIT: u16 = 10;
    /// [`Request::Feed`](crate::Request::Feed).
    pub const FEED: u16 = 11;
    /// [`Request::Restore`](crate::Request::Restore).
    pub const RESTORE: u16 = 12;
    /// [`Request::WriteBatch`](crate::Request::WriteBatch).
    pub const WRITE_BATCH: u16 = 13;
    /// [`Request::Maintenance`](crate::Request::Maintenance).
    pub const MAINTENANCE: u16 = 23;
    /// [`Request::RingChange`](crate::Request::RingChange).
    pub const RING_CHANGE: u16 = 31;
    /// [`Request::Access`](crate::Request::Access).
    pub const ACCESS: u16 = 33;
    /// Cancels the request whose id is in the frame header. The node sends no response.
    pub const CANCEL: u16 = 41;
    /// [`Response::Got`](crate::Response::Got).
    pub const GET_REPLY: u16 = 101;
    /// [`Response::Written`](crate::Response::Written).
    pub const WRITE_REPLY: u16 = 102;
    /// [`Response::Keys`](crate::Response::Keys).
    pub const KEYS_REPLY: u16 = 103;
    /// [`Response::Explained`](crate::Response::Explained).
    pub const EXPLAIN_REPLY: u16 = 104;
    /// [`Response::Buckets`](crate::Response::Buckets).
    pub const BUCKETS_REPLY: u16 = 105;
    /// [`Response::Ring`](crate::Response::Ring).
    pub const RING_REPLY: u16 = 106;
    /// [`Response::Status`](crate::Response::Status).
    pub const STATUS_REPLY: u16 = 107;
    /// [`Response::Maintenance`](crate::Response::Maintenance).
    pub const MAINTENANCE_REPLY: u16 = 123;
    /// [`Response::Error`](crate::Response::Error).
    pub const ERROR: u16 = 108;
    /// [`Response::RingChange`](crate::Response::RingChange).
    pub const RING_CHANGE_REPLY: u16 = 131;
    /// [`Response::Bucket`](crate::Response::Bucket).
    pub const BUCKET_REPLY: u16 = 109;
    /// [`Response::Query`](crate::Response::Query).
    pub const QUERY_REPLY: u16 = 110;
    /// [`Response::Unchanged`](crate::Response::Unchanged).
    pub const UNCHANGED: u16 = 111;
    /// [`Response::Feed`](crate::Response::Feed).
    pub const FEED_REPLY: u16 = 112;
    /// [`Response::WriteBatch`](crate::Response::WriteBatch).
    pub const WRITE_BATCH_REPLY: u16 = 113;
    /// [`Response::Plan`](crate::Response::Plan).
    pub const PLAN_REPLY: u16 = 132;
    /// [`Response::Access`](crate::Response::Access).
    pub const ACCESS_REPLY: u16 = 133;
    /// Any message between nodes.
    pub const PEER_MESSAGE: u16 = 201;
    /// Several messages between nodes.
    pub const PEER_BATCH: u16 = 202;
    /// [`Hello`](crate::Hello).
    pub const HELLO: u16 = 1000;
    /// [`HelloReply`](crate::HelloReply).
    pub const HELLO_REPLY: u16 = 1001;
}

/// A frame's header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// Bytes of the body that follows.
    pub length: u32,
    /// The message type: a constant from [`kind`].
    pub kind: u16,
    /// Zero, or the flag of a [traced](crate::trace) request. Other bits are ignored when read.
    pub flags: u8,
    /// The request id, which the response repeats; zero if no response is expected.
    pub id: u64,
}

impl Header {
    /// Encodes the header for the wire.
    #[must_use]
    pub fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut out = [0; HEADER_BYTES];
        out[0..4].copy_from_slice(&self.length.to_le_bytes());
        out[4..6].copy_from_slice(&self.kind.to_le_bytes());
        out[6] = self.flags;
        out[7] = VERSION;
        out[8..16].copy_from_slice(&self.id.to_le_bytes());
        out
    }

    /// Reads a header and checks its version, and its length against the largest body allowed.
    pub fn decode(bytes: [u8; HEADER_BYTES], body_max: usize) -> Result<Self, FrameError> {
        let [l0, l1, l2, l3, k0, k1, flags, version, id @ ..] = bytes;
        if version != VERSION {
            return Err(FrameError::Version { version });
        }
        let length = u32::from_le_bytes([l0, l1, l2, l3]);
        if length as usize > body_max {
            return Err(FrameError::TooLarge { length, body_max });
        }
        Ok(Self { length, kind: u16::from_le_bytes([k0, k1]), flags, id: u64::from_le_bytes(id) })
    }
}

/// A complete frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    /// The message type: a constant from [`kind`].
    pub kind: u16,
    /// The flags of the header.
    pub flags: u8,
    /// The request id, which the response repeats.
    pub id: u64,
    /// The message, encoded as `MessagePack`.
    pub body: Bytes,
}

/// Why a stream cannot be split into frames. The caller must stop reading the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// A frame version that this release does not support.
    #[error("unsupported frame version {version}; expected {VERSION}")]
    Version {
        /// The frame version in the header.
        version: u8,
    },
    /// The header announces a body above the size limit.
    #[error("a frame body of {length} bytes is over the limit of {body_max}")]
    TooLarge {
        /// The body length that the header announces, in bytes.
        length: u32,
        /// The largest allowed body, in bytes.
        body_max: usize,
    },
}

/// Why a message could not be encoded.
#[derive(Debug, thiserror::Error)]
pub enum EncodeError {
    /// The body would be over the limit.
    #[error("a message of {length} bytes is over the limit of {body_max}")]
    TooLarge {
        /// The size of the encoded body in bytes.
        length: usize,
        /// The largest allowed body, in bytes.
        body_max: usize,
    },
    /// `MessagePack` cannot represent the message.
    #[error("cannot encode the message: {0}")]
    Codec(#[from] rmp_serde::encode::Error),
}

/// Appends one frame with `body` as `MessagePack` (named fields) to `out`. If that fails, `out` is
/// unchanged. To be fast, append many frames to `out` before writing it.
pub fn append<T: Serialize + ?Sized>(
    out: &mut BytesMut,
    kind: u16,
    id: u64,
    body: &T,
) -> Result<(), EncodeError> {
    truncate_on_error(out, |out, start| {
        out.extend_from_slice(&[0; HEADER_BYTES]);
        rmp_serde::encode::write_named(&mut BodyWriter(out), body)?;
        fill_in_header(out, start, kind, id)
    })
}

/// Like [`append`], for a body that is a list. Items that satisfy `is_positional` are encoded without field
/// names, which is faster.
pub fn append_list_frame<T: Serialize>(
    out: &mut BytesMut,
    kind: u16,
    items: &[T],
    is_positional: impl Fn(&T) -> bool,
) -> Result<(), EncodeError> {
    const MSGPACK_ARRAY_32: u8 = 0xdd;
    truncate_on_error(out, |out, start| {
        out.extend_from_slice(&[0; HEADER_BYTES]);
        out.put_u8(MSGPACK_ARRAY_32);
        // Saturating is safe: a list that long fails the frame size check below.
        out.put_u32(u32::try_from(items.len()).unwrap_or(u32::MAX));
        for item in items {
            if is_positional(item) {
                rmp_serde::encode::write(&mut BodyWriter(out), item)?;
            } else {
                rmp_serde::encode::write_named(&mut BodyWriter(out), item)?;
            }
        }
        fill_in_header(out, start, kind, 0)
    })
}

/// Appends a frame body to a buffer. It reserves spare capacity after a large value, because the remaining
/// fields would otherwise reallocate the buffer and copy the value again.
struct BodyWriter<'a>(&'a mut BytesMut);

impl io::Write for BodyWriter<'_> {
    #[inline]
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        const SPARE_BUFFER_CAPACITY_BYTES: usize = 4 << 10;
        if bytes.len() > SPARE_BUFFER_CAPACITY_BYTES {
            self.0.reserve(bytes.len() + SPARE_BUFFER_CAPACITY_BYTES);
        }
        self.0.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    #[inline]
    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.write(bytes).map(drop)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Calls `append` with `out` and the length of `out`. If `append` fails, truncates `out` to that length.
fn truncate_on_error(
    out: &mut BytesMut,
    append: impl FnOnce(&mut BytesMut, usize) -> Result<(), EncodeError>,
) -> Result<(), EncodeError> {
    let start = out.len();
    let result = append(out, start);
    if result.is_err() {
        out.truncate(start);
    }
    result
}

/// Writes the header of the frame that begins at `start`, once its body is complete.
fn fill_in_header(out: &mut BytesMut, start: usize, kind: u16, id: u64) -> Result<(), EncodeError> {
    let length = out.len() - start - HEADER_BYTES;
    let body_max = if kind < kind::GET_REPLY && kind != kind::RESTORE {
        BODY_BYTES_MAX
    } else {
        RESPONSE_BYTES_MAX
    };
    let header = Header {
        length: u32::try_from(length)
            .ok()
            .filter(|_| length <= body_max)
            .ok_or(EncodeError::TooLarge { length, body_max })?,
        kind,
        flags: 0,
        id,
    };
    out[start..start + HEADER_BYTES].copy_from_slice(&header.encode());
    Ok(())
}

/// Appends the frame that cancels the request with this id. Its body is an empty map. The node
/// skips work on the request that has not started.
pub fn append_cancel(out: &mut BytesMut, id: u64) {
    let header = Header { length: 1, kind: kind::CANCEL, flags: 0, id };
    out.extend_from_slice(&header.encode());
    out.extend_from_slice(&[0x80]);
}

/// Initial buffer size for a body that is still arriving. The buffer grows with the bytes received.
const INITIAL_BODY_BUFFER_BYTES: usize = 64 << 10;

/// Splits a stream into frames, without IO. Pass received bytes to [`push_bytes`](Self::push_bytes), then
/// call [`next_frame`](Self::next_frame) until it returns `None`.
///
/// A body that arrives in one chunk is not copied. Other bodies are copied once, and at worst partly twice
/// if above 64 KiB. For one frame, the reader holds at most four times the bytes received, plus 64 KiB,
/// plus the bytes that were fed and not yet decoded.
#[derive(Debug)]
pub struct FrameReader {
    body_max: usize,
    allows_restores: bool,
    input: VecDeque<Bytes>,
    header_buffer: [u8; HEADER_BYTES],
    header_filled: usize,
    header: Option<Header>,
    body: Vec<u8>,
    /// The bytes of a skipped frame that have yet to arrive.
    bytes_to_skip: usize,
}

impl Default for FrameReader {
    fn default() -> Self {
        Self::new()
    }
}

impl FrameReader {
    /// A reader for a stream from a node, with responses or messages between nodes.
    #[must_use]
    pub fn new() -> Self {
        Self::with_body_max(RESPONSE_BYTES_MAX)
    }

    /// A reader for a stream from a client. It enforces the smaller size limit for requests.
    #[must_use]
    pub fn for_requests() -> Self {
        Self::with_body_max(BODY_BYTES_MAX)
    }

    fn with_body_max(body_max: usize) -> Self {
        Self {
            body_max,
            allows_restores: false,
            input: VecDeque::new(),
            header_buffer: [0; HEADER_BYTES],
            header_filled: 0,
            header: None,
            body: Vec::new(),
            bytes_to_skip: 0,
        }
    }

    /// Raises the body size limit to that for responses, once the stream is known to come from a node.
    pub const fn allow_large_frames(&mut self) {
        self.body_max = RESPONSE_BYTES_MAX;
    }

    /// Raises the size limit of restore requests to that of responses, for a client that may send them.
    pub const fn allow_large_restores(&mut self) {
        self.allows_restores = true;
    }

    /// Gives the reader the next chunk of bytes received from the stream.
    pub fn push_bytes(&mut self, mut chunk: Bytes) {
        let skipped = self.bytes_to_skip.min(chunk.len());
        self.bytes_to_skip -= skipped;
        chunk.advance(skipped);
        if !chunk.is_empty() {
            self.input.push_back(chunk);
        }
    }

    /// True if no frame is incomplete, so that the stream may end here.
    #[must_use]
    pub fn is_between_frames(&self) -> bool {
        self.input.is_empty() && self.header_filled == 0 && self.bytes_to_skip == 0
    }

    /// The length of the body that is arriving, once its header has been read.
    #[must_use]
    pub fn pending_body_len(&self) -> Option<usize> {
        self.header.map(|header| header.length as usize)
    }

    /// Discards the partially received frame, and returns its id. Its remaining bytes are not buffered.
    pub fn discard_partial_frame(&mut self) -> Option<u64> {
        let header = self.header.take()?;
        self.header_filled = 0;
        self.bytes_to_skip = header.length as usize - std::mem::take(&mut self.body).len();
        for chunk in std::mem::take(&mut self.input) {
            self.push_bytes(chunk);
        }
        Some(header.id)
    }

    /// The next complete frame; `None` until more bytes are fed. After an error, the stream cannot
    /// be used.
    pub fn next_frame(&mut self) -> Result<Option<Frame>, FrameError> {
        let Some(header) = self.take_header()? else {
            return Ok(None);
        };
        let Some(body) = self.take_body(header.length as usize) else {
            return Ok(None);
        };
        self.header = None;
        self.header_filled = 0;
        Ok(Some(Frame { kind: header.kind, flags: header.flags, id: header.id, body }))
    }

    fn take_header(&mut self) -> Result<Option<Header>, FrameError> {
        if self.header.is_none() {
            while self.header_filled < HEADER_BYTES {
                let Some(front) = self.input.front_mut() else {
                    return Ok(None);
                };
                let taken = front.len().min(HEADER_BYTES - self.header_filled);
                let target =
                    &mut self.header_buffer[self.header_filled..self.header_filled + taken];
                front.copy_to_slice(target);
                self.header_filled += taken;
                self.pop_empty_chunk();
            }
            let header = Header::decode(self.header_buffer, self.body_max).or_else(|error| {
                Header::decode(self.header_buffer, RESPONSE_BYTES_MAX)
                    .ok()
                    .filter(|header| self.allows_restores && header.kind == kind::RESTORE)
                    .ok_or(error)
            });
            self.header = Some(header?);
        }
        Ok(self.header)
    }

    fn take_body(&mut self, length: usize) -> Option<Bytes> {
        if self.body.is_empty() {
            if length == 0 {
                return Some(Bytes::new());
            }
            let front = self.input.front_mut()?;
            if front.len() >= length {
                let body = front.split_to(length);
                self.pop_empty_chunk();
                return Some(body);
            }
        }
        while self.body.len() < length {
            let taken = self.input.front()?.len().min(length - self.body.len());
            if self.body.capacity() < self.body.len() + taken {
                // Count all queued chunks, because growing again would copy the body.
                let queued: usize = self.input.iter().map(Bytes::len).sum();
                let grown = (4 * (self.body.len() + queued)).max(INITIAL_BODY_BUFFER_BYTES);
                self.body.reserve_exact(grown.min(length) - self.body.len());
            }
            let front = self.input.front_mut()?;
            self.body.extend_from_slice(&front[..taken]);
            front.advance(taken);
            self.pop_empty_chunk();
        }
        Some(std::mem::take(&mut self.body).into())
    }

    fn pop_empty_chunk(&mut self) {
        if self.input.front().is_some_and(Bytes::is_empty) {
            self.input.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn frames_of(reader: &mut FrameReader) -> Vec<Frame> {
        let mut frames = Vec::new();
        while let Some(frame) = reader.next_frame().unwrap() {
            frames.push(frame);
        }
        frames
    }

    #[test]
    fn reader_continues_after_skipped_frame() {
        let mut out = BytesMut::new();
        append(&mut out, kind::PUT, 1, "unwanted").unwrap();
        append(&mut out, kind::GET, 2, "wanted").unwrap();
        let mut reader = FrameReader::new();
        reader.push_bytes(out.split_to(HEADER_BYTES + 2).freeze());
        assert!(frames_of(&mut reader).is_empty());
        reader.push_bytes(out.split_to(2).freeze());
        assert_eq!(reader.discard_partial_frame(), Some(1));
        assert!(!reader.is_between_frames());
        reader.push_bytes(out.freeze());
        assert_eq!(frames_of(&mut reader)[0].id, 2);
        assert!(reader.is_between_frames());
    }

    #[test]
    fn frame_header_matches_golden_bytes() {
        let header = Header { length: 0x0102, kind: kind::HELLO, flags: 0, id: 0x0a0b };
        let bytes = [2, 1, 0, 0, 0xe8, 3, 0, 1, 0x0b, 0x0a, 0, 0, 0, 0, 0, 0];
        assert_eq!(header.encode(), bytes);
        assert_eq!(Header::decode(bytes, BODY_BYTES_MAX), Ok(header));
    }

    #[test]
    fn oversized_body_is_rejected_before_allocation() {
        for length in [u32::MAX, u32::try_from(BODY_BYTES_MAX).unwrap() + 1] {
            let mut bytes = Header { length: 0, kind: kind::PUT, flags: 0, id: 1 }.encode();
            bytes[..4].copy_from_slice(&length.to_le_bytes());
            let mut reader = FrameReader::for_requests();
            reader.push_bytes(Bytes::copy_from_slice(&bytes));
            let body_max = BODY_BYTES_MAX;
            let too_large = FrameError::TooLarge { length, body_max };
            assert_eq!(reader.next_frame(), Err(too_large));
            assert_eq!(reader.body.capacity(), 0);
        }
    }

    #[test]
    fn unknown_frame_version_is_rejected() {
        let mut bytes = [0; HEADER_BYTES];
        bytes[7] = 2;
        assert_eq!(Header::decode(bytes, BODY_BYTES_MAX), Err(FrameError::Version { version: 2 }));
    }

    #[test]
    fn body_buffer_grows_only_with_received_bytes() {
        let header = Header {
            length: u32::try_from(BODY_BYTES_MAX).unwrap(),
            kind: kind::PUT,
            flags: 0,
            id: 1,
        };
        let mut reader = FrameReader::new();
        reader.push_bytes(Bytes::copy_from_slice(&header.encode()));
        for fed in 1..=100 {
            reader.push_bytes(Bytes::from_static(&[7; 1000]));
            assert_eq!(reader.next_frame(), Ok(None));
            assert!(reader.body.capacity() <= 4 * 1000 * fed + INITIAL_BODY_BUFFER_BYTES);
        }
    }

    #[test]
    fn body_within_one_chunk_is_not_copied() {
        let mut out = BytesMut::new();
        append(&mut out, kind::GET, 1, "some words that are long enough").unwrap();
        let chunk = out.freeze();
        let mut reader = FrameReader::new();
        reader.push_bytes(chunk.clone());
        let frame = reader.next_frame().unwrap().unwrap();
        assert_eq!(frame.body.as_ptr(), chunk[HEADER_BYTES..].as_ptr());
        assert!(reader.is_between_frames());
    }

    #[test]
    fn oversized_message_leaves_output_buffer_unchanged() {
        let mut out = BytesMut::from(&b"before"[..]);
        let body = Bytes::from(vec![0; BODY_BYTES_MAX]);
        assert!(matches!(append(&mut out, kind::PUT, 1, &body), Err(EncodeError::TooLarge { .. })));
        assert_eq!(&out[..], b"before");
    }

    #[test]
    fn response_may_exceed_request_size_limit() {
        let values = Bytes::from(vec![7; 3 * VALUE_BYTES_MAX]);
        let mut out = BytesMut::new();
        append(&mut out, kind::GET_REPLY, 1, &values).unwrap();
        let mut reader = FrameReader::new();
        reader.push_bytes(out.clone().freeze());
        assert_eq!(frames_of(&mut reader).len(), 1);
        let mut reader = FrameReader::for_requests();
        reader.push_bytes(out.freeze());
        assert!(reader.next_frame().is_err());
    }

    proptest! {
        #[test]
        fn frames_decode_across_any_chunk_boundaries(
            sizes in prop::collection::vec(0_usize..2000, 1..12),
            cuts in prop::collection::vec(1_usize..700, 1..40),
        ) {
            let mut out = BytesMut::new();
            for (id, size) in (0..).zip(&sizes) {
                append(&mut out, kind::PUT, id, &Bytes::from(vec![7; *size])).unwrap();
            }
            let mut whole = FrameReader::new();
            whole.push_bytes(out.clone().freeze());
            let expected = frames_of(&mut whole);
            prop_assert_eq!(expected.len(), sizes.len());

            let mut rest = out.freeze();
            let mut reader = FrameReader::new();
            let mut got = Vec::new();
            let mut cuts = cuts.iter().cycle();
            while !rest.is_empty() {
                let cut = rest.len().min(*cuts.next().unwrap());
                reader.push_bytes(rest.split_to(cut));
                got.append(&mut frames_of(&mut reader));
            }
            prop_assert!(reader.is_between_frames());
            prop_assert_eq!(got, expected);
        }

        #[test]
        fn frame_reader_never_panics_on_random_bytes(
            chunks in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..200), 0..20),
        ) {
            let mut reader = FrameReader::new();
            for chunk in chunks {
                reader.push_bytes(Bytes::from(chunk));
                while let Ok(Some(_)) = reader.next_frame() {}
            }
        }
    }
}
