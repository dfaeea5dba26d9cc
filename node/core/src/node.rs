//! A node of the cluster: routes each input to the part that decides about it.
//!
//! The node does no IO, never awaits and reads no clock. The caller passes inputs together with the
//! time, and takes outputs.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_client::wire::{ErrorBody, ErrorCode, Request, Response};
use quorate_gossip::{Event as MemberEvent, Instant, State};
use quorate_ring::{ClusterConfig, Member, NodeId};

use crate::{
    api::{KnownMembers, Moment, Output, RequestId, Surroundings},
    cluster::{
        buckets::{BadCatalogue, Catalogue},
        pending::Welcome,
    },
    context::{Origin, QUARANTINING, Shared},
    event::Event,
    gc::{Facts, TombstoneGc},
    hints::{Hints, receive::answer_holder},
    lifecycle::{directory::Directory, quarantine::reads_the_store},
    message::{
        Class, Message, Principal, RpcId,
        maintenance::{MaintenanceMessage, ScrubProgress},
        ring::RingMessage,
        sync::TreeMessage,
    },
    notice::{News, Notice},
    operation::{Answer, Flow, Operations},
    outbox::{CatalogueWaiter, Purpose, Then},
    rebalance::{change::RingChange, configuration::ask_again},
    replica::{Address, Caller, Done},
    request::{
        begin::{admit, begin, begin_forwarded, check_role, refusal},
        forward_dedup::ForwardDedup,
        local_scan::LocalScans,
        recover::recover,
        serve,
        status::{catalogue_stored, compare_catalogues, reported},
        strong,
    },
    storage::{Command, Completion, Ticket, Unreadable},
    sync::{Mechanism, anti_entropy::AntiEntropy, inspect::Inspections, pull::PullOp},
};

pub use crate::{
    cluster::pending::META_MEMBERS_KEY,
    options::Options,
    rebalance::stored::{META_CONFIG_KEY, StoredRing},
    view::View,
};

/// A node of the cluster.
#[derive(Debug)]
pub struct Node {
    /// What all parts are handed.
    pub(crate) shared: Shared,
    // The parts. Each changes only itself.
    operations: Operations,
    listings: LocalScans,
    forward_dedup: ForwardDedup,
    hints: Hints,
    sync: Box<dyn Mechanism>,
    inspections: Inspections,
    gc: TombstoneGc,
    directory: Directory,
    rebalance: RingChange,
    next_compare: Instant,
    failed: bool,
}

impl Node {
    /// Creates a node and queues its first messages.
    ///
    /// # Errors
    ///
    /// If the stored catalogue cannot be read.
    pub fn new(options: Options, now: Moment) -> Result<Self, BadCatalogue> {
        let shared = Shared::new(&options, now)?;
        let (identity, stored) = (options.identity, options.stored_ring);
        let unfinished = stored.quarantine();
        let config = &shared.cluster.config;
        let mut node = Self {
            operations: Operations::default(),
            listings: LocalScans::default(),
            forward_dedup: ForwardDedup::default(),
            hints: Hints::new(now.mono),
            sync: Box::new(AntiEntropy::new(&shared.cluster)),
            inspections: Inspections::default(),
            gc: TombstoneGc::new(now.mono),
            directory: Directory::new(identity, now.mono),
            rebalance: RingChange::new(stored, config, &identity, options.me, now.mono),
            next_compare: now.mono + Duration::from_millis(1),
            failed: false,
            shared,
        };
        if let Some(why) = unfinished {
            node.directory.resume_quarantine(&mut node.shared.cx(), why);
        }
        node.shared.cluster.meet_members(&mut node.shared.out);
        node.directory.count_registrations(&mut node.shared.cx());
        node.next_compare = compare_catalogues(&mut node.shared.cx(), &mut node.operations, true);
        node.pump();
        Ok(node)
    }

    /// Handles a client's request. Exactly one [`Output::Reply`] follows.
    pub fn handle_request(
        &mut self,
        now: Moment,
        id: RequestId,
        principal: &Principal,
        request: Request,
    ) {
        self.shared.cluster.now = now;
        match admit(&self.shared.cx(), &request, self.failed) {
            Ok(bytes) => {
                let is_urgent = !matches!(&request, Request::Get(get) if get.background);
                let since = is_urgent.then_some(now.mono);
                let origin = self.shared.load.begin(id, bytes, since);
                if let Err(error) = self.begin(origin, principal, request) {
                    self.shared.cx().reply(origin, Response::Error(error));
                }
            }
            Err(limit) => {
                self.shared.out.event(Event::Refused { limit });
                let response = Response::Error(refusal(limit, &request));
                self.shared.out.push(Output::Reply { id, response });
            }
        }
        self.pump();
    }

