//! Decides which configurations raise the version floors of strong buckets
//! (`cluster::strong_version_floors`).
//!
//! A key's version can fall only if all owners that accepted it have lost their data. No node can tell
//! whether that has happened: one owner may be rebuilt from another whose loss is not known yet. So each
//! configuration that declares a data directory lost, or that switches to a new ring, raises all floors. The
//! floors are part of that configuration, so no node can run Paxos without the lost directory while still
//! using an old floor.

use quorate_ring::{ClusterConfig, RingEpoch};
use quorate_runtime::{cluster::buckets::Catalogue, context::Cx};
use xxhash_rust::xxh3::xxh3_64;

/// Returns the catalogue in force, prepared for a change that is proposed for `epoch`.
pub(crate) fn catalogue_for_epoch(cx: &Cx<'_>, epoch: RingEpoch) -> Catalogue {
    let mut catalogue = cx.cluster.catalogue.clone();
    // Derive the incarnation from the data directory's id, because that id is random.
    catalogue.ensure_cluster_incarnation(xxh3_64(
        &cx.replica.data_dir_identity().uuid.get().to_le_bytes(),
    ));
    // Use the estimated time: a forced change cannot wait for a majority to confirm the time.
    catalogue.set_proposal_epoch_and_time(epoch, cx.estimated_time_ms());
    catalogue
}

/// Raises the version floors in `config`, from which on keys may have lost their latest versions.
pub(crate) fn raise_version_floors(cx: &Cx<'_>, mut config: ClusterConfig) -> ClusterConfig {
    let mut catalogue = catalogue_for_epoch(cx, config.epoch);
    if catalogue.raise_strong_version_floors() {
        config.buckets = catalogue.to_bytes().into();
    }
    config
}
