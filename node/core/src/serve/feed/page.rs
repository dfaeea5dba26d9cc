//! The coordinator of one page of a feed.
//!
//! A *round* asks every member for its next names, reads them, and moves the cursor past those that it has
//! read. If a read fails, only the logs that name it stay behind. A round that finds nothing for the consumer
//! is followed by another, at once or when a member notifies the operation.
//!
//! A page that is stalled and has nothing for the consumer fails, so that the consumer asks another node.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use quorate_gossip::Instant;
use quorate_ring::{NodeId, Token};
use quorate_wire::{
    ErrorBody, ErrorCode, FeedReply, FeedRequest, FoundItem, Limit, Response,
    feed::{DIGESTS_MAX, WAIT_MS_MAX},
};

use super::{
    cursor::{FeedCursor, FeedStage, resync},
    names::Names,
};
use crate::{
    cluster::buckets::Bucket,
    effect::{event::Event, notice::Notice},
    message::{
        Class, Message, RpcId,
        feed::{FeedMessage, LogAnswer, LogRequest},
    },
    model::quorum::Quorum,
    replica::OpHandle,
    runtime::{
        context::{Cx, Origin},
        operation::{Flow, Input, Operation, Tags},
        resend::Resend,
    },
    serve::{KEYS_PAGE_MAX, get, validate::invalid},
};

/// The most reads that one page runs at once.
const READS_MAX: usize = 32;
/// A page starts no more reads once it has this many bytes, and takes none once it has four times as many.
const PAGE_BYTES: usize = 1 << 20;
/// How long a round waits for the logs, and then for how long it starts reads.
const STEP_TIME: Duration = Duration::from_secs(2);
/// The pause after a round that could not move the cursor to the heads.
const STALLED: Duration = Duration::from_millis(250);

#[derive(Debug)]
enum PageStep {
    /// The round waits for a permit, until this instant.
    Queued(Instant),
    /// The round waits for the logs, until this instant.
    Asking(Instant),
    /// The round has started this many reads, of which some are open, and starts more until this instant.
    Reading {
        started: usize,
        open: usize,
        until: Instant,
    },
    /// The operation waits for a notification, until this instant.
    Paused(Instant),
}

/// One page of a feed, coordinated by this node.
#[derive(Debug)]
pub(crate) struct FeedOp {
    key: OpHandle,
    origin: Origin,
    request: FeedRequest,
    bucket: Bucket,
    cursor: FeedCursor,
    /// True until a new consumer has the heads of the logs.
    is_first: bool,
    /// The digests of the states that the consumer has, or gets with this page.
    handed: BTreeSet<u64>,
    /// The distinct majorities of the partitions that the consumer follows.
    quorums: Arc<BTreeSet<Quorum>>,
    round: RpcId,
    round_began: Instant,
    step: PageStep,
    resend: Resend,
    answers: BTreeMap<NodeId, LogAnswer>,
    names: Names,
    /// The number of this round's first read. Answers to earlier ones are ignored.
    first_read: usize,
    is_notified: bool,
    page: FeedReply,
    page_bytes: usize,
    /// The end of the waiting for changes.
    until: Instant,
    deadline: Instant,
}

/// Returns when a request stops waiting. That leaves it time for a last read.
pub(super) fn end_of_waiting(cx: &Cx<'_>, wait_ms: u32, deadline: Instant) -> Instant {
    let wait = Duration::from_millis(wait_ms.into());
    cx.now.mono + wait.min(deadline.since(cx.now.mono) / 4 * 3)
}

/// Takes a permit to be awake. Without one, the operation is queued for a [`Notice::Due`], and the error is
/// the last instant at which that leaves it time to read.
pub(super) fn wake_up(cx: &mut Cx<'_>, key: OpHandle, deadline: Instant) -> Result<(), Instant> {
    let now = cx.now.mono;
    if cx.wakeups.acquire(key, now, cx.limits.awake_max) {
        return Ok(());
    }
    Err(now + deadline.since(now) / 2)
}

/// Reports an operation that has got no permit in time, and returns its error.
pub(super) fn queued_too_long(cx: &mut Cx<'_>) -> ErrorBody {
    let limit = Limit::RequestsInFlight;
    cx.out.event(Event::Refused { limit });
    let message = format!("too many waiters read at once (limit {limit}); nothing was applied");
    ErrorBody::overloaded(limit, message)
}

