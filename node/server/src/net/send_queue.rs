//! A send queue is a buffer of outgoing frames for one QUIC stream.
//!
//! Senders encode frames directly into the buffer. A single writer task passes the accumulated bytes to the
//! stream in chunks. Each byte counts against the queue's pool until the receiver has acknowledged it. The
//! caller decides how to handle a full pool.

use std::{
    collections::VecDeque,
    mem,
    sync::{Arc, Mutex, MutexGuard, Weak},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use quinn::{SendStream, WriteError};
use quorate_wire::EncodeError;
use tokio::{sync::Notify, time::timeout};

use super::frames::STALL_TIMEOUT;
use crate::memory::pool::{ByteLease, BytePool, SharedBytes};

const INITIAL_CHUNK_BYTES: usize = 4 << 10;
/// A chunk is closed at this size, so that memory is released incrementally and reallocations stay small.
const CHUNK_BYTES: usize = 32 << 10;

/// A send queue: encoded frames that wait to be written to one QUIC stream.
#[derive(Debug)]
pub(crate) struct SendQueue {
    state: Mutex<SendQueueState>,
    not_empty: Notify,
    pub(crate) pool: Arc<BytePool>,
}

#[derive(Debug, Default)]
struct SendQueueState {
    full_chunks: VecDeque<Bytes>,
    /// The chunk that takes new frames.
    buffer: BytesMut,
    /// The charge for the capacity of `buffer`.
    buffer_lease: Option<ByteLease>,
    /// The large frames, which live until the other side has acknowledged them.
    large_frames: Vec<Weak<Bytes>>,
    is_open: bool,
    /// Set when a wait for capacity times out, and cleared when the queue is half empty.
    is_stalled: bool,
}

/// Why a frame was rejected.
#[derive(Debug)]
pub(crate) enum PushError {
    /// No QUIC stream is attached to the buffer.
    Closed,
    /// The send queue's pool is full.
    Full,
    /// The message cannot be encoded as a frame.
    Encode(EncodeError),
}

/// Why a send queue's writer has ended.
#[derive(Debug, thiserror::Error)]
pub(crate) enum QueueWriterError {
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error("the peer has read nothing for {STALL_TIMEOUT:?}")]
    Stalled,
}

impl SendQueue {
    /// Creates a send queue that is not attached to a QUIC stream yet.
    pub(crate) fn new(pool: Arc<BytePool>) -> Self {
        Self { state: Mutex::default(), not_empty: Notify::new(), pool }
    }

    fn lock_state(&self) -> MutexGuard<'_, SendQueueState> {
        self.state.lock().expect("a panic ends the process")
    }

    /// Waits at most `max_wait` for free capacity, and returns whether there is any. After a timeout, fails
    /// immediately until the queue is half empty, so that a stall delays senders only once.
    pub(crate) async fn wait_for_capacity(&self, max_wait: impl FnOnce() -> Duration) -> bool {
        let pool = &self.pool;
        if self.lock_state().is_stalled {
            if pool.is_full() || pool.used() > pool.max() / 2 {
                return false;
            }
            self.lock_state().is_stalled = false;
        }
        if !pool.is_full() {
            return true;
        }
        let max_wait = max_wait();
        // Even a timeout of zero would wait for the timer's next tick.
        if max_wait.is_zero() {
            return false;
        }
        // Recheck after a timeout, which may have been caused only by the full queues of other peers.
        let has_capacity = timeout(max_wait, pool.reserve(0)).await.is_ok() || !pool.is_full();
        self.lock_state().is_stalled = !has_capacity;
        has_capacity
    }

    /// Like [`push`](Self::push), but rejects the frames if the send queue's pool is full.
    pub(crate) fn try_push(
        &self,
        encode: impl FnOnce(&mut BytesMut) -> Result<(), EncodeError>,
    ) -> Result<(), PushError> {
        if self.pool.is_full() {
            return Err(PushError::Full);
        }
        self.push(encode)
    }

    /// Like [`try_push`](Self::try_push), for one large frame. Skips it if an identical frame is in flight:
    /// protocols retransmit before a large message arrives, and the copies would fill the queue.
    pub(crate) fn try_push_large_unless_duplicate(&self, frame: Bytes) -> Result<(), PushError> {
        let mut state = self.lock_state();
        if !state.is_open {
            return Err(PushError::Closed);
        }
        state.large_frames.retain(|sent| sent.strong_count() > 0);
        let mut in_flight = state.large_frames.iter().filter_map(Weak::upgrade);
        if in_flight.any(|sent| *sent == frame) {
            return Ok(());
        }
        if self.pool.is_full() {
            return Err(PushError::Full);
        }
        let lease = self.pool.reserve_without_waiting(frame.len());
        let frame = Arc::new(frame);
        state.large_frames.push(Arc::downgrade(&frame));
        // Earlier frames go first, or a flow of large ones would keep them waiting.
        state.seal_buffer();
        let chunk = lease.attach_to_bytes(Bytes::from_owner(SharedBytes(frame)));
        state.full_chunks.push_back(chunk);
        drop(state);
        self.not_empty.notify_one();
        Ok(())
    }

    /// Appends the frames that `encode` writes to the send queue, and wakes the writer task.
    pub(crate) fn push(
        &self,
        encode: impl FnOnce(&mut BytesMut) -> Result<(), EncodeError>,
    ) -> Result<(), PushError> {
        let mut state = self.lock_state();
        if !state.is_open {
            return Err(PushError::Closed);
        }
        let idle = state.buffer.is_empty();
        if idle {
            state.buffer.reserve(INITIAL_CHUNK_BYTES);
        }
        let encoded = encode(&mut state.buffer);
        let capacity = state.buffer.capacity();
        let lease = state.buffer_lease.get_or_insert_with(|| self.pool.reserve_without_waiting(0));
        lease.grow_to_cover(capacity);
        if CHUNK_BYTES <= state.buffer.len() || encoded.is_err() {
            state.seal_buffer();
        }
        drop(state);
        if idle {
            self.not_empty.notify_one();
        }
        encoded.map_err(PushError::Encode)
    }

    /// Writes the buffered frames to `stream` until a write fails. Only one writer may run at a time.
    pub(crate) async fn write_to(&self, stream: &mut SendStream) -> QueueWriterError {
        self.start_accepting_frames();
        loop {
            let Some(chunk) = self.pop_chunk() else {
                self.not_empty.notified().await;
                continue;
            };
            if let Err(error) = write(stream, chunk).await {
                self.close();
                return error;
            }
        }
    }

    /// Discards the buffered frames, and rejects further frames until there is a stream again.
    pub(crate) fn close(&self) {
        *self.lock_state() = SendQueueState::default();
    }

    /// Makes the buffer accept frames, even before the writer task has started.
    pub(crate) fn start_accepting_frames(&self) {
        self.lock_state().is_open = true;
    }

    /// Removes the oldest chunk.
    pub(crate) fn pop_chunk(&self) -> Option<Bytes> {
        let mut state = self.lock_state();
        state.full_chunks.pop_front().or_else(|| state.take_buffer())
    }
}

