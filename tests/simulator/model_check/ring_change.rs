//! Model-checks a change of a key's owners: no acknowledged write is lost (P1) or missed by a quorum read
//! (P3), even if nodes are slow, have an outdated ring, or stop permanently.
//!
//! This models the protocol, not the code. One or two of three owners are replaced. One write suffices,
//! because writes are independent here. Its coordinator may start with any ring agreed so far, and every node
//! adopts newer rings at arbitrary times. The change is committed phase by phase, or aborted. Lost messages
//! and dead processes correspond to steps that are never taken. One node may lose its disk, after which it
//! serves no reads or transfers; an acknowledged write must survive if another node that confirmed it kept
//! its disk. A read is tried in every state, with every ring. The state space is finite, and is searched
//! completely.
//!
//! Every rule is necessary: without it, some history violates a guarantee. The code also waits for all
//! participants to adopt a change before reads switch to the new owners. A single key does not need that, so
//! the model omits it and covers more histories.

use std::{
    fmt,
    hash::{Hash as _, Hasher as _},
    time::Instant,
};

use xxhash_rust::xxh3::Xxh3Default;

use super::version_set_pool::PrehashedSet;

const NODES: usize = 5;
const OLD_OWNERS: NodeSet = 0b00111;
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
    /// A replica rejects requests made under an older ring than its own.
    Fencing,
    /// A key's new replica copies the data of N - W + 1 old replicas, so that it gets every acknowledged
    /// write.
    PullFromEnough,
    /// A new owner pulls from an old owner only after that owner has adopted the change.
    PullFromAdopted,
    /// While both rings are in force, a write needs a quorum in each.
    TwoQuorums,
    /// The change ends only when N - R + 1 old owners know that reads have switched to the new owners.
    AwaitReaders,
    /// A former owner deletes its record only after the change has ended.
    DeleteLast,
    /// A former owner deletes its record only when every current owner has a copy.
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
    /// Replicas that must respond to a read.
    pub r: u32,
    /// Replicas that must confirm a write.
    pub w: u32,
    /// Old owners that are replaced: one or two.
    pub replaced: u32,
    /// Whether a node may lose its disk.
    pub loss: bool,
    /// The rule of ring changes that the search leaves out, to show that it is needed.
    pub omitted_rule: Option<TransitionRule>,
}

/// One step of a history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the numbers are nodes and epochs")]
pub enum TransitionStep {
    Commit,
    Abort,
    Adopt { node: u8, epoch: u8 },
    LoseDisk { node: u8 },
    ForgetRing { node: u8 },
    BeginWrite { epoch: u8 },
    Replan { epoch: u8 },
    Write { node: u8 },
    Pull { by: u8, from: u8 },
    Deliver { from: u8, to: u8 },
    Delete { node: u8 },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
struct TransitionState {
    /// The epoch of the newest ring that the members agreed on.
    agreed_epoch: u8,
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
    writer_epoch: u8,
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
    /// The violated guarantee, and a shortest history that violates it.
    pub violation: Option<(&'static str, Vec<TransitionStep>)>,
}

impl fmt::Display for TransitionResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let OwnerChange { r, w, replaced, .. } = self.change;
        write!(
            f,
            "r = {r}, w = {w}, {replaced} of 3 owners replaced: {} states, {:.1} s",
            self.states, self.seconds
        )?;
        if let Some((problem, steps)) = &self.violation {
            write!(f, "; {problem} after {} steps: {steps:?}", steps.len())?;
        }
        Ok(())
    }
}

/// Searches ring changes with the usual quorums. `omitted_rule` leaves out a rule.
#[must_use]
pub fn transitions(omitted_rule: Option<TransitionRule>) -> Vec<TransitionResult> {
    let quorums = [(2, 2), (3, 1), (1, 3)];
    let changes = [1, 2].into_iter().flat_map(|replaced| {
        quorums.into_iter().map(move |(r, w)| OwnerChange {
            r,
            w,
            replaced,
            loss: replaced == 1,
            omitted_rule,
        })
    });
    changes.map(|change| change.search()).collect()
}

