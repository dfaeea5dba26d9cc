//! Checks the arguments of requests, and turns a write into the typed write of its bucket's mode.
//!
//! Every write passes [`validate`] once on each node that handles it. The checks that all modes
//! share come first. Each mode then has one function, and one variant of [`ValidWrite`].
//!
//! Not decided here: which node coordinates the write (`begin`), and whether its condition holds.

use bytes::Bytes;
use quorate_wire::{
    Condition, ContentType, ErrorBody, ErrorCode, GetRequest, Mode, Update, WriteRequest,
    name::SORT_BYTES_MAX, request::SEEN_MAX,
};
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use super::KEY_BYTES_MAX;
use crate::{
    cluster::{
        buckets::{Bucket, check_quorum},
        owners::SiteScope,
    },
    message::Principal,
    model::{
        quorum::Threshold,
        versions::{
            Clock, Context, OpId, Stamp,
            counter::{End, Lifetime},
            strong::apply,
        },
    },
    replica::{Counting, Effect, Precondition},
    runtime::context::Cx,
    serve::put::timing::Timing,
    storage::RecordKey,
};

/// How a write has reached this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Arrival {
    /// As a client's put.
    Put,
    /// As a client's delete.
    Delete,
    /// From another node, which may ask this one to coordinate as a fallback.
    Forwarded { is_fallback: bool },
}

/// A write that has passed every check.
#[derive(Debug)]
pub(crate) enum ValidWrite {
    Eventual(EventualWrite),
    Strong(StrongWrite),
}

/// A write in a bucket that is not strong.
#[derive(Debug)]
pub(crate) struct EventualWrite {
    pub(crate) bucket: Bucket,
    pub(crate) record_key: RecordKey,
    pub(crate) op: OpId,
    pub(crate) request_hash: u64,
    pub(crate) context: Context,
    /// The value to write; none for a delete.
    pub(crate) value: Option<Bytes>,
    pub(crate) content_type: Option<ContentType>,
    pub(crate) effect: Effect,
    /// True if an earlier attempt may have been applied, and not only the operation id be old.
    pub(crate) is_resent: bool,
    pub(crate) precondition: Precondition,
    pub(crate) timing: Timing,
    /// W and PW.
    pub(crate) threshold: Threshold,
    /// In how many sites they must be met.
    pub(crate) sites: u8,
    /// True if fallbacks may stand in for owners that are down or silent.
    pub(crate) sloppy: bool,
}

/// An operation on a strong key.
#[derive(Debug)]
pub(crate) struct StrongWrite {
    pub(crate) record_key: RecordKey,
    pub(crate) command: apply::StrongCommand,
    /// True if the value has a ttl, but this node does not know the cluster's time. This node can
    /// then forward the write, but not propose it.
    pub(crate) lacks_time: bool,
}

/// The parts of a validated write that do not depend on its bucket's consistency mode.
struct CommonParts {
    bucket: Bucket,
    record_key: RecordKey,
    op: OpId,
    context: Context,
    timing: Timing,
}

/// Checks a write. Also records the time of its first attempt in `request`, so that every node to
/// which it is forwarded sees the same operation.
pub(crate) fn validate(
    cx: &Cx<'_>,
    principal: &Principal,
    request: &mut WriteRequest,
    arrival: Arrival,
) -> Result<ValidWrite, ErrorBody> {
    match (arrival, &request.value) {
        (Arrival::Put, None) => return Err(invalid("a put needs a value")),
        (Arrival::Delete, Some(_)) => return Err(invalid("a delete has no value")),
        _ => {}
    }
    let (bucket, record_key) = locate(cx, &request.bucket, &request.key, &request.sort)?;
    if request.update == Update::Add {
        if !bucket.info.sorted {
            return Err(not_sorted(&bucket));
        }
        if request.value.as_ref().is_none_or(|value| !value.is_empty()) {
            return Err(invalid("the member of a set has the empty value"));
        }
    }
    if request.content_type.is_some() && (request.update != Update::Set || request.value.is_none())
    {
        return Err(invalid("only a put has a content type"));
    }
    if request.update == Update::Renew {
        if request.value.as_ref().is_none_or(|value| !value.is_empty()) {
            return Err(invalid("a renewal takes no value"));
        }
        if request.condition == Condition::IfAbsent || request.if_version == Some(0) {
            return Err(invalid("a key without a value cannot be renewed"));
        }
        // A forgotten ttl must not make a session last for ever. Other modes refuse every renewal.
        let has_ttl = request.ttl_ms.or(request.expires_at_ms).is_some() || bucket.info.ttl_ms != 0;
        if !has_ttl && matches!(bucket.info.mode, Mode::Siblings | Mode::Strong) {
            return Err(invalid(
                "the bucket has no ttl, so a renewal needs one; 0 means no expiry",
            ));
        }
    }
    let id = request.op_id[..].try_into();
    let id = id.map_err(|_| invalid("an operation id is 16 bytes long"))?;
    let context = match &request.context {
        Some(sealed) => open(cx, &record_key, sealed)?,
        None if request.condition == Condition::IfMatch && request.if_version.is_none() => {
            return Err(invalid(
                "a write on the condition that the key is unchanged needs a context",
            ));
        }
        None => Context::default(),
    };
    let op = OpId {
        principal: xxh3_64(principal.name.as_bytes()),
        id: u128::from_be_bytes(id),
    };
    let is_forwarded = matches!(arrival, Arrival::Forwarded { .. });
    let timing = Timing::of(cx, &bucket, request, op.id, is_forwarded)?;
    timing.date(cx, request);
    let parts = CommonParts {
        bucket,
        record_key,
        op,
        context,
        timing,
    };
    if parts.bucket.is_strong() {
        strong(parts, request, arrival).map(ValidWrite::Strong)
    } else {
        eventual(cx, parts, request).map(ValidWrite::Eventual)
    }
}

