//! Waits until a key, or a page of items, differs from what the caller has seen.
//!
//! The operation (a *waiter*) first registers a watch on the key's owners, and then reads. Once a majority
//! has confirmed the watch, any acknowledged write that the read misses causes a notification. The waiter
//! repeats both steps after a notification, a change of its bucket or the ring, or the expiry of a value.
//!
//! A long wait renews its watches every few seconds, without a read. An owner that has lost the watch, or
//! whose notification was lost, responds to the renewal with a notification.
//!
//! With a small R, reads also succeed on an isolated node. Waiters on such a node end with `unavailable`
//! rather than "unchanged", so that their callers try another node.
//!
//! A page can end early in a run of deleted items. The waiter then continues reading, and compares only a
//! page that is full or reaches the end of its range.

use std::time::Duration;

use quorate_dynamo::interface::validate::{
    decode_context, invalid_argument_error, resolve_bucket_and_key,
};
use quorate_gossip::Instant;
use quorate_model::{
    quorum::Threshold,
    storage::RecordKey,
    versions::{Context, HlcTimestamp, InvalidContextError},
};
use quorate_ring::{MemberId, Phase, RingEpoch};
use quorate_runtime::{
    cluster::buckets::Bucket,
    context::{Cx, Origin},
    effect::internal_message::LocalWorkResult,
    message::change_feed::{KeyPrefixHash, WatchRequest, WatchScope},
    operation_table::{Input, Operation, OperationFlags, Reply, StepOutcome, cancelled_error},
    replica::OpHandle,
    scatter_gather::ScatterGather,
};
use quorate_wire::{
    ErrorBody, ErrorCode, QueryRange, QueryReply, QuerySource, Response, Version, WaitRequest,
    WatchedRead,
};

use super::{
    page_coordinator::{acquire_read_permit, long_poll_deadline, report_permit_timeout},
    watchers::{RENEWAL_INTERVAL, is_notification},
};
use crate::{
    queries::query::{QueryOp, is_page_underfilled},
    read,
};

/// The maximum backoff between two reads. A wait on a page of items also watches items beyond the page, so a
/// busy collection may cause constant notifications.
const REREAD_BACKOFF_MAX: Duration = Duration::from_millis(100);
/// The maximum wait of one request. The next request reads again, which catches any missed notification.
const POLL_WAIT_MS_MAX: u32 = 60_000;
/// Renewals fall on multiples of this time, so that those of many waiters share packets.
const WATCH_RENEWAL_GRANULARITY: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug)]
enum LongPollPhase {
    /// The waiter waits for a permit, until this instant.
    Queued(Instant),
    /// Waiting for the owners to confirm the watch. At this instant, the read starts regardless.
    Watching(Instant),
    Reading,
    /// Waiting for a notification. At this instant, the next round of watching and reading starts.
    Sleeping(Instant),
}

/// The parts of the cluster configuration on which a waiter's watches and its last read depend.
#[derive(Debug, PartialEq, Eq)]
struct WatchConfigSnapshot {
    bucket: Option<Bucket>,
    /// Also rises on a node rebuild, which `owners` would not reveal.
    base_epoch: RingEpoch,
    phase: Phase,
    owners: Vec<MemberId>,
}

impl WatchConfigSnapshot {
    fn from_current_config(cx: &Cx<'_>, watched: &WatchedRead, record_key: &RecordKey) -> Self {
        Self {
            bucket: cx.cluster.catalogue.find(watched.bucket()).ok(),
            base_epoch: cx.cluster.config.base_epoch,
            phase: cx.cluster.config.phase,
            owners: cx.cluster.owners_serving_this_site(record_key).into_vec(),
        }
    }
}

/// A client's long poll on a key or a page of items.
#[derive(Debug)]
pub(crate) struct LongPollOp {
    handle: OpHandle,
    origin: Origin,
    watched: WatchedRead,
    record_key: RecordKey,
    config: WatchConfigSnapshot,
    /// The causal context that the caller last saw. `None` if it is from another bucket or cluster.
    seen_context: Option<Context>,
    /// The watch requests sent to the key's owners, and their confirmations.
    watches: ScatterGather<WatchRequest>,
    /// The number of watch-and-read rounds so far.
    rounds: u8,
    is_notified: bool,
    /// The next round does not begin before this instant.
    next_round_at: Instant,
    phase: LongPollPhase,
    /// False for a conditional read that does not wait, and so needs only its read quorum.
    is_long_poll: bool,
    /// How many records this round's read of a page has examined.
    examined: u32,
    /// After this instant, an incomplete page is returned rather than continued.
    soft_deadline: Instant,
    /// When to renew the watches, if the operation is still sleeping.
    renew_at: Instant,
    wait_until: Instant,
    /// The part of the request's timeout that is reserved for reading.
    read_timeout: Duration,
    /// The deadline of this round.
    deadline: Instant,
}

