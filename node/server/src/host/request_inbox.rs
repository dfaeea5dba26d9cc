//! The inbox, through which the requests of all HTTP and Redis connections enter the node.
//!
//! One task drains the inbox after the other ready tasks have run. Concurrent requests thus form a batch,
//! while a single request is not delayed. The inbox is unbounded, because the front ends limit their
//! connections and their requests in progress.

use std::{
    net::SocketAddr,
    sync::{Mutex, MutexGuard},
};

use quorate_runtime::message::{Principal, TraceParent};
use quorate_wire::{Request, Response};
use tokio::sync::{Notify, oneshot};

use crate::{
    memory::{pool::ByteLease, response_size_estimates::response_bytes},
    net::buffer_pools::BufferPools,
    observe::metrics::{Metrics, Op},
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
    pub(super) channel: ResponseChannel,
}

type ResponseChannel = oneshot::Sender<(Response, Option<ByteLease>)>;

/// Passes a response to the task that waits for it.
///
/// The node can produce large responses much faster than tasks encode them. So a response counts against its
/// user's pool until the task takes it.
pub(super) struct ResponseSender {
    pub(super) channel: ResponseChannel,
    pub(super) user: String,
}

impl ResponseSender {
    /// Charges a large response. If the pool is exhausted, the response to a read is rejected first.
    pub(super) fn charge(
        &self,
        response: &mut Response,
        buffers: &BufferPools,
        metrics: &Metrics,
    ) -> ByteLease {
        if !matches!(response, Response::Written(_)) {
            buffers.fit_response_to_memory(&self.user, response, metrics);
        }
        buffers.charge_response(&self.user, response_bytes(response))
    }
}

impl Inbox {
    pub(super) fn lock_queue(&self) -> MutexGuard<'_, InboxQueue> {
        self.queue.lock().expect("a panic ends the process")
    }
}
