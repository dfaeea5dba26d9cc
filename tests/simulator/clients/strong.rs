//! Clients of a strong bucket. They read, write, increment, patch and compare-and-set, one operation at a
//! time, and retry timed-out operations through another node.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_model::{
    cursor::CursorScope,
    storage::{Table, format},
};
use quorate_ring::{ClusterConfig, Token};
use quorate_runtime::{
    cluster::buckets::Catalogue,
    message::{BucketId, Message, fetch_record::Fetch},
};
use quorate_wire::{
    Condition, ErrorCode, FeedPart, FeedRequest, GetRequest, KeysRequest, Limit, QueryRange,
    QueryRequest, QuerySource, Request, Response, UpdateKind, WriteRequest,
};

use crate::{
    clients::{
        op_ids_and_node_affinity::{ClientBehaviour, ClientOpId},
        redis::restrict_to_redis,
        workload::{Attempt, Call, CallOutcome},
    },
    options::{DataOptions, Options, STRONG_BUCKET, StrongOptions},
    oracle::{
        CheckResult, Violation,
        linearizability::{OpResult, Precondition, Register, RegisterOp, VersionFloor},
        strong_availability,
    },
    world::{Event, World, key_owners::TOKEN_SEED, rng::Rng},
};

/// The error codes that a request for a strong (linearizable) key may legitimately get during faults.
const EXPECTED_ERRORS: [ErrorCode; 3] =
    [ErrorCode::UnknownOutcome, ErrorCode::Unavailable, ErrorCode::Overloaded];
const ATTEMPTS_MAX: u32 = 4;
/// How many strong keys the final check reads, after all faults have ended.
const FINAL_CHECK_KEYS: usize = 3;
/// The shortest and the longest time that a client waits before it cancels, in nanoseconds.
const CANCEL_AFTER: (u64, u64) = (2_000_000, 80_000_000);
const TTL_MAX_MS: u64 = 300;
/// The TTL of some writes to strong keys, in milliseconds. It is longer than any run, but shorter than the
/// error of some wrong clocks. So such a value must never expire during a run: that would be a lost write.
const LEASE_MS: u64 = 240_000;
/// The longest time for which the same nodes receive Paxos messages late, in nanoseconds.
const DELAY_PERIOD_MAX: u64 = 400_000_000;

/// Identifies one operation of a client of strong keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StrongOpId {
    /// The index of the simulated client that runs the operation.
    pub client: usize,
    /// The number of the operation.
    pub op: u32,
}

/// An operation that its client waits for.
#[derive(Clone, Debug)]
struct PendingOp {
    op: u32,
    key: usize,
    action: RegisterOp,
    request: Request,
    /// The operation id of a write, assigned at its first attempt.
    id: Option<ClientOpId>,
    attempts: u32,
    /// The serial number of the latest request (first try or retry) that was sent for this operation.
    serial: u64,
    /// True if an earlier request for this operation got no response, and so may still take effect.
    may_apply: bool,
    has_response: bool,
    /// True while the client pauses before the next attempt.
    is_backing_off: bool,
}

/// The clients of the strong bucket, and the responses that they received.
#[derive(Debug)]
pub struct StrongClients {
    registers: Vec<Register>,
    /// The strong keys that clients currently use, each with the number of operations left before a new key
    /// replaces it.
    keys: Vec<(usize, u32)>,
    pending: Vec<Option<PendingOp>>,
    /// The version that each client has last seen of each key.
    versions: BTreeMap<(usize, usize), u64>,
    op_count: u32,
    options: StrongOptions,
    bucket: Option<BucketId>,
    version_floors: Vec<VersionFloor>,
    /// The nodes on whose disks strong keys were corrupted.
    pub(crate) corrupt_nodes: BTreeSet<usize>,
    /// If set, clients send all requests to this node instead of a random one.
    target: Option<usize>,
    rng: Rng,
    delay_rng: Rng,
    callers: ClientBehaviour,
    /// The nodes that receive Paxos messages late, one bit for each.
    delayed_nodes: u64,
    delayed_until: u64,
    /// The number of operations on strong keys that got a response.
    pub completed: u64,
    /// The number of requests during ring changes that the availability oracle required to succeed, and that
    /// did.
    pub required_in_changes: u64,
}