impl LongPollOp {
    /// Starts to wait. Fails if the request is invalid.
    pub(crate) fn start(
        cx: &mut Cx<'_>,
        handle: OpHandle,
        origin: Origin,
        request: WaitRequest,
    ) -> Result<Self, ErrorBody> {
        let (record_key, unless) = match &request.watched {
            WatchedRead::Key { get, unless } => (
                resolve_bucket_and_key(cx, &get.bucket, &get.key, get.sort.as_deref())?.1,
                unless.as_ref(),
            ),
            WatchedRead::Items { query, .. } => match &query.source {
                QuerySource::Items(key) => {
                    (resolve_bucket_and_key(cx, &query.bucket, key, Some(&[]))?.1, None)
                }
                QuerySource::Index(_) => {
                    return Err(invalid_argument_error(
                        "waiting is not supported on an index; follow the bucket's feed instead",
                    ));
                }
            },
        };
        let cluster = cx.cluster;
        let is_foreign = |sealed| {
            cluster.context_key.verify_and_decode(cluster.id, &record_key, sealed)
                == Err(InvalidContextError::NotAuthentic)
        };
        let known = match unless {
            // Treat a foreign context as changed, so the caller gets a valid one instead of a fatal error.
            Some(sealed) if is_foreign(sealed) => None,
            Some(sealed) => Some(decode_context(cx, &record_key, sealed)?),
            None => Some(Context::default()),
        };
        let deadline = cx.cluster.request_deadline(request.timeout_ms);
        let until = long_poll_deadline(cx, request.wait_ms.min(POLL_WAIT_MS_MAX), deadline);
        // Exclude the waiting time, so that a long poll's reads do not wait long for unresponsive replicas.
        let waiting = Duration::from_millis(request.wait_ms.into());
        let read_timeout =
            deadline.since(cx.now.mono).saturating_sub(waiting).max(RENEWAL_INTERVAL);
        let mut op = Self {
            handle,
            origin,
            renew_at: until,
            wait_until: until,
            read_timeout: read_timeout.min(deadline.since(until)),
            config: WatchConfigSnapshot::from_current_config(cx, &request.watched, &record_key),
            watched: request.watched,
            record_key,
            seen_context: known,
            watches: ScatterGather::new(handle),
            rounds: 0,
            is_notified: false,
            next_round_at: cx.now.mono,
            phase: LongPollPhase::Reading,
            is_long_poll: request.wait_ms > 0,
            examined: 0,
            soft_deadline: deadline,
            deadline,
        };
        op.register_watches(cx);
        Ok(op)
    }

    fn register_watches(&mut self, cx: &mut Cx<'_>) {
        let now = cx.now.mono;
        self.deadline = self.wait_until.min(now + RENEWAL_INTERVAL) + self.read_timeout;
        if self.is_long_poll
            && let Err(until) = acquire_read_permit(cx, self.handle, self.deadline)
        {
            self.phase = LongPollPhase::Queued(until);
            return;
        }
        self.watches.begin_next_round();
        self.rounds = self.rounds.saturating_add(1);
        self.is_notified = false;
        // Back off only after the first few rounds: a single write causes a notification from each owner.
        self.next_round_at = now
            + REREAD_BACKOFF_MAX
                .min(Duration::from_millis(self.rounds.saturating_sub(4).into()) * 10);
        let owners =
            cx.reachable_by_latency(&cx.cluster.owners_serving_this_site(&self.record_key));
        let rpc_timeout = owners.iter().map(|node| cx.rpc_timeout(*node)).max().unwrap_or_default();
        self.phase = LongPollPhase::Watching(now + rpc_timeout.min(self.deadline.since(now) / 4));
        self.send_watch_requests(cx, owners, WatchRequest::Begin);
    }

