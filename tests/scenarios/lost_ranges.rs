//! Gaps that no replica covers. The data is in a bucket that no oracle checks, because it is really lost.
#![cfg(test)]

use bytes::Bytes;
use quorate_core::{
    effect::event::Event,
    storage::{BucketId, Command, RecordKey, Table, Ticket, format, gap::Gap, quarantine},
};
use quorate_ring::Target;
use quorate_sim::{
    Options,
    story::{
        Story,
        admin::{NodeChange, commit},
    },
};
use quorate_wire::{
    BucketChange, BucketOptions, ErrorBody, ErrorCode, GetRequest, IndexInfo, KeysRequest,
    LossReport, LostRange, MaintenanceReply, MaintenanceRequest, Mode, QuarantineReason, Request,
    Response, RingRequest, StagedChange, WriteRequest,
};

const BUCKET: &str = "fragile";
const TIMEOUT_MS: u32 = 2_000;

/// Five nodes, and a bucket with the key "k".
struct Cluster {
    story: Story,
    key: RecordKey,
    /// The initial replicas of the key.
    replicas: Vec<usize>,
    /// Coordinates all requests, and is no initial replica.
    gateway: usize,
    last_op_id: u128,
}

impl Cluster {
    fn new(mode: Mode, n: u8) -> Self {
        Self::with_cluster(Story::begin(86), mode, n)
    }

    fn with_cluster(story: Story, mode: Mode, n: u8) -> Self {
        let key = RecordKey::new(0, BucketId(0), Bytes::new());
        let mut cluster = Self {
            story,
            key,
            replicas: Vec::new(),
            gateway: 0,
            last_op_id: 0,
        };
        let options = BucketOptions {
            mode: Some(mode),
            n: Some(n),
            sloppy: (mode == Mode::Lww).then_some(false),
            ..BucketOptions::default()
        };
        cluster
            .call(BucketChange::Create(options).for_bucket(BUCKET).with_timeout(TIMEOUT_MS))
            .unwrap();
        cluster.story.wait(1_000);
        cluster.put("k", "old").unwrap();
        cluster.story.wait(1_000);
        for node in 0..5 {
            if let Some((key, _)) = cluster.records(node).pop() {
                cluster.key = RecordKey::parse(&key).unwrap();
                cluster.replicas.push(node);
            } else {
                cluster.gateway = node;
            }
        }
        assert_eq!(cluster.replicas.len(), usize::from(n));
        cluster
    }

    fn call(&mut self, request: Request) -> Result<Response, Box<ErrorBody>> {
        let response = self
            .story
            .request(self.gateway, request, TIMEOUT_MS)
            .expect("a response");
        if let Response::Error(error) = response {
            return Err(error.into());
        }
        Ok(response)
    }

    fn put(&mut self, key: &str, value: &'static str) -> Result<Response, Box<ErrorBody>> {
        self.last_op_id += 1;
        self.call(Request::Put(WriteRequest {
            bucket: BUCKET.to_owned(),
            key: key.to_owned().into(),
            value: Some(value.into()),
            op_id: Bytes::copy_from_slice(&self.last_op_id.to_be_bytes()),
            timeout_ms: TIMEOUT_MS,
            ..WriteRequest::default()
        }))
    }

    /// Returns the values and the version of "k".
    fn get(&mut self) -> Result<(Vec<Bytes>, Option<u64>), Box<ErrorBody>> {
        let request = GetRequest {
            bucket: BUCKET.to_owned(),
            key: "k".into(),
            timeout_ms: TIMEOUT_MS,
            ..GetRequest::default()
        };
        let Response::Got(got) = self.call(Request::Get(request))? else {
            panic!("not a read");
        };
        Ok((
            got.siblings
                .into_iter()
                .filter_map(|version| version.value)
                .collect(),
            got.version,
        ))
    }

    fn list(&mut self) -> Result<Response, Box<ErrorBody>> {
        self.call(Request::Keys(KeysRequest {
            bucket: BUCKET.to_owned(),
            limit: 10,
            timeout_ms: TIMEOUT_MS,
            ..KeysRequest::default()
        }))
    }

