//! The coordinator of a query: fills one page, in rounds.
//!
//! Each round requests the first rows of the remaining range from a read quorum. The rows in the part that
//! all responses cover are the *candidates*. An item on which the responses agree is taken from their rows.
//! Every other candidate is read with a get.
//!
//! An index query first reads the records that are marked as unindexed, usually none. It computes the entries
//! that they lack, and treats those like the owners' rows.
//!
//! A page ends at its limit on items, bytes, examined rows or time. It may be empty: only a missing cursor
//! marks the end of the results. A page is not a snapshot.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use litemap::LiteMap;
use quorate_dynamo::get::start::ValidRead;
use quorate_gossip::Instant;
use quorate_model::{
    format_gate::SKIPPED_INDEX_ENTRIES,
    quorum::{Nodes, Quorum},
    storage::{RecordKey, lost_range::CORRUPTION_ADVICE, scan::ScanOrder, secondary_index},
    versions::key_listing_digest,
};
use quorate_ring::{MemberId, Partition};
use quorate_runtime::{
    context::{Cx, Origin},
    effect::{internal_message::LocalWorkResult, observability_event::Event},
    message::{
        Message, TrafficClass,
        range_read::{PAGE_BYTES, PageRejection, RangePage, ReadRange},
    },
    operation_table::{Input, Operation, OperationFlags, StepOutcome, cancelled_error},
    replica::OpHandle,
    resend_timer::ResendTimer,
    scatter_gather::ScatterGather,
};
use quorate_wire::{
    ErrorBody, ErrorCode, GetReply, IndexInfo, QueryItem, QueryReply, QueryRequest, Response,
};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{
    merge_pages::{MergedPages, result_if_copies_agree},
    query_plan::{QueryPlan, RecordEntries, RowMatchOutcome, RowSource},
};
use crate::{read, strong};

/// The maximum number of concurrent gets per query.
const CONCURRENT_GETS_MAX: usize = 32;

/// A row that an owner has returned, and that may become an item of the page.
#[derive(Debug)]
struct CandidateRow {
    store_key: Bytes,
    record: RecordKey,
    /// The owners that have sent the row.
    holders: Nodes,
    /// False if the copies agree, or if an earlier candidate of this round has the same record.
    needs_get: bool,
    /// The result of reading the record, once it is known.
    read_result: Option<Result<(RowMatchOutcome, GetReply), ErrorBody>>,
}

impl CandidateRow {
    /// True if the query has computed this entry for an unindexed record.
    fn is_computed(&self) -> bool {
        self.holders.is_empty()
    }
}

/// One page of a query, coordinated by this node.
#[derive(Debug)]
pub(crate) struct QueryOp {
    handle: OpHandle,
    origin: Origin,
    plan: QueryPlan,
    /// How many rows this round asks for.
    rows_max: usize,
    /// The distinct quorums of the partitions that the query reads.
    quorums: BTreeSet<Quorum>,
    pages: ScatterGather<ReadRange, RangePage>,
    /// The rejections in this round. Their senders stay pending, and are retried.
    rejections: LiteMap<MemberId, PageRejection>,
    /// The rows of this round that are not examined yet. The first of them has the number `taken`.
    candidates: VecDeque<CandidateRow>,
    taken: usize,
    /// The first matching entry of each unindexed record, as far as this page can reach.
    computed_entries: BTreeMap<Bytes, RecordKey>,
    /// The sequence number of the first candidate that may still need a get.
    next_to_read: usize,
    /// How many gets the query has started.
    read_count: u64,
    /// The last key that all of this round's responses cover; `None` if they reach the end of the range.
    round_last_key: Option<Bytes>,
    /// The last store key that was examined.
    last_examined: Option<Bytes>,
    page: QueryReply,
    page_bytes: usize,
    /// The bytes of all examined values, which count against the memory limit until the reply.
    examined_bytes: usize,
    /// For an index query, the records already in the page, to avoid duplicates.
    hits: BTreeSet<RecordKey>,
    /// The entries of an index that were found stale, by the node that has sent them.
    stale_entries: LiteMap<MemberId, Vec<Bytes>>,
    /// The instant after which the page is returned even if it is not full.
    soft_deadline: Instant,
    deadline: Instant,
}

