//! Feed consumers, which follow the documented protocol but also crash, pause and split their token range.
//! Like the client libraries, each uses one node until it fails.

use std::{collections::BTreeMap, rc::Rc};

use bytes::Bytes;
use quorate_ring::{Phase, Token};
use quorate_wire::{
    BucketChange, BucketOptions, ErrorCode, FeedPart, FeedReply, FeedRequest, GetRequest, Name,
    Request, Response, Version, WaitRequest, WatchedRead,
};

use crate::{
    clients::workload::{Call, CallOutcome},
    options::{Options, STRONG_BUCKET},
    oracle::{CheckResult, feed, read_consistency::PendingRead},
    world::{
        Event, World,
        key_owners::{COUNTER_BUCKET, DOCUMENT_BUCKET, SET_BUCKET, TOKEN_SEED},
        rng::Rng,
    },
};

const SECOND: u64 = 1_000_000_000;

/// One key or item in a consumer's mirror of the bucket.
#[derive(Clone, Debug)]
pub(crate) struct MirrorRow {
    pub(crate) versions: Vec<Version>,
    predates_snapshot: bool,
}

/// One consumer, and its copy of a part of a bucket.
#[derive(Clone, Debug, Default)]
pub(crate) struct Consumer {
    pub(crate) request: FeedRequest,
    pub(crate) rows: BTreeMap<Name, MirrorRow>,
    saved_cursor: Bytes,
    /// The numbers of retired data directories and of feed starts when the last snapshot began.
    pub(crate) snapshot_baseline: (u64, u32),
    /// The simulated time at which the last snapshot began.
    pub(crate) snapshot_at: u64,
    /// Whether a node was unresponsive, or a transfer was running, when the last snapshot began.
    pub(crate) missed_log_head: bool,
    /// Whether the last page reported that the consumer had caught up.
    is_current: bool,
    is_polling: bool,
    /// The node in use. `None` after a failure or a crash.
    node: Option<usize>,
}

impl Consumer {
    /// Returns whether the key is in this consumer's part of the feed.
    pub(crate) fn follows(&self, key: &[u8]) -> bool {
        let token = Token::for_key(TOKEN_SEED, &self.request.bucket, key).get();
        self.request
            .part
            .and_then(FeedPart::tokens)
            .is_none_or(|(first, last)| (first..=last).contains(&token))
    }

    fn crash(&mut self) {
        self.node = None;
        self.request.cursor = self.saved_cursor.clone();
        self.request.digests = Vec::new();
    }

    fn apply(&mut self, page: &FeedReply) {
        if self.request.cursor.is_empty() {
            self.missed_log_head |= !page.unresponsive.is_empty();
        }
        for change in &page.changes {
            let row = MirrorRow { versions: change.siblings.clone(), predates_snapshot: false };
            self.rows.insert(Name::new(change.key.clone(), change.sort.clone()), row);
        }
        self.rows.retain(|_, row| {
            !(row.versions.is_empty() || page.snapshot_ends && row.predates_snapshot)
        });
        let digests = &mut self.request.digests;
        digests.extend(&page.digests);
        digests.drain(..digests.len().saturating_sub(40));
        self.request.cursor = page.cursor.clone();
        self.is_current = page.current;
    }
}

/// A pending feed request: its consumer, and the writes that a majority read of each key had to see by then.
#[derive(Debug)]
pub struct FeedPoll {
    pub(crate) consumer: usize,
    pub(crate) reads: Vec<PendingRead>,
}

/// All consumers, and counts of their work.
#[derive(Debug)]
pub(crate) struct Consumers {
    rng: Rng,
    pub(crate) all: Vec<Consumer>,
    counts: [u64; 3],
}

