//! Pools that account for buffer bytes or permits, and apply backpressure by making tasks wait when full.
//!
//! A pool that is not full grants a lease of any size, so even the largest value makes progress. A pool thus
//! exceeds its size by at most one lease, unless a caller charges it without waiting.
//!
//! # Fair shares
//!
//! A single user may fill a pool, but other users see that usage capped at half of the pool. A second user
//! therefore gets the other half immediately, and the first gets no more until the total fits again.
//! Meanwhile the pool holds up to 1.5 times its size, which avoids revoking leases.

use std::sync::{
    Arc, Mutex, Weak,
    atomic::{AtomicIsize, AtomicUsize, Ordering},
};

use bytes::Bytes;
use rustc_hash::FxHashMap;
use tokio::sync::{Notify, Semaphore};

/// A connection may hold this many bytes even if the node's pool is full. So clients with large values
/// do not hold up those with small ones.
pub const ALWAYS_GRANTED_LEASE_BYTES: usize = 16 << 10;

/// A sub-pool does not count as full below this many bytes, even if the node's pool is. So one slow peer
/// does not make the send queues to the others drop their messages.
const SUB_POOL_GUARANTEED_BYTES: usize = 512 << 10;

/// How many tasks of one user may acquire a permit per scheduler round, in a pool with many permits.
/// Otherwise a long queue would advance by one task per round, however many permits are free.
const PERMIT_WAKEUPS_PER_ROUND: usize = 64;

/// A byte budget that is shared by many buffers.
#[derive(Debug)]
pub struct BytePool {
    max: usize,
    used: AtomicUsize,
    /// The bytes that users hold beyond half of this pool. Racing updates may make it negative for a moment.
    over_share_bytes: AtomicIsize,
    parent: ParentPool,
    /// The shares that are in use, by the name of their user.
    shares: Mutex<FxHashMap<Box<str>, Weak<Self>>>,
    /// Held by the first `wakeups_max` waiting tasks. The semaphore is fair, so tasks are served in order.
    wait_queue: Semaphore,
    wakeups_max: usize,
    freed: Notify,
}

/// The enclosing pool, which also counts the bytes of this one.
#[derive(Debug)]
enum ParentPool {
    None,
    UserShareOf(Arc<BytePool>),
    SubPoolOf(Arc<BytePool>),
}

/// A semaphore of which each user gets a fair share.
#[derive(Debug)]
pub struct FairSemaphore(Arc<BytePool>);

/// A permit from [`FairSemaphore`], released on drop.
#[derive(Debug)]
pub struct Permit {
    _lease: ByteLease,
}

impl FairSemaphore {
    /// Creates a semaphore with `count` permits.
    pub fn new(count: usize) -> Self {
        let wakeups_max =
            if count > PERMIT_WAKEUPS_PER_ROUND { PERMIT_WAKEUPS_PER_ROUND } else { 1 };
        Self(BytePool::with_parent(count, ParentPool::None, wakeups_max))
    }

    /// Creates a semaphore of two thirds of `limit`, so that overdrawn fair shares stay within `limit`.
    pub fn with_hard_limit(limit: usize) -> Self {
        Self::new(limit / 3 * 2)
    }

    /// Acquires a permit, queueing behind the earlier tasks of the same user. Cancel-safe.
    pub async fn acquire(&self, user: &str) -> Permit {
        Permit { _lease: self.0.sub_pool_for_user(user).reserve(1).await }
    }

    /// Returns a permit if the user's share has one, even if tasks wait for it.
    pub fn try_acquire(&self, user: &str) -> Option<Permit> {
        let share = self.0.sub_pool_for_user(user);
        (!share.is_full()).then(|| Permit { _lease: share.reserve_without_waiting(1) })
    }

    /// The number of permits that a user holds.
    pub fn permits_held_by(&self, user: &str) -> usize {
        self.0.sub_pool_for_user(user).used()
    }
}

/// Bytes reserved in a [`BytePool`], released on drop.
#[derive(Debug)]
pub struct ByteLease {
    pool: Arc<BytePool>,
    bytes: usize,
}

impl BytePool {
    /// Creates a pool of `max` bytes.
    pub fn new(max: usize) -> Arc<Self> {
        Self::with_parent(max, ParentPool::None, 1)
    }

    /// Returns a sub-pool for one connection or purpose, which may use `1 / divisor` of this pool.
    pub fn sub_pool(self: &Arc<Self>, divisor: usize) -> Arc<Self> {
        Self::with_parent(self.max / divisor, ParentPool::SubPoolOf(self.clone()), self.wakeups_max)
    }

