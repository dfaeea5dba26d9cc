//! Forwards a write to a node that can coordinate it.
//!
//! Creating a version requires the key's local record, so the forwarding node tries the key's replicas
//! in turn. If a replica rejects the write for a local reason, such as a full disk, nothing was applied
//! and the next replica is tried immediately.
//!
//! If a replica does not respond in time, the write is also sent to the next replica, marked as a retry
//! and with the same operation id. The unresponsive replica may have applied the write, so later
//! rejections no longer prove that nothing was applied.
//!
//! A second coordinator could let two conditional writes pass the same check. So these writes stay with the
//! first replica while it is merely busy.
//!
//! With a sloppy quorum, the last resort is the next node on the ring, which coordinates as a fallback.
//! It is not used if every replica has responded. The fallback may be able to reach replicas that the
//! forwarding node cannot, so it tries them before coordinating the write itself. It never forwards to
//! another fallback, which prevents loops.

use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

use quorate_gossip::Instant;
use quorate_model::storage::{RecordKey, gc_epochs::slot_of_token};
use quorate_ring::{MemberId, Phase};
use quorate_runtime::{
    cluster::peer_health::transfer_time_allowance,
    context::{Cx, Origin},
    message::{ForwardRequest, Message, Principal, RpcId, TrafficClass},
    operation_table::{
        Input, Operation, OperationFlags, Reply, ReplyBody, StepOutcome, cancelled_error,
    },
    replica::OpHandle,
    resend_timer::ResendTimer,
};
use quorate_wire::{ErrorBody, ErrorCode, Limit, Response, UpdateKind, WriteRequest};

use crate::interface::{timestamp_and_expiry::ASSUME_RETRY_AFTER_MS, validate::EventualWrite};

/// The initial backoff after an attempt is rejected for a stale ring epoch. It doubles each time.
const STALE_RING_BACKOFF_MIN: Duration = Duration::from_millis(5);
const STALE_RING_BACKOFF_MAX: Duration = Duration::from_millis(160);
/// Coordinators time out before the client does, by a twentieth of the timeout and at most this long.
const CLIENT_DEADLINE_MARGIN_MAX: Duration = Duration::from_millis(100);
/// How long a strong write waits for the next ring, after the last owner in the current ring has failed it.
const WAIT_FOR_NEXT_RING_TIMEOUT: Duration = Duration::from_millis(500);
/// A coordinator gets at most `1 / ATTEMPT_TIMEOUT_DIVISOR` of the remaining time before another one is
/// asked.
const ATTEMPT_TIMEOUT_DIVISOR: u32 = 5;
/// The least time that a strong read waits for one proposer.
const STRONG_READ_ATTEMPT_TIMEOUT_MIN: Duration = Duration::from_millis(80);
/// The round trips allowed for a Paxos proposer, enough to lose a round or two.
const PROPOSER_TIMEOUT_ROUND_TRIPS: u32 = 8;
/// How many forwarded writes a node remembers to detect duplicates. The duplicate of an older write
/// counts as new.
const DEDUP_ENTRIES_MAX: usize = 4_096;

/// The sender, the id and the remaining time of a forwarded write.
type ForwardId = (MemberId, RpcId, Duration);

/// A write request as its client has sent it, with that client's identity.
#[derive(Clone, Debug)]
pub struct ClientWrite {
    /// The client on whose behalf the write is made.
    pub principal: Principal,
    /// The request in its original form, which can be forwarded to another node.
    pub request: WriteRequest,
}

/// The fallbacks that may coordinate a write when no owner does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FallbackCoordinatorPolicy {
    None,
    Reachable,
    ThisNode,
}

/// The nodes that may coordinate a write.
#[derive(Debug)]
pub struct CoordinatorCandidates {
    record_key: RecordKey,
    owners: Vec<MemberId>,
    /// True if `owners` has those of all sites, and not only those that serve this one.
    spans_sites: bool,
    fallbacks: FallbackCoordinatorPolicy,
    order: CoordinatorOrder,
    /// True if this node's disk is slow to read the key. The other owners are then asked first.
    is_local_disk_slow: bool,
}

