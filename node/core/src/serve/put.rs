//! Coordinates a put or delete (Dynamo, section 4.5).
//!
//! 1. The coordinator adds a new version to its local record. A node that is not a replica of the key
//!    first tries to pass the request to one (`forward`).
//! 2. While the local disk write is in progress, the coordinator sends the record to the other replicas
//!    (`replicate`). The first message to a replica may be a delta; later messages contain the whole
//!    record.
//! 3. With a sloppy quorum, fallback nodes store hints for unavailable replicas (`fallback`).
//! 4. The coordinator acknowledges the write once enough distinct nodes have stored it to satisfy the
//!    write quorum, W.
//!
//! # Failures
//!
//! Writes are not rolled back. Once the version may exist on any node, missing the deadline is reported
//! as an *unknown* outcome. A write is reported as *not applied* only if it failed before the version
//! was created.
//!
//! Another replica takes over as coordinator if the local record is slow to read, or if it is corrupt
//! and cannot be recovered from a quorum.
//!
//! # Retries
//!
//! Retries, delayed writes and conditional writes begin with a quorum read, which reveals whether
//! another coordinator has already applied the operation. If that read cannot reach a quorum, a retry
//! proceeds anyway, so that retries are as available as new writes. The operation may then be applied
//! twice, but both versions have the same operation id, and merging reduces them to one.

mod errors;
mod fallback;
pub(crate) mod forward;
mod intent;
mod replicate;
pub(crate) mod timing;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use litemap::LiteMap;
use quorate_gossip::Instant;
use quorate_ring::NodeId;
use quorate_wire::{ErrorBody, ErrorCode, Limit, Response, WriteReply};

use super::{to_full_version, validate::EventualWrite};
use crate::{
    cluster::owners::SiteScope,
    effect::{
        event::Event,
        notice::{Notice, ReadOutcome},
    },
    message::RpcId,
    model::{
        gc_epoch::GcEpoch,
        quorum::{Nodes, Quorum, Threshold},
        versions::{Dot, Precondition, Stamp, VersionSet, counter::Answer, mode::FirstRead},
    },
    replica::{Done, Job, Location, OpHandle, Refusal, Stored},
    runtime::{
        context::{Cx, Origin},
        operation::{Flow, Input, Operation, Operations, Slots, Tags},
        resend::Resend,
    },
    serve::{
        get::plain::{ReadFor, ReadOp, ReadRules},
        put::forward::{ClientWrite, Coordinators, ForwardOp},
    },
};

/// The role in which a node coordinates a write.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CoordinatorRole {
    /// The node owns the key, and stores the new version in its record.
    Owner,
    /// The node stands in for this owner, and stores the new version as a hint for it.
    FallbackFor(NodeId),
}

/// A retried write first reads a quorum, to find out whether it was already applied. It waits at least
/// this long for that read before it goes on without it.
const READ_TIMEOUT_MIN: Duration = Duration::from_millis(50);
/// Maximum age of the quorum read that precedes a write. An older read proves nothing: this process
/// may have been suspended since, and another coordinator may have applied the write meanwhile.
pub(super) const READ_AGE_MAX: Duration = Duration::from_secs(1);
/// The same for a restore, whose key may be too large to read in a second. Keys remember operation ids for
/// longer than this, so a second copy of the restore still merges with the first.
const RESTORE_READ_AGE_MAX: Duration = Duration::from_secs(20);
/// If the disk takes this long to read the record, another replica is asked to coordinate the write.
const SLOW_READ: Duration = Duration::from_millis(100);
/// How often a write looks whether the lease of timestamps has reached the disk.
const LEASE_CHECK_INTERVAL: Duration = Duration::from_millis(5);

#[derive(Debug)]
enum WritePhase {
    /// The coordinator reads the key from a quorum. The read began at this instant.
    Reading(Instant),
    /// The write needs a timestamp, and the lease for that is on its way to the disk, as after a start or
    /// with the first lww bucket. The coordinator looks again at this instant.
    AwaitingLease(Instant),
    /// The local replica reads the record, and creates the new version. The coordinator waits for that
    /// until this instant.
    Minting(Instant),
    /// The coordinator waits until the other replicas have stored the record.
    Replicating {
        dot: Option<Dot>,
        stored: Arc<Stored>,
        /// The encoded record that is sent to the replicas, and the GC epoch when it was read.
        sent: (Bytes, GcEpoch),
    },
}

