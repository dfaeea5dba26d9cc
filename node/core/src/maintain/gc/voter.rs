//! The member's side of garbage collection: votes, and deletes records when a round commits.
//!
//! The member checks each GC request against its current ring, and answers a repeated request again.

use std::collections::{BTreeMap, BTreeSet};

use quorate_ring::{NodeId, NodeUuid, Phase, RingEpoch};
use quorate_wire::Limit;

use super::{
    queue::ROUND_KEYS_MAX,
    rules::{holds_hint, is_old},
};
use crate::{
    effect::event::Event,
    message::{
        Class, Message, RpcId,
        gc::{Candidate, GcMessage, GcReadiness, Goal},
    },
    model::versions::{Container, digest},
    replica::{Caller, DamageId, Done, FoldVote, GcRequest, Held, Job},
    runtime::context::Cx,
    storage::{RecordKey, format::KeyVote, identity::state::Lifecycle},
};

/// Maximum number of GC vote and commit requests that wait for the local replica at once.
const TASKS_MAX: usize = 64;

#[derive(Debug)]
enum VoterWork {
    Vote {
        slot: u8,
        asked: Vec<Candidate>,
        agreed: BTreeSet<RecordKey>,
        /// The highest Paxos round or version among the strongly consistent keys to collect. The
        /// new write generation (the fencing token of tombstone GC) must not be lower, because a
        /// deleted key's rounds and versions restart from it.
        floor: u64,
        /// True for the second vote on folds.
        again: bool,
    },
    Commit {
        generation: u64,
        done: u32,
    },
}

#[derive(Debug)]
struct Task {
    from: NodeId,
    rpc: RpcId,
    open: usize,
    making: VoterWork,
}

/// Prepares this member's answers to the vote and commit requests of tombstone GC.
#[derive(Debug, Default)]
pub(crate) struct GcVoter {
    tasks: BTreeMap<u64, Task>,
    next: u64,
    /// For each slot (1/256 of the key space), the last accepted GC request to raise its write
    /// generation (fencing token): the node that asked, and the new value.
    fenced: BTreeMap<u8, (NodeId, u64)>,
    /// For each slot and initiator, the last damage that this node had found at its first vote.
    voted: BTreeMap<(u8, NodeId), DamageId>,
}

impl GcVoter {
    /// Returns the number of GC requests that this node is answering, and the limit on that number.
    pub(crate) fn load(&self) -> (usize, usize) {
        (self.tasks.len(), TASKS_MAX)
    }

    /// Starts answering a vote or a commit. If `TASKS_MAX` are in progress, drops the request; the
    /// initiator retries.
    pub(crate) fn begin(
        &mut self,
        cx: &mut Cx<'_>,
        from: NodeId,
        id: RpcId,
        body: GcMessage,
        readiness: GcReadiness,
    ) {
        if self.tasks.len() >= TASKS_MAX {
            let limit = Limit::GcTasks;
            return cx.out.event(Event::Refused { limit });
        }
        let good = readiness == GcReadiness::Good;
        match body {
            GcMessage::Vote {
                slot,
                candidates,
                again,
                ..
            } => {
                // A record that was damaged between two votes may have passed on a state without the first.
                let damage = cx.replica.last_damage();
                let is_void = again && self.voted.get(&(slot, from)) != Some(&damage);
                if !again {
                    self.voted.insert((slot, from), damage);
                }
                if !good || is_void {
                    let body = GcMessage::Voted {
                        readiness,
                        generation: cx.replica.generations.of(slot),
                        agreed: Vec::new(),
                    };
                    return send(cx, from, id, body);
                }
                let making = VoterWork::Vote {
                    slot,
                    asked: candidates.iter().take(ROUND_KEYS_MAX).cloned().collect(),
                    agreed: BTreeSet::new(),
                    floor: 0,
                    again,
                };
                self.start(cx, from, id, making, candidates);
            }
            GcMessage::Commit {
                slot,
                generation,
                candidates,
                ..
            } => {
                // Delete only if this node has raised its write generation (fencing token) for
                // these keys. Otherwise it could merge an old copy, and bring a deleted value back.
                if !good || cx.replica.generations.of(slot) < generation {
                    let body = GcMessage::Committed { done: 0 };
                    return send(cx, from, id, body);
                }
                let done = 0;
                let making = VoterWork::Commit { generation, done };
                self.start(cx, from, id, making, candidates);
            }
            GcMessage::Voted { .. }
            | GcMessage::Fence { .. }
            | GcMessage::Fenced { .. }
            | GcMessage::Committed { .. }
            | GcMessage::Behind { .. } => {}
        }
    }

