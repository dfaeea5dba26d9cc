//! A client that restores backups into a strict bucket of each mode, and checks the result of every write.
//!
//! It alternates between writing and reading one key. A read must return exactly the values, expiry times and
//! conflicts of the last acknowledged write. After an unknown outcome, it must return all of that write or
//! none of it. Invalid writes, and restores with an outdated context, must fail and change nothing.
//!
//! Some documents have so many fields that their contexts group the field hashes. The client edits these with
//! outdated contexts, and no edit may undo another.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_model::storage::RecordKey;
use quorate_wire::{
    Condition, Conflicts, ErrorCode, GetReply, GetRequest, Mode, Request, Response, Restore,
    RestoredSibling, UpdateKind, WriteGuard, WriteRequest,
};
use serde_json::{Value, json};

use crate::{
    clients::{
        expiring_keys::bucket_name, op_ids_and_node_affinity::ClientBehaviour,
        workload::CallOutcome,
    },
    options::Options,
    oracle::{Violation, exempt_if},
    world::{Event, World, rng::Rng},
};

const GUARANTEE: &str = "restores and rejected writes (P1, P6)";
const PREFIX: &str = "restored-";
const MODES: [Mode; 6] =
    [Mode::Siblings, Mode::Lww, Mode::Counter, Mode::Document, Mode::Document, Mode::Strong];
/// The approximate number of requests in a run.
const REQUESTS_PER_RUN: u64 = 150;
const WRITES_PER_KEY: u64 = 6;
const LARGE_DOCUMENT_FIELDS: u64 = 130;
const TIMEOUT_MAX_MS: u32 = 1_000;
/// No restored value expires during a run.
const TTL_MS: u64 = 36_000_000;

/// The backed-up state of one key.
#[derive(Clone, Debug, Default, PartialEq)]
struct KeyBackup {
    /// Each value with its expiry time, in ascending order.
    values: Vec<(Value, Option<u64>)>,
    conflicts: Conflicts,
}

#[derive(Debug)]
struct RestoredKey {
    mode: Mode,
    is_large: bool,
    expected: KeyBackup,
    /// The result of the last write while its outcome is unknown. It is `None` for a write that must fail.
    pending: Option<KeyBackup>,
    /// The context of the last read, and that of a read before the last change.
    context: Option<Bytes>,
    outdated_context: Option<Bytes>,
    /// The first read of a large document, on which all edits are based.
    first_read: Option<(Value, Option<Bytes>)>,
    writes: u64,
    is_verified: bool,
    /// For each operation id that a node has applied: the value of `writes` at that time.
    applied: BTreeMap<u128, u64>,
    /// The first write that two coordinators have applied. A later write may have seen only one copy.
    first_duplicate: Option<u64>,
}

#[derive(Debug)]
pub(crate) struct RestoreClient {
    rng: Rng,
    callers: ClientBehaviour,
    keys: Vec<RestoredKey>,
    /// The open requests with the numbers of their keys, by serial number.
    in_flight: BTreeMap<u64, (usize, Request)>,
    /// Counts for the summary of the run.
    pub(crate) counts: BTreeMap<&'static str, u64>,
}

impl KeyBackup {
    fn of(got: &GetReply) -> Self {
        let mut backup = Self::default();
        for version in &got.siblings {
            let text = version.value.as_deref().unwrap_or_default();
            let value = serde_json::from_slice(text).unwrap_or_default();
            backup.values.push((value, version.expires_at_ms));
            backup.conflicts.extend(version.conflicts.clone());
        }
        backup.values.sort_by_key(|(value, _)| value.as_u64());
        backup
    }

    /// Turns `write` into a request that restores this backup.
    fn restore(&self, write: WriteRequest, began_ms: u64) -> Request {
        let siblings = self.values[1..].iter().map(|(value, expiry)| RestoredSibling {
            value: value.to_string().into(),
            expires_at_ms: *expiry,
            content_type: None,
        });
        let (value, expiry) = &self.values[0];
        Request::Restore(WriteRequest {
            value: Some(value.to_string().into()),
            expires_at_ms: *expiry,
            restore: Some(Box::new(Restore {
                began_ms: Some(began_ms),
                siblings: siblings.collect(),
                conflicts: self.conflicts.clone(),
            })),
            ..write
        })
    }
}

impl RestoredKey {
    fn new(mode: Mode, is_large: bool) -> Self {
        Self {
            mode,
            is_large,
            expected: KeyBackup::default(),
            pending: None,
            context: None,
            outdated_context: None,
            first_read: None,
            writes: 0,
            is_verified: true,
            applied: BTreeMap::new(),
            first_duplicate: None,
        }
    }

    fn is_finished(&self) -> bool {
        self.is_verified
            && (self.writes >= WRITES_PER_KEY
                || self.pending.is_some()
                || self.first_duplicate.is_some())
    }

