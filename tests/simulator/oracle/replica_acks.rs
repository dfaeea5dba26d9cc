//! P1, W8, W9: a node acknowledges a copy to another node only if that copy will last.
//!
//! If a new ring moves a key, a node does not acknowledge writes to it that arrived under an older
//! ring: the coordinator would count the wrong owners. A node acknowledges nothing before another
//! member has registered its process, because an old directory would be quarantined with everything in
//! it. A coordinator that knows of a lost directory does not count what that directory acknowledged,
//! nor what it has quarantined itself. The reply to a cleanup's digest is an acknowledgement too.

use quorate_ring::RingEpoch;

use super::Violation;

pub(crate) const GUARANTEE: &str = "receipts (P1, W8, W9)";

/// Reports that a replica acknowledges a write that arrived under an older ring, although the key has
/// moved since.
#[must_use]
pub fn acked_across_ring_change(
    node: &str,
    known: RingEpoch,
    now: RingEpoch,
    at: u64,
) -> Violation {
    let detail = format!("{node} acknowledges in epoch {now} a write from epoch {known}");
    Violation::new(GUARANTEE, at, detail)
}

/// Reports an acknowledgement or a Paxos vote from a process whose start no other member has registered.
#[must_use]
pub fn acked_before_registration(node: &str, action: &str, at: u64) -> Violation {
    let detail = format!("{node} {action} before any member has registered its process");
    Violation::new(GUARANTEE, at, detail)
}

/// Reports that a client's acknowledgement counts a copy that was lost with its data directory.
#[must_use]
pub fn counted_lost_copy(coordinator: &str, key: u32, holder: &str, at: u64) -> Violation {
    let detail = format!(
        "{coordinator} counts {holder} for a write to key {key}, knows that its directory was \
         lost, and the write is not in what it has now"
    );
    Violation::new(GUARANTEE, at, detail)
}
