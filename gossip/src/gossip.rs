//! Gossip: decides which members are up, and spreads that decision (Dynamo, section 4.8). The protocol is
//! SWIM (Das, Gupta and Motivala, 2002).
//!
//! In each interval, a node pings one neighbour. Without an ack, it asks other neighbours to ping that
//! member. If two consecutive probes fail, the member becomes a suspect. A suspect that does not refute the
//! suspicion in time is declared down.
//!
//! Updates are piggybacked on these messages, each a limited number of times. To recover lost updates,
//! members also exchange ranges of their membership tables (one row per member). Members that are down are
//! still pinged occasionally, so that they learn of their state and can refute it.
//!
//! The caller supplies the member list and decides how *down* affects requests. A node routes requests by its
//! own heartbeats, and relies on gossip for the peers that it does not monitor directly.

mod broadcasts;
mod dissemination;
mod neighbours;
mod probing;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use quorate_ring::{MemberId, NodeUuid};
use rand::{RngExt as _, SeedableRng as _};
use rand_pcg::Pcg64Mcg;

use self::broadcasts::BroadcastQueue;
use crate::{
    config::Config,
    local_health::LocalHealth,
    member::{MemberState, MemberUpdate},
    message::{Message, MessageKind},
    round_trip::RttEstimator,
    time::Instant,
};

/// One node's SWIM failure detector, including its view of every member's state.
#[derive(Debug)]
pub struct Gossip {
    config: Config,
    me: MemberUpdate,
    members: BTreeMap<MemberId, MemberEntry>,
    /// `suspects` and `down` index `members` by state, so that an idle node never has to scan it.
    suspects: BTreeSet<MemberId>,
    down: BTreeSet<MemberId>,
    /// The members of other sites.
    remote_site_members: BTreeSet<MemberId>,
    /// The members that this node probes. Unused in small clusters, where it probes all members.
    neighbours: BTreeSet<MemberId>,
    /// True if the set of live members has changed since `neighbours` was computed.
    are_neighbours_stale: bool,
    rotating_neighbour: MemberId,
    probe_order: VecDeque<MemberId>,
    probe: Option<PendingProbe>,
    relays: BTreeMap<u64, RelayedPing>,
    broadcasts: BroadcastQueue,
    next_probe: Instant,
    health: LocalHealth,
    next_sync: Instant,
    /// The first member of the next range of the membership table to send to a peer.
    sync_cursor: MemberId,
    /// True if the peer responded to the last range of the membership table that this node sent.
    is_sync_acked: bool,
    probe_round: u32,
    sequence: u64,
    outputs: VecDeque<Output>,
    rng: Pcg64Mcg,
    /// A separate generator for membership table syncs, so that they do not affect the probe order.
    sync_rng: Pcg64Mcg,
}

/// The number of probe intervals until the next membership table sync, if the last one got no response.
const PROBE_INTERVALS_PER_SYNC_RETRY: u32 = 2;

