//! Passes the responses and events of nodes to the oracles.
//!
//! A response is checked when the node sends it, because it must be correct even if it never reaches the
//! client.

pub mod delta_write_counts;
pub mod digest_read_counts;
mod gc;
pub mod hints;
pub(crate) mod node_inputs_and_outputs;
mod timestamps_and_expiry;
mod transfers;

use std::{rc::Rc, sync::Arc};

use bytes::Bytes;
use quorate_model::{
    storage::{
        Table,
        format::{self, Record},
    },
    versions::{CONTEXT_OP_IDS_MAX, ContextMacKey, Dot, OpId},
};
use quorate_runtime::effect::observability_event::{CoveragePoint, Event as NodeEvent};
use quorate_wire::{
    ErrorCode, GetReply, Limit, MaintenanceReply, QuarantineReason, Response, VerifyPage,
    WriteReply,
};

use quorate_ring::ClusterConfig;

use crate::{
    clients::{
        history::{IdReuse, OpIndex, OpStatus, ReadContext, index_of},
        strong::StrongOpId,
        workload::{Attempt, Call, versions},
    },
    oracle::{
        CheckResult, SiblingList, Violation, availability, causality, chunk_references,
        conditional_writes, durability, exempt_if, failed_writes_not_applied, forged_contexts,
        idempotence, merkle, phantom_values, read_consistency::PendingRead, record_size_limit,
        resource_limits, stale_data_dir_fencing,
    },
    simulated_node::{CLUSTER_ID, CONTEXT_SECRET},
    world::{Event, World},
};

/// The write quorum of the simulated bucket. A quorum read repairs replicas, so its result is on this many of
/// them.
const W_BUCKET: u8 = 2;

impl World {
    /// Records the violation in an oracle's result, if any. A run keeps only its first violation.
    pub(crate) fn record_check(&mut self, result: CheckResult) {
        if let Err(violation) = result {
            self.trace.log(self.now, format_args!("{violation}"));
            self.violation.get_or_insert(violation);
        }
    }

    /// Records an event for the trace, and for the oracles that consult it later.
    fn record_event(&mut self, node: usize, event: &NodeEvent) {
        if self.trace.prints() && !matches!(event, NodeEvent::ReadSkipped { .. }) {
            let name = &self.processes[node].name;
            self.trace.log(self.now, format_args!("{name}: {event:?}"));
        }
        if let Some(events) = &mut self.events {
            events.push((node, event.clone()));
        }
        self.message_oracle.record(node, event, self.now);
        if matches!(event, NodeEvent::DirectoryFenced { .. } | NodeEvent::Rebuilding { .. }) {
            self.record_directory_corruption(node);
        }
    }

