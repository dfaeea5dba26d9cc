//! Searches for the highest rate at which p99 stays below a limit.
//!
//! A closed loop first estimates the store's capacity. The search then offers fifths of that in an open loop,
//! which gives the curve of latency against load, and bisects above the highest rate that has passed. It does
//! not stop at the first failure, so one stall at a low rate cannot decide the result.

use std::{iter, time::Duration};

use serde::Serialize;

use crate::{
    stats::{OpStats, micros},
    terminal::table,
    units,
};

/// The number of evenly spaced rates up to the capacity.
const EVEN_STEPS: u64 = 5;
const STEPS_MAX: usize = 12;
/// With fewer operations, p99 depends on fewer than five of them.
const OPS_MIN: u64 = 500;
/// The search ends when the result is known to within this fraction.
const PRECISION: u64 = 20;

/// The measurements of a search so far.
#[derive(Debug, Serialize)]
pub(crate) struct RateSearch {
    max_p99_us: u64,
    closed_loop_ops_per_second: u64,
    pub(crate) highest_rate: Option<u64>,
    /// Ordered by rate.
    steps: Vec<Step>,
}

/// The results at one rate. Each latency is that of the slowest kind of operation.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(crate) struct Step {
    rate: u64,
    ops: u64,
    p50_us: u64,
    p99_us: u64,
    p999_us: u64,
    /// The p99 from the actual start of the operations, which excludes their wait for an idle client.
    service_p99_us: u64,
    errors: u64,
    saturated: bool,
    generator_limited: bool,
    passed: bool,
}

impl Step {
    pub(crate) fn new(
        rate: u64,
        stats: &OpStats,
        saturated: bool,
        generator_limited: bool,
    ) -> Self {
        let slowest_at = |at| {
            let kinds = stats.latencies().map(|(_, histogram)| histogram.value_at_quantile(at));
            kinds.max().unwrap_or(0)
        };
        Self {
            rate,
            ops: stats.ops(),
            p50_us: slowest_at(0.5),
            p99_us: slowest_at(0.99),
            p999_us: slowest_at(0.999),
            service_p99_us: stats.service_time.value_at_quantile(0.99),
            errors: stats.errors(),
            saturated: saturated || stats.ops() + stats.errors() == 0,
            generator_limited,
            passed: false,
        }
    }

    pub(crate) fn verdict(&self) -> &'static str {
        if self.passed {
            "ok"
        } else if self.errors > 0 {
            "errors"
        } else if self.saturated {
            "saturated"
        } else {
            "too slow"
        }
    }
}

