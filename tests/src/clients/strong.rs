//! Clients of a strong bucket. They read, write, increment, patch and compare-and-set, one operation at a
//! time, and retry unanswered operations through another node.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_ring::{ClusterConfig, Token};
use quorate_wire::{
    Condition, ErrorCode, FeedPart, FeedRequest, GetRequest, KeysRequest, Limit, QueryRequest,
    Range, Request, Response, Source, Update, WriteRequest,
};

use quorate_core::{
    CursorScope,
    cluster::buckets::Catalogue,
    message::{BucketId, Message, fetch::Fetch},
    storage::{Table, format},
};

use crate::{
    clients::{
        callers::{CallerId, Callers},
        redis::expressible,
        workload::{Attempt, Call, Heard},
    },
    options::{DataOptions, Options, STRONG_BUCKET, StrongOptions},
    oracle::{
        Broken, CheckResult,
        linear::{Action, RaisedFloor, Register, Told, Wanted},
        strong_availability,
    },
    world::{Event, World, layout::TOKEN_SEED, rng::Rng},
};

/// The error codes that a request for a strong (linearizable) key may legitimately get during faults.
const EXPECTED: [ErrorCode; 3] = [
    ErrorCode::UnknownOutcome,
    ErrorCode::Unavailable,
    ErrorCode::Overloaded,
];
const ATTEMPTS_MAX: u32 = 4;
/// How many strong keys the final check reads, after all faults have ended.
const LAST_KEYS: usize = 3;
/// The shortest and the longest time that a client waits before it cancels, in nanoseconds.
const CANCEL_AFTER: (u64, u64) = (2_000_000, 80_000_000);
const TTL_MAX_MS: u64 = 300;
/// The ttl of some writes to strong keys, in milliseconds. It is longer than any run, but shorter than the
/// error of some wrong clocks. So such a value must never expire during a run: that would be a lost write.
const LEASE_MS: u64 = 240_000;
/// The longest time for which the same nodes receive Paxos messages late, in nanoseconds.
const DEAF_MAX: u64 = 400_000_000;

/// Names one operation of a client of strong keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StrongOpId {
    /// The index of the simulated client that runs the operation.
    pub client: usize,
    /// The number of the operation.
    pub op: u32,
}

/// An operation that its client waits for.
#[derive(Clone, Debug)]
struct OpenOp {
    op: u32,
    key: usize,
    action: Action,
    request: Request,
    /// The id of a write, from its first attempt on.
    id: Option<CallerId>,
    attempts: u32,
    /// The serial number of the latest request (first try or retry) that was sent for this operation.
    serial: u64,
    /// True if an earlier request for this operation got no answer, and so may still take effect.
    doubtful: bool,
    answered: bool,
    /// True while the client pauses before the next attempt.
    is_backing_off: bool,
}

/// The clients of the strong bucket, and the answers that they received.
#[derive(Debug)]
pub struct StrongClients {
    registers: Vec<Register>,
    /// The strong keys that clients currently use, each with the number of operations left before a new key
    /// replaces it.
    keys: Vec<(usize, u32)>,
    open: Vec<Option<OpenOp>>,
    /// The version that each client has last seen of each key.
    versions: BTreeMap<(usize, usize), u64>,
    next: u32,
    options: StrongOptions,
    bucket: Option<BucketId>,
    floors: Vec<RaisedFloor>,
    /// Nodes on whose disks strong keys were damaged.
    pub(crate) harmed: BTreeSet<usize>,
    /// If set, clients send all requests to this node instead of a random one.
    target: Option<usize>,
    rng: Rng,
    delays: Rng,
    callers: Callers,
    /// The nodes that receive Paxos messages late, one bit for each.
    deaf: u64,
    deaf_until: u64,
    /// The number of operations on strong keys that got an answer.
    pub answered: u64,
    /// The number of requests during ring changes that the availability oracle required to succeed, and that
    /// did.
    pub owed_in_changes: u64,
}

