//! Watches the resident memory of the process, and intervenes when it nears the budget.
//!
//! The budget covers only the memory that the node accounts for. That excludes freed memory, which the
//! allocator retains for seconds, and the blocks of large values that compactions read.

use std::{
    io,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use mimalloc::sys::{mi_option_arena_purge_min_size, mi_option_purge_delay};

use super::Process;
use crate::os::process_stats::resident_memory;

/// The assumed maximum growth rate of the process, which determines the pause between two checks.
const ASSUMED_GROWTH_BYTES_PER_MS: usize = 2 << 20;
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(5);
/// The minimum pause while the pools are blocked, which can last long with thousands of idle connections.
const LOW_MEMORY_CHECK_INTERVAL: Duration = Duration::from_millis(25);
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// While memory use is low, a pause also lasts until the process has used `pause / CPU_TIME_SLEEP_DIVISOR` of
/// CPU time. A process cannot grow without running, so this lets an idle node sleep, and delays no busy one.
const CPU_TIME_SLEEP_DIVISOR: u32 = 16;
/// Shorter pauses ignore the CPU time, because the kernel's CPU timers may have a resolution of 10 ms.
const CPU_TIME_SLEEP_MIN: Duration = Duration::from_millis(50);
/// How long the allocator keeps returning freed memory immediately after memory use was last high.
const ALLOCATOR_EAGER_PURGE_TIME: Duration = Duration::from_secs(5);
/// The bytes left available in each pool when memory is critical; enough for requests with small values.
const LOW_MEMORY_POOL_BYTES: usize = 1 << 20;
/// Transparent huge pages are disabled when less of the budget is free, because partly used huge pages waste
/// tens of MiB.
const FREE_BYTES_MIN_FOR_HUGE_PAGES: usize = 256 << 20;

/// Starts a thread that runs until the process ends.
///
/// The thread reacts to growing memory use in three stages. First, the allocator returns freed memory to the
/// system immediately, which costs page faults. Next, the pools admit only one large request or read at a
/// time. Finally, the numbers of idle HTTP connections and of waiters are capped.
pub(crate) fn spawn_memory_monitor(process: Arc<Process>) -> io::Result<()> {
    let budget = process.memory_budget().total();
    let large = budget - (budget / 3).min(1 << 30);
    let critical = budget - (budget / 4).min(512 << 20);
    // The purge delay in milliseconds, and the minimum size in KiB (by default, a whole huge page).
    let eager_purge = [(mi_option_purge_delay, 0), (mi_option_arena_purge_min_size, 64)];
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
            if budget.saturating_sub(bytes) < FREE_BYTES_MIN_FOR_HUGE_PAGES {
                // Ignore an error: the system then has no transparent huge pages.
                #[cfg(target_os = "linux")]
                let _ = nix::sys::prctl::set_thp_disable(true);
            }
            if bytes > large {
                if was_large.replace(Instant::now()).is_none() {
                    set(eager_purge);
                    mimalloc::collect(true);
                }
            } else if was_large.take_if(|at| at.elapsed() > ALLOCATOR_EAGER_PURGE_TIME).is_some() {
                set(defaults);
            }
            if bytes > critical {
                blocked.get_or_insert_with(|| {
                    let pools = process.hosts().flat_map(|host| {
                        let buffers = &host.buffers;
                        [&buffers.requests, &buffers.responses, &buffers.reads].map(Arc::clone)
                    });
                    pools
                        .map(|pool| {
                            pool.reserve_without_waiting(pool.max() - LOW_MEMORY_POOL_BYTES)
                        })
                        .collect::<Vec<_>>()
                });
            } else {
                blocked = None;
            }
            let is_short = bytes > budget - budget / 32;
            for host in process.hosts() {
                host.connections.set_short_of_memory(is_short);
            }
            let pause = Duration::from_millis(
                (critical.saturating_sub(bytes) / ASSUMED_GROWTH_BYTES_PER_MS) as u64,
            );
            let least =
                if blocked.is_some() { LOW_MEMORY_CHECK_INTERVAL } else { CHECK_INTERVAL_MIN };
            let pause = pause.clamp(least, CHECK_INTERVAL_MAX);
            let began = Instant::now();
            if was_large.is_none() && !is_short && pause >= CPU_TIME_SLEEP_MIN {
                sleep_until_cpu_time_consumed(pause / CPU_TIME_SLEEP_DIVISOR);
            }
            thread::sleep(pause.saturating_sub(began.elapsed()));
        }
    };
    let thread = thread::Builder::new().name("memory".to_owned());
    thread.spawn(watch).map(drop)
}

/// Sleeps until the process has used `time` of CPU time. An early return only causes an extra check.
#[cfg(target_os = "linux")]
fn sleep_until_cpu_time_consumed(time: Duration) {
    use nix::time::{ClockId, ClockNanosleepFlags, clock_nanosleep};

    let clock = ClockId::CLOCK_PROCESS_CPUTIME_ID;
    let _ = clock_nanosleep(clock, ClockNanosleepFlags::empty(), &time.into());
}

#[cfg(not(target_os = "linux"))]
const fn sleep_until_cpu_time_consumed(_: Duration) {}
