//! Makes a failing run smaller: shorter, and with fewer faults, as long as it breaks the same
//! promise.
//!
//! The search is greedy and limited by wall time. Every smaller run is a plan that can be repeated.

use std::time::{Duration, Instant};

use crate::run::{Report, replay::Plan, soak::guarded, without::Without};

const SECOND: u64 = 1_000_000_000;

/// Returns the smallest failing run found within the wall time `most`, and its report.
#[must_use]
pub fn shrink(plan: Plan, report: Report, most: Duration) -> (Plan, Report) {
    let mut shrinker = Shrinker {
        plan,
        report,
        until: Instant::now() + most,
    };
    shrinker.shorten();
    for knob in Without::each() {
        let without = shrinker.plan.without.and(knob);
        if without != shrinker.plan.without {
            shrinker.attempt(Plan {
                without,
                ..shrinker.plan
            });
        }
    }
    shrinker.shorten();
    (shrinker.plan, shrinker.report)
}

struct Shrinker {
    plan: Plan,
    report: Report,
    until: Instant,
}

impl Shrinker {
    /// Runs the simpler `plan`, and keeps it if it still violates the same guarantee. Returns whether it was
    /// kept.
    fn attempt(&mut self, plan: Plan) -> bool {
        if self.until <= Instant::now() || plan.options() == self.plan.options() {
            return false;
        }
        let report = guarded(plan, false);
        let promise = |report: &Report| report.broken.as_ref().map(|broken| broken.promise);
        let same = promise(&report) == promise(&self.report);
        if same {
            self.plan = plan;
            self.report = report;
        }
        same
    }

    /// Shortens the phase with faults: to the time of the failure, then again and again by a half
    /// or a quarter.
    fn shorten(&mut self) {
        let at = self.report.broken.as_ref().map_or(0, |broken| broken.at);
        let now = self.plan.options().duration / SECOND;
        let seconds = at / SECOND + 1;
        if seconds > 1 && seconds < now {
            self.attempt(Plan {
                seconds: Some(seconds),
                ..self.plan
            });
        }
        for _ in 0..8 {
            let now = self.plan.options().duration / SECOND;
            let halves = [now / 2, now * 3 / 4];
            let shorter = halves
                .into_iter()
                .filter(|&seconds| seconds > 0 && seconds < now);
            let done = shorter.map(|seconds| Plan {
                seconds: Some(seconds),
                ..self.plan
            });
            let plans: Vec<Plan> = done.collect();
            if !plans.into_iter().any(|plan| self.attempt(plan)) {
                return;
            }
        }
    }
}
