//! P5, W10: when faults end, the replicas of every key become identical within a bounded time.
//!
//! Nobody needs to read the keys: the comparison of Merkle trees repairs stale replicas. Versions
//! and version vectors must be equal. The operation ids that a record remembers may differ.

use super::{Broken, CheckResult};

const PROMISE: &str = "convergence (P5, W10)";

/// How long replicas may take to become identical after all faults have ended, in simulated nanoseconds.
pub const RECOVERY_MAX: u64 = 60_000_000_000;

/// Reports that the replicas of a key still differ after `RECOVERY_MAX`.
pub fn differs(key: u32, detail: &str, at: u64) -> CheckResult {
    let detail = format!("the replicas of key {key} still differ: {detail}");
    Err(Broken::new(PROMISE, at, detail))
}

/// Reports that the cluster does not answer, although all faults have ended.
pub fn silent(detail: &str, at: u64) -> CheckResult {
    Err(Broken::new(PROMISE, at, detail.to_owned()))
}
