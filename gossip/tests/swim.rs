//! Detectors in a simulated cluster with a lossy network.

#![allow(clippy::unwrap_used, reason = "a test may fail")]

use std::{collections::BTreeMap, time::Duration};

use proptest::prelude::*;
use quorate_gossip::{Config, Gossip, Instant, MemberState, MemberUpdate, Message, Output};
use quorate_ring::{MemberId, NodeUuid};
use rand::SeedableRng as _;
use rand_pcg::Pcg64Mcg;

const SITE_DELAY: Duration = Duration::from_millis(40);

struct Cluster {
    now: Instant,
    nodes: Vec<Option<Gossip>>,
    in_flight: BTreeMap<(Instant, u64), (usize, usize, Message)>,
    sent: u64,
    loss_rate: f64,
    /// The nodes with an index below this number are in a remote site.
    remote_site_size: usize,
    rng: Pcg64Mcg,
}

fn id(at: usize) -> MemberId {
    MemberId::new(at as u64 + 1)
}

fn detector(at: usize, count: usize, boot: u64, now: Instant) -> Gossip {
    let process = (NodeUuid::new(at as u128 + 1), boot);
    Gossip::new(Config::for_localhost(), id(at), process, (0..count).map(id), at as u64, now)
}

impl Cluster {
    fn new(count: usize, loss_rate: f64, seed: u64) -> Self {
        let nodes = (0..count).map(|at| Some(detector(at, count, 1, Instant::START))).collect();
        let rng = Pcg64Mcg::seed_from_u64(seed);
        Self {
            now: Instant::START,
            nodes,
            in_flight: BTreeMap::new(),
            sent: 0,
            loss_rate,
            remote_site_size: 0,
            rng,
        }
    }

    fn run(&mut self, span: Duration) {
        let end = self.now + span;
        while self.now < end {
            self.now = self.now + Duration::from_millis(5);
            while let Some(first) = self.in_flight.first_entry() {
                if self.now < first.key().0 {
                    break;
                }
                let (from, to, message) = first.remove();
                if let Some(node) = &mut self.nodes[to] {
                    node.handle_message(self.now, id(from), message);
                }
            }
            for at in 0..self.nodes.len() {
                self.step(at);
            }
        }
    }

    fn step(&mut self, at: usize) {
        let Some(node) = &mut self.nodes[at] else {
            return;
        };
        if node.poll_timeout() <= self.now {
            node.handle_timeout(self.now);
        }
        while let Some(output) = node.poll_output() {
            if let Output::Send { to, message } = output {
                self.sent += 1;
                if self.rng.random::<f64>() < self.loss_rate {
                    continue;
                }
                let delay = Duration::from_millis(self.rng.random_range(1..20));
                let to = usize::try_from(to.get()).unwrap() - 1;
                let crosses = (at < self.remote_site_size) != (to < self.remote_site_size);
                let delay = delay + SITE_DELAY * u32::from(crosses);
                self.in_flight.insert((self.now + delay, self.sent), (at, to, message));
            }
        }
    }

    fn state_seen_by(&self, by: usize, about: usize) -> MemberState {
        self.nodes[by].as_ref().unwrap().member_state(id(about)).unwrap()
    }

    fn all_report_state(&self, about: usize, state: MemberState) -> bool {
        let live = (0..self.nodes.len()).filter(|by| *by != about && self.nodes[*by].is_some());
        live.into_iter().all(|by| self.state_seen_by(by, about) == state)
    }
}

#[test]
fn large_cluster_detects_failures_with_few_neighbours() {
    const COUNT: usize = 100;
    let mut cluster = Cluster::new(COUNT, 0.0, 1);
    cluster.run(Duration::from_secs(5));
    let is_neighbour =
        |of: usize, at: usize| cluster.nodes[of].as_ref().unwrap().is_neighbour(id(at));
    for of in 0..COUNT {
        let neighbours = || (0..COUNT).filter(|at| is_neighbour(of, *at));
        assert!((2..=9).contains(&neighbours().count()));
        assert!(neighbours().all(|at| is_neighbour(at, of)));
    }
    cluster.nodes[..10].fill_with(|| None);
    cluster.run(Duration::from_secs(20));
    assert!((0..10).all(|at| cluster.all_report_state(at, MemberState::Down)));
    assert!((10..COUNT).all(|at| cluster.all_report_state(at, MemberState::Up)));
}

