//! Passes the answers and events of nodes to the oracles.
//!
//! An answer is checked when the node gives it, even if it never reaches the client: a node must
//! stand by every answer.

pub mod deltas;
pub mod digests;
mod gc;
pub mod hints;
mod moved;
pub(crate) mod process;
mod time;

use std::{rc::Rc, sync::Arc};

use bytes::Bytes;
use quorate_core::{
    effect::event::{Event as NodeEvent, Mark},
    model::versions::{ContextKey, Dot, OpId, SEEN_MAX},
    storage::{
        Table,
        format::{self, Record},
    },
};
use quorate_wire::{
    ErrorCode, GetReply, MaintenanceReply, QuarantineReason, Response, Verified, WriteReply,
};

use quorate_ring::ClusterConfig;

use crate::{
    clients::{
        history::{OpIndex, OpStatus, Reuse, Seen, index_of},
        strong::StrongOpId,
        workload::{Attempt, Call, versions},
    },
    oracle::{
        Broken, CheckResult, Listing, availability, bounds, causality, conditional, contexts,
        durability, excuse_if, idempotence, identity, merkle, outcome, phantom, pieces,
        session::Read, sizes,
    },
    process::{CLUSTER, CONTEXT_SECRET},
    world::{Event, World},
};

/// The write quorum of the simulated bucket. A quorum read repairs replicas, so its result is on this many of
/// them.
const W_BUCKET: u8 = 2;

impl World {
    /// Records the violation in an oracle's verdict, if there is one. A run keeps only its first violation.
    pub(crate) fn rule(&mut self, ruling: CheckResult) {
        if let Err(broken) = ruling {
            self.trace.line(self.now, format_args!("{broken}"));
            self.broken.get_or_insert(broken);
        }
    }

    /// Records an event for the trace, and for the oracles that consult it later.
    fn record_event(&mut self, node: usize, event: &NodeEvent) {
        if self.trace.prints() {
            let name = &self.processes[node].name;
            self.trace.line(self.now, format_args!("{name}: {event:?}"));
        }
        if let Some(events) = &mut self.events {
            events.push((node, event.clone()));
        }
        self.message_oracle.record(node, event, self.now);
        if matches!(
            event,
            NodeEvent::Fenced { .. } | NodeEvent::Rebuilding { .. }
        ) {
            self.record_directory_damage(node);
        }
    }

