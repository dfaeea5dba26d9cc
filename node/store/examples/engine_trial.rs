//! Benchmarks an engine (by default fjall) with as many SSTables as a large node has, and with many buckets.
//!
//! ```text
//! cargo run --release -p quorate-store --example engine_trial -- tables 1000 2000 4000 8000
//! cargo run --release -p quorate-store --features rocksdb --example engine_trial -- rocksdb tables 30000
//! cargo run --release -p quorate-store --example engine_trial -- buckets 1 100
//! cargo run --release -p quorate-store --example engine_trial -- load 1024
//! ```
//!
//! `tables` fills a store with that many tiny SSTables, then writes and reads random keys, and prints the
//! longest waits. `buckets` scans the same records in the order of tokens, spread over that many buckets.
//! `load` writes that many MiB at full speed with real sizes, and prints the memory. Files go to `TMPDIR`.
//! Each timing also shows the process's CPU time, which is less affected by other programs. Requires Linux.
#![expect(
    clippy::print_stdout,
    clippy::disallowed_methods,
    reason = "a command that measures times"
)]

use std::{
    env,
    error::Error,
    fmt, fs, thread,
    time::{Duration, Instant},
};

use quorate_model::{
    key::store_key_successor,
    storage::{BucketId, RecordKey, Table, Write},
};
use quorate_store::{DiskEngine, DiskOptions, DiskReader, Engine as _, ScanBounds, SyncMode};
use rand::Rng as _;
use rand_pcg::Pcg64Mcg;

type TrialResult<T = ()> = Result<T, Box<dyn Error + Send + Sync>>;

/// The same allocator as the server uses.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const MIB: u64 = 1 << 20;
/// A tiny SSTable holds about this many values of 2 KiB.
const TINY_SSTABLE_RECORDS: u64 = 4;
const TINY_SSTABLE_BYTES: u64 = 8 << 10;
/// The trial of a size ends when compactions have changed the last level this often, or after
/// `TRIAL_DURATION_MAX`.
const LAST_LEVEL_COMPACTIONS_TARGET: usize = 3;
const TRIAL_DURATION_MAX: Duration = Duration::from_mins(1);

fn main() -> TrialResult {
    let mut arguments = env::args().skip(1).peekable();
    let engine = arguments.peek().and_then(|name| name.parse().ok());
    arguments.next_if(|_| engine.is_some());
    let options = DiskOptions { engine, ..DiskOptions::default() };
    let trial = match arguments.next().as_deref() {
        Some("tables") => many_sstables_trial,
        Some("buckets") => many_buckets_trial,
        Some("load") => write_trial,
        _ => {
            return Err("usage: engine_trial [fjall|rocksdb] tables|buckets|load NUMBER...".into());
        }
    };
    arguments.try_for_each(|number| trial(options, number.parse::<u64>()?.max(1)))
}

fn many_sstables_trial(options: DiskOptions, count: u64) -> TrialResult {
    let dir = tempfile::tempdir()?;
    let options = DiskOptions {
        table_bytes: TINY_SSTABLE_BYTES,
        memtable_bytes_max: TINY_SSTABLE_BYTES,
        whole_compaction_bytes_max: u64::MAX,
        ..options
    };
    let (mut engine, _) = DiskEngine::open(dir.path(), options)?;
    let reader = engine.reader();
    let mut random = Pcg64Mcg::new(1);
    engine
        .commit(&random_puts(&mut random, count * TINY_SSTABLE_RECORDS, 1, 2_048), SyncMode::Now)?;
    reader.request_compaction(1);
    while reader.compaction_progress().completed_request == 0 {
        thread::sleep(Duration::from_millis(50));
    }
    let began = Instant::now();
    let mut last_level = reader.statistics().tables_by_level.pop();
    let mut deep = 0;
    let batches = std::iter::from_fn(|| {
        // Real compactions are seconds apart. Tiny ones in a row would add up to one long wait.
        thread::sleep(Duration::from_millis(8));
        let now = reader.statistics().tables_by_level.pop();
        deep += usize::from(std::mem::replace(&mut last_level, now) != now);
        let continues =
            deep < LAST_LEVEL_COMPACTIONS_TARGET && began.elapsed() < TRIAL_DURATION_MAX;
        continues.then(|| random_puts(&mut random, 1, 1, 2_048))
    });
    time_commits_and_reads(&mut engine, batches)?;
    drop((engine, reader));
    let (opened, took) = measure_wall_and_cpu_time(|| DiskEngine::open(dir.path(), options));
    opened?;
    println!("  {deep} compactions into the last level; opening takes {took}");
    Ok(())
}

