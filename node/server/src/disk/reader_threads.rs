//! Threads that read the store for the node, so that the node never waits for the disk.
//!
//! Client reads have one thread pool. Scans and background reads have a smaller one, so they cannot starve
//! clients. Both queues are unbounded, because the node limits its concurrent reads.
//!
//! Most reads hit the page cache and take microseconds, which is less than waking a thread. So one thread
//! drains the queue, and more join it, up to the number of cores, only if the queue is long. The results go
//! to the node in groups, so that the keys of a batch stay together.
//!
//! While reads wait for the disk, each gets its own thread. Their duration alone does not reveal this,
//! because decompression and preemption also take time. A read has blocked if its thread gave up the CPU
//! voluntarily.
//!
//! A record's size is unknown until it has been read. A pool therefore assumes the size of the largest recent
//! record, and runs only as many concurrent reads as fit into the memory budget for reads.

use std::{
    collections::VecDeque,
    mem,
    num::NonZero,
    sync::{Arc, Condvar, Mutex, MutexGuard},
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use quorate_model::storage::{Command, Completion};
use tokio::{sync::mpsc, time::sleep};

use crate::os::shard_threads::thread_name;
use crate::{
    memory::pool::{ByteLease, BytePool},
    os::process_stats::voluntary_context_switches,
};

/// The maximum number of threads that read the store for clients. Network disks need this many
/// concurrent reads to reach their full throughput.
const CLIENT_READ_THREADS_MAX: usize = 64;
/// The maximum number of threads for scans and background reads.
const BACKGROUND_THREADS: usize = 8;
/// If the average read blocks for longer than this, each read gets its own thread.
const BLOCKED_TIME_THRESHOLD: Duration = Duration::from_micros(50);
/// Queued reads get another thread if they would wait this long. Samples for the averages are capped at this
/// time, so that one outlier does not make the disk seem slow.
const QUEUE_DELAY_MAX: Duration = Duration::from_micros(500);
/// About how long a result may wait for others to join its group.
const RESULT_DELAY_MAX: Duration = Duration::from_millis(4);
/// An unfinished read is assumed to be blocked after this time, which exceeds the scheduler's time slices.
const HANGING_READ_THRESHOLD: Duration = Duration::from_millis(20);
/// The moving average of read durations covers about this many reads.
const LATENCY_AVERAGE_WINDOW: u32 = 32;
/// The maximum number of groups of results that may wait for the node.
const QUEUED_RESULT_BATCHES_MAX: usize = 64;
/// The maximum number of results in a group.
const RESULTS_PER_BATCH_MAX: usize = 128;
/// A read holds its record twice: in the store's block, and as the result.
const READ_MEMORY_MULTIPLIER: usize = 2;
/// A scan holds one record of each file that it merges.
const SCAN_MEMORY_MULTIPLIER: usize = 16;
/// The estimated record size decays by `1 / RECORD_SIZE_DECAY_DIVISOR` with each smaller record.
const RECORD_SIZE_DECAY_DIVISOR: usize = 32;

/// A finished read or scan, with the lease that accounts for its memory until the node consumes it.
pub(crate) type ReadResult = (Completion, ByteLease);

/// Executes one read or scan, blocking on the disk.
type ReadFn = dyn Fn(Command) -> Completion + Send + Sync;

/// The threads that carry out the node's reads and scans. They complete in any order.
pub(crate) struct StoreReaderPools {
    clients: Arc<ReaderPool>,
    background: Arc<ReaderPool>,
}

impl StoreReaderPools {
    /// Returns the readers, and the receiver of their results. Threads start when they are needed.
    pub(crate) fn new(
        memory: &Arc<BytePool>,
        read: impl Fn(Command) -> Completion + Send + Sync + 'static,
    ) -> (Self, mpsc::Receiver<Vec<ReadResult>>) {
        let (results, received) = mpsc::channel(QUEUED_RESULT_BATCHES_MAX);
        let read: Arc<ReadFn> = Arc::new(read);
        let pool = |threads_max, record_copies| {
            Arc::new(ReaderPool {
                state: Mutex::new(PoolState::new()),
                work_available: Condvar::new(),
                threads_max,
                record_copies,
                memory: memory.clone(),
                read: read.clone(),
                results: results.clone(),
            })
        };
        let readers = Self {
            clients: pool(CLIENT_READ_THREADS_MAX, READ_MEMORY_MULTIPLIER),
            background: pool(BACKGROUND_THREADS, SCAN_MEMORY_MULTIPLIER),
        };
        (readers, received)
    }

    /// Queues reads and scans. While reads are in progress, also call it with no commands: it then
    /// wakes another thread if the queue is stuck behind a slow read.
    pub(crate) fn submit(&self, commands: Vec<Command>) {
        let (background, clients) = commands.into_iter().partition(Command::is_background);
        self.clients.submit(clients);
        self.background.submit(background);
    }

    /// Ends the threads, and waits for them. Never returns if a read hangs.
    pub(crate) async fn close(&self) {
        // Tell all threads first, so that they end even if the caller stops waiting.
        let pools = [&self.clients, &self.background];
        for pool in pools {
            pool.lock_state().is_closed = true;
            pool.work_available.notify_all();
        }
        for pool in pools {
            // Each reader thread holds a clone of this `Arc`, so all have ended when the count is 1.
            while Arc::strong_count(pool) > 1 {
                sleep(Duration::from_millis(1)).await;
            }
        }
    }
}

/// A queue of reads, and its threads.
struct ReaderPool {
    state: Mutex<PoolState>,
    /// Wakes idle reader threads; notified once for each thread that is needed.
    work_available: Condvar,
    threads_max: usize,
    /// How many records one thread holds while it reads.
    record_copies: usize,
    memory: Arc<BytePool>,
    read: Arc<ReadFn>,
    results: mpsc::Sender<Vec<ReadResult>>,
}

struct PoolState {
    queue: VecDeque<Command>,
    /// Results that are buffered until their group is complete.
    finished: Vec<ReadResult>,
    threads: usize,
    /// The number of reader threads that are working, or have been woken to work.
    awake_threads: usize,
    /// The number of reader threads that have been woken, but are not running yet.
    waking_threads: usize,
    /// When the latest read began.
    last_read_start: Instant,
    /// The moving average of the reads' durations.
    mean_latency: Duration,
    /// The same average, with zero for the reads that did not block. It decays to zero in about 200 reads.
    mean_blocked_time: Duration,
    cores: usize,
    /// The size of the largest recent record.
    largest_record: usize,
    is_closed: bool,
}

impl PoolState {
    fn new() -> Self {
        Self {
            queue: VecDeque::new(),
            finished: Vec::new(),
            threads: 0,
            awake_threads: 0,
            waking_threads: 0,
            last_read_start: Instant::now(),
            mean_latency: Duration::ZERO,
            mean_blocked_time: Duration::ZERO,
            cores: thread::available_parallelism().map_or(1, NonZero::get),
            largest_record: 0,
            is_closed: false,
        }
    }

    /// Returns how many more threads the queued reads need, if no read has begun for the time `stalled`.
    fn extra_threads_needed(&self, stalled: Duration) -> usize {
        let queued = self.queue.len();
        let needed = if queued == 0 || self.mean_blocked_time > BLOCKED_TIME_THRESHOLD {
            queued
        } else if self.awake_threads == 0 {
            1
        } else if self.awake_threads < self.cores {
            let per_thread = u32::try_from(queued / self.awake_threads).unwrap_or(u32::MAX);
            usize::from(stalled.max(self.mean_latency * per_thread) > QUEUE_DELAY_MAX)
        } else if self.mean_blocked_time.is_zero() {
            usize::from(stalled > HANGING_READ_THRESHOLD)
        } else {
            usize::from(stalled > QUEUE_DELAY_MAX)
        };
        needed.saturating_sub(self.waking_threads)
    }

    /// True if the buffered results are too many, or took too long to read, to wait for further ones.
    fn is_result_batch_full(&self) -> bool {
        let count = self.finished.len();
        count >= RESULTS_PER_BATCH_MAX
            || self.mean_latency * u32::try_from(count).unwrap_or(u32::MAX) > RESULT_DELAY_MAX
    }

    /// Adds a finished read to the moving averages.
    fn record_read(&mut self, took: Duration, has_blocked: bool) {
        let add = |mean: &mut Duration, sample: Duration| {
            *mean = (*mean * (LATENCY_AVERAGE_WINDOW - 1) + sample.min(QUEUE_DELAY_MAX))
                / LATENCY_AVERAGE_WINDOW;
        };
        add(&mut self.mean_latency, took);
        add(&mut self.mean_blocked_time, took * u32::from(has_blocked));
    }
}

impl ReaderPool {
    fn lock_state(&self) -> MutexGuard<'_, PoolState> {
        self.state.lock().expect("a panic ends the process")
    }

    /// Returns how many threads may read now within the memory budget. Zero only while unconsumed results
    /// fill the budget; the node calls `submit` again after consuming them.
    fn threads_within_memory_budget(&self, state: &PoolState) -> usize {
        let free_bytes = self.memory.max().saturating_sub(self.memory.used());
        let each = (self.record_copies * state.largest_record).max(1);
        free_bytes.div_ceil(each).min(self.threads_max)
    }

    fn submit(self: &Arc<Self>, commands: Vec<Command>) {
        let mut state = self.lock_state();
        state.queue.extend(commands);
        if state.queue.is_empty() && state.finished.is_empty() {
            return;
        }
        let stalled = state.last_read_start.elapsed();
        // Deliver the buffered results if the current read is slow.
        if !state.finished.is_empty()
            && stalled > QUEUE_DELAY_MAX
            && let Ok(permit) = self.results.try_reserve()
        {
            permit.send(mem::take(&mut state.finished));
        }
        let spare = self.threads_within_memory_budget(&state).saturating_sub(state.awake_threads);
        let count = state.extra_threads_needed(stalled).min(spare);
        state.awake_threads += count;
        state.waking_threads += count;
        let new = state.awake_threads.saturating_sub(state.threads);
        state.threads += new;
        drop(state);
        for _ in new..count {
            self.work_available.notify_one();
        }
        for _ in 0..new {
            self.start_thread();
        }
    }

    fn start_thread(self: &Arc<Self>) {
        let pool = self.clone();
        let builder = thread::Builder::new().name(thread_name("reader"));
        if let Err(error) = builder.spawn(move || pool.run_reader_thread()) {
            tracing::debug!(%error, "cannot start another reader thread");
            let mut state = self.lock_state();
            // Undo the counts for the thread that failed to start; the next `submit` tries again.
            // `waking_threads` may already be zero, if another thread has consumed the wake-up.
            state.threads -= 1;
            if state.waking_threads > 0 {
                state.waking_threads -= 1;
                state.awake_threads -= 1;
            }
        }
    }

    fn run_reader_thread(&self) {
        let mut state = self.lock_state();
        loop {
            let sleeps = |state: &mut PoolState| state.waking_threads == 0 && !state.is_closed;
            let woken = self.work_available.wait_while(state, sleeps);
            state = woken.expect("a panic ends the process");
            if state.is_closed {
                return;
            }
            state.waking_threads -= 1;
            let mut switches = voluntary_context_switches();
            while (!state.finished.is_empty()
                || state.awake_threads <= self.threads_within_memory_budget(&state))
                && let Some(command) = state.queue.pop_front()
            {
                let begun = Instant::now();
                state.last_read_start = begun;
                drop(state);
                let completion = (self.read)(command);
                let took = begun.elapsed() / count_keys_read(&completion);
                // Fast reads save the system call, so a rare wait for a lock counts for the next slow read.
                let has_blocked = took > BLOCKED_TIME_THRESHOLD && {
                    let before = mem::replace(&mut switches, voluntary_context_switches());
                    before.is_none() || before != switches
                };

                let (bytes, largest) = total_and_largest_size(&completion);
                let result = (completion, self.memory.reserve_without_waiting(bytes));
                state = self.lock_state();
                state.record_read(took, has_blocked);
                state.largest_record = largest
                    .max(state.largest_record - state.largest_record / RECORD_SIZE_DECAY_DIVISOR);
                state.finished.push(result);
                let continues = !state.queue.is_empty()
                    && state.awake_threads <= self.threads_within_memory_budget(&state);
                if continues
                    && took <= QUEUE_DELAY_MAX
                    && state.mean_blocked_time <= BLOCKED_TIME_THRESHOLD
                    && !state.is_result_batch_full()
                {
                    continue;
                }
                let group = mem::take(&mut state.finished);
                drop(state);
                if self.results.blocking_send(group).is_err() {
                    // The receiver of the results is gone, so the node is stopping.
                    return;
                }
                state = self.lock_state();
            }
            state.awake_threads -= 1;
        }
    }
}

