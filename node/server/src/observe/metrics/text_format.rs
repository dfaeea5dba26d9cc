//! Encodes a registry in Prometheus's text format, which every scraper and `promtool` can read.
//!
//! The library writes `OpenMetrics`. Its samples are the same, but its metadata names counters without their
//! suffix, and has a type `info`.

use std::{collections::BTreeMap, fmt::Write as _};

use bytes::Bytes;
use prometheus_client::{encoding::text, registry::Registry};

/// The value of the label `bucket` in a series that stands for all buckets.
pub(super) const ALL_BUCKETS: &str = "";

/// The encoded metrics, for those who may know the names of all buckets and for everybody else.
#[derive(Clone, Default)]
pub(crate) struct MetricsTexts {
    pub(crate) by_bucket: Bytes,
    /// Has no label `bucket`.
    pub(crate) public: Bytes,
}

impl MetricsTexts {
    /// Separates the series of single buckets from those of [`ALL_BUCKETS`].
    pub(crate) fn split(text: &str) -> Self {
        let (mut by_bucket, mut public) = (String::new(), String::new());
        for line in text.split_inclusive('\n') {
            if !line.contains("bucket=\"") {
                by_bucket.push_str(line);
                public.push_str(line);
            } else if let Some((before, after)) = line.split_once("bucket=\"\"") {
                public.extend(match (before.strip_suffix('{'), after.strip_prefix('}')) {
                    (Some(name), Some(value)) => [name, value],
                    (Some(_), None) => [before, after.trim_start_matches(',')],
                    (None, _) => [before.trim_end_matches(','), after],
                });
            } else {
                by_bucket.push_str(line);
            }
        }
        let shrink = |text: String| text.into_bytes().into_boxed_slice().into();
        Self { by_bucket: shrink(by_bucket), public: shrink(public) }
    }
}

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

/// Merges the encoded metrics of shards, and labels each sample with the number of its shard. The format
/// requires the samples of a metric to be adjacent.
pub(crate) fn merge_shard_texts(texts: &[(usize, String)]) -> String {
    let mut metrics = BTreeMap::<&str, String>::new();
    for (shard, text) in texts {
        for metric in text.split("# HELP ").skip(1) {
            let mut lines = metric.lines();
            let (help, kind) = (lines.next().unwrap_or_default(), lines.next().unwrap_or_default());
            let out = metrics.entry(help).or_insert_with(|| format!("# HELP {help}\n{kind}\n"));
            for line in lines {
                let _ = if let Some((series, value)) = line.rsplit_once('}') {
                    let comma = if series.ends_with('{') { "" } else { "," };
                    writeln!(out, "{series}{comma}shard=\"{shard}\"}}{value}")
                } else {
                    let (name, value) = line.split_once(' ').unwrap_or_default();
                    writeln!(out, "{name}{{shard=\"{shard}\"}} {value}")
                };
            }
        }
    }
    metrics.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn public_text_has_the_sums_and_no_bucket_label() {
        let common = "# TYPE a counter\nb_bucket{le=\"1\"} 9\n";
        let named = "a{bucket=\"x\"} 1\na{le=\"1\",bucket=\"x\"} 2\n";
        let sums = "a{bucket=\"\"} 3\na{bucket=\"\",k=\"\"} 4\na{le=\"1\",bucket=\"\",k=\"\"} 5\n";
        let texts = MetricsTexts::split(&[common, named, sums].concat());
        assert_eq!(texts.by_bucket, [common, named].concat());
        assert_eq!(texts.public, [common, "a 3\na{k=\"\"} 4\na{le=\"1\",k=\"\"} 5\n"].concat());
    }

    #[test]
    fn merged_shards_keep_the_samples_of_a_metric_together() {
        let text = |value| {
            format!(
                "# HELP a A.\n# TYPE a gauge\na {value}\n# HELP b B.\n# TYPE b gauge\nb{{x=\"}} y\"}} 7\n"
            )
        };
        let expected = r#"# HELP a A.
# TYPE a gauge
a{shard="0"} 1
a{shard="3"} 2
# HELP b B.
# TYPE b gauge
b{x="} y",shard="0"} 7
b{x="} y",shard="3"} 7
"#;
        assert_eq!(merge_shard_texts(&[(0, text(1)), (3, text(2))]), expected);
    }
}
