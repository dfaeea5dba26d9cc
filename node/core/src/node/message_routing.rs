//! Routes each message from a peer to the component that handles it.
//!
//! A new kind of message needs one arm in `route`. A reply goes to the operation that its id names.

use std::ops::RangeInclusive;

use quorate_dynamo::{hinted_handoff::handoff, put, replica_side};
use quorate_ring::MemberId;
use quorate_runtime::{
    context::{Cx, SharedState},
    effect::{outbox::AfterPersistAction, request_tracking::timeline::CallKind},
    message::{
        Message, RpcId, TrafficClass, WriteAck,
        anti_entropy::TreeMessage,
        fetch_record::Fetch,
        gc::GcMessage,
        maintenance::{
            AskCompaction, AskScrub, AskSlowLog, DiscardQuarantined, Drain, MaintenanceMessage,
        },
        range_read::RangeReadPurpose,
        ring_change::RingMessage,
    },
    operation_table::Operations,
    replica::OpHandle,
};
use quorate_wire::CompactionStatus;

use crate::{
    admin::maintenance::transfer_share,
    dispatch::begin_forwarded_write,
    node::{components::Components, state_view::StateView},
    page_server::{PageRequester, scan_rules::DerivedTableStates},
    queries::query::delete_stale_index_entries,
    recovery::{
        gc_epochs::{adopt_peer_gc_epoch, store_gc_epoch},
        stale_data_quarantine::message_reads_store,
    },
    strong,
    write_batch::{self, absence_check},
};

/// Tells the writes that this node coordinates that a replica fetches the records with these tokens again.
fn on_peer_recovers(operations: &mut Operations, me: MemberId, tokens: &RangeInclusive<u64>) {
    put::on_peer_recovers(operations, me, tokens);
    write_batch::on_peer_recovers(operations, me, tokens);
}

impl Components {
    /// Routes a peer's message to its component. Drops the message if it would read records that are being
    /// quarantined. Rejects or postpones it if it was sent under another cluster configuration.
    pub(super) fn receive(&mut self, shared: &mut SharedState, from: MemberId, message: Message) {
        // The sender of a relayed or postponed message may have lost its admission in the meantime.
        if shared.cluster.ignores_message(from, &message) {
            return;
        }
        if let Message::Relay(mut relay) = message {
            for node in std::mem::take(&mut relay.forward_to) {
                shared.out.send(node, TrafficClass::Data, Message::Relay(relay.clone()));
            }
            return self.receive(shared, relay.coordinator, relay.into_replicate());
        }
        let reads = shared.replica.copies().may_store() || !message_reads_store(&message);
        if reads && self.fencing.admit_message_by_epoch(&mut shared.cx(), from, &message) {
            self.route(shared, from, message);
        }
    }

