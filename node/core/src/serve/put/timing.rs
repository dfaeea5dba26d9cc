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

use quorate_wire::{ErrorBody, ErrorCode, Limit, OpIdParts, WriteRequest};

use crate::{
    cluster::buckets::Bucket,
    model::versions::{
        RECENT_WINDOW_MS, RetryStatus,
        mode::{RetryHandling, TtlStart},
    },
    runtime::context::Cx,
};

/// A write that starts this long after it was first sent counts as a retry: its sender may have given
/// up on one node and asked another. In milliseconds.
pub(crate) const LATE_AFTER_MS: u64 = 250;

/// How far a date may be ahead of the cluster's time on this node, in milliseconds.
const DATE_AHEAD_MAX_MS: u64 = 2_000;

/// An id whose date is off by more milliseconds than this is a hash, and has no date.
const DATE_ERROR_MAX_MS: u64 = 7 * 24 * 3_600 * 1_000;

/// A UUID of version 7 that is further ahead has no time, also for all its retries. In milliseconds.
const CLOCK_AHEAD_MAX_MS: u64 = 3_600 * 1_000;

/// Returns the date in an id that a library or a node has made around `time_ms`, in unix milliseconds.
#[must_use]
pub fn date_in_id(op_id: u128, time_ms: u64) -> Option<u64> {
    let OpIdParts::Sequenced { date_ms, .. } = OpIdParts::of(op_id) else {
        return None;
    };
    (date_ms != 0 && date_ms.abs_diff(time_ms) <= DATE_ERROR_MAX_MS).then_some(date_ms)
}

/// The times of a write, in unix milliseconds, and whether it is a retry.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(test, derive(Default))]
pub(crate) struct WriteTiming {
    /// The write's date, or else the present.
    pub(crate) issued_ms: u64,
    /// No attempt of the write is remembered under an earlier time. `None` if nothing proves such a time.
    pub(crate) sent_ms: Option<u64>,
    /// True if the write's date comes from this node, because the request has no time.
    is_dated_here: bool,
    pub(crate) retry: RetryStatus,
    pub(crate) expires_at_ms: Option<u64>,
    /// True if the write needs the cluster's time, and this node does not know it.
    pub(crate) lacks_cluster_time: bool,
}

impl WriteTiming {
    /// Returns the times of a write. Fails if its date is in the future, unless a forwarder has checked it.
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
        let id_date_ms = date_in_id(op_id, time_ms);
        let in_id_ms = id_date_ms.or_else(|| uuid_v7_time_ms(cx, bucket, op_id));
        let latest_ms = explicit_ms.max(in_id_ms).unwrap_or(0);
        // A node that does not know the cluster's time cannot judge a date.
        let ahead_max_ms = confirmed_ms.map_or(DATE_ERROR_MAX_MS, |_| DATE_AHEAD_MAX_MS);
        let is_checked = is_forwarded && explicit_ms.is_some();
        if time_ms + ahead_max_ms < latest_ms && !is_checked {
            return Err(future_date_error(latest_ms, time_ms));
        }
        // Nor may it remember the time of a caller's clock that seems fast.
        let is_unreliable =
            id_date_ms.is_none() && Some(time_ms + DATE_AHEAD_MAX_MS) < in_id_ms && !is_checked;
        // An unconfirmed clock may be far ahead, and a counter is not folded before its dates have passed.
        let caller_ms = in_id_ms.filter(|_| {
            confirmed_ms.is_none() && bucket.rules().retries == RetryHandling::Subtracted
        });
        let issued_ms = explicit_ms.or(id_date_ms).or(caller_ms).unwrap_or(time_ms);
        let is_late = issued_ms.saturating_add(LATE_AFTER_MS) < time_ms;
        let retry = if write.resent {
            RetryStatus::Resent
        } else if is_late || write.retry && id_date_ms.is_some() {
            RetryStatus::SameDate
        } else if write.retry {
            RetryStatus::Possible
        } else {
            RetryStatus::No
        };
        // Without any time, a write counts as new, unless it may be a repetition and a second effect would
        // be a wrong answer. A second sibling is none.
        let may_be_old = match bucket.rules().retries {
            RetryHandling::NeverApplied => retry.is_possible(),
            RetryHandling::Subtracted => retry.is_resent(),
            RetryHandling::Merged => false,
        };
        let sent_ms = in_id_ms.or(explicit_ms);

        let is_extended = retry.is_possible() && bucket.rules().ttl_start != TtlStart::Proposal;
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
            retry,
            expires_at_ms,
            lacks_cluster_time: begins_ms.is_none()
                && (has_ttl || bucket.rules().uses_timestamps || is_unreliable),
        })
    }

    /// Records the write's date in the request, so that each node to which it is forwarded sees the same.
    /// A node that does not know the cluster's time leaves that to the next one. Nor does it give a date of
    /// its own while most clocks disagree: to the next node, the write could look so late that its key may
    /// have forgotten it.
    pub(crate) fn set_issue_time(&self, cx: &Cx<'_>, request: &mut WriteRequest) {
        let is_unreliable = self.is_dated_here && !cx.do_clocks_agree();
        if cx.cluster_time_ms().is_some() && self.sent_ms.is_some() && !is_unreliable {
            request.issued_ms = self.issued_ms;
            request.retry = self.retry.is_possible();
        }
    }

    /// True if the write was first sent more than [`LATE_AFTER_MS`] ago.
    pub(crate) fn is_late(&self, cx: &Cx<'_>) -> bool {
        Some(self.issued_ms.saturating_add(LATE_AFTER_MS)) < cx.cluster_time_ms()
    }

    /// Records that the write has waited so long that another coordinator may have applied it.
    pub(crate) fn mark_as_possible_retry(&mut self) {
        self.retry = self.retry.max(RetryStatus::SameDate);
    }
}

/// Returns the time in a UUID of version 7, if it can show that a write is new.
fn uuid_v7_time_ms(cx: &Cx<'_>, bucket: &Bucket, op_id: u128) -> Option<u64> {
    let OpIdParts::UuidV7 { clock_ms } = OpIdParts::of(op_id) else {
        return None;
    };
    let time_ms = cx.estimated_time_ms();
    // Only where a second effect would be a wrong answer is a fast clock worth a refusal.
    let ahead_max_ms = match bucket.rules().retries {
        RetryHandling::NeverApplied | RetryHandling::Subtracted => CLOCK_AHEAD_MAX_MS,
        RetryHandling::Merged => DATE_AHEAD_MAX_MS,
    };
    let credible = time_ms.saturating_sub(RECENT_WINDOW_MS)..=time_ms + ahead_max_ms;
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
        ..ErrorBody::new(ErrorCode::InvalidArgument, message)
            .not_applied()
            .with_advice(
                "Generate operation ids from that time, or \
         correct the client's clock. If this is a retry, read the key first: an earlier attempt \
         may have been applied",
            )
    }
}