    /// Returns a user's share of this pool. If this is a sub-pool, the result is a sub-pool of the user's
    /// share of the parent.
    #[expect(clippy::missing_panics_doc, reason = "no lock is ever poisoned")]
    pub fn sub_pool_for_user(self: &Arc<Self>, user: &str) -> Arc<Self> {
        let mut shares = self.shares.lock().expect("a panic ends the process");
        if let Some(share) = shares.get(user).and_then(Weak::upgrade) {
            return share;
        }
        let parent = match &self.parent {
            ParentPool::None => ParentPool::UserShareOf(self.clone()),
            ParentPool::SubPoolOf(whole) => ParentPool::SubPoolOf(whole.sub_pool_for_user(user)),
            ParentPool::UserShareOf(whole) => return whole.sub_pool_for_user(user),
        };
        if shares.len() == shares.capacity() {
            shares.retain(|_, share| share.strong_count() > 0);
            // Leave spare capacity, or each new share would cause another sweep.
            let live = shares.len();
            shares.reserve(live);
        }
        let share = Self::with_parent(self.max, parent, self.wakeups_max);
        if let Some(dropped) = shares.get_mut(user) {
            *dropped = Arc::downgrade(&share);
        } else {
            shares.insert(user.into(), Arc::downgrade(&share));
        }
        share
    }

    fn with_parent(max: usize, parent: ParentPool, wakeups_max: usize) -> Arc<Self> {
        Arc::new(Self {
            max,
            used: AtomicUsize::new(0),
            over_share_bytes: AtomicIsize::new(0),
            parent,
            shares: Mutex::default(),
            wait_queue: Semaphore::new(wakeups_max),
            wakeups_max,
            freed: Notify::new(),
        })
    }

    /// The size of the pool, in bytes.
    pub const fn max(&self) -> usize {
        self.max
    }

    /// The bytes that are charged now.
    pub fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }

    /// The bytes that count against `max`: the total, less other users' usage beyond half of the pool.
    fn bytes_counted_against_max(&self) -> usize {
        let (pool, own) = match &self.parent {
            ParentPool::UserShareOf(whole) => (&**whole, self.bytes_over_fair_share(self.used())),
            ParentPool::None | ParentPool::SubPoolOf(_) => (self, 0),
        };
        let by_others = pool.over_share_bytes.load(Ordering::Relaxed) - own;
        pool.used().saturating_sub(by_others.max(0).cast_unsigned())
    }

    const fn bytes_over_fair_share(&self, used: usize) -> isize {
        used.saturating_sub(self.max / 2).cast_signed()
    }

    /// Returns the parent if this is a sub-pool.
    fn parent_of_sub_pool(&self) -> Option<&Self> {
        match &self.parent {
            ParentPool::SubPoolOf(whole) => Some(whole),
            ParentPool::None | ParentPool::UserShareOf(_) => None,
        }
    }

    /// Returns the parent if this is a user's share, and otherwise `self`.
    fn pool_of_all_users(&self) -> &Self {
        match &self.parent {
            ParentPool::UserShareOf(whole) => whole,
            ParentPool::None | ParentPool::SubPoolOf(_) => self,
        }
    }

    /// Whether a new reservation would have to wait.
    pub fn is_full(&self) -> bool {
        self.max <= self.bytes_counted_against_max()
            || (SUB_POOL_GUARANTEED_BYTES < self.used()
                && self.parent_of_sub_pool().is_some_and(Self::is_full))
    }

    /// True if [`reserve_without_waiting`](Self::reserve_without_waiting) has overdrawn the node's pool to
    /// twice its size, or to three times its size including other users' usage beyond their fair share.
    pub fn is_over_hard_limit(&self) -> bool {
        let pool = self.parent_of_sub_pool().unwrap_or(self);
        2 * pool.max <= pool.bytes_counted_against_max()
            || 3 * pool.max <= pool.pool_of_all_users().used()
    }

    /// Takes `bytes` for a buffer that is about to be allocated, if the pool is not full or they fit within
    /// its hard limit.
    pub(crate) fn try_overdraw(self: &Arc<Self>, bytes: usize) -> Option<ByteLease> {
        let fits = !self.is_full() || self.bytes_counted_against_max() + bytes < 2 * self.max;
        (fits && !self.is_over_hard_limit()).then(|| self.reserve_without_waiting(bytes))
    }

    /// True if a task waits for bytes.
    pub fn has_waiters(&self) -> bool {
        self.wait_queue.available_permits() < self.wakeups_max
    }

    /// True if a task waits for bytes in any user's share of this pool.
    #[expect(clippy::missing_panics_doc, reason = "no lock is ever poisoned")]
    pub fn has_waiters_of_any_user(&self) -> bool {
        let shares = self.shares.lock().expect("a panic ends the process");
        shares.values().filter_map(Weak::upgrade).any(|share| share.has_waiters())
    }

    /// Waits until the pool is not full, and takes `bytes`. Cancel-safe.
    pub async fn reserve(self: &Arc<Self>, bytes: usize) -> ByteLease {
        let _own = self.wait_for_capacity().await;
        let _whole = match self.parent_of_sub_pool() {
            Some(whole) if ALWAYS_GRANTED_LEASE_BYTES < self.used() + bytes => {
                Some(whole.wait_for_capacity().await)
            }
            Some(_) | None => None,
        };
        self.reserve_without_waiting(bytes)
    }

    async fn wait_for_capacity(&self) -> impl Send + Sized {
        let turn = self.wait_queue.acquire().await;
        loop {
            // Register before the check, so that no release is missed.
            let freed = self.pool_of_all_users().freed.notified();
            if self.bytes_counted_against_max() < self.max {
                return turn;
            }
            freed.await;
        }
    }

    /// Takes `bytes` without waiting, for memory that is in use already.
    pub fn reserve_without_waiting(self: &Arc<Self>, bytes: usize) -> ByteLease {
        let pool = self.clone();
        let mut lease = ByteLease { pool, bytes: 0 };
        lease.grow_without_waiting(bytes);
        lease
    }

    fn self_and_parent(&self) -> impl Iterator<Item = &Self> {
        [self].into_iter().chain(self.parent_of_sub_pool())
    }

    /// Adds `change` to the bytes of this pool and its parents.
    fn adjust_used(&self, change: isize) {
        if change == 0 {
            return;
        }
        // The addition wraps, so a negative change subtracts.
        let before = self.used.fetch_add(change.cast_unsigned(), Ordering::SeqCst);
        match &self.parent {
            ParentPool::None => {
                #[cfg(debug_assertions)]
                super::charged_bytes::add(change);
            }
            ParentPool::SubPoolOf(whole) => whole.adjust_used(change),
            ParentPool::UserShareOf(whole) => {
                let borrowed = self.bytes_over_fair_share(before.wrapping_add_signed(change))
                    - self.bytes_over_fair_share(before);
                if borrowed != 0 {
                    whole.over_share_bytes.fetch_add(borrowed, Ordering::SeqCst);
                }
                whole.adjust_used(change);
            }
        }
        if change < 0 && self.max <= before {
            // Waking all is cheap, because only the head of each user's queue waits on `freed`.
            self.freed.notify_waiters();
        }
    }
}