    fn begin(
        &mut self,
        origin: Origin,
        principal: &Principal,
        request: Request,
    ) -> Result<(), ErrorBody> {
        check_role(principal, &request)?;
        if let Request::RingChange(change) = &request
            && change.verb == "remove"
            && self.shared.cluster.is_pending(&change.node)
        {
            return self.forget(origin, &change.node);
        }
        let (cx, operations) = (&mut self.shared.cx(), &mut self.operations);
        let directory = &mut self.directory;
        match request {
            Request::RingChange(change) => self
                .rebalance
                .request(cx, operations, directory, origin, principal, &change),
            Request::Bucket(change) => self
                .rebalance
                .bucket_request(cx, operations, directory, origin, change),
            Request::Get(_)
            | Request::Put(_)
            | Request::Delete(_)
            | Request::Keys(_)
            | Request::Explain(_)
            | Request::Ring
            | Request::Status
            | Request::Maintenance(_) => begin(cx, operations, origin, principal, request),
        }
    }

    /// Forgets a node outside the ring that will not return.
    fn forget(&mut self, origin: Origin, name: &str) -> Result<(), ErrorBody> {
        let Shared { cluster, out, .. } = &mut self.shared;
        cluster.forget(out, name)?;
        let mut answer = self.rebalance.ring_answer(&self.shared.cx());
        answer.note = format!("{name} had no place in the ring and is forgotten");
        let response = Response::RingChange(Box::new(answer));
        self.shared.cx().reply(origin, response);
        Ok(())
    }

    /// Cancels requests. Each of them is still answered exactly once, now or later.
    pub fn handle_cancel(&mut self, now: Moment, ids: &BTreeSet<RequestId>) {
        self.shared.cluster.now = now;
        self.operations.cancel(&mut self.shared.cx(), ids);
        self.pump();
    }

    /// Handles a message from another node. Messages from unknown nodes are ignored.
    pub fn handle_message(&mut self, now: Moment, from: NodeId, message: Message) {
        self.shared.cluster.now = now;
        if !self.shared.cluster.knows(from) || self.failed {
            return;
        }
        self.shared.cluster.addresses.reached(from);
        if !matches!(message, Message::Gossip(_)) {
            self.shared.cluster.gossip.note_alive(now.mono, from);
        }
        self.receive(from, message);
        self.pump();
    }

    fn receive(&mut self, from: NodeId, message: Message) {
        let reads = !self.shared.replica.is_quarantining() || !reads_the_store(&message);
        if reads && self.rebalance.admits(&mut self.shared.cx(), from, &message) {
            self.route(from, message);
        }
    }