/// A copy that was sent to a replica or fallback, and is not acknowledged yet.
#[derive(Debug)]
struct PendingCopy {
    sent: Instant,
    resend: Resend,
    /// When the coordinator asks a fallback instead, if the copy's recipient is still silent.
    fallback_at: Option<Instant>,
    /// The pause before the copy is resent after a refusal; shorter than the pause after silence.
    after_refusal: Resend,
    /// The resource limit that the recipient gave as the reason for its last refusal. None if it has
    /// not refused the copy.
    limit: Option<Limit>,
}

/// A put or delete that this node coordinates.
#[derive(Debug)]
pub(crate) struct WriteOp {
    handle: OpHandle,
    origin: Origin,
    write: EventualWrite,
    role: CoordinatorRole,
    scope: SiteScope,
    quorum: Quorum,
    deadline: Instant,
    phase: WritePhase,
    /// True once the write has begun a quorum read.
    has_read: bool,
    /// How much the write has changed, if its mode counts that.
    changes: Option<i64>,
    waiting: LiteMap<NodeId, PendingCopy>,
    /// The owners that have acknowledged the record.
    stored: BTreeSet<NodeId>,
    /// The owners and fallbacks that have synced it to disk.
    durable: BTreeSet<NodeId>,
    /// The fallbacks that were asked, each with the replica it replaces.
    fallbacks: LiteMap<NodeId, NodeId>,
    /// The fallbacks that have the hint on disk.
    hinted: BTreeSet<NodeId>,
    /// Until when a write that has met its quorum waits for a copy in another zone.
    zone_deadline: Option<Instant>,
    /// The id of the requests to the replicas. It changes when the ring changes or a fallback is reused, so
    /// that acknowledgements which are still on their way do not count.
    rpc: RpcId,
    /// The client's request, kept in case another replica has to coordinate it.
    request: Option<Box<ClientWrite>>,
}

impl WriteOp {
    /// Prepares a write on its coordinator. Fails if too few nodes are within reach.
    pub(crate) fn new(
        cx: &Cx<'_>,
        handle: OpHandle,
        origin: Origin,
        write: EventualWrite,
        role: CoordinatorRole,
        deadline: Instant,
    ) -> Result<Self, ErrorBody> {
        let via = if let Origin::Peer { node, .. } = origin {
            node
        } else {
            cx.cluster.me
        };
        let scope = SiteScope {
            via,
            count: write.sites,
        };
        let quorum = cx
            .cluster
            .joint_quorum(&write.record_key, write.threshold, scope);
        fallback::check_quorum_reachable(cx, &write, &quorum)?;
        let fallbacks = match role {
            CoordinatorRole::Owner => LiteMap::new(),
            CoordinatorRole::FallbackFor(owner) => LiteMap::from_iter([(cx.cluster.me, owner)]),
        };
        Ok(Self {
            handle,
            origin,
            write,
            role,
            scope,
            quorum,
            deadline,
            phase: WritePhase::Minting(deadline),
            has_read: false,
            changes: None,
            waiting: LiteMap::new(),
            stored: BTreeSet::new(),
            durable: BTreeSet::new(),
            fallbacks,
            hinted: BTreeSet::new(),
            zone_deadline: None,
            rpc: handle.first_rpc_id(),
            request: None,
        })
    }

    /// Starts the write: creates the new version, or starts the quorum read that must come first.
    pub(crate) fn start(&mut self, cx: &mut Cx<'_>, request: ClientWrite) {
        // Keep only a client's own request. For a forwarded write, the forwarding node chooses the
        // next coordinator.
        if let Origin::Client { .. } = self.origin {
            self.request = Some(Box::new(request));
        }
        if self.write.timing.retry || !self.may_skip_read() || self.write.reads_like_get() {
            if !self.start_read(cx) {
                let message = "this write must read the key first, but too few replicas are \
                     reachable; nothing was applied";
                let error = ErrorBody::new(ErrorCode::Unavailable, message);
                cx.out
                    .notify(self.handle, Notice::Read(ReadOutcome::Failed(error)));
            }
        } else {
            self.create_version(cx, None, GcEpoch::ZERO);
        }
    }

