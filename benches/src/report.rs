//! Reports a benchmark run as text and as JSON. The HTML page is generated from the JSON.

use std::{
    fmt::Write as _,
    fs,
    io::{self, Write as _},
    path::Path,
    slice,
    time::Duration,
};

use serde_json::{Value, json};

use crate::{
    compare_runs, html,
    message_and_sync_counts::TrafficCounters,
    options::{OpMix, RunOptions},
    stats::{OpStats, micros},
    system_stats::{ProcessUsage, command_line},
    terminal::{print_note, table},
    units,
};

/// A fault that was injected into the cluster.
#[derive(Clone, Debug)]
pub(crate) struct FaultEvent {
    /// When the fault began, in seconds after the start of the measurement.
    pub(crate) at: f64,
    /// How long the fault took to carry out, in seconds.
    pub(crate) duration_seconds: f64,
    pub(crate) name: String,
    /// The error, if injecting the fault failed.
    pub(crate) error: Option<String>,
}

impl FaultEvent {
    pub(crate) fn has_failed(&self) -> bool {
        self.error.is_some()
    }

    pub(crate) fn json(&self) -> Value {
        json!({ "at": self.at, "took": self.duration_seconds, "name": self.name, "error": self.error })
    }

    pub(crate) fn text(&self) -> String {
        let outcome = self.error.as_ref().map_or_else(
            || format!("done after {:.1} s", self.duration_seconds),
            |error| format!("FAILED: {error}"),
        );
        format!("{:>5.1} s  {}  {outcome}", self.at, self.name)
    }
}

/// The results of one second of a run. The last interval of a phase may be shorter.
#[derive(Debug)]
pub(crate) struct IntervalSample {
    /// The end of the interval, in seconds after the start of the measurement; zero or less in the warm-up.
    pub(crate) at: f64,
    /// The length of the interval in seconds.
    pub(crate) seconds: f64,
    pub(crate) stats: OpStats,
    /// The number of operations whose scheduled start had passed, but that had not begun, at the end
    /// of the interval.
    pub(crate) backlog: u64,
    pub(crate) usage: Vec<ProcessUsage>,
    /// The machine's load average.
    pub(crate) load_average: Option<f64>,
}

impl IntervalSample {
    #[expect(clippy::cast_precision_loss, reason = "only for display")]
    pub(crate) fn rate(&self) -> f64 {
        self.stats.ops() as f64 / self.seconds.max(0.001)
    }

    fn json(&self) -> Value {
        let nodes = self.usage.iter().map(|usage| {
            json!({
                "cpu_cores": usage.cpu.as_secs_f64() / self.seconds.max(0.001),
                "resident_bytes": usage.resident_bytes, "written_bytes": usage.written_bytes,
            })
        });
        json!({
            "at": self.at, "seconds": self.seconds, "ops_per_second": self.rate(),
            "latency_us": self.stats.latency_json(), "errors": self.stats.errors(),
            "stale": self.stats.stale, "behind": self.backlog, "load": self.load_average,
            "nodes": nodes.collect::<Value>(),
        })
    }
}

/// All results of a run.
#[derive(Debug)]
pub(crate) struct RunReport {
    run: RunOptions,
    pub(crate) target: &'static str,
    started_unix: u64,
    /// The latencies and counts of the whole measurement, without the warm-up.
    pub(crate) total: OpStats,
    series: Vec<Value>,
    pub(crate) seconds: f64,
    /// Median time of an `fdatasync` on this machine.
    pub(crate) fdatasync_p50: Duration,
    pub(crate) environment: Value,
    /// Names of the store's processes, if they run on this machine.
    pub(crate) nodes: Vec<String>,
    process_usage: Vec<ProcessUsage>,
    pub(crate) generator_cpu: Duration,
    /// Messages between nodes, and disk syncs, during the measurement; `None` if unknown.
    pub(crate) traffic: Option<TrafficCounters>,
    pub(crate) not_started: u64,
    pub(crate) events: Vec<FaultEvent>,
    /// Number of records that lost an acknowledged write, if verified.
    pub(crate) lost_writes: Option<u64>,
    /// Reports of other stores under the same load.
    pub(crate) other_stores: Vec<Self>,
}

