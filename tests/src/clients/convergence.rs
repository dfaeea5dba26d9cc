//! An operator who runs `cluster wait-converged` again and again, under load and faults.
//!
//! When a wait ends, each write that was acknowledged before it began must be on the disks of all its owners.

use std::time::Duration;

use quorate_wire::{ConvergenceWait, MaintenanceReply, MaintenanceRequest, Response};

use crate::{
    clients::{
        history::{OpIndex, OpStatus, index_of},
        workload::Heard,
    },
    oracle::{Broken, CheckResult, durability::SITE_LOST, excuse_if},
    world::{Event, World, rng::Rng},
};

const PROMISE: &str = "wait-converged (P5)";
/// The pause between two requests, in nanoseconds.
const PAUSE: u64 = 250_000_000;

/// The state of the operator's wait.
#[derive(Debug)]
pub struct ConvergenceClient {
    rng: Rng,
    wait: ConvergenceWait,
    /// When the wait sent its first request.
    began: Option<u64>,
    /// The writes that were acknowledged before this time are checked already.
    checked: u64,
    /// The serial number of the open request, and when it was sent.
    open: Option<(u64, u64)>,
    /// How many waits have ended.
    pub ended: u64,
}

impl ConvergenceClient {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            rng: Rng::new(seed, 0xc04e),
            wait: ConvergenceWait::default(),
            began: None,
            checked: 0,
            open: None,
            ended: 0,
        }
    }
}

impl World {
    /// Starts the operator in a quarter of the runs. Its repairs would hide faults of the periodic ones.
    pub(crate) fn plan_convergence(&mut self) {
        if self.convergence.rng.chance(250_000) {
            self.queue.plan(self.now + PAUSE, Event::Converge);
        }
    }

    /// Sends the operator's next request. More follow by themselves until the faults end.
    pub fn ask_whether_converged(&mut self) {
        if !self.faulty {
            return;
        }
        let client = &mut self.convergence;
        client.began.get_or_insert(self.now);
        let request = MaintenanceRequest::Repair {
            bucket: None,
            start: client.wait.wants_repair(),
        };
        let node = client.rng.index(self.processes.len());
        self.convergence.open = Some((self.ask_node(node, request.within(3_000)), self.now));
    }

    pub(crate) fn convergence_heard(&mut self, serial: u64, heard: &Heard) {
        let client = &mut self.convergence;
        let Some((_, sent)) = client.open.take_if(|(open, _)| *open == serial) else {
            return;
        };
        self.queue.plan(self.now + PAUSE, Event::Converge);
        let [sent, received] = [sent, self.now].map(Duration::from_nanos);
        if let Heard::Answer(response, _) = heard
            && let Response::Maintenance(MaintenanceReply::Repair(report)) = &**response
            && client.wait.is_over(report, sent, received)
            && let Some(began) = client.began.take()
        {
            client.wait = ConvergenceWait::default();
            client.ended += 1;
            // New owners get their data by a ring change, for which `ring wait` waits.
            if self.rings.is_stable() && self.rings.newest().epoch.get() == report.epoch {
                self.rule(self.check_converged(began));
                self.convergence.checked = began;
            }
        }
    }

    fn check_converged(&self, began: u64) -> CheckResult {
        let unchecked = self.convergence.checked..began;
        for (index, op) in (0..).map(OpIndex).zip(&self.history.ops) {
            if !matches!(op.outcome, OpStatus::Acknowledged { at } if unchecked.contains(&at)) {
                continue;
            }
            let owners = &self.layout.owners[index_of(op.key)];
            if let Some(node) = owners.iter().find(|node| !self.covers(**node, index))
                && !owners
                    .iter()
                    .any(|node| self.excuses_copy(PROMISE, *node, op.key, began))
                && !excuse_if(op.may_be_lost(), PROMISE, SITE_LOST)
            {
                let name = &self.processes[*node].name;
                let detail = format!(
                    "the wait began at {began}, and {name} lacks {index:?} of key {}",
                    op.key
                );
                return Err(Broken::new(PROMISE, self.now, detail));
            }
        }
        Ok(())
    }
}
