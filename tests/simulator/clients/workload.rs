//! The main workload: generates client requests, and handles their responses.
//!
//! Each client saves the contexts of its latest responses and uses them in later writes, however old they
//! are. After a timeout or an unknown outcome, it may resend the operation to any node. It may also do so
//! after a response, because networks duplicate requests. Some clients misbehave: they send corrupt or forged
//! contexts, send the context of another key, or reuse an operation id.

mod counts;
mod key_names;
mod write_batches;

use std::{collections::BTreeMap, rc::Rc, time::Duration};

use bytes::Bytes;
use quorate_wire::{
    Condition, ErrorCode, GetRequest, Name, Request, Response, Version, WriteRequest, record_name,
};

pub use self::counts::WorkloadCounts;
use self::key_names::{item_name, shared_leaves_first};
use crate::{
    clients::{
        feeds::FeedPoll,
        history::{History, IdReuse, Op, OpIndex, OpStatus, ReadContext, index_of},
        op_ids_and_node_affinity::ClientBehaviour,
        strong::StrongOpId,
    },
    options::{Options, WorkloadOptions},
    oracle::{
        query_pages::SentQuery,
        read_consistency::{PendingRead, ReadOracle},
    },
    world::rng::{Rng, nanos},
};

pub(crate) const R_DEFAULT: u8 = 2;
const W_DEFAULT: u8 = 2;
const ATTEMPTS_MAX: u32 = 4;
/// The largest value that the bucket allows.
const VALUE_BYTES_MAX: usize = 1 << 20;

/// The client operation for which a request is sent. Oracles use it to check the response.
#[derive(Clone, Debug)]
pub enum Call {
    /// A get.
    Read(PendingRead),
    /// A listing of keys. For each key, it carries the writes that a quorum read had to see when the listing
    /// began.
    List(Rc<[PendingRead]>),
    /// A page of a collection or of an index.
    Query(Rc<SentQuery>),
    /// An operation on a counter or a set, with its number.
    Counter(usize),
    /// An operation on documents, with its number.
    Document(usize),
    /// A page of a feed.
    Feed(Rc<FeedPoll>),
    /// A put or delete.
    Write(OpIndex),
    /// A different put that reuses the id of this acknowledged operation.
    ReuseId(OpIndex),
    /// A request of the simulated operator, such as a ring change.
    Admin,
    /// A bucket change, with its unique id.
    BucketChange(u32),
    /// A request of the fencing-token clients, with its number.
    FencingToken(usize),
    /// A request to the bulk-loaded bucket, with the target node's epoch and the newest epoch at send time.
    BulkLoad(u64, u64),
    /// An operation on a strong key: its client, and its number.
    Strong(usize, u32),
    /// A request that a node sends for its queued Redis commands. The fields are the index of the strong key,
    /// and how often the node's process has been started.
    RedisQueue(usize, u32),
}

/// One request of one client to one node.
#[derive(Clone, Debug)]
pub struct Attempt {
    /// A number that identifies this request; unique within the run.
    pub serial: u64,
    /// The index of the client that sends the request.
    pub client: usize,
    /// The index of the node that receives the request.
    pub target: usize,
    /// The timeout of the request, in nanoseconds.
    pub timeout: u64,
    /// The client operation for which the request is sent. Oracles use it to check the response.
    pub call: Call,
    /// The request that the client sends.
    pub request: Request,
}

/// The result of a request as its client observes it.
#[derive(Clone, Debug)]
pub enum CallOutcome {
    /// The node responded. For a read or an acknowledged write, the second field has the operations that
    /// the returned context covers.
    Response(Box<Response>, Option<ReadContext>),
    /// The node could not be reached, so it certainly did not receive the request.
    ConnectionRefused,
    /// The client timed out without a response.
    Timeout,
}

impl CallOutcome {
    /// Returns the node's response, if there was one.
    #[must_use]
    pub fn response(&self) -> Option<&Response> {
        match self {
            Self::Response(response, _) => Some(response),
            Self::ConnectionRefused | Self::Timeout => None,
        }
    }
}

