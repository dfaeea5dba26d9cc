//! Decides how much time background work may take, so that it does not slow down clients.
//!
//! The governor counts requests in progress, and requests that are slower than they are without
//! background work. If too many are slow, or if many are in progress, it halves the *share* of the
//! time that background work may take. Otherwise the share grows slowly, up to half of the time;
//! while no requests arrive, it is all of the time. After each step, a job pauses long enough to
//! stay within the share (the rule of Garage's tranquilizer). The share never falls to zero, so no
//! job starves.
//!
//! Time is divided into measurement windows. In every 16 windows, all background jobs pause for two, so
//! that the governor can measure the baseline latency. The baseline is never updated while a job runs,
//! however long that takes.
//!
//! Missing replicas also endanger clients, so rebuilds, ring changes and hints together get at least the
//! *transfer share*. Their steps are charged by size rather than duration. On a busy node, a step mostly
//! waits in queues behind requests, and a pause proportional to that time would penalize the job twice.
//!
//! Network latency does not count as load. A request may take a few round trips to the farthest member
//! without counting as slow, and a job's time on the network counts as part of its pause.
//!
//! The jobs choose their own step sizes and byte limits.

mod latency_baseline;

use std::time::Duration;

use quorate_gossip::Instant;
use quorate_model::transfer_time_share::TransferShare;
use quorate_wire::Response;

use self::latency_baseline::RequestLatencyTracker;

/// A time share of 100 %. Shares are given in thousandths.
pub const TIME_SHARE_FULL_PERMILLE: u32 = 1_000;
const TIME_SHARE_MIN_PERMILLE: u32 = 20;
/// How much background work's share of the time grows in each measurement window without overload,
/// in thousandths. It rises from its minimum to half of the time in 30 s.
const TIME_SHARE_INCREMENT_PERMILLE: u32 = 3;
const MEASUREMENT_WINDOW: Duration = Duration::from_millis(200);
/// The length of a cycle, in measurement windows. All background jobs pause in the first
/// `BASELINE_PAUSE_WINDOWS` windows of each cycle, so that request latency can be measured without them.
const BASELINE_CYCLE_WINDOWS: u32 = 16;
const BASELINE_PAUSE_WINDOWS: u32 = 2;
/// A background job's step can still slow down requests for this many measurement windows afterwards.
const STEP_AFTEREFFECT_WINDOWS: u32 = 1;
/// The node counts as idle after this many measurement windows without a completed request.
const IDLE_AFTER_WINDOWS: u32 = 25;
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// The most network round trips that a request needs without contention: forwarding, Paxos phase 1,
/// and the write.
const ROUND_TRIPS_PER_REQUEST_MAX: u32 = 3;

/// The time charged to a transfer per record and per KiB: roughly the cost in the storage engine.
const TRANSFER_TIME_PER_RECORD: Duration = Duration::from_micros(6);
const TRANSFER_TIME_PER_KIB: Duration = Duration::from_micros(6);

/// One batch of records moved by a rebuild, a ring change or hinted handoff.
#[derive(Clone, Copy, Debug)]
pub struct TransferBatchStats {
    /// The number of records in the batch.
    pub records: usize,
    /// The total size of those records.
    pub bytes: usize,
    /// When the step began. The time since then is deducted from the pause.
    pub started_at: Instant,
    /// The share of the peer's time that the transfer may use, in thousandths.
    pub peer_share: u32,
}

/// The kind of a client's request. Each kind has its own baseline latency.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestKind {
    Get = 0,
    Put = 1,
    StrongGet = 2,
    StrongPut = 3,
}

impl RequestKind {
    /// Returns the kind of request that produced this response. `None` if its latency is not tracked.
    pub(crate) const fn from_response(response: &Response) -> Option<Self> {
        if let Response::Got(got) = response {
            let is_strong = got.version.is_some();
            Some(if is_strong { Self::StrongGet } else { Self::Get })
        } else if let Response::Written(written) = response {
            let is_strong = written.version.is_some();
            Some(if is_strong { Self::StrongPut } else { Self::Put })
        } else {
            None
        }
    }
}

/// The background job that did a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackgroundJob {
    /// Comparing records with other replicas.
    AntiEntropy = 0,
    /// Reading all stored records, to build Merkle trees and to find corruption.
    Scrub = 1,
    /// Removing expired values.
    Expiry = 2,
    /// Moving records for a rebuild, a ring change or hinted handoff.
    Transfer = 3,
    /// Building an index, or deleting one.
    Index = 4,
}

