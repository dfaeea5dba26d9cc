//! Commands that wait for one key.
//!
//! A queue carries out all commands that wait for its key together: it reads the value, applies one
//! command after the other, and writes the result if the key still has the version that was read.
//! Otherwise it starts again. So each command is one atomic step, although every node has a queue of
//! its own, and a busy key costs one write for many commands.
//!
//! Reading is left out if it can tell nothing: after the queue's own last write, before a command
//! that replaces the value, and for increments, which the key's owners add up themselves.
//!
//! In buckets that are not strong, a write replaces what was read, and two nodes may write at the
//! same time. Then the bucket's mode decides what is kept.

use std::collections::VecDeque;

use bytes::Bytes;
use quorate_wire::{
    ErrorBody, ErrorCode, GetReply, GetRequest, Request, Response, Update, WriteReply, WriteRequest,
};

use crate::{
    command::{Known, Step},
    entry::Entry,
    env::Env,
    resp::Reply,
    value::Value,
};

/// Most transactions in one write.
const JOBS_MAX: usize = 256;
/// How often a write may find that somebody else was faster.
const LOSSES_MAX: u32 = 200;
/// Steps times bytes of a turn that takes a few milliseconds at most.
const LIGHT_MAX: usize = 256 << 10;
/// Budget of a request, in milliseconds.
pub const TIMEOUT_MS: u32 = 5_000;

/// The answers of a transaction; none if a watched key had changed. Or the error that prevented it.
pub type Answers = Result<Option<Vec<Reply>>, Reply>;

/// Steps that are carried out together, mostly only one.
#[derive(Debug)]
pub struct Job<W> {
    /// Who waits for the answers.
    pub waiter: W,
    /// The steps.
    pub steps: Vec<Step>,
    /// The version that the key must have, if it was watched.
    pub watched: Option<u64>,
}

/// What to do next for a key.
#[derive(Debug)]
pub struct Turn<W> {
    /// A request to the cluster, whose answer goes to [`Queue::advance`]. None if nobody waits any
    /// more: then the queue can go.
    pub ask: Option<Request>,
    /// Jobs that are done.
    pub done: Vec<(W, Answers)>,
}

/// What is known of the key before commands are applied to it.
#[derive(Debug, Default)]
struct Base {
    entry: Entry,
    version: Option<u64>,
    context: Option<Bytes>,
}

#[derive(Debug)]
enum Phase<W> {
    Idle,
    Reading(Vec<Job<W>>),
    /// The result is being written. The answers are known if that succeeds.
    Writing(Vec<Job<W>>, Vec<Answers>, Entry),
    /// The key's owners add these numbers.
    Adding(Vec<Job<W>>, Vec<i64>),
}

/// The commands that wait for one key, on this node.
#[derive(Debug)]
pub struct Queue<W> {
    bucket: String,
    key: Bytes,
    is_strong: bool,
    waiting: VecDeque<Job<W>>,
    phase: Phase<W>,
    /// The state after the last write.
    known: Option<Base>,
    losses: u32,
    /// So many of the next jobs are carried out one by one.
    singly: usize,
    /// The size of the last value that was written.
    written: usize,
}

impl<W> Queue<W> {
    /// A queue for a key that nobody waits for.
    #[must_use]
    pub const fn new(bucket: String, key: Bytes, is_strong: bool) -> Self {
        Self {
            bucket,
            key,
            is_strong,
            waiting: VecDeque::new(),
            phase: Phase::Idle,
            known: None,
            losses: 0,
            singly: 0,
            written: 0,
        }
    }

    /// Adds a job. If the queue was new, [`advance`](Self::advance) has to be called.
    pub fn push(&mut self, job: Job<W>) {
        self.waiting.push_back(job);
    }

