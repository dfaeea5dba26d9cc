//! Determines when a write was first sent, whether it may be a retry, and when its value expires.
//!
//! All attempts of a write should get the same timestamp and expiry. Both are therefore derived from
//! the cluster time of the first attempt, which the code calls the write's *date*. Client libraries
//! learn cluster time from the nodes and embed the date in the [operation id](quorate_wire::op_id). For
//! other clients, the first node to receive the write assigns the date.
//!
//! A version 7 UUID also contains a time, but from an untrusted clock. That time is used only to
//! establish that the write is recent.
//!
//! Writes dated in the future are rejected. Clamping or ignoring the date would make a retry look like
//! a new write.

use quorate_model::versions::{
    OP_ID_RETENTION_MS, RetryStatus,
    mode::{RetryHandling, TtlStartPoint},
};
use quorate_runtime::{cluster::buckets::Bucket, context::Cx};
use quorate_wire::{ErrorBody, ErrorCode, Limit, OpIdParts, WriteRequest};

/// A write that starts this long after it was first sent counts as a retry: its sender may have given
/// up on one node and asked another. In milliseconds.
pub(crate) const ASSUME_RETRY_AFTER_MS: u64 = 250;

/// How far a write's claimed send time may be ahead of the cluster time, in milliseconds.
const SEND_TIME_AHEAD_MAX_MS: u64 = 2_000;

/// An operation id whose embedded time is off by more than this is assumed to be a hash without a time.
const OP_ID_TIME_DEVIATION_MAX_MS: u64 = 7 * 24 * 3_600 * 1_000;

/// The time in a version 7 UUID is ignored if it is further ahead than this, in retries too.
const UUID_TIME_AHEAD_MAX_MS: u64 = 3_600 * 1_000;

/// Returns the send time that a client library or a node has embedded in an operation id, in Unix
/// milliseconds. `None` if there is none, or it is more than a week from `time_ms`.
#[must_use]
pub fn send_time_in_op_id(op_id: u128, time_ms: u64) -> Option<u64> {
    let is_sequenced = matches!(OpIdParts::from_op_id(op_id), OpIdParts::Sequenced { .. });
    plausible_time_in_op_id(op_id, time_ms).filter(|_| is_sequenced)
}

/// Like [`send_time_in_op_id`], but also returns the time in a version 7 UUID.
fn plausible_time_in_op_id(op_id: u128, time_ms: u64) -> Option<u64> {
    let (OpIdParts::Sequenced { date_ms: ms, .. } | OpIdParts::UuidV7 { clock_ms: ms }) =
        OpIdParts::from_op_id(op_id)
    else {
        return None;
    };
    (ms != 0 && ms.abs_diff(time_ms) <= OP_ID_TIME_DEVIATION_MAX_MS).then_some(ms)
}

/// The times of a write, in unix milliseconds, and whether it is a retry.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(test, derive(Default))]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub(crate) struct WriteTimestamps {
    /// The time of the write's first attempt, or the current time if that is unknown.
    pub(crate) issued_ms: u64,
    /// A lower bound on the time under which any attempt was recorded for deduplication. `None` if unknown.
    pub(crate) sent_ms: Option<u64>,
    /// True if this node assigned the time of the first attempt, because the request carries none.
    is_dated_here: bool,
    /// True if this node did not know the cluster's time when it determined these times.
    pub(crate) is_estimated: bool,
    pub(crate) retry: RetryStatus,
    /// True for a marked retry whose first attempt a key may have forgotten without a trace, for example
    /// together with its tombstone.
    pub(crate) is_past_retry_window: bool,
    pub(crate) expires_at_ms: Option<u64>,
    /// True if the write cannot be applied without the cluster's time.
    pub(crate) needs_cluster_time: bool,
}