    /// Checks an event that a node reports. Returns true if the node says that it has to stop.
    pub(crate) fn check_event(&mut self, node: usize, event: &NodeEvent) -> bool {
        self.record_event(node, event);
        match event {
            NodeEvent::Minted { key, op, .. } if key.bucket != self.layout.bucket => {
                self.counters.minted(op.id, self.now);
                self.counters.members.minted(key, op.id);
                self.documents.minted(op.id, self.now);
                self.lifetimes.minted(op.id);
                self.restores.minted(key, op.id);
                false
            }
            NodeEvent::Reached(mark) => {
                self.counters.folds += u64::from(*mark == Mark::FoldAgreed);
                self.queries.walks += u64::from(*mark == Mark::LeafWalked);
                if *mark == Mark::TransferCursorStored {
                    self.interrupt_transfer(node);
                }
                false
            }
            NodeEvent::Minted {
                key,
                dot,
                op,
                stamp,
                ..
            } => {
                if let (Some(stamp), Some(index)) = (stamp, self.history.find_number(op.id)) {
                    self.rule(self.check_stamp_order(node, index, *stamp));
                    self.check_stamp(index, *stamp);
                }
                self.check_minted(node, &key.key, *dot, *op);
                false
            }
            NodeEvent::StoreFailed { .. } => true,
            NodeEvent::Refused { .. } => {
                self.refusals += 1;
                self.health.refuses(node, self.now);
                false
            }
            NodeEvent::TreeCorrected { leaves } => self.check_corrected(node, *leaves),
            NodeEvent::CorruptRecord { key } => {
                self.reported.insert((node, key.key.clone()));
                false
            }
            NodeEvent::EqualDotsDiffer { .. } => self.never("causality (P2, W1, W4)", event),
            // The simulated network never corrupts messages, so a damaged message means that its sender
            // passed on bad data.
            NodeEvent::DamagedMessage { .. } => self.never("no phantom (P8)", event),
            NodeEvent::UnreadableConfig { .. } | NodeEvent::Unreadable(_) => {
                self.never(super::formats::PROMISE, event)
            }
            NodeEvent::RingFork { .. } => self.never("single ring history (W8)", event),
            NodeEvent::FallbackUsed { .. }
            | NodeEvent::HintDelivered { .. }
            | NodeEvent::HintLost { .. } => {
                self.kept.record(event);
                false
            }
            NodeEvent::Collected { .. } => {
                self.check_collected(node, event);
                false
            }
            NodeEvent::Fenced { .. } => self.check_fenced(node),
            // A rejoining node must have no old records to set aside (quarantine), because it handed all over
            // when it left the ring. The exception is a node that was restored from a backup.
            NodeEvent::Quarantined { records: 1.., why }
                if *why == QuarantineReason::Away && !self.displaced.contains(&node) =>
            {
                self.never("handover (P1, W7)", event)
            }
            // The outdated records of a restored data directory are gone now, and can do no more harm.
            // A quarantine without records may have left them to the one that follows it at once.
            NodeEvent::Quarantined { records: 1.., .. } | NodeEvent::Rebuilt => {
                self.displaced.remove(&node);
                false
            }
            NodeEvent::RingChanged { .. }
            | NodeEvent::Quarantined { .. }
            | NodeEvent::ClocksCorrected { .. }
            | NodeEvent::StampAhead { .. }
            | NodeEvent::Agreement { .. }
            | NodeEvent::GcBlocked { .. }
            | NodeEvent::DroppedRemoved { .. }
            | NodeEvent::RefillWaits { .. }
            | NodeEvent::Refilled
            | NodeEvent::RingForced { .. }
            | NodeEvent::Scrubbed { .. }
            | NodeEvent::Rebuilding { .. }
            | NodeEvent::ReadRepair { .. }
            | NodeEvent::ManySiblings { .. }
            | NodeEvent::ManyItems { .. }
            | NodeEvent::Compared { .. }
            | NodeEvent::Membership(_)
            | NodeEvent::OutOfReach { .. }
            | NodeEvent::WithinReach { .. }
            | NodeEvent::MemberMoved { .. }
            | NodeEvent::MemberForgotten { .. }
            | NodeEvent::IndexBuilt { .. }
            | NodeEvent::Queried { .. }
            | NodeEvent::Ready => false,
        }
    }

    /// Checks that the Merkle tree that a starting node loads matches its store.
    pub(crate) fn check_stored_tree(&mut self, node: usize) {
        let ruling = merkle::stored_truth(&self.processes[node], self.now);
        if ruling.is_err() && !self.excuses_tree(node) {
            self.rule(ruling);
        }
    }

    /// Checks the pieces on every disk. A record that was destroyed by damage may leave its pieces behind.
    pub(crate) fn check_pieces(&self) -> CheckResult {
        self.processes
            .iter()
            .enumerate()
            .try_for_each(|(node, process)| {
                let is_excused = |piece: &Bytes| {
                    self.excuses_entry(pieces::PROMISE, node, |key| {
                        piece.starts_with(&key.store_key())
                    })
                };
                pieces::match_records(process, is_excused, self.now)
            })
    }

    /// Handles a node's report that its Merkle tree differed from its stored records. That fails the run,
    /// unless the node's disk was damaged.
    fn check_corrected(&mut self, node: usize, leaves: u64) -> bool {
        if !self.excuses_tree(node) {
            let ruling = merkle::mismatch(&self.processes[node].name, leaves, self.now);
            self.rule(ruling);
        }
        false
    }

    /// Checks that the members fence a node's data directory as outdated only if it may really be outdated.
    fn check_fenced(&mut self, node: usize) -> bool {
        if !self.touched.contains(&node) {
            let name = &self.processes[node].name;
            self.rule(Err(identity::refused(name, self.now)));
        }
        false
    }

    /// Reports an event that must never happen.
    fn never(&mut self, promise: &'static str, event: &NodeEvent) -> bool {
        self.rule(Err(Broken::new(promise, self.now, format!("{event:?}"))));
        false
    }

