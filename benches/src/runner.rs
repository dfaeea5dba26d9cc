//! The steps of a run: create records, warm up, measure while faults are injected, and verify.

mod loading;
mod measurement;
#[cfg(test)]
mod tests;
mod verification;

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use quorate_wire::{ErrorBody, Mode};

pub(crate) use self::loading::BULK_RECORDS_MIN;
use self::measurement::{LocalServers, measure};
#[cfg(feature = "etcd")]
use crate::driver::etcd::Etcd;
use crate::{
    driver::{
        Driver, StoreIdentity, TargetStore,
        http::Http,
        quorate::{self, Quorate},
        redis::Redis,
        with_timeout,
    },
    errors::{internal_error, usage_error},
    fault::FaultSchedule,
    load_threads::LoadThread,
    options::{OpMix, RunOptions},
    rate_search::{RateSearch, Step},
    report::RunReport,
    stats::OpStats,
    system_stats::{self, Processes},
    terminal::print_note,
    units,
    worker::{LoadClient, RunState},
};

/// Connects to the store of `--target`, and runs the load against it.
pub(crate) async fn run(run: &RunOptions) -> Result<RunReport, ErrorBody> {
    let target = &run.target;
    let profile = || profile_path(run.profile.as_deref(), run.dir.as_deref());
    let servers = match target {
        TargetStore::Quorate => {
            let dir = cluster_dir(run.dir.as_deref(), &profile()?);
            check_faults(run.fault.as_ref(), &profile()?, &dir).await?;
            let processes = Processes::in_dev_dir(&dir);
            let data_dir = (!processes.names().is_empty()).then(|| dir.clone());
            LocalServers { processes, data_dir, dir }
        }
        TargetStore::Http(servers)
        | TargetStore::Redis { servers, .. }
        | TargetStore::Etcd(servers) => LocalServers {
            processes: Processes::from_pids(&servers.pids),
            data_dir: run.dir.clone().filter(|_| !servers.pids.is_empty()),
            dir: run.dir.clone().unwrap_or_else(|| PathBuf::from(".")),
        },
    };
    let threads = system_stats::cores().threads_for(run.clients, servers.processes.names().len());
    let name = target.name();
    match target {
        TargetStore::Quorate => {
            let profile = profile()?;
            let connect = |thread| Quorate::connect(profile.clone(), run.clone(), thread == 0);
            run_with_driver(run, name, servers, threads, connect).await
        }
        TargetStore::Http(all) => {
            let connect = |thread| {
                let (all, bucket) = (all.rotated(thread), run.bucket().to_owned());
                with_timeout(
                    async move { Ok(Http::connect(&all, &bucket).await?.identified().await) },
                )
            };
            run_with_driver(run, name, servers, threads, connect).await
        }
        TargetStore::Redis { servers: all, waitaof } => {
            let connect = |thread| {
                let (all, waitaof) = (all.rotated(thread), *waitaof);
                with_timeout(async move { Redis::connect(&all, waitaof).await })
            };
            run_with_driver(run, name, servers, threads, connect).await
        }
        #[cfg(feature = "etcd")]
        TargetStore::Etcd(all) => {
            let (clients, retries) = (run.clients.div_ceil(threads), run.retries_etcd_requests);
            let connect = |thread| {
                let all = all.rotated(thread);
                with_timeout(async move {
                    let driver = Etcd::connect(&all.addresses, clients).await;
                    driver.map(|driver| driver.with_retries(retries))
                })
            };
            run_with_driver(run, name, servers, threads, connect).await
        }
        #[cfg(not(feature = "etcd"))]
        TargetStore::Etcd(_) => Err(no_etcd_driver()),
    }
}

/// Fails if one of the faults cannot be injected into the cluster of `profile`.
pub(crate) async fn check_faults(
    faults: Option<&FaultSchedule>,
    profile: &Path,
    dir: &Path,
) -> Result<(), ErrorBody> {
    let Some(faults) = faults else {
        return Ok(());
    };
    let reject = |why| usage_error(format!("cannot inject --fault, so nothing was run: {why}"));
    faults.check(dir).map_err(reject)?;
    let cluster_id = async |profile: &Path| {
        let client = quorate::connect(profile).await?;
        let id = client.cluster();
        client.close().await;
        Ok::<_, ErrorBody>(id)
    };
    let dev_profile = dir.join("client.toml");
    if profile != dev_profile && cluster_id(profile).await? != cluster_id(&dev_profile).await? {
        return Err(reject(
            "--profile and --dir belong to different clusters; omit one".to_owned(),
        ));
    }
    Ok(())
}

/// Fails if the bucket is known not to suit the run.
fn check_bucket(run: &RunOptions, store: &StoreIdentity) -> Result<(), ErrorBody> {
    let problem = if store.bucket_mode == Some(Mode::Document) && run.workload != OpMix::Patch {
        "holds only JSON documents. Use --workload patch"
    } else if store.bucket_mode == Some(Mode::Counter) && run.workload != OpMix::Counter {
        "holds only counters. Use --workload counter"
    } else if run.verify && store.bucket_settings.is_some_and(|bucket| bucket.ttl_ms > 0) {
        "has a TTL, and expired records would count as lost. Omit --verify"
    } else {
        return Ok(());
    };
    Err(usage_error(format!("bucket {} {problem}, or choose another --bucket", run.bucket())))
}

