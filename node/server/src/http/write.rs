//! Handles a single HTTP write, building its [`UnvalidatedWrite`] from the method, query, headers and body.
//!
//! The causal context comes in its own header, or as the entity tag in `If-Match`, which also makes the
//! write conditional. A client may set the id of its operation, and can then safely repeat it.
//! Otherwise the response contains the id that the server assigned, even if the outcome is unknown.

use axum::{
    extract::Request,
    http::{HeaderMap, HeaderName, Method, StatusCode, header},
    response::Response,
};
use quorate_client::Context;
use quorate_runtime::message::Principal;
use quorate_view::data::WriteView;
use quorate_wire::Mode;
use schemars::JsonSchema;
use serde::{Deserialize, de::IgnoredAny};

use super::{
    error::HttpError,
    headers::{
        ACCEPT_PATCH, CAUSAL_CONTEXT, EDIT, KEEP_TTL, MERGE_PATCH_CONTENT_TYPE, OP_ID,
        WRITE_RESENT, parse_etag, set, set_context, set_sibling_and_conflict_counts,
        set_strong_key_version,
    },
    reject_unused_input,
    request_body::{receive, yield_to_detect_disconnect},
    shared_state::{HttpFrontend, response_to_result},
    url_params::{KeyPath, parse_query, parse_sites, parse_timeout_ms},
    write_validation::{Precondition, UnvalidatedWrite, WriteKind, WritePayloadKind},
};
use crate::{
    memory::pool::ALWAYS_GRANTED_LEASE_BYTES, net::buffer_pools::reserve_with_default_timeout,
};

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
    /// How many of the acknowledging nodes must be primaries.
    pw: Option<u8>,
    /// In how many sites the quorum must be met: a number, or `all`.
    sites: Option<String>,
    /// Whether fallbacks may replace primaries that are down.
    sloppy: Option<bool>,
    /// The time to live, such as `30m`; `never` means no expiry.
    ttl: Option<String>,
    /// How long the request may take, such as `250ms`; `5s` by default.
    timeout: Option<String>,
    /// True if a delete without a context must not read the key first. Not with siblings or counters.
    #[serde(default)]
    blind: bool,
    /// True if a patch with a context also replaces the conflicts that were read, in the fields it names.
    #[serde(default)]
    resolve: bool,
    op: Option<WriteKind>,
    /// The amount that an increment adds.
    by: Option<i64>,
    /// In a strong bucket: the version that the key must have; 0 means no value.
    if_version: Option<u64>,
}

/// Handles a `PUT`, `POST`, `PATCH` or `DELETE` of a key.
pub(super) async fn handle_write(
    web: &HttpFrontend,
    principal: &Principal,
    target: KeyPath,
    mut request: Request,
) -> Result<Response, HttpError> {
    let query: WriteQuery = parse_query(request.uri())?;
    let kind = resolve_write_kind(request.method(), query.op)?;
    if request.method() == Method::PATCH {
        require_merge_patch(request.headers())?;
    } else if kind == WriteKind::Put
        && is_merge_patch(request.headers())
        && web.host.find_bucket(&target.bucket).is_some_and(|it| it.info.mode == Mode::Document)
    {
        let rejection =
            HttpError::bad_request("a put would replace the document by this merge patch");
        return Err(rejection.with_not_applied_note(Some("Use PATCH, or POST with op=patch")));
    }
    let operand = kind.properties().operand;
    if operand == WritePayloadKind::Tombstone {
        request = reject_unused_input::reject_any_body(request).await?;
    }
    let (head, body) = request.into_parts();
    let headers = &head.headers;
    let mut spec = UnvalidatedWrite {
        kind,
        bucket: &target.bucket,
        name: target.require_key()?,
        has_sort: target.sort.is_some(),
        value: None,
        value_field_name: "body",
        content_type: None,
        by: query.by,
        ttl: query.ttl.as_deref(),
        keeps_ttl: header_flag(headers, &KEEP_TTL)?,
        precondition: parse_precondition(headers, query.if_version)?,
        blind: query.blind,
        resolve: query.resolve,
        op_id: header_text(headers, &OP_ID)?,
        retry: query.retry,
        w: query.w,
        pw: query.pw,
        sites: parse_sites(query.sites.as_deref())?,
        sloppy: query.sloppy,
        timeout_ms: parse_timeout_ms(query.timeout.as_deref())?,
    };
    // HTTP clients add a content type to any body, so other kinds of write ignore it rather than fail.
    if operand == WritePayloadKind::TypedValue {
        spec.content_type =
            header_text(headers, &header::CONTENT_TYPE)?.filter(|text| !text.is_empty());
    }
    // The lease keeps the body's memory reserved until the node has responded.
    let (body, _lease) = receive(web, principal, headers, body).await?;
    spec.value = (operand.is_client_supplied() || !body.is_empty()).then_some(body);
    execute_write(web, principal, spec).await
}

