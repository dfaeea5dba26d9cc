//! Probes the latency of slow replicas. Reads avoid them, and would otherwise never notice their recovery.

use quorate_model::{
    quorum::{Nodes, Quorum},
    storage::RecordKey,
};
use quorate_ring::MemberId;
use quorate_runtime::{
    context::Cx,
    message::{TrafficClass, fetch_record::Fetch, rpc::RpcRequest as _},
};

/// Sends a read to a replica that has had no recent requests, only to measure its latency.
pub fn probe_slow_replica(cx: &mut Cx<'_>, record_key: &RecordKey, quorum: &Quorum) {
    let now = cx.now.mono;
    let is_up = |node: &MemberId| *node != cx.cluster.me && cx.cluster.can_reach(*node);
    let up: Nodes = quorum.voters().filter(is_up).collect();
    let Some(node) = cx.latencies.first_peer_due_for_probe(&up, now) else {
        return;
    };
    let rpc = cx.out.new_background_op_handle().first_rpc_id();
    cx.latencies.record_probe_sent(node, rpc, now);
    let fetch = Fetch { key: record_key.clone(), digest_threshold: Some(0), cached_hash: None };
    let message = fetch.message(rpc, cx.cluster.ring.epoch());
    cx.out.send(node, TrafficClass::Data, message);
}