    /// Draws a backup whose values differ from those of all earlier writes.
    fn random_backup(&self, rng: &mut Rng, now_ms: u64) -> KeyBackup {
        let first = 100 * self.writes;
        let others = first + 1..=first + rng.below(4);
        let mut expiry = || rng.chance(300_000).then_some(now_ms + TTL_MS);
        let mut backup = KeyBackup::default();
        if self.is_large {
            let fields = (0..LARGE_DOCUMENT_FIELDS).map(|field| (field.to_string(), first));
            backup.values.push((fields.collect(), None));
        } else if self.mode == Mode::Document {
            let document = json!({first.to_string(): [{"c": null}], "a": {"b": first}});
            backup.values.push((document, expiry()));
            for other in others {
                for path in ["/a", "/a/b"] {
                    let values = backup.conflicts.entry(path.to_owned()).or_default();
                    values.push(other.to_string().into());
                }
            }
        } else {
            let numbers = [first].into_iter().chain(others.filter(|_| self.mode == Mode::Siblings));
            backup.values.extend(numbers.map(|number| (json!(number), expiry())));
        }
        backup
    }

    /// Completes `write` as the key's next write, and records the result that it must have.
    fn next_write(&mut self, rng: &mut Rng, mut write: WriteRequest, now_ms: u64) -> Request {
        self.writes += 1;
        self.is_verified = false;
        write.context.clone_from(&self.context);
        let choice = (!self.expected.values.is_empty()).then(|| rng.below(5));
        if choice == Some(0) {
            return invalid_write(rng, self.mode, write);
        }
        if choice == Some(1) {
            write.context.clone_from(&self.outdated_context);
            return self.random_backup(rng, now_ms).restore(write, now_ms);
        }
        let Some((mut document, context)) = self.first_read.clone() else {
            let backup = self.random_backup(rng, now_ms);
            return self.pending.insert(backup).restore(write, now_ms);
        };
        let merged = self.pending.insert(self.expected.clone());
        // With this many fields, two edits often change the same group of hashes.
        for field in (0..LARGE_DOCUMENT_FIELDS).filter(|field| field % 10 == self.writes) {
            document[field.to_string()] = json!(self.writes);
            merged.values[0].0[field.to_string()] = json!(self.writes);
        }
        Request::Put(WriteRequest {
            value: Some(document.to_string().into()),
            context,
            ttl_ms: Some(0),
            ..write
        })
    }

    fn check_read(&mut self, got: &GetReply) -> Result<(), String> {
        let found = KeyBackup::of(got);
        self.is_verified = true;
        self.context.clone_from(&got.context);
        if self.is_large && self.first_read.is_none() {
            self.first_read =
                found.values.first().map(|(value, _)| (value.clone(), got.context.clone()));
        }
        if found == self.expected || self.pending.as_ref() == Some(&found) {
            return Ok(());
        }
        Err(format!("a read returned {found:?}"))
    }

    fn check_acknowledged(&mut self, request: &Request) -> Result<(), String> {
        self.expected =
            self.pending.take().ok_or_else(|| format!("{request:?} had to be rejected"))?;
        self.outdated_context = self.context.take();
        Ok(())
    }
}

