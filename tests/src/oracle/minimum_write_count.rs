//! A focused run must complete enough writes in its mode. Otherwise it would pass without checking anything.

use quorate_wire::{Mode, Response};

use super::Violation;
use crate::{clients::workload::Call, world::World};

const GUARANTEE: &str = "progress of a focused run";
const WRITES_MIN: u64 = 30;
/// The limit, in simulated nanoseconds, to which the fault phase is extended if too few writes succeed.
const DURATION_MAX: u64 = 160_000_000_000;
const SECOND: u64 = 1_000_000_000;

impl World {
    /// Counts a response if it acknowledges a write in the mode of a focused run.
    pub(crate) fn record_progress(&mut self, call: &Call, response: &Response) {
        let Some(focus) = &self.options.focus else {
            return;
        };
        let is_in_focus = match focus.mode {
            Mode::Siblings | Mode::Lww => matches!(call, Call::Write(_)),
            Mode::Counter => matches!(call, Call::Counter(_)),
            Mode::Document => matches!(call, Call::Document(_)),
            Mode::Strong => matches!(call, Call::Strong(..) | Call::RedisQueue(..)),
        };
        let is_written = matches!(response, Response::Written(_));
        self.focused_writes += u64::from(self.faults_on && is_in_focus && is_written);
    }

    /// Prolongs a focused run in which too few writes have succeeded, and fails it if that does not help.
    pub(crate) fn require_progress(&mut self) {
        while self.options.focus.is_some()
            && self.focused_writes < WRITES_MIN
            && self.violation.is_none()
        {
            if DURATION_MAX <= self.now {
                let detail = format!("only {} writes have succeeded", self.focused_writes);
                self.record_check(Err(Violation::new(GUARANTEE, self.now, detail)));
            }
            self.run_until(self.now + SECOND);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Options;

    #[test]
    fn swarm_test_run_fails_without_successful_writes() {
        let mut options = Options::fault_free(1);
        options.focus = Options::from_seed(1).focus;
        options.nodes = 1;
        options.workload.interval = SECOND;
        options.net.client_loss = 1_000_000;
        let violation = crate::run(options, false).violation;
        assert_eq!(
            violation.map(|violation| violation.guarantee),
            Some(GUARANTEE)
        );
    }
}
