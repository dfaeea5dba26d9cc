//! Closes an HTTP connection so that no request is left without a response.
//!
//! A client may send a request just as the node closes its idle connection. From the close alone, the client
//! could not tell whether a write was applied. The node therefore first sends an unsolicited rejection. It
//! serves as the response to a request in flight, and an idle client discards it with the connection.

use std::{io, time::Duration};

use axum::http::StatusCode;
use quorate_wire::Limit;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    time::timeout,
};

use super::{error::HttpError, headers::SITE, shared_state::HttpFrontend};
use crate::access::ConnectionHandle;

/// How long a closing connection waits for a request that may be on its way.
pub(super) const LATE_REQUEST_GRACE: Duration = Duration::from_millis(100);
/// How long a closing connection reads and discards input. Closing a socket with unread bytes resets the
/// connection, and the client may lose its response.
const DISCARD_INPUT_TIME: Duration = Duration::from_secs(2);

/// Closes a connection after sending `rejection`, which is `None` if the last response announced the close.
pub(super) async fn close<S: AsyncRead + AsyncWrite + Unpin>(
    stream: &mut S,
    rejection: Option<Limit>,
    handle: &ConnectionHandle,
    web: &HttpFrontend,
) {
    let closing = async {
        if let Some(limit) = rejection {
            stream.write_all(raw_rejection_response(limit, handle, web).as_bytes()).await?;
            stream.shutdown().await?;
        }
        timeout(LATE_REQUEST_GRACE, stream.read_u8()).await??;
        if let Some(limit) = rejection {
            web.host.metrics.count_rejected(limit);
        }
        handle.discard_input(stream).await
    };
    // Ignore the result: the client has either finished sending or run out of time.
    let _: Result<io::Result<()>, _> = timeout(DISCARD_INPUT_TIME, closing).await;
}

fn raw_rejection_response(limit: Limit, handle: &ConnectionHandle, web: &HttpFrontend) -> String {
    // A browser may read this much later, on a preopened connection. It retries after 408, whereas any other
    // status would close an `EventSource` permanently. Probes and proxies also expect 408 on a connection
    // that they never used.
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
