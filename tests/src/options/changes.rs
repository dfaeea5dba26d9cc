//! Runs that are made for ring changes: a node is lost for good, and strong keys are owed answers.

use quorate_ring::Phase;

use super::{Classes, Extras, MS, Options};
use crate::world::rng::Rng;

/// When a node dies for good.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// At a random moment.
    AnyTime,
    /// Just after a ring change has reached this step.
    In(Phase),
}

impl Options {
    /// If messages arrive in time, clients of strong keys have enough patience to be owed answers. In
    /// some of these runs, the ring changes all the time, and little else goes wrong.
    pub(super) fn with_patient_strong_clients(mut self) -> Self {
        let mut rng = Rng::new(self.seed, 0x0931);
        // Where tombstones go at once, requests have to be short.
        let strong = &self.strong;
        if !self.delivers_in_time() || strong.late > 0 || strong.timeout_ms < 1_500 {
            return self;
        }
        self.strong.timeout_ms = 3_000;
        if self.strong.clients > 0 && rng.chance(400_000) {
            self.classes = Classes {
                crash: rng.chance(500_000),
                partition: rng.chance(300_000),
                ..Classes::default()
            };
            self.extras = Extras::NONE;
            self.strong.harm = 0;
            self.nemesis.interval = rng.between(5_000, 10_000) * MS;
            self.spare = self.spare.max(1 + rng.index(3));
            self.ring_interval = Some(rng.between(300, 1_500) * MS);
        }
        self
    }

    /// In half of the runs with ring changes, a node dies for good, unless another disk loses data.
    pub(super) fn with_lost_nodes(mut self) -> Self {
        let mut rng = Rng::new(self.seed, 0x0932);
        let is_sound = self.extras == Extras::NONE && !self.classes.harm_records();
        if self.ring_interval.is_some() && is_sound && rng.chance(500_000) {
            let steps = [Phase::Moving, Phase::Switched, Phase::Stable].map(Loss::In);
            self.loss = Some(*rng.pick(&[&steps[..], &[Loss::AnyTime]].concat()));
            self.workload.w_min = 2;
        }
        self
    }
}
