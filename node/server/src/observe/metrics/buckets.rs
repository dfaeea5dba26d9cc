//! Metrics by bucket.
//!
//! Clients can send arbitrary bucket names. To bound the cardinality, only the first [`LABELS_MAX`] existing
//! buckets that are used get their own label. The sums over all buckets are counted separately, so that they
//! do not fall when a bucket is dropped.

use std::{sync::Arc, time::Duration};

use prometheus_client::{
    metrics::{
        counter::Counter,
        family::Family,
        histogram::{Histogram, exponential_buckets},
    },
    registry::{Registry, Unit},
};
use quorate_runtime::cluster::authorization::{AccessRight, Resource};
use quorate_wire::{Request, Response};
use rustc_hash::FxHashMap;

use super::{op_label::Op, text_format::ALL_BUCKETS};

/// The maximum number of buckets with a label of their own. Each has 17 series.
const LABELS_MAX: usize = 100;
/// The label shared by all other buckets. It is not a valid bucket name.
const OVERFLOW_LABEL: &str = "(other)";
const REQUEST_KINDS: [&str; 2] = ["read", "write"];
const OUTCOMES: [&str; 3] = ["ok", "refused", "failed"];

type Labels<const N: usize> = [(&'static str, String); N];

fn request_labels(bucket: &str, kind: &str, outcome: &str) -> Labels<3> {
    [("bucket", bucket), ("kind", kind), ("outcome", outcome)]
        .map(|(name, value)| (name, value.to_owned()))
}

/// The registered series of all buckets. A clone shares them.
#[derive(Clone, Debug)]
pub(crate) struct BucketMetricFamilies {
    requests: Family<Labels<3>, Counter>,
    durations: Family<Labels<1>, Histogram>,
}

impl BucketMetricFamilies {
    pub(super) fn new(registry: &mut Registry) -> Self {
        // From 250 us to 4 s, by factors of four.
        let histogram = || Histogram::new(exponential_buckets(0.000_25, 4.0, 8));
        let families = Self {
            requests: Family::default(),
            durations: Family::new_with_constructor(histogram),
        };
        let help = "Completed client requests, by bucket";
        registry.register("bucket_requests", help, families.requests.clone());
        registry.register_with_unit(
            "bucket_request_duration",
            "Request latency, by bucket",
            Unit::Seconds,
            families.durations.clone(),
        );
        families
    }

    fn create_series(&self, bucket: &str, sum: Option<&Arc<BucketSeries>>) -> Arc<BucketSeries> {
        let counter = |kind, outcome| {
            let labels = request_labels(bucket, kind, outcome);
            self.requests.get_or_create(&labels).clone()
        };
        let labels = [("bucket", bucket.to_owned())];
        Arc::new(BucketSeries {
            requests: REQUEST_KINDS.map(|kind| OUTCOMES.map(|outcome| counter(kind, outcome))),
            duration: self.durations.get_or_create(&labels).clone(),
            sum: sum.cloned(),
        })
    }

    fn remove_bucket_series(&self, bucket: &str) {
        for kind in REQUEST_KINDS {
            for outcome in OUTCOMES {
                self.requests.remove(&request_labels(bucket, kind, outcome));
            }
        }
        self.durations.remove(&[("bucket", bucket.to_owned())]);
    }
}

/// The time series of one bucket label.
#[derive(Debug)]
pub(crate) struct BucketSeries {
    requests: [[Counter; OUTCOMES.len()]; REQUEST_KINDS.len()],
    duration: Histogram,
    /// The series of all buckets, unless this is that one.
    sum: Option<Arc<Self>>,
}

impl BucketSeries {
    pub(crate) fn count_request(&self, op: Op, response: &Response, took: Duration) {
        let kind = match op {
            Op::Get | Op::Keys | Op::Query | Op::Wait | Op::Feed => 0,
            Op::Put | Op::Delete => 1,
            Op::Admin => return,
        };
        let outcome = if let Response::Error(error) = response {
            1 + usize::from(error.code.is_failure())
        } else {
            0
        };
        self.requests[kind][outcome].inc();
        if !matches!(op, Op::Wait | Op::Feed) {
            self.duration.observe(took.as_secs_f64());
        }
        if let Some(sum) = &self.sum {
            sum.count_request(op, response, took);
        }
    }
}

/// Maps buckets to their time series, and limits the number of distinct labels.
#[derive(Debug)]
pub(crate) struct SeriesByBucket {
    families: BucketMetricFamilies,
    by_bucket: FxHashMap<String, Arc<BucketSeries>>,
    overflow: Arc<BucketSeries>,
    sum: Arc<BucketSeries>,
}

impl SeriesByBucket {
    pub(crate) fn new(families: BucketMetricFamilies) -> Self {
        let sum = families.create_series(ALL_BUCKETS, None);
        Self {
            overflow: families.create_series(OVERFLOW_LABEL, Some(&sum)),
            sum,
            by_bucket: FxHashMap::default(),
            families,
        }
    }

    /// Returns the series in which a request counts. `None` for the requests of operators.
    pub(crate) fn series_for(
        &mut self,
        request: &Request,
        may_add_label: impl FnOnce(&str) -> bool,
    ) -> Option<Arc<BucketSeries>> {
        let Resource::Bucket(bucket) = AccessRight::required_for_request(request).resource else {
            return None;
        };
        if Op::for_request(request) == Op::Admin {
            return None;
        }
        // A bulk load writes to `BUCKET@ID`.
        let bucket = bucket.split_once('@').map_or(bucket, |(name, _)| name);
        if let Some(series) = self.by_bucket.get(bucket) {
            return Some(series.clone());
        }
        if self.by_bucket.len() >= LABELS_MAX || !may_add_label(bucket) {
            return Some(self.overflow.clone());
        }
        let series = self.families.create_series(bucket, Some(&self.sum));
        self.by_bucket.insert(bucket.to_owned(), series.clone());
        Some(series)
    }

    /// Removes the series of a dropped bucket, so that a new one with its name starts from zero.
    pub(crate) fn forget_bucket(&mut self, bucket: &str) {
        if self.by_bucket.remove(bucket).is_some() {
            self.families.remove_bucket_series(bucket);
        }
    }
}

#[cfg(test)]
mod tests {
    use prometheus_client::encoding::text;
    use quorate_wire::{GetReply, GetRequest};

    use super::*;

    #[test]
    fn bucket_labels_are_bounded_and_only_for_existing_buckets() {
        let mut registry = Registry::default();
        let mut labels = SeriesByBucket::new(BucketMetricFamilies::new(&mut registry));
        let read = |labels: &mut SeriesByBucket, bucket: &str| {
            let request =
                Request::Get(GetRequest { bucket: bucket.to_owned(), ..GetRequest::default() });
            let series = labels.series_for(&request, |name| name != "unknown");
            let response = Response::Got(GetReply::default());
            series.unwrap().count_request(Op::Get, &response, Duration::ZERO);
        };
        read(&mut labels, "unknown");
        for number in 0..LABELS_MAX + 5 {
            read(&mut labels, &format!("b{number}"));
        }
        labels.forget_bucket("b0");
        read(&mut labels, "late");
        let mut out = String::new();
        text::encode(&mut out, &registry).unwrap();
        let series = out.lines().filter(|line| !line.starts_with('#'));
        assert_eq!(series.count(), 17 * (LABELS_MAX + 2));
        assert!(out.contains("{bucket=\"\",kind=\"read\",outcome=\"ok\"} 107\n"));
        assert!(out.contains("{bucket=\"(other)\",kind=\"read\",outcome=\"ok\"} 6\n"));
        assert!(out.contains("\"late\"") && !out.contains("\"b0\"") && !out.contains("unknown"));
    }
}
