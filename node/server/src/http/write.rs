//! Translates HTTP puts and deletes into requests to the node.
//!
//! The causal context comes in its own header, or as the entity tag in `If-Match`, which also makes the
//! write conditional. A client may set the id of its operation, and can then safely repeat it.
//! Otherwise the answer contains the id that the server assigned, even if the outcome is unknown.

use std::time::Duration;

use axum::{
    body::Body,
    extract::Request,
    http::{HeaderMap, HeaderName, Method, StatusCode, header},
    response::{IntoResponse as _, Response},
};
use bytes::Bytes;
use http_body_util::BodyExt as _;
use quorate_client::{Context, OpId, tools};
use quorate_core::message::Principal;
use quorate_wire::{
    Condition, ErrorBody, ErrorCode, GetRequest, Limit, Name, Update, WriteRequest, frame,
};
use schemars::JsonSchema;
use serde::{Deserialize, de::IgnoredAny};
use tokio::{
    task::yield_now,
    time::{Instant, timeout},
};

use super::{
    headers::{CONTEXT, OP_ID, RESENT, set, set_context, set_siblings, set_version, untagged},
    refusal::HttpError,
    target::{KeyPath, query, sites_of, timeout_ms},
    unused,
    web::{Web, answered},
};
use crate::{
    memory::pool::{ByteLease, SMALL_BYTES},
    net::buffers::{MEMORY_WAIT, no_memory},
    view::{self, data::WriteView, text::parse_duration},
};

/// The maximum size of a request body, which equals the maximum size of a value.
const BODY_BYTES_MAX: usize = frame::VALUE_BYTES_MAX;
/// How long a body may take to arrive.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct WriteQuery {
    /// The item's sort key, in a sorted bucket.
    // `KeyPath` parses it, because it need not be UTF-8.
    #[schemars(with = "String")]
    #[serde(default, rename = "sort")]
    _sort: IgnoredAny,
    /// The key, if the path ends with the bucket. Proxies and browsers leave this form unchanged.
    #[schemars(with = "String")]
    #[serde(default, rename = "key")]
    _key: IgnoredAny,
    /// True if an earlier attempt with this operation id may have been applied.
    #[serde(default)]
    retry: bool,
    /// The number of nodes that must have the write on disk.
    w: Option<u8>,
    /// How many of them must be primaries.
    pw: Option<u8>,
    /// In how many sites the quorum must be met: a number, or `all`.
    sites: Option<String>,
    /// Whether fallbacks may replace primaries that are down.
    sloppy: Option<bool>,
    /// The time to live, such as `30m`; `0` means no expiry.
    ttl: Option<String>,
    /// How long the request may take, such as `250ms`; `5s` by default.
    timeout: Option<String>,
    /// True if a delete without a context must not read the key first. Only in modes `lww` and `strong`.
    #[serde(default)]
    blind: bool,
    op: Option<UpdateName>,
    /// The amount that an increment adds.
    by: Option<i64>,
    /// In a strong bucket: the version that the key must have; 0 means no value.
    if_version: Option<u64>,
}

/// The values of the parameter `op`.
#[derive(Clone, Copy, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
enum UpdateName {
    Increment,
    Append,
    Add,
    Renew,
    Delete,
}

pub(super) async fn put(
    web: &Web,
    principal: &Principal,
    target: KeyPath,
    request: Request,
) -> Result<Response, HttpError> {
    let query: WriteQuery = query(request.uri())?;
    // A proxy may repeat a DELETE on another node by itself, but not a POST.
    if matches!(query.op, Some(UpdateName::Delete)) && request.method() == Method::POST {
        let request = unused::any_body(request).await?;
        return Box::pin(delete(web, principal, target, request)).await;
    }
    let increments = matches!(query.op, Some(UpdateName::Increment));
    unused::refuse(
        "this write",
        &[
            ("blind", query.blind),
            ("by", query.by.is_some() && !increments),
        ],
    )?;
    if query.op.is_some() && request.method() != Method::POST {
        return Err(HttpError::bad(
            "op needs POST: a repeated PUT must not change anything",
        ));
    }
    let mut write = prepare(&target, &query, request.headers())?;
    guard_empty_context(web, &mut write, request.headers().contains_key(CONTEXT));
    if query.op.is_none() {
        let given = text(request.headers(), &header::CONTENT_TYPE)?.filter(|text| !text.is_empty());
        let parsed = given
            .map(str::parse::<quorate_wire::ContentType>)
            .transpose();
        write.content_type = parsed.map_err(|error| HttpError::bad(error.to_string()))?;
    }
    // `_held` keeps the body's share of the memory budget reserved until the node has answered.
    let (body, _held) = receive(web, request).await?;
    let has_body = [("body", !body.is_empty())];
    match query.op {
        Some(UpdateName::Increment) => unused::refuse("an increment adds `by`, and", &has_body)?,
        Some(UpdateName::Add) => {
            unused::refuse("an add names its member in `sort`, and", &has_body)?;
        }
        Some(UpdateName::Renew) => unused::refuse("a renewal", &has_body)?,
        Some(UpdateName::Append | UpdateName::Delete) | None => {}
    }
    (write.update, write.value) = match query.op {
        None => (Update::Set, Some(body)),
        Some(UpdateName::Delete) => unreachable!("a delete has returned above"),
        Some(UpdateName::Add) => (Update::Add, Some(body)),
        Some(UpdateName::Renew) => (Update::Renew, Some(body)),
        Some(UpdateName::Append) => (Update::Append, Some(body)),
        Some(UpdateName::Increment) => {
            let by = query.by.unwrap_or(1).to_string();
            (Update::Increment, Some(by.into()))
        }
    };
    send(web, principal, quorate_wire::Request::Put, write).await
}

