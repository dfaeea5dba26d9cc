//! Serves one Redis connection: reads commands, and writes their replies in the same order.
//!
//! Commands run concurrently where their order allows it. Their pending replies wait in a bounded channel,
//! which limits how far a client may pipeline. To bound memory too, the size of a pending reply is estimated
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
use quorate_redis::resp::{Argv, Encoder, Parser, Reply, argv_memory_bytes};
use quorate_server::front_end::{
    ALWAYS_GRANTED_LEASE_BYTES, ByteLease, BytePool, ConnectionHandle, LARGE_FRAME_TIMEOUT,
    MEMORY_WAIT_TIMEOUT, STALL_TIMEOUT, TransportSecurity, reserve_with_default_timeout,
};
use quorate_wire::{Limit, frame::BODY_BYTES_MAX};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, WriteHalf, split},
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{
    read_ahead::{InputEndReason, ReadAheadInput},
    reply_queue::{
        BlockedOperationCounter, Disconnect, PipelineProgress, ReplyQueueReceiver, ReplyQueueSender,
    },
    session::{COMMAND_OVERHEAD_BYTES, RedisSession},
    shared_state::RedisFrontend,
    transaction::QueuedBytes,
};

/// Replies are collected into one write up to this size.
const WRITE_BUFFER_BYTES: usize = 16 << 10;
/// A client that accepts no data for this time is disconnected.
const WRITE_TIMEOUT: Duration = Duration::from_mins(1);
/// How long a closing connection still reads and discards input; `CLOSE_LINGER_BYTES` limits how much.
const CLOSE_LINGER_TIME: Duration = Duration::from_millis(200);
const CLOSE_LINGER_BYTES: u64 = 4 << 20;
/// The estimated size of a reply, until real replies have been seen.
const INITIAL_REPLY_ESTIMATE: usize = 1 << 20;

/// Serves a client until it leaves, or the node stops.
pub(super) async fn serve_connection<S>(
    frontend: &Arc<RedisFrontend>,
    stream: S,
    transport: TransportSecurity,
    handle: &Arc<ConnectionHandle>,
) where
    S: AsyncRead + AsyncWrite + Send + 'static,
{
    let (reader, writer) = split(stream);
    let (outbox, outgoing) =
        ReplyQueueSender::new(frontend.host.buffers.responses.sub_pool_for_user(""));
    let stalls = BlockedOperationCounter::default();
    let session =
        RedisSession::new(frontend.clone(), handle.clone(), transport, outbox, stalls.clone());
    let writer = ReplyWriter {
        stream: writer,
        pipeline: session.caller.pipeline.clone(),
        handle: handle.clone(),
        responses: frontend.host.buffers.responses.clone(),
        large_replies: frontend.key_queues.quotas.reply_pool.clone(),
        reply_estimate: Arc::new(AtomicUsize::new(INITIAL_REPLY_ESTIMATE)),
        stalls: stalls.clone(),
        disconnected: session.caller.disconnected.clone(),
    };
    let mut input = ReadAheadInput::new(
        reader,
        frontend.read_ahead_pool.clone(),
        stalls.watch_blocked_count(),
        session.caller.disconnected.clone(),
    );
    let mut commands = CommandReader {
        session,
        parser: Parser::default(),
        has_authenticated: false,
        reply_estimate: writer.reply_estimate.clone(),
        pipelined_bytes: 0,
        command_lease: None,
        receiving_since: None,
    };
    let writer_ended = CancellationToken::new();
    let ends = writer_ended.clone().drop_guard();
    let overflowed = commands.session.subscriber.backlog_overflow_signal();
    let disconnected = commands.session.caller.disconnected.clone();
    let evicted = handle.closing.clone();
    let writing = frontend.tasks.spawn(async move {
        overflowed
            .run_until_cancelled(
                evicted.run_until_cancelled(Box::pin(write_replies(writer, outgoing))),
            )
            .await;
        drop(ends);
        // Stop any blocking pop, because its element could no longer be delivered.
        disconnected.cancel();
    });
    // Biased: once the registry closes the connection, its command is dropped, and no other starts.
    let last_error = tokio::select! {
        biased;
        () = handle.closing.cancelled() => None,
        last_error = commands.run_command_loop(&mut input, &writer_ended) => last_error,
    };
    input.discard_further_input();
    if let Some(error) = last_error {
        let _ = input.read_ahead_during(commands.session.queue_reply(error)).await;
    }
    drop(commands);
    // Let the writer task send the replies to the last commands.
    let _ = input.read_ahead_during(writing).await;
    // Closing a socket with unread bytes resets the connection, and the client may lose the last response.
    let unread = input.stream.take(CLOSE_LINGER_BYTES);
    let linger = timeout(CLOSE_LINGER_TIME, handle.discard_input(unread));
    let _ = handle.aborted.run_until_cancelled(linger).await;
}

