//! Latencies and counts of operations, for one second or for a whole run.
//!
//! Histograms have three significant digits, from a microsecond to a minute, so that their memory
//! does not depend on the number of operations.

use std::{borrow::Cow, collections::BTreeMap, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use hdrhistogram::{
    Histogram,
    serialization::{Deserializer, Serializer as _, V2DeflateSerializer},
};
use quorate_wire::ErrorBody;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::{acked_write_checker::ReadCheck, units};

/// Longest latency in the histograms, in microseconds. Longer latencies are clamped to it.
const LATENCY_US_MAX: u64 = 60_000_000;
/// The resolution of a percentile curve: the number of points from 0 to 50 %, again from 50 to 75 %,
/// and so on.
const QUANTILE_TICKS_PER_HALF: u32 = 4;

/// The kind of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum OpKind {
    Get,
    Put,
    /// A read-modify-write: a get and then a put of the same record. Both also count separately.
    ReadModifyWrite,
}

/// The traces of concurrent writes to the same record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Contention {
    /// Successful reads of one record, including those that precede a put.
    pub(crate) reads: u64,
    pub(crate) reads_with_siblings: u64,
    /// The most values that one read has returned.
    pub(crate) siblings_max: u64,
    /// Writes that were rejected because the record had changed since their client read it.
    pub(crate) conflicts: u64,
}

impl Contention {
    pub(crate) fn record_read(&mut self, values: usize) {
        self.reads += 1;
        self.reads_with_siblings += u64::from(values > 1);
        self.siblings_max = self.siblings_max.max(values as u64);
    }

    pub(crate) fn add(&mut self, other: Self) {
        self.reads += other.reads;
        self.reads_with_siblings += other.reads_with_siblings;
        self.siblings_max = self.siblings_max.max(other.siblings_max);
        self.conflicts += other.conflicts;
    }

    pub(crate) fn has_occurred(self) -> bool {
        self.reads_with_siblings + self.conflicts > 0
    }

    #[expect(clippy::cast_precision_loss, reason = "only for display")]
    pub(crate) fn percent_with_siblings(self) -> f64 {
        100.0 * self.reads_with_siblings as f64 / self.reads.max(1) as f64
    }

    pub(crate) fn text(self) -> String {
        let [reads, conflicts] = [self.reads, self.conflicts].map(units::count);
        let siblings = if self.reads_with_siblings == 0 {
            format!("none in {reads} reads")
        } else {
            let (percent, most) = (self.percent_with_siblings(), self.siblings_max);
            format!("in {percent:.2} % of {reads} reads, at most {most} values in one")
        };
        let conflicts = if self.conflicts == 0 {
            "none".to_owned()
        } else {
            format!("{conflicts} writes were rejected because their record had changed")
        };
        format!("siblings: {siblings}\nconflicts: {conflicts}")
    }
}

/// The numbers of operations that succeeded only after the end of the measurement. Their latencies count,
/// but they are not part of the throughput.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct LateOps {
    pub(crate) get: u64,
    pub(crate) put: u64,
    pub(crate) change: u64,
}

impl LateOps {
    pub(crate) fn add(&mut self, other: Self) {
        self.get += other.get;
        self.put += other.put;
        self.change += other.change;
    }
}

/// Latency histograms in microseconds, and counts of errors and anomalies.
#[derive(Clone, Debug)]
pub(crate) struct OpStats {
    pub(crate) get: Histogram<u64>,
    pub(crate) put: Histogram<u64>,
    pub(crate) read_modify_write: Histogram<u64>,
    /// Latencies of gets and puts from their actual start, not from their scheduled start.
    pub(crate) service_time: Histogram<u64>,
    /// Number of errors by code.
    pub(crate) errors: BTreeMap<Cow<'static, str>, u64>,
    /// The first error of each kind of operation.
    pub(crate) first_errors: BTreeMap<OpKind, ErrorBody>,
    pub(crate) late: LateOps,
    pub(crate) stale: u64,
    pub(crate) duplicated: u64,
    pub(crate) resurrected: u64,
    /// Reads that could not be checked, because another run writes the same record.
    pub(crate) foreign: u64,
    pub(crate) contention: Contention,
}

