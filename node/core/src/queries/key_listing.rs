//! Lists the keys of a bucket in token order, one page at a time.
//!
//! Each round asks the owners of some neighbouring partitions. The records of each key are merged as in a
//! read, so a key is listed if a read with that quorum would find it.
//!
//! A page ends at its limit on keys, bytes or time, or after many deleted and expired keys. It may be empty.
//!
//! A corrupt copy does not count towards the quorum. A key with too few intact copies is listed without a
//! digest: only a read can tell whether it exists, and a backup must not miss it.
//!
//! A node ends its page before a gap, and rejects a request that begins in one. Each token thus needs only a
//! quorum of the replicas that are intact at that token.
//!
//! A listing *with values* contacts only a quorum: one owner for records, the others for digests. It merges
//! nothing. A key has values only if its copies agree; the client gets the other keys, which repairs them.

mod swept;

use std::collections::BTreeSet;

use bytes::Bytes;
use litemap::LiteMap;
use quorate_dynamo::interface::{
    client_version::to_client_version,
    validate::{check_bucket_not_dropped, invalid_argument_error},
};
use quorate_gossip::Instant;
use quorate_model::{
    cursor::{decode_listing_cursor, encode_listing_cursor},
    key::store_key_successor,
    quorum::{Nodes, Quorum, Threshold},
    storage::{
        RecordKey, format,
        lost_range::CORRUPTION_ADVICE,
        scan::{ScanOrder, StoreRange},
    },
    versions::{VersionSet, key_listing_digest},
};
use quorate_ring::{MemberId, Partition, Token};
use quorate_runtime::{
    cluster::buckets::{Bucket, check_quorum_in_range},
    context::{Cx, Origin},
    message::range_read::{PAGE_BYTES, PageRejection, RangePage, RangeReadPurpose, ReadRange},
    operation_table::{Input, Operation, OperationFlags, StepOutcome, cancelled_error},
    replica::OpHandle,
    resend_timer::ResendTimer,
    scatter_gather::ScatterGather,
};
use quorate_wire::{
    Cause, ErrorBody, ErrorCode, KeyItem, KeysReply, KeysRequest, QueryItem, Response,
};

use super::{
    merge_pages::{MergedPages, RowCopies, result_if_copies_agree},
    sweep::{Sweep, needs_sweep},
};
use crate::{queries::KEYS_PER_PAGE_MAX, strong};

type ListingSweep = Sweep<ReadRange, ReadRange>;

/// The maximum number of nodes contacted per round. A small cluster lists a page in one round.
const NODES_PER_ROUND_MAX: usize = 8;

/// One page of a listing, coordinated by this node.
#[derive(Debug)]
pub(crate) struct ListingOp {
    origin: Origin,
    request: KeysRequest,
    bucket: Bucket,
    /// The last key processed. An empty key denotes the position before all records of its token.
    position: RecordKey,
    /// The last token of this round's partitions.
    round_last_token: u64,
    /// The distinct read quorums of this round's partitions.
    quorums: BTreeSet<Quorum>,
    pages: ScatterGather<ReadRange, RangePage>,
    /// True if the request has a coverage that needs a sweep. That takes the place of `pages`.
    is_swept: bool,
    sweep: Option<Box<ListingSweep>>,
    /// True once this round has asked all owners. Any quorum of them then ends it.
    has_called_all: bool,
    /// The nodes that have a gap at `position`, and if there are any, also the nodes that have timed out.
    unusable_nodes: BTreeSet<MemberId>,
    items: Vec<KeyItem>,
    /// The bytes of the items in `items`.
    item_bytes: usize,
    /// How many deleted and expired keys the page has skipped.
    dead_keys: usize,
    /// After this instant, the page is returned even if it is not full.
    soft_deadline: Instant,
    deadline: Instant,
}

