//! The settings that trade the guarantees of Redis against what a cluster can do.

use serde::{Deserialize, Serialize};

/// What `MULTI` does with several keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RedisMulti {
    /// Refuses the transaction. The default, because the application may rely on atomicity.
    #[default]
    #[serde(rename = "refuse")]
    Reject,
    /// Runs the commands in order. Others may see a part of them, and a failure may leave a part.
    InOrder,
}

/// Whether the writes of one Redis connection to different keys may overtake each other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RedisPipeline {
    /// They take effect in order, as in Redis. Each waits for the one before.
    #[default]
    InOrder,
    /// They run at the same time. Only the commands on one key keep their order.
    Parallel,
}

/// Scripts are on by default, because the libraries for locks and rate limits need them.
pub(super) const fn default_scripts() -> bool {
    true
}
