//! Charges every response body to the response pool, as the connection takes it from its handler.
//!
//! Handlers therefore charge only what they hold while they wait for something else. A stream that many
//! clients may open must produce its parts on demand, because a part that waits in a channel is not charged.
//!
//! JSON can be six times as large as the stored data in it. Such a body is therefore built with
//! [`HttpFrontend::build_body`], which measures and charges it before it is allocated.

use std::{
    io::{self, Write},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use axum::{
    body::{Body, HttpBody},
    http::{HeaderValue, header},
    response::Response,
};
use bytes::Bytes;
use hyper::body::{Frame, SizeHint};
use quorate_wire::Limit;
use serde::Serialize;

use super::{error::HttpError, headers::response_with_body, shared_state::HttpFrontend};
use crate::{
    access::{BusyConnectionGuard, ConnectionHandle},
    memory::pool::{ALWAYS_GRANTED_LEASE_BYTES, ByteLease},
    net::buffer_pools::BUDGET_EXEMPT_RESPONSE_BYTES,
};

/// The initial size of the buffer for a body. The response to a write usually fits.
const BODY_BYTES_TYPICAL: usize = 1 << 10;
/// A body up to this size is built in one pass, and charged afterwards.
const UNMEASURED_BODY_BYTES_MAX: usize = 1 << 20;

/// Counts the bytes of a body, and keeps them unless they exceed `kept_max`.
pub(super) struct BodyWriter {
    kept: Vec<u8>,
    kept_max: usize,
    length: usize,
}

impl Write for BodyWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_all(bytes).map(|()| bytes.len())
    }

    #[inline]
    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.length += bytes.len();
        if self.length <= self.kept_max {
            self.kept.extend_from_slice(bytes);
        }
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Covers a body until the connection takes it. It is dropped with the head of the response.
#[derive(Clone)]
pub(super) struct BodyReservation {
    _lease: Arc<ByteLease>,
}

impl HttpFrontend {
    /// Returns what `write` writes. For a large body, it is called twice, and the first call only measures.
    /// Fails if the user's pool has no room for a large body.
    pub(super) fn build_body(
        &self,
        user: &str,
        write: impl Fn(&mut BodyWriter) -> io::Result<()>,
    ) -> Result<(Bytes, Option<BodyReservation>), HttpError> {
        let run = |capacity, kept_max| {
            let mut body = BodyWriter { kept: Vec::with_capacity(capacity), kept_max, length: 0 };
            write(&mut body).expect("the writer never fails, and names of fields are text");
            body
        };
        let BodyWriter { mut kept, length, .. } =
            run(BODY_BYTES_TYPICAL, UNMEASURED_BODY_BYTES_MAX);
        let mut reservation = None;
        if kept.len() < length {
            let lease = self.host.buffers.responses.sub_pool_for_user(user).try_overdraw(length);
            let lease = lease.ok_or_else(|| self.reject_over_limit(Limit::AnswerBytes))?;
            reservation = Some(BodyReservation { _lease: lease.into() });
            kept = run(length, usize::MAX).kept;
        }
        // A boxed slice has no spare capacity, which would count against the response pool.
        Ok((kept.into_boxed_slice().into(), reservation))
    }

    /// Builds a response with [`build_body`](Self::build_body), and with space for the headers of a key.
    pub(super) fn build_response(
        &self,
        user: &str,
        write: impl Fn(&mut BodyWriter) -> io::Result<()>,
    ) -> Result<Response, HttpError> {
        let (body, reservation) = self.build_body(user, write)?;
        let mut response = response_with_body(body);
        if let Some(reservation) = reservation {
            response.extensions_mut().insert(reservation);
        }
        Ok(response)
    }

    pub(super) fn json_response(
        &self,
        user: &str,
        json: &impl Serialize,
    ) -> Result<Response, HttpError> {
        let mut response =
            self.build_response(user, |body| Ok(serde_json::to_writer(body, json)?))?;
        response
            .headers_mut()
            .insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        Ok(response)
    }

    fn charge_part(&self, data: Bytes, busy: &BusyConnectionGuard) -> Bytes {
        if data.len() <= BUDGET_EXEMPT_RESPONSE_BYTES {
            return data;
        }
        let user = busy.connection().user_name();
        let charge = |data: Bytes| {
            // A buffer that has grown by doubling holds more than its length.
            let (bytes, data) = match data.try_into_mut() {
                Ok(unique) => (unique.capacity(), unique.freeze()),
                Err(shared) => (shared.len(), shared),
            };
            self.host.buffers.charge_response(&user, bytes).attach_to_bytes(data)
        };
        if user.is_empty() { self.public_bodies.charge_once(data, charge) } else { charge(data) }
    }

    /// True if `response` is large, and the unread responses of the connection's user have exhausted
    /// the pool.
    pub(super) fn lacks_memory_for(&self, response: &Response, to: &ConnectionHandle) -> bool {
        (ALWAYS_GRANTED_LEASE_BYTES as u64) < response.body().size_hint().lower()
            && response.extensions().get::<BodyReservation>().is_none()
            && self.host.buffers.responses.sub_pool_for_user(&to.user_name()).is_over_hard_limit()
    }
}

/// A response body whose parts count against the connection's user until they are sent.
pub(super) struct ChargedBody {
    pub(super) body: Body,
    pub(super) web: Arc<HttpFrontend>,
    /// Keeps the connection busy until the end of a stream.
    pub(super) busy: BusyConnectionGuard,
}

// `BodyExt::map_frame` would hide the length, and the response would lose its `Content-Length`.
impl HttpBody for ChargedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = Pin::new(&mut self.body).poll_frame(context);
        frame.map_ok(|frame| frame.map_data(|data| self.web.charge_part(data, &self.busy)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
