//! Closes an HTTP connection so that no request is left without an answer.
//!
//! A client may send a request at the moment at which the node closes its idle connection. From the close
//! alone it could not tell whether a write was applied. So the node first sends a refusal, unasked: a
//! request that is in flight then has its answer, and an idle client discards it together with the
//! connection.

use std::{io, time::Duration};

use axum::http::StatusCode;
use quorate_wire::Limit;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, copy, sink},
    time::timeout,
};

use super::{error::HttpError, frontend::HttpFrontend, headers::SITE};
use crate::access::ConnectionHandle;

/// How long a closing connection waits for a request that may be on its way.
pub(super) const IN_FLIGHT_GRACE: Duration = Duration::from_millis(100);
/// How long it discards the rest of a request. Closing a socket with unread bytes resets the connection, and
/// the client may lose its answer.
const LINGER: Duration = Duration::from_secs(2);

/// Closes a connection. `rejection` is the reason, unless the last answer has announced the close.
pub(super) async fn close<S: AsyncRead + AsyncWrite + Unpin>(
    stream: &mut S,
    rejection: Option<Limit>,
    handle: &ConnectionHandle,
    web: &HttpFrontend,
) {
    let closing = async {
        if let Some(limit) = rejection {
            stream
                .write_all(rejection_text(limit, handle, web).as_bytes())
                .await?;
            stream.shutdown().await?;
        }
        timeout(IN_FLIGHT_GRACE, stream.read_u8()).await??;
        if let Some(limit) = rejection {
            web.host.metrics.count_rejected(limit);
        }
        copy(stream, &mut sink()).await
    };
    // Every outcome means that the client has nothing more to send, or has had its time.
    let _: Result<io::Result<u64>, _> = timeout(LINGER, closing).await;
}

fn rejection_text(limit: Limit, handle: &ConnectionHandle, web: &HttpFrontend) -> String {
    // A browser may read this long after, on a connection that it has opened in advance. After 408 it sends
    // its request again. Any other status would close an `EventSource` for good.
    // Probes and proxies also expect 408 on a connection that they have left unused.
    let is_unused = limit == Limit::HttpConnections && !handle.is_authenticated();
    let status = if web.settings.origins.is_empty() && !is_unused {
        StatusCode::SERVICE_UNAVAILABLE
    } else {
        StatusCode::REQUEST_TIMEOUT
    };
    let site = &web.host.site;
    let body = HttpError::overloaded(limit).json().to_string();
    format!(
        "HTTP/1.1 {status}\r\nconnection: close\r\nretry-after: 1\r\n{SITE}: {site}\r\n\
         content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    )
}
