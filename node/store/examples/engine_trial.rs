//! Benchmarks an engine (by default fjall) with as many SSTables as a large node has, and with many buckets.
//!
//! ```text
//! cargo run --release -p quorate-store --example engine_trial -- tables 1000 2000 4000 8000
//! cargo run --release -p quorate-store --features rocksdb --example engine_trial -- rocksdb tables 30000
//! cargo run --release -p quorate-store --example engine_trial -- buckets 1 100
//! cargo run --release -p quorate-store --example engine_trial -- load 1024
//! cargo run --release -p quorate-store --features rocksdb --example engine_trial -- rocksdb zipf 300000
//! ```
//!
//! `tables` fills a store with that many tiny SSTables, then writes and reads random keys, and prints the
//! longest waits. `buckets` scans the same records in the order of tokens, spread over that many buckets.
//! `load` writes that many MiB at full speed with real sizes, and prints the memory.
//!
//! `zipf` and `uniform` overwrite that many records as YCSB A does, with the memory of a node of 512 MiB, and
//! print the CPU time of compactions, commits and reads, and the disk space. The values are the lines of the
//! file `VALUES`, or else 1,000 bytes like those of the load generator.
//!
//! Files go to `TMPDIR`. Each timing also shows the process's CPU time, which is less affected by other
//! programs. Requires Linux.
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

use nix::time::ClockId;
use quorate_model::{
    key::store_key_successor,
    storage::{BucketId, RecordKey, Table, Write, merkle_trie::MerkleDepth},
};
use quorate_store::{DiskEngine, DiskOptions, DiskReader, Engine as _, ScanBounds, SyncMode};
use rand::{Rng as _, RngExt as _};
use rand_pcg::Pcg64Mcg;
use xxhash_rust::xxh3::xxh3_64;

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
/// About as many puts as share a commit on a node with 64 clients.
const PUTS_PER_COMMIT: u32 = 8;
/// The disk space and the cost of reads are sampled after this many commits.
const COMMITS_PER_SAMPLE: u32 = 256;
const READS_PER_SAMPLE: u32 = 256;

