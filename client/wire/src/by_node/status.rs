//! Folds the status of each shard into that of its node.
//!
//! A status from the cluster has a row for each member of the ring, and so for each shard. Operators start,
//! stop and remove whole nodes, so everything that shows a status reads it through a [`ClusterReport`].
//! A node with one shard is reported unchanged.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    mem::take,
    ops::Deref,
};

use quorate_ring::{Ring, Shard};

use super::merge::{merge_progress, merge_rows, node_of, rename_to_node};
use crate::{
    IndexBuild, NodeCondition, NodeJob, SiteLag,
    health::ConditionKind,
    job_progress::JobProgress,
    response::{ClusterStatus, NodeState, NodeStatus},
};

/// What is known about one shard of a node.
#[derive(Clone, Debug)]
pub struct ShardReport {
    /// Which shard it is.
    pub shard: Shard,
    /// False if the ring has no use for the shard, whose state then does not affect that of its node.
    pub is_used: bool,
    /// The shard's own row, under its name as a member.
    pub status: NodeStatus,
}

/// What is known about a whole node. It dereferences to the sums and the worst state of its used shards, and
/// has responded only if they all have.
#[derive(Clone, Debug)]
pub struct NodeReport {
    total: NodeStatus,
    /// The shards that are used or running, in order.
    pub shards: Vec<ShardReport>,
}

impl Deref for NodeReport {
    type Target = NodeStatus;

    fn deref(&self) -> &NodeStatus {
        &self.total
    }
}

impl NodeReport {
    fn new(shards: Vec<ShardReport>) -> Self {
        let used = shards[1..].iter().filter(|shard| shard.is_used).map(|it| it.status.clone());
        let mut total = used.fold(shards[0].status.clone(), add_shard);
        // Quarantined records stay with a shard that has left the ring.
        total.quarantine = shards.iter().map(|shard| shard.status.quarantine).sum();
        Self { total, shards }
    }

    /// Returns the shards that the ring uses, or is about to use.
    pub fn used_shards(&self) -> impl Iterator<Item = &ShardReport> + Clone {
        self.shards.iter().filter(|shard| shard.is_used)
    }

    /// Returns how many shards are known to run, including those that the ring does not use.
    #[must_use]
    pub fn running_shards(&self) -> usize {
        // An unadmitted shard cannot respond, and appears alive for a minute after its node has stopped.
        let is_running = (self.applicant && self.state.is_alive())
            || self.shards.iter().any(|shard| shard.status.has_answered());
        let running = |row: &NodeStatus| row.has_answered() || (row.applicant && is_running);
        self.shards.iter().filter(|shard| running(&shard.status)).count()
    }

    /// Refers to the `used` shards by the names of their nodes. Any other shard keeps its name, because what
    /// is said about it does not apply to its node.
    fn name_peers_by_node(&mut self, used: &BTreeSet<String>) {
        let total = &mut self.total;
        let peers = (total.hints_for.iter_mut().map(|(peer, _)| peer))
            .chain(total.unreachable.iter_mut().map(|(peer, _)| peer))
            .chain(total.unreachable_causes.iter_mut().map(|(peer, _)| peer))
            .chain(total.oldest_pair.iter_mut().map(|(peer, _)| peer))
            .chain(total.gc_blocker.iter_mut().map(|blocker| &mut blocker.node));
        peers.filter(|peer| used.contains(*peer)).for_each(rename_to_node);
        total.hints_for =
            merge_rows(take(&mut total.hints_for), |it| it.0.clone(), |sum, it| sum.1 += it.1);
        total.unreachable = merge_rows(take(&mut total.unreachable), |it| it.0.clone(), |_, _| {});
        total.unreachable_causes =
            merge_rows(take(&mut total.unreachable_causes), |it| it.0.clone(), |_, _| {});
    }
}

/// The status of a cluster, with one report for each node.
#[derive(Clone, Debug)]
pub struct ClusterReport {
    /// The status as it was received, with a row for each shard.
    pub by_shard: ClusterStatus,
    /// The number of shards that each node has in the ring that serves reads.
    pub ring_shards: usize,
    /// The nodes that are in the ring, or wait to enter it.
    pub nodes: Vec<NodeReport>,
    /// The former members that are still running.
    pub departed: Vec<NodeReport>,
}

