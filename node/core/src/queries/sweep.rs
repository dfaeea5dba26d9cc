//! A *sweep* reads every copy that may hold an acknowledged write. Backups and exports use it.
//!
//! It first asks all nodes of the bucket's sites for their hints, and only then the owners for their
//! records. A fallback deletes a hint only after its owner has stored it, so a hint that is delivered
//! meanwhile is found on one of the two.
//!
//! Each of a write's W acknowledgements stands for a different owner in one site, and comes from that owner
//! or from a fallback on a further node. So the sweep has every write if it has *missed* fewer than W nodes
//! of each site. A node is missed if it does not respond, or may have lost data.

use std::collections::BTreeSet;

use quorate_gossip::Instant;
use quorate_model::{
    format_gate::SWEEPS,
    quorum::{Quorum, Threshold},
};
use quorate_ring::{MemberId, Partition};
use quorate_runtime::{
    cluster::{Cluster, buckets::Bucket},
    context::Cx,
    message::rpc::RpcRequest,
    operation_table::StepOutcome,
    replica::OpHandle,
    resend_timer::ResendTimer,
    scatter_gather::ScatterGather,
};
use quorate_wire::{Cause, Coverage, ErrorBody, ErrorCode};

/// The calls of a sweep: `H` asks for hints, and `R` for records.
#[derive(Debug)]
pub(super) struct Sweep<H: RpcRequest, R: RpcRequest> {
    coverage: Coverage,
    pub(super) bucket: Bucket,
    pub(super) hints: ScatterGather<H>,
    pub(super) records: ScatterGather<R>,
    /// The calls to the owners, until they are sent.
    planned: Option<Vec<(MemberId, R)>>,
    /// The nodes whose copies this sweep does not have, or cannot rely on.
    pub(super) missed: BTreeSet<MemberId>,
    /// After this instant, the current phase does not wait for nodes that it can do without.
    grace_ends: Instant,
    /// After this instant, the current phase waits for no node.
    phase_ends: Instant,
    deadline: Instant,
}

impl<H: RpcRequest + Clone, R: RpcRequest> Sweep<H, R> {
    /// Returns a sweep that has not begun. Fails if older nodes may still be members.
    pub(super) fn new(
        cx: &Cx<'_>,
        handle: OpHandle,
        coverage: Coverage,
        bucket: Bucket,
        deadline: Instant,
    ) -> Result<Self, ErrorBody> {
        // Clients ask only in a finalized cluster, so this node is merely behind, and others can serve.
        SWEEPS
            .require_enabled(cx.cluster.cluster_format_version())
            .map_err(|error| ErrorBody { code: ErrorCode::Unavailable, ..error })?;
        Ok(Self {
            coverage,
            bucket,
            hints: ScatterGather::new_with_separate_rpc_ids(handle),
            records: ScatterGather::new(handle),
            planned: None,
            missed: BTreeSet::new(),
            grace_ends: cx.now.mono,
            phase_ends: deadline,
            deadline,
        })
    }

    /// Discards all responses, and asks for hints. The calls to the `owners` follow later.
    pub(super) fn begin(&mut self, cx: &mut Cx<'_>, hints: &H, owners: Vec<(MemberId, R)>) {
        self.hints.begin_next_round();
        self.records.begin_next_round();
        self.missed.clear();
        self.planned = Some(owners);
        if !self.bucket.mode_rules().uses_consensus() {
            for node in possible_hint_holders(cx.cluster, &self.bucket) {
                call_if_reachable(cx, &mut self.hints, &mut self.missed, node, hints.clone());
            }
        }
        self.begin_phase(cx, u32::from(!self.hints.is_complete()));
    }

    /// Begins a phase that may take so many quarters of the remaining time.
    fn begin_phase(&mut self, cx: &Cx<'_>, quarters: u32) {
        let (now, pause) = (cx.now.mono, cx.limits.replica_timeout_max);
        self.grace_ends = now + pause;
        self.phase_ends = now + self.deadline.since(now) / 4 * quarters;
        self.hints.start_resend_timer(cx, ResendTimer::fixed_interval(pause));
    }

