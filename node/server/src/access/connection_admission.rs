//! Decides which connections a node keeps when there are too many.
//!
//! A new connection is *unauthenticated*, and counts against its source address. Unauthenticated connections
//! may use all free sockets plus a few spare ones, so a burst from one address succeeds, and clients can
//! still log in on a full port. When sockets run out, the address with the most connections loses its oldest.
//!
//! After login, the connection *claims* a slot for its user. On a full port, it evicts a connection of the
//! user with the most connections, until both have equally many. Fairness requires eviction because the file
//! limit, unlike a memory pool (`memory/pool.rs`), cannot be exceeded. Cluster members need no slot.
//!
//! This module reads no clock and closes no socket. It only signals the connection's task.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv6Addr},
    sync::Arc,
    time::Duration,
};

use rustc_hash::FxHashMap;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::connection_limits::{ConnectionLimits, PortKind};

/// An unauthenticated connection is asked to close after this time.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// A connection that is still open this long after `LOGIN_TIMEOUT` is aborted.
const LOGIN_TIMEOUT_ABORT_DELAY: Duration = Duration::from_secs(2);
/// How many times a busy node may pause a login timer: once for the handshake, once for the first request.
const LOGIN_TIMER_PAUSES_MAX: u8 = 2;
/// An address with up to this many unauthenticated connections is not suspected of a flood.
const PER_ADDRESS_FLOOD_THRESHOLD: usize = 8;
/// The minimum time that a connection gets to authenticate, even on a full port. Without this grace period,
/// the connections of a burst would only evict each other.
const UNAUTHENTICATED_EVICTION_GRACE: Duration = Duration::from_secs(1);
/// The grace period of TCP connections beyond `PER_ADDRESS_FLOOD_THRESHOLD`. Short, because others wait in
/// the backlog.
const FLOOD_EVICTION_GRACE: Duration = Duration::from_millis(100);
/// A user's new HTTP connection does not replace one that was used within this time, because its client
/// would only reconnect.
const EVICTABLE_IDLE_TIME: Duration = Duration::from_secs(1);
/// This many idle connections, unauthenticated ones, and waiters are admitted even while memory is short.
const LOW_MEMORY_CONNECTIONS_MAX: usize = 1_024;

/// A port has no slot for another connection of this user.
#[derive(Debug, thiserror::Error)]
#[error("this node cannot accept more connections from this user: close some, or use another node")]
pub struct PortFull;

/// Identifies a connection for as long as the process runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct ConnectionId(u64);

/// The signals that make a connection's task close the connection.
#[derive(Clone, Debug)]
pub(super) struct CloseSignals {
    /// Asks for an orderly close.
    pub(super) closing: CancellationToken,
    /// Requires the socket to be dropped immediately. Also cancels `closing`.
    pub(super) aborted: CancellationToken,
}

/// The address or user against whose quota a connection counts.
#[derive(Debug)]
enum ConnectionQuotaOwner {
    Address,
    User(Arc<str>),
    /// The connection belongs to a cluster member, or has been aborted.
    Exempt,
}

#[derive(Debug)]
struct AdmittedConnection {
    port: PortKind,
    network: IpAddr,
    account: ConnectionQuotaOwner,
    /// The number of requests and responses in progress.
    busy_count: usize,
    /// When the login timer started or, after login, when the connection was last used.
    since: Instant,
    timer_pauses: u8,
    /// Since when the login timer is paused.
    paused_since: Option<Instant>,
    signals: CloseSignals,
}

/// The order in which the connections of one account are evicted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct EvictionRank {
    is_busy: bool,
    since: Instant,
    id: ConnectionId,
}

/// Connections grouped by source address or by user, each group in eviction order.
#[derive(Debug)]
struct ConnectionsByQuotaOwner<K> {
    ranks: BTreeMap<K, BTreeSet<EvictionRank>>,
    total: usize,
    idle: usize,
}

#[derive(Debug, Default)]
struct PortConnections {
    open_count: usize,
    addresses: ConnectionsByQuotaOwner<IpAddr>,
    users: ConnectionsByQuotaOwner<Arc<str>>,
}

