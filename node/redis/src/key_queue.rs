//! The per-key queue of Redis commands.
//!
//! A queue executes its waiting commands as a batch: it reads the value, applies the commands in order, and
//! writes the result if the key still has the version that was read. Otherwise it retries. Each command is
//! therefore atomic, although every node has its own queue, and a hot key needs only one write for many
//! commands.
//!
//! The queue skips the read where it can: after its own last write, before a command that replaces
//! the value, and for increments, which the key's replicas add up themselves.
//!
//! A script or transaction that runs out of time or memory is rolled back, and deferred until the server can
//! provide more.
//!
//! In buckets that are not strong, two nodes can both pass the condition during a failure. Then the bucket's
//! mode decides what is kept.

mod error_replies;
mod memory_accounting;
mod write_request;

use std::collections::VecDeque;

use bytes::Bytes;
use quorate_wire::{
    ErrorCode, GetReply, GetRequest, Mode, Name, Request, Response, UpdateKind, WriteReply,
    WriteRequest, frame::VALUE_BYTES_MAX,
};

pub use self::error_replies::{error_if_siblings_conflict, error_reply, key_siblings_error};
use crate::{
    command::{EffectOnValue, KeyCommand, PutWithCausalContext},
    commands::CommandEnv,
    document_as_hash,
    resp::Reply,
    value::{KeyState, Value},
};

/// The maximum number of submissions (commands or transactions) that share one write of the key.
const COMMAND_GROUPS_PER_BATCH_MAX: usize = 256;
/// The maximum number of retries of a conditional write that fails because another node wrote the key first.
const CONFLICT_RETRIES_MAX: u32 = 200;
/// The longest time for such retries, in milliseconds.
const CONFLICT_RETRY_MS_MAX: u64 = 5_000;
/// The most work (commands times bytes of value) that `advance` may do on a thread that serves
/// requests. That takes a few milliseconds at most; heavier calls need a separate thread.
const REQUEST_THREAD_WORK_MAX: usize = 256 << 10;
/// The maximum total size of a transaction's replies, in bytes. A batch of commands is also cut off at this
/// size, and the remaining commands go into the next batch.
pub const REPLIES_BYTES_MAX: usize = 16 << 20;
/// An upper bound on the bytes that a command adds to a value beyond its arguments, such as a sum's digits.
const VALUE_GROWTH_BYTES_MAX: usize = 512;
/// The timeout of each read or write that a key's queue sends to the Quorate node, in milliseconds.
pub const NODE_REQUEST_TIMEOUT_MS: u32 = 5_000;

/// The replies to a command or transaction. `Ok(None)` if a `WATCH` aborted the transaction; `Err` if
/// the cluster failed.
pub type CommandReplies = Result<Option<Vec<Reply>>, Reply>;

/// Commands that are applied to a key atomically: a single command, or a transaction.
#[derive(Debug)]
pub struct AtomicCommandGroup<W> {
    /// The recipient of the replies.
    pub waiter: W,
    /// The commands, in order.
    pub steps: Vec<KeyCommand>,
    /// For a transaction after `WATCH`: the version that the key must still have.
    pub watched_version: Option<u64>,
}

/// Why a script or transaction was rolled back and deferred.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeferralReason {
    /// The [deadline](CommandEnv::deadline) has passed.
    Time,
    /// The memory for replies of this many bytes could not be reserved.
    Memory(usize),
}

/// The result of [`KeyQueue::advance`]: the next request to send, and the finished commands.
#[derive(Debug)]
pub struct KeyQueueOutput<W> {
    /// The next read or write to send to the Quorate node; pass the response to
    /// [`KeyQueue::advance`]. `None` if no command waits, so the queue can be dropped.
    pub request: Option<Request>,
    /// The finished Redis commands and transactions: each one's recipient, with its replies.
    pub done: Vec<(W, CommandReplies)>,
}

