//! Gossip: decides which members are up, and spreads that decision (Dynamo, section 4.8). The protocol is
//! SWIM (Das, Gupta and Motivala, 2002).
//!
//! In each interval one neighbour is pinged. If it does not answer, other neighbours are asked to ping
//! it. If they get no answer either, and a second interval fails too, the member is suspected. A
//! suspect that does not refute in time is declared down.
//!
//! Updates are piggybacked on these messages, each a limited number of times. Members also exchange pages of
//! their membership tables (one row per member), to recover lost updates. A member that is down is still
//! pinged sometimes. The ping tells it that it is considered down, so that it can refute and return.
//!
//! Not decided here: who is a member, and what *down* means for requests. A node routes requests by its own
//! heartbeats, and relies on gossip for the peers that it does not watch.

mod broadcasts;
mod neighbours;
mod probing;
mod spreading;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use quorate_ring::{NodeId, NodeUuid};
use rand::{RngExt as _, SeedableRng as _};
use rand_pcg::Pcg64Mcg;

use self::broadcasts::Broadcasts;
use crate::{
    config::Config,
    distance::Distance,
    health::Health,
    member::{State, Update},
    message::{Kind, Message},
    time::Instant,
};

/// Membership as one node sees it.
#[derive(Debug)]
pub struct Gossip {
    config: Config,
    me: Update,
    rows: BTreeMap<NodeId, Row>,
    /// The members in these states. With them, an idle node never has to scan `rows`.
    suspects: BTreeSet<NodeId>,
    down: BTreeSet<NodeId>,
    /// The members of other sites.
    distant: BTreeSet<NodeId>,
    /// Unused while the cluster is so small that all members are neighbours.
    neighbours: BTreeSet<NodeId>,
    /// True if the members that are not down have changed since `neighbours` was chosen.
    are_neighbours_stale: bool,
    visitor: NodeId,
    order: VecDeque<NodeId>,
    probe: Option<Probe>,
    relays: BTreeMap<u64, Relay>,
    broadcasts: Broadcasts,
    next_probe: Instant,
    health: Health,
    next_sync: Instant,
    /// The membership table is sent to peers page by page. This is the first member of the next page.
    sync_from: NodeId,
    /// True if the peer answered the last page of the membership table that this node sent.
    synced: bool,
    round: u32,
    number: u64,
    outputs: VecDeque<Output>,
    rng: Pcg64Mcg,
    /// A separate random generator for the exchange of membership pages, so that it does not change
    /// the order of probes.
    pages: Pcg64Mcg,
}

/// Probe intervals to wait before the next membership page is sent, if the last got no answer.
const RETRY_PROBES: u32 = 2;

