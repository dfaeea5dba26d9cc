//! Tracks which peers are reachable from this node. Requests are routed to those peers.
//!
//! Gossip detects whether a node is alive, partly through indirect probes. In a partial network partition, a
//! peer can be alive but unreachable from this node. So a node sends a heartbeat once a second, and resends
//! it until the peer responds. Only responses count, because a link may fail in one direction. A peer that
//! gets heartbeats is marked unreachable at most 2.25 s after its last response.
//!
//! Only *watched* peers get regular heartbeats: gossip neighbours and the targets of recent requests. So the
//! traffic does not grow with the cluster. Any other peer counts as unreachable while gossip reports it down.
//! If all nodes verified that, their handshakes would flood a slow peer. With up to ten nodes, a shard also
//! watches the same shard of all other nodes.
//!
//! All peers get one heartbeat after startup and after a clock correction. In a small cluster they also get
//! one when a network partition is suspected, and are watched while alive but unreachable. A large cluster
//! must not do that: overload looks like a network partition, and each heartbeat needs a handshake.
//!
//! The timeout counts missed heartbeats rather than time, so that a paused process does not mistake its own
//! pause for a network failure.
//!
//! Each response carries the peer's wall clock for `hybrid_clock`, so unwatched peers also get heartbeats,
//! round-robin. Heartbeats and responses also carry their sender's HTTP and Redis addresses, so that every
//! node can list the other nodes for its clients.
//!
//! A heartbeat's id advances with its sender's monotonic clock. That reveals a suspend of the receiver even
//! if all its own clocks have stood still, as in a paused virtual machine. Ids are compared with an
//! upper bound that network delay can only loosen, so overload does not look like a suspend.

use std::time::Duration;

use litemap::LiteMap;
use quorate_gossip::{Gossip, Instant, MemberState};
use quorate_ring::{MemberId, check_address};

use crate::{
    effect::{internal_message::InternalEvent, observability_event::Event, outbox::Outbox},
    message::{ClientAddresses, ClientProtocol, Message, RpcId, TrafficClass},
};

/// Time between regular heartbeats to a peer.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Time after which a heartbeat without a response is resent.
const RESEND_INTERVAL: Duration = Duration::from_millis(125);
/// A peer is unreachable after this many consecutive missed heartbeats. At 30 % packet loss, the false
/// positive rate is one in a thousand.
const MISSED_HEARTBEATS_MAX: u32 = 10;
/// A heartbeat response that took more milliseconds than this is not used to estimate the peer's clock.
const CLOCK_SAMPLE_RTT_MAX_MS: u64 = 1_000;
/// A peer's clock has jumped if its offset changes by more than this, which network delay cannot explain.
const CLOCK_JUMP_THRESHOLD_MS: u64 = 2 * CLOCK_SAMPLE_RTT_MAX_MS;
/// If a peer's monotonic clock has provably gained more than this on the local one, this node may have been
/// suspended. The margin is for messages that overtake each other.
const MONOTONIC_GAIN_MAX_MS: u64 = 500;
/// A peer whose monotonic clock gains twice within this time may simply have a fast clock.
const REPEATED_GAIN_WINDOW: Duration = Duration::from_mins(5);
/// Heartbeat ids that differ by more than this, 30 years in milliseconds, come from different processes.
const IDS_OF_ONE_PROCESS_MAX: u64 = 1 << 40;
/// A peer gets heartbeats for this many intervals after the last request that has used it.
const HEARTBEATS_AFTER_LAST_REQUEST: u8 = 5;
/// In a large cluster, a peer gets heartbeats for this many intervals after it becomes unreachable.
const HEARTBEATS_TO_UNREACHABLE_PEER: u8 = 60;
/// One extra peer gets a heartbeat every this many intervals, to keep all clock samples fresh.
const INTERVALS_PER_CLOCK_SAMPLE: u64 = 5;
/// The number of unreachable gossip neighbours that suggests a network partition rather than a dead node.
const LOST_NEIGHBOURS_FOR_NETSPLIT: usize = 2;

/// The id of a peer's heartbeat, and of a heartbeat of this node that was sent before it.
#[derive(Clone, Copy, Debug)]
struct IdBaseline {
    peer: RpcId,
    own: RpcId,
}