/// Admission control for the connections of all ports.
#[derive(Debug)]
pub(super) struct AdmissionControl {
    limits: ConnectionLimits,
    last_id: u64,
    admitted: FxHashMap<ConnectionId, AdmittedConnection>,
    ports: [PortConnections; 3],
    /// True while the process is close to the limit of the `memory` setting.
    pub(super) is_short_of_memory: bool,
}

impl AdmissionControl {
    pub(super) fn new(limits: ConnectionLimits) -> Self {
        Self {
            limits,
            last_id: 0,
            admitted: FxHashMap::default(),
            ports: Default::default(),
            is_short_of_memory: false,
        }
    }

    const fn port_connections(&self, port: PortKind) -> &PortConnections {
        &self.ports[port as usize]
    }

    pub(super) const fn authenticated_count(&self, port: PortKind) -> usize {
        self.port_connections(port).users.total
    }

    pub(super) const fn unauthenticated_count(&self, port: PortKind) -> usize {
        self.port_connections(port).addresses.total
    }

    pub(super) const fn is_at_low_memory_limit(&self, present: usize) -> bool {
        present >= LOW_MEMORY_CONNECTIONS_MAX && self.is_short_of_memory
    }

    /// Returns the user against whose quota the connection counts.
    pub(super) fn user_of_connection(&self, id: ConnectionId) -> Option<&Arc<str>> {
        match &self.admitted[&id].account {
            ConnectionQuotaOwner::User(name) => Some(name),
            ConnectionQuotaOwner::Address | ConnectionQuotaOwner::Exempt => None,
        }
    }

    pub(super) fn is_busy(&self, id: ConnectionId) -> bool {
        self.admitted[&id].busy_count > 0
    }

    /// True if a TCP port may accept a connection now. Otherwise tries to free a socket.
    pub(super) fn make_room_for_socket(&mut self, port: PortKind, now: Instant) -> bool {
        let full_ports = self.ports_out_of_sockets(port);
        if let Some((count, oldest)) =
            self.top_eviction_candidate(full_ports, |port| &port.addresses)
        {
            let grace = if count > PER_ADDRESS_FLOOD_THRESHOLD {
                FLOOD_EVICTION_GRACE
            } else {
                UNAUTHENTICATED_EVICTION_GRACE
            };
            if oldest.since + grace <= now {
                self.abort_connection(oldest.id);
            }
        }
        full_ports.is_empty()
    }

    /// Returns whether a QUIC handshake may begin. May abort an unauthenticated connection to allow it.
    pub(super) fn make_room_for_handshake(&mut self, address: IpAddr, now: Instant) -> bool {
        let full_ports = self.ports_out_of_sockets(PortKind::Quic);
        let Some((count, oldest)) = self.top_eviction_candidate(full_ports, |port| &port.addresses)
        else {
            return true;
        };
        let own = self
            .port_connections(PortKind::Quic)
            .addresses
            .ranks
            .get(&ipv4_or_ipv6_prefix(address))
            .map_or(0, BTreeSet::len);
        let replaces = own < count.min(PER_ADDRESS_FLOOD_THRESHOLD)
            || oldest.since + UNAUTHENTICATED_EVICTION_GRACE <= now;
        if replaces {
            self.abort_connection(oldest.id);
        }
        replaces
    }

