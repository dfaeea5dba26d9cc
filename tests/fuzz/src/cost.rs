//! Searches for histories of one key in which a step takes superlinear work.
//!
//! The first byte of an input selects the mode. Each further group of six bytes is a [`Step`] at one of four
//! replicas. Every function that a node would call under its lock is measured by [`count_comparisons`], and
//! must stay within a multiple of the encoded size of its request and records.

use bytes::Bytes;
use quorate_model::{
    json::FIELDS_MAX,
    storage::{
        BucketId, RecordKey,
        format::{self, Record},
    },
    versions::{
        ClientPutOrDelete, ClientWriteOutcome, DotAllocator, Rejection, RetryStatus, VersionSet,
        WriteConstraints, count_comparisons,
        counter::{IncrementAckState, IncrementIdentity, IncrementRetention, TtlWindowEnd},
        fixtures::{self, NOW_MS},
        mode::{
            backup_restore::{NO_WRITE_CHECKS, RestoreMethod, RestorePayload},
            document::{
                self,
                edit::{EditKind, EditOptions},
            },
            or_set,
            siblings::{self, ttl_renewal},
        },
    },
};
use quorate_wire::{BucketInfo, Mode, Restore, RestoredSibling, WriteRequest};

/// The bound on a function's comparisons: this many, and `COMPARISONS_PER_BYTE` for its inputs and output.
const COMPARISONS_BASE: u64 = 2_000;
const COMPARISONS_PER_BYTE: u64 = 6;
/// An input ends once its writes have produced records of this many bytes in total.
const WRITTEN_BYTES_MAX: usize = 2 << 20;
const STEPS_MAX: usize = 24;

const KEY: RecordKey = RecordKey::new(1, BucketId(1), Bytes::from_static(b"k"));
const MODES: [Mode; 3] = [Mode::Siblings, Mode::Document, Mode::Counter];
const CHECKS: WriteConstraints = WriteConstraints { siblings_max: 1_000, ..NO_WRITE_CHECKS };
const TTL_MS: u64 = 10_000;

// The actions of a step. In a counter, the first two are increments, and a renewal is a compaction.
const PUT: u8 = 0;
const PATCH_OR_ADD: u8 = 1;
const DELETE: u8 = 2;
const RENEW: u8 = 3;
const RESTORE: u8 = 4;
const MERGE: u8 = 5;
const EXPIRE: u8 = 6;

// The flags of a write.
const WITH_CONTEXT: u8 = 1;
const BLIND: u8 = 2;
/// Each repetition is dated before the previous one.
const BACKDATED: u8 = 4;
const RESENT: u8 = 8;
const WITH_TTL: u8 = 16;
/// The operation ids depend only on the shape, so that another replica can apply the same writes.
const SHARED_IDS: u8 = 32;
/// The node restarts before each repetition.
const NEW_ACTOR: u8 = 64;
/// Each repetition writes other fields.
const NEW_FIELDS: u8 = 128;

/// An action that one replica repeats.
#[derive(Clone, Copy)]
struct Step {
    action: u8,
    flags: u8,
    replica: usize,
    /// The replica whose state is merged, or supplies the context.
    source: usize,
    /// The number of writes, or of the concurrent values in a restore. Up to 4,065.
    count: usize,
    /// The number of fields, and of the objects around them.
    width: usize,
    depth: usize,
}

impl Step {
    fn new([action, flags, replicas, count, width, depth]: [u8; 6]) -> Self {
        Self {
            action: action % 7,
            flags,
            replica: usize::from(replicas % 4),
            source: usize::from((replicas ^ replicas >> 2) % 4),
            count: 1 + usize::from(count).pow(2) / 16,
            width: 1 + usize::from(width).pow(2) / 64,
            depth: usize::from(depth % 32),
        }
    }

