//! A focused run must complete enough writes in its mode. Otherwise it would pass without checking anything.

use quorate_ring::Phase;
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
        let has_faults = self.faults_on && !self.are_faults_paused_for_removal();
        self.focused_writes += u64::from(has_faults && is_in_focus && is_written);
    }

    /// True if a focused run still lacks writes after half of its time limit.
    fn lacks_writes_at_half_time(&self) -> bool {
        self.options.focus.is_some()
            && self.focused_writes < WRITES_MIN
            && DURATION_MAX / 2 <= self.now
    }

    /// Returns the factor by which the pauses between random faults are longer than the options say. Faults
    /// can be so frequent that a quorum is never up for as long as a write takes.
    pub(crate) fn fault_pause_factor(&self) -> u64 {
        if self.lacks_writes_at_half_time() { 4 } else { 1 }
    }

    /// True if a focused run still lacks writes after half of its time limit, and dead members remain.
    ///
    /// Keys may have no quorum until those members are removed, and frequent crashes can prevent the removal
    /// indefinitely. So random faults and those aimed at ring changes pause until it is complete, and writes
    /// do not count meanwhile.
    pub(crate) fn are_faults_paused_for_removal(&self) -> bool {
        if !self.lacks_writes_at_half_time() {
            return false;
        }
        let config = self.rings.newest();
        let is_removing = config.phase != Phase::Stable && !config.dead.is_empty();
        is_removing || !self.dead_members().is_empty()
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
    use std::sync::Arc;

    use super::*;
    use crate::{
        Options,
        test_cluster::{
            TestCluster,
            admin::{NodeChange, commit},
        },
    };

    #[test]
    fn run_without_writes_pauses_faults_until_dead_member_is_removed() {
        let mut options = Options::fault_free(1);
        options.focus = Options::from_seed(1).focus;
        let mut cluster = TestCluster::with_options(options);
        cluster.world.kill_permanently(4);
        assert!(!cluster.world.are_faults_paused_for_removal());
        cluster.world.run_until(DURATION_MAX / 2 + SECOND);
        assert!(cluster.world.are_faults_paused_for_removal());
        let digest = cluster.stage(0, &[(NodeChange::Remove, 4)]);
        cluster.ring_request(0, commit(&digest)).expect("a commit");
        let world = &mut cluster.world;
        let (config, pending) = (Arc::clone(world.rings.newest()), world.queue.pending());
        assert_eq!(config.phase, Phase::Moving);
        (world.faults_on, world.options.classes.ring_phase_faults) = (true, true);
        for _ in 0..10 {
            world.inject_ring_change_faults(&config);
        }
        assert_eq!(world.queue.pending(), pending, "no fault is aimed at the removal");
        world.options.classes.ring_phase_faults = false;
        cluster.wait_until_settled();
        assert!(!cluster.world.are_faults_paused_for_removal());
    }

    #[test]
    fn swarm_test_run_fails_without_successful_writes() {
        let mut options = Options::fault_free(1);
        options.focus = Options::from_seed(1).focus;
        options.nodes = 1;
        options.workload.interval = SECOND;
        options.net.client_loss = 1_000_000;
        let violation = crate::run(options, false).violation;
        assert_eq!(violation.map(|violation| violation.guarantee), Some(GUARANTEE));
    }
}
