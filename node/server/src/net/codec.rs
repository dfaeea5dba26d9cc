//! Turns frames into the node's inputs, and its responses into frames.

use std::{collections::BTreeMap, sync::Arc};

use quorate_runtime::message::{Message, batch};
use quorate_wire::{ErrorBody, ErrorCode, Frame, Request, Response, frame::kind};

use super::{
    buffer_pools::BufferPools,
    send_queue::{PushError, SendQueue},
};
use crate::{memory::pool::ByteLease, observe::metrics::Metrics};

/// A client's requests wait once it holds `1 / CLIENT_RESPONSE_POOL_DIVISOR` of the response pool.
pub(crate) const CLIENT_RESPONSE_POOL_DIVISOR: usize = 4;
/// How many of those parts one client may fill if its responses are larger than estimated. A client that
/// stops reading thus cannot starve the others.
const CLIENT_POOL_OVERDRAFT_FACTOR: usize = CLIENT_RESPONSE_POOL_DIVISOR - 1;

/// Requests of one client that start together. Each holds a reference until its response is queued.
pub(crate) struct ClientRequestBatch {
    pub(crate) send_queue: Arc<SendQueue>,
    /// The leases in the response pool and the request pool, in that order.
    pub(crate) leases: Option<[ByteLease; 2]>,
}

impl ClientRequestBatch {
    /// Shortens a response that exceeds the connection's available memory.
    pub(crate) fn fit_response_to_memory(&self, response: &mut Response, metrics: &Metrics) {
        let count = |limit| metrics.count_limit_reached(limit);
        BufferPools::enforce_response_budget(
            &self.send_queue.pool,
            response,
            self.response_bytes_max(),
            count,
        );
    }

    /// Returns the size limit for the connection's next response. It is unlimited while the connection is
    /// within its sub-pool; beyond that, the total is capped at `CLIENT_POOL_OVERDRAFT_FACTOR` times the
    /// sub-pool.
    pub(crate) fn response_bytes_max(&self) -> usize {
        let pool = &self.send_queue.pool;
        let reserved = self.leases.as_ref().map_or(0, |[own, _]| own.bytes());
        match pool.used().saturating_sub(reserved) {
            used if used < pool.max() => usize::MAX,
            used => (CLIENT_POOL_OVERDRAFT_FACTOR * pool.max()).saturating_sub(used),
        }
    }
}

/// For each request that is cancelled in this batch of frames: the position of its cancel frame.
pub(crate) fn positions_of_cancel_frames(frames: &[Frame]) -> BTreeMap<u64, usize> {
    let cancels = (0_usize..).zip(frames).filter(|(_, frame)| frame.kind == kind::CANCEL);
    cancels.map(|(at, frame)| (frame.id, at)).collect()
}

/// Removes the requests that a later frame cancels. They are not started, and get no response.
pub(crate) fn remove_cancelled_requests(frames: &mut Vec<Frame>) {
    let cancelled = positions_of_cancel_frames(frames);
    let mut at = 0;
    frames.retain(|frame| {
        at += 1;
        cancelled.get(&frame.id).is_none_or(|last| *last < at)
    });
}

/// Sends a response to a client. If the response is too large for a frame, sends an error instead.
pub(crate) fn send_response(send_queue: &SendQueue, frame: u64, response: &Response) {
    match send_queue.push(|buffer| response.append_to(buffer, frame)) {
        // These errors mean that the client has disconnected.
        Ok(()) | Err(PushError::Closed | PushError::Full) => {}
        Err(PushError::Encode(error)) => {
            let text = format!("the response does not fit into a frame: {error}");
            let error = Response::Error(ErrorBody::new(ErrorCode::Internal, text));
            let _ = send_queue.push(|buffer| error.append_to(buffer, frame));
        }
    }
}

/// Decodes a client's request. If it is invalid, sends the client an error and returns `None`.
pub(crate) fn decode_request(frame: &Frame, send_queue: &SendQueue) -> Option<Request> {
    let reject = |error| {
        let text = format!("the request cannot be read: {error}");
        let error = ErrorBody::new(ErrorCode::InvalidArgument, text);
        send_response(send_queue, frame.id, &Response::Error(error));
    };
    Request::decode(frame.kind, &frame.body).map_err(reject).ok()
}

/// Decodes a peer's frame. If it is invalid, counts it in the metrics and returns no message.
pub(crate) fn decode_peer_messages(frame: &Frame, metrics: &Metrics) -> Vec<Message> {
    batch::decode_frame(frame).unwrap_or_else(|error| {
        let count = metrics.undecodable_messages.inc() + 1;
        // Log at powers of two only, because a peer may send thousands per second.
        if count.is_power_of_two() {
            tracing::warn!(kind = frame.kind, %error, count, "dropped an undecodable message from a peer");
        }
        Vec::new()
    })
}
