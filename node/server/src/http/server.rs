//! Accepts HTTP connections, and limits their number, their duration and the size of their headers.
//!
//! A connection is closed if it sends nothing, sends too slowly, or does not read its answer. If
//! there are too many connections, a new one replaces an idle one.

use std::{io, sync::Arc, time::Duration};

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
    net::{TcpListener, TcpStream},
    sync::watch,
    time::timeout,
};
use tokio_rustls::{TlsAcceptor, server::TlsStream};
use tokio_util::{either::Either, sync::CancellationToken};

use super::{
    connections::{ConnectionSlot, Connections},
    stall::Impatient,
    web::Web,
};
use crate::{
    files::PublicTls,
    listener::{HANDSHAKE_TIMEOUT, TLS_HANDSHAKE, accept},
};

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
pub(super) async fn serve(
    web: Arc<Web>,
    router: Router,
    listener: TcpListener,
    tls: watch::Receiver<PublicTls>,
) {
    let connections = Connections::default();
    let make_room = || connections.make_room();
    while let Some(stream) = accept(&listener, &web.stop, make_room).await {
        let Some(place) = connections.admit() else {
            web.host.metrics.refused(Limit::HttpConnections);
            continue;
        };
        let (router, stop) = (router.clone(), web.stop.clone());
        let tls = tls.borrow().http.clone();
        web.tasks.spawn(async move {
            let greeted = tokio::select! {
                biased;
                () = place.activity.evicted() => return,
                () = stop.cancelled() => return,
                greeted = Box::pin(greet(stream, tls)) => greeted,
            };
            match greeted {
                Ok(Either::Left(plain)) => {
                    Box::pin(connection(plain, Transport::Plain, router, stop, &place)).await;
                }
                Ok(Either::Right(tls)) => {
                    Box::pin(connection(tls, Transport::Tls, router, stop, &place)).await;
                }
                Err(error) => tracing::debug!(%error, "http connection refused"),
            }
        });
    }
}

/// How a request has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Transport {
    Plain,
    Tls,
}

/// Detects from the first byte whether a client uses TLS, and then completes the handshake.
async fn greet(
    stream: TcpStream,
    tls: TlsAcceptor,
) -> io::Result<Either<TcpStream, TlsStream<TcpStream>>> {
    let mut first = [0];
    timeout(HEADERS_TIMEOUT, stream.peek(&mut first)).await??;
    if first != [TLS_HANDSHAKE] {
        return Ok(Either::Left(stream));
    }
    Ok(Either::Right(
        timeout(HANDSHAKE_TIMEOUT, tls.accept(stream)).await??,
    ))
}

async fn connection<S: AsyncRead + AsyncWrite + Unpin>(
    stream: S,
    transport: Transport,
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
        request.extensions_mut().insert(transport);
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