pub(super) async fn delete(
    web: &Web,
    principal: &Principal,
    target: KeyPath,
    request: Request,
) -> Result<Response, HttpError> {
    let query: WriteQuery = query(request.uri())?;
    let given = [
        ("ttl", query.ttl.is_some()),
        ("op", query.op.is_some() && request.method() != Method::POST),
        ("by", query.by.is_some()),
    ];
    unused::refuse("a delete", &given)?;
    let headers = request.headers();
    let mut write = prepare(&target, &query, headers)?;
    guard_empty_context(web, &mut write, headers.contains_key(CONTEXT));
    complete_delete(web, principal, &mut write, headers.contains_key(CONTEXT)).await?;
    send(web, principal, quorate_wire::Request::Delete, write).await
}

/// In a strong bucket, a context is a condition. The empty one has seen no value, so it requires that there
/// is none. Otherwise, a caller that has lost its context would write unconditionally.
pub(super) fn guard_empty_context(web: &Web, write: &mut WriteRequest, has_context: bool) {
    let is_empty = has_context && write.context.is_none();
    let is_unconditional = write.condition == Condition::None && write.if_version.is_none();
    if is_empty && is_unconditional && web.host.may_be_strong(&write.bucket) {
        write.condition = Condition::IfAbsent;
    }
}

/// Reads the key of a delete that does not say what to remove, and gives it the context of that read. The
/// time of the read is deducted from the delete's timeout. After an error, nothing was applied.
///
/// `has_context` is also true for the empty context, of a read that found no key.
pub(super) async fn complete_delete(
    web: &Web,
    principal: &Principal,
    delete: &mut WriteRequest,
    has_context: bool,
) -> Result<(), ErrorBody> {
    if has_context || delete.condition != Condition::None || delete.if_version.is_some() {
        return unused::refuse(
            "a delete with a context or condition",
            &[("blind", delete.blind)],
        );
    }
    if delete.blind {
        return Ok(());
    }
    let get = quorate_wire::Request::Get(GetRequest {
        bucket: delete.bucket.clone(),
        key: delete.key.clone(),
        sort: delete.sort.clone(),
        sites: delete.sites,
        timeout_ms: delete.timeout_ms,
        ..GetRequest::default()
    });
    let began = Instant::now();
    let seen = match web.host.ask_paced(get, principal).await {
        Ok(quorate_wire::Response::Got(seen)) => seen,
        Ok(quorate_wire::Response::Error(error)) => return Err(tools::before_delete(error.into())),
        Ok(_) | Err(_) => {
            let message = "the node stopped before it had read the key; nothing was applied";
            return Err(ErrorBody::new(ErrorCode::Unavailable, message));
        }
    };
    let took_ms = u32::try_from(began.elapsed().as_millis()).unwrap_or(u32::MAX);
    delete.timeout_ms = delete.timeout_ms.saturating_sub(took_ms).max(1);
    // Only strong keys have a `version`. A context would be a condition there.
    if seen.version.is_some() {
        return Ok(());
    }
    if !delete.op_id.is_empty() {
        let message = "a delete with an operation id needs a context, or its repetition could delete a \
                       newer value; nothing was applied. Read the key, and give every attempt that context";
        return Err(ErrorBody::new(ErrorCode::InvalidArgument, message));
    }
    delete.context = seen.context;
    Ok(())
}

