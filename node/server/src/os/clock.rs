//! The only clock of the server. The node gets its time from here.

use std::time::{Instant as StdInstant, SystemTime, UNIX_EPOCH};

use quorate_core::effect::api::Moment;
use quorate_gossip::Instant;

/// A clock that counts from the start of the node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    start: StdInstant,
}

impl Clock {
    pub(crate) fn start() -> Self {
        Self {
            start: StdInstant::now(),
        }
    }

    /// The monotonic time and the wall-clock time.
    pub(crate) fn now(self) -> Moment {
        let wall = SystemTime::now().duration_since(UNIX_EPOCH);
        Moment {
            mono: self.mono(),
            wall_ms: wall.map_or(0, |wall| {
                u64::try_from(wall.as_millis()).unwrap_or(u64::MAX)
            }),
        }
    }

    /// The monotonic time.
    pub(crate) fn mono(self) -> Instant {
        let nanos = self.start.elapsed().as_nanos();
        Instant::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }

    /// Converts an instant of the node's clock to a tokio instant, for timers.
    pub(crate) fn to_tokio_instant(self, instant: Instant) -> tokio::time::Instant {
        (self.start + instant.since(Instant::START)).into()
    }
}
