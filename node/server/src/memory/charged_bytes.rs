//! The bytes that all pools of this process have charged, for the test that compares them with the bytes
//! allocated. Only builds with debug assertions count them.

use std::sync::atomic::{AtomicIsize, Ordering::Relaxed};

static CURRENT: AtomicIsize = AtomicIsize::new(0);
static PEAK: AtomicIsize = AtomicIsize::new(0);

pub(super) fn add(change: isize) {
    PEAK.fetch_max(CURRENT.fetch_add(change, Relaxed) + change, Relaxed);
}

/// Returns the bytes that are charged now.
pub fn current() -> isize {
    CURRENT.load(Relaxed)
}

/// Returns the most bytes that were charged at one time since the last call.
pub fn take_peak() -> isize {
    PEAK.swap(current(), Relaxed)
}
