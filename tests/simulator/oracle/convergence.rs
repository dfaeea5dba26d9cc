//! P5, W10: when faults end, the replicas of every key become identical within a bounded time.
//!
//! Nobody needs to read the keys: the comparison of Merkle trees repairs stale replicas. Versions
//! and version vectors must be equal. The operation ids that a record remembers may differ.

use super::{CheckResult, Violation};

const GUARANTEE: &str = "convergence (P5, W10)";

/// How long replicas may take to become identical after all faults have ended, in simulated nanoseconds.
pub const RECOVERY_MAX: u64 = 60_000_000_000;

/// Reports that the replicas of a key still differ after `RECOVERY_MAX`.
pub fn replicas_differ(key: u32, detail: &str, at: u64) -> CheckResult {
    let detail = format!("the replicas of key {key} still differ: {detail}");
    Err(Violation::new(GUARANTEE, at, detail))
}

/// Reports that the cluster does not respond, although all faults have ended.
pub fn cluster_unresponsive(detail: &str, at: u64) -> CheckResult {
    Err(Violation::new(GUARANTEE, at, detail.to_owned()))
}