impl ListingOp {
    /// Starts a page. Fails if the request is invalid.
    pub(crate) fn start(
        cx: &mut Cx<'_>,
        handle: OpHandle,
        origin: Origin,
        request: KeysRequest,
    ) -> Result<Self, ErrorBody> {
        let bucket = cx.cluster.catalogue.find(&request.bucket)?;
        check_quorum_in_range("r", request.r.unwrap_or(bucket.info.r), 1, bucket.info.n)?;
        if !(1..=KEYS_PER_PAGE_MAX).contains(&request.limit) {
            return Err(invalid_argument_error(format!(
                "limit must be 1 to {KEYS_PER_PAGE_MAX}, not {}",
                request.limit
            )));
        }
        let deadline = cx.cluster.request_deadline(request.timeout_ms);
        let coverage = request.coverage.filter(|coverage| needs_sweep(*coverage, &bucket));
        let sweep =
            coverage.map(|coverage| Sweep::new(cx, handle, coverage, bucket.clone(), deadline));
        let sweep = sweep.transpose()?;
        let mut op = Self {
            origin,
            position: decode_listing_cursor(cx.cluster.ring.seed(), bucket.id, &request.cursor)?,
            request,
            bucket,
            round_last_token: 0,
            quorums: BTreeSet::new(),
            pages: ScatterGather::new(handle),
            is_swept: sweep.is_some(),
            sweep: None,
            has_called_all: false,
            unusable_nodes: BTreeSet::new(),
            items: Vec::new(),
            item_bytes: 0,
            dead_keys: 0,
            soft_deadline: cx.now.mono + deadline.since(cx.now.mono) / 4 * 3,
            deadline,
        };
        if let Some(mut sweep) = sweep {
            op.begin_sweep(cx, &mut sweep);
            op.sweep = Some(Box::new(sweep));
        } else {
            op.request_next_partitions(cx);
        }
        Ok(op)
    }

    fn partition_read_quorum(&self, cx: &Cx<'_>, partition: Partition) -> Quorum {
        if self.is_swept {
            // These are the owners in all sites. The sweep decides how many of them are enough.
            let (any, placement) = (Threshold::from_counts(1, 0), self.bucket.info.placement());
            return Quorum::new(any, &cx.cluster.ring, partition, placement);
        }
        let threshold = Threshold::for_read(&self.bucket.info, self.request.r, Some(0));
        cx.cluster.partition_quorum(&self.bucket.info, partition, threshold)
    }

    /// Returns the quorums and the last token of the next partitions, as many as fit within
    /// `NODES_PER_ROUND_MAX` distinct owners.
    fn plan_round(&self, cx: &Cx<'_>) -> (BTreeSet<Quorum>, u64) {
        let partitions = cx.cluster.ring.partitions();
        let first = partitions.partition_of_token(Token::new(self.position.token));
        let mut owners = BTreeSet::new();
        let mut quorums = BTreeSet::new();
        let mut last_token = 0;
        let sites = if self.is_swept { self.bucket.info.site_count() } else { 1 };
        for partition in (first.0..partitions.count()).map(Partition) {
            let quorum = self.partition_read_quorum(cx, partition);
            let new = quorum.missing_voters(|node| owners.contains(&node)).count();
            // A node with a gap at this position may serve a later partition in a round of its own.
            let is_blocked = self.unusable_nodes.iter().any(|node| quorum.has_voter(*node))
                && (self.is_swept
                    || !quorum.is_met(|node| {
                        cx.cluster.can_reach(node) && !self.unusable_nodes.contains(&node)
                    }));
            if partition != first
                && (owners.len() + new > sites * NODES_PER_ROUND_MAX || is_blocked)
            {
                break;
            }
            owners.extend(quorum.voters());
            quorums.insert(quorum);
            last_token = self.last_token_to_list().min(*partitions.token_range(partition).end());
            if last_token == self.last_token_to_list() {
                break;
            }
        }
        (quorums, last_token)
    }

    /// Begins the round again with fewer partitions, if it waits for a node that has a gap at its start.
    fn shorten_round_if_blocked(&mut self, cx: &mut Cx<'_>) {
        if !self.unusable_nodes.is_empty() && self.plan_round(cx).1 < self.round_last_token {
            self.request_next_partitions(cx);
        }
    }

    /// Begins a round.
    fn request_next_partitions(&mut self, cx: &mut Cx<'_>) {
        (self.quorums, self.round_last_token) = self.plan_round(cx);
        self.pages.begin_next_round();
        self.has_called_all = false;
        let pause = cx.limits.replica_timeout_max;
        if self.request.values {
            self.request_rows_from_quorums(cx);
            self.pages.start_resend_timer(cx, ResendTimer::new(pause / 4).with_max_pause(pause));
        } else {
            self.call_remaining_owners(cx);
            self.pages.start_resend_timer(cx, ResendTimer::fixed_interval(pause));
        }
    }

    fn last_token_to_list(&self) -> u64 {
        self.request.last_token.unwrap_or(u64::MAX)
    }

