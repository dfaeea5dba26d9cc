//! The coordinator's side of a put or delete: decides when a write is acknowledged.
//!
//! The coordinator creates the new version in its local record, and sends the whole state to the
//! other replicas while its own disk still syncs. It answers when enough distinct replicas have the
//! state on disk. If there is no quorum by the deadline, the outcome is *unknown* as soon as the
//! version may exist anywhere; a write is *not applied* only if it failed before the version was
//! created. `fallback` chooses the nodes that replace replicas which are down or silent.
//!
//! Retries, late writes and writes with a precondition first read from a quorum, to find out
//! whether another coordinator has already applied the operation. Retries are as available as new
//! writes: if no quorum answers, they go on without one. If the operation was then applied twice,
//! merging reduces its copies to one.
//!
//! If the coordinator's own record is damaged, and no quorum can replace it, another replica
//! coordinates the write.

mod errors;
mod fallback;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use quorate_gossip::Instant;
use quorate_ring::NodeId;
use quorate_wire::{ErrorBody, ErrorCode, Limit, Response, WriteReply, WriteRequest};

use super::{
    forward::{ForwardOp, Route},
    read::{Quorum, ReadOp},
    version::version,
};
use crate::{
    cluster::{Nodes, buckets::Bucket},
    message::{Class, Principal, Verdict},
    replica::{Done, Held, Intent, Job, Location, OpKey, Precondition, Refusal, Stored},
    runtime::{
        context::{Cx, Origin},
        event::Event,
        notice::{Notice, ReadOutcome},
        operation::{Answer, Flow, Operation, Spawned},
        resend::Resend,
    },
    storage::{RecordKey, generations::slot_of},
    versions::{Container, Context, Dot, OpId, Stamp, Write as VersionWrite},
};

/// A write that has passed every check.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) bucket: Bucket,
    pub(crate) address: RecordKey,
    pub(crate) replicas: Vec<NodeId>,
    /// The replicas in the other ring during a ring change; a quorum of them is needed as well.
    pub(crate) others: Vec<NodeId>,
    pub(crate) op: OpId,
    pub(crate) request_hash: u64,
    pub(crate) context: Context,
    pub(crate) value: Option<Bytes>,
    pub(crate) expires_at_ms: Option<u64>,
    /// The write needs the cluster's time, which this node does not know. It cannot coordinate.
    pub(crate) lacks_time: bool,
    pub(crate) precondition: Precondition,
    /// The write may have been applied before.
    pub(crate) retry: bool,
    /// When it was first sent, in unix milliseconds.
    pub(crate) issued_ms: u64,
    pub(crate) w: u8,
    pub(crate) pw: u8,
    /// Fallbacks may be used for replicas that are down or silent.
    pub(crate) sloppy: bool,
    /// Set if the coordinator is not a replica: the replica for which it is the fallback.
    pub(crate) fallback_for: Option<NodeId>,
    pub(crate) deadline: Instant,
}

impl Plan {
    /// True if the last write must win although clocks differ: the write first learns the highest
    /// timestamp of a majority. That needs strict quorums, which intersect.
    fn learns_stamp(&self) -> bool {
        self.bucket.is_lww() && !self.sloppy && self.bucket.info.n / 2 < self.w
    }

    /// The replica for which this node may coordinate as a fallback. Prefers a replica that is
    /// down, and otherwise takes the first one, which did not answer. None if this node may not be
    /// a fallback.
    pub(crate) fn absent(&self, cx: &Cx<'_>) -> Option<NodeId> {
        let may = self.sloppy && cx.cluster.fallbacks(&self.address).contains(&cx.cluster.me);
        let mut owners = self.replicas.iter().copied();
        let down = owners.clone().find(|node| !cx.cluster.reaches(*node));
        down.or_else(|| owners.next()).filter(|_| may)
    }
}

/// Minimum time for which a retry waits for a quorum before it goes on without one.
const ASKING_MIN: Duration = Duration::from_millis(50);
/// Maximum age of a quorum's answer. An older answer proves nothing: the process may have been
/// suspended since it asked, and another coordinator may have applied the write meanwhile.
const FRESH: Duration = Duration::from_secs(1);
/// A copy that was refused for now is sent again after twice this time, then after four times this
/// time, and so on up to `AFTER_REFUSAL_MAX`.
const AFTER_REFUSAL: Duration = Duration::from_millis(25);
const AFTER_REFUSAL_MAX: Duration = Duration::from_millis(1_600);

