//! Small version sets and writes, for the tests of this crate and of the crates above it.

#![allow(clippy::missing_panics_doc, reason = "a panic fails the test, as it should")]

use bytes::Bytes;
use quorate_ring::NodeUuid;

use crate::versions::{
    ClientPutOrDelete, ClientWriteOutcome, Context, DotAllocator, OpId, RetryStatus, VersionSet,
    apply_client_write,
};

/// The time of all test writes, in Unix milliseconds.
pub const NOW_MS: u64 = 1_750_000_000_000;

/// Returns the UUID of the test node with this number.
pub fn uuid(node: u8) -> NodeUuid {
    NodeUuid::new(u128::from(node) << 96 | 0xabcd)
}

/// Returns the dot allocator of a test node that has never restarted.
pub fn dot_allocator(node: u8) -> DotAllocator {
    DotAllocator::new(uuid(node), 1, 10_001)
}

/// Returns the id of an operation of the test user.
pub fn op(id: u128) -> OpId {
    OpId { principal: 0x5eed, id }
}

/// The id of a writer's operation with this number.
pub fn numbered_op(writer: u64, number: u16) -> OpId {
    op(quorate_wire::OpIdAllocator::default().allocate_op_id(NOW_MS, || writer)
        + u128::from(number))
}

/// A blind write whose request hash depends on its value.
pub fn write(id: u128, value: Option<&str>) -> ClientPutOrDelete {
    let value = value.map(|text| Bytes::copy_from_slice(text.as_bytes()));
    // Some values have a type, so that the tests of merges and deltas have both kinds.
    let typed = value.as_ref().filter(|value| value.len() == 3);
    let content_type = typed.map(|_| "text/plain".parse().expect("a valid type"));
    ClientPutOrDelete {
        op: op(id),
        request_hash: value.as_ref().map_or(1, |value| 2 + value.len() as u64),
        context: Context::default(),
        value,
        written_at_ms: NOW_MS,
        expires_at_ms: None,
        timestamp: None,
        retry: RetryStatus::No,
        sent_ms: None,
        now_ms: NOW_MS,
        watermark_ms: u64::MAX,
        content_type,
    }
}

/// Applies a write to `local`, and returns the key's new state. The write must create a new version.
pub fn apply_write(
    local: Option<&VersionSet>,
    dot_allocator: &mut DotAllocator,
    write: ClientPutOrDelete,
) -> VersionSet {
    let ClientWriteOutcome::NewVersion { version_set, .. } =
        apply_client_write(local, dot_allocator, write)
    else {
        panic!("the write was not given a dot");
    };
    version_set
}

/// The state after a write whose author has read `seen`.
pub fn put(
    local: Option<&VersionSet>,
    dot_allocator: &mut DotAllocator,
    id: u128,
    seen: &[&VersionSet],
    value: Option<&str>,
) -> VersionSet {
    let mut write = write(id, value);
    let mut read = VersionSet::new();
    for version_set in seen {
        read.merge(version_set);
    }
    write.context = read.context();
    apply_write(local, dot_allocator, write)
}