    /// Checks the dot that a node gave to an operation.
    fn check_minted(&mut self, node: usize, key: &Bytes, dot: Dot, op: OpId) {
        let Some(index) = self.history.find_number(op.id) else {
            let detail = format!("a dot was minted for {op:?}, nobody's operation");
            self.rule(Err(Broken::new("no phantom (P8)", self.now, detail)));
            return;
        };
        self.message_oracle.minted(node, index);
        self.pages.minted.push(index);
        self.time_value(index);
        let number = self.history.op(index).key;
        let is_owner = self.layout.owners[index_of(number)].contains(&node);
        self.kept.coordinated += u64::from(!is_owner);
        if self.history.op(index).may_hide() {
            self.deleted.insert(number);
        }
        let at = self.now;
        if *key != self.workload.keys()[index_of(number)] {
            let detail = format!("{index:?} was minted for {key:?}");
            self.rule(Err(Broken::new("no phantom (P8)", at, detail)));
        }
        let ruling = outcome::minted(&self.history, index, at);
        self.rule(ruling);
        let ruling = contexts::minted(&self.history, index, at);
        self.rule(ruling);
        let op = &mut self.history.ops[index.at()];
        if op.reuse == Reuse::Tried {
            op.reuse = Reuse::Minted;
        }
        let ruling = causality::minted(&mut self.history, number, dot, index, at);
        self.rule(ruling);
    }

    /// Checks a cluster configuration that a node has adopted.
    pub(crate) fn check_ring(&mut self, config: &Arc<ClusterConfig>) {
        let before = Arc::clone(self.rings.newest());
        match self.rings.adopted(config, self.now) {
            Ok(true) => {
                self.health.ring_changed(self.now);
                self.check_named(&before, config);
                self.check_moved(&before, config);
                self.message_oracle.decided(config.epoch.get());
                self.layout.follow(config);
                self.site_oracle.adopted(config);
                self.tokens.oracle.adopted(config);
                let ruling = self.swaps.oracle.adopted(config, self.now);
                self.rule(ruling);
                self.strong.adopted(config, self.now);
                // Otherwise, only ring changes alter the buckets.
                if !self.options.sites.is_on() || self.options.bucket_interval.is_some() {
                    let ruling = self.bucket_changes.history.adopted(config, self.now);
                    self.rule(ruling);
                }
                self.turn(config);
            }
            Ok(false) => {}
            Err(broken) => self.rule(Err(broken)),
        }
    }

    /// Checks a node's answer to a request.
    pub(crate) fn check_reply(&mut self, node: usize, attempt: &Attempt, response: Response) {
        if self.trace.prints() {
            let name = &self.processes[node].name;
            let serial = attempt.serial;
            self.trace
                .line(self.now, format_args!("{name}: {serial} = {response:?}"));
        }
        self.record_revocation(&attempt.request, &response);
        self.record_progress(&attempt.call, &response);
        if let Response::Maintenance(MaintenanceReply::Verify(verified)) = &response {
            self.verified = Some(Verified::clone(verified));
        }
        if let (Call::Operate, Response::Keys(reply)) = (&attempt.call, &response) {
            self.listed = Some(reply.clone());
        }
        if !matches!(attempt.call, Call::Operate) {
            self.rule(self.check_date(&attempt.request, &response));
        }
        if let Call::Queue(key, life) = attempt.call {
            let answer = Event::Answer(node, life, key, Box::new(response));
            return self.queue.plan(self.now + 1, answer);
        }
        self.session.here = self.sites_of(node, attempt);
        let checked = self.check_response(node, attempt, &response);
        let seen = checked.unwrap_or_else(|broken| {
            self.rule(Err(broken));
            None
        });
        self.send_answer(attempt.serial, response, seen);
    }

