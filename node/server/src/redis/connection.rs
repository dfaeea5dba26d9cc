//! One connection: reads commands, and writes the answers in their order.
//!
//! Commands on different keys run at the same time. Their answers wait in a channel, which also limits
//! how far a client may be ahead of what it reads. Nobody knows the size of an answer before it is
//! there, so it is estimated from earlier ones.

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

use super::{awaited::Awaited, front::Front, session::Session, strangers::Stranger};

/// The most commands of a connection that may wait for their answers.
const PIPELINE_MAX: usize = 256;
/// Answers are written together up to this size.
const WRITE_BYTES: usize = 64 << 10;
/// A client that accepts no data for this time is disconnected.
const WRITE_TIMEOUT: Duration = Duration::from_mins(1);
/// How long, and how much, a client may go on sending after its last answer.
const LINGER: Duration = Duration::from_millis(200);
const LINGER_BYTES: u64 = 4 << 20;
/// What each connection may keep in memory without asking.
const FREE_BYTES: usize = 64 << 10;
/// Most bytes of commands without an answer, and of their answers, on one connection.
const AHEAD_BYTES: usize = 16 << 20;
/// How large the first answers are estimated to be.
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
    // Of commands that may have no answer yet.
    let mut ahead = 0;
    let mut session = Session::new(front.clone(), answering);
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
                    let _ = session.answer(Awaited::Ready(error)).await;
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
            // Twice as much as there is, so that this happens rarely.
            drop(large.take());
            let wanted = u32::try_from(excess * 2).unwrap_or(u32::MAX);
            let Ok(permit) = front.bytes.clone().try_acquire_many_owned(wanted) else {
                front.host.metrics.refused(Limit::RedisBytes);
                let message = "TRYAGAIN too many large commands arrive at the same time";
                let error = Reply::Error(message.to_owned());
                let _ = session.answer(Awaited::Ready(error)).await;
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
    // The answers to the last commands are still written.
    let _ = writing.await;
    // Closing a socket with unread bytes resets the connection, and the client may lose the last answer.
    if stranger.is_none() {
        let _ = timeout(LINGER, copy(&mut reader.take(LINGER_BYTES), &mut sink())).await;
    }
}

/// Waits until the connection has to close for another one, which only happens to strangers.
async fn replaced(stranger: Option<&Stranger>) {
    match stranger {
        Some(stranger) => stranger.replaced.cancelled().await,
        None => pending().await,
    }
}

/// Writes answers as they become known. Several that are known already are written together.
async fn write<S: AsyncWrite>(
    mut writer: WriteHalf<S>,
    mut waiting: mpsc::Receiver<(u8, Awaited)>,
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
                    // This answer is not there yet: do not let the earlier ones wait for it.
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
                // Large answers are remembered for a while.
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

/// False if the client has gone, or accepts nothing.
async fn send<S: AsyncWrite>(writer: &mut WriteHalf<S>, buffer: &mut BytesMut) -> bool {
    let written = timeout(WRITE_TIMEOUT, async {
        writer.write_all(buffer).await?;
        writer.flush().await
    });
    let written = matches!(written.await, Ok(Ok(())));
    buffer.clear();
    written
}
