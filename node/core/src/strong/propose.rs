//! Proposes writes to a strong key, at one of its owners.
//!
//! There is one operation for each key, and it has one proposal under way at a time. Writes that
//! arrive meanwhile are applied one after the other and proposed together. If this node made the last
//! proposal, and no other owner has promised a higher round since, the next one needs no promises.
//!
//! A write is acknowledged when a quorum has accepted its result, or a later state of the same round.
//! If another owner proposes as well, the lower round is lost. Its writes are applied again, after
//! a random pause that doubles. If the lost proposal has won after all, their operation ids keep
//! them from taking effect twice.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_dynamo::{
    interface::client_version::to_client_version, replica_side::repair_lagging_replica,
};
use quorate_gossip::Instant;
use quorate_model::{
    gc_epoch::GcEpoch,
    indexed_queue::IndexedQueue,
    json::{DEPTH_MAX, FIELDS_MAX, NAME_BYTES_MAX},
    quorum::{Nodes, Quorum},
    storage::{RecordKey, format},
    versions::{
        VersionSet,
        strong::{
            Ballot, OpOutcome, OpRejection, Round,
            apply::{
                Condition, NotARetryEvidence, OpResult, StrongCommand, recent_op_ballot_hashes,
            },
        },
    },
};
use quorate_ring::{MemberId, Token};
use quorate_runtime::{
    cluster::hybrid_clock,
    context::{Cx, Origin},
    effect::{
        internal_message::{LocalWorkResult, MissingDeltaBase},
        observability_event::{Event, PaxosStep},
    },
    message::strong_paxos::{StrongRequest, StrongVote},
    operation_table::{
        ExclusiveKeyRole, Input, Operation, OperationFlags, Reply, StepOutcome, WatchedGcSlots,
    },
    replica::{
        AcceptorVote, Job, JobResult, OpHandle, PaxosResult, Proposal, Rejection, StoredRecord,
    },
    resend_timer::ResendTimer,
    scatter_gather::ScatterGather,
};
use quorate_wire::{Cause, ErrorBody, ErrorCode, Limit, Response, WriteReply};

use super::{emit_paxos_event, paxos_quorum, resend_timer, sign_causal_context, to_get_reply};

/// After losing a Paxos round, the proposer pauses for a random time up to this limit, which
/// doubles with each loss.
const BACKOFF_MIN: Duration = Duration::from_millis(4);
const BACKOFF_MAX: Duration = Duration::from_millis(512);

/// A client's write to a strong key that awaits its response.
#[derive(Debug)]
pub(crate) struct PendingWrite {
    origin: Origin,
    command: StrongCommand,
    deadline: Instant,
    /// True if a state with this write was sent to other owners. The write may then take effect
    /// whatever happens here.
    was_proposed: bool,
}

impl PendingWrite {
    pub(crate) const fn new(origin: Origin, command: StrongCommand, deadline: Instant) -> Self {
        Self { origin, command, deadline, was_proposed: false }
    }

    /// Notes the operation ids that the record held when this write arrived. Ids are evicted oldest first, so
    /// while one of these remains, the absence of this write's id proves that it was not applied.
    fn record_op_ids_at_arrival(&mut self, known: &Arc<[u64]>) {
        if self.command.dedup_proof == NotARetryEvidence::StateUnchanged {
            self.command.dedup_proof = NotARetryEvidence::OpsAtArrival(Arc::clone(known));
        }
    }
}

#[derive(Debug)]
enum ProposalPhase {
    /// The local replica is computing the key's new state from these writes. `until` is their first
    /// deadline.
    Applying { writes: Vec<PendingWrite>, until: Instant },
    /// Phase 1 of Paxos: the proposer waits for promises.
    Preparing {
        round: Round,
        /// The newest state among the promises.
        newest: VersionSet,
    },
    /// Phase 2 of Paxos: the proposer waits until a quorum has accepted the new state.
    Accepting {
        writes: IndexedQueue<Instant, (PendingWrite, OpResult)>,
        ballot: Ballot,
        stored: Arc<StoredRecord>,
    },
    /// The proposer pauses after losing a Paxos round.
    Backoff { until: Instant },
}

