//! The world: all nodes, clients, links, disks and clocks of a run, driven by one queue of events.
//!
//! Each step takes the next event, advances the time, passes the event to its node or client, and
//! carries out the outputs. `observe` decides which answers are right, the nemesis decides what goes
//! wrong, and `run` describes a whole run.

pub mod batches;
pub mod clock;
mod codec;
pub mod disk;
mod disk_answers;
mod event;
pub mod event_queue;
pub mod layout;
pub mod net;
pub mod rng;
pub mod trace;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use quorate_core::{
    effect::{api::Output, event::Event as NodeEvent},
    message::{Class, Message, Principal, Role},
    model::gc_epoch::GcEpoch,
    node::Node,
};
use quorate_ring::{Member, NodeId, Ring};
use quorate_store::memory::Image;
use quorate_wire::{KeysReply, Request, Response, Verified};

pub use self::event::{Event, FaultEnd, Payload};
use crate::{
    clients::{
        bucket_changes::BucketChanges,
        convergence::ConvergenceClient,
        counters::CounterClients,
        documents::DocumentClients,
        feeds::Consumers,
        history::{History, Seen},
        lifetimes::LifetimeClients,
        operator::Operator,
        overlap::OverlapClient,
        pages::PageClients,
        queries::Queries,
        redis::RedisQueues,
        restores::RestoreClient,
        revocations::Revocations,
        strong::StrongClients,
        swaps::SwapClients,
        tokens::TokenClients,
        upgrade::Upgrade,
        workload::{Attempt, Call, Heard, Workload},
    },
    faults::{
        nemesis::{Corruption, Nemesis},
        node_loss::NodeLoss,
    },
    options::Options,
    oracle::sites::SiteOracle,
    oracle::{
        Broken, bounds,
        causality::Causality,
        damage::Damage,
        health::Health,
        messages::MessageOracle,
        observe::{
            deltas::DeltaCounts,
            digests::DigestCounts,
            hints::{AskedFallbacks, HintCounts},
            process::Observer,
        },
        ring::Rings,
        session::Session,
        stamps::Stamps,
    },
    process::{Input, PlannedCrash, Process, Waiting},
    run::maintenance::Drains,
    world::{
        batches::Batches,
        clock::Clock,
        disk::Disk,
        event_queue::EventQueue,
        layout::Layout,
        net::Network,
        rng::Rng,
        trace::{Trace, fingerprint},
    },
};

