//! Strong keys while members join, leave, are lost, and are overloaded.

use std::time::Duration;

use bytes::Bytes;
use quorate_ring::{ClusterConfig, MemberId, Phase, Placement, Token};
use quorate_runtime::effect::observability_event::Event;
use quorate_sim::{
    Options,
    simulated_node::Process,
    test_cluster::{
        TestCluster,
        admin::{NodeChange, commit},
    },
};
use quorate_store::memory::DiskImage;
use quorate_wire::{
    ErrorCode, GetRequest, Limit, Request, Response, RingRequest, UpdateKind, WriteRequest,
};

const BUCKET: &str = "logs";
const KEYS: u8 = 24;
const TIMEOUT_MS: u32 = 2_000;

/// A cluster with strong keys that serve as logs: each write appends one byte.
struct AppendLogs {
    cluster: TestCluster,
    n: u8,
    expected_lengths: [usize; KEYS as usize],
    last_op_id: u128,
    /// The node to which the test sends its requests.
    gateway: usize,
}

impl AppendLogs {
    /// Starts a cluster, and gives each key `n` owners.
    fn with(options: Options, n: u8) -> Self {
        let mut cluster = TestCluster::with_options(options);
        cluster.fill_bucket(0, BUCKET, n, KEYS.into());
        Self {
            cluster,
            n,
            expected_lengths: [0; KEYS as usize],
            last_op_id: KEYS.into(),
            gateway: 0,
        }
    }

    /// Starts a ring of `members` nodes and three nodes that wait to join, and commits these ring changes.
    fn with_ring_change(seed: u64, members: usize, n: u8, changes: &[(NodeChange, usize)]) -> Self {
        let mut options = Options::fault_free(seed);
        options.nodes = members;
        options.spare = 3;
        let mut logs = Self::with(options, n);
        let digest = logs.cluster.stage(0, changes);
        logs.cluster.ring_request(0, commit(&digest)).expect("the commit succeeds");
        logs
    }

    /// Returns whether a majority of the key's old owners is up, and also a majority of its new owners.
    fn has_majorities(&self, config: &ClusterConfig, key: &[u8]) -> bool {
        let token = Token::for_key(config.ring.seed(), BUCKET, key);
        let processes = &self.cluster.world.processes;
        let is_up = |id: &&MemberId| processes.iter().any(|node| node.id == **id && node.is_up());
        let mut rings = [config.ring_for_reads()].into_iter().chain(config.write_only_ring());
        rings.all(|ring| {
            let owners = ring.owners(token, Placement::new(self.n));
            owners.len() / 2 < owners.iter().filter(is_up).count()
        })
    }

    /// Reads, appends to and reads again every key whose old and new owners each have a majority up.
    fn check_all_keys(&mut self, phase: Phase) {
        let config = self.cluster.config();
        let before = self.last_op_id;
        for number in 0..usize::from(KEYS) {
            let key = Bytes::from(number.to_string());
            if self.has_majorities(&config, &key) {
                assert_eq!(self.read_length(&key), self.expected_lengths[number]);
                self.append(&key);
                self.expected_lengths[number] += 1;
                assert_eq!(self.read_length(&key), self.expected_lengths[number]);
            }
        }
        assert!(before < self.last_op_id, "no key was used");
        assert_eq!((config.phase, self.cluster.config().phase), (phase, phase));
    }

    fn read_length(&mut self, key: &Bytes) -> usize {
        let get = Request::Get(GetRequest {
            bucket: BUCKET.to_owned(),
            key: key.clone(),
            timeout_ms: TIMEOUT_MS,
            ..GetRequest::default()
        });
        let response = self.cluster.request(self.gateway, get, TIMEOUT_MS);
        let Some(Response::Got(got)) = response else {
            panic!("{}: {response:?}", self.cluster.config().note);
        };
        got.siblings[0].value.as_ref().map_or(0, Bytes::len)
    }

    fn append(&mut self, key: &Bytes) {
        self.last_op_id += 1;
        let response = self.cluster.request(self.gateway, append(key, self.last_op_id), TIMEOUT_MS);
        let is_written = matches!(response, Some(Response::Written(_)));
        assert!(is_written, "{}: {response:?}", self.cluster.config().note);
    }