impl ClusterReport {
    /// Folds a status. Without the `ring` that serves reads, the members' shares of the data tell how many
    /// shards it has.
    #[must_use]
    pub fn new(status: ClusterStatus, ring: Option<&Ring>) -> Self {
        let shard_of = |row: &NodeStatus| Shard::split_member_name(&row.name).1;
        let owners = status.nodes.iter().filter(|row| row.owned_millionths != 0);
        let by_shares = || owners.map(|row| shard_of(row).get() + 1).max().unwrap_or(1);
        let ring_shards = ring.map_or_else(by_shares, |ring| ring.shards().get());

        let listed = status.nodes.iter().map(|row| (row, false));
        let rows = listed.chain(status.departed.iter().map(|row| (row, true)));
        let mut further = BTreeMap::<_, Vec<_>>::new();
        for (row, has_left) in rows.clone().filter(|(row, _)| shard_of(row) != Shard::FIRST) {
            // A shard outside the ring that is down has ended with a lower `shards` setting.
            let is_surplus = row.applicant || shard_of(row).get() >= ring_shards;
            if !is_surplus || row.state != NodeState::Down {
                further.entry(node_of(&row.name)).or_default().push((row, has_left));
            }
        }

        let (mut nodes, mut departed) = (Vec::new(), Vec::new());
        for (first, first_has_left) in rows.filter(|(row, _)| shard_of(row) == Shard::FIRST) {
            let report = |row: &NodeStatus, is_used| ShardReport {
                shard: shard_of(row),
                is_used,
                status: row.clone(),
            };
            let (mut shards, mut all_have_left) = (vec![report(first, true)], first_has_left);
            for (row, has_left) in further.remove(first.name.as_str()).unwrap_or_default() {
                let is_used = !row.applicant && (first_has_left || !has_left);
                all_have_left &= has_left || !is_used;
                shards.push(report(row, is_used));
            }
            shards.sort_by_key(|shard| shard.shard);
            if all_have_left { &mut departed } else { &mut nodes }.push(NodeReport::new(shards));
        }

        let used = nodes.iter().chain(&departed).flat_map(|node| node.used_shards().skip(1));
        let names = used.map(|shard| shard.status.name.clone()).collect();
        nodes.iter_mut().chain(&mut departed).for_each(|node| node.name_peers_by_node(&names));
        Self { by_shard: status, ring_shards: ring_shards.into(), nodes, departed }
    }

    /// Returns the rows of the used shards of all [`nodes`](Self::nodes). Quorums and majorities count these.
    pub fn members(&self) -> impl Iterator<Item = &NodeStatus> + Clone {
        self.nodes.iter().flat_map(NodeReport::used_shards).map(|shard| &shard.status)
    }

    /// True if the ring or any node has several shards. Otherwise no output mentions shards.
    #[must_use]
    pub fn has_shards(&self) -> bool {
        self.ring_shards > 1 || self.nodes.iter().any(|node| node.shards.len() > 1)
    }

    /// Returns the name of the node whose view this is, if it is known.
    #[must_use]
    pub fn observer(&self) -> Option<&str> {
        self.by_shard.observer().map(node_of)
    }

    /// Returns the nodes that keep an upgrade from being finalized.
    pub fn upgrade_blockers(&self) -> impl Iterator<Item = &NodeStatus> {
        let members: Vec<&str> = self.by_shard.upgrade_blockers().map(|row| &*row.name).collect();
        let blocks = move |node: &&NodeReport| {
            node.used_shards().any(|shard| members.contains(&&*shard.status.name))
        };
        self.nodes.iter().filter(blocks).map(Deref::deref)
    }
}