/// The state of the task that reads a connection.
struct CommandReader {
    session: RedisSession,
    parser: Parser,
    has_authenticated: bool,
    /// The estimated size of a reply.
    reply_estimate: Arc<AtomicUsize>,
    /// The bytes of commands received since the pipeline was last drained.
    pipelined_bytes: usize,
    /// The memory of a large command or transaction.
    command_lease: Option<ByteLease>,
    /// When the large command or transaction began to arrive.
    receiving_since: Option<Instant>,
}

impl CommandReader {
    /// Runs commands until the connection has to close. Returns the error that says why, if there is one.
    async fn run_command_loop<R: AsyncRead + Unpin>(
        &mut self,
        input: &mut ReadAheadInput<R>,
        writer_ended: &CancellationToken,
    ) -> Option<Reply> {
        let frontend = self.session.frontend.clone();
        let mut closing = std::pin::pin!(frontend.wait_for_close_signal());
        loop {
            loop {
                match self.parser.next_command() {
                    // No read-ahead before login, so that anonymous clients cannot fill the pipeline pool.
                    Ok(Some(argv)) if !self.has_authenticated => {
                        self.run_command(argv).await.ok()?;
                        input.pool =
                            frontend.read_ahead_pool.sub_pool_for_user(&self.session.caller.user);
                    }
                    Ok(Some(argv)) => input.read_ahead_during(self.run_command(argv)).await.ok()?,
                    Ok(None) => break,
                    Err(error) => return Some(Reply::error(&format!("Protocol error: {error}"))),
                }
            }
            match reserve_command_memory(
                &frontend,
                &self.session.caller.user,
                &mut self.parser,
                self.session.transaction_bytes(),
                &mut self.command_lease,
            )
            .await
            {
                Ok(is_large) => {
                    self.receiving_since =
                        is_large.then(|| self.receiving_since.unwrap_or_else(Instant::now));
                }
                Err(error) => return Some(error),
            }
            let caller = self.session.caller.clone();
            // Biased: stopping comes first. Reading is cancel-safe.
            tokio::select! {
                biased;
                () = &mut closing => return None,
                () = writer_ended.cancelled() => return None,
                read = input.read(self.parser.buffer()) => match read {
                    Ok(()) => {}
                    Err(InputEndReason::Closed) => return None,
                    Err(InputEndReason::Overflowed) => return Some(pipeline_overflow_error(&frontend)),
                },
                message = self.session.next_published_message() => match message {
                    Ok(message) => self.session.queue_message(message).await.ok()?,
                    Err(rejection) => return Some(rejection),
                },
                last_error = detect_stalled_large_command(&frontend, &caller.user, self.receiving_since) => {
                    return last_error;
                }
            }
        }
    }

    async fn run_command(&mut self, mut argv: Argv) -> Result<(), Disconnect> {
        let session = &mut self.session;
        self.pipelined_bytes +=
            charge_command_memory(&session.frontend, &session.caller.user, &mut argv)
                + COMMAND_OVERHEAD_BYTES;
        self.command_lease = None;
        let responses = session.outbox.queue_len() * self.reply_estimate.load(Ordering::Relaxed);
        if self.pipelined_bytes.max(responses) > session.frontend.pipeline_bytes_max() {
            session.drain_pipeline().await?;
            self.pipelined_bytes = 0;
        }
        session.handle_command(argv).await?;
        self.receiving_since.take_if(|_| session.transaction_bytes().total == 0);
        self.parser.authenticated = session.is_authenticated();
        self.has_authenticated |= self.parser.authenticated;
        Ok(())
    }
}

/// Returns the reply to the first pipelined command that was discarded for lack of memory.
fn pipeline_overflow_error(frontend: &RedisFrontend) -> Reply {
    frontend.host.metrics.count_rejected(Limit::RedisPipeline);
    Reply::error(&format!(
        "limit {} is reached: this command and all later ones were not run, and the connection closes. \
         Read the replies while you send, or send shorter pipelines",
        Limit::RedisPipeline
    ))
}

