//! Prevents an evicted node from restarting, and moves a node that has bootstrapped a second cluster back
//! into the original cluster.
//!
//! The running node writes the reason to a file in its data directory, and stops. Once an
//! [`EarlierClusterClaim`] is confirmed, the node asks a member for the ring, quarantines all its records,
//! and deletes the rest of its state. It is then rebuilt like a node that has lost its disk. The file is
//! deleted last, so a crash repeats these steps.

use std::{
    fs::{self, File},
    io,
    path::Path,
};

use bytes::Bytes;
use quorate_model::{
    key::store_key_successor,
    storage::{
        ScanBounds, Table, Write,
        stale_record_quarantine::{self, QUARANTINE_PREFIX},
    },
};
use quorate_ring::{ClusterConfig, MemberId, NodeUuid, Ring, ShardCount};
use quorate_runtime::cluster::pending_members::JoinResponse;
use quorate_store::{DiskEngine, Engine as _, SyncMode};
use quorate_wire::QuarantineReason;
use serde::{Serialize, de::DeserializeOwned};

use super::bootstrap::{adopt_join_response, check_initial_members};
use crate::{
    config::{NodeConfig, error::ServeError, files::write_durably, shards::shard_directory},
    host::split_brain::{BootstrapInfo, EarlierClusterClaim, SelfEvictionReason},
    quic::join::Joiner,
    simulated_network::partition::PartitionSimulator,
};

/// Holds an [`EarlierClusterClaim`].
const EARLIER_CLUSTER_CLAIM_FILE: &str = "second-cluster.toml";
/// Holds the [`BootstrapInfo`].
const BOOTSTRAP_INFO_FILE: &str = "founding.toml";
/// Holds the reason why this directory was rejected as a clone. Without this file, a supervisor would keep
/// restarting the clone until the original happens to be down.
const CLONE_MARKER_FILE: &str = "refused-clone";
/// Holds the reason why the stored initial ring must be replaced by that of the running cluster.
const WRONG_MEMBERS_MARKER_FILE: &str = "wrong-members";
const QUARANTINE_BATCH_ITEMS: usize = 1_024;
const QUARANTINE_BATCH_BYTES: usize = 4 << 20;

/// Persists the reason for an eviction for the next start, and returns the error to exit with.
pub(super) fn persist_self_eviction_reason(
    config: &NodeConfig,
    eviction: SelfEvictionReason,
) -> ServeError {
    let dir = &config.data_dir;
    match eviction {
        SelfEvictionReason::DuplicateNode(reason) => {
            let file = dir.join(CLONE_MARKER_FILE);
            match write_durably(&file, reason.as_bytes(), 0o600) {
                Ok(()) => ServeError::DuplicateNode { reason, file },
                Err(error) => ServeError::io(&file, error),
            }
        }
        SelfEvictionReason::WrongInitialMembers { reason, is_member } => {
            let file = dir.join(WRONG_MEMBERS_MARKER_FILE);
            match write_durably(&file, reason.as_bytes(), 0o600) {
                // Without a list in the configuration, the operator has already replaced it by `join`.
                Ok(()) if is_member || config.members.is_empty() => ServeError::MustRejoin,
                Ok(()) => ServeError::WrongInitialMembers(reason),
                Err(error) => ServeError::io(&file, error),
            }
        }
        SelfEvictionReason::SecondCluster(claim) => {
            match write_toml(&dir.join(EARLIER_CLUSTER_CLAIM_FILE), &claim) {
                Ok(()) if claim.rejoin_via.is_empty() => ServeError::SecondCluster(claim.witness),
                Ok(()) => ServeError::MustRejoin,
                Err(error) => error,
            }
        }
    }
}

/// Fails if the data directory was once rejected as a clone.
pub(super) fn fail_if_marked_as_clone(dir: &Path) -> Result<(), ServeError> {
    let file = dir.join(CLONE_MARKER_FILE);
    read_if_exists(&file)?.map_or(Ok(()), |reason| Err(ServeError::DuplicateNode { reason, file }))
}

/// Reads the directory's [`BootstrapInfo`]. `at_ms` is set if the node is bootstrapping now, and is stored.
pub(super) fn read_or_store_bootstrap_info(
    dir: &Path,
    at_ms: Option<u64>,
) -> Result<BootstrapInfo, ServeError> {
    let file = dir.join(BOOTSTRAP_INFO_FILE);
    if at_ms.is_some() {
        write_toml(&file, &BootstrapInfo { at_ms, keeps_cluster: false })?;
    }
    Ok(read_toml(&file)?.unwrap_or_default())
}

