//! A cluster without IO, for timing the core and counting its instructions and allocations.
//!
//! It imitates a YCSB load of 64 clients: values of 1 kB, skewed keys of which many are not cached, and
//! requests that reach every node in batches. Requests, responses and messages pass through the server's
//! frames. Every run does exactly the same work.

use std::{collections::BTreeMap, hint::black_box, mem, sync::Arc, time::Duration};

use bytes::{Bytes, BytesMut};
use quorate_core::node::{Node, Options, StoredClusterState};
use quorate_gossip::Instant;
use quorate_model::{
    limits::Limits,
    storage::{
        Command, Completion,
        data_dir_identity::{Identity, IncarnationHistory},
    },
    versions::ContextMacKey,
};
use quorate_ring::{Member, MemberId, NodeUuid, PartitionCount, Ring};
use quorate_runtime::{
    effect::node_io::{ClockReading, NodeOutput, RequestId},
    message::{
        Principal, Role, TrafficClass,
        batch::{self, FramePacker},
        wire,
    },
};
use quorate_store::{CommitWorker, Durability, MemoryEngine};
use quorate_wire::{FrameReader, GetRequest, OpIdAllocator, Request, Response, WriteRequest};

pub(crate) const VALUE: &[u8] = &[0x5a; 1_000];
/// The requests of one round: a batch of eight for each node. Under load, the other clients are waiting.
pub(crate) const ROUND_REQUESTS: usize = 24;
/// A round takes this long, which makes 12,000 requests per second for the timers.
const ROUND_TIME: Duration = Duration::from_millis(2);
const KEY_BITS: usize = 12;
const KEYS: usize = 1 << KEY_BITS;
/// The same bytes per key as the default cache has with 300,000 keys.
const CACHE_BYTES: usize = KEYS * (32 << 20) / 300_000;
/// QUIC delivers a stream in chunks of about this size.
const PACKET_BYTES: usize = 1_400;

/// Three nodes with in-memory stores, and their clients. No message is lost or delayed.
pub(crate) struct Cluster {
    hosts: Vec<Host>,
    now: ClockReading,
    writers: OpIdAllocator,
    random: usize,
    requests: u64,
    /// The context of each key's last put.
    contexts: Vec<Option<Bytes>>,
}

/// A node with the queues that the server keeps for it.
struct Host {
    id: MemberId,
    node: Node,
    store: CommitWorker<MemoryEngine>,
    user: Principal,
    commands: Vec<Command>,
    to_peers: BTreeMap<MemberId, BytesMut>,
    to_clients: BytesMut,
}

/// The inputs that a node handles together.
enum Batch {
    Requests(FrameReader),
    Messages(MemberId, FrameReader),
    Completions(Vec<Completion>),
    Timeout,
}

fn options(ring: &Arc<Ring>, me: MemberId, number: u64) -> Options {
    Options {
        me,
        initial_ring: ring.clone(),
        stored_ring: StoredClusterState::default(),
        cluster_id: 1,
        cluster_name: "bench".to_owned(),
        context_key: ContextMacKey::new([1; 32]),
        identity: Identity {
            cluster: 1,
            node: me,
            uuid: NodeUuid::new(number.into()),
            boot_count: 1,
            total_starts: 1,
            lease_start: 1,
            lease_end: 1 << 20,
            rebuilding: false,
            incarnations: IncarnationHistory::default().with_next_incarnation(1),
        },
        durable_writes: true,
        limits: Limits { cache_bytes_max: CACHE_BYTES, ..Limits::default() },
        gossip: quorate_gossip::Config::for_lan(),
        seed: number,
    }
}

/// Returns a reader that has received `bytes` in packets.
fn receive(bytes: BytesMut) -> FrameReader {
    let (mut bytes, mut reader) = (bytes.freeze(), FrameReader::new());
    while !bytes.is_empty() {
        reader.push_bytes(bytes.split_to(bytes.len().min(PACKET_BYTES)));
    }
    reader
}

/// Gives an empty buffer the initial capacity that it has in the server's send queues.
fn send_buffer(buffer: &mut BytesMut) -> &mut BytesMut {
    if buffer.is_empty() {
        buffer.reserve(4 << 10);
    }
    buffer
}

