//! Collects the results of all rounds, and formats them as a Markdown table.
//!
//! Each result is the median over all rounds, so one noisy round does not affect it. The main results
//! also show their range. A ratio divides two medians, and its range is that of the per-round ratios. If a
//! baseline store was measured in two configurations, the faster one is used.

use std::{collections::BTreeSet, fmt::Write as _};

use super::compared_stores::Contender;
use crate::{
    options::{OpMix, StoreProduct},
    report::RunReport,
    units,
};

const HEADER: &str = "\
| op | store | op/s | p50 | p99 | CPU per op: servers | clients | failed \
| rate ÷ peer's | servers' CPU ÷ peer's | p99.9 | memory per server | write amplification |
|---|---|--:|--:|--:|--:|--:|--:|---|---|--:|--:|--:|
";

/// The results of one measurement. Times are in microseconds.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RoundResult {
    rate: f64,
    p50: f64,
    p99: f64,
    p999: f64,
    /// Resident memory of the largest server.
    resident_bytes: Option<u64>,
    write_amplification: Option<f64>,
    /// CPU time per operation, of all servers together.
    servers_cpu: f64,
    /// CPU time per operation, of the load generator.
    clients_cpu: f64,
    /// Number of errors and of stale reads.
    failed: u64,
    has_no_anomalies: bool,
    is_generator_limited: bool,
}

impl RoundResult {
    pub(super) fn of(report: &RunReport) -> Self {
        let latency = |at| report.total.latency_at(at);
        Self {
            rate: report.rate(),
            p50: latency(0.5),
            p99: latency(0.99),
            p999: latency(0.999),
            resident_bytes: report.resident_bytes_max(),
            write_amplification: report.write_amplification(),
            servers_cpu: report.cpu_us_per_op().unwrap_or(f64::NAN),
            clients_cpu: report.micros_per_op(report.generator_cpu),
            failed: report.total.errors() + report.total.stale,
            has_no_anomalies: report.has_no_anomalies(),
            is_generator_limited: report.is_generator_limited(),
        }
    }
}

/// All measurements of a comparison, in the order in which they were made.
#[derive(Debug, Default)]
pub(super) struct ResultsTable(Vec<(OpMix, Contender, RoundResult)>);

impl ResultsTable {
    pub(super) fn add(&mut self, workload: OpMix, contender: Contender, result: RoundResult) {
        self.0.push((workload, contender, result));
    }

    /// Returns true if no value was duplicated or resurrected.
    pub(super) fn has_no_anomalies(&self) -> bool {
        self.0.iter().all(|(.., result)| result.has_no_anomalies)
    }

    pub(super) fn markdown(&self) -> String {
        let mut text = HEADER.to_owned();
        for workload in [OpMix::A, OpMix::B, OpMix::C, OpMix::Put, OpMix::Get] {
            for cells in
                Contender::ALL.into_iter().filter_map(|contender| self.row(workload, contender))
            {
                let _ = writeln!(text, "| {} |", cells.join(" | "));
            }
        }
        text
    }

    /// Returns a Markdown list item for each row in which the load generator was a bottleneck.
    pub(super) fn bottleneck_notes(&self) -> String {
        let limited = self.0.iter().filter(|(.., result)| result.is_generator_limited);
        let notes = limited.map(|(workload, contender, _)| {
            let (store, op) = (contender.label(), workload.name());
            format!("- The load generator was a bottleneck for {op} on {store}.\n")
        });
        notes.collect::<BTreeSet<_>>().into_iter().collect()
    }

    fn rounds(&self, workload: OpMix, contender: Contender) -> Vec<RoundResult> {
        let own = self.0.iter().filter(|(mix, other, _)| (*mix, *other) == (workload, contender));
        own.map(|(.., result)| *result).collect()
    }

    /// Returns the rounds of a store's fastest configuration, or `None` if the store was not measured.
    fn fastest(&self, workload: OpMix, product: StoreProduct) -> Option<Vec<RoundResult>> {
        let rate = |rounds: &[RoundResult]| median(rounds, |round| round.rate);
        Contender::ALL
            .into_iter()
            .filter(|contender| contender.product() == product)
            .map(|contender| self.rounds(workload, contender))
            .filter(|rounds| !rounds.is_empty())
            .max_by(|a, b| rate(a).total_cmp(&rate(b)))
    }