fn eventual(
    cx: &Cx<'_>,
    parts: CommonParts,
    request: &mut WriteRequest,
) -> Result<EventualWrite, ErrorBody> {
    let info = &parts.bucket.info;
    let effect = effect(cx, &parts, request)?;
    let size = request.value.as_ref().map_or(0, Bytes::len);
    if size > info.value_bytes_max as usize {
        return Err(invalid(format!(
            "a value in bucket {:?} has at most {} bytes, not {size}",
            info.name, info.value_bytes_max
        )));
    }
    let w = request.w.unwrap_or(info.w);
    let pw = request.pw.unwrap_or(info.pw);
    check_quorum("w", w, 1, info.n)?;
    check_quorum("pw", pw, 0, info.n)?;
    let timing = parts.timing;
    // All nodes to which the write is forwarded must give it the same expiry. A counter has its own.
    if !matches!(effect, Effect::Count(_)) {
        request.expires_at_ms = timing.expires_at_ms;
    }
    Ok(EventualWrite {
        // Leave the write's condition out of the hash. In eventually consistent buckets it is only
        // advisory, so a retry that drops or adds it is still the same request.
        request_hash: request_hash(request, Condition::None),
        value: request.value.clone(),
        content_type: request.content_type.clone(),
        effect,
        is_resent: request.resent,
        precondition: match request.condition {
            // A renewal replaces nothing, so its context can only be a condition.
            Condition::None if effect == Effect::Renew && request.context.is_some() => {
                Precondition::Match
            }
            Condition::None => Precondition::None,
            Condition::IfMatch => Precondition::Match,
            Condition::IfAbsent => Precondition::Absent,
        },
        timing,
        threshold: Threshold::write(info, request.w, request.pw),
        sites: SiteScope::count(info, request.sites)?,
        sloppy: request.sloppy.unwrap_or(info.sloppy),
        bucket: parts.bucket,
        record_key: parts.record_key,
        op: parts.op,
        context: parts.context,
    })
}

/// Returns what a write does in a bucket that is not strong, if the bucket's mode allows it.
fn effect(cx: &Cx<'_>, parts: &CommonParts, request: &WriteRequest) -> Result<Effect, ErrorBody> {
    let refuse = |why| {
        Err(invalid(format!(
            "bucket {:?} {why}",
            parts.bucket.info.name
        )))
    };
    let is_counter = parts.bucket.info.mode == Mode::Counter;
    let has_ttl = request.ttl_ms.is_some() || request.expires_at_ms.is_some();
    let creates = request.update == Update::Increment && request.condition == Condition::IfAbsent;
    let is_blind = request.blind && request.context.is_none();
    match request.update {
        _ if request.if_version.is_some() => {
            refuse("is not strong: it knows no versions, so no if_version")
        }
        _ if is_blind && !parts.bucket.is_lww() => refuse(
            "deletes only what was read, so a blind delete would remove nothing: leave out blind",
        ),
        Update::Append | Update::Read | Update::Expire => {
            refuse("is not strong: it knows no append")
        }
        Update::Increment if !is_counter => refuse(
            "is not strong and has no counters: an increment needs the mode counter or strong",
        ),
        Update::Renew if parts.bucket.is_lww() => {
            refuse("keeps the last write, and knows no renewals: put the value again with a ttl")
        }
        Update::Renew if is_counter => refuse("has counters, which only an increment renews"),
        Update::Renew => Ok(Effect::Renew),
        Update::Set if !is_counter => Ok(Effect::Version),
        Update::Add if !is_counter => Ok(Effect::Member),
        _ if has_ttl && !creates => refuse(
            "has counters, which take their ttl from the bucket; only an increment with if-absent can \
             have its own",
        ),
        _ if request.condition == Condition::IfMatch => {
            refuse("has counters, which know no if-match")
        }
        Update::Increment => Ok(Effect::Count(Some(Counting {
            amount: amount(request.value.as_deref())?,
            listed: cx.limits.counter_listed,
            shards_max: cx.limits.counter_shards_max,
            lifetime: lifetime(&parts.bucket, request),
        }))),
        _ if request.value.is_some() => refuse("has counters: increment them, or delete them"),
        Update::Set | Update::Add => Ok(Effect::Count(None)),
    }
}

