//! Finds the busiest keys, buckets and users, and the largest keys, in bounded memory.
//!
//! A busy node samples its requests at random, and weights each sample by the number of requests since the
//! previous one. A full table drops its lower half, as in lossy counting. Frequent keys therefore stay in the
//! table, while rare keys may be undercounted.

use std::{cmp::Reverse, collections::BTreeMap, mem, time::Duration};

use bytes::Bytes;
use quorate_gossip::Instant;
use quorate_wire::{BusyKey, BusyName, LargeKey, Response, TopReport, Version};
use rand::{RngExt as _, SeedableRng as _};
use rand_pcg::Pcg64Mcg;

use super::timeline::{RequestSummary, Timeline, TruncatedName, names_bucket, truncated_name_text};

/// Request rates are averaged over the current period of this length and the previous one.
pub(super) const REQUEST_RATE_PERIOD: Duration = Duration::from_secs(5);
/// A size is remembered for one to two of these periods.
pub(super) const LARGEST_KEYS_PERIOD: Duration = Duration::from_mins(5);
/// Capacity of each table of request counts.
const REQUEST_COUNT_ENTRIES_MAX: usize = 512;
const LARGEST_KEYS_MAX: usize = 64;
/// Within a period, the mean sampling interval grows by one each time this many requests have arrived.
const REQUESTS_PER_SAMPLING_SLOWDOWN: u64 = 512;
const SAMPLE_INTERVAL_MAX: u64 = 64;
/// Values of at least this size are always measured; smaller ones only in sampled requests.
const ALWAYS_MEASURED_VALUE_BYTES_MIN: u64 = 1 << 10;
/// Rows per list in a node's report. Exceeds the rows shown, so that cluster-wide totals are more accurate.
const NODE_REPORT_ROWS: usize = 32;
const CLUSTER_REPORT_ROWS: usize = 20;

/// A bounded map that keeps the names with the highest scores (request counts or sizes).
#[derive(Debug, Default)]
struct HighestScoresMap<K> {
    scores: BTreeMap<K, u64>,
    /// The lowest score that survived the last eviction.
    score_min: u64,
}

impl<K: Ord> HighestScoresMap<K> {
    /// Returns the score of `name`. First evicts the lower half of the table if it has `entries_max` entries.
    fn score_mut(&mut self, name: K, entries_max: usize) -> &mut u64 {
        if self.scores.len() >= entries_max {
            let kept = top_entries(mem::take(&mut self.scores), entries_max / 2);
            self.score_min = kept.last().map_or(0, |(_, score)| *score);
            self.scores = kept.into_iter().collect();
        }
        self.scores.entry(name).or_default()
    }
}

/// Returns the `count` entries with the highest scores, in descending order.
fn top_entries<K>(scores: BTreeMap<K, u64>, count: usize) -> Vec<(K, u64)> {
    let mut entries: Vec<_> = scores.into_iter().collect();
    entries.sort_by_key(|(_, score)| Reverse(*score));
    entries.truncate(count);
    entries
}

/// Like [`top_entries`], but first combines the scores of equal names.
fn merged_top_entries<K: Ord>(
    entries: impl Iterator<Item = (K, u64)>,
    combine: fn(u64, u64) -> u64,
    count: usize,
) -> impl Iterator<Item = (K, u64)> {
    let mut scores = BTreeMap::new();
    for (name, score) in entries {
        let stored = scores.entry(name).or_default();
        *stored = combine(*stored, score);
    }
    top_entries(scores, count).into_iter()
}

/// Statistics for the current time period and the previous one.
#[derive(Debug, Default)]
struct CurrentAndPreviousPeriod<T> {
    began: Instant,
    current: T,
    previous: T,
}

