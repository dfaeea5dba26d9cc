//! A node of the cluster: its inputs and outputs.
//!
//! The node does no IO, never awaits and reads no clock. The caller passes inputs together with the
//! time, and takes outputs. `parts` says which part of the node handles an input.

#[cfg(test)]
pub(crate) mod fixture;
mod parts;
mod timer;
pub(crate) mod view;

use std::collections::BTreeSet;

use quorate_gossip::Instant;
use quorate_ring::{Member, NodeId};
use quorate_wire::{ErrorBody, ErrorCode, Limit, Request, Response};

use crate::{
    cluster::{buckets::BadCatalogue, pending::Welcome},
    effect::{
        api::{HostStatus, KnownMembers, Moment, Output, RequestId},
        event::Event,
        notice::Notice,
        outbox::Continuation,
    },
    maintain::{
        gc::TombstoneGc,
        hints::Hints,
        lifecycle::{directory::Directory, gc_epochs::restore_away},
        rebalance::change::RingChange,
        recover::{DamageTotals, recover},
        sync::{anti_entropy::AntiEntropy, lags::SiteLags},
    },
    message::{ClientProtocol, Message, Principal, maintenance::ScrubProgress},
    node::parts::Parts,
    runtime::{context::Shared, derived::MaintenanceSchedule, operation::Operations},
    serve::{
        begin::{admit, pace, refusal},
        feed::{log::Logs, watchers::Watchers},
        indexes::Indexes,
        put::forward::ForwardDedup,
        range::server::PageServer,
    },
    storage::{Command, Completion, gap::Gap},
};

pub use crate::{
    cluster::{options::Options, pending::META_MEMBERS_KEY},
    node::view::View,
    storage::ring::{META_CONFIG_KEY, StoredRing},
};

/// A node of the cluster.
#[derive(Debug)]
pub struct Node {
    /// The state that all parts use.
    pub(crate) shared: Shared,
    pub(crate) parts: Parts,
}

