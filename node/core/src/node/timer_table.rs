//! The table of all timers of a node.
//!
//! Each row says when a timer is due, and what happens then. The node's next timeout is the earliest
//! deadline, and a timeout fires the rows that are due. So new periodic work is one new row.
//!
//! As in quinn, the set of timers is fixed, and an early timeout is harmless. But the table stores no
//! deadlines. It reads them from the components, so that none can forget to set or stop its timer.

use quorate_gossip::Instant;
use quorate_runtime::context::SharedState;

use crate::{
    node::components::{Components, HOUSEKEEPING_INTERVAL},
    recovery::gc_epochs::store_adopted_gc_epochs,
};

struct Timer {
    /// Returns when the timer is due, or `None` while it is stopped. It runs after every input, so its cost
    /// must not depend on the node's load.
    deadline: fn(&Components, &SharedState) -> Option<Instant>,
    /// Does the work that is due, which must move the deadline.
    fire: fn(&mut Components, &mut SharedState),
}

/// Timers that are due together fire in this order.
const TIMERS: &[Timer] = &[
    Timer {
        deadline: |_, shared| Some(shared.cluster.heartbeats.next_timeout()),
        fire: |_, shared| shared.cluster.send_heartbeats(&mut shared.out),
    },
    Timer {
        deadline: |components, _| components.operations.next_timeout(),
        fire: |components, shared| {
            components.operations.wake_timed_out_operations(&mut shared.cx());
        },
    },
    Timer {
        // An unadmitted node must not probe: it would mark all members down, and gossip that once admitted.
        deadline: |_, SharedState { cluster, .. }| {
            (!cluster.is_unadmitted(cluster.me)).then(|| cluster.gossip.poll_timeout())
        },
        fire: |_, SharedState { cluster, .. }| cluster.gossip.handle_timeout(cluster.now.mono),
    },
    Timer {
        deadline: |components, shared| {
            deadline_unless_quarantining(shared, components.anti_entropy.poll_timeout())
        },
        fire: run_anti_entropy,
    },
    Timer {
        deadline: |components, shared| {
            deadline_unless_quarantining(shared, components.hints.poll_timeout())
        },
        fire: |components, shared| components.hints.deliver(&mut shared.cx()),
    },
    Timer {
        deadline: |components, _| components.derived_schedule.next_timeout(),
        fire: |components, shared| {
            components.expiry.gc_has_capacity = components.gc.candidates.has_capacity();
            components.derived_tables().on_timeout(&mut shared.cx());
        },
    },
    Timer {
        deadline: |components, shared| {
            deadline_unless_quarantining(shared, components.gc.next_timeout())
        },
        fire: |components, shared| {
            let unclean = shared.cluster.nonmember_with_data();
            components.gc.on_timeout(&mut shared.cx(), unclean);
        },
    },
    Timer {
        deadline: |components, shared| {
            let now = shared.cluster.now.mono;
            let recovery = components.recovery.next_timeout(&shared.replica, now);
            Some(components.next_ring_coordination_timeout().min(recovery))
        },
        fire: run_ring_coordination,
    },
    Timer {
        deadline: |components, _| Some(components.next_upkeep),
        fire: run_periodic_housekeeping,
    },
];

/// Returns the earliest deadline of all timers.
pub(super) fn next_timeout(components: &Components, shared: &SharedState) -> Option<Instant> {
    TIMERS.iter().filter_map(|timer| (timer.deadline)(components, shared)).min()
}

/// Fires each timer that is due, once.
pub(super) fn fire_due(components: &mut Components, shared: &mut SharedState) {
    let now = shared.cluster.now.mono;
    for timer in TIMERS {
        if (timer.deadline)(components, shared).is_some_and(|deadline| deadline <= now) {
            (timer.fire)(components, shared);
        }
    }
}

/// Suspends a timer whose work reads records, while the node is quarantining its records.
fn deadline_unless_quarantining(shared: &SharedState, deadline: Instant) -> Option<Instant> {
    (shared.replica.copies().may_store()).then_some(deadline)
}

fn run_anti_entropy(components: &mut Components, shared: &mut SharedState) {
    let now = shared.cluster.now.mono;
    // The governor sets the pace of background work, so it samples the load before a tick starts any.
    if components.anti_entropy.next_tick_at() <= now {
        let SharedState { cluster, governor, load, .. } = shared;
        governor.set_max_round_trip(cluster.gossip.longest_member_rtt());
        governor.adjust_share_if_window_ended(now, load.requests, cluster.limits.requests_max);
    }
    let recovering = components.operations.corrupt_record_recoveries().len();
    components.anti_entropy.on_timeout(&mut shared.cx(), recovering);
    components.site_lags.persist_if_due(&mut shared.cx(), &components.anti_entropy);
}

fn run_ring_coordination(components: &mut Components, shared: &mut SharedState) {
    if components.reports.next_report_at() <= shared.cluster.now.mono {
        shared.cluster.expire_pending_members(&mut shared.out);
    }
    components.on_ring_coordination_timeout(&mut shared.cx());
}

/// Drops expired entries from the node's tables, renews its lease of last-write-wins timestamps, stores what
/// a full disk has rejected, and advances the retry watermark.
fn run_periodic_housekeeping(components: &mut Components, shared: &mut SharedState) {
    let now = shared.cluster.now.mono;
    shared.repairs.fail_timed_out_repairs(&mut shared.out, now);
    shared.wake_permits.expire_permits(now);
    components.watchers.expire(now);
    shared.cx().forget_departed_clocks();
    shared.cx().renew_timestamp_lease();
    store_adopted_gc_epochs(&mut shared.cx());
    advance_retry_watermark(components, shared);
    components.next_upkeep = now + HOUSEKEEPING_INTERVAL;
}

fn advance_retry_watermark(components: &mut Components, shared: &mut SharedState) {
    // Anti-entropy compares only the owners, and so misses the records that still have to move to them.
    let has_settled = shared.cluster.second_ring.is_none()
        && components.rebalance.holds_only_owned_records()
        && shared.cluster.nonmember_with_data().is_none();
    let cx = &mut shared.cx();
    let compared_at = components.anti_entropy.compared_with_all_peers_at(cx);
    components.watermark.update(cx, compared_at.filter(|_| has_settled));
}
