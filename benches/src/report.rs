//! Reports a benchmark run as text and as JSON. The HTML page is generated from the JSON.

use std::{
    fmt::Write as _,
    fs,
    io::{self, Write as _},
    path::Path,
    slice,
    time::Duration,
};

use quorate_wire::{ErrorBody, Mode};
use serde_json::{Value, json};

use crate::{
    compare_runs,
    driver::StoreIdentity,
    fault::FaultEvent,
    html,
    message_and_sync_counts::TrafficCounters,
    options::{LoadSettings, OpMix, Outputs},
    rate_search::RateSearch,
    stats::{OpStats, micros},
    system_stats::{DiskWrites, ProcessUsage, command_line},
    terminal::{print_note, table},
    units,
};

/// The load generator counts as the bottleneck if one of its threads is busy for more than this share of the
/// time. Responses then queue up in the load generator, which adds to the measured latency.
const GENERATOR_BUSY_MAX: f64 = 0.85;

/// The results of one second of a run. The last interval of a phase may be shorter or longer.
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
    /// The writes to the block device that holds the servers' data, if that is on this machine.
    pub(crate) disk_writes: Option<DiskWrites>,
    /// The machine's load average.
    pub(crate) load_average: Option<f64>,
}

impl IntervalSample {
    #[expect(clippy::cast_precision_loss, reason = "only for display")]
    pub(crate) fn rate(&self) -> f64 {
        self.stats.ops_in_time() as f64 / self.seconds.max(0.001)
    }

    fn json(&self) -> Value {
        let nodes = self.usage.iter().map(|usage| {
            json!({
                "cpu_cores": usage.cpu.as_secs_f64() / self.seconds.max(0.001),
                "resident_bytes": usage.resident_bytes, "written_bytes": usage.written_bytes,
            })
        });
        let mut results = json!({
            "at": self.at, "seconds": self.seconds, "ops_per_second": self.rate(),
            "latency_us": self.stats.latency_json(), "errors": self.stats.errors(),
            "stale": self.stats.stale, "behind": self.backlog, "load": self.load_average,
            "nodes": nodes.collect::<Value>(),
            "device_written_bytes": self.disk_writes.map(|writes| writes.device_bytes),
            "histograms": self.stats.histograms_json(), "finished_late": self.stats.late,
        });
        merge(&mut results, json!(self.stats.contention));
        results
    }
}

/// All results of a run.
#[derive(Debug)]
pub(crate) struct RunReport {
    pub(crate) load: LoadSettings,
    pub(crate) target: String,
    pub(crate) store: StoreIdentity,
    pub(crate) run_id: Option<u32>,
    pub(crate) started_unix: Option<u64>,
    pub(crate) warm_up: Duration,
    /// The end of the warm-up, in seconds since the Unix epoch.
    pub(crate) measured_from_unix: f64,
    /// The latencies and counts of the whole measurement, without the warm-up.
    pub(crate) total: OpStats,
    series: Vec<Value>,
    pub(crate) seconds: f64,
    /// Median time of an `fdatasync` on the servers' disk, if that is on this machine.
    pub(crate) fdatasync_p50: Option<Duration>,
    pub(crate) environment: Value,
    /// Names of the store's processes, if they run on this machine.
    pub(crate) nodes: Vec<String>,
    process_usage: Vec<ProcessUsage>,
    disk_writes: Option<DiskWrites>,
    pub(crate) generator_cpu: Duration,
    pub(crate) generator_threads: usize,
    /// The share of the time in which the load generator's busiest thread had work.
    pub(crate) generator_busy: f64,
    /// Messages between nodes, and disk syncs, during the measurement; `None` if unknown.
    pub(crate) traffic: Option<TrafficCounters>,
    pub(crate) not_started: u64,
    pub(crate) events: Vec<FaultEvent>,
    /// Number of records that lost an acknowledged write, if verified.
    pub(crate) lost_writes: Option<u64>,
    /// Why the verification could not be completed.
    pub(crate) verification_error: Option<String>,
    /// Describes each kind of operation that has only failed, and each other store whose run has failed.
    pub(crate) failures: Vec<String>,
    /// Reports of other stores under the same load.
    other_stores: Vec<Self>,
    /// The search that has found this run's rate.
    pub(crate) search: Option<RateSearch>,
    /// A summary of each run that was merged into this report.
    pub(crate) merged_runs: Vec<Value>,
}

