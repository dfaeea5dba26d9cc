//! Counts the probes of each combination of R and W, and reports them as text, JSON and HTML.
//!
//! A read's *age* is the measured time from the write's acknowledgement to the start of the read. A failed
//! request is neither fresh nor stale, and has no latency.

use std::{array, collections::BTreeMap, io, time::Duration};

use quorate_wire::{ErrorBody, ErrorCode};
use serde_json::{Value, json};

use super::plot::{self, StalenessCurve};
use crate::{
    fault::FaultEvent,
    html,
    options::QuorumsOptions,
    report,
    stats::{OpKind, OpStats, micros},
    system_stats,
    terminal::table,
    units,
};

/// The lower bound of each age range, in milliseconds. The last range has no upper bound.
const AGES_MS: [u64; AGE_RANGES] = [0, 1, 3, 5, 10, 20, 50, 100, 200, 500];
const AGE_RANGES: usize = 10;

/// The result of one write and its read.
pub(super) struct ProbeOutcome {
    pub(super) r: u8,
    pub(super) w: u8,
    /// The latency of the write.
    pub(super) write: Result<Duration, ErrorBody>,
    /// `None` if the write was not acknowledged.
    pub(super) read: Option<Result<ProbeRead, ErrorBody>>,
}

/// A successful read.
pub(super) struct ProbeRead {
    pub(super) age: Duration,
    pub(super) latency: Duration,
    pub(super) is_stale: bool,
    /// Whether the read began much later than planned.
    pub(super) is_late: bool,
}

/// The results of one combination of R and W.
pub(super) struct QuorumStats {
    stats: OpStats,
    /// The numbers of stale reads and of all reads in each age range.
    by_age: [(u32, u32); AGE_RANGES],
    oldest_stale: Option<Duration>,
    failed_reads: u64,
    failed_writes: u64,
}

/// The results of a whole measurement.
pub(super) struct QuorumResults<'a> {
    options: &'a QuorumsOptions,
    n: u8,
    site: String,
    environment: Value,
    late_reads: u64,
    /// Indexed by R and W.
    pub(super) combinations: BTreeMap<(u8, u8), QuorumStats>,
    pub(super) events: Vec<FaultEvent>,
}

impl<'a> QuorumResults<'a> {
    pub(super) fn new(options: &'a QuorumsOptions, n: u8, site: &str) -> Self {
        let empty = || QuorumStats {
            stats: OpStats::new(),
            by_age: Default::default(),
            oldest_stale: None,
            failed_reads: 0,
            failed_writes: 0,
        };
        let all = (1..=n).flat_map(|r| (1..=n).map(move |w| ((r, w), empty())));
        Self {
            options,
            n,
            site: site.to_owned(),
            environment: system_stats::environment(),
            combinations: all.collect(),
            events: Vec::new(),
            late_reads: 0,
        }
    }

    pub(super) fn record(&mut self, probe: ProbeOutcome) {
        let row = self.combinations.get_mut(&(probe.r, probe.w));
        let row = row.expect("R and W are between 1 and N");
        match probe.write {
            Ok(latency) => row.stats.record_success(OpKind::Put, latency, latency),
            Err(error) => {
                row.stats.record_error(OpKind::Put, &error);
                row.failed_writes += 1;
            }
        }
        match probe.read {
            Some(Ok(read)) => {
                row.stats.record_success(OpKind::Get, read.latency, read.latency);
                let range = AGES_MS.partition_point(|ms| Duration::from_millis(*ms) <= read.age);
                let (stale, reads) = &mut row.by_age[range - 1];
                *reads += 1;
                self.late_reads += u64::from(read.is_late);
                if read.is_stale {
                    *stale += 1;
                    row.stats.stale += 1;
                    row.oldest_stale = row.oldest_stale.max(Some(read.age));
                }
            }
            Some(Err(error)) => {
                row.stats.record_error(OpKind::Get, &error);
                row.failed_reads += 1;
            }
            None => {}
        }
    }

