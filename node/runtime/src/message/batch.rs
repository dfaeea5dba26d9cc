//! Packs the messages of many gets and writes into one frame, which the receiver handles as one batch.
//!
//! Each message keeps its own id and epochs, and is validated, acknowledged and retried individually. Order
//! is preserved, because a delta that arrives before the state it builds on costs an extra round trip.
//!
//! The frame has the kind [`PEER_BATCH`], and its body is a list. Except in forwarded writes, fields are
//! encoded by position, so adding a field to a batched message needs a new protocol version.

use bytes::{Bytes, BytesMut};
use quorate_wire::{
    DecodeError, EncodeError, Frame, Response, decode_body,
    frame::{self, kind::PEER_BATCH},
};
use serde::de::Error;

use super::{
    Message, ReplicaKeyState,
    strong_paxos::{StrongRequest, StrongVote},
    wire,
};

/// Maximum number of messages in one frame.
pub const MESSAGES_MAX: usize = 128;
/// The capacity with which the list of a frame's messages starts.
const MESSAGES_TYPICAL: usize = 8;
/// Maximum bytes of keys and values in one batch. Larger frames would be sent through the bulk queue.
const PAYLOAD_BYTES_MAX: usize = 64 << 10;
/// Larger frames are rejected, because many tiny messages take far more memory once decoded.
const BODY_BYTES_MAX: usize = 1 << 20;
/// Approximate encoded size of a message, excluding its keys and values.
const MESSAGE_OVERHEAD_BYTES: usize = 64;
/// Approximate encoded size of a version in a response, excluding its value.
const SIBLING_OVERHEAD_BYTES: usize = 128;

/// Divides the messages for one peer into frames.
#[derive(Debug, Default)]
pub struct FramePacker {
    frames: Vec<Vec<Message>>,
    /// Remaining capacity of the last frame. `None` if it holds a message that cannot be batched.
    bytes_left: Option<usize>,
}

impl FramePacker {
    /// Adds a message to the last frame, or begins another.
    pub fn push(&mut self, message: Message) {
        let bytes = payload_bytes(&message).unwrap_or(usize::MAX);
        self.bytes_left = self.bytes_left.and_then(|bytes_left| bytes_left.checked_sub(bytes));
        if let Some(last) = self.frames.last_mut()
            && self.bytes_left.is_some()
            && last.len() < MESSAGES_MAX
        {
            last.push(message);
        } else {
            let mut frame = Vec::with_capacity(MESSAGES_TYPICAL);
            frame.push(message);
            self.frames.push(frame);
            self.bytes_left = PAYLOAD_BYTES_MAX.checked_sub(bytes);
        }
    }

    /// Returns the messages of each frame, in their order.
    #[must_use]
    pub fn into_frames(self) -> Vec<Vec<Message>> {
        self.frames
    }
}

/// Returns the size of a message's keys and values, or `None` if the message is never batched.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "other messages are rare, or already carry many records"
)]
fn payload_bytes(message: &Message) -> Option<usize> {
    let len = |bytes: &Option<Bytes>| bytes.as_ref().map_or(0, Bytes::len);
    Some(match message {
        Message::Replicate { key, record, .. }
        | Message::Strong { request: StrongRequest::Accept { key, record, .. }, .. } => {
            key.key.len() + record.len()
        }
        Message::Relay(relay) => relay.key.key.len() + relay.record.len(),
        Message::Strong { request: StrongRequest::Prepare { key, .. }, .. } => key.key.len(),
        Message::Fetch { request, .. } => request.key.key.len(),
        Message::Fetched { reply, .. } => match &reply.state {
            ReplicaKeyState::Present(record) => record.len(),
            ReplicaKeyState::Absent
            | ReplicaKeyState::NotModified
            | ReplicaKeyState::Unreadable => 0,
        },
        Message::StrongVoted { vote: StrongVote::Promised { record, .. }, .. } => record.len(),
        Message::Replicated { .. } | Message::StrongVoted { .. } => 0,
        Message::Forward(request) => {
            let write = &request.write;
            write.key.len() + write.sort_key().len() + len(&write.value) + len(&write.context)
        }
        Message::Forwarded { response, .. } => {
            let Response::Written(reply) = &**response else {
                return None;
            };
            let versions =
                reply.siblings.iter().map(|version| SIBLING_OVERHEAD_BYTES + len(&version.value));
            reply.context.len() + versions.sum::<usize>()
        }
        _ => return None,
    })
}

/// Appends one frame of a [`FramePacker`]. If it would exceed its limit, `out` is left unchanged.
pub fn append_frame(messages: &[Message], out: &mut BytesMut) -> Result<(), EncodeError> {
    if let [message] = messages {
        return wire::append_frame(message, out);
    }
    // Growing the buffer step by step would copy the first messages several times.
    let payloads = messages.iter().filter_map(payload_bytes);
    out.reserve(payloads.map(|bytes| bytes + MESSAGE_OVERHEAD_BYTES).sum());
    // Client requests and responses omit optional fields, so they must be encoded with field names.
    frame::append_list_frame(out, PEER_BATCH, messages, |message| {
        !matches!(message, Message::Forward(_) | Message::Forwarded { .. })
    })
}

/// Decodes a frame with one message or several.
pub fn decode_frame(frame: &Frame) -> Result<Vec<Message>, DecodeError> {
    if frame.kind != PEER_BATCH {
        return Ok(vec![wire::decode_frame(frame)?]);
    }
    if frame.body.len() > BODY_BYTES_MAX {
        return Err(DecodeError::Body(Error::custom("the batch is too large")));
    }
    decode_body(&frame.body)
}