/// The complete state of a run.
#[derive(Debug)]
pub struct World {
    /// Simulated nanoseconds since the start.
    pub now: u64,
    /// The options of this run.
    pub options: Options,
    /// Scheduled events.
    pub queue: EventQueue<Event>,
    /// The nodes.
    pub processes: Vec<Process>,
    /// The simulated network between the nodes.
    pub network: Network,
    /// The batches of clients, and the messages that share frames.
    pub batches: Batches,
    /// The clients.
    pub workload: Workload,
    /// What clients did and which answers they received.
    pub history: History,
    /// The oracle that tracks which writes each quorum read has to see.
    pub session: Session,
    /// The oracle for the timestamps of last-write-wins buckets.
    pub stamps: Stamps,
    /// The oracle that checks that dots are unique and that vector clocks do not shrink.
    pub causality: Causality,
    /// Chooses the faults.
    pub nemesis: Nemesis,
    /// Prints events and computes the run's hash.
    pub trace: Trace,
    /// Which nodes own which keys.
    pub layout: Layout,
    /// Every cluster configuration that a node has adopted so far.
    pub rings: Rings,
    /// The simulated operator, who requests ring changes.
    pub operator: Operator,
    /// The first violated guarantee that an oracle has found in this run.
    pub broken: Option<Broken>,
    /// For each node, the copies that faults have destroyed.
    pub(crate) damages: Vec<Damage>,
    /// Keys that were ever deleted.
    pub deleted: BTreeSet<u32>,
    /// The numbers of garbage-collected records (under `true`) and of compacted clocks (under `false`).
    pub collected: BTreeMap<bool, u64>,
    /// When a node last collected a record, of any bucket.
    pub collected_at: u64,
    /// For each garbage-collected key: a version vector that covers the discarded versions, which must never
    /// come back.
    pub dead_vectors: BTreeMap<u32, quorate_core::model::versions::VersionVector>,
    /// Nodes whose data directory was restored, copied or truncated, and that have not yet set its outdated
    /// records aside.
    pub displaced: BTreeSet<usize>,
    /// Nodes that the cluster may rightly shut out as outdated: their data directory was at some time
    /// restored, copied or truncated, or replaced more often than the other nodes remember.
    pub touched: BTreeSet<usize>,
    /// For each key: the merged version vectors of its garbage-collected states. All replicas had held these
    /// states.
    pub collected_vectors: BTreeMap<u32, quorate_core::model::versions::VersionVector>,
    /// Per key: the versions that were live when its clock was last compacted, and so kept their clock
    /// entries.
    pub kept_dots: BTreeMap<u32, BTreeSet<quorate_core::model::versions::Dot>>,
    /// The garbage collections for which the messages in flight have been checked already, as (key, GC epoch,
    /// whether the record was deleted).
    pub checked_collections: BTreeSet<(u32, GcEpoch, bool)>,
    /// True while faults are injected; false in the recovery phase at the end of the run.
    pub faulty: bool,
    /// The number of node crashes so far.
    pub deaths: u64,
    /// The number of writes in the mode of a focused run that succeeded amid the faults.
    pub(crate) focused_writes: u64,
    /// How often any node has reached one of its resource limits.
    pub refusals: u64,
    /// Counts how many answers of replicas to reads carried full records, and how many only digests.
    pub answers: DigestCounts,
    /// Counts the whole records and the deltas that replicas are sent.
    pub writes: DeltaCounts,
    /// Counts hints.
    pub kept: HintCounts,
    /// The fallbacks that were asked to keep hints.
    pub asked: AskedFallbacks,
    /// The oracle that checks the messages that nodes send to each other.
    pub message_oracle: MessageOracle,
    /// For each node, what the oracles remember of its current process.
    pub(crate) observers: Vec<Observer>,
    /// The nodes that have ever run with a wrong wall clock.
    pub(crate) wrong_clocks: BTreeSet<usize>,
    /// Backups of data directories, by node.
    pub backups: BTreeMap<usize, Image>,
    /// The result of each attempt by its serial number, if the caller has switched this recording on.
    pub heard: Option<BTreeMap<u64, Heard>>,
    /// The events of all nodes with the index of their node, if the caller has switched this recording on.
    pub events: Option<Vec<(usize, NodeEvent)>>,
    /// The damaged records that nodes have reported, as (node, key).
    pub reported: BTreeSet<(usize, Bytes)>,
    /// What a node last answered to `verify`.
    pub verified: Option<Verified>,
    /// The latest page that a node returned for a listing of keys.
    pub listed: Option<KeysReply>,
    /// The simulated operator who drains nodes.
    pub(crate) drains: Drains,
    /// The state of the fault in which one node or one site dies permanently.
    pub(crate) node_loss: NodeLoss,
    /// Creates, changes and drops buckets.
    pub(crate) bucket_changes: BucketChanges,
    /// The release of each node, and the progress of the upgrade.
    pub upgrade: Upgrade,
    pub(crate) tokens: TokenClients,
    pub(crate) swaps: SwapClients,
    /// Clients of strong keys.
    pub(crate) strong: StrongClients,
    /// Clients of counters and sets.
    pub(crate) counters: CounterClients,
    pub(crate) documents: DocumentClients,
    pub(crate) lifetimes: LifetimeClients,
    pub(crate) restores: RestoreClient,
    /// Clients that send queries.
    pub queries: Queries,
    pub(crate) consumers: Consumers,
    /// The operator who waits until the replicas have converged.
    pub convergence: ConvergenceClient,
    pub(crate) overlap: OverlapClient,
    pub(crate) pages: PageClients,
    pub(crate) revocations: Revocations,
    /// The queues in which Redis commands wait on each node.
    pub(crate) redis_queues: RedisQueues,
    /// True if a majority of the clocks was wrong at some time, and with them the cluster's time.
    pub(crate) clocks_were_wrong: bool,
    /// What may cross between sites.
    pub site_oracle: SiteOracle,
    /// Since when each node and link has been healthy.
    pub(crate) health: Health,
    /// Random choices for disks that become nearly full.
    pub(crate) space: Rng,
    /// Whether this run has already filled a key with large values. That is slow to simulate, so it happens
    /// only once.
    pub(crate) has_large: bool,
    /// Random choices for faults during ring changes.
    pub(crate) turns: Rng,
    /// Random choices for lost data directories.
    pub(crate) losses: Rng,
    pub(crate) ring: Arc<Ring>,
    pub(crate) known: Vec<Member>,
    pub(crate) indexes: BTreeMap<NodeId, usize>,
    principals: Vec<Principal>,
}

