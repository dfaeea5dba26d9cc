//! The context that each component of a node receives: cluster state, the local replica, and the outbox.
//!
//! [`SharedState`] owns this state. [`Cx`] borrows it for one call into one component.

mod cluster_clock;

use std::{any::Any, fmt::Debug, sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_gossip::MemberState;
use quorate_model::{
    gc_epoch::GcEpoch,
    limits::Limits,
    quorum::Nodes,
    storage::{RecordKey, gc_epochs::slot_of_token, secondary_index::IndexRules},
    versions::{HlcTimestamp, VersionSet, strong::Round},
};
use quorate_ring::{MemberId, NodeUuid, Token};
use quorate_wire::{ErrorBody, IndexInfo, Limit, Response};
use rand::{RngExt as _, SeedableRng as _};
use rand_pcg::Pcg64Mcg;
use smallvec::SmallVec;

pub(crate) use super::request_origin::OpenRequestCounts;
pub use super::request_origin::{Origin, RequestUrgency};
use crate::{
    background_throttle::{BackgroundThrottle, RequestKind},
    cluster::{
        Cluster, buckets::CatalogueDecodeError, hybrid_clock::HybridClock,
        majority_quorum_cache::MajorityQuorumCache, node_options::Options,
        peer_latency::PeerLatencies,
    },
    effect::{
        internal_message::LocalWorkResult,
        node_io::{ClockReading, NodeOutput},
        observability_event::Event,
        outbox::Outbox,
        request_tracking::timeline::CallKind,
    },
    local_copies::LocalCopies,
    long_poll_permits::LongPollReadPermits,
    message::{Message, RpcId, TrafficClass, gc::GcMessage, ring_change::RingMessage},
    operation_inputs::{Input, OperationFlags, StepOutcome},
    read_repair::ReadRepairs,
    replica::{
        Job, JobRequester, LocalRecord, Location, OpHandle, Rejection, Replica, StoredRecord,
    },
};

/// The state machine of a client request or a background task.
///
/// The trait is declared beside [`Cx`], through which one operation starts another.
pub trait Operation: Any + Debug + Send {
    /// Handles one input.
    fn step(&mut self, cx: &mut Cx<'_>, input: Input) -> StepOutcome;

    /// Returns when the operation's next [`Input::Timeout`] is due.
    fn next_wakeup(&self) -> StepOutcome;

    /// Returns the properties by which the operation is indexed. Called once, when the operation starts.
    fn operation_flags(&self) -> OperationFlags {
        OperationFlags::default()
    }
}

/// The context of a call into a component: everything it may use besides its own state.
#[derive(Debug)]
pub struct Cx<'a> {
    /// The time at which the node received the request, message or timeout that it is handling.
    pub now: ClockReading,
    /// The sizes, counts and timeouts that bound this node's work.
    pub limits: &'a Limits,
    /// This node's view of the ring, the buckets and the members.
    pub cluster: &'a Cluster,
    /// This node's stored records. Submit jobs with [`Cx::submit_replica_job`], which checks each job first.
    pub replica: &'a mut Replica,
    /// The read repairs in progress.
    pub repairs: &'a mut ReadRepairs,
    /// The estimated response times of peers.
    pub latencies: &'a mut PeerLatencies,
    /// Decides which values have expired, and creates last-write-wins timestamps.
    clock: &'a mut HybridClock,
    /// Paces background work.
    pub governor: &'a mut BackgroundThrottle,
    /// Limits how many long polls read at the same time.
    pub wake_permits: &'a mut LongPollReadPermits,
    /// The majority quorums of partition ranges, cached for the current configuration.
    pub majorities: &'a mut MajorityQuorumCache,
    /// The client requests in progress.
    load: &'a mut OpenRequestCounts,
    /// The node's seeded source of randomness. It is not suitable for secrets.
    pub rng: &'a mut Pcg64Mcg,
    /// Queues the effects of the call: messages, replies, store commands and events.
    pub out: &'a mut Outbox,
    /// Newly spawned operations that are not yet registered in the node's operation table.
    pub(super) spawned: &'a mut Vec<(OpHandle, Box<dyn Operation>)>,
}

/// The state that all components of a node share. [`cx`](Self::cx) lends it to one component at a time.
#[derive(Debug)]
pub struct SharedState {
    /// This node's view of the time, the ring, the buckets and the members.
    pub cluster: Cluster,
    /// This node's stored records.
    pub replica: Replica,
    /// The read repairs in progress.
    pub repairs: ReadRepairs,
    /// The estimated response times of peers.
    pub latencies: PeerLatencies,
    /// Decides which values have expired, and creates last-write-wins timestamps.
    pub clock: HybridClock,
    /// Paces background work.
    pub governor: BackgroundThrottle,
    /// Limits how many long polls read at the same time.
    pub wake_permits: LongPollReadPermits,
    majorities: MajorityQuorumCache,
    /// The client requests in progress.
    pub load: OpenRequestCounts,
    pub(crate) rng: Pcg64Mcg,
    /// The queued effects: messages, replies, store commands and events.
    pub out: Outbox,
    spawned: Vec<(OpHandle, Box<dyn Operation>)>,
}

impl SharedState {
    /// # Errors
    ///
    /// If the stored catalogue cannot be read.
    pub fn new(options: &Options, now: ClockReading) -> Result<Self, CatalogueDecodeError> {
        let mut rng = Pcg64Mcg::seed_from_u64(options.seed);
        let cluster = Cluster::new(options, rng.random(), now)?;
        let gc_epochs = options.stored_ring.gc_epochs();
        let identity = options.identity;
        let durable = options.durable_writes;
        let mut replica =
            Replica::new(identity, durable, &options.limits, gc_epochs, &options.context_key);
        replica.use_temporary_uuid(NodeUuid::new(rng.random()));
        let mut shared = Self {
            cluster,
            replica,
            repairs: ReadRepairs::default(),
            latencies: PeerLatencies::default(),
            clock: HybridClock::new(),
            governor: BackgroundThrottle::new(options.stored_ring.transfer_share),
            wake_permits: LongPollReadPermits::default(),
            majorities: MajorityQuorumCache::default(),
            load: OpenRequestCounts::default(),
            // Start operation handles in the lower half of their range, so that they never overflow.
            out: Outbox::new(
                options.me,
                rng.random::<u64>() >> (u64::BITS - RpcId::OPERATION_ID_BITS + 1),
            ),
            spawned: Vec::new(),
            rng,
        };
        shared.cx().update_clock_members();
        Ok(shared)
    }

    /// Lends the state for one call into a component.
    pub fn cx(&mut self) -> Cx<'_> {
        Cx {
            now: self.cluster.now,
            limits: &self.cluster.limits,
            cluster: &self.cluster,
            replica: &mut self.replica,
            repairs: &mut self.repairs,
            latencies: &mut self.latencies,
            clock: &mut self.clock,
            governor: &mut self.governor,
            wake_permits: &mut self.wake_permits,
            majorities: &mut self.majorities,
            load: &mut self.load,
            rng: &mut self.rng,
            out: &mut self.out,
            spawned: &mut self.spawned,
        }
    }
}

