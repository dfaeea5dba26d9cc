//! The initiator of garbage collection: runs one round at a time, through vote, fence and commit.
//!
//! The initiator keeps all state of a round. It resends unanswered requests a few times, and then
//! abandons the round. That is harmless: raised GC epochs stay raised, and records that were
//! not deleted stay. The keys wait for another round, or the background scan finds them again.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use quorate_gossip::{Instant, State};
use quorate_ring::{NodeId, Phase, RingEpoch};

use super::{queue::Queue, voter::GcVoter};
use crate::{
    effect::{
        event::{Event, Mark},
        notice::InternalEvent,
    },
    message::{
        Class, Message, RpcId,
        gc::{Candidate, GcMessage, GcReadiness, Goal},
    },
    model::{gc_epoch::GcEpoch, versions::counter::FoldRound},
    runtime::context::Cx,
};

/// Pause between two checks for keys that are due for GC.
const IDLE: Duration = Duration::from_secs(1);
/// Pause after a node has blocked a GC round, for example by being down.
const BLOCKED: Duration = Duration::from_secs(5);
const UNCLEAN: &str = "has left the ring, and not said that it has delivered everything";
/// How often the initiator sends a vote, fence or commit request before it abandons the GC round.
const TRIES_MAX: u32 = 4;

#[derive(Debug)]
enum GcStep {
    Vote,
    Fence,
    /// The second vote, only on folds.
    VoteAgain,
    Commit,
}

#[derive(Debug)]
struct Key {
    candidate: Candidate,
    owners: Vec<NodeId>,
}

#[derive(Debug)]
struct GcRound {
    epoch: RingEpoch,
    slot: u8,
    keys: Vec<Key>,
    /// During the vote, the highest GC epoch that members have reported. Afterwards, the new GC epoch that
    /// this GC round asks them to store.
    gc_epoch: GcEpoch,
    step: GcStep,
    rpc: RpcId,
    /// Members that have not answered, each with the indexes of the keys it was asked about.
    waiting: BTreeMap<NodeId, Vec<usize>>,
    refused: BTreeSet<usize>,
    begun: Instant,
    again: Instant,
    tries: u32,
}