    /// Renews the watches without a read, unless a change could go unnotified; then reads again or ends.
    fn renew_watches(&mut self, cx: &mut Cx<'_>, wake: Instant) -> StepOutcome {
        let now = cx.now.mono;
        if cx.cluster.drained_since.or(cx.cluster.stopping_since).is_some()
            || self.is_in_minority_partition(cx)
        {
            self.wait_until = now;
            return self.sleep_or_reply_at_deadline(cx, now);
        }
        let majority = cx.cluster.quorum_for_local_clients(&self.record_key, Threshold::Majority);
        let is_watched = self.watches.meets_quorum(&majority);
        // Poll instead if a remote site is read or a value may expire: neither causes a notification.
        let is_remote =
            matches!(&self.watched, WatchedRead::Key { get, .. } if get.sites.is_some());
        if !is_watched || is_remote || wake < self.wait_until {
            return self.sleep_or_reply_at_deadline(cx, now);
        }
        let owners =
            cx.reachable_by_latency(&cx.cluster.owners_serving_this_site(&self.record_key));
        self.send_watch_requests(cx, owners, WatchRequest::Renew);
        self.next_wakeup()
    }

    /// Sends the owners a request to begin or renew the watch, and schedules the next renewal.
    fn send_watch_requests(
        &mut self,
        cx: &mut Cx<'_>,
        owners: impl IntoIterator<Item = MemberId>,
        request: fn(WatchScope) -> WatchRequest,
    ) {
        // A renewal keeps the id of its watch, but needs new confirmations.
        self.watches.take_responses();
        let latest = cx.now.mono + RENEWAL_INTERVAL;
        self.renew_at = if latest < self.wait_until {
            let steps =
                latest.since(Instant::START).as_millis() / WATCH_RENEWAL_GRANULARITY.as_millis();
            Instant::START + WATCH_RENEWAL_GRANULARITY * u32::try_from(steps).unwrap_or(u32::MAX)
        } else {
            self.wait_until
        };
        let interest = WatchScope {
            bucket: self.record_key.bucket,
            first: self.record_key.token,
            last: self.record_key.token,
            item: self.watched_prefix(),
        };
        self.watches.call_all(cx, owners, &request(interest));
    }

    /// Returns the common key prefix of the watched records; `None` for a whole collection.
    fn watched_prefix(&self) -> Option<KeyPrefixHash> {
        let name = &self.record_key.key[..];
        let WatchedRead::Items { query, .. } = &self.watched else {
            return Some(KeyPrefixHash::hash_prefix(name, KeyPrefixHash::MATCH_WHOLE_KEY));
        };
        let prefix = [name, common_prefix(&query.range)?].concat();
        let length =
            u8::try_from(prefix.len()).unwrap_or(u8::MAX).min(KeyPrefixHash::MATCH_WHOLE_KEY - 1);
        Some(KeyPrefixHash::hash_prefix(&prefix, length))
    }

    fn on_reply(&mut self, cx: &mut Cx<'_>, reply: Reply) -> StepOutcome {
        if self.watches.is_current_rpc(reply.id) && is_notification(&reply) {
            return self.on_change_notified(cx);
        }
        self.watches.unpack_and_record_reply(cx, reply);
        if !matches!(self.phase, LongPollPhase::Watching(_)) {
            return self.next_wakeup();
        }
        let majority = cx.cluster.quorum_for_local_clients(&self.record_key, Threshold::Majority);
        let has_confirmed = |node| self.watches.has_responded(node);
        let is_enough = majority.is_met(has_confirmed)
            || majority.missing_voters(has_confirmed).all(|node| !cx.cluster.can_reach(node));
        if is_enough { self.begin_read(cx) } else { self.next_wakeup() }
    }

    fn begin_read(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        self.phase = LongPollPhase::Reading;
        self.examined = 0;
        self.soft_deadline = cx.now.mono + self.deadline.since(cx.now.mono) / 4 * 3;
        self.spawn_read(cx, None)
    }

