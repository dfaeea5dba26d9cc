//! A semaphore that prevents a thundering herd of long polls and feed requests.
//!
//! One write can wake thousands of them. If all read simultaneously, they would overflow the replicas' queues
//! and delay every other request. So a woken operation must queue for a permit before it reads.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use quorate_gossip::Instant;

use crate::replica::OpHandle;

/// A permit may be revoked after this time, so that reads from unresponsive replicas do not block others.
const PERMIT_TTL: Duration = Duration::from_secs(1);

/// The long polls that hold a permit to read, and those queued for one.
#[derive(Debug, Default)]
pub struct LongPollReadPermits {
    /// The holders of permits, and when they got them.
    holders: BTreeMap<OpHandle, Instant>,
    queued: BTreeSet<OpHandle>,
    /// The order of `queued`. Operations that have ended are skipped when they reach the front.
    order: VecDeque<OpHandle>,
}

impl LongPollReadPermits {
    /// Returns true if the operation has one of the `max` permits now. If not, it is queued.
    pub fn acquire(&mut self, handle: OpHandle, now: Instant, max: usize) -> bool {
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
    pub fn release(&mut self, handle: OpHandle) {
        self.holders.remove(&handle);
        self.queued.remove(&handle);
    }

    /// Gives a free permit to the first operation in the queue, and returns that operation.
    #[inline]
    pub fn grant_next_permit(&mut self, now: Instant, max: usize) -> Option<OpHandle> {
        while self.holders.len() < max {
            let handle = self.order.pop_front()?;
            if self.queued.remove(&handle) {
                self.holders.insert(handle, now);
                return Some(handle);
            }
        }
        None
    }

    /// Revokes expired permits. Their holders continue without one.
    pub fn expire_permits(&mut self, now: Instant) {
        self.holders.retain(|_, since| now < *since + PERMIT_TTL);
    }
}
