//! The table of pending requests and the recipients of their responses.
//!
//! The table is used under the node's lock, so every lookup that a client can trigger is indexed. Cancelling
//! a request or closing a connection never scans the requests of other clients.

use std::{collections::BTreeSet, net::SocketAddr, ops::RangeInclusive, ptr, sync::Arc};

use quorate_gossip::Instant;
use quorate_runtime::effect::node_io::RequestId;
use quorate_wire::Limit;
use rustc_hash::FxHashMap;

use super::{permission_recheck::PermissionRecheck, request_inbox::ResponseSender};
use crate::{
    memory::{pool::Permit, response_size_estimates::BucketEstimateIndex},
    net::{codec::ClientRequestBatch, send_queue::SendQueue},
    observe::{
        audit::PendingAuditEntry,
        metrics::{Op, buckets::BucketSeries},
    },
};

/// A request that has no response yet.
pub(super) struct PendingRequest {
    /// The permit from the user's quota, or the limit that caused the request's rejection.
    pub(super) permit: Result<Permit, Limit>,
    pub(super) recipient: ResponseRecipient,
    pub(super) op: Op,
    pub(super) bucket: Option<BucketEstimateIndex>,
    /// True for an administrative request that changes nothing, so that its response may be rejected.
    pub(super) is_report: bool,
    /// The metrics of its bucket.
    pub(super) bucket_metrics: Option<Arc<BucketSeries>>,
    pub(super) started: Instant,
    pub(super) audit: Option<Box<PendingAuditEntry>>,
    pub(super) scope: Option<Box<PermissionRecheck>>,
}

impl PendingRequest {
    fn client_frame_id(&self) -> Option<ClientFrameId> {
        match &self.recipient {
            ResponseRecipient::SendQueue { batch, frame } => {
                Some(ClientFrameId::new(&batch.send_queue, *frame))
            }
            ResponseRecipient::Task(_) | ResponseRecipient::Cancelled => None,
        }
    }

    fn self_revoking_client_address(&self) -> Option<SocketAddr> {
        self.audit.as_ref()?.self_revoking_client_address()
    }
}

/// The receiver of a response.
pub(super) enum ResponseRecipient {
    SendQueue {
        batch: Arc<ClientRequestBatch>,
        frame: u64,
    },
    Task(ResponseSender),
    /// The request was cancelled, so its response is discarded.
    Cancelled,
}

/// Identifies a frame of a QUIC client. `connection` and `stream` are memory addresses, which stay unique
/// because an open request keeps its send queue alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ClientFrameId {
    connection: usize,
    stream: usize,
    id: u64,
}

impl ClientFrameId {
    fn new(send_queue: &SendQueue, id: u64) -> Self {
        Self {
            // The send queues of one connection share their pool.
            connection: Arc::as_ptr(&send_queue.pool).addr(),
            stream: ptr::from_ref(send_queue).addr(),
            id,
        }
    }
}

/// The pending requests of all ports, by request id.
#[derive(Default)]
pub(super) struct PendingRequests {
    by_id: FxHashMap<u64, PendingRequest>,
    /// The requests of QUIC clients, until they are cancelled. A client may use a frame's id twice.
    by_frame: BTreeSet<(ClientFrameId, u64)>,
    /// Revocation requests that may revoke the sender's own credential, by sender address.
    own_revocations: BTreeSet<(SocketAddr, u64)>,
}

impl PendingRequests {
    pub(super) fn insert(&mut self, id: u64, request: PendingRequest) {
        self.by_frame.extend(request.client_frame_id().map(|frame| (frame, id)));
        self.own_revocations
            .extend(request.self_revoking_client_address().map(|sender| (sender, id)));
        self.by_id.insert(id, request);
    }

