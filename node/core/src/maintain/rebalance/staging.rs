//! Answers operators' requests about the ring: stage, plan, commit, abort and progress.
//!
//! A commit proposes the configuration of the plan with the given digest, if that is still the
//! plan. Only a forced commit changes the ring without a decision of the members.
//!
//! A ring change waits for its participants, so an operator may give up a lost node or site during a change.
//! The commit then ends the running change first: it aborts the change if data is still moving, and
//! completes it otherwise.

use super::warnings::{quorum_changes, replica_bytes, site_losses};
use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_gossip::Instant;
use quorate_ring::{
    Change, ClusterConfig, Member, Move, NodeId, NodeUuid, Phase, Plan, PlanError, RingEpoch,
    Staged,
};
use quorate_wire::{
    BucketInfo, ErrorBody, ErrorCode, Limit, PlanMove, PlanNode, Response, RingPlan, RingRequest,
    RingStatus, StagedChange, Timed, TransferRow,
};
use xxhash_rust::xxh3::xxh3_64;

use super::warnings::PlanWarnings;
use crate::{
    effect::{
        event::Event,
        outbox::{Continuation, StagedWaiter},
    },
    maintain::{
        lifecycle::directory::Directory,
        rebalance::{
            change::{RingChange, WaitingRequest},
            floors::catalogue_for_epoch,
            stage::StageOp,
            voting::VotersUp,
        },
        transfer::plan::participants,
        transfer::stall,
    },
    message::{Principal, RpcId, ring::RingMessage},
    runtime::{
        context::{Cx, Origin},
        operation::Operations,
    },
    storage::{Write, ring::META_STAGED_KEY},
};

/// A forced change skips this many epochs, because the lost majority may have used them. So its
/// configuration replaces theirs if they return, and its fencing tokens are above theirs.
const UNSEEN_EPOCHS: u64 = 1_000;

fn invalid(message: impl Into<String>) -> ErrorBody {
    ErrorBody::new(ErrorCode::InvalidArgument, message)
}

fn conflict(message: impl Into<String>) -> ErrorBody {
    ErrorBody::new(ErrorCode::Conflict, message)
}

fn change_in_progress(cx: &Cx<'_>) -> ErrorBody {
    let state = cx.cluster.config.phase.as_str();
    conflict(format!(
        "a ring change is in progress ({state}); see quorate ring transfers"
    ))
}

/// True if a change may be part of giving up lost nodes, which an operator may do during another change. The
/// last member of a site can be removed only after the buckets have left that site.
fn gives_up_lost_nodes(cx: &Cx<'_>, change: &StagedChange) -> bool {
    let ring = &cx.cluster.ring;
    let is_down = |site| {
        ring.members_in(site)
            .all(|member| !cx.cluster.is_up(member.id))
    };
    let is_placement = matches!(
        change,
        StagedChange::Placement { .. } | StagedChange::Bucket { .. }
    );
    matches!(change, StagedChange::Remove { .. }) || (is_placement && ring.sites().any(is_down))
}

/// Plans the staged changes, starting from the ring that currently serves reads.
fn plan(cx: &Cx<'_>, staged: &Staged) -> Result<Plan, PlanError> {
    if staged.base() != cx.cluster.config.epoch {
        return Err(PlanError::Nothing);
    }
    let stable = cx.cluster.config.ended(|_| NodeUuid::ANY);
    let staged = staged.clone().rebased(stable.epoch);
    Plan::new(&stable, &staged, cx.cluster.catalogue.by_name())
}

/// Returns the buckets as they are after a plan.
fn planned_buckets(cx: &Cx<'_>, plan: &Plan) -> Vec<BucketInfo> {
    let mut catalogue = cx.cluster.catalogue.clone();
    catalogue.set_placements(&plan.ring, &plan.buckets);
    catalogue.list()
}

/// An operator's request to commit a plan.
#[derive(Clone, Copy)]
struct Commit<'a> {
    /// The operator's name.
    by: &'a str,
    digest: &'a str,
    /// The name of the cluster, if the operator forces the commit.
    force: Option<&'a str>,
}