/// The state of all simulated clients of ordinary (not strong) keys.
#[derive(Debug)]
pub struct Workload {
    options: WorkloadOptions,
    nodes: usize,
    replicas: u8,
    bucket: &'static str,
    sloppy: bool,
    is_sorted: bool,
    /// True if the cluster supports all requests from the start.
    is_finalized: bool,
    keys: Vec<Bytes>,
    contexts: Vec<BTreeMap<u32, ReadContext>>,
    waiting: BTreeMap<u64, Attempt>,
    serial: u64,
    rng: Rng,
    /// If set, all operations use this key.
    pinned_key: Option<u32>,
    /// In a focused run, the time after which other keys become hot, in nanoseconds.
    hot_period: Option<u64>,
    /// The random stream that chooses the quorum settings (`sloppy`, `pr`, `pw`) of each request.
    quorum_rng: Rng,
    /// Random choices of which reads carry a context, and which requests are cancelled.
    session_rng: Rng,
    callers: ClientBehaviour,
    /// The offset of cluster time, which clients obtain from nodes, from true time.
    pub time_offset_ms: i64,
    /// Counts of what clients did, for the summary of a run.
    pub counts: WorkloadCounts,
}

impl Workload {
    /// Makes all further operations use this key; `None` allows all keys again.
    pub const fn pin_key(&mut self, key: Option<u32>) {
        self.pinned_key = key;
    }

    /// Returns the simulated clients for a run with these options.
    #[must_use]
    pub fn new(options: &Options) -> Self {
        let work = options.workload.clone();
        let mut names: Vec<_> =
            (0..4_000).map(|key| Bytes::from(format!("key-{key:04}"))).collect();
        if work.shared_merkle_leaves {
            shared_leaves_first(&mut names, options.bucket());
        }
        names.truncate(work.keys);
        let collections = options.data.collections;
        if collections > 0 {
            names = (0..work.keys).map(|number| item_name(number, collections)).collect();
        }
        Self {
            pinned_key: None,
            hot_period: options.focus.as_ref().map(|focus| focus.time_scale),
            contexts: vec![BTreeMap::new(); work.clients],
            nodes: options.process_count(),
            replicas: options.replicas,
            bucket: options.bucket(),
            sloppy: options.sloppy,
            is_sorted: collections > 0,
            is_finalized: !options.upgrades,
            options: work,
            keys: names,
            waiting: BTreeMap::new(),
            serial: 0,
            rng: Rng::new(options.seed, 0x3042),
            quorum_rng: Rng::new(options.seed, 0x3048),
            session_rng: Rng::new(options.seed, 0x3053),
            callers: ClientBehaviour::new(options, 0x3054),
            time_offset_ms: options.wall_shift_ms,
            counts: WorkloadCounts::default(),
        }
    }

    /// Returns all keys. In a sorted bucket, each is the encoded pair of key and sort key.
    #[must_use]
    pub fn keys(&self) -> &[Bytes] {
        &self.keys
    }

    /// Returns a random pause before the next client operation, in nanoseconds.
    pub fn next_delay(&mut self) -> u64 {
        if self.hot_period.is_some() {
            self.rng.bursty_delay(self.options.interval)
        } else {
            self.rng.exponential(self.options.interval)
        }
    }

    /// Returns the number of requests for which a client still awaits a response.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Returns the operation to which a pending attempt belongs.
    pub(crate) fn call(&self, serial: u64) -> Option<Call> {
        Some(self.waiting.get(&serial)?.call.clone())
    }

    /// Returns the operation on a strong key to which a pending attempt belongs, if any.
    pub(crate) fn strong_op(&self, serial: u64) -> Option<StrongOpId> {
        if let Call::Strong(client, op) = self.waiting.get(&serial)?.call {
            Some(StrongOpId { client, op })
        } else {
            None
        }
    }

