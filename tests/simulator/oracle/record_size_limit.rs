//! Sizes (P7): no write is acknowledged that adds a sibling beyond the limit of bytes for a key.
//!
//! Merges may exceed the limit, because they must not lose a value. So this oracle needs responses that
//! list the state in which the coordinator created the version.

use bytes::Bytes;
use quorate_wire::WriteReply;

use super::{CheckResult, Violation, phantom_values::created_value};
use crate::clients::history::Op;

/// Checks that an acknowledged write has not taken its key beyond the limit of bytes.
pub fn check_ack(op: &Op, reply: &WriteReply, bytes_max: usize, at: u64) -> CheckResult {
    // Check only writes that added a sibling without a context. A write with a context may remove as many
    // bytes as it adds.
    if op.seen.is_some() || created_value(reply).is_none() {
        return Ok(());
    }
    // Values with a TTL do not count, because the coordinator may have considered them expired.
    let lasting = reply.siblings.iter().filter(|other| other.expires_at_ms.is_none());
    let others: usize = lasting.flat_map(|other| &other.value).map(Bytes::len).sum();
    if others == 0 || others + op.value_bytes <= bytes_max {
        return Ok(());
    }
    let detail = format!(
        "key {} has {others} bytes, and takes {} more; its limit is {bytes_max}",
        op.key, op.value_bytes
    );
    Err(Violation::new("sizes (P7)", at, detail))
}