    /// Checks an event that a node reports. Returns true if the event requires the process to stop.
    pub(crate) fn check_event(&mut self, node: usize, event: &NodeEvent) -> bool {
        self.record_event(node, event);
        match event {
            NodeEvent::DotAllocated { key, op, .. } if key.bucket != self.layout.bucket => {
                let covered_since = self.watermark_covers_writes_since();
                self.counters.record_applied(op.id, self.now, covered_since);
                self.counters.members.record_applied(key, op.id);
                self.documents.record_applied(op.id, self.now);
                self.expiring_keys.record_applied(op.id);
                self.restores.record_applied(key, op.id);
                false
            }
            NodeEvent::Covered(mark) => {
                self.counters.compactions +=
                    u64::from(*mark == CoveragePoint::CounterCompactionAgreed);
                self.queries.subrange_requests +=
                    u64::from(*mark == CoveragePoint::WideLeafCompared);
                if *mark == CoveragePoint::TransferCursorStored {
                    self.interrupt_transfer(node);
                }
                false
            }
            NodeEvent::DotAllocated { key, dot, op, timestamp, .. } => {
                if let (Some(timestamp), Some(index)) = (timestamp, self.history.find_by_id(op.id))
                {
                    self.record_check(self.check_timestamp_order(node, index, *timestamp));
                    self.check_timestamp(index, *timestamp);
                }
                self.check_allocated_dot(node, &key.key, *dot, *op);
                false
            }
            NodeEvent::ReadSkipped { read, .. } => {
                self.skipped_reads.count(read);
                false
            }
            NodeEvent::StoreFailed { .. } => true,
            NodeEvent::Rejected { limit } => {
                self.record_limit_hit(node, *limit);
                false
            }
            NodeEvent::TreeCorrected { leaves } => self.check_tree_correction(node, *leaves),
            NodeEvent::CorruptRecord { key } => {
                self.reported_corrupt.insert((node, key.key.clone()));
                false
            }
            NodeEvent::EqualDotsDiffer { key } if self.planted_collisions.contains(key) => false,
            NodeEvent::EqualDotsDiffer { .. } => {
                self.fail_on_event("causality (P2, W1, W4)", event)
            }
            // The simulated network never corrupts messages, so a corrupt message means that its sender
            // passed on bad data.
            NodeEvent::CorruptMessage { .. } => self.fail_on_event("no phantom (P8)", event),
            NodeEvent::UnreadableConfig { .. } | NodeEvent::UnreadableMetadata(_) => {
                self.fail_on_event(super::upgrade_formats::GUARANTEE, event)
            }
            NodeEvent::RingFork { .. } => self.fail_on_event("single ring history (W8)", event),
            NodeEvent::FallbackUsed { .. }
            | NodeEvent::HintDelivered { .. }
            | NodeEvent::HintLost { .. } => {
                self.hint_counts.record(event);
                false
            }
            NodeEvent::GarbageCollected { .. } => {
                self.check_gc(node, event);
                false
            }
            NodeEvent::DirectoryFenced { .. } => self.check_fenced(node),
            NodeEvent::Quarantined { records: 1.., why }
                if *why == QuarantineReason::OutOfRing && !self.may_return_with_records(node) =>
            {
                self.fail_on_event("handover (P1, W7)", event)
            }
            // The restored directory's outdated records are now gone. An empty quarantine does not prove
            // that, because a second quarantine may follow immediately and move them.
            NodeEvent::Quarantined { records: 1.., .. } | NodeEvent::Rebuilt => {
                self.stale_dirs.remove(&node);
                false
            }
            NodeEvent::RingChanged { .. }
            | NodeEvent::Quarantined { .. }
            | NodeEvent::ClocksCorrected { .. }
            | NodeEvent::TimestampAhead { .. }
            | NodeEvent::Paxos { .. }
            | NodeEvent::GcBlocked { .. }
            | NodeEvent::DroppedBucketsPurged { .. }
            | NodeEvent::GapRefillBlocked { .. }
            | NodeEvent::GapRefilled
            | NodeEvent::RingForced { .. }
            | NodeEvent::Scrubbed { .. }
            | NodeEvent::Rebuilding { .. }
            | NodeEvent::ReadRepair { .. }
            | NodeEvent::ManySiblings { .. }
            | NodeEvent::ManyItems { .. }
            | NodeEvent::ReplicasCompared { .. }
            | NodeEvent::Membership(_)
            | NodeEvent::PeerUnreachable { .. }
            | NodeEvent::PeerReachable { .. }
            | NodeEvent::MemberMoved { .. }
            | NodeEvent::MemberForgotten { .. }
            | NodeEvent::BucketDropped { .. }
            | NodeEvent::IndexBuilt { .. }
            | NodeEvent::Queried { .. }
            | NodeEvent::Ready => false,
        }
    }

    /// Records that a node has rejected work because it is at this limit.
    fn record_limit_hit(&mut self, node: usize, limit: Limit) {
        if limit == Limit::HintBytes {
            self.record_hint_rejection(node);
        }
        self.limit_hits += 1;
        self.health.record_overload(node, limit, self.now);
    }