impl RingChange {
    pub(crate) fn on_ring_request(
        &mut self,
        cx: &mut Cx<'_>,
        operations: &mut Operations,
        directory: &mut Directory,
        origin: Origin,
        principal: &Principal,
        request: &Timed<RingRequest>,
    ) -> Result<(), ErrorBody> {
        let needs_reports = matches!(
            request.action,
            RingRequest::Plan | RingRequest::Commit { .. } | RingRequest::Transfers
        );
        if !needs_reports || !self.poll_for_operator(cx) {
            return self.serve_ring_request(cx, operations, directory, origin, principal, request);
        }
        // The request keeps the rest of its time.
        let mut request = request.clone();
        let share_ms = request.timeout_ms / 4;
        request.timeout_ms -= share_ms;
        let wait = Duration::from_millis(share_ms.into()).min(cx.limits.status_wait);
        self.wait_for_reports(WaitingRequest {
            origin,
            principal: principal.clone(),
            request,
            until: cx.now.mono + wait,
        });
        Ok(())
    }

    /// Serves the requests that have waited for the members' reports.
    pub(super) fn serve_ready_requests(
        &mut self,
        cx: &mut Cx<'_>,
        operations: &mut Operations,
        directory: &mut Directory,
    ) {
        for ready in self.take_ready_requests(cx) {
            let WaitingRequest {
                origin,
                principal,
                request,
                ..
            } = ready;
            if let Err(error) =
                self.serve_ring_request(cx, operations, directory, origin, &principal, &request)
            {
                cx.reply(origin, Response::Error(error));
            }
        }
    }

    fn serve_ring_request(
        &mut self,
        cx: &mut Cx<'_>,
        operations: &mut Operations,
        directory: &mut Directory,
        origin: Origin,
        principal: &Principal,
        request: &Timed<RingRequest>,
    ) -> Result<(), ErrorBody> {
        let deadline = cx.cluster.deadline(request.timeout_ms);
        match &request.action {
            RingRequest::Stage(change) => {
                self.stage(cx, change)?;
                self.broadcast_staged(cx, operations, origin, deadline);
            }
            RingRequest::Unstage => {
                self.staged.clear(cx.cluster.me);
                self.broadcast_staged(cx, operations, origin, deadline);
            }
            RingRequest::Plan => {
                let plan = self.plan_reply(cx, &self.plan_ring(cx)?);
                cx.reply(origin, Response::Plan(Box::new(plan)));
            }
            RingRequest::Commit { digest, force } => {
                let commit = Commit {
                    by: &principal.name,
                    digest,
                    force: force.as_deref(),
                };
                self.commit(cx, directory, origin, commit, deadline)?;
            }
            RingRequest::Abort => self.abort(cx, directory, origin, deadline)?,
            RingRequest::Transfers => {
                let answer = self.ring_status(cx);
                cx.reply(origin, Response::RingChange(Box::new(answer)));
            }
        }
        Ok(())
    }

    /// Adds an operator's change to the staged ring changes. On an error, stages no part of it.
    fn stage(&mut self, cx: &Cx<'_>, change: &StagedChange) -> Result<(), ErrorBody> {
        let changes = resolve_staged_change(cx, change)?;
        if cx.cluster.config.phase != Phase::Stable && !gives_up_lost_nodes(cx, change) {
            return Err(change_in_progress(cx));
        }
        let mut next = self.staged.clone();
        let mut without_dead = self.staged.clone();
        // Committing will abort a running ring change that is still moving data. Stage the removal
        // of the members that it declared dead again, so that they stay removed.
        let config = &cx.cluster.config;
        let old = &cx.cluster.ring;
        for member in config.dead.iter().filter_map(|node| old.member(*node)) {
            next.stage(cx.cluster.me, Change::Remove(member.name.clone()));
        }
        for change in changes {
            without_dead.stage(cx.cluster.me, change.clone());
            if !next.stage(cx.cluster.me, change) {
                return Err(invalid("too many changes are staged"));
            }
        }
        // A whole site can go only when every placement has left it, and those are staged one by one.
        if matches!(change, StagedChange::Placement { .. }) && plan(cx, &next).is_err() {
            next = without_dead;
        }
        // A change that makes no valid plan is refused now, not at the commit.
        plan(cx, &next).map_err(|error| invalid(error.to_string()))?;
        self.staged = next;
        Ok(())
    }