/// Determines the kind of write. Only `POST` accepts `op`, because proxies may retry other methods.
fn resolve_write_kind(method: &Method, op: Option<WriteKind>) -> Result<WriteKind, HttpError> {
    match (method, op) {
        (&Method::POST, Some(kind)) => Ok(kind),
        (&Method::DELETE, _) => {
            reject_unused_input::reject_inapplicable_inputs("a delete", &[("op", op.is_some())])?;
            Ok(WriteKind::Delete)
        }
        (&Method::PATCH, _) => {
            reject_unused_input::reject_inapplicable_inputs("a patch", &[("op", op.is_some())])?;
            Ok(WriteKind::Patch)
        }
        (_, Some(_)) => {
            Err(HttpError::bad_request("op needs POST, because PUT must be idempotent"))
        }
        (_, None) => Ok(WriteKind::Put),
    }
}

fn is_merge_patch(headers: &HeaderMap) -> bool {
    let given = headers.get(header::CONTENT_TYPE).and_then(|text| text.to_str().ok());
    let given = given.and_then(|text| text.split(';').next());
    given.is_some_and(|given| given.trim().eq_ignore_ascii_case(MERGE_PATCH_CONTENT_TYPE))
}

/// Requires the merge patch content type, since that defines the meaning of a `PATCH` body (RFC 5789).
fn require_merge_patch(headers: &HeaderMap) -> Result<(), HttpError> {
    if is_merge_patch(headers) {
        return Ok(());
    }
    let message = format!("a PATCH needs the header Content-Type: {MERGE_PATCH_CONTENT_TYPE}");
    let rejection =
        HttpError::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "invalid_argument", &message);
    Err(rejection.with_not_applied_note(None).with_header(ACCEPT_PATCH, MERGE_PATCH_CONTENT_TYPE))
}

fn header_text<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> Result<Option<&'a str>, HttpError> {
    let value = headers.get(name).map(|value| value.to_str());
    let value = value.transpose();
    value.map_err(|_| HttpError::bad_request(format!("the header {name} is not text")))
}

fn header_flag(headers: &HeaderMap, name: &HeaderName) -> Result<bool, HttpError> {
    match header_text(headers, name)? {
        None => Ok(false),
        Some("true") => Ok(true),
        Some(_) => {
            Err(HttpError::bad_request(format!("the header {name} must be true, or omitted")))
        }
    }
}

fn parse_precondition(
    headers: &HeaderMap,
    if_version: Option<u64>,
) -> Result<Precondition<'_>, HttpError> {
    let bad_tag = || {
        HttpError::bad_request("If-Match must be * or one quoted entity tag, as returned in ETag")
    };
    let if_match = header_text(headers, &header::IF_MATCH)?;
    let if_exists = if_match == Some("*");
    let if_match = if_match.filter(|_| !if_exists).map(|tag| parse_etag(tag).ok_or_else(bad_tag));
    let if_absent = match header_text(headers, &header::IF_NONE_MATCH)? {
        None => false,
        Some("*") => true,
        Some(_) => return Err(HttpError::bad_request("If-None-Match on a write must be *")),
    };
    Ok(Precondition {
        context: header_text(headers, &CAUSAL_CONTEXT)?,
        if_match: if_match.transpose()?,
        if_absent,
        if_exists,
        is_edit: header_flag(headers, &EDIT)?,
        if_version,
    })
}

