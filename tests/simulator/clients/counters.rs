//! Clients of counters and sets. They retry timed-out writes through other nodes, delete with stale contexts,
//! and renew set members.

mod expiry;
pub(crate) mod set_members;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_core::node::Node;
use quorate_model::storage::{RecordKey, Table, format};
use quorate_ring::Token;
use quorate_runtime::effect::node_io::ClockReading;
use quorate_wire::{
    ErrorCode, GetReply, GetRequest, Limit, Request, Response, UpdateKind, WriteRequest,
};

use self::set_members::{MemberRead, SET_KEY, SetMembers};
use crate::{
    clients::{
        op_ids_and_node_affinity::{ClientBehaviour, ClientOpId},
        workload::{Call, CallOutcome},
    },
    faults::nemesis::Fault,
    options::{OperationMix, Options},
    oracle::{
        CheckResult, Violation,
        counter::{self, CounterRead, INCREMENTS_MAX, Increment},
        retries::RETRY_WINDOW,
        sets,
    },
    world::{
        Event, World,
        key_owners::{COUNTER_BUCKET, SET_BUCKET, TOKEN_SEED},
        rng::{Rng, nanos},
    },
};

const SECOND: u64 = 1_000_000_000;
/// The mean time between two operations, in nanoseconds.
const INTERVAL: u64 = SECOND / 25;
/// The number of counters, and of set members, that are in use at a time.
const ACTIVE_KEYS: usize = 3;
/// A counter is retired after this many increments. It then gets occasional ones, after deletes and expiry.
const INCREMENTS_WHILE_ACTIVE: usize = 22;
const ATTEMPTS_MAX: u32 = 4;
/// Operations are assigned round-robin to this many clients.
const CLIENTS: usize = 6;

/// What an operation does, and to which counter or member.
#[derive(Clone, Debug)]
enum CounterAction {
    /// An increment, as (counter, index of the increment).
    Increment(usize, usize),
    Read(usize),
    /// A delete, as (counter, value that the client had read).
    Reset(usize, i64),
    /// An add, put or renewal, as (set member, index of the write).
    Add(usize, usize),
    ReadMember(usize),
    Remove(MemberRead),
}

#[derive(Debug)]
struct Operation {
    action: CounterAction,
    request: Request,
    /// The operation id of a write, assigned at its first attempt.
    id: Option<ClientOpId>,
    began: u64,
    attempts: u32,
    has_response: bool,
}

/// The clients of counters and sets, and the history of their operations.
#[derive(Debug)]
pub(crate) struct CounterClients {
    rng: Rng,
    callers: ClientBehaviour,
    operations: Vec<Operation>,
    /// Maps the operation id of each write to its index in `operations`.
    ops_by_id: BTreeMap<u128, usize>,
    counters: Vec<Vec<Increment>>,
    in_use: [usize; ACTIVE_KEYS],
    pub(crate) members: SetMembers,
    /// Reads that a delete may use: the counter, its value and the context.
    recent_reads: Vec<(usize, i64, Bytes)>,
    /// `tombstone_age`, in nanoseconds.
    tombstone_age: u64,
    /// The highest time estimate of any node that did not yet know cluster time, in Unix milliseconds.
    guessed_time_ms: u64,
    pub(crate) compactions: u64,
    /// When each node last adopted a configuration.
    adopted_at: BTreeMap<usize, u64>,
}

pub(crate) fn key_name(counter: usize) -> String {
    format!("counter-{counter}")
}

/// Returns the bucket, the key and the sort key of a counter, or of a member.
fn key_parts(is_counter: bool, number: usize) -> (String, Bytes, Bytes) {
    if is_counter {
        (COUNTER_BUCKET.to_owned(), key_name(number).into(), Bytes::new())
    } else {
        (SET_BUCKET.to_owned(), SET_KEY.into(), number.to_string().into())
    }
}

