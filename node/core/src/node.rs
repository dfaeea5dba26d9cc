//! A node of the cluster: its inputs and outputs.
//!
//! The node does no I/O, never awaits and reads no clock. This module has no protocol logic: it routes each
//! input to one of the `components`, and `internal_queues` then delivers the work they queue for each other.
//!
//! | input | routed in |
//! |---|---|
//! | a client's request | `request_routing` |
//! | a peer's message | `message_routing` |
//! | a completion of the store | `store_completions`, and `config_adoption` if it has stored one |
//! | the result of a computation | `ring_changes` |
//! | the time | `timer_table` |
//!
//! The server runs the node under one lock, so an input must use index lookups rather than iterate over all
//! requests, watchers or buckets. The exceptions are a new configuration and data loss, which affect all.

mod components;
mod config_adoption;
#[cfg(test)]
pub(crate) mod fixture;
mod internal_queues;
mod message_routing;
mod request_routing;
mod ring_changes;
pub(crate) mod state_view;
mod store_completions;
mod timer_table;

use std::collections::BTreeSet;

use quorate_gossip::Instant;
use quorate_model::storage::{Command, Completion, lost_range::LostTokenRange};
use quorate_ring::{Member, MemberId};
use quorate_runtime::{
    cluster::{
        Cluster, buckets::CatalogueDecodeError, peer_health::PeerHealth,
        pending_members::JoinResponse,
    },
    context::SharedState,
    effect::{
        computation::Computed,
        node_io::{ClockReading, HostStatus, MembersKnownAtStartup, NodeOutput, RequestId},
        observability_event::Event,
        request_tracking::timeline::Timeline,
    },
    message::{ClientProtocol, Message, Principal, TraceParent, maintenance::ScrubProgress},
};
use quorate_wire::{ErrorBody, ErrorCode, NodeCondition, Request, Response};

use crate::{
    agreement::decode_chosen_config, node::components::Components, recovery::state::Recovery,
};

pub use crate::node::state_view::StateView;
pub use quorate_model::storage::cluster_state::{META_CONFIG_KEY, StoredClusterState};
pub use quorate_runtime::cluster::{node_options::Options, pending_members::META_MEMBERS_KEY};

/// A node of the cluster.
///
/// The caller passes one input at a time, mostly through a `handle_*` method. After each input it calls
/// [`poll_output`](Self::poll_output) until that returns `None`, and sets its timer to
/// [`poll_timeout`](Self::poll_timeout).
///
/// The monotonic time of the inputs must never go back; their wall clock may. The store must complete writes
/// in the order of their commands. Messages may be lost, duplicated, delayed or reordered.
#[derive(Debug)]
pub struct Node {
    /// The state shared by all components.
    pub(crate) shared: SharedState,
    pub(crate) components: Components,
}

impl Node {
    /// Creates a node and queues its first messages.
    ///
    /// # Errors
    ///
    /// If the stored catalogue cannot be read.
    pub fn new(options: Options, now: ClockReading) -> Result<Self, CatalogueDecodeError> {
        let mut shared = SharedState::new(&options, now)?;
        Recovery::relist_copies(&mut shared.cx());
        for state in &options.stored_ring.unreadable {
            shared.out.emit_event(Event::UnreadableMetadata(state));
        }
        let unfinished = options.stored_ring.quarantine_reason();
        let mut components = Components::new(options, &shared.cluster);
        shared.replica.set_merkle_tree_depth(shared.cluster.merkle_tree_depth());
        components.derived_tables().configure(&shared.cx());
        if let Some(why) = unfinished {
            components.recovery.resume_quarantine(&mut shared.cx(), why);
        }
        shared
            .cluster
            .admit_nodes_with_staged_join(&mut shared.out, components.staging.staged_changes());
        shared.cluster.connect_to_members(&mut shared.out);
        components.recovery.update_registration_state(&mut shared.cx());
        shared.cx().renew_timestamp_lease();
        components.drain_queues(&mut shared);
        Ok(Self { shared, components })
    }

    /// Handles a client's request. Exactly one [`NodeOutput::Reply`] follows.
    pub fn handle_request(
        &mut self,
        now: ClockReading,
        id: RequestId,
        principal: &Principal,
        request: Request,
    ) {
        self.shared.set_time(now);
        self.shared.out.activity.begin_client_request(now, id, principal, &request);
        self.components.handle_request(&mut self.shared, id, principal, request);
        self.shared.out.activity.clear_current_request();
        self.components.drain_queues(&mut self.shared);
    }

