//! Describes a plan to an operator, after asking the members for the sizes of their buckets.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use litemap::LiteMap;
use quorate_gossip::Instant;
use quorate_model::storage::scan::StoreRange;
use quorate_ring::{
    Change, ChangePlan, ClusterConfig, MemberId, Phase, Ring, SHARDS_MAX, Shard, ShardCount,
    StagedChanges,
};
use quorate_runtime::{
    cluster::{Cluster, buckets::Catalogue},
    context::{Cx, Origin},
    effect::{computation::Computation, node_io::NodeOutput},
    message::{
        range_read::{BucketSizeSample, EpochFence, PageExtra, RangeReadPurpose, ReadRange},
        ring_change::RingChangeProgress,
    },
    poll_nodes::poll_nodes_then,
};
use quorate_wire::{
    BucketInfo, ConditionKind, PlanMove, PlanNode, Response, RingPlan, by_node::merge_rows,
};

use crate::ring_changes::{
    plan_capacity::{
        disk_space_warnings, missing_zone_warnings, new_zone_warnings, nodes_stay_full_warnings,
    },
    plan_sizes::PlanSizes,
    plan_warnings::{PlanWarningInputs, describe_quorum_changes, describe_site_loss_impact},
    planner::PlanningResult,
    staging::{running_dead_members, runs_shard},
    transfer::plan::ring_change_participants,
};

/// The longest wait for the members' sizes. It never takes more than half of the request's time.
const SIZES_WAIT_MAX: Duration = Duration::from_secs(4);

/// The cluster at the time of the request. The description is computed later and outside the node's lock,
/// because its cost grows with the partitions times the buckets.
struct ClusterSnapshot {
    name: String,
    config: Arc<ClusterConfig>,
    ring: Arc<Ring>,
    catalogue: Catalogue,
    staged: Vec<String>,
    reports: LiteMap<MemberId, RingChangeProgress>,
    down: BTreeSet<MemberId>,
    /// The nodes that the plan declares dead, but that are up.
    running_dead: Vec<MemberId>,
    blockers: BTreeMap<MemberId, ConditionKind>,
    /// The number of shards that all nodes run, if a sole node gets company and none is staged.
    unused_shards: Option<ShardCount>,
}

impl ClusterSnapshot {
    fn new(
        cluster: &Cluster,
        staged: &StagedChanges,
        reports: LiteMap<MemberId, RingChangeProgress>,
        plan: &ChangePlan,
    ) -> Self {
        let nodes = || plan.nodes.keys().copied();
        let all_run = |count: &ShardCount| {
            let runs_all = |node| count.iter().all(|shard| runs_shard(cluster, node, shard));
            plan.ring.nodes().all(runs_all)
        };
        let grows = plan.old.node_count() == 1 && plan.ring.node_count() > 1;
        let counts = (2..=SHARDS_MAX).filter_map(ShardCount::new);
        Self {
            unused_shards: counts.filter(|_| grows && staged.shards().is_none()).rfind(all_run),
            name: cluster.name.clone(),
            config: cluster.config.clone(),
            ring: cluster.ring.clone(),
            catalogue: cluster.catalogue.clone(),
            staged: staged.changes().map(Change::to_cli_arguments).collect(),
            reports,
            down: nodes().filter(|node| !cluster.is_up(*node)).collect(),
            running_dead: running_dead_members(cluster, plan),
            blockers: nodes()
                .filter_map(|node| Some((node, cluster.ring_change_blocker(node)?)))
                .collect(),
        }
    }
}

