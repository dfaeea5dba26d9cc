//! The load of the cluster as JSON.

use std::collections::{BTreeMap, BTreeSet};

use quorate_ring::NodeId;
use schemars::JsonSchema;
use serde::Serialize;

use crate::observe::metrics::load_history::{LatencyHistogram, OneSecondLoad, RETENTION_SECONDS};

/// The number of seconds that are shown.
const HISTORY_SECONDS: u64 = 300;
/// Latencies, and the rates of single nodes, are taken over this many seconds.
const AVERAGING_WINDOW_SECONDS: u64 = 10;
/// The newest seconds are omitted, because their reports may not have arrived yet.
const REPORT_DELAY_SECONDS: u64 = 2;
const _: () =
    assert!(HISTORY_SECONDS + AVERAGING_WINDOW_SECONDS + REPORT_DELAY_SECONDS <= RETENTION_SECONDS);

/// The requests that all nodes have completed in the last five minutes.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct LoadView {
    /// The newest second that may be listed, in Unix time.
    until: u64,
    /// The seconds for which the responding node has a report, oldest first.
    seconds: Vec<SecondView>,
    /// Each node's requests per second, over the last 10 seconds. Null if it has not reported in that time.
    nodes: BTreeMap<String, Option<f64>>,
}

/// The requests in one second. Latencies are in microseconds, over the 10 seconds that end with this one.
#[derive(Debug, Serialize, JsonSchema)]
struct SecondView {
    /// The second, in Unix time.
    at: u64,
    /// The number of nodes whose requests are included.
    reported: usize,
    /// The number of gets.
    reads: u64,
    /// The number of puts and deletes.
    writes: u64,
    /// Listings, queries, waits, and pages of feeds.
    others: u64,
    /// Requests that ended as `unknown_outcome`, `unavailable`, `overloaded` or `internal`.
    failed: u64,
    /// Requests that ended with any other error.
    #[serde(rename = "refused")]
    rejected: u64,
    /// Absent if no read has succeeded.
    #[serde(skip_serializing_if = "Option::is_none")]
    read_us: Option<LatencyView>,
    /// Absent if no write has succeeded.
    #[serde(skip_serializing_if = "Option::is_none")]
    write_us: Option<LatencyView>,
}

/// Latency percentiles in microseconds, accurate to 12.5 %.
#[derive(Debug, Serialize, JsonSchema)]
struct LatencyView {
    /// The median.
    p50: u64,
    /// The 99th percentile.
    p99: u64,
}

impl LatencyView {
    fn new(times: &LatencyHistogram) -> Option<Self> {
        Some(Self { p50: times.percentile(50)?, p99: times.percentile(99)? })
    }
}

impl LoadView {
    /// Creates the view of `history` as of `now`, in Unix seconds. The reports of shards are summed by node.
    pub(crate) fn new(
        history: &BTreeMap<u64, OneSecondLoad>,
        now: u64,
        nodes: Vec<(NodeId, String)>,
    ) -> Self {
        let until = now.saturating_sub(REPORT_DELAY_SECONDS);
        let last = |count: u64, end: u64| history.range(end.saturating_sub(count - 1)..=end);
        let window = |end| last(AVERAGING_WINDOW_SECONDS, end).map(|(_, sum)| sum);
        let seconds = last(HISTORY_SECONDS, until).map(|(at, sum)| SecondView {
            at: *at,
            reported: sum.nodes.keys().map(|id| id.node()).collect::<BTreeSet<_>>().len(),
            reads: sum.reads,
            writes: sum.writes,
            others: sum.other_requests,
            failed: sum.failed,
            rejected: sum.rejected,
            read_us: LatencyView::new(&LatencyHistogram::merge_histograms(
                window(*at).map(|sum| &sum.read_times),
            )),
            write_us: LatencyView::new(&LatencyHistogram::merge_histograms(
                window(*at).map(|sum| &sum.write_times),
            )),
        });
        #[expect(clippy::cast_precision_loss, reason = "the counts are small")]
        let rate = |node| {
            let requests = |second: &OneSecondLoad| {
                let shards = second.nodes.iter().filter(|(id, _)| id.node() == node);
                shards.map(|(_, count)| *count).reduce(|sum, count| sum + count)
            };
            let counts: Vec<u64> = window(until).filter_map(requests).collect();
            (!counts.is_empty()).then(|| counts.iter().sum::<u64>() as f64 / counts.len() as f64)
        };
        Self {
            until,
            seconds: seconds.collect(),
            nodes: nodes.into_iter().map(|(id, name)| (name, rate(id))).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_ring::MemberId;

    use super::*;

    #[test]
    fn load_of_shards_is_summed_by_node() {
        let nodes = [("n1", 3), ("n1/1", 4), ("n2/1", 5)];
        let nodes = nodes.map(|(name, requests)| (MemberId::from_name(name), requests)).into();
        let history = [(100, OneSecondLoad { nodes, ..OneSecondLoad::default() })].into();
        let names =
            ["n1", "n2", "n3"].map(|name| (MemberId::from_name(name).node(), name.to_owned()));
        let view = LoadView::new(&history, 102, names.into());
        assert_eq!(view.seconds[0].reported, 2);
        assert!(view.nodes.into_values().eq([Some(7.0), Some(5.0), None]));
    }
}