/// Names of the jobs, indexed by `BackgroundJob`.
pub(crate) const JOB_NAMES: [&str; 5] = ["compare", "scrub", "expiry", "transfer", "index"];

/// Measures the latency of client requests, and limits background work accordingly.
#[derive(Debug)]
pub struct BackgroundThrottle {
    share: u32,
    /// The minimum time share for rebuilds, ring changes and hinted handoff.
    pub transfer_share: TransferShare,
    /// The earliest start of the next transfer step that keeps transfers within their time share.
    next_transfer_at: Instant,
    /// The round trip to the farthest member.
    round_trip_max: Duration,
    latencies: [RequestLatencyTracker; 4],
    window_end: Option<Instant>,
    /// Number of measurement windows so far; decides in which windows all background jobs pause.
    windows: u32,
    /// True if a background job has worked in the current measurement window.
    job_ran_in_window: bool,
    /// Measurement windows since a background job last worked.
    windows_since_job: u32,
    /// Measurement windows since the node last completed a request.
    idle_windows: u32,
    /// Total time of the steps of each job, in microseconds.
    spent_us: [u64; JOB_NAMES.len()],
}

impl Default for BackgroundThrottle {
    fn default() -> Self {
        Self {
            share: TIME_SHARE_FULL_PERMILLE,
            transfer_share: TransferShare::default(),
            next_transfer_at: Instant::START,
            round_trip_max: Duration::ZERO,
            latencies: std::array::from_fn(|_| RequestLatencyTracker::new()),
            window_end: None,
            windows: 0,
            job_ran_in_window: false,
            windows_since_job: 0,
            idle_windows: IDLE_AFTER_WINDOWS,
            spent_us: [0; JOB_NAMES.len()],
        }
    }
}

impl BackgroundThrottle {
    pub(crate) fn new(transfer_share: TransferShare) -> Self {
        Self { transfer_share, ..Self::default() }
    }

    /// Records the latency of a client's request.
    pub(crate) fn record_client_latency(&mut self, kind: RequestKind, took: Duration) {
        self.latencies[kind as usize].observe(took);
    }

    /// Records the round trip to the farthest member.
    pub const fn set_max_round_trip(&mut self, round_trip: Duration) {
        self.round_trip_max = round_trip;
    }

    /// Ends the latency measurement window if it is over, and adjusts the share of time for background work.
    /// `in_flight` is the number of requests in progress, and `max` the limit on that number.
    pub fn adjust_share_if_window_ended(&mut self, now: Instant, in_flight: usize, max: usize) {
        let ends = *self.window_end.get_or_insert(now + MEASUREMENT_WINDOW);
        if now < ends {
            return;
        }
        self.window_end = Some(now + MEASUREMENT_WINDOW);
        self.windows_since_job = if std::mem::take(&mut self.job_ran_in_window) {
            0
        } else {
            self.windows_since_job.saturating_add(1)
        };
        let mut any = false;
        for latency in &mut self.latencies {
            any |= latency.end_measurement_window(
                self.windows_since_job > STEP_AFTEREFFECT_WINDOWS,
                self.round_trip_max * ROUND_TRIPS_PER_REQUEST_MAX,
            );
        }
        self.idle_windows = if any { 0 } else { self.idle_windows.saturating_add(1) };
        let is_busy = max < 4 * in_flight;
        if !is_busy && self.idle_windows >= IDLE_AFTER_WINDOWS {
            self.share = TIME_SHARE_FULL_PERMILLE;
        } else if is_busy
            || self.latencies.iter().any(RequestLatencyTracker::is_slow_recently_and_now)
        {
            self.share = (self.share / 2).max(TIME_SHARE_MIN_PERMILLE);
        } else if !self.latencies.iter().any(RequestLatencyTracker::has_too_many_slow_requests) {
            self.share =
                (self.share + TIME_SHARE_INCREMENT_PERMILLE).min(TIME_SHARE_FULL_PERMILLE / 2);
        }
        self.windows = self.windows.wrapping_add(1);
    }