#[derive(Clone, Copy, Debug, Default)]
struct PeerHeartbeatState {
    /// When the peer's last message of any kind arrived.
    heard_at: Option<Instant>,
    /// Heartbeats sent since the peer's last response.
    missed: u32,
    /// When a message from this unreachable peer last prompted an extra heartbeat to it.
    extra_sent_at: Option<Instant>,
    /// The peer's boot counter, as last announced. A new value shows that the peer has restarted.
    boot_count: Option<u64>,
    /// The number of further intervals in which the peer gets heartbeats even if it is not a neighbour.
    rounds_left: u8,
    /// The peer's wall clock minus the heartbeat id (a send time) in its last response, in milliseconds.
    clock_offset: Option<u64>,
    /// The heartbeat to which the peer has responded since its own last heartbeat, if any.
    responded_id: Option<RpcId>,
    /// The two latest limits on the peer's ids, which stay valid while it is unreachable. One alone may be
    /// wrong, because a response can overtake heartbeats that have waited for a handshake.
    baselines: [Option<IdBaseline>; 2],
    /// When the peer's ids last exceeded both limits.
    gained_at: Option<Instant>,
    /// True if the peer counts as unreachable only because gossip reports it down.
    is_presumed_down: bool,
    /// True once the peer has been sent a heartbeat, which carries this node's client addresses.
    knows_our_addresses: bool,
    /// True if the peer gets one heartbeat in the next interval.
    is_due: bool,
}

impl PeerHeartbeatState {
    const fn is_unreachable(self) -> bool {
        self.missed > MISSED_HEARTBEATS_MAX || self.is_presumed_down
    }

    const fn is_response_pending(self) -> bool {
        self.missed > 0 && !self.is_unreachable()
    }

    /// Starts a heartbeat interval. Returns whether the peer gets a regular heartbeat in it.
    fn begin_heartbeat_interval(
        &mut self,
        out: &mut Outbox,
        node: MemberId,
        gossip: &Gossip,
        is_large: bool,
    ) -> bool {
        let is_down = gossip.member_state(node) == Some(MemberState::Down);
        let is_up_but_unreachable = !is_down && self.missed > MISSED_HEARTBEATS_MAX;
        let is_watched = self.rounds_left > 0
            || gossip.is_neighbour(node)
            || (!is_large && (is_up_but_unreachable || self.is_due));
        self.rounds_left = self.rounds_left.saturating_sub(1);
        if is_watched && is_down && !self.is_unreachable() {
            // Gossip may be wrong that the peer is down, so keep sending heartbeats until both agree.
            self.rounds_left = self.rounds_left.max(1);
        } else if (self.is_presumed_down && !is_down) || (is_up_but_unreachable && !is_watched) {
            self.mark_reachable(out, node);
        } else if is_down && !is_watched && self.missed == 0 && !self.is_presumed_down {
            self.is_presumed_down = true;
            out.emit_event(Event::PeerUnreachable { node });
        }
        is_watched
    }

    fn mark_reachable(&mut self, out: &mut Outbox, node: MemberId) {
        if self.is_unreachable() {
            out.emit_event(Event::PeerReachable { node });
            out.emit_internal_event(InternalEvent::PeerReachable(node));
        }
        self.missed = 0;
        self.is_presumed_down = false;
    }

    /// Counts a sent heartbeat as missed until the peer responds.
    fn count_sent_heartbeat(&mut self, out: &mut Outbox, node: MemberId) {
        if std::mem::take(&mut self.is_presumed_down) {
            // From now on, only a response makes the peer reachable again; gossip does not.
            self.missed = MISSED_HEARTBEATS_MAX;
        } else if self.missed == MISSED_HEARTBEATS_MAX {
            out.emit_event(Event::PeerUnreachable { node });
        }
        self.missed = self.missed.saturating_add(1);
    }

    /// Records the wall clock in the response to heartbeat `id`. True if the peer's clock has jumped.
    fn record_peer_wall_clock(&mut self, id: RpcId, wall_ms: u64) -> bool {
        self.responded_id = Some(id);
        let offset = wall_ms.wrapping_sub(id.0);
        let before = self.clock_offset.replace(offset).unwrap_or(offset);
        CLOCK_JUMP_THRESHOLD_MS < offset.wrapping_sub(before).cast_signed().unsigned_abs()
    }