/// Charges a large command to the request pool until it has run. Returns its size in bytes.
fn charge_command_memory(frontend: &RedisFrontend, user: &str, argv: &mut Argv) -> usize {
    let bytes = argv_memory_bytes(argv);
    if ALWAYS_GRANTED_LEASE_BYTES < bytes
        && let Some(largest) = argv.iter_mut().max_by_key(|word| word.len())
    {
        let lease =
            frontend.host.buffers.requests.sub_pool_for_user(user).reserve_without_waiting(bytes);
        *largest = lease.attach_to_bytes(std::mem::take(largest));
    }
    bytes
}

/// Reserves the memory for a large command that is arriving, and for the `queued` commands of a
/// transaction. Returns true if the connection holds much memory.
async fn reserve_command_memory(
    frontend: &RedisFrontend,
    user: &str,
    parser: &mut Parser,
    queued: QueuedBytes,
    lease: &mut Option<ByteLease>,
) -> Result<bool, Reply> {
    // Only received bytes trigger a reservation; a declared length does not.
    if parser.buffered_bytes() + queued.total <= ALWAYS_GRANTED_LEASE_BYTES {
        return Ok(false);
    }
    if !parser.authenticated {
        return Err(Reply::error("Protocol error: unauthenticated request is too big"));
    }
    let pool = &frontend.host.buffers.requests.sub_pool_for_user(user);
    let missing = parser.bytes_to_finish_argument();
    // Limit a connection to half of the pool, but always allow one value of the maximum size.
    let bytes_max = (pool.max() / 2).max(BODY_BYTES_MAX);
    let bytes_max = bytes_max.saturating_sub(queued.total - queued.small_commands);
    let needed = parser.buffered_bytes() + missing + queued.small_commands;
    if bytes_max < needed {
        return Err(Reply::error("the command or transaction is too large for the node's memory"));
    }
    if lease
        .get_or_insert_with(|| pool.reserve_without_waiting(0))
        .try_grow_to_at_least(parser.buffered_bytes() + queued.small_commands)
    {
        return Ok(true);
    }
    // Release the lease first: connections that hold memory while waiting for more could deadlock.
    *lease = None;
    // Reserve extra, so that a command with many arguments rarely has to reserve again.
    *lease =
        reserve_with_default_timeout(pool, bytes_max.min(needed + (needed - missing) / 2)).await;
    if lease.is_none() {
        frontend.host.metrics.count_rejected(Limit::RequestBytesInFlight);
        let message = "TRYAGAIN too many large commands are arriving at the same time";
        return Err(Reply::Error(message.to_owned()));
    }
    parser.buffer().reserve(missing);
    Ok(true)
}

/// Completes when a client that has held a large lease from the time `since` stalls or sends too slowly. If
/// others need the memory, returns an error early, before they are rejected. Never completes without `since`.
async fn detect_stalled_large_command(
    frontend: &RedisFrontend,
    user: &str,
    since: Option<Instant>,
) -> Option<Reply> {
    let Some(since) = since else {
        return pending().await;
    };
    let pool = frontend.host.buffers.requests.sub_pool_for_user(user);
    let contended = async {
        sleep(MEMORY_WAIT_TIMEOUT / 2).await;
        while !(pool.is_full() && pool.has_waiters()) {
            sleep(MEMORY_WAIT_TIMEOUT / 8).await;
        }
    };
    let max_wait = STALL_TIMEOUT.min(LARGE_FRAME_TIMEOUT.saturating_sub(since.elapsed()));
    timeout(max_wait, contended).await.ok()?;
    frontend.host.metrics.count_rejected(Limit::RequestBytesInFlight);
    let message = "TRYAGAIN a large command or transaction stalled while other clients needed \
         its memory; nothing of it was applied";
    Some(Reply::Error(message.to_owned()))
}

