//! Backpressure: a bounded number of operations is in flight, and the others wait in FIFO order.
//!
//! An operation that fails here was never sent, so it was certainly not applied.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use quorate_wire::{ErrorBody, Limit};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, timeout},
};

use crate::policy::retry::{HedgeBudget, RetryBudget};

/// A write takes one extra permit per this many bytes of its value. With the default number of permits, a
/// burst then cannot fill a connection's send buffer and block lock renewals.
const BYTES_PER_PERMIT: usize = 32 << 10;
/// An operation is admitted only if half its timeout, or at least this much, remains. A write that is sent
/// just before its deadline would have an unknown outcome.
const RESERVED_SEND_TIME_MAX: Duration = Duration::from_secs(2);
/// The queue counts as stalled after this many consecutive checks without progress. Elapsed time would be
/// misleading if the caller blocked its runtime, and has yet to process the responses that arrived.
const NO_PROGRESS_CHECKS_MAX: u32 = 4;

/// How long an operation may take.
#[derive(Clone, Copy, Debug)]
pub(crate) enum OperationTimeout {
    /// A timeout that the caller has set. It includes the time in the queue.
    Explicit(Duration),
    /// The default timeout, which excludes queueing and transfers. These may stall for this long.
    Default(Duration),
}

impl OperationTimeout {
    pub(crate) const fn duration(self) -> Duration {
        let (Self::Explicit(duration) | Self::Default(duration)) = self;
        duration
    }

    /// Returns a timeout of the same kind with another length.
    pub(crate) const fn with_duration(self, duration: Duration) -> Self {
        match self {
            Self::Explicit(_) => Self::Explicit(duration),
            Self::Default(_) => Self::Default(duration),
        }
    }
}

/// An operation's slot among those in flight. Dropping it admits the next queued operation.
#[derive(Debug)]
pub(crate) struct AdmissionPermit {
    /// The part of the timeout that remains after queueing.
    pub(crate) time_left: Duration,
    _permits: OwnedSemaphorePermit,
}

/// The concurrency limit and retry budget of one class of operations: long polls, or all others.
#[derive(Debug)]
pub(crate) struct AdmissionQueue {
    permits: Arc<Semaphore>,
    capacity: usize,
    progress: AtomicU64,
    timeouts: AtomicU64,
    pub(crate) retry_budget: RetryBudget,
    pub(crate) hedge_budget: HedgeBudget,
}

impl AdmissionQueue {
    pub(crate) fn new(in_flight_max: usize) -> Self {
        let capacity = in_flight_max.clamp(1, Semaphore::MAX_PERMITS);
        Self {
            permits: Arc::new(Semaphore::new(capacity)),
            capacity,
            progress: AtomicU64::new(0),
            timeouts: AtomicU64::new(0),
            retry_budget: RetryBudget::new(),
            hedge_budget: HedgeBudget::new(),
        }
    }

    /// Records that the cluster has served an operation. Timeouts do not count as progress, or a long queue
    /// would take many timeout periods to fail when the cluster is down.
    pub(crate) fn record_operation_served(&self) {
        self.record_progress();
        self.retry_budget.refill_after_success();
        self.hedge_budget.refill_after_success();
    }

    /// Keeps the queued operations waiting, because those in flight are advancing.
    pub(crate) fn record_progress(&self) {
        self.progress.fetch_add(1, Ordering::Relaxed);
    }

    /// The number of operations that have timed out in this queue.
    pub(crate) fn timeouts(&self) -> u64 {
        self.timeouts.load(Ordering::Relaxed)
    }

    /// Waits until an operation may start. `bytes` is the size of its value.
    pub(crate) async fn wait_for_admission(
        &self,
        bytes: usize,
        limit: OperationTimeout,
    ) -> Result<AdmissionPermit, ErrorBody> {
        let count = (1 + bytes / BYTES_PER_PERMIT).min(self.capacity);
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        if let Ok(permits) = self.permits.clone().try_acquire_many_owned(count) {
            return Ok(AdmissionPermit { time_left: limit.duration(), _permits: permits });
        }
        // Boxed, to keep the future of every operation small.
        let permit = match limit {
            OperationTimeout::Explicit(limit) => {
                Box::pin(self.acquire_with_timeout(count, limit)).await
            }
            OperationTimeout::Default(limit) => {
                Box::pin(self.acquire_unless_stalled(count, limit)).await
            }
        };
        permit.ok_or_else(|| {
            self.timeouts.fetch_add(1, Ordering::Relaxed);
            let message = "the operation timed out in this client's queue";
            ErrorBody::overloaded(Limit::ClientOperations, message)
                .not_applied()
                .with_advice("Send fewer at once, or allow more time")
        })
    }

    async fn acquire_with_timeout(&self, count: u32, limit: Duration) -> Option<AdmissionPermit> {
        let began = Instant::now();
        let reserve = (limit / 2).min(RESERVED_SEND_TIME_MAX);
        let acquire = self.permits.clone().acquire_many_owned(count);
        let permits = timeout(limit.saturating_sub(reserve), acquire).await.ok()?.ok()?;
        let time_left = limit.saturating_sub(began.elapsed());
        (time_left >= reserve).then_some(AdmissionPermit { time_left, _permits: permits })
    }

    async fn acquire_unless_stalled(&self, count: u32, limit: Duration) -> Option<AdmissionPermit> {
        let mut acquire = pin!(self.permits.clone().acquire_many_owned(count));
        let mut stalls = 0;
        while stalls < NO_PROGRESS_CHECKS_MAX {
            let before = self.progress.load(Ordering::Relaxed);
            if let Ok(permits) = timeout(limit / NO_PROGRESS_CHECKS_MAX, &mut acquire).await {
                return Some(AdmissionPermit { time_left: limit, _permits: permits.ok()? });
            }
            let has_progressed = self.progress.load(Ordering::Relaxed) != before;
            stalls = if has_progressed { 0 } else { stalls + 1 };
        }
        None
    }
}
