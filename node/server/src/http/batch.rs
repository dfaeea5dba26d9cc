//! Executes many operations in one request: `POST /kv/_batch`.
//!
//! The operations are independent and have no order, so a key that is written may occur only once. Some may
//! succeed while others fail. Each one has its own result, with the status and the JSON of the corresponding
//! single request. The number of operations in progress is bounded, and so are the bytes of the encoded
//! response. Those that start together share messages and syncs.

use std::{borrow::Cow, collections::HashMap, io, ops::Not};

use axum::{
    extract::{Request, State},
    http::{StatusCode, header},
    response::{IntoResponse as _, Response},
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use futures_util::{FutureExt as _, StreamExt as _, stream::FuturesOrdered};
use quorate_runtime::{cluster::buckets::Bucket, message::Principal};
use quorate_view::{
    data::{ReadView, WriteView},
    error::error_json,
};
use quorate_wire::{
    CappedList, ErrorBody, ErrorCode, GetRequest, Limit, Name, bulk_load::split_generation_name,
    error::shorten,
};
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::{
    Deserialize, Serialize,
    de::{self, IntoDeserializer as _},
};
use serde_json::{Value, value::RawValue};

use super::{
    error::{HttpError, http_status, invalid_argument},
    reject_unused_input,
    request_body::{receive, yield_to_detect_disconnect},
    shared_state::{HttpFrontend, HttpState},
    url_params,
    write_validation::{Precondition, UnvalidatedWrite, ValidatedRequest, WriteKind},
};
use crate::{
    memory::{
        pool::{ByteLease, BytePool},
        response_size_estimates::response_bytes,
    },
    net::{
        buffer_pools::{
            BUDGET_EXEMPT_RESPONSE_BYTES, omit_values_or_reject, reserve_with_default_timeout,
        },
        codec::CLIENT_RESPONSE_POOL_DIVISOR,
    },
};

/// The maximum number of operations in a request (limit `batch_operations`).
const OPERATIONS_MAX: usize = 1_000;
/// The length of the shortest operation, `{"op":"get","bucket":""}`.
const OPERATION_BYTES_MIN: usize = 24;
/// The maximum number of operations of one batch that run concurrently.
const IN_FLIGHT_MAX: usize = 128;
/// The encoded response size beyond which no more values are added (limit `batch_answer_bytes`). This is half
/// of the smallest response pool, so a client that stops reading cannot starve others.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct BatchBody {
    #[schemars(with = "Vec<BatchOperation>")]
    operations: CappedList<BatchOperation, OPERATIONS_MAX>,
    timeout: Option<String>,
}

/// The field `op`: `get`, or any kind of write.
#[derive(Clone, Copy, Deserialize)]
#[serde(try_from = "String")]
enum BatchVerb {
    Get,
    Write(WriteKind),
}

impl TryFrom<String> for BatchVerb {
    type Error = String;

    fn try_from(name: String) -> Result<Self, String> {
        if name == "get" {
            return Ok(Self::Get);
        }
        let kind = WriteKind::deserialize(name.into_deserializer());
        kind.map(Self::Write).map_err(|error: de::value::Error| format!("{error}, `get`"))
    }
}

impl JsonSchema for BatchVerb {
    fn schema_name() -> Cow<'static, str> {
        "BatchVerb".into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        let mut schema = WriteKind::json_schema(generator);
        let names = schema.get_mut("enum").and_then(Value::as_array_mut);
        names.expect("the kinds are plain names").insert(0, "get".into());
        schema
    }
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[expect(clippy::struct_excessive_bools, reason = "the options are independent")]
struct BatchOperation {
    op: BatchVerb,
    bucket: String,
    key: Option<String>,
    key_base64: Option<String>,
    sort: Option<String>,
    sort_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
    content_type: Option<String>,
    context: Option<String>,
    if_match: Option<String>,
    if_version: Option<u64>,
    by: Option<i64>,
    #[serde(default)]
    if_absent: bool,
    #[serde(default)]
    if_exists: bool,
    #[serde(default)]
    resolve: bool,
    #[serde(default)]
    blind: bool,
    op_id: Option<String>,
    #[serde(default)]
    retry: bool,
    r: Option<u8>,
    pr: Option<u8>,
    w: Option<u8>,
    pw: Option<u8>,
    /// A number, or `"all"`.
    #[schemars(with = "Option<Value>")]
    sites: Option<Box<RawValue>>,
    sloppy: Option<bool>,
    /// A time to live such as `30m`, or `never`.
    ttl: Option<String>,
}

