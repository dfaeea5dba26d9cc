//! Encodes a [`Message`] as a frame, and decodes it.
//!
//! Single messages use the [`quorate_wire::frame`] layout with the kind [`PEER_MESSAGE`]. The body is
//! the MessagePack form that serde derives from [`Message`].

use bytes::{Bytes, BytesMut};
use quorate_wire::{
    DecodeError, decode_body, frame,
    frame::{EncodeError, Frame, FrameError, FrameReader, kind::PEER_MESSAGE},
};

use super::Message;

/// The kinds of frames between nodes that are not messages.
pub mod kind {
    /// The first frame of a node that wants to join.
    pub const JOIN: u16 = 231;
    /// The response to a `JOIN` frame.
    pub const JOIN_RESPONSE: u16 = 232;
}

/// Why bytes could not be decoded as a message.
#[derive(Debug, thiserror::Error)]
pub enum MessageDecodeError {
    /// The bytes are not a frame.
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// The bytes are less or more than one frame.
    #[error("not exactly one frame")]
    NotOneFrame,
    /// The frame does not contain a message.
    #[error(transparent)]
    Body(#[from] DecodeError),
}

/// Appends a message as one frame. If the frame would exceed its limit, `out` is left unchanged.
pub fn append_frame(message: &Message, out: &mut BytesMut) -> Result<(), EncodeError> {
    frame::append(out, PEER_MESSAGE, 0, message)
}

/// Encodes a message as one frame.
pub fn encode(message: &Message) -> Result<Bytes, EncodeError> {
    let mut out = BytesMut::with_capacity(256);
    append_frame(message, &mut out)?;
    Ok(out.freeze())
}

/// Decodes the message in a frame.
pub fn decode_frame(frame: &Frame) -> Result<Message, DecodeError> {
    match frame.kind {
        PEER_MESSAGE => decode_body(&frame.body),
        kind => Err(DecodeError::UnknownKind { kind }),
    }
}

/// Decodes bytes that are exactly one frame, such as a datagram.
pub fn decode(bytes: &Bytes) -> Result<Message, MessageDecodeError> {
    Ok(decode_frame(&parse_single_frame(bytes)?)?)
}

/// Parses `bytes` as a frame. Fails unless they contain exactly one valid frame.
pub fn parse_single_frame(bytes: &Bytes) -> Result<Frame, MessageDecodeError> {
    let mut reader = FrameReader::new();
    reader.push_bytes(bytes.clone());
    let frame = reader.next_frame()?.ok_or(MessageDecodeError::NotOneFrame)?;
    if !reader.is_between_frames() {
        return Err(MessageDecodeError::NotOneFrame);
    }
    Ok(frame)
}
