//! W11, P4: no node merges a record that was read before a garbage collection of its key.
//!
//! Nodes reject such records by their *GC epoch*. A member that lost its data directory has lost its GC
//! epochs. So it accepts nothing that was read before the other members agreed on the loss. A record that is
//! sent again under a later GC epoch was read again, so it includes everything on its sender's disk. A
//! directory that is being quarantined accepts nothing and returns nothing, even after a restart.

use quorate_model::gc_epoch::GcEpoch;

use super::Violation;

pub(crate) const GUARANTEE: &str = "age (P4, W11)";

/// Reports that a node whose data directory is being rebuilt acknowledges a record that was read before
/// the old directory was lost.
#[must_use]
pub fn merged_stale_record(node: &str, least: GcEpoch, at: u64) -> Violation {
    let detail = format!("{node} is being rebuilt and merges what was read before {least:#x?}");
    Violation::new(GUARANTEE, at, detail)
}

/// Reports that a node resent an outdated record with a newer GC epoch.
#[must_use]
pub fn resent_stale_record(
    node: &str,
    key: u32,
    before: GcEpoch,
    now: GcEpoch,
    at: u64,
) -> Violation {
    let detail = format!(
        "{node} sent a state of key {key} under GC epoch {before:#x?} and sends it again under \
         {now:#x?}, though it holds another by now"
    );
    Violation::new(GUARANTEE, at, detail)
}

/// Reports that a node responded before it finished quarantining its outdated records.
#[must_use]
pub fn served_during_quarantine(node: &str, action: &str, at: u64) -> Violation {
    let detail = format!("{node} {action} before its quarantine has finished");
    Violation::new(GUARANTEE, at, detail)
}