/// Starts tombstone GC rounds for the keys whose first owner is this node.
#[derive(Debug)]
pub(crate) struct TombstoneGc {
    /// Answers the GC requests of all initiators, this node included.
    pub(crate) voter: GcVoter,
    pub(crate) candidates: Queue,
    round: Option<GcRound>,
    last: u8,
    next: Instant,
    /// The node that blocked the last GC round, and the reason.
    blocked: Option<(NodeId, &'static str)>,
}

impl TombstoneGc {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            voter: GcVoter::default(),
            candidates: Queue::default(),
            round: None,
            last: u8::MAX,
            next: now + IDLE,
            blocked: None,
        }
    }

    pub(crate) fn next_timeout(&self) -> Instant {
        self.round.as_ref().map_or(self.next, |round| round.again)
    }

    /// Starts a GC round or resends its current request, if that is due; early calls change nothing.
    /// `unclean` is a node that has left the ring and may still hold records to hand over; it blocks GC.
    pub(crate) fn timeout(&mut self, cx: &mut Cx<'_>, unclean: Option<NodeId>) {
        let now = cx.now.mono;
        if now < self.next_timeout() {
            return;
        }
        let Some(round) = &mut self.round else {
            return self.begin(cx, unclean);
        };
        round.tries += 1;
        if round.tries >= TRIES_MAX {
            let silent = round.waiting.keys().next().copied();
            let node = silent.unwrap_or(cx.cluster.me);
            return self.abandon(cx, node, "does not answer");
        }
        round.ask(cx);
    }

    /// Abandons the current GC round, because answers under the previous ring no longer count.
    pub(crate) fn replan(&mut self, cx: &mut Cx<'_>) {
        if self.round.is_some() {
            self.abandon(cx, cx.cluster.me, GcReadiness::Moving.as_str());
        }
    }

    fn begin(&mut self, cx: &mut Cx<'_>, unclean: Option<NodeId>) {
        self.next = cx.now.mono + IDLE;
        let members: Vec<NodeId> = cx
            .cluster
            .ring
            .members()
            .iter()
            .map(|member| member.id)
            .collect();
        if self.candidates.waiting() == 0 || cx.cluster.config.phase != Phase::Stable {
            return;
        }
        let up = |node: &&NodeId| {
            **node == cx.cluster.me || cx.cluster.gossip.state(**node) == Some(State::Up)
        };
        if let Some(down) = members.iter().find(|node| !up(node)) {
            self.next = cx.now.mono + BLOCKED;
            return self.is_blocked(cx, *down, "is not up");
        }
        // A node outside the ring still has records to hand over, perhaps acknowledged writes.
        // After a GC round the owners would refuse these records as outdated, so wait.
        if let Some(node) = unclean {
            self.next = cx.now.mono + BLOCKED;
            return self.is_blocked(cx, node, UNCLEAN);
        }
        let Some((slot, candidates)) = self
            .candidates
            .take(self.last, cx.limits.replica_keys_max / 4)
        else {
            return;
        };
        self.last = slot;
        let mut waiting: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
        waiting.extend(members.into_iter().map(|node| (node, Vec::new())));
        let mut keys = Vec::new();
        let epoch = cx.cluster.ring.epoch().get();
        let mut number = None;
        for mut candidate in candidates {
            let owners = cx.cluster.owners(&candidate.record_key);
            if owners.first() != Some(&cx.cluster.me) {
                continue;
            }
            if let Goal::Fold(base) = &mut candidate.goal {
                let Some(number) = *number.get_or_insert_with(|| cx.replica.fold_number()) else {
                    continue;
                };
                base.round = FoldRound { epoch, number };
            }
            for owner in &owners {
                if let Some(wanted) = waiting.get_mut(owner) {
                    wanted.push(keys.len());
                }
            }
            keys.push(Key { candidate, owners });
        }
        let mut round = GcRound {
            epoch: cx.cluster.ring.epoch(),
            slot,
            keys,
            gc_epoch: GcEpoch::ZERO,
            step: GcStep::Vote,
            rpc: RpcId(cx.out.op_key().0),
            waiting,
            refused: BTreeSet::new(),
            begun: cx.now.mono,
            again: cx.now.mono,
            tries: 0,
        };
        round.ask(cx);
        self.round = Some(round);
    }

    /// Handles a member's answer to the vote, fence or commit request of the current GC round.
    pub(crate) fn answer(&mut self, cx: &mut Cx<'_>, from: NodeId, id: RpcId, answer: GcMessage) {
        let Some(round) = self.round.as_mut().filter(|round| round.rpc == id) else {
            return;
        };
        let readiness = match (&round.step, answer) {
            (
                GcStep::Vote | GcStep::VoteAgain,
                GcMessage::Voted {
                    readiness,
                    gc_epoch,
                    agreed,
                    ..
                },
            ) => {
                let Some(asked) = round.waiting.remove(&from) else {
                    return;
                };
                if matches!(round.step, GcStep::Vote) {
                    round.gc_epoch = round.gc_epoch.max(gc_epoch);
                }
                let agreed = agreed.into_iter().chain(std::iter::repeat(false));
                let asked = asked.into_iter().zip(agreed);
                let refused = asked.filter_map(|(key, agreed)| (!agreed).then_some(key));
                for key in refused {
                    let record_key = round.keys[key].candidate.record_key.clone();
                    // An owner of a strongly consistent key may object because of a Paxos promise to a
                    // proposer that has died. Run Paxos for the key again, or that promise blocks GC.
                    let has_promises = cx
                        .cluster
                        .catalogue
                        .consensus_bucket(record_key.bucket)
                        .is_some();
                    if round.refused.insert(key) && has_promises {
                        cx.out.emit(InternalEvent::Unsettled(record_key));
                    }
                }
                readiness
            }
            (GcStep::Fence, GcMessage::Fenced { readiness, .. }) => {
                round.waiting.remove(&from);
                readiness
            }
            (GcStep::Commit, GcMessage::Committed { .. }) => {
                round.waiting.remove(&from);
                GcReadiness::Good
            }
            _ => return,
        };
        if readiness != GcReadiness::Good {
            return self.abandon(cx, from, readiness.as_str());
        }
        if round.waiting.is_empty() {
            self.proceed(cx);
        }
    }

    /// Starts the next step (fence or commit) of the GC round, once all members have answered.
    fn proceed(&mut self, cx: &mut Cx<'_>) {
        let Some(round) = &mut self.round else {
            return;
        };
        let refused = std::mem::take(&mut round.refused);
        let mut at = 0..;
        round
            .keys
            .retain(|_| at.next().is_some_and(|at| !refused.contains(&at)));
        if round.keys.is_empty() {
            return self.end(cx);
        }
        let is_fold = |key: &Key| matches!(key.candidate.goal, Goal::Fold(_));
        match round.step {
            GcStep::Vote => {
                // All owners hold exactly these records. Choose a GC epoch above every member's, so that they
                // will refuse all copies of records that were read before now.
                round.gc_epoch = round.gc_epoch.next(round.epoch);
                round.step = GcStep::Fence;
                let members = cx.cluster.ring.members().iter();
                round.waiting = members.map(|member| (member.id, Vec::new())).collect();
            }
            GcStep::Fence if round.keys.iter().any(is_fold) => {
                round.step = GcStep::VoteAgain;
                round.wait_for_owners(is_fold);
            }
            GcStep::Fence | GcStep::VoteAgain => {
                // All members now refuse older copies of these records, so the owners may delete
                // the tombstones.
                if round.keys.iter().any(is_fold) {
                    cx.out.event(Event::Reached(Mark::FoldAgreed));
                }
                round.step = GcStep::Commit;
                round.wait_for_owners(|_| true);
            }
            GcStep::Commit => return self.end(cx),
        }
        round.tries = 0;
        round.rpc = RpcId(cx.out.op_key().0);
        round.ask(cx);
    }

    fn end(&mut self, cx: &mut Cx<'_>) {
        self.blocked = None;
        let now = cx.now.mono;
        if let Some(round) = self.round.take() {
            let took = now.since(round.begun);
            // Vote, fence and commit each take a round trip. The governor, which paces background
            // work, does not count that time as work.
            let travel = cx.cluster.gossip.round_trip_max() * 3;
            self.next = now + cx.governor.pause(took.saturating_sub(travel)).max(took);
        }
    }

    fn is_blocked(&mut self, cx: &mut Cx<'_>, node: NodeId, why: &'static str) {
        if self.blocked.replace((node, why)) != Some((node, why)) {
            cx.out.event(Event::GcBlocked { node, why });
        }
    }

    fn abandon(&mut self, cx: &mut Cx<'_>, node: NodeId, why: &'static str) {
        self.is_blocked(cx, node, why);
        let pause = cx.jitter(BLOCKED);
        self.next = cx.now.mono + BLOCKED / 2 + pause;
        if let Some(round) = self.round.take()
            && !matches!(round.step, GcStep::Commit)
        {
            let candidates = round.keys.into_iter().map(|key| key.candidate);
            self.candidates.give_back(round.slot, candidates.collect());
        }
    }
}