fn with_feed(cx: &Cx<'_>, name: &str) -> Result<Bucket, ErrorBody> {
    let bucket = cx.cluster.catalogue.find(name)?;
    if bucket.info.feed_ms == 0 {
        return Err(invalid(format!(
            "bucket {name:?} has no feed; `quorate bucket set {name} --feed 24h` turns it on"
        )));
    }
    Ok(bucket)
}

impl FeedOp {
    /// Starts a page. Fails if the request is invalid, or its cursor can no longer be followed.
    pub(crate) fn start(
        cx: &mut Cx<'_>,
        key: OpHandle,
        origin: Origin,
        request: FeedRequest,
    ) -> Result<Self, ErrorBody> {
        if !(1..=KEYS_PAGE_MAX).contains(&request.limit) || request.digests.len() > DIGESTS_MAX {
            return Err(invalid(format!(
                "limit is 1 to {KEYS_PAGE_MAX}, and digests are at most {DIGESTS_MAX}"
            )));
        }
        let bucket = with_feed(cx, &request.bucket)?;
        let cursor = FeedCursor::of(cx.cluster, &bucket, &request)?;
        let is_first = request.cursor.is_empty();
        let deadline = cx.cluster.deadline(request.timeout_ms);
        let digests = request.digests.iter().chain(&cursor.digests).copied();
        let mut op = Self {
            key,
            origin,
            // A new snapshot needs every key, whatever the consumer has seen before.
            handed: digests.filter(|digest| !is_first && *digest != 0).collect(),
            until: end_of_waiting(cx, request.wait_ms.min(WAIT_MS_MAX), deadline),
            request,
            bucket,
            cursor,
            is_first,
            quorums: Arc::default(),
            round: key.rpc(),
            round_began: cx.now.mono,
            step: PageStep::Paused(deadline),
            resend: Resend::new(cx.limits.replica_limit_min),
            answers: BTreeMap::new(),
            names: Names::default(),
            first_read: 0,
            is_notified: false,
            page: FeedReply::default(),
            page_bytes: 0,
            deadline,
        };
        op.plan(cx)?;
        Ok(op)
    }

    /// Brings the cursor to the present configuration, and begins a round.
    fn plan(&mut self, cx: &mut Cx<'_>) -> Result<(), ErrorBody> {
        self.bucket = with_feed(cx, &self.request.bucket)?;
        if self.is_first {
            self.cursor = FeedCursor::of(cx.cluster, &self.bucket, &self.request)?;
        }
        self.cursor.update(cx.cluster, &self.bucket)?;
        let ring = &cx.cluster.ring;
        let interest = self.cursor.interest;
        let [first, last] =
            [interest.first, interest.last].map(|token| ring.partitions().of(Token::new(token)).0);
        self.quorums = cx.majorities.of(cx.cluster, &self.bucket, first, last);
        self.begin_round(cx);
        Ok(())
    }

    fn begin_round(&mut self, cx: &mut Cx<'_>) {
        self.round = self.round.next_round();
        self.is_notified = false;
        self.first_read += std::mem::take(&mut self.names).wanted.len();
        self.answers.clear();
        if let Err(until) = wake_up(cx, self.key, self.deadline) {
            self.step = PageStep::Queued(until);
            return;
        }
        let now = cx.now.mono;
        self.round_began = now;
        self.step = PageStep::Asking(now + self.step_time(cx));
        self.resend = Resend::new(self.rpc_timeout(cx));
        self.resend.start(now);
        self.ask(cx);
    }

    fn step_time(&self, cx: &Cx<'_>) -> Duration {
        STEP_TIME.min(self.deadline.since(cx.now.mono) / 3)
    }

    /// Returns how long the slowest member that is still to answer may take. A round that waited less would
    /// never follow the log of a distant member.
    fn rpc_timeout(&self, cx: &Cx<'_>) -> Duration {
        let members = self.cursor.logs.iter().map(|log| log.node);
        members
            .filter(|node| !self.answers.contains_key(node) && cx.cluster.reaches(*node))
            .map(|node| cx.rpc_timeout(node))
            .max()
            .unwrap_or(cx.limits.replica_limit_min)
            .max(cx.limits.replica_limit_min)
    }