impl StrongClients {
    /// Returns the simulated clients of strong keys. There are no such clients in a run without strong keys.
    #[must_use]
    pub fn new(options: &Options, bucket: Option<BucketId>) -> Self {
        let strong = options.strong.clone();
        let keys = 0..strong.keys;
        Self {
            registers: keys.clone().map(|_| Register::default()).collect(),
            keys: keys.map(|key| (key, strong.key_life)).collect(),
            open: vec![None; strong.clients],
            versions: BTreeMap::new(),
            next: 0,
            options: strong,
            bucket,
            floors: Vec::new(),
            harmed: BTreeSet::new(),
            target: None,
            rng: Rng::new(options.seed, 0x5317),
            delays: Rng::new(options.seed, 0x5318),
            callers: Callers::new(options, 0x5319),
            deaf: 0,
            deaf_until: 0,
            answered: 0,
            owed_in_changes: 0,
        }
    }

    /// Checks that the history of every key is linearizable.
    pub(crate) fn check(&mut self) -> CheckResult {
        for register in &mut self.registers {
            register.floors.clone_from(&self.floors);
            register.check()?;
        }
        Ok(())
    }

    /// Records the version floor of the strong bucket in a new configuration.
    pub(crate) fn adopted(&mut self, config: &ClusterConfig, at: u64) {
        let catalogue = Catalogue::from_bytes(&config.buckets).ok();
        let floor = catalogue.and_then(|all| all.find(STRONG_BUCKET).ok()?.info.version_floor);
        self.floors
            .extend(floor.map(|version| RaisedFloor { version, at }));
    }

    /// Returns how many keys were used.
    pub(crate) const fn key_count(&self) -> usize {
        self.registers.len()
    }

    /// Ends the misbehaviour of strong clients, and the delays of Paxos messages.
    pub(crate) const fn stop_misbehaving(&mut self) {
        self.options.late = 0;
        self.options.cancellations = 0;
        self.options.timeout_ms = 1_500;
    }

    /// Returns the extra delay of a message to a node. For a while, the same nodes receive all Paxos
    /// messages late, so that together they miss what a majority agrees on.
    pub(crate) fn delay(&mut self, now: u64, to: usize, message: &Message) -> u64 {
        let is_ours = if let Message::Fetch {
            request: Fetch { key, .. },
            ..
        } = message
        {
            Some(key.bucket) == self.bucket
        } else {
            matches!(
                message,
                Message::Strong { .. } | Message::StrongVoted { .. }
            )
        };
        if self.options.late == 0 || !is_ours {
            return 0;
        }
        if self.deaf_until <= now {
            self.deaf_until = now + self.delays.below(DEAF_MAX);
            self.deaf = self.delays.word() & self.delays.word();
        }
        let is_deaf = self.deaf >> (to % 64) & 1 == 1;
        if is_deaf || self.delays.chance(self.options.late) {
            self.delays.below(self.options.late_max)
        } else {
            0
        }
    }

    /// Returns a random node for the next Redis command.
    pub(crate) fn some_node(&mut self, count: usize) -> usize {
        self.rng.index(count)
    }

    /// Returns what the operation does, or `None` if its client has moved on to another operation.
    pub(crate) fn action(&self, StrongOpId { client, op }: StrongOpId) -> Option<Action> {
        let open = self.open[client].as_ref().filter(|open| open.op == op)?;
        Some(open.action.clone())
    }

    /// Delays the Paxos messages to these nodes until the given time.
    pub(crate) fn delay_paxos_messages(&mut self, nodes: impl Iterator<Item = usize>, until: u64) {
        self.deaf = nodes.fold(0, |deaf, node| deaf | 1 << (node % 64));
        self.deaf_until = until;
    }

    /// Returns the name of one of the keys in use; none if there are no strong keys.
    pub(crate) fn first_key(&self) -> Option<Bytes> {
        let (key, _) = self.keys.first()?;
        self.bucket.map(|_| name(*key))
    }