    /// Starts the read, or continues it after the incomplete page `short`.
    fn spawn_read(&self, cx: &mut Cx<'_>, short: Option<QueryReply>) -> StepOutcome {
        let origin = Origin::Query { query: self.handle, number: 0, bytes: 0 };
        let read = match &self.watched {
            WatchedRead::Key { get, .. } => read::start_get(cx, origin, get, self.deadline),
            WatchedRead::Items { query, .. } => {
                let handle = cx.out.new_op_handle();
                let op = match short {
                    Some(page) => {
                        QueryOp::resume_partial_page(cx, handle, origin, query, page, self.deadline)
                    }
                    None => QueryOp::start(cx, handle, origin, query, self.deadline),
                };
                op.map(|op| cx.spawn(handle, op))
            }
        };
        match read {
            Ok(()) => self.next_wakeup(),
            Err(error) => self.release_permit_and_reply(cx, Response::Error(error)),
        }
    }

    /// Returns the versions in `response` if the caller has already seen them; `None` if anything changed.
    fn values_if_unchanged<'a>(
        &self,
        cx: &Cx<'_>,
        response: &'a Response,
    ) -> Option<Vec<&'a Version>> {
        if let (Response::Query(page), WatchedRead::Items { unless, .. }) =
            (response, &self.watched)
        {
            return (page.digest == *unless)
                .then(|| page.items.iter().flat_map(|item| &item.siblings).collect());
        }
        let Response::Got(got) = response else {
            return None;
        };
        let known = self.seen_context.as_ref()?;
        let is_same = match got.version {
            // For a caller without a context, a deleted or purged key counts as unchanged.
            Some(version) => known
                .timestamp
                .map_or(got.siblings.is_empty(), |known| known == HlcTimestamp::new(version)),
            None => {
                let context =
                    got.context.as_ref().map(|sealed| decode_context(cx, &self.record_key, sealed));
                context.transpose().ok()?.unwrap_or_default().values_hash == known.values_hash
            }
        };
        is_same.then(|| got.siblings.iter().collect())
    }

    fn on_query_page(&mut self, cx: &mut Cx<'_>, mut page: QueryReply) -> StepOutcome {
        self.examined = self.examined.saturating_add(page.examined);
        page.examined = self.examined;
        let is_partial = matches!(&self.watched, WatchedRead::Items { query, .. }
            if is_page_underfilled(query, &page));
        if !is_partial {
            self.finish_if_changed(cx, Response::Query(page))
        } else if cx.now.mono < self.soft_deadline {
            self.spawn_read(cx, Some(page))
        } else {
            // Out of time: return the partial page. Its cursor shows that the remainder was not checked.
            self.release_permit_and_reply(cx, Response::Query(page))
        }
    }

    fn finish_if_changed(&mut self, cx: &mut Cx<'_>, response: Response) -> StepOutcome {
        let Some(values) = self.values_if_unchanged(cx, &response) else {
            return self.release_permit_and_reply(cx, response);
        };
        let expires_at_ms = values.iter().filter_map(|version| version.expires_at_ms).min();
        let left_ms = expires_at_ms
            .map(|at_ms| at_ms.saturating_sub(cx.estimated_time_ms()).saturating_add(1));
        let left = Duration::from_millis(left_ms.unwrap_or(u64::MAX))
            .min(self.wait_until.since(cx.now.mono));
        let wake = if self.is_notified {
            self.next_round_at
        } else {
            self.next_round_at.max(cx.now.mono + left)
        };
        self.sleep_or_reply_at_deadline(cx, wake)
    }

    /// Schedules the next round for `wake`, or responds if the waiting time is over.
    fn sleep_or_reply_at_deadline(&mut self, cx: &mut Cx<'_>, wake: Instant) -> StepOutcome {
        if self.wait_until <= cx.now.mono {
            if self.is_long_poll && self.is_in_minority_partition(cx) {
                let message = format!(
                    "{} can reach too few replicas of key {} to watch it for changes. {}",
                    cx.cluster.member_name(cx.cluster.me),
                    self.record_key,
                    cx.cluster.advice_for_unreachable_nodes()
                );
                let error = ErrorBody::new(ErrorCode::Unavailable, message);
                return self.release_permit_and_reply(cx, Response::Error(error));
            }
            return self.release_permit_and_reply(cx, Response::Unchanged);
        }
        cx.wake_permits.release(self.handle);
        self.phase = LongPollPhase::Sleeping(wake.min(self.wait_until));
        if wake <= cx.now.mono {
            self.register_watches(cx);
        }
        self.next_wakeup()
    }

    /// True if most owners are unreachable. In a tie, true unless a majority of the members is reachable.
    fn is_in_minority_partition(&self, cx: &Cx<'_>) -> bool {
        let needed =
            if cx.cluster.can_reach_majority() { Threshold::Half } else { Threshold::Majority };
        let quorum = cx.cluster.quorum_for_local_clients(&self.record_key, needed);
        !quorum.is_met(|node| cx.cluster.can_reach(node))
    }

    fn on_change_notified(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        self.is_notified = true;
        match self.phase {
            LongPollPhase::Sleeping(_) => self.sleep_or_reply_at_deadline(cx, self.next_round_at),
            LongPollPhase::Queued(_) | LongPollPhase::Watching(_) | LongPollPhase::Reading => {
                self.next_wakeup()
            }
        }
    }

    fn release_permit_and_reply(&self, cx: &mut Cx<'_>, response: Response) -> StepOutcome {
        cx.wake_permits.release(self.handle);
        cx.finish_with_response(self.origin, response)
    }

    fn on_timeout(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        match self.phase {
            LongPollPhase::Queued(_) => {
                let error = report_permit_timeout(cx);
                self.release_permit_and_reply(cx, Response::Error(error))
            }
            LongPollPhase::Watching(_) => self.begin_read(cx),
            LongPollPhase::Reading => {
                self.release_permit_and_reply(cx, Response::Error(cancelled_error()))
            }
            LongPollPhase::Sleeping(wake) if cx.now.mono < wake => self.renew_watches(cx, wake),
            LongPollPhase::Sleeping(wake) => self.sleep_or_reply_at_deadline(cx, wake),
        }
    }
}

