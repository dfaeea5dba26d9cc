//! Resolves host names, and caches their addresses as a fallback for when DNS is slow or down.
//!
//! A cached address never expires, because a wrong one is harmless: nodes are identified by their
//! certificates. Each successful lookup replaces it.
//!
//! A lookup cannot be cancelled, and may block for many seconds. It therefore runs on a detached thread,
//! which delays neither runtime shutdown nor process exit. Only one lookup per name runs at a time, and a
//! result that arrives too late for one connection attempt is used by the next.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{SocketAddr, ToSocketAddrs as _},
    num::NonZeroUsize,
    sync::{LazyLock, Mutex, MutexGuard, PoisonError},
    thread,
    time::Duration,
};

use lru::LruCache;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

/// The capacity of the LRU cache of host names.
const CACHED_NAMES_MAX: NonZeroUsize = NonZeroUsize::new(4_096).expect("not zero");
/// How many of a name's cached addresses are kept when a fallback address is added.
const ADDRESSES_PER_NAME_MAX: usize = 7;
/// How long a lookup may take before cached addresses are used.
const LOOKUP_WAIT_IF_CACHED: Duration = Duration::from_millis(50);
/// How long the result of a lookup is reused.
const LOOKUP_TTL: Duration = Duration::from_secs(1);
/// A lookup that fails after this long counts as timed out. The system's resolver waits for at least a
/// second, and its errors do not tell a silent name server from an unreachable one.
const LOOKUP_TIMEOUT_MIN: Duration = Duration::from_millis(900);

/// Why DNS has not provided an address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DnsFailure {
    /// The lookup is still running.
    #[error("the DNS lookup has not finished (a name server is slow or down)")]
    Slow,
    /// The lookup has failed for this reason.
    #[error("DNS cannot resolve the host name ({0})")]
    Failed(String),
}

/// The cached addresses and the lookup state of one `HOST:PORT`.
#[derive(Clone, Debug, Default)]
pub(super) struct DnsCacheEntry {
    pub(super) addresses: Vec<SocketAddr>,
    /// Set if the latest lookup failed or is still running. `addresses` may then be empty or outdated.
    pub(super) failure: Option<DnsFailure>,
    /// When a lookup last ended.
    last_lookup_at: Option<Instant>,
    /// True if that lookup failed because no name server responded in time.
    has_timed_out: bool,
}

impl DnsCacheEntry {
    fn is_lookup_pending(&self) -> bool {
        self.failure == Some(DnsFailure::Slow)
    }

    /// Compares the addresses as sets, because name servers rotate their order.
    fn addresses_differ_from(&self, addresses: &[SocketAddr]) -> bool {
        self.addresses.iter().collect::<BTreeSet<_>>() != addresses.iter().collect()
    }
}

type NameCache = LruCache<String, watch::Sender<DnsCacheEntry>>;
type LookupFn = fn(&str) -> io::Result<Vec<SocketAddr>>;

/// A cache in front of the system's resolver. All names have the form `HOST:PORT`.
#[derive(Debug)]
pub struct Resolver {
    names: Mutex<NameCache>,
    changes: watch::Sender<()>,
    look_up: LookupFn,
}

