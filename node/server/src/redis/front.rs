//! What all connections share.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use quorate_core::message::Principal;
use tokio::sync::{Semaphore, watch};
use tokio_rustls::TlsAcceptor;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{keys::Keys, strangers::Strangers};
use crate::{host::Host, reload::Revoked, token::TokenKey};

/// Most connections (`redis_connections`).
const CONNECTIONS_MAX: usize = 10_000;
/// Most bytes of large commands and transactions that have not fully arrived, over all connections.
const BYTES_MAX: usize = 256 << 20;

/// What the Redis interface starts with.
pub(crate) struct Settings {
    /// Changes when the certificates are reloaded.
    pub(crate) tls: watch::Receiver<TlsAcceptor>,
    /// The bucket of each database.
    pub(crate) buckets: Vec<String>,
    pub(crate) seed: u64,
}

/// The node, and the limits of its Redis interface.
pub(crate) struct Front {
    pub(super) host: Arc<Host>,
    pub(super) keys: Arc<Keys>,
    tokens: TokenKey,
    revoked: Revoked,
    pub(super) tls: watch::Receiver<TlsAcceptor>,
    pub(super) tasks: TaskTracker,
    pub(super) stop: CancellationToken,
    pub(super) connections: Arc<Semaphore>,
    pub(super) strangers: Strangers,
    pub(super) bytes: Arc<Semaphore>,
    sessions: AtomicU64,
}

impl Front {
    pub(crate) fn new(
        host: Arc<Host>,
        (tokens, revoked): (TokenKey, Revoked),
        Settings { tls, buckets, seed }: Settings,
        tasks: TaskTracker,
        stop: CancellationToken,
    ) -> Self {
        Self {
            keys: Arc::new(Keys::new(host.clone(), tasks.clone(), buckets, seed)),
            host,
            tokens,
            revoked,
            tls,
            tasks,
            stop,
            connections: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
            strangers: Strangers::default(),
            bytes: Arc::new(Semaphore::new(BYTES_MAX)),
            sessions: AtomicU64::new(0),
        }
    }

    /// The principal of a token.
    pub(super) fn principal(&self, token: &[u8]) -> Option<Principal> {
        let token = std::str::from_utf8(token).ok()?.trim();
        let now = self.host.clock.now().wall_ms / 1_000;
        self.revoked.principal(&self.tokens, token, now).ok()
    }

    pub(super) fn next_session(&self) -> u64 {
        self.sessions.fetch_add(1, Ordering::Relaxed) + 1
    }
}