/// Which owner is asked first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CoordinatorOrder {
    Fastest,
    /// The first in the preference list, on which all nodes agree.
    Fixed,
    /// For a strong key: its last Paxos proposer.
    LastProposer,
}

impl CoordinatorCandidates {
    fn new(cx: &Cx<'_>, record_key: RecordKey, order: CoordinatorOrder) -> Self {
        Self {
            owners: cx.cluster.owners_serving_this_site(&record_key).into_vec(),
            record_key,
            spans_sites: false,
            fallbacks: FallbackCoordinatorPolicy::None,
            order,
            is_local_disk_slow: false,
        }
    }

    /// Returns the owners of a key that is not strong, and its fallbacks if the write is sloppy.
    pub(crate) fn for_eventual_write(cx: &Cx<'_>, write: &EventualWrite) -> Self {
        let order = if write.needs_one_coordinator {
            CoordinatorOrder::Fixed
        } else {
            CoordinatorOrder::Fastest
        };
        let mut candidates = Self::new(cx, write.record_key.clone(), order);
        if write.sloppy {
            candidates.fallbacks = FallbackCoordinatorPolicy::Reachable;
        }
        if write.sets_counter_in_all_sites() {
            candidates.owners = cx.cluster.owners(&write.record_key);
            candidates.spans_sites = true;
        }
        candidates
    }

    /// Returns the first owner that this node can reach.
    pub(super) fn first_reachable(&self, cx: &Cx<'_>) -> Option<MemberId> {
        self.owners.iter().copied().find(|owner| cx.cluster.can_reach(*owner))
    }

    /// Returns the candidates for a write that this node received as a fallback: the owners, then this node.
    pub(crate) fn owners_then_this_node(cx: &Cx<'_>, write: &EventualWrite) -> Self {
        Self {
            fallbacks: FallbackCoordinatorPolicy::ThisNode,
            ..Self::for_eventual_write(cx, write)
        }
    }

    /// Returns the owners of a strong key.
    pub fn for_strong_key(cx: &Cx<'_>, record_key: RecordKey) -> Self {
        Self::new(cx, record_key, CoordinatorOrder::LastProposer)
    }

    fn is_strong(&self) -> bool {
        self.order == CoordinatorOrder::LastProposer
    }

    /// Makes this node the last choice among the owners.
    pub(crate) const fn with_this_node_last(mut self) -> Self {
        self.is_local_disk_slow = true;
        self
    }

    /// Removes an owner from the possible coordinators.
    pub(crate) fn without_candidate(mut self, node: MemberId) -> Self {
        self.owners.retain(|owner| *owner != node);
        self
    }
}

/// Forwards a write to one coordinator after another, until one returns a result.
///
/// This does not use `ScatterGather`, because earlier attempts stay active, and the request changes with each
/// one.
#[derive(Debug)]
pub struct ForwardOp {
    origin: Origin,
    principal: Principal,
    write: WriteRequest,
    coordinators: CoordinatorCandidates,
    /// The id of the next attempt. Each attempt has its own, because a node's rejection of one attempt does
    /// not prove that it did not apply another.
    next_id: RpcId,
    /// The attempts that may have applied the write, each with its id and its node.
    attempts: Vec<(RpcId, MemberId)>,
    /// The attempts among them that have ended with an unknown outcome.
    abandoned_attempts: Vec<RpcId>,
    /// The nodes that have rejected the forwarded write.
    rejected_by: Vec<MemberId>,
    /// The error to return at `retry_at`, unless a new ring provides another coordinator by then.
    deferred_response: Option<Response>,
    retry_at: Instant,
    /// When the wait that ends at `retry_at` began.
    waiting_since: Instant,
    /// Up to this time, a write with a fixed coordinator waits for one that is slow but not silent.
    wait_until: Instant,
    probe_at: Option<Instant>,
    stale_epoch_backoff: ResendTimer,
    /// The deadline given to coordinators. It precedes `deadline` so that their errors, which name the failed
    /// replicas, arrive in time.
    coordinator_deadline: Instant,
    deadline: Instant,
}

