//! Watches the resident memory of the process, and intervenes when it nears the budget.
//!
//! The shares of the budget cover what the node counts. They do not cover freed memory that the allocator
//! keeps for seconds, nor the blocks of large values that the store's compactions read.

use std::{
    io,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use mimalloc::sys::{mi_option_arena_purge_min_size, mi_option_purge_delay};

use crate::{access::Connections, memory::pool::BytePool, os::process::resident_memory};

/// The fastest growth of the process that the pauses between two checks allow for, in bytes a millisecond.
const GROWTH_BYTES_PER_MS: usize = 2 << 20;
const PAUSE_MIN: Duration = Duration::from_millis(5);
/// The pause while the pools are blocked already. Thousands of idle connections can make that last.
const PAUSE_WHILE_BLOCKED: Duration = Duration::from_millis(25);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// A process grows only while it computes. So while it is small, a pause also lasts until the process has
/// used this part of it as CPU time. That delays no check of a busy node, and lets an idle one sleep.
const PAUSE_CPU_DIVISOR: u32 = 16;
/// Shorter pauses ignore the CPU time, because the kernel may look at it only every 10 ms.
const CPU_PAUSE_MIN: Duration = Duration::from_millis(50);
/// How long the allocator returns freed memory at once, after the process was last found large.
const EAGER_PURGE_TIME: Duration = Duration::from_secs(5);
/// What remains of a pool when memory is critical. It suffices for the requests with small values.
const SPARE_BYTES: usize = 1 << 20;
/// With less of the budget left, the process takes no further huge pages. Those that are partly used waste
/// tens of MiB.
const HUGE_PAGES_FREE_MIN: usize = 256 << 20;

/// Starts a thread that runs until the process ends.
///
/// When the process is large, the allocator returns freed memory to the system at once, which costs page
/// faults. If it still grows, the `pools` admit only one large request or read at a time. At last, the
/// numbers of idle HTTP `connections` and of their waiters stop growing.
pub(crate) fn spawn_memory_monitor(
    budget: usize,
    pools: [Arc<BytePool>; 3],
    connections: Arc<Connections>,
) -> io::Result<()> {
    let large = budget - (budget / 3).min(1 << 30);
    let critical = budget - (budget / 4).min(512 << 20);
    // The delay in milliseconds, and the smallest piece in KiB. Usually only whole huge pages are returned.
    let eager_purge = [
        (mi_option_purge_delay, 0),
        (mi_option_arena_purge_min_size, 64),
    ];
    let defaults = eager_purge.map(|(option, _)| (option, mimalloc::option_get(option)));
    let set = |options: [_; 2]| {
        for (option, value) in options {
            mimalloc::option_set(option, value);
        }
    };
    let watch = move || {
        let mut was_large = None;
        let mut blocked = None;
        loop {
            // Reading fails while the process has no file descriptor left, and without `/proc`.
            let bytes = resident_memory().unwrap_or(0);
            if budget.saturating_sub(bytes) < HUGE_PAGES_FREE_MIN {
                // A system that refuses this has no such pages.
                #[cfg(target_os = "linux")]
                let _ = nix::sys::prctl::set_thp_disable(true);
            }
            if bytes > large {
                if was_large.replace(Instant::now()).is_none() {
                    set(eager_purge);
                    mimalloc::collect(true);
                }
            } else if was_large
                .take_if(|at| at.elapsed() > EAGER_PURGE_TIME)
                .is_some()
            {
                set(defaults);
            }
            if bytes > critical {
                blocked.get_or_insert_with(|| {
                    pools
                        .each_ref()
                        .map(|pool| pool.charge(pool.max() - SPARE_BYTES))
                });
            } else {
                blocked = None;
            }
            let is_short = bytes > budget - budget / 32;
            connections.set_short_of_memory(is_short);
            let pause =
                Duration::from_millis((large.saturating_sub(bytes) / GROWTH_BYTES_PER_MS) as u64);
            let least = if blocked.is_some() {
                PAUSE_WHILE_BLOCKED
            } else {
                PAUSE_MIN
            };
            let pause = pause.clamp(least, PAUSE_MAX);
            let began = Instant::now();
            if was_large.is_none() && !is_short && pause >= CPU_PAUSE_MIN {
                sleep_for_cpu_time(pause / PAUSE_CPU_DIVISOR);
            }
            thread::sleep(pause.saturating_sub(began.elapsed()));
        }
    };
    let thread = thread::Builder::new().name("memory".to_owned());
    thread.spawn(watch).map(drop)
}

/// Sleeps until all threads together have computed for `time`. May return early, which costs only a check.
#[cfg(target_os = "linux")]
fn sleep_for_cpu_time(time: Duration) {
    use nix::time::{ClockId, ClockNanosleepFlags, clock_nanosleep};

    let clock = ClockId::CLOCK_PROCESS_CPUTIME_ID;
    let _ = clock_nanosleep(clock, ClockNanosleepFlags::empty(), &time.into());
}

#[cfg(not(target_os = "linux"))]
const fn sleep_for_cpu_time(_: Duration) {}