fn prepare(
    target: &KeyPath,
    query: &WriteQuery,
    headers: &HeaderMap,
) -> Result<WriteRequest, HttpError> {
    let (context, condition) = context(headers)?;
    let named = text(headers, &OP_ID)?;
    if query.retry && named.is_none() {
        return Err(HttpError::bad(
            "retry=true needs the X-Quorate-Op-Id of the first attempt",
        ));
    }
    let Name { key, sort } = target.name()?;
    let ttl = query.ttl.as_deref().map(parse_duration);
    let ttl = ttl.transpose().map_err(HttpError::bad)?;
    Ok(WriteRequest {
        bucket: target.bucket.clone(),
        key,
        sort,
        context,
        blind: query.blind,
        w: query.w,
        pw: query.pw,
        sites: sites_of(query.sites.as_deref())?,
        sloppy: query.sloppy,
        op_id: parse_op_id(named)?,
        // If the client chose the operation id, this may be a retry, so the node must check for an
        // earlier attempt.
        retry: named.is_some(),
        resent: query.retry,
        ttl_ms: ttl.map(|ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX)),
        condition,
        if_version: query.if_version,
        timeout_ms: timeout_ms(query.timeout.as_deref())?,
        ..WriteRequest::default()
    })
}

/// Parses the id that a client has chosen. Without one, the result is empty, and the node makes the id.
pub(super) fn parse_op_id(named: Option<&str>) -> Result<Bytes, ErrorBody> {
    let id = named.map(str::parse::<OpId>).transpose();
    let id = id.map_err(|error| ErrorBody::new(ErrorCode::InvalidArgument, error.to_string()))?;
    Ok(id.map_or_else(Bytes::new, |id| Bytes::copy_from_slice(id.as_bytes())))
}

fn text<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Result<Option<&'a str>, HttpError> {
    let value = headers.get(name).map(|value| value.to_str());
    let value = value.transpose();
    value.map_err(|_| HttpError::bad(format!("the header {name} is not text")))
}

fn context(headers: &HeaderMap) -> Result<(Option<Bytes>, Condition), HttpError> {
    let parse = |text: &str| {
        let context = Context::from_text(text);
        let context = context.map(|context| context.as_bytes().clone());
        context.map_err(|error| {
            HttpError::from(ErrorBody::new(ErrorCode::BadContext, error.to_string()))
        })
    };
    // Treat an empty context header as absent: clients send one after a read that found no key.
    let plain = text(headers, &CONTEXT)?.filter(|context| !context.is_empty());
    let matching = text(headers, &header::IF_MATCH)?;
    let absent = text(headers, &header::IF_NONE_MATCH)?;
    match (plain, matching, absent) {
        (None, None, None) => Ok((None, Condition::None)),
        (Some(context), None, None) => Ok((Some(parse(context)?), Condition::None)),
        (None, Some(tag), None) => {
            let tag = untagged(tag);
            let message = "If-Match takes one entity tag, in quotes, as a get has shown it";
            let tag = tag.ok_or_else(|| HttpError::bad(message))?;
            Ok((Some(parse(tag)?), Condition::IfMatch))
        }
        (None, None, Some("*")) => Ok((None, Condition::IfAbsent)),
        (None, None, Some(_)) => Err(HttpError::bad("If-None-Match takes only *")),
        _ => Err(HttpError::bad(
            "give one of X-Quorate-Context, If-Match and If-None-Match",
        )),
    }
}

fn too_long() -> HttpError {
    let message = format!("a body has at most {BODY_BYTES_MAX} bytes");
    HttpError::new(StatusCode::PAYLOAD_TOO_LARGE, "invalid_argument", &message)
        .with(header::CONNECTION, "close")
}

/// Receives the body of a request, and reserves memory for it.
pub(super) async fn receive(web: &Web, request: Request) -> Result<(Bytes, ByteLease), HttpError> {
    let length = request.headers().get(header::CONTENT_LENGTH);
    let length = length.and_then(|length| length.to_str().ok()?.parse().ok());
    let length = length.unwrap_or(BODY_BYTES_MAX);
    if length > BODY_BYTES_MAX {
        return Err(too_long());
    }
    let pool = web
        .host
        .buffers
        .requests
        .of(&web.principal(request.headers())?.name);
    let received = timeout(
        BODY_TIMEOUT,
        collect(web, pool.charge(0), request.into_body(), length),
    );
    let Some(received) = web.stop.run_until_cancelled(Box::pin(received)).await else {
        return Err(web.refuse(Limit::Draining).into());
    };
    received.unwrap_or_else(|_| {
        let message = "the body took too long to arrive; nothing was applied";
        let refusal = HttpError::new(StatusCode::REQUEST_TIMEOUT, "unavailable", message);
        Err(refusal.with(header::CONNECTION, "close"))
    })
}

