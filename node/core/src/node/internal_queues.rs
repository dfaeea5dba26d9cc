//! Runs an input to completion by delivering the work that components have queued for each other.
//!
//! Queues replace callbacks, so a component always finishes its step before it sees the step's effects.

use quorate_dynamo::{anti_entropy::AntiEntropy, put, replica_side};
use quorate_gossip::{Event as MemberEvent, MemberState};
use quorate_model::storage::{
    Command, RecordKey,
    lost_range::{LostRangeChanges, RecordLossEvent},
};
use quorate_runtime::{
    context::SharedState,
    effect::{
        internal_message::{InternalEvent, LocalWorkResult},
        node_io::NodeOutput,
        observability_event::Event,
        outbox::AfterPersistAction,
    },
    message::{Message, TrafficClass},
    replica::{CompletedRecordWrite, Corruption, Finding, JobRequester, JobResult, Location},
};
use quorate_wire::Limit;

use crate::{
    gc::queue::GcQueue, node::components::Components, page_server::RangeReadServer,
    recovery::corrupt_records::recover, strong, write_batch,
};

impl Components {
    /// Passes queued work between the node's components until every queue is empty.
    ///
    /// The queues are not merged, because they have priorities. After each item the loop starts
    /// again with the first queue:
    ///
    /// 1. Record changes update the derived tables.
    /// 2. The replica's store commands are issued, with the resulting rows, such as Merkle leaf hashes.
    /// 3. Urgent events, such as the start of a quarantine, take effect before any result is acknowledged.
    /// 4. Results of replica jobs become responses to peers or notices for operations.
    /// 5. Notices are delivered to operations.
    /// 6. Loopback messages are delivered after 4 and 5, as a peer's message would be.
    /// 7. Other events start follow-up work, such as the next transfer.
    /// 8. Recovery starts for corrupt records.
    /// 9. Gossip messages and events are sent.
    /// 10. Queued waiters get the read permits that have become free.
    ///
    /// Correctness relies on the order of 1 to 4. The rest finishes current work before it starts
    /// new work, and is fixed so that runs are repeatable.
    pub(super) fn drain_queues(&mut self, shared: &mut SharedState) {
        loop {
            while let Some(change) = shared.replica.poll_record_change() {
                self.on_record_changed(shared, &change);
            }
            while let Some(mut command) = shared.replica.poll_store_command() {
                if let Command::Write { io_id, writes } = &mut command {
                    self.derived_tables().add_rows_to_batch(&mut shared.cx(), *io_id, writes);
                }
                shared.out.push(NodeOutput::Store(command));
            }
            if let Some(event) = shared.out.poll_urgent_internal_event() {
                self.route_internal_event(shared, event);
            } else if let Some((caller, location, done)) = shared.replica.poll_job_result() {
                self.route_replica_job_result(shared, caller, &location, done);
            } else if let Some((handle, notice)) = shared.out.poll_local_work_result() {
                self.operations.deliver_local_result(&mut shared.cx(), handle, notice);
            } else if let Some(message) = shared.out.poll_message_to_self() {
                let me = shared.cluster.me;
                self.receive(shared, me, message);
            } else if let Some(event) = shared.out.poll_internal_event() {
                self.route_internal_event(shared, event);
            } else if let Some((key, finding)) = shared.replica.poll_finding() {
                shared.out.emit_event(match finding {
                    Finding::ReusedDot => Event::EqualDotsDiffer { key },
                    Finding::ReadSkipped(read) => Event::ReadSkipped { key, read },
                });
            } else if let Some(corruption) = shared.replica.poll_record_to_recover() {
                self.start_recovery(shared, &corruption);
            } else if let Some(output) = shared.cluster.gossip.poll_output() {
                self.route_gossip(shared, output);
            } else if let Some(handle) = shared
                .wake_permits
                .grant_next_permit(shared.cluster.now.mono, shared.cluster.limits.waiter_reads_max)
            {
                shared.out.notify_operation(handle, LocalWorkResult::ReadPermit);
            } else {
                break;
            }
        }
        let cx = &mut shared.cx();
        self.operations.register_spawned(cx);
        // Moving records into quarantine must wait for the replica's jobs, so check only once all
        // queues are empty.
        self.recovery.start_quarantine_scan_if_idle(cx);
        if !shared.cluster.ready && self.recovery.may_report_ready(&shared.cx()) {
            shared.cluster.ready = true;
            shared.out.emit_event(Event::Ready);
        }
    }

