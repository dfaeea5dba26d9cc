//! Runs Paxos for the next epoch: the messages, timers and disk writes around `paxos`. Values are opaque.
//!
//! The node sends a vote only once the acceptor's state is on disk. A proposer repeats its message to voters
//! that have not responded, and starts a new ballot when a higher one preempts it. A proposal ends when its
//! epoch is decided, or at its deadline. A voter that has accepted a value, and does not learn that it was
//! chosen, proposes that *orphan* itself.
//!
//! Not decided here: what is proposed, which values are valid, and whether this node may vote.

use std::time::Duration;

use bytes::Bytes;
use quorate_gossip::Instant;
use quorate_model::storage::{Write, cluster_state::META_PAXOS_ACCEPTOR_KEY};
use quorate_ring::{MemberId, RingEpoch};
use quorate_runtime::{
    context::Cx,
    effect::outbox::AfterPersistAction,
    message::{
        Message, RpcId,
        config_paxos::{Ballot, Vote},
        ring_change::RingMessage,
    },
};

use super::paxos::{Acceptor, Proposer, ProposerStep};

/// How long a proposer waits before it repeats a message. Added jitter separates rival proposers.
const RESEND_INTERVAL: Duration = Duration::from_millis(200);
/// How long a voter waits for its accepted value to be chosen before proposing it itself.
const UNDECIDED_VALUE_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout of a proposal for which no client waits.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest pause of a preempted proposer. It leaves time for further ballots within `PROPOSAL_TIMEOUT`.
const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// Paxos timeouts are multiplied by the number of voters divided by this, up to `TIMEOUT_FACTOR_MAX`.
const VOTERS_PER_BASE_TIMEOUT: usize = 16;
const TIMEOUT_FACTOR_MAX: u32 = 8;

/// This node's acceptor and proposer.
#[derive(Debug)]
pub(super) struct PaxosDriver {
    /// `None` if the stored Paxos state is corrupt: then this node does not vote on the next epoch.
    acceptor: Option<Acceptor>,
    accepted_since: Option<Instant>,
    proposal: Option<Proposal>,
    /// The highest round that this node has used or promised.
    round: u64,
    /// Since when this node has waited to make a proposal that any voter could make.
    waiting_since: Option<Instant>,
}

#[derive(Debug)]
struct Proposal {
    proposer: Proposer,
    /// When to repeat the ballot's message or, if `needs_ballot`, to begin a new ballot.
    retry_at: Instant,
    needs_ballot: bool,
    /// True if the proposer adds `proposal_stagger_delay` to its backoff after being preempted.
    yields_to_rivals: bool,
    deadline: Instant,
}

impl PaxosDriver {
    /// Resumes from the acceptor's stored state. `decided` is the latest epoch that has a value.
    pub(super) fn new(stored: Option<&Bytes>, decided: RingEpoch, now: Instant) -> Self {
        let next = decided.get() + 1;
        let acceptor = match stored.map(Acceptor::from_bytes) {
            None => Some(Acceptor::new(next)),
            Some(Ok(acceptor)) if acceptor.epoch() < next => Some(Acceptor::new(next)),
            Some(Ok(acceptor)) => Some(acceptor),
            Some(Err(_)) => None,
        };
        Self { acceptor, accepted_since: Some(now), proposal: None, round: 0, waiting_since: None }
    }

    /// Proposes a value until `deadline`. A proposal without a deadline is background work: it has a default
    /// timeout, and yields to rivals in a large cluster.
    pub(super) fn propose(
        &mut self,
        cx: &mut Cx<'_>,
        epoch: RingEpoch,
        value: Bytes,
        deadline: Option<Instant>,
    ) {
        assert!(!self.is_proposing(), "a node makes one proposal at a time");
        self.round += 1;
        let identity = cx.replica.data_dir_identity();
        let own = Ballot {
            round: self.round,
            uuid: identity.uuid.get(),
            // Ballots must be unique, so use the random id of the data directory's latest
            // checkpoint: a restored directory may repeat its boot counter.
            boot: identity.incarnations.newest().1,
        };
        let voters = cx.cluster.config.voters.iter().map(|voter| voter.node);
        let voters: Vec<MemberId> = voters.collect();
        let quorum = votes_needed(cx, voters.len());
        let until = deadline
            .unwrap_or_else(|| cx.now.mono + timeout_for_cluster_size(cx, PROPOSAL_TIMEOUT));
        self.proposal = Some(Proposal {
            proposer: Proposer::new(epoch.get(), voters, quorum, value, own),
            retry_at: cx.now.mono,
            needs_ballot: true,
            yields_to_rivals: deadline.is_none() && cx.cluster.is_too_large_for_all_to_all(),
            deadline: until.max(cx.now.mono + RESEND_INTERVAL),
        });
        self.send_ballot_if_due(cx);
    }