fn main() -> TrialResult {
    let mut arguments = env::args().skip(1).peekable();
    let engine = arguments.peek().and_then(|name| name.parse().ok());
    arguments.next_if(|_| engine.is_some());
    let options = DiskOptions { engine, ..DiskOptions::default() };
    let trial: fn(_, _) -> _ = match arguments.next().as_deref() {
        Some("tables") => many_sstables_trial,
        Some("buckets") => many_buckets_trial,
        Some("load") => write_trial,
        Some("zipf") => |options, count| overwrite_trial(options, count, zipfian_rank),
        Some("uniform") => |options, count| overwrite_trial(options, count, Pcg64Mcg::next_u64),
        _ => {
            let trials = "tables|buckets|load|zipf|uniform";
            return Err(format!("usage: engine_trial [fjall|rocksdb] {trials} NUMBER...").into());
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
    compact(&reader);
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

/// Overwrites at least `count` records, and ends when level 0 has been merged, so that the figures cover
/// whole cycles of compactions. Waits for each compaction, so that they do not depend on the machine's load.
fn overwrite_trial(
    options: DiskOptions,
    count: u64,
    rank: fn(&mut Pcg64Mcg) -> u64,
) -> TrialResult {
    let dir = tempfile::tempdir()?;
    let options = DiskOptions { cache_bytes: 56 * MIB, ..options };
    let (mut engine, _) = DiskEngine::open(dir.path(), options)?;
    let reader = engine.reader();
    let text = env::var_os("VALUES").map(fs::read_to_string).transpose()?.unwrap_or_default();
    let values: Vec<_> = text.lines().collect();
    let mut random = Pcg64Mcg::new(1);
    for first in (0..count).step_by(1_000) {
        let records = first..count.min(first + 1_000);
        let writes = records.flat_map(|record| record_writes(&mut random, record, &values));
        engine.commit(&writes.collect::<Vec<_>>(), SyncMode::Later)?;
    }
    compact(&reader);
    let compacted = engine.disk_bytes();

    let choose = |random: &mut Pcg64Mcg| xxh3_64(&rank(random).to_le_bytes()) % count;
    let background_before = background_cpu_time();
    let (mut commit_time, mut read_time) = (Duration::ZERO, Duration::ZERO);
    let (mut samples, mut puts, mut level_0_tables) = (0, 0, 0);
    let (mut disk_sum, mut disk_max) = (0, 0);
    loop {
        let mut put = |_| {
            let record = choose(&mut random);
            record_writes(&mut random, record, &values)
        };
        let commit = |_| (0..PUTS_PER_COMMIT).flat_map(&mut put).collect();
        let commits: Vec<Vec<_>> = (0..COMMITS_PER_SAMPLE).map(commit).collect();
        // The node's cache serves the reads of popular records, so those of the store are nearly uniform.
        let key = |_| record_key(random.random_range(0..count)).store_key();
        let keys: Vec<_> = (0..READS_PER_SAMPLE).map(key).collect();

        let began = cpu_time(ClockId::CLOCK_THREAD_CPUTIME_ID);
        commits.iter().try_for_each(|writes| engine.commit(writes, SyncMode::Later))?;
        let committed = cpu_time(ClockId::CLOCK_THREAD_CPUTIME_ID);
        keys.iter().try_for_each(|key| reader.get(Table::Objects, key).map(drop))?;
        commit_time += committed.saturating_sub(began);
        read_time += cpu_time(ClockId::CLOCK_THREAD_CPUTIME_ID).saturating_sub(committed);

        let statistics = loop {
            match reader.statistics() {
                statistics if statistics.pending_compaction_bytes == 0 => break statistics,
                _ => thread::sleep(Duration::from_millis(20)),
            }
        };
        let disk = engine.disk_bytes();
        (disk_sum, disk_max) = (disk_sum + disk, disk_max.max(disk));
        samples += 1;
        puts += COMMITS_PER_SAMPLE * PUTS_PER_COMMIT;
        let tables = statistics.tables_by_level[0];
        if tables < std::mem::replace(&mut level_0_tables, tables) && u64::from(puts) >= count {
            break;
        }
    }
    println!(
        "{puts} puts: each takes {:.1?} in flushes and compactions, and {:.1?} in its commit; a read {:.1?}",
        background_cpu_time().saturating_sub(background_before) / puts,
        commit_time / puts,
        read_time / (samples * READS_PER_SAMPLE),
    );
    println!(
        "  {} MiB on disk on average, at most {} MiB between compactions, {} MiB fully compacted",
        disk_sum / u64::from(samples) / MIB,
        disk_max / MIB,
        compacted / MIB,
    );
    Ok(())
}

/// Draws one of ten billion ranks by Zipf's law with YCSB's exponent 0.99, as a continuous distribution.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "below ten billion")]
fn zipfian_rank(random: &mut Pcg64Mcg) -> u64 {
    random.random_range(0.5_f64.powf(0.01)..1e10_f64.powf(0.01)).powi(100).round() as u64
}

fn record_key(record: u64) -> RecordKey {
    let name = format!("r{record:09}");
    RecordKey::new(xxh3_64(name.as_bytes()), BucketId(1), name.into())
}

/// Returns what a node writes for a put: a record with one of `values`, and the hash of its Merkle leaf.
fn record_writes(random: &mut Pcg64Mcg, record: u64, values: &[&str]) -> [Write; 2] {
    // This stands for the record's versions and its operation id, of which about half is random.
    let mut value = [[0; 20], random.random()].concat();
    if values.is_empty() {
        let size = value.len() + 1_000;
        while value.len() < size {
            let run = [(); 4].map(|()| random.next_u64().to_le_bytes());
            value.extend_from_slice([run; 2].as_flattened().as_flattened());
        }
        value.truncate(size);
    } else {
        value.extend_from_slice(values[random.random_range(0..values.len())].as_bytes());
    }
    let key = record_key(record);
    let leaf = MerkleDepth::MIN.leaf_of_token(key.token).to_be_bytes().to_vec();
    let hash = random.random::<[u8; 9]>().to_vec();
    [
        Write::Put { table: Table::Objects, key: key.store_key(), value: value.into() },
        Write::Put { table: Table::Trees, key: leaf.into(), value: hash.into() },
    ]
}

fn compact(reader: &DiskReader) {
    reader.request_compaction(1);
    while reader.compaction_progress().completed_request == 0 {
        thread::sleep(Duration::from_millis(50));
    }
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
    cpu: Duration,
}

impl WallAndCpuTime {
    fn fieldwise_max(self, other: Self) -> Self {
        Self { wall: self.wall.max(other.wall), cpu: self.cpu.max(other.cpu) }
    }
}

impl fmt::Display for WallAndCpuTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ms ({} ms of CPU)", self.wall.as_millis(), self.cpu.as_millis())
    }
}

fn measure_wall_and_cpu_time<T>(work: impl FnOnce() -> T) -> (T, WallAndCpuTime) {
    let cpu_before = cpu_time(ClockId::CLOCK_PROCESS_CPUTIME_ID);
    let began = Instant::now();
    let result = work();
    let wall = began.elapsed();
    let cpu = cpu_time(ClockId::CLOCK_PROCESS_CPUTIME_ID).saturating_sub(cpu_before);
    (result, WallAndCpuTime { wall, cpu })
}

fn cpu_time(clock: ClockId) -> Duration {
    clock.now().map_or_default(Duration::from)
}

/// Returns the CPU time of all other threads of this process.
fn background_cpu_time() -> Duration {
    cpu_time(ClockId::CLOCK_PROCESS_CPUTIME_ID)
        .saturating_sub(cpu_time(ClockId::CLOCK_THREAD_CPUTIME_ID))
}
