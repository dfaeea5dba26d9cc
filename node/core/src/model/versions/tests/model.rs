//! Tests version sets against a model of events.
//!
//! In the model, a replica knows a set of writes, and each write has a past: the set that its
//! author had seen. A write is live at a replica that knows it, unless it is in the past of another
//! known write. Replicas may lose keys and restart at any time. The version set must agree with the
//! model in every state.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::sample;
use crate::model::versions::{
    Context, Coordinated, Delta, EPOCH_LEASE, Minter, OpId, Sibling, VersionSet, coordinate,
    receive,
};

pub(super) const REPLICAS: usize = 3;
const CLIENTS: usize = 2;

/// One step of a history. Replicas and clients are numbered from zero.
#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    Blind { replica: usize },
    Put { replica: usize, client: usize },
    Read { replica: usize, client: usize },
    Send { from: usize, to: usize },
    SendDelta { to: usize, back: usize },
    Lose { replica: usize },
    Restart { replica: usize },
    Retry { replica: usize, back: usize },
    Reuse { replica: usize, back: usize },
}

fn ordinary() -> impl Strategy<Value = Step> {
    let replica = || 0..REPLICAS;
    let client = || 0..CLIENTS;
    prop_oneof![
        2 => replica().prop_map(|replica| Step::Blind { replica }),
        4 => (replica(), client()).prop_map(|(replica, client)| Step::Put { replica, client }),
        4 => (replica(), client()).prop_map(|(replica, client)| Step::Read { replica, client }),
        4 => (replica(), replica()).prop_map(|(from, to)| Step::Send { from, to }),
        4 => (replica(), 0..3_usize).prop_map(|(to, back)| Step::SendDelta { to, back }),
    ]
}

/// Histories in which replicas lose keys and restart.
pub(super) fn faulty_history() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        8 => ordinary(),
        1 => (0..REPLICAS).prop_map(|replica| Step::Lose { replica }),
        1 => (0..REPLICAS).prop_map(|replica| Step::Restart { replica }),
    ];
    prop::collection::vec(step, 1..60)
}

/// Histories in which clients retry requests at other replicas.
pub(super) fn retrying_history() -> impl Strategy<Value = Vec<Step>> {
    let retry = (0..REPLICAS, 0..4_usize);
    let step = prop_oneof![
        4 => ordinary(),
        1 => retry.prop_map(|(replica, back)| Step::Retry { replica, back }),
    ];
    prop::collection::vec(step, 1..60)
}

/// Histories in which clients also reuse an operation id for another value.
pub(super) fn mistaken_history() -> impl Strategy<Value = Vec<Step>> {
    let reuse = (0..REPLICAS, 0..4_usize);
    let step = prop_oneof![
        8 => ordinary(),
        1 => (0..REPLICAS).prop_map(|replica| Step::Restart { replica }),
        2 => reuse.prop_map(|(replica, back)| Step::Reuse { replica, back }),
    ];
    prop::collection::vec(step, 1..60)
}

type Events = BTreeSet<OpId>;

/// The version sets and the model, side by side.
pub(super) struct World {
    pub(super) held: Vec<Option<VersionSet>>,
    minters: Vec<Minter>,
    known: Vec<Events>,
    read: Vec<(Context, Events)>,
    /// Every write so far: its operation id, its causal context, and the writes that its author had seen.
    writes: Vec<(OpId, Context, Events)>,
    past: BTreeMap<OpId, Events>,
    /// The delta of every new version, with all that its coordinator knew afterwards.
    deltas: Vec<(Delta, Events)>,
}

impl World {
    pub(super) fn after(history: &[Step]) -> Self {
        let nodes = 1..=u8::try_from(REPLICAS).expect("a few");
        let mut world = Self {
            held: vec![None; REPLICAS],
            minters: nodes.map(sample::minter).collect(),
            known: vec![Events::new(); REPLICAS],
            read: vec![(Context::default(), Events::new()); CLIENTS],
            writes: Vec::new(),
            past: BTreeMap::new(),
            deltas: Vec::new(),
        };
        for step in history {
            world.step(*step);
        }
        world
    }