    /// Records the id of a heartbeat from the peer. True if the id is further ahead than the local monotonic
    /// clock explains. `own_id` is the id that a heartbeat of this node would have now.
    fn record_heartbeat_id(&mut self, id: RpcId, own_id: RpcId) -> bool {
        let is_exceeded = |baseline: IdBaseline| {
            let elapsed_ms = own_id.0.wrapping_sub(baseline.own.0);
            // NTP may speed a clock up by a twelfth.
            let explained_ms = elapsed_ms + elapsed_ms / 8 + MONOTONIC_GAIN_MAX_MS;
            (explained_ms..IDS_OF_ONE_PROCESS_MAX).contains(&id.0.wrapping_sub(baseline.peer.0))
        };
        let has_gained = self.baselines.iter().all(|baseline| baseline.is_some_and(is_exceeded));
        // The peer sent this heartbeat after its response, however long both have been under way.
        if let Some(own) = self.responded_id.take() {
            self.baselines = [self.baselines[1], Some(IdBaseline { peer: id, own })];
        }
        has_gained
    }
}

/// The heartbeats to all peers.
#[derive(Debug)]
pub struct Heartbeats {
    peers: LiteMap<MemberId, PeerHeartbeatState>,
    /// A heartbeat's id is this random number plus the monotonic time in milliseconds. So the id in a
    /// response gives the heartbeat's age, and responses to an earlier process do not look recent.
    first_id: u64,
    /// Counts intervals. Starts at a random value, so that nodes do not all sample the same peer's clock.
    rounds: u64,
    is_isolated: bool,
    /// When this node last discarded its clock samples.
    samples_discarded_at: Option<Instant>,
    next_round: Instant,
    next_timeout: Instant,
    /// This node's current HTTP and Redis addresses.
    own_addresses: ClientAddresses,
    /// The peers' HTTP and Redis addresses, from their latest heartbeat or response.
    addresses: LiteMap<MemberId, ClientAddresses>,
}

impl Heartbeats {
    /// Starts with all peers reachable. `first_id` must differ in every process.
    pub(crate) const fn new(first_id: u64, now: Instant) -> Self {
        Self {
            peers: LiteMap::new(),
            first_id,
            rounds: first_id,
            is_isolated: false,
            samples_discarded_at: None,
            next_round: now,
            next_timeout: now,
            own_addresses: ClientAddresses::new(),
            addresses: LiteMap::new(),
        }
    }

    /// False if the peer has stopped responding to this node.
    pub(crate) fn is_peer_reachable(&self, node: MemberId) -> bool {
        self.peers.get(&node).is_none_or(|peer| !peer.is_unreachable())
    }

    /// Sends a peer an extra heartbeat, which does not count as missed.
    pub fn probe(&self, out: &mut Outbox, now: Instant, node: MemberId) {
        let (id, addresses) = (self.heartbeat_id_at(now), self.own_addresses.clone());
        out.send(node, TrafficClass::Gossip, Message::Heartbeat { id, addresses });
    }

    /// True if a message from the peer has arrived after `since`.
    pub fn has_heard_since(&self, node: MemberId, since: Instant) -> bool {
        self.peers.get(&node).is_some_and(|peer| Some(since) < peer.heard_at)
    }

    /// Sets this node's address for a client protocol. A change is sent to the peers immediately.
    pub fn advertise_client_address(
        &mut self,
        now: Instant,
        protocol: ClientProtocol,
        address: Option<String>,
    ) {
        if self.own_addresses.get(&protocol) == address.as_ref() {
            return;
        }
        match address {
            Some(address) => self.own_addresses.insert(protocol, address),
            None => self.own_addresses.remove(&protocol),
        };
        self.schedule_heartbeat_to_all_peers();
        self.next_round = now;
        self.next_timeout = now;
    }

    /// Schedules another heartbeat to every peer in the next interval.
    fn schedule_heartbeat_to_all_peers(&mut self) {
        for (_, peer) in &mut self.peers {
            peer.is_due |= peer.knows_our_addresses;
        }
    }

