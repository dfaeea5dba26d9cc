//! Limits what scripts and transactions take from other clients: threads, and memory for replies.
//!
//! Nobody knows their cost before they run, but a run can be undone. So each first gets a short time slice,
//! and the memory that is free. One that needs more is undone. It waits for what it lacked, and then runs
//! again. While it waits, it holds no thread. A slow run that misses its deadline fails.
//!
//! Each user has a fair share of the threads and of the memory.

use std::{
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use nix::time::ClockId;
use quorate_redis::{Deadline, queue::Shortage};
use quorate_wire::{ErrorBody, ErrorCode, Limit};
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;

use super::caller::{RedisCaller, client_gone_error};
use crate::{
    host::Host,
    memory::pool::{ByteLease, BytePool, Permit, Permits},
    net::buffers::{TINY_BYTES, refuse_for_memory, reserve_with_timeout},
};

/// The maximum number of threads that apply expensive Redis commands of one user at a time.
const THREADS_MAX: usize = 4;
/// How many threads may run a script or transaction for longer than [`FIRST_SLICE`]. A user gets one of
/// them, so it leaves a core to the others even on a small machine.
const SLOW_THREADS_MAX: usize = 2;
/// The CPU time of a slow run. It is longer than that of a script, which has its own error.
const SLOW_SLICE: Duration = Duration::from_secs(5);
/// The CPU time that the scripts and transactions of a key get at first.
pub(super) const FIRST_SLICE: Duration = Duration::from_millis(20);
/// Large replies may use the memory for answers divided by this number. A reply of the largest size on top
/// of that still leaves room for the answers to other requests.
const REPLY_PARTS: usize = 4;

/// The threads and the memory for expensive commands.
pub(super) struct Quotas {
    host: Arc<Host>,
    threads: Permits,
    slow: Permits,
    /// Limits each user to one slow run. With a size of 1, fair shares give every user a permit of its own.
    slow_of_user: Permits,
    /// The memory for the replies of scripts, transactions and `KEYS`.
    pub(super) replies: Arc<BytePool>,
}

/// The right to run for longer than [`FIRST_SLICE`].
pub(super) struct SlowPermit {
    left: CancellationToken,
    _permits: [Permit; 2],
}

impl Quotas {
    pub(super) fn new(host: Arc<Host>) -> Self {
        Self {
            threads: Permits::new(THREADS_MAX),
            slow: Permits::new(SLOW_THREADS_MAX),
            slow_of_user: Permits::new(1),
            replies: host.buffers.answers.sub_pool(REPLY_PARTS),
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
        // The thread owns the permit, because it goes on if the caller is dropped.
        let permit = self.threads.acquire(user).await;
        spawn_blocking(move || {
            let _permit = permit;
            work()
        })
        .await
        .expect("a panic ends the process")
    }

    /// Waits for what the last run has lacked. That run had the memory `held`, and the permit `slow`.
    /// Returns the permit for the next run, or an error if there is to be none.
    pub(super) async fn await_resources(
        &self,
        caller: &RedisCaller,
        shortage: Shortage,
        held: &mut ByteLease,
        slow: Option<SlowPermit>,
    ) -> Result<Option<SlowPermit>, ErrorBody> {
        if slow.is_some() && shortage == Shortage::Time && !caller.left.is_cancelled() {
            let seconds = SLOW_SLICE.as_secs();
            let message = format!(
                "the commands ran for over {seconds} s; nothing was applied. Send fewer at a time"
            );
            return Err(ErrorBody::new(ErrorCode::InvalidArgument, message));
        }
        let is_slow = slow.is_some() || shortage == Shortage::Time;
        drop(slow);
        if let Shortage::Memory(bytes) = shortage {
            // Runs that kept their memory while they wait for more would block each other.
            *held = caller.replies.charge(0);
            let lease = reserve_with_timeout(&caller.replies, bytes).await;
            *held =
                lease.ok_or_else(|| refuse_for_memory(Limit::AnswerBytes, &self.host.metrics))?;
        }
        if !is_slow {
            return Ok(None);
        }
        let turn = async {
            let own = self.slow_of_user.acquire(&caller.user).await;
            [own, self.slow.acquire(&caller.user).await]
        };
        let Some(permits) = caller.left.run_until_cancelled(turn).await else {
            // The connection's later writes must not take effect without this one.
            caller.ended.cancel();
            return Err(client_gone_error());
        };
        Ok(Some(SlowPermit {
            left: caller.left.clone(),
            _permits: permits,
        }))
    }
}

/// Makes the lease cover replies of this size. Returns false if there is no room for them.
pub(super) fn try_reserve_replies(held: &mut ByteLease, bytes: usize) -> bool {
    bytes <= held.bytes().max(TINY_BYTES) || held.try_grow(bytes - held.bytes())
}

/// Returns the deadline of a run on this thread, which gets only the first time slice unless it has the
/// permit.
pub(super) fn deadline(slow: Option<&SlowPermit>) -> Arc<dyn Deadline> {
    let time = if slow.is_some() {
        SLOW_SLICE
    } else {
        FIRST_SLICE
    };
    Arc::new(ThreadDeadline {
        left: slow.map(|permit| permit.left.clone()),
        end: thread_cpu_time() + time,
        earliest: Mutex::new(Instant::now() + time),
    })
}

/// Counts CPU time, so that a short script does not seem slow on a busy machine.
#[derive(Debug)]
struct ThreadDeadline {
    /// Ends a slow run early.
    left: Option<CancellationToken>,
    end: Duration,
    /// The deadline cannot pass before this. The wall clock is much cheaper to read than the thread's.
    earliest: Mutex<Instant>,
}

impl Deadline for ThreadDeadline {
    fn is_final(&self) -> bool {
        self.left.is_some()
    }

    fn has_passed(&self) -> bool {
        if self
            .left
            .as_ref()
            .is_some_and(CancellationToken::is_cancelled)
        {
            return true;
        }
        let mut earliest = self.earliest.lock().expect("a panic ends the process");
        let now = Instant::now();
        if now < *earliest {
            return false;
        }
        let left = self.end.saturating_sub(thread_cpu_time());
        *earliest = now + left;
        left.is_zero()
    }
}

fn thread_cpu_time() -> Duration {
    let time = ClockId::CLOCK_THREAD_CPUTIME_ID.now();
    time.map(Duration::from).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_computing_uses_up_the_first_slice() {
        let deadline = deadline(None);
        std::thread::sleep(2 * FIRST_SLICE);
        assert!(!deadline.has_passed());
        while !deadline.has_passed() {}
        assert!(deadline.has_passed());
    }
}