impl QueryOp {
    /// Starts a query. Fails if it is invalid, or too few owners are reachable.
    pub(crate) fn start(
        cx: &mut Cx<'_>,
        handle: OpHandle,
        origin: Origin,
        request: &QueryRequest,
        deadline: Instant,
    ) -> Result<Self, ErrorBody> {
        let plan = QueryPlan::from_request(cx, request)?;
        let now = cx.now.mono;
        let mut op = Self {
            handle,
            origin,
            rows_max: plan.limit.min(cx.limits.query_fetch_max),
            plan,
            quorums: BTreeSet::new(),
            pages: ScatterGather::new(handle),
            rejections: LiteMap::new(),
            candidates: VecDeque::new(),
            taken: 0,
            computed_entries: BTreeMap::new(),
            next_to_read: 0,
            read_count: 0,
            round_last_key: None,
            last_examined: None,
            page: QueryReply::default(),
            page_bytes: 0,
            examined_bytes: 0,
            hits: BTreeSet::new(),
            stale_entries: LiteMap::new(),
            soft_deadline: now + deadline.since(now) / 4 * 3,
            deadline,
        };
        op.request_next_rows(cx)?;
        Ok(op)
    }

    /// Continues an [underfilled](is_page_underfilled) page of a collection from its cursor.
    pub(crate) fn resume_partial_page(
        cx: &mut Cx<'_>,
        handle: OpHandle,
        origin: Origin,
        request: &QueryRequest,
        short: QueryReply,
        deadline: Instant,
    ) -> Result<Self, ErrorBody> {
        let rest = QueryRequest { cursor: short.cursor.unwrap_or_default(), ..request.clone() };
        let mut op = Self::start(cx, handle, origin, &rest, deadline)?;
        op.page_bytes = short.items.iter().map(QueryItem::estimated_size).sum();
        op.page.items = short.items;
        op.page.digest = short.digest;
        cx.reserve_read_result_memory(&mut op.origin, op.page_bytes)?;
        Ok(op)
    }

    /// Requests the next rows from a quorum of the owners, or from all owners for an index.
    fn request_next_rows(&mut self, cx: &mut Cx<'_>) -> Result<(), ErrorBody> {
        self.pages.begin_next_round();
        self.rejections.clear();
        self.quorums = self.current_quorums(cx);
        self.check_quorum_reachable(cx)?;
        let mut first = self.uncalled_owners(cx);
        if let (RowSource::Items(_), Some(quorum)) = (&self.plan.source, self.quorums.first()) {
            first = quorum.shortest_prefix_with_quorum(first);
        }
        let rpc_timeout = first.iter().map(|node| cx.rpc_timeout(*node)).max();
        let pause = rpc_timeout.unwrap_or(cx.limits.replica_timeout_min);
        self.pages.start_resend_timer(cx, ResendTimer::new(pause));
        for (at, node) in first.into_iter().enumerate() {
            self.pages.call(cx, node, self.next_rows_request(cx, at == 0));
        }
        Ok(())
    }

    fn current_quorums(&self, cx: &Cx<'_>) -> BTreeSet<Quorum> {
        let ring = &cx.cluster.ring;
        let threshold = self.plan.rules.threshold;
        match &self.plan.source {
            RowSource::Items(key) if self.plan.bucket.mode_rules().uses_consensus() => {
                [strong::paxos_quorum(cx, key)].into()
            }
            RowSource::Items(key) => [cx.cluster.quorum_for_local_clients(key, threshold)].into(),
            RowSource::Index(_) => {
                let bucket = &self.plan.bucket.info;
                let quorum = |partition| {
                    cx.cluster.partition_quorum(bucket, Partition(partition), threshold)
                };
                (0..ring.partitions().count()).map(quorum).collect()
            }
        }
    }

    fn check_quorum_reachable(&self, cx: &Cx<'_>) -> Result<(), ErrorBody> {
        let may_count = |node| self.responded_or_reachable(cx, node);
        match self.quorums.iter().find(|quorum| !quorum.is_met(may_count)) {
            Some(_) if self.plan.bucket.mode_rules().uses_consensus() => {
                Err(self.no_quorum_error(cx))
            }
            Some(short) => Err(cx.cluster.unavailable_error(
                self.plan.bucket.id,
                "r",
                short.votes_needed(),
                short.owners(),
            )),
            None => Ok(()),
        }
    }