impl Host {
    /// Decodes a batch, passes it to the node, and encodes the outputs. Instructions are counted only in this
    /// function, which Callgrind finds by its name.
    #[inline(never)]
    fn handle_batch(&mut self, now: ClockReading, batch: Batch) {
        let mut packers = BTreeMap::new();
        match batch {
            Batch::Requests(mut reader) => {
                while let Some(frame) = reader.next_frame().expect("it is intact") {
                    let request = Request::decode(frame.kind, &frame.body).expect("it is intact");
                    self.node.handle_request(now, RequestId(frame.id), &self.user, request);
                    self.drain_outputs(&mut packers);
                }
            }
            Batch::Messages(from, mut reader) => {
                while let Some(frame) = reader.next_frame().expect("it is intact") {
                    for message in batch::decode_frame(&frame).expect("it is intact") {
                        self.node.handle_message(now, from, message);
                        self.drain_outputs(&mut packers);
                    }
                }
            }
            Batch::Completions(completions) => {
                for completion in completions {
                    self.node.handle_store_completion(now, completion);
                    self.drain_outputs(&mut packers);
                }
            }
            Batch::Timeout => {
                self.node.handle_timeout(now);
                self.drain_outputs(&mut packers);
            }
        }
        black_box(self.node.poll_timeout());
        for (to, packer) in packers {
            for messages in packer.into_frames() {
                let buffer = send_buffer(self.to_peers.entry(to).or_default());
                batch::append_frame(&messages, buffer).expect("it fits a frame");
            }
        }
    }

    fn drain_outputs(&mut self, packers: &mut BTreeMap<MemberId, FramePacker>) {
        while let Some(output) = self.node.poll_output() {
            match output {
                NodeOutput::Send { to, class: TrafficClass::Data, message } => {
                    packers.entry(to).or_default().push(message);
                }
                NodeOutput::Send { to, message, .. } => {
                    let buffer = send_buffer(self.to_peers.entry(to).or_default());
                    wire::append_frame(&message, buffer).expect("it fits a frame");
                }
                NodeOutput::Store(command) => self.commands.push(command),
                NodeOutput::Reply { id, response } => {
                    response
                        .append_to(send_buffer(&mut self.to_clients), id.0)
                        .expect("it fits a frame");
                }
                NodeOutput::Connect(_)
                | NodeOutput::Disconnect(_)
                | NodeOutput::Compute(_)
                | NodeOutput::Event(_) => {}
            }
        }
    }
}

impl Cluster {
    /// Starts the nodes, and writes every key once.
    pub(crate) fn populated() -> Self {
        let members = ["n1", "n2", "n3"].map(|name| {
            Member::new(name, &format!("{name}:7400"), "a", 1).expect("it is well formed")
        });
        let partitions = PartitionCount::new(256).expect("a power of two");
        let ring =
            Arc::new(Ring::initial(members.to_vec(), partitions, 7, 3).expect("there are members"));
        let now = ClockReading { mono: Instant::START, wall_ms: 1_750_000_000_000 };
        let hosts = members.iter().zip(1..).map(|(member, number)| Host {
            id: member.id,
            node: Node::new(options(&ring, member.id, number), now).expect("nothing is stored"),
            store: CommitWorker::new(MemoryEngine::new(), Durability::Sync),
            user: Principal::for_internal_request("bench", Role::Write),
            commands: Vec::new(),
            to_peers: BTreeMap::new(),
            to_clients: BytesMut::new(),
        });
        let mut cluster = Self {
            hosts: hosts.collect(),
            now,
            writers: OpIdAllocator::default(),
            random: 1,
            requests: 0,
            contexts: vec![None; KEYS],
        };
        for _ in 0..200 {
            cluster.advance_clock(Duration::from_millis(50));
            cluster.run_until_idle();
        }
        for keys in (0..KEYS).collect::<Vec<_>>().rchunks(ROUND_REQUESTS) {
            cluster.put_keys(keys);
        }
        cluster
    }

    fn advance_clock(&mut self, time: Duration) {
        self.now.mono = self.now.mono + time;
        self.now.wall_ms += u64::from(time.subsec_millis());
        for host in &mut self.hosts {
            if host.node.poll_timeout().is_some_and(|due| due <= self.now.mono) {
                host.handle_batch(self.now, Batch::Timeout);
            }
        }
    }

