//! Read-only access to a node's state, for the server and the simulator's oracles. The server uses it, for
//! example, to determine when it may serve requests and when it may stop.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_dynamo::retry_watermark::WatermarkStatus;
use quorate_gossip::MemberState;
use quorate_model::storage::lost_range::LostTokenRange;
use quorate_ring::{
    ClusterConfig, ClusterVersion, ConfigVoter, Member, MemberId, NodeUuid, Partition, Phase,
    Placement, Ring,
};
use quorate_runtime::{
    cluster::{
        authorization::AccessTable, hedged_read_budget::HedgeBudget,
        pending_members::PeerDataHealthReport,
    },
    context::SharedState,
    effect::node_io::{ClockReading, Gauges},
    local_copies::LocalCopies,
    message::{
        BucketId, Message, anti_entropy::PeerSyncReport, hint::HintTotals,
        ring_change::RingChangeProgress,
    },
};
use quorate_wire::{
    BucketInfo, ClusterStatus, ConditionKind, GcBlocker, JobKind, NodeCondition, NodeJob,
    NodeStatus, RingReply, RingStatus, UnderReplicated,
};

use crate::{
    admin::status,
    node::components::Components,
    page_server::scan_rules::RangeReadConcurrencyPool,
    recovery::lost_range_refill::loss_condition,
    ring_changes::{
        status::ring_status,
        transfer::{plan::TransferReason, stall_reports},
    },
};

/// A read-only view of a node's state.
#[derive(Clone, Copy, Debug)]
pub struct StateView<'a> {
    pub(super) shared: &'a SharedState,
    pub(super) components: &'a Components,
}

