//! Clients that run paginated range queries on collections and an index, and create and drop that index.

use std::{collections::BTreeSet, rc::Rc};

use bytes::Bytes;
use quorate_runtime::message::RpcId;
use quorate_wire::{
    BucketChange, IndexInfo, QueryRange, QueryReply, QueryRequest, QuerySource, Request, Response,
    TermKind, WaitRequest, WatchedRead,
};

use crate::{
    clients::{
        index_terms,
        workload::{Call, CallOutcome, R_DEFAULT},
    },
    oracle::{
        CheckResult, Violation, index,
        query_pages::{self, SentQuery},
    },
    world::{Event, World, rng::Rng},
};

const SECOND: u64 = 1_000_000_000;
/// The mean time between two queries, in nanoseconds.
const INTERVAL: u64 = SECOND / 4;
const INDEX: &str = "by-term";

/// The state of the clients that send queries, and counts of their work.
#[derive(Debug)]
pub struct QueryClients {
    rng: Rng,
    /// The last page that a client has received.
    last_page: Option<QueryReply>,
    /// The number of pages that nodes have returned.
    pub pages: u64,
    /// The total number of items in the returned pages.
    pub items: u64,
    /// The range reads sent on behalf of queries, as (coordinator, RPC id).
    pub(crate) range_reads: BTreeSet<(usize, RpcId)>,
    /// Rows that owners have sent for queries.
    pub rows: usize,
    /// The number of keys that replicas have listed to each other during anti-entropy.
    pub leaf_keys: usize,
    /// The number of anti-entropy requests for subrange hashes.
    pub subrange_requests: u64,
}

impl QueryClients {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            rng: Rng::new(seed, 0x9e41),
            last_page: None,
            pages: 0,
            items: 0,
            range_reads: BTreeSet::new(),
            rows: 0,
            leaf_keys: 0,
            subrange_requests: 0,
        }
    }

    pub(crate) fn random_node(&mut self, count: usize) -> usize {
        self.rng.index(count)
    }

    /// Returns the counts by name, for the summary.
    pub(crate) const fn counts_by_name(&self) -> [(&'static str, u64); 3] {
        [
            ("pages", self.pages),
            ("items_in_pages", self.items),
            ("leaves_walked", self.subrange_requests),
        ]
    }
}

impl World {
    /// Begins a query, and schedules the next. Sometimes creates or drops the index.
    pub(crate) fn step_queries(&mut self) {
        let data = self.options.data.clone();
        if !self.faults_on || data.collections == 0 && !data.indexed {
            return;
        }
        let has_index = self.index_id().is_some();
        if data.indexed && self.queries.rng.chance(if has_index { 10_000 } else { 150_000 }) {
            let index = IndexInfo {
                name: INDEX.to_owned(),
                pointer: "/terms".to_owned(),
                kind: data.term_kind,
                ..IndexInfo::default()
            };
            let change = if has_index {
                BucketChange::DropIndex(index.name)
            } else {
                BucketChange::CreateIndex(index)
            };
            self.send_admin(change.for_bucket(self.options.bucket()).with_timeout(2_000));
        }
        let of_index = data.collections == 0 || has_index && self.queries.rng.chance(500_000);
        let mut request = self.random_query(of_index);
        request.r = *self.queries.rng.pick(&[None, None, None, Some(1), Some(3)]);
        self.send_query(request, None);
        let pause = 1 + self.queries.rng.exponential(INTERVAL);
        self.queue.push(self.now + pause, Event::Query);
    }

    fn random_query(&mut self, of_index: bool) -> QueryRequest {
        let timeout_ms = self.client_timeout_ms().min(1_000);
        let rng = &mut self.queries.rng;
        let workload = &self.workload;
        let keys = self.options.workload.keys;
        let name = |rng: &mut Rng| {
            workload.name(u32::try_from(rng.index(keys)).expect("a run has few keys"))
        };
        let kind = self.options.data.term_kind;
        let bounds = if of_index {
            let all = index_terms::all(kind);
            let mut ranks = [(); 2].map(|()| rng.index(all.len()));
            ranks.sort_unstable();
            ranks.map(|rank| Bytes::from(all[rank]))
        } else {
            let mut sorts = [(); 2].map(|()| name(rng).sort);
            sorts.sort();
            sorts
        };
        let [low, high] = bounds.map(Some);
        let range = match rng.below(7) {
            0 => QueryRange { eq: high, ..QueryRange::default() },
            1 if !of_index || kind == TermKind::Text => QueryRange {
                prefix: high.map(|high| high.slice(..high.len().min(1 + rng.index(2)))),
                ..QueryRange::default()
            },
            2 => QueryRange { from: low, to: high, ..QueryRange::default() },
            3 => QueryRange { to: high, ..QueryRange::default() },
            4 => QueryRange { skipped: of_index, ..QueryRange::default() },
            _ => QueryRange::default(),
        };
        QueryRequest {
            bucket: self.options.bucket().to_owned(),
            source: if of_index {
                QuerySource::Index(INDEX.to_owned())
            } else {
                QuerySource::Items(name(rng).key)
            },
            range,
            reverse: rng.chance(500_000),
            cursor: Bytes::new(),
            limit: *rng.pick(&[1, 3, 10, 40]),
            r: None,
            timeout_ms,
        }
    }