/// The state, version and context of a key before a batch of commands is applied.
#[derive(Debug, Default)]
struct StateBeforeBatch {
    entry: KeyState,
    version: Option<u64>,
    context: Option<Bytes>,
    /// The error for commands that need the value, if the key has siblings or a corrupt value.
    value_error: Option<Reply>,
}

#[derive(Debug)]
enum QueuePhase<W> {
    Idle,
    Reading(Vec<AtomicCommandGroup<W>>),
    /// The key's new value is being written. The prepared Redis replies are sent if the write succeeds.
    /// The state is then cached, if it was kept.
    Writing(Vec<AtomicCommandGroup<W>>, Vec<CommandReplies>, Option<KeyState>),
    /// One combined increment for all these commands is in progress. The numbers are their individual
    /// amounts.
    Incrementing(Vec<AtomicCommandGroup<W>>, Vec<i64>),
    /// A put with a client-supplied causal context is in progress. It is never batched.
    CausalPutting(Vec<AtomicCommandGroup<W>>),
}

/// The commands that wait for one key, on this node.
#[derive(Debug)]
pub struct KeyQueue<W> {
    bucket: String,
    name: Name,
    mode: Mode,
    waiting: VecDeque<AtomicCommandGroup<W>>,
    phase: QueuePhase<W>,
    /// The key's state after this queue's last write, which saves the next read.
    cached: Option<StateBeforeBatch>,
    conflicts: u32,
    /// The cluster time of the current batch's first write conflict.
    first_conflict_ms: Option<u64>,
    /// How many of the next commands or transactions run one at a time instead of in a batch, to find
    /// the one that makes the value too large.
    unbatched_left: usize,
    /// The size in bytes of the last value that this queue read or wrote.
    value_bytes: usize,
    /// Reserves memory for a recipient's replies. Returns false if not enough is available.
    reserve: fn(&mut W, usize) -> bool,
    /// See [`with_reply_charger`](Self::with_reply_charger).
    charge_reply: fn(&mut W, usize) -> bool,
    /// The estimated memory of the last write, and of the state that was kept with it.
    last_write_memory_bytes: usize,
    /// The pending write without its condition, for when too few replicas are reachable to check that.
    unconditional_write: Option<WriteRequest>,
    /// Why the current submission was deferred, if it was.
    defer_reason: Option<DeferralReason>,
}

/// What a batch knew about its key before its commands ran.
struct SeenState {
    exists: bool,
    expires_at_ms: Option<u64>,
    /// The version of a strong key.
    version: Option<u64>,
    /// The context of any other key.
    context: Option<Bytes>,
}

impl<W> KeyQueue<W> {
    /// Returns an empty queue for a key.
    #[must_use]
    pub const fn new(bucket: String, name: Name, mode: Mode) -> Self {
        Self {
            bucket,
            name,
            mode,
            waiting: VecDeque::new(),
            phase: QueuePhase::Idle,
            cached: None,
            conflicts: 0,
            first_conflict_ms: None,
            unbatched_left: 0,
            value_bytes: 0,
            reserve: |_, _| true,
            charge_reply: |_, _| true,
            last_write_memory_bytes: 0,
            unconditional_write: None,
            defer_reason: None,
        }
    }

    /// Sets the callback that reserves memory, in bytes, for a recipient's replies. It is called after each
    /// run of a script or transaction, and returning false defers that submission.
    #[must_use]
    pub fn with_memory_reserver(self, reserve: fn(&mut W, usize) -> bool) -> Self {
        Self { reserve, ..self }
    }

    /// Returns the recipient and the reason, if the last [`advance`](Self::advance) deferred a submission.
    /// The pending request is then a read for that submission alone, so an error response fails only that
    /// submission.
    pub fn take_deferred_command_group(&mut self) -> Option<(&mut W, DeferralReason)> {
        let (Some(reason), QueuePhase::Reading(jobs)) = (self.defer_reason.take(), &mut self.phase)
        else {
            return None;
        };
        Some((&mut jobs.first_mut()?.waiter, reason))
    }

    /// Returns the recipient of the oldest submission.
    #[must_use]
    pub fn oldest_waiter(&self) -> Option<&W> {
        self.waiters().next()
    }

