//! Lost token ranges (gaps) that no replica can refill. No oracle checks the bucket, since data is lost.
#![cfg(test)]

mod log_tails;
mod lost_disks;

use bytes::Bytes;
use quorate_model::storage::{
    BucketId, Command, IoId, RecordKey, Table, format, lost_range::LostTokenRange,
    stale_record_quarantine,
};
use quorate_ring::{Phase, Target};
use quorate_runtime::effect::observability_event::Event;
use quorate_sim::{
    Options,
    test_cluster::{
        TestCluster,
        admin::{NodeChange, commit},
    },
};
use quorate_wire::{
    BucketChange, BucketOptions, ErrorBody, ErrorCode, FeedRequest, GetRequest, IndexInfo,
    KeysRequest, LossReport, LostRange, MaintenanceReply, MaintenanceRequest, Mode,
    QuarantineReason, QueryRange, QueryRequest, QuerySource, Request, Response, RingRequest,
    StagedChange, WriteRequest,
};

const BUCKET: &str = "fragile";
const TIMEOUT_MS: u32 = 2_000;

/// Five nodes, and a bucket with the key "k".
struct GapFixture {
    cluster: TestCluster,
    key: RecordKey,
    /// The initial replicas of the key.
    replicas: Vec<usize>,
    /// The node that receives all requests. It is not one of the initial replicas.
    gateway: usize,
    last_op_id: u128,
}

impl GapFixture {
    fn new(mode: Mode, n: u8) -> Self {
        Self::with_cluster(TestCluster::new(86), mode, n)
    }

    fn with_cluster(cluster: TestCluster, mode: Mode, n: u8) -> Self {
        let key = RecordKey::new(0, BucketId(0), Bytes::new());
        let mut fixture = Self { cluster, key, replicas: Vec::new(), gateway: 0, last_op_id: 0 };
        let options = BucketOptions {
            mode: Some(mode),
            n: Some(n),
            sloppy: (mode == Mode::Lww).then_some(false),
            ..BucketOptions::default()
        };
        fixture
            .call(BucketChange::Create(options).for_bucket(BUCKET).with_timeout(TIMEOUT_MS))
            .unwrap();
        fixture.cluster.wait(1_000);
        fixture.put("k", "old").unwrap();
        fixture.cluster.wait(1_000);
        for node in 0..fixture.cluster.world.processes.len() {
            if let Some((key, _)) = fixture.records(node).pop() {
                fixture.key = RecordKey::parse_store_key(&key).unwrap();
                fixture.replicas.push(node);
            } else if node < 5 {
                fixture.gateway = node;
            }
        }
        assert_eq!(fixture.replicas.len(), usize::from(n));
        fixture
    }

    fn call(&mut self, request: Request) -> Result<Response, Box<ErrorBody>> {
        let response = self.cluster.request(self.gateway, request, TIMEOUT_MS).expect("a response");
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
        Ok((got.siblings.into_iter().filter_map(|version| version.value).collect(), got.version))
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
        self.cluster.world.processes[node].disk.readable(Table::Objects)
    }

    /// Returns a gap from `below` tokens before the token of "k" to `above` tokens after it.
    fn gap_around(&self, below: u64, above: u64) -> LostTokenRange {
        LostTokenRange {
            first: self.key.token.saturating_sub(below),
            last: self.key.token.saturating_add(above),
            bucket: Some(self.key.bucket),
        }
    }

    fn lose_block(&mut self, node: usize, gap: LostTokenRange) {
        let process = &mut self.cluster.world.processes[node];
        process.disk.lose_block(gap);
        process.machine.as_mut().unwrap().handle_lost_token_ranges(process.disk.gaps());
        self.cluster.world.record_corruption(node, self.key.clone());
    }

    /// Corrupts the record of "k" on a node, which must not cache records.
    fn corrupt_record(&mut self, node: usize) {
        let world = &mut self.cluster.world;
        assert!(world.processes[node].disk.corrupt_scannable(&self.key.store_key()));
        world.record_corruption(node, self.key.clone());
    }

