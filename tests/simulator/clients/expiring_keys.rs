//! Clients of expiring keys in a bucket of each mode. `oracle::expiry_model` checks their responses.
//!
//! Each client alternates between reading and writing its own key, through any node of one site. It often
//! waits until just before or after an expiry. It moves on to a new key when the state of the old one can no
//! longer be known, as after an unknown outcome. Other workloads cover retries and garbage collection.
//!
//! Some clients take *leases*: they put a value, write once more shortly before it expires, and abandon the
//! key. Every fault thus falls between two writes of some key, and no later write masks an incorrect merge.

use std::collections::BTreeMap;

use quorate_model::storage::RecordKey;
use quorate_ring::{MemberId, Ring};
use quorate_runtime::cluster::buckets::Catalogue;
use quorate_wire::{
    BucketOptions, Condition, ErrorCode, GetReply, GetRequest, Mode, Request, Response, UpdateKind,
    WriteRequest,
};
use serde_json::json;

use crate::{
    clients::{op_ids_and_node_affinity::ClientBehaviour, workload::CallOutcome},
    options::{OperationMix, Options, sites::STRONG_PLACEMENT},
    oracle::{
        Violation,
        expiry_model::{
            GUARANTEE, KeyModel, ModelRead, ModelWrite, Period, TOLERANCE_MS, WriteKind,
        },
    },
    world::{Event, World, rng::Rng},
};

/// The names of the buckets and of the keys begin with this.
pub(crate) const PREFIX: &str = "timed-";
/// The modes of a mixed run. Each entry has one ordinary client and two that take leases.
const MODES: [Mode; 8] = [
    Mode::Document,
    Mode::Document,
    Mode::Document,
    Mode::Siblings,
    Mode::Siblings,
    Mode::Lww,
    Mode::Counter,
    Mode::Strong,
];
/// The TTLs of writes; 0 means none. The first is too short for racing writes, and the last exceeds any run.
const TTLS_MS: [u64; 6] = [200, 0, 5_000, 5_000, 9_000, 3_600_000];
/// The initial TTL of a lease. Renewals use one of `RENEWAL_TTLS_MS`.
const LEASE_MS: u64 = 5_000;
const RENEWAL_TTLS_MS: [u64; 3] = [0, 9_000, 3_600_000];
const MS: u64 = 1_000_000;
/// A client abandons a key after this many reads, leaving it idle until the end of the run.
const READS_MAX: usize = 10;
/// Clients send no request within this time before a value's earliest possible expiry.
const MARGIN_MS: u64 = 300;
const WAIT_MAX_MS: u64 = 7_000;
const TIMEOUT_MAX_MS: u32 = 2_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WriteOutcome {
    Applied,
    /// The write failed with `conflict` or `not_found`.
    Rejected,
    /// The write was not applied for another reason.
    Failed,
}

#[derive(Debug)]
struct PendingWrite {
    write: ModelWrite,
    id: u128,
    outcome: Option<WriteOutcome>,
}

#[derive(Debug)]
struct ExpiringKey {
    model: KeyModel,
    is_lease: bool,
    reads: Vec<Option<ModelRead>>,
    /// Whether the key has been read since its last write.
    is_verified: bool,
    /// False once the model may differ from the key's real state, as after an unknown outcome.
    is_model_exact: bool,
    /// When the pending requests were sent, in Unix milliseconds.
    began_ms: u64,
    /// The pending write, preceded by the renewal that races with it, if any.
    pending: Vec<PendingWrite>,
    /// The operation ids of the pending writes, in the order in which nodes applied them.
    applied_ids: Vec<u128>,
}

#[derive(Debug)]
pub(crate) struct ExpiryClients {
    rng: Rng,
    callers: ClientBehaviour,
    keys: Vec<ExpiringKey>,
    /// Maps each pending request's serial number to its key and, for a write, its index in `pending`.
    in_flight: BTreeMap<u64, (usize, Option<usize>)>,
    /// The key of each write that is not strong, by operation id.
    keys_by_op_id: BTreeMap<u128, usize>,
    reads: u64,
    writes: u64,
}