impl SendQueueState {
    /// Turns the buffer into a chunk, unless it is empty. An idle send queue then holds no memory.
    fn take_buffer(&mut self) -> Option<Bytes> {
        let lease = self.buffer_lease.take()?;
        let chunk = mem::take(&mut self.buffer).freeze();
        (!chunk.is_empty()).then(|| lease.attach_to_bytes(chunk))
    }

    fn seal_buffer(&mut self) {
        let chunk = self.take_buffer();
        self.full_chunks.extend(chunk);
    }
}

async fn write(stream: &mut SendStream, chunk: Bytes) -> Result<(), QueueWriterError> {
    let mut rest = [chunk];
    loop {
        let written = timeout(STALL_TIMEOUT, stream.write_chunks(&mut rest)).await;
        if written.map_err(|_| QueueWriterError::Stalled)??.chunks == 1 {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn push_bytes(send_queue: &SendQueue, bytes: &[u8]) -> Result<(), PushError> {
        send_queue.try_push(|buffer| {
            buffer.extend_from_slice(bytes);
            Ok(())
        })
    }

    #[test]
    fn frames_coalesce_and_count_until_acknowledged() {
        let send_queue = SendQueue::new(BytePool::new(CHUNK_BYTES));
        assert!(matches!(push_bytes(&send_queue, b"ab"), Err(PushError::Closed)));
        send_queue.start_accepting_frames();
        push_bytes(&send_queue, b"ab").unwrap();
        push_bytes(&send_queue, b"cd").unwrap();
        assert_eq!(send_queue.pop_chunk().unwrap(), &b"abcd"[..]);
        push_bytes(&send_queue, &vec![0; CHUNK_BYTES]).unwrap();
        assert!(matches!(push_bytes(&send_queue, b"ef"), Err(PushError::Full)));
        let unacknowledged = send_queue.pop_chunk();
        assert!(matches!(push_bytes(&send_queue, b"ef"), Err(PushError::Full)));
        drop(unacknowledged);
        push_bytes(&send_queue, b"ef").unwrap();
    }

    #[test]
    fn duplicate_large_frame_is_skipped_while_in_flight() {
        let send_queue = SendQueue::new(BytePool::new(CHUNK_BYTES));
        send_queue.start_accepting_frames();
        let offer = |frame| {
            send_queue.try_push_large_unless_duplicate(Bytes::from_static(frame)).unwrap();
        };
        offer(b"one");
        let unacknowledged = send_queue.pop_chunk();
        offer(b"one");
        offer(b"two");
        assert_eq!(send_queue.pop_chunk().unwrap(), &b"two"[..]);
        drop(unacknowledged);
        offer(b"one");
        assert_eq!(send_queue.pop_chunk().unwrap(), &b"one"[..]);
    }

    #[tokio::test]
    async fn stalled_queue_fails_fast_until_half_empty() {
        let queue = SendQueue::new(BytePool::new(100));
        let no_wait = || panic!("the sender waits");
        let [first, second] = [40, 60].map(|bytes| queue.pool.reserve_without_waiting(bytes));
        assert!(!queue.wait_for_capacity(|| Duration::from_millis(1)).await);
        assert!(!queue.wait_for_capacity(no_wait).await);
        drop(first);
        assert!(!queue.wait_for_capacity(no_wait).await);
        drop(second);
        assert!(queue.wait_for_capacity(no_wait).await);

        let burst = queue.pool.reserve_without_waiting(100);
        let drain = || {
            drop(burst);
            Duration::from_mins(1)
        };
        assert!(queue.wait_for_capacity(drain).await);
    }

    #[test]
    fn closed_queue_drops_frames() {
        let send_queue = SendQueue::new(BytePool::new(CHUNK_BYTES));
        send_queue.start_accepting_frames();
        push_bytes(&send_queue, &vec![0; CHUNK_BYTES]).unwrap();
        send_queue.close();
        assert_eq!((send_queue.pop_chunk(), send_queue.pool.used()), (None, 0));
        assert!(matches!(push_bytes(&send_queue, b"cd"), Err(PushError::Closed)));
    }
}
