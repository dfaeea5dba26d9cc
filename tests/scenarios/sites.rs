//! Several sites: each answers by itself, works alone in a network partition, and can be added or given up.

use std::time::Duration;

use bytes::Bytes;
use quorate_ring::{Phase, Target};
use quorate_sim::{
    Options,
    options::{
        LWW_BUCKET, STRONG_BUCKET, SiteOptions,
        sites::{OVERLAP_BUCKET, PLACEMENT, STRONG_PLACEMENT},
    },
    oracle::Excuses,
    story::{
        Story,
        admin::{NodeChange, commit},
    },
};
use quorate_wire::{
    Condition, ErrorCode, FeedRequest, Request, Response, RingRequest, Sites, StagedChange,
    WriteRequest,
};

const MS: u64 = 1_000_000;
/// The delay between two sites, each way.
const DELAY: u64 = 75 * MS;
/// The first nodes of the two sites.
const EU: usize = 0;
const US: usize = 3;

fn options(counts: &str, strong_counts: &str) -> Options {
    sized_options(&[3, 3], counts, strong_counts)
}

fn sized_options(nodes_in: &[usize], counts: &str, strong_counts: &str) -> Options {
    let mut options = Options::fault_free(42);
    options.sites = SiteOptions {
        delay: DELAY,
        ..SiteOptions::of(nodes_in, counts, strong_counts)
    };
    options.nodes = nodes_in.iter().sum();
    options.sloppy = true;
    options.workload.keys = 4_000;
    options.workload.timeout = Duration::from_secs(3);
    options
}

fn two_sites() -> Story {
    Story::with(options("eu=3,us=3", "eu=3"))
}

/// Puts a value that no oracle follows. Returns its error, and how long it took.
fn put(
    story: &mut Story,
    node: usize,
    bucket: &str,
    sites: Option<Sites>,
) -> (Option<ErrorCode>, u64) {
    let key = story.world.now.to_string();
    put_key(story, node, bucket, &key, sites)
}

fn put_key(
    story: &mut Story,
    node: usize,
    bucket: &str,
    key: &str,
    sites: Option<Sites>,
) -> (Option<ErrorCode>, u64) {
    let began = story.world.now;
    let put = Request::Put(WriteRequest {
        bucket: bucket.to_owned(),
        key: key.to_owned().into(),
        value: Some(Bytes::new()),
        op_id: Bytes::copy_from_slice(&u128::from(began).to_be_bytes()),
        sites,
        timeout_ms: 3_000,
        ..WriteRequest::default()
    });
    let response = story.request(node, put, 3_000).expect("an answer");
    let code = if let Response::Error(error) = response {
        Some(error.code)
    } else {
        None
    };
    (code, story.world.now - began)
}

/// Returns a world with few keys, which collects tombstones as soon as all owners agree.
fn collecting() -> Story {
    let mut options = options("eu=3,us=3", "eu=3");
    options.workload.keys = 10;
    options.limits.tombstone_age = Duration::ZERO;
    options.anti_entropy.audit_pause = Duration::from_millis(200);
    options.anti_entropy.interval = Duration::from_secs(1);
    Story::with(options)
}

/// Commits what is staged.
fn commit_staged(story: &mut Story) {
    let digest = story.plan_digest(EU).expect("a plan");
    story.ring_request(EU, commit(&digest)).expect("a commit");
}

