//! `quorate-bench peers --failover`: measures latency while one of three servers fails.
//!
//! The load is an open loop, so a stall counts against every request that it delays. Each measurement has
//! a new cluster, and the failed server does not return.

use std::{
    fmt::Write as _,
    ops::RangeBounds,
    sync::Arc,
    time::{Duration, Instant},
};

use nix::sys::signal::Signal;
use quorate_wire::{ErrorBody, ErrorCode};
use serde_json::Value;
use tokio::time::sleep;

use super::{
    cluster::{LocalCluster, Victim},
    compared_stores::Contender,
    describe_setup, time_left,
};
use crate::{
    driver::{ETCD_ATTEMPT_TIMEOUT, ETCD_REQUEST_TIMEOUT},
    errors::internal_error,
    html,
    line_plot::{Curve, LinePlot},
    options::{OpMix, PeersOptions, RunOptions, StoreProduct},
    report, runner,
    terminal::print_note,
    units,
};

/// Operations per second. The load is light, so that delays come from the fault and not from saturation.
const RATE: u64 = 200;
/// The kernel resets the TCP connections of a killed process, whereas a paused one just stops responding.
const FAULTS: [(&str, Signal); 2] = [("killed", Signal::SIGKILL), ("paused", Signal::SIGSTOP)];
const CASES: [(&str, Contender, Victim); 4] = [
    ("Quorate node, siblings", Contender::Siblings, Victim::Any),
    ("Quorate node, strong", Contender::Strong, Victim::Any),
    ("etcd leader", Contender::Etcd, Victim::Leader),
    ("etcd follower", Contender::Etcd, Victim::Follower),
];
const HEADER: &str = "\
| fault | server | slowest before | slowest after | range of rounds | requests | errors | stale reads \
| never started |
|---|---|--:|--:|--:|--:|--:|--:|--:|
";

/// One combination of a fault and a server, with its results.
struct Row {
    fault: &'static str,
    server: &'static str,
    rounds: Vec<Timeline>,
}

/// The results of one measurement.
struct Timeline {
    /// The end of each sampling interval, in seconds since the fault, and the highest latency of the
    /// requests that succeeded in it, in microseconds. Intervals without a success are omitted.
    slowest: Vec<(f64, f64)>,
    /// The numbers of successful requests, errors, stale reads, and requests that never started.
    counts: [u64; 4],
}

/// Runs the comparison, and publishes its results. Returns false if a value was duplicated or resurrected.
pub(super) async fn compare(options: &PeersOptions) -> Result<bool, ErrorBody> {
    if options.duration.as_secs() < 4 {
        let message = "--failover requires a --duration of at least 4s";
        return Err(ErrorBody::new(ErrorCode::InvalidArgument, message));
    }
    let run = RunOptions {
        rate: Some(RATE),
        retries_etcd_requests: true,
        ..options.run_options(OpMix::A)?
    };
    let load = format!(
        "{}. Median of {} × {}; counts are totals. Requests to etcd are retried on another member after an \
         error or {ETCD_ATTEMPT_TIMEOUT:?}, for up to {ETCD_REQUEST_TIMEOUT:?}.",
        run.load().describe(),
        options.rounds,
        units::duration(options.duration),
    );
    let settings = describe_setup(options, load, &[StoreProduct::Quorate, StoreProduct::Etcd])?;
    let mut cases = Vec::new();
    for (fault, signal) in FAULTS {
        for (server, contender, victim) in CASES {
            if !options.without.contains(&contender.product()) {
                let row = Row { fault, server, rounds: Vec::new() };
                cases.push((row, contender, victim, signal));
            }
        }
    }
    // Inject the fault in the middle of a sampling interval, so that no earlier interval is affected.
    let fault_at = Duration::from_secs(options.duration.as_secs() / 4) + Duration::from_millis(500);
    let (began, turns) = (Instant::now(), cases.len() * options.rounds as usize);
    let mut is_clean = true;
    for turn in 0..turns {
        let (round, index) = (turn / cases.len(), turn % cases.len());
        let (row, contender, victim, signal) = &mut cases[index];
        let left = time_left(began, turn, turns);
        print_note(&format!(
            "round {} of {}{left}: {}, {}",
            round + 1,
            options.rounds,
            row.server,
            row.fault
        ));
        let mut cluster = LocalCluster::start(*contender, options, run.bucket()).await?;
        let run = RunOptions {
            dir: Some(cluster.dir().to_owned()),
            target: cluster.target().clone(),
            load_started: Arc::default(),
            ..run.clone()
        };
        let outcome = tokio::try_join!(Box::pin(runner::run(&run)), async {
            run.load_started.notified().await;
            let warmed_up = Instant::now() + run.warm_up;
            sleep(run.warm_up + fault_at).await;
            cluster.fail_server(*victim, round, *signal).await?;
            // Finding the leader takes time, so the fault may be later than planned.
            Ok(warmed_up.elapsed())
        });
        cluster.check_alive()?;
        let (report, failed_at) = outcome?;
        is_clean &= report.has_no_anomalies();
        let total = &report.total;
        row.rounds.push(Timeline {
            slowest: slowest_per_interval(&report.json()["series"], failed_at.as_secs_f64()),
            counts: [total.ops(), total.errors(), total.stale, report.not_started],
        });
    }
    let rows: Vec<_> = cases.into_iter().map(|(row, ..)| row).collect();
    let text = format!("{}\n{settings}", markdown(&rows));
    let page = options.report.as_deref().map(|path| {
        let plots = FAULTS.map(|(fault, _)| plot(&rows, fault)).join("\n");
        (path, html::plot_page("Quorate · failover", &plots, &text))
    });
    report::publish(text, &Value::Null, None, page).map_err(internal_error)?;
    Ok(is_clean)
}

