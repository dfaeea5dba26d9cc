//! The replica's side of reads and writes: serves the requests of coordinators on other nodes.
//!
//! Each request takes two calls. The first submits a job to the local replica ([`merge_from_peer`],
//! [`on_fetch`]). When that job has ended, the node calls the second, which responds ([`send_write_ack`],
//! [`respond_to_fetch`]). The other functions resend a record that a peer lacks or has rejected.

use std::sync::Arc;

use bytes::Bytes;
use quorate_model::{
    gc_epoch::GcEpoch,
    storage::{RecordKey, format},
};
use quorate_ring::MemberId;
use quorate_runtime::{
    context::Cx,
    effect::{
        internal_message::{LocalWorkResult, MissingDeltaBase},
        observability_event::Event,
    },
    message::{Message, Overwrite, RpcId, TrafficClass, WriteAck, fetch_record::Fetch},
    operation_table::Operations,
    read_repair::MergedRecordForRepair,
    replica::{
        IncomingMerge, Job, JobRequester, JobResult, LocalRecord, OpHandle, ReadReplyOptions,
        Rejection, SkippedRead,
    },
};
use quorate_wire::Limit;

/// Starts to read this node's record of a key for a coordinator on another node. Responds immediately if the
/// coordinator has named a hash that this node remembers.
pub fn on_fetch(cx: &mut Cx<'_>, from: MemberId, id: RpcId, request: &Fetch) {
    if let Some(hash) = request.cached_hash
        && let Some(message) = cx.replica.confirm_hash(id, &request.key, hash)
    {
        let read = SkippedRead::Confirmed(hash);
        cx.out.emit_event(Event::ReadSkipped { key: request.key.clone(), read });
        return cx.out.send(from, TrafficClass::Data, message);
    }
    let options = ReadReplyOptions {
        digest_threshold: request.digest_threshold,
        cached_hash: request.cached_hash,
    };
    cx.submit_job_for_requester(JobRequester::PeerRead(from, id, options), &request.key, Job::Read);
}

/// Merges a record or a delta that another node has sent.
pub fn merge_from_peer(
    cx: &mut Cx<'_>,
    from: MemberId,
    id: RpcId,
    key: &RecordKey,
    record: Bytes,
    gc_epoch: GcEpoch,
    overwrite: Option<Overwrite>,
) {
    match format::decode_record_or_delta(key, &record) {
        Ok((decoded, base)) => {
            let merge = IncomingMerge::from_peer_record(decoded, record, gc_epoch);
            let job = Job::Merge(IncomingMerge { overwrite, ..merge.with_delta_base(base) });
            cx.submit_job_for_requester(JobRequester::Peer(from, id), key, job);
        }
        Err(_) => {
            cx.out.emit_event(Event::CorruptMessage { from });
            let verdict = WriteAck::Failed("the record was corrupt on arrival".to_owned());
            cx.out.send(from, TrafficClass::Data, Message::Replicated { id, verdict });
        }
    }
}

/// Tells a peer whether the local replica has stored or rejected the record that the peer sent.
pub fn send_write_ack(
    cx: &mut Cx<'_>,
    node: MemberId,
    id: RpcId,
    record_key: &RecordKey,
    done: JobResult,
) {
    let message = match done {
        // The cluster has not accepted this node's data directory yet, so its copies must not count
        // towards a quorum. A rejection makes the coordinator retry.
        JobResult::Stored { .. } if !cx.copies().may_acknowledge() => {
            write_ack_message(id, WriteAck::Overloaded(Limit::Unregistered))
        }
        JobResult::Stored { durable: true } => write_ack_message(id, WriteAck::Durable),
        JobResult::Stored { durable: false } => write_ack_message(id, WriteAck::Stored),
        JobResult::Rejected(Rejection::Limit(limit)) => {
            cx.out.emit_event(Event::Rejected { limit });
            write_ack_message(id, WriteAck::Overloaded(limit))
        }
        // The record was read before the latest tombstone GC. The sender must read it again.
        JobResult::Rejected(Rejection::StaleGcEpoch) => {
            cx.reject_stale_gc_epoch(node, record_key.token);
            write_ack_message(id, WriteAck::Overloaded(Limit::GcEpoch))
        }
        JobResult::Rejected(Rejection::BaseMissing) => {
            Message::BaseMissing { id, key: record_key.clone() }
        }
        JobResult::Rejected(rejection) => {
            write_ack_message(id, WriteAck::Failed(rejection.wire_name()))
        }
        JobResult::Read(_)
        | JobResult::Coordinated { .. }
        | JobResult::GcStarted(_)
        | JobResult::Strong(_) => return,
    };
    cx.out.send(node, TrafficClass::Data, message);
}

