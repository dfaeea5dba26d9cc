//! P3: a member's rebuilt data directory counts in quorums only when it holds what the other owners of
//! its keys hold.
//!
//! When the configuration accepts the new directory, it must have every write that `w` replicas acknowledged
//! before the loss was agreed, unless no other owner has it. Reads use the node from then on. Writes
//! acknowledged with hints are not guaranteed to be readable, and may reach any owner later.

use super::Violation;
use crate::clients::history::OpIndex;

pub(crate) const GUARANTEE: &str = "rebuilt (P3)";

/// Reports a rebuilt data directory that counts in quorums again, but lacks a write.
#[must_use]
pub fn rebuilt_node_lacks_write(
    node: &str,
    key: u32,
    op: OpIndex,
    other: &str,
    at: u64,
) -> Violation {
    let detail =
        format!("{node} is named as rebuilt and lacks {op:?} of key {key}; {other} has it");
    Violation::new(GUARANTEE, at, detail)
}