    /// Returns the most serious reason why the measurement has failed, if any.
    pub(super) fn failure(&self) -> Option<&'static str> {
        if !self.strict_quorums_hold() {
            Some("strict quorums with R + W > N returned stale data")
        } else if self.events.iter().any(FaultEvent::has_failed) {
            Some("a fault could not be injected, so these results do not show its effect")
        } else if self.combinations.values().all(|row| row.stats.get.is_empty()) {
            Some("no read succeeded, so staleness was not measured")
        } else {
            None
        }
    }

    /// Returns false if strict quorums with R + W > N have returned a stale read.
    fn strict_quorums_hold(&self) -> bool {
        let mut all = self.combinations.iter();
        self.options.sloppy || all.all(|((r, w), row)| r + w <= self.n || row.stats.stale == 0)
    }

    /// Returns true if over a tenth of the reads started late. The load generator is then overloaded, and its
    /// queueing gives the replicas unmeasured time to converge, which hides stale reads.
    fn is_saturated(&self) -> bool {
        let reads = self.combinations.values().map(|row| row.stats.get.len());
        self.late_reads * 10 > reads.sum::<u64>()
    }

    /// Summarises all combinations in one line.
    pub(super) fn progress(&self) -> String {
        let sum = |count: fn(&OpStats) -> u64| {
            units::count(self.combinations.values().map(|row| count(&row.stats)).sum())
        };
        format!(
            "{} reads, {} stale, {} failed requests",
            sum(|stats| stats.get.len()),
            sum(|stats| stats.stale),
            sum(OpStats::errors)
        )
    }

    /// Prints the tables, and writes the files that the options ask for.
    pub(super) fn publish(&self) -> io::Result<()> {
        let text = self.text();
        let page = self.options.outputs.report.as_deref().map(|path| {
            let text = format!("{text}\n{}", system_stats::command_line());
            (path, html::plot_page("Quorate · quorums", &self.plot(), &text))
        });
        report::publish(text, &self.json(), self.options.outputs.json.as_deref(), page)
    }

    fn json(&self) -> Value {
        let quorums = self.combinations.iter().map(|((r, w), row)| {
            let by_age = row.by_age.iter().enumerate().map(|(range, (stale, reads))| {
                json!({
                    "from_ms": AGES_MS[range], "to_ms": AGES_MS.get(range + 1),
                    "reads": reads, "stale_reads": stale,
                })
            });
            json!({
                "r": r, "w": w, "reads": row.stats.get.len(), "stale_reads": row.stats.stale,
                "writes": row.stats.put.len(), "latency_us": row.stats.latency_json(),
                "failed_reads": row.failed_reads, "failed_writes": row.failed_writes,
                "errors": row.stats.errors, "by_age": by_age.collect::<Value>(),
                "oldest_stale_us": row.oldest_stale.map(micros),
                "tolerated_failures": { "get": self.n - r, "put": self.n - w },
            })
        });
        json!({
            "quorums": quorums.collect::<Value>(), "n": self.n, "site": self.site,
            "sloppy": self.options.sloppy, "rate": self.options.rate,
            "seconds": self.options.duration.as_secs_f64(), "saturated": self.is_saturated(),
            "events": self.events,
            "environment": self.environment, "command": system_stats::command_line(),
        })
    }

    fn text(&self) -> String {
        let (kind, fallbacks) = if self.options.sloppy {
            ("sloppy", " without fallback nodes")
        } else {
            ("strict", "")
        };
        let mut parts = vec![
            format!(
                "N={} in site {} · {kind} quorums · {} writes a second for {}",
                self.n,
                self.site,
                units::count(self.options.rate),
                units::duration(self.options.duration)
            ),
            self.summary_table(),
            format!(
                "tolerates: node failures that reads / writes survive{fallbacks}\n\
                 failed: reads / writes that returned an error\n\
                 oldest: the longest time from a write's acknowledgement to the start of a stale read"
            ),
            "Stale reads / all reads, by milliseconds since the write was acknowledged:".to_owned(),
            self.age_table(),
        ];
        let events = self.events.iter().map(FaultEvent::text);
        parts.extend(events.reduce(|all, next| format!("{all}\n{next}")));
        let mut total = OpStats::new();
        for row in self.combinations.values() {
            total.add(&row.stats);
        }
        if total.errors() > 0 {
            parts.push(format!("errors: {}", total.errors_text()));
        }
        if total.errors.contains_key(ErrorCode::UnknownBucket.as_str()) {
            let warning = "WARNING: a node did not know the scratch bucket, so some failures were not \
                caused by the quorums. Start the measurement while all nodes can reach each other.";
            parts.push(warning.to_owned());
        }
        if self.is_saturated() {
            let warning = "WARNING: the load generator was overloaded, so these results overstate latency \
                and miss stale reads. Lower --rate, or use an idle machine.";
            parts.push(warning.to_owned());
        }
        parts.extend(self.failure().map(|reason| format!("FAILED: {reason}")));
        parts.join("\n\n") + "\n"
    }

    fn summary_table(&self) -> String {
        let time = |micros: Option<u64>| match micros {
            None => "–".to_owned(),
            Some(0) => "<1 µs".to_owned(),
            Some(micros) => units::latency(micros),
        };
        let rows = self.combinations.iter().map(|((r, w), row)| {
            let OpStats { get, put, stale, .. } = &row.stats;
            let [[read_p50, read_p99], [write_p50, write_p99]] = [get, put].map(|all| {
                [0.5, 0.99].map(|at| time((!all.is_empty()).then(|| all.value_at_quantile(at))))
            });
            [
                format!("{r}, {w}"),
                read_p50,
                read_p99,
                write_p50,
                write_p99,
                format!("{} / {}", self.n - r, self.n - w),
                [row.failed_reads, row.failed_writes].map(units::count).join(" / "),
                [*stale, get.len()].map(units::count).join(" of "),
                time(row.oldest_stale.map(micros)),
            ]
        });
        table(
            [
                "R, W",
                "read p50",
                "p99",
                "write p50",
                "p99",
                "tolerates",
                "failed",
                "stale reads",
                "oldest",
            ],
            rows,
        )
    }

    fn age_table(&self) -> String {
        let line = |first: String, rest: [String; AGE_RANGES]| -> [String; AGE_RANGES + 1] {
            array::from_fn(|at| at.checked_sub(1).map_or(&first, |at| &rest[at]).clone())
        };
        let rows = self.combinations.iter().map(|((r, w), row)| {
            let cells = row.by_age.map(|(stale, reads)| format!("{stale}/{reads}"));
            line(format!("{r}, {w}"), cells)
        });
        let header = line("R, W".to_owned(), age_labels());
        table(header.each_ref().map(String::as_str), rows)
    }

    fn plot(&self) -> String {
        let curves = self.combinations.iter().map(|((r, w), row)| {
            let counts = [row.stats.stale, row.stats.get.len()].map(units::count);
            let percent = |(stale, reads): (u32, u32)| {
                (reads > 0).then(|| 100.0 * f64::from(stale) / f64::from(reads))
            };
            StalenessCurve {
                name: format!("R={r}, W={w}: {}", counts.join(" of ")),
                percents: row.by_age.map(percent).to_vec(),
            }
        });
        plot::svg(&age_labels(), &curves.collect::<Vec<_>>())
    }
}

