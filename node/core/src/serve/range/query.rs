//! The coordinator's side of a query: fills one page, in *steps*.
//!
//! Each step asks a read quorum of the owners for their first rows in the range that is left. Each owner says
//! where it has stopped. Only the rows up to the nearest stop count, because beyond it there is no quorum. An
//! item on which all answers agree is taken from them. Every other row is a *candidate* for a get.
//!
//! A page ends at its limit, its size, its number of examined rows or its time. It may be empty: only a
//! missing cursor means the end. A page is no snapshot.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use quorate_gossip::Instant;
use quorate_ring::{NodeId, Partition};
use quorate_wire::{ErrorBody, ErrorCode, FoundItem, GetReply, QueryReply, QueryRequest, Response};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{
    plan::{Plan, Verdict},
    serve::PAGE_BYTES,
};
use crate::{
    effect::{event::Event, notice::Notice},
    message::{
        Class, Message, RpcId,
        query::{QueryMessage, Row, RowSource, RowsAnswer, RowsEnd, RowsRequest},
    },
    model::{
        quorum::{Nodes, Quorum},
        versions::listed_digest,
    },
    replica::OpHandle,
    runtime::{
        context::{Cx, Origin},
        operation::{Flow, Input, Operation, Reply, ReplyBody, Tags},
        resend::Resend,
    },
    serve::{
        get::{self, plain},
        strong,
    },
    storage::{RecordKey, format},
};

/// The most gets that one query runs at once.
const READS_MAX: usize = 32;

/// A row that counts.
#[derive(Debug)]
struct Candidate {
    place: Bytes,
    record: RecordKey,
    /// The owners that have sent the row.
    holders: Nodes,
    /// What a get answers, once that is known.
    got: Option<Result<GetReply, ErrorBody>>,
}

/// One page of a query, coordinated by this node.
#[derive(Debug)]
pub(crate) struct QueryOp {
    key: OpHandle,
    origin: Origin,
    plan: Plan,
    /// The number of the current step, and how many rows it asks for.
    step: (u32, usize),
    /// The distinct quorums of the partitions that the query reads.
    quorums: BTreeSet<Quorum>,
    /// The nodes that this step has asked, each with its answer. Empty while the candidates are read.
    asked: BTreeMap<NodeId, Option<RowsAnswer>>,
    resend: Resend,
    /// The rows of this step that are not examined yet. The first of them has the number `page.examined`.
    candidates: VecDeque<Candidate>,
    /// The candidates below this number need no further get.
    started: usize,
    /// How many gets the query has started.
    reads: u64,
    /// The nearest stop of this step; `None` if the range is over after its candidates.
    stop: Option<Bytes>,
    /// The last place that was examined.
    reached: Option<Bytes>,
    page: QueryReply,
    page_bytes: usize,
    /// The bytes of all examined values. They count as the request's until the page is answered.
    examined_bytes: usize,
    /// The hits in the page, if it is of an index.
    hits: BTreeSet<RecordKey>,
    /// The entries of an index that were found stale, by the node that has sent them.
    stale: BTreeMap<NodeId, Vec<Bytes>>,
    /// The instant after which the page is returned even if it is not full.
    enough: Instant,
    deadline: Instant,
}

impl QueryOp {
    /// Starts a query. Fails if it is invalid, or too few owners are within reach.
    pub(crate) fn start(
        cx: &mut Cx<'_>,
        key: OpHandle,
        origin: Origin,
        request: &QueryRequest,
        deadline: Instant,
    ) -> Result<Self, ErrorBody> {
        let plan = Plan::of(cx, request)?;
        let now = cx.now.mono;
        let mut op = Self {
            key,
            origin,
            step: (0, plan.limit.min(cx.limits.query_step_max)),
            plan,
            quorums: BTreeSet::new(),
            asked: BTreeMap::new(),
            resend: Resend::new(cx.limits.replica_limit_min),
            candidates: VecDeque::new(),
            started: 0,
            reads: 0,
            stop: None,
            reached: None,
            page: QueryReply::default(),
            page_bytes: 0,
            examined_bytes: 0,
            hits: BTreeSet::new(),
            stale: BTreeMap::new(),
            enough: now + deadline.since(now) / 4 * 3,
            deadline,
        };
        op.begin_step(cx)?;
        Ok(op)
    }