    fn check_response(
        &mut self,
        node: usize,
        attempt: &Attempt,
        response: &Response,
    ) -> Result<Option<Seen>, Broken> {
        match (&attempt.call, response) {
            (Call::Write(index), Response::Error(error)) => {
                contexts::refused(&self.history, *index, error.code, self.now)?;
                idempotence::refused(&self.history, *index, error.code, self.now)?;
                let history = &mut self.history;
                let session = &self.session;
                conditional::refused(history, session, *index, error.code, self.now)?;
                if error.code != ErrorCode::UnknownOutcome {
                    outcome::refused(&mut self.history, *index, error.code, self.now)?;
                }
                Ok(None)
            }
            (&Call::Strong(client, op), _) => {
                self.check_strong(attempt, StrongOpId { client, op }, response)?;
                Ok(None)
            }
            (Call::Define(mark), _) => {
                self.check_definition(*mark, response)?;
                Ok(None)
            }
            (&Call::Swap(known, newest), _) => self
                .check_swap(known, newest, &attempt.request, response)
                .or_else(|broken| {
                    let is_excused = self.excuses_swap(node, &attempt.request, newest);
                    is_excused.then_some(()).ok_or(broken)
                })
                .map(|()| None),
            (Call::Token(number), _) => self
                .check_token(*number, &attempt.request, response)
                .map(|()| None),
            (Call::List(reads), Response::Keys(page)) => self
                .check_page(&attempt.request, reads, page)
                .map(|()| None),
            (Call::Query(asked), Response::Found(page)) => {
                self.check_found(asked, page).map(|()| None)
            }
            (Call::Query(asked), Response::Unchanged) => self.check_unchanged(asked).map(|()| None),
            (Call::Feed(polled), Response::Changes(page)) => {
                self.check_changes(polled, page).map(|()| None)
            }
            (Call::Document(op), _) => self
                .check_document(*op, self.session.here, response)
                .map(|()| None),
            (Call::Count(op), _) => self.check_count(*op, response).map(|()| None),
            (
                Call::Read(_) | Call::List(_) | Call::Query(_) | Call::Feed(_) | Call::Reuse(_),
                Response::Error(_),
            )
            | (Call::Operate | Call::Queue(..), _) => Ok(None),
            (Call::Reuse(index), Response::Written(reply)) => {
                idempotence::reused_beside_original(&self.history, *index, reply, self.now)?;
                let is_disturbed = self.is_disturbed(node, self.history.op(*index));
                idempotence::reused(&self.history, *index, is_disturbed, self.now)?;
                Ok(None)
            }
            (Call::Write(index), Response::Written(reply)) => {
                let listing = self.listing(self.history.op(*index).key, response)?;
                self.check_ack(node, *index, reply)?;
                super::stamps::replaced_its_context(&self.history, *index, &listing)?;
                self.check_local_quorum(node, attempt, *index, reply)?;
                self.check_assigned_expiry(self.history.op(*index), reply)?;
                conditional::acknowledged(self.history.op(*index), reply, self.now)?;
                let bytes_max = self.options.limits.siblings_bytes_max;
                sizes::acknowledged(self.history.op(*index), reply, bytes_max, self.now)?;
                Ok(self.seen(&listing, Some(&reply.context)))
            }
            (Call::Read(read), Response::Got(reply)) => {
                self.check_cover(attempt, reply)?;
                availability::found(read.key, reply, self.now)?;
                self.check_got(read, reply)
            }
            (
                Call::Read(_)
                | Call::List(_)
                | Call::Query(_)
                | Call::Feed(_)
                | Call::Write(_)
                | Call::Reuse(_),
                _,
            ) => {
                let detail = format!("{:?} was answered by {response:?}", attempt.call);
                Err(Broken::new("no phantom (P8)", self.now, detail))
            }
        }
    }

    /// Checks what a get or a query has shown of one key.
    pub(crate) fn check_got(
        &mut self,
        read: &Read,
        reply: &GetReply,
    ) -> Result<Option<Seen>, Broken> {
        let listing = self.listing(read.key, &Response::Got(reply.clone()))?;
        let seen = self.seen(&listing, reply.context.as_ref());
        let mut primaries = reply.answered - reply.fallbacks;
        if self.options.sites.is_on() {
            // A session's read may also count answers from other sites, which are no part of its quorum.
            primaries = primaries.min(read.r.saturating_sub(reply.fallbacks));
        }
        self.kept.read += u64::from(reply.fallbacks > 0);
        self.check_expiry(read.started, &listing, seen.as_ref())?;
        self.check_read(read, primaries, reply.fallbacks, &listing, seen.as_ref())?;
        Ok(seen)
    }

