//! Serves one Redis connection: reads commands, and writes their replies in the same order.
//!
//! Commands on different keys run concurrently. Their pending replies wait in a bounded channel, which
//! limits how far a client may pipeline. To bound memory too, the size of a pending reply is estimated
//! from earlier replies.

use std::{
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::BytesMut;
use quorate_redis::resp::{Encoder, Parser, Reply, Words, held_by};
use quorate_wire::{Limit, frame::BODY_BYTES_MAX};
use tokio::{
    io::{
        AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, WriteHalf, copy, sink, split,
    },
    sync::mpsc,
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{
    front::{Front, Stranger},
    session::{PendingReply, QueuedBytes, RedisSession},
};
use crate::{
    buffers::{MEMORY_WAIT, reserve_in_time},
    frames::{ARRIVAL_TIMEOUT, STALL_TIMEOUT},
    pool::{ByteLease, BytePool, SMALL_BYTES},
};

/// The maximum number of commands of one connection that wait for their replies.
const PIPELINE_MAX: usize = 256;
/// Replies are collected into one write up to this size.
const WRITE_BYTES: usize = 16 << 10;
/// A client that accepts no data for this time is disconnected.
const WRITE_TIMEOUT: Duration = Duration::from_mins(1);
/// How long a closing connection still reads and discards input; `LINGER_BYTES` limits how much.
const LINGER: Duration = Duration::from_millis(200);
const LINGER_BYTES: u64 = 4 << 20;
/// The memory of a command in progress, in addition to its words.
const COMMAND_BYTES: usize = 1 << 10;
/// The estimated size of a reply, until real replies have been seen.
const ANSWER_BYTES: usize = 1 << 20;

/// Serves a client until it leaves, or the node stops.
pub(super) async fn converse<S>(front: &Arc<Front>, stream: S, stranger: Stranger)
where
    S: AsyncRead + AsyncWrite + Send + 'static,
{
    let (mut reader, writer) = split(stream);
    let (answering, queued) = mpsc::channel(PIPELINE_MAX);
    let gone = CancellationToken::new();
    let ends = gone.clone().drop_guard();
    let answer_bytes = Arc::new(AtomicUsize::new(ANSWER_BYTES));
    let writer = ReplyWriter {
        stream: writer,
        answers: front.host.buffers.answers.clone(),
        answer_bytes: answer_bytes.clone(),
    };
    let mut session = RedisSession::new(front.clone(), answering);
    let overflowed = session.subscriber.overflowed();
    let writing = front.tasks.spawn(async move {
        overflowed.run_until_cancelled(write(writer, queued)).await;
        drop(ends);
    });
    let mut stranger = Some(stranger);
    // The bytes of pipelined commands received since the client last had no unanswered ones.
    let mut ahead = 0;
    let mut parser = Parser::default();
    // The memory of a large command or transaction, and when that began to arrive.
    let (mut large, mut since) = (None, None);
    let mut closing = std::pin::pin!(front.closing());
    'connection: loop {
        loop {
            match parser.command() {
                Ok(Some(mut words)) => {
                    ahead += hold(front, &mut words) + COMMAND_BYTES;
                    large = None;
                    let answers = session.waiting() * answer_bytes.load(Ordering::Relaxed);
                    if ahead.max(answers) > front.window() {
                        if session.settle().await.is_err() {
                            break 'connection;
                        }
                        ahead = 0;
                    }
                    if session.handle(words).await.is_err() {
                        break 'connection;
                    }
                    since.take_if(|_| session.held().all == 0);
                    parser.trusted = session.is_known();
                    if parser.trusted {
                        stranger = None;
                    }
                }
                Ok(None) => break,
                Err(error) => {
                    let error = Reply::error(&format!("Protocol error: {error}"));
                    let _ = session.answer(PendingReply::Ready(error)).await;
                    break 'connection;
                }
            }
        }
        match make_room(front, &mut parser, session.held(), &mut large).await {
            Ok(is_large) => since = is_large.then(|| since.unwrap_or_else(Instant::now)),
            Err(error) => {
                let _ = session.answer(PendingReply::Ready(error)).await;
                break;
            }
        }
        // Biased: stopping comes first. Reading is cancel-safe.
        let read = tokio::select! {
            biased;
            () = &mut closing => break,
            () = gone.cancelled() => break,
            () = replaced(stranger.as_ref()) => break,
            read = reader.read_buf(parser.buffer()) => read,
            message = session.subscriber.message() => {
                session.answer(PendingReply::Ready(message)).await.map_or(Ok(0), |()| Ok(1))
            }
            () = stalled(since) => break,
        };
        if !matches!(read, Ok(1..)) {
            break;
        }
    }
    drop((session, parser, large));
    // Let the writer task send the replies to the last commands.
    let _ = writing.await;
    // Closing a socket with unread bytes resets the connection, and the client may lose the last answer.
    if stranger.is_none() {
        let _ = timeout(LINGER, copy(&mut reader.take(LINGER_BYTES), &mut sink())).await;
    }
}

/// Counts a large command as memory until it has run. Returns its size.
fn hold(front: &Front, words: &mut Words) -> usize {
    let bytes = held_by(words);
    if SMALL_BYTES < bytes
        && let Some(largest) = words.iter_mut().max_by_key(|word| word.len())
    {
        let lease = front.host.buffers.requests.charge(bytes);
        *largest = lease.attach(std::mem::take(largest));
    }
    bytes
}

/// Reserves the memory for a large command that is arriving, and for the `queued` commands of a
/// transaction. Returns true if the connection holds much memory.
async fn make_room(
    front: &Front,
    parser: &mut Parser,
    queued: QueuedBytes,
    held: &mut Option<ByteLease>,
) -> Result<bool, Reply> {
    let (pool, missing) = (&front.host.buffers.requests, parser.missing());
    // An announced length alone reserves nothing.
    if parser.held() + queued.all <= SMALL_BYTES {
        return Ok(false);
    }
    if !parser.trusted {
        return Err(Reply::error(
            "Protocol error: unauthenticated request is too big",
        ));
    }
    // One connection leaves room for others, but may always send a value of the largest size.
    let room = (pool.max() / 2).max(BODY_BYTES_MAX);
    let room = room.saturating_sub(queued.all - queued.small);
    let needed = parser.held() + missing + queued.small;
    if room < needed {
        return Err(Reply::error(
            "the command or transaction is too large for the node's memory",
        ));
    }
    if held.as_ref().is_some_and(|held| needed <= held.bytes()) {
        return Ok(true);
    }
    // Connections that kept their memory while they wait for more would block each other.
    *held = None;
    // A command with many words should seldom have to reserve again.
    *held = reserve_in_time(pool, room.min(needed + (needed - missing) / 2)).await;
    if held.is_none() {
        front.host.metrics.refused(Limit::RequestBytesInFlight);
        let message = "TRYAGAIN too many large commands arrive at the same time";
        return Err(Reply::Error(message.to_owned()));
    }
    parser.buffer().reserve(missing);
    Ok(true)
}

/// Waits until a client that has held much memory `since` then is silent or slow for too long. Never
/// returns for other clients.
async fn stalled(since: Option<Instant>) {
    match since {
        Some(since) => {
            sleep(STALL_TIMEOUT.min(ARRIVAL_TIMEOUT.saturating_sub(since.elapsed()))).await;
        }
        None => pending().await,
    }
}

/// Waits until a new connection evicts this unauthenticated one. Never returns after authentication.
async fn replaced(stranger: Option<&Stranger>) {
    match stranger {
        Some(stranger) => stranger.replaced.cancelled().await,
        None => pending().await,
    }
}

/// Writes the replies in the order of their commands. Replies that are already complete share one
/// write.
async fn write<S: AsyncWrite>(
    mut writer: ReplyWriter<S>,
    mut waiting: mpsc::Receiver<(u8, PendingReply)>,
) {
    let answer_bytes = writer.answer_bytes.clone();
    let mut buffer = BytesMut::new();
    while let Some((version, awaited)) = waiting.recv().await {
        let mut next = Some((version, awaited));
        while let Some((version, awaited)) = next {
            let reply = awaited.reply();
            tokio::pin!(reply);
            let reply = tokio::select! {
                biased;
                reply = &mut reply => reply,
                () = std::future::ready(()), if !buffer.is_empty() => {
                    // This reply is not ready. Send the buffered replies now, so that they do not wait
                    // for it.
                    if !writer.send(&mut buffer).await {
                        return;
                    }
                    reply.await
                }
            };
            if let Some(reply) = reply {
                let mut encoder = Encoder::new(reply, version);
                let (mut bytes, mut is_complete) = (0, false);
                while !is_complete {
                    let before = buffer.len();
                    is_complete = encoder.fill(&mut buffer, WRITE_BYTES);
                    bytes += buffer.len() - before;
                    answer_bytes.fetch_max(bytes, Ordering::Relaxed);
                    if buffer.len() >= WRITE_BYTES && !writer.send(&mut buffer).await {
                        return;
                    }
                }
                // Lower the estimated reply size only slowly: a client that got one large reply may
                // ask for more.
                let estimate = answer_bytes.load(Ordering::Relaxed) / 4 * 3;
                answer_bytes.store(estimate.max(bytes), Ordering::Relaxed);
            }
            next = waiting.try_recv().ok();
        }
        if !writer.send(&mut buffer).await {
            return;
        }
        // An idle connection keeps no large buffer.
        if buffer.capacity() >= WRITE_BYTES {
            buffer = BytesMut::new();
        }
    }
    let _ = timeout(WRITE_TIMEOUT, writer.stream.shutdown()).await;
}

/// The sending side of a connection.
struct ReplyWriter<S> {
    stream: WriteHalf<S>,
    answers: Arc<BytePool>,
    /// The estimated size of a reply.
    answer_bytes: Arc<AtomicUsize>,
}

impl<S: AsyncWrite> ReplyWriter<S> {
    /// Sends the buffer to the client and clears it. Returns false if the client is gone or does not read.
    async fn send(&mut self, buffer: &mut BytesMut) -> bool {
        let written = async {
            self.stream.write_all(buffer).await?;
            self.stream.flush().await
        };
        // Replies come from queues that connections share, so a connection has no part of the memory
        // for answers. One that does not read its large replies must go before others are refused. That
        // loses the replies to its writes, so a pool that is merely full is no reason.
        let given_up = async {
            let since = Instant::now();
            while since.elapsed() < WRITE_TIMEOUT {
                sleep(MEMORY_WAIT / 8).await;
                let is_large = SMALL_BYTES < self.answer_bytes.load(Ordering::Relaxed);
                if is_large
                    && timeout(MEMORY_WAIT / 2, self.answers.reserve(0))
                        .await
                        .is_err()
                {
                    break;
                }
            }
        };
        let is_written = tokio::select! {
            biased;
            written = written => written.is_ok(),
            () = given_up => false,
        };
        buffer.clear();
        is_written
    }
}
