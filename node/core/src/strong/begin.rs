//! Starts requests on strong keys.
//!
//! A write is forwarded to an owner of its key, which proposes it (`propose`). That is this node
//! itself if it is an owner and no other one has proposed lately: an owner that continues its own
//! round needs only one round trip. A read asks the owners directly (`read`), and becomes a proposal
//! if they do not agree.

use std::time::Duration;

use bytes::Bytes;
use quorate_gossip::Instant;
use quorate_wire::{
    Condition as Wanted, ErrorBody, ErrorCode, GetRequest, Limit, Update as Kind, WriteRequest,
};
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use super::{
    Place, out_of_reach,
    propose::{Ask, ProposeOp},
    read::{self, StrongReadOp},
};
use crate::{
    cluster::{buckets::Bucket, hybrid_clock::no_time},
    message::{Principal, RpcId},
    request::{
        forward::{ForwardOp, Route},
        timing::{LATE_MS, time_in_id},
    },
    runtime::{
        context::{Cx, Origin},
        operation::Operations,
    },
    storage::RecordKey,
    versions::{
        Context, OpId, Stamp,
        strong::apply::{Anchor, Command, Condition, Update},
    },
};

/// How far the time in an operation id may be ahead, in milliseconds.
const AHEAD_MAX_MS: u64 = 20_000;
/// How long the owners of a key have to agree without a client.
const SETTLING: Duration = Duration::from_secs(5);

fn invalid(message: impl Into<String>) -> ErrorBody {
    ErrorBody::new(ErrorCode::InvalidArgument, message)
}

fn no_quorums(bucket: &Bucket, wanted: bool) -> Result<(), ErrorBody> {
    if wanted {
        let name = &bucket.info.name;
        return Err(invalid(format!(
            "bucket {name:?} is strong: a majority of the replicas decides, so there are no quorum \
             options"
        )));
    }
    Ok(())
}

/// Starts a read.
pub(crate) fn begin_get(
    cx: &mut Cx<'_>,
    operations: &mut Operations,
    origin: Origin,
    place: Place,
    get: &GetRequest,
) -> Result<(), ErrorBody> {
    no_quorums(&place.0, get.r.is_some() || get.pr.is_some())?;
    if let Some(error) = out_of_reach(cx, &place) {
        return Err(error);
    }
    let key = cx.out.op_key();
    let deadline = cx.cluster.deadline(get.timeout_ms);
    let op = StrongReadOp::start(cx, key, origin, place, deadline);
    operations.run(key, op);
    Ok(())
}

/// Starts a write: forwards that of a client, proposes that of another node.
pub(crate) fn begin_write(
    cx: &mut Cx<'_>,
    operations: &mut Operations,
    origin: Origin,
    principal: &Principal,
    place: Place,
    (write, context): (WriteRequest, Context),
    deadline: Instant,
) -> Result<(), ErrorBody> {
    let mut command = command(cx, principal, &place.0, &write, &context)?;
    if let Origin::Client { .. } = origin {
        let internal = matches!(write.update, Kind::Read | Kind::Expire);
        if internal {
            return Err(invalid("clients read with a get"));
        }
        if let Some(error) = out_of_reach(cx, &place) {
            return Err(error);
        }
        forward(cx, operations, origin, principal, place, write, deadline);
        return Ok(());
    }
    let Origin::Peer { node, rpc } = origin else {
        return Ok(());
    };
    // In a partial cut, the forwarding node may know another owner that reaches a majority.
    let is_cut_off = out_of_reach(cx, &place);
    let (bucket, (address, owners)) = place;
    if !owners.contains(&cx.cluster.me) {
        cx.refuse_stale(node, rpc);
        return Ok(());
    }
    if let Some(error) = is_cut_off {
        return Err(error);
    }
    command.expires_at_ms = expiry(cx, &bucket, &write)?;
    if !cx.may_vote(&address) {
        let message = "this node does not vote yet, since it was started or rebuilt just now";
        return Err(ErrorBody::new(ErrorCode::Unavailable, message));
    }
    let adds = matches!(&command.update, Update::Set(Some(_)) | Update::Append(_));
    if adds && cx.cluster.surroundings.disk_low {
        let message = "the disk of the coordinator is full; nothing was applied";
        return Err(ErrorBody::overloaded(Limit::DiskFull, message));
    }
    let ask = Ask::new(origin, command, deadline);
    if let Some(key) = operations.proposer(&address)
        && let Some(op) = operations.get::<ProposeOp>(key)
    {
        op.join(ask);
        let flow = crate::runtime::operation::Operation::wait(op);
        operations.settle(key, flow);
        return Ok(());
    }
    let key = cx.out.op_key();
    let op = ProposeOp::start(cx, key, bucket, (address, owners), ask);
    operations.run(key, op);
    Ok(())
}

/// Makes the owners of a key agree on its state anew, without a client. An expired value is deleted.
pub(crate) fn settle(cx: &mut Cx<'_>, operations: &mut Operations, address: &RecordKey) {
    let Some(bucket) = cx.cluster.catalogue.strong(address.bucket) else {
        return;
    };
    let write = read::again(&bucket, address, Kind::Read, None);
    let owners = cx.cluster.owners(address);
    // The answer has no recipient.
    let origin = Origin::Peer {
        node: cx.cluster.me,
        rpc: RpcId(0),
    };
    let deadline = cx.now.mono + SETTLING;
    let place = (bucket, (address.clone(), owners));
    forward(
        cx,
        operations,
        origin,
        &read::nobody(),
        place,
        write,
        deadline,
    );
}