impl<'a> StateView<'a> {
    /// This node's current cluster configuration.
    #[must_use]
    pub const fn config(self) -> &'a Arc<ClusterConfig> {
        &self.shared.cluster.config
    }

    /// The ring that serves reads. During a ring change, it may be older than that of the configuration.
    #[must_use]
    pub const fn ring_for_reads(self) -> &'a Arc<Ring> {
        &self.shared.cluster.ring
    }

    /// The current grants and revocations.
    #[must_use]
    pub const fn access_rules(self) -> &'a Arc<AccessTable> {
        &self.shared.cluster.access
    }

    /// True once this node knows the buckets, and either quorum reads can succeed or it has stopped
    /// waiting for members that are down. False while it is draining.
    #[must_use]
    pub fn is_ready(self) -> bool {
        self.shared.cluster.ready && !self.is_draining() && !self.components.store_failed
    }

    /// This node's health conditions, starting with those that the server has observed.
    #[must_use]
    pub fn health_conditions(self) -> Vec<NodeCondition> {
        let mut all = self.conditions_for_status();
        all.extend(self.retirement());
        all
    }

    /// The status omits a node's retirement, because it reports already that the node has left the ring.
    fn conditions_for_status(self) -> Vec<NodeCondition> {
        let cluster = &self.shared.cluster;
        let mut all = cluster.own_health_conditions();
        all.extend(loss_condition(cluster, self.copies()));
        all.extend(self.components.recovery.health_condition(cluster));
        all.extend(self.components.agreement.health_condition(cluster));
        all
    }

    /// The free disk space in bytes, if it is too low to accept new values.
    #[must_use]
    pub fn free_bytes_if_low(self) -> Option<u64> {
        self.shared.cluster.host_status.free_bytes_if_low()
    }

    /// True while the process shuts down, or an operator drains the node.
    #[must_use]
    pub fn is_draining(self) -> bool {
        self.shared.cluster.is_draining()
    }

    /// True once the grace period of a drain or a shutdown is over, so that data requests are rejected.
    #[must_use]
    pub fn is_drain_grace_period_over(self, now: ClockReading) -> bool {
        let cluster = &self.shared.cluster;
        let since = cluster.stopping_since.or(cluster.drained_since);
        since.is_some_and(|since| since + cluster.limits.drain_grace <= now.mono)
    }

    /// The name and Redis address of each other reachable member of this site that serves Redis clients.
    #[must_use]
    pub fn redis_peers(self) -> Vec<(String, String)> {
        let cluster = &self.shared.cluster;
        let with_address = |member: &Member| {
            let address = cluster.heartbeats.redis_address_of(member.id)?;
            Some((member.name.clone(), address.to_owned()))
        };
        cluster.ring.members_in_site(cluster.own_site()).filter_map(with_address).collect()
    }

    /// The members of the ring, each with the HTTP address that it has last sent to this node.
    #[must_use]
    pub fn http_addresses(self) -> Vec<(Member, Option<String>)> {
        let cluster = &self.shared.cluster;
        let with_address = |member: &Member| {
            let address = cluster.heartbeats.http_address_of(member.id);
            (member.clone(), address.map(str::to_owned))
        };
        cluster.ring.members().iter().map(with_address).collect()
    }

    const fn copies(self) -> &'a LocalCopies {
        self.shared.replica.copies()
    }

    /// True while the copies of this node may lack writes that it has acknowledged.
    #[must_use]
    pub fn is_rebuilding(self) -> bool {
        self.copies().is_rebuilding()
    }

    /// Returns the number of transfers that remain until this node is rebuilt.
    #[must_use]
    pub fn rebuild_transfers_left(self) -> usize {
        let progress = self.components.rebalance.transfers.progress(TransferReason::Rebuild);
        progress.total - progress.done
    }

    /// This node, with the id of its data directory.
    #[must_use]
    pub const fn own_data_directory_id(self) -> ConfigVoter {
        ConfigVoter { node: self.shared.cluster.me, uuid: self.components.recovery.uuid() }
    }

    /// True if the members have accepted this node's data directory as up to date, and the cluster
    /// configuration lists no other directory for the node.
    #[must_use]
    pub fn is_data_directory_trusted(self) -> bool {
        self.copies().is_trusted()
    }

    /// The token ranges in which the node knows that its store has lost records.
    #[must_use]
    pub fn gaps(self) -> &'a [LostTokenRange] {
        self.copies().gaps()
    }

    /// The UUID under which the node allocates dots now.
    #[must_use]
    pub const fn dot_uuid(self) -> NodeUuid {
        self.shared.replica.dot_uuid()
    }

    /// True if the bucket has a secondary index in the node's configuration.
    #[must_use]
    pub fn has_indexes(self, bucket: BucketId) -> bool {
        self.shared.cluster.catalogue.info(bucket).is_some_and(|info| !info.indexes.is_empty())
    }

    pub(super) fn fitness_as_rebuild_source(self) -> PeerDataHealthReport {
        PeerDataHealthReport {
            is_serving: self.copies().is_directory_current() && self.copies().is_trusted(),
            gaps: self.gaps().to_vec(),
        }
    }

    /// True while only a site-local majority has accepted this node's registration. Its responses do count.
    #[must_use]
    pub fn is_registered_in_site_only(self) -> bool {
        self.copies().serves_only_its_site()
    }

    /// The number of outstanding client requests, including those that other nodes forwarded.
    #[must_use]
    pub fn requests_in_flight(self) -> usize {
        self.shared.load.requests + self.components.operations.forwarded_request_count()
    }

    /// True if no ring change, cleanup or quarantine is in progress on this node.
    #[must_use]
    pub fn is_data_movement_done(self) -> bool {
        let moving = self.shared.cluster.config.phase != Phase::Stable
            || !self.components.rebalance.holds_only_owned_records();
        !moving && self.shared.replica.copies().may_store()
    }

    /// The state of a member according to gossip.
    #[must_use]
    pub fn member_state(self, node: MemberId) -> Option<MemberState> {
        self.shared.cluster.gossip.member_state(node)
    }

    /// All nodes that are in the ring, join or leave it, or wait to enter it.
    #[must_use]
    pub fn members(self) -> Vec<Member> {
        let mut members = status::members(&self.shared.cluster);
        members.retain(|member| !status::has_left_ring(&self.shared.cluster, member.id));
        members
    }

    /// True if `node` has left the ring, and does not ask to return.
    #[must_use]
    pub fn is_former_member(self, node: MemberId) -> bool {
        self.shared.cluster.is_former_member(node)
    }

    /// True if `node` may only ask to join: it is new or was removed, and no admin has staged its join.
    #[must_use]
    pub fn awaits_join_approval(self, node: MemberId) -> bool {
        self.shared.cluster.is_unadmitted(node)
    }

    /// True if `node`, which may be this one, has left the ring and handed off all its data.
    #[must_use]
    pub fn is_retired(self, node: MemberId) -> bool {
        let cluster = &self.shared.cluster;
        if node == cluster.me {
            return cluster.retires_once_empty(node) && self.ring_change_progress().is_cleaned_up;
        }
        cluster.is_retired(node)
    }

    /// Returns the reason why this node serves no clients, if it is retired.
    #[must_use]
    pub fn retirement(self) -> Option<NodeCondition> {
        let cluster = &self.shared.cluster;
        self.is_retired(cluster.me).then(|| {
            let name = cluster.node_name(cluster.me);
            let message = format!(
                "{name} has left the ring, and serves no clients: stop it, or readmit it with quorate ring \
                 stage join {name}"
            );
            NodeCondition::critical(ConditionKind::NotAdmitted, message)
        })
    }

    /// Returns as much of a peer's message as its sender is trusted with.
    #[must_use]
    pub fn trusted_part(self, from: MemberId, message: Message) -> Option<Message> {
        self.shared.cluster.trusted_part(from, message)
    }

    /// True if this node has left the ring and has not requested to rejoin.
    #[must_use]
    pub fn has_left_ring(self) -> bool {
        status::has_left_ring(&self.shared.cluster, self.shared.cluster.me)
    }

    /// The progress of this node in a ring change.
    #[must_use]
    pub fn ring_change_progress(self) -> RingChangeProgress {
        self.components.rebalance.own_progress(
            &self.shared.cluster,
            &self.shared.replica,
            &self.shared.out,
            &self.shared.governor,
            self.components.staging.staged_changes_hash(),
            self.components.pulled_for_ring_change(&self.shared.cluster, &self.shared.replica),
        )
    }

    /// The bytes that transfers have received since this node started.
    #[must_use]
    pub const fn transfer_bytes_received(self) -> u64 {
        self.components.rebalance.transfers.total_bytes
    }

    /// Returns the placements that buckets use.
    #[must_use]
    pub fn bucket_placements(self) -> Vec<Placement> {
        self.shared.cluster.catalogue.distinct_placements()
    }

    /// The buckets that have more replicas than the ring has nodes, if any.
    #[must_use]
    pub fn under_replicated_buckets(self) -> Option<UnderReplicated> {
        let cluster = &self.shared.cluster;
        cluster.catalogue.under_replicated_buckets(&cluster.ring)
    }

    /// A node's name, or its id in hex if the node is unknown.
    #[must_use]
    pub fn member_name(self, node: MemberId) -> String {
        self.shared.cluster.member_name(node)
    }

    /// A bucket's name. `None` if the bucket is unknown or dropped.
    #[must_use]
    pub fn bucket_name(self, bucket: BucketId) -> Option<String> {
        self.shared.cluster.catalogue.name(bucket).map(ToOwned::to_owned)
    }

    /// The settings of a bucket, if this node knows it.
    #[must_use]
    pub fn bucket(self, name: &str) -> Option<Arc<BucketInfo>> {
        Some(self.find_bucket(name)?.info)
    }

    /// The id and the settings of a bucket, if this node knows it.
    #[must_use]
    pub fn find_bucket(self, name: &str) -> Option<quorate_runtime::cluster::buckets::Bucket> {
        self.shared.cluster.catalogue.find(name).ok()
    }

    /// The buckets that this node knows.
    #[must_use]
    pub fn buckets(self) -> Vec<BucketInfo> {
        self.shared.cluster.catalogue.list()
    }

    /// The members of the ring that have stopped responding to this node.
    #[must_use]
    pub fn unreachable_members(self) -> Vec<MemberId> {
        self.shared.cluster.unreachable_members().collect()
    }

    /// True unless a peer has stopped responding to this node.
    #[must_use]
    pub fn can_reach(self, node: MemberId) -> bool {
        self.shared.cluster.can_reach(node)
    }

    /// Returns the data directory and boot counter by which gossip identifies this process.
    #[must_use]
    pub const fn gossip_process_id(self) -> (NodeUuid, u64) {
        self.shared.cluster.gossip.own_process_identity()
    }

    /// Returns the [`gossip_process_id`](Self::gossip_process_id) of the process that gossip sees running as
    /// `node`, directly or through other members.
    #[must_use]
    pub fn peer_gossip_process_id(self, node: MemberId) -> Option<(NodeUuid, u64)> {
        let cluster = &self.shared.cluster;
        let (row, _) = cluster.gossip.latest_member_update(node)?;
        cluster.is_confirmed_alive_by_gossip(node).then_some((row.uuid, row.boot))
    }

    /// True if `node` is a gossip neighbour: a peer that this node stays in contact with even when idle.
    #[must_use]
    pub fn is_gossip_neighbour(self, node: MemberId) -> bool {
        self.shared.cluster.gossip.is_neighbour(node)
    }

    /// Returns the members of which this node must reach a majority to serve clients: its site's members if
    /// the site can operate alone, and otherwise all members.
    #[must_use]
    pub fn members_for_serving_majority(self) -> Vec<MemberId> {
        let cluster = &self.shared.cluster;
        let works_alone = cluster.has_local_site_majority(|_| true);
        let members = cluster.ring.members().iter();
        let needed = members.filter(|member| !works_alone || member.site == cluster.own_site());
        needed.map(|member| member.id).collect()
    }

    /// Returns whether this node reaches enough replicas to read or to write most keys of a bucket. `None` if
    /// there is no such bucket.
    ///
    /// Requiring all keys would be too strict: with two of five nodes down, some keys always lack a quorum.
    #[must_use]
    pub fn can_reach_bucket_quorum(self, bucket: &str) -> Option<bool> {
        let cluster = &self.shared.cluster;
        let bucket = cluster.catalogue.find(bucket).ok()?;
        if cluster.unreachable_members().next().is_none() {
            return Some(true);
        }
        // The same rules as in `Cx::may_vote_in_paxos`, as far as this node knows the state of the others.
        let abstains = |node| {
            cluster.config.is_suspended_for_rebuild(node)
                || node == cluster.me
                    && self.is_registered_in_site_only()
                    && bucket.info.site_count() > 1
        };
        let usable = |node| {
            cluster.can_reach(node) && !(bucket.mode_rules().uses_consensus() && abstains(node))
        };
        Some(cluster.has_quorum_for_most_keys(&bucket, usable))
    }

    /// Returns the replication lag between this node and the replicas in each other site.
    #[must_use]
    pub fn replication_lag_by_site(self) -> Vec<quorate_wire::SiteLag> {
        let lags = self.components.anti_entropy.site_lags(&self.shared.cluster);
        self.components.site_lags.measured_or_stored_lags(
            lags,
            self.shared.clock.majority_confirmed_time_ms(self.shared.cluster.now),
        )
    }

    /// Returns the number of corrupt records that were repaired since the start.
    #[must_use]
    pub fn repaired_corrupt_count(self) -> u64 {
        self.components.recovery.corruption_totals.repaired
    }

    /// The state of replication between this node and each of its peers.
    #[must_use]
    pub fn peer_sync_reports(self) -> Vec<PeerSyncReport> {
        self.components
            .anti_entropy
            .peer_sync_reports(self.shared.cluster.me, self.shared.cluster.now.mono)
    }

    /// Returns the ids of the running anti-entropy sessions that this node initiated.
    #[must_use]
    pub fn anti_entropy_session_ids(self) -> Vec<u64> {
        self.components.anti_entropy.session_ids().collect()
    }

    /// Returns the total bytes of all feed logs, and the time of their oldest entry in Unix milliseconds.
    #[must_use]
    pub fn feed_log_stats(self) -> (usize, Option<u64>) {
        self.components.feed_logs.size_and_oldest_time()
    }

    /// Returns how many requests wait for a change, or for a page of a feed.
    #[must_use]
    pub const fn long_poll_count(self) -> usize {
        self.shared.load.waiters
    }

    /// The share of time that background work may take now, in thousandths.
    #[must_use]
    pub fn background_time_share(self) -> u32 {
        self.shared.governor.background_share()
    }

    /// How long the steps of each background job have taken since the start.
    #[must_use]
    pub fn background_time_by_job(self) -> Vec<(&'static str, Duration)> {
        self.shared.governor.time_spent_by_job().to_vec()
    }

    /// Returns the approximate number of tombstones, and the number of keys queued for tombstone GC.
    #[must_use]
    pub fn tombstone_and_gc_queue_counts(self) -> (u64, usize) {
        (self.components.expiry.tombstone_count(), self.components.gc.candidates.waiting_count())
    }

    /// Returns what currently prevents this node from purging tombstones that are due, if anything.
    #[must_use]
    pub fn gc_blocker(self) -> Option<GcBlocker> {
        self.components.gc.blocking_node_and_reason(&self.shared.cluster)
    }

    /// Returns how far the retry watermark trails cluster time, and how often writes could not respect it.
    #[must_use]
    pub fn retry_watermark(self) -> WatermarkStatus {
        let SharedState { cluster, replica, .. } = self.shared;
        WatermarkStatus::new(&replica.watermark, cluster, self.cluster_time_ms(cluster.now))
    }

    /// True if this node's Merkle tree covers all its stored records.
    #[must_use]
    pub fn is_merkle_tree_ready(self) -> bool {
        self.components.anti_entropy.are_trees_built()
    }

    /// Checks this node's Merkle tree against all its stored records, and describes a difference.
    /// Returns `None` if they agree, or if the tree is not ready.
    #[must_use]
    pub fn audit_merkle_tree(self, objects: &[(Bytes, Bytes)]) -> Option<String> {
        self.components.anti_entropy.find_merkle_tree_mismatch(&self.shared.cluster, objects)
    }

    /// Checks the Merkle tree that a restart would read against all stored records, and describes a
    /// difference. `trees` is the content of [`Table::Trees`]. Returns `None` if they agree, or if
    /// a restart would rebuild the tree.
    ///
    /// [`Table::Trees`]: quorate_model::storage::Table::Trees
    #[must_use]
    pub fn audit_stored_merkle_tree(
        self,
        objects: &[(Bytes, Bytes)],
        trees: Vec<(Bytes, Bytes)>,
    ) -> Option<String> {
        let cluster = &self.shared.cluster;
        self.components.anti_entropy.find_stored_leaf_hash_mismatch(cluster, objects, trees)
    }

    /// The number of hints kept for other nodes, and the bytes that count towards the limit on
    /// hints. None until all stored hints are indexed.
    #[must_use]
    pub fn stored_hint_totals(self) -> Option<(usize, usize)> {
        let index = self.shared.replica.hint_index();
        index.has_indexed_all_hints().then(|| (index.count(), index.bytes_used_and_limit().0))
    }

    /// The hint totals for each owner, and the limit on the bytes of all hints.
    #[must_use]
    pub fn hints_by_owner(self) -> (Vec<(MemberId, HintTotals)>, usize) {
        let bytes_max = self.shared.replica.hint_index().bytes_used_and_limit().1;
        (
            self.components.hints.totals_by_owner(&self.shared.cluster, &self.shared.replica),
            bytes_max,
        )
    }

    /// Whether this node stores, or is about to store, any hint in this partition of the ring that
    /// serves reads. Also true while that is unknown.
    #[must_use]
    pub fn holds_hint_in_partition(self, partition: Partition) -> bool {
        let tokens = self.shared.cluster.ring.partitions().token_range(partition);
        self.shared.replica.has_hint_in_token_range(&tokens)
    }

    /// The number and total bytes of records set aside as outdated (quarantined), as of the last count.
    #[must_use]
    pub fn quarantine_totals(self) -> (u64, u64) {
        self.components.recovery.quarantine_totals()
    }

    /// True if new requests avoid `node` because it has recently been unresponsive or slow.
    #[must_use]
    pub fn is_peer_slow(self, node: MemberId) -> bool {
        self.shared.latencies.health.is_lagging(node, self.shared.cluster.now.mono)
    }

    /// How many reads were hedged.
    #[must_use]
    pub fn hedged_read_stats(self) -> HedgeBudget {
        self.shared.latencies.hedging
    }

    /// The ring that requests are routed by.
    pub fn ring_for_client_routing(self) -> RingReply {
        RingReply {
            ring: self.shared.cluster.ring_for_client_routing().to_bytes().into(),
            state: self.shared.cluster.config.phase,
            time_ms: self.cluster_time_ms(self.shared.cluster.now).unwrap_or(0),
        }
    }

    /// The cluster's time in unix milliseconds. None until a majority of the clocks has confirmed
    /// it to this process.
    #[must_use]
    pub fn cluster_time_ms(self, now: ClockReading) -> Option<u64> {
        self.shared.clock.majority_confirmed_time_ms(now)
    }

    /// The cluster time in Unix milliseconds or, if unconfirmed, the estimate that this node uses for writes.
    #[must_use]
    pub fn estimated_time_ms(self, now: ClockReading) -> u64 {
        self.shared.clock.estimated_time_ms(now)
    }

    /// Returns the current size and the maximum of every bounded queue and table.
    #[must_use]
    pub fn queue_size_gauges(self) -> Gauges {
        let (keys, store_bytes) = self.shared.replica.active_key_and_write_byte_counts();
        let postponed = self.components.fencing.postponed_count_and_limit();
        let hints = self.shared.replica.hint_index().bytes_used_and_limit();
        let lookups = self.components.hints.lookup_count_and_limit();
        let mut gauges = vec![
            (
                "requests_in_flight",
                self.shared.load.requests,
                self.shared.cluster.limits.requests_max,
            ),
            (
                "request_bytes_in_flight",
                self.shared.load.bytes,
                self.shared.cluster.limits.request_bytes_max,
            ),
            ("replica_keys", keys, self.shared.cluster.limits.replica_keys_max),
            // The maximum has slack, because a write admitted just below the limit may exceed the limit.
            (
                "store_queue_bytes",
                store_bytes,
                self.shared.cluster.limits.store_bytes_max
                    + 2 * self.shared.cluster.limits.siblings_bytes_max,
            ),
            ("repairs", self.shared.repairs.count(), self.shared.cluster.limits.repairs_max),
            ("waiters", self.shared.load.waiters, self.shared.cluster.limits.waiters_max),
            ("listeners", self.components.watchers.len(), self.shared.cluster.limits.watchers_max),
            ("ring_stash", postponed.0, postponed.1),
            // The maximum has slack, because a hint admitted just below the limit may exceed the limit.
            ("hint_bytes", hints.0, hints.1 + 2 * self.shared.cluster.limits.siblings_bytes_max),
            ("hint_inquiries", lookups.0, lookups.1),
            (
                "recoveries",
                self.components.operations.corrupt_record_recoveries().len(),
                self.shared.cluster.limits.recoveries_max,
            ),
            (
                "damages",
                self.shared.replica.corrupt_record_count(),
                self.shared.cluster.limits.corrupt_records_max,
            ),
        ];
        let (tasks, tasks_max) = self.components.gc.voter.request_count_and_limit();
        gauges.push(("gc_tasks", tasks, tasks_max));
        let waiting = self.components.gc.candidates.waiting_count();
        gauges.push(("gc_waiting", waiting, crate::gc::CANDIDATES_MAX));
        for (pool, name) in RangeReadConcurrencyPool::ALL_POOLS {
            gauges.push((
                name,
                self.components.range_server.reads_in_progress(pool),
                pool.max_concurrent_reads(&self.shared.cluster.limits),
            ));
        }
        gauges.extend(self.components.anti_entropy.structure_sizes_and_limits());
        gauges
    }

    /// How close the stored hints are to their limit, in percent.
    #[must_use]
    pub fn hint_capacity_used_percent(self) -> usize {
        self.shared.replica.hint_index().capacity_used_percent()
    }

    /// The status of the cluster as far as this node knows it without asking the others.
    #[must_use]
    pub fn locally_known_cluster_status(self) -> ClusterStatus {
        status::locally_known_status(&self.shared.cluster, &self.shared.clock, &self.status())
    }

    /// The progress of the ring change, for the members whose state this node knows without asking them.
    #[must_use]
    pub fn locally_known_ring_status(self) -> RingStatus {
        let cluster = &self.shared.cluster;
        let Components { staging, reports, .. } = self.components;
        let mut status =
            ring_status(cluster, staging.staged_changes(), reports, &self.ring_change_progress());
        status.transfers.retain(|row| {
            let node = MemberId::from_name(&row.node);
            !row.up || node == cluster.me || cluster.should_push_state_changes_to(node)
        });
        status.by_node()
    }

    /// This node's own status.
    #[must_use]
    pub fn status(self) -> NodeStatus {
        // The server's count survives restarts, but lags by a few seconds.
        let stored = self.shared.cluster.host_status.corruption_findings;
        let corrupt = self.components.recovery.corruption_totals.found.max(stored);
        let repaired = self.components.recovery.corruption_totals.repaired;
        let (behind_keys, oldest) = self.components.anti_entropy.repair_backlog();
        // The server's list is seconds old, and heartbeats show sooner that a connection works again.
        let failures = self.shared.cluster.host_status.unreachable.iter();
        let (unreachable, unreachable_causes) = failures
            .filter(|(name, ..)| !self.can_reach(MemberId::from_name(name)))
            .map(|(name, cause, why)| ((name.clone(), why.clone()), (name.clone(), *cause)))
            .unzip();
        let rebuilding = self.copies().must_rebuild() || self.is_rebuilding();
        let (clock, now) = (&self.shared.clock, self.shared.cluster.now);
        NodeStatus {
            name: self.shared.cluster.member_name(self.shared.cluster.me),
            id: Some(self.shared.replica.data_dir_identity().uuid.to_string()),
            epoch: self.shared.cluster.ring.epoch().get(),
            hints_held: self.shared.replica.hint_index().count() as u64,
            hints_for: self.hint_counts_by_owner(),
            corrupt,
            repaired,
            gaps: self.gaps().len() as u64,
            scrubbed_seconds_ago: self
                .components
                .anti_entropy
                .ms_since_scrub(self.shared.cluster.now)
                .map(|ms| ms / 1_000),
            quarantine: self.components.recovery.quarantine_totals().0,
            disk_bytes: self.shared.cluster.host_status.disk_bytes,
            disk_low: self.free_bytes_if_low(),
            unreachable,
            unreachable_causes,
            certificate_expires: self.shared.cluster.host_status.certificate_expires,
            issuer: self.shared.cluster.host_status.issuer.clone(),
            trusted_issuers: self.shared.cluster.host_status.trusted_issuers.clone(),
            version: Some(self.shared.cluster.host_status.release_version().to_owned()),
            engine: self.shared.cluster.host_status.engine.map(str::to_owned),
            supported_version: Some(ClusterVersion::NEWEST),
            directory_version: Some(self.components.agreement.data_dir_format_version()),
            draining: self.shared.cluster.drained_since.is_some(),
            uptime_seconds: self
                .shared
                .cluster
                .now
                .mono
                .since(self.shared.cluster.started_at)
                .as_secs(),
            rebuilding,
            behind_keys,
            site_lags: self.replication_lag_by_site(),
            building: self.components.indexes.builds_in_progress(&self.shared.cluster),
            jobs: self.background_jobs(),
            stalls: stall_reports::describe_stalled_plans(
                &self.shared.cluster,
                &self.components.rebalance.transfers,
                rebuilding,
                !self.gaps().is_empty(),
            ),
            gc_blocker: self.gc_blocker(),
            conditions: self.conditions_for_status(),
            removed_but_running: self.shared.cluster.running_removed_node_names(),
            clock_offset_ms: clock.is_median_confirmed(now).then(|| clock.own_clock_lead_ms(now)),
            lacks_cluster_time: self.cluster_time_ms(now).is_none(),
            oldest_pair: oldest.map(|(peer, agreed)| {
                let ago = self.shared.cluster.now.mono.since(agreed);
                (self.shared.cluster.member_name(peer), ago.as_secs())
            }),
            ..NodeStatus::default()
        }
    }

    fn background_jobs(self) -> Vec<NodeJob> {
        let now = self.shared.cluster.now.mono;
        let transfers = |reason| self.components.rebalance.transfer_progress(reason, now);
        let jobs = [
            (JobKind::Rebuild, transfers(TransferReason::Rebuild)),
            (JobKind::Refill, transfers(TransferReason::Refill)),
            (JobKind::Transfer, transfers(TransferReason::RingChange)),
            (JobKind::Cleanup, self.components.rebalance.cleanup_progress(now)),
            (JobKind::Scrub, self.components.anti_entropy.scrub_progress(now)),
        ];
        jobs.into_iter()
            .filter_map(|(kind, progress)| Some(NodeJob { kind, progress: progress? }))
            .collect()
    }

    /// The number of hints that this node holds for each replica.
    fn hint_counts_by_owner(self) -> Vec<(String, u64)> {
        let totals = self.shared.replica.hint_index().totals_by_owner();
        totals
            .map(|total| (self.shared.cluster.member_name(total.owner), total.count as u64))
            .collect()
    }
}