impl ProposalPhase {
    /// The phase between two proposals, in which the next may begin immediately.
    const IDLE: Self = Self::Backoff { until: Instant::START };

    const fn is_proposing_writes(&self) -> bool {
        matches!(self, Self::Applying { .. } | Self::Accepting { .. })
    }
}

/// An acceptor's vote in either phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Vote {
    /// The acceptor has promised the round, or accepted the state.
    Granted,
    /// The acceptor has promised a higher round.
    Rejected,
}

/// This node's proposer for one strong key.
#[derive(Debug)]
pub(crate) struct ProposeOp {
    handle: OpHandle,
    record_key: RecordKey,
    /// The quorum that must accept a proposed state. During a ring change it spans both rings, but
    /// phase 1 needs promises only in the ring that serves reads.
    quorum: Quorum,
    /// The writes for the next proposal, by their deadlines.
    waiting: IndexedQueue<Instant, PendingWrite>,
    phase: ProposalPhase,
    /// The votes of the current phase.
    votes: ScatterGather<StrongRequest, Vote>,
    /// Identifies, by ballot hash, the operations that the key's record remembered at the last proposal.
    recent_ops: Option<Arc<[u64]>>,
    /// The highest Paxos round that an acceptor has named in a rejection.
    highest_rival_round: Option<Round>,
    /// The growing pause after a lost Paxos round.
    backoff: ResendTimer,
    /// True if the current proposal follows a Paxos phase 1 that involved other sites.
    has_remote_promises: bool,
    /// The GC epoch when the key's state was read.
    gc_epoch: GcEpoch,
}

impl ProposeOp {
    pub(crate) fn start(
        cx: &mut Cx<'_>,
        handle: OpHandle,
        record_key: RecordKey,
        write: PendingWrite,
    ) -> Self {
        let mut op = Self {
            handle,
            quorum: paxos_quorum(cx, &record_key),
            record_key,
            waiting: IndexedQueue::from_iter([(write.deadline, write)]),
            phase: ProposalPhase::IDLE,
            votes: ScatterGather::new(handle),
            recent_ops: None,
            highest_rival_round: None,
            backoff: ResendTimer::new(BACKOFF_MIN).with_max_pause(BACKOFF_MAX),
            has_remote_promises: false,
            gc_epoch: GcEpoch::ZERO,
        };
        op.apply_waiting_writes(cx, None);
        op
    }

    /// Adds a write to the next proposal.
    pub(crate) fn enqueue_write(&mut self, mut write: PendingWrite) {
        if let Some(known) = &self.recent_ops {
            write.record_op_ids_at_arrival(known);
        }
        self.waiting.push_back(write.deadline, write);
    }

    /// Asks the local replica to apply all waiting writes. After phase 1, they apply to the newest state
    /// among the promises, given in `prepared`. Otherwise they apply to the replica's own state.
    fn apply_waiting_writes(
        &mut self,
        cx: &mut Cx<'_>,
        prepared: Option<(Round, VersionSet, GcEpoch)>,
    ) {
        assert!(!self.phase.is_proposing_writes(), "a key has one proposal at a time");
        let is_in_remote_site = |node| cx.cluster.is_in_remote_site(node);
        self.has_remote_promises =
            prepared.is_some() && self.quorum.voters().any(is_in_remote_site);
        let writes: Vec<_> = self.waiting.drain().collect();
        let proposal = Proposal {
            commands: writes.iter().map(|write| write.command.clone()).collect(),
            prepared,
            epoch_min: cx.cluster.config.oldest_valid_epoch(Token::new(self.record_key.token)),
            highest_round: self.highest_rival_round,
            version_floor: cx.cluster.catalogue.version_floor(self.record_key.bucket),
            now_ms: cx.estimated_time_ms(),
            is_time_confirmed: cx.cluster_time_ms().is_some(),
        };
        self.gc_epoch = cx.replica.gc_epoch(self.record_key.token);
        let deadlines = writes.iter().map(|write| write.deadline);
        let until = deadlines.fold(cx.now.mono + cx.limits.timeout_max, Instant::min);
        self.phase = ProposalPhase::Applying { writes, until };
        self.votes.begin_next_round();
        cx.submit_replica_job(self.handle, &self.record_key, Job::Propose(Box::new(proposal)));
    }

