//! The state of the cluster as JSON: nodes, buckets, and whether replicas agree.

use std::collections::BTreeMap;

use quorate_ring::Phase;
use quorate_wire::{
    BucketInfo, ClusterStatus, IndexBuild, NodeState, NodeStatus, PairStatus, RepairReport,
};
use serde::Serialize;

use crate::text::rfc3339;

/// The answer to `cluster status`.
#[derive(Debug, Serialize)]
pub struct StatusView<'a> {
    cluster: ClusterView<'a>,
    nodes: Vec<NodeView<'a>>,
}

#[derive(Debug, Serialize)]
struct ClusterView<'a> {
    name: &'a str,
    id: &'a str,
    epoch: u64,
    ring_state: Phase,
    hints: u64,
    corrupt: u64,
    under_replicated: &'a [String],
}

impl<'a> StatusView<'a> {
    /// Creates the view, and sums the nodes' hints and corrupt records.
    pub fn new(status: &'a ClusterStatus) -> Self {
        Self {
            cluster: ClusterView {
                name: &status.cluster_name,
                id: &status.cluster_id,
                epoch: status.epoch,
                ring_state: status.ring_state,
                hints: status.nodes.iter().map(|node| node.hints_held).sum(),
                corrupt: status.nodes.iter().map(|node| node.corrupt).sum(),
                under_replicated: status
                    .under_replicated
                    .as_ref()
                    .map_or(&[], |short| &short.buckets),
            },
            nodes: status.nodes.iter().map(NodeView::new).collect(),
        }
    }
}

#[derive(Debug, Serialize)]
struct NodeView<'a> {
    name: &'a str,
    id: &'a str,
    address: &'a str,
    state: NodeState,
    zone: &'a str,
    weight: u32,
    owned: f64,
    epoch: u64,
    hints_held: u64,
    hints_owed: u64,
    hints_for: BTreeMap<&'a str, u64>,
    corrupt: u64,
    behind_keys: u64,
    disk_bytes: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    disk_low: Option<u64>,
    version: &'a str,
    uptime_seconds: u64,
    rebuilding: bool,
    draining: bool,
    building: &'a [IndexBuild],
    mended: u64,
    gaps: u64,
    #[serde(rename = "quarantined")]
    quarantine: u64,
    unreachable: BTreeMap<&'a str, &'a str>,
    certificate_expires: Option<String>,
    scrubbed_seconds_ago: Option<u64>,
    oldest_pair: Option<OldestPair<'a>>,
}

#[derive(Debug, Serialize)]
struct OldestPair<'a> {
    peer: &'a str,
    seconds: u64,
}

impl<'a> NodeView<'a> {
    fn new(node: &'a NodeStatus) -> Self {
        let hints_for = node.hints_for.iter();
        let unreachable = node.unreachable.iter();
        let expires = (node.certificate_expires != 0).then_some(node.certificate_expires);
        let oldest_pair = node.oldest_pair.as_ref();
        Self {
            name: &node.name,
            id: node.id.as_deref().unwrap_or_default(),
            address: &node.address,
            state: node.state,
            zone: &node.zone,
            weight: node.weight,
            owned: f64::from(node.owned_millionths) / 1e6,
            epoch: node.epoch,
            hints_held: node.hints_held,
            hints_owed: node.hints_owed,
            hints_for: hints_for.map(|(owner, n)| (owner.as_str(), *n)).collect(),
            corrupt: node.corrupt,
            behind_keys: node.behind_keys,
            disk_bytes: node.disk_bytes,
            disk_low: node.disk_low,
            version: node.version.as_deref().unwrap_or_default(),
            uptime_seconds: node.uptime_seconds,
            rebuilding: node.rebuilding,
            draining: node.draining,
            building: &node.building,
            mended: node.mended,
            gaps: node.gaps,
            quarantine: node.quarantine,
            unreachable: unreachable
                .map(|(peer, why)| (peer.as_str(), why.as_str()))
                .collect(),
            certificate_expires: expires.map(|seconds| rfc3339(seconds * 1_000)),
            scrubbed_seconds_ago: node.scrubbed_seconds_ago,
            oldest_pair: oldest_pair.map(|(peer, seconds)| OldestPair {
                peer,
                seconds: *seconds,
            }),
        }
    }
}

/// The answer to `bucket list`.
#[derive(Debug, Serialize)]
pub struct BucketsView<'a> {
    /// All buckets, with their settings.
    pub buckets: &'a [BucketInfo],
}

/// Whether all replicas agree: the answer to `repair` and `cluster wait-converged`.
#[derive(Debug, Serialize)]
pub struct SyncView<'a> {
    converged: bool,
    reasons: &'a [String],
    hints: u64,
    pairs: Vec<PairStatus>,
}

impl<'a> SyncView<'a> {
    /// Creates the view of a repair report.
    pub fn new(reply: &'a RepairReport) -> Self {
        // In JSON, a pair of replicas without an error has an empty string as `trouble`, not null.
        let shown = |pair: &PairStatus| PairStatus {
            trouble: Some(pair.trouble.clone().unwrap_or_default()),
            ..pair.clone()
        };
        Self {
            converged: reply.converged,
            reasons: &reply.reasons,
            hints: reply.hints,
            pairs: reply.pairs.iter().map(shown).collect(),
        }
    }
}