    /// Asks the members within reach that have not answered in this round.
    fn ask(&self, cx: &mut Cx<'_>) {
        let logs = self.cursor.logs.iter();
        for log in logs.filter(|log| !self.answers.contains_key(&log.node)) {
            let body = FeedMessage::Ask(LogRequest {
                epoch: cx.cluster.config.epoch,
                interest: self.cursor.interest,
                after: log.after,
                listing: log.listing.clone(),
                limit: self.request.limit,
                watches: cx.now.mono < self.until,
            });
            if cx.cluster.reaches(log.node) {
                cx.out.send(
                    log.node,
                    Class::Data,
                    Message::Feed {
                        id: self.round,
                        body,
                    },
                );
            }
        }
    }

    fn is_majority(&self, counts: impl Fn(NodeId) -> bool) -> bool {
        self.quorums.iter().all(|quorum| quorum.is_met(&counts))
    }

    fn take_log(&mut self, cx: &mut Cx<'_>, from: NodeId, answer: LogAnswer) -> Flow {
        let (PageStep::Asking(until), Some(log)) = (
            &self.step,
            self.cursor.logs.iter().find(|log| log.node == from),
        ) else {
            // A log that was too late for this round may have changes for the next.
            let has_changes = !answer.entries.is_empty() && !self.answers.contains_key(&from);
            return if has_changes {
                self.notified(cx)
            } else {
                self.wait()
            };
        };
        if log.directory.is_some_and(|known| known != answer.directory) {
            return self.wait();
        }
        if log.after.is_none() && !self.is_first {
            return self.fail(
                cx,
                resync(&format!(
                    "{} was silent or still joining when the snapshot began",
                    cx.cluster.name(from)
                )),
            );
        }
        let now = cx.now.mono;
        let until = *until;
        self.answers.entry(from).or_insert(answer);
        let has_answered = |node| self.answers.contains_key(&node);
        if self
            .cursor
            .logs
            .iter()
            .all(|log| has_answered(log.node) || !cx.cluster.reaches(log.node))
        {
            return self.begin_reads(cx);
        }
        // A log that misses the first round may cost a resync later, so that round waits longer.
        if !self.is_first && self.is_majority(has_answered) {
            self.step = PageStep::Asking(
                until.min(now + now.since(self.round_began) + self.rpc_timeout(cx)),
            );
        }
        self.wait()
    }

    fn begin_reads(&mut self, cx: &mut Cx<'_>) -> Flow {
        if self.is_first && !self.is_majority(|node| self.answers.contains_key(&node)) {
            return self.fail_without_majority(cx);
        }
        self.names = Names::of(&self.answers, &self.handed);
        self.step = PageStep::Reading {
            started: 0,
            open: 0,
            until: cx.now.mono + self.step_time(cx),
        };
        self.read(cx)
    }

    /// Starts reads while the page has room. Ends the round when none is open.
    fn read(&mut self, cx: &mut Cx<'_>) -> Flow {
        let PageStep::Reading {
            started,
            open,
            until,
        } = &mut self.step
        else {
            return self.wait();
        };
        let deadline = cx.now.mono + (self.deadline.since(cx.now.mono) / 10 * 9).min(STEP_TIME * 2);
        while let Some(wanted) = self.names.wanted.get(*started)
            && *open < READS_MAX.min(self.request.limit as usize - self.page.changes.len())
            && self.page_bytes < PAGE_BYTES
            && cx.now.mono <= *until
        {
            let origin = Origin::Query {
                query: self.key,
                number: self.first_read + *started,
                bytes: 0,
            };
            if let Ok(()) = get::for_feed(
                cx,
                origin,
                wanted.key.clone(),
                wanted.notifiers.clone(),
                deadline,
            ) {
                *open += 1;
            }
            *started += 1;
        }
        if *open > 0 {
            self.wait()
        } else {
            self.end_round(cx)
        }
    }

