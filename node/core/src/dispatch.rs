//! The entry point for client requests: applies admission control and starts the matching operation.
//!
//! The bucket's mode selects the protocol of a read or write: Dynamo's quorums, or Paxos (`strong`). Changes
//! to the ring or to bucket definitions go to `ring_changes` and `agreement` instead.

use bytes::Bytes;
use quorate_dynamo::{
    interface::validate::{
        ValidWrite, WriteSource, invalid_argument_error, resolve_bucket_and_key, validate,
    },
    put::{
        forward::{ClientWrite, ForwardDedup},
        start::coordinate_or_forward,
    },
};
use quorate_gossip::Instant;
use quorate_ring::MemberId;
use quorate_runtime::{
    context::{Cx, Origin, RequestUrgency},
    message::{BucketId, ForwardRequest, Principal, RpcId},
    operation_table::Operations,
};
use quorate_wire::{
    ErrorBody, ErrorCode, KeysRequest, Limit, QueryRequest, Request, Response, RingReply,
    WriteRequest, frame::VALUE_BYTES_MAX,
};

use crate::{
    admin::{explain_key::ExplainOp, maintenance, status},
    feeds::{long_poll::LongPollOp, page_coordinator::FeedPageOp},
    queries::{key_listing::ListingOp, query::QueryOp, swept_get::SweptGetOp},
    read, strong, write_batch,
};

/// Applies admission control. Returns the request's bytes for the memory limit, or the limit it exceeds.
pub(crate) fn check_admission_limits(
    cx: &Cx<'_>,
    request: &Request,
    failed: bool,
) -> Result<usize, Limit> {
    let (bytes, _) = request_bytes_and_rejection_note(request);
    let rejects = |drains: Option<Instant>| {
        drains.is_some_and(|since| since + cx.limits.drain_grace <= cx.now.mono)
    };
    let drained = rejects(cx.cluster.drained_since) && is_data_request(request);
    if failed || drained || rejects(cx.cluster.stopping_since) {
        return Err(Limit::Draining);
    }
    let waits = classify_urgency(cx, request) == RequestUrgency::LongPoll;
    if waits && cx.open_requests().waiters >= cx.limits.waiters_max {
        return Err(Limit::Waiters);
    }
    if !waits && cx.open_requests().requests >= cx.limits.requests_max {
        return Err(Limit::RequestsInFlight);
    }
    if is_data_request(request) && cx.open_requests().bytes + bytes > cx.limits.request_bytes_max {
        return Err(Limit::RequestBytesInFlight);
    }
    Ok(bytes)
}

/// Classifies a new request as a long poll, background work, or latency-sensitive.
pub(crate) const fn classify_urgency(cx: &Cx<'_>, request: &Request) -> RequestUrgency {
    if matches!(request, Request::Wait(_) | Request::Feed(_)) {
        RequestUrgency::LongPoll
    } else if matches!(request, Request::Get(get) if get.background)
        || matches!(request, Request::Keys(keys) if keys.background)
    {
        RequestUrgency::Background
    } else {
        RequestUrgency::Urgent(cx.now.mono)
    }
}

/// Returns the error for a request that is rejected by one of this node's limits.
pub(crate) fn overload_error(limit: Limit, request: &Request) -> ErrorBody {
    let (_, outcome) = request_bytes_and_rejection_note(request);
    let message = format!("limit {limit} is reached on this node");
    ErrorBody::overloaded(limit, message).with_outcome_text(outcome)
}

/// Returns the bytes that a request counts against the memory limit, and the suffix of its error message in
/// case it is rejected.
fn request_bytes_and_rejection_note(request: &Request) -> (usize, &'static str) {
    match request {
        Request::Put(write) | Request::Delete(write) => (
            write.key.len() + write.sort_key().len() + write.value.as_ref().map_or(0, Bytes::len),
            "; nothing was applied",
        ),
        // A restored key may be larger than the whole limit. The server has reserved memory for all of it.
        Request::Restore(write) => (
            write.value.as_ref().map_or(0, Bytes::len).min(VALUE_BYTES_MAX),
            "; nothing was applied",
        ),
        Request::WriteBatch(batch) => (batch.payload_size(), "; nothing was applied"),
        Request::Bucket(_) | Request::RingChange(_) | Request::Access(_) => {
            (0, "; nothing was changed")
        }
        Request::Get(_)
        | Request::Keys(_)
        | Request::Query(_)
        | Request::Wait(_)
        | Request::Feed(_)
        | Request::Explain(_)
        | Request::Ring
        | Request::Status
        | Request::Maintenance(_) => (0, "; nothing was applied"),
    }
}

