//! The feed of a bucket: `/feed/BUCKET`, as pages or as server-sent events.

use std::{
    convert::Infallible,
    io::{self, Write as _},
    sync::Arc,
    time::Duration,
};

use axum::{
    Extension,
    body::{Body, to_bytes},
    extract::{Request, State},
    http::{HeaderMap, HeaderValue, StatusCode, header},
    response::{IntoResponse as _, Response},
};
use bytes::Bytes;
use futures_util::stream;
use quorate_client::Cursor;
use quorate_runtime::message::Role;
use quorate_view::data::ItemView;
use quorate_wire::{ErrorBody, ErrorCode, FeedReply, FeedRequest, feed::WAIT_MS_MAX};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio_util::sync::CancellationToken;

use super::{
    access::revoked_or_expired_error,
    error::HttpError,
    headers::{EVENT_STREAM_CONTENT_TYPE, set},
    range_query::parse_optional,
    read::{DEFAULT_PAGE_LIMIT, parse_cursor},
    reject_unused_input,
    response_body::BodyWriter,
    shared_state::{HttpFrontend, HttpState},
    url_params::{KeyPath, parse_query, parse_timeout_ms, parse_wait},
};
use crate::{access::ConnectionHandle, memory::pool::Permit, observe::audit};

/// Tells an `EventSource` to reconnect one second after its stream has ended.
const SSE_RETRY_FIELD: &str = "retry: 1000\n\n";
/// The id of a `resync` event. A client that reconnects with it gets a snapshot, whatever its URL says.
const RESYNC_EVENT_ID: &str = "snapshot";
/// The backoff of a stream after a transient failure to read a page.
const RETRY_BACKOFF: Duration = Duration::from_millis(500);

/// The parameters of a page. An empty one counts as missing, except `part`.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub(super) struct FeedParameters {
    /// The cursor of the previous page.
    cursor: String,
    /// `now` to begin without a snapshot.
    from: String,
    /// This consumer's part of the keys, such as `1/4`.
    part: Option<String>,
    /// The maximum number of changes in the page: 100 by default, 1,000 at most.
    #[schemars(with = "u32")]
    limit: String,
    /// How long to wait for a change; capped at 5 s.
    wait: String,
    /// How long the request may take, such as `250ms`; `5s` by default.
    timeout: Option<String>,
    /// The bearer token of a browser's `EventSource`, which cannot send headers. Not with the role `admin`.
    token: Option<String>,
}

/// A page of changes.
#[derive(Serialize, JsonSchema)]
pub(super) struct FeedView<'a> {
    changes: Vec<ItemView<'a>>,
    cursor: String,
    snapshot_ends: bool,
    current: bool,
    #[serde(rename = "silent")]
    unresponsive: &'a [String],
    /// Present if this node cannot read some key from a majority. Ask another node for the next page.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    stalled: bool,
}

