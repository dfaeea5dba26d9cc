//! A cluster without IO, for timing the core and counting its allocations.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_core::node::{Node, Options, StoredClusterState};
use quorate_gossip::Instant;
use quorate_model::{
    limits::Limits,
    storage::data_dir_identity::{Identity, IncarnationHistory},
    versions::ContextMacKey,
};
use quorate_ring::{Member, NodeId, NodeUuid, PartitionCount, Ring};
use quorate_runtime::{
    effect::node_io::{ClockReading, NodeOutput, RequestId},
    message::{Principal, Role},
};
use quorate_store::{CommitWorker, Durability, MemoryEngine};
use quorate_wire::{GetRequest, OpIdAllocator, Request, Response, WriteRequest};

pub(crate) const VALUE: &[u8] = &[0x5a; 100];
const KEYS: usize = 1_000;

/// Three nodes with in-memory stores, and one client. Messages arrive immediately, and are not encoded.
pub(crate) struct Cluster {
    nodes: Vec<(NodeId, Node, CommitWorker<MemoryEngine>)>,
    now: ClockReading,
    user: Principal,
    writers: OpIdAllocator,
    requests: usize,
    /// The context of each key's last put.
    contexts: Vec<Option<Bytes>>,
}

fn options(ring: &Arc<Ring>, me: NodeId, number: u64) -> Options {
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
        limits: Limits::default(),
        gossip: quorate_gossip::Config::for_lan(),
        seed: number,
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
        let nodes = members.iter().zip(1..).map(|(member, number)| {
            let node =
                Node::new(options(&ring, member.id, number), now).expect("nothing is stored");
            (member.id, node, CommitWorker::new(MemoryEngine::new(), Durability::Sync))
        });
        let mut cluster = Self {
            nodes: nodes.collect(),
            now,
            user: Principal::for_internal_request("bench", Role::Write),
            writers: OpIdAllocator::default(),
            requests: 0,
            contexts: vec![None; KEYS],
        };
        for _ in 0..200 {
            cluster.advance_clock(50);
            cluster.run_until_idle();
        }
        for _ in 0..KEYS {
            cluster.put();
        }
        cluster
    }

    fn advance_clock(&mut self, ms: u64) {
        self.now = ClockReading {
            mono: self.now.mono + Duration::from_millis(ms),
            wall_ms: self.now.wall_ms + ms,
        };
        for (_, node, _) in &mut self.nodes {
            node.handle_timeout(self.now);
        }
    }

    /// Executes outputs until no node has any, and returns the response among them.
    fn run_until_idle(&mut self) -> Option<Response> {
        let mut reply = None;
        loop {
            let mut nodes = self.nodes.iter_mut();
            let Some((output, (from, node, store))) =
                nodes.find_map(|it| Some((it.1.poll_output()?, it)))
            else {
                return reply;
            };
            let from = *from;
            match output {
                NodeOutput::Send { to, message, .. } => {
                    let (_, peer, _) =
                        self.nodes.iter_mut().find(|(id, ..)| *id == to).expect("it is a member");
                    peer.handle_message(self.now, from, message);
                }
                NodeOutput::Store(command) => {
                    for completion in store.execute_command_group([command]) {
                        node.handle_store_completion(self.now, completion);
                    }
                }
                NodeOutput::Reply { response, .. } => reply = Some(response),
                NodeOutput::Connect(_) | NodeOutput::Disconnect(_) | NodeOutput::Event(_) => {}
            }
        }
    }

    /// Returns the number and the name of the next request's key.
    fn next_key(&self) -> (usize, Bytes) {
        let number = self.requests % KEYS;
        (number, Bytes::copy_from_slice(&number.to_be_bytes()))
    }

    fn send_request(&mut self, request: Request) -> Response {
        self.requests += 1;
        // Timers run as they would at 10,000 requests per second.
        if self.requests.is_multiple_of(100) {
            self.advance_clock(10);
        }
        let id = RequestId(self.requests as u64);
        self.nodes[0].1.handle_request(self.now, id, &self.user, request);
        self.run_until_idle().expect("no message is lost")
    }

    pub(crate) fn put(&mut self) {
        let (number, key) = self.next_key();
        let op_id = self.writers.allocate_op_id(self.now.wall_ms, || self.requests as u64 + 1);
        let context = self.contexts[number].take();
        let response = self.send_request(Request::Put(WriteRequest {
            bucket: "default".to_owned(),
            key,
            value: Some(VALUE.into()),
            context,
            op_id: Bytes::copy_from_slice(&op_id.to_be_bytes()),
            timeout_ms: 5_000,
            ..WriteRequest::default()
        }));
        self.writers.release_op_id(op_id, Ok(&response));
        let Response::Written(reply) = response else {
            panic!("the put failed: {response:?}");
        };
        self.contexts[number] = Some(reply.context);
    }

    pub(crate) fn get(&mut self) {
        let response = self.send_request(Request::Get(GetRequest {
            bucket: "default".to_owned(),
            key: self.next_key().1,
            timeout_ms: 5_000,
            ..GetRequest::default()
        }));
        assert!(matches!(&response, Response::Got(got) if got.siblings.len() == 1), "{response:?}");
    }
}
