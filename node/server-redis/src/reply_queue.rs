//! The replies of one connection on their way from its session to its writer, in the order of the commands.
//!
//! A reply is charged as it enters this queue, unless it comes from the queue of a key. That one charges
//! every reply before the command takes effect, and runs the command again if there is no memory.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use quorate_redis::{
    command::{ReplyCombiner, combine_replies},
    key_queue::CommandReplies,
    resp::Reply,
};
use quorate_server::front_end::{BUDGET_EXEMPT_RESPONSE_BYTES, ByteLease, BytePool};
use quorate_wire::error::{TEXT_BYTES_MAX, shorten};
use tokio::sync::{Notify, mpsc, oneshot, watch};

use super::pubsub_channels::QueuedMessage;

/// The maximum number of commands of one connection that wait for their replies.
const PIPELINE_MAX: usize = 256;

/// The error that tells the caller to close the connection.
pub(super) struct Disconnect;

/// The replies to the commands of one submission, and their memory if it is counted.
pub(super) type RepliesWithMemoryLease = (CommandReplies, Option<ByteLease>);

/// The reply to a command, or the channel on which it will arrive.
pub(super) enum PendingReply {
    Ready(Reply),
    /// A complete reply, and the memory that was reserved before it was built.
    Leased(Reply, ByteLease),
    /// The replies of several key queues, and the charges that these have made.
    Combined(Reply, ByteLease),
    /// A published message, which is charged once for all its subscribers.
    Published(QueuedMessage),
    /// The reply of a single-step command, and how to shape it if the command accepts several keys.
    Single(oneshot::Receiver<RepliesWithMemoryLease>, Option<ReplyCombiner>),
    /// The replies of an `EXEC`.
    Transaction(oneshot::Receiver<RepliesWithMemoryLease>),
}

/// Waits for the replies to the commands of one submission.
pub(super) async fn await_replies(
    receiver: oneshot::Receiver<RepliesWithMemoryLease>,
) -> RepliesWithMemoryLease {
    let gone = || Reply::Error("UNKNOWN the node is stopping".to_owned());
    receiver.await.unwrap_or_else(|_| (Err(gone()), None))
}

/// Waits for the reply to a single Redis command that was queued for its key.
pub(super) async fn await_single_reply(
    receiver: oneshot::Receiver<RepliesWithMemoryLease>,
) -> Reply {
    into_single_reply(await_replies(receiver).await.0)
}

/// Returns the reply to a submission of one command.
pub(super) fn into_single_reply(replies: CommandReplies) -> Reply {
    match replies {
        Ok(replies) => replies.and_then(|mut replies| replies.pop()).unwrap_or(Reply::Nil),
        Err(error) => error,
    }
}

impl PendingReply {
    /// Waits for the reply. Its memory counts until the caller drops the lease.
    pub(super) async fn await_reply(self) -> (Reply, Option<ByteLease>) {
        match self {
            Self::Ready(reply) => (reply, None),
            Self::Leased(reply, lease) | Self::Combined(reply, lease) => (reply, Some(lease)),
            Self::Published(message) => (message.into_reply(), None),
            Self::Single(receiver, joined) => {
                let (replies, lease) = await_replies(receiver).await;
                match joined {
                    Some(joined) => {
                        (combine_replies(vec![into_single_reply(replies)], joined, false), lease)
                    }
                    None => (into_single_reply(replies), lease),
                }
            }
            Self::Transaction(receiver) => match await_replies(receiver).await {
                (Ok(replies), lease) => (replies.map_or(Reply::NilArray, Reply::Array), lease),
                (Err(error), _) => (error, None),
            },
        }
    }
}

/// Tells the key queues where a command stands in its connection's pipeline. Positions count from zero.
#[derive(Debug, Default)]
pub(super) struct PipelineProgress {
    queued: AtomicU64,
    written: AtomicU64,
    pub(super) reply_written: Notify,
}

impl PipelineProgress {
    /// Returns the position of the command that the session is starting.
    pub(super) fn next_position(&self) -> u64 {
        self.queued.load(Ordering::Relaxed)
    }

    pub(super) fn count_written_reply(&self) {
        self.written.fetch_add(1, Ordering::Relaxed);
        self.reply_written.notify_waiters();
    }

    pub(super) fn has_unwritten_replies_before(&self, position: u64) -> bool {
        self.written.load(Ordering::Relaxed) < position
    }