    fn quorum_members(&self) -> BTreeSet<MemberId> {
        self.quorums.iter().flat_map(Quorum::voters).collect()
    }

    /// Returns the reachable owners not yet contacted in this round, in order of preference.
    fn uncalled_owners(&self, cx: &Cx<'_>) -> Nodes {
        let voters = self.quorum_members().into_iter();
        let uncalled: Nodes = voters.filter(|node| !self.pages.was_called(*node)).collect();
        cx.reachable_by_latency(&uncalled)
    }

    /// Contacts more owners after a timeout or rejection. Requests values too, in case their source failed.
    fn call_additional_owners(
        &mut self,
        cx: &mut Cx<'_>,
        nodes: impl IntoIterator<Item = MemberId>,
    ) {
        self.pages.call_all(cx, nodes, &self.next_rows_request(cx, true));
    }

    fn next_rows_request(&self, cx: &Cx<'_>, values: bool) -> ReadRange {
        let rows =
            if self.plan.markers.is_some() { cx.limits.query_fetch_max } else { self.rows_max };
        self.plan.next_rows_request(rows, values)
    }

    fn on_page(
        &mut self,
        cx: &mut Cx<'_>,
        from: MemberId,
        page: RangePage,
    ) -> Result<StepOutcome, ErrorBody> {
        cx.reserve_read_result_memory(&mut self.origin, page.size_bytes())?;
        self.rejections.remove(&from);
        self.pages.record_response(from, page);
        if !self.quorums.iter().all(|quorum| self.pages.meets_quorum(quorum)) {
            return Ok(self.next_wakeup());
        }
        self.merge_rows_into_candidates(cx);
        self.fill_page(cx)
    }

    fn on_rejection(
        &mut self,
        cx: &mut Cx<'_>,
        from: MemberId,
        rejection: PageRejection,
    ) -> Result<(), ErrorBody> {
        self.rejections.insert(from, rejection);
        // Fail fast if the quorum depends on an index build, which takes longer than a request may wait.
        let is_lost = |node| self.is_building_index(node) || !self.responded_or_reachable(cx, node);
        if self.is_building_index(from)
            && !self.quorums.iter().all(|quorum| quorum.can_be_met(is_lost))
        {
            return Err(self.no_quorum_error(cx));
        }
        let next = self.uncalled_owners(cx).first().copied();
        self.call_additional_owners(cx, next);
        Ok(())
    }

    fn is_building_index(&self, node: MemberId) -> bool {
        self.rejections.get(&node) == Some(&PageRejection::IndexBuilding)
    }

    fn responded_or_reachable(&self, cx: &Cx<'_>, node: MemberId) -> bool {
        self.pages.has_responded(node) || cx.cluster.can_reach(node)
    }

    fn on_timeout(&mut self, cx: &mut Cx<'_>) -> Result<(), ErrorBody> {
        if self.effective_deadline() <= cx.now.mono {
            return Err(self.no_quorum_error(cx));
        }
        if self.pages.back_off_if_due(cx) {
            self.check_quorum_reachable(cx)?;
            let mut nodes = self.uncalled_owners(cx);
            if nodes.is_empty() {
                nodes = self.pages.pending_nodes().collect();
            }
            self.call_additional_owners(cx, nodes);
        }
        Ok(())
    }

    /// Returns the deadline, which is earlier once there is a partial page to return.
    const fn effective_deadline(&self) -> Instant {
        if self.last_examined.is_some() { self.soft_deadline } else { self.deadline }
    }

    /// Makes the union of the owners' rows the candidates.
    fn merge_rows_into_candidates(&mut self, cx: &Cx<'_>) {
        // Skip the numbers of gets that a shortened round has left behind.
        self.taken = self.taken.max(self.next_to_read);
        let pages = self.pages.take_responses();
        let merged = MergedPages::from_pages(
            pages.iter().map(|(node, page)| (*node, page)),
            self.plan.order,
        );
        for (store_key, copies) in merged.copies_by_key() {
            let Some(record) = self.plan.record_key_of_row(store_key) else {
                continue;
            };
            // Ignore entries on non-owners, which are left over from an earlier ring.
            let holders = copies.iter().map(|(node, _)| *node);
            let holders: Nodes =
                holders.filter(|node| cx.cluster.is_owned_by(*node, &record)).collect();
            if !holders.is_empty() {
                let is_everywhere = copies.len() == pages.len();
                let got = is_everywhere
                    .then(|| result_if_copies_agree(cx, &self.plan.bucket, &record, copies))
                    .flatten();
                self.candidates.push_back(CandidateRow {
                    store_key: store_key.clone(),
                    record,
                    holders,
                    needs_get: got.is_none(),
                    read_result: got.map(|got| Ok(match_item(got))),
                });
            }
        }
        self.round_last_key = merged.last_key;
        if self.plan.queried_index().is_some() && self.plan.markers.is_none() {
            self.add_computed_candidates();
        }
    }