    /// Disables client misbehaviour, for the recovery phase at the end of a run.
    pub fn stop_misbehaving(&mut self) {
        self.options.short_timeouts = 0;
        self.options.hedged_writes = 0;
        self.options.reused_ids = 0;
        self.options.forged_contexts = 0;
        self.options.huge_values = 0;
        self.options.cancelled = 0;
    }

    /// Sets the timeout of all further requests.
    pub const fn set_timeout(&mut self, timeout: Duration) {
        self.options.timeout = timeout;
    }

    /// Returns how long a client waits for a response, in nanoseconds.
    #[must_use]
    pub fn client_timeout(&self) -> u64 {
        self.options.client_timeout()
    }

    /// Returns the next operation of some client.
    pub fn next_op(
        &mut self,
        now: u64,
        history: &mut History,
        read_oracle: &ReadOracle,
    ) -> Attempt {
        self.counts.operations += 1;
        let client = self.rng.index(self.options.clients);
        let key = self.pick_key(now);
        let key = self.pinned_key.unwrap_or(key);
        if self.rng.chance(self.options.gets) {
            let r = if self.rng.chance(self.options.custom_quorum) {
                Some(self.random_quorum(1))
            } else {
                None
            };
            let read = read_oracle.begin_read(key, r.unwrap_or(R_DEFAULT), now);
            let pr = self.random_primaries(read.r);
            let mut attempt = self.get(client, read, r);
            if let Request::Get(get) = &mut attempt.request {
                get.pr = pr;
            }
            let attempt = self.use_sticky_node(attempt);
            return self.maybe_add_session(attempt);
        }
        let op = self.random_write(now, client, key, read_oracle);
        let op = history.push(op);
        let attempt = self.write(client, op, history);
        self.use_sticky_node(attempt)
    }

    fn use_sticky_node(&mut self, attempt: Attempt) -> Attempt {
        let target = self.callers.choose_node(attempt.client, attempt.target);
        self.retarget(attempt, target)
    }

    /// Sometimes adds session contexts to a get: the client's own latest context for the key, and that of
    /// another client.
    fn maybe_add_session(&mut self, attempt: Attempt) -> Attempt {
        let Call::Read(read) = &attempt.call else {
            return attempt;
        };
        if self.options.sessions == 0 || !self.session_rng.chance(self.options.sessions) {
            return attempt;
        }
        let clients = [attempt.client, self.session_rng.index(2 * self.contexts.len())];
        let contexts = clients.map(|client| self.contexts.get(client)?.get(&read.key).cloned());
        contexts.iter().flatten().fold(attempt, |attempt, seen| self.with_context(attempt, seen))
    }

    /// Adds a context to a get.
    pub fn with_context(&mut self, mut attempt: Attempt, seen: &ReadContext) -> Attempt {
        if let Request::Get(get) = &mut attempt.request {
            self.counts.session_reads += u64::from(get.session_contexts.is_empty());
            get.session_contexts.push(seen.context.clone());
            self.waiting.insert(attempt.serial, attempt.clone());
        }
        attempt
    }

    /// Decides whether the client cancels this attempt, and returns the delay in nanoseconds.
    pub fn cancel_delay(&mut self, attempt: &Attempt) -> Option<u64> {
        let may = matches!(attempt.call, Call::Read(_) | Call::Write(_));
        if self.options.cancelled == 0 || !may || !self.session_rng.chance(self.options.cancelled) {
            return None;
        }
        self.counts.cancelled += 1;
        let longest = *self.session_rng.pick(&[1, 4, 32]);
        Some(self.session_rng.below(longest * 1_000_000))
    }

    fn pick_key(&mut self, now: u64) -> u32 {
        // Rotate the hot keys, because continuous writes would mask lost writes and prevent GC.
        if let Some(period) = self.hot_period.filter(|_| self.rng.chance(900_000)) {
            let hot = self.rng.index(self.options.hot_keys) as u64;
            let key = Rng::new(now / period, hot).index(self.options.keys);
            return u32::try_from(key).expect("a run has few keys");
        }
        let keys = if self.rng.chance(500_000) {
            self.options.hot_keys
        } else {
            self.options.keys - self.options.batch_keys
        };
        u32::try_from(self.rng.index(keys)).expect("a run has few keys")
    }