    fn route(&mut self, from: NodeId, message: Message) {
        let (cx, operations) = (&mut self.shared.cx(), &mut self.operations);
        match message {
            Message::Ring { id, message } => {
                if let RingMessage::Beat(progress) = &message {
                    self.shared.cluster.note_draining(from, progress.draining);
                }
                let directory = &mut self.directory;
                self.rebalance.message(
                    &mut self.shared.cx(),
                    operations,
                    directory,
                    from,
                    id,
                    message,
                );
            }
            Message::Forward { .. } => {
                begin_forwarded(cx, operations, &mut self.forward_dedup, from, message);
            }
            Message::Forwarded { id, response } => {
                operations.answer(cx, from, id, Answer::Forwarded(Box::new(response)));
            }
            Message::Replicate { .. } => serve::store(cx, from, message),
            Message::Replicated { id, verdict } => {
                if !cx.repairs.answered(cx.out, from, id, &verdict) {
                    operations.answer(cx, from, id, Answer::Replicated(verdict));
                }
            }
            Message::Fetch { .. } => serve::fetch(cx, from, message),
            Message::Fetched { .. } => serve::answered(cx, operations, from, message),
            Message::Scan { .. } => self.listings.start(cx, from, message),
            Message::Catalogue { id, catalogue } => {
                let Shared { cluster, out, .. } = &mut self.shared;
                cluster.take_catalogue(out, &catalogue, CatalogueWaiter::Peer(from, id));
            }
            Message::Status { id, catalogue_hash } => self.report(from, id, catalogue_hash),
            Message::StatusReport { ref catalogue, .. } => {
                if let Some(catalogue) = catalogue {
                    let Shared { cluster, out, .. } = &mut self.shared;
                    cluster.take_catalogue(out, catalogue, CatalogueWaiter::Nobody);
                }
                reported(&mut self.shared.cx(), operations, from, message);
            }
            Message::Scanned { id, .. } | Message::CatalogueStored { id, .. } => {
                operations.answer(cx, from, id, Answer::Other(Box::new(message)));
            }
            Message::Tree {
                id,
                body: body @ TreeMessage::Roots { .. },
            } => {
                let answer = Answer::Other(Box::new(Message::Tree { id, body }));
                operations.answer(cx, from, id, answer);
            }
            Message::Tree { id, body } => self.sync.message(cx, from, id, body),
            Message::Hint { id, body } => self.hints.message(cx, operations, from, id, body),
            Message::Maintenance { id, body } => self.maintain(from, id, body),
            Message::Gc { id, body } => {
                let facts = self.gc_facts();
                self.gc
                    .message(&mut self.shared.cx(), facts, from, id, body);
            }
            Message::Strong { id, body } => strong::serve::message(cx, operations, from, id, body),
            Message::Members { members, .. } => {
                self.shared
                    .cluster
                    .take_members(&mut self.shared.out, &members);
            }
            Message::Announce {
                who, left, heard, ..
            } => self.directory.announced(cx, from, &who, left, &heard),
            Message::Announced { .. } => {
                self.directory.announcement_answered(cx, from, &message);
            }
            Message::Gossip(message) => self.shared.cluster.hear_gossip(from, message),
        }
    }

    /// Answers an operator's request about this node's store, or passes on the answer to one.
    fn maintain(&mut self, from: NodeId, id: RpcId, body: MaintenanceMessage) {
        let cx = &mut self.shared.cx();
        let answer = match body {
            MaintenanceMessage::Scrub { begin } => {
                MaintenanceMessage::Scrubbing(self.sync.scrub(cx, begin))
            }
            MaintenanceMessage::Inspect { .. } => {
                return self.inspections.start(cx, (from, id), body);
            }
            MaintenanceMessage::Drain { on } => {
                self.set_drained(on);
                MaintenanceMessage::Drained { on }
            }
            MaintenanceMessage::ListQuarantine { first } => {
                return self.directory.list_quarantine(cx, from, id, first);
            }
            MaintenanceMessage::Discard { keys } => {
                return self.directory.drop_quarantined(cx, from, id, keys);
            }
            MaintenanceMessage::Scrubbing(_)
            | MaintenanceMessage::QuarantinePage { .. }
            | MaintenanceMessage::Discarded { .. }
            | MaintenanceMessage::Inspected { .. }
            | MaintenanceMessage::Drained { .. } => {
                let answer = Answer::Other(Box::new(Message::Maintenance { id, body }));
                return self.operations.answer(cx, from, id, answer);
            }
        };
        let message = Message::Maintenance { id, body: answer };
        self.shared.out.send(from, Class::Control, message);
    }

    fn report(&mut self, from: NodeId, id: RpcId, catalogue_hash: u64) {
        let report = self.view().report(id, catalogue_hash);
        self.shared.out.send(from, Class::Control, report);
    }

    /// Handles the completion of a store command.
    pub fn handle_completion(&mut self, now: Moment, completion: Completion) {
        self.shared.cluster.now = now;
        if self.failed {
            return;
        }
        match completion {
            Completion::Read { ticket, value } => {
                if self.shared.clock.read(ticket, &value, now) {
                    self.shared.cx().lease_stamps();
                } else {
                    self.shared
                        .replica
                        .handle_read(self.shared.out.tickets(), ticket, value);
                }
            }
            Completion::Written { ticket, durable } => match self.shared.out.was_written(ticket) {
                Some(then) => self.written(ticket, then),
                None => {
                    self.shared.replica.handle_written(ticket, durable);
                }
            },
            Completion::Full { ticket } => {
                self.shared.out.event(Event::Refused { limit: "disk_full" });
                let then = self.shared.out.was_written(ticket);
                let cx = &mut self.shared.cx();
                match then {
                    Some(Then::Identity(identity)) => {
                        self.directory.identity_not_stored(cx, identity);
                    }
                    Some(Then::Quarantine) => self.directory.quarantine_not_written(cx),
                    Some(Then::CameBack(left)) => RingChange::not_come_back(cx, left),
                    Some(Then::Stamps) => {
                        self.shared.clock.written(ticket, false);
                    }
                    Some(Then::Saved) => self.sync.saved(false),
                    Some(_) => {}
                    None => {
                        self.shared.replica.handle_full(ticket);
                    }
                }
            }
            Completion::Scanned {
                ticket,
                items,
                more,
            } => self.scanned(ticket, items, more),
            Completion::Failed { reason, .. } => {
                self.failed = true;
                self.shared.out.event(Event::StoreFailed { reason });
            }
        }
        self.pump();
    }

