//! The initiator of garbage collection: runs one round at a time, through vote, fence and commit.
//!
//! The initiator keeps all state of a round. It resends outstanding requests a few times, and then abandons
//! the round. That is harmless: raised GC epochs stay raised, and undeleted records remain. The keys are
//! requeued, either directly or from the table of due work.

use std::{collections::BTreeSet, time::Duration};

use quorate_gossip::{Instant, MemberState};
use quorate_model::{gc_epoch::GcEpoch, versions::counter::CompactionRound};
use quorate_ring::{MemberId, Phase, RingEpoch};
use quorate_runtime::{
    cluster::Cluster,
    context::Cx,
    effect::{
        internal_message::InternalEvent,
        observability_event::{CoveragePoint, Event},
    },
    message::gc::{Candidate, GcAction, GcMessage, GcReadiness},
    operation_table::Reply,
    resend_timer::ResendTimer,
    scatter_gather::ScatterGather,
};
use quorate_wire::GcBlocker;

use super::{queue::GcQueue, voter::GcVoter};

/// Pause between two checks for keys that are due for GC.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// Pause after a node has blocked a GC round, for example by being down.
const BLOCKED_BACKOFF: Duration = Duration::from_secs(5);
const HANDOFF_PENDING_REASON: &str =
    "has left the ring, but has not confirmed handing off all its data";
/// The shortest pause before a request is sent again.
const RESEND_DELAY_MIN: Duration = Duration::from_millis(250);

#[derive(Debug)]
enum GcRoundPhase {
    Vote,
    Fence,
    /// The second vote. Only counter compaction needs it.
    VoteAgain,
    Commit,
}

#[derive(Debug)]
struct CandidateWithOwners {
    candidate: Candidate,
    owners: Vec<MemberId>,
}

const fn is_counter_compaction(key: &CandidateWithOwners) -> bool {
    matches!(key.candidate.action, GcAction::CompactCounter(_))
}

#[derive(Debug)]
struct GcRound {
    epoch: RingEpoch,
    slot: u8,
    keys: Vec<CandidateWithOwners>,
    /// During the vote, the highest GC epoch that members have reported. Afterwards, the new GC epoch that
    /// this GC round asks them to store.
    gc_epoch: GcEpoch,
    step: GcRoundPhase,
    /// The requests of the current step.
    calls: ScatterGather<GcMessage, ()>,
    /// The indexes of the keys on which an owner has voted no.
    rejected_keys: BTreeSet<usize>,
    started_at: Instant,
    /// When the round is abandoned, unless the current step has all its responses.
    deadline: Instant,
}

/// Starts tombstone GC rounds for the keys whose first owner is this node.
#[derive(Debug)]
pub(crate) struct TombstoneGcInitiator {
    /// Responds to the GC requests of all initiators, including this node.
    pub(crate) voter: GcVoter,
    pub(crate) candidates: GcQueue,
    round: Option<GcRound>,
    last_slot: u8,
    next_round_at: Instant,
    blocker: Option<BlockingNode>,
}

/// The node that has blocked the last GC round.
#[derive(Clone, Copy, Debug)]
struct BlockingNode {
    node: MemberId,
    reason: &'static str,
    since: Instant,
}