impl Node {
    /// Creates a node and queues its first messages.
    ///
    /// # Errors
    ///
    /// If the stored catalogue cannot be read.
    pub fn new(options: Options, now: Moment) -> Result<Self, BadCatalogue> {
        let shared = Shared::new(&options, now)?;
        let identity = options.identity;
        let stored = options.stored_ring;
        let unfinished = stored.quarantine();
        let config = &shared.cluster.config;
        let parts = Parts {
            operations: Operations::default(),
            pages: PageServer::default(),
            indexes: Indexes::new(stored.indexes.as_ref()),
            derived_schedule: MaintenanceSchedule::default(),
            #[cfg(test)]
            test_table: None,
            logs: Logs::new(&shared.cluster, identity.starts, stored.floors.as_ref()),
            watchers: Watchers::default(),
            forward_dedup: ForwardDedup::default(),
            hints: Hints::new(now.mono),
            sync: AntiEntropy::new(&shared.cluster),
            lags: SiteLags::new(stored.agreed.as_ref(), now.mono),
            gc: TombstoneGc::new(now.mono),
            directory: Directory::new(identity, now.mono),
            rebalance: RingChange::new(stored, config, &identity, options.me, now.mono),
            damage_totals: DamageTotals::default(),
            compaction_wished: 0,
            next_upkeep: now.mono + timer::UPKEEP_INTERVAL,
            failed: false,
        };
        let mut node = Self { shared, parts };
        node.parts.derived().configure(&node.shared.cx());
        if let Some(why) = unfinished {
            node.parts
                .directory
                .resume_quarantine(&mut node.shared.cx(), why);
        }
        node.shared
            .cluster
            .record_staged(&mut node.shared.out, node.parts.rebalance.staged());
        node.shared.cluster.connect_to_members(&mut node.shared.out);
        node.parts
            .directory
            .count_registrations(&mut node.shared.cx());
        node.shared.cx().lease_stamps();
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
        match admit(&self.shared.cx(), &request, self.parts.failed) {
            Ok(bytes) => {
                let pace = pace(&self.shared.cx(), &request);
                let origin = self.shared.load.begin(id, bytes, pace);
                if let Err(error) = self
                    .parts
                    .begin(&mut self.shared, origin, principal, request)
                {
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

    /// Cancels client requests. Each of them still gets exactly one reply, now or later.
    pub fn handle_cancel(&mut self, now: Moment, ids: &BTreeSet<RequestId>) {
        self.shared.cluster.now = now;
        self.parts.operations.cancel(&mut self.shared.cx(), ids);
        self.pump();
    }

    /// Handles a message from another node. Messages from unknown and barred nodes are ignored.
    pub fn handle_message(&mut self, now: Moment, from: NodeId, message: Message) {
        self.shared.cluster.now = now;
        if !self.shared.cluster.knows(from)
            || self.shared.cluster.is_barred(from)
            || self.parts.failed
        {
            return;
        }
        self.shared.cluster.addresses.reached(from);
        let Shared { cluster, out, .. } = &mut self.shared;
        cluster.heartbeats.hear(out, now.mono, from, &message);
        // Heartbeats do not prove health: a node that receives nothing still sends them, yet is down.
        if !matches!(message, Message::Gossip(_) | Message::Heartbeat { .. }) {
            cluster.gossip.mark_alive(now.mono, from);
        }
        self.parts.receive(&mut self.shared, from, message);
        self.pump();
    }

    /// Handles the completion of a store command.
    pub fn handle_completion(&mut self, now: Moment, completion: Completion) {
        self.shared.cluster.now = now;
        if self.parts.failed {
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
            Completion::Written { ticket, durable } => {
                match self.shared.out.take_continuation(ticket) {
                    Some(then) => self.parts.written(&mut self.shared, ticket, then),
                    None => self.shared.replica.handle_written(
                        self.shared.out.tickets(),
                        ticket,
                        durable,
                    ),
                }
            }
            Completion::Full { ticket } => {
                self.shared.out.event(Event::Refused {
                    limit: Limit::DiskFull,
                });
                let then = self.shared.out.take_continuation(ticket);
                let cx = &mut self.shared.cx();
                match then {
                    Some(Continuation::Identity(identity)) => {
                        self.parts.directory.identity_not_stored(cx, identity);
                    }
                    Some(Continuation::Quarantine) => {
                        self.parts.directory.quarantine_not_written(cx)
                    }
                    Some(Continuation::AwayCleared(left)) => restore_away(cx, left),
                    Some(Continuation::Stamps) => {
                        self.shared.clock.written(ticket, false);
                    }
                    Some(Continuation::Derived) => self.parts.derived().refused(cx, ticket),
                    Some(_) => {}
                    None => {
                        for _ in cx.replica.record_writes(ticket) {
                            self.parts.derived().finished(cx, None);
                        }
                        self.shared
                            .replica
                            .handle_full(self.shared.out.tickets(), ticket);
                    }
                }
            }
            Completion::Scanned {
                ticket,
                items,
                more,
            } => self.parts.scanned(&mut self.shared, ticket, items, more),
            Completion::Failed { reason, .. } => {
                self.parts.failed = true;
                self.shared.out.event(Event::StoreFailed { reason });
            }
        }
        self.pump();
    }

    /// Runs everything that is due. Early calls are harmless.
    pub fn handle_timeout(&mut self, now: Moment) {
        self.shared.cluster.now = now;
        timer::fire_due(&mut self.parts, &mut self.shared);
        self.pump();
    }

    /// The next instant at which [`handle_timeout`](Self::handle_timeout) wants to be called.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        if self.parts.failed {
            return None;
        }
        timer::next_timeout(&self.parts, &self.shared)
    }

    /// Removes and returns the oldest queued output.
    pub fn poll_output(&mut self) -> Option<Output> {
        loop {
            let output = self.shared.out.poll_output()?;
            // After a failure of the store, only events leave the node.
            let is_muted = self.parts.failed && !matches!(output, Output::Event(_));
            if !is_muted && !self.shared.cluster.targets_barred_node(&output) {
                return Some(output);
            }
        }
    }

    /// Passes queued work between the parts of the node until every queue is empty.
    ///
    /// The queues are not merged, because they have priorities. After each item the loop starts
    /// again with the first queue:
    ///
    /// 1. Changes of records update the derived tables first, because
    /// 2. each store command of the replica carries their new rows, such as the sum of its Merkle leaf.
    /// 3. Urgent events, such as the start of a quarantine, must take effect before any result is
    ///    acknowledged.
    /// 4. Results of replica jobs become answers to peers, or
    /// 5. notices for operations.
    /// 6. Messages of this node to itself wait for those two, as a peer's message would.
    /// 7. Other events start follow-up work, such as the next transfer.
    /// 8. Damaged records start their recovery.
    /// 9. Gossip's messages and events leave.
    /// 10. Queued waiters get the permits that have become free.
    ///
    /// Correctness relies on the order of 1 to 4. The rest finishes current work before it starts
    /// new work, and is fixed so that runs are repeatable.
    fn pump(&mut self) {
        loop {
            while let Some(change) = self.shared.replica.poll_change() {
                if change.location.is_hint() {
                    self.parts.hints.changed(self.shared.cluster.now.mono);
                } else {
                    if change.repairs_damage() {
                        self.parts.damage_totals.repaired += 1;
                    }
                    self.parts.watchers.changed(&mut self.shared.cx(), &change);
                    self.parts.sync.changed(&change);
                    self.parts
                        .derived()
                        .finished(&self.shared.cx(), Some(&change));
                }
            }
            while let Some(mut command) = self.shared.replica.poll_command() {
                if let Command::Write { ticket, writes } = &mut command {
                    self.parts
                        .derived()
                        .stage(&mut self.shared.cx(), *ticket, writes);
                }
                self.shared.out.push(Output::Store(command));
            }
            if let Some(event) = self.shared.out.poll_urgent_event() {
                self.parts.dispatch(&mut self.shared, event);
            } else if let Some((caller, location, done)) = self.shared.replica.poll_done() {
                self.parts
                    .deliver(&mut self.shared, caller, &location, done);
            } else if let Some((key, notice)) = self.shared.out.poll_notice() {
                self.parts
                    .operations
                    .notice(&mut self.shared.cx(), key, notice);
            } else if let Some(message) = self.shared.out.poll_loopback() {
                let me = self.shared.cluster.me;
                self.parts.receive(&mut self.shared, me, message);
            } else if let Some(event) = self.shared.out.poll_internal_event() {
                self.parts.dispatch(&mut self.shared, event);
            } else if let Some(damage) = self.shared.replica.poll_damaged() {
                if !damage.location().is_hint() {
                    self.parts
                        .sync
                        .invalidate_leaf_of(damage.location().key.token);
                }
                let operations = &mut self.parts.operations;
                let totals = &mut self.parts.damage_totals;
                recover(&mut self.shared.cx(), operations, totals, &damage);
            } else if let Some(output) = self.shared.cluster.gossip.poll_output() {
                self.parts.gossiped(&mut self.shared, output);
            } else if let Some(key) = self.shared.wakeups.poll_granted(
                self.shared.cluster.now.mono,
                self.shared.cluster.limits.awake_max,
            ) {
                self.shared.out.notify(key, Notice::Permit);
            } else {
                break;
            }
        }
        self.parts.operations.run_spawned(&mut self.shared.cx());
        // Moving records into quarantine must wait for the replica's jobs, so check only once all
        // queues are empty.
        self.parts
            .directory
            .continue_quarantine(&mut self.shared.cx());
        if !self.shared.cluster.ready && self.parts.directory.has_waited_enough(&self.shared.cx()) {
            self.shared.cluster.ready = true;
            self.shared.out.event(Event::Ready);
        }
    }

    /// Passes in facts that only the server can observe, such as free disk space.
    pub fn handle_host_status(&mut self, host_status: HostStatus) {
        let Shared { cluster, out, .. } = &mut self.shared;
        cluster.set_host_status(out, host_status);
    }

    /// Reports the store's gaps: token ranges in which damaged blocks were dropped. Call it before
    /// the completion of any scan that may have met a new gap. The node refills the gaps from other
    /// replicas, and then deletes their markers.
    pub fn handle_gaps(&mut self, gaps: Vec<Gap>) {
        self.parts.record_gaps(&mut self.shared, gaps);
    }

    /// Returns the number of the latest compaction request, once the scrub that precedes the compaction
    /// has ended and the store may begin to compact.
    #[must_use]
    pub fn compaction_due(&self) -> Option<u64> {
        let wished = self.parts.compaction_wished;
        self.parts.sync.has_scrubbed(wished).then_some(wished)
    }

    /// Tells the node, at startup, its own address and the known nodes outside the ring.
    pub fn handle_known(&mut self, known: &KnownMembers) {
        let Shared { cluster, out, .. } = &mut self.shared;
        cluster.load_known_members(out, known);
        if let Some(incarnations) = &known.incarnations {
            self.parts.directory.load_incarnations(incarnations);
        }
        self.pump();
        let Shared { cluster, out, .. } = &mut self.shared;
        cluster.set_own_address(out, known.own.clone());
        self.pump();
    }

    /// Handles the answer to a repeated request to join. `from` must have answered at an address that the
    /// operator has configured. So a member catches up even if all members that it knew have been replaced.
    pub fn handle_welcome(&mut self, now: Moment, from: NodeId, welcome: &Welcome) {
        let Shared { cluster, out, .. } = &mut self.shared;
        cluster.now = now;
        if cluster.config.removed.contains(&from) {
            return;
        }
        cluster.merge_members(out, &welcome.members);
        RingChange::learn_encoded(
            &mut self.shared.cx(),
            &mut self.parts.directory,
            &welcome.config,
        );
        self.pump();
    }

    /// Records a node's request to join, and returns what that node needs to start.
    ///
    /// # Errors
    ///
    /// `unavailable` while this node is not ready; `conflict` if a member of the ring is up at
    /// another address; `overloaded` if too many nodes are pending.
    pub fn welcome(&mut self, now: Moment, member: &Member) -> Result<Welcome, ErrorBody> {
        self.shared.cluster.now = now;
        if !self.view().is_ready() || self.view().is_barred(self.shared.cluster.me) {
            let message = "this node is not ready itself; ask another one, or again";
            return Err(ErrorBody::new(ErrorCode::Unavailable, message));
        }
        let welcome = self.shared.cluster.welcome(&mut self.shared.out, member)?;
        self.pump();
        Ok(welcome)
    }

    /// Starts the shutdown. Returns the instant at which the grace period ends, and all client requests are
    /// refused as `draining`. If an operator has drained the node before, the period counts from then.
    pub fn shut_down(&mut self, now: Moment) -> Instant {
        self.shared.cluster.now = now;
        let refuses = self.shared.cluster.stop();
        self.parts
            .rebalance
            .broadcast_progress(&mut self.shared.cx());
        refuses
    }

    /// Begins or ends draining, and returns true if that is a change. After a grace period, a
    /// draining node refuses clients' data requests as `draining`. It still serves other nodes.
    pub fn set_drained(&mut self, on: bool) -> bool {
        self.parts.set_drained(&mut self.shared, on)
    }

    /// Tells the peers where this node serves a protocol, as `HOST:PORT`, or that it does not now.
    pub fn offer(&mut self, now: Moment, protocol: ClientProtocol, address: Option<String>) {
        let heartbeats = &mut self.shared.cluster.heartbeats;
        heartbeats.offer(now.mono, protocol, address);
    }

    /// Returns the progress of this node's scrub. `begin` first requests a new pass over all
    /// records.
    pub fn scrub(&mut self, begin: bool) -> ScrubProgress {
        self.parts.sync.scrub(&self.shared.cx(), begin)
    }

    /// Returns a read-only view of the node's state, for the server and the simulator's oracles.
    #[must_use]
    pub fn view(&self) -> View<'_> {
        self.parts.view(&self.shared)
    }
}