    #[cold]
    fn start_recovery(&mut self, shared: &mut SharedState, corruption: &Corruption) {
        if !corruption.location().is_hint() {
            self.anti_entropy.schedule_leaf_rescan(corruption.location().key.token);
        }
        if let Corruption::Unreadable(lost) = corruption {
            self.on_local_copies_lost(shared, |key| *key == lost.key);
        }
        recover(
            &mut shared.cx(),
            &mut self.operations,
            &mut self.recovery.corruption_totals,
            corruption,
        );
    }

    /// Keeps the writes that this node coordinates from counting copies that its disk may have lost.
    pub(super) fn on_local_copies_lost(
        &mut self,
        shared: &mut SharedState,
        is_lost: impl Fn(&RecordKey) -> bool,
    ) {
        put::replace_lost_local_copies(&mut shared.cx(), &mut self.operations, &is_lost);
        write_batch::stop_counting_lost_copies(shared.cluster.me, &mut self.operations, &is_lost);
    }

    /// Notifies the components that the store has written a record or a hint.
    #[inline(never)]
    fn on_record_changed(&mut self, shared: &mut SharedState, change: &CompletedRecordWrite) {
        if change.location.is_hint() {
            self.hints.on_hints_changed(shared.cluster.now.mono);
        } else {
            if change.repairs_corruption() {
                self.recovery.corruption_totals.repaired += 1;
            }
            self.watchers.notify_of_change(&mut shared.cx(), change);
            self.derived_tables().on_write_finished(&shared.cx(), Some(change));
        }
    }

    /// Passes the result of a local replica job to the component that submitted the job.
    #[inline(never)] // or every call of `drain_queues` would prepare its arguments
    fn route_replica_job_result(
        &mut self,
        shared: &mut SharedState,
        caller: JobRequester,
        location: &Location,
        done: JobResult,
    ) {
        let record_key = &location.key;
        let is_stored = matches!(done, JobResult::Stored { .. } | JobResult::Strong(_));
        let cx = &mut shared.cx();
        // Do not acknowledge a peer's write that began under an earlier ring if its key has moved since. Call
        // `is_write_fenced` even if the write failed, because the call also stops tracking the write.
        if let Some((node, id)) = caller.peer_awaiting_ack()
            && self.fencing.is_write_fenced(cx, node, id, record_key)
            && is_stored
        {
            return cx.reject_stale_config_epoch(node, id);
        }
        match caller {
            JobRequester::Nobody => {}
            JobRequester::AntiEntropy(task) => {
                self.anti_entropy.on_replica_job_done(cx, task, record_key, done);
            }
            JobRequester::HintLookup(number) => self.hints.on_hint_read(cx, number, location, done),
            JobRequester::Expiry(position) => {
                self.expiry.on_job_done(cx, &mut self.gc.candidates, position, record_key, done);
            }
            JobRequester::Gc(task) => self.gc.voter.on_job_done(cx, task, record_key, done),
            JobRequester::Op(handle)
                if is_stored
                    && !cx.copies().may_acknowledge()
                    && self.operations.op_counts_local_acks(handle) =>
            {
                cx.out.delay_local_write_ack(handle, done);
            }
            JobRequester::Op(handle) => {
                cx.out.notify_operation(handle, LocalWorkResult::JobDone(done));
            }
            JobRequester::BulkItem(handle, number) => {
                cx.out.notify_operation(handle, LocalWorkResult::BulkItemDone(number, done));
            }
            JobRequester::Peer(node, id) => {
                replica_side::send_write_ack(cx, node, id, record_key, done);
            }
            JobRequester::Proposer(node, id) => {
                strong::acceptor::on_vote_stored(cx, node, id, record_key, done);
            }
            JobRequester::PeerRead(node, id, options) => {
                replica_side::respond_to_fetch(cx, node, id, options, record_key, done);
            }
            JobRequester::LaggingPeer(node, id) => {
                replica_side::send_whole_record(
                    cx,
                    &mut self.operations,
                    node,
                    id,
                    record_key,
                    &done,
                );
            }
        }
    }