impl RunReport {
    pub(crate) fn new(load: LoadSettings, target: &str) -> Self {
        Self {
            load,
            target: target.to_owned(),
            store: StoreIdentity::default(),
            run_id: None,
            started_unix: None,
            warm_up: Duration::ZERO,
            measured_from_unix: 0.0,
            total: OpStats::new(),
            series: Vec::new(),
            seconds: 0.0,
            fdatasync_p50: None,
            environment: Value::Null,
            nodes: Vec::new(),
            process_usage: Vec::new(),
            disk_writes: None,
            generator_cpu: Duration::ZERO,
            generator_threads: 0,
            generator_busy: 0.0,
            traffic: None,
            not_started: 0,
            events: Vec::new(),
            lost_writes: None,
            verification_error: None,
            failures: Vec::new(),
            other_stores: Vec::new(),
            search: None,
            merged_runs: Vec::new(),
        }
    }

    /// Adds the results of one second. Seconds of the warm-up appear in the chart, but only their
    /// anomalies count in the totals.
    pub(crate) fn push(&mut self, sample: IntervalSample) {
        if sample.at > 0.0 {
            self.total.add(&sample.stats);
            self.seconds += sample.seconds;
            if let Some(more) = sample.disk_writes {
                let writes = self.disk_writes.get_or_insert_default();
                writes.device_bytes += more.device_bytes;
                writes.cache_bytes += more.cache_bytes;
            }
            self.process_usage.resize(sample.usage.len(), ProcessUsage::default());
            for (used, more) in self.process_usage.iter_mut().zip(&sample.usage) {
                used.cpu += more.cpu;
                used.written_bytes += more.written_bytes;
                used.resident_bytes = more.resident_bytes;
            }
        } else {
            self.total.add_anomalies(&sample.stats);
        }
        self.series.push(sample.json());
    }

    /// Adds the run against another store. If that has failed, this report lists the failure as its own, so
    /// that every output shows it, and so does `merge`.
    pub(crate) fn add_other_store(&mut self, name: &str, results: Result<Self, ErrorBody>) {
        match results {
            Ok(other) => {
                if !other.is_success() {
                    let reasons: Vec<_> =
                        other.verdict().into_iter().chain(other.warnings()).collect();
                    self.failures
                        .push(format!("the run against {name} failed: {}", reasons.join("; ")));
                }
                self.other_stores.push(other);
            }
            Err(error) => self.failures.push(format!("{name} was not measured: {error}")),
        }
    }

    /// Returns true if the run has done all that was asked for, and has found no anomaly in any store.
    pub(crate) fn is_success(&self) -> bool {
        self.has_no_anomalies()
            && self.failures.is_empty()
            && self.verification_error.is_none()
            && self.is_verified() == self.lost_writes.is_some()
            && !self.events.iter().any(FaultEvent::has_failed)
            && self.search.as_ref().is_none_or(|search| search.highest_rate.is_some())
    }

    fn is_verified(&self) -> bool {
        self.lost_writes.is_some() && self.total.foreign == 0 && self.verification_error.is_none()
    }

    pub(crate) fn is_generator_limited(&self) -> bool {
        self.generator_busy > GENERATOR_BUSY_MAX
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
        time.as_secs_f64() * 1e6 / self.total.ops_in_time().max(1) as f64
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
        self.total.ops_in_time() as f64 / self.seconds
    }

    /// Returns the throughput in the unit of `--rate`, where a read-modify-write is one operation.
    #[expect(clippy::cast_precision_loss, reason = "counts far below 2^52")]
    pub(crate) fn scheduled_rate(&self) -> f64 {
        let changes = self.total.read_modify_write.len() - self.total.late.change;
        self.total.ops_in_time().saturating_sub(changes) as f64 / self.seconds
    }