#[test]
fn all_nodes_measure_round_trip_to_small_remote_site() {
    const COUNT: usize = 40;
    let mut cluster = Cluster::new(COUNT, 0.0, 1);
    cluster.remote_site_size = 3;
    for node in cluster.nodes[3..].iter_mut().flatten() {
        node.set_remote_site_members((0..3).map(id));
    }
    cluster.run(Config::for_localhost().probe_interval * 12);
    for node in cluster.nodes[3..].iter().flatten() {
        assert!((0..3).all(|at| node.round_trip_time(id(at)) >= 2 * SITE_DELAY));
    }
    // Once the round trip is measured, most nodes stop probing the small site.
    cluster.run(Config::for_localhost().probe_interval * 40);
    let others = cluster.nodes[3..].iter().flatten();
    assert!(others.filter(|node| node.is_neighbour(id(0))).count() <= 9);
}

#[test]
fn members_stay_up_without_faults() {
    let mut cluster = Cluster::new(7, 0.0, 1);
    cluster.run(Duration::from_mins(2));
    assert!((0..7).all(|at| cluster.all_report_state(at, MemberState::Up)));
}

#[test]
fn all_members_detect_crash_and_restart() {
    for seed in 0..20 {
        let mut cluster = Cluster::new(8, 0.05, seed);
        cluster.run(Duration::from_secs(5));
        cluster.nodes[3] = None;
        let bound = cluster.nodes[0].as_ref().unwrap().max_failure_detection_time();
        cluster.run(bound * 2);
        assert!(cluster.all_report_state(3, MemberState::Down), "seed {seed}");
        cluster.nodes[3] = Some(detector(3, 8, 2, cluster.now));
        cluster.run(bound * 2);
        cluster.loss_rate = 0.0;
        cluster.run(bound * 2);
        assert!(cluster.all_report_state(3, MemberState::Up), "seed {seed}");
        let row = cluster.nodes[0].as_ref().unwrap().latest_member_update(id(3)).unwrap().0;
        assert_eq!(row.boot, 2, "seed {seed}: the restart was detected");
    }
}

#[test]
fn members_return_to_up_after_heavy_packet_loss() {
    for seed in 0..10 {
        let mut cluster = Cluster::new(10, 0.3, seed);
        cluster.run(Duration::from_mins(1));
        cluster.loss_rate = 0.0;
        cluster.run(Duration::from_secs(30));
        assert!((0..10).all(|at| cluster.all_report_state(at, MemberState::Up)), "seed {seed}");
    }
}

#[test]
fn paused_node_returns_to_up_after_resuming() {
    let mut cluster = Cluster::new(5, 0.0, 9);
    cluster.run(Duration::from_secs(2));
    let paused = cluster.nodes[4].take();
    cluster.run(Duration::from_secs(10));
    cluster.nodes[4] = paused;
    cluster.run(Duration::from_secs(20));
    assert!((0..5).all(|at| cluster.all_report_state(at, MemberState::Up)));
}

fn any_update() -> impl Strategy<Value = MemberUpdate> {
    (0_u64..4, 1_u8..4).prop_map(|(incarnation, state)| MemberUpdate {
        node: id(0),
        uuid: NodeUuid::new(1),
        boot: 1,
        incarnation,
        state: [MemberState::Up, MemberState::Suspect, MemberState::Down][usize::from(state) - 1],
    })
}

proptest! {
    #[test]
    fn update_merge_is_commutative_associative_and_idempotent(
        a in any_update(), b in any_update(), c in any_update()
    ) {
        let merge = |x: MemberUpdate, y: MemberUpdate| if y.supersedes(&x) { y } else { x };
        prop_assert_eq!(merge(a, b), merge(b, a));
        prop_assert_eq!(merge(merge(a, b), c), merge(a, merge(b, c)));
        prop_assert_eq!(merge(a, a), a);
    }
}