    /// Requests a page. If `seen` is given, long-polls until the page differs from it.
    fn send_query(&mut self, request: QueryRequest, seen: Option<&QueryReply>) {
        let keys = (0..).take(self.options.workload.keys);
        let r = request.r.unwrap_or(R_DEFAULT);
        let reads = keys.map(|key| self.read_oracle.begin_read(key, r, self.now)).collect();
        let call = Call::Query(Rc::new(SentQuery {
            request: request.clone(),
            reads,
            known_page: seen.cloned(),
        }));
        let target = self.queries.rng.index(self.processes.len());
        let budget = u64::from(request.timeout_ms) * 1_000_000;
        let request = match seen {
            None => Request::Query(request),
            Some(page) => Request::Wait(Box::new(WaitRequest {
                wait_ms: 100,
                timeout_ms: request.timeout_ms,
                watched: WatchedRead::Items { query: request, unless: page.digest },
            })),
        };
        let attempt = self.workload.attempt(0, target, budget, call, request);
        self.send_request(attempt);
    }

    /// After receiving a page, randomly requests the next one, long-polls for a change, or stops.
    pub(crate) fn on_query_outcome(&mut self, query: &SentQuery, outcome: &CallOutcome) {
        let CallOutcome::Response(response, _) = outcome else {
            return;
        };
        let Response::Query(page) = &**response else {
            return;
        };
        self.queries.last_page = Some(page.clone());
        let may_wait = self.faults_on && matches!(query.request.source, QuerySource::Items(_));
        if may_wait && self.queries.rng.chance(250_000) {
            self.send_query(query.request.clone(), Some(page));
        } else if let Some(cursor) =
            page.cursor.clone().filter(|_| self.faults_on && self.queries.rng.chance(700_000))
        {
            self.send_query(QueryRequest { cursor, ..query.request.clone() }, None);
        }
    }

    /// Reads a whole collection and the whole index after all faults have ended. The queries must succeed,
    /// and remove all stale entries.
    pub(crate) fn query_everything(&mut self) -> CheckResult {
        if self.options.data.collections > 0 {
            self.query_all(false, QueryRange::default())?;
        }
        let mut fewest = usize::MAX;
        let mut idle = 0;
        while self.options.data.indexed && self.violation.is_none() {
            if self.index_id().is_some() {
                for skipped in [false, true] {
                    self.query_all(true, QueryRange { skipped, ..QueryRange::default() })?;
                }
            }
            self.run_until(self.now + SECOND / 2);
            let mut surplus = self.surplus_entries();
            // Queries only remove stale entries in their own site.
            surplus.retain(|(node, _)| self.serves_queries(*node));
            idle = if surplus.len() < fewest { 0 } else { idle + 1 };
            fewest = surplus.len();
            match (fewest, idle) {
                (0, _) => break,
                (_, 8..) => return Err(index::stale_entries_remain(&surplus, self.now)),
                _ => {}
            }
        }
        (0..self.processes.len()).for_each(|node| self.check_index_entries(node));
        Ok(())
    }

    fn query_all(&mut self, of_index: bool, range: QueryRange) -> Result<(), Violation> {
        let r = Some(self.options.replicas);
        let mut request = QueryRequest { range, limit: 50, r, ..self.random_query(of_index) };
        let mut failures = 0;
        while self.violation.is_none() {
            self.queries.last_page = None;
            self.send_query(request.clone(), None);
            let limit = self.now + 2 * SECOND;
            while self.queries.last_page.is_none() && self.now < limit && self.violation.is_none() {
                self.run_until(self.now + SECOND / 200);
            }
            match self.queries.last_page.take().map(|page| page.cursor) {
                Some(Some(cursor)) => (request.cursor, failures) = (cursor, 0),
                Some(None) => break,
                None if failures == 20 => {
                    return Err(query_pages::query_never_finished(&request, self.now));
                }
                None => failures += 1,
            }
        }
        Ok(())
    }
}