    /// Adds the computed entries that this round covers, and arranges for one get per record.
    fn add_computed_candidates(&mut self) {
        let order = self.plan.order;
        let is_covered = |entry: &Bytes| {
            self.round_last_key.as_ref().is_none_or(|last| order.compare(entry, last).is_le())
        };
        let covered = self.computed_entries.extract_if(.., |entry, _| is_covered(entry));
        self.candidates.extend(covered.map(|(store_key, record)| CandidateRow {
            store_key,
            record,
            holders: Nodes::new(),
            needs_get: true,
            read_result: None,
        }));
        self.candidates.make_contiguous().sort_by(|a, b| order.compare(&a.store_key, &b.store_key));
        let mut records = BTreeSet::new();
        for candidate in &mut self.candidates {
            candidate.needs_get = records.insert(&candidate.record);
        }
    }

    /// Moves the candidates that have been read into the page, in order. Then replies, or fetches more.
    fn fill_page(&mut self, cx: &mut Cx<'_>) -> Result<StepOutcome, ErrorBody> {
        while let Some(candidate) =
            self.candidates.pop_front_if(|first| first.read_result.is_some())
        {
            self.add_if_matching(candidate)?;
            if self.last_examined.is_some() && self.is_page_full(cx) && !self.candidates.is_empty()
            {
                return Ok(self.reply_with_page(cx));
            }
        }
        if !self.candidates.is_empty() {
            self.read_candidates(cx);
            return Ok(self.next_wakeup());
        }
        if self.plan.markers.is_some() {
            return self.end_round_of_markers(cx);
        }
        self.last_examined = self.round_last_key.take();
        let Some(stop) = self.last_examined.as_ref().filter(|_| !self.is_page_full(cx)) else {
            return Ok(self.reply_with_page(cx));
        };
        self.plan.remaining.advance_past(stop, self.plan.order);
        // Tombstones or differing replicas left the page unfilled. Expect more, and double the round size.
        let left = cx.limits.query_records_max - self.page.examined as usize;
        self.rows_max = (2 * self.rows_max).min(cx.limits.query_fetch_max).min(left);
        self.request_next_rows(cx)?;
        Ok(self.next_wakeup())
    }

    /// Requests more markers, or the page's first rows if all are read.
    fn end_round_of_markers(&mut self, cx: &mut Cx<'_>) -> Result<StepOutcome, ErrorBody> {
        self.report_stale_entries(cx);
        match (&mut self.plan.markers, self.round_last_key.take()) {
            (Some(markers), Some(stop)) => markers.advance_past(&stop, self.plan.order),
            (markers, _) => *markers = None,
        }
        cx.shrink_read_result_memory(&mut self.origin, 0);
        let bytes = self.computed_entries.keys().map(Bytes::len).sum();
        cx.reserve_read_result_memory(&mut self.origin, bytes)?;
        self.request_next_rows(cx)?;
        Ok(self.next_wakeup())
    }