    /// False if [`advance`](Self::advance) may take so long with this answer that others would notice.
    #[must_use]
    pub fn is_light(&self, answer: Option<&Response>) -> bool {
        let (mut bytes, mut begun) = (self.written, &[][..]);
        match (&self.phase, answer) {
            (Phase::Reading(jobs), Some(Response::Got(reply))) => {
                let values = reply.siblings.iter().filter_map(|only| only.value.as_ref());
                (bytes, begun) = (values.map(Bytes::len).sum(), jobs);
            }
            (Phase::Writing(jobs, ..), Some(Response::Error(_))) => begun = jobs,
            _ => {}
        }
        let steps = begun.iter().chain(&self.waiting).flat_map(|job| &job.steps);
        steps.zip(1..).all(|(step, count)| {
            bytes += 1 + step.bytes;
            bytes * count <= LIGHT_MAX
        })
    }

    /// Handles the answer to the last request, and begins the next one.
    pub fn advance(&mut self, answer: Option<Response>, env: &mut Env) -> Turn<W> {
        let mut done = Vec::new();
        let mut ask = answer.and_then(|answer| self.answered(answer, env, &mut done));
        while ask.is_none() && !self.waiting.is_empty() {
            let most = if self.singly == 0 { JOBS_MAX } else { 1 };
            self.singly = self.singly.saturating_sub(1);
            let count = self.waiting.len().min(most);
            let jobs = self.waiting.drain(..count).collect();
            self.losses = 0;
            ask = self.begin(jobs, env, &mut done);
        }
        Turn { ask, done }
    }

    fn begin(
        &mut self,
        jobs: Vec<Job<W>>,
        env: &mut Env,
        done: &mut Vec<(W, Answers)>,
    ) -> Option<Request> {
        let watched = jobs.iter().any(|job| job.watched.is_some());
        if let Some(base) = self.known.take() {
            return self.apply(jobs, base, env, (false, done));
        }
        if self.is_strong && !watched {
            if let Some(numbers) = additions(&jobs) {
                return Some(self.add(jobs, numbers, env));
            }
            let first = jobs.first().and_then(|job| job.steps.first());
            if first.is_some_and(|step| step.known == Known::Replaces) {
                return self.apply(jobs, Base::default(), env, (false, done));
            }
        }
        Some(self.read(jobs))
    }

    fn read(&mut self, jobs: Vec<Job<W>>) -> Request {
        self.phase = Phase::Reading(jobs);
        Request::Get(GetRequest {
            bucket: self.bucket.clone(),
            key: self.key.clone(),
            timeout_ms: TIMEOUT_MS,
            ..GetRequest::default()
        })
    }

    fn write(&self, env: &mut Env) -> WriteRequest {
        WriteRequest {
            bucket: self.bucket.clone(),
            key: self.key.clone(),
            op_id: env.op_id(),
            issued_ms: env.time_ms.unwrap_or(0),
            timeout_ms: TIMEOUT_MS,
            ..WriteRequest::default()
        }
    }

    fn add(&mut self, jobs: Vec<Job<W>>, numbers: Vec<i64>, env: &mut Env) -> Request {
        let sum: i64 = numbers.iter().sum();
        self.phase = Phase::Adding(jobs, numbers);
        Request::Put(WriteRequest {
            value: Some(sum.to_string().into()),
            update: Update::Increment,
            ..self.write(env)
        })
    }