impl StrongClients {
    /// Returns the simulated clients of strong keys. There are no such clients in a run without strong keys.
    #[must_use]
    pub fn new(options: &Options, bucket: Option<BucketId>) -> Self {
        let strong = options.strong.clone();
        let keys = 0..strong.keys;
        Self {
            registers: keys.clone().map(|_| Register::default()).collect(),
            keys: keys.map(|key| (key, strong.ops_per_key)).collect(),
            pending: vec![None; strong.clients],
            versions: BTreeMap::new(),
            op_count: 0,
            options: strong,
            bucket,
            version_floors: Vec::new(),
            corrupt_nodes: BTreeSet::new(),
            target: None,
            rng: Rng::new(options.seed, 0x5317),
            delay_rng: Rng::new(options.seed, 0x5318),
            callers: ClientBehaviour::new(options, 0x5319),
            delayed_nodes: 0,
            delayed_until: 0,
            completed: 0,
            required_in_changes: 0,
        }
    }

    /// Checks that the history of every key is linearizable.
    pub(crate) fn check(&mut self) -> CheckResult {
        for register in &mut self.registers {
            register.floors.clone_from(&self.version_floors);
            register.check()?;
        }
        Ok(())
    }

    /// Records the version floor of the strong bucket in a new configuration.
    pub(crate) fn record_config(&mut self, config: &ClusterConfig, at: u64) {
        let catalogue = Catalogue::from_bytes(&config.buckets).ok();
        let floor = catalogue.and_then(|all| all.find(STRONG_BUCKET).ok()?.info.version_floor);
        self.version_floors.extend(floor.map(|version| VersionFloor { version, at }));
    }

    /// Returns how many keys were used.
    pub(crate) const fn key_count(&self) -> usize {
        self.registers.len()
    }

    /// Stops cancellations, short timeouts and Paxos message delays, for the final checks.
    pub(crate) const fn stop_misbehaving(&mut self) {
        self.options.late_vote_chance = 0;
        self.options.cancellations = 0;
        self.options.timeout_ms = 1_500;
    }

    /// Returns the extra delay of a message, in nanoseconds. The same nodes receive all Paxos messages late
    /// for a period, so that they all miss the majority's decisions.
    pub(crate) fn delay(&mut self, now: u64, to: usize, message: &Message) -> u64 {
        let is_ours = if let Message::Fetch { request: Fetch { key, .. }, .. } = message {
            Some(key.bucket) == self.bucket
        } else {
            matches!(message, Message::Strong { .. } | Message::StrongVoted { .. })
        };
        if self.options.late_vote_chance == 0 || !is_ours {
            return 0;
        }
        if self.delayed_until <= now {
            self.delayed_until = now + self.delay_rng.below(DELAY_PERIOD_MAX);
            self.delayed_nodes = self.delay_rng.next_u64() & self.delay_rng.next_u64();
        }
        let is_delayed = self.delayed_nodes >> (to % 64) & 1 == 1;
        if is_delayed || self.delay_rng.chance(self.options.late_vote_chance) {
            self.delay_rng.below(self.options.vote_delay_max)
        } else {
            0
        }
    }

    /// Returns a random node for the next Redis command.
    pub(crate) fn random_node(&mut self, count: usize) -> usize {
        self.rng.index(count)
    }

    /// Returns what the operation does, or `None` if its client has moved on to another operation.
    pub(crate) fn action(&self, StrongOpId { client, op }: StrongOpId) -> Option<RegisterOp> {
        let open = self.pending[client].as_ref().filter(|open| open.op == op)?;
        Some(open.action.clone())
    }

    /// Delays the Paxos messages to these nodes until the given time.
    pub(crate) fn delay_paxos_messages(&mut self, nodes: impl Iterator<Item = usize>, until: u64) {
        self.delayed_nodes = nodes.fold(0, |delayed, node| delayed | 1 << (node % 64));
        self.delayed_until = until;
    }

    /// Returns the name of one of the keys in use; `None` if there are no strong keys.
    pub(crate) fn first_key(&self) -> Option<Bytes> {
        let (key, _) = self.keys.first()?;
        self.bucket.map(|_| key_name(*key))
    }

    /// Returns the key of the next operation. A key with a long history, or one whose order of
    /// operations has become too uncertain, is replaced by a new one.
    fn pick_key(&mut self) -> usize {
        let position = self.rng.index(self.keys.len());
        let (key, left) = self.keys[position];
        if left == 0 || self.registers[key].has_too_many_unknowns() {
            self.registers.push(Register::default());
            self.keys[position] = (self.registers.len() - 1, self.options.ops_per_key);
        }
        self.keys[position].1 -= 1;
        self.keys[position].0
    }