    fn broadcast_staged(
        &mut self,
        cx: &mut Cx<'_>,
        operations: &mut Operations,
        origin: Origin,
        deadline: Instant,
    ) {
        let handle = cx.out.new_handle();
        let staged = self.staged.to_bytes().into();
        let answer = self.ring_status(cx);
        let op = StageOp::start(cx, handle, origin, staged, answer, deadline);
        operations.register(handle, op);
        // A member gets its own request, and stores the changes then.
        if cx.cluster.ring.member(cx.cluster.me).is_none() {
            self.store_staged(cx, StagedWaiter::Nobody);
        }
    }

    pub(crate) fn merge_staged(&mut self, cx: &mut Cx<'_>, from: NodeId, id: RpcId, bytes: &Bytes) {
        let Ok(theirs) = Staged::from_bytes(bytes) else {
            return cx
                .out
                .event(Event::Unreadable("a peer's staged ring changes"));
        };
        let changed = self.staged.merge(&theirs);
        if id != RpcId(0) {
            self.store_staged(cx, StagedWaiter::Peer(from, id));
        } else if changed {
            self.store_staged(cx, StagedWaiter::Nobody);
        }
    }

    /// Confirms to the waiting node, if any, that the staged changes are on disk.
    pub(crate) fn on_staged_stored(&self, cx: &mut Cx<'_>, waiter: StagedWaiter) {
        if let StagedWaiter::Peer(node, id) = waiter {
            let hash = xxh3_64(&self.staged.to_bytes());
            cx.send_ring_message(node, id, RingMessage::StagedIs(hash));
        }
    }

    fn plan_ring(&self, cx: &Cx<'_>) -> Result<Plan, ErrorBody> {
        if cx.cluster.config.phase != Phase::Stable && self.staged.changes().next().is_none() {
            return Err(change_in_progress(cx));
        }
        plan(cx, &self.staged).map_err(|error| conflict(error.to_string()))
    }

    fn commit(
        &mut self,
        cx: &mut Cx<'_>,
        directory: &mut Directory,
        origin: Origin,
        request: Commit<'_>,
        deadline: Instant,
    ) -> Result<(), ErrorBody> {
        let plan = self.plan_ring(cx)?;
        if plan.digest != request.digest {
            let message = format!(
                "plan {} is out of date: the current plan for ring {} is {}. Run ring plan again",
                request.digest, cx.cluster.config.epoch, plan.digest
            );
            return Err(conflict(message));
        }
        self.check_joiners_empty(cx, &plan)?;
        self.check_all_switched(cx, &plan)?;
        let changes = self.staged.changes().map(Change::describe);
        let mut note = changes.collect::<Vec<_>>().join(", ");
        if request.force.is_some() {
            note = format!("FORCED by {}: {note}", request.by);
        }
        let uuid = |node| self.directory_uuid_of(cx, directory, node);
        let stable = cx.cluster.config.ended(uuid);
        let next = RingEpoch::new(stable.epoch.get() + 1);
        let epoch = RingEpoch::new(next.get() + request.force.map_or(0, |_| UNSEEN_EPOCHS));
        let mut catalogue = catalogue_for_epoch(cx, epoch);
        catalogue.set_placements(&plan.old, &plan.buckets);
        if request.force.is_some() {
            catalogue.record_forced_change(next);
        }
        let is_loss = request.force.is_some() || !plan.dead.is_empty();
        if is_loss {
            catalogue.raise_floors();
        }
        let mut config = plan.begin(&stable, note, uuid);
        config.epoch = epoch;
        if is_loss || !config.ring.rules().is_empty() {
            config.buckets = catalogue.to_bytes().into();
        }
        let voters = self.voters_up(cx, directory, &stable);
        if let Some(cluster) = request.force {
            check_may_force(cx, cluster, voters)?;
            self.force_commit(cx, directory, origin, config);
            return Ok(());
        }
        self.check_may_propose(cx, voters)?;
        if cx.cluster.config.phase == Phase::Stable {
            self.propose(cx, &config, Some(origin), deadline);
        } else {
            self.propose(cx, &stable, Some(origin), deadline);
            if let Some(proposing) = &mut self.proposing {
                proposing.then = Some(config);
            }
        }
        Ok(())
    }