pub(super) fn bucket_name(mode: Mode) -> String {
    format!("{PREFIX}{mode:?}").to_lowercase()
}

/// Adds the buckets of these clients, if the run has them.
pub(crate) fn create_buckets(
    catalogue: &mut Catalogue,
    author: MemberId,
    ring: &Ring,
    run: &Options,
) {
    let mut modes = MODES.to_vec();
    modes.dedup();
    for mode in modes.into_iter().filter(|_| run.data.expiring_keys) {
        let is_strong = mode == Mode::Strong;
        let options = BucketOptions {
            mode: Some(mode),
            ttl_ms: Some(run.data.expiring_ttl_ms),
            placement: (is_strong && run.sites.is_on()).then(|| STRONG_PLACEMENT.to_owned()),
            sloppy: (!is_strong).then_some(false),
            ..BucketOptions::default()
        };
        catalogue
            .create(author, &bucket_name(mode), &options, ring)
            .expect("every mode takes a ttl");
    }
}

fn renewal(ttl_ms: u64) -> ModelWrite {
    ModelWrite {
        action: WriteKind::Renew,
        ttl_ms: Some(ttl_ms),
        condition: Condition::None,
        read: None,
    }
}

impl WriteOutcome {
    /// Returns `None` if the outcome is unknown.
    fn of(result: &CallOutcome) -> Option<Self> {
        match result.response() {
            None => matches!(result, CallOutcome::ConnectionRefused).then_some(Self::Failed),
            Some(Response::Error(error))
                if matches!(error.code, ErrorCode::Conflict | ErrorCode::NotFound) =>
            {
                Some(Self::Rejected)
            }
            Some(Response::Error(error)) => {
                (error.code != ErrorCode::UnknownOutcome).then_some(Self::Failed)
            }
            Some(_) => Some(Self::Applied),
        }
    }
}

impl ExpiringKey {
    /// Draws a write that the key's mode supports. Its value differs from all earlier ones.
    fn random_write(&self, rng: &mut Rng, mix: OperationMix, is_race: bool) -> ModelWrite {
        let mode = self.model.mode;
        let number = self.reads.len();
        let latest = self.reads.last().cloned().flatten();
        let field = *rng.pick(&["a", "a", "a", "b"]);
        let action = match (mode, mix.draw(rng, 10)) {
            (_, 0) if latest.is_some() => WriteKind::Delete,
            (Mode::Counter, _) => WriteKind::Put(json!(number)),
            (Mode::Siblings | Mode::Document | Mode::Strong, 1..3) => WriteKind::Renew,
            (Mode::Document | Mode::Strong, 3..7) => WriteKind::Patch(json!({field: number})),
            _ => WriteKind::Put(json!({field: number})),
        };
        let (has_ttl, needs_context) = match action {
            WriteKind::Renew => (true, false),
            WriteKind::Delete => (false, true),
            WriteKind::Patch(_) => (rng.chance(300_000), false),
            // A blind put may lose to an earlier timestamp, or discard a value whose renewal it has missed.
            WriteKind::Put(_) => (
                rng.chance(700_000),
                mode == Mode::Lww
                    || mode == Mode::Siblings && (is_race || self.model.has_renewed_value)
                    || rng.chance(400_000),
            ),
        };
        let earlier = self.reads.iter().nth_back(*rng.pick(&[0, 0, 1, 2])).cloned().flatten();
        let creates = matches!(action, WriteKind::Put(_) | WriteKind::Patch(_));
        let (condition, read) = match (mode, rng.below(10)) {
            (Mode::Counter, _) if creates => (Condition::IfAbsent, None),
            (Mode::Counter, _) => (Condition::None, latest),
            (_, 0..4) if !is_race && earlier.is_some() => (Condition::IfMatch, earlier),
            (_, 4..6) if !is_race && creates => {
                (Condition::IfAbsent, latest.filter(|_| mode == Mode::Lww))
            }
            _ => (Condition::None, latest.filter(|_| needs_context && mode != Mode::Strong)),
        };
        let ttl_ms = has_ttl.then(|| *rng.pick(&TTLS_MS[usize::from(is_race)..]));
        ModelWrite { action, ttl_ms, condition, read }
    }

