//! The model of a four-node cluster: its states, transitions and invariants.

use bytes::Bytes;
use quorate_model::versions::{
    ClientPutOrDelete, ClientWriteOutcome, Context, DotAllocator, HlcTimestamp, MergeOutcome,
    NewActorReason, OpId, RetryStatus, VersionSet, VersionVector, apply_client_write,
    apply_write_given_actor_reason, merge_given_actor_reason, merge_remote_state, new_actor_rules,
};
use quorate_ring::NodeUuid;

use super::{
    parameters::{FaultFamily, ModelStep, SearchParams, TimestampChoice},
    version_set_pool::{Pool, PoolId, WriteSet},
};

/// The number of nodes in the model: three primary replicas, followed by one fallback node.
pub(super) const NODES: usize = 4;
const FALLBACK: usize = 3;
const CLIENTS: usize = 2;
/// Nodes that must have a write on disk before it is acknowledged.
const QUORUM: u32 = 2;
/// Tags that keep two kinds of cached results apart: a node coordinates a client's write, or merges a state
/// from another node.
const WRITE_TAG: u8 = 0;
const RECEIVE_TAG: u8 = 1;
/// The maximum number of writes in one history.
const WRITES_MAX: usize = 6;

/// The invariants that a state can violate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ViolationKind {
    /// An acknowledged write is lost.
    LostWrite,
    /// Two writes have the same dot.
    DotReused,
    /// One request has two live versions, or is live again after it was replaced.
    AppliedTwice,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ModelNode {
    durable: PoolId,
    latest: PoolId,
    boot_epoch: u8,
    next_epoch: u8,
}

/// One state of the cluster, its clients, and the history that the model needs.
#[derive(Clone, Copy, Debug)]
pub(super) struct ModelState {
    nodes: [ModelNode; NODES],
    /// For each client: the pool id of the key's state that it read last.
    read: [PoolId; CLIENTS],
    /// For each write: the key's state that its client had read (`context`), and the writes in that state
    /// (`causal_past`).
    context: [PoolId; WRITES_MAX],
    causal_past: [WriteSet; WRITES_MAX],
    writes: u8,
    acked: WriteSet,
    losses: u8,
    power_cuts: u8,
}

impl ModelState {
    pub(super) const fn new() -> Self {
        let node = ModelNode { durable: 0, latest: 0, boot_epoch: 1, next_epoch: 1 };
        Self {
            nodes: [node; NODES],
            read: [0; CLIENTS],
            context: [0; WRITES_MAX],
            causal_past: [0; WRITES_MAX],
            writes: 0,
            acked: 0,
            losses: 0,
            power_cuts: 0,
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
            put(&[node.boot_epoch, node.next_epoch]);
        }
        let mut read = self.read;
        read.sort_unstable();
        for id in read.iter().chain(&self.context) {
            put(&id.to_le_bytes());
        }
        put(&self.causal_past);
        put(&[self.writes, self.acked, self.losses, self.power_cuts]);
        xxhash_rust::xxh3::xxh3_64(&bytes)
    }

