//! The small cluster: its states, its steps, and what must hold in every state.

use bytes::Bytes;
use quorate_core::model::versions::{
    Context, Coordinated, Minter, OpId, Received, Retry, Rule, Stamp, VersionSet, VersionVector,
    VersionWrite, coordinate, coordinate_under, receive, receive_under, rules,
};
use quorate_ring::NodeUuid;

use super::{
    pool::{Id, Pool, WriteSet},
    setting::{Action, Faults, Setting, StampChoice},
};

/// The number of nodes in the model: three primary replicas, followed by one fallback node.
pub(super) const NODES: usize = 4;
const FALLBACK: usize = 3;
const CLIENTS: usize = 2;
/// Nodes that must have a write on disk before it is acknowledged.
const QUORUM: u32 = 2;
/// Tags that keep two kinds of cached results apart: a node coordinates a client's write, or merges a state
/// from another node.
const WRITES: u8 = 0;
const RECEIVES: u8 = 1;
/// Most writes in one history.
const WRITES_MAX: usize = 6;

/// A broken promise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Violation {
    /// An acknowledged write is lost.
    Lost,
    /// Two writes have the same dot.
    DotReused,
    /// One request has two live versions, or is live again after it was replaced.
    AppliedTwice,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ModelNode {
    durable: Id,
    latest: Id,
    boot: u8,
    next: u8,
}

/// One state of the cluster, its clients, and the history that the model needs.
#[derive(Clone, Copy, Debug)]
pub(super) struct ModelState {
    nodes: [ModelNode; NODES],
    /// For each client: the pool id of the key's state that it read last.
    read: [Id; CLIENTS],
    /// For each write: the key's state that its client had read (`context`), and the writes in that state
    /// (`past`).
    context: [Id; WRITES_MAX],
    past: [WriteSet; WRITES_MAX],
    writes: u8,
    acked: WriteSet,
    losses: u8,
    cuts: u8,
}

impl ModelState {
    pub(super) const fn new() -> Self {
        let node = ModelNode {
            durable: 0,
            latest: 0,
            boot: 1,
            next: 1,
        };
        Self {
            nodes: [node; NODES],
            read: [0; CLIENTS],
            context: [0; WRITES_MAX],
            past: [0; WRITES_MAX],
            writes: 0,
            acked: 0,
            losses: 0,
            cuts: 0,
        }
    }

    /// Returns a hash that is equal for states that differ only in the numbering of the clients.
    pub(super) fn hash(&self) -> u64 {
        let mut bytes = [0; NODES * 10 + CLIENTS * 4 + WRITES_MAX * 5 + 4];
        let mut rest = &mut bytes[..];
        let mut put = |part: &[u8]| {
            let (head, tail) = std::mem::take(&mut rest).split_at_mut(part.len());
            head.copy_from_slice(part);
            rest = tail;
        };
        for node in &self.nodes {
            put(&node.durable.to_le_bytes());
            put(&node.latest.to_le_bytes());
            put(&[node.boot, node.next]);
        }
        let mut read = self.read;
        read.sort_unstable();
        for id in read.iter().chain(&self.context) {
            put(&id.to_le_bytes());
        }
        put(&self.past);
        put(&[self.writes, self.acked, self.losses, self.cuts]);
        xxhash_rust::xxh3::xxh3_64(&bytes)
    }

