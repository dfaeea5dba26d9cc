//! The memory pools for requests, responses and messages in transit, shared by QUIC, HTTP and Redis.
//!
//! The size of a write is known before it arrives. The size of a response is not, so a request reserves an
//! estimate before it starts. Requests wait while their pool is full, which is backpressure on their
//! clients. If the estimate was much too low, the large responses are rejected. A write has been applied by
//! then, so its response only loses its values.
//!
//! Each protocol charges its responses in one place, where they leave: `http/response_body.rs`,
//! `net/send_queue.rs`, and `reply_queue.rs` of the Redis front end.

use std::{sync::Arc, time::Duration};

use quorate_wire::{ErrorBody, Limit, Request, Response, frame::RESPONSE_BYTES_MAX};
use tokio::time::{Instant, timeout};

use crate::{
    memory::{
        budget::MemoryBudget,
        pool::{ALWAYS_GRANTED_LEASE_BYTES, ByteLease, BytePool, FairSemaphore},
        response_size_estimates::{ResponseSizeEstimates, response_bytes},
    },
    observe::metrics::Metrics,
};

/// How long a request waits for memory before it is rejected. An HTTP read with a long timeout waits longer.
pub const MEMORY_WAIT_TIMEOUT: Duration = Duration::from_secs(2);
/// A response up to this size is never rejected, because that would save nothing. It needs no charge of its
/// own, because the number of requests in progress is limited.
pub const BUDGET_EXEMPT_RESPONSE_BYTES: usize = 1 << 10;

/// The node's pools of memory for its connections.
#[derive(Debug)]
pub struct BufferPools {
    /// The shard's budget, from which the sizes of the pools follow.
    pub budget: MemoryBudget,
    /// For requests that are arriving or in progress.
    pub requests: Arc<BytePool>,
    /// For responses, until they have been sent.
    pub responses: Arc<BytePool>,
    pub(crate) peers: Arc<BytePool>,
    pub(crate) pubsub_relay: Arc<BytePool>,
    pub(crate) reads: Arc<BytePool>,
    /// Permits for each QUIC client's streams beyond its first, because each may buffer a small frame.
    pub(crate) stream_permits: FairSemaphore,
    /// How large the responses to reads have been.
    pub response_sizes: ResponseSizeEstimates,
}

impl BufferPools {
    pub(crate) fn new(budget: MemoryBudget) -> Self {
        Self {
            budget,
            requests: BytePool::new(budget.request_pool_bytes()),
            responses: BytePool::new(budget.response_pool_bytes()),
            peers: BytePool::new(budget.peer_queue_bytes()),
            pubsub_relay: BytePool::new(budget.pubsub_peer_queue_bytes()),
            reads: BytePool::new(budget.disk_read_pool_bytes()),
            stream_permits: FairSemaphore::new(budget.quic_connections_max()),
            response_sizes: ResponseSizeEstimates::new(),
        }
    }

    /// Calls [`omit_values_or_reject`] if `pool` is exhausted, or the response exceeds the connection's
    /// `bytes_max`.
    pub(crate) fn enforce_response_budget(
        pool: &BytePool,
        response: &mut Response,
        bytes_max: usize,
        count: impl FnOnce(Limit),
    ) {
        if bytes_max.min(RESPONSE_BYTES_MAX) < response_bytes(response) || pool.is_over_hard_limit()
        {
            omit_values_or_reject(response, Limit::AnswerBytes, count);
        }
    }

    /// Charges memory that is already in use to the user's response pool. Reads wait while that is full.
    pub fn charge_response(&self, user: &str, bytes: usize) -> ByteLease {
        self.responses.sub_pool_for_user(user).reserve_without_waiting(bytes)
    }

    /// Reserves the `expected` bytes for a get or query from HTTP or Redis, and runs `submit`. The
    /// request may spend a third of its timeout waiting, and at least [`MEMORY_WAIT_TIMEOUT`].
    pub(crate) async fn read_with_reserved_memory<E, F: Future<Output = Result<Response, E>>>(
        &self,
        user: &str,
        mut request: Request,
        expected: usize,
        metrics: &Metrics,
        submit: impl FnOnce(Request) -> F,
    ) -> Result<Response, E> {
        let pool = self.responses.sub_pool_for_user(user);
        let timeout_ms = data_request_timeout_mut(&mut request);
        let share_ms = timeout_ms.as_deref().map_or(0, |ms| ms / 3);
        let wait = MEMORY_WAIT_TIMEOUT.max(Duration::from_millis(share_ms.into()));
        let began = Instant::now();
        let Some(_expected) = reserve_within_timeout(&pool, expected, wait).await else {
            return Ok(Response::Error(count_and_build_overload_error(
                Limit::AnswerBytes,
                metrics,
            )));
        };
        if let Some(timeout_ms) = timeout_ms {
            *timeout_ms -=
                u32::try_from(began.elapsed().as_millis()).map_or(share_ms, |ms| ms.min(share_ms));
        }
        submit(request).await
    }