    fn check_read(&mut self, got: &GetReply) -> Result<(), String> {
        let read = self.model.check_read(got);
        self.reads.push(read.map_err(|problem| format!("{problem} in {:?}", got.siblings))?);
        self.is_verified = true;
        Ok(())
    }

    /// Checks the outcomes of the writes that were sent, and applies them to the model.
    fn check_writes(&mut self, during: &Period, has_exact_dates: bool) -> Result<(), String> {
        let races_with_delete =
            matches!(&self.pending[..], [_, last] if last.write.action == WriteKind::Delete);
        let mut applied = Vec::new();
        for PendingWrite { write, outcome, .. } in &self.pending {
            match (outcome, self.model.admits(write)) {
                (Some(WriteOutcome::Applied), Some(false)) => {
                    return Err("a write had to be rejected".into());
                }
                (Some(WriteOutcome::Applied), _) => applied.push(write),
                (Some(WriteOutcome::Rejected), Some(true)) if !races_with_delete => {
                    return Err("a write was rejected without a reason".into());
                }
                _ => {}
            }
        }
        match applied[..] {
            [write] => self.model.apply(write, during),
            [renewal, write] => {
                let may_be_last =
                    !has_exact_dates || self.applied_ids.last() != Some(&self.pending[1].id);
                self.model.apply_race([renewal, write], may_be_last, during);
            }
            _ => {}
        }
        self.pending.clear();
        self.applied_ids.clear();
        Ok(())
    }
}

impl ExpiryClients {
    pub(crate) fn new(options: &Options) -> Self {
        Self {
            rng: Rng::new(options.seed, 0x11f1),
            callers: ClientBehaviour::new(options, 0x11f2),
            keys: Vec::new(),
            in_flight: BTreeMap::new(),
            keys_by_op_id: BTreeMap::new(),
            reads: 0,
            writes: 0,
        }
    }

    /// Returns the counts by name, for the summary.
    pub(crate) fn counts_by_name(&self) -> [(&'static str, u64); 3] {
        let abandoned = self.keys.iter().filter(|key| !key.is_model_exact).count();
        [
            ("timed_reads", self.reads),
            ("timed_writes", self.writes),
            ("timed_keys_abandoned", abandoned as u64),
        ]
    }

    /// Records that a node has applied an operation. A forwarding node may have sent it to several.
    pub(crate) fn record_applied(&mut self, id: u128) {
        if let Some(number) = self.keys_by_op_id.get(&id) {
            let key = &mut self.keys[*number];
            key.is_model_exact &=
                key.pending.iter().any(|sent| sent.id == id) && !key.applied_ids.contains(&id);
            key.applied_ids.push(id);
        }
    }

    /// Records a tombstone purge. It erases the key's history, so the model no longer applies.
    pub(crate) fn record_purge(&mut self, record: &RecordKey) {
        let name = str::from_utf8(&record.key).unwrap_or_default();
        if let Some(Ok(number)) = name.strip_prefix(PREFIX).map(str::parse::<usize>) {
            self.keys[number].is_model_exact = false;
        }
    }
}

impl World {
    /// Starts the clients, if the run has them.
    pub(crate) fn plan_expiring_keys(&mut self) {
        if self.options.data.expiring_keys {
            let focus = self.options.focus.as_ref().map(|focus| focus.mode);
            for mode in MODES {
                for is_lease in [false, true, true] {
                    self.begin_expiring_key(focus.unwrap_or(mode), is_lease);
                }
            }
        }
    }

    fn begin_expiring_key(&mut self, mode: Mode, is_lease: bool) {
        let ExpiryClients { rng, keys, .. } = &mut self.expiring_keys;
        self.queue.push(self.now + rng.between(100, 700) * MS, Event::ExpiringKeyOp(keys.len()));
        keys.push(ExpiringKey {
            model: KeyModel::new(mode, self.options.data.expiring_ttl_ms),
            is_lease,
            reads: vec![None],
            is_verified: true,
            is_model_exact: true,
            began_ms: 0,
            pending: Vec::new(),
            applied_ids: Vec::new(),
        });
    }