    /// Continues after a response or a timeout. Returns true once the sweep has ended.
    pub(super) fn advance(&mut self, cx: &mut Cx<'_>) -> Result<bool, ErrorBody> {
        loop {
            self.check_coverage(cx.cluster, Cause::ReadQuorum)?;
            let pending: BTreeSet<MemberId> = if self.planned.is_some() {
                self.hints.pending_nodes().collect()
            } else {
                self.records.pending_nodes().collect()
            };
            let is_awaited = pending.iter().any(|node| is_reachable(cx.cluster, *node));
            let can_do_without = || self.sites_with_gaps(cx.cluster, &pending).is_empty();
            let now = cx.now.mono;
            if is_awaited && now < self.phase_ends && (now < self.grace_ends || !can_do_without()) {
                if self.hints.back_off_if_due(cx) {
                    self.hints.resend(cx);
                    self.records.resend(cx);
                }
                return Ok(false);
            }
            self.missed.extend(pending);
            self.check_coverage(cx.cluster, Cause::Quorum)?;
            let Some(owners) = self.planned.take() else {
                return Ok(true);
            };
            for (node, call) in owners {
                call_if_reachable(cx, &mut self.records, &mut self.missed, node, call);
            }
            self.begin_phase(cx, 3);
        }
    }

    pub(super) fn next_wakeup(&self) -> StepOutcome {
        self.hints.next_wakeup(self.phase_ends)
    }

    /// Fails if the sweep cannot have the coverage that the client has asked for. The `cause` tells the
    /// client whether nodes are known to be unusable (`ReadQuorum`), or may only be slow (`Quorum`).
    fn check_coverage(&self, cluster: &Cluster, cause: Cause) -> Result<(), ErrorBody> {
        let message = match self.coverage {
            Coverage::Complete => {
                let sites = self.sites_with_gaps(cluster, &BTreeSet::new());
                if sites.is_empty() {
                    return Ok(());
                }
                let missed = self.missed.iter().copied();
                let missed = missed.filter(|node| sites.contains(&cluster.site_of(*node)));
                format!(
                    "no usable response from {}, which may have the only copies of acknowledged writes",
                    cluster.node_names(missed).join(", ")
                )
            }
            Coverage::MajoritySide if !cluster.can_reach_majority() => {
                format!("{} reaches no majority of the nodes", cluster.node_name(cluster.me))
            }
            Coverage::MajoritySide | Coverage::AnySide => return Ok(()),
        };
        Err(ErrorBody::new(ErrorCode::Unavailable, message).with_cause(cause))
    }

    /// Returns the sites in which the missed nodes and the `further` ones can hold a whole write quorum.
    fn sites_with_gaps<'c>(
        &self,
        cluster: &'c Cluster,
        further: &BTreeSet<MemberId>,
    ) -> Vec<&'c str> {
        let info = &self.bucket.info;
        let sites = cluster.ring.partition_owners_by_site(Partition(0), info.placement());
        let sites = sites.filter(|owners| {
            let missed = self.missed.union(further);
            let missed = missed.filter(|node| cluster.site_of(**node) == owners.site);
            let machines: BTreeSet<_> = missed.map(|node| node.node()).collect();
            let writes =
                Quorum::required_in_each_site(Threshold::default_for_writes(info), [*owners]);
            writes.votes_needed() <= machines.len()
        });
        sites.map(|owners| owners.site).collect()
    }
}

/// True if a request needs a sweep. Ordinary reads of a strong bucket are complete, or else they fail.
pub(super) fn needs_sweep(coverage: Coverage, bucket: &Bucket) -> bool {
    coverage != Coverage::Complete || !bucket.mode_rules().uses_consensus()
}

/// Returns all nodes of the bucket's sites, since any may have been a fallback in an earlier ring. That
/// includes the former members that have not handed off all their data.
fn possible_hint_holders(cluster: &Cluster, bucket: &Bucket) -> BTreeSet<MemberId> {
    let rings = [&cluster.ring].into_iter().chain(&cluster.second_ring);
    let members = rings.flat_map(|ring| ring.members()).map(|member| member.id);
    let former = cluster.pending_members.keys().copied();
    let former =
        former.filter(|node| cluster.is_former_member(*node) && !cluster.is_empty_nonmember(*node));
    let may_hold = |node: &MemberId| {
        !cluster.config.dead.contains(node)
            && cluster.has_replicas_in_site(bucket.id, cluster.site_of(*node))
    };
    members.chain(former).filter(may_hold).collect()
}

fn is_reachable(cluster: &Cluster, node: MemberId) -> bool {
    cluster.can_reach(node) && cluster.is_up(node)
}

fn call_if_reachable<C: RpcRequest>(
    cx: &mut Cx<'_>,
    calls: &mut ScatterGather<C>,
    missed: &mut BTreeSet<MemberId>,
    node: MemberId,
    call: C,
) {
    if is_reachable(cx.cluster, node) {
        calls.call(cx, node, call);
    } else {
        missed.insert(node);
    }
}