    /// Returns the recipients of all unfinished submissions, oldest first.
    pub fn waiters(&self) -> impl Iterator<Item = &W> {
        let active = match &self.phase {
            QueuePhase::Idle => &[][..],
            QueuePhase::Reading(jobs)
            | QueuePhase::Writing(jobs, ..)
            | QueuePhase::CausalPutting(jobs)
            | QueuePhase::Incrementing(jobs, _) => &jobs[..],
        };
        active.iter().chain(&self.waiting).map(|job| &job.waiter)
    }

    /// Queues a command or transaction. If no request to the node is in progress, the caller must
    /// then call [`advance`](Self::advance).
    pub fn push(&mut self, job: AtomicCommandGroup<W>) {
        self.waiting.push_back(job);
    }

    /// Returns true if [`advance`](Self::advance) with this response is cheap enough to run on a
    /// thread that serves requests.
    #[must_use]
    pub fn can_advance_on_request_thread(&self, response: Option<&Response>) -> bool {
        let mut bytes = self.value_bytes;
        let mut active = &[][..];
        match (&self.phase, response) {
            (QueuePhase::Reading(jobs), Some(Response::Got(reply))) => {
                let values = reply.siblings.iter().filter_map(|only| only.value.as_ref());
                bytes = values.map(Bytes::len).sum();
                active = jobs;
            }
            (QueuePhase::Writing(jobs, ..), Some(Response::Error(_))) => active = jobs,
            _ => {}
        }
        let steps = active.iter().chain(&self.waiting).flat_map(|job| &job.steps);
        steps.zip(1..).all(|(step, count)| {
            bytes += 1 + step.cost_bytes;
            bytes * count <= REQUEST_THREAD_WORK_MAX
        })
    }

    /// Handles the response to the queue's last request. Returns the next request and the finished replies.
    pub fn advance(
        &mut self,
        response: Option<Response>,
        env: &mut CommandEnv,
    ) -> KeyQueueOutput<W> {
        let mut done = Vec::new();
        let mut request =
            response.and_then(|response| self.on_node_response(response, env, &mut done));
        while request.is_none() && !self.waiting.is_empty() {
            let max = if self.unbatched_left == 0 { COMMAND_GROUPS_PER_BATCH_MAX } else { 1 };
            self.unbatched_left = self.unbatched_left.saturating_sub(1);
            let count = self.batchable_group_count().min(max);
            let jobs = self.waiting.drain(..count).collect();
            self.conflicts = 0;
            self.first_conflict_ms = None;
            request = self.start_batch(jobs, env, &mut done);
        }
        KeyQueueOutput { request, done }
    }

    /// Returns the number of consecutive write conflicts of the current batch.
    #[must_use]
    pub const fn conflict_count(&self) -> u32 {
        self.conflicts
    }

    /// Discards an unsent write, for use when the key has probably changed since it was read. Returns the
    /// read to send instead, or `None` if the last request did not write a value.
    pub fn discard_write_and_reread(&mut self) -> Option<Request> {
        let QueuePhase::Writing(jobs, ..) = &mut self.phase else {
            return None;
        };
        let jobs = std::mem::take(jobs);
        self.unconditional_write = None;
        Some(self.start_read(jobs))
    }

    /// Counts a write conflict. Returns the read that begins the next attempt, or fails the commands after
    /// [`CONFLICT_RETRIES_MAX`] conflicts or [`CONFLICT_RETRY_MS_MAX`].
    fn retry_after_conflict(
        &mut self,
        jobs: Vec<AtomicCommandGroup<W>>,
        env: &CommandEnv,
        done: &mut Vec<(W, CommandReplies)>,
    ) -> Option<Request> {
        self.conflicts += 1;
        self.first_conflict_ms = self.first_conflict_ms.or(env.time_ms);
        let times = self.first_conflict_ms.zip(env.time_ms);
        let is_late = times.is_some_and(|(first, now)| now > first + CONFLICT_RETRY_MS_MAX);
        if self.conflicts <= CONFLICT_RETRIES_MAX && !is_late {
            return Some(self.start_read(jobs));
        }
        let message = "TRYAGAIN other writers kept changing the key; nothing was applied";
        fail_command_groups(jobs, &Reply::Error(message.to_owned()), done);
        None
    }