impl CounterClients {
    pub(crate) fn new(options: &Options) -> Self {
        Self {
            rng: Rng::new(options.seed, 0xc0c1),
            callers: ClientBehaviour::new(options, 0xc0c9),
            operations: Vec::new(),
            ops_by_id: BTreeMap::new(),
            counters: vec![Vec::new(); ACTIVE_KEYS],
            in_use: std::array::from_fn(|at| at),
            members: <_>::default(),
            recent_reads: Vec::new(),
            tombstone_age: nanos(options.limits.tombstone_age),
            guessed_time_ms: 0,
            compactions: 0,
            adopted_at: BTreeMap::new(),
        }
    }

    /// Returns the counts by name, for the summary.
    pub(crate) fn counts_by_name(&self) -> [(&'static str, u64); 3] {
        let increments = || self.counters.iter().flatten();
        [
            ("increments", increments().count() as u64),
            (
                "increments_applied_twice",
                increments().filter(|increment| increment.times_applied > 1).count() as u64,
            ),
            ("counter_compactions", self.compactions),
        ]
    }

    /// Returns how many counters the clients have used.
    pub(crate) const fn count(&self) -> usize {
        self.counters.len()
    }

    fn operation(&self, op_id: u128) -> Option<&Operation> {
        self.operations.get(*self.ops_by_id.get(&op_id)?)
    }

    /// Returns the increment with this operation id, and when it was first sent.
    fn increment(&mut self, op_id: u128) -> Option<(&mut Increment, u64)> {
        let operation = self.operation(op_id)?;
        let began = operation.began;
        let CounterAction::Increment(counter, k) = operation.action else {
            return None;
        };
        Some((&mut self.counters[counter][k], began))
    }

    /// Records the node's time estimate if it does not know cluster time. It dates increments with that.
    pub(crate) fn record_guessed_time(&mut self, machine: &Node, now: ClockReading) {
        let view = machine.state_view();
        if view.cluster_time_ms(now).is_none() {
            self.guessed_time_ms = self.guessed_time_ms.max(view.estimated_time_ms(now));
        }
    }

    /// Records that a node has applied an operation. The retry watermark covers writes from `covered_since`.
    pub(crate) fn record_applied(&mut self, op_id: u128, now: u64, covered_since: u64) {
        let age = self.tombstone_age;
        if let Some((increment, began)) = self.increment(op_id) {
            increment.times_applied += 1;
            increment.began = began;
            increment.is_unprotected |= began < covered_since;
            increment.is_late |= began + age / 10 * 9 <= now;
        }
    }

    /// Records a coordinator's response, which may never reach the client.
    pub(crate) fn record_response(&mut self, response: &Response) {
        if let Response::Written(reply) = response
            && let Ok(op_id) = reply.op_id[..].try_into()
            && let Some((increment, _)) = self.increment(u128::from_be_bytes(op_id))
        {
            increment.is_acknowledged = true;
        }
    }
}

impl World {
    /// Begins an operation on a counter or a set, and schedules the next.
    pub(crate) fn step_counters(&mut self) {
        if !self.faults_on || !self.options.data.counters {
            return;
        }
        let clients = &mut self.counters;
        let position = clients.rng.index(ACTIVE_KEYS);
        if clients.counters[clients.in_use[position]].len() >= INCREMENTS_WHILE_ACTIVE {
            clients.in_use[position] = clients.counters.len();
            clients.counters.push(Vec::new());
        }
        let counter = clients.in_use[position];
        let any = clients.rng.index(clients.counters.len());
        let (action, request) = match OperationMix::new(&self.options).draw(&mut clients.rng, 40) {
            0..6 => (CounterAction::Read(counter), self.counter_get(true, counter)),
            6..10 => (CounterAction::Read(any), self.counter_get(true, any)),
            10..14 => self.random_member_read(position),
            14 if !clients.recent_reads.is_empty() => {
                let (counter, value, context) = clients.rng.pick(&clients.recent_reads).clone();
                for (increment, count) in
                    clients.counters[counter].iter_mut().zip(counter::increment_counts(value))
                {
                    increment.may_be_deleted |= count > 0;
                }
                let context = Some(context);
                (
                    CounterAction::Reset(counter, value),
                    Request::Delete(WriteRequest { context, ..self.counter_write(true, counter) }),
                )
            }
            15 | 16 if !clients.members.recent_reads.is_empty() => self.random_remove(),
            17..24 => self.random_add(position),
            _ => {
                // Save a counter's last increments until they can evict the ids of stranded ones.
                let is_saved =
                    self.options.classes.stranded_retries && self.now < 3 * RETRY_WINDOW / 2;
                let is_late = clients.rng.chance(250_000)
                    && clients.counters[any].len() < INCREMENTS_MAX
                    && !is_saved;
                let counter = if is_late { any } else { counter };
                let k = clients.counters[counter].len();
                clients.counters[counter].push(Increment::default());
                let value = Some(counter::amount(k).to_string().into());
                let update = UpdateKind::Increment;
                (
                    CounterAction::Increment(counter, k),
                    Request::Put(WriteRequest {
                        value,
                        update,
                        ..self.counter_write(true, counter)
                    }),
                )
            }
        };
        self.begin_counter_op(action, request);
        if self.options.classes.bit_rot && self.counters.rng.chance(10_000) {
            self.corrupt_counter(any);
        }
        self.change_counter_ttl();
        self.cut_from_owners(counter);
        let pause = 1 + self.counters.rng.bursty_delay(self.options.operation_interval(INTERVAL));
        self.queue.push(self.now + pause, Event::CounterOp);
    }