    fn random_quorum(&mut self, least: u8) -> u8 {
        let span = self.rng.between(u64::from(least), u64::from(self.replicas));
        u8::try_from(span).expect("between two bytes")
    }

    fn random_write(&mut self, now: u64, client: usize, key: u32, read_oracle: &ReadOracle) -> Op {
        let delete = self.rng.chance(self.options.deletes);
        let contextual = self.rng.chance(self.options.with_context);
        let seen = self.contexts[client].get(&key).filter(|_| contextual).cloned();
        let w = if self.rng.chance(self.options.custom_quorum) {
            self.random_quorum(self.options.w_min)
        } else {
            W_DEFAULT
        };
        let condition = match &seen {
            _ if !self.rng.chance(self.options.conditional) => Condition::None,
            _ if self.is_finalized && self.counts.conditional % 5 == 4 => Condition::IfExists,
            Some(_) => Condition::IfMatch,
            None => Condition::IfAbsent,
        };
        let mut op = Op {
            value_bytes: 4 + self.rng.index(self.options.value_max),
            seen,
            w,
            condition,
            ..Op::new(key, delete, now)
        };
        if !delete && self.rng.chance(self.options.expiring) {
            op.ttl_ms = self.rng.between(1, self.options.ttl_max_ms);
        }
        if op.condition != Condition::None {
            self.counts.conditional += 1;
            op.frontier = read_oracle.begin_read(key, w, now).frontier;
        }
        self.choose_quorum_options(&mut op);
        if self.rng.chance(self.options.huge_values) {
            self.counts.huge_values += 1;
            op.value_bytes = VALUE_BYTES_MAX - 1 + self.rng.index(3);
        }
        if self.rng.chance(self.options.forged_contexts) {
            self.counts.forged += 1;
            op.forged_context = Some(self.forge_context(client, key, op.seen.take()));
        }
        op
    }

    /// Returns a request that puts a value of `bytes` bytes without a causal context, and so adds a sibling.
    pub fn sibling_put(
        &mut self,
        now: u64,
        key: u32,
        bytes: usize,
        history: &mut History,
    ) -> Attempt {
        self.counts.operations += 1;
        self.counts.sibling_puts += 1;
        let mut op = Op { value_bytes: bytes, ..Op::new(key, false, now) };
        self.choose_quorum_options(&mut op);
        let client = self.quorum_rng.index(self.options.clients);
        let op = history.push(op);
        self.write(client, op, history)
    }

    /// Chooses whether fallbacks are allowed, and how many replicas must hold the write themselves.
    fn choose_quorum_options(&mut self, op: &mut Op) {
        op.sloppy = self.sloppy && !self.quorum_rng.chance(self.options.strict);
        op.pw = self.random_primaries(op.w).unwrap_or(op.pw);
    }

    /// Sometimes returns a PR or PW for this R or W.
    fn random_primaries(&mut self, quorum: u8) -> Option<u8> {
        self.quorum_rng.chance(self.options.primary_quorum).then(|| {
            u8::try_from(self.quorum_rng.between(1, quorum.into())).expect("between two bytes")
        })
    }

    /// Decides whether the client also sends this write to a second node. Returns the delay in nanoseconds.
    pub fn hedge_delay(&mut self, attempt: &Attempt) -> Option<u64> {
        let is_write = matches!(attempt.call, Call::Write(_));
        (is_write && self.rng.chance(self.options.hedged_writes))
            .then(|| self.rng.below(nanos(self.options.timeout) / 8))
    }

    /// Sends a write to a second node too, while its client still waits for the first attempt.
    pub fn hedge_write(&mut self, serial: u64, history: &mut History) -> Option<Attempt> {
        let Attempt { client, target, call: Call::Write(index), .. } =
            *self.waiting.get(&serial)?
        else {
            return None;
        };
        self.counts.retries += 1;
        self.counts.hedged_writes += 1;
        self.counts.retries_elsewhere += 1;
        let next = self.write(client, index, history);
        let elsewhere = (target + 1 + self.rng.index(self.nodes - 1)) % self.nodes;
        Some(self.retarget(next, elsewhere))
    }

