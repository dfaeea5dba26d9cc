//! Decides whether a client's request is valid, and starts its operation.
//!
//! Roles, names, sizes, quorums and contexts are checked here, once. An operation starts only with
//! a plan that can work. Requests that change the ring or the buckets go to `rebalance` instead.

use bytes::Bytes;
use quorate_gossip::Instant;
use quorate_ring::NodeId;
use quorate_wire::{
    BucketRequest, Condition, ErrorBody, ErrorCode, GetRequest, KeysRequest, Limit, Request,
    Response, RingReply, Update, WriteRequest, request::SEEN_MAX,
};
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use crate::{
    cluster::{
        buckets::{Bucket, check_quorum},
        show_key,
    },
    message::{Message, Principal, Role},
    replica::Precondition,
    request::{
        KEY_BYTES_MAX, KEYS_PAGE_MAX,
        admin::{
            explain::ExplainOp,
            maintenance,
            status::{self, AllStatus},
        },
        forward::{ForwardOp, Route},
        forward_dedup::ForwardDedup,
        read::{Quorum, ReadOp, Wanted},
        scan::{self, ScanOp, parse_cursor},
        timing::Timing,
        write::{Plan, WriteOp},
    },
    runtime::{
        context::{Cx, Origin},
        operation::Operations,
    },
    storage::RecordKey,
    strong,
    versions::{Clock, Context, OpId},
};

/// The bytes that a request counts as, or the limit that refuses it.
pub(crate) fn admit(cx: &Cx<'_>, request: &Request, failed: bool) -> Result<usize, Limit> {
    let (bytes, _) = size(request);
    let refuses = |drains: Option<Instant>| {
        drains.is_some_and(|since| since + cx.limits.drain_grace <= cx.now.mono)
    };
    let drained = refuses(cx.cluster.drained) && is_data(request);
    if failed || drained || refuses(cx.cluster.stopping) {
        return Err(Limit::Draining);
    }
    if cx.limits.requests_max <= cx.load().requests {
        return Err(Limit::RequestsInFlight);
    }
    if cx.limits.request_bytes_max < cx.load().bytes + bytes {
        return Err(Limit::RequestBytesInFlight);
    }
    Ok(bytes)
}

/// The answer to a request that met a limit of this node.
pub(crate) fn refusal(limit: Limit, request: &Request) -> ErrorBody {
    let (_, outcome) = size(request);
    let message = format!("limit {limit} is reached on this node{outcome}");
    ErrorBody::overloaded(limit, message)
}

/// The bytes that a request counts as, and what its refusal says about its outcome.
fn size(request: &Request) -> (usize, &'static str) {
    match request {
        Request::Put(write) | Request::Delete(write) => (
            write.key.len() + write.value.as_ref().map_or(0, Bytes::len),
            "; nothing was applied",
        ),
        Request::Bucket(_) | Request::RingChange(_) => (0, "; nothing was changed"),
        Request::Get(_)
        | Request::Keys(_)
        | Request::Explain(_)
        | Request::Ring
        | Request::Status
        | Request::Maintenance(_) => (0, ""),
    }
}

/// True for requests that a client can send to any other node instead.
const fn is_data(request: &Request) -> bool {
    matches!(
        request,
        Request::Get(_) | Request::Put(_) | Request::Delete(_) | Request::Keys(_)
    )
}

fn invalid(message: impl Into<String>) -> ErrorBody {
    ErrorBody::new(ErrorCode::InvalidArgument, message)
}

/// Refuses a request for which the client lacks the role.
pub(crate) fn check_role(principal: &Principal, request: &Request) -> Result<(), ErrorBody> {
    let role = needed_role(request);
    if role <= principal.role {
        return Ok(());
    }
    let message = format!(
        "this needs the role {role:?}; {:?} has the role {:?}",
        principal.name, principal.role
    );
    Err(ErrorBody::new(ErrorCode::Denied, message.to_lowercase()))
}

fn needed_role(request: &Request) -> Role {
    match request {
        Request::Put(_) | Request::Delete(_) => Role::Write,
        Request::Bucket(bucket) if matches!(bucket.action, BucketRequest::Change { .. }) => {
            Role::Admin
        }
        Request::RingChange(change) if !change.action.is_query() => Role::Admin,
        Request::Get(_)
        | Request::Keys(_)
        | Request::Explain(_)
        | Request::Bucket(_)
        | Request::Ring
        | Request::Status
        | Request::RingChange(_) => Role::Read,
        Request::Maintenance(request) => maintenance::needed_role(&request.action),
    }
}

