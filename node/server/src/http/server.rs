//! Accepts HTTP connections, and limits their number, their duration and the size of their headers.
//!
//! A connection is closed if it sends nothing, sends too slowly, or does not read its response. The registry
//! decides who is evicted if there are too many.

use std::{
    convert::Infallible,
    io,
    net::SocketAddr,
    sync::{Arc, OnceLock},
    time::Duration,
};

use axum::Router;
use hyper::{
    Request, Uri,
    body::Incoming,
    header::{HeaderMap, HeaderValue, ORIGIN},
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
    task::yield_now,
    time::{sleep, timeout},
};
use tokio_rustls::{TlsAcceptor, server::TlsStream};
use tokio_util::{either::Either, sync::CancellationToken};
use tower_http::cors::Cors;

use super::{
    cors::allow_origins,
    graceful_close::{LATE_REQUEST_GRACE, close},
    response_body::ChargedBody,
    shared_state::HttpFrontend,
    write_timeout::WriteTimeoutStream,
};
use crate::{
    access::{ConnectionHandle, PortKind, plaintext_policy::TransportSecurity},
    config::files::FrontendTls,
    host::{Host, Process},
    memory::pool::FairSemaphore,
    net::listener::{HANDSHAKE_TIMEOUT, TLS_HANDSHAKE_BYTE, accept},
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
/// How long a closing connection may take to finish its TLS handshake.
const TLS_HANDSHAKE_GRACE_ON_CLOSE: Duration = Duration::from_secs(2);
/// The maximum number of requests that start per scheduler round. Without a limit, a burst on thousands of
/// connections would delay heartbeats and responses from peers until they time out.
const REQUEST_STARTS_PER_YIELD_MAX: usize = 128;
/// How long a stopping node may keep accepting connections from the listener's backlog.
const ACCEPT_BACKLOG_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// The state shared by all connection tasks.
struct HttpServer {
    web: Arc<HttpFrontend>,
    router: TowerToHyperService<Router>,
    cors_router: TowerToHyperService<Cors<Router>>,
    tls: watch::Receiver<FrontendTls>,
    start_permits: FairSemaphore,
}

/// Accepts connections until `stop` is cancelled. `frontend` is called at most once for each shard.
pub(super) async fn serve(
    process: &Process,
    frontend: impl Fn(Arc<Host>) -> (Arc<HttpFrontend>, Router) + Sync,
    listener: TcpListener,
    tls: watch::Receiver<FrontendTls>,
    stop: CancellationToken,
) {
    let new_server = |(web, router): (Arc<HttpFrontend>, Router)| {
        let cors_router = allow_origins(router.clone(), web.settings.origins.clone());
        Arc::new(HttpServer {
            web,
            cors_router: TowerToHyperService::new(cors_router),
            router: TowerToHyperService::new(router),
            tls: tls.clone(),
            start_permits: FairSemaphore::new(REQUEST_STARTS_PER_YIELD_MAX),
        })
    };
    let servers = vec![OnceLock::new(); process.shard_count()];
    let accept_one = || async {
        let host = process.host_for_connection(PortKind::Http);
        let server: &Arc<HttpServer> =
            servers[host.shard_index()].get_or_init(|| new_server(frontend(host.clone())));
        server.spawn_connection(accept(&listener, &host.connections, PortKind::Http).await);
    };
    while stop.run_until_cancelled(accept_one()).await.is_some() {}
    // The clients in the backlog have sent their requests. Closing the listener would reset them.
    let backlog = async { while timeout(Duration::from_millis(1), accept_one()).await.is_ok() {} };
    let _ = timeout(ACCEPT_BACKLOG_DRAIN_TIMEOUT, backlog).await;
}

/// Copies a request's head out of the connection's read buffer. Otherwise the connection would need a second
/// buffer of 8 KiB, for as long as the request waits.
fn deep_copy_uri_and_headers(request: &mut Request<Incoming>) {
    if let Ok(copy) = Uri::try_from(request.uri().to_string()) {
        *request.uri_mut() = copy;
    }
    // Use a new map, because the old one retains the capacity of the previous response's headers.
    let mut headers = HeaderMap::with_capacity(request.headers().len());
    for (name, value) in request.headers() {
        let copy = HeaderValue::from_bytes(value.as_bytes());
        headers.append(name, copy.unwrap_or_else(|_| value.clone()));
    }
    *request.headers_mut() = headers;
}

impl HttpServer {
    fn spawn_connection(self: &Arc<Self>, accepted: (TcpStream, SocketAddr)) {
        let (this, web) = (self.clone(), &self.web);
        let handle = web.host.connections.register_connection(PortKind::Http, accepted.1);
        web.host.spawn_connection(&web.tasks, accepted, |stream| async move {
            // Biased: an aborted connection still sends its rejection if it can do so without blocking.
            tokio::select! {
                biased;
                () = this.negotiate_and_serve(stream, &handle) => {}
                () = handle.aborted.cancelled() => {}
            }
        });
    }

    async fn negotiate_and_serve(&self, stream: TcpStream, handle: &Arc<ConnectionHandle>) {
        // Each stage is boxed, so that a connection holds the memory of only one.
        let negotiated = Box::pin(self.negotiate_tls(stream, handle)).await;
        match negotiated {
            Ok(Either::Left(plain)) => {
                let transport = self.web.settings.plaintext.classify_connection(&plain);
                Box::pin(self.serve_connection(plain, transport, handle)).await;
            }
            Ok(Either::Right(tls)) => {
                Box::pin(self.serve_connection(tls, TransportSecurity::Tls, handle)).await;
            }
            Err(error) => tracing::debug!(%error, "http connection rejected"),
        }
    }

    /// Waits for a signal to close the connection, and returns the reason.
    async fn wait_for_close_reason(&self, handle: &ConnectionHandle) -> Limit {
        // Biased: if both apply, report that the node is stopping. All branches are cancel-safe.
        tokio::select! {
            biased;
            () = self.web.stop.cancelled() => Limit::Draining,
            () = handle.closing.cancelled() => Limit::HttpConnections,
        }
    }

    /// Detects from the first byte whether a client uses TLS, and then completes the handshake.
    async fn negotiate_tls(
        &self,
        stream: TcpStream,
        handle: &ConnectionHandle,
    ) -> io::Result<Either<TcpStream, Box<TlsStream<TcpStream>>>> {
        let closed_after = |grace: Duration| async move {
            self.wait_for_close_reason(handle).await;
            handle.aborted.run_until_cancelled(sleep(grace)).await;
        };
        let mut first = [0];
        // Biased, here and below: input from the client takes priority over closing.
        let has_input = tokio::select! {
            biased;
            peeked = timeout(HEADERS_TIMEOUT, stream.peek(&mut first)) => peeked.is_ok(),
            () = closed_after(LATE_REQUEST_GRACE) => false,
        };
        if !has_input {
            handle.closing.cancel();
        }
        if first != [TLS_HANDSHAKE_BYTE] {
            return Ok(Either::Left(stream));
        }
        let tls: TlsAcceptor = self.tls.borrow().http.clone();
        handle.wait_for_handshake_turn().await;
        let handshake = Box::pin(tls.accept(stream));
        tokio::select! {
            biased;
            result = timeout(HANDSHAKE_TIMEOUT, handshake) => Ok(Either::Right(Box::new(result??))),
            () = closed_after(TLS_HANDSHAKE_GRACE_ON_CLOSE) => Err(io::ErrorKind::TimedOut.into()),
        }
    }

    /// Limits request starts to [`REQUEST_STARTS_PER_YIELD_MAX`] per scheduler round, queueing each user
    /// separately. Requests without a credential are paced first.
    async fn throttle_request(&self, handle: &ConnectionHandle, headers: &HeaderMap) {
        let user = handle.user_name();
        let permit = if user.is_empty() {
            if self.web.authenticate(headers).is_err() {
                Box::pin(handle.pace_unauthenticated_request()).await;
            }
            Box::pin(handle.pause_login_timer(self.start_permits.acquire(&user))).await
        } else {
            self.start_permits.acquire(&user).await
        };
        // A separate task releases the permit, so that a slow request does not delay others.
        self.web.tasks.spawn(async move {
            yield_now().await;
            drop(permit);
        });
    }

    async fn serve_connection<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
        transport: TransportSecurity,
        handle: &Arc<ConnectionHandle>,
    ) {
        let mut stream = WriteTimeoutStream::new(stream, WRITE_TIMEOUT, handle.clone());
        let rejection = self.serve_requests(&mut stream, transport, handle).await;
        close(&mut stream, rejection, handle, &self.web).await;
    }

    /// Serves a connection's requests. Returns the rejection to send if the client may still send another.
    async fn serve_requests<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: &mut S,
        transport: TransportSecurity,
        handle: &Arc<ConnectionHandle>,
    ) -> Option<Limit> {
        let service = service_fn(|mut request: Request<Incoming>| {
            let busy = handle.mark_busy();
            deep_copy_uri_and_headers(&mut request);
            request.extensions_mut().insert(handle.clone());
            request.extensions_mut().insert(transport);
            Box::pin(async move {
                self.throttle_request(handle, request.headers()).await;
                let response = if request.headers().contains_key(ORIGIN) {
                    self.cors_router.call(request).await?
                } else {
                    self.router.call(request).await?
                };
                let web = self.web.clone();
                Ok::<_, Infallible>(response.map(|body| ChargedBody { body, web, busy }))
            })
        });
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HEADERS_TIMEOUT)
            .max_headers(HEADERS_MAX)
            .max_buf_size(HEADER_BYTES_MAX)
            // Without vectored writes, each connection would keep a buffer the size of its largest response.
            .writev(true)
            .serve_connection(TokioIo::new(stream), service);
        tokio::pin!(connection);
        // Biased: a request that has arrived is read first, and gets a proper response.
        let ended = tokio::select! {
            biased;
            ended = connection.as_mut() => ended,
            reason = self.wait_for_close_reason(handle) => {
                // An unauthenticated request has no effects, so it can be rejected even while in progress.
                let is_harmless = handle.aborted.is_cancelled() && !handle.is_authenticated();
                if is_harmless || !handle.is_busy() {
                    return Some(reason);
                }
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        };
        let error = ended.err()?;
        tracing::debug!(%error, "http connection closed");
        error.is_timeout().then_some(Limit::HttpConnections)
    }
}