    /// How long all background jobs must pause from now on, so that latency can be measured; zero if no
    /// such pause is due.
    fn baseline_measurement_pause(&self) -> Duration {
        let window = self.windows % BASELINE_CYCLE_WINDOWS;
        let left = match window {
            _ if self.share == TIME_SHARE_FULL_PERMILLE => 0,
            0..BASELINE_PAUSE_WINDOWS => BASELINE_PAUSE_WINDOWS - window,
            _ if window + 1 == BASELINE_CYCLE_WINDOWS => BASELINE_PAUSE_WINDOWS + 1,
            _ => 0,
        };
        MEASUREMENT_WINDOW * left
    }

    /// The share of the time that background work may take, in thousandths.
    pub const fn background_share(&self) -> u32 {
        self.share
    }

    /// Returns the share of time, in thousandths, that another node's background job may use on
    /// this node. Call it after each step of that job.
    pub fn grant_time_share_to_peer_job(&mut self) -> u32 {
        self.job_ran_in_window = true;
        if self.baseline_measurement_pause().is_zero() {
            self.share
        } else {
            TIME_SHARE_MIN_PERMILLE
        }
    }

    /// Returns how long a background job must pause after a step of this duration.
    pub fn pause_after_step(&mut self, work: BackgroundJob, step: Duration) -> Duration {
        self.add_job_time(work, step);
        self.pause_for_step_duration(step)
    }

    /// Returns how long a rebuild, a ring change or hinted handoff must pause after a step. All concurrent
    /// transfers share one budget.
    pub fn pause_after_transfer(&mut self, now: Instant, step: TransferBatchStats) -> Duration {
        let times = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        let cost = TRANSFER_TIME_PER_RECORD * times(step.records)
            + TRANSFER_TIME_PER_KIB * times(step.bytes >> 10);
        self.add_job_time(BackgroundJob::Transfer, cost);
        self.job_ran_in_window = true;
        let share = self.share.min(step.peer_share).max(self.transfer_share.thousandths());
        if share >= TIME_SHARE_FULL_PERMILLE || cost.is_zero() {
            return Duration::ZERO;
        }
        // Compensate for the measurement pauses, so that they do not reduce the share. They begin a window
        // early, and may end a window late.
        let period = cost * TIME_SHARE_FULL_PERMILLE / share
            * (BASELINE_CYCLE_WINDOWS - BASELINE_PAUSE_WINDOWS - 2)
            / BASELINE_CYCLE_WINDOWS;
        self.next_transfer_at = self.next_transfer_at.max(step.started_at) + period;
        if self.next_transfer_at <= now {
            // The job is already using less than its share.
            return Duration::ZERO;
        }
        self.next_transfer_at.since(now).max(self.baseline_measurement_pause())
    }

    fn add_job_time(&mut self, work: BackgroundJob, step: Duration) {
        let us = u64::try_from(step.as_micros()).unwrap_or(u64::MAX);
        let spent = &mut self.spent_us[work as usize];
        *spent = spent.saturating_add(us);
    }

    /// The total time that each job has worked.
    pub fn time_spent_by_job(&self) -> [(&'static str, Duration); JOB_NAMES.len()] {
        let micros = self.spent_us.map(Duration::from_micros);
        std::array::from_fn(|at| (JOB_NAMES[at], micros[at]))
    }

    /// Returns how long to pause after a background step of this duration, without adding it to any
    /// job's total.
    pub fn pause_for_step_duration(&mut self, step: Duration) -> Duration {
        self.job_ran_in_window = true;
        pause_for_time_share(self.share, step).max(self.baseline_measurement_pause())
    }
}

fn pause_for_time_share(share: u32, step: Duration) -> Duration {
    let pause = step * (TIME_SHARE_FULL_PERMILLE - share) / share;
    pause.min(PAUSE_MAX)
}

#[cfg(test)]
mod tests {
    use rand::{RngExt as _, SeedableRng as _};
    use rand_pcg::Pcg64Mcg;

    use super::*;

    fn after(ms: u64) -> Instant {
        Instant::START + Duration::from_millis(ms)
    }