    pub(super) fn client_timeout_ms(&self) -> u32 {
        u32::try_from(self.options.workload.timeout.as_millis()).expect("timeouts are short")
    }

    fn counter_get(&self, is_counter: bool, number: usize) -> Request {
        let (bucket, key, sort) = key_parts(is_counter, number);
        let timeout_ms = self.client_timeout_ms();
        let r = (!self.faults_on).then_some(self.options.replicas);
        Request::Get(GetRequest {
            bucket,
            key,
            sort: Some(sort),
            r,
            timeout_ms,
            ..GetRequest::default()
        })
    }

    /// Returns a write request with only the bucket, key, sort key and timeout set.
    fn counter_write(&self, is_counter: bool, number: usize) -> WriteRequest {
        let (bucket, key, sort) = key_parts(is_counter, number);
        WriteRequest {
            bucket,
            key,
            sort: Some(sort),
            timeout_ms: self.client_timeout_ms(),
            ..WriteRequest::default()
        }
    }

    fn begin_counter_op(&mut self, action: CounterAction, request: Request) -> usize {
        let op = self.counters.operations.len();
        let began = self.now;
        self.counters.operations.push(Operation {
            action,
            request,
            began,
            id: None,
            attempts: 0,
            has_response: false,
        });
        self.send_counter_attempt(op);
        op
    }

    fn send_counter_attempt(&mut self, op: usize) {
        let clients = &mut self.counters;
        let budget = nanos(self.options.workload.timeout);
        let operation = &mut clients.operations[op];
        if let Request::Put(write) | Request::Delete(write) = &mut operation.request {
            let begin =
                || clients.callers.begin_write(op % CLIENTS, self.now, self.options.wall_shift_ms);
            let id = *operation.id.get_or_insert_with(begin);
            id.apply_to(write, operation.attempts > 0);
            clients.ops_by_id.insert(id.id, op);
            clients.members.record_op_id(&operation.action, &write.op_id);
        }
        operation.attempts += 1;
        if let CounterAction::Increment(counter, k) = operation.action {
            clients.counters[counter][k].unrejected_attempts += 1;
        }
        let client = self.options.workload.clients;
        let node = clients.rng.index(self.processes.len());
        let node = clients.callers.choose_node(op % CLIENTS, node);
        let attempt = self.workload.attempt(
            client,
            node,
            budget,
            Call::Counter(op),
            operation.request.clone(),
        );
        self.send_request(attempt);
    }