impl Gossip {
    /// Runs the timers that are due: probes, suspicions and the exchange of membership tables.
    /// Calling it too early does nothing.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.notice_delay(now);
        self.expire_relays(now);
        self.expire_suspects(now);
        self.probe_through_others(now);
        if self.next_probe <= now {
            self.next_probe = now + self.health.scale(self.config.probe_interval);
            let again = self.probe.take().and_then(|probe| self.missed(now, &probe));
            if let Some(target) = again.or_else(|| self.next_target()) {
                self.start_probe(now, target);
            }
        }
        if self.next_sync <= now {
            self.push_page(now);
        }
    }

    /// Handles a message. Messages of unknown nodes are ignored.
    pub fn handle_message(&mut self, now: Instant, from: NodeId, message: Message) {
        if !self.rows.contains_key(&from) || message.me.node != from {
            return;
        }
        let Message {
            kind,
            me,
            mut updates,
        } = message;
        updates.truncate(kind.updates_max());
        self.learn(now, me);
        for update in &updates {
            self.hear_of(now, *update);
        }
        if let Some(row) = self.rows.get_mut(&from) {
            row.heard = now;
            row.process = (me.uuid, me.boot);
            if let Kind::Ack(number) = kind {
                row.distance.acked(now, number);
            }
        }
        match kind {
            Kind::Ping(number) => self.send(from, Kind::Ack(number)),
            Kind::Ack(number) => self.acked(number),
            Kind::PingRequest { number, target } => self.relay(now, from, number, target),
            Kind::Nack(number) => self.nacked(number),
            Kind::Push { first, last } => self.pushed(from, first, last, &updates),
            Kind::Pull => self.pulled(now),
        }
    }

    /// Returns a failure detector that starts with every peer up.
    #[must_use]
    pub fn new(
        config: Config,
        me: NodeId,
        process: (NodeUuid, u64),
        peers: impl IntoIterator<Item = NodeId>,
        seed: u64,
        now: Instant,
    ) -> Self {
        let peers = peers.into_iter().filter(|peer| *peer != me);
        let mut rng = Pcg64Mcg::seed_from_u64(seed);
        let first = config.probe_interval.mul_f64(rng.random());
        let mut pages = Pcg64Mcg::seed_from_u64(seed ^ 0x5341_4745);
        let first_sync = config.probe_interval.mul_f64(1.0 + pages.random::<f64>());
        let mut gossip = Self {
            health: Health::new(config.health_max),
            next_sync: now + first_sync,
            sync_from: NodeId::new(0),
            synced: false,
            pages,
            config,
            me: Update {
                node: me,
                uuid: process.0,
                boot: process.1,
                incarnation: 1,
                state: State::Up,
            },
            rows: peers.map(|node| (node, Row::new(now, node))).collect(),
            suspects: BTreeSet::new(),
            down: BTreeSet::new(),
            distant: BTreeSet::new(),
            are_neighbours_stale: false,
            neighbours: BTreeSet::new(),
            visitor: me,
            order: VecDeque::new(),
            probe: None,
            relays: BTreeMap::new(),
            broadcasts: Broadcasts::default(),
            next_probe: now + first,
            round: 0,
            number: rng.random::<u64>() >> 1,
            outputs: VecDeque::new(),
            rng,
        };
        gossip.broadcasts.insert(me, 0);
        gossip.choose_neighbours();
        gossip
    }

    /// Adds a node to the members that this failure detector probes.
    pub fn add(&mut self, now: Instant, node: NodeId) {
        if node != self.me.node && !self.rows.contains_key(&node) {
            self.rows.insert(node, Row::new(now, node));
            self.choose_neighbours();
        }
    }

    /// Names the members of other sites. They help with a probe only if no other member can.
    pub fn set_distant(&mut self, nodes: impl IntoIterator<Item = NodeId>) {
        let distant = nodes.into_iter().collect();
        self.are_neighbours_stale |= self.distant != distant;
        self.distant = distant;
    }

    /// Returns what identifies this process: the id of the node's data directory, and its boot counter.
    #[must_use]
    pub const fn life(&self) -> (NodeUuid, u64) {
        (self.me.uuid, self.me.boot)
    }

    /// Changes the data directory that this node reports, after the directory has been given a new
    /// uuid.
    pub fn rename(&mut self, uuid: NodeUuid, boot: u64) {
        (self.me.uuid, self.me.boot) = (uuid, boot);
        self.me.incarnation += 1;
        self.broadcasts.insert(self.me.node, 0);
    }

    /// Removes a node from the members that this failure detector probes.
    pub fn remove(&mut self, node: NodeId) {
        self.rows.remove(&node);
        self.suspects.remove(&node);
        self.down.remove(&node);
        self.are_neighbours_stale = true;
        self.broadcasts.remove(node);
        self.probe.take_if(|probe| probe.target == node);
        self.relays.retain(|_, relay| relay.for_node != node);
        self.order.retain(|next| *next != node);
    }

    /// The state of a member; `None` for an unknown node.
    #[must_use]
    pub fn state(&self, node: NodeId) -> Option<State> {
        if node == self.me.node {
            return Some(State::Up);
        }
        self.rows.get(&node).map(|row| row.update.state)
    }

    /// A member's latest membership update, and the time at which it entered its current state.
    #[must_use]
    pub fn row(&self, node: NodeId) -> Option<(Update, Instant)> {
        self.rows.get(&node).map(|row| (row.update, row.since))
    }

    /// Returns how slow this process itself seems to be (its Lifeguard score): zero is healthy,
    /// [`Config::health_max`] is the worst.
    #[must_use]
    pub const fn health(&self) -> u32 {
        self.health.score()
    }

    /// The network round-trip time to a member; zero if unknown. A member of another site that is no
    /// neighbour may never have been pinged, and then counts as far away as the farthest.
    #[must_use]
    pub fn round_trip(&self, node: NodeId) -> Duration {
        let row = self.rows.get(&node);
        let measured = row.map_or(Duration::ZERO, |row| row.distance.round_trip());
        if measured.is_zero() && self.distant.contains(&node) && !self.is_neighbour(node) {
            return self.round_trip_max();
        }
        measured
    }

    /// The longest round trip to a member that is not down.
    #[must_use]
    pub fn round_trip_max(&self) -> Duration {
        let rows = self.rows.values();
        let live = rows.filter(|row| row.update.state != State::Down);
        let round_trips = live.map(|row| row.distance.round_trip());
        round_trips.max().unwrap_or_default()
    }

    /// Records that a peer has sent something, and so is alive.
    pub fn mark_alive(&mut self, now: Instant, node: NodeId) {
        let Some(row) = self.rows.get_mut(&node) else {
            return;
        };
        row.heard = now;
        let missed = row.update.state != State::Up;
        if self
            .probe
            .as_ref()
            .is_some_and(|probe| probe.target == node)
        {
            self.answered();
        }
        if missed && self.probe.is_none() {
            self.start_probe(now, node);
        }
    }

    /// The time at which the caller must next call [`handle_timeout`](Self::handle_timeout).
    #[must_use]
    pub fn poll_timeout(&self) -> Instant {
        let mut next = self.next_probe.min(self.next_sync);
        if let Some(probe) = &self.probe
            && !probe.indirect
        {
            next = next.min(self.indirect_at(probe));
        }
        let relays = self.relays.values().map(Relay::wakes);
        let suspects = self.suspect_rows().map(|row| row.refute_until);
        relays.chain(suspects).fold(next, Instant::min)
    }

    fn suspect_rows(&self) -> impl Iterator<Item = &Row> {
        self.suspects.iter().filter_map(|node| self.rows.get(node))
    }

    /// The next effect to carry out, if any.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// The longest time for which a dead member can appear to be up, in a cluster of this size.
    #[must_use]
    pub fn detection_bound(&self) -> Duration {
        let pass = u32::try_from(self.rows.len())
            .unwrap_or(u32::MAX)
            .saturating_mul(4);
        self.config.probe_interval.saturating_mul(pass) + self.suspicion() * 2
    }
}