    fn records(&self, node: usize) -> Vec<(Bytes, Bytes)> {
        self.story.world.processes[node]
            .disk
            .readable(Table::Objects)
    }

    /// Returns a gap that extends this many tokens to each side of "k".
    fn gap_around(&self, below: u64, above: u64) -> Gap {
        Gap {
            first: self.key.token.saturating_sub(below),
            last: self.key.token.saturating_add(above),
            bucket: Some(self.key.bucket),
        }
    }

    fn lose_block(&mut self, node: usize, gap: Gap) {
        let process = &mut self.story.world.processes[node];
        process.disk.lose_block(gap);
        process
            .machine
            .as_mut()
            .unwrap()
            .handle_gaps(process.disk.gaps());
        self.story.world.record_corruption(node, self.key.clone());
    }

    fn lose_on_replicas(&mut self, replicas: usize) {
        for position in 0..replicas {
            self.lose_block(self.replicas[position], self.gap_around(5, 5));
        }
    }

    fn gaps(&self) -> Vec<Gap> {
        let running = self
            .story
            .world
            .processes
            .iter()
            .filter(|process| process.machine.is_some());
        running.flat_map(|process| process.disk.gaps()).collect()
    }

    fn nodes_with_loss(&mut self) -> Vec<String> {
        let Ok(Response::Status(status)) = self.call(Request::Status) else {
            panic!("no status");
        };
        status
            .nodes
            .iter()
            .filter(|node| node.has_data_loss())
            .map(|node| node.name.clone())
            .collect()
    }

    fn send_accept_loss(&mut self, node: &str, ranges: &[LostRange]) -> LossReport {
        let request = MaintenanceRequest::AcceptLoss {
            node: node.to_owned(),
            ranges: ranges.to_vec(),
        };
        match self.call(request.with_timeout(TIMEOUT_MS)) {
            Ok(Response::Maintenance(MaintenanceReply::AcceptLoss(report))) => report,
            other => panic!("{other:?}"),
        }
    }

    /// Checks that "k" is unavailable, and that `count` nodes report a loss. Returns their names.
    fn expect_loss(&mut self, count: usize) -> Vec<String> {
        self.story.wait(8_000);
        assert_eq!(self.get().unwrap_err().code, ErrorCode::Unavailable);
        let nodes = self.nodes_with_loss();
        assert_eq!(nodes.len(), count, "{nodes:?}");
        nodes
    }

