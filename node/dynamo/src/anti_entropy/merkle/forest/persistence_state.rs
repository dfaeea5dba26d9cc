//! Tracks which Merkle leaf hashes are on disk. `persistence` reads and writes them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_ring::Placement;
use quorate_runtime::message::BucketId;
use smallvec::SmallVec;

use crate::anti_entropy::merkle::leaf_set::LeafSet;

/// Maximum number of leaf hashes in one write, and in one page that is read.
pub(super) const BATCH_LEAVES: usize = 4_096;

/// The state of the leaf hashes on disk.
#[derive(Debug)]
pub(super) struct PersistedHashes {
    /// The store key of the next page of leaf hashes to read. `None` once all have been read.
    pub(super) restore_from: Option<Bytes>,
    /// The buckets that the stored hashes cover, as listed in the seal: the marker on disk that
    /// declares the hashes valid. `None` without a seal.
    pub(super) sealed_buckets: Option<BTreeMap<BucketId, Placement>>,
    /// The buckets that the hashes in memory include, and that no stored seal has listed yet.
    pub(super) unsealed_buckets: BTreeSet<BucketId>,
    /// True once this process has renewed the marker that declares the stored hashes valid.
    pub(super) is_seal_renewed: bool,
    /// True while the disk may hold an outdated seal (validity marker). Every batch then deletes the seal.
    pub(super) is_seal_invalid: bool,
    /// True if some stored hashes could not be read. They may be wrong, so this process writes no seal.
    pub(super) has_unreadable: bool,
    /// The first and last token of each range that the store lost while the hashes were being restored.
    pub(super) lost_ranges: Vec<(u64, u64)>,
    /// Leaves whose hashes on disk are unknown, or differ from those in memory.
    pub(super) outdated: LeafSet,
    /// The batch of leaf hashes that is being written.
    pub(super) pending_save: Option<LeafHashWriteInFlight>,
    /// While a batch is staged: each record's change to the current leaf's hash, or `None` if uncertain.
    pub(super) staged_deltas: SmallVec<Option<(Placement, u64)>, 4>,
}

/// A batch of leaf hashes that is being written.
#[derive(Debug, Default)]
pub(super) struct LeafHashWriteInFlight {
    pub(super) leaves: Vec<u32>,
    pub(super) deletes_seal: bool,
    pub(super) seal: Option<BTreeMap<BucketId, Placement>>,
}

impl Default for PersistedHashes {
    fn default() -> Self {
        Self {
            restore_from: Some(Bytes::from_static(&[0])),
            sealed_buckets: None,
            unsealed_buckets: BTreeSet::new(),
            is_seal_renewed: false,
            is_seal_invalid: false,
            has_unreadable: false,
            lost_ranges: Vec::new(),
            outdated: LeafSet::default(),
            pending_save: None,
            staged_deltas: SmallVec::new(),
        }
    }
}

impl PersistedHashes {
    /// Stops trusting the stored hashes, and schedules the deletion of their seal.
    pub(super) fn distrust_stored_hashes(&mut self) {
        self.is_seal_invalid = true;
        self.sealed_buckets = None;
        if let Some(pending_save) = &mut self.pending_save {
            pending_save.seal = None;
        }
    }

    /// True if a write to this bucket may store the hash of its leaf. The seal must list that bucket, and any
    /// other that may have records in the leaf. Otherwise a restart would not notice that one was dropped.
    pub(super) fn may_persist_leaf_hash(&self, bucket: BucketId) -> bool {
        let next = self.pending_save.as_ref().and_then(|pending_save| pending_save.seal.as_ref());
        let mut seals = self.sealed_buckets.iter().chain(next);
        seals.all(|seal| self.unsealed_buckets.is_empty() && seal.contains_key(&bucket))
    }
}