    /// Continues what has waited for a write of the node's own state.
    fn written(&mut self, ticket: Ticket, then: Then) {
        let cx = &mut self.shared.cx();
        match then {
            Then::Send(to, message) => cx.out.send(to, Class::Control, *message),
            Then::Adopt(config) => self.adopt(&config),
            Then::Staged(waiter) => {
                self.rebalance
                    .staged_stored(cx, &mut self.operations, waiter);
            }
            Then::Identity(identity) => {
                if identity.uuid != self.directory.uuid() {
                    let gossip = &mut self.shared.cluster.gossip;
                    gossip.rename(identity.uuid, identity.boot);
                }
                self.directory
                    .identity_stored(&mut self.shared.cx(), identity);
            }
            Then::IncarnationTable(version, to, answer) => {
                self.directory.incarnations_stored(cx, version, to, *answer);
            }
            Then::Raised(raise) => {
                let facts = self.gc_facts();
                self.gc
                    .raised(&mut self.shared.cx(), &mut self.operations, facts, raise);
            }
            Then::CameBack(_) => self.rebalance.report_soon(cx.now.mono),
            Then::Quarantine => self.directory.quarantine_written(cx),
            Then::Discarded(to, id, count) => self.directory.discarded(cx, to, id, count),
            Then::Catalogue(waiter) => {
                cx.lease_stamps();
                catalogue_stored(cx, waiter);
            }
            Then::Stamps => {
                self.shared.clock.written(ticket, true);
            }
            Then::Saved => self.sync.saved(true),
            Then::Nothing => {}
        }
    }

    /// Passes a page of the store to the part that has asked for it.
    fn scanned(
        &mut self,
        ticket: Ticket,
        page: Result<Vec<(Bytes, Bytes)>, Unreadable>,
        more: bool,
    ) {
        let purpose = self.shared.out.was_read(ticket);
        let cx = &mut self.shared.cx();
        match purpose {
            Some(Purpose::Hints) => self.hints.scanned(cx, &page, more),
            Some(Purpose::Trees) => self.sync.scanned(cx, ticket, &page, more),
            Some(Purpose::Inspection) => self.inspections.scanned(cx, ticket, &page, more),
            Some(Purpose::Listing) => self.listings.scanned(cx, ticket, page, more),
            Some(Purpose::Transfer) => self.rebalance.scanned(cx, ticket, page, more),
            Some(Purpose::Comparison(key)) => self.operations.notice(cx, key, Notice::Page(page)),
            Some(Purpose::Cleanup) => {
                self.rebalance
                    .cleaned(cx, &mut self.operations, ticket, page, more);
            }
            Some(Purpose::Quarantine) => self.directory.quarantine_scanned(cx, ticket, page, more),
            Some(Purpose::Salvage) => self.directory.salvage_scanned(cx, ticket, page, more),
            None => {}
        }
    }