impl Cx<'_> {
    /// The client requests in progress.
    pub const fn open_requests(&self) -> OpenRequestCounts {
        *self.load
    }

    /// Like [`reserve_read_result_memory`](Self::reserve_read_result_memory), for a record that a get has
    /// read. One input can complete thousands of gets, so the replies that are still in the node count too.
    pub fn reserve_record_memory(
        &mut self,
        origin: &mut Origin,
        record: &StoredRecord,
    ) -> Result<(), ErrorBody> {
        self.reserve_read_memory_beside(self.load.replied_bytes, origin, record.bytes.len())
    }

    /// Charges a large result of a get or query to the request memory limit, until the reply is sent.
    ///
    /// # Errors
    ///
    /// `overloaded` if the requests in progress already use too much memory. The read must then fail.
    pub fn reserve_read_result_memory(
        &mut self,
        origin: &mut Origin,
        size: usize,
    ) -> Result<(), ErrorBody> {
        self.reserve_read_memory_beside(0, origin, size)
    }

    /// Releases all but `kept` bytes of a read's reservation, when it discards intermediate results.
    pub fn shrink_read_result_memory(&mut self, origin: &mut Origin, kept: usize) {
        if let Origin::Client { bytes, .. } | Origin::Query { bytes, .. } = origin {
            self.release_memory(bytes.saturating_sub(kept));
            *bytes = kept.min(*bytes);
        }
    }

    fn reserve_read_memory_beside(
        &mut self,
        other_bytes: usize,
        origin: &mut Origin,
        size: usize,
    ) -> Result<(), ErrorBody> {
        if let Origin::Client { bytes, .. } | Origin::Query { bytes, .. } = origin
            && size > self.limits.digest_threshold as usize
        {
            // Leave a quarter free, so that a flood of large reads cannot block writes or small reads.
            let reads_max = self.limits.request_bytes_max - self.limits.request_bytes_max / 4;
            return self.reserve_memory_within_limit(
                reads_max.saturating_sub(other_bytes),
                bytes,
                size,
            );
        }
        Ok(())
    }

    /// Reserves memory for a large record read before a write, and adds its size to `reserved`, which the
    /// caller must [release](Self::release_memory). Fails like
    /// [`reserve_read_result_memory`](Self::reserve_read_result_memory).
    pub fn reserve_pre_read_memory(
        &mut self,
        reserved: &mut usize,
        record: &StoredRecord,
    ) -> Result<(), ErrorBody> {
        const UNRESERVED_RECORD_BYTES_MAX: usize = 64 << 10;
        if record.bytes.len() <= UNRESERVED_RECORD_BYTES_MAX {
            return Ok(());
        }
        // The limit is higher than for gets, so they cannot starve writes, but leaves room for small
        // requests.
        let bytes_max = self.limits.request_bytes_max / 8 * 7;
        self.reserve_memory_within_limit(bytes_max, reserved, record.bytes.len())
    }

    /// Returns `reserved` bytes, which the caller reserved earlier, to the memory budget for requests.
    pub const fn release_memory(&mut self, reserved: usize) {
        self.load.bytes -= reserved;
    }

    fn reserve_memory_within_limit(
        &mut self,
        bytes_max: usize,
        reserved: &mut usize,
        size: usize,
    ) -> Result<(), ErrorBody> {
        // Exclude this read's own reservations, so that a record of any size can be read.
        if self.load.bytes - *reserved >= bytes_max {
            let limit = Limit::RequestBytesInFlight;
            self.out.emit_event(Event::Rejected { limit });
            let message = format!("limit {limit} is reached on this node");
            return Err(ErrorBody::overloaded(limit, message).not_applied());
        }
        *reserved += size;
        self.load.bytes += size;
        Ok(())
    }

    /// Replies to a client or a peer, and releases a client request's share of the admission limits.
    pub fn reply(&mut self, origin: Origin, mut response: Response) {
        match origin {
            Origin::Client { id, bytes, urgency } => {
                // Report only the latency of gets and writes to the governor, which paces background work.
                // Other requests wait for many nodes, so their latency does not show this node's load.
                if let (RequestUrgency::Urgent(since), Some(kind)) =
                    (urgency, RequestKind::from_response(&response))
                {
                    self.governor.record_client_latency(kind, self.now.mono.since(since));
                } else if let (RequestUrgency::Background, Response::Got(got)) =
                    (urgency, &mut response)
                {
                    got.background_share = Some(self.governor.grant_time_share_to_peer_job());
                }
                *self.load.count_for_urgency_mut(urgency) -= 1;
                self.load.release_replied_bytes(bytes);
                self.out.push(NodeOutput::Reply { id, response });
            }
            Origin::Peer { node, rpc } => {
                let message = Message::Forwarded { id: rpc, response: Box::new(response) };
                self.out.send(node, TrafficClass::Data, message);
            }
            Origin::Query { query, number, bytes } => {
                self.load.release_replied_bytes(bytes);
                self.out.notify_operation(
                    query,
                    LocalWorkResult::ReadResponse(number, Box::new(response)),
                );
            }
        }
    }

    /// Ends an operation with this response.
    pub fn finish_with_response(&mut self, origin: Origin, response: Response) -> StepOutcome {
        self.reply(origin, response);
        StepOutcome::Finished
    }

    /// Ends an operation with this error.
    pub fn finish_with_error(&mut self, origin: Origin, error: ErrorBody) -> StepOutcome {
        self.finish_with_response(origin, Response::Error(error))
    }

    /// Starts an operation. It enters the node's table before any operation gets another input.
    pub fn spawn(&mut self, handle: OpHandle, operation: impl Operation) {
        self.spawned.push((handle, Box::new(operation)));
    }

    /// Runs `submit`, batching the jobs it submits into one store read and one write. Each job is still
    /// checked and completed individually. Submit at most [`Limits::keys_per_replica_job_group`] jobs.
    pub fn batch_replica_jobs<T>(&mut self, submit: impl FnOnce(&mut Self) -> T) -> T {
        self.replica.begin_job_group();
        let result = submit(self);
        self.replica.end_job_group(self.out.io_id_counter());
        result
    }

    /// Submits a job on a record, like `submit_job_for_requester`. The operation `op` gets the result.
    pub fn submit_replica_job(&mut self, op: OpHandle, location: impl Into<Location>, job: Job) {
        self.submit_job_for_requester(JobRequester::Op(op), location, job);
    }

    /// Submits a job on a record. `caller` gets the result, which is a rejection if the node is quarantining
    /// its records, if the job would store data in a dropped bucket, or if its GC epoch is stale.
    pub fn submit_job_for_requester(
        &mut self,
        caller: JobRequester,
        location: impl Into<Location>,
        mut job: Job,
    ) {
        if let JobRequester::Op(op) = caller {
            let me = self.cluster.me;
            self.out.activity.on_call_started(op, me, CallKind::Disk);
        }
        let location = location.into();
        let record_key = &location.key;
        if !self.copies().may_store() {
            return self.replica.reject_job_over_limit(caller, location, Limit::Quarantining);
        }
        // Bucket ids are never reused. A late write must not bring a dropped bucket back.
        let stores_data = matches!(
            job,
            Job::Merge(_)
                | Job::MergeSynced(_)
                | Job::Coordinate(_)
                | Job::Promise(_)
                | Job::Accept(..)
                | Job::Propose(_)
        );
        if stores_data && self.cluster.catalogue.is_dropped(record_key.bucket) {
            return self.replica.reject_job_over_limit(caller, location, Limit::BucketDropped);
        }
        let current = self.replica.gc_epoch(record_key.token);
        if job.gc_epoch().is_some_and(|read| read < current) {
            let why = Rejection::StaleGcEpoch;
            return self.replica.reject_job(caller, location, why);
        }
        if let Job::Merge(merge) | Job::MergeSynced(merge) = &mut job
            && let Some(ballot) = merge.incoming.ballot()
        {
            merge.may_vote = self.may_vote_in_paxos(record_key)
                && self.is_paxos_round_valid(record_key, ballot.round);
        } else if let Job::Merge(merge) | Job::MergeSynced(merge) = &job
            && let Some(timestamp) = merge.incoming.ordering_timestamp()
            && !self.clock.advance_past_timestamp(timestamp, self.now)
        {
            // The record's timestamp is in the future. Report that, but merge the record: otherwise
            // the replicas would differ until that time.
            self.out.emit_event(Event::TimestampAhead { key: record_key.clone(), timestamp });
        }
        if let Job::Merge(merge) = &mut job {
            merge.overwrite.take_if(|_| !self.allows_overwrite_without_read(record_key));
        }
        let io_ids = self.out.io_id_counter();
        self.replica.submit_job(self.limits, io_ids, location, caller, job);
    }

    /// True if replicas may overwrite this key's record without reading it. In a bucket with indexes, they
    /// need the old values to delete their entries.
    pub fn allows_overwrite_without_read(&self, key: &RecordKey) -> bool {
        self.cluster.catalogue.info(key.bucket).is_some_and(|info| info.indexes.is_empty())
    }

    /// Returns the rules by which this node computes the entries of these indexes.
    pub fn index_rules(&self, indexes: Arc<[IndexInfo]>) -> IndexRules {
        IndexRules::new(indexes, self.limits, self.cluster.cluster_format_version())
    }

    /// Deletes an index entry of a record, unless this node's copy of the record has the entry's term.
    pub fn delete_stale_index_entry(&mut self, key: &RecordKey, entry: Bytes) {
        let bucket = self.cluster.catalogue.info(key.bucket);
        let indexes = bucket.map_or(&[][..], |bucket| &bucket.indexes);
        self.submit_job_for_requester(
            JobRequester::Nobody,
            key,
            Job::DeleteIndexEntry(entry, self.index_rules(indexes.into()).into()),
        );
    }

    /// Returns the state of this node's copies, which decides whether they may count.
    pub const fn copies(&self) -> &LocalCopies {
        self.replica.copies()
    }

    /// Whether this node owns a strongly consistent key, and may act as a Paxos acceptor for it.
    pub fn may_vote_in_paxos(&self, record_key: &RecordKey) -> bool {
        let is_in_one_site = || {
            let mut owners = self.cluster.owners_in_both_rings(record_key).into_iter();
            !owners.any(|node| self.cluster.is_in_remote_site(node))
        };
        self.copies().may_vote(record_key, is_in_one_site) && self.cluster.is_owned_here(record_key)
    }

    /// True if this Paxos round is still valid for the key: no ring change has ended it.
    pub fn is_paxos_round_valid(&self, record_key: &RecordKey, round: Round) -> bool {
        let token = Token::new(record_key.token);
        self.cluster.config.accepts_request_epoch(round.epoch(), token)
    }

    /// True if this node's copy of a strongly consistent key may count in a read quorum as Paxos-accepted.
    pub fn is_local_copy_paxos_accepted(
        &self,
        record_key: &RecordKey,
        state: &LocalRecord,
    ) -> bool {
        let accepted = match state {
            LocalRecord::Unreadable => false,
            LocalRecord::Absent => true,
            LocalRecord::Present(stored) => {
                let record = &stored.record;
                let accepted = record.vote.is_some_and(|vote| vote.accepted);
                let ballot = record.version_set.ballot();
                !record.suspect
                    && ballot.is_none_or(|ballot| {
                        accepted && self.is_paxos_round_valid(record_key, ballot.round)
                    })
            }
        };
        accepted && self.may_vote_in_paxos(record_key)
    }

    /// The job that moves a record into the quarantine, where only operators see it.
    pub const fn build_quarantine_job(&self, record: Bytes) -> Job {
        Job::Quarantine(record, self.now.wall_ms)
    }

    /// Tells a peer that its record was read under an outdated GC epoch, and sends it the current one.
    pub fn reject_stale_gc_epoch(&mut self, to: MemberId, token: u64) {
        let slot = slot_of_token(token);
        let gc_epoch = self.replica.gc_epochs.epoch_of_slot(slot);
        if to != self.cluster.me {
            let body = GcMessage::StaleGcEpoch { slot, gc_epoch };
            self.out.send(to, TrafficClass::Bulk, Message::Gc { id: RpcId(0), body });
        }
    }

    /// Returns true if a record that a peer read under `gc_epoch` may be used. Otherwise sends the peer the
    /// current GC epoch: its record may hold a value whose tombstone has been purged.
    pub fn check_gc_epoch(&mut self, from: MemberId, token: u64, gc_epoch: GcEpoch) -> bool {
        let is_current = self.replica.gc_epoch(token) <= gc_epoch;
        if !is_current {
            self.reject_stale_gc_epoch(from, token);
        }
        is_current
    }

    /// True if new requests should prefer other nodes, because this one is draining, unresponsive or slow.
    pub fn should_avoid_node(&self, node: MemberId) -> bool {
        self.is_draining_or_suspect(node) || self.latencies.health.is_lagging(node, self.now.mono)
    }

    /// True if even a node in another site is preferable.
    fn is_draining_or_suspect(&self, node: MemberId) -> bool {
        self.is_node_draining(node)
            || self.cluster.gossip.member_state(node) == Some(MemberState::Suspect)
    }

    fn is_node_draining(&self, node: MemberId) -> bool {
        self.cluster.draining.contains(&node)
            || (node == self.cluster.me && self.cluster.is_draining())
    }

    /// Returns the node that is proposing writes to a hot strong key right now, unless it is draining.
    pub fn active_proposer(&self, key: &RecordKey) -> Option<MemberId> {
        let proposer = self.latencies.health.recent_paxos_proposer(key.token, self.now.mono);
        proposer.filter(|node| !self.is_node_draining(*node))
    }

    /// Returns the reachable replicas in order of preference: this node first, slow nodes last.
    pub fn reachable_by_latency(&self, replicas: &[MemberId]) -> Nodes {
        let me = self.cluster.me;
        let mut order = Nodes::new();
        let mut peers = SmallVec::<_, 4>::new();
        for &node in replicas.iter().filter(|node| self.cluster.can_reach(**node)) {
            if node == me {
                order.push(me);
            } else {
                let is_suspect = self.is_draining_or_suspect(node);
                let is_remote = self.cluster.is_in_remote_site(node);
                let is_slow = is_suspect || self.latencies.health.is_lagging(node, self.now.mono);
                peers.push((
                    (is_suspect, is_remote, is_slow, self.latencies.expected_latency(node)),
                    node,
                ));
            }
        }
        peers.sort_by_key(|(rank, _)| *rank);
        peers.iter().for_each(|(_, node)| order.push(*node));
        order
    }

    /// Returns how long to wait for a node before another one is tried.
    pub fn rpc_timeout(&self, node: MemberId) -> Duration {
        let limit = self.latencies.replica_timeout(node, self.limits);
        if !self.cluster.is_in_remote_site(node) {
            // Timeouts have no budget, so they must stay rare when a peer is slow but steady.
            let steady = self.latencies.expected_latency(node) * 3 / 2;
            return limit.max(steady.min(self.limits.replica_timeout_max));
        }
        // Remote sites have few latency samples, so also use gossip's round-trip time. Cap it, because a past
        // stall can inflate it to seconds.
        let round_trip = self.cluster.gossip.round_trip_time(node);
        let round_trip = round_trip.min(self.limits.replica_timeout_max);
        limit.max(round_trip + round_trip / 4 + self.limits.replica_timeout_min)
    }

    /// Returns a random duration below `bound`, to desynchronize retries.
    pub fn jitter(&mut self, bound: Duration) -> Duration {
        let nanos = u64::try_from(bound.as_nanos()).unwrap_or(u64::MAX).max(1);
        Duration::from_nanos(self.rng.random_range(0..nanos))
    }

    /// The cluster's time in unix milliseconds. None until a majority of the clocks has confirmed
    /// it. Only this time may be used to set a value's expiry time, or to expire a value.
    pub fn cluster_time_ms(&self) -> Option<u64> {
        self.clock.majority_confirmed_time_ms(self.now)
    }

    /// Returns the time against which a record's values are checked for expiry. `None` if a value
    /// can expire and the cluster's time is unknown.
    pub fn now_for_expiry_check(&self, record: &VersionSet) -> Option<u64> {
        let is_timeless = || (!record.can_expire()).then_some(0);
        self.cluster_time_ms().or_else(is_timeless)
    }

    /// The cluster's time, or else a guess that may be hours off. For labels and pacing only.
    pub fn estimated_time_ms(&self) -> u64 {
        self.clock.estimated_time_ms(self.now)
    }

    /// A unix time in milliseconds that every correct clock in the cluster has passed. None if the
    /// cluster's time is unknown.
    pub fn time_lower_bound_ms(&self) -> Option<u64> {
        self.clock.cluster_time_lower_bound_ms(self.now)
    }

    /// Returns the next timestamp for a last-write-wins write. `Err` says why none can be issued now.
    pub fn next_timestamp(&mut self) -> Result<HlcTimestamp, Limit> {
        self.clock.next_timestamp(self.now)
    }

    /// Sends a message about the ring or the configuration to a peer, as control traffic.
    pub fn send_ring_message(&mut self, to: MemberId, id: RpcId, message: RingMessage) {
        self.out.send(to, TrafficClass::Control, Message::Ring { id, message });
    }

    /// Sends the current cluster configuration to a peer.
    pub fn send_config(&mut self, to: MemberId) {
        let bytes = self.cluster.config.to_bytes().into();
        self.send_ring_message(to, RpcId(0), RingMessage::ClusterConfig(bytes));
    }

    /// Rejects a request that was sent under another configuration epoch, and returns ours to the sender.
    pub fn reject_stale_config_epoch(&mut self, to: MemberId, id: RpcId) {
        let message = RingMessage::StaleEpoch(self.cluster.config.to_bytes().into());
        self.out.send(to, TrafficClass::Data, Message::Ring { id, message });
    }
}
