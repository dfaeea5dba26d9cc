//! The register of all connections to this node: where each comes from, whose it is, and a way to close it.
//!
//! At the limit of its port, a new connection evicts another one, or else is *excess*.
//!
//! | port | who is evicted | an excess connection gets |
//! |---|---|---|
//! | HTTP | the longest idle, after a second | one answer: health, metrics, or a refusal |
//! | Redis | the oldest that has not authenticated | an error |
//! | QUIC | nobody | a refusal of its handshake |
//!
//! The register only asks a connection to close. The connection's task does that in the way of its protocol,
//! and then drops its [`Registration`].

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use rustc_hash::FxHashMap;
use tokio::{sync::Notify, time::Instant};
use tokio_util::sync::CancellationToken;

use super::limits::{ConnectionLimits, Port};
use crate::user::{BadCredential, Proof, User};

/// An HTTP connection that was used within this time is not evicted: its client would only come back.
const IDLE_MIN: Duration = Duration::from_secs(1);
/// So many idle HTTP connections, and as many waiters, are admitted even while memory is short.
const ALWAYS_ADMITTED: usize = 1_024;

/// All open connections.
#[derive(Debug)]
pub(crate) struct Connections {
    pub(crate) limits: ConnectionLimits,
    ports: [PortState; 3],
    is_short_of_memory: AtomicBool,
}

#[derive(Debug, Default)]
struct PortState {
    table: Mutex<ConnectionTable>,
    /// The number of entries that are served. It changes only under the lock of `table`.
    served: AtomicUsize,
    /// Wakes the port's acceptor when a connection has ended.
    ended: Notify,
}

#[derive(Debug, Default)]
struct ConnectionTable {
    last_id: u64,
    entries: FxHashMap<u64, ConnectionEntry>,
    /// The entries that may be evicted, in that order.
    evictable: BTreeSet<(Instant, u64)>,
    authenticated: usize,
}

#[derive(Debug)]
struct ConnectionEntry {
    address: SocketAddr,
    /// On the HTTP port: the user of the latest request.
    user: Option<Arc<User>>,
    /// Cancelled when the credential of `user` is no longer valid. A new one replaces it then.
    access_ended: CancellationToken,
    /// False if the connection is excess, or has been evicted.
    is_served: bool,
    /// The number of its [`Busy`] guards.
    busy: usize,
    /// Its position in `evictable`, if it is there.
    evictable_from: Option<Instant>,
    closing: CancellationToken,
}

/// One connection in the register. Dropping it removes the connection.
#[derive(Debug)]
pub(crate) struct Registration {
    all: Arc<Connections>,
    port: Port,
    id: u64,
    /// True if the connection is beyond the limit, and is to be refused.
    pub(crate) is_excess: bool,
    /// Cancelled when the connection is to close.
    pub(crate) closing: CancellationToken,
}

/// Protects a connection from eviction while a request or an answer is in progress.
#[derive(Debug)]
pub(crate) struct Busy(Arc<Registration>);

impl Connections {
    pub(crate) fn new(limits: ConnectionLimits) -> Arc<Self> {
        Arc::new(Self {
            limits,
            ports: Default::default(),
            is_short_of_memory: AtomicBool::new(false),
        })
    }

    const fn state(&self, port: Port) -> &PortState {
        &self.ports[port as usize]
    }