    const fn has(self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    fn document(self, number: usize) -> String {
        let first = if self.has(NEW_FIELDS) { number * self.width } else { 0 };
        let fields = (first..first + self.width).map(|field| format!(r#""{field}":{number}"#));
        let fields = fields.collect::<Vec<_>>().join(",");
        format!("{}{{{fields}}}{}", r#"{"0":"#.repeat(self.depth), "}".repeat(self.depth))
    }
}

/// Runs `work`, whose inputs have `bytes`. `output_bytes` measures its result.
fn measure<T>(
    name: &str,
    bytes: usize,
    work: impl FnOnce() -> T,
    output_bytes: impl FnOnce(&T) -> usize,
) -> T {
    let (result, comparisons) = count_comparisons(work);
    let bytes = (bytes + output_bytes(&result)) as u64;
    assert!(
        comparisons <= COMPARISONS_BASE + COMPARISONS_PER_BYTE * bytes,
        "{name} takes {comparisons} comparisons for {bytes} bytes"
    );
    result
}

fn encode(state: &VersionSet) -> Bytes {
    format::encode(&KEY, &Record::from_version_set(state.clone()))
}

struct Replica {
    state: VersionSet,
    /// The size of the encoded state.
    bytes: usize,
    allocator: DotAllocator,
}

struct History {
    mode: Mode,
    replicas: [Replica; 4],
    now_ms: u64,
    last_op_id: u128,
    written_bytes: usize,
}

impl History {
    fn new(mode: Mode) -> Self {
        let replicas = [1, 2, 3, 4].map(|node| Replica {
            state: VersionSet::new(),
            bytes: 0,
            allocator: DotAllocator::new(fixtures::uuid(node), 1, u64::MAX),
        });
        Self { mode, replicas, now_ms: NOW_MS, last_op_id: 1 << 32, written_bytes: 0 }
    }

    fn run_step(&mut self, step: Step) {
        self.now_ms += 1;
        match step.action {
            MERGE => self.merge(step),
            EXPIRE => {
                self.now_ms += TTL_MS * step.count as u64;
                let now_ms = self.now_ms;
                self.change("an expiry", step, 0, |state, _| {
                    let mut state = state?.clone();
                    state.expire(now_ms).then_some(state)
                });
            }
            RENEW if self.mode == Mode::Counter => self.compact_counter(step),
            RESTORE if self.mode != Mode::Counter => self.restore(step),
            _ => {
                for number in 0..step.count {
                    if self.written_bytes < WRITTEN_BYTES_MAX {
                        self.write(step, number);
                    }
                }
            }
        }
        self.read(step);
    }

    /// Replaces a replica's state by the result of `work`, if any. Its other inputs have `bytes`.
    fn change(
        &mut self,
        name: &str,
        step: Step,
        bytes: usize,
        work: impl FnOnce(Option<&VersionSet>, &mut DotAllocator) -> Option<VersionSet>,
    ) {
        let Replica { state, bytes: state_bytes, allocator } = &mut self.replicas[step.replica];
        let local = Some(&*state).filter(|state| !state.version_vector().is_empty());
        let bytes = bytes + *state_bytes;
        let resize = |new: &Option<VersionSet>| {
            *state_bytes = new.as_ref().map_or(*state_bytes, |new| encode(new).len());
            *state_bytes
        };
        if let Some(new) = measure(name, bytes, || work(local, allocator), resize) {
            *state = new;
        }
        self.written_bytes += bytes.max(*state_bytes);
    }

    /// Returns the write with this number, and the size of its value and context.
    fn request(&mut self, step: Step, number: usize) -> (ClientPutOrDelete, usize) {
        let value = match (step.action, self.mode) {
            (DELETE, _) => None,
            (_, Mode::Document) => Some(step.document(number)),
            (PATCH_OR_ADD, _) => Some(String::new()),
            _ => Some(step.depth.to_string()),
        };
        self.last_op_id += 1;
        let shared_id = (step.width << 16 | number) as u128;
        let id = if step.has(SHARED_IDS) { shared_id } else { self.last_op_id };
        let written_at_ms = self.now_ms - if step.has(BACKDATED) { number as u64 } else { 0 };
        let mut write = ClientPutOrDelete {
            written_at_ms,
            now_ms: self.now_ms,
            expires_at_ms: step.has(WITH_TTL).then_some(self.now_ms + TTL_MS),
            sent_ms: step.has(RESENT).then_some(written_at_ms),
            retry: if step.has(RESENT) { RetryStatus::Resent } else { RetryStatus::No },
            ..fixtures::write(id, value.as_deref())
        };
        let mut bytes = value.map_or(0, |value| value.len());
        if step.has(WITH_CONTEXT) {
            write.context = self.replicas[step.source].state.context_at_time(self.now_ms);
            bytes += 24 * (write.context.vector.len() + write.context.seen_ops.len());
        }
        (write, bytes)
    }

    fn write(&mut self, step: Step, number: usize) {
        let (write, bytes) = self.request(step, number);
        let (mode, op, request_hash, now_ms) =
            (self.mode, write.op, write.request_hash, self.now_ms);
        self.change("a write", step, bytes, |local, allocator| {
            if step.has(NEW_ACTOR) {
                allocator.retire_actors();
            }
            let outcome = match (mode, step.action) {
                (Mode::Counter, _) => return write_counter(local, allocator, &write),
                (Mode::Document, _) => {
                    document::write::apply(local, allocator, write, &CHECKS, edit_options(step))
                }
                (_, PATCH_OR_ADD) => or_set::add(local, allocator, write, &CHECKS),
                (_, RENEW) => ttl_renewal::renew(local, allocator, write, &CHECKS),
                _ => siblings::put(local, allocator, write, &CHECKS),
            };
            let mut state = new_state(outcome)?;
            if step.has(RESENT) {
                state.record_write_as_retry(op, request_hash, now_ms);
            }
            if let Some(before) = local {
                let mut delta = state.delta_since(before, &[op]);
                delta.partial.omit_unchanged_fields(before);
                let _ = delta.partial.fill_delta_from_local(&delta.base, Some(before));
            }
            Some(state)
        });
    }

    /// Restores `count` siblings, or a document with about as many conflicts.
    fn restore(&mut self, step: Step) {
        let (mut write, mut bytes) = self.request(step, 0);
        let mut restore = Restore::default();
        if self.mode == Mode::Document {
            let parent = "/0".repeat(step.depth);
            let mut pointers: Vec<_> = (0..step.width).map(|at| format!("{parent}/{at}")).collect();
            pointers.extend((step.has(NEW_FIELDS) && step.depth > 0).then_some(parent));
            let values = (0..step.count.div_ceil(step.width)).map(|n| Bytes::from(n.to_string()));
            for pointer in pointers {
                bytes += pointer.len() + values.clone().map(|text| 2 + text.len()).sum::<usize>();
                restore.conflicts.insert(pointer, values.clone().collect());
            }
        } else {
            let sibling = RestoredSibling {
                value: write.value.clone().unwrap(),
                expires_at_ms: write.expires_at_ms,
                content_type: None,
            };
            restore.siblings = vec![sibling; step.count];
            bytes += 8 * step.count;
        }
        let bucket = BucketInfo { mode: self.mode, ..BucketInfo::default() };
        let now_ms = self.now_ms;
        restore.began_ms = step.has(BACKDATED).then_some(2 * NOW_MS - now_ms);
        self.change("a restore", step, bytes, |local, allocator| {
            let request = WriteRequest::default();
            let payload = RestorePayload::new(&bucket, &request, &restore, now_ms, write.retry);
            let payload = payload.unwrap();
            write.op = payload.derive_op_id(u64::try_from(write.op.id).unwrap(), None, now_ms);
            write.sent_ms = None;
            if local.is_some_and(|local| payload.is_already_restored(local, &write)) {
                return None;
            }
            payload.check_restore_preconditions(local, &write, &CHECKS).ok()?;
            new_state(match &payload.restore_as {
                RestoreMethod::Document(conflicts) => {
                    payload.restore_document(local, allocator, &write, conflicts)
                }
                _ => Ok(payload.restore_versions(local, allocator, write)),
            })
        });
    }

    fn merge(&mut self, step: Step) {
        let Replica { state, bytes, .. } = &self.replicas[step.source];
        let (theirs, bytes) = (state.clone(), *bytes);
        self.change("a digest read", step, bytes, |local, _| {
            let _ = local?.merged_with_valueless_state(&theirs.without_values());
            local?.has_all_versions_of(&theirs);
            None
        });
        self.change("a merge", step, bytes, |local, _| {
            let mut state = local.cloned().unwrap_or_default();
            state.merge(&theirs).then_some(state)
        });
    }

    /// Proposes and checks a compaction. It is not committed, because that needs a vote of all replicas.
    fn compact_counter(&mut self, step: Step) {
        let upto_ms = self.now_ms - step.count as u64;
        self.change("a compaction", step, 0, |local, _| {
            let counter = local?.counter()?;
            let base = counter.propose_compaction(&[1, 2, 3].map(fixtures::uuid), upto_ms)?;
            counter.compaction_input_hash(&base).unwrap();
            let mut compacted = counter.clone();
            compacted.commit_compaction(base.clone());
            compacted.base = base;
            let _ = compacted.delete(&counter.causal_context());
            None
        });
    }

    fn read(&self, step: Step) {
        let Replica { state, bytes, .. } = &self.replicas[step.replica];
        let read = || {
            let state = format::decode(&KEY, &encode(state)).unwrap().version_set;
            let visible = state.state_visible_at(self.now_ms);
            let values = visible.visible_values(self.now_ms).count();
            (values, visible.context_at_time(self.now_ms), visible.conflicts())
        };
        measure("a read", *bytes, read, |_| *bytes);
        measure("garbage collection", *bytes, || state.with_pruned_vector(), |_| *bytes);
    }
}

fn new_state(outcome: Result<ClientWriteOutcome, Rejection>) -> Option<VersionSet> {
    match outcome {
        Ok(ClientWriteOutcome::NewVersion { version_set, .. }) => Some(version_set),
        _ => None,
    }
}

fn edit_options(step: Step) -> EditOptions {
    let kind = match (step.action, step.has(BLIND), step.has(WITH_CONTEXT)) {
        (PUT, false, _) => EditKind::Put,
        (PUT, true, false) => EditKind::BlindPut,
        (PUT, true, true) => EditKind::PutAllFields,
        (PATCH_OR_ADD, true, false) => EditKind::BlindPatch,
        (PATCH_OR_ADD, ..) => EditKind::Patch,
        (DELETE, ..) => EditKind::Delete,
        _ => EditKind::Renew,
    };
    EditOptions {
        kind,
        sets_expiry: step.has(WITH_TTL) || kind == EditKind::Renew,
        removes_without_context: false,
        bytes_max: 1 << 20,
        fields_max: FIELDS_MAX,
    }
}

/// Applies an increment, or a delete if the write has no value.
fn write_counter(
    local: Option<&VersionSet>,
    allocator: &mut DotAllocator,
    write: &ClientPutOrDelete,
) -> Option<VersionSet> {
    let mut counter = local.and_then(VersionSet::counter).cloned().unwrap_or_default();
    let (actor, _) = allocator.actor_for_write(local.map(VersionSet::version_vector)).unwrap();
    counter.expire(write.now_ms);
    if write.value.is_some() {
        let increment = IncrementIdentity { op: write.op.hash(), amount: 1 };
        let (at_ms, is_resent) = (write.written_at_ms, write.retry.is_resent());
        counter.check_retry_is_safe(increment, at_ms, is_resent).ok()?;
        counter.within_subtotal_limit(actor, 256).then_some(())?;
        let end = write.expires_at_ms.map_or(TtlWindowEnd::NEVER_EXPIRES, TtlWindowEnd);
        counter.assign_subtotal_to_ttl_window(actor, end, 0);
        let retention = IncrementRetention::with_recent_max(128);
        let acknowledged = |_| IncrementAckState::Acknowledged;
        counter
            .apply_increment(actor, increment, at_ms, is_resent, retention, acknowledged)
            .ok()?;
    } else {
        counter.delete(write.context.counter.as_ref()?).ok()?;
        counter.next_dot(actor);
    }
    Some(VersionSet::from_counter(counter))
}

pub(crate) fn run(input: &[u8]) -> Option<()> {
    let (mode, steps) = input.split_first()?;
    let mut history = History::new(MODES[usize::from(*mode) % MODES.len()]);
    for step in steps.as_chunks().0.iter().take(STEPS_MAX) {
        if history.written_bytes < 2 * WRITTEN_BYTES_MAX {
            history.run_step(Step::new(*step));
        }
    }
    (history.written_bytes > 0).then_some(())
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    const SIBLINGS: u8 = 0;
    const DOCUMENT: u8 = 1;
    const COUNTER: u8 = 2;
    let input = |mode, steps: &[[u8; 6]]| [&[mode], steps.as_flattened()].concat();
    let once = |action, flags| [action, flags, 0, 0, 0, 0];
    let restore = |flags, replica| [RESTORE, flags, replica, 180, 0, 0];
    let [merge_into_0, merge_into_1] = [4, 5].map(|replicas| [MERGE, 0, replicas, 0, 0, 0]);
    let delete = once(DELETE, WITH_CONTEXT);
    vec![
        input(SIBLINGS, &[restore(0, 0), restore(0, 1), merge_into_0]),
        input(SIBLINGS, &[restore(0, 0), merge_into_1, once(RENEW, WITH_TTL), merge_into_1]),
        input(SIBLINGS, &[restore(WITH_TTL, 0), once(EXPIRE, 0), once(PUT, 0)]),
        input(SIBLINGS, &[restore(0, 0), restore(0, 1), merge_into_0, [DELETE, 1, 4, 0, 0, 0]]),
        input(SIBLINGS, &[[PATCH_OR_ADD, RESENT | NEW_ACTOR, 0, 40, 0, 0], merge_into_1, delete]),
        // A replica repeats a restore that it has missed, with a context that has seen it.
        input(
            SIBLINGS,
            &[0, 5].map(|replicas| [RESTORE, SHARED_IDS | WITH_CONTEXT, replicas, 100, 0, 0]),
        ),
        input(DOCUMENT, &[[RESTORE, 0, 0, 60, 0, 0]]),
        input(DOCUMENT, &[restore(0, 0), restore(0, 1), merge_into_0, once(PUT, RESENT), delete]),
        input(DOCUMENT, &[[PUT, BLIND | WITH_CONTEXT | BACKDATED, 0, 40, 0, 0], merge_into_1]),
        input(DOCUMENT, &[[PATCH_OR_ADD, NEW_ACTOR | NEW_FIELDS, 0, 60, 16, 2]]),
        input(COUNTER, &[[PUT, RESENT | NEW_ACTOR, 0, 63, 0, 0], once(RENEW, 0), delete]),
        input(COUNTER, &[0, 1].map(|replica| [PUT, SHARED_IDS, replica, 40, 0, 0])),
    ]
}
