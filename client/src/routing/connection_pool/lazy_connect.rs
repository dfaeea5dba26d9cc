//! Connects in the background, so that a client can be created while the cluster is down.

use std::sync::{Arc, Weak};

use quorate_wire::{ErrorBody, ErrorCode};
use tokio::time::{Instant, sleep, timeout_at};

use super::{ClientSettings, Pool};
use crate::{
    connection::{handshake::HANDSHAKE_TIMEOUT, io_runtime::IoRuntime},
    error::{ConnectError, Error},
    policy::retry::Backoff,
};

impl Pool {
    /// Returns a pool that has no ring yet, and keeps trying to get one.
    pub(crate) fn connect_lazy(
        settings: ClientSettings,
        runtime: &IoRuntime,
    ) -> Result<Arc<Self>, ConnectError> {
        if settings.profile.nodes.is_empty() && settings.pinned_node.is_none() {
            return Err(ConnectError::Unreachable {
                tried: vec!["the profile lists no nodes".to_owned()],
            });
        }
        let _context = runtime.handle.enter();
        let pool = Self::new(settings, runtime.clone())?;
        pool.spawn_maintenance();
        // A pinned client needs no ring, and its first request connects.
        if !pool.is_pinned_to_node() {
            let connecting = retry_until_connected(Arc::downgrade(&pool), pool.next_rng_seed());
            pool.tracker.spawn(pool.stop.clone().run_until_cancelled_owned(connecting));
        }
        Ok(pool)
    }

    /// True until a lazily connected client has received its first ring.
    pub(crate) fn is_waiting_for_ring(&self) -> bool {
        !self.is_pinned_to_node() && self.routing_table.load().is_none()
    }

    /// Waits for the first ring. Fails immediately if waiting cannot help, as with a rejected certificate.
    pub(crate) async fn wait_for_ring(&self, deadline: Instant) -> Result<(), ErrorBody> {
        let mut errors = self.first_connect_error.subscribe();
        let has_ended = errors.wait_for(|error| {
            !self.is_waiting_for_ring()
                || error.as_ref().is_some_and(|error| error.code != ErrorCode::Unavailable)
        });
        drop(self.stop.run_until_cancelled(timeout_at(deadline, has_ended)).await);
        if !self.is_waiting_for_ring() {
            return Ok(());
        }
        let error = self.first_connect_error.borrow().clone();
        Err(error.unwrap_or_else(|| to_error_body(self.explain_connect_failure())))
    }
}

fn to_error_body(error: ConnectError) -> ErrorBody {
    Error::from(error).body.not_applied()
}

/// Holds the pool only during an attempt, so that dropping the client ends this task.
async fn retry_until_connected(pool: Weak<Pool>, seed: u64) {
    let mut backoff = Backoff::new(seed);
    let mut has_failed = false;
    while let Some(pool) = pool.upgrade() {
        let credentials = pool.credentials.load_full();
        // Report a failure soon, and then allow a distant node the time for both handshakes and the ring.
        let limit = HANDSHAKE_TIMEOUT * if has_failed { 3 } else { 1 };
        let Err(error) = pool.connect_within(limit).await else {
            if has_failed {
                tracing::info!("connected to the cluster");
            }
            pool.first_connect_error.send_replace(None);
            return;
        };
        if !std::mem::replace(&mut has_failed, true) {
            tracing::warn!(%error, "cannot connect to the cluster; retrying in the background");
        }
        // The result of an attempt is outdated if the certificates were reloaded meanwhile.
        if Arc::ptr_eq(&credentials, &pool.credentials.load()) {
            pool.first_connect_error.send_replace(Some(to_error_body(error)));
        }
        drop(pool);
        sleep(backoff.next_delay()).await;
    }
}