    /// Checks that the persisted Merkle tree that a starting node reads matches its store.
    pub(crate) fn check_stored_tree(&mut self, node: usize) {
        let result = merkle::check_stored_tree(&self.processes[node], self.now);
        if result.is_err() && !self.exempts_tree(node) {
            self.record_check(result);
        }
    }

    /// Checks the chunks on every disk. A record lost to corruption may leave orphaned chunks.
    pub(crate) fn check_chunks(&self) -> CheckResult {
        self.processes.iter().enumerate().try_for_each(|(node, process)| {
            let is_exempt = |chunk: &Bytes| {
                self.exempts_entry(chunk_references::GUARANTEE, node, |key| {
                    chunk.starts_with(&key.store_key())
                })
            };
            chunk_references::match_records(process, is_exempt, self.now)
        })
    }

    /// Handles a node's report that its Merkle tree differed from its stored records. That fails the run,
    /// unless the node's disk was corrupted.
    fn check_tree_correction(&mut self, node: usize, leaves: u64) -> bool {
        if !self.exempts_tree(node) {
            let result = merkle::mismatch(&self.processes[node].name, leaves, self.now);
            self.record_check(result);
        }
        false
    }

    /// Checks that the members fence a node's data directory as outdated only if it may really be outdated.
    fn check_fenced(&mut self, node: usize) -> bool {
        if !self.tampered_dirs.contains(&node) {
            let name = &self.processes[node].name;
            self.record_check(Err(stale_data_dir_fencing::wrongly_fenced(name, self.now)));
        }
        false
    }

    /// Reports an event that must never happen.
    fn fail_on_event(&mut self, guarantee: &'static str, event: &NodeEvent) -> bool {
        self.record_check(Err(Violation::new(guarantee, self.now, format!("{event:?}"))));
        false
    }

    /// Records and checks the dot that a node allocated for an operation.
    fn check_allocated_dot(&mut self, node: usize, key: &Bytes, dot: Dot, op: OpId) {
        let Some(index) = self.history.find_by_id(op.id) else {
            let detail = format!("a dot was allocated for the unknown operation {op:?}");
            self.record_check(Err(Violation::new("no phantom (P8)", self.now, detail)));
            return;
        };
        self.message_oracle.record_applied(node, index);
        self.batch_writers.applied.push(index);
        self.record_expiry_window(index);
        let number = self.history.op(index).key;
        let is_owner = self.layout.owners[index_of(number)].contains(&node);
        self.hint_counts.fallback_writes += u64::from(!is_owner);
        if self.history.op(index).may_vanish() {
            self.deleted_keys.insert(number);
        }
        let at = self.now;
        if *key != self.workload.keys()[index_of(number)] {
            let detail = format!("{index:?} was applied to {key:?}");
            self.record_check(Err(Violation::new("no phantom (P8)", at, detail)));
        }
        let result = failed_writes_not_applied::check_not_rejected(&self.history, index, at);
        self.record_check(result);
        let result = forged_contexts::check_not_forged(&self.history, index, at);
        self.record_check(result);
        let covered_since = self.watermark_covers_writes_since();
        let op = &mut self.history.ops[index.index()];
        op.is_unprotected |= op.started < covered_since;
        if op.reuse == IdReuse::Tried {
            op.reuse = IdReuse::Applied;
        }
        self.history.retries.record_applied(node, dot.actor, index, op);
        let result = causality::check_unique_dot(&mut self.history, number, dot, index, at);
        self.record_check(result);
        if self.history.op(index).dots.len() > 1 {
            self.strand_duplicate(node);
        }
    }

