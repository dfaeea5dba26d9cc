//! Warns about plans that overfill a disk, or do not add the capacity that an operator probably expects.
//!
//! Spreading replicas across zones takes precedence over weights. With as many zones as replicas, each zone
//! holds a copy of all data, and only the nodes of the same zone can relieve each other.

use std::collections::{BTreeMap, BTreeSet};

use litemap::LiteMap;
use quorate_ring::{ChangePlan, Member, MemberId, RangeOwners};
use quorate_runtime::message::ring_change::RingChangeProgress;

use super::plan_sizes::{PlanSizes, scale};

/// The zone of a node whose configuration names none.
pub(super) const DEFAULT_ZONE: &str = "default";
const LISTED_NAMES_MAX: usize = 12;

/// Warns about nodes that would receive more data than their disks can hold.
///
/// Compression, indexes and garbage make the space on disk differ from `sizes`, so these are scaled to the
/// disk usage in the `reports`. If the sizes are unknown, all placements are assumed to be equally large.
pub(super) fn disk_space_warnings(
    plan: &ChangePlan,
    sizes: Option<PlanSizes>,
    reports: &LiteMap<MemberId, RingChangeProgress>,
) -> Vec<String> {
    let sizes = sizes.unwrap_or_else(|| PlanSizes::uniform(plan));
    let (mut on_disk, mut stored) = (0, 0);
    for (node, report) in reports.iter() {
        let bytes = sizes.of_node(*node).before;
        if bytes != 0 && report.disk_bytes != 0 {
            on_disk += u128::from(report.disk_bytes);
            stored += u128::from(bytes);
        }
    }
    let keeps_shards = plan.old.shards() == plan.ring.shards();
    let remedy = if keeps_shards { "lower its weight" } else { "free space, or enlarge its disk" };
    let warning = |node @ Member { id, name, .. }: &Member| {
        // The shards of a node share its disk.
        let free = reports.iter().find(|(shard, _)| shard.shares_node_with(*id))?.1.disk_free;
        let shards = plan.ring.shards().iter().map(|shard| sizes.of_node(node.id_of_shard(shard)));
        let incoming = scale(shards.map(|shard| shard.incoming).sum(), on_disk, stored);
        // Old copies are deleted only after the ring change, and the storage engine needs spare space.
        (free != 0 && free < incoming.saturating_add(incoming / 4)).then(|| {
            let (incoming, free) = (incoming >> 20, free >> 20);
            format!("{name} will receive about {incoming} MiB and has {free} MiB free: {remedy}")
        })
    };
    plan.ring.nodes().filter_map(warning).collect()
}

/// Warns about each node that joins without a zone, in a site that has zones. Recommends the zone with the
/// least weight, which may be one that the plan leaves empty. New zones come last, as they may be mistyped.
pub(super) fn missing_zone_warnings(plan: &ChangePlan) -> Vec<String> {
    let mut warnings = Vec::new();
    for site in plan.ring.sites() {
        let old = plan.old.members_in_site(site);
        let mut weights: BTreeMap<&str, u32> = old.map(|peer| (peer.zone.as_str(), 0)).collect();
        for peer in plan.ring.members_in_site(site) {
            *weights.entry(&peer.zone).or_default() += peer.weight;
        }
        weights.remove(DEFAULT_ZONE);
        let is_new = |zone: &str| plan.old.members_in_site(site).all(|peer| peer.zone != zone);
        let zones = weights.keys().copied().collect::<Vec<_>>().join(", ");
        for Member { id, name, zone, weight, .. } in plan.ring.members_in_site(site) {
            if zone == DEFAULT_ZONE
                && plan.old.member(*id).is_none()
                && let Some((lightest, total)) =
                    weights.iter_mut().min_by_key(|(zone, total)| (is_new(zone), **total))
            {
                *total += weight;
                warnings.push(format!(
                    "{name} has no zone, but other members have one ({zones}). The zone \
                     \"{DEFAULT_ZONE}\" counts as a separate failure domain, so two replicas of a key \
                     may fail together. Name the zone that it is in, for example: quorate ring stage \
                     zone {name} {lightest}"
                ));
            }
        }
    }
    warnings
}