    /// Appends every step that is possible in this state to `out`.
    ///
    /// Primary replicas that no step has used yet are interchangeable, so only the first of them is tried.
    pub(super) fn actions(&self, params: &SearchParams<'_>, out: &mut Vec<ModelStep>) {
        out.clear();
        let faults = params.faults;
        let more = self.writes < faults.writes;
        for node in (0..4_u8).filter(|node| self.may_use(*node, faults)) {
            let stored = self.nodes[usize::from(node)];
            if more {
                out.push(ModelStep::BlindPut { node });
                let readers = (0..2_u8).filter(|client| self.read[usize::from(*client)] != 0);
                out.extend(readers.clone().map(|client| ModelStep::Put { client, node }));
                if self.power_cuts < faults.power_cuts {
                    out.push(ModelStep::BlindPutUnsynced { node });
                    out.extend(readers.map(|client| ModelStep::PutUnsynced { client, node }));
                }
            }
            if faults.retries {
                out.extend((0..self.writes).map(|write| ModelStep::Retry { write, node }));
            }
            if stored.durable != 0 {
                out.extend((0..2).map(|client| ModelStep::Get { client, node }));
            }
            if stored.latest != 0 {
                let others = (0..4_u8).filter(|to| *to != node && self.may_use(*to, faults));
                out.extend(others.map(|to| ModelStep::Replicate { from: node, to }));
            }
            let primary = usize::from(node) != FALLBACK;
            let unsynced = stored.latest != stored.durable;
            if unsynced {
                out.push(ModelStep::Sync { node });
                out.extend((0..2).map(|client| ModelStep::TakeWriteContext { client, node }));
                if self.power_cuts < faults.power_cuts {
                    out.push(ModelStep::PowerCut { node });
                }
            }
            if primary && stored.durable != 0 && self.losses < faults.losses {
                out.push(ModelStep::LoseKey { node });
            }
            if primary && self.nodes[FALLBACK].durable != 0 && !self.unsynced(FALLBACK) {
                out.push(ModelStep::HandOff { to: node });
            }
        }
    }

    fn may_use(&self, node: u8, faults: FaultFamily) -> bool {
        let index = usize::from(node);
        if index == FALLBACK {
            return faults.hand_off;
        }
        let fresh = |node: &ModelNode| node.latest == 0 && node.next_epoch == 1;
        index == 0 || !fresh(&self.nodes[index]) || !fresh(&self.nodes[index - 1])
    }

    fn unsynced(&self, node: usize) -> bool {
        self.nodes[node].latest != self.nodes[node].durable
    }

    /// Applies a step to this state. Returns false if no replica changed, so that the invariants need no
    /// check.
    pub(super) fn apply(
        &mut self,
        params: &SearchParams<'_>,
        pool: &mut Pool,
        action: ModelStep,
    ) -> bool {
        match action {
            ModelStep::BlindPut { node } => self.put(params, pool, node.into(), 0),
            ModelStep::BlindPutUnsynced { node } => {
                self.put_unsynced(params, pool, node.into(), 0);
            }
            ModelStep::Put { client, node } => {
                self.put(params, pool, node.into(), self.read[usize::from(client)]);
            }
            ModelStep::PutUnsynced { client, node } => {
                let read = self.read[usize::from(client)];
                self.put_unsynced(params, pool, node.into(), read);
            }
            ModelStep::Retry { write, node } => {
                self.coordinate(params, pool, node.into(), write.into(), true);
                self.sync(node.into());
            }
            ModelStep::Get { client, node } => {
                self.read[usize::from(client)] = self.nodes[usize::from(node)].durable;
                return false;
            }
            ModelStep::TakeWriteContext { client, node } => {
                self.read[usize::from(client)] = self.nodes[usize::from(node)].latest;
                return false;
            }
            ModelStep::Replicate { from, to } => {
                let incoming = self.nodes[usize::from(from)].latest;
                self.receive(params, pool, to.into(), incoming);
            }
            ModelStep::HandOff { to } => self.hand_off(params, pool, to.into()),
            ModelStep::Sync { node } => self.sync(node.into()),
            ModelStep::PowerCut { node } => {
                let node = &mut self.nodes[usize::from(node)];
                node.latest = node.durable;
                node.boot_epoch = node.next_epoch;
                self.power_cuts += 1;
            }
            ModelStep::LoseKey { node } => {
                let node = &mut self.nodes[usize::from(node)];
                node.durable = 0;
                node.latest = 0;
                self.losses += 1;
            }
        }
        self.acknowledge(pool);
        true
    }

    fn put(&mut self, params: &SearchParams<'_>, pool: &mut Pool, node: usize, read: PoolId) {
        self.put_unsynced(params, pool, node, read);
        self.sync(node);
    }