    /// Returns a different put that reuses the operation id of an acknowledged put.
    fn reuse_op_id(&mut self, client: usize, index: OpIndex, history: &mut History) -> Attempt {
        self.counts.reused_ids += 1;
        let timeout_ms = self.timeout_ms();
        let op = &mut history.ops[index.index()];
        if op.reuse == IdReuse::No {
            op.reuse = IdReuse::Tried;
        }
        let request = Request::Put(WriteRequest {
            bucket: self.bucket.to_owned(),
            key: self.name(op.key).key,
            sort: Some(self.name(op.key).sort),
            value: Some(Bytes::from_static(b"another value under the same id")),
            w: (op.w != W_DEFAULT).then_some(op.w),
            // If the first write had a strict quorum, use one again. Otherwise this write might reach only
            // fallback nodes, which do not know the operation id.
            sloppy: (self.sloppy && !op.sloppy).then_some(false),
            op_id: Bytes::copy_from_slice(&op.id.map_or(0, |id| id.id).to_be_bytes()),
            retry: true,
            timeout_ms,
            ..WriteRequest::default()
        });
        let target = self.rng.index(self.nodes);
        let timeout = u64::from(timeout_ms) * 1_000_000;
        self.attempt(client, target, timeout, Call::ReuseId(index), request)
    }

    /// Returns a context that no node issued for this key.
    fn forge_context(&mut self, client: usize, key: u32, seen: Option<ReadContext>) -> Bytes {
        let foreign = self.contexts[client].iter().find(|(of, _)| **of != key);
        let foreign = foreign.map(|(_, seen)| seen.context.clone());
        let made_up = || Bytes::from_static(b"no node ever said this, whatever it may mean");
        let own = seen.map(|seen| seen.context);
        match (self.rng.below(3), own, foreign) {
            (0, Some(own), _) => {
                let mut bytes = own.to_vec();
                let at = self.rng.index(bytes.len());
                bytes[at] ^= 1 << self.rng.below(8);
                Bytes::from(bytes)
            }
            (1, Some(own), _) => own.slice(..self.rng.index(own.len())),
            (_, _, Some(foreign)) => foreign,
            (_, _, None) => made_up(),
        }
    }

    /// Returns the get request that `client` sends for `read`, with the read quorum `r`.
    pub fn get(&mut self, client: usize, read: PendingRead, r: Option<u8>) -> Attempt {
        let timeout_ms = self.timeout_ms();
        let request = Request::Get(GetRequest {
            bucket: self.bucket.to_owned(),
            key: self.name(read.key).key,
            sort: Some(self.name(read.key).sort),
            r,
            pr: None,
            sites: None,
            session_contexts: Vec::new(),
            timeout_ms,
            background: false,
            all_conflicts: false,
            coverage: None,
        });
        let target = self.rng.index(self.nodes);
        let timeout = u64::from(timeout_ms) * 1_000_000;
        self.attempt(client, target, timeout, Call::Read(read), request)
    }

    /// Returns the request that `client` sends for the write `index`, for the first time or as a retry.
    pub fn write(&mut self, client: usize, index: OpIndex, history: &mut History) -> Attempt {
        let timeout_ms = self.timeout_ms();
        let op = &mut history.ops[index.index()];
        let retry = op.rejections < op.attempts;
        op.attempts += 1;
        if op.outcome == OpStatus::NotApplied {
            op.outcome = OpStatus::Unknown;
        }
        let begin = || self.callers.begin_write(client, op.started, self.time_offset_ms);
        let id = *op.id.get_or_insert_with(begin);
        history.ops_by_id.insert(id.id, index);
        let mut write = WriteRequest {
            bucket: self.bucket.to_owned(),
            key: self.name(op.key).key,
            sort: Some(self.name(op.key).sort),
            value: op.value.clone(),
            context: context(op),
            content_type: op.value.as_ref().and_then(|_| index.content_type()),
            w: (op.w != W_DEFAULT).then_some(op.w),
            pw: (op.pw > 0).then_some(op.pw),
            sloppy: (self.sloppy && !op.sloppy).then_some(false),
            ttl_ms: (op.ttl_ms > 0).then_some(op.ttl_ms),
            condition: op.condition,
            timeout_ms,
            ..WriteRequest::default()
        };
        id.apply_to(&mut write, retry);
        let request = if op.delete { Request::Delete(write) } else { Request::Put(write) };
        let target = self.rng.index(self.nodes);
        let timeout = u64::from(timeout_ms) * 1_000_000;
        self.attempt(client, target, timeout, Call::Write(index), request)
    }

