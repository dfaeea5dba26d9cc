//! A lock with a lease, on a key of a strong bucket.
//!
//! Tasks on the client's own runtime acquire, renew and release the lock. A cancelled caller therefore never
//! leaks the lock, and a caller that blocks its own runtime does not lose it.

use std::{fmt, time::Duration};

use bytes::Bytes;
use quorate_wire::{ErrorCode, Mode};
use tokio::{
    sync::watch,
    task::JoinHandle,
    time::{Instant, sleep, sleep_until, timeout_at},
};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{
    CommonOpFields,
    get::Get,
    long_poll::RETRY_PAUSE,
    write::{Delete, Put, Write},
};
use crate::{
    api::values::IntoBytes,
    error::{Error, Result, Retry},
    policy::{backpressure::AdmissionPermit, retry::Backoff},
};

const DEFAULT_LEASE: Duration = Duration::from_secs(10);
const LEASE_MIN: Duration = Duration::from_secs(1);
const LEASE_MAX: Duration = Duration::from_hours(24);

/// A lock that is not held yet, from [`Bucket::lock`](crate::Bucket::lock).
#[derive(Clone, Debug)]
#[must_use = "nothing is locked until `acquire` or `try_acquire` is called"]
pub struct Lock {
    scope: CommonOpFields,
    key: Bytes,
    holder: Bytes,
    lease: Duration,
}

/// A lock that is held, and renewed in the background. Dropping it releases the lock in the background.
/// Before the process ends, wait for [`release`](Self::release) or [`Client::close`](crate::Client::close).
#[must_use = "dropping this releases the lock"]
pub struct LockGuard {
    token: u64,
    /// The time until which the lock is safely held. The channel closes when the lock is lost.
    pub(crate) held_until: watch::Receiver<Instant>,
    release: DropGuard,
    renewer: JoinHandle<Result<()>>,
}

impl fmt::Debug for LockGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LockGuard").field("token", &self.token).finish_non_exhaustive()
    }
}

/// What a write of a lock does if too few nodes are reachable, and it was certainly not applied.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IfUnavailable {
    Retry,
    Fail,
}

/// Retries a write until its outcome is known or cannot be determined, and returns the key's new version. The
/// queue `permit` is released after the first attempt, so that retries do not block other operations.
async fn retry_until_outcome_known<Kind>(
    mut write: Write<Kind>,
    mut permit: Option<AdmissionPermit>,
    if_unavailable: IfUnavailable,
) -> Result<u64>
where
    Write<Kind>: Clone,
{
    write.scope.client.skips_queue = true;
    let mut backoff = Backoff::new(write.scope.client.pool.next_rng_seed());
    loop {
        let error = match write.clone().send().await {
            Ok(written) => return Ok(written.version.unwrap_or_default()),
            Err(error) => error,
        };
        drop(permit.take());
        match error.retry() {
            Retry::SameOperation(id) => write = write.op_id(id),
            Retry::AfterPause
                if if_unavailable == IfUnavailable::Retry || write.op_id.is_some() => {}
            Retry::AfterPause | Retry::Resolve | Retry::AfterReading | Retry::Never => {
                return Err(error);
            }
        }
        sleep(RETRY_PAUSE / 2 + backoff.next_delay() / 2).await;
    }
}

impl Lock {
    pub(crate) fn new(scope: CommonOpFields, key: &[u8]) -> Self {
        Self { scope, key: Bytes::copy_from_slice(key), holder: Bytes::new(), lease: DEFAULT_LEASE }
    }

    /// Sets the key's value while the lock is held, so that a get shows who has it.
    pub fn holder(mut self, name: impl IntoBytes) -> Self {
        self.holder = name.into_bytes();
        self
    }

    /// Sets the lease, after which a crashed holder's lock expires: 1 second to 1 day, by default 10 seconds.
    /// The holder renews the lock after a third of the lease.
    pub const fn lease(mut self, lease: Duration) -> Self {
        self.lease = lease;
        self
    }

    fn build_lease_put(&self) -> Put {
        Put::put(self.scope.clone(), &self.key, self.holder.clone()).sort([]).ttl(self.lease)
    }

    /// Returns the time until which the lock is safely held, if its write was first sent at `sent`. The last
    /// tenth of the lease is a margin for clock skew, and for the holder to stop its work.
    fn lease_deadline(&self, sent: Instant) -> Instant {
        sent + self.lease / 10 * 9
    }