    fn add_if_matching(&mut self, candidate: CandidateRow) -> Result<(), ErrorBody> {
        let CandidateRow { store_key, record, holders, read_result, .. } = candidate;
        let (outcome, got) = read_result.expect("only candidates that were read are examined")?;
        self.taken += 1;
        self.examined_bytes += reply_size(&got);
        match outcome {
            RowMatchOutcome::Hit
                if self.plan.queried_index().is_some() && !self.hits.insert(record.clone()) => {}
            RowMatchOutcome::Hit => {
                let (key, sort) = record.key_and_sort_key();
                let item = QueryItem {
                    key: self.plan.queried_index().map_or_else(Bytes::new, |_| key),
                    sort,
                    siblings: got.siblings,
                    context: got.context.unwrap_or_default(),
                    version: got.version,
                };
                self.page_bytes += item.estimated_size();
                self.page.digest = self.page.digest.wrapping_add(hash_item_state(&item, &record));
                self.page.items.push(item);
            }
            RowMatchOutcome::Skip => {}
            RowMatchOutcome::Stale => {
                for node in holders {
                    self.stale_entries.entry(node).or_default().push(store_key.clone());
                }
            }
        }
        if self.plan.markers.is_none() {
            self.page.examined += 1;
            self.last_examined = Some(store_key);
        }
        Ok(())
    }

    fn is_page_full(&self, cx: &Cx<'_>) -> bool {
        self.page.items.len() >= self.plan.limit
            || self.page_bytes >= PAGE_BYTES
            || self.examined_bytes >= 4 * PAGE_BYTES
            || self.page.examined as usize >= cx.limits.query_records_max
            || self.soft_deadline <= cx.now.mono
    }

    /// Starts gets for the next candidates that need one.
    fn read_candidates(&mut self, cx: &mut Cx<'_>) {
        let first = self.taken;
        // Limit the read-ahead, because results are buffered until all earlier ones have arrived.
        let window = self.candidates.iter().zip(first..).take(CONCURRENT_GETS_MAX);
        for (candidate, number) in window.skip(self.next_to_read.saturating_sub(first)) {
            self.next_to_read = number + 1;
            if !candidate.needs_get {
                continue;
            }
            self.read_count += 1;
            let origin = Origin::Query { query: self.handle, number, bytes: 0 };
            let record = candidate.record.clone();
            let get = ValidRead::new(record, self.plan.rules);
            if let Err(error) = read::start(cx, origin, get, self.deadline) {
                cx.reply(origin, Response::Error(error));
            }
        }
    }

    fn on_candidate_read(
        &mut self,
        cx: &mut Cx<'_>,
        number: usize,
        response: Response,
    ) -> Result<StepOutcome, ErrorBody> {
        let at = number.checked_sub(self.taken).filter(|at| *at < self.candidates.len());
        let Some(at) = at else {
            return Ok(self.next_wakeup());
        };
        if let Response::Got(got) = response {
            if self.plan.markers.is_none() {
                cx.reserve_read_result_memory(&mut self.origin, reply_size(&got))?;
            }
            self.match_candidates(cx, at, got);
        } else if let Response::Error(error) = response {
            self.candidates[at].read_result = Some(Err(error));
        } else {
            return Err(ErrorBody::new(ErrorCode::Internal, "unexpected response type for a get"));
        }
        self.fill_page(cx)
    }

    /// Judges the candidate at `at`, and all later ones of the same record, by the values that were read.
    fn match_candidates(&mut self, cx: &Cx<'_>, at: usize, got: GetReply) {
        let Some(index) = self.plan.queried_index() else {
            self.candidates[at].read_result = Some(Ok(match_item(got)));
            return;
        };
        let record = self.candidates[at].record.clone();
        let entries = self.plan.entries_of_record(index, &record, &got);
        if self.plan.markers.is_some() {
            self.computed_entries.extend(entries.first_match.map(|entry| (entry, record)));
            // One more than a page can examine, so that it ends with a cursor.
            if self.computed_entries.len() > cx.limits.query_records_max + 1 {
                match self.plan.order {
                    ScanOrder::Ascending => self.computed_entries.pop_last(),
                    ScanOrder::Descending => self.computed_entries.pop_first(),
                };
            }
            // The holders replace the marker by the record's entries if they can.
            let is_stale = got.siblings.is_empty()
                || SKIPPED_INDEX_ENTRIES.is_enabled_at_version(cx.cluster.cluster_format_version());
            let outcome = if is_stale { RowMatchOutcome::Stale } else { RowMatchOutcome::Skip };
            self.candidates[at].read_result = Some(Ok((outcome, GetReply::default())));
            return;
        }
        let mut rows: Vec<_> =
            self.candidates.range_mut(at..).filter(|row| row.record == record).collect();
        // The values count once: for the first hit, or else for the first row.
        let is_hit = |store_key| entries.match_row(store_key) == RowMatchOutcome::Hit;
        let first_hit = rows.iter().position(|row| is_hit(&row.store_key));
        rows.swap(0, first_hit.unwrap_or(0));
        let mut got = Some(got);
        for row in rows {
            let outcome = entries.match_row(&row.store_key);
            row.read_result = Some(Ok((outcome, got.take().unwrap_or_default())));
        }
        self.move_stale_computed_entry(&record, &entries);
    }