    /// Returns how many waiting submissions can form the next batch. Counter increments are batched only with
    /// each other, because a counter cannot be overwritten. A causal put is never batched.
    fn batchable_group_count(&mut self) -> usize {
        let jobs = &*self.waiting.make_contiguous();
        let batchable = jobs
            .iter()
            .take(COMMAND_GROUPS_PER_BATCH_MAX)
            .take_while(|job| causal_context_put_of_group(job).is_none());
        let jobs = &jobs[..batchable.count().max(1)];
        if self.mode == Mode::Document {
            // Batch only `HSET`s and reads: a patch cannot delete or renew, and `HDEL` needs more replicas.
            let shares = |job: &&AtomicCommandGroup<W>| {
                only_sets_hash_fields(job) || !job.steps.iter().any(|step| step.writes)
            };
            return jobs.iter().take_while(shares).count().max(1);
        }
        if self.mode != Mode::Counter {
            return jobs.len();
        }
        let adds = |job: &AtomicCommandGroup<W>| {
            amounts_if_all_increments(std::slice::from_ref(job)).is_some()
        };
        let batchable_run = jobs.chunk_by(|a, b| adds(a) == adds(b)).next().unwrap_or_default();
        let mut counts = (1..=batchable_run.len()).rev();
        counts
            .find(|count| {
                !adds(&batchable_run[0])
                    || amounts_if_all_increments(&batchable_run[..*count]).is_some()
            })
            .unwrap_or(1)
    }

    fn start_batch(
        &mut self,
        jobs: Vec<AtomicCommandGroup<W>>,
        env: &mut CommandEnv,
        done: &mut Vec<(W, CommandReplies)>,
    ) -> Option<Request> {
        if let Some(put) = jobs.first().and_then(causal_context_put_of_group).cloned() {
            self.cached = None;
            self.phase = QueuePhase::CausalPutting(jobs);
            return Some(Request::Put(WriteRequest {
                value: Some(put.value),
                context: put.context,
                ..self.common_write_fields()
            }));
        }
        let watched = jobs.iter().any(|job| job.watched_version.is_some());
        if let Some(base) = self.cached.take() {
            return self.execute_command_batch(jobs, base, env, false, done);
        }
        if matches!(self.mode, Mode::Strong | Mode::Counter) && !watched {
            if let Some(amounts) = amounts_if_all_increments(&jobs) {
                return Some(self.start_increment(jobs, amounts));
            }
            let first = jobs.first().and_then(|job| job.steps.first());
            if first.is_some_and(|step| step.effect == EffectOnValue::Replaces) {
                return self.execute_command_batch(
                    jobs,
                    StateBeforeBatch::default(),
                    env,
                    false,
                    done,
                );
            }
        }
        Some(self.start_read(jobs))
    }

    fn start_read(&mut self, mut jobs: Vec<AtomicCommandGroup<W>>) -> Request {
        self.release_reply_charges(&mut jobs);
        self.phase = QueuePhase::Reading(jobs);
        Request::Get(GetRequest {
            bucket: self.bucket.clone(),
            key: self.name.key.clone(),
            sort: Some(self.name.sort.clone()),
            timeout_ms: NODE_REQUEST_TIMEOUT_MS,
            ..GetRequest::default()
        })
    }

    /// Returns the fields common to all writes. The sender fills in the operation id.
    fn common_write_fields(&self) -> WriteRequest {
        WriteRequest {
            bucket: self.bucket.clone(),
            key: self.name.key.clone(),
            sort: Some(self.name.sort.clone()),
            timeout_ms: NODE_REQUEST_TIMEOUT_MS,
            ..WriteRequest::default()
        }
    }