    /// Applies the jobs to a state. A state that was not read just now cannot answer anybody who only
    /// reads.
    fn apply(
        &mut self,
        jobs: Vec<Job<W>>,
        base: Base,
        env: &mut Env,
        (was_read, done): (bool, &mut Vec<(W, Answers)>),
    ) -> Option<Request> {
        let mut entry = base.entry;
        entry.changed = false;
        // A read has shown what the owners agree on. If this node hid it by its own clock, another node
        // could show it again. Otherwise, the condition of the write checks the guess.
        let is_over = |at| env.time_ms.is_some_and(|now_ms| at <= now_ms);
        if !was_read && entry.expires_at_ms.is_some_and(is_over) {
            entry = Entry::default();
        }
        let mut answers = Vec::with_capacity(jobs.len());
        for job in &jobs {
            let is_same = |watched| base.version == Some(watched) && !entry.changed;
            if job.watched.is_some_and(|watched| !is_same(watched)) {
                answers.push(Ok(None));
                continue;
            }
            let steps = job.steps.iter().map(|step| step.run(&mut entry, env));
            answers.push(Ok(Some(steps.collect())));
        }
        if !entry.changed {
            if !was_read {
                return Some(self.read(jobs));
            }
            self.phase = Phase::Idle;
            done.extend(jobs.into_iter().map(|job| job.waiter).zip(answers));
            return None;
        }
        let write = WriteRequest {
            value: entry.value.as_ref().map(Value::encode),
            expires_at_ms: entry.expires_at_ms,
            if_version: base.version,
            context: base.context,
            ..self.write(env)
        };
        self.written = write.value.as_ref().map_or(0, Bytes::len);
        let is_delete = entry.value.is_none();
        self.phase = Phase::Writing(jobs, answers, entry);
        Some(if is_delete {
            Request::Delete(write)
        } else {
            Request::Put(write)
        })
    }

    fn answered(
        &mut self,
        answer: Response,
        env: &mut Env,
        done: &mut Vec<(W, Answers)>,
    ) -> Option<Request> {
        let phase = std::mem::replace(&mut self.phase, Phase::Idle);
        match (phase, answer) {
            (Phase::Reading(jobs), Response::Got(reply)) => {
                let (base, problem) = self.base(reply);
                let (jobs, refused) = if problem.is_some() {
                    jobs.into_iter().partition(deletes)
                } else {
                    (jobs, Vec::new())
                };
                if let Some(problem) = problem {
                    fail(refused, &problem, done);
                }
                // Whoever is left only wants to know whether there is a value.
                return self.apply(jobs, base, env, (true, done));
            }
            (Phase::Writing(jobs, answers, entry), Response::Written(reply)) => {
                self.known = self.is_strong.then(|| after(entry, &reply));
                done.extend(jobs.into_iter().map(|job| job.waiter).zip(answers));
            }
            (Phase::Adding(jobs, numbers), Response::Written(reply)) => {
                let mut sum = reply.number.unwrap_or_default() - numbers.iter().sum::<i64>();
                for (job, number) in jobs.into_iter().zip(numbers) {
                    sum += number;
                    done.push((job.waiter, Ok(Some(vec![Reply::Integer(sum)]))));
                }
            }
            // Somebody else has written, or the value is no number. Nothing was applied.
            (Phase::Writing(jobs, ..) | Phase::Adding(jobs, _), Response::Error(error))
                if error.code == ErrorCode::Conflict && self.losses < LOSSES_MAX =>
            {
                self.losses += 1;
                return Some(self.read(jobs));
            }
            // The value has become too large. Only the job that is to blame may fail.
            (Phase::Writing(jobs, ..), Response::Error(error))
                if error.code == ErrorCode::InvalidArgument && jobs.len() > 1 =>
            {
                self.singly = jobs.len();
                self.waiting = jobs.into_iter().chain(self.waiting.drain(..)).collect();
            }
            (
                Phase::Reading(jobs) | Phase::Writing(jobs, ..) | Phase::Adding(jobs, _),
                Response::Error(error),
            ) => fail(jobs, &reply_of(&error), done),
            (Phase::Reading(jobs) | Phase::Writing(jobs, ..) | Phase::Adding(jobs, _), _) => {
                fail(
                    jobs,
                    &Reply::error("the node gave an unexpected answer"),
                    done,
                );
            }
            (Phase::Idle, _) => {}
        }
        None
    }