/// Returns the number of keys read (at least one), so that a multi-key read does not make the disk seem slow.
fn count_keys_read(completion: &Completion) -> u32 {
    if let Completion::ReadMany { values, .. } = completion {
        u32::try_from(values.len()).unwrap_or(u32::MAX).max(1)
    } else {
        1
    }
}

/// Returns the total size of the records that were read, and the size of the largest.
fn total_and_largest_size(completion: &Completion) -> (usize, usize) {
    if let Completion::Read { value: Ok(Some(value)), .. } = completion {
        (value.len(), value.len())
    } else if let Completion::ReadMany { values, .. } = completion {
        let sizes = values.iter().flatten().flatten().map(Bytes::len);
        (sizes.clone().sum(), sizes.max().unwrap_or(0))
    } else if let Completion::Scanned { items: Ok(items), .. } = completion {
        let sizes = items.iter().map(|(key, value)| key.len() + value.len());
        (sizes.clone().sum(), sizes.max().unwrap_or(0))
    } else {
        (0, 0)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{
        RwLock,
        atomic::{AtomicUsize, Ordering},
    };

    use quorate_model::storage::{IoId, Table};

    use super::*;

    /// In these tests, a read with at least this I/O request id simulates a hanging disk.
    const HANGING_ID: u64 = 1_000;

    const POOL_BYTES: usize = 6_000;

    /// A disk whose reads hang while `gate` is locked for writing.
    #[derive(Default)]
    struct FakeDisk {
        gate: RwLock<()>,
        hanging: AtomicUsize,
        record: Option<Bytes>,
    }

    fn readers(disk: &Arc<FakeDisk>) -> (StoreReaderPools, mpsc::Receiver<Vec<ReadResult>>) {
        let disk = disk.clone();
        StoreReaderPools::new(&BytePool::new(POOL_BYTES), move |command| {
            let io_id = command.io_id();
            if io_id.0 >= HANGING_ID {
                disk.hanging.fetch_add(1, Ordering::SeqCst);
                drop(disk.gate.read());
            }
            let value = Ok(disk.record.clone());
            Completion::Read { io_id, value }
        })
    }

    fn reads(io_ids: std::ops::Range<u64>, background: bool) -> Vec<Command> {
        let read = |io_id| Command::Read {
            io_id: IoId(io_id),
            table: Table::Objects,
            key: Bytes::new(),
            background,
        };
        io_ids.map(read).collect()
    }

    /// Calls `submit` repeatedly, as the server does after each input, until `is_done` returns true.
    fn submit_until(readers: &StoreReaderPools, mut is_done: impl FnMut() -> bool) {
        while !is_done() {
            readers.submit(Vec::new());
            thread::sleep(QUEUE_DELAY_MAX);
        }
    }

    fn completed_ids(
        readers: &StoreReaderPools,
        results: &mut mpsc::Receiver<Vec<ReadResult>>,
        count: usize,
    ) -> Vec<u64> {
        let mut io_ids = Vec::new();
        submit_until(readers, || {
            io_ids.extend(
                std::iter::from_fn(|| results.try_recv().ok())
                    .flatten()
                    .map(|(done, _)| done.io_id().0),
            );
            io_ids.len() >= count
        });
        io_ids.sort_unstable();
        io_ids
    }

    #[test]
    fn threads_exceed_cores_only_if_reads_block() {
        let slow = 4 * QUEUE_DELAY_MAX;
        let mut state = PoolState {
            queue: reads(0..40, false).into(),
            cores: 2,
            awake_threads: 1,
            ..PoolState::new()
        };
        assert_eq!(state.extra_threads_needed(Duration::ZERO), 0);
        for _ in 0..LATENCY_AVERAGE_WINDOW {
            state.record_read(slow, false);
        }
        assert_eq!(state.extra_threads_needed(Duration::ZERO), 1);
        state.awake_threads = 2;
        assert_eq!(state.extra_threads_needed(slow), 0);
        assert_eq!(state.extra_threads_needed(2 * HANGING_READ_THRESHOLD), 1);
        state.record_read(slow, true);
        assert_eq!(state.extra_threads_needed(slow), 1);
        for _ in 0..LATENCY_AVERAGE_WINDOW {
            state.record_read(slow, true);
        }
        assert_eq!(state.extra_threads_needed(Duration::ZERO), 40);
    }

    #[test]
    fn hanging_read_does_not_delay_earlier_results() {
        let disk = Arc::default();
        let (readers, mut results) = readers(&disk);
        let _gate = disk.gate.write();
        readers.submit(reads(HANGING_ID - 50..HANGING_ID + 1, false));
        assert_eq!(completed_ids(&readers, &mut results, 50).len(), 50);
    }

    #[test]
    fn hanging_read_does_not_block_later_reads() {
        let disk = Arc::default();
        let (readers, mut results) = readers(&disk);
        let gate = disk.gate.write();
        readers.submit(reads(HANGING_ID..HANGING_ID + 1, false));
        readers.submit(reads(0..500, false));
        assert!(completed_ids(&readers, &mut results, 500).into_iter().eq(0..500));
        drop(gate);
        assert_eq!(completed_ids(&readers, &mut results, 1), [HANGING_ID]);
    }

    #[test]
    fn large_records_limit_concurrent_reader_threads() {
        let record = Some(Bytes::from(vec![0; POOL_BYTES / READ_MEMORY_MULTIPLIER / 3]));
        let disk = Arc::new(FakeDisk { record, ..FakeDisk::default() });
        let (readers, mut results) = readers(&disk);
        readers.submit(reads(0..100, false));
        submit_until(&readers, || {
            let state = readers.clients.lock_state();
            readers.clients.memory.is_full() && state.awake_threads == 0
        });
        assert!(!readers.clients.lock_state().queue.is_empty());
        completed_ids(&readers, &mut results, 100);
        // A thread that was woken for those reads may not have run yet, and would be counted below.
        submit_until(&readers, || readers.clients.lock_state().awake_threads == 0);
        let gate = disk.gate.write();
        readers.submit(reads(HANGING_ID..HANGING_ID + 100, false));
        submit_until(&readers, || 3 <= disk.hanging.load(Ordering::SeqCst));
        thread::sleep(2 * HANGING_READ_THRESHOLD);
        readers.submit(Vec::new());
        assert_eq!(readers.clients.lock_state().awake_threads, 3);
        drop(gate);
        completed_ids(&readers, &mut results, 100);
    }

    #[test]
    fn background_reads_do_not_use_client_threads() {
        let disk = Arc::default();
        let (readers, mut results) = readers(&disk);
        let hanging = || disk.hanging.load(Ordering::SeqCst);
        let gate = disk.gate.write();
        readers.submit(reads(HANGING_ID..HANGING_ID + 100, true));
        submit_until(&readers, || hanging() == BACKGROUND_THREADS);
        readers.submit(reads(HANGING_ID + 100..HANGING_ID + 200, false));
        submit_until(&readers, || hanging() == BACKGROUND_THREADS + CLIENT_READ_THREADS_MAX);
        assert_eq!(readers.background.lock_state().queue.len(), 100 - BACKGROUND_THREADS);
        drop(gate);
        assert!(
            completed_ids(&readers, &mut results, 200).into_iter().eq(HANGING_ID..HANGING_ID + 200)
        );
    }
}
