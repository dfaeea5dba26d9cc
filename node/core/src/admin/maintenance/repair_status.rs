//! Asks every member for the state of its anti-entropy with each peer, and compares the responses.
//!
//! Each node reports for itself; an unresponsive node counts as not synchronised. The Merkle root hashes
//! of two nodes are taken at slightly different moments, so they may differ during writes although
//! nothing is wrong. `quorate_wire::ConvergenceTracker` draws a conclusion from several replies.

use quorate_ring::{NodeId, Placement};
use quorate_runtime::{
    context::Cx,
    message::anti_entropy::{AskRoots, MerkleRoots, PeerSyncReport},
    scatter_gather::ScatterGather,
};
use quorate_wire::{MaintenanceReply, PairStatus, RepairReport, Response};
use xxhash_rust::xxh3::xxh3_64;

/// Maximum number of reasons that a reply gives for replicas not being in sync.
const OUT_OF_SYNC_REASONS_MAX: usize = 20;

/// Builds the report. If `placement` is given, it covers only the buckets with that placement.
pub(super) fn build_sync_report(
    cx: &Cx<'_>,
    responses: &ScatterGather<AskRoots>,
    placement: Option<Placement>,
) -> Response {
    let is_settled = |(_, roots): (NodeId, &MerkleRoots)| roots.ready && roots.hints == 0;
    let add_lag = |longest: u64, (_, roots): (NodeId, &MerkleRoots)| {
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
    for node in responses.called_nodes() {
        let name = cx.cluster.node_name(node);
        let Some(roots) = responses.response(node) else {
            reply.reasons.push(format!("{name} is not responding"));
            reply.silent.push(name);
            continue;
        };
        reply.hints += roots.hints;
        if roots.hints > 0 {
            let hints = roots.hints;
            reply.reasons.push(format!("{name} holds {hints} hints"));
        }
        if !roots.ready {
            let reason = format!("{name} is still scanning its data");
            reply.reasons.push(reason);
        }
        for pair in &roots.pairs {
            if placement.is_none_or(|only| only == pair.placement) {
                add_replica_pair_report(cx, node, pair, roots.repair_seq, responses, &mut reply);
            }
        }
    }
    reply.converged = reply.reasons.is_empty();
    reply.reasons.truncate(OUT_OF_SYNC_REASONS_MAX);
    Response::Maintenance(MaintenanceReply::Repair(reply))
}

/// Adds `node`'s report on one pair of replicas to the reply.
fn add_replica_pair_report(
    cx: &Cx<'_>,
    node: NodeId,
    pair: &PeerSyncReport,
    repair_seq: u64,
    responses: &ScatterGather<AskRoots>,
    reply: &mut RepairReport,
) {
    let theirs = responses.response(pair.peer);
    let mirror = theirs.and_then(|theirs| {
        let mut pairs = theirs.pairs.iter();
        pairs.find(|their| their.peer == node && their.placement == pair.placement)
    });
    let equal = mirror.is_some_and(|mirror| mirror.root == pair.root);
    // Both nodes of a pair report on it. Prefer the report of the node that initiates their anti-entropy.
    if !pair.is_initiator && mirror.is_some() {
        return;
    }
    let name = cx.cluster.node_name(node);
    let peer = cx.cluster.node_name(pair.peer);
    if !equal && theirs.is_some() {
        let placement = cx.cluster.ring.describe_placement(pair.placement);
        let reason = format!("{name} and {peer} differ ({placement})");
        reply.reasons.push(reason);
    }
    reply.pairs.push(PairStatus {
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
    });
}