/// Extracts [`Timeline::slowest`] from the time series of a run, without the warm-up.
fn slowest_per_interval(series: &Value, fault_at: f64) -> Vec<(f64, f64)> {
    let point = |sample: &Value| {
        let at = sample["at"].as_f64().filter(|at| *at > 0.0)?;
        let kinds = sample["latency_us"].as_object()?.values();
        let slowest = kinds.filter_map(|kind| kind["max"].as_f64()).reduce(f64::max)?;
        Some((at - fault_at, slowest))
    };
    series.as_array().into_iter().flatten().filter_map(point).collect()
}

impl Timeline {
    /// Returns the highest latency in a range of time, or infinity if no request succeeded.
    fn slowest_in(&self, range: impl RangeBounds<f64>) -> f64 {
        let points = self.slowest.iter().filter(|(at, _)| range.contains(at));
        points.map(|point| point.1).reduce(f64::max).unwrap_or(f64::INFINITY)
    }
}

impl Row {
    /// Returns the best, the median and the worst round, by the highest latency after the fault.
    fn ranked_rounds(&self) -> [&Timeline; 3] {
        let mut rounds: Vec<_> = self.rounds.iter().collect();
        rounds.sort_by(|a, b| a.slowest_in(0.0..).total_cmp(&b.slowest_in(0.0..)));
        [0, rounds.len() / 2, rounds.len() - 1].map(|index| rounds[index])
    }
}

fn markdown(rows: &[Row]) -> String {
    let mut text = HEADER.to_owned();
    for row in rows {
        let ranked = row.ranked_rounds();
        let before = units::time(ranked[1].slowest_in(..0.0));
        let [best, median, worst] = ranked.map(|round| units::time(round.slowest_in(0.0..)));
        let total = |column: usize| row.rounds.iter().map(|round| round.counts[column]).sum();
        let counts = [0, 1, 2, 3].map(total).map(units::count).join(" | ");
        let _ = writeln!(
            text,
            "| {} | {} | {before} | {median} | {best} to {worst} | {counts} |",
            row.fault, row.server
        );
    }
    text
}

/// Plots the median round of each server that had this fault, on a logarithmic scale.
fn plot(rows: &[Row], fault: &str) -> String {
    // All plots have the same axes, so that they can be compared.
    let points = rows.iter().flat_map(|row| &row.ranked_rounds()[1].slowest);
    let first = points.clone().map(|point| point.0).fold(-1.0, f64::min).floor();
    let last = points.map(|point| point.0).fold(1.0, f64::max).ceil();
    let x = |seconds: f64| (seconds - first) / (last - first);
    let y = |micros: f64| ((micros.log10() - 2.0) / 5.0).clamp(0.0, 1.0);
    let step = ((last - first) / 16.0).ceil();
    let x_ticks = (-16..=16).map(|tick| f64::from(tick) * step);
    let x_ticks = x_ticks.filter(|at| (first..=last).contains(at));
    let y_ticks = [1e2, 1e3, 1e4, 1e5, 1e6, 1e7].map(|at| (y(at), units::time(at)));
    let curves = rows.iter().filter(|row| row.fault == fault).map(|row| {
        let points = row.ranked_rounds()[1].slowest.iter();
        Curve {
            name: row.server.to_owned(),
            is_grey: false,
            points: points.map(|&(at, micros)| (x(at), y(micros))).collect(),
        }
    });
    let plot = LinePlot {
        description: &format!("Latency over time when one of three servers is {fault}"),
        x_title: &format!("Time since the server was {fault} (s)"),
        y_title: "Slowest request completed in each second",
        legend_title: &format!("Server that is {fault}"),
        width: 600.0,
        x_ticks: x_ticks.map(|at| (x(at), at.to_string())).collect(),
        y_ticks: y_ticks.into(),
        event_at: Some(x(0.0)),
        curves: curves.collect(),
    };
    plot.svg()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn failover_table_and_plot_show_median_round_without_warm_up() {
        let round = |stall: u64| {
            let series = json!([
                { "at": 0.0, "latency_us": { "get": { "max": 9_000_000 } } },
                { "at": 1.0, "latency_us": { "get": { "max": 1_000 } } },
                { "at": 2.0, "latency_us": {} },
                { "at": 3.0, "latency_us": { "get": { "max": 5 }, "put": { "max": stall } } },
            ]);
            Timeline { slowest: slowest_per_interval(&series, 1.5), counts: [10, 1, 0, 2] }
        };
        let rows = [Row {
            fault: "killed",
            server: "etcd leader",
            rounds: [3_000_000, 500_000, 1_000_000].map(round).into(),
        }];
        assert_eq!(
            markdown(&rows).strip_prefix(HEADER).unwrap(),
            "| killed | etcd leader | 1.00 ms | 1.00 s | 500 ms to 3.00 s | 30 | 3 | 0 | 6 |\n"
        );
        assert!(plot(&rows, "killed").contains("points='156,236 556,92'"));
        assert!(!plot(&rows, "paused").contains("<polyline"));
    }
}