fn stage_placement(story: &mut Story, name: &str, counts: &str) {
    let change = StagedChange::Placement {
        name: name.to_owned(),
        counts: counts.parse().expect("good counts"),
    };
    let staged = story.ring_request(EU, RingRequest::Stage(change));
    assert!(staged.is_ok(), "{staged:?}");
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn a_write_waits_for_no_other_site_and_crosses_once() {
    let mut options = options("eu=3,us=3", "eu=3");
    // A write that the client sends twice crosses twice.
    options.workload.retry_after_ack = 0;
    let mut story = Story::with(options);
    let began = story.world.now;
    let crossed = story.world.site_oracle.cross_site_records;
    for key in 0..10 {
        let (op, _) = story.put(key as usize % 6, key, None);
        assert_eq!(story.get(key as usize % 6, key, 2).ops(), [op]);
    }
    assert!(story.world.now - began < DELAY);
    story.wait(100);
    assert_eq!(story.world.site_oracle.cross_site_records - crossed, 10);
    assert!((0..10).all(|key| (0..6).all(|node| story.world.record(node, key).is_some())));
    story.end();
}

#[test]
fn a_write_to_all_sites_takes_one_round_trip_and_fails_at_once_in_a_network_partition() {
    let mut story = two_sites();
    // The oracles of the usual bucket would not know these writes.
    let (error, took) = put(&mut story, EU, LWW_BUCKET, Some(Sites::All));
    assert!(
        error.is_none() && (2 * DELAY..2 * DELAY + 10 * MS).contains(&took),
        "{error:?} {took}"
    );
    let three = put(&mut story, EU, LWW_BUCKET, Some(Sites::Count(3)));
    assert_eq!(three.0, Some(ErrorCode::InvalidArgument));
    story.world.cut_site(0, true, true);
    story.wait(4_000);
    let (error, took) = put(&mut story, EU, LWW_BUCKET, Some(Sites::Count(2)));
    assert!(
        error == Some(ErrorCode::Unavailable) && took < 10 * MS,
        "{error:?} {took}"
    );
}

#[test]
fn a_write_to_all_sites_in_a_network_partition_is_told_which_site_to_do_without() {
    let mut story = two_sites();
    story.world.cut_site(0, true, true);
    story.wait(10_000);
    let put = Request::Put(WriteRequest {
        bucket: "default".to_owned(),
        key: "far".into(),
        value: Some(Bytes::new()),
        op_id: vec![7; 16].into(),
        sites: Some(Sites::All),
        timeout_ms: 3_000,
        ..WriteRequest::default()
    });
    let response = story.request(EU, put, 3_000);
    assert!(
        matches!(&response, Some(Response::Error(error)) if error.message.ends_with("proceed without us")),
        "{response:?}"
    );
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn each_site_works_alone_after_all_its_nodes_have_restarted() {
    for (lww, strong_counts, agrees) in [(false, "eu=3", true), (true, "eu=3,us=2", false)] {
        let mut options = options("eu=3,us=3", strong_counts);
        options.lww = lww;
        options.sloppy = false;
        options.strong.clients = 1;
        let mut story = Story::with(options);
        story.world.cut_site(0, true, true);
        for node in 0..6 {
            story.world.crash(node, Some(100 * MS));
        }
        story.wait(4_000);
        for (key, node) in (0..).zip(0..6) {
            let (op, response) = story.put(node, key, None);
            assert_eq!(response.code(), None);
            assert_eq!(story.get(node / 3 * 3, key, 2).ops(), [op]);
        }
        let mut machines = story
            .world
            .processes
            .iter()
            .filter_map(|process| process.machine.as_ref());
        assert!(
            machines.all(|node| node.view().is_accepted_by_site_only() && !node.view().is_authoritative())
        );
        // Only a strong key that lives in one site trusts that site's word for its owners.
        assert_eq!(put(&mut story, EU, STRONG_BUCKET, None).0.is_none(), agrees);
        assert!(put(&mut story, US, STRONG_BUCKET, None).0.is_some());
        story.end();
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn a_session_finds_in_another_site_what_its_own_lacks() {
    let mut story = two_sites();
    let (op, response) = story.put(EU, 0, None);
    assert!(story.world.record(US, 0).is_none());
    story.world.crash(story.owner(0, 3), Some(2_000 * MS));
    assert_eq!(
        story
            .get_in_session(story.owner(0, 4), 0, 2, &response.context())
            .ops(),
        [op]
    );
    story.end();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn thousands_of_keys_catch_up_within_seconds_after_a_network_partition() {
    assert_catches_up(two_sites());
}

/// With a read for each leaf, no node could list a full batch before its peer gives up.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn sites_with_slow_disks_catch_up_too() {
    let mut options = options("eu=3,us=3", "eu=3");
    options.disk.read_mean = 20 * MS;
    assert_catches_up(Story::with(options));
}

fn assert_catches_up(mut story: Story) {
    story.world.cut_site(0, true, true);
    for key in 0..4_000 {
        story.put(EU, key, None);
    }
    story.world.cut_site(0, false, false);
    story.wait(20_000);
    assert!((0..4_000).all(|key| (US..6).all(|node| story.world.record(node, key).is_some())));
    let Some(Response::Status(status)) = story.request(US, Request::Status, 1_000) else {
        panic!("no status");
    };
    let lags = status.nodes.iter().flat_map(|node| &node.site_lags);
    assert_eq!(
        lags.filter(|lag| lag.agreed_seconds_ago.is_some()).count(),
        6
    );
}

#[test]
fn a_site_that_restarts_in_a_network_partition_still_knows_how_far_it_is_behind() {
    let mut story = two_sites();
    story.wait(60_000);
    story.world.cut_site(0, true, true);
    story.wait(60_000);
    (US..6).for_each(|node| story.world.crash(node, Some(1_000 * MS)));
    story.wait(15_000);
    let Some(Response::Status(status)) = story.request(US, Request::Status, 5_000) else {
        panic!("no status");
    };
    let lags = status.nodes.iter().flat_map(|node| &node.site_lags);
    let ages: Vec<_> = lags.filter_map(|lag| lag.agreed_seconds_ago).collect();
    assert!(
        ages.len() == 3 && ages.iter().all(|age| (75..120).contains(age)),
        "{ages:?}"
    );
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn a_new_site_forwards_until_it_has_the_data_and_then_answers_alone() {
    let mut story = Story::with(options("eu=3", "eu=3"));
    let (first, _) = story.put(US, 0, None);
    assert!((US..6).all(|node| story.world.record(node, 0).is_none()));
    stage_placement(&mut story, PLACEMENT, "eu=3,us=3");
    commit_staged(&mut story);
    story.wait(200);
    assert_eq!(story.config().phase, Phase::Moving);
    assert_eq!(story.get(US, 0, 2).ops(), [first]);
    let (second, _) = story.put(US, 1, None);
    assert!(
        (US..6)
            .filter(|node| story.world.record(*node, 1).is_some())
            .count()
            >= 2
    );
    story.wait_until_settled();
    story.world.cut_site(0, true, true);
    assert_eq!(
        (story.get(US, 0, 2).ops(), story.get(US, 1, 2).ops()),
        (vec![first], vec![second])
    );
    story.end();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn a_lost_site_is_given_up_with_its_placement_also_during_a_change() {
    for phase in [Phase::Stable, Phase::Moving, Phase::Switched] {
        remove_lost_site(phase);
    }
}

fn remove_lost_site(phase: Phase) {
    let mut story = two_sites();
    let (op, _) = story.put(US, 0, None);
    story.wait(200);
    if phase != Phase::Stable {
        stage_placement(&mut story, PLACEMENT, "eu=3,us=2");
        let digest = story.plan_digest(EU).expect("a plan");
        story.start_ring(EU, commit(&digest));
        while story.config().phase != phase {
            story.wait(1);
        }
    }
    (US..6).for_each(|node| story.world.crash(node, None));
    story.wait(15_000);
    assert_eq!(story.config().phase, phase);
    stage_placement(&mut story, PLACEMENT, "eu=3");
    stage_placement(&mut story, STRONG_PLACEMENT, "eu=3");
    let digest = story.stage(EU, &[3, 4, 5].map(|node| (NodeChange::Remove, node)));
    let force = Some("simulated".to_owned());
    story
        .ring_request(EU, RingRequest::Commit { digest, force })
        .expect("a forced commit");
    assert_eq!(story.put(EU, 1, None).1.code(), None);
    story.wait_until_settled();
    assert!(!story.config().ring.has_several_sites());
    assert_eq!(story.get(EU, 0, 2).ops(), [op]);
}

#[test]
fn a_site_is_given_up_again_if_another_node_dies_during_that_change() {
    let mut options = sized_options(&[5, 3], "eu=3,us=3", "eu=3,us=2");
    options.strong.clients = 1;
    let mut story = Story::with(options);
    let stage_removal = |story: &mut Story, dead: &[usize]| {
        stage_placement(story, PLACEMENT, "eu=3");
        stage_placement(story, STRONG_PLACEMENT, "eu=3");
        let removals: Vec<_> = dead.iter().map(|node| (NodeChange::Remove, *node)).collect();
        story.stage(EU, &removals)
    };
    (5..8).for_each(|node| story.world.crash(node, None));
    story.wait(15_000);
    let digest = stage_removal(&mut story, &[5, 6, 7]);
    story.start_ring(EU, commit(&digest));
    while story.config().phase != Phase::Moving {
        story.wait(1);
    }
    story.world.crash(4, None);
    story.wait(15_000);
    assert_eq!(story.config().phase, Phase::Moving);
    let digest = stage_removal(&mut story, &[4]);
    let force = Some("simulated".to_owned());
    story
        .ring_request(EU, RingRequest::Commit { digest, force })
        .expect("a forced commit");
    story.wait_until_settled();
    assert_eq!(story.config().ring.members().len(), 4);
}

#[test]
fn a_feed_follows_its_own_site_also_in_a_network_partition() {
    let mut options = options("eu=3,us=3", "eu=3");
    options.data.feed_ms = 3_600_000;
    let mut story = Story::with(options);
    story.put(EU, 0, None);
    story.wait(200);
    story.world.cut_site(0, true, true);
    story.put(US, 1, None);
    story.put(EU, 2, None);
    let page = |story: &mut Story, node, cursor| {
        let bucket = "default".to_owned();
        let request = FeedRequest {
            bucket,
            cursor,
            limit: 100,
            timeout_ms: 1_000,
            ..FeedRequest::default()
        };
        story.request(node, Request::Feed(request), 1_000)
    };
    let Some(Response::Feed(first)) = page(&mut story, US, Bytes::new()) else {
        panic!("no page");
    };
    assert!(
        first.current && first.silent.is_empty() && first.changes.len() == 2,
        "{first:?}"
    );
    let elsewhere = page(&mut story, EU, first.cursor);
    assert!(
        matches!(&elsewhere, Some(Response::Error(error)) if error.code == ErrorCode::Resync),
        "{elsewhere:?}"
    );
}

#[test]
fn copies_in_another_site_do_not_make_up_for_the_own() {
    let mut story = two_sites();
    (EU + 1..US).for_each(|node| story.world.crash(node, None));
    assert!(story.put(EU, 0, None).1.code().is_some());
    assert!((US..6).all(|node| story.world.record(node, 0).is_some()));
}

#[test]
fn the_answer_of_a_relay_counts_only_for_itself() {
    let mut story = two_sites();
    (US + 1..6).for_each(|node| story.world.crash(node, None));
    let (error, _) = put(&mut story, EU, LWW_BUCKET, Some(Sites::All));
    assert_eq!(error, Some(ErrorCode::UnknownOutcome));
}

#[test]
fn a_read_of_all_sites_sees_a_write_that_has_not_crossed() {
    let mut story = two_sites();
    let writer = story.owner(0, 0);
    (US..6).for_each(|node| story.world.network.set_cut(writer, node, true));
    let (op, _) = story.put(writer, 0, None);
    // Of each six requests, the last three ask for all sites.
    story.world.options.sites.client_sites = vec![1];
    story.world.options.sites.all_sites_one_in = 2;
    assert!((0..6).any(|_| story.get(US, 0, 2).ops() == [op]));
}

#[test]
fn a_relay_that_gets_a_write_late_does_not_bring_a_collected_value_back() {
    let mut story = collecting();
    let first = story.owner(0, 0);
    let writer = story.owner(0, 1);
    let arrives = story.world.now + 40_000 * MS;
    story.world.network.stall(writer, story.owner(0, 3), arrives);
    let (_, response) = story.put(writer, 0, None);
    story.delete(first, 0, response.context());
    let is_gone = |story: &Story| super::gc::copy_count(story) == 0;
    story.wait(39_000);
    assert!(is_gone(&story));
    story.wait(2_000);
    assert!(is_gone(&story));
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn a_tombstone_stays_while_a_site_is_cut_off() {
    let mut story = collecting();
    let (_, response) = story.put(EU, 0, None);
    story.wait(200);
    story.world.cut_site(0, true, true);
    story.delete(EU, 0, response.context());
    story.wait(60_000);
    assert_eq!(super::gc::copy_count(&story), 6);
    story.world.cut_site(0, false, false);
    story.wait(60_000);
    assert_eq!(super::gc::copy_count(&story), 0);
}

#[test]
fn a_site_without_a_fallback_borrows_none() {
    let mut story = Story::with(sized_options(&[3, 4], "eu=3,us=3", "eu=3"));
    story.world.crash(EU + 1, None);
    story.wait(4_000);
    assert_eq!(story.put(EU, 0, None).1.code(), None);
    story.wait(1_000);
    assert!((0..7).all(|node| story.world.hints_of(node, 0).count() == 0));
}

#[test]
fn a_transfer_to_a_new_site_leaves_out_the_buckets_that_stay() {
    let mut options = options("eu=3", "eu=3");
    options.strong.clients = 1;
    let mut story = Story::with(options);
    assert_eq!(put(&mut story, EU, STRONG_BUCKET, None).0, None);
    story.put(EU, 0, None);
    stage_placement(&mut story, PLACEMENT, "eu=3,us=3");
    commit_staged(&mut story);
    story.wait_until_settled();
    assert!((US..6).all(|node| story.world.record(node, 0).is_some()));
}

#[test]
fn in_a_network_partition_only_the_site_with_most_owners_writes_a_strong_key() {
    let mut options = options("eu=3,us=3", "eu=3,us=2");
    options.strong.clients = 1;
    let mut story = Story::with(options);
    story.world.cut_site(0, true, true);
    story.wait(4_000);
    assert_eq!(put(&mut story, EU, STRONG_BUCKET, None).0, None);
    assert_eq!(
        put(&mut story, US, STRONG_BUCKET, None).0,
        Some(ErrorCode::Unavailable)
    );
}

/// The site cannot tell an abort from a forced commit that has given its strong keys to the other site.
#[test]
fn a_site_that_misses_an_abort_refuses_strong_keys_until_the_network_heals() {
    let mut options = sized_options(&[4, 3], "eu=3,us=3", "us=3");
    options.strong.clients = 1;
    options.strong.timeout_ms = 3_000;
    let mut story = Story::with(options);
    let us = 4;
    stage_placement(&mut story, STRONG_PLACEMENT, "eu=3");
    commit_staged(&mut story);
    story.wait(300);
    story.world.cut_site(0, true, true);
    story.wait(4_000);
    story.ring_request(EU, RingRequest::Abort).expect("an abort");
    story.world.plan_strong();
    story.wait(15_000);
    let rejection = put(&mut story, us, STRONG_BUCKET, None).0;
    assert_eq!(rejection, Some(ErrorCode::Unavailable));
    let excuse = "cannot learn of the ring";
    assert!(Excuses::take().to_string().contains(excuse));

    story.world.cut_site(0, false, false);
    story.wait(3_000);
    let _ = Excuses::take();
    assert_eq!(put(&mut story, us, STRONG_BUCKET, None).0, None);
    story.wait(10_000);
    assert!(!Excuses::take().to_string().contains(excuse));
}

#[test]
fn writes_in_the_home_site_stay_local_whoever_has_written_before() {
    let mut options = options("eu=3,us=3", "eu=3,us=2");
    options.strong.clients = 1;
    let mut story = Story::with(options);
    for remote in US..6 {
        let key = remote.to_string();
        for node in [remote, 0, 1, 2, remote, 2, 1, 0] {
            let (error, took) = put_key(&mut story, node, STRONG_BUCKET, &key, None);
            assert_eq!((error, took / (2 * DELAY)), (None, u64::from(node >= US)));
            story.wait(200);
        }
    }
}

#[test]
fn a_node_knows_in_which_buckets_it_has_a_quorum() {
    let has_quorum = |story: &Story, bucket| {
        [EU, US].map(|node| {
            let machine = story.world.processes[node].machine.as_ref();
            machine.unwrap().view().has_quorum(bucket).unwrap()
        })
    };
    for (counts, plain, strong, after_restart) in [
        ("eu=3,us=3", [true, true], [false, false], false),
        ("eu=3,us=2", [true, true], [true, false], false),
        ("eu=3", [true, false], [true, false], true),
    ] {
        let mut options = options(counts, counts);
        options.strong.clients = 1;
        let mut story = Story::with(options);
        story.world.cut_site(0, true, true);
        story.wait(4_000);
        assert_eq!(has_quorum(&story, LWW_BUCKET), plain);
        assert_eq!(has_quorum(&story, STRONG_BUCKET), strong);
        story.world.crash(EU, Some(100 * MS));
        story.wait(10_000);
        assert_eq!(has_quorum(&story, STRONG_BUCKET), [after_restart, false]);
    }
}

/// Returns three nodes that have staged other counts for a bucket with this R and W.
fn with_staged_n(r: u8, w: u8, counts: &str) -> Story {
    let mut options = sized_options(&[3], "eu=3", "eu=3");
    options.sites.overlap_quorums = Some((r, w));
    let mut story = Story::with(options);
    stage_placement(&mut story, OVERLAP_BUCKET, counts);
    story
}

fn isolate(story: &mut Story, node: usize) {
    for other in (0..story.world.processes.len()).filter(|other| *other != node) {
        story.world.network.set_cut(node, other, true);
        story.world.network.set_cut(other, node, true);
    }
}

#[test]
fn a_larger_n_raises_r_until_reads_overlap_writes_and_the_plan_says_so() {
    let mut story = with_staged_n(1, 2, "eu=3");
    story.world.probe_overlap();
    story.wait(2_000);
    let Some(Response::Plan(plan)) = story.request(EU, RingRequest::Plan.with_timeout(1_000), 1_000) else {
        panic!("no plan");
    };
    assert_eq!(
        plan.quorums,
        ["bucket overlap: n=2 r=1 w=2 becomes n=3 r=2 w=2"]
    );
    commit_staged(&mut story);
    story.wait_until_settled();
    isolate(&mut story, 2);
    story.wait(10_000);
}

/// The node that has missed the switch reads its own copy alone, so every write must still reach it.
#[test]
fn while_n_shrinks_a_write_needs_the_old_w_of_the_old_owners() {
    let mut story = with_staged_n(1, 3, "eu=2");
    let digest = story.plan_digest(EU).expect("a plan");
    story.start_ring(EU, commit(&digest));
    while story.config().phase != Phase::Switched {
        story.world.step();
    }
    let is_behind = |story: &Story, node: usize| {
        let machine = story.world.processes[node].machine.as_ref();
        machine.unwrap().view().config().phase == Phase::Moving
    };
    let behind = (0..3).find(|node| is_behind(&story, *node)).unwrap();
    isolate(&mut story, behind);
    // The decision may be on its way already.
    story.world.crash(behind, Some(100 * MS));
    story.wait(4_000);
    assert!(is_behind(&story, behind));
    for _ in 0..20 {
        let (error, _) = put(&mut story, (behind + 1) % 3, OVERLAP_BUCKET, None);
        assert_eq!(error, Some(ErrorCode::Unavailable));
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn a_wait_for_convergence_ends_under_load_when_the_earlier_writes_are_everywhere() {
    let mut options = options("eu=3,us=3", "eu=3");
    options.anti_entropy.interval = Duration::from_secs(30);
    let mut story = Story::with(options);
    story.world.cut_site(0, true, true);
    isolate(&mut story, 2);
    for key in 0..200 {
        story.put(EU, key, None);
    }
    story.world.network.heal();
    story.world.poll_convergence();
    let has_ended = (200..1_200).any(|key| {
        story.put(key as usize % 6, key, None);
        story.wait(20);
        story.world.convergence.completed_waits > 0
    });
    assert!(has_ended);
    assert!((0..200).all(|key| (0..6).all(|node| story.world.record(node, key).is_some())));
}

#[test]
fn while_n_grows_a_write_needs_a_majority_of_the_new_n() {
    let mut options = sized_options(&[5], "eu=3", "eu=3");
    options.strong.clients = 1;
    let mut story = Story::with(options);
    let (old, _) = story.world.layout.strong_record_key(b"k");
    stage_placement(&mut story, STRONG_PLACEMENT, "eu=5");
    // The change cannot end while a member is down.
    story.world.crash(
        *old.iter().rfind(|node| **node != EU).expect("three owners"),
        None,
    );
    commit_staged(&mut story);
    story.wait(1_000);
    let gateway = *old
        .iter()
        .find(|node| story.world.processes[**node].is_up())
        .expect("two owners");
    assert_eq!(put_key(&mut story, gateway, STRONG_BUCKET, "k", None).0, None);
    (0..5)
        .filter(|node| !old.contains(node))
        .for_each(|node| story.world.crash(node, None));
    assert!(
        put_key(&mut story, gateway, STRONG_BUCKET, "k", None)
            .0
            .is_some()
    );
    assert_eq!(story.config().phase, Phase::Moving);
}

#[test]
fn a_process_that_only_its_site_has_accepted_does_not_vote_on_the_ring() {
    let mut story = two_sites();
    let restarted = EU + 1;
    for node in US..6 {
        story.world.network.set_cut(restarted, node, true);
        story.world.network.set_cut(node, restarted, true);
    }
    story.world.crash(restarted, Some(100 * MS));
    story.wait(4_000);
    stage_placement(&mut story, STRONG_PLACEMENT, "us=3");
    commit_staged(&mut story);
    story.wait(1_000);
    let machine = story.world.processes[restarted].machine.as_ref();
    assert!(machine.is_some_and(|node| node.view().is_accepted_by_site_only()));
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn a_lost_site_takes_along_only_what_it_alone_has_acknowledged() {
    let mut story = Story::with(sized_options(&[4, 3], "eu=3,us=3", "eu=3"));
    let (crossed, _) = story.put(6, 0, None);
    story.wait(200);
    story.world.cut_site(1, true, true);
    let (stranded, response) = story.put(6, 1, None);
    assert_eq!(response.code(), None);
    story.world.lose_site(1);
    assert!(!story.world.history.op(crossed).may_be_lost());
    assert!(story.world.history.op(stranded).may_be_lost());
    story.end();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn a_site_that_is_lost_during_a_ring_change_can_be_given_up() {
    for phase in [Phase::Moving, Phase::Switched] {
        let mut options = sized_options(&[4, 3], "eu=3,us=3", "eu=3");
        options.workload.keys = 10;
        let mut story = Story::with(options);
        story.put(EU, 0, None);
        let digest = story.stage(EU, &[(NodeChange::Weight, EU)]);
        story.start_ring(EU, commit(&digest));
        while story.config().phase != phase {
            story.wait(1);
        }
        story.world.lose_site(1);
        story.end();
    }
}

#[test]
fn the_feed_of_a_strong_bucket_waits_for_no_site_that_lacks_the_bucket() {
    let mut options = options("eu=3,us=3", "eu=3");
    options.data.feed_ms = 3_600_000;
    options.strong.clients = 1;
    let mut story = Story::with(options);
    story.wait(2_000);
    assert_eq!(put(&mut story, EU, STRONG_BUCKET, None).0, None);
    story.wait(200);
    let request = FeedRequest {
        bucket: STRONG_BUCKET.to_owned(),
        limit: 100,
        timeout_ms: 3_000,
        ..FeedRequest::default()
    };
    let Some(Response::Feed(page)) = story.request(EU, Request::Feed(request), 3_000) else {
        panic!("no page");
    };
    assert!(
        page.current && page.silent.is_empty() && page.changes.len() == 1,
        "{page:?}"
    );
}

/// Each start compares the stored Merkle hashes with the records.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn a_write_that_outlasts_a_change_of_placement_leaves_the_right_hash_on_disk() {
    let mut story = Story::with(sized_options(&[3], "eu=3", "eu=3"));
    story.put(EU, 0, None);
    story.wait(3_000);
    let change = StagedChange::Bucket {
        name: story.world.options.bucket().to_owned(),
        target: Target::Placement(STRONG_PLACEMENT.to_owned()),
    };
    story.ring_request(EU, RingRequest::Stage(change)).expect("staged");
    let digest = story.plan_digest(EU).expect("a plan");
    story.world.processes[2].disk.set_slow(true);
    story.start_ring(EU, commit(&digest));
    for key in 1..200 {
        let op = story.prepare_write(key, false, None, Condition::None);
        story.start_write(EU, op);
        story.wait(5);
    }
    story.wait(10_000);
    story.world.crash(2, None);
    story.world.start(2);
    story.wait(1);
}