/// Returns a prefix that all sort keys in the range share.
fn common_prefix(range: &QueryRange) -> Option<&[u8]> {
    let between = range.from.as_deref().zip(range.to.as_deref()).map(|(from, to)| {
        &from[..from.iter().zip(to).take_while(|(low, high)| low == high).count()]
    });
    let prefixes = [range.eq.as_deref(), range.prefix.as_deref(), between];
    prefixes.into_iter().flatten().max_by_key(|prefix| prefix.len())
}

impl Operation for LongPollOp {
    fn step(&mut self, cx: &mut Cx<'_>, input: Input) -> StepOutcome {
        match input {
            Input::Reply(reply) => self.on_reply(cx, reply),
            Input::Notice(LocalWorkResult::ReadResponse(_, response)) => {
                if let Response::Query(page) = *response {
                    return self.on_query_page(cx, page);
                }
                self.finish_if_changed(cx, *response)
            }
            Input::Notice(LocalWorkResult::ReadPermit)
                if matches!(self.phase, LongPollPhase::Queued(_)) =>
            {
                self.register_watches(cx);
                self.next_wakeup()
            }
            Input::Timeout => self.on_timeout(cx),
            Input::ConfigChanged => {
                // After a bulk load's swap, watch the new bucket generation.
                if let Ok(bucket) = cx.cluster.catalogue.find(self.watched.bucket()) {
                    self.record_key.bucket = bucket.id;
                }
                let config =
                    WatchConfigSnapshot::from_current_config(cx, &self.watched, &self.record_key);
                if config == self.config {
                    return self.next_wakeup();
                }
                self.config = config;
                self.on_change_notified(cx)
            }
            Input::Cancel => self.release_permit_and_reply(cx, Response::Error(cancelled_error())),
            Input::Notice(_) | Input::GcEpochRaised => self.next_wakeup(),
        }
    }

    fn next_wakeup(&self) -> StepOutcome {
        StepOutcome::WaitUntil(match self.phase {
            LongPollPhase::Queued(at) | LongPollPhase::Watching(at) => at,
            LongPollPhase::Sleeping(at) => at.min(self.renew_at),
            // Let the read time out first, because its error is more specific.
            LongPollPhase::Reading => self.deadline + REREAD_BACKOFF_MAX,
        })
    }

    fn operation_flags(&self) -> OperationFlags {
        OperationFlags { is_waiter: true, ..OperationFlags::cancellable_by_origin(self.origin) }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn all_sort_keys_in_range_share_common_prefix(mut keys in prop::array::uniform3("[ab]{0,4}")) {
            keys.sort();
            let [from, inside, to] = keys;
            let range = QueryRange { from: Some(from.into()), to: Some(to.into()), ..QueryRange::default() };
            prop_assert!(inside.as_bytes().starts_with(common_prefix(&range).unwrap()));
        }
    }
}
