//! Decides whether a node had to serve a page of a feed.

use quorate_wire::{ErrorCode, Response};

use super::{HealthLevel, SETTLE_TIME, TIMEOUT_MIN};
use crate::{
    clients::workload::Call,
    oracle::{
        Violation, corrupt_copy_tracking::CorruptionLog, exempt_if, feed::PROGRESS_GUARANTEE,
    },
    simulated_node::OpenRequest,
    world::World,
};

impl World {
    /// Checks that a member rejects a feed request only for a valid reason. One unreachable node is not one.
    pub(crate) fn check_feed_rejection(
        &mut self,
        node: usize,
        waiting: &OpenRequest,
        response: &Response,
    ) {
        let (Call::Feed(_), Response::Error(error)) = (&waiting.attempt.call, response) else {
            return;
        };
        let began = waiting.deadline.saturating_sub(waiting.attempt.timeout);
        let since = began.saturating_sub(SETTLE_TIME);
        let nodes: Vec<usize> = (0..self.processes.len()).collect();
        let is_corrupt =
            |it: &CorruptionLog| it.affects_directory(since) || it.affects_record(since, |_| true);
        let is_fault_free = !self.has_unreliable_link(&nodes, since)
            && self.options.has_default_limits()
            && self.rings.is_stable()
            && self.health.changed_at.max(self.health.ring_changed_at) < since
            && self.health.overloaded_at.iter().all(|at| *at < Some(began))
            && !self.corruptions.iter().any(is_corrupt);
        let has_long_timeout = waiting.attempt.timeout >= TIMEOUT_MIN
            && !self.health.cancelled.contains(&waiting.attempt.serial);
        if error.code != ErrorCode::Unavailable {
            return;
        }
        let all = 0..self.processes.len();
        let present: Vec<usize> = all.filter(|other| !self.is_unreachable(node, *other)).collect();
        let is_healthy = |one: &usize| {
            let is_connected = |other: &usize| self.are_connected(*one, *other, since);
            self.is_healthy(*one, HealthLevel::HasSpace, since) && present.iter().all(is_connected)
        };
        let ring = &self.rings.newest().ring;
        if present.len() + usize::from(self.options.shards.running.get()) >= self.processes.len()
            && present.iter().all(is_healthy)
            && ring.node_count() >= 3
            && ring.member(self.processes[node].id).is_some()
            && !exempt_if(
                !has_long_timeout,
                PROGRESS_GUARANTEE,
                "the request was cancelled, or its timeout is short",
            )
            && !exempt_if(
                !is_fault_free,
                PROGRESS_GUARANTEE,
                "a fault, a limit or a ring change has affected a log",
            )
        {
            let detail = format!("{} has a majority, and says: {error}", self.processes[node].name);
            self.record_check(Err(Violation::new(PROGRESS_GUARANTEE, self.now, detail)));
        }
    }
}