    /// Runs the next step of a key's client: a wait, a read, a write or a switch to a new key.
    pub(crate) fn step_expiring_key(&mut self, number: usize) {
        if !self.faults_on {
            return;
        }
        let now_ms = self.true_ms(self.now);
        let ExpiryClients { rng, keys, .. } = &mut self.expiring_keys;
        let key = &mut keys[number];
        let mode = key.model.mode;
        let is_certain = key.model.advance(&(now_ms..=now_ms + MARGIN_MS));
        let window = key.model.next_expiry_window();
        let can_wait = (now_ms..now_ms + WAIT_MAX_MS).contains(window.end());
        let is_lease = key.is_lease;
        let is_used_up = key.reads.len() > if is_lease { 2 } else { READS_MAX };
        if !key.is_model_exact || is_used_up || !is_certain && !can_wait {
            return self.begin_expiring_key(mode, is_lease);
        }
        let wants_expiry = key.model.value_count() > 1 || !is_lease && rng.chance(300_000);
        if !is_certain || can_wait && key.is_verified && wants_expiry {
            let until_ms = if is_certain && rng.chance(300_000) {
                window.start() - MARGIN_MS - 1
            } else {
                window.end() + 1
            };
            key.is_verified &= rng.chance(700_000);
            return self
                .queue
                .push(self.now + 1 + (until_ms - now_ms) * MS, Event::ExpiringKeyOp(number));
        }
        if !key.is_verified {
            return self.read_expiring_key(number);
        }
        key.is_verified = false;
        key.began_ms = now_ms;
        let can_renew = !matches!(mode, Mode::Lww | Mode::Counter) && key.model.value_count() == 1;
        if is_lease && key.reads.len() == 1 && mode != Mode::Counter {
            let put =
                ModelWrite { action: WriteKind::Put(json!({"a": 0, "b": 0})), ..renewal(LEASE_MS) };
            return self.write_expiring_key(number, put, self.now);
        }
        if is_lease && can_renew && rng.chance(600_000) {
            let extension = renewal(*rng.pick(&RENEWAL_TTLS_MS));
            return self.write_expiring_key(number, extension, self.now);
        }
        let is_race = can_renew && rng.chance(300_000);
        let write = key.random_write(rng, OperationMix::new(&self.options), is_race);
        if is_race {
            let rival = renewal(*rng.pick(&TTLS_MS[1..]));
            self.write_expiring_key(number, rival, self.now - 5 * MS);
        }
        self.write_expiring_key(number, write, self.now);
    }

    fn read_expiring_key(&mut self, number: usize) {
        self.expiring_keys.keys[number].began_ms = self.true_ms(self.now);
        let get = GetRequest {
            bucket: bucket_name(self.expiring_keys.keys[number].model.mode),
            key: format!("{PREFIX}{number}").into(),
            timeout_ms: self.client_timeout_ms().min(TIMEOUT_MAX_MS),
            ..GetRequest::default()
        };
        self.send_expiry_request(number, None, Request::Get(get));
    }

