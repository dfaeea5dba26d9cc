//! The runtime that drives a client's connections and renews its locks.
//!
//! By default it runs on a dedicated thread. A client can then be used from any runtime, and outlives the one
//! that created it. A caller that blocks its own runtime loses neither connections nor locks.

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
        Ok(Self { handle, _shutdown_on_drop: Some(Arc::new(alive)) })
    }

    /// Uses a runtime of the application.
    pub(crate) const fn from_handle(handle: Handle) -> Self {
        Self { handle, _shutdown_on_drop: None }
    }

    /// Spawns `work` on this runtime, which then owns its sockets and tasks. Dropping the future cancels it.
    pub(crate) async fn spawn_and_wait<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, JoinError> {
        AbortOnDropHandle::new(self.handle.spawn(work)).await
    }
}