    /// Refuses to complete the running ring change while a node may still read from the old owners:
    /// writes would no longer reach those owners.
    fn check_all_switched(&self, cx: &Cx<'_>, plan: &Plan) -> Result<(), ErrorBody> {
        let reports = self.member_progress(cx);
        let mut behind = self.participants.clone();
        behind.retain(|node| !plan.dead.contains(node) && !reports.contains_key(node));
        if cx.cluster.config.phase != Phase::Switched || behind.is_empty() {
            return Ok(());
        }
        Err(conflict(format!(
            "the ring change in progress is also waiting for {}. Start that node, or stage \
             remove NODE --dead for it too",
            cx.cluster.names(behind).join(", ")
        )))
    }

    /// Refuses a plan that adds a node that has not reported that it holds no data. A node that rejoins sets
    /// aside the records that it has not handed over yet, and they may be the only copies.
    fn check_joiners_empty(&self, cx: &Cx<'_>, plan: &Plan) -> Result<(), ErrorBody> {
        let old = &cx.cluster.ring;
        let reports = self.member_progress(cx);
        let is_empty = |node| match reports.get(&node) {
            Some(report) => report.clean,
            None => self.empty_outside.contains(&node),
        };
        let mut members = plan.ring.members().iter();
        match members.find(|member| old.member(member.id).is_none() && !is_empty(member.id)) {
            None => Ok(()),
            Some(member) => Err(ErrorBody {
                limit: Some(Limit::NotEmpty),
                ..conflict(format!(
                    "{} has left the ring, but has not confirmed handing off all its data: it is \
                     down or still transferring (see quorate ring transfers). Commit again later",
                    member.name
                ))
            }),
        }
    }

    fn check_may_propose(
        &self,
        cx: &Cx<'_>,
        VotersUp { up, all }: VotersUp,
    ) -> Result<(), ErrorBody> {
        if 2 * up > all {
            if self.proposing.is_some() {
                return Err(conflict(
                    "another configuration change is being committed; try again",
                ));
            }
            return Ok(());
        }
        let message = format!(
            "{up} of {all} members of the ring are up, but a majority is needed to change it; \
             nothing was changed. Start the others, or repair the network. If they are \
             permanently lost, make sure that they are stopped, then stage remove NODE --dead \
             for each, and run quorate ring commit --force {} DIGEST",
            cx.cluster.name
        );
        Err(ErrorBody::new(ErrorCode::Unavailable, message))
    }

    /// Adopts a configuration without a vote, for the case that a majority is gone for good.
    fn force_commit(
        &mut self,
        cx: &mut Cx<'_>,
        directory: &mut Directory,
        origin: Origin,
        mut config: ClusterConfig,
    ) {
        // The lost majority may have chosen a revocation with this node's vote, and not told it.
        if let Some(acceptor) = &self.acceptor
            && let Some((_, value)) = acceptor.accepted()
            && let Ok(accepted) = ClusterConfig::from_bytes(value)
        {
            config.access = accepted.access;
            config.version = config.version.max(accepted.version);
        }
        cx.out.event(Event::RingForced {
            note: config.note.clone(),
        });
        self.forced_by = Some(origin);
        self.learn_config(cx, directory, Arc::new(config));
    }

    fn abort(
        &mut self,
        cx: &mut Cx<'_>,
        directory: &mut Directory,
        origin: Origin,
        deadline: Instant,
    ) -> Result<(), ErrorBody> {
        let config = Arc::clone(&cx.cluster.config);
        let Some(back) = config.aborted(|node| self.directory_uuid_of(cx, directory, node)) else {
            let message = match config.phase {
                Phase::Switched => {
                    "the change cannot be aborted, because reads already use the new ring. If \
                     the change is waiting for a permanently lost node, run quorate ring stage \
                     remove NODE --dead"
                }
                Phase::Stable | Phase::Moving => "no ring change is in progress",
            };
            return Err(conflict(message));
        };
        // Drop this node's proposal to advance the ring change: it would compete with the abort.
        self.proposing
            .take_if(|proposing| proposing.is_background());
        self.check_may_propose(cx, self.voters_up(cx, directory, &config))?;
        self.propose(cx, &back, Some(origin), deadline);
        Ok(())
    }

