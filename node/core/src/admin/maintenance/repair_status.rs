//! Asks every member for the state of its anti-entropy with each peer, and compares the responses.
//!
//! Each node reports for itself; an unresponsive node counts as not synchronised. The Merkle root hashes
//! of two nodes are taken at slightly different moments, so they may differ during writes although
//! nothing is wrong. `quorate_wire::ConvergenceTracker` draws a conclusion from several replies.

use std::collections::BTreeSet;

use quorate_ring::{MemberId, Placement};
use quorate_runtime::{
    context::Cx,
    message::anti_entropy::{AskRoots, MerkleRoots, PeerSyncReport},
    scatter_gather::ScatterGather,
};
use quorate_wire::{MaintenanceReply, PairStatus, RepairReport, Response, by_node::merge_rows};
use xxhash_rust::xxh3::xxh3_64;

/// Maximum number of reasons that a reply gives for replicas not being in sync.
const OUT_OF_SYNC_REASONS_MAX: usize = 20;

/// Builds the report. If `placement` is given, it covers only the buckets with that placement.
pub(super) fn build_sync_report(
    cx: &Cx<'_>,
    responses: &ScatterGather<AskRoots>,
    placement: Option<Placement>,
) -> Response {
    let is_settled = |(_, roots): (MemberId, &MerkleRoots)| roots.ready && roots.hints == 0;
    let add_lag = |longest: u64, (_, roots): (MemberId, &MerkleRoots)| {
        let lag = if roots.hints == 0 { Some(0) } else { roots.hint_lag_ms };
        Some(longest.max(lag.filter(|_| roots.ready)?))
    };
    let pairs = responses.responses().flat_map(|(_, roots)| &roots.pairs);
    let roots: Vec<u8> = pairs.flat_map(|pair| pair.root.to_le_bytes()).collect();
    let mut reply = RepairReport {
        settled: responses.is_complete() && responses.responses().all(is_settled),
        hint_lag_ms: responses
            .responses()
            .try_fold(0, add_lag)
            .filter(|lag| *lag > 0 && responses.is_complete()),
        epoch: cx.cluster.config.epoch.get(),
        digest: xxh3_64(&roots),
        ..RepairReport::default()
    };
    let members: Vec<_> = responses.called_nodes().collect();
    let mut pairs = Vec::new();
    for shards in members.chunk_by(|a, b| a.shares_node_with(*b)) {
        let name = cx.cluster.node_name(shards[0]);
        if !shards.iter().all(|shard| responses.has_responded(*shard)) {
            reply.reasons.push(format!("{name} is not responding"));
            reply.silent.push(name.clone());
        }
        let reports = || shards.iter().filter_map(|id| Some((*id, responses.response(*id)?)));
        let hints: u64 = reports().map(|(_, roots)| roots.hints).sum();
        reply.hints += hints;
        if hints > 0 {
            reply.reasons.push(format!("{name} holds {hints} hints"));
        }
        if reports().any(|(_, roots)| !roots.ready) {
            reply.reasons.push(format!("{name} is still scanning its data"));
        }
        for (node, roots) in reports() {
            for pair in roots.pairs.iter().filter(|it| placement.is_none_or(|p| p == it.placement))
            {
                let row = describe_pair(cx, node, pair, roots.repair_seq, responses, &mut reply);
                let nodes = BTreeSet::from([node.node(), pair.peer.node()]);
                pairs.extend(row.map(|row| ((nodes, pair.placement), row)));
            }
        }
    }
    let pairs = merge_rows(pairs, |(key, _)| key.clone(), |(_, a), (_, b)| add_shard_pair(a, b));
    reply.pairs = pairs.into_iter().map(|(_, row)| row).collect();
    reply.reasons = merge_rows(reply.reasons, String::clone, |_, _| {});
    reply.converged = reply.reasons.is_empty();
    reply.reasons.truncate(OUT_OF_SYNC_REASONS_MAX);
    Response::Maintenance(MaintenanceReply::Repair(reply))
}

/// Merges the state of another pair of shards into that of their nodes.
fn add_shard_pair(nodes: &mut PairStatus, shards: PairStatus) {
    nodes.equal &= shards.equal;
    nodes.done &= shards.done;
    nodes.agreed_ms_ago = nodes.agreed_ms_ago.zip(shards.agreed_ms_ago).map(|(a, b)| a.max(b));
    nodes.behind_keys += shards.behind_keys;
    nodes.moved_keys += shards.moved_keys;
    nodes.moved_bytes += shards.moved_bytes;
    nodes.trouble = nodes.trouble.take().or(shards.trouble);
}

/// Returns `node`'s report on one pair of replicas, and adds to the reply's reasons if they differ.
fn describe_pair(
    cx: &Cx<'_>,
    node: MemberId,
    pair: &PeerSyncReport,
    repair_seq: u64,
    responses: &ScatterGather<AskRoots>,
    reply: &mut RepairReport,
) -> Option<PairStatus> {
    let theirs = responses.response(pair.peer);
    let mirror = theirs.and_then(|theirs| {
        let mut pairs = theirs.pairs.iter();
        pairs.find(|their| their.peer == node && their.placement == pair.placement)
    });
    let equal = mirror.is_some_and(|mirror| mirror.root == pair.root);
    // Both nodes of a pair report on it. Prefer the report of the node that initiates their anti-entropy.
    if !pair.is_initiator && mirror.is_some() {
        return None;
    }
    let name = cx.cluster.node_name(node);
    let peer = cx.cluster.node_name(pair.peer);
    if !equal && theirs.is_some() {
        let placement = cx.cluster.ring.describe_placement(pair.placement);
        let reason = format!("{name} and {peer} differ ({placement})");
        reply.reasons.push(reason);
    }
    Some(PairStatus {
        node: name,
        peer,
        n: cx
            .cluster
            .ring
            .replicas_per_site(pair.placement)
            .fold(0, |sum: u8, (_, count)| sum.saturating_add(count)),
        equal,
        done: pair.is_initiator && repair_seq <= pair.repair_seq,
        agreed_ms_ago: pair.agreed_ms_ago,
        behind_keys: pair.behind_keys,
        moved_keys: pair.moved_keys,
        moved_bytes: pair.moved_bytes,
        trouble: Some(pair.last_error.clone()).filter(|why| !why.is_empty()),
    })
}