impl ForwardOp {
    /// Creates the operation without sending anything.
    pub fn new(
        cx: &Cx<'_>,
        handle: OpHandle,
        origin: Origin,
        write: ClientWrite,
        coordinators: CoordinatorCandidates,
        deadline: Instant,
    ) -> Self {
        let left = deadline.since(cx.now.mono);
        let margin = (left / 20).min(CLIENT_DEADLINE_MARGIN_MAX);
        Self {
            origin,
            principal: write.principal,
            write: write.request,
            coordinators,
            next_id: handle.first_rpc_id(),
            attempts: Vec::new(),
            abandoned_attempts: Vec::new(),
            rejected_by: Vec::new(),
            deferred_response: None,
            retry_at: deadline,
            waiting_since: cx.now.mono,
            wait_until: cx.now.mono + slow_coordinator_timeout(left),
            probe_at: None,
            stale_epoch_backoff: ResendTimer::new(STALE_RING_BACKOFF_MIN)
                .with_max_pause(STALE_RING_BACKOFF_MAX),
            coordinator_deadline: cx.now.mono + left.saturating_sub(margin),
            deadline,
        }
    }

    /// Sends the write to the best owner or, if none is reachable, to the first fallback. Fails if there is
    /// no candidate.
    pub fn start(mut self, cx: &mut Cx<'_>) -> Result<Self, ErrorBody> {
        if self.try_next_coordinator(cx) {
            return Ok(self);
        }
        let is_full = cx.cluster.host_status.disk_low && self.write.value.is_some();
        if is_full && self.coordinators.owners == [cx.cluster.me] {
            let message = "the disk of the only replica is full";
            return Err(ErrorBody::overloaded(Limit::DiskFull, message).not_applied());
        }
        let CoordinatorCandidates { record_key, owners, .. } = &self.coordinators;
        Err(cx.cluster.unavailable_error(record_key.bucket, "w", 1, owners))
    }

    /// Ends the calling operation, and forwards `write` in its place. The result goes to `origin`.
    pub fn replace_caller_with_forward_op(
        cx: &mut Cx<'_>,
        origin: Origin,
        write: ClientWrite,
        coordinators: CoordinatorCandidates,
        deadline: Instant,
    ) -> StepOutcome {
        let handle = cx.out.new_op_handle();
        match Self::new(cx, handle, origin, write, coordinators, deadline).start(cx) {
            Ok(op) => cx.spawn(handle, op),
            Err(error) => cx.reply(origin, Response::Error(error)),
        }
        StepOutcome::Finished
    }

    /// Ends the calling operation, which may have applied `write`, and forwards that as a retry.
    pub(super) fn retry_abandoned_write(
        cx: &mut Cx<'_>,
        origin: Origin,
        write: ClientWrite,
        coordinators: CoordinatorCandidates,
        deadline: Instant,
    ) -> StepOutcome {
        let handle = cx.out.new_op_handle();
        let mut op = Self::new(cx, handle, origin, write, coordinators, deadline);
        let abandoned = op.record_attempt(cx, cx.cluster.me);
        op.abandoned_attempts.push(abandoned);
        op.try_next_coordinator(cx);
        cx.spawn(handle, op);
        StepOutcome::Finished
    }

    /// If this node is the best coordinator, records an attempt here, and returns the origin to which the
    /// attempt's result must be sent, and its deadline. The caller then executes the write itself.
    pub fn try_coordinate_locally(&mut self, cx: &Cx<'_>) -> Option<(Origin, Instant)> {
        let node = self.choose_coordinator(cx).filter(|node| *node == cx.cluster.me)?;
        let rpc = self.record_attempt(cx, node);
        Some((Origin::Peer { node, rpc }, self.coordinator_deadline))
    }

    /// Records an attempt at `node`, and returns the RPC id that the node's response will carry.
    fn record_attempt(&mut self, cx: &Cx<'_>, node: MemberId) -> RpcId {
        self.write.retry |= !self.attempts.is_empty();
        self.write.resent |= !self.attempts.is_empty();
        let id = self.next_id;
        self.next_id = id.next_round_id();
        self.attempts.push((id, node));
        self.wait_for(cx, node);
        id
    }