    /// Starts to fill up a page of a collection that [is short](is_short), from its cursor on.
    pub(crate) fn resume(
        cx: &mut Cx<'_>,
        key: OpHandle,
        origin: Origin,
        request: &QueryRequest,
        short: QueryReply,
        deadline: Instant,
    ) -> Result<Self, ErrorBody> {
        let rest = QueryRequest {
            cursor: short.cursor.unwrap_or_default(),
            ..request.clone()
        };
        let mut op = Self::start(cx, key, origin, &rest, deadline)?;
        op.page_bytes = short.items.iter().map(FoundItem::bytes).sum();
        op.page.items = short.items;
        op.page.digest = short.digest;
        cx.hold(&mut op.origin, op.page_bytes)?;
        Ok(op)
    }

    /// Asks enough owners for the next rows: of an index, all of them.
    fn begin_step(&mut self, cx: &mut Cx<'_>) -> Result<(), ErrorBody> {
        self.step.0 += 1;
        self.asked.clear();
        self.quorums = self.quorums_now(cx);
        self.check_reach(cx)?;
        let mut first = self.unasked(cx);
        if let (RowSource::Items(_), Some(quorum)) = (&self.plan.source, self.quorums.first()) {
            first = quorum.first_enough(first);
        }
        let rpc_timeout = first.iter().map(|node| cx.rpc_timeout(*node)).max();
        self.resend = Resend::new(rpc_timeout.unwrap_or(cx.limits.replica_limit_min));
        self.resend.start(cx.now.mono);
        for (at, node) in first.into_iter().enumerate() {
            self.ask(cx, node, at == 0);
        }
        Ok(())
    }

    fn quorums_now(&self, cx: &Cx<'_>) -> BTreeSet<Quorum> {
        let ring = &cx.cluster.ring;
        let threshold = self.plan.rules.threshold;
        match &self.plan.source {
            RowSource::Items(key) if self.plan.bucket.rules().uses_consensus() => {
                [strong::majorities(cx, key)].into()
            }
            RowSource::Items(key) => [cx.cluster.quorum(key, threshold)].into(),
            RowSource::Index(_) => {
                let bucket = &self.plan.bucket.info;
                let quorum = |partition| {
                    cx.cluster
                        .partition_quorum(bucket, Partition(partition), threshold)
                };
                (0..ring.partitions().count()).map(quorum).collect()
            }
        }
    }

    fn check_reach(&self, cx: &Cx<'_>) -> Result<(), ErrorBody> {
        let may_count = |node| self.counts(node) || cx.cluster.reaches(node);
        match self.quorums.iter().find(|quorum| !quorum.is_met(may_count)) {
            Some(_) if self.plan.bucket.rules().uses_consensus() => Err(self.unanswered(cx)),
            Some(short) => Err(cx.cluster.unavailable(
                self.plan.bucket.id,
                "r",
                short.needed(),
                short.owners(),
            )),
            None => Ok(()),
        }
    }

    fn voters(&self) -> BTreeSet<NodeId> {
        self.quorums.iter().flat_map(Quorum::voters).collect()
    }

    /// Returns the owners within reach that this step has not asked, the best first.
    fn unasked(&self, cx: &Cx<'_>) -> Nodes {
        let voters = self.voters().into_iter();
        let unasked: Nodes = voters
            .filter(|node| !self.asked.contains_key(node))
            .collect();
        cx.by_speed(&unasked)
    }