    /// Gives an unindexed record its next matching entry, if a write has removed the term of the computed
    /// one. That entry stood for all its terms. The round ends there, so that the next one can take the new
    /// entry in order.
    fn move_stale_computed_entry(&mut self, record: &RecordKey, entries: &RecordEntries) {
        let is_stale = |row: &CandidateRow| {
            row.is_computed()
                && row.record == *record
                && entries.match_row(&row.store_key) == RowMatchOutcome::Stale
        };
        let Some(at) = self.candidates.iter().position(is_stale) else {
            return;
        };
        let stale = self.candidates[at].store_key.clone();
        let Some(next) = entries.match_after(&stale, self.plan.order) else {
            return;
        };
        self.computed_entries.insert(next, record.clone());
        let postponed = self.candidates.drain(at + 1..).filter(CandidateRow::is_computed);
        self.computed_entries.extend(postponed.map(|row| (row.store_key, row.record)));
        self.round_last_key = Some(stale);
    }

    fn report_stale_entries(&mut self, cx: &mut Cx<'_>) {
        for (node, entries) in std::mem::take(&mut self.stale_entries) {
            cx.out.send(node, TrafficClass::Bulk, Message::StaleIndexEntries { entries });
        }
    }

    /// Returns the page, with a cursor unless `last_examined` is `None`.
    fn reply_with_page(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        self.report_stale_entries(cx);
        let mut page = std::mem::take(&mut self.page);
        page.cursor = self.last_examined.as_ref().map(|key| self.plan.cursor_after(key));
        cx.out.emit_event(Event::Queried {
            examined: page.examined.into(),
            point_reads: self.read_count,
            returned: page.items.len() as u64,
        });
        cx.finish_with_response(self.origin, Response::Query(page))
    }

    /// Returns the error for a round that has too few responses.
    fn no_quorum_error(&self, cx: &Cx<'_>) -> ErrorBody {
        let bucket = &self.plan.bucket.info.name;
        if let Some(IndexInfo { name, .. }) = self.plan.queried_index()
            && self.plan.markers.is_some()
            && self.taken > CONCURRENT_GETS_MAX
            && self.deadline <= cx.now.mono
        {
            let message = format!(
                "index {name:?} of bucket {bucket:?} has no entries for {} or more values, and the \
                 query could not read them all in time",
                self.taken
            );
            return ErrorBody::new(ErrorCode::IndexBuilding, message).with_advice(
                "Raise the timeout. After an upgrade, run `quorate cluster finalize`, which \
                 completes the index. Otherwise split the arrays that have tens of thousands of terms",
            );
        }
        if !self.candidates.is_empty() {
            let message = format!(
                "the replicas of an item in bucket {bucket:?} did not respond in time, or could not \
                 be repaired. Check `quorate cluster status` for nodes that are down or full, and try \
                 again"
            );
            return ErrorBody::new(ErrorCode::Unavailable, message);
        }
        let mut errors = Vec::new();
        for node in
            self.quorum_members().into_iter().filter(|node| !self.pages.has_responded(*node))
        {
            let name = cx.cluster.member_name(node);
            errors.push(match self.rejections.get(&node) {
                Some(rejection) => format!("{name}: {rejection}"),
                None if !cx.cluster.can_reach(node) => format!("{name}: unreachable"),
                None if self.pages.was_called(node) => format!("{name}: no response"),
                None => continue,
            });
        }
        let errors = errors.join(", ");
        if let Some(IndexInfo { name, .. }) = self.plan.queried_index()
            && self.pages.pending_nodes().any(|node| self.is_building_index(node))
        {
            let mut message = format!(
                "index {name:?} of bucket {bucket:?} is not built yet ({errors}). Wait for it with \
                 `quorate index wait {bucket} {name}`"
            );
            // The build may be blocked by a gap: a range of the bucket that was lost to corruption.
            if cx.copies().has_gap_in_bucket(self.plan.bucket.id) {
                message.extend([". ", CORRUPTION_ADVICE]);
            }
            return ErrorBody::new(ErrorCode::IndexBuilding, message);
        }
        let saw_gap = self.rejections.values().any(|rejection| *rejection == PageRejection::Gap);
        let advice = if saw_gap { CORRUPTION_ADVICE } else { "Try again" };
        let message = format!(
            "too few replicas in bucket {bucket:?} responded to the query ({errors}). {advice}"
        );
        ErrorBody::new(ErrorCode::Unavailable, message)
    }