/// Returns how long a window of a counter lasts, if this increment begins one.
fn lifetime(bucket: &Bucket, request: &WriteRequest) -> Lifetime {
    let ttl_ms = request.ttl_ms.unwrap_or(bucket.info.ttl_ms);
    match request.expires_at_ms {
        Some(at_ms) => Lifetime::Until(End(at_ms)),
        None if ttl_ms == 0 => Lifetime::Until(End::NEVER),
        None => Lifetime::Ttl(ttl_ms),
    }
}

fn strong(
    parts: CommonParts,
    request: &WriteRequest,
    arrival: Arrival,
) -> Result<StrongWrite, ErrorBody> {
    if request.w.is_some()
        || request.pw.is_some()
        || request.sloppy.is_some()
        || request.sites.is_some()
    {
        return Err(no_quorum_options(&parts.bucket));
    }
    let is_from_client = !matches!(arrival, Arrival::Forwarded { .. });
    let value = request.value.clone();
    let update = match request.update {
        Update::Set => apply::Update::Set(value),
        // An empty suffix creates the item, and leaves a value as it is.
        Update::Append | Update::Add => {
            apply::Update::Append(value.ok_or_else(|| invalid("append needs a value"))?)
        }
        Update::Renew => apply::Update::Renew,
        Update::Increment => apply::Update::Increment(amount(value.as_deref())?),
        Update::Read | Update::Expire if is_from_client => {
            return Err(invalid("clients read with a get"));
        }
        Update::Read => apply::Update::Read,
        Update::Expire => apply::Update::Expire(request.if_version.unwrap_or_default()),
    };
    let condition = strong_condition(request, &parts.context)?;
    let timing = parts.timing;
    let command = apply::StrongCommand {
        op: parts.op,
        request_hash: request_hash(request, request.condition),
        keeps_expiry: request.ttl_ms.is_none()
            && !matches!(request.update, Update::Set | Update::Add | Update::Renew),
        update,
        content_type: request.content_type.clone(),
        condition,
        expires_at_ms: timing.expires_at_ms,
        // The size of an append's result is known only when the proposer applies the append.
        value_bytes_max: parts.bucket.info.value_bytes_max as usize,
        is_elsewhere: timing.retry,
        anchor: if timing.retry {
            apply::Anchor::Nothing
        } else {
            apply::Anchor::Now
        },
        sent_ms: timing.sent_ms.unwrap_or(0),
    };
    Ok(StrongWrite {
        record_key: parts.record_key,
        command,
        lacks_time: timing.lacks_time,
    })
}

/// Returns a strong write's condition, which the request may state as a flag, a causal context, or an
/// expected version number.
fn strong_condition(
    request: &WriteRequest,
    context: &Context,
) -> Result<apply::Condition, ErrorBody> {
    let seen = context.stamp.map(Stamp::get);
    Ok(match (request.condition, seen, request.if_version) {
        (Condition::None, None, None) => apply::Condition::None,
        (Condition::IfAbsent, None, None) | (Condition::None, None, Some(0)) => {
            apply::Condition::Absent
        }
        // A read of a key that was never written returns a context with version 0.
        (Condition::None | Condition::IfMatch, Some(0), None) => apply::Condition::New,
        (Condition::None | Condition::IfMatch, Some(version), None)
        | (Condition::None, None, Some(version)) => apply::Condition::Version(version),
        _ => return Err(invalid("a write has only one condition")),
    })
}

