//! One measurement: the warm-up, and then the load while faults are injected, with a sample each second.

use std::{
    path::PathBuf,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use quorate_wire::ErrorBody;
use tokio::time::sleep_until;

use crate::{
    driver::Driver,
    errors::{internal_error, is_invalid_request},
    fault::FaultInjector,
    load_threads::LoadThread,
    progress::ProgressDisplay,
    report::{IntervalSample, RunReport},
    request_pacer::Pacer,
    system_stats::{self, Device, Processes},
    worker::{LoadClient, RunState, spawn_clients},
};

const SECOND: Duration = Duration::from_secs(1);
/// A shorter interval would have too few operations for a meaningful rate.
const INTERVAL_MIN: Duration = Duration::from_millis(500);

/// The servers of the store, as far as they run on this machine.
#[derive(Debug)]
pub(super) struct LocalServers {
    pub(super) processes: Processes,
    /// The directory that holds their data, if it is known.
    pub(super) data_dir: Option<PathBuf>,
    /// The directory for the saved records, and of the `quorate dev` cluster that faults affect.
    pub(super) dir: PathBuf,
}

/// Runs the load that `report` describes, and adds the results to it.
pub(super) async fn measure<D: Driver>(
    shared: &RunState<D>,
    clients: &mut Vec<LoadClient<D>>,
    servers: &mut LocalServers,
    report: &mut RunReport,
) -> Result<(), ErrorBody> {
    let run = &shared.options;
    let processes = &mut servers.processes;
    // Fetching the nodes' metrics delays the next sample if a node does not respond. So fetch them once
    // before the load starts, and again after the warm-up only if that succeeded.
    let mut traffic = processes.traffic();
    // Reset the usage counters, to exclude the CPU time and disk writes of creating the records.
    processes.usage();
    let mut device = servers.data_dir.as_deref().and_then(Device::of_dir);
    let mut display = ProgressDisplay::new(report, run.duration);
    let mut own_usage = OwnUsage::read(&shared.threads);
    let pace = Arc::new(Pacer::new(report.load.rate, run.warm_up + run.duration));
    thread::spawn({
        let pace = pace.clone();
        move || pace.release_due_ops()
    });
    run.load_started.notify_one();
    let begin = pace.started + run.warm_up;
    report.measured_from_unix = shared.identity.unix_time(begin).as_secs_f64();
    let mut working = spawn_clients(std::mem::take(clients), |client| client.run(pace.clone()));
    let faults = FaultInjector::start(run.fault.as_ref(), &servers.dir, begin);
    let mut last_sample_at = pace.started;
    for boundary in sample_times(run.warm_up, run.duration) {
        let due = pace.started + boundary;
        sleep_until(due.into()).await;
        let is_last = boundary == run.warm_up + run.duration;
        if is_last {
            report.not_started = pace.finish().await;
        } else if due.elapsed() > INTERVAL_MIN && due != begin {
            // This process was stalled. Take one long sample instead of many empty ones.
            continue;
        }
        let now = Instant::now();
        let mut sample = IntervalSample {
            at: if due > begin {
                (now - begin).as_secs_f64()
            } else {
                0.0 - (begin - due).as_secs_f64()
            },
            seconds: (now - last_sample_at).as_secs_f64(),
            stats: shared.take_stats(),
            backlog: pace.backlog(),
            usage: processes.usage(),
            disk_writes: device.as_mut().and_then(Device::new_writes),
            load_average: system_stats::load_average(),
        };
        last_sample_at = now;
        if due == begin {
            // Take new baselines, so that the report excludes the warm-up's CPU time and traffic.
            own_usage = OwnUsage::read(&shared.threads);
            traffic = traffic.and_then(|_| processes.traffic());
        } else if is_last {
            own_usage.add_growth_to(report, &shared.threads);
            // The operations in progress count only towards latency. The time until they finish would
            // distort the throughput, because concurrency falls meanwhile.
            while let Some(client) = working.join_next().await {
                clients.push(client.map_err(internal_error)?);
            }
            sample.stats.add_late(&shared.take_stats());
        }
        if let Some(error) =
            sample.stats.first_errors.values().find(|error| is_invalid_request(error))
        {
            pace.stop();
            return Err(error.clone());
        }
        display.show(&sample, &faults.events());
        report.push(sample);
    }
    drop(display);
    report.failures = report.total.failures();
    report.traffic = processes.traffic().zip(traffic).and_then(|(now, before)| now.since(before));
    report.events = faults.wait().await;
    // Writes on the far side of a cut would be taken for lost.
    faults.heal_network();
    Ok(())
}

/// The time that the load generator has used up to some moment.
struct OwnUsage {
    at: Instant,
    cpu: Duration,
    busy_times: Vec<Duration>,
}

impl OwnUsage {
    fn read<D: Driver>(threads: &[LoadThread<D>]) -> Self {
        let busy_times = threads.iter().map(LoadThread::busy_time).collect();
        Self { at: Instant::now(), cpu: system_stats::own_cpu(), busy_times }
    }

    fn add_growth_to<D: Driver>(&self, report: &mut RunReport, threads: &[LoadThread<D>]) {
        let now = Self::read(threads);
        let busy = now.busy_times.iter().zip(&self.busy_times);
        let busiest = busy.map(|(now, before)| now.saturating_sub(*before)).max();
        report.generator_cpu = now.cpu.saturating_sub(self.cpu);
        report.generator_busy =
            busiest.unwrap_or_default().div_duration_f64(now.at - self.at).min(1.0);
    }
}

/// Returns the end of each interval, counted from the start of the warm-up. Intervals last a second,
/// except for the last one of the warm-up and of the measurement.
fn sample_times(warm_up: Duration, duration: Duration) -> Vec<Duration> {
    let mut all = Vec::new();
    for (start, length) in [(Duration::ZERO, warm_up), (warm_up, duration)] {
        let mut at = Duration::ZERO;
        while at < length {
            at = if at + SECOND + INTERVAL_MIN > length { length } else { at + SECOND };
            all.push(start + at);
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sample_intervals_restart_after_warm_up_and_are_never_tiny() {
        let millis = |warm_up, duration| {
            let all = sample_times(Duration::from_millis(warm_up), Duration::from_millis(duration));
            all.into_iter().map(|at| at.as_millis()).collect::<Vec<_>>()
        };
        assert_eq!(millis(0, 2_500), [1_000, 2_000, 2_500]);
        assert_eq!(millis(0, 2_100), [1_000, 2_100]);
        assert_eq!(millis(1_500, 2_000), [1_000, 1_500, 2_500, 3_500]);
    }
}
