//! The network: decides when messages between nodes, and between clients and nodes, arrive.
//!
//! The options set how many messages are lost, delayed, duplicated or reordered. A cut link loses all
//! messages. A stalled link holds them back, and then delivers them in a burst. Links may also take time per
//! message and per byte, which causes queueing. Links are directed, and each has its own latency. Clients use
//! streams, so their requests and responses may be lost or late, but are never duplicated.

use crate::{options::NetOptions, world::rng::Rng};

/// Counts of what happened to messages.
#[derive(Clone, Copy, Debug, Default)]
pub struct NetCounts {
    /// Messages given to the network.
    pub sent: u64,
    /// The number of messages that were lost at random.
    pub lost: u64,
    /// The number of messages that were lost because their link was cut.
    pub cut: u64,
    /// The number of messages that were delivered twice.
    pub duplicated: u64,
    /// The number of messages that got an extra delay.
    pub late: u64,
    /// The number of messages that arrived before one that was sent earlier on the same link.
    pub reordered: u64,
    /// The number of messages that a stalled link held back and delivered later.
    pub stalled: u64,
    /// The number of messages that had to wait while their link transmitted earlier ones.
    pub queued: u64,
    /// The number of messages that were dropped because their link's queue was full.
    pub queue_drops: u64,
    /// The number of client requests, and responses to clients, that were lost.
    pub client_lost: u64,
}

/// When the copies of one message arrive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ArrivalTimes {
    /// When the message arrives; `None` if it was lost.
    pub first: Option<u64>,
    /// When the duplicate arrives, if there is one.
    pub second: Option<u64>,
}

#[derive(Clone, Debug, Default)]
struct Link {
    cut: bool,
    stalled_until: u64,
    free_at: u64,
    latency_factor: u64,
    /// The additional delay between two sites.
    site_delay: u64,
    /// The factor by which the link is slower than usual at present.
    slowdown: u64,
    last_arrival: u64,
    last_sent: u64,
    /// The time until which held-back messages still arrive after the link was restored. Without
    /// reordering, later messages wait for them.
    held_until: u64,
    /// Until when each kind of [`LinkFault`] has affected a message.
    faulty_until: [Option<u64>; 3],
}

/// What can happen to a message on a link that is not cut.
#[derive(Clone, Copy, Debug)]
pub(crate) enum LinkFault {
    /// The message was dropped at random.
    Loss,
    /// The message got an extra delay.
    Delay,
    /// Queueing and transmission took longer than `CONGESTION_THRESHOLD`.
    Congestion,
}

impl Link {
    fn record(&mut self, fault: LinkFault, until: u64) {
        let known = &mut self.faulty_until[fault as usize];
        *known = Some(until).max(*known);
    }
}

/// A link is congested while it needs more than this many nanoseconds to transmit its queue.
const CONGESTION_THRESHOLD: u64 = 50_000_000;

/// The longest time that a message may wait for its link, in nanoseconds. Beyond that, the link drops the
/// message, as a full queue does.
const QUEUE_DELAY_MAX: u64 = 1_000_000_000;

/// All links.
#[derive(Debug)]
pub struct Network {
    nodes: usize,
    links: Vec<Link>,
    options: NetOptions,
    rng: Rng,
    /// When the extra delay of the last late, held-back or slowed message or client request ends.
    pub(crate) late_until: u64,
    /// Counts of the messages that were sent, lost, delayed and so on.
    pub counts: NetCounts,
}

impl Network {
    /// Returns a network with links between this many nodes.
    #[must_use]
    pub fn new(nodes: usize, options: NetOptions, seed: u64) -> Self {
        let mut speeds = Rng::new(seed, 0x0e71);
        let mut link = || Link {
            latency_factor: speeds.between(1, options.latency_spread),
            slowdown: 1,
            ..Link::default()
        };
        Self {
            nodes,
            links: (0..nodes * nodes).map(|_| link()).collect(),
            options,
            rng: Rng::new(seed, 0x0e70),
            late_until: 0,
            counts: NetCounts::default(),
        }
    }

    /// Returns the number of links on which a message was sent after the time `since`.
    #[must_use]
    pub fn links_used_after(&self, since: u64) -> usize {
        let used = self.links.iter().filter(|link| since < link.last_sent);
        used.count()
    }

    /// Adds the cross-site latency to the links between sites.
    pub fn set_site_delays(&mut self, sites: &crate::options::SiteOptions) {
        for (at, link) in self.links.iter_mut().enumerate() {
            let is_near = sites.site(at / self.nodes) == sites.site(at % self.nodes);
            link.site_delay = if is_near { 0 } else { sites.delay };
        }
    }