    fn start(
        &mut self,
        cx: &mut Cx<'_>,
        from: NodeId,
        rpc: RpcId,
        making: VoterWork,
        mut candidates: Vec<Candidate>,
    ) {
        candidates.truncate(ROUND_KEYS_MAX);
        self.next += 1;
        let task = self.next;
        let commits = matches!(making, VoterWork::Commit { .. });
        let is_first = matches!(making, VoterWork::Vote { again: false, .. });
        let open = Task {
            from,
            rpc,
            open: candidates.len(),
            making,
        };
        self.tasks.insert(task, open);
        for candidate in candidates {
            let address = candidate.place;
            let job = match candidate.goal {
                Goal::Fold(base) if commits => Job::Fold(base),
                Goal::Fold(base) => Job::VoteOnFold(Box::new(FoldVote {
                    base: *base,
                    part: candidate.digest,
                    is_first,
                })),
                Goal::Collect | Goal::Compact if commits => Job::Gc(GcRequest {
                    digest: candidate.digest,
                    deletes: candidate.goal == Goal::Collect,
                }),
                Goal::Collect | Goal::Compact => Job::Read,
            };
            cx.submit_for(Caller::Gc(task), &address, job);
        }
        self.finish(cx, task);
    }

    /// Handles the local replica's result for one key of a GC vote or commit request.
    pub(crate) fn done(&mut self, cx: &mut Cx<'_>, task: u64, address: &RecordKey, done: Done) {
        let Some(open) = self.tasks.get_mut(&task) else {
            return;
        };
        match (&mut open.making, done) {
            // The key counts as done only later, when `Done::Stored` reports that the change is on disk.
            (VoterWork::Commit { generation, .. }, Done::GcRequest(before)) => {
                let container = &before.record.container;
                return cx.out.event(Event::Collected {
                    key: address.clone(),
                    generation: *generation,
                    gone: container.is_all_tombstones(),
                    state: Box::new(container.clone()),
                });
            }
            (VoterWork::Commit { done, .. }, Done::Stored { .. }) => *done += 1,
            (VoterWork::Vote { agreed, .. }, Done::Stored { durable: true }) => {
                agreed.insert(address.clone());
            }
            (
                VoterWork::Vote {
                    asked,
                    agreed,
                    floor,
                    ..
                },
                Done::Read(held),
            ) => {
                let at = asked.binary_search_by(|asked| asked.place.cmp(address));
                if at.is_ok_and(|at| agrees(cx, &held, &asked[at])) {
                    agreed.insert(address.clone());
                    let of_key = |container| floor_of(cx, address, container);
                    *floor = (*floor).max(held.container().map_or(0, of_key));
                }
            }
            _ => {}
        }
        open.open = open.open.saturating_sub(1);
        self.finish(cx, task);
    }

    fn finish(&mut self, cx: &mut Cx<'_>, task: u64) {
        if self.tasks.get(&task).is_none_or(|task| task.open > 0) {
            return;
        }
        let Some(task) = self.tasks.remove(&task) else {
            return;
        };
        let body = match task.making {
            VoterWork::Vote {
                slot,
                asked,
                agreed,
                floor,
                ..
            } => GcMessage::Voted {
                readiness: GcReadiness::Good,
                generation: cx.replica.generations.of(slot).max(floor),
                agreed: asked
                    .iter()
                    .map(|candidate| agreed.contains(&candidate.place))
                    .collect(),
            },
            VoterWork::Commit { done, .. } => GcMessage::Committed { done },
        };
        send(cx, task.from, task.rpc, body);
    }