    /// Returns the cells of a row, or `None` if the contender was left out.
    fn row(&self, workload: OpMix, contender: Contender) -> Option<[String; 13]> {
        let own = self.rounds(workload, contender);
        let ratio = |metric: MetricSelector| {
            let peer = contender.baseline()?;
            let theirs = self.fastest(workload, peer)?;
            let ratios = own.iter().zip(&theirs).map(|(own, theirs)| metric(own) / metric(theirs));
            let low = ratios.clone().reduce(f64::min)?;
            let high = ratios.reduce(f64::max)?;
            let ratio = median(&own, metric) / median(&theirs, metric);
            Some(format!("{ratio:.2} × {} ({low:.2} to {high:.2})", peer.name()))
        };
        (!own.is_empty()).then(|| {
            let memory = own.iter().filter_map(|round| round.resident_bytes).max();
            let known: Vec<_> =
                own.iter().copied().filter(|round| round.write_amplification.is_some()).collect();
            let amplification = (!known.is_empty())
                .then(|| median(&known, |round| round.write_amplification.unwrap_or(0.0)));
            [
                workload.name(),
                contender.label().to_owned(),
                with_range(&own, |round| round.rate, units::rounded),
                units::time(median(&own, |round| round.p50)),
                with_range(&own, |round| round.p99, units::time),
                with_range(&own, |round| round.servers_cpu, units::time),
                units::time(median(&own, |round| round.clients_cpu)),
                units::count(own.iter().map(|round| round.failed).sum()),
                ratio(|round| round.rate).unwrap_or_default(),
                ratio(|round| round.servers_cpu).unwrap_or_default(),
                units::time(median(&own, |round| round.p999)),
                memory.map_or_default(units::size),
                amplification.map_or_default(|factor| format!("{factor:.1}")),
            ]
        })
    }
}

/// Selects one metric from a round's results.
type MetricSelector = fn(&RoundResult) -> f64;

/// Returns the median of a metric. `rounds` must not be empty.
fn median(rounds: &[RoundResult], metric: MetricSelector) -> f64 {
    let mut all: Vec<f64> = rounds.iter().map(metric).collect();
    all.sort_unstable_by(f64::total_cmp);
    f64::midpoint(all[(all.len() - 1) / 2], all[all.len() / 2])
}

/// Formats the median of a metric, followed by its range if there are several rounds.
fn with_range(rounds: &[RoundResult], metric: MetricSelector, format: fn(f64) -> String) -> String {
    let median = format(median(rounds, metric));
    if rounds.len() == 1 {
        return median;
    }
    let low = rounds.iter().map(metric).fold(f64::NAN, f64::min);
    let high = rounds.iter().map(metric).fold(f64::NAN, f64::max);
    format!("{median} ({} to {})", format(low), format(high))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_row_shows_medians_ranges_failures_and_ratio_to_baseline() {
        let round = |rate, servers_cpu| RoundResult {
            rate,
            servers_cpu,
            failed: 1,
            ..RoundResult::default()
        };
        let mut table = ResultsTable::default();
        for (ours, theirs) in [(9_000.0, 3_000.0), (1_000.0, 2_000.0), (8_000.0, 1_000.0)] {
            table.add(OpMix::Put, Contender::Strong, round(ours, 100.0));
            table.add(OpMix::Put, Contender::Etcd, round(theirs, 400.0));
            table.add(OpMix::Put, Contender::EtcdLeader, round(1_500.0, 200.0));
            table.add(OpMix::Put, Contender::RedisPort, round(ours, 100.0));
        }
        let row = table.row(OpMix::Put, Contender::Strong).unwrap();
        assert_eq!(
            [&row[2], &row[5], &row[7]],
            ["8,000 (1,000 to 9,000)", "100 µs (100 µs to 100 µs)", "3"]
        );
        assert_eq!(row[8..10], ["4.00 × etcd (0.50 to 8.00)", "0.25 × etcd (0.25 to 0.25)"]);
        let without_peer = table.row(OpMix::Put, Contender::RedisPort).unwrap();
        assert_eq!(without_peer[8..10], ["", ""]);
        assert_eq!(table.markdown().lines().count(), 2 + 4);
    }
}