    /// Waits for a coordinator. A fixed one is probed halfway, unless it has shown that it is running.
    fn wait_for(&mut self, cx: &Cx<'_>, node: MemberId) {
        let timeout = self.attempt_timeout(cx, node);
        self.waiting_since = cx.now.mono;
        self.retry_at = cx.now.mono + timeout;
        let may_extend =
            self.coordinators.order == CoordinatorOrder::Fixed && self.retry_at < self.wait_until;
        self.probe_at = may_extend.then(|| cx.now.mono + timeout / 2);
    }

    /// Gives a fixed coordinator more time if it has sent any message meanwhile, or probes it if that is due.
    fn check_on_fixed_coordinator(&mut self, cx: &mut Cx<'_>) {
        let (now, heartbeats) = (cx.now.mono, &cx.cluster.heartbeats);
        let is_probe_due = self.probe_at.take_if(|at| *at <= now).is_some();
        let Some(&(_, node)) = self.attempts.last() else { return };
        if self.coordinators.order != CoordinatorOrder::Fixed || self.wait_until <= now {
            return;
        }
        if heartbeats.has_heard_since(node, self.waiting_since) {
            self.wait_for(cx, node);
        } else if is_probe_due && node != cx.cluster.me {
            heartbeats.probe(cx.out, now, node);
        }
    }

    /// Sends the write to the next coordinator. False if there is none.
    fn try_next_coordinator(&mut self, cx: &mut Cx<'_>) -> bool {
        let Some(node) = self.choose_coordinator(cx) else {
            return false;
        };
        let id = self.record_attempt(cx, node);
        let message = Message::Forward(Box::new(ForwardRequest {
            id,
            principal: self.principal.clone(),
            time_left: self.coordinator_deadline.since(cx.now.mono),
            bucket: self.coordinators.record_key.bucket,
            write: self.write.clone(),
            is_fallback: !self.coordinators.owners.contains(&node),
            gc_epoch: cx
                .replica
                .gc_epochs
                .epoch_without_records(slot_of_token(self.coordinators.record_key.token)),
            trace: cx.out.activity.current_span().map(Box::new),
        }));
        cx.out.send(node, TrafficClass::Data, message);
        true
    }

    /// Returns the next coordinator to try: the most preferred among those with the fewest attempts.
    fn choose_coordinator(&self, cx: &Cx<'_>) -> Option<MemberId> {
        let has_space = !cx.cluster.host_status.disk_low || self.write.value.is_none();
        let is_eligible = |node: &MemberId| {
            !self.rejected_by.contains(node) && (has_space || *node != cx.cluster.me)
        };
        let replicas = &self.coordinators.owners;
        let mut order = cx.reachable_by_latency(replicas);
        if self.coordinators.is_strong() {
            order.sort_by_key(|node| self.paxos_proposer_preference(cx, *node));
            // Other nodes evidently still use an active proposer, and a second one would compete with it.
            let active = cx.active_proposer(&self.coordinators.record_key);
            order.sort_by_key(|node| cx.should_avoid_node(*node) && active != Some(*node));
            // Above all, prefer the site with a majority of the owners: it needs no cross-site round trip.
            if let Some(home) = cx.cluster.site_with_owner_majority(replicas) {
                order.sort_by_key(|node| cx.cluster.site_of(*node) != home);
            }
        }
        if self.coordinators.order == CoordinatorOrder::Fixed {
            order.sort_by_key(|node| replicas.iter().position(|owner| owner == node));
        }
        if self.coordinators.is_local_disk_slow {
            order.sort_by_key(|node| *node == cx.cluster.me);
        }
        order.retain(|node| is_eligible(node));
        // An overdue read asks a proposer that is merely busy again, instead of starting a competing one.
        if self.is_for_strong_read()
            && let Some(active) = cx.active_proposer(&self.coordinators.record_key)
            && order.contains(&active)
            && self.attempt_count_at_node(active) == 1
        {
            return Some(active);
        }
        // Use fallbacks only after every owner was tried, and only if some owner has not responded.
        let is_unresponsive = |node: &MemberId| !self.rejected_by.contains(node);
        if self.coordinators.fallbacks == FallbackCoordinatorPolicy::Reachable
            && order.iter().all(|node| self.attempt_count_at_node(*node) > 0)
            && replicas.iter().any(is_unresponsive)
        {
            order.extend(cx.cluster.reachable_fallbacks(&self.coordinators.record_key, replicas));
            order.retain(|node| is_eligible(node));
        }
        if self.was_received_as_fallback() && is_eligible(&cx.cluster.me) {
            order.push(cx.cluster.me);
        }
        order.into_iter().min_by_key(|node| self.attempt_count_at_node(*node))
    }