    /// Checks a GC request to raise the write generation (fencing token) of a slot (1/256 of the key space).
    /// Returns true if it has to be stored, false if it is in force already, and `Err` to refuse.
    pub(crate) fn may_fence(
        &self,
        cx: &Cx<'_>,
        from: NodeId,
        slot: u8,
        generation: u64,
        readiness: GcReadiness,
    ) -> Result<bool, GcReadiness> {
        if readiness != GcReadiness::Good {
            return Err(readiness);
        }
        if holds_hint(cx, slot) {
            return Err(GcReadiness::Hints);
        }
        if self.fenced.get(&slot) == Some(&(from, generation)) {
            return Ok(false);
        }
        if generation <= cx.replica.generations.of(slot) {
            return Err(GcReadiness::Behind);
        }
        Ok(true)
    }

    /// Records that GC initiator `from` has raised the write generation (fencing token) of this
    /// slot of the key space. Call it once the new value is on disk.
    pub(crate) fn fenced(&mut self, from: NodeId, slot: u8, generation: u64) {
        self.fenced.insert(slot, (from, generation));
    }
}

/// True if this node's record is identical to the one proposed for GC, and may be collected.
fn agrees(cx: &Cx<'_>, held: &Held, candidate: &Candidate) -> bool {
    let Held::Present(stored) = held else {
        return false;
    };
    let container = &stored.record.container;
    let ripe = match candidate.goal {
        Goal::Collect => container.is_all_tombstones() && is_old(cx, container.touched_at_ms()),
        Goal::Compact => true,
        Goal::Fold(_) => false,
    };
    // A Paxos promise above the tombstone's round means that a proposer is about to replace it.
    let open = |vote: KeyVote| {
        container
            .ballot()
            .is_none_or(|held| held.round < vote.promised)
    };
    let settled = !stored.record.vote.is_some_and(open);
    let epoch = cx.cluster.ring.epoch().get();
    settled
        && floor_of(cx, &candidate.place, container) >> 32 <= epoch
        && ripe
        && !stored.record.suspect
        && digest(container) == candidate.digest
}

/// Returns the lowest write generation (the fencing token of tombstone GC) under which this key may
/// be collected: the larger of its Paxos round and its version, or zero if it is not strongly
/// consistent. The version is taken relative to the bucket's version floor, because a recreated key
/// starts at floor plus generation.
fn floor_of(cx: &Cx<'_>, address: &RecordKey, container: &Container) -> u64 {
    let floor = cx.cluster.catalogue.version_floor(address.bucket);
    let stamp = container
        .ballot()
        .map_or(0, |ballot| ballot.round.stamp.get());
    container
        .strong()
        .map_or(0, |strong| floor.generation_for(strong.version).max(stamp))
}

/// Whether this node can take part in garbage collection for an initiator with this ring epoch.
pub(crate) fn readiness(cx: &Cx<'_>, epoch: RingEpoch, clean: bool) -> GcReadiness {
    let config = &cx.cluster.config;
    let identity = cx.replica.identity();
    let named = config
        .voters
        .iter()
        .find(|voter| voter.node == cx.cluster.me);
    let named =
        named.is_none_or(|voter| voter.uuid == NodeUuid::new(0) || voter.uuid == identity.uuid);
    if cx.cluster.ring.epoch() != epoch || config.phase != Phase::Stable || !clean {
        GcReadiness::Moving
    } else if cx.replica.lifecycle() != Lifecycle::Serving || !named {
        GcReadiness::Rebuilding
    } else if cx.replica.generations.is_away() {
        GcReadiness::Away
    } else {
        GcReadiness::Good
    }
}

pub(crate) fn send(cx: &mut Cx<'_>, to: NodeId, id: RpcId, body: GcMessage) {
    cx.out.send(to, Class::Bulk, Message::Gc { id, body });
}