    /// Sends a message of this many bytes from one node to another.
    pub fn send(&mut self, now: u64, from: usize, to: usize, bytes: usize) -> ArrivalTimes {
        self.counts.sent += 1;
        let link = &mut self.links[from * self.nodes + to];
        link.last_sent = now;
        if link.cut {
            self.counts.cut += 1;
            return ArrivalTimes::default();
        }
        if now + QUEUE_DELAY_MAX < link.free_at {
            self.counts.queue_drops += 1;
            return ArrivalTimes::default();
        }
        if self.rng.chance(self.options.loss) {
            self.counts.lost += 1;
            link.record(LinkFault::Loss, now);
            return ArrivalTimes::default();
        }
        let takes = self.options.time_per_message + self.transmit_time(bytes);
        let first = Some(self.arrival(now, from, to, takes));
        let second = self.rng.chance(self.options.duplicate).then(|| {
            self.counts.duplicated += 1;
            self.arrival(now, from, to, takes)
        });
        ArrivalTimes { first, second }
    }

    /// Returns how long a link needs to transmit this many bytes.
    fn transmit_time(&self, bytes: usize) -> u64 {
        let nanos = bytes as u64 * 1_000_000_000;
        nanos.checked_div(self.options.bandwidth).unwrap_or(0)
    }

    fn arrival(&mut self, now: u64, from: usize, to: usize, takes: u64) -> u64 {
        let (delay, tail) = self.delay(now);
        let link = &mut self.links[from * self.nodes + to];
        let counts = &mut self.counts;
        counts.late += u64::from(tail != 0);
        counts.queued += u64::from(now < link.free_at);
        counts.stalled += u64::from(now < link.stalled_until);
        link.free_at = link.free_at.max(now) + takes;
        let delay = delay * link.latency_factor * link.slowdown + tail + link.site_delay;
        let leaves_at = link.free_at.max(link.stalled_until);
        let at = leaves_at + delay;
        // Healing the link does not speed up the messages that are already on their way.
        if now < leaves_at || link.slowdown > 1 {
            self.late_until = self.late_until.max(at);
        }
        if now + CONGESTION_THRESHOLD < link.free_at {
            link.record(LinkFault::Congestion, at);
        }
        if tail != 0 {
            link.record(LinkFault::Delay, at);
        }
        if self.options.reorder {
            counts.reordered += u64::from(at < link.last_arrival);
            link.last_arrival = at.max(link.last_arrival);
            return at;
        }
        link.last_arrival = at.max(link.last_arrival + 1);
        link.last_arrival
    }

    /// Draws the delay of one message, in nanoseconds: the usual part, and an extra part that is mostly zero.
    fn delay(&mut self, now: u64) -> (u64, u64) {
        let delay = self.options.delay_min + self.rng.exponential(self.options.delay_mean);
        let long = self.rng.chance(self.options.tail_chance);
        let tail = if long {
            let tail = self.rng.below(self.options.tail_max);
            self.late_until = self.late_until.max(now + tail);
            tail
        } else {
            0
        };
        (delay, tail)
    }

    /// Sends a message between a client and a node. Returns when it arrives; `None` if it is lost.
    pub fn client_send(&mut self, now: u64) -> Option<u64> {
        if self.rng.chance(self.options.client_loss) {
            self.counts.client_lost += 1;
            return None;
        }
        let (delay, tail) = self.delay(now);
        Some(now + delay + tail)
    }

    /// Cuts or restores the link from one node to another.
    pub fn set_cut(&mut self, from: usize, to: usize, cut: bool) {
        self.links[from * self.nodes + to].cut = cut;
    }

    /// Returns whether the link from one node to another is cut.
    #[must_use]
    pub fn is_cut(&self, from: usize, to: usize) -> bool {
        self.links[from * self.nodes + to].cut
    }

    /// Returns whether a link between two of `nodes` has had this fault at any time from `since` on.
    pub(crate) fn had_fault(&self, fault: LinkFault, nodes: &[usize], since: u64) -> bool {
        let mut links = nodes
            .iter()
            .flat_map(|from| nodes.iter().map(move |to| &self.links[from * self.nodes + to]));
        links.any(|link| link.faulty_until[fault as usize] >= Some(since))
    }

    /// Records that a message was delayed on purpose until the given time.
    pub(super) fn record_delay(&mut self, from: usize, to: usize, until: u64) {
        self.links[from * self.nodes + to].record(LinkFault::Delay, until);
    }

    /// Returns whether some links are slower than usual.
    #[must_use]
    pub fn has_slow_links(&self) -> bool {
        self.links.iter().any(|link| link.slowdown > 1)
    }

    /// Holds back messages from one node to another until the given time.
    pub fn stall(&mut self, from: usize, to: usize, until: u64) {
        let link = &mut self.links[from * self.nodes + to];
        link.stalled_until = link.stalled_until.max(until);
    }

    /// Returns the time from which a link delivers without holding messages back, or `None` while it is
    /// cut.
    #[must_use]
    pub fn open_from(&self, from: usize, to: usize) -> Option<u64> {
        let link = &self.links[from * self.nodes + to];
        (!link.cut && link.slowdown == 1).then_some(link.stalled_until.max(link.held_until))
    }

