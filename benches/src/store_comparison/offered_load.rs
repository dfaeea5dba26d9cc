//! Measures and plots tail latency against offered load, in an open loop.

use std::fmt::Write as _;

use quorate_wire::ErrorBody;

use super::{cluster::LocalCluster, compared_stores::Contender, measure};
use crate::{
    line_plot::{Curve, LinePlot},
    options::{OpMix, RunOptions},
    units,
};

/// The offered loads, as shares of the store's own throughput in a closed loop.
const LOAD_SHARES: [f64; 4] = [0.25, 0.5, 0.75, 0.9];
const HEADER: &str = "
| store | offered op/s | p99 | p99.9 | failed or not started |
|---|--:|--:|--:|--:|
";

/// The results at one offered load.
pub(super) struct LoadPoint {
    rate: f64,
    /// p99 and p99.9, in microseconds.
    latencies: [f64; 2],
    unserved: u64,
    pub(super) has_no_anomalies: bool,
}

/// Repeats `run` at each offered load, for a quarter of its duration.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "rates are small and positive"
)]
pub(super) async fn measure_curve(
    cluster: &LocalCluster,
    run: &RunOptions,
    throughput: f64,
) -> Result<Vec<LoadPoint>, ErrorBody> {
    let mut points = Vec::new();
    for share in LOAD_SHARES {
        let rate = (throughput * share).round().max(1.0);
        let run = RunOptions {
            rate: Some(rate as u64),
            duration: run.duration / 4,
            warm_up: run.warm_up / 4,
            ..run.clone()
        };
        let report = measure(cluster, run).await?;
        points.push(LoadPoint {
            rate,
            latencies: [0.99, 0.999].map(|at| report.total.latency_at(at)),
            unserved: report.total.errors() + report.total.stale + report.not_started,
            has_no_anomalies: report.has_no_anomalies(),
        });
    }
    Ok(points)
}

pub(super) fn markdown(curves: &[(Contender, Vec<LoadPoint>)]) -> String {
    let mut text = HEADER.to_owned();
    for (contender, points) in curves {
        for point in points {
            let _ = writeln!(
                text,
                "| {} | {} | {} | {} |",
                contender.label(),
                units::rounded(point.rate),
                point.latencies.map(units::time).join(" | "),
                units::count(point.unserved)
            );
        }
    }
    text
}

/// Returns a plot of p99 and one of p99.9, with latency on a logarithmic scale.
pub(super) fn plots(curves: &[(Contender, Vec<LoadPoint>)], workload: OpMix) -> String {
    let points = curves.iter().flat_map(|(_, points)| points);
    let highest = points.map(|point| point.rate).fold(1.0, f64::max);
    let axis_end = (highest / 2000.0).ceil() * 2000.0;
    let y = |micros: f64| ((micros.log10() - 2.0) / 5.0).clamp(0.0, 1.0);
    let plots = [(0_usize, "p99"), (1, "p99.9")].map(|(index, name)| {
        let curves = curves.iter().map(|(contender, points)| Curve {
            name: contender.label().to_owned(),
            is_grey: false,
            points: points
                .iter()
                .map(|point| (point.rate / axis_end, y(point.latencies[index])))
                .filter(|point| point.1.is_finite())
                .collect(),
        });
        let plot = LinePlot {
            description: &format!("{name} latency against offered load"),
            x_title: &format!("Offered load of workload {} (op/s)", workload.name()),
            y_title: &format!("{name} latency"),
            legend_title: "Store",
            width: 600.0,
            x_ticks: [0.0_f64, 0.25, 0.5, 0.75, 1.0]
                .map(|at| (at, units::rounded(at * axis_end)))
                .into(),
            y_ticks: [1e2, 1e3, 1e4, 1e5, 1e6, 1e7].map(|at| (y(at), units::time(at))).into(),
            event_at: None,
            curves: curves.collect(),
        };
        plot.svg()
    });
    plots.join("\n")
}
