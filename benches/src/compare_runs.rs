//! Tests whether two benchmark runs differ by a statistically significant amount.
//!
//! The samples are one-second intervals, or whole runs if each side has enough of them. Bootstrap resampling
//! gives a 95 % confidence interval for the ratio of the means. Consecutive seconds are correlated, so they
//! are resampled in blocks. If the interval contains 1, the difference is not significant.
//!
//! All seconds of one run share the state of the machine at that time. So the interval understates
//! the noise between two single runs, and the printed text warns of that.

use std::{
    fmt::{Display, Write as _},
    fs,
    io::Write as _,
    iter,
    path::{Path, PathBuf},
};

use quorate_wire::{ErrorBody, ErrorCode};
use rand::{RngExt as _, SeedableRng as _};
use rand_pcg::Pcg64Mcg;
use serde_json::{Value, json};

use crate::{
    errors::usage_error,
    options::{CompareFormat, CompareOptions},
    terminal::table,
    units,
};

const RESAMPLES: usize = 4_000;
/// The minimum number of samples on each side for which a confidence interval is computed.
const SAMPLES_MIN: usize = 5;

/// The comparison of the baseline runs (A) with other runs (B), in all metrics that both have.
#[derive(Debug)]
pub(crate) struct RunComparison {
    metrics: Vec<MetricComparison>,
    /// True if each sample is the mean of a whole run; false if each is one second of a run.
    samples_are_runs: bool,
}

/// A quantity that is sampled in each second of a run.
#[derive(Clone, Copy, Debug)]
enum Quantity {
    Throughput,
    /// A statistic such as `p99` of an operation such as `get`. Both are keys in the JSON of a run.
    Latency {
        op: &'static str,
        statistic: &'static str,
    },
    CpuPerOp,
}

impl Quantity {
    fn all() -> impl Iterator<Item = Self> {
        let latencies = ["get", "put"].into_iter().flat_map(|op| {
            ["mean", "p50", "p99", "p999"].map(|statistic| Self::Latency { op, statistic })
        });
        iter::once(Self::Throughput).chain(latencies).chain([Self::CpuPerOp])
    }

    /// Returns the name of the quantity in JSON.
    fn name(self) -> String {
        match self {
            Self::Throughput => "ops/s".to_owned(),
            Self::Latency { op, statistic } => format!("{op} {statistic}"),
            Self::CpuPerOp => "cpu us/op".to_owned(),
        }
    }

    /// Returns the quantity's display name. It has no unit, because each value is printed with its own.
    fn label(self) -> String {
        match self {
            Self::Throughput => "throughput".to_owned(),
            Self::Latency { .. } => self.name().replace("p999", "p99.9"),
            Self::CpuPerOp => "CPU per op".to_owned(),
        }
    }

    fn format(self, value: f64) -> String {
        match self {
            Self::Throughput => units::rate(value),
            Self::Latency { .. } | Self::CpuPerOp => units::time(value),
        }
    }

    /// Reads the quantity from the JSON of one second. Times are in microseconds.
    fn sample(self, second: &Value) -> Option<f64> {
        let rate = second["ops_per_second"].as_f64();
        match self {
            Self::Throughput => rate,
            Self::Latency { op, statistic } => second["latency_us"][op][statistic].as_f64(),
            Self::CpuPerOp => {
                let nodes = second["nodes"].as_array().filter(|nodes| !nodes.is_empty())?;
                let cores: f64 = nodes.iter().filter_map(|node| node["cpu_cores"].as_f64()).sum();
                Some(cores * 1e6 / rate.filter(|rate| *rate > 0.0)?)
            }
        }
    }
}

/// The means of one quantity in runs A and in runs B, and their ratio.
#[derive(Debug)]
struct MetricComparison {
    quantity: Quantity,
    baseline_mean: f64,
    candidate_mean: f64,
    ratio: Ratio,
}

/// The mean of B divided by the mean of A, with a 95 % confidence interval if there are enough samples.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Ratio {
    pub(crate) ratio: f64,
    pub(crate) interval: Option<(f64, f64)>,
}

impl MetricComparison {
    fn verdict(&self) -> &'static str {
        let more_is_better = matches!(self.quantity, Quantity::Throughput);
        match self.ratio.interval {
            None => "too few samples",
            Some((low, high)) if low <= 1.0 && high >= 1.0 => "no difference seen",
            Some((low, _)) if (low > 1.0) == more_is_better => "better",
            Some(_) => "worse",
        }
    }
}

/// Reads a file that `run --json` has written.
pub(crate) fn read_results(path: &Path) -> Result<Value, ErrorBody> {
    let invalid = |error: &dyn Display| usage_error(format!("{}: {error}", path.display()));
    let text = fs::read_to_string(path).map_err(|error| invalid(&error))?;
    let run: Value = serde_json::from_str(&text).map_err(|error| invalid(&error))?;
    if run["series"].as_array().is_none_or(Vec::is_empty) {
        return Err(invalid(
            &"the file has no per-second samples; use a file written by `quorate-bench run --json`",
        ));
    }
    Ok(run)
}

