//! Reads of strong keys.
//!
//! The result is a state that a quorum of the owners has accepted under one ballot. A majority is asked
//! first, and only one owner sends a large value. If the owners differ, because a write is under way or was
//! abandoned, the reader sends the newest state to the owners that lack it, and they accept it. If one of
//! them has promised a higher round, or the value has expired, an owner proposes the state again.
//!
//! The read is hedged like a plain one, with the same estimates of latency and the same budget. At its
//! second timeout, it asks all other owners even if the budget is empty.

use std::sync::Arc;

use quorate_dynamo::{
    get::{feed_dedup_digest, latency_probe::probe_slow_replica},
    put::forward::{CoordinatorCandidates, ForwardOp},
};
use quorate_gossip::Instant;
use quorate_model::{
    gc_epoch::GcEpoch,
    quorum::{Nodes, Quorum},
    storage::{RecordKey, format, lost_range::CORRUPTION_ADVICE},
    versions::{VersionSet, strong::Ballot},
};
use quorate_ring::MemberId;
use quorate_runtime::{
    cluster::buckets::Bucket,
    context::{Cx, Origin},
    effect::{internal_message::LocalWorkResult, observability_event::PaxosStep},
    message::{
        ReplicaKeyState,
        fetch_record::Fetch,
        strong_paxos::{StrongRequest, StrongVote},
    },
    operation_table::{
        Input, Operation, OperationFlags, Reply, StepOutcome, WatchedGcSlots, cancelled_error,
    },
    replica::{Job, JobResult, LocalRecord, OpHandle, StoredRecord},
    resend_timer::ResendTimer,
    scatter_gather::ScatterGather,
};
use quorate_wire::{ErrorBody, ErrorCode, Response, UpdateKind};

use super::{emit_paxos_event, paxos_quorum, reproposal_request, to_get_reply};

/// One owner's response to a strong read.
#[derive(Debug)]
struct OwnerPaxosState {
    /// The ballot of the owner's state. None if the owner has no state for the key.
    ballot: Option<Ballot>,
    /// True if the owner has accepted its state in Paxos, and has not merely copied it in a repair.
    accepted: bool,
    stored: Option<Arc<StoredRecord>>,
    /// True if the owner has left out a large value.
    is_digest: bool,
}

impl OwnerPaxosState {
    fn new(stored: Option<Arc<StoredRecord>>, accepted: bool, is_digest: bool) -> Self {
        let ballot = stored.as_ref().and_then(|stored| stored.record.version_set.ballot());
        Self { ballot, accepted, stored, is_digest }
    }

    fn has_accepted(&self, ballot: Option<Ballot>) -> bool {
        self.accepted && self.ballot == ballot
    }
}

/// A linearizable read of a strong key.
#[derive(Debug)]
pub(crate) struct StrongReadOp {
    handle: OpHandle,
    origin: Origin,
    bucket: Bucket,
    record_key: RecordKey,
    quorum: Quorum,
    /// For a feed: the nodes that logged a change of the key. The result's ballot must be at least theirs.
    notifiers: Nodes,
    /// The locally cached record. An owner with an identical record responds with `NotModified`.
    cached: Option<Arc<StoredRecord>>,
    states: ScatterGather<Fetch, OwnerPaxosState>,
    /// The time of the last timeout. Requests sent before it are no longer waited for.
    overdue_before: Instant,
    /// True until the first timeout of a round, which is the time to hedge.
    is_before_hedge: bool,
    saw_corruption: bool,
    /// The ballot that the owners are asked to accept, once their states were found to differ.
    repair_ballot: Option<Ballot>,
    /// The requests to accept `repair_ballot`, and the owners that have accepted it.
    repairs: ScatterGather<StrongRequest, ()>,
    /// The key's GC epoch when the owners were first asked.
    gc_epoch: GcEpoch,
    deadline: Instant,
}