fn age_labels() -> [String; AGE_RANGES] {
    array::from_fn(|range| match AGES_MS.get(range + 1) {
        Some(to) => format!("{}–{to}", AGES_MS[range]),
        None => format!("{}+", AGES_MS[range]),
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::errors::internal_error;

    fn probe(w: u8, age_us: u64, is_stale: bool) -> ProbeOutcome {
        let (age, latency) = (Duration::from_micros(age_us), Duration::from_millis(70));
        let read = Some(Ok(ProbeRead { age, latency, is_stale, is_late: age.as_secs() > 1 }));
        ProbeOutcome { r: 1, w, write: Ok(latency), read }
    }

    #[test]
    fn reads_are_grouped_by_age_and_failures_counted_separately() {
        let options = QuorumsOptions::parse_from(["quorums"]);
        let mut results = QuorumResults::new(&options, 2, "main");
        for age_us in [19_999, 0, 20_000, 9_000_000] {
            results.record(probe(1, age_us, age_us < 20_000));
        }
        let mut failed = probe(1, 0, false);
        failed.read = Some(Err(internal_error("no response")));
        results.record(failed);
        let row = &results.combinations[&(1, 1)];
        assert_eq!([0, 4, 5, 9].map(|range| row.by_age[range]), [(1, 1), (1, 1), (0, 1), (0, 1)]);
        let row = &results.json()["quorums"][0];
        for (field, expected) in [
            ("writes", 5),
            ("reads", 4),
            ("stale_reads", 2),
            ("failed_reads", 1),
            ("oldest_stale_us", 19_999),
        ] {
            assert_eq!(row[field], expected, "{field}");
        }
        assert!(results.text().contains("2 of 4"));
        assert!(results.text().contains("overloaded"));
        assert_eq!(results.plot().matches("<circle").count(), 4);
        assert!(!results.text().contains("scratch bucket"));

        let mut failed = probe(1, 0, false);
        failed.read = Some(Err(ErrorBody::new(ErrorCode::UnknownBucket, "")));
        results.record(failed);
        assert!(results.text().contains("1 internal, 1 unknown_bucket"));
        assert!(results.text().contains("did not know the scratch bucket"));
    }

    #[test]
    fn run_fails_without_reads_or_after_failed_fault_injection() {
        let options = QuorumsOptions::parse_from(["quorums"]);
        let mut results = QuorumResults::new(&options, 3, "main");
        assert!(results.text().contains("FAILED: no read succeeded"));
        results.record(probe(1, 0, false));
        assert_eq!(results.failure(), None);
        results.events.push(FaultEvent {
            at: 0.0,
            took: 0.0,
            name: "kill n9".to_owned(),
            error: Some("no such node".to_owned()),
        });
        assert!(results.failure().unwrap().contains("fault"));
    }

    #[test]
    fn stale_read_fails_run_only_if_strict_quorums_overlap() {
        for (line, w, is_clean) in
            [("quorums", 2, true), ("quorums", 3, false), ("quorums --sloppy", 3, true)]
        {
            let options = QuorumsOptions::parse_from(line.split(' '));
            let mut results = QuorumResults::new(&options, 3, "main");
            results.record(probe(w, 0, true));
            assert_eq!(results.strict_quorums_hold(), is_clean, "{line}, W={w}");
        }
    }
}
