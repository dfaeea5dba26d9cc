//! Settings that relax guarantees of Redis which are costly or impossible in a cluster.

use serde::{Deserialize, Serialize};

/// How to handle a `MULTI` transaction that spans several keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MultiKeyTransactionPolicy {
    /// Rejects the transaction. The default, because the application may rely on atomicity.
    #[default]
    #[serde(rename = "refuse")]
    Reject,
    /// Runs the commands in order, without atomicity or isolation: a failure may leave only some applied.
    InOrder,
}

/// Whether the writes of one Redis connection to different keys may overtake each other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PipelineOrdering {
    /// Writes take effect in order, as in Redis. Each waits for the previous one.
    #[default]
    InOrder,
    /// Writes run concurrently. Only commands on the same key keep their order.
    Parallel,
}

/// Scripts are on by default, because the libraries for locks and rate limits need them.
pub(super) const fn default_scripts() -> bool {
    true
}