    fn expect_no_loss(&mut self, values: &[&'static str]) {
        self.story.wait(8_000);
        assert_eq!(self.gaps(), []);
        assert!(self.nodes_with_loss().is_empty());
        assert_eq!(self.get().unwrap().0, values);
        self.list().unwrap();
    }

    fn accept_loss(&mut self, nodes: &[String]) {
        let ranges = self.send_accept_loss(&nodes[0], &[]).lost;
        for node in nodes {
            assert!(self.send_accept_loss(node, &ranges).is_pending);
        }
        self.story.wait(5_000);
        assert!(!self.send_accept_loss(&nodes[0], &ranges).is_pending);
    }

    fn change_ring(&mut self, stage: NodeChange, nodes: &[usize]) {
        let changes: Vec<_> = nodes.iter().map(|node| (stage, *node)).collect();
        let digest = self.story.stage(self.gateway, &changes);
        self.story.ring_request(self.gateway, commit(&digest)).unwrap();
    }

    fn restart(&mut self, node: usize) {
        self.story.world.crash(node, None);
        self.story.world.start(node);
    }
}

#[test]
fn gap_without_another_replica_fails_reads_until_the_loss_is_accepted() {
    let mut cluster = Cluster::new(Mode::Siblings, 1);
    let node = cluster.replicas[0];
    let gap = cluster.gap_around(5, 5);
    cluster.lose_block(
        node,
        Gap {
            bucket: None,
            ..gap
        },
    );
    cluster.expect_loss(1);
    assert_eq!(cluster.gaps(), [gap], "the other buckets are covered");
    for error in [cluster.get().unwrap_err(), cluster.list().unwrap_err()] {
        assert!(error.message.contains("cluster status"), "{error:?}");
    }
    cluster.restart(node);
    let nodes = cluster.expect_loss(1);
    cluster.accept_loss(&nodes);
    cluster.restart(node);
    cluster.expect_no_loss(&[]);
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn writes_in_an_uncovered_gap_are_readable_and_survive_the_acceptance() {
    for (mode, n) in [(Mode::Siblings, 1), (Mode::Siblings, 3), (Mode::Lww, 3)] {
        let mut cluster = Cluster::new(mode, n);
        cluster.lose_on_replicas(n.into());
        let nodes = cluster.expect_loss(n.into());
        cluster.put("k", "new").unwrap();
        assert_eq!(cluster.get().unwrap().0, ["new"]);
        cluster.accept_loss(&nodes[..1]);
        cluster.expect_no_loss(&["new"]);
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn overlapping_gaps_shrink_to_their_intersection() {
    let mut cluster = Cluster::new(Mode::Siblings, 3);
    for (position, below, above) in [(0, 9, 2), (1, 1, 9), (2, 5, 5)] {
        cluster.lose_block(cluster.replicas[position], cluster.gap_around(below, above));
    }
    let nodes = cluster.expect_loss(3);
    assert_eq!(cluster.gaps(), [cluster.gap_around(1, 2); 3]);
    cluster.accept_loss(&nodes[..1]);
    cluster.expect_no_loss(&[]);
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn uncovered_gap_moves_with_its_range_despite_restarts() {
    for n in [1, 3] {
        let mut cluster = Cluster::new(Mode::Siblings, n);
        let first = cluster.replicas[0];
        cluster.lose_on_replicas(n.into());
        for stage in [NodeChange::Leave, NodeChange::Join] {
            cluster.change_ring(stage, &[first]);
            for node in 0..5 {
                cluster.story.wait(40);
                cluster.restart(node);
            }
            cluster.story.wait_until_settled();
            cluster.expect_loss(n.into());
            assert_eq!(cluster.gaps(), vec![cluster.gap_around(5, 5); n.into()]);
        }
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn rebuilt_replica_inherits_the_gap_of_its_only_source() {
    let mut cluster = Cluster::new(Mode::Siblings, 2);
    let wiped = cluster.replicas[1];
    cluster
        .story
        .world
        .replace_directory(wiped, None, <_>::default());
    cluster.lose_on_replicas(1);
    cluster.story.world.start(wiped);
    cluster.story.wait(10_000);
    let nodes = cluster.expect_loss(2);
    cluster.accept_loss(&nodes[..1]);
    cluster.expect_no_loss(&[]);
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn removing_a_dead_replica_is_a_loss_only_without_an_intact_one() {
    for (mode, n) in [(Mode::Siblings, 2), (Mode::Siblings, 3), (Mode::Strong, 3)] {
        let mut cluster = Cluster::new(mode, n);
        let dead = cluster.replicas[1];
        cluster.story.world.crash(dead, None);
        cluster.lose_on_replicas(1);
        cluster.story.wait(15_000);
        assert!(
            cluster.nodes_with_loss().is_empty(),
            "the replica may return"
        );
        cluster.change_ring(NodeChange::Remove, &[dead]);
        cluster.story.wait(10_000);
        if n == 2 {
            cluster.expect_loss(2);
        } else {
            cluster.expect_no_loss(&["old"]);
        }
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn leaving_replicas_cover_the_gap_of_the_only_remaining_node() {
    let mut cluster = Cluster::new(Mode::Siblings, 3);
    cluster.gateway = cluster.replicas[0];
    let leaving: Vec<_> = (0..5).filter(|node| *node != cluster.gateway).collect();
    cluster.change_ring(NodeChange::Leave, &leaving);
    cluster.lose_on_replicas(1);
    cluster.story.wait_until_settled();
    cluster.expect_no_loss(&["old"]);
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn strong_key_is_unavailable_until_accepted_and_its_version_never_falls() {
    for (n, corrupt, left) in [(1, 1, &[][..]), (3, 3, &[]), (3, 2, &["old"])] {
        let mut cluster = Cluster::new(Mode::Strong, n);
        let (_, before) = cluster.get().unwrap();
        cluster.lose_on_replicas(corrupt);
        let nodes = cluster.expect_loss(corrupt);
        cluster.put("k", "early").unwrap_err();
        cluster.accept_loss(&nodes);
        cluster.expect_no_loss(left);
        cluster.put("k", "new").unwrap();
        assert!(before < cluster.get().unwrap().1);
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn loss_is_accepted_on_the_node_itself_before_finalizing() {
    let mut story = Story::with(Options {
        upgrades: true,
        ..Options::fault_free(86)
    });
    story.world.upgrade.old_nodes.clear();
    let mut cluster = Cluster::with_cluster(story, Mode::Siblings, 1);
    cluster.lose_on_replicas(1);
    let nodes = cluster.expect_loss(1);
    cluster.gateway = cluster.replicas[0];
    cluster.accept_loss(&nodes);
    cluster.expect_no_loss(&[]);
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn refill_of_a_large_gap_leaves_no_suspect_or_superseded_records() {
    for mode in [Mode::Lww, Mode::Strong] {
        let mut cluster = Cluster::new(mode, 3);
        let node = cluster.replicas[0];
        let (key, old) = cluster.records(node).remove(0);
        cluster.put("k", "new").unwrap();
        for key in 0..1_500 {
            cluster.put(&key.to_string(), "v").unwrap();
        }
        cluster.story.wait(1_000);
        let count = cluster.records(node).len();
        let writes =
            quarantine::move_record(QuarantineReason::LostWrites, 1, Table::Objects, &key, &old);
        let quarantined = writes[0].key().clone();
        cluster.story.world.processes[node]
            .disk
            .commit_now(Command::Write {
                ticket: Ticket(0),
                writes,
            });
        cluster.lose_block(node, cluster.gap_around(u64::MAX, u64::MAX));
        cluster.story.wait(15_000);
        let is_intact = |(key, bytes): &(Bytes, Bytes)| {
            !format::decode(&RecordKey::parse(key).unwrap(), bytes)
                .unwrap()
                .suspect
        };
        assert_eq!(
            cluster.records(node).into_iter().filter(is_intact).count(),
            count,
            "{mode:?}"
        );
        assert_eq!(cluster.gaps(), []);
        let kept = cluster.story.world.processes[node]
            .disk
            .synced(Table::Meta, &quarantined);
        assert_eq!(
            kept.is_some(),
            mode == Mode::Strong,
            "a higher ballot supersedes nothing"
        );
        assert!(
            !cluster
                .story
                .has_reported(node, |event| matches!(event, Event::CorruptRecord { .. }))
        );
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn uncovered_gap_survives_changes_of_the_replica_count() {
    let mut cluster = Cluster::new(Mode::Siblings, 1);
    cluster.lose_on_replicas(1);
    for n in [3, 2] {
        let change = StagedChange::Bucket {
            name: BUCKET.to_owned(),
            target: Target::Replicas(n),
        };
        cluster
            .story
            .ring_request(cluster.gateway, RingRequest::Stage(change))
            .unwrap();
        cluster.change_ring(NodeChange::Join, &[]);
        cluster.story.wait_until_settled();
        cluster.expect_loss(n.into());
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn new_replica_does_not_vote_with_a_copy_of_a_strong_key_that_a_majority_has_lost() {
    let mut cluster = Cluster::new(Mode::Strong, 3);
    cluster.lose_on_replicas(2);
    cluster.change_ring(NodeChange::Leave, &[cluster.replicas[0]]);
    cluster.story.wait_until_settled();
    cluster.expect_loss(2);
    // While the other corrupt replica is down, no restarted node can find out again what is lost.
    let corrupt = cluster.replicas[1];
    cluster.story.world.crash(corrupt, None);
    for node in (0..5).filter(|node| *node != corrupt) {
        cluster.restart(node);
    }
    cluster.expect_loss(0);
    cluster.story.world.start(corrupt);
    let nodes = cluster.expect_loss(2);
    cluster.accept_loss(&nodes);
    cluster.expect_no_loss(&["old"]);
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn uncovered_gap_blocks_index_builds_only_in_its_own_bucket() {
    let mut cluster = Cluster::new(Mode::Siblings, 1);
    cluster.lose_on_replicas(1);
    let buckets = [BUCKET, "default"];
    for bucket in buckets {
        let index = IndexInfo {
            name: "a".to_owned(),
            pointer: "/a".to_owned(),
            ..IndexInfo::default()
        };
        cluster
            .call(
                BucketChange::CreateIndex(index)
                    .for_bucket(bucket)
                    .with_timeout(TIMEOUT_MS),
            )
            .unwrap();
    }
    let built = |cluster: &Cluster| {
        buckets.map(|name| {
            cluster.story.has_reported(
                cluster.replicas[0],
                |event| matches!(event, Event::IndexBuilt { bucket, .. } if bucket == name),
            )
        })
    };
    let nodes = cluster.expect_loss(1);
    assert_eq!(built(&cluster), [false, true]);
    cluster.accept_loss(&nodes);
    assert_eq!(built(&cluster), [true, true]);
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn strong_keys_are_recovered_before_their_gap_closes() {
    let mut cluster = Cluster::new(Mode::Strong, 3);
    for position in 0..3 {
        cluster.lose_block(cluster.replicas[position], cluster.gap_around(5, 5));
        let closes = (0..2_000).any(|_| {
            cluster.story.wait(5);
            cluster.gaps().is_empty()
        });
        assert!(closes);
    }
    cluster.expect_no_loss(&["old"]);
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn second_gap_during_the_recovery_of_a_strong_key_is_reported_as_a_loss() {
    let mut cluster = Cluster::new(Mode::Strong, 3);
    let (first, second) = (cluster.replicas[0], cluster.replicas[1]);
    // The second replica sends its records, but cannot store the promise that a recovery needs.
    cluster.story.world.processes[second].disk.set_full(true);
    cluster.lose_block(first, cluster.gap_around(5, 5));
    cluster.story.wait(4_000);
    cluster.story.world.processes[second].disk.set_full(false);
    cluster.lose_block(second, cluster.gap_around(5, 5));
    cluster.story.wait(25_000);
    let nodes = cluster.expect_loss(2);
    cluster.accept_loss(&nodes);
    cluster.expect_no_loss(&["old"]);
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn strong_key_with_two_corrupt_replicas_is_unavailable_until_one_is_rebuilt() {
    let mut options = Options::fault_free(86);
    options.limits.cache_bytes_max = 0;
    let mut cluster = Cluster::with_cluster(Story::with(options), Mode::Strong, 3);
    let (first, second) = (cluster.replicas[0], cluster.replicas[1]);
    let world = &mut cluster.story.world;
    assert!(
        world.processes[first]
            .disk
            .corrupt_scannable(&cluster.key.store_key())
    );
    world.record_corruption(first, cluster.key.clone());
    cluster.lose_block(second, cluster.gap_around(5, 5));
    cluster.story.wait(25_000);
    assert_eq!(cluster.get().unwrap_err().code, ErrorCode::Unavailable);
    let world = &mut cluster.story.world;
    world.replace_directory(first, None, <_>::default());
    world.start(first);
    cluster.story.wait(20_000);
    cluster.expect_no_loss(&["old"]);
    cluster.put("k", "new").unwrap();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn new_replica_inherits_no_gap_from_one_source_while_the_others_are_starting() {
    let mut cluster = Cluster::new(Mode::Strong, 3);
    let replicas = cluster.replicas.clone();
    let others: Vec<_> = (0..5).filter(|node| !replicas.contains(node)).collect();
    for node in &others {
        cluster.story.world.hang_reads(*node);
    }
    cluster.change_ring(NodeChange::Leave, &[replicas[2]]);
    cluster.story.wait(500);
    cluster.lose_on_replicas(1);
    // Each intact source restarts, and reaches only one node at a time. That is too few to register.
    for new in others {
        for source in &replicas[1..] {
            cluster.story.world.isolate(*source);
            cluster.story.world.network.set_cut(*source, new, false);
            cluster.story.world.network.set_cut(new, *source, false);
        }
        cluster.story.world.resume_reads(new);
        for node in [replicas[1], replicas[2], new] {
            cluster.restart(node);
        }
        cluster.story.wait(6_000);
    }
    cluster.story.world.network.restore_links();
    cluster.story.wait_until_settled();
    cluster.expect_no_loss(&["old"]);
}