    /// Returns the key of the next operation. A key with a long history, or one whose order of
    /// operations has become too uncertain, is replaced by a new one.
    fn some_key(&mut self) -> usize {
        let position = self.rng.index(self.keys.len());
        let (key, left) = self.keys[position];
        if left == 0 || self.registers[key].is_uncertain() {
            self.registers.push(Register::default());
            self.keys[position] = (self.registers.len() - 1, self.options.key_life);
        }
        self.keys[position].1 -= 1;
        self.keys[position].0
    }

    fn some_deed(&mut self, client: usize, key: usize) -> Action {
        let seen = self.versions.get(&(client, key)).copied();
        let text = Bytes::from(format!("v{}", self.next));
        let deletes = self.rng.chance(self.options.deletes);
        // Every third key is a counter.
        if key.is_multiple_of(3) {
            return match self.rng.below(10) {
                0..3 => Action::Get,
                _ if deletes => Action::Set(None, Wanted::Any),
                _ => Action::Increment(1 + self.rng.below(3).cast_signed()),
            };
        }
        let wanted = match (self.rng.below(6), seen) {
            (0..3, Some(0)) | (3, _) => Wanted::Absent,
            (0..3, Some(seen)) => Wanted::Version(seen),
            _ => Wanted::Any,
        };
        match self.rng.below(10) {
            0..4 => Action::Get,
            _ if deletes => Action::Set(None, wanted),
            4 => Action::Append(text),
            5 if self.next.is_multiple_of(2) => Action::Renew,
            _ if self.rng.chance(self.options.mortal) => Action::Lend(text),
            _ => Action::Set(Some(text), wanted),
        }
    }
}