/// True for the reads and writes of applications, which a client can send to any other node instead.
const fn is_data_request(request: &Request) -> bool {
    matches!(
        request,
        Request::Get(_)
            | Request::Put(_)
            | Request::Delete(_)
            | Request::Restore(_)
            | Request::WriteBatch(_)
            | Request::Keys(_)
            | Request::Query(_)
            | Request::Wait(_)
            | Request::Feed(_)
    )
}

/// Starts the operation of a request.
pub(crate) fn dispatch_request(
    cx: &mut Cx<'_>,
    operations: &mut Operations,
    origin: Origin,
    principal: &Principal,
    request: Request,
) -> Result<(), ErrorBody> {
    let mut client_write = |request: WriteRequest, source| {
        let deadline = cx.cluster.request_deadline(request.timeout_ms);
        let principal = principal.clone();
        let write = Box::new(ClientWrite { principal, request });
        begin_write(cx, operations, origin, write, source, deadline)
    };
    match request {
        Request::Get(request) if let Some(coverage) = request.coverage => {
            SweptGetOp::start(cx, origin, &request, coverage)
        }
        Request::Get(request) => {
            read::start_get(cx, origin, &request, cx.cluster.request_deadline(request.timeout_ms))
        }
        Request::Put(write) => client_write(write, WriteSource::Put),
        Request::Delete(write) => client_write(write, WriteSource::Delete),
        Request::Restore(write) => client_write(write, WriteSource::Restore),
        Request::WriteBatch(request) => {
            write_batch::start_write_batch(cx, operations, origin, principal, request);
            Ok(())
        }
        Request::Keys(request) => {
            let handle = cx.out.new_op_handle();
            let op = start_in_generation_of_cursor(
                cx,
                &request.bucket,
                &request.cursor,
                |cx, bucket| {
                    let request = KeysRequest { bucket, ..request.clone() };
                    ListingOp::start(cx, handle, origin, request)
                },
            )?;
            operations.register(handle, op);
            Ok(())
        }
        Request::Query(request) => {
            let handle = cx.out.new_op_handle();
            let deadline = cx.cluster.request_deadline(request.timeout_ms);
            let op = start_in_generation_of_cursor(
                cx,
                &request.bucket,
                &request.cursor,
                |cx, bucket| {
                    let request = QueryRequest { bucket, ..request.clone() };
                    QueryOp::start(cx, handle, origin, &request, deadline)
                },
            )?;
            operations.register(handle, op);
            Ok(())
        }
        Request::Wait(request) => {
            let handle = cx.out.new_op_handle();
            operations.register(handle, LongPollOp::start(cx, handle, origin, *request)?);
            Ok(())
        }
        Request::Feed(request) => {
            let handle = cx.out.new_op_handle();
            operations.register(handle, FeedPageOp::start(cx, handle, origin, request)?);
            Ok(())
        }
        Request::Maintenance(request) => {
            maintenance::start_maintenance_request(cx, origin, request)
        }
        Request::Explain(explain) => {
            let (_, record_key) =
                resolve_bucket_and_key(cx, &explain.bucket, &explain.key, explain.sort.as_deref())?;
            let handle = cx.out.new_op_handle();
            let deadline = cx.cluster.request_deadline(explain.timeout_ms);
            let op = ExplainOp::start(cx, handle, origin, record_key, deadline);
            operations.register(handle, op);
            Ok(())
        }
        Request::Status => {
            status::start_status_poll(cx, origin);
            Ok(())
        }
        Request::Ring => {
            let reply = routing_ring_reply(cx);
            cx.reply(origin, Response::Ring(reply));
            Ok(())
        }
        Request::Bucket(_) | Request::RingChange(_) | Request::Access(_) => {
            Err(invalid_argument_error("configuration changes cannot be handled as data requests"))
        }
    }
}

