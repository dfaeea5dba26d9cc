//! One node's process: the product's state machine, its clocks, its disk, and its restarts.
//!
//! A process can die between any two inputs or during a disk commit. It can pause, and restart from
//! what its disk kept. A start follows the same identity rules as the real server.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use quorate_core::node::{
    META_CONFIG_KEY, META_MEMBERS_KEY, Node, Options as NodeOptions, StoredClusterState,
};
use quorate_gossip::Config as GossipConfig;
use quorate_model::{
    limits::Limits,
    storage::{
        Command, Completion, IoId, Table,
        data_dir_identity::{self, META_IDENTITY_KEY, member_incarnations::META_INCARNATIONS_KEY},
    },
    versions::ContextMacKey,
};
use quorate_ring::{Member, MemberId, NodeUuid, Ring, RingDecodeError};
use quorate_runtime::{
    effect::node_io::{HostStatus, MembersKnownAtStartup},
    message::Message,
};

use crate::{
    clients::workload::Attempt,
    options::{AntiEntropyOptions, Options},
    oracle::resource_limits::QueueGauge,
    world::{clock::Clock, disk::Disk, key_owners, rng::Rng},
};

/// The secret key with which simulated nodes authenticate the causal contexts that they give to clients.
pub const CONTEXT_SECRET: [u8; 32] = [0x51; 32];
/// The simulated cluster's id.
pub const CLUSTER_ID: u128 = 0x5175_6f72_6174_6500_0000_0000_0000_0001;
/// How many actor epochs are left when a process starts with a short lease.
const SHORT_LEASE_EPOCHS: u64 = 50;

/// An input of the state machine.
#[derive(Debug)]
pub enum Input {
    /// A client's request.
    Request(Box<Attempt>),
    /// A message from another node.
    Message(MemberId, Box<Message>),
    /// The result of a store command that the disk has completed.
    Completion(Completion),
    /// The timer that the state machine asked for has fired.
    Timeout,
    /// A client cancels the attempt with this serial number.
    Cancel(u64),
}

/// A request that waits for its response.
#[derive(Debug)]
pub struct OpenRequest {
    /// The client's attempt.
    pub attempt: Box<Attempt>,
    /// Simulated time by which the node must respond to the request.
    pub deadline: u64,
}

/// How a process will die. Times are in nanoseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlannedCrash {
    /// The process handles this many more inputs and then dies. It stays down for the given time.
    AfterInputs(u32, u64),
    /// The process dies when its disk's current or next commit ends, before it learns of the commit. It
    /// stays down for the given time.
    OnCommit(u64),
    /// The process stops itself when it learns that a sync failed. It stays down for the given time.
    OnStoreFailure(u64),
}

/// The simulated process of one node, with its clocks and its disk.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the faults are independent")]
pub struct Process {
    /// The member's name.
    pub name: String,
    /// The member's id, derived from its name.
    pub id: MemberId,
    /// The address on which the node listens.
    pub address: String,
    /// Addresses of the other nodes, as this node knows them.
    pub peer_addresses: BTreeMap<MemberId, String>,
    /// The node's monotonic and wall clocks, which faults may set wrong.
    pub clock: Clock,
    /// The node's simulated disk, which survives crashes.
    pub disk: Disk,
    /// The number of data directories that the node has had so far.
    pub directory_count: usize,
    /// Number of starts, to recognise timers and store commands from before a restart.
    pub boot_count: u32,
    /// The state machine, while the process is up.
    pub machine: Option<Box<Node>>,
    /// Whether the disk's free space is below the configured reserve.
    pub is_disk_low: bool,
    /// Whether the store cannot be opened, so that the node starts without this shard.
    pub(crate) is_unopenable: bool,
    /// Whether the process is paused.
    pub paused: bool,
    /// Whether the process is registered only within its site. Cached for use while `machine` is taken out.
    pub(crate) is_site_only: bool,
    /// Inputs that arrived during the pause.
    pub backlog: VecDeque<Input>,
    /// When the earliest scheduled timer fires.
    pub timer: Option<u64>,
    /// The client requests that still await a response, by request id.
    pub open_requests: BTreeMap<u64, OpenRequest>,
    /// Number of requests so far; also the source of request ids.
    pub requests: u64,
    /// How the process will die, if a fault has decided that.
    pub planned_crash: Option<PlannedCrash>,
    rng: Rng,
}

impl Process {
    /// Returns the process of a member that has never been started.
    #[must_use]
    pub fn new(name: String, clock: Clock, disk: Disk, rng: Rng) -> Self {
        Self {
            id: MemberId::from_name(&name),
            address: key_owners::KeyLayout::member(&name).address,
            peer_addresses: BTreeMap::new(),
            name,
            clock,
            disk,
            directory_count: 1,
            boot_count: 0,
            machine: None,
            is_disk_low: false,
            is_unopenable: false,
            paused: false,
            is_site_only: false,
            backlog: VecDeque::new(),
            timer: None,
            open_requests: BTreeMap::new(),
            requests: 0,
            planned_crash: None,
            rng,
        }
    }