    /// Checks a cluster configuration that a node has adopted.
    pub(crate) fn check_ring(&mut self, config: &Arc<ClusterConfig>) {
        let before = Arc::clone(self.rings.newest());
        match self.rings.record_config(config, self.now) {
            Ok(true) => {
                self.health.ring_changed(self.now);
                self.check_rebuilds(&before, config);
                self.check_transfers(&before, config);
                let result = self.shown_plans.check_commit(&before, config, self.now);
                self.record_check(result);
                self.message_oracle.prune_votes(config.epoch.get());
                self.layout.update_owners(config);
                self.site_oracle.record_config(config);
                self.tokens.oracle.record_config(config);
                let result = self.bulk_loads.oracle.record_config(config, self.now);
                self.record_check(result);
                self.strong.record_config(config, self.now);
                // In multi-site runs without a bucket-change client, only ring changes alter the buckets.
                if !self.options.sites.is_on() || self.options.bucket_interval.is_some() {
                    let result = self.bucket_changes.oracle.record_config(config, self.now);
                    self.record_check(result);
                }
                self.inject_ring_change_faults(config);
            }
            Ok(false) => {}
            Err(violation) => self.record_check(Err(violation)),
        }
    }

    /// Checks a node's response to a request.
    pub(crate) fn check_reply(&mut self, node: usize, attempt: &Attempt, response: Response) {
        if self.trace.prints() {
            let name = &self.processes[node].name;
            let serial = attempt.serial;
            self.trace.log(self.now, format_args!("{name}: {serial} = {response:?}"));
        }
        self.record_revocation(&attempt.request, &response);
        self.record_progress(&attempt.call, &response);
        if let Response::Maintenance(MaintenanceReply::Verify(verified)) = &response {
            self.verify_reply = Some(VerifyPage::clone(verified));
        }
        if let Response::Plan(plan) = &response {
            self.shown_plans.record(plan);
        }
        if let (Call::Admin, Response::Keys(reply)) = (&attempt.call, &response) {
            self.listing_reply = Some(reply.clone());
        }
        if !matches!(attempt.call, Call::Admin) {
            self.record_check(self.check_op_id_date(&attempt.request, &response));
        }
        if let Call::RedisQueue(key, boot) = attempt.call {
            let event = Event::RedisResponse(node, boot, key, Box::new(response));
            return self.queue.push(self.now + 1, event);
        }
        self.read_oracle.current_sites = self.sites_of(node, attempt);
        let checked = self.check_response(node, attempt, &response);
        let seen = checked.unwrap_or_else(|violation| {
            self.record_check(Err(violation));
            None
        });
        self.send_response(attempt.serial, response, seen);
    }

