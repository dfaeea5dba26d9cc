//! Hybrid logical clock (HLC) timestamps, for last-write-wins buckets.
//!
//! The upper 48 bits are Unix milliseconds, and the lower 16 bits a counter. The counter keeps a node's
//! timestamps distinct, and gives every timestamp an immediate successor. `cluster::hybrid_clock` issues
//! timestamps, and decides which ones to accept from other nodes.

use std::fmt;

use serde::{Deserialize, Serialize};

/// How many low bits of a timestamp hold the logical counter.
const COUNTER_BITS: u32 = 16;

/// A hybrid logical timestamp, which decides which of two writes is the last. Never taken from clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct HlcTimestamp(u64);

impl HlcTimestamp {
    /// Returns the lowest timestamp within the Unix millisecond `ms`.
    #[must_use]
    pub const fn from_unix_ms(ms: u64) -> Self {
        let most = u64::MAX >> COUNTER_BITS;
        Self(if ms < most { ms } else { most } << COUNTER_BITS)
    }

    /// Makes a timestamp from the number that [`get`](Self::get) returned.
    #[must_use]
    pub const fn new(raw: u64) -> Self {
        Self(raw)
    }

    /// The timestamp as a number, for encoding.
    #[must_use]
    pub const fn get(self) -> u64 {
        self.0
    }

    /// The Unix milliseconds of the timestamp.
    #[must_use]
    pub const fn unix_ms(self) -> u64 {
        self.0 >> COUNTER_BITS
    }

    /// Returns the next higher timestamp. If the logical counter overflows, it is in the next millisecond.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

impl fmt::Display for HlcTimestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counter = self.0 & (u64::MAX >> (64 - COUNTER_BITS));
        write!(f, "{}.{counter}", self.unix_ms())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_order_by_time_then_counter() {
        let timestamp = HlcTimestamp::from_unix_ms(1_700_000_000_000);
        assert!(timestamp < timestamp.next());
        assert!(timestamp.next() < HlcTimestamp::from_unix_ms(1_700_000_000_001));
        assert_eq!(timestamp.next().unix_ms(), 1_700_000_000_000);
        assert_eq!(timestamp.next().to_string(), "1700000000000.1");
    }
}