    /// Sends a write whose operation id has the date `dated`, in simulated nanoseconds.
    fn write_expiring_key(&mut self, number: usize, write: ModelWrite, dated: u64) {
        let timeout_ms = self.client_timeout_ms().min(TIMEOUT_MAX_MS);
        let clients = &mut self.expiring_keys;
        let key = &mut clients.keys[number];
        let mode = key.model.mode;
        let (update, value) = match &write.action {
            WriteKind::Put(json) if mode == Mode::Counter => {
                (UpdateKind::Increment, Some(json.to_string()))
            }
            WriteKind::Put(json) => (UpdateKind::Set, Some(json.to_string())),
            WriteKind::Patch(json) => (UpdateKind::Patch, Some(json.to_string())),
            WriteKind::Renew => (UpdateKind::Renew, Some(String::new())),
            WriteKind::Delete => (UpdateKind::Set, None),
        };
        let read = write.read.as_ref();
        let mut request = WriteRequest {
            bucket: bucket_name(mode),
            key: format!("{PREFIX}{number}").into(),
            value: value.map(Into::into),
            update,
            ttl_ms: write.ttl_ms,
            if_version: read.and_then(|read| read.version).filter(|_| clients.rng.chance(500_000)),
            timeout_ms,
            ..WriteRequest::default()
        };
        if request.if_version.is_none() {
            request.condition = write.condition;
            request.context = read.map(|read| read.context.clone());
        }
        let id = clients.callers.begin_write(0, dated, self.options.wall_shift_ms);
        id.apply_to(&mut request, false);
        if mode != Mode::Strong {
            clients.keys_by_op_id.insert(id.id, number);
        }
        let index = key.pending.len();
        key.pending.push(PendingWrite { write, id: id.id, outcome: None });
        let request =
            if request.value.is_some() { Request::Put(request) } else { Request::Delete(request) };
        self.send_expiry_request(number, Some(index), request);
    }

    fn send_expiry_request(&mut self, number: usize, index: Option<usize>, request: Request) {
        let sites = &self.options.sites;
        let is_near = |node: &usize| sites.site(*node) == sites.client_site(number);
        let nodes: Vec<_> = (0..self.processes.len()).filter(is_near).collect();
        let node = *self.expiring_keys.rng.pick(&nodes);
        let serial = self.send_admin_to(node, request);
        self.expiring_keys.in_flight.insert(serial, (number, index));
    }

    /// Checks the result of a request, if one of these clients has sent it, and plans the next step.
    pub(crate) fn on_expiry_outcome(&mut self, serial: u64, result: &CallOutcome) {
        let now_ms = self.true_ms(self.now);
        let clients = &mut self.expiring_keys;
        let Some((number, index)) = clients.in_flight.remove(&serial) else {
            return;
        };
        let key = &mut clients.keys[number];
        let during = key.began_ms..=now_ms;
        let is_certain = key.model.advance(&during);
        let mut checked = Ok(());
        if let Some(index) = index {
            let outcome = WriteOutcome::of(result);
            key.pending[index].outcome = outcome;
            // In a slow race, the expiry that one write has set may pass before the other is applied.
            let is_slow_race = key.pending.len() > 1 && key.began_ms + TOLERANCE_MS < now_ms;
            key.is_model_exact &= outcome.is_some() && is_certain && !is_slow_race;
            if clients.in_flight.values().any(|(other, _)| *other == number) {
                return;
            }
            if key.is_model_exact {
                clients.writes += key.pending.len() as u64;
                let has_exact_dates = self.options.dated_ids && !self.options.classes.clock;
                checked = key.check_writes(&during, has_exact_dates);
            }
        } else if let Some(Response::Got(got)) = result.response()
            && key.is_model_exact
            && is_certain
        {
            clients.reads += 1;
            checked = key.check_read(got);
        }
        let holds_lease = key.is_lease && key.is_verified && key.reads.len() == 2;
        let checked = checked.map_err(|problem| {
            let ExpiringKey { model, pending, .. } = key;
            let detail =
                format!("{PREFIX}{number} during {during:?}: {problem}; {model:?}, {pending:?}");
            Violation::new(GUARANTEE, self.now, detail)
        });
        let pause = if holds_lease {
            clients.rng.between(LEASE_MS / 3, LEASE_MS * 3 / 5) * MS
        } else {
            50 * MS + clients.rng.exponential(100 * MS)
        };
        self.queue.push(self.now + pause, Event::ExpiringKeyOp(number));
        self.record_check(checked);
    }

    /// Reads each key once more, after the replicas have removed the expired values from their disks.
    pub(crate) fn read_expiring_keys(&mut self) {
        for number in 0..self.expiring_keys.keys.len() {
            if self.expiring_keys.keys[number].is_model_exact {
                self.read_expiring_key(number);
                self.run_until(self.now + MS);
            }
        }
    }
}