    fn ask(&mut self, cx: &mut Cx<'_>, node: NodeId, values: bool) {
        self.asked.entry(node).or_default();
        let body = QueryMessage::Ask(RowsRequest {
            step: self.step.0,
            epoch: cx.cluster.ring.epoch(),
            source: self.plan.source.clone(),
            start: self.plan.left.0.clone(),
            end: self.plan.left.1.clone(),
            reverse: self.plan.reverse,
            limit: u32::try_from(self.step.1).unwrap_or(u32::MAX),
            values,
        });
        let id = RpcId(self.key.0);
        cx.out.send(node, Class::Data, Message::Query { id, body });
    }

    fn end_of(&self, node: NodeId) -> Option<&RowsEnd> {
        Some(&self.asked.get(&node)?.as_ref()?.end)
    }

    fn counts(&self, node: NodeId) -> bool {
        matches!(self.end_of(node), Some(RowsEnd::Over | RowsEnd::Stopped))
    }

    fn take_rows(&mut self, cx: &mut Cx<'_>, from: NodeId, answer: RowsAnswer) -> Flow {
        if answer.step != self.step.0 || !self.asked.contains_key(&from) || self.counts(from) {
            return self.wait();
        }
        let sizes = answer
            .rows
            .iter()
            .map(|row| row.place.len() + row.record.len());
        if let Err(error) = cx.hold(&mut self.origin, sizes.sum()) {
            return self.fail(cx, error);
        }
        self.asked.insert(from, Some(answer));
        if self
            .quorums
            .iter()
            .all(|quorum| quorum.is_met(|node| self.counts(node)))
        {
            self.choose_candidates(cx);
            return self.examine(cx);
        }
        let is_building = |node| self.end_of(node) == Some(&RowsEnd::Building);
        let is_lost = |node| !self.counts(node) && (is_building(node) || !cx.cluster.reaches(node));
        if is_building(from) && !self.quorums.iter().all(|quorum| quorum.can_be_met(is_lost)) {
            let error = self.unanswered(cx);
            return self.fail(cx, error);
        }
        if let Some(next) = self.unasked(cx).first().filter(|_| !self.counts(from)) {
            self.ask(cx, *next, true);
        }
        self.wait()
    }

    /// Makes the union of the answers' rows, up to the nearest stop, the candidates.
    fn choose_candidates(&mut self, cx: &Cx<'_>) {
        let answers = std::mem::take(&mut self.asked).into_iter();
        let mut answers: Vec<_> = answers
            .filter_map(|(node, answer)| Some((node, answer?)))
            .collect();
        answers.retain(|(_, answer)| matches!(answer.end, RowsEnd::Over | RowsEnd::Stopped));
        let stopped = answers
            .iter()
            .filter(|(_, answer)| answer.end == RowsEnd::Stopped);
        let stops = stopped.filter_map(|(_, answer)| Some(answer.rows.last()?.place.clone()));
        let reverse = self.plan.reverse;
        self.stop = if reverse { stops.max() } else { stops.min() };
        let is_beyond = |row: &Row| match &self.stop {
            Some(stop) if reverse => row.place < stop,
            Some(stop) => row.place > stop,
            None => false,
        };
        let mut rows: Vec<(&Row, NodeId)> = Vec::new();
        for (node, answer) in &answers {
            rows.extend(
                answer
                    .rows
                    .iter()
                    .filter(|row| !is_beyond(row))
                    .map(|row| (row, *node)),
            );
        }
        rows.sort_by_key(|(row, _)| &row.place);
        if reverse {
            rows.reverse();
        }
        for copies in rows.chunk_by(|(a, _), (b, _)| a.place == b.place) {
            let place = copies[0].0.place.clone();
            let Some(record) = self.plan.record_at(&place) else {
                continue;
            };
            // An entry on another node is left over from an earlier ring.
            let holders = copies.iter().map(|(_, node)| *node);
            let holders: Nodes = holders
                .filter(|node| cx.cluster.belongs_to(*node, &record))
                .collect();
            if !holders.is_empty() {
                let is_everywhere = copies.len() == answers.len();
                let got = is_everywhere
                    .then(|| self.agreed(cx, &record, copies))
                    .flatten();
                self.candidates.push_back(Candidate {
                    place,
                    record,
                    holders,
                    got: got.map(Ok),
                });
            }
        }
    }

