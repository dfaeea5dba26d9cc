//! Multi-site clusters: each site serves requests locally, even in a partition, and can be added or removed.

mod replica_count;

use std::time::Duration;

use bytes::Bytes;
use quorate_ring::{Phase, Target};
use quorate_sim::{
    Options,
    faults::nemesis::Fault,
    options::{
        LWW_BUCKET, STRONG_BUCKET, SiteOptions,
        sites::{OVERLAP_BUCKET, PLACEMENT, STRONG_PLACEMENT},
    },
    oracle::ExemptionCounts,
    test_cluster::{
        TestCluster,
        admin::{NodeChange, commit},
    },
};
use quorate_wire::{
    Condition, ErrorCode, FeedRequest, Request, Response, RingRequest, Sites, StagedChange,
    WriteRequest,
};

const MS: u64 = 1_000_000;
/// The one-way latency between two sites, in nanoseconds.
const DELAY: u64 = 75 * MS;
/// The first nodes of the two sites.
const EU: usize = 0;
const US: usize = 3;

fn options(counts: &str, strong_counts: &str) -> Options {
    sized_options(&[3, 3], counts, strong_counts)
}

fn sized_options(nodes_in: &[usize], counts: &str, strong_counts: &str) -> Options {
    let mut options = Options::fault_free(42);
    options.sites =
        SiteOptions { delay: DELAY, ..SiteOptions::of(nodes_in, counts, strong_counts) };
    options.nodes = nodes_in.iter().sum();
    options.sloppy = true;
    options.workload.keys = 4_000;
    options.workload.timeout = Duration::from_secs(3);
    options
}

fn two_sites() -> TestCluster {
    TestCluster::with_options(options("eu=3,us=3", "eu=3"))
}

/// Puts a new key that no oracle tracks. Returns the error code, if any, and the latency in nanoseconds.
fn put(
    cluster: &mut TestCluster,
    node: usize,
    bucket: &str,
    sites: Option<Sites>,
) -> (Option<ErrorCode>, u64) {
    let key = cluster.world.now.to_string();
    put_key(cluster, node, bucket, &key, sites)
}

fn put_key(
    cluster: &mut TestCluster,
    node: usize,
    bucket: &str,
    key: &str,
    sites: Option<Sites>,
) -> (Option<ErrorCode>, u64) {
    let began = cluster.world.now;
    let put = Request::Put(WriteRequest {
        bucket: bucket.to_owned(),
        key: key.to_owned().into(),
        value: Some(Bytes::new()),
        op_id: Bytes::copy_from_slice(&u128::from(began).to_be_bytes()),
        sites,
        timeout_ms: 3_000,
        ..WriteRequest::default()
    });
    let response = cluster.request(node, put, 3_000).expect("a response");
    let code = if let Response::Error(error) = response { Some(error.code) } else { None };
    (code, cluster.world.now - began)
}

/// Returns a two-site cluster with few keys, which purges tombstones as soon as all owners agree.
fn eager_gc_cluster() -> TestCluster {
    let mut options = options("eu=3,us=3", "eu=3");
    options.workload.keys = 10;
    options.limits.tombstone_age = Duration::ZERO;
    options.anti_entropy.audit_pause = Duration::from_millis(200);
    options.anti_entropy.interval = Duration::from_secs(1);
    TestCluster::with_options(options)
}

fn commit_staged(cluster: &mut TestCluster) {
    let digest = cluster.plan_digest(EU).expect("a plan");
    cluster.ring_request(EU, commit(&digest)).expect("a commit");
}