/// Warns about each zone that a plan adds to a site that has zones, because its name may be mistyped.
/// Recommends the existing zone with the most similar name.
pub(super) fn new_zone_warnings(plan: &ChangePlan) -> Vec<String> {
    let mut warnings = Vec::new();
    for site in plan.ring.sites() {
        let named = |member: &&Member| member.zone != DEFAULT_ZONE;
        let old = plan.old.members_in_site(site).filter(named);
        let known: BTreeSet<&str> = old.map(|member| member.zone.as_str()).collect();
        let mut added: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        let new = plan.ring.members_in_site(site).filter(named);
        for member in new.filter(|member| !known.contains(member.zone.as_str())) {
            added.entry(&member.zone).or_default().insert(&member.name);
        }
        let zones = known.iter().copied().collect::<Vec<_>>().join(", ");
        warnings.extend(added.iter().filter_map(|(zone, names)| {
            let likeness = |other: &&&str| {
                let pairs = zone.bytes().zip(other.bytes());
                let alike = pairs.filter(|(a, b)| a.eq_ignore_ascii_case(b)).count();
                (zone.eq_ignore_ascii_case(other), alike)
            };
            let (name, similar) = (names.first()?, known.iter().max_by_key(likeness)?);
            Some(format!(
                "{name} is in the new zone \"{zone}\", which counts as a failure domain separate from \
                 the existing zones ({zones}). If the name is a mistake, correct it, for example: \
                 quorate ring stage zone {name} {similar}"
            ))
        }));
    }
    warnings
}

/// Warns if a plan adds nodes or changes weights, but takes no data from the fullest nodes of a site.
pub(super) fn nodes_stay_full_warnings(
    plan: &ChangePlan,
    is_disk_full: &dyn Fn(MemberId) -> bool,
) -> Vec<String> {
    let sites = plan.old.sites();
    sites.filter_map(|site| site_nodes_stay_full_warning(plan, site, is_disk_full)).collect()
}

fn site_nodes_stay_full_warning(
    plan: &ChangePlan,
    site: &str,
    is_disk_full: &dyn Fn(MemberId) -> bool,
) -> Option<String> {
    let old = || plan.old.members_in_site(site);
    let new = || plan.ring.members_in_site(site);
    // Count each placement's ranges, so that a bucket that is on every node does not hide the others.
    let ranges = PlanSizes::uniform(plan);
    let before = |member: &Member| ranges.of_node(member.id).before;
    let after = |member: &Member| ranges.of_node(member.id).after;
    let owned = |member: &Member| plan.nodes.get(&member.id).map_or(0, |node| node.after);
    let new_weight =
        |member: &Member| plan.ring.member(member.id).map_or(member.weight, |new| new.weight);
    if new().count() <= old().count() && old().all(|member| new_weight(member) == member.weight) {
        return None;
    }
    let partitions = u64::from(plan.ring.partitions().count());
    let has_zones = new().zip(new().skip(1)).any(|(a, b)| a.zone != b.zone);
    let zone_holds_all = |member: &Member| {
        let zone = new().filter(|peer| peer.zone == member.zone);
        has_zones && zone.map(owned).sum::<u64>() >= partitions
    };
    let is_unrelieved = |member: &Member| 0 < before(member) && before(member) <= after(member);
    let mut stuck: Vec<&Member> = old().filter(|member| is_disk_full(member.id)).collect();
    if stuck.is_empty() {
        // A ring that gains replicas grows for redundancy, not for capacity.
        if old().map(before).sum::<u64>() < new().map(after).sum::<u64>() {
            return None;
        }
        // Weights stand for disk sizes. Shares that differ only by rounding count as equal.
        let is_fuller = |a: &Member, b: &Member| {
            before(a) * u64::from(b.weight) > (before(b) + 1) * u64::from(a.weight)
        };
        stuck.extend(old().filter(|member| !old().any(|other| is_fuller(other, member))));
        // The operator wants a node with a raised weight to receive data.
        stuck.retain(|member| {
            new_weight(member) <= member.weight || after(member) == before(member)
        });
        // A small change to a large ring cannot touch every node, which deserves no warning.
        if !stuck.iter().copied().all(is_unrelieved) {
            stuck.retain(|member| zone_holds_all(member));
        }
    }
    stuck.retain(|member| is_unrelieved(member));
    stuck.sort_by(|a, b| a.name.cmp(&b.name));
    let first = *stuck.first()?;
    let is_everywhere = |owners: RangeOwners| {
        let here = new().filter(|member| owners.after.contains(&member.id)).count();
        here == 0 || here == new().count()
    };
    let remedy = if plan.range_owners().all(is_everywhere) {
        "Every node holds all data, whatever its weight: add nodes, or enlarge the disks".to_owned()
    } else if zone_holds_all(first) {
        let zones: BTreeSet<&str> = stuck.iter().map(|member| member.zone.as_str()).collect();
        format!(
            "A zone that holds a replica of every key can divide it only among its own nodes: add a node \
             to zone {}, or enlarge the disks",
            Vec::from_iter(zones).join(" and to zone ")
        )
    } else {
        "Add nodes to the same zone, or raise the weights of the other nodes".to_owned()
    };
    let names = stuck.iter().take(LISTED_NAMES_MAX);
    let names: Vec<&str> = names.map(|member| member.name.as_str()).collect();
    let plural = if names.len() == 1 { "" } else { "s" };
    Some(format!(
        "this change does not relieve the fullest node{plural}: {}. {remedy}",
        names.join(", ")
    ))
}