    /// Passes an event from one component to the components that must act on it.
    #[cold]
    fn route_internal_event(&mut self, shared: &mut SharedState, event: InternalEvent) {
        let now = shared.cluster.now.mono;
        let operations = &mut self.operations;
        match event {
            InternalEvent::PageStored { transfer, bytes, next_key, missing } => {
                self.rebalance.transfers.on_page_stored(
                    &mut shared.cx(),
                    transfer,
                    bytes,
                    next_key,
                    missing,
                );
                self.anti_entropy.rebuild.on_page_stored(shared.cluster.now.mono);
            }
            InternalEvent::TransferDone(handle) => self.on_transfer_done(&mut shared.cx(), handle),
            InternalEvent::HandoffEnded(handle, end) => {
                let cx = &mut shared.cx();
                self.hints.on_handoff_ended(cx, handle, &end);
                self.rebalance.on_handoff_ended(cx, handle, &end);
                self.drive_unowned_record_cleanup(cx);
            }
            InternalEvent::NeedsPaxosRound(key) => {
                strong::start_request::repropose_state(&mut shared.cx(), operations, &key);
            }
            InternalEvent::PeerReachable(node) => {
                self.anti_entropy.on_peer_up(&mut shared.cx(), node);
                self.hints.on_peer_up(&mut shared.cx(), node);
            }
            InternalEvent::PeersLost => {
                let cx = &mut shared.cx();
                operations.for_each_of_type(cx, put::WriteOp::fail_if_quorum_lost);
                operations.for_each_of_type(cx, strong::propose::ProposeOp::fail_if_quorum_lost);
                operations.for_each_of_type(cx, put::forward::ForwardOp::fail_if_coordinators_lost);
                write_batch::on_peers_lost(cx, operations);
            }
            InternalEvent::UnreadableConfig(reason) => {
                self.store_failed = true;
                shared.out.emit_event(Event::UnreadableConfig { reason });
            }
            InternalEvent::DirectoryRejected => {
                self.recovery.restart_transfers(&mut shared.cx(), operations, &mut self.rebalance);
            }
            InternalEvent::QuarantineBegan => {
                // The node's records are being set aside as outdated, so stop all work that reads or counts
                // them. Stop transfers too, because the records that they have merged are also set aside.
                self.range_server = RangeReadServer::default();
                self.recovery.restart_transfers(&mut shared.cx(), operations, &mut self.rebalance);
                shared.out.fail_delayed_acks(Limit::Quarantining);
                put::stop_counting_local_acks(operations, shared.cluster.me);
                write_batch::abort_all_batches(&mut shared.cx(), operations);
            }
            InternalEvent::ClearLossMarker(loss, mut batch) => {
                self.derived_tables().add_invalidation_writes(loss, &mut batch);
                let continuation = match loss {
                    RecordLossEvent::Gap(_) => {
                        AfterPersistAction::Gaps(LostRangeChanges::from_write_batch(&batch))
                    }
                    RecordLossEvent::Quarantine => AfterPersistAction::Quarantine,
                };
                shared.out.persist_node_state(batch, continuation);
            }
            InternalEvent::QuarantineEnded => {
                // Discard the Merkle trees and all other state derived from the quarantined
                // records, before the node serves again.
                self.anti_entropy = AntiEntropy::new(&shared.cluster, None);
                self.gc.candidates = GcQueue::default();
                self.derived_tables().invalidate(&shared.cx(), RecordLossEvent::Quarantine);
                self.hints.reset_deliveries(now);
                self.on_gc_epoch_raised(shared, 0..=u8::MAX);
                self.recovery.settle_copies(&mut shared.cx());
                self.recovery.announce_soon(&shared.cx());
                self.reports.report_soon(now);
            }
        }
    }

    /// Sends a gossip message, or notifies the components that a member's state has changed.
    #[cold]
    fn route_gossip(&mut self, shared: &mut SharedState, output: quorate_gossip::Output) {
        match output {
            quorate_gossip::Output::Send { to, message } => {
                let message = Message::Gossip(message);
                shared.out.send(to, TrafficClass::Gossip, message);
            }
            quorate_gossip::Output::Event(event @ MemberEvent::Changed(update)) => {
                if update.state == MemberState::Up {
                    shared.cluster.set_peer_draining(update.node, false);
                    self.hints.on_peer_up(&mut shared.cx(), update.node);
                }
                // Not every node may contact a slow peer that recovers: the handshakes would overload it.
                if update.state == MemberState::Up
                    && shared.cluster.should_push_state_changes_to(update.node)
                {
                    self.anti_entropy.on_peer_up(&mut shared.cx(), update.node);
                    self.recovery.announce_directory(&mut shared.cx(), update.node);
                    self.send_progress(&mut shared.cx(), update.node);
                }
                shared.out.emit_event(Event::Membership(event));
            }
        }
    }
}
