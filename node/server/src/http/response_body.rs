//! Charges every response body to the response pool, as the connection takes it from its handler.
//!
//! Handlers therefore charge only what they hold while they wait for something else. A stream that many
//! clients may open must produce its parts on demand, because a part that waits in a channel is not charged.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use axum::{
    body::{Body, HttpBody},
    response::Response,
};
use bytes::Bytes;
use hyper::body::{Frame, SizeHint};

use super::shared_state::HttpFrontend;
use crate::{
    access::{BusyConnectionGuard, ConnectionHandle},
    memory::pool::ALWAYS_GRANTED_LEASE_BYTES,
    net::buffer_pools::BUDGET_EXEMPT_RESPONSE_BYTES,
};

impl HttpFrontend {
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
