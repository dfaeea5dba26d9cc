//! The operator's setting of how much time rebuilds, ring changes and hints get on a busy node.
//!
//! It is a last-write-wins register that spreads with the members' progress reports. It is not part of the
//! cluster configuration: a new epoch interrupts transfers, and needs a majority.

use serde::{Deserialize, Serialize};

/// The minimum share of a node's time for transfers. When two settings merge, the later timestamp wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TransferShare {
    /// When the share was set, in Unix milliseconds. Always above the timestamp of the previous setting.
    #[serde(rename = "stamp")]
    pub timestamp: u64,
    /// The minimum share of a node's time, from 1 to 100.
    pub percent: u8,
}

impl Default for TransferShare {
    fn default() -> Self {
        Self { timestamp: 0, percent: 25 }
    }
}

impl TransferShare {
    /// Returns the share in thousandths, clamped in case a peer has sent an invalid value.
    pub fn thousandths(self) -> u32 {
        u32::from(self.percent.clamp(1, 100)) * 10
    }
}