    /// Returns this round's request. In a listing with values, only a node with `is_source` sends them.
    fn rows_request(&self, is_source: bool) -> ReadRange {
        let bucket = self.bucket.id;
        let prefix = self.request.prefix.clone();
        let kind = if self.request.values {
            RangeReadPurpose::Records { bucket, prefix, values: is_source }
        } else {
            RangeReadPurpose::Keys { bucket, prefix }
        };
        let keys = StoreRange::up_to_token_inclusive(
            store_key_successor(&self.position.store_key()),
            self.round_last_token,
        );
        // Request extra rows for the deleted keys seen so far, because more are likely to follow.
        ReadRange::new(kind, keys, self.request.limit as usize + self.dead_keys)
    }

    /// Asks just enough owners for each quorum, one of them as the source of its values.
    fn request_rows_from_quorums(&mut self, cx: &mut Cx<'_>) {
        let mut targets = BTreeSet::new();
        let mut sources = BTreeSet::new();
        for quorum in &self.quorums {
            let mut owners = cx.reachable_by_latency(&quorum.voters().collect::<Nodes>());
            owners.sort_by_key(|node| (!sources.contains(node), !targets.contains(node)));
            sources.extend(owners.first().copied());
            targets.extend(quorum.shortest_prefix_with_quorum(owners));
        }
        for node in targets {
            let request = self.rows_request(sources.contains(&node));
            self.pages.call(cx, node, request);
        }
    }

    /// Sends the request to the remaining owners, including values in case the first source has failed.
    fn call_remaining_owners(&mut self, cx: &mut Cx<'_>) {
        let owners = self.quorums.iter().flat_map(Quorum::voters);
        let owners: BTreeSet<MemberId> =
            owners.filter(|node| !self.pages.was_called(*node)).collect();
        let request = self.rows_request(true);
        self.pages.call_all(cx, owners, &request);
        self.has_called_all = true;
    }

    fn is_round_over(&self) -> bool {
        (self.has_called_all || self.pages.is_complete())
            && self.quorums.iter().all(|quorum| self.pages.meets_quorum(quorum))
    }

    /// Adds the keys of this round to the page. Then ends the page, or begins the next round.
    fn add_round_keys_to_page(
        &mut self,
        cx: &mut Cx<'_>,
        pages: &LiteMap<MemberId, RangePage>,
        hints: &LiteMap<MemberId, RangePage>,
    ) -> StepOutcome {
        let hinted = hints.values().flat_map(|page| &page.rows);
        let hinted: BTreeSet<&Bytes> = hinted.map(|row| &row.key).collect();
        self.unusable_nodes.clear();
        let merged = MergedPages::from_pages(
            pages.iter().chain(hints.iter()).map(|(node, page)| (*node, page)),
            ScanOrder::Ascending,
        );
        for (store_key, copies) in merged.copies_by_key() {
            let Some(key) = RecordKey::parse_store_key(store_key) else {
                continue;
            };
            if hinted.contains(store_key) {
                let (name, sort) = key.key_and_sort_key();
                if name.starts_with(&self.request.prefix) {
                    self.add_item(KeyItem { key: name, sort, digest: Some(0), values: None });
                }
                self.position = key;
            } else if self.request.values {
                self.list_key_with_values(cx, key, copies, pages);
            } else {
                self.list_key_if_live(cx, key, copies, pages);
            }
            if self.items.len() >= self.request.limit as usize
                || self.item_bytes >= PAGE_BYTES
                || self.dead_keys >= cx.limits.query_records_max
            {
                return self.reply_with_page(cx, Some(self.next_page_cursor(cx)));
            }
        }
        self.position = match merged.last_key.as_ref().map(RecordKey::parse_store_key) {
            Some(Some(stop)) => stop,
            Some(None) => {
                let message =
                    "a replica sent a corrupt page; resume the listing from the last cursor";
                return cx.finish_with_error(
                    self.origin,
                    ErrorBody::new(ErrorCode::Unavailable, message),
                );
            }
            None if self.round_last_token == self.last_token_to_list() => {
                return self.reply_with_page(cx, None);
            }
            None => RecordKey::new(self.round_last_token + 1, self.bucket.id, Bytes::new()),
        };
        // End the page if values were fetched, since they count against the memory limit until the reply.
        let holds_records = self.request.values && pages.values().any(|page| !page.rows.is_empty());
        // Without the deadline, a bucket with few keys in many partitions could time out on every attempt.
        if holds_records || self.is_swept || self.soft_deadline <= cx.now.mono {
            return self.reply_with_page(cx, Some(self.next_page_cursor(cx)));
        }
        cx.shrink_read_result_memory(&mut self.origin, self.item_bytes);
        self.request_next_partitions(cx);
        self.next_wakeup()
    }

