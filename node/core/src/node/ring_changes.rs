//! Coordinates the components of a ring change: consensus, progress reports and data transfers.
//!
//! A ring change is a cycle: an adopted configuration starts transfers, their progress is reported, and the
//! reports lead to the proposal of the next configuration.

use quorate_gossip::Instant;
use quorate_ring::{ClusterConfig, MemberId};
use quorate_runtime::{
    cluster::Cluster,
    context::{Cx, Origin},
    effect::outbox::AfterPersistAction,
    message::{
        Message, Principal, RpcId,
        ring_change::{RingChangeProgress, RingMessage},
    },
    replica::{OpHandle, Replica},
};
use quorate_wire::{ErrorBody, ErrorCode, Response, RingRequest, WithTimeout};

use crate::{
    admin::maintenance::transfer_share,
    agreement::{bucket_changes, decode_chosen_config, finalize_upgrade},
    node::components::Components,
    recovery::gc_epochs::clear_left_ring_flag,
    ring_changes::{
        commands::RingCommandHandler,
        planner::{OperatorRequest, PlanningResult},
        rebalance::phases,
        transfer::{plan::TransferReason, queue::PlanProgress},
    },
};

impl Components {
    /// Starts any transfer, cleanup, rebuild or next ring change phase whose preconditions are met.
    pub(super) fn start_due_ring_change_work(&mut self, cx: &mut Cx<'_>) {
        for request in self.polling.take_ready_requests(cx, &self.reports) {
            self.resume_ring_command(cx, &request);
        }
        finalize_upgrade::propose_if_version_is_too_old(cx, &mut self.agreement);
        self.recovery.quarantine_previous_membership(cx);
        if !cx.copies().may_store() {
            return;
        }
        self.drive_unowned_record_cleanup(cx);
        clear_left_ring_flag(cx, self.rebalance.holds_only_owned_records());
        let pulled = self.pulled_for_ring_change(cx.cluster, cx.replica);
        phases::propose_next_phase(
            cx,
            &mut self.agreement,
            self.recovery.announced_directories(),
            &self.reports,
            pulled,
        );
        self.drive_transfers(cx);
    }

    pub(super) fn drive_unowned_record_cleanup(&mut self, cx: &mut Cx<'_>) {
        if self.rebalance.drive_unowned_cleanup(cx, &mut self.operations) {
            self.reports.report_soon(cx.now.mono);
        }
    }

    /// Starts the transfers that are due, and acts on a rebuild or a refill that is complete.
    fn drive_transfers(&mut self, cx: &mut Cx<'_>) {
        let (operations, queue) = (&mut self.operations, &mut self.rebalance.transfers);
        self.recovery.refill.drive(cx, operations, queue);
        queue.start_transfers(cx, operations, TransferReason::RingChange);
        self.drive_rebuild(cx);
        if !self.agreement.is_proposing()
            && let Some(fence) = self.recovery.refill.config_accepting_strong_loss(cx)
        {
            self.agreement.propose(cx, &fence, None);
        }
    }

    fn drive_rebuild(&mut self, cx: &mut Cx<'_>) {
        let Self { recovery, operations, rebalance, agreement, .. } = self;
        recovery.drive_rebuild(cx, operations, rebalance, agreement);
    }

    /// Stores a chosen configuration, together with its consequences for this node's copies.
    pub(super) fn persist_config(&mut self, cx: &mut Cx<'_>, config: Option<ClusterConfig>) {
        if let Some(config) = config {
            self.agreement.persist_chosen_config(cx, config, |cx, config| {
                self.recovery.writes_for_config(cx, config)
            });
        }
    }

    /// Handles the end of a transfer, and starts the next ones.
    pub(super) fn on_transfer_done(&mut self, cx: &mut Cx<'_>, handle: OpHandle) {
        if self.rebalance.transfers.end_transfer(handle) == Some(TransferReason::RingChange) {
            self.reports.report_soon(cx.now.mono);
        }
        if cx.copies().may_store() {
            self.drive_transfers(cx);
        }
    }

    pub(super) fn next_ring_coordination_timeout(&self) -> Instant {
        let timeouts = [
            self.rebalance.next_timeout(),
            self.agreement.next_timeout(),
            self.polling.next_timeout(),
        ];
        let report = self.reports.next_report_at();
        timeouts.into_iter().flatten().fold(report, Instant::min)
    }