async fn execute_write(
    web: &HttpFrontend,
    principal: &Principal,
    spec: UnvalidatedWrite<'_>,
) -> Result<Response, HttpError> {
    let bucket = spec.bucket;
    let key = spec.name.clone();
    let size = spec.value.as_deref().map_or(0, <[u8]>::len);
    let write = spec.into_request(|bucket| web.host.find_bucket(bucket))?;
    let conditional = write.is_conditional;
    let is_too_large = || web.host.value_bytes_max(bucket).is_some_and(|max| max < size);
    let mut request = write.fetch_context_if_needed(web, principal).await?;
    let _permit = web.acquire_request_permit(&mut request, principal).await?;
    let (buffers, metrics) = (&web.host.buffers, &web.host.metrics);
    // This only paces writes with large responses. If the wait fails, the response is shortened instead.
    let _expected = match buffers.response_sizes.estimate(&request) {
        0..=ALWAYS_GRANTED_LEASE_BYTES => None,
        bytes => {
            reserve_with_default_timeout(
                &buffers.responses.sub_pool_for_user(&principal.name),
                bytes,
            )
            .await
        }
    };
    yield_to_detect_disconnect(web).await;
    let pending = web.host.submit_request(request, principal);
    let op_id = pending.op_id().unwrap_or_default();
    let mut result = response_to_result(web.await_response(pending).await);
    if let Ok(response) = &mut result {
        buffers.fit_response_to_memory(&principal.name, response, metrics);
    }
    let to_http_error = |rejection: HttpError| {
        let rejection = rejection.with_413_if_too_large(is_too_large).with_header(OP_ID, &op_id);
        if conditional { rejection.conflict_to_412() } else { rejection }
    };
    let quorate_wire::Response::Written(mut reply) = result.map_err(to_http_error)? else {
        return Err(HttpError::unexpected_response());
    };
    let encode =
        |reply: &_| web.json_response(&principal.name, &WriteView::new(bucket, &key, reply));
    let mut response = encode(&reply).or_else(|_| {
        reply.omit_values();
        encode(&reply)
    })?;
    let headers = response.headers_mut();
    set_strong_key_version(headers, reply.version);
    if reply.unread_context.is_none() {
        set_sibling_and_conflict_counts(headers, &reply.siblings);
    }
    if let Some(context) =
        reply.own_context.or_else(|| reply.unread_context.is_none().then_some(reply.context))
    {
        set_context(headers, &Context::from_bytes(context));
    }
    set(headers, OP_ID, op_id);
    if reply.resent {
        set(headers, WRITE_RESENT, "true");
    }
    Ok(response)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use quorate_wire::Condition;

    use super::*;

    fn headers(pairs: &[(&'static str, &str)]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in pairs {
            set(&mut headers, HeaderName::from_static(name), *value);
        }
        headers
    }

    #[test]
    fn precondition_headers_parse_to_context_and_condition() {
        let got = |pairs: &[(&'static str, &str)]| {
            parse_precondition(&headers(pairs), None).ok()?.parse_context_and_condition().ok()
        };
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
        assert_eq!(got(&[("if-match", "*")]), Some((None, Condition::IfExists)));
        for bad in [
            &[("x-quorate-context", "!")][..],
            &[("if-match", "AAEC")],
            &[("if-match", "*"), ("if-none-match", "*")],
            &[("if-none-match", "\"AAEC\"")],
            &[("if-match", "\"AAEC\""), ("x-quorate-context", "AAEC")],
        ] {
            assert_eq!(got(bad), None, "{bad:?}");
        }
    }
}