impl RunReport {
    pub(crate) fn new(run: &RunOptions, target: &'static str, started: u64) -> Self {
        Self {
            run: run.clone(),
            target,
            started_unix: started,
            total: OpStats::new(),
            series: Vec::new(),
            seconds: 0.0,
            fdatasync_p50: Duration::ZERO,
            environment: Value::Null,
            nodes: Vec::new(),
            process_usage: Vec::new(),
            generator_cpu: Duration::ZERO,
            traffic: None,
            not_started: 0,
            events: Vec::new(),
            lost_writes: None,
            other_stores: Vec::new(),
        }
    }

    /// Adds the results of one second. Seconds of the warm-up appear in the chart, but not in the totals.
    pub(crate) fn push(&mut self, sample: IntervalSample) {
        if sample.at > 0.0 {
            self.total.add(&sample.stats);
            self.process_usage.resize(sample.usage.len(), ProcessUsage::default());
            for (used, more) in self.process_usage.iter_mut().zip(&sample.usage) {
                used.cpu += more.cpu;
                used.written_bytes += more.written_bytes;
                used.resident_bytes = more.resident_bytes;
            }
        }
        if sample.seconds > 0.1 {
            self.series.push(sample.json());
        }
    }

    /// Returns true if no acknowledged write was lost, none was applied twice, and no overwritten
    /// value reappeared.
    pub(crate) fn has_no_anomalies(&self) -> bool {
        self.lost_writes.unwrap_or(0) == 0
            && self.total.duplicated == 0
            && self.total.resurrected == 0
    }

    #[expect(clippy::cast_precision_loss, reason = "only for display")]
    pub(crate) fn micros_per_op(&self, time: Duration) -> f64 {
        time.as_secs_f64() * 1e6 / self.total.ops().max(1) as f64
    }

    /// Returns the messages between nodes and the disk syncs, each per operation.
    #[expect(clippy::cast_precision_loss, reason = "only for display")]
    fn traffic_per_op(&self) -> Option<[f64; 2]> {
        let ops = self.total.ops().max(1) as f64;
        let traffic = self.traffic?;
        Some([traffic.messages, traffic.syncs].map(|total| total as f64 / ops))
    }

    #[expect(clippy::cast_precision_loss, reason = "only for display")]
    pub(crate) fn rate(&self) -> f64 {
        self.total.ops() as f64 / self.seconds
    }

    /// Returns true if the store did not keep up with `--rate`: the final backlog exceeds both
    /// 10 ms of load and one operation per client.
    fn is_saturated(&self) -> bool {
        let tolerated = self.run.rate.unwrap_or(0) / 100;
        self.not_started > tolerated.max(self.run.clients as u64)
    }

    pub(crate) fn cpu_us_per_op(&self) -> Option<f64> {
        let all = self.process_usage.iter().map(|usage| usage.cpu).sum();
        (!self.process_usage.is_empty()).then(|| self.micros_per_op(all))
    }

    /// Returns the bytes that all servers together wrote to disk, per byte of value that clients put.
    #[expect(clippy::cast_precision_loss, reason = "only for display")]
    pub(crate) fn write_amplification(&self) -> Option<f64> {
        let sizes = self.run.value_bytes;
        let put = self.total.put.len() * sizes.min.midpoint(sizes.max) as u64;
        let written: u64 = self.process_usage.iter().map(|used| used.written_bytes).sum();
        (put > 0 && written > 0 && self.run.workload != OpMix::Counter)
            .then(|| written as f64 / put as f64)
    }

    /// Returns the resident memory of the largest server at the end of the run.
    pub(crate) fn resident_bytes_max(&self) -> Option<u64> {
        self.process_usage.iter().filter_map(|used| used.resident_bytes).max()
    }