impl Resolver {
    /// Returns the resolver that all connections of this process use.
    #[must_use]
    pub fn system() -> &'static Self {
        static SYSTEM: LazyLock<Resolver> =
            LazyLock::new(|| Resolver::new(|name| Ok(name.to_socket_addrs()?.collect())));
        &SYSTEM
    }

    fn new(look_up: LookupFn) -> Self {
        Self {
            names: Mutex::new(LruCache::new(CACHED_NAMES_MAX)),
            changes: watch::Sender::new(()),
            look_up,
        }
    }

    /// Returns the cached addresses of all names.
    #[must_use]
    pub fn cached_addresses(&self) -> BTreeMap<String, Vec<SocketAddr>> {
        self.lock_name_cache()
            .iter()
            .map(|(name, entry)| (name.clone(), entry.borrow().addresses.clone()))
            .collect()
    }

    /// Returns a channel that signals each change of [`cached_addresses`](Self::cached_addresses).
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Adds an address that is tried last, until a lookup of `name` succeeds. Does nothing if the latest
    /// lookup has succeeded, or if `name` is an IP address.
    pub fn add_fallback_address(&self, name: &str, address: SocketAddr) {
        let Some(entry) = self.get_or_create_entry(name) else {
            return;
        };
        let is_added = entry.send_if_modified(|cached| {
            let is_confirmed = cached.last_lookup_at.is_some() && cached.failure.is_none();
            if is_confirmed || cached.addresses.contains(&address) {
                return false;
            }
            cached.addresses.truncate(ADDRESSES_PER_NAME_MAX);
            cached.addresses.push(address);
            true
        });
        if is_added {
            self.changes.send_replace(());
        }
    }

    /// Waits until `name` has an address, for as long as the system's resolver takes.
    ///
    /// # Errors
    ///
    /// If the lookup fails and no address is cached.
    pub async fn wait_for_address(&self, name: &str) -> Result<(), DnsFailure> {
        let resolution = self.resolve(name).await;
        let failure = resolution.failure.filter(|_| resolution.addresses.is_empty());
        failure.map_or(Ok(()), Err)
    }

    /// Returns the addresses that a connection to `name` would try; empty if none is known.
    pub async fn addresses(&self, name: &str) -> Vec<SocketAddr> {
        self.resolve(name).await.addresses
    }

    /// Looks `name` up. Waits at most [`LOOKUP_WAIT_IF_CACHED`] if an address is cached.
    pub(super) async fn resolve(&self, name: &str) -> DnsCacheEntry {
        if let Some(entry) = self.get_or_create_entry(name) {
            self.start_lookup_if_due(name, &entry);
            let mut updates = entry.subscribe();
            drop(
                timeout(
                    LOOKUP_WAIT_IF_CACHED,
                    updates.wait_for(|cached| !cached.is_lookup_pending()),
                )
                .await,
            );
            let is_usable = |cached: &DnsCacheEntry| {
                !cached.is_lookup_pending() || !cached.addresses.is_empty()
            };
            if let Ok(cached) = updates.wait_for(is_usable).await {
                return cached.clone();
            }
        }
        self.cached_entry(name)
    }

    /// Like [`resolve`](Self::resolve), but repeats a lookup that times out while no address is cached. The
    /// caller's timeout thus applies instead of the system resolver's.
    pub(super) async fn resolve_with_retries(&self, name: &str) -> DnsCacheEntry {
        loop {
            let resolution = self.resolve(name).await;
            if !resolution.has_timed_out || !resolution.addresses.is_empty() {
                return resolution;
            }
            sleep(LOOKUP_TTL).await;
        }
    }

    /// Returns the cache entry for `name`, without starting a lookup.
    pub(super) fn cached_entry(&self, name: &str) -> DnsCacheEntry {
        match self.get_or_create_entry(name) {
            Some(entry) => entry.borrow().clone(),
            None => DnsCacheEntry {
                addresses: name.parse::<SocketAddr>().into_iter().collect(),
                ..DnsCacheEntry::default()
            },
        }
    }

    /// Returns the addresses of `HOST:PORT` that are known without a lookup.
    #[must_use]
    pub fn known_addresses(&self, name: &str) -> Vec<SocketAddr> {
        self.cached_entry(name).addresses
    }

    /// Waits until `name` has other addresses than `old`. Returns `None` immediately for an IP address.
    pub(super) async fn wait_for_address_change(
        &self,
        name: &str,
        old: &[SocketAddr],
    ) -> Option<DnsCacheEntry> {
        let mut updates = self.get_or_create_entry(name)?.subscribe();
        let moved = updates.wait_for(|cached| cached.addresses_differ_from(old)).await;
        moved.ok().as_deref().cloned()
    }

    /// Starts a lookup, unless one is running or has just ended.
    fn start_lookup_if_due(&self, name: &str, entry: &watch::Sender<DnsCacheEntry>) {
        let is_due = entry.send_if_modified(|cached| {
            if cached.is_lookup_pending()
                || cached.last_lookup_at.is_some_and(|at| at.elapsed() < LOOKUP_TTL)
            {
                return false;
            }
            cached.failure = Some(DnsFailure::Slow);
            true
        });
        if !is_due {
            return;
        }
        let began = Instant::now();
        let lookup = {
            let name = name.to_owned();
            let entry = entry.clone();
            let changes = self.changes.clone();
            let look_up = self.look_up;
            move || cache_lookup_result(look_up(&name), began, &entry, &changes)
        };
        if let Err(error) = thread::Builder::new().name("dns".to_owned()).spawn(lookup) {
            cache_lookup_result(Err(error), began, entry, &self.changes);
        }
    }

    /// Finds or creates the entry of a name. An IP address has none.
    fn get_or_create_entry(&self, name: &str) -> Option<watch::Sender<DnsCacheEntry>> {
        let new = || watch::Sender::new(DnsCacheEntry::default());
        let is_name = name.parse::<SocketAddr>().is_err();
        is_name.then(|| self.lock_name_cache().get_or_insert(name.to_owned(), new).clone())
    }

    fn lock_name_cache(&self) -> MutexGuard<'_, NameCache> {
        self.names.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn cache_lookup_result(
    result: io::Result<Vec<SocketAddr>>,
    began: Instant,
    entry: &watch::Sender<DnsCacheEntry>,
    changes: &watch::Sender<()>,
) {
    entry.send_modify(|cached| {
        cached.last_lookup_at = Some(Instant::now());
        cached.has_timed_out = result.is_err() && LOOKUP_TIMEOUT_MIN <= began.elapsed();
        match result {
            Ok(addresses) => {
                if cached.addresses_differ_from(&addresses) {
                    changes.send_replace(());
                }
                cached.addresses = addresses;
                cached.failure = None;
            }
            Err(error) => {
                let text = error.to_string();
                let why = text.trim_start_matches("failed to lookup address information: ");
                cached.failure = Some(DnsFailure::Failed(why.to_owned()));
            }
        }
    });
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Barrier,
        atomic::{AtomicU32, Ordering},
    };

    use futures_util::FutureExt as _;

    use super::*;

    const NAME: &str = "db:7400";

    fn address(host: u8) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, host], 7400))
    }

    #[tokio::test]
    async fn slow_dns_lookup_finishes_in_background_and_updates_cache() {
        static RESPONSE: Barrier = Barrier::new(2);
        let resolver = Resolver::new(|_| {
            RESPONSE.wait();
            Ok(vec![address(2)])
        });
        assert!(resolver.resolve(NAME).now_or_never().is_none());
        resolver.add_fallback_address(NAME, address(1));
        let old = resolver.resolve(NAME).await;
        assert_eq!(old.addresses, [address(1)]);
        assert_eq!(old.failure, Some(DnsFailure::Slow));

        let changes = resolver.changes();
        RESPONSE.wait();
        let new = resolver.wait_for_address_change(NAME, &old.addresses).await.unwrap();
        assert_eq!(new.failure, None);
        assert!(changes.has_changed().unwrap());
        resolver.add_fallback_address(NAME, address(3));
        assert_eq!(resolver.cached_addresses()[NAME], [address(2)]);
    }

    #[tokio::test]
    async fn only_dns_lookup_that_times_out_is_repeated() {
        static LOOKUPS: AtomicU32 = AtomicU32::new(0);
        let slow = Resolver::new(|_| {
            if LOOKUPS.fetch_add(1, Ordering::Relaxed) > 0 {
                return Ok(vec![address(1)]);
            }
            thread::sleep(LOOKUP_TIMEOUT_MIN);
            Err(io::Error::other("Try again"))
        });
        assert_eq!(slow.resolve_with_retries(NAME).await.addresses, [address(1)]);

        let unknown = Resolver::new(|_| Err(io::Error::other("unknown")));
        let failure = unknown.resolve_with_retries(NAME).await.failure;
        assert_eq!(failure, Some(DnsFailure::Failed("unknown".to_owned())));
    }

    #[tokio::test]
    async fn failed_dns_lookup_falls_back_to_cached_address() {
        let resolver = Resolver::new(|_| Err(io::Error::other("down")));
        let failure = DnsFailure::Failed("down".to_owned());
        assert_eq!(resolver.wait_for_address("other:1").await, Err(failure));
        resolver.add_fallback_address(NAME, address(1));
        for name in [NAME, "10.0.0.1:7400"] {
            assert_eq!(resolver.resolve(name).await.addresses, [address(1)]);
        }
    }
}
