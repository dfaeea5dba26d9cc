//! Coordinates the components of a ring change: consensus, progress reports and data transfers.
//!
//! A ring change is a cycle: an adopted configuration starts transfers, their progress is reported, and the
//! reports lead to the proposal of the next configuration.

use quorate_gossip::Instant;
use quorate_ring::MemberId;
use quorate_runtime::{
    context::{Cx, Origin},
    effect::outbox::AfterPersistAction,
    message::{
        Message, Principal, RpcId,
        ring_change::{RingChangeProgress, RingMessage},
    },
    replica::OpHandle,
};
use quorate_wire::{ErrorBody, ErrorCode, Response, RingRequest, WithTimeout};

use crate::{
    admin::maintenance::transfer_share,
    agreement::bucket_changes,
    node::components::Components,
    ring_changes::{
        commands::RingCommandHandler,
        planner::{OperatorRequest, PlanningResult},
        rebalance::{node_rebuild, phases},
        transfer::plan::TransferReason,
    },
};

impl Components {
    /// Starts any transfer, cleanup, rebuild or next ring change phase whose preconditions are met.
    pub(super) fn start_due_ring_change_work(&mut self, cx: &mut Cx<'_>) {
        for request in self.polling.take_ready_requests(cx, &self.reports) {
            self.resume_ring_command(cx, &request);
        }
        self.directory.quarantine_on_rejoin(cx);
        if cx.replica.is_quarantining_records() {
            return;
        }
        self.drive_unowned_record_cleanup(cx);
        self.rebalance.clear_left_ring_flag_if_empty(cx);
        phases::propose_next_phase(
            cx,
            &mut self.agreement,
            &self.directory,
            &self.reports,
            &self.rebalance,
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
        self.rebalance.start_transfers(cx, &mut self.operations);
        self.drive_rebuild(cx);
        if !self.agreement.is_proposing()
            && let Some(fence) = self.rebalance.refill.config_accepting_strong_loss(cx)
        {
            self.agreement.propose(cx, &fence, None);
        }
    }

    fn drive_rebuild(&mut self, cx: &mut Cx<'_>) {
        node_rebuild::drive_rebuild(
            cx,
            &mut self.operations,
            &mut self.rebalance,
            &mut self.agreement,
            &mut self.directory,
        );
    }

    /// Handles the end of a transfer, and starts the next ones.
    pub(super) fn on_transfer_done(&mut self, cx: &mut Cx<'_>, handle: OpHandle) {
        if self.rebalance.transfers.end_transfer(handle) == Some(TransferReason::RingChange) {
            self.reports.report_soon(cx.now.mono);
        }
        if !cx.replica.is_quarantining_records() {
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
        self.directory.on_quarantine_timeout(cx);
        if self.directory.announce_if_due(cx) {
            self.drive_rebuild(cx);
            self.directory.announce_soon_if_not_in_config(cx);
        }
        if self.reports.next_report_at() <= cx.now.mono {
            let transfers = &mut self.rebalance.transfers;
            transfers.record_stall_causes(cx.cluster, &mut self.operations);
            let own = self.own_ring_change_progress(cx);
            self.reports.send(cx, &own, self.rebalance.holds_only_owned_records());
            self.polling.poll_if_due(cx, &self.reports, &own);
            let config = &cx.cluster.config;
            let voters = |cx: &Cx<'_>| self.reports.voters_up(cx, &self.directory, config);
            self.leases.cancel_expired_bulk_load(cx, &mut self.agreement, voters);
        }
        self.start_due_ring_change_work(cx);
    }

    pub(super) fn propose_next_config_change(&mut self, cx: &mut Cx<'_>) {
        let config = &cx.cluster.config;
        let voters = |cx: &Cx<'_>| self.reports.voters_up(cx, &self.directory, config);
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
            directory: &mut self.directory,
            reports: &self.reports,
        };
        command.run(cx, &mut self.operations, &request.action)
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
        let directory = &mut self.directory;
        let operations = &mut self.operations;
        match message {
            RingMessage::Prepare { epoch, ballot } => {
                agreement.on_prepare_or_accept(cx, directory, from, epoch, ballot, None);
            }
            RingMessage::Propose { epoch, ballot, value } => {
                agreement.on_prepare_or_accept(cx, directory, from, epoch, ballot, Some(value));
            }
            RingMessage::Voted { epoch, ballot, vote } => {
                agreement.on_vote(cx, directory, from, epoch, ballot, vote);
            }
            RingMessage::ClusterConfig(bytes) => {
                agreement.decode_and_persist_config(cx, directory, &bytes);
            }
            RingMessage::StaleEpoch(bytes) => {
                let fencing = &mut self.fencing;
                if let Some(newer) =
                    fencing.on_epoch_mismatch_reply(cx, operations, from, id, &bytes)
                {
                    agreement.persist_chosen_config(cx, directory, newer);
                }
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
        self.rebalance.own_progress(cx.cluster, cx.replica, cx.out, cx.governor, staged)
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
