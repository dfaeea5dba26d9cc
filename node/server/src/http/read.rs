//! Reads keys and lists them: `/kv/BUCKET/KEY`.
//!
//! A single value is sent as raw bytes; siblings are sent together, with status 300. Either response has
//! the causal context for the next write of the key. Quorums are query parameters with the same names
//! as on the command line.

use std::io::Write as _;

use axum::{
    extract::Request,
    http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri, header},
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use quorate_client::{Context, Cursor, TextError};
use quorate_runtime::message::Principal;
use quorate_view::{
    data::{NameView, ReadView},
    text_formats::{hex, rfc3339},
};
use quorate_wire::{
    ContentType, ErrorBody, ErrorCode, GetRequest, KeysRequest, Version, WatchedRead,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize, de::IgnoredAny};

use super::{
    content_negotiation::ResponseFormat,
    error::HttpError,
    headers::{
        CAUSAL_CONTEXT, OP_ID, if_none_match_etag, parse_etag, response_with_body, set,
        set_context, set_sibling_and_conflict_counts, set_strong_key_version,
    },
    reverse_proxy,
    shared_state::HttpFrontend,
    url_params::{
        KeyPath, param_bytes_or_empty, parse_query, parse_sites, parse_timeout_ms, parse_wait,
    },
};

const EXPECT_SINGLE_VALUE_HEADER: HeaderName = HeaderName::from_static("x-quorate-expect");
const REPLICAS_HEADER: HeaderName = HeaderName::from_static("x-quorate-replicas");
const WRITTEN_AT_HEADER: HeaderName = HeaderName::from_static("x-quorate-written-at");
const EXPIRES_AT_HEADER: HeaderName = HeaderName::from_static("x-quorate-expires-at");
const DOT_HEADER: HeaderName = HeaderName::from_static("x-quorate-dot");
const OCTET_STREAM: &str = "application/octet-stream";
/// The size of a page, unless the request has a `limit`.
pub(super) const DEFAULT_PAGE_LIMIT: u32 = 100;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct GetQuery {
    /// The item's sort key, in a sorted bucket.
    // `KeyPath` parses it, because it need not be UTF-8.
    #[schemars(with = "String")]
    #[serde(default, rename = "sort")]
    _sort: IgnoredAny,
    /// The key, if the path ends with the bucket. Proxies and browsers leave this form unchanged.
    #[schemars(with = "String")]
    #[serde(default, rename = "key")]
    _key: IgnoredAny,
    /// The number of replicas that must respond.
    r: Option<u8>,
    /// How many of the responding replicas must be primaries.
    pr: Option<u8>,
    /// In how many sites the quorum must be met: a number, or `all`.
    sites: Option<String>,
    /// How long to wait for a change since `If-None-Match`, or without that header for any value.
    #[serde(default)]
    wait: String,
    /// How long the request may take, such as `250ms`; `5s` by default.
    timeout: Option<String>,
}

pub(super) async fn get(
    web: &HttpFrontend,
    principal: &Principal,
    target: KeyPath,
    request: Request,
) -> Result<Response, HttpError> {
    let query: GetQuery = parse_query(request.uri())?;
    let key = target.require_key()?;
    let headers = request.headers();
    let get = build_get_request(&target, &query, parse_context_headers(headers)?)?;
    let unless = if_none_match_etag(headers).and_then(|tag| tag.map(parse_context).transpose());
    let wait_max = reverse_proxy::long_poll_time_limit(&request);
    let reply = match (unless, &query.wait[..]) {
        // A cache may send several tags, or a foreign one. They are compared with the response below.
        (Ok(None) | Err(_), "") => {
            web.send_request(quorate_wire::Request::Get(get), principal).await?
        }
        (unless, wait) => {
            let unless = unless?;
            let timeout_ms = get.timeout_ms;
            web.long_poll(
                || web.principal_from_token(headers),
                WatchedRead::Key { get, unless },
                parse_wait(wait)?.min(wait_max),
                timeout_ms,
            )
            .await?
        }
    };
    let quorate_wire::Response::Got(got) = reply else {
        return Ok(StatusCode::NOT_MODIFIED.into_response());
    };
    let context = got.context.clone().map(Context::from_bytes);
    if let Some(tags) = headers.get(header::IF_NONE_MATCH).and_then(|tags| tags.to_str().ok())
        && let Some(text) =
            context.as_ref().filter(|_| !got.siblings.is_empty()).map(Context::to_text)
        && (tags == "*" || tags.split(',').any(|tag| parse_etag(tag) == Some(&text)))
    {
        return Ok(StatusCode::NOT_MODIFIED.into_response());
    }
    let format = ResponseFormat::negotiate(headers);
    let as_json = |status: StatusCode| {
        let json = ReadView::new(&target.bucket, &key, &got);
        web.json_response(&principal.name, &json).map(|json| (status, json).into_response())
    };
    let mut response = match got.siblings.as_slice() {
        [] => as_json(StatusCode::NOT_FOUND),
        [one] if format != ResponseFormat::Json => Ok(single_value_response(one)),
        [_] => as_json(StatusCode::OK),
        _ if headers.get(EXPECT_SINGLE_VALUE_HEADER).is_some_and(|expect| expect == "one") => {
            as_json(StatusCode::PRECONDITION_FAILED)
        }
        many if format == ResponseFormat::Multipart => multipart_response(web, principal, many),
        _ => as_json(StatusCode::MULTIPLE_CHOICES),
    }?;
    let headers = response.headers_mut();
    let replicas = format!("{}/{}", got.responded, got.contacted);
    set(headers, REPLICAS_HEADER, replicas);
    set_sibling_and_conflict_counts(headers, &got.siblings);
    set_strong_key_version(headers, got.version);
    if let Some(context) = &context {
        set_context(headers, context);
    }
    Ok(response)
}

