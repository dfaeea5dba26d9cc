//! The parts of a node, and the tables that route each request, message and result to one of them.
//!
//! Parts do not know each other. If several of them must react to one event, such as a new
//! configuration, the order is decided here.

use std::sync::Arc;

use bytes::Bytes;
use quorate_gossip::{Event as MemberEvent, Instant, State};
use quorate_ring::{ClusterConfig, NodeId};
use quorate_wire::{
    CompactionStatus, ErrorBody, Limit, Request, Response, RingRequest, StagedChange,
};

use crate::{
    cluster::access::Right,
    effect::{
        event::Event,
        notice::{InternalEvent, Notice},
        outbox::{Continuation, Purpose},
    },
    maintain::{
        gc::{TombstoneGc, queue::Queue},
        handoff,
        hints::Hints,
        lifecycle::{
            directory::Directory,
            gc_epochs::{gc_epoch_stored, store_gc_epoch},
            quarantine::reads_the_store,
        },
        rebalance::change::RingChange,
        recover::DamageTotals,
        sync::{anti_entropy::AntiEntropy, lags::SiteLags},
    },
    message::{
        Class, Message, Principal, RpcId,
        gc::GcMessage,
        maintenance::{AskCompaction, AskScrub, Discard, Drain, MaintenanceMessage},
        ring::RingMessage,
        sync::TreeMessage,
    },
    node::view::View,
    replica::{Caller, Done, Location},
    runtime::{
        context::{Cx, Origin, Shared},
        derived::{Derived, DerivedTables, MaintenanceSchedule},
        operation::Operations,
    },
    serve::{
        begin::{begin, begin_forwarded},
        feed::{log::Logs, watchers::Watchers},
        indexes::Indexes,
        peers::{self, ask_again},
        put::{self, forward::ForwardDedup},
        range::{
            kinds::PageSources,
            query::delete_stale_entries,
            server::{PageCaller, PageServer},
        },
        strong,
    },
    storage::{
        Ticket, Unreadable,
        gap::{Gap, Loss},
    },
};

/// The components (parts) of a node: state machines that never change each other's state.
#[derive(Debug)]
pub(crate) struct Parts {
    pub(crate) operations: Operations,
    pub(crate) pages: PageServer,
    pub(crate) indexes: Indexes,
    pub(crate) derived_schedule: MaintenanceSchedule,
    #[cfg(test)]
    pub(crate) test_table: Option<Box<dyn Derived>>,
    pub(crate) logs: Logs,
    pub(crate) watchers: Watchers,
    pub(crate) forward_dedup: ForwardDedup,
    pub(crate) hints: Hints,
    pub(crate) sync: AntiEntropy,
    pub(crate) lags: SiteLags,
    pub(crate) gc: TombstoneGc,
    pub(crate) directory: Directory,
    pub(crate) rebalance: RingChange,
    pub(crate) damage_totals: DamageTotals,
    /// A scrub runs before each compaction. This is the number of the scrub request that the latest
    /// compaction waits for; zero if there is none.
    pub(crate) compaction_wished: u64,
    /// When the node next drops expired entries from its tables.
    pub(crate) next_upkeep: Instant,
    /// True once the store has failed.
    pub(crate) failed: bool,
}

