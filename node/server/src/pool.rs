//! Counts the bytes that buffers hold, and makes tasks wait while there are too many.
//!
//! A pool that is not full grants any size. So the largest value always passes, and a pool exceeds its
//! size by at most one lease, unless a caller charges it without waiting.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use bytes::Bytes;
use tokio::sync::{Mutex, Notify};

/// A connection may hold this many bytes even if the node's pool is full. So clients with large values
/// do not hold up those with small ones.
pub(super) const SMALL_BYTES: usize = 16 << 10;

/// A part does not count as full below this many bytes, even if the node's pool is. So one slow peer does
/// not make the lanes to the others drop their messages.
const FLOOR_BYTES: usize = 512 << 10;

/// A number of bytes that buffers share.
#[derive(Debug)]
pub(super) struct BytePool {
    max: usize,
    used: AtomicUsize,
    /// The pool of which this one is a part. It counts the same bytes.
    whole: Option<Arc<Self>>,
    /// Held by the first waiting task. The lock is fair, so tasks get their bytes in order.
    turn: Mutex<()>,
    freed: Notify,
}

/// Bytes of a pool. Dropping the lease returns them.
#[derive(Debug)]
pub(super) struct ByteLease {
    pool: Arc<BytePool>,
    bytes: usize,
}

impl BytePool {
    pub(super) fn new(max: usize) -> Arc<Self> {
        Self::within(max, None)
    }

    /// Returns a pool for one connection or purpose, which may use one of this many `parts` of this pool.
    pub(super) fn part(self: &Arc<Self>, parts: usize) -> Arc<Self> {
        Self::within(self.max / parts, Some(self.clone()))
    }

    fn within(max: usize, whole: Option<Arc<Self>>) -> Arc<Self> {
        Arc::new(Self {
            max,
            used: AtomicUsize::new(0),
            whole,
            turn: Mutex::new(()),
            freed: Notify::new(),
        })
    }

    pub(super) const fn max(&self) -> usize {
        self.max
    }

    pub(super) fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }

    pub(super) fn is_full(&self) -> bool {
        let is_whole_full = || self.whole.as_ref().is_some_and(|whole| whole.is_full());
        self.max <= self.used() || (FLOOR_BYTES < self.used() && is_whole_full())
    }

    /// True if bytes that were charged without waiting have filled the node's pool twice over.
    pub(super) fn is_exhausted(&self) -> bool {
        let pool = self.whole.as_deref().unwrap_or(self);
        2 * pool.max <= pool.used()
    }

    /// True if a task waits for bytes.
    pub(super) fn is_awaited(&self) -> bool {
        self.turn.try_lock().is_err()
    }

    /// Waits until the pool is not full, and takes `bytes`. Cancel-safe.
    pub(super) async fn reserve(self: &Arc<Self>, bytes: usize) -> ByteLease {
        let _own = self.await_turn().await;
        let _whole = match &self.whole {
            Some(whole) if SMALL_BYTES < self.used() + bytes => Some(whole.await_turn().await),
            Some(_) | None => None,
        };
        self.charge(bytes)
    }

    async fn await_turn(&self) -> impl Send + Sized {
        let turn = self.turn.lock().await;
        while self.max <= self.used() {
            self.freed.notified().await;
        }
        turn
    }

    /// Takes `bytes` without waiting, for memory that is in use already.
    pub(super) fn charge(self: &Arc<Self>, bytes: usize) -> ByteLease {
        let pool = self.clone();
        let mut lease = ByteLease { pool, bytes: 0 };
        lease.grow(bytes);
        lease
    }

    fn with_whole(&self) -> impl Iterator<Item = &Self> {
        [self].into_iter().chain(self.whole.as_deref())
    }
}

impl ByteLease {
    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Takes further bytes without waiting.
    pub(super) fn grow(&mut self, bytes: usize) {
        self.bytes += bytes;
        for pool in self.pool.with_whole() {
            pool.used.fetch_add(bytes, Ordering::Relaxed);
        }
    }

    /// Takes further bytes, unless other leases fill the pool. As in `reserve`, a small lease always passes.
    pub(super) fn try_grow(&mut self, bytes: usize) -> bool {
        let is_small = self.bytes + bytes <= SMALL_BYTES && !self.pool.is_exhausted();
        let has_room = |pool: &BytePool| pool.used() < pool.max + self.bytes;
        let may_grow = is_small || self.pool.with_whole().all(has_room);
        if may_grow {
            self.grow(bytes);
        }
        may_grow
    }

    /// Returns the same data. The lease ends when the last slice of that data is dropped.
    pub(super) fn attach(self, data: Bytes) -> Bytes {
        Bytes::from_owner(LeasedBytes { data, _lease: self })
    }
}

impl Drop for ByteLease {
    fn drop(&mut self) {
        for pool in self.pool.with_whole() {
            if pool.max <= pool.used.fetch_sub(self.bytes, Ordering::Relaxed) {
                pool.freed.notify_one();
            }
        }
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

    fn granted(reserving: Pin<&mut impl Future<Output = ByteLease>>) -> Option<ByteLease> {
        match reserving.poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(lease) => Some(lease),
            Poll::Pending => None,
        }
    }

    #[test]
    fn tasks_wait_in_order_until_the_last_slice_is_dropped() {
        let pool = BytePool::new(10);
        let lease = granted(pin!(pool.reserve(100))).expect("any size fits into an empty pool");
        let slice = lease.attach(Bytes::from_static(b"value")).slice(1..2);
        let (mut first, mut second) = (pin!(pool.reserve(10)), pin!(pool.reserve(1)));
        assert!(granted(first.as_mut()).is_none() && granted(second.as_mut()).is_none());
        drop(slice);
        assert!(granted(second.as_mut()).is_none());
        let lease = granted(first).unwrap();
        assert!(granted(second.as_mut()).is_none());
        drop(lease);
        assert!(granted(second).is_some());
        assert_eq!(pool.used(), 0);
    }

    #[test]
    fn only_one_lease_grows_beyond_a_part() {
        let part = BytePool::new(16 * SMALL_BYTES).part(4);
        let [mut large, mut small] = [0; 2].map(|bytes| part.charge(bytes));
        assert!((0..8).all(|_| large.try_grow(SMALL_BYTES)));
        assert!(small.try_grow(SMALL_BYTES) && !small.try_grow(1) && !part.is_awaited());
        let mut waiting = pin!(part.reserve(1));
        assert!(granted(waiting.as_mut()).is_none() && part.is_awaited());
    }

    #[test]
    fn a_connection_gets_only_its_part_and_always_a_little() {
        let whole = BytePool::new(8 * SMALL_BYTES);
        let [one, two, three] = [(); 3].map(|()| whole.part(2));
        let _one = one.charge(4 * SMALL_BYTES);
        assert!(one.is_full() && granted(pin!(one.reserve(1))).is_none());
        let _two = granted(pin!(two.reserve(4 * SMALL_BYTES))).unwrap();
        assert!(whole.is_full() && !three.is_full() && !three.is_exhausted());
        assert!(granted(pin!(three.reserve(SMALL_BYTES))).is_some());
        assert!(granted(pin!(three.reserve(SMALL_BYTES + 1))).is_none());
    }
}