/// Returns the causal contexts in the request's headers. The read must be at least as new as each.
fn parse_context_headers(headers: &HeaderMap) -> Result<Vec<Bytes>, HttpError> {
    let parse = |text: &HeaderValue| parse_context(text.to_str().unwrap_or("?"));
    headers.get_all(CAUSAL_CONTEXT).iter().map(parse).collect()
}

fn parse_context(text: &str) -> Result<Bytes, HttpError> {
    let bad = |_| ErrorBody::new(ErrorCode::BadContext, TextError::Context.to_string());
    Ok(Context::from_text(text).map_err(bad)?.as_bytes().clone())
}

fn build_get_request(
    target: &KeyPath,
    query: &GetQuery,
    session_contexts: Vec<Bytes>,
) -> Result<GetRequest, HttpError> {
    let name = target.require_key()?;
    Ok(GetRequest {
        bucket: target.bucket.clone(),
        key: name.key,
        sort: target.sort.clone(),
        r: query.r,
        pr: query.pr,
        sites: parse_sites(query.sites.as_deref())?,
        session_contexts,
        timeout_ms: parse_timeout_ms(query.timeout.as_deref())?,
        background: false,
        all_conflicts: false,
        coverage: None,
    })
}

fn content_type_of(version: &Version) -> &str {
    version.content_type.as_ref().map_or(OCTET_STREAM, ContentType::as_str)
}

fn single_value_response(version: &Version) -> Response {
    let value = version.value.clone().unwrap_or_default();
    let mut response = response_with_body(value);
    let headers = response.headers_mut();
    set(headers, header::CONTENT_TYPE, content_type_of(version));
    set(headers, DOT_HEADER, &version.dot);
    set(headers, WRITTEN_AT_HEADER, rfc3339(version.written_at_ms));
    if let Some(at) = version.expires_at_ms {
        set(headers, EXPIRES_AT_HEADER, rfc3339(at));
    }
    set(headers, OP_ID, hex(&version.op_id));
    response
}

fn multipart_response(
    web: &HttpFrontend,
    principal: &Principal,
    versions: &[Version],
) -> Result<Response, HttpError> {
    let mut hash = blake3::Hasher::new();
    for version in versions {
        hash.update(version.value.as_deref().unwrap_or_default());
    }
    // The multipart boundary is a hash of the values, so no value can contain it.
    let boundary = format!("quorate-{}", &hash.finalize().to_hex()[..32]);
    let body = web.build_response(&principal.name, |body| {
        for version in versions {
            write!(
                body,
                "--{boundary}\r\nContent-Type: {}\r\n{DOT_HEADER}: {}\r\n{WRITTEN_AT_HEADER}: {}\r\n\
                 {OP_ID}: {}\r\n\r\n",
                content_type_of(version),
                version.dot,
                rfc3339(version.written_at_ms),
                hex(&version.op_id),
            )?;
            body.write_all(version.value.as_deref().unwrap_or_default())?;
            body.write_all(b"\r\n")?;
        }
        write!(body, "--{boundary}--\r\n")
    })?;
    let kind = format!("multipart/mixed; boundary={boundary}");
    Ok((StatusCode::MULTIPLE_CHOICES, [(header::CONTENT_TYPE, kind)], body).into_response())
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct KeysQuery {
    /// Lists only the keys with this prefix.
    // `param_bytes_or_empty` parses it, because it need not be UTF-8.
    #[schemars(with = "String")]
    #[serde(default, rename = "prefix")]
    _prefix: IgnoredAny,
    /// The cursor of the previous page.
    #[serde(default)]
    cursor: String,
    /// The maximum number of keys in the page; 100 by default.
    limit: Option<u32>,
    /// How long the request may take, such as `250ms`; `5s` by default.
    timeout: Option<String>,
}

pub(super) async fn list_keys(
    web: &HttpFrontend,
    principal: &Principal,
    bucket: String,
    uri: &Uri,
) -> Result<Response, HttpError> {
    let query: KeysQuery = parse_query(uri)?;
    let request = quorate_wire::Request::Keys(KeysRequest {
        bucket: bucket.clone(),
        prefix: param_bytes_or_empty(uri, "prefix")?,
        cursor: parse_cursor(&query.cursor)?,
        limit: query.limit.unwrap_or(DEFAULT_PAGE_LIMIT),
        r: None,
        timeout_ms: parse_timeout_ms(query.timeout.as_deref())?,
        ..KeysRequest::default()
    });
    let quorate_wire::Response::Keys(reply) = web.send_request(request, principal).await? else {
        return Err(HttpError::unexpected_response());
    };
    let is_sorted = web.is_sorted(&bucket);
    let items = reply.items.iter();
    let items = items.map(|item| NameView::from_listed(&item.key, &item.sort, is_sorted));
    let cursor = reply.cursor.clone().map(|cursor| Cursor::from_bytes(cursor).to_text());
    web.json_response(
        &principal.name,
        &KeysPage { bucket: &bucket, items: items.collect(), cursor },
    )
}

/// Parses the parameter `cursor`, which is empty for the first page.
pub(super) fn parse_cursor(text: &str) -> Result<Bytes, HttpError> {
    let cursor = Cursor::from_text(text).map_err(|_| HttpError::bad_request("invalid cursor"))?;
    Ok(cursor.as_bytes().clone())
}

/// A page of keys. Only a cursor of `null` means the end.
#[derive(Serialize, JsonSchema)]
pub(super) struct KeysPage<'a> {
    bucket: &'a str,
    items: Vec<NameView<'a>>,
    cursor: Option<String>,
}
