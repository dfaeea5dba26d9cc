//! Opens the store. If it is corrupt beyond repair, waits until the members or an operator allow a new one.
//!
//! The process waits instead of exiting, so that it recovers without a supervisor when its peers start later.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{self, Path},
    thread,
    time::Duration,
};

use bytes::Bytes;
use quorate_model::storage::Table;
use quorate_ring::{ClusterConfig, Shard};
use quorate_runtime::cluster::{
    pending_members::{JoinResponse, records_from_bytes},
    unopenable_store::{RebuildBlocker, check_rebuild_is_safe},
};
use quorate_store::{DiskEngine, DiskOptions, OpenError, OpenReport};
use tokio_util::sync::CancellationToken;

use super::{bootstrap, directory_owner, membership_file::MembershipFile};
use crate::{
    config::{NodeConfig, error::ServeError},
    quic::join::Joiner,
};

/// An operator creates this file to abandon a corrupt store. It is moved aside with that store, so unlike a
/// flag or a setting, it cannot accidentally apply to the next store.
const ABANDON_STORE_MARKER_FILE: &str = "engine/ABANDON";
const REBUILD_PERMISSION_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Opens the store. If it had to be replaced, also returns a member's response, if there was any.
///
/// Fails if the store is too old, belongs to another member or cluster, or needs more shards. Cancelling
/// `stop` ends the wait for permission to rebuild.
pub(super) fn open_or_replace_corrupt(
    config: &NodeConfig,
    joiner: &Joiner,
    membership_file: &mut MembershipFile,
    mut options: DiskOptions,
    stop: &CancellationToken,
) -> Result<(DiskEngine, OpenReport, Option<JoinResponse>), ServeError> {
    let dir = &config.data_dir;
    let (cluster, me) = (joiner.credentials.identity().cluster, &joiner.me);
    let check = |read_meta: &dyn Fn(&[u8]) -> Option<Bytes>| {
        directory_owner::check(config, cluster, me, read_meta)?;
        // A further shard that was stopped for a time may have an outdated configuration.
        if me.shard == Shard::FIRST {
            bootstrap::check_stored_shards(config, read_meta)
        } else {
            Ok(())
        }
    };
    // Opening a store rewrites some of its files, and may set a corrupt one aside.
    let saved = DiskEngine::peek_metadata(dir).unwrap_or_default();
    check(&|key| saved.get(key).cloned())?;
    // A crash may have left no current copy of the metadata, or only the engine's folder may be foreign.
    let mut verdict = Ok(());
    let mut opened = DiskEngine::open_if(dir, options, &mut |reader| {
        let read_meta = |key: &[u8]| reader.get(Table::Meta, key).ok()?;
        verdict =
            bootstrap::check_data_dir_version(config, read_meta).and_then(|()| check(&read_meta));
        verdict.is_ok()
    });
    verdict?;
    let mut join_response = None;
    let mut is_alone = false;
    if let Err(OpenError::Corrupt { reason, .. }) = &opened {
        let joiner = bootstrap::joiner_with_saved_members(config, joiner, membership_file);
        is_alone = joiner.seed_addresses.is_empty();
        join_response = await_rebuild_permission(dir, reason, joiner, stop)?;
        options.may_quarantine = true;
        opened = DiskEngine::open(dir, options);
    }
    let (engine, opened) = opened?;
    if is_alone && opened.quarantined.is_some() {
        // The only copy of the cluster's configuration was in that store.
        membership_file.delete()?;
    }
    // The store may have opened after all. A leftover file must not apply to a later corruption.
    let _ = fs::remove_file(dir.join(ABANDON_STORE_MARKER_FILE));
    Ok((engine, opened, join_response))
}

/// Blocks until the corrupt store may be replaced. Returns the join response with the newest configuration.
fn await_rebuild_permission(
    dir: &Path,
    reason: &str,
    mut joiner: Joiner,
    stop: &CancellationToken,
) -> Result<Option<JoinResponse>, ServeError> {
    let mut message = format!("the store of {} cannot be opened ({reason})", joiner.me.name);
    while !stop.is_cancelled() {
        let mut responses = BTreeMap::new();
        let mut rejections = BTreeSet::new();
        let rejected = |rejection| {
            rejections.insert(rejection);
        };
        joiner.announce_unopenable_store(&message, rejected, |from, join_response| {
            responses.insert(from, join_response);
        })?;
        let result = check_rebuild_is_safe(joiner.me.id, &responses);
        let (config, join_response) = responses
            .into_values()
            .filter_map(|join_response| {
                Some((ClusterConfig::from_bytes(&join_response.config).ok()?, join_response))
            })
            .max_by_key(|(config, _)| config.epoch)
            .unzip();
        let Err(blocker) = result else {
            tracing::warn!("the other replicas have confirmed that they can rebuild this node");
            return Ok(join_response);
        };
        if dir.join(ABANDON_STORE_MARKER_FILE).exists() {
            tracing::warn!(%blocker, "abandoning the store, as {ABANDON_STORE_MARKER_FILE} requests");
            return Ok(join_response);
        }
        // Add the members named in the response, because the membership file may be missing or outdated.
        let in_ring = config.iter().flat_map(|config| config.ring.members());
        let in_ring = in_ring.map(|member| (&member.name, &member.address));
        let records =
            join_response.and_then(|join_response| records_from_bytes(&join_response.members));
        let recorded =
            records.iter().flatten().filter(|record| !record.is_forgotten && !record.has_left);
        for (name, address) in in_ring.chain(recorded.map(|record| (&record.name, &record.address)))
        {
            if *name != joiner.me.name && !joiner.seed_addresses.contains(address) {
                joiner.seed_addresses.push(address.clone());
            }
        }
        let mut advice = unopenable_store_message(dir, reason, &joiner, &blocker);
        for rejection in &rejections {
            advice.extend([". Its request was rejected at ", rejection]);
        }
        if advice != message {
            tracing::error!("{advice}");
            message = advice;
        }
        thread::sleep(REBUILD_PERMISSION_POLL_INTERVAL);
    }
    let (dir, reason) = (dir.to_owned(), reason.to_owned());
    Err(OpenError::Corrupt { dir, reason }.into())
}

/// Describes why the node does not serve, and the operator's options.
fn unopenable_store_message(
    dir: &Path,
    reason: &str,
    joiner: &Joiner,
    blocker: &RebuildBlocker,
) -> String {
    let name = &joiner.me.name;
    let file = dir.join(ABANDON_STORE_MARKER_FILE);
    let file = path::absolute(&file).unwrap_or(file);
    let options = if joiner.seed_addresses.is_empty() {
        "it knows no other member. If there is one, restart it with --join HOST:PORT. To start a new cluster \
         without data, buckets, grants or revocations"
            .to_owned()
    } else {
        format!(
            "{blocker}. It rebuilds automatically once that is resolved. To abandon the store now, as if \
             its disk were lost"
        )
    };
    format!(
        "the store of {name} cannot be opened ({reason}). {name} keeps the store and does not serve, because \
         {options}, run `touch {}` on its machine. The files are kept for `quorate salvage`; see \"A store \
         that cannot be opened\" in the manual",
        file.display()
    )
}