    fn start_increment(&mut self, jobs: Vec<AtomicCommandGroup<W>>, amounts: Vec<i64>) -> Request {
        let sum: i64 = amounts.iter().sum();
        self.phase = QueuePhase::Incrementing(jobs, amounts);
        Request::Put(WriteRequest {
            value: Some(sum.to_string().into()),
            update: UpdateKind::Increment,
            ..self.common_write_fields()
        })
    }

    /// Applies the queued commands to the key state `base`, and returns the request that writes the
    /// result. If they change nothing and `base` is only cached, returns a read instead, because the
    /// cache may be stale.
    fn execute_command_batch(
        &mut self,
        mut jobs: Vec<AtomicCommandGroup<W>>,
        base: StateBeforeBatch,
        env: &mut CommandEnv,
        was_read: bool,
        done: &mut Vec<(W, CommandReplies)>,
    ) -> Option<Request> {
        let mut entry = base.entry;
        entry.changed = false;
        let seen = SeenState {
            exists: entry.value.is_some(),
            expires_at_ms: entry.expires_at_ms,
            version: base.version,
            context: base.context,
        };
        // Check expiry by this node's clock only if the state is cached from our last write. After a
        // real read, the replicas have already decided whether the value has expired. Overruling them
        // could hide a value that another node still shows.
        let is_expired = |at| env.time_ms.is_some_and(|now_ms| at <= now_ms);
        if !was_read && entry.expires_at_ms.is_some_and(is_expired) {
            entry = KeyState::default();
        }
        let mut results = Vec::with_capacity(jobs.len());
        let mut bytes = 0;
        let mut size_bound = self.value_bytes;
        let is_unknown = !was_read && base.version.is_none();
        let mut must_rerun = false;
        for job in &mut jobs {
            // End the batch if the next command would see a state that sequential execution cannot produce:
            // an oversized value that the node will reject, or a key left unread by a failed `SET`.
            let is_invalid = if entry.changed {
                !value_fits_limit(&entry, &mut size_bound, env.value_bytes_max)
            } else {
                is_unknown && !results.is_empty()
            };
            if is_invalid || bytes > REPLIES_BYTES_MAX {
                break;
            }
            if let Some(error) = &base.value_error
                && !entry.changed
                && rejects_siblings_or_corruption(job, self.mode)
            {
                results.push(Err(error.clone()));
                continue;
            }
            size_bound += job
                .steps
                .iter()
                .map(|step| step.cost_bytes + VALUE_GROWTH_BYTES_MAX)
                .sum::<usize>();
            let is_same = |watched| base.version == Some(watched) && !entry.changed;
            if job.watched_version.is_some_and(|watched| !is_same(watched)) {
                results.push(Ok(None));
                continue;
            }
            let reserve = |size| {
                bytes += size;
                (self.reserve)(&mut job.waiter, size)
            };
            let ran = if has_unbounded_cost(&job.steps) {
                run_atomically(&job.steps, &mut entry, env, reserve)
            } else if let Some(replies) = self.run_and_charge(job, &mut entry, env, was_read) {
                bytes += replies.iter().map(Reply::memory_bytes).sum::<usize>();
                Ok(Ok(Some(replies)))
            } else {
                // The only way to undo this command is to run the earlier ones again without it.
                must_rerun = job.steps.iter().any(|step| step.writes);
                break;
            };
            match ran {
                Ok(replies) => results.push(replies),
                Err(reason) => {
                    // Defer only the first submission. A later one may succeed in a batch of its own.
                    self.defer_reason = results.is_empty().then_some(reason);
                    break;
                }
            }
        }
        let is_deferred = results.is_empty() && !jobs.is_empty();
        for job in jobs.drain(results.len() + usize::from(is_deferred)..).rev() {
            self.waiting.push_front(job);
        }
        if is_deferred || must_rerun {
            // Read the key again when the submission resumes, because the delay may be long.
            return Some(self.start_read(jobs));
        }
        // Only a strong key has a version, for which it matters that a value was created and deleted again.
        if !entry.changed || (self.mode != Mode::Strong && !seen.exists && entry.value.is_none()) {
            if !was_read {
                return Some(self.start_read(jobs));
            }
            self.phase = QueuePhase::Idle;
            done.extend(jobs.into_iter().map(|job| job.waiter).zip(results));
            return None;
        }
        let write = self.build_write_request(&jobs, &entry, seen, env);
        Some(self.start_write(jobs, results, entry, write))
    }