    /// Puts a configuration into force that is on disk.
    fn adopt(&mut self, config: &Arc<ClusterConfig>) {
        if config.epoch <= self.shared.cluster.config.epoch {
            return;
        }
        let before = self.shared.cluster.adopt(config);
        self.rebalance.adopted(&mut self.shared.cx(), &before);
        if let Ok(agreed) = Catalogue::from_bytes(&config.buckets) {
            self.shared.cluster.catalogue.merge(&agreed);
            self.shared.cx().lease_stamps();
        }
        let (operations, directory) = (&mut self.operations, &mut self.directory);
        self.rebalance.gave_up(
            &mut self.shared.cx(),
            operations,
            directory,
            &before,
            config,
        );
        directory.rebuild_anew(&mut self.shared.cx(), &before);
        if self.shared.cx().must_rebuild() {
            // Its directory may lack pulled records, and hold records of other owners.
            self.rebalance.begin_anew();
        }
        self.shared
            .cluster
            .keep_those_who_left(&mut self.shared.out, &before);
        self.rebalance.decided(&mut self.shared.cx(), config);
        self.rebalance
            .buckets_decided(&mut self.shared.cx(), operations, directory, config);
        self.gc.replan(&mut self.shared.cx());
        operations.replan(&mut self.shared.cx());
        for (from, id) in self.rebalance.take_refused() {
            ask_again(&mut self.shared.cx(), operations, from, id);
        }
        for (from, message) in self.rebalance.take_stash() {
            self.receive(from, message);
        }
        let (operations, directory) = (&mut self.operations, &mut self.directory);
        self.rebalance
            .carry_on(&mut self.shared.cx(), operations, directory);
    }

    /// Runs everything that is due. Early calls are harmless.
    pub fn handle_timeout(&mut self, now: Moment) {
        self.shared.cluster.now = now;
        let now = now.mono;
        self.operations.timeout(&mut self.shared.cx());
        if self.shared.cluster.gossip.poll_timeout() <= now {
            self.shared.cluster.gossip.handle_timeout(now);
        }
        if !self.shared.replica.is_quarantining() {
            if self.sync.poll_timeout() <= now {
                self.sync.timeout(&mut self.shared.cx());
            }
            if self.hints.poll_timeout() <= now {
                self.hints
                    .deliver_hints(&mut self.shared.cx(), &mut self.operations);
            }
            if self.gc.wakes() <= now {
                let unclean = self.rebalance.unclean_pending(&self.shared.cx());
                self.gc.timeout(&mut self.shared.cx(), unclean);
            }
        }
        if self.ring_wakes() <= now {
            if self.rebalance.reports_at() <= now {
                self.shared.cluster.forget_the_lost(&mut self.shared.out);
            }
            let (operations, directory) = (&mut self.operations, &mut self.directory);
            self.rebalance
                .timeout(&mut self.shared.cx(), operations, directory);
        }
        if self.next_compare <= now {
            self.shared.repairs.expire(&mut self.shared.out, now);
            self.shared.cx().lease_stamps();
            self.next_compare =
                compare_catalogues(&mut self.shared.cx(), &mut self.operations, false);
        }
        self.pump();
    }

    fn ring_wakes(&self) -> Instant {
        let directory = self
            .directory
            .wakes(&self.shared.replica, self.shared.cluster.now.mono);
        self.rebalance.wakes().min(directory)
    }