    /// Kills a node, so that the ring change stays in its current phase.
    fn crash_and_wait(&mut self, node: usize) {
        self.cluster.world.crash(node, None);
        self.cluster.wait(10_000);
    }

    /// Waits until the first node leaves the `Moving` phase, and so switches reads to the new ring.
    fn wait_for_read_switch(&mut self) {
        let world = &mut self.cluster.world;
        for _ in 0..3_000_000 {
            if world.rings.newest().phase != Phase::Moving {
                return;
            }
            world.run_until(world.now + 20_000);
        }
        panic!("the data does not move");
    }

    /// Checks that the ring lacks `nodes` but has all other initial members, and that none waits for `dead`.
    fn assert_ring_lacks(&mut self, nodes: &[usize], dead: usize) {
        let config = self.cluster.config();
        let processes = &self.cluster.world.processes;
        for (at, node) in processes.iter().enumerate() {
            let is_member = config.ring.member(node.id).is_some();
            let is_initial_member = at < self.cluster.world.options.nodes;
            assert!(!is_member || !nodes.contains(&at), "{}", node.name);
            assert!(is_member || nodes.contains(&at) || !is_initial_member, "{}", node.name);
        }
        let name = processes[dead].name.clone();
        self.cluster.wait(5_000);
        assert!(self.cluster.reports_change_done(0));
        let Some(Response::Status(status)) = self.cluster.request(0, Request::Status, TIMEOUT_MS)
        else {
            panic!("no status");
        };
        assert!(status.nodes.iter().all(|node| node.name != name));
    }

    fn finish(mut self) {
        self.cluster.wait_until_settled();
        self.check_all_keys(Phase::Stable);
        self.cluster.finish();
    }
}

fn append(key: &Bytes, op_id: u128) -> Request {
    Request::Put(WriteRequest {
        bucket: BUCKET.to_owned(),
        key: key.clone(),
        value: Some(Bytes::from_static(b"x")),
        update: UpdateKind::Append,
        op_id: Bytes::copy_from_slice(&op_id.to_be_bytes()),
        timeout_ms: TIMEOUT_MS,
        ..WriteRequest::default()
    })
}

fn forced_commit(digest: &str) -> RingRequest {
    RingRequest::Commit { digest: digest.to_owned(), force: Some("simulated".to_owned()) }
}

/// A strong key is available in both phases of a ring change whenever majorities of its old and of
/// its new owners are up. It does not matter how many of them join or leave.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn joining_and_leaving_members_vote_in_both_ring_change_phases() {
    let changes: [(usize, &[(NodeChange, usize)]); 5] = [
        (3, &[(NodeChange::Join, 3)]),
        (3, &[(NodeChange::Join, 3), (NodeChange::Join, 4)]),
        (3, &[(NodeChange::Join, 3), (NodeChange::Join, 4), (NodeChange::Join, 5)]),
        (5, &[(NodeChange::Leave, 3), (NodeChange::Leave, 4)]),
        (
            5,
            &[
                (NodeChange::Join, 5),
                (NodeChange::Join, 6),
                (NodeChange::Leave, 3),
                (NodeChange::Leave, 4),
            ],
        ),
    ];
    for (seed, (members, changes)) in (0..).zip(changes) {
        for n in [1, 2, 3] {
            let mut logs = AppendLogs::with_ring_change(seed, members, n, changes);
            logs.crash_and_wait(1);
            logs.check_all_keys(Phase::Moving);
            logs.cluster.world.start(1);
            logs.wait_for_read_switch();
            let is_behind = |node: &Process| {
                let machine = node.machine.as_ref();
                machine.is_some_and(|node| node.state_view().config().phase == Phase::Moving)
            };
            let late = (1..=2).find(|node| is_behind(&logs.cluster.world.processes[*node]));
            let late = late.expect("only one node has switched");
            logs.crash_and_wait(late);
            logs.check_all_keys(Phase::Switched);
            logs.cluster.world.start(late);
            logs.finish();
        }
    }
}