pub(super) async fn handle_feed_request(
    State(web): HttpState,
    Extension(handle): Extension<Arc<ConnectionHandle>>,
    request: Request,
) -> Result<Response, HttpError> {
    let params: FeedParameters = parse_query(request.uri())?;
    let mut headers = request.headers().clone();
    let is_stream = wants_event_stream(&request);
    let token = params
        .token
        .as_ref()
        .and_then(|token| HeaderValue::try_from(format!("Bearer {token}")).ok());
    headers.extend(token.filter(|_| is_stream).map(|token| (header::AUTHORIZATION, token)));
    let ended = web.authenticate_connection(&handle, &headers)?;
    reject_unused_input::reject_inapplicable_inputs(
        "a page of a feed",
        &[("token", !is_stream && params.token.is_some())],
    )?;
    let target = KeyPath::from_uri(request.uri(), "/feed/")?;
    if target.key.is_some() || !matches!(&params.from[..], "" | "now") {
        return Err(HttpError::bad_request(
            "a feed covers a whole bucket (/feed/BUCKET), and the only valid value of from is now",
        ));
    }
    // An empty id means that there was no event yet, so it must not displace the parameter `cursor`.
    let last = headers.get("last-event-id").filter(|last| !last.is_empty());
    let last = last.map(|last| last.to_str().unwrap_or("?"));
    let wait_ms = u32::try_from(parse_wait(&params.wait)?.as_millis())
        .map_or(WAIT_MS_MAX, |ms| ms.min(WAIT_MS_MAX));
    let request = FeedRequest {
        bucket: target.bucket,
        cursor: match last {
            Some(RESYNC_EVENT_ID) => Bytes::new(),
            last => parse_cursor(last.unwrap_or(&params.cursor))?,
        },
        from_now: params.from == "now" && last != Some(RESYNC_EVENT_ID),
        part: match params.part.as_deref() {
            // Reject an accidentally empty `part`, which would select the keys of all consumers.
            Some("") => {
                return Err(HttpError::bad_request(
                    "`part` is empty: give one such as 1/4, or leave it out",
                ));
            }
            part => parse_optional("part", part.unwrap_or_default())?,
        },
        digests: Vec::new(),
        limit: parse_optional("limit", &params.limit)?.unwrap_or(DEFAULT_PAGE_LIMIT),
        wait_ms: if is_stream { 0 } else { wait_ms },
        timeout_ms: parse_timeout_ms(params.timeout.as_deref())?.saturating_add(WAIT_MS_MAX),
    };
    let principal = web.principal_from_token(&headers)?;
    if params.token.is_some() && principal.role == Role::Admin {
        let message = "an admin token is not accepted in a URL, which proxies and browsers record. Use one \
            from `quorate tls token --role read`, and revoke this one if it may have been logged";
        audit::log_rejection(Some(&principal), "follow a feed", message);
        return Err(ErrorBody::new(ErrorCode::Denied, message).into());
    }
    let permit =
        (is_stream || wait_ms > 0).then(|| web.acquire_long_poll_permit(&principal)).transpose()?;
    let first = read_page(&web, &headers, &request).await;
    if !is_stream {
        let page = first?;
        let is_sorted = web.is_sorted(&request.bucket);
        let changes = page.changes.iter().map(|change| ItemView::from_feed_item(change, is_sorted));
        return web.json_response(
            &principal.name,
            &FeedView {
                changes: changes.collect(),
                cursor: Cursor::from_bytes(page.cursor.clone()).to_text(),
                snapshot_ends: page.snapshot_ends,
                current: page.current,
                unresponsive: &page.unresponsive,
                stalled: page.stalled,
            },
        );
    }
    // A browser never reconnects after a status other than 200, so use one only for permanent errors.
    let first = match first {
        Err(error) if !error.needs_feed_resync() && !error.is_transient() => return Err(error),
        first => first,
    };
    let events = FeedStream {
        web,
        user: principal.name,
        headers,
        request,
        access_ended: ended,
        first: Some(first),
        last_digests: Vec::new(),
        _permit: permit,
    };
    let body = stream::unfold(Some(Box::new(events)), |events| async {
        let mut events = events?;
        let (text, continues) = events.next_part().await?;
        Some((Ok::<_, Infallible>(text), continues.then_some(events)))
    });
    // Close the connection after the stream, so that a load balancer can choose another node.
    let headers =
        [(header::CONTENT_TYPE, EVENT_STREAM_CONTENT_TYPE), (header::CONNECTION, "close")];
    Ok((headers, Body::from_stream(body)).into_response())
}

/// Whether a request asks for a feed as server-sent events.
pub(super) fn wants_event_stream(request: &Request) -> bool {
    let wants_events = |accept: &HeaderValue| {
        accept.to_str().is_ok_and(|text| text.contains(EVENT_STREAM_CONTENT_TYPE))
    };
    request.uri().path().starts_with("/feed/")
        && request.headers().get(header::ACCEPT).is_some_and(wants_events)
}

/// Converts a rejection into a stream that ends after one `error` event. An `EventSource` then reconnects,
/// whereas any status other than 200 would close it permanently.
pub(super) async fn error_as_event_stream(rejection: Response) -> Response {
    let (mut head, body) = rejection.into_parts();
    let error = to_bytes(body, usize::MAX).await.unwrap_or_default();
    let error = String::from_utf8_lossy(&error);
    head.status = StatusCode::OK;
    head.headers.remove(header::CONTENT_LENGTH);
    set(&mut head.headers, header::CONTENT_TYPE, EVENT_STREAM_CONTENT_TYPE);
    set(&mut head.headers, header::CONNECTION, "close");
    Response::from_parts(
        head,
        Body::from(format!("{SSE_RETRY_FIELD}event: error\ndata: {error}\n\n")),
    )
}

/// Reads a page. The token is checked before and after, because it may be revoked while the page waits.
async fn read_page(
    web: &HttpFrontend,
    headers: &HeaderMap,
    request: &FeedRequest,
) -> Result<FeedReply, HttpError> {
    let request = quorate_wire::Request::Feed(request.clone());
    let principal = web.principal_from_token(headers)?;
    let quorate_wire::Response::Feed(page) = web.send_request(request, &principal).await? else {
        return Err(HttpError::unexpected_response());
    };
    web.principal_from_token(headers).map(|_| page)
}

