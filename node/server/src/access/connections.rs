//! The registry of all connections to this node: where each comes from, whose it is, and a way to close it.
//!
//! `admission.rs` decides which of them stay when there are too many.
//!
//! The registry only asks a connection to close. The connection's task does that in the way of its protocol,
//! and then drops its [`ConnectionHandle`].

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use rustc_hash::FxHashMap;
use tokio::{
    sync::Notify,
    time::{Instant, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{
    admission::{Admission, ConnectionId, PortFull},
    limits::{ConnectionLimits, Port},
    user::{AuthMethod, BadCredential, User},
};

/// How often a port without sockets looks for a connection whose grace has ended.
const EVICT_EVERY: Duration = Duration::from_millis(10);

/// All open connections.
#[derive(Debug)]
pub(crate) struct Connections {
    pub(crate) limits: ConnectionLimits,
    table: Mutex<ConnectionTable>,
    /// Wakes the acceptors when a connection has ended.
    connection_ended: Notify,
}

#[derive(Debug)]
struct ConnectionTable {
    entries: FxHashMap<ConnectionId, ConnectionEntry>,
    admission: Admission,
}

#[derive(Debug)]
struct ConnectionEntry {
    port: Port,
    address: SocketAddr,
    /// On the HTTP port: the user of the latest request.
    user: Option<Arc<User>>,
    /// Cancelled when the credential of `user` is no longer valid. A new one replaces it then.
    access_ended: CancellationToken,
    closing: CancellationToken,
}

/// One connection in the registry. Dropping it removes the connection.
#[derive(Debug)]
pub(crate) struct ConnectionHandle {
    registry: Arc<Connections>,
    id: ConnectionId,
    /// Cancelled when the connection must give up its socket at once. That also cancels `closing`.
    pub(crate) aborted: CancellationToken,
    /// Cancelled when the connection is to close.
    pub(crate) closing: CancellationToken,
}

/// Marks a connection on which a request or an answer is in progress.
#[derive(Debug)]
pub(crate) struct BusyGuard(Arc<ConnectionHandle>);

impl Connections {
    pub(crate) fn new(limits: ConnectionLimits) -> Arc<Self> {
        Arc::new(Self {
            limits,
            table: Mutex::new(ConnectionTable {
                entries: FxHashMap::default(),
                admission: Admission::new(limits),
            }),
            connection_ended: Notify::new(),
        })
    }

    fn table(&self) -> MutexGuard<'_, ConnectionTable> {
        self.table.lock().expect("a panic ends the process")
    }

    /// The number of connections that count against the limit of a port: those of users.
    pub(crate) fn authenticated_count(&self, port: Port) -> usize {
        self.table().admission.authenticated_count(port)
    }

    /// The number of connections on a port that have no user yet.
    pub(crate) fn unauthenticated_count(&self, port: Port) -> usize {
        self.table().admission.unauthenticated_count(port)
    }

    /// The number of connections from other members. Looks at every connection.
    pub(crate) fn peer_count(&self) -> usize {
        let table = self.table();
        let users = table
            .entries
            .values()
            .filter_map(|entry| entry.user.as_ref());
        users
            .filter(|user| user.auth_method == AuthMethod::NodeCertificate)
            .count()
    }

    /// Returns the user of each connection that has one.
    pub(crate) fn users(&self) -> Vec<Arc<User>> {
        self.table()
            .entries
            .values()
            .filter_map(|entry| entry.user.clone())
            .collect()
    }

    /// Ends the access of the users that `check` refuses, and returns them. Their connections close, except
    /// on the HTTP port: a proxy sends the requests of many users over one, so that only loses its user.
    /// Also closes the connections that have not authenticated in time.
    pub(crate) fn evict_invalid_users(
        &self,
        check: impl Fn(&User) -> Result<(), BadCredential>,
    ) -> Vec<(Arc<User>, SocketAddr, BadCredential)> {
        let now = Instant::now();
        let mut ended = Vec::new();
        let ConnectionTable { entries, admission } = &mut *self.table();
        admission.expire_unauthenticated(now);
        // Thousands of connections share one token, which is checked once.
        let mut results = FxHashMap::default();
        let mut rejection = |user: &Arc<User>| {
            results
                .entry(Arc::as_ptr(user))
                .or_insert_with(|| check(user).err())
                .clone()
        };
        for (id, entry) in entries {
            let Some(why) = entry.user.as_ref().and_then(&mut rejection) else {
                continue;
            };
            ended.extend(entry.user.take().map(|user| (user, entry.address, why)));
            admission.release_user_slot(*id, now);
            std::mem::take(&mut entry.access_ended).cancel();
            if entry.port != Port::Http {
                entry.closing.cancel();
            }
        }
        ended
    }

    /// True if there is no memory for more idle HTTP connections, or more waiters, than these `present` ones.
    /// The two are judged apart, so that waiters cannot keep out the write that would wake them.
    pub(crate) fn lacks_memory(&self, present: usize) -> bool {
        self.table().admission.lacks_memory(present)
    }

    /// Records whether the process has nearly reached its `memory`.
    pub(crate) fn set_short_of_memory(&self, is_short: bool) {
        self.table().admission.is_short_of_memory = is_short;
    }

    /// Waits until a port has a socket with which to serve or refuse one more connection. Meanwhile new
    /// clients wait in the listener's backlog. Cancel-safe; for one task on each port.
    pub(crate) async fn wait_for_socket(&self, port: Port) {
        loop {
            let ended = self.connection_ended.notified();
            if self
                .table()
                .admission
                .make_room_for_socket(port, Instant::now())
            {
                return;
            }
            let _ = timeout(EVICT_EVERY, ended).await;
        }
    }

    /// True if a QUIC handshake from this address may begin, if need be in place of another.
    pub(crate) fn make_room_for_handshake(&self, address: SocketAddr) -> bool {
        self.table()
            .admission
            .make_room_for_handshake(address.ip(), Instant::now())
    }

    /// Registers a new connection, for which the caller has made room.
    pub(crate) fn admit(
        self: &Arc<Self>,
        port: Port,
        address: SocketAddr,
    ) -> Arc<ConnectionHandle> {
        let mut table = self.table();
        let (id, signals) = table.admission.open(port, address.ip(), Instant::now());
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
            aborted: signals.aborted,
            closing: signals.closing,
        })
    }
}

