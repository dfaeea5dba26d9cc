//! Encodes a [`Message`] as a frame, and decodes it.
//!
//! A message is a frame of the shared [`quorate_wire::frame`] layout. The frame's id is the
//! message's [`RpcId`], its kind is the number of the message, and its body is a MessagePack map of
//! the fields.
//!
//! This module does not know streams. It appends frames to a buffer, and reads complete frames.
//! A value or record that fills most of its frame is a slice of it, not a copy.

#[cfg(test)]
pub(super) mod golden;
#[cfg(test)]
mod tests;

use bytes::{Bytes, BytesMut};
use quorate_wire::{
    DecodeError as BodyError, decode_variant, frame,
    frame::{EncodeError, Frame, FrameError, FrameReader},
};
use serde::Deserialize;

use super::{Message, RpcId, fields};

/// The numbers of frames between nodes that are not messages.
pub mod kind {
    /// The first frame of a node that wants to join.
    pub const JOIN: u16 = 231;
    /// The answer to a `JOIN` frame.
    pub const WELCOME: u16 = 232;
}

/// Why bytes could not be decoded as a message.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    /// The bytes are not a frame.
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// The bytes are less or more than one frame.
    #[error("not exactly one frame")]
    NotOneFrame,
    /// The body does not match the frame's number.
    #[error(transparent)]
    Body(#[from] BodyError),
}

/// Appends a message as one frame. If the frame would exceed its limit, `out` is left unchanged.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "the others have a number of their own"
)]
pub fn append(message: &Message, out: &mut BytesMut) -> Result<(), EncodeError> {
    let RpcId(id) = message.id();
    match message {
        Message::Hint { body, .. } => frame::append_variant(out, id, body),
        Message::Tree { body, .. } => frame::append_variant(out, id, body),
        Message::Maintenance { body, .. } => frame::append_variant(out, id, body),
        Message::Ring { message, .. } => frame::append_variant(out, id, message),
        Message::Gc { body, .. } => frame::append_variant(out, id, body),
        Message::Strong { body, .. } => frame::append_variant(out, id, body),
        message => frame::append_variant(out, id, message),
    }
}

/// Encodes a message as one frame.
pub fn encode(message: &Message) -> Result<Bytes, EncodeError> {
    let mut out = BytesMut::with_capacity(256);
    append(message, &mut out)?;
    Ok(out.freeze())
}

/// Decodes the message in a frame.
pub fn decode_frame(frame: &Frame) -> Result<Message, BodyError> {
    fn body<'a, T: Deserialize<'a>>(frame: &'a Frame) -> Result<T, BodyError> {
        decode_variant(frame.kind, &frame.body)
    }
    let id = RpcId(frame.id);
    fields::within(frame, || match frame.kind {
        201..=239 => body(frame),
        240..=249 => body(frame).map(|body| Message::Hint { id, body }),
        250..=259 => body(frame).map(|body| Message::Tree { id, body }),
        260..=269 | 310..=329 => body(frame).map(|body| Message::Maintenance { id, body }),
        270..=289 => body(frame).map(|message| Message::Ring { id, message }),
        290..=299 => body(frame).map(|body| Message::Gc { id, body }),
        300..=309 => body(frame).map(|body| Message::Strong { id, body }),
        kind => Err(BodyError::UnknownKind { kind }),
    })
}

/// Decodes bytes that are exactly one frame, such as a datagram.
pub fn decode(bytes: &Bytes) -> Result<Message, DecodeError> {
    let mut reader = FrameReader::new();
    reader.feed(bytes.clone());
    let frame = reader.next_frame()?.ok_or(DecodeError::NotOneFrame)?;
    if !reader.is_at_boundary() {
        return Err(DecodeError::NotOneFrame);
    }
    Ok(decode_frame(&frame)?)
}
