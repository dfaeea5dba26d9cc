//! A breadth-first search that visits each state once.

use std::{fmt, time::Instant};

use super::{
    pool::{HashedSet, Pool},
    setting::{Action, Setting},
    world::{ModelState, Violation},
};

/// A broken promise, and a shortest history that leads to it.
#[derive(Debug)]
pub struct Finding {
    /// The name of the violated guarantee.
    pub what: &'static str,
    /// The steps that lead to the broken promise.
    pub steps: Vec<Action>,
}

/// The result of one search.
#[derive(Debug)]
pub struct SearchReport {
    /// The name of the combination of faults that was searched.
    pub family: &'static str,
    /// Length of the longest histories searched.
    pub depth: usize,
    /// The number of distinct model states that the search visited.
    pub states: usize,
    /// The number of state transitions that the search tried.
    pub transitions: u64,
    /// The wall time that the search took, in seconds.
    pub seconds: f64,
    /// A history that loses an acknowledged write, if one was found. The search stops at the first.
    pub lost: Option<Finding>,
    /// The first history found in which two writes get the same dot.
    pub dot_reused: Option<Finding>,
    /// The first history found in which a retried request takes effect twice.
    pub applied_twice: Option<Finding>,
}

impl SearchReport {
    /// Returns the first broken promise of any kind.
    #[must_use]
    pub fn broken(&self) -> Option<&Finding> {
        let other = self.dot_reused.as_ref().or(self.applied_twice.as_ref());
        self.lost.as_ref().or(other)
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} after {} steps: ", self.what, self.steps.len())?;
        for (index, step) in self.steps.iter().enumerate() {
            let comma = if index == 0 { "" } else { "; " };
            write!(f, "{comma}{step}")?;
        }
        Ok(())
    }
}

impl fmt::Display for SearchReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{}: depth {}, {} states, {} steps, {:.1} s",
            self.family, self.depth, self.states, self.transitions, self.seconds
        )?;
        let findings = [&self.lost, &self.dot_reused, &self.applied_twice];
        let mut found = findings.into_iter().flatten();
        found.try_for_each(|finding| writeln!(f, "  {finding}"))
    }
}

/// For each state: its predecessor, and the step from there.
type Origins = Vec<(u32, Action)>;

struct Explorer<'a> {
    setting: &'a Setting<'a>,
    pool: Pool,
    seen: HashedSet,
    origins: Origins,
    report: SearchReport,
}

/// Searches until an acknowledged write is lost, or to the given depth.
pub(super) fn explore(setting: &Setting<'_>, depth: usize) -> SearchReport {
    let started = Instant::now();
    let mut search = Explorer {
        setting,
        pool: Pool::default(),
        seen: HashedSet::default(),
        origins: vec![(0, Action::Sync { node: 0 })],
        report: SearchReport {
            family: setting.faults.name,
            depth: 0,
            states: 1,
            transitions: 0,
            seconds: 0.0,
            lost: None,
            dot_reused: None,
            applied_twice: None,
        },
    };
    search.seen.insert(ModelState::new().hash());
    let mut layer = vec![(0, ModelState::new())];
    for level in 1..=depth {
        if search.report.lost.is_some() {
            break;
        }
        layer = search.deepen(&layer, level < depth);
        search.report.depth = level;
    }
    search.report.states = search.seen.len();
    search.report.seconds = started.elapsed().as_secs_f64();
    search.report
}

impl Explorer<'_> {
    /// Expands one layer of the breadth-first search, and returns the new states. `keep` is false for the
    /// last layer, whose states are only checked.
    fn deepen(&mut self, layer: &[(u32, ModelState)], keep: bool) -> Vec<(u32, ModelState)> {
        let mut next = Vec::new();
        let mut actions = Vec::new();
        for (origin, state) in layer {
            state.actions(self.setting, &mut actions);
            for action in &actions {
                self.report.transitions += 1;
                let mut after = *state;
                let changed = after.apply(self.setting, &mut self.pool, *action);
                if !changed && !keep || !self.seen.insert(after.hash()) {
                    continue;
                }
                if changed && let Some(broken) = after.broken(self.setting, &mut self.pool) {
                    self.record(broken, *origin, *action);
                    if broken == Violation::Lost {
                        return next;
                    }
                }
                if keep {
                    let index = u32::try_from(self.origins.len()).expect("memory ends first");
                    self.origins.push((*origin, *action));
                    next.push((index, after));
                }
            }
        }
        next
    }

    fn record(&mut self, broken: Violation, origin: u32, action: Action) {
        let (slot, what) = match broken {
            Violation::Lost => (&mut self.report.lost, "acknowledged write lost"),
            Violation::DotReused => (&mut self.report.dot_reused, "dot minted twice"),
            Violation::AppliedTwice => (&mut self.report.applied_twice, "request applied twice"),
        };
        if slot.is_some() {
            return;
        }
        let mut steps = vec![action];
        let mut at = origin;
        while at != 0 {
            let (before, action) = self.origins[usize::try_from(at).expect("indexes fit")];
            steps.push(action);
            at = before;
        }
        steps.reverse();
        *slot = Some(Finding { what, steps });
    }
}