impl WriteTimestamps {
    /// Determines a write's times. Fails if it is dated in the future, unless a forwarding node checked that.
    pub(crate) fn from_request(
        cx: &Cx<'_>,
        bucket: &Bucket,
        write: &WriteRequest,
        op_id: u128,
        is_forwarded: bool,
    ) -> Result<Self, ErrorBody> {
        let confirmed_ms = cx.cluster_time_ms();
        let time_ms = confirmed_ms.unwrap_or_else(|| cx.estimated_time_ms());
        let explicit_ms = Some(write.issued_ms).filter(|ms| *ms != 0);
        let id_date_ms = send_time_in_op_id(op_id, time_ms);
        let in_id_ms = id_date_ms.or_else(|| uuid_v7_time_ms(cx, bucket, op_id));
        let latest_ms = explicit_ms.max(in_id_ms).unwrap_or(0);
        // Without a confirmed cluster time, only a grossly wrong send time can be rejected.
        let ahead_max_ms =
            confirmed_ms.map_or(OP_ID_TIME_DEVIATION_MAX_MS, |_| SEND_TIME_AHEAD_MAX_MS);
        let is_checked = is_forwarded && explicit_ms.is_some();
        if time_ms + ahead_max_ms < latest_ms && !is_checked {
            return Err(future_date_error(latest_ms, time_ms));
        }
        // If the UUID's time seems ahead, it must not be stored without a confirmed cluster time.
        let is_unreliable = id_date_ms.is_none()
            && Some(time_ms + SEND_TIME_AHEAD_MAX_MS) < in_id_ms
            && !is_checked;
        // For counters, prefer the client's time to an unconfirmed clock: a future time delays compaction.
        let caller_ms = in_id_ms.filter(|_| {
            confirmed_ms.is_none() && bucket.mode_rules().retries == RetryHandling::Subtracted
        });
        let issued_ms = explicit_ms.or(id_date_ms).or(caller_ms).unwrap_or(time_ms);
        let is_late = issued_ms.saturating_add(ASSUME_RETRY_AFTER_MS) < time_ms;
        let retry = if write.resent {
            RetryStatus::Resent
        } else if is_late || write.retry && id_date_ms.is_some() {
            RetryStatus::SameDate
        } else if write.retry {
            RetryStatus::Possible
        } else {
            RetryStatus::No
        };
        // A write without any time counts as new, unless it is marked as a retry.
        let may_be_old = match bucket.mode_rules().retries {
            RetryHandling::NeverApplied => retry.may_be_retry(),
            RetryHandling::Subtracted | RetryHandling::Merged => retry.is_resent(),
        };
        let sent_ms = in_id_ms.or(explicit_ms);
        let first_sent_ms = explicit_ms.or_else(|| plausible_time_in_op_id(op_id, time_ms));
        let is_old = |sent_ms: u64| Some(sent_ms.saturating_add(OP_ID_RETENTION_MS)) < confirmed_ms;

        let is_extended =
            retry.may_be_retry() && bucket.mode_rules().ttl_start != TtlStartPoint::Proposal;
        let first_ms = if is_extended { issued_ms } else { time_ms };
        let begins_ms = confirmed_ms.map(|now_ms| now_ms.min(first_ms.saturating_add(1)));
        let ttl_ms = write.ttl_ms.unwrap_or(bucket.info.ttl_ms);
        let has_ttl = write.value.is_some() && write.expires_at_ms.is_none() && ttl_ms != 0;
        let expires_at_ms = if has_ttl {
            begins_ms.map(|begins_ms| begins_ms.saturating_add(ttl_ms))
        } else {
            write.expires_at_ms.filter(|_| write.value.is_some())
        };
        Ok(Self {
            issued_ms,
            sent_ms: sent_ms.or_else(|| (!may_be_old).then_some(time_ms)),
            is_dated_here: sent_ms.is_none(),
            is_estimated: confirmed_ms.is_none(),
            retry,
            is_past_retry_window: write.resent && first_sent_ms.is_some_and(is_old),
            expires_at_ms,
            needs_cluster_time: has_ttl || bucket.mode_rules().uses_timestamps || is_unreliable,
        })
    }

    /// Stores the time of the first attempt in the request, so that all coordinators use the same time.
    ///
    /// Skipped if the cluster time is unknown, or if this node assigned the time while most clocks disagree.
    /// The next node might otherwise consider the write too old to deduplicate.
    pub(crate) fn set_first_attempt_time(&self, cx: &Cx<'_>, request: &mut WriteRequest) {
        let is_unreliable = self.is_dated_here && !cx.do_clocks_agree();
        if cx.cluster_time_ms().is_some() && self.sent_ms.is_some() && !is_unreliable {
            request.issued_ms = self.issued_ms;
            request.retry = self.retry.may_be_retry();
        }
    }

    /// True if the write needs the cluster's time, and this node did not know it when the write arrived.
    pub(crate) const fn lacks_cluster_time(&self) -> bool {
        self.needs_cluster_time && self.is_estimated
    }

    /// True if the write's only date is from this node's clock, which no other node has confirmed.
    pub(crate) const fn is_dated_by_own_clock(&self) -> bool {
        self.is_dated_here && self.is_estimated
    }

    /// True if the write was first sent more than [`ASSUME_RETRY_AFTER_MS`] ago, or if the node has lost
    /// the cluster's time since the write arrived, and so may have been suspended.
    pub(crate) fn is_presumed_retry(&self, cx: &Cx<'_>) -> bool {
        let late_ms = self.issued_ms.saturating_add(ASSUME_RETRY_AFTER_MS);
        cx.cluster_time_ms().map_or(!self.is_estimated, |now_ms| late_ms < now_ms)
    }

    /// Records that the write has waited so long that another coordinator may have applied it.
    pub(crate) fn mark_as_possible_retry(&mut self) {
        self.retry = self.retry.max(RetryStatus::SameDate);
    }
}

/// Returns the time in a UUID of version 7, if it can show that a write is new.
fn uuid_v7_time_ms(cx: &Cx<'_>, bucket: &Bucket, op_id: u128) -> Option<u64> {
    let OpIdParts::UuidV7 { clock_ms } = OpIdParts::from_op_id(op_id) else {
        return None;
    };
    let time_ms = cx.estimated_time_ms();
    // Reject writes from a fast client clock only in modes where a duplicate would give a wrong result.
    let ahead_max_ms = match bucket.mode_rules().retries {
        RetryHandling::NeverApplied | RetryHandling::Subtracted => UUID_TIME_AHEAD_MAX_MS,
        RetryHandling::Merged => SEND_TIME_AHEAD_MAX_MS,
    };
    let credible = time_ms.saturating_sub(OP_ID_RETENTION_MS)..=time_ms + ahead_max_ms;
    credible.contains(&clock_ms).then_some(clock_ms)
}

fn future_date_error(date_ms: u64, time_ms: u64) -> ErrorBody {
    let message = format!(
        "the operation's timestamp is {} ms ahead of the cluster's time, which is {time_ms} in \
         Unix milliseconds",
        date_ms - time_ms
    );
    ErrorBody {
        limit: Some(Limit::FutureDate),
        ..ErrorBody::new(ErrorCode::InvalidArgument, message).not_applied().with_advice(
            "Generate operation ids from that time, or \
         correct the client's clock. If this is a retry, read the key first: an earlier attempt \
         may have been applied",
        )
    }
}
