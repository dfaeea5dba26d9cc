//! Plots the percentage of stale reads by *age*, the time since the write was acknowledged.

use crate::line_plot::{Curve, LinePlot};

/// The width of one age range on the x axis, in pixels.
const AGE_RANGE_WIDTH: f64 = 60.0;

/// The staleness of one combination of R and W.
pub(super) struct StalenessCurve {
    pub(super) name: String,
    /// The percentage of stale reads in each age range; `None` for a range without reads.
    pub(super) percents: Vec<Option<f64>>,
}

impl StalenessCurve {
    fn peak(&self) -> f64 {
        self.percents.iter().flatten().copied().fold(0.0, f64::max)
    }
}

/// Returns an SVG image. The labels of the `ages` and the names of the curves must not contain markup.
#[expect(clippy::cast_precision_loss, reason = "only for display")]
pub(super) fn svg(ages: &[String], curves: &[StalenessCurve]) -> String {
    let peak = curves.iter().map(StalenessCurve::peak).fold(0.0, f64::max);
    let mut scales = [1.0, 2.0, 4.0, 10.0, 20.0, 40.0, 60.0, 80.0].into_iter();
    let scale = scales.find(|scale| *scale >= peak).unwrap_or(100.0);
    let x = |range: usize| (range as f64 + 0.5) / ages.len() as f64;
    let y_ticks = [0.0, 0.25, 0.5, 0.75, 1.0].map(|share| (share, format!("{}%", share * scale)));
    let curves = curves.iter().map(|curve| {
        let points = curve.percents.iter().enumerate();
        let points = points.filter_map(|(range, percent)| Some((x(range), (*percent)? / scale)));
        Curve {
            name: curve.name.clone(),
            // All curves without a stale read coincide.
            is_grey: curve.peak() <= 0.0,
            points: points.collect(),
        }
    });
    let plot = LinePlot {
        description: "Stale reads by time since the write was acknowledged",
        x_title: "Time since the write was acknowledged (ms)",
        y_title: "Share of stale reads",
        legend_title: "Stale reads in total",
        width: AGE_RANGE_WIDTH * ages.len() as f64,
        x_ticks: (0..).map(x).zip(ages.iter().cloned()).collect(),
        y_ticks: y_ticks.into(),
        event_at: None,
        curves: curves.collect(),
    };
    plot.svg()
}
