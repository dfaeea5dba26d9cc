//! The state that a write has in every phase: the request, its quorum, and this node's role.

use litemap::LiteMap;
use quorate_gossip::Instant;
use quorate_model::{
    gc_epoch::GcEpoch,
    quorum::{Nodes, Quorum, SloppyFallbacks},
    versions::VersionSet,
};
use quorate_ring::MemberId;
use quorate_runtime::{
    cluster::key_owners::QuorumSiteScope,
    context::{Cx, Origin},
    message::RpcId,
    replica::{Location, OpHandle},
};
use quorate_wire::ErrorBody;

use super::forward::{ClientWrite, CoordinatorCandidates};
use crate::interface::validate::EventualWrite;

/// The state of a write that this node coordinates, common to all phases.
#[derive(Debug)]
pub(crate) struct WriteCoordinator {
    pub(super) handle: OpHandle,
    pub(super) origin: Origin,
    pub(super) write: Box<EventualWrite>,
    pub(super) role: CoordinatorRole,
    pub(super) scope: QuorumSiteScope,
    pub(super) quorum: Quorum,
    pub(super) deadline: Instant,
    /// Set once the write has needed a preliminary read. Each later attempt to apply it reads again.
    pub(super) needs_read: bool,
    /// The replica for which the local copy counts, if that copy is a hint.
    pub(super) fallback_for: Option<MemberId>,
    /// The message id with which replication begins.
    pub(super) first_rpc: RpcId,
    /// The client's request, kept in case another replica has to coordinate it. `None` for a forwarded
    /// write, because the forwarding node chooses the next coordinator.
    pub(super) request: Option<Box<ClientWrite>>,
}

/// The role in which a node coordinates a write.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CoordinatorRole {
    /// The node owns the key, and stores the new version in its record.
    Owner,
    /// The node stands in for this owner, and stores the new version as a hint for it.
    FallbackFor(MemberId),
}

/// The next step of a write that has no version yet.
#[allow(clippy::large_enum_variant, reason = "it is only returned, never stored")]
pub(super) enum NextWriteStep {
    Wait,
    /// Start or repeat the preliminary read.
    Read,
    /// Start again, with a preliminary read only if a new write would need one.
    Prepare,
    Apply(PreReadResult),
    /// Let one of these nodes coordinate the write instead.
    Forward(Box<ClientWrite>, CoordinatorCandidates),
    Fail(ErrorBody),
}

/// The merged record that the preliminary read has found, and the GC epoch when that read began.
pub(super) struct PreReadResult(pub(super) Option<VersionSet>, pub(super) GcEpoch);

impl PreReadResult {
    pub(super) const NO_PRE_READ: Self = Self(None, GcEpoch::ZERO);
}

impl WriteCoordinator {
    /// Determines the write's quorum. Fails if too few nodes are reachable.
    pub(crate) fn new(
        cx: &Cx<'_>,
        handle: OpHandle,
        origin: Origin,
        write: Box<EventualWrite>,
        request: Box<ClientWrite>,
        role: CoordinatorRole,
        deadline: Instant,
    ) -> Result<Self, ErrorBody> {
        let entry_node = match origin {
            Origin::Peer { node, .. } => node,
            Origin::Client { .. } | Origin::Query { .. } => cx.cluster.me,
        };
        let scope = QuorumSiteScope { entry_node, count: write.sites };
        let quorum =
            cx.cluster.write_quorum_in_both_rings(&write.record_key, write.threshold, scope);
        check_quorum_reachable(cx, &write, &quorum)?;
        Ok(Self {
            handle,
            origin,
            write,
            role,
            scope,
            quorum,
            deadline,
            needs_read: false,
            fallback_for: match role {
                CoordinatorRole::Owner => None,
                CoordinatorRole::FallbackFor(owner) => Some(owner),
            },
            first_rpc: handle.first_rpc_id(),
            request: matches!(origin, Origin::Client { .. }).then_some(request),
        })
    }

    /// Returns where the local copy is stored: in the key's record, or in a hint if this node is a fallback.
    pub(super) fn local_copy_location(&self) -> Location {
        let key = self.write.record_key.clone();
        match self.role {
            CoordinatorRole::Owner => Location::own_record(key),
            CoordinatorRole::FallbackFor(owner) => Location::hint_for_owner(key, owner),
        }
    }

    /// Whether the local copy is a hint that no longer counts after a ring change. Even if this node is now a
    /// replica, reads would not find the write in its records.
    pub(super) const fn has_obsolete_hint(&self) -> bool {
        matches!(self.role, CoordinatorRole::FallbackFor(_)) && self.fallback_for.is_none()
    }

    /// Restarts a write that has waited so long that another coordinator may have applied it.
    pub(super) fn restart_as_retry(&mut self) -> NextWriteStep {
        self.write.timing.mark_as_possible_retry();
        NextWriteStep::Read
    }

    /// Fails if the bucket id or bulk load ticket that the write expects is no longer current. An importer
    /// that takes over a bulk load starts writing as soon as the nodes have the new configuration.
    pub(super) fn check_bucket_id_and_load_ticket(&self, cx: &Cx<'_>) -> Result<(), ErrorBody> {
        let write = &self.write;
        cx.cluster.catalogue.check_write_target_is_current(&write.bucket, write.guard)
    }

    pub(super) fn on_config_changed(&mut self, cx: &Cx<'_>) {
        let (cluster, write) = (cx.cluster, &self.write);
        self.quorum =
            cluster.write_quorum_in_both_rings(&write.record_key, write.threshold, self.scope);
        self.fallback_for
            .take_if(|owner| !self.quorum.fallback_counts_for_owner(cluster.me, *owner));
        self.first_rpc = self.first_rpc.next_round_id();
    }
}

/// Fails if the reachable nodes cannot make up the quorum of a write.
fn check_quorum_reachable(
    cx: &Cx<'_>,
    write: &EventualWrite,
    quorum: &Quorum,
) -> Result<(), ErrorBody> {
    check_quorum_given_reachability(cx, write, quorum, |node| cx.cluster.can_reach(node))
}

/// Fails if the replicas for which `reaches` holds and the reachable fallbacks cannot make up the quorum.
pub(super) fn check_quorum_given_reachability(
    cx: &Cx<'_>,
    write: &EventualWrite,
    quorum: &Quorum,
    reaches: impl Fn(MemberId) -> bool + Copy,
) -> Result<(), ErrorBody> {
    // Finding the fallbacks walks along the ring, so do it only if the owners are too few.
    let voters: Nodes = quorum.voters().collect();
    let mut fallbacks: LiteMap<&str, Vec<MemberId>> = LiteMap::new();
    if write.sloppy && !quorum.is_met(reaches) {
        for node in cx.cluster.reachable_fallbacks(&write.record_key, &voters) {
            fallbacks.entry(cx.cluster.site_of(node)).or_default().push(node);
        }
    }
    let usable_fallbacks = |owners: &[MemberId]| {
        let spare = owners.first().and_then(|owner| fallbacks.get(cx.cluster.site_of(*owner)));
        spare.map_or(SloppyFallbacks::NONE, |spare| SloppyFallbacks::Spare(spare))
    };
    let Some(short) = quorum.shortfall_with_fallbacks(reaches, usable_fallbacks) else {
        return Ok(());
    };
    let option = if short.of_primaries { "pw" } else { "w" };
    Err(cx.cluster.unavailable_error(write.record_key.bucket, option, short.needed, short.owners))
}
