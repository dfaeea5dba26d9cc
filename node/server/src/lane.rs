//! A lane is a bounded buffer of outgoing frames for one QUIC stream.
//!
//! Senders encode frames directly into the buffer. One writer takes everything that has gathered,
//! and passes it to the stream at once. A frame that does not fit is refused, and the caller
//! decides what that means.

use std::sync::{Mutex, MutexGuard};

use bytes::{Bytes, BytesMut};
use quinn::{SendStream, WriteError};
use quorate_wire::EncodeError;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// The buffer grows by this much at a time, so that a busy lane seldom allocates.
const BUFFER_BYTES: usize = 32 << 10;

/// Frames that wait for their stream.
#[derive(Debug)]
pub(super) struct Lane {
    state: Mutex<LaneState>,
    filled: Notify,
    emptied: Notify,
    given_up: CancellationToken,
    bytes_max: usize,
}

#[derive(Debug, Default)]
struct LaneState {
    buffer: BytesMut,
    /// Bytes that the writer has taken and the stream has not accepted yet.
    taken: usize,
    open: bool,
}

/// Why a frame was refused.
#[derive(Debug)]
pub(super) enum PushError {
    /// No QUIC stream is attached to the buffer.
    Closed,
    /// The buffer is full.
    Full,
    /// The message cannot be encoded as a frame.
    Encode(EncodeError),
}

impl Lane {
    /// Creates a send buffer that is not attached to a QUIC stream yet.
    pub(super) fn new(bytes_max: usize) -> Self {
        Self {
            state: Mutex::default(),
            filled: Notify::new(),
            emptied: Notify::new(),
            given_up: CancellationToken::new(),
            bytes_max,
        }
    }

    fn state(&self) -> MutexGuard<'_, LaneState> {
        self.state.lock().expect("a panic ends the process")
    }

    /// Appends the frames that `encode` writes to the send buffer, and wakes the writer task.
    pub(super) fn push(
        &self,
        encode: impl FnOnce(&mut BytesMut) -> Result<(), EncodeError>,
    ) -> Result<(), PushError> {
        let mut state = self.state();
        if !state.open {
            return Err(PushError::Closed);
        }
        if self.bytes_max <= state.buffer.len() + state.taken {
            return Err(PushError::Full);
        }
        if state.buffer.capacity() == state.buffer.len() {
            state.buffer.reserve(BUFFER_BYTES);
        }
        let idle = state.buffer.is_empty();
        encode(&mut state.buffer).map_err(PushError::Encode)?;
        drop(state);
        if idle {
            self.filled.notify_one();
        }
        Ok(())
    }

    /// The number of bytes that the stream has not accepted yet.
    pub(super) fn backlog(&self) -> usize {
        let state = self.state();
        state.buffer.len() + state.taken
    }

    /// Waits until at most `bytes` are waiting to be sent, or the buffer is closed.
    pub(super) async fn wait_for_backlog(&self, bytes: usize) {
        loop {
            let emptied = self.emptied.notified();
            {
                let state = self.state();
                if !state.open || state.buffer.len() + state.taken <= bytes {
                    return;
                }
            }
            emptied.await;
        }
    }

    /// Writes the buffered frames to `stream` until a write fails. Only one writer may run at a time.
    pub(super) async fn write_to(&self, stream: &mut SendStream) -> WriteError {
        self.state().open = true;
        loop {
            let chunk = self.take();
            if chunk.is_empty() {
                self.filled.notified().await;
                continue;
            }
            if let Err(error) = stream.write_chunk(chunk).await {
                self.close();
                return error;
            }
            self.state().taken = 0;
            self.emptied.notify_waiters();
        }
    }

    /// Discards the buffered frames, and refuses further frames until there is a stream again.
    pub(super) fn close(&self) {
        *self.state() = LaneState::default();
        self.emptied.notify_waiters();
    }

    /// Tells the connection's task to close the connection, because the other side reads too slowly.
    pub(super) fn give_up(&self) {
        self.given_up.cancel();
    }

    /// Waits until [`give_up`](Self::give_up) asks for the connection to be closed.
    pub(super) async fn given_up(&self) {
        self.given_up.cancelled().await;
    }

    /// Makes the buffer accept frames, even before the writer task has started.
    pub(super) fn open(&self) {
        self.state().open = true;
    }

    fn take(&self) -> Bytes {
        let mut state = self.state();
        state.taken = state.buffer.len();
        state.buffer.split().freeze()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn push(lane: &Lane, bytes: &[u8]) -> Result<(), PushError> {
        lane.push(|buffer| {
            buffer.extend_from_slice(bytes);
            Ok(())
        })
    }

    #[test]
    fn frames_pack_until_the_lane_is_full() {
        let lane = Lane::new(4);
        assert!(matches!(push(&lane, b"ab"), Err(PushError::Closed)));
        lane.open();
        push(&lane, b"ab").unwrap();
        push(&lane, b"cd").unwrap();
        assert!(matches!(push(&lane, b"ef"), Err(PushError::Full)));
        assert_eq!(lane.take(), &b"abcd"[..]);
        assert!(matches!(push(&lane, b"ef"), Err(PushError::Full)));
    }

    #[test]
    fn a_closed_lane_forgets() {
        let lane = Lane::new(4);
        lane.open();
        push(&lane, b"ab").unwrap();
        lane.close();
        assert_eq!(lane.backlog(), 0);
        assert!(matches!(push(&lane, b"cd"), Err(PushError::Closed)));
    }
}
