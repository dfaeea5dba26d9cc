//! Limits what scripts and transactions take from other clients: threads, and memory for replies.
//!
//! Nobody knows their cost before they run, but a run can be undone. So each first gets a brief time, and the
//! memory that is free. One that needs more is undone. It waits for what it lacked, and then runs again.
//! While it waits, it holds no thread.

use std::{
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use nix::time::ClockId;
use quorate_redis::{Deadline, queue::Lack};
use quorate_wire::{ErrorBody, Limit};
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    task::spawn_blocking,
};

use crate::{
    buffers::{TINY_BYTES, no_memory, reserve_in_time},
    host::Host,
    pool::{ByteLease, BytePool},
};

/// The maximum number of threads that apply expensive Redis commands at a time.
const THREADS_MAX: usize = 4;
/// How many of them may run a script or transaction for longer than [`BRIEF`].
const SLOW_THREADS_MAX: usize = 2;
/// The processor time that the scripts and transactions of a key get at first.
pub(super) const BRIEF: Duration = Duration::from_millis(20);
/// Large replies get one of this many parts of the memory for answers. A reply of the largest size on top of
/// that still leaves room for the answers to other requests.
const REPLY_PARTS: usize = 4;

/// The threads and the memory for expensive commands.
pub(super) struct Rations {
    host: Arc<Host>,
    threads: Semaphore,
    slow: Semaphore,
    /// The memory for the replies of scripts, transactions and `KEYS`.
    pub(super) replies: Arc<BytePool>,
}

/// The right to run for longer than [`BRIEF`], if there is one.
pub(super) type SlowPermit<'a> = Option<SemaphorePermit<'a>>;

impl Rations {
    pub(super) fn new(host: Arc<Host>) -> Self {
        Self {
            threads: Semaphore::new(THREADS_MAX),
            slow: Semaphore::new(SLOW_THREADS_MAX),
            replies: host.buffers.answers.part(REPLY_PARTS),
            host,
        }
    }

    /// Runs expensive work on a blocking thread. On a thread that serves requests, the work could delay
    /// heartbeats, and peers would consider the node dead.
    pub(super) async fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        let _thread = self.threads.acquire().await;
        spawn_blocking(work)
            .await
            .expect("a panic ends the process")
    }

    /// Waits for what the last run has lacked. That run had the memory `held`, and the permit `slow`.
    /// Returns the permit for the next run, or an error if the memory stays full.
    pub(super) async fn supply(
        &self,
        lack: Lack,
        held: &mut ByteLease,
        slow: SlowPermit<'_>,
    ) -> Result<SlowPermit<'_>, ErrorBody> {
        let is_slow = slow.is_some() || lack == Lack::Time;
        drop(slow);
        if let Lack::Memory(bytes) = lack {
            // Runs that kept their memory while they wait for more would block each other.
            *held = self.replies.charge(0);
            let lease = reserve_in_time(&self.replies, bytes).await;
            *held = lease.ok_or_else(|| no_memory(Limit::AnswerBytes, &self.host.metrics))?;
        }
        Ok(if is_slow {
            self.slow.acquire().await.ok()
        } else {
            None
        })
    }
}

/// Makes the lease cover replies of this size. Returns false if there is no room for them.
pub(super) fn hold(held: &mut ByteLease, bytes: usize) -> bool {
    bytes <= held.bytes().max(TINY_BYTES) || held.try_grow(bytes - held.bytes())
}

/// Returns a deadline that passes when this thread has computed for [`BRIEF`].
pub(super) fn brief() -> Arc<dyn Deadline> {
    Arc::new(ThreadDeadline {
        end: thread_time() + BRIEF,
        earliest: Mutex::new(Instant::now() + BRIEF),
    })
}

/// Counts processor time, so that a short script does not seem slow on a busy machine.
#[derive(Debug)]
struct ThreadDeadline {
    end: Duration,
    /// The deadline cannot pass before this. The wall clock is much cheaper to read than the thread's.
    earliest: Mutex<Instant>,
}

impl Deadline for ThreadDeadline {
    fn has_passed(&self) -> bool {
        let mut earliest = self.earliest.lock().expect("a panic ends the process");
        let now = Instant::now();
        if now < *earliest {
            return false;
        }
        let left = self.end.saturating_sub(thread_time());
        *earliest = now + left;
        left.is_zero()
    }
}

fn thread_time() -> Duration {
    let time = ClockId::CLOCK_THREAD_CPUTIME_ID.now();
    time.map(Duration::from).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_computing_uses_up_the_brief_time() {
        let deadline = brief();
        std::thread::sleep(2 * BRIEF);
        assert!(!deadline.has_passed());
        while !deadline.has_passed() {}
        assert!(deadline.has_passed());
    }
}