impl World {
    /// Returns a world in which every node has just been started for the first time.
    #[must_use]
    pub fn new(options: Options, print: bool) -> Self {
        let workload = Workload::new(&options);
        let count = options.nodes + options.spare;
        let names: Vec<String> = (1..=count).map(|node| format!("n{node}")).collect();
        let layout = Layout::new(&names, &options, workload.keys());
        let processes = processes(&names, &options);
        let keys = options.workload.keys;
        let mut world = Self {
            now: 0,
            queue: EventQueue::default(),
            indexes: indexes(&processes),
            network: Network::new(count, options.net.clone(), options.seed),
            batches: Batches::new(options.seed),
            history: History::new(keys),
            session: Session::new(keys, options.replicas, options.lww),
            stamps: Stamps::new(keys),
            causality: Causality::default(),
            nemesis: Nemesis::new(&options),
            trace: Trace::new(print),
            rings: Rings::new(layout::founding(&layout.ring(), &options)),
            operator: Operator::new(&options, names.clone()),
            known: names
                .iter()
                .map(|name| Layout::member_in(name, &options.sites))
                .collect(),
            ring: layout.ring(),
            broken: None,
            damages: vec![Damage::default(); count],
            deleted: BTreeSet::new(),
            collected: BTreeMap::new(),
            collected_at: 0,
            dead_vectors: BTreeMap::new(),
            displaced: BTreeSet::new(),
            touched: BTreeSet::new(),
            collected_vectors: BTreeMap::new(),
            kept_dots: BTreeMap::new(),
            checked_collections: BTreeSet::new(),
            faulty: true,
            deaths: 0,
            focused_writes: 0,
            refusals: 0,
            answers: DigestCounts::default(),
            writes: DeltaCounts::default(),
            kept: HintCounts::default(),
            asked: AskedFallbacks::default(),
            message_oracle: MessageOracle::default(),
            observers: (0..count).map(|_| Observer::default()).collect(),
            wrong_clocks: BTreeSet::new(),
            backups: BTreeMap::new(),
            heard: None,
            events: None,
            reported: BTreeSet::new(),
            verified: None,
            listed: None,
            drains: Drains::new(&options),
            node_loss: NodeLoss::new(&options),
            bucket_changes: BucketChanges::new(&options),
            swaps: SwapClients::new(&options),
            upgrade: Upgrade::new(&options),
            tokens: TokenClients::new(&options),
            strong: StrongClients::new(&options, layout.strong),
            counters: CounterClients::new(&options),
            documents: DocumentClients::new(&options),
            lifetimes: LifetimeClients::new(&options),
            restores: RestoreClient::new(&options),
            queries: Queries::new(options.seed),
            consumers: Consumers::new(&options),
            revocations: Revocations::new(options.seed),
            convergence: ConvergenceClient::new(options.seed),
            pages: PageClients::new(options.seed),
            overlap: OverlapClient::new(options.seed),
            redis_queues: RedisQueues::new(options.seed),
            clocks_were_wrong: false,
            site_oracle: SiteOracle::new(&options, &layout::founding(&layout.ring(), &options)),
            health: Health::new(count),
            space: Rng::new(options.seed, 0x0e35),
            has_large: false,
            turns: Rng::new(options.seed, 0x0e33),
            losses: Rng::new(options.seed, 0x0e34),
            principals: principals(options.workload.clients),
            processes,
            workload,
            layout,
            options,
        };
        world.begin();
        world
    }

