//! What a node knows about the sums of its leaves on disk (`persistence`).

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_ring::Placement;

use crate::{message::BucketId, storage::Ticket, sync::merkle::leaf_set::LeafSet};

/// Number of leaves that one batch saves, and that one page has.
pub(crate) const BATCH_LEAVES: usize = 4_096;

/// What is known about the sums on disk.
#[derive(Debug)]
pub(super) struct Saved {
    /// The next page of the sums, and its ticket if it was requested. None once all are loaded.
    pub(super) load: Option<(Bytes, Option<Ticket>)>,
    /// The buckets that the seal names. None if there is no seal.
    pub(super) sealed: Option<BTreeMap<BucketId, Placement>>,
    /// Whether this process has written a seal.
    pub(super) is_renewed: bool,
    /// Leaves whose sums on disk are unknown, or differ from those in memory.
    pub(super) outdated: LeafSet,
    /// The batch on its way to the disk.
    pub(super) saving: Option<Saving>,
}

/// A batch that saves leaves.
#[derive(Debug)]
pub(super) struct Saving {
    pub(super) leaves: Vec<u32>,
    pub(super) seal: Option<BTreeMap<BucketId, Placement>>,
}

impl Default for Saved {
    fn default() -> Self {
        Self {
            load: Some((Bytes::from_static(&[0]), None)),
            sealed: None,
            is_renewed: false,
            outdated: LeafSet::default(),
            saving: None,
        }
    }
}

impl Saved {
    /// True if the sums on disk may include records of this bucket: a seal must name it. Otherwise
    /// the next process would not notice that the bucket was dropped.
    pub(super) fn may_include(&self, bucket: BucketId) -> bool {
        let next = self.saving.as_ref().and_then(|saving| saving.seal.as_ref());
        let mut seals = self.sealed.iter().chain(next);
        seals.all(|seal| seal.contains_key(&bucket))
    }
}