#[derive(Debug)]
enum Phase {
    /// Reading from a quorum, since this instant.
    Asking(Instant),
    /// The local replica is creating the new version.
    Minting,
    /// Waiting for the other replicas to store the state.
    Replicating {
        dot: Option<Dot>,
        stored: Arc<Stored>,
        /// The state that is sent, and the write generation under which it was read.
        sent: (Bytes, u64),
    },
}

#[derive(Debug)]
struct Copy {
    sent: Instant,
    resend: Resend,
    /// When a fallback is used instead, if this node has not answered by then.
    given_up: Option<Instant>,
    /// The pause after a refusal, which is shorter than the pause after silence.
    after_refusal: Resend,
    /// The limit that the node named in its last refusal. None if it has not refused the copy.
    limit: Option<Limit>,
}

#[derive(Debug)]
pub(crate) struct WriteOp {
    key: OpKey,
    origin: Origin,
    plan: Plan,
    phase: Phase,
    asked: bool,
    waiting: BTreeMap<NodeId, Copy>,
    stored: BTreeSet<NodeId>,
    durable: BTreeSet<NodeId>,
    /// The fallbacks that were asked, each with the replica it replaces.
    fallbacks: BTreeMap<NodeId, NodeId>,
    /// The fallbacks that have the hint on disk.
    hinted: BTreeSet<NodeId>,
    /// Rises when the ring changes or a fallback is reused. Answers of earlier rounds do not count.
    round: u8,
    /// The client's request, in case that another replica has to coordinate it.
    request: Option<Box<Request>>,
}

/// A client's write, and the client.
pub(crate) type Request = (Principal, WriteRequest);

impl WriteOp {
    /// Starts a write on a replica of its key, or on a fallback.
    pub(crate) fn start(
        cx: &mut Cx<'_>,
        key: OpKey,
        origin: Origin,
        (plan, request): (Plan, Option<Box<Request>>),
        spawn: &mut Spawned,
    ) -> Option<Self> {
        if let Some(error) = fallback::out_of_reach(cx, &plan) {
            cx.reply(origin, Response::Error(error));
            return None;
        }
        let fallbacks = plan.fallback_for.map(|owner| (cx.cluster.me, owner));
        let mut op = Self {
            key,
            origin,
            plan,
            phase: Phase::Minting,
            asked: false,
            waiting: BTreeMap::new(),
            stored: BTreeSet::new(),
            durable: BTreeSet::new(),
            fallbacks: fallbacks.into_iter().collect(),
            hinted: BTreeSet::new(),
            round: 0,
            request,
        };
        if op.plan.retry || !op.may_go_on() {
            spawn.extend(op.ask(cx));
        } else {
            op.mint(cx, None, 0);
        }
        Some(op)
    }

    /// Reads from so many replicas that they intersect every quorum of this write.
    fn ask(&mut self, cx: &mut Cx<'_>) -> Option<(OpKey, Box<dyn Operation>)> {
        let now = cx.now.mono;
        self.phase = Phase::Asking(now);
        self.asked = true;
        let left = self.plan.deadline.since(now);
        let time = if self.may_go_on() {
            (left / 4).max(ASKING_MIN).min(left)
        } else {
            left
        };
        let n = self.plan.bucket.info.n;
        let quorum = (n - self.plan.w + 1).max(n / 2 + 1);
        let read = cx.out.op_key();
        let op = ReadOp::inner(
            cx,
            read,
            self.key,
            (self.plan.address.clone(), self.plan.replicas.clone()),
            Quorum {
                all: quorum,
                primaries: 0,
                sloppy: self.plan.sloppy,
                trusts_absence: !self.may_go_on(),
            },
            now + time,
        )?;
        Some((read, Box::new(op)))
    }

    /// True if the version can be created without a quorum's answer.
    fn may_go_on(&self) -> bool {
        self.plan.precondition == Precondition::None && !self.plan.learns_stamp()
    }

