//! Works out which operations of a bucket lack a quorum, with the bucket's own quorum settings.
//!
//! The health model applies this to the present state, and `cluster check` to the state after a stop.

use std::collections::{BTreeMap, BTreeSet};

use quorate_model::quorum::{Quorum, QuorumSettings, SloppyFallbacks, Threshold};
use quorate_ring::{Member, MemberId, Partition, Ring};
use quorate_wire::{
    BucketInfo, ConditionKind, Mode, NodeStatus,
    by_node::{ClusterReport, NodeReport, ShardReport},
};
use schemars::JsonSchema;
use serde::Serialize;

/// Which members of a ring can take part in quorums. The sets name single shards, because each has its own
/// partitions.
#[derive(Debug)]
pub struct UsableNodes<'a> {
    /// The ring that serves reads.
    pub ring: &'a Ring,
    /// The nodes to be stopped, plus those that are down, unresponsive or in a critical condition.
    pub unavailable: BTreeSet<String>,
    /// The nodes that are being refilled after losing their data. They count for write quorums, but
    /// not for reads.
    pub rebuilding: BTreeSet<String>,
    /// The nodes whose disk is nearly full. They count for read quorums, but may reject any write.
    pub disk_full: BTreeSet<String>,
}

impl<'a> UsableNodes<'a> {
    /// Classifies the members of `report`. All shards of the nodes named in `down` count as stopped.
    pub fn new(ring: &'a Ring, report: &ClusterReport, down: &[String]) -> Self {
        let names = |matches: &dyn Fn(&NodeStatus) -> bool| -> BTreeSet<String> {
            let nodes = report.members().filter(|node| matches(node));
            nodes.map(|node| node.name.clone()).collect()
        };
        let mut unavailable = names(&|node| {
            is_down_or_unresponsive(node) || node.conditions.iter().any(|found| found.critical)
        });
        let not_connected = members_without_connection(report);
        let blocked = report.nodes.iter().flat_map(|node| blocked_shards(node, &not_connected));
        unavailable.extend(blocked.map(|shard| shard.status.name.clone()));
        for node in down {
            unavailable.extend(ring.shards().iter().map(|shard| shard.member_name(node)));
        }
        Self {
            ring,
            unavailable,
            rebuilding: names(&|node| node.rebuilding),
            disk_full: names(&|node| {
                node.conditions.iter().any(|found| found.kind == ConditionKind::DiskFull)
            }),
        }
    }

    fn member_name(&self, id: MemberId) -> &str {
        self.ring.member(id).map_or("", |member| &member.name)
    }

    fn node_is_available(&self, id: MemberId) -> bool {
        !self.unavailable.contains(self.member_name(id))
    }

    fn node_can_serve_reads(&self, id: MemberId) -> bool {
        self.node_is_available(id) && !self.rebuilding.contains(self.member_name(id))
    }

    fn node_can_accept_writes(&self, id: MemberId) -> bool {
        self.node_is_available(id) && !self.disk_full.contains(self.member_name(id))
    }

    /// True if all shards that the node `name` has in the ring are available.
    pub fn is_whole_node_available(&self, name: &str) -> bool {
        self.ring.shards().iter().all(|shard| !self.unavailable.contains(&shard.member_name(name)))
    }

    /// Returns how many nodes would still be running with all their shards, and how many there are in total.
    pub fn running_and_total_nodes(&self) -> (usize, usize) {
        let left = self.ring.nodes().filter(|node| self.is_whole_node_available(&node.name));
        (left.count(), self.ring.node_count())
    }

    /// Returns the sites that would still have a running node, or the ring's home site if none would.
    pub fn surviving_sites(&self) -> Vec<&str> {
        let is_left = |site: &&str| {
            self.ring.members_in_site(site).any(|member| self.node_is_available(member.id))
        };
        let left: Vec<&str> = self.ring.sites().filter(is_left).collect();
        if left.is_empty() { vec![self.ring.default_bucket_site()] } else { left }
    }

    /// Whether a majority of the members would be left, which changes to the ring and to buckets need.
    pub fn has_majority(&self) -> bool {
        let members = self.ring.members();
        2 * members.iter().filter(|member| self.node_is_available(member.id)).count()
            > members.len()
    }
}

/// Returns the members to which some other member cannot connect.
pub(super) fn members_without_connection(report: &ClusterReport) -> BTreeSet<&str> {
    let peers = report.members().flat_map(|shard| &shard.unreachable);
    peers.map(|(peer, _)| peer.as_str()).collect()
}

/// Returns the shards of a node that cannot be reached although others can. They run in one process, so the
/// likely cause is a firewall. For `not_connected`, see [`members_without_connection`].
pub(super) fn blocked_shards<'a>(
    node: &'a NodeReport,
    not_connected: &BTreeSet<&str>,
) -> Vec<&'a ShardReport> {
    let (mut missed, mut reached): (Vec<_>, Vec<_>) =
        node.used_shards().partition(|shard| is_down_or_unresponsive(&shard.status));
    if missed.is_empty() {
        // The observer may be a shard of the same node, whose packets pass no firewall.
        (missed, reached) = node
            .used_shards()
            .partition(|shard| not_connected.contains(shard.status.name.as_str()));
    }
    // A shard that cannot respond may have reported why.
    missed.retain(|shard| {
        !reached.is_empty() && shard.status.conditions.iter().all(|found| !found.critical)
    });
    missed
}

/// True if a member is down or unresponsive. The gossip state alone is not enough: gossip takes seconds to
/// detect a crash, and the node may return without its data.
pub const fn is_down_or_unresponsive(node: &NodeStatus) -> bool {
    !node.applicant && (!node.has_answered() || !node.state.is_alive())
}

