//! `quorate-bench merge`: combines runs that loaded one store at the same time.
//!
//! Percentiles cannot be averaged, so the JSON of a run has the histograms of each second, and these are
//! added up. Runs never start at exactly the same moment. Throughput and latency therefore come only from the
//! seconds in which all of them ran, whereas errors and anomalies count wherever they occurred.

use std::{collections::BTreeMap, path::Path, time::Duration};

use quorate_wire::ErrorBody;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{
    compare_runs::read_results,
    driver::StoreIdentity,
    errors::{internal_error, usage_error},
    fault::FaultEvent,
    options::{LoadSettings, MergeOptions},
    report::{IntervalSample, RunReport},
    stats::{Contention, LateOps, OpStats},
};

/// The fields that must be equal in all runs. The bucket's name, the clients and the rate may differ.
const SAME_FIELDS: [&str; 13] = [
    "target",
    "cluster",
    "bucket_mode",
    "bucket_settings",
    "workload",
    "shared_keys",
    "key_dist",
    "records",
    "value_bytes",
    "r",
    "w",
    "sites",
    "loop",
];

/// Merges the files, and publishes the report. Returns false if one of the runs has failed.
pub(crate) fn run(options: &MergeOptions) -> Result<bool, ErrorBody> {
    options.outputs.check()?;
    let outputs = [&options.outputs.json, &options.outputs.report];
    let mut runs = Vec::new();
    for path in &options.files {
        let file = path.canonicalize().ok();
        if file.is_some()
            && outputs.into_iter().flatten().any(|out| out.canonicalize().ok() == file)
        {
            return Err(usage_error(format!(
                "{} would be overwritten; choose another output",
                path.display()
            )));
        }
        runs.push((path.as_path(), read_results(path)?));
    }
    let report = merge(&runs).map_err(|why| usage_error(format!("nothing was merged: {why}")))?;
    report.publish(&options.outputs).map_err(internal_error)?;
    Ok(report.is_success())
}

/// The parts of a run's JSON that are merged.
#[derive(Debug, Deserialize)]
struct Run {
    #[serde(flatten)]
    load: LoadSettings,
    #[serde(flatten)]
    store: StoreIdentity,
    #[serde(rename = "run_id")]
    id: u32,
    target: String,
    measured_from_unix: f64,
    seconds: f64,
    ops: u64,
    series: Vec<Interval>,
    events: Vec<FaultEvent>,
    errors: BTreeMap<String, u64>,
    not_started: u64,
    /// True if the run was asked to verify.
    verify: bool,
    verification_error: Option<String>,
    failures: Vec<String>,
    lost: u64,
    stale: u64,
    duplicated: u64,
    resurrected: u64,
    foreign_reads: u64,
    generator_threads: usize,
    generator_busy: f64,
    generator_cpu_us_per_op: f64,
}

#[derive(Debug, Deserialize)]
struct Interval {
    at: f64,
    seconds: f64,
    behind: u64,
    errors: u64,
    stale: u64,
    histograms: Value,
    finished_late: LateOps,
    #[serde(flatten)]
    contention: Contention,
}

fn merge(files: &[(&Path, Value)]) -> Result<RunReport, String> {
    let runs = parse_comparable(files)?;
    let start = |run: &Run| run.measured_from_unix;
    let from = runs.iter().map(start).fold(f64::MIN, f64::max);
    let until = runs.iter().map(|run| start(run) + run.seconds).fold(f64::MAX, f64::min);
    let common = runs.iter().map(|run| {
        let middle = |interval: &Interval| start(run) + interval.at - interval.seconds / 2.0;
        let all = run.series.iter();
        all.filter(|interval| interval.at > 0.0 && (from..until).contains(&middle(interval)))
            .collect()
    });
    let common: Vec<Vec<&Interval>> = common.collect();
    let count = common.iter().map(Vec::len).min().unwrap_or(0);
    if count == 0 {
        return Err(format!(
            "the runs did not overlap for a second: one began {:.1} s {} another ended. Start them \
             together, and check that the machines' clocks agree",
            (from - until).abs(),
            if from >= until { "after" } else { "before" },
        ));
    }
    // A generator that was stalled has one long interval in place of several.
    if let Some(at) = common.iter().position(|own| own.iter().any(|one| one.seconds > 1.75)) {
        return Err(format!(
            "the generator of {} was stalled for a second or more, so its intervals do not match \
             those of the others. Repeat the runs on machines with less load",
            files[at].0.display()
        ));
    }
    let load = LoadSettings {
        clients: runs.iter().map(|run| run.load.clients).sum(),
        rate: runs.iter().map(|run| run.load.rate).sum(),
        ..runs[0].load.clone()
    };
    let mut report = RunReport::new(load, &runs[0].target);
    report.store = runs[0].store.clone();
    report.measured_from_unix = from;
    report.started_unix = files.iter().filter_map(|(_, run)| run["started_unix"].as_u64()).min();
    for index in 0..count {
        let intervals: Vec<_> = common.iter().map(|intervals| intervals[index]).collect();
        report.push(add_up(&intervals, report.seconds).ok_or("a histogram is corrupt")?);
    }
    add_totals(&mut report, &runs);
    let summaries = files.iter().map(|(path, run)| {
        json!({
            "file": path.display().to_string(), "host": run["environment"]["host"],
            "clients": run["clients"], "seconds": run["seconds"],
            "ops_per_second": run["ops_per_second"], "generator_busy": run["generator_busy"],
        })
    });
    report.merged_runs = summaries.collect();
    Ok(report)
}