    fn start_write(
        &mut self,
        jobs: Vec<AtomicCommandGroup<W>>,
        results: Vec<CommandReplies>,
        entry: KeyState,
        write: WriteRequest,
    ) -> Request {
        let kept = self.keep_state_if_cacheable(entry, write.value.as_deref().unwrap_or_default());
        self.phase = QueuePhase::Writing(jobs, results, kept);
        put_or_delete(write)
    }

    fn on_node_response(
        &mut self,
        response: Response,
        env: &mut CommandEnv,
        done: &mut Vec<(W, CommandReplies)>,
    ) -> Option<Request> {
        if let Some(write) = self.unconditional_write.take()
            && matches!(&response, Response::Error(error) if error.code == ErrorCode::Unavailable)
        {
            return Some(put_or_delete(write));
        }
        let phase = std::mem::replace(&mut self.phase, QueuePhase::Idle);
        match (phase, response) {
            (QueuePhase::Reading(jobs), Response::Got(reply)) => {
                let base = self.key_state_from_read(reply);
                return self.execute_command_batch(jobs, base, env, true, done);
            }
            // `HSET` needs the document only to count new fields, so it proceeds even if the read failed.
            (QueuePhase::Reading(jobs), Response::Error(error))
                if self.mode == Mode::Document && error.code == ErrorCode::Unavailable =>
            {
                let (patches, others) = jobs.into_iter().partition(only_sets_hash_fields);
                fail_command_groups(others, &error_reply(&error), done);
                return self.execute_command_batch(
                    patches,
                    StateBeforeBatch::default(),
                    env,
                    true,
                    done,
                );
            }
            (QueuePhase::Writing(jobs, results, entry), Response::Written(reply)) => {
                self.cached = entry.map(|entry| state_after_write(entry, &reply));
                done.extend(jobs.into_iter().map(|job| job.waiter).zip(results));
            }
            (QueuePhase::Incrementing(jobs, amounts), Response::Written(reply)) => {
                let mut later: i64 = amounts.iter().sum();
                for (job, amount) in jobs.into_iter().zip(amounts) {
                    later -= amount;
                    let sum = reply.number.and_then(|last| last.checked_sub(later));
                    let overflow =
                        || Reply::error("the increment was applied, but the sum exceeds 64 bits");
                    done.push((
                        job.waiter,
                        Ok(Some(vec![sum.map_or_else(overflow, Reply::Integer)])),
                    ));
                }
            }
            (QueuePhase::CausalPutting(jobs), Response::Written(_)) => {
                reply_to_all(jobs, &Reply::from_bool(true), done);
            }
            (QueuePhase::CausalPutting(jobs), Response::Error(error))
                if error.code == ErrorCode::Conflict =>
            {
                reply_to_all(jobs, &Reply::from_bool(false), done);
            }
            // A concurrent write came first, or the value is not a number. Nothing was applied, so read
            // and retry.
            (
                QueuePhase::Writing(jobs, ..) | QueuePhase::Incrementing(jobs, _),
                Response::Error(error),
            ) if matches!(error.code, ErrorCode::Conflict | ErrorCode::NotFound) => {
                return self.retry_after_conflict(jobs, env, done);
            }
            // The batch has made the value or the sum too large. Retry its commands one at a time, so that
            // only the culprit fails.
            (
                QueuePhase::Writing(mut jobs, ..) | QueuePhase::Incrementing(mut jobs, _),
                Response::Error(error),
            ) if error.code == ErrorCode::InvalidArgument && jobs.len() > 1 => {
                self.release_reply_charges(&mut jobs);
                self.unbatched_left = jobs.len();
                self.waiting = jobs.into_iter().chain(self.waiting.drain(..)).collect();
            }
            (
                QueuePhase::Reading(jobs)
                | QueuePhase::Writing(jobs, ..)
                | QueuePhase::CausalPutting(jobs)
                | QueuePhase::Incrementing(jobs, _),
                Response::Error(error),
            ) => fail_command_groups(jobs, &error_reply(&error), done),
            (
                QueuePhase::Reading(jobs)
                | QueuePhase::Writing(jobs, ..)
                | QueuePhase::CausalPutting(jobs)
                | QueuePhase::Incrementing(jobs, _),
                _,
            ) => {
                fail_command_groups(jobs, &Reply::error("unexpected response from the node"), done);
            }
            (QueuePhase::Idle, _) => {}
        }
        None
    }

