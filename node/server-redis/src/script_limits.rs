//! Limits the threads and reply memory that scripts and transactions may use.
//!
//! Their cost is unknown in advance, but a run can be rolled back. Each therefore starts with a short time
//! slice and the memory that is free. If it needs more, it is rolled back, waits for the resources without
//! holding a thread, and runs again. A slow run that misses its deadline fails.
//!
//! Each user has a fair share of the threads and of the memory.

use std::{
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use quorate_redis::{ExecutionDeadline, key_queue::DeferralReason};
use quorate_server::front_end::{
    BUDGET_EXEMPT_RESPONSE_BYTES, ByteLease, BytePool, FairSemaphore, Host, Permit,
    count_and_build_overload_error, reserve_with_default_timeout, thread_cpu_time,
};
use quorate_wire::{ErrorBody, ErrorCode, Limit};
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;

use super::caller_identity::{RedisCaller, client_gone_error};

/// The maximum number of threads that apply expensive Redis commands of one user at a time.
const THREADS_PER_USER_MAX: usize = 4;
/// How many threads may run a script or transaction for longer than [`FIRST_ATTEMPT_CPU_TIME_MAX`]. A user
/// gets one of them, so it leaves a core to the others even on a small machine.
const SLOW_SCRIPT_THREADS_MAX: usize = 2;
/// The CPU time limit of a slow run. It exceeds a script's own limit, which has a more specific error.
const SLOW_SCRIPT_CPU_TIME_MAX: Duration = Duration::from_secs(5);
/// The CPU time that the scripts and transactions of a key get at first.
pub(super) const FIRST_ATTEMPT_CPU_TIME_MAX: Duration = Duration::from_millis(20);
/// Large replies may use `1 / REPLY_POOL_DIVISOR` of the response pool. Even if a maximum-size reply
/// overdraws that, memory remains for other requests.
const REPLY_POOL_DIVISOR: usize = 4;

/// The threads and the memory for expensive commands.
pub(super) struct CommandResourceLimiter {
    host: Arc<Host>,
    threads: FairSemaphore,
    slow_threads: FairSemaphore,
    /// Limits each user to one slow run. With a size of 1, fair shares give every user a permit of its own.
    slow_per_user: FairSemaphore,
    /// The memory for the replies of scripts, transactions and `KEYS`.
    pub(super) reply_pool: Arc<BytePool>,
    /// The memory for the partial results of set operations. It is not part of the response pool, because an
    /// operation holds it while its next read waits for that pool.
    pub(super) partial_set_pool: Arc<BytePool>,
}

/// The right to run for longer than [`FIRST_ATTEMPT_CPU_TIME_MAX`].
pub(super) struct SlowScriptPermit {
    disconnected: CancellationToken,
    _permits: [Permit; 2],
}

impl CommandResourceLimiter {
    pub(super) fn new(host: Arc<Host>) -> Self {
        Self {
            threads: FairSemaphore::new(THREADS_PER_USER_MAX),
            slow_threads: FairSemaphore::new(SLOW_SCRIPT_THREADS_MAX),
            slow_per_user: FairSemaphore::new(1),
            reply_pool: host.buffers.responses.sub_pool(REPLY_POOL_DIVISOR),
            partial_set_pool: BytePool::new(host.buffers.responses.max() / 2),
            host,
        }
    }

    /// Runs expensive work on a blocking thread. On a thread that serves requests, the work could delay
    /// heartbeats, and peers would consider the node dead.
    pub(super) async fn run_blocking<T: Send + 'static>(
        &self,
        user: &str,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        // The thread owns the permit, because it keeps running if this future is dropped.
        let permit = self.threads.acquire(user).await;
        spawn_blocking(move || {
            let _permit = permit;
            work()
        })
        .await
        .expect("a panic ends the process")
    }

    /// Waits for the time or memory that the last run lacked. `lease` and `slow` are that run's resources.
    /// Returns the permit for the next run if it needs one, or an error if it must not run again.
    pub(super) async fn wait_for_thread_or_memory(
        &self,
        caller: &RedisCaller,
        shortage: DeferralReason,
        lease: &mut ByteLease,
        slow: Option<SlowScriptPermit>,
    ) -> Result<Option<SlowScriptPermit>, ErrorBody> {
        if slow.is_some() && shortage == DeferralReason::Time && !caller.disconnected.is_cancelled()
        {
            let seconds = SLOW_SCRIPT_CPU_TIME_MAX.as_secs();
            let message = format!(
                "the commands ran for over {seconds} s; nothing was applied. Send fewer at a time"
            );
            return Err(ErrorBody::new(ErrorCode::InvalidArgument, message));
        }
        let is_slow = slow.is_some() || shortage == DeferralReason::Time;
        drop(slow);
        if let DeferralReason::Memory(bytes) = shortage {
            // Release the lease first: runs that hold memory while waiting for more could deadlock.
            *lease = caller.reply_pool.reserve_without_waiting(0);
            let reserved = reserve_with_default_timeout(&caller.reply_pool, bytes).await;
            *lease = reserved.ok_or_else(|| {
                count_and_build_overload_error(Limit::AnswerBytes, &self.host.metrics)
            })?;
        }
        if !is_slow {
            return Ok(None);
        }
        let turn = async {
            let own = self.slow_per_user.acquire(&caller.user).await;
            [own, self.slow_threads.acquire(&caller.user).await]
        };
        let Some(permits) = caller.disconnected.run_until_cancelled(turn).await else {
            // The connection's later writes must not take effect without this one.
            caller.aborted.cancel();
            return Err(client_gone_error());
        };
        Ok(Some(SlowScriptPermit { disconnected: caller.disconnected.clone(), _permits: permits }))
    }
}