impl OwnerChange {
    /// Searches all histories of one change.
    ///
    /// # Panics
    ///
    /// If there are more than `u32::MAX` states.
    #[must_use]
    pub fn search(&self) -> TransitionResult {
        let begun = Instant::now();
        let first = TransitionState {
            agreed_epoch: STABLE,
            adopted: [STABLE; NODES],
            ..TransitionState::default()
        };
        let mut known = PrehashedSet::default();
        known.insert(first.fingerprint());
        let mut states = vec![first];
        let mut origins: Vec<(u32, TransitionStep)> = vec![(0, TransitionStep::Commit)];
        let mut at = 0;
        let mut steps = Vec::new();
        let mut violation = None;
        while at < states.len() && violation.is_none() {
            let state = states[at];
            self.enabled_steps(&state, &mut steps);
            for &step in &steps {
                let mut next = state;
                self.apply(&mut next, step);
                if !known.insert(next.fingerprint()) {
                    continue;
                }
                states.push(next);
                origins.push((u32::try_from(at).expect("fewer than 2^32 states"), step));
                if let Some(problem) = self.check(&next) {
                    violation = Some((problem, trace_back(&origins)));
                    break;
                }
            }
            at += 1;
        }
        TransitionResult {
            change: *self,
            states: states.len(),
            seconds: begun.elapsed().as_secs_f64(),
            violation,
        }
    }

    fn uses_rule(&self, rule: TransitionRule) -> bool {
        self.omitted_rule != Some(rule)
    }

    fn new_owners(&self) -> NodeSet {
        OLD_OWNERS << self.replaced
    }

    /// Returns the owners of the key after the change.
    fn final_owners(&self, state: &TransitionState) -> NodeSet {
        if state.aborted { OLD_OWNERS } else { self.new_owners() }
    }

    /// Returns the two sets of owners in which a write needs its quorum under this ring.
    fn write_owners(&self, state: &TransitionState, epoch: u8) -> (NodeSet, NodeSet) {
        match epoch {
            STABLE => (OLD_OWNERS, OLD_OWNERS),
            SWITCHED if state.aborted => (OLD_OWNERS, OLD_OWNERS),
            MOVING | SWITCHED => (OLD_OWNERS, self.new_owners()),
            _ => (self.new_owners(), self.new_owners()),
        }
    }

    fn read_owners(&self, state: &TransitionState, epoch: u8) -> NodeSet {
        match epoch {
            STABLE | MOVING => OLD_OWNERS,
            SWITCHED if state.aborted => OLD_OWNERS,
            _ => self.new_owners(),
        }
    }

    fn enabled_steps(&self, state: &TransitionState, steps: &mut Vec<TransitionStep>) {
        steps.clear();
        if self.may_commit(state) {
            steps.push(TransitionStep::Commit);
        }
        if state.agreed_epoch == MOVING {
            steps.push(TransitionStep::Abort);
        }
        for node in nodes_in(OLD_OWNERS | self.new_owners()) {
            let own = state.adopted[usize::from(node)];
            steps.extend(
                (own + 1..=state.agreed_epoch).map(|epoch| TransitionStep::Adopt { node, epoch }),
            );
            if own != STABLE && !self.uses_rule(TransitionRule::DurableAdoption) {
                steps.push(TransitionStep::ForgetRing { node });
            }
            if self.loss && state.lost == 0 {
                steps.push(TransitionStep::LoseDisk { node });
            }
            if self.may_delete(state, node) {
                steps.push(TransitionStep::Delete { node });
            }
        }
        if state.writer_epoch == 0 {
            steps.extend(
                (STABLE..=state.agreed_epoch).map(|epoch| TransitionStep::BeginWrite { epoch }),
            );
        } else if !state.acked {
            steps.extend(
                (state.writer_epoch + 1..=state.agreed_epoch)
                    .map(|epoch| TransitionStep::Replan { epoch }),
            );
            let (one, other) = self.write_owners(state, state.writer_epoch);
            let open = (one | other) & !state.acks;
            let takes = |node: &u8| !self.is_fenced(state, *node, state.writer_epoch);
            steps.extend(nodes_in(open).filter(takes).map(|node| TransitionStep::Write { node }));
        }
        for by in nodes_in(self.new_owners() & !OLD_OWNERS) {
            if state.adopted[usize::from(by)] == MOVING {
                let ready = |from: &u8| {
                    let adopted = MOVING <= state.adopted[usize::from(*from)];
                    adopted || !self.uses_rule(TransitionRule::PullFromAdopted)
                };
                let open = OLD_OWNERS & !state.pulled[usize::from(by)] & !state.lost;
                steps.extend(
                    nodes_in(open).filter(ready).map(|from| TransitionStep::Pull { by, from }),
                );
            }
        }
        self.deliveries(state, steps);
    }