/// Responds to `ring plan`.
pub(super) fn respond_with_plan(
    cx: &mut Cx<'_>,
    origin: Origin,
    deadline: Instant,
    staged: &StagedChanges,
    reports: LiteMap<MemberId, RingChangeProgress>,
    plan: Arc<ChangePlan>,
) {
    let cluster = Arc::new(ClusterSnapshot::new(cx.cluster, staged, reports, &plan));
    let wait = ((deadline - cx.now.mono) / 2).min(SIZES_WAIT_MAX);
    let kind = RangeReadPurpose::Sizes {
        ranges: plan.ranges().count(),
        time_ms: u32::try_from(wait.as_millis() / 2).unwrap_or(u32::MAX),
    };
    let call =
        ReadRange { fence: EpochFence::Off, ..ReadRange::new(kind, StoreRange::default(), 1) };
    let mut members: Vec<MemberId> = plan.old.members().iter().map(|member| member.id).collect();
    members.retain(|node| cx.cluster.is_up(*node) && !plan.dead.contains(node));
    let finish = move |cx: &mut Cx<'_>, samples: Vec<(MemberId, BucketSizeSample)>| {
        let (cluster, plan) = (cluster.clone(), plan.clone());
        cx.out.push(NodeOutput::Compute(Computation::new(move || {
            let response = Response::Plan(Box::new(describe(&cluster, &plan, &samples)));
            PlanningResult::Response(origin, Box::new(response))
        })));
    };
    if members.is_empty() {
        return finish(cx, Vec::new());
    }
    poll_nodes_then(cx, members, &call, cx.now.mono + wait, move |cx, pages| {
        let mut all = Vec::new();
        for (node, page) in pages.responses() {
            if let Ok(page) = page
                && let Some(PageExtra::Sizes(samples)) = &page.extra
            {
                all.extend(samples.iter().map(|sample| (node, sample.clone())));
            }
        }
        finish(cx, all);
    });
}

fn describe(
    cluster: &ClusterSnapshot,
    plan: &ChangePlan,
    samples: &[(MemberId, BucketSizeSample)],
) -> RingPlan {
    let mut catalogue = cluster.catalogue.clone();
    catalogue.set_placements(&plan.ring, &plan.buckets);
    let mut reply = describe_without_sizes(cluster, &catalogue, plan);
    let buckets = catalogue.ids().filter_map(|id| Some((id, catalogue.placement(id)?))).collect();
    let samples = samples.iter().map(|(node, sample)| (*node, sample));
    let sizes = PlanSizes::from_samples(plan, &buckets, samples);
    if let Some(sizes) = &sizes {
        add_sizes(&mut reply, plan, sizes);
    }
    reply.warnings.extend(disk_space_warnings(plan, sizes, &cluster.reports));
    reply
}

/// Fills in the sizes. The moves and nodes of `reply` have the order of those in `plan`.
fn add_sizes(reply: &mut RingPlan, plan: &ChangePlan, sizes: &PlanSizes) {
    reply.bytes = Some(sizes.of_all_moves());
    for (row, step) in reply.moves.iter_mut().zip(&plan.moves) {
        row.bytes = sizes.of_move(step.partition, step.to);
    }
    for (row, node) in reply.nodes.iter_mut().zip(plan.nodes.keys()) {
        let bytes = sizes.of_node(*node);
        row.bytes_before = Some(bytes.before);
        row.bytes_after = Some(bytes.after);
        row.bytes_in = Some(bytes.incoming);
    }
}

/// `catalogue` has the buckets as they are after the plan.
fn describe_without_sizes(
    cluster: &ClusterSnapshot,
    catalogue: &Catalogue,
    plan: &ChangePlan,
) -> RingPlan {
    let member = |node: MemberId| {
        let member = plan.ring.member(node).or_else(|| plan.old.member(node));
        member.expect("a plan names only the members of its rings")
    };
    let moves = plan.moves.iter().map(|step| PlanMove {
        partition: step.partition.0,
        from: member(step.from).name.clone(),
        to: member(step.to).name.clone(),
        bytes: 0,
    });
    let weight = |ring: &Ring, node| ring.member(node).map(|member| member.weight);
    let has_sites = plan
        .old
        .sites()
        .chain(plan.ring.sites())
        .any(|site| site != plan.old.default_bucket_site());
    let nodes = plan.nodes.iter().map(|(&node, partitions)| PlanNode {
        name: member(node).name.clone(),
        site: if has_sites { member(node).site.clone() } else { String::new() },
        zone: member(node).zone.clone(),
        weight_before: weight(&plan.old, node),
        weight_after: weight(&plan.ring, node),
        before: partitions.before,
        after: partitions.after,
        moves_in: u32::try_from(partitions.gained).unwrap_or(u32::MAX),
        moves_out: u32::try_from(partitions.lost).unwrap_or(u32::MAX),
        ..PlanNode::default()
    });
    let digest = &plan.digest;
    let commit = if plan.declares_majority_dead(&cluster.ring) {
        format!("quorate ring commit --force {} {digest}", cluster.name)
    } else {
        format!("quorate ring commit {digest}")
    };
    let buckets = catalogue.list();
    RingPlan {
        epoch: cluster.config.epoch.get(),
        staged: cluster.staged.clone(),
        digest: digest.clone(),
        commit,
        partitions: plan.ring.partitions().count(),
        moves: moves.collect(),
        bytes: None,
        nodes: nodes.collect(),
        balance_before_ppm: to_parts_per_million(plan.imbalance.0),
        balance_after_ppm: to_parts_per_million(plan.imbalance.1),
        moved_share_ppm: to_parts_per_million(plan.moved_share),
        minimum_share_ppm: to_parts_per_million(plan.min_moved_share),
        quorums: describe_quorum_changes(&cluster.catalogue.list(), &buckets, plan),
        site_losses: describe_site_loss_impact(&plan.ring.by_node(), &buckets),
        under_replicated: plan.under_replicated,
        warnings: plan_warnings(cluster, &buckets, plan),
    }
}

