//! Answers the nodes that follow this node's logs, or wait for its records.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_ring::NodeId;

use super::{cursor::directory_hash, log::Logs, watchers::Watchers};
use crate::{
    effect::{notice::Notice, outbox::Purpose},
    message::{
        Class, Message, RpcId,
        feed::{FeedMessage, Interest, LogAnswer, LogRequest},
    },
    model::key::successor,
    replica::OpHandle,
    runtime::context::Cx,
    serve::KEYS_PAGE_MAX,
    storage::{
        Bounds, Command, RecordKey, ScanResult, Table, Ticket,
        feed::{LogEntry, LoggedName, state_digest},
        scan::OneBucket,
    },
};

/// One scan of a log or of records reads about this many bytes.
const SCAN_BYTES: usize = 1 << 20;

/// A request that waits for the store: first for its log, then for its listing.
#[derive(Debug)]
struct LogRead {
    from: NodeId,
    id: RpcId,
    request: LogRequest,
    answer: LogAnswer,
    is_listing: bool,
}

/// This node's side of all feeds and waiters.
#[derive(Debug)]
pub(crate) struct Feeds {
    pub(crate) logs: Logs,
    pub(crate) watchers: Watchers,
    reads: BTreeMap<Ticket, LogRead>,
}

impl Feeds {
    pub(crate) fn new(logs: Logs) -> Self {
        Self {
            logs,
            watchers: Watchers::default(),
            reads: BTreeMap::new(),
        }
    }

    /// The number of requests that wait for the store.
    pub(crate) fn reading(&self) -> usize {
        self.reads.len()
    }

    /// Handles a request, or passes an answer to its operation.
    pub(crate) fn message(&mut self, cx: &mut Cx<'_>, from: NodeId, id: RpcId, body: FeedMessage) {
        match body {
            FeedMessage::Watch(interest) => {
                if self.watchers.add(cx, from, id, interest) {
                    send(cx, from, id, FeedMessage::Watching);
                }
            }
            FeedMessage::Renew(interest) => {
                let answer = if self.watchers.renew(cx.now.mono, from, id, interest) {
                    FeedMessage::Watching
                } else {
                    FeedMessage::Notify
                };
                send(cx, from, id, answer);
            }
            FeedMessage::Ask(request) => self.begin(cx, from, id, request),
            FeedMessage::Watching
            | FeedMessage::Notify
            | FeedMessage::Log(_)
            | FeedMessage::Gone => {
                cx.out
                    .notify(OpHandle::of(id), Notice::Feed(from, id, body));
            }
        }
    }

    /// Takes the head before anything is read. So whatever the listing misses is in the log after it.
    fn begin(&mut self, cx: &mut Cx<'_>, from: NodeId, id: RpcId, request: LogRequest) {
        let bucket = request.interest.bucket;
        let is_busy = self.reads.len() >= cx.limits.queries_max
            || self
                .reads
                .values()
                .any(|read| (read.from, read.id) == (from, id));
        // A node that has lost records cannot list them yet, so a resync would only lead to the next one.
        let is_early = has_gap(cx, request.interest)
            && request
                .after
                .is_none_or(|after| !self.logs.is_whole(bucket, after));
        let Some(head) = self
            .logs
            .head(bucket)
            .filter(|_| cx.replica.counts() && !is_busy && !is_early)
        else {
            return;
        };
        if request.watches {
            self.watchers.add(cx, from, id, request.interest);
        }
        let answer = LogAnswer {
            directory: directory_hash(cx.replica.identity().uuid),
            reached: head,
            is_head: true,
            ..LogAnswer::default()
        };
        let after = request
            .after
            .filter(|after| *after < head && self.logs.may_go_on(bucket, *after));
        let read = LogRead {
            from,
            id,
            request,
            answer,
            is_listing: false,
        };
        let Some(after) = after else {
            return self.list(cx, read);
        };
        let [start, end] = [after, head].map(|position| successor(&position.store_key(bucket)));
        let bounds = Bounds {
            is_urgent: true,
            ..page(&read, start, end)
        };
        self.scan(cx, read, Table::Feed, bounds);
    }