/// Makes `held` grow as the body arrives, so an announcement alone costs nothing. A small body never waits.
async fn collect(
    web: &Web,
    mut held: ByteLease,
    mut body: Body,
    length: usize,
) -> Result<(Bytes, ByteLease), HttpError> {
    let refuse = |_| HttpError::from(no_memory(Limit::RequestBytesInFlight, &web.host.metrics));
    let mut whole = Vec::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|_| HttpError::bad("the body ended early"))?;
        // Ignore trailers.
        let Ok(data) = frame.into_data() else {
            continue;
        };
        if BODY_BYTES_MAX < whole.len() + data.len() {
            return Err(too_long());
        }
        let arrived = whole.len() + data.len();
        if SMALL_BYTES < arrived {
            timeout(MEMORY_WAIT, held.cover(arrived, length))
                .await
                .map_err(refuse)?;
        }
        if whole.capacity() < arrived {
            whole.reserve_exact((4 * arrived).min(length).max(arrived) - whole.len());
        }
        whole.extend_from_slice(&data);
    }
    held.grow(whole.len().saturating_sub(held.bytes()));
    Ok((whole.into(), held))
}

/// Ends the request here if its client has already disconnected, as far as the node can tell.
///
/// After a pause of the whole process, the node finds requests whose clients have given up long
/// ago. Reading a request does not reveal that its connection has been closed; only the next poll
/// of the sockets does, and then the connection drops this future. So wait for that poll, in a
/// separate task, because this task is also woken by parts of its body.
pub(super) async fn client_is_there(web: &Web) {
    // Ignore a join error, which only means that the node is stopping.
    let _ = web.tasks.spawn(yield_now()).await;
}

async fn send(
    web: &Web,
    principal: &Principal,
    wrap: fn(WriteRequest) -> quorate_wire::Request,
    write: WriteRequest,
) -> Result<Response, HttpError> {
    let bucket = write.bucket.clone();
    let key = Name::new(write.key.clone(), write.sort.clone());
    let conditional = write.condition != Condition::None || write.if_version.is_some();
    let size = write.value.as_ref().map_or(0, Bytes::len);
    let is_too_large = || {
        web.host
            .value_bytes_max(&bucket)
            .is_some_and(|max| max < size)
    };
    let mut request = wrap(write);
    let _permit = web.admit(&mut request, principal).await?;
    client_is_there(web).await;
    let pending = web.host.ask(request, principal);
    let op_id = pending.op_id().unwrap_or_default();
    let answer = answered(web.outcome(pending).await);
    let refused = |refusal: HttpError| {
        let refusal = refusal.or_too_large(is_too_large).with(OP_ID, &op_id);
        if conditional {
            refusal.conditional()
        } else {
            refusal
        }
    };
    let quorate_wire::Response::Written(reply) = answer.map_err(refused)? else {
        return Err(HttpError::odd());
    };
    let json = view::json(WriteView::new(&bucket, &key, &reply));
    let mut response = axum::Json(json).into_response();
    let headers = response.headers_mut();
    set_version(headers, reply.version);
    set_siblings(headers, &reply.siblings);
    set_context(headers, &Context::from_bytes(reply.context));
    set(headers, OP_ID, &op_id);
    if reply.resent {
        set(headers, RESENT, "true");
    }
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &str)]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in pairs {
            set(&mut headers, HeaderName::from_static(name), value);
        }
        headers
    }

    #[test]
    fn a_context_comes_in_one_of_three_ways() {
        let got = |pairs: &[(&'static str, &str)]| context(&headers(pairs)).ok();
        let bytes = Some(Bytes::from_static(&[0, 1, 2]));
        assert_eq!(got(&[]), Some((None, Condition::None)));
        let plain = got(&[("x-quorate-context", "AAEC")]);
        assert_eq!(plain, Some((bytes.clone(), Condition::None)));
        for tag in ["\"AAEC\"", "W/\"AAEC\""] {
            let tag = got(&[("if-match", tag)]);
            assert_eq!(tag, Some((bytes.clone(), Condition::IfMatch)));
        }
        let absent = got(&[("if-none-match", "*")]);
        assert_eq!(absent, Some((None, Condition::IfAbsent)));
        for bad in [
            &[("x-quorate-context", "!")][..],
            &[("if-match", "AAEC")],
            &[("if-match", "*")],
            &[("if-none-match", "\"AAEC\"")],
            &[("if-match", "\"AAEC\""), ("x-quorate-context", "AAEC")],
        ] {
            assert_eq!(got(bad), None, "{bad:?}");
        }
    }
}