    /// Starts phase 1: asks all owners to promise a Paxos round higher than `above`.
    fn send_paxos_prepares(&mut self, cx: &mut Cx<'_>, above: Round) -> StepOutcome {
        assert!(!self.phase.is_proposing_writes(), "a new round drops no write");
        let Ok(round) = cx.replica.allocate_paxos_round(above, cx.cluster.ring.epoch()) else {
            return self.start_backoff(cx);
        };
        self.gc_epoch = cx.replica.gc_epoch(self.record_key.token);
        let newest = VersionSet::new();
        self.begin_paxos_phase(cx, ProposalPhase::Preparing { round, newest });
        emit_paxos_event(cx, PaxosStep::Prepared);
        cx.submit_replica_job(self.handle, &self.record_key, Job::Promise(round));
        let me = cx.cluster.me;
        let others = self.quorum.owners().iter().filter(|node| **node != me);
        let key = self.record_key.clone();
        self.votes.call_all(cx, others.copied(), &StrongRequest::Prepare { key, round });
        self.next_wakeup()
    }

    /// Begins a Paxos phase, in which no earlier vote counts.
    fn begin_paxos_phase(&mut self, cx: &Cx<'_>, phase: ProposalPhase) {
        let record_bytes = if let ProposalPhase::Accepting { stored, .. } = &phase {
            stored.bytes.len()
        } else {
            0
        };
        self.phase = phase;
        self.votes.begin_next_round();
        let timer = resend_timer(cx, self.quorum.voters(), record_bytes);
        self.votes.start_resend_timer(cx, timer);
    }

    /// Starts phase 2: asks all other owners to accept the state that the local replica has proposed.
    /// The first request has only the `delta`, if there is one. A resend has the whole state.
    fn send_accepts(&mut self, cx: &mut Cx<'_>, state: &Bytes, delta: Option<&Bytes>) {
        let accept = |record: &Bytes| StrongRequest::Accept {
            key: self.record_key.clone(),
            record: record.clone(),
            gc_epoch: self.gc_epoch,
        };
        let me = cx.cluster.me;
        cx.latencies.health.record_paxos_proposer(me, self.record_key.token, cx.now.mono);
        for node in self.quorum.voters().filter(|node| *node != me) {
            self.votes.call(cx, node, accept(delta.unwrap_or(state)));
            self.votes.mark_pending(cx, node, accept(state));
        }
    }

    /// Returns the owners that have given this vote in the current phase.
    fn owners_with_vote(&self, vote: Vote) -> Nodes {
        let votes = self.votes.responses().filter(|(_, given)| **given == vote);
        votes.map(|(node, _)| node).collect()
    }

    /// Records a promise, an acceptance or a rejection.
    fn record_vote(
        &mut self,
        cx: &mut Cx<'_>,
        from: MemberId,
        voted: &AcceptorVote,
    ) -> StepOutcome {
        match (&mut self.phase, voted) {
            (ProposalPhase::Preparing { newest, .. }, AcceptorVote::Promised(stored)) => {
                self.votes.record_response(from, Vote::Granted);
                newest.merge(&stored.record.version_set);
            }
            (ProposalPhase::Accepting { ballot, .. }, AcceptorVote::Accepted(theirs))
                if theirs.round == ballot.round && *ballot <= *theirs =>
            {
                self.votes.record_response(from, Vote::Granted);
            }
            (
                ProposalPhase::Preparing { .. } | ProposalPhase::Accepting { .. },
                AcceptorVote::Rejected(promised),
            ) => {
                self.highest_rival_round = self.highest_rival_round.max(Some(*promised));
                self.votes.record_response(from, Vote::Rejected);
            }
            _ => {}
        }
        self.advance_if_quorum_voted(cx)
    }