impl GcRound {
    /// Makes the owners of the `wanted` keys the members whose answers the next step needs.
    fn wait_for_owners(&mut self, wanted: impl Fn(&Key) -> bool) {
        for (at, key) in self.keys.iter().enumerate().filter(|(_, key)| wanted(key)) {
            for owner in &key.owners {
                self.waiting.entry(*owner).or_default().push(at);
            }
        }
    }

    /// Sends the GC round's current request to the members that have not answered it.
    fn ask(&mut self, cx: &mut Cx<'_>) {
        let rpc_timeout = self.waiting.keys().map(|node| cx.rpc_timeout(*node)).max();
        let rpc_timeout = rpc_timeout.unwrap_or(IDLE) * 4 * (self.tries + 1);
        self.again = cx.now.mono + rpc_timeout.max(Duration::from_millis(250));
        for (node, keys) in &self.waiting {
            let id = self.rpc;
            let body = self.question(keys);
            cx.out.send(*node, Class::Bulk, Message::Gc { id, body });
        }
    }

    fn question(&self, keys: &[usize]) -> GcMessage {
        let epoch = self.epoch;
        let slot = self.slot;
        let gc_epoch = self.gc_epoch;
        let candidates = keys.iter().map(|at| self.keys[*at].candidate.clone());
        match self.step {
            GcStep::Vote | GcStep::VoteAgain => GcMessage::Vote {
                epoch,
                slot,
                candidates: candidates.collect(),
                again: matches!(self.step, GcStep::VoteAgain),
            },
            GcStep::Fence => GcMessage::Fence {
                epoch,
                slot,
                gc_epoch,
            },
            GcStep::Commit => GcMessage::Commit {
                epoch,
                slot,
                gc_epoch,
                candidates: candidates.collect(),
            },
        }
    }
}
