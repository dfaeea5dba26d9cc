//! Turns frames into the node's inputs, and its responses into frames.

use std::{collections::BTreeMap, fmt::Display, sync::Arc};

use bytes::BytesMut;
use quorate_runtime::message::{Message, batch};
use quorate_wire::{
    CheckedBody, ErrorBody, ErrorCode, Frame, Limit, Request, Response, error::shorten, frame::kind,
};

use super::{
    buffer_pools::{BUDGET_EXEMPT_RESPONSE_BYTES, BufferPools, overloaded_error},
    send_queue::{PushError, SendQueue},
};
use crate::{
    memory::pool::{ALWAYS_GRANTED_LEASE_BYTES, ByteLease},
    observe::metrics::Metrics,
};

/// A client's requests wait once it holds `1 / CLIENT_RESPONSE_POOL_DIVISOR` of the response pool.
pub(crate) const CLIENT_RESPONSE_POOL_DIVISOR: usize = 4;
/// How many of those parts one client may fill if its responses are larger than estimated. A client that
/// stops reading thus cannot starve the others.
const CLIENT_POOL_OVERDRAFT_FACTOR: usize = CLIENT_RESPONSE_POOL_DIVISOR - 1;

/// The memory of a decoded list or list element, in addition to its encoding.
const LIST_ITEM_BYTES: usize = 64;
/// A request may have this many lists and list elements, and one more for every `BYTES_PER_LIST_ITEM` of its
/// size. A decoded request is thus at most nine times as large as its frame, plus 16 KiB.
const LIST_ITEMS_FREE: usize = 256;
const BYTES_PER_LIST_ITEM: usize = 8;
/// The same for an admin, who may restore a document whose conflicts are single digits.
const ADMIN_BYTES_PER_LIST_ITEM: usize = 3;

/// The maximum size of a request that holds only names and settings. The join of 1,000 nodes fits.
const SETTINGS_BYTES_MAX: usize = 96 << 10;

/// Requests of one client that start together. Each holds a reference until its response is queued.
pub(crate) struct ClientRequestBatch {
    pub(crate) send_queue: Arc<SendQueue>,
    /// The leases in the response pool and the request pool, in that order.
    pub(crate) leases: Option<[ByteLease; 2]>,
}

