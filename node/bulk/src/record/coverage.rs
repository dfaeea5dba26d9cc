//! Chooses how a scan reads a bucket, and records whether it may have missed an acknowledged write.
//!
//! A scan first demands every such write. If too many nodes stay unreachable, it settles for what the other
//! nodes have, and has a *gap*.

use std::time::{Duration, Instant};

use quorate_client::{Client, Get, Keys, raw};
use quorate_model::format_gate::SWEEPS;
use quorate_wire::{BucketInfo, Cause, Coverage, ErrorCode, HintsReport, Mode, NodeStatus};

use crate::{error::BulkError, retry::Backoff};

/// How long a scan waits for unreachable nodes, unless `--timeout` is given.
pub(crate) const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(10);
const STATUS_POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, Debug)]
enum ReadMethod {
    Sweep(Coverage),
    /// An ordinary read, which is all that nodes offer until an upgrade is finalized. It has its `r`, except
    /// in a strong bucket.
    Quorum(Option<u8>),
}

/// The state of one scan.
#[derive(Debug)]
pub(crate) struct ScanCoverage {
    method: ReadMethod,
    timeout: Duration,
    failing_since: Option<Instant>,
    /// Why the scan may have missed a write.
    pub(crate) gap: Option<String>,
    /// True if a majority of this site's replicas had every write, so that the change feed shows them all.
    pub(crate) is_feed_enough: bool,
}

impl ScanCoverage {
    /// Plans the scan of a bucket. It will wait for unreachable nodes for `timeout`.
    pub(crate) async fn plan(
        client: &Client,
        bucket: &BucketInfo,
        timeout: Duration,
    ) -> Result<Self, BulkError> {
        let began = Instant::now();
        let admin = client.admin();
        let (is_finalized, elsewhere) = loop {
            let (status, hints) = tokio::try_join!(admin.status(), admin.hints())?;
            let is_finalized = SWEEPS.is_enabled_at_version(status.cluster_version);
            let elsewhere = where_quorums_miss_writes(&status.nodes, &hints, bucket);
            let may_pass = elsewhere.is_some() && bucket.site_count() == 1;
            if is_finalized || !may_pass || timeout <= began.elapsed() {
                break (is_finalized, elsewhere);
            }
            tokio::time::sleep(STATUS_POLL_INTERVAL).await;
        };
        let r = bucket.n.saturating_sub(bucket.w).max(bucket.n / 2) + 1;
        Ok(Self {
            method: if is_finalized {
                ReadMethod::Sweep(Coverage::Complete)
            } else {
                ReadMethod::Quorum((bucket.mode != Mode::Strong).then_some(r))
            },
            timeout,
            failing_since: None,
            is_feed_enough: elsewhere.is_none() && bucket.n / 2 < bucket.w,
            gap: elsewhere.filter(|_| !is_finalized).map(|place| {
                format!(
                    "writes may be {place}, which cannot be read before `quorate cluster finalize`"
                )
            }),
        })
    }

    pub(super) fn apply_to_listing(&self, keys: Keys) -> Keys {
        match self.method {
            ReadMethod::Sweep(coverage) => raw::listing_with_coverage(keys, coverage),
            ReadMethod::Quorum(Some(r)) => keys.r(r),
            ReadMethod::Quorum(None) => keys,
        }
    }

    pub(super) fn apply_to_get(&self, get: Get) -> Get {
        match self.method {
            ReadMethod::Sweep(coverage) => raw::get_with_coverage(get, coverage),
            ReadMethod::Quorum(Some(r)) => get.r(r),
            ReadMethod::Quorum(None) => get,
        }
    }

    pub(super) const fn on_progress(&mut self) {
        self.failing_since = None;
    }

    /// Waits before a failed read is repeated, or fails if that is pointless. Returns true if the scan has
    /// settled for fewer nodes instead.
    pub(super) async fn on_error(
        &mut self,
        failure: BulkError,
        backoff: &mut Backoff<'_>,
    ) -> Result<bool, BulkError> {
        let lacks_nodes = matches!(failure.cause, Some(Cause::ReadQuorum | Cause::Quorum));
        let lower = match self.method {
            _ if failure.code() != ErrorCode::Unavailable => None,
            ReadMethod::Sweep(Coverage::Complete) if lacks_nodes => {
                Some(ReadMethod::Sweep(Coverage::MajoritySide))
            }
            ReadMethod::Sweep(Coverage::MajoritySide) if lacks_nodes => {
                Some(ReadMethod::Sweep(Coverage::AnySide))
            }
            ReadMethod::Quorum(Some(2..)) => Some(ReadMethod::Quorum(Some(1))),
            ReadMethod::Sweep(_) | ReadMethod::Quorum(_) => None,
        };
        let Some(lower) = lower else {
            return backoff.on_error(failure).await.map(|()| false);
        };
        let reason = failure.problem().unwrap_or(&failure.message).to_owned();
        // Nodes that are merely slow get all the time that `backoff` allows.
        let is_overdue = failure.cause == Some(Cause::ReadQuorum)
            && self.timeout <= self.failing_since.get_or_insert_with(Instant::now).elapsed();
        if !is_overdue && backoff.on_error(failure).await.is_ok() {
            return Ok(false);
        }
        (self.method, self.timeout) = (lower, Duration::ZERO);
        self.gap.get_or_insert(reason);
        Ok(true)
    }
}

/// Says where acknowledged writes may be that a quorum of this site's replicas lacks.
fn where_quorums_miss_writes(
    nodes: &[NodeStatus],
    hints: &HintsReport,
    bucket: &BucketInfo,
) -> Option<&'static str> {
    let has_fallbacks = usize::from(bucket.n) < nodes.len();
    // Each silent node has one reason. Any other reason is a node that has just started, and is still reading
    // its hints. The status would show it with none.
    let may_have_hints = hints.kept.iter().any(|row| row.count != 0)
        || hints.reasons.len() > hints.silent.len()
        || has_fallbacks && nodes.iter().any(|node| hints.silent.contains(&node.name));
    if bucket.mode == Mode::Strong {
        None
    } else if bucket.site_count() > 1 {
        Some("in other sites")
    } else {
        may_have_hints.then_some("in hints")
    }
}

#[cfg(test)]
mod tests {
    use quorate_wire::HintStatus;

    use super::*;

    #[test]
    fn quorums_miss_writes_if_a_node_has_or_may_have_hints() {
        let empty = HintsReport::default();
        let kept = vec![HintStatus { count: 1, ..HintStatus::default() }];
        let holder = HintsReport { kept, ..empty.clone() };
        let starting = HintsReport { reasons: vec![String::new()], ..empty.clone() };
        let down = HintsReport { silent: vec!["n1".to_owned()], ..starting.clone() };
        let misses = |mode, count, hints: &HintsReport| {
            let row = |number| NodeStatus { name: format!("n{number}"), ..NodeStatus::default() };
            let bucket = BucketInfo { n: 3, mode, ..BucketInfo::default() };
            where_quorums_miss_writes(&Vec::from_iter((1..=count).map(row)), hints, &bucket)
                .is_some()
        };
        assert!(!misses(Mode::Lww, 4, &empty));
        assert!([&holder, &starting, &down].iter().all(|hints| misses(Mode::Lww, 4, hints)));
        assert!(!misses(Mode::Lww, 3, &down), "three nodes have no fallbacks");
        assert!(!misses(Mode::Strong, 4, &holder));
    }
}