    /// Returns the key and the sort key with this number.
    #[must_use]
    pub fn name(&self, key: u32) -> Name {
        let stored = &self.keys[index_of(key)];
        if !self.is_sorted {
            return Name::from_key(stored.clone());
        }
        let (key, sort) = record_name::split_key_and_sort(stored);
        Name { key, sort }
    }

    fn timeout_ms(&mut self) -> u32 {
        if self.rng.chance(self.options.short_timeouts) {
            self.counts.short_timeouts += 1;
            return u32::try_from(self.rng.below(20)).expect("below 20");
        }
        u32::try_from(self.options.timeout.as_millis()).expect("timeouts are short")
    }

    pub(crate) fn attempt(
        &mut self,
        client: usize,
        target: usize,
        timeout: u64,
        call: Call,
        request: Request,
    ) -> Attempt {
        self.serial += 1;
        let attempt = Attempt { serial: self.serial, client, target, timeout, call, request };
        self.waiting.insert(self.serial, attempt.clone());
        attempt
    }

    /// Passes the result of an attempt to its client. Returns the client's next attempt, if any.
    pub fn on_outcome(
        &mut self,
        serial: u64,
        outcome: CallOutcome,
        history: &mut History,
    ) -> Option<Attempt> {
        let attempt = self.waiting.remove(&serial)?;
        self.callers.on_response(attempt.client, outcome.response());
        let chance = match &outcome {
            CallOutcome::Response(response, seen) => {
                let is_ok = !matches!(**response, Response::Error(_));
                if let Some(seen) = seen {
                    self.save_context(&attempt, seen.clone(), history);
                }
                if is_ok {
                    self.counts.acknowledged += 1;
                    if self.may_reuse(&attempt, history) {
                        let Call::Write(index) = attempt.call else {
                            return None;
                        };
                        return Some(self.reuse_op_id(attempt.client, index, history));
                    }
                    self.options.retry_after_ack
                } else {
                    self.retry_chance(response)
                }
            }
            CallOutcome::ConnectionRefused | CallOutcome::Timeout => self.options.retry,
        };
        let Call::Write(index) = attempt.call else {
            return None;
        };
        let op = &mut history.ops[index.index()];
        if op.outcome == OpStatus::NotApplied
            && let Some(undated) =
                outcome.response().and_then(|response| op.id?.without_rejected_date(response))
        {
            op.id = Some(undated);
            return Some(self.write(attempt.client, index, history));
        }
        if op.attempts >= ATTEMPTS_MAX || !self.rng.chance(chance) {
            // Never release the ids of client 0, because a scenario may retry any of its writes.
            if let (1.., 1, Some(id), Some(response)) =
                (attempt.client, op.attempts, op.id, outcome.response())
            {
                self.callers.end_write(id, response);
            }
            return None;
        }
        self.counts.retries += 1;
        let mut next = self.write(attempt.client, index, history);
        if self.rng.chance(300_000) {
            next = self.retarget(next, attempt.target);
        }
        self.counts.retries_elsewhere += u64::from(next.target != attempt.target);
        Some(next)
    }

    /// Decides at random whether a client now reuses this write's operation id for a different write. Only
    /// puts without a context qualify, so that the two writes differ only in their values.
    fn may_reuse(&mut self, attempt: &Attempt, history: &History) -> bool {
        let Call::Write(index) = attempt.call else {
            return false;
        };
        let op = history.op(index);
        op.seen.is_none() && !op.delete && self.rng.chance(self.options.reused_ids)
    }