    /// Takes the id of a peer's heartbeat. Returns true if it suggests that this node has been suspended. If
    /// the last such suspicion `was_refuted`, peers whose clocks keep gaining are ignored.
    pub(crate) fn detect_suspend(
        &mut self,
        from: MemberId,
        id: RpcId,
        now: Instant,
        was_refuted: bool,
    ) -> bool {
        let own_id = self.heartbeat_id_at(now);
        let Some(peer) = self.peers.get_mut(&from) else {
            return false;
        };
        if !peer.record_heartbeat_id(id, own_id) {
            return false;
        }
        let is_repeated =
            peer.gained_at.replace(now).is_some_and(|at| now < at + REPEATED_GAIN_WINDOW);
        !(is_repeated && was_refuted)
    }

    /// Samples all clocks anew. Responses to earlier heartbeats no longer count as recent, because they may
    /// have waited during a suspend.
    pub(crate) fn resample_clocks(&mut self, now: Instant) {
        for (_, peer) in &mut self.peers {
            peer.clock_offset = None;
            peer.responded_id = None;
            peer.baselines = [None; 2];
        }
        self.samples_discarded_at = Some(now);
        self.schedule_heartbeat_to_all_peers();
        // The new heartbeats need a higher id than all earlier ones.
        self.next_round = now + Duration::from_millis(1);
        self.next_timeout = self.next_round;
    }

    /// Schedules heartbeats round-robin to refresh the peers' clock samples. Samples are extrapolated with
    /// the local monotonic clock, so old ones would all share its drift and outvote the fresh ones.
    /// Discarded samples are requested again until the peer responds.
    fn schedule_clock_sample(&mut self, gossip: &Gossip, is_large: bool) {
        self.rounds = self.rounds.wrapping_add(1);
        if self.samples_discarded_at.is_some()
            && (!is_large || self.rounds.is_multiple_of(INTERVALS_PER_CLOCK_SAMPLE))
        {
            for (node, peer) in
                self.peers.iter_mut().filter(|(_, peer)| peer.clock_offset.is_none())
            {
                peer.is_due |= gossip.member_state(*node) != Some(MemberState::Down);
            }
        }
        let turn = (self.rounds / INTERVALS_PER_CLOCK_SAMPLE).checked_rem(self.peers.len() as u64);
        if self.rounds.is_multiple_of(INTERVALS_PER_CLOCK_SAMPLE)
            && let Some(turn) = turn.and_then(|turn| usize::try_from(turn).ok())
            && let Some((node, peer)) = self.peers.iter_mut().nth(turn)
        {
            peer.is_due |= gossip.member_state(*node) != Some(MemberState::Down);
        }
    }

    /// Returns a peer's Redis address. `None` if the peer has none or is unreachable.
    pub fn redis_address_of(&self, node: MemberId) -> Option<&str> {
        let address = self.addresses.get(&node)?.get(&ClientProtocol::Redis)?;
        self.is_peer_reachable(node).then_some(address.as_str())
    }

    /// Returns a peer's HTTP address, even if the peer is unreachable: a client may still reach it.
    pub fn http_address_of(&self, node: MemberId) -> Option<&str> {
        let address = self.addresses.get(&node)?.get(&ClientProtocol::Http)?;
        Some(address.as_str())
    }

    /// Returns the response to heartbeat `id`.
    pub(crate) fn build_response(&self, id: RpcId, wall_ms: u64) -> Message {
        let addresses = self.own_addresses.clone();
        Message::HeartbeatResponse { id, wall_ms, addresses }
    }

    /// Returns when [`on_timeout`](Self::on_timeout) must be called next.
    pub const fn next_timeout(&self) -> Instant {
        self.next_timeout
    }

