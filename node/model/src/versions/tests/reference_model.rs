//! Tests version sets against a model of events.
//!
//! In the model, a replica knows a set of writes, and each write has a past: the set that its
//! author had seen. A write is live at a replica that knows it, unless it is in the past of another
//! known write. Replicas may lose keys and restart at any time. The version set must agree with the
//! model in every state.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use crate::versions::{
    ACTOR_EPOCHS_PER_RESERVATION, ClientWriteOutcome, Context, Delta, DotAllocator, OpId, Sibling,
    VersionSet, apply_client_write, fixtures, merge_remote_state,
};

pub(super) const REPLICAS: usize = 3;
const CLIENTS: usize = 2;

/// One step of a history. Replicas and clients are numbered from zero.
#[derive(Clone, Copy, Debug)]
pub(super) enum HistoryStep {
    BlindPut { replica: usize },
    Put { replica: usize, client: usize },
    Read { replica: usize, client: usize },
    Send { from: usize, to: usize },
    SendDelta { to: usize, writes_ago: usize },
    LoseRecord { replica: usize },
    Restart { replica: usize },
    Retry { replica: usize, writes_ago: usize },
    ReuseOpId { replica: usize, writes_ago: usize },
}

fn fault_free_step() -> impl Strategy<Value = HistoryStep> {
    let replica = || 0..REPLICAS;
    let client = || 0..CLIENTS;
    prop_oneof![
        2 => replica().prop_map(|replica| HistoryStep::BlindPut { replica }),
        4 => (replica(), client()).prop_map(|(replica, client)| HistoryStep::Put { replica, client }),
        4 => (replica(), client()).prop_map(|(replica, client)| HistoryStep::Read { replica, client }),
        4 => (replica(), replica()).prop_map(|(from, to)| HistoryStep::Send { from, to }),
        4 => (replica(), 0..3_usize).prop_map(|(to, writes_ago)| HistoryStep::SendDelta { to, writes_ago }),
    ]
}

/// Histories in which replicas lose keys and restart.
pub(super) fn faulty_history() -> impl Strategy<Value = Vec<HistoryStep>> {
    let step = prop_oneof![
        8 => fault_free_step(),
        1 => (0..REPLICAS).prop_map(|replica| HistoryStep::LoseRecord { replica }),
        1 => (0..REPLICAS).prop_map(|replica| HistoryStep::Restart { replica }),
    ];
    prop::collection::vec(step, 1..60)
}

/// Histories in which clients retry requests at other replicas.
pub(super) fn retrying_history() -> impl Strategy<Value = Vec<HistoryStep>> {
    let retry = (0..REPLICAS, 0..4_usize);
    let step = prop_oneof![
        4 => fault_free_step(),
        1 => retry.prop_map(|(replica, writes_ago)| HistoryStep::Retry { replica, writes_ago }),
    ];
    prop::collection::vec(step, 1..60)
}

/// Histories in which clients also reuse an operation id for another value.
pub(super) fn id_reuse_history() -> impl Strategy<Value = Vec<HistoryStep>> {
    let reuse = (0..REPLICAS, 0..4_usize);
    let step = prop_oneof![
        8 => fault_free_step(),
        1 => (0..REPLICAS).prop_map(|replica| HistoryStep::Restart { replica }),
        2 => reuse.prop_map(|(replica, writes_ago)| HistoryStep::ReuseOpId { replica, writes_ago }),
    ];
    prop::collection::vec(step, 1..60)
}

type OpIdSet = BTreeSet<OpId>;

/// The version sets and the model, side by side.
pub(super) struct CausalModel {
    pub(super) states: Vec<Option<VersionSet>>,
    allocators: Vec<DotAllocator>,
    seen_ops: Vec<OpIdSet>,
    last_read: Vec<(Context, OpIdSet)>,
    /// Every write so far: its operation id, its causal context, and the writes that its author had seen.
    writes: Vec<(OpId, Context, OpIdSet)>,
    causal_past: BTreeMap<OpId, OpIdSet>,
    /// The delta of every new version, with the writes that its coordinator had seen after applying it.
    deltas: Vec<(Delta, OpIdSet)>,
}

impl CausalModel {
    pub(super) fn from_history(history: &[HistoryStep]) -> Self {
        let nodes = 1..=u8::try_from(REPLICAS).expect("a few");
        let mut world = Self {
            states: vec![None; REPLICAS],
            allocators: nodes.map(fixtures::dot_allocator).collect(),
            seen_ops: vec![OpIdSet::new(); REPLICAS],
            last_read: vec![(Context::default(), OpIdSet::new()); CLIENTS],
            writes: Vec::new(),
            causal_past: BTreeMap::new(),
            deltas: Vec::new(),
        };
        for step in history {
            world.step(*step);
        }
        world
    }

