//! Lets the clients of blocking pops wait for their keys.
//!
//! The clients of one key form a wait queue. Only the first asks the cluster to wait for a value, so a node
//! has one long poll for a key, and serves its clients in order. There is no order between nodes.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use bytes::Bytes;
use quorate_redis::{
    key_queue::{NODE_REQUEST_TIMEOUT_MS, error_reply},
    resp::Reply,
};
use quorate_server::front_end::{FairSemaphore, Permit};
use quorate_wire::{ErrorCode, GetRequest, Limit, Request, Response, WaitRequest, WatchedRead};
use tokio::{sync::OwnedMutexGuard, time::sleep};

use super::{
    caller_identity::RedisCaller,
    key_queues::{KeyQueues, unexpected_response},
    readiness::Readiness,
};

/// The maximum number of keys for which clients wait. The other half of the node's waiters is left to other
/// interfaces.
const QUEUES_MAX: usize = 8_192;
/// The maximum number of waiters in all wait queues together.
const WAITERS_MAX: usize = 65_536;
/// How long one request waits for a value, in milliseconds.
const LONG_POLL_MS: u32 = 30_000;
/// The pause after a wait that failed for a transient reason, such as the death of a replica.
const RETRY_AFTER: Duration = Duration::from_millis(200);

/// A bucket, a key, and whether the pop is on a sorted set. List and sorted-set pops queue separately.
type WaitQueueKey = (String, Bytes, bool);
/// The first client of a wait queue holds this lock. It is fair.
type FirstWaiterLock = Arc<tokio::sync::Mutex<()>>;

/// The wait queues of a node.
pub(super) struct WaitQueues {
    table: Mutex<WaitQueueTable>,
    key_permits: FairSemaphore,
    waiter_permits: FairSemaphore,
}

/// The head of each wait queue, its length, and the permit of the user who began it.
type WaitQueueTable = HashMap<WaitQueueKey, (FirstWaiterLock, usize, Permit)>;

/// A client in the wait queue of one key. It leaves the wait queue when it is dropped.
pub(super) struct Waiter<'a> {
    queues: &'a WaitQueues,
    name: WaitQueueKey,
    head: FirstWaiterLock,
    head_guard: Option<OwnedMutexGuard<()>>,
    /// The context of the value that ended the last wait.
    last_context: Option<Bytes>,
    _permit: Permit,
}

impl WaitQueues {
    pub(super) fn new() -> Self {
        Self {
            table: Mutex::default(),
            key_permits: FairSemaphore::with_hard_limit(QUEUES_MAX),
            waiter_permits: FairSemaphore::with_hard_limit(WAITERS_MAX),
        }
    }

    fn lock_table(&self) -> MutexGuard<'_, WaitQueueTable> {
        self.table.lock().expect("a panic ends the process")
    }

    /// Returns a waiter at the end of a key's wait queue. `None` if too many clients wait.
    pub(super) fn enqueue_waiter(
        &self,
        user: &str,
        bucket: &str,
        key: &[u8],
        is_zset: bool,
    ) -> Option<Waiter<'_>> {
        // Copy, because a slice would keep the connection's whole buffer alive.
        let name = (bucket.to_owned(), Bytes::copy_from_slice(key), is_zset);
        let mut table = self.lock_table();
        let permit = self.waiter_permits.try_acquire(user)?;
        if !table.contains_key(&name) {
            table.insert(
                name.clone(),
                (FirstWaiterLock::default(), 0, self.key_permits.try_acquire(user)?),
            );
        }
        let (head, length, _) = table.get_mut(&name)?;
        *length += 1;
        Some(Waiter {
            queues: self,
            name,
            head: head.clone(),
            head_guard: None,
            last_context: None,
            _permit: permit,
        })
    }
}

impl Waiter<'_> {
    pub(super) const fn key(&self) -> &Bytes {
        &self.name.1
    }

    /// Waits until this waiter is the first of its wait queue, and the key has a value. It stays the first
    /// until it is dropped, even if a client of another node takes the value. With `has_wrong_type`, the
    /// value that ended the last wait does not count. Fails if this node loses the bucket's quorum.
    pub(super) async fn wait_until_poppable(
        mut self,
        keys: &KeyQueues,
        caller: &RedisCaller,
        readiness: &Readiness,
        has_wrong_type: bool,
    ) -> Result<Self, Reply> {
        if self.head_guard.is_none() {
            self.head_guard = Some(self.head.clone().lock_owned().await);
        }
        let mut unless = self.last_context.take().filter(|_| has_wrong_type);
        loop {
            let (bucket, key, _) = self.name.clone();
            let get = GetRequest { bucket, key, ..GetRequest::default() };
            let wait = Request::Wait(Box::new(WaitRequest {
                watched: WatchedRead::Key { get, unless: unless.clone() },
                wait_ms: LONG_POLL_MS,
                timeout_ms: LONG_POLL_MS + NODE_REQUEST_TIMEOUT_MS,
            }));
            match keys.send_long_poll(caller, wait).await {
                Ok(Response::Got(got)) if got.siblings.iter().any(|one| one.value.is_some()) => {
                    self.last_context = got.context;
                    return Ok(self);
                }
                Ok(Response::Got(got)) => unless = got.context,
                Ok(Response::Unchanged) => {}
                Ok(_) => return Err(unexpected_response()),
                Err(error)
                    if is_transient(error.code) || error.limit == Some(Limit::RequestsInFlight) =>
                {
                    readiness.check_quorum(std::slice::from_ref(&self.name.0))?;
                    sleep(RETRY_AFTER).await;
                }
                Err(error) => return Err(error_reply(&error)),
            }
        }
    }
}

const fn is_transient(code: ErrorCode) -> bool {
    matches!(code, ErrorCode::Unavailable | ErrorCode::Stale | ErrorCode::UnknownOutcome)
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let mut table = self.queues.lock_table();
        if let Some((_, length, _)) = table.get_mut(&self.name) {
            *length -= 1;
            if *length == 0 {
                table.remove(&self.name);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_wait_table_rejects_new_keys_until_queue_empties() {
        let wait_queues = WaitQueues::new();
        let join =
            |number: usize| wait_queues.enqueue_waiter("flood", "b", &number.to_le_bytes(), false);
        let mut waiters: Vec<_> = (0..QUEUES_MAX).map_while(join).collect();
        assert!(wait_queues.enqueue_waiter("shop", "b", b"jobs", false).is_some());
        assert!(join(QUEUES_MAX).is_none() && join(0).is_some());
        waiters.pop();
        assert!(join(QUEUES_MAX).is_some());
        drop(waiters);
        assert!(
            wait_queues.lock_table().is_empty()
                && wait_queues.waiter_permits.permits_held_by("flood") == 0
        );
    }
}