    /// Sends the heartbeats that are due. `peers` are all other nodes.
    pub(crate) fn on_timeout(
        &mut self,
        out: &mut Outbox,
        now: Instant,
        peers: &[MemberId],
        gossip: &Gossip,
        is_large: bool,
    ) {
        let is_round = self.next_round <= now;
        if is_round {
            self.next_round = now + HEARTBEAT_INTERVAL;
            self.update_peers(out, peers, is_large);
            self.schedule_clock_sample(gossip, is_large);
        }
        let id = self.heartbeat_id_at(now);
        let (mut has_lost_peer, mut has_lost_neighbour) = (false, false);
        for (&node, peer) in &mut self.peers {
            let is_watched = is_round && peer.begin_heartbeat_interval(out, node, gossip, is_large);
            let is_due = is_round && std::mem::take(&mut peer.is_due);
            if is_watched || peer.is_response_pending() {
                let was_reachable = !peer.is_unreachable();
                peer.count_sent_heartbeat(out, node);
                let is_lost = was_reachable && peer.is_unreachable();
                has_lost_peer |= is_lost;
                has_lost_neighbour |= is_lost && gossip.is_neighbour(node);
                if is_lost && is_large {
                    peer.rounds_left = HEARTBEATS_TO_UNREACHABLE_PEER;
                }
            } else if !is_due {
                continue;
            }
            peer.knows_our_addresses = true;
            let addresses = self.own_addresses.clone();
            out.send(node, TrafficClass::Gossip, Message::Heartbeat { id, addresses });
        }
        if has_lost_peer {
            out.emit_internal_event(InternalEvent::PeersLost);
        }
        if has_lost_neighbour {
            self.on_neighbour_lost(out.me, gossip, is_large);
        }
        let awaits = self.peers.values().any(|peer| peer.is_response_pending());
        // While some peer's heartbeat is being retried, delay the regular heartbeats until the next
        // retry. Otherwise a heartbeat that was only just sent would count as missed.
        self.next_timeout = if awaits { now + RESEND_INTERVAL } else { self.next_round };
    }

    fn on_neighbour_lost(&mut self, me: MemberId, gossip: &Gossip, is_large: bool) {
        // A network partition never separates the shards of a node.
        let is_remote = |node: MemberId| !node.shares_node_with(me);
        let neighbours =
            self.peers.iter().filter(|(node, _)| gossip.is_neighbour(**node) && is_remote(**node));
        let lost = neighbours.clone().filter(|(_, peer)| peer.is_unreachable()).count();
        if is_large {
            self.is_isolated |= lost == neighbours.count();
        } else if lost >= LOST_NEIGHBOURS_FOR_NETSPLIT {
            self.schedule_heartbeat_to_all_peers();
        }
    }

    /// True if, in a large cluster, all gossip neighbours became unreachable and no peer has responded since.
    /// Gossip itself would take much longer to mark most members down.
    pub(crate) const fn is_isolated(&self) -> bool {
        self.is_isolated
    }

    /// Adds new peers, removes former ones, and extends the heartbeats to peers that requests have used.
    fn update_peers(&mut self, out: &mut Outbox, peers: &[MemberId], is_large: bool) {
        let new = PeerHeartbeatState { is_due: !is_large, ..PeerHeartbeatState::default() };
        let known = |node: &MemberId| (*node, self.peers.get(node).copied().unwrap_or(new));
        self.peers = peers.iter().map(known).collect();
        self.addresses.retain(|node, _| self.peers.contains_key(node));
        self.watch(out.take_recently_used_peers());
    }

    /// Sends these peers regular heartbeats for the next few intervals.
    pub(crate) fn watch(&mut self, peers: impl IntoIterator<Item = MemberId>) {
        for node in peers {
            if let Some(peer) = self.peers.get_mut(&node) {
                peer.rounds_left = peer.rounds_left.max(HEARTBEATS_AFTER_LAST_REQUEST);
            }
        }
    }