    fn put_unsynced(
        &mut self,
        params: &SearchParams<'_>,
        pool: &mut Pool,
        node: usize,
        read: PoolId,
    ) {
        let write = usize::from(self.writes);
        self.writes += 1;
        self.causal_past[write] = pool.writes(read);
        self.context[write] = read;
        self.coordinate(params, pool, node, write, false);
        if !params.faults.retries {
            self.context[write] = 0;
        }
    }

    fn sync(&mut self, node: usize) {
        self.nodes[node].durable = self.nodes[node].latest;
    }

    fn coordinate(
        &mut self,
        params: &SearchParams<'_>,
        pool: &mut Pool,
        at: usize,
        write: usize,
        again: bool,
    ) {
        let node = self.nodes[at];
        // The model has no clock: the number of writes so far serves as the last-write-wins timestamp.
        let timestamp_ms = match params.faults.timestamps {
            TimestampChoice::None => 0,
            TimestampChoice::RequestTime => to_u8(1 + write),
            TimestampChoice::ExecutionTime => self.writes,
        };
        let fixed = params.faults.timestamps != TimestampChoice::ExecutionTime;
        let repeated = again && fixed;
        let ids = [node.latest, self.context[write]];
        let past = self.causal_past[write];
        let call = [
            WRITE_TAG,
            to_u8(at),
            node.boot_epoch,
            node.next_epoch,
            to_u8(write),
            timestamp_ms,
            repeated.into(),
            past,
        ];
        let result = pool.memoize(ids, call, |pool| {
            let [local, context] = ids.map(|id| pool.version_set(id));
            let mut request = request(write, context.map_or_default(VersionSet::context));
            request.timestamp =
                (timestamp_ms != 0).then(|| HlcTimestamp::from_unix_ms(timestamp_ms.into()));
            request.retry = if repeated { RetryStatus::Resent } else { RetryStatus::No };
            let outcome = if params.rules_off.is_empty() {
                apply_client_write(local, &mut dot_allocator(at, node), request)
            } else {
                let vector = local.map(VersionSet::version_vector);
                let rule = new_epoch_rule(params, at, node, vector, &request.context.vector);
                apply_write_given_actor_reason(rule, local, &mut dot_allocator(at, node), request)
            };
            let ClientWriteOutcome::NewVersion { version_set, rule, .. } = outcome else {
                return None;
            };
            let events = pool.writes(node.latest) | past | 1 << write;
            Some((version_set, events, rule.is_some()))
        });
        self.store_result(at, result);
    }

    /// Stores the key's new state at node `at`. Returns false if the step produced no new state.
    fn store_result(&mut self, at: usize, result: Option<(PoolId, bool)>) -> bool {
        if let Some((id, epoch)) = result {
            self.nodes[at].latest = id;
            self.nodes[at].next_epoch += u8::from(epoch);
        }
        result.is_some()
    }

    /// Merges the key's state `sent` into the state of node `at`. Returns false if the node rejects it.
    fn receive(
        &mut self,
        params: &SearchParams<'_>,
        pool: &mut Pool,
        at: usize,
        sent: PoolId,
    ) -> bool {
        let node = self.nodes[at];
        let call = [RECEIVE_TAG, to_u8(at), node.boot_epoch, node.next_epoch, 0, 0, 0, 0];
        let result = pool.memoize([node.latest, sent], call, |pool| {
            let local = pool.version_set(node.latest);
            let incoming = pool.version_set(sent).expect("only states are sent").clone();
            let outcome = if params.rules_off.contains(&NewActorReason::ReceivedOwnDot) {
                merge_given_actor_reason(None, local, incoming, &mut dot_allocator(at, node))
            } else {
                merge_remote_state(local, incoming, &mut dot_allocator(at, node))
            };
            let MergeOutcome { version_set, took_new_actor, .. } = outcome.ok()?;
            let events = pool.writes(node.latest) | pool.writes(sent);
            Some((version_set, events, took_new_actor))
        });
        let is_taken = self.store_result(at, result);
        if is_taken {
            self.sync(at);
        }
        is_taken
    }

