//! Stores the progress of the transfers of a ring change or a rebuild, so that they resume after a restart.
//!
//! A node never runs both at the same time, so it has one checkpoint. `ring_changes::transfer::progress`
//! decides whether a stored checkpoint is still valid.

use std::collections::BTreeMap;

use bytes::{Buf as _, BufMut as _, Bytes};
use quorate_ring::{MemberId, NodeUuid};

use super::{
    Table, Write, cluster_state::META_TRANSFER_CHECKPOINT_KEY, metadata_framing::MetadataFormat,
};

const FORMAT: MetadataFormat = MetadataFormat { magic: *b"QTRF", version: 1 };

/// The stored progress of all transfers of one plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checkpoint {
    /// A hash of the plan, and of the parts of the configuration on which it relies.
    pub plan_hash: u64,
    /// The data directories of this node and of the sources.
    pub directories: BTreeMap<MemberId, NodeUuid>,
    /// The bytes received so far.
    pub received_bytes: u64,
    /// For each started transfer: its index in the plan, and the store key at which it resumes. The key is
    /// empty if the transfer is complete.
    pub cursors: Vec<(u32, Bytes)>,
}

impl Checkpoint {
    /// Returns the write that stores this checkpoint in place of the previous one.
    pub fn to_store_write(&self) -> Write {
        Write::put_meta(META_TRANSFER_CHECKPOINT_KEY, self.encode())
    }

    fn encode(&self) -> Bytes {
        let length = |length: usize| u32::try_from(length).expect("rings and messages are bounded");
        FORMAT.encode(|out| {
            out.put_u64_le(self.plan_hash);
            out.put_u64_le(self.received_bytes);
            out.put_u32_le(length(self.directories.len()));
            for (node, directory) in &self.directories {
                out.put_u64_le(node.get());
                out.put_u128_le(directory.get());
            }
            for (number, cursor) in &self.cursors {
                out.put_u32_le(*number);
                out.put_u32_le(length(cursor.len()));
                out.put_slice(cursor);
            }
        })
    }

    /// Returns `None` if the bytes are corrupt. The transfers then begin again.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut rest = FORMAT.decode(bytes).ok()?;
        let mut checkpoint = Self {
            plan_hash: rest.try_get_u64_le().ok()?,
            received_bytes: rest.try_get_u64_le().ok()?,
            directories: BTreeMap::new(),
            cursors: Vec::new(),
        };
        for _ in 0..rest.try_get_u32_le().ok()? {
            let node = MemberId::new(rest.try_get_u64_le().ok()?);
            let directory = NodeUuid::new(rest.try_get_u128_le().ok()?);
            checkpoint.directories.insert(node, directory);
        }
        while let Ok(number) = rest.try_get_u32_le() {
            let length = rest.try_get_u32_le().ok()? as usize;
            let cursor = Bytes::copy_from_slice(rest.split_off(..length)?);
            checkpoint.cursors.push((number, cursor));
        }
        Some(checkpoint)
    }
}

/// Returns the write that deletes the checkpoint, for use when the transferred records have been lost.
pub const fn delete() -> Write {
    Write::Delete { table: Table::Meta, key: Bytes::from_static(META_TRANSFER_CHECKPOINT_KEY) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoint_matches_golden_bytes() {
        let checkpoint = Checkpoint {
            plan_hash: 1,
            received_bytes: 2,
            directories: [(MemberId::new(3), NodeUuid::new(4))].into(),
            cursors: vec![(5, Bytes::new()), (6, "k".into())],
        };
        let golden = b"QTRF\x01\0\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x01\0\0\0\x03\0\0\0\0\0\0\0\
            \x04\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0\x06\0\0\0\x01\0\0\0k";
        let bytes = checkpoint.encode();
        assert_eq!(&bytes[..bytes.len() - 4], golden);
        assert_eq!(Checkpoint::decode(&bytes), Some(checkpoint));
        assert_eq!(Checkpoint::decode(golden), None);
    }
}
