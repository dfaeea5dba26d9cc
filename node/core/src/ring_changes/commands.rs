//! Handles operators' requests about the ring: stage, plan, commit, abort and progress.
//!
//! A commit proposes the configuration of the plan with the given digest, if that is still the
//! plan. Only a forced commit changes the ring without a decision of the members.
//!
//! A ring change waits for its participants, so an operator may remove a lost node or site during a change.
//! The commit then ends the running change first: it aborts the change if data is still moving, and
//! completes it otherwise.

use std::sync::Arc;

use quorate_gossip::Instant;
use quorate_model::storage::data_dir_identity::member_incarnations::IncarnationTable;
use quorate_ring::{Change, ChangePlan, ClusterConfig, Phase, RingEpoch};
use quorate_runtime::{
    context::{Cx, Origin},
    message::{Principal, ring_change::RingChangeProgress},
    operation_table::Operations,
};
use quorate_wire::{Cause, ErrorBody, ErrorCode, Limit, Response, RingRequest, RingStatus};

use crate::{
    agreement::{
        ConfigAgreement, LiveVoterCount, PendingOperatorProposal,
        strong_version_floors::catalogue_for_epoch,
    },
    ring_changes::{
        plan_reply::respond_with_plan,
        planner::{OperatorRequest, Planner},
        reports::ProgressReports,
        staging::{
            RingChangeStaging, conflict_error, invalid_argument_error, running_dead_members,
        },
        status::ring_status,
    },
};

/// A forced change skips this many epochs, because the lost majority may have used them. The forced
/// configuration thus wins if those nodes return, and issues higher fencing tokens than they did.
const EPOCHS_SKIPPED_ON_FORCED_CHANGE: u64 = 1_000;

/// One request of an operator, and the parts of the node that it borrows.
pub(crate) struct RingCommandHandler<'a> {
    pub(crate) origin: Origin,
    pub(crate) principal: &'a Principal,
    pub(crate) deadline: Instant,
    pub(crate) staging: &'a mut RingChangeStaging,
    pub(crate) planner: &'a mut Planner,
    pub(crate) agreement: &'a mut ConfigAgreement,
    /// The data directories that the members have announced.
    pub(crate) announced: &'a IncarnationTable,
    pub(crate) reports: &'a ProgressReports,
    /// This node's own report.
    pub(crate) own_progress: &'a RingChangeProgress,
}

