//! One client: chooses the next operation and runs it.
//!
//! The mixes are those of YCSB. By default, each client writes only records of its own, and remembers their
//! contexts, so a put needs no read. It draws the records to write from the same distribution as the records
//! to read. With shared keys, a client writes any record, and reads it first. The module `request_pacer`
//! decides when an operation begins.

use std::{
    collections::BTreeSet,
    sync::{
        Arc, Mutex, Once, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use quorate_wire::{ErrorBody, ErrorCode};
use rand::{RngExt as _, SeedableRng as _};
use rand_pcg::Pcg64Mcg;
use tokio::{task::JoinSet, time::sleep};

use crate::{
    acked_write_checker::{ReadCheck, WriteLedger, WriteOutcome},
    driver::{Driver, ReadValues, with_timeout},
    errors::is_invalid_request,
    key_distribution::KeyChooser,
    key_value_generator::{self, KeyNames, RunIdentity, ValueId},
    load_threads::LoadThread,
    options::{OpMix, RunOptions},
    request_pacer::Pacer,
    saved_records::OwnRecord,
    stats::{OpKind, OpStats},
    terminal::print_note,
};

/// How long a put of a shared key is repeated after conflicts. This is the default timeout of an update in
/// the client library.
const CONFLICT_TIMEOUT: Duration = Duration::from_secs(5);
/// The limit of the random pause after a conflict, which doubles with each attempt.
const CONFLICT_PAUSE_MS_MAX: u64 = 64;
/// The maximum number of attempts to read or write a record before or after the measurement.
pub(crate) const ATTEMPTS_MAX: u32 = 10;
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// The state that all clients of a run share.
#[derive(Debug)]
pub(crate) struct RunState<D> {
    pub(crate) options: RunOptions,
    pub(crate) identity: RunIdentity,
    pub(crate) threads: Vec<LoadThread<D>>,
    pub(crate) key_names: KeyNames,
    pub(crate) ledger: WriteLedger,
    inserts: Mutex<InsertTracker>,
    /// The number of records that gets may ask for.
    record_count: AtomicUsize,
    /// Explains the wait for repeated reads only once, instead of once for each client.
    retry_note: Once,
}

impl<D: Driver> RunState<D> {
    pub(crate) fn new(options: &RunOptions, threads: Vec<LoadThread<D>>) -> Arc<Self> {
        let identity = RunIdentity::new();
        let has_inserts = matches!(options.workload, OpMix::D | OpMix::E);
        let inserts_max = if has_inserts { options.inserts_max } else { 0 };
        Arc::new(Self {
            options: options.clone(),
            identity,
            threads,
            key_names: KeyNames::new(options.records, identity.id),
            ledger: WriteLedger::new(options.records + inserts_max, options.shared_keys, identity),
            inserts: Mutex::new(InsertTracker::new(inserts_max)),
            record_count: AtomicUsize::new(options.records),
            retry_note: Once::new(),
        })
    }

    /// Returns `count` clients that own no records yet, spread evenly over the threads.
    pub(crate) fn new_clients(self: &Arc<Self>, count: usize) -> Vec<LoadClient<D>> {
        let run = &self.options;
        let all = KeyChooser::new(run.distribution(), run.records);
        let own = KeyChooser::new(run.distribution(), run.records.div_ceil(count));
        // Each run draws different records, or it would find those of the previous run in the caches.
        let seed = u64::from(self.identity.id) << 32;
        (0..count)
            .map(|number| LoadClient {
                number,
                shared: self.clone(),
                owned: Vec::new(),
                read_chooser: all.clone(),
                write_chooser: own.clone(),
                rng: Pcg64Mcg::seed_from_u64(seed + number as u64),
            })
            .collect()
    }

    /// Returns the latencies and counts of all threads since the last call.
    pub(crate) fn take_stats(&self) -> OpStats {
        let all = self.threads.iter().map(|thread| {
            let empty = OpStats::new();
            thread.with_stats(|stats| std::mem::replace(stats, empty))
        });
        let sum = all.reduce(|mut sum, more| {
            sum.add(&more);
            sum
        });
        sum.unwrap_or_else(OpStats::new)
    }

    pub(crate) fn record_count(&self) -> usize {
        self.record_count.load(Ordering::Acquire)
    }

    fn with_inserts<T>(&self, with: impl FnOnce(&mut InsertTracker) -> T) -> T {
        with(&mut self.inserts.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Starts `work` for each client, on that client's thread.
pub(crate) fn spawn_clients<D: Driver, F>(
    clients: Vec<LoadClient<D>>,
    work: impl Fn(LoadClient<D>) -> F,
) -> JoinSet<F::Output>
where
    F: Future<Output: Send + 'static> + Send + 'static,
{
    let mut tasks = JoinSet::new();
    for client in clients {
        let runtime = client.thread().runtime.clone();
        tasks.spawn_on(work(client), &runtime);
    }
    tasks
}

/// Tracks the records that workloads d and e insert. Gets ask only for records below the first unfinished
/// insert.
#[derive(Debug)]
struct InsertTracker {
    max: usize,
    next: usize,
    /// The indexes of finished inserts that still have an unfinished insert before them.
    completed_out_of_order: BTreeSet<usize>,
    /// All inserts below this index have finished.
    completed_below: usize,
}

impl InsertTracker {
    fn new(max: usize) -> Self {
        Self { max, next: 0, completed_out_of_order: BTreeSet::new(), completed_below: 0 }
    }

    fn begin(&mut self) -> Option<usize> {
        (self.next < self.max).then(|| {
            self.next += 1;
            self.next - 1
        })
    }

    /// Returns the number of inserts before the first unfinished one.
    fn end(&mut self, number: usize) -> usize {
        self.completed_out_of_order.insert(number);
        while self.completed_out_of_order.remove(&self.completed_below) {
            self.completed_below += 1;
        }
        self.completed_below
    }
}

type CheckedRead<D> = (ReadCheck, ReadValues<<D as Driver>::Context>);

/// A client and its own records.
#[derive(Debug)]
pub(crate) struct LoadClient<D: Driver> {
    pub(crate) number: usize,
    pub(crate) shared: Arc<RunState<D>>,
    pub(crate) owned: Vec<OwnRecord<D::Context>>,
    /// Chooses the record for a get, or for a put of a shared key, among all records.
    read_chooser: KeyChooser,
    /// Chooses the record for a put, among the `owned` records.
    write_chooser: KeyChooser,
    rng: Pcg64Mcg,
}

impl<D: Driver> LoadClient<D> {
    fn thread(&self) -> &LoadThread<D> {
        &self.shared.threads[self.number % self.shared.threads.len()]
    }

    /// Runs operations until the end of the schedule.
    pub(crate) async fn run(mut self, pace: Arc<Pacer>) -> Self {
        while let Some(due) = pace.next().await {
            let percent = self.rng.random_range(0..100_u8);
            match self.shared.options.workload {
                OpMix::Put | OpMix::Patch => self.put(due).await,
                OpMix::A if percent < 50 => self.put(due).await,
                OpMix::B if percent < 5 => self.put(due).await,
                OpMix::D | OpMix::E if percent < 5 => self.insert(due).await,
                OpMix::E => self.scan(due).await,
                OpMix::Counter => self.increment(due).await,
                OpMix::F if percent < 50 && self.shared.options.shared_keys => self.put(due).await,
                OpMix::F if percent < 50 => self.read_modify_write(due).await,
                OpMix::A | OpMix::B | OpMix::C | OpMix::D | OpMix::F | OpMix::Get => {
                    self.get(due).await;
                }
            }
        }
        self
    }

    async fn get(&mut self, due: Instant) {
        let record = self.read_chooser.next(&mut self.rng, self.shared.record_count());
        self.read(record, due).await;
    }

    /// Reads a range of records, and checks the first.
    async fn scan(&mut self, due: Instant) {
        let shared = &*self.shared;
        let record = self.read_chooser.next(&mut self.rng, shared.record_count());
        let start = shared.ledger.begin_read(record);
        let started = Instant::now();
        let count = self.rng.random_range(1..=100);
        let key = shared.key_names.key(record);
        let values = with_timeout(self.thread().driver.scan(&key, count)).await;
        self.thread().with_stats(|stats| match values {
            Ok(values) => {
                stats.record_success(OpKind::Get, due.elapsed(), started.elapsed());
                stats.record_anomalies(shared.ledger.check_read(record, &values, start));
            }
            Err(body) => stats.record_error(OpKind::Get, &body),
        });
    }

    async fn increment(&mut self, due: Instant) {
        let shared = &*self.shared;
        let record = self.read_chooser.next(&mut self.rng, shared.record_count());
        let started = Instant::now();
        let outcome =
            with_timeout(self.thread().driver.increment(&shared.key_names.key(record))).await;
        shared.ledger.record_increment(record, outcome.as_ref().err());
        self.thread().with_stats(|stats| match outcome {
            Ok(()) => stats.record_success(OpKind::Put, due.elapsed(), started.elapsed()),
            Err(body) => stats.record_error(OpKind::Put, &body),
        });
    }

    /// Reads a record, and checks its values.
    async fn checked_read(&self, record: usize) -> Result<CheckedRead<D>, ErrorBody> {
        let shared = &*self.shared;
        let start = shared.ledger.begin_read(record);
        let read = with_timeout(self.thread().driver.read(&shared.key_names.key(record))).await?;
        Ok((shared.ledger.check_read(record, &read.values, start), read))
    }

    /// Reads a record before or after the measurement. The caller decides whether a stale read counts.
    pub(crate) async fn read_with_retries(
        &self,
        record: usize,
    ) -> Result<CheckedRead<D>, ErrorBody> {
        let mut attempts = 0;
        loop {
            match self.checked_read(record).await {
                Ok((check, read)) => {
                    self.record_anomalies(ReadCheck { stale: false, ..check });
                    return Ok((check, read));
                }
                Err(body) if attempts == ATTEMPTS_MAX || is_invalid_request(&body) => {
                    return Err(body);
                }
                Err(body) => self.shared.retry_note.call_once(|| {
                    print_note(&format!(
                        "a read failed, and is repeated up to {ATTEMPTS_MAX} times: {body}"
                    ));
                }),
            }
            sleep(RETRY_PAUSE).await;
            attempts += 1;
        }
    }

    pub(crate) fn record_anomalies(&self, check: ReadCheck) {
        self.thread().with_stats(|stats| stats.record_anomalies(check));
    }

    /// Runs a get. Returns the record's newest sequence number and its context, or `None` after an error.
    async fn read(&self, record: usize, due: Instant) -> Option<(u64, Option<D::Context>)> {
        let started = Instant::now();
        let outcome = self.checked_read(record).await;
        let ended = Instant::now();
        self.thread().with_stats(|stats| match outcome {
            Ok((check, read)) => {
                stats.record_success(OpKind::Get, ended - due, ended - started);
                stats.record_anomalies(check);
                stats.contention.record_read(read.values.len());
                Some((check.newest, read.context))
            }
            Err(body) => {
                stats.record_error(OpKind::Get, &body);
                None
            }
        })
    }

    /// Updates any record, as a service without state does. The latency includes the read, and the
    /// repetitions after conflicts.
    async fn put_shared(&mut self, due: Instant) {
        let record = self.read_chooser.next(&mut self.rng, self.shared.record_count());
        let started = Instant::now();
        let mut pause_ms_max = 1;
        let outcome = loop {
            let outcome = self.replace_values(record).await;
            if !outcome.as_ref().is_err_and(|body| body.code == ErrorCode::Conflict) {
                break outcome;
            }
            self.thread().with_stats(|stats| stats.contention.conflicts += 1);
            if started.elapsed() >= CONFLICT_TIMEOUT {
                break outcome;
            }
            sleep(Duration::from_millis(self.rng.random_range(0..=pause_ms_max))).await;
            pause_ms_max = CONFLICT_PAUSE_MS_MAX.min(2 * pause_ms_max);
        };
        self.record_put(outcome.as_ref().err(), due, started);
    }

    /// Reads a shared record, and replaces all its values.
    async fn replace_values(&mut self, record: usize) -> Result<(), ErrorBody> {
        let (check, read) = self.checked_read(record).await?;
        self.thread().with_stats(|stats| {
            stats.record_anomalies(check);
            stats.contention.record_read(read.values.len());
        });
        let sequence = self.shared.ledger.begin_shared_write(record, &read.values);
        let value = self.new_value(record, sequence);
        let key = self.shared.key_names.key(record);
        let written =
            with_timeout(self.thread().driver.write(&key, value, read.context.as_ref())).await;
        let outcome = match written.as_ref().map_err(|body| body.code) {
            Ok(_) => WriteOutcome::Acknowledged,
            Err(ErrorCode::UnknownOutcome) => WriteOutcome::Unknown,
            Err(_) => WriteOutcome::Rejected,
        };
        self.shared.ledger.end_shared_write(record, sequence, outcome);
        written.map(drop)
    }

    async fn put(&mut self, due: Instant) {
        if self.shared.options.shared_keys {
            return self.put_shared(due).await;
        }
        let own = self.write_chooser.next(&mut self.rng, self.owned.len());
        // `write` has already counted the success or the error.
        drop(self.write(own, due).await);
    }

    /// Reads a record, and writes it with the context of that read.
    async fn read_modify_write(&mut self, due: Instant) {
        let own = self.write_chooser.next(&mut self.rng, self.owned.len());
        let record = self.owned[own].record;
        let Some((newest, context)) = self.read(record, due).await else {
            return;
        };
        // Use the read's causal context only if the read saw this client's last write. After a stale
        // read, keep that write's context, so that the next write replaces its value.
        if newest >= self.shared.ledger.acknowledged(record) && context.is_some() {
            self.owned[own].context = context;
        }
        let began = Instant::now();
        if self.write(own, began).await.is_ok() {
            let took = due.elapsed();
            self.thread()
                .with_stats(|stats| stats.record_success(OpKind::ReadModifyWrite, took, took));
        }
    }

    /// Inserts a record, or reads one if the limit of inserts is reached.
    async fn insert(&mut self, due: Instant) {
        let Some(number) = self.shared.with_inserts(InsertTracker::begin) else {
            return self.get(due).await;
        };
        let owned =
            OwnRecord { record: self.shared.options.records + number, context: None, sequence: 0 };
        self.owned.push(owned);
        drop(self.write(self.owned.len() - 1, due).await);
        // Each new record is written only once, so the client can forget the record now.
        self.owned.pop();
        let inserted = self.shared.with_inserts(|inserts| inserts.end(number));
        self.shared
            .record_count
            .fetch_max(self.shared.options.records + inserted, Ordering::AcqRel);
    }

    /// Writes the next value of `self.owned[own]`, with the last context of that record.
    pub(crate) async fn write(&mut self, own: usize, due: Instant) -> Result<(), ErrorBody> {
        let record = self.owned[own].record;
        let sequence = self.shared.identity.sequence_after(self.owned[own].sequence);
        self.owned[own].sequence = sequence;
        let value = self.new_value(record, sequence);
        let key = self.shared.key_names.key(record);
        let started = Instant::now();
        let context = self.owned[own].context.as_ref();
        let written = with_timeout(self.thread().driver.write(&key, value, context)).await;
        self.record_put(written.as_ref().err(), due, started);
        match written {
            Ok(context) => {
                self.owned[own].context = context;
                self.shared.ledger.acknowledge(record, sequence);
                Ok(())
            }
            Err(body) => {
                self.shared.ledger.record_unknown(record, sequence);
                // In a strong bucket, the context is a condition. If a write with an unknown outcome was
                // applied, all further writes with the old context would fail.
                if body.code == ErrorCode::Conflict
                    && let Ok((check, read)) = self.checked_read(record).await
                {
                    self.record_anomalies(check);
                    self.owned[own].context = read.context;
                }
                Err(body)
            }
        }
    }

    fn new_value(&mut self, record: usize, sequence: u64) -> Bytes {
        let sizes = self.shared.options.value_bytes;
        let id = ValueId { run: self.shared.identity.id, sequence };
        key_value_generator::generate(record, id, self.rng.random_range(sizes.min..=sizes.max))
    }

    fn record_put(&self, error: Option<&ErrorBody>, due: Instant, started: Instant) {
        let ended = Instant::now();
        self.thread().with_stats(|stats| match error {
            None => stats.record_success(OpKind::Put, ended - due, ended - started),
            Some(body) => stats.record_error(OpKind::Put, body),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inserted_record_is_readable_once_earlier_inserts_finish() {
        let mut inserts = InsertTracker::new(3);
        let begun: Vec<_> = std::iter::from_fn(|| inserts.begin()).collect();
        assert_eq!(begun, [0, 1, 2]);
        assert_eq!(inserts.end(1), 0);
        assert_eq!(inserts.end(0), 2);
    }
}
