//! The steps of a run: create records, warm up, measure while faults are injected, and verify. Then
//! the same for each other store to compare.

use std::{
    future::pending,
    path::{Path, PathBuf},
    pin::pin,
    sync::{Arc, Mutex, PoisonError},
    thread,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use indicatif::ProgressBar;
use quorate_wire::{ErrorBody, ErrorCode};
use rand::SeedableRng as _;
use rand_pcg::Pcg64Mcg;
use tokio::{
    task::{JoinHandle, JoinSet, spawn_blocking},
    time::{sleep, sleep_until},
};

#[cfg(feature = "etcd")]
use crate::driver::etcd::Etcd;
use crate::{
    acked_write_checker::{ReadCheck, WriteLedger},
    driver::{Driver, ReadValues, TargetStore, http::Http, quorate::Quorate, redis::Redis},
    fault::FaultSchedule,
    key_distribution::KeyChooser,
    key_value_generator::KeyNames,
    options::{OpMix, RunOptions},
    progress::{ProgressDisplay, progress_bar},
    report::{FaultEvent, IntervalSample, RunReport},
    request_pacer::Pacer,
    saved_records::{self, OwnRecord},
    stats::OpStats,
    system_stats::{self, Processes},
    terminal,
    worker::{InsertTracker, LoadClient, RunState},
};

/// The maximum number of attempts to read or write a record before or after the measurement.
const ATTEMPTS_MAX: u32 = 10;
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// From this many records on, a run loads in bulk, and saves the records' contexts for the next run.
pub(crate) const BULK_RECORDS_MIN: usize = 100_000;
/// The limits on the writes in progress while loading in bulk. The servers commit them in batches.
const BULK_WRITES_MAX: usize = 256;
const BULK_BYTES_MAX: usize = 1 << 20;
/// The number of records that are read to find out whether the store is empty, or unchanged.
const SAMPLED_RECORDS: usize = 200;
const SECOND: Duration = Duration::from_secs(1);

/// The faults that have been injected so far, in order.
pub(crate) type FaultLog = Arc<Mutex<Vec<FaultEvent>>>;

/// Measures `--target`, and then each store of `--also`.
pub(crate) async fn run(run: &RunOptions) -> Result<RunReport, ErrorBody> {
    let mut report = run_against(run, &run.target).await?;
    let without_faults = RunOptions { fault: None, ..run.clone() };
    for other in &run.also {
        report.other_stores.push(run_against(&without_faults, other).await?);
    }
    Ok(report)
}

/// Connects to one store, and runs the load against it.
async fn run_against(run: &RunOptions, target: &TargetStore) -> Result<RunReport, ErrorBody> {
    let profile = || profile_path(run.profile.as_deref(), run.dir.as_deref());
    let (processes, dir) = match target {
        TargetStore::Quorate => {
            let dir = cluster_dir(run.dir.as_deref(), &profile()?);
            (Processes::in_dev_dir(&dir), dir)
        }
        TargetStore::Http(servers)
        | TargetStore::Redis { servers, .. }
        | TargetStore::Etcd(servers) => {
            let dir = run.dir.clone().unwrap_or_else(|| PathBuf::from("."));
            (Processes::from_pids(&servers.pids), dir)
        }
    };
    match target {
        TargetStore::Quorate => {
            let driver = Quorate::connect(&profile()?, run).await?;
            run_with_driver(run, target, driver, processes, &dir).await
        }
        TargetStore::Http(servers) => {
            let driver = Http::connect(servers, &run.bucket).await?;
            run_with_driver(run, target, driver, processes, &dir).await
        }
        TargetStore::Redis { servers, waitaof } => {
            let driver = Redis::connect(servers, *waitaof).await?;
            run_with_driver(run, target, driver, processes, &dir).await
        }
        #[cfg(feature = "etcd")]
        TargetStore::Etcd(servers) => {
            let driver = Etcd::connect(&servers.addresses, run.clients).await?;
            let driver = driver.with_retries(run.retries_etcd_requests);
            run_with_driver(run, target, driver, processes, &dir).await
        }
        #[cfg(not(feature = "etcd"))]
        TargetStore::Etcd(_) => Err(no_etcd_driver()),
    }
}

/// Returns the error of a build without the feature `etcd`.
pub(crate) fn no_etcd_driver() -> ErrorBody {
    let message = "this build has no driver for etcd: install `protoc`, and build with `--features \
                   quorate-bench/etcd`";
    ErrorBody::new(ErrorCode::InvalidArgument, message)
}

/// Returns the directory of the dev cluster: `--dir`, or else the directory of the profile.
pub(crate) fn cluster_dir(dir: Option<&Path>, profile: &Path) -> PathBuf {
    let beside = profile.parent().filter(|dir| !dir.as_os_str().is_empty());
    let dir = dir.or(beside);
    dir.unwrap_or_else(|| Path::new(".")).to_owned()
}

/// Finds the client profile, given `--profile` and `--dir`.
pub(crate) fn profile_path(
    profile: Option<&Path>,
    dir: Option<&Path>,
) -> Result<PathBuf, ErrorBody> {
    let of_dir = dir.map(|dir| dir.join("client.toml"));
    let default_path = of_dir.unwrap_or_else(|| PathBuf::from("quorate-dev/client.toml"));
    match profile {
        Some(path) => Ok(path.to_owned()),
        None if default_path.exists() => Ok(default_path),
        None => {
            let message = "no client profile found: specify one with --profile, or start a local \
                cluster with `quorate dev`";
            Err(ErrorBody::new(ErrorCode::InvalidArgument, message.to_owned()))
        }
    }
}

pub(crate) fn internal_error(error: impl ToString) -> ErrorBody {
    ErrorBody::new(ErrorCode::Internal, error.to_string())
}

async fn run_with_driver<D: Driver>(
    run: &RunOptions,
    target: &TargetStore,
    driver: D,
    mut processes: Processes,
    dir: &Path,
) -> Result<RunReport, ErrorBody> {
    let started = SystemTime::now().duration_since(UNIX_EPOCH);
    let started = started.map_err(internal_error)?.as_secs();
    let mut report = RunReport::new(run, target.name(), started);
    report.fdatasync_p50 = system_stats::fdatasync_p50(dir).map_err(internal_error)?;
    report.environment = system_stats::environment();
    report.nodes = processes.names();
    let names = KeyNames::new(run.records, started);
    let inserts_max = match run.workload {
        OpMix::D | OpMix::E => run.inserts_max,
        OpMix::A
        | OpMix::B
        | OpMix::C
        | OpMix::F
        | OpMix::Put
        | OpMix::Get
        | OpMix::Patch
        | OpMix::Counter => 0,
    };
    let shared = Arc::new(RunState {
        options: run.clone(),
        driver,
        key_names: names,
        ledger: WriteLedger::new(run.records + inserts_max, names.first_sequence()),
        inserts: Mutex::new(InsertTracker::new(inserts_max)),
        stats: Mutex::new(OpStats::new()),
    });
    let saved_path = dir.join(format!("{}-{}.records", run.bucket, target.name()));
    let mut workers = new_clients(&shared, run.clients);
    if run.workload != OpMix::Counter {
        for own in prepare_records(&shared, &saved_path).await? {
            workers[own.record % run.clients].owned.push(own);
        }
    }
    // Loading is not part of the measurement.
    shared.with_stats(|stats| *stats = OpStats::new());
    let counts = run.verify && run.workload == OpMix::Counter;
    let sum_before = if counts { sum_of_counters(&shared).await? } else { 0 };
    // Reset the usage counters, to exclude the CPU time and disk writes of creating the records.
    processes.usage();
    let mut records = measure(&shared, workers, &mut processes, dir, &mut report).await?;
    if records.len() >= BULK_RECORDS_MIN {
        records.sort_unstable_by_key(|own| own.record);
        for own in &mut records {
            own.sequence = shared.ledger.acknowledged(own.record);
        }
        if let Err(error) = saved_records::save(&saved_path, &records) {
            terminal::print_note(&format!(
                "cannot write {}: {error}; the next run will read every record first",
                saved_path.display()
            ));
        }
    }
    if run.verify {
        report.lost_writes = Some(if counts {
            verify_counters(&shared, sum_before).await?
        } else {
            count_lost_writes(&shared).await?
        });
        report.total.add(&shared.with_stats(|stats| stats.clone()));
    }
    shared.driver.close().await;
    Ok(report)
}

/// Returns `count` clients that own no records yet.
fn new_clients<D: Driver>(shared: &Arc<RunState<D>>, count: usize) -> Vec<LoadClient<D>> {
    let run = &shared.options;
    let all = KeyChooser::new(run.distribution(), run.records);
    let own = KeyChooser::new(run.distribution(), run.records.div_ceil(count));
    // Each run draws different records, or it would find those of the previous run in the caches.
    let seed = shared.key_names.first_sequence();
    (0..count)
        .map(|number| LoadClient {
            shared: shared.clone(),
            owned: Vec::with_capacity(run.records.div_ceil(count)),
            read_chooser: all.clone(),
            write_chooser: own.clone(),
            rng: Pcg64Mcg::seed_from_u64(seed + number as u64),
        })
        .collect()
}

/// Returns all records in order, with their contexts. Reuses those of the previous run if a sample of the
/// store matches them, and loads them otherwise.
async fn prepare_records<D: Driver>(
    shared: &Arc<RunState<D>>,
    saved_path: &Path,
) -> Result<Vec<OwnRecord<D::Context>>, ErrorBody> {
    let run = &shared.options;
    let mut saved = saved_records::take::<D::Context>(saved_path).unwrap_or_default();
    if run.records < BULK_RECORDS_MIN || run.verify {
        return populate_records(shared, run.clients, false).await;
    }
    let mut is_empty = true;
    let mut is_unchanged = saved.len() == run.records;
    for record in (0..run.records).step_by(run.records / SAMPLED_RECORDS) {
        let stored = read_newest(shared, record).await?;
        is_empty &= stored.sequence == 0;
        is_unchanged &= stored.is_reusable
            && saved.get(record).is_some_and(|own| own.sequence == stored.sequence);
    }
    if !is_unchanged {
        let loaders = (BULK_BYTES_MAX / run.value_bytes.max).clamp(1, BULK_WRITES_MAX);
        return populate_records(shared, loaders.max(run.clients), is_empty).await;
    }
    for own in &mut saved {
        shared.ledger.acknowledge(own.record, own.sequence);
        own.sequence = own.sequence.max(shared.key_names.first_sequence());
    }
    Ok(saved)
}

/// Creates the missing records, `loaders` at a time. Returns all records in order.
async fn populate_records<D: Driver>(
    shared: &Arc<RunState<D>>,
    loaders: usize,
    is_empty: bool,
) -> Result<Vec<OwnRecord<D::Context>>, ErrorBody> {
    let count = shared.options.records;
    let template = "loading {bar:40} {human_pos}/{human_len} records, {eta} left";
    let bar = progress_bar(count as u64, template);
    let mut populating = JoinSet::new();
    for (number, worker) in new_clients(shared, loaders).into_iter().enumerate() {
        let records = (number..count).step_by(loaders).collect();
        populating.spawn(populate_own_records(worker, records, is_empty, bar.clone()));
    }
    let mut records: Vec<OwnRecord<D::Context>> = Vec::with_capacity(count);
    while let Some(worker) = populating.join_next().await {
        records.extend(worker.map_err(internal_error)??.owned);
    }
    records.sort_unstable_by_key(|own| own.record);
    Ok(records)
}

/// Reads `records`, unless the store is empty, and writes those that are missing or have another size.
async fn populate_own_records<D: Driver>(
    mut worker: LoadClient<D>,
    records: Vec<usize>,
    is_empty: bool,
    bar: ProgressBar,
) -> Result<LoadClient<D>, ErrorBody> {
    let first = worker.shared.key_names.first_sequence();
    for record in records {
        let stored = if is_empty {
            StoredRecord { sequence: 0, context: None, is_reusable: false }
        } else {
            read_newest(&worker.shared, record).await?
        };
        worker.shared.ledger.acknowledge(record, stored.sequence);
        worker.owned.push(OwnRecord {
            record,
            context: stored.context,
            sequence: stored.sequence.max(first),
        });
        let mut tries = 0;
        while !stored.is_reusable
            && let Err(body) = worker.write(worker.owned.len() - 1, Instant::now()).await
        {
            tries += 1;
            if tries == ATTEMPTS_MAX {
                return Err(body);
            }
            sleep(RETRY_PAUSE).await;
        }
        bar.inc(1);
    }
    Ok(worker)
}

/// Runs the warm-up and the measurement. Returns the records of all clients.
async fn measure<D: Driver>(
    shared: &Arc<RunState<D>>,
    workers: Vec<LoadClient<D>>,
    processes: &mut Processes,
    dir: &Path,
    report: &mut RunReport,
) -> Result<Vec<OwnRecord<D::Context>>, ErrorBody> {
    let run = &shared.options;
    // Fetching the nodes' metrics blocks all load clients if a node does not respond. So fetch them
    // once before the load starts, and again during the warm-up only if that succeeded.
    let mut traffic = processes.traffic();
    let pace = Arc::new(Pacer::new(run.rate));
    let pacer = thread::spawn({
        let pace = pace.clone();
        move || pace.release_due_ops()
    });
    let start = Instant::now();
    run.load_started.notify_one();
    let begin = start + run.warm_up;
    let mut working = JoinSet::new();
    for worker in workers {
        working.spawn(worker.run(pace.clone()));
    }
    let mut own_cpu = system_stats::own_cpu();
    let events = FaultLog::default();
    let faults = spawn_faults(run.fault.as_ref(), dir, begin, &events, pending::<()>());
    let mut sampler = Sampler {
        display: ProgressDisplay::new(run, report.target),
        last_sample_at: start,
        measurement_start: begin,
        events_printed: 0,
    };
    for boundary in sample_times(run.warm_up, run.duration) {
        sleep_until((start + boundary).into()).await;
        let sample = sampler.take_sample(shared, &pace, processes);
        sampler.show(&sample, &events);
        if sample.at <= 0.0 {
            // Still warming up: take new baselines, so that the report excludes the warm-up's CPU
            // time and traffic.
            own_cpu = system_stats::own_cpu();
            traffic = traffic.and_then(|_| processes.traffic());
        }
        report.push(sample);
    }
    pace.stop();
    // Stop the clock before the last operations finish. Concurrency falls while they drain, and a store that
    // batches its work may be slow to complete them.
    report.seconds = begin.elapsed().as_secs_f64();
    report.not_started = pace.backlog();
    let mut records = Vec::new();
    while let Some(ended) = working.join_next().await {
        records.extend(ended.map_err(internal_error)?);
    }
    let last_sample = sampler.take_sample(shared, &pace, processes);
    drop(sampler);
    report.push(last_sample);
    report.generator_cpu = system_stats::own_cpu().saturating_sub(own_cpu);
    report.traffic = processes.traffic().zip(traffic).and_then(|(now, before)| now.since(before));
    faults.await.map_err(internal_error)?;
    report.events = std::mem::take(&mut events.lock().unwrap_or_else(PoisonError::into_inner));
    pacer.join().map_err(|_| internal_error("the pacing thread panicked"))?;
    Ok(records)
}

/// Returns the end of each interval, counted from the start of the warm-up. Intervals last a second,
/// except for the last one of the warm-up and of the measurement.
fn sample_times(warm_up: Duration, duration: Duration) -> Vec<Duration> {
    let mut all = Vec::new();
    for (start, length) in [(Duration::ZERO, warm_up), (warm_up, duration)] {
        let mut at = Duration::ZERO;
        while at < length {
            at = (at + SECOND).min(length);
            all.push(start + at);
        }
    }
    all
}

/// Injects the faults at their times after `begin`. Once `cancelled` completes, no further fault begins.
pub(crate) fn spawn_faults(
    schedule: Option<&FaultSchedule>,
    dir: &Path,
    begin: Instant,
    events: &FaultLog,
    cancelled: impl Future + Send + 'static,
) -> JoinHandle<()> {
    let faults = schedule.map_or(&[][..], FaultSchedule::faults).to_vec();
    let dir = dir.to_owned();
    let events = events.clone();
    tokio::spawn(async move {
        let mut cancelled = pin!(cancelled);
        for fault in faults {
            tokio::select! {
                biased; // Cancellation also applies to overdue faults.
                _ = &mut cancelled => return,
                () = sleep_until((begin + fault.at).into()) => {}
            }
            let name = fault.name();
            let at = begin.elapsed().as_secs_f64();
            let dir = dir.clone();
            let done = spawn_blocking(move || fault.inject(&dir)).await;
            let error = match done {
                Ok(Ok(())) => None,
                Ok(Err(message)) => Some(message),
                Err(panic) => Some(panic.to_string()),
            };
            let event = FaultEvent {
                at,
                duration_seconds: begin.elapsed().as_secs_f64() - at,
                name,
                error,
            };
            events.lock().unwrap_or_else(PoisonError::into_inner).push(event);
        }
    })
}

/// Collects the results of each second of a run, and shows them.
#[derive(Debug)]
struct Sampler {
    display: ProgressDisplay,
    /// The end of the warm-up.
    measurement_start: Instant,
    /// The end of the previous sampling interval, which usually lasts a second.
    last_sample_at: Instant,
    /// Number of fault events already shown.
    events_printed: usize,
}

impl Sampler {
    /// Returns the results since the last call, and resets them.
    fn take_sample<D: Driver>(
        &mut self,
        shared: &RunState<D>,
        pace: &Pacer,
        processes: &mut Processes,
    ) -> IntervalSample {
        let now = Instant::now();
        let is_before = now < self.measurement_start;
        let at = if is_before {
            -(self.measurement_start - now).as_secs_f64()
        } else {
            (now - self.measurement_start).as_secs_f64()
        };
        let seconds = (now - self.last_sample_at).as_secs_f64();
        // The timer may fire slightly after the warm-up has ended. Count an interval as warm-up if
        // most of it was.
        let is_warm_up = self.last_sample_at < self.measurement_start && at < seconds / 2.0;
        self.last_sample_at = now;
        IntervalSample {
            at: if is_warm_up { at.min(0.0) } else { at },
            seconds,
            stats: shared.with_stats(|stats| std::mem::replace(stats, OpStats::new())),
            backlog: pace.backlog(),
            usage: processes.usage(),
            load_average: system_stats::load_average(),
        }
    }

    fn show(&mut self, sample: &IntervalSample, events: &FaultLog) {
        let events = events.lock().unwrap_or_else(PoisonError::into_inner);
        for event in &events[self.events_printed..] {
            self.display.print_line(&event.text());
        }
        self.events_printed = events.len();
        self.display.show(sample);
    }
}

/// Counts the records that have lost an acknowledged write. The write may still be in an undelivered hint, so
/// if it appears within 30 seconds, it counts as a stale read instead.
async fn count_lost_writes<D: Driver>(shared: &Arc<RunState<D>>) -> Result<u64, ErrorBody> {
    let clients = shared.options.clients;
    let count = shared.record_count();
    let deadline = Instant::now() + 30 * SECOND;
    let mut reading = JoinSet::new();
    for number in 0..clients {
        let shared = shared.clone();
        reading.spawn(async move {
            let mut lost = 0;
            for record in (number..count).step_by(clients) {
                let acked = shared.ledger.acknowledged(record);
                let mut check = ReadCheck::default();
                while acked > 0 && read_newest(&shared, record).await?.sequence < acked {
                    check.stale = Instant::now() < deadline;
                    if !check.stale {
                        lost += 1;
                        terminal::print_note(&format!("lost: {}", shared.key_names.key(record)));
                        break;
                    }
                    sleep(RETRY_PAUSE).await;
                }
                shared.with_stats(|stats| stats.record_anomalies(check));
            }
            Ok::<u64, ErrorBody>(lost)
        });
    }
    let mut lost = 0;
    while let Some(count) = reading.join_next().await {
        lost += count.map_err(internal_error)??;
    }
    Ok(lost)
}

/// Returns the number of lost increments. A total that is too high is recorded as a duplicate.
async fn verify_counters<D: Driver>(shared: &RunState<D>, before: u64) -> Result<u64, ErrorBody> {
    let added = sum_of_counters(shared).await?.saturating_sub(before);
    let [least, most] = shared.ledger.increment_bounds();
    terminal::print_note(&format!(
        "the counters have grown by {added}; {least} increments were acknowledged, and {} had an \
         unknown outcome",
        most - least
    ));
    let duplicated = most < added;
    shared.with_stats(|stats| {
        stats.record_anomalies(ReadCheck { duplicated, ..ReadCheck::default() });
    });
    Ok(least.saturating_sub(added))
}

async fn sum_of_counters<D: Driver>(shared: &RunState<D>) -> Result<u64, ErrorBody> {
    let mut sum = 0;
    for record in 0..shared.options.records {
        for value in read_with_retries(shared, record).await?.values {
            sum += String::from_utf8_lossy(&value).parse::<u64>().map_err(internal_error)?;
        }
    }
    Ok(sum)
}

/// What the store holds for a record.
struct StoredRecord<C> {
    /// The sequence number of the newest value, or 0 if there is none.
    sequence: u64,
    context: Option<C>,
    /// True if the record exists, and has the size that this run is meant to measure.
    is_reusable: bool,
}

/// Reads a record before or after the measurement.
async fn read_newest<D: Driver>(
    shared: &RunState<D>,
    record: usize,
) -> Result<StoredRecord<D::Context>, ErrorBody> {
    let read = read_with_retries(shared, record).await?;
    let check = shared.ledger.check_read(record, &read.values, 0);
    shared.with_stats(|stats| stats.record_anomalies(check));
    let sizes = shared.options.value_bytes.min..=shared.options.value_bytes.max;
    Ok(StoredRecord {
        sequence: check.newest,
        is_reusable: check.newest > 0
            && read.values.iter().all(|value| sizes.contains(&value.len())),
        context: read.context,
    })
}

async fn read_with_retries<D: Driver>(
    shared: &RunState<D>,
    record: usize,
) -> Result<ReadValues<D::Context>, ErrorBody> {
    let mut attempts = 0;
    loop {
        match shared.driver.read(&shared.key_names.key(record)).await {
            Ok(read) => return Ok(read),
            Err(body) if attempts == ATTEMPTS_MAX => return Err(body),
            Err(_) => sleep(RETRY_PAUSE).await,
        }
        attempts += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sample_intervals_restart_after_warm_up() {
        let millis = |warm_up, duration| {
            let all = sample_times(Duration::from_millis(warm_up), Duration::from_millis(duration));
            all.into_iter().map(|at| at.as_millis()).collect::<Vec<_>>()
        };
        assert_eq!(millis(0, 2_500), [1_000, 2_000, 2_500]);
        assert_eq!(millis(1_500, 2_000), [1_000, 1_500, 2_500, 3_500]);
    }
}
