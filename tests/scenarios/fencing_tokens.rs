//! After data loss or bucket recreation, fencing tokens still increase, and old tags and cursors are invalid.

use bytes::Bytes;
use quorate_ring::{Phase, Placement, Token};
use quorate_runtime::cluster::buckets::Catalogue;
use quorate_sim::{
    Options,
    options::SiteOptions,
    test_cluster::{
        TestCluster,
        admin::{NodeChange, commit},
    },
    world::key_owners::TOKEN_SEED,
};
use quorate_store::memory::DiskImage;
use quorate_wire::{
    BucketChange, BucketOptions, ErrorCode, GetRequest, KeysRequest, MaintenanceReply,
    MaintenanceRequest, Mode, Request, Response, RingRequest, WaitRequest, WatchedRead, WriteReply,
    WriteRequest,
};

const BUCKET: &str = "b0";
const KEY: &str = "lock";
const TIMEOUT_MS: u32 = 5_000;

fn start_put(cluster: &mut TestCluster, node: usize) -> u64 {
    let put = Request::Put(WriteRequest {
        bucket: BUCKET.to_owned(),
        key: KEY.into(),
        value: Some(Bytes::new()),
        op_id: Bytes::copy_from_slice(&u128::from(cluster.world.now).to_be_bytes()),
        timeout_ms: TIMEOUT_MS,
        ..WriteRequest::default()
    });
    cluster.start_admin(node, put, TIMEOUT_MS)
}

fn await_put(cluster: &mut TestCluster, serial: u64) -> WriteReply {
    match cluster.await_admin(serial) {
        Some(Response::Written(reply)) => reply,
        other => panic!("{other:?}"),
    }
}

fn put(cluster: &mut TestCluster, node: usize) -> WriteReply {
    let serial = start_put(cluster, node);
    await_put(cluster, serial)
}

fn next_token(cluster: &mut TestCluster, node: usize) -> u64 {
    put(cluster, node).version.expect("the key is strong")
}

/// Returns a cluster with a strong bucket of `n` replicas, and its node indexes with the key's owners first.
fn with_replicas(n: u8) -> (TestCluster, Vec<usize>) {
    let mut cluster = TestCluster::new(57);
    cluster.fill_bucket(0, BUCKET, n, 0);
    let config = cluster.config();
    let owners =
        config.ring.owners(Token::for_key(TOKEN_SEED, BUCKET, KEY.as_bytes()), Placement::new(n));
    let mut nodes: Vec<usize> = (0..5).collect();
    nodes.sort_by_key(|node| !owners.contains(&cluster.world.processes[*node].id));
    (cluster, nodes)
}

fn wipe(cluster: &mut TestCluster, node: usize) {
    cluster.world.replace_directory(node, None, DiskImage::default());
    cluster.world.start(node);
}

fn version_floor(cluster: &TestCluster) -> Option<u64> {
    Catalogue::from_bytes(&cluster.config().buckets).ok()?.find(BUCKET).ok()?.info.version_floor
}

/// Accepts the losses that the nodes report, of which there must be some.
fn accept_losses(cluster: &mut TestCluster, nodes: &[usize]) {
    let mut accept = |node: usize, ranges| {
        let name = cluster.world.processes[node].name.clone();
        let request = MaintenanceRequest::AcceptLoss { node: name, ranges };
        match cluster.request(node, request.with_timeout(TIMEOUT_MS), TIMEOUT_MS) {
            Some(Response::Maintenance(MaintenanceReply::AcceptLoss(report))) => report.lost,
            other => panic!("{other:?}"),
        }
    };
    let lost: Vec<_> = nodes.iter().flat_map(|node| accept(*node, Vec::new())).collect();
    assert!(!lost.is_empty());
    for node in nodes {
        accept(*node, lost.clone());
    }
    cluster.wait(10_000);
}

#[test]
fn fencing_tokens_increase_after_home_site_loss() {
    let mut options = Options::fault_free(57);
    options.nodes = 7;
    options.sites = SiteOptions::of(&[3, 3, 1], "eu=3,us=3", "us=3");
    options.sites.home_site_counts = vec!["eu=3,us=2".to_owned()];
    let mut cluster = TestCluster::with_options(options);
    assert_eq!(next_token(&mut cluster, 0), 1);
    cluster.world.cut_site(0, true, true);
    cluster.wait(4_000);
    assert_eq!([(); 3].map(|()| next_token(&mut cluster, 0)), [2, 3, 4]);
    cluster.world.lose_site(0);
    cluster.world.heal_and_check().expect("the site is removed");
    let next = next_token(&mut cluster, 3);
    assert!(4 < next && next < 1 << 53, "{next}");
    assert_eq!(next_token(&mut cluster, 3), next + 1);
}

#[test]
fn fencing_tokens_increase_after_majority_rebuild() {
    let (mut cluster, nodes) = with_replicas(3);
    // Give the survivor an old version. Without one, the key would restart above the GC epoch anyway.
    next_token(&mut cluster, nodes[2]);
    cluster.wait(100);
    cluster.world.crash(nodes[2], None);
    cluster.wait(4_000);
    let before = next_token(&mut cluster, nodes[0]);
    wipe(&mut cluster, nodes[0]);
    wipe(&mut cluster, nodes[1]);
    cluster.wait(100);
    cluster.world.start(nodes[2]);
    cluster.wait(30_000);
    assert!(Some(before) < version_floor(&cluster));
    accept_losses(&mut cluster, &nodes);
    assert!(before < next_token(&mut cluster, nodes[2]));
}

