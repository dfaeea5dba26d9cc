//! Decides which node coordinates a write: this one, if it owns the key or substitutes for an owner, or else
//! a node to which it forwards the write.
//!
//! Any owner can coordinate an ordinary put. Conditional writes and deletes go to the first reachable owner,
//! so that two of them can pass the same check only if that node is down or silent. Each site has its own
//! first owner, except for a write that sets a counter in all sites.

use quorate_gossip::Instant;
use quorate_ring::MemberId;
use quorate_runtime::{
    context::{Cx, Origin},
    operation_table::Operations,
};
use quorate_wire::ErrorBody;

use crate::{
    interface::validate::{EventualWrite, WriteSource},
    put::{
        self,
        coordinator_state::{CoordinatorRole, WriteCoordinator},
        forward::{ClientWrite, CoordinatorCandidates, ForwardOp},
    },
};

/// Starts a validated write, whose response goes to `origin`. `original` is the request as the client sent
/// it, which another coordinator needs.
pub fn coordinate_or_forward(
    cx: &mut Cx<'_>,
    operations: &mut Operations,
    origin: Origin,
    write: Box<EventualWrite>,
    original: Box<ClientWrite>,
    source: WriteSource,
    deadline: Instant,
) -> Result<(), ErrorBody> {
    let handle = cx.out.new_op_handle();
    let role = match (coordinator_role(cx, &write, source), origin) {
        (Some(CoordinatorRole::FallbackFor(_)), Origin::Peer { node, .. })
            if should_try_owners_first(cx, &write, node) =>
        {
            let coordinators =
                CoordinatorCandidates::owners_then_this_node(cx, &write).without_candidate(node);
            let op = ForwardOp::new(cx, handle, origin, *original, coordinators, deadline);
            operations.register(handle, op.start(cx)?);
            return Ok(());
        }
        (Some(role), _) => role,
        (None, Origin::Peer { node, rpc }) => {
            // The two nodes have different rings. The rejection makes the node with the older ring
            // learn the newer ring.
            cx.reject_stale_config_epoch(node, rpc);
            return Ok(());
        }
        (None, Origin::Client { .. } | Origin::Query { .. }) => {
            let coordinators = CoordinatorCandidates::for_eventual_write(cx, &write);
            let op = ForwardOp::new(cx, handle, origin, *original, coordinators, deadline);
            operations.register(handle, op.start(cx)?);
            return Ok(());
        }
    };
    let coordinator = WriteCoordinator::new(cx, handle, origin, write, original, role, deadline)?;
    operations.register(handle, put::start(cx, coordinator)?);
    Ok(())
}

/// True if this node coordinates a write that needs one coordinator.
pub fn is_first_reachable_owner(cx: &Cx<'_>, write: &EventualWrite) -> bool {
    CoordinatorCandidates::for_eventual_write(cx, write).first_reachable(cx) == Some(cx.cluster.me)
}

/// True if this fallback should try forwarding to the owners before coordinating the write itself. An owner
/// reuses its version vector entry for a key, whereas a fallback adds new entries, which accumulate.
fn should_try_owners_first(cx: &Cx<'_>, write: &EventualWrite, sender: MemberId) -> bool {
    let may_respond = |owner: &MemberId| *owner != sender && cx.cluster.can_reach(*owner);
    let owners = cx.cluster.owners_serving_this_site(&write.record_key);
    // A node forwards to itself only after trying the owners. A resent write may already have timed out on
    // the same owners, and waiting again would exhaust its deadline.
    sender != cx.cluster.me && !write.timing.retry.is_resent() && owners.iter().any(may_respond)
}

/// Returns the role in which this node coordinates a write, or None if another node should.
fn coordinator_role(
    cx: &Cx<'_>,
    write: &EventualWrite,
    source: WriteSource,
) -> Option<CoordinatorRole> {
    let cluster = cx.cluster;
    let me = cx.cluster.me;
    let owners = cluster.owners_serving_this_site(&write.record_key);
    let fallbacks = || {
        let fallbacks =
            write.sloppy.then(|| cluster.fallbacks_in_owner_site(&write.record_key, me));
        fallbacks.unwrap_or_default()
    };
    match source {
        WriteSource::Put | WriteSource::Delete | WriteSource::Restore => {
            // Prefer another coordinator if this node's disk is nearly full, or if the write needs the
            // cluster's time and this node does not know it yet.
            let is_disk_low = cluster.host_status.disk_low && write.value.is_some();
            let is_other = |node: &MemberId| *node != me && cluster.can_reach(*node);
            let forwards = (is_disk_low || write.timing.lacks_cluster_time())
                && (owners.iter().any(is_other) || fallbacks().iter().any(is_other));
            let is_eligible = if write.needs_one_coordinator {
                is_first_reachable_owner(cx, write)
            } else {
                owners.contains(&me)
            };
            (is_eligible && !forwards).then_some(CoordinatorRole::Owner)
        }
        WriteSource::Forwarded { .. } if owners.contains(&me) => Some(CoordinatorRole::Owner),
        WriteSource::Forwarded { is_fallback }
            if is_fallback
                && fallbacks().contains(&me)
                && !owners.iter().any(|node| cluster.is_in_remote_site(*node)) =>
        {
            // Substitute for an unreachable owner. If there is none, substitute for the first owner, which
            // has not responded to the forwarding node.
            let down = owners.iter().find(|node| !cluster.can_reach(**node));
            down.or_else(|| owners.first()).copied().map(CoordinatorRole::FallbackFor)
        }
        WriteSource::Forwarded { .. } => None,
    }
}
