//! The receiving side of a connection.
//!
//! Many clients write a whole pipeline before they read a reply. If the node stopped reading while its writes
//! are blocked, both sides would deadlock. A stalled connection therefore reads ahead, which also detects a
//! disconnect during a blocking pop. Other long commands read a little ahead for the same purpose.

use std::{collections::VecDeque, future::pending, sync::Arc, time::Duration};

use bytes::{Bytes, BytesMut};
use quorate_server::front_end::{ALWAYS_GRANTED_LEASE_BYTES, ByteLease, BytePool};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, copy, sink},
    sync::watch,
    time::{Instant, sleep_until, timeout},
};
use tokio_util::sync::CancellationToken;

/// The maximum size of one read-ahead chunk.
const CHUNK_BYTES: usize = 64 << 10;
/// How long a stalled connection waits for memory to read ahead. Then the rest of its pipeline is discarded.
const MEMORY_WAIT_TIMEOUT: Duration = Duration::from_secs(3);

/// Once a command has run this long, the connection checks whether its client has disconnected.
const DISCONNECT_CHECK_AFTER: Duration = Duration::from_secs(1);

/// Why no more commands will come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum InputEndReason {
    Closed,
    /// The read-ahead pool was full, so the rest of the pipeline is discarded.
    Overflowed,
}

/// A client's input stream, with a read-ahead buffer.
pub(super) struct ReadAheadInput<R> {
    pub(super) stream: R,
    pub(super) pool: Arc<BytePool>,
    stalls: watch::Receiver<usize>,
    /// Cancelled when read-ahead reaches the end of the input.
    disconnected: CancellationToken,
    buffered: VecDeque<(Bytes, ByteLease)>,
    buffered_bytes: usize,
    end: Option<InputEndReason>,
}

impl<R: AsyncRead + Unpin> ReadAheadInput<R> {
    pub(super) fn new(
        stream: R,
        pool: Arc<BytePool>,
        stalls: watch::Receiver<usize>,
        disconnected: CancellationToken,
    ) -> Self {
        Self {
            stream,
            pool,
            stalls,
            disconnected,
            buffered: VecDeque::new(),
            buffered_bytes: 0,
            end: None,
        }
    }

    /// Appends the next bytes to `buffer`. Cancel-safe.
    pub(super) async fn read(&mut self, buffer: &mut BytesMut) -> Result<(), InputEndReason> {
        if let Some((chunk, _lease)) = self.buffered.pop_front() {
            self.buffered_bytes -= memory_cost(&chunk);
            buffer.extend_from_slice(&chunk);
            return Ok(());
        }
        self.end.map_or(Ok(()), Err)?;
        match self.stream.read_buf(buffer).await {
            Ok(1..) => Ok(()),
            Ok(0) | Err(_) => Err(InputEndReason::Closed),
        }
    }

    /// Runs `work`, and reads ahead whenever the connection is stalled meanwhile.
    pub(super) async fn read_ahead_during<T>(&mut self, work: impl Future<Output = T>) -> T {
        tokio::select! {
            biased;
            done = work => done,
            never = self.read_ahead() => never,
        }
    }

    /// Drops what was read ahead. From now on, input is discarded.
    pub(super) fn discard_further_input(&mut self) {
        self.buffered.clear();
        self.end = Some(InputEndReason::Closed);
    }

    /// Waits until the connection stalls or a disconnect check is due. False if the session has ended.
    async fn until_read_ahead_needed(&mut self, check_at: Instant) -> bool {
        let is_little = self.buffered_bytes <= ALWAYS_GRANTED_LEASE_BYTES;
        tokio::select! {
            biased;
            stalled = self.stalls.wait_for(|count| *count > 0) => stalled.is_ok(),
            () = sleep_until(check_at), if is_little => true,
        }
    }

    /// Buffers input whenever read-ahead is needed. Never returns. Cancel-safe.
    async fn read_ahead<T>(&mut self) -> T {
        let check_at = Instant::now() + DISCONNECT_CHECK_AFTER;
        while self.until_read_ahead_needed(check_at).await {
            if self.end.is_some() {
                self.disconnected.cancel();
                let _ = copy(&mut self.stream, &mut sink()).await;
                break;
            }
            if ALWAYS_GRANTED_LEASE_BYTES < self.buffered_bytes && self.pool.is_full() {
                // Also wait for the stall to end: a client that merely reads slowly needs no more memory.
                let unblocked = async {
                    tokio::select! {
                        _ = self.stalls.changed() => {}
                        _ = self.pool.reserve(0) => {}
                    }
                };
                if timeout(MEMORY_WAIT_TIMEOUT, unblocked).await.is_err() {
                    self.end = Some(InputEndReason::Overflowed);
                }
                continue;
            }
            // Thousands of blocked clients wait here, so the buffer is small until there is input.
            let mut buffer = BytesMut::with_capacity(self.buffered_bytes.clamp(256, CHUNK_BYTES));
            if let Ok(1..) = self.stream.read_buf(&mut buffer).await {
                let chunk = Bytes::copy_from_slice(&buffer);
                let lease = self.pool.reserve_without_waiting(memory_cost(&chunk));
                self.buffered_bytes += memory_cost(&chunk);
                self.buffered.push_back((chunk, lease));
            } else {
                self.end = Some(InputEndReason::Closed);
                self.disconnected.cancel();
            }
        }
        pending().await
    }
}

const fn memory_cost(chunk: &Bytes) -> usize {
    chunk.len() + size_of::<(Bytes, ByteLease)>()
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncWriteExt as _, DuplexStream, duplex};

    use super::{super::reply_queue::BlockedOperationCounter, *};

    fn input(
        pool_bytes: usize,
    ) -> (DuplexStream, ReadAheadInput<DuplexStream>, BlockedOperationCounter) {
        let (client, server) = duplex(1 << 10);
        let stalls = BlockedOperationCounter::default();
        let input = ReadAheadInput::new(
            server,
            BytePool::new(pool_bytes),
            stalls.watch_blocked_count(),
            CancellationToken::new(),
        );
        (client, input, stalls)
    }

    async fn read_to_end(input: &mut ReadAheadInput<DuplexStream>) -> (BytesMut, InputEndReason) {
        let mut all = BytesMut::new();
        loop {
            if let Err(end) = input.read(&mut all).await {
                return (all, end);
            }
        }
    }

    #[tokio::test]
    async fn stalled_connection_buffers_input_and_detects_disconnect() {
        let (mut client, mut input, stalls) = input(1 << 20);
        let sent: Vec<u8> = (0..=250).cycle().take(100_000).collect();
        let _stall = stalls.begin_blocked_operation();
        let disconnected = input.disconnected.clone();
        let leave = async {
            client.write_all(&sent).await.unwrap();
            drop(client);
            disconnected.cancelled().await;
        };
        input.read_ahead_during(leave).await;
        assert_eq!(read_to_end(&mut input).await, (sent[..].into(), InputEndReason::Closed));
        assert_eq!(input.pool.used(), 0);
    }

    #[tokio::test]
    async fn pipeline_overflow_discards_input_without_blocking_client() {
        let (mut client, mut input, stalls) = input(50_000);
        let sent: Vec<u8> = (0..=250).cycle().take(200_000).collect();
        let _stall = stalls.begin_blocked_operation();
        input.read_ahead_during(client.write_all(&sent)).await.unwrap();
        let (received, end) = read_to_end(&mut input).await;
        assert_eq!(end, InputEndReason::Overflowed);
        assert!(sent.starts_with(&received) && (40_000..60_000).contains(&received.len()));
    }
}