    fn check_response(
        &mut self,
        node: usize,
        attempt: &Attempt,
        response: &Response,
    ) -> Result<Option<ReadContext>, Violation> {
        match (&attempt.call, response) {
            (Call::Write(index), Response::Error(error)) => {
                forged_contexts::check_rejection(&self.history, *index, error.code, self.now)?;
                idempotence::check_rejection(&self.history, *index, error.code, self.now)?;
                let history = &mut self.history;
                let session = &self.read_oracle;
                conditional_writes::check_rejection(
                    history, session, *index, error.code, self.now,
                )?;
                if error.code != ErrorCode::UnknownOutcome {
                    failed_writes_not_applied::check_rejection(
                        &mut self.history,
                        *index,
                        error.code,
                        self.now,
                    )?;
                }
                Ok(None)
            }
            (&Call::Strong(client, op), _) => {
                self.check_strong(attempt, StrongOpId { client, op }, response)?;
                Ok(None)
            }
            (Call::BucketChange(change_id), _) => {
                self.check_bucket_change(*change_id, response)?;
                Ok(None)
            }
            (&Call::BulkLoad(known, newest), _) => self
                .check_bulk_load(known, newest, &attempt.request, response)
                .or_else(|violation| {
                    let is_exempt = self.exempts_bulk_load(node, &attempt.request, newest);
                    is_exempt.then_some(()).ok_or(violation)
                })
                .map(|()| None),
            (Call::FencingToken(number), _) => {
                self.check_token(*number, &attempt.request, response).map(|()| None)
            }
            (Call::List(reads), Response::Keys(page)) => {
                self.check_listing_page(&attempt.request, reads, page).map(|()| None)
            }
            (Call::Query(query), Response::Query(page)) => {
                self.check_query_page(query, page).map(|()| None)
            }
            (Call::Query(query), Response::Unchanged) => self.check_unchanged(query).map(|()| None),
            (Call::Feed(poll), Response::Feed(page)) => {
                self.check_changes(poll, page).map(|()| None)
            }
            (Call::Document(op), _) => {
                self.check_document(*op, self.read_oracle.current_sites, response).map(|()| None)
            }
            (Call::Counter(op), _) => self.check_counter_response(*op, response).map(|()| None),
            (
                Call::Read(_) | Call::List(_) | Call::Query(_) | Call::Feed(_) | Call::ReuseId(_),
                Response::Error(_),
            )
            | (Call::Admin | Call::RedisQueue(..), _) => Ok(None),
            (Call::ReuseId(index), Response::Written(reply)) => {
                idempotence::check_reuse_of_live_id(&self.history, *index, reply, self.now)?;
                let is_disturbed = self.is_disturbed(node, self.history.op(*index));
                idempotence::check_reused_id(&self.history, *index, is_disturbed, self.now)?;
                Ok(None)
            }
            (Call::Write(index), Response::Written(reply)) => {
                let listing = self.sibling_list(self.history.op(*index).key, response)?;
                self.check_ack(node, *index, reply)?;
                super::timestamps::check_beats_context(&self.history, *index, &listing)?;
                self.check_local_quorum(node, attempt, *index, reply)?;
                self.check_assigned_expiry(self.history.op(*index), reply)?;
                conditional_writes::check_ack(&self.history, *index, reply, self.now)?;
                let bytes_max = self.options.limits.siblings_bytes_max;
                record_size_limit::check_ack(self.history.op(*index), reply, bytes_max, self.now)?;
                // Some clients write again without looking at the siblings in the response.
                if let Some(own) = reply.own_context.clone().filter(|_| attempt.client % 3 == 1) {
                    return Ok(Some(ReadContext { context: own, ops: Rc::from([*index]) }));
                }
                Ok(self.read_context(&listing, Some(&reply.context)))
            }
            (Call::Read(read), Response::Got(reply)) => {
                self.check_session_read(attempt, reply)?;
                availability::check_absence(read.key, reply, self.now)?;
                self.check_get_reply(read, reply)
            }
            (
                Call::Read(_)
                | Call::List(_)
                | Call::Query(_)
                | Call::Feed(_)
                | Call::Write(_)
                | Call::ReuseId(_),
                _,
            ) => {
                let detail = format!("{:?} returned {response:?}", attempt.call);
                Err(Violation::new("no phantom (P8)", self.now, detail))
            }
        }
    }

    /// Checks the versions that a get or query returned for one key.
    pub(crate) fn check_get_reply(
        &mut self,
        read: &PendingRead,
        reply: &GetReply,
    ) -> Result<Option<ReadContext>, Violation> {
        let listing = self.sibling_list(read.key, &Response::Got(reply.clone()))?;
        let seen = self.read_context(&listing, reply.context.as_ref());
        let mut primaries = reply.responded - reply.fallbacks;
        if self.options.sites.is_on() {
            // A session's read may also count responses from other sites, which are no part of its quorum.
            primaries = primaries.min(read.r.saturating_sub(reply.fallbacks));
        }
        self.hint_counts.fallback_reads += u64::from(reply.fallbacks > 0);
        self.check_expiry(read.started, &listing, seen.as_ref())?;
        self.check_read(read, primaries, reply.fallbacks, &listing, seen.as_ref())?;
        Ok(seen)
    }

    /// Maps each sibling in a response to the write that created it, and runs the checks that apply to every
    /// list of siblings.
    fn sibling_list(&self, key: u32, response: &Response) -> Result<SiblingList, Violation> {
        let at = self.now;
        let (versions, _) = versions(response).unwrap_or_default();
        let with_value = matches!(response, Response::Got(_));
        let mut ops = Vec::with_capacity(versions.len());
        for version in versions {
            let index =
                phantom_values::identify_write(&self.history, key, version, with_value, at)?;
            phantom_values::check_has_dot(&self.history, index, at)?;
            ops.push(index);
        }
        let listing = SiblingList { key, at, ops };
        causality::check_siblings(&self.history, &listing)?;
        failed_writes_not_applied::check_siblings(&self.history, &listing)?;
        idempotence::check_siblings(&self.history, &listing)?;
        conditional_writes::check_siblings(&self.history, &self.read_oracle, &listing)?;
        if self.options.is_healthy {
            conditional_writes::check_one_winner(&self.history, &listing)?;
        }
        Ok(listing)
    }