/// For each kind of quorum, the number of partitions in which a bucket cannot reach it.
#[derive(Clone, Copy, Debug, Default)]
pub struct PartitionsWithoutQuorum {
    /// The read quorum, without fallbacks.
    pub strict_reads: u32,
    /// The write quorum, without fallbacks.
    pub strict_writes: u32,
    /// The write quorum, with fallbacks if the bucket allows them.
    pub writes: u32,
    /// The smallest number of running replicas of any partition.
    pub min_replicas: usize,
    reads: u32,
    majority: u32,
    listings: u32,
}

impl PartitionsWithoutQuorum {
    /// Counts the partitions for the clients in `site`.
    pub fn count(bucket: &BucketInfo, site: &str, nodes: &UsableNodes<'_>) -> Self {
        let ring = nodes.ring;
        let is_strong = bucket.mode == Mode::Strong;
        let reads = |id| nodes.node_can_serve_reads(id);
        // A node that has lost its data has also lost its Paxos promises, and does not vote.
        let writes = |id| nodes.node_can_accept_writes(id) && (!is_strong || reads(id));
        // The same shard of any other node of the site can serve as a fallback, but does not count towards
        // PR or PW.
        let serving = ring.owners_serving_site(Partition(0), bucket.placement(), site);
        let serving = serving.filter(|_| bucket.sloppy && !is_strong);
        let members = serving.iter().flat_map(|owners| ring.members_in_site(owners.site));
        let members: Vec<&Member> = members.collect();
        let is_met_sloppily = |quorum: &Quorum, usable: &dyn Fn(MemberId) -> bool| {
            let shard = quorum.voters().find_map(|id| ring.member(id)).map(|owner| owner.shard);
            let same = members.iter().filter(|member| Some(member.shard) == shard);
            let spare =
                same.map(|member| member.id).filter(|id| !quorum.has_voter(*id) && usable(*id));
            let spare: Vec<MemberId> = spare.take(bucket.n.into()).collect();
            quorum.is_met_with_fallbacks(usable, SloppyFallbacks::Spare(&spare))
        };
        let mut missing = Self { min_replicas: usize::MAX, ..Self::default() };
        for partition in (0..ring.partitions().count()).map(Partition) {
            let threshold = Threshold::default_for_writes(bucket);
            let write = Quorum::for_local_site(threshold, ring, partition, bucket, site);
            let read = write.with_threshold(Threshold::default_for_reads(bucket));
            let running = write.count_primary_votes(|id| nodes.node_is_available(id));
            let has_data = read.voters().any(reads);
            // A fallback does not coordinate a write that every replica has rejected.
            let is_rejected = write.voters().all(|id| nodes.node_is_available(id) && !writes(id));
            missing.min_replicas = missing.min_replicas.min(running);
            missing.strict_reads += u32::from(!read.is_met(reads));
            missing.strict_writes += u32::from(!write.is_met(writes));
            missing.reads += u32::from(!has_data || !is_met_sloppily(&read, &reads));
            missing.writes += u32::from(is_rejected || !is_met_sloppily(&write, &writes));
            missing.majority += u32::from(!read.with_threshold(Threshold::Majority).is_met(reads));
            // A listing needs R replicas, and ignores PR.
            let listing = read.with_threshold(Threshold::for_read(bucket, None, Some(0)));
            missing.listings += u32::from(!listing.is_met(reads));
        }
        missing
    }
}

/// A kind of operation that fails in a bucket.
#[derive(Clone, Debug, PartialEq, Serialize, JsonSchema)]
pub struct UnavailableOperation {
    /// The name of the bucket.
    pub bucket: String,
    /// The site of the affected clients. Absent if there is only one site.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
    /// `reads`, `writes`, `range_queries`, `index_queries`, `key_listings` or `feeds`.
    pub operation: &'static str,
    /// The fraction of the keys for which it fails; 1 for an operation that needs every partition.
    pub share: f64,
}

/// Returns the operations that fail, ordered by site and bucket.
pub(super) fn unavailable_operations(
    nodes: &UsableNodes<'_>,
    buckets: &[BucketInfo],
) -> Vec<UnavailableOperation> {
    let mut failing = Vec::new();
    if nodes.unavailable.is_empty() && nodes.rebuilding.is_empty() && nodes.disk_full.is_empty() {
        return failing;
    }
    let all = nodes.ring.partitions().count();
    for site in nodes.surviving_sites() {
        // Counting visits every partition, and most buckets have the same settings.
        let mut counted = BTreeMap::new();
        for bucket in buckets {
            let is_strong = bucket.mode == Mode::Strong;
            let settings =
                (bucket.placement(), QuorumSettings::from_bucket(bucket), bucket.sloppy, is_strong);
            let missing = *counted
                .entry(settings)
                .or_insert_with(|| PartitionsWithoutQuorum::count(bucket, site, nodes));
            let entirely = |partitions: u32| partitions.min(1) * all;
            for (operation, is_offered, partitions) in [
                ("reads", true, missing.reads),
                ("writes", true, missing.writes),
                ("range_queries", bucket.sorted, missing.strict_reads),
                ("index_queries", !bucket.indexes.is_empty(), entirely(missing.strict_reads)),
                ("key_listings", true, entirely(missing.listings)),
                ("feeds", bucket.feed_ms != 0, missing.majority),
            ] {
                failing.extend((is_offered && partitions != 0).then(|| UnavailableOperation {
                    bucket: bucket.name.clone(),
                    site: nodes.ring.has_several_sites().then(|| site.to_owned()),
                    operation,
                    share: f64::from(partitions) / f64::from(all),
                }));
            }
        }
    }
    failing
}