impl StrongReadOp {
    pub(crate) fn start(
        cx: &mut Cx<'_>,
        handle: OpHandle,
        origin: Origin,
        bucket: Bucket,
        record_key: RecordKey,
        notifiers: Nodes,
        deadline: Instant,
    ) -> Self {
        let mut op = Self {
            handle,
            origin,
            quorum: paxos_quorum(cx, &record_key),
            cached: cx.replica.record_for_conditional_read(&record_key),
            bucket,
            record_key,
            notifiers,
            states: ScatterGather::new(handle),
            overdue_before: cx.now.mono,
            is_before_hedge: true,
            saw_corruption: false,
            repair_ballot: None,
            repairs: ScatterGather::new_with_separate_rpc_ids(handle),
            gc_epoch: GcEpoch::ZERO,
            deadline,
        };
        cx.latencies.hedging.add_credit_for_read();
        op.fetch_initial_quorum(cx);
        probe_slow_replica(cx, &op.record_key, &op.quorum);
        op
    }

    /// Starts over: asks a majority of the owners, and during a ring change all of them.
    fn fetch_initial_quorum(&mut self, cx: &mut Cx<'_>) {
        self.gc_epoch = cx.replica.gc_epoch(self.record_key.token);
        self.states.begin_next_round();
        self.repairs.begin_next_round();
        self.repair_ballot = None;
        let mut first = if self.quorum.is_joint() {
            self.uncalled_owners(cx)
        } else {
            self.quorum.shortest_prefix_with_quorum(cx.reachable_by_latency(self.quorum.owners()))
        };
        first.retain(|node| !self.notifiers.contains(node));
        first.extend(&self.notifiers);
        self.is_before_hedge = true;
        let peers = first.iter().filter(|node| **node != cx.cluster.me);
        // Every slow read raises the tail estimate, so a failed owner would soon be awaited for seconds.
        let latencies = peers
            .map(|node| cx.latencies.tail_latency(*node, cx.limits).min(cx.rpc_timeout(*node)));
        let pause = latencies.max().unwrap_or(cx.limits.replica_timeout_min);
        let timer = ResendTimer::new(pause).with_min_pause(cx.limits.replica_timeout_min);
        self.states.start_resend_timer(cx, timer);
        for (at, node) in first.into_iter().enumerate() {
            self.fetch_from(cx, node, at == 0);
        }
    }

    /// Asks a node for its state. A large value is left out unless `full` is set.
    fn fetch_from(&mut self, cx: &mut Cx<'_>, node: MemberId, full: bool) {
        let mut fetch = Fetch {
            key: self.record_key.clone(),
            digest_threshold: (!full).then_some(cx.limits.digest_threshold),
            cached_hash: None,
        };
        if node == cx.cluster.me {
            cx.submit_replica_job(self.handle, &self.record_key, Job::Read);
            return self.states.mark_pending(cx, node, fetch);
        }
        fetch.cached_hash =
            self.cached.as_ref().map(|stored| cx.replica.hash_of_record(&self.record_key, stored));
        cx.latencies.record_request_sent(node, cx.now.mono);
        self.states.call(cx, node, fetch);
    }

    /// Returns the reachable owners that have not been contacted.
    fn uncalled_owners(&self, cx: &Cx<'_>) -> Nodes {
        let uncalled = self.quorum.missing_voters(|node| self.states.was_called(node));
        uncalled.filter(|node| cx.cluster.can_reach(*node)).collect()
    }

    /// Sends the request to the remaining reachable owners. False if there are none.
    fn fetch_from_uncalled_owners(&mut self, cx: &mut Cx<'_>) -> bool {
        let others = self.uncalled_owners(cx);
        for node in &others {
            self.fetch_from(cx, *node, false);
        }
        !others.is_empty()
    }

    /// Asks one more owner for each peer that takes longer than usual, if the budget allows it.
    fn send_hedged_fetches(&mut self, cx: &mut Cx<'_>) {
        let pending = self.states.pending_nodes();
        let slow: Nodes = pending.filter(|node| *node != cx.cluster.me).collect();
        let mut others = cx.reachable_by_latency(&self.uncalled_owners(cx)).into_iter();
        for node in slow {
            cx.latencies.raise_tail_after_slow_read(node, cx.limits);
            if let Some(another) = others.next()
                && cx.latencies.hedging.try_hedge()
            {
                self.fetch_from(cx, another, false);
            }
        }
    }