    /// Maps each sibling in an answer to the write that created it, and runs the checks that apply to every
    /// list of siblings.
    fn listing(&self, key: u32, response: &Response) -> Result<Listing, Broken> {
        let at = self.now;
        let (versions, _) = versions(response).unwrap_or_default();
        let with_value = matches!(response, Response::Got(_));
        let mut ops = Vec::with_capacity(versions.len());
        for version in versions {
            let index = phantom::recognise(&self.history, key, version, with_value, at)?;
            phantom::minted(&self.history, index, at)?;
            ops.push(index);
        }
        let listing = Listing { key, at, ops };
        causality::listed(&self.history, &listing)?;
        outcome::listed(&self.history, &listing)?;
        idempotence::listed(&self.history, &listing)?;
        conditional::listed(&self.history, &self.session, &listing)?;
        Ok(listing)
    }

    fn check_read(
        &mut self,
        read: &Read,
        primaries: u8,
        fallbacks: u8,
        listing: &Listing,
        seen: Option<&Seen>,
    ) -> CheckResult {
        let shown = seen.map_or(&listing.ops[..], |seen| &seen.ops);
        // Count only the key's own replicas towards the read quorum: fallback nodes need not hold
        // acknowledged writes.
        let read = &Read {
            r: if self.is_whole_ring(primaries) {
                read.r
            } else {
                read.r.min(primaries)
            },
            ..read.clone()
        };
        self.session
            .answered(&mut self.history, read, listing, shown)?;
        // Later reads must see what this read returned, unless a fallback has answered. A sloppy read may
        // also do without the second ring of a ring change, if that is out of reach.
        let is_spread = self.rings.is_stable() || !self.options.sloppy;
        let lasts = is_spread && fallbacks == 0 && !self.session.is_moot(read);
        if self.options.replicas < read.r + W_BUCKET && lasts {
            for &index in shown {
                if self.is_forgotten(read, index) {
                    continue;
                }
                let history = &mut self.history;
                let at = self.now;
                self.session.established(history, index, W_BUCKET, at);
            }
        }
        Ok(())
    }

    /// Returns whether the ring is stable and has at most `replicas` members. A read that all members answer
    /// counts as a quorum read, even after the ring has grown.
    fn is_whole_ring(&self, replicas: u8) -> bool {
        self.rings.is_stable() && self.rings.newest().ring.members().len() <= replicas.into()
    }

    /// Returns whether a replica's disk was damaged, and does not hold this operation again yet. The
    /// replica's cache may still show the operation, so a quorum read that returns it does not prove
    /// that W disks hold it.
    fn is_forgotten(&self, read: &Read, index: OpIndex) -> bool {
        let owners = &self.layout.owner_names[index_of(read.key)];
        (0..self.processes.len()).any(|node| {
            self.is_damaged(node, read.key, read.started)
                && owners.contains(&self.layout.names[node])
                && !self.covers(node, index)
        })
    }

    /// Returns the replicas that have acknowledged a write. The oracles reckon with three replicas. Of more,
    /// two are no majority: there, each hint stands for a replica that the majority lacks.
    pub(crate) fn primaries_of_three(&self, reply: &WriteReply) -> u8 {
        if self.options.sites.changes_n {
            reply
                .primaries
                .min(2_u8.saturating_sub(reply.hinted).max(1))
        } else {
            reply.primaries
        }
    }