    /// Starts all nodes and the periodic audit.
    fn begin(&mut self) {
        self.network.set_distances(&self.options.sites);
        let data = &self.options.data;
        self.history.term_kind = data.indexed.then_some(data.term_kind);
        self.trace.line(0, format_args!("{:?}", self.options));
        if self.options.bucket_interval.is_some() {
            // Clients may also change the buckets with which the cluster is founded.
            let ruling = self.bucket_changes.history.adopted(self.rings.newest(), 0);
            self.rule(ruling);
        }
        for node in 0..self.processes.len() {
            self.start(node);
        }
        self.queue.plan(AUDIT_INTERVAL, Event::Audit);
    }

    /// Handles events until `until`, or until a promise is broken.
    pub fn run_until(&mut self, until: u64) {
        while self.broken.is_none() && self.queue.next_at().is_some_and(|at| at <= until) {
            self.step();
        }
        if self.broken.is_none() {
            self.now = self.now.max(until);
        }
    }

    /// Handles the next event.
    pub fn step(&mut self) {
        let Some((at, event)) = self.queue.pop() else {
            return;
        };
        self.now = at;
        self.rule(bounds::in_flight(self.queue.pending(), at));
        match event {
            Event::Deliver { from, to, payload } => {
                for message in payload.into_messages() {
                    self.deliver(from, to, Box::new(message));
                }
            }
            Event::Pack(from, to) => self.pack(from, to),
            Event::Request(attempt) => self.request(attempt),
            Event::Hear(serial, heard) => self.hear(serial, heard),
            Event::Timer(node, life) => {
                let process = &mut self.processes[node];
                if process.life == life && process.timer == Some(at) {
                    process.timer = None;
                    self.feed(node, Input::Timeout);
                }
            }
            Event::Disk(node, life) => self.commit(node, life),
            Event::Read(node, life, command) => self.read(node, life, *command),
            Event::Told(node, life, completions) => self.tell(node, life, completions),
            Event::Operation => self.operation(),
            Event::Again(serial) => {
                if let Some(attempt) = self.workload.again(serial, &mut self.history) {
                    self.send_request(attempt);
                }
            }
            Event::Operator => self.operate(),
            Event::Cancel(node, serial) => self.cancel(node, serial),
            Event::List => self.list_some(),
            Event::Monitor => self.request_some_report(),
            Event::Query => self.query_some(),
            Event::Count => self.count_some(),
            Event::Document => self.use_some_document(),
            Event::DocumentAgain(op) => self.repeat_document_write(op),
            Event::Lifetime(key) => self.use_timed_key(key),
            Event::Restore => self.continue_restores(),
            Event::Follow(consumer) => self.follow(consumer),
            Event::Converge => self.ask_whether_converged(),
            Event::Overlap => self.probe_overlap(),
            Event::Upgrade => self.continue_upgrade(),
            Event::Drain => self.drain_some(),
            Event::Define => self.define_some(),
            Event::Swap => self.swap_some(),
            Event::Token => self.take_some_token(),
            Event::Strong(client) => self.strong_operation(client),
            Event::Command(node, key, waiter) => self.command(node, key, waiter),
            Event::Answer(node, life, key, response) => {
                if self.processes[node].life == life {
                    self.advance_queue(node, key, Some(*response));
                }
            }
            Event::ClientTimeout(waiter) => self.strong_end(waiter, None, false),
            Event::Strike => self.strike(),
            Event::SitePartition(cut) => self.partition_site(cut),
            Event::Fault(fault) => {
                if self.faulty {
                    self.inject(fault);
                }
            }
            Event::FaultEnd(fault_end) => self.end_fault(fault_end),
            Event::Audit => {
                self.audit();
                self.queue.plan(self.now + AUDIT_INTERVAL, Event::Audit);
            }
        }
    }

