//! Tames the thundering herd of waiters and feed pages.
//!
//! One write can wake thousands of them. If all read at once, they would overflow the queues of the replicas,
//! and delay every other request. So an operation needs a permit while it is awake, and queues for it.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use quorate_gossip::Instant;

use crate::replica::OpHandle;

/// After this time a permit may be revoked, so that silent replicas do not block the readers of others.
const PERMIT_TTL: Duration = Duration::from_secs(1);

/// The waiting operations that are awake, and those that want to be.
#[derive(Debug, Default)]
pub(crate) struct WakePermits {
    /// The holders of permits, and when they got them.
    holders: BTreeMap<OpHandle, Instant>,
    queued: BTreeSet<OpHandle>,
    /// The order of `queued`. Operations that have ended are skipped when they reach the front.
    order: VecDeque<OpHandle>,
}

impl WakePermits {
    /// Returns true if the operation has one of the `max` permits now. If not, it is queued.
    pub(crate) fn acquire(&mut self, handle: OpHandle, now: Instant, max: usize) -> bool {
        if self.holders.contains_key(&handle) || self.queued.is_empty() && self.holders.len() < max
        {
            self.holders.entry(handle).or_insert(now);
            return true;
        }
        if self.queued.insert(handle) {
            self.order.push_back(handle);
        }
        false
    }

    /// Ends the operation's permit, or removes it from the queue.
    pub(crate) fn release(&mut self, handle: OpHandle) {
        self.holders.remove(&handle);
        self.queued.remove(&handle);
    }

    /// Gives a free permit to the first operation in the queue, and returns that operation.
    pub(crate) fn grant_next_permit(&mut self, now: Instant, max: usize) -> Option<OpHandle> {
        while self.holders.len() < max {
            let key = self.order.pop_front()?;
            if self.queued.remove(&key) {
                self.holders.insert(key, now);
                return Some(key);
            }
        }
        None
    }

    /// Revokes old permits. Their holders go on without one.
    pub(crate) fn expire_permits(&mut self, now: Instant) {
        self.holders.retain(|_, since| now < *since + PERMIT_TTL);
    }
}
