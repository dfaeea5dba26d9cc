//! Watchers: subscriptions by operations on any node to the next change of records on this node.

use std::{
    collections::{BTreeMap, BTreeSet},
    iter,
    time::Duration,
};

use quorate_gossip::Instant;
use quorate_model::storage::{BucketId, RecordKey, change_log::state_digest};
use quorate_ring::MemberId;
use quorate_runtime::{
    context::Cx,
    message::{
        Message, RpcId, TrafficClass,
        change_feed::{KeyPrefixHash, WatchRequest, WatchScope},
    },
    operation_table::{Reply, ReplyBody},
    replica::{CompletedRecordWrite, OpHandle},
};
use quorate_wire::feed::WAIT_MS_MAX;

/// An operation that waits longer than this renews its watchers.
pub(super) const RENEWAL_INTERVAL: Duration = Duration::from_millis(WAIT_MS_MAX as u64);
/// How long a watcher lives without renewal. Allows the renewal to be a second late.
const WATCHER_TTL: Duration = RENEWAL_INTERVAL.saturating_add(Duration::from_secs(1));

/// The sort key of a watcher, chosen so that a write finds its watchers by range lookups. Among token ranges
/// of the same width, those that contain a given token are adjacent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct WatcherKey {
    bucket: BucketId,
    /// The width of the token range, rounded up to 2^n - 1, so that a lookup checks at most 65 widths.
    width: u64,
    item: Option<KeyPrefixHash>,
    first: u64,
    last: u64,
    node: MemberId,
    operation: OpHandle,
}

impl WatcherKey {
    fn new(node: MemberId, id: RpcId, interest: WatchScope) -> Self {
        let exact = interest.last.saturating_sub(interest.first);
        Self {
            bucket: interest.bucket,
            width: u64::MAX.unbounded_shr(exact.leading_zeros()),
            item: interest.item,
            first: interest.first,
            last: interest.last,
            node,
            operation: OpHandle::from_rpc_id(id),
        }
    }

    const fn lowest_watcher_key(bucket: BucketId, width: u64) -> Self {
        Self {
            bucket,
            width,
            item: None,
            first: 0,
            last: 0,
            node: MemberId::new(0),
            operation: OpHandle(0),
        }
    }
}

/// True if the message is a change notification rather than the reply to a request.
pub(super) const fn is_notification(reply: &Reply) -> bool {
    matches!(reply.body, ReplyBody::Message(Message::Notify { .. }))
}

#[derive(Debug)]
struct Watcher {
    id: RpcId,
    expires_at: Instant,
}

/// The change subscriptions on this node. They are in-memory, one-shot and short-lived, so a lost
/// notification only causes a delay of a few seconds.
#[derive(Debug, Default)]
pub(crate) struct Watchers {
    all: BTreeMap<WatcherKey, Watcher>,
    by_expiry: BTreeSet<(Instant, WatcherKey)>,
}

impl Watchers {
    pub(crate) fn len(&self) -> usize {
        self.all.len()
    }

    /// Begins or renews a watch, and replies.
    pub(crate) fn on_watch_request(
        &mut self,
        cx: &mut Cx<'_>,
        from: MemberId,
        id: RpcId,
        request: WatchRequest,
    ) {
        let reply = match request {
            WatchRequest::Begin(interest) if self.add(cx, from, id, interest) => {
                Message::Watching { id }
            }
            WatchRequest::Begin(_) => return,
            WatchRequest::Renew(interest) if self.renew(cx.now.mono, from, id, interest) => {
                Message::Watching { id }
            }
            WatchRequest::Renew(_) => Message::Notify { id },
        };
        cx.out.send(from, TrafficClass::Data, reply);
    }

    /// Adds a watcher, in place of an earlier one of its operation. False if there are too many.
    pub(crate) fn add(
        &mut self,
        cx: &Cx<'_>,
        from: MemberId,
        id: RpcId,
        interest: WatchScope,
    ) -> bool {
        let key = WatcherKey::new(from, id, interest);
        let fits = self.len() < cx.limits.watchers_max || self.all.contains_key(&key);
        if fits {
            self.insert(cx.now.mono, key, id);
        }
        fits
    }

    /// Extends a watcher's lifetime. False if it no longer exists, in which case a change may be missed.
    fn renew(&mut self, now: Instant, from: MemberId, id: RpcId, interest: WatchScope) -> bool {
        let key = WatcherKey::new(from, id, interest);
        if self.all.get(&key).is_none_or(|watcher| watcher.id != id) {
            return false;
        }
        self.insert(now, key, id);
        true
    }

    fn insert(&mut self, now: Instant, key: WatcherKey, id: RpcId) {
        let expires_at = now + WATCHER_TTL;
        if let Some(old) = self.all.insert(key, Watcher { id, expires_at }) {
            self.by_expiry.remove(&(old.expires_at, key));
        }
        self.by_expiry.insert((expires_at, key));
    }

    /// Notifies the watchers of a record that the store has written.
    pub(crate) fn notify_of_change(&mut self, cx: &mut Cx<'_>, change: &CompletedRecordWrite) {
        let record = &change.location.key;
        let mut watchers = self.watchers_of_record(record).peekable();
        if watchers.peek().is_none()
            || change.old.has_digest(record, state_digest(record, change.new.version_set()))
        {
            return;
        }
        for key in watchers.collect::<Vec<_>>() {
            if let Some(Watcher { id, expires_at }) = self.all.remove(&key) {
                self.by_expiry.remove(&(expires_at, key));
                cx.out.send(key.node, TrafficClass::Data, Message::Notify { id });
            }
        }
    }