    fn random_action(&mut self, client: usize, key: usize) -> RegisterOp {
        let seen = self.versions.get(&(client, key)).copied();
        let text = Bytes::from(format!("v{}", self.op_count));
        let deletes = self.rng.chance(self.options.deletes);
        // Every third key is a counter.
        if key.is_multiple_of(3) {
            return match self.rng.below(10) {
                0..3 => RegisterOp::Get,
                _ if deletes => RegisterOp::Set(None, Precondition::Any),
                _ => RegisterOp::Increment(1 + self.rng.below(3).cast_signed()),
            };
        }
        let condition = match (self.rng.below(6), seen) {
            (0..3, Some(0)) | (3, _) => Precondition::Absent,
            (0..3, Some(seen)) => Precondition::Version(seen),
            _ => Precondition::Any,
        };
        match self.rng.below(10) {
            0..4 => RegisterOp::Get,
            _ if deletes => RegisterOp::Set(None, condition),
            4 => RegisterOp::Append(text),
            5 if self.op_count.is_multiple_of(2) => RegisterOp::Renew,
            _ if self.rng.chance(self.options.expiring) => RegisterOp::SetWithTtl(text),
            _ => RegisterOp::Set(Some(text), condition),
        }
    }
}

/// Turns the operation with the number `op` into one for a key that holds a JSON object.
fn to_json_action(action: RegisterOp, op: u32) -> RegisterOp {
    let text = Bytes::from(match op % 5 {
        0 => format!(r#"{{"a":{op}}}"#),
        1 => format!(r#"{{"b":{{"c":{op}}}}}"#),
        2 => format!(r#"{{"a":null,"b":{op}}}"#),
        3 => format!(r#"{{"a":{op},"b":{{"c":null}}}}"#),
        _ => format!(r#"{{"b":{{"d":[{op}]}}}}"#),
    });
    match action {
        RegisterOp::Set(Some(_), condition) => RegisterOp::Patch(text, condition),
        RegisterOp::Append(_) => RegisterOp::Set(Some(text), Precondition::Any),
        RegisterOp::SetWithTtl(_) => RegisterOp::SetWithTtl(text),
        RegisterOp::Set(None, _)
        | RegisterOp::Get
        | RegisterOp::Renew
        | RegisterOp::DeleteIfPresent
        | RegisterOp::Increment(_)
        | RegisterOp::Patch(..) => action,
    }
}

const fn set_precondition(write: &mut WriteRequest, condition: Precondition) {
    match condition {
        Precondition::Any => {}
        Precondition::Absent => write.condition = Condition::IfAbsent,
        Precondition::Version(version) => write.if_version = Some(version),
    }
}

/// Returns the name of a strong key.
pub(crate) fn key_name(key: usize) -> Bytes {
    Bytes::from(format!("strong-{key}"))
}

/// Builds the request for an operation. Depending on `data`, a read may be a collection query, a feed
/// snapshot or a listing, each restricted to this key. Without `data`, every read is a get, which is the only
/// kind of read that repairs a record.
fn request(
    op: u32,
    key: usize,
    action: &RegisterOp,
    timeout_ms: u32,
    data: Option<&DataOptions>,
) -> Request {
    // The bucket may be sorted.
    let (bucket, sort) = (STRONG_BUCKET.to_owned(), Some(Bytes::new()));
    let key = key_name(key);
    let read_of = data.filter(|_| *action == RegisterOp::Get);
    if read_of.is_some_and(|data| data.feed_ms > 0) && op.is_multiple_of(3) {
        let number = u32::try_from(Token::for_key(TOKEN_SEED, &bucket, &key).get() >> 33)
            .expect("31 bits")
            + 1;
        let part = Some(FeedPart { number, of: 1 << 31 });
        return Request::Feed(FeedRequest {
            bucket,
            part,
            limit: 1,
            timeout_ms,
            ..FeedRequest::default()
        });
    }
    if read_of.is_some_and(|data| data.collections > 0) && op.is_multiple_of(2) {
        return Request::Query(QueryRequest {
            bucket,
            source: QuerySource::Items(key),
            range: QueryRange::default(),
            reverse: false,
            cursor: Bytes::new(),
            limit: 2,
            r: None,
            timeout_ms,
        });
    }
    if read_of.is_some() && op.is_multiple_of(7) {
        let token = Token::for_key(TOKEN_SEED, &bucket, &key).get();
        return Request::Keys(KeysRequest {
            bucket,
            cursor: CursorScope::AnyListing.encode_cursor(&token.to_be_bytes()),
            limit: 2,
            last_token: Some(token),
            values: true,
            timeout_ms,
            ..KeysRequest::default()
        });
    }
    if *action == RegisterOp::Get {
        return Request::Get(GetRequest { bucket, key, sort, timeout_ms, ..GetRequest::default() });
    }
    let mut write = WriteRequest { bucket, key, sort, timeout_ms, ..WriteRequest::default() };
    match action {
        RegisterOp::Get | RegisterOp::DeleteIfPresent => {}
        RegisterOp::Increment(by) => {
            write.update = UpdateKind::Increment;
            write.value = Some(by.to_string().into());
        }
        RegisterOp::Append(more) => {
            write.update = UpdateKind::Append;
            write.value = Some(more.clone());
        }
        RegisterOp::Patch(patch, condition) => {
            write.update = UpdateKind::Patch;
            write.value = Some(patch.clone());
            set_precondition(&mut write, *condition);
        }
        RegisterOp::Renew => {
            write.update = UpdateKind::Renew;
            write.value = Some(Bytes::new());
            write.ttl_ms = Some(LEASE_MS);
        }
        RegisterOp::SetWithTtl(value) => {
            write.value = Some(value.clone());
            write.ttl_ms = Some(1 + u64::from(op) * 7 % TTL_MAX_MS);
        }
        RegisterOp::Set(value, condition) => {
            write.value.clone_from(value);
            write.ttl_ms = op.is_multiple_of(3).then_some(LEASE_MS);
            set_precondition(&mut write, *condition);
            if value.is_none() {
                return Request::Delete(write);
            }
        }
    }
    Request::Put(write)
}

impl World {
    /// Schedules the first operation of every client of strong keys.
    pub fn plan_strong(&mut self) {
        for client in 0..self.strong.options.clients {
            let pause = self.strong.rng.exponential(self.strong.options.interval);
            self.queue.push(self.now + 200_000_000 + pause, Event::Strong(client));
        }
    }

    /// Starts a client's next operation on a strong key, or retries its pending one.
    pub(crate) fn step_strong(&mut self, client: usize) {
        if !self.faults_on {
            return;
        }
        if let Some(open) = &mut self.strong.pending[client] {
            if std::mem::take(&mut open.is_backing_off) {
                self.send_strong_attempt(client);
            }
            return;
        }
        let key = self.strong.pick_key();
        let mut action = self.strong.random_action(client, key);
        if self.options.data.documents && key % 3 == 1 {
            action = to_json_action(action, self.strong.op_count);
        }
        self.begin_strong_op(client, key, action);
        if self.strong.rng.chance(self.strong.options.corruption) {
            let (owners, stored) = self.layout.strong_record_key(&key_name(key));
            self.corrupt_one_copy(stored, &owners, key);
        }
    }

    pub(crate) fn begin_strong_op(&mut self, client: usize, key: usize, action: RegisterOp) {
        self.strong.op_count += 1;
        let op = self.strong.op_count;
        let speaks_redis = self.strong.options.redis && client.is_multiple_of(2) && self.faults_on;
        let action = if speaks_redis { restrict_to_redis(action) } else { action };
        let open = PendingOp {
            op,
            key,
            action: action.clone(),
            request: request(
                op,
                key,
                &action,
                self.strong.options.timeout_ms,
                self.faults_on.then_some(&self.options.data),
            ),
            id: None,
            attempts: 0,
            serial: 0,
            may_apply: false,
            has_response: false,
            is_backing_off: false,
        };
        self.strong.registers[key].record_call(op, action);
        self.strong.pending[client] = Some(open);
        if speaks_redis {
            self.send_command(StrongOpId { client, op }, key);
        } else {
            self.send_strong_attempt(client);
        }
    }

    /// Completes a Redis command. If there is no `result`, `is_certain` means that the command had no effect
    /// and will have none.
    pub(crate) fn end_redis_op(
        &mut self,
        StrongOpId { client, op }: StrongOpId,
        result: Option<OpResult>,
        is_certain: bool,
    ) {
        let Some(open) = self.strong.pending[client].take_if(|open| open.op == op) else {
            return;
        };
        let register = &mut self.strong.registers[open.key];
        match result {
            Some(result) => {
                self.strong.completed += 1;
                register.record_result(op, result, self.now);
            }
            None => register.record_failure(op, is_certain),
        }
        let pause = self.strong.rng.exponential(self.strong.options.interval);
        self.queue.push(self.now + pause, Event::Strong(client));
    }

    fn send_strong_attempt(&mut self, client: usize) {
        let target = self.strong.rng.index(self.processes.len());
        let target = self.strong.callers.choose_node(client, target);
        let target = self.strong.target.unwrap_or(target);
        let Some(open) = &mut self.strong.pending[client] else {
            return;
        };
        if let Request::Put(write) | Request::Delete(write) = &mut open.request {
            let callers = &mut self.strong.callers;
            let begin = || callers.begin_write(client, self.now, self.options.wall_shift_ms);
            open.id.get_or_insert_with(begin).apply_to(write, open.attempts > 0);
        }
        open.attempts += 1;
        let budget = u64::from(self.strong.options.timeout_ms) * 1_000_000;
        let call = Call::Strong(client, open.op);
        let checker_client = self.options.workload.clients;
        let request = open.request.clone();
        let attempt = self.workload.attempt(checker_client, target, budget, call, request);
        if let Some(open) = &mut self.strong.pending[client] {
            open.serial = attempt.serial;
        }
        if self.strong.rng.chance(self.strong.options.cancellations) {
            let (least, most) = CANCEL_AFTER;
            let timeout = Event::ClientOutcome(attempt.serial, CallOutcome::Timeout);
            let pause = self.strong.rng.between(least, most);
            self.queue.push(self.now + pause, timeout);
        }
        self.send_request(attempt);
    }

    /// Checks a node's response to an operation on a strong key.
    pub(crate) fn check_strong(
        &mut self,
        attempt: &Attempt,
        StrongOpId { client, op }: StrongOpId,
        response: &Response,
    ) -> CheckResult {
        let Some(open) = self.strong.pending[client].as_mut().filter(|open| open.op == op) else {
            return Ok(());
        };
        let is_last = open.serial == attempt.serial && !open.is_backing_off;
        let is_rejection = |code| {
            code == ErrorCode::Conflict
                || code == ErrorCode::NotFound && open.action == RegisterOp::Renew
        };
        let result = match response {
            Response::Got(reply) => {
                let value = reply.siblings.first().and_then(|only| only.value.clone());
                OpResult::Value(value, reply.version)
            }
            Response::Query(page) => match page.items.first() {
                Some(item) => OpResult::Value(item.siblings[0].value.clone(), item.version),
                None if page.cursor.is_none() => OpResult::Value(None, None),
                None => return Ok(()),
            },
            Response::Keys(page) => {
                match page.items.first().and_then(|item| item.values.as_ref()) {
                    Some(item) => OpResult::Value(item.siblings[0].value.clone(), item.version),
                    None => return Ok(()),
                }
            }
            Response::Feed(page) => match page.changes.first() {
                Some(item) => OpResult::Value(
                    item.siblings.first().and_then(|only| only.value.clone()),
                    item.version,
                ),
                None => return Ok(()),
            },
            Response::Written(reply) => OpResult::Applied(reply.version, reply.number),
            // A rejection ends the operation only if it is definite, or responds to the latest attempt.
            // Otherwise a later retry may still take effect.
            Response::Error(error) if is_rejection(error.code) && (is_last || error.definite) => {
                OpResult::Rejected
            }
            Response::Error(error)
                if is_rejection(error.code) || EXPECTED_ERRORS.contains(&error.code) =>
            {
                return Ok(());
            }
            // `check_op_id_date` has already validated this rejection.
            Response::Error(error) if error.limit == Some(Limit::FutureDate) => return Ok(()),
            Response::Error(error) => {
                let detail = format!("operation {op} returned {error}");
                return Err(Violation::new("no phantom (P8)", self.now, detail));
            }
            Response::Unchanged
            | Response::WriteBatch(_)
            | Response::Explained(_)
            | Response::Bucket(_)
            | Response::Buckets(_)
            | Response::Plan(_)
            | Response::Access(_)
            | Response::Ring(_)
            | Response::Status(_)
            | Response::Maintenance(_)
            | Response::RingChange(_) => return Ok(()),
        };
        if open.has_response {
            return Ok(());
        }
        open.has_response = true;
        let key = open.key;
        if let OpResult::Value(_, Some(version)) | OpResult::Applied(Some(version), _) = result {
            self.strong.versions.insert((client, key), version);
        }
        self.strong.completed += 1;
        // A node may combine several Redis commands into one write, so versions rise by unknown steps.
        let result = if self.strong.options.redis { result.without_version() } else { result };
        self.strong.registers[key].record_result(op, result, self.now);
        Ok(())
    }

    /// Handles the response to an attempt of a strong client, or the client's timeout.
    pub(crate) fn on_strong_outcome(
        &mut self,
        StrongOpId { client, op }: StrongOpId,
        serial: u64,
        outcome: &CallOutcome,
    ) {
        let Some(open) = self.strong.pending[client].as_mut().filter(|open| open.op == op) else {
            return;
        };
        if open.serial != serial {
            return;
        }
        let certain = match outcome {
            CallOutcome::ConnectionRefused => true,
            CallOutcome::Timeout => false,
            CallOutcome::Response(response, _) => {
                !matches!(&**response, Response::Error(error) if error.code == ErrorCode::UnknownOutcome)
            }
        };
        open.may_apply |= !certain;
        self.strong.callers.on_response(client, outcome.response());
        if let (true, 1, Some(id), Some(response)) =
            (open.has_response, open.attempts, open.id, outcome.response())
        {
            self.strong.callers.end_write(id, response);
        }
        let key = open.key;
        let has_response = open.has_response;
        let may_apply = open.may_apply;
        let is_read = matches!(
            open.request,
            Request::Get(_) | Request::Keys(_) | Request::Query(_) | Request::Feed(_)
        );
        if !has_response {
            let options = &self.strong.options;
            if !is_read && open.attempts < ATTEMPTS_MAX && self.strong.rng.chance(options.retry) {
                open.is_backing_off = true;
                let pause = self.strong.rng.below(options.retry_delay_max);
                return self.queue.push(self.now + pause, Event::Strong(client));
            }
            self.strong.registers[key].record_failure(op, !may_apply);
        }
        self.strong.pending[client] = None;
        let pause = self.strong.rng.exponential(self.strong.options.interval);
        self.queue.push(self.now + pause, Event::Strong(client));
    }

    /// Checks that every strong key in use can be read and written after all faults have ended.
    pub(crate) fn read_strong(&mut self) -> CheckResult {
        if self.strong.pending.is_empty() {
            return Ok(());
        }
        let keys = self.strong.keys.iter().take(FINAL_CHECK_KEYS);
        for key in keys.map(|(key, _)| *key).collect::<Vec<_>>() {
            for action in
                [RegisterOp::Get, RegisterOp::Append(Bytes::from_static(b"0")), RegisterOp::Get]
            {
                let before = self.strong.completed;
                for _ in 0..ATTEMPTS_MAX {
                    if self.strong.completed != before || self.violation.is_some() {
                        break;
                    }
                    // End the drain of every node first: a delayed drain request may have taken a node out of
                    // service again.
                    self.undrain_all();
                    self.run_strong_op(key, action.clone());
                }
                if self.violation.is_none() && self.strong.completed == before {
                    return Err(strong_availability::key_unavailable(key, self.now));
                }
            }
        }
        self.repair_promise_only_records();
        Ok(())
    }

    /// Repairs corrupt records that hold only a Paxos promise, by reading their keys through the affected
    /// node. Anti-entropy cannot detect them, because no other replica has a version of the key.
    fn repair_promise_only_records(&mut self) {
        for node in self.strong.corrupt_nodes.clone() {
            if self.processes[node].disk.objects().is_some() {
                continue;
            }
            self.strong.target = Some(node);
            for key in 0..self.strong.registers.len() {
                let (owners, stored) = self.layout.strong_record_key(&key_name(key));
                let has_version = |owner: &usize| {
                    let bytes =
                        self.processes[*owner].disk.synced(Table::Objects, &stored.store_key());
                    let record = bytes.and_then(|bytes| format::decode(&stored, &bytes).ok());
                    *owner != node
                        && record
                            .is_some_and(|record| !record.version_set.version_vector().is_empty())
                };
                if owners[key % owners.len()] == node && !owners.iter().any(has_version) {
                    self.run_strong_op(key, RegisterOp::Get);
                }
            }
        }
        self.strong.target = None;
    }

    /// Runs one operation on a strong key until it ends, or for eight seconds.
    fn run_strong_op(&mut self, key: usize, action: RegisterOp) {
        self.begin_strong_op(0, key, action);
        for _ in 0..400 {
            if self.strong.pending[0].is_none() || self.violation.is_some() {
                break;
            }
            self.run_until(self.now + 20_000_000);
        }
    }
}
