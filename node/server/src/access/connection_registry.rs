//! The registry of all connections to this node, with the address, user and close signals of each.
//!
//! `connection_admission.rs` decides which connections to evict when there are too many.
//!
//! The registry only signals a connection to close. The connection's task then closes it as its protocol
//! requires, and drops its [`ConnectionHandle`].

use std::{
    io,
    net::SocketAddr,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use rustc_hash::FxHashMap;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, copy, sink},
    sync::{Notify, Semaphore},
    task::yield_now,
    time::{Instant, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{
    connection_admission::{AdmissionControl, ConnectionId, PortFull},
    connection_limits::{ConnectionLimits, PortKind},
    user::{AuthMethod, BadCredential, User},
};
use crate::os::pacer::Pacer;

/// How often a port that is out of sockets tries to evict a connection whose grace period has ended.
const EVICTION_RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// How many requests a connection may send without a credential before they are paced. This is enough for a
/// health check or a login, which therefore never queue behind a flood.
const UNPACED_REQUESTS: u64 = 2;
/// The node serves one paced request in this time, on all ports together.
const PACED_REQUEST_INTERVAL: Duration = Duration::from_millis(1);
/// Lets a browser load the dashboard without waiting.
const PACED_REQUEST_BURST: Duration = Duration::from_millis(20);
/// Discarding this much input counts as one paced request.
const DISCARDED_BYTES_PER_REQUEST: u64 = 64 << 10;
/// The maximum number of TLS handshakes that start per scheduler round. Each costs as much as ten requests.
const HANDSHAKES_PER_YIELD_MAX: usize = 4;

/// All open connections.
#[derive(Debug)]
pub struct ConnectionRegistry {
    /// How many connections each port may have.
    pub limits: ConnectionLimits,
    table: Mutex<ConnectionTable>,
    /// Wakes the acceptors when a connection has ended.
    connection_ended: Notify,
    /// Requests without a credential queue for this lock.
    unauthenticated_pacer: tokio::sync::Mutex<Pacer>,
    handshake_turns: Semaphore,
}

#[derive(Debug)]
struct ConnectionTable {
    entries: FxHashMap<ConnectionId, ConnectionEntry>,
    admission: AdmissionControl,
}

#[derive(Debug)]
struct ConnectionEntry {
    port: PortKind,
    address: SocketAddr,
    /// On the HTTP port: the user of the latest request.
    user: Option<Arc<User>>,
    /// Cancelled, and replaced by a fresh token, when the credential of `user` becomes invalid.
    access_ended: CancellationToken,
    closing: CancellationToken,
}

/// One connection in the registry. Dropping it removes the connection.
#[derive(Debug)]
pub struct ConnectionHandle {
    registry: Arc<ConnectionRegistry>,
    id: ConnectionId,
    unauthenticated_requests: AtomicU64,
    /// Cancelled when the socket must be dropped immediately. That also cancels `closing`.
    pub aborted: CancellationToken,
    /// Cancelled when the connection should close gracefully.
    pub closing: CancellationToken,
}

/// Marks a connection on which a request or a response is in progress.
#[derive(Debug)]
pub struct BusyConnectionGuard(Arc<ConnectionHandle>);

impl ConnectionRegistry {
    pub(crate) fn new(limits: ConnectionLimits) -> Arc<Self> {
        Arc::new(Self {
            limits,
            table: Mutex::new(ConnectionTable {
                entries: FxHashMap::default(),
                admission: AdmissionControl::new(limits),
            }),
            connection_ended: Notify::new(),
            unauthenticated_pacer: Pacer::new(PACED_REQUEST_BURST).into(),
            handshake_turns: Semaphore::new(HANDSHAKES_PER_YIELD_MAX),
        })
    }

    fn lock_table(&self) -> MutexGuard<'_, ConnectionTable> {
        self.table.lock().expect("a panic ends the process")
    }

    /// The number of authenticated connections on a port. Only these count against the port's limit.
    pub fn authenticated_count(&self, port: PortKind) -> usize {
        self.lock_table().admission.authenticated_count(port)
    }

    /// The number of connections on a port that have no user yet.
    pub(crate) fn unauthenticated_count(&self, port: PortKind) -> usize {
        self.lock_table().admission.unauthenticated_count(port)
    }

    /// The number of connections from other members. Looks at every connection.
    pub(crate) fn peer_connection_count(&self) -> usize {
        let table = self.lock_table();
        let users = table.entries.values().filter_map(|entry| entry.user.as_ref());
        users.filter(|user| user.auth_method == AuthMethod::NodeCertificate).count()
    }

    /// Returns the user of each connection that has one.
    pub(crate) fn connected_users(&self) -> Vec<Arc<User>> {
        self.lock_table().entries.values().filter_map(|entry| entry.user.clone()).collect()
    }

    /// Logs out the users that `check` rejects, and returns them. Their connections close, except on the HTTP
    /// port, where a proxy may send the requests of many users over one connection. Also closes the
    /// connections that have not authenticated in time.
    pub(crate) fn log_out_invalid_users(
        &self,
        check: impl Fn(&User) -> Result<(), BadCredential>,
    ) -> Vec<(Arc<User>, SocketAddr, BadCredential)> {
        let now = Instant::now();
        let mut ended = Vec::new();
        let ConnectionTable { entries, admission } = &mut *self.lock_table();
        admission.expire_unauthenticated(now);
        // Cache the results, because thousands of connections may share one token.
        let mut results = FxHashMap::default();
        let mut rejection = |user: &Arc<User>| {
            results.entry(Arc::as_ptr(user)).or_insert_with(|| check(user).err()).clone()
        };
        for (id, entry) in entries {
            let Some(why) = entry.user.as_ref().and_then(&mut rejection) else {
                continue;
            };
            ended.extend(entry.user.take().map(|user| (user, entry.address, why)));
            admission.mark_unauthenticated(*id, now);
            std::mem::take(&mut entry.access_ended).cancel();
            if entry.port != PortKind::Http {
                entry.closing.cancel();
            }
        }
        ended
    }

    /// True if memory is too short to add to the `present` number of idle HTTP connections, or of waiters.
    /// The two are counted separately, so that waiters cannot block the write that would wake them.
    pub(crate) fn is_at_low_memory_limit(&self, present: usize) -> bool {
        self.lock_table().admission.is_at_low_memory_limit(present)
    }

    /// Records whether the process is close to the limit of the `memory` setting.
    pub(crate) fn set_short_of_memory(&self, is_short: bool) {
        self.lock_table().admission.is_short_of_memory = is_short;
    }

    /// Waits until `port` has a free socket for one more connection. Meanwhile, new clients wait in the
    /// listener's backlog. Cancel-safe. Only one task per port may call this.
    pub(crate) async fn wait_for_free_socket(&self, port: PortKind) {
        loop {
            let ended = self.connection_ended.notified();
            if self.lock_table().admission.make_room_for_socket(port, Instant::now()) {
                return;
            }
            let _ = timeout(EVICTION_RETRY_INTERVAL, ended).await;
        }
    }

    /// Returns whether a QUIC handshake may begin. May abort an unauthenticated connection to allow it.
    pub(crate) fn make_room_for_handshake(&self, address: SocketAddr) -> bool {
        self.lock_table().admission.make_room_for_handshake(address.ip(), Instant::now())
    }

    /// Registers a new connection. Call `wait_for_free_socket` or `make_room_for_handshake` first.
    pub fn register_connection(
        self: &Arc<Self>,
        port: PortKind,
        address: SocketAddr,
    ) -> Arc<ConnectionHandle> {
        let mut table = self.lock_table();
        let (id, signals) = table.admission.add_connection(port, address.ip(), Instant::now());
        let entry = ConnectionEntry {
            port,
            address,
            user: None,
            access_ended: CancellationToken::new(),
            closing: signals.closing.clone(),
        };
        table.entries.insert(id, entry);
        Arc::new(ConnectionHandle {
            registry: self.clone(),
            id,
            unauthenticated_requests: AtomicU64::new(0),
            aborted: signals.aborted,
            closing: signals.closing,
        })
    }
}

