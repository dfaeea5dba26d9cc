//! Exports the health model, and the names by which alerts identify the cluster and the node.

use std::sync::atomic::AtomicU64;

use prometheus_client::{
    metrics::{
        family::Family,
        gauge::{ConstGauge, Gauge},
        info::Info,
    },
    registry::{Registry, Unit},
};
use quorate_view::cluster_health::ClusterHealth;
use quorate_wire::by_node::ClusterReport;

use super::text_format::{ALL_BUCKETS, encode_registry};

/// Bounds the cardinality during an outage of a cluster with many buckets.
const UNAVAILABLE_BUCKET_SERIES_MAX: usize = 200;

type Labels<const N: usize> = [(&'static str, String); N];

/// The encoder does not escape label values.
fn escaped_labels<const N: usize>(labels: [(&'static str, &str); N]) -> Labels<N> {
    labels.map(|(name, value)| {
        (name, value.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n"))
    })
}

/// Returns the metrics of node `name`. Each scrape has its own registry, so that concurrent scrapes cannot
/// see a condition disappear for a moment.
pub(crate) fn health_metrics_text(
    name: &str,
    report: &ClusterReport,
    health: &ClusterHealth,
) -> String {
    let mut registry = Registry::with_prefix("quorate");
    let names = escaped_labels([
        ("cluster_name", &report.by_shard.cluster_name),
        ("cluster_id", &report.by_shard.cluster_id),
        ("node", name),
    ]);
    registry.register("cluster", "The node and its cluster", Info::new(names));
    let conditions = Family::<Labels<3>, Gauge>::default();
    for condition in &health.conditions {
        let labels = escaped_labels([
            ("condition", condition.kind),
            ("node", condition.node.as_deref().unwrap_or_default()),
            ("severity", condition.severity.as_str()),
        ]);
        conditions.get_or_create(&labels).set(1);
    }
    registry.register(
        "health_condition",
        "1 for each condition that this node knows of",
        conditions,
    );
    let unavailable = Family::<Labels<3>, Gauge<f64, AtomicU64>>::default();
    for (index, failure) in health.unavailable.iter().flatten().enumerate() {
        let gauge = |bucket: &str| {
            let labels = escaped_labels([
                ("bucket", bucket),
                ("operation", failure.operation),
                ("site", failure.site.as_deref().unwrap_or_default()),
            ]);
            unavailable.get_or_create(&labels).clone()
        };
        // A sum of fractions would mean nothing, so the worst bucket stands for all.
        let worst = gauge(ALL_BUCKETS);
        worst.set(failure.share.max(worst.get()));
        if index < UNAVAILABLE_BUCKET_SERIES_MAX {
            gauge(&failure.bucket).set(failure.share);
        }
    }
    registry.register(
        "unavailable_keys_ratio",
        "Fraction of a bucket's keys for which an operation lacks a quorum",
        unavailable,
    );
    let own = report.nodes.iter().find(|node| node.name == name);
    if let Some(offset_ms) = own.and_then(|node| node.clock_offset_ms) {
        #[expect(clippy::cast_precision_loss, reason = "Unix milliseconds fit in f64")]
        let seconds = ConstGauge::new(offset_ms as f64 / 1e3);
        let help = "How far this node's clock is ahead of the median of all clocks";
        registry.register_with_unit("clock_offset", help, Unit::Seconds, seconds);
    }
    encode_registry(&registry, &[])
}