    fn mint(&mut self, cx: &mut Cx<'_>, base: Option<Container>, generation: u64) {
        self.phase = Phase::Minting;
        let lww = self.plan.bucket.is_lww();
        // Whether a key is absent depends on the time, if its values can expire.
        let is_undecided = self.plan.precondition == Precondition::Absent
            && base
                .as_ref()
                .is_some_and(|base| cx.time_for(base).is_none());
        let stamp = if self.plan.lacks_time || is_undecided {
            Err(Limit::ClocksCompared)
        } else {
            lww.then(|| cx.stamp()).transpose()
        };
        let stamp = match stamp {
            // All coordinators use the same stamp, so a version that replaces one copy replaces
            // all.
            Ok(stamp) => stamp.map(|stamp| stamp.min(Stamp::at_ms(self.plan.issued_ms))),
            Err(limit) => {
                let refused = Done::Refused(Refusal::Limit(limit));
                return cx.out.notify(self.key, Notice::Local(refused));
            }
        };
        let plan = &self.plan;
        let write = VersionWrite {
            op: plan.op,
            request_hash: plan.request_hash,
            context: plan.context.clone(),
            value: plan.value.clone(),
            written_at_ms: plan.issued_ms,
            expires_at_ms: plan.expires_at_ms,
            stamp,
            repeated: plan.retry,
            // Without the cluster's time, no value expires and no operation id is old.
            now_ms: cx.cluster_time_ms().unwrap_or(0),
        };
        let intent = Intent {
            write,
            base,
            generation,
            siblings_max: plan.bucket.info.siblings_max as usize,
            siblings_bytes_max: cx.limits.siblings_bytes(plan.bucket.info.siblings_max),
            last_wins: lww,
            disk_low: cx.cluster.surroundings.disk_low,
            precondition: plan.precondition.clone(),
        };
        let job = Job::Coordinate(Box::new(intent));
        cx.submit(self.key, self.minted_at(), job);
    }

    /// Where the local copy is stored: as a record, or as a hint if this node is a fallback.
    fn minted_at(&self) -> Location {
        match self.plan.fallback_for {
            None => Location::own(self.plan.address.clone()),
            Some(owner) => Location::hint(self.plan.address.clone(), owner),
        }
    }

    /// The stamp of the new version. If a newer version has already replaced it, the stamp it had.
    fn stamp_of(&self, dot: Dot, container: &Container) -> Option<Stamp> {
        let own = container.siblings().find(|(held, _)| *held == dot);
        let issued = container.stamp().map(|_| Stamp::at_ms(self.plan.issued_ms));
        own.map_or_else(
            || issued.max(self.plan.context.stamp.map(Stamp::next)),
            |(_, version)| version.stamp,
        )
    }

    fn ask_first(&mut self, cx: &mut Cx<'_>, spawn: &mut Spawned) -> Flow {
        let Some(read) = self.ask(cx) else {
            let error = cx
                .cluster
                .unavailable("w", self.plan.w, &self.plan.replicas);
            return self.fail(cx, error);
        };
        spawn.push(read);
        self.wait()
    }

    /// Sends this node's current state to the silent replicas, if it still includes the write.
    /// Otherwise the record was collected or quarantined, and there is nothing new to send.
    fn refreshed(&mut self, cx: &mut Cx<'_>, held: &Held) -> Flow {
        let generation = cx.replica.generation(self.plan.address.token);
        if let (Phase::Replicating { dot, stored, sent }, Held::Present(latest)) =
            (&mut self.phase, held)
        {
            let (container, before) = (&latest.record.container, &stored.record.container);
            // If the write had been applied before, it has no new dot.
            let is_in = dot.map_or_else(
                || {
                    container.knows(self.plan.op).is_some()
                        || container.clock().dominates(before.clock())
                },
                |dot| container.clock().covers(dot),
            );
            if is_in {
                *sent = (latest.bytes.clone(), generation);
                let waiting: Vec<NodeId> = self.waiting.keys().copied().collect();
                for node in waiting {
                    self.send(cx, node);
                }
            }
        }
        self.wait()
    }

    fn warn(&self, cx: &mut Cx<'_>, container: &Container) {
        let count = container.live_values(cx.guessed_time_ms()).count();
        let level = self.plan.bucket.info.siblings_warn as usize;
        // Each write of a neglected key would fill the log.
        if count > 0 && count.is_multiple_of(level.max(1)) {
            cx.out.event(Event::ManySiblings {
                key: self.plan.address.clone(),
                count,
            });
        }
    }

    fn replicate(&mut self, cx: &mut Cx<'_>) {
        for node in self.holders() {
            if node == cx.cluster.me || self.stored.contains(&node) {
                continue;
            }
            // Send to replicas that are out of reach too: that may be wrong, and the write does not
            // wait.
            self.dispatch(cx, node);
            if self.plan.sloppy && !cx.cluster.reaches(node) {
                self.is_away(cx, node);
            }
        }
    }

