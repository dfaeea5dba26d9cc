//! P1, W7: a node deletes a record that it no longer owns only when all owners have acknowledged
//! it.
//!
//! At that moment, every owner holds the record's versions on its synced disk: every owner in the
//! ring that the node knows, or in the newest ring. Otherwise a copy is lost permanently.

use super::Violation;

pub(crate) const GUARANTEE: &str = "handover (P1, W7)";

/// Reports that a former owner deleted a record that some present owners lack.
#[must_use]
pub fn deleted_too_early(holder: &str, key: u32, lacking: &[&str], at: u64) -> Violation {
    let detail = format!("{holder} deleted key {key}, and {lacking:?} lack what it held");
    Violation::new(GUARANTEE, at, detail)
}