    /// The state of the ring, the staged changes, and the progress of every member.
    pub(crate) fn ring_status(&self, cx: &Cx<'_>) -> RingStatus {
        let config = &cx.cluster.config;
        let reports = self.member_progress(cx);
        let mut nodes = config.concerned();
        // Leave out a node that has left the ring and reported that it holds no data: it may be
        // switched off, and nothing waits for it.
        nodes.retain(|node| reports.contains_key(node) || !self.is_departed_and_drained(cx, *node));
        // Nor does anything wait for a node that is down, and takes no part in the change.
        nodes.retain(|node| cx.cluster.is_up(*node) || self.participants.contains(node));
        let rows = nodes.into_iter().map(|node| {
            let report = reports.get(&node).copied().unwrap_or_default();
            TransferRow {
                node: cx.cluster.name(node),
                up: cx.cluster.is_up(node),
                adopted: report.epoch == config.epoch.get(),
                done: report.done,
                total: report.total,
                bytes: report.bytes,
                clean: report.clean,
                progress: report.job,
                obstacle: cx.cluster.obstacle(node),
                unreachable_source: report
                    .unreachable_source
                    .map(|source| cx.cluster.name(source)),
                waits_for: report.stall.map(|found| stall::describe(cx.cluster, found)),
            }
        });
        RingStatus {
            epoch: config.epoch.get(),
            state: cx.cluster.config.phase,
            note: config.note.clone(),
            staged: self.staged.changes().map(Change::describe).collect(),
            forgotten: false,
            transfers: rows.collect(),
        }
    }

    /// The warnings of the plan, and those about nodes that are down, unhealthy or short of space.
    fn plan_warnings(&self, cx: &Cx<'_>, plan: &Plan) -> Vec<String> {
        let reports = self.member_progress(cx);
        let placements = cx.cluster.catalogue.placements();
        let mut members = participants(&plan.old, &plan.ring, &placements);
        members.retain(|node| !plan.dead.contains(node));
        let down = members
            .iter()
            .copied()
            .filter(|node| !cx.cluster.is_up(*node));
        let plan_warnings = PlanWarnings {
            old: &plan.old,
            plan,
            buckets: &planned_buckets(cx, plan),
            down: down.collect(),
            reports: &reports,
            name: &|node| cx.cluster.name(node),
        };
        let config = &cx.cluster.config;
        let mut warnings = plan.warnings.clone();
        if config.phase == Phase::Moving {
            let note = &config.note;
            warnings.push(format!("this aborts the ring change in progress: {note}"));
        }
        let rebuilt = plan.held.keys().copied();
        let rebuilt = rebuilt.filter(|node| config.suspends(*node) && !plan.dead.contains(node));
        warnings.extend(cx.cluster.names(rebuilt).iter().map(|name| {
            format!(
                "{name} is being rebuilt, and this change would pause the rebuild: consider \
                 waiting for the rebuild to finish"
            )
        }));
        warnings.extend(
            members.iter().filter_map(|&node| {
                plan_warnings.obstacle_warning(node, cx.cluster.obstacle(node)?)
            }),
        );
        warnings.extend(plan_warnings.warnings());
        warnings
    }