    fn dispatch(&mut self, cx: &mut Cx<'_>, node: NodeId) {
        let wait = cx.patience(node);
        let sent = cx.now.mono;
        // Leave enough time for a fallback.
        let share = self.plan.deadline.since(sent) / 4;
        let mut resend = Resend::new(wait * 2);
        resend.start(sent);
        let copy = Copy {
            sent,
            resend,
            given_up: self.plan.sloppy.then_some(sent + wait.min(share)),
            after_refusal: Resend::new(AFTER_REFUSAL).at_most(AFTER_REFUSAL_MAX),
            limit: None,
        };
        self.waiting.insert(node, copy);
        self.send(cx, node);
    }

    /// Every node that has to store the write, without duplicates.
    fn holders(&self) -> Nodes {
        let mut holders = Nodes::from_slice(&self.plan.replicas);
        let others = self.plan.others.iter().copied();
        holders.extend(others.filter(|node| !self.plan.replicas.contains(node)));
        holders
    }

    /// True if `me` owns the key in the current ring, or in the other ring of a change.
    pub(crate) fn is_owned_by(&self, me: NodeId) -> bool {
        self.plan.replicas.contains(&me) || self.plan.others.contains(&me)
    }

    fn send(&self, cx: &mut Cx<'_>, node: NodeId) {
        let Phase::Replicating { sent, .. } = &self.phase else {
            return;
        };
        let ((bytes, generation), address) = (sent, &self.plan.address);
        let id = self.key.rpc(self.round);
        let message = match self.fallbacks.get(&node) {
            None => cx.cluster.replicate(address, id, bytes, *generation),
            Some(owner) => fallback::store_hint(cx, address, id, *owner, (bytes, *generation)),
        };
        cx.out.send(node, Class::Data, message);
    }

    /// Counts an acknowledgement. Sets of nodes ensure that no node counts twice.
    fn count(&mut self, node: NodeId, durable: bool) {
        if self.fallbacks.contains_key(&node) {
            if durable {
                self.hinted.insert(node);
                self.durable.insert(node);
            }
            return;
        }
        if !self.is_owned_by(node) {
            // This node was a replica when it was asked, but is none now.
            return;
        }
        self.stored.insert(node);
        if durable {
            self.durable.insert(node);
        }
    }

    fn check(&mut self, cx: &mut Cx<'_>) -> Flow {
        let Phase::Replicating { dot, stored, .. } = &self.phase else {
            return self.wait();
        };
        let (held, primaries) = self.counted();
        if held < usize::from(self.plan.w) || primaries < usize::from(self.plan.pw) {
            return self.wait();
        }
        let container = &stored.record.container;
        let context =
            cx.cluster
                .context_key
                .seal(cx.cluster.id, &self.plan.address, &container.context());
        let own = *dot;
        let now_ms = cx.cluster_time_ms().unwrap_or(0);
        let siblings = container.siblings().filter(|(dot, sibling)| {
            // Expired values are hidden from writers as well.
            Some(*dot) == own || sibling.value.is_none() || sibling.is_live_value(now_ms)
        });
        let reply = WriteReply {
            context,
            siblings: siblings
                .map(|(dot, s)| version(dot, s, Some(dot) != own))
                .collect(),
            durable_on: cx.cluster.names(self.durable.iter().copied()),
            stored_on: cx.cluster.names(self.everywhere()),
            primaries: u8::try_from(primaries.min(self.stored.len())).unwrap_or(u8::MAX),
            hinted: u8::try_from(self.hinted.len()).unwrap_or(u8::MAX),
            op_id: Bytes::copy_from_slice(&self.plan.op.id.to_be_bytes()),
            time_ms: now_ms,
            version: None,
            number: None,
        };
        cx.reply(self.origin, Response::Written(reply));
        Flow::Over
    }

    /// True if no version was created, and none will be.
    fn withdraw(&self, cx: &mut Cx<'_>) -> bool {
        match self.phase {
            Phase::Asking(_) => true,
            Phase::Minting => cx.replica.withdraw(self.minted_at(), self.key),
            Phase::Replicating { .. } => false,
        }
    }