    /// Delivers messages and executes store commands until there are none.
    fn run_until_idle(&mut self) {
        while self.hosts.iter().any(|host| !host.to_peers.is_empty() || !host.commands.is_empty()) {
            for at in 0..self.hosts.len() {
                let from = self.hosts[at].id;
                for (to, bytes) in mem::take(&mut self.hosts[at].to_peers) {
                    let peer = self.hosts.iter_mut().find(|host| host.id == to);
                    let messages = Batch::Messages(from, receive(bytes));
                    peer.expect("it is a member").handle_batch(self.now, messages);
                }
            }
            for host in self.hosts.iter_mut().filter(|host| !host.commands.is_empty()) {
                let completions = host.store.execute_command_group(host.commands.drain(..));
                host.handle_batch(self.now, Batch::Completions(completions));
            }
        }
    }

    /// Chooses the different keys of a round. Each doubling of the rank is equally likely, as in Zipf's law.
    fn choose_keys(&mut self) -> Vec<usize> {
        let mut keys = Vec::with_capacity(ROUND_REQUESTS);
        while keys.len() < ROUND_REQUESTS {
            self.random = self.random * 48_271 % 0x7fff_ffff; // MINSTD
            let first = 1 << ((self.random >> KEY_BITS) % KEY_BITS);
            let key = first + self.random % first;
            if !keys.contains(&key) {
                keys.push(key);
            }
        }
        keys
    }

    /// Divides `requests` among the nodes, and returns their responses in the same order.
    fn run_round(&mut self, requests: &[Request]) -> impl Iterator<Item = Response> + use<> {
        self.advance_clock(ROUND_TIME);
        let batches = requests.chunks(ROUND_REQUESTS / self.hosts.len());
        for (host, requests) in self.hosts.iter_mut().zip(batches) {
            let mut bytes = BytesMut::new();
            for request in requests {
                self.requests += 1;
                request.append_to(&mut bytes, self.requests).expect("it fits a frame");
            }
            host.handle_batch(self.now, Batch::Requests(receive(bytes)));
        }
        self.run_until_idle();
        let mut responses = BTreeMap::new();
        for host in &mut self.hosts {
            let mut reader = receive(mem::take(&mut host.to_clients));
            while let Some(frame) = reader.next_frame().expect("it is intact") {
                let response = Response::decode(frame.kind, &frame.body).expect("it is intact");
                responses.insert(frame.id, response);
            }
        }
        assert_eq!(responses.len(), requests.len(), "every request has a response");
        responses.into_values()
    }

    fn put_keys(&mut self, keys: &[usize]) {
        let new_op_id = |key: &usize| {
            self.writers.allocate_op_id(self.now.wall_ms, || self.requests << 32 | *key as u64)
        };
        let op_ids: Vec<_> = keys.iter().map(new_op_id).collect();
        let requests = keys.iter().zip(&op_ids).map(|(key, op_id)| {
            Request::Put(WriteRequest {
                bucket: "default".to_owned(),
                key: key_name(*key),
                value: Some(VALUE.into()),
                context: self.contexts[*key].take(),
                op_id: Bytes::copy_from_slice(&op_id.to_be_bytes()),
                timeout_ms: 5_000,
                ..WriteRequest::default()
            })
        });
        let requests: Vec<_> = requests.collect();
        for ((key, op_id), response) in keys.iter().zip(op_ids).zip(self.run_round(&requests)) {
            self.writers.release_op_id(op_id, Ok(&response));
            let Response::Written(reply) = response else {
                panic!("the put failed: {response:?}");
            };
            self.contexts[*key] = Some(reply.context);
        }
    }

    /// Overwrites [`ROUND_REQUESTS`] keys.
    pub(crate) fn put_round(&mut self) {
        let keys = self.choose_keys();
        self.put_keys(&keys);
    }

    /// Reads [`ROUND_REQUESTS`] keys.
    pub(crate) fn get_round(&mut self) {
        let requests = self.choose_keys().into_iter().map(|key| {
            Request::Get(GetRequest {
                bucket: "default".to_owned(),
                key: key_name(key),
                timeout_ms: 5_000,
                ..GetRequest::default()
            })
        });
        for response in self.run_round(&requests.collect::<Vec<_>>()) {
            let has_value = matches!(&response, Response::Got(got) if got.siblings.len() == 1);
            assert!(has_value, "{response:?}");
        }
    }
}

fn key_name(key: usize) -> Bytes {
    format!("r{key:09}").into()
}
