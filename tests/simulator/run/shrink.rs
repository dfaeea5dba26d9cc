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
pub fn shrink(spec: RunSpec, report: Report, most: Duration) -> (RunSpec, Report) {
    let mut shrinker = Shrinker { spec, report, until: Instant::now() + most };
    shrinker.shorten();
    for knob in DisabledFaults::singletons() {
        let disabled = shrinker.spec.disabled.union(knob);
        if disabled != shrinker.spec.disabled {
            shrinker.attempt(RunSpec { disabled, ..shrinker.spec });
        }
    }
    shrinker.shorten();
    (shrinker.spec, shrinker.report)
}

struct Shrinker {
    spec: RunSpec,
    report: Report,
    until: Instant,
}

impl Shrinker {
    /// Runs the simpler `spec`, and keeps it if it still violates the same guarantee. Returns whether it was
    /// kept.
    fn attempt(&mut self, spec: RunSpec) -> bool {
        if self.until <= Instant::now() || spec.options() == self.spec.options() {
            return false;
        }
        let report = run_catching_panics(spec, false);
        let guarantee =
            |report: &Report| report.violation.as_ref().map(|violation| violation.guarantee);
        let same = guarantee(&report) == guarantee(&self.report);
        if same {
            self.spec = spec;
            self.report = report;
        }
        same
    }

    /// Shortens the fault phase to the time of the failure, and then repeatedly by a half or a quarter.
    fn shorten(&mut self) {
        let at = self.report.violation.as_ref().map_or(0, |violation| violation.at);
        let now = self.spec.options().duration / SECOND;
        let seconds = at / SECOND + 1;
        if seconds > 1 && seconds < now {
            self.attempt(RunSpec { seconds: Some(seconds), ..self.spec });
        }
        for _ in 0..8 {
            let now = self.spec.options().duration / SECOND;
            let halves = [now / 2, now * 3 / 4];
            let shorter = halves.into_iter().filter(|&seconds| seconds > 0 && seconds < now);
            let done = shorter.map(|seconds| RunSpec { seconds: Some(seconds), ..self.spec });
            let plans: Vec<RunSpec> = done.collect();
            if !plans.into_iter().any(|spec| self.attempt(spec)) {
                return;
            }
        }
    }
}