/// Adds a further shard to the total of its node. Any shard, including the first, may not have responded.
///
/// This names every field, so that a new one does not compile until it has a rule.
fn add_shard(node: NodeStatus, shard: NodeStatus) -> NodeStatus {
    // Further shards also join and leave when their number changes, while the node stays.
    let is_worse = !shard.state.is_alive() && node.state != NodeState::Down;
    let pairs = node.oldest_pair.into_iter().chain(shard.oldest_pair);
    let blockers = node.gc_blocker.into_iter().chain(shard.gc_blocker);
    let removed = node.removed_but_running.into_iter().chain(shard.removed_but_running);
    NodeStatus {
        // The member that has the node's name stands for it in the ring.
        name: node.name,
        id: node.id,
        address: node.address,
        site: node.site,
        zone: node.zone,
        weight: node.weight,
        applicant: node.applicant,
        // These belong to the process, so any shard that has responded knows them.
        supported_version: node.supported_version.or(shard.supported_version),
        certificate_expires: first_known(node.certificate_expires, shard.certificate_expires),
        issuer: first_known(node.issuer, shard.issuer),
        trusted_issuers: first_known(node.trusted_issuers, shard.trusted_issuers),
        clock_offset_ms: node.clock_offset_ms.or(shard.clock_offset_ms),
        is_observer: node.is_observer || shard.is_observer,
        // Sums.
        owned_millionths: node.owned_millionths + shard.owned_millionths,
        hints_held: node.hints_held + shard.hints_held,
        hints_owed: node.hints_owed + shard.hints_owed,
        corrupt: node.corrupt + shard.corrupt,
        repaired: node.repaired + shard.repaired,
        gaps: node.gaps + shard.gaps,
        behind_keys: node.behind_keys + shard.behind_keys,
        disk_bytes: node.disk_bytes + shard.disk_bytes,
        quarantine: node.quarantine + shard.quarantine,
        // The worst of the shards.
        state: if is_worse { shard.state } else { node.state },
        version: shard.version.and(node.version),
        directory_version: node.directory_version.max(shard.directory_version),
        draining: node.draining || shard.draining,
        rebuilding: node.rebuilding || shard.rebuilding,
        lacks_cluster_time: node.lacks_cluster_time || shard.lacks_cluster_time,
        epoch: node.epoch.min(shard.epoch),
        uptime_seconds: node.uptime_seconds.min(shard.uptime_seconds),
        disk_low: node.disk_low.into_iter().chain(shard.disk_low).min(),
        scrubbed_seconds_ago: longest(node.scrubbed_seconds_ago, shard.scrubbed_seconds_ago),
        oldest_pair: pairs.max_by_key(|(_, seconds)| *seconds),
        gc_blocker: blockers.max_by_key(|blocker| blocker.seconds),
        // Most stalls affect all shards alike.
        stalls: first_known(node.stalls, shard.stalls),
        // Everything that any shard reports.
        engine: node.engine.into_iter().chain(shard.engine).reduce(add_engine),
        hints_for: [node.hints_for, shard.hints_for].concat(),
        unreachable: [node.unreachable, shard.unreachable].concat(),
        unreachable_causes: [node.unreachable_causes, shard.unreachable_causes].concat(),
        removed_but_running: merge_rows(removed, String::clone, |_, _| {}),
        conditions: add_conditions(node.conditions, shard.conditions),
        jobs: merge_rows(
            node.jobs.into_iter().chain(shard.jobs),
            |job| job.kind,
            |sum, NodeJob { kind: _, progress }| add_progress(&mut sum.progress, progress),
        ),
        building: merge_rows(
            node.building.into_iter().chain(shard.building),
            |build| (build.bucket.clone(), build.index.clone()),
            |sum, IndexBuild { bucket: _, index: _, progress }| {
                add_progress(&mut sum.progress, progress);
            },
        ),
        site_lags: merge_rows(
            node.site_lags.into_iter().chain(shard.site_lags),
            |lag| lag.site.clone(),
            |sum, SiteLag { site: _, agreed_seconds_ago, behind_keys }| {
                sum.behind_keys += behind_keys;
                sum.agreed_seconds_ago = longest(sum.agreed_seconds_ago, agreed_seconds_ago);
            },
        ),
    }
}

fn first_known<T: Default + PartialEq>(a: T, b: T) -> T {
    if a == T::default() { b } else { a }
}

/// A new shard gets the default engine, whichever the older ones have.
fn add_engine(all: String, engine: String) -> String {
    if all.contains(&engine) { all } else { format!("{all}+{engine}") }
}

/// Keeps each condition that concerns the data of one shard. Of other kinds, the first speaks for the node.
fn add_conditions(mut all: Vec<NodeCondition>, mut new: Vec<NodeCondition>) -> Vec<NodeCondition> {
    use ConditionKind::{
        CorruptionFound, DataLoss, LeftRing, NotAdmitted, Removed, StoreUnopenable,
    };
    new.retain(|new| {
        let is_news = all.iter().all(|old| (old.kind, old.critical) != (new.kind, new.critical));
        matches!(new.kind, StoreUnopenable | CorruptionFound | DataLoss)
            || (is_news && !matches!(new.kind, LeftRing | NotAdmitted | Removed))
    });
    all.extend(new);
    all
}

fn add_progress(sum: &mut JobProgress, next: JobProgress) {
    *sum = merge_progress(Some(*sum), Some(next)).unwrap_or(next);
}

/// Returns the longer of two times, which is unknown if either is.
fn longest(a: Option<u64>, b: Option<u64>) -> Option<u64> {
    Some(a?.max(b?))
}