    /// Marks a peer as reachable if its message shows that this node's messages get through.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "other messages show only that the peer can send"
    )]
    pub fn on_message(
        &mut self,
        out: &mut Outbox,
        now: Instant,
        from: MemberId,
        message: &Message,
    ) {
        let id = self.heartbeat_id_at(now);
        if let Message::Heartbeat { addresses, .. } | Message::HeartbeatResponse { addresses, .. } =
            message
        {
            let mut addresses = addresses.clone();
            addresses.retain(|_, address| check_address(address).is_ok());
            self.addresses.insert(from, addresses);
        }
        // If one clock has jumped, resample all: the cluster time changes only when a majority does.
        if let Message::HeartbeatResponse { id, wall_ms, .. } = message
            && self.is_recent_heartbeat_id(*id, now)
            && let Some(peer) = self.peers.get_mut(&from)
            && peer.record_peer_wall_clock(*id, *wall_ms)
        {
            self.schedule_heartbeat_to_all_peers();
        }
        // After isolation, contact all peers: gossip has marked many down, and each must refute that.
        if matches!(message, Message::HeartbeatResponse { .. })
            && std::mem::take(&mut self.is_isolated)
        {
            self.schedule_heartbeat_to_all_peers();
            self.next_round = now;
            self.next_timeout = now;
        }
        let Some(peer) = self.peers.get_mut(&from) else {
            return;
        };
        peer.heard_at = Some(now);
        let is_reachable = match message {
            // Responses to requests count too: a busy link may drop heartbeat datagrams while its streams
            // still work.
            Message::HeartbeatResponse { .. }
            | Message::Fetched { .. }
            | Message::Replicated { .. }
            | Message::Forwarded { .. } => true,
            // A restarted peer counts as reachable again, because it may report that it is ready before it
            // has responded to a heartbeat.
            Message::Announce { announcement, .. } => {
                peer.boot_count.replace(announcement.boot) != Some(announcement.boot)
                    && peer.is_unreachable()
            }
            _ => false,
        };
        if is_reachable {
            if peer.is_unreachable() {
                peer.rounds_left = 1;
            }
            peer.mark_reachable(out, from);
        }
        // Probe an unreachable peer that sends a message, because the link may work again. In a large
        // cluster, also send the first heartbeat now, over the connection that an announcement opened.
        let needs_extra = if peer.is_unreachable() {
            peer.extra_sent_at.is_none_or(|at| at + RESEND_INTERVAL <= now)
        } else {
            !peer.knows_our_addresses && !peer.is_due
        };
        if needs_extra {
            peer.extra_sent_at = Some(now);
            peer.knows_our_addresses = true;
            let addresses = self.own_addresses.clone();
            out.send(from, TrafficClass::Gossip, Message::Heartbeat { id, addresses });
        }
    }

    /// True if this process has sent the heartbeat with this id within the last `CLOCK_SAMPLE_RTT_MAX_MS`,
    /// and after it last discarded its clock samples.
    pub(crate) fn is_recent_heartbeat_id(&self, id: RpcId, now: Instant) -> bool {
        let age_ms = self.heartbeat_age_ms(id, now);
        let is_later = |at| age_ms < self.heartbeat_age_ms(self.heartbeat_id_at(at), now);
        age_ms <= CLOCK_SAMPLE_RTT_MAX_MS && self.samples_discarded_at.is_none_or(is_later)
    }

    /// Returns how many milliseconds ago this process sent the heartbeat with this id.
    pub(crate) const fn heartbeat_age_ms(&self, id: RpcId, now: Instant) -> u64 {
        self.heartbeat_id_at(now).0.wrapping_sub(id.0)
    }

    const fn heartbeat_id_at(&self, now: Instant) -> RpcId {
        RpcId(self.first_id.wrapping_add(now.as_nanos() / 1_000_000))
    }

    /// For tests: treats a peer as if it had missed too many heartbeats.
    pub fn mark_unreachable(&mut self, node: MemberId) {
        self.peers.entry(node).or_default().missed = MISSED_HEARTBEATS_MAX + 1;
    }
}

#[cfg(test)]
mod tests {
    use quorate_gossip::Config;
    use quorate_ring::NodeUuid;

    use super::*;
    use crate::fixtures::{member_id, sent_messages};

    fn heartbeat_id(message: &Message) -> RpcId {
        let Message::Heartbeat { id, .. } = message else {
            panic!("not a heartbeat: {message:?}");
        };
        *id
    }

    struct Harness {
        heartbeats: Heartbeats,
        out: Outbox,
        now: Instant,
    }

    impl Harness {
        fn new() -> Self {
            Self {
                heartbeats: Heartbeats::new(7 << 40, Instant::START),
                out: Outbox::new(member_id(1), 1),
                now: Instant::START,
            }
        }

