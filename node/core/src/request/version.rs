//! Versions as clients see them.

use std::fmt::Write as _;

use bytes::Bytes;
use quorate_wire::Version;

use crate::versions::{Dot, Sibling};

/// A version as clients see it.
pub(crate) fn version(dot: Dot, sibling: &Sibling, with_value: bool) -> Version {
    // A uuid, two colons, and two numbers that are rarely long.
    let mut name = String::with_capacity(48);
    write!(name, "{dot}").expect("a string takes everything");
    Version {
        dot: name,
        value: sibling.value.clone().filter(|_| with_value),
        tombstone: sibling.value.is_none(),
        written_at_ms: sibling.written_at_ms,
        op_id: Bytes::copy_from_slice(&sibling.op.id.to_be_bytes()),
        expires_at_ms: sibling.expires_at_ms,
    }
}