impl BatchOperation {
    fn to_node_request(
        &self,
        name: Name,
        timeout_ms: u32,
        find_bucket: impl FnOnce(&str) -> Option<Bucket>,
    ) -> Result<ValidatedRequest, ErrorBody> {
        match self.op {
            BatchVerb::Get => self.to_get_request(name, timeout_ms).map(ValidatedRequest::from_get),
            BatchVerb::Write(kind) => {
                self.to_unvalidated_write(kind, name, timeout_ms)?.into_request(find_bucket)
            }
        }
    }

    fn to_get_request(&self, name: Name, timeout_ms: u32) -> Result<GetRequest, ErrorBody> {
        let of_writes = [
            ("value", self.value.is_some()),
            ("value_base64", self.value_base64.is_some()),
            ("content_type", self.content_type.is_some()),
            ("by", self.by.is_some()),
            ("blind", self.blind),
            ("ttl", self.ttl.is_some()),
            ("w", self.w.is_some()),
            ("pw", self.pw.is_some()),
            ("sloppy", self.sloppy.is_some()),
            ("context", self.context.is_some()),
            ("if_match", self.if_match.is_some()),
            ("if_version", self.if_version.is_some()),
            ("if_absent", self.if_absent),
            ("if_exists", self.if_exists),
            ("resolve", self.resolve),
            ("op_id", self.op_id.is_some()),
            ("retry", self.retry),
        ];
        reject_unused_input::reject_inapplicable_inputs("a get", &of_writes)?;
        Ok(GetRequest {
            bucket: self.bucket.clone(),
            key: name.key,
            sort: self.has_sort().then_some(name.sort),
            r: self.r,
            pr: self.pr,
            sites: self.parse_sites()?,
            timeout_ms,
            ..GetRequest::default()
        })
    }

    fn to_unvalidated_write(
        &self,
        kind: WriteKind,
        name: Name,
        timeout_ms: u32,
    ) -> Result<UnvalidatedWrite<'_>, ErrorBody> {
        let of_reads = [("r", self.r.is_some()), ("pr", self.pr.is_some())];
        reject_unused_input::reject_inapplicable_inputs("a write", &of_reads)?;
        Ok(UnvalidatedWrite {
            kind,
            bucket: &self.bucket,
            name,
            has_sort: self.has_sort(),
            value: decode_text_or_base64(
                "value",
                self.value.as_deref(),
                self.value_base64.as_deref(),
            )?,
            value_field_name: if self.value.is_some() { "value" } else { "value_base64" },
            content_type: self.content_type.as_deref(),
            by: self.by,
            ttl: self.ttl.as_deref(),
            keeps_ttl: false,
            precondition: Precondition {
                context: self.context.as_deref(),
                if_match: self.if_match.as_deref(),
                if_absent: self.if_absent,
                if_exists: self.if_exists,
                is_edit: false,
                if_version: self.if_version,
            },
            blind: self.blind,
            resolve: self.resolve,
            op_id: self.op_id.as_deref(),
            retry: self.retry,
            w: self.w,
            pw: self.pw,
            sites: self.parse_sites()?,
            sloppy: self.sloppy,
            timeout_ms,
        })
    }

    const fn has_sort(&self) -> bool {
        self.sort.is_some() || self.sort_base64.is_some()
    }

    fn parse_sites(&self) -> Result<Option<quorate_wire::Sites>, ErrorBody> {
        let parse = |json: &RawValue| {
            serde_json::from_str::<String>(json.get())
                .as_deref()
                .unwrap_or_else(|_| json.get())
                .parse()
        };
        let sites = self.sites.as_deref().map(parse).transpose();
        sites.map_err(|error: quorate_wire::BadSites| invalid_argument(error.to_string()))
    }

    fn parse_key_name(&self) -> Result<Name, ErrorBody> {
        let key = decode_text_or_base64("key", self.key.as_deref(), self.key_base64.as_deref())?;
        let sort =
            decode_text_or_base64("sort", self.sort.as_deref(), self.sort_base64.as_deref())?;
        let key = key.ok_or_else(|| invalid_argument("an operation needs a key"))?;
        Ok(Name::new(key, sort.unwrap_or_default()))
    }
}

