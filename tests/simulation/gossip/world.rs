//! Many failure detectors, a lossy network between them, and processes that pause or die.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use quorate_gossip::{Config, Event, Gossip, Instant, MemberState, Message, Output};
use quorate_ring::{MemberId, NodeUuid};
use quorate_runtime::message::{Message as Carrier, wire};
use rand::{RngExt as _, SeedableRng as _};
use rand_pcg::Pcg64Mcg;

/// Number of messages that the socket of a paused process buffers; further ones are lost.
const PAUSED_INBOX_MAX: usize = 4;

enum ScheduledEvent {
    Wake(usize),
    Deliver(usize, usize, Message),
}

/// A simulated cluster of failure detectors.
pub(crate) struct GossipWorld {
    pub(crate) now: Instant,
    pub(crate) loss_rate: f64,
    pub(crate) messages_sent: u64,
    pub(crate) bytes_sent: u64,
    nodes: Vec<Option<Gossip>>,
    /// Messages that have reached paused processes.
    paused: BTreeMap<usize, VecDeque<(usize, Message)>>,
    /// CPU-starved processes, whose incoming messages are delayed by up to two seconds.
    starved: BTreeSet<usize>,
    queue: BTreeMap<(Instant, u64), ScheduledEvent>,
    sequence: u64,
    /// The distinct states in which live nodes have been observed by their peers, as (observed node, its SWIM
    /// incarnation number, state).
    observed_states: BTreeSet<(usize, u64, MemberState)>,
    rng: Pcg64Mcg,
}

fn member_id(at: usize) -> MemberId {
    MemberId::new(at as u64 + 1)
}

fn node_index(id: MemberId) -> usize {
    usize::try_from(id.get()).unwrap() - 1
}

impl GossipWorld {
    pub(crate) fn new(count: usize, loss_rate: f64, config: Config, seed: u64) -> Self {
        let node = |at: usize| {
            let process = (NodeUuid::new(at as u128 + 1), 1);
            let peers = (0..count).map(member_id);
            let seed = seed * 1_000 + at as u64;
            Gossip::new(config.clone(), member_id(at), process, peers, seed, Instant::START)
        };
        let mut world = Self {
            now: Instant::START,
            loss_rate,
            messages_sent: 0,
            bytes_sent: 0,
            nodes: (0..count).map(|at| Some(node(at))).collect(),
            paused: BTreeMap::new(),
            starved: BTreeSet::new(),
            queue: BTreeMap::new(),
            sequence: 0,
            observed_states: BTreeSet::new(),
            rng: Pcg64Mcg::seed_from_u64(seed),
        };
        for at in 0..count {
            world.flush(at);
        }
        world
    }

    /// Kills a node permanently.
    pub(crate) fn kill(&mut self, at: usize) {
        self.nodes[at] = None;
    }

    /// Starves a process: its timers fire, but each message waits a second or two.
    pub(crate) fn starve(&mut self, at: usize) {
        self.starved.insert(at);
    }

    /// Makes all slowed processes handle their messages promptly again.
    pub(crate) fn end_starvation(&mut self) {
        self.starved.clear();
    }

    /// Pauses a process: its timers do not fire, and its messages wait.
    pub(crate) fn pause(&mut self, at: usize) {
        self.paused.entry(at).or_default();
    }

    /// Resumes a paused process. Its overdue timers fire first, and then it handles its buffered messages.
    pub(crate) fn resume(&mut self, at: usize) {
        let inbox = self.paused.remove(&at).unwrap_or_default();
        self.wake(at);
        for (from, message) in inbox {
            self.deliver(from, at, message);
        }
    }

    pub(crate) fn run(&mut self, span: Duration) {
        let end = self.now + span;
        while let Some(first) = self.queue.first_entry() {
            if end < first.key().0 {
                break;
            }
            let ((now, _), event) = first.remove_entry();
            self.now = now;
            match event {
                ScheduledEvent::Wake(at) => self.wake(at),
                ScheduledEvent::Deliver(from, to, message) => match self.paused.get_mut(&to) {
                    Some(inbox) if inbox.len() < PAUSED_INBOX_MAX => {
                        inbox.push_back((from, message));
                    }
                    Some(_) => {}
                    None => self.deliver(from, to, message),
                },
            }
        }
        self.now = end;
    }

    fn schedule(&mut self, at: Instant, event: ScheduledEvent) {
        self.sequence += 1;
        self.queue.insert((at, self.sequence), event);
    }

    fn deliver(&mut self, from: usize, to: usize, message: Message) {
        if let Some(node) = &mut self.nodes[to] {
            node.handle_message(self.now, member_id(from), message);
            self.handle_outputs(to);
        }
    }

    fn wake(&mut self, at: usize) {
        if self.paused.contains_key(&at) {
            return;
        }
        if let Some(node) = &mut self.nodes[at] {
            if node.poll_timeout() <= self.now {
                node.handle_timeout(self.now);
            }
            self.flush(at);
        }
    }

    /// Sends all outputs of node `at`, and sets its next timer. The timer is at most 50 ms ahead,
    /// because an arriving message may make an earlier wake-up necessary.
    fn flush(&mut self, at: usize) {
        self.handle_outputs(at);
        let next = self.nodes[at].as_ref().unwrap().poll_timeout();
        let soonest = self.now + Duration::from_millis(1);
        let latest = self.now + Duration::from_millis(50);
        self.schedule(next.clamp(soonest, latest), ScheduledEvent::Wake(at));
    }

    fn handle_outputs(&mut self, by: usize) {
        while let Some(output) = self.nodes[by].as_mut().unwrap().poll_output() {
            match output {
                Output::Event(Event::Changed(update)) => {
                    let about = node_index(update.node);
                    if self.nodes[about].is_some() {
                        let opinion = (about, update.incarnation, update.state);
                        self.observed_states.insert(opinion);
                    }
                }
                Output::Send { to, message } => {
                    let carried = wire::encode(&Carrier::Gossip(message.clone())).unwrap();
                    self.messages_sent += 1;
                    self.bytes_sent += carried.len() as u64;
                    if self.rng.random::<f64>() < self.loss_rate {
                        continue;
                    }
                    let mut delay = Duration::from_micros(self.rng.random_range(100..2_000));
                    if self.starved.contains(&node_index(to)) {
                        delay *= 1_000;
                    }
                    self.schedule(
                        self.now + delay,
                        ScheduledEvent::Deliver(by, node_index(to), message),
                    );
                }
            }
        }
    }

    /// Returns how many other nodes consider node `about` down.
    pub(crate) fn down_observer_count(&self, about: usize) -> usize {
        let others = self.nodes.iter().enumerate().filter(|(by, _)| *by != about);
        let opinions = others.filter_map(|(_, node)| node.as_ref()?.member_state(member_id(about)));
        opinions.filter(|state| *state == MemberState::Down).count()
    }

    /// Returns how often other nodes believed the live node `about` to be in this state. Each of its SWIM
    /// incarnation numbers counts once.
    pub(crate) fn times_marked(&self, about: usize, state: MemberState) -> usize {
        let hit = |opinion: &&(usize, u64, MemberState)| opinion.0 == about && opinion.2 == state;
        self.observed_states.iter().filter(hit).count()
    }

    /// Returns the sum of `times_marked` over all nodes.
    pub(crate) fn total_times_marked(&self, state: MemberState) -> usize {
        let nodes = 0..self.nodes.len();
        nodes.map(|about| self.times_marked(about, state)).sum()
    }
}