    /// Starts the read that precedes the write. False if too few nodes are within reach.
    fn start_read(&mut self, cx: &mut Cx<'_>) -> bool {
        let now = cx.now.mono;
        self.phase = WritePhase::Reading(now);
        self.has_read = true;
        let left = self.deadline.since(now);
        let time = if self.may_skip_read() {
            (left / 4).max(READ_TIMEOUT_MIN).min(left)
        } else {
            left
        };
        let rules = ReadRules {
            threshold: self.read_threshold(),
            scope: SiteScope::local(self.scope.via),
            sloppy: self.write.sloppy,
            trusts_absence: !self.may_skip_read(),
            all_conflicts: false,
        }
        .in_sites(self.sites_to_read(), &self.write.bucket.info);
        let read = cx.out.new_handle();
        let record_key = self.write.record_key.clone();
        let op = ReadOp::start(
            cx,
            read,
            ReadFor::Inner(self.handle),
            record_key,
            rules,
            now + time,
        );
        op.map(|op| cx.spawn(read, op)).is_ok()
    }

    /// Returns how many sites the preceding read asks: those of the write, if the read decides what the write
    /// does. Looking for earlier attempts or timestamps is not worth a round trip to another site.
    fn sites_to_read(&self) -> u8 {
        let decides = match self.write.effect.rules().first_read {
            FirstRead::No | FirstRead::IfStrictMajority => {
                self.write.precondition != Precondition::None
            }
            FirstRead::LikeGet { .. } | FirstRead::Always => true,
        };
        if decides { self.scope.count } else { 1 }
    }

    /// Returns the bucket's R if the mode asks for that, or else a quorum that overlaps all of this write.
    fn read_threshold(&self) -> Threshold {
        if let FirstRead::LikeGet { is_removal } = self.write.effect.rules().first_read
            && self.write.precondition == Precondition::None
        {
            return Threshold::read(&self.write.bucket.info, None, Some(is_removal.into()));
        }
        self.write.threshold.overlapping()
    }

    /// True if the write may create its version even when the preceding quorum read has failed.
    fn may_skip_read(&self) -> bool {
        let write = &self.write;
        let must_read = match write.effect.rules().first_read {
            FirstRead::No => false,
            FirstRead::IfStrictMajority => !write.sloppy && self.quorum.overlaps_itself(),
            FirstRead::LikeGet { is_removal } => {
                let needs_no_more_nodes = write.bucket.info.r <= write.w;
                if is_removal {
                    needs_no_more_nodes || matches!(self.role, CoordinatorRole::FallbackFor(_))
                } else {
                    needs_no_more_nodes && !write.sloppy
                }
            }
            FirstRead::Always => true,
        };
        write.precondition == Precondition::None && !must_read
    }

    /// Asks the local replica to create the new version. `base` is the result of the preceding quorum read,
    /// if any. `gc_epoch` is the GC epoch when that read began.
    fn create_version(&mut self, cx: &mut Cx<'_>, base: Option<VersionSet>, gc_epoch: GcEpoch) {
        let rpc_timeout = if self.request.is_some() {
            SLOW_READ
        } else {
            READ_AGE_MAX
        };
        self.phase = WritePhase::Minting(cx.now.mono + rpc_timeout);
        let intent = match self.write.intent(cx, base, gc_epoch) {
            Ok(intent) => intent,
            Err(Limit::StampLease) if cx.is_renewing_stamp_lease() => {
                self.phase = WritePhase::AwaitingLease(cx.now.mono + LEASE_CHECK_INTERVAL);
                return;
            }
            Err(limit) => {
                let refused = Done::Refused(Refusal::Limit(limit));
                return cx.out.notify(self.handle, Notice::Local(refused));
            }
        };
        let job = Job::Coordinate(Box::new(intent));
        cx.submit(self.handle, self.local_copy_location(), job);
    }