/// Starts to read this node's latest record, for a replica that lacks the base of a delta. It must be the
/// latest, because on a busy key the following deltas build on it.
pub fn on_missing_delta_base(cx: &mut Cx<'_>, from: MemberId, id: RpcId, key: &RecordKey) {
    cx.submit_job_for_requester(JobRequester::LaggingPeer(from, id), key, Job::ReadLatest);
}

/// Sends the whole record to a replica that lacks the base of a delta. `done` is the read of that record.
pub fn send_whole_record(
    cx: &mut Cx<'_>,
    operations: &mut Operations,
    node: MemberId,
    id: RpcId,
    record_key: &RecordKey,
    done: &JobResult,
) {
    // A record in a directory that is not accepted, or on a former owner, may hold a deleted value.
    let is_current = cx.copies().may_acknowledge() && cx.cluster.is_owned_here(record_key);
    let latest = if let JobResult::Read(LocalRecord::Present(stored)) = done
        && is_current
    {
        Some(Arc::clone(stored))
    } else {
        None
    };
    let missing = MissingDeltaBase { replica: node, id, latest };
    let sender = OpHandle::from_rpc_id(id);
    if operations.contains(sender) {
        operations.deliver_local_result(cx, sender, LocalWorkResult::MissingBase(missing));
    } else {
        repair_lagging_replica(cx, record_key, &missing);
    }
}

/// Sends the whole record as a read repair, because no write waits for this replica any more. The write has
/// usually reached its quorum without it, but the replica must not stay behind.
pub fn repair_lagging_replica(cx: &mut Cx<'_>, record_key: &RecordKey, missing: &MissingDeltaBase) {
    let node = missing.replica;
    if let Some(latest) = &missing.latest
        && cx.cluster.is_owned_by(node, record_key)
    {
        let record = MergedRecordForRepair {
            record_key,
            merged: &latest.record.version_set,
            bytes: &latest.bytes,
            gc_epoch: cx.replica.gc_epoch(record_key.token),
        };
        let rpc_timeout = cx.rpc_timeout(node);
        cx.repairs.start_replica_repair(cx.cluster, cx.out, node, record, None, rpc_timeout);
    }
}

/// Sends this node's copy of a record in response to a peer's `Fetch`.
pub fn respond_to_fetch(
    cx: &mut Cx<'_>,
    node: MemberId,
    id: RpcId,
    options: ReadReplyOptions,
    record_key: &RecordKey,
    done: JobResult,
) {
    let message = match done {
        JobResult::Read(state) => {
            let accepted = cx.is_local_copy_paxos_accepted(record_key, &state);
            cx.replica.build_read_reply(id, record_key, &state, options, accepted)
        }
        JobResult::Rejected(Rejection::Limit(limit)) => {
            cx.out.emit_event(Event::Rejected { limit });
            write_ack_message(id, WriteAck::Overloaded(limit))
        }
        JobResult::Rejected(_)
        | JobResult::Stored { .. }
        | JobResult::Coordinated { .. }
        | JobResult::GcStarted(_)
        | JobResult::Strong(_) => return,
    };
    cx.out.send(node, TrafficClass::Data, message);
}

/// Repeats a repair or a request that a peer has rejected because their rings differed.
pub fn resend_after_stale_epoch(
    cx: &mut Cx<'_>,
    operations: &mut Operations,
    from: MemberId,
    id: RpcId,
) {
    let rpc_timeout = cx.rpc_timeout(from);
    let resent = cx.repairs.resend(cx.cluster, cx.out, from, id, rpc_timeout);
    if !resent {
        operations.deliver_stale_epoch(cx, from, id);
    }
}

fn write_ack_message(id: RpcId, verdict: WriteAck) -> Message {
    Message::Replicated { id, verdict }
}