    /// Returns the sort key that orders the owners of a strong key. Concurrent proposers make each
    /// other lose Paxos rounds. So the last known proposer comes first, then this node, and then
    /// the preference list of its site.
    fn paxos_proposer_preference(
        &self,
        cx: &Cx<'_>,
        node: MemberId,
    ) -> (bool, bool, bool, Option<usize>) {
        let last = cx.replica.last_proposer(&self.coordinators.record_key);
        let was_last =
            last.is_some_and(|last| cx.cluster.config.voter_data_dir_id(node) == Some(last.uuid));
        let position = self.coordinators.owners.iter().position(|owner| *owner == node);
        (!was_last, node != cx.cluster.me, cx.cluster.is_in_remote_site(node), position)
    }

    /// True if an owner of a strong key may have rejected the write because it has switched to a ring in
    /// which it is no longer an owner. This node will then soon learn the new owners.
    fn owner_may_have_newer_ring(&self, cx: &Cx<'_>, node: MemberId) -> bool {
        let next_owners = cx.cluster.extra_write_ring_owners(&self.coordinators.record_key);
        self.coordinators.is_strong()
            && self.rejected_by.last() == Some(&node)
            && cx.cluster.config.phase == Phase::Moving
            && !next_owners.is_empty()
            && !next_owners.contains(&node)
    }

    /// Returns how many attempts at a node may have applied the write.
    fn attempt_count_at_node(&self, node: MemberId) -> usize {
        self.attempts.iter().filter(|(_, tried)| *tried == node).count()
    }

    /// Returns how long to wait for a coordinator before also trying another. Several nodes may be
    /// unresponsive, so each gets only part of the remaining time. Once all were tried, the timeouts grow.
    fn attempt_timeout(&self, cx: &Cx<'_>, node: MemberId) -> Duration {
        let value_bytes = self.write.value.as_deref().map_or(0, <[u8]>::len);
        let mut rpc_timeout = cx.rpc_timeout(node) * 4
            + Duration::from_millis(50)
            + transfer_time_allowance(value_bytes);
        let share = self.deadline.since(cx.now.mono) / ATTEMPT_TIMEOUT_DIVISOR;
        if self.coordinators.is_strong() {
            // A Paxos proposer may have to wait for competing proposers, so give it more time. The
            // minimum exceeds `ASSUME_RETRY_AFTER_MS`: if the first request arrives after the second was
            // sent, it is then old enough to be treated as a retry.
            let least = Duration::from_millis(ASSUME_RETRY_AFTER_MS) * 2;
            // Allow for cross-site latency: a premature second proposer would compete and slow both down.
            let owners = self.coordinators.owners.iter().copied();
            let round_trip = cx.cluster.longest_cross_site_rtt(owners);
            let rounds = (round_trip * PROPOSER_TIMEOUT_ROUND_TRIPS).min(share * 2);
            let write_timeout = (rpc_timeout * 2).min(share).max(least);
            let timeout = if self.is_for_strong_read() && round_trip.is_zero() {
                // A read can safely be proposed twice, so it waits only as long as a few rounds take.
                let usual = cx.latencies.health.usual_response_time();
                write_timeout
                    .min(STRONG_READ_ATTEMPT_TIMEOUT_MIN.max(usual * PROPOSER_TIMEOUT_ROUND_TRIPS))
            } else {
                write_timeout
            };
            rpc_timeout = timeout.max(rounds);
        }
        if self.attempt_count_at_node(node) > 1 {
            let turns = u32::try_from(self.attempts.len()).unwrap_or(u32::MAX);
            return rpc_timeout.saturating_mul(turns);
        }
        if self.coordinators.is_strong() {
            return rpc_timeout;
        }
        // A second coordinator could break a condition, so a fixed one gets a larger part of the time.
        let share =
            if self.coordinators.order == CoordinatorOrder::Fixed { share * 2 } else { share };
        rpc_timeout.min(share.max(cx.limits.replica_timeout_min))
    }