    /// Begins a ballot, or repeats the message of the current one.
    fn send_ballot_if_due(&mut self, cx: &mut Cx<'_>) {
        if let Some(proposal) = &mut self.proposal
            && proposal.retry_at <= cx.now.mono
        {
            if std::mem::take(&mut proposal.needs_ballot) {
                self.round = self.round.max(proposal.proposer.begin_ballot().round);
            }
            let interval = timeout_for_cluster_size(cx, RESEND_INTERVAL);
            proposal.retry_at = cx.now.mono + (interval + cx.jitter(interval));
            send_ballot(cx, &proposal.proposer);
        }
    }

    /// Votes in phase 1 of a ballot or, given a `value`, in phase 2. Responds once the vote is on disk.
    pub(super) fn vote(
        &mut self,
        cx: &mut Cx<'_>,
        from: MemberId,
        epoch: RingEpoch,
        ballot: Ballot,
        value: Option<Bytes>,
    ) {
        let Some(acceptor) = &mut self.acceptor else {
            return;
        };
        assert!(epoch.get() <= acceptor.epoch(), "votes do not carry over to a later epoch");
        let promised = acceptor.promised_ballot();
        let vote = if let Some(value) = value {
            self.accepted_since.get_or_insert(cx.now.mono);
            acceptor.accept(ballot, value)
        } else {
            self.round = self.round.max(promised.max(ballot).round_to_beat());
            acceptor.prepare(ballot)
        };
        assert_eq!(acceptor.promised_ballot(), promised.max(ballot), "a promise never decreases");
        assert!(
            promised <= ballot || vote == Vote::Rejected(promised),
            "a ballot below the promise is rejected"
        );
        let (id, message) = (RpcId(0), RingMessage::Voted { epoch, ballot, vote });
        let respond = AfterPersistAction::Send(from, Box::new(Message::Ring { id, message }));
        let write = Write::put_meta(META_PAXOS_ACCEPTOR_KEY, acceptor.to_bytes());
        cx.out.persist_node_state(vec![write], respond);
    }

    /// Counts a vote on this node's ballot. Returns the chosen value if the vote completes phase 2.
    pub(super) fn on_vote(
        &mut self,
        cx: &mut Cx<'_>,
        from: MemberId,
        epoch: RingEpoch,
        ballot: Ballot,
        vote: Vote,
    ) -> Option<Bytes> {
        let proposal = self.proposal.as_mut()?;
        if proposal.proposer.epoch() != epoch.get() {
            return None;
        }
        match proposal.proposer.on_vote(from, ballot, vote) {
            ProposerStep::Wait => {}
            ProposerStep::Propose(..) => send_ballot(cx, &proposal.proposer),
            ProposerStep::Preempted => {
                proposal.needs_ballot = true;
                let backoff = max_backoff_after_preemption(cx);
                let mut pause = cx.jitter(backoff);
                if proposal.yields_to_rivals {
                    pause += proposal_stagger_delay(cx);
                }
                proposal.retry_at = cx.now.mono + pause;
            }
            ProposerStep::Chosen(value) => return Some(value),
        }
        None
    }

    /// Advances to the epoch after `decided`. Returns the value and deadline of the ended proposal, if any.
    pub(super) fn on_epoch_decided(&mut self, decided: RingEpoch) -> Option<(Bytes, Instant)> {
        self.acceptor = Some(Acceptor::new(decided.get() + 1));
        self.accepted_since = None;
        self.waiting_since = None;
        let is_over = |proposal: &mut Proposal| proposal.proposer.epoch() <= decided.get();
        let ended = self.proposal.take_if(is_over)?;
        Some((ended.proposer.initial_proposed_value().clone(), ended.deadline))
    }

    pub(super) const fn is_proposing(&self) -> bool {
        self.proposal.is_some()
    }

    /// Stops proposing. The value may still be chosen.
    pub(super) fn withdraw_proposal(&mut self) {
        self.proposal = None;
    }

    pub(super) fn next_timeout(&self) -> Option<Instant> {
        let proposal = self.proposal.as_ref()?;
        Some(proposal.retry_at.min(proposal.deadline))
    }

    /// Retries the proposal. Returns true if it has timed out instead.
    pub(super) fn on_timeout(&mut self, cx: &mut Cx<'_>) -> bool {
        let expired = self.proposal.take_if(|open| open.deadline <= cx.now.mono);
        self.send_ballot_if_due(cx);
        expired.is_some()
    }

    /// Returns the value that this node has accepted for the next epoch.
    pub(super) fn accepted_value(&self) -> Option<&Bytes> {
        self.acceptor.as_ref()?.accepted_proposal().map(|(_, value)| value)
    }