    /// Returns true if the store did not keep up with `--rate`: the final backlog exceeds both
    /// 10 ms of load and one operation per client.
    pub(crate) fn is_saturated(&self) -> bool {
        let tolerated = self.load.rate.unwrap_or(0) / 100;
        self.not_started > tolerated.max(self.load.clients as u64)
    }

    pub(crate) fn cpu_us_per_op(&self) -> Option<f64> {
        let all = self.process_usage.iter().map(|usage| usage.cpu).sum();
        (!self.process_usage.is_empty()).then(|| self.micros_per_op(all))
    }

    /// Returns the bytes that were written to the servers' block device, per byte of value that clients put.
    #[expect(clippy::cast_precision_loss, reason = "only for display")]
    pub(crate) fn write_amplification(&self) -> Option<f64> {
        let sizes = self.load.value_bytes;
        let put = self.total.put.len() * sizes.min.midpoint(sizes.max) as u64;
        let written = self.disk_writes.filter(|_| !self.had_other_disk_writers())?.device_bytes;
        (put > 0 && written > 0 && self.load.workload != OpMix::Counter)
            .then(|| written as f64 / put as f64)
    }

    /// Returns true if other programs may account for more than a tenth of the writes to the device.
    fn had_other_disk_writers(&self) -> bool {
        let by_servers = self.process_usage.iter().map(|used| used.written_bytes).sum();
        self.disk_writes
            .is_some_and(|all| all.cache_bytes.saturating_sub(by_servers) > all.device_bytes / 10)
    }

    /// Returns the resident memory of the largest server at the end of the run.
    pub(crate) fn resident_bytes_max(&self) -> Option<u64> {
        self.process_usage.iter().filter_map(|used| used.resident_bytes).max()
    }

