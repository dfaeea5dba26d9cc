//! Decides which configurations raise the version floors of strong buckets (`cluster::version_floors`).
//!
//! A key's version can fall only if all owners that accepted it have lost their data. No node can tell
//! whether that has happened: one owner may be rebuilt from another whose loss is not known yet. So each
//! configuration that declares a data directory lost raises all floors. The floors are part of that
//! configuration, so nobody decides without the directory and with an old floor.

use quorate_ring::{ClusterConfig, RingEpoch};
use xxhash_rust::xxh3::xxh3_64;

use crate::{cluster::buckets::Catalogue, runtime::context::Cx};

/// Returns the catalogue in force, prepared for a change that is proposed for `epoch`.
pub(crate) fn catalogue_for_epoch(cx: &Cx<'_>, epoch: RingEpoch) -> Catalogue {
    let mut catalogue = cx.cluster.catalogue.clone();
    // The id of a data directory is random.
    catalogue.ensure_incarnation(xxh3_64(&cx.replica.identity().uuid.get().to_le_bytes()));
    // A forced change cannot wait until a majority has confirmed the time.
    catalogue.advance_history(epoch, cx.estimated_time_ms());
    catalogue
}

/// Returns a configuration that declares a data directory lost, with raised floors.
pub(crate) fn raise_version_floors(cx: &Cx<'_>, mut config: ClusterConfig) -> ClusterConfig {
    let mut catalogue = catalogue_for_epoch(cx, config.epoch);
    if catalogue.raise_floors() {
        config.buckets = catalogue.to_bytes().into();
    }
    config
}
