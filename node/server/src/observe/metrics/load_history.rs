//! The load of the whole cluster in the last minutes, for the dashboard.
//!
//! Each node counts the requests that it completes, and sends each second's counts to its neighbours and to
//! the *watchers*: nodes whose history a dashboard is reading. A new watcher also gets the earlier reports.
//! Each node aggregates the reports that it receives, so a dead node's history survives. Lost reports are not
//! resent; the history records which nodes reported each second. It is kept in memory only.

use std::{
    array,
    collections::{BTreeMap, VecDeque},
    sync::{
        Mutex, MutexGuard,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
    time::Duration,
};

use quorate_ring::MemberId;
use quorate_runtime::message::ClientTrafficReport;
use quorate_wire::{ErrorCode, Response};

use super::op_label::Op;

/// How many seconds the history keeps, and how far a report may be ahead of this node's clock.
pub(crate) const RETENTION_SECONDS: u64 = 320;
const CLOCK_SKEW_SECONDS: u64 = 10;
/// How long a node remains a watcher after its history was read, and how long peers treat it as one.
const SUBSCRIPTION_SECONDS: u64 = 10;
/// A histogram has four bins for each doubling of microseconds, up to a minute.
const HISTOGRAM_BINS: u8 = 104;

/// This node's counts in the current second, and the history of all nodes.
#[derive(Debug)]
pub(crate) struct LoadHistory {
    reads: AtomicU32,
    writes: AtomicU32,
    other_requests: AtomicU32,
    failed: AtomicU32,
    rejected: AtomicU32,
    read_times: [AtomicU32; HISTOGRAM_BINS as usize],
    write_times: [AtomicU32; HISTOGRAM_BINS as usize],
    history: Mutex<BTreeMap<u64, OneSecondLoad>>,
    /// The second in which the history was last read.
    last_viewed: AtomicU64,
    subscribers: Mutex<LoadSubscribers>,
}

/// The peers with an open dashboard, and the past reports to send to a new one.
#[derive(Debug, Default)]
struct LoadSubscribers {
    /// When each peer last announced that it is watching, in Unix seconds.
    watchers: BTreeMap<MemberId, u64>,
    /// This node's recent non-empty reports.
    reports: VecDeque<ClientTrafficReport>,
}

/// True if `since` is within `SUBSCRIPTION_SECONDS` of `now`, in either direction because the clock may go
/// back.
const fn is_subscription_active(since: u64, now: u64) -> bool {
    since.abs_diff(now) <= SUBSCRIPTION_SECONDS
}

/// The sum of the reports about one second.
#[derive(Clone, Debug, Default)]
pub(crate) struct OneSecondLoad {
    /// The requests of each node that has reported.
    pub(crate) nodes: BTreeMap<MemberId, u64>,
    pub(crate) reads: u64,
    pub(crate) writes: u64,
    pub(crate) other_requests: u64,
    pub(crate) failed: u64,
    pub(crate) rejected: u64,
    pub(crate) read_times: LatencyHistogram,
    pub(crate) write_times: LatencyHistogram,
}

impl LoadHistory {
    pub(crate) fn new() -> Self {
        Self {
            reads: AtomicU32::new(0),
            writes: AtomicU32::new(0),
            other_requests: AtomicU32::new(0),
            failed: AtomicU32::new(0),
            rejected: AtomicU32::new(0),
            read_times: array::from_fn(|_| AtomicU32::new(0)),
            write_times: array::from_fn(|_| AtomicU32::new(0)),
            history: Mutex::default(),
            last_viewed: AtomicU64::new(0),
            subscribers: Mutex::default(),
        }
    }

    /// Counts a completed request. Skips admin requests, which the dashboard itself sends.
    pub(crate) fn count_request(&self, op: Op, response: &Response, took: Duration) {
        let (requests, times) = match op {
            Op::Get => (&self.reads, Some(&self.read_times)),
            Op::Put | Op::Delete => (&self.writes, Some(&self.write_times)),
            Op::Keys | Op::Query | Op::Wait | Op::Feed => (&self.other_requests, None),
            Op::Admin => return,
        };
        requests.fetch_add(1, Ordering::Relaxed);
        if let Response::Error(error) = response {
            self.count_error(error.code);
        } else if let Some(times) = times {
            times[usize::from(histogram_bin(took))].fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Counts an error that was returned to a client.
    pub(crate) fn count_error(&self, code: ErrorCode) {
        let errors = if code.is_failure() { &self.failed } else { &self.rejected };
        errors.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the counts since the last call, as the report about `second`.
    pub(crate) fn take_report(&self, second: u64) -> ClientTrafficReport {
        let take = |count: &AtomicU32| count.swap(0, Ordering::Relaxed);
        let used = |times: &[AtomicU32]| {
            let bins = (0..HISTOGRAM_BINS).zip(times.iter().map(take));
            bins.filter(|(_, count)| *count > 0).collect()
        };
        ClientTrafficReport {
            second,
            reads: take(&self.reads),
            writes: take(&self.writes),
            other_requests: take(&self.other_requests),
            failed: take(&self.failed),
            rejected: take(&self.rejected),
            read_times: used(&self.read_times),
            write_times: used(&self.write_times),
            is_dashboard_open: false,
        }
    }

    /// True if a dashboard has recently read this node's history.
    pub(crate) fn has_open_dashboard(&self, now: u64) -> bool {
        is_subscription_active(self.last_viewed.load(Ordering::Relaxed), now)
    }

    /// Retains this node's report for future watchers, and returns the current watchers.
    pub(crate) fn save_report_and_list_subscribers(
        &self,
        report: &ClientTrafficReport,
    ) -> Vec<MemberId> {
        let now = report.second;
        let mut subscribers = self.lock_load_subscribers();
        let LoadSubscribers { watchers, reports } = &mut *subscribers;
        reports
            .retain(|retained| retained.second < now && now <= retained.second + RETENTION_SECONDS);
        reports.push_back(report.clone());
        watchers.retain(|_, since| is_subscription_active(*since, now));
        watchers.keys().copied().collect()
    }

    /// Registers or renews a watcher. For a new one, returns the reports that it may have missed.
    pub(crate) fn add_load_subscriber(&self, now: u64, peer: MemberId) -> Vec<ClientTrafficReport> {
        let mut subscribers = self.lock_load_subscribers();
        match subscribers.watchers.insert(peer, now) {
            Some(since) if is_subscription_active(since, now) => Vec::new(),
            Some(_) | None => subscribers.reports.iter().cloned().collect(),
        }
    }

    fn lock_load_subscribers(&self) -> MutexGuard<'_, LoadSubscribers> {
        self.subscribers.lock().expect("a panic ends the process")
    }

    /// Adds a report to the history, and forgets the seconds that are too far from the second `now`.
    pub(crate) fn record_report(&self, now: u64, from: MemberId, report: &ClientTrafficReport) {
        let retained = now.saturating_sub(RETENTION_SECONDS)..=now + CLOCK_SKEW_SECONDS;
        let mut history = self.lock_history();
        let is_new = !history.contains_key(&report.second);
        let sum = history.entry(report.second).or_default();
        let [reads, writes, others] =
            [report.reads, report.writes, report.other_requests].map(u64::from);
        let requests = sum.nodes.entry(from).or_default();
        // Skip duplicates, which a new watcher receives.
        if *requests > 0 {
            return;
        }
        *requests = reads + writes + others;
        sum.reads += reads;
        sum.writes += writes;
        sum.other_requests += others;
        sum.failed += u64::from(report.failed);
        sum.rejected += u64::from(report.rejected);
        sum.read_times.add_bin_counts(&report.read_times);
        sum.write_times.add_bin_counts(&report.write_times);
        if is_new {
            history.retain(|second, _| retained.contains(second));
        }
    }

    /// Returns a copy of the history, by Unix time, and makes this node a watcher from the second `now` on.
    pub(crate) fn snapshot_and_subscribe(&self, now: u64) -> BTreeMap<u64, OneSecondLoad> {
        self.last_viewed.store(now, Ordering::Relaxed);
        self.lock_history().clone()
    }

    fn lock_history(&self) -> MutexGuard<'_, BTreeMap<u64, OneSecondLoad>> {
        self.history.lock().expect("a panic ends the process")
    }
}

/// A histogram of durations: the count of each bin that is in use.
#[derive(Clone, Debug, Default)]
pub(crate) struct LatencyHistogram(BTreeMap<u8, u64>);

impl LatencyHistogram {
    fn add_bin_counts(&mut self, bins: &[(u8, u32)]) {
        for (bin, count) in bins {
            *self.0.entry((*bin).min(HISTOGRAM_BINS - 1)).or_default() += u64::from(*count);
        }
    }

    /// Returns the histogram of all durations in `parts`.
    pub(crate) fn merge_histograms<'a>(parts: impl Iterator<Item = &'a Self>) -> Self {
        let mut sum = Self::default();
        for (bin, count) in parts.flat_map(|part| &part.0) {
            *sum.0.entry(*bin).or_default() += count;
        }
        sum
    }

    /// Returns a percentile in microseconds, or `None` if the histogram is empty. The result is the midpoint
    /// of a bin, so its error is at most 12.5 %.
    pub(crate) fn percentile(&self, percent: u64) -> Option<u64> {
        let rank = (self.0.values().sum::<u64>() * percent).div_ceil(100);
        let mut below = 0;
        let (bin, _) = self.0.iter().find(|(_, count)| {
            below += **count;
            below >= rank
        })?;
        Some(((9 + 2 * u64::from(bin % 4)) << (bin / 4)) / 8)
    }
}

/// Returns the histogram bin of a duration: `4 * ilog2(microseconds)`, plus the two bits below the highest.
fn histogram_bin(took: Duration) -> u8 {
    let micros = took.as_micros().max(4);
    let power = micros.ilog2();
    let bin = 4 * u128::from(power) + ((micros >> (power - 2)) & 3);
    u8::try_from(bin).map_or(HISTOGRAM_BINS - 1, |bin| bin.min(HISTOGRAM_BINS - 1))
}

#[cfg(test)]
mod tests {
    use quorate_wire::{ErrorBody, GetReply};

    use super::*;

    fn get_response() -> Response {
        Response::Got(GetReply::default())
    }

    #[test]
    fn load_reports_of_two_nodes_are_summed() {
        let fast = LoadHistory::new();
        let slow = LoadHistory::new();
        let error = |code| Response::Error(ErrorBody::new(code, ""));
        for _ in 0..97 {
            fast.count_request(Op::Get, &get_response(), Duration::from_micros(300));
        }
        for _ in 0..3 {
            slow.count_request(Op::Get, &get_response(), Duration::from_millis(50));
        }
        slow.count_request(Op::Put, &error(ErrorCode::Unavailable), Duration::ZERO);
        slow.count_request(Op::Keys, &error(ErrorCode::Denied), Duration::ZERO);
        slow.count_request(Op::Admin, &error(ErrorCode::Denied), Duration::ZERO);
        fast.record_report(8, MemberId::new(1), &fast.take_report(7));
        fast.record_report(8, MemberId::new(2), &slow.take_report(7));

        let sum = &fast.snapshot_and_subscribe(8)[&7];
        assert_eq!((sum.reads, sum.writes, sum.other_requests), (100, 1, 1));
        assert_eq!((sum.failed, sum.rejected), (1, 1));
        assert!(sum.nodes.values().eq(&[97, 5]));
        assert_eq!(sum.read_times.percentile(50), Some(288));
        assert_eq!(sum.read_times.percentile(99), Some(53_248));
        assert_eq!(sum.write_times.percentile(50), None);
        assert_eq!(slow.take_report(0), ClientTrafficReport::default());
    }

    #[test]
    fn newly_opened_dashboard_counts_earlier_load_reports_once() {
        let (busy, watcher) = (LoadHistory::new(), LoadHistory::new());
        let (from, to) = (MemberId::new(1), MemberId::new(2));
        let [first, _] = [100, 101].map(|second| {
            busy.count_request(Op::Get, &get_response(), Duration::ZERO);
            let report = busy.take_report(second);
            assert_eq!(busy.save_report_and_list_subscribers(&report), []);
            report
        });
        watcher.record_report(101, from, &first);
        assert!(!watcher.has_open_dashboard(102));
        watcher.snapshot_and_subscribe(102);
        assert!(watcher.has_open_dashboard(102));
        for report in busy.add_load_subscriber(102, to) {
            watcher.record_report(102, from, &report);
        }
        assert!(watcher.snapshot_and_subscribe(102).values().map(|sum| sum.reads).eq([1, 1]));
        assert_eq!(busy.add_load_subscriber(103, to), []);
        assert_eq!(busy.save_report_and_list_subscribers(&busy.take_report(103)), [to]);
        assert_eq!(
            busy.save_report_and_list_subscribers(&busy.take_report(104 + SUBSCRIPTION_SECONDS)),
            []
        );
    }

    #[test]
    fn percentile_error_is_at_most_one_eighth() {
        for micros in (3..16).flat_map(|power| [3_u64.pow(power), 2_u64.pow(power)]) {
            let mut times = LatencyHistogram::default();
            times.add_bin_counts(&[(histogram_bin(Duration::from_micros(micros)), 1)]);
            let found = times.percentile(50).unwrap();
            assert!(found.abs_diff(micros) <= micros / 8, "{found} for {micros}");
        }
        assert_eq!(histogram_bin(Duration::MAX), HISTOGRAM_BINS - 1);
    }

    #[test]
    fn load_history_is_bounded_despite_clock_skew() {
        let load = LoadHistory::new();
        for second in (0..2_000).chain([u64::MAX]) {
            load.record_report(1_000, MemberId::new(1), &load.take_report(second));
        }
        let retained = 1_000 - RETENTION_SECONDS..=1_000 + CLOCK_SKEW_SECONDS;
        assert!(load.snapshot_and_subscribe(1_000).into_keys().eq(retained));
    }
}
