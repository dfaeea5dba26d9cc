//! Connects to a node: name resolution, TLS handshake and Hello.

use std::{error::Error, time::Duration};

use bytes::BytesMut;
use quinn::{Connection, ConnectionError, Endpoint, RecvStream, SendStream};
use quorate_ring::{ClusterVersion, DEFAULT_SITE_NAME, UpgradeNotFinalized};
use tokio::time::timeout;

use crate::{
    connection::node_state::{DialError, DialErrorKind, NodeLink},
    tls,
    tls::{Alpn, Credentials},
    transport::{
        ConnectFailure, DnsFailure, close, connect,
        connect_failure::{describe_connection_error, is_certificate_expired_alert, is_tls_alert},
    },
};
use quorate_wire::{
    ErrorBody, Frame, FrameReader, Hello, HelloReply, decode_body, frame, frame::kind,
};

/// The timeout of the TLS handshake, and again of the Hello exchange. A node has the same limits.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// A connection on which client and node have exchanged their Hello messages.
pub(crate) struct EstablishedConnection {
    pub(crate) connection: Connection,
    pub(crate) streams: (SendStream, RecvStream),
    pub(crate) reader: FrameReader,
    pub(crate) reply: HelloReply,
}

impl EstablishedConnection {
    pub(crate) fn site(&self) -> &str {
        match self.reply.site.as_str() {
            "" => DEFAULT_SITE_NAME,
            site => site,
        }
    }

    /// Closes the connection unless the node is in `site`.
    pub(crate) fn close_unless_in_site(self, site: &str) -> Result<Self, DialError> {
        if self.site() == site {
            return Ok(self);
        }
        self.connection.close(close::SHUTDOWN.into(), b"");
        Err(DialError {
            message: format!(
                "the node is in site {}, but this client uses only site {site:?}: correct site \
                 or nodes in the profile",
                self.site()
            ),
            cause: DialErrorKind::OtherSite,
        })
    }
}

fn transient_dial_error(message: impl Into<Box<dyn Error>>) -> DialError {
    DialError { message: message.into().to_string(), cause: DialErrorKind::Transient }
}

fn access_denied_error(message: impl Into<Box<dyn Error>>) -> DialError {
    DialError { message: message.into().to_string(), cause: DialErrorKind::Denied }
}

const fn certificate_rejected_error(message: String) -> DialError {
    DialError { message, cause: DialErrorKind::CertificateRejected }
}

/// Makes one attempt to connect to a node.
pub(crate) async fn connect_to_node(
    endpoint: &Endpoint,
    credentials: &Credentials,
    link: &NodeLink,
    ring_epoch: u64,
) -> Result<EstablishedConnection, DialError> {
    let config = credentials
        .client_config(Alpn::Client, link.name.as_deref())
        .map_err(access_denied_error)?;
    let connected = timeout(HANDSHAKE_TIMEOUT, connect(endpoint, &config, &link.address)).await;
    let connected = connected.unwrap_or(Err(ConnectFailure::NoResponse));
    let connection = connected.map_err(|failure| match failure {
        ConnectFailure::Connection(why) => dial_error_from_quic(&why),
        ConnectFailure::NoResponse | ConnectFailure::CachedAddress(DnsFailure::Slow, _) => {
            DialError::timed_out(link)
        }
        other @ (ConnectFailure::Dns(_)
        | ConnectFailure::CachedAddress(..)
        | ConnectFailure::NoIpv6(_)
        | ConnectFailure::Dial(_)
        | ConnectFailure::Refused) => transient_dial_error(other),
    })?;
    let hello = timeout(HANDSHAKE_TIMEOUT, exchange_hello(&connection, credentials, ring_epoch));
    match hello.await.unwrap_or_else(|_| Err(DialError::timed_out(link))) {
        Ok((streams, reader, reply)) => {
            Ok(EstablishedConnection { connection, streams, reader, reply })
        }
        Err(why) => {
            // If the node closed the connection, report its close reason, which says more than the
            // stream error.
            let why = connection.close_reason().map_or(why, |gone| dial_error_from_quic(&gone));
            connection.close(close::HELLO.into(), b"");
            Err(why)
        }
    }
}