    fn take_read(&mut self, cx: &mut Cx<'_>, number: usize, answer: Response) -> Flow {
        let (PageStep::Reading { open, .. }, Some(at)) =
            (&mut self.step, number.checked_sub(self.first_read))
        else {
            return self.wait();
        };
        *open -= 1;
        if let Response::Got(got) = answer {
            let wanted = &mut self.names.wanted[at];
            let digest = got.digest;
            let (key, sort) = wanted.key.parts();
            let change = FoundItem {
                key,
                sort,
                siblings: got.siblings,
                context: got.context.unwrap_or_default(),
                version: got.version,
            };
            // The first name is always taken, so that each page makes progress.
            wanted.is_read = (at == 0 || self.page_bytes < 4 * PAGE_BYTES)
                && cx.hold(&mut self.origin, change.bytes()).is_ok();
            if wanted.is_read && digest.is_none_or(|digest| self.handed.insert(digest)) {
                self.page_bytes += change.bytes();
                self.page.changes.push(change);
                self.page.digests.extend(digest);
            }
        }
        self.read(cx)
    }

    /// Moves the cursor. Then answers, or goes on until there is something to tell.
    fn end_round(&mut self, cx: &mut Cx<'_>) -> Flow {
        let mut at_head = BTreeSet::new();
        let mut has_moved = false;
        for log in &mut self.cursor.logs {
            let Some(answer) = self.answers.get(&log.node) else {
                continue;
            };
            let before = (log.after, log.listing.clone());
            if self.names.advance(log, answer, &self.handed) {
                at_head.insert(log.node);
            } else {
                has_moved |= before != (log.after, log.listing.clone());
            }
        }
        if std::mem::take(&mut self.is_first) {
            self.cursor.begun();
        }
        self.cursor.forgive(cx.cluster, &self.bucket);
        let is_drained = |node| {
            self.cursor
                .logs
                .iter()
                .any(|log| log.node == node && log.is_drained)
        };
        let before = self.cursor.stage;
        self.page.current = self.is_majority(|node| at_head.contains(&node));
        self.page.snapshot_ends = before == FeedStage::Snapshot && self.is_majority(is_drained);
        self.page.silent = self.silent(cx);
        // A busy minority moves the cursor for ever, and brings the feed no nearer to being current.
        let gains = has_moved && self.is_majority(|node| self.answers.contains_key(&node));
        self.page.stalled = !self.page.current && !gains;
        if self.page.current {
            self.cursor.stage = FeedStage::Current;
        } else if self.page.snapshot_ends || before == FeedStage::Current {
            self.cursor.stage = FeedStage::Behind;
        }
        let now = cx.now.mono;
        let has_caught_up =
            self.page.snapshot_ends || self.page.current && before != FeedStage::Current;
        // The delete of a collected key has no digest, so each page repeats it while its log cannot move.
        let is_stuck =
            !has_moved && at_head.len() < self.answers.len() && self.page.digests.is_empty();
        if is_stuck && !has_caught_up && !self.page.changes.is_empty() {
            self.until = now;
        } else if has_caught_up
            || !self.page.changes.is_empty()
            || self.until <= now && (has_moved || self.page.current)
            || !has_moved && !self.is_majority(|node| cx.cluster.reaches(node))
        {
            return self.end(cx);
        }
        if has_moved || self.is_notified && self.page.current && now < self.until {
            self.begin_round(cx);
        } else if self.page.current && at_head.len() == self.answers.len() {
            self.pause(cx, self.until);
        } else {
            self.pause(cx, now + STALLED.min(self.deadline.since(now) / 2));
        }
        self.wait()
    }

    fn pause(&mut self, cx: &mut Cx<'_>, until: Instant) {
        cx.wakeups.release(self.key);
        self.step = PageStep::Paused(until);
    }

    fn notified(&mut self, cx: &mut Cx<'_>) -> Flow {
        self.is_notified = true;
        if matches!(self.step, PageStep::Paused(_)) && self.page.current && cx.now.mono < self.until
        {
            self.begin_round(cx);
        }
        self.wait()
    }

    fn silent(&self, cx: &Cx<'_>) -> Vec<String> {
        let members = self.cursor.voters(cx.cluster).map(|voter| voter.node);
        cx.cluster
            .names(members.filter(|node| !self.answers.contains_key(node)))
    }

    fn end(&mut self, cx: &mut Cx<'_>) -> Flow {
        if self.page.stalled && self.page.changes.is_empty() && !self.page.snapshot_ends {
            return self.fail_without_majority(cx);
        }
        let mut page = std::mem::take(&mut self.page);
        page.cursor = self.cursor.seal(&self.request.bucket, &page.digests);
        cx.wakeups.release(self.key);
        cx.reply(self.origin, Response::Changes(page));
        Flow::Over
    }

