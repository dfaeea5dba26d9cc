//! The coordinator of one page of a feed.
//!
//! Each *round* requests the next changed keys from every member, reads those keys, and advances the cursor
//! past them. A failed read holds back only the logs that contain its key. A round that finds no changes is
//! followed by another, either immediately or when a member sends a notification.
//!
//! A stalled request with no changes to return fails, so that the consumer tries another node.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use quorate_dynamo::interface::validate::invalid_argument_error;
use quorate_gossip::Instant;
use quorate_model::{quorum::Quorum, storage::scan::StoreRange};
use quorate_ring::{MemberId, Token};
use quorate_runtime::{
    cluster::buckets::Bucket,
    context::{Cx, Origin},
    effect::{internal_message::LocalWorkResult, observability_event::Event},
    message::{
        change_feed::LogRequest,
        range_read::{PAGE_BYTES, PageRejection, RangeReadPurpose, ReadRange},
    },
    operation_table::{Input, Operation, OperationFlags, Reply, StepOutcome},
    replica::OpHandle,
    resend_timer::ResendTimer,
    scatter_gather::ScatterGather,
};
use quorate_wire::{
    ErrorBody, ErrorCode, FeedReply, FeedRequest, Limit, QueryItem, Response,
    feed::{DIGESTS_PER_REQUEST_MAX, WAIT_MS_MAX},
};

use super::{
    changed_keys::{ChangedKeys, ChangesFromMember},
    cursor::{FeedCursor, FeedStage, LogCursor, resync_required_error},
    watchers::is_notification,
};
use crate::{queries::KEYS_PER_PAGE_MAX, read};

/// The maximum number of concurrent reads for one page.
const CONCURRENT_READS_MAX: usize = 32;
/// The hard limit on a page, above which read results are dropped. New reads already stop at [`PAGE_BYTES`].
const PAGE_BYTES_MAX: usize = 4 * PAGE_BYTES;
/// The time limit for each phase of a round: fetching the logs, and starting the reads.
const PHASE_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after a round that could not advance the cursor to the end of the logs.
const NO_PROGRESS_BACKOFF: Duration = Duration::from_millis(250);

#[derive(Debug)]
enum FeedPhase {
    /// The round waits for a permit, until this instant.
    Queued(Instant),
    /// The round waits for the logs, until this instant.
    FetchingLogs(Instant),
    /// The round is reading the changed keys, and starts no more reads after `until`.
    ReadingKeys { started: usize, in_flight: usize, until: Instant },
    /// The operation waits for a notification, until this instant.
    Paused(Instant),
}

/// One page of a feed, coordinated by this node.
#[derive(Debug)]
pub(crate) struct FeedPageOp {
    handle: OpHandle,
    origin: Origin,
    request: FeedRequest,
    bucket: Bucket,
    cursor: FeedCursor,
    /// True until a new consumer's starting position in the logs has been fetched.
    is_first_round: bool,
    /// The digests of the record states already delivered or in this page, used to suppress duplicates.
    delivered: BTreeSet<u64>,
    /// The distinct majority quorums of the partitions that the consumer follows.
    quorums: Arc<BTreeSet<Quorum>>,
    round_began: Instant,
    phase: FeedPhase,
    members: ScatterGather<ReadRange, ChangesFromMember>,
    changed: ChangedKeys,
    /// The sequence number of this round's first read. Responses to earlier reads are ignored.
    first_read_number: usize,
    is_notified: bool,
    page: FeedReply,
    page_bytes: usize,
    /// When the request stops waiting for changes.
    wait_until: Instant,
    deadline: Instant,
}

/// Returns when a long poll stops waiting, reserving a quarter of its timeout for a final read.
pub(super) fn long_poll_deadline(cx: &Cx<'_>, wait_ms: u32, deadline: Instant) -> Instant {
    let wait = Duration::from_millis(wait_ms.into());
    cx.now.mono + wait.min(deadline.since(cx.now.mono) / 4 * 3)
}