    /// Runs the timers of voting, registration, quarantine and progress reports that are due.
    pub(super) fn on_ring_coordination_timeout(&mut self, cx: &mut Cx<'_>) {
        if self.agreement.on_timeout(cx) {
            self.propose_next_config_change(cx);
        }
        self.recovery.on_quarantine_timeout(cx);
        if self.recovery.announce_if_due(cx) {
            self.drive_rebuild(cx);
            self.recovery.announce_soon_if_not_in_config(cx);
        }
        if self.reports.next_report_at() <= cx.now.mono {
            let transfers = &mut self.rebalance.transfers;
            transfers.record_stall_causes(cx.cluster, &mut self.operations);
            let own = self.own_ring_change_progress(cx);
            self.reports.send(cx, &own, self.rebalance.holds_only_owned_records());
            self.polling.poll_if_due(cx, &self.reports, &own);
            let config = &cx.cluster.config;
            let announced = self.recovery.announced_directories();
            let voters = |cx: &Cx<'_>| self.reports.voters_up(cx, announced, config);
            self.leases.cancel_expired_bulk_load(cx, &mut self.agreement, voters);
        }
        self.start_due_ring_change_work(cx);
    }

    pub(super) fn propose_next_config_change(&mut self, cx: &mut Cx<'_>) {
        let config = &cx.cluster.config;
        let announced = self.recovery.announced_directories();
        let voters = |cx: &Cx<'_>| self.reports.voters_up(cx, announced, config);
        bucket_changes::propose_next_config_change(
            cx,
            &mut self.operations,
            &mut self.agreement,
            voters,
        );
    }

    /// Runs an operator's request, unless it first has to wait for reports.
    pub(super) fn start_ring_command(
        &mut self,
        cx: &mut Cx<'_>,
        origin: Origin,
        principal: &Principal,
        request: WithTimeout<RingRequest>,
    ) -> Result<(), ErrorBody> {
        let request = OperatorRequest {
            origin,
            principal: principal.clone(),
            deadline: cx.cluster.request_deadline(request.timeout_ms),
            action: request.action,
        };
        match self.polling.defer_until_reports_arrive(cx, &mut self.reports, request) {
            Some(request) => self.run_ring_command(cx, &request),
            None => Ok(()),
        }
    }

    /// Continues a request that has waited for reports or for a plan.
    fn resume_ring_command(&mut self, cx: &mut Cx<'_>, request: &OperatorRequest) {
        // The operator has given up, and must not be surprised by a late commit.
        let result = if request.deadline < cx.now.mono {
            let message = "collecting reports or computing the plan took longer than the timeout";
            Err(ErrorBody::new(ErrorCode::Unavailable, message)
                .with_outcome_text("; nothing was changed")
                .with_advice("Try again with a longer timeout"))
        } else {
            self.run_ring_command(cx, request)
        };
        if let Err(error) = result {
            cx.reply(request.origin, Response::Error(error));
        }
    }

    fn run_ring_command(
        &mut self,
        cx: &mut Cx<'_>,
        request: &OperatorRequest,
    ) -> Result<(), ErrorBody> {
        let command = RingCommandHandler {
            origin: request.origin,
            principal: &request.principal,
            deadline: request.deadline,
            own_progress: &self.own_ring_change_progress(cx),
            staging: &mut self.staging,
            planner: &mut self.planner,
            agreement: &mut self.agreement,
            announced: self.recovery.announced_directories(),
            reports: &self.reports,
        };
        let forced = command.run(cx, &mut self.operations, &request.action)?;
        self.persist_config(cx, forced);
        Ok(())
    }

    /// Continues the requests that have waited for a computation.
    pub(super) fn on_planning_result(&mut self, cx: &mut Cx<'_>, result: PlanningResult) {
        let waiting = match result {
            PlanningResult::Plan(plan) => self.planner.on_plan_computed(plan),
            PlanningResult::Response(origin, response) => return cx.reply(origin, *response),
        };
        for request in waiting {
            self.resume_ring_command(cx, &request);
        }
        self.operations.register_spawned(cx);
    }