    /// Waits until the lock is free, without polling, and takes it. Waiters get it in no particular order.
    ///
    /// Retries indefinitely while nodes are down. To cancel, drop the future, for example with
    /// `tokio::time::timeout`. If an attempt in flight still acquires the lock, it is released automatically.
    /// To tell a lock that is held from a cluster that is unreachable, use
    /// [`try_acquire`](Self::try_acquire).
    ///
    /// # Errors
    ///
    /// [`InvalidArgument`](ErrorCode::InvalidArgument) if the bucket is not strong, or the lease is out of
    /// range; and the non-transient errors of [every operation](Error#errors-of-every-operation).
    pub async fn acquire(mut self) -> Result<LockGuard> {
        while let Err(error) = self.pin_to_strong_bucket().await {
            if error.retry() != Retry::AfterPause {
                return Err(error);
            }
            sleep(RETRY_PAUSE).await;
        }
        let abandoned = CancellationToken::new();
        let _on_drop = abandoned.clone().drop_guard();
        loop {
            let Ok(permit) = self.scope.clone().acquire_permit(self.holder.len()).await else {
                continue;
            };
            // If this future is dropped, the task drops its result, which releases the lock.
            let attempt =
                self.clone().take_if_free(permit, abandoned.clone(), IfUnavailable::Retry);
            let acquiring = self.spawn_on_io_runtime(attempt);
            match acquiring.await.map_err(|_| Error::lock_lost())? {
                Ok(Some(guard)) if !guard.is_lost() => return Ok(guard),
                Ok(_) => {}
                Err(error)
                    if matches!(error.code(), ErrorCode::Conflict | ErrorCode::UnknownOutcome) =>
                {
                    self.wait_until_free().await?;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Takes the lock if it is free, and returns `None` if it is held. Does not wait for the holder.
    ///
    /// ```no_run
    /// # async fn example(locks: quorate_client::Bucket) -> quorate_client::Result<()> {
    /// match locks.lock("report").try_acquire().await? {
    ///     Some(lock) => lock.release().await?,
    ///     None => println!("another process writes the report"),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// [`Unavailable`](ErrorCode::Unavailable) if the cluster has not decided within the client's timeout. If
    /// the attempt still takes the lock, it is released automatically. Also the errors of
    /// [`acquire`](Self::acquire).
    pub async fn try_acquire(mut self) -> Result<Option<LockGuard>> {
        let deadline = Instant::now() + self.scope.client.timeout_or_default(None);
        self.pin_to_strong_bucket().await?;
        let permit = self.scope.clone().acquire_permit(self.holder.len()).await?;
        let abandoned = CancellationToken::new();
        let _on_drop = abandoned.clone().drop_guard();
        let attempt = self.clone().take_if_free(permit, abandoned, IfUnavailable::Fail);
        match timeout_at(deadline, self.spawn_on_io_runtime(attempt)).await {
            Ok(Ok(Ok(Some(guard)))) if !guard.is_lost() => Ok(Some(guard)),
            Ok(Ok(Err(error))) if error.code() == ErrorCode::Conflict => Ok(None),
            Ok(Ok(Err(error))) if error.code() != ErrorCode::UnknownOutcome => Err(error),
            _ => Err(Error::new(
                ErrorCode::Unavailable,
                "the cluster did not grant or deny the lock in time, so it is not held. Try again later",
            )),
        }
    }

    /// Checks the lease and the bucket's mode, and makes all writes of the lock fail if the bucket is
    /// replaced.
    async fn pin_to_strong_bucket(&mut self) -> Result<()> {
        if (LEASE_MIN..=LEASE_MAX).contains(&self.lease) {
            let bucket = self.scope.client.admin().bucket(&self.scope.bucket).await?;
            self.scope.client.write_guard = bucket.id.map(quorate_wire::WriteGuard::BucketId);
            if bucket.mode == Mode::Strong {
                return Ok(());
            }
        }
        Err(Error::invalid_argument(
            "a lock needs a bucket in strong mode, and a lease of 1 second to 1 day",
        ))
    }

    fn spawn_on_io_runtime<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        let pool = &self.scope.client.pool;
        pool.lock_tasks.spawn_on(task, &pool.runtime.handle)
    }

    /// Takes the lock if it is free. `None` if that took too long.
    async fn take_if_free(
        self,
        permit: Option<AdmissionPermit>,
        abandoned: CancellationToken,
        if_unavailable: IfUnavailable,
    ) -> Result<Option<LockGuard>> {
        let sent = Instant::now();
        let expired = async {
            abandoned.cancelled().await;
            sleep(self.lease).await;
        };
        let put = self.build_lease_put().if_absent();
        let token = tokio::select! {
            token = retry_until_outcome_known(put, permit, if_unavailable) => token?,
            () = expired => return Ok(None),
        };
        if sent.elapsed() < self.lease / 2 && !abandoned.is_cancelled() {
            return Ok(Some(self.spawn_lease_renewer(token, sent)));
        }
        // Release the lock: the caller has cancelled, or the response was so late that the lease may be over.
        drop(timeout_at(Instant::now() + self.lease, self.delete_if_version(token)).await);
        Ok(None)
    }

    async fn wait_until_free(&self) -> Result<()> {
        let mut context = None;
        loop {
            let waiting = Get::new(self.scope.clone(), &self.key).sort([]).unless(&context);
            match waiting.wait(if context.is_none() { Duration::ZERO } else { self.lease }).await {
                Ok(Some(got)) if !got.siblings.is_empty() => context = got.context,
                Ok(None) if context.is_some() => {}
                Ok(_) => return Ok(()),
                Err(error) if error.retry() == Retry::AfterPause => sleep(RETRY_PAUSE).await,
                Err(error) => return Err(error),
            }
        }
    }

    fn spawn_lease_renewer(&self, token: u64, sent: Instant) -> LockGuard {
        let (deadline_sender, held_until) = watch::channel(self.lease_deadline(sent));
        let released = CancellationToken::new();
        let renewer = self.spawn_on_io_runtime(self.clone().renew_lease_until_released(
            token,
            sent,
            deadline_sender,
            released.clone(),
        ));
        LockGuard { token, held_until, release: released.drop_guard(), renewer }
    }

    /// Renews the lock until it is released. Dropping `deadline_sender` signals that it is no longer held.
    async fn renew_lease_until_released(
        self,
        mut version: u64,
        mut sent: Instant,
        deadline_sender: watch::Sender<Instant>,
        released: CancellationToken,
    ) -> Result<()> {
        loop {
            tokio::select! {
                biased;
                () = released.cancelled() => break,
                // Do not release the lock, because the holder may still be using it. Let the lease expire.
                () = self.scope.client.pool.closing.cancelled() => return Err(Error::lock_lost()),
                () = sleep_until(sent + self.lease / 3) => {}
            }
            let until = self.lease_deadline(sent);
            let now = Instant::now();
            let renewal = timeout_at(
                until,
                retry_until_outcome_known(
                    self.build_lease_put().if_version(version),
                    None,
                    IfUnavailable::Retry,
                ),
            )
            .await;
            // After a process pause, a renewal may succeed past the holder's deadline. Treat the lock as
            // lost.
            let renewal = renewal.ok().filter(|_| Instant::now() < until);
            version = renewal.ok_or_else(Error::lock_lost)??;
            sent = now;
            deadline_sender.send_replace(self.lease_deadline(sent));
        }
        timeout_at(self.lease_deadline(sent), self.delete_if_version(version))
            .await
            .map_err(|_| Error::lock_lost())?
    }

    /// Deletes the key only if it still has `version`, because another client may hold the lock by now.
    async fn delete_if_version(&self, version: u64) -> Result<()> {
        retry_until_outcome_known(
            Delete::delete(self.scope.clone(), &self.key).sort([]).if_version(version),
            None,
            IfUnavailable::Retry,
        )
        .await
        .map(drop)
    }
}

impl LockGuard {
    /// Returns the fencing token: a number that is higher for each later holder of this lock.
    ///
    /// A paused process may act after its lease has expired. The protected resource must therefore reject any
    /// token that is lower than the highest it has seen.
    pub const fn token(&self) -> u64 {
        self.token
    }

    /// Completes when the lock may have been lost, because a renewal timed out or another client changed the
    /// key. After a timeout, the holder has a tenth of the lease left to stop its work.
    pub async fn lost(&self) {
        let mut renewals = self.held_until.clone();
        while renewals.changed().await.is_ok() {}
    }

    /// Returns whether the lock [may be lost](Self::lost), for code that cannot wait.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.held_until.has_changed().is_err() || *self.held_until.borrow() <= Instant::now()
    }

    /// Releases the lock, and wakes the clients that are waiting for it.
    ///
    /// # Errors
    ///
    /// [`Conflict`](ErrorCode::Conflict) if the lock was lost before.
    pub async fn release(self) -> Result<()> {
        drop(self.release);
        self.renewer.await.map_err(|_| Error::lock_lost())?
    }
}