impl OpStats {
    pub(crate) fn new() -> Self {
        let histogram = || {
            Histogram::new_with_bounds(1, LATENCY_US_MAX, 3).expect("three digits fit these bounds")
        };
        Self {
            get: histogram(),
            put: histogram(),
            read_modify_write: histogram(),
            service_time: histogram(),
            errors: BTreeMap::new(),
            first_errors: BTreeMap::new(),
            late: LateOps::default(),
            stale: 0,
            duplicated: 0,
            resurrected: 0,
            foreign: 0,
            contention: Contention::default(),
        }
    }

    /// Records a successful operation. `latency` counts from its scheduled start, `service` from
    /// its actual start.
    pub(crate) fn record_success(&mut self, kind: OpKind, latency: Duration, service: Duration) {
        let histogram = match kind {
            OpKind::Get => &mut self.get,
            OpKind::Put => &mut self.put,
            OpKind::ReadModifyWrite => &mut self.read_modify_write,
        };
        histogram.saturating_record(micros(latency));
        if kind != OpKind::ReadModifyWrite {
            self.service_time.saturating_record(micros(service));
        }
    }

    pub(crate) fn record_error(&mut self, kind: OpKind, body: &ErrorBody) {
        self.first_errors.entry(kind).or_insert_with(|| body.clone());
        *self.errors.entry(body.code.as_str().into()).or_default() += 1;
    }

    pub(crate) fn record_anomalies(&mut self, check: ReadCheck) {
        self.stale += u64::from(check.stale);
        self.duplicated += u64::from(check.duplicated);
        self.resurrected += u64::from(check.resurrected);
        self.foreign += u64::from(check.foreign);
    }

    pub(crate) fn add(&mut self, other: &Self) {
        for (own, other) in [
            (&mut self.get, &other.get),
            (&mut self.put, &other.put),
            (&mut self.read_modify_write, &other.read_modify_write),
            (&mut self.service_time, &other.service_time),
        ] {
            own.add(other).expect("the same bounds");
        }
        for (code, count) in &other.errors {
            *self.errors.entry(code.clone()).or_default() += count;
        }
        for (kind, body) in &other.first_errors {
            self.first_errors.entry(*kind).or_insert_with(|| body.clone());
        }
        self.late.add(other.late);
        self.contention.add(other.contention);
        self.add_anomalies(other);
    }

    /// Adds operations that have ended after the end of the measurement.
    pub(crate) fn add_late(&mut self, other: &Self) {
        self.add(other);
        let change = other.read_modify_write.len();
        self.late.add(LateOps { get: other.get.len(), put: other.put.len(), change });
    }

    pub(crate) fn add_anomalies(&mut self, other: &Self) {
        self.stale += other.stale;
        self.duplicated += other.duplicated;
        self.resurrected += other.resurrected;
        self.foreign += other.foreign;
    }

    /// Returns a quantile of the latencies of gets and puts together, in microseconds, or NaN without any.
    #[expect(clippy::cast_precision_loss, reason = "latencies far below 2^52")]
    pub(crate) fn latency_at(&self, quantile: f64) -> f64 {
        let mut all = self.get.clone();
        all.add(&self.put).expect("the same bounds");
        if all.is_empty() { f64::NAN } else { all.value_at_quantile(quantile) as f64 }
    }

    /// Returns the number of successful gets and puts.
    pub(crate) fn ops(&self) -> u64 {
        self.get.len() + self.put.len()
    }

    /// Returns the number of gets and puts that succeeded before the end of the measurement.
    pub(crate) fn ops_in_time(&self) -> u64 {
        self.ops().saturating_sub(self.late.get + self.late.put)
    }

    /// Describes each kind of operation that has only failed.
    pub(crate) fn failures(&self) -> Vec<String> {
        let kinds = [(OpKind::Get, "get", &self.get), (OpKind::Put, "put", &self.put)];
        let failures = kinds.into_iter().filter_map(|(kind, name, successes)| {
            let error = self.first_errors.get(&kind).filter(|_| successes.is_empty())?;
            Some(format!("no {name} succeeded. The first error was: {error}"))
        });
        failures.collect()
    }

    pub(crate) fn errors(&self) -> u64 {
        self.errors.values().sum()
    }