/// A feed as server-sent events. It reads a page only when the connection asks for more, so a client that
/// stops reading holds one page.
struct FeedStream {
    web: Arc<HttpFrontend>,
    user: String,
    headers: HeaderMap,
    request: FeedRequest,
    /// Cancelled when the token becomes invalid.
    access_ended: CancellationToken,
    /// The page that was read before the response began.
    first: Option<Result<FeedReply, HttpError>>,
    last_digests: Vec<u64>,
    _permit: Option<Permit>,
}

impl FeedStream {
    /// Returns the next events, and whether the stream continues. `None` if the node stops.
    async fn next_part(&mut self) -> Option<(Bytes, bool)> {
        let start = if self.first.is_some() { SSE_RETRY_FIELD } else { "" };
        let (access_ended, stop) = (self.access_ended.clone(), self.web.stop.clone());
        let part = stop.run_until_cancelled(Box::pin(self.next_page_events(start)));
        let outcome = access_ended.run_until_cancelled(part).await;
        let part = outcome.unwrap_or_else(|| Some(Err(revoked_or_expired_error())))?;
        Some(part.unwrap_or_else(|error| (format!("{start}{}", error_event(&error)).into(), false)))
    }

    /// Returns `start` and the events of a page, and whether the stream continues.
    async fn next_page_events(&mut self, start: &str) -> Result<(Bytes, bool), HttpError> {
        let page = match self.first.take() {
            Some(first) => first,
            None => read_page(&self.web, &self.headers, &self.request).await,
        };
        let error = match page.and_then(|page| self.encode_and_advance(start, page)) {
            Ok(part) => return Ok(part),
            Err(error) => error,
        };
        let text = if error.needs_feed_resync() {
            self.request.cursor = Bytes::new();
            self.request.from_now = false;
            self.request.digests.clear();
            self.last_digests.clear();
            format!("{start}event: resync\nid: {RESYNC_EVENT_ID}\ndata: {}\n\n", error.json())
        } else if error.is_transient() && !error.is_unavailable() && !self.web.host.is_draining() {
            // A request that does not wait for a change reserves memory, and so waits for its turn instead.
            self.request.wait_ms = 0;
            tokio::time::sleep(RETRY_BACKOFF).await;
            format!("{start}: waiting\n\n")
        } else {
            return Err(error);
        };
        Ok((text.into(), true))
    }

    /// A stalled page ends the stream, so that the client reconnects to another node.
    fn encode_and_advance(
        &mut self,
        start: &str,
        page: FeedReply,
    ) -> Result<(Bytes, bool), HttpError> {
        let request = &mut self.request;
        let (text, _) = self.web.build_body(&self.user, |body| {
            body.write_all(start.as_bytes())?;
            if request.cursor.is_empty() && !request.from_now {
                body.write_all(b"event: snapshot\ndata: {}\n\n")?;
            }
            write_page_as_sse(body, &page, self.web.is_sorted(&request.bucket))
        })?;
        request.cursor = page.cursor;
        request.wait_ms = WAIT_MS_MAX;
        if !page.digests.is_empty() {
            request.digests = std::mem::replace(&mut self.last_digests, page.digests);
            request.digests.extend(&self.last_digests);
        }
        Ok((text, !page.stalled))
    }
}

fn error_event(error: &HttpError) -> String {
    format!("event: error\ndata: {}\n\n", error.json())
}

/// Writes a page as events. Only the last has an id, so an interrupted page is resent in full.
fn write_page_as_sse(body: &mut BodyWriter, page: &FeedReply, is_sorted: bool) -> io::Result<()> {
    for change in &page.changes {
        body.write_all(b"event: change\ndata: ")?;
        serde_json::to_writer(&mut *body, &ItemView::from_feed_item(change, is_sorted))?;
        body.write_all(b"\n\n")?;
    }
    let cursor = Cursor::from_bytes(page.cursor.clone()).to_text();
    let data = json!({
        "current": page.current, "snapshot_ends": page.snapshot_ends, "silent": page.unresponsive
    });
    write!(body, "event: page\nid: {cursor}\ndata: {data}\n\n")?;
    if page.stalled {
        let message = "this node cannot read a key from a majority of its replicas; reconnect \
             to another node";
        let error = ErrorBody::new(ErrorCode::Unavailable, message).into();
        body.write_all(error_event(&error).as_bytes())?;
    }
    Ok(())
}