    fn on_fetched(&mut self, cx: &mut Cx<'_>, reply: Reply) -> StepOutcome {
        let Some((from, fetched)) = self.states.unpack_awaited_reply(cx, reply) else {
            return self.next_wakeup();
        };
        if !cx.check_gc_epoch(from, self.record_key.token, fetched.gc_epoch) {
            return self.next_wakeup();
        }
        if let Some(request) = self.states.pending_request(from) {
            cx.latencies.record_reply(from, request.sent_at, cx.now.mono);
            if self.is_before_hedge {
                let elapsed = cx.now.mono.since(request.sent_at);
                cx.latencies.lower_tail_after_fast_read(from, elapsed, cx.limits);
            }
        }
        let stored = match fetched.state {
            ReplicaKeyState::Absent => None,
            ReplicaKeyState::Present(bytes) => match format::decode(&self.record_key, &bytes) {
                Ok(record) => Some(Arc::new(StoredRecord::new(record, bytes))),
                Err(_) => return self.next_wakeup(),
            },
            ReplicaKeyState::NotModified if self.cached.is_some() => self.cached.clone(),
            ReplicaKeyState::NotModified => return self.next_wakeup(),
            ReplicaKeyState::Unreadable => {
                self.saw_corruption = true;
                return self.next_wakeup();
            }
        };
        let state = OwnerPaxosState::new(stored, fetched.accepted, fetched.digest);
        self.record_owner_state(cx, from, state)
    }

    fn on_local_read(&mut self, cx: &mut Cx<'_>, state: LocalRecord) -> StepOutcome {
        // The read may have started over since it submitted the job.
        if !self.states.was_called(cx.cluster.me) {
            return self.next_wakeup();
        }
        let accepted = cx.is_local_copy_paxos_accepted(&self.record_key, &state);
        let stored = match state {
            LocalRecord::Absent => None,
            LocalRecord::Present(stored) => Some(stored),
            LocalRecord::Unreadable => {
                self.saw_corruption = true;
                return self.next_wakeup();
            }
        };
        self.record_owner_state(cx, cx.cluster.me, OwnerPaxosState::new(stored, accepted, false))
    }

    fn record_owner_state(
        &mut self,
        cx: &mut Cx<'_>,
        node: MemberId,
        state: OwnerPaxosState,
    ) -> StepOutcome {
        if let Some(stored) = &state.stored
            && let Err(error) = cx.reserve_record_memory(&mut self.origin, stored)
        {
            return cx.finish_with_error(self.origin, error);
        }
        self.states.record_response(node, state);
        self.reply_if_quorum_agrees(cx)
    }

    /// Replies if a quorum has accepted one ballot. Otherwise asks more owners, or repairs them.
    fn reply_if_quorum_agrees(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        let mut least = None;
        for node in &self.notifiers {
            let Some(state) = self.states.response(*node) else {
                return self.next_wakeup();
            };
            least = least.max(state.ballot);
        }
        // The result need not have the highest ballot. A higher one had no quorum when the read began, so
        // the read need not show it.
        let ballots = self.reported_ballots().filter(|ballot| least <= *ballot);
        if let Some(ballot) = ballots.filter(|ballot| self.is_accepted_by_quorum(*ballot)).max() {
            return self.respond(cx, ballot);
        }
        let expects_more = self
            .states
            .pending_requests()
            .any(|(_, request)| self.overdue_before <= request.sent_at);
        if self.states.meets_quorum(&self.quorum) && !expects_more {
            // The owners that have responded can complete the read, so do not wait for an avoided one.
            let others = self.uncalled_owners(cx);
            if others.iter().all(|node| cx.should_avoid_node(*node)) {
                return self.write_back_newest(cx);
            }
            self.fetch_from_uncalled_owners(cx);
        }
        self.next_wakeup()
    }

