//! Describes a plan, and the progress of a ring change, to an operator.

use litemap::LiteMap;
use quorate_ring::{Change, ChangePlan, NodeId, Phase, ReplicaMove, StagedChanges};
use quorate_runtime::{cluster::Cluster, context::Cx, message::ring_change::RingChangeProgress};
use quorate_wire::{
    BucketInfo, ConditionKind, PlanMove, PlanNode, RingPlan, RingStatus, TransferRow,
};

use crate::ring_changes::{
    plan_capacity::{missing_zone_warnings, nodes_stay_full_warnings},
    plan_warnings::{
        PlanWarningInputs, describe_quorum_changes, describe_site_loss_impact,
        estimate_partition_bytes,
    },
    reports::ProgressReports,
    transfer::{plan::ring_change_participants, stall_reports},
};

/// The state of the ring, the staged changes, and the progress of every member.
pub(crate) fn ring_status(
    cluster: &Cluster,
    staged: &StagedChanges,
    peers: &ProgressReports,
    own: &RingChangeProgress,
) -> RingStatus {
    let config = &cluster.config;
    let reports = peers.reports_including_own(cluster.me, own);
    let mut nodes = config.members_of_either_ring();
    // Leave out a node that has left the ring and reported that it holds no data: it may be
    // switched off, and nothing waits for it.
    nodes.retain(|node| reports.contains_key(node) || !cluster.is_empty_nonmember(*node));
    // Also omit nodes that are down and take no part in the change.
    nodes.retain(|node| cluster.is_up(*node) || peers.participants().contains(node));
    let rows = nodes.into_iter().map(|node| {
        let report = reports.get(&node).copied().unwrap_or_default();
        TransferRow {
            node: cluster.node_name(node),
            up: cluster.is_up(node),
            adopted: report.epoch == config.epoch.get(),
            done: report.done,
            total: report.total,
            bytes: report.bytes,
            clean: report.is_cleaned_up,
            progress: report.job,
            obstacle: cluster.ring_change_blocker(node),
            unreachable_source: report.unreachable_source.map(|source| cluster.node_name(source)),
            waits_for: report
                .stall
                .map(|cause| stall_reports::describe_stall_cause(cluster, cause)),
        }
    });
    RingStatus {
        epoch: config.epoch.get(),
        state: cluster.config.phase,
        note: config.note.clone(),
        staged: staged.changes().map(Change::to_cli_arguments).collect(),
        forgotten: false,
        transfers: rows.collect(),
    }
}

pub(super) fn build_ring_plan_reply(
    cx: &Cx<'_>,
    staged: &StagedChanges,
    reports: &LiteMap<NodeId, RingChangeProgress>,
    plan: &ChangePlan,
) -> RingPlan {
    let config = &cx.cluster.config;
    let name = |node: NodeId| {
        let member = plan.ring.member(node).or_else(|| config.member(node));
        member.map_or_else(|| node.to_string(), |member| member.name.clone())
    };
    let bytes = |node: NodeId| estimate_partition_bytes(plan, reports, node);
    let moves = plan.moves.iter().map(|step| PlanMove {
        partition: step.partition.0,
        from: name(step.from),
        to: name(step.to),
        bytes: bytes(step.from),
    });
    let count = |hit: &dyn Fn(&ReplicaMove) -> bool| {
        let hits = plan.moves.iter().filter(|step| hit(step)).count();
        u32::try_from(hits).unwrap_or(u32::MAX)
    };
    let has_sites = plan
        .old
        .sites()
        .chain(plan.ring.sites())
        .any(|site| site != plan.old.default_bucket_site());
    let nodes = plan.replicas_per_node.iter().map(|(node, (before, after))| PlanNode {
        name: name(*node),
        site: Some(cx.cluster.site_of(*node).to_owned()).filter(|_| has_sites).unwrap_or_default(),
        zone: plan
            .ring
            .member(*node)
            .or_else(|| config.member(*node))
            .map_or_else(String::new, |member| member.zone.clone()),
        before: *before,
        after: *after,
        moves_in: count(&|step| step.to == *node),
        moves_out: count(&|step| step.from == *node),
    });
    let digest = &plan.digest;
    let commit = if plan.declares_majority_dead(&cx.cluster.ring) {
        format!("quorate ring commit --force {} {digest}", cx.cluster.name)
    } else {
        format!("quorate ring commit {digest}")
    };
    let buckets = buckets_after_plan(cx, plan);
    RingPlan {
        epoch: config.epoch.get(),
        staged: staged.changes().map(Change::to_cli_arguments).collect(),
        digest: digest.clone(),
        commit,
        partitions: plan.ring.partitions().count(),
        moves: moves.collect(),
        nodes: nodes.collect(),
        balance_before_ppm: to_parts_per_million(plan.imbalance.0),
        balance_after_ppm: to_parts_per_million(plan.imbalance.1),
        moved_share_ppm: to_parts_per_million(plan.moved_share),
        minimum_share_ppm: to_parts_per_million(plan.min_moved_share),
        quorums: describe_quorum_changes(&cx.cluster.catalogue.list(), &buckets, plan),
        site_losses: describe_site_loss_impact(&plan.ring, &buckets),
        under_replicated: plan.under_replicated,
        warnings: plan_warnings(cx, reports, plan),
    }
}

/// The warnings of the plan, and those about nodes that are down, unhealthy or short of space.
fn plan_warnings(
    cx: &Cx<'_>,
    reports: &LiteMap<NodeId, RingChangeProgress>,
    plan: &ChangePlan,
) -> Vec<String> {
    let placements = cx.cluster.catalogue.distinct_placements();
    let mut members = ring_change_participants(&plan.old, &plan.ring, &placements);
    members.retain(|node| !plan.dead.contains(node));
    let down = members.iter().copied().filter(|node| !cx.cluster.is_up(*node));
    let plan_warnings = PlanWarningInputs {
        old: &plan.old,
        plan,
        buckets: &buckets_after_plan(cx, plan),
        down: down.collect(),
        reports,
        name: &|node| cx.cluster.node_name(node),
    };
    let config = &cx.cluster.config;
    let mut warnings = plan.warnings.clone();
    if config.phase == Phase::Moving {
        let note = &config.note;
        warnings.push(format!("this aborts the ring change in progress: {note}"));
    }
    let rebuilt = plan.replicas_per_node.keys().copied();
    let rebuilt =
        rebuilt.filter(|node| config.is_suspended_for_rebuild(*node) && !plan.dead.contains(node));
    warnings.extend(cx.cluster.node_names(rebuilt).iter().map(|name| {
        format!(
            "{name} is being rebuilt, and this change would pause the rebuild: consider \
             waiting for the rebuild to finish"
        )
    }));
    warnings.extend(members.iter().filter_map(|&node| {
        plan_warnings.health_warning(node, cx.cluster.ring_change_blocker(node)?)
    }));
    warnings.extend(plan_warnings.warnings());
    let is_full = |node| cx.cluster.ring_change_blocker(node) == Some(ConditionKind::DiskFull);
    warnings.extend(nodes_stay_full_warnings(plan, &is_full));
    warnings.extend(missing_zone_warnings(plan));
    warnings
}

/// Returns the buckets as they are after a plan.
fn buckets_after_plan(cx: &Cx<'_>, plan: &ChangePlan) -> Vec<BucketInfo> {
    let mut catalogue = cx.cluster.catalogue.clone();
    catalogue.set_placements(&plan.ring, &plan.buckets);
    catalogue.list()
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "shares and balances are small and positive"
)]
fn to_parts_per_million(fraction: f64) -> u64 {
    (fraction * 1e6).round() as u64
}