impl ConnectionHandle {
    fn lock_table(&self) -> MutexGuard<'_, ConnectionTable> {
        self.registry.lock_table()
    }

    /// Sets or replaces the connection's user, and returns a token that ends with its access. Fails if the
    /// port is full and the user already has a fair share of it. Never fails for a cluster member.
    #[expect(clippy::missing_panics_doc, reason = "only a broken invariant panics")]
    pub fn set_authenticated_user(&self, user: Arc<User>) -> Result<CancellationToken, PortFull> {
        let mut table = self.lock_table();
        if user.auth_method == AuthMethod::NodeCertificate {
            table.admission.exempt_from_limits(self.id);
        } else {
            table.admission.admit_as_user(self.id, &user.principal.name, Instant::now())?;
        }
        let entry =
            table.entries.get_mut(&self.id).expect("an entry lives as long as its registration");
        entry.user = Some(user);
        Ok(entry.access_ended.clone())
    }

    /// Waits until a request without a credential may run. However many connections send such requests, they
    /// take only a small share of the node's time. Cancel-safe.
    pub async fn pace_unauthenticated_request(&self) {
        if self.unauthenticated_requests.fetch_add(1, Ordering::Relaxed) >= UNPACED_REQUESTS {
            let mut pacer = self.registry.unauthenticated_pacer.lock().await;
            pacer.wait().await;
            pacer.add_delay(Instant::now(), PACED_REQUEST_INTERVAL);
        }
    }

    /// Reads and discards the rest of a closing connection's input. Without a credential, that is paced too.
    pub async fn discard_input(&self, mut input: impl AsyncRead + Unpin) -> io::Result<()> {
        loop {
            let mut part = (&mut input).take(DISCARDED_BYTES_PER_REQUEST);
            if copy(&mut part, &mut sink()).await? < DISCARDED_BYTES_PER_REQUEST {
                return Ok(());
            }
            if !self.is_authenticated() {
                Box::pin(self.pace_unauthenticated_request()).await;
            }
        }
    }

    /// Waits until a TLS handshake may start, so that a flood of them does not hold up requests.
    pub async fn wait_for_handshake_turn(&self) {
        self.pause_login_timer(async {
            let _turn = self.registry.handshake_turns.acquire().await;
            yield_now().await;
        })
        .await;
    }

    /// Awaits `delay` with the login timer paused, because the node and not the client causes the delay.
    pub(crate) async fn pause_login_timer<T>(&self, delay: impl Future<Output = T>) -> T {
        self.lock_table().admission.pause_login_timer(self.id, Instant::now());
        let outcome = delay.await;
        self.lock_table().admission.resume_login_timer(self.id, Instant::now());
        outcome
    }

    /// The user whose quotas the connection uses. Empty for all unauthenticated connections.
    pub fn user_name(&self) -> Arc<str> {
        self.lock_table().admission.user_of_connection(self.id).cloned().unwrap_or_default()
    }

    /// Returns a token that is cancelled when the credential of the connection's user is no longer valid.
    pub(crate) fn revoked_or_expired_signal(&self) -> CancellationToken {
        self.lock_table().entries[&self.id].access_ended.clone()
    }

    /// Whether the connection has a user.
    pub fn is_authenticated(&self) -> bool {
        self.lock_table().entries[&self.id].user.is_some()
    }

    /// Marks the connection as busy until the guard is dropped.
    pub(crate) fn mark_busy(self: &Arc<Self>) -> BusyConnectionGuard {
        self.lock_table().admission.adjust_in_flight_count(self.id, 1, Instant::now());
        BusyConnectionGuard(self.clone())
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.lock_table().admission.is_busy(self.id)
    }
}

