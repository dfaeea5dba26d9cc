//! The state of the cluster as JSON: nodes, buckets, and whether replicas agree.

use std::collections::{BTreeMap, BTreeSet};

use quorate_ring::{Phase, SiteCounts};
use quorate_wire::{
    BucketInfo, GcBlocker, IndexBuild, NodeCondition, NodeJob, NodeState, NodeStatus, PairStatus,
    RepairReport, SiteLag,
    by_node::{ClusterReport, NodeReport, ShardReport},
    upgrade::UpgradeState,
};
use schemars::JsonSchema;
use serde::{Serialize, Serializer};
use serde_json::Value;

use super::{
    cluster_health::{ClusterHealth, nodes_blocking_tombstone_gc},
    text_formats::rfc3339,
};

/// The response to `cluster status`.
#[derive(Debug, Serialize, JsonSchema)]
pub struct StatusView<'a> {
    cluster: ClusterView<'a>,
    health: &'a ClusterHealth,
    /// The version of the formats that the nodes use. `quorate cluster finalize` raises it.
    /// Null while `upgrade` is `unknown`.
    cluster_version: Option<u16>,
    upgrade: UpgradeState,
    /// The nodes that run an older release or have not responded, until the upgrade is finalized.
    upgrade_blocked_by: Vec<&'a str>,
    nodes: Vec<NodeView<'a>>,
    /// The former members that are still running.
    departed: Vec<NodeView<'a>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    sites: Vec<SiteView<'a>>,
}

#[derive(Debug, Serialize, JsonSchema)]
struct ClusterView<'a> {
    name: &'a str,
    id: &'a str,
    epoch: u64,
    #[schemars(with = "String")]
    ring_state: Phase,
    /// The number of shards that each node has in the ring. Absent unless some node has several.
    #[serde(skip_serializing_if = "Option::is_none")]
    shards: Option<usize>,
    /// The node whose view this is.
    seen_by: Option<&'a str>,
    /// The total of the nodes that responded.
    hints: u64,
    /// The total of the nodes that responded.
    corrupt: u64,
    under_replicated: &'a [String],
    /// The members that block tombstone GC.
    gc_blockers: Vec<&'a GcBlocker>,
}

impl<'a> StatusView<'a> {
    /// Creates the view, and sums the nodes' hints and corrupt records. `lists_shards` expands each node.
    pub fn new(report: &'a ClusterReport, health: &'a ClusterHealth, lists_shards: bool) -> Self {
        let (status, has_shards) = (&report.by_shard, report.has_shards());
        let node_view = |node: &'a NodeReport| NodeView {
            total: FiguresView::new(node),
            shards_running: has_shards.then(|| node.running_shards()),
            shards: node.shards.iter().filter(|_| lists_shards).map(ShardView::new).collect(),
        };
        Self {
            health,
            cluster: ClusterView {
                name: &status.cluster_name,
                id: &status.cluster_id,
                epoch: status.epoch,
                ring_state: status.ring_state,
                shards: has_shards.then_some(report.ring_shards),
                seen_by: report.observer(),
                hints: report.nodes.iter().map(|node| node.hints_held).sum(),
                corrupt: report.nodes.iter().map(|node| node.corrupt).sum(),
                under_replicated: status
                    .under_replicated
                    .as_ref()
                    .map_or(&[], |short| &short.buckets),
                gc_blockers: nodes_blocking_tombstone_gc(&report.nodes),
            },
            cluster_version: (status.upgrade() != UpgradeState::Unknown)
                .then(|| status.cluster_version.get()),
            upgrade: status.upgrade(),
            upgrade_blocked_by: report.upgrade_blockers().map(|node| &*node.name).collect(),
            nodes: report.nodes.iter().map(node_view).collect(),
            departed: report.departed.iter().map(node_view).collect(),
            sites: SiteView::from_nodes(&report.nodes),
        }
    }
}

/// One site, and how far it may be behind the others.
#[derive(Debug, Serialize, JsonSchema)]
pub struct SiteView<'a> {
    /// The name of the site.
    pub name: &'a str,
    /// The number of its nodes.
    pub nodes: usize,
    /// How many of its nodes are up.
    pub up: usize,
    /// How far it may differ from each site with which it shares a bucket.
    pub lags: Vec<SiteLag>,
}

