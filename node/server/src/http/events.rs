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
use quorate_wire::Limit;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::{
    refusal::HttpError,
    web::{Web, WebState},
};
use crate::{access::Registration, recent_events::RecentEvents};

/// The number of events that may wait to be sent to one HTTP client.
const QUEUE: usize = 16;
/// The interval between keep-alive comments in the event stream.
const BEAT: Duration = Duration::from_secs(5);
/// How long the stream pauses before it fetches new events, so that rapid repeats arrive as one entry.
const PAUSE: Duration = Duration::from_millis(200);
/// A reader that accepts no data for this time is disconnected.
const PATIENCE: Duration = Duration::from_secs(20);

/// Checks that the client may read, by sending a harmless request to the node.
pub(super) async fn permit(web: &Web, headers: &HeaderMap) -> Result<(), HttpError> {
    let principal = web.principal(headers)?;
    web.ask(quorate_wire::Request::Ring, &principal)
        .await
        .map(|_| ())
}

/// `/v1/events`: the latest events.
pub(super) async fn recent(
    State(web): WebState,
    headers: HeaderMap,
) -> Result<Json<Value>, HttpError> {
    permit(&web, &headers).await?;
    let kept = web.host.recent_events.since(0).into_iter();
    let entries: Vec<Value> = kept.map(|entry| entry.json).collect();
    Ok(Json(json!({ "events": entries })))
}

/// `/events`: the latest events, followed by new ones as they happen.
pub(super) async fn stream(
    State(web): WebState,
    Extension(registration): Extension<Arc<Registration>>,
    headers: HeaderMap,
) -> Result<Response, HttpError> {
    let ended = web.register_user(&registration, &headers)?;
    permit(&web, &headers).await?;
    let place = web.streams.try_acquire(&web.principal(&headers)?.name);
    let Some(place) = place else {
        web.host.metrics.refused(Limit::HttpEventStreams);
        return Err(HttpError::overloaded(Limit::HttpEventStreams));
    };
    let after = headers.get("last-event-id");
    let after = after.and_then(|after| after.to_str().ok()?.parse().ok());
    let (sender, body) = Channel::<Bytes, Infallible>::new(QUEUE);
    let (host, stop) = (web.host.clone(), web.stop.clone());
    web.tasks.spawn(async move {
        let told = Box::pin(tell(sender, &host.recent_events, after.unwrap_or(0)));
        let _ = stop
            .run_until_cancelled(ended.run_until_cancelled(told))
            .await;
        drop(place);
    });
    let kind = [(header::CONTENT_TYPE, "text/event-stream")];
    Ok((kind, Body::new(body)).into_response())
}

/// Sends the node's events to one HTTP client until it disconnects.
async fn tell(
    mut sender: Sender<Bytes, Infallible>,
    recent_events: &RecentEvents,
    mut after: u64,
) -> Option<()> {
    let mut news = recent_events.watch();
    send(&mut sender, "retry: 1000\n\n".to_owned()).await?;
    loop {
        news.mark_unchanged();
        for entry in recent_events.since(after) {
            after = entry.number;
            let text = format!("id: {after}\ndata: {}\n\n", entry.json);
            send(&mut sender, text).await?;
        }
        sleep(PAUSE).await;
        while timeout(BEAT, news.changed()).await.is_err() {
            send(&mut sender, ": still here\n\n".to_owned()).await?;
        }
    }
}

/// Sends text to a reader of a stream. `None` if it has left, or has stopped reading.
pub(super) async fn send(
    sender: &mut Sender<Bytes, Infallible>,
    text: impl Into<Bytes>,
) -> Option<()> {
    let sent = timeout(PATIENCE, sender.send_data(text.into())).await;
    sent.ok()?.ok()
}
