//! Shows the progress of a run on stderr: a few lines that are redrawn each second in a terminal,
//! or one new line a second elsewhere.

use std::{fmt::Write as _, time::Duration};

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};

use crate::{
    fault::FaultEvent,
    report::{IntervalSample, RunReport},
    terminal::print_note,
    units,
};

/// Number of seconds in the sparkline.
const SPARKLINE_WIDTH: usize = 40;
const SPARKLINE_BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

/// Creates a progress bar from an indicatif template. It disappears when it is dropped.
pub(crate) fn progress_bar(length: u64, template: &str) -> ProgressBar {
    let style = ProgressStyle::with_template(template).expect("the template is a valid constant");
    let bar = ProgressBar::new(length).with_style(style);
    bar.with_finish(ProgressFinish::AndClear)
}

/// The progress display of one run.
#[derive(Debug)]
pub(crate) struct ProgressDisplay {
    bar: ProgressBar,
    /// The throughput of the last seconds, oldest first.
    rates: Vec<f64>,
    events_printed: usize,
}

impl ProgressDisplay {
    pub(crate) fn new(report: &RunReport, duration: Duration) -> Self {
        let template = "{prefix}\n{bar:40} {pos}/{len} s\n{msg}";
        let bar = progress_bar(duration.as_secs(), template);
        let bar = bar.with_prefix(format!("{} · {}", report.target, report.load.describe()));
        Self { bar, rates: Vec::new(), events_printed: 0 }
    }

    /// Shows the results of one more second, and prints the new ones among the fault `events` above them.
    pub(crate) fn show(&mut self, sample: &IntervalSample, events: &[FaultEvent]) {
        for event in &events[self.events_printed..] {
            self.bar.suspend(|| print_note(&event.text()));
        }
        self.events_printed = events.len();
        if self.bar.is_hidden() {
            return print_note(&format!("{:>5.0} s   {}", sample.at, format_sample(sample, "   ")));
        }
        if self.rates.len() >= SPARKLINE_WIDTH {
            self.rates.remove(0);
        }
        self.rates.push(sample.rate());
        let phase = if sample.at > 0.0 { "" } else { " warm-up" };
        self.bar.inc(u64::from(sample.at > 0.0));
        let sparks = sparkline(&self.rates);
        let summary = format_sample(sample, "\n");
        self.bar.set_message(format!("{sparks}{phase}\n{summary}"));
    }
}

/// Formats the throughput, latencies and errors of a second, with `separator` between them.
fn format_sample(sample: &IntervalSample, separator: &str) -> String {
    let mut text = units::rate(sample.rate());
    for (name, histogram) in sample.stats.latencies() {
        let [p50, p99, max] =
            [0.5, 0.99, 1.0].map(|at| units::latency(histogram.value_at_quantile(at)));
        let _ = write!(text, "{separator}{name} p50 {p50}, p99 {p99}, max {max}");
    }
    let contention = sample.stats.contention;
    if contention.has_occurred() {
        let (percent, conflicts) =
            (contention.percent_with_siblings(), units::count(contention.conflicts));
        let _ =
            write!(text, "{separator}siblings in {percent:.1} % of reads, {conflicts} conflicts");
    }
    let _ = write!(text, "{separator}errors: {}", sample.stats.errors_text());
    if sample.backlog > 0 {
        let _ = write!(text, "{separator}overdue operations: {}", units::count(sample.backlog));
    }
    text
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "a share of eight bars, clamped"
)]
fn sparkline(rates: &[f64]) -> String {
    let max = rates.iter().copied().fold(1.0, f64::max);
    let bar = |rate: &f64| SPARKLINE_BARS[((rate / max * 7.0).round() as usize).min(7)];
    rates.iter().map(bar).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sparkline_height_is_proportional_to_rate() {
        assert_eq!(sparkline(&[0.0, 50.0, 100.0]), "▁▅█");
        assert_eq!(sparkline(&[]), "");
    }
}