    /// Advances past a key, and lists it unless it certainly has no value.
    fn list_key_if_live(
        &mut self,
        cx: &Cx<'_>,
        key: RecordKey,
        copies: &RowCopies<'_>,
        pages: &LiteMap<MemberId, RangePage>,
    ) {
        let quorum = self.partition_read_quorum(
            cx,
            cx.cluster.ring.partitions().partition_of_token(Token::new(key.token)),
        );
        let mut merged = VersionSet::default();
        let mut corrupt = Nodes::new();
        // Ignore copies on non-owners, which are left over from an earlier ring.
        for (node, row) in copies.iter().filter(|(node, _)| quorum.has_voter(*node)) {
            match format::decode(&key, &row.record) {
                Ok(record) => {
                    merged.merge(&record.version_set);
                    corrupt.extend(record.suspect.then_some(*node));
                }
                Err(_) => corrupt.push(*node),
            }
        }
        let is_intact = |node| pages.contains_key(&node) && !corrupt.contains(&node);
        let now_ms = cx.now_for_expiry_check(&merged);
        let may_be_newer = self.is_swept && !corrupt.is_empty();
        let is_sure = quorum.is_met(is_intact) && now_ms.is_some() && !may_be_newer;
        let state = merged.state_visible_at(now_ms.unwrap_or(0));
        let mut live = state.visible_values(now_ms.unwrap_or(0)).peekable();
        if live.peek().is_some() || !is_sure {
            let (key, sort) = key.key_and_sort_key();
            let digest = is_sure.then(|| {
                key_listing_digest(live.map(|(dot, value)| to_client_version(dot, value, false)))
            });
            self.add_item(KeyItem { key, sort, digest, values: None });
        } else {
            self.dead_keys += 1;
        }
        self.position = key;
    }

    /// Advances past a key, and lists it unless its owners agree that it has no value.
    fn list_key_with_values(
        &mut self,
        cx: &Cx<'_>,
        record: RecordKey,
        copies: &RowCopies<'_>,
        pages: &LiteMap<MemberId, RangePage>,
    ) {
        let quorum = self.partition_read_quorum(
            cx,
            cx.cluster.ring.partitions().partition_of_token(Token::new(record.token)),
        );
        // Ignore copies on non-owners, which are left over from an earlier ring.
        let copies = copies.iter().filter(|(node, _)| quorum.has_voter(*node));
        let copies: Vec<_> = copies.copied().collect();
        let has_copy = |node| copies.iter().any(|(holder, _)| *holder == node);
        let is_everywhere = !quorum.missing_voters(has_copy).any(|node| pages.contains_key(&node));
        let is_strong = self.bucket.mode_rules().uses_consensus();
        let is_decided = !is_strong || strong::paxos_quorum(cx, &record).is_met(has_copy);
        let got = (is_everywhere && is_decided)
            .then(|| result_if_copies_agree(cx, &self.bucket, &record, &copies))
            .flatten()
            // Omit a document whose conflicts were truncated, so that a backup fetches it whole with a get.
            .filter(|got| got.siblings.iter().all(|version| version.omitted_conflicts == 0));
        let (key, sort) = record.key_and_sort_key();
        self.position = record;
        if copies.is_empty() || got.as_ref().is_some_and(|got| got.siblings.is_empty()) {
            self.dead_keys += 1;
            return;
        }
        let is_corrupt =
            |node| copies.iter().any(|(holder, row)| *holder == node && row.is_suspect);
        let digest = match &got {
            Some(got) => Some(key_listing_digest(&got.siblings)),
            None => {
                quorum.is_met(|node| pages.contains_key(&node) && !is_corrupt(node)).then_some(0)
            }
        };
        let found = got.map(|got| QueryItem {
            siblings: got.siblings,
            context: got.context.unwrap_or_default(),
            version: got.version,
            ..QueryItem::default()
        });
        self.add_item(KeyItem { key, sort, digest, values: found });
    }

    fn add_item(&mut self, item: KeyItem) {
        self.item_bytes += item.estimated_size();
        self.items.push(item);
    }