impl RateSearch {
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "rates are small and positive"
    )]
    pub(crate) fn new(max_p99: Duration, closed_loop_rate: f64) -> Self {
        Self {
            max_p99_us: micros(max_p99),
            closed_loop_ops_per_second: closed_loop_rate as u64,
            highest_rate: None,
            steps: Vec::new(),
        }
    }

    /// Returns the rate to measure next, or `None` at the end of the search.
    pub(crate) fn next_rate(&self) -> Option<u64> {
        let done = self.steps.len() as u64;
        if self.steps.len() == STEPS_MAX {
            return None;
        }
        let Some(failed) = self.first_failure().filter(|_| done >= EVEN_STEPS) else {
            return Some((self.closed_loop_ops_per_second / EVEN_STEPS).max(1) * (done + 1));
        };
        let passed = self.highest_rate.unwrap_or(0);
        let gap = failed.rate - passed;
        (gap > (failed.rate / PRECISION).max(1)).then_some(passed + gap / 2)
    }

    /// Adds a measurement, and returns it with its verdict.
    pub(crate) fn record(&mut self, mut step: Step) -> Step {
        step.passed = step.p99_us < self.max_p99_us && step.errors == 0 && !step.saturated;
        self.highest_rate = self.highest_rate.max(step.passed.then_some(step.rate));
        self.steps.insert(self.steps.partition_point(|other| other.rate < step.rate), step);
        step
    }

    /// Returns the lowest step above the highest rate that has passed.
    fn first_failure(&self) -> Option<&Step> {
        self.steps.iter().find(|step| Some(step.rate) > self.highest_rate)
    }

    /// Returns the reasons to doubt the result.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let failure = self.first_failure().filter(|_| self.highest_rate.is_some());
        let warnings = [
            (
                self.steps
                    .iter()
                    .any(|step| Some(step.rate) == self.highest_rate && step.ops < OPS_MIN),
                "the highest rate had too few operations for a reliable p99; use a longer --duration",
            ),
            (
                self.steps.iter().any(|step| !step.passed && Some(step.rate) < self.highest_rate),
                "a lower rate failed, so the latency varies over time; use a longer --duration",
            ),
            (
                failure.is_some_and(|step| step.generator_limited),
                "the load generator was the bottleneck at the next rate, so the store may sustain more",
            ),
            (
                failure.is_some_and(|step| {
                    step.saturated
                        && !step.generator_limited
                        && step.service_p99_us < self.max_p99_us
                }),
                "at the next rate, the store responded in time but all clients were busy; use more --clients",
            ),
        ];
        warnings.into_iter().filter(|(applies, _)| *applies).map(|(_, text)| text.into()).collect()
    }

    /// Formats the steps as a table with a bar chart of p99, followed by the result.
    pub(crate) fn text(&self) -> String {
        // Each doubling of the latency adds two characters.
        let length = |step: &Step| step.p99_us.saturating_pow(2).max(1).ilog2() as usize;
        let shortest = self.steps.iter().map(length).min().unwrap_or(0);
        let rows = self.steps.iter().map(|step| {
            let [p50, p99, p999] = [step.p50_us, step.p99_us, step.p999_us].map(units::latency);
            [units::count(step.rate), p50, p99, p999, step.verdict().to_owned()]
        });
        let table = table(["offered op/s", "p50", "p99", "p99.9", "result"], rows);
        let bars = self.steps.iter().map(|step| "█".repeat(1 + length(step) - shortest));
        let bars = iter::once("p99, logarithmic".to_owned()).chain(bars);
        let lines: Vec<_> =
            table.lines().zip(bars).map(|(row, bar)| [row, &bar].join("   ")).collect();
        let limit = units::latency(self.max_p99_us);
        let only_errors = self.steps.iter().all(|step| step.errors > 0);
        let advice =
            if only_errors { "operations failed at every rate" } else { "raise --max-p99" };
        let result = self.highest_rate.map_or_else(
            || format!("no rate keeps p99 below {limit}; {advice}"),
            |rate| format!("highest rate with p99 below {limit}: {} op/s", units::count(rate)),
        );
        format!("{}\n{result}", lines.join("\n"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Searches a store with a capacity of 10,000 op/s for a p99 below 10 ms.
    fn search(measure: impl Fn(u64) -> Step) -> RateSearch {
        let mut search = RateSearch::new(Duration::from_millis(10), 10_000.0);
        while let Some(rate) = search.next_rate() {
            search.record(Step { rate, ops: rate, ..measure(rate) });
        }
        search
    }

    fn slow_if(is_slow: bool) -> Step {
        Step { p99_us: if is_slow { 50_000 } else { 5_000 }, ..Step::default() }
    }

    #[test]
    fn search_ends_within_five_percent_below_the_limit() {
        for limit in [1_300, 2_000, 7_321, 9_999, 13_000] {
            let search = search(|rate| slow_if(rate > limit));
            let found = search.highest_rate.unwrap();
            assert!(found <= limit && found * 100 >= limit * 95, "{limit}: {search:?}");
            assert!(search.warnings().is_empty());
        }
    }

    #[test]
    fn errors_and_saturation_fail_a_rate_whatever_its_latency() {
        let failing = search(|rate| Step { errors: (rate > 4_000).into(), ..slow_if(false) });
        assert_eq!(failing.highest_rate, Some(4_000));
        assert!(search(|_| Step { errors: 1, ..slow_if(false) }).text().ends_with("at every rate"));
        let saturated = search(|rate| Step { saturated: rate > 4_000, ..slow_if(false) });
        assert_eq!(saturated.highest_rate, Some(4_000));
        assert!(saturated.warnings()[0].contains("--clients"));
    }

    #[test]
    fn stall_at_a_low_rate_gives_only_a_warning() {
        let search = search(|rate| slow_if(rate == 2_000 || rate > 8_000));
        assert_eq!(search.highest_rate, Some(8_000));
        assert!(search.warnings()[0].contains("--duration"));
    }

    #[test]
    fn search_without_a_passing_rate_ends_and_says_so() {
        let search = search(|_| slow_if(true));
        assert_eq!(search.steps.len(), STEPS_MAX);
        assert!(search.text().contains("no rate keeps p99 below 10.0 ms"));
    }
}
