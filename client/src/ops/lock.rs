//! A lock with a lease, on a key of a strong bucket.

use std::time::Duration;

use bytes::Bytes;
use quorate_wire::{ErrorCode, Mode};
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep, sleep_until, timeout_at},
};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{
    Target,
    get::Get,
    wait::PAUSE,
    write::{Delete, Put, Write},
};
use crate::error::{Error, Result, Retry};

const LEASE: Duration = Duration::from_secs(10);
const LEASE_MIN: Duration = Duration::from_secs(1);
const LEASE_MAX: Duration = Duration::from_hours(24);

/// A lock that is not held yet, from [`Bucket::lock`](crate::Bucket::lock).
#[derive(Clone, Debug)]
#[must_use = "nothing is locked until `acquire` is called"]
pub struct Lock {
    target: Target,
    key: Bytes,
    holder: Bytes,
    lease: Duration,
}

/// A lock that is held, and renewed in the background. Dropping it releases the lock in the background.
#[derive(Debug)]
#[must_use = "dropping this releases the lock"]
pub struct LockGuard {
    token: u64,
    lost: CancellationToken,
    release: DropGuard,
    keeper: JoinHandle<Result<()>>,
}

/// Sends a write until its outcome is known, or can no longer be learnt. Returns the key's new version.
async fn insist<Kind>(mut write: Write<Kind>) -> Result<u64>
where
    Write<Kind>: Clone,
{
    loop {
        let error = match write.clone().send().await {
            Ok(written) => return Ok(written.version.unwrap_or_default()),
            Err(error) => error,
        };
        match error.retry() {
            Retry::SameOperation(id) => write = write.op_id(id),
            Retry::AfterPause => {}
            Retry::AfterReading | Retry::Never => return Err(error),
        }
        sleep(PAUSE).await;
    }
}

impl Lock {
    pub(crate) fn new(target: Target, key: &[u8]) -> Self {
        Self {
            target,
            key: Bytes::copy_from_slice(key),
            holder: Bytes::new(),
            lease: LEASE,
        }
    }

    /// Sets the key's value while the lock is held, so that a get shows who has it.
    pub fn holder(mut self, name: impl Into<Bytes>) -> Self {
        self.holder = name.into();
        self
    }

    /// Sets how long the lock outlasts a holder that has died: 1 second to 1 day, by default 10 seconds. The
    /// holder renews it after a third of that.
    pub const fn lease(mut self, lease: Duration) -> Self {
        self.lease = lease;
        self
    }

    fn put(&self) -> Put {
        Put::put(self.target.clone(), &self.key, self.holder.clone()).ttl(self.lease)
    }

    /// Returns until when a write that was first sent at `sent` certainly holds the lock. A tenth of the
    /// lease is left for clocks that differ, and for the holder to stop.
    fn holds_until(&self, sent: Instant) -> Instant {
        sent + self.lease / 10 * 9
    }

    /// Waits until the lock is free, without polling, and takes it. Waiters get it in no particular order.
    ///
    /// This outlasts nodes that are down. To give up, drop the future, for example with
    /// `tokio::time::timeout`. The lock may then stay taken for one lease.
    ///
    /// # Errors
    ///
    /// [`InvalidArgument`](ErrorCode::InvalidArgument) if the bucket is not strong, or the lease is out of
    /// range; and those errors of [every operation](Error#errors-of-every-operation) that do not pass.
    pub async fn acquire(self) -> Result<LockGuard> {
        let mode = self
            .target
            .client
            .admin()
            .bucket(&self.target.bucket)
            .await?
            .mode;
        if mode != Mode::Strong || !(LEASE_MIN..=LEASE_MAX).contains(&self.lease) {
            return Err(Error::invalid(
                "a lock needs a bucket in strong mode, and a lease of 1 second to 1 day",
            ));
        }
        loop {
            let sent = Instant::now();
            match insist(self.put().if_absent()).await {
                Ok(token) if Instant::now() < sent + self.lease / 2 => {
                    return Ok(self.guard(token, sent));
                }
                // The answer has come so late that the lease may be over. Give the lock back, and try again.
                Ok(token) => drop(self.delete(token).await),
                Err(error)
                    if matches!(
                        error.code(),
                        ErrorCode::Conflict | ErrorCode::UnknownOutcome
                    ) =>
                {
                    self.wait_until_free().await?;
                }
                Err(error) => return Err(error),
            }
        }
    }

    async fn wait_until_free(&self) -> Result<()> {
        let mut seen = None;
        loop {
            let waiting = Get::new(self.target.clone(), &self.key).unless(&seen);
            match waiting
                .wait(if seen.is_none() {
                    Duration::ZERO
                } else {
                    self.lease
                })
                .send()
                .await
            {
                Ok(Some(got)) if !got.siblings.is_empty() => seen = got.context,
                Ok(None) if seen.is_some() => {}
                Ok(_) => return Ok(()),
                Err(error) if error.retry() == Retry::AfterPause => sleep(PAUSE).await,
                Err(error) => return Err(error),
            }
        }
    }

    fn guard(self, token: u64, sent: Instant) -> LockGuard {
        let (lost, released) = (CancellationToken::new(), CancellationToken::new());
        let keeper =
            tokio::spawn(self.keep(token, sent, lost.clone().drop_guard(), released.clone()));
        LockGuard {
            token,
            lost,
            release: released.drop_guard(),
            keeper,
        }
    }

    /// Renews the lock until it is released. Dropping `_held` tells the holder that it is over.
    async fn keep(
        self,
        mut version: u64,
        mut sent: Instant,
        _held: DropGuard,
        released: CancellationToken,
    ) -> Result<()> {
        while released
            .run_until_cancelled(sleep_until(sent + self.lease / 3))
            .await
            .is_some()
        {
            let (until, now) = (self.holds_until(sent), Instant::now());
            let renewal = timeout_at(until, insist(self.put().if_version(version))).await;
            // A process that was paused may have renewed in time for the nodes, but not for its own promise.
            let renewal = renewal.ok().filter(|_| Instant::now() < until);
            (version, sent) = (renewal.ok_or_else(Error::lock_lost)??, now);
        }
        timeout_at(self.holds_until(sent), self.delete(version))
            .await
            .map_err(|_| Error::lock_lost())?
    }

    /// Deletes only this holder's version: after the lease, another one may have the lock.
    async fn delete(&self, version: u64) -> Result<()> {
        insist(Delete::delete(self.target.clone(), &self.key).if_version(version))
            .await
            .map(drop)
    }
}

impl LockGuard {
    /// Returns the fencing token: a number that is higher for each later holder of this lock.
    ///
    /// A process that is paused may act after its lease. So whatever the lock protects must refuse a token
    /// that is lower than the highest it has seen.
    pub const fn token(&self) -> u64 {
        self.token
    }

    /// Returns when the lock may be lost: it could not be renewed in time, or somebody has changed its key.
    /// In the first case, a tenth of the lease is left to stop.
    pub async fn lost(&self) {
        self.lost.cancelled().await;
    }

    /// Releases the lock, and wakes those who wait for it.
    ///
    /// # Errors
    ///
    /// [`Conflict`](ErrorCode::Conflict) if the lock was lost before.
    pub async fn release(self) -> Result<()> {
        drop(self.release);
        self.keeper.await.map_err(|_| Error::lock_lost())?
    }
}