    /// Prints the report as text, and writes the JSON and HTML files that the options ask for.
    pub(crate) fn publish(&self) -> io::Result<()> {
        let results = self.json();
        let mut text = self.text();
        for (other, report) in
            results["also"].as_array().into_iter().flatten().zip(&self.other_stores)
        {
            let _ = write!(text, "\n{}", report.text());
            text += &compare_runs::compare(slice::from_ref(other), slice::from_ref(&results))
                .text(report.target, self.target);
        }
        let page = self.run.report.as_deref().map(|path| (path, html::report_page(&results)));
        publish(text, &results, self.run.json.as_deref(), page)
    }

    /// Returns all results as JSON, with those of the other stores and the ratios to them.
    pub(crate) fn json(&self) -> Value {
        let mut results = self.summary_json();
        let details = json!({
            "latency_percentiles_us": self.total.curves_json(),
            "write_amplification": self.write_amplification(),
            "service_us": self.total.service_json(),
            "nodes": self.nodes.iter().zip(&self.process_usage).map(|(name, used)| json!({
                "name": name, "cpu_us_per_op": self.micros_per_op(used.cpu),
                "cpu_seconds": used.cpu.as_secs_f64(), "resident_bytes": used.resident_bytes,
                "written_bytes": used.written_bytes,
            })).collect::<Value>(),
            "events": self.events.iter().map(FaultEvent::json).collect::<Value>(),
            "environment": self.environment, "started_unix": self.started_unix,
            "command": command_line(), "series": self.series,
        });
        let others: Vec<_> = self.other_stores.iter().map(Self::json).collect();
        merge(&mut results, details);
        let ratios: Value = others
            .iter()
            .map(|other| {
                let compared =
                    compare_runs::compare(slice::from_ref(other), slice::from_ref(&results));
                json!({ "to": other["target"], "metrics": compared.json() })
            })
            .collect();
        merge(&mut results, json!({ "also": others, "ratios": ratios }));
        results
    }

    fn summary_json(&self) -> Value {
        let sizes = self.run.value_bytes;
        let bytes = if sizes.min == sizes.max {
            json!(sizes.min)
        } else {
            json!(format!("{}..{}", sizes.min, sizes.max))
        };
        json!({
            "target": self.target, "ops": self.total.ops(), "errors": self.total.errors,
            "seconds": self.seconds, "ops_per_second": self.rate(),
            "latency_us": self.total.latency_json(),
            "lost": self.lost_writes.unwrap_or(0), "stale": self.total.stale,
            "duplicated": self.total.duplicated, "resurrected": self.total.resurrected,
            "verified": self.lost_writes.is_some(),
            "workload": self.run.workload.name(),
            "loop": if self.run.rate.is_some() { "open" } else { "closed" },
            "rate": self.run.rate, "not_started": self.not_started,
            "saturated": self.is_saturated(),
            "warm_up_seconds": self.run.warm_up.as_secs_f64(),
            "clients": self.run.clients, "records": self.run.records,
            "key_dist": format!("{:?}", self.run.distribution()).to_lowercase(),
            "value_bytes": bytes, "r": self.run.r, "w": self.run.w,
            "fdatasync_us_p50": micros(self.fdatasync_p50),
            "cpu_us_per_op": self.cpu_us_per_op(),
            "messages_per_op": self.traffic_per_op().map(|[messages, _]| messages),
            "syncs_per_op": self.traffic_per_op().map(|[_, syncs]| syncs),
            "generator_cpu_us_per_op": self.micros_per_op(self.generator_cpu),
            "resident_bytes": self.process_usage.iter().map(|used| used.resident_bytes).collect::<Value>(),
        })
    }