/// Acquires one of the permits that limit concurrent reads by long polls. If none is free, queues the
/// operation for a [`LocalWorkResult::ReadPermit`], and returns the deadline for that wait as the error.
pub(super) fn acquire_read_permit(
    cx: &mut Cx<'_>,
    handle: OpHandle,
    deadline: Instant,
) -> Result<(), Instant> {
    let now = cx.now.mono;
    if cx.wake_permits.acquire(handle, now, cx.limits.waiter_reads_max) {
        return Ok(());
    }
    Err(now + deadline.since(now) / 2)
}

/// Records that an operation timed out waiting for a read permit, and returns the error for the client.
pub(super) fn report_permit_timeout(cx: &mut Cx<'_>) -> ErrorBody {
    let limit = Limit::RequestsInFlight;
    cx.out.emit_event(Event::Rejected { limit });
    let message = format!("too many waiting requests are reading at once (limit {limit})");
    ErrorBody::overloaded(limit, message).not_applied()
}

fn find_bucket_with_feed(cx: &Cx<'_>, name: &str) -> Result<Bucket, ErrorBody> {
    let bucket = cx.cluster.catalogue.find(name)?;
    if bucket.info.feed_ms == 0 {
        return Err(invalid_argument_error(format!(
            "bucket {name:?} has no feed; `quorate bucket set {name} --feed 24h` turns it on"
        )));
    }
    Ok(bucket)
}

impl FeedPageOp {
    /// Starts a page. Fails if the request is invalid, or its cursor can no longer be followed.
    pub(crate) fn start(
        cx: &mut Cx<'_>,
        handle: OpHandle,
        origin: Origin,
        request: FeedRequest,
    ) -> Result<Self, ErrorBody> {
        if !(1..=KEYS_PER_PAGE_MAX).contains(&request.limit)
            || request.digests.len() > DIGESTS_PER_REQUEST_MAX
        {
            return Err(invalid_argument_error(format!(
                "limit must be 1 to {KEYS_PER_PAGE_MAX}, with at most {DIGESTS_PER_REQUEST_MAX} digests"
            )));
        }
        let bucket = find_bucket_with_feed(cx, &request.bucket)?;
        let cursor = FeedCursor::from_request(cx.cluster, &bucket, &request)?;
        let is_first = request.cursor.is_empty();
        let deadline = cx.cluster.request_deadline(request.timeout_ms);
        let digests = request.digests.iter().chain(&cursor.digests).copied();
        let mut op = Self {
            handle,
            origin,
            // A new snapshot needs every key, whatever the consumer has seen before.
            delivered: digests.filter(|digest| !is_first && *digest != 0).collect(),
            wait_until: long_poll_deadline(cx, request.wait_ms.min(WAIT_MS_MAX), deadline),
            request,
            bucket,
            cursor,
            is_first_round: is_first,
            quorums: Arc::default(),
            round_began: cx.now.mono,
            phase: FeedPhase::Paused(deadline),
            members: ScatterGather::new(handle),
            changed: ChangedKeys::default(),
            first_read_number: 0,
            is_notified: false,
            page: FeedReply::default(),
            page_bytes: 0,
            deadline,
        };
        op.refresh_cursor_and_fetch(cx)?;
        Ok(op)
    }

    /// Updates the cursor to the current configuration, and begins a round.
    fn refresh_cursor_and_fetch(&mut self, cx: &mut Cx<'_>) -> Result<(), ErrorBody> {
        self.bucket = find_bucket_with_feed(cx, &self.request.bucket)?;
        if self.is_first_round {
            self.cursor = FeedCursor::from_request(cx.cluster, &self.bucket, &self.request)?;
        }
        // This comes first, because a restored cluster may never reach the cursor's epoch again.
        self.cursor.check_not_rolled_back(cx.replica.data_dir_identity())?;
        self.cursor.update_to_config_epoch(cx.cluster, &self.bucket)?;
        let ring = &cx.cluster.ring;
        let interest = self.cursor.interest;
        let [first, last] = [interest.first, interest.last]
            .map(|token| ring.partitions().partition_of_token(Token::new(token)).0);
        self.quorums = cx.majorities.quorums_for_partitions(cx.cluster, &self.bucket, first, last);
        self.begin_round(cx);
        Ok(())
    }