    /// Makes the next client's request a part of a distributed trace. When a get, write, listing or query has
    /// ended, [`poll_trace`](Self::poll_trace) returns its timeline.
    pub const fn trace_next_request(&mut self, parent: TraceParent) {
        self.shared.out.activity.next_trace_parent = Some(parent);
    }

    /// Removes and returns the timeline of a traced request that has ended. A peer may have forwarded it.
    pub fn poll_trace(&mut self) -> Option<Timeline> {
        self.shared.out.activity.finished_traces.pop_front()
    }

    /// Records, for `top` and `slow`, a request that the server itself has rejected. Produces no output.
    pub fn record_rejected_request(
        &mut self,
        now: ClockReading,
        id: RequestId,
        principal: &Principal,
        request: &Request,
        response: &Response,
    ) {
        let activity = &mut self.shared.out.activity;
        activity.begin_client_request(now, id, principal, request);
        activity.on_client_reply(id, response);
        activity.clear_current_request();
    }

    /// Cancels client requests. Each of them still gets exactly one reply, now or later.
    pub fn handle_cancel(&mut self, now: ClockReading, ids: &BTreeSet<RequestId>) {
        self.shared.set_time(now);
        for id in ids {
            self.shared.out.activity.mark_cancelled_by_client(*id);
        }
        self.components.operations.cancel(&mut self.shared.cx(), ids);
        self.components.drain_queues(&mut self.shared);
    }

    /// Handles a message from another node. Messages from unknown and unadmitted nodes are ignored.
    pub fn handle_message(&mut self, now: ClockReading, from: MemberId, message: Message) {
        self.shared.set_time(now);
        if !self.shared.cluster.is_known_node(from)
            || self.shared.cluster.is_unadmitted(from)
            || self.components.store_failed
        {
            return;
        }
        self.shared.cluster.addresses.mark_peer_aware_of_address(from);
        if let Message::Heartbeat { id, .. } = &message {
            self.shared.check_heartbeat_for_suspend(from, *id);
        }
        let SharedState { cluster, out, .. } = &mut self.shared;
        cluster.heartbeats.on_message(out, now.mono, from, &message);
        // Heartbeats do not prove health: a node that receives nothing still sends them, yet is down.
        if !matches!(message, Message::Gossip(_) | Message::Heartbeat { .. }) {
            cluster.gossip.mark_alive(now.mono, from);
        }
        self.shared.latencies.health.on_message_received(from, &message, now.mono);
        self.components.receive(&mut self.shared, from, message);
        self.components.drain_queues(&mut self.shared);
    }

    /// Handles the completion of a store command.
    pub fn handle_store_completion(&mut self, now: ClockReading, completion: Completion) {
        self.shared.set_time(now);
        if self.components.store_failed {
            return;
        }
        if matches!(completion, Completion::Written { .. }) {
            let me = self.shared.cluster.me;
            self.shared.latencies.health.on_local_write_finished(me);
        }
        self.components.handle_completion(&mut self.shared, completion);
        self.components.drain_queues(&mut self.shared);
    }

    /// Handles the result of a [`NodeOutput::Compute`].
    pub fn handle_computed(&mut self, now: ClockReading, computed: Computed) {
        self.shared.set_time(now);
        if self.components.store_failed {
            return;
        }
        self.components.on_planning_result(&mut self.shared.cx(), computed.into_result());
        self.components.drain_queues(&mut self.shared);
    }

    /// Runs everything that is due. Early calls are harmless.
    pub fn handle_timeout(&mut self, now: ClockReading) {
        self.shared.set_time(now);
        timer_table::fire_due(&mut self.components, &mut self.shared);
        self.components.drain_queues(&mut self.shared);
    }