    fn table(&self, port: Port) -> MutexGuard<'_, ConnectionTable> {
        self.state(port)
            .table
            .lock()
            .expect("a panic ends the process")
    }

    /// The number of connections that count against the limit of a port.
    pub(crate) fn served(&self, port: Port) -> usize {
        self.state(port).served.load(Relaxed)
    }

    /// The number of connections on a port that have no user yet.
    pub(crate) fn unauthenticated(&self, port: Port) -> usize {
        let table = self.table(port);
        table.entries.len() - table.authenticated
    }

    /// The number of connections from other members. Looks at every QUIC connection.
    pub(crate) fn members(&self) -> usize {
        let table = self.table(Port::Quic);
        let users = table
            .entries
            .values()
            .filter_map(|entry| entry.user.as_ref());
        users
            .filter(|user| user.proof == Proof::NodeCertificate)
            .count()
    }

    /// Returns the user of each connection that has one.
    pub(crate) fn users(&self) -> Vec<Arc<User>> {
        let mut users = Vec::new();
        for port in [Port::Quic, Port::Http, Port::Redis] {
            users.extend(
                self.table(port)
                    .entries
                    .values()
                    .filter_map(|entry| entry.user.clone()),
            );
        }
        users
    }

    /// Ends the access of the users that `check` refuses, and returns them. Their connections close, except
    /// on the HTTP port: a proxy sends the requests of many users over one, so that only loses its user.
    pub(crate) fn sweep(
        &self,
        check: impl Fn(&User) -> Result<(), BadCredential>,
    ) -> Vec<(Arc<User>, SocketAddr, BadCredential)> {
        let mut ended = Vec::new();
        for port in [Port::Quic, Port::Http, Port::Redis] {
            let mut table = self.table(port);
            let refused = |(id, entry): (&u64, &ConnectionEntry)| {
                Some((*id, check(entry.user.as_ref()?).err()?))
            };
            let refused: Vec<_> = table.entries.iter().filter_map(refused).collect();
            table.authenticated -= refused.len();
            for (id, why) in refused {
                table.update(port, id, |entry| {
                    ended.extend(entry.user.take().map(|user| (user, entry.address, why)));
                    std::mem::take(&mut entry.access_ended).cancel();
                    if port != Port::Http {
                        entry.closing.cancel();
                    }
                });
            }
        }
        ended
    }

    /// True if there is no memory for more idle HTTP connections, or more waiters, than these `present` ones.
    /// The two are judged apart, so that waiters cannot keep out the write that would wake them.
    pub(crate) fn lacks_memory(&self, present: usize) -> bool {
        present >= ALWAYS_ADMITTED && self.is_short_of_memory.load(Relaxed)
    }

    /// Records whether the process has nearly reached its `memory`.
    pub(crate) fn set_short_of_memory(&self, is_short: bool) {
        self.is_short_of_memory.store(is_short, Relaxed);
    }

    /// Waits until a port has a socket with which to serve or refuse one more connection. Meanwhile new
    /// clients wait in the listener's backlog. Cancel-safe; for one task on each port.
    pub(crate) async fn socket_available(&self, port: Port) {
        let spare_in_use = || {
            let table = self.table(port);
            table.entries.len() - self.served(port)
        };
        while spare_in_use() >= self.limits.spare {
            self.state(port).ended.notified().await;
        }
    }

    /// Registers a new connection. At the limit it evicts another one, or else is excess.
    pub(crate) fn admit(self: &Arc<Self>, port: Port, address: SocketAddr) -> Arc<Registration> {
        let is_served = !self.is_full(port) || self.evict(port);
        let closing = CancellationToken::new();
        let entry = ConnectionEntry {
            address,
            user: None,
            access_ended: CancellationToken::new(),
            is_served,
            busy: 0,
            evictable_from: None,
            closing: closing.clone(),
        };
        let mut table = self.table(port);
        table.last_id += 1;
        let id = table.last_id;
        table.entries.insert(id, entry);
        table.update(port, id, |_| ());
        self.state(port)
            .served
            .fetch_add(usize::from(is_served), Relaxed);
        Arc::new(Registration {
            all: self.clone(),
            port,
            id,
            is_excess: !is_served,
            closing,
        })
    }

    fn is_full(&self, port: Port) -> bool {
        let served = self.served(port);
        let lacks_files = self.served(Port::Http) + self.served(Port::Redis) >= self.limits.sockets;
        let idle = self.table(port).evictable.len();
        served >= self.limits.of(port)
            || match port {
                Port::Http => lacks_files || self.lacks_memory(idle),
                Port::Redis => lacks_files,
                Port::Quic => false,
            }
    }

    /// Asks the connection that is of least use to close. False if none may be evicted.
    pub(crate) fn evict(&self, port: Port) -> bool {
        let mut table = self.table(port);
        let first = table.evictable.first().copied();
        let Some((_, id)) = first.filter(|(from, _)| *from <= Instant::now()) else {
            return false;
        };
        table.update(port, id, |entry| {
            let user = entry.user.as_ref().map(tracing::field::display);
            tracing::debug!(?port, address = %entry.address, user, "connection evicted");
            entry.is_served = false;
            entry.closing.cancel();
        });
        self.state(port).served.fetch_sub(1, Relaxed);
        true
    }
}

impl ConnectionTable {
    /// Changes an entry, and decides anew whether it may be evicted.
    fn update<T>(
        &mut self,
        port: Port,
        id: u64,
        change: impl FnOnce(&mut ConnectionEntry) -> T,
    ) -> T {
        let entry = self
            .entries
            .get_mut(&id)
            .expect("an entry lives as long as its registration");
        if let Some(from) = entry.evictable_from {
            self.evictable.remove(&(from, id));
        }
        let result = change(entry);
        entry.evictable_from = match port {
            _ if !entry.is_served || entry.busy > 0 => None,
            Port::Http => Some(Instant::now() + IDLE_MIN),
            Port::Redis => entry.user.is_none().then(Instant::now),
            Port::Quic => None,
        };
        self.evictable
            .extend(entry.evictable_from.map(|from| (from, id)));
        result
    }
}

