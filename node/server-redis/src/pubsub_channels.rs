//! The subscriptions of this node, and the published messages that its subscribers have not read yet.
//!
//! A publisher never waits for a subscriber. All subscribers share one copy of a message, which counts as
//! unread until the last of them has written it to its socket. A subscriber that falls too far behind is
//! disconnected, so it never misses a message without noticing.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Mutex, MutexGuard, Weak,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
};

use bytes::Bytes;
use quorate_redis::{command::SubscriptionKind, glob::Glob, resp::Reply};
use quorate_server::front_end::{ByteLease, BytePool, FairSemaphore, MemoryBudget, Process};
use quorate_wire::Limit;
use tokio::{
    sync::mpsc,
    task::{spawn_blocking, yield_now},
};
use tokio_util::sync::CancellationToken;

use super::peer_broadcast::{Broadcast, PubSubMessage};

const CHANNEL_BYTES_MAX: usize = 1 << 10;
const PATTERN_BYTES_MAX: usize = 256;
const PAYLOAD_BYTES_MAX: usize = 1 << 20;
/// The memory of a subscription, in addition to its name.
const SUBSCRIPTION_OVERHEAD_BYTES: usize = 512;
/// Each byte of a pattern counts as this many, because every message is compared with every pattern.
const PATTERN_COST_MULTIPLIER: usize = 256;
/// The minimum length charged for a pattern, to cover its compiled form.
const PATTERN_COST_BYTES_MIN: usize = 10;
/// One user may use `1 / USER_MEMORY_SHARE_DIVISOR` of the node's memory for subscriptions.
const USER_MEMORY_SHARE_DIVISOR: usize = 2;
/// The memory of an unread message, in addition to its channel and payload.
const MESSAGE_OVERHEAD_BYTES: usize = 256;
/// Matching that costs more than this (pattern bytes times channel bytes) moves to a blocking thread.
const INLINE_PATTERN_MATCH_COST_MAX: usize = 64 << 10;
/// Two is the minimum at which fair shares leave a thread for a second user.
const PATTERN_MATCHING_THREADS: usize = 2;
/// A publisher yields to the subscribers' tasks after this many bytes of messages.
const YIELD_AFTER_BYTES: u64 = 64 << 10;

/// Rejects a name that is too long.
pub(super) fn check_name_length(topic: SubscriptionKind, name: &[u8]) -> Result<(), Reply> {
    let (kind, max) = match topic {
        SubscriptionKind::Channel | SubscriptionKind::Shard => {
            ("channel's name", CHANNEL_BYTES_MAX)
        }
        SubscriptionKind::Pattern => ("pattern", PATTERN_BYTES_MAX),
    };
    if name.len() > max {
        let message = format!("a {kind} must be at most {max} bytes; nothing was applied");
        return Err(Reply::error(&message));
    }
    Ok(())
}

/// Returns the bytes charged for a subscription.
fn subscription_cost_bytes(topic: SubscriptionKind, name: &[u8]) -> usize {
    match topic {
        SubscriptionKind::Channel | SubscriptionKind::Shard => {
            SUBSCRIPTION_OVERHEAD_BYTES + name.len()
        }
        SubscriptionKind::Pattern => {
            SUBSCRIPTION_OVERHEAD_BYTES
                + PATTERN_COST_MULTIPLIER * name.len().max(PATTERN_COST_BYTES_MIN)
        }
    }
}

/// A message for the subscribers of one channel or pattern.
struct SharedPubSubMessage {
    message: PubSubMessage,
    pattern: Option<Bytes>,
    /// The value of `ChannelTable::byte_offset` when the message arrived.
    byte_offset: u64,
    _lease: ByteLease,
}

impl SharedPubSubMessage {
    fn memory_bytes(&self) -> usize {
        MESSAGE_OVERHEAD_BYTES + self.message.channel.len() + self.message.payload.len()
    }
}

/// The size and age of one subscriber's unread messages.
struct SubscriberBacklogStats {
    bytes: AtomicUsize,
    /// A position at or before the oldest unread message.
    byte_offset: AtomicU64,
    overflowed: CancellationToken,
}

/// A message for one connection. It is part of the connection's backlog until it is dropped.
pub(super) struct QueuedMessage {
    delivery: Arc<SharedPubSubMessage>,
    backlog: Arc<SubscriberBacklogStats>,
}