    fn reported_ballots(&self) -> impl Iterator<Item = Option<Ballot>> {
        self.states.responses().map(|(_, state)| state.ballot)
    }

    /// True if a quorum has accepted the ballot, before this read or through its repair.
    fn is_accepted_by_quorum(&self, ballot: Option<Ballot>) -> bool {
        self.quorum.is_met(|node| {
            let is_repaired = self.repair_ballot == ballot && self.repairs.has_responded(node);
            let state = self.states.response(node);
            is_repaired || state.is_some_and(|state| state.has_accepted(ballot))
        })
    }

    /// Returns the record with this ballot, if an owner has sent it with its value.
    fn full_record_for_ballot(&self, ballot: Option<Ballot>) -> Option<&StoredRecord> {
        let mut states = self.states.responses().map(|(_, state)| state);
        let full = states.find(|state| state.ballot == ballot && !state.is_digest)?;
        full.stored.as_deref()
    }

    /// Asks an owner that has this ballot for the full record.
    fn fetch_value(&mut self, cx: &mut Cx<'_>, ballot: Option<Ballot>) -> StepOutcome {
        let holder = self.states.responses().find(|(_, state)| state.ballot == ballot);
        if let Some((node, _)) = holder {
            self.fetch_from(cx, node, true);
        }
        self.next_wakeup()
    }

    /// Responds with the state of a ballot that a quorum has accepted.
    fn respond(&mut self, cx: &mut Cx<'_>, ballot: Option<Ballot>) -> StepOutcome {
        let nothing = VersionSet::new();
        let state = match self.full_record_for_ballot(ballot) {
            _ if ballot.is_none() => &nothing,
            Some(stored) => &stored.record.version_set,
            None => return self.fetch_value(cx, ballot),
        };
        let Some(now_ms) = cx.now_for_expiry_check(state) else {
            // This node does not know the cluster's time, so it cannot tell whether the value has
            // expired. Let an owner decide that in a Paxos round.
            return self.forward_to_proposer(cx, UpdateKind::Read, None);
        };
        if state.expires_at_ms().is_some_and(|at| at <= now_ms) {
            // Write the tombstone before responding, so that no node with a slower clock shows the
            // value again.
            let version = state.version_number();
            return self.forward_to_proposer(cx, UpdateKind::Expire, version);
        }
        let contacted = self.states.called_nodes().count();
        let responded = self.states.responses().count();
        let mut reply = to_get_reply(cx, &self.record_key, state, contacted, responded);
        reply.digest = feed_dedup_digest(&self.notifiers, &self.record_key, state);
        cx.finish_with_response(self.origin, Response::Got(reply))
    }

    /// Sends the newest state to the owners that have not accepted it, as phase 2 of its ballot.
    fn write_back_newest(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        if self.repair_ballot.is_some() {
            return self.next_wakeup();
        }
        let ballot = self.reported_ballots().max().flatten();
        if ballot.is_none() {
            return self.forward_to_proposer(cx, UpdateKind::Read, None);
        }
        let Some(stored) = self.full_record_for_ballot(ballot) else {
            return self.fetch_value(cx, ballot);
        };
        let accept = StrongRequest::Accept {
            key: self.record_key.clone(),
            record: stored.bytes.clone(),
            gc_epoch: self.gc_epoch,
        };
        for node in self.quorum.voters() {
            match self.states.response(node) {
                Some(state) if state.has_accepted(ballot) => self.repairs.record_response(node, ()),
                Some(_) | None => self.repairs.call(cx, node, accept.clone()),
            }
        }
        emit_paxos_event(cx, PaxosStep::ReadWroteBack);
        self.repair_ballot = ballot;
        self.repairs.start_resend_timer(cx, ResendTimer::new(self.states.resend_interval() * 4));
        self.next_wakeup()
    }