    fn deliver(&mut self, from: usize, to: usize, message: Box<Message>) {
        if self.processes[to].machine.is_none() {
            return;
        }
        let print = fingerprint(&message);
        self.trace.mix(self.now, to as u64, print);
        if self.trace.prints() {
            let from = &self.processes[from].name;
            let to = &self.processes[to].name;
            self.trace
                .line(self.now, format_args!("{to} <- {from}: {message:?}"));
        }
        let from = self.processes[from].id;
        self.feed(to, Input::Message(from, message));
    }

    fn request(&mut self, attempt: Box<Attempt>) {
        let target = attempt.target;
        self.trace.mix(self.now, target as u64, attempt.serial);
        let process = &mut self.processes[target];
        if process.machine.is_none() {
            // The connection is refused, so the client knows that nothing has happened.
            self.check_refusal(&attempt);
            let heard = Heard::Refused;
            self.queue
                .plan(self.now + REFUSAL, Event::Hear(attempt.serial, heard));
            return;
        }
        self.feed(target, Input::Request(attempt));
    }

    fn hear(&mut self, serial: u64, heard: Heard) {
        if self.trace.prints() {
            self.trace.line(
                self.now,
                format_args!("client hears of {serial}: {heard:?}"),
            );
        }
        if let Some(kept) = &mut self.heard {
            kept.entry(serial).or_insert_with(|| heard.clone());
        }
        if let Heard::Answer(response, _) = &heard
            && let Some(request) = self.operator_goes_on(response)
        {
            self.ask_ring(request);
        }
        if let Some(strong) = self.workload.strong(serial) {
            self.strong_heard(strong, serial, &heard);
        }
        self.convergence_heard(serial, &heard);
        self.overlap_heard(serial, &heard);
        self.lifetime_heard(serial, &heard);
        self.restore_heard(serial, &heard);
        let call = self.workload.call(serial);
        if let Some(Call::Query(asked)) = &call {
            self.query_heard(asked, &heard);
        } else if let Some(Call::Feed(polled)) = &call {
            self.page_heard(polled, &heard);
        } else if let Some(Call::Count(op)) = call {
            self.count_heard(op, &heard);
        } else if let Some(Call::Document(op)) = call {
            self.document_heard(op, &heard);
        }
        let next = self.workload.heard(serial, heard, &mut self.history);
        if let Some(attempt) = next {
            self.send_request(attempt);
        }
    }

    fn operation(&mut self) {
        let count = self.begin_operations();
        if self.faulty {
            let at = self.now + (0..count).map(|_| self.workload.pause()).sum::<u64>();
            self.queue.plan(at, Event::Operation);
        }
    }

    fn operate(&mut self) {
        self.maybe_revoke();
        let config = Arc::clone(self.rings.newest());
        if !self.remove_dead_nodes()
            && let Some(request) = self.operator.ask(&config)
        {
            self.ask_ring(request);
        }
        if self.faulty {
            let at = self.now + self.operator.pause();
            self.queue.plan(at, Event::Operator);
        }
    }