    /// Advances if the current phase has its quorum, and abandons the Paxos round if no quorum is possible.
    fn advance_if_quorum_voted(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        let me = cx.cluster.me;
        let granted = self.owners_with_vote(Vote::Granted);
        let rejected = self.owners_with_vote(Vote::Rejected);
        // After a rejection, do not wait for unhealthy owners. A higher round is more likely to succeed.
        let is_lost = |node| {
            let is_unhealthy = || {
                !cx.cluster.can_reach(node)
                    || (node != me && !granted.contains(&node) && cx.should_avoid_node(node))
            };
            !rejected.is_empty() && (rejected.contains(&node) || is_unhealthy())
        };
        match &mut self.phase {
            ProposalPhase::Preparing { round, newest } => {
                let quorum = self.quorum.for_read_ring_only();
                // The proposer's own promise is required. Later writes skip phase 1 only while its
                // record holds that promise.
                if granted.contains(&me) && quorum.is_met(|node| granted.contains(&node)) {
                    let prepared = (*round, std::mem::take(newest), self.gc_epoch);
                    self.apply_waiting_writes(cx, Some(prepared));
                } else if is_lost(me) || !quorum.can_be_met(is_lost) {
                    return self.start_backoff(cx);
                }
            }
            ProposalPhase::Accepting { .. } => {
                if self.quorum.is_met(|node| granted.contains(&node)) {
                    return self.on_quorum_accepted(cx);
                }
                if !self.quorum.can_be_met(is_lost) {
                    return self.start_backoff(cx);
                }
            }
            ProposalPhase::Applying { .. } | ProposalPhase::Backoff { .. } => {}
        }
        self.next_wakeup()
    }

    /// Responds to the writes of a state that a quorum has accepted, and proposes the waiting writes.
    fn on_quorum_accepted(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        let phase = std::mem::replace(&mut self.phase, ProposalPhase::IDLE);
        if let ProposalPhase::Accepting { mut writes, stored, .. } = phase {
            let accepted = self.owners_with_vote(Vote::Granted);
            debug_assert!(
                self.quorum.is_met(|node| accepted.contains(&node)),
                "a write is acknowledged only after a quorum has accepted it"
            );
            let state = &stored.record.version_set;
            self.recent_ops = Some(recent_op_ballot_hashes(state));
            for (write, result) in writes.drain() {
                let response = self.build_response(cx, &write.command, result, state, &accepted);
                cx.reply(write.origin, response);
            }
        }
        emit_paxos_event(cx, PaxosStep::Agreed);
        self.backoff.reset();
        self.propose_next_or_finish(cx)
    }

    /// Proposes the waiting writes, or ends the operation if there are none.
    fn propose_next_or_finish(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        if self.waiting.is_empty() {
            return StepOutcome::Finished;
        }
        self.apply_waiting_writes(cx, None);
        self.next_wakeup()
    }

    /// Abandons the current Paxos round. Its writes are proposed again after a random pause.
    fn start_backoff(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        emit_paxos_event(cx, PaxosStep::Preempted);
        self.requeue_proposed_writes();
        // The competing proposer needs a round trip to finish. A shorter pause would make both fail.
        let round_trip = cx.cluster.longest_cross_site_rtt(self.quorum.voters());
        let until =
            cx.now.mono + round_trip + cx.jitter(self.backoff.double_pause() + 2 * round_trip);
        self.phase = ProposalPhase::Backoff { until };
        self.next_wakeup()
    }

    /// Puts the writes of the current proposal back in front of the waiting ones.
    fn requeue_proposed_writes(&mut self) {
        self.votes.begin_next_round();
        let phase = std::mem::replace(&mut self.phase, ProposalPhase::IDLE);
        let writes = match phase {
            ProposalPhase::Applying { writes, .. } => writes,
            ProposalPhase::Accepting { mut writes, .. } => {
                let mut writes: Vec<PendingWrite> =
                    writes.drain().map(|(write, _)| write).collect();
                for write in &mut writes {
                    write.was_proposed = true;
                    write.command.may_run_elsewhere = true;
                }
                writes
            }
            ProposalPhase::Preparing { .. } | ProposalPhase::Backoff { .. } => return,
        };
        for write in writes.into_iter().rev() {
            self.waiting.push_front(write.deadline, write);
        }
    }