    fn begin_round(&mut self, cx: &mut Cx<'_>) {
        self.members.begin_next_round();
        self.is_notified = false;
        self.discard_round_keys(cx);
        if let Err(until) = acquire_read_permit(cx, self.handle, self.deadline) {
            self.phase = FeedPhase::Queued(until);
            return;
        }
        let now = cx.now.mono;
        self.round_began = now;
        self.phase = FeedPhase::FetchingLogs(now + self.phase_timeout(cx));
        self.members.start_resend_timer(cx, ResendTimer::new(self.rpc_timeout(cx)));
        self.request_changed_keys(cx);
    }

    /// Frees the keys that the members have reported, so that an idle request holds no memory.
    fn discard_round_keys(&mut self, cx: &mut Cx<'_>) {
        self.members.responses_mut().for_each(ChangesFromMember::discard_keys);
        self.first_read_number += std::mem::take(&mut self.changed).keys.len();
        cx.shrink_read_result_memory(&mut self.origin, self.page_bytes);
    }

    fn phase_timeout(&self, cx: &Cx<'_>) -> Duration {
        PHASE_TIMEOUT.min(self.deadline.since(cx.now.mono) / 3)
    }

    /// Returns the longest RPC timeout among the members that have not responded. With a shorter timeout, the
    /// log of a distant member would never be read.
    fn rpc_timeout(&self, cx: &Cx<'_>) -> Duration {
        self.awaited_members(cx)
            .map(|node| cx.rpc_timeout(node))
            .max()
            .unwrap_or(cx.limits.replica_timeout_min)
            .max(cx.limits.replica_timeout_min)
    }

    /// Returns the reachable members that have not responded in this round.
    fn awaited_members(&self, cx: &Cx<'_>) -> impl Iterator<Item = MemberId> {
        let members = self.cursor.logs.iter().map(|log| log.node);
        members.filter(|node| !self.members.has_responded(*node) && cx.cluster.can_reach(*node))
    }

    /// Requests the next log entries and snapshot rows from the reachable members that have not responded.
    fn request_changed_keys(&mut self, cx: &mut Cx<'_>) {
        let interest = self.cursor.interest;
        let starts_watch = cx.now.mono < self.wait_until;
        let limit = self.request.limit as usize;
        for log in &self.cursor.logs {
            if !self.members.has_responded(log.node) && cx.cluster.can_reach(log.node) {
                let kind = RangeReadPurpose::Changes(LogRequest {
                    interest,
                    after: log.after,
                    starts_watch,
                });
                let unlisted = |start| StoreRange::up_to_token_inclusive(start, interest.last);
                let keys = log.snapshot_key.clone().map_or_else(StoreRange::empty, unlisted);
                self.members.call(cx, log.node, ReadRange::new(kind, keys, limit));
            }
        }
    }

    fn meets_all_quorums(&self, counts: impl Fn(MemberId) -> bool) -> bool {
        self.quorums.iter().all(|quorum| quorum.is_met(&counts))
    }

    fn has_majority_responded(&self) -> bool {
        self.meets_all_quorums(|node| self.members.has_responded(node))
    }

    fn on_reply(&mut self, cx: &mut Cx<'_>, reply: Reply) -> StepOutcome {
        if self.members.is_current_rpc(reply.id) && is_notification(&reply) {
            return self.on_change_notified(cx);
        }
        match self.members.unpack_awaited_reply(cx, reply) {
            Some((from, Ok(page))) => match ChangesFromMember::from_page(page) {
                Some(response) => self.on_changed_keys(cx, from, response),
                None => self.next_wakeup(),
            },
            Some((from, Err(PageRejection::LogTrimmed))) => {
                let name = cx.cluster.member_name(from);
                let why = format!(
                    "the feed log of {name} no longer has entries that this cursor has \
                         yet to read"
                );
                self.fail(cx, resync_required_error(&why))
            }
            // Any other rejection is treated as no response, so the request is resent.
            Some((_, Err(_))) | None => self.next_wakeup(),
        }
    }