impl ByteLease {
    /// The bytes that this lease holds.
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Takes further bytes without waiting.
    pub fn grow_without_waiting(&mut self, bytes: usize) {
        self.bytes += bytes;
        self.pool.adjust_used(bytes.cast_signed());
    }

    /// Grows the lease to `bytes` without waiting, unless it is that large already.
    pub fn grow_to_cover(&mut self, bytes: usize) {
        self.grow_without_waiting(bytes.saturating_sub(self.bytes));
    }

    /// Grows the lease to cover the first `arrived` bytes of a request of `length` bytes. Cancel-safe.
    ///
    /// Partly received requests could deadlock if each waited for its next bytes. So once half of the pool is
    /// in use, this reserves the whole remainder of the request.
    pub(crate) async fn grow_to_at_least(&mut self, arrived: usize, length: usize) {
        if !self.try_grow_to_at_least(arrived) {
            let mut rest = self.pool.reserve(length.max(arrived) - self.bytes).await;
            self.bytes += std::mem::take(&mut rest.bytes);
        }
    }

    /// Like `grow_to_at_least`, but returns false instead of reserving the
    /// remainder.
    pub fn try_grow_to_at_least(&mut self, arrived: usize) -> bool {
        let more = arrived.saturating_sub(self.bytes);
        let has_capacity =
            more == 0 || self.pool.bytes_counted_against_max() + more < self.pool.max / 2;
        if has_capacity {
            self.grow_without_waiting(more);
        }
        has_capacity
    }

    /// Takes further bytes, unless other leases fill the pool. As in `reserve`, a small lease always passes.
    pub fn try_grow(&mut self, bytes: usize) -> bool {
        let is_small =
            self.bytes + bytes <= ALWAYS_GRANTED_LEASE_BYTES && !self.pool.is_over_hard_limit();
        let has_capacity =
            |pool: &BytePool| pool.bytes_counted_against_max() < pool.max + self.bytes;
        let may_grow = is_small || self.pool.self_and_parent().all(has_capacity);
        if may_grow {
            self.grow_without_waiting(bytes);
        }
        may_grow
    }

    /// Ties the lease to `data`, so that it is released when the last slice of the result is dropped.
    pub fn attach_to_bytes(self, data: Bytes) -> Bytes {
        Bytes::from_owner(LeasedBytes { data, _lease: self })
    }
}

