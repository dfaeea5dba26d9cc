//! Fencing tokens rise, and saved tags and cursors do not match, where the history of a bucket breaks.

use bytes::Bytes;
use quorate_ring::{Phase, Placement, Token};
use quorate_sim::{
    Options,
    options::SiteOptions,
    story::{
        Story,
        admin::{NodeChange, commit},
    },
    world::key_layout::TOKEN_SEED,
};
use quorate_store::memory::DiskImage;
use quorate_wire::{
    BucketChange, BucketOptions, ErrorCode, GetRequest, KeysRequest, Mode, Request, Response,
    RingRequest, WaitRequest, WatchedRead, WriteReply, WriteRequest,
};

const BUCKET: &str = "b0";
const KEY: &str = "lock";
const TIMEOUT_MS: u32 = 5_000;

fn put(story: &mut Story, node: usize) -> WriteReply {
    let put = Request::Put(WriteRequest {
        bucket: BUCKET.to_owned(),
        key: KEY.into(),
        value: Some(Bytes::new()),
        op_id: Bytes::copy_from_slice(&u128::from(story.world.now).to_be_bytes()),
        timeout_ms: TIMEOUT_MS,
        ..WriteRequest::default()
    });
    match story.request(node, put, TIMEOUT_MS) {
        Some(Response::Written(reply)) => reply,
        other => panic!("{other:?}"),
    }
}

fn next_token(story: &mut Story, node: usize) -> u64 {
    put(story, node).version.expect("the key is strong")
}

/// Returns a cluster with a strong bucket of `n` replicas, and its nodes, the owners of the key first.
fn with_replicas(n: u8) -> (Story, Vec<usize>) {
    let mut story = Story::begin(57);
    story.fill_bucket(0, BUCKET, n, 0);
    let config = story.config();
    let owners = config.ring.owners(
        Token::of(TOKEN_SEED, BUCKET, KEY.as_bytes()),
        Placement::new(n),
    );
    let mut nodes: Vec<usize> = (0..5).collect();
    nodes.sort_by_key(|node| !owners.contains(&story.world.processes[*node].id));
    (story, nodes)
}

fn wipe(story: &mut Story, node: usize) {
    story.world.replace_directory(node, None, DiskImage::default());
    story.world.start(node);
}

#[test]
fn tokens_rise_when_a_home_site_is_cut_off_and_then_lost() {
    let mut options = Options::fault_free(57);
    options.nodes = 7;
    options.sites = SiteOptions::of(&[3, 3, 1], "eu=3,us=3", "us=3");
    options.sites.home_site_counts = vec!["eu=3,us=2".to_owned()];
    let mut story = Story::with(options);
    assert_eq!(next_token(&mut story, 0), 1);
    story.world.cut_site(0, true, true);
    story.wait(4_000);
    assert_eq!([(); 3].map(|()| next_token(&mut story, 0)), [2, 3, 4]);
    story.world.lose_site(0);
    story.world.heal_and_check().expect("the site is given up");
    let next = next_token(&mut story, 3);
    assert!(4 < next && next < 1 << 53, "{next}");
    assert_eq!(next_token(&mut story, 3), next + 1);
}

#[test]
fn tokens_rise_when_a_majority_is_rebuilt() {
    let (mut story, nodes) = with_replicas(3);
    // The survivor gets an old version. A key that it lacks would begin above the GC epoch anyway.
    next_token(&mut story, nodes[2]);
    story.wait(100);
    story.world.crash(nodes[2], None);
    story.wait(4_000);
    let before = next_token(&mut story, nodes[0]);
    wipe(&mut story, nodes[0]);
    wipe(&mut story, nodes[1]);
    story.wait(100);
    story.world.start(nodes[2]);
    story.wait(60_000);
    assert!(before < next_token(&mut story, nodes[2]));
}

#[test]
fn tokens_rise_through_a_forced_change() {
    let (mut story, nodes) = with_replicas(3);
    let before = next_token(&mut story, nodes[0]);
    let removals = [0, 1, 2].map(|position| (NodeChange::Remove, nodes[position]));
    for (_, node) in removals {
        story.world.crash(node, None);
    }
    story.wait(20_000);
    let digest = story.stage(nodes[3], &removals);
    let force = Some("simulated".to_owned());
    story
        .ring_request(nodes[3], RingRequest::Commit { digest, force })
        .expect("a commit");
    story.wait_until_settled();
    story.wait(5_000);
    assert!(before < next_token(&mut story, nodes[3]));
}

#[test]
fn tokens_rise_when_an_owner_loses_its_disk_while_it_leaves() {
    let (mut story, nodes) = with_replicas(1);
    let before = next_token(&mut story, nodes[0]);
    let digest = story.stage(nodes[1], &[(NodeChange::Leave, nodes[0])]);
    story.world.crash(nodes[0], None);
    story.ring_request(nodes[1], commit(&digest)).expect("a commit");
    assert_eq!(story.config().phase, Phase::Moving);
    wipe(&mut story, nodes[0]);
    story.wait_until_settled();
    assert!(before < next_token(&mut story, nodes[1]));
}

#[test]
fn nothing_that_was_saved_of_a_dropped_bucket_matches_its_successor() {
    let mut story = Story::begin(57);
    story.fill_bucket(0, BUCKET, 3, 3);
    let before = put(&mut story, 0);
    let list = |cursor| {
        Request::Keys(KeysRequest {
            bucket: BUCKET.to_owned(),
            cursor,
            limit: 1,
            timeout_ms: TIMEOUT_MS,
            ..KeysRequest::default()
        })
    };
    let Some(Response::Keys(page)) = story.request(0, list(Bytes::new()), TIMEOUT_MS) else {
        panic!("no page");
    };
    let drop = story.start_bucket(0, BucketChange::Drop.for_bucket(BUCKET));
    story.await_bucket(drop).expect("a drop");
    story.fill_bucket(0, BUCKET, 3, 0);

    let rest = story.request(0, list(page.cursor.expect("more keys")), TIMEOUT_MS);
    assert!(
        matches!(rest, Some(Response::Error(error)) if error.code == ErrorCode::InvalidArgument)
    );
    let get = GetRequest {
        bucket: BUCKET.to_owned(),
        key: KEY.into(),
        ..GetRequest::default()
    };
    let wait = WaitRequest {
        watched: WatchedRead::Key {
            get,
            unless: Some(before.context),
        },
        wait_ms: 100,
        timeout_ms: TIMEOUT_MS,
    };
    let response = story.request(0, Request::Wait(Box::new(wait)), TIMEOUT_MS);
    assert!(matches!(response, Some(Response::Got(got)) if got.siblings.is_empty()));
    assert!(before.version < put(&mut story, 0).version);
}

#[test]
fn an_owner_that_has_missed_a_drop_takes_no_write_for_the_successor() {
    let (mut story, nodes) = with_replicas(1);
    let before = next_token(&mut story, nodes[0]);
    // On a full disk, the owner cannot adopt a configuration.
    story.world.processes[nodes[0]].disk.set_full(true);
    for change in [
        BucketChange::Drop,
        BucketChange::Create(BucketOptions {
            mode: Some(Mode::Strong),
            n: Some(1),
            ..BucketOptions::default()
        }),
    ] {
        let pending = story.start_bucket(nodes[1], change.for_bucket(BUCKET));
        story
            .await_bucket(pending)
            .expect_err("the owner does not confirm it");
    }
    story.world.processes[nodes[0]].disk.set_full(false);
    assert!(before + 1 < next_token(&mut story, nodes[1]));
}