    /// Starts the process from its disk. `known` are pending members that it knows from the
    /// beginning.
    ///
    /// # Panics
    ///
    /// If the node rejects a data directory that the simulator knows to be intact.
    pub fn start(&mut self, now: u64, ring: &Arc<Ring>, run: &Options, known: &[Member]) {
        assert!(self.machine.is_none(), "one process per directory");
        let opened = self.disk.reopen();
        self.clock.boot(now);
        self.boot_count += 1;
        let stored = self.disk.synced(Table::Meta, META_IDENTITY_KEY);
        let uuid = u128::from(self.rng.next_u64()) << 64 | u128::from(self.rng.next_u64());
        let lost_writes = opened.lost_writes.is_some();
        let (mut identity, writes) = data_dir_identity::identity_for_startup(
            stored.as_deref(),
            CLUSTER_ID,
            self.id,
            lost_writes,
            NodeUuid::new(uuid),
        )
        .expect("the identity on this disk is our own");
        if run.classes.short_epoch_lease {
            identity.lease_start = identity.lease_end - SHORT_LEASE_EPOCHS;
        }
        let io_id = IoId(0);
        self.disk.commit_now(Command::Write { io_id, writes });
        // A node whose disk has no cluster configuration yet uses the initial one, which already has the
        // run's buckets.
        let initial = |key| {
            (key == META_CONFIG_KEY)
                .then(|| key_owners::initial_config(ring, run).to_bytes().into())
        };
        let read = |key| {
            Ok::<_, RingDecodeError>(self.disk.synced(Table::Meta, key).or_else(|| initial(key)))
        };
        let stored_ring = StoredClusterState::read(read).expect("the stored ring is intact");
        let options = NodeOptions {
            me: self.id,
            initial_ring: Arc::clone(ring),
            stored_ring,
            cluster_id: CLUSTER_ID,
            cluster_name: "simulated".to_owned(),
            context_key: ContextMacKey::new(CONTEXT_SECRET),
            identity,
            durable_writes: true,
            limits: limits(run),
            gossip: GossipConfig {
                neighbour_rings: run.neighbour_rings,
                ..GossipConfig::for_simulator()
            },
            seed: self.rng.next_u64(),
        };
        let mut node = Node::new(options, self.clock.moment(now))
            .expect("a node starts on an intact directory");
        // Faults begin before the cluster has formed, and may kill an initial member permanently.
        for member in ring.nodes() {
            node.bootstrap_without(member.id);
        }
        node.init_known_members(&MembersKnownAtStartup {
            configured: known.to_vec(),
            stored: self.disk.synced(Table::Meta, META_MEMBERS_KEY),
            incarnations: self.disk.synced(Table::Meta, META_INCARNATIONS_KEY),
            local_member: Member {
                address: self.address.clone(),
                ..key_owners::KeyLayout::member_in(&self.name, &run.sites)
            },
        });
        node.update_host_status(host_status(self.is_disk_low));
        node.handle_lost_token_ranges(self.disk.gaps());
        self.machine = Some(Box::new(node));
        self.peer_addresses.clear();
        self.timer = None;
    }

    /// Kills the process. Its memory is lost, and so may be writes that were not synced. Returns
    /// the requests that will never get a response.
    pub fn crash(&mut self) -> Vec<OpenRequest> {
        self.machine = None;
        self.paused = false;
        self.planned_crash = None;
        self.backlog.clear();
        self.disk.crash();
        std::mem::take(&mut self.open_requests).into_values().collect()
    }

    /// Tells the node whether its disk is nearly full, as the real server does periodically.
    pub fn set_disk_low(&mut self, is_disk_low: bool) {
        self.is_disk_low = is_disk_low;
        if let Some(machine) = &mut self.machine {
            machine.update_host_status(host_status(is_disk_low));
        }
    }

    /// Returns whether the process is running and not paused.
    #[must_use]
    pub fn is_up(&self) -> bool {
        self.machine.is_some() && !self.paused
    }

    /// Returns the size and the maximum of each of the node's tables and queues.
    #[must_use]
    pub fn gauges(&self) -> Vec<QueueGauge> {
        let gauges = self
            .machine
            .as_ref()
            .map_or_else(Vec::new, |node| node.state_view().queue_size_gauges());
        let level = |(name, value, max)| QueueGauge { name, value, max };
        gauges.into_iter().map(level).collect()
    }

    /// Returns whether the node reports that it is ready.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.is_up() && self.machine.as_ref().is_some_and(|node| node.state_view().is_ready())
    }
}

fn limits(run: &Options) -> Limits {
    let AntiEntropyOptions { interval, audit_pause } = run.anti_entropy;
    Limits {
        anti_entropy_interval: interval,
        scrub_period: audit_pause / 2,
        gc_interval: audit_pause.min(run.limits.gc_interval),
        scrub_pause: audit_pause,
        ..run.limits.clone()
    }
}

fn host_status(disk_low: bool) -> HostStatus {
    HostStatus { disk_low, ..HostStatus::default() }
}