impl<T: Default> CurrentAndPreviousPeriod<T> {
    /// Begins a new period if the current one has ended.
    fn rotate_if_period_ended(&mut self, now: Instant, period: Duration) {
        if now < self.began + period {
            return;
        }
        self.previous = mem::take(&mut self.current);
        self.began = self.began + period;
        if self.began + period <= now {
            self.previous = T::default();
            self.began = now;
        }
    }

    /// Returns the highest entries of one table, over both periods.
    fn top_entries<'a, K: Ord + 'a>(
        &'a self,
        table: fn(&T) -> &HighestScoresMap<K>,
        combine: fn(u64, u64) -> u64,
    ) -> impl Iterator<Item = (&'a K, u64)> {
        let both = [&self.previous, &self.current].map(table);
        let entries = both.into_iter().flat_map(|table| &table.scores);
        let entries = entries.map(|(name, score)| (name, *score));
        merged_top_entries(entries, combine, NODE_REPORT_ROWS)
    }
}

/// The requests of one period.
#[derive(Debug, Default)]
struct RequestCounts {
    requests: u64,
    /// The value of `requests` at the last sample.
    last_sample: u64,
    next_sample: u64,
    keys: HighestScoresMap<(TruncatedName, TruncatedName)>,
    buckets: HighestScoresMap<TruncatedName>,
    users: HighestScoresMap<TruncatedName>,
}

/// The counts and sizes of the requests that clients have sent to this node.
#[derive(Debug)]
pub struct TopKeysTracker {
    counts: CurrentAndPreviousPeriod<RequestCounts>,
    sizes: CurrentAndPreviousPeriod<HighestScoresMap<(TruncatedName, TruncatedName)>>,
    /// Randomizes the sampling interval. A fixed interval could always miss a key in a periodic workload.
    rng: Pcg64Mcg,
}

impl Default for TopKeysTracker {
    fn default() -> Self {
        Self {
            counts: CurrentAndPreviousPeriod::default(),
            sizes: CurrentAndPreviousPeriod::default(),
            rng: Pcg64Mcg::seed_from_u64(0),
        }
    }
}

impl TopKeysTracker {
    /// Counts a request. Returns true if it was sampled.
    pub(super) fn sample_request(&mut self, now: Instant, request: &RequestSummary) -> bool {
        self.counts.rotate_if_period_ended(now, REQUEST_RATE_PERIOD);
        let counts = &mut self.counts.current;
        counts.requests += 1;
        if counts.requests < counts.next_sample {
            return false;
        }
        let weight = counts.requests - counts.last_sample;
        let distance =
            (1 + counts.requests / REQUESTS_PER_SAMPLING_SLOWDOWN).min(SAMPLE_INTERVAL_MAX);
        counts.last_sample = counts.requests;
        counts.next_sample = counts.requests + self.rng.random_range(1..2 * distance);
        *counts.buckets.score_mut(request.bucket.clone(), REQUEST_COUNT_ENTRIES_MAX) += weight;
        *counts.users.score_mut(request.user.clone(), REQUEST_COUNT_ENTRIES_MAX) += weight;
        if !request.key.is_empty() {
            let name = (request.bucket.clone(), request.key.clone());
            *counts.keys.score_mut(name, REQUEST_COUNT_ENTRIES_MAX) += weight;
        }
        true
    }

    /// Records the size of the values that a request read or wrote.
    pub(super) fn record_value_size(&mut self, timeline: &Timeline, response: &Response) {
        let request = &timeline.summary;
        let bytes = if let Response::Got(got) = response {
            got.siblings.iter().map(Version::value_bytes).sum()
        } else if let Response::Written(_) = response {
            request.value_bytes
        } else {
            0
        } as u64;
        self.sizes.rotate_if_period_ended(timeline.ended, LARGEST_KEYS_PERIOD);
        let sizes = &mut self.sizes.current;
        if bytes > sizes.score_min
            && (timeline.is_sampled || bytes >= ALWAYS_MEASURED_VALUE_BYTES_MIN)
        {
            let stored =
                sizes.score_mut((request.bucket.clone(), request.key.clone()), LARGEST_KEYS_MAX);
            *stored = bytes.max(*stored);
        }
    }