/// Writes the replies in the order of their commands. Replies that are already complete share one
/// write.
async fn write_replies<S: AsyncWrite>(
    mut writer: ReplyWriter<S>,
    ReplyQueueReceiver { replies: mut waiting, completed }: ReplyQueueReceiver,
) {
    let reply_estimate = writer.reply_estimate.clone();
    let mut buffer = BytesMut::new();
    while let Some((version, awaited)) = waiting.recv().await {
        let mut next = Some((version, awaited));
        while let Some((version, awaited)) = next {
            let reply = awaited.await_reply();
            tokio::pin!(reply);
            let (reply, lease) = tokio::select! {
                biased;
                reply = &mut reply => reply,
                () = std::future::ready(()), if !buffer.is_empty() => {
                    // This reply is not ready. Send the buffered replies now, so that they do not wait
                    // for it.
                    if !writer.flush_replies(&mut buffer).await {
                        return;
                    }
                    reply.await
                }
            };
            // A reply with many short elements occupies far more memory than its encoding.
            let leased_bytes = lease.as_ref().map_or(0, ByteLease::bytes);
            reply_estimate.fetch_max(leased_bytes, Ordering::Relaxed);
            completed.send_modify(|count| *count += 1);
            let mut encoder = Encoder::new(reply, version);
            let mut bytes = 0;
            let mut is_complete = false;
            while !is_complete {
                let before = buffer.len();
                is_complete = encoder.encode_next_chunk(&mut buffer, WRITE_BUFFER_BYTES);
                bytes += buffer.len() - before;
                reply_estimate.fetch_max(bytes, Ordering::Relaxed);
                if buffer.len() >= WRITE_BUFFER_BYTES && !writer.flush_replies(&mut buffer).await {
                    return;
                }
            }
            // Lower the estimated reply size only slowly: a client that got one large reply may
            // ask for more.
            let estimate = reply_estimate.load(Ordering::Relaxed) / 4 * 3;
            reply_estimate.store(estimate.max(bytes).max(leased_bytes), Ordering::Relaxed);
            writer.pipeline.count_written_reply();
            next = waiting.try_recv().ok();
        }
        if !writer.flush_replies(&mut buffer).await {
            return;
        }
        // Release a large buffer, in case the connection now goes idle.
        if buffer.capacity() >= WRITE_BUFFER_BYTES {
            buffer = BytesMut::new();
        }
    }
    let _ = timeout(WRITE_TIMEOUT, writer.stream.shutdown()).await;
}

/// The sending side of a connection.
struct ReplyWriter<S> {
    stream: WriteHalf<S>,
    pipeline: Arc<PipelineProgress>,
    handle: Arc<ConnectionHandle>,
    responses: Arc<BytePool>,
    /// The part of `responses` for scripts, transactions and `KEYS`.
    large_replies: Arc<BytePool>,
    /// The estimated size of a reply.
    reply_estimate: Arc<AtomicUsize>,
    stalls: BlockedOperationCounter,
    /// Cancelled when a write fails.
    disconnected: CancellationToken,
}

impl<S: AsyncWrite> ReplyWriter<S> {
    /// Sends the buffer to the client and clears it. Returns false if the client does not read.
    async fn flush_replies(&mut self, buffer: &mut BytesMut) -> bool {
        let written = async {
            self.stream.write_all(buffer).await?;
            self.stream.flush().await
        };
        // Replies come from shared key queues, so there is no per-connection memory limit. Instead,
        // disconnect a client that leaves large replies unread before others are rejected. That loses the
        // replies to its writes, so do it only if the shortage persists.
        let timed_out = async {
            let since = Instant::now();
            let _stall = self.stalls.begin_blocked_operation();
            let mut uncontended_at = since;
            while since.elapsed() < WRITE_TIMEOUT {
                sleep(MEMORY_WAIT_TIMEOUT / 8).await;
                let user = self.handle.user_name();
                if !self.large_replies.sub_pool_for_user(&user).has_waiters() {
                    uncontended_at = Instant::now();
                }
                let is_large =
                    ALWAYS_GRANTED_LEASE_BYTES < self.reply_estimate.load(Ordering::Relaxed);
                let share = self.responses.sub_pool_for_user(&user);
                // Beyond the hard limit, responses are rejected without waiting.
                let is_needed = share.is_full()
                    && (share.is_over_hard_limit() || self.responses.has_waiters_of_any_user());
                if is_large
                    && (uncontended_at.elapsed() > MEMORY_WAIT_TIMEOUT / 2
                        || (is_needed
                            && timeout(MEMORY_WAIT_TIMEOUT / 2, share.reserve(0)).await.is_err()))
                {
                    break;
                }
            }
        };
        let written = tokio::select! {
            biased;
            written = written => written,
            () = timed_out => return false,
        };
        // A client may send commands and close without reading. Those still run, so only their replies are
        // dropped. The connection ends with its input.
        if written.is_err() {
            self.disconnected.cancel();
        }
        buffer.clear();
        true
    }
}