fn check_key(key: &[u8]) -> Result<(), ErrorBody> {
    if key.is_empty() || key.len() > KEY_BYTES_MAX {
        let length = key.len();
        return Err(invalid(format!(
            "a key is 1 to {KEY_BYTES_MAX} bytes long, not {length}"
        )));
    }
    Ok(())
}

/// Starts the operation of a request.
pub(crate) fn begin(
    cx: &mut Cx<'_>,
    operations: &mut Operations,
    origin: Origin,
    principal: &Principal,
    request: Request,
) -> Result<(), ErrorBody> {
    match request {
        Request::Get(get) => begin_get(cx, operations, origin, get),
        Request::Put(write) => begin_put(cx, operations, origin, principal, write),
        Request::Delete(write) => begin_delete(cx, operations, origin, principal, write),
        Request::Keys(keys) => begin_keys(cx, operations, origin, keys),
        Request::Maintenance(request) => maintenance::begin(cx, operations, origin, request),
        Request::Explain(explain) => {
            let (_, place) = place(cx, &explain.bucket, &explain.key)?;
            let key = cx.out.op_key();
            let deadline = cx.cluster.deadline(explain.timeout_ms);
            let op = ExplainOp::start(cx, key, origin, place, deadline);
            operations.run(key, op);
            Ok(())
        }
        Request::Status => {
            let members = status::members(cx.cluster);
            let asked = members.iter().map(|member| member.id).collect();
            let key = cx.out.op_key();
            let wait = cx.now.mono + cx.limits.status_wait;
            let op = AllStatus::survey(cx, key, Some(origin), asked, wait);
            operations.run(key, op);
            Ok(())
        }
        Request::Ring => {
            let reply = ring_reply(cx);
            cx.reply(origin, Response::Ring(reply));
            Ok(())
        }
        Request::Bucket(_) | Request::RingChange(_) => {
            Err(invalid("the ring and the buckets are changed elsewhere"))
        }
    }
}

/// The ring that requests are routed by.
pub(crate) fn ring_reply(cx: &Cx<'_>) -> RingReply {
    RingReply {
        ring: cx.cluster.routing_ring().to_bytes().into(),
        state: cx.cluster.config.phase,
        time_ms: cx.cluster_time_ms().unwrap_or(0),
    }
}

fn place(
    cx: &Cx<'_>,
    bucket: &str,
    key: &Bytes,
) -> Result<(Bucket, (RecordKey, Vec<NodeId>)), ErrorBody> {
    check_key(key)?;
    let bucket = cx.cluster.catalogue.find(bucket)?;
    let place = cx.cluster.locate(&bucket, key);
    Ok((bucket, place))
}

fn begin_get(
    cx: &mut Cx<'_>,
    operations: &mut Operations,
    origin: Origin,
    get: GetRequest,
) -> Result<(), ErrorBody> {
    let (bucket, place) = place(cx, &get.bucket, &get.key)?;
    if bucket.is_strong() {
        return strong::begin::begin_get(cx, operations, origin, (bucket, place), &get);
    }
    let info = &bucket.info;
    let r = get.r.unwrap_or(info.r);
    let pr = get.pr.unwrap_or(info.pr);
    check_quorum("r", r, 1, info.n)?;
    check_quorum("pr", pr, 0, info.n)?;
    let seen = seen(cx, &bucket, &get)?;
    let key = cx.out.op_key();
    let deadline = cx.cluster.deadline(get.timeout_ms);
    let quorum = Quorum {
        all: r,
        primaries: pr,
        sloppy: info.sloppy,
        trusts_absence: true,
    };
    let wanted = Wanted { quorum, seen };
    if let Some(op) = ReadOp::client(cx, key, origin, wanted, place, deadline) {
        operations.run(key, op);
    }
    Ok(())
}

fn begin_put(
    cx: &mut Cx<'_>,
    operations: &mut Operations,
    origin: Origin,
    principal: &Principal,
    write: WriteRequest,
) -> Result<(), ErrorBody> {
    if write.value.is_none() {
        return Err(invalid("a put needs a value"));
    }
    let deadline = cx.cluster.deadline(write.timeout_ms);
    begin_write(cx, operations, origin, principal, (write, false), deadline)
}

fn begin_delete(
    cx: &mut Cx<'_>,
    operations: &mut Operations,
    origin: Origin,
    principal: &Principal,
    write: WriteRequest,
) -> Result<(), ErrorBody> {
    if write.value.is_some() {
        return Err(invalid("a delete has no value"));
    }
    let deadline = cx.cluster.deadline(write.timeout_ms);
    begin_write(cx, operations, origin, principal, (write, false), deadline)
}