    /// Randomly retries a failed write, and sometimes a successful one.
    pub(crate) fn on_counter_outcome(&mut self, op: usize, outcome: &CallOutcome) {
        self.counters.callers.on_response(op % CLIENTS, outcome.response());
        let operation = &self.counters.operations[op];
        let work = &self.options.workload;
        let is_written = |response: &Response| matches!(response, Response::Written(_));
        let is_done = matches!(outcome, CallOutcome::Response(response, _) if is_written(response));
        let may =
            !matches!(operation.request, Request::Get(_)) && operation.attempts < ATTEMPTS_MAX;
        if may
            && self.faults_on
            && self.counters.rng.chance(if is_done { work.retry_after_ack } else { work.retry })
        {
            self.send_counter_attempt(op);
        } else if let (1, Some(id), Some(response)) =
            (operation.attempts, operation.id, outcome.response())
        {
            self.counters.callers.end_write(id, response);
        }
    }

    /// Checks the response to an operation on a counter or a set.
    pub(crate) fn check_counter_response(&mut self, op: usize, response: &Response) -> CheckResult {
        self.counters.record_response(response);
        let has_majority =
            matches!(response, Response::Written(reply) if self.effective_primaries(reply) >= 2);
        let clients = &mut self.counters;
        let now = self.now;
        let action = clients.operations[op].action.clone();
        if let Response::Got(got) = response {
            return self.check_counter_read(op, got);
        }
        if let Response::Error(error) = response {
            if let CounterAction::Increment(counter, k) = action {
                clients.counters[counter][k].unrejected_attempts -=
                    u32::from(error.code != ErrorCode::UnknownOutcome);
                if error.code == ErrorCode::CounterFull {
                    return counter::check_counter_full(
                        self.most_subtotals(counter),
                        self.options.limits.counter_subtotals_max,
                        now,
                    );
                }
            }
            let request = &clients.operations[op].request;
            let renews = matches!(request, Request::Put(put) if put.update == UpdateKind::Renew);
            let is_expected = matches!(error.code.exit_code(), 4 | 5)
                // `check_op_id_date` has already validated this rejection.
                || error.limit == Some(Limit::FutureDate)
                || renews && matches!(error.code, ErrorCode::NotFound | ErrorCode::TooManySiblings)
                || matches!(action, CounterAction::Reset(..)) && error.code == ErrorCode::Conflict;
            return is_expected.then_some(()).ok_or_else(|| {
                Violation::new(sets::GUARANTEE, now, format!("{action:?} returned {error}"))
            });
        }
        let since = has_majority.then_some(now);
        let establish = |known: &mut Option<u64>| *known = known.or(since);
        match action {
            CounterAction::Increment(counter, k) => {
                clients.operations[op].has_response = true;
                establish(&mut clients.counters[counter][k].visible_since);
            }
            CounterAction::Reset(counter, value) => {
                let seen =
                    clients.counters[counter].iter_mut().zip(counter::increment_counts(value));
                for (increment, _) in seen.filter(|(_, count)| *count > 0) {
                    establish(&mut increment.deleted_since);
                    for owner in durable_owners(response) {
                        increment.deleted_on.entry(owner.clone()).or_insert(now);
                    }
                }
            }
            CounterAction::Add(..) | CounterAction::Remove(_) => {
                if has_majority && let Response::Written(reply) = response {
                    clients.members.record_quorum_ack(&action, reply, now);
                }
            }
            CounterAction::Read(_) | CounterAction::ReadMember(_) => {}
        }
        Ok(())
    }

