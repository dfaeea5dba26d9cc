//! Validates the inputs of an HTTP write, and translates them into a request to the node.
//!
//! Single requests and batch operations both fill in a [`UnvalidatedWrite`], so they behave identically. To
//! add a kind of write, add a variant to [`WriteKind`] and a row to [`WriteKind::properties`]. The node
//! decides whether a bucket accepts the write.

use bytes::Bytes;
use quorate_client::{Context, OpId, raw};
use quorate_runtime::{cluster::buckets::Bucket, message::Principal};
use quorate_view::text_formats::{parse_duration, parse_ttl};
use quorate_wire::{
    Condition, ErrorBody, ErrorCode, GetRequest, Mode, Name, Request, Response, Sites, UpdateKind,
    WriteBasis, WriteGuard, WriteRequest,
};
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::time::Instant;

use super::{error::invalid_argument, reject_unused_input, shared_state::HttpFrontend};

/// The kind of a write. `increment` adds `by` to a counter, or to a number in a strong bucket. `append`
/// extends a value in a strong bucket. `add` adds the member `sort` to a set. `renew` sets a new `ttl`.
/// `patch` applies a JSON merge patch to a document, or to an object in a strong bucket.
#[derive(Clone, Copy, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub(super) enum WriteKind {
    Put,
    Delete,
    Increment,
    Append,
    Add,
    Renew,
    Patch,
}

/// What a kind of write sends to the node as its value.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WritePayloadKind {
    /// The client's value, and its content type.
    TypedValue,
    /// The client's value.
    Value,
    /// The number `by`.
    Amount,
    /// The empty value.
    Empty,
    /// No value, which deletes.
    Tombstone,
}

/// How a kind of write is translated.
pub(super) struct WriteKindProperties {
    /// The start of the error message for an input that this kind of write does not accept.
    error_prefix: &'static str,
    update: UpdateKind,
    pub(super) operand: WritePayloadKind,
}

impl WriteKind {
    pub(super) const fn properties(self) -> WriteKindProperties {
        let (error_prefix, update, operand) = match self {
            Self::Put => ("a put", UpdateKind::Set, WritePayloadKind::TypedValue),
            Self::Delete => ("a delete", UpdateKind::Set, WritePayloadKind::Tombstone),
            Self::Increment => {
                ("an increment adds `by`, and", UpdateKind::Increment, WritePayloadKind::Amount)
            }
            Self::Patch => ("a patch", UpdateKind::Patch, WritePayloadKind::Value),
            Self::Append => ("an append", UpdateKind::Append, WritePayloadKind::Value),
            Self::Add => {
                ("an add names its member in `sort`, and", UpdateKind::Add, WritePayloadKind::Empty)
            }
            Self::Renew => ("a renewal", UpdateKind::Renew, WritePayloadKind::Empty),
        };
        WriteKindProperties { error_prefix, update, operand }
    }
}

impl WritePayloadKind {
    /// True if the client supplies the bytes.
    pub(super) const fn is_client_supplied(self) -> bool {
        matches!(self, Self::TypedValue | Self::Value)
    }
}

/// The client's expectation of the key's state.
#[derive(Default)]
pub(super) struct Precondition<'a> {
    /// The causal context; empty if the client's read found no key.
    pub(super) context: Option<&'a str>,
    pub(super) if_match: Option<&'a str>,
    pub(super) if_absent: bool,
    pub(super) if_exists: bool,
    /// True for a read-modify-write: of the changed fields with a context, or of the key with a condition.
    pub(super) is_edit: bool,
    pub(super) if_version: Option<u64>,
}