impl<'a> SiteView<'a> {
    /// Returns the sites of these nodes, in the order of their names. Nothing if there is only one.
    pub fn from_nodes(nodes: &'a [NodeReport]) -> Vec<Self> {
        let mut names: BTreeSet<&str> = nodes.iter().map(|node| node.site.as_str()).collect();
        names.remove("");
        let site = |name: &&'a str| {
            let own = || nodes.iter().filter(|node| node.site == *name);
            Self {
                name,
                nodes: own().count(),
                up: own().filter(|node| node.state.is_alive()).count(),
                lags: names
                    .iter()
                    .filter_map(|other| lag_between_sites(nodes, name, other))
                    .collect(),
            }
        };
        names.iter().map(site).collect()
    }
}

/// Combines the lag that the nodes of two sites report about each other. During a network partition, only one
/// side's reports are available.
fn lag_between_sites(nodes: &[NodeReport], site: &str, other: &str) -> Option<SiteLag> {
    let reports = |from: &str, about: &str| -> Vec<&SiteLag> {
        let lags = nodes.iter().filter(|node| node.site == from).flat_map(|node| &node.site_lags);
        lags.filter(|lag| lag.site == about).collect()
    };
    let sides = [reports(site, other), reports(other, site)];
    let ages = sides.iter().flatten().map(|lag| lag.agreed_seconds_ago);
    let keys = sides.iter().map(|side| side.iter().map(|lag| lag.behind_keys).sum());
    Some(SiteLag {
        site: other.to_owned(),
        // The age is unknown if any pair of replicas has never been in sync.
        agreed_seconds_ago: ages.reduce(|a, b| Some(a?.max(b?)))?,
        behind_keys: keys.max().unwrap_or(0),
    })
}

/// One node, with the sums and the worst state of its shards.
#[derive(Debug, Serialize, JsonSchema)]
struct NodeView<'a> {
    #[serde(flatten)]
    total: FiguresView<'a>,
    /// How many shards the node is known to run, including idle ones. Absent unless some node has several.
    #[serde(skip_serializing_if = "Option::is_none")]
    shards_running: Option<usize>,
    /// Only on the command line, with `--shards`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(skip)]
    shards: Vec<ShardView<'a>>,
}

/// One shard of a node.
#[derive(Debug, Serialize)]
struct ShardView<'a> {
    shard: u8,
    /// True if the ring has no use for the shard.
    idle: bool,
    #[serde(flatten)]
    own: FiguresView<'a>,
}

impl<'a> ShardView<'a> {
    fn new(report: &'a ShardReport) -> Self {
        let own = FiguresView::new(&report.status);
        Self { shard: report.shard.get(), idle: !report.is_used, own }
    }
}

/// The figures of a node or a shard. Those that only it knows are null if it has not responded.
#[derive(Debug, Serialize, JsonSchema)]
struct FiguresView<'a> {
    name: &'a str,
    id: &'a str,
    address: &'a str,
    state: NodeState,
    /// The node's health problems.
    conditions: Vec<NodeCondition>,
    #[serde(skip_serializing_if = "str::is_empty")]
    site: &'a str,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    site_lags: &'a [SiteLag],
    zone: &'a str,
    weight: u32,
    #[serde(rename = "owned")]
    ring_share: f64,
    epoch: Option<u64>,
    hints_held: Option<u64>,
    #[serde(rename = "hints_owed")]
    hints_incoming: u64,
    hints_for: BTreeMap<&'a str, u64>,
    corrupt: Option<u64>,
    behind_keys: Option<u64>,
    disk_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    disk_low: Option<u64>,
    version: &'a str,
    /// The storage engine, `fjall` or `rocksdb`; empty if the node has not responded.
    engine: &'a str,
    uptime_seconds: Option<u64>,
    /// How many milliseconds the node's clock is ahead of the median of all clocks; negative if it is behind.
    clock_offset_ms: Option<i64>,
    rebuilding: bool,
    draining: bool,
    #[serde(rename = "building")]
    index_builds: &'a [IndexBuild],
    jobs: &'a [NodeJob],
    /// What each transfer, rebuild or refill that makes no progress is waiting for.
    stalls: &'a [String],
    repaired: Option<u64>,
    gaps: Option<u64>,
    #[serde(rename = "quarantined")]
    quarantine: Option<u64>,
    unreachable: BTreeMap<&'a str, &'a str>,
    /// For each peer in `unreachable`: `certificate`, `dns`, `no_ipv6`, `no_response` or `other`.
    unreachable_causes: BTreeMap<&'a str, &'a str>,
    certificate_expires: Option<String>,
    /// The CA that has signed the node's certificate.
    issuer: &'a str,
    /// The CAs that the node trusts.
    trusted_issuers: &'a [String],
    scrubbed_seconds_ago: Option<u64>,
    oldest_pair: Option<OldestPair<'a>>,
}