    /// Forwards the client's write to another replica. This node has not applied it.
    fn hand_on(&mut self, cx: &mut Cx<'_>, request: Request, spawn: &mut Spawned) -> Flow {
        let (principal, write) = request;
        let me = cx.cluster.me;
        let others = self.plan.replicas.iter().filter(|node| **node != me);
        let route = Route {
            address: self.plan.address.clone(),
            replicas: others.copied().collect(),
            sloppy: self.plan.sloppy,
            is_strong: false,
        };
        let (key, deadline) = (cx.out.op_key(), self.plan.deadline);
        let op = ForwardOp::start(cx, key, self.origin, principal, (write, route), deadline);
        if let Some(op) = op {
            spawn.push((key, Box::new(op)));
        }
        Flow::Over
    }

    fn fail(&self, cx: &mut Cx<'_>, error: ErrorBody) -> Flow {
        cx.reply(self.origin, Response::Error(error));
        Flow::Over
    }
}

impl Operation for WriteOp {
    fn wait(&self) -> Flow {
        let next = |copy: &Copy| {
            copy.given_up
                .map_or(copy.resend.due(), |at| at.min(copy.resend.due()))
        };
        let next = self.waiting.values().map(next).min();
        Flow::Until(next.map_or(self.plan.deadline, |next| next.min(self.plan.deadline)))
    }

    fn notice(&mut self, cx: &mut Cx<'_>, notice: Notice, spawn: &mut Spawned) -> Flow {
        match notice {
            Notice::Read(ReadOutcome::Quorum(container, generation)) => {
                if let Phase::Asking(since) = self.phase
                    && cx.now.mono.since(since) > FRESH
                {
                    // Another coordinator may apply it right now, so both must use the same stamp.
                    self.plan.retry = true;
                    return self.ask_first(cx, spawn);
                }
                self.mint(cx, Some(container), generation);
                self.wait()
            }
            Notice::Read(ReadOutcome::Failed(error))
                if self.may_go_on() && error.code == ErrorCode::Unavailable =>
            {
                let generation = cx.replica.generation(self.plan.address.token);
                self.mint(cx, None, generation);
                self.wait()
            }
            Notice::Read(ReadOutcome::Failed(error)) => self.fail(cx, error),
            Notice::Local(Done::Coordinated { dot, rule, stored }) => {
                if let Some(dot) = dot {
                    cx.out.event(Event::Minted {
                        key: self.plan.address.clone(),
                        dot,
                        op: self.plan.op,
                        stamp: self.stamp_of(dot, &stored.record.container),
                        rule,
                    });
                }
                self.warn(cx, &stored.record.container);
                let sent = (
                    stored.bytes.clone(),
                    cx.replica.generation(self.plan.address.token),
                );
                // The local disk is still syncing: replicate in parallel, to save its latency.
                self.phase = Phase::Replicating { dot, stored, sent };
                self.replicate(cx);
                self.wait()
            }
            Notice::Local(Done::Stored { durable }) => {
                self.count(cx.cluster.me, durable);
                self.check(cx)
            }
            Notice::Local(Done::Refused(Refusal::Unreadable)) if !self.asked => {
                self.ask_first(cx, spawn)
            }
            // The slot was collected while the quorum was read: its answers are too old to merge.
            Notice::Local(Done::Refused(Refusal::OldGeneration)) => self.ask_first(cx, spawn),
            Notice::Local(Done::Refused(refusal)) => {
                if matches!(self.phase, Phase::Replicating { .. }) {
                    // The local disk refused after the state had been sent: other replicas may
                    // still store it.
                    return self.wait();
                }
                if refusal == Refusal::Unreadable
                    && let Some(request) = self.request.take()
                {
                    return self.hand_on(cx, *request, spawn);
                }
                let error = self.refused(&refusal);
                self.fail(cx, error)
            }
            Notice::Local(Done::Read(held)) => self.refreshed(cx, &held),
            Notice::Local(Done::GcRequest(_) | Done::Strong(_))
            | Notice::Repaired(_)
            | Notice::Page(_) => self.wait(),
        }
    }