impl Consumers {
    pub(crate) fn new(options: &Options) -> Self {
        let is_on = options.data.feed_ms > 0;
        let counts = options.data.counters;
        let buckets = [
            (options.bucket(), true),
            (STRONG_BUCKET, options.strong.clients > 0),
            (COUNTER_BUCKET, counts),
            (SET_BUCKET, counts),
            (DOCUMENT_BUCKET, options.data.documents),
        ];
        let consumer = |(bucket, _): (&str, bool)| Consumer {
            request: FeedRequest { bucket: bucket.to_owned(), ..FeedRequest::default() },
            ..Consumer::default()
        };
        let all =
            buckets.into_iter().filter(|(_, is_used)| is_on && *is_used).map(consumer).collect();
        Self { rng: Rng::new(options.seed, 0xfeed), all, counts: [0; 3] }
    }

    /// Returns the counts by name, for the summary.
    pub(crate) const fn counts_by_name(&self) -> [(&'static str, u64); 3] {
        [
            ("feed_changes", self.counts[0]),
            ("feed_current", self.counts[1]),
            ("feed_resyncs", self.counts[2]),
        ]
    }
}

impl World {
    /// Schedules the consumers. Some start late, so that their initial snapshot is not empty.
    pub(crate) fn plan_consumers(&mut self) {
        for number in 0..self.consumers.all.len() {
            let start = *self.consumers.rng.pick(&[1, 3 * SECOND, 10 * SECOND]);
            self.queue.push(self.now + start, Event::PollFeed(number));
        }
    }

    /// Requests a consumer's next page. Before that, it sometimes crashes or splits the consumer, sends a
    /// long poll for a key, or turns the feed off or on.
    pub(crate) fn step_consumer(&mut self, number: usize) {
        if !self.faults_on {
            return;
        }
        let Consumers { rng, all, .. } = &mut self.consumers;
        match rng.below(200) {
            0..6 => all[number].crash(),
            6 | 7 if all[number].request.part.is_none() => self.split_consumer(number),
            8 if self.options.data.feed_toggles => self.set_feed(0),
            9..30
                if self.options.data.feed_toggles
                    && self.feed_settings(self.options.bucket()).0 == 0 =>
            {
                self.set_feed(self.options.data.feed_ms);
            }
            30..50 => self.watch_random_key(),
            _ => {}
        }
        self.poll_feed(number);
    }

    fn split_consumer(&mut self, number: usize) {
        let all = &mut self.consumers.all;
        all[number].crash();
        all.push(all[number].clone());
        let last = all.len() - 1;
        for (at, part) in [(number, 1), (last, 2)] {
            all[at].request.part = Some(FeedPart { number: part, of: 2 });
            let rows = std::mem::take(&mut all[at].rows).into_iter();
            all[at].rows = rows.filter(|(name, _)| all[at].follows(&name.key)).collect();
        }
        self.queue.push(self.now + 1, Event::PollFeed(last));
    }

    fn set_feed(&mut self, feed_ms: u64) {
        let options = BucketOptions { feed_ms: Some(feed_ms), ..BucketOptions::default() };
        self.send_admin(
            BucketChange::Set(options).for_bucket(self.options.bucket()).with_timeout(2_000),
        );
    }

    fn watch_random_key(&mut self) {
        let key = u32::try_from(self.consumers.rng.index(self.options.workload.keys))
            .expect("a run has few keys");
        let Name { key, sort } = self.workload.name(key);
        let get = GetRequest {
            bucket: self.options.bucket().to_owned(),
            key,
            sort: Some(sort),
            ..GetRequest::default()
        };
        let watched = WatchedRead::Key { get, unless: None };
        let timeout_ms = self.client_timeout_ms();
        let node = self.consumers.rng.index(self.processes.len());
        self.send_for_consumer(
            node,
            Call::Admin,
            Request::Wait(Box::new(WaitRequest { watched, wait_ms: 300, timeout_ms })),
        );
    }

