//! The log of slow and failed requests.
//!
//! The log keeps the latest requests of each *latency class*. A flood of slightly slow requests or fast
//! rejections therefore cannot evict a very slow request, and there is no threshold to tune.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use quorate_gossip::Instant;
use quorate_ring::MemberId;
use quorate_wire::SlowRequest;

use super::timeline::{Timeline, names_bucket, truncated_name_text};

/// The lower bounds of the latency classes. The class below the first bound holds only failed requests.
const LATENCY_CLASS_BOUNDS: [Duration; 3] =
    [Duration::from_millis(10), Duration::from_millis(100), Duration::from_secs(1)];
const LATENCY_CLASSES: usize = LATENCY_CLASS_BOUNDS.len() + 1;
/// Maximum number of logged requests per latency class.
pub(super) const ENTRIES_PER_LATENCY_CLASS: usize = 32;
/// Older requests are not shown.
pub(super) const REPORTED_ENTRY_AGE_MAX: Duration = Duration::from_mins(15);

fn latency_class(duration: Duration) -> usize {
    LATENCY_CLASS_BOUNDS.partition_point(|least| *least <= duration)
}

/// This node's latest slow or failed requests, by latency class.
#[derive(Debug, Default)]
pub struct SlowLog([VecDeque<Timeline>; LATENCY_CLASSES]);

impl SlowLog {
    pub(super) fn record_if_slow_or_failed(&mut self, timeline: &Timeline) {
        let class = latency_class(timeline.duration());
        if class == 0 && !timeline.has_failed() {
            return;
        }
        let entries = &mut self.0[class];
        entries.truncate(ENTRIES_PER_LATENCY_CLASS - 1);
        entries.push_front(timeline.clone());
    }

    pub(super) fn forget_bucket(&mut self, bucket: &str) {
        for entries in &mut self.0 {
            entries.retain(|timeline| !names_bucket(&timeline.summary.bucket, bucket));
        }
    }

    /// Returns up to `limit` recent entries, chosen by `select_across_latency_classes`. `me` is the local
    /// node.
    pub fn report(
        &self,
        now: Instant,
        limit: u32,
        me: MemberId,
        name: impl Fn(MemberId) -> String,
    ) -> Vec<SlowRequest> {
        let cause = |node| {
            if node == me { format!("disk of {}", name(node)) } else { name(node) }
        };
        let describe = |timeline: &Timeline| {
            let summary = &timeline.summary;
            let micros = u64::try_from(timeline.duration().as_micros()).unwrap_or(u64::MAX);
            SlowRequest {
                op: summary.op.to_owned(),
                bucket: truncated_name_text(&summary.bucket),
                key: Bytes::copy_from_slice(&summary.key),
                user: truncated_name_text(&summary.user),
                node: name(me),
                forwarded_by: timeline.forwarded_by.map(&name),
                ended_ms: timeline.began.wall_ms.saturating_add(micros / 1_000),
                micros,
                waited_for: timeline.slowest_awaited_nodes().into_iter().map(&cause).collect(),
                error: timeline.error().map(str::to_owned),
                message: timeline.error_message.clone(),
            }
        };
        let entries = self.0.iter().flatten();
        let recent = entries.filter(|timeline| now - timeline.ended <= REPORTED_ENTRY_AGE_MAX);
        let recent: Vec<_> = recent.map(describe).collect();
        select_across_latency_classes(&recent, limit)
    }
}

/// Merges the logs of all nodes into at most `limit` entries. If a forwarded write waited for a coordinator
/// that was itself waiting, the entry blames the nodes that delayed the coordinator.
pub fn merge_node_logs(requests: &[&SlowRequest], limit: u32) -> Vec<SlowRequest> {
    let mut by_node = BTreeMap::<&str, Vec<&SlowRequest>>::new();
    for request in requests.iter().filter(|it| !it.waited_for.is_empty()) {
        by_node.entry(&request.node).or_default().push(request);
    }
    let mut selected = select_across_latency_classes(requests.iter().copied(), limit);
    for request in &mut selected {
        for node in std::mem::take(&mut request.waited_for) {
            let mut theirs = by_node.get(node.as_str()).into_iter().flatten();
            let attempt = theirs.find(|attempt| is_forwarded_attempt_of(attempt, request));
            for cause in attempt.map_or_else(|| vec![node], |it| it.waited_for.clone()) {
                if !request.waited_for.contains(&cause) {
                    request.waited_for.push(cause);
                }
            }
        }
    }
    selected
}

/// True if `attempt` is a coordinator's part of `request`, and accounts for much of its duration.
fn is_forwarded_attempt_of(attempt: &SlowRequest, request: &SlowRequest) -> bool {
    attempt.forwarded_by.as_ref() == Some(&request.node)
        && (&attempt.bucket, &attempt.key) == (&request.bucket, &request.key)
        && attempt.micros >= request.micros / 5
        && attempt.ended_ms.abs_diff(request.ended_ms) <= request.micros / 1_000
}

/// Picks up to `limit` of the latest requests, round-robin over the latency classes. Sorts them slowest
/// first.
fn select_across_latency_classes<'a>(
    requests: impl IntoIterator<Item = &'a SlowRequest>,
    limit: u32,
) -> Vec<SlowRequest> {
    let mut requests: Vec<_> = requests.into_iter().collect();
    requests.sort_by_key(|request| Reverse(request.ended_ms));
    let mut taken = [0_usize; LATENCY_CLASSES];
    let mut turns = Vec::new();
    for request in requests {
        let class = latency_class(Duration::from_micros(request.micros));
        taken[class] += 1;
        turns.push((taken[class], Reverse(class), request));
    }
    turns.sort_by_key(|(turn, class, _)| (*turn, *class));
    turns.truncate(limit as usize);
    turns.sort_by_key(|(.., request)| Reverse(request.micros));
    let selected = turns.into_iter().map(|(.., request)| request.clone());
    selected.collect()
}