impl BusyConnectionGuard {
    pub(crate) fn connection(&self) -> &ConnectionHandle {
        &self.0
    }
}

impl Drop for BusyConnectionGuard {
    fn drop(&mut self) {
        self.0.lock_table().admission.adjust_in_flight_count(self.0.id, -1, Instant::now());
    }
}

impl Drop for ConnectionHandle {
    fn drop(&mut self) {
        let mut table = self.lock_table();
        table.entries.remove(&self.id);
        table.admission.remove_connection(self.id);
        drop(table);
        self.registry.connection_ended.notify_waiters();
    }
}

#[cfg(test)]
impl ConnectionRegistry {
    /// Returns a registry for the minimum memory budget and a limit of `files` open files.
    pub(crate) fn with_open_file_limit(files: usize) -> Arc<Self> {
        let budget = crate::memory::budget::MemoryBudget::new(None, None).unwrap();
        Self::new(ConnectionLimits::new(budget, files))
    }

    pub(crate) fn admit_from_loopback(self: &Arc<Self>, port: PortKind) -> Arc<ConnectionHandle> {
        self.register_connection(port, ([127, 0, 0, 1], 1).into())
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn only_first_requests_of_connection_bypass_queue_of_unauthenticated_requests() {
        let registry = ConnectionRegistry::with_open_file_limit(4_096);
        let queue = registry.unauthenticated_pacer.lock().await;
        let connections = [PortKind::Http, PortKind::Redis].map(|port| {
            let connection = registry.admit_from_loopback(port);
            let runs = [(); 3].map(|()| connection.pace_unauthenticated_request().now_or_never());
            assert_eq!(runs, [Some(()), Some(()), None]);
            connection
        });
        drop(queue);
        connections[0].pace_unauthenticated_request().await;
    }

    #[tokio::test]
    async fn discarding_much_input_waits_in_queue_of_unauthenticated_requests() {
        let registry = ConnectionRegistry::with_open_file_limit(4_096);
        let _queue = registry.unauthenticated_pacer.lock().await;
        let is_discarded = |parts: u64| {
            let connection = registry.admit_from_loopback(PortKind::Http);
            let input = tokio::io::repeat(0).take(parts * DISCARDED_BYTES_PER_REQUEST);
            tokio::task::unconstrained(connection.discard_input(input)).now_or_never().is_some()
        };
        assert!(is_discarded(UNPACED_REQUESTS) && !is_discarded(UNPACED_REQUESTS + 1));
    }
}
