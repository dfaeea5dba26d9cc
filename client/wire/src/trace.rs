//! The trace context that a request may carry.
//!
//! It follows the body, and a flag in the header announces it. So untraced requests are unchanged, and the
//! body's format is the same for both. A client sends it only if the node's
//! [`HelloReply::traces`](crate::HelloReply::traces) is set.

use bytes::{Buf as _, BufMut as _, BytesMut};
use serde::{Deserialize, Serialize};

use crate::frame::{BODY_BYTES_MAX, Frame, HEADER_BYTES, Header};

/// The flag of a frame whose body is followed by a [`TraceParent`].
const TRACED_FLAG: u8 = 1;
/// The size of the two ids, which are big-endian as in a `traceparent` header.
const TRACE_PARENT_BYTES: u32 = 24;

/// The span of a distributed trace that has caused a request, as in W3C Trace Context.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TraceParent {
    /// The id of the trace.
    pub trace_id: u128,
    /// The id of the span.
    pub span_id: u64,
}

impl TraceParent {
    /// Takes the ids as the bytes that OpenTelemetry's `TraceId::to_bytes` and `SpanId::to_bytes` return.
    #[must_use]
    pub const fn from_bytes(trace_id: [u8; 16], span_id: [u8; 8]) -> Self {
        Self { trace_id: u128::from_be_bytes(trace_id), span_id: u64::from_be_bytes(span_id) }
    }
}

/// Adds `parent` to the last frame of `out`, which begins at `start`. A frame that would become too large
/// stays untraced.
pub fn append_to_frame(out: &mut BytesMut, start: usize, parent: TraceParent) {
    let body_max = BODY_BYTES_MAX - TRACE_PARENT_BYTES as usize;
    if let Some(bytes) = out[start..].first_chunk_mut::<HEADER_BYTES>()
        && let Ok(mut header) = Header::decode(*bytes, body_max)
    {
        header.flags |= TRACED_FLAG;
        header.length += TRACE_PARENT_BYTES;
        *bytes = header.encode();
        out.put_u128(parent.trace_id);
        out.put_u64(parent.span_id);
    }
}

/// Removes the trace context from a request's frame. Returns `None` if there is none, or if an id is zero,
/// which W3C Trace Context defines as invalid.
#[inline]
pub fn take_from_frame(frame: &mut Frame) -> Option<TraceParent> {
    if frame.flags & TRACED_FLAG == 0 {
        return None;
    }
    let mut ids = frame.body.split_off(frame.body.len().checked_sub(TRACE_PARENT_BYTES as usize)?);
    frame.flags &= !TRACED_FLAG;
    let parent = TraceParent { trace_id: ids.get_u128(), span_id: ids.get_u64() };
    (parent.trace_id != 0 && parent.span_id != 0).then_some(parent)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::frame::{FrameReader, append, kind};

    const PARENT: TraceParent = TraceParent { trace_id: 10, span_id: 11 };

    /// Sends a frame with a body of this length after another frame, and returns what the node reads.
    fn round_trip(length: usize, parent: TraceParent) -> (usize, Option<TraceParent>) {
        let mut out = BytesMut::new();
        append(&mut out, kind::RING, 1, &()).unwrap();
        let start = out.len();
        // MessagePack needs five bytes to announce a long byte string.
        append(&mut out, kind::PUT, 2, &Bytes::from(vec![0; length - 5])).unwrap();
        append_to_frame(&mut out, start, parent);
        let mut reader = FrameReader::new();
        reader.push_bytes(out.freeze());
        assert_eq!(take_from_frame(&mut reader.next_frame().unwrap().unwrap()), None);
        let mut frame = reader.next_frame().unwrap().unwrap();
        let parent = take_from_frame(&mut frame);
        (frame.body.len(), parent)
    }

    #[test]
    fn trace_context_leaves_the_body_intact_and_never_makes_a_frame_too_large() {
        let fits = BODY_BYTES_MAX - 24;
        assert_eq!(round_trip(fits, PARENT), (fits, Some(PARENT)));
        assert_eq!(round_trip(fits + 1, PARENT), (fits + 1, None));
        assert_eq!(round_trip(fits, TraceParent { span_id: 0, ..PARENT }), (fits, None));
    }

    #[test]
    fn flagged_frame_that_is_too_short_has_no_trace_context() {
        let body = Bytes::from_static(b"\x80");
        let mut frame = Frame { kind: kind::RING, flags: TRACED_FLAG, id: 1, body };
        assert_eq!(take_from_frame(&mut frame), None);
    }
}