impl TombstoneGcInitiator {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            voter: GcVoter::default(),
            candidates: GcQueue::default(),
            round: None,
            last_slot: u8::MAX,
            next_round_at: now + IDLE_INTERVAL,
            blocker: None,
        }
    }

    pub(crate) fn next_timeout(&self) -> Instant {
        self.round
            .as_ref()
            .map_or(self.next_round_at, |round| round.calls.next_timeout(round.deadline))
    }

    /// Starts a GC round or resends its current request, if that is due; early calls change nothing.
    /// `departed` is a node that has left the ring and may still hold records to hand over; it blocks GC.
    pub(crate) fn on_timeout(&mut self, cx: &mut Cx<'_>, departed: Option<MemberId>) {
        let now = cx.now.mono;
        if now < self.next_timeout() {
            return;
        }
        let Some(round) = &mut self.round else {
            return self.begin_round(cx, departed);
        };
        if now < round.deadline {
            return round.calls.resend_if_due(cx);
        }
        let unresponsive = round.calls.pending_nodes().next().unwrap_or(cx.cluster.me);
        self.abandon_round(cx, unresponsive, "is not responding");
    }

    /// Abandons the current GC round, because responses under the previous ring no longer count.
    pub(crate) fn on_ring_changed(&mut self, cx: &mut Cx<'_>) {
        if self.round.is_some() {
            self.abandon_round(cx, cx.cluster.me, GcReadiness::MovingData.as_str());
        }
    }

    fn begin_round(&mut self, cx: &mut Cx<'_>, departed: Option<MemberId>) {
        self.next_round_at = cx.now.mono + IDLE_INTERVAL;
        let members: Vec<MemberId> =
            cx.cluster.ring.members().iter().map(|member| member.id).collect();
        if self.candidates.waiting_count() == 0 || cx.cluster.config.phase != Phase::Stable {
            self.blocker = None;
            return;
        }
        let up = |node: &&MemberId| {
            **node == cx.cluster.me
                || cx.cluster.gossip.member_state(**node) == Some(MemberState::Up)
        };
        if let Some(down) = members.iter().find(|node| !up(node)) {
            self.next_round_at = cx.now.mono + BLOCKED_BACKOFF;
            return self.report_blocked(cx, *down, "is not up");
        }
        // A node outside the ring still has records to hand over, perhaps acknowledged writes.
        // After a GC round the owners would reject these records as outdated, so wait.
        if let Some(node) = departed {
            self.next_round_at = cx.now.mono + BLOCKED_BACKOFF;
            return self.report_blocked(cx, node, HANDOFF_PENDING_REASON);
        }
        let Some((slot, candidates)) =
            self.candidates.take_next_batch(self.last_slot, cx.limits.replica_keys_max / 4)
        else {
            return;
        };
        self.last_slot = slot;
        let mut keys = Vec::new();
        let epoch = cx.cluster.ring.epoch().get();
        let mut number = None;
        for mut candidate in candidates {
            let owners = cx.cluster.owners(&candidate.record_key);
            if owners.first() != Some(&cx.cluster.me) {
                continue;
            }
            if let GcAction::CompactCounter(base) = &mut candidate.action {
                let Some(number) =
                    *number.get_or_insert_with(|| cx.replica.next_compaction_round_number())
                else {
                    continue;
                };
                base.round = CompactionRound { epoch, number };
            }
            keys.push(CandidateWithOwners { candidate, owners });
        }
        let mut round = GcRound {
            epoch: cx.cluster.ring.epoch(),
            slot,
            keys,
            gc_epoch: GcEpoch::ZERO,
            step: GcRoundPhase::Vote,
            calls: ScatterGather::new(cx.out.new_op_handle()),
            rejected_keys: BTreeSet::new(),
            started_at: cx.now.mono,
            deadline: cx.now.mono,
        };
        round.begin_step(cx, GcRoundPhase::Vote, members);
        self.round = Some(round);
    }

    /// Handles a member's response to the vote, fence or commit request of the current GC round.
    pub(crate) fn on_reply(&mut self, cx: &mut Cx<'_>, reply: Reply) {
        let Some(round) = &mut self.round else {
            return;
        };
        let Some((from, response)) = round.calls.unpack_awaited_reply(cx, reply) else {
            return;
        };
        let readiness = match (&round.step, response) {
            (
                GcRoundPhase::Vote | GcRoundPhase::VoteAgain,
                GcMessage::Voted { readiness, gc_epoch, agreed, .. },
            ) => {
                if matches!(round.step, GcRoundPhase::Vote) {
                    round.gc_epoch = round.gc_epoch.max(gc_epoch);
                }
                let agreed = agreed.into_iter().chain(std::iter::repeat(false));
                let votes = round.key_indexes_for_member(from).into_iter().zip(agreed);
                let rejected = votes.filter_map(|(key, agreed)| (!agreed).then_some(key));
                for key in rejected {
                    let record_key = round.keys[key].candidate.record_key.clone();
                    // An owner of a strongly consistent key may object because of a Paxos promise to a
                    // proposer that has died. Run Paxos for the key again, or that promise blocks GC.
                    let has_promises =
                        cx.cluster.catalogue.find_strong_bucket(record_key.bucket).is_some();
                    if round.rejected_keys.insert(key) && has_promises {
                        cx.out.emit_internal_event(InternalEvent::NeedsPaxosRound(record_key));
                    }
                }
                readiness
            }
            (GcRoundPhase::Fence, GcMessage::Fenced { readiness, .. }) => readiness,
            (GcRoundPhase::Commit, GcMessage::Committed { .. }) => GcReadiness::Ready,
            _ => return,
        };
        if readiness != GcReadiness::Ready {
            // Hints block only this slot (token range), so move on to the other slots soon.
            let is_urgent =
                readiness == GcReadiness::HasHints && self.candidates.is_over_half_full();
            self.abandon_round(cx, from, readiness.as_str());
            if is_urgent {
                self.next_round_at = cx.now.mono + RESEND_DELAY_MIN;
            }
            return;
        }
        round.calls.record_response(from, ());
        if round.calls.is_complete() {
            self.advance_round(cx);
        }
    }

    /// Starts the next step (fence or commit) of the GC round, once all members have responded.
    fn advance_round(&mut self, cx: &mut Cx<'_>) {
        let Some(round) = &mut self.round else {
            return;
        };
        let rejected = std::mem::take(&mut round.rejected_keys);
        let mut at = 0..;
        round.keys.retain(|_| at.next().is_some_and(|at| !rejected.contains(&at)));
        if round.keys.is_empty() {
            return self.end_round(cx);
        }
        match round.step {
            GcRoundPhase::Vote => {
                // All owners hold exactly these records. Choose a GC epoch above every member's, so that they
                // will reject all copies of records that were read before now.
                round.gc_epoch = round.gc_epoch.next(round.epoch);
                let members = cx.cluster.ring.members().iter();
                round.begin_step(cx, GcRoundPhase::Fence, members.map(|member| member.id));
            }
            GcRoundPhase::Fence if round.keys.iter().any(is_counter_compaction) => {
                round.begin_step(
                    cx,
                    GcRoundPhase::VoteAgain,
                    round.owners_of_keys(is_counter_compaction),
                );
            }
            GcRoundPhase::Fence | GcRoundPhase::VoteAgain => {
                // All members now reject older copies of these records, so the owners may delete
                // the tombstones.
                if round.keys.iter().any(is_counter_compaction) {
                    cx.out.emit_event(Event::Covered(CoveragePoint::CounterCompactionAgreed));
                }
                round.begin_step(cx, GcRoundPhase::Commit, round.owners_of_keys(|_| true));
            }
            GcRoundPhase::Commit => self.end_round(cx),
        }
    }

    fn end_round(&mut self, cx: &mut Cx<'_>) {
        self.blocker = None;
        let now = cx.now.mono;
        if let Some(round) = self.round.take() {
            let took = now.since(round.started_at);
            // Vote, fence and commit each take a round trip. The governor, which paces background
            // work, does not count that time as work.
            let network_time = cx.cluster.gossip.longest_member_rtt() * 3;
            let mut pause = cx.governor.pause_for_step_duration(took.saturating_sub(network_time));
            // Throttle less during a backlog: clients are deleting faster than tombstones are purged.
            if self.candidates.is_over_half_full() {
                pause = pause.min(took * 3);
            }
            self.next_round_at = now + pause.max(took);
        }
    }

    fn report_blocked(&mut self, cx: &mut Cx<'_>, node: MemberId, reason: &'static str) {
        let same = self.blocker.filter(|blocker| blocker.node == node);
        if same.is_none_or(|blocker| blocker.reason != reason) {
            cx.out.emit_event(Event::GcBlocked { node, why: reason });
        }
        let since = same.map_or(cx.now.mono, |blocker| blocker.since);
        self.blocker = Some(BlockingNode { node, reason, since });
    }

    /// Returns the node that is blocking garbage collection, if any, and why.
    pub(crate) fn blocking_node_and_reason(&self, cluster: &Cluster) -> Option<GcBlocker> {
        let BlockingNode { node, reason, since } = self.blocker?;
        Some(GcBlocker {
            node: cluster.member_name(node),
            reason: reason.to_owned(),
            seconds: cluster.now.mono.since(since).as_secs(),
        })
    }

    fn abandon_round(&mut self, cx: &mut Cx<'_>, node: MemberId, reason: &'static str) {
        self.report_blocked(cx, node, reason);
        let pause = cx.jitter(BLOCKED_BACKOFF);
        self.next_round_at = cx.now.mono + BLOCKED_BACKOFF / 2 + pause;
        let Some(round) = self.round.take() else {
            return;
        };
        if self.candidates.is_over_half_full() {
            // Otherwise a slot that stays blocked would fill the queue and starve the other slots.
            self.candidates.drop_candidates_in_slot(round.slot);
        } else if !matches!(round.step, GcRoundPhase::Commit) {
            let candidates = round.keys.into_iter().map(|key| key.candidate);
            self.candidates.requeue(round.slot, candidates.collect());
        }
    }
}