    fn on_changed_keys(
        &mut self,
        cx: &mut Cx<'_>,
        from: MemberId,
        response: ChangesFromMember,
    ) -> StepOutcome {
        let FeedPhase::FetchingLogs(until) = self.phase else {
            // The response is too late for this round, but any entries in it should trigger another round.
            return if response.log.entries.is_empty() {
                self.next_wakeup()
            } else {
                self.on_change_notified(cx)
            };
        };
        // Ignore the response if the member's data directory has changed: positions are per directory.
        let is_same =
            |log: &&LogCursor| log.directory.is_none_or(|known| known == response.log.directory);
        let Some(log) = self.cursor.log_cursor_for_node(from).filter(is_same) else {
            return self.next_wakeup();
        };
        if log.after.is_none() && !self.is_first_round {
            let name = cx.cluster.member_name(from);
            let why = format!("{name} was unresponsive or still joining when the snapshot began");
            return self.fail(cx, resync_required_error(&why));
        }
        if let Err(error) = cx.reserve_read_result_memory(&mut self.origin, response.size_bytes()) {
            return self.fail(cx, error);
        }
        self.members.record_response(from, response);
        if self.awaited_members(cx).next().is_none() {
            return self.begin_changed_key_reads(cx);
        }
        // Shorten the wait after a majority, except in the first round, where a missing log risks a resync.
        if !self.is_first_round && self.has_majority_responded() {
            let now = cx.now.mono;
            self.phase = FeedPhase::FetchingLogs(
                until.min(now + now.since(self.round_began) + self.rpc_timeout(cx)),
            );
        }
        self.next_wakeup()
    }

    fn begin_changed_key_reads(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        if self.is_first_round && !self.has_majority_responded() {
            return self.fail_without_majority(cx);
        }
        self.changed = ChangedKeys::from_responses(&self.members, &self.delivered);
        self.phase = FeedPhase::ReadingKeys {
            started: 0,
            in_flight: 0,
            until: cx.now.mono + self.phase_timeout(cx),
        };
        self.read_changed_keys(cx)
    }

    /// Starts reads until the page is full. Ends the round when no read is in flight.
    fn read_changed_keys(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        let FeedPhase::ReadingKeys { started, in_flight, until } = &mut self.phase else {
            return self.next_wakeup();
        };
        let deadline =
            cx.now.mono + (self.deadline.since(cx.now.mono) / 10 * 9).min(PHASE_TIMEOUT * 2);
        while let Some(changed) = self.changed.keys.get(*started)
            && *in_flight
                < CONCURRENT_READS_MAX.min(self.request.limit as usize - self.page.changes.len())
            && self.page_bytes < PAGE_BYTES
            && cx.now.mono <= *until
        {
            let origin = Origin::Query {
                query: self.handle,
                number: self.first_read_number + *started,
                bytes: 0,
            };
            let notifiers = changed.notifiers.clone();
            if read::start_for_feed(cx, origin, changed.key.clone(), notifiers, deadline).is_ok() {
                *in_flight += 1;
            }
            *started += 1;
        }
        if *in_flight > 0 { self.next_wakeup() } else { self.advance_cursor_after_round(cx) }
    }

    fn on_key_read(&mut self, cx: &mut Cx<'_>, number: usize, response: Response) -> StepOutcome {
        let FeedPhase::ReadingKeys { in_flight, .. } = &mut self.phase else {
            return self.next_wakeup();
        };
        let Some(at) = number.checked_sub(self.first_read_number) else {
            return self.next_wakeup();
        };
        *in_flight -= 1;
        if let Response::Got(got) = response {
            let changed = &mut self.changed.keys[at];
            let digest = got.digest;
            let (key, sort) = changed.key.key_and_sort_key();
            let change = QueryItem {
                key,
                sort,
                siblings: got.siblings,
                context: got.context.unwrap_or_default(),
                version: got.version,
            };
            // The first key is exempt from the page size limit, so that each page makes progress.
            changed.is_read = (at == 0 || self.page_bytes < PAGE_BYTES_MAX)
                && cx.reserve_read_result_memory(&mut self.origin, change.estimated_size()).is_ok();
            if changed.is_read && digest.is_none_or(|digest| self.delivered.insert(digest)) {
                self.page_bytes += change.estimated_size();
                self.page.changes.push(change);
                self.page.digests.extend(digest);
            }
        }
        self.read_changed_keys(cx)
    }