    /// True if the reply at `position` is the next to be written, and others are queued behind it.
    pub(super) fn blocks_later_replies(&self, position: u64) -> bool {
        self.written.load(Ordering::Relaxed) == position && position + 1 < self.next_position()
    }
}

/// The sending half of a connection's queue of replies, which its session holds.
pub(super) struct ReplyQueueSender {
    sender: mpsc::Sender<(u8, PendingReply)>,
    sent: u64,
    /// The share of the response pool of the connection's user.
    pub(super) pool: Arc<BytePool>,
    pub(super) progress: Arc<PipelineProgress>,
    completed: watch::Receiver<u64>,
}

/// The receiving half of an [`ReplyQueueSender`], held by the connection's writer task.
pub(super) struct ReplyQueueReceiver {
    /// Pending replies, each with its RESP version.
    pub(super) replies: mpsc::Receiver<(u8, PendingReply)>,
    /// The number of replies that have completed so far.
    pub(super) completed: watch::Sender<u64>,
}

impl ReplyQueueSender {
    pub(super) fn new(pool: Arc<BytePool>) -> (Self, ReplyQueueReceiver) {
        let (sender, replies) = mpsc::channel(PIPELINE_MAX);
        let (counter, completed) = watch::channel(0);
        let outgoing = ReplyQueueReceiver { replies, completed: counter };
        (Self { sender, sent: 0, pool, progress: Arc::default(), completed }, outgoing)
    }

    /// Charges a reply, and queues it behind those of all earlier commands.
    pub(super) async fn send(
        &mut self,
        version: u8,
        reply: PendingReply,
    ) -> Result<(), Disconnect> {
        let reply = self.charge(reply);
        self.sender.send((version, reply)).await.map_err(|_| Disconnect)?;
        self.sent += 1;
        self.progress.queued.store(self.sent, Ordering::Relaxed);
        Ok(())
    }

    fn charge(&self, reply: PendingReply) -> PendingReply {
        match reply {
            PendingReply::Ready(Reply::Error(text)) if TEXT_BYTES_MAX < text.len() => {
                PendingReply::Ready(Reply::Error(shorten(text)))
            }
            PendingReply::Ready(reply) => match reply.memory_bytes() {
                0..=BUDGET_EXEMPT_RESPONSE_BYTES => PendingReply::Ready(reply),
                bytes => PendingReply::Leased(reply, self.pool.reserve_without_waiting(bytes)),
            },
            PendingReply::Leased(reply, mut lease) => {
                lease.grow_to_cover(reply.memory_bytes());
                PendingReply::Leased(reply, lease)
            }
            PendingReply::Combined(..)
            | PendingReply::Published(_)
            | PendingReply::Single(..)
            | PendingReply::Transaction(_) => reply,
        }
    }

    /// Returns how many replies were ever queued.
    pub(super) const fn total_replies_queued(&self) -> u64 {
        self.sent
    }

    /// True if the first `count` replies are complete.
    pub(super) fn are_replies_complete_up_to(&self, count: u64) -> bool {
        count <= *self.completed.borrow()
    }

    /// Returns the number of replies that the writer has not taken yet.
    pub(super) fn queue_len(&self) -> usize {
        self.sender.max_capacity() - self.sender.capacity()
    }

    /// Waits until all earlier commands of this connection are done.
    pub(super) async fn drain_pipeline(&mut self) -> Result<(), Disconnect> {
        let sent = self.sent;
        let settled = self.completed.wait_for(|completed| sent <= *completed);
        settled.await.map(drop).map_err(|_| Disconnect)
    }
}

/// Counts the blocked writes and blocking pops on a connection. While there are any, the connection reads
/// ahead.
#[derive(Clone, Default)]
pub(super) struct BlockedOperationCounter(Arc<watch::Sender<usize>>);

/// Marks a connection as stalled until it is dropped.
pub(super) struct BlockedOperationGuard(BlockedOperationCounter);

impl BlockedOperationCounter {
    pub(super) fn begin_blocked_operation(&self) -> BlockedOperationGuard {
        self.0.send_modify(|count| *count += 1);
        BlockedOperationGuard(self.clone())
    }

    pub(super) fn watch_blocked_count(&self) -> watch::Receiver<usize> {
        self.0.subscribe()
    }
}

impl Drop for BlockedOperationGuard {
    fn drop(&mut self) {
        self.0.0.send_modify(|count| *count -= 1);
    }
}