/// If a ring has fewer than n members, a strong key needs a majority of those members. During a
/// change, the old and the new ring each use their own size.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn ring_smaller_than_n_serves_strong_keys_and_grows() {
    for (members, n) in [(1, 3), (2, 3), (1, 5), (2, 5)] {
        let joins: Vec<_> = (members..3).map(|node| (NodeChange::Join, node)).collect();
        let mut logs = AppendLogs::with_ring_change(13, members, n, &joins);
        logs.crash_and_wait(2);
        logs.check_all_keys(Phase::Moving);
        logs.cluster.world.start(2);
        logs.cluster.wait_until_settled();
        logs.crash_and_wait(1);
        logs.check_all_keys(Phase::Stable);
        logs.cluster.world.start(1);
        logs.finish();
    }
}

/// The members that stay have missed a write, and are a quorum of the smaller ring. They must get the
/// write before reads switch to that ring, not only when the leaving members hand over their records.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn shrinking_ring_pulls_missed_writes_before_reads_switch() {
    for (members, n, stay) in [(3, 3, 1), (5, 5, 3)] {
        let mut options = Options::fault_free(14);
        options.nodes = members;
        // Anti-entropy must not deliver the write first.
        options.anti_entropy.interval = Duration::from_hours(1);
        let mut cluster = TestCluster::with_options(options);
        cluster.fill_bucket(0, BUCKET, n, 0);
        let missing = 0..stay / 2 + 1;
        for node in missing.clone() {
            cluster.world.crash(node, None);
        }
        let keys = (0..KEYS).map(|key| Bytes::from(key.to_string()));
        let mut logs = AppendLogs {
            cluster,
            n,
            expected_lengths: [1; KEYS as usize],
            last_op_id: 0,
            gateway: members - 1,
        };
        logs.cluster.wait(10_000);
        for key in keys {
            logs.append(&key);
        }
        let leaves: Vec<_> = (stay..members).map(|node| (NodeChange::Leave, node)).collect();
        let digest = logs.cluster.stage(logs.gateway, &leaves);
        logs.cluster.ring_request(logs.gateway, commit(&digest)).expect("the commit succeeds");
        for node in missing.clone() {
            logs.cluster.world.start(node);
        }
        logs.wait_for_read_switch();
        for node in missing {
            let records = logs.cluster.world.processes[node].disk.objects();
            assert_eq!(records.map(|records| records.len()), Some(KEYS.into()));
        }
        logs.gateway = 0;
        logs.finish();
    }
}

/// The operator force-removes one of two members. Both had accepted every write, so the survivor can continue
/// alone.
#[test]
fn survivor_of_two_members_serves_after_forced_removal() {
    let mut logs = AppendLogs::with_ring_change(15, 1, 3, &[(NodeChange::Join, 1)]);
    logs.cluster.wait_until_settled();
    logs.check_all_keys(Phase::Stable);
    logs.crash_and_wait(1);
    let get = Request::Get(GetRequest {
        bucket: BUCKET.to_owned(),
        key: Bytes::from_static(b"0"),
        timeout_ms: TIMEOUT_MS,
        ..GetRequest::default()
    });
    let response = logs.cluster.request(0, get, TIMEOUT_MS);
    assert!(matches!(response, Some(Response::Error(_))), "a member that is down counts");
    let digest = logs.cluster.stage(0, &[(NodeChange::Remove, 1)]);
    logs.cluster.ring_request(0, forced_commit(&digest)).expect("it needs no majority");
    logs.cluster.wait_until_settled();
    logs.check_all_keys(Phase::Stable);
}

/// A joining member loses its data directory after it has voted. The cluster must record its new directory in
/// a new ring epoch. The member then copies all data again, and is complete when the ring change ends.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn joining_member_wiped_after_voting_registers_new_data_dir() {
    for n in [1, 3] {
        let mut logs =
            AppendLogs::with_ring_change(7, 3, n, &[(NodeChange::Join, 3), (NodeChange::Join, 4)]);
        logs.crash_and_wait(1);
        logs.check_all_keys(Phase::Moving);
        let before = logs.cluster.config();
        let world = &mut logs.cluster.world;
        world.replace_directory(3, None, DiskImage::default());
        world.start(3);
        logs.cluster.wait(10_000);
        let after = logs.cluster.config();
        let id = logs.cluster.world.processes[3].id;
        assert_eq!(after.epoch.get(), before.epoch.get() + 1);
        assert_ne!(after.paxos_acceptor_data_dir_id(id), before.paxos_acceptor_data_dir_id(id));
        logs.check_all_keys(Phase::Moving);
        logs.cluster.world.start(1);
        logs.cluster.wait_until_settled();
        logs.cluster.wait(10_000);
        let settled = logs.cluster.config();
        assert_eq!(settled.epoch.get(), after.epoch.get() + 2, "no rebuild");
        logs.finish();
    }
}