        /// Runs the next timeout, `late_ms` too late. Returns the heartbeat to n2, if there is one.
        fn run_timeout(&mut self, late_ms: u64) -> Option<RpcId> {
            self.now = self.heartbeats.next_timeout() + Duration::from_millis(late_ms);
            let process_id = (NodeUuid::ANY, 1);
            let gossip = Gossip::new(
                Config::for_lan(),
                member_id(1),
                process_id,
                [member_id(2)],
                1,
                self.now,
            );
            self.heartbeats.on_timeout(&mut self.out, self.now, &[member_id(2)], &gossip, false);
            sent_messages(&mut self.out).pop().map(|(_, message)| heartbeat_id(&message))
        }

        fn receive(&mut self, message: &Message) {
            self.heartbeats.on_message(&mut self.out, self.now, member_id(2), message);
        }

        fn reaches(&self) -> bool {
            self.heartbeats.is_peer_reachable(member_id(2))
        }
    }

    const fn response(id: RpcId) -> Message {
        Message::HeartbeatResponse { id, wall_ms: id.0, addresses: ClientAddresses::new() }
    }

    #[test]
    fn peer_is_unreachable_until_it_responds_even_if_it_sends() {
        let mut test = Harness::new();
        let first = test.run_timeout(0).unwrap();
        test.receive(&response(first));
        while test.reaches() {
            let id = test.run_timeout(0).unwrap_or(first);
            test.receive(&Message::Heartbeat { id, addresses: ClientAddresses::new() });
        }
        assert_eq!(test.now.since(Instant::START).as_millis(), 2_250);
        let prompted = sent_messages(&mut test.out);
        assert_eq!(prompted.len(), 1, "its message prompts a heartbeat");
        test.receive(&response(heartbeat_id(&prompted[0].1)));
        assert!(test.reaches());
    }

    #[test]
    fn redis_address_is_dropped_when_withdrawn_or_unreachable() {
        let mut test = Harness::new();
        let mut peer = Heartbeats::new(0, Instant::START);
        let id = test.run_timeout(0).unwrap();
        for address in [Some("b:6379"), None, Some("b:6380")] {
            peer.advertise_client_address(
                test.now,
                ClientProtocol::Redis,
                address.map(str::to_owned),
            );
            test.receive(&peer.build_response(id, 1));
            assert_eq!(test.heartbeats.redis_address_of(member_id(2)), address);
        }
        test.heartbeats.mark_unreachable(member_id(2));
        assert_eq!(test.heartbeats.redis_address_of(member_id(2)), None);
    }

    #[test]
    fn only_address_change_triggers_immediate_heartbeat() {
        let mut test = Harness::new();
        test.run_timeout(0);
        test.heartbeats.advertise_client_address(test.now, ClientProtocol::Redis, None);
        assert!(test.now < test.heartbeats.next_timeout());
        test.heartbeats.advertise_client_address(
            test.now,
            ClientProtocol::Redis,
            Some("a:6379".to_owned()),
        );
        assert_eq!(test.now, test.heartbeats.next_timeout());
        assert!(test.run_timeout(0).is_some());
    }

    #[test]
    fn process_pause_does_not_mark_peers_unreachable() {
        let mut test = Harness::new();
        let before = test.run_timeout(0).unwrap();
        let after = test.run_timeout(60_000).unwrap();
        assert!(test.reaches());
        assert!(!test.heartbeats.is_recent_heartbeat_id(before, test.now));
        assert!(test.heartbeats.is_recent_heartbeat_id(after, test.now));
    }

    #[test]
    fn response_to_heartbeat_from_before_suspend_is_not_recent() {
        let mut test = Harness::new();
        let before = test.run_timeout(0).unwrap();
        test.heartbeats.resample_clocks(test.now);
        let after = test.run_timeout(0).unwrap();
        assert!(!test.heartbeats.is_recent_heartbeat_id(before, test.now));
        assert!(test.heartbeats.is_recent_heartbeat_id(after, test.now));
    }

    /// Delivers heartbeats of n2, given as id and arrival time in milliseconds. Each follows the response to
    /// a heartbeat that took `rtt_ms`, if any. Returns how many of them suggest a suspend.
    fn count_suspicions(heartbeats: &[(u64, u64, Option<u64>)], was_refuted: bool) -> usize {
        let mut test = Harness::new();
        test.run_timeout(0);
        let suggests_suspend = |&&(id, at_ms, rtt_ms): &&(u64, u64, Option<u64>)| {
            test.now = Instant::START + Duration::from_millis(at_ms);
            if let Some(rtt_ms) = rtt_ms {
                test.receive(&response(RpcId(test.heartbeats.first_id + at_ms - rtt_ms)));
            }
            test.heartbeats.detect_suspend(member_id(2), RpcId(id), test.now, was_refuted)
        };
        heartbeats.iter().filter(suggests_suspend).count()
    }