    /// Returns the request with which the operator goes on after an answer, if any.
    fn operator_goes_on(&mut self, response: &Response) -> Option<Request> {
        let is_awaited = !self.awaited_dead().is_empty();
        if is_awaited && let Some(site) = self.site_oracle.lost {
            let steps = self.steps_without(site);
            return self.operator.work_through(&steps, response);
        }
        let is_at_work = (self.faulty || is_awaited) && self.options.ring_interval.is_some();
        is_at_work.then(|| self.operator.heard(response))?
    }

    /// Sends an operator's request to some node.
    pub fn ask_ring(&mut self, request: Request) {
        let target = self.operator.target();
        self.ask_node(target, request);
    }

    /// Sends an operator's request to the node with this index. Returns its serial number.
    pub(crate) fn ask_node(&mut self, target: usize, request: Request) -> u64 {
        let client = self.options.workload.clients;
        let attempt =
            self.workload
                .attempt(client, target, OPERATOR_BUDGET, Call::Operate, request);
        let serial = attempt.serial;
        self.send_request(attempt);
        serial
    }

    /// Begins the next operation of a random client.
    pub(crate) fn one_operation(&mut self) {
        let attempt = self.next_attempt();
        self.send_request(attempt);
    }

    fn next_attempt(&mut self) -> Attempt {
        let attempt = self
            .workload
            .next_op(self.now, &mut self.history, &self.session);
        if let Some(pause) = self.workload.cancel_after(&attempt) {
            self.queue
                .plan(self.now + pause, Event::Again(attempt.serial));
        }
        attempt
    }

    /// Sends a client's request over the network to its node.
    pub fn send_request(&mut self, attempt: Attempt) {
        let arrival = self.network.client_send(self.now);
        self.plan_request(attempt, arrival);
    }

    /// Sends a request that arrives at this time, or is lost.
    pub(crate) fn plan_request(&mut self, mut attempt: Attempt, arrival: Option<u64>) {
        self.steer(&mut attempt);
        // In the recovery phase, clients avoid the permanently dead nodes and ask the next one. The operator
        // avoids a lost site at once.
        let avoids = !self.faulty
            || (self.site_oracle.lost.is_some() && matches!(attempt.call, Call::Operate));
        let site = self.options.sites.site(attempt.target);
        // A client stays in its site if only one node of it has died.
        let is_usable = |node: usize| {
            !self.node_loss.dead.contains(&node)
                && (!self.options.sites.loses_one_node || self.options.sites.site(node) == site)
        };
        while avoids && !is_usable(attempt.target) {
            attempt.target = (attempt.target + 1) % self.processes.len();
        }
        if self.trace.prints() {
            let Attempt {
                serial,
                client,
                target,
                request,
                ..
            } = &attempt;
            let name = &self.processes[*target].name;
            self.trace.line(
                self.now,
                format_args!("client {client} -> {name}: {serial} {request:?}"),
            );
        }
        self.plan_cancel(&attempt);
        let gives_up = self.now + self.workload.client_timeout();
        self.queue
            .plan(gives_up, Event::Hear(attempt.serial, Heard::Silence));
        if let Some(at) = arrival {
            let mut attempt = Box::new(attempt);
            if self.options.encode {
                attempt.request = codec::reencode_request(&attempt.request);
            }
            self.queue.plan(at, Event::Request(attempt));
        }
    }

    /// Sends an answer back to its client.
    pub(crate) fn send_answer(&mut self, serial: u64, response: Response, seen: Option<Seen>) {
        let response = if self.options.encode {
            codec::reencode_response(&response)
        } else {
            response
        };
        let heard = Heard::Answer(Box::new(response), seen);
        if let Some(at) = self.network.client_send(self.now) {
            self.queue.plan(at, Event::Hear(serial, heard));
        }
    }