    /// Fails the writes whose deadline has passed.
    fn fail_overdue_writes(&mut self, cx: &mut Cx<'_>) {
        let now = cx.now.mono;
        let mut late = self.waiting.remove(Instant::START..=now);
        match &mut self.phase {
            ProposalPhase::Applying { .. }
            | ProposalPhase::Preparing { .. }
            | ProposalPhase::Backoff { .. } => {}
            ProposalPhase::Accepting { writes, .. } => {
                let over = writes.remove(Instant::START..=now).into_iter();
                late.extend(over.map(|(write, _)| PendingWrite { was_proposed: true, ..write }));
            }
        }
        for write in late {
            let error = self.timeout_error(cx, write.was_proposed);
            cx.reply(write.origin, Response::Error(error));
        }
    }

    fn timeout_error(&self, cx: &Cx<'_>, sent: bool) -> ErrorBody {
        let key = &self.record_key;
        let granted = self.owners_with_vote(Vote::Granted);
        let unresponsive = self.quorum.missing_voters(|node| granted.contains(&node));
        let unresponsive = cx.cluster.node_names(unresponsive).join(", ");
        if sent {
            let message = format!(
                "a majority of the replicas of key {key} did not acknowledge the write in time \
                 (no vote from {unresponsive}). The write may have been applied"
            );
            return ErrorBody::new(ErrorCode::UnknownOutcome, message)
                .with_advice("Retry with the same operation id");
        }
        let message = format!(
            "a majority of the replicas of key {key} did not respond in time (no vote from \
             {unresponsive})"
        );
        ErrorBody::new(ErrorCode::Unavailable, message).not_applied()
    }

    fn build_response(
        &self,
        cx: &Cx<'_>,
        command: &StrongCommand,
        result: OpResult,
        state: &VersionSet,
        accepted: &[MemberId],
    ) -> Response {
        let key = self.record_key.to_string();
        let error = |code, message| Response::Error(ErrorBody::new(code, message));
        let (number, counted) = match result {
            OpResult::Read => {
                let contacted = self.quorum.voters().count();

                return Response::Got(to_get_reply(
                    cx,
                    &self.record_key,
                    state,
                    contacted,
                    accepted.len(),
                ));
            }
            OpResult::Done(OpOutcome::Applied { version, number }) => (version, number),
            OpResult::Done(OpOutcome::Rejected(why)) => {
                // A possible retry's rejection is stored in the key, so all other attempts get it too.
                return Response::Error(ErrorBody {
                    definite: command.may_run_elsewhere,
                    ..rejection_error(why, command.condition, &key)
                });
            }
            OpResult::OpIdReused => {
                let message = format!(
                    "this operation id was already used for a different operation on key \
                         {key}; use a new id"
                );
                return error(ErrorCode::OpIdReused, message);
            }
            OpResult::Unknown => {
                let message = format!(
                    "key {key} no longer remembers whether this operation was already applied, \
                     so this attempt was not applied; read the key to check. On a busy key, the \
                     operation id needs a timestamp from the last 30 seconds: use a client \
                     library, or a version 7 UUID from an accurate clock"
                );
                return Response::Error(ErrorBody {
                    limit: Some(Limit::RememberedOperations),
                    ..ErrorBody::new(ErrorCode::UnknownOutcome, message)
                });
            }
        };
        let is_last = state.version_number() == Some(number);
        let live = state.siblings().filter(|_| is_last);
        Response::Written(WriteReply {
            unread_context: None,
            own_context: None,
            context: sign_causal_context(cx, &self.record_key, number),
            siblings: live.map(|(dot, s)| to_client_version(dot, s, false)).collect(),
            durable_on: cx.cluster.member_names(accepted.iter().copied()),
            stored_on: cx.cluster.member_names(accepted.iter().copied()),
            primaries: u8::try_from(accepted.len()).unwrap_or(u8::MAX),
            hinted: 0,
            op_id: Bytes::copy_from_slice(&command.op.id.to_be_bytes()),
            time_ms: cx.cluster_time_ms().unwrap_or(0),
            version: Some(number),
            number: counted,
            // Set later by the `ForwardOp`, which tracks the other attempts.
            resent: false,
        })
    }

