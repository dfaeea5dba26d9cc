//! Keeps the versions of strong keys increasing even after data loss, because they serve as fencing tokens.
//!
//! The last version of a lost key is unknown, but bounded. Each write adds one, and no key is written once
//! per microsecond. After a tombstone is purged, the version jumps to the GC epoch, which grows by 2^32 with
//! each ring epoch. So every version in the cluster is below the *ceiling*:
//!
//! ```text
//! time in microseconds + 2^32 * next epoch + offset
//! ```
//!
//! Where history may be lost, a bucket's *floor* is raised to the ceiling, and later writes get versions
//! above the floor. The epoch alone covers 2^31 writes of a key, so a wrong clock does no harm below that.
//!
//! `agreement::strong_version_floors` determines which configuration changes raise the floors.

use std::collections::BTreeSet;

use quorate_model::versions::strong::apply::BucketVersionFloor;
use quorate_ring::RingEpoch;
use serde::{Deserialize, Serialize};

/// The highest version floor that a client or a clock can cause. It leaves a million epochs before 2^53,
/// above which JavaScript numbers are inexact.
pub(super) const VERSION_FLOOR_MAX: u64 = 1 << 52;
/// How many names of dropped strong buckets the cluster remembers.
pub(super) const DROPPED_BUCKET_NAMES_MAX: usize = 256;

/// The state that bounds all strong key versions issued so far. Stored in the bucket catalogue.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct IssuedVersionBounds {
    /// The time of the latest bucket change, in Unix microseconds. Never decreases.
    time_us: u64,
    /// The first GC epoch within the ring epoch of the latest bucket change.
    gc_epoch: u64,
    /// The amount by which restores from backups have raised the version ceiling.
    offset: u64,
    /// The names of dropped strong buckets.
    #[serde(rename = "dropped")]
    dropped_names: BTreeSet<String>,
    /// True if `dropped_names` may be incomplete.
    #[serde(rename = "has_forgotten")]
    has_forgotten_names: bool,
    /// The first epoch that the last forced change has skipped; zero if there was none.
    #[serde(rename = "forced_in")]
    pub(super) last_forced_epoch: RingEpoch,
}

impl IssuedVersionBounds {
    /// Advances to the epoch and the time (Unix milliseconds) of a proposed change.
    pub(super) fn advance_epoch_and_time(&mut self, epoch: RingEpoch, now_ms: u64) {
        let micros = now_ms.saturating_mul(1_000).min(VERSION_FLOOR_MAX);
        self.time_us = self.time_us.max(micros);
        self.gc_epoch = epoch.get() << 32;
    }

    /// Returns a number above all versions of earlier epochs.
    pub(super) const fn version_upper_bound(&self) -> u64 {
        self.time_us.saturating_add(self.gc_epoch).saturating_add(self.offset)
    }

    /// Returns a floor of at least `minimum` that replaces `old`, and lifts the ceiling to it.
    pub(super) fn raise_floor(
        &mut self,
        old: BucketVersionFloor,
        minimum: u64,
    ) -> BucketVersionFloor {
        let above_purged = old.version.saturating_add(self.gc_epoch.saturating_sub(old.gc_epoch));
        let version = minimum.max(above_purged);
        self.offset += version.saturating_sub(self.version_upper_bound());
        BucketVersionFloor { version, gc_epoch: self.gc_epoch }
    }

    /// Records that a strong bucket is dropped.
    pub(super) fn record_bucket_drop(&mut self, name: &str) {
        self.dropped_names.insert(name.to_owned());
        if self.dropped_names.len() > DROPPED_BUCKET_NAMES_MAX {
            self.forget_dropped_names();
        }
    }

    /// Records a forced change. The lost majority may have had buckets that no survivor knows.
    pub(super) fn record_forced_ring_change(&mut self, epoch: RingEpoch) {
        self.last_forced_epoch = epoch;
        self.forget_dropped_names();
    }

    fn forget_dropped_names(&mut self) {
        self.dropped_names.clear();
        self.has_forgotten_names = true;
    }

    /// True if a strong bucket of this name may have existed before, and so may have issued versions.
    pub(super) fn bucket_may_have_existed(&self, name: &str) -> bool {
        self.has_forgotten_names || self.dropped_names.contains(name)
    }
}