    /// Passes an input to a node, or queues it while the node is paused.
    pub(crate) fn feed(&mut self, node: usize, input: Input) {
        let process = &mut self.processes[node];
        if process.machine.is_none() {
            return;
        }
        if process.paused {
            process.backlog.push_back(input);
            return;
        }
        if let Some(PlannedCrash::AfterInputs(left, lasts)) = &mut process.planned_crash {
            if *left == 0 {
                let lasts = *lasts;
                self.crash(node, Some(lasts));
                return;
            }
            *left -= 1;
        }
        let cancelled = match &input {
            Input::Cancel(serial) => self.requests_of(node, *serial),
            Input::Request(_) | Input::Message(..) | Input::Completion(_) | Input::Timeout => {
                BTreeSet::new()
            }
        };
        let process = &mut self.processes[node];
        let moment = process.clock.moment(self.now);
        self.observe_input(node, &input);
        if let Input::Message(from, message) = &input {
            self.record_heard(node, *from, message);
            self.record_received(node, *from, message);
        }
        let process = &mut self.processes[node];
        let Some(machine) = &mut process.machine else {
            return;
        };
        self.counters.record_guess(machine, moment);
        self.health.record_registration(node, machine, self.now);
        match input {
            Input::Cancel(_) => machine.handle_cancel(moment, &cancelled),
            Input::Request(attempt) => {
                process.requests += 1;
                let id = process.requests;
                let principal = &self.principals[attempt.client];
                let request = attempt.request.clone();
                let deadline = self.now + attempt.budget;
                process.waiting.insert(id, Waiting { attempt, deadline });
                machine.handle_request(
                    moment,
                    quorate_core::effect::api::RequestId(id),
                    principal,
                    request,
                );
            }
            Input::Message(from, message) => machine.handle_message(moment, from, *message),
            Input::Completion(completion) => {
                self.trace.mix(self.now, node as u64, completion.ticket().0);
                machine.handle_completion(moment, completion);
            }
            Input::Timeout => machine.handle_timeout(moment),
        }
        self.handle_outputs(node);
    }

    /// Carries out a node's outputs.
    pub fn handle_outputs(&mut self, node: usize) {
        let Some(mut machine) = self.processes[node].machine.take() else {
            return;
        };
        self.processes[node].serves_its_site = machine.view().serves_its_site();
        let mut stops = false;
        let mut outputs = 0_u32;
        while let Some(output) = machine.poll_output() {
            outputs += 1;
            if outputs > bounds::OUTPUTS_MAX {
                let name = &self.processes[node].name;
                let broken = bounds::endless(name, self.now);
                self.rule(Err(broken));
                break;
            }
            let Some(output) = self.pass_through_release(node, &machine, output) else {
                continue;
            };
            match output {
                Output::Send { to, class, message } => self.say(node, &machine, to, class, message),
                Output::Reply { id, response } => self.reply(node, &machine, id.0, response),
                Output::Store(command) => self.store(node, command),
                Output::Connect(member) => {
                    let links = &mut self.processes[node].links;
                    links.insert(member.id, member.address);
                }
                Output::Disconnect(member) => {
                    self.processes[node].links.remove(&member);
                }
                Output::Event(event) => {
                    if matches!(event, NodeEvent::RingChanged { .. }) {
                        self.adopted(node, machine.view().config());
                    }
                    if matches!(event, NodeEvent::FallbackUsed { .. }) {
                        self.maybe_corrupt(Corruption::AnyHint);
                    }
                    self.record_cluster_time(node, &machine, &event);
                    self.check_end(node, &machine, &event);
                    stops |= self.check_event(node, &event);
                }
            }
        }
        let process = &mut self.processes[node];
        if let Some(at) = machine.poll_timeout() {
            let at = process.clock.world_time(at).max(self.now + 1);
            if process.timer.is_none_or(|planned| at < planned) {
                process.timer = Some(at);
                self.queue.plan(at, Event::Timer(node, process.life));
            }
        }
        process.machine = Some(machine);
        if stops {
            let lasts = match process.planned_crash {
                Some(PlannedCrash::OnStoreFailure(lasts)) => lasts,
                Some(PlannedCrash::AfterInputs(..) | PlannedCrash::InStep(_)) | None => RESTART,
            };
            self.crash(node, Some(lasts));
        }
    }