/// Grows the lease to cover `bytes` of replies. Returns false if the pool is full.
pub(super) fn try_reserve_reply_memory(lease: &mut ByteLease, bytes: usize) -> bool {
    bytes <= lease.bytes().max(BUDGET_EXEMPT_RESPONSE_BYTES)
        || lease.try_grow(bytes - lease.bytes())
}

/// Returns the deadline of a run on this thread, which gets only the first time slice unless it has the
/// permit.
pub(super) fn cpu_deadline(slow: Option<&SlowScriptPermit>) -> Arc<dyn ExecutionDeadline> {
    let time = if slow.is_some() { SLOW_SCRIPT_CPU_TIME_MAX } else { FIRST_ATTEMPT_CPU_TIME_MAX };
    Arc::new(CpuTimeDeadline {
        disconnected: slow.map(|permit| permit.disconnected.clone()),
        cpu_time_limit: thread_cpu_time() + time,
        next_check: Mutex::new(Instant::now() + time),
    })
}

/// Counts CPU time, so that a short script does not seem slow on a busy machine.
#[derive(Debug)]
struct CpuTimeDeadline {
    /// Ends a slow run early.
    disconnected: Option<CancellationToken>,
    cpu_time_limit: Duration,
    /// The deadline cannot pass before this. The wall clock is much cheaper to read than the thread's.
    next_check: Mutex<Instant>,
}

impl ExecutionDeadline for CpuTimeDeadline {
    fn is_hard_deadline(&self) -> bool {
        self.disconnected.is_some()
    }

    fn has_passed(&self) -> bool {
        if self.disconnected.as_ref().is_some_and(CancellationToken::is_cancelled) {
            return true;
        }
        let mut earliest = self.next_check.lock().expect("a panic ends the process");
        let now = Instant::now();
        if now < *earliest {
            return false;
        }
        let left = self.cpu_time_limit.saturating_sub(thread_cpu_time());
        *earliest = now + left;
        left.is_zero()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn initial_script_time_limit_counts_only_cpu_time() {
        let deadline = cpu_deadline(None);
        std::thread::sleep(2 * FIRST_ATTEMPT_CPU_TIME_MAX);
        assert!(!deadline.has_passed());
        while !deadline.has_passed() {}
        assert!(deadline.has_passed());
    }
}