impl Registration {
    fn table(&self) -> MutexGuard<'_, ConnectionTable> {
        self.all.table(self.port)
    }

    /// Records who uses the connection, in place of an earlier user. Returns [`Self::access_ended`].
    pub(crate) fn authenticate(&self, user: Arc<User>) -> CancellationToken {
        let mut table = self.table();
        let earlier = table.update(self.port, self.id, |entry| entry.user.replace(user));
        table.authenticated += usize::from(earlier.is_none());
        table.entries[&self.id].access_ended.clone()
    }

    /// Returns a token that is cancelled when the credential of the connection's user is no longer valid.
    pub(crate) fn access_ended(&self) -> CancellationToken {
        self.table().entries[&self.id].access_ended.clone()
    }

    pub(crate) fn is_authenticated(&self) -> bool {
        self.table().entries[&self.id].user.is_some()
    }

    /// Marks the connection as busy until the guard is dropped.
    pub(crate) fn busy(self: &Arc<Self>) -> Busy {
        self.table()
            .update(self.port, self.id, |entry| entry.busy += 1);
        Busy(self.clone())
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.table().entries[&self.id].busy > 0
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        self.0
            .table()
            .update(self.0.port, self.0.id, |entry| entry.busy -= 1);
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let state = self.all.state(self.port);
        let mut table = self.table();
        if let Some(entry) = table.entries.remove(&self.id) {
            if let Some(from) = entry.evictable_from {
                table.evictable.remove(&(from, self.id));
            }
            table.authenticated -= usize::from(entry.user.is_some());
            state
                .served
                .fetch_sub(usize::from(entry.is_served), Relaxed);
        }
        state.ended.notify_one();
    }
}

#[cfg(test)]
impl Connections {
    /// Returns the register of a node with the least memory, and this many files.
    pub(crate) fn with_files(files: usize) -> Arc<Self> {
        let budget = crate::budget::MemoryBudget::new(None, None).unwrap();
        Self::new(ConnectionLimits::new(budget, files))
    }

    pub(crate) fn admit_local(self: &Arc<Self>, port: Port) -> Arc<Registration> {
        self.admit(port, ([127, 0, 0, 1], 1).into())
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use quorate_core::message::{Principal, Role};

    use super::*;

    /// Opens busy connections until one is excess.
    fn fill(all: &Arc<Connections>, port: Port) -> Vec<Busy> {
        let opened = std::iter::repeat_with(|| all.admit_local(port).busy());
        opened.take_while(|busy| !busy.0.is_excess).collect()
    }

    #[test]
    fn the_longest_idle_http_connection_is_evicted() {
        let all = Connections::with_files(1_024);
        let mut busy = fill(&all, Port::Http);
        let [longest, later] = [5, 7].map(|at| busy.remove(at).0.clone());
        std::thread::sleep(IDLE_MIN);
        let new = all.admit_local(Port::Http);
        assert!(!new.is_excess && longest.closing.is_cancelled() && !later.closing.is_cancelled());
        drop(longest);
        assert_eq!(all.served(Port::Http), all.limits.of(Port::Http));
    }

    #[test]
    fn the_oldest_redis_connection_without_a_user_is_evicted() {
        let all = Connections::with_files(1_024);
        let [known, oldest, newest] = [(); 3].map(|()| all.admit_local(Port::Redis));
        known.authenticate(Arc::new(User {
            principal: Principal::internal("shop", Role::Read),
            proof: Proof::ClientCertificate,
            expires: None,
        }));
        assert_eq!(all.unauthenticated(Port::Redis), 2);
        assert!(all.evict(Port::Redis));
        assert!(oldest.closing.is_cancelled() && !newest.closing.is_cancelled());
        drop(newest);
        assert!(!all.evict(Port::Redis));
    }

    #[test]
    fn the_ports_share_the_files_and_excess_connections_are_bounded() {
        let all = Connections::with_files(1_024);
        let [http, redis, quic] =
            [Port::Http, Port::Redis, Port::Quic].map(|port| fill(&all, port));
        assert_eq!(http.len() + redis.len(), all.limits.sockets);
        assert!(!redis.is_empty() && quic.len() > 1_024);
        let mut excess = Vec::new();
        while all.socket_available(Port::Http).now_or_never().is_some() {
            excess.push(all.admit_local(Port::Http));
        }
        assert_eq!(excess.len(), all.limits.spare);
    }

    #[test]
    fn only_idle_connections_stop_growing_while_memory_is_short() {
        let all = Connections::with_files(1 << 20);
        all.set_short_of_memory(true);
        assert_eq!(fill(&all, Port::Http).len(), all.limits.of(Port::Http));
        let _idle: Vec<_> = (0..2 * ALWAYS_ADMITTED)
            .map(|_| all.admit_local(Port::Http))
            .collect();
        assert_eq!(all.served(Port::Http), ALWAYS_ADMITTED);
    }
}