    /// Converts one coordinator's rejection to `unknown_outcome`, because another may have applied the write.
    /// This node has validated the request, so even `invalid_argument` depends on the coordinator's record,
    /// clock or configuration. Only a rejection stored in a strong key holds for all attempts.
    fn to_unknown_outcome(&self, error: ErrorBody) -> ErrorBody {
        if error.definite || error.code == ErrorCode::UnknownOutcome {
            return error;
        }
        let key = &self.coordinators.record_key;
        let quote = |reported: &str| {
            format!(
                "the write to key {key} was sent to {} coordinators, and one reported: {reported}. \
                 Another may have applied it",
                self.attempts.len()
            )
        };
        self.unknown_outcome_error(ErrorBody {
            cause: error.cause,
            problem: Some(quote(error.problem()).into()),
            ..ErrorBody::new(ErrorCode::UnknownOutcome, quote(&error.message))
        })
    }

    /// True if this is an internal write that runs a Paxos round on behalf of a strong read.
    const fn is_for_strong_read(&self) -> bool {
        matches!(self.write.update, UpdateKind::Read | UpdateKind::Expire)
    }

    /// Returns the error for a write that may have been applied. If the operation only serves a
    /// strong read, the error is `unavailable`.
    fn unknown_outcome_error(&self, error: ErrorBody) -> ErrorBody {
        if self.is_for_strong_read() {
            let key = &self.coordinators.record_key;
            let message =
                format!("the replicas of key {key} did not reach consensus in time; try again");
            return ErrorBody::new(ErrorCode::Unavailable, message);
        }
        error.with_advice("Retry with the same operation id")
    }

    fn on_response(&mut self, cx: &mut Cx<'_>, incoming: Reply) -> StepOutcome {
        let attempt = (incoming.id, incoming.from);
        if !self.attempts.contains(&attempt) {
            return self.next_wakeup();
        }
        match incoming.body {
            ReplyBody::Message(Message::Forwarded { id, response }) => {
                return self.on_coordinator_response(cx, incoming.from, id, *response);
            }
            ReplyBody::Message(_) => {}
            ReplyBody::StaleEpoch => {
                // The node did not execute the write, because by its own ring it is not a replica of the key.
                self.attempts.retain(|tried| *tried != attempt);
                self.retry_at = cx.now.mono + self.stale_epoch_backoff.current_pause();
                self.stale_epoch_backoff.double_pause();
            }
        }
        self.next_wakeup()
    }

    fn on_coordinator_response(
        &mut self,
        cx: &mut Cx<'_>,
        from: MemberId,
        id: RpcId,
        mut response: Response,
    ) -> StepOutcome {
        let attempt = (id, from);
        let has_time = cx.now.mono < self.coordinator_deadline;
        if self.coordinators.is_strong()
            && matches!(&response, Response::Error(error) if is_value_dependent_error(error.code))
            && self.attempts.last() != Some(&attempt)
        {
            // For a strong key, only a retry stores its rejection as the operation's outcome. Ignore the
            // rejection of an earlier attempt, because a later attempt may still succeed.
            return self.next_wakeup();
        }
        if let Response::Error(error) = &response
            && matches!(
                error.code,
                ErrorCode::Overloaded | ErrorCode::Unavailable | ErrorCode::CounterFull
            )
            && !(self.coordinators.order == CoordinatorOrder::Fixed
                && error.limit.is_some_and(is_caused_by_load))
        {
            self.attempts.retain(|tried| *tried != attempt);
            self.rejected_by.push(from);
            if self
                .choose_coordinator(cx)
                .is_some_and(|next| has_time && self.attempt_count_at_node(next) == 0)
            {
                self.try_next_coordinator(cx);
                return self.next_wakeup();
            }
            if !self.attempts.is_empty() {
                // Another node may have applied the write, and may still respond.
                return self.fail_if_coordinators_lost(cx);
            }
        }
        if self.coordinators.is_strong()
            && let Response::Error(error) = &response
            && (error.code, &error.limit) == (ErrorCode::UnknownOutcome, &None)
        {
            // This owner has given up proposing the write, so ask the next one. If the write has taken
            // effect, that owner recognises it by its operation id.
            self.abandoned_attempts.push(id);
            self.rejected_by.push(from);
            if has_time && self.try_next_coordinator(cx) {
                return self.next_wakeup();
            }
            if self.is_for_strong_read() {
                response = Response::Error(self.unknown_outcome_error(error.clone()));
            }
        }
        if self.was_received_as_fallback()
            && has_time
            && matches!(&response, Response::Error(error)
                if error.code == ErrorCode::UnknownOutcome && error.limit.is_none())
        {
            return self.next_wakeup();
        }
        if let Response::Written(written) = &mut response {
            written.resent |= self.write.resent;
        }
        if let Response::Error(error) = response {
            let may_be_applied = self.attempts.len() > 1;
            response = Response::Error(if may_be_applied {
                self.to_unknown_outcome(error)
            } else {
                error
            });
        }
        if matches!(response, Response::Error(_)) && self.owner_may_have_newer_ring(cx, from) {
            self.deferred_response = Some(response);
            self.retry_at = cx.now.mono + WAIT_FOR_NEXT_RING_TIMEOUT;
            return self.next_wakeup();
        }
        cx.finish_with_response(self.origin, response)
    }

