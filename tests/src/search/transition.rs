//! Searches every history of a key whose owners change: no acknowledged write is lost (P1) or
//! missed by a quorum read (P3), even if nodes are slow, outdated, or stop for ever.
//!
//! This is a model of the rules, not of the code. There are three old owners, of which one or two
//! are replaced. One write is enough, because writes do not affect each other here. Its coordinator
//! may know any ring so far, and learn newer ones at any time. Each node adopts each ring at its
//! own time. The change is committed step by step, or aborted. Lost messages and dead processes are
//! steps that are never taken. One node may lose its disk. Then it answers no reads and sends no
//! data, and an acknowledged write must survive if another node that confirmed it kept its disk. A
//! read is tried in every state, with every ring. The number of states is finite, and all are
//! searched.
//!
//! Without any one of the rules, some history breaks a promise. So each rule is needed. The code
//! also waits until all nodes concerned have adopted a change before reads ask the new owners. A
//! single key does not need that, so the model leaves it out and covers more histories.

use std::{
    fmt,
    hash::{Hash as _, Hasher as _},
    time::Instant,
};

use xxhash_rust::xxh3::Xxh3Default;

use super::pool::HashedSet;

const NODES: usize = 5;
const OLD: NodeSet = 0b00111;
const N: u32 = 3;
const STABLE: u8 = 1;
const MOVING: u8 = 2;
const SWITCHED: u8 = 3;
const SETTLED: u8 = 4;

/// A set of nodes, a bit for each.
type NodeSet = u8;

/// The rules of a ring change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransitionRule {
    /// A replica refuses requests of a ring older than its own.
    Fencing,
    /// A key's new replica copies the data of N - W + 1 old replicas, so that it gets every acknowledged
    /// write.
    PullFromEnough,
    /// A new owner pulls from an old owner only after that owner has adopted the change.
    PullFromAdopted,
    /// While both rings are in force, a write needs a quorum in each.
    TwoQuorums,
    /// The change ends only when N - R + 1 old owners know that reads ask the new owners.
    AwaitReaders,
    /// A former owner deletes its record only after the change has ended.
    DeleteLast,
    /// A former owner deletes its record only when every owner has its contents.
    DeliverFirst,
    /// A node remembers the ring that it has adopted when it restarts.
    DurableAdoption,
}

impl TransitionRule {
    /// All rules.
    pub const ALL: [Self; 8] = [
        Self::Fencing,
        Self::PullFromEnough,
        Self::PullFromAdopted,
        Self::TwoQuorums,
        Self::AwaitReaders,
        Self::DeleteLast,
        Self::DeliverFirst,
        Self::DurableAdoption,
    ];
}

/// The parameters of one search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OwnerChange {
    /// Replicas that must answer a read.
    pub r: u32,
    /// Replicas that must confirm a write.
    pub w: u32,
    /// Old owners that are replaced: one or two.
    pub replaced: u32,
    /// Whether a node may lose its disk.
    pub loss: bool,
    /// The rule of ring changes that the search leaves out, to show that it is needed.
    pub without: Option<TransitionRule>,
}

/// One step of a history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the numbers are nodes and epochs")]
pub enum TransitionStep {
    Commit,
    Abort,
    Adopt { node: u8, epoch: u8 },
    Lose { node: u8 },
    Forget { node: u8 },
    Begin { epoch: u8 },
    Replan { epoch: u8 },
    Write { node: u8 },
    Pull { by: u8, from: u8 },
    Deliver { from: u8, to: u8 },
    Delete { node: u8 },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
struct TransitionState {
    /// The epoch of the newest ring that the members agreed on.
    chosen: u8,
    aborted: bool,
    /// For each node: the epoch of the ring that it has adopted.
    adopted: [u8; NODES],
    /// The nodes that hold the write.
    holders: NodeSet,
    /// The nodes that have lost their disk.
    lost: NodeSet,
    /// For each node: the old replicas from which it has copied the key's data.
    pulled: [NodeSet; NODES],
    /// The epoch of the ring that the write's coordinator knows; zero before the write begins.
    view: u8,
    /// The nodes that have confirmed the write.
    acks: NodeSet,
    acked: bool,
}

/// The result of a search.
#[derive(Debug)]
pub struct TransitionResult {
    /// The parameters of the ring change that was searched.
    pub change: OwnerChange,
    /// The number of distinct model states that the search visited.
    pub states: usize,
    /// The wall time that the search took, in seconds.
    pub seconds: f64,
    /// A shortest history that breaks a promise, with that promise.
    pub broken: Option<(&'static str, Vec<TransitionStep>)>,
}

impl fmt::Display for TransitionResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let OwnerChange { r, w, replaced, .. } = self.change;
        write!(
            f,
            "r = {r}, w = {w}, {replaced} of 3 owners replaced: {} states, {:.1} s",
            self.states, self.seconds
        )?;
        if let Some((what, steps)) = &self.broken {
            write!(f, "; {what} after {} steps: {steps:?}", steps.len())?;
        }
        Ok(())
    }
}

