//! The latency of requests while one node is dead, restarting, paused, slow or isolated.

use std::ops::Range;

use bytes::Bytes;
use quorate_core::effect::observability_event::{Event, PaxosStep};
use quorate_ring::{Placement, Token};
use quorate_sim::{
    Options,
    oracle::latency::{DETECTION_TIME, check_duration},
    test_cluster::TestCluster,
};
use quorate_wire::{
    BucketChange, BucketOptions, ErrorCode, GetRequest, Mode, Request, Response, WriteRequest,
};

const MS: u64 = 1_000_000;
const BUCKET: &str = "timed";
const TIMEOUT_MS: u32 = 5_000;
const BAD: usize = 2;

/// An open-loop client, whose requests must all succeed.
struct Load {
    cluster: TestCluster,
    sent: u64,
    /// The serial number, whether it is a write, and the start of each pending request.
    pending: Vec<(u64, bool, u64)>,
    finished: Vec<(bool, Range<u64>)>,
}

impl Load {
    fn new(nodes: usize, mode: Mode) -> Self {
        let mut options = Options::fault_free(900);
        options.nodes = nodes;
        // A slow disk then takes more than 120 ms for a sync.
        options.disk.sync_min = 3 * MS;
        options.disk.group_commit_max = 256;
        let mut cluster = TestCluster::with_options(options);
        let options = BucketOptions {
            mode: Some(mode),
            ..BucketOptions::default()
        };
        let create = cluster.start_bucket(0, BucketChange::Create(options).for_bucket(BUCKET));
        cluster.await_bucket(create).expect("the bucket is new");
        cluster.wait(1_000);
        Self {
            cluster,
            sent: 0,
            pending: Vec::new(),
            finished: Vec::new(),
        }
    }

    fn send(&mut self, node: usize, key: u64, is_write: bool) -> u64 {
        self.sent += 1;
        let (bucket, key) = (BUCKET.to_owned(), key.to_string().into());
        let request = if is_write {
            Request::Put(WriteRequest {
                bucket,
                key,
                value: Some(Bytes::new()),
                op_id: Bytes::copy_from_slice(&u128::from(self.sent).to_be_bytes()),
                timeout_ms: TIMEOUT_MS,
                ..WriteRequest::default()
            })
        } else {
            Request::Get(GetRequest {
                bucket,
                key,
                timeout_ms: TIMEOUT_MS,
                ..GetRequest::default()
            })
        };
        let serial = self.cluster.start_admin(node, request, TIMEOUT_MS);
        self.pending
            .push((serial, is_write, self.cluster.world.now));
        serial
    }

    /// Advances by 2 ms, and collects the responses.
    fn tick(&mut self) {
        self.cluster.wait(2);
        self.pending.retain(|&(serial, is_write, began)| {
            let is_done = self
                .cluster
                .world
                .outcomes
                .as_ref()
                .expect("scenarios record outcomes")
                .contains_key(&serial);
            if is_done {
                let response = self.cluster.await_admin(serial);
                assert!(
                    matches!(response, Some(Response::Got(_) | Response::Written(_))),
                    "{response:?}"
                );
                self.finished
                    .push((is_write, began..self.cluster.world.now));
            }
            !is_done
        });
    }

    /// Sends 500 requests a second to the first `nodes` nodes, half of them writes.
    fn run(&mut self, nodes: usize, ms: u64) {
        for _ in 0..ms / 2 {
            let node = usize::try_from(self.sent / 2).expect("few requests") % nodes;
            let is_write = self.sent.is_multiple_of(2);
            let stride = if is_write { 7 } else { 31 };
            self.send(node, self.sent * stride % 401, is_write);
            self.tick();
        }
    }

    fn violations(mut self, detection: &Range<u64>) -> Vec<String> {
        while !self.pending.is_empty() {
            self.tick();
        }
        let check =
            |(is_write, request): &(bool, _)| check_duration(*is_write, request, detection).err();
        self.finished
            .iter()
            .filter_map(check)
            .map(|violation| violation.detail)
            .collect()
    }

    /// Returns the owners of key 0, followed by the other nodes.
    fn nodes_by_preference(&self) -> Vec<usize> {
        let ring = &self.cluster.config().ring;
        let owners = ring.owners(Token::for_key(ring.seed(), BUCKET, b"0"), Placement::new(3));
        let processes = &self.cluster.world.processes;
        let mut nodes: Vec<_> = (0..processes.len()).collect();
        nodes.sort_by_key(|node| {
            owners
                .iter()
                .position(|id| *id == processes[*node].id)
                .unwrap_or(3)
        });
        nodes
    }
}