fn stage_placement(cluster: &mut TestCluster, name: &str, counts: &str) {
    let change = StagedChange::Placement {
        name: name.to_owned(),
        counts: counts.parse().expect("good counts"),
    };
    let staged = cluster.ring_request(EU, RingRequest::Stage(change));
    assert!(staged.is_ok(), "{staged:?}");
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn write_acks_locally_and_crosses_to_other_site_once() {
    let mut options = options("eu=3,us=3", "eu=3");
    // Disable retries, which would send a write to the other site twice.
    options.workload.retry_after_ack = 0;
    let mut cluster = TestCluster::with_options(options);
    let began = cluster.world.now;
    let crossed = cluster.world.site_oracle.cross_site_records;
    for key in 0..10 {
        let (op, _) = cluster.put(key as usize % 6, key, None);
        assert_eq!(cluster.get(key as usize % 6, key, 2).ops(), [op]);
    }
    assert!(cluster.world.now - began < DELAY);
    cluster.wait(100);
    assert_eq!(cluster.world.site_oracle.cross_site_records - crossed, 10);
    assert!((0..10).all(|key| (0..6).all(|node| cluster.world.record(node, key).is_some())));
    cluster.finish();
}

#[test]
fn all_sites_write_takes_one_round_trip_or_fails_fast() {
    let mut cluster = two_sites();
    // Avoid the default bucket, whose oracles would report these untracked writes.
    let (error, took) = put(&mut cluster, EU, LWW_BUCKET, Some(Sites::All));
    assert!(
        error.is_none() && (2 * DELAY..2 * DELAY + 10 * MS).contains(&took),
        "{error:?} {took}"
    );
    let three = put(&mut cluster, EU, LWW_BUCKET, Some(Sites::Count(3)));
    assert_eq!(three.0, Some(ErrorCode::InvalidArgument));
    cluster.world.cut_site(0, true, true);
    cluster.wait(4_000);
    let (error, took) = put(&mut cluster, EU, LWW_BUCKET, Some(Sites::Count(2)));
    assert!(error == Some(ErrorCode::Unavailable) && took < 10 * MS, "{error:?} {took}");
}

#[test]
fn all_sites_write_error_names_unreachable_site() {
    let mut cluster = two_sites();
    cluster.world.cut_site(0, true, true);
    cluster.wait(10_000);
    let put = Request::Put(WriteRequest {
        bucket: "default".to_owned(),
        key: "far".into(),
        value: Some(Bytes::new()),
        op_id: vec![7; 16].into(),
        sites: Some(Sites::All),
        timeout_ms: 3_000,
        ..WriteRequest::default()
    });
    let response = cluster.request(EU, put, 3_000);
    assert!(
        matches!(&response, Some(Response::Error(error)) if error.message.ends_with("proceed without us")),
        "{response:?}"
    );
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn partitioned_site_serves_after_full_restart() {
    for (lww, strong_counts, agrees) in [(false, "eu=3", true), (true, "eu=3,us=2", false)] {
        let mut options = options("eu=3,us=3", strong_counts);
        options.lww = lww;
        options.sloppy = false;
        options.strong.clients = 1;
        let mut cluster = TestCluster::with_options(options);
        cluster.world.cut_site(0, true, true);
        for node in 0..6 {
            cluster.world.crash(node, Some(100 * MS));
        }
        cluster.wait(4_000);
        for (key, node) in (0..).zip(0..6) {
            let (op, response) = cluster.put(node, key, None);
            assert_eq!(response.code(), None);
            assert_eq!(cluster.get(node / 3 * 3, key, 2).ops(), [op]);
        }
        let mut machines =
            cluster.world.processes.iter().filter_map(|process| process.machine.as_ref());
        assert!(machines.all(|node| node.state_view().is_registered_in_site_only()
            && !node.state_view().is_data_directory_trusted()));
        // Owners registered only within their site serve a strong key only if it has no remote replicas.
        assert_eq!(put(&mut cluster, EU, STRONG_BUCKET, None).0.is_none(), agrees);
        assert!(put(&mut cluster, US, STRONG_BUCKET, None).0.is_some());
        cluster.finish();
    }
}

/// Its peers cannot tell such a node from one with an old copy of its directory, which holds purged values.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn node_that_missed_rebuild_counts_only_once_cluster_majority_has_registered_it() {
    let mut cluster = two_sites();
    let (op, _) = cluster.put(EU, 0, None);
    cluster.wait(1_000);
    cluster.world.crash(EU + 1, None);
    let copy = cluster.world.processes[US].disk.snapshot();
    cluster.world.replace_directory(US, None, copy);
    cluster.world.processes[US].disk.set_store_aside();
    cluster.world.start(US);
    cluster.wait(10_000);
    cluster.world.cut_site(0, true, true);
    cluster.world.start(EU + 1);
    cluster.wait(4_000);
    assert_eq!(cluster.get(EU, 0, 2).ops(), [op]);
    cluster.world.crash(EU + 2, None);
    cluster.wait(9_000);
    assert_eq!(cluster.get(EU, 0, 2).code(), Some(ErrorCode::Unavailable));
    cluster.world.cut_site(0, false, false);
    cluster.wait(9_000);
    assert_eq!(cluster.get(EU, 0, 2).ops(), [op]);
    cluster.finish();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn session_read_falls_back_to_other_site() {
    let mut cluster = two_sites();
    let (op, response) = cluster.put(EU, 0, None);
    assert!(cluster.world.record(US, 0).is_none());
    cluster.world.crash(cluster.owner(0, 3), Some(2_000 * MS));
    assert_eq!(cluster.get_in_session(cluster.owner(0, 4), 0, 2, &response.context()).ops(), [op]);
    cluster.finish();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn site_catches_up_within_seconds_after_network_partition() {
    assert_catches_up(two_sites());
}

/// With one disk read per Merkle leaf, listing a full batch of leaves would exceed the peer's timeout.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn site_with_slow_disks_catches_up_after_network_partition() {
    let mut options = options("eu=3,us=3", "eu=3");
    options.disk.read_mean = 20 * MS;
    assert_catches_up(TestCluster::with_options(options));
}

fn assert_catches_up(mut cluster: TestCluster) {
    cluster.world.cut_site(0, true, true);
    for key in 0..4_000 {
        cluster.put(EU, key, None);
    }
    cluster.world.cut_site(0, false, false);
    cluster.wait(20_000);
    assert!((0..4_000).all(|key| (US..6).all(|node| cluster.world.record(node, key).is_some())));
    let Some(Response::Status(status)) = cluster.request(US, Request::Status, 1_000) else {
        panic!("no status");
    };
    let lags = status.nodes.iter().flat_map(|node| &node.site_lags);
    assert_eq!(lags.filter(|lag| lag.agreed_seconds_ago.is_some()).count(), 6);
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn site_lag_survives_restart_during_network_partition() {
    let mut cluster = two_sites();
    cluster.wait(60_000);
    cluster.world.cut_site(0, true, true);
    cluster.wait(60_000);
    (US..6).for_each(|node| cluster.world.crash(node, Some(1_000 * MS)));
    cluster.wait(15_000);
    let Some(Response::Status(status)) = cluster.request(US, Request::Status, 5_000) else {
        panic!("no status");
    };
    let lags = status.nodes.iter().flat_map(|node| &node.site_lags);
    let ages: Vec<_> = lags.filter_map(|lag| lag.agreed_seconds_ago).collect();
    assert!(ages.len() == 3 && ages.iter().all(|age| (75..120).contains(age)), "{ages:?}");
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn new_site_forwards_reads_until_transfer_completes() {
    let mut cluster = TestCluster::with_options(options("eu=3", "eu=3"));
    let (first, _) = cluster.put(US, 0, None);
    assert!((US..6).all(|node| cluster.world.record(node, 0).is_none()));
    stage_placement(&mut cluster, PLACEMENT, "eu=3,us=3");
    commit_staged(&mut cluster);
    cluster.wait(200);
    assert_eq!(cluster.config().phase, Phase::Moving);
    assert_eq!(cluster.get(US, 0, 2).ops(), [first]);
    let (second, _) = cluster.put(US, 1, None);
    assert!((US..6).filter(|node| cluster.world.record(*node, 1).is_some()).count() >= 2);
    cluster.wait_until_settled();
    cluster.world.cut_site(0, true, true);
    assert_eq!(
        (cluster.get(US, 0, 2).ops(), cluster.get(US, 1, 2).ops()),
        (vec![first], vec![second])
    );
    cluster.finish();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn lost_site_can_be_force_removed_in_any_ring_phase() {
    for phase in [Phase::Stable, Phase::Moving, Phase::Switched] {
        remove_lost_site(phase);
    }
}

fn remove_lost_site(phase: Phase) {
    let mut cluster = two_sites();
    let (op, _) = cluster.put(US, 0, None);
    cluster.wait(200);
    if phase != Phase::Stable {
        stage_placement(&mut cluster, PLACEMENT, "eu=3,us=2");
        let digest = cluster.plan_digest(EU).expect("a plan");
        cluster.start_ring(EU, commit(&digest));
        while cluster.config().phase != phase {
            cluster.wait(1);
        }
    }
    (US..6).for_each(|node| cluster.world.crash(node, None));
    cluster.wait(15_000);
    assert_eq!(cluster.config().phase, phase);
    stage_placement(&mut cluster, PLACEMENT, "eu=3");
    stage_placement(&mut cluster, STRONG_PLACEMENT, "eu=3");
    let digest = cluster.stage(EU, &[3, 4, 5].map(|node| (NodeChange::Remove, node)));
    let force = Some("simulated".to_owned());
    cluster.ring_request(EU, RingRequest::Commit { digest, force }).expect("a forced commit");
    assert_eq!(cluster.put(EU, 1, None).1.code(), None);
    cluster.wait_until_settled();
    assert!(!cluster.config().ring.has_several_sites());
    assert_eq!(cluster.get(EU, 0, 2).ops(), [op]);
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn site_removal_can_be_repeated_after_another_node_dies() {
    let mut options = sized_options(&[5, 3], "eu=3,us=3", "eu=3,us=2");
    options.strong.clients = 1;
    let mut cluster = TestCluster::with_options(options);
    let stage_removal = |cluster: &mut TestCluster, dead: &[usize]| {
        stage_placement(cluster, PLACEMENT, "eu=3");
        stage_placement(cluster, STRONG_PLACEMENT, "eu=3");
        let removals: Vec<_> = dead.iter().map(|node| (NodeChange::Remove, *node)).collect();
        cluster.stage(EU, &removals)
    };
    (5..8).for_each(|node| cluster.world.crash(node, None));
    cluster.wait(15_000);
    let digest = stage_removal(&mut cluster, &[5, 6, 7]);
    cluster.start_ring(EU, commit(&digest));
    while cluster.config().phase != Phase::Moving {
        cluster.wait(1);
    }
    cluster.world.crash(4, None);
    cluster.wait(15_000);
    assert_eq!(cluster.config().phase, Phase::Moving);
    let digest = stage_removal(&mut cluster, &[4]);
    let force = Some("simulated".to_owned());
    cluster.ring_request(EU, RingRequest::Commit { digest, force }).expect("a forced commit");
    cluster.wait_until_settled();
    assert_eq!(cluster.config().ring.members().len(), 4);
}

#[test]
fn feed_follows_local_site_during_network_partition() {
    let mut options = options("eu=3,us=3", "eu=3");
    options.data.feed_ms = 3_600_000;
    let mut cluster = TestCluster::with_options(options);
    cluster.put(EU, 0, None);
    cluster.wait(200);
    cluster.world.cut_site(0, true, true);
    cluster.put(US, 1, None);
    cluster.put(EU, 2, None);
    let page = |cluster: &mut TestCluster, node, cursor| {
        let bucket = "default".to_owned();
        let request =
            FeedRequest { bucket, cursor, limit: 100, timeout_ms: 1_000, ..FeedRequest::default() };
        cluster.request(node, Request::Feed(request), 1_000)
    };
    let Some(Response::Feed(first)) = page(&mut cluster, US, Bytes::new()) else {
        panic!("no page");
    };
    assert!(
        first.current && first.unresponsive.is_empty() && first.changes.len() == 2,
        "{first:?}"
    );
    let elsewhere = page(&mut cluster, EU, first.cursor);
    assert!(
        matches!(&elsewhere, Some(Response::Error(error)) if error.code == ErrorCode::Resync),
        "{elsewhere:?}"
    );
}

#[test]
fn remote_acks_do_not_count_for_local_quorum() {
    let mut cluster = two_sites();
    (EU + 1..US).for_each(|node| cluster.world.crash(node, None));
    assert!(cluster.put(EU, 0, None).1.code().is_some());
    assert!((US..6).all(|node| cluster.world.record(node, 0).is_some()));
}

#[test]
fn ack_of_one_remote_node_does_not_count_as_quorum_of_its_site() {
    let mut cluster = two_sites();
    (US + 1..6).for_each(|node| cluster.world.crash(node, None));
    let (error, _) = put(&mut cluster, EU, LWW_BUCKET, Some(Sites::All));
    assert_eq!(error, Some(ErrorCode::UnknownOutcome));
}

#[test]
fn all_sites_read_sees_unreplicated_remote_write() {
    let mut cluster = two_sites();
    let writer = cluster.owner(0, 0);
    (US..6).for_each(|node| cluster.world.network.set_cut(writer, node, true));
    let (op, _) = cluster.put(writer, 0, None);
    // With these options, the last three of every six requests read from all sites.
    cluster.world.options.sites.client_sites = vec![1];
    cluster.world.options.sites.all_sites_one_in = 2;
    assert!((0..6).any(|_| cluster.get(US, 0, 2).ops() == [op]));
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn delayed_relay_write_does_not_resurrect_purged_value() {
    let mut cluster = eager_gc_cluster();
    let first = cluster.owner(0, 0);
    let writer = cluster.owner(0, 1);
    let arrives = cluster.world.now + 40_000 * MS;
    cluster.world.network.stall(writer, cluster.owner(0, 3), arrives);
    let (_, response) = cluster.put(writer, 0, None);
    cluster.delete(first, 0, response.context());
    let is_gone = |cluster: &TestCluster| super::gc::copy_count(cluster) == 0;
    cluster.wait(39_000);
    assert!(is_gone(&cluster));
    cluster.wait(2_000);
    assert!(is_gone(&cluster));
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn gc_waits_for_partitioned_site() {
    let mut cluster = eager_gc_cluster();
    let (_, response) = cluster.put(EU, 0, None);
    cluster.wait(200);
    cluster.world.cut_site(0, true, true);
    cluster.delete(EU, 0, response.context());
    cluster.wait(60_000);
    assert_eq!(super::gc::copy_count(&cluster), 6);
    cluster.world.cut_site(0, false, false);
    cluster.wait(60_000);
    assert_eq!(super::gc::copy_count(&cluster), 0);
}

#[test]
fn hints_are_never_stored_in_remote_site() {
    let mut cluster = TestCluster::with_options(sized_options(&[3, 4], "eu=3,us=3", "eu=3"));
    cluster.world.crash(EU + 1, None);
    cluster.wait(4_000);
    assert_eq!(cluster.put(EU, 0, None).1.code(), None);
    cluster.wait(1_000);
    assert!((0..7).all(|node| cluster.world.hints_of(node, 0).count() == 0));
}

/// In each site, the only fallback stores a hint for an owner that then responds after all. The remote site
/// needs its fallback for another owner.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn spare_fallback_is_reused_although_another_site_has_one_too() {
    for local in 0..2 {
        let mut cluster = TestCluster::with_options(sized_options(&[4, 4], "eu=3,us=3", "eu=3"));
        cluster.world.options.sites.all_sites_one_in = 1;
        let (near, far): (Vec<_>, Vec<_>) =
            (0..6).map(|position| cluster.owner(0, position)).partition(|node| node / 4 == local);
        for late in [near[0], far[0]] {
            cluster.world.inject(Fault::Pause(late, 5_300 * MS));
        }
        cluster.wait(5_000);
        for silent in &far[1..] {
            cluster.world.crash(*silent, None);
        }
        let op = cluster.prepare_write(0, false, None, Condition::None);
        let world = &mut cluster.world;
        let mut attempt = world.workload.write(0, op, &mut world.history);
        let (Request::Put(put), serial) = (&mut attempt.request, attempt.serial) else {
            panic!("the operation is a put");
        };
        (put.sites, attempt.target) = (Some(Sites::All), near[1]);
        world.send_request(attempt);
        assert_eq!(cluster.await_result(serial).code(), None, "from site {local}");
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn transfer_to_new_site_skips_buckets_not_placed_there() {
    let mut options = options("eu=3", "eu=3");
    options.strong.clients = 1;
    let mut cluster = TestCluster::with_options(options);
    assert_eq!(put(&mut cluster, EU, STRONG_BUCKET, None).0, None);
    cluster.put(EU, 0, None);
    stage_placement(&mut cluster, PLACEMENT, "eu=3,us=3");
    commit_staged(&mut cluster);
    cluster.wait_until_settled();
    assert!((US..6).all(|node| cluster.world.record(node, 0).is_some()));
}

#[test]
fn strong_write_in_network_partition_needs_site_with_most_owners() {
    let mut options = options("eu=3,us=3", "eu=3,us=2");
    options.strong.clients = 1;
    let mut cluster = TestCluster::with_options(options);
    cluster.world.cut_site(0, true, true);
    cluster.wait(4_000);
    assert_eq!(put(&mut cluster, EU, STRONG_BUCKET, None).0, None);
    assert_eq!(put(&mut cluster, US, STRONG_BUCKET, None).0, Some(ErrorCode::Unavailable));
}

/// The partitioned site cannot distinguish an abort from a forced commit that moved its strong keys away.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn site_that_missed_ring_change_abort_rejects_strong_writes_until_heal() {
    let mut options = sized_options(&[4, 3], "eu=3,us=3", "us=3");
    options.strong.clients = 1;
    options.strong.timeout_ms = 3_000;
    let mut cluster = TestCluster::with_options(options);
    let us = 4;
    stage_placement(&mut cluster, STRONG_PLACEMENT, "eu=3");
    commit_staged(&mut cluster);
    cluster.wait(300);
    cluster.world.cut_site(0, true, true);
    cluster.wait(4_000);
    cluster.ring_request(EU, RingRequest::Abort).expect("an abort");
    cluster.world.plan_strong();
    cluster.wait(15_000);
    let rejection = put(&mut cluster, us, STRONG_BUCKET, None).0;
    assert_eq!(rejection, Some(ErrorCode::Unavailable));
    let exemption = "cannot learn of the ring";
    assert!(ExemptionCounts::take().to_string().contains(exemption));

    cluster.world.cut_site(0, false, false);
    cluster.wait(3_000);
    let _ = ExemptionCounts::take();
    assert_eq!(put(&mut cluster, us, STRONG_BUCKET, None).0, None);
    cluster.wait(10_000);
    assert!(!ExemptionCounts::take().to_string().contains(exemption));
}

#[test]
fn strong_writes_in_home_site_stay_local_after_remote_write() {
    let mut options = options("eu=3,us=3", "eu=3,us=2");
    options.strong.clients = 1;
    let mut cluster = TestCluster::with_options(options);
    for remote in US..6 {
        let key = remote.to_string();
        for node in [remote, 0, 1, 2, remote, 2, 1, 0] {
            let (error, took) = put_key(&mut cluster, node, STRONG_BUCKET, &key, None);
            assert_eq!((error, took / (2 * DELAY)), (None, u64::from(node >= US)));
            cluster.wait(200);
        }
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn node_reports_quorum_availability_per_bucket() {
    let has_quorum = |cluster: &TestCluster, bucket| {
        [EU, US].map(|node| {
            let machine = cluster.world.processes[node].machine.as_ref();
            machine.unwrap().state_view().can_reach_bucket_quorum(bucket).unwrap()
        })
    };
    for (counts, plain, strong, after_restart) in [
        ("eu=3,us=3", [true, true], [false, false], false),
        ("eu=3,us=2", [true, true], [true, false], false),
        ("eu=3", [true, false], [true, false], true),
    ] {
        let mut options = options(counts, counts);
        options.strong.clients = 1;
        let mut cluster = TestCluster::with_options(options);
        cluster.world.cut_site(0, true, true);
        cluster.wait(4_000);
        assert_eq!(has_quorum(&cluster, LWW_BUCKET), plain);
        assert_eq!(has_quorum(&cluster, STRONG_BUCKET), strong);
        cluster.world.crash(EU, Some(100 * MS));
        cluster.wait(10_000);
        assert_eq!(has_quorum(&cluster, STRONG_BUCKET), [after_restart, false]);
    }
}

fn isolate(cluster: &mut TestCluster, node: usize) {
    for other in (0..cluster.world.processes.len()).filter(|other| *other != node) {
        cluster.world.network.set_cut(node, other, true);
        cluster.world.network.set_cut(other, node, true);
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn wait_converged_ends_under_load_once_earlier_writes_replicate() {
    let mut options = options("eu=3,us=3", "eu=3");
    options.anti_entropy.interval = Duration::from_secs(30);
    let mut cluster = TestCluster::with_options(options);
    cluster.world.cut_site(0, true, true);
    isolate(&mut cluster, 2);
    for key in 0..200 {
        cluster.put(EU, key, None);
    }
    cluster.world.network.heal();
    cluster.world.poll_convergence();
    let has_ended = (200..1_200).any(|key| {
        cluster.put(key as usize % 6, key, None);
        cluster.wait(20);
        cluster.world.convergence.completed_waits > 0
    });
    assert!(has_ended);
    assert!((0..200).all(|key| (0..6).all(|node| cluster.world.record(node, key).is_some())));
}

#[test]
fn node_whose_data_dir_only_own_site_has_accepted_does_not_vote_on_ring() {
    let mut cluster = two_sites();
    let restarted = EU + 1;
    for node in US..6 {
        cluster.world.network.set_cut(restarted, node, true);
        cluster.world.network.set_cut(node, restarted, true);
    }
    cluster.world.crash(restarted, Some(100 * MS));
    cluster.wait(4_000);
    stage_placement(&mut cluster, STRONG_PLACEMENT, "us=3");
    commit_staged(&mut cluster);
    cluster.wait(1_000);
    let machine = cluster.world.processes[restarted].machine.as_ref();
    assert!(machine.is_some_and(|node| node.state_view().is_registered_in_site_only()));
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn site_loss_loses_only_writes_not_yet_replicated() {
    let mut cluster = TestCluster::with_options(sized_options(&[4, 3], "eu=3,us=3", "eu=3"));
    let (crossed, _) = cluster.put(6, 0, None);
    cluster.wait(200);
    cluster.world.cut_site(1, true, true);
    let (stranded, response) = cluster.put(6, 1, None);
    assert_eq!(response.code(), None);
    cluster.world.lose_site(1);
    assert!(!cluster.world.history.op(crossed).may_be_lost());
    assert!(cluster.world.history.op(stranded).may_be_lost());
    cluster.finish();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn cluster_recovers_from_site_loss_during_ring_change() {
    for phase in [Phase::Moving, Phase::Switched] {
        let mut options = sized_options(&[4, 3], "eu=3,us=3", "eu=3");
        options.workload.keys = 10;
        let mut cluster = TestCluster::with_options(options);
        cluster.put(EU, 0, None);
        let digest = cluster.stage(EU, &[(NodeChange::Weight, EU)]);
        cluster.start_ring(EU, commit(&digest));
        while cluster.config().phase != phase {
            cluster.wait(1);
        }
        cluster.world.lose_site(1);
        cluster.finish();
    }
}

#[test]
fn strong_feed_ignores_sites_without_its_bucket() {
    let mut options = options("eu=3,us=3", "eu=3");
    options.data.feed_ms = 3_600_000;
    options.strong.clients = 1;
    let mut cluster = TestCluster::with_options(options);
    cluster.wait(2_000);
    assert_eq!(put(&mut cluster, EU, STRONG_BUCKET, None).0, None);
    cluster.wait(200);
    let request = FeedRequest {
        bucket: STRONG_BUCKET.to_owned(),
        limit: 100,
        timeout_ms: 3_000,
        ..FeedRequest::default()
    };
    let Some(Response::Feed(page)) = cluster.request(EU, Request::Feed(request), 3_000) else {
        panic!("no page");
    };
    assert!(page.current && page.unresponsive.is_empty() && page.changes.len() == 1, "{page:?}");
}

/// The final restart is the check: every start compares the stored Merkle hashes with the records.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn write_during_placement_change_stores_correct_merkle_hash() {
    let mut cluster = TestCluster::with_options(sized_options(&[3], "eu=3", "eu=3"));
    cluster.put(EU, 0, None);
    cluster.wait(3_000);
    let change = StagedChange::Bucket {
        name: cluster.world.options.bucket().to_owned(),
        target: Target::Placement(STRONG_PLACEMENT.to_owned()),
    };
    cluster.ring_request(EU, RingRequest::Stage(change)).expect("staged");
    let digest = cluster.plan_digest(EU).expect("a plan");
    cluster.world.processes[2].disk.set_slow(true);
    cluster.start_ring(EU, commit(&digest));
    for key in 1..200 {
        let op = cluster.prepare_write(key, false, None, Condition::None);
        cluster.start_write(EU, op);
        cluster.wait(5);
    }
    cluster.wait(10_000);
    cluster.world.crash(2, None);
    cluster.world.start(2);
    cluster.wait(1);
}