impl Precondition<'_> {
    /// Returns the decoded context, and the condition.
    pub(super) fn parse_context_and_condition(
        &self,
    ) -> Result<(Option<Bytes>, Condition), ErrorBody> {
        let decode = |text| match Context::from_text(text) {
            Ok(context) => Ok(context.as_bytes().clone()),
            Err(error) => Err(ErrorBody::new(ErrorCode::BadContext, error.to_string())),
        };
        let context = self.context.filter(|context| !context.is_empty());
        let of_key = |strict| if self.is_update() { Condition::IfUnchanged } else { strict };
        let is_edit = self.is_edit && !self.is_update();
        let conditions = [
            (self.if_match.is_some(), of_key(Condition::IfMatch)),
            (self.if_absent, of_key(Condition::IfAbsent)),
            (self.if_exists, Condition::IfExists),
            (is_edit, Condition::IfFieldsMatch),
            (self.if_version.is_some(), Condition::None),
        ];
        let mut given = conditions.into_iter().filter_map(|(is_given, it)| is_given.then_some(it));
        let (condition, allows_context) = (given.next(), self.if_exists || is_edit);
        if given.next().is_some() || context.is_some() && condition.is_some() && !allows_context {
            return Err(invalid_argument(
                "give only one of context (X-Quorate-Context), if_match (If-Match), if_absent \
                 (If-None-Match) and if_version; if_exists (If-Match: *) goes only with a context",
            ));
        }
        let context = context.or(self.if_match).map(decode).transpose()?;
        Ok((context, condition.unwrap_or_default()))
    }

    const fn is_update(&self) -> bool {
        self.is_edit && (self.if_match.is_some() || self.if_absent)
    }

    /// True if the write says which values it expects, or replaces.
    const fn names_values(&self) -> bool {
        self.context.is_some()
            || self.if_match.is_some()
            || self.if_absent
            || self.if_version.is_some()
    }
}

/// The unchecked inputs of a write. `WriteQuery` describes the options.
#[expect(clippy::struct_excessive_bools, reason = "the options are independent")]
pub(super) struct UnvalidatedWrite<'a> {
    pub(super) kind: WriteKind,
    pub(super) bucket: &'a str,
    pub(super) name: Name,
    /// False if the request has no sort key, not even an empty one.
    pub(super) has_sort: bool,
    pub(super) value: Option<Bytes>,
    /// The name of the input that held the value, for errors.
    pub(super) value_field_name: &'static str,
    pub(super) content_type: Option<&'a str>,
    pub(super) by: Option<i64>,
    pub(super) ttl: Option<&'a str>,
    /// True if `ttl` was copied from a read, so that a later renewal takes precedence.
    pub(super) keeps_ttl: bool,
    pub(super) precondition: Precondition<'a>,
    pub(super) blind: bool,
    pub(super) resolve: bool,
    /// The client's operation id. If `None`, the node assigns one.
    pub(super) op_id: Option<&'a str>,
    pub(super) retry: bool,
    pub(super) w: Option<u8>,
    pub(super) pw: Option<u8>,
    pub(super) sites: Option<Sites>,
    pub(super) sloppy: Option<bool>,
    pub(super) timeout_ms: u32,
}

