//! Model-checks the deletion and garbage collection (GC) of a key: no deleted value may be resurrected, and
//! no other value may be lost.
//!
//! The model has two owners, and one non-owner that may hold a hint and coordinate a read. It uses the
//! production code for version sets, merging and dot allocation; only the GC protocol is abstracted. A
//! message may arrive at any later time, any number of times, or never. A read in progress may repair an
//! owner at any time. Either owner may start the single GC round at any time. The state space is finite, and
//! is searched completely.
//!
//! The *fence* is the point at which members, including non-owners, raise their GC epoch. Nodes then reject
//! records sent before the fence. A stored hint would be delivered under the new epoch, so members must hold
//! no hints when they are fenced.
//!
//! Every rule is necessary: without it, some history resurrects a deleted value or loses a live one.

use std::{
    fmt,
    hash::{Hash as _, Hasher as _},
    time::Instant,
};

use quorate_model::versions::{
    ClientPutOrDelete, ClientWriteOutcome, DotAllocator, OpId, RetryStatus, VersionSet,
    apply_client_write, merge_remote_state,
};
use quorate_ring::NodeUuid;
use xxhash_rust::xxh3::Xxh3Default;

use super::version_set_pool::{Pool, PoolId, PrehashedSet, WriteSet};

const NODES: usize = 3;
const OWNERS: std::ops::Range<u8> = 0..2;
const NON_OWNER: u8 = 2;
const BOTH_OWNERS: u8 = 0b011;
const MESSAGES: usize = 1;

/// The rules of garbage collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GcRule {
    /// An owner votes for the purge only if it holds exactly the proposed state.
    SameState,
    /// All owners must vote for the purge.
    AllOwners,
    /// A member that holds a hint does not confirm the fence.
    NoHints,
    /// Nodes reject records that were read before the fence, the step in which every member raises its GC
    /// epoch.
    Fence,
    /// Members raise their GC epoch only after all owners have voted for the purge.
    FenceAfterVotes,
    /// A read repair carries the GC epoch from the start of its read, so it is rejected if a fence has
    /// intervened.
    EpochFromReadStart,
    /// A read ignores responses with a lower GC epoch than its coordinator's.
    FenceResponses,
    /// A replica purges its record only if the record is unchanged since the vote.
    SameAtCommit,
}

impl GcRule {
    /// All rules.
    pub const ALL: [Self; 8] = [
        Self::SameState,
        Self::AllOwners,
        Self::NoHints,
        Self::Fence,
        Self::FenceAfterVotes,
        Self::EpochFromReadStart,
        Self::FenceResponses,
        Self::SameAtCommit,
    ];
}

/// One step of a history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the numbers are nodes and messages")]
pub enum GcStep {
    Put { node: u8 },
    Delete { node: u8 },
    Send { node: u8, slot: u8 },
    Deliver { slot: u8, to: u8 },
    HandOff { to: u8 },
    DropHint,
    BeginRead { node: u8 },
    Fetch { from: u8 },
    MergeResponse,
    Repair { to: u8 },
    Propose { node: u8 },
    Vote { node: u8 },
    Fence { node: u8 },
    Commit { node: u8 },
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct GcNode {
    store: PoolId,
    /// The number of actor epochs that the node has allocated.
    epochs: u8,
    fenced: bool,
}

impl GcNode {
    /// Stores the key's new state at this node, if a step produced one. The flag in `result` says whether the
    /// step started a new actor epoch.
    fn store_result(&mut self, result: Option<(PoolId, bool)>) {
        if let Some((id, epoch)) = result {
            self.store = id;
            self.epochs += u8::from(epoch);
        }
    }
}

/// A key's state in a message, and whether the sender read it after raising its GC epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct SentState {
    state: PoolId,
    after_fence: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct GcState {
    nodes: [GcNode; NODES],
    messages: [SentState; MESSAGES],
    /// The index of the read's coordinator plus one, or zero if no read is in progress.
    reader: u8,
    read: SentState,
    response: SentState,
    has_response: bool,
    writes: u8,
    /// The set of writes that are puts, not deletes.
    values: WriteSet,
    /// The pool id of the state that is proposed for purging; zero before the GC round starts.
    proposed: PoolId,
    yes_votes: u8,
    committed: u8,
}

/// The result of a search.
#[derive(Debug)]
pub struct GcResult {
    /// The garbage collection rule that this search left out, if any.
    pub omitted_rule: Option<GcRule>,
    /// The number of distinct model states that the search visited.
    pub states: usize,
    /// The wall time that the search took, in seconds.
    pub seconds: f64,
    /// The violated guarantee, and a shortest history that violates it.
    pub violation: Option<(&'static str, Vec<GcStep>)>,
}

impl fmt::Display for GcResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} states, {:.1} s", self.states, self.seconds)?;
        if let Some(rule) = self.omitted_rule {
            write!(f, ", without {rule:?}")?;
        }
        if let Some((problem, steps)) = &self.violation {
            write!(f, "; {problem} after {} steps: {steps:?}", steps.len())?;
        }
        Ok(())
    }
}