    /// Addresses an attempt to another node.
    pub(crate) fn retarget(&mut self, mut attempt: Attempt, target: usize) -> Attempt {
        attempt.target = target;
        self.waiting.insert(attempt.serial, attempt.clone());
        attempt
    }

    /// Returns the chance of a retry after this response, per million. Clients retry only if the
    /// outcome is unknown, or the node was unavailable or overloaded.
    fn retry_chance(&self, response: &Response) -> u32 {
        let Response::Error(error) = response else {
            return 0;
        };
        let is_retryable = matches!(
            error.code,
            ErrorCode::UnknownOutcome | ErrorCode::Unavailable | ErrorCode::Overloaded
        );
        if is_retryable { self.options.retry } else { 0 }
    }

    fn save_context(&mut self, attempt: &Attempt, seen: ReadContext, history: &History) {
        let key = match &attempt.call {
            Call::Read(read) => read.key,
            Call::Write(index) => history.op(*index).key,
            Call::Admin
            | Call::BucketChange(_)
            | Call::FencingToken(_)
            | Call::BulkLoad(..)
            | Call::ReuseId(_)
            | Call::List(_)
            | Call::Query(_)
            | Call::Counter(_)
            | Call::Document(_)
            | Call::Feed(_)
            | Call::Strong(..)
            | Call::RedisQueue(..) => {
                return;
            }
        };
        // The simulator's final reads use a client index that has no stored contexts, so they store nothing.
        if let Some(contexts) = self.contexts.get_mut(attempt.client) {
            contexts.insert(key, seen);
        }
    }
}

/// Returns the context that a write carries.
fn context(op: &Op) -> Option<Bytes> {
    let seen = op.seen.as_ref().map(|seen| seen.context.clone());
    op.forged_context.clone().or(seen)
}

/// Returns the versions and context in the response to a get or write.
#[must_use]
pub fn versions(response: &Response) -> Option<(&[Version], Option<&Bytes>)> {
    match response {
        Response::Got(reply) => Some((&reply.siblings, reply.context.as_ref())),
        Response::Written(reply) => Some((&reply.siblings, Some(&reply.context))),
        Response::Keys(_)
        | Response::Query(_)
        | Response::Unchanged
        | Response::WriteBatch(_)
        | Response::Feed(_)
        | Response::Explained(_)
        | Response::Bucket(_)
        | Response::Buckets(_)
        | Response::Plan(_)
        | Response::Access(_)
        | Response::Ring(_)
        | Response::Status(_)
        | Response::Maintenance(_)
        | Response::RingChange(_)
        | Response::Error(_) => None,
    }
}

impl Op {
    /// Returns a new write that no client has sent yet.
    #[must_use]
    pub fn new(key: u32, delete: bool, started: u64) -> Self {
        Self {
            key,
            id: None,
            delete,
            value_bytes: 16,
            value: None,
            seen: None,
            ttl_ms: 0,
            w: W_DEFAULT,
            pw: 0,
            sloppy: false,
            condition: Condition::None,
            frontier: Vec::new(),
            forged_context: None,
            started,

            ids_before: 0,
            cluster_ms: None,
            is_unprotected: false,
            acked_first_try: false,
            acked_with_hints: false,
            acked_sites: 0,
            lost_site: 0,
            attempts: 0,
            rejections: 0,
            outcome: OpStatus::Unknown,
            reuse: IdReuse::No,
            dots: Vec::new(),
            expires: None,
            timestamps: Vec::new(),
            superseded: false,
            replaced: None,
            last_traversal: 0,
        }
    }

    /// Sets the context of the write, and the operations that its client had seen.
    #[must_use]
    pub fn with_context(self, context: Bytes, ops: &[OpIndex]) -> Self {
        let ops = Rc::from(ops);
        Self { seen: Some(ReadContext { context, ops }), ..self }
    }
}
