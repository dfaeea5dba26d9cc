//! Decides when the next operation begins.
//!
//! In a closed loop, a client starts an operation when its previous one ends. In an open loop, operation n is
//! due n / rate seconds after the start, and any idle client takes it. Latency is measured from the due time,
//! so a stall counts against every operation that it delays (no coordinated omission). Due operations that
//! never find an idle client are counted too.

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    thread,
    time::{Duration, Instant},
};

use tokio::sync::Semaphore;

/// Shortest sleep of the pacing thread. `thread::sleep` is not more precise than this.
const SLEEP_MIN: Duration = Duration::from_micros(50);
const SLEEP_MAX: Duration = Duration::from_millis(100);
/// An operation joins the backlog once it is this late. Even an idle client takes a moment to wake up.
const OVERDUE_AFTER: Duration = Duration::from_millis(10);
/// How long after the end of the schedule its last operations may still begin.
const GRACE: Duration = Duration::from_millis(100);

/// The schedule that all clients of a run share.
#[derive(Debug)]
pub(crate) struct Pacer {
    pub(crate) started: Instant,
    stopped: AtomicBool,
    open_loop: Option<OpenLoop>,
}

/// The state of an open loop.
#[derive(Debug)]
struct OpenLoop {
    rate: u64,
    /// The number of operations in the whole schedule.
    total: u64,
    /// One permit for each due operation that no client has taken. A thread adds them, since
    /// Tokio's timers are not precise enough.
    due_permits: Semaphore,
    started_ops: AtomicU64,
}

impl Pacer {
    /// Starts the schedule. For an open loop, a thread must run [`release_due_ops`](Self::release_due_ops).
    pub(crate) fn new(rate: Option<u64>, length: Duration) -> Self {
        let open_loop = rate.map(|rate| OpenLoop {
            rate,
            total: length
                .as_nanos()
                .saturating_mul(rate.into())
                .div_ceil(1_000_000_000)
                .try_into()
                .unwrap_or(u64::MAX),
            due_permits: Semaphore::new(0),
            started_ops: AtomicU64::new(0),
        });
        Self { started: Instant::now(), stopped: AtomicBool::new(false), open_loop }
    }

    /// Waits until an operation is due, and returns its scheduled start; `None` after `stop`.
    pub(crate) async fn next(&self) -> Option<Instant> {
        let Some(open_loop) = &self.open_loop else {
            let is_running = !self.stopped.load(Ordering::Relaxed);
            return is_running.then(Instant::now);
        };
        open_loop.due_permits.acquire().await.ok()?.forget();
        let number = open_loop.started_ops.fetch_add(1, Ordering::Relaxed);
        Some(self.started + open_loop.scheduled_time(number))
    }

    /// Lets clients start operations as these become due. Blocks its thread until the last one is due,
    /// or until `stop`.
    pub(crate) fn release_due_ops(&self) {
        let Some(open_loop) = &self.open_loop else {
            return;
        };
        let mut released = 0;
        while released < open_loop.total && !open_loop.due_permits.is_closed() {
            let now = self.started.elapsed();
            let due = open_loop.ops_due_by(now);
            let more = usize::try_from(due.saturating_sub(released)).unwrap_or(0);
            let more = more.min(Semaphore::MAX_PERMITS - open_loop.due_permits.available_permits());
            open_loop.due_permits.add_permits(more);
            released += more as u64;
            let left = open_loop.scheduled_time(released).saturating_sub(self.started.elapsed());
            thread::sleep(left.clamp(SLEEP_MIN, SLEEP_MAX));
        }
    }

    /// Ends the schedule once its time is over, and returns the number of operations that never began.
    pub(crate) async fn finish(&self) -> u64 {
        let not_started = || self.open_loop.as_ref().map_or(0, |own| own.not_started(own.total));
        let deadline = Instant::now() + GRACE;
        while not_started() > 0 && Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        self.stop();
        not_started()
    }

    /// Ends the schedule: no more operations begin.
    pub(crate) fn stop(&self) {
        self.stopped.store(true, Ordering::Relaxed);
        if let Some(open_loop) = &self.open_loop {
            open_loop.due_permits.close();
        }
    }

    /// Returns the backlog of an open loop: the number of operations that are overdue.
    pub(crate) fn backlog(&self) -> u64 {
        self.open_loop.as_ref().map_or(0, |open_loop| {
            let elapsed = self.started.elapsed().checked_sub(OVERDUE_AFTER);
            open_loop.not_started(elapsed.map_or(0, |elapsed| open_loop.ops_due_by(elapsed)))
        })
    }
}

impl OpenLoop {
    fn not_started(&self, due: u64) -> u64 {
        due.saturating_sub(self.started_ops.load(Ordering::Relaxed))
    }

    fn scheduled_time(&self, number: u64) -> Duration {
        let nanos = u128::from(number) * 1_000_000_000 / u128::from(self.rate);
        Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }

    /// Returns the number of operations due by `elapsed`. The first one is due immediately.
    fn ops_due_by(&self, elapsed: Duration) -> u64 {
        let due = elapsed.as_nanos() * u128::from(self.rate) / 1_000_000_000;
        u64::try_from(due + 1).unwrap_or(u64::MAX).min(self.total)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[tokio::test]
    async fn open_loop_keeps_fixed_schedule_when_clients_lag() {
        let pace = Arc::new(Pacer::new(Some(1_000), Duration::from_hours(1)));
        let driver = thread::spawn({
            let pace = pace.clone();
            move || pace.release_due_ops()
        });
        let first = pace.next().await.unwrap();
        thread::sleep(Duration::from_millis(20));
        for number in 1..20 {
            let due = pace.next().await.unwrap();
            assert_eq!(due - first, Duration::from_millis(number));
        }
        while pace.backlog() < 5 {
            thread::sleep(Duration::from_millis(1));
        }
        pace.stop();
        assert!(pace.next().await.is_none(), "what is due is not begun after the end");
        driver.join().unwrap();
        assert!(pace.backlog() >= 5);
    }

    #[tokio::test]
    async fn operation_due_at_the_end_is_not_part_of_the_schedule() {
        for (started, not_started) in [(10, 0), (7, 3)] {
            let pace = Pacer::new(Some(1_000), Duration::from_millis(10));
            pace.release_due_ops();
            for _ in 0..started {
                pace.next().await.unwrap();
            }
            assert_eq!(pace.finish().await, not_started);
        }
    }

    #[tokio::test]
    async fn closed_loop_runs_until_stopped() {
        let pace = Pacer::new(None, Duration::ZERO);
        assert!(pace.next().await.is_some());
        assert_eq!(pace.backlog(), 0);
        pace.stop();
        assert!(pace.next().await.is_none());
    }
}
