//! Availability: a read succeeds whenever the receiving node can reach R healthy replicas of the key, and a
//! write whenever it can reach W. In a sloppy bucket, fallbacks substitute for dead or unreachable replicas,
//! but a read still needs one replica. In a write, they also substitute for replicas with a full disk. Three
//! seconds after a fault, requests must no longer wait for an unreachable replica. Only a replica may report
//! a key as absent.
//!
//! A node is *healthy* if its process runs and its disk works and has free space. It is *reachable* if
//! messages arrive in both directions. `expected_availability` tracks both. A rejection that names a limit
//! counts as overload rather than unavailability, except for a full disk, because other nodes have space.
//!
//! After all faults have ended, every key must be readable, however large its values are.

use quorate_wire::{ErrorBody, ErrorCode, GetReply, Limit};

use super::{CheckResult, Violation};

pub(crate) const GUARANTEE: &str = "availability";
/// A request that takes longer than this many nanoseconds counts as having waited for an unreachable node.
const STALL_THRESHOLD: u64 = 1_000_000_000;

/// A number of nodes: either the healthy nodes, or the nodes that a request needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeCount {
    /// The number of nodes, counting both the key's replicas and fallback nodes.
    pub nodes: usize,
    /// How many of these nodes are replicas of the key.
    pub replicas: usize,
}

impl NodeCount {
    /// Returns whether this count of healthy nodes reaches the `needed` count.
    #[must_use]
    pub const fn suffices(self, needed: Self) -> bool {
        needed.nodes <= self.nodes && needed.replicas <= self.replicas
    }
}

/// Returns whether an error says that too few nodes responded, or that they had no space.
#[must_use]
pub fn is_unavailable(error: &ErrorBody) -> bool {
    let no_space = error.limit == Some(Limit::DiskFull);
    matches!(error.code, ErrorCode::Unavailable | ErrorCode::UnknownOutcome)
        || (error.code == ErrorCode::Overloaded && no_space)
}

/// Reports that a key cannot be read although all faults have ended.
#[must_use]
pub fn unreadable_key(node: &str, key: u32, error: &ErrorBody, at: u64) -> Violation {
    let code = error.code.as_str();
    let message = &error.message;
    let detail = format!("{node} cannot read key {key} after all faults: {code}: {message}");
    Violation::new(GUARANTEE, at, detail)
}

/// Checks that a request did not wait for an unreachable node. The caller knows that enough nodes were
/// healthy, and that none was slow.
pub fn check_not_stalled(node: &str, key: u32, began: u64, at: u64) -> CheckResult {
    if at - began <= STALL_THRESHOLD {
        return Ok(());
    }
    let detail = format!("{node} took {} ns for a request for key {key}", at - began);
    Err(Violation::new(GUARANTEE, at, detail))
}

/// Checks that a read reports a key as absent only if a replica has responded.
pub fn check_absence(key: u32, reply: &GetReply, at: u64) -> CheckResult {
    if !reply.siblings.is_empty() || reply.responded > reply.fallbacks {
        return Ok(());
    }
    let detail = format!("key {key} is reported absent, but no replica has responded");
    Err(Violation::new(GUARANTEE, at, detail))
}

/// Checks that a request was rejected only because too few nodes were healthy.
pub fn check_rejection(
    node: &str,
    key: u32,
    healthy: NodeCount,
    needed: NodeCount,
    error: &ErrorBody,
    at: u64,
) -> CheckResult {
    if !healthy.suffices(needed) {
        return Ok(());
    }
    let detail = format!(
        "{node} rejected a request for key {key} that needs {needed:?}, with {healthy:?}: {}: {}",
        error.code.as_str(),
        error.message
    );
    Err(Violation::new(GUARANTEE, at, detail))
}
