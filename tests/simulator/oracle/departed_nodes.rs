//! P4, W11: a node outside the ring that reports itself empty has no records and no hints.
//!
//! Garbage collection stops waiting for a node once it reports this, so any remaining data could resurrect
//! deleted values.

use super::Violation;

const GUARANTEE: &str = "outside (P4, W11)";

/// Reports a node that claims to be empty, and is not.
#[must_use]
pub fn still_holds_data(
    node: &str,
    epoch: u64,
    records: usize,
    hints: usize,
    at: u64,
) -> Violation {
    let detail = format!(
        "{node}, outside of ring {epoch}, says that it holds nothing, and has {records} records \
         and {hints} hints on disk"
    );
    Violation::new(GUARANTEE, at, detail)
}