impl UnvalidatedWrite<'_> {
    /// Validates the inputs, and builds the request. `find_bucket` looks up a bucket by name.
    pub(super) fn into_request(
        self,
        find_bucket: impl FnOnce(&str) -> Option<Bucket>,
    ) -> Result<ValidatedRequest, ErrorBody> {
        self.reject_unused_inputs()?;
        let shape = self.kind.properties();
        let precondition = &self.precondition;
        let (context, mut condition) = precondition.parse_context_and_condition()?;
        // In a strong bucket, a context acts as a condition, and the empty context requires the key to be
        // absent. Otherwise, a caller that has lost its context would write unconditionally.
        let has_empty_context = precondition.context == Some("")
            && matches!(condition, Condition::None | Condition::IfExists)
            && precondition.if_version.is_none();
        let bucket = has_empty_context.then(|| find_bucket(self.bucket)).flatten();
        // Pin the bucket's id, because the bucket may be replaced while the request is queued.
        let guard = bucket.as_ref().map(|bucket| WriteGuard::BucketId(bucket.id.0));
        if has_empty_context && bucket.is_none_or(|bucket| bucket.info.mode == Mode::Strong) {
            if precondition.if_exists {
                return Err(invalid_argument(
                    "in a strong bucket, an empty context requires a missing key, so omit it or if_exists",
                ));
            }
            condition = Condition::IfAbsent;
        }
        let op_id = self.op_id.map(str::parse::<OpId>).transpose().map_err(invalid_argument)?;
        // With `X-Quorate-Keep-Ttl`, any remaining time is valid, and zero is that of a value without expiry.
        let kept = self.ttl.filter(|_| self.keeps_ttl).and_then(|ttl| parse_duration(ttl).ok());
        let kept_ms = kept.and_then(|ttl| u64::try_from(ttl.as_millis()).ok());
        let ttl_ms = kept_ms.map(Ok).or_else(|| self.ttl.map(parse_ttl));
        let deletes = shape.operand == WritePayloadKind::Tombstone;
        let content_type = self.content_type.map(str::parse).transpose();
        let write = WriteRequest {
            bucket: self.bucket.to_owned(),
            key: self.name.key,
            sort: self.has_sort.then_some(self.name.sort),
            update: shape.update,
            value: match shape.operand {
                WritePayloadKind::TypedValue | WritePayloadKind::Value => self.value,
                WritePayloadKind::Amount => Some(self.by.unwrap_or(1).to_string().into()),
                WritePayloadKind::Empty => Some(Bytes::new()),
                WritePayloadKind::Tombstone => None,
            },
            content_type: content_type.map_err(invalid_argument)?,
            ttl_ms: ttl_ms.transpose().map_err(invalid_argument)?,
            context,
            condition,
            if_version: precondition.if_version,
            // A caller whose read found nothing must not replace a document that was written meanwhile.
            blind: self.blind
                || self.resolve
                || (matches!(self.kind, WriteKind::Put | WriteKind::Patch) && has_empty_context),
            op_id: op_id.map_or_else(Bytes::new, |id| Bytes::copy_from_slice(id.as_bytes())),
            // If the client chose the operation id, this may be a retry, so the node must check for an
            // earlier attempt.
            retry: self.op_id.is_some(),
            resent: self.retry,
            w: self.w,
            pw: self.pw,
            sites: self.sites,
            sloppy: self.sloppy,
            timeout_ms: self.timeout_ms,
            basis: (self.keeps_ttl.then_some(WriteBasis::CopiedExpiry))
                .or_else(|| (deletes && has_empty_context).then_some(WriteBasis::MissingKey)),
            guard,
            ..WriteRequest::default()
        };
        Ok(ValidatedRequest {
            is_conditional: condition != Condition::None || precondition.if_version.is_some(),
            needs_read: deletes && !self.blind && !precondition.names_values(),
            request: if deletes { Request::Delete(write) } else { Request::Put(write) },
        })
    }

    /// Rejects the inputs that this write would ignore.
    fn reject_unused_inputs(&self) -> Result<(), ErrorBody> {
        let WriteKindProperties { error_prefix, operand, .. } = self.kind.properties();
        let inputs = [
            (self.value_field_name, self.value.is_some() && !operand.is_client_supplied()),
            (
                "content_type",
                self.content_type.is_some() && operand != WritePayloadKind::TypedValue,
            ),
            ("by", self.by.is_some() && operand != WritePayloadKind::Amount),
            ("blind", self.blind && operand != WritePayloadKind::Tombstone),
            ("ttl", self.ttl.is_some() && operand == WritePayloadKind::Tombstone),
            ("X-Quorate-Keep-Ttl", self.keeps_ttl && self.kind != WriteKind::Put),
            ("resolve", self.resolve && self.kind != WriteKind::Patch),
        ];
        reject_unused_input::reject_inapplicable_inputs(error_prefix, &inputs)?;
        if self.precondition.names_values() {
            reject_unused_input::reject_inapplicable_inputs(
                "a delete with a context or condition",
                &[("blind", self.blind)],
            )?;
        }
        if self.resolve && self.precondition.context.or(self.precondition.if_match).is_none() {
            return Err(invalid_argument(
                "resolve needs the context of the read that listed the conflicts",
            ));
        }
        if self.precondition.is_edit
            && self.precondition.context.is_none()
            && !self.precondition.is_update()
        {
            return Err(invalid_argument(
                "X-Quorate-Edit needs If-Match, If-None-Match, or X-Quorate-Context, which may be empty",
            ));
        }
        if self.keeps_ttl && self.ttl.is_none() {
            return Err(invalid_argument(
                "X-Quorate-Keep-Ttl needs the remaining ttl that was read, or ttl=never",
            ));
        }
        if self.retry && self.op_id.is_none() {
            return Err(invalid_argument(
                "retry needs the op_id (X-Quorate-Op-Id) of the first attempt",
            ));
        }
        Ok(())
    }
}