    /// Returns what a get would answer, if the copies of an item prove it.
    fn agreed(&self, cx: &Cx<'_>, key: &RecordKey, copies: &[(&Row, NodeId)]) -> Option<GetReply> {
        let (first, _) = copies.first()?;
        let digest = first.digest?;
        if copies.iter().any(|(row, _)| row.digest != Some(digest)) {
            return None;
        }
        if first.is_deleted {
            return Some(GetReply::default());
        }
        let (full, _) = copies.iter().find(|(row, _)| !row.record.is_empty())?;
        let state = format::decode(key, &full.record).ok()?.version_set;
        if !self.plan.bucket.rules().uses_consensus() {
            return plain::got(cx, key, &state).ok();
        }
        // The owners must agree on the end of a strong value before anybody sees it.
        let now_ms = cx.time_for(&state)?;
        let is_current = state.expires_at_ms().is_none_or(|at| now_ms < at);
        is_current.then(|| strong::got(cx, key, &state, 0, 0))
    }

    /// Moves the candidates that are known into the page, in order. Then ends the page, or goes on.
    fn examine(&mut self, cx: &mut Cx<'_>) -> Flow {
        while let Some(candidate) = self.candidates.pop_front_if(|first| first.got.is_some()) {
            if let Err(error) = self.take(candidate) {
                return self.fail(cx, error);
            }
            if self.is_full(cx) && !self.candidates.is_empty() {
                return self.end(cx);
            }
        }
        if !self.candidates.is_empty() {
            self.read_candidates(cx);
            return self.wait();
        }
        self.reached = self.stop.take();
        let Some(stop) = self.reached.as_ref().filter(|_| !self.is_full(cx)) else {
            return self.end(cx);
        };
        self.plan.pass(stop);
        // The step was too short, because of tombstones or differences. More of those are likely.
        let left = cx.limits.query_records_max - self.page.examined as usize;
        self.step.1 = (2 * self.step.1).min(cx.limits.query_step_max).min(left);
        self.next_step(cx)
    }

    fn next_step(&mut self, cx: &mut Cx<'_>) -> Flow {
        match self.begin_step(cx) {
            Ok(()) => self.wait(),
            Err(error) => self.fail(cx, error),
        }
    }

    fn take(&mut self, candidate: Candidate) -> Result<(), ErrorBody> {
        let Candidate {
            place,
            record,
            holders,
            got,
        } = candidate;
        let got = got.transpose()?.unwrap_or_default();
        self.examined_bytes += bytes_of(&got);
        match self.plan.judge(&place, &record, &got) {
            Verdict::Hit if self.plan.index.is_some() && !self.hits.insert(record.clone()) => {}
            Verdict::Hit => {
                let (key, sort) = record.parts();
                let item = FoundItem {
                    key: self.plan.index.as_ref().map_or_else(Bytes::new, |_| key),
                    sort,
                    siblings: got.siblings,
                    context: got.context.unwrap_or_default(),
                    version: got.version,
                };
                self.page_bytes += item.bytes();
                self.page.digest = self.page.digest.wrapping_add(digest_of(&item, &record));
                self.page.items.push(item);
            }
            Verdict::Passed => {}
            Verdict::Stale => {
                for node in holders {
                    self.stale
                        .entry(node)
                        .or_default()
                        .push(self.plan.store_key(&place));
                }
            }
        }
        self.page.examined += 1;
        self.reached = Some(place);
        Ok(())
    }

    fn is_full(&self, cx: &Cx<'_>) -> bool {
        self.page.items.len() >= self.plan.limit
            || self.page_bytes >= PAGE_BYTES
            || self.examined_bytes >= 4 * PAGE_BYTES
            || self.page.examined as usize >= cx.limits.query_records_max
            || self.enough <= cx.now.mono
    }

