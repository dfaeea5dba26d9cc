//! An operator who inspects the cluster during faults. As with any request, a node must respond exactly once
//! and in time. The contents of the reports are not checked.

use quorate_wire::{ExplainRequest, MaintenanceRequest, Request};

use crate::world::{Event, World, rng::Rng};

/// The approximate number of requests in a run.
const REQUESTS_PER_RUN: u64 = 20;
const TIMEOUT_MS: u32 = 1_000;

impl World {
    /// Requests a random report from a random node. More requests follow until the faults end.
    pub(crate) fn step_monitoring(&mut self) {
        if !self.faults_on || self.options.upgrades || self.options.sites.is_on() {
            return;
        }
        let mut rng = Rng::new(self.options.seed ^ self.now, 0x4e53);
        let (key, sort) = rng.pick(&self.layout.record_keys).key_and_sort_key();
        let request = match rng.below(10) {
            0 => Request::Ring,
            1 => MaintenanceRequest::Hints.with_timeout(TIMEOUT_MS),
            2 => MaintenanceRequest::Scrub { start: false }.with_timeout(TIMEOUT_MS),
            3..7 => Request::Status,
            _ => Request::Explain(ExplainRequest {
                bucket: self.options.bucket().to_owned(),
                key,
                sort: Some(sort),
                timeout_ms: TIMEOUT_MS,
            }),
        };
        self.send_admin_to(rng.index(self.processes.len()), request);
        let pause = 1 + rng.exponential(self.options.duration / REQUESTS_PER_RUN);
        self.queue.push(self.now + pause, Event::Monitor);
    }
}