impl Drop for ByteLease {
    fn drop(&mut self) {
        self.pool.adjust_used(-self.bytes.cast_signed());
    }
}

/// An owner for [`Bytes::from_owner`], whose weak references tell whether the bytes are still being sent.
pub(crate) struct SharedBytes(pub(crate) Arc<Bytes>);

impl AsRef<[u8]> for SharedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

struct LeasedBytes {
    data: Bytes,
    _lease: ByteLease,
}

impl AsRef<[u8]> for LeasedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

#[cfg(test)]
mod tests {
    use std::{
        pin::{Pin, pin},
        task::{Context, Poll, Waker},
    };

    use super::*;

    fn poll_lease(reserving: Pin<&mut impl Future<Output = ByteLease>>) -> Option<ByteLease> {
        match reserving.poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(lease) => Some(lease),
            Poll::Pending => None,
        }
    }

    #[test]
    fn pool_wakes_waiters_in_order_after_last_slice_drops() {
        let pool = BytePool::new(10);
        let lease = poll_lease(pin!(pool.reserve(100))).expect("any size fits into an empty pool");
        let slice = lease.attach_to_bytes(Bytes::from_static(b"value")).slice(1..2);
        let mut first = pin!(pool.reserve(10));
        let mut second = pin!(pool.reserve(1));
        assert!(poll_lease(first.as_mut()).is_none() && poll_lease(second.as_mut()).is_none());
        drop(slice);
        assert!(poll_lease(second.as_mut()).is_none());
        let lease = poll_lease(first).unwrap();
        assert!(poll_lease(second.as_mut()).is_none());
        drop(lease);
        assert!(poll_lease(second).is_some());
        assert_eq!(pool.used(), 0);
    }

    #[test]
    fn full_pool_still_grants_half_to_second_user() {
        let permits = FairSemaphore::with_hard_limit(12);
        let take_all = |user| std::iter::from_fn(|| permits.try_acquire(user)).collect::<Vec<_>>();
        let mut first = take_all("first");
        let second = take_all("second");
        assert_eq!((first.len(), second.len(), take_all("third").len()), (8, 4, 0));
        let share = permits.0.sub_pool_for_user("first");
        let mut waiting = pin!(share.reserve(1));
        first.truncate(4);
        assert!(poll_lease(waiting.as_mut()).is_none());
        drop(second);
        assert!(poll_lease(waiting).is_some());
    }

    #[test]
    fn memory_is_reserved_as_data_arrives_until_pool_is_half_full_then_all_at_once() {
        use futures_util::FutureExt as _;
        let pool = BytePool::new(100);
        let mut lease = pool.sub_pool_for_user("user").reserve_without_waiting(0);
        for (arrived, used) in [(10, 10), (40, 40), (60, 90), (90, 90)] {
            lease.grow_to_at_least(arrived, 90).now_or_never().unwrap();
            assert_eq!(pool.used(), used);
        }
    }

    #[test]
    fn sub_pool_lets_only_one_reservation_exceed_its_limit() {
        let part = BytePool::new(16 * ALWAYS_GRANTED_LEASE_BYTES).sub_pool(4);
        let [mut large, mut small] = [0; 2].map(|bytes| part.reserve_without_waiting(bytes));
        assert!((0..8).all(|_| large.try_grow(ALWAYS_GRANTED_LEASE_BYTES)));
        assert!(
            small.try_grow(ALWAYS_GRANTED_LEASE_BYTES) && !small.try_grow(1) && !part.has_waiters()
        );
        let mut waiting = pin!(part.reserve(1));
        assert!(poll_lease(waiting.as_mut()).is_none() && part.has_waiters());
    }

    #[test]
    fn sub_pool_is_capped_but_grants_small_reservations_if_parent_is_full() {
        let whole = BytePool::new(8 * ALWAYS_GRANTED_LEASE_BYTES);
        let [one, two, three] = [(); 3].map(|()| whole.sub_pool(2));
        let _one = one.reserve_without_waiting(4 * ALWAYS_GRANTED_LEASE_BYTES);
        assert!(one.is_full() && poll_lease(pin!(one.reserve(1))).is_none());
        let _two = poll_lease(pin!(two.reserve(4 * ALWAYS_GRANTED_LEASE_BYTES))).unwrap();
        assert!(whole.is_full() && !three.is_full() && !three.is_over_hard_limit());
        assert!(poll_lease(pin!(three.reserve(ALWAYS_GRANTED_LEASE_BYTES))).is_some());
        assert!(poll_lease(pin!(three.reserve(ALWAYS_GRANTED_LEASE_BYTES + 1))).is_none());
    }
}