/// Reads the JSON files of the runs, and prints their comparison.
pub(crate) fn run(options: &CompareOptions) -> Result<(), ErrorBody> {
    let all = |paths: &[PathBuf]| {
        paths.iter().map(|path| read_results(path)).collect::<Result<Vec<_>, _>>()
    };
    let a = all(&options.a)?;
    let b = all(&options.b)?;
    let comparison = compare(&a, &b);
    let text = match options.output {
        CompareFormat::Table => {
            let differing = ["workload", "clients", "records", "value_bytes", "loop", "rate"]
                .into_iter()
                .filter(|name| a[0][*name] != b[0][*name])
                // Older files lack this field.
                .chain(
                    ((a[0]["shared_keys"] == true) != (b[0]["shared_keys"] == true))
                        .then_some("shared_keys"),
                )
                .collect::<Vec<_>>();
            let mut text = comparison.text("A", "B");
            if !differing.is_empty() {
                let _ = writeln!(text, "note: the runs differ in {}", differing.join(", "));
            }
            text
        }
        CompareFormat::Json => format!("{:#}\n", json!({ "metrics": comparison.json() })),
    };
    std::io::stdout()
        .lock()
        .write_all(text.as_bytes())
        .map_err(|error| ErrorBody::new(ErrorCode::Internal, error.to_string()))
}

pub(crate) fn compare(a: &[Value], b: &[Value]) -> RunComparison {
    let samples_are_runs = a.len() >= SAMPLES_MIN && b.len() >= SAMPLES_MIN;
    let mut metrics = Vec::new();
    for quantity in Quantity::all() {
        let samples = |runs: &[Value]| -> Vec<f64> {
            let runs = runs.iter().map(|run| samples(run, quantity));
            if samples_are_runs {
                runs.filter(|run| !run.is_empty()).map(|run| mean(&run)).collect()
            } else {
                runs.flatten().collect()
            }
        };
        let of_a = samples(a);
        let of_b = samples(b);
        if !of_a.is_empty() && !of_b.is_empty() && mean(&of_a) > 0.0 {
            metrics.push(MetricComparison {
                quantity,
                baseline_mean: mean(&of_a),
                candidate_mean: mean(&of_b),
                ratio: bootstrap_ratio(&of_a, &of_b, samples_are_runs),
            });
        }
    }
    RunComparison { metrics, samples_are_runs }
}

/// Returns the value of a quantity in each complete second after the warm-up.
fn samples(run: &Value, quantity: Quantity) -> Vec<f64> {
    let seconds = run["series"].as_array().into_iter().flatten().filter(|second| {
        second["at"].as_f64() > Some(0.0) && second["seconds"].as_f64() > Some(0.9)
    });
    seconds.filter_map(|second| quantity.sample(second)).collect()
}

#[expect(clippy::cast_precision_loss, reason = "counts far below 2^52")]
fn mean(samples: &[f64]) -> f64 {
    samples.iter().sum::<f64>() / samples.len() as f64
}

/// Returns the ratio of the means of B and A, and the interval that contains 95 % of the resampled
/// ratios. Samples that are not `independent` are resampled in consecutive blocks.
#[expect(
    clippy::cast_precision_loss,
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the cube root of a small count"
)]
pub(crate) fn bootstrap_ratio(a: &[f64], b: &[f64], independent: bool) -> Ratio {
    let ratio = mean(b) / mean(a);
    if a.len() < SAMPLES_MIN || b.len() < SAMPLES_MIN {
        return Ratio { ratio, interval: None };
    }
    let block = |samples: &[f64]| {
        if independent { 1 } else { (samples.len() as f64).cbrt().ceil() as usize }
    };
    let mut rng = Pcg64Mcg::seed_from_u64(1);
    let mut ratios: Vec<f64> = (0..RESAMPLES)
        .map(|_| resampled_mean(b, block(b), &mut rng) / resampled_mean(a, block(a), &mut rng))
        .filter(|ratio| ratio.is_finite())
        .collect();
    ratios.sort_unstable_by(f64::total_cmp);
    let at = |share: usize| ratios.get(ratios.len() * share / 1_000).copied();
    Ratio { ratio, interval: at(25).zip(at(975)) }
}

/// Returns the mean of one bootstrap resample. It is drawn in blocks of `block` consecutive samples,
/// which wrap around at the end.
fn resampled_mean(samples: &[f64], block: usize, rng: &mut Pcg64Mcg) -> f64 {
    let mut sum = 0.0;
    let mut start = 0;
    for drawn in 0..samples.len() {
        if drawn % block == 0 {
            start = rng.random_range(0..samples.len());
        }
        sum += samples[(start + drawn % block) % samples.len()];
    }
    #[expect(clippy::cast_precision_loss, reason = "counts far below 2^52")]
    let count = samples.len() as f64;
    sum / count
}