/// A node dies permanently during a ring change, and the operator removes it. The removal aborts the change
/// in the `Moving` phase, and completes it in later phases. No write is lost, and tombstones can be purged
/// again.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn node_lost_during_ring_change_can_be_removed() {
    // None of these nodes proposes the switch of reads to the new ring, so each can die before it sees that
    // switch.
    let stays = 3;
    let leaves = 4;
    let joins = 5;
    for phase in [Phase::Moving, Phase::Switched, Phase::Stable] {
        for lost in [stays, leaves, joins] {
            let mut logs = AppendLogs::with_ring_change(
                9,
                5,
                3,
                &[(NodeChange::Leave, leaves), (NodeChange::Join, joins)],
            );
            if phase == Phase::Switched {
                // Slow this node's disk, so that it is not the first to adopt the phase in which reads use
                // the new ring.
                logs.cluster.world.processes[lost].disk.set_slow(true);
                logs.wait_for_read_switch();
                logs.cluster.world.processes[lost].disk.set_slow(false);
            } else if phase == Phase::Stable {
                logs.cluster.wait_until_settled();
            }
            logs.crash_and_wait(lost);
            logs.check_all_keys(phase);
            let digest = logs.cluster.stage(2, &[(NodeChange::Remove, lost)]);
            logs.cluster.ring_request(2, commit(&digest)).expect("the commit succeeds");
            logs.cluster.wait_until_settled();
            logs.check_all_keys(Phase::Stable);
            let gone = if phase == Phase::Moving { joins } else { leaves };
            logs.assert_ring_lacks(&[gone, lost], lost);
        }
    }
}

/// Half the members die while data moves. A forced commit aborts the ring change and removes them.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn majority_lost_during_ring_change_can_be_force_removed() {
    let mut logs = AppendLogs::with_ring_change(10, 4, 3, &[(NodeChange::Join, 4)]);
    logs.crash_and_wait(2);
    logs.check_all_keys(Phase::Moving);
    logs.crash_and_wait(3);
    let digest = logs.cluster.stage(0, &[(NodeChange::Remove, 2), (NodeChange::Remove, 3)]);
    let rejected = logs.cluster.ring_request(0, commit(&digest)).unwrap_err();
    assert_eq!(rejected.map(|error| error.code), Some(ErrorCode::Unavailable));
    logs.cluster.ring_request(0, forced_commit(&digest)).expect("it needs no majority");
    logs.cluster.wait_until_settled();
    logs.assert_ring_lacks(&[2, 3, 4], 2);
    logs.check_all_keys(Phase::Stable);
}

/// Nodes that have left, or whose join was aborted, are switched off. The members do not need them
/// to start again.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn members_restart_without_nodes_of_previous_ring() {
    for verb in [NodeChange::Leave, NodeChange::Join] {
        let members = if verb == NodeChange::Leave { 6 } else { 3 };
        let mut logs =
            AppendLogs::with_ring_change(11, members, 3, &[3, 4, 5].map(|node| (verb, node)));
        if verb == NodeChange::Join {
            logs.crash_and_wait(5);
            logs.cluster.ring_request(0, RingRequest::Abort).expect("the change is aborted");
        }
        logs.cluster.wait_until_settled();
        for node in 0..6 {
            logs.cluster.world.crash(node, None);
        }
        for node in 0..3 {
            logs.cluster.world.start(node);
        }
        logs.cluster.wait(10_000);
        logs.check_all_keys(Phase::Stable);
    }
}