    /// Handles an owner's vote on the repair.
    fn on_write_back_vote(&mut self, cx: &mut Cx<'_>, reply: Reply) -> StepOutcome {
        let Some((from, vote)) = self.repairs.unpack_awaited_reply(cx, reply) else {
            return self.next_wakeup();
        };
        if self.repair_ballot.map(StrongVote::accepted) != Some(vote) {
            // A later write or a higher round has reached this owner, so it will never accept the state.
            return self.forward_to_proposer(cx, UpdateKind::Read, None);
        }
        self.repairs.record_response(from, ());
        self.reply_if_quorum_agrees(cx)
    }

    /// Forwards the request to an owner, which proposes the state again and responds with the result.
    fn forward_to_proposer(
        &self,
        cx: &mut Cx<'_>,
        update: UpdateKind,
        version: Option<u64>,
    ) -> StepOutcome {
        let write = reproposal_request(&self.bucket, &self.record_key, update, version);
        let owners = CoordinatorCandidates::for_strong_key(cx, self.record_key.clone());
        ForwardOp::replace_caller_with_forward_op(cx, self.origin, write, owners, self.deadline)
    }

    fn on_timeout(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        if self.deadline <= cx.now.mono {
            let responded = self.states.responses().map(|(node, _)| node);
            let advice = if self.saw_corruption { CORRUPTION_ADVICE } else { "Try again" };
            let message = format!(
                "a majority of the replicas of key {} did not reach consensus in time \
                 (responded: {}). {advice}",
                self.record_key,
                cx.cluster.node_names(responded).join(", "),
            );
            return cx
                .finish_with_error(self.origin, ErrorBody::new(ErrorCode::Unavailable, message));
        }
        if self.repairs.back_off_if_due(cx) {
            // An owner has not accepted the state in time, so a new Paxos round is needed.
            return self.forward_to_proposer(cx, UpdateKind::Read, None);
        }
        self.overdue_before = cx.now.mono;
        if !self.states.back_off_if_due(cx) {
            return self.next_wakeup();
        }
        if std::mem::take(&mut self.is_before_hedge) {
            self.send_hedged_fetches(cx);
            // During a ring change, all replicas were already contacted, and one may be dead. If the others
            // differ, waiting for a second timeout could exhaust the request's time.
            if self.quorum.is_joint() {
                return self.reply_if_quorum_agrees(cx);
            }
            return self.next_wakeup();
        }
        for (node, request) in self.states.pending_requests() {
            cx.latencies.record_timeout(node, cx.now.mono.since(request.sent_at));
        }
        if !self.fetch_from_uncalled_owners(cx) {
            if self.states.meets_quorum(&self.quorum) {
                return self.write_back_newest(cx);
            }
            let unresponsive = self.quorum.missing_voters(|node| self.states.has_responded(node));
            for node in unresponsive.collect::<Nodes>() {
                self.fetch_from(cx, node, false);
            }
        }
        self.next_wakeup()
    }
}

impl Operation for StrongReadOp {
    fn step(&mut self, cx: &mut Cx<'_>, input: Input) -> StepOutcome {
        match input {
            Input::Reply(reply) if self.repairs.is_current_rpc(reply.id) => {
                self.on_write_back_vote(cx, reply)
            }
            Input::Reply(reply) => self.on_fetched(cx, reply),
            Input::Notice(LocalWorkResult::JobDone(JobResult::Read(state))) => {
                self.on_local_read(cx, state)
            }
            Input::Notice(_) => self.next_wakeup(),
            Input::Timeout => self.on_timeout(cx),
            Input::Cancel => cx.finish_with_error(self.origin, cancelled_error()),
            Input::ConfigChanged | Input::GcEpochRaised => {
                self.quorum = paxos_quorum(cx, &self.record_key);
                self.fetch_initial_quorum(cx);
                self.next_wakeup()
            }
        }
    }

    fn next_wakeup(&self) -> StepOutcome {
        match self.repair_ballot {
            Some(_) => self.repairs.next_wakeup(self.deadline),
            None => self.states.next_wakeup(self.deadline),
        }
    }

    fn operation_flags(&self) -> OperationFlags {
        OperationFlags {
            gc_slots: WatchedGcSlots::gc_slot_of_token(self.record_key.token),
            ..OperationFlags::cancellable_by_origin(self.origin)
        }
    }
}