    /// Returns the ports that compete with `port` for sockets, or an empty slice if a socket is free.
    fn ports_out_of_sockets(&self, port: PortKind) -> &'static [PortKind] {
        let spare = self.limits.extra_unauthenticated_slots(port);
        let sockets = self.port_connections(PortKind::Http).open_count
            + self.port_connections(PortKind::Redis).open_count;
        if self.port_connections(port).open_count >= self.limits.max_for_port(port) + spare
            || self.is_at_low_memory_limit(self.unauthenticated_count(port))
        {
            port.as_slice()
        } else if port != PortKind::Quic && sockets >= self.limits.sockets + 2 * spare {
            PortKind::TCP_PORTS
        } else {
            &[]
        }
    }

    /// Returns the ports that compete with `port` for user slots, or an empty slice if a slot is free.
    fn ports_out_of_user_slots(&self, port: PortKind) -> &'static [PortKind] {
        let users = &self.port_connections(port).users;
        let sockets =
            self.authenticated_count(PortKind::Http) + self.authenticated_count(PortKind::Redis);
        if users.total >= self.limits.max_for_port(port)
            || (port == PortKind::Http && self.is_at_low_memory_limit(users.idle))
        {
            port.as_slice()
        } else if port != PortKind::Quic && sockets >= self.limits.sockets {
            PortKind::TCP_PORTS
        } else {
            &[]
        }
    }

    /// Finds the account with the most connections on `ports`. Returns its count and its next eviction
    /// victim.
    fn top_eviction_candidate<K: Ord>(
        &self,
        ports: &[PortKind],
        accounts: impl Fn(&PortConnections) -> &ConnectionsByQuotaOwner<K>,
    ) -> Option<(usize, EvictionRank)> {
        let all = ports
            .iter()
            .flat_map(|port| accounts(self.port_connections(*port)).eviction_candidates());
        all.max_by_key(|(count, first)| (*count, std::cmp::Reverse(*first)))
    }

    /// Adds an unauthenticated connection.
    pub(super) fn add_connection(
        &mut self,
        port: PortKind,
        address: IpAddr,
        now: Instant,
    ) -> (ConnectionId, CloseSignals) {
        self.last_id += 1;
        let id = ConnectionId(self.last_id);
        let aborted = CancellationToken::new();
        let signals = CloseSignals { closing: aborted.child_token(), aborted };
        let admitted = AdmittedConnection {
            port,
            network: ipv4_or_ipv6_prefix(address),
            account: ConnectionQuotaOwner::Address,
            busy_count: 0,
            since: now,
            timer_pauses: 0,
            paused_since: None,
            signals: signals.clone(),
        };
        self.ports[port as usize].insert(id, &admitted);
        self.admitted.insert(id, admitted);
        (id, signals)
    }

    pub(super) fn remove_connection(&mut self, id: ConnectionId) {
        if let Some(admitted) = self.admitted.remove(&id) {
            self.ports[admitted.port as usize].remove(id, &admitted);
        }
    }

    /// Counts a connection against the quota of `user`. If it already has another user's slot, it reuses
    /// that.
    pub(super) fn admit_as_user(
        &mut self,
        id: ConnectionId,
        user: &str,
        now: Instant,
    ) -> Result<(), PortFull> {
        let admitted = &self.admitted[&id];
        match &admitted.account {
            ConnectionQuotaOwner::User(name) if **name == *user => return Ok(()),
            ConnectionQuotaOwner::User(_) => {}
            ConnectionQuotaOwner::Address => self.make_room_for_user(admitted.port, user, now)?,
            ConnectionQuotaOwner::Exempt => return Err(PortFull),
        }
        self.update_connection(id, |admitted| {
            admitted.account = ConnectionQuotaOwner::User(user.into());
            admitted.since = now;
        });
        Ok(())
    }

    fn make_room_for_user(
        &mut self,
        port: PortKind,
        user: &str,
        now: Instant,
    ) -> Result<(), PortFull> {
        let full = self.ports_out_of_user_slots(port);
        let Some((most, first)) = self.top_eviction_candidate(full, |port| &port.users) else {
            return Ok(());
        };
        let user_ranks =
            full.iter().filter_map(|port| self.port_connections(*port).users.ranks.get(user));
        let own: usize = user_ranks.map(BTreeSet::len).sum();
        let evicted = if most > own + 1 {
            first
        } else {
            // Only HTTP clients expect that an idle connection closes.
            let eviction_candidates = self.port_connections(port).users.eviction_candidates();
            let own = self.port_connections(port).users.ranks.get(user).map_or(0, BTreeSet::len);
            let longest = eviction_candidates
                .filter(|(count, _)| *count >= own)
                .map(|(_, first)| first)
                .min();
            longest
                .filter(|first| {
                    port == PortKind::Http
                        && !first.is_busy
                        && first.since + EVICTABLE_IDLE_TIME <= now
                })
                .ok_or(PortFull)?
        };
        if evicted.is_busy {
            self.abort_connection(evicted.id);
        } else {
            self.mark_unauthenticated(evicted.id, now);
            self.admitted[&evicted.id].signals.closing.cancel();
        }
        Ok(())
    }

    /// Makes a connection unauthenticated again, so that the login timeout aborts it if it is slow to close.
    pub(super) fn mark_unauthenticated(&mut self, id: ConnectionId, now: Instant) {
        self.update_connection(id, |admitted| {
            admitted.account = ConnectionQuotaOwner::Address;
            admitted.since = now;
        });
    }

    /// Exempts the connection of a cluster member from all limits.
    pub(super) fn exempt_from_limits(&mut self, id: ConnectionId) {
        self.update_connection(id, |admitted| {
            admitted.account = ConnectionQuotaOwner::Exempt;
        });
    }

    /// Adds `change` to the requests and responses in progress on a connection.
    pub(super) fn adjust_in_flight_count(&mut self, id: ConnectionId, change: isize, now: Instant) {
        self.update_connection(id, |admitted| {
            admitted.busy_count = admitted.busy_count.saturating_add_signed(change);
            // Requests without a token must not extend the time to authenticate.
            if let ConnectionQuotaOwner::User(_) = admitted.account {
                admitted.since = now;
            }
        });
    }

    /// Pauses the login timer of an unauthenticated connection, because the node makes it wait.
    pub(super) fn pause_login_timer(&mut self, id: ConnectionId, now: Instant) {
        self.update_connection(id, |admitted| {
            if admitted.timer_pauses < LOGIN_TIMER_PAUSES_MAX {
                admitted.timer_pauses += 1;
                admitted.paused_since = Some(now);
            }
        });
    }

    pub(super) fn resume_login_timer(&mut self, id: ConnectionId, now: Instant) {
        self.update_connection(id, |admitted| {
            if let Some(began) = admitted.paused_since.take() {
                admitted.since += now - began;
            }
        });
    }

    /// Closes the connections that have not authenticated in time.
    pub(super) fn expire_unauthenticated(&self, now: Instant) {
        let unauthenticated =
            self.ports.iter().flat_map(|port| port.addresses.ranks.values().flatten());
        for rank in unauthenticated.filter(|rank| rank.since + LOGIN_TIMEOUT <= now) {
            let AdmittedConnection { signals, paused_since: None, .. } = &self.admitted[&rank.id]
            else {
                continue;
            };
            // Never abort in the first pass: after a process stall, a login may still be waiting to be read.
            if signals.closing.is_cancelled()
                && rank.since + LOGIN_TIMEOUT + LOGIN_TIMEOUT_ABORT_DELAY <= now
            {
                signals.aborted.cancel();
            }
            signals.closing.cancel();
        }
    }

    fn abort_connection(&mut self, id: ConnectionId) {
        self.update_connection(id, |admitted| {
            let AdmittedConnection { port, network, account, .. } = &*admitted;
            tracing::debug!(?port, %network, ?account, "connection aborted");
            admitted.account = ConnectionQuotaOwner::Exempt;
            admitted.signals.aborted.cancel();
        });
    }

    fn update_connection(
        &mut self,
        id: ConnectionId,
        change: impl FnOnce(&mut AdmittedConnection),
    ) {
        let admitted = self.admitted.get_mut(&id).expect("an id is not used after its close");
        let port = &mut self.ports[admitted.port as usize];
        port.remove(id, admitted);
        change(admitted);
        port.insert(id, admitted);
    }
}