    fn try_handle_input(
        &mut self,
        cx: &mut Cx<'_>,
        input: Input,
    ) -> Result<StepOutcome, ErrorBody> {
        match input {
            Input::Reply(reply) => match self.pages.unpack_awaited_reply(cx, reply) {
                Some((from, Ok(page))) => return self.on_page(cx, from, page),
                Some((from, Err(rejection))) => self.on_rejection(cx, from, rejection)?,
                None => {}
            },
            Input::Notice(LocalWorkResult::ReadResponse(number, response)) => {
                return self.on_candidate_read(cx, number, *response);
            }
            Input::Timeout => self.on_timeout(cx)?,
            Input::ConfigChanged => {
                self.plan.check_bucket_and_index_exist(cx)?;
                // Existing candidates stay valid. If there are none, restart the round with the new owners.
                if self.candidates.is_empty() {
                    self.request_next_rows(cx)?;
                }
            }
            Input::Cancel => return Err(cancelled_error()),
            Input::Notice(_) | Input::GcEpochRaised => {}
        }
        Ok(self.next_wakeup())
    }
}

impl Operation for QueryOp {
    fn step(&mut self, cx: &mut Cx<'_>, input: Input) -> StepOutcome {
        match self.try_handle_input(cx, input) {
            Ok(flow) => flow,
            // Return the partial page. If the error persists, the next request will report it.
            Err(_) if self.last_examined.is_some() => self.reply_with_page(cx),
            Err(error) => cx.finish_with_error(self.origin, error),
        }
    }

    fn next_wakeup(&self) -> StepOutcome {
        self.pages.next_wakeup(self.effective_deadline())
    }

    fn operation_flags(&self) -> OperationFlags {
        OperationFlags::cancellable_by_origin(self.origin)
    }
}

/// Decides whether an item of a collection belongs into the page.
const fn match_item(got: GetReply) -> (RowMatchOutcome, GetReply) {
    (if got.siblings.is_empty() { RowMatchOutcome::Skip } else { RowMatchOutcome::Hit }, got)
}

/// Deletes the index entries that a query has found stale, unless this node's own records have their terms.
pub(crate) fn delete_stale_index_entries(cx: &mut Cx<'_>, entries: Vec<Bytes>) {
    // Handle only a few, to spare the replica's job queue. The next query reports the remainder again.
    for entry in entries.into_iter().take(cx.limits.replica_keys_max / 64 + 1) {
        if let Some(record) = secondary_index::record_key_of_entry(&entry) {
            cx.delete_stale_index_entry(&record, entry);
        }
    }
}

/// Hashes an item for a long poll's change detection. A strong item uses its version, because its dot can
/// change without a write. The bucket id is included because versions repeat across clusters.
fn hash_item_state(item: &QueryItem, record: &RecordKey) -> u64 {
    let dots = || key_listing_digest(&item.siblings);
    let state = xxh3_64_with_seed(&item.sort, item.version.unwrap_or_else(dots));
    xxh3_64_with_seed(&record.bucket.0.to_le_bytes(), state)
}

/// True if a page has room for more items, and its range may have more.
pub(crate) fn is_page_underfilled(request: &QueryRequest, page: &QueryReply) -> bool {
    page.cursor.is_some()
        && page.items.len() < request.limit as usize
        && page.items.iter().map(QueryItem::estimated_size).sum::<usize>() < PAGE_BYTES
}

fn reply_size(got: &GetReply) -> usize {
    let values = got.siblings.iter().map(quorate_wire::Version::value_bytes);
    let types = got.siblings.iter().filter_map(|version| version.content_type.as_ref());
    values.chain(types.map(|text| text.as_str().len())).sum()
}

#[cfg(test)]
mod tests;
