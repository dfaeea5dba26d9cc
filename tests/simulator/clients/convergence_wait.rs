//! An operator who runs `cluster wait-converged` repeatedly, under load and faults.
//!
//! When a wait ends, each write that was acknowledged before it began must be on the disks of all its owners.

use std::time::Duration;

use quorate_wire::{ConvergenceTracker, MaintenanceReply, MaintenanceRequest, Response};

use crate::{
    clients::{
        history::{OpIndex, OpStatus, index_of},
        workload::CallOutcome,
    },
    oracle::{CheckResult, Violation, durability::SITE_LOST, exempt_if},
    world::{Event, World, rng::Rng},
};

const GUARANTEE: &str = "wait-converged (P5)";
/// The pause between two requests, in nanoseconds.
const POLL_INTERVAL: u64 = 250_000_000;

/// The state of the operator's wait.
#[derive(Debug)]
pub struct ConvergenceClient {
    rng: Rng,
    wait: ConvergenceTracker,
    /// When the wait sent its first request.
    began: Option<u64>,
    /// The writes that were acknowledged before this time are checked already.
    checked_until: u64,
    /// The serial number and send time of the pending request.
    in_flight: Option<(u64, u64)>,
    /// How many waits have ended.
    pub completed_waits: u64,
}

impl ConvergenceClient {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            rng: Rng::new(seed, 0xc04e),
            wait: ConvergenceTracker::default(),
            began: None,
            checked_until: 0,
            in_flight: None,
            completed_waits: 0,
        }
    }
}

impl World {
    /// Starts the operator in only a quarter of the runs, as its repairs would mask bugs in periodic repair.
    pub(crate) fn plan_convergence(&mut self) {
        if self.convergence.rng.chance(250_000) {
            self.queue.push(self.now + POLL_INTERVAL, Event::PollConvergence);
        }
    }

    /// Sends the operator's next request. Polling continues until fault injection ends.
    pub fn poll_convergence(&mut self) {
        if !self.faults_on {
            return;
        }
        let client = &mut self.convergence;
        client.began.get_or_insert(self.now);
        let request =
            MaintenanceRequest::Repair { bucket: None, start: client.wait.should_start_repair() };
        let node = client.rng.index(self.processes.len());
        self.convergence.in_flight =
            Some((self.send_admin_to(node, request.with_timeout(3_000)), self.now));
    }

    pub(crate) fn on_convergence_outcome(&mut self, serial: u64, outcome: &CallOutcome) {
        let client = &mut self.convergence;
        let Some((_, sent)) = client.in_flight.take_if(|(open, _)| *open == serial) else {
            return;
        };
        self.queue.push(self.now + POLL_INTERVAL, Event::PollConvergence);
        let [sent, received] = [sent, self.now].map(Duration::from_nanos);
        if let CallOutcome::Response(response, _) = outcome
            && let Response::Maintenance(MaintenanceReply::Repair(report)) = &**response
            && client.wait.has_converged(report, sent, received)
            && let Some(began) = client.began.take()
        {
            client.wait = ConvergenceTracker::default();
            client.completed_waits += 1;
            // Skip the check during a ring change: waiting for new owners is the job of `ring wait`.
            if self.rings.is_stable() && self.rings.newest().epoch.get() == report.epoch {
                self.record_check(self.check_converged(began));
                self.convergence.checked_until = began;
            }
        }
    }

    fn check_converged(&self, began: u64) -> CheckResult {
        let unchecked = self.convergence.checked_until..began;
        for (index, op) in (0..).map(OpIndex).zip(&self.history.ops) {
            if !matches!(op.outcome, OpStatus::Acknowledged { at } if unchecked.contains(&at)) {
                continue;
            }
            let owners = &self.layout.owners[index_of(op.key)];
            if let Some(node) = owners.iter().find(|node| !self.holds_write(**node, index))
                && !owners.iter().any(|node| self.exempts_copy(GUARANTEE, *node, op.key, began))
                && !exempt_if(op.may_be_lost(), GUARANTEE, SITE_LOST)
            {
                let name = &self.processes[*node].name;
                let detail = format!(
                    "the wait began at {began}, and {name} lacks {index:?} of key {}",
                    op.key
                );
                return Err(Violation::new(GUARANTEE, self.now, detail));
            }
        }
        Ok(())
    }
}