    pub(super) fn step(&mut self, step: Step) {
        match step {
            Step::Blind { replica } => self.put(replica, Context::default(), &Events::new()),
            Step::Put { replica, client } => {
                let (context, past) = self.read[client].clone();
                self.put(replica, context, &past);
            }
            Step::Read { replica, client } => {
                if let Some(held) = &self.held[replica] {
                    self.read[client] = (held.context(), self.known[replica].clone());
                }
            }
            Step::Send { from, to } => self.send(from, to),
            Step::SendDelta { to, back } => self.send_delta(to, back),
            Step::Lose { replica } => {
                self.held[replica] = None;
                self.known[replica].clear();
            }
            Step::Restart { replica } => {
                let start = self.minters[replica].boot_epoch() + EPOCH_LEASE;
                let uuid = self.minters[replica].uuid();
                self.minters[replica] = Minter::new(uuid, start, start + EPOCH_LEASE);
            }
            Step::Retry { replica, back } => {
                if let Some(first) = self.writes.iter().nth_back(back) {
                    let (op, context, past) = first.clone();
                    self.apply(replica, op, context, &past);
                }
            }
            Step::Reuse { replica, back } => {
                if let Some((op, ..)) = self.writes.iter().nth_back(back) {
                    self.reuse(replica, *op);
                }
            }
        }
    }

    fn put(&mut self, replica: usize, context: Context, past: &Events) {
        let op = sample::op(self.writes.len() as u128);
        self.past.insert(op, past.clone());
        self.writes.push((op, context.clone(), past.clone()));
        self.apply(replica, op, context, past);
    }

    fn apply(&mut self, replica: usize, op: OpId, context: Context, past: &Events) {
        let mut write = sample::write(op.id, Some("value"));
        write.context = context.clone();
        let local = self.held[replica].as_ref();
        match coordinate(local, &mut self.minters[replica], write) {
            Coordinated::Minted { version_set, .. } => {
                self.known[replica].extend(past);
                self.known[replica].insert(op);
                if let Some(before) = local {
                    let delta = version_set.since(before, &[&context.seen[..], &[op]].concat());
                    self.deltas.push((delta, self.known[replica].clone()));
                }
                self.held[replica] = Some(version_set);
            }
            Coordinated::AlreadyApplied => {
                let held = self.held[replica].as_mut().expect("it knows the operation");
                held.record_replaced_ops(op, &context, sample::NOW_MS, sample::NOW_MS);
            }
            Coordinated::OpIdReused | Coordinated::TooOld | Coordinated::LeaseExhausted => {
                unreachable!("not here")
            }
        }
    }

    /// Writes another value under a used operation id. The model does not track this.
    fn reuse(&mut self, replica: usize, op: OpId) {
        let write = sample::write(op.id, Some("another value"));
        let local = self.held[replica].as_ref();
        let outcome = coordinate(local, &mut self.minters[replica], write);
        if let Coordinated::Minted { version_set, .. } = outcome {
            self.held[replica] = Some(version_set);
        }
    }

    fn send(&mut self, from: usize, to: usize) {
        let Some(incoming) = self.held[from].clone() else {
            return;
        };
        let local = self.held[to].as_ref();
        let received = receive(local, incoming, &mut self.minters[to]).expect("no dot is reused");
        self.held[to] = Some(received.version_set);
        let events = self.known[from].clone();
        self.known[to].extend(events);
    }

    /// Delivers one of the last deltas. If the replica can complete it, the model says that the replica
    /// has learnt as much as from the whole state.
    fn send_delta(&mut self, to: usize, back: usize) {
        let Some((delta, events)) = self.deltas.iter().nth_back(back) else {
            return;
        };
        let mut state = delta.outline.clone();
        let local = self.held[to].as_ref();
        if state.complete(&delta.base, local) {
            let received = receive(local, state, &mut self.minters[to]).expect("no dot is reused");
            let is_empty = |(_, version): (_, &Sibling)| version.value.as_deref() == Some(b"");
            assert!(!received.version_set.siblings().any(is_empty));
            self.held[to] = Some(received.version_set);
            self.known[to].extend(events);
        }
    }

    /// The writes that are live at a replica according to the model.
    pub(super) fn live(&self, replica: usize) -> Events {
        let known = &self.known[replica];
        let replaced = |op: &OpId| known.iter().any(|later| self.past[later].contains(op));
        known.iter().copied().filter(|op| !replaced(op)).collect()
    }

    /// The writes that are live at a replica according to its version set, once for each version.
    pub(super) fn held(&self, replica: usize) -> Vec<OpId> {
        let held = self.held[replica].iter();
        let mut ops: Vec<OpId> = held
            .flat_map(|held| held.siblings().map(|(_, sibling)| sibling.op))
            .collect();
        ops.sort_unstable();
        ops
    }

    /// Merges the state of every replica into every other one.
    pub(super) fn exchange(&mut self) {
        for from in 0..REPLICAS {
            for to in 0..REPLICAS {
                self.send(from, to);
            }
        }
    }
}