    /// Returns when [`handle_timeout`](Self::handle_timeout) must be called next; `None` if the store failed.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        if self.components.store_failed {
            return None;
        }
        timer_table::next_timeout(&self.components, &self.shared)
    }

    /// Removes and returns the oldest queued output.
    pub fn poll_output(&mut self) -> Option<NodeOutput> {
        loop {
            let SharedState { cluster, latencies, load, out, .. } = &mut self.shared;
            // An output is large, so inspect it in the queue, and move it only once.
            let Some(output) = out.peek_output() else {
                load.replied_bytes = 0;
                return None;
            };
            // After a failure of the store, only events leave the node.
            let is_muted = self.components.store_failed && !matches!(output, NodeOutput::Event(_));
            if !is_muted && !cluster.targets_unadmitted_node(output) {
                Self::start_latency_timer_for_output(cluster, &mut latencies.health, output);
                return out.poll_output();
            }
            out.poll_output();
        }
    }

    fn start_latency_timer_for_output(
        cluster: &Cluster,
        health: &mut PeerHealth,
        output: &NodeOutput,
    ) {
        // A distant site always lags behind this one, and so may a forwarded write that waits for it.
        if let NodeOutput::Send { to, message, .. } = output
            && !cluster.is_in_remote_site(*to)
            && !(matches!(message, Message::Forward(_)) && cluster.has_several_sites())
        {
            health.on_message_sent(*to, message, cluster.now.mono);
        } else if let NodeOutput::Store(Command::Write { .. }) = output {
            health.on_local_write_started(cluster.me, cluster.now.mono);
        }
    }

    /// Passes in facts that only the server can observe, such as free disk space.
    pub fn update_host_status(&mut self, host_status: HostStatus) {
        let SharedState { cluster, out, .. } = &mut self.shared;
        cluster.set_host_status(out, host_status);
    }

    /// Replaces the health conditions that only the server can observe: those of the disk and the
    /// certificates.
    pub fn update_host_health(&mut self, now: ClockReading, conditions: Vec<NodeCondition>) {
        self.shared.set_time(now);
        let cluster = &mut self.shared.cluster;
        let before = cluster.ring_change_blocker(cluster.me);
        cluster.health.host_conditions = conditions;
        if cluster.ring_change_blocker(cluster.me) != before {
            self.components.broadcast_progress(&mut self.shared.cx());
        }
    }

    /// Reports the store's gaps: token ranges in which corrupt blocks were dropped. Call it before
    /// the completion of the first scan, and of any that may have met a new gap. The node refills the gaps
    /// from other replicas, and then deletes their markers.
    pub fn handle_lost_token_ranges(&mut self, gaps: Vec<LostTokenRange>) {
        Recovery::on_gaps_listed(&mut self.shared.cx(), &gaps);
        self.components.record_lost_ranges(&mut self.shared, gaps);
    }

    /// Returns the number of the latest compaction request, once the scrub that precedes the compaction
    /// has ended and the store may begin to compact.
    #[must_use]
    pub fn ready_compaction_request_seq(&self) -> Option<u64> {
        let requested = self.components.compaction_requested;
        (self.components.anti_entropy.is_requested_scrub_done(requested)
            && !self.components.expiry.is_expiry_pass_running())
        .then_some(requested)
    }

    /// Lets a new cluster form without a response from the initial member `node`. Call it at startup.
    pub fn bootstrap_without(&mut self, node: MemberId) {
        self.components.recovery.bootstrap_without(&self.shared.cluster, node);
    }

    /// True while the cluster cannot form, because an initial member has not responded to this node.
    #[must_use]
    pub fn awaits_initial_members(&self) -> bool {
        self.components.recovery.awaits_initial_members(&self.shared.cluster)
    }

    /// Sets this node's own address and the known nodes outside the ring. Call it at startup.
    pub fn init_known_members(&mut self, known: &MembersKnownAtStartup) {
        let SharedState { cluster, out, .. } = &mut self.shared;
        cluster.add_known_members(out, known);
        if let Some(incarnations) = &known.incarnations {
            self.components.recovery.restore_peer_incarnations(incarnations);
        }
        self.components.drain_queues(&mut self.shared);
        let SharedState { cluster, out, .. } = &mut self.shared;
        cluster.set_own_address(out, known.local_member.clone());
        // A node outside the ring did not know its site until now. That site's clocks can confirm the time.
        self.shared.cx().update_clock_members();
        self.components.drain_queues(&mut self.shared);
    }

    /// Handles the response to a repeated join request, which lets a member catch up even if all members it
    /// knew have been replaced. `from` must have responded at an address that the operator has configured.
    pub fn handle_join_response(
        &mut self,
        now: ClockReading,
        from: MemberId,
        response: &JoinResponse,
    ) {
        self.shared.set_time(now);
        let SharedState { cluster, out, .. } = &mut self.shared;
        if cluster.config.removed.contains(&from) {
            return;
        }
        cluster.merge_members(out, &response.members);
        let chosen = decode_chosen_config(&mut self.shared.cx(), &response.config);
        self.components.persist_config(&mut self.shared.cx(), chosen);
        self.components.drain_queues(&mut self.shared);
    }

    /// Records that a process at `address` has connected as `peer`, and no other process responds as `peer`.
    pub fn confirm_peer_address(&mut self, now: ClockReading, peer: MemberId, address: &str) {
        self.shared.set_time(now);
        let SharedState { cluster, out, .. } = &mut self.shared;
        cluster.override_cloned_node_address(out, peer, address);
        self.components.drain_queues(&mut self.shared);
    }

    /// Records a node's request to join, and returns what that node needs to start.
    ///
    /// # Errors
    ///
    /// `unavailable` while this node is not ready; `conflict` if a member of the ring is up at
    /// another address; `overloaded` if too many nodes are pending.
    pub fn handle_join_request(
        &mut self,
        now: ClockReading,
        member: &Member,
    ) -> Result<JoinResponse, ErrorBody> {
        self.shared.set_time(now);
        if !self.components.recovery.needs_member_to_form(&self.shared.cx(), member.id) {
            self.check_ready_for_joiners()?;
        }
        let response = self.shared.cluster.on_join_request(&mut self.shared.out, member)?;
        self.components.drain_queues(&mut self.shared);
        Ok(response)
    }

    fn check_ready_for_joiners(&self) -> Result<(), ErrorBody> {
        let view = self.state_view();
        let me = self.shared.cluster.me;
        if !view.is_ready() || view.awaits_join_approval(me) || view.is_retired(me) {
            let message = "this node is not ready yet; try again, or try another node";
            return Err(ErrorBody::new(ErrorCode::Unavailable, message));
        }
        Ok(())
    }

    /// Records whether the configuration of a node that has asked to join says `weight = 1`.
    pub fn handle_stated_weight(&mut self, node: MemberId, is_stated: bool) {
        self.shared.cluster.record_stated_weight(&mut self.shared.out, node, is_stated);
        self.components.drain_queues(&mut self.shared);
    }

    /// Responds to a node whose store [cannot be opened](quorate_runtime::cluster::unopenable_store), with a
    /// report on this node's data. The cluster status will show `message` for that node.
    ///
    /// # Errors
    ///
    /// As for [`handle_join_request`](Self::handle_join_request).
    pub fn handle_peer_store_unopenable(
        &mut self,
        now: ClockReading,
        member: &Member,
        message: &str,
    ) -> Result<JoinResponse, ErrorBody> {
        // A node whose cluster has not formed knows nothing about the data in that store.
        let response = self.handle_join_request(now, member);
        let response = self.check_ready_for_joiners().and(response);
        self.shared.cluster.record_unopenable_store(member.id, message);
        Ok(JoinResponse {
            report: Some(self.state_view().fitness_as_rebuild_source()),
            ..response?
        })
    }

    /// Starts the shutdown. Returns the end of the grace period, after which all client requests are rejected
    /// as `draining`. If the node was already draining, the period counts from the start of the drain.
    pub fn shut_down(&mut self, now: ClockReading) -> Instant {
        self.shared.set_time(now);
        let rejects_at = self.shared.cluster.begin_shutdown();
        self.components.broadcast_progress(&mut self.shared.cx());
        rejects_at
    }

    /// Begins or ends draining, and returns true if that is a change. After a grace period, a
    /// draining node rejects clients' data requests as `draining`. It still serves other nodes.
    pub fn set_draining(&mut self, on: bool) -> bool {
        self.components.set_draining(&mut self.shared, on)
    }

    /// Advertises this node's `HOST:PORT` for a client protocol to its peers. `None` withdraws the address.
    pub fn advertise_client_address(
        &mut self,
        now: ClockReading,
        protocol: ClientProtocol,
        address: Option<String>,
    ) {
        let heartbeats = &mut self.shared.cluster.heartbeats;
        heartbeats.advertise_client_address(now.mono, protocol, address);
    }

    /// Returns the progress of this node's scrub. `begin` first requests a new pass over all
    /// records.
    pub fn start_or_poll_scrub(&mut self, begin: bool) -> ScrubProgress {
        self.components.anti_entropy.on_scrub_request(&self.shared.cx(), begin)
    }

    /// Returns a read-only view of the node's state, for the server and the simulator's oracles.
    #[must_use]
    pub const fn state_view(&self) -> StateView<'_> {
        StateView { shared: &self.shared, components: &self.components }
    }
}