    fn check_counter_read(&mut self, op: usize, got: &GetReply) -> CheckResult {
        let during_ms = self.true_ms(self.counters.operations[op].began)..=self.true_ms(self.now);
        let clients = &mut self.counters;
        let at = self.now;
        let operation = &mut clients.operations[op];
        operation.has_response = true;
        let is_sure = must_be_current(&operation.request, got);
        let reflects_until = if is_sure { operation.began } else { 0 };
        let values: Vec<&[u8]> =
            got.siblings.iter().filter_map(|version| version.value.as_deref()).collect();
        if let CounterAction::ReadMember(member) = operation.action {
            return self.check_member_read(member, got, reflects_until);
        }
        let CounterAction::Read(number) = operation.action else {
            return Ok(());
        };
        let value = values
            .first()
            .map_or(0, |text| String::from_utf8_lossy(text).parse().unwrap_or(i64::MAX));
        remember_read(
            &mut clients.recent_reads,
            got.context.clone().map(|context| (number, value, context)),
        );
        let may_forget_ids = self.options.limits.recent_increments < INCREMENTS_MAX;
        CounterRead { key: &key_name(number), value, reflects_until, may_forget_ids, during_ms, at }
            .check(&clients.counters[number])
    }

    /// Returns the record key of a counter, and its owners.
    fn counter_key(&self, counter: usize) -> Option<(RecordKey, Vec<usize>)> {
        let config = self.rings.newest();
        let catalogue =
            quorate_runtime::cluster::buckets::Catalogue::from_bytes(&config.buckets).ok()?;
        let token = Token::for_key(TOKEN_SEED, COUNTER_BUCKET, key_name(counter).as_bytes());
        let owners =
            config.ring.owners(token, catalogue.find(COUNTER_BUCKET).ok()?.info.placement());
        let owners = owners
            .iter()
            .filter_map(|id| self.processes.iter().position(|process| process.id == *id));
        let key = RecordKey::new(
            token.get(),
            catalogue.find(COUNTER_BUCKET).ok()?.id,
            key_name(counter).into(),
        );
        Some((key, owners.collect()))
    }

    /// Sometimes partitions a node from a counter's owners for 15 seconds. Its other links stay up.
    fn cut_from_owners(&mut self, counter: usize) {
        if self.options.classes.partial_partitions
            && self.counters.rng.chance(2_000)
            && let Some((_, owners)) = self.counter_key(counter)
        {
            let node = self.counters.rng.index(self.processes.len());
            let others = owners.into_iter().filter(|owner| *owner != node);
            let links = others.flat_map(|owner| [(node, owner), (owner, node)]);
            let fault = Fault::Partition(links.collect(), 15 * SECOND);
            self.trace.log(self.now, format_args!("fault: {fault:?}"));
            self.inject(fault);
        }
    }

    /// Corrupts the record of a counter on one node.
    fn corrupt_counter(&mut self, counter: usize) {
        if let Some((key, owners)) =
            self.counter_key(counter).filter(|(_, owners)| owners.len() > 2)
        {
            self.corrupt_one_copy(key, &owners, counter);
        }
    }

    /// Returns the most subtotals that one node has in a counter, among all records and hints.
    fn most_subtotals(&self, counter: usize) -> usize {
        let Some((key, _)) = self.counter_key(counter) else {
            return 0;
        };
        let mut epochs: BTreeMap<_, BTreeSet<u64>> = BTreeMap::new();
        for process in &self.processes {
            let record = process.disk.synced(Table::Objects, &key.store_key());
            let hints = process.disk.hints().into_iter();
            let hints = hints.filter_map(|hint| process.disk.synced(Table::Hints, &hint));
            // Hints for other keys fail the checksum, and so are skipped.
            for stored in hints.chain(record).filter_map(|bytes| format::decode(&key, &bytes).ok())
            {
                for (actor, _) in stored.version_set.version_vector().iter() {
                    epochs.entry(actor.uuid).or_default().insert(actor.epoch);
                }
            }
        }
        epochs.values().map(BTreeSet::len).max().unwrap_or(0)
    }

