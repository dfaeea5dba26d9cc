//! Checks the arguments of requests, and turns a write into the typed write of its bucket's mode.
//!
//! Every write passes [`validate`] once on each node that handles it. The checks that all modes
//! share come first. The bucket's [`mode`] then determines the write's effect, or rejects it.
//!
//! `put::start` chooses the write's coordinator. Its condition is evaluated later, when it is applied.

mod restore;

use std::hash::Hasher as _;

use bytes::Bytes;
use quorate_model::{
    format_gate,
    quorum::Threshold,
    storage::{BucketId, RecordKey},
    versions::{
        Context, OpId, Precondition, VersionVector,
        mode::{self, ReplicationProtocol, TtlStartPoint, WriteEffect},
        strong::{self, apply},
    },
};
use quorate_ring::ClusterVersion;
use quorate_runtime::{
    cluster::{
        buckets::{Bucket, check_quorum_in_range},
        key_owners::QuorumSiteScope,
    },
    context::Cx,
    message::Principal,
};
use quorate_wire::{
    BucketInfo, Condition, ContentType, ErrorBody, ErrorCode, GetRequest, Mode, Sites, UpdateKind,
    WriteBasis, WriteGuard, WriteRequest,
    record_name::{KEY_BYTES_MAX, SORT_KEY_BYTES_MAX},
    request::SESSION_CONTEXTS_MAX,
};
use twox_hash::xxhash3_64::{RawHasher, SecretBuffer};
use xxhash_rust::xxh3::xxh3_64;

use crate::interface::timestamp_and_expiry::WriteTimestamps;

/// How a write has reached this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteSource {
    /// As a client's put.
    Put,
    /// As a client's delete.
    Delete,
    /// As a client's restore request.
    Restore,
    /// From another node, which may ask this one to coordinate as a fallback.
    Forwarded {
        /// True if this node is asked to coordinate as a fallback, not as an owner.
        is_fallback: bool,
    },
}

/// A write that has passed every check.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "it is only returned, never stored")]
pub enum ValidWrite {
    /// A write to an eventually consistent bucket.
    Eventual(Box<EventualWrite>),
    /// A write to a strong bucket, which goes through Paxos.
    Strong(StrongWrite),
}

/// A validated write to an eventually consistent bucket.
#[derive(Debug)]
pub struct EventualWrite {
    /// The bucket that the request names.
    pub bucket: Bucket,
    /// The record to write.
    pub record_key: RecordKey,
    /// The operation id, by which retries of this write are recognized.
    pub op: OpId,
    pub(crate) request_hash: u64,
    pub(crate) context: Context,
    /// The value to write; none for a delete.
    pub(crate) value: Option<Bytes>,
    pub(crate) content_type: Option<ContentType>,
    pub(crate) effect: WriteEffect,
    pub(crate) precondition: Precondition,
    /// True if the precondition is dropped when too few replicas respond to check it.
    pub(crate) is_precondition_optional: bool,
    /// True if the write depends on the key's state, or is a delete, on which such writes depend. They all go
    /// to the key's first reachable owner, which applies them one at a time.
    pub needs_one_coordinator: bool,
    pub(crate) timing: WriteTimestamps,
    /// W and PW.
    pub threshold: Threshold,
    /// W when the write began.
    pub(crate) w: u8,
    /// The number of sites in which W and PW must be met.
    pub(crate) sites: u8,
    /// True if fallbacks may substitute for owners that are down or unresponsive.
    pub sloppy: bool,
    pub(crate) guard: Option<WriteGuard>,
}

/// An operation on a strong key.
#[derive(Debug)]
pub struct StrongWrite {
    /// The record on which the operation acts.
    pub record_key: RecordKey,
    /// The operation to propose.
    pub command: apply::StrongCommand,
    /// True if the value has a ttl, but this node does not know the cluster's time. This node can
    /// then forward the write, but not propose it.
    pub lacks_cluster_time: bool,
}