    /// Returns where the local copy is stored: in the key's record, or in a hint if this node is a
    /// fallback.
    fn local_copy_location(&self) -> Location {
        match self.role {
            CoordinatorRole::Owner => Location::own(self.write.record_key.clone()),
            CoordinatorRole::FallbackFor(owner) => {
                Location::hint(self.write.record_key.clone(), owner)
            }
        }
    }

    /// Returns the timestamp of the new version, even if a newer version has replaced it already.
    fn new_version_stamp(&self, dot: Dot, version_set: &VersionSet) -> Option<Stamp> {
        let own = version_set.siblings().find(|(held, _)| *held == dot);
        let issued = version_set
            .stamp()
            .map(|_| Stamp::at_ms(self.write.timing.issued_ms));
        own.map_or_else(
            || issued.max(self.write.context.stamp.map(Stamp::next)),
            |_| version_set.stamp(),
        )
    }

    /// Starts the read that precedes the write, or fails the write if too few nodes are within
    /// reach.
    fn start_read_or_fail(&mut self, cx: &mut Cx<'_>) -> Flow {
        if !self.start_read(cx) {
            let error = cx.cluster.unavailable_error(
                self.write.record_key.bucket,
                "w",
                self.quorum.needed(),
                self.quorum.owners(),
            );
            return self.fail(cx, error);
        }
        self.wait()
    }

    /// Emits a warning event if the key has many siblings.
    fn warn_if_many_siblings(&self, cx: &mut Cx<'_>, version_set: &VersionSet) {
        let count = version_set.shown_values(cx.guessed_time_ms()).count();
        let level = self.write.bucket.info.siblings_warn as usize;
        // Warn only at multiples of the threshold. A warning for each write would fill the log.
        if count > 0 && count.is_multiple_of(level.max(1)) {
            cx.out.event(Event::ManySiblings {
                key: self.write.record_key.clone(),
                count,
            });
        }
    }

    /// Answers the client if the quorum is met.
    fn reply_if_quorum_met(&mut self, cx: &mut Cx<'_>) -> Flow {
        if !self.meets_quorum(&self.quorum) {
            self.zone_deadline = None;
            return self.wait();
        }
        if self.awaits_another_zone(cx) {
            return self.wait();
        }
        let WritePhase::Replicating { dot, stored, .. } = &self.phase else {
            return self.wait();
        };
        let primaries = self.quorum.primaries(|node| self.stored.contains(&node));
        // A new increment has just ended the old windows of its counter. A known retry has not.
        let retried_ms = cx.cluster_time_ms().filter(|_| dot.is_none());
        let version_set = stored.record.version_set.at(retried_ms.unwrap_or(0));
        let context = cx.cluster.context_key.seal(
            cx.cluster.id,
            &self.write.record_key,
            &version_set.context_at(cx.cluster_time_ms().unwrap_or(0)),
        );
        let own = *dot;
        let now_ms = cx.cluster_time_ms().unwrap_or(0);
        let siblings = version_set.shown_to_writer(self.write.op, own, now_ms);
        // The sender of a restore knows the values, which may be very large.
        let siblings = siblings.filter(|_| self.write.restoration.is_none());
        let default_number = self
            .changes
            .or_else(|| self.write.effect.rules().default_number);
        let reply = WriteReply {
            context,
            siblings: siblings
                .map(|(dot, s)| to_full_version(&version_set, dot, s, Some(dot) != own))
                .collect(),
            durable_on: cx.cluster.names(self.durable.iter().copied()),
            stored_on: cx.cluster.names(self.stored_on()),
            primaries: u8::try_from(primaries).unwrap_or(u8::MAX),
            hinted: u8::try_from(self.hinted.len()).unwrap_or(u8::MAX),
            op_id: Bytes::copy_from_slice(&self.write.op.id.to_be_bytes()),
            time_ms: now_ms,
            version: None,
            unread_context: None,
            resent: self.write.is_resent,
            number: version_set.rules().number().or(default_number),
        };
        self.record_increment_outcome(cx, Answer::Acknowledged);
        cx.reply(self.origin, Response::Written(reply));
        Flow::Over
    }

