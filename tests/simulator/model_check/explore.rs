//! A breadth-first search that visits each state once.

use std::{fmt, time::Instant};

use super::{
    cluster_model::{ModelState, ViolationKind},
    parameters::{ModelStep, SearchParams},
    version_set_pool::{Pool, PrehashedSet},
};

/// A violated guarantee, and a shortest history that leads to the violation.
#[derive(Debug)]
pub struct Counterexample {
    /// The name of the violated guarantee.
    pub guarantee: &'static str,
    /// The steps from the initial state to the violation.
    pub steps: Vec<ModelStep>,
}

/// The result of one search.
#[derive(Debug)]
pub struct SearchReport {
    /// The name of the combination of faults that was searched.
    pub fault_family: &'static str,
    /// Length of the longest histories searched.
    pub depth: usize,
    /// The number of distinct model states that the search visited.
    pub states: usize,
    /// The number of state transitions that the search tried.
    pub transitions: u64,
    /// The wall time that the search took, in seconds.
    pub seconds: f64,
    /// A history that loses an acknowledged write, if one was found. The search stops at the first.
    pub lost_write: Option<Counterexample>,
    /// The first history found in which two writes get the same dot.
    pub dot_reused: Option<Counterexample>,
    /// The first history found in which a retried request takes effect twice.
    pub applied_twice: Option<Counterexample>,
}

impl SearchReport {
    /// Returns the first violation of any kind.
    #[must_use]
    pub fn violation(&self) -> Option<&Counterexample> {
        let other = self.dot_reused.as_ref().or(self.applied_twice.as_ref());
        self.lost_write.as_ref().or(other)
    }
}

impl fmt::Display for Counterexample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} after {} steps: ", self.guarantee, self.steps.len())?;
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
            self.fault_family, self.depth, self.states, self.transitions, self.seconds
        )?;
        let findings = [&self.lost_write, &self.dot_reused, &self.applied_twice];
        let mut found = findings.into_iter().flatten();
        found.try_for_each(|finding| writeln!(f, "  {finding}"))
    }
}

/// For each state: its predecessor, and the step from there.
type Predecessors = Vec<(u32, ModelStep)>;

struct Explorer<'a> {
    params: &'a SearchParams<'a>,
    pool: Pool,
    visited: PrehashedSet,
    predecessors: Predecessors,
    report: SearchReport,
}

/// Searches until an acknowledged write is lost, or to the given depth.
pub(super) fn explore(params: &SearchParams<'_>, depth: usize) -> SearchReport {
    let started = Instant::now();
    let mut search = Explorer {
        params,
        pool: Pool::default(),
        visited: PrehashedSet::default(),
        predecessors: vec![(0, ModelStep::Sync { node: 0 })],
        report: SearchReport {
            fault_family: params.faults.name,
            depth: 0,
            states: 1,
            transitions: 0,
            seconds: 0.0,
            lost_write: None,
            dot_reused: None,
            applied_twice: None,
        },
    };
    search.visited.insert(ModelState::new().hash());
    let mut layer = vec![(0, ModelState::new())];
    for level in 1..=depth {
        if search.report.lost_write.is_some() {
            break;
        }
        layer = search.expand_layer(&layer, level < depth);
        search.report.depth = level;
    }
    search.report.states = search.visited.len();
    search.report.seconds = started.elapsed().as_secs_f64();
    search.report
}

impl Explorer<'_> {
    /// Expands one layer of the breadth-first search, and returns the new states. `keep` is false for the
    /// last layer, whose states are only checked.
    fn expand_layer(&mut self, layer: &[(u32, ModelState)], keep: bool) -> Vec<(u32, ModelState)> {
        let mut next = Vec::new();
        let mut actions = Vec::new();
        for (origin, state) in layer {
            state.actions(self.params, &mut actions);
            for action in &actions {
                self.report.transitions += 1;
                let mut after = *state;
                let changed = after.apply(self.params, &mut self.pool, *action);
                if !changed && !keep || !self.visited.insert(after.hash()) {
                    continue;
                }
                if changed && let Some(violation) = after.violation(self.params, &mut self.pool) {
                    self.record(violation, *origin, *action);
                    if violation == ViolationKind::LostWrite {
                        return next;
                    }
                }
                if keep {
                    let index =
                        u32::try_from(self.predecessors.len()).expect("fewer than 2^32 states");
                    self.predecessors.push((*origin, *action));
                    next.push((index, after));
                }
            }
        }
        next
    }

    fn record(&mut self, violation: ViolationKind, origin: u32, action: ModelStep) {
        let (slot, guarantee) = match violation {
            ViolationKind::LostWrite => (&mut self.report.lost_write, "acknowledged write lost"),
            ViolationKind::DotReused => (&mut self.report.dot_reused, "dot reused"),
            ViolationKind::AppliedTwice => {
                (&mut self.report.applied_twice, "request applied twice")
            }
        };
        if slot.is_some() {
            return;
        }
        let mut steps = vec![action];
        let mut at = origin;
        while at != 0 {
            let (before, action) = self.predecessors[usize::try_from(at).expect("indexes fit")];
            steps.push(action);
            at = before;
        }
        steps.reverse();
        *slot = Some(Counterexample { guarantee, steps });
    }
}
