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
use quorate_wire::Limit;
use tokio::{
    io::{
        AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, WriteHalf, copy, sink, split,
    },
    sync::mpsc,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{
    front::{Front, Stranger},
    session::{PendingReply, RedisSession},
};
use crate::{
    buffers::reserve_in_time,
    frames::STALL_TIMEOUT,
    pool::{ByteLease, SMALL_BYTES},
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
    let estimate = answer_bytes.clone();
    let writing = front.tasks.spawn(async move {
        write(writer, queued, &estimate).await;
        drop(ends);
    });
    let mut stranger = Some(stranger);
    // The bytes of pipelined commands received since the client last had no unanswered ones.
    let mut ahead = 0;
    let mut session = RedisSession::new(front.clone(), answering);
    let mut parser = Parser::default();
    let mut large = None;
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
        if let Err(error) = make_room(front, &mut parser, session.held(), &mut large).await {
            let _ = session.answer(PendingReply::Ready(error)).await;
            break;
        }
        // Biased: stopping comes first. Reading is cancel-safe.
        let read = tokio::select! {
            biased;
            () = front.stop.cancelled() => break,
            () = gone.cancelled() => break,
            () = replaced(stranger.as_ref()) => break,
            read = reader.read_buf(parser.buffer()) => read,
            () = stalled(large.is_some()) => break,
        };
        if !matches!(read, Ok(1..)) {
            break;
        }
    }
    drop(session);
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

/// Reserves the memory for a large command that is arriving, and for the `queued` bytes of a transaction.
async fn make_room(
    front: &Front,
    parser: &mut Parser,
    queued: usize,
    held: &mut Option<ByteLease>,
) -> Result<(), Reply> {
    let (pool, missing) = (&front.host.buffers.requests, parser.missing());
    let needed = parser.held() + missing + queued;
    // An announced length alone reserves nothing.
    if needed - missing <= SMALL_BYTES || held.as_ref().is_some_and(|held| needed <= held.bytes()) {
        return Ok(());
    }
    if !parser.trusted {
        return Err(Reply::error(
            "Protocol error: unauthenticated request is too big",
        ));
    }
    if pool.max() < needed {
        return Err(Reply::error(
            "the command or transaction is too large for the node's memory",
        ));
    }
    // Connections that kept their memory while they wait for more would block each other.
    *held = None;
    // A command with many words should seldom have to reserve again.
    *held = reserve_in_time(pool, needed + (needed - missing) / 2).await;
    if held.is_none() {
        front.host.metrics.refused(Limit::RequestBytesInFlight);
        let message = "TRYAGAIN too many large commands arrive at the same time";
        return Err(Reply::Error(message.to_owned()));
    }
    parser.buffer().reserve(missing);
    Ok(())
}

/// Waits until a silent client has kept reserved memory for too long. Never returns if it has none.
async fn stalled(has_memory: bool) {
    if has_memory {
        sleep(STALL_TIMEOUT).await;
    } else {
        pending::<()>().await;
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
    mut writer: WriteHalf<S>,
    mut waiting: mpsc::Receiver<(u8, PendingReply)>,
    answer_bytes: &AtomicUsize,
) {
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
                    if !send(&mut writer, &mut buffer).await {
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
                    if buffer.len() >= WRITE_BYTES && !send(&mut writer, &mut buffer).await {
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
        if !send(&mut writer, &mut buffer).await {
            return;
        }
        // An idle connection keeps no large buffer.
        if buffer.capacity() >= WRITE_BYTES {
            buffer = BytesMut::new();
        }
    }
    let _ = timeout(WRITE_TIMEOUT, writer.shutdown()).await;
}

/// Sends the buffer to the client and clears it. Returns false if the client is gone or does not read.
async fn send<S: AsyncWrite>(writer: &mut WriteHalf<S>, buffer: &mut BytesMut) -> bool {
    let written = timeout(WRITE_TIMEOUT, async {
        writer.write_all(buffer).await?;
        writer.flush().await
    });
    let written = matches!(written.await, Ok(Ok(())));
    buffer.clear();
    written
}