impl QueuedMessage {
    /// Returns the subscriber's reply. The message stays in the backlog until the reply has been written.
    pub(super) fn into_reply(self) -> Reply {
        let SharedPubSubMessage { message, pattern, .. } = &*self.delivery;
        let word = |word: &'static str| Reply::Bulk(word.into());
        let mut parts = match pattern {
            Some(pattern) => vec![word("pmessage"), Reply::Bulk(pattern.clone())],
            None if message.is_sharded => vec![word("smessage")],
            None => vec![word("message")],
        };
        parts.push(Reply::Bulk(message.channel.clone()));
        parts.push(Reply::Bulk(Bytes::from_owner(self)));
        Reply::Push(parts)
    }
}

impl AsRef<[u8]> for QueuedMessage {
    fn as_ref(&self) -> &[u8] {
        &self.delivery.message.payload
    }
}

impl Drop for QueuedMessage {
    fn drop(&mut self) {
        let backlog = &self.backlog;
        let delivery = &self.delivery;
        backlog.byte_offset.fetch_max(delivery.byte_offset, Ordering::Relaxed);
        backlog.bytes.fetch_sub(delivery.memory_bytes(), Ordering::Relaxed);
    }
}

/// The sending end of one subscribed connection's message queue.
#[derive(Clone)]
pub(super) struct SubscriberMailbox {
    id: u64,
    sender: mpsc::UnboundedSender<QueuedMessage>,
    backlog: Arc<SubscriberBacklogStats>,
}

#[derive(Default)]
struct ChannelTable {
    /// For each topic and name: the subscribers, in the order of their ids.
    subscribers: [BTreeMap<Bytes, Vec<(SubscriberMailbox, ByteLease)>>; 3],
    /// The compiled form of each subscribed pattern.
    globs: BTreeMap<Bytes, Arc<Glob>>,
    /// The sum of the lengths of the distinct patterns.
    pattern_bytes: usize,
    /// All backlogs, also those of connections that are closing and still hold messages.
    backlogs: Vec<Weak<SubscriberBacklogStats>>,
    last_mailbox_id: u64,
    /// The running total of bytes charged to the backlog pool, which measures the age of messages.
    byte_offset: u64,
}

impl ChannelTable {
    /// True if matching this channel against all patterns is cheap enough for a request thread.
    fn is_cheap_to_match(&self, channel: &[u8]) -> bool {
        self.pattern_bytes * channel.len().max(1) <= INLINE_PATTERN_MATCH_COST_MAX
    }
}

/// The subscriptions of all Redis connections of this node.
pub(super) struct SubscriptionRegistry {
    table: Mutex<ChannelTable>,
    /// The memory for subscriptions.
    subscription_pool: Arc<BytePool>,
    backlog_pool: Arc<BytePool>,
    /// The threads that match channels with patterns, if that is costly.
    matcher_permits: FairSemaphore,
    on_limit: Box<dyn Fn(Limit) + Send + Sync>,
}

impl SubscriptionRegistry {
    /// Returns a table without subscriptions. `on_limit` counts that a limit was reached.
    pub(super) fn new(
        budget: MemoryBudget,
        on_limit: impl Fn(Limit) + Send + Sync + 'static,
    ) -> Self {
        Self {
            table: Mutex::default(),
            subscription_pool: BytePool::new(budget.redis_subscription_bytes()),
            backlog_pool: BytePool::new(budget.pubsub_backlog_bytes()),
            matcher_permits: FairSemaphore::new(PATTERN_MATCHING_THREADS),
            on_limit: Box::new(on_limit),
        }
    }