/// The parts of a validated write that do not depend on its bucket's consistency mode.
struct CommonWriteFields {
    bucket: Bucket,
    record_key: RecordKey,
    op: OpId,
    context: Context,
    timing: WriteTimestamps,
    guard: Option<WriteGuard>,
}

/// Checks a write. Also records the time of its first attempt in `request`, so that every node to
/// which it is forwarded sees the same operation.
pub fn validate(
    cx: &Cx<'_>,
    principal: &Principal,
    request: &mut WriteRequest,
    source: WriteSource,
) -> Result<ValidWrite, ErrorBody> {
    restore::validate_restore_request(cx, request, source)?;
    match (source, &request.value) {
        (WriteSource::Put, None) => return Err(invalid_argument_error("a put needs a value")),
        (WriteSource::Delete, Some(_)) => {
            return Err(invalid_argument_error("a delete cannot have a value"));
        }
        _ => {}
    }
    let is_forwarded = matches!(source, WriteSource::Forwarded { .. });
    // Nodes of release 0.6 omit an empty sort key when they forward a write.
    let sort = request.sort.as_deref().or_else(|| is_forwarded.then_some(&[]));
    let (bucket, record_key) = resolve_bucket_and_key(cx, &request.bucket, &request.key, sort)?;
    if cx.cluster.catalogue.check_writable(&request.bucket, &bucket)? {
        require_bulk_load_ticket(request)?;
        if bucket.info.site_count() > 1 {
            // Write to all sites, because each serves the bulk-loaded generation right after the swap.
            request.sites = Some(Sites::All);
        }
    }
    let guard = request.guard;
    cx.cluster.catalogue.check_write_target_is_current(&bucket, guard)?;
    resolve_condition(cx, &bucket, request, is_forwarded)?;
    if request.update == UpdateKind::Add {
        if !bucket.info.sorted {
            return Err(unsorted_bucket_error(&bucket));
        }
        if request.value.as_ref().is_none_or(|value| !value.is_empty()) {
            return Err(invalid_argument_error("a set member cannot have a value"));
        }
    }
    if request.content_type.is_some()
        && (request.update != UpdateKind::Set || request.value.is_none())
    {
        return Err(invalid_argument_error("only a put can have a content type"));
    }
    if request.update == UpdateKind::Renew {
        if request.value.as_ref().is_none_or(|value| !value.is_empty()) {
            return Err(invalid_argument_error("a ttl renewal cannot have a value"));
        }
        if request.condition == Condition::IfAbsent || request.if_version == Some(0) {
            return Err(invalid_argument_error(
                "a renewal needs an existing value, so it cannot require that the key is absent",
            )
            .not_applied()
            .with_advice("Omit the condition"));
        }
        // Require a ttl, so that omitting it by accident cannot make a value permanent.
        let has_ttl = request.ttl_ms.or(request.expires_at_ms).is_some() || bucket.info.ttl_ms != 0;
        if !has_ttl && bucket.mode_rules().supports_renewals {
            return Err(invalid_argument_error(
                "the bucket has no ttl, so a renewal needs one, which can be `never`",
            ));
        }
    }
    let id = request.op_id[..].try_into();
    let id = id.map_err(|_| invalid_argument_error("an operation id must be 16 bytes long"))?;
    let context = match &request.context {
        Some(sealed) => decode_context(cx, &record_key, sealed)
            .map_err(|error| {
                wrong_bucket_generation_error(cx, request, &record_key, sealed).unwrap_or(error)
            })?
            .for_write(),
        None if request.condition == Condition::IfMatch && request.if_version.is_none() => {
            return Err(invalid_argument_error(
                "a write on the condition that the key is unchanged needs a context",
            ));
        }
        None => Context::default(),
    };
    let op = OpId { principal: xxh3_64(principal.name.as_bytes()), id: u128::from_be_bytes(id) };
    let timing = WriteTimestamps::from_request(cx, &bucket, request, op.id, is_forwarded)?;
    timing.set_first_attempt_time(cx, request);
    let parts = CommonWriteFields { bucket, record_key, op, context, timing, guard };
    if request.restore.is_some() {
        return restore::to_validated_write(parts, request, source);
    }
    match parts.bucket.mode_rules().protocol {
        ReplicationProtocol::Eventual(effect_of) => {
            validate_eventual(parts, request, effect_of).map(ValidWrite::Eventual)
        }
        ReplicationProtocol::Consensus => {
            validate_strong(parts, request, source).map(ValidWrite::Strong)
        }
    }
}

