//! Polls all members, including this node, for `quorate cluster status`.

use std::collections::BTreeMap;

use litemap::LiteMap;
use quorate_gossip::MemberState;
use quorate_ring::{Member, MemberId, Partition, Ring};
use quorate_runtime::{
    cluster::{Cluster, hybrid_clock::HybridClock, is_ring_member},
    context::{Cx, Origin},
    message::rpc::AskStatus,
    poll_nodes::poll_nodes,
    scatter_gather::ScatterGather,
};
use quorate_wire::{ClusterStatus, ConditionKind, NodeCondition, NodeState, NodeStatus, Response};

/// Starts polling the members for their status.
pub(crate) fn start_status_poll(cx: &mut Cx<'_>, origin: Origin) {
    let mut members = nodes_to_poll(cx.cluster);
    // The status also lists the former members that are still running.
    let pending = cx.cluster.pending_members.keys().copied();
    let former = recently_departed(cx.cluster).map(|member| member.id);
    let former = former.chain(pending.filter(|node| cx.cluster.is_out_of_service(*node)));
    members.extend(
        former.filter(|node| !cx.cluster.is_unadmitted(*node) && cx.cluster.can_reach(*node)),
    );
    let deadline = cx.now.mono + cx.limits.status_wait;
    poll_nodes(cx, origin, members, &AskStatus, deadline, respond_with_status);
}

fn respond_with_status(cx: &Cx<'_>, responses: &ScatterGather<AskStatus>) -> Response {
    let mut status =
        build_cluster_status(cx.cluster, cx.clock(), &|node| responses.response(node).cloned());
    for node in status.nodes.iter_mut().chain(&mut status.departed) {
        node.is_observer = MemberId::from_name(&node.name) == cx.cluster.me;
    }
    let shares = ownership_ppm(&cx.cluster.ring);
    for node in &mut status.nodes {
        node.owned_millionths = shares.get(&MemberId::from_name(&node.name)).copied().unwrap_or(0);
    }
    Response::Status(status)
}

/// Returns the status without polling. A reachable peer counts as having responded, but its row has only
/// what gossip and progress reports have brought.
pub(crate) fn locally_known_status(
    cluster: &Cluster,
    clock: &HybridClock,
    own: &NodeStatus,
) -> ClusterStatus {
    // In a large cluster, `can_reach` alone would hide that this node is isolated.
    let unreachable: Vec<MemberId> = cluster.unreachable_members().collect();
    build_cluster_status(cluster, clock, &|node| {
        if node == cluster.me {
            return Some(own.clone());
        }
        let is_reachable = cluster.is_up(node)
            && cluster.can_reach(node)
            && !unreachable.contains(&node)
            && !cluster.is_former_member(node);
        // In a large cluster, only the reports of gossip neighbours are current.
        let blocker = cluster
            .ring_change_blocker(node)
            .filter(|_| cluster.should_push_state_changes_to(node));
        is_reachable.then(|| NodeStatus {
            version: Some(String::new()),
            conditions: Vec::from_iter(blocker.map(|kind| NodeCondition {
                kind,
                critical: kind != ConditionKind::DiskFull,
                message: kind.summary().to_owned(),
            })),
            ..NodeStatus::default()
        })
    })
}

/// Returns the offset of a running node's clock from the median. The node's own figure is the most recent,
/// but nodes have the same median only while it is confirmed.
fn clock_offset_ms(
    cluster: &Cluster,
    clock: &HybridClock,
    node: MemberId,
    reported: Option<i64>,
) -> Option<i64> {
    if node == cluster.me {
        return Some(clock.own_clock_lead_ms(cluster.now));
    }
    let comparable = reported.filter(|_| clock.is_median_confirmed(cluster.now));
    comparable.or_else(|| clock.peer_clock_lead_ms(node, cluster.now))
}

fn build_cluster_status(
    cluster: &Cluster,
    clock: &HybridClock,
    report_of: &dyn Fn(MemberId) -> Option<NodeStatus>,
) -> ClusterStatus {
    let mut nodes: Vec<NodeStatus> = Vec::new();
    let members = members(cluster);
    let has_sites = members.iter().any(|member| member.site != members[0].site);
    for member in members {
        let mut row = report_of(member.id).unwrap_or_default();
        if row.has_answered() {
            row.clock_offset_ms = clock_offset_ms(cluster, clock, member.id, row.clock_offset_ms);
        } else {
            row.conditions.extend(cluster.unopenable_store_condition(member.id));
        }
        row.draining |= cluster.draining.contains(&member.id);
        let is_unadmitted = cluster.is_unadmitted(member.id);
        row.applicant = is_unadmitted && cluster.is_pending_member(&member.name);
        let state = if !is_unadmitted {
            cluster.gossip.member_state(member.id).unwrap_or(MemberState::Up)
        } else if cluster.recently_asked_to_join(member.id) {
            MemberState::Up
        } else {
            MemberState::Down
        };
        row.rebuilding |= cluster.config.is_suspended_for_rebuild(member.id);
        row.name.clone_from(&member.name);
        row.address.clone_from(&member.address);
        row.zone.clone_from(&member.zone);
        if has_sites {
            row.site.clone_from(&member.site);
        }
        row.weight = member.weight;
        if has_left_ring(cluster, member.id) && row.hints_held == 0 {
            // Nothing depends on this node any more. It is listed as departed while it runs.
            continue;
        }
        row.state = match state {
            MemberState::Suspect => NodeState::Suspect,
            MemberState::Down => NodeState::Down,
            MemberState::Up => ring_membership_state(cluster, member.id),
        };
        if row.id.is_none()
            && let Some((update, _)) = cluster.gossip.latest_member_update(member.id)
            && update.uuid.get() != 0
        {
            row.id = Some(update.uuid.to_string());
        }
        nodes.push(row);
    }
    nodes.sort_by(|a, b| a.name.cmp(&b.name));
    let hint_counts: Vec<_> = nodes.iter().flat_map(|node| node.hints_for.clone()).collect();
    for node in &mut nodes {
        let for_it = hint_counts.iter().filter(|(name, _)| *name == node.name);
        node.hints_owed = for_it.map(|(_, count)| count).sum();
    }
    ClusterStatus {
        cluster_version: cluster.cluster_format_version(),
        cluster_name: cluster.name.clone(),
        cluster_id: format!("{:032x}", cluster.id),
        epoch: cluster.ring.epoch().get(),
        ring_state: cluster.config.phase,
        departed: running_former_members(cluster, report_of, &nodes),
        nodes,
        under_replicated: cluster.catalogue.under_replicated_buckets(&cluster.ring),
    }
}