/// Handles a write that a peer has forwarded, because this node is a replica or a fallback.
pub(crate) fn begin_forwarded(
    cx: &mut Cx<'_>,
    operations: &mut Operations,
    dedup: &mut ForwardDedup,
    from: NodeId,
    message: Message,
) {
    let Message::Forward {
        id: rpc,
        principal,
        budget,
        write,
        is_fallback,
        generation,
    } = message
    else {
        return;
    };
    if !dedup.is_new(from, rpc, budget) {
        return;
    }
    let deadline = cx.now.mono + budget.min(cx.limits.timeout_max);
    let origin = Origin::Peer { node: from, rpc };
    if let Ok(bucket) = cx.cluster.catalogue.find(&write.bucket) {
        let token = cx.cluster.locate(&bucket, &write.key).0.token;
        if generation < cx.replica.generation(token) {
            cx.tell_behind(from, token);
            return cx.refuse_stale(from, rpc);
        }
    }
    if let Err(error) = begin_write(
        cx,
        operations,
        origin,
        &principal,
        (write, is_fallback),
        deadline,
    ) {
        cx.reply(origin, Response::Error(error));
    }
}

/// True if this node reaches another possible coordinator.
fn reaches_another(cx: &Cx<'_>, plan: &Plan) -> bool {
    let me = cx.cluster.me;
    let is_up = |node: &NodeId| *node != me && cx.cluster.reaches(*node);
    plan.replicas.iter().any(is_up)
        || (plan.sloppy && cx.cluster.fallbacks(&plan.address).iter().any(is_up))
}

fn begin_write(
    cx: &mut Cx<'_>,
    operations: &mut Operations,
    origin: Origin,
    principal: &Principal,
    (mut write, is_fallback): (WriteRequest, bool),
    deadline: Instant,
) -> Result<(), ErrorBody> {
    let (bucket, place) = place(cx, &write.bucket, &write.key)?;
    if bucket.is_strong() {
        let context = context(cx, &bucket, &write)?;
        let (place, write) = ((bucket, place), (write, context));
        return strong::begin::begin_write(
            cx, operations, origin, principal, place, write, deadline,
        );
    }
    let mut plan = plan(cx, principal, &write, (bucket, place), deadline)?;
    if cx.cluster_time_ms().is_some() {
        // Keep the time of the first attempt: for every coordinator, this is one operation.
        write.issued_ms = plan.issued_ms;
        write.expires_at_ms = plan.expires_at_ms;
        write.retry = plan.retry;
    }
    let key = cx.out.op_key();
    let is_owner = plan.replicas.contains(&cx.cluster.me);
    if is_fallback && !is_owner {
        plan.fallback_for = plan.absent(cx);
    }
    // Another node may have room on its disk, or know the time.
    let lacks_room = cx.cluster.surroundings.disk_low && write.value.is_some();
    let hands_on = (lacks_room || plan.lacks_time)
        && matches!(origin, Origin::Client { .. })
        && reaches_another(cx, &plan);
    if (is_owner && !hands_on) || plan.fallback_for.is_some() {
        let mut spawned = Vec::new();
        let is_client = matches!(origin, Origin::Client { .. });
        let request = is_client.then(|| Box::new((principal.clone(), write)));
        if let Some(op) = WriteOp::start(cx, key, origin, (plan, request), &mut spawned) {
            operations.run(key, op);
        }
        operations.spawn(spawned);
        return Ok(());
    }
    if let Origin::Peer { node, rpc } = origin {
        // The two rings differ. After the refusal, the node with the older one learns the
        // newer.
        cx.refuse_stale(node, rpc);
        return Ok(());
    }
    let route = Route {
        address: plan.address,
        replicas: plan.replicas,
        sloppy: plan.sloppy,
        is_strong: false,
    };
    let op = ForwardOp::start(cx, key, origin, principal.clone(), (write, route), deadline);
    if let Some(op) = op {
        operations.run(key, op);
    }
    Ok(())
}

