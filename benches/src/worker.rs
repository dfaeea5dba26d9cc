//! One client: chooses the next operation and runs it.
//!
//! The mixes are those of YCSB. Each client writes only records of its own, so that their values
//! can carry sequence numbers that reads check. It draws the records to write from the same
//! distribution as the records to read. The module `request_pacer` decides when an operation begins.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, PoisonError},
    time::Instant,
};

use quorate_wire::ErrorBody;
use rand::RngExt as _;
use rand_pcg::Pcg64Mcg;

use crate::{
    acked_write_checker::WriteLedger,
    driver::Driver,
    key_distribution::KeyChooser,
    key_value_generator::{self, KeyNames},
    options::{OpMix, RunOptions},
    request_pacer::Pacer,
    saved_records::OwnRecord,
    stats::{OpKind, OpStats},
};

/// The state that all clients of a run share.
#[derive(Debug)]
pub(crate) struct RunState<D> {
    pub(crate) options: RunOptions,
    pub(crate) driver: D,
    pub(crate) key_names: KeyNames,
    pub(crate) ledger: WriteLedger,
    pub(crate) inserts: Mutex<InsertTracker>,
    /// The latencies and counts of the operations in the current second.
    pub(crate) stats: Mutex<OpStats>,
}

impl<D> RunState<D> {
    /// Calls `with` on the latencies and counts of the current second.
    pub(crate) fn with_stats<T>(&self, with: impl FnOnce(&mut OpStats) -> T) -> T {
        with(&mut self.stats.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Returns the number of records that gets may ask for.
    pub(crate) fn record_count(&self) -> usize {
        self.options.records + self.with_inserts(|inserts| inserts.completed_below)
    }

    pub(crate) fn with_inserts<T>(&self, with: impl FnOnce(&mut InsertTracker) -> T) -> T {
        with(&mut self.inserts.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Tracks the records that workloads d and e insert. Gets ask only for records below the first unfinished
/// insert.
#[derive(Debug)]
pub(crate) struct InsertTracker {
    max: usize,
    next: usize,
    /// The indexes of finished inserts that still have an unfinished insert before them.
    completed_out_of_order: BTreeSet<usize>,
    /// All inserts below this index have finished.
    completed_below: usize,
}

impl InsertTracker {
    pub(crate) fn new(max: usize) -> Self {
        Self { max, next: 0, completed_out_of_order: BTreeSet::new(), completed_below: 0 }
    }

    fn begin(&mut self) -> Option<usize> {
        (self.next < self.max).then(|| {
            self.next += 1;
            self.next - 1
        })
    }

    fn end(&mut self, number: usize) {
        self.completed_out_of_order.insert(number);
        while self.completed_out_of_order.remove(&self.completed_below) {
            self.completed_below += 1;
        }
    }
}

/// A client and its own records.
#[derive(Debug)]
pub(crate) struct LoadClient<D: Driver> {
    pub(crate) shared: Arc<RunState<D>>,
    pub(crate) owned: Vec<OwnRecord<D::Context>>,
    /// Chooses the record for a get, among all records.
    pub(crate) read_chooser: KeyChooser,
    /// Chooses the record for a put, among the `owned` records.
    pub(crate) write_chooser: KeyChooser,
    pub(crate) rng: Pcg64Mcg,
}

impl<D: Driver> LoadClient<D> {
    /// Runs operations until the end of the run, and returns the client's records.
    pub(crate) async fn run(mut self, pace: Arc<Pacer>) -> Vec<OwnRecord<D::Context>> {
        while let Some(due) = pace.next().await {
            let percent = self.rng.random_range(0..100_u8);
            match self.shared.options.workload {
                OpMix::Put | OpMix::Patch => self.put(due).await,
                OpMix::A if percent < 50 => self.put(due).await,
                OpMix::B if percent < 5 => self.put(due).await,
                OpMix::D | OpMix::E if percent < 5 => self.insert(due).await,
                OpMix::E => self.scan(due).await,
                OpMix::Counter => self.increment(due).await,
                OpMix::F if percent < 50 => self.read_modify_write(due).await,
                OpMix::A | OpMix::B | OpMix::C | OpMix::D | OpMix::F | OpMix::Get => {
                    self.get(due).await;
                }
            }
        }
        self.owned
    }

    async fn get(&mut self, due: Instant) {
        let record = self.read_chooser.next(&mut self.rng, self.shared.record_count());
        self.read(record, due).await;
    }

    /// Reads a range of records, and checks the first.
    async fn scan(&mut self, due: Instant) {
        let shared = &*self.shared;
        let record = self.read_chooser.next(&mut self.rng, shared.record_count());
        let acked = shared.ledger.acknowledged(record);
        let started = Instant::now();
        let count = self.rng.random_range(1..=100);
        let values = shared.driver.scan(&shared.key_names.key(record), count).await;
        shared.with_stats(|stats| match values {
            Ok(values) => {
                stats.record_success(OpKind::Get, due.elapsed(), started.elapsed());
                stats.record_anomalies(shared.ledger.check_read(record, &values, acked));
            }
            Err(body) => stats.record_error(&body),
        });
    }

    async fn increment(&mut self, due: Instant) {
        let shared = &*self.shared;
        let record = self.read_chooser.next(&mut self.rng, shared.record_count());
        let started = Instant::now();
        let outcome = shared.driver.increment(&shared.key_names.key(record)).await;
        shared.ledger.record_increment(outcome.as_ref().err());
        shared.with_stats(|stats| match outcome {
            Ok(()) => stats.record_success(OpKind::Put, due.elapsed(), started.elapsed()),
            Err(body) => stats.record_error(&body),
        });
    }

    /// Reads a record. Returns its newest sequence number and its context, or `None` after an error.
    async fn read(&self, record: usize, due: Instant) -> Option<(u64, Option<D::Context>)> {
        let shared = &*self.shared;
        let acked = shared.ledger.acknowledged(record);
        let started = Instant::now();
        match shared.driver.read(&shared.key_names.key(record)).await {
            Ok(read) => {
                let ended = Instant::now();
                let check = shared.ledger.check_read(record, &read.values, acked);
                shared.with_stats(|stats| {
                    stats.record_success(OpKind::Get, ended - due, ended - started);
                    stats.record_anomalies(check);
                });
                Some((check.newest, read.context))
            }
            Err(body) => {
                shared.with_stats(|stats| stats.record_error(&body));
                None
            }
        }
    }

    async fn put(&mut self, due: Instant) {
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
            self.shared
                .with_stats(|stats| stats.record_success(OpKind::ReadModifyWrite, took, took));
        }
    }

    /// Inserts a record, or reads one if the limit of inserts is reached.
    async fn insert(&mut self, due: Instant) {
        let Some(number) = self.shared.with_inserts(InsertTracker::begin) else {
            return self.get(due).await;
        };
        let owned = OwnRecord {
            record: self.shared.options.records + number,
            context: None,
            sequence: self.shared.key_names.first_sequence(),
        };
        self.owned.push(owned);
        drop(self.write(self.owned.len() - 1, due).await);
        // Each new record is written only once, so the client can forget the record now.
        self.owned.pop();
        self.shared.with_inserts(|inserts| inserts.end(number));
    }

    /// Writes the next value of `self.owned[own]`, with the last context of that record.
    pub(crate) async fn write(&mut self, own: usize, due: Instant) -> Result<(), ErrorBody> {
        let shared = self.shared.clone();
        let sizes = shared.options.value_bytes;
        let owned = &mut self.owned[own];
        owned.sequence += 1;
        let size = self.rng.random_range(sizes.min..=sizes.max);
        let bytes = key_value_generator::generate(owned.record, owned.sequence, size);
        let key = shared.key_names.key(owned.record);
        let started = Instant::now();
        match shared.driver.write(&key, bytes, owned.context.as_ref()).await {
            Ok(context) => {
                let ended = Instant::now();
                owned.context = context;
                shared.ledger.acknowledge(owned.record, owned.sequence);
                shared.with_stats(|stats| {
                    stats.record_success(OpKind::Put, ended - due, ended - started);
                });
                Ok(())
            }
            Err(body) => {
                shared.ledger.record_unknown(owned.record, owned.sequence);
                shared.with_stats(|stats| stats.record_error(&body));
                Err(body)
            }
        }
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
        inserts.end(1);
        assert_eq!(inserts.completed_below, 0);
        inserts.end(0);
        assert_eq!(inserts.completed_below, 2);
    }
}