    /// Advances the cursor. Then either responds, or continues until there is something to return.
    fn advance_cursor_after_round(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        let mut at_head = BTreeSet::new();
        let mut has_moved = false;
        for log in &mut self.cursor.logs {
            let Some(response) = self.members.response(log.node) else {
                continue;
            };
            let before = (log.after, log.snapshot_key.clone());
            if self.changed.advance_log_position(log, response, &self.delivered) {
                at_head.insert(log.node);
            } else {
                has_moved |= before != (log.after, log.snapshot_key.clone());
            }
        }
        if std::mem::take(&mut self.is_first_round) {
            self.cursor.end_first_round();
        }
        self.cursor.reset_retired_directory_limit(cx.cluster, &self.bucket);
        let is_caught_up =
            |node| self.cursor.log_cursor_for_node(node).is_some_and(|log| log.is_caught_up);
        let before = self.cursor.stage;
        self.page.current = self.meets_all_quorums(|node| at_head.contains(&node));
        self.page.snapshot_ends =
            before == FeedStage::Snapshot && self.meets_all_quorums(is_caught_up);
        self.page.unresponsive = self.unresponsive_members(cx);
        // Without a majority, the cursor can advance indefinitely while the feed never becomes current.
        let has_progressed = has_moved && self.has_majority_responded();
        self.page.stalled = !self.page.current && !has_progressed;
        if self.page.current {
            self.cursor.stage = FeedStage::Current;
        } else if self.page.snapshot_ends || before == FeedStage::Current {
            self.cursor.stage = FeedStage::Behind;
        }
        let now = cx.now.mono;
        let has_caught_up =
            self.page.snapshot_ends || self.page.current && before != FeedStage::Current;
        let are_all_at_head = at_head.len() == self.members.responses().count();
        // A purged key's delete has no digest for deduplication, so it repeats while its log is stuck.
        let is_stuck = !has_moved && !are_all_at_head && self.page.digests.is_empty();
        if is_stuck && !has_caught_up && !self.page.changes.is_empty() {
            self.wait_until = now;
        } else if has_caught_up
            || !self.page.changes.is_empty()
            || self.wait_until <= now && (has_moved || self.page.current)
            || !has_moved && !self.meets_all_quorums(|node| cx.cluster.can_reach(node))
        {
            return self.reply_with_page(cx);
        }
        if has_moved || self.is_notified && self.page.current && now < self.wait_until {
            self.begin_round(cx);
        } else if self.page.current && are_all_at_head {
            self.release_permit_and_pause(cx, self.wait_until);
        } else {
            self.release_permit_and_pause(
                cx,
                now + NO_PROGRESS_BACKOFF.min(self.deadline.since(now) / 2),
            );
        }
        self.next_wakeup()
    }

    fn release_permit_and_pause(&mut self, cx: &mut Cx<'_>, until: Instant) {
        cx.wake_permits.release(self.handle);
        self.discard_round_keys(cx);
        self.phase = FeedPhase::Paused(until);
    }

    fn on_change_notified(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        self.is_notified = true;
        if matches!(self.phase, FeedPhase::Paused(_))
            && self.page.current
            && cx.now.mono < self.wait_until
        {
            self.begin_round(cx);
        }
        self.next_wakeup()
    }

    fn unresponsive_members(&self, cx: &Cx<'_>) -> Vec<String> {
        let members = self.cursor.members_with_followed_logs(cx.cluster).map(|voter| voter.node);
        cx.cluster.node_names(members.filter(|node| !self.members.has_responded(*node)))
    }