    /// What a key holds. If there is an error as well, the key can only be deleted.
    fn base(&self, reply: GetReply) -> (Base, Option<Reply>) {
        let count = reply.siblings.len();
        let mut problem = (count > 1).then(|| conflicting(count));
        let mut entry = Entry::default();
        if let Some(first) = reply.siblings.into_iter().next() {
            entry.expires_at_ms = first.expires_at_ms;
            entry.value = first.value.map(|bytes| {
                Value::decode(&bytes).unwrap_or_else(|| {
                    let message = "the value looks like a collection, but is damaged";
                    problem.get_or_insert_with(|| Reply::error(message));
                    Value::String(bytes)
                })
            });
        }
        let base = Base {
            entry,
            version: reply.version,
            context: reply.context.filter(|_| !self.is_strong),
        };
        (base, problem)
    }
}

/// Whether the first step deletes all values, whatever they are.
fn deletes<W>(job: &Job<W>) -> bool {
    job.steps.first().map(|step| step.known) == Some(Known::Deletes)
}

/// The error for a command that needs one value.
#[must_use]
pub fn conflicting(count: usize) -> Reply {
    Reply::Error(format!(
        "SIBLINGS the key has {count} conflicting values; read them with QUORATE.GET, and write the \
         merged one with QUORATE.PUT"
    ))
}

/// The state after a write.
fn after(entry: Entry, reply: &WriteReply) -> Base {
    Base {
        entry,
        version: reply.version,
        context: None,
    }
}

/// The numbers to add, if all jobs are increments in one direction.
fn additions<W>(jobs: &[Job<W>]) -> Option<Vec<i64>> {
    let number = |job: &Job<W>| match &job.steps[..] {
        [step] => match step.known {
            Known::Adds(number) => Some(number),
            Known::Nothing | Known::Replaces | Known::Deletes => None,
        },
        _ => None,
    };
    let numbers: Vec<i64> = jobs.iter().map(number).collect::<Option<_>>()?;
    let sum = numbers
        .iter()
        .try_fold(0_i64, |sum, number| sum.checked_add(*number));
    let one_way = numbers.iter().all(|n| *n >= 0) || numbers.iter().all(|n| *n <= 0);
    sum.filter(|_| one_way).map(|_| numbers)
}

/// Tells jobs that they have failed. Those that only read have certainly changed nothing.
fn fail<W>(jobs: Vec<Job<W>>, error: &Reply, done: &mut Vec<(W, Answers)>) {
    for job in jobs {
        let writes = job.steps.iter().any(|step| step.writes);
        let error = if !writes && error.is_unknown() {
            Reply::Error("CLUSTERDOWN the key could not be read in time".to_owned())
        } else {
            error.clone()
        };
        done.push((job.waiter, Err(error)));
    }
}

/// An error of the cluster as Redis clients know them. Its first word says what it means for the
/// command.
#[must_use]
pub fn reply_of(error: &ErrorBody) -> Reply {
    if error.code == ErrorCode::UnknownOutcome {
        // The reasons speak of operation ids, which Redis clients do not have.
        let message = "UNKNOWN the command may have been carried out: too few replicas answered in \
                       time. Read the key before you try again";
        return Reply::Error(message.to_owned());
    }
    if error.code == ErrorCode::UnknownBucket {
        let message = "TRYAGAIN the bucket of this database was just dropped, or cannot be created \
                       until a change of the ring has ended";
        return Reply::Error(message.to_owned());
    }
    let kinds = [
        (ErrorCode::Unavailable, "CLUSTERDOWN"),
        (ErrorCode::Stale, "CLUSTERDOWN"),
        (ErrorCode::Overloaded, "TRYAGAIN"),
        (ErrorCode::Denied, "NOPERM"),
    ];
    let kind = kinds.iter().find(|(code, _)| *code == error.code);
    let kind = kind.map_or("ERR", |(_, kind)| kind);
    Reply::Error(format!("{kind} {}", error.message))
}

#[cfg(test)]
mod tests;
