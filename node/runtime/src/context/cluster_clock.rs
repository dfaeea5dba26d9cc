//! Keeps this node's time close to the cluster's.
//!
//! Peers report their clocks in heartbeat responses. While there is a last-write-wins bucket,
//! the node also stores an upper bound for the timestamps that it issues. It checks that bound every
//! few seconds, early enough that the time never reaches it.
//!
//! The shards of a node share a clock, which must count once however many of them run. So a sample from any
//! shard is recorded under the id of the first, and samples from its own node are ignored.

use quorate_model::storage::{Command, Table};
use quorate_ring::{MemberId, Shard};

use crate::{
    cluster::hybrid_clock::{HybridClock, META_TIMESTAMP_BOUND_KEY},
    context::{Cx, SharedState},
    effect::{
        node_io::{ClockReading, NodeOutput},
        observability_event::Event,
        outbox::AfterPersistAction,
    },
    message::{RpcId, TrafficClass},
};

impl SharedState {
    /// Sets the time at which the node handles its next input.
    pub fn set_time(&mut self, now: ClockReading) {
        self.cluster.now = now;
        if self.clock.detect_suspend(now) {
            self.confirm_time_anew();
        }
    }

    /// Compares this node's monotonic clock with a peer's, which the id of its heartbeat shows.
    pub fn check_heartbeat_for_suspend(&mut self, from: MemberId, id: RpcId) {
        let was_refuted = self.clock.is_doubt_refuted();
        if self.cluster.heartbeats.detect_suspend(from, id, self.cluster.now.mono, was_refuted) {
            // The length of the suspend is unknown, because later heartbeats may still be queued.
            self.clock.doubt_confirmed_time();
            self.confirm_time_anew();
        }
    }

    fn confirm_time_anew(&mut self) {
        self.clock.discard_samples(self.cluster.now);
        self.cluster.heartbeats.resample_clocks(self.cluster.now.mono);
    }
}

impl Cx<'_> {
    /// Responds to a peer's heartbeat with this node's wall clock.
    pub fn respond_to_heartbeat(&mut self, to: MemberId, id: RpcId) {
        let wall_ms = self.now.wall_ms;
        let response = self.cluster.heartbeats.build_response(id, wall_ms);
        self.out.send(to, TrafficClass::Gossip, response);
    }

    /// Records the wall clock in a peer's heartbeat response, unless the response was delayed.
    pub fn record_peer_clock(&mut self, from: MemberId, id: RpcId, wall_ms: u64) {
        let rtt_ms = self.cluster.heartbeats.heartbeat_age_ms(id, self.now.mono);
        // The clocks of known nodes outside the ring count too: they help a small cluster outvote a
        // wrong clock.
        if self.cluster.heartbeats.is_recent_heartbeat_id(id, self.now.mono)
            && let Some(from) =
                self.cluster.known_member(from).map(|it| it.id_of_shard(Shard::FIRST))
            && !from.shares_node_with(self.cluster.me)
            && !self.clock.is_sample_merely_slow(from, wall_ms, rtt_ms, self.now)
        {
            self.clock.record_peer_clock(from, wall_ms, self.now);
            self.rewind_clock_if_ahead();
        }
    }

    /// What this node knows of the clocks.
    pub const fn clock(&self) -> &HybridClock {
        self.clock
    }

    /// Forgets the clocks of nodes that have left the cluster.
    pub fn forget_departed_clocks(&mut self) {
        let cluster = self.cluster;
        self.clock.retain_peer_clocks(|peer| cluster.is_known_node(peer));
    }

    /// Tells the hybrid clock the ring's current nodes, whose wall clocks it compares.
    pub fn update_clock_members(&mut self) {
        self.forget_departed_clocks();
        let members = self.cluster.ring.nodes().map(|node| node.id);
        let others = members.filter(|node| !node.shares_node_with(self.cluster.me));
        self.clock.set_ring_members(others.clone().collect());
        let is_site_autonomous = self.cluster.has_local_site_majority(|_| true);
        let in_site =
            others.filter(|node| is_site_autonomous && !self.cluster.is_in_remote_site(*node));
        self.clock.set_site_members(in_site.collect());
    }

    /// True if this process has sampled the clocks of a majority of the ring, its own included.
    pub const fn has_sampled_clock_majority(&self) -> bool {
        self.clock.knows_majority_of_clocks()
    }

    /// True if a majority of the clocks agrees now, and not only in this site.
    pub fn do_clocks_agree(&self) -> bool {
        self.clock.all_sites_agree_on_time(self.now)
    }

    /// True while the stored upper bound on this node's timestamps is being read or written.
    pub const fn is_renewing_timestamp_lease(&self) -> bool {
        self.clock.is_renewing_timestamp_bound()
    }

    /// Moves the hybrid clock back if it issued future timestamps while most of the cluster's clocks
    /// were ahead.
    fn rewind_clock_if_ahead(&mut self) {
        if let Some(ahead_ms) = self.clock.rewind_if_ahead(self.now) {
            self.out.emit_event(Event::ClocksCorrected { ahead_ms });
        }
    }

    /// Keeps the stored upper bound on last-write-wins timestamps ahead of the time. First reads the
    /// bound that an earlier process stored.
    pub fn renew_timestamp_lease(&mut self) {
        if !self.cluster.catalogue.needs_hybrid_clock() {
            return;
        }
        self.rewind_clock_if_ahead();
        if self.clock.must_read_timestamp_bound() {
            let io_id = self.out.new_io_id();
            self.clock.begin_timestamp_bound_read(io_id);
            self.out.push(NodeOutput::Store(Command::Read {
                io_id,
                table: Table::Meta,
                key: META_TIMESTAMP_BOUND_KEY.into(),
                background: false,
            }));
        } else if let Some(write) =
            self.clock.extend_timestamp_bound(self.now, self.out.peek_io_id())
        {
            self.out.persist_node_state(vec![write], AfterPersistAction::TimestampLease);
        }
    }
}