/// Searches ring changes with the usual quorums. `without` leaves out a rule.
#[must_use]
pub fn transitions(without: Option<TransitionRule>) -> Vec<TransitionResult> {
    let quorums = [(2, 2), (3, 1), (1, 3)];
    let changes = [1, 2].into_iter().flat_map(|replaced| {
        quorums.into_iter().map(move |(r, w)| OwnerChange {
            r,
            w,
            replaced,
            loss: replaced == 1,
            without,
        })
    });
    changes.map(|change| change.search()).collect()
}

impl OwnerChange {
    /// Searches all histories of one change.
    ///
    /// # Panics
    ///
    /// If there are more than four thousand million states.
    #[must_use]
    pub fn search(&self) -> TransitionResult {
        let begun = Instant::now();
        let first = TransitionState {
            chosen: STABLE,
            adopted: [STABLE; NODES],
            ..TransitionState::default()
        };
        let mut known = HashedSet::default();
        known.insert(first.name());
        let mut states = vec![first];
        let mut origins: Vec<(u32, TransitionStep)> = vec![(0, TransitionStep::Commit)];
        let mut at = 0;
        let mut steps = Vec::new();
        let mut broken = None;
        while at < states.len() && broken.is_none() {
            let state = states[at];
            self.steps(&state, &mut steps);
            for &step in &steps {
                let mut next = state;
                self.take(&mut next, step);
                if !known.insert(next.name()) {
                    continue;
                }
                states.push(next);
                origins.push((u32::try_from(at).expect("memory ends first"), step));
                if let Some(what) = self.check(&next) {
                    broken = Some((what, way(&origins)));
                    break;
                }
            }
            at += 1;
        }
        TransitionResult {
            change: *self,
            states: states.len(),
            seconds: begun.elapsed().as_secs_f64(),
            broken,
        }
    }

    fn needs(&self, need: TransitionRule) -> bool {
        self.without != Some(need)
    }

    fn coming(&self) -> NodeSet {
        OLD << self.replaced
    }

    /// Returns the owners of the key after the change.
    fn last(&self, state: &TransitionState) -> NodeSet {
        if state.aborted { OLD } else { self.coming() }
    }

    /// Returns the two sets of owners in which a write needs its quorum under this ring.
    fn writing(&self, state: &TransitionState, epoch: u8) -> (NodeSet, NodeSet) {
        match epoch {
            STABLE => (OLD, OLD),
            SWITCHED if state.aborted => (OLD, OLD),
            MOVING | SWITCHED => (OLD, self.coming()),
            _ => (self.coming(), self.coming()),
        }
    }

    fn reading(&self, state: &TransitionState, epoch: u8) -> NodeSet {
        match epoch {
            STABLE | MOVING => OLD,
            SWITCHED if state.aborted => OLD,
            _ => self.coming(),
        }
    }

    fn steps(&self, state: &TransitionState, steps: &mut Vec<TransitionStep>) {
        steps.clear();
        if self.may_commit(state) {
            steps.push(TransitionStep::Commit);
        }
        if state.chosen == MOVING {
            steps.push(TransitionStep::Abort);
        }
        for node in each(OLD | self.coming()) {
            let own = state.adopted[usize::from(node)];
            steps.extend(
                (own + 1..=state.chosen).map(|epoch| TransitionStep::Adopt { node, epoch }),
            );
            if own != STABLE && !self.needs(TransitionRule::DurableAdoption) {
                steps.push(TransitionStep::Forget { node });
            }
            if self.loss && state.lost == 0 {
                steps.push(TransitionStep::Lose { node });
            }
            if self.may_delete(state, node) {
                steps.push(TransitionStep::Delete { node });
            }
        }
        if state.view == 0 {
            steps.extend((STABLE..=state.chosen).map(|epoch| TransitionStep::Begin { epoch }));
        } else if !state.acked {
            steps.extend(
                (state.view + 1..=state.chosen).map(|epoch| TransitionStep::Replan { epoch }),
            );
            let (one, other) = self.writing(state, state.view);
            let open = (one | other) & !state.acks;
            let takes = |node: &u8| !self.is_fenced(state, *node, state.view);
            steps.extend(
                each(open)
                    .filter(takes)
                    .map(|node| TransitionStep::Write { node }),
            );
        }
        for by in each(self.coming() & !OLD) {
            if state.adopted[usize::from(by)] == MOVING {
                let ready = |from: &u8| {
                    let adopted = MOVING <= state.adopted[usize::from(*from)];
                    adopted || !self.needs(TransitionRule::PullFromAdopted)
                };
                let open = OLD & !state.pulled[usize::from(by)] & !state.lost;
                steps.extend(
                    each(open)
                        .filter(ready)
                        .map(|from| TransitionStep::Pull { by, from }),
                );
            }
        }
        self.deliveries(state, steps);
    }

