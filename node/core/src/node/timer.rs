//! The table of all timers of a node.
//!
//! Each row says when a timer is due, and what happens then. The node's next timeout is the earliest
//! deadline, and a timeout fires the rows that are due. So new periodic work is one new row.
//!
//! As in quinn, the set of timers is closed, and an early timeout is harmless. But the table stores no
//! deadlines. It reads them from the parts, so that no part can forget to set or to stop its timer.

use quorate_gossip::Instant;

use crate::{
    node::parts::{Parts, UPKEEP_INTERVAL},
    runtime::context::Shared,
};

struct Timer {
    /// Returns when the timer is due, or `None` while it is stopped. It runs after every input, so its cost
    /// must not depend on the node's load.
    deadline: fn(&Parts, &Shared) -> Option<Instant>,
    /// Does the work that is due, which must move the deadline.
    fire: fn(&mut Parts, &mut Shared),
}

/// Timers that are due together fire in this order.
const TIMERS: &[Timer] = &[
    Timer {
        deadline: |_, shared| Some(shared.cluster.heartbeats.next_timeout()),
        fire: |_, shared| shared.cluster.send_heartbeats(&mut shared.out),
    },
    Timer {
        deadline: |parts, _| parts.operations.next_timeout(),
        fire: |parts, shared| parts.operations.wake_due(&mut shared.cx()),
    },
    Timer {
        // A barred node probes nobody. It would take all members for down, and spread that once it is let in.
        deadline: |_, Shared { cluster, .. }| {
            (!cluster.is_barred(cluster.me)).then(|| cluster.gossip.poll_timeout())
        },
        fire: |_, Shared { cluster, .. }| cluster.gossip.handle_timeout(cluster.now.mono),
    },
    Timer {
        deadline: |parts, shared| unless_quarantining(shared, parts.anti_entropy.poll_timeout()),
        fire: run_anti_entropy,
    },
    Timer {
        deadline: |parts, shared| unless_quarantining(shared, parts.hints.poll_timeout()),
        fire: |parts, shared| parts.hints.deliver(&mut shared.cx()),
    },
    Timer {
        deadline: |parts, _| parts.derived_schedule.next_timeout(),
        fire: |parts, shared| {
            parts.expiry.gc_has_room = parts.gc.candidates.has_room();
            parts.derived().on_timeout(&mut shared.cx());
        },
    },
    Timer {
        deadline: |parts, shared| unless_quarantining(shared, parts.gc.next_timeout()),
        fire: |parts, shared| {
            let unclean = parts.reports.departed_node_with_data(&shared.cx());
            parts.gc.on_timeout(&mut shared.cx(), unclean);
        },
    },
    Timer {
        deadline: |parts, shared| {
            let now = shared.cluster.now.mono;
            let directory = parts.directory.next_timeout(&shared.replica, now);
            Some(parts.next_coordination_timeout().min(directory))
        },
        fire: run_coordination,
    },
    Timer {
        deadline: |parts, _| Some(parts.next_upkeep),
        fire: expire_and_renew,
    },
];

/// Returns the earliest deadline of all timers.
pub(super) fn next_timeout(parts: &Parts, shared: &Shared) -> Option<Instant> {
    TIMERS
        .iter()
        .filter_map(|timer| (timer.deadline)(parts, shared))
        .min()
}

/// Fires each timer that is due, once.
pub(super) fn fire_due(parts: &mut Parts, shared: &mut Shared) {
    let now = shared.cluster.now.mono;
    for timer in TIMERS {
        if (timer.deadline)(parts, shared).is_some_and(|deadline| deadline <= now) {
            (timer.fire)(parts, shared);
        }
    }
}

/// Stops a timer whose work reads records, while the node sets its records aside as outdated.
fn unless_quarantining(shared: &Shared, deadline: Instant) -> Option<Instant> {
    (!shared.replica.is_quarantining()).then_some(deadline)
}

fn run_anti_entropy(parts: &mut Parts, shared: &mut Shared) {
    let now = shared.cluster.now.mono;
    // The governor sets the pace of background work, so it samples the load before a tick starts any.
    if parts.anti_entropy.next_tick_at() <= now {
        let Shared {
            cluster,
            governor,
            load,
            ..
        } = shared;
        governor.set_max_round_trip(cluster.gossip.round_trip_max());
        governor.tick(now, load.requests, cluster.limits.requests_max);
    }
    let recovering = parts.operations.recoveries().len();
    parts.anti_entropy.on_timeout(&mut shared.cx(), recovering);
    parts
        .lags
        .persist_if_due(&mut shared.cx(), &parts.anti_entropy);
}

fn run_coordination(parts: &mut Parts, shared: &mut Shared) {
    if parts.reports.next_report_at() <= shared.cluster.now.mono {
        shared.cluster.expire_pending_members(&mut shared.out);
    }
    parts.on_coordination_timeout(&mut shared.cx());
}

/// Drops expired entries from the node's tables, and renews its lease of last-write-wins timestamps.
fn expire_and_renew(parts: &mut Parts, shared: &mut Shared) {
    let now = shared.cluster.now.mono;
    shared.repairs.expire(&mut shared.out, now);
    shared.wakeups.expire_permits(now);
    parts.watchers.expire(now);
    shared.cx().forget_departed_clocks();
    shared.cx().renew_stamp_lease();
    parts.next_upkeep = now + UPKEEP_INTERVAL;
}