/// Makes a condition explicit that follows from the bucket's mode. Fails if the cluster cannot check it.
fn resolve_condition(
    cx: &Cx<'_>,
    bucket: &Bucket,
    request: &mut WriteRequest,
    is_forwarded: bool,
) -> Result<(), ErrorBody> {
    let is_strong = bucket.mode_rules().uses_consensus();
    // The sender of a forwarded write may already know a higher version.
    let version =
        if is_forwarded { ClusterVersion::NEWEST } else { cx.cluster.cluster_format_version() };
    let whole_key =
        if request.context.is_some() { Condition::IfMatch } else { Condition::IfAbsent };
    match request.condition {
        Condition::None
            if is_strong
                && request.basis == Some(WriteBasis::MissingKey)
                && request.if_version.is_none()
                && request.restore.is_none() =>
        {
            request.condition = Condition::IfAbsent;
        }
        Condition::None | Condition::IfMatch | Condition::IfAbsent => {}
        Condition::IfExists => format_gate::IF_EXISTS.require_enabled(version)?,
        Condition::IfFieldsMatch
            if request.update != UpdateKind::Set || request.value.is_none() =>
        {
            return Err(invalid_argument_error("only a put can be an edit").not_applied());
        }
        Condition::IfUnchanged if request.update != UpdateKind::Set => {
            return Err(
                invalid_argument_error("only a put or a delete can be an update").not_applied()
            );
        }
        Condition::IfUnchanged
            if !is_strong && format_gate::IF_UNCHANGED.is_enabled_at_version(version) =>
        {
            // If the condition is dropped, a caller that has found no document must not replace one.
            request.blind = request.context.is_none() && request.value.is_some();
        }
        Condition::IfUnchanged => request.condition = whole_key,
        Condition::IfFieldsMatch if is_strong => request.condition = whole_key,
        Condition::IfFieldsMatch if bucket.info.mode != Mode::Document => {
            let why = "does not support edits: an edit needs the mode document or strong";
            return Err(mode::invalid_for_bucket_error(&bucket.info, why));
        }
        Condition::IfFieldsMatch if format_gate::IF_FIELDS_MATCH.is_enabled_at_version(version) => {
        }
        // Without the condition, concurrent changes of a field are all kept as conflicts.
        Condition::IfFieldsMatch => {
            request.condition = Condition::None;
            request.blind = request.context.is_none();
        }
    }
    Ok(())
}

/// Rejects a client's write to a generation being bulk-loaded, unless it carries a bulk load ticket.
fn require_bulk_load_ticket(request: &WriteRequest) -> Result<(), ErrorBody> {
    if matches!(request.guard, Some(WriteGuard::BulkLoadTicket(_))) {
        return Ok(());
    }
    Err(invalid_argument_error(format!(
        "a write to {:?} needs the ticket of its bulk load",
        request.bucket
    ))
    .not_applied()
    .with_advice("Use `quorate import --swap` or the Rust library"))
}