impl RingCommandHandler<'_> {
    /// Returns the configuration of a forced commit, which the caller must persist.
    pub(crate) fn run(
        mut self,
        cx: &mut Cx<'_>,
        operations: &mut Operations,
        request: &RingRequest,
    ) -> Result<Option<ClusterConfig>, ErrorBody> {
        match request {
            RingRequest::Stage(change) => {
                self.staging.stage(cx, change)?;
                self.broadcast_staged_changes(cx, operations);
            }
            RingRequest::Unstage => {
                self.staging.clear(cx);
                self.broadcast_staged_changes(cx, operations);
            }
            RingRequest::Plan => {
                let Some(plan) = self.plan_or_wait(cx, request)? else { return Ok(None) };
                let reports = self.reports.reports_including_own(cx.cluster.me, self.own_progress);
                let staged = self.staging.staged_changes();
                respond_with_plan(cx, self.origin, self.deadline, staged, reports, plan);
            }
            RingRequest::Commit { digest, force } => {
                let Some(plan) = self.plan_or_wait(cx, request)? else { return Ok(None) };
                return self.commit_plan(cx, Arc::unwrap_or_clone(plan), digest, force.as_deref());
            }
            RingRequest::Abort => self.abort_ring_change(cx)?,
            RingRequest::Transfers => {
                cx.reply(self.origin, Response::RingChange(Box::new(self.status(cx))));
            }
        }
        Ok(None)
    }

    /// Returns the plan of the staged changes. If it is not ready, `action` runs again later.
    fn plan_or_wait(
        &mut self,
        cx: &mut Cx<'_>,
        action: &RingRequest,
    ) -> Result<Option<Arc<ChangePlan>>, ErrorBody> {
        let inputs = self.staging.plan_inputs(cx)?;
        let request = OperatorRequest {
            origin: self.origin,
            principal: self.principal.clone(),
            action: action.clone(),
            deadline: self.deadline,
        };
        let plan = self.planner.plan_or_wait(cx, inputs, request);
        plan.map_err(|error| conflict_error(error.to_string()))
    }

    fn status(&self, cx: &Cx<'_>) -> RingStatus {
        ring_status(cx.cluster, self.staging.staged_changes(), self.reports, self.own_progress)
    }

    fn broadcast_staged_changes(&self, cx: &mut Cx<'_>, operations: &mut Operations) {
        let response = self.status(cx);
        self.staging.broadcast(cx, operations, self.origin, response, self.deadline);
    }

    /// Commits `plan` if it has this digest. `force` is the name of the cluster, if the commit is forced.
    fn commit_plan(
        &mut self,
        cx: &mut Cx<'_>,
        plan: ChangePlan,
        digest: &str,
        force: Option<&str>,
    ) -> Result<Option<ClusterConfig>, ErrorBody> {
        if plan.digest != digest {
            let message = format!(
                "plan {} is out of date: the current plan for ring {} is {}. Run ring plan again",
                digest, cx.cluster.config.epoch, plan.digest
            );
            return Err(conflict_error(message));
        }
        check_dead_nodes_are_down(cx, &plan)?;
        self.check_new_nodes_empty(cx, &plan)?;
        self.check_all_on_new_ring(cx, &plan)?;
        let changes = self.staging.staged_changes().changes().map(Change::to_cli_arguments);
        let mut note = changes.collect::<Vec<_>>().join(", ");
        if force.is_some() {
            note = format!("FORCED by {}: {note}", self.principal.name);
        }
        let uuid = |node| self.reports.directory_uuid_of(cx, self.announced, node);
        let stable = cx.cluster.config.abort_or_complete_change(uuid);
        let next = RingEpoch::new(stable.epoch.get() + 1);
        let epoch =
            RingEpoch::new(next.get() + force.map_or(0, |_| EPOCHS_SKIPPED_ON_FORCED_CHANGE));
        let mut catalogue = catalogue_for_epoch(cx, epoch);
        catalogue.set_placements(&plan.old, &plan.buckets);
        if force.is_some() {
            catalogue.record_forced_ring_change(next);
        }
        let is_loss = force.is_some() || !plan.dead.is_empty();
        if is_loss {
            catalogue.raise_strong_version_floors();
        }
        let mut config = plan.into_config_starting_change(&stable, note, uuid);
        config.epoch = epoch;
        if is_loss || !config.ring.placement_rules().is_empty() {
            config.buckets = catalogue.to_bytes().into();
        }
        let voters = self.reports.voters_up(cx, self.announced, &stable);
        if let Some(cluster) = force {
            check_may_force_commit(cx, cluster, voters)?;
            return Ok(Some(self.agreement.force_config_without_vote(cx, self.origin, config)));
        }
        self.check_may_propose(cx, voters)?;
        if cx.cluster.config.phase == Phase::Stable {
            self.propose(cx, &config, None);
        } else {
            self.propose(cx, &stable, Some(config));
        }
        Ok(None)
    }

    fn abort_ring_change(&mut self, cx: &mut Cx<'_>) -> Result<(), ErrorBody> {
        let config = &cx.cluster.config;
        let uuid = |node| self.reports.directory_uuid_of(cx, self.announced, node);
        let Some(aborted) = config.abort_ring_change(uuid) else {
            let message = match config.phase {
                Phase::Switched => {
                    "the change cannot be aborted, because reads already use the new ring. If \
                     the change is waiting for a permanently lost node, run quorate ring stage \
                     remove NODE --dead"
                }
                Phase::Stable | Phase::Moving => "no ring change is in progress",
            };
            return Err(conflict_error(message));
        };
        // Drop this node's proposal to advance the ring change: it would compete with the abort.
        self.agreement.withdraw_background_proposal();
        self.check_may_propose(cx, self.reports.voters_up(cx, self.announced, config))?;
        self.propose(cx, &aborted, None);
        Ok(())
    }

    fn propose(
        &mut self,
        cx: &mut Cx<'_>,
        config: &ClusterConfig,
        follow_up: Option<ClusterConfig>,
    ) {
        let origin = self.origin;
        self.agreement.propose_for_operator(
            cx,
            PendingOperatorProposal { origin, follow_up },
            config,
            self.deadline,
        );
    }

    /// Fails if completing the running ring change is unsafe: a node may still read from the old owners,
    /// which would no longer receive writes.
    fn check_all_on_new_ring(&self, cx: &Cx<'_>, plan: &ChangePlan) -> Result<(), ErrorBody> {
        let reports = self.reports.reports_including_own(cx.cluster.me, self.own_progress);
        let mut behind = self.reports.participants().clone();
        behind.retain(|node| !plan.dead.contains(node) && !reports.contains_key(node));
        if cx.cluster.config.phase != Phase::Switched || behind.is_empty() {
            return Ok(());
        }
        let names = cx.cluster.node_names(behind);
        Err(conflict_error(format!(
            "the ring change in progress is also waiting for {}. Start that node, or remove it too: \
             quorate ring stage remove {} --dead",
            names.join(", "),
            names[0]
        )))
    }

    /// Rejects a plan unless every joining node has reported that it holds no data. A rejoining node
    /// quarantines the records that it has not handed off yet, and they may be the only copies.
    fn check_new_nodes_empty(&self, cx: &Cx<'_>, plan: &ChangePlan) -> Result<(), ErrorBody> {
        let old = &cx.cluster.ring;
        let reports = self.reports.reports_including_own(cx.cluster.me, self.own_progress);
        let is_empty = |node| match reports.get(&node) {
            Some(report) => report.is_cleaned_up,
            None => cx.cluster.is_empty_nonmember(node),
        };
        let mut members = plan.ring.members().iter();
        match members.find(|member| old.member(member.id).is_none() && !is_empty(member.id)) {
            None => Ok(()),
            Some(member) => Err(ErrorBody {
                limit: Some(Limit::NotEmpty),
                ..conflict_error(format!(
                    "{} is about to enter the ring, but has not confirmed that it has no data to hand off: \
                     it is down or still transferring (see quorate ring transfers). Commit again later. \
                     A removed node that runs release 0.6.0 must first be upgraded or emptied",
                    member.name
                ))
            }),
        }
    }

    fn check_may_propose(&self, cx: &Cx<'_>, voters: LiveVoterCount) -> Result<(), ErrorBody> {
        let [up, all] = [voters.up, voters.all].map(|it| cx.cluster.ring.shards().whole_nodes(it));
        if voters.is_majority() {
            if self.agreement.is_proposing() {
                return Err(conflict_error(
                    "another configuration change is being committed; try again",
                ));
            }
            return Ok(());
        }
        let message = format!(
            "{up} of {all} members of the ring are up, but a majority is needed to change it"
        );
        let advice = format!(
            "Start the others, or repair the network. If they are \
             permanently lost, make sure that they are stopped, then run quorate ring stage remove NODE \
             --dead for each, and quorate ring commit --force {} DIGEST",
            cx.cluster.name
        );
        Err(ErrorBody::new(ErrorCode::Unavailable, message)
            .with_outcome_text("; nothing was changed")
            .with_advice(&advice)
            .with_cause(Cause::NoMajority))
    }
}