#[derive(Debug, Serialize, JsonSchema)]
struct OldestPair<'a> {
    peer: &'a str,
    seconds: u64,
}

impl<'a> FiguresView<'a> {
    fn new(node: &'a NodeStatus) -> Self {
        let reported = |figure| node.has_answered().then_some(figure);
        let hints_for = node.hints_for.iter();
        let unreachable = node.unreachable.iter();
        let expires = (node.certificate_expires != 0).then_some(node.certificate_expires);
        let oldest_pair = node.oldest_pair.as_ref();
        Self {
            name: &node.name,
            id: node.id.as_deref().unwrap_or_default(),
            address: &node.address,
            state: node.state,
            conditions: node.conditions.clone(),
            site: &node.site,
            site_lags: &node.site_lags,
            zone: &node.zone,
            weight: node.weight,
            ring_share: f64::from(node.owned_millionths) / 1e6,
            epoch: reported(node.epoch),
            hints_held: reported(node.hints_held),
            hints_incoming: node.hints_owed,
            hints_for: hints_for.map(|(owner, n)| (owner.as_str(), *n)).collect(),
            corrupt: reported(node.corrupt),
            behind_keys: reported(node.behind_keys),
            disk_bytes: reported(node.disk_bytes),
            disk_low: node.disk_low,
            version: node.version.as_deref().unwrap_or_default(),
            engine: node.engine_name(),
            uptime_seconds: reported(node.uptime_seconds),
            clock_offset_ms: node.clock_offset_ms,
            rebuilding: node.rebuilding,
            draining: node.draining,
            index_builds: &node.building,
            jobs: &node.jobs,
            stalls: &node.stalls,
            repaired: reported(node.repaired),
            gaps: reported(node.gaps),
            quarantine: reported(node.quarantine),
            unreachable: unreachable.map(|(peer, why)| (peer.as_str(), why.as_str())).collect(),
            unreachable_causes: node
                .connect_failures()
                .map(|(peer, cause, _)| (peer, cause.as_str()))
                .collect(),
            certificate_expires: expires.map(|seconds| rfc3339(seconds * 1_000)),
            issuer: &node.issuer,
            trusted_issuers: &node.trusted_issuers,
            scrubbed_seconds_ago: node.scrubbed_seconds_ago,
            oldest_pair: oldest_pair.map(|(peer, seconds)| OldestPair { peer, seconds: *seconds }),
        }
    }
}

/// The response to `bucket list`.
#[derive(Debug, Serialize, JsonSchema)]
pub struct BucketsView<'a> {
    /// All buckets, with their settings.
    #[serde(serialize_with = "bucket_views")]
    #[schemars(with = "Vec<BucketView<'a>>")]
    pub buckets: &'a [BucketInfo],
}

fn bucket_views<S: Serializer>(buckets: &[BucketInfo], to: S) -> Result<S::Ok, S::Error> {
    to.collect_seq(buckets.iter().map(BucketView::new))
}

/// The settings of one bucket.
#[derive(Debug, Serialize, JsonSchema)]
pub struct BucketView<'a> {
    #[serde(flatten)]
    settings: BucketInfo,
    #[serde(skip_serializing_if = "Option::is_none")]
    placement: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<Value>")]
    sites: Option<&'a SiteCounts>,
}

impl<'a> BucketView<'a> {
    /// Creates the view. It shows a placement by its name and counts, and only if it has a name.
    pub fn new(bucket: &'a BucketInfo) -> Self {
        let rule = bucket.named_placement();
        Self {
            settings: BucketInfo { placed: None, ..bucket.clone() },
            placement: rule.map(|rule| rule.name.as_str()),
            sites: rule.map(|rule| &rule.counts),
        }
    }
}

/// Whether all replicas agree: the response to `repair` and `cluster wait-converged`.
#[derive(Debug, Serialize, JsonSchema)]
pub struct SyncView<'a> {
    converged: bool,
    reasons: &'a [String],
    hints: u64,
    pairs: Vec<PairStatus>,
}

impl<'a> SyncView<'a> {
    /// Creates the view of a repair report.
    pub fn new(reply: &'a RepairReport) -> Self {
        // In JSON, `trouble` (the pair's last error) is an empty string instead of null if there is none.
        let to_view = |pair: &PairStatus| PairStatus {
            trouble: Some(pair.trouble.clone().unwrap_or_default()),
            ..pair.clone()
        };
        Self {
            converged: reply.converged,
            reasons: &reply.reasons,
            hints: reply.hints,
            pairs: reply.pairs.iter().map(to_view).collect(),
        }
    }
}