    /// Goes on after the log was read. Only now does the floor show whether a trim has come in between.
    fn list(&mut self, cx: &mut Cx<'_>, mut read: LogRead) {
        let interest = read.request.interest;
        if read
            .request
            .after
            .is_some_and(|after| !self.logs.is_whole(interest.bucket, after))
        {
            return send(cx, read.from, read.id, FeedMessage::Gone);
        }
        let Some(start) = read.request.listing.clone() else {
            return send(cx, read.from, read.id, FeedMessage::Log(read.answer));
        };
        let end = interest
            .last
            .checked_add(1)
            .map_or_else(Bytes::new, |end| RecordKey::first(end).store_key());
        let only = Some(cx.replica.occupancy.only(interest.bucket));
        let bounds = Bounds {
            only,
            ..page(&read, start, end)
        };
        read.is_listing = true;
        self.scan(cx, read, Table::Objects, bounds);
    }

    fn scan(&mut self, cx: &mut Cx<'_>, read: LogRead, table: Table, bounds: Bounds) {
        let ticket = cx.out.ticket();
        self.reads.insert(ticket, read);
        cx.out.scan(
            Purpose::Feed,
            Command::Scan {
                ticket,
                table,
                bounds,
            },
        );
    }

    /// Handles a page of entries or of records.
    pub(crate) fn scanned(
        &mut self,
        cx: &mut Cx<'_>,
        ticket: Ticket,
        page: ScanResult<'_>,
        more: bool,
    ) {
        let (Some(mut read), Ok(page)) = (self.reads.remove(&ticket), page) else {
            return;
        };
        // A scan may be slow. Meanwhile a ring change or a quarantine may have taken its records away.
        if read.request.epoch != cx.cluster.config.epoch {
            return cx.refuse_stale(read.from, read.id);
        }
        let interest = read.request.interest;
        let answer = &mut read.answer;
        if !cx.replica.counts() || read.is_listing && has_gap(cx, interest) {
            return;
        }
        if !read.is_listing {
            for (key, value) in page {
                let Some(LogEntry { position, name, .. }) = LogEntry::parse(key, value) else {
                    return send(cx, read.from, read.id, FeedMessage::Gone);
                };
                answer
                    .entries
                    .extend(interest.covers(name.0.token).then_some((position, name)));
                if more {
                    (answer.reached, answer.is_head) = (position, false);
                }
            }
            return self.list(cx, read);
        }
        for (key, value) in page {
            if let Some(key) = RecordKey::parse(key).filter(|key| key.bucket == interest.bucket) {
                let digest = state_digest(
                    &key,
                    cx.replica.decoded(&(&key).into(), value).version_set(),
                );
                answer.listed.push(LoggedName(key.detached(), digest));
            }
        }
        let last = page.last().filter(|_| more);
        answer.listing =
            last.and_then(|(last, _)| OneBucket::anywhere(interest.bucket).next(&successor(last)));
        send(cx, read.from, read.id, FeedMessage::Log(read.answer));
    }
}

fn has_gap(cx: &Cx<'_>, interest: Interest) -> bool {
    let mut gaps = cx.cluster.gaps.iter();
    gaps.any(|gap| gap.overlaps(interest.first, interest.last))
}

fn page(read: &LogRead, start: Bytes, end: Bytes) -> Bounds {
    Bounds::new(
        start,
        end,
        read.request.limit.clamp(1, KEYS_PAGE_MAX) as usize,
        SCAN_BYTES,
    )
}

fn send(cx: &mut Cx<'_>, to: NodeId, id: RpcId, body: FeedMessage) {
    cx.out.send(to, Class::Data, Message::Feed { id, body });
}