/// Resolves the [`EarlierClusterClaim`] that stopped the previous process, if any: keeps this cluster,
/// rejoins the original one, or fails. Changes no data unless a member of the original cluster responds.
pub(super) fn recover_from_split_brain(
    config: &NodeConfig,
    engine: &mut DiskEngine,
    joiner: &Joiner,
    now_ms: u64,
) -> Result<(), ServeError> {
    let dir = &config.data_dir;
    let file = dir.join(EARLIER_CLUSTER_CLAIM_FILE);
    let Some(mut claim) = read_toml::<EarlierClusterClaim>(&file)? else {
        return Ok(());
    };
    let is_undecided = claim.rejoin_via.is_empty();
    let keeps_cluster = is_undecided && config.keep_cluster;
    if !keeps_cluster {
        if is_undecided && config.join.is_empty() {
            return Err(ServeError::SecondCluster(claim.witness));
        }
        tracing::warn!(
            witness = claim.witness,
            "rejoining the original cluster; `quorate salvage` will list this node's writes"
        );
        for seed in &joiner.seed_addresses {
            if !claim.rejoin_via.contains(seed) {
                claim.rejoin_via.push(seed.clone());
            }
        }
        let joiner = Joiner {
            credentials: joiner.credentials.clone(),
            me: joiner.me.clone(),
            states_default_weight: joiner.states_default_weight,
            listen: joiner.listen.clone(),
            seed_addresses: claim.rejoin_via.clone(),
            partition: PartitionSimulator::from_config(config),
        };
        let join_response = joiner.join_with_response_check(true, |join_response| {
            check_join_response(join_response, joiner.me.id, &claim)
        })?;
        // From here on, the second cluster can no longer be kept.
        write_toml(&file, &claim)?;
        mark_further_shards(dir)?;
        switch_cluster(config, engine, join_response, now_ms)?;
    }
    finish_recovery(dir, &file, keeps_cluster)
}

/// Joins the running cluster, if wrong initial members have stopped the previous process. Fails, and changes
/// no data, while the configuration is still wrong.
pub(super) fn recover_from_wrong_members(
    config: &NodeConfig,
    engine: &mut DiskEngine,
    joiner: &Joiner,
    now_ms: u64,
) -> Result<(), ServeError> {
    let file = config.data_dir.join(WRONG_MEMBERS_MARKER_FILE);
    let Some(reason) = read_if_exists(&file)? else {
        return Ok(());
    };
    if joiner.seed_addresses.is_empty() {
        return Err(ServeError::WrongInitialMembers(reason));
    }
    let join_response = joiner.join_via_any_member(true)?;
    check_initial_members(config, joiner.credentials.identity().cluster, &join_response)?;
    mark_further_shards(&config.data_dir)?;
    switch_cluster(config, engine, join_response, now_ms)?;
    finish_recovery(&config.data_dir, &file, false)
}

/// Makes the further shards follow the first into its new cluster, even those that the node does not run now.
pub(super) fn mark_further_shards(data_dir: &Path) -> Result<(), ServeError> {
    let all = ShardCount::MAX.iter().skip(1).map(|shard| shard_directory(data_dir, shard));
    all.filter(|dir| dir.exists()).try_for_each(|dir| {
        let file = dir.join(WRONG_MEMBERS_MARKER_FILE);
        write_durably(&file, b"the first shard has changed its cluster", 0o600)
            .map_err(|error| ServeError::io(&file, error))
    })
}

/// True if the shard with this directory may hold the data of a cluster that it has to leave.
pub(super) fn has_pending_recovery(dir: &Path) -> bool {
    [EARLIER_CLUSTER_CLAIM_FILE, WRONG_MEMBERS_MARKER_FILE].iter().any(|it| dir.join(it).exists())
}

/// Moves a further shard into the cluster of `join_response`, if the first shard has changed its cluster.
pub(super) fn follow_first_shard(
    config: &NodeConfig,
    engine: &mut DiskEngine,
    join_response: &JoinResponse,
    now_ms: u64,
) -> Result<(), ServeError> {
    let file = config.data_dir.join(WRONG_MEMBERS_MARKER_FILE);
    if read_if_exists(&file)?.is_none() {
        return Ok(());
    }
    switch_cluster(config, engine, join_response.clone(), now_ms)?;
    finish_recovery(&config.data_dir, &file, false)
}

