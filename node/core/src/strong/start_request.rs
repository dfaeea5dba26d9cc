//! Starts reads and writes of strong keys, and decides whether this node proposes a write.
//!
//! Any owner of a key may propose. The owner that proposed last is preferred, because it can
//! continue its Paxos round and needs only one round trip. A client's write always gets a
//! [`ForwardOp`], which asks another owner if the first one rejects it or is slow. If that first owner
//! is this node, the validated write goes straight to the local proposer.
//!
//! If one site has a majority of the owners, they are preferred to all others.

use std::time::Duration;

use quorate_dynamo::{
    interface::validate::StrongWrite,
    put::forward::{ClientWrite, CoordinatorCandidates, ForwardOp},
};
use quorate_gossip::Instant;
use quorate_model::{
    quorum::Nodes,
    storage::{RecordKey, lost_range::CORRUPTION_ADVICE},
    versions::strong::apply,
};
use quorate_ring::MemberId;
use quorate_runtime::{
    cluster::{buckets::Bucket, hybrid_clock::cluster_time_unknown_error},
    context::{Cx, Origin},
    message::RpcId,
    operation_table::{Operation, Operations},
};
use quorate_wire::{ErrorBody, ErrorCode, Limit, Response, UpdateKind};

use super::{
    check_quorum_reachable,
    propose::{PendingWrite, ProposeOp},
    read::StrongReadOp,
    reproposal_request,
};

/// The time limit of a Paxos proposal that this node starts without a client's request.
const REPROPOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Starts a client's read. The result is not older than the `notifiers`' states.
pub(crate) fn read(
    cx: &mut Cx<'_>,
    origin: Origin,
    bucket: Bucket,
    record_key: RecordKey,
    notifiers: Nodes,
    deadline: Instant,
) -> Result<(), ErrorBody> {
    check_quorum_reachable(cx, &record_key)?;
    let handle = cx.out.new_op_handle();
    let op = StrongReadOp::start(cx, handle, origin, bucket, record_key, notifiers, deadline);
    cx.spawn(handle, op);
    Ok(())
}

/// Starts a validated write to a strong key. `original` is the client's request, in case another
/// owner must propose it.
pub(crate) fn write(
    cx: &mut Cx<'_>,
    operations: &mut Operations,
    origin: Origin,
    write: StrongWrite,
    original: ClientWrite,
    deadline: Instant,
) -> Result<(), ErrorBody> {
    if let Origin::Peer { node, rpc } = origin
        && !cx.cluster.owners(&write.record_key).contains(&cx.cluster.me)
    {
        // The two nodes have different rings. The rejection makes the node with the older ring learn
        // the newer ring.
        cx.reject_stale_config_epoch(node, rpc);
        return Ok(());
    }
    // If this node reaches too few owners, the error makes a forwarding node ask another owner.
    check_quorum_reachable(cx, &write.record_key)?;
    if let Origin::Peer { node, .. } = origin
        && (original.request.retry || !sender_bypassed_active_proposer(cx, node, &write.record_key))
    {
        return propose(cx, operations, origin, write, deadline);
    }
    let handle = cx.out.new_op_handle();
    let owners = CoordinatorCandidates::for_strong_key(cx, write.record_key.clone());
    let mut failover = ForwardOp::new(cx, handle, origin, original, owners, deadline);
    let Some((attempt, deadline)) = failover.try_coordinate_locally(cx) else {
        operations.register(handle, failover.start(cx)?);
        return Ok(());
    };
    operations.register(handle, failover);
    if let Err(error) = propose(cx, operations, attempt, write, deadline) {
        // Report the error as the result of the local attempt. `failover` then asks the next owner.
        cx.reply(attempt, Response::Error(error));
    }
    Ok(())
}

/// True if `sender` has avoided an owner that is busy proposing other nodes' writes to the key. Only owners
/// can see that, so this node forwards the write once more. An owner's write is never forwarded again.
fn sender_bypassed_active_proposer(cx: &Cx<'_>, sender: MemberId, key: &RecordKey) -> bool {
    cx.active_proposer(key).is_some_and(|active| {
        let owners = cx.cluster.owners(key);
        let mut preferred = owners.iter().take_while(|node| **node != cx.cluster.me);
        !owners.contains(&sender)
            && !cx.cluster.is_in_remote_site(active)
            && preferred.any(|node| *node == active)
    })
}

/// Hands a write to this node's proposer for its key, and starts that proposer if none is running.
fn propose(
    cx: &mut Cx<'_>,
    operations: &mut Operations,
    origin: Origin,
    write: StrongWrite,
    deadline: Instant,
) -> Result<(), ErrorBody> {
    if write.lacks_cluster_time {
        return Err(cluster_time_unknown_error());
    }
    if !cx.may_vote_in_paxos(&write.record_key) {
        let (name, key) = (cx.cluster.member_name(cx.cluster.me), &write.record_key);
        let (message, advice) = if cx.copies().has_gap_at(key) {
            (format!("{name} cannot vote on key {key}"), CORRUPTION_ADVICE)
        } else {
            let message = format!(
                "{name} cannot vote on strong keys yet: a node must register with a majority of all \
                 members after it starts, and must be rebuilt after losing its disk"
            );
            (message, "See `quorate cluster status`")
        };
        return Err(ErrorBody::new(ErrorCode::Unavailable, message)
            .not_applied()
            .with_advice(advice));
    }
    let adds_data = matches!(
        &write.command.update,
        apply::Update::Set(Some(_)) | apply::Update::Append(_) | apply::Update::Patch(_)
    );
    if adds_data && cx.cluster.host_status.disk_low {
        let message = "the disk of the coordinator is full";
        return Err(ErrorBody::overloaded(Limit::DiskFull, message).not_applied());
    }
    let pending = PendingWrite::new(origin, write.command, deadline);
    if let Some(key) = operations.strong_key_proposer(&write.record_key)
        && let Some(op) = operations.get::<ProposeOp>(key)
    {
        op.enqueue_write(pending);
        cx.out.activity.attach_op_to_request(key);
        let flow = op.next_wakeup();
        operations.reschedule_or_remove(key, flow);
        return Ok(());
    }
    let handle = cx.out.new_op_handle();
    let op = ProposeOp::start(cx, handle, write.record_key, pending);
    operations.register(handle, op);
    Ok(())
}

/// Makes an owner run Paxos again on a key's current state, without a client's request. That deletes an
/// expired value, and completes a Paxos round that its proposer has abandoned.
pub(crate) fn repropose_state(
    cx: &mut Cx<'_>,
    operations: &mut Operations,
    record_key: &RecordKey,
) {
    let Some(bucket) = cx.cluster.catalogue.find_strong_bucket(record_key.bucket) else {
        return;
    };
    let mut write = reproposal_request(&bucket, record_key, UpdateKind::Read, None);
    write.request.issued_ms = cx.cluster_time_ms().unwrap_or(0);
    // The reply goes to RPC id 0, which no operation has, so it is dropped.
    let origin = Origin::Peer { node: cx.cluster.me, rpc: RpcId(0) };
    let handle = cx.out.new_op_handle();
    let deadline = cx.now.mono + REPROPOSE_TIMEOUT;
    let owners = CoordinatorCandidates::for_strong_key(cx, record_key.clone());
    if let Ok(op) = ForwardOp::new(cx, handle, origin, write, owners, deadline).start(cx) {
        operations.register(handle, op);
    }
}

#[cfg(test)]
mod tests;
