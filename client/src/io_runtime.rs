//! The runtime that drives a client's connections and renews its locks.
//!
//! By default it has a thread of its own. A client then works from any runtime, also after the one that
//! made it has ended, and a caller that blocks its own runtime loses neither a connection nor a lock.

use std::{io, sync::Arc, thread};

use tokio::{
    runtime::{Builder, Handle},
    sync::oneshot,
    task::JoinError,
};
use tokio_util::task::AbortOnDropHandle;

#[derive(Clone, Debug)]
pub(crate) struct IoRuntime {
    pub(crate) handle: Handle,
    /// The thread ends when the last clone is dropped.
    _shutdown_on_drop: Option<Arc<oneshot::Sender<()>>>,
}

impl IoRuntime {
    /// Starts a runtime on a new thread.
    pub(crate) fn start() -> io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let (alive, dropped) = oneshot::channel();
        thread::Builder::new()
            .name("quorate-client".to_owned())
            .spawn(move || runtime.block_on(dropped))?;
        Ok(Self {
            handle,
            _shutdown_on_drop: Some(Arc::new(alive)),
        })
    }

    /// Uses a runtime of the application.
    pub(crate) const fn from_handle(handle: Handle) -> Self {
        Self {
            handle,
            _shutdown_on_drop: None,
        }
    }

    /// Runs `work` here, so that its sockets and tasks belong to this runtime.
    /// Dropping the future cancels it.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, JoinError> {
        AbortOnDropHandle::new(self.handle.spawn(work)).await
    }
}