    fn change_bucket(&mut self, name: &str, change: BucketChange) {
        self.call(change.for_bucket(name).with_timeout(TIMEOUT_MS)).unwrap();
    }

    fn create_index(&mut self, bucket: &str) {
        let index =
            IndexInfo { name: "a".to_owned(), pointer: "/a".to_owned(), ..IndexInfo::default() };
        self.change_bucket(bucket, BucketChange::CreateIndex(index));
    }

    /// Returns the number of keys in a bucket's index.
    fn query_index(&mut self, bucket: &str) -> Result<usize, Box<ErrorBody>> {
        let Response::Query(page) = self.call(Request::Query(QueryRequest {
            bucket: bucket.to_owned(),
            source: QuerySource::Index("a".to_owned()),
            range: QueryRange::default(),
            reverse: false,
            cursor: Bytes::new(),
            limit: 10,
            r: None,
            timeout_ms: TIMEOUT_MS,
        }))?
        else {
            panic!("not a page");
        };
        Ok(page.items.len())
    }

    /// Returns the cursor after the next page of a bucket's feed.
    fn follow_feed(&mut self, bucket: &str, cursor: Bytes) -> Result<Bytes, Box<ErrorBody>> {
        let Response::Feed(page) = self.call(Request::Feed(FeedRequest {
            bucket: bucket.to_owned(),
            cursor,
            limit: 10,
            timeout_ms: TIMEOUT_MS,
            ..FeedRequest::default()
        }))?
        else {
            panic!("not a page");
        };
        Ok(page.cursor)
    }

    /// Returns the number of keys in a complete listing.
    fn count_keys(&mut self, values: bool) -> usize {
        let (mut count, mut next) = (0, Some(Bytes::new()));
        while let Some(cursor) = next {
            let request = KeysRequest {
                bucket: BUCKET.to_owned(),
                cursor,
                limit: 1_000,
                values,
                timeout_ms: TIMEOUT_MS,
                ..KeysRequest::default()
            };
            let Response::Keys(page) = self.call(Request::Keys(request)).unwrap() else {
                panic!("not a page");
            };
            count += page.items.len();
            next = page.cursor;
        }
        count
    }

    fn lose_on_replicas(&mut self, replicas: usize) {
        for position in 0..replicas {
            self.lose_block(self.replicas[position], self.gap_around(5, 5));
        }
    }

    fn gaps(&self) -> Vec<LostTokenRange> {
        let running =
            self.cluster.world.processes.iter().filter(|process| process.machine.is_some());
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
        let request =
            MaintenanceRequest::AcceptLoss { node: node.to_owned(), ranges: ranges.to_vec() };
        match self.call(request.with_timeout(TIMEOUT_MS)) {
            Ok(Response::Maintenance(MaintenanceReply::AcceptLoss(report))) => report,
            other => panic!("{other:?}"),
        }
    }

    /// Checks that "k" is unavailable, and that `count` nodes report a loss. Returns their names.
    fn expect_loss(&mut self, count: usize) -> Vec<String> {
        self.cluster.wait(8_000);
        assert_eq!(self.get().unwrap_err().code, ErrorCode::Unavailable);
        let nodes = self.nodes_with_loss();
        assert_eq!(nodes.len(), count, "{nodes:?}");
        nodes
    }

