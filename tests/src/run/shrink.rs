//! Shrinks a failing run to a shorter one with fewer faults that violates the same guarantee.
//!
//! The search is greedy and limited by wall time. Every candidate is a reproducible [`RunSpec`].

use std::time::{Duration, Instant};

use crate::run::{
    Report, disabled_faults::DisabledFaults, replay::RunSpec, soak::run_catching_panics,
};

const SECOND: u64 = 1_000_000_000;

/// Returns the smallest failing run found within the wall time `most`, and its report.
#[must_use]
pub fn shrink(plan: RunSpec, report: Report, most: Duration) -> (RunSpec, Report) {
    let mut shrinker = Shrinker {
        plan,
        report,
        until: Instant::now() + most,
    };
    shrinker.shorten();
    for knob in DisabledFaults::singletons() {
        let without = shrinker.plan.disabled.union(knob);
        if without != shrinker.plan.disabled {
            shrinker.attempt(RunSpec {
                disabled: without,
                ..shrinker.plan
            });
        }
    }
    shrinker.shorten();
    (shrinker.plan, shrinker.report)
}

struct Shrinker {
    plan: RunSpec,
    report: Report,
    until: Instant,
}

impl Shrinker {
    /// Runs the simpler `plan`, and keeps it if it still violates the same guarantee. Returns whether it was
    /// kept.
    fn attempt(&mut self, plan: RunSpec) -> bool {
        if self.until <= Instant::now() || plan.options() == self.plan.options() {
            return false;
        }
        let report = run_catching_panics(plan, false);
        let guarantee = |report: &Report| {
            report
                .violation
                .as_ref()
                .map(|violation| violation.guarantee)
        };
        let same = guarantee(&report) == guarantee(&self.report);
        if same {
            self.plan = plan;
            self.report = report;
        }
        same
    }

    /// Shortens the fault phase to the time of the failure, and then repeatedly by a half or a quarter.
    fn shorten(&mut self) {
        let at = self
            .report
            .violation
            .as_ref()
            .map_or(0, |violation| violation.at);
        let now = self.plan.options().duration / SECOND;
        let seconds = at / SECOND + 1;
        if seconds > 1 && seconds < now {
            self.attempt(RunSpec {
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
            let done = shorter.map(|seconds| RunSpec {
                seconds: Some(seconds),
                ..self.plan
            });
            let plans: Vec<RunSpec> = done.collect();
            if !plans.into_iter().any(|plan| self.attempt(plan)) {
                return;
            }
        }
    }
}