    pub(super) fn remove(&mut self, id: u64) -> Option<PendingRequest> {
        let request = self.by_id.remove(&id)?;
        if let Some(frame) = request.client_frame_id() {
            self.by_frame.remove(&(frame, id));
        }
        if let Some(sender) = request.self_revoking_client_address() {
            self.own_revocations.remove(&(sender, id));
        }
        Some(request)
    }

    /// Iterates over all requests. This is expensive, so use it only when the cluster configuration changes.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&u64, &PendingRequest)> {
        self.by_id.iter()
    }

    /// True if `sender` has a pending request that may revoke its own credential.
    pub(super) fn has_pending_self_revocation(&self, sender: SocketAddr) -> bool {
        self.own_revocations.range((sender, 0)..=(sender, u64::MAX)).next().is_some()
    }

    /// Marks a request so that its response is discarded. Returns `None` if the request is not open.
    pub(super) fn cancel(&mut self, id: u64) -> Option<RequestId> {
        let mut request = self.remove(id)?;
        request.recipient = ResponseRecipient::Cancelled;
        self.insert(id, request);
        Some(RequestId(id))
    }

    /// Cancels the requests that came in frames with this id on the stream of `send_queue`, and returns them.
    pub(super) fn cancel_by_frame_id(
        &mut self,
        send_queue: &SendQueue,
        id: u64,
    ) -> BTreeSet<RequestId> {
        let frame = ClientFrameId::new(send_queue, id);
        self.cancel_by_frame_range(frame..=frame)
    }

    /// Cancels the requests on all streams of the connection that `send_queue` belongs to, and returns them.
    pub(super) fn cancel_by_connection(&mut self, send_queue: &SendQueue) -> BTreeSet<RequestId> {
        let first = ClientFrameId { stream: 0, ..ClientFrameId::new(send_queue, 0) };
        let last = ClientFrameId { stream: usize::MAX, ..ClientFrameId::new(send_queue, u64::MAX) };
        self.cancel_by_frame_range(first..=last)
    }

    fn cancel_by_frame_range(
        &mut self,
        frames: RangeInclusive<ClientFrameId>,
    ) -> BTreeSet<RequestId> {
        let (first, last) = frames.into_inner();
        let found = self.by_frame.range((first, 0)..=(last, u64::MAX));
        let ids: Vec<u64> = found.map(|(_, id)| *id).collect();
        ids.into_iter().filter_map(|id| self.cancel(id)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::pool::BytePool;

    fn request(send_queue: &Arc<SendQueue>, frame: u64) -> PendingRequest {
        let batch = Arc::new(ClientRequestBatch { send_queue: send_queue.clone(), leases: None });
        PendingRequest {
            permit: Err(Limit::Waiters),
            recipient: ResponseRecipient::SendQueue { batch, frame },
            op: Op::Admin,
            bucket: None,
            is_report: false,
            bucket_metrics: None,
            started: Instant::START,
            audit: None,
            scope: None,
        }
    }

    #[test]
    fn cancellation_affects_only_own_stream_or_connection() {
        let pool = BytePool::new(1);
        let [stream, neighbour, foreign] =
            [pool.clone(), pool, BytePool::new(1)].map(|pool| Arc::new(SendQueue::new(pool)));
        let mut open = PendingRequests::default();
        open.insert(1, request(&stream, 7));
        open.insert(2, request(&stream, 7));
        open.insert(3, request(&stream, 8));
        open.insert(4, request(&neighbour, 7));
        open.insert(5, request(&foreign, 7));
        assert_eq!(open.cancel_by_frame_id(&stream, 7), BTreeSet::from([1, 2].map(RequestId)));
        assert_eq!(open.cancel_by_connection(&stream), BTreeSet::from([3, 4].map(RequestId)));
        assert!(matches!(open.remove(4).unwrap().recipient, ResponseRecipient::Cancelled));
        assert!(matches!(open.remove(5).unwrap().recipient, ResponseRecipient::SendQueue { .. }));
        assert!(open.by_frame.is_empty());
    }
}