type HelloExchange = ((SendStream, RecvStream), FrameReader, HelloReply);

async fn exchange_hello(
    connection: &Connection,
    credentials: &Credentials,
    ring_epoch: u64,
) -> Result<HelloExchange, DialError> {
    tls::peer_identity(connection).map_err(access_denied_error)?;
    let identity = credentials.identity();
    let mut out = BytesMut::new();
    let hello = Hello::new(identity.cluster, identity.name.as_str(), ring_epoch);
    frame::append(&mut out, kind::HELLO, 0, &hello).map_err(transient_dial_error)?;
    let (mut send, mut receive) = connection.open_bi().await.map_err(transient_dial_error)?;
    send.write_chunk(out.freeze()).await.map_err(transient_dial_error)?;
    let mut reader = FrameReader::new();
    let frame = read_first_frame(&mut receive, &mut reader).await?;
    match frame.kind {
        kind::HELLO_REPLY => {
            let reply: HelloReply = decode_body(&frame.body).map_err(transient_dial_error)?;
            reply.check_cluster_and_protocol(identity.cluster).map_err(access_denied_error)?;
            if reply.proto < ClusterVersion::OLDEST.get() {
                return Err(access_denied_error(UpgradeNotFinalized));
            }
            Ok(((send, receive), reader, reply))
        }
        kind::ERROR => {
            let body: ErrorBody = decode_body(&frame.body).map_err(transient_dial_error)?;
            Err(access_denied_error(body))
        }
        other => Err(transient_dial_error(format!(
            "unexpected message kind {other} in the node's handshake"
        ))),
    }
}

async fn read_first_frame(
    receive: &mut RecvStream,
    reader: &mut FrameReader,
) -> Result<Frame, DialError> {
    loop {
        if let Some(frame) = reader.next_frame().map_err(transient_dial_error)? {
            return Ok(frame);
        }
        match receive.read_chunk(frame::BODY_BYTES_MAX, true).await {
            Ok(Some(chunk)) => reader.push_bytes(chunk.bytes),
            Ok(None) => return Err(transient_dial_error("the node closed the stream")),
            Err(why) => return Err(transient_dial_error(why)),
        }
    }
}

/// Converts a QUIC connection error. Only problems with certificates or roles count as permanent.
fn dial_error_from_quic(why: &ConnectionError) -> DialError {
    match why {
        ConnectionError::TransportError(local) if is_certificate_expired_alert(local.code) => {
            access_denied_error(describe_connection_error(why))
        }
        ConnectionError::TransportError(local) if is_tls_alert(local.code) => {
            access_denied_error(format!(
                "the server is not a node of this cluster ({}): check nodes, ca and cert in the \
             profile",
                local.reason
            ))
        }
        ConnectionError::ConnectionClosed(remote) if is_tls_alert(remote.error_code) => {
            certificate_rejected_error(format!(
                "the node rejected the client certificate ({}): check cert and key in the profile",
                String::from_utf8_lossy(&remote.reason).escape_debug()
            ))
        }
        ConnectionError::ApplicationClosed(remote)
            if remote.error_code == quinn::VarInt::from_u32(close::ROLE) =>
        {
            access_denied_error(
                "the certificate has the wrong role: clients need read, write or admin",
            )
        }
        ConnectionError::ApplicationClosed(remote)
            if remote.error_code == quinn::VarInt::from_u32(close::ACCESS_ENDED) =>
        {
            certificate_rejected_error(format!(
                "{}: ask an admin for a new one (quorate tls client), under another name if the \
                 whole user was revoked",
                String::from_utf8_lossy(&remote.reason).escape_debug()
            ))
        }
        ConnectionError::TransportError(_)
        | ConnectionError::ConnectionClosed(_)
        | ConnectionError::ApplicationClosed(_)
        | ConnectionError::VersionMismatch
        | ConnectionError::Reset
        | ConnectionError::TimedOut
        | ConnectionError::LocallyClosed
        | ConnectionError::CidsExhausted => transient_dial_error(why.to_string()),
    }
}