    fn on_timeout(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        let now = cx.now.mono;
        let has_time = now < self.coordinator_deadline;
        if let Some(response) = self.deferred_response.take() {
            if has_time && self.try_next_coordinator(cx) {
                return self.next_wakeup();
            }
            return cx.finish_with_response(self.origin, response);
        }
        if self.deadline <= now {
            return cx.finish_with_error(self.origin, self.timeout_error(cx));
        }
        self.check_on_fixed_coordinator(cx);
        if self.retry_at <= now && !(has_time && self.try_next_coordinator(cx)) {
            self.retry_at = self.deadline;
        }
        self.next_wakeup()
    }

    /// True if this node has received the write as a fallback. It then reports no unknown outcome before the
    /// deadline, because that would stop the sender from trying other coordinators.
    fn was_received_as_fallback(&self) -> bool {
        self.coordinators.fallbacks == FallbackCoordinatorPolicy::ThisNode
    }

    /// Ends the write if owners are unreachable, no attempt can respond, and no other node can be asked.
    pub fn fail_if_coordinators_lost(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        let is_reachable = |node: &MemberId| cx.cluster.can_reach(*node);
        let may_respond = |(id, node): &(RpcId, MemberId)| {
            is_reachable(node) && !self.abandoned_attempts.contains(id)
        };
        if self.attempts.is_empty()
            || self.was_received_as_fallback()
            || self.deferred_response.is_some()
            || self.coordinators.owners.iter().all(is_reachable)
            || self.attempts.iter().any(may_respond)
            || self.choose_coordinator(cx).is_some()
        {
            return self.next_wakeup();
        }
        cx.finish_with_error(self.origin, self.timeout_error(cx))
    }

    fn timeout_error(&self, cx: &Cx<'_>) -> ErrorBody {
        let key = &self.coordinators.record_key;
        if self.attempts.is_empty() {
            let message = format!(
                "{} and the replicas of key {key} did not agree on the cluster configuration in \
                 time",
                cx.cluster.member_name(cx.cluster.me)
            );
            return ErrorBody::new(ErrorCode::Unavailable, message)
                .not_applied()
                .with_advice("Try again");
        }
        let tried: BTreeSet<MemberId> = self.attempts.iter().map(|(_, node)| *node).collect();
        let names = cx.cluster.node_names(tried).join(", ");
        let message = format!(
            "timed out waiting for {names} to coordinate the write to key {key}. The write may \
             have been applied"
        );
        self.unknown_outcome_error(ErrorBody::new(ErrorCode::UnknownOutcome, message))
    }

    /// Looks up the owners again after a ring change.
    fn on_config_changed(&mut self, cx: &Cx<'_>) -> StepOutcome {
        if let Ok(bucket) = cx.cluster.catalogue.find(&self.write.bucket) {
            let record_key = cx.cluster.record_key(&bucket, &self.write.key, self.write.sort_key());
            self.coordinators.owners = if self.coordinators.spans_sites {
                cx.cluster.owners(&record_key)
            } else {
                cx.cluster.owners_serving_this_site(&record_key).into_vec()
            };
        }
        self.stale_epoch_backoff.reset();
        if self.attempts.is_empty() || self.deferred_response.is_some() {
            self.retry_at = cx.now.mono;
        }
        self.next_wakeup()
    }
}

