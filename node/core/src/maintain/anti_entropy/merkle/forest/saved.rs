//! Tracks which Merkle leaf hashes are on disk. `persistence` reads and writes them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_ring::Placement;
use smallvec::SmallVec;

use crate::{maintain::anti_entropy::merkle::leaf_set::LeafSet, message::BucketId};

/// Maximum number of leaf hashes in one write, and in one page that is read.
pub(super) const BATCH_LEAVES: usize = 4_096;

/// The state of the leaf hashes on disk.
#[derive(Debug)]
pub(super) struct Saved {
    /// The store key of the next page of leaf hashes to load. `None` once all hashes are loaded.
    pub(super) load: Option<Bytes>,
    /// The buckets that the stored hashes cover, as listed in the seal: the marker on disk that
    /// declares the hashes valid. `None` without a seal.
    pub(super) sealed: Option<BTreeMap<BucketId, Placement>>,
    /// The buckets that the hashes in memory include, and that no stored seal has listed yet.
    pub(super) unsealed: BTreeSet<BucketId>,
    /// True once this process has renewed the marker that declares the stored hashes valid.
    pub(super) is_renewed: bool,
    /// True while the disk may have a seal that no longer holds. Every batch then deletes it.
    pub(super) is_seal_void: bool,
    /// True if some stored hashes could not be read. They may be wrong, so this process writes no seal.
    pub(super) has_unreadable: bool,
    /// The first and last token of each gap that the store has reported while the hashes were loading.
    pub(super) lost: Vec<(u64, u64)>,
    /// Leaves whose hashes on disk are unknown, or differ from those in memory.
    pub(super) outdated: LeafSet,
    /// The batch of leaf hashes that is being written.
    pub(super) saving: Option<Saving>,
    /// While a batch of records is staged: how each changes the sum of the current leaf, if that is certain.
    pub(super) staged: SmallVec<[Option<(Placement, u64)>; 4]>,
}

/// A batch of leaf hashes that is being written.
#[derive(Debug, Default)]
pub(super) struct Saving {
    pub(super) leaves: Vec<u32>,
    pub(super) deletes_seal: bool,
    pub(super) seal: Option<BTreeMap<BucketId, Placement>>,
}

impl Default for Saved {
    fn default() -> Self {
        Self {
            load: Some(Bytes::from_static(&[0])),
            sealed: None,
            unsealed: BTreeSet::new(),
            is_renewed: false,
            is_seal_void: false,
            has_unreadable: false,
            lost: Vec::new(),
            outdated: LeafSet::default(),
            saving: None,
            staged: SmallVec::new(),
        }
    }
}

impl Saved {
    /// Stops trusting the seal, and has it deleted.
    pub(super) fn void_seal(&mut self) {
        self.is_seal_void = true;
        self.sealed = None;
        if let Some(saving) = &mut self.saving {
            saving.seal = None;
        }
    }

    /// True if a write to this bucket may store the hash of its leaf. The seal must list that bucket, and any
    /// other that may have records in the leaf. Otherwise a restart would not notice that one was dropped.
    pub(super) fn may_include(&self, bucket: BucketId) -> bool {
        let next = self.saving.as_ref().and_then(|saving| saving.seal.as_ref());
        let mut seals = self.sealed.iter().chain(next);
        seals.all(|seal| self.unsealed.is_empty() && seal.contains_key(&bucket))
    }
}
