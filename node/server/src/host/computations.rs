//! Runs the node's long computations without its lock.

use std::sync::Arc;

use tokio::task::spawn_blocking;

use super::Host;

impl Host {
    /// Runs the computations one at a time, so that they occupy at most one core. Never returns.
    pub(crate) async fn run_computations(self: Arc<Self>) {
        loop {
            let next = self.lock_state().computations.pop_front();
            let Some(computation) = next else {
                self.computation_queued.notified().await;
                continue;
            };
            // An error means that the process is ending.
            if let Ok(result) = spawn_blocking(move || computation.run()).await {
                self.apply_inputs_and_send_outputs(|inner, now| {
                    inner.node.handle_computed(now, result);
                });
            }
        }
    }
}
