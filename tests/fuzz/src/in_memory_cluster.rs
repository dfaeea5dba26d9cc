//! An in-memory cluster of three core state machines, with a bucket of each mode.
//!
//! The simulator is unsuitable for fuzzing: its oracles reject the effects of requests that it did not send.

use std::{
    collections::VecDeque,
    sync::{Arc, LazyLock},
};

use quorate_core::node::{META_CONFIG_KEY, Node, Options, StoredClusterState};
use quorate_gossip::{Config, Instant};
use quorate_model::{limits::Limits, storage::data_dir_identity, versions::ContextMacKey};
use quorate_ring::{
    ClusterConfig, Member, MemberId, NodeUuid, PartitionCount, Ring, RingDecodeError,
};
use quorate_runtime::{
    cluster::buckets::Catalogue,
    effect::{
        node_io::{ClockReading, NodeOutput, RequestId},
        observability_event::Event,
    },
    message::{Message, Principal, ReplicaKeyState, Role, TrafficClass},
};
use quorate_store::{CommitWorker, Durability, MemoryEngine};
use quorate_wire::{BucketOptions, IndexInfo, Mode, Request, Response};

use crate::seed_requests::{self, BUCKETS, NOW_MS};

const NODE_NAMES: [&str; 3] = ["n1", "n2", "n3"];
/// The most messages delivered without advancing time. More than this indicates an endless message loop.
const MESSAGES_MAX: usize = 20_000;

/// The configuration with which each cluster is bootstrapped.
pub(crate) static INITIAL_CONFIG: LazyLock<ClusterConfig> = LazyLock::new(|| {
    let members = NODE_NAMES.map(|name| Member::new(name, "127.0.0.1:7400", "default", 1).unwrap());
    let ring = Ring::initial(members.into(), PartitionCount::new(8).unwrap(), 1, 3).unwrap();
    let author = MemberId::from_name(NODE_NAMES[0]);
    let mut catalogue = Catalogue::with_default_bucket(3);
    catalogue.ensure_cluster_incarnation(0);
    for (name, mode) in BUCKETS {
        let options = BucketOptions {
            mode: Some(mode),
            sorted: Some(mode == Mode::Siblings),
            feed_ms: Some(3_600_000),
            ..BucketOptions::default()
        };
        catalogue.create(author, name, &options, &ring).unwrap();
    }
    let index =
        IndexInfo { name: "i".to_owned(), pointer: "/a".to_owned(), ..IndexInfo::default() };
    catalogue.create_index(author, "a", &index).unwrap();
    ClusterConfig { buckets: catalogue.to_bytes().into(), ..ClusterConfig::initial(ring) }
});

/// A message that is sent but not yet delivered. Nodes are numbered from 0.
pub(crate) struct InFlightMessage {
    pub(crate) from: usize,
    pub(crate) to: usize,
    pub(crate) message: Message,
}

pub(crate) struct MemoryCluster {
    nodes: [(Node, CommitWorker<MemoryEngine>); 3],
    pub(crate) network: VecDeque<InFlightMessage>,
    /// If set, client requests go to this node, and all peer messages of the data class are dropped.
    pub(crate) isolated: Option<usize>,
    /// The size of the largest record that a node has sent for a read, in bytes.
    pub(crate) largest_record: usize,
    /// Which nodes have stopped because they cannot decode the cluster configuration.
    stopped: [bool; 3],
    elapsed_ms: u64,
    request: RequestId,
    response: Option<Response>,
}

impl MemoryCluster {
    /// Returns a cluster that is ready, and has a few keys.
    pub(crate) fn new() -> Self {
        Self::with_limits(&Limits::default())
    }

    pub(crate) fn with_limits(limits: &Limits) -> Self {
        let mut cluster = Self {
            nodes: NODE_NAMES.map(|name| {
                (start_node(name, limits), CommitWorker::new(MemoryEngine::new(), Durability::Sync))
            }),
            network: VecDeque::new(),
            isolated: None,
            largest_record: 0,
            stopped: [false; 3],
            elapsed_ms: 0,
            request: RequestId(0),
            response: None,
        };
        let is_ready =
            |node: &Node| node.state_view().is_ready() && node.state_view().is_merkle_tree_ready();
        while !cluster.nodes.iter().all(|(node, _)| is_ready(node)) {
            cluster.advance_time(200);
        }
        for request in seed_requests::first_writes() {
            let response = cluster.execute(request);
            assert!(matches!(response, Response::Written(_)), "{response:?}");
        }
        cluster
    }

    pub(crate) fn execute(&mut self, request: Request) -> Response {
        self.start_request(request);
        self.await_response()
    }

