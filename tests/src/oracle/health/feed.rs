//! Decides whether a node had to serve a page of a feed.

use quorate_wire::{ErrorCode, Response};

use super::{BUDGET_MIN, Degree, SETTLED};
use crate::{
    clients::workload::Call,
    oracle::{Broken, damage::Damage, excuse_if, feed::PROGRESS},
    process::Waiting,
    world::World,
};

impl World {
    /// Checks that a member refuses a page only with a reason. One other node that is away is no reason.
    pub(crate) fn check_feed_refusal(
        &mut self,
        node: usize,
        waiting: &Waiting,
        response: &Response,
    ) {
        let (Call::Feed(_), Response::Error(error)) = (&waiting.attempt.call, response) else {
            return;
        };
        let began = waiting.deadline.saturating_sub(waiting.attempt.budget);
        let since = began.saturating_sub(SETTLED);
        let nodes: Vec<usize> = (0..self.processes.len()).collect();
        let is_damaged =
            |it: &Damage| it.affects_directory(since) || it.affects_record(since, |_| true);
        let is_calm = !self.has_unreliable_link(&nodes, since)
            && self.options.has_usual_limits()
            && self.rings.is_stable()
            && self.health.changed.max(self.health.ring_changed) < since
            && self.health.refused_at.iter().all(|at| *at < Some(began))
            && !self.damages.iter().any(is_damaged);
        let has_long_timeout = waiting.attempt.budget >= BUDGET_MIN
            && !self.health.cancelled.contains(&waiting.attempt.serial);
        if error.code != ErrorCode::Unavailable {
            return;
        }
        let all = 0..self.processes.len();
        let present: Vec<usize> = all.filter(|other| !self.is_away(node, *other)).collect();
        let is_healthy = |one: &usize| {
            let hears = |other: &usize| self.hear_each_other(*one, *other, since);
            self.is_well(*one, Degree::HasRoom, since) && present.iter().all(hears)
        };
        let ring = &self.rings.newest().ring;
        if present.len() + 1 >= self.processes.len()
            && present.iter().all(is_healthy)
            && ring.members().len() >= 3
            && ring.member(self.processes[node].id).is_some()
            && !excuse_if(
                !has_long_timeout,
                PROGRESS,
                "the request was cancelled, or its timeout is short",
            )
            && !excuse_if(
                !is_calm,
                PROGRESS,
                "a fault, a limit or a ring change has affected a log",
            )
        {
            let detail = format!(
                "{} has a majority, and says: {error}",
                self.processes[node].name
            );
            self.rule(Err(Broken::new(PROGRESS, self.now, detail)));
        }
    }
}
