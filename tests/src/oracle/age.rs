//! W11, P4: no node merges a record that was read before a garbage collection of its key.
//!
//! Nodes refuse such records by their *write generation*, a counter that each collection raises. A
//! member that lost its data directory has lost these counters. So it accepts nothing that was read
//! before the other members agreed on the loss. A record that is sent again under a later generation
//! was read again, so it includes everything on its sender's disk. A directory that is being
//! quarantined accepts nothing and returns nothing, even after a restart.

use super::Broken;

pub(crate) const PROMISE: &str = "age (P4, W11)";

/// Reports that a node whose data directory is being rebuilt acknowledges a record that was read before
/// the old directory was lost.
#[must_use]
pub fn too_old(node: &str, least: u64, at: u64) -> Broken {
    let detail = format!("{node} is being rebuilt and merges what was read before {least:#x}");
    Broken::new(PROMISE, at, detail)
}

/// Reports that a node resent an outdated record with a newer write generation. That counter exists so that
/// receivers can refuse records that were read before a garbage collection.
#[must_use]
pub fn renewed(node: &str, key: u32, before: u64, now: u64, at: u64) -> Broken {
    let detail = format!(
        "{node} sent a state of key {key} under generation {before:#x} and sends it again under \
         {now:#x}, though it holds another by now"
    );
    Broken::new(PROMISE, at, detail)
}

/// Reports that a node answers before it has finished the quarantine (setting aside) of its outdated records.
#[must_use]
pub fn half_quarantined(node: &str, what: &str, at: u64) -> Broken {
    let detail = format!("{node} {what} before all that it held was set aside");
    Broken::new(PROMISE, at, detail)
}