    /// Formats the errors by code: `none`, or `3 unavailable, 1 unknown_outcome`.
    pub(crate) fn errors_text(&self) -> String {
        if self.errors.is_empty() {
            return "none".to_owned();
        }
        let errors = self.errors.iter();
        let errors = errors.map(|(code, count)| format!("{} {code}", units::count(*count)));
        errors.collect::<Vec<_>>().join(", ")
    }

    /// Returns the histograms that are not empty, each with the name of its operation.
    pub(crate) fn latencies(&self) -> impl Iterator<Item = (&'static str, &Histogram<u64>)> {
        let all = [("get", &self.get), ("put", &self.put), ("change", &self.read_modify_write)];
        all.into_iter().filter(|(_, histogram)| !histogram.is_empty())
    }

    /// Returns the latency percentiles of each kind of operation.
    pub(crate) fn latency_json(&self) -> Value {
        let all =
            self.latencies().map(|(name, histogram)| (name.to_owned(), percentiles(histogram)));
        Value::Object(all.collect::<Map<_, _>>())
    }

    /// Returns the histograms that are not empty, in the compressed format of `HdrHistogram` and in base64.
    pub(crate) fn histograms_json(&self) -> Value {
        let mut serializer = V2DeflateSerializer::new();
        let all = self.latencies().chain([("service", &self.service_time)]);
        let all = all.map(|(name, histogram)| {
            let mut bytes = Vec::new();
            serializer.serialize(histogram, &mut bytes).expect("counts far below 2^63");
            (name, STANDARD.encode(bytes))
        });
        all.collect()
    }

    /// Adds the result of [`histograms_json`](Self::histograms_json). Returns `None` if it is invalid.
    pub(crate) fn add_histograms(&mut self, json: &Value) -> Option<()> {
        for (name, text) in json.as_object()? {
            let own = match name.as_str() {
                "get" => &mut self.get,
                "put" => &mut self.put,
                "change" => &mut self.read_modify_write,
                "service" => &mut self.service_time,
                _ => return None,
            };
            let bytes = STANDARD.decode(text.as_str()?).ok()?;
            let other: Histogram<u64> = Deserializer::new().deserialize(&mut &bytes[..]).ok()?;
            own.add(other).ok()?;
        }
        Some(())
    }

    /// Returns the latency percentiles of gets and puts, counted from their actual start.
    pub(crate) fn service_json(&self) -> Value {
        percentiles(&self.service_time)
    }

    /// Returns the percentile curve of each kind of operation, as pairs of quantile and microseconds.
    pub(crate) fn curves_json(&self) -> Value {
        let all = self
            .latencies()
            .map(|(name, histogram)| (name.to_owned(), percentile_curve(histogram)));
        Value::Object(all.collect::<Map<_, _>>())
    }
}

fn percentiles(histogram: &Histogram<u64>) -> Value {
    json!({
        "p50": histogram.value_at_quantile(0.5), "p90": histogram.value_at_quantile(0.9),
        "p99": histogram.value_at_quantile(0.99), "p999": histogram.value_at_quantile(0.999),
        "max": histogram.max(), "mean": histogram.mean(), "count": histogram.len(),
    })
}

fn percentile_curve(histogram: &Histogram<u64>) -> Value {
    let points = histogram.iter_quantiles(QUANTILE_TICKS_PER_HALF);
    points.map(|point| json!([point.quantile_iterated_to(), point.value_iterated_to()])).collect()
}

/// Converts a duration to whole microseconds.
pub(crate) fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(LATENCY_US_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn per_second_stats_merge_into_run_totals() {
        let mut total = OpStats::new();
        for second in 1..=10 {
            let mut stats = OpStats::new();
            let latency = Duration::from_millis(second);
            stats.record_success(OpKind::Get, latency, latency / 2);
            stats.record_success(OpKind::ReadModifyWrite, latency * 2, latency);
            stats.record_anomalies(ReadCheck { stale: true, ..ReadCheck::default() });
            total.add(&stats);
        }
        assert_eq!((total.ops(), total.stale), (10, 10));
        let latency = total.latency_json();
        assert_eq!(latency["get"]["max"], 10_007, "three digits");
        assert_eq!(latency["change"]["count"], 10);
        assert!(latency.get("put").is_none());
        assert_eq!(total.service_json()["count"], 10);
        let curves = total.curves_json();
        assert_eq!(curves["get"].as_array().unwrap().last().unwrap()[0], 1.0);
    }
}