fn write_trial(options: DiskOptions, mib: u64) -> TrialResult {
    let dir = tempfile::tempdir()?;
    let options = DiskOptions { memtable_bytes_max: 32 * MIB, ..options };
    let (mut engine, _) = DiskEngine::open(dir.path(), options)?;
    let mut random = Pcg64Mcg::new(1);
    let batches = (0..mib * 4).map(|_| random_puts(&mut random, 256, 1, 1_024));
    let (written, took) =
        measure_wall_and_cpu_time(|| time_commits_and_reads(&mut engine, batches));
    written?;
    println!("  writing takes {took}");
    let status = fs::read_to_string("/proc/self/status")?;
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let statistics = engine.reader().statistics();
    println!(
        "  {} MiB on disk; stalled for {:.1?}; {} MiB of cache and memtables; peak memory {}",
        engine.disk_bytes() / MIB,
        statistics.write_stall_time,
        statistics.memory_bytes / MIB,
        peak.unwrap_or_default().trim(),
    );
    Ok(())
}

fn many_buckets_trial(options: DiskOptions, count: u64) -> TrialResult {
    let dir = tempfile::tempdir()?;
    let (mut engine, _) = DiskEngine::open(dir.path(), options)?;
    let mut random = Pcg64Mcg::new(1);
    for _ in 0..200 {
        engine.commit(&random_puts(&mut random, 1_000, count, 200), SyncMode::Later)?;
    }
    for (only, items_max) in [(None, 256), (None, 4_096), (Some(BucketId(0)), 256)] {
        let bounds = ScanBounds { items_max, only_bucket: only, ..ScanBounds::whole_table() };
        let (found, took) = measure_wall_and_cpu_time(|| scan(&engine.reader(), bounds));
        let which = only.map_or("all", |_| "one");
        println!("{which} of {count} buckets, pages of {items_max}: {} records in {took}", found?);
    }
    Ok(())
}

fn scan(reader: &DiskReader, mut bounds: ScanBounds) -> TrialResult<usize> {
    let mut found = 0;
    loop {
        let page = reader.scan(Table::Objects, &bounds)?;
        found += page.items.len();
        match page.items.last() {
            Some((last, _)) if page.more => bounds.start = store_key_successor(last),
            Some(_) | None => return Ok(found),
        }
    }
}

/// Commits the batches while another thread reads, and prints the longest commit and read.
fn time_commits_and_reads(
    engine: &mut DiskEngine,
    mut batches: impl Iterator<Item = Vec<Write>> + Send,
) -> TrialResult {
    let reader = engine.reader();
    thread::scope(|scope| {
        let writer = scope.spawn(|| -> TrialResult<WallAndCpuTime> {
            let mut worst = WallAndCpuTime::default();
            // Making a batch is timed too, because it may wait for the same locks.
            while let (Some(done), took) =
                measure_wall_and_cpu_time(|| Some(engine.commit(&batches.next()?, SyncMode::Later)))
            {
                done?;
                worst = worst.fieldwise_max(took);
            }
            Ok(worst)
        });
        let mut read = WallAndCpuTime::default();
        let mut random = Pcg64Mcg::new(7);
        while !writer.is_finished() {
            let key = RecordKey::token_lower_bound(random.next_u64()).store_key();
            let (found, took) = measure_wall_and_cpu_time(|| reader.get(Table::Objects, &key));
            found?;
            read = read.fieldwise_max(took);
            thread::sleep(Duration::from_millis(2));
        }
        let write = writer.join().map_err(|_| "the writer has panicked")??;
        let levels = reader.statistics().tables_by_level;
        let tables: usize = levels.iter().sum();
        println!("{tables} tables {levels:?}: worst read {read}, worst write {write}");
        Ok(())
    })
}

/// Returns puts with random tokens, whose values do not compress.
fn random_puts(random: &mut Pcg64Mcg, count: u64, buckets: u64, value_bytes: usize) -> Vec<Write> {
    let put = |_| {
        let token = random.next_u64();
        let name = format!("key-{}", token >> 32);
        let mut value = vec![0; value_bytes];
        random.fill_bytes(&mut value);
        Write::Put {
            table: Table::Objects,
            key: RecordKey::new(token, BucketId(token % buckets), name.into()).store_key(),
            value: value.into(),
        }
    };
    (0..count).map(put).collect()
}

#[derive(Clone, Copy, Default)]
struct WallAndCpuTime {
    wall: Duration,
    cpu_ms: u64,
}

impl WallAndCpuTime {
    fn fieldwise_max(self, other: Self) -> Self {
        Self { wall: self.wall.max(other.wall), cpu_ms: self.cpu_ms.max(other.cpu_ms) }
    }
}

impl fmt::Display for WallAndCpuTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ms ({} ms of CPU)", self.wall.as_millis(), self.cpu_ms)
    }
}

fn measure_wall_and_cpu_time<T>(work: impl FnOnce() -> T) -> (T, WallAndCpuTime) {
    let cpu_before = cpu_ms();
    let began = Instant::now();
    let result = work();
    let wall = began.elapsed();
    let cpu_ms = cpu_ms().saturating_sub(cpu_before);
    (result, WallAndCpuTime { wall, cpu_ms })
}

/// Returns the user and system time of this process, which Linux counts in steps of 10 ms.
fn cpu_ms() -> u64 {
    let stat = fs::read_to_string("/proc/self/stat").unwrap_or_default();
    let ticks = stat.split(' ').skip(13).take(2);
    10 * ticks.filter_map(|ticks| ticks.parse::<u64>().ok()).sum::<u64>()
}
