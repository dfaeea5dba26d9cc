//! Decides whether a node may set aside a store that cannot be opened, and be rebuilt.
//!
//! A write with W = 2 may exist only in that store and on any one other replica, so every other replica must
//! confirm that its own copy is complete. The configuration cannot show that: a node that has just lost its
//! data is suspended only later, and never during a ring change.
//!
//! Two failed nodes cannot each rely on the other's copy, because a node gives no confirmation between the
//! failure of its store and the end of its rebuild.

use std::collections::{BTreeMap, BTreeSet};

use quorate_ring::{ClusterConfig, MemberId, Partition, Phase};

use super::{
    buckets::Catalogue,
    pending_members::{JoinResponse, PeerDataHealthReport},
};

/// Why an unopenable store cannot safely be replaced by a rebuild. Nodes are identified by name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RebuildBlocker {
    /// No member has responded with a readable configuration.
    #[error("no other member has responded; start the other members")]
    NoResponse,
    /// The owners of ranges are changing.
    #[error("a ring change is in progress; `quorate ring abort` may end it")]
    RingChange,
    /// The node owns no range, so no member can confirm that it has the node's data.
    #[error("it has been removed from the ring, or has not joined it yet")]
    NotInRing,
    /// Part of this bucket has no other replica.
    #[error("the bucket {0:?} has no other replica")]
    OnlyReplica(String),
    /// Another replica has not responded with the current configuration.
    #[error("its fellow replica {0} is down, draining or not ready; start or undrain that node")]
    Unresponsive(String),
    /// Another replica has responded without a report.
    #[error(
        "its fellow replica {0} runs a release that cannot confirm its data; upgrade that node"
    )]
    OldRelease(String),
    /// The copies of another replica do not count towards quorums.
    #[error("its fellow replica {0} is being rebuilt, or has not been accepted by a majority")]
    NotServing(String),
    /// Another replica has lost records of a shared range.
    #[error("its fellow replica {0} has lost part of the same data to corruption")]
    Gap(String),
    /// The members could not agree to the rebuild.
    #[error("a rebuild needs a majority, but only {serving} of {members} members are serving")]
    NoMajority {
        /// The number of other members that can vote.
        serving: usize,
        /// The number of all members.
        members: usize,
    },
}

/// Checks that the other members can rebuild `me`. `responses` must come from one round of requests, sent
/// after the store failed.
///
/// # Errors
///
/// The first [`RebuildBlocker`] found. Permanent blockers take precedence over transient ones.
pub fn check_rebuild_is_safe(
    me: MemberId,
    responses: &BTreeMap<MemberId, JoinResponse>,
) -> Result<(), RebuildBlocker> {
    let others = responses.iter().filter(|(node, _)| **node != me);
    let decoded: Vec<_> = others
        .filter_map(|(node, response)| {
            let config = ClusterConfig::from_bytes(&response.config).ok()?;
            Some((*node, config, response.report.as_ref()))
        })
        .collect();
    let newest = decoded.iter().max_by_key(|(_, config, _)| config.epoch);
    let (_, config, _) = newest.ok_or(RebuildBlocker::NoResponse)?;
    if config.phase != Phase::Stable {
        return Err(RebuildBlocker::RingChange);
    }
    let ring = &config.ring;
    if ring.members().iter().all(|member| member.id != me) {
        return Err(RebuildBlocker::NotInRing);
    }
    let catalogue = Catalogue::from_config(config, ring.configured_replicas_max())
        .map_err(|_| RebuildBlocker::NoResponse)?;
    // A node with an older configuration may not know that it has been suspended.
    let current = decoded.iter().filter(|(_, theirs, _)| theirs == config);
    let reports: BTreeMap<_, _> = current.map(|(node, _, report)| (*node, *report)).collect();

    let sources = peers_to_rebuild_from(config, &catalogue, me)?;
    for member in ring.members().iter().filter(|member| sources.contains(&member.id)) {
        let blocker = match reports.get(&member.id) {
            None => RebuildBlocker::Unresponsive,
            Some(None) => RebuildBlocker::OldRelease,
            Some(Some(report)) if !report.is_serving => RebuildBlocker::NotServing,
            Some(Some(report))
                if has_lost_shared_range(config, &catalogue, [me, member.id], report) =>
            {
                RebuildBlocker::Gap
            }
            Some(Some(_)) => continue,
        };
        return Err(blocker(member.name.clone()));
    }
    let voters = config.voters.iter().filter_map(|voter| *reports.get(&voter.node)?);
    let serving = voters.filter(|report| report.is_serving).count();
    let members = config.voters.len();
    if 2 * serving <= members {
        return Err(RebuildBlocker::NoMajority { serving, members });
    }
    Ok(())
}

/// Returns the nodes that share a range with `me`. Fails if a range has no other replica.
fn peers_to_rebuild_from(
    config: &ClusterConfig,
    catalogue: &Catalogue,
    me: MemberId,
) -> Result<BTreeSet<MemberId>, RebuildBlocker> {
    let mut sources = BTreeSet::new();
    for placement in catalogue.distinct_placements() {
        for partition in (0..config.ring.partitions().count()).map(Partition) {
            let owners = config.ring.partition_owners(partition, placement);
            if owners[..] == [me] {
                let bucket =
                    catalogue.list().into_iter().find(|info| info.placement() == placement);
                return Err(RebuildBlocker::OnlyReplica(bucket.map_or_default(|info| info.name)));
            }
            if owners.contains(&me) {
                sources.extend(owners.iter().filter(|node| **node != me));
            }
        }
    }
    Ok(sources)
}

/// True if a reported gap may have held records that both `nodes` own.
fn has_lost_shared_range(
    config: &ClusterConfig,
    catalogue: &Catalogue,
    nodes: [MemberId; 2],
    report: &PeerDataHealthReport,
) -> bool {
    let partitions = config.ring.partitions();
    report.gaps.iter().any(|gap| {
        let placements = match gap.bucket {
            Some(id) => Vec::from_iter(catalogue.placement(id)),
            None => catalogue.distinct_placements(),
        };
        (0..partitions.count()).map(Partition).any(|partition| {
            let (low, high) = partitions.token_range(partition).into_inner();
            gap.overlaps(low, high)
                && placements.iter().any(|placement| {
                    let owners = config.ring.partition_owners(partition, *placement);
                    nodes.iter().all(|node| owners.contains(node))
                })
        })
    })
}