    /// Appends every step that is possible in this state to `out`.
    ///
    /// Primary replicas that no step has used yet are interchangeable, so only the first of them is tried.
    pub(super) fn actions(&self, setting: &Setting<'_>, out: &mut Vec<Action>) {
        out.clear();
        let faults = setting.faults;
        let more = self.writes < faults.writes;
        for node in (0..4_u8).filter(|node| self.may_use(*node, faults)) {
            let held = self.nodes[usize::from(node)];
            if more {
                out.push(Action::Blind { node });
                let readers = (0..2_u8).filter(|client| self.read[usize::from(*client)] != 0);
                out.extend(readers.clone().map(|client| Action::Put { client, node }));
                if self.cuts < faults.cuts {
                    out.push(Action::BlindUnsynced { node });
                    out.extend(readers.map(|client| Action::PutUnsynced { client, node }));
                }
            }
            if faults.retries {
                out.extend((0..self.writes).map(|write| Action::Retry { write, node }));
            }
            if held.durable != 0 {
                out.extend((0..2).map(|client| Action::Get { client, node }));
            }
            if held.latest != 0 {
                let others = (0..4_u8).filter(|to| *to != node && self.may_use(*to, faults));
                out.extend(others.map(|to| Action::Replicate { from: node, to }));
            }
            let primary = usize::from(node) != FALLBACK;
            let unsynced = held.latest != held.durable;
            if unsynced {
                out.push(Action::Sync { node });
                out.extend((0..2).map(|client| Action::Hear { client, node }));
                if self.cuts < faults.cuts {
                    out.push(Action::PowerCut { node });
                }
            }
            if primary && held.durable != 0 && self.losses < faults.losses {
                out.push(Action::Lose { node });
            }
            if primary && self.nodes[FALLBACK].durable != 0 && !self.unsynced(FALLBACK) {
                out.push(Action::HandOff { to: node });
            }
        }
    }

    fn may_use(&self, node: u8, faults: Faults) -> bool {
        let index = usize::from(node);
        if index == FALLBACK {
            return faults.hand_off;
        }
        let fresh = |node: &ModelNode| node.latest == 0 && node.next == 1;
        index == 0 || !fresh(&self.nodes[index]) || !fresh(&self.nodes[index - 1])
    }

    fn unsynced(&self, node: usize) -> bool {
        self.nodes[node].latest != self.nodes[node].durable
    }

    /// Applies a step to this state. Returns false if it changed no replica, so that no promise can be
    /// broken.
    pub(super) fn apply(&mut self, setting: &Setting<'_>, pool: &mut Pool, action: Action) -> bool {
        match action {
            Action::Blind { node } => self.put(setting, pool, node.into(), 0),
            Action::BlindUnsynced { node } => {
                self.put_unsynced(setting, pool, node.into(), 0);
            }
            Action::Put { client, node } => {
                self.put(setting, pool, node.into(), self.read[usize::from(client)]);
            }
            Action::PutUnsynced { client, node } => {
                let read = self.read[usize::from(client)];
                self.put_unsynced(setting, pool, node.into(), read);
            }
            Action::Retry { write, node } => {
                self.coordinate(setting, pool, node.into(), write.into(), true);
                self.sync(node.into());
            }
            Action::Get { client, node } => {
                self.read[usize::from(client)] = self.nodes[usize::from(node)].durable;
                return false;
            }
            Action::Hear { client, node } => {
                self.read[usize::from(client)] = self.nodes[usize::from(node)].latest;
                return false;
            }
            Action::Replicate { from, to } => {
                let incoming = self.nodes[usize::from(from)].latest;
                self.receive(setting, pool, to.into(), incoming);
            }
            Action::HandOff { to } => self.hand_off(setting, pool, to.into()),
            Action::Sync { node } => self.sync(node.into()),
            Action::PowerCut { node } => {
                let node = &mut self.nodes[usize::from(node)];
                node.latest = node.durable;
                node.boot = node.next;
                self.cuts += 1;
            }
            Action::Lose { node } => {
                let node = &mut self.nodes[usize::from(node)];
                node.durable = 0;
                node.latest = 0;
                self.losses += 1;
            }
        }
        self.acknowledge(pool);
        true
    }

    fn put(&mut self, setting: &Setting<'_>, pool: &mut Pool, node: usize, read: Id) {
        self.put_unsynced(setting, pool, node, read);
        self.sync(node);
    }