/// Parses the decimal operand of an increment.
fn amount(value: Option<&[u8]>) -> Result<i64, ErrorBody> {
    let text = value.and_then(|value| std::str::from_utf8(value).ok());
    let amount = text.and_then(|text| text.parse().ok());
    amount.ok_or_else(|| invalid("increment needs an integer of 64 bits"))
}

/// Returns the hash that tells a retry from another request with the same operation id. Never zero.
fn request_hash(request: &WriteRequest, condition: Condition) -> u64 {
    let mut hash = Xxh3::new();
    let value = request.value.as_deref();
    hash.update(&[
        request.update as u8,
        condition as u8,
        u8::from(value.is_some()),
        u8::from(request.context.is_some()),
    ]);
    hash.update(&request.if_version.unwrap_or(u64::MAX).to_le_bytes());
    hash.update(&(value.map_or(0, <[u8]>::len) as u64).to_le_bytes());
    hash.update(value.unwrap_or_default());
    if let Some(content_type) = &request.content_type {
        hash.update(content_type.as_str().as_bytes());
        // No type has this byte, so it separates the type from the context.
        hash.update(&[0]);
    }
    hash.update(request.context.as_deref().unwrap_or_default());
    hash.digest().max(1)
}

/// Checks the key of a request, and returns its bucket and its address.
pub(crate) fn locate(
    cx: &Cx<'_>,
    bucket: &str,
    key: &Bytes,
    sort: &[u8],
) -> Result<(Bucket, RecordKey), ErrorBody> {
    if key.is_empty() || key.len() > KEY_BYTES_MAX {
        let length = key.len();
        return Err(invalid(format!(
            "a key is 1 to {KEY_BYTES_MAX} bytes long, not {length}"
        )));
    }
    let bucket = cx.cluster.catalogue.find(bucket)?;
    if !sort.is_empty() && !bucket.info.sorted {
        return Err(not_sorted(&bucket));
    }
    check_sort_key(sort)?;
    let record_key = cx.cluster.record_key(&bucket, key, sort);
    Ok((bucket, record_key))
}

/// Checks the length of a sort key.
pub(crate) fn check_sort_key(sort: &[u8]) -> Result<(), ErrorBody> {
    if sort.len() > SORT_BYTES_MAX {
        let length = sort.len();
        return Err(invalid(format!(
            "a sort key is at most {SORT_BYTES_MAX} bytes long, not {length}"
        )));
    }
    Ok(())
}

/// Returns the error for a request about items in a bucket that has none.
pub(crate) fn not_sorted(bucket: &Bucket) -> ErrorBody {
    invalid(format!(
        "bucket {:?} is not sorted: it has no sort keys, items or sets. Make one that has with \
         `quorate bucket create NAME --sorted`",
        bucket.info.name
    ))
}

/// Verifies the signed causal contexts in a get. Returns the clock of all versions that the client's
/// session has seen.
pub(crate) fn seen(
    cx: &Cx<'_>,
    record_key: &RecordKey,
    get: &GetRequest,
) -> Result<Clock, ErrorBody> {
    if get.seen.len() > SEEN_MAX {
        let count = get.seen.len();
        return Err(invalid(format!(
            "a get brings at most {SEEN_MAX} contexts, not {count}"
        )));
    }
    let mut seen = Clock::new();
    for sealed in &get.seen {
        seen.join(&open(cx, record_key, sealed)?.clock);
    }
    Ok(seen)
}

/// Verifies and decodes a client's causal context. Fails unless this cluster has issued it for this key.
pub(crate) fn open(
    cx: &Cx<'_>,
    record_key: &RecordKey,
    sealed: &[u8],
) -> Result<Context, ErrorBody> {
    let cluster = cx.cluster;
    let opened = cluster.context_key.open(cluster.id, record_key, sealed);
    opened.map_err(|error| {
        let key = &record_key;
        let message = format!("bad context for key {key}: {error}; read the key again");
        ErrorBody::new(ErrorCode::BadContext, message)
    })
}

/// Returns the error for a request that names a quorum in a strong bucket.
pub(crate) fn no_quorum_options(bucket: &Bucket) -> ErrorBody {
    invalid(format!(
        "bucket {:?} is strong: a majority of the replicas decides, so there are no quorum options \
         (r, pr, w, pw, sloppy, sites)",
        bucket.info.name
    ))
}

pub(crate) fn invalid(message: impl Into<String>) -> ErrorBody {
    ErrorBody::new(ErrorCode::InvalidArgument, message)
}