    pub(super) fn route_ring_message(
        &mut self,
        cx: &mut Cx<'_>,
        from: MemberId,
        id: RpcId,
        message: RingMessage,
    ) {
        let agreement = &mut self.agreement;
        let operations = &mut self.operations;
        match message {
            RingMessage::Prepare { epoch, ballot } => {
                agreement.on_prepare_or_accept(cx, from, epoch, ballot, None);
            }
            RingMessage::Propose { epoch, ballot, value } => {
                agreement.on_prepare_or_accept(cx, from, epoch, ballot, Some(value));
            }
            RingMessage::Voted { epoch, ballot, vote } => {
                let chosen = agreement.on_vote(cx, from, epoch, ballot, vote);
                self.persist_config(cx, chosen);
            }
            RingMessage::ClusterConfig(bytes) => {
                let chosen = decode_chosen_config(cx, &bytes);
                self.persist_config(cx, chosen);
            }
            RingMessage::StaleEpoch(bytes) => {
                let newer = self.fencing.on_epoch_mismatch_reply(cx, operations, from, id, &bytes);
                self.persist_config(cx, newer);
            }
            // No check is needed: `fencing` holds this request back until this node has adopted its epoch.
            RingMessage::Confirm(_) => cx.send_ring_message(from, id, RingMessage::Confirmed),
            RingMessage::RaiseDirectoryVersion(version) => {
                agreement.raise_data_dir_format_version(cx, from, id, version);
            }
            RingMessage::FetchConfig => cx.send_config(from),
            RingMessage::ProgressReport(progress) => {
                // A nonzero id requests our report. `on_progress_report` responds to a peer's first one in an
                // epoch.
                if id != RpcId(0) && self.reports.latest_report_from(from).is_some() {
                    self.send_progress(cx, from);
                }
                self.on_progress_report(cx, from, &progress);
            }
            RingMessage::Staged(bytes) => self.staging.merge_peer_changes(cx, from, id, &bytes),
            RingMessage::StagedAck(_) | RingMessage::Confirmed => {
                operations.deliver_reply(cx, from, id, Message::Ring { id, message });
                // The last confirmation of a bulk load or an upgrade triggers another configuration change.
                operations.register_spawned(cx);
                self.propose_next_config_change(cx);
            }
        }
    }

    fn on_progress_report(
        &mut self,
        cx: &mut Cx<'_>,
        from: MemberId,
        progress: &RingChangeProgress,
    ) {
        if progress.share > cx.governor.transfer_share {
            transfer_share::apply_and_persist_share(
                cx,
                progress.share,
                AfterPersistAction::Nothing,
            );
        }
        let ours = cx.cluster.config.epoch.get();
        if progress.epoch < ours {
            return cx.send_config(from);
        }
        if ours < progress.epoch {
            return cx.send_ring_message(from, RpcId(0), RingMessage::FetchConfig);
        }
        self.staging.send_to_peer_if_different(cx, from, progress.staged_hash);
        if cx.cluster.is_known_node(from) && self.reports.record_peer_report(cx, from, progress) {
            // The peer may have adopted this configuration only after our last report, so report again.
            self.send_progress(cx, from);
        }
        self.start_due_ring_change_work(cx);
    }

    pub(super) fn own_ring_change_progress(&self, cx: &Cx<'_>) -> RingChangeProgress {
        let staged = self.staging.staged_changes_hash();
        let pulled = self.pulled_for_ring_change(cx.cluster, cx.replica);
        self.rebalance.own_progress(cx.cluster, cx.replica, cx.out, cx.governor, staged, pulled)
    }

    pub(super) fn pulled_for_ring_change(
        &self,
        cluster: &Cluster,
        replica: &Replica,
    ) -> PlanProgress {
        self.recovery.refill.ring_change_progress(
            cluster,
            replica.copies(),
            &self.rebalance.transfers,
        )
    }

    /// Sends this node's ring change progress to a peer that may not have it yet.
    pub(super) fn send_progress(&self, cx: &mut Cx<'_>, node: MemberId) {
        let progress = self.own_ring_change_progress(cx);
        cx.send_ring_message(node, RpcId(0), RingMessage::ProgressReport(progress));
    }

    /// Immediately reports this node's progress to all peers.
    pub(super) fn broadcast_progress(&self, cx: &mut Cx<'_>) {
        let progress = self.own_ring_change_progress(cx);
        let mut peers = cx.cluster.config.members_of_either_ring();
        peers.extend(cx.cluster.pending_members.keys().copied());
        peers.retain(|node| *node != cx.cluster.me);
        for node in peers {
            cx.send_ring_message(node, RpcId(0), RingMessage::ProgressReport(progress));
        }
    }
}
