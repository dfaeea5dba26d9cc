//! Reads a page of a collection or of an index: `/items/BUCKET/KEY` and `/index/BUCKET/NAME`.

use std::str::FromStr;

use axum::{
    extract::{Request, State},
    http::{StatusCode, header},
    response::{IntoResponse as _, Response},
};
use bytes::Bytes;
use quorate_client::Cursor;
use quorate_view::data::ItemView;
use quorate_wire::{QueryRange, QueryRequest, QuerySource, WatchedRead};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize, de::IgnoredAny};

use super::{
    error::HttpError,
    headers::{if_none_match_etag, set},
    read::{DEFAULT_PAGE_LIMIT, parse_cursor},
    reject_unused_input, reverse_proxy,
    shared_state::{HttpFrontend, HttpState},
    url_params::{KeyPath, parse_query, parse_timeout_ms, parse_wait, query_param_bytes},
};

/// The parameters of a query. An empty one counts as missing. The bounds need not be UTF-8, so
/// [`parse_range`] parses them.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Parameters {
    /// The key, if the path ends with the bucket. Proxies and browsers leave this form unchanged.
    #[schemars(with = "String")]
    #[serde(rename = "key")]
    _key: IgnoredAny,
    /// Matches exactly this sort key or term.
    #[schemars(with = "String")]
    #[serde(rename = "eq")]
    _eq: IgnoredAny,
    /// Matches the sort keys or terms with this prefix.
    #[schemars(with = "String")]
    #[serde(rename = "prefix")]
    _prefix: IgnoredAny,
    /// The lower bound, included.
    #[schemars(with = "String")]
    #[serde(rename = "from")]
    _from: IgnoredAny,
    /// The upper bound, excluded.
    #[schemars(with = "String")]
    #[serde(rename = "to")]
    _to: IgnoredAny,
    /// For an index, instead of a range: true lists the keys with a value that could not be indexed.
    #[schemars(with = "bool")]
    skipped: String,
    /// True for descending order.
    #[schemars(with = "bool")]
    reverse: String,
    /// The maximum number of items in the page: 100 by default, 1,000 at most.
    #[schemars(with = "u32")]
    limit: String,
    /// The cursor of the previous page.
    cursor: String,
    /// The number of replicas that must respond.
    #[schemars(with = "u8")]
    r: String,
    /// For a collection: how long to wait for a change since `If-None-Match`, or without it for any item.
    wait: String,
    /// How long the request may take, such as `250ms`; `5s` by default.
    timeout: Option<String>,
}

/// A page of items. Only a cursor of `null` means the end.
#[derive(Serialize, JsonSchema)]
pub(super) struct PageView<'a> {
    items: Vec<ItemView<'a>>,
    cursor: Option<String>,
    examined: u32,
}

pub(super) async fn query_collection(
    State(web): HttpState,
    request: Request,
) -> Result<Response, HttpError> {
    let target = KeyPath::from_uri(request.uri(), "/items/")?;
    let key = target
        .key
        .ok_or_else(|| HttpError::bad_request("this request needs a key: /items/BUCKET?key=KEY"))?;
    run_query(&web, target.bucket, QuerySource::Items(key), request).await
}

pub(super) async fn query_index(
    State(web): HttpState,
    request: Request,
) -> Result<Response, HttpError> {
    reject_unused_input::reject_inapplicable_inputs(
        "an index",
        &[("key", query_param_bytes(request.uri(), "key")?.is_some())],
    )?;
    let target = KeyPath::from_uri(request.uri(), "/index/")?;
    let name = target
        .key
        .ok_or_else(|| HttpError::bad_request("this request needs an index: /index/BUCKET/NAME"))?;
    let name = String::from_utf8_lossy(&name).into_owned();
    run_query(&web, target.bucket, QuerySource::Index(name), request).await
}

async fn run_query(
    web: &HttpFrontend,
    bucket: String,
    source: QuerySource,
    request: Request,
) -> Result<Response, HttpError> {
    let principal = web.principal_from_token(request.headers())?;
    let params: Parameters = parse_query(request.uri())?;
    let query = QueryRequest {
        bucket: bucket.clone(),
        source: source.clone(),
        range: parse_range(
            request.uri(),
            parse_optional("skipped", &params.skipped)?.unwrap_or(false),
        )?,
        reverse: parse_optional("reverse", &params.reverse)?.unwrap_or(false),
        cursor: parse_cursor(&params.cursor)?,
        limit: parse_optional("limit", &params.limit)?.unwrap_or(DEFAULT_PAGE_LIMIT),
        r: parse_optional("r", &params.r)?,
        timeout_ms: parse_timeout_ms(params.timeout.as_deref())?,
    };
    let headers = request.headers();
    let is_of_items = matches!(source, QuerySource::Items(_));
    reject_unused_input::reject_inapplicable_inputs(
        "an index",
        &[("wait", !is_of_items && !params.wait.is_empty())],
    )?;
    let wait_max = reverse_proxy::long_poll_time_limit(&request);
    let tag = if is_of_items { if_none_match_etag(headers)? } else { None };
    let result = match (tag, &params.wait[..]) {
        (None, "") => web.send_request(quorate_wire::Request::Query(query), &principal).await?,
        (tag, wait) => {
            let unless = parse_optional("If-None-Match", tag.unwrap_or("0"))?.unwrap_or(0);
            let timeout_ms = query.timeout_ms;
            web.long_poll(
                || web.principal_from_token(headers),
                WatchedRead::Items { query, unless },
                parse_wait(wait)?.min(wait_max),
                timeout_ms,
            )
            .await?
        }
    };
    let quorate_wire::Response::Query(reply) = result else {
        return Ok(StatusCode::NOT_MODIFIED.into_response());
    };
    let is_sorted = is_of_items || web.is_sorted(&bucket);
    let mut response = web.json_response(
        &principal.name,
        &PageView {
            items: reply.items.iter().map(|item| ItemView::new(&source, item, is_sorted)).collect(),
            cursor: reply.cursor.clone().map(|cursor| Cursor::from_bytes(cursor).to_text()),
            examined: reply.examined,
        },
    )?;
    if is_of_items {
        set(response.headers_mut(), header::ETAG, format!("\"{}\"", reply.digest));
    }
    Ok(response)
}

fn parse_range(uri: &axum::http::Uri, skipped: bool) -> Result<QueryRange, HttpError> {
    let prefix = query_param_bytes(uri, "prefix")?;
    let from = query_param_bytes(uri, "from")?;
    let to = query_param_bytes(uri, "to")?;
    let given = |bound: &Bytes| !bound.is_empty();
    // An empty `eq` without other bounds matches the empty term. Ignoring it would match everything.
    let is_alone = ![&prefix, &from, &to].into_iter().flatten().any(given);
    Ok(QueryRange {
        eq: query_param_bytes(uri, "eq")?.filter(|eq| is_alone || given(eq)),
        prefix: prefix.filter(given),
        from: from.filter(given),
        to: to.filter(given),
        skipped,
    })
}

pub(super) fn parse_optional<T: FromStr<Err: std::fmt::Display>>(
    name: &str,
    text: &str,
) -> Result<Option<T>, HttpError> {
    let value = (!text.is_empty()).then(|| text.parse()).transpose();
    value.map_err(|error| HttpError::bad_request(format!("{name}: {error}")))
}