    /// Returns the watchers of a record. Widths are rounded up, so the lookup's results must be filtered.
    fn watchers_of_record(&self, record: &RecordKey) -> impl Iterator<Item = WatcherKey> {
        let ranges = self.watched_token_range_widths(record.bucket).flat_map(move |width| {
            let lengths = self.watched_prefix_lengths(record.bucket, width);
            let prefixes =
                lengths.map(|length| Some(KeyPrefixHash::hash_prefix(&record.key, length)));
            iter::once(None).chain(prefixes).map(move |item| {
                let start = WatcherKey {
                    item,
                    first: record.token.saturating_sub(width),
                    ..WatcherKey::lowest_watcher_key(record.bucket, width)
                };
                let end = WatcherKey {
                    first: record.token,
                    last: u64::MAX,
                    node: MemberId::new(u64::MAX),
                    operation: OpHandle(u64::MAX),
                    ..start
                };
                start..=end
            })
        });
        ranges
            .flat_map(|range| self.all.range(range))
            .map(|(key, _)| *key)
            .filter(|key| record.token <= key.last)
    }

    /// Returns the distinct token range widths of a bucket's watchers.
    fn watched_token_range_widths(&self, bucket: BucketId) -> impl Iterator<Item = u64> {
        let at_least = move |width| {
            let (key, _) =
                self.all.range(WatcherKey::lowest_watcher_key(bucket, width)..).next()?;
            (key.bucket == bucket).then_some(key.width)
        };
        iter::successors(at_least(0), move |width| at_least(width.checked_add(1)?))
    }

    /// Returns the distinct key prefix lengths among a bucket's watchers with this token range width.
    fn watched_prefix_lengths(&self, bucket: BucketId, width: u64) -> impl Iterator<Item = u8> {
        let at_least = move |length| {
            let start = WatcherKey {
                item: Some(KeyPrefixHash { length, hash: 0 }),
                ..WatcherKey::lowest_watcher_key(bucket, width)
            };
            let (key, _) = self.all.range(start..).next()?;
            (key.bucket == bucket && key.width == width).then_some(key.item?.length)
        };
        iter::successors(at_least(0), move |length| at_least(length.checked_add(1)?))
    }

    /// Forgets the watchers that were not renewed.
    pub(crate) fn expire(&mut self, now: Instant) {
        while let Some(&(expires_at, key)) = self.by_expiry.first()
            && expires_at <= now
        {
            self.by_expiry.pop_first();
            self.all.remove(&key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUCKET: BucketId = BucketId(1);

    fn record(token: u64, name: u64) -> RecordKey {
        RecordKey::new(token, BUCKET, name.to_string().into())
    }

    fn key(operation: u64, first: u64, last: u64, item: Option<KeyPrefixHash>) -> WatcherKey {
        let interest = WatchScope { bucket: BUCKET, first, last, item };
        WatcherKey::new(MemberId::new(1), RpcId(operation), interest)
    }

    #[test]
    fn watched_range_widths_are_rounded_so_that_writes_need_few_lookups() {
        let mut watchers = Watchers::default();
        for last in 0..4_096 {
            watchers.insert(Instant::from_nanos(0), key(last, 0, last, None), RpcId(last));
        }
        assert_eq!(watchers.watched_token_range_widths(BUCKET).count(), 13);
        assert_eq!(watchers.watchers_of_record(&record(4_090, 0)).count(), 6);
    }

    #[test]
    fn write_visits_only_matching_watchers() {
        let item = |number| {
            key(
                number,
                50,
                50,
                Some(KeyPrefixHash::hash_prefix(
                    &record(50, number).key,
                    KeyPrefixHash::MATCH_WHOLE_KEY,
                )),
            )
        };
        let collection = |number| key(number, number, number, None);
        let part = |number| key(number, 10 * number, 10 * number + 9, None);
        let feed = key(0, 0, u64::MAX, None);
        let mut watchers = Watchers::default();
        for key in
            (0..1_000).flat_map(|number| [item(number), collection(number), part(number), feed])
        {
            watchers.insert(Instant::START, key, RpcId(0));
        }
        assert_eq!(watchers.watched_token_range_widths(BUCKET).count(), 3);
        assert_eq!(watchers.watched_token_range_widths(BucketId(0)).count(), 0);
        let visited = |token| watchers.watchers_of_record(&record(token, 7)).collect::<Vec<_>>();
        assert_eq!(visited(50), [collection(50), item(7), part(5), feed]);
        assert_eq!(visited(59), [collection(59), part(5), feed]);
        assert_eq!(visited(u64::MAX), [feed]);
    }

    #[test]
    fn write_wakes_only_watchers_with_matching_prefix() {
        let page = |number: u64| {
            let name = number.to_string();
            key(
                number,
                50,
                50,
                Some(KeyPrefixHash::hash_prefix(name.as_bytes(), name.len().try_into().unwrap())),
            )
        };
        let mut watchers = Watchers::default();
        for number in 0..2_000 {
            watchers.insert(Instant::START, page(number), RpcId(0));
        }
        assert_eq!(watchers.watched_prefix_lengths(BUCKET, 0).count(), 4);
        assert!(watchers.watchers_of_record(&record(50, 123)).eq([1, 12, 123].map(page)));
    }

    #[test]
    fn watcher_expires_unless_renewed() {
        let [renewed, other] = [1, 2].map(|operation| key(operation, 0, 0, None));
        let mut watchers = Watchers::default();
        watchers.insert(Instant::START, renewed, RpcId(1));
        watchers.insert(Instant::START, other, RpcId(2));
        watchers.insert(Instant::START + RENEWAL_INTERVAL, renewed, RpcId(1));
        watchers.expire(Instant::START + WATCHER_TTL);
        assert!(watchers.all.keys().eq([&renewed]));
    }
}