    /// A former owner sends its record to the owners that lack it.
    fn deliveries(&self, state: &TransitionState, steps: &mut Vec<TransitionStep>) {
        let last = self.last(state);
        let over = if state.aborted { SWITCHED } else { SETTLED };
        for from in each(state.holders & !last) {
            if state.adopted[usize::from(from)] == over {
                let lacking = each(last & !state.holders);
                steps.extend(lacking.map(|to| TransitionStep::Deliver { from, to }));
            }
        }
    }

    fn may_commit(&self, state: &TransitionState) -> bool {
        let adopted = |nodes: NodeSet, epoch: u8| {
            let nodes = each(nodes).filter(|node| epoch <= state.adopted[usize::from(*node)]);
            u32::try_from(nodes.count()).expect("a few nodes")
        };
        match state.chosen {
            STABLE => true,
            MOVING => {
                let enough = if self.needs(TransitionRule::PullFromEnough) {
                    N - self.w + 1
                } else {
                    0
                };
                let full = |node| enough <= state.pulled[usize::from(node)].count_ones();
                each(self.coming() & !OLD).all(full)
            }
            SWITCHED if !state.aborted => {
                let known = N - self.r < adopted(OLD, SWITCHED);
                known || !self.needs(TransitionRule::AwaitReaders)
            }
            _ => false,
        }
    }

    fn may_delete(&self, state: &TransitionState, node: u8) -> bool {
        let last = self.last(state);
        let bit = 1 << node;
        if state.holders & bit == 0 || last & bit != 0 {
            return false;
        }
        let over = match (state.aborted, self.needs(TransitionRule::DeleteLast)) {
            (true, true) => SWITCHED,
            (false, true) => SETTLED,
            (_, false) => MOVING,
        };
        let all_have = last & !state.holders == 0;
        over <= state.adopted[usize::from(node)]
            && (all_have || !self.needs(TransitionRule::DeliverFirst))
    }

    fn is_fenced(&self, state: &TransitionState, node: u8, view: u8) -> bool {
        self.needs(TransitionRule::Fencing) && view < state.adopted[usize::from(node)]
    }

    fn take(&self, state: &mut TransitionState, step: TransitionStep) {
        match step {
            TransitionStep::Commit => state.chosen += 1,
            TransitionStep::Abort => (state.chosen, state.aborted) = (SWITCHED, true),
            TransitionStep::Adopt { node, epoch } => state.adopted[usize::from(node)] = epoch,
            TransitionStep::Lose { node } => {
                state.lost |= 1 << node;
                state.holders &= !(1 << node);
            }
            TransitionStep::Forget { node } => state.adopted[usize::from(node)] = STABLE,
            TransitionStep::Begin { epoch } => state.view = epoch,
            TransitionStep::Replan { epoch } => {
                state.view = epoch;
                let (one, other) = self.writing(state, epoch);
                state.acks &= one | other;
                self.count(state);
            }
            TransitionStep::Write { node } => {
                // A node with an older ring adopts the coordinator's ring first.
                let own = &mut state.adopted[usize::from(node)];
                *own = (*own).max(state.view);
                state.holders |= 1 << node;
                state.acks |= 1 << node;
                self.count(state);
            }
            TransitionStep::Pull { by, from } => {
                state.pulled[usize::from(by)] |= 1 << from;
                if state.holders & 1 << from != 0 {
                    state.holders |= 1 << by;
                }
            }
            TransitionStep::Deliver { to, .. } => state.holders |= 1 << to,
            TransitionStep::Delete { node } => state.holders &= !(1 << node),
        }
    }

    fn count(&self, state: &mut TransitionState) {
        let (one, other) = self.writing(state, state.view);
        let within = |set: NodeSet| self.w <= (state.acks & set).count_ones();
        state.acked = if self.needs(TransitionRule::TwoQuorums) {
            within(one) && within(other)
        } else {
            within(one | other)
        };
    }

    fn check(&self, state: &TransitionState) -> Option<&'static str> {
        if !state.acked {
            return None;
        }
        if state.holders == 0 && state.acks & !state.lost != 0 {
            return Some("an acknowledged write is lost");
        }
        let overlooked = (STABLE..=state.chosen).any(|view| {
            let asked = each(self.reading(state, view) & !state.holders & !state.lost);
            let answer = asked.filter(|node| !self.is_fenced(state, *node, view));
            self.r <= u32::try_from(answer.count()).expect("a few nodes")
        });
        overlooked.then_some("a quorum read overlooks an acknowledged write")
    }
}

impl TransitionState {
    /// Returns a hash that identifies the state.
    fn name(&self) -> u64 {
        let mut hasher = Xxh3Default::new();
        self.hash(&mut hasher);
        hasher.finish()
    }
}

fn each(nodes: NodeSet) -> impl Iterator<Item = u8> {
    (0..8).filter(move |node| nodes & 1 << node != 0)
}

/// Returns the steps that lead from the initial state to the last state found.
fn way(origins: &[(u32, TransitionStep)]) -> Vec<TransitionStep> {
    let mut steps = Vec::new();
    let mut at = origins.len() - 1;
    while at != 0 {
        let (before, step) = origins[at];
        steps.push(step);
        at = usize::try_from(before).expect("an index");
    }
    steps.reverse();
    steps
}