    /// Returns the accepted value, if it was not chosen in time and this node should propose it.
    pub(super) fn overdue_accepted_value(&self, cx: &Cx<'_>) -> Option<&Bytes> {
        let value = self.accepted_value().filter(|_| !self.is_proposing())?;
        // All voters time out at about the same time, so stagger their proposals in a large cluster.
        let turn = if cx.cluster.is_too_large_for_all_to_all() {
            proposal_stagger_delay(cx)
        } else {
            Duration::ZERO
        };
        (self.accepted_since? + UNDECIDED_VALUE_TIMEOUT + turn <= cx.now.mono).then_some(value)
    }

    /// Delays the next attempt to propose the value that was accepted but is not known to be chosen.
    pub(super) fn defer_reproposal(&mut self, cx: &mut Cx<'_>) {
        self.accepted_since = Some(cx.now.mono + cx.jitter(UNDECIDED_VALUE_TIMEOUT));
    }

    /// True once `delay` plus this node's `proposal_stagger_delay` has passed since the first call.
    pub(super) fn is_turn_to_propose(&mut self, cx: &Cx<'_>, delay: Duration) -> bool {
        let since = *self.waiting_since.get_or_insert(cx.now.mono);
        since + (proposal_stagger_delay(cx) + timeout_for_cluster_size(cx, delay)) <= cx.now.mono
    }

    pub(super) const fn reset_proposal_delay(&mut self) {
        self.waiting_since = None;
    }

    /// In a large cluster, restarts this node's timers for proposing, so as not to compete with `rival`.
    pub(super) fn yield_to_rival_proposer(&mut self, cx: &Cx<'_>, rival: MemberId) {
        if rival == cx.cluster.me || !cx.cluster.is_too_large_for_all_to_all() {
            return;
        }
        let waits = [&mut self.waiting_since, &mut self.accepted_since];
        for since in waits.into_iter().flatten() {
            *since = cx.now.mono;
        }
    }
}

/// Sends the ballot's current Paxos message to the voters that have not responded to it.
fn send_ballot(cx: &mut Cx<'_>, proposer: &Proposer) {
    let epoch = RingEpoch::new(proposer.epoch());
    let Some((ballot, value, pending)) = proposer.pending_ballot_request() else {
        return;
    };
    for node in pending {
        let message = match &value {
            None => RingMessage::Prepare { epoch, ballot },
            Some(value) => RingMessage::Propose { epoch, ballot, value: value.clone() },
        };
        cx.send_ring_message(node, RpcId(0), message);
    }
}

/// Returns the number of votes that a proposal of this node needs.
///
/// A member that has lost its acceptor's state does not vote. Its proposals need enough of the
/// other voters to intersect every majority.
fn votes_needed(cx: &Cx<'_>, voters: usize) -> usize {
    let majority = voters / 2 + 1;
    let is_voter = cx.cluster.config.voter_data_dir_id(cx.cluster.me).is_some();
    if is_voter && voters != 1 && cx.copies().must_rebuild() {
        voters - majority + 1
    } else {
        majority
    }
}

/// Scales a Paxos timeout by the cluster's size. A ballot costs every voter a connection and a disk write, so
/// in a large, busy cluster, rivals would otherwise start ballots faster than one can finish.
fn timeout_for_cluster_size(cx: &Cx<'_>, time: Duration) -> Duration {
    let slowdown = cx.cluster.config.voters.len().div_ceil(VOTERS_PER_BASE_TIMEOUT);
    time * u32::try_from(slowdown)
        .map_or(TIMEOUT_FACTOR_MAX, |times| times.clamp(1, TIMEOUT_FACTOR_MAX))
}

/// Returns a delay proportional to this node's rank among the live voters, to stagger their proposals.
fn proposal_stagger_delay(cx: &Cx<'_>) -> Duration {
    let voters = &cx.cluster.config.voters;
    let mut up = voters.iter().filter(|voter| cx.cluster.is_up(voter.node));
    let rank = up.position(|voter| voter.node == cx.cluster.me);
    let rank = u32::try_from(rank.unwrap_or(voters.len())).unwrap_or(u32::MAX);
    timeout_for_cluster_size(cx, Duration::from_secs(1)).saturating_mul(rank)
}

/// Returns the maximum random backoff of a preempted proposer. A ballot needs two undisturbed round trips,
/// and any voter may compete. Across sites, `RESEND_INTERVAL` alone would cause a livelock.
fn max_backoff_after_preemption(cx: &Cx<'_>) -> Duration {
    let voters = cx.cluster.config.voters.iter().map(|voter| voter.node);
    let remote = voters.filter(|node| cx.cluster.is_in_remote_site(*node));
    let round_trips: Duration = remote.map(|node| cx.cluster.gossip.round_trip_time(node)).sum();
    timeout_for_cluster_size(cx, (RESEND_INTERVAL + round_trips * 3).min(BACKOFF_MAX))
}