    fn check_ack(&mut self, node: usize, index: OpIndex, reply: &WriteReply) -> CheckResult {
        self.kept.counted += u64::from(reply.hinted > 0);
        let op = &mut self.history.ops[index.at()];
        let members = self.rings.fewest_since(op.started);
        let key = op.key;
        let started = op.started;
        let wanted = op.w;
        let w = op.w.min(members);
        if !matches!(op.outcome, OpStatus::Acknowledged { .. }) {
            let owner = self.layout.owners[index_of(key)].contains(&node);
            op.prompt = op.attempts == 1 && owner && !op.sloppy;
            op.lent = reply.primaries < w;
            op.outcome = OpStatus::Acknowledged { at: self.now };
            self.stamps.acknowledged(&self.history, index);
        }
        let mut missing = Vec::new();
        let mut holders = 0_usize;
        let mut last = None;
        for name in &reply.durable_on {
            let node = self.layout.names.iter().position(|known| known == name);
            self.history.ops[index.at()].acknowledged_in |=
                node.map_or(0, |node| 1 << self.options.sites.site(node));
            if node.is_some_and(|node| self.is_on_disk(node, index, &mut last)) {
                holders += 1;
            } else if !node.is_some_and(|node| self.is_kept(node, index))
                && !node.is_some_and(|node| self.excuses_acknowledged_copy(node, index))
            {
                missing.push(name.clone());
            }
        }
        let handed_on = |name: &String| !self.layout.owner_names[index_of(key)].contains(name);
        let handed_on = reply.hinted > 0 && missing.iter().all(handed_on);
        if (self.options.ring_interval.is_some() || handed_on) && !missing.is_empty() {
            // A former replica or a fallback may have handed its copy over and deleted it. That is fine if
            // enough other nodes hold the write.
            let all = 0..self.processes.len();
            let (own, not): (Vec<usize>, Vec<usize>) =
                all.partition(|node| self.is_on_disk(*node, index, &mut last));
            holders = own.len();
            // A node that received the copy may have lost it since.
            let (kept, not): (Vec<usize>, Vec<usize>) =
                not.into_iter().partition(|node| self.is_kept(*node, index));
            let lacking = usize::from(w).saturating_sub(holders + kept.len());
            let excused = not
                .iter()
                .filter(|node| self.excuses_acknowledged_copy(**node, index));
            if excused.take(lacking).count() == lacking {
                missing.clear();
            }
        }
        let holders = u8::try_from(holders).unwrap_or(u8::MAX);
        // A copy may have been damaged between its sync and this answer. Then later reads can rely on
        // one copy fewer.
        let w = w.min(holders).min(self.primaries_of_three(reply));
        // If the only replica is damaged, only fallbacks may be left with the write, and reads need not ask
        // those. `Session::damaged` allows for later damage.
        let alone = reply.primaries == 1 && reply.hinted > 0;
        let may_lose = (0..self.processes.len()).any(|node| {
            self.is_damaged(node, key, started)
                && reply.durable_on.contains(&self.layout.names[node])
        });
        let reason = "the only replica that holds a write may lose it";
        let is_excused = excuse_if(alone && may_lose, durability::PROMISE, reason);
        let w = if is_excused { 0 } else { w };
        let w = if self.is_whole_ring(w) { wanted } else { w };
        let ack = durability::Ack {
            op: index,
            at: self.now,
            durable_on: &reply.durable_on,
            preference: &self.layout.owner_names[index_of(key)],
            missing,
            hinted: reply.hinted,
            primaries: reply.primaries,
            members,
        };
        durability::acknowledged(&self.history, &ack)?;
        self.session
            .established(&mut self.history, index, w, self.now);
        self.session.replaces(&mut self.history, index, w, self.now);
        Ok(())
    }

    /// Returns whether a node's synced disk has this write, or one that replaced it. Replicas mostly hold the
    /// same bytes, so `last` caches the record that was decoded last.
    fn is_on_disk(
        &mut self,
        node: usize,
        index: OpIndex,
        last: &mut Option<(Bytes, Record)>,
    ) -> bool {
        let key = self.history.op(index).key;
        let Some(bytes) = self.bytes(node, key) else {
            return self.was_collected(index);
        };
        if last.as_ref().is_none_or(|(known, _)| *known != bytes) {
            *last = self.decode(key, &bytes).map(|record| (bytes, record));
        }
        let Some((_, record)) = last else {
            return false;
        };
        let vector = record.version_set.version_vector();
        let mut dots = self.history.op(index).dots.iter();
        let covered = dots.any(|&dot| vector.covers(dot)) || self.was_collected(index);
        // If a node deleted a key and received it again, the record's version vector may legitimately be
        // smaller than before.
        for deleted in self.processes[node].disk.take_deleted() {
            let number = self
                .layout
                .store_keys
                .iter()
                .position(|key| *key == deleted);
            if let Some(number) = number.and_then(|number| u32::try_from(number).ok()) {
                self.causality.forget(node, number);
            }
        }
        let ruling = self.causality.version_vector(node, key, vector, self.now);
        self.rule(ruling);
        covered
    }