    /// The next instant at which [`handle_timeout`](Self::handle_timeout) wants to be called.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        if self.failed {
            return None;
        }
        let own = [
            self.next_compare,
            self.shared.cluster.gossip.poll_timeout(),
            self.ring_wakes(),
        ];
        let background = [
            self.sync.poll_timeout(),
            self.hints.poll_timeout(),
            self.gc.wakes(),
        ];
        let works = !self.shared.replica.is_quarantining();
        let background = background.into_iter().filter(|_| works);
        let all = own.into_iter().chain(background);
        all.chain(self.operations.wakes()).min()
    }

    /// Takes the next output, in order.
    pub fn poll_output(&mut self) -> Option<Output> {
        let output = self.shared.out.poll_output()?;
        // After a failure of the store, only events leave the node.
        if self.failed && !matches!(output, Output::Event(_)) {
            return self.poll_output();
        }
        Some(output)
    }

    /// Passes queued work between the parts of the node until every queue is empty.
    fn pump(&mut self) {
        loop {
            // Before the commands: a write stores the sum of its leaf, which includes all changes.
            while let Some(change) = self.shared.replica.poll_change() {
                if change.address.is_hint() {
                    self.hints.changed(self.shared.cluster.now.mono);
                } else {
                    if change.mends() {
                        self.shared.replica.recoveries.mended();
                    }
                    self.sync.changed(&self.shared.cx(), change);
                }
            }
            while let Some(mut command) = self.shared.replica.poll_command() {
                if let Command::Write { ticket, writes } = &mut command {
                    self.sync.writing(&self.shared.cx(), *ticket, writes);
                }
                self.shared.out.push(Output::Store(command));
            }
            if let Some(news) = self.shared.out.poll_first() {
                self.hear(news);
            } else if let Some((caller, address, done)) = self.shared.replica.poll_done() {
                self.deliver(caller, &address, done);
            } else if let Some((key, notice)) = self.shared.out.poll_notice() {
                self.operations.notice(&mut self.shared.cx(), key, notice);
            } else if let Some(message) = self.shared.out.poll_loopback() {
                self.receive(self.shared.cluster.me, message);
            } else if let Some(news) = self.shared.out.poll_news() {
                self.hear(news);
            } else if let Some(damage) = self.shared.replica.poll_damaged() {
                if !damage.address().is_hint() {
                    self.sync.doubted(damage.address().token);
                }
                recover(&mut self.shared.cx(), &mut self.operations, &damage);
            } else if let Some(output) = self.shared.cluster.gossip.poll_output() {
                self.gossiped(output);
            } else {
                break;
            }
        }
        self.directory.continue_quarantine(&mut self.shared.cx());
        if !self.shared.cluster.ready
            && self.shared.cluster.catalogues_compared
            && self.directory.has_waited_enough(&self.shared.cx())
        {
            self.shared.cluster.ready = true;
            self.shared.out.event(Event::Ready);
        }
    }

    /// Handles what one part of the node has to tell the others.
    fn hear(&mut self, news: News) {
        let now = self.shared.cluster.now.mono;
        let (operations, directory) = (&mut self.operations, &mut self.directory);
        match news {
            News::Received(bytes) => self.rebalance.received(bytes),
            News::Pulled(key) => {
                self.rebalance
                    .pulled(&mut self.shared.cx(), operations, directory, key);
            }
            News::Pushed(key) => self
                .rebalance
                .pushed(&mut self.shared.cx(), operations, key),
            News::Hint(key, outcome) => self.hints.delivered(&mut self.shared.cx(), key, outcome),
            News::Unsettled(key) => strong::begin::settle(&mut self.shared.cx(), operations, &key),
            News::CataloguesCompared => self.shared.cluster.catalogues_compared = true,
            News::DirectoryRefused => self.rebalance.begin_anew(),
            News::QuarantineBegan => {
                self.listings = LocalScans::default();
                self.rebalance.stop_transfers();
                self.shared.out.refuse_unacknowledged(QUARANTINING);
                operations.forget_copies(self.shared.cluster.me);
                for pull in operations.of_kind::<PullOp>() {
                    operations.settle(&mut self.shared.cx(), pull, Flow::Over);
                }
            }
            News::QuarantineEnded => {
                self.sync = Box::new(AntiEntropy::new(&self.shared.cluster));
                self.hints.forget_all(now);
                for slot in 0..=u8::MAX {
                    self.shared.repairs.forget(slot);
                    operations.refresh(&mut self.shared.cx(), slot);
                }
                directory.update_lifecycle(&mut self.shared.cx());
                directory.register_soon(&self.shared.cx());
                self.rebalance.report_soon(now);
            }
        }
    }

    fn gossiped(&mut self, output: quorate_gossip::Output) {
        match output {
            quorate_gossip::Output::Send { to, message } => {
                let message = Message::Gossip(message);
                self.shared.out.send(to, Class::Gossip, message);
            }
            quorate_gossip::Output::Event(event @ MemberEvent::Changed(update)) => {
                if update.state == State::Up {
                    self.shared.cluster.note_draining(update.node, false);
                    // Either side may have missed bucket changes during the outage.
                    self.next_compare = self.next_compare.min(self.shared.cluster.now.mono);
                    self.sync.peer_up(&mut self.shared.cx(), update.node);
                    self.hints.peer_up(&mut self.shared.cx(), update.node);
                    self.directory.announce(&mut self.shared.cx(), update.node);
                    self.rebalance.tell(&mut self.shared.cx(), update.node);
                }
                self.shared.out.event(Event::Membership(event));
            }
        }
    }

    /// Passes the result of a job of the replica to its caller.
    fn deliver(&mut self, caller: Caller, address: &Address, done: Done) {
        let is_stored = matches!(done, Done::Stored { .. } | Done::Strong(_));
        let cx = &mut self.shared.cx();
        if let Some((node, id)) = caller.voted_for()
            && self.rebalance.is_fenced(cx, node, id, address)
            && is_stored
        {
            return cx.refuse_stale(node, id);
        }
        match caller {
            Caller::Nobody => {}
            Caller::Tree(task) => self.sync.done(cx, task, address, done),
            Caller::Holder(node, id) | Caller::Receipt(node, id) => {
                answer_holder(cx, (node, id), address, done);
            }
            Caller::Inquiry(number) => self.hints.inquired(cx, number, address, done),
            Caller::Gc(task) => self.gc.voter.done(cx, task, address, done),
            Caller::Op(key)
                if is_stored && !cx.may_acknowledge() && self.operations.counts_copies(key) =>
            {
                cx.out.delay(key, done);
            }
            Caller::Op(key) => cx.out.notify(key, Notice::Local(done)),
            Caller::Peer(node, id) => serve::stored(cx, (node, id), address, done),
            Caller::Proposer(node, id) => strong::serve::voted(cx, (node, id), address, done),
            Caller::Reader(node, id, full_max) => {
                serve::read(cx, (node, id, full_max), address, done);
            }
        }
    }

    const fn gc_facts(&self) -> Facts {
        Facts {
            accepted: self.directory.is_accepted(),
            clean: self.rebalance.is_clean(),
        }
    }

    /// Sets what the node cannot observe itself.
    pub fn handle_surroundings(&mut self, surroundings: Surroundings) {
        let Shared { cluster, out, .. } = &mut self.shared;
        cluster.note_surroundings(out, surroundings);
    }

    /// Sets which members the process knows besides those of the ring, and at which address it is.
    pub fn handle_known(&mut self, known: &KnownMembers) {
        let Shared { cluster, out, .. } = &mut self.shared;
        cluster.recall(out, known);
        if let Some(incarnations) = &known.incarnations {
            self.directory.recall(incarnations);
        }
        self.pump();
        let Shared { cluster, out, .. } = &mut self.shared;
        cluster.reside(out, known.own.clone());
        self.pump();
    }

    /// Handles the list of nodes that another member has answered with.
    pub fn handle_members(&mut self, now: Moment, members: &[u8]) {
        let Shared { cluster, out, .. } = &mut self.shared;
        cluster.now = now;
        cluster.take_members(out, members);
        self.pump();
    }

    /// Admits a node of this cluster, and returns what it needs to start.
    ///
    /// # Errors
    ///
    /// `unavailable` while this node is not ready; `conflict` if a member of the ring is up at
    /// another address; `overloaded` if too many nodes wait for a place.
    pub fn welcome(&mut self, now: Moment, member: &Member) -> Result<Welcome, ErrorBody> {
        self.shared.cluster.now = now;
        if !self.view().is_ready() {
            let message = "this node is not ready itself; ask another one, or again";
            return Err(ErrorBody::new(ErrorCode::Unavailable, message));
        }
        let welcome = self.shared.cluster.welcome(&mut self.shared.out, member)?;
        self.pump();
        Ok(welcome)
    }

    /// Begins to shut down. Every client request is refused with the limit `draining`, from the
    /// instant that is returned. If the node was drained before, its grace period has begun then.
    pub fn drain(&mut self, now: Moment) -> Instant {
        self.shared.cluster.now = now;
        let refuses = self.shared.cluster.stop();
        self.rebalance.tell_all(&mut self.shared.cx());
        refuses
    }

    /// Begins or ends draining. After a grace period, client requests about data are refused with
    /// the limit `draining`, until draining ends or the process does. Requests of other nodes are
    /// served as before. True if this changed anything.
    pub fn set_drained(&mut self, on: bool) -> bool {
        let changed = self.shared.cluster.set_drained(on);
        if changed {
            self.rebalance.tell_all(&mut self.shared.cx());
        }
        changed
    }

    /// The progress of this node's scrub. `begin` starts a new pass of everything that is stored.
    pub fn scrub(&mut self, begin: bool) -> ScrubProgress {
        self.sync.scrub(&self.shared.cx(), begin)
    }

    /// The state of the node, for people and oracles.
    #[must_use]
    pub fn view(&self) -> View<'_> {
        View {
            shared: &self.shared,
            operations: &self.operations,
            listings: &self.listings,
            hints: &self.hints,
            sync: &*self.sync,
            inspections: &self.inspections,
            gc: &self.gc,
            directory: &self.directory,
            rebalance: &self.rebalance,
            failed: self.failed,
        }
    }
}