    fn put_unsynced(&mut self, setting: &Setting<'_>, pool: &mut Pool, node: usize, read: Id) {
        let write = usize::from(self.writes);
        self.writes += 1;
        self.past[write] = pool.events(read);
        self.context[write] = read;
        self.coordinate(setting, pool, node, write, false);
        if !setting.faults.retries {
            self.context[write] = 0;
        }
    }

    fn sync(&mut self, node: usize) {
        self.nodes[node].durable = self.nodes[node].latest;
    }

    fn coordinate(
        &mut self,
        setting: &Setting<'_>,
        pool: &mut Pool,
        at: usize,
        write: usize,
        again: bool,
    ) {
        let node = self.nodes[at];
        // The model has no clock: the number of writes so far serves as the last-write-wins timestamp.
        let stamp_ms = match setting.faults.stamps {
            StampChoice::None => 0,
            StampChoice::OfTheRequest => small(1 + write),
            StampChoice::OfTheExecution => self.writes,
        };
        let fixed = setting.faults.stamps != StampChoice::OfTheExecution;
        let repeated = again && fixed;
        let ids = [node.latest, self.context[write]];
        let past = self.past[write];
        let call = [
            WRITES,
            small(at),
            node.boot,
            node.next,
            small(write),
            stamp_ms,
            repeated.into(),
            past,
        ];
        let made = pool.make(ids, call, |pool| {
            let [local, context] = ids.map(|id| pool.version_set(id));
            let mut request = request(write, context.map(VersionSet::context).unwrap_or_default());
            request.stamp = (stamp_ms != 0).then(|| Stamp::at_ms(stamp_ms.into()));
            request.retry = if repeated { Retry::Resent } else { Retry::No };
            let outcome = if setting.rules_off.is_empty() {
                coordinate(local, &mut minter(at, node), request)
            } else {
                let vector = local.map(VersionSet::version_vector);
                let rule = demanded(setting, at, node, vector, &request.context.vector);
                coordinate_under(rule, local, &mut minter(at, node), request)
            };
            let Coordinated::Minted {
                version_set, rule, ..
            } = outcome
            else {
                return None;
            };
            let events = pool.events(node.latest) | past | 1 << write;
            Some((version_set, events, rule.is_some()))
        });
        self.made(at, made);
    }

    /// Stores the key's new state at node `at`. Returns false if the step produced no new state.
    fn made(&mut self, at: usize, made: Option<(Id, bool)>) -> bool {
        if let Some((id, epoch)) = made {
            self.nodes[at].latest = id;
            self.nodes[at].next += u8::from(epoch);
        }
        made.is_some()
    }

    /// Merges the key's state `sent` into the state of node `at`. Returns false if the node refuses it.
    fn receive(&mut self, setting: &Setting<'_>, pool: &mut Pool, at: usize, sent: Id) -> bool {
        let node = self.nodes[at];
        let call = [RECEIVES, small(at), node.boot, node.next, 0, 0, 0, 0];
        let made = pool.make([node.latest, sent], call, |pool| {
            let local = pool.version_set(node.latest);
            let incoming = pool
                .version_set(sent)
                .expect("only states are sent")
                .clone();
            let outcome = if setting.rules_off.contains(&Rule::Received) {
                receive_under(None, local, incoming, &mut minter(at, node))
            } else {
                receive(local, incoming, &mut minter(at, node))
            };
            let Received {
                version_set,
                took_new_actor,
                ..
            } = outcome.ok()?;
            let events = pool.events(node.latest) | pool.events(sent);
            Some((version_set, events, took_new_actor))
        });
        let is_taken = self.made(at, made);
        if is_taken {
            self.sync(at);
        }
        is_taken
    }

