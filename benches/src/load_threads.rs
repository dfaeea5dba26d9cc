//! The threads that generate the load.
//!
//! Each thread has its own runtime, connections and histograms, so a request never moves between cores. A
//! work-stealing runtime would pass all requests through the one task that drives a QUIC connection.

use std::{
    sync::{Mutex, PoisonError},
    thread,
    time::Duration,
};

use quorate_wire::ErrorBody;
use tokio::{
    runtime::{Builder, Handle},
    sync::oneshot,
};

use crate::{errors::internal_error, stats::OpStats};

/// A thread with its connections to the store. It ends when this value is dropped.
#[derive(Debug)]
pub(crate) struct LoadThread<D> {
    pub(crate) runtime: Handle,
    pub(crate) driver: D,
    /// The latencies and counts of this thread's operations in the current second.
    stats: Mutex<OpStats>,
    _stop_on_drop: oneshot::Sender<()>,
}

impl<D: Send + 'static> LoadThread<D> {
    /// Starts a thread, and runs `connect` on it.
    pub(crate) async fn start(
        connect: impl Future<Output = Result<D, ErrorBody>> + Send + 'static,
    ) -> Result<Self, ErrorBody> {
        let runtime = Builder::new_current_thread().enable_all().build().map_err(internal_error)?;
        let handle = runtime.handle().clone();
        let (stop, stopped) = oneshot::channel();
        let thread = thread::Builder::new().name("load".to_owned());
        thread.spawn(move || runtime.block_on(stopped)).map_err(internal_error)?;
        Ok(Self {
            driver: handle.spawn(connect).await.map_err(internal_error)??,
            runtime: handle,
            stats: Mutex::new(OpStats::new()),
            _stop_on_drop: stop,
        })
    }

    pub(crate) fn with_stats<T>(&self, with: impl FnOnce(&mut OpStats) -> T) -> T {
        with(&mut self.stats.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Returns for how long the thread has had work so far, including the time that it waited for a core
    /// in the middle of that work.
    pub(crate) fn busy_time(&self) -> Duration {
        self.runtime.metrics().worker_total_busy_duration(0)
    }
}

/// The cores of this machine.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cores {
    pub(crate) installed: usize,
    /// Those that this process may use, which `taskset` or a container may restrict.
    pub(crate) usable: usize,
}

impl Cores {
    /// Returns the number of threads for `clients`: one for each usable core.
    ///
    /// If the servers run on this machine, the load generator takes only the share of one more server.
    /// Further threads would take cores from the servers, and put fewer requests into each packet.
    pub(crate) fn threads_for(self, clients: usize, local_servers: usize) -> usize {
        let share = self.installed.max(self.usable) / (local_servers + 1);
        share.min(self.usable).min(clients).max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_uses_all_cores_unless_it_shares_them_with_servers() {
        let cores = |installed, usable| Cores { installed, usable };
        assert_eq!(cores(16, 16).threads_for(64, 0), 16);
        assert_eq!(cores(0, 16).threads_for(64, 0), 16, "the installed cores are unknown");
        assert_eq!(cores(16, 16).threads_for(3, 0), 3);
        assert_eq!(cores(16, 16).threads_for(64, 3), 4);
        assert_eq!(cores(16, 3).threads_for(64, 3), 3);
        assert_eq!(cores(2, 2).threads_for(64, 3), 1);
    }
}