    fn answer(&mut self, cx: &mut Cx<'_>, from: NodeId, answer: Answer) -> Flow {
        let verdict = match answer {
            Answer::Replicated(verdict) => verdict,
            Answer::Stale => {
                if self.waiting.contains_key(&from) {
                    self.send(cx, from);
                }
                return self.wait();
            }
            Answer::Fetched { .. } | Answer::Forwarded(_) | Answer::Other(_) => {
                return self.wait();
            }
        };
        match verdict {
            Verdict::Durable | Verdict::Stored => {
                if let Some(copy) = self.waiting.remove(&from) {
                    cx.peers.answered(from, cx.now.mono.since(copy.sent));
                    self.count(from, verdict == Verdict::Durable);
                }
            }
            Verdict::Overloaded(_) | Verdict::Failed(_) if self.fallbacks.contains_key(&from) => {
                self.fallback_refused(cx, from);
            }
            Verdict::Overloaded(limit) => {
                if let Some(copy) = self.waiting.get_mut(&from) {
                    // The replica is up, so it needs no fallback. It may have started just now.
                    copy.given_up = None;
                    copy.limit = Some(limit);
                    copy.resend
                        .set_due(cx.now.mono + copy.after_refusal.double());
                }
            }
            Verdict::Failed(_) => {
                self.waiting.remove(&from);
            }
        }
        self.check(cx)
    }

    fn timeout(&mut self, cx: &mut Cx<'_>) -> Flow {
        let now = cx.now.mono;
        if self.plan.deadline <= now {
            let error = if self.withdraw(cx) {
                self.not_begun()
            } else {
                self.late(cx)
            };
            return self.fail(cx, error);
        }
        let due: Vec<NodeId> = self
            .waiting
            .iter()
            .filter(|(_, copy)| copy.resend.is_due(now))
            .map(|(node, _)| *node)
            .collect();
        for node in due {
            self.send(cx, node);
            let patience = cx.patience(node);
            if let Some(copy) = self.waiting.get_mut(&node) {
                if copy.limit.is_none() {
                    cx.peers.silent(node, now.since(copy.sent));
                } else if self.plan.sloppy {
                    // It has refused the copy before. If it is silent now, it may be down.
                    copy.given_up = Some(now + patience);
                }
                copy.resend.back_off(now);
            }
        }
        self.give_up_the_silent(cx);
        self.wait()
    }

    fn origin(&self) -> Option<Origin> {
        Some(self.origin)
    }

    /// The client no longer waits. A version that exists is still replicated.
    fn give_up(&mut self, cx: &mut Cx<'_>) -> Flow {
        if self.withdraw(cx) {
            let message = "given up by whoever asked for it before it was begun";
            return self.fail(cx, ErrorBody::new(ErrorCode::Unavailable, message));
        }
        self.wait()
    }

    /// The ring has changed: replicates to the new owners. Copies on nodes that are still owners
    /// count.
    fn replan(&mut self, cx: &mut Cx<'_>) -> Flow {
        self.plan.replicas = cx.cluster.owners(&self.plan.address);
        self.plan.others = cx.cluster.others(&self.plan.address);
        // A former owner may deliver and delete its copy at any time, so its copy does not count.
        let holders = self.holders();
        // A node that is being rebuilt may have lost records that it acknowledged.
        let has = |node: &NodeId| {
            holders.contains(node) && (*node == cx.cluster.me || !cx.cluster.config.suspends(*node))
        };
        self.stored.retain(has);
        self.forget_fallbacks(cx, &holders);
        self.round = self.round.wrapping_add(1);
        if matches!(self.phase, Phase::Replicating { .. }) {
            self.waiting.clear();
            self.replicate(cx);
        }
        self.check(cx)
    }

    /// True if another node forwarded this write.
    fn is_forwarded(&self) -> bool {
        matches!(self.origin, Origin::Peer { .. })
    }

    fn round(&self) -> u8 {
        self.round
    }

    /// The write generation of a slot has risen: the state being sent may be refused, so read it
    /// again.
    fn refresh(&mut self, cx: &mut Cx<'_>, slot: u8) -> Flow {
        let sends = matches!(self.phase, Phase::Replicating { .. });
        if sends && slot_of(self.plan.address.token) == slot {
            cx.submit(self.key, self.minted_at(), Job::ReadLatest);
        }
        self.wait()
    }

    /// A node has quarantined its copy of the write.
    fn forget_copy(&mut self, node: NodeId) {
        self.stored.remove(&node);
        self.durable.remove(&node);
        self.hinted.remove(&node);
    }

    fn counts_copies(&self) -> bool {
        true
    }

    fn strays(&self, me: NodeId) -> bool {
        !self.is_owned_by(me)
    }
}