    fn hand_off(&mut self, setting: &Setting<'_>, pool: &mut Pool, to: usize) {
        let hint = self.nodes[FALLBACK].durable;
        if !self.receive(setting, pool, to, hint) {
            return;
        }
        let vector = |id| pool.version_set(id).map(VersionSet::version_vector);
        let covered = vector(self.nodes[to].durable)
            .zip(vector(hint))
            .is_some_and(|(owner, hint)| owner.dominates(hint));
        if covered {
            let fallback = &mut self.nodes[FALLBACK];
            fallback.durable = 0;
            fallback.latest = 0;
        }
    }

    fn acknowledge(&mut self, pool: &Pool) {
        for write in 0..self.writes {
            let has = |node: &ModelNode| u32::from(pool.events(node.durable) >> write & 1);
            if self.nodes.iter().map(has).sum::<u32>() >= QUORUM {
                self.acked |= 1 << write;
            }
        }
    }

    /// Returns the promise that is broken in this state, if any.
    pub(super) fn broken(&self, setting: &Setting<'_>, pool: &mut Pool) -> Option<Violation> {
        let mut union = 0;
        // With retries, merge all replicas twice, so that operation ids known only to the last replica also
        // remove duplicates from the earlier ones.
        let rounds = if setting.faults.retries { 2 } else { 1 };
        for _ in 0..rounds {
            for node in &self.nodes {
                let Some(merged) = pool.merge(union, node.latest) else {
                    return Some(Violation::DotReused);
                };
                union = merged;
            }
        }
        let union = pool.get(union)?;
        let events = union.events;
        let live = union.live;
        let known = |write: &u8| events >> write & 1 == 1;
        let replaced = (0..self.writes)
            .filter(known)
            .fold(0, |seen, write| seen | self.past[usize::from(write)]);
        if setting.faults.retries && (union.twice || live & replaced != 0) {
            return Some(Violation::AppliedTwice);
        }
        if setting.faults.stamps != StampChoice::None {
            // With last-write-wins, a concurrent write that is discarded does not count as lost.
            return None;
        }
        let must_live = self.acked & events & !replaced;
        (must_live & !live != 0).then_some(Violation::Lost)
    }
}

fn small(number: usize) -> u8 {
    u8::try_from(number).expect("nodes and writes are few")
}

fn uuid(node: usize) -> NodeUuid {
    NodeUuid::new(node as u128 + 1)
}

/// Returns a node's generator of dots, which continues after the dot epochs (actor ids) that its process has
/// used.
fn minter(at: usize, node: ModelNode) -> Minter {
    let mut minter = Minter::new(uuid(at), node.boot.into(), u64::MAX);
    for _ in node.boot..node.next {
        minter.take().expect("the lease has no end here");
    }
    minter
}

fn request(write: usize, context: Context) -> VersionWrite {
    VersionWrite {
        op: OpId {
            principal: 0,
            id: write as u128,
        },
        request_hash: 1 + write as u64,
        context,
        value: Some(Bytes::from_static(b"v")),
        written_at_ms: 0,
        expires_at_ms: None,
        stamp: None,
        retry: Retry::No,
        sent_ms: None,
        now_ms: 0,
        content_type: None,
    }
}

/// Returns the rule that requires the node to start a new dot epoch (actor id) for this write, if any. Skips
/// the rules that the search leaves out.
fn demanded(
    setting: &Setting<'_>,
    at: usize,
    node: ModelNode,
    local: Option<&VersionVector>,
    context: &VersionVector,
) -> Option<Rule> {
    let on = |rule| !setting.rules_off.contains(&rule);
    let Some(vector) = local else {
        return (on(Rule::Absent) && rules::absent(local)).then_some(Rule::Absent);
    };
    let ours = vector.highest(uuid(at));
    if on(Rule::Restart) && rules::restart(ours, node.boot.into()) {
        Some(Rule::Restart)
    } else if on(Rule::LostWrites) && rules::amnesia(ours, context.highest(uuid(at))) {
        Some(Rule::LostWrites)
    } else {
        None
    }
}
