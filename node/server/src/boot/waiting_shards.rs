//! Keeps trying to start the shards whose stores cannot be opened, while the other shards serve.
//!
//! Such a shard runs no state machine and accepts no connection, so to its peers it is a member that is down.
//! Its thread tells them why, and asks for their reports. A corrupt store is replaced only when
//! [`check_rebuild_is_safe`] or an operator allows it. After any other error of its files, the store is
//! opened again. An error that concerns the whole node stops it, as it does at the start.

use std::{
    collections::{BTreeMap, BTreeSet},
    path,
    sync::Arc,
    thread,
    time::Duration,
};

use quorate_redis::script::RUN_STACK_BYTES;
use quorate_ring::{ClusterConfig, Shard};
use quorate_runtime::cluster::{
    pending_members::{JoinResponse, records_from_bytes},
    unopenable_store::{RebuildBlocker, check_rebuild_is_safe},
};
use quorate_store::OpenError;
use tokio::sync::mpsc;

use super::{
    bootstrap,
    open_node::{BootedShard, FailedShards, NodeStartup},
    open_store::ABANDON_STORE_MARKER_FILE,
};
use crate::{
    config::{NodeConfig, error::ServeError},
    quic::join::Joiner,
};

const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Yields each waiting shard once it can start. An error stops the node. Ends when no shard waits any more.
pub(super) type WaitingShards = mpsc::UnboundedReceiver<Result<BootedShard, ServeError>>;

/// Returns the shards that can start now, and starts a thread for each of the others. Blocks until one can
/// start, or the node stops. For `stores_opened`, see [`NodeStartup::boot_shards`].
pub(super) fn boot_or_wait(
    startup: NodeStartup,
    stores_opened: impl FnOnce(),
) -> Result<(Vec<BootedShard>, WaitingShards), ServeError> {
    let (mut booted, mut failed) = startup.boot_shards(stores_opened)?;
    // A node with a corrupt store waits, so that it recovers without a supervisor when its peers start later.
    if booted.is_empty() && !failed.iter().any(|(_, error)| error.is_unopenable_store()) {
        return Err(failed.swap_remove(0).1);
    }
    let mut waiting = spawn(&Arc::new(startup), failed)?;
    if booted.is_empty() {
        booted.push(waiting.blocking_recv().expect("each waiting shard sends a result")?);
    }
    Ok((booted, waiting))
}

fn spawn(startup: &Arc<NodeStartup>, failed: FailedShards) -> Result<WaitingShards, ServeError> {
    let (sender, receiver) = mpsc::unbounded_channel();
    for (shard, problem) in failed {
        let name = startup.config.thread_name_of(shard);
        let (startup, sender) = (startup.clone(), sender.clone());
        // Ignore a send error: the node has stopped.
        let wait = move || drop(sender.send(wait_until_booted(&startup, shard, problem)));
        let builder = thread::Builder::new().name(name).stack_size(RUN_STACK_BYTES);
        builder.spawn(wait).map_err(ServeError::Start)?;
    }
    Ok(receiver)
}

