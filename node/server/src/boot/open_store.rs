//! Opens the store of a shard, if it belongs to that shard.

use std::{fs, mem};

use bytes::Bytes;
use quorate_model::storage::{Table, cluster_state::META_CONFIG_KEY};
use quorate_ring::{ClusterConfig, Shard};
use quorate_store::{DiskEngine, DiskOptions, OpenReport};
use tokio_util::sync::CancellationToken;

use super::{bootstrap, directory_owner, membership_file::MembershipFile, old_cluster};
use crate::{
    config::{NodeConfig, error::ServeError},
    observe::logging,
    quic::join::Joiner,
};

/// An operator creates this file to abandon a corrupt store. It is moved aside with that store, so unlike a
/// flag or a setting, it cannot accidentally apply to the next store.
pub(super) const ABANDON_STORE_MARKER_FILE: &str = "engine/ABANDON";

/// Opens the store. Fails if it is too old, belongs to another member or cluster, or needs more shards. A
/// corrupt store is replaced only if `options` allow that.
/// Cancelling `stop` ends the wait of an [`old_cluster`].
pub(super) fn open(
    config: &NodeConfig,
    joiner: &Joiner,
    membership_file: &MembershipFile,
    options: DiskOptions,
    stop: &CancellationToken,
) -> Result<(DiskEngine, OpenReport), ServeError> {
    let dir = &config.data_dir;
    let (cluster, me) = (joiner.credentials.identity().cluster, &joiner.me);
    let mut has_waited = false;
    let mut check = |read_meta: &dyn Fn(&[u8]) -> Option<Bytes>| {
        directory_owner::check(config, cluster, me, read_meta)?;
        // A further shard that was stopped for a time may have an outdated configuration.
        let stored = read_meta(META_CONFIG_KEY).filter(|_| me.shard == Shard::FIRST);
        let Some(stored) = stored.and_then(|bytes| ClusterConfig::from_bytes(&bytes).ok()) else {
            return Ok(());
        };
        bootstrap::check_shards(config, &stored)?;
        if stored.check_upgrade_finalized().is_ok() || mem::replace(&mut has_waited, true) {
            return Ok(());
        }
        let joiner = bootstrap::joiner_with_saved_members(config, joiner, membership_file);
        old_cluster::wait_until_upgraded(config, &joiner, &stored, stop)
    };
    // Opening a store rewrites some of its files, and may set a corrupt one aside.
    let saved = DiskEngine::peek_metadata(dir).unwrap_or_default();
    check(&|key| saved.get(key).cloned())?;
    // A crash may have left no current copy of the metadata, or only the engine's folder may be foreign.
    let mut verdict = Ok(());
    // fjall panics on some corrupt files, and the store catches that.
    let opened = logging::allow_caught_panics(|| {
        DiskEngine::open_if(dir, options, &mut |reader| {
            verdict = check(&|key| reader.get(Table::Meta, key).ok()?);
            verdict.is_ok()
        })
    });
    verdict?;
    let opened = opened?;
    // The store may have opened after all. A leftover file must not apply to a later corruption.
    let _ = fs::remove_file(dir.join(ABANDON_STORE_MARKER_FILE));
    Ok(opened)
}