    fn reply_with_page(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        if self.page.stalled && self.page.changes.is_empty() && !self.page.snapshot_ends {
            return self.fail_without_majority(cx);
        }
        let mut page = std::mem::take(&mut self.page);
        page.cursor = self.cursor.encode(&self.request.bucket, &page.digests);
        cx.wake_permits.release(self.handle);
        cx.finish_with_response(self.origin, Response::Feed(page))
    }

    fn fail_without_majority(&self, cx: &mut Cx<'_>) -> StepOutcome {
        let unresponsive = match &self.unresponsive_members(cx)[..] {
            [] => String::new(),
            names => format!(" (no response from {})", names.join(", ")),
        };
        let message = format!(
            "{} cannot read a key in the feed from a majority of its replicas{unresponsive}. Try \
             another node, or try again later; the cursor stays valid",
            cx.cluster.member_name(cx.cluster.me)
        );
        self.fail(cx, ErrorBody::new(ErrorCode::Unavailable, message))
    }

    fn fail(&self, cx: &mut Cx<'_>, error: ErrorBody) -> StepOutcome {
        cx.wake_permits.release(self.handle);
        cx.finish_with_error(self.origin, error)
    }

    fn fail_with_timeout(&self, cx: &mut Cx<'_>) -> StepOutcome {
        let message = "timed out reading a page of the feed; try again";
        self.fail(cx, ErrorBody::new(ErrorCode::Unavailable, message))
    }

    fn on_timeout(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        let now = cx.now.mono;
        match self.phase {
            FeedPhase::Queued(_) => {
                let error = report_permit_timeout(cx);
                return self.fail(cx, error);
            }
            _ if self.deadline <= now => return self.fail_with_timeout(cx),
            FeedPhase::FetchingLogs(until) if until <= now => {
                return self.begin_changed_key_reads(cx);
            }
            FeedPhase::FetchingLogs(_) if self.members.back_off_if_due(cx) => {
                self.request_changed_keys(cx);
            }
            FeedPhase::Paused(_) if self.wait_until <= now => return self.reply_with_page(cx),
            FeedPhase::Paused(_) => self.begin_round(cx),
            FeedPhase::FetchingLogs(_) | FeedPhase::ReadingKeys { .. } => {}
        }
        self.next_wakeup()
    }

    /// Discards the partial page and restarts the round, because a page must be read within one epoch.
    fn on_config_changed(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        for digest in std::mem::take(&mut self.page).digests {
            self.delivered.remove(&digest);
        }
        self.page_bytes = 0;
        match self.refresh_cursor_and_fetch(cx) {
            Ok(()) => self.next_wakeup(),
            Err(error) => self.fail(cx, error),
        }
    }
}

impl Operation for FeedPageOp {
    fn step(&mut self, cx: &mut Cx<'_>, input: Input) -> StepOutcome {
        match input {
            Input::Reply(reply) => self.on_reply(cx, reply),
            Input::Notice(LocalWorkResult::ReadResponse(number, response)) => {
                self.on_key_read(cx, number, *response)
            }
            Input::Notice(LocalWorkResult::ReadPermit)
                if matches!(self.phase, FeedPhase::Queued(_)) =>
            {
                self.begin_round(cx);
                self.next_wakeup()
            }
            Input::Timeout => self.on_timeout(cx),
            Input::ConfigChanged => self.on_config_changed(cx),
            Input::Cancel => self.fail_with_timeout(cx),
            Input::Notice(_) | Input::GcEpochRaised => self.next_wakeup(),
        }
    }

    fn next_wakeup(&self) -> StepOutcome {
        match self.phase {
            FeedPhase::FetchingLogs(until) => self.members.next_wakeup(until),
            FeedPhase::ReadingKeys { .. } => StepOutcome::WaitUntil(self.deadline),
            FeedPhase::Queued(until) | FeedPhase::Paused(until) => StepOutcome::WaitUntil(until),
        }
    }

    fn operation_flags(&self) -> OperationFlags {
        OperationFlags { is_waiter: true, ..OperationFlags::cancellable_by_origin(self.origin) }
    }
}