    /// Starts gets for the next candidates that need one.
    fn read_candidates(&mut self, cx: &mut Cx<'_>) {
        let first = self.page.examined as usize;
        // Answers wait in memory for those before them, so the gets must not run far ahead.
        let window = self.candidates.iter().zip(first..).take(READS_MAX);
        for (candidate, number) in window.skip(self.started.saturating_sub(first)) {
            self.started = number + 1;
            if candidate.got.is_some() {
                continue;
            }
            self.reads += 1;
            let origin = Origin::Query {
                query: self.key,
                number,
                bytes: 0,
            };
            let record = candidate.record.clone();
            let rules = self.plan.rules;
            if let Err(error) = get::start(cx, origin, record, rules, self.deadline) {
                cx.reply(origin, Response::Error(error));
            }
        }
    }

    fn take_answer(
        &mut self,
        cx: &mut Cx<'_>,
        number: usize,
        answer: Response,
    ) -> Result<(), ErrorBody> {
        let got = if let Response::Got(got) = answer {
            cx.hold(&mut self.origin, bytes_of(&got))?;
            Ok(got)
        } else if let Response::Error(error) = answer {
            Err(error)
        } else {
            Err(ErrorBody::new(
                ErrorCode::Internal,
                "a get was answered like another request",
            ))
        };
        let at = number.checked_sub(self.page.examined as usize);
        if let Some(candidate) = at.and_then(|at| self.candidates.get_mut(at)) {
            candidate.got = Some(got);
        }
        Ok(())
    }

    /// Returns the page, with a cursor unless `reached` is `None`.
    fn end(&mut self, cx: &mut Cx<'_>) -> Flow {
        for (node, entries) in std::mem::take(&mut self.stale) {
            let body = QueryMessage::Stale { entries };
            cx.out
                .send(node, Class::Bulk, Message::Query { id: RpcId(0), body });
        }
        let mut page = std::mem::take(&mut self.page);
        page.cursor = self.reached.as_ref().map(|place| self.plan.cursor(place));
        cx.out.event(Event::Queried {
            examined: page.examined.into(),
            read: self.reads,
            found: page.items.len() as u64,
        });
        cx.reply(self.origin, Response::Found(page));
        Flow::Over
    }

    /// Returns the error, or else the page so far. The next page then meets the error, if it lasts.
    fn fail(&mut self, cx: &mut Cx<'_>, error: ErrorBody) -> Flow {
        if self.reached.is_some() {
            return self.end(cx);
        }
        cx.reply(self.origin, Response::Error(error));
        Flow::Over
    }

    /// Returns the error for a step that has too few answers.
    fn unanswered(&self, cx: &Cx<'_>) -> ErrorBody {
        let mut troubles = Vec::new();
        let mut is_building = false;
        for node in self.voters().into_iter().filter(|node| !self.counts(*node)) {
            let why = match self.end_of(node) {
                Some(RowsEnd::Refused(why)) => why,
                Some(RowsEnd::Building) => "builds the index",
                _ if !cx.cluster.reaches(node) => "out of reach",
                _ if self.asked.contains_key(&node) => "silent",
                _ => continue,
            };
            is_building |= self.end_of(node) == Some(&RowsEnd::Building);
            troubles.push(format!("{}: {why}", cx.cluster.name(node)));
        }
        let bucket = &self.plan.bucket.info.name;
        let troubles = troubles.join(", ");
        if let Some(index) = self.plan.index.as_ref().filter(|_| is_building) {
            let name = &index.name;
            let message = format!(
                "index {name:?} of bucket {bucket:?} is not built yet ({troubles}). Wait for it with \
                 `quorate index wait {bucket} {name}`"
            );
            return ErrorBody::new(ErrorCode::IndexBuilding, message);
        }
        let message = if self.asked.is_empty() && !self.candidates.is_empty() {
            format!(
                "the replicas of an item in bucket {bucket:?} did not answer in time. Try again"
            )
        } else {
            format!(
                "too few replicas in bucket {bucket:?} answered the query ({troubles}). Try again"
            )
        };
        ErrorBody::new(ErrorCode::Unavailable, message)
    }

