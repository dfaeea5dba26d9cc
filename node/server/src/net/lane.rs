//! A lane is a buffer of outgoing frames for one QUIC stream.
//!
//! Senders encode frames directly into the buffer. One writer takes what has gathered, and passes it to
//! the stream in chunks. A chunk counts towards the lane's pool until the other side has acknowledged
//! it. The caller decides what a full pool means.

use std::{
    collections::VecDeque,
    mem,
    sync::{Arc, Mutex, MutexGuard, Weak},
};

use bytes::{Bytes, BytesMut};
use quinn::{SendStream, WriteError};
use quorate_wire::EncodeError;
use tokio::{sync::Notify, time::timeout};

use super::frames::STALL_TIMEOUT;
use crate::memory::pool::BytePool;

/// The first size of a chunk.
const FIRST_BYTES: usize = 4 << 10;
/// A chunk of this size takes no further frame. So memory returns piece by piece, and growing a chunk
/// copies little.
const CHUNK_BYTES: usize = 32 << 10;

/// A send buffer: encoded frames that wait to be written to one QUIC stream.
#[derive(Debug)]
pub(crate) struct Lane {
    state: Mutex<LaneState>,
    filled: Notify,
    pub(crate) pool: Arc<BytePool>,
}

#[derive(Debug, Default)]
struct LaneState {
    complete: VecDeque<Bytes>,
    /// The chunk that takes new frames.
    buffer: BytesMut,
    /// The large frames, which live until the other side has acknowledged them.
    large: Vec<Weak<Bytes>>,
    open: bool,
}

/// A large frame, which its lane can still see while the stream has it.
struct SharedFrame(Arc<Bytes>);

impl AsRef<[u8]> for SharedFrame {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// Why a frame was refused.
#[derive(Debug)]
pub(crate) enum PushError {
    /// No QUIC stream is attached to the buffer.
    Closed,
    /// The lane's pool is full.
    Full,
    /// The message cannot be encoded as a frame.
    Encode(EncodeError),
}

/// Why a lane's writer has ended.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LaneError {
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error("the other side has read nothing for {STALL_TIMEOUT:?}")]
    Stalled,
}

impl Lane {
    /// Creates a send buffer that is not attached to a QUIC stream yet.
    pub(crate) fn new(pool: Arc<BytePool>) -> Self {
        Self {
            state: Mutex::default(),
            filled: Notify::new(),
            pool,
        }
    }