/// A checked request to the node.
pub(super) struct ValidatedRequest {
    pub(super) request: Request,
    /// True if a conflict has the status 412.
    pub(super) is_conditional: bool,
    /// True for a delete without a context or condition, which must first read the key.
    needs_read: bool,
}

impl ValidatedRequest {
    pub(super) const fn from_get(get: GetRequest) -> Self {
        Self { request: Request::Get(get), is_conditional: false, needs_read: false }
    }

    /// Returns the request, after fetching the context if a delete needs one. On error, nothing was applied.
    pub(super) async fn fetch_context_if_needed(
        mut self,
        web: &HttpFrontend,
        principal: &Principal,
    ) -> Result<Request, ErrorBody> {
        if self.needs_read
            && let Request::Delete(delete) = &mut self.request
        {
            // Boxed, so that a put does not hold the state of this read.
            Box::pin(fetch_delete_context(web, principal, delete)).await?;
        }
        Ok(self.request)
    }
}

/// Reads the key to obtain the delete's context. The time spent is deducted from the delete's timeout.
async fn fetch_delete_context(
    web: &HttpFrontend,
    principal: &Principal,
    delete: &mut WriteRequest,
) -> Result<(), ErrorBody> {
    let get = Request::Get(GetRequest {
        bucket: delete.bucket.clone(),
        key: delete.key.clone(),
        sort: delete.sort.clone(),
        sites: delete.sites,
        timeout_ms: delete.timeout_ms,
        ..GetRequest::default()
    });
    let bucket = web.host.find_bucket(&delete.bucket);
    // The coordinator reads a document itself, so that a concurrent edit cannot leave a fragment.
    if let Some(bucket) = bucket.as_ref().filter(|bucket| bucket.info.mode == Mode::Document) {
        delete.guard = Some(WriteGuard::BucketId(bucket.id.0));
        delete.blind = true;
        return Ok(());
    }
    let began = Instant::now();
    let seen = match web.host.reserve_memory_and_submit(get, principal).await {
        Ok(Response::Got(seen)) => seen,
        Ok(Response::Error(error)) => return Err(raw::with_delete_advice(error.into())),
        Ok(_) | Err(_) => {
            let message = "the node stopped before it had read the key";
            return Err(ErrorBody::new(ErrorCode::Unavailable, message).not_applied());
        }
    };
    let took_ms = u32::try_from(began.elapsed().as_millis()).unwrap_or(u32::MAX);
    delete.timeout_ms = delete.timeout_ms.saturating_sub(took_ms).max(1);
    // A `version` indicates a strong key, where a context would make the delete conditional.
    if seen.version.is_some() {
        delete.guard = bucket.map(|bucket| WriteGuard::BucketId(bucket.id.0));
        return Ok(());
    }
    if !delete.op_id.is_empty() {
        let message = "a delete with an operation id needs a context, because a retry could \
             otherwise delete a newer value";
        return Err(ErrorBody::new(ErrorCode::InvalidArgument, message)
            .not_applied()
            .with_advice("Read the key, and pass the same context to every attempt"));
    }
    // The condition could otherwise hold for a later value, which this delete would not remove.
    if seen.siblings.is_empty() && delete.condition == Condition::IfExists {
        delete.basis = Some(WriteBasis::MissingKey);
    } else {
        delete.context = seen.context;
    }
    Ok(())
}