    fn route(&mut self, shared: &mut SharedState, from: MemberId, message: Message) {
        let cx = &mut shared.cx();
        let operations = &mut self.operations;
        match message {
            Message::Ring { id, message } => {
                if let RingMessage::ProgressReport(progress) = &message {
                    let cluster = &mut shared.cluster;
                    cluster.set_peer_draining(from, progress.draining);
                    cluster.set_ring_change_blocker(from, progress.blocking_condition);
                    cluster.record_whether_empty(&mut shared.out, from, progress);
                }
                self.route_ring_message(&mut shared.cx(), from, id, message);
            }
            Message::Forward(request) => {
                begin_forwarded_write(cx, operations, &mut self.forward_dedup, from, *request);
            }
            Message::Forwarded { id, .. }
            | Message::RangePage { id, .. }
            | Message::Watching { id }
            | Message::FoundAbsent { id, .. }
            | Message::Notify { id }
            | Message::StrongVoted { id, .. }
            | Message::Receipt { id, .. }
            | Message::StatusReport { id, .. } => operations.deliver_reply(cx, from, id, message),
            Message::Replicate { id, key, record, gc_epoch, overwrite, .. } => {
                replica_side::merge_from_peer(cx, from, id, &key, record, gc_epoch, overwrite);
            }
            Message::Replicated { id, verdict } => self.route_write_ack(shared, from, id, verdict),
            Message::BaseMissing { id, key } => {
                replica_side::on_missing_delta_base(cx, from, id, &key);
            }
            Message::Fetch { id, request, .. } => {
                if request.digest_threshold == Fetch::FOR_RECOVERY {
                    on_peer_recovers(
                        operations,
                        cx.cluster.me,
                        &(request.key.token..=request.key.token),
                    );
                }
                replica_side::on_fetch(cx, from, id, &request);
            }
            Message::FindAbsent { id, request, .. } => {
                absence_check::serve_peer_request(cx, operations, from, id, request);
            }
            Message::Fetched { id, .. } => {
                cx.latencies.record_probe_reply(from, id, cx.now.mono);
                operations.deliver_reply(cx, from, id, message);
            }
            Message::ReadRange { id, epoch, request } => {
                if matches!(request.kind, RangeReadPurpose::Transfer { .. }) {
                    on_peer_recovers(operations, cx.cluster.me, &request.keys.token_range());
                }
                let sources = DerivedTableStates { indexes: &self.indexes, logs: &self.feed_logs };
                let caller = PageRequester { from, id, epoch };
                self.range_server.serve(cx, sources, &mut self.watchers, caller, *request);
            }
            Message::StaleIndexEntries { entries } => delete_stale_index_entries(cx, entries),
            Message::Watch { id, request } => self.watchers.on_watch_request(cx, from, id, request),
            Message::Status { id } => self.send_status_to_peer(shared, from, id),
            // Handled earlier: Redis messages and load reports by the server, and relays by `receive`.
            Message::Relay(_) | Message::Redis { .. } | Message::Load(_) => {}
            Message::Tree { id, body } => self.route_merkle_message(cx, from, id, body),
            Message::Handoff { id, request, .. } => {
                handoff::receive::begin(cx, operations, from, id, request);
            }
            Message::Hint { id, body } => self.hints.on_message(cx, operations, from, id, body),
            Message::Maintenance { id, body } => self.route_maintenance(shared, from, id, body),
            Message::Gc { body: GcMessage::StaleGcEpoch { slot, gc_epoch }, .. } => {
                adopt_peer_gc_epoch(cx, slot, gc_epoch);
            }
            Message::Gc { id, body } => {
                let clean = self.rebalance.holds_only_owned_records();
                if let Some(raise) = self.gc.on_message(cx, clean, from, id, body) {
                    store_gc_epoch(cx, raise);
                }
            }
            Message::Strong { id, request, .. } => {
                strong::acceptor::on_paxos_request(cx, from, id, request);
            }
            Message::Members { members } => {
                shared.cluster.merge_members(&mut shared.out, &members);
            }
            Message::Announce { announcement, abandoned_uuid, peer_incarnations } => {
                self.recovery.handle_announcement(
                    cx,
                    from,
                    &announcement,
                    abandoned_uuid,
                    &peer_incarnations,
                );
            }
            Message::Announced(response) => self.recovery.on_announce_response(cx, from, response),
            Message::Heartbeat { id, .. } => cx.respond_to_heartbeat(from, id),
            Message::HeartbeatResponse { id, wall_ms, .. } => {
                cx.record_peer_clock(from, id, wall_ms);
            }
            Message::Watermark(message) => self.watermark.on_message(cx, from, message),
            Message::Gossip(message) => shared.cluster.handle_gossip(from, message),
        }
    }

    /// Routes a replica's write acknowledgement to the read repair or the operation that awaits it.
    fn route_write_ack(
        &mut self,
        shared: &mut SharedState,
        from: MemberId,
        id: RpcId,
        verdict: WriteAck,
    ) {
        let cx = &mut shared.cx();
        if cx.repairs.on_repair_ack(cx.out, from, id, &verdict) {
            cx.out.activity.on_call_response(
                cx.now.mono,
                OpHandle::from_rpc_id(id),
                from,
                CallKind::Write,
            );
        } else {
            self.operations.deliver_reply(cx, from, id, Message::Replicated { id, verdict });
        }
    }

    fn route_merkle_message(
        &mut self,
        cx: &mut Cx<'_>,
        from: MemberId,
        id: RpcId,
        body: TreeMessage,
    ) {
        if matches!(body, TreeMessage::Roots(_)) {
            self.operations.deliver_reply(cx, from, id, Message::Tree { id, body });
        } else if cx.copies().may_acknowledge() || matches!(body, TreeMessage::AskRoots(_)) {
            // A data directory that is not accepted may hold deleted values, and must not spread them.
            self.anti_entropy.on_message(cx, from, id, body);
        }
    }