impl Gossip {
    /// Runs the timers that are due: probes, suspicions and the exchange of membership tables.
    /// Calling it too early does nothing.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.extend_deadlines_after_pause(now);
        self.expire_relayed_pings(now);
        self.mark_expired_suspects_down(now);
        self.probe_indirectly(now);
        if self.next_probe <= now {
            self.next_probe = now + self.health.scale_timeout(self.config.probe_interval);
            let retry_target =
                self.probe.take().and_then(|probe| self.on_probe_timeout(now, &probe));
            if let Some(target) = retry_target.or_else(|| self.next_probe_target()) {
                self.start_probe(now, target);
            }
        }
        if self.next_sync <= now {
            self.start_membership_sync(now);
        }
    }

    /// Handles a message. Messages of unknown nodes are ignored.
    pub fn handle_message(&mut self, now: Instant, from: MemberId, message: Message) {
        if !self.members.contains_key(&from) || message.me.node != from {
            return;
        }
        let Message { kind, me, mut updates } = message;
        updates.truncate(kind.updates_max());
        self.apply_update(now, me);
        for update in &updates {
            self.apply_third_party_update(now, *update);
        }
        if let Some(row) = self.members.get_mut(&from) {
            row.last_message_at = now;
            row.process = (me.uuid, me.boot);
            if let MessageKind::Ack(sequence) = kind {
                row.rtt.on_ack(now, sequence);
            }
        }
        match kind {
            MessageKind::Ping(sequence) => self.send(from, MessageKind::Ack(sequence)),
            MessageKind::Ack(sequence) => self.on_ack(sequence),
            MessageKind::PingRequest { number: sequence, target } => {
                self.on_indirect_ping_request(now, from, sequence, target);
            }
            MessageKind::Nack(sequence) => self.on_nack(sequence),
            MessageKind::Push { first, last } => {
                self.on_membership_sync_push(from, first, last, &updates);
            }
            MessageKind::Pull => self.on_membership_sync_reply(now),
        }
    }

    /// Returns a failure detector that starts with every peer up.
    #[must_use]
    pub fn new(
        config: Config,
        me: MemberId,
        process: (NodeUuid, u64),
        peers: impl IntoIterator<Item = MemberId>,
        seed: u64,
        now: Instant,
    ) -> Self {
        let peers = peers.into_iter().filter(|peer| *peer != me);
        let mut rng = Pcg64Mcg::seed_from_u64(seed);
        let first = config.probe_interval.mul_f64(rng.random());
        let mut sync_rng = Pcg64Mcg::seed_from_u64(seed ^ 0x5341_4745);
        let first_sync = config.probe_interval.mul_f64(1.0 + sync_rng.random::<f64>());
        let mut gossip = Self {
            health: LocalHealth::new(config.health_score_max),
            next_sync: now + first_sync,
            sync_cursor: MemberId::new(0),
            is_sync_acked: false,
            sync_rng,
            config,
            me: MemberUpdate {
                node: me,
                uuid: process.0,
                boot: process.1,
                incarnation: 1,
                state: MemberState::Up,
            },
            members: peers.map(|node| (node, MemberEntry::new(now, node))).collect(),
            suspects: BTreeSet::new(),
            down: BTreeSet::new(),
            remote_site_members: BTreeSet::new(),
            are_neighbours_stale: false,
            neighbours: BTreeSet::new(),
            rotating_neighbour: me,
            probe_order: VecDeque::new(),
            probe: None,
            relays: BTreeMap::new(),
            broadcasts: BroadcastQueue::default(),
            next_probe: now + first,
            probe_round: 0,
            sequence: rng.random::<u64>() >> 1,
            outputs: VecDeque::new(),
            rng,
        };
        gossip.broadcasts.set_send_count(me, 0);
        gossip.choose_neighbours();
        gossip
    }

    /// Adds a node to the members that this failure detector probes.
    pub fn add_member(&mut self, now: Instant, node: MemberId) {
        if node != self.me.node && !self.members.contains_key(&node) {
            self.members.insert(node, MemberEntry::new(now, node));
            self.choose_neighbours();
        }
    }

    /// Sets which members are in other sites. Indirect probes use them only if no local helper is up.
    pub fn set_remote_site_members(&mut self, nodes: impl IntoIterator<Item = MemberId>) {
        let remote_site_members = nodes.into_iter().collect();
        self.are_neighbours_stale |= self.remote_site_members != remote_site_members;
        self.remote_site_members = remote_site_members;
    }

    /// Returns what identifies this process: the id of the node's data directory, and its boot counter.
    #[must_use]
    pub const fn own_process_identity(&self) -> (NodeUuid, u64) {
        (self.me.uuid, self.me.boot)
    }

    /// Changes the data directory that this node reports, after the directory has been given a new
    /// uuid.
    pub fn set_process_identity(&mut self, uuid: NodeUuid, boot: u64) {
        (self.me.uuid, self.me.boot) = (uuid, boot);
        self.me.incarnation += 1;
        self.broadcasts.set_send_count(self.me.node, 0);
    }

    /// Removes a node from the members that this failure detector probes.
    pub fn remove_member(&mut self, node: MemberId) {
        self.members.remove(&node);
        self.suspects.remove(&node);
        self.down.remove(&node);
        self.are_neighbours_stale = true;
        self.broadcasts.remove(node);
        self.probe.take_if(|probe| probe.target == node);
        self.relays.retain(|_, relay| relay.requester != node);
        self.probe_order.retain(|next| *next != node);
    }

    /// The state of a member; `None` for an unknown node.
    #[must_use]
    pub fn member_state(&self, node: MemberId) -> Option<MemberState> {
        if node == self.me.node {
            return Some(MemberState::Up);
        }
        self.members.get(&node).map(|row| row.update.state)
    }

    /// A member's latest membership update, and the time at which it entered its current state.
    #[must_use]
    pub fn latest_member_update(&self, node: MemberId) -> Option<(MemberUpdate, Instant)> {
        self.members.get(&node).map(|row| (row.update, row.state_since))
    }

    /// Returns how slow this process itself seems to be (its Lifeguard score): zero is healthy,
    /// [`Config::health_score_max`] is the worst.
    #[must_use]
    pub const fn local_health_score(&self) -> u32 {
        self.health.score()
    }

    /// Returns the round-trip time to a member, or zero if unknown. For an unmeasured member of another site
    /// that is not a neighbour, returns the longest known round-trip time as an estimate.
    #[must_use]
    pub fn round_trip_time(&self, node: MemberId) -> Duration {
        let row = self.members.get(&node);
        let measured = row.map_or(Duration::ZERO, |row| row.rtt.min_recent_rtt());
        if measured.is_zero()
            && self.remote_site_members.contains(&node)
            && !self.is_neighbour(node)
        {
            return self.longest_member_rtt();
        }
        measured
    }

    /// The longest round trip to a member that is not down.
    #[must_use]
    pub fn longest_member_rtt(&self) -> Duration {
        let rows = self.members.values();
        let live = rows.filter(|row| row.update.state != MemberState::Down);
        let round_trips = live.map(|row| row.rtt.min_recent_rtt());
        round_trips.max().unwrap_or_default()
    }

    /// Records that a message has arrived from a peer, which proves that the peer is alive.
    pub fn mark_alive(&mut self, now: Instant, node: MemberId) {
        let Some(row) = self.members.get_mut(&node) else {
            return;
        };
        row.last_message_at = now;
        let is_not_up = row.update.state != MemberState::Up;
        if self.probe.as_ref().is_some_and(|probe| probe.target == node) {
            self.complete_probe();
        }
        if is_not_up && self.probe.is_none() {
            self.start_probe(now, node);
        }
    }

    /// The time at which the caller must next call [`handle_timeout`](Self::handle_timeout).
    #[must_use]
    pub fn poll_timeout(&self) -> Instant {
        let mut next = self.next_probe.min(self.next_sync);
        if let Some(probe) = &self.probe
            && !probe.is_indirect
        {
            next = next.min(self.indirect_probe_start_time(probe));
        }
        let relays = self.relays.values().map(RelayedPing::next_deadline);
        let suspects = self.suspected_members().map(|row| row.suspicion_deadline);
        relays.chain(suspects).fold(next, Instant::min)
    }

    fn suspected_members(&self) -> impl Iterator<Item = &MemberEntry> {
        self.suspects.iter().filter_map(|node| self.members.get(node))
    }

    /// The next effect to carry out, if any.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// The longest time for which a dead member can appear to be up, in a cluster of this size.
    #[must_use]
    pub fn max_failure_detection_time(&self) -> Duration {
        let pass = u32::try_from(self.members.len()).unwrap_or(u32::MAX).saturating_mul(4);
        self.config.probe_interval.saturating_mul(pass) + self.suspicion_timeout() * 2
    }
}