    /// Tells the replica how an increment has ended.
    fn record_increment_outcome(&self, cx: &mut Cx<'_>, answer: Answer) {
        if let WritePhase::Replicating { dot: Some(dot), .. } = self.phase {
            cx.replica.record_increment_outcome(dot, answer);
        }
    }

    /// Tries to cancel the write. True if no version was created, and none will be.
    fn try_cancel(&self, cx: &mut Cx<'_>) -> bool {
        match self.phase {
            WritePhase::Reading(_) | WritePhase::AwaitingLease(_) => true,
            WritePhase::Minting(_) => cx
                .replica
                .cancel_queued_jobs(self.local_copy_location(), self.handle),
            WritePhase::Replicating { .. } => false,
        }
    }

    fn coordinators(&self, cx: &Cx<'_>) -> Coordinators {
        Coordinators::for_eventual_key(cx, self.write.record_key.clone(), self.write.sloppy)
    }

    /// Continues a write whose local record is too slow to load from disk. The write has created no
    /// version yet.
    fn on_slow_local_read(&mut self, cx: &mut Cx<'_>) -> Flow {
        if let Some(request) = self.request.take() {
            let others = self.coordinators(cx).with_this_node_last();
            return ForwardOp::forward_instead(cx, self.origin, *request, others, self.deadline);
        }
        // The forwarding node has asked another coordinator by now, which may have applied the write.
        self.write.timing.mark_as_possible_retry();
        self.start_read_or_fail(cx)
    }

    /// Continues a write that waits for the lease of timestamps, once the disk has answered.
    fn continue_if_leased(&mut self, cx: &mut Cx<'_>) -> Flow {
        if cx.is_renewing_stamp_lease() {
            self.phase = WritePhase::AwaitingLease(cx.now.mono + LEASE_CHECK_INTERVAL);
        } else if self.request.is_none() || self.write.timing.is_late(cx) {
            // The forwarding node or the client may have asked another coordinator meanwhile.
            self.write.timing.mark_as_possible_retry();
            return self.start_read_or_fail(cx);
        } else if self.has_read {
            return self.start_read_or_fail(cx);
        } else {
            self.create_version(cx, None, GcEpoch::ZERO);
        }
        self.wait()
    }

    /// True if another coordinator may accept a write that the local replica has refused.
    fn may_succeed_elsewhere(&self, cx: &Cx<'_>, refusal: &Refusal) -> bool {
        let is_other = |node: &NodeId| *node != cx.cluster.me && cx.cluster.reaches(*node);
        let has_other = self.quorum.owners().iter().any(is_other);
        *refusal == Refusal::Unreadable || *refusal == Refusal::CounterFull && has_other
    }

    fn fail(&self, cx: &mut Cx<'_>, error: ErrorBody) -> Flow {
        self.record_increment_outcome(cx, Answer::Missing);
        cx.fail(self.origin, error)
    }

    /// True if the key's state is lost on all replicas, and this write does not depend on it.
    fn overwrites_lost_key(&self, cx: &Cx<'_>) -> bool {
        self.write.precondition == Precondition::None
            && !matches!(self.write.effect.rules().first_read, FirstRead::Always)
            && cx.replica.is_lost(&self.write.record_key)
    }

    /// Handles the result of the quorum read that precedes the write.
    fn on_quorum_read(&mut self, cx: &mut Cx<'_>, outcome: ReadOutcome) -> Flow {
        match outcome {
            ReadOutcome::Quorum(version_set, gc_epoch) => {
                let age_max = if self.write.restoration.is_some() {
                    RESTORE_READ_AGE_MAX
                } else {
                    READ_AGE_MAX
                };
                if let WritePhase::Reading(since) = self.phase
                    && cx.now.mono.since(since) > age_max
                {
                    // The read is too old, so repeat it. Another coordinator may be applying the
                    // write by now, so treat the write as a retry.
                    self.write.timing.mark_as_possible_retry();
                    return self.start_read_or_fail(cx);
                }
                self.create_version(cx, Some(version_set), gc_epoch);
                self.wait()
            }
            ReadOutcome::Failed(error)
                if (self.may_skip_read() || self.overwrites_lost_key(cx))
                    && error.code == ErrorCode::Unavailable =>
            {
                let gc_epoch = cx.replica.gc_epoch(self.write.record_key.token);
                self.create_version(cx, None, gc_epoch);
                self.wait()
            }
            ReadOutcome::Failed(error) => self.fail(cx, error),
        }
    }