impl Parts {
    /// The list of derived tables.
    pub(crate) fn derived(&mut self) -> DerivedTables<'_> {
        let tables: [&mut dyn Derived; _] =
            [&mut self.sync.forest, &mut self.indexes, &mut self.logs];
        let tables = tables.into_iter();
        #[cfg(test)]
        let tables = tables.chain(self.test_table.as_deref_mut().map(|table| table as _));
        DerivedTables {
            tables: tables.collect(),
            schedule: &mut self.derived_schedule,
        }
    }

    /// Routes a client's request to the component that serves it.
    pub(crate) fn begin(
        &mut self,
        shared: &mut Shared,
        origin: Origin,
        principal: &Principal,
        request: Request,
    ) -> Result<(), ErrorBody> {
        shared
            .cluster
            .access
            .check(principal, Right::of(&request))?;
        shared.cluster.check_admitted()?;
        if let Request::RingChange(change) = &request
            && let RingRequest::Stage(StagedChange::Remove { node }) = &change.action
            && shared.cluster.is_pending(node)
        {
            return self.forget(shared, origin, node);
        }
        let cx = &mut shared.cx();
        let operations = &mut self.operations;
        let directory = &mut self.directory;
        match request {
            Request::RingChange(change) => self
                .rebalance
                .request(cx, operations, directory, origin, principal, &change),
            Request::Bucket(change) => self
                .rebalance
                .bucket_request(cx, operations, directory, origin, change),
            Request::Access(access) => self
                .rebalance
                .access_request(cx, operations, directory, origin, principal, access),
            Request::Get(_)
            | Request::Put(_)
            | Request::Delete(_)
            | Request::Keys(_)
            | Request::Query(_)
            | Request::Wait(_)
            | Request::Feed(_)
            | Request::Explain(_)
            | Request::Ring
            | Request::Status
            | Request::Maintenance(_) => begin(cx, operations, origin, principal, request),
        }
    }

    /// Forgets a node outside the ring that will not return.
    fn forget(&mut self, shared: &mut Shared, origin: Origin, name: &str) -> Result<(), ErrorBody> {
        let Shared { cluster, out, .. } = shared;
        cluster.forget(out, name)?;
        let mut answer = self.rebalance.ring_answer(&shared.cx());
        answer.forgotten = true;
        answer.note = format!("{name} was not in the ring and is forgotten");
        let response = Response::RingChange(Box::new(answer));
        shared.cx().reply(origin, response);
        Ok(())
    }

    /// Routes a peer's message to the component that handles it. Drops the message if it would read
    /// records that are being set aside as outdated (quarantined). Refuses or postpones it if it
    /// was sent under another cluster configuration.
    pub(crate) fn receive(&mut self, shared: &mut Shared, from: NodeId, message: Message) {
        // A relayed or postponed message may be of a node that has been barred since.
        if shared.cluster.is_barred(from) && from != shared.cluster.me {
            return;
        }
        if let Message::Relay(mut relay) = message {
            for node in std::mem::take(&mut relay.onward) {
                shared
                    .out
                    .send(node, Class::Data, Message::Relay(relay.clone()));
            }
            return self.receive(shared, relay.coordinator, relay.into_replicate());
        }
        let reads = !shared.replica.is_quarantining() || !reads_the_store(&message);
        if reads && self.rebalance.admits(&mut shared.cx(), from, &message) {
            self.route(shared, from, message);
        }
    }

    fn route(&mut self, shared: &mut Shared, from: NodeId, message: Message) {
        let cx = &mut shared.cx();
        let operations = &mut self.operations;
        match message {
            Message::Ring { id, message } => {
                if let RingMessage::Beat(progress) = &message {
                    shared.cluster.set_draining(from, progress.draining);
                }
                let directory = &mut self.directory;
                self.rebalance
                    .message(&mut shared.cx(), operations, directory, from, id, message);
            }
            Message::Forward(request) => {
                begin_forwarded(cx, operations, &mut self.forward_dedup, from, request);
            }
            Message::Forwarded { id, .. }
            | Message::RangePage { id, .. }
            | Message::Watching { id }
            | Message::Notify { id }
            | Message::StrongVoted { id, .. }
            | Message::Receipt { id, .. }
            | Message::StatusReport { id, .. } => operations.reply(cx, from, id, message),
            Message::Replicate {
                id,
                key,
                record,
                gc_epoch,
                ..
            } => peers::store(cx, from, id, &key, record, gc_epoch),
            Message::Replicated { id, ref verdict } => {
                // The answer may belong to a read repair. Those are tracked apart from
                // `operations`, so check them first.
                if !shared.repairs.answered(&mut shared.out, from, id, verdict) {
                    operations.reply(&mut shared.cx(), from, id, message);
                }
            }
            Message::BaseMissing { id, key } => peers::base_missing(cx, from, id, &key),
            Message::Fetch { id, request, .. } => peers::fetch(cx, from, id, &request),
            Message::Fetched { id, .. } => {
                cx.peers.record_probe_reply(from, id, cx.now.mono);
                operations.reply(cx, from, id, message);
            }
            Message::ReadRange { id, epoch, request } => {
                let sources = PageSources {
                    indexes: &self.indexes,
                    logs: &self.logs,
                };
                let caller = PageCaller { from, id, epoch };
                self.pages
                    .serve(cx, sources, &mut self.watchers, caller, *request);
            }
            Message::StaleEntries { entries } => delete_stale_entries(cx, entries),
            Message::Watch { id, request } => self.watchers.serve(cx, from, id, request),
            Message::Status { id } => self.report_status(shared, from, id),
            // The server takes out Redis notes and load reports before. `receive` has opened a relay.
            Message::Relay(_) | Message::Redis { .. } | Message::Load(_) => {}
            Message::Tree { id, body } => self.compare(cx, from, id, body),
            Message::Handoff { id, request, .. } => handoff::receive::merge(cx, from, id, request),
            Message::Hint { id, body } => self.hints.message(cx, operations, from, id, body),
            Message::Maintenance { id, body } => self.maintain(shared, from, id, body),
            Message::Gc {
                body: GcMessage::Behind { slot, gc_epoch },
                ..
            } => self.directory.catch_up(cx, slot, gc_epoch),
            Message::Gc { id, body } => {
                let clean = self.rebalance.is_clean();
                if let Some(raise) = self.gc.message(cx, clean, from, id, body) {
                    store_gc_epoch(cx, raise);
                }
            }
            Message::Strong { id, request, .. } => strong::serve::request(cx, from, id, request),
            Message::Members { members } => {
                shared.cluster.merge_members(&mut shared.out, &members);
            }
            Message::Announce { who, left, heard } => {
                self.directory
                    .handle_announcement(cx, from, &who, left, &heard);
            }
            Message::Announced(answer) => self.directory.announcement_answered(cx, from, answer),
            Message::Heartbeat { id, .. } => cx.tell_clock(from, id),
            Message::HeartbeatAnswer { id, wall_ms, .. } => cx.observe_clock(from, id, wall_ms),
            Message::Gossip(message) => shared.cluster.handle_gossip(from, message),
        }
    }

    /// Routes a message about Merkle trees.
    fn compare(&mut self, cx: &mut Cx<'_>, from: NodeId, id: RpcId, body: TreeMessage) {
        if matches!(body, TreeMessage::Roots(_)) {
            self.operations
                .reply(cx, from, id, Message::Tree { id, body });
        } else if cx.may_acknowledge() || matches!(body, TreeMessage::AskRoots(_)) {
            // A data directory that is not accepted may hold deleted values, and must not spread them.
            self.sync.message(cx, from, id, body);
        }
    }

    fn report_status(&self, shared: &mut Shared, to: NodeId, id: RpcId) {
        let status = Box::new(self.view(shared).status());
        let report = Message::StatusReport { id, status };
        shared.out.send(to, Class::Control, report);
    }

    /// Answers a maintenance request about this node, or routes a maintenance answer to its operation.
    fn maintain(&mut self, shared: &mut Shared, from: NodeId, id: RpcId, body: MaintenanceMessage) {
        let cx = &mut shared.cx();
        let answer = match body {
            MaintenanceMessage::Scrub(AskScrub { begin }) => {
                MaintenanceMessage::Scrubbing(self.sync.scrub(cx, begin))
            }
            MaintenanceMessage::Compact(AskCompaction { begin }) => {
                MaintenanceMessage::Compacting(Box::new(self.compact(cx, begin)))
            }
            MaintenanceMessage::Drain(Drain { on }) => {
                self.set_drained(shared, on);
                MaintenanceMessage::Drained { on }
            }
            MaintenanceMessage::Discard(Discard { keys }) => {
                return self.directory.drop_quarantined(cx, from, id, keys);
            }
            MaintenanceMessage::ListCredentials => {
                MaintenanceMessage::Credentials(cx.cluster.host_status.credentials.clone())
            }
            MaintenanceMessage::Scrubbing(_)
            | MaintenanceMessage::Credentials(_)
            | MaintenanceMessage::Compacting(_)
            | MaintenanceMessage::Discarded { .. }
            | MaintenanceMessage::Drained { .. } => {
                return self
                    .operations
                    .reply(cx, from, id, Message::Maintenance { id, body });
            }
        };
        let message = Message::Maintenance { id, body: answer };
        shared.out.send(from, Class::Control, message);
    }

    /// Returns the progress of the compaction; `begin` requests one. A scrub runs first, because it
    /// removes expired values and dropped buckets.
    fn compact(&mut self, cx: &Cx<'_>, begin: bool) -> CompactionStatus {
        let scrub = self.sync.scrub(cx, begin);
        if begin {
            self.compaction_wished = scrub.wished;
        }
        let host_status = &cx.cluster.host_status;
        let scrubbing = scrub.fulfilled < self.compaction_wished;
        CompactionStatus {
            wished: self.compaction_wished,
            fulfilled: host_status.compaction.fulfilled,
            scrubbing,
            percent: if scrubbing {
                u8::try_from(scrub.reached_millionths / 10_000).unwrap_or(100)
            } else {
                host_status.compaction.percent
            },
            disk_bytes: host_status.disk_bytes,
            failure: host_status.compaction.failure.clone(),
            ..CompactionStatus::default()
        }
    }

    /// Records the gaps of the store: token ranges in which damaged blocks were dropped.
    pub(crate) fn record_gaps(&mut self, shared: &mut Shared, gaps: Vec<Gap>) {
        for gap in gaps {
            if !shared.cluster.gaps.contains(&gap) {
                shared.cluster.gaps.push(gap);
                // Clear the cache: a lost record that is still cached would look stored, and never be
                // refetched.
                shared.replica.forget_cached();
                shared.replica.restore_pieces(shared.out.tickets());
                self.derived().invalidate(&shared.cx(), Loss::Gap(gap));
                self.damage_totals.found += 1;
            }
        }
    }

    /// Runs the action that has waited for a write of the node's own state to become durable.
    pub(crate) fn written(&mut self, shared: &mut Shared, ticket: Ticket, then: Continuation) {
        let cx = &mut shared.cx();
        match then {
            Continuation::Send(to, message) => cx.out.send(to, Class::Control, *message),
            Continuation::Adopt(config) => self.adopt(shared, &config),
            Continuation::Staged(waiter) => {
                self.rebalance.staged_stored(cx, waiter);
                shared
                    .cluster
                    .record_staged(&mut shared.out, self.rebalance.staged());
            }
            Continuation::Identity(identity) => {
                if identity.uuid != self.directory.uuid() {
                    let gossip = &mut shared.cluster.gossip;
                    gossip.rename(identity.uuid, identity.boot);
                }
                self.directory.identity_stored(&mut shared.cx(), identity);
            }
            Continuation::IncarnationTable(version, to, answer) => {
                self.directory.incarnations_stored(cx, version, to, *answer);
            }
            Continuation::Raised(raise) => {
                let first = gc_epoch_stored(cx, raise);
                self.gc.raised(cx, self.rebalance.is_clean(), raise, first);
                if first {
                    self.refresh(shared, [raise.slot]);
                }
            }
            Continuation::AwayCleared(_) => self.rebalance.report_soon(cx.now.mono),
            Continuation::Quarantine => self.directory.quarantine_written(cx),
            Continuation::Discarded(to, id, count) => self.directory.discarded(cx, to, id, count),
            Continuation::Stamps => {
                shared.clock.written(ticket, true);
            }
            Continuation::Refilled(gap) => {
                shared.cluster.gaps.retain(|open| *open != gap);
                self.damage_totals.repaired += 1;
                shared.out.event(Event::Refilled);
            }
            Continuation::Derived => self.derived().written(cx, ticket),
            Continuation::Nothing => {}
        }
    }

    /// Passes a scanned page of the store to the component that requested the scan.
    pub(crate) fn scanned(
        &mut self,
        shared: &mut Shared,
        ticket: Ticket,
        page: Result<Vec<(Bytes, Bytes)>, Unreadable>,
        more: bool,
    ) {
        let purpose = shared.out.take_scan_purpose(ticket);
        let cx = &mut shared.cx();
        match purpose {
            Some(Purpose::Hints) => {
                shared.replica.index_hints(&page, more);
                self.hints.scanned(&mut shared.cx(), &page, more);
            }
            Some(Purpose::Trees) => {
                let recovering = self.operations.recoveries().len();
                self.sync
                    .scanned(cx, &mut self.gc.candidates, recovering, ticket, &page, more);
            }
            Some(Purpose::Page) => {
                let sources = PageSources {
                    indexes: &self.indexes,
                    logs: &self.logs,
                };
                self.pages.scanned(cx, sources, ticket, &page, more);
            }
            Some(Purpose::Derived) => self.derived().scanned(cx, ticket, &page, more),
            Some(Purpose::Comparison(key)) => self.operations.notice(cx, key, Notice::Page(page)),
            Some(Purpose::Cleanup) => {
                self.rebalance
                    .cleanup_scanned(cx, &mut self.operations, ticket, page, more);
            }
            Some(Purpose::Quarantine) => self.directory.quarantine_scanned(cx, ticket, page, more),
            Some(Purpose::Salvage) => self.directory.salvage_scanned(cx, ticket, page, more),
            None => {}
        }
    }

    /// Puts a cluster configuration into force, after it has been stored.
    fn adopt(&mut self, shared: &mut Shared, config: &Arc<ClusterConfig>) {
        // Several configurations may be written at once. Never go back to an older one.
        if config.epoch <= shared.cluster.config.epoch {
            return;
        }
        // Switch the ring and the buckets first, because every later step reads them. Then update the hybrid
        // clock: its peers may have changed, and a new last-write-wins bucket may need timestamps.
        let before = shared.cluster.adopt(config);
        let catalogue = &shared.cluster.catalogue;
        shared
            .replica
            .occupancy
            .forget(|bucket| catalogue.is_dropped(bucket));
        self.derived().configure(&shared.cx());
        shared.cx().expect_clocks();
        shared.cx().lease_stamps();
        // Mark the peers' writes in progress as begun under the old ring, before any new write is
        // submitted.
        self.rebalance.adopted(&mut shared.cx(), &before);
        // If the configuration declares a member's data lost, the GC epochs rise. Raise them first, so that
        // operations resend records under the new ones.
        let raised = self
            .directory
            .apply_declared_loss(&mut shared.cx(), &before, config);
        self.refresh(shared, raised);
        let operations = &mut self.operations;
        let directory = &mut self.directory;
        // The configuration may list another data directory for this node. Decide whether the node
        // must be rebuilt before any operation counts its copies towards a quorum.
        directory.adopted(&mut shared.cx());
        self.rebalance.plan_moves(&shared.cx(), operations, &before);
        // Register the members that have left the ring as known nodes, before any message is sent to them.
        shared
            .cluster
            .retain_departed_members(&mut shared.out, &before);
        shared
            .cluster
            .record_staged(&mut shared.out, self.rebalance.staged());
        // End this node's own proposal first: the next bucket change is proposed only while no
        // other proposal is open.
        self.rebalance.decided(&mut shared.cx(), config);
        self.rebalance
            .buckets_decided(&mut shared.cx(), operations, directory, config);
        // Replan before repeating the refused requests, so that the repeats go to the new owners.
        self.gc.replan(&mut shared.cx());
        operations.replan(&mut shared.cx());
        for (from, id) in self.rebalance.take_refused() {
            ask_again(&mut shared.cx(), operations, from, id);
        }
        // A node that rejoins the ring quarantines its old records. Start that before handling the postponed
        // messages, or the node would acknowledge their records and then quarantine them too.
        self.directory.quarantine_on_rejoin(&mut shared.cx());
        for (from, message) in self.rebalance.take_postponed() {
            self.receive(shared, from, message);
        }
        // Transfers and the next step of a ring change start last, from the state set up above.
        let operations = &mut self.operations;
        let directory = &mut self.directory;
        self.rebalance
            .start_due_work(&mut shared.cx(), operations, directory);
    }

    /// Handles a rise of the GC epoch in these slots of the key space. Records read earlier would be refused,
    /// so drops their read repairs and makes operations reread.
    fn refresh(&mut self, shared: &mut Shared, slots: impl IntoIterator<Item = u8>) {
        for slot in slots {
            shared.repairs.forget(slot);
            self.operations.refresh(&mut shared.cx(), slot);
        }
    }

    /// Passes an event from one part of the node to the parts that must act on it.
    pub(crate) fn dispatch(&mut self, shared: &mut Shared, event: InternalEvent) {
        let now = shared.cluster.now.mono;
        let operations = &mut self.operations;
        let directory = &mut self.directory;
        match event {
            InternalEvent::Received(bytes) => self.rebalance.transfers.page_received(bytes),
            InternalEvent::Pulled(key) => {
                self.rebalance
                    .pulled(&mut shared.cx(), operations, directory, key);
            }
            InternalEvent::HandoffEnded(handle, outcome) => {
                let cx = &mut shared.cx();
                self.hints.handoff_ended(cx, handle, &outcome);
                self.rebalance
                    .handoff_ended(cx, operations, handle, &outcome);
            }
            InternalEvent::Unsettled(key) => {
                strong::begin::settle(&mut shared.cx(), operations, &key)
            }
            InternalEvent::Reached(node) => {
                self.sync.peer_up(&mut shared.cx(), node);
                self.hints.peer_up(&mut shared.cx(), node);
            }
            InternalEvent::DirectoryRefused => {
                self.rebalance.restart_moves(&shared.cx(), operations);
            }
            InternalEvent::QuarantineBegan => {
                // The node's records are being set aside as outdated, so stop all work that reads or counts
                // them. Stop transfers too, because the records that they have merged are also set aside.
                self.pages = PageServer::default();
                self.rebalance.restart_moves(&shared.cx(), operations);
                shared.out.refuse_unacknowledged(Limit::Quarantining);
                put::forget_local_copies(operations, shared.cluster.me);
            }
            InternalEvent::LossEnding(loss, mut batch) => {
                self.derived().invalidate_on_disk(loss, &mut batch);
                let then = match loss {
                    Loss::Gap(gap) => Continuation::Refilled(gap),
                    Loss::Quarantine => Continuation::Quarantine,
                };
                shared.out.persist(batch, then);
            }
            InternalEvent::QuarantineEnded => {
                // Discard the Merkle trees and all other state derived from the quarantined
                // records, before the node serves again.
                self.sync = AntiEntropy::new(&shared.cluster);
                self.gc.candidates = Queue::default();
                self.derived().invalidate(&shared.cx(), Loss::Quarantine);
                self.hints.forget_all(now);
                self.refresh(shared, 0..=u8::MAX);
                self.directory.update_lifecycle(&mut shared.cx());
                self.directory.register_soon(&shared.cx());
                self.rebalance.report_soon(now);
            }
        }
    }

    /// Sends gossip, or tells the parts that a member has changed its state.
    pub(crate) fn gossiped(&mut self, shared: &mut Shared, output: quorate_gossip::Output) {
        match output {
            quorate_gossip::Output::Send { to, message } => {
                let message = Message::Gossip(message);
                shared.out.send(to, Class::Gossip, message);
            }
            quorate_gossip::Output::Event(event @ MemberEvent::Changed(update)) => {
                if update.state == State::Up {
                    shared.cluster.set_draining(update.node, false);
                    self.sync.peer_up(&mut shared.cx(), update.node);
                    self.hints.peer_up(&mut shared.cx(), update.node);
                    self.directory.announce(&mut shared.cx(), update.node);
                    self.rebalance.send_progress(&mut shared.cx(), update.node);
                }
                shared.out.event(Event::Membership(event));
            }
        }
    }

    /// Passes the result of a local replica job to the component that submitted the job.
    pub(crate) fn deliver(
        &mut self,
        shared: &mut Shared,
        caller: Caller,
        location: &Location,
        done: Done,
    ) {
        let record_key = &location.key;
        let is_stored = matches!(done, Done::Stored { .. } | Done::Strong(_));
        let cx = &mut shared.cx();
        // Do not acknowledge a peer's write that began under an earlier ring if its key has moved since. Call
        // `is_fenced` even if the write failed, because the call also stops tracking the write.
        if let Some((node, id)) = caller.voted_for()
            && self.rebalance.is_fenced(cx, node, id, record_key)
            && is_stored
        {
            return cx.refuse_stale(node, id);
        }
        match caller {
            Caller::Nobody => {}
            Caller::Tree(task) => self.sync.done(cx, task, record_key, done),
            Caller::Holder(node, id) | Caller::Receipt(node, id) => {
                handoff::receive::answer_holder(cx, node, id, record_key, done);
            }
            Caller::Inquiry(number) => self.hints.inquired(cx, number, location, done),
            Caller::Gc(task) => self.gc.voter.done(cx, task, record_key, done),
            Caller::Op(key)
                if is_stored && !cx.may_acknowledge() && self.operations.counts_copies(key) =>
            {
                cx.out.delay(key, done);
            }
            Caller::Op(key) => cx.out.notify(key, Notice::Local(done)),
            Caller::Peer(node, id) => peers::stored(cx, node, id, record_key, done),
            Caller::Proposer(node, id) => strong::serve::voted(cx, node, id, record_key, done),
            Caller::Reader(node, id, omissions) => {
                peers::read(cx, node, id, omissions, record_key, done);
            }
            Caller::Lagging(node, id) => {
                peers::catch_up(cx, &mut self.operations, node, id, record_key, &done);
            }
        }
    }

    /// Begins or ends draining, and tells the members. True if this changed anything.
    pub(crate) fn set_drained(&mut self, shared: &mut Shared, on: bool) -> bool {
        let changed = shared.cluster.set_drained(on);
        if changed {
            self.rebalance.broadcast_progress(&mut shared.cx());
        }
        changed
    }

    pub(crate) fn view<'a>(&'a self, shared: &'a Shared) -> View<'a> {
        View {
            shared,
            operations: &self.operations,
            pages: &self.pages,
            indexes: &self.indexes,
            logs: &self.logs,
            watchers: &self.watchers,
            hints: &self.hints,
            sync: &self.sync,
            lags: &self.lags,
            gc: &self.gc,
            directory: &self.directory,
            rebalance: &self.rebalance,
            damage_totals: self.damage_totals,
            failed: self.failed,
        }
    }
}
