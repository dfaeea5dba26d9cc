//! P1: the members fence (shut out) a node's data directory only if it may hold an old state.
//!
//! Members accept a directory that continues from its last run, or replaces a lost one, however
//! late they learn of it. Otherwise the writes that it alone has acknowledged would be quarantined.

use super::Violation;

const GUARANTEE: &str = "identity (P1)";

/// Reports that the members shut out (fenced) a node's data directory as outdated, although it was never
/// restored, copied or truncated.
#[must_use]
pub fn wrongly_fenced(node: &str, at: u64) -> Violation {
    let detail = format!("{node} is fenced, although its directory is up to date");
    Violation::new(GUARANTEE, at, detail)
}