fn check_latency(detection_time: u64, fault: impl Fn(&mut Load)) {
    let mut failures = Vec::new();
    for nodes in [3, 5] {
        for mode in [Mode::Siblings, Mode::Strong] {
            let mut load = Load::new(nodes, mode);
            // The bad node becomes the last proposer of some keys, and other keys stay unwritten.
            load.run(3, 1_200);
            load.run(2, 50);
            let began = load.cluster.world.now;
            fault(&mut load);
            let slow = load.violations(&(began..began + detection_time));
            failures.extend(
                slow.iter()
                    .take(8)
                    .map(|it| format!("{nodes} nodes, {mode:?}: {it}")),
            );
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn requests_avoid_killed_node() {
    check_latency(DETECTION_TIME, |load| {
        load.cluster.world.crash(BAD, None);
        load.run(2, 4_000);
        load.cluster.world.start(BAD);
        load.run(2, 1_000);
    });
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn graceful_restart_delays_no_request() {
    check_latency(0, |load| {
        let world = &mut load.cluster.world;
        let now = world.processes[BAD].clock.moment(world.now);
        world.processes[BAD]
            .machine
            .as_mut()
            .unwrap()
            .shut_down(now);
        world.handle_outputs(BAD);
        load.run(2, 40);
        load.cluster.world.crash(BAD, None);
        load.run(2, 1_500);
        load.cluster.world.start(BAD);
        load.run(2, 1_000);
    });
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn stuttering_node_stays_avoided() {
    check_latency(DETECTION_TIME, |load| {
        for _ in 0..5 {
            load.cluster.world.pause(BAD);
            load.run(2, 300);
            load.cluster.world.resume(BAD);
            load.run(2, 700);
        }
    });
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn requests_avoid_slow_disk_even_on_their_own_node() {
    check_latency(DETECTION_TIME, |load| {
        load.cluster.world.processes[BAD].disk.set_slow(true);
        load.run(3, 2_000);
        load.run(2, 2_000);
    });
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn requests_avoid_isolated_node() {
    check_latency(DETECTION_TIME, |load| {
        load.cluster.world.isolate(BAD);
        load.run(2, 4_000);
        load.cluster.world.network.restore_links();
        load.run(2, 1_000);
    });
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn strong_reads_bypass_paused_replica_with_empty_hedge_budget() {
    for paused in [1, 2] {
        let mut load = Load::new(3, Mode::Strong);
        load.run(1, 400);
        load.cluster.world.pause(paused);
        let began = load.cluster.world.now;
        for _ in 0..30 {
            for key in 0..40 {
                load.send(0, key, false);
            }
            load.tick();
        }
        assert_eq!(load.violations(&(began..began)), [""; 0]);
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn isolated_coordinator_ends_pending_writes_before_their_deadline() {
    for mode in [Mode::Siblings, Mode::Strong] {
        for position in [0, 1, 4] {
            let mut load = Load::new(5, mode);
            let nodes = load.nodes_by_preference();
            load.send(nodes[0], 0, true);
            load.cluster.wait(100);
            load.cluster.world.isolate(nodes[position]);
            let began = load.cluster.world.now;
            let write = load.send(nodes[position], 0, true);
            let code = load.cluster.await_result(write).code();
            assert_eq!(code, Some(ErrorCode::UnknownOutcome), "{mode:?} {position}");
            let took = (load.cluster.world.now - began) / MS;
            assert!(took < 3_000, "{mode:?} {position}: {took} ms");
        }
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn hot_strong_key_keeps_its_proposer_when_one_node_avoids_it() {
    for position in [1, 3] {
        let mut load = Load::new(5, Mode::Strong);
        let nodes = load.nodes_by_preference();
        let (proposer, avoider, other) = (nodes[0], nodes[position], nodes[4]);
        let until = load.cluster.world.now + 300 * MS;
        load.cluster.world.network.stall(avoider, proposer, until);
        for key in 1..200 {
            load.send(avoider, key, true);
            load.send(other, 0, true);
            load.tick();
        }
        for turn in 0..300 {
            if turn == 20 {
                load.cluster.world.events = Some(Vec::new());
            }
            load.send(avoider, 0, true);
            load.send(other, 0, true);
            load.tick();
        }
        let is_new_round = |event: &Event| {
            matches!(
                event,
                Event::Paxos {
                    step: PaxosStep::Prepared
                }
            )
        };
        assert!(
            !nodes
                .iter()
                .any(|node| load.cluster.has_reported(*node, is_new_round)),
            "{position}"
        );
    }
}
