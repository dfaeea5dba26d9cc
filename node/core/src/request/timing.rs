//! Decides when a write was first sent, whether it may be a retry, and when its value expires.
//!
//! Three clocks are involved. `issued_ms` of a request is the cluster's time as its client has
//! learnt it. The time in an operation id comes from any clock, so it never decides an expiry. And
//! this node may not know the cluster's time yet.

use quorate_wire::{Condition, WriteRequest};

use crate::{cluster::buckets::Bucket, runtime::context::Cx, versions::RECENT_WINDOW_MS};

/// A write that starts this long after it was first sent counts as a retry: its sender may have given
/// up on one node and asked another. In milliseconds.
pub(crate) const LATE_MS: u64 = 250;

/// How far a sender's clock may be ahead of this node's, in milliseconds.
const AHEAD_MAX_MS: u64 = 7 * 24 * 3_600 * 1_000;

/// How far the timestamp in the operation id (a version 7 UUID) of a strong write or an increment may be
/// ahead of this node's clock, in milliseconds.
const ID_AHEAD_MAX_MS: u64 = 20_000;

/// When a write was first sent, whether it is a retry, and when its value expires.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timing {
    /// When the write was first sent, in unix milliseconds. Zero for a strong write whose request
    /// gives no time.
    pub(crate) issued_ms: u64,
    /// True if the write may have been applied before.
    pub(crate) retry: bool,
    pub(crate) expires_at_ms: Option<u64>,
    /// True if the write needs the cluster's time, and this node does not know it.
    pub(crate) lacks_time: bool,
}

impl Timing {
    /// Returns the times of a write to a key that is not strong.
    pub(super) fn of(cx: &Cx<'_>, bucket: &Bucket, write: &WriteRequest, op_id: u128) -> Self {
        let time_ms = cx.guessed_time_ms();
        let in_id = time_in_id(op_id);
        let issued_ms = match write.issued_ms {
            // The request gives no send time, so take the timestamp in its operation id (a version 7 UUID),
            // which dates the first attempt. Trust only a recent timestamp, because the id may be a hash.
            0 if (time_ms.saturating_sub(RECENT_WINDOW_MS)..=time_ms).contains(&in_id) => in_id,
            // Use the present if the request gives no time, or a time impossibly far ahead.
            issued_ms if issued_ms == 0 || issued_ms > time_ms + AHEAD_MAX_MS => time_ms,
            issued_ms => issued_ms,
        };
        // A client that supplies its own operation id does not say whether this is a retry. If the id's
        // timestamp is fresh, assume a first attempt, which saves a quorum read. If it is a quick retry
        // after all, merging removes the duplicate version. That does not work for last-write-wins or
        // conditional writes.
        let is_first = write.issued_ms == 0
            && in_id.abs_diff(time_ms) <= LATE_MS
            && !bucket.is_lww()
            && write.condition == Condition::None;
        let retry = (write.retry && !is_first) || issued_ms + LATE_MS < time_ms;

        // For a retry, count the time to live from the first attempt, so that retrying does not extend it.
        let begins_ms = cx.cluster_time_ms().map(|now_ms| match write.issued_ms {
            first_ms @ 1.. if retry => now_ms.min(first_ms.saturating_add(1)),
            _ => now_ms,
        });
        let ttl_ms = write.ttl_ms.unwrap_or(bucket.info.ttl_ms);
        let has_ttl = write.value.is_some() && write.expires_at_ms.is_none() && ttl_ms != 0;
        let expires_at_ms = if has_ttl {
            begins_ms.map(|begins_ms| begins_ms.saturating_add(ttl_ms))
        } else {
            write.expires_at_ms.filter(|_| write.value.is_some())
        };
        Self {
            issued_ms,
            retry,
            expires_at_ms,
            lacks_time: begins_ms.is_none() && (has_ttl || bucket.is_lww()),
        }
    }

    /// Dates an increment of a counter. Returns a time that is not after the date of any earlier attempt.
    ///
    /// A counter forgets increments, and keeps only the newest date among them. So a retry must not look
    /// younger than its first attempt, whichever of the two times it carries. A date far ahead would make
    /// all retries look old.
    pub(super) fn date_increment(&mut self, cx: &Cx<'_>, write: &WriteRequest, op_id: u128) -> u64 {
        let time_ms = cx.guessed_time_ms();
        let ahead_ms = cx
            .cluster_time_ms()
            .map_or(AHEAD_MAX_MS, |_| ID_AHEAD_MAX_MS);
        let credible = |ms: u64| Some(ms).filter(|ms| (1..=time_ms + ahead_ms).contains(ms));
        let in_id = credible(time_in_id(op_id));
        self.issued_ms = credible(self.issued_ms)
            .unwrap_or(time_ms)
            .max(in_id.unwrap_or(0));
        credible(write.issued_ms).or(in_id).unwrap_or(1)
    }

    /// Returns the times of a write to a strong key. Its ttl begins when an owner proposes it.
    pub(super) fn of_strong(
        cx: &Cx<'_>,
        bucket: &Bucket,
        write: &WriteRequest,
        op_id: u128,
    ) -> Self {
        let time_ms = cx.guessed_time_ms();
        // Ignore the request's send time if it is impossibly far in the future.
        let sent_ms = Some(write.issued_ms)
            .filter(|ms| *ms <= time_ms + AHEAD_MAX_MS)
            .unwrap_or(0);
        let issued_ms = match time_in_id(op_id) {
            // Use the send time if the operation id has no timestamp, or one far in the future. Such a
            // timestamp comes from a wrong clock, or the id is a hash.
            in_id if in_id == 0 || in_id > time_ms + ID_AHEAD_MAX_MS => sent_ms,
            in_id => in_id,
        };
        // A write that arrives late is treated as a retry. Judge that by the send time only, because
        // the timestamp in the operation id may come from a wrong clock.
        let is_late = sent_ms != 0 && sent_ms + LATE_MS < time_ms;
        let ttl_ms = write.ttl_ms.unwrap_or(bucket.info.ttl_ms);
        let has_ttl = write.value.is_some() && write.expires_at_ms.is_none() && ttl_ms != 0;
        let expires_at_ms = if has_ttl {
            cx.cluster_time_ms()
                .map(|now_ms| now_ms.saturating_add(ttl_ms))
        } else {
            write.expires_at_ms
        };
        Self {
            issued_ms,
            retry: write.retry || is_late,
            expires_at_ms,
            lacks_time: has_ttl && expires_at_ms.is_none(),
        }
    }
}

/// Returns the unix milliseconds in a UUID of version 7, and zero for other ids. This dates the
/// first attempt even if another process sends the retry.
pub(crate) fn time_in_id(id: u128) -> u64 {
    let is_time_based = id >> 76 & 0xf == 7 && id >> 62 & 0b11 == 0b10;
    if is_time_based {
        u64::try_from(id >> 80).unwrap_or(0)
    } else {
        0
    }
}