impl AdmittedConnection {
    const fn eviction_rank(&self, id: ConnectionId) -> EvictionRank {
        EvictionRank {
            is_busy: self.busy_count > 0 && matches!(self.account, ConnectionQuotaOwner::User(_)),
            since: self.since,
            id,
        }
    }
}

impl PortConnections {
    fn insert(&mut self, id: ConnectionId, admitted: &AdmittedConnection) {
        self.open_count += 1;
        match &admitted.account {
            ConnectionQuotaOwner::Address => {
                self.addresses.insert(admitted.network, admitted.eviction_rank(id));
            }
            ConnectionQuotaOwner::User(name) => {
                self.users.insert(name.clone(), admitted.eviction_rank(id));
            }
            ConnectionQuotaOwner::Exempt => {}
        }
    }

    fn remove(&mut self, id: ConnectionId, admitted: &AdmittedConnection) {
        self.open_count -= 1;
        match &admitted.account {
            ConnectionQuotaOwner::Address => {
                self.addresses.remove(&admitted.network, admitted.eviction_rank(id));
            }
            ConnectionQuotaOwner::User(name) => self.users.remove(name, admitted.eviction_rank(id)),
            ConnectionQuotaOwner::Exempt => {}
        }
    }
}

impl<K> Default for ConnectionsByQuotaOwner<K> {
    fn default() -> Self {
        Self { ranks: BTreeMap::new(), total: 0, idle: 0 }
    }
}