    /// Returns whether an operation was garbage-collected, either itself or together with the write
    /// that replaced it.
    pub(crate) fn was_collected(&self, index: OpIndex) -> bool {
        let op = self.history.op(index);
        let seen = self.collected_vectors.get(&op.key);
        let covered = seen.is_some_and(|seen| op.dots.iter().any(|&dot| seen.covers(dot)));
        covered || self.history.collected_ops.contains(&index)
    }

    /// Returns the record of a key on a node's synced disk, if it exists and is readable.
    #[must_use]
    pub fn record(&self, node: usize, key: u32) -> Option<Record> {
        let bytes = self.bytes(node, key)?;
        self.decode(key, &bytes)
    }

    pub(crate) fn bytes(&self, node: usize, key: u32) -> Option<Bytes> {
        let stored = &self.layout.store_keys[index_of(key)];
        self.processes[node].disk.synced(Table::Objects, stored)
    }

    pub(crate) fn decode(&self, key: u32, bytes: &Bytes) -> Option<Record> {
        format::decode(&self.layout.record_keys[index_of(key)], bytes).ok()
    }

    /// Returns the writes that an answer's causal context covers: the returned siblings, plus deletes and
    /// expired values, which answers never return. The context lists the ids of some of these hidden writes;
    /// the rest are derived from its version vector.
    fn seen(&self, listing: &Listing, context: Option<&Bytes>) -> Option<Seen> {
        let context = context?;
        let mut ops = listing.ops.clone();
        if self.deleted.contains(&listing.key) {
            let key = &self.layout.record_keys[index_of(listing.key)];
            let secret = ContextKey::new(CONTEXT_SECRET);
            let opened = secret.open(CLUSTER, key, context).ok()?;
            let named = opened.seen.len();
            for op in opened.seen {
                if let Some(index) = self.history.find_number(op.id)
                    && self.history.op(index).may_hide()
                    && !ops.contains(&index)
                {
                    ops.push(index);
                }
            }
            if named >= SEEN_MAX {
                for (&dot, &index) in &self.history.dots[index_of(listing.key)] {
                    if opened.vector.covers(dot)
                        && self.history.op(index).may_hide()
                        && !ops.contains(&index)
                    {
                        ops.push(index);
                    }
                }
            }
            for index in self.dropped(listing.key, &opened.vector) {
                if !ops.contains(&index) {
                    ops.push(index);
                }
            }
        }
        Some(Seen {
            context: context.clone(),
            ops: Rc::from(ops),
        })
    }

    /// Records that a request certainly did not reach its node.
    pub(crate) fn check_refusal(&mut self, attempt: &Attempt) {
        if let Call::Write(index) = attempt.call {
            let code = ErrorCode::Unavailable;
            let ruling = outcome::refused(&mut self.history, index, code, self.now);
            self.rule(ruling);
        }
    }

    /// Reports that a node has answered a request twice.
    pub(crate) fn check_second_reply(&mut self, node: usize, request: u64) {
        let name = &self.processes[node].name;
        let broken = bounds::answered_twice(name, request, self.now);
        self.rule(Err(broken));
    }

    /// Checks the invariants that hold at any time.
    pub(crate) fn audit(&mut self) {
        self.record_repairs();
        self.rule(self.check_uncovered_gaps());
        if self.faulty {
            let node = self.queries.some_node(self.processes.len());
            self.check_entries(node);
            self.check_due_rows(node);
        }
        let mut rulings = Vec::new();
        for process in self.processes.iter().filter(|process| process.is_up()) {
            rulings.push(bounds::levels(&process.name, &process.levels(), self.now));
            if let Some(node) = &process.machine
                && !node.view().hedging().is_within_budget()
            {
                let hedging = node.view().hedging();
                rulings.push(Err(bounds::above_budget(&process.name, &hedging, self.now)));
            }
            let overdue = process
                .waiting
                .iter()
                .find(|(_, waiting)| waiting.deadline + bounds::SLACK < self.now);
            if let Some((request, waiting)) = overdue {
                let name = &process.name;
                let due = waiting.deadline;
                rulings.push(Err(bounds::unanswered(name, *request, due, self.now)));
            }
        }
        for ruling in rulings {
            self.rule(ruling);
        }
    }
}