    fn on_vote(&mut self, cx: &mut Cx<'_>, reply: Reply) -> StepOutcome {
        let Some((from, vote)) = self.votes.unpack_awaited_reply(cx, reply) else {
            return self.next_wakeup();
        };
        let voted = match vote {
            StrongVote::Promised { record, gc_epoch } => {
                if !cx.check_gc_epoch(from, self.record_key.token, gc_epoch) {
                    return self.next_wakeup();
                }
                match format::decode(&self.record_key, &record) {
                    Ok(decoded) => {
                        AcceptorVote::Promised(Arc::new(StoredRecord::new(decoded, record)))
                    }
                    Err(_) => return self.next_wakeup(),
                }
            }
            StrongVote::Accepted { round, n } => AcceptorVote::Accepted(Ballot { round, n }),
            StrongVote::Rejected { promised } => AcceptorVote::Rejected(promised),
        };
        self.record_vote(cx, from, &voted)
    }

    fn on_missing_delta_base(&self, cx: &mut Cx<'_>, missing: &MissingDeltaBase) -> StepOutcome {
        if self.votes.is_current_rpc(missing.id) {
            self.votes.resend_to(cx, missing.replica);
        } else {
            repair_lagging_replica(cx, &self.record_key, missing);
        }
        self.next_wakeup()
    }

    /// Handles the result of a job of the local replica.
    fn on_local_result(&mut self, cx: &mut Cx<'_>, done: JobResult) -> StepOutcome {
        let me = cx.cluster.me;
        match done {
            JobResult::Strong(PaxosResult::Proposed {
                stored,
                delta,
                results,
                ballot_hashes: known,
            }) => {
                let ProposalPhase::Applying { writes, .. } = &mut self.phase else {
                    return self.next_wakeup();
                };
                let mut writes = std::mem::take(writes);
                for write in writes.iter_mut().chain(self.waiting.iter_mut()) {
                    write.record_op_ids_at_arrival(&known);
                }
                self.recent_ops = Some(known);
                let with_results = writes.into_iter().zip(results);
                let writes =
                    with_results.map(|(write, result)| (write.deadline, (write, result))).collect();
                let Some(ballot) = stored.record.version_set.ballot() else {
                    return self.next_wakeup();
                };
                let state = stored.bytes.clone();
                let phase = ProposalPhase::Accepting { writes, ballot, stored };
                self.begin_paxos_phase(cx, phase);
                self.send_accepts(cx, &state, delta.as_ref());
                self.next_wakeup()
            }
            JobResult::Strong(PaxosResult::NeedsPrepare {
                highest_round: above,
                ballot_hashes: known,
            }) => {
                self.requeue_proposed_writes();
                for write in self.waiting.iter_mut() {
                    write.record_op_ids_at_arrival(&known);
                }
                self.recent_ops = Some(known);
                if self.has_remote_promises {
                    // A nearby proposer started a higher round while the remote promises were in flight. Back
                    // off, or the two would keep preempting each other.
                    return self.start_backoff(cx);
                }
                self.send_paxos_prepares(cx, above)
            }
            JobResult::Strong(PaxosResult::Voted(voted)) => {
                let is_current = match (&voted, &self.phase) {
                    (AcceptorVote::Promised(stored), ProposalPhase::Preparing { round, .. }) => {
                        stored.record.vote.is_some_and(|vote| vote.promised == *round)
                    }
                    (AcceptorVote::Accepted(_) | AcceptorVote::Rejected(_), _) => true,
                    (AcceptorVote::Promised(_), _) => false,
                };
                if is_current && cx.may_vote_in_paxos(&self.record_key) {
                    return self.record_vote(cx, me, &voted);
                }
                self.next_wakeup()
            }
            // Tombstones were purged after the promises were given, so the promised states may
            // be outdated.
            JobResult::Rejected(Rejection::StaleGcEpoch) => {
                self.requeue_proposed_writes();
                self.propose_next_or_finish(cx)
            }
            JobResult::Rejected(rejection) => self.on_local_rejection(cx, &rejection),
            JobResult::Read(_)
            | JobResult::Coordinated { .. }
            | JobResult::Stored { .. }
            | JobResult::GcStarted(_) => self.next_wakeup(),
        }
    }