/// Forwards a request to the owner that proposes it.
fn forward(
    cx: &mut Cx<'_>,
    operations: &mut Operations,
    origin: Origin,
    principal: &Principal,
    (_, (address, replicas)): Place,
    mut write: WriteRequest,
    deadline: Instant,
) {
    if write.issued_ms == 0 && !write.retry {
        write.issued_ms = cx.cluster_time_ms().unwrap_or(0);
    }
    let key = cx.out.op_key();
    let route = Route {
        address,
        replicas,
        sloppy: false,
        is_strong: true,
    };
    if let Some(op) = ForwardOp::start(cx, key, origin, principal.clone(), (write, route), deadline)
    {
        operations.run(key, op);
    }
}

fn command(
    cx: &Cx<'_>,
    principal: &Principal,
    bucket: &Bucket,
    write: &WriteRequest,
    context: &Context,
) -> Result<Command, ErrorBody> {
    let quorums = write.w.is_some() || write.pw.is_some() || write.sloppy.is_some();
    no_quorums(bucket, quorums)?;
    let id: [u8; 16] = write.op_id[..]
        .try_into()
        .map_err(|_| invalid("an operation id is 16 bytes long"))?;
    let value = write.value.clone();
    let update = match write.update {
        Kind::Set => Update::Set(value),
        Kind::Append => Update::Append(value.ok_or_else(|| invalid("append needs a value"))?),
        Kind::Increment => Update::Increment(number(value.as_ref())?),
        Kind::Read => Update::Read,
        Kind::Expire => Update::Expire(write.if_version.unwrap_or_default()),
    };
    let seen = context.stamp.map(Stamp::get);
    let condition = match (write.condition, seen, write.if_version) {
        (Wanted::None, None, None) => Condition::None,
        (Wanted::IfMatch, None, None) => return Err(invalid("if-match needs a context")),
        (Wanted::IfAbsent, None, None) | (Wanted::None, None, Some(0)) => Condition::Absent,
        // Versions begin at 1, or higher if a tombstone of the key was collected.
        (Wanted::None | Wanted::IfMatch, Some(0), None) => Condition::New,
        (Wanted::None | Wanted::IfMatch, Some(version), None)
        | (Wanted::None, None, Some(version)) => Condition::Version(version),
        _ => return Err(invalid("a write has only one condition")),
    };
    let time_ms = cx.guessed_time_ms();
    let op = u128::from_be_bytes(id);
    let sent_ms = sent_ms(write, op, time_ms);
    // The time in an id may come from a wrong clock. A first attempt does not depend on it.
    let late = write.issued_ms != 0 && write.issued_ms + LATE_MS < time_ms;
    let is_elsewhere = write.retry || late;
    Ok(Command {
        op: OpId {
            principal: xxh3_64(principal.name.as_bytes()),
            id: op,
        },
        request_hash: request_hash(write),
        keeps_expiry: write.ttl_ms.is_none() && !matches!(update, Update::Set(_)),
        update,
        condition,
        expires_at_ms: None,
        value_bytes_max: bucket.info.value_bytes_max as usize,
        is_elsewhere,
        anchor: if is_elsewhere {
            Anchor::Nothing
        } else {
            Anchor::Now
        },
        sent_ms,
    })
}

/// When the value of a write expires. Only its proposer decides that.
fn expiry(cx: &Cx<'_>, bucket: &Bucket, write: &WriteRequest) -> Result<Option<u64>, ErrorBody> {
    let ttl_ms = write.ttl_ms.unwrap_or(bucket.info.ttl_ms);
    if write.expires_at_ms.is_some() || write.value.is_none() || ttl_ms == 0 {
        return Ok(write.expires_at_ms);
    }
    let now_ms = cx.cluster_time_ms().ok_or_else(no_time)?;
    Ok(Some(now_ms.saturating_add(ttl_ms)))
}

/// When an operation was first sent, in unix milliseconds; zero if unknown.
fn sent_ms(write: &WriteRequest, op: u128, time_ms: u64) -> u64 {
    match time_in_id(op) {
        0 => write.issued_ms,
        // A hash that looks like a time, or a wrong clock.
        in_id if time_ms + AHEAD_MAX_MS < in_id => write.issued_ms,
        in_id => in_id,
    }
}

fn number(value: Option<&Bytes>) -> Result<i64, ErrorBody> {
    let text = value.and_then(|value| std::str::from_utf8(value).ok());
    let number = text.and_then(|text| text.parse().ok());
    number.ok_or_else(|| invalid("increment needs an integer of 64 bits"))
}

/// Distinguishes a retry from another request with the same operation id. Never zero.
fn request_hash(write: &WriteRequest) -> u64 {
    let mut hash = Xxh3::new();
    let value = write.value.as_deref();
    hash.update(&[
        write.update as u8,
        write.condition as u8,
        u8::from(value.is_some()),
        u8::from(write.context.is_some()),
    ]);
    hash.update(&write.if_version.unwrap_or(u64::MAX).to_le_bytes());
    hash.update(&(value.map_or(0, <[u8]>::len) as u64).to_le_bytes());
    hash.update(value.unwrap_or_default());
    hash.update(write.context.as_deref().unwrap_or_default());
    hash.digest().max(1)
}

#[cfg(test)]
mod tests;