/// A change of a member's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// A member has changed state or has restarted; contains its new membership row.
    Changed(MemberUpdate),
}

/// An effect that the caller must carry out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Send a message; it may be lost.
    Send {
        /// The receiver.
        to: MemberId,
        /// The message.
        message: Message,
    },
    /// Report a change of membership.
    Event(Event),
}

#[derive(Debug)]
struct MemberEntry {
    update: MemberUpdate,
    state_since: Instant,
    last_message_at: Instant,
    /// The deadline after which this node declares the member down, if it is still suspected.
    suspicion_deadline: Instant,
    /// True if the last probe of this member timed out. A second miss in a row makes it a suspect.
    missed_last_probe: bool,
    /// Identifies the process that sent the member's last message: its data directory id and boot counter.
    /// After a restart this differs from `update`, until the member has raised its incarnation number.
    process: (NodeUuid, u64),
    rtt: RttEstimator,
}

impl MemberEntry {
    /// Returns the initial membership row for a node from which nothing was received yet.
    const fn new(now: Instant, node: MemberId) -> Self {
        Self {
            update: MemberUpdate {
                node,
                uuid: NodeUuid::new(0),
                boot: 0,
                incarnation: 0,
                state: MemberState::Up,
            },
            state_since: now,
            last_message_at: now,
            suspicion_deadline: now,
            missed_last_probe: false,
            process: (NodeUuid::new(0), 0),
            rtt: RttEstimator::WITHOUT_SAMPLES,
        }
    }
}

/// The probe in progress.
#[derive(Debug)]
struct PendingProbe {
    target: MemberId,
    sequence: u64,
    sent_at: Instant,
    is_indirect: bool,
    /// The number of members that were asked to ping the target indirectly, and have not replied at all.
    missing_nacks: u32,
}

/// A ping that this node sends on behalf of another member: an indirect probe in SWIM.
#[derive(Debug)]
struct RelayedPing {
    requester: MemberId,
    requester_sequence: u64,
    /// When to send a nack to the requester if the target has not responded; `None` once it is sent.
    nack_at: Option<Instant>,
    expires_at: Instant,
}

impl RelayedPing {
    fn next_deadline(&self) -> Instant {
        self.nack_at.unwrap_or(self.expires_at)
    }
}
