//! Decides which HTTP connections stay open when there are too many.
//!
//! A new connection replaces the one that has been idle longest. If none is idle, the server accepts a
//! few more connections that may request only health and metrics, so that monitoring always works.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The maximum number of connections that may send any kind of request (limit `http_connections`).
pub(super) const CONNECTIONS_MAX: usize = 256;
/// The number of extra connections beyond the limit, which may request only health checks and metrics.
const RESERVED: usize = 16;
/// A connection must be idle for at least this long before it is closed to make room for a new one.
const IDLE_MIN: Duration = Duration::from_secs(1);

/// All open connections.
#[derive(Clone, Debug, Default)]
pub(super) struct Connections(Arc<Mutex<ConnectionTable>>);

#[derive(Debug, Default)]
struct ConnectionTable {
    next: u64,
    open: BTreeMap<u64, Arc<Activity>>,
}

/// Tracks whether one HTTP connection is busy or idle, and since when.
#[derive(Debug)]
pub(super) struct Activity {
    /// The number of requests and answers in progress, and when that number last changed.
    work: Mutex<(usize, Instant)>,
    evicted: CancellationToken,
    /// Whether the connection may request only health and metrics.
    pub(super) reserved: bool,
}

/// A guard that marks an HTTP connection as busy, and so protects it from eviction, until it is dropped.
#[derive(Debug)]
pub(super) struct Busy(Arc<Activity>);

/// The slot of one connection in the table. Dropping it frees the slot.
#[derive(Debug)]
pub(super) struct ConnectionSlot {
    connections: Connections,
    number: u64,
    pub(super) activity: Arc<Activity>,
}

impl Connections {
    fn table(&self) -> MutexGuard<'_, ConnectionTable> {
        self.0.lock().expect("a panic ends the process")
    }

    /// Returns a slot for a new connection, or `None` if every connection is busy and the slots
    /// reserved for health and metrics are taken.
    pub(super) fn admit(&self) -> Option<ConnectionSlot> {
        let mut table = self.table();
        if table.open.len() >= CONNECTIONS_MAX {
            table.evict(IDLE_MIN);
        }
        if CONNECTIONS_MAX + RESERVED <= table.open.len() {
            table.evict(Duration::ZERO);
        }
        let open = table.open.len();
        if CONNECTIONS_MAX + RESERVED <= open {
            return None;
        }
        table.next += 1;
        let (number, reserved) = (table.next, CONNECTIONS_MAX <= open);
        let activity = Arc::new(Activity::new(reserved));
        table.open.insert(number, activity.clone());
        Some(ConnectionSlot {
            connections: self.clone(),
            number,
            activity,
        })
    }

    /// Closes the connection that has been idle longest, to free a file descriptor for example.
    pub(super) fn make_room(&self) {
        self.table().evict(Duration::ZERO);
    }
}

impl ConnectionTable {
    /// Closes the connection that has been idle longest, if it has been idle for at least
    /// `idle_min`.
    fn evict(&mut self, idle_min: Duration) {
        let idle = self.open.iter();
        let idle = idle.filter_map(|(number, activity)| Some((activity.idle_since()?, *number)));
        if let Some((since, number)) = idle.min()
            && idle_min <= since.elapsed()
            && let Some(activity) = self.open.remove(&number)
        {
            activity.evicted.cancel();
        }
    }
}

impl Activity {
    pub(super) fn new(reserved: bool) -> Self {
        Self {
            reserved,
            work: Mutex::new((0, Instant::now())),
            evicted: CancellationToken::new(),
        }
    }

    pub(super) fn begin(self: &Arc<Self>) -> Busy {
        self.change(|count| count + 1);
        Busy(self.clone())
    }

    /// Waits until the connection is evicted to make room for a new one.
    pub(super) async fn evicted(&self) {
        self.evicted.cancelled().await;
    }

    fn idle_since(&self) -> Option<Instant> {
        let (count, since) = *self.work.lock().expect("a panic ends the process");
        (count == 0).then_some(since)
    }

    fn change(&self, count: impl FnOnce(usize) -> usize) {
        let mut work = self.work.lock().expect("a panic ends the process");
        *work = (count(work.0), Instant::now());
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        self.0.change(|count| count - 1);
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.connections.table().open.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_idle_connection_gives_way() {
        let connections = Connections::default();
        let mut places: Vec<ConnectionSlot> = (0..CONNECTIONS_MAX)
            .map(|_| connections.admit().unwrap())
            .collect();
        let _busy = places[0].activity.begin();
        for (place, idle) in places.iter().zip([9, 0, 5, 7, 2]) {
            place.activity.work.lock().unwrap().1 -= IDLE_MIN * idle;
        }
        let new = connections.admit().unwrap();
        assert!(!new.activity.reserved);
        let evicted = |place: &ConnectionSlot| place.activity.evicted.is_cancelled();
        let gone: Vec<usize> = (0..places.len())
            .filter(|at| evicted(&places[*at]))
            .collect();
        assert_eq!(gone, [3]);
        // Dropping the slot of an evicted connection must not free a second slot.
        places.remove(3);
        assert_eq!(connections.table().open.len(), CONNECTIONS_MAX);
    }

    #[test]
    fn health_has_places_while_every_connection_is_busy() {
        let connections = Connections::default();
        let admit = || {
            let place = connections.admit()?;
            let busy = place.activity.begin();
            Some((place, busy))
        };
        let all: Vec<_> = std::iter::from_fn(admit).collect();
        assert_eq!(all.len(), CONNECTIONS_MAX + RESERVED);
        let reserved = all.iter().filter(|(place, _)| place.activity.reserved);
        assert_eq!(reserved.count(), RESERVED);
    }
}