    const PROMPT: Option<u64> = Some(0);

    #[test]
    fn heartbeat_ids_reveal_suspend() {
        let detects = |heartbeats: &[_]| {
            count_suspicions(&[&[(0, 0, PROMPT)], heartbeats].concat(), false) > 0
        };
        assert!(detects(&[(0, 0, PROMPT), (1_000, 1_000, PROMPT), (14_000, 2_000, PROMPT)]));
        let queued = (0..10).map(|resend| (resend * 125, 0, PROMPT.filter(|_| resend == 0)));
        assert!(detects(&queued.collect::<Vec<_>>()));
        let stale_first = [(0, 0, PROMPT), (1_000, 9_000, None), (21_000, 9_000, None)];
        assert!(detects(&stale_first));
        let after_peer = [
            (0, 0, PROMPT),
            (1_000, 60_000, PROMPT),
            (2_000, 61_000, PROMPT),
            (15_000, 62_000, None),
        ];
        assert!(detects(&after_peer), "the peer was suspended for longer before");
    }

    #[test]
    fn delay_slewing_and_restart_suggest_no_suspend() {
        let handshake = [(5_000, 8_000, None), (6_000, 8_000, Some(3_000)), (8_000, 8_000, None)];
        let overtaken = [(0, 0, PROMPT), (5_000, 8_000, PROMPT), (8_000, 8_000, None)];
        let slow_link = [(0, 900, Some(900)), (1_000, 1_900, Some(900)), (2_000, 2_000, PROMPT)];
        let restart = [(0, 0, PROMPT), (1 << 50, 1_000, PROMPT), ((1 << 50) + 1_000, 2_000, None)];
        let slewing: Vec<_> = (0..99).map(|at| (at * 1_083, at * 1_000, PROMPT)).collect();
        for heartbeats in [&handshake[..], &overtaken, &slow_link, &restart, &slewing] {
            assert_eq!(count_suspicions(heartbeats, false), 0, "{heartbeats:?}");
        }
    }

    #[test]
    fn peer_with_fast_clock_is_ignored_once_refuted() {
        let fast: Vec<_> = (0..1_000).map(|at| (at * 2_000, at * 1_000, PROMPT)).collect();
        assert_eq!(count_suspicions(&fast, true), 1);
        assert_eq!(count_suspicions(&fast, false), 998, "real suspends may repeat");
    }

    #[test]
    fn large_cluster_samples_every_peer_clock_repeatedly() {
        let peers: Vec<MemberId> = (2..40).map(member_id).collect();
        let mut test = Harness::new();
        let process_id = (NodeUuid::ANY, 1);
        let gossip =
            Gossip::new(Config::for_lan(), member_id(1), process_id, peers.clone(), 1, test.now);
        let mut sent_counts = LiteMap::<MemberId, usize>::new();
        let end =
            test.now + Duration::from_secs(2 * INTERVALS_PER_CLOCK_SAMPLE * peers.len() as u64);
        while test.heartbeats.next_timeout() < end {
            let now = test.heartbeats.next_timeout();
            test.heartbeats.on_timeout(&mut test.out, now, &peers, &gossip, true);
            for (to, heartbeat) in sent_messages(&mut test.out) {
                *sent_counts.entry(to).or_default() += 1;
                let response = response(heartbeat_id(&heartbeat));
                test.heartbeats.on_message(&mut test.out, now, to, &response);
            }
        }
        assert!(peers.iter().all(|peer| sent_counts[peer] >= 2), "{sent_counts:?}");
    }

    #[test]
    fn response_to_heartbeat_sent_by_another_process_is_not_counted_as_recent() {
        let id = Harness::new().run_timeout(0).unwrap();
        let other = Heartbeats::new(9 << 40, Instant::START);
        assert!(!other.is_recent_heartbeat_id(id, Instant::START));
    }
}