    fn send_status_to_peer(&self, shared: &mut SharedState, to: MemberId, id: RpcId) {
        let status = Box::new(StateView { shared, components: self }.status());
        let report = Message::StatusReport { id, status };
        shared.out.send(to, TrafficClass::Control, report);
    }

    /// Responds to a maintenance request about this node, or routes a maintenance response to its operation.
    fn route_maintenance(
        &mut self,
        shared: &mut SharedState,
        from: MemberId,
        id: RpcId,
        body: MaintenanceMessage,
    ) {
        let cx = &mut shared.cx();
        let response = match body {
            MaintenanceMessage::Scrub(AskScrub { begin }) => {
                MaintenanceMessage::Scrubbing(self.anti_entropy.on_scrub_request(cx, begin))
            }
            MaintenanceMessage::Compact(AskCompaction { begin }) => {
                MaintenanceMessage::Compacting(Box::new(self.start_or_poll_compaction(cx, begin)))
            }
            MaintenanceMessage::Drain(Drain { on }) => {
                self.set_draining(shared, on);
                MaintenanceMessage::Drained { on }
            }
            MaintenanceMessage::Discard(DiscardQuarantined { keys }) => {
                return self.recovery.drop_quarantined(cx, from, id, keys);
            }
            MaintenanceMessage::SetShare(theirs) => {
                let latest = theirs.max(cx.governor.transfer_share);
                let body = MaintenanceMessage::CurrentShare(latest);
                let response = Box::new(Message::Maintenance { id, body });
                return transfer_share::apply_and_persist_share(
                    cx,
                    latest,
                    AfterPersistAction::Send(from, response),
                );
            }
            MaintenanceMessage::ListCredentials => {
                MaintenanceMessage::Credentials(cx.cluster.host_status.credentials.clone())
            }
            MaintenanceMessage::AskTop => {
                MaintenanceMessage::Top(Box::new(cx.out.activity.top.report(cx.now.mono)))
            }
            MaintenanceMessage::AskSlow(AskSlowLog { limit }) => {
                let name = |node| cx.cluster.member_name(node);
                let slow = &cx.out.activity.slow;
                MaintenanceMessage::Slow(slow.report(cx.now.mono, limit, cx.cluster.me, name))
            }
            MaintenanceMessage::AcceptLoss(call) => {
                let refill = &mut self.recovery.refill;
                let report = refill.accept_loss(cx, &mut self.operations, &call.ranges);
                MaintenanceMessage::Losses(report)
            }
            MaintenanceMessage::Scrubbing(_)
            | MaintenanceMessage::Losses(_)
            | MaintenanceMessage::Top(_)
            | MaintenanceMessage::Slow(_)
            | MaintenanceMessage::Credentials(_)
            | MaintenanceMessage::CurrentShare(_)
            | MaintenanceMessage::Compacting(_)
            | MaintenanceMessage::Discarded { .. }
            | MaintenanceMessage::Drained { .. } => {
                return self.operations.deliver_reply(
                    cx,
                    from,
                    id,
                    Message::Maintenance { id, body },
                );
            }
        };
        let message = Message::Maintenance { id, body: response };
        shared.out.send(from, TrafficClass::Control, message);
    }

    /// Returns the progress of the compaction; `begin` requests one. A scrub runs first, because it
    /// removes expired values and dropped buckets.
    fn start_or_poll_compaction(&mut self, cx: &Cx<'_>, begin: bool) -> CompactionStatus {
        let scrub = self.anti_entropy.on_scrub_request(cx, begin);
        if begin {
            self.compaction_requested = scrub.requested;
        }
        let host_status = &cx.cluster.host_status;
        let scrubbing = scrub.fulfilled < self.compaction_requested;
        CompactionStatus {
            wished: self.compaction_requested,
            fulfilled: host_status.compaction.completed_request,
            scrubbing,
            percent: if scrubbing {
                u8::try_from(scrub.progress_ppm / 10_000).unwrap_or(100)
            } else {
                host_status.compaction.percent
            },
            disk_bytes: host_status.disk_bytes,
            failure: host_status.compaction.failure.clone(),
            ..CompactionStatus::default()
        }
    }

    /// Begins or ends draining, and tells the members. True if this changed anything.
    pub(super) fn set_draining(&mut self, shared: &mut SharedState, on: bool) -> bool {
        let changed = shared.cluster.set_operator_drain(on);
        if changed {
            self.broadcast_progress(&mut shared.cx());
        }
        changed
    }
}