    pub(super) fn forget_bucket(&mut self, bucket: &str) {
        for counts in [&mut self.counts.current, &mut self.counts.previous] {
            counts.keys.scores.retain(|(name, _), _| !names_bucket(name, bucket));
            counts.buckets.scores.retain(|name, _| !names_bucket(name, bucket));
        }
        for sizes in [&mut self.sizes.current, &mut self.sizes.previous] {
            sizes.scores.retain(|(name, _), _| !names_bucket(name, bucket));
        }
    }

    /// Returns this node's part of `top`.
    pub fn report(&mut self, now: Instant) -> TopReport {
        self.counts.rotate_if_period_ended(now, REQUEST_RATE_PERIOD);
        self.sizes.rotate_if_period_ended(now, LARGEST_KEYS_PERIOD);
        let span_ms = (REQUEST_RATE_PERIOD + (now - self.counts.began)).as_millis();
        let per_minute = |count| u64::try_from(u128::from(count) * 60_000 / span_ms).unwrap_or(0);
        let names = |table: fn(&RequestCounts) -> &HighestScoresMap<TruncatedName>| {
            let entries = self.counts.top_entries(table, u64::saturating_add);
            let rates = entries.map(|(name, count)| BusyName {
                name: truncated_name_text(name),
                per_minute: per_minute(count),
            });
            rates.collect()
        };
        let keys = self.counts.top_entries(|counts| &counts.keys, u64::saturating_add).map(
            |((bucket, key), count)| BusyKey {
                bucket: truncated_name_text(bucket),
                key: Bytes::copy_from_slice(key),
                per_minute: per_minute(count),
            },
        );
        let largest = self.sizes.top_entries(|sizes| sizes, u64::max);
        let largest = largest.map(|((bucket, key), bytes)| LargeKey {
            bucket: truncated_name_text(bucket),
            key: Bytes::copy_from_slice(key),
            bytes,
        });
        TopReport {
            keys: keys.collect(),
            buckets: names(|counts| &counts.buckets),
            users: names(|counts| &counts.users),
            largest: largest.collect(),
            silent: Vec::new(),
        }
    }
}

/// Merges the nodes' reports into one for the cluster.
pub fn merge_node_reports(reports: &[&TopReport], unresponsive: Vec<String>) -> TopReport {
    let names = |list: fn(&TopReport) -> &[BusyName]| {
        let entries = reports.iter().flat_map(|report| list(report));
        let entries = entries.map(|entry| (&entry.name, entry.per_minute));
        let sums = merged_top_entries(entries, u64::saturating_add, CLUSTER_REPORT_ROWS);
        let rates = sums.map(|(name, per_minute)| BusyName { name: name.clone(), per_minute });
        rates.collect()
    };
    let keys = reports.iter().flat_map(|report| &report.keys);
    let keys = keys.map(|entry| ((&entry.bucket, &entry.key), entry.per_minute));
    let keys = merged_top_entries(keys, u64::saturating_add, CLUSTER_REPORT_ROWS);
    let keys = keys.map(|((bucket, key), per_minute)| BusyKey {
        bucket: bucket.clone(),
        key: key.clone(),
        per_minute,
    });
    let largest = reports.iter().flat_map(|report| &report.largest);
    let largest = largest.map(|entry| ((&entry.bucket, &entry.key), entry.bytes));
    let largest = merged_top_entries(largest, u64::max, CLUSTER_REPORT_ROWS)
        .map(|((bucket, key), bytes)| LargeKey { bucket: bucket.clone(), key: key.clone(), bytes });
    TopReport {
        keys: keys.collect(),
        buckets: names(|report| &report.buckets),
        users: names(|report| &report.users),
        largest: largest.collect(),
        silent: unresponsive,
    }
}