/// Fails if a node has returned since its removal as dead was staged.
fn check_dead_nodes_are_down(cx: &Cx<'_>, plan: &ChangePlan) -> Result<(), ErrorBody> {
    let running = cx.cluster.node_names(running_dead_members(cx.cluster, plan));
    let Some(name) = running.first() else {
        return Ok(());
    };
    Err(conflict_error(format!("{name} is up, so it cannot be removed as dead"))
        .with_outcome_text("; nothing was changed")
        .with_advice(&format!(
            "To keep it: quorate ring unstage. To remove it and keep its data: quorate ring stage \
             leave {name}"
        )))
}

fn check_may_force_commit(
    cx: &Cx<'_>,
    cluster: &str,
    voters: LiveVoterCount,
) -> Result<(), ErrorBody> {
    if cluster != cx.cluster.name {
        let message = "to force a change, pass the name of the cluster to --force";
        return Err(invalid_argument_error(message));
    }
    if voters.is_majority() {
        let [up, all] = [voters.up, voters.all].map(|it| cx.cluster.ring.shards().whole_nodes(it));
        let message =
            format!("{up} of {all} members are up, which is a majority: commit without --force");
        return Err(conflict_error(message));
    }
    // `forced_by` holds one request, which would complete as soon as the earlier configuration is adopted.
    if cx.out.config_being_stored().is_some() {
        return Err(conflict_error(
            "an earlier configuration change is still being written to disk; this request \
             changed nothing. See quorate ring show",
        ));
    }
    Ok(())
}