    fn notice(&mut self, cx: &mut Cx<'_>, notice: Notice) -> Flow {
        if let Notice::Rows(from, answer) = notice {
            self.take_rows(cx, from, answer)
        } else if let Notice::Answered(number, answer) = notice {
            match self.take_answer(cx, number, *answer) {
                Ok(()) => self.examine(cx),
                Err(error) => self.fail(cx, error),
            }
        } else {
            self.wait()
        }
    }

    fn on_stale(&mut self, cx: &mut Cx<'_>, from: NodeId, _: RpcId) -> Flow {
        if self.asked.contains_key(&from) && !self.counts(from) {
            self.ask(cx, from, true);
        }
        self.wait()
    }

    fn timeout(&mut self, cx: &mut Cx<'_>) -> Flow {
        let now = cx.now.mono;
        if self.deadline <= now || self.enough <= now && self.reached.is_some() {
            let error = self.unanswered(cx);
            return self.fail(cx, error);
        }
        if self.asked.is_empty() || !self.resend.is_due(now) {
            return self.wait();
        }
        if let Err(error) = self.check_reach(cx) {
            return self.fail(cx, error);
        }
        self.resend.back_off(now);
        let mut nodes = self.unasked(cx);
        if nodes.is_empty() {
            nodes = self
                .asked
                .keys()
                .copied()
                .filter(|node| !self.counts(*node))
                .collect();
        }
        for node in nodes {
            self.ask(cx, node, true);
        }
        self.wait()
    }

    fn on_cancel(&mut self, cx: &mut Cx<'_>) -> Flow {
        let message = "given up by whoever asked for it";
        self.fail(cx, ErrorBody::new(ErrorCode::Unavailable, message))
    }

    /// After a change of the configuration, asks the new owners. Candidates that are chosen stay valid.
    fn replan(&mut self, cx: &mut Cx<'_>) -> Flow {
        if let Err(error) = self.plan.check_exists(cx) {
            return self.fail(cx, error);
        }
        if self.asked.is_empty() {
            return self.wait();
        }
        self.next_step(cx)
    }
}

/// Hashes what a waiter compares. The dot of a strong item changes without a write.
/// Versions repeat in another cluster, but bucket ids do not.
fn digest_of(item: &FoundItem, record: &RecordKey) -> u64 {
    let dots = || listed_digest(&item.siblings);
    let state = xxh3_64_with_seed(&item.sort, item.version.unwrap_or_else(dots));
    xxh3_64_with_seed(&record.bucket.0.to_le_bytes(), state)
}

/// True if a page has room for more items, and its range may have more.
pub(crate) fn is_short(request: &QueryRequest, page: &QueryReply) -> bool {
    page.cursor.is_some()
        && page.items.len() < request.limit as usize
        && page.items.iter().map(FoundItem::bytes).sum::<usize>() < PAGE_BYTES
}

fn bytes_of(got: &GetReply) -> usize {
    let values = got
        .siblings
        .iter()
        .filter_map(|version| version.value.as_ref());
    let types = got
        .siblings
        .iter()
        .filter_map(|version| version.content_type.as_ref());
    values
        .map(Bytes::len)
        .chain(types.map(|text| text.as_str().len()))
        .sum()
}

impl Operation for QueryOp {
    fn step(&mut self, cx: &mut Cx<'_>, input: Input) -> Flow {
        match input {
            Input::Reply(Reply {
                from,
                id,
                body: ReplyBody::Stale,
            }) => self.on_stale(cx, from, id),
            Input::Notice(notice) => self.notice(cx, notice),
            Input::Timeout => self.timeout(cx),
            Input::Cancel => self.on_cancel(cx),
            Input::Replan => self.replan(cx),
            Input::Reply(_) | Input::Refresh => self.wait(),
        }
    }

    fn wait(&self) -> Flow {
        let end = self.reached.as_ref().map_or(self.deadline, |_| self.enough);
        if self.asked.is_empty() {
            return Flow::Until(end);
        }
        Flow::Until(self.resend.due().min(end))
    }

    fn tags(&self) -> Tags {
        Tags::cancellable(self.origin)
    }
}