struct GcSearch {
    writes: u8,
    omitted_rule: Option<GcRule>,
    pool: Pool,
}

/// Searches all histories of one key with up to `writes` writes and one round of garbage
/// collection. `omitted_rule` leaves out a rule.
///
/// # Panics
///
/// If there are more than `u32::MAX` states.
#[must_use]
pub fn gc(writes: u8, omitted_rule: Option<GcRule>) -> GcResult {
    let begun = Instant::now();
    let mut search = GcSearch { writes, omitted_rule, pool: Pool::default() };
    let mut known = PrehashedSet::default();
    known.insert(GcState::default().fingerprint());
    let mut states = vec![GcState::default()];
    let mut origins: Vec<(u32, GcStep)> = vec![(0, GcStep::DropHint)];
    let mut at = 0;
    let mut steps = Vec::new();
    let mut violation = None;
    while at < states.len() && violation.is_none() {
        let state = states[at];
        search.enabled_steps(&state, &mut steps);
        for &step in &steps {
            let mut next = state;
            let lost = search.apply(&mut next, step);
            if !known.insert(next.fingerprint()) {
                continue;
            }
            states.push(next);
            origins.push((u32::try_from(at).expect("fewer than 2^32 states"), step));
            let back = search.is_resurrected(&next).then_some("a deleted value is back");
            if let Some(problem) = lost.or(back) {
                violation = Some((problem, trace_back(&origins)));
                break;
            }
        }
        at += 1;
    }
    GcResult {
        omitted_rule,
        states: states.len(),
        seconds: begun.elapsed().as_secs_f64(),
        violation,
    }
}

impl GcSearch {
    fn uses_rule(&self, rule: GcRule) -> bool {
        self.omitted_rule != Some(rule)
    }

    fn enabled_steps(&self, state: &GcState, steps: &mut Vec<GcStep>) {
        steps.clear();
        let stored = |node: u8| state.nodes[usize::from(node)].store;
        let fits = |sent: SentState, to: u8| sent.state != 0 && self.accepts(state, sent, to);
        for node in OWNERS {
            if state.writes < self.writes {
                steps.push(GcStep::Put { node });
                if stored(node) != 0 {
                    steps.push(GcStep::Delete { node });
                }
            }
            if stored(node) != 0 {
                steps.extend((0..1).map(|slot| GcStep::Send { node, slot }));
            }
        }
        for (slot, message) in (0..).zip(state.messages) {
            let to = (0..3).filter(|to| fits(message, *to));
            steps.extend(to.map(|to| GcStep::Deliver { slot, to }));
        }
        if stored(NON_OWNER) != 0 {
            let after_fence = state.nodes[usize::from(NON_OWNER)].fenced;
            let state_of = stored(NON_OWNER);
            let hint = SentState { state: state_of, after_fence };
            let to = OWNERS.filter(|to| fits(hint, *to));
            steps.extend(to.map(|to| GcStep::HandOff { to }));
            steps.push(GcStep::DropHint);
        }
        if state.reader == 0 {
            steps.extend((0..3).map(|node| GcStep::BeginRead { node }));
        } else {
            // A read restarts when its coordinator raises its GC epoch. Responses to its earlier requests may
            // still arrive.
            let node = state.reader - 1;
            if state.nodes[usize::from(node)].fenced && !state.read.after_fence {
                steps.push(GcStep::BeginRead { node });
            }
            steps.extend(OWNERS.map(|from| GcStep::Fetch { from }));
            if state.has_response {
                steps.push(GcStep::MergeResponse);
            }
            let to = OWNERS.filter(|to| fits(self.repair_message(state), *to));
            steps.extend(to.map(|to| GcStep::Repair { to }));
        }
        self.agreement_steps(state, steps);
    }