impl<K: Ord> ConnectionsByQuotaOwner<K> {
    fn insert(&mut self, key: K, rank: EvictionRank) {
        self.ranks.entry(key).or_default().insert(rank);
        self.total += 1;
        self.idle += usize::from(!rank.is_busy);
    }

    fn remove(&mut self, key: &K, rank: EvictionRank) {
        let ranks = self.ranks.get_mut(key).expect("a connection is in its account");
        ranks.remove(&rank);
        if ranks.is_empty() {
            self.ranks.remove(key);
        }
        self.total -= 1;
        self.idle -= usize::from(!rank.is_busy);
    }

    /// Returns each account's connection count and next eviction victim.
    fn eviction_candidates(&self) -> impl Iterator<Item = (usize, EvictionRank)> {
        self.ranks.values().filter_map(|ranks| Some((ranks.len(), *ranks.first()?)))
    }
}

/// Returns the address used for quotas. For IPv6 this is the /64 prefix, within which a host can choose
/// freely.
const fn ipv4_or_ipv6_prefix(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => IpAddr::V6(Ipv6Addr::from_bits(address.to_bits() >> 64 << 64)),
        address @ IpAddr::V4(_) => address,
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::memory::budget::MemoryBudget;

    const IPV4_CLIENT: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
    const IPV6_CLIENT: IpAddr = IpAddr::V6(Ipv6Addr::LOCALHOST);

    fn with_file_limit(files: usize) -> (AdmissionControl, Instant) {
        let budget = MemoryBudget::new(None, None).unwrap();
        (AdmissionControl::new(ConnectionLimits::new(budget, files)), Instant::now())
    }

    /// Opens connections of a user until one is rejected.
    fn fill_port(
        all: &mut AdmissionControl,
        port: PortKind,
        user: &str,
        now: Instant,
    ) -> Vec<(ConnectionId, CloseSignals)> {
        let open = || {
            let (id, signals) = all.add_connection(port, IPV4_CLIENT, now);
            all.admit_as_user(id, user, now).inspect_err(|_| all.remove_connection(id)).ok()?;
            Some((id, signals))
        };
        std::iter::from_fn(open).collect()
    }

    #[test]
    fn port_at_connection_limit_gives_half_of_its_connections_to_second_user() {
        for port in [PortKind::Http, PortKind::Redis, PortKind::Quic] {
            let (mut all, now) = with_file_limit(1_024);
            let limit = all.limits.max_for_port(port);
            let first = fill_port(&mut all, port, "first", now);
            assert_eq!(first.len(), limit);
            assert_eq!(fill_port(&mut all, port, "second", now).len(), limit / 2);
            assert!(fill_port(&mut all, port, "first", now).is_empty());
            let closed = first.iter().filter(|(_, signals)| signals.closing.is_cancelled());
            assert_eq!((closed.count(), all.authenticated_count(port)), (limit / 2, limit));
        }
    }

    #[test]
    fn user_evicts_only_own_idle_http_connections() {
        let (mut all, now) = with_file_limit(1_024);
        let open = fill_port(&mut all, PortKind::Http, "user", now);
        all.adjust_in_flight_count(open[0].0, 1, now);
        assert_eq!(
            fill_port(&mut all, PortKind::Http, "user", now + EVICTABLE_IDLE_TIME).len(),
            open.len() - 1
        );
        assert!(!open[0].1.closing.is_cancelled());
        assert!(open[1].1.closing.is_cancelled() && !open[1].1.aborted.is_cancelled());
    }

    #[test]
    fn socket_shortage_evicts_address_with_most_connections() {
        let (mut all, now) = with_file_limit(1_024);
        let (_, other_client) = all.add_connection(PortKind::Http, IPV6_CLIENT, now);
        let (id, oldest) = all.add_connection(PortKind::Redis, IPV4_CLIENT, now);
        for port in [PortKind::Redis, PortKind::Http] {
            while all.make_room_for_socket(port, now) {
                all.add_connection(port, IPV4_CLIENT, now);
            }
        }
        assert_eq!(
            all.admitted.len(),
            all.limits.sockets + 2 * all.limits.extra_unauthenticated_slots(PortKind::Http)
        );
        assert!(!oldest.closing.is_cancelled());
        assert!(!all.make_room_for_socket(PortKind::Http, now + UNAUTHENTICATED_EVICTION_GRACE));
        assert!(oldest.aborted.is_cancelled() && !other_client.closing.is_cancelled());
        all.remove_connection(id);
        assert!(all.make_room_for_socket(PortKind::Http, now + UNAUTHENTICATED_EVICTION_GRACE));
    }

    #[test]
    fn handshake_flood_blocks_only_own_address_briefly() {
        let (mut all, now) = with_file_limit(1_024);
        fill_port(&mut all, PortKind::Quic, "user", now);
        while all.make_room_for_handshake(IPV4_CLIENT, now) {
            all.add_connection(PortKind::Quic, IPV4_CLIENT, now);
        }
        assert_eq!(
            all.unauthenticated_count(PortKind::Quic),
            all.limits.extra_unauthenticated_slots(PortKind::Quic)
        );
        assert!(
            all.make_room_for_handshake(IPV6_CLIENT, now)
                && all.make_room_for_handshake(IPV4_CLIENT, now + UNAUTHENTICATED_EVICTION_GRACE)
        );
    }

    #[test]
    fn requests_do_not_extend_login_timeout() {
        let (mut all, now) = with_file_limit(1_024);
        let [unauthenticated_client, user, member] =
            [(); 3].map(|()| all.add_connection(PortKind::Quic, IPV4_CLIENT, now));
        all.admit_as_user(user.0, "user", now).unwrap();
        all.exempt_from_limits(member.0);
        all.adjust_in_flight_count(unauthenticated_client.0, 1, now + LOGIN_TIMEOUT);
        all.expire_unauthenticated(now + LOGIN_TIMEOUT);
        assert!(
            unauthenticated_client.1.closing.is_cancelled()
                && !unauthenticated_client.1.aborted.is_cancelled()
        );
        all.expire_unauthenticated(now + LOGIN_TIMEOUT + LOGIN_TIMEOUT_ABORT_DELAY);
        assert!(unauthenticated_client.1.aborted.is_cancelled());
        assert!(!user.1.closing.is_cancelled() && !member.1.closing.is_cancelled());
    }

    #[test]
    fn login_timeout_can_be_paused_at_most_twice_per_connection() {
        let (mut all, mut now) = with_file_limit(1_024);
        let (id, signals) = all.add_connection(PortKind::Http, IPV4_CLIENT, now);
        for is_closed in [false, false, true] {
            all.pause_login_timer(id, now);
            now += LOGIN_TIMEOUT;
            all.expire_unauthenticated(now);
            all.resume_login_timer(id, now);
            all.expire_unauthenticated(now);
            assert_eq!(signals.closing.is_cancelled(), is_closed);
        }
    }

    #[test]
    fn memory_shortage_limits_only_idle_connections() {
        let (mut all, now) = with_file_limit(1 << 20);
        all.is_short_of_memory = true;
        for _ in 0..2 {
            let idle = fill_port(&mut all, PortKind::Http, "user", now);
            assert_eq!(idle.len(), LOW_MEMORY_CONNECTIONS_MAX);
            for (id, _) in idle {
                all.adjust_in_flight_count(id, 1, now);
            }
        }
    }
}