    fn next_page_cursor(&self, cx: &Cx<'_>) -> Bytes {
        encode_listing_cursor(cx.cluster.ring.seed(), &self.position)
    }

    fn reply_with_page(&mut self, cx: &mut Cx<'_>, cursor: Option<Bytes>) -> StepOutcome {
        let items = std::mem::take(&mut self.items);
        let share = self.request.background.then(|| cx.governor.grant_time_share_to_peer_job());
        cx.finish_with_response(
            self.origin,
            Response::Keys(KeysReply { items, cursor, background_share: share }),
        )
    }

    fn can_still_reach_quorum(&self, cx: &Cx<'_>) -> bool {
        let may_respond = |node| self.pages.has_responded(node) || cx.cluster.can_reach(node);
        cx.now.mono < self.deadline && self.quorums.iter().all(|quorum| quorum.is_met(may_respond))
    }

    fn no_quorum_error(&self, cx: &Cx<'_>) -> ErrorBody {
        let has_responded = |node| self.pages.has_responded(node);
        let unresponsive =
            self.quorums.iter().flat_map(|quorum| quorum.missing_voters(has_responded));
        let unresponsive: BTreeSet<MemberId> = unresponsive.collect();
        let mut message = format!(
            "too few replicas of bucket {:?} responded in time, r={} needed (no usable response \
             from {})",
            self.bucket.info.name,
            self.request.r.unwrap_or(self.bucket.info.r),
            cx.cluster.node_names(unresponsive).join(", "),
        );
        if !self.unusable_nodes.is_empty() {
            message.extend([". ", CORRUPTION_ADVICE]);
        }
        let cause = self.request.coverage.map(|_| Cause::ReadQuorum);
        ErrorBody { cause, ..ErrorBody::new(ErrorCode::Unavailable, message) }
    }
}

impl Operation for ListingOp {
    fn step(&mut self, cx: &mut Cx<'_>, input: Input) -> StepOutcome {
        if let Some(mut sweep) = self.sweep.take() {
            let outcome = self.step_sweep(cx, &mut sweep, input);
            self.sweep = Some(sweep);
            return outcome.unwrap_or_else(|error| cx.finish_with_error(self.origin, error));
        }
        match input {
            Input::Reply(reply) => match self.pages.unpack_awaited_reply(cx, reply) {
                Some((node, Ok(page))) => {
                    if let Err(error) =
                        cx.reserve_read_result_memory(&mut self.origin, page.size_bytes())
                    {
                        return cx.finish_with_error(self.origin, error);
                    }
                    self.pages.record_response(node, page);
                }
                // A rejection is treated as no response, so the request is resent later.
                Some((node, Err(rejection))) => {
                    self.unusable_nodes.extend((rejection == PageRejection::Gap).then_some(node));
                    self.call_remaining_owners(cx);
                    self.shorten_round_if_blocked(cx);
                }
                None => {}
            },
            Input::Timeout => {
                if !self.unusable_nodes.is_empty() {
                    self.unusable_nodes.extend(self.pages.pending_nodes());
                }
                self.shorten_round_if_blocked(cx);
                if !self.can_still_reach_quorum(cx) {
                    return cx.finish_with_error(self.origin, self.no_quorum_error(cx));
                }
                if self.pages.back_off_if_due(cx) {
                    self.pages.resend(cx);
                    self.call_remaining_owners(cx);
                }
            }
            Input::ConfigChanged => match check_bucket_not_dropped(cx, self.bucket.id) {
                Ok(()) => self.request_next_partitions(cx),
                Err(error) => return cx.finish_with_error(self.origin, error),
            },
            Input::Cancel => return cx.finish_with_error(self.origin, cancelled_error()),
            Input::Notice(_) | Input::GcEpochRaised => {}
        }
        if self.is_round_over() {
            let pages = self.pages.take_responses();
            return self.add_round_keys_to_page(cx, &pages, &LiteMap::new());
        }
        self.next_wakeup()
    }

    fn next_wakeup(&self) -> StepOutcome {
        let of_sweep = self.sweep.as_ref().map(|sweep| sweep.next_wakeup());
        of_sweep.unwrap_or_else(|| self.pages.next_wakeup(self.deadline))
    }

    fn operation_flags(&self) -> OperationFlags {
        OperationFlags::cancellable_by_origin(self.origin)
    }
}

#[cfg(test)]
mod tests;