impl RunComparison {
    /// Formats the comparison as a table. `a` and `b` name the two sides.
    pub(crate) fn text(&self, a: &str, b: &str) -> String {
        let rows = self.metrics.iter().map(|metric| {
            let Ratio { ratio, interval } = metric.ratio;
            [
                metric.quantity.label(),
                metric.quantity.format(metric.baseline_mean),
                metric.quantity.format(metric.candidate_mean),
                format!("{ratio:.3}"),
                interval.map_or_else(String::new, |(low, high)| format!("{low:.3} to {high:.3}")),
                metric.verdict().to_owned(),
            ]
        });
        let text = table(["", a, b, "ratio", "95 % interval", &format!("{b} is")], rows);
        text + if self.samples_are_runs {
            "\nmeans of whole runs\n"
        } else {
            "\nmeans of per-second samples; run-to-run variation may be larger than the interval \
             shows\n"
        }
    }

    pub(crate) fn json(&self) -> Value {
        let metric = |metric: &MetricComparison| {
            json!({
                "metric": metric.quantity.name(), "a": metric.baseline_mean, "b": metric.candidate_mean,
                "ratio": metric.ratio.ratio,
                "low": metric.ratio.interval.map(|(low, _)| low),
                "high": metric.ratio.interval.map(|(_, high)| high),
                "verdict": metric.verdict(),
                "samples": if self.samples_are_runs { "runs" } else { "seconds" },
            })
        };
        self.metrics.iter().map(metric).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::slice;

    use super::*;

    fn noisy_samples(seed: u64, mean: f64, count: usize) -> Vec<f64> {
        let mut rng = Pcg64Mcg::seed_from_u64(seed);
        let mut sample = || mean * (0.9 + 0.2 * rng.random::<f64>());
        (0..count).map(|_| sample()).collect()
    }

    fn run(rates: &[f64], p99: f64) -> Value {
        let second = |(number, rate): (usize, &f64)| {
            json!({
                "at": number, "seconds": 1.0, "ops_per_second": rate,
                "latency_us": { "get": { "p50": 100.0, "p99": p99 } },
                "nodes": [{ "cpu_cores": 0.5 }, { "cpu_cores": 0.5 }],
            })
        };
        json!({ "series": rates.iter().enumerate().map(second).collect::<Value>() })
    }

    #[test]
    fn confidence_interval_contains_true_speedup_and_rules_out_no_change() {
        let Ratio { ratio, interval } =
            bootstrap_ratio(&noisy_samples(1, 100.0, 60), &noisy_samples(2, 120.0, 60), false);
        let (low, high) = interval.unwrap();
        assert!(low > 1.0 && low < 1.2 && high > 1.2 && high < 1.3, "{low} {high}");
        assert!(low < ratio && ratio < high);
    }

    #[test]
    fn equal_distributions_rarely_give_false_positives() {
        let differ = (0..100).filter(|seed| {
            let a = noisy_samples(2 * seed, 100.0, 40);
            let b = noisy_samples(2 * seed + 1, 100.0, 40);
            let (low, high) = bootstrap_ratio(&a, &b, true).interval.unwrap();
            high < 1.0 || low > 1.0
        });
        // Both sides have the same distribution, so a 95 % interval should report a difference for
        // about 5 of the 100 pairs. Allow some more.
        assert!(differ.count() <= 12);
    }

    #[test]
    fn comparison_rates_each_metric_better_worse_or_unchanged() {
        // The first second belongs to the warm-up.
        let a = run(&noisy_samples(1, 1_000.0, 31), 500.0);
        let b = run(&noisy_samples(2, 1_500.0, 31), 700.0);
        let compared = compare(&[a], &[b]);
        let verdicts: Vec<_> =
            compared.metrics.iter().map(|m| (m.quantity.name(), m.verdict())).collect();
        let expected = [
            ("ops/s", "better"),
            ("get p50", "no difference seen"),
            ("get p99", "worse"),
            ("cpu us/op", "better"),
        ];
        assert_eq!(verdicts, expected.map(|(name, verdict)| (name.to_owned(), verdict)));
        let text = compared.text("A", "B");
        for part in ["no difference seen", " op/s", "700 µs"] {
            assert!(text.contains(part), "{text}");
        }
        assert_eq!(compared.json()[0]["verdict"], "better");
    }

    #[test]
    fn comparison_needs_five_samples_and_uses_runs_as_samples_if_it_has_five() {
        let short = run(&noisy_samples(1, 1_000.0, 4), 500.0);
        let compared = compare(slice::from_ref(&short), slice::from_ref(&short));
        assert_eq!(compared.metrics[0].verdict(), "too few samples");
        let many = |seed: u64| -> Vec<_> {
            (0..5).map(|n| run(&noisy_samples(seed + n, 1_000.0, 10), 500.0)).collect()
        };
        assert!(compare(&many(1), &many(11)).samples_are_runs);
    }
}
