//! The operator's setting of how much time rebuilds, ring changes and hints get on a busy node.
//!
//! It is a last-write-wins register that spreads with the members' progress reports. It is no part of the
//! cluster configuration: a new epoch interrupts transfers, and needs a majority.

use serde::{Deserialize, Serialize};

/// A value of the setting. Of two values, the greater one wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TransferShare {
    /// When it was set, in unix milliseconds; always above the value that it has replaced.
    #[serde(rename = "stamp")]
    pub timestamp: u64,
    /// The least share of a node's time, 1 to 100.
    pub percent: u8,
}

impl Default for TransferShare {
    fn default() -> Self {
        Self {
            timestamp: 0,
            percent: 25,
        }
    }
}

impl TransferShare {
    /// The share in the governor's unit. It is in range, whatever a peer has sent.
    pub(crate) fn thousandths(self) -> u32 {
        u32::from(self.percent.clamp(1, 100)) * 10
    }
}