    fn check_read(
        &mut self,
        read: &PendingRead,
        primaries: u8,
        fallbacks: u8,
        listing: &SiblingList,
        seen: Option<&ReadContext>,
    ) -> CheckResult {
        let shown = seen.map_or(&listing.ops[..], |seen| &seen.ops);
        // Count only the key's own replicas towards the read quorum: fallback nodes need not hold
        // acknowledged writes.
        let read = &PendingRead {
            r: if self.is_whole_ring(primaries) { read.r } else { read.r.min(primaries) },
            ..read.clone()
        };
        self.read_oracle.check_read(&mut self.history, read, listing, shown)?;
        // Later reads must see this read's result, unless a fallback responded. During a ring change, a
        // sloppy read may also skip the second ring if its owners are unreachable.
        let is_spread = self.rings.is_stable() || !self.options.sloppy;
        let is_durable = is_spread && fallbacks == 0 && !self.read_oracle.raced_with_loss(read);
        if self.options.replicas < read.r + W_BUCKET && is_durable {
            for &index in shown {
                if self.is_lost_to_corruption(read, index) {
                    continue;
                }
                let history = &mut self.history;
                let at = self.now;
                self.read_oracle.record_visible(history, index, W_BUCKET, at);
            }
        }
        Ok(())
    }

    /// Returns whether the ring is stable and has at most `replicas` members. A read of all members counts as
    /// a quorum read, even after the ring has grown.
    fn is_whole_ring(&self, replicas: u8) -> bool {
        self.rings.is_stable() && self.rings.newest().ring.node_count() <= replicas.into()
    }

    /// Returns whether a replica's disk was corrupted, and does not hold this operation again yet. The
    /// replica's cache may still show the operation, so a quorum read that returns it does not prove
    /// that W disks hold it.
    fn is_lost_to_corruption(&self, read: &PendingRead, index: OpIndex) -> bool {
        let owners = &self.layout.owner_names[index_of(read.key)];
        (0..self.processes.len()).any(|node| {
            self.is_corrupt(node, read.key, read.started)
                && owners.contains(&self.layout.names[node])
                && !self.holds_write(node, index)
        })
    }

    /// Returns how many primaries acknowledged a write, scaled to the oracles' assumption of N = 3. If N may
    /// be larger, two primaries are not a majority, so each hint counts as a missing replica.
    pub(crate) fn effective_primaries(&self, reply: &WriteReply) -> u8 {
        if self.options.sites.changes_n {
            reply.primaries.min(2_u8.saturating_sub(reply.hinted).max(1))
        } else {
            reply.primaries
        }
    }

    /// A node has handed all its records off when it left the ring, unless it was restored from a backup, or
    /// removed as dead.
    fn may_return_with_records(&self, node: usize) -> bool {
        self.stale_dirs.contains(&node)
            || self.rings.newest().removed.contains(&self.processes[node].id)
    }