    /// Converts a read into the key's state.
    fn key_state_from_read(&mut self, reply: GetReply) -> StateBeforeBatch {
        let mut value_error = error_if_siblings_conflict(&self.name.sort, &reply.siblings);
        let mut entry = KeyState::default();
        if let Some(first) = reply.siblings.into_iter().next() {
            self.value_bytes = first.value.as_ref().map_or(0, Bytes::len);
            entry.expires_at_ms = first.expires_at_ms;
            entry.content_type = first.content_type;
            let decode = if self.mode == Mode::Document {
                document_as_hash::document_to_hash
            } else {
                Value::decode
            };
            entry.value = first.value.map(|bytes| {
                decode(&bytes).unwrap_or_else(|| {
                    let message = "the value looks like a collection, but is corrupt";
                    value_error.get_or_insert_with(|| Reply::error(message));
                    Value::String(bytes)
                })
            });
        }
        StateBeforeBatch {
            entry,
            version: reply.version,
            context: reply.context.filter(|_| self.mode != Mode::Strong),
            value_error,
        }
    }
}

fn put_or_delete(write: WriteRequest) -> Request {
    if write.value.is_some() { Request::Put(write) } else { Request::Delete(write) }
}

/// True for a transaction, a script, or any other command whose cost is not bounded by its size.
fn has_unbounded_cost(steps: &[KeyCommand]) -> bool {
    steps.len() > 1 || steps.iter().any(KeyCommand::has_unknown_cost)
}

/// Applies a script or transaction, and calls `reserve` with the size of its replies in bytes. A transaction
/// whose replies exceed [`REPLIES_BYTES_MAX`], or whose scripts make the value too large for any bucket, is
/// rolled back and gets an error reply.
///
/// # Errors
///
/// If the deadline of `env` passes, or `reserve` returns false. `entry` is then unchanged.
pub fn run_atomically(
    steps: &[KeyCommand],
    entry: &mut KeyState,
    env: &mut CommandEnv,
    reserve: impl FnOnce(usize) -> bool,
) -> Result<CommandReplies, DeferralReason> {
    let before = steps.iter().any(|step| step.writes).then(|| entry.clone());
    let mut replies = Vec::with_capacity(steps.len());
    let mut bytes = 0;
    let is_unbounded = steps.len() > 1 || steps.iter().any(|step| step.repeats_elements);
    let is_too_large = |bytes| is_unbounded && bytes > REPLIES_BYTES_MAX;
    let mut is_value_too_large = false;
    for step in steps {
        if env.is_past_deadline() || is_too_large(bytes) || is_value_too_large {
            break;
        }
        let reply = step.run(entry, env);
        bytes += reply.memory_bytes();
        replies.push(reply);
        if steps.len() > 1 && step.writes && step.has_unknown_cost() {
            let value = entry.value.as_ref();
            is_value_too_large = value.is_some_and(|value| value.encode().len() > VALUE_BYTES_MAX);
        }
    }
    let undone = if env.is_past_deadline() {
        Err(DeferralReason::Time)
    } else if is_too_large(bytes) {
        let max = REPLIES_BYTES_MAX >> 20;
        Ok(Err(Reply::error(&format!("the replies exceed {max} MiB; nothing was applied"))))
    } else if is_value_too_large {
        let max = VALUE_BYTES_MAX >> 20;
        Ok(Err(Reply::error(&format!(
            "the value would exceed {max} MiB; nothing was applied. Spread it over several keys"
        ))))
    } else if reserve(bytes) {
        return Ok(Ok(Some(replies)));
    } else {
        Err(DeferralReason::Memory(bytes))
    };
    if let Some(before) = before {
        *entry = before;
    }
    undone
}