    /// Slows the links from and to this node by a factor. All other links get their usual speed.
    pub fn slow_down(&mut self, node: Option<usize>, times: u64) {
        let nodes = self.nodes;
        for (at, link) in self.links.iter_mut().enumerate() {
            let its = [Some(at / nodes), Some(at % nodes)].contains(&node);
            link.slowdown = if its { times } else { 1 };
        }
    }

    /// Returns how long a round trip between two nodes must now wait behind late messages, in nanoseconds.
    /// Zero if messages may overtake each other, or none is late.
    #[must_use]
    pub fn head_of_line_delay(&self, now: u64, one: usize, other: usize) -> u64 {
        if self.options.reorder || self.options.tail_chance == 0 {
            return 0;
        }
        let wait = |from: usize, to: usize| {
            let link = &self.links[from * self.nodes + to];
            link.last_arrival.saturating_sub(now)
        };
        wait(one, other) + wait(other, one)
    }

    /// Restores every link that was cut or stalled.
    pub fn restore_links(&mut self) {
        for link in &mut self.links {
            link.cut = false;
            link.stalled_until = 0;
            if !self.options.reorder {
                link.held_until = link.last_arrival;
            }
        }
    }

    /// Ends all network faults. Messages still have their usual delays.
    pub fn heal(&mut self) {
        self.restore_links();
        for link in &mut self.links {
            link.free_at = 0;
            link.slowdown = 1;
        }
        self.options.bandwidth = 0;
        self.options.loss = 0;
        self.options.duplicate = 0;
        self.options.tail_chance = 0;
        self.options.time_per_message = 0;
        self.options.client_loss = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::Options;

    #[test]
    fn cut_link_drops_messages_in_one_direction() {
        let mut net = Network::new(3, Options::fault_free(1).net, 1);
        net.set_cut(0, 1, true);
        assert_eq!(net.send(5, 0, 1, 9), ArrivalTimes::default());
        assert!(net.send(5, 1, 0, 9).first.is_some_and(|at| at > 5));
        net.heal();
        assert!(net.send(5, 0, 1, 9).first.is_some());
    }

    #[test]
    fn stalled_link_delivers_after_stall_ends() {
        let mut net = Network::new(2, Options::fault_free(1).net, 1);
        net.stall(0, 1, 1_000_000_000);
        assert!(net.send(5, 0, 1, 9).first.is_some_and(|at| at > 1_000_000_000));
        assert!(net.send(5, 1, 0, 9).first.is_some_and(|at| at < 1_000_000_000));
    }

    #[test]
    fn held_back_queued_and_slowed_messages_are_remembered_after_healing() {
        let faults: [fn(&mut Network); 3] = [
            |net| net.stall(0, 1, 20_000_000_000),
            |net| net.options.time_per_message = 3_000_000_000,
            |net| net.slow_down(Some(0), 100_000),
        ];
        for fault in faults {
            let mut net = Network::new(2, Options::fault_free(1).net, 1);
            fault(&mut net);
            let arrival = net.send(5, 0, 1, 9).first;
            net.heal();
            assert!(net.send(6, 1, 0, 9).first.is_some());
            assert_eq!(Some(net.late_until), arrival);
        }
    }

    #[test]
    fn late_requests_and_messages_are_remembered_after_healing() {
        for is_client in [true, false] {
            let mut options = Options::fault_free(1).net;
            options.tail_chance = 1_000_000;
            options.tail_max = 12_000_000_000;
            let mut net = Network::new(2, options, 1);
            let send = |now| {
                if is_client { net.client_send(now) } else { net.send(now, 0, 1, 9).first }
            };
            let last = (0..20).filter_map(send).max().expect("nothing is lost");
            net.heal();
            assert!(net.client_send(2 * last).is_some());
            // The two differ by the usual delay of a message.
            assert!(last.abs_diff(net.late_until) < 100_000_000);
        }
    }

    #[test]
    fn messages_arrive_in_order_without_reordering() {
        let mut options = Options::fault_free(1).net;
        options.delay_mean = 1_000_000;
        let mut net = Network::new(2, options, 1);
        let mut last = 0;
        for now in 0..1_000 {
            let at = net.send(now, 0, 1, 9).first.expect("nothing is lost on a fault-free network");
            assert!(at > last);
            last = at;
        }
    }

    #[test]
    fn bandwidth_limit_delays_by_size_and_drops_overflow() {
        let mut options = Options::fault_free(1).net;
        options.bandwidth = 1_000;
        let mut net = Network::new(2, options, 1);
        let at = net.send(0, 0, 1, 500).first;
        assert!(at.is_some_and(|at| at > 500_000_000 && at < 510_000_000));
        let at = net.send(0, 0, 1, 600).first;
        assert!(at.is_some_and(|at| at > 1_100_000_000 && at < 1_110_000_000));
        assert_eq!(net.send(0, 0, 1, 1), ArrivalTimes::default());
        assert_eq!(net.counts.queue_drops, 1);
        assert!(net.send(0, 1, 0, 9).first.is_some_and(|at| at < 20_000_000));
    }
}
