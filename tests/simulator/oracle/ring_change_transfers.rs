//! P1, W8: new owners are read only when they hold the data.
//!
//! When reads switch to a new ring, each new owner has every write that `w` replicas had
//! acknowledged before data began to move, unless no old owner has it either.

use super::Violation;
use crate::clients::history::OpIndex;

pub(crate) const GUARANTEE: &str = "moved (P1, W8)";

/// Reports that reads have switched to a new owner that lacks a write.
#[must_use]
pub fn new_owner_lacks_write(node: &str, key: u32, op: OpIndex, other: &str, at: u64) -> Violation {
    let detail =
        format!("{node} is read as a new owner and lacks {op:?} of key {key}; {other} has it");
    Violation::new(GUARANTEE, at, detail)
}