    /// Handles the result of a job of the local replica.
    fn on_local_result(&mut self, cx: &mut Cx<'_>, done: Done) -> Flow {
        match done {
            Done::Coordinated {
                dot,
                rule,
                stored,
                delta,
                changes,
            } => {
                self.changes = changes;
                if let Some(dot) = dot {
                    cx.out.event(Event::Minted {
                        key: self.write.record_key.clone(),
                        dot,
                        op: self.write.op,
                        stamp: self.new_version_stamp(dot, &stored.record.version_set),
                        end: stored.record.version_set.rules().window_end(dot),
                        rule,
                    });
                }
                self.warn_if_many_siblings(cx, &stored.record.version_set);
                let sent = (
                    stored.bytes.clone(),
                    cx.replica.gc_epoch(self.write.record_key.token),
                );
                // The local disk is still syncing: replicate in parallel, to save its latency.
                self.phase = WritePhase::Replicating { dot, stored, sent };
                self.replicate(cx, delta.as_ref());
                self.wait()
            }
            Done::Stored { durable } => {
                self.record_ack(cx.cluster.me, durable);
                self.reply_if_quorum_met(cx)
            }
            Done::Refused(Refusal::Unreadable | Refusal::BehindContext) if !self.has_read => {
                self.start_read_or_fail(cx)
            }
            // Tombstones were collected during the read, so its result may hold deleted values.
            Done::Refused(Refusal::StaleGcEpoch) => self.start_read_or_fail(cx),
            // The local replica refused because too many jobs wait for its disk. Let another replica
            // coordinate.
            Done::Refused(Refusal::Limit(Limit::ReplicaKeys | Limit::KeyQueue))
                if self.request.is_some() && matches!(self.phase, WritePhase::Minting(_)) =>
            {
                self.on_slow_local_read(cx)
            }
            Done::Refused(refusal) => {
                if let Refusal::Limit(limit) = refusal {
                    cx.out.event(Event::Refused { limit });
                }
                if matches!(self.phase, WritePhase::Replicating { .. }) {
                    // The local disk refused after the state had been sent: other replicas may
                    // still store it.
                    return self.wait();
                }
                if self.may_succeed_elsewhere(cx, &refusal)
                    && let Some(request) = self.request.take()
                {
                    let others = self.coordinators(cx).without(cx.cluster.me);
                    return ForwardOp::forward_instead(
                        cx,
                        self.origin,
                        *request,
                        others,
                        self.deadline,
                    );
                }
                let error = self.refusal_error(cx, &refusal);
                self.fail(cx, error)
            }
            Done::Read(held) => self.on_reread(cx, &held),
            Done::GcRequest(_) | Done::Strong(_) => self.wait(),
        }
    }

    fn on_timeout(&mut self, cx: &mut Cx<'_>) -> Flow {
        let now = cx.now.mono;
        if self.zone_deadline.is_some_and(|at| at <= now) {
            return self.reply_if_quorum_met(cx);
        }
        if self.deadline <= now {
            let error = if self.try_cancel(cx) {
                self.unapplied_timeout_error()
            } else {
                self.unknown_outcome_error(cx)
            };
            return self.fail(cx, error);
        }
        if matches!(self.phase, WritePhase::AwaitingLease(until) if until <= now) {
            return self.continue_if_leased(cx);
        }
        if matches!(self.phase, WritePhase::Minting(until) if until <= now) {
            self.phase = WritePhase::Minting(self.deadline);
            if self.try_cancel(cx) {
                return self.on_slow_local_read(cx);
            }
        }
        self.resend_due(cx);
        self.replace_silent_nodes(cx);
        if self.zone_deadline.is_some() {
            return self.reply_if_quorum_met(cx);
        }
        self.wait()
    }

