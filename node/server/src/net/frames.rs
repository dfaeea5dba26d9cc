//! Reads frames from a stream, many at a time, and exchanges the hello that comes first.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use quinn::{ReadError, RecvStream, SendStream, VarInt, WriteError};
use quorate_ring::{ClusterVersion, NAME_BYTES_MAX, Shard};
use quorate_view::escape::needs_escape;
use quorate_wire::{
    DecodeError, ErrorBody, ErrorCode, Frame, FrameError, FrameReader, Hello, HelloError,
    HelloReply, Response, decode_body, frame, frame::kind,
};
use tokio::time::{Instant, timeout};

/// The maximum time for a TLS handshake, and for the exchange of hello frames after it.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// A stream that makes no progress for this long, while it occupies memory, loses its connection.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(20);
/// How far a large request may fall behind `UPLOAD_BYTES_PER_SECOND_MIN`. It occupies memory meanwhile.
pub const LARGE_FRAME_TIMEOUT: Duration = Duration::from_mins(1);
/// A request that keeps arriving at this rate is never cut off.
const UPLOAD_BYTES_PER_SECOND_MIN: u32 = 8 << 10;
/// The maximum size of the connecting side's hello, which no pool counts.
const HELLO_BYTES_MAX: usize = 4 << 10;
/// The maximum number of chunks per read from a stream. Each is about one packet.
const CHUNKS_PER_READ_MAX: usize = 64;

/// Converts a connection's close code to QUIC's integer type.
pub(crate) fn quic_close_code(code: u32) -> VarInt {
    VarInt::from_u32(code)
}

/// The deadline for the rest of a request. Arriving data postpones it, so that a slow link can deliver any
/// request, but a client cannot hold memory by trickling bytes.
pub(crate) struct UploadDeadline {
    pub(crate) at: Instant,
    slack: Duration,
}

impl UploadDeadline {
    /// `slack` is how far the upload may fall behind the minimum rate.
    pub(crate) fn new(slack: Duration) -> Self {
        Self { at: Instant::now() + slack, slack }
    }

    pub(crate) fn record_arrival(&mut self, bytes: usize) {
        let earned = Duration::from_secs(bytes as u64) / UPLOAD_BYTES_PER_SECOND_MIN;
        self.at = (self.at + earned).min(Instant::now() + self.slack);
    }
}

/// Why no further frames can be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReceiveError {
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error("the stream ended within a frame")]
    Truncated,
    #[error("a partly received frame stalled for {STALL_TIMEOUT:?}")]
    Stalled,
}

/// What a stream has delivered.
pub(crate) enum FrameReadOutcome {
    /// At least one complete frame.
    Frames,
    /// The header of a large frame, whose body has this length.
    LargeHeader(usize),
    End,
}

/// Why the exchange of hellos failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HandshakeError {
    #[error(transparent)]
    Receive(#[from] ReceiveError),
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error("invalid handshake message: {0}")]
    Decode(#[from] DecodeError),
    #[error("{0}")]
    Incompatible(#[from] HelloError),
    #[error(
        "{0} runs an older release, but the cluster is finalized at version {1}; upgrade that node or client"
    )]
    OlderRelease(String, ClusterVersion),
    #[error("the name in the handshake must be at most {NAME_BYTES_MAX} bytes of printable text")]
    InvalidName,
    #[error(
        "{0} listens at this address; each shard needs its own port, and the ports must be consecutive"
    )]
    OtherShard(String),
    #[error("the first message is not a handshake")]
    NoHello,
    #[error("the peer rejected the connection: {0}")]
    Rejected(String),
}

/// Reads frames from the receiving half of a QUIC stream.
pub(crate) struct FrameStream {
    stream: RecvStream,
    reader: FrameReader,
    chunks: Vec<Bytes>,
}

impl FrameStream {
    pub(crate) fn new(stream: RecvStream) -> Self {
        Self {
            stream,
            reader: FrameReader::for_requests(),
            chunks: vec![Bytes::new(); CHUNKS_PER_READ_MAX],
        }
    }

    /// Accepts the larger frames of messages between nodes, which may carry all versions of a key.
    pub(crate) const fn allow_peer_frame_size(&mut self) {
        self.reader.allow_large_frames();
    }