    /// Returns the percentage of time that transfers get on an overloaded node, if each step takes `step_ms`.
    fn transfer_time_percent(percent: u8, step_ms: u64) -> u128 {
        let mut governor =
            BackgroundThrottle { share: TIME_SHARE_MIN_PERMILLE, ..BackgroundThrottle::default() };
        governor.transfer_share = TransferShare { timestamp: 1, percent };
        let mut started_at = after(0);
        for now in (0..60_000).map(after) {
            governor.adjust_share_if_window_ended(now, 100, 100);
            if started_at + Duration::from_millis(step_ms) <= now {
                let step = TransferBatchStats {
                    records: 1_000,
                    bytes: 0,
                    started_at,
                    peer_share: TIME_SHARE_MIN_PERMILLE,
                };
                started_at = now + governor.pause_after_transfer(now, step);
            }
        }
        governor.time_spent_by_job()[BackgroundJob::Transfer as usize].1.as_millis().div_ceil(600)
    }

    #[test]
    fn transfers_get_minimum_share_despite_load_and_queueing() {
        for (percent, step_ms) in [(25, 6), (25, 16), (25, 23), (60, 6), (5, 6), (100, 6)] {
            let got = transfer_time_percent(percent, step_ms);
            let least = u128::from(percent);
            assert!((least..least + 10).contains(&got), "{got} % of {percent} %");
        }
    }

    #[test]
    fn transfers_do_not_pause_on_idle_node() {
        let step = TransferBatchStats {
            records: 100_000,
            bytes: 1 << 30,
            started_at: after(0),
            peer_share: TIME_SHARE_FULL_PERMILLE,
        };
        assert_eq!(
            BackgroundThrottle::default().pause_after_transfer(after(0), step),
            Duration::ZERO
        );
    }

    #[test]
    fn background_share_shrinks_on_slow_requests_and_recovers_when_idle() {
        let mut governor = BackgroundThrottle::default();
        governor.adjust_share_if_window_ended(after(0), 0, 100);
        assert_eq!(governor.pause_for_step_duration(Duration::from_millis(10)), Duration::ZERO);
        for window in 1..=10 {
            for _ in 0..100 {
                governor.record_client_latency(RequestKind::Put, Duration::from_millis(2));
            }
            governor.adjust_share_if_window_ended(after(window * 200), 1, 100);
        }
        assert_eq!(governor.background_share(), TIME_SHARE_FULL_PERMILLE / 2);
        for window in 11..=13 {
            for _ in 0..100 {
                governor.record_client_latency(RequestKind::Put, Duration::from_millis(300));
            }
            governor.adjust_share_if_window_ended(after(window * 200), 1, 100);
        }
        let busy = governor.background_share();
        assert!(busy < TIME_SHARE_FULL_PERMILLE / 4, "{busy}");
        assert!(
            Duration::from_millis(30) < governor.pause_for_step_duration(Duration::from_millis(10))
        );
        for window in 14..14 + u64::from(IDLE_AFTER_WINDOWS) {
            assert!(governor.background_share() < TIME_SHARE_FULL_PERMILLE);
            governor.adjust_share_if_window_ended(after(window * 200), 0, 100);
        }
        assert_eq!(governor.background_share(), TIME_SHARE_FULL_PERMILLE);
    }

    #[test]
    fn throttle_reports_time_spent_per_background_job() {
        let mut governor = BackgroundThrottle::default();
        governor.pause_after_step(BackgroundJob::Scrub, Duration::from_millis(3));
        governor.pause_after_step(BackgroundJob::Scrub, Duration::from_millis(4));
        let spent = governor.time_spent_by_job();
        assert_eq!(spent[1], ("scrub", Duration::from_millis(7)));
        assert_eq!(spent[3], ("transfer", Duration::ZERO));
    }

    #[test]
    fn background_share_shrinks_to_minimum_under_high_concurrency() {
        let mut governor = BackgroundThrottle::default();
        for window in 0..50 {
            governor.adjust_share_if_window_ended(after(window * 200), 90, 100);
        }
        assert_eq!(governor.background_share(), TIME_SHARE_MIN_PERMILLE);
        assert!(governor.pause_for_step_duration(Duration::from_mins(1)) <= PAUSE_MAX);
    }