    fn fail_without_majority(&self, cx: &mut Cx<'_>) -> Flow {
        let silent = match &self.silent(cx)[..] {
            [] => String::new(),
            names => format!(" (no answer from {})", names.join(", ")),
        };
        let message = format!(
            "{} cannot read some key of the feed from a majority of its replicas{silent}. Ask another \
             node, or try again later; the cursor stays valid",
            cx.cluster.name(cx.cluster.me)
        );
        self.fail(cx, ErrorBody::new(ErrorCode::Unavailable, message))
    }

    fn fail(&self, cx: &mut Cx<'_>, error: ErrorBody) -> Flow {
        cx.wakeups.release(self.key);
        cx.reply(self.origin, Response::Error(error));
        Flow::Over
    }

    fn notice(&mut self, cx: &mut Cx<'_>, notice: Notice) -> Flow {
        if matches!((&self.step, &notice), (PageStep::Queued(_), Notice::Due)) {
            self.begin_round(cx);
            self.wait()
        } else if let Notice::Answered(number, answer) = notice {
            self.take_read(cx, number, *answer)
        } else if let Notice::Feed(from, round, answer) = notice
            && round == self.round
        {
            match answer {
                FeedMessage::Log(answer) => self.take_log(cx, from, answer),
                FeedMessage::Notify => self.notified(cx),
                FeedMessage::Gone => {
                    let why = format!(
                        "the log of {} has lost entries that the cursor had not passed",
                        cx.cluster.name(from)
                    );
                    self.fail(cx, resync(&why))
                }
                FeedMessage::Watch(_)
                | FeedMessage::Renew(_)
                | FeedMessage::Watching
                | FeedMessage::Ask(_) => self.wait(),
            }
        } else if matches!(self.step, PageStep::Asking(until) if until <= cx.now.mono) {
            self.begin_reads(cx)
        } else {
            self.wait()
        }
    }

    fn timeout(&mut self, cx: &mut Cx<'_>) -> Flow {
        let now = cx.now.mono;
        match self.step {
            PageStep::Queued(_) => {
                let error = queued_too_long(cx);
                return self.fail(cx, error);
            }
            _ if self.deadline <= now => return self.on_cancel(cx),
            PageStep::Asking(until) if until <= now => cx.out.notify(self.key, Notice::Due),
            PageStep::Asking(_) => {
                self.resend.back_off(now);
                self.ask(cx);
            }
            PageStep::Paused(_) if self.until <= now => return self.end(cx),
            PageStep::Paused(_) => self.begin_round(cx),
            PageStep::Reading { .. } => {}
        }
        self.wait()
    }

    fn on_cancel(&mut self, cx: &mut Cx<'_>) -> Flow {
        let message = "the page of the feed was not complete in time; try again";
        self.fail(cx, ErrorBody::new(ErrorCode::Unavailable, message))
    }

    /// A page ends in the epoch in which it began. So the round begins again, without what it has read.
    fn replan(&mut self, cx: &mut Cx<'_>) -> Flow {
        for digest in std::mem::take(&mut self.page).digests {
            self.handed.remove(&digest);
        }
        self.page_bytes = 0;
        match self.plan(cx) {
            Ok(()) => self.wait(),
            Err(error) => self.fail(cx, error),
        }
    }
}

impl Operation for FeedOp {
    fn step(&mut self, cx: &mut Cx<'_>, input: Input) -> Flow {
        match input {
            Input::Notice(notice) => self.notice(cx, notice),
            Input::Timeout => self.timeout(cx),
            Input::Cancel => self.on_cancel(cx),
            Input::Replan => self.replan(cx),
            Input::Reply(_) | Input::Refresh => self.wait(),
        }
    }

    fn wait(&self) -> Flow {
        Flow::Until(match self.step {
            PageStep::Asking(until) => until.min(self.resend.due()),
            PageStep::Reading { .. } => self.deadline,
            PageStep::Queued(until) | PageStep::Paused(until) => until,
        })
    }

    fn tags(&self) -> Tags {
        Tags::cancellable(self.origin)
    }
}