/// A change of a member's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// A member has changed state or has restarted; contains its new membership row.
    Changed(Update),
}

/// An effect that the caller must carry out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Send a message; it may be lost.
    Send {
        /// The receiver.
        to: NodeId,
        /// The message.
        message: Message,
    },
    /// Report a change of membership.
    Event(Event),
}

#[derive(Debug)]
struct Row {
    update: Update,
    since: Instant,
    heard: Instant,
    /// The deadline after which this node declares the member down, if it is still suspected.
    refute_until: Instant,
    /// True if this member did not answer its last probe. A second miss in a row makes it a suspect.
    missed: bool,
    /// Identifies the process that sent the member's last message: its data directory id and boot counter.
    /// After a restart this differs from `update`, until the member has raised its incarnation number.
    process: (NodeUuid, u64),
    distance: Distance,
}

impl Row {
    /// Returns the initial membership row for a node from which nothing was received yet.
    const fn new(now: Instant, node: NodeId) -> Self {
        Self {
            update: Update {
                node,
                uuid: NodeUuid::new(0),
                boot: 0,
                incarnation: 0,
                state: State::Up,
            },
            since: now,
            heard: now,
            refute_until: now,
            missed: false,
            process: (NodeUuid::new(0), 0),
            distance: Distance::UNKNOWN,
        }
    }
}

/// The probe in progress.
#[derive(Debug)]
struct Probe {
    target: NodeId,
    number: u64,
    sent: Instant,
    indirect: bool,
    /// The number of members that were asked to ping the target indirectly, and have not replied at all.
    missing: u32,
}

/// A ping that this node sends on behalf of another member: an indirect probe in SWIM.
#[derive(Debug)]
struct Relay {
    for_node: NodeId,
    for_number: u64,
    /// When to tell the asking member that the target has not answered (a nack); `None` once that is sent.
    nack_at: Option<Instant>,
    until: Instant,
}

impl Relay {
    fn wakes(&self) -> Instant {
        self.nack_at.unwrap_or(self.until)
    }
}