    fn state(&self) -> MutexGuard<'_, LaneState> {
        self.state.lock().expect("a panic ends the process")
    }

    /// Like [`push`](Self::push), but refuses the frames if the lane's pool is full.
    pub(crate) fn offer(
        &self,
        encode: impl FnOnce(&mut BytesMut) -> Result<(), EncodeError>,
    ) -> Result<(), PushError> {
        if self.pool.is_full() {
            return Err(PushError::Full);
        }
        self.push(encode)
    }

    /// Like [`offer`](Self::offer), for one large frame. Skips it if the same frame is still on its way.
    /// Protocols repeat a message sooner than a large one arrives, and its copies would fill the lane.
    pub(crate) fn offer_large(&self, frame: Bytes) -> Result<(), PushError> {
        let mut state = self.state();
        if !state.open {
            return Err(PushError::Closed);
        }
        state.large.retain(|sent| sent.strong_count() > 0);
        let mut on_their_way = state.large.iter().filter_map(Weak::upgrade);
        if on_their_way.any(|sent| *sent == frame) {
            return Ok(());
        }
        if self.pool.is_full() {
            return Err(PushError::Full);
        }
        let lease = self.pool.charge(frame.len());
        let frame = Arc::new(frame);
        state.large.push(Arc::downgrade(&frame));
        if !state.buffer.is_empty() {
            // Earlier frames go first, or a flow of large ones would keep them waiting.
            let earlier = self.finish(&mut state.buffer);
            state.complete.push_back(earlier);
        }
        let chunk = lease.attach(Bytes::from_owner(SharedFrame(frame)));
        state.complete.push_back(chunk);
        drop(state);
        self.filled.notify_one();
        Ok(())
    }

    /// Appends the frames that `encode` writes to the send buffer, and wakes the writer task.
    pub(crate) fn push(
        &self,
        encode: impl FnOnce(&mut BytesMut) -> Result<(), EncodeError>,
    ) -> Result<(), PushError> {
        let mut state = self.state();
        if !state.open {
            return Err(PushError::Closed);
        }
        let idle = state.buffer.is_empty();
        if idle {
            state.buffer.reserve(FIRST_BYTES);
        }
        encode(&mut state.buffer).map_err(PushError::Encode)?;
        if CHUNK_BYTES <= state.buffer.len() {
            let chunk = self.finish(&mut state.buffer);
            state.complete.push_back(chunk);
        }
        drop(state);
        if idle {
            self.filled.notify_one();
        }
        Ok(())
    }

    /// Writes the buffered frames to `stream` until a write fails. Only one writer may run at a time.
    pub(crate) async fn write_to(&self, stream: &mut SendStream) -> LaneError {
        self.open();
        loop {
            let Some(chunk) = self.take() else {
                self.filled.notified().await;
                continue;
            };
            if let Err(error) = write(stream, chunk).await {
                self.close();
                return error;
            }
        }
    }

    /// Discards the buffered frames, and refuses further frames until there is a stream again.
    pub(crate) fn close(&self) {
        *self.state() = LaneState::default();
    }

    /// Makes the buffer accept frames, even before the writer task has started.
    pub(crate) fn open(&self) {
        self.state().open = true;
    }

    /// Removes the oldest chunk.
    pub(crate) fn take(&self) -> Option<Bytes> {
        let mut state = self.state();
        let oldest = state.complete.pop_front();
        oldest.or_else(|| (!state.buffer.is_empty()).then(|| self.finish(&mut state.buffer)))
    }

    /// Turns the buffer into a chunk. An idle lane then holds no memory.
    fn finish(&self, buffer: &mut BytesMut) -> Bytes {
        let lease = self.pool.charge(buffer.capacity());
        lease.attach(mem::take(buffer).freeze())
    }
}

async fn write(stream: &mut SendStream, chunk: Bytes) -> Result<(), LaneError> {
    let mut rest = [chunk];
    loop {
        let written = timeout(STALL_TIMEOUT, stream.write_chunks(&mut rest)).await;
        if written.map_err(|_| LaneError::Stalled)??.chunks == 1 {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn offer(lane: &Lane, bytes: &[u8]) -> Result<(), PushError> {
        lane.offer(|buffer| {
            buffer.extend_from_slice(bytes);
            Ok(())
        })
    }

    #[test]
    fn frames_pack_and_fill_the_lane_until_they_are_acknowledged() {
        let lane = Lane::new(BytePool::new(CHUNK_BYTES));
        assert!(matches!(offer(&lane, b"ab"), Err(PushError::Closed)));
        lane.open();
        offer(&lane, b"ab").unwrap();
        offer(&lane, b"cd").unwrap();
        assert_eq!(lane.take().unwrap(), &b"abcd"[..]);
        offer(&lane, &vec![0; CHUNK_BYTES]).unwrap();
        assert!(matches!(offer(&lane, b"ef"), Err(PushError::Full)));
        let unacknowledged = lane.take();
        assert!(matches!(offer(&lane, b"ef"), Err(PushError::Full)));
        drop(unacknowledged);
        offer(&lane, b"ef").unwrap();
    }

    #[test]
    fn a_large_frame_is_repeated_only_after_it_has_arrived() {
        let lane = Lane::new(BytePool::new(CHUNK_BYTES));
        lane.open();
        let offer = |frame| lane.offer_large(Bytes::from_static(frame)).unwrap();
        offer(b"one");
        let unacknowledged = lane.take();
        offer(b"one");
        offer(b"two");
        assert_eq!(lane.take().unwrap(), &b"two"[..]);
        drop(unacknowledged);
        offer(b"one");
        assert_eq!(lane.take().unwrap(), &b"one"[..]);
    }

    #[test]
    fn a_closed_lane_forgets() {
        let lane = Lane::new(BytePool::new(CHUNK_BYTES));
        lane.open();
        offer(&lane, &vec![0; CHUNK_BYTES]).unwrap();
        lane.close();
        assert_eq!((lane.take(), lane.pool.used()), (None, 0));
        assert!(matches!(offer(&lane, b"cd"), Err(PushError::Closed)));
    }
}