    /// Adds the handoff steps, in which a former owner sends its record to an owner that lacks it.
    fn deliveries(&self, state: &TransitionState, steps: &mut Vec<TransitionStep>) {
        let last = self.final_owners(state);
        let over = if state.aborted { SWITCHED } else { SETTLED };
        for from in nodes_in(state.holders & !last) {
            if state.adopted[usize::from(from)] == over {
                let lacking = nodes_in(last & !state.holders);
                steps.extend(lacking.map(|to| TransitionStep::Deliver { from, to }));
            }
        }
    }

    fn may_commit(&self, state: &TransitionState) -> bool {
        let adopted = |nodes: NodeSet, epoch: u8| {
            let nodes = nodes_in(nodes).filter(|node| epoch <= state.adopted[usize::from(*node)]);
            u32::try_from(nodes.count()).expect("a few nodes")
        };
        match state.agreed_epoch {
            STABLE => true,
            MOVING => {
                let enough =
                    if self.uses_rule(TransitionRule::PullFromEnough) { N - self.w + 1 } else { 0 };
                let full = |node| enough <= state.pulled[usize::from(node)].count_ones();
                nodes_in(self.new_owners() & !OLD_OWNERS).all(full)
            }
            SWITCHED if !state.aborted => {
                let known = N - self.r < adopted(OLD_OWNERS, SWITCHED);
                known || !self.uses_rule(TransitionRule::AwaitReaders)
            }
            _ => false,
        }
    }

    fn may_delete(&self, state: &TransitionState, node: u8) -> bool {
        let last = self.final_owners(state);
        let bit = 1 << node;
        if state.holders & bit == 0 || last & bit != 0 {
            return false;
        }
        let over = match (state.aborted, self.uses_rule(TransitionRule::DeleteLast)) {
            (true, true) => SWITCHED,
            (false, true) => SETTLED,
            (_, false) => MOVING,
        };
        let all_have = last & !state.holders == 0;
        over <= state.adopted[usize::from(node)]
            && (all_have || !self.uses_rule(TransitionRule::DeliverFirst))
    }

    fn is_fenced(&self, state: &TransitionState, node: u8, view: u8) -> bool {
        self.uses_rule(TransitionRule::Fencing) && view < state.adopted[usize::from(node)]
    }

    fn apply(&self, state: &mut TransitionState, step: TransitionStep) {
        match step {
            TransitionStep::Commit => state.agreed_epoch += 1,
            TransitionStep::Abort => (state.agreed_epoch, state.aborted) = (SWITCHED, true),
            TransitionStep::Adopt { node, epoch } => state.adopted[usize::from(node)] = epoch,
            TransitionStep::LoseDisk { node } => {
                state.lost |= 1 << node;
                state.holders &= !(1 << node);
            }
            TransitionStep::ForgetRing { node } => state.adopted[usize::from(node)] = STABLE,
            TransitionStep::BeginWrite { epoch } => state.writer_epoch = epoch,
            TransitionStep::Replan { epoch } => {
                state.writer_epoch = epoch;
                let (one, other) = self.write_owners(state, epoch);
                state.acks &= one | other;
                self.count_acks(state);
            }
            TransitionStep::Write { node } => {
                // A node with an older ring adopts the coordinator's ring first.
                let own = &mut state.adopted[usize::from(node)];
                *own = (*own).max(state.writer_epoch);
                state.holders |= 1 << node;
                state.acks |= 1 << node;
                self.count_acks(state);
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

    fn count_acks(&self, state: &mut TransitionState) {
        let (one, other) = self.write_owners(state, state.writer_epoch);
        let within = |set: NodeSet| self.w <= (state.acks & set).count_ones();
        state.acked = if self.uses_rule(TransitionRule::TwoQuorums) {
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
        let overlooked = (STABLE..=state.agreed_epoch).any(|view| {
            let requested = nodes_in(self.read_owners(state, view) & !state.holders & !state.lost);
            let responders = requested.filter(|node| !self.is_fenced(state, *node, view));
            self.r <= u32::try_from(responders.count()).expect("a few nodes")
        });
        overlooked.then_some("a quorum read overlooks an acknowledged write")
    }
}

impl TransitionState {
    /// Returns a hash that identifies the state.
    fn fingerprint(&self) -> u64 {
        let mut hasher = Xxh3Default::new();
        self.hash(&mut hasher);
        hasher.finish()
    }
}

fn nodes_in(nodes: NodeSet) -> impl Iterator<Item = u8> {
    (0..8).filter(move |node| nodes & 1 << node != 0)
}

/// Returns the steps that lead from the initial state to the last state found.
fn trace_back(origins: &[(u32, TransitionStep)]) -> Vec<TransitionStep> {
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
