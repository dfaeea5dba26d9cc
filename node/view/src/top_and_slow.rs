//! The responses to `top` and `slow` as JSON.

use quorate_wire::{SlowReport, SlowRequest, TopReport};
use schemars::JsonSchema;
use serde::Serialize;

use super::{data::NameView, text_formats::rfc3339};

/// The default number of slow requests to list.
pub const DEFAULT_SLOW_LIMIT: u32 = 20;

/// Converts a rate per minute to a rate per second, rounded to hundredths.
#[expect(clippy::cast_precision_loss, reason = "rates are far below 2^52")]
pub fn per_minute_to_per_second(per_minute: u64) -> f64 {
    (per_minute as f64 / 0.6).round() / 100.0
}

/// The busiest keys, buckets and users, and the largest keys. Each list is in descending order.
#[derive(Debug, Serialize, JsonSchema)]
pub struct TopView<'a> {
    /// The busiest keys of the last 5 to 10 seconds. A key is cut after 256 bytes, followed by `…` and a
    /// hash.
    keys: Vec<BusyKeyView<'a>>,
    buckets: Vec<BusyBucketView<'a>>,
    users: Vec<BusyUserView<'a>>,
    /// The largest keys that were read or written in the last 5 to 10 minutes.
    largest: Vec<LargeKeyView<'a>>,
    /// The nodes that did not respond.
    #[serde(rename = "silent")]
    unresponsive: &'a [String],
}

#[derive(Debug, Serialize, JsonSchema)]
struct BusyKeyView<'a> {
    bucket: &'a str,
    #[serde(flatten)]
    key: NameView<'a>,
    per_second: f64,
}

#[derive(Debug, Serialize, JsonSchema)]
struct BusyBucketView<'a> {
    bucket: &'a str,
    per_second: f64,
}

#[derive(Debug, Serialize, JsonSchema)]
struct BusyUserView<'a> {
    user: &'a str,
    per_second: f64,
}

#[derive(Debug, Serialize, JsonSchema)]
struct LargeKeyView<'a> {
    bucket: &'a str,
    #[serde(flatten)]
    key: NameView<'a>,
    bytes: u64,
}

impl<'a> TopView<'a> {
    /// Creates the view, with rates per second.
    pub fn new(report: &'a TopReport) -> Self {
        let keys = report.keys.iter().map(|entry| BusyKeyView {
            bucket: &entry.bucket,
            key: NameView::from_key_and_sort(&entry.key, &[]),
            per_second: per_minute_to_per_second(entry.per_minute),
        });
        let buckets = report.buckets.iter().map(|entry| BusyBucketView {
            bucket: &entry.name,
            per_second: per_minute_to_per_second(entry.per_minute),
        });
        let users = report.users.iter().map(|entry| BusyUserView {
            user: &entry.name,
            per_second: per_minute_to_per_second(entry.per_minute),
        });
        let largest = report.largest.iter().map(|entry| LargeKeyView {
            bucket: &entry.bucket,
            key: NameView::from_key_and_sort(&entry.key, &[]),
            bytes: entry.bytes,
        });
        Self {
            keys: keys.collect(),
            buckets: buckets.collect(),
            users: users.collect(),
            largest: largest.collect(),
            unresponsive: &report.silent,
        }
    }
}

/// Slow and failed requests of the last 15 minutes.
#[derive(Debug, Serialize, JsonSchema)]
pub struct SlowView<'a> {
    /// The requests, slowest first.
    requests: Vec<SlowRequestView<'a>>,
    /// The nodes that did not respond.
    #[serde(rename = "silent")]
    unresponsive: &'a [String],
}

#[derive(Debug, Serialize, JsonSchema)]
struct SlowRequestView<'a> {
    op: &'a str,
    bucket: &'a str,
    #[serde(flatten)]
    key: NameView<'a>,
    user: &'a str,
    /// The node that has served the request.
    node: &'a str,
    /// The node that the client contacted, if it forwarded the request.
    #[serde(skip_serializing_if = "Option::is_none")]
    forwarded_by: Option<&'a str>,
    ended_at: String,
    seconds: f64,
    /// What the request waited for, longest first: node names, or `disk of NODE`.
    waited_for: &'a [String],
    /// The code of the error, or `cancelled`.
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<&'a str>,
    /// The message of the error, if the cluster is at fault.
    #[serde(skip_serializing_if = "Option::is_none")]
    message: Option<&'a str>,
}

impl<'a> SlowView<'a> {
    /// Creates the view, with times in RFC 3339.
    #[expect(clippy::cast_precision_loss, reason = "a request takes minutes at most")]
    pub fn new(report: &'a SlowReport) -> Self {
        let view = |request: &'a SlowRequest| SlowRequestView {
            op: &request.op,
            bucket: &request.bucket,
            key: NameView::from_key_and_sort(&request.key, &[]),
            user: &request.user,
            node: &request.node,
            forwarded_by: request.forwarded_by.as_deref(),
            ended_at: rfc3339(request.ended_ms),
            seconds: request.micros as f64 / 1e6,
            waited_for: &request.waited_for,
            error: request.error.as_deref(),
            message: request.message.as_deref(),
        };
        Self { requests: report.requests.iter().map(view).collect(), unresponsive: &report.silent }
    }
}
