//! Collects the results of all rounds, and formats them as a Markdown table.
//!
//! Each result is the median over all rounds, so one noisy round does not affect it. A ratio divides two
//! medians, and its range is the minimum and maximum of the per-round ratios. If a baseline store was
//! measured in two configurations, the faster one is used.

use std::fmt::Write as _;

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
    /// Zero if nothing was written.
    write_amplification: f64,
    /// CPU time per operation, of all servers together.
    servers_cpu: f64,
    /// CPU time per operation, of the load generator.
    clients_cpu: f64,
    /// Number of errors and of stale reads.
    failed: u64,
    has_no_anomalies: bool,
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
            write_amplification: report.write_amplification().unwrap_or(0.0),
            servers_cpu: report.cpu_us_per_op().unwrap_or(f64::NAN),
            clients_cpu: report.micros_per_op(report.generator_cpu),
            failed: report.total.errors() + report.total.stale,
            has_no_anomalies: report.has_no_anomalies(),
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
            let amplification = median(&own, |round| round.write_amplification);
            [
                workload.name(),
                contender.label().to_owned(),
                units::rounded(median(&own, |round| round.rate)),
                units::time(median(&own, |round| round.p50)),
                units::time(median(&own, |round| round.p99)),
                units::time(median(&own, |round| round.servers_cpu)),
                units::time(median(&own, |round| round.clients_cpu)),
                units::count(own.iter().map(|round| round.failed).sum()),
                ratio(|round| round.rate).unwrap_or_default(),
                ratio(|round| round.servers_cpu).unwrap_or_default(),
                units::time(median(&own, |round| round.p999)),
                memory.map(units::size).unwrap_or_default(),
                if amplification > 0.0 { format!("{amplification:.1}") } else { String::new() },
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_row_shows_medians_failures_and_ratio_to_baseline() {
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
        assert_eq!([&row[2], &row[5], &row[7]], ["8,000", "100 µs", "3"]);
        assert_eq!(row[8..10], ["4.00 × etcd (0.50 to 8.00)", "0.25 × etcd (0.25 to 0.25)"]);
        let without_peer = table.row(OpMix::Put, Contender::RedisPort).unwrap();
        assert_eq!(without_peer[8..10], ["", ""]);
        assert_eq!(table.markdown().lines().count(), 2 + 4);
    }
}