    fn plan_reply(&self, cx: &Cx<'_>, plan: &Plan) -> RingPlan {
        let reports = self.member_progress(cx);
        let config = &cx.cluster.config;
        let name = |node: NodeId| {
            let member = plan.ring.member(node).or_else(|| config.member(node));
            member.map_or_else(|| node.to_string(), |member| member.name.clone())
        };
        let bytes = |node: NodeId| replica_bytes(plan, &reports, node);
        let moves = plan.moves.iter().map(|step| PlanMove {
            partition: step.partition.0,
            from: name(step.from),
            to: name(step.to),
            bytes: bytes(step.from),
        });
        let count = |hit: &dyn Fn(&Move) -> bool| {
            let hits = plan.moves.iter().filter(|step| hit(step)).count();
            u32::try_from(hits).unwrap_or(u32::MAX)
        };
        let has_sites = plan
            .old
            .sites()
            .chain(plan.ring.sites())
            .any(|site| site != plan.old.home());
        let nodes = plan.held.iter().map(|(node, (before, after))| PlanNode {
            name: name(*node),
            site: Some(cx.cluster.site_of(*node).to_owned())
                .filter(|_| has_sites)
                .unwrap_or_default(),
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
        let commit = if plan.needs_force(&cx.cluster.ring) {
            format!("quorate ring commit --force {} {digest}", cx.cluster.name)
        } else {
            format!("quorate ring commit {digest}")
        };
        let buckets = planned_buckets(cx, plan);
        RingPlan {
            epoch: config.epoch.get(),
            staged: self.staged.changes().map(Change::describe).collect(),
            digest: digest.clone(),
            commit,
            partitions: plan.ring.partitions().count(),
            moves: moves.collect(),
            nodes: nodes.collect(),
            balance_before_ppm: ppm(plan.balance.0),
            balance_after_ppm: ppm(plan.balance.1),
            moved_share_ppm: ppm(plan.moved_share),
            minimum_share_ppm: ppm(plan.minimum_share),
            quorums: quorum_changes(&cx.cluster.catalogue.list(), &buckets, plan),
            site_losses: site_losses(&plan.ring, &buckets),
            warnings: self.plan_warnings(cx, plan),
        }
    }

    fn store_staged(&self, cx: &mut Cx<'_>, waiter: StagedWaiter) {
        let write = Write::meta(META_STAGED_KEY, self.staged.to_bytes().into());
        cx.out.persist(vec![write], Continuation::Staged(waiter));
    }
}

fn check_may_force(
    cx: &Cx<'_>,
    cluster: &str,
    VotersUp { up, all }: VotersUp,
) -> Result<(), ErrorBody> {
    if cluster != cx.cluster.name {
        let message = "to force a change, pass the name of the cluster to --force";
        return Err(invalid(message));
    }
    if 2 * up > all {
        let message =
            format!("{up} of {all} members are up, which is a majority: commit without --force");
        return Err(conflict(message));
    }
    // Only one request can wait in `forced_by`, and the next adoption answers it.
    if cx.out.config_being_stored().is_some() {
        return Err(conflict(
            "an earlier configuration change is still being written to disk; this request \
             changed nothing. See quorate ring show",
        ));
    }
    Ok(())
}

/// Converts an operator's staged change into ring changes, filling in new nodes' address, zone and weight.
fn resolve_staged_change(cx: &Cx<'_>, change: &StagedChange) -> Result<Vec<Change>, ErrorBody> {
    let record = |name: &str, zone: Option<&str>, weight: Option<u32>| {
        let id = NodeId::of_name(name);
        // A node that has just left the ring is still listed in the configuration's old ring.
        let left = cx.cluster.config.member(id);
        let known = cx.cluster.pending_members.get(&id);
        let known = known
            .map(|pending| &pending.member)
            .or(left)
            .ok_or_else(|| {
                invalid(format!(
                    "no node {name:?} has joined the cluster; start it with --join first"
                ))
            })?;
        let known = cx.cluster.with_current_address(known);
        let zone = zone.unwrap_or(&known.zone);
        let weight = weight.unwrap_or(known.weight);
        Member::new(&known.name, &known.address, zone, weight)
            .and_then(|member| member.in_site(&known.site))
            .map_err(|error| invalid(error.to_string()))
    };
    Ok(vec![match change.clone() {
        StagedChange::Join {
            nodes,
            zone,
            weight,
        } => {
            if nodes.is_empty() {
                return Err(invalid("specify at least one node to join"));
            }
            let join = |node: &String| record(node, zone.as_deref(), weight).map(Change::Join);
            return nodes.iter().map(join).collect();
        }
        StagedChange::Replace { old, new } => Change::Replace(old, record(&new, None, None)?),
        StagedChange::Leave { node } => Change::Leave(node),
        StagedChange::Remove { node } => Change::Remove(node),
        StagedChange::Weight { node, weight } => Change::Weight(node, weight),
        StagedChange::Zone { node, zone } => Change::Zone(node, zone),
        StagedChange::Resize { partitions } => Change::Resize(partitions),
        StagedChange::Placement { name, counts } => Change::Placement(name, counts),
        StagedChange::Bucket { name, target } => {
            cx.cluster.catalogue.find_served(&name)?;
            Change::Bucket(name, target)
        }
    }])
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "shares and balances are small and positive"
)]
fn ppm(fraction: f64) -> u64 {
    (fraction * 1e6).round() as u64
}
