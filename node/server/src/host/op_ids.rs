//! Assigns operation ids to HTTP and Redis writes that arrive without one.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use quorate_dynamo::interface::timestamp_and_expiry::send_time_in_op_id;
use quorate_gossip::Instant;
use quorate_wire::{OpIdAllocator, Request, Response};

use crate::os::{clock::Clock, random::random};

/// The node's pool of [writers](quorate_wire::op_id). Clones share it.
#[derive(Clone)]
pub(super) struct WriterIdPool(Arc<Mutex<OpIdAllocator>>, Clock);

impl Default for WriterIdPool {
    fn default() -> Self {
        Self(Arc::default(), Clock::start())
    }
}

/// The id of a write in progress. Dropping a node-assigned id discards its writer id instead of reusing it.
pub(super) struct PendingOpId {
    pub(super) id: u128,
    pool: Option<WriterIdPool>,
}

impl WriterIdPool {
    fn lock(&self) -> MutexGuard<'_, OpIdAllocator> {
        let mut writers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let now = self.1.now();
        writers.set_clocks(now.mono.since(Instant::START), Duration::from_millis(now.wall_ms));
        writers
    }

    /// Fills in a write's `op_id` and `retry` fields. Returns `None` for other requests.
    pub(super) fn assign_op_id(
        &self,
        request: &mut Request,
        time_ms: impl FnOnce() -> Option<u64>,
    ) -> Option<PendingOpId> {
        let (Request::Put(write) | Request::Delete(write)) = request else {
            return None;
        };
        let time_ms = time_ms().unwrap_or(0);
        if let Ok(named) = write.op_id[..].try_into() {
            let id = u128::from_be_bytes(named);
            // Client libraries flag their retries. Any other id must be treated as a possible retry.
            write.retry = write.resent || send_time_in_op_id(id, time_ms).is_none();
            return Some(PendingOpId { id, pool: None });
        }
        let writer = || u64::from_le_bytes(random().expect("there was randomness at the start"));
        let id = self.lock().allocate_op_id(time_ms, writer);
        write.op_id = Bytes::copy_from_slice(&id.to_be_bytes());
        let pool = Some(self.clone());
        Some(PendingOpId { id, pool })
    }
}

impl PendingOpId {
    /// Returns the writer id to the pool, if the response shows that it is safe to reuse.
    pub(super) fn release_writer_id(self, response: &Response) {
        if let Some(pool) = self.pool {
            pool.lock().release_op_id(self.id, Ok(response));
        }
    }
}
