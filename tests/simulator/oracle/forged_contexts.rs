//! P1, P2, W20: a context is valid only if a node of this cluster issued it for the same key.
//!
//! A forged context could delete versions that its client never saw. So a write with one is rejected
//! before a dot is allocated, and is never acknowledged.

use quorate_wire::ErrorCode;

use super::{CheckResult, Violation};
use crate::clients::history::{History, OpIndex};

const GUARANTEE: &str = "contexts (P1, P2, W20)";

/// Checks that an operation that got a dot carries no forged context.
pub fn check_not_forged(history: &History, index: OpIndex, at: u64) -> CheckResult {
    if history.op(index).forged_context.is_none() {
        return Ok(());
    }
    let detail = format!("{index:?} is applied with a context that was not issued for its key");
    Err(Violation::new(GUARANTEE, at, detail))
}

/// Checks that a write was rejected for its context only if the context was forged.
pub fn check_rejection(history: &History, index: OpIndex, code: ErrorCode, at: u64) -> CheckResult {
    if code != ErrorCode::BadContext || history.op(index).forged_context.is_some() {
        return Ok(());
    }
    let detail = format!("{index:?} is rejected for a context that a node issued");
    Err(Violation::new(GUARANTEE, at, detail))
}