/// The warnings of the plan, and those about nodes that are down, unhealthy or not relieved.
fn plan_warnings(
    cluster: &ClusterSnapshot,
    buckets: &[BucketInfo],
    plan: &ChangePlan,
) -> Vec<String> {
    let placements = cluster.catalogue.distinct_placements();
    let mut members = ring_change_participants(&plan.old, &plan.ring, &placements);
    members.retain(|node| !plan.dead.contains(node));
    let whole_nodes = |members: BTreeSet<MemberId>| -> BTreeSet<MemberId> {
        members.into_iter().map(|member| plan.node_of(member)).collect()
    };
    let blockers: BTreeMap<_, _> =
        cluster.blockers.iter().map(|(member, kind)| (plan.node_of(*member), *kind)).collect();
    let is_node_down = |member: &MemberId| {
        let mut shards = plan.nodes.keys().filter(|shard| shard.shares_node_with(*member));
        shards.all(|shard| cluster.down.contains(shard))
    };
    let (down, down_shards) = (&members & &cluster.down).into_iter().partition(is_node_down);
    let rebuilt = plan.nodes.keys().copied();
    let rebuilt = rebuilt
        .filter(|node| cluster.config.is_suspended_for_rebuild(*node) && !plan.dead.contains(node));
    let rebuilt = whole_nodes(rebuilt.collect());
    let running_dead = cluster.running_dead.iter().map(|member| plan.node_of(*member));
    let running_dead = merge_rows(running_dead, |node| node.node(), |_, _| {});
    let (members, down) = (whole_nodes(members), whole_nodes(down));
    let config = &cluster.config;
    let name = |node| {
        let member = config.member(node).or_else(|| plan.ring.member(node));
        member.map_or_else(|| node.to_string(), |member| member.name.clone())
    };
    let plan = &plan.by_node();
    let plan_warnings =
        PlanWarningInputs { old: &plan.old, plan, buckets, down, running_dead, name: &name };
    let mut warnings = plan.warnings.clone();
    if config.phase == Phase::Moving {
        let note = &config.note;
        warnings.push(format!("this aborts the ring change in progress: {note}"));
    }
    warnings.extend(cluster.unused_shards.map(|count| {
        format!(
            "every node runs {count} shards, but the ring would still use one. To use them all, and \
             move the data only once: quorate ring stage shards {count}"
        )
    }));
    warnings.extend(down_shards.into_iter().map(name).map(|name| {
        let (node, shard) = Shard::split_member_name(&name);
        format!(
            "shard {} of {node} is down: the change waits until it is back. Check the node's setting \
             `shards`, and that the shard's port is open",
            shard.get()
        )
    }));
    warnings.extend(rebuilt.into_iter().map(name).collect::<BTreeSet<_>>().iter().map(|name| {
        format!(
            "{name} is being rebuilt, and this change would pause the rebuild: consider \
             waiting for the rebuild to finish"
        )
    }));
    warnings.extend(
        members
            .iter()
            .filter_map(|&node| plan_warnings.health_warning(node, *blockers.get(&node)?)),
    );
    warnings.extend(plan_warnings.warnings());
    let is_full = |node| blockers.get(&node) == Some(&ConditionKind::DiskFull);
    warnings.extend(nodes_stay_full_warnings(plan, &is_full));
    warnings.extend(missing_zone_warnings(plan));
    warnings.extend(new_zone_warnings(plan));
    warnings
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "shares and balances are small and positive"
)]
fn to_parts_per_million(fraction: f64) -> u64 {
    (fraction * 1e6).round() as u64
}