/// Returns the error for a context from another generation of the bucket: `conflict` for a conditional write.
fn wrong_bucket_generation_error(
    cx: &Cx<'_>,
    request: &WriteRequest,
    key: &RecordKey,
    sealed: &[u8],
) -> Option<ErrorBody> {
    let mut hidden = cx.cluster.catalogue.hidden_generation_ids(&request.bucket);
    hidden.find(|id| {
        decode_context(cx, &RecordKey::new(key.token, *id, key.key.clone()), sealed).is_ok()
    })?;
    let code = if matches!(
        request.condition,
        Condition::IfMatch | Condition::IfFieldsMatch | Condition::IfUnchanged
    ) {
        ErrorCode::Conflict
    } else {
        ErrorCode::BadContext
    };
    let message = format!("the bucket was swapped since key {key} was read");
    Some(ErrorBody::new(code, message).not_applied().with_advice("Read it again"))
}

/// Fails if the bucket generation being read has been dropped, so that the result may be incomplete.
pub fn check_bucket_not_dropped(cx: &Cx<'_>, bucket: BucketId) -> Result<(), ErrorBody> {
    if cx.cluster.catalogue.is_dropped(bucket) {
        let message = "the bucket was dropped or replaced during the read; try again";
        return Err(ErrorBody::new(ErrorCode::Unavailable, message));
    }
    Ok(())
}

fn validate_eventual(
    parts: CommonWriteFields,
    request: &mut WriteRequest,
    effect_of: impl FnOnce(&BucketInfo, &WriteRequest) -> Result<WriteEffect, ErrorBody>,
) -> Result<Box<EventualWrite>, ErrorBody> {
    let info = &parts.bucket.info;
    let rules = parts.bucket.mode_rules();
    if request.if_version.is_some() {
        return Err(mode::invalid_for_bucket_error(
            info,
            "is not strong, so it has no version numbers and does not support if_version",
        ));
    }
    let is_blind = request.blind && request.context.is_none() && request.value.is_none();
    if is_blind && !rules.supports_blind_deletes {
        let why = "deletes only versions that were read, so a blind delete would remove nothing: omit \
             blind";
        return Err(mode::invalid_for_bucket_error(info, why));
    }
    let size = request.value.as_ref().map_or(0, Bytes::len);
    if size > info.value_bytes_max as usize && request.restore.is_none() {
        return Err(invalid_argument_error(format!(
            "a value in bucket {:?} must be at most {} bytes, not {size} (limit value_bytes_max)",
            info.name, info.value_bytes_max
        )));
    }
    let effect = effect_of(info, request)?;
    let w = request.w.unwrap_or(info.w);
    let pw = request.pw.unwrap_or(info.pw);
    check_quorum_in_range("w", w, 1, info.n)?;
    check_quorum_in_range("pw", pw, 0, info.n)?;
    let timing = parts.timing;
    // All nodes to which the write is forwarded must give it the same expiry.
    if rules.ttl_start == TtlStartPoint::FirstAttempt {
        request.expires_at_ms = timing.expires_at_ms;
    }
    let knows_no_value = request.basis == Some(WriteBasis::MissingKey)
        || parts.context.is_partial && parts.context.values_hash == 0;
    let removes_nothing =
        request.value.is_none() && knows_no_value && !is_blind && !rules.uses_timestamps;
    let precondition = match request.condition {
        Condition::None | Condition::IfExists
            if !effect.coordination_rules().replaces_context && request.context.is_some() =>
        {
            Precondition::Match
        }
        Condition::None if removes_nothing => Precondition::NoKnownValue,
        Condition::IfExists if removes_nothing => {
            let message = "the context of this delete covers no value, so it cannot require one";
            return Err(ErrorBody::new(ErrorCode::Conflict, message)
                .not_applied()
                .with_advice("Read the key again"));
        }
        Condition::None | Condition::IfFieldsMatch => Precondition::None,
        Condition::IfUnchanged if request.context.is_none() => Precondition::Absent,
        Condition::IfMatch | Condition::IfUnchanged => Precondition::Match,
        Condition::IfAbsent => Precondition::Absent,
        Condition::IfExists => Precondition::Exists,
    };
    Ok(Box::new(EventualWrite {
        needs_one_coordinator: request.condition != Condition::None
            || precondition != Precondition::None
            || request.value.is_none()
            || request.update == UpdateKind::Renew
            || effect.depends_on_document(&parts.context),
        // Leave the write's condition out of the hash, because it depends on the cluster version.
        request_hash: retry_detection_hash(request, Condition::None),
        value: request.value.clone(),
        content_type: request.content_type.clone(),
        precondition,
        is_precondition_optional: request.condition == Condition::IfUnchanged,
        effect,
        timing,
        threshold: Threshold::for_write(info, request.w, request.pw),
        w,
        sites: QuorumSiteScope::validate_site_count(info, request.sites)?,
        sloppy: request.sloppy.unwrap_or(info.sloppy),
        bucket: parts.bucket,
        record_key: parts.record_key,
        guard: parts.guard,
        op: parts.op,
        context: parts.context,
    }))
}