    fn expect_no_loss(&mut self, values: &[&'static str]) {
        self.cluster.wait(8_000);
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
        self.cluster.wait(5_000);
        assert!(!self.send_accept_loss(&nodes[0], &ranges).is_pending);
    }

    fn change_ring(&mut self, stage: NodeChange, nodes: &[usize]) {
        let changes: Vec<_> = nodes.iter().map(|node| (stage, *node)).collect();
        let digest = self.cluster.stage(self.gateway, &changes);
        self.cluster.ring_request(self.gateway, commit(&digest)).unwrap();
    }

    /// Restarts a node without its last commits, which are empty so that they cause no quarantine.
    fn lose_log_tail(&mut self, node: usize) {
        self.cluster.world.processes[node].disk.commit_synced(&[], 300);
        self.cluster.world.lose_log_tail(node, None);
        self.cluster.world.start(node);
    }

    fn has_quarantined(&self, node: usize) -> bool {
        self.cluster.has_reported(node, |event| matches!(event, Event::Quarantined { .. }))
    }

    fn restart(&mut self, node: usize) {
        self.cluster.world.crash(node, None);
        self.cluster.world.start(node);
    }
}

#[test]
fn lost_range_without_replica_fails_reads_until_accept_loss() {
    let mut fixture = GapFixture::new(Mode::Siblings, 1);
    let node = fixture.replicas[0];
    let gap = fixture.gap_around(5, 5);
    fixture.lose_block(node, LostTokenRange { bucket: None, ..gap });
    fixture.expect_loss(1);
    assert_eq!(fixture.gaps(), [gap], "the other buckets are covered");
    for error in [fixture.get().unwrap_err(), fixture.list().unwrap_err()] {
        assert!(error.message.contains("cluster status"), "{error:?}");
    }
    fixture.restart(node);
    let nodes = fixture.expect_loss(1);
    fixture.accept_loss(&nodes);
    fixture.restart(node);
    fixture.expect_no_loss(&[]);
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn writes_in_lost_range_are_readable_and_survive_accept_loss() {
    for (mode, n) in [(Mode::Siblings, 1), (Mode::Siblings, 3), (Mode::Lww, 3)] {
        let mut fixture = GapFixture::new(mode, n);
        fixture.lose_on_replicas(n.into());
        let nodes = fixture.expect_loss(n.into());
        fixture.put("k", "new").unwrap();
        assert_eq!(fixture.get().unwrap().0, ["new"]);
        fixture.accept_loss(&nodes[..1]);
        fixture.expect_no_loss(&["new"]);
    }
}

/// No write replaces a suspect record that is lost too, so the end of the gap must clear its corrupt state.
#[test]
fn lost_suspect_record_stops_counting_as_corrupt_after_accept_loss() {
    let mut fixture = GapFixture::new(Mode::Siblings, 3);
    // A hint would bring the record back.
    let strict = BucketOptions { sloppy: Some(false), ..BucketOptions::default() };
    fixture.change_bucket(BUCKET, BucketChange::Set(strict));
    fixture.cluster.wait(1_000);
    let node = fixture.replicas[0];
    let tracked = |fixture: &GapFixture| {
        let gauges = fixture.cluster.world.processes[node].gauges();
        gauges.iter().find(|gauge| gauge.name == "damages").unwrap().value
    };
    // The refill and the recovery of the record wait for this replica.
    fixture.cluster.world.isolate(fixture.replicas[2]);
    fixture.cluster.wait(5_000);
    fixture.lose_on_replicas(1);
    fixture.put("k", "new").unwrap();
    fixture.cluster.wait(11_000);
    assert_eq!(tracked(&fixture), 1, "the new record is suspect");

    fixture.lose_on_replicas(3);
    fixture.cluster.world.network.restore_links();
    fixture.cluster.wait(8_000);
    let nodes = fixture.nodes_with_loss();
    fixture.accept_loss(&nodes);
    assert_eq!(fixture.gaps(), []);
    assert_eq!(tracked(&fixture), 0);
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn only_range_lost_on_every_replica_stays_unrecoverable() {
    let mut fixture = GapFixture::new(Mode::Siblings, 3);
    for (position, below, above) in [(0, 9, 2), (1, 1, 9), (2, 5, 5)] {
        fixture.lose_block(fixture.replicas[position], fixture.gap_around(below, above));
    }
    let nodes = fixture.expect_loss(3);
    assert_eq!(fixture.gaps(), [fixture.gap_around(1, 2); 3]);
    fixture.accept_loss(&nodes[..1]);
    fixture.expect_no_loss(&[]);
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn lost_range_moves_to_new_owner_despite_restarts() {
    for n in [1, 3] {
        let mut fixture = GapFixture::new(Mode::Siblings, n);
        let first = fixture.replicas[0];
        fixture.lose_on_replicas(n.into());
        for stage in [NodeChange::Leave, NodeChange::Join] {
            fixture.change_ring(stage, &[first]);
            for node in 0..5 {
                fixture.cluster.wait(40);
                fixture.restart(node);
            }
            fixture.cluster.wait_until_settled();
            fixture.expect_loss(n.into());
            assert_eq!(fixture.gaps(), vec![fixture.gap_around(5, 5); n.into()]);
        }
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn rebuilt_replica_inherits_lost_range_of_its_only_source() {
    let mut fixture = GapFixture::new(Mode::Siblings, 2);
    let wiped = fixture.replicas[1];
    fixture.cluster.world.replace_directory(wiped, None, <_>::default());
    fixture.lose_on_replicas(1);
    fixture.cluster.world.start(wiped);
    fixture.cluster.wait(10_000);
    let nodes = fixture.expect_loss(2);
    fixture.accept_loss(&nodes[..1]);
    fixture.expect_no_loss(&[]);
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn removing_dead_replica_loses_data_only_with_too_few_intact_copies() {
    for (mode, n) in [(Mode::Siblings, 2), (Mode::Siblings, 3), (Mode::Strong, 3)] {
        let mut fixture = GapFixture::new(mode, n);
        let dead = fixture.replicas[1];
        fixture.cluster.world.crash(dead, None);
        fixture.lose_on_replicas(1);
        fixture.cluster.wait(15_000);
        assert!(fixture.nodes_with_loss().is_empty(), "the replica may return");
        fixture.change_ring(NodeChange::Remove, &[dead]);
        fixture.cluster.wait(10_000);
        // The two may have been the majority that accepted a strong write.
        if n == 2 || mode == Mode::Strong {
            fixture.expect_loss(2);
        } else {
            fixture.expect_no_loss(&["old"]);
        }
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn leaving_replicas_refill_lost_range_of_last_node() {
    let mut fixture = GapFixture::new(Mode::Siblings, 3);
    fixture.gateway = fixture.replicas[0];
    let leaving: Vec<_> = (0..5).filter(|node| *node != fixture.gateway).collect();
    fixture.change_ring(NodeChange::Leave, &leaving);
    fixture.lose_on_replicas(1);
    fixture.cluster.wait_until_settled();
    fixture.expect_no_loss(&["old"]);
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn lost_strong_key_needs_accept_loss_and_keeps_version_monotonic() {
    for (n, corrupt, left) in [(1, 1, &[][..]), (3, 3, &[]), (3, 2, &["old"])] {
        let mut fixture = GapFixture::new(Mode::Strong, n);
        let (_, before) = fixture.get().unwrap();
        fixture.lose_on_replicas(corrupt);
        let nodes = fixture.expect_loss(corrupt);
        fixture.put("k", "early").unwrap_err();
        fixture.accept_loss(&nodes);
        fixture.expect_no_loss(left);
        fixture.put("k", "new").unwrap();
        assert!(before < fixture.get().unwrap().1);
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn refetch_of_large_lost_range_restores_all_records_and_discards_superseded_copies() {
    for mode in [Mode::Lww, Mode::Strong] {
        let mut fixture = GapFixture::new(mode, 3);
        let node = fixture.replicas[0];
        let (key, old) = fixture.records(node).remove(0);
        fixture.put("k", "new").unwrap();
        for key in 0..1_500 {
            fixture.put(&key.to_string(), "v").unwrap();
        }
        fixture.cluster.wait(1_000);
        let count = fixture.records(node).len();
        let writes = stale_record_quarantine::move_to_quarantine_writes(
            QuarantineReason::LostWrites,
            1,
            Table::Objects,
            &key,
            &old,
        );
        let quarantined = writes[0].key().clone();
        fixture.cluster.world.processes[node]
            .disk
            .commit_now(Command::Write { io_id: IoId(0), writes });
        fixture.lose_block(node, fixture.gap_around(u64::MAX, u64::MAX));
        fixture.cluster.wait(15_000);
        let is_intact = |(key, bytes): &(Bytes, Bytes)| {
            !format::decode(&RecordKey::parse_store_key(key).unwrap(), bytes).unwrap().suspect
        };
        assert_eq!(fixture.records(node).into_iter().filter(is_intact).count(), count, "{mode:?}");
        assert_eq!(fixture.gaps(), []);
        let kept = fixture.cluster.world.processes[node].disk.synced(Table::Meta, &quarantined);
        assert_eq!(kept.is_some(), mode == Mode::Strong, "a higher ballot supersedes nothing");
        assert!(
            !fixture
                .cluster
                .has_reported(node, |event| matches!(event, Event::CorruptRecord { .. }))
        );
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn lost_range_survives_replication_factor_changes() {
    let mut fixture = GapFixture::new(Mode::Siblings, 1);
    fixture.lose_on_replicas(1);
    for n in [3, 2] {
        let change = StagedChange::Bucket { name: BUCKET.to_owned(), target: Target::Replicas(n) };
        fixture.cluster.ring_request(fixture.gateway, RingRequest::Stage(change)).unwrap();
        fixture.change_ring(NodeChange::Join, &[]);
        fixture.cluster.wait_until_settled();
        fixture.expect_loss(n.into());
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn new_replica_does_not_vote_on_strong_key_lost_by_majority() {
    let mut fixture = GapFixture::new(Mode::Strong, 3);
    fixture.lose_on_replicas(2);
    fixture.change_ring(NodeChange::Leave, &[fixture.replicas[0]]);
    fixture.cluster.wait_until_settled();
    fixture.expect_loss(2);
    // With the other corrupt replica down, restarted nodes cannot re-detect the loss, so none reports it.
    let corrupt = fixture.replicas[1];
    fixture.cluster.world.crash(corrupt, None);
    for node in (0..5).filter(|node| *node != corrupt) {
        fixture.restart(node);
    }
    fixture.expect_loss(0);
    fixture.cluster.world.start(corrupt);
    let nodes = fixture.expect_loss(2);
    fixture.accept_loss(&nodes);
    fixture.expect_no_loss(&["old"]);
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn lost_range_blocks_index_build_only_in_its_bucket() {
    let mut fixture = GapFixture::new(Mode::Siblings, 1);
    fixture.lose_on_replicas(1);
    let buckets = [BUCKET, "default"];
    for bucket in buckets {
        fixture.create_index(bucket);
    }
    let built = |fixture: &GapFixture| {
        buckets.map(|name| {
            fixture.cluster.has_reported(
                fixture.replicas[0],
                |event| matches!(event, Event::IndexBuilt { bucket, .. } if bucket == name),
            )
        })
    };
    let nodes = fixture.expect_loss(1);
    assert_eq!(built(&fixture), [false, true]);
    fixture.accept_loss(&nodes);
    assert_eq!(built(&fixture), [true, true]);
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn strong_keys_are_recovered_before_refill_completes() {
    let mut fixture = GapFixture::new(Mode::Strong, 3);
    for position in 0..3 {
        fixture.lose_block(fixture.replicas[position], fixture.gap_around(5, 5));
        let closes = (0..2_000).any(|_| {
            fixture.cluster.wait(5);
            fixture.gaps().is_empty()
        });
        assert!(closes);
    }
    fixture.expect_no_loss(&["old"]);
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn second_lost_block_during_strong_key_recovery_reports_loss() {
    let mut fixture = GapFixture::new(Mode::Strong, 3);
    let (first, second) = (fixture.replicas[0], fixture.replicas[1]);
    // With a full disk, the second replica can send records, but not store the Paxos promise for a recovery.
    fixture.cluster.world.processes[second].disk.set_full(true);
    fixture.lose_block(first, fixture.gap_around(5, 5));
    fixture.cluster.wait(4_000);
    fixture.cluster.world.processes[second].disk.set_full(false);
    fixture.lose_block(second, fixture.gap_around(5, 5));
    fixture.cluster.wait(25_000);
    let nodes = fixture.expect_loss(2);
    fixture.accept_loss(&nodes);
    fixture.expect_no_loss(&["old"]);
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn strong_key_with_corrupt_majority_is_usable_after_accept_loss() {
    for (n, records, blocks, left) in
        [(3, 2, 0, &["old"][..]), (3, 1, 1, &["old"]), (3, 3, 0, &[]), (1, 1, 0, &[])]
    {
        let mut options = Options::fault_free(86);
        options.limits.cache_bytes_max = 0;
        let mut fixture =
            GapFixture::with_cluster(TestCluster::with_options(options), Mode::Strong, n);
        let (_, before) = fixture.get().unwrap();
        fixture.lose_on_replicas(blocks);
        for position in blocks..blocks + records {
            fixture.corrupt_record(fixture.replicas[position]);
        }
        fixture.get().unwrap_err();
        fixture.cluster.wait(8_000);
        let nodes = fixture.expect_loss(blocks + records);
        assert_eq!(fixture.gaps(), vec![fixture.gap_around(0, 0); nodes.len()]);
        fixture.accept_loss(&nodes);
        fixture.expect_no_loss(left);
        fixture.put("k", "new").unwrap();
        assert!(before < fixture.get().unwrap().1);
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn gaps_are_refilled_while_ring_change_is_stuck() {
    for mode in [Mode::Siblings, Mode::Strong] {
        let mut fixture = GapFixture::new(mode, 3);
        let mut others = (0..5).filter(|node| !fixture.replicas.contains(node));
        let stuck = others.find(|node| *node != fixture.gateway).unwrap();
        fixture.change_ring(NodeChange::Leave, &[fixture.replicas[0]]);
        fixture.cluster.world.crash(stuck, None);
        fixture.cluster.wait(5_000);
        for position in 0..3 {
            fixture.lose_block(fixture.replicas[position], fixture.gap_around(5, 5));
            fixture.cluster.wait(3_000);
            assert_eq!(fixture.gaps(), []);
        }
        assert_eq!(fixture.cluster.config().phase, Phase::Moving);
        fixture.cluster.world.start(stuck);
        fixture.cluster.wait_until_settled();
        fixture.expect_no_loss(&["old"]);
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn last_node_reports_no_loss_after_restarts_while_its_replicas_leave() {
    for (mode, n) in [(Mode::Siblings, 3), (Mode::Siblings, 1), (Mode::Strong, 1)] {
        let mut fixture = GapFixture::new(mode, n);
        if n > 1 {
            fixture.gateway = fixture.replicas[0];
        }
        let last = fixture.gateway;
        let leaving: Vec<_> = (0..5).filter(|node| *node != last).collect();
        fixture.change_ring(NodeChange::Leave, &leaving);
        fixture.lose_block(last, fixture.gap_around(5, 5));
        fixture.restart(fixture.replicas[usize::from(n) - 1]);
        while fixture.cluster.config().phase == Phase::Moving {
            fixture.cluster.world.step();
        }
        assert_eq!(fixture.gaps(), []);
        fixture.restart(last);
        fixture.cluster.wait_until_settled();
        fixture.expect_no_loss(&["old"]);
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn listing_needs_intact_replicas_only_for_each_token() {
    let mut fixture = GapFixture::new(Mode::Siblings, 3);
    for key in 0..60 {
        fixture.put(&key.to_string(), "v").unwrap();
    }
    fixture.cluster.wait(1_000);
    // Each node loses another fifth of the tokens, and cannot refill it.
    let width = u64::MAX / 5;
    for (node, first) in (0..5).zip((0..5).map(|part| part * width)) {
        let gap = LostTokenRange { first, last: first + width - 1, ..fixture.gap_around(0, 0) };
        fixture.cluster.world.processes[node].disk.set_full(true);
        fixture.lose_block(node, gap);
    }
    assert_eq!([false, true].map(|values| fixture.count_keys(values)), [61, 61]);
    assert_eq!(fixture.gaps().len(), 5);
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn listing_uses_node_beyond_its_gap_while_another_is_down() {
    let mut fixture = GapFixture::new(Mode::Siblings, 3);
    let mut others = (0..5).filter(|node| !fixture.replicas.contains(node));
    let down = others.find(|node| *node != fixture.gateway).unwrap();
    fixture.cluster.world.crash(down, None);
    fixture.cluster.world.processes[fixture.replicas[0]].disk.set_full(true);
    fixture.lose_on_replicas(1);
    assert_eq!(fixture.count_keys(false), 1);
    fixture.cluster.wait(8_000);
    assert_eq!(fixture.count_keys(true), 1);
    assert_eq!(fixture.gaps().len(), 1);
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn gap_stops_no_index_and_no_feed_of_another_bucket() {
    let mut fixture = GapFixture::new(Mode::Siblings, 3);
    let feed = BucketOptions { feed_ms: Some(3_600_000), ..BucketOptions::default() };
    fixture.change_bucket("other", BucketChange::Create(feed));
    fixture.create_index("other");
    fixture.create_index(BUCKET);
    fixture.put("document", r#"{"a":"x"}"#).unwrap();
    fixture.cluster.wait(3_000);
    let cursor = fixture.follow_feed("other", Bytes::new()).unwrap();
    // A write moves the head of each replica's logs past the cursor.
    fixture.put("k", "new").unwrap();
    fixture.cluster.world.crash(fixture.replicas[1], None);
    fixture.cluster.world.processes[fixture.replicas[0]].disk.set_full(true);
    fixture.lose_on_replicas(1);
    fixture.cluster.wait(5_000);
    assert_eq!(["other", BUCKET].map(|bucket| fixture.query_index(bucket).unwrap()), [0, 1]);
    fixture.follow_feed("other", cursor).unwrap();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn index_query_fails_while_inherited_gap_may_hide_keys() {
    let mut fixture = GapFixture::new(Mode::Siblings, 1);
    fixture.create_index(BUCKET);
    fixture.put("k", r#"{"a":"x"}"#).unwrap();
    fixture.cluster.wait(3_000);
    assert_eq!(fixture.query_index(BUCKET).unwrap(), 1);
    fixture.lose_on_replicas(1);
    fixture.query_index(BUCKET).unwrap_err();
    fixture.change_ring(NodeChange::Leave, &[fixture.replicas[0]]);
    fixture.cluster.wait_until_settled();
    fixture.query_index(BUCKET).unwrap_err();
    for node in 0..5 {
        fixture.restart(node);
    }
    let nodes = fixture.expect_loss(1);
    fixture.query_index(BUCKET).unwrap_err();
    fixture.accept_loss(&nodes);
    assert_eq!(fixture.query_index(BUCKET).unwrap(), 0);
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn new_replica_waits_for_restarting_intact_replicas_instead_of_reporting_loss() {
    let mut fixture = GapFixture::new(Mode::Strong, 3);
    let replicas = fixture.replicas.clone();
    let others: Vec<_> = (0..5).filter(|node| !replicas.contains(node)).collect();
    for node in &others {
        fixture.cluster.world.hang_reads(*node);
    }
    fixture.change_ring(NodeChange::Leave, &[replicas[2]]);
    fixture.cluster.wait(500);
    fixture.lose_on_replicas(1);
    // Restart each intact source while it reaches only one node, too few to register its data directory.
    for &new in &others {
        for source in &replicas[1..] {
            fixture.cluster.world.isolate(*source);
            fixture.cluster.world.network.set_cut(*source, new, false);
            fixture.cluster.world.network.set_cut(new, *source, false);
        }
        fixture.cluster.world.resume_reads(new);
        for node in [replicas[1], replicas[2], new] {
            fixture.restart(node);
        }
        fixture.cluster.wait(6_000);
    }
    fixture.cluster.world.network.restore_links();
    fixture.cluster.wait_until_settled();
    fixture.expect_no_loss(&["old"]);
    for new in others {
        let had_gap =
            fixture.cluster.has_reported(new, |event| matches!(event, Event::GapRefilled));
        assert!(!had_gap, "an inherited gap would make the consumers of a feed resync");
    }
}