    fn on_timeout(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        let now = cx.now.mono;
        if let ProposalPhase::Applying { until, .. } = &mut self.phase
            && *until <= now
        {
            // A job that has started cannot be withdrawn, and ends when the disk has written it.
            *until = now + BACKOFF_MAX;
            if cx.replica.cancel_queued_jobs(&self.record_key, self.handle) {
                // The disk read missed the earliest deadline. Requeue, so the other writes are retried.
                self.requeue_proposed_writes();
            }
        }
        self.fail_overdue_writes(cx);
        if let ProposalPhase::Backoff { until } = self.phase
            && (until <= now || self.waiting.is_empty())
        {
            return self.propose_next_or_finish(cx);
        }
        if self.next_wakeup() != StepOutcome::Finished && self.votes.back_off_if_due(cx) {
            if !self.owners_with_vote(Vote::Rejected).is_empty() {
                // An owner has rejected this Paxos round, and those that could still complete a quorum have
                // not responded.
                return self.start_backoff(cx);
            }
            self.votes.resend(cx);
            return self.fail_if_quorum_lost(cx);
        }
        self.next_wakeup()
    }

    /// Fails all writes if too few owners remain reachable, so that their clients can try another node.
    pub(crate) fn fail_if_quorum_lost(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        let granted = self.owners_with_vote(Vote::Granted);
        let may_vote = |node| cx.cluster.can_reach(node) || granted.contains(&node);
        // The local replica may be storing the writes. The next resend repeats this check.
        if matches!(self.phase, ProposalPhase::Applying { .. }) || self.quorum.is_met(may_vote) {
            return self.next_wakeup();
        }
        self.requeue_proposed_writes();
        self.fail_over_to_other_owner(cx, "a majority of the replicas is unreachable")
    }

    /// Starts over, because a ring change may have ended the Paxos round, or GC has outdated its state.
    fn restart(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        self.quorum = paxos_quorum(cx, &self.record_key);
        if matches!(self.phase, ProposalPhase::Applying { .. }) {
            // The local replica is still applying the writes, so wait for its result. If the Paxos
            // round has ended meanwhile, the acceptors will reject that result.
            return self.next_wakeup();
        }
        self.requeue_proposed_writes();
        if self.quorum.owners().contains(&cx.cluster.me) && cx.may_vote_in_paxos(&self.record_key) {
            return self.propose_next_or_finish(cx);
        }
        self.fail_over_to_other_owner(cx, "this node is no longer a replica of the key")
    }

    /// Fails all writes, because the local replica has rejected the Paxos job.
    fn on_local_rejection(&mut self, cx: &mut Cx<'_>, rejection: &Rejection) -> StepOutcome {
        self.requeue_proposed_writes();
        let name = rejection.wire_name();
        let why = if let Rejection::Limit(limit) = rejection {
            cx.out.emit_event(Event::Rejected { limit: *limit });
            hybrid_clock::explain_clock_rejection(*limit)
        } else {
            None
        };
        self.fail_over_to_other_owner(cx, why.unwrap_or(&name))
    }

    /// Fails the waiting writes, with an error that makes the nodes which forwarded them ask another owner.
    fn fail_over_to_other_owner(&mut self, cx: &mut Cx<'_>, why: &str) -> StepOutcome {
        for write in self.waiting.drain() {
            let name = cx.cluster.member_name(cx.cluster.me);
            let error = if write.was_proposed {
                let key = &self.record_key;
                let message = format!(
                    "{name} cannot finish the write of key {key}: {why}. It may have been applied"
                );
                ErrorBody::new(ErrorCode::UnknownOutcome, message)
                    .with_advice("Retry with the same operation id")
            } else {
                let message = format!("{name} cannot coordinate the write: {why}");
                ErrorBody::new(ErrorCode::Unavailable, message)
            };
            cx.reply(write.origin, Response::Error(error));
        }
        StepOutcome::Finished
    }
}

