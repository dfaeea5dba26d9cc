//! Streams the node's events as server-sent events.
//!
//! Each reader fetches new entries at most five times per second. Events that repeat faster arrive as
//! one entry with a count. A reader that stops reading is disconnected.

use std::{convert::Infallible, sync::Arc, time::Duration};

use axum::{
    Extension, Json,
    body::Body,
    extract::State,
    http::{HeaderMap, header},
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use http_body_util::channel::{Channel, Sender};
use quorate_runtime::{cluster::authorization::AccessRight, message::Principal};
use quorate_wire::Limit;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::{
    error::HttpError,
    shared_state::{HttpFrontend, HttpState},
};
use crate::{access::ConnectionHandle, host::Host};

/// The number of events that may wait to be sent to one HTTP client.
const QUEUED_EVENTS_MAX: usize = 16;
const KEEP_ALIVE_COMMENT: &str = ": still here\n\n";
/// The interval between keep-alive comments in the event stream.
const KEEP_ALIVE_EVERY: Duration = Duration::from_secs(5);
/// How long the stream pauses before it fetches new events, so that rapid repeats arrive as one entry.
const COALESCE_DELAY: Duration = Duration::from_millis(200);
/// A reader that accepts no data for this time is disconnected.
const SEND_TIMEOUT: Duration = Duration::from_secs(20);

/// Checks that the client may read, by sending a harmless request to the node.
pub(super) async fn authorize(
    web: &HttpFrontend,
    headers: &HeaderMap,
) -> Result<Principal, HttpError> {
    let principal = web.principal_from_token(headers)?;
    web.send_request(quorate_wire::Request::Ring, &principal).await.map(|_| principal)
}

/// True if the user may see an event. A free-text `note` may name any bucket, so it needs access to all.
fn may_see_event(host: &Host, principal: &Principal, event: &Value) -> bool {
    let right = match event["bucket"].as_str() {
        Some(bucket) => AccessRight::read(bucket),
        None if event["note"].is_string() => AccessRight::READ_ALL,
        None => AccessRight::ANY_AUTHENTICATED_USER,
    };
    host.access_table().allows(principal, right)
}

/// `/v1/events`: the latest events.
pub(super) async fn get_recent_events(
    State(web): HttpState,
    headers: HeaderMap,
) -> Result<Json<Value>, HttpError> {
    let principal = authorize(&web, &headers).await?;
    let events = web.host.recent_events.events_after(0).into_iter();
    let entries: Vec<Value> = events
        .map(|entry| entry.json)
        .filter(|event| may_see_event(&web.host, &principal, event))
        .collect();
    Ok(Json(json!({ "events": entries })))
}

/// `/events`: the latest events, followed by new ones as they happen.
pub(super) async fn stream_events(
    State(web): HttpState,
    Extension(handle): Extension<Arc<ConnectionHandle>>,
    headers: HeaderMap,
) -> Result<Response, HttpError> {
    let ended = web.authenticate_connection(&handle, &headers)?;
    let principal = authorize(&web, &headers).await?;
    let Some(permit) = web.stream_permits.try_acquire(&principal.name) else {
        web.host.metrics.count_rejected(Limit::HttpEventStreams);
        return Err(HttpError::overloaded(Limit::HttpEventStreams));
    };
    let after = headers.get("last-event-id");
    let after = after.and_then(|after| after.to_str().ok()?.parse().ok());
    let (sender, body) = Channel::<Bytes, Infallible>::new(QUEUED_EVENTS_MAX);
    let host = web.host.clone();
    let stop = web.stop.clone();
    web.tasks.spawn(async move {
        let sending = Box::pin(send_events(sender, &host, &principal, after.unwrap_or(0)));
        let _ = stop.run_until_cancelled(ended.run_until_cancelled(sending)).await;
        drop(permit);
    });
    let kind = [(header::CONTENT_TYPE, "text/event-stream")];
    Ok((kind, Body::new(body)).into_response())
}

/// Sends the node's events to one HTTP client until it disconnects.
async fn send_events(
    mut sender: Sender<Bytes, Infallible>,
    host: &Host,
    principal: &Principal,
    mut after: u64,
) -> Option<()> {
    let mut changes = host.recent_events.subscribe();
    send_with_timeout(&mut sender, "retry: 1000\n\n".to_owned()).await?;
    loop {
        changes.mark_unchanged();
        // Check all events before sending any: meanwhile, a bucket could be recreated for this user.
        let mut texts = Vec::new();
        for entry in host.recent_events.events_after(after) {
            after = entry.number;
            // Replace a hidden event by a keep-alive comment, so that the stream does not time out.
            texts.push(if may_see_event(host, principal, &entry.json) {
                format!("id: {after}\ndata: {}\n\n", entry.json)
            } else {
                KEEP_ALIVE_COMMENT.to_owned()
            });
        }
        for text in texts {
            send_with_timeout(&mut sender, text).await?;
        }
        sleep(COALESCE_DELAY).await;
        while timeout(KEEP_ALIVE_EVERY, changes.changed()).await.is_err() {
            send_with_timeout(&mut sender, KEEP_ALIVE_COMMENT).await?;
        }
    }
}

/// Sends text on an event stream. Returns `None` if the client has disconnected or stopped reading.
async fn send_with_timeout(
    sender: &mut Sender<Bytes, Infallible>,
    text: impl Into<Bytes>,
) -> Option<()> {
    let sent = timeout(SEND_TIMEOUT, sender.send_data(text.into())).await;
    sent.ok()?.ok()
}