    fn poll_feed(&mut self, number: usize) {
        let starts = self.feed_settings(&self.consumers.all[number].request.bucket).1;
        let timeout_ms = self.client_timeout_ms();
        let r = self.options.replicas / 2 + 1;
        let Consumers { rng, all, .. } = &mut self.consumers;
        let consumer = &mut all[number];
        if consumer.request.cursor.is_empty() {
            consumer.snapshot_at = self.now;
            consumer.snapshot_baseline = (self.rings.newest().retired_data_dir_count(None), starts);
            consumer.missed_log_head = self.rings.newest().phase == Phase::Moving;
            consumer.rows.values_mut().for_each(|row| row.predates_snapshot = true);
        }
        consumer.is_polling = true;
        consumer.is_current = false;
        let node = *consumer.node.get_or_insert_with(|| rng.index(self.processes.len()));
        let (limit, wait_ms) = if self.faults_on {
            (*rng.pick(&[1, 5, 100, 100]), *rng.pick(&[0, 300]))
        } else {
            (100, 0)
        };
        let request = FeedRequest { limit, wait_ms, timeout_ms, ..consumer.request.clone() };
        let keys =
            if request.bucket == self.options.bucket() { self.options.workload.keys } else { 0 };
        let reads =
            (0..).take(keys).map(|key| self.read_oracle.begin_read(key, r, self.now)).collect();
        self.send_for_consumer(
            node,
            Call::Feed(Rc::new(FeedPoll { consumer: number, reads })),
            Request::Feed(request),
        );
    }

    fn send_for_consumer(&mut self, node: usize, call: Call, request: Request) {
        let budget = u64::from(self.client_timeout_ms()) * 1_000_000;
        let attempt = self.workload.attempt(0, node, budget, call, request);
        self.send_request(attempt);
    }

    /// Applies a page to the consumer's mirror, and sometimes saves the cursor.
    pub(crate) fn on_feed_outcome(&mut self, poll: &FeedPoll, outcome: &CallOutcome) {
        // A feed's `current` flag only covers writes acknowledged in the consumer's site.
        let site = self.options.sites.client_sites.first();
        self.read_oracle.current_sites = site.map_or(u8::MAX, |site| 1 << site);
        let Consumers { rng, all, counts } = &mut self.consumers;
        let number = poll.consumer;
        let consumer = &mut all[number];
        consumer.is_polling = false;
        let node = consumer.node.take();
        let mean = if rng.chance(5_000) { 8 * SECOND } else { SECOND / 12 };
        self.queue.push(self.now + 1 + rng.exponential(mean), Event::PollFeed(number));
        let CallOutcome::Response(response, _) = outcome else {
            return;
        };
        if let Response::Feed(page) = &**response {
            let progress = feed::check_progress(consumer, page, self.now);
            consumer.node = node.filter(|_| !page.stalled);
            consumer.apply(page);
            if rng.chance(500_000) {
                consumer.saved_cursor = page.cursor.clone();
            }
            counts[0] += page.changes.len() as u64;
            counts[1] += u64::from(page.current);
            let result = if page.current { self.check_caught_up(poll) } else { progress };
            self.record_check(result);
        } else if matches!(&**response, Response::Error(error) if error.code == ErrorCode::Resync) {
            consumer.saved_cursor = Bytes::new();
            consumer.crash();
            counts[2] += 1;
            let result = self.check_resync(number, response);
            self.record_check(result);
        }
    }

    /// Checks that after the faults, each consumer catches up and mirrors exactly its part of the bucket.
    pub(crate) fn check_final_mirrors(&mut self) -> CheckResult {
        for number in 0..self.consumers.all.len() {
            let limit = self.now + 200 * SECOND;
            let mut last_error = String::new();
            while self.violation.is_none() {
                if limit < self.now {
                    return Err(feed::mirror_differs(
                        &self.consumers.all[number],
                        &last_error,
                        self.now,
                    ));
                }
                if self.feed_settings(self.options.bucket()).0 == 0 {
                    self.set_feed(self.options.data.feed_ms);
                    self.run_until(self.now + SECOND);
                }
                if !self.consumers.all[number].is_polling {
                    self.poll_feed(number);
                }
                self.run_until(self.now + SECOND / 10);
                let consumer = &self.consumers.all[number];
                match consumer.is_current.then(|| self.mirror_difference(consumer)) {
                    Some(None) => break,
                    Some(Some(difference)) => last_error = difference,
                    None if last_error.is_empty() => {
                        "no page is current".clone_into(&mut last_error);
                    }
                    None => {}
                }
            }
        }
        Ok(())
    }
}
