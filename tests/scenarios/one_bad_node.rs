//! The latency of requests while one node is dead, restarting, paused, slow or isolated.

use std::ops::Range;

use bytes::Bytes;
use quorate_ring::{Placement, Token};
use quorate_runtime::effect::observability_event::{Event, PaxosStep};
use quorate_sim::{
    Options,
    options::{SiteOptions, sites::PLACEMENT},
    oracle::latency::{DETECTION_TIME, check_duration},
    test_cluster::TestCluster,
    world::net::Network,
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
    /// The value of the next write. Later writes have empty values.
    next_value: Bytes,
    /// The serial number, whether it is a write, and the start of each pending request.
    pending: Vec<(u64, bool, u64)>,
    finished: Vec<(bool, Range<u64>)>,
}

fn options(seed: u64, nodes: usize) -> Options {
    let mut options = Options::fault_free(seed);
    options.nodes = nodes;
    // A slow disk then takes more than 120 ms for a sync.
    options.disk.sync_min = 3 * MS;
    options.disk.group_commit_max = 256;
    options
}

impl Load {
    fn new(nodes: usize, mode: Mode) -> Self {
        Self::with_options(options(900, nodes), mode)
    }

    fn with_options(options: Options, mode: Mode) -> Self {
        let placement = (options.sites.delay > 0).then(|| PLACEMENT.to_owned());
        let mut cluster = TestCluster::with_options(options);
        let options = BucketOptions {
            mode: Some(mode),
            placement,
            value_bytes_max: Some(4 << 20),
            ..BucketOptions::default()
        };
        let create = cluster.start_bucket(0, BucketChange::Create(options).for_bucket(BUCKET));
        cluster.await_bucket(create).expect("the bucket is new");
        cluster.wait(1_000);
        Self {
            cluster,
            sent: 0,
            next_value: Bytes::new(),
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
                value: Some(std::mem::take(&mut self.next_value)),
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
        self.pending.push((serial, is_write, self.cluster.world.now));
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
                self.finished.push((is_write, began..self.cluster.world.now));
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
        self.finished.iter().filter_map(check).map(|violation| violation.detail).collect()
    }

    /// True if some node avoids another, or itself.
    fn has_lagging_node(&self) -> bool {
        let processes = &self.cluster.world.processes;
        let mut machines = processes.iter().filter_map(|process| process.machine.as_ref());
        machines
            .any(|machine| processes.iter().any(|peer| machine.state_view().is_peer_slow(peer.id)))
    }

    /// True if some node has started a Paxos round since the events were cleared.
    fn has_new_paxos_round(&self) -> bool {
        let is_new_round =
            |event: &Event| matches!(event, Event::Paxos { step: PaxosStep::Prepared });
        (0..self.cluster.world.processes.len())
            .any(|node| self.cluster.has_reported(node, is_new_round))
    }

    /// Returns the owners of key 0, followed by the other nodes.
    fn nodes_by_preference(&self) -> Vec<usize> {
        let ring = &self.cluster.config().ring;
        let owners = ring.owners(Token::for_key(ring.seed(), BUCKET, b"0"), Placement::new(3));
        let processes = &self.cluster.world.processes;
        let mut nodes: Vec<_> = (0..processes.len()).collect();
        nodes.sort_by_key(|node| {
            owners.iter().position(|id| *id == processes[*node].id).unwrap_or(3)
        });
        nodes
    }
}

fn check_latency(detection_time: u64, fault: impl Fn(&mut Load)) {
    let mut failures = Vec::new();
    for (seed, nodes) in (0..10).zip((3..=7).cycle()) {
        let eventual = if seed % 2 == 0 { Mode::Siblings } else { Mode::Lww };
        for mode in [eventual, Mode::Strong] {
            let mut load = Load::with_options(options(seed, nodes), mode);
            // The bad node becomes the last proposer of some keys, and other keys stay unwritten.
            load.run(3, 1_200);
            // The fault begins at different times between two heartbeats.
            load.run(2, 50 + seed * 374 % 1_000);
            let began = load.cluster.world.now;
            fault(&mut load);
            let slow = load.violations(&(began..began + detection_time));
            failures.extend(
                slow.iter().take(3).map(|it| format!("seed {seed}, {nodes} nodes, {mode:?}: {it}")),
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
        world.processes[BAD].machine.as_mut().unwrap().shut_down(now);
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
        assert!(load.has_lagging_node() && !load.has_new_paxos_round(), "{position}");
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn hot_strong_key_keeps_its_proposer_that_finds_its_own_disk_slow() {
    let mut load = Load::new(5, Mode::Strong);
    let nodes = load.nodes_by_preference();
    for turn in 0..600 {
        load.cluster.world.processes[nodes[0]].disk.set_slow((50..100).contains(&turn));
        if turn == 300 {
            load.cluster.world.events = Some(Vec::new());
        }
        load.send(nodes[0], 0, true);
        load.send(nodes[4], 0, true);
        load.tick();
    }
    assert!(load.has_lagging_node() && !load.has_new_paxos_round());
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn strong_read_that_needs_a_proposal_bypasses_paused_proposer() {
    for position in [1, 4] {
        let mut load = Load::new(5, Mode::Strong);
        let nodes = load.nodes_by_preference();
        load.run(5, 400);
        // A read of an expired value must have its tombstone proposed.
        let put = Request::Put(WriteRequest {
            bucket: BUCKET.to_owned(),
            key: "0".into(),
            value: Some(Bytes::new()),
            op_id: Bytes::from_static(&[1; 16]),
            ttl_ms: Some(100),
            timeout_ms: TIMEOUT_MS,
            ..WriteRequest::default()
        });
        let response = load.cluster.request(nodes[0], put, TIMEOUT_MS);
        assert!(matches!(response, Some(Response::Written(_))), "{response:?}");
        while !load.pending.is_empty() {
            load.tick();
        }
        load.cluster.wait(120);
        load.cluster.world.pause(nodes[0]);
        let began = load.cluster.world.now;
        load.send(nodes[position], 0, false);
        assert_eq!(load.violations(&(began..began + DETECTION_TIME)), [""; 0]);
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn recovered_node_is_used_again() {
    let mut load = Load::new(5, Mode::Siblings);
    load.cluster.world.pause(BAD);
    load.run(2, 500);
    load.cluster.world.resume(BAD);
    load.run(2, 2_000);
    assert!(load.has_lagging_node());
    load.run(2, 1_500);
    assert!(!load.has_lagging_node());
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn large_value_is_not_mistaken_for_bad_node() {
    for mode in [Mode::Siblings, Mode::Strong] {
        let mut options = options(900, 5);
        options.net.bandwidth = 60_000_000;
        let mut load = Load::with_options(options, mode);
        for node in 0..5 {
            for is_write in [true, false] {
                load.run(5, 500);
                if is_write {
                    load.next_value = vec![1; 4 << 20].into();
                }
                load.send(node, 1_000 + node as u64, is_write);
                load.run(5, 1_000);
                assert!(!load.has_lagging_node(), "{mode:?} {node} {is_write}");
            }
        }
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn distant_site_is_not_mistaken_for_bad_node() {
    for mode in [Mode::Siblings, Mode::Strong] {
        let mut options = options(900, 7);
        options.sites =
            SiteOptions { delay: 75 * MS, ..SiteOptions::of(&[4, 3], "eu=3,us=2", "eu=3") };
        let mut load = Load::with_options(options, mode);
        load.run(7, 2_500);
        assert!(!load.has_lagging_node(), "{mode:?}");
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn no_node_is_avoided_and_few_reads_are_hedged_when_all_are_slow() {
    for mode in [Mode::Siblings, Mode::Strong] {
        let mut load = Load::new(3, mode);
        load.run(1, 1_000);
        let mut slow = options(900, 3).net;
        slow.delay_min = 40 * MS;
        slow.delay_mean = 5 * MS;
        load.cluster.world.network = Network::new(3, slow, 1);
        let mut count_messages = |reads| {
            let before = load.cluster.world.network.counts.sent;
            for key in 0..5_000 {
                if key < reads {
                    load.send(0, key, false);
                }
                load.tick();
                assert!(!load.has_lagging_node(), "{mode:?}");
            }
            load.cluster.world.network.counts.sent - before
        };
        // Until the timeouts have adapted, reads ask another replica regardless of the budget.
        count_messages(250);
        // A read needs one request and one response.
        let messages = count_messages(5_000) - count_messages(0);
        assert!(messages <= 10_500, "{mode:?}: {messages}");
    }
}
