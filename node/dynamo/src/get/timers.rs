//! The instants at which a read acts without having received a response.
//!
//! The longer a node stays silent, the more the read does about it. It first sends a hedged request, then
//! retries, then accepts a fallback in the node's place, and finally fails at its deadline.

use std::time::Duration;

use litemap::LiteMap;
use quorate_gossip::Instant;
use quorate_ring::MemberId;

/// The time that a replica gets to adopt the current GC epoch before the request is resent.
const STALE_GC_EPOCH_RETRY_DELAY: Duration = Duration::from_millis(5);

#[derive(Debug)]
pub(super) struct ReadTimers {
    /// The hedges that were due up to this instant have been handled.
    hedged_until: Option<Instant>,
    /// When to try one more node if responses are still missing. Unlike a hedge, this is not rate-limited.
    retry_at: Instant,
    /// From this instant, fallbacks substitute for replicas that are reachable but have not responded.
    fallback_at: Instant,
    deadline: Instant,
    /// When to check next for unresponsive nodes. Other nodes' responses do not postpone the check.
    check_at: Instant,
    /// The nodes that responded under an old GC epoch, and when to resend the request to each.
    resend_at: LiteMap<MemberId, Instant>,
}

impl ReadTimers {
    pub(super) const fn new(deadline: Instant) -> Self {
        Self {
            hedged_until: None,
            retry_at: deadline,
            fallback_at: deadline,
            deadline,
            check_at: deadline,
            resend_at: LiteMap::new(),
        }
    }

    /// Gives the replicas a quarter of the remaining time, up to `wait_max`. The rest is for fallback nodes,
    /// which may be slow to respond too.
    pub(super) fn begin_round(&mut self, now: Instant, wait_max: Duration) {
        self.fallback_at = now + (self.deadline.since(now) / 4).min(wait_max);
        self.check_at = self.fallback_at;
    }

    pub(super) fn on_request_sent(
        &mut self,
        node: MemberId,
        hedge_at: Option<Instant>,
        retry_at: Instant,
    ) {
        self.resend_at.remove(&node);
        self.retry_at = retry_at;
        self.check_at = hedge_at.map_or(retry_at, |at| at.min(retry_at)).min(self.check_at);
    }

    /// Schedules another request to a node, for when it should have adopted the current GC epoch.
    pub(super) fn on_stale_gc_epoch(&mut self, node: MemberId, now: Instant) {
        let at = now + STALE_GC_EPOCH_RETRY_DELAY;
        self.resend_at.insert(node, at);
        self.retry_at = self.retry_at.min(at);
        self.check_at = self.check_at.min(self.retry_at);
    }

    /// Calls `resend` once for each node that has had time to adopt the current GC epoch.
    pub(super) fn drain_due_resends(&mut self, now: Instant, mut resend: impl FnMut(MemberId)) {
        self.resend_at.retain(|node, at| {
            let is_due = *at <= now;
            if is_due {
                resend(*node);
            }
            !is_due
        });
    }

    pub(super) const fn mark_hedges_handled(&mut self, now: Instant) {
        self.hedged_until = Some(now);
    }

    /// Moves the next retry. It takes effect with the next [`schedule_check`](Self::schedule_check).
    pub(super) const fn set_retry_at(&mut self, at: Instant) {
        self.retry_at = at;
    }

    /// Schedules the next check for unresponsive nodes: at the next hedge or retry, or when fallbacks begin
    /// to count.
    pub(super) fn schedule_check(&mut self, now: Instant, hedge_at: Option<Instant>) {
        let at = if now < self.fallback_at {
            self.retry_at.min(self.fallback_at)
        } else {
            self.retry_at
        };
        self.check_at = hedge_at.map_or(at, |hedge_at| hedge_at.min(at));
    }

    pub(super) fn is_hedge_handled(&self, hedge_at: Instant) -> bool {
        Some(hedge_at) <= self.hedged_until
    }

    pub(super) fn is_retry_due(&self, now: Instant) -> bool {
        self.retry_at <= now
    }

    pub(super) fn are_replicas_overdue(&self, now: Instant) -> bool {
        self.fallback_at <= now
    }

    pub(super) fn is_past_deadline(&self, now: Instant) -> bool {
        self.deadline <= now
    }

    pub(super) fn next_timeout(&self) -> Instant {
        self.resend_at.values().copied().fold(self.check_at.min(self.deadline), Instant::min)
    }
}
