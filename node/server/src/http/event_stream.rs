//! Streams the node's events as server-sent events.
//!
//! Each reader fetches new entries at most five times per second. Events that repeat faster arrive as
//! one entry with a count. A reader that stops reading is disconnected.
//!
//! An event's id is `RUN-NUMBER`. A reader that may have missed events gets an event of the kind `resync`,
//! and then those that the node still has. That event has no type of its own, so that no `EventSource`
//! overlooks it.

use std::{convert::Infallible, mem::take, sync::Arc, time::Duration};

use axum::{
    Extension, Json,
    extract::State,
    http::HeaderMap,
    response::{
        IntoResponse, Response, Sse,
        sse::{Event, KeepAlive},
    },
};
use futures_util::{StreamExt as _, stream};
use quorate_runtime::{cluster::authorization::AccessRight, message::Principal};
use quorate_view::text_formats::rfc3339;
use quorate_wire::Limit;
use serde_json::{Value, json};
use tokio::{sync::watch, time::sleep};

use super::{
    error::HttpError,
    shared_state::{HttpFrontend, HttpState},
};
use crate::{access::ConnectionHandle, host::Host, memory::pool::Permit};

/// The interval between keep-alive comments in the event stream.
const KEEP_ALIVE_EVERY: Duration = Duration::from_secs(5);
/// How long the stream pauses before it fetches new events, so that rapid repeats arrive as one entry.
const COALESCE_DELAY: Duration = Duration::from_millis(200);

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
    let events = web.host.process.recent_events.events_after(0).entries.into_iter();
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
    let id_prefix = format!("{:016x}-", web.host.process.recent_events.run_id);
    let last = headers.get("last-event-id").filter(|last| !last.is_empty());
    let after = last.and_then(|last| last.to_str().ok()?.strip_prefix(&id_prefix)?.parse().ok());
    let events = EventStream {
        host: web.host.clone(),
        principal,
        id_prefix,
        after,
        has_foreign_id: last.is_some() && after.is_none(),
        changes: None,
        _permit: permit,
    };
    let parts =
        stream::unfold(events, |mut events| async { Some((events.next_part().await, events)) });
    let parts =
        parts.take_until(ended.cancelled_owned()).take_until(web.stop.clone().cancelled_owned());
    let events = Sse::new(parts.flat_map(stream::iter).map(Ok::<_, Infallible>));
    Ok(events.keep_alive(KeepAlive::new().interval(KEEP_ALIVE_EVERY)).into_response())
}

/// The node's events for one HTTP client. They are fetched only when the connection asks for more.
struct EventStream {
    host: Arc<Host>,
    principal: Principal,
    id_prefix: String,
    /// The number of the last event that the reader has passed, if any.
    after: Option<u64>,
    /// True if the reader resumes from the id of another node, or from before a restart.
    has_foreign_id: bool,
    /// `None` before the first part.
    changes: Option<watch::Receiver<u64>>,
    _permit: Permit,
}

impl EventStream {
    async fn next_part(&mut self) -> Vec<Event> {
        let mut events = Vec::new();
        if let Some(changes) = &mut self.changes {
            sleep(COALESCE_DELAY).await;
            let _ = changes.changed().await;
        } else {
            self.changes = Some(self.host.process.recent_events.subscribe());
            events.push(Event::default().retry(Duration::from_secs(1)));
        }
        let later = self.host.process.recent_events.events_after(self.after.unwrap_or(0));
        if take(&mut self.has_foreign_id) || (self.after.is_some() && !later.is_complete) {
            let resync = json!({
                "kind": "resync", "reason": "earlier events may be missing", "times": 1,
                "at": rfc3339(self.host.clock.now().wall_ms), "seen_by": self.host.node_name(),
            });
            events.push(Event::default().data(resync.to_string()));
        }
        let with_id = |number| Event::default().id(format!("{}{number}", self.id_prefix));
        for entry in later.entries {
            if may_see_event(&self.host, &self.principal, &entry.json) {
                events.push(with_id(entry.number).data(entry.json.to_string()));
            }
        }
        // Even a reader that has got no event needs an id, to learn of a gap when it reconnects.
        events.push(with_id(later.newest_number));
        self.after = Some(later.newest_number);
        events
    }
}
