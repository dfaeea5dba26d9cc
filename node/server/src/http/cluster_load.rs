//! Serves the request load of the whole cluster, aggregated from the reports that this node has received.

pub(super) mod view;

use axum::{Json, extract::State, http::HeaderMap};

use self::view::LoadView;
use super::{error::HttpError, event_stream::authorize, shared_state::HttpState};

/// `/v1/load`: the requests that all nodes have completed in each second of the last five minutes.
pub(super) async fn get_recent_load(
    State(web): HttpState,
    headers: HeaderMap,
) -> Result<Json<LoadView>, HttpError> {
    authorize(&web, &headers).await?;
    let host = web.host.process.lead();
    let now = host.cluster_or_wall_ms() / 1_000;
    let history = host.metrics.load.snapshot_and_subscribe(now);
    Ok(Json(LoadView::new(&history, now, host.node_names())))
}