/// Turns the operation with the number `op` into one for a key that holds a JSON object.
fn for_an_object(action: Action, op: u32) -> Action {
    let text = Bytes::from(match op % 5 {
        0 => format!(r#"{{"a":{op}}}"#),
        1 => format!(r#"{{"b":{{"c":{op}}}}}"#),
        2 => format!(r#"{{"a":null,"b":{op}}}"#),
        3 => format!(r#"{{"a":{op},"b":{{"c":null}}}}"#),
        _ => format!(r#"{{"b":{{"d":[{op}]}}}}"#),
    });
    match action {
        Action::Set(Some(_), wanted) => Action::Patch(text, wanted),
        Action::Append(_) => Action::Set(Some(text), Wanted::Any),
        Action::Lend(_) => Action::Lend(text),
        Action::Set(None, _)
        | Action::Get
        | Action::Renew
        | Action::Drop
        | Action::Increment(_)
        | Action::Patch(..) => action,
    }
}

const fn require(write: &mut WriteRequest, wanted: Wanted) {
    match wanted {
        Wanted::Any => {}
        Wanted::Absent => write.condition = Condition::IfAbsent,
        Wanted::Version(version) => write.if_version = Some(version),
    }
}

/// Returns the name of a strong key.
pub(crate) fn name(key: usize) -> Bytes {
    Bytes::from(format!("strong-{key}"))
}

/// Returns the request for an operation. In a sorted bucket, a key has one item, which half of the reads
/// query. With a feed, some reads are snapshots of a part that has only their key. Some other reads
/// list the key's token with values. Without `data`, each read is a get, which alone repairs a record.
fn request(
    op: u32,
    key: usize,
    action: &Action,
    timeout_ms: u32,
    data: Option<&DataOptions>,
) -> Request {
    let bucket = STRONG_BUCKET.to_owned();
    let key = name(key);
    let read_of = data.filter(|_| *action == Action::Get);
    if read_of.is_some_and(|data| data.feed_ms > 0) && op.is_multiple_of(3) {
        let number =
            u32::try_from(Token::of(TOKEN_SEED, &bucket, &key).get() >> 33).expect("31 bits") + 1;
        let part = Some(FeedPart {
            number,
            of: 1 << 31,
        });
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
            source: Source::Items(key),
            range: Range::default(),
            reverse: false,
            cursor: Bytes::new(),
            limit: 2,
            r: None,
            timeout_ms,
        });
    }
    if read_of.is_some() && op.is_multiple_of(7) {
        let token = Token::of(TOKEN_SEED, &bucket, &key).get();
        return Request::Keys(KeysRequest {
            bucket,
            cursor: CursorScope::AnyListing.seal(&token.to_be_bytes()),
            limit: 2,
            last_token: Some(token),
            values: true,
            timeout_ms,
            ..KeysRequest::default()
        });
    }
    if *action == Action::Get {
        return Request::Get(GetRequest {
            bucket,
            key,
            timeout_ms,
            ..GetRequest::default()
        });
    }
    let mut write = WriteRequest {
        bucket,
        key,
        timeout_ms,
        ..WriteRequest::default()
    };
    match action {
        Action::Get | Action::Drop => {}
        Action::Increment(by) => {
            write.update = Update::Increment;
            write.value = Some(by.to_string().into());
        }
        Action::Append(more) => {
            write.update = Update::Append;
            write.value = Some(more.clone());
        }
        Action::Patch(patch, wanted) => {
            write.update = Update::Patch;
            write.value = Some(patch.clone());
            require(&mut write, *wanted);
        }
        Action::Renew => {
            write.update = Update::Renew;
            write.value = Some(Bytes::new());
            write.ttl_ms = Some(LEASE_MS);
        }
        Action::Lend(value) => {
            write.value = Some(value.clone());
            write.ttl_ms = Some(1 + u64::from(op) * 7 % TTL_MAX_MS);
        }
        Action::Set(value, wanted) => {
            write.value.clone_from(value);
            write.ttl_ms = op.is_multiple_of(3).then_some(LEASE_MS);
            require(&mut write, *wanted);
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
            self.queue
                .plan(self.now + 200_000_000 + pause, Event::Strong(client));
        }
    }

    /// A client begins an operation on a strong key, or repeats one.
    pub(crate) fn strong_operation(&mut self, client: usize) {
        if !self.faulty {
            return;
        }
        if let Some(open) = &mut self.strong.open[client] {
            if std::mem::take(&mut open.is_backing_off) {
                self.strong_attempt(client);
            }
            return;
        }
        let key = self.strong.some_key();
        let mut action = self.strong.some_deed(client, key);
        if self.options.data.documents && key % 3 == 1 {
            action = for_an_object(action, self.strong.next);
        }
        self.strong_begin(client, key, action);
        if self.strong.rng.chance(self.strong.options.corruption) {
            let (owners, stored) = self.layout.strong_record_key(&name(key));
            self.damage_one_copy(stored, &owners, key);
        }
    }

    pub(crate) fn strong_begin(&mut self, client: usize, key: usize, action: Action) {
        self.strong.next += 1;
        let op = self.strong.next;
        let speaks_redis = self.strong.options.redis && client.is_multiple_of(2) && self.faulty;
        let action = if speaks_redis {
            expressible(action)
        } else {
            action
        };
        let open = OpenOp {
            op,
            key,
            action: action.clone(),
            request: request(
                op,
                key,
                &action,
                self.strong.options.timeout_ms,
                Some(&self.options.data).filter(|_| self.faulty),
            ),
            id: None,
            attempts: 0,
            serial: 0,
            doubtful: false,
            answered: false,
            is_backing_off: false,
        };
        self.strong.registers[key].begins(op, action);
        self.strong.open[client] = Some(open);
        if speaks_redis {
            self.send_command(StrongOpId { client, op }, key);
        } else {
            self.strong_attempt(client);
        }
    }

    /// Ends a Redis command for its client. `told` is the answer, if there was one. Without an answer,
    /// `is_certain` says that the command had no effect and will have none.
    pub(crate) fn strong_end(
        &mut self,
        StrongOpId { client, op }: StrongOpId,
        told: Option<Told>,
        is_certain: bool,
    ) {
        let Some(open) = self.strong.open[client].take_if(|open| open.op == op) else {
            return;
        };
        let register = &mut self.strong.registers[open.key];
        match told {
            Some(told) => {
                self.strong.answered += 1;
                register.told(op, told, self.now);
            }
            None => register.failed(op, is_certain),
        }
        let pause = self.strong.rng.exponential(self.strong.options.interval);
        self.queue.plan(self.now + pause, Event::Strong(client));
    }

    fn strong_attempt(&mut self, client: usize) {
        let target = self.strong.rng.index(self.processes.len());
        let target = self.strong.callers.node(client, target);
        let target = self.strong.target.unwrap_or(target);
        let Some(open) = &mut self.strong.open[client] else {
            return;
        };
        if let Request::Put(write) | Request::Delete(write) = &mut open.request {
            let callers = &mut self.strong.callers;
            let begin = || callers.begin(client, self.now, self.options.wall_shift_ms);
            open.id
                .get_or_insert_with(begin)
                .mark(write, open.attempts > 0);
        }
        open.attempts += 1;
        let budget = u64::from(self.strong.options.timeout_ms) * 1_000_000;
        let call = Call::Strong(client, open.op);
        let auditor = self.options.workload.clients;
        let request = open.request.clone();
        let attempt = self
            .workload
            .attempt(auditor, target, budget, call, request);
        if let Some(open) = &mut self.strong.open[client] {
            open.serial = attempt.serial;
        }
        if self.strong.rng.chance(self.strong.options.cancellations) {
            let (least, most) = CANCEL_AFTER;
            let silence = Event::Hear(attempt.serial, Heard::Silence);
            let pause = self.strong.rng.between(least, most);
            self.queue.plan(self.now + pause, silence);
        }
        self.send_request(attempt);
    }

    /// Checks a node's answer to an operation on a strong key.
    pub(crate) fn check_strong(
        &mut self,
        attempt: &Attempt,
        StrongOpId { client, op }: StrongOpId,
        response: &Response,
    ) -> CheckResult {
        let Some(open) = self.strong.open[client]
            .as_mut()
            .filter(|open| open.op == op)
        else {
            return Ok(());
        };
        let is_last = open.serial == attempt.serial && !open.is_backing_off;
        let is_refusal = |code| {
            code == ErrorCode::Conflict
                || code == ErrorCode::NotFound && open.action == Action::Renew
        };
        let told = match response {
            Response::Got(reply) => {
                let value = reply.siblings.first().and_then(|only| only.value.clone());
                Told::Value(value, reply.version)
            }
            Response::Found(page) => match page.items.first() {
                Some(item) => Told::Value(item.siblings[0].value.clone(), item.version),
                None if page.cursor.is_none() => Told::Value(None, None),
                None => return Ok(()),
            },
            Response::Keys(page) => match page.items.first().and_then(|item| item.found.as_ref()) {
                Some(item) => Told::Value(item.siblings[0].value.clone(), item.version),
                None => return Ok(()),
            },
            Response::Changes(page) => match page.changes.first() {
                Some(item) => Told::Value(
                    item.siblings.first().and_then(|only| only.value.clone()),
                    item.version,
                ),
                None => return Ok(()),
            },
            Response::Written(reply) => Told::Done(reply.version, reply.number),
            // A refusal ends the operation only if it is definite, or answers the latest retry. Otherwise a
            // later retry may still take effect.
            Response::Error(error) if is_refusal(error.code) && (is_last || error.definite) => {
                Told::Refused
            }
            Response::Error(error) if is_refusal(error.code) || EXPECTED.contains(&error.code) => {
                return Ok(());
            }
            // `check_date` has judged this refusal.
            Response::Error(error) if error.limit == Some(Limit::FutureDate) => return Ok(()),
            Response::Error(error) => {
                let detail = format!("operation {op} was answered {error}");
                return Err(Broken::new("no phantom (P8)", self.now, detail));
            }
            Response::Unchanged
            | Response::Page(_)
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
        if open.answered {
            return Ok(());
        }
        open.answered = true;
        let key = open.key;
        if let Told::Value(_, Some(version)) | Told::Done(Some(version), _) = told {
            self.strong.versions.insert((client, key), version);
        }
        self.strong.answered += 1;
        // A node may combine several Redis commands into one write, so versions rise by unknown steps.
        let told = if self.strong.options.redis {
            told.without_version()
        } else {
            told
        };
        self.strong.registers[key].told(op, told, self.now);
        Ok(())
    }

    /// Handles the answer to an attempt of a strong client, or the client's timeout.
    pub(crate) fn strong_heard(
        &mut self,
        StrongOpId { client, op }: StrongOpId,
        serial: u64,
        heard: &Heard,
    ) {
        let Some(open) = self.strong.open[client]
            .as_mut()
            .filter(|open| open.op == op)
        else {
            return;
        };
        if open.serial != serial {
            return;
        }
        let certain = match heard {
            Heard::Refused => true,
            Heard::Silence => false,
            Heard::Answer(response, _) => {
                !matches!(&**response, Response::Error(error) if error.code == ErrorCode::UnknownOutcome)
            }
        };
        open.doubtful |= !certain;
        self.strong.callers.heard(client, heard.response());
        if let (true, 1, Some(id), Some(response)) =
            (open.answered, open.attempts, open.id, heard.response())
        {
            self.strong.callers.end(id, response);
        }
        let key = open.key;
        let answered = open.answered;
        let doubtful = open.doubtful;
        let is_read = matches!(
            open.request,
            Request::Get(_) | Request::Keys(_) | Request::Query(_) | Request::Feed(_)
        );
        if !answered {
            let options = &self.strong.options;
            if !is_read && open.attempts < ATTEMPTS_MAX && self.strong.rng.chance(options.retry) {
                open.is_backing_off = true;
                let pause = self.strong.rng.below(options.linger);
                return self.queue.plan(self.now + pause, Event::Strong(client));
            }
            self.strong.registers[key].failed(op, !doubtful);
        }
        self.strong.open[client] = None;
        let pause = self.strong.rng.exponential(self.strong.options.interval);
        self.queue.plan(self.now + pause, Event::Strong(client));
    }

    /// Checks that every strong key in use can be read and written after all faults have ended.
    pub(crate) fn read_strong(&mut self) -> CheckResult {
        if self.strong.open.is_empty() {
            return Ok(());
        }
        let keys = self.strong.keys.iter().take(LAST_KEYS);
        for key in keys.map(|(key, _)| *key).collect::<Vec<_>>() {
            for action in [
                Action::Get,
                Action::Append(Bytes::from_static(b"0")),
                Action::Get,
            ] {
                let before = self.strong.answered;
                for _ in 0..ATTEMPTS_MAX {
                    if self.strong.answered != before || self.broken.is_some() {
                        break;
                    }
                    // End the drain of every node first: a delayed drain request may have taken a node out of
                    // service again.
                    self.let_back();
                    self.strong_alone(key, action.clone());
                }
                if self.broken.is_none() && self.strong.answered == before {
                    return Err(strong_availability::silent(key, self.now));
                }
            }
        }
        self.read_unlisted();
        Ok(())
    }

    /// Triggers the repair of damaged records that hold only a Paxos promise, by reading their keys through
    /// the damaged node. Anti-entropy cannot find such damage, because no other replica has a version of the
    /// key.
    fn read_unlisted(&mut self) {
        for node in self.strong.harmed.clone() {
            if self.processes[node].disk.objects().is_some() {
                continue;
            }
            self.strong.target = Some(node);
            for key in 0..self.strong.registers.len() {
                let (owners, stored) = self.layout.strong_record_key(&name(key));
                let has_version = |owner: &usize| {
                    let bytes = self.processes[*owner]
                        .disk
                        .synced(Table::Objects, &stored.store_key());
                    let record = bytes.and_then(|bytes| format::decode(&stored, &bytes).ok());
                    *owner != node
                        && record
                            .is_some_and(|record| !record.version_set.version_vector().is_empty())
                };
                if owners[key % owners.len()] == node && !owners.iter().any(has_version) {
                    self.strong_alone(key, Action::Get);
                }
            }
        }
        self.strong.target = None;
    }

    /// Runs one operation on a strong key until it ends, or for eight seconds.
    fn strong_alone(&mut self, key: usize, action: Action) {
        self.strong_begin(0, key, action);
        for _ in 0..400 {
            if self.strong.open[0].is_none() || self.broken.is_some() {
                break;
            }
            self.run_until(self.now + 20_000_000);
        }
    }
}