    /// Submits a request with the admin role to the isolated node, or else to node 0.
    pub(crate) fn start_request(&mut self, request: Request) {
        self.request.0 += 1;
        let principal = Principal::for_internal_request("fuzz", Role::Admin);
        let node = self.isolated.unwrap_or(0);
        self.nodes[node].0.handle_request(
            moment(self.elapsed_ms),
            self.request,
            &principal,
            request,
        );
        self.handle_outputs(node);
    }

    /// Waits for the response, for longer than any possible request timeout.
    pub(crate) fn await_response(&mut self) -> Response {
        self.try_await_response().expect("a node cannot read the configuration")
    }

    /// Like `await_response`, but returns `None` if the node stops, which closes the client's connection.
    pub(crate) fn try_await_response(&mut self) -> Option<Response> {
        self.deliver_all();
        for doubling in 6..36 {
            if self.response.is_some() || self.stopped[self.isolated.unwrap_or(0)] {
                return self.response.take();
            }
            self.advance_time(1 << doubling);
        }
        panic!("a request never gets a response");
    }

    /// Advances the clocks, fires due timers and delivers the resulting messages.
    pub(crate) fn advance_time(&mut self, ms: u64) {
        self.elapsed_ms += ms;
        for node in 0..NODE_NAMES.len() {
            self.nodes[node].0.handle_timeout(moment(self.elapsed_ms));
            self.handle_outputs(node);
        }
        self.deliver_all();
    }

    /// Delivers the oldest message, if there is one.
    pub(crate) fn deliver(&mut self) {
        if let Some(InFlightMessage { from, to, message }) = self.network.pop_front() {
            let from = MemberId::from_name(NODE_NAMES[from]);
            self.nodes[to].0.handle_message(moment(self.elapsed_ms), from, message);
            self.handle_outputs(to);
        }
    }

    fn deliver_all(&mut self) {
        for _ in 0..MESSAGES_MAX {
            if self.network.is_empty() {
                return;
            }
            self.deliver();
        }
        panic!("endless message loop: {:?}", self.network[0].message);
    }

    fn handle_outputs(&mut self, from: usize) {
        let (node, store) = &mut self.nodes[from];
        while let Some(output) = node.poll_output() {
            match output {
                NodeOutput::Send { class: TrafficClass::Data, .. } if self.isolated.is_some() => {}
                NodeOutput::Send { to, message, .. } => {
                    if let Message::Fetched { reply, .. } = &message
                        && let ReplicaKeyState::Present(record) = &reply.state
                    {
                        self.largest_record = self.largest_record.max(record.len());
                    }
                    let to = NODE_NAMES.iter().position(|name| MemberId::from_name(name) == to);
                    self.network.extend(to.map(|to| InFlightMessage { from, to, message }));
                }
                NodeOutput::Reply { id, response } => {
                    assert!(
                        id == self.request && self.response.is_none(),
                        "a request gets two responses"
                    );
                    self.response = Some(response);
                }
                NodeOutput::Store(command) => {
                    for completion in store.execute_command_group([command]) {
                        node.handle_store_completion(moment(self.elapsed_ms), completion);
                    }
                }
                NodeOutput::Compute(computation) => {
                    node.handle_computed(moment(self.elapsed_ms), computation.run());
                }
                NodeOutput::Event(Event::UnreadableConfig { .. }) => self.stopped[from] = true,
                _ => {}
            }
        }
    }
}

fn start_node(name: &str, limits: &Limits) -> Node {
    let me = MemberId::from_name(name);
    let (identity, _) =
        data_dir_identity::identity_for_startup(None, 1, me, false, NodeUuid::new(me.get().into()))
            .unwrap();
    let read = |key| {
        Ok::<_, RingDecodeError>((key == META_CONFIG_KEY).then(|| INITIAL_CONFIG.to_bytes().into()))
    };
    let options = Options {
        me,
        initial_ring: Arc::new(Ring::clone(&INITIAL_CONFIG.ring)),
        stored_ring: StoredClusterState::read(read).unwrap(),
        cluster_id: 1,
        cluster_name: "fuzzed".to_owned(),
        context_key: ContextMacKey::new([1; 32]),
        identity,
        durable_writes: true,
        limits: limits.clone(),
        gossip: Config::for_simulator(),
        seed: me.get(),
    };
    Node::new(options, moment(0)).unwrap()
}

fn moment(elapsed_ms: u64) -> ClockReading {
    ClockReading { mono: Instant::from_nanos(elapsed_ms * 1_000_000), wall_ms: NOW_MS + elapsed_ms }
}
