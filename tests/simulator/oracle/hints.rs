//! W6, W7: a hint that counts towards a quorum is durable, and is deleted only when its owner has durably
//! stored its writes. No hints remain after all faults have ended. No hints are stored for a replica that is
//! merely overloaded.
//!
//! The `durability` oracle checks at every acknowledgement that the counted hints are on disk. While the ring
//! changes, a hint may go to other nodes than its owner; then any of them may cover it.

use super::{CheckResult, Violation};

pub(crate) const GUARANTEE: &str = "hint obligations (W6, W7)";

/// A hint that a fallback has deleted.
#[derive(Debug)]
pub struct DeletedHint<'a> {
    /// The node that kept the hint.
    pub holder: &'a str,
    /// The owner for which the hint was meant.
    pub owner: &'a str,
    /// The index of the key whose write the hint holds.
    pub key: u32,
    /// The time of the deletion.
    pub at: u64,
    /// Whether the hint's writes are on the disks of the nodes that must have them.
    pub is_delivered: bool,
}

/// Checks that a deleted hint was delivered.
pub fn check_delivered(hint: &DeletedHint<'_>) -> CheckResult {
    if hint.is_delivered {
        return Ok(());
    }
    let DeletedHint { holder, owner, key, at, .. } = hint;
    let detail = format!("{holder} deleted its hint of key {key} for {owner}, who lacks it");
    Err(Violation::new(GUARANTEE, *at, detail))
}

/// Reports that a fallback was used for a replica that is overloaded but responsive.
#[must_use]
pub fn hinted_despite_overload(coordinator: &str, at: u64) -> Violation {
    let detail = format!("{coordinator} used a fallback for a replica that is overloaded");
    Violation::new(GUARANTEE, at, detail)
}

/// Reports that a node still keeps hints although all faults have ended.
#[must_use]
pub fn undelivered(holder: &str, count: usize, at: u64) -> Violation {
    let detail = format!("{holder} still keeps {count} hints");
    Violation::new(GUARANTEE, at, detail)
}
