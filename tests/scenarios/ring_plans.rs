//! The sizes in a ring plan are those that then move and are stored.

use std::time::Duration;

use bytes::Bytes;
use quorate_ring::{Member, Target};
use quorate_sim::{
    Options,
    options::{SiteOptions, sites::SITES},
    oracle::ring_plans::check_plan_against_disks,
    test_cluster::{
        TestCluster,
        admin::{NodeChange, commit},
    },
    world::rng::Rng,
};
use quorate_wire::{
    BucketChange, BucketOptions, Mode, Request, Response, RingPlan, RingRequest, StagedChange,
    WriteRequest,
};

const TIMEOUT_MS: u32 = 5_000;
/// The buckets of a run, each with its number of keys. Each has a placement of the same name, or an n.
const BUCKETS: [(&str, u64); 3] = [("large", 60), ("small", 15), ("empty", 0)];

fn stage(cluster: &mut TestCluster, change: StagedChange) {
    let staged = cluster.ring_request(0, RingRequest::Stage(change));
    assert!(staged.is_ok(), "{staged:?}");
}

fn plan(cluster: &mut TestCluster) -> RingPlan {
    let response = cluster.request(0, RingRequest::Plan.with_timeout(TIMEOUT_MS), TIMEOUT_MS);
    let Some(Response::Plan(plan)) = response else {
        panic!("{response:?}");
    };
    *plan
}

/// Commits the staged changes, and compares their plan with the disks.
fn commit_and_check(cluster: &mut TestCluster) {
    let before = cluster.world.stored_records();
    let plan = plan(cluster);
    cluster.ring_request(0, commit(&plan.digest)).expect("a commit");
    cluster.wait_until_settled();
    cluster.wait(1_000);
    let checked = check_plan_against_disks(&plan, &before, &cluster.world.stored_records());
    assert_eq!(checked, Ok(()), "seed {}: {:?}", cluster.world.options.seed, plan.staged);
}

/// Draws a change of a bucket's replicas. In a cluster with several sites, this defines its placement.
fn draw_replicas(cluster: &TestCluster, random: &mut Rng, name: &str) -> StagedChange {
    let ring = &cluster.config().ring;
    let name = name.to_owned();
    let mut counts = Vec::new();
    for site in ring.sites() {
        let most = ring.members_in_site(site).count().min(5) as u64;
        let count = u8::try_from(random.between(1, most)).expect("small");
        if !ring.has_several_sites() {
            return StagedChange::Bucket { name, target: Target::Replicas(count) };
        }
        counts.push(format!("{site}={count}"));
    }
    if random.chance(400_000) {
        counts.remove(random.index(counts.len()));
    }
    StagedChange::Placement { name, counts: counts.join(",").parse().expect("good counts") }
}

fn create_and_fill(cluster: &mut TestCluster, random: &mut Rng, name: &str, keys: u64) {
    let mut options = BucketOptions { mode: Some(Mode::Lww), ..BucketOptions::default() };
    let change = draw_replicas(cluster, random, name);
    if let StagedChange::Bucket { target: Target::Replicas(n), .. } = change {
        options.n = Some(n);
    } else {
        stage(cluster, change);
        commit_and_check(cluster);
        options.placement = Some(name.to_owned());
    }
    let create = BucketChange::Create(options).for_bucket(name).with_timeout(TIMEOUT_MS);
    let puts = (0..keys).map(|number| {
        Request::Put(WriteRequest {
            bucket: name.to_owned(),
            key: number.to_string().into(),
            value: Some(vec![0; random.index(2_000)].into()),
            op_id: Bytes::copy_from_slice(&u128::from(number).to_be_bytes()),
            timeout_ms: TIMEOUT_MS,
            ..WriteRequest::default()
        })
    });
    for request in std::iter::once(create).chain(puts) {
        let reply = cluster.request(0, request, TIMEOUT_MS);
        assert!(matches!(reply, Some(Response::Bucket(_) | Response::Written(_))), "{reply:?}");
    }
    cluster.wait(1_000);
}

/// Draws a change. n1, through which the test sends its requests, stays, and no site falls below three nodes.
fn draw_change(
    cluster: &TestCluster,
    random: &mut Rng,
    spare: &mut Option<String>,
) -> StagedChange {
    let ring = &cluster.config().ring;
    let Member { name, site, .. } = random.pick(ring.members()).clone();
    let weight = u32::try_from(random.between(1, 5)).expect("small");
    let zone = format!("z{}", random.index(4));
    match random.index(7) {
        0 | 1 if spare.is_some() => StagedChange::Join {
            nodes: Vec::from_iter(spare.take()),
            zone: Some(zone),
            weight: Some(weight),
        },
        2 if name != "n1" && ring.members_in_site(&site).count() > 3 => {
            StagedChange::Leave { node: name }
        }
        3 => StagedChange::Zone { node: name, zone },
        4 => StagedChange::Resize {
            partitions: if ring.partitions().count() == 64 { 32 } else { 64 },
        },
        5 => {
            let bucket = random.pick(&BUCKETS).0;
            draw_replicas(cluster, random, bucket)
        }
        _ => StagedChange::Weight { node: name, weight },
    }
}

fn options(seed: u64) -> Options {
    let mut options = Options::fault_free(seed);
    // Garbage collection would shrink records while they move.
    options.limits.tombstone_age = Duration::from_hours(24);
    options
}

/// Applies random changes to a random cluster, which has two sites if the seed is odd.
fn check_random_changes(seed: u64) {
    let mut random = Rng::new(seed, 0x91a2);
    let mut options = options(seed);
    options.spare = 1;
    if seed % 2 == 1 {
        options.nodes = 7;
        let counts = format!("{}=3,{}=3", SITES[0], SITES[1]);
        options.sites = SiteOptions::of(&[4, 4], &counts, &counts);
    }
    options.sites.zones = random.index(5);
    let mut spare = Some(format!("n{}", options.nodes + 1));
    let mut cluster = TestCluster::with_options(options);
    for (name, keys) in BUCKETS {
        create_and_fill(&mut cluster, &mut random, name, keys);
    }
    for _ in 0..5 {
        let change = draw_change(&cluster, &mut random, &mut spare);
        stage(&mut cluster, change);
        commit_and_check(&mut cluster);
    }
}

#[test]
fn plan_sizes_match_disks() {
    (0..2).for_each(check_random_changes);
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn plan_sizes_match_disks_in_many_clusters() {
    (2..40).for_each(check_random_changes);
}

#[test]
fn plan_for_dead_node_has_sizes_from_other_replicas() {
    let mut cluster = TestCluster::with_options(options(3));
    for key in 0..8 {
        cluster.put_large(0, key, None, 500);
    }
    cluster.wait(1_000);
    cluster.stage(0, &[(NodeChange::Leave, 4)]);
    let alive = plan(&mut cluster);
    cluster.world.crash(4, Some(600_000_000_000));
    cluster.wait(15_000);
    cluster.stage(0, &[(NodeChange::Remove, 4)]);
    let dead = plan(&mut cluster);
    assert!(alive.bytes > Some(0));
    assert_eq!((dead.bytes, dead.nodes), (alive.bytes, alive.nodes));
}
