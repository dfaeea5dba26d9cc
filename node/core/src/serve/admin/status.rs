//! Polls all members, including this node, for `quorate cluster status`.

use litemap::LiteMap;
use quorate_gossip::MemberState;
use quorate_ring::{Member, NodeId, Ring};
use quorate_wire::{ClusterStatus, NodeState, NodeStatus, Response};

use crate::{
    cluster::{Cluster, is_ring_member},
    message::rpc::AskStatus,
    runtime::{
        context::{Cx, Origin},
        poll_nodes::poll_nodes,
        scatter_gather::Gather,
    },
};

/// Starts polling the members for their status.
pub(crate) fn begin(cx: &mut Cx<'_>, origin: Origin) {
    let mut members = admitted_members(cx.cluster);
    let former = recently_departed(cx.cluster).map(|member| member.id);
    members.extend(
        former.filter(|node| !cx.cluster.is_unadmitted(*node) && cx.cluster.can_reach(*node)),
    );
    let deadline = cx.now.mono + cx.limits.status_wait;
    poll_nodes(
        cx,
        origin,
        members,
        &AskStatus,
        deadline,
        build_cluster_status,
    );
}

fn build_cluster_status(cx: &Cx<'_>, responses: &Gather<AskStatus>) -> Response {
    let mut nodes: Vec<NodeStatus> = Vec::new();
    let members = members(cx.cluster);
    let has_sites = members.iter().any(|member| member.site != members[0].site);
    for member in members {
        let mut row = responses.response(member.id).cloned().unwrap_or_default();
        if responses.response(member.id).is_none() {
            row.conditions
                .extend(cx.cluster.unopenable_store_condition(member.id));
        }
        row.draining |= cx.cluster.draining.contains(&member.id);
        let is_unadmitted = cx.cluster.is_unadmitted(member.id);
        row.applicant = is_unadmitted && cx.cluster.is_pending_member(&member.name);
        let state = if !is_unadmitted {
            cx.cluster
                .gossip
                .member_state(member.id)
                .unwrap_or(MemberState::Up)
        } else if cx.cluster.recently_asked_to_join(member.id) {
            MemberState::Up
        } else {
            MemberState::Down
        };
        row.rebuilding |= cx.cluster.config.is_suspended_for_rebuild(member.id);
        row.name.clone_from(&member.name);
        row.address.clone_from(&member.address);
        row.zone.clone_from(&member.zone);
        if has_sites {
            row.site.clone_from(&member.site);
        }
        row.weight = member.weight;
        row.owned_millionths = ownership_ppm(cx, member.id);
        if has_left_ring(cx.cluster, member.id) && row.hints_held == 0 {
            // Nothing depends on this node any more. It is listed as departed while it runs.
            continue;
        }
        row.state = match state {
            MemberState::Suspect => NodeState::Suspect,
            MemberState::Down => NodeState::Down,
            MemberState::Up => ring_membership_state(cx, member.id),
        };
        if row.id.is_none()
            && let Some((update, _)) = cx.cluster.gossip.latest_member_update(member.id)
            && update.uuid.get() != 0
        {
            row.id = Some(update.uuid.to_string());
        }
        nodes.push(row);
    }
    nodes.sort_by(|a, b| a.name.cmp(&b.name));
    let hint_counts: Vec<_> = nodes
        .iter()
        .flat_map(|node| node.hints_for.clone())
        .collect();
    for node in &mut nodes {
        let for_it = hint_counts.iter().filter(|(name, _)| *name == node.name);
        node.hints_owed = for_it.map(|(_, count)| count).sum();
    }
    let reply = ClusterStatus {
        cluster_version: cx.cluster.cluster_format_version(),
        cluster_name: cx.cluster.name.clone(),
        cluster_id: format!("{:032x}", cx.cluster.id),
        epoch: cx.cluster.ring.epoch().get(),
        ring_state: cx.cluster.config.phase,
        departed: departed_but_running(cx.cluster, responses, &nodes),
        nodes,
        under_replicated: cx.cluster.catalogue.under_replicated(&cx.cluster.ring),
    };
    Response::Status(reply)
}