fn validate_strong(
    parts: CommonWriteFields,
    request: &WriteRequest,
    source: WriteSource,
) -> Result<StrongWrite, ErrorBody> {
    if request.w.is_some()
        || request.pw.is_some()
        || request.sloppy.is_some()
        || request.sites.is_some()
    {
        return Err(strong_quorum_option_error(&parts.bucket));
    }
    let is_from_client = !matches!(source, WriteSource::Forwarded { .. });
    if is_from_client && matches!(request.update, UpdateKind::Read | UpdateKind::Expire) {
        return Err(invalid_argument_error(
            "this update type is internal; use a get to read a key",
        ));
    }
    let update = strong::update_from_request(&parts.bucket.info, request)?;
    let condition = strong::condition_from_request(request, &parts.context)?;
    let timing = parts.timing;
    let command = apply::StrongCommand {
        op: parts.op,
        request_hash: retry_detection_hash(request, request.condition),
        keeps_expiry: strong::inherits_old_expiry(request),
        update,
        content_type: request.content_type.clone(),
        condition,
        expires_at_ms: timing.expires_at_ms,
        // The size of an append's result is known only when the proposer applies the append.
        value_bytes_max: parts.bucket.info.value_bytes_max as usize,
        may_run_elsewhere: timing.retry.may_be_retry(),
        dedup_proof: if timing.is_past_retry_window {
            apply::NotARetryEvidence::Nothing
        } else if timing.retry.may_be_retry() {
            apply::NotARetryEvidence::SendTimeOnly
        } else {
            apply::NotARetryEvidence::StateUnchanged
        },
        sent_ms: timing.sent_ms.unwrap_or(0),
    };
    Ok(StrongWrite {
        record_key: parts.record_key,
        command,
        lacks_cluster_time: timing.lacks_cluster_time(),
    })
}

/// Returns a nonzero hash that distinguishes a retry from a different request with the same operation id.
fn retry_detection_hash(request: &WriteRequest, condition: Condition) -> u64 {
    let mut hash = RawHasher::new(SecretBuffer::default());
    let value = request.value.as_deref();
    hash.write(&[
        request.update as u8,
        condition as u8,
        u8::from(value.is_some()),
        u8::from(request.context.is_some()),
    ]);
    hash.write(&request.if_version.unwrap_or(u64::MAX).to_le_bytes());
    hash.write(&(value.map_or(0, <[u8]>::len) as u64).to_le_bytes());
    hash.write(value.unwrap_or_default());
    if let Some(content_type) = &request.content_type {
        hash.write(content_type.as_str().as_bytes());
        // No content type contains a zero byte, so it is an unambiguous separator.
        hash.write(&[0]);
    }
    hash.write(request.context.as_deref().unwrap_or_default());
    hash.finish().max(1)
}