/// Parses the runs, unless they differ in their load, or one is given twice.
fn parse_comparable(files: &[(&Path, Value)]) -> Result<Vec<Run>, String> {
    let mut runs: Vec<Run> = Vec::new();
    for (path, results) in files {
        let name = path.display();
        if results["runs"][0].is_object() || results["search"].is_object() {
            return Err(format!(
                "{name} is the result of `merge` or --max-p99; merge only single runs"
            ));
        }
        let run = Run::deserialize(results).map_err(|error| {
            format!("{name} is not from this version of `quorate-bench run`: {error}")
        })?;
        let (first_name, first) = (files[0].0.display(), &files[0].1);
        if let Some(field) = SAME_FIELDS.into_iter().find(|field| first[field] != results[field]) {
            return Err(format!(
                "{field} is {} in {first_name}, but {} in {name}. Merge only runs of the same \
                 workload on the same store",
                first[field], results[field]
            ));
        }
        if runs.iter().any(|other| other.id == run.id) {
            return Err(format!("the run in {name} is given twice"));
        }
        runs.push(run);
    }
    Ok(runs)
}

/// Adds up simultaneous intervals, which begin `start` seconds into the merged run.
#[expect(clippy::cast_precision_loss, reason = "a small count")]
fn add_up(intervals: &[&Interval], start: f64) -> Option<IntervalSample> {
    let seconds = intervals.iter().map(|own| own.seconds).sum::<f64>() / intervals.len() as f64;
    let mut stats = OpStats::new();
    for interval in intervals {
        stats.add_histograms(&interval.histograms)?;
        stats.contention.add(interval.contention);
        stats.late.add(interval.finished_late);
        stats.stale += interval.stale;
        // An interval has only the number of errors. `add_totals` supplies their codes.
        *stats.errors.entry("".into()).or_default() += interval.errors;
    }
    Some(IntervalSample {
        at: start + seconds,
        seconds,
        stats,
        backlog: intervals.iter().map(|interval| interval.behind).sum(),
        usage: Vec::new(),
        disk_writes: None,
        load_average: None,
    })
}