    /// Shortens or rejects a response if the user's pool is exhausted.
    pub(crate) fn fit_response_to_memory(
        &self,
        user: &str,
        response: &mut Response,
        metrics: &Metrics,
    ) {
        let pool = &self.responses.sub_pool_for_user(user);
        Self::enforce_response_budget(pool, response, usize::MAX, |limit| {
            metrics.count_rejected(limit);
        });
    }
}

/// Handles a response that exceeds `limit`, for all ports. A write keeps its outcome and omits its values. A
/// read is rejected, and `count` is called. A tiny response stays as it is.
pub(crate) fn omit_values_or_reject(
    response: &mut Response,
    limit: Limit,
    count: impl FnOnce(Limit),
) {
    if response_bytes(response) < BUDGET_EXEMPT_RESPONSE_BYTES {
        return;
    }
    if let Response::Written(written) = response {
        return written.omit_values();
    }
    count(limit);
    let mut error = overloaded_error(limit);
    if limit == Limit::BatchAnswerBytes {
        error = ErrorBody::overloaded(
            limit,
            format!("limit {limit} is reached: ask for this key in another batch"),
        );
    }
    *response = Response::Error(error);
}

/// Reserves memory for one request. A small request never waits. `None` after `MEMORY_WAIT_TIMEOUT`.
pub async fn reserve_with_default_timeout(pool: &Arc<BytePool>, bytes: usize) -> Option<ByteLease> {
    reserve_within_timeout(pool, bytes, MEMORY_WAIT_TIMEOUT).await
}

async fn reserve_within_timeout(
    pool: &Arc<BytePool>,
    bytes: usize,
    wait: Duration,
) -> Option<ByteLease> {
    if bytes <= ALWAYS_GRANTED_LEASE_BYTES && !pool.is_over_hard_limit() {
        return Some(pool.reserve_without_waiting(bytes));
    }
    timeout(wait, pool.reserve(bytes)).await.ok()
}

/// True for a request that reads stored data, so that its response may be large, and may be rejected.
pub(crate) const fn is_data_read(request: &Request) -> bool {
    matches!(
        request,
        Request::Get(_)
            | Request::Query(_)
            | Request::Keys(_)
            | Request::Wait(_)
            | Request::Feed(_)
    )
}

/// Returns the timeout of a request that may spend a part of it in a front end's queue.
pub(crate) fn data_request_timeout_mut(request: &mut Request) -> Option<&mut u32> {
    let timeout_ms = match request {
        Request::Get(get) => &mut get.timeout_ms,
        Request::Put(write) | Request::Delete(write) | Request::Restore(write) => {
            &mut write.timeout_ms
        }
        Request::WriteBatch(batch) => &mut batch.timeout_ms,
        Request::Keys(keys) => &mut keys.timeout_ms,
        Request::Query(query) => &mut query.timeout_ms,
        Request::Wait(wait) if wait.wait_ms == 0 => &mut wait.timeout_ms,
        // The node queues waiters itself, and admin requests must work during an overload.
        Request::Wait(_)
        | Request::Feed(_)
        | Request::Explain(_)
        | Request::Bucket(_)
        | Request::Ring
        | Request::Status
        | Request::Maintenance(_)
        | Request::Access(_)
        | Request::RingChange(_) => return None,
    };
    Some(timeout_ms)
}

/// Counts a request that is rejected for lack of memory, and returns its error.
pub fn count_and_build_overload_error(limit: Limit, metrics: &Metrics) -> ErrorBody {
    metrics.count_rejected(limit);
    overloaded_error(limit)
}

/// Returns the error for a request that a limit has rejected.
pub(crate) fn overloaded_error(limit: Limit) -> ErrorBody {
    let message = format!("limit {limit} is reached on this node");
    ErrorBody::overloaded(limit, message).not_applied()
}