#[test]
fn fencing_tokens_increase_after_forced_ring_change() {
    let (mut cluster, nodes) = with_replicas(3);
    let before = next_token(&mut cluster, nodes[0]);
    let removals = [0, 1, 2].map(|position| (NodeChange::Remove, nodes[position]));
    for (_, node) in removals {
        cluster.world.crash(node, None);
    }
    cluster.wait(20_000);
    let digest = cluster.stage(nodes[3], &removals);
    let force = Some("simulated".to_owned());
    cluster.ring_request(nodes[3], RingRequest::Commit { digest, force }).expect("a commit");
    cluster.wait_until_settled();
    cluster.wait(5_000);
    assert!(before < next_token(&mut cluster, nodes[3]));
}

/// Starts the leave of `nodes[0]`, and wipes its disk before it has transferred anything.
fn leave_and_wipe(cluster: &mut TestCluster, nodes: &[usize]) {
    let digest = cluster.stage(nodes[1], &[(NodeChange::Leave, nodes[0])]);
    cluster.world.crash(nodes[0], None);
    cluster.ring_request(nodes[1], commit(&digest)).expect("a commit");
    assert_eq!(cluster.config().phase, Phase::Moving);
    wipe(cluster, nodes[0]);
}

#[test]
fn fencing_tokens_increase_after_leaving_owner_loses_disk() {
    let (mut cluster, nodes) = with_replicas(1);
    let before = next_token(&mut cluster, nodes[0]);
    leave_and_wipe(&mut cluster, &nodes);
    cluster.wait_until_settled();
    cluster.wait(1_000);
    accept_losses(&mut cluster, &nodes[1..]);
    assert!(before < next_token(&mut cluster, nodes[1]));
}

#[test]
fn new_owner_of_lost_key_assigns_no_fencing_token_in_switched_phase() {
    let (mut cluster, nodes) = with_replicas(1);
    let before = next_token(&mut cluster, nodes[0]);
    leave_and_wipe(&mut cluster, &nodes);
    while cluster.config().phase == Phase::Moving {
        cluster.world.step();
    }
    let floor = version_floor(&cluster);
    // Pausing the leaving node holds the ring change in `Switched`.
    cluster.world.pause(nodes[0]);
    cluster.wait(50);
    let serial = start_put(&mut cluster, nodes[1]);
    cluster.wait(50);
    cluster.world.resume(nodes[0]);
    assert!(matches!(cluster.await_admin(serial), Some(Response::Error(_))));
    assert!(Some(before) < floor, "{floor:?}");
}

/// The node that proposes the switch cannot know whether an old owner has just lost its disk.
#[test]
fn switch_of_rings_raises_version_floor_without_known_loss() {
    let (mut cluster, nodes) = with_replicas(1);
    let before = next_token(&mut cluster, nodes[0]);
    let digest = cluster.stage(nodes[1], &[(NodeChange::Leave, nodes[0])]);
    cluster.world.crash(nodes[0], None);
    cluster.ring_request(nodes[1], commit(&digest)).expect("a commit");
    cluster.world.start(nodes[0]);
    while cluster.config().phase == Phase::Moving {
        cluster.world.step();
    }
    let floor = version_floor(&cluster);
    assert!(Some(before) < floor, "{floor:?}");
}

#[test]
fn recreated_bucket_matches_no_old_cursor_context_or_version() {
    let mut cluster = TestCluster::new(57);
    cluster.fill_bucket(0, BUCKET, 3, 3);
    let before = put(&mut cluster, 0);
    let list = |cursor| {
        Request::Keys(KeysRequest {
            bucket: BUCKET.to_owned(),
            cursor,
            limit: 1,
            timeout_ms: TIMEOUT_MS,
            ..KeysRequest::default()
        })
    };
    let Some(Response::Keys(page)) = cluster.request(0, list(Bytes::new()), TIMEOUT_MS) else {
        panic!("no page");
    };
    let drop = cluster.start_bucket(0, BucketChange::Drop.for_bucket(BUCKET));
    cluster.await_bucket(drop).expect("a drop");
    cluster.fill_bucket(0, BUCKET, 3, 0);

    let rest = cluster.request(0, list(page.cursor.expect("more keys")), TIMEOUT_MS);
    assert!(
        matches!(rest, Some(Response::Error(error)) if error.code == ErrorCode::InvalidArgument)
    );
    let get = GetRequest { bucket: BUCKET.to_owned(), key: KEY.into(), ..GetRequest::default() };
    let wait = WaitRequest {
        watched: WatchedRead::Key { get, unless: Some(before.context) },
        wait_ms: 100,
        timeout_ms: TIMEOUT_MS,
    };
    let response = cluster.request(0, Request::Wait(Box::new(wait)), TIMEOUT_MS);
    assert!(matches!(response, Some(Response::Got(got)) if got.siblings.is_empty()));
    assert!(before.version < put(&mut cluster, 0).version);
}

#[test]
fn owner_that_missed_bucket_drop_does_not_reuse_old_versions() {
    let (mut cluster, nodes) = with_replicas(1);
    let before = next_token(&mut cluster, nodes[0]);
    // A full disk keeps the owner from storing new configurations, so it misses the drop.
    cluster.world.processes[nodes[0]].disk.set_full(true);
    for change in [
        BucketChange::Drop,
        BucketChange::Create(BucketOptions {
            mode: Some(Mode::Strong),
            n: Some(1),
            ..BucketOptions::default()
        }),
    ] {
        let pending = cluster.start_bucket(nodes[1], change.for_bucket(BUCKET));
        cluster.await_bucket(pending).expect_err("the owner does not confirm it");
    }
    cluster.world.processes[nodes[0]].disk.set_full(false);
    assert!(before + 1 < next_token(&mut cluster, nodes[1]));
}