    fn check_ack(&mut self, node: usize, index: OpIndex, reply: &WriteReply) -> CheckResult {
        self.hint_counts.acks_with_hints += u64::from(reply.hinted > 0);
        let op = &mut self.history.ops[index.index()];
        let members = self.rings.min_size_since(op.started);
        let key = op.key;
        let started = op.started;
        let requested = op.w;
        let w = op.w.min(members);
        if !matches!(op.outcome, OpStatus::Acknowledged { .. }) {
            let owner = self.layout.owners[index_of(key)].contains(&node);
            op.acked_first_try = op.attempts == 1 && owner && !op.sloppy;
            op.acked_with_hints = reply.primaries < w;
            op.outcome = OpStatus::Acknowledged { at: self.now };
            self.timestamps.record_ack(&self.history, index);
        }
        let mut missing = Vec::new();
        let mut holders = 0_usize;
        let mut last = None;
        for name in &reply.durable_on {
            let node = self.layout.names.iter().position(|known| known == name);
            self.history.ops[index.index()].acked_sites |=
                node.map_or(0, |node| 1 << self.options.sites.site(node));
            if node.is_some_and(|node| self.is_on_disk(node, index, &mut last)) {
                holders += 1;
            } else if !node.is_some_and(|node| self.is_in_hint(node, index))
                && !node.is_some_and(|node| self.exempts_acked_copy(node, index))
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
                not.into_iter().partition(|node| self.is_in_hint(*node, index));
            let lacking = usize::from(w).saturating_sub(holders + kept.len());
            let exempted = not.iter().filter(|node| self.exempts_acked_copy(**node, index));
            if exempted.take(lacking).count() == lacking {
                missing.clear();
            }
        }
        let holders = u8::try_from(holders).unwrap_or(u8::MAX);
        // A copy may have been corrupted between its sync and this response. Then later reads can rely on
        // one copy fewer.
        let w = w.min(holders).min(self.effective_primaries(reply));
        // If the only primary copy is corrupt, the write may remain only on fallbacks, which reads need not
        // contact. `ReadOracle::record_corruption` accounts for later corruption.
        let alone = reply.primaries == 1 && reply.hinted > 0;
        let may_lose = (0..self.processes.len()).any(|node| {
            self.is_corrupt(node, key, started)
                && reply.durable_on.contains(&self.layout.names[node])
        });
        let reason = "the only replica that holds a write may lose it";
        let is_exempt = exempt_if(alone && may_lose, durability::GUARANTEE, reason);
        let w = if is_exempt { 0 } else { w };
        let w = if self.is_whole_ring(w) { requested } else { w };
        let ack = durability::Ack {
            op: index,
            at: self.now,
            durable_on: &reply.durable_on,
            owners: &self.layout.owner_names[index_of(key)],
            missing,
            hinted: reply.hinted,
            primaries: reply.primaries,
            members,
        };
        durability::check_ack(&self.history, &ack)?;
        self.read_oracle.record_visible(&mut self.history, index, w, self.now);
        self.read_oracle.record_replacement(&mut self.history, index, w, self.now);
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
        let Some(bytes) = self.record_bytes(node, key) else {
            return self.was_purged(index);
        };
        if last.as_ref().is_none_or(|(known, _)| *known != bytes) {
            *last = self.decode(key, &bytes).map(|record| (bytes, record));
        }
        let Some((_, record)) = last else {
            return false;
        };
        let vector = record.version_set.version_vector();
        let covered = self.history.is_covered_by(index, vector) || self.was_purged(index);
        // If a node deleted a key and received it again, the record's version vector may legitimately be
        // smaller than before.
        for deleted in self.processes[node].disk.take_deleted_keys() {
            let number = self.layout.store_keys.iter().position(|key| *key == deleted);
            if let Some(number) = number.and_then(|number| u32::try_from(number).ok()) {
                self.causality.forget(node, number);
            }
        }
        let result = self.causality.check_vector_grows(node, key, vector, self.now);
        self.record_check(result);
        covered
    }

    /// Returns whether an operation was garbage-collected, either itself or together with the write
    /// that replaced it.
    pub(crate) fn was_purged(&self, index: OpIndex) -> bool {
        let op = self.history.op(index);
        let seen = self.gc_vectors.get(&op.key);
        let covered = seen.is_some_and(|seen| op.dots.iter().any(|&dot| seen.covers(dot)));
        covered || self.history.purged_ops.contains(&index)
    }