/// Sets the results that cover the whole of each run.
#[expect(clippy::cast_precision_loss, reason = "counts far below 2^52")]
fn add_totals(report: &mut RunReport, runs: &[Run]) {
    let sum = |count: fn(&Run) -> u64| runs.iter().map(count).sum::<u64>();
    report.total.errors.clear();
    for run in runs {
        for (code, count) in &run.errors {
            *report.total.errors.entry(code.clone().into()).or_default() += count;
        }
        let delay = report.measured_from_unix - run.measured_from_unix;
        let events = run.events.iter().cloned();
        report.events.extend(events.map(|event| FaultEvent { at: event.at - delay, ..event }));
        report.failures.extend_from_slice(&run.failures);
        report.generator_threads += run.generator_threads;
        report.generator_busy = report.generator_busy.max(run.generator_busy);
    }
    report.events.sort_by(|a, b| a.at.total_cmp(&b.at));
    report.total.stale = sum(|run| run.stale);
    report.total.duplicated = sum(|run| run.duplicated);
    report.total.resurrected = sum(|run| run.resurrected);
    report.total.foreign = sum(|run| run.foreign_reads);
    report.not_started = sum(|run| run.not_started);
    report.verification_error = runs.iter().find_map(|run| run.verification_error.clone());
    let lost = sum(|run| run.lost);
    let has_failed = lost > 0 || runs.iter().any(|run| run.verify && run.foreign_reads > 0);
    report.lost_writes = (has_failed || runs.iter().all(|run| run.verify)).then_some(lost);
    let cpu_us: f64 = runs.iter().map(|run| run.generator_cpu_us_per_op * run.ops as f64).sum();
    let merged_share = report.total.ops_in_time() as f64 / sum(|run| run.ops).max(1) as f64;
    report.generator_cpu =
        Duration::try_from_secs_f64(merged_share * cpu_us / 1e6).unwrap_or_default();
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{options::parse_run, stats::OpKind};

    /// Returns the results of a run of four seconds, each with `ops` gets that took `micros`.
    fn results(line: &str, start: f64, ops: u32, micros: u64) -> Value {
        let mut report = RunReport::new(parse_run(line).unwrap().load(), "quorate");
        report.run_id = Some(ops);
        report.measured_from_unix = 1e9 + start;
        for second in 1..=4 {
            let mut sample = add_up(&[], 0.0).unwrap();
            (sample.at, sample.seconds) = (second.into(), 1.0);
            let latency = Duration::from_micros(micros);
            (0..ops).for_each(|_| sample.stats.record_success(OpKind::Get, latency, latency));
            report.push(sample);
        }
        report.json()
    }

    fn merge_two(a: Value, b: Value) -> Result<RunReport, String> {
        merge(&[(Path::new("a.json"), a), (Path::new("b.json"), b)])
    }

    #[test]
    fn percentiles_come_from_the_merged_histograms() {
        let fast = results("--workload c --rate 995", 0.0, 995, 100);
        let slow = results("--workload c --rate 5 --bucket other", 0.3, 5, 2_000);
        let merged = merge_two(fast, slow).unwrap().json();
        let latency = &merged["latency_us"]["get"];
        assert_eq!([&latency["count"], &latency["p99"], &latency["p999"]], [4_000, 100, 2_000]);
        assert_eq!([&merged["rate"], &merged["clients"]], [1_000, 128]);
        assert_eq!(merged["ops_per_second"], 1_000.0);
        assert_eq!(merged["series"][3]["latency_us"]["get"]["p999"], 2_000);
    }

    #[test]
    fn only_common_seconds_count_but_every_anomaly_does() {
        let mut early = results("--workload c", 0.0, 10, 100);
        early["lost"] = 1.into();
        early["errors"] = json!({ "unavailable": 2 });
        let merged = merge_two(early, results("--workload c", 2.2, 20, 100)).unwrap();
        assert!(!merged.is_success());
        let merged = merged.json();
        assert_eq!([&merged["seconds"], &merged["ops_per_second"]], [2.0, 30.0]);
        assert_eq!(merged["errors"], json!({ "unavailable": 2 }));
    }

    #[test]
    fn incomplete_verification_fails_the_merged_run() {
        let mut disturbed = results("--workload a", 0.0, 1, 1);
        (disturbed["verify"], disturbed["foreign_reads"]) = (true.into(), 1.into());
        assert!(!merge_two(disturbed, results("--workload a", 0.0, 2, 1)).unwrap().is_success());
    }

    #[test]
    fn failed_run_fails_the_merged_run() {
        for (field, value) in [("verification_error", json!("why")), ("failures", json!(["why"]))] {
            let mut failed = results("--workload a", 0.0, 1, 1);
            failed[field] = value;
            let merged = merge_two(results("--workload a", 0.0, 2, 1), failed).unwrap();
            assert!(!merged.is_success() && merged.json()["warnings"].to_string().contains("why"));
        }
    }

    #[test]
    fn late_operations_count_only_towards_latency() {
        let mut late = results("--workload c", 0.0, 10, 1);
        late["series"][3]["finished_late"]["get"] = 8.into();
        let merged = merge_two(late, results("--workload c", 0.0, 20, 1)).unwrap();
        assert_eq!((merged.total.get.len(), &merged.json()["ops_per_second"]), (120, &json!(28.0)));
    }

    #[test]
    fn runs_on_buckets_with_different_quorums_are_not_merged() {
        let [one, three] = [1, 3].map(|n| {
            let bucket = quorate_client::admin::BucketInfo { n, ..<_>::default() };
            let mut run = results("--workload a", 0.0, n.into(), 1);
            run["bucket_settings"] =
                json!(StoreIdentity::new(None, &json!(bucket)).bucket_settings);
            run
        });
        assert!(merge_two(one, three).unwrap_err().contains("bucket_settings"));
    }

    #[test]
    fn stalled_run_is_not_merged() {
        let mut stalled = results("--workload a", 0.0, 1, 1);
        stalled["series"][2]["seconds"] = 2.0.into();
        let error = merge_two(stalled, results("--workload a", 0.0, 2, 1)).unwrap_err();
        assert!(error.contains("a.json was stalled"), "{error}");
    }

    #[test]
    fn different_or_consecutive_runs_are_not_merged() {
        for (line, start, ops, problem) in [
            ("--workload b", 0.0, 2, "workload is \"a\" in a.json, but \"b\" in b.json"),
            ("--workload a --shared-keys", 0.0, 2, "shared_keys"),
            ("--workload a --value-bytes 16..99", 0.0, 2, "value_bytes"),
            ("--workload a --rate 5", 0.0, 2, "loop"),
            ("--workload a", 6.0, 2, "began 2.0 s after another ended"),
            ("--workload a", 3.8, 2, "did not overlap"),
            ("--workload a", 0.0, 1, "twice"),
        ] {
            let merged =
                merge_two(results("--workload a", 0.0, 1, 1), results(line, start, ops, 1));
            let error = merged.unwrap_err();
            assert!(error.contains(problem), "{error}");
        }
    }
}