impl ConnectionHandle {
    fn table(&self) -> MutexGuard<'_, ConnectionTable> {
        self.registry.table()
    }

    /// Records who uses the connection, in place of an earlier user. Returns [`Self::access_ended`]. Fails if
    /// the user has its share of a full port, but never for a member.
    pub(crate) fn authenticate(&self, user: Arc<User>) -> Result<CancellationToken, PortFull> {
        let mut table = self.table();
        if user.auth_method == AuthMethod::NodeCertificate {
            table.admission.exempt_from_limits(self.id);
        } else {
            table
                .admission
                .claim_user_slot(self.id, &user.principal.name, Instant::now())?;
        }
        let entry = table
            .entries
            .get_mut(&self.id)
            .expect("an entry lives as long as its registration");
        entry.user = Some(user);
        Ok(entry.access_ended.clone())
    }

    /// Awaits `delay`, a delay that the node imposes. It does not count towards the time to authenticate.
    pub(crate) async fn pause_login_timer<T>(&self, delay: impl Future<Output = T>) -> T {
        self.table()
            .admission
            .pause_login_timer(self.id, Instant::now());
        let outcome = delay.await;
        self.table()
            .admission
            .resume_login_timer(self.id, Instant::now());
        outcome
    }

    /// The user whose quotas the connection uses. Empty for all unauthenticated connections.
    pub(crate) fn user_name(&self) -> Arc<str> {
        self.table()
            .admission
            .user(self.id)
            .cloned()
            .unwrap_or_default()
    }

    /// Returns a token that is cancelled when the credential of the connection's user is no longer valid.
    pub(crate) fn access_ended(&self) -> CancellationToken {
        self.table().entries[&self.id].access_ended.clone()
    }

    pub(crate) fn is_authenticated(&self) -> bool {
        self.table().entries[&self.id].user.is_some()
    }

    /// Marks the connection as busy until the guard is dropped.
    pub(crate) fn mark_busy(self: &Arc<Self>) -> BusyGuard {
        self.table()
            .admission
            .adjust_busy_count(self.id, 1, Instant::now());
        BusyGuard(self.clone())
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.table().admission.is_busy(self.id)
    }
}

impl Drop for BusyGuard {
    fn drop(&mut self) {
        self.0
            .table()
            .admission
            .adjust_busy_count(self.0.id, -1, Instant::now());
    }
}

impl Drop for ConnectionHandle {
    fn drop(&mut self) {
        let mut table = self.table();
        table.entries.remove(&self.id);
        table.admission.close(self.id);
        drop(table);
        self.registry.connection_ended.notify_waiters();
    }
}

#[cfg(test)]
impl Connections {
    /// Returns the registry of a node with the least memory, and this many files.
    pub(crate) fn with_file_limit(files: usize) -> Arc<Self> {
        let budget = crate::memory::budget::MemoryBudget::new(None, None).unwrap();
        Self::new(ConnectionLimits::new(budget, files))
    }

    pub(crate) fn admit_local(self: &Arc<Self>, port: Port) -> Arc<ConnectionHandle> {
        self.admit(port, ([127, 0, 0, 1], 1).into())
    }
}