    /// Simulates a node with an endless background job. Requests take `base` without the job; while
    /// it works, they take longer by `slowdown` times `base`. Returns the mean latency of the last 200
    /// windows in multiples of `base`, and the part of the time in which the job worked.
    fn simulate_background_job(base: u64, slowdown: f64, seed: u64) -> (f64, f64) {
        let mut governor = BackgroundThrottle::default();
        let mut rng = Pcg64Mcg::seed_from_u64(seed);
        let mut begins = 0;
        let mut ends = 0;
        let mut sum = 0.0;
        let mut requests = 0.0;
        let mut worked = 0.0;
        for ms in 0..200 * 1_000 {
            if ms == begins {
                ends = ms + 20;
            }
            let works = ms < ends;
            let checked = ms >= 160_000;
            if ms % 4 == 0 {
                let noise = 0.7 + 0.6 * rng.random::<f64>();
                let slowdown = if works { 1.0 + slowdown } else { 1.0 };
                let took = Duration::from_micros(base).mul_f64(noise * slowdown);
                governor.record_client_latency(RequestKind::Get, took);
                if checked {
                    sum += took.as_secs_f64() * 1e6;
                    requests += 1.0;
                }
            }
            if works && checked {
                worked += 1.0;
            }
            if ms + 1 == ends {
                begins = ends + millis(governor.pause_for_step_duration(Duration::from_millis(20)));
            }
            governor.adjust_share_if_window_ended(after(ms), 1, 100);
        }
        #[expect(clippy::cast_precision_loss, reason = "a small number")]
        let base = base as f64;
        (sum / requests / base, worked / 40_000.0)
    }

    fn millis(time: Duration) -> u64 {
        u64::try_from(time.as_millis()).expect("a short time")
    }

    #[test]
    fn only_background_jobs_that_slow_requests_are_throttled() {
        for seed in 0..4 {
            for base in [3_000, 20_000, 80_000] {
                let (slower, share) = simulate_background_job(base, 0.1, seed);
                assert!(slower < 1.1 && share > 0.3, "{base}: {slower} {share}");
                let (slower, share) = simulate_background_job(base, 5.0, seed);
                assert!(slower < 1.15 && share > 0.019, "{base}: {slower} {share}");
            }
        }
    }

    #[test]
    fn background_share_recovers_when_requests_are_inherently_slow() {
        let mut governor = BackgroundThrottle::default();
        let mut at = 0;
        let mut windows = |governor: &mut BackgroundThrottle, count: u32, ms: u64| {
            for window in 0..count {
                at += 200;
                for _ in 0..50 {
                    governor.record_client_latency(RequestKind::Put, Duration::from_millis(ms));
                }
                // At the minimum share of time, the job pauses for longer than a measurement window.
                if window % 10 == 0 || governor.background_share() > TIME_SHARE_MIN_PERMILLE {
                    governor.pause_for_step_duration(Duration::from_millis(30));
                }
                governor.adjust_share_if_window_ended(after(at), 1, 100);
            }
            governor.background_share()
        };
        assert_eq!(windows(&mut governor, 64, 5), TIME_SHARE_FULL_PERMILLE / 2);
        assert_eq!(windows(&mut governor, 5, 40), TIME_SHARE_MIN_PERMILLE);
        assert_eq!(windows(&mut governor, 400, 40), TIME_SHARE_FULL_PERMILLE / 2);
    }

    #[test]
    fn throttle_does_not_count_network_round_trips_as_load() {
        let mut governor = BackgroundThrottle::default();
        governor.set_max_round_trip(Duration::from_millis(40));
        let mut share_after = |windows: std::ops::Range<u64>, ms: u64| {
            for window in windows {
                for round_trips in 0..=3 {
                    governor.record_client_latency(
                        RequestKind::Put,
                        Duration::from_millis(40 * round_trips + ms),
                    );
                }
                governor.pause_for_step_duration(Duration::from_millis(1));
                governor.adjust_share_if_window_ended(after(window * 200), 1, 100);
            }
            governor.background_share()
        };
        assert_eq!(share_after(0..50, 5), TIME_SHARE_FULL_PERMILLE / 2);
        assert_eq!(share_after(50..70, 100), TIME_SHARE_MIN_PERMILLE);
    }

    #[test]
    fn transfer_pauses_longer_if_peer_is_more_throttled() {
        let mut governor = BackgroundThrottle::default();
        governor.adjust_share_if_window_ended(after(0), 0, 100);
        let mut pause = |ms, peer_share| {
            let step =
                TransferBatchStats { records: 1_000, bytes: 0, started_at: after(ms), peer_share };
            governor.pause_after_transfer(after(ms), step).as_millis()
        };
        assert_eq!(pause(0, TIME_SHARE_FULL_PERMILLE), 0);
        assert_eq!(pause(100, TIME_SHARE_FULL_PERMILLE / 2), 9);
        assert_eq!(pause(200, 0), 18, "the transfer share is the minimum");
    }
}