    fn hand_off(&mut self, params: &SearchParams<'_>, pool: &mut Pool, to: usize) {
        let hint = self.nodes[FALLBACK].durable;
        if !self.receive(params, pool, to, hint) {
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
            let has = |node: &ModelNode| u32::from(pool.writes(node.durable) >> write & 1);
            if self.nodes.iter().map(has).sum::<u32>() >= QUORUM {
                self.acked |= 1 << write;
            }
        }
    }

    /// Returns the invariant that this state violates, if any.
    pub(super) fn violation(
        &self,
        params: &SearchParams<'_>,
        pool: &mut Pool,
    ) -> Option<ViolationKind> {
        let mut union = 0;
        // With retries, merge all replicas twice, so that operation ids known only to the last replica also
        // remove duplicates from the earlier ones.
        let rounds = if params.faults.retries { 2 } else { 1 };
        for _ in 0..rounds {
            for node in &self.nodes {
                let Some(merged) = pool.merge(union, node.latest) else {
                    return Some(ViolationKind::DotReused);
                };
                union = merged;
            }
        }
        let union = pool.get(union)?;
        let events = union.writes;
        let live = union.live;
        let known = |write: &u8| events >> write & 1 == 1;
        let replaced = (0..self.writes)
            .filter(known)
            .fold(0, |seen, write| seen | self.causal_past[usize::from(write)]);
        if params.faults.retries && (union.has_duplicate || live & replaced != 0) {
            return Some(ViolationKind::AppliedTwice);
        }
        if params.faults.timestamps != TimestampChoice::None {
            // With last-write-wins, a concurrent write that is discarded does not count as lost.
            return None;
        }
        let must_live = self.acked & events & !replaced;
        (must_live & !live != 0).then_some(ViolationKind::LostWrite)
    }
}

fn to_u8(number: usize) -> u8 {
    u8::try_from(number).expect("nodes and writes are few")
}

fn uuid(node: usize) -> NodeUuid {
    NodeUuid::new(node as u128 + 1)
}

/// Rebuilds a node's dot allocator, skipping the actor epochs that its process has already used.
fn dot_allocator(at: usize, node: ModelNode) -> DotAllocator {
    let mut dot_allocator = DotAllocator::new(uuid(at), node.boot_epoch.into(), u64::MAX);
    for _ in node.boot_epoch..node.next_epoch {
        dot_allocator.allocate_actor_epoch().expect("the lease has no end here");
    }
    dot_allocator
}

fn request(write: usize, context: Context) -> ClientPutOrDelete {
    ClientPutOrDelete {
        op: OpId { principal: 0, id: write as u128 },
        request_hash: 1 + write as u64,
        context,
        value: Some(Bytes::from_static(b"v")),
        written_at_ms: 0,
        expires_at_ms: None,
        timestamp: None,
        retry: RetryStatus::No,
        sent_ms: None,
        now_ms: 0,
        watermark_ms: u64::MAX,
        content_type: None,
    }
}

/// Returns the enabled rule that requires a new actor epoch for this write, if any.
fn new_epoch_rule(
    params: &SearchParams<'_>,
    at: usize,
    node: ModelNode,
    local: Option<&VersionVector>,
    context: &VersionVector,
) -> Option<NewActorReason> {
    let on = |rule| !params.rules_off.contains(&rule);
    let Some(vector) = local else {
        return (on(NewActorReason::Absent) && new_actor_rules::has_no_local_state(local))
            .then_some(NewActorReason::Absent);
    };
    let ours = vector.newest_entry_of_node(uuid(at));
    if on(NewActorReason::Restart)
        && new_actor_rules::actor_predates_restart(ours, node.boot_epoch.into())
    {
        Some(NewActorReason::Restart)
    } else if on(NewActorReason::LostWrites)
        && new_actor_rules::may_have_lost_own_writes(ours, context.newest_entry_of_node(uuid(at)))
    {
        Some(NewActorReason::LostWrites)
    } else {
        None
    }
}
