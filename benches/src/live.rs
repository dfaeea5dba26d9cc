//! The progress of a run, on stderr: a few lines that are redrawn each second in a terminal, or one
//! line a second elsewhere.

use std::{
    fmt::Write as _,
    io::{self, IsTerminal as _},
};

use crate::{
    options::Run,
    report::Second,
    terminal::{note, write_all},
};

/// Number of seconds in the sparkline.
const SPARKS_MAX: usize = 40;
const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

/// The progress display of one run.
#[derive(Debug)]
pub(crate) struct Live {
    title: String,
    seconds: u64,
    rates: Vec<f64>,
    is_terminal: bool,
    drawn: usize,
}

impl Live {
    pub(crate) fn new(run: &Run, target: &str) -> Self {
        let how = match run.rate {
            Some(rate) => format!("open loop, {rate} op/s"),
            None => "closed loop".to_owned(),
        };
        Self {
            title: format!(
                "{target}  workload {}  {how}  {} clients  {} records",
                run.workload.name(),
                run.clients,
                run.records
            ),
            seconds: run.duration.as_secs(),
            rates: Vec::new(),
            is_terminal: io::stderr().is_terminal(),
            drawn: 0,
        }
    }

    /// Shows the figures of one more second.
    pub(crate) fn show(&mut self, second: &Second, event: Option<&str>) {
        if self.rates.len() >= SPARKS_MAX {
            self.rates.remove(0);
        }
        self.rates.push(second.rate());
        if let Some(event) = event {
            self.clear();
            note(event);
        }
        if self.is_terminal {
            self.clear();
            let text = self.block(second);
            self.drawn = text.lines().count();
            write_all(&text);
        } else {
            note(&line(second));
        }
    }

    /// Removes the display, so that other output can be printed.
    pub(crate) fn clear(&mut self) {
        if self.is_terminal && self.drawn > 0 {
            write_all(&format!("\x1b[{}A\r\x1b[J", self.drawn));
            self.drawn = 0;
        }
    }

    fn block(&self, second: &Second) -> String {
        let phase = if second.at <= 0.0 { "warm-up" } else { "" };
        let mut text = format!(
            "{}   {:.0}/{} s {phase}\nthroughput {:>9.0} op/s   {}\n",
            self.title,
            second.at,
            self.seconds,
            second.rate(),
            sparkline(&self.rates)
        );
        for (name, histogram) in second.tally.latencies() {
            let _ = writeln!(
                text,
                "{name:<10} p50 {:>8} us   p99 {:>8} us   max {:>8} us",
                histogram.value_at_quantile(0.5),
                histogram.value_at_quantile(0.99),
                histogram.max()
            );
        }
        let _ = writeln!(
            text,
            "errors {:?}   behind {}",
            second.tally.errors, second.behind
        );
        text
    }
}

fn line(second: &Second) -> String {
    let mut text = format!("{:>5.0} s {:>8.0} op/s", second.at, second.rate());
    for (name, histogram) in second.tally.latencies() {
        let _ = write!(
            text,
            "   {name} p50 {} us p99 {} us",
            histogram.value_at_quantile(0.5),
            histogram.value_at_quantile(0.99)
        );
    }
    let _ = write!(text, "   errors {}", second.tally.errors());
    if second.behind > 0 {
        let _ = write!(text, "   behind {}", second.behind);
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
    let bar = |rate: &f64| BARS[((rate / max * 7.0).round() as usize).min(7)];
    rates.iter().map(bar).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sparkline_is_as_high_as_the_rate() {
        assert_eq!(sparkline(&[0.0, 50.0, 100.0]), "▁▅█");
        assert_eq!(sparkline(&[]), "");
    }
}
