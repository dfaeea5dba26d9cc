//! Accepts HTTP connections, and limits their number, their duration and the size of their headers.
//!
//! A connection is closed if it sends nothing, sends too slowly, or does not read its answer. If
//! there are too many connections, a new one replaces an idle one.

use std::{sync::Arc, time::Duration};

use axum::Router;
use hyper::{
    Request,
    body::Incoming,
    server::conn::http1,
    service::{Service as _, service_fn},
};
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    service::TowerToHyperService,
};
use quorate_wire::Limit;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpListener,
};
use tokio_util::sync::CancellationToken;

use super::{
    connections::{ConnectionSlot, Connections},
    stall::Impatient,
    web::Web,
};
use crate::listener::accept;

/// How long a keep-alive connection may wait for the next request's headers. This is longer than load
/// balancers keep idle connections (60 to 600 s), so that they close first, and never send a request
/// into a connection that the node is closing.
const HEADERS_TIMEOUT: Duration = Duration::from_secs(620);
const HEADERS_MAX: usize = 64;
/// The maximum size of the request line and headers. The request line contains the key, with up to
/// three characters per byte.
const HEADER_BYTES_MAX: usize = 32 << 10;
/// A client that accepts no data for this time is disconnected.
const WRITE_TIMEOUT: Duration = Duration::from_secs(20);

/// Accepts connections until the node stops.
pub(super) async fn serve(web: Arc<Web>, router: Router, listener: TcpListener) {
    let connections = Connections::default();
    let make_room = || connections.make_room();
    while let Some(stream) = accept(&listener, &web.stop, make_room).await {
        let Some(place) = connections.admit() else {
            web.host.metrics.refused(Limit::HttpConnections);
            continue;
        };
        let (router, stop) = (router.clone(), web.stop.clone());
        web.tasks
            .spawn(async move { Box::pin(connection(stream, router, stop, &place)).await });
    }
}

async fn connection<S: AsyncRead + AsyncWrite + Unpin>(
    stream: S,
    router: Router,
    stop: CancellationToken,
    place: &ConnectionSlot,
) {
    let activity = &place.activity;
    let stream = TokioIo::new(Impatient::new(stream, WRITE_TIMEOUT, activity.clone()));
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new())
        .header_read_timeout(HEADERS_TIMEOUT)
        .max_headers(HEADERS_MAX)
        .max_buf_size(HEADER_BYTES_MAX)
        .keep_alive(!activity.reserved);
    let router = TowerToHyperService::new(router);
    let service = service_fn(|mut request: Request<Incoming>| {
        let busy = activity.begin();
        request.extensions_mut().insert(activity.clone());
        let answer = router.call(request);
        async move {
            let answer = answer.await;
            drop(busy);
            answer
        }
    });
    let connection = http.serve_connection(stream, service);
    tokio::pin!(connection);
    // Biased: eviction and stopping come first. After a stop, the request in progress is still
    // answered.
    let ended = tokio::select! {
        biased;
        () = activity.evicted() => return,
        () = stop.cancelled() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
        ended = connection.as_mut() => ended,
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "http connection closed");
    }
}