fn rejection_error(why: OpRejection, condition: Condition, key: &str) -> ErrorBody {
    let (code, message) = match why {
        OpRejection::ConditionFailed => {
            let cause = match condition {
                Condition::Absent => "it exists already",
                Condition::NeverWritten => "it has been written since it was read",
                Condition::Exists(None) => "it does not exist",
                Condition::Version(_) | Condition::Exists(Some(_)) | Condition::None => {
                    "it has changed, expired or been deleted"
                }
            };
            let message = format!("the condition does not hold for key {key}: {cause}");
            return ErrorBody::new(ErrorCode::Conflict, message)
                .not_applied()
                .with_advice("Read it again");
        }
        OpRejection::NotInteger => {
            (ErrorCode::Conflict, format!("the value of key {key} is not an integer"))
        }
        OpRejection::Overflow => {
            (ErrorCode::Conflict, format!("incrementing key {key} would overflow 64 bits"))
        }
        OpRejection::NoValue => {
            let message = format!("key {key} has no value to renew");
            return ErrorBody::new(ErrorCode::NotFound, message)
                .not_applied()
                .with_cause(Cause::NothingToRenew);
        }
        OpRejection::NotJsonObject => {
            let message = format!(
                "the value of key {key} is not a JSON object with at most {FIELDS_MAX} fields, \
                 {DEPTH_MAX} levels, and unique names of up to {NAME_BYTES_MAX} bytes"
            );
            return ErrorBody::new(ErrorCode::Conflict, message)
                .not_applied()
                .with_advice("Replace it with a put");
        }
        OpRejection::TooManyFields => (
            ErrorCode::InvalidArgument,
            format!("key {key} would have more than {FIELDS_MAX} fields (limit document_fields)"),
        ),
        OpRejection::TooLarge => (
            ErrorCode::InvalidArgument,
            format!(
                "the value of key {key} would exceed the bucket's maximum size (limit value_bytes_max)"
            ),
        ),
    };
    ErrorBody::new(code, message).not_applied()
}

impl Operation for ProposeOp {
    fn step(&mut self, cx: &mut Cx<'_>, input: Input) -> StepOutcome {
        match input {
            Input::Reply(reply) => self.on_vote(cx, reply),
            Input::Notice(LocalWorkResult::JobDone(done)) => self.on_local_result(cx, done),
            Input::Notice(LocalWorkResult::MissingBase(missing)) => {
                self.on_missing_delta_base(cx, &missing)
            }
            Input::Notice(_) | Input::Cancel => self.next_wakeup(),
            Input::Timeout => self.on_timeout(cx),
            Input::ConfigChanged | Input::GcEpochRaised => self.restart(cx),
        }
    }

    fn next_wakeup(&self) -> StepOutcome {
        let waiting = self.waiting.min_key().into_iter();
        let deadline = match &self.phase {
            ProposalPhase::Applying { until, .. } | ProposalPhase::Backoff { until } => {
                waiting.chain([*until]).min()
            }
            ProposalPhase::Preparing { .. } => waiting.min(),
            ProposalPhase::Accepting { writes, .. } => waiting.chain(writes.min_key()).min(),
        };
        // A proposer without writes has nothing to wait for.
        deadline.map_or(StepOutcome::Finished, |deadline| self.votes.next_wakeup(deadline))
    }

    fn operation_flags(&self) -> OperationFlags {
        OperationFlags {
            gc_slots: WatchedGcSlots::gc_slot_of_token(self.record_key.token),
            role: Some(ExclusiveKeyRole::Proposer(self.record_key.clone())),
            is_forwarded: true,
            ..OperationFlags::default()
        }
    }
}
