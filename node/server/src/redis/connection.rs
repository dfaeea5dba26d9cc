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
use quorate_redis::resp::{Encoder, Parser, Reply, held_by};
use quorate_wire::Limit;
use tokio::{
    io::{
        AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, WriteHalf, copy, sink, split,
    },
    sync::{OwnedSemaphorePermit, mpsc},
    time::timeout,
};
use tokio_util::sync::CancellationToken;

use super::{
    front::{Front, Stranger},
    session::{PendingReply, RedisSession},
};

/// The maximum number of commands of one connection that wait for their replies.
const PIPELINE_MAX: usize = 256;
/// Replies are collected into one write up to this size.
const WRITE_BYTES: usize = 64 << 10;
/// A client that accepts no data for this time is disconnected.
const WRITE_TIMEOUT: Duration = Duration::from_mins(1);
/// How long a closing connection still reads and discards input; `LINGER_BYTES` limits how much.
const LINGER: Duration = Duration::from_millis(200);
const LINGER_BYTES: u64 = 4 << 20;
/// The bytes that a connection may buffer without reserving them from the node-wide memory budget.
const FREE_BYTES: usize = 64 << 10;
/// The maximum bytes of unanswered commands, or of their estimated replies, on one connection.
const AHEAD_BYTES: usize = 16 << 20;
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
    // The bytes of the commands received since all replies were last complete.
    let mut ahead = 0;
    let mut session = RedisSession::new(front.clone(), answering);
    let mut parser = Parser::default();
    let mut large: Option<OwnedSemaphorePermit> = None;
    'connection: loop {
        loop {
            match parser.command() {
                Ok(Some(words)) => {
                    ahead += held_by(&words);
                    let answers = session.waiting() * answer_bytes.load(Ordering::Relaxed);
                    if ahead.max(answers) > AHEAD_BYTES {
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
        let excess = (parser.held() + session.held()).saturating_sub(FREE_BYTES);
        if excess == 0 {
            large = None;
        } else if large
            .as_ref()
            .is_none_or(|held| held.num_permits() < excess)
        {
            // Reserve twice the present need, so that a growing command rarely has to reserve again.
            drop(large.take());
            let wanted = u32::try_from(excess * 2).unwrap_or(u32::MAX);
            let Ok(permit) = front.bytes.clone().try_acquire_many_owned(wanted) else {
                front.host.metrics.refused(Limit::RedisBytes);
                let message = "TRYAGAIN too many large commands arrive at the same time";
                let error = Reply::Error(message.to_owned());
                let _ = session.answer(PendingReply::Ready(error)).await;
                break;
            };
            large = Some(permit);
        }
        // Biased: stopping comes first. Reading is cancel-safe.
        let read = tokio::select! {
            biased;
            () = front.stop.cancelled() => break,
            () = gone.cancelled() => break,
            () = replaced(stranger.as_ref()) => break,
            read = reader.read_buf(parser.buffer()) => read,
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
                // The estimate decays slowly, because a client that got one large reply may ask for
                // more.
                let estimate = answer_bytes.load(Ordering::Relaxed) / 4 * 3;
                answer_bytes.store(estimate.max(bytes), Ordering::Relaxed);
            }
            next = waiting.try_recv().ok();
        }
        if !send(&mut writer, &mut buffer).await {
            return;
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