    /// Prints the report as text, and writes the JSON and HTML files that the options ask for.
    pub(crate) fn publish(&self, outputs: &Outputs) -> io::Result<()> {
        let results = self.json();
        let mut text = self.text();
        for (other, report) in
            results["also"].as_array().into_iter().flatten().zip(&self.other_stores)
        {
            let _ = write!(text, "\n{}", report.text());
            text += &compare_runs::compare(slice::from_ref(other), slice::from_ref(&results))
                .text(&report.target, &self.target);
        }
        let page = outputs.report.as_deref().map(|path| (path, html::report_page(&results)));
        publish(text, &results, outputs.json.as_deref(), page)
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
            "events": self.events, "device_written_bytes": self.disk_writes.map(|writes| writes.device_bytes),
            "search": self.search, "runs": self.merged_runs, "warnings": self.warnings(),
            "run_id": self.run_id, "measured_from_unix": self.measured_from_unix,
            "environment": self.environment, "started_unix": self.started_unix,
            "command": command_line(), "series": self.series,
        });
        let others: Vec<_> = self.other_stores.iter().map(Self::json).collect();
        for more in [details, json!(self.load), json!(self.store), json!(self.total.contention)] {
            merge(&mut results, more);
        }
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
        json!({
            "target": self.target, "ops": self.total.ops(), "errors": self.total.errors,
            "seconds": self.seconds, "ops_per_second": self.rate(),
            "latency_us": self.total.latency_json(),
            "lost": self.lost_writes.unwrap_or(0), "stale": self.total.stale,
            "duplicated": self.total.duplicated, "resurrected": self.total.resurrected,
            "verify": self.lost_writes.is_some(),
            "verified": self.is_verified(), "foreign_reads": self.total.foreign,
            "verification_error": self.verification_error, "failures": self.failures,
            "loop": if self.load.rate.is_some() { "open" } else { "closed" },
            "not_started": self.not_started, "saturated": self.is_saturated(),
            "warm_up_seconds": self.warm_up.as_secs_f64(),
            "fdatasync_us_p50": self.fdatasync_p50.map(micros),
            "generator_threads": self.generator_threads, "generator_busy": self.generator_busy,
            "generator_limited": self.is_generator_limited(),
            "cpu_us_per_op": self.cpu_us_per_op(),
            "messages_per_op": self.traffic_per_op().map(|[messages, _]| messages),
            "syncs_per_op": self.traffic_per_op().map(|[_, syncs]| syncs),
            "generator_cpu_us_per_op": self.micros_per_op(self.generator_cpu),
            "resident_bytes": self.process_usage.iter().map(|used| used.resident_bytes).collect::<Value>(),
        })
    }

    /// Returns the reasons why the figures may not mean what they seem to.
    fn warnings(&self) -> Vec<String> {
        let mut warnings = self.search.as_ref().map_or_default(RateSearch::warnings);
        warnings.extend_from_slice(&self.failures);
        warnings.extend(self.verification_error.iter().map(|error| {
            format!("the results are unverified, because a read failed after the load: {error}")
        }));
        if self.is_generator_limited() {
            let advice = if self.nodes.is_empty() {
                "Give it more cores, or run it on several machines and use `quorate-bench merge`"
            } else {
                "It shares the cores with the servers, so run it on another machine"
            };
            warnings.push(format!(
                "the load generator was a bottleneck, so the store may be faster than this. {advice}"
            ));
        } else if self.is_saturated() {
            let text = if self.total.errors() > 0 {
                "operations failed, and the load fell behind its schedule. The latencies omit both the \
                 failed operations and those that never started. Unless a fault explains this, lower --rate"
            } else {
                "the load fell behind its schedule, so the latencies include waiting time. Lower --rate, \
                 or raise --clients if the store has capacity left"
            };
            warnings.push(text.to_owned());
        }
        if self.total.foreign > 0 && (self.lost_writes.is_some() || !self.load.shared_keys) {
            let text = "another run wrote to the same records, so these could not be checked. Give \
                each simultaneous run its own --bucket";
            warnings.push(text.to_owned());
        }
        let last_write_wins = self.target == "redis" || self.store.bucket_mode == Some(Mode::Lww);
        if self.load.shared_keys && last_write_wins {
            let text = "the last write wins in this store, so it loses concurrent updates of shared \
                keys by design";
            warnings.push(text.to_owned());
        }
        warnings
    }

    fn text(&self) -> String {
        let (load, total) = (&self.load, &self.total);
        let latencies = total.latencies().map(|(name, histogram)| {
            let [p50, p99, p999, max] =
                [0.5, 0.99, 0.999, 1.0].map(|at| units::latency(histogram.value_at_quantile(at)));
            [name.to_owned(), p50, p99, p999, max, units::count(histogram.len())]
        });
        let mut lines = vec![
            format!(
                "{} · {} · {:?} · {:.1} s",
                self.target,
                load.describe(),
                load.key_dist,
                self.seconds
            ),
            units::rate(self.rate()),
            table(["op", "p50", "p99", "p99.9", "max", "count"], latencies),
        ];
        if load.rate.is_some() {
            lines.push("latency is measured from the scheduled start".to_owned());
        }
        if self.not_started > 0 {
            lines.push(format!(
                "{} scheduled operations never started{}",
                units::count(self.not_started),
                if self.is_saturated() { ": SATURATED" } else { "" }
            ));
        }
        if load.shared_keys {
            lines.push("each put includes a read of its record".to_owned());
        } else if matches!(load.workload, OpMix::A | OpMix::B | OpMix::Put) {
            lines.push(
                "each record has one writer, so a put needs no read; see --shared-keys".to_owned(),
            );
        } else if load.workload == OpMix::F {
            lines.push(
                "in the throughput, a read-modify-write counts as a get and a put".to_owned(),
            );
        }
        if load.shared_keys || total.contention.has_occurred() {
            lines.push(total.contention.text());
        }
        lines.extend(self.resource_lines());
        lines.extend(self.merged_runs_text());
        lines.extend(self.events.iter().map(FaultEvent::text));
        lines.push(format!("errors: {}", total.errors_text()));
        lines.extend(self.verdict());
        lines.extend(self.search.as_ref().map(|search| format!("\n{}", search.text())));
        lines.extend(self.warnings().iter().map(|warning| format!("warning: {warning}")));
        lines.join("\n") + "\n"
    }

    /// Lists the anomalies, if the run was asked to verify or has found one.
    fn verdict(&self) -> Option<String> {
        let total = &self.total;
        let [lost, stale, duplicated, resurrected] =
            [self.lost_writes.unwrap_or(0), total.stale, total.duplicated, total.resurrected]
                .map(units::count);
        (self.lost_writes.is_some() || !self.has_no_anomalies()).then(|| {
            format!(
                "{}: {lost} lost, {stale} stale, {duplicated} duplicated, {resurrected} resurrected",
                if self.is_verified() { "verified" } else { "only partly checked" }
            )
        })
    }

    /// Describes what the load has cost the servers and the load generator.
    fn resource_lines(&self) -> Vec<String> {
        let mut lines = vec![format!(
            "load generator: {} of CPU per op, {} thread{}, {:.0} % busy",
            units::time(self.micros_per_op(self.generator_cpu)),
            self.generator_threads,
            if self.generator_threads == 1 { "" } else { "s" },
            100.0 * self.generator_busy,
        )];
        if let Some(cpu) = self.cpu_us_per_op() {
            lines.push(format!("CPU: {} per op in all nodes together", units::time(cpu)));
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
        if let Some(time) = self.fdatasync_p50 {
            let time = units::latency(micros(time));
            lines.push(format!(
                "fdatasync latency on this machine: {time} (p50, measured before the run)"
            ));
        }
        if let Some(factor) = self.write_amplification() {
            lines.push(format!("write amplification: {factor:.1} in all nodes together"));
        } else if self.had_other_disk_writers() && !self.total.put.is_empty() {
            lines.push(
                "write amplification: unknown, because other programs wrote to disk too".to_owned(),
            );
        }
        lines
    }

    fn merged_runs_text(&self) -> Option<String> {
        let rows = self.merged_runs.iter().map(|run| {
            let text = |field: &str| run[field].as_str().unwrap_or_default().to_owned();
            let number = |field: &str| run[field].as_f64().unwrap_or(f64::NAN);
            [
                text("file"),
                text("host"),
                units::rounded(number("ops_per_second")),
                format!("{:.1} s", number("seconds")),
                format!("{:.0} %", 100.0 * number("generator_busy")),
            ]
        });
        (!self.merged_runs.is_empty()).then(|| {
            let runs = table(["file", "host", "op/s", "duration", "busy"], rows);
            format!("merged from the {:.1} s in which all of these ran:\n{runs}", self.seconds)
        })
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
    use crate::{options::parse_run, stats::OpKind};

    #[test]
    fn write_amplification_comes_from_the_device_unless_others_write_too() {
        let amplification = |written_bytes, cache_bytes| {
            let mut stats = OpStats::new();
            stats.record_success(OpKind::Put, Duration::ZERO, Duration::ZERO);
            let mut report = RunReport::new(parse_run("--workload put").unwrap().load(), "quorate");
            report.push(IntervalSample {
                at: 1.0,
                seconds: 1.0,
                stats,
                backlog: 0,
                load_average: None,
                usage: vec![ProcessUsage { written_bytes, ..ProcessUsage::default() }],
                disk_writes: Some(DiskWrites { device_bytes: 1_000, cache_bytes }),
            });
            report.write_amplification()
        };
        assert_eq!(amplification(16_000, 16_000), Some(10.0));
        assert_eq!(amplification(500, 550), Some(10.0));
        assert_eq!(amplification(500, 700), None);
    }

    #[test]
    fn backlog_during_an_outage_is_not_blamed_on_too_few_clients() {
        let mut report =
            RunReport::new(parse_run("--workload a --rate 100").unwrap().load(), "quorate");
        report.not_started = 100;
        assert!(report.warnings()[0].contains("--clients"));
        report.total.errors.insert("unavailable".into(), 64);
        assert!(report.warnings()[0].starts_with("operations failed"));
    }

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