    /// Accepts restore requests as large as messages between nodes.
    pub(crate) const fn allow_restore_frame_size(&mut self) {
        self.reader.allow_large_restores();
    }

    /// Waits for data and appends every complete frame. Returns false at the end of the stream.
    ///
    /// Cancel-safe: no data that was read is lost.
    pub(crate) async fn receive_frames(
        &mut self,
        frames: &mut Vec<Frame>,
    ) -> Result<bool, ReceiveError> {
        let arrived = self.receive_frames_up_to_size(usize::MAX, frames).await?;
        Ok(matches!(arrived, FrameReadOutcome::Frames))
    }

    /// Like [`receive_frames`](Self::receive_frames), but does not wait for a body of more than `bytes`.
    pub(crate) async fn receive_frames_up_to_size(
        &mut self,
        bytes: usize,
        frames: &mut Vec<Frame>,
    ) -> Result<FrameReadOutcome, ReceiveError> {
        while !self.take_complete_frames(frames)? {
            if let Some(length) = self.reader.pending_body_len().filter(|length| bytes < *length) {
                return Ok(FrameReadOutcome::LargeHeader(length));
            }
            if self.read_more_bytes().await?.is_none() {
                return Ok(FrameReadOutcome::End);
            }
        }
        Ok(FrameReadOutcome::Frames)
    }

    /// Waits for more of the frame whose header has arrived, and returns how many bytes came. Once the frame
    /// is complete, appends it, and every complete frame behind it.
    pub(crate) async fn continue_partial_frame(
        &mut self,
        frames: &mut Vec<Frame>,
    ) -> Result<usize, ReceiveError> {
        let read = timeout(STALL_TIMEOUT, self.read_more_bytes()).await;
        let bytes = read.map_err(|_| ReceiveError::Stalled)??.ok_or(ReceiveError::Truncated)?;
        self.take_complete_frames(frames)?;
        Ok(bytes)
    }

    /// Discards the frame whose header has arrived, and returns its id.
    pub(crate) fn skip_body(&mut self) -> Option<u64> {
        self.reader.discard_partial_frame()
    }

    /// Appends the complete frames. Returns false if there is none.
    fn take_complete_frames(&mut self, frames: &mut Vec<Frame>) -> Result<bool, FrameError> {
        while let Some(frame) = self.reader.next_frame()? {
            frames.push(frame);
        }
        Ok(!frames.is_empty())
    }

    /// Reads more data, and returns its length. `None` if the stream ends between two frames.
    async fn read_more_bytes(&mut self) -> Result<Option<usize>, ReceiveError> {
        match self.stream.read_chunks(&mut self.chunks).await? {
            Some(count) => {
                let bytes = self.chunks[..count].iter().map(Bytes::len).sum();
                for chunk in &mut self.chunks[..count] {
                    self.reader.push_bytes(std::mem::take(chunk));
                }
                Ok(Some(bytes))
            }
            None if self.reader.is_between_frames() => Ok(None),
            None => Err(ReceiveError::Truncated),
        }
    }

    pub(crate) async fn receive_one(&mut self) -> Result<Frame, HandshakeError> {
        self.receive_one_up_to_size(usize::MAX).await
    }

    async fn receive_one_up_to_size(&mut self, body_max: usize) -> Result<Frame, HandshakeError> {
        loop {
            if let Some(frame) = self.reader.next_frame().map_err(ReceiveError::from)? {
                return Ok(frame);
            }
            if self.reader.pending_body_len().is_some_and(|length| body_max < length) {
                return Err(HandshakeError::NoHello);
            }
            let read = self.stream.read_chunks(&mut self.chunks[..1]).await;
            match read.map_err(ReceiveError::from)? {
                Some(_) => self.reader.push_bytes(std::mem::take(&mut self.chunks[0])),
                None => return Err(HandshakeError::NoHello),
            }
        }
    }

