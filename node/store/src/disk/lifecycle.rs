//! The result of opening an engine, and the thread that maintains the engine until it closes.

use std::{
    fmt, io,
    sync::Arc,
    thread::{self, JoinHandle},
};

use super::{engine_adapter::EngineAdapter, writer::SharedWriter};
use crate::{data_directory::OpenError, engine::JournalTrimReport};

/// Serves an engine's [queue](EngineAdapter::maintenance_state) and reclaims space, until the queue says to
/// stop.
pub(crate) type MaintenanceFn = Box<dyn FnOnce(&SharedWriter) + Send>;

/// An engine that has just been opened.
pub(crate) struct OpenedEngine {
    pub(crate) adapter: Arc<dyn EngineAdapter>,
    pub(crate) maintain: MaintenanceFn,
    /// The number of its last commit.
    pub(crate) sequence: u64,
    /// A description of the loss, if commits before the last one are missing.
    pub(crate) missing_commits: Option<String>,
    pub(crate) trimmed_journal: Option<JournalTrimReport>,
}

/// Why an engine did not open.
pub(crate) enum EngineOpenError {
    /// The engine's files must be quarantined. `has_commits` is true if they are known to have held a commit.
    Corrupt { reason: String, has_commits: bool },
    /// Any other error. The engine's files may be intact.
    Error(OpenError),
}

impl EngineOpenError {
    pub(crate) fn corrupt(reason: &(impl fmt::Display + ?Sized), has_commits: bool) -> Self {
        let reason = reason.to_string();
        Self::Corrupt { reason, has_commits }
    }
}

/// The handle of the maintenance thread. Dropping it stops the thread, and closes the engine.
pub(super) struct MaintenanceThread {
    writer: SharedWriter,
    adapter: Arc<dyn EngineAdapter>,
    thread: Option<JoinHandle<()>>,
}

impl MaintenanceThread {
    pub(super) fn start(maintain: MaintenanceFn, writer: SharedWriter) -> io::Result<Self> {
        let adapter = writer.lock().reader.adapter.clone();
        let shared = writer.clone();
        let thread = thread::Builder::new().name("maintenance".to_owned());
        let thread = Some(thread.spawn(move || maintain(&shared))?);
        Ok(Self { writer, adapter, thread })
    }
}

impl Drop for MaintenanceThread {
    fn drop(&mut self) {
        self.adapter.maintenance_state().update_and_notify(|state| state.stop = true);
        // Hold the writer's lock, so that the engine does not close in the middle of a repair.
        let writer = self.writer.lock();
        self.adapter.close();
        drop(writer);
        // Ignore a panic of the thread: the panic hook has already reported it.
        let _ = self.thread.take().map(JoinHandle::join);
    }
}