    /// Describes a counter that some owner stores with duplicate corrections, or more subtotals than owners.
    fn uncompacted_counter(&self) -> Option<String> {
        (0..self.counters.counters.len()).find_map(|number| {
            let (key, owners) = self.counter_key(number)?;
            owners.iter().find_map(|node| {
                let bytes = self.processes[*node].disk.synced(Table::Objects, &key.store_key())?;
                let record = format::decode(&key, &bytes).ok()?;
                let counter = record.version_set.counter()?;
                let is_large =
                    counter.subtotals.len() > owners.len() || !counter.duplicates.is_empty();
                is_large.then(|| {
                    format!("{} is not compacted on n{}: {counter:?}", key_name(number), node + 1)
                })
            })
        })
    }

    /// Returns the simulated time by which a healthy cluster must have compacted all increments so far.
    /// Allows for increments that a node with a fast clock has dated in the future.
    #[must_use]
    pub const fn compaction_deadline(&self) -> u64 {
        let ahead_ms = self.counters.guessed_time_ms.saturating_sub(self.true_ms(self.now));
        self.now + ahead_ms * (SECOND / 1_000) + self.counters.tombstone_age + 120 * SECOND
    }

    /// Checks that every acknowledged increment is counted once the faults have ended. If the run purges
    /// tombstones, first waits for counter compaction.
    pub(crate) fn read_counters(&mut self) -> CheckResult {
        if !self.options.data.counters {
            return Ok(());
        }
        self.read_each_counter()?;
        self.await_counter_expiry();
        let limit = self.compaction_deadline();
        while let Some(detail) = self
            .uncompacted_counter()
            .filter(|_| self.counters.tombstone_age < 60 * SECOND && self.violation.is_none())
        {
            if limit < self.now {
                return Err(counter::not_converged(detail, self.now));
            }
            self.run_until(self.now + SECOND);
        }
        let clients = &mut self.counters;
        for operation in clients.operations.iter().filter(|operation| operation.has_response) {
            if let CounterAction::Increment(counter, k) = operation.action {
                clients.counters[counter][k].visible_since = Some(0);
            }
        }
        self.read_each_counter()
    }

    fn read_each_counter(&mut self) -> CheckResult {
        let mut open: Vec<usize> = (0..self.counters.counters.len()).collect();
        for _ in 0..30 {
            let read = |counter: &usize| {
                self.begin_counter_op(
                    CounterAction::Read(*counter),
                    self.counter_get(true, *counter),
                )
            };
            let mut reads = open.iter().map(read).collect::<Vec<_>>().into_iter();
            self.run_until(self.now + SECOND);
            open.retain(|_| {
                reads.next().is_some_and(|op| !self.counters.operations[op].has_response)
            });
            if open.is_empty() || self.violation.is_some() {
                return Ok(());
            }
        }
        Err(counter::not_converged(format!("the counters {open:?} cannot be read"), self.now))
    }
}

/// Returns whether a read must reflect all writes that two owners acknowledged. This holds if two owners
/// responded, or for a final read, which is recognized by its explicit `r`. Merely finishing after the faults
/// is not enough, because the read's earlier requests to the owners may have been lost.
const fn must_be_current(request: &Request, got: &GetReply) -> bool {
    let is_final = matches!(request, Request::Get(get) if get.r.is_some());
    got.responded - got.fallbacks >= 2 || is_final && got.responded >= 3
}

/// Returns the names of owners that certainly have a write on their disks.
fn durable_owners(response: &Response) -> &[String] {
    if let Response::Written(reply) = response
        && reply.hinted == 0
    {
        &reply.durable_on
    } else {
        &[]
    }
}

/// Keeps the last few reads.
fn remember_read<T>(kept: &mut Vec<T>, read: Option<T>) {
    kept.extend(read);
    if kept.len() > 6 {
        kept.remove(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counter_read_must_be_current_with_r_3_or_responses_from_two_replicas() {
        let is_current = |r, fallbacks| {
            let request = Request::Get(GetRequest { r, ..GetRequest::default() });
            let got = GetReply { responded: 3, fallbacks, ..GetReply::default() };
            must_be_current(&request, &got)
        };
        assert!(is_current(None, 1));
        assert!(!is_current(None, 2));
        assert!(is_current(Some(3), 2));
    }
}