/// An operation of a batch whose response is outstanding.
struct PendingOperation {
    bucket: String,
    key: Name,
    is_conditional: bool,
    /// The estimated size of the response.
    expected_bytes: usize,
}

/// The node's response, the operation id of a write, and the response's memory while it waits for the
/// earlier operations. An error says why the operation was not sent.
type OperationResult =
    Result<(quorate_wire::Response, Option<String>, Option<ByteLease>), ErrorBody>;

/// Executes a batch.
pub(super) async fn handle_batch(
    State(web): HttpState,
    request: Request,
) -> Result<Response, HttpError> {
    let principal = web.principal_from_token(request.headers())?;
    let (head, body) = reject_unused_input::reject_params(request).await?.into_parts();
    let (body, _lease) = receive(&web, &principal, &head.headers, body).await?;
    // Each operation needs memory for its parsed form and for a small result, even if it is rejected.
    let pool = web.host.buffers.responses.sub_pool_for_user(&principal.name);
    let count_max = (body.len() / OPERATION_BYTES_MIN).min(OPERATIONS_MAX);
    let reserved =
        reserve_with_default_timeout(&pool, count_max * BUDGET_EXEMPT_RESPONSE_BYTES).await;
    let reserved = reserved.ok_or_else(|| web.reject_over_limit(Limit::AnswerBytes))?;
    let batch: BatchBody = serde_json::from_slice(&body)
        .map_err(|error| HttpError::bad_request(format!("invalid batch: {}", shorten(error))))?;
    drop(body);
    let operations = batch.operations.into_elements().map_err(|count| {
        web.host.metrics.count_limit_reached(Limit::BatchOperations);
        HttpError::bad_request(format!(
            "a batch can have at most {OPERATIONS_MAX} operations (limit batch_operations), not {count}"
        ))
    })?;
    reject_repeated_written_key(&operations)?;
    let lease = pool.reserve_without_waiting(operations.len() * BUDGET_EXEMPT_RESPONSE_BYTES);
    drop(reserved);
    let timeout_ms = url_params::parse_timeout_ms(batch.timeout.as_deref())?;
    yield_to_detect_disconnect(&web).await;
    let mut waiting = FuturesOrdered::new();
    let mut results = BatchResponseBuilder { body: br#"{"results":["#.to_vec(), lease };
    // As for a QUIC connection, the estimated responses in flight may use only a part of the response pool.
    let bytes_max = web.host.buffers.responses.max() / CLIENT_RESPONSE_POOL_DIVISOR;
    let mut expected_bytes = 0;
    let mut operations = operations.into_iter();
    loop {
        // Refill only when half empty, so that operations start in groups and share messages and syncs.
        let refills = waiting.len() <= IN_FLIGHT_MAX / 2;
        while refills
            && waiting.len() < IN_FLIGHT_MAX
            && expected_bytes < bytes_max
            && let Some(operation) = operations.next()
        {
            let (pending_op, response) = start_operation(&web, &principal, operation, timeout_ms);
            expected_bytes += pending_op.expected_bytes;
            waiting.push_back(response.map(|response| (pending_op, response)));
        }
        let Some((pending_op, response)) = waiting.next().await else {
            break;
        };
        expected_bytes -= pending_op.expected_bytes;
        results.append_result(&web, &pool, &pending_op, response);
    }
    Ok(results.into_response())
}

/// Rejects a batch whose result would depend on the order in which its operations happen to run.
fn reject_repeated_written_key(operations: &[BatchOperation]) -> Result<(), ErrorBody> {
    let writes = |at: usize| matches!(operations[at].op, BatchVerb::Write(_));
    let mut positions = HashMap::with_capacity(operations.len());
    for (at, operation) in operations.iter().enumerate() {
        let bucket = operation.bucket.as_str();
        let bucket = split_generation_name(bucket).map_or(bucket, |(name, _)| name);
        if let Ok(name) = operation.parse_key_name()
            && let Some(earlier) = positions.insert((bucket, name), at)
            && (writes(earlier) || writes(at))
        {
            let error = invalid_argument(format!(
                "a batch has no order, but operations {earlier} and {at} (counting from 0) name the same \
                 key, and one of them writes it"
            ));
            return Err(error.not_applied().with_advice("Send them in separate requests"));
        }
    }
    Ok(())
}

/// The result of one operation: the JSON body of the equivalent single request, plus its status and headers.
#[derive(Serialize)]
struct BatchResult<'a> {
    status: u16,
    #[serde(flatten)]
    body: ResultBody<'a>,
    #[serde(skip_serializing_if = "Not::not")]
    resent: bool,
    /// The id of a failed write, for a safe retry. A successful write has its id in `body`.
    #[serde(skip_serializing_if = "Option::is_none")]
    op_id: Option<&'a str>,
}