/// Validates the key of a request, and returns its bucket and its record key.
pub fn resolve_bucket_and_key(
    cx: &Cx<'_>,
    bucket: &str,
    key: &Bytes,
    sort: Option<&[u8]>,
) -> Result<(Bucket, RecordKey), ErrorBody> {
    if key.is_empty() || key.len() > KEY_BYTES_MAX {
        let length = key.len();
        return Err(invalid_argument_error(format!(
            "a key must be 1 to {KEY_BYTES_MAX} bytes long, not {length}"
        )));
    }
    let bucket = cx.cluster.catalogue.find(bucket)?;
    if sort.is_none() && bucket.info.sorted {
        let message = format!(
            "bucket {:?} is sorted, so a request for one item needs its sort key",
            bucket.info.name
        );
        return Err(invalid_argument_error(message).not_applied().with_advice(
            "Give `sort`, which may be empty. To read or delete a whole collection, use `items`",
        ));
    }
    let sort = sort.unwrap_or_default();
    if !sort.is_empty() && !bucket.info.sorted {
        return Err(unsorted_bucket_error(&bucket));
    }
    check_sort_key(sort)?;
    let record_key = cx.cluster.record_key(&bucket, key, sort);
    Ok((bucket, record_key))
}

/// Fails with `InvalidArgument` if the sort key is longer than `SORT_KEY_BYTES_MAX`.
pub fn check_sort_key(sort: &[u8]) -> Result<(), ErrorBody> {
    if sort.len() > SORT_KEY_BYTES_MAX {
        let length = sort.len();
        return Err(invalid_argument_error(format!(
            "a sort key must be at most {SORT_KEY_BYTES_MAX} bytes long, not {length}"
        )));
    }
    Ok(())
}

/// Returns the error for a request that uses sort keys or items in an unsorted bucket.
pub fn unsorted_bucket_error(bucket: &Bucket) -> ErrorBody {
    invalid_argument_error(format!(
        "bucket {:?} is not sorted: it has no sort keys, items or sets. Create a sorted bucket \
         with `quorate bucket create NAME --sorted`",
        bucket.info.name
    ))
}

/// Verifies the signed causal contexts in a get. Returns the version vector of all versions that the client's
/// session has seen.
pub(crate) fn session_version_vector(
    cx: &Cx<'_>,
    record_key: &RecordKey,
    get: &GetRequest,
) -> Result<VersionVector, ErrorBody> {
    if get.session_contexts.len() > SESSION_CONTEXTS_MAX {
        let count = get.session_contexts.len();
        return Err(invalid_argument_error(format!(
            "a get accepts at most {SESSION_CONTEXTS_MAX} contexts, not {count}"
        )));
    }
    let mut seen = VersionVector::new();
    for sealed in &get.session_contexts {
        seen.join(&decode_context(cx, record_key, sealed)?.vector);
    }
    Ok(seen)
}

/// Verifies and decodes a client's causal context. Fails unless this cluster has issued it for this key.
pub fn decode_context(
    cx: &Cx<'_>,
    record_key: &RecordKey,
    sealed: &[u8],
) -> Result<Context, ErrorBody> {
    let cluster = cx.cluster;
    let opened = cluster.context_key.verify_and_decode(cluster.id, record_key, sealed);
    opened.map_err(|error| {
        let key = &record_key;
        let message = format!("bad context for key {key}: {error}; read the key again");
        ErrorBody::new(ErrorCode::BadContext, message)
    })
}

/// Returns the error for a request that names a quorum in a strong bucket.
pub(crate) fn strong_quorum_option_error(bucket: &Bucket) -> ErrorBody {
    invalid_argument_error(format!(
        "bucket {:?} is strong and always uses a majority of the replicas, so it accepts no \
         quorum options (r, pr, w, pw, sloppy, sites)",
        bucket.info.name
    ))
}

/// Returns an `InvalidArgument` error with this message for the client.
pub fn invalid_argument_error(message: impl Into<String>) -> ErrorBody {
    ErrorBody::new(ErrorCode::InvalidArgument, message)
}