impl GcRound {
    /// Returns the owners of the keys that satisfy `filter`.
    fn owners_of_keys(&self, filter: impl Fn(&CandidateWithOwners) -> bool) -> BTreeSet<MemberId> {
        let keys = self.keys.iter().filter(|key| filter(key));
        keys.flat_map(|key| &key.owners).copied().collect()
    }

    /// Returns the indexes of the keys about which the current step asks a member.
    fn key_indexes_for_member(&self, member: MemberId) -> Vec<usize> {
        let only_counters = matches!(self.step, GcRoundPhase::VoteAgain);
        let is_included = |key: &CandidateWithOwners| {
            key.owners.contains(&member) && (is_counter_compaction(key) || !only_counters)
        };
        (0..self.keys.len()).filter(|at| is_included(&self.keys[*at])).collect()
    }

    /// Sends the requests of a step. Each of the `members` must respond within four attempts.
    fn begin_step(
        &mut self,
        cx: &mut Cx<'_>,
        step: GcRoundPhase,
        members: impl IntoIterator<Item = MemberId>,
    ) {
        self.step = step;
        self.calls.begin_next_round();
        for member in members {
            self.calls.call(
                cx,
                member,
                self.request_for_current_step(&self.key_indexes_for_member(member)),
            );
        }
        let slowest = self.calls.called_nodes().map(|node| cx.rpc_timeout(node)).max();
        // Allow extra time, because a member reads or writes many records before it responds.
        let pause = RESEND_DELAY_MIN.max(slowest.unwrap_or(IDLE_INTERVAL) * 4);
        self.calls.start_resend_timer(cx, ResendTimer::new(pause));
        self.deadline = cx.now.mono + pause * 10;
    }

    fn request_for_current_step(&self, keys: &[usize]) -> GcMessage {
        let epoch = self.epoch;
        let slot = self.slot;
        let gc_epoch = self.gc_epoch;
        let candidates = keys.iter().map(|at| self.keys[*at].candidate.clone());
        match self.step {
            GcRoundPhase::Vote | GcRoundPhase::VoteAgain => GcMessage::Vote {
                epoch,
                slot,
                candidates: candidates.collect(),
                is_second_vote: matches!(self.step, GcRoundPhase::VoteAgain),
            },
            GcRoundPhase::Fence => GcMessage::Fence { epoch, slot, gc_epoch },
            GcRoundPhase::Commit => {
                GcMessage::Commit { epoch, slot, gc_epoch, candidates: candidates.collect() }
            }
        }
    }
}