    fn lock_table(&self) -> MutexGuard<'_, ChannelTable> {
        self.table.lock().expect("a panic ends the process")
    }

    /// Returns the number of distinct names of this topic that have subscribers on this node.
    pub(super) fn subscribed_name_count(&self, topic: SubscriptionKind) -> usize {
        self.lock_table().subscribers[topic as usize].len()
    }

    /// True if this node has no subscriptions.
    pub(super) fn has_no_subscriptions(&self) -> bool {
        self.subscription_pool.used() == 0
    }

    /// Returns a new mailbox and its receiver. `overflowed` is cancelled if too many messages stay unread.
    pub(super) fn create_mailbox(
        &self,
        overflowed: CancellationToken,
    ) -> (SubscriberMailbox, mpsc::UnboundedReceiver<QueuedMessage>) {
        let (sender, receiver) = mpsc::unbounded_channel();
        let backlog = Arc::new(SubscriberBacklogStats {
            bytes: AtomicUsize::new(0),
            byte_offset: AtomicU64::new(0),
            overflowed,
        });
        let mut table = self.lock_table();
        if table.backlogs.len() == table.backlogs.capacity() {
            table.backlogs.retain(|backlog| backlog.strong_count() > 0);
            // Leave spare capacity, or each new subscriber would cause another sweep.
            let live = table.backlogs.len();
            table.backlogs.reserve(live);
        }
        table.backlogs.push(Arc::downgrade(&backlog));
        table.last_mailbox_id += 1;
        let id = table.last_mailbox_id;
        (SubscriberMailbox { id, sender, backlog }, receiver)
    }

    /// Subscribes a mailbox to all `names` atomically. It must not be subscribed to any of them yet. Adds the
    /// charged bytes to `charged_bytes`.
    pub(super) fn subscribe(
        &self,
        user: &str,
        mailbox: &SubscriberMailbox,
        charged_bytes: &mut usize,
        topic: SubscriptionKind,
        names: &BTreeSet<Bytes>,
    ) -> Result<(), Reply> {
        let weight: usize = names.iter().map(|name| subscription_cost_bytes(topic, name)).sum();
        let table = &mut *self.lock_table();
        let of_user = self.subscription_pool.sub_pool_for_user(user);
        let exceeds_share =
            of_user.used() + weight > self.subscription_pool.max() / USER_MEMORY_SHARE_DIVISOR;
        if exceeds_share || self.subscription_pool.used() + weight > self.subscription_pool.max() {
            let limit = Limit::RedisSubscriptions;
            (self.on_limit)(limit);
            let scope = if exceeds_share { "for this user" } else { "on this node" };
            return Err(Reply::error(&format!(
                "limit {limit} is reached {scope}; nothing was applied. Unsubscribe from \
                 something, or use another node"
            )));
        }
        if topic == SubscriptionKind::Pattern {
            let compile = |name: &Bytes| Ok((name.clone(), Arc::new(Glob::new(name)?)));
            table.globs.extend(names.iter().map(compile).collect::<Result<Vec<_>, Reply>>()?);
        }
        *charged_bytes += weight;
        for name in names {
            let subscribers = table.subscribers[topic as usize].entry(name.clone());
            let subscribers = subscribers.or_insert_with(|| Vec::with_capacity(1));
            if subscribers.is_empty() && topic == SubscriptionKind::Pattern {
                table.pattern_bytes += name.len();
            }
            let at = subscribers.partition_point(|(other, _)| other.id < mailbox.id);
            subscribers.insert(
                at,
                (
                    mailbox.clone(),
                    of_user.reserve_without_waiting(subscription_cost_bytes(topic, name)),
                ),
            );
        }
        Ok(())
    }

    /// Ends a subscription of a mailbox, and subtracts its charged bytes from `charged_bytes`.
    pub(super) fn unsubscribe(
        &self,
        mailbox: &SubscriberMailbox,
        charged_bytes: &mut usize,
        topic: SubscriptionKind,
        name: &[u8],
    ) {
        let table = &mut *self.lock_table();
        let names = &mut table.subscribers[topic as usize];
        let Some(subscribers) = names.get_mut(name) else {
            return;
        };
        let Ok(at) = subscribers.binary_search_by_key(&mailbox.id, |(other, _)| other.id) else {
            return;
        };
        subscribers.remove(at);
        subscribers.shrink_to(2 * subscribers.len());
        *charged_bytes -= subscription_cost_bytes(topic, name);
        if subscribers.is_empty() {
            names.remove(name);
            if topic == SubscriptionKind::Pattern {
                table.pattern_bytes -= name.len();
                table.globs.remove(name);
            }
        }
    }

    /// Runs `PUBLISH` or `SPUBLISH`. The reply counts the receivers on this node. The messages of a
    /// connection keep their order if it awaits each call before the next.
    pub(super) async fn publish(
        &self,
        process: &Process,
        user: &str,
        topic: SubscriptionKind,
        args: &[Bytes],
    ) -> Result<Reply, Reply> {
        let channel = &args[0];
        let payload = &args[1];
        check_name_length(topic, channel)?;
        if payload.len() > PAYLOAD_BYTES_MAX {
            return Err(Reply::error(&format!(
                "a message must be at most {PAYLOAD_BYTES_MAX} bytes; nothing was published. \
                 Store the data in a key, and publish its name"
            )));
        }
        let message = PubSubMessage {
            is_sharded: topic == SubscriptionKind::Shard,
            channel: channel.clone(),
            payload: payload.clone(),
        };
        process.publish_to_peers(Broadcast::Published(message.clone()).encode()).await;
        Ok(Reply::from_count(self.deliver_locally(user, message).await))
    }

    /// Gives a message to the subscribers on this node, and returns their number. `user` has published it.
    pub(super) async fn deliver_locally(&self, user: &str, message: PubSubMessage) -> usize {
        let patterns = if message.is_sharded {
            Vec::new()
        } else {
            self.patterns_for_channel(user, &message.channel).await
        };
        let (receivers, ends_burst) = self.fan_out_to_mailboxes(&message, patterns);
        if ends_burst {
            yield_now().await;
        }
        receivers
    }

    /// Returns the subscribed patterns that match a channel.
    async fn patterns_for_channel(&self, user: &str, channel: &Bytes) -> Vec<Bytes> {
        {
            let table = self.lock_table();
            if table.is_cheap_to_match(channel) {
                return matching_patterns(&table.globs, channel);
            }
        }
        let channel = channel.clone();
        let copy = |table: &ChannelTable| table.globs.clone();
        self.filter_on_blocking_thread(user, copy, move |globs| matching_patterns(&globs, &channel))
            .await
    }

    /// Takes a snapshot of the table with `copy`, and filters it with `choose` on a blocking thread.
    async fn filter_on_blocking_thread<T: Send + 'static>(
        &self,
        user: &str,
        copy: impl FnOnce(&ChannelTable) -> T + Send,
        choose: impl FnOnce(T) -> Vec<Bytes> + Send + 'static,
    ) -> Vec<Bytes> {
        // The thread owns the permit, because it keeps running if this future is dropped.
        let permit = self.matcher_permits.acquire(user).await;
        let copied = copy(&self.lock_table());
        let selected = spawn_blocking(move || {
            let _permit = permit;
            choose(copied)
        });
        // The task is cancelled only when the node stops.
        selected.await.unwrap_or_default()
    }

    /// Posts a message to the subscribers of its channel and of these patterns. Returns their number, and
    /// whether the message ends a burst.
    fn fan_out_to_mailboxes(&self, message: &PubSubMessage, patterns: Vec<Bytes>) -> (usize, bool) {
        let table = &mut *self.lock_table();
        let direct =
            if message.is_sharded { SubscriptionKind::Shard } else { SubscriptionKind::Channel };
        let mut receivers = 0;
        let before = table.byte_offset;
        let mut copy = None;
        for pattern in [None].into_iter().chain(patterns.into_iter().map(Some)) {
            let subscribers = match &pattern {
                Some(pattern) => table.subscribers[SubscriptionKind::Pattern as usize].get(pattern),
                None => table.subscribers[direct as usize].get(&message.channel),
            };
            let Some(subscribers) = subscribers else {
                continue;
            };
            let message = copy.get_or_insert_with(|| {
                // Copy, because a slice would keep the publisher's whole buffer alive.
                let whole = Bytes::from([&message.channel[..], &message.payload].concat());
                table.byte_offset += whole.len() as u64;
                let mut payload =
                    self.backlog_pool.reserve_without_waiting(whole.len()).attach_to_bytes(whole);
                PubSubMessage {
                    is_sharded: message.is_sharded,
                    channel: payload.split_to(message.channel.len()),
                    payload,
                }
            });
            let lease = self.backlog_pool.reserve_without_waiting(
                MESSAGE_OVERHEAD_BYTES + subscribers.len() * size_of::<QueuedMessage>(),
            );
            table.byte_offset += lease.bytes() as u64;
            let delivery = Arc::new(SharedPubSubMessage {
                message: message.clone(),
                pattern,
                byte_offset: table.byte_offset,
                _lease: lease,
            });
            let sent =
                subscribers.iter().filter(|(mailbox, _)| self.push_to_mailbox(mailbox, &delivery));
            receivers += sent.count();
        }
        if receivers > 0 && self.backlog_pool.is_full() {
            self.evict_slow_subscribers(table);
        }
        (receivers, before / YIELD_AFTER_BYTES != table.byte_offset / YIELD_AFTER_BYTES)
    }

    /// Puts a message into a mailbox. Returns false if its connection is closing.
    fn push_to_mailbox(
        &self,
        mailbox: &SubscriberMailbox,
        delivery: &Arc<SharedPubSubMessage>,
    ) -> bool {
        let backlog = mailbox.backlog.clone();
        if backlog.overflowed.is_cancelled() {
            return false;
        }
        let unread = backlog.bytes.fetch_add(delivery.memory_bytes(), Ordering::Relaxed);
        if unread == 0 {
            backlog.byte_offset.fetch_max(delivery.byte_offset, Ordering::Relaxed);
        }
        let delivery = delivery.clone();
        let queued = QueuedMessage { delivery, backlog };
        if unread > self.backlog_pool.max() / 2 {
            self.disconnect_slow_subscriber(&queued.backlog);
            return false;
        }
        mailbox.sender.send(queued).is_ok()
    }

    /// Frees half of the backlog pool by disconnecting the subscribers that hold a message older than the
    /// newest half. Evicting by backlog size instead would penalize a fast reader for one large message.
    fn evict_slow_subscribers(&self, table: &ChannelTable) {
        let recent = table.byte_offset.saturating_sub(self.backlog_pool.max() as u64 / 2);
        for backlog in table.backlogs.iter().filter_map(Weak::upgrade) {
            let is_behind = backlog.bytes.load(Ordering::Relaxed) > 0
                && backlog.byte_offset.load(Ordering::Relaxed) < recent;
            if is_behind && !backlog.overflowed.is_cancelled() {
                self.disconnect_slow_subscriber(&backlog);
            }
        }
    }

    fn disconnect_slow_subscriber(&self, backlog: &SubscriberBacklogStats) {
        let limit = Limit::RedisBacklog;
        (self.on_limit)(limit);
        tracing::warn!(%limit, "disconnecting a Redis subscriber that reads too slowly");
        backlog.overflowed.cancel();
    }

    /// Handles `PUBSUB`, which reports the subscriptions on this node.
    pub(super) async fn on_pubsub(&self, user: &str, args: &[Bytes]) -> Result<Reply, Reply> {
        let (verb, names) = args.split_first().ok_or_else(|| Reply::wrong_arity_error("pubsub"))?;
        let verb = String::from_utf8_lossy(&verb[..verb.len().min(128)]).to_ascii_lowercase();
        let topic = if verb.starts_with("shard") {
            SubscriptionKind::Shard
        } else {
            SubscriptionKind::Channel
        };
        match (&*verb, names) {
            ("channels" | "shardchannels", [] | [_]) => {
                let pattern = names.first().cloned().unwrap_or_else(|| "*".into());
                check_name_length(SubscriptionKind::Pattern, &pattern)?;
                let glob = Glob::new(&pattern)?;
                let copy = |table: &ChannelTable| {
                    table.subscribers[topic as usize].keys().cloned().collect()
                };
                let choose = move |mut names: Vec<Bytes>| {
                    names.retain(|name| glob.matches(name));
                    names
                };
                Ok(Reply::bulk_array(&self.filter_on_blocking_thread(user, copy, choose).await))
            }
            ("numsub" | "shardnumsub", _) => {
                let pair = |name: &Bytes| {
                    let count =
                        self.lock_table().subscribers[topic as usize].get(name).map_or(0, Vec::len);
                    [Reply::Bulk(name.clone()), Reply::from_count(count)]
                };
                Ok(Reply::Array(names.iter().flat_map(pair).collect()))
            }
            ("numpat", []) => {
                Ok(Reply::from_count(self.subscribed_name_count(SubscriptionKind::Pattern)))
            }
            ("channels" | "shardchannels" | "numpat", _) => {
                Err(Reply::wrong_arity_error(&format!("pubsub|{verb}")))
            }
            _ => Err(Reply::error(&format!(
                "unknown subcommand '{verb}'. PUBSUB has CHANNELS, NUMSUB, NUMPAT, SHARDCHANNELS and \
                 SHARDNUMSUB"
            ))),
        }
    }
}

/// Returns the patterns that match a channel.
fn matching_patterns(globs: &BTreeMap<Bytes, Arc<Glob>>, channel: &[u8]) -> Vec<Bytes> {
    let found = globs.iter().filter(|(_, glob)| glob.matches(channel));
    found.map(|(pattern, _)| pattern.clone()).collect()
}