fn only_sets_hash_fields<W>(job: &AtomicCommandGroup<W>) -> bool {
    matches!(&job.steps[..], [step] if step.effect == EffectOnValue::SetsFields)
}

/// Returns true if the submission's first command must be rejected if the key has siblings or is corrupt.
fn rejects_siblings_or_corruption<W>(job: &AtomicCommandGroup<W>, mode: Mode) -> bool {
    job.steps.first().is_none_or(|step| match step.effect {
        EffectOnValue::Deletes | EffectOnValue::NeedsPresence => false,
        // In a strong bucket an unbatched overwrite skips the read, so it must succeed in a batch too.
        EffectOnValue::Replaces => mode != Mode::Strong,
        EffectOnValue::NeedsValue
        | EffectOnValue::Adds(_)
        | EffectOnValue::ChangesExpiry
        | EffectOnValue::SetsFields
        | EffectOnValue::RemovesFields => true,
    })
}

/// Returns true if the encoded value has at most `max` bytes. Encoding is expensive, so it happens only if
/// the upper bound `size_bound` exceeds `max`. The bound is then set to the exact size.
fn value_fits_limit(entry: &KeyState, size_bound: &mut usize, max: usize) -> bool {
    if *size_bound > max {
        *size_bound = entry.value.as_ref().map_or(0, |value| value.encode().len());
    }
    *size_bound <= max
}

/// Returns the key's state, version and context after a successful write.
fn state_after_write(entry: KeyState, reply: &WriteReply) -> StateBeforeBatch {
    StateBeforeBatch { entry, version: reply.version, ..StateBeforeBatch::default() }
}

/// Returns the amounts to add, if all submissions are single increments with the same sign.
fn amounts_if_all_increments<W>(jobs: &[AtomicCommandGroup<W>]) -> Option<Vec<i64>> {
    let number = |job: &AtomicCommandGroup<W>| match &job.steps[..] {
        [step] if let EffectOnValue::Adds(number) = step.effect => Some(number),
        _ => None,
    };
    let amounts: Vec<i64> = jobs.iter().map(number).collect::<Option<_>>()?;
    let sum = amounts.iter().try_fold(0_i64, |sum, number| sum.checked_add(*number));
    let same_sign = amounts.iter().all(|n| *n >= 0) || amounts.iter().all(|n| *n <= 0);
    sum.filter(|_| same_sign).map(|_| amounts)
}

fn causal_context_put_of_group<W>(job: &AtomicCommandGroup<W>) -> Option<&PutWithCausalContext> {
    job.steps.first()?.as_put_with_causal_context()
}

fn reply_to_all<W>(
    jobs: Vec<AtomicCommandGroup<W>>,
    reply: &Reply,
    done: &mut Vec<(W, CommandReplies)>,
) {
    for job in jobs {
        done.push((job.waiter, Ok(Some(vec![reply.clone()]))));
    }
}

/// Fails these commands and transactions with `error`. Those that only read never get the error
/// `UNKNOWN` (outcome unknown), because they have changed nothing.
fn fail_command_groups<W>(
    jobs: Vec<AtomicCommandGroup<W>>,
    error: &Reply,
    done: &mut Vec<(W, CommandReplies)>,
) {
    for job in jobs {
        let writes = job.steps.iter().any(|step| step.writes);
        let error = if !writes && error.is_unknown_outcome() {
            Reply::Error("CLUSTERDOWN the key could not be read in time".to_owned())
        } else {
            error.clone()
        };
        done.push((job.waiter, Err(error)));
    }
}

#[cfg(test)]
mod tests;
