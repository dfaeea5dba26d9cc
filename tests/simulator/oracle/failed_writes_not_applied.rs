//! P6, W17: a write that failed with any error except `unknown_outcome` was definitely not applied. No node
//! ever allocates a dot for it, and no read returns it.
//!
//! An operation counts as rejected only if all its attempts were rejected.

use quorate_wire::ErrorCode;

use super::{CheckResult, SiblingList, Violation};
use crate::clients::history::{History, OpIndex, OpStatus};

const GUARANTEE: &str = "unknown outcome (P6, W17)";

/// Records an attempt that failed with an error other than `unknown_outcome`, and checks that a
/// rejected operation has no dot.
pub fn check_rejection(
    history: &mut History,
    index: OpIndex,
    code: ErrorCode,
    at: u64,
) -> CheckResult {
    let op = &mut history.ops[index.index()];
    op.rejections += 1;
    if op.rejections < op.attempts || op.outcome != OpStatus::Unknown {
        return Ok(());
    }
    op.outcome = OpStatus::NotApplied;
    if op.dots.is_empty() {
        return Ok(());
    }
    let detail = format!(
        "{index:?} of key {} failed with {} but has dots {:?}",
        op.key,
        code.as_str(),
        op.dots
    );
    Err(Violation::new(GUARANTEE, at, detail))
}

/// Checks that no node creates a version (dot) for a write that was reported to its client as not applied.
pub fn check_not_rejected(history: &History, index: OpIndex, at: u64) -> CheckResult {
    if history.op(index).outcome == OpStatus::NotApplied {
        let detail = format!("{index:?} is applied after it was definitely rejected");
        return Err(Violation::new(GUARANTEE, at, detail));
    }
    Ok(())
}

/// Checks that a response lists no rejected operation.
pub fn check_siblings(history: &History, listing: &SiblingList) -> CheckResult {
    for &index in &listing.ops {
        if history.op(index).outcome == OpStatus::NotApplied {
            let detail = format!("{index:?} is listed after it was definitely rejected");
            return Err(Violation::new(GUARANTEE, listing.at, detail));
        }
    }
    Ok(())
}