    pub(crate) fn send(&mut self, from: usize, to: NodeId, class: Class, message: Message) {
        let Some(&to) = self.indexes.get(&to) else {
            return;
        };
        self.check_asked(from, to, &message);
        self.record_rejection(to, &message);
        self.answers.record(&message);
        self.writes.record(&message);
        self.check_work(from, to, &message);
        let receiver = &self.processes[to];
        if self.processes[from].links.get(&receiver.id) != Some(&receiver.address) {
            // No process listens at that address.
            return;
        }
        self.transmit(from, to, class, message);
    }

    fn reply(&mut self, node: usize, machine: &Node, request: u64, response: Response) {
        let waiting = self.processes[node].waiting.remove(&request);
        self.trace.mix(self.now, node as u64, request);
        match waiting {
            Some(waiting) => {
                let config = machine.view().config();
                if self.check_page_reply(node, config, waiting.attempt.serial, &response) {
                    return;
                }
                let ruling = self.observe_response(node, machine, &waiting.attempt, &response);
                self.rule(ruling);
                self.check_counted(node, config, &waiting.attempt, &response);
                self.check_strong_refusal(node, &waiting, &response);
                // Check availability only if the node has the newest ring: otherwise it does not know the
                // replicas of keys.
                let newest = self.rings.newest().epoch;
                let serves = machine.view().is_authoritative() || machine.view().serves_its_site();
                if serves && machine.view().config().epoch == newest {
                    self.check_refusal_of(node, &waiting, &response);
                    self.check_feed_refusal(node, &waiting, &response);
                    self.rule(self.check_zones(node, &waiting, &response));
                } else {
                    self.excuse_outdated_node(&waiting, &response);
                }
                self.check_reply(node, &waiting.attempt, response);
            }
            None => self.check_second_reply(node, request),
        }
    }
}

/// How long the simulated operator waits for an answer, in nanoseconds.
const OPERATOR_BUDGET: u64 = 3_000_000_000;
const AUDIT_INTERVAL: u64 = 1_000_000_000;
/// How soon a client notices a refused or broken connection, in nanoseconds.
pub(crate) const REFUSAL: u64 = 2_000_000;
/// How long a node stays down after it stopped itself, in nanoseconds.
pub(crate) const RESTART: u64 = 1_000_000_000;

/// Returns a stopped process with its own clock and an empty disk for each name.
fn processes(names: &[String], options: &Options) -> Vec<Process> {
    let mut rng = Rng::new(options.seed, 0x3041);
    names
        .iter()
        .enumerate()
        .map(|(node, name)| {
            let drift = rng.below(500);
            let skew = skew(&mut rng, options);
            let skew = if options.may_be_wrong(node) { skew } else { 0 };
            let offset = skew + options.wall_shift_ms;
            let clock = Clock::new(drift, offset);
            let disk = Disk::new(options.disk.clone(), Rng::new(rng.word(), 1));
            Process::new(name.clone(), clock, disk, Rng::new(rng.word(), 2))
        })
        .collect()
}

fn skew(rng: &mut Rng, options: &Options) -> i64 {
    if !options.classes.clock {
        return 0;
    }
    i64::try_from(rng.below(600_000)).expect("a small number") - 300_000
}

/// Returns the index of each node in the list.
fn indexes(processes: &[Process]) -> BTreeMap<NodeId, usize> {
    let ids = processes.iter().map(|process| process.id);
    ids.zip(0..).collect()
}

fn principals(clients: usize) -> Vec<Principal> {
    let principal = |client| Principal::internal(format!("client-{client}"), Role::Admin);
    (0..=clients).map(principal).collect()
}