    pub(super) fn step(&mut self, step: HistoryStep) {
        match step {
            HistoryStep::BlindPut { replica } => {
                self.put(replica, Context::default(), &OpIdSet::new());
            }
            HistoryStep::Put { replica, client } => {
                let (context, past) = self.last_read[client].clone();
                self.put(replica, context, &past);
            }
            HistoryStep::Read { replica, client } => {
                if let Some(stored) = &self.states[replica] {
                    self.last_read[client] = (stored.context(), self.seen_ops[replica].clone());
                }
            }
            HistoryStep::Send { from, to } => self.send(from, to),
            HistoryStep::SendDelta { to, writes_ago } => self.send_delta(to, writes_ago),
            HistoryStep::LoseRecord { replica } => {
                self.states[replica] = None;
                self.seen_ops[replica].clear();
            }
            HistoryStep::Restart { replica } => {
                let start = self.allocators[replica].first_actor_epoch_of_process()
                    + ACTOR_EPOCHS_PER_RESERVATION;
                let uuid = self.allocators[replica].uuid();
                self.allocators[replica] =
                    DotAllocator::new(uuid, start, start + ACTOR_EPOCHS_PER_RESERVATION);
            }
            HistoryStep::Retry { replica, writes_ago } => {
                if let Some(first) = self.writes.iter().nth_back(writes_ago) {
                    let (op, context, past) = first.clone();
                    self.apply(replica, op, context, &past);
                }
            }
            HistoryStep::ReuseOpId { replica, writes_ago } => {
                if let Some((op, ..)) = self.writes.iter().nth_back(writes_ago) {
                    self.reuse_op_id(replica, *op);
                }
            }
        }
    }

    fn put(&mut self, replica: usize, context: Context, past: &OpIdSet) {
        let op = fixtures::op(self.writes.len() as u128);
        self.causal_past.insert(op, past.clone());
        self.writes.push((op, context.clone(), past.clone()));
        self.apply(replica, op, context, past);
    }

    fn apply(&mut self, replica: usize, op: OpId, context: Context, past: &OpIdSet) {
        let mut write = fixtures::write(op.id, Some("value"));
        write.context = context.clone();
        let local = self.states[replica].as_ref();
        match apply_client_write(local, &mut self.allocators[replica], write.clone()) {
            ClientWriteOutcome::NewVersion { version_set, .. } => {
                self.seen_ops[replica].extend(past);
                self.seen_ops[replica].insert(op);
                if let Some(before) = local {
                    let delta =
                        version_set.delta_since(before, &[&context.seen_ops[..], &[op]].concat());
                    self.deltas.push((delta, self.seen_ops[replica].clone()));
                }
                self.states[replica] = Some(version_set);
            }
            ClientWriteOutcome::AlreadyApplied => {
                let stored = self.states[replica].as_mut().expect("it knows the operation");
                stored.record_replaced_ops(&write);
            }
            ClientWriteOutcome::OpIdReused
            | ClientWriteOutcome::TooOld
            | ClientWriteOutcome::LeaseExhausted => {
                unreachable!("the model generates only valid writes")
            }
        }
    }

    /// Writes another value under a used operation id. The model does not track this.
    fn reuse_op_id(&mut self, replica: usize, op: OpId) {
        let write = fixtures::write(op.id, Some("another value"));
        let local = self.states[replica].as_ref();
        let outcome = apply_client_write(local, &mut self.allocators[replica], write);
        if let ClientWriteOutcome::NewVersion { version_set, .. } = outcome {
            self.states[replica] = Some(version_set);
        }
    }

    fn send(&mut self, from: usize, to: usize) {
        let Some(incoming) = self.states[from].clone() else {
            return;
        };
        let local = self.states[to].as_ref();
        let received = merge_remote_state(local, incoming, &mut self.allocators[to])
            .expect("no dot is reused");
        self.states[to] = Some(received.version_set);
        let events = self.seen_ops[from].clone();
        self.seen_ops[to].extend(events);
    }

    /// Delivers one of the last deltas. If the replica can complete it, the model says that the replica
    /// has learnt as much as from the whole state.
    fn send_delta(&mut self, to: usize, writes_ago: usize) {
        let Some((delta, events)) = self.deltas.iter().nth_back(writes_ago) else {
            return;
        };
        let mut state = delta.partial.clone();
        let local = self.states[to].as_ref();
        if state.fill_delta_from_local(&delta.base, local) {
            let received = merge_remote_state(local, state, &mut self.allocators[to])
                .expect("no dot is reused");
            let is_empty = |(_, version): (_, &Sibling)| version.value.as_deref() == Some(b"");
            assert!(!received.version_set.siblings().any(is_empty));
            self.states[to] = Some(received.version_set);
            self.seen_ops[to].extend(events);
        }
    }

    /// The writes that are live at a replica according to the model.
    pub(super) fn expected_live_ops(&self, replica: usize) -> OpIdSet {
        let seen_ops = &self.seen_ops[replica];
        let replaced =
            |op: &OpId| seen_ops.iter().any(|later| self.causal_past[later].contains(op));
        seen_ops.iter().copied().filter(|op| !replaced(op)).collect()
    }

    /// The writes that are live at a replica according to its version set, once for each version.
    pub(super) fn actual_live_ops(&self, replica: usize) -> Vec<OpId> {
        let stored = self.states[replica].iter();
        let mut ops: Vec<OpId> =
            stored.flat_map(|stored| stored.siblings().map(|(_, sibling)| sibling.op)).collect();
        ops.sort_unstable();
        ops
    }

    /// Merges the state of every replica into every other one.
    pub(super) fn merge_all(&mut self) {
        for from in 0..REPLICAS {
            for to in 0..REPLICAS {
                self.send(from, to);
            }
        }
    }
}