/// Completes `write` in a way that a bucket of this mode must reject.
fn invalid_write(rng: &mut Rng, mode: Mode, mut write: WriteRequest) -> Request {
    write.value = Some("{}".into());
    match (rng.below(10), mode) {
        (0, _) => return Request::Delete(write),
        (1, _) => write.value = None,
        (2, _) => write.restore = Some(Box::default()),
        (3, _) => {
            write.update = *rng.pick(&[UpdateKind::Renew, UpdateKind::Add, UpdateKind::Expire]);
        }
        (4, _) => {
            write.condition = Condition::IfMatch;
            write.context = None;
        }
        (5, _) => write.guard = Some(WriteGuard::BucketId(u64::MAX)),
        (_, Mode::Document) => {
            write.value = Some((*rng.pick(&["[]", r#"{"a":"#, r#"{"a":1,"a":2}"#])).into());
        }
        // The values in these modes are numbers, so even a strong key cannot be patched.
        (_, Mode::Siblings | Mode::Lww | Mode::Strong) => write.update = UpdateKind::Patch,
        (_, Mode::Counter) => write.value = Some("1".into()),
    }
    Request::Put(write)
}

impl RestoreClient {
    pub(crate) fn new(options: &Options) -> Self {
        Self {
            rng: Rng::new(options.seed, 0x4e51),
            callers: ClientBehaviour::new(options, 0x4e52),
            keys: Vec::new(),
            in_flight: BTreeMap::new(),
            counts: BTreeMap::new(),
        }
    }

    /// Records that a node has applied an operation.
    pub(crate) fn record_applied(&mut self, record: &RecordKey, id: u128) {
        let name = str::from_utf8(&record.key).unwrap_or_default();
        if let Some(Ok(number)) = name.strip_prefix(PREFIX).map(str::parse::<usize>)
            && let Some(key) = self.keys.get_mut(number)
        {
            let earlier = key.applied.insert(id, key.writes);
            key.first_duplicate = key.first_duplicate.into_iter().chain(earlier).min();
        }
    }
}

impl World {
    /// Schedules the client's next request. It uses the buckets of the expiring keys, if the run has them.
    pub(crate) fn plan_restore(&mut self) {
        if self.faults_on && self.options.data.expiring_keys && !self.options.sites.is_on() {
            let pause = 1 + self.restores.rng.exponential(self.options.duration / REQUESTS_PER_RUN);
            self.queue.push(self.now + pause, Event::Restore);
        }
    }

    /// Sends the client's next request.
    pub(crate) fn continue_restores(&mut self) {
        if !self.faults_on {
            return;
        }
        let now_ms = self.true_ms(self.now);
        let timeout_ms = self.client_timeout_ms().min(TIMEOUT_MAX_MS);
        let RestoreClient { rng, callers, keys, .. } = &mut self.restores;
        if keys.last().is_none_or(RestoredKey::is_finished) {
            let focus = self.options.focus.as_ref();
            let mode = focus.map_or_else(|| *rng.pick(&MODES), |focus| focus.mode);
            let is_large =
                mode == Mode::Document && self.options.has_default_limits() && rng.chance(300_000);
            keys.push(RestoredKey::new(mode, is_large));
        }
        let number = keys.len() - 1;
        let key = &mut keys[number];
        let bucket = bucket_name(key.mode);
        let mut nodes = self.processes.iter().filter_map(|process| process.machine.as_ref());
        let known = nodes.find_map(|node| node.state_view().find_bucket(&bucket));
        let Some(known) = known.filter(|_| key.is_verified) else {
            return self.read_restored_key(number);
        };
        let mut write = WriteRequest {
            bucket,
            key: format!("{PREFIX}{number}").into(),
            guard: Some(WriteGuard::BucketId(known.id.0)),
            timeout_ms,
            ..WriteRequest::default()
        };
        callers.begin_write(0, self.now, self.options.wall_shift_ms).apply_to(&mut write, false);
        let request = key.next_write(rng, write, now_ms);
        self.send_restore_request(number, request);
    }

    fn read_restored_key(&mut self, number: usize) {
        let get = GetRequest {
            bucket: bucket_name(self.restores.keys[number].mode),
            key: format!("{PREFIX}{number}").into(),
            timeout_ms: self.client_timeout_ms().min(TIMEOUT_MAX_MS),
            all_conflicts: self.restores.rng.chance(500_000),
            ..GetRequest::default()
        };
        self.send_restore_request(number, Request::Get(get));
    }

    fn send_restore_request(&mut self, number: usize, request: Request) {
        let node = self.restores.rng.index(self.processes.len());
        let serial = self.send_admin_to(node, request.clone());
        self.restores.in_flight.insert(serial, (number, request));
    }

    /// Checks the result of a request, if this client has sent it, and plans the next one.
    pub(crate) fn on_restore_outcome(&mut self, serial: u64, outcome: &CallOutcome) {
        let RestoreClient { rng, keys, in_flight, counts, .. } = &mut self.restores;
        let Some((number, mut request)) = in_flight.remove(&serial) else {
            return;
        };
        let key = &mut keys[number];
        let is_rejected = matches!(outcome, CallOutcome::ConnectionRefused)
            || matches!(outcome.response(), Some(Response::Error(error))
                if error.code != ErrorCode::UnknownOutcome);
        let is_written = matches!(outcome.response(), Some(Response::Written(_)));
        let is_resent = matches!(&request, Request::Restore(write) if write.resent);
        // The attempts of a restore are certain to share an operation id only if they have the same date.
        let may_resend = self.faults_on && self.options.dated_ids && !self.options.classes.clock;
        let mut count = |name| *counts.entry(name).or_default() += 1;
        let mut checked = Ok(());
        if let Some(Response::Got(got)) = outcome.response() {
            count("restore_reads");
            checked = key.check_read(got);
        } else if let Request::Restore(write) = &mut request
            && may_resend
            && !is_resent
            && !is_rejected
            && key.pending.is_some()
            && (!is_written || rng.chance(200_000))
        {
            count("restores_resent");
            write.retry = true;
            write.resent = true;
            return self.send_restore_request(number, request);
        } else if is_written {
            count(if key.first_read.is_some() { "large_document_edits" } else { "restores" });
            checked = key.check_acknowledged(&request);
        } else if is_rejected && !is_resent && !matches!(request, Request::Get(_)) {
            key.pending = None;
        }
        if let Err(problem) = checked
            && !exempt_if(
                key.first_duplicate.is_some_and(|write| write < key.writes),
                GUARANTEE,
                "an earlier write was applied twice",
            )
        {
            let detail = format!("{PREFIX}{number}: {problem}; {key:?}");
            self.record_check(Err(Violation::new(GUARANTEE, self.now, detail)));
        }
        self.plan_restore();
    }

    /// Reads each key once more, after the replicas have converged.
    pub(crate) fn read_restored_keys(&mut self) {
        for number in 0..self.restores.keys.len() {
            self.read_restored_key(number);
            self.run_until(self.now + 1_000_000);
        }
    }
}