/// Returns the nodes removed by the last ring change. Nodes that left earlier are in `pending_members`.
pub(crate) fn recently_departed(cluster: &Cluster) -> impl Iterator<Item = &Member> {
    let old = cluster.config.old_ring.iter().flat_map(Ring::members);
    old.filter(|member| !is_ring_member(&cluster.config, member.id))
}

/// Returns the former members that are known to be running, except those in `listed`.
fn departed_but_running(
    cluster: &Cluster,
    responses: &Gather<AskStatus>,
    listed: &[NodeStatus],
) -> Vec<NodeStatus> {
    let pending = cluster
        .pending_members
        .values()
        .map(|pending| &pending.member);
    let mut rows = Vec::new();
    for member in recently_departed(cluster).chain(pending) {
        let response = responses.response(member.id);
        let was_seen = |by: &NodeStatus| by.removed_but_running.contains(&member.name);
        let is_running = response.is_some() || listed.iter().any(was_seen);
        if is_running && listed.iter().all(|row| row.name != member.name) {
            rows.push(NodeStatus {
                name: member.name.clone(),
                address: cluster.with_current_address(member).address,
                zone: member.zone.clone(),
                state: NodeState::Leaving,
                conditions: Vec::from_iter(cluster.non_member_health_condition(member.id)),
                ..response.cloned().unwrap_or_default()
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
    let waiting = cluster
        .pending_members
        .values()
        .map(|pending| &pending.member);
    let all = ring.chain(other).chain(waiting);
    let all: LiteMap<NodeId, &Member> = all.map(|member| (member.id, member)).collect();
    all.values()
        .copied()
        .map(|member| cluster.with_current_address(member))
        .collect()
}

/// Returns all members that may be contacted, which excludes unadmitted nodes.
pub(crate) fn admitted_members(cluster: &Cluster) -> Vec<NodeId> {
    let members = members(cluster).into_iter().map(|member| member.id);
    members
        .filter(|node| !cluster.is_unadmitted(*node))
        .collect()
}

/// True if the node has left the ring in an orderly way.
pub(crate) fn has_left_ring(cluster: &Cluster, node: NodeId) -> bool {
    let pending = cluster.pending_members.get(&node);
    pending.is_some_and(|pending| pending.has_left)
}

/// Returns whether a live node is joining, leaving or staying, by comparing the ring that serves
/// reads with the newest ring.
fn ring_membership_state(cx: &Cx<'_>, node: NodeId) -> NodeState {
    let is_in = |ring: &Ring| ring.member(node).is_some();
    match (is_in(&cx.cluster.ring), is_in(&cx.cluster.config.ring)) {
        (true, true) => NodeState::Up,
        (true, false) => NodeState::Leaving,
        // The node is no longer in the ring that serves reads, but still has data to hand over.
        (false, false) if cx.cluster.second_ring.as_deref().is_some_and(is_in) => {
            NodeState::Leaving
        }
        (false, false) if has_left_ring(cx.cluster, node) => NodeState::Leaving,
        (false, _) => NodeState::Joining,
    }
}

/// Returns the node's share of its site's partition replicas, in millionths. Counts at most three replicas
/// of each partition.
fn ownership_ppm(cx: &Cx<'_>, node: NodeId) -> u32 {
    let count = cx.cluster.ring.partitions().count();
    let list = |p| {
        cx.cluster
            .ring
            .preference_list(cx.cluster.site_of(node), quorate_ring::Partition(p), 3)
    };
    let total = u64::from(count) * list(0).len().max(1) as u64;
    let owned = (0..count).filter(|p| list(*p).contains(&node)).count() as u64;
    u32::try_from(owned * 1_000_000 / total).unwrap_or(1_000_000)
}