#[derive(Serialize)]
#[serde(untagged)]
enum ResultBody<'a> {
    Read(ReadView<'a>),
    Write(WriteView<'a>),
    Error(Value),
}

/// The JSON response to a batch, while it is being built. Each result is followed by a comma.
struct BatchResponseBuilder {
    body: Vec<u8>,
    /// Covers `body` until the connection takes it.
    lease: ByteLease,
}

/// Appends to the response, and fails at [`RESPONSE_BYTES_MAX`].
impl io::Write for BatchResponseBuilder {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.body.len() + bytes.len() > RESPONSE_BYTES_MAX {
            return Err(io::ErrorKind::QuotaExceeded.into());
        }
        self.body.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl BatchResponseBuilder {
    fn append_result(
        &mut self,
        web: &HttpFrontend,
        pool: &BytePool,
        pending_op: &PendingOperation,
        response: OperationResult,
    ) {
        let (mut response, op_id, _lease) =
            response.unwrap_or_else(|error| (quorate_wire::Response::Error(error), None, None));
        let op_id = op_id.as_deref();
        let start = self.body.len();
        // The pool may have filled while the result waited for earlier ones.
        let fits = !pool.is_over_hard_limit()
            && start + response_bytes(&response) <= RESPONSE_BYTES_MAX
            && serde_json::to_writer(&mut *self, &BatchResult::new(pending_op, &response, op_id))
                .is_ok();
        if !fits {
            self.body.truncate(start);
            omit_values_or_reject(&mut response, Limit::BatchAnswerBytes, |limit| {
                web.host.metrics.count_rejected(limit);
            });
            serde_json::to_writer(&mut self.body, &BatchResult::new(pending_op, &response, op_id))
                .expect("names of fields are text");
        }
        self.body.push(b',');
        self.lease.grow_to_cover(self.body.len());
    }

    fn into_response(mut self) -> Response {
        self.body.pop_if(|last| *last == b',');
        self.body.extend(b"]}");
        let body = Bytes::from(self.body.into_boxed_slice());
        ([(header::CONTENT_TYPE, "application/json")], body).into_response()
    }
}

impl<'a> BatchResult<'a> {
    fn new(
        pending_op: &'a PendingOperation,
        response: &'a quorate_wire::Response,
        op_id: Option<&'a str>,
    ) -> Self {
        let bucket = &pending_op.bucket;
        let key = &pending_op.key;
        let (status, body) = match response {
            quorate_wire::Response::Got(reply) => {
                let status = match reply.siblings.len() {
                    0 => StatusCode::NOT_FOUND,
                    1 => StatusCode::OK,
                    _ => StatusCode::MULTIPLE_CHOICES,
                };
                (status, ResultBody::Read(ReadView::new(bucket, key, reply)))
            }
            quorate_wire::Response::Written(reply) => {
                (StatusCode::OK, ResultBody::Write(WriteView::new(bucket, key, reply)))
            }
            quorate_wire::Response::Error(error) => {
                let unmet = pending_op.is_conditional && error.code == ErrorCode::Conflict;
                let (status, json) = error_result(error);
                let unmet = unmet.then_some(StatusCode::PRECONDITION_FAILED);
                (unmet.unwrap_or(status), json)
            }
            other @ (quorate_wire::Response::Keys(_)
            | quorate_wire::Response::Query(_)
            | quorate_wire::Response::Unchanged
            | quorate_wire::Response::WriteBatch(_)
            | quorate_wire::Response::Feed(_)
            | quorate_wire::Response::Explained(_)
            | quorate_wire::Response::Bucket(_)
            | quorate_wire::Response::Buckets(_)
            | quorate_wire::Response::Plan(_)
            | quorate_wire::Response::Access(_)
            | quorate_wire::Response::Ring(_)
            | quorate_wire::Response::Status(_)
            | quorate_wire::Response::Maintenance(_)
            | quorate_wire::Response::RingChange(_)) => error_result(&ErrorBody::new(
                ErrorCode::Internal,
                format!("the node responded with unexpected message kind {}", other.kind()),
            )),
        };
        Self {
            status: status.as_u16(),
            resent: matches!(response, quorate_wire::Response::Written(reply) if reply.resent),
            op_id: op_id.filter(|_| !status.is_success()),
            body,
        }
    }
}

fn error_result(error: &ErrorBody) -> (StatusCode, ResultBody<'static>) {
    (http_status(error.code), ResultBody::Error(error_json(error.clone())))
}

/// Translates an operation into a node request, and returns a future that executes it.
fn start_operation(
    web: &HttpFrontend,
    principal: &Principal,
    operation: BatchOperation,
    timeout_ms: u32,
) -> (PendingOperation, impl Future<Output = OperationResult>) {
    let name = operation.parse_key_name();
    let find_bucket = |bucket: &str| web.host.find_bucket(bucket);
    let translated =
        name.clone().and_then(|name| operation.to_node_request(name, timeout_ms, find_bucket));
    let valid = translated.as_ref().ok();
    let pending_op = PendingOperation {
        bucket: operation.bucket,
        key: name.unwrap_or_default(),
        is_conditional: valid.is_some_and(|valid| valid.is_conditional),
        expected_bytes: valid
            .map_or(0, |valid| web.host.buffers.response_sizes.estimate(&valid.request)),
    };
    let response = async move {
        let mut request = translated?.fetch_context_if_needed(web, principal).await?;
        let _permit = web.acquire_request_permit(&mut request, principal).await?;
        let pending = web.host.submit_request(request, principal);
        let op_id = pending.op_id();
        // A request remains without a response only if the node stops.
        let mut response = web.await_response(pending).await.unwrap_or_else(|| {
            let message = "the node stopped before it knew the outcome";
            quorate_wire::Response::Error(ErrorBody::new(ErrorCode::UnknownOutcome, message))
        });
        let buffers = &web.host.buffers;
        buffers.fit_response_to_memory(&principal.name, &mut response, &web.host.metrics);
        let bytes = response_bytes(&response);
        let lease = (BUDGET_EXEMPT_RESPONSE_BYTES < bytes)
            .then(|| buffers.charge_response(&principal.name, bytes));
        Ok((response, op_id, lease))
    };
    (pending_op, response)
}

fn decode_text_or_base64(
    name: &str,
    text: Option<&str>,
    base64: Option<&str>,
) -> Result<Option<Bytes>, ErrorBody> {
    match (text, base64) {
        (Some(_), Some(_)) => {
            Err(invalid_argument(format!("give {name} or {name}_base64, not both")))
        }
        (Some(text), None) => Ok(Some(Bytes::copy_from_slice(text.as_bytes()))),
        (None, Some(base64)) => match STANDARD.decode(base64) {
            Ok(bytes) => Ok(Some(bytes.into())),
            Err(error) => Err(invalid_argument(format!("{name}_base64: {error}"))),
        },
        (None, None) => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use quorate_wire::{Condition, UpdateKind};

    use super::*;

    fn parse(json: &str) -> Result<quorate_wire::Request, ErrorCode> {
        let operation: BatchOperation = serde_json::from_str(json).unwrap();
        let key = Bytes::from_static(b"k");
        let translated = operation.to_node_request(Name::from_key(key), 7, |_| None);
        translated.map(|valid| valid.request).map_err(|error| error.code)
    }

    #[test]
    fn batch_operations_translate_like_single_requests() {
        let get = parse(r#"{"op":"get","bucket":"b","key":"k","r":1}"#);
        assert!(matches!(get, Ok(quorate_wire::Request::Get(get)) if get.r == Some(1)));
        let put = parse(r#"{"op":"put","bucket":"b","value_base64":"AAE=","if_match":"AAEC"}"#);
        let Ok(quorate_wire::Request::Put(put)) = put else {
            panic!("{put:?}");
        };
        assert_eq!(put.value.as_deref(), Some(&[0, 1][..]));
        assert_eq!(put.condition, Condition::IfMatch);
        assert!(!put.retry && put.op_id.is_empty() && put.timeout_ms == 7);
        let add = parse(r#"{"op":"increment","bucket":"b","by":-2}"#);
        let Ok(quorate_wire::Request::Put(add)) = add else {
            panic!("{add:?}");
        };
        assert_eq!((add.value.as_deref(), add.update), (Some(&b"-2"[..]), UpdateKind::Increment));
        let blind = parse(r#"{"op":"delete","bucket":"b","blind":true}"#);
        assert!(matches!(blind, Ok(quorate_wire::Request::Delete(_))));
    }

    #[test]
    fn invalid_batch_operations_are_rejected_before_submission() {
        for bad in [
            r#"{"op":"get","bucket":"b","value":"v"}"#,
            r#"{"op":"get","bucket":"b","w":1}"#,
            r#"{"op":"put","bucket":"b","value":"v","value_base64":"AA=="}"#,
            r#"{"op":"put","bucket":"b","value":"v","r":1}"#,
            r#"{"op":"put","bucket":"b","value":"v","context":"AA","if_absent":true}"#,
            r#"{"op":"put","bucket":"b","value":"v","op_id":"1"}"#,
            r#"{"op":"put","bucket":"b","value":"v","if_version":1,"if_absent":true}"#,
            r#"{"op":"increment","bucket":"b","value":"1"}"#,
            r#"{"op":"delete","bucket":"b","blind":true,"value":"v"}"#,
        ] {
            assert_eq!(parse(bad).unwrap_err(), ErrorCode::InvalidArgument, "{bad}");
        }
        let put = parse(r#"{"op":"put","bucket":"b","value":"v","context":"!"}"#);
        assert_eq!(put.unwrap_err(), ErrorCode::BadContext);
    }
}