    fn text(&self) -> String {
        let run = &self.run;
        let total = &self.total;
        let latencies = total.latencies().map(|(name, histogram)| {
            let [p50, p99, p999, max] =
                [0.5, 0.99, 0.999, 1.0].map(|at| units::latency(histogram.value_at_quantile(at)));
            [name.to_owned(), p50, p99, p999, max, units::count(histogram.len())]
        });
        let mut lines = vec![
            format!(
                "{} · {} · {:?} · {:.1} s",
                self.target,
                run.describe(),
                run.distribution(),
                self.seconds
            ),
            format!(
                "fdatasync latency on this machine: {} (p50, measured before the run)",
                units::latency(micros(self.fdatasync_p50))
            ),
            units::rate(self.rate()),
            table(["op", "p50", "p99", "p99.9", "max", "count"], latencies),
        ];
        if run.rate.is_some() {
            lines.push(format!(
                "latency is measured from the scheduled start; {} scheduled operations never \
                 started{}",
                units::count(self.not_started),
                if self.is_saturated() { ": SATURATED" } else { "" }
            ));
        }
        if let Some(cpu) = self.cpu_us_per_op() {
            let [nodes, own] = [cpu, self.micros_per_op(self.generator_cpu)].map(units::time);
            lines.push(format!("CPU: {nodes} per op in all nodes together, {own} in this process"));
            let memory = self.process_usage.iter();
            let memory = memory
                .map(|used| used.resident_bytes.map_or_else(|| "down".to_owned(), units::size));
            let memory: Vec<_> = memory.collect();
            lines.push(format!("memory of each node: {}", memory.join(", ")));
        }
        if let Some([messages, syncs]) = self.traffic_per_op() {
            lines.push(format!(
                "all nodes together: {messages:.2} messages and {syncs:.2} syncs per op"
            ));
        }
        if let Some(factor) = self.write_amplification() {
            lines.push(format!("write amplification: {factor:.1} in all nodes together"));
        }
        lines.extend(self.events.iter().map(FaultEvent::text));
        lines.push(format!("errors: {}", total.errors_text()));
        if let Some(lost) = self.lost_writes {
            let [lost, stale, duplicated, resurrected] =
                [lost, total.stale, total.duplicated, total.resurrected].map(units::count);
            lines.push(format!(
                "verified: {lost} lost, {stale} stale, {duplicated} duplicated, {resurrected} resurrected"
            ));
        }
        lines.join("\n") + "\n"
    }
}

/// Prints `text`, writes `results` to `json`, and writes an HTML `page` to its path. If `json` is `-`, the
/// results go to stdout and the text to stderr. Attempts every output; the error names those that failed.
pub(crate) fn publish(
    mut text: String,
    results: &Value,
    json: Option<&Path>,
    page: Option<(&Path, String)>,
) -> io::Result<()> {
    let mut errors = Vec::new();
    if let Some((path, page)) = page {
        if let Err(error) = fs::write(path, page) {
            errors.push(format!("cannot write {}: {error}", path.display()));
        } else {
            let _ = writeln!(text, "report: {}", path.display());
        }
    }
    if json == Some(Path::new("-")) {
        print_note(&text);
        text = format!("{results:#}\n");
    } else if let Some(path) = json
        && let Err(error) = fs::write(path, format!("{results:#}\n"))
    {
        errors.push(format!("cannot write {}: {error}", path.display()));
    }
    if let Err(error) = write!(io::stdout().lock(), "{text}") {
        errors.push(format!("cannot write to stdout: {error}"));
    }
    if errors.is_empty() { Ok(()) } else { Err(io::Error::other(errors.join("; "))) }
}

fn merge(into: &mut Value, more: Value) {
    if let (Value::Object(into), Value::Object(more)) = (into, more) {
        into.extend(more);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unwritable_report_file_is_an_error_but_other_report_is_still_written() {
        let dir = tempfile::tempdir().unwrap();
        let (good, bad) = (dir.path().join("good"), dir.path().join("missing/bad"));
        for (json, report, written) in [(&good, &bad, "null\n"), (&bad, &good, "page")] {
            let page = Some((report.as_path(), "page".to_owned()));
            let error =
                publish(String::new(), &Value::Null, Some(json.as_path()), page).unwrap_err();
            assert!(error.to_string().contains("missing/bad"), "{error}");
            assert_eq!(fs::read_to_string(&good).unwrap(), written);
        }
    }
}
