//! The inbox, through which the requests of all HTTP and Redis connections enter the node.
//!
//! One task drains the inbox after the other ready tasks have run. Concurrent requests thus form a batch,
//! while a single request is not delayed. The inbox is unbounded, because the front ends limit their
//! connections and their requests in progress.

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard},
};

use quorate_runtime::message::{Principal, TraceParent};
use quorate_wire::{Limit, Request, Response};
use tokio::sync::{Notify, oneshot};

use crate::{
    memory::{
        pool::{ALWAYS_GRANTED_LEASE_BYTES, ByteLease, BytePool},
        response_size_estimates::response_bytes,
    },
    net::buffer_pools::BufferPools,
    observe::metrics::Op,
};

/// The requests that the node has not seen yet, in the order of their submission.
#[derive(Default)]
pub(super) struct Inbox {
    queue: Mutex<InboxQueue>,
    pub(super) not_empty: Notify,
}

#[derive(Default)]
pub(super) struct InboxQueue {
    pub(super) submissions: Vec<SubmittedRequest>,
    /// True once the node is stopping. Requests then bypass the queue, so that a connection which is about to
    /// close reports a rejection instead of an unknown outcome.
    pub(super) is_closed: bool,
}

/// A request, with the task-local context of the connection that submitted it.
pub(super) struct SubmittedRequest {
    pub(super) id: u64,
    pub(super) request: Request,
    pub(super) from: Principal,
    pub(super) op: Op,
    pub(super) address: Option<SocketAddr>,
    pub(super) trace_parent: Option<TraceParent>,
    pub(super) response_sender: ResponseSender,
}

/// Passes a response to the task that waits for it.
///
/// The node can produce large responses much faster than tasks encode them. So the response to a read counts
/// against its user's pool until the task takes it, and is rejected if that pool is exhausted.
pub(super) struct ResponseSender {
    pub(super) channel: oneshot::Sender<(Response, Option<ByteLease>)>,
    /// For a read, the user's share of the response pool.
    pub(super) pool: Option<Arc<BytePool>>,
}

impl ResponseSender {
    /// Rejects `response` or charges it, unless it is small. Calls `count` for a rejection.
    pub(super) fn charge(
        &self,
        response: &mut Response,
        count: impl FnOnce(Limit),
    ) -> Option<ByteLease> {
        let pool = self.pool.as_ref()?;
        (ALWAYS_GRANTED_LEASE_BYTES < response_bytes(response)).then(|| {
            BufferPools::enforce_response_budget(pool, response, usize::MAX, count);
            pool.reserve_without_waiting(response_bytes(response))
        })
    }
}

impl Inbox {
    pub(super) fn lock_queue(&self) -> MutexGuard<'_, InboxQueue> {
        self.queue.lock().expect("a panic ends the process")
    }
}