fn wait_until_booted(
    startup: &NodeStartup,
    shard: Shard,
    mut problem: ServeError,
) -> Result<BootedShard, ServeError> {
    let config = startup.config.for_shard(shard);
    let (joiner, membership) = startup.joiner(&config, shard)?;
    let mut joiner = bootstrap::joiner_with_saved_members(&config, &joiner, &membership);
    let mut message = describe(&config, &joiner, &problem, None);
    let mut logged = String::new();
    while !startup.is_stopping() {
        // The certificates may have been reloaded.
        joiner.credentials = startup.process.credentials.load_full();
        add_addresses(&mut joiner, startup.lock_cluster().as_ref());
        let (mut responses, mut rejections) = (BTreeMap::new(), BTreeSet::new());
        let rejected = |rejection| {
            rejections.insert(rejection);
        };
        let is_intact = matches!(problem, ServeError::NeedsFirstShard);
        joiner.ask_all_members((!is_intact).then_some(&*message), rejected, |from, response| {
            responses.insert(from, response);
        })?;
        let verdict = check_rebuild_is_safe(joiner.me.id, &responses);
        let newest = responses
            .into_values()
            .filter_map(|it| Some((ClusterConfig::from_bytes(&it.config).ok()?.epoch, it)))
            .max_by_key(|(epoch, _)| *epoch)
            .map(|(_, response)| response);
        add_addresses(&mut joiner, newest.as_ref());
        let is_corrupt = problem.is_unopenable_store();
        let blocker = if is_corrupt { remaining_blocker(&config, verdict) } else { None };
        if blocker.is_none() && !startup.is_stopping() {
            let opened = startup.open_shard(shard, is_corrupt);
            match opened.and_then(|opened| startup.boot_shard(opened, newest)) {
                Err(error) if !error.concerns_one_shard() => return Err(error),
                // No shard runs, so the process has no reason to stay.
                Err(error) if shard == Shard::FIRST && startup.lock_cluster().is_none() => {
                    return Err(error);
                }
                Err(error) => problem = error,
                Ok(booted) => return Ok(booted),
            }
        }
        message = describe(&config, &joiner, &problem, blocker.as_ref());
        for rejection in &rejections {
            message.extend([". Its request was rejected at ", rejection]);
        }
        if message != logged {
            tracing::error!("{message}");
            logged.clone_from(&message);
        }
        thread::sleep(RETRY_INTERVAL);
    }
    Err(problem)
}

/// Returns what keeps a corrupt store from being replaced, unless an operator has abandoned it.
fn remaining_blocker(
    config: &NodeConfig,
    verdict: Result<(), RebuildBlocker>,
) -> Option<RebuildBlocker> {
    match verdict {
        Ok(()) => {
            tracing::warn!("the other replicas have confirmed that they can rebuild this store");
        }
        Err(blocker) if config.data_dir.join(ABANDON_STORE_MARKER_FILE).exists() => {
            tracing::warn!(%blocker, "abandoning the store, as {ABANDON_STORE_MARKER_FILE} requests");
        }
        Err(blocker) => return Some(blocker),
    }
    None
}

/// Adds the members that `response` names. The membership file may be outdated, and lists only first shards.
fn add_addresses(joiner: &mut Joiner, response: Option<&JoinResponse>) {
    let config = response.and_then(|response| ClusterConfig::from_bytes(&response.config).ok());
    let in_ring = config.iter().flat_map(|config| config.ring.members());
    let in_ring = in_ring.map(|member| (&member.name, &member.address));
    let records = response.and_then(|response| records_from_bytes(&response.members));
    let recorded =
        records.iter().flatten().filter(|record| !record.is_forgotten && !record.has_left);
    for (name, address) in in_ring.chain(recorded.map(|record| (&record.name, &record.address))) {
        if *name != joiner.me.name && !joiner.seed_addresses.contains(address) {
            joiner.seed_addresses.push(address.clone());
        }
    }
}

/// Describes why the shard does not serve, and the operator's options.
fn describe(
    config: &NodeConfig,
    joiner: &Joiner,
    problem: &ServeError,
    blocker: Option<&RebuildBlocker>,
) -> String {
    let name = &joiner.me.name;
    let (owner, subject) = match config.shards {
        1 => (name.clone(), name.as_str()),
        _ => (format!("{name} (shard {})", joiner.me.shard.get()), "This shard"),
    };
    if matches!(problem, ServeError::NeedsFirstShard) {
        return format!("{owner} does not serve: {problem}");
    }
    let ServeError::Open(OpenError::Corrupt { reason, .. }) = problem else {
        return format!(
            "the store of {owner} cannot be used. {subject} does not serve, and tries again every few \
             seconds: {problem}"
        );
    };
    let Some(blocker) = blocker else {
        return format!("the store of {owner} cannot be opened ({reason})");
    };
    let file = config.data_dir.join(ABANDON_STORE_MARKER_FILE);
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
        "the store of {owner} cannot be opened ({reason}). {subject} keeps the store and does not serve, \
         because {options}, run `touch {}` on its machine. The files are kept for `quorate salvage`; see \"A \
         store that cannot be opened\" in the manual",
        file.display()
    )
}