/// Returns the nodes removed by the last ring change. Nodes that left earlier are in `pending_members`.
pub(crate) fn recently_departed(cluster: &Cluster) -> impl Iterator<Item = &Member> {
    let old = cluster.config.old_ring.iter().flat_map(Ring::members);
    old.filter(|member| !is_ring_member(&cluster.config, member.id))
}

/// Returns the former members that are known to be running, except those in `listed`.
fn running_former_members(
    cluster: &Cluster,
    report_of: &dyn Fn(MemberId) -> Option<NodeStatus>,
    listed: &[NodeStatus],
) -> Vec<NodeStatus> {
    let pending = cluster.pending_members.values().map(|pending| &pending.member);
    let mut rows = Vec::new();
    for member in recently_departed(cluster).chain(pending) {
        let response = report_of(member.id);
        let was_seen = |by: &NodeStatus| by.removed_but_running.contains(&member.name);
        let is_running = response.is_some() || listed.iter().any(was_seen);
        if is_running && listed.iter().all(|row| row.name != member.name) {
            rows.push(NodeStatus {
                name: member.name.clone(),
                address: cluster.member_with_current_address(member).address,
                zone: member.zone.clone(),
                state: NodeState::Leaving,
                conditions: Vec::from_iter(cluster.non_member_health_condition(member.id)),
                ..response.unwrap_or_default()
            });
        }
    }
    rows.sort_by(|a, b| a.name.cmp(&b.name));
    rows
}

/// All members: in the ring, joining or leaving it, and pending.
pub(crate) fn members(cluster: &Cluster) -> Vec<Member> {
    let ring = cluster.ring.members().iter();
    let other = cluster.second_ring.iter().flat_map(|ring| ring.members());
    let waiting = cluster.pending_members.values().map(|pending| &pending.member);
    let all = ring.chain(other).chain(waiting);
    let all: LiteMap<MemberId, &Member> = all.map(|member| (member.id, member)).collect();
    all.values().copied().map(|member| cluster.member_with_current_address(member)).collect()
}

/// Returns the members from which a report expects a response: all but the unadmitted and the former ones.
pub(crate) fn nodes_to_poll(cluster: &Cluster) -> Vec<MemberId> {
    let members = members(cluster).into_iter().map(|member| member.id);
    members
        .filter(|node| !cluster.is_unadmitted(*node) && !cluster.is_out_of_service(*node))
        .collect()
}

/// True if the node has left the ring in an orderly way.
pub(crate) fn has_left_ring(cluster: &Cluster, node: MemberId) -> bool {
    let pending = cluster.pending_members.get(&node);
    pending.is_some_and(|pending| pending.has_left)
}

/// Returns whether a live node is joining, leaving or staying, by comparing the ring that serves
/// reads with the newest ring.
fn ring_membership_state(cluster: &Cluster, node: MemberId) -> NodeState {
    let is_in = |ring: &Ring| ring.member(node).is_some();
    match (is_in(&cluster.ring), is_in(&cluster.config.ring)) {
        (true, true) => NodeState::Up,
        (true, false) => NodeState::Leaving,
        // The node is no longer in the ring that serves reads, but still has data to hand over.
        (false, false) if cluster.second_ring.as_deref().is_some_and(is_in) => NodeState::Leaving,
        (false, false) if has_left_ring(cluster, node) => NodeState::Leaving,
        (false, _) => NodeState::Joining,
    }
}

/// Returns each owner's share of its site's partition replicas, in millionths. Counts at most three replicas
/// of each partition.
fn ownership_ppm(ring: &Ring) -> BTreeMap<MemberId, u32> {
    let mut shares = BTreeMap::new();
    for site in ring.sites() {
        let mut owned: BTreeMap<MemberId, u64> = BTreeMap::new();
        for partition in (0..ring.partitions().count()).map(Partition) {
            for node in ring.preference_list(site, partition, 3) {
                *owned.entry(*node).or_default() += 1;
            }
        }
        let total: u64 = owned.values().sum();
        let share = |count: u64| u32::try_from(count * 1_000_000 / total).unwrap_or(1_000_000);
        shares.extend(owned.into_iter().map(|(node, count)| (node, share(count))));
    }
    shares
}