    /// Returns the record of a key on a node's synced disk, if it exists and is readable.
    #[must_use]
    pub fn record(&self, node: usize, key: u32) -> Option<Record> {
        let bytes = self.record_bytes(node, key)?;
        self.decode(key, &bytes)
    }

    pub(crate) fn record_bytes(&self, node: usize, key: u32) -> Option<Bytes> {
        let stored = &self.layout.store_keys[index_of(key)];
        self.processes[node].disk.synced(Table::Objects, stored)
    }

    pub(crate) fn decode(&self, key: u32, bytes: &Bytes) -> Option<Record> {
        format::decode(&self.layout.record_keys[index_of(key)], bytes).ok()
    }

    /// Returns the writes that a response's causal context covers: the returned siblings, plus deletes and
    /// expired values, which responses never return. The context lists the ids of some of these hidden
    /// writes; the rest are derived from its version vector.
    fn read_context(&self, listing: &SiblingList, context: Option<&Bytes>) -> Option<ReadContext> {
        let context = context?;
        let mut ops = listing.ops.clone();
        if self.deleted_keys.contains(&listing.key) {
            let key = &self.layout.record_keys[index_of(listing.key)];
            let secret = ContextMacKey::new(CONTEXT_SECRET);
            let opened = secret.verify_and_decode(CLUSTER_ID, key, context).ok()?;
            let named = opened.seen_ops.len();
            for op in opened.seen_ops {
                if let Some(index) = self.history.find_by_id(op.id)
                    && self.history.op(index).may_vanish()
                    && !ops.contains(&index)
                {
                    ops.push(index);
                }
            }
            if named >= CONTEXT_OP_IDS_MAX {
                for (&dot, &index) in &self.history.dots[index_of(listing.key)] {
                    if opened.vector.covers(dot)
                        && self.history.op(index).may_vanish()
                        && !ops.contains(&index)
                    {
                        ops.push(index);
                    }
                }
            }
            for index in self.covered_tombstones(listing.key, &opened.vector) {
                if !ops.contains(&index) {
                    ops.push(index);
                }
            }
        }
        Some(ReadContext { context: context.clone(), ops: Rc::from(ops) })
    }

    /// Records that a request certainly did not reach its node.
    pub(crate) fn record_connection_refused(&mut self, attempt: &Attempt) {
        if let Call::Write(index) = attempt.call {
            let code = ErrorCode::Unavailable;
            let result = failed_writes_not_applied::check_rejection(
                &mut self.history,
                index,
                code,
                self.now,
            );
            self.record_check(result);
        }
    }

    /// Reports that a node has responded to a request twice.
    pub(crate) fn fail_on_second_reply(&mut self, node: usize, request: u64) {
        let name = &self.processes[node].name;
        let violation = resource_limits::responded_twice(name, request, self.now);
        self.record_check(Err(violation));
    }

    /// Checks the invariants that hold at any time.
    pub(crate) fn check_invariants(&mut self) {
        self.record_repairs();
        self.record_check(self.check_uncovered_gaps());
        if self.faults_on {
            let node = self.queries.random_node(self.processes.len());
            self.check_index_entries(node);
            self.check_due_rows(node);
        }
        let mut results = Vec::new();
        for process in self.processes.iter().filter(|process| process.is_up()) {
            results.push(resource_limits::check_gauges(&process.name, &process.gauges(), self.now));
            if let Some(node) = &process.machine
                && !node.state_view().hedged_read_stats().is_within_budget()
            {
                let hedging = node.state_view().hedged_read_stats();
                results.push(Err(resource_limits::excess_hedging(
                    &process.name,
                    &hedging,
                    self.now,
                )));
            }
            let overdue = process
                .open_requests
                .iter()
                .find(|(_, waiting)| waiting.deadline + resource_limits::DEADLINE_SLACK < self.now);
            if let Some((request, waiting)) = overdue {
                let name = &process.name;
                let due = waiting.deadline;
                results.push(Err(resource_limits::missed_deadline(name, *request, due, self.now)));
            }
        }
        for result in results {
            self.record_check(result);
        }
    }
}
