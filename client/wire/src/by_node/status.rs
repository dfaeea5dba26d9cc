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
        let mut node = Self { total: shards[0].status.clone(), shards };
        for further in node.shards[1..].iter().filter(|shard| shard.is_used) {
            add_shard(&mut node.total, &further.status);
        }
        // Quarantined records stay with a shard that has left the ring.
        node.total.quarantine = node.shards.iter().map(|shard| shard.status.quarantine).sum();
        node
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

/// Adds a further shard to the total of its node. What all shards have in common, such as the zone and the
/// certificate, stays as the first one has reported it.
fn add_shard(total: &mut NodeStatus, shard: &NodeStatus) {
    // Further shards also join and leave when their number changes, while the node stays.
    if !shard.state.is_alive() && total.state != NodeState::Down {
        total.state = shard.state;
    }
    if !shard.has_answered() {
        total.version = None;
    }
    total.owned_millionths += shard.owned_millionths;
    total.hints_held += shard.hints_held;
    total.hints_owed += shard.hints_owed;
    total.corrupt += shard.corrupt;
    total.repaired += shard.repaired;
    total.gaps += shard.gaps;
    total.behind_keys += shard.behind_keys;
    total.disk_bytes += shard.disk_bytes;
    total.draining |= shard.draining;
    total.rebuilding |= shard.rebuilding;
    total.lacks_cluster_time |= shard.lacks_cluster_time;
    total.epoch = total.epoch.min(shard.epoch);
    total.uptime_seconds = total.uptime_seconds.min(shard.uptime_seconds);
    total.disk_low = total.disk_low.or(shard.disk_low);
    total.clock_offset_ms = total.clock_offset_ms.or(shard.clock_offset_ms);
    total.scrubbed_seconds_ago = longest(total.scrubbed_seconds_ago, shard.scrubbed_seconds_ago);
    let pairs = total.oldest_pair.iter().chain(&shard.oldest_pair);
    total.oldest_pair = pairs.max_by_key(|(_, seconds)| seconds).cloned();
    let blockers = total.gc_blocker.iter().chain(&shard.gc_blocker);
    total.gc_blocker = blockers.max_by_key(|blocker| blocker.seconds).cloned();
    total.hints_for.extend_from_slice(&shard.hints_for);
    total.unreachable.extend_from_slice(&shard.unreachable);
    total.unreachable_causes.extend_from_slice(&shard.unreachable_causes);

    // Most problems affect all shards alike, so the first shard that has one speaks for the node.
    if total.stalls.is_empty() {
        total.stalls.clone_from(&shard.stalls);
    }
    let mut conditions = shard.conditions.clone();
    conditions.retain(|new| {
        use ConditionKind::{LeftRing, NotAdmitted, Removed};
        !matches!(new.kind, LeftRing | NotAdmitted | Removed)
            && total
                .conditions
                .iter()
                .all(|old| (old.kind, old.critical) != (new.kind, new.critical))
    });
    total.conditions.extend(conditions);

    total.jobs = merge_rows(
        total.jobs.iter().chain(&shard.jobs).copied(),
        |job| job.kind,
        |sum, next| add_progress(&mut sum.progress, next.progress),
    );
    total.building = merge_rows(
        total.building.iter().chain(&shard.building).cloned(),
        |build| (build.bucket.clone(), build.index.clone()),
        |sum, next| add_progress(&mut sum.progress, next.progress),
    );
    total.site_lags = merge_rows(
        total.site_lags.iter().chain(&shard.site_lags).cloned(),
        |lag| lag.site.clone(),
        |sum, next| {
            sum.behind_keys += next.behind_keys;
            sum.agreed_seconds_ago = longest(sum.agreed_seconds_ago, next.agreed_seconds_ago);
        },
    );
}

fn add_progress(sum: &mut JobProgress, next: JobProgress) {
    *sum = merge_progress(Some(*sum), Some(next)).unwrap_or(next);
}

/// Returns the longer of two times, which is unknown if either is.
fn longest(a: Option<u64>, b: Option<u64>) -> Option<u64> {
    Some(a?.max(b?))
}