/// Quarantines all records, and replaces the node's state by that in `join_response`.
fn switch_cluster(
    config: &NodeConfig,
    engine: &mut DiskEngine,
    join_response: JoinResponse,
    now_ms: u64,
) -> Result<(), ServeError> {
    // `Objects` is processed before `Chunks`, because moving a record needs its chunks.
    for table in Table::ALL {
        move_records_to_quarantine(&config.data_dir, engine, table, now_ms)?;
    }
    adopt_join_response(config, engine, join_response).map(drop)
}

/// Records the outcome of a recovery, and deletes the `file` that has asked for it.
fn finish_recovery(dir: &Path, file: &Path, keeps_cluster: bool) -> Result<(), ServeError> {
    write_toml(&dir.join(BOOTSTRAP_INFO_FILE), &BootstrapInfo { at_ms: None, keeps_cluster })?;
    fs::remove_file(file)
        .and_then(|()| File::open(dir)?.sync_all())
        .map_err(|error| ServeError::io(file, error))
}

/// Checks that `join_response` can be adopted, lists this node, and does not come from the second cluster
/// itself.
fn check_join_response(
    join_response: &JoinResponse,
    me: MemberId,
    claim: &EarlierClusterClaim,
) -> Result<(), String> {
    let config = Ring::from_bytes(&join_response.ring)
        .and_then(|_| ClusterConfig::from_bytes(&join_response.config))
        .map_err(|error| format!("the response is invalid: {error}"))?;
    if config.member(me).is_none() {
        return Err("its cluster does not list this node".to_owned());
    }
    let is_second = match (&claim.directory, config.voter_data_dir_id(me)) {
        (None, _) => config.voters.iter().all(|voter| voter.node == me),
        (Some(own), Some(named)) if named != NodeUuid::ANY => named.to_string() == *own,
        (Some(_), _) => config.retired_data_dir_count(None) == 0,
    };
    if is_second {
        return Err(
            "it is in this node's present cluster (to keep that, use --keep-cluster)".to_owned()
        );
    }
    Ok(())
}

fn read_if_exists(file: &Path) -> Result<Option<String>, ServeError> {
    match fs::read_to_string(file) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(ServeError::io(file, error)),
    }
}

fn read_toml<T: DeserializeOwned>(file: &Path) -> Result<Option<T>, ServeError> {
    let parsed = read_if_exists(file)?.map(|text| toml::from_str(&text)).transpose();
    parsed.map_err(|error| ServeError::io(file, io::Error::other(error)))
}

fn write_toml(file: &Path, value: &impl Serialize) -> Result<(), ServeError> {
    toml::to_string(value)
        .map_err(io::Error::other)
        .and_then(|text| write_durably(file, text.as_bytes(), 0o600))
        .map_err(|error| ServeError::io(file, error))
}

/// Moves the records of a table into the quarantine, and deletes its other rows.
fn move_records_to_quarantine(
    dir: &Path,
    engine: &mut DiskEngine,
    table: Table,
    now_ms: u64,
) -> Result<(), ServeError> {
    let mut bounds = ScanBounds::new(
        store_key_successor(&[]),
        Bytes::new(),
        QUARANTINE_BATCH_ITEMS,
        QUARANTINE_BATCH_BYTES,
    );
    loop {
        let page = engine.scan(table, &bounds);
        let page = page.map_err(|error| ServeError::store_failure(dir, &error))?;
        let mut writes = Vec::new();
        for (key, value) in page.items {
            bounds.start = store_key_successor(&key);
            if table.holds_records() {
                let why = QuarantineReason::BeforeRebuild;
                writes.extend(stale_record_quarantine::move_to_quarantine_writes(
                    why, now_ms, table, &key, &value,
                ));
            } else if table != Table::Meta || !key.starts_with(QUARANTINE_PREFIX) {
                writes.push(Write::Delete { table, key });
            }
        }
        engine
            .commit(&writes, SyncMode::Now)
            .map_err(|error| ServeError::store_failure(dir, &error))?;
        if !page.more {
            return Ok(());
        }
    }
}