fn plan(
    cx: &Cx<'_>,
    principal: &Principal,
    write: &WriteRequest,
    (bucket, (address, replicas)): strong::Place,
    deadline: Instant,
) -> Result<Plan, ErrorBody> {
    let info = &bucket.info;
    if write.update != Update::Set || write.if_version.is_some() {
        let name = &info.name;
        return Err(invalid(format!(
            "bucket {name:?} is not strong: it knows no versions, increment or append"
        )));
    }
    let size = write.value.as_ref().map_or(0, Bytes::len);
    let most = info.value_bytes_max as usize;
    if most < size {
        return Err(invalid(format!(
            "a value in bucket {:?} has at most {} bytes, not {size}",
            info.name, info.value_bytes_max
        )));
    }
    let (w, pw) = (write.w.unwrap_or(info.w), write.pw.unwrap_or(info.pw));
    check_quorum("w", w, 1, info.n)?;
    check_quorum("pw", pw, 0, info.n)?;
    let id: [u8; 16] = write.op_id[..]
        .try_into()
        .map_err(|_| invalid("an operation id is 16 bytes long"))?;
    let context = context(cx, &bucket, write)?;
    let precondition = match write.condition {
        Condition::None => Precondition::None,
        Condition::IfMatch if write.context.is_none() => {
            return Err(invalid("if-match needs a context"));
        }
        Condition::IfMatch => Precondition::Match,
        Condition::IfAbsent => Precondition::Absent,
    };
    let timing = Timing::of(cx, &bucket, write, u128::from_be_bytes(id));
    Ok(Plan {
        others: cx.cluster.others(&address),
        address,
        replicas,
        op: OpId {
            principal: xxh3_64(principal.name.as_bytes()),
            id: u128::from_be_bytes(id),
        },
        request_hash: request_hash(write),
        context,
        value: write.value.clone(),
        expires_at_ms: timing.expires_at_ms,
        lacks_time: timing.lacks_time,
        precondition,
        retry: timing.retry,
        issued_ms: timing.issued_ms,
        w,
        pw,
        sloppy: write.sloppy.unwrap_or(info.sloppy),
        fallback_for: None,
        deadline,
        bucket,
    })
}

fn context(cx: &Cx<'_>, bucket: &Bucket, write: &WriteRequest) -> Result<Context, ErrorBody> {
    let sealed = write.context.as_ref();
    let opened = sealed.map(|sealed| open(cx, bucket, &write.key, sealed));
    Ok(opened.transpose()?.unwrap_or_default())
}

/// The clock of everything that a reader has seen of its key.
fn seen(cx: &Cx<'_>, bucket: &Bucket, get: &GetRequest) -> Result<Clock, ErrorBody> {
    if get.seen.len() > SEEN_MAX {
        let count = get.seen.len();
        return Err(invalid(format!(
            "a get brings at most {SEEN_MAX} contexts, not {count}"
        )));
    }
    let mut seen = Clock::new();
    for sealed in &get.seen {
        seen.join(&open(cx, bucket, &get.key, sealed)?.clock);
    }
    Ok(seen)
}

fn open(cx: &Cx<'_>, bucket: &Bucket, key: &Bytes, sealed: &[u8]) -> Result<Context, ErrorBody> {
    let opened =
        cx.cluster
            .context_key
            .open(cx.cluster.id, &cx.cluster.record_key(bucket, key), sealed);
    opened.map_err(|error| {
        let key = show_key(key);
        let message = format!("bad context for key {key}: {error}; read the key again");
        ErrorBody::new(ErrorCode::BadContext, message)
    })
}

fn begin_keys(
    cx: &mut Cx<'_>,
    operations: &mut Operations,
    origin: Origin,
    keys: KeysRequest,
) -> Result<(), ErrorBody> {
    let bucket = cx.cluster.catalogue.find(&keys.bucket)?;
    let r = keys.r.unwrap_or(bucket.info.r);
    check_quorum("r", r, 1, bucket.info.n)?;
    if keys.limit == 0 || keys.limit > KEYS_PAGE_MAX {
        return Err(invalid(format!(
            "limit is 1 to {KEYS_PAGE_MAX}, not {}",
            keys.limit
        )));
    }
    let after = if keys.cursor.is_empty() {
        None
    } else {
        Some(parse_cursor(bucket.id, keys.cursor).ok_or_else(|| invalid("that is not a cursor"))?)
    };
    let key = cx.out.op_key();
    let deadline = cx.cluster.deadline(keys.timeout_ms);
    let range = scan::Wanted {
        bucket,
        r,
        prefix: keys.prefix,
        limit: keys.limit as usize,
        after,
    };
    let op = ScanOp::start(cx, key, origin, range, deadline);
    operations.run(key, op);
    Ok(())
}

/// Distinguishes a retry from another request with the same operation id. Never zero.
fn request_hash(write: &WriteRequest) -> u64 {
    let mut hash = Xxh3::new();
    let value = write.value.as_deref();
    hash.update(&[u8::from(value.is_some()), u8::from(write.context.is_some())]);
    hash.update(&(value.map_or(0, <[u8]>::len) as u64).to_le_bytes());
    hash.update(value.unwrap_or_default());
    hash.update(write.context.as_deref().unwrap_or_default());
    hash.digest().max(1)
}

#[cfg(test)]
mod tests;