    fn agreement_steps(&self, state: &GcState, steps: &mut Vec<GcStep>) {
        let stored = |node: u8| state.nodes[usize::from(node)].store;
        if state.proposed == 0 {
            let asks = OWNERS.filter(|node| self.is_dead(stored(*node)));
            steps.extend(asks.map(|node| GcStep::Propose { node }));
            return;
        }
        let says_yes = |node: &u8| {
            let same = stored(*node) == state.proposed;
            state.yes_votes & 1 << node == 0 && (same || !self.uses_rule(GcRule::SameState))
        };
        steps.extend(OWNERS.filter(says_yes).map(|node| GcStep::Vote { node }));
        let agreed = if self.uses_rule(GcRule::AllOwners) {
            state.yes_votes == BOTH_OWNERS
        } else {
            state.yes_votes != 0
        };
        let open = |node: &u8| !state.nodes[usize::from(*node)].fenced;
        if agreed || !self.uses_rule(GcRule::FenceAfterVotes) {
            let free = |node: &u8| {
                *node != NON_OWNER || stored(NON_OWNER) == 0 || !self.uses_rule(GcRule::NoHints)
            };
            let may = (0..3).filter(|node| open(node) && free(node));
            steps.extend(may.map(|node| GcStep::Fence { node }));
        }
        if agreed && !(0..3).any(|node| open(&node)) {
            let may = |node: &u8| {
                let same = stored(*node) == state.proposed || !self.uses_rule(GcRule::SameAtCommit);
                same && state.committed & 1 << node == 0
            };
            steps.extend(OWNERS.filter(may).map(|node| GcStep::Commit { node }));
        }
    }

    /// Returns whether a node accepts a state that is sent to it.
    fn accepts(&self, state: &GcState, sent: SentState, to: u8) -> bool {
        sent.after_fence || !state.nodes[usize::from(to)].fenced || !self.uses_rule(GcRule::Fence)
    }

    /// Returns the key's state that the read in progress would send to a replica as a read repair now.
    fn repair_message(&self, state: &GcState) -> SentState {
        let node = state.nodes[usize::from(state.reader.max(1) - 1)];
        let after_fence =
            state.read.after_fence || (node.fenced && !self.uses_rule(GcRule::EpochFromReadStart));
        SentState { after_fence, ..state.read }
    }