    /// Sends a hello as the connecting side, and checks the reply.
    pub(crate) async fn send_hello(
        &mut self,
        send: &mut SendStream,
        hello: &Hello,
        cluster: u128,
    ) -> Result<HelloReply, HandshakeError> {
        write_frame(send, kind::HELLO, hello).await?;
        let frame = self.receive_one().await?;
        match frame.kind {
            kind::HELLO_REPLY => {
                let reply: HelloReply = decode_body(&frame.body)?;
                reply.check_cluster_and_protocol(cluster)?;
                Ok(reply)
            }
            kind::ERROR => {
                let error: ErrorBody = decode_body(&frame.body)?;
                Err(HandshakeError::Rejected(error.message))
            }
            _ => Err(HandshakeError::NoHello),
        }
    }

    /// Receives the connecting side's hello, without responding.
    pub(crate) async fn read_hello(&mut self) -> Result<(Frame, Hello), HandshakeError> {
        let frame = self.receive_one_up_to_size(HELLO_BYTES_MAX).await?;
        if frame.kind != kind::HELLO {
            return Err(HandshakeError::NoHello);
        }
        parse_hello(&frame.body).map(|hello| (frame, hello))
    }

    /// Receives the connecting side's hello, responds with `reply`, and returns the hello. Sends an error
    /// instead if the other side is incompatible, or does not support the cluster version `oldest`.
    pub(crate) async fn receive_hello(
        &mut self,
        send: &mut SendStream,
        cluster: u128,
        mut reply: HelloReply,
        oldest: ClusterVersion,
    ) -> Result<Hello, HandshakeError> {
        let (frame, hello) = self.read_hello().await?;
        let agreed = match hello.negotiate_protocol(cluster) {
            Ok(proto) if proto < oldest.get() => {
                tracing::warn!(
                    node = hello.name,
                    "rejected a node or client of an older release; upgrade it"
                );
                Err(HandshakeError::OlderRelease(hello.name.clone(), oldest))
            }
            agreed => agreed.map_err(HandshakeError::from),
        };
        match agreed {
            Ok(proto) => {
                reply.proto = proto;
                reply.process = reply.process.filter(|_| hello.peer.is_some());
                write_frame(send, kind::HELLO_REPLY, &reply).await?;
                Ok(hello)
            }
            Err(error) => {
                let text = format!("node {} rejected the connection: {error}", reply.node);
                let body = ErrorBody::new(ErrorCode::Denied, text);
                let mut out = BytesMut::new();
                if Response::Error(body).append_to(&mut out, frame.id).is_ok() {
                    send.write_chunk(out.freeze()).await?;
                }
                // Wait until the peer has read the error. Closing the connection earlier would discard it.
                let _ = send.finish();
                let _ = send.stopped().await;
                Err(error)
            }
        }
    }
}

/// Decodes a hello, and validates its name.
fn parse_hello(body: &Bytes) -> Result<Hello, HandshakeError> {
    let hello: Hello = decode_body(body)?;
    let (node, _) = Shard::split_member_name(&hello.name);
    if node.len() > NAME_BYTES_MAX || hello.name.contains(needs_escape) {
        return Err(HandshakeError::InvalidName);
    }
    Ok(hello)
}

async fn write_frame<T: serde::Serialize>(
    send: &mut SendStream,
    kind: u16,
    body: &T,
) -> Result<(), WriteError> {
    let mut out = BytesMut::new();
    frame::append(&mut out, kind, 0, body).expect("a hello is small");
    send.write_chunk(out.freeze()).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upload_earns_time_but_cannot_save_it_up() {
        let slack = Duration::from_hours(1);
        let began = Instant::now();
        let mut deadline = UploadDeadline { at: began, slack };
        deadline.record_arrival(80 << 10);
        assert_eq!(deadline.at, began + Duration::from_secs(10));
        deadline.record_arrival(1 << 30);
        assert!(deadline.at <= Instant::now() + slack);
    }

    #[test]
    fn hello_with_unprintable_or_long_name_is_rejected() {
        let is_valid = |name: &str| {
            let mut out = BytesMut::new();
            frame::append(&mut out, kind::HELLO, 0, &Hello::new(1, name, 0)).unwrap();
            parse_hello(&out.freeze().slice(frame::HEADER_BYTES..)).is_ok()
        };
        assert!(is_valid("n1") && is_valid("my client"));
        assert!(!is_valid("n1\nforged") && !is_valid(&"n".repeat(65)));
    }
}
