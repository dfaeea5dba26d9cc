//! The memory of requests, answers and messages on their way, shared by QUIC, HTTP and Redis.
//!
//! The size of a write is known before it arrives. The size of an answer is not, so a request reserves
//! the mean size of recent values before it starts. Requests wait while their pool is full, which slows
//! their clients down. If the estimate was much too low, the large answers are refused.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use quorate_wire::{ErrorBody, Limit, Response, Version};
use tokio::time::timeout;

use super::{
    budget::MemoryBudget,
    metrics::Metrics,
    pool::{ByteLease, BytePool, SMALL_BYTES},
};

/// The longest time for which a request waits for memory before it is refused.
pub(super) const MEMORY_WAIT: Duration = Duration::from_secs(2);
/// The estimate of a node that has seen no value yet. It is high, so that the node begins slowly.
const FIRST_ESTIMATE: usize = 1 << 20;
/// The estimate is the mean of about this many values, while it falls and while it rises. An estimate that
/// is too low costs memory, and one that is too high only some concurrency.
const SAMPLES_FALLING: usize = 16;
const SAMPLES_RISING: usize = 4;
/// An answer up to this size is never refused: the refusal would save nothing.
const TINY_BYTES: usize = 1 << 10;

/// The node's pools of memory for its connections.
#[derive(Debug)]
pub(super) struct Buffers {
    pub(super) budget: MemoryBudget,
    pub(super) requests: Arc<BytePool>,
    pub(super) answers: Arc<BytePool>,
    pub(super) peers: Arc<BytePool>,
    estimate: AtomicUsize,
}

impl Buffers {
    pub(super) fn new(budget: MemoryBudget) -> Self {
        Self {
            budget,
            requests: BytePool::new(budget.request_bytes()),
            answers: BytePool::new(budget.answer_bytes()),
            peers: BytePool::new(budget.peer_bytes()),
            estimate: AtomicUsize::new(FIRST_ESTIMATE),
        }
    }

    /// The bytes that the next request will probably read.
    pub(super) fn estimate(&self) -> usize {
        self.estimate.load(Ordering::Relaxed)
    }

    /// Adds a value's size to the estimate. Concurrent calls may lose a sample, which does no harm.
    pub(super) fn observe(&self, bytes: usize) {
        let before = self.estimate();
        let samples = if before < bytes {
            SAMPLES_RISING
        } else {
            SAMPLES_FALLING
        };
        let mean = (before * (samples - 1) + bytes) / samples;
        self.estimate.store(mean, Ordering::Relaxed);
    }

    /// Learns from a response. Replaces it by a refusal if it answers a get and there is no room for it.
    pub(super) fn check(&self, response: &mut Response, metrics: &Metrics) {
        if let Response::Got(got) = response {
            let bytes = bytes_of(&got.siblings);
            self.observe(bytes);
            if TINY_BYTES < bytes && self.answers.is_exhausted() {
                *response = Response::Error(no_memory(Limit::AnswerBytes, metrics));
            }
        } else if let Response::Written(written) = response
            && let bytes @ TINY_BYTES.. = bytes_of(&written.siblings)
        {
            self.observe(bytes);
        }
    }

    /// Counts a large part of an answer for HTTP or Redis, until its last slice is dropped.
    pub(super) fn hold(&self, data: Bytes) -> Bytes {
        if data.len() <= TINY_BYTES {
            return data;
        }
        self.answers.charge(data.len()).attach(data)
    }

    /// Reserves memory for the answer to a get from HTTP or Redis, runs `ask`, and counts the answer.
    pub(super) async fn get<E, F: Future<Output = Result<Response, E>>>(
        &self,
        metrics: &Metrics,
        ask: impl FnOnce() -> F,
    ) -> Result<Response, E> {
        let Some(_expected) = reserve_in_time(&self.answers, self.estimate()).await else {
            // Without this the estimate would stay high, and small answers would wait as well.
            self.observe(0);
            return Ok(Response::Error(no_memory(Limit::AnswerBytes, metrics)));
        };
        let mut response = ask().await?;
        self.check(&mut response, metrics);
        if let Response::Got(got) = &mut response {
            for sibling in &mut got.siblings {
                sibling.value = sibling.value.take().map(|value| self.hold(value));
            }
        }
        Ok(response)
    }
}

/// Reserves memory for one request. A small request never waits. `None` after `MEMORY_WAIT`.
pub(super) async fn reserve_in_time(pool: &Arc<BytePool>, bytes: usize) -> Option<ByteLease> {
    if bytes <= SMALL_BYTES && !pool.is_exhausted() {
        return Some(pool.charge(bytes));
    }
    timeout(MEMORY_WAIT, pool.reserve(bytes)).await.ok()
}

/// Counts a request that is refused for lack of memory, and returns its error.
pub(super) fn no_memory(limit: Limit, metrics: &Metrics) -> ErrorBody {
    metrics.refused(limit);
    let message = format!("limit {limit} is reached on this node; nothing was applied");
    ErrorBody::overloaded(limit, message)
}

/// The total size of the values of these versions.
pub(super) fn bytes_of(siblings: &[Version]) -> usize {
    let values = siblings.iter().filter_map(|version| version.value.as_ref());
    values.map(Bytes::len).sum()
}