    /// Applies a step to the state. Returns a description of the loss if the step lost a value.
    fn apply(&mut self, state: &mut GcState, step: GcStep) -> Option<&'static str> {
        match step {
            GcStep::Put { node } => self.write(state, node, true),
            GcStep::Delete { node } => self.write(state, node, false),
            GcStep::Send { node, slot } => {
                let node = state.nodes[usize::from(node)];
                let stored = node.store;
                let after_fence = node.fenced;
                state.messages[usize::from(slot)] = SentState { state: stored, after_fence };
            }
            GcStep::Deliver { slot, to } => {
                let message = state.messages[usize::from(slot)].state;
                self.merge(state, to, message);
            }
            GcStep::HandOff { to } => {
                let hint = state.nodes[usize::from(NON_OWNER)].store;
                self.merge(state, to, hint);
            }
            GcStep::DropHint => state.nodes[usize::from(NON_OWNER)].store = 0,
            GcStep::BeginRead { node } => {
                state.reader = node + 1;
                state.read =
                    SentState { state: 0, after_fence: state.nodes[usize::from(node)].fenced };
            }
            GcStep::Fetch { from } => {
                let node = state.nodes[usize::from(from)];
                let stored = node.store;
                let after_fence = node.fenced;
                state.response = SentState { state: stored, after_fence };
                state.has_response = true;
            }
            GcStep::MergeResponse => self.merge_response(state),
            GcStep::Repair { to } => self.merge(state, to, state.read.state),
            GcStep::Propose { node } => state.proposed = state.nodes[usize::from(node)].store,
            GcStep::Vote { node } => state.yes_votes |= 1 << node,
            GcStep::Fence { node } => state.nodes[usize::from(node)].fenced = true,
            GcStep::Commit { node } => {
                let store = &mut state.nodes[usize::from(node)].store;
                let gone = std::mem::take(store);
                state.committed |= 1 << node;
                return self.lost_value(state, gone);
            }
        }
        None
    }

    fn merge_response(&mut self, state: &mut GcState) {
        let response = std::mem::take(&mut state.response);
        state.has_response = false;
        let reader = usize::from(state.reader - 1);
        let old = state.nodes[reader].fenced && !response.after_fence;
        if old && self.uses_rule(GcRule::FenceResponses) {
            return;
        }
        let read = self.pool.merge(state.read.state, response.state);
        state.read.state = read.expect("dots are used once");
    }

    fn merge(&mut self, state: &mut GcState, to: u8, incoming: PoolId) {
        let node = &mut state.nodes[usize::from(to)];
        let ids = [node.store, incoming];
        let result = self.pool.memoize(ids, [0, to, node.epochs, 0, 0, 0, 0, 0], |pool| {
            let [local, incoming] = ids.map(|id| pool.version_set(id));
            let received =
                merge_remote_state(local, incoming?.clone(), &mut dot_allocator(to, node.epochs));
            let received = received.expect("there are epochs left");
            let events = ids.map(|id| pool.writes(id));
            Some((received.version_set, events[0] | events[1], received.took_new_actor))
        });
        node.store_result(result);
    }

    /// Writes at a node. A delete carries the context of the node's state, and a put carries none.
    fn write(&mut self, state: &mut GcState, node: u8, value: bool) {
        let at = state.writes;
        state.writes += 1;
        state.values |= u8::from(value) << at;
        let GcNode { store, epochs, .. } = state.nodes[usize::from(node)];
        let call = [1, node, epochs, at, value.into(), 0, 0, 0];
        let result = self.pool.memoize([store, 0], call, |pool| {
            let local = pool.version_set(store);
            let context = local.filter(|_| !value).map(VersionSet::context);
            let write = ClientPutOrDelete {
                op: OpId { principal: 1, id: u128::from(at) },
                request_hash: 1 + u64::from(at),
                context: context.unwrap_or_default(),
                value: value.then(|| bytes::Bytes::from_static(b"value")),
                written_at_ms: 0,
                expires_at_ms: None,
                timestamp: None,
                retry: RetryStatus::No,
                sent_ms: None,
                now_ms: 0,
                watermark_ms: u64::MAX,
                content_type: None,
            };
            let ClientWriteOutcome::NewVersion { version_set, rule, .. } =
                apply_client_write(local, &mut dot_allocator(node, epochs), write)
            else {
                return None;
            };
            Some((version_set, 1 << at | pool.writes(store), rule.is_some()))
        });
        state.nodes[usize::from(node)].store_result(result);
    }

    /// Returns the writes whose values are live in a state.
    fn live_writes(&self, state: PoolId) -> WriteSet {
        self.pool.get(state).map_or(0, |known| known.live)
    }

    fn is_dead(&self, state: PoolId) -> bool {
        state != 0 && self.live_writes(state) == 0
    }

    /// Describes the violation if a purged record had a live value that no other node holds.
    fn lost_value(&self, state: &GcState, gone: PoolId) -> Option<&'static str> {
        let stored = state.nodes.iter().map(|node| self.live_writes(node.store));
        let elsewhere = stored.fold(0, |all, live| all | live);
        (self.live_writes(gone) & !elsewhere != 0).then_some("a value that nobody deleted is gone")
    }

    /// Returns whether an owner has a live value that was garbage-collected.
    fn is_resurrected(&self, state: &GcState) -> bool {
        let purged = self.pool.writes(state.proposed);
        let owners = OWNERS.map(|node| self.live_writes(state.nodes[usize::from(node)].store));
        state.committed != 0 && owners.fold(0, |all, live| all | live) & purged != 0
    }
}

impl GcState {
    /// Returns a hash that identifies the state.
    fn fingerprint(&self) -> u64 {
        let mut hasher = Xxh3Default::new();
        self.hash(&mut hasher);
        hasher.finish()
    }
}

/// Returns the dot allocator of a node that has already allocated `used` actor epochs.
fn dot_allocator(node: u8, used: u8) -> DotAllocator {
    let mut dot_allocator = DotAllocator::new(NodeUuid::new(1 + u128::from(node)), 1, 100);
    for _ in 0..used {
        dot_allocator.allocate_actor_epoch().expect("a hundred epochs");
    }
    dot_allocator
}

/// Returns the steps that lead from the initial state to the last state found.
fn trace_back(origins: &[(u32, GcStep)]) -> Vec<GcStep> {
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
