//! Runs the store's writes on a thread of their own, because a commit blocks for milliseconds.
//!
//! The channel for store commands is unbounded, because the node itself limits how many it submits.

use std::{
    io, mem,
    sync::{
        Arc,
        mpsc::{Sender, channel},
    },
    thread::{self, JoinHandle},
    time::Instant,
};

use prometheus_client::metrics::histogram::Histogram;
use quorate_model::storage::{Command, Completion, Table, UnreadableError, Write};
use quorate_store::{
    self, CommitError, CommitWorker, DiskEngine, DiskReader, Durability, Engine, ScanBounds,
    StoreScanPage, SyncMode,
};
use tokio::sync::mpsc;

use super::watchdog::Watchdog;
use crate::os::shard_threads::thread_name;

/// How many batches of finished writes may wait in the channel from the store's thread to the node.
const QUEUED_WRITE_RESULTS_MAX: usize = 64;

/// The handle through which the node queues writes for the store's thread.
#[derive(Debug)]
pub(crate) struct StoreHandle {
    commands: Option<Sender<Vec<Command>>>,
    queued_writes: Vec<Command>,
    reader: DiskReader,
}

/// The join handle of the store's thread. Joining returns the error of the last flush, if any.
pub(crate) type StoreJoinHandle = JoinHandle<Result<(), CommitError>>;

/// The handle through which the server receives finished writes from the store's thread, and joins it.
#[derive(Debug)]
pub(crate) struct StoreThread {
    pub(crate) completions: mpsc::Receiver<Vec<Completion>>,
    pub(crate) thread: StoreJoinHandle,
}

/// Starts the store's thread.
pub(crate) fn start(
    engine: DiskEngine,
    durability: Durability,
    sync_latency: Histogram,
    watchdog: Arc<Watchdog>,
) -> io::Result<(StoreHandle, StoreThread)> {
    let (commands, received) = channel();
    let (done, completions) = mpsc::channel(QUEUED_WRITE_RESULTS_MAX);
    let reader = engine.reader();
    let engine = TimedEngine { engine, sync_latency, watchdog };
    let thread = thread::Builder::new().name(thread_name("store")).spawn(move || {
        let mut worker = CommitWorker::new(engine, durability);
        // Ignore a send error: the receiver is dropped only during shutdown.
        quorate_store::run(&mut worker, &received, |group| {
            let _ = done.blocking_send(group);
        })
    })?;
    let store = StoreHandle { commands: Some(commands), queued_writes: Vec::new(), reader };
    let thread = StoreThread { completions, thread };
    Ok((store, thread))
}

/// Carries out a read or a scan.
pub(crate) fn execute_read_or_scan(reader: &DiskReader, command: Command) -> Completion {
    match command {
        Command::Read { io_id, table, key, .. } => {
            Completion::Read { io_id, value: reader.get(table, &key) }
        }
        Command::ReadMany { io_id, keys, .. } => {
            Completion::execute_read_many(io_id, &keys, |table, key| reader.get(table, key))
        }
        Command::Scan { io_id, table, bounds } => {
            let page = reader.scan(table, &bounds);
            Completion::Scanned {
                io_id,
                more: page.as_ref().is_ok_and(|page| page.more),
                items: page.map(|page| page.items),
            }
        }
        Command::Write { .. } => unreachable!("writes go to the store's thread"),
    }
}

impl StoreHandle {
    /// Queues a write until [`submit_writes`](Self::submit_writes) is called.
    pub(crate) fn queue_write(&mut self, command: Command) {
        self.queued_writes.push(command);
    }

    pub(crate) const fn reader(&self) -> &DiskReader {
        &self.reader
    }

    pub(crate) const fn has_queued_writes(&self) -> bool {
        !self.queued_writes.is_empty()
    }

    /// Passes the waiting writes to the store's thread.
    pub(crate) fn submit_writes(&mut self) {
        if let Some(commands) = &self.commands
            && self.has_queued_writes()
        {
            // Sending cannot fail: the store's thread ends only when this sender is dropped.
            let _ = commands.send(mem::take(&mut self.queued_writes));
        }
    }

    /// Submits the waiting writes, and lets the store's thread flush and end.
    pub(crate) fn close(&mut self) {
        self.submit_writes();
        self.commands = None;
    }
}

/// Wraps the storage engine to measure the latency of disk syncs, and to run commits under the watchdog.
#[derive(Debug)]
struct TimedEngine {
    engine: DiskEngine,
    sync_latency: Histogram,
    watchdog: Arc<Watchdog>,
}

impl Engine for TimedEngine {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<bytes::Bytes>, UnreadableError> {
        self.engine.get(table, key)
    }

    fn scan(&self, table: Table, bounds: &ScanBounds) -> Result<StoreScanPage, UnreadableError> {
        self.engine.scan(table, bounds)
    }

    fn commit(&mut self, writes: &[Write], persist: SyncMode) -> Result<(), CommitError> {
        let start = Instant::now();
        let outcome = self.watchdog.run_monitored(|| self.engine.commit(writes, persist));
        if persist == SyncMode::Now {
            self.sync_latency.observe(start.elapsed().as_secs_f64());
        }
        outcome
    }

    fn flush(&mut self) -> Result<(), CommitError> {
        self.watchdog.run_monitored(|| self.engine.flush())
    }

    fn disk_bytes(&self) -> u64 {
        self.engine.disk_bytes()
    }
}