    /// Handles the client's cancellation. A version that exists already is still replicated.
    fn on_cancel(&mut self, cx: &mut Cx<'_>) -> Flow {
        if self.try_cancel(cx) {
            let message = "the write was cancelled by its client; nothing was applied";
            return self.fail(cx, ErrorBody::new(ErrorCode::Unavailable, message));
        }
        self.wait()
    }

    /// Sends the record to the new owners after a ring change. Copies on nodes that remain owners
    /// still count.
    fn on_config_changed(&mut self, cx: &mut Cx<'_>) -> Flow {
        // The new owner of a load starts to write as soon as the nodes have this configuration.
        let write = &self.write;
        if let Err(error) = cx.cluster.catalogue.check_guard(&write.bucket, write.guard)
            && self.try_cancel(cx)
        {
            return self.fail(cx, error);
        }
        self.quorum =
            cx.cluster
                .joint_quorum(&self.write.record_key, self.write.threshold, self.scope);
        // A former owner may deliver and delete its copy at any time, so its copy does not count.
        let holders: Nodes = self.quorum.voters().collect();
        // A node that is being rebuilt may have lost records that it acknowledged.
        let has = |node: &NodeId| {
            holders.contains(node) && (*node == cx.cluster.me || !cx.cluster.config.suspends(*node))
        };
        self.stored.retain(has);
        self.drop_outdated_fallbacks(cx, &holders);
        self.rpc = self.rpc.next_round();
        if matches!(self.phase, WritePhase::Replicating { .. }) {
            self.waiting.clear();
            self.replicate(cx, None);
        }
        self.reply_if_quorum_met(cx)
    }
}

impl Operation for WriteOp {
    fn step(&mut self, cx: &mut Cx<'_>, input: Input) -> Flow {
        match input {
            Input::Reply(reply) => self.on_reply(cx, reply),
            Input::Notice(Notice::Read(outcome)) => self.on_quorum_read(cx, outcome),
            Input::Notice(Notice::Local(done)) => self.on_local_result(cx, done),
            Input::Notice(Notice::MissingBase(missing)) => self.on_missing_base(cx, &missing),
            Input::Notice(_) => self.wait(),
            Input::Timeout => self.on_timeout(cx),
            Input::Cancel => self.on_cancel(cx),
            Input::Replan => self.on_config_changed(cx),
            Input::Refresh => self.reread_after_gc(cx),
        }
    }

    fn wait(&self) -> Flow {
        let next = |copy: &PendingCopy| {
            let due = copy.resend.due();
            copy.fallback_at.map_or(due, |at| at.min(due))
        };
        let next = match self.phase {
            WritePhase::Minting(until) | WritePhase::AwaitingLease(until) => Some(until),
            WritePhase::Reading(_) | WritePhase::Replicating { .. } => self
                .waiting
                .values()
                .map(next)
                .chain(self.zone_deadline)
                .min(),
        };
        Flow::Until(next.map_or(self.deadline, |next| next.min(self.deadline)))
    }

    fn tags(&self) -> Tags {
        Tags {
            slots: Slots::of(self.write.record_key.token),
            is_forwarded: matches!(self.origin, Origin::Peer { .. }),
            counts_copies: true,
            ..Tags::cancellable(self.origin)
        }
    }
}

/// Makes all writes stop counting the copy of this node, `me`, because its records are quarantined.
pub(crate) fn forget_local_copies(operations: &mut Operations, me: NodeId) {
    for handle in operations.handles_of_type::<WriteOp>() {
        if let Some(write) = operations.get::<WriteOp>(handle) {
            write.stored.remove(&me);
            write.durable.remove(&me);
            write.hinted.remove(&me);
        }
    }
}

/// True if a write may still store a record on this node, `me`, although the node does not own it.
pub(crate) fn may_store_unowned(operations: &mut Operations, me: NodeId) -> bool {
    operations
        .handles_of_type::<WriteOp>()
        .into_iter()
        .any(|handle| {
            let write = operations.get::<WriteOp>(handle);
            write.is_some_and(|write| !write.quorum.has_voter(me))
        })
}
