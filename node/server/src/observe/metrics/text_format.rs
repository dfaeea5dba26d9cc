//! Encodes a registry in Prometheus's text format, which every scraper and `promtool` can read.
//!
//! The library writes `OpenMetrics`. Its samples are the same, but its metadata names counters without their
//! suffix, and has a type `info`.

use std::fmt::Write as _;

use prometheus_client::{encoding::text, registry::Registry};

/// Encodes all metrics, except the samples of the `unknown` ones: zero would look like a measurement.
pub(super) fn encode_registry(registry: &Registry, unknown: &[&str]) -> String {
    let mut open_metrics = String::new();
    text::encode(&mut open_metrics, registry).expect("writing to a String cannot fail");
    let mut out = String::with_capacity(open_metrics.len());
    let mut help = "";
    for line in open_metrics.lines() {
        let metadata = |prefix: &str| line.strip_prefix(prefix)?.split_once(' ');
        if let Some((_, text)) = metadata("# HELP ") {
            help = text;
        } else if let Some((name, kind)) = metadata("# TYPE ") {
            let (suffix, kind) = match kind {
                "counter" => ("_total", kind),
                "info" => ("_info", "gauge"),
                _ => ("", kind),
            };
            let _ = writeln!(out, "# HELP {name}{suffix} {help}\n# TYPE {name}{suffix} {kind}");
        } else if let Some((name, _)) = line.split_once(['{', ' '])
            && name != "#"
            && !unknown.contains(&name)
        {
            let _ = writeln!(out, "{line}");
        }
    }
    out
}