/// Returns the error of a build without the feature `etcd`.
pub(crate) fn no_etcd_driver() -> ErrorBody {
    let message = "this build has no driver for etcd: install `protoc`, and build with `--features \
                   quorate-bench/etcd`";
    usage_error(message)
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
            Err(usage_error(message))
        }
    }
}

/// Runs the load on `threads` threads. Each calls `connect` with its number.
async fn run_with_driver<D: Driver, F>(
    run: &RunOptions,
    target: &str,
    mut servers: LocalServers,
    threads: usize,
    connect: impl Fn(usize) -> F,
) -> Result<RunReport, ErrorBody>
where
    F: Future<Output = Result<D, ErrorBody>> + Send + 'static,
{
    let mut started = Vec::new();
    for thread in 0..threads {
        started.push(LoadThread::start(connect(thread)).await?);
    }
    check_bucket(run, &started[0].driver.store())?;
    let shared = RunState::new(run, started);
    let data_dir = servers.data_dir.as_deref();
    let fdatasync_p50 = data_dir.and_then(|dir| system_stats::fdatasync_p50(dir).ok());
    let (environment, nodes) = (system_stats::environment(), servers.processes.names());
    let new_report = |rate| {
        let mut report = RunReport::new(run.load(), target);
        report.load.rate = rate;
        report.run_id = Some(shared.identity.id);
        report.started_unix = Some(shared.identity.started_unix.as_secs());
        report.warm_up = run.warm_up;
        report.store = shared.threads[0].driver.store();
        report.fdatasync_p50 = fdatasync_p50;
        report.environment = environment.clone();
        report.nodes.clone_from(&nodes);
        report.generator_threads = threads;
        report
    };
    let saved_path = servers.dir.join(format!("{}-{target}.records", run.bucket()));
    let mut clients = shared.new_clients(run.clients);
    if run.workload != OpMix::Counter {
        let records = loading::prepare_records(&shared, &saved_path).await?;
        for own in records.into_iter().filter(|_| !run.shared_keys) {
            clients[own.record % run.clients].owned.push(own);
        }
        shared.ledger.end_loading();
    }
    let counts = run.verify && run.workload == OpMix::Counter;
    let before = if counts { verification::read_counters(&shared).await? } else { Vec::new() };
    // Loading is not part of the measurement.
    let loading = shared.take_stats();
    let mut report = if let Some(max_p99) = run.max_p99 {
        search(max_p99, &shared, &mut clients, &mut servers, new_report).await?
    } else {
        let mut report = new_report(run.rate);
        measure(&shared, &mut clients, &mut servers, &mut report).await?;
        report
    };
    report.total.add_anomalies(&loading);
    // The contexts of records that another run has written are outdated.
    if report.total.foreign == 0 {
        loading::save_records(&shared, clients, &saved_path);
    }
    if run.verify {
        let mut lost = Vec::new();
        let verified = if counts {
            verification::verify_counters(&shared, &before, &mut lost).await
        } else {
            verification::find_lost_writes(&shared, &mut lost).await
        };
        report.verification_error = verified.err().map(|error| error.to_string());
        report.lost_writes = Some(verification::report_lost(&shared, lost));
        report.total.add_anomalies(&shared.take_stats());
    }
    let closing = (0..threads).map(|thread| {
        let own = shared.clone();
        shared.threads[thread]
            .runtime
            .spawn(async move { own.threads[thread].driver.close().await })
    });
    for closed in closing.collect::<Vec<_>>() {
        closed.await.map_err(internal_error)?;
    }
    Ok(report)
}

/// Searches for the highest rate with p99 below a limit. Returns the report of that rate, or of the last one
/// if none has passed, with the anomalies of all.
async fn search<D: Driver>(
    max_p99: Duration,
    shared: &RunState<D>,
    clients: &mut Vec<LoadClient<D>>,
    servers: &mut LocalServers,
    new_report: impl Fn(Option<u64>) -> RunReport,
) -> Result<RunReport, ErrorBody> {
    let mut best = new_report(None);
    measure(shared, clients, servers, &mut best).await?;
    if !best.failures.is_empty() {
        return Ok(best);
    }
    let capacity = best.scheduled_rate();
    print_note(&format!("a closed loop reaches {}", units::rate(capacity)));
    let mut search = RateSearch::new(max_p99, capacity);
    let mut of_others = OpStats::new();
    while let Some(rate) = search.next_rate() {
        let mut report = new_report(Some(rate));
        measure(shared, clients, servers, &mut report).await?;
        let step =
            Step::new(rate, &report.total, report.is_saturated(), report.is_generator_limited());
        print_note(&format!("{} op/s: {}", units::count(rate), search.record(step).verdict()));
        if search.highest_rate.is_none_or(|highest| highest == rate) {
            std::mem::swap(&mut best, &mut report);
        }
        of_others.add_anomalies(&report.total);
    }
    best.total.add_anomalies(&of_others);
    best.search = Some(search);
    Ok(best)
}
