//! Every value that is read was written by some client under that key, byte for byte. P8: corrupt
//! data is never served.
//!
//! Failed attempts count as well: their outcome is unknown, so they may have been applied.

use quorate_wire::{Version, WriteReply};

use super::{CheckResult, Violation};
use crate::clients::history::{History, IdReuse, OpIndex};

const GUARANTEE: &str = "no phantom (P8)";

/// Returns the write that created a version in a response, and checks that a client really sent that write.
/// Values are compared only if `with_value` is set, because responses to writes may leave them out.
pub fn identify_write(
    history: &History,
    key: u32,
    version: &Version,
    with_value: bool,
    at: u64,
) -> Result<OpIndex, Violation> {
    let violation = |problem: &str| {
        let detail = format!("key {key} lists dot {}: {problem}", version.dot);
        Violation::new(GUARANTEE, at, detail)
    };
    let index = history.find(&version.op_id).ok_or_else(|| violation("nobody's operation"))?;
    let op = history.op(index);
    if op.key != key {
        return Err(violation(&format!("{index:?} belongs to key {}", op.key)));
    }
    let expired = op.ttl_ms > 0 && version.tombstone;
    if op.delete != version.tombstone && !expired {
        return Err(violation(&format!("{index:?} is not of that kind")));
    }
    if !version.tombstone
        && op.reuse != IdReuse::Applied
        && version.content_type != index.content_type()
    {
        return Err(violation(&format!("{index:?} wrote another content type")));
    }
    match &version.value {
        Some(_) if op.delete => Err(violation("a tombstone with a value")),
        Some(_) if version.value != op.value && op.reuse != IdReuse::Applied => {
            Err(violation(&format!("{index:?} wrote other bytes")))
        }
        None if with_value && !op.delete => Err(violation(&format!("{index:?} lost its value"))),
        Some(_) | None => Ok(index),
    }
}

/// Checks that a write which appears in a response was given a dot by some node.
pub fn check_has_dot(history: &History, index: OpIndex, at: u64) -> CheckResult {
    if history.op(index).dots.is_empty() {
        let detail = format!("{index:?} is listed, but no node has applied it");
        return Err(Violation::new(GUARANTEE, at, detail));
    }
    Ok(())
}

/// Returns the value that a put has just created, which is the only one that its response does not echo. The
/// response then lists the state in which the coordinator created that version.
pub(super) fn created_value(reply: &WriteReply) -> Option<&Version> {
    reply.siblings.iter().find(|version| version.value.is_none() && !version.tombstone)
}