/// Calls `start` on the bucket `name`, and then on its hidden generations until one accepts the cursor. So a
/// listing or query continues in the generation in which it began, even after a bulk load's swap.
fn start_in_generation_of_cursor<T>(
    cx: &mut Cx<'_>,
    name: &str,
    cursor: &Bytes,
    start: impl Fn(&mut Cx<'_>, String) -> Result<T, ErrorBody>,
) -> Result<T, ErrorBody> {
    let catalogue = &cx.cluster.catalogue;
    let mut started = start(cx, name.to_owned());
    for hidden in catalogue.hidden_generation_ids(name).filter_map(|id| catalogue.name(id)) {
        if cursor.is_empty()
            || !matches!(&started, Err(error) if error.code == ErrorCode::InvalidArgument)
        {
            break;
        }
        started = start(cx, hidden.to_owned());
    }
    started
}

/// Returns the ring by which clients route their requests.
pub(crate) fn routing_ring_reply(cx: &Cx<'_>) -> RingReply {
    RingReply {
        ring: cx.cluster.ring_for_client_routing().to_bytes().into(),
        state: cx.cluster.config.phase,
        time_ms: cx.cluster_time_ms().unwrap_or(0),
    }
}

/// Starts a write that a peer has forwarded to this node, as an owner or as a fallback.
pub(crate) fn begin_forwarded_write(
    cx: &mut Cx<'_>,
    operations: &mut Operations,
    dedup: &mut ForwardDedup,
    from: MemberId,
    request: ForwardRequest,
) {
    let ForwardRequest {
        id: rpc,
        principal,
        time_left,
        bucket: bucket_id,
        write,
        is_fallback,
        gc_epoch,
        trace,
    } = request;
    if !dedup.is_first_delivery(from, rpc, time_left) {
        return;
    }
    let deadline = cx.now.mono + time_left.min(cx.limits.timeout_max);
    let origin = Origin::Peer { node: from, rpc };
    if let Ok(bucket) = cx.cluster.catalogue.find(&write.bucket) {
        if bucket.id != bucket_id {
            return reject_bucket_mismatch(cx, from, rpc, bucket_id);
        }
        let token = cx.cluster.record_key(&bucket, &write.key, &[]).token;
        // The sender's GC epoch is outdated: it has missed a round of tombstone GC. Reject the write, which
        // might resurrect a deleted value.
        if gc_epoch < cx.replica.gc_epoch(token) {
            cx.reject_stale_gc_epoch(from, token);
            return cx.reject_stale_config_epoch(from, rpc);
        }
    }
    cx.out.activity.begin_forwarded_write(
        cx.now,
        from,
        rpc,
        &principal,
        &write,
        trace.map(|parent| *parent),
    );
    let write = Box::new(ClientWrite { principal, request: write });
    let source = WriteSource::Forwarded { is_fallback };
    if let Err(error) = begin_write(cx, operations, origin, write, source, deadline) {
        cx.reply(origin, Response::Error(error));
    }
    cx.out.activity.clear_current_request();
}

/// Rejects a forwarded write whose bucket name resolves here to another id than `bucket_id`. An old write
/// must not enter a recreated or swapped bucket, and a new write must not be lost in the replaced one.
fn reject_bucket_mismatch(cx: &mut Cx<'_>, from: MemberId, rpc: RpcId, bucket_id: BucketId) {
    if cx.cluster.catalogue.info(bucket_id).is_some() {
        // One of the two nodes has not yet adopted a swap of bucket generations.
        cx.send_config(from);
    } else if !cx.cluster.catalogue.is_dropped(bucket_id) {
        return cx.reject_stale_config_epoch(from, rpc);
    }
    let message = "the bucket was dropped and recreated, or swapped";
    let error =
        ErrorBody::new(ErrorCode::Unavailable, message).not_applied().with_advice("Try again");
    cx.reply(Origin::Peer { node: from, rpc }, Response::Error(error));
}

/// Validates a write, and passes it to the protocol of its bucket.
fn begin_write(
    cx: &mut Cx<'_>,
    operations: &mut Operations,
    origin: Origin,
    mut original: Box<ClientWrite>,
    source: WriteSource,
    deadline: Instant,
) -> Result<(), ErrorBody> {
    match validate(cx, &original.principal, &mut original.request, source)? {
        ValidWrite::Eventual(write) => {
            coordinate_or_forward(cx, operations, origin, write, original, source, deadline)
        }
        ValidWrite::Strong(write) => {
            strong::start_request::write(cx, operations, origin, write, *original, deadline)
        }
    }
}

#[cfg(test)]
mod tests;