#[cfg(test)]
mod tests {
    use quorate_ring::{
        BucketPlacements, Change, ClusterConfig, PartitionCount, Placement, Ring, StagedChanges,
    };

    use super::*;

    /// Plans the join of n9 to a ring with one node for each letter of `zones`.
    fn plan_join(zones: &str, zone: &str) -> ChangePlan {
        plan_join_for_buckets(zones, zone, &[3])
    }

    fn plan_join_for_buckets(zones: &str, zone: &str, ns: &[u8]) -> ChangePlan {
        let member = |(at, zone): (u8, &str)| {
            Member::new(&format!("n{at}"), "127.0.0.1:1", zone, 1).unwrap()
        };
        let members = (1..).zip(zones.split(' ')).map(member).collect();
        let ring = Ring::initial(members, PartitionCount::new(64).unwrap(), 1, 4).unwrap();
        let config = ClusterConfig::initial(ring);
        let mut staged = StagedChanges::new(config.epoch);
        staged.stage(MemberId::from_name("n1"), Change::Join(member((9, zone))));
        let buckets = ns.iter().map(|n| (format!("b{n}"), Placement::new(*n)));
        ChangePlan::new(&config, &staged, BucketPlacements(buckets.collect())).unwrap()
    }

    #[test]
    fn bucket_on_every_node_does_not_change_remedy() {
        let is_full = |node| node == MemberId::from_name("n2");
        let warning = |ns| {
            nodes_stay_full_warnings(&plan_join_for_buckets("a b c", "a", ns), &is_full).concat()
        };
        assert!(warning(&[3, 4]).contains("add a node to zone b"));
        assert!(warning(&[4]).contains("Every node holds all data"));
    }

    #[test]
    fn plan_warns_only_if_fullest_nodes_keep_their_data() {
        let warning =
            |zones, zone| nodes_stay_full_warnings(&plan_join(zones, zone), &|_| false).concat();
        assert!(warning("a a b b c", "a").contains("fullest node: n5."));
        assert!(warning("a b c", "a").contains("add a node to zone b and to zone c"));
        for (zones, zone) in [("a a b b c", "c"), ("a a a", "a"), ("a b", "c"), ("a b c", "d")] {
            assert_eq!(warning(zones, zone), "", "{zones} + {zone}");
        }
    }

    #[test]
    fn plan_warns_about_insufficient_disk_space() {
        let warnings = |disk_free| {
            let report = RingChangeProgress {
                disk_bytes: 160 << 20,
                disk_free,
                ..RingChangeProgress::default()
            };
            let reports = ["n1", "n2", "n9"].map(|name| (MemberId::from_name(name), report));
            disk_space_warnings(&plan_join("a a a", "a"), None, &reports.into_iter().collect())
        };
        let expected = "n9 will receive about 120 MiB and has 130 MiB free: lower its weight";
        assert_eq!(warnings(130 << 20), [expected]);
        assert!(warnings(150 << 20).is_empty());
    }

    #[test]
    fn node_with_full_disk_counts_as_fullest() {
        let is_full = |node| node == MemberId::from_name("n1");
        let warning =
            |zone| nodes_stay_full_warnings(&plan_join("a a b b c", zone), &is_full).concat();
        assert!(warning("c").contains("fullest node: n1."));
        assert_eq!(warning("a"), "");
    }

    #[test]
    fn plan_warns_about_new_zone_and_recommends_similar_one() {
        let warning = |zones, zone| new_zone_warnings(&plan_join(zones, zone)).concat();
        assert!(warning("a ab c", "A").ends_with("quorate ring stage zone n9 a"));
        assert!(warning("west-1a west-1b west-1c", "wset-1b").ends_with("n9 west-1b"));
        for (zones, zone) in [("a b c", "a"), ("a b c", "default"), ("default default", "a")] {
            assert_eq!(warning(zones, zone), "", "{zones} + {zone}");
        }
    }

    #[test]
    fn plan_warns_about_missing_zone_only_in_cluster_with_zones() {
        let count = |zones, zone| missing_zone_warnings(&plan_join(zones, zone)).len();
        assert_eq!(count("a b c", "default"), 1);
        assert_eq!(count("a b c", "a"), 0);
        assert_eq!(count("default default", "default"), 0);
    }
}