/// The second commit aborts the change that removes the first dead node. It must not bring that node
/// back into the ring.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn dead_nodes_can_be_removed_consecutively() {
    // In the smaller ring, the two dead nodes are half of the members, so the commit needs force.
    for (members, force) in [(5, false), (4, true)] {
        let mut logs = AppendLogs::with_ring_change(12, members, 3, &[(NodeChange::Weight, 0)]);
        logs.cluster.wait_until_settled();
        logs.crash_and_wait(2);
        let digest = logs.cluster.stage(0, &[(NodeChange::Remove, 2)]);
        logs.cluster.ring_request(0, commit(&digest)).expect("the commit succeeds");
        logs.crash_and_wait(3);
        let digest = logs.cluster.stage(0, &[(NodeChange::Remove, 3)]);
        let request = if force { forced_commit(&digest) } else { commit(&digest) };
        logs.cluster.ring_request(0, request).expect("the commit succeeds");
        logs.cluster.wait_until_settled();
        logs.assert_ring_lacks(&[2, 3], 2);
        logs.check_all_keys(Phase::Stable);
    }
}

/// A node measures each owner's latency from its strong reads.
#[test]
fn strong_reads_avoid_slow_owner() {
    for slow in [1, 2] {
        let mut options = Options::fault_free(13);
        options.nodes = 3;
        let mut logs = AppendLogs::with(options, 3);
        // A read from another bucket provides an initial latency sample for both peers.
        logs.cluster.get(0, 0, 3);
        let mut time_reads = |slow, reads| {
            logs.cluster.world.network.slow_down(slow, 20);
            let began = logs.cluster.world.now;
            for _ in 0..reads {
                logs.read_length(&Bytes::from_static(b"0"));
            }
            logs.cluster.world.now - began
        };
        let usual = time_reads(None, 100);
        time_reads(Some(slow), 20);
        let took = time_reads(Some(slow), 100);
        assert!(took < usual * 3 / 2, "{took} ns instead of {usual}");
    }
}

/// With one owner per key, only the proposer can reject a write, so it must report that in its metrics.
#[test]
fn proposer_reports_limit_that_caused_rejection() {
    let mut options = Options::fault_free(14);
    options.limits.store_bytes_max = 1;
    let mut cluster = AppendLogs::with(options, 1).cluster;
    let rejection = Event::Rejected { limit: Limit::StoreQueueBytes };
    let has_rejected = |cluster: &TestCluster| {
        (0..5).any(|node| cluster.has_reported(node, |it| *it == rejection))
    };
    cluster.world.events = Some(Vec::new());
    let writes: Vec<u64> = (0..KEYS)
        .map(|number| {
            let put = append(&number.to_string().into(), 100 + u128::from(number));
            cluster.start_admin(0, put, TIMEOUT_MS)
        })
        .collect();
    let failed = writes.into_iter().filter_map(|write| cluster.await_result(write).code());
    assert!(failed.count() > 0 && has_rejected(&cluster));
}

/// Pauses the replica that reads prefer. No write runs meanwhile to reveal its increased latency.
#[test]
fn strong_read_is_hedged_when_preferred_replica_pauses() {
    let mut cluster = TestCluster::new(460);
    cluster.fill_bucket(0, BUCKET, 3, 1);
    let token = Token::for_key(cluster.config().ring.seed(), BUCKET, b"0");
    let owners = cluster.config().ring.owners(token, Placement::new(3));
    let number = |id| cluster.world.processes.iter().position(|node| node.id == id);
    let [reader, others @ ..] = [0, 1, 2].map(|at| number(owners[at]).unwrap());
    let read_ms = |cluster: &mut TestCluster| {
        let get = GetRequest {
            bucket: BUCKET.to_owned(),
            key: "0".into(),
            timeout_ms: TIMEOUT_MS,
            ..GetRequest::default()
        };
        let began = cluster.world.now;
        let got = cluster.request(reader, Request::Get(get), TIMEOUT_MS);
        assert!(matches!(got, Some(Response::Got(_))), "{got:?}");
        (cluster.world.now - began) / 1_000_000
    };
    // The preference between two equally fast replicas can change, so pause each of them several times.
    for paused in others.repeat(3) {
        for _ in 0..100 {
            read_ms(&mut cluster);
        }
        cluster.world.pause(paused);
        let took = read_ms(&mut cluster);
        assert!(took < 10, "{took} ms");
        cluster.world.resume(paused);
    }
    let view = cluster.world.processes[reader].machine.as_ref().unwrap().state_view();
    assert!(view.hedged_read_stats().hedged_count() > 0);
    cluster.finish();
}