impl ClientRequestBatch {
    /// Shortens a response that exceeds the connection's available memory. `is_report` is true for the
    /// response to an administrative request that changes nothing.
    pub(crate) fn fit_response_to_memory(
        &self,
        response: &mut Response,
        is_report: bool,
        metrics: &Metrics,
    ) {
        let count = |limit| metrics.count_limit_reached(limit);
        BufferPools::enforce_response_budget(
            &self.send_queue.pool,
            response,
            self.response_bytes_max(),
            count,
        );
        // The size of an administrative report is known only from its encoding.
        let is_large = |report: &Response| {
            let mut frame = BytesMut::new();
            report.append_to(&mut frame, 0).is_err() || BUDGET_EXEMPT_RESPONSE_BYTES < frame.len()
        };
        if is_report && is_backlogged(&self.send_queue) && is_large(response) {
            count(Limit::AnswerBytes);
            *response = Response::Error(overloaded_error(Limit::AnswerBytes));
        }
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

/// True if the client has to read some responses before its connection may take more memory.
pub(crate) fn is_backlogged(send_queue: &SendQueue) -> bool {
    let pool = &send_queue.pool;
    ALWAYS_GRANTED_LEASE_BYTES < pool.used()
        && (CLIENT_POOL_OVERDRAFT_FACTOR * pool.max() <= pool.used() || pool.is_over_hard_limit())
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
pub(crate) fn send_response(send_queue: &SendQueue, frame: u64, mut response: Response) {
    if let Response::Error(error) = &mut response {
        error.shorten();
    }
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

/// Decodes a client's request, after passing its decoded size in bytes to `charge`.
pub(crate) fn decode_request(
    frame: &Frame,
    is_admin: bool,
    charge: impl FnOnce(usize),
) -> Result<Request, ErrorBody> {
    let invalid = |why: &dyn Display| {
        ErrorBody::new(
            ErrorCode::InvalidArgument,
            format!("the request cannot be read: {}", shorten(why)),
        )
    };
    let body = CheckedBody::new(&frame.body).map_err(|error| invalid(&error))?;
    let (length, items) = (frame.body.len(), body.list_items());
    if matches!(frame.kind, kind::BUCKET | kind::RING_CHANGE | kind::ACCESS)
        && SETTINGS_BYTES_MAX < length
    {
        return Err(invalid(&format!("it has {length} bytes, and may have {SETTINGS_BYTES_MAX}")));
    }
    let bytes_per_item = if is_admin { ADMIN_BYTES_PER_LIST_ITEM } else { BYTES_PER_LIST_ITEM };
    if LIST_ITEMS_FREE + length / bytes_per_item < items {
        return Err(invalid(&format!("{items} list elements are too many for its {length} bytes")));
    }
    charge(length + items * LIST_ITEM_BYTES);
    Request::decode_checked(frame.kind, body).map_err(|error| invalid(&error))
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

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use quorate_wire::{FeedRequest, GetRequest, Restore, RingReply, WriteRequest, frame};

    use super::*;
    use crate::memory::pool::BytePool;

    /// Returns what a request is charged, if it is accepted.
    fn charge_of(request: &Request, is_admin: bool) -> Option<usize> {
        let mut bytes = BytesMut::new();
        request.append_to(&mut bytes, 1).unwrap();
        let body = bytes.freeze().slice(frame::HEADER_BYTES..);
        let frame = Frame { kind: request.kind(), flags: 0, id: 1, body };
        let mut charged = None;
        let decoded = decode_request(&frame, is_admin, |bytes| charged = Some(bytes));
        assert_eq!(decoded.ok().as_ref(), charged.map(|_| request));
        charged
    }

    #[test]
    fn lists_are_limited_by_the_size_of_their_request() {
        let session_contexts = vec![Bytes::new(); 100_000];
        let get = Request::Get(GetRequest { session_contexts, ..GetRequest::default() });
        assert_eq!((charge_of(&get, false), charge_of(&get, true)), (None, None));

        let digests = vec![u64::MAX; quorate_wire::feed::DIGESTS_PER_REQUEST_MAX];
        let feed = Request::Feed(FeedRequest { digests, ..FeedRequest::default() });
        assert!(charge_of(&feed, false).is_some());

        let conflicts = [("/a".to_owned(), vec![Bytes::from("1"); 100_000])].into();
        let restore = Some(Box::new(Restore { conflicts, ..Restore::default() }));
        let restore = Request::Restore(WriteRequest { restore, ..WriteRequest::default() });
        assert_eq!(charge_of(&restore, false), None);
        assert!(charge_of(&restore, true) > Some(100_000 * size_of::<Bytes>()));
    }

    #[test]
    fn unread_reports_take_a_limited_amount_of_memory() {
        let pool = BytePool::new(1 << 20);
        let send_queue = Arc::new(SendQueue::new(pool.sub_pool(CLIENT_RESPONSE_POOL_DIVISOR)));
        send_queue.start_accepting_frames();
        let batch = ClientRequestBatch { send_queue, leases: None };
        let metrics = Metrics::new("n1", 0);
        let ring = RingReply { ring: vec![0; 64 << 10].into(), ..RingReply::default() };
        for id in 1..100 {
            let mut response = Response::Ring(ring.clone());
            batch.fit_response_to_memory(&mut response, true, &metrics);
            send_response(&batch.send_queue, id, response);
        }
        assert!(is_backlogged(&batch.send_queue) && pool.used() < pool.max(), "{}", pool.used());
        while batch.send_queue.pop_chunk().is_some() {}
        assert_eq!(pool.used(), 0);
    }
}