/// Returns how much of its remaining time a write gives a fixed coordinator that is slow, but running.
pub(super) fn slow_coordinator_timeout(time_left: Duration) -> Duration {
    (time_left / 2).min(Duration::from_secs(1))
}

/// True if a coordinator that reaches this limit is only busy.
pub(super) const fn is_caused_by_load(limit: Limit) -> bool {
    matches!(limit, Limit::KeyQueue | Limit::ReplicaKeys)
}

/// True for the errors with which a strong write is rejected because of the key's current value.
const fn is_value_dependent_error(code: ErrorCode) -> bool {
    matches!(code, ErrorCode::Conflict | ErrorCode::NotFound | ErrorCode::InvalidArgument)
}

impl Operation for ForwardOp {
    fn step(&mut self, cx: &mut Cx<'_>, input: Input) -> StepOutcome {
        match input {
            Input::Reply(incoming) => self.on_response(cx, incoming),
            Input::Timeout => self.on_timeout(cx),
            Input::Cancel => cx.finish_with_error(self.origin, cancelled_error()),
            Input::ConfigChanged => self.on_config_changed(cx),
            Input::Notice(_) | Input::GcEpochRaised => self.next_wakeup(),
        }
    }

    fn next_wakeup(&self) -> StepOutcome {
        StepOutcome::WaitUntil(
            self.probe_at.unwrap_or(self.deadline).min(self.retry_at).min(self.deadline),
        )
    }

    fn operation_flags(&self) -> OperationFlags {
        // A write cannot be cancelled, since a coordinator may have applied it.
        if self.is_for_strong_read() {
            return OperationFlags::cancellable_by_origin(self.origin);
        }
        OperationFlags {
            is_forwarded: self.was_received_as_fallback()
                || (self.coordinators.is_strong() && matches!(self.origin, Origin::Peer { .. })),
            ..OperationFlags::default()
        }
    }
}

/// Recognises a forwarded write that the network has delivered twice.
///
/// Without this check, the duplicate could be rejected after the original was executed, for example
/// because a limit is reached in between. The sender would then report the write as not applied. A
/// deliberate retry is a different message, since less of its time budget is left.
#[derive(Debug, Default)]
pub struct ForwardDedup {
    seen_ids: BTreeSet<ForwardId>,
    order: VecDeque<ForwardId>,
}

impl ForwardDedup {
    /// True if this message has not arrived before.
    pub fn is_first_delivery(&mut self, from: MemberId, id: RpcId, time_left: Duration) -> bool {
        let forward = (from, id, time_left);
        if !self.seen_ids.insert(forward) {
            return false;
        }
        self.order.push_back(forward);
        if self.order.len() > DEDUP_ENTRIES_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.seen_ids.remove(&oldest);
        }
        true
    }
}

#[cfg(test)]
mod tests {

    use crate::put::forward::*;

    #[test]
    fn forward_dedup_distinguishes_duplicates_from_retries() {
        let mut forward_dedup = ForwardDedup::default();
        let node = MemberId::from_name("n1");
        let time_left = Duration::from_millis(20);
        assert!(forward_dedup.is_first_delivery(node, RpcId(1), time_left));
        assert!(!forward_dedup.is_first_delivery(node, RpcId(1), time_left));
        assert!(forward_dedup.is_first_delivery(node, RpcId(1), time_left / 2));
        assert!(forward_dedup.is_first_delivery(MemberId::from_name("n2"), RpcId(1), time_left));
    }

    #[test]
    fn forward_dedup_size_is_bounded() {
        let mut forward_dedup = ForwardDedup::default();
        let node = MemberId::from_name("n1");
        for id in 0..10_000 {
            assert!(forward_dedup.is_first_delivery(node, RpcId(id), Duration::ZERO));
        }
        assert_eq!(forward_dedup.seen_ids.len(), DEDUP_ENTRIES_MAX);
        assert_eq!(forward_dedup.order.len(), DEDUP_ENTRIES_MAX);
    }
}
