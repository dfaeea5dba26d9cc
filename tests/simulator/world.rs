//! The world: all nodes, clients, links, disks and clocks of a run, driven by one queue of events.
//!
//! Each step takes the next event, advances time, passes the event to its node or client, and executes the
//! outputs. `oracle::observe` checks the responses, the nemesis chooses faults, and `run` drives a whole run.

mod client_requests;
pub mod clock;
mod codec;
pub mod disk;
mod disk_completions;
mod event;
pub mod event_queue;
pub mod key_owners;
pub mod message_batching;
pub mod net;
pub mod rng;
pub mod trace;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use quorate_model::gc_epoch::GcEpoch;
use quorate_ring::{Member, MemberId, Ring};
use quorate_runtime::{
    effect::{node_io::NodeOutput, observability_event::Event as NodeEvent},
    message::{Message, Principal, Role, TrafficClass},
};
use quorate_store::memory::DiskImage;
use quorate_wire::{KeysReply, VerifyPage};

pub use self::event::{Event, FaultEnd, Payload};
use crate::{
    clients::{
        bucket_changes::BucketChangeClient,
        bulk_loads::BulkLoadClients,
        convergence_wait::ConvergenceClient,
        counters::CounterClients,
        documents::DocumentClients,
        expiring_keys::ExpiryClients,
        feeds::Consumers,
        fencing_tokens::TokenClients,
        history::History,
        queries::QueryClients,
        quorum_overlap::OverlapClient,
        redis::RedisQueues,
        restores::RestoreClient,
        revocations::Revocations,
        ring_change_operator::Operator,
        strong::StrongClients,
        upgrade::Upgrade,
        workload::{CallOutcome, Workload},
        write_batches::BatchWriters,
    },
    faults::{
        nemesis::{Corruption, Nemesis},
        node_loss::NodeLoss,
    },
    options::Options,
    oracle::{
        Violation,
        causality::CausalityOracle,
        corrupt_copy_tracking::CorruptionLog,
        expected_availability::Health,
        observe::{
            delta_write_counts::DeltaCounts,
            digest_read_counts::DigestCounts,
            hints::{FallbackTracker, HintCounts},
            node_inputs_and_outputs::Observer,
        },
        peer_messages::MessageOracle,
        read_consistency::ReadOracle,
        resource_limits,
        ring::RingHistory,
        ring_plans::ShownPlans,
        sites::SiteOracle,
        skipped_reads::SkippedReadCounts,
        timestamps::TimestampOracle,
    },
    run::final_scrub_check::DrainOperator,
    simulated_node::{Input, OpenRequest, PlannedCrash, Process},
    world::{
        clock::Clock,
        disk::Disk,
        event_queue::EventQueue,
        key_owners::KeyLayout,
        message_batching::Batches,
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
    /// The shards of all nodes: see [`Options::process_count`]. With one shard, these are the nodes.
    pub processes: Vec<Process>,
    /// The simulated network between the nodes.
    pub network: Network,
    /// The batches of clients, and the messages that share frames.
    pub batches: Batches,
    /// The clients.
    pub workload: Workload,
    /// The clients' writes and their outcomes.
    pub history: History,
    /// The oracle that tracks which writes each quorum read has to see.
    pub read_oracle: ReadOracle,
    /// The oracle for the timestamps of last-write-wins buckets.
    pub timestamps: TimestampOracle,
    /// The oracle that checks that dots are unique and that version vectors do not shrink.
    pub causality: CausalityOracle,
    /// Chooses the faults.
    pub nemesis: Nemesis,
    /// Prints events and computes the run's hash.
    pub trace: Trace,
    /// Which nodes own which keys.
    pub layout: KeyLayout,
    /// Every cluster configuration that a node has adopted so far.
    pub rings: RingHistory,
    pub(crate) shown_plans: ShownPlans,
    /// The simulated operator, who requests ring changes.
    pub operator: Operator,
    /// The first violated guarantee that an oracle has found in this run.
    pub violation: Option<Violation>,
    /// For each node, the copies that faults have destroyed.
    pub(crate) corruptions: Vec<CorruptionLog>,
    /// Keys that were ever deleted.
    pub deleted_keys: BTreeSet<u32>,
    /// The numbers of purged records (under `true`) and of compacted version vectors (under `false`).
    pub gc_counts: BTreeMap<bool, u64>,
    /// When a node last garbage-collected a record of any bucket.
    pub purged_at: u64,
    /// For each garbage-collected key: a version vector that covers the discarded versions, which must never
    /// come back.
    pub purged_vectors: BTreeMap<u32, quorate_model::versions::VersionVector>,
    /// Nodes whose data directory was restored, copied or truncated, and that have not yet set its outdated
    /// records aside.
    pub stale_dirs: BTreeSet<usize>,
    /// Nodes that the cluster may legitimately fence as outdated: their data directory was at some time
    /// restored, copied or truncated, or replaced more often than the other nodes remember.
    pub tampered_dirs: BTreeSet<usize>,
    /// The keys under which a scenario has stored different writes with the same dot.
    pub planted_collisions: BTreeSet<quorate_model::storage::RecordKey>,
    /// For each key: the merged version vectors of its garbage-collected states. All replicas had held these
    /// states.
    pub gc_vectors: BTreeMap<u32, quorate_model::versions::VersionVector>,
    /// For each key, the versions that were live at its last version vector compaction, and so kept their
    /// entries.
    pub surviving_dots: BTreeMap<u32, BTreeSet<quorate_model::versions::Dot>>,
    /// The garbage collections for which the messages in flight have been checked already, as (key, GC epoch,
    /// whether the record was deleted).
    pub checked_gc_rounds: BTreeSet<(u32, GcEpoch, bool)>,
    /// True while faults are injected; false in the recovery phase at the end of the run.
    pub faults_on: bool,
    /// The number of node crashes so far.
    pub crashes: u64,
    /// The number of writes in the mode of a focused run that succeeded amid the faults.
    pub(crate) focused_writes: u64,
    /// How often any node has reached one of its resource limits.
    pub limit_hits: u64,
    /// Counts how many replica read responses carried full records, and how many only digests.
    pub digest_counts: DigestCounts,
    /// Counts the whole records and the deltas that replicas are sent.
    pub delta_counts: DeltaCounts,
    /// Counts hints.
    pub hint_counts: HintCounts,
    /// The fallbacks that were asked to keep hints.
    pub fallbacks: FallbackTracker,
    /// The oracle that checks the messages that nodes send to each other.
    pub message_oracle: MessageOracle,
    /// For each node, what the oracles remember of its current process.
    pub(crate) observers: Vec<Observer>,
    /// How often replicas have done without a read of their disks.
    pub skipped_reads: SkippedReadCounts,
    /// The nodes that have ever run with a wrong wall clock.
    pub wrong_clocks: BTreeSet<usize>,
    /// Backups of data directories, by node.
    pub backups: BTreeMap<usize, DiskImage>,
    /// The result of each attempt by its serial number, if the caller has switched this recording on.
    pub outcomes: Option<BTreeMap<u64, CallOutcome>>,
    /// The events of all nodes with the index of their node, if the caller has switched this recording on.
    pub events: Option<Vec<(usize, NodeEvent)>>,
    /// The corrupt records that nodes have reported, as (node, key).
    pub reported_corrupt: BTreeSet<(usize, Bytes)>,
    /// The latest page that a node returned for `verify`.
    pub verify_reply: Option<VerifyPage>,
    /// The latest page that a node returned for a listing of keys.
    pub listing_reply: Option<KeysReply>,
    /// The simulated operator who drains nodes.
    pub(crate) drains: DrainOperator,
    /// The state of the fault in which one node or one site dies permanently.
    pub(crate) node_loss: NodeLoss,
    /// Creates, changes and drops buckets.
    pub(crate) bucket_changes: BucketChangeClient,
    /// The release of each node, and the progress of the upgrade.
    pub upgrade: Upgrade,
    pub(crate) tokens: TokenClients,
    pub(crate) bulk_loads: BulkLoadClients,
    /// Clients of strong keys.
    pub(crate) strong: StrongClients,
    /// Clients of counters and sets.
    pub(crate) counters: CounterClients,
    pub(crate) documents: DocumentClients,
    pub(crate) expiring_keys: ExpiryClients,
    pub(crate) restores: RestoreClient,
    /// Clients that send queries.
    pub queries: QueryClients,
    pub(crate) consumers: Consumers,
    /// The operator who waits until the replicas have converged.
    pub convergence: ConvergenceClient,
    pub(crate) overlap: OverlapClient,
    pub(crate) batch_writers: BatchWriters,
    pub(crate) revocations: Revocations,
    /// The queues in which Redis commands wait on each node.
    pub(crate) redis_queues: RedisQueues,
    /// True if a majority of the clocks was wrong at some time, and with them the cluster's time.
    pub(crate) clocks_were_wrong: bool,
    /// The oracle for data residency and cross-site traffic.
    pub site_oracle: SiteOracle,
    /// Since when each node and link has been healthy.
    pub(crate) health: Health,
    /// Random choices for disks that become nearly full.
    pub(crate) disk_space_rng: Rng,
    /// Whether this run has already filled a key with large values. That is slow to simulate, so it happens
    /// only once.
    pub(crate) has_large_siblings: bool,
    /// Random choices for faults during ring changes.
    pub(crate) ring_fault_rng: Rng,
    /// Random choices for lost data directories.
    pub(crate) disk_loss_rng: Rng,
    /// Random choices of the shards that a fault strikes.
    pub(crate) shard_rng: Rng,
    pub(crate) initial_ring: Arc<Ring>,
    pub(crate) members: Vec<Member>,
    pub(crate) node_indexes: BTreeMap<MemberId, usize>,
    principals: Vec<Principal>,
}

impl World {
    /// Returns a world in which every node has just been started for the first time.
    #[must_use]
    pub fn new(options: Options, print: bool) -> Self {
        let workload = Workload::new(&options);
        let count = options.process_count();
        let names = process_names(&options);
        let layout = KeyLayout::new(&names, &options, workload.keys());
        let processes = processes(&names, &options);
        let keys = options.workload.keys;
        let mut world = Self {
            now: 0,
            queue: EventQueue::default(),
            node_indexes: node_indexes(&processes),
            network: Network::new(count, options.net.clone(), options.seed),
            batches: Batches::new(options.seed),
            history: History::new(keys),
            read_oracle: ReadOracle::new(keys, options.replicas, options.lww),
            timestamps: TimestampOracle::new(keys),
            causality: CausalityOracle::default(),
            nemesis: Nemesis::new(&options),
            trace: Trace::new(print),
            rings: RingHistory::new(key_owners::initial_config(&layout.ring(), &options)),
            shown_plans: ShownPlans::default(),
            operator: Operator::new(&options, names[..options.node_count()].to_vec()),
            members: names.iter().map(|name| KeyLayout::member_in(name, &options.sites)).collect(),
            initial_ring: layout.ring(),
            violation: None,
            corruptions: vec![CorruptionLog::default(); count],
            deleted_keys: BTreeSet::new(),
            gc_counts: BTreeMap::new(),
            purged_at: 0,
            purged_vectors: BTreeMap::new(),
            stale_dirs: BTreeSet::new(),
            tampered_dirs: BTreeSet::new(),
            planted_collisions: BTreeSet::new(),
            gc_vectors: BTreeMap::new(),
            surviving_dots: BTreeMap::new(),
            checked_gc_rounds: BTreeSet::new(),
            faults_on: true,
            crashes: 0,
            focused_writes: 0,
            limit_hits: 0,
            digest_counts: DigestCounts::default(),
            delta_counts: DeltaCounts::default(),
            hint_counts: HintCounts::default(),
            fallbacks: FallbackTracker::default(),
            message_oracle: MessageOracle::default(),
            skipped_reads: SkippedReadCounts::default(),
            observers: (0..count).map(|_| Observer::default()).collect(),
            wrong_clocks: BTreeSet::new(),
            backups: BTreeMap::new(),
            outcomes: None,
            events: None,
            reported_corrupt: BTreeSet::new(),
            verify_reply: None,
            listing_reply: None,
            drains: DrainOperator::new(&options),
            node_loss: NodeLoss::new(&options),
            bucket_changes: BucketChangeClient::new(&options),
            bulk_loads: BulkLoadClients::new(&options),
            upgrade: Upgrade::new(&options),
            tokens: TokenClients::new(&options),
            strong: StrongClients::new(&options, layout.strong_bucket),
            counters: CounterClients::new(&options),
            documents: DocumentClients::new(&options),
            expiring_keys: ExpiryClients::new(&options),
            restores: RestoreClient::new(&options),
            queries: QueryClients::new(options.seed),
            consumers: Consumers::new(&options),
            revocations: Revocations::new(options.seed),
            convergence: ConvergenceClient::new(options.seed),
            batch_writers: BatchWriters::new(options.seed),
            overlap: OverlapClient::new(options.seed),
            redis_queues: RedisQueues::new(options.seed),
            clocks_were_wrong: false,
            site_oracle: SiteOracle::new(
                &options,
                &key_owners::initial_config(&layout.ring(), &options),
            ),
            health: Health::new(count),
            disk_space_rng: Rng::new(options.seed, 0x0e35),
            has_large_siblings: false,
            ring_fault_rng: Rng::new(options.seed, 0x0e33),
            disk_loss_rng: Rng::new(options.seed, 0x0e34),
            shard_rng: Rng::new(options.seed, 0x0e37),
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
        self.network.set_site_delays(&self.options.sites);
        let data = &self.options.data;
        self.history.term_kind = data.indexed.then_some(data.term_kind);
        self.trace.log(0, format_args!("{:?}", self.options));
        if self.options.bucket_interval.is_some() {
            // Record the initial buckets, because clients may change them too.
            let result = self.bucket_changes.oracle.record_config(self.rings.newest(), 0);
            self.record_check(result);
        }
        for node in 0..self.options.node_count() {
            self.start(node);
        }
        self.queue.push(CHECK_INTERVAL, Event::CheckInvariants);
    }

    /// Handles events until `until`, or until a guarantee is violated.
    pub fn run_until(&mut self, until: u64) {
        while self.violation.is_none() && self.queue.next_at().is_some_and(|at| at <= until) {
            self.step();
        }
        if self.violation.is_none() {
            self.now = self.now.max(until);
        }
    }

    /// Handles the next event.
    pub fn step(&mut self) {
        let Some((at, event)) = self.queue.pop() else {
            return;
        };
        self.now = at;
        self.record_check(resource_limits::check_event_count(self.queue.pending(), at));
        match event {
            Event::Deliver { to, only_boot: Some(boot), .. }
                if self.processes[to].boot_count != boot => {}
            Event::Deliver { from, to, payload, .. } => {
                for message in payload.into_messages() {
                    self.deliver(from, to, Box::new(message));
                }
            }
            Event::FlushFrames(from, to) => self.flush_frames(from, to),
            Event::Request(attempt) => self.deliver_request(attempt),
            Event::ClientOutcome(serial, outcome) => self.on_outcome(serial, outcome),
            Event::Timer(node, boot) => {
                let process = &mut self.processes[node];
                if process.boot_count == boot && process.timer == Some(at) {
                    process.timer = None;
                    self.handle_input(node, Input::Timeout);
                }
            }
            Event::DiskCommit(node, boot) => self.commit(node, boot),
            Event::DiskRead(node, boot, command) => self.read(node, boot, *command),
            Event::DiskCompletions(node, boot, completions) => {
                self.deliver_completions(node, boot, completions);
            }
            Event::Operation => self.step_workload(),
            Event::HedgeWrite(serial) => {
                if let Some(attempt) = self.workload.hedge_write(serial, &mut self.history) {
                    self.send_request(attempt);
                }
            }
            Event::Operator => self.step_operator(),
            Event::Cancel(node, serial) => self.cancel(node, serial),
            Event::ListKeys => self.step_listings(),
            Event::Monitor => self.step_monitoring(),
            Event::Query => self.step_queries(),
            Event::CounterOp => self.step_counters(),
            Event::Document => self.step_documents(),
            Event::DocumentRetry(op) => self.repeat_document_write(op),
            Event::ExpiringKeyOp(key) => self.step_expiring_key(key),
            Event::Restore => self.continue_restores(),
            Event::PollFeed(consumer) => self.step_consumer(consumer),
            Event::PollConvergence => self.poll_convergence(),
            Event::QuorumOverlapOp => self.probe_overlap(),
            Event::Upgrade => self.continue_upgrade(),
            Event::Drain => self.step_drains(),
            Event::BucketChange => self.step_bucket_changes(),
            Event::BulkLoadOp => self.step_bulk_loads(),
            Event::FencingTokenOp => self.step_fencing_tokens(),
            Event::Strong(client) => self.step_strong(client),
            Event::RedisCommand(node, key, waiter) => self.on_redis_command(node, key, waiter),
            Event::RedisResponse(node, boot, key, response) => {
                if self.processes[node].boot_count == boot {
                    self.advance_queue(node, key, Some(*response));
                }
            }
            Event::ClientTimeout(waiter) => self.end_redis_op(waiter, None, false),
            Event::RandomFault => self.inject_random_fault(),
            Event::SitePartition(cut) => self.partition_site(cut),
            Event::Fault(fault) => {
                if self.faults_on {
                    self.inject(fault);
                }
            }
            Event::FaultEnd(fault_end) => self.end_fault(fault_end),
            Event::CheckInvariants => {
                self.check_invariants();
                self.repeat_join_requests();
                self.queue.push(self.now + CHECK_INTERVAL, Event::CheckInvariants);
            }
        }
    }

    fn deliver(&mut self, from: usize, to: usize, message: Box<Message>) {
        if self.processes[to].machine.is_none() {
            return;
        }
        let print = fingerprint(&message);
        self.trace.hash_event(self.now, to as u64, print);
        if self.trace.prints() {
            let from = &self.processes[from].name;
            let to = &self.processes[to].name;
            self.trace.log(self.now, format_args!("{to} <- {from}: {message:?}"));
        }
        let from = self.processes[from].id;
        self.handle_input(to, Input::Message(from, message));
    }

    /// Passes an input to a node, or queues it while the node is paused.
    pub(crate) fn handle_input(&mut self, node: usize, input: Input) {
        let process = &mut self.processes[node];
        if process.machine.is_none() {
            return;
        }
        if process.paused {
            process.backlog.push_back(input);
            return;
        }
        if let Some(PlannedCrash::AfterInputs(left, duration)) = &mut process.planned_crash {
            if *left == 0 {
                let duration = *duration;
                self.crash(node, Some(duration));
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
            self.record_overload_reply(node, *from, message);
            self.record_stale_gc_epoch(node, message);
            self.record_received(node, *from, message);
        }
        let process = &mut self.processes[node];
        let Some(machine) = &mut process.machine else {
            return;
        };
        self.counters.record_guessed_time(machine, moment);
        self.health.record_registration(node, machine, self.now);
        match input {
            Input::Cancel(_) => machine.handle_cancel(moment, &cancelled),
            Input::Request(attempt) => {
                process.requests += 1;
                let id = process.requests;
                let principal = &self.principals[attempt.client];
                let request = attempt.request.clone();
                let deadline = self.now + attempt.timeout;
                process.open_requests.insert(id, OpenRequest { attempt, deadline });
                machine.handle_request(
                    moment,
                    quorate_runtime::effect::node_io::RequestId(id),
                    principal,
                    request,
                );
            }
            Input::Message(from, message) => machine.handle_message(moment, from, *message),
            Input::Completion(completion) => {
                self.trace.hash_event(self.now, node as u64, completion.io_id().0);
                machine.handle_store_completion(moment, completion);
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
        self.processes[node].is_site_only = machine.state_view().is_registered_in_site_only();
        let mut stops = false;
        let mut outputs = 0_u32;
        while let Some(output) = machine.poll_output() {
            outputs += 1;
            if outputs > resource_limits::OUTPUTS_MAX {
                let name = &self.processes[node].name;
                let violation = resource_limits::endless_outputs(name, self.now);
                self.record_check(Err(violation));
                break;
            }
            let Some(output) = self.emulate_release(node, &machine, output) else {
                continue;
            };
            let result = self.check_skipped_read(node, &machine, &output);
            self.record_check(result);
            match output {
                NodeOutput::Send { to, class, message } => {
                    self.check_and_send(node, &machine, to, class, message);
                }
                NodeOutput::Reply { id, response } => self.reply(node, &machine, id.0, response),
                NodeOutput::Store(command) => self.store(node, command),
                NodeOutput::Compute(computation) => {
                    let moment = self.processes[node].clock.moment(self.now);
                    machine.handle_computed(moment, computation.run());
                }
                NodeOutput::Connect(member) => {
                    let links = &mut self.processes[node].peer_addresses;
                    links.insert(member.id, member.address);
                }
                NodeOutput::Disconnect(member) => {
                    self.processes[node].peer_addresses.remove(&member);
                }
                NodeOutput::Event(event) => {
                    if matches!(event, NodeEvent::RingChanged { .. }) {
                        self.on_config_adopted(node, machine.state_view().config());
                    }
                    if matches!(event, NodeEvent::FallbackUsed { .. }) {
                        self.maybe_corrupt(Corruption::AnyHint);
                    }
                    let result = self.check_witnesses(node, &machine, &event);
                    self.record_check(result);
                    self.record_cluster_time(node, &machine, &event);
                    self.check_increment_expiry(node, &machine, &event);
                    stops |= self.check_event(node, &event);
                }
            }
        }
        let process = &mut self.processes[node];
        if let Some(at) = machine.poll_timeout() {
            let at = process.clock.world_time(at).max(self.now + 1);
            if process.timer.is_none_or(|planned| at < planned) {
                process.timer = Some(at);
                self.queue.push(at, Event::Timer(node, process.boot_count));
            }
        }
        process.machine = Some(machine);
        if stops {
            let duration = match process.planned_crash {
                Some(PlannedCrash::OnStoreFailure(duration)) => duration,
                Some(PlannedCrash::AfterInputs(..) | PlannedCrash::OnCommit(_)) | None => {
                    RESTART_DELAY
                }
            };
            self.crash(node, Some(duration));
        }
    }

    pub(crate) fn send(
        &mut self,
        from: usize,
        to: MemberId,
        class: TrafficClass,
        message: Message,
    ) {
        let Some(&to) = self.node_indexes.get(&to) else {
            return;
        };
        self.check_fallback_use(from, to, &message);
        self.record_rejection(to, &message);
        self.digest_counts.record(&message);
        self.delta_counts.record(&message);
        self.check_row_limits(from, to, &message);
        let receiver = &self.processes[to];
        if self.processes[from].peer_addresses.get(&receiver.id) != Some(&receiver.address) {
            // No process listens at that address.
            return;
        }
        self.transmit(from, to, class, message);
    }
}

const CHECK_INTERVAL: u64 = 1_000_000_000;
/// How soon a client notices a closed port or a broken connection, in nanoseconds.
pub(crate) const CONNECTION_ERROR_DELAY: u64 = 2_000_000;
/// How long a node stays down after it stopped itself, in nanoseconds.
pub(crate) const RESTART_DELAY: u64 = 1_000_000_000;

fn process_names(options: &Options) -> Vec<String> {
    let nodes = || (1..=options.node_count()).map(|node| format!("n{node}"));
    let shards = options.shards.running.iter();
    shards.flat_map(|shard| nodes().map(move |node| shard.member_name(&node))).collect()
}

/// Returns a stopped process with an empty disk for each name. Each node has its own clock.
fn processes(names: &[String], options: &Options) -> Vec<Process> {
    let mut rng = Rng::new(options.seed, 0x3041);
    let mut clocks = BTreeMap::new();
    names
        .iter()
        .enumerate()
        .map(|(node, name)| {
            let drift = rng.below(500);
            let skew = skew(&mut rng, options);
            let skew = if options.may_skew_clock(node) { skew } else { 0 };
            let offset = skew + options.wall_shift_ms;
            let clock = clocks
                .entry(options.node_of(node))
                .or_insert_with(|| Clock::new(drift, offset))
                .clone();
            let disk = Disk::new(options.disk.clone(), Rng::new(rng.next_u64(), 1));
            Process::new(name.clone(), clock, disk, Rng::new(rng.next_u64(), 2))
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
fn node_indexes(processes: &[Process]) -> BTreeMap<MemberId, usize> {
    let ids = processes.iter().map(|process| process.id);
    ids.zip(0..).collect()
}

fn principals(clients: usize) -> Vec<Principal> {
    let principal =
        |client| Principal::for_internal_request(format!("client-{client}"), Role::Admin);
    (0..=clients).map(principal).collect()
}
