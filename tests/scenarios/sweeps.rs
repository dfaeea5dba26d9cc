//! The reads of backups and exports: they find every acknowledged write, or fail.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use quorate_sim::{
    Options,
    options::SiteOptions,
    test_cluster::{
        TestCluster,
        admin::{NodeChange, commit},
    },
};
use quorate_wire::{
    BucketChange, BucketOptions, Coverage, ErrorBody, ErrorCode, GetRequest, KeysRequest, Request,
    Response, WriteRequest,
};

const KEYS: usize = 40;
const TIMEOUT_MS: u32 = 3_000;

/// Returns a cluster with the bucket "b", which has R=1 and W=2. Anti-entropy does not help.
fn with_bucket(mut options: Options) -> TestCluster {
    options.anti_entropy.interval = Duration::from_hours(1);
    let mut cluster = TestCluster::with_options(options);
    let settings =
        BucketOptions { r: Some(1), w: Some(2), sloppy: Some(true), ..BucketOptions::default() };
    let created = cluster.start_bucket(0, BucketChange::Create(settings).for_bucket("b"));
    cluster.await_bucket(created).unwrap();
    cluster.wait(2_000);
    cluster
}

fn call(cluster: &mut TestCluster, node: usize, request: Request) -> Result<Response, ErrorBody> {
    let response = cluster.request(node, request, TIMEOUT_MS).expect("a response");
    if let Response::Error(error) = response { Err(error) } else { Ok(response) }
}

fn fill(cluster: &mut TestCluster, node: usize) {
    for key in 0..KEYS {
        let put = WriteRequest {
            bucket: "b".to_owned(),
            key: key.to_string().into(),
            value: Some("v".into()),
            op_id: Bytes::copy_from_slice(&(key as u128).to_be_bytes()),
            timeout_ms: TIMEOUT_MS,
            ..WriteRequest::default()
        };
        call(cluster, node, Request::Put(put)).unwrap();
    }
}

fn kill(cluster: &mut TestCluster, nodes: &[usize]) {
    for &node in nodes {
        cluster.world.crash(node, None);
    }
    cluster.wait(10_000);
}

/// Reads the bucket as a backup does, in small pages. Returns the number of keys that have their value.
fn scan(
    cluster: &mut TestCluster,
    node: usize,
    coverage: Option<Coverage>,
    values: bool,
) -> Result<usize, ErrorBody> {
    let mut found = BTreeSet::new();
    let mut next = Some(Bytes::new());
    while let Some(cursor) = next {
        let (bucket, timeout_ms) = ("b".to_owned(), TIMEOUT_MS);
        let keys = KeysRequest {
            bucket,
            cursor,
            limit: 3,
            values,
            coverage,
            timeout_ms,
            ..KeysRequest::default()
        };
        let Response::Keys(page) = call(cluster, node, Request::Keys(keys))? else {
            panic!("not the response to a listing");
        };
        next = page.cursor;
        for item in page.items {
            let (bucket, key) = ("b".to_owned(), item.key.clone());
            let get = GetRequest { bucket, key, coverage, timeout_ms, ..GetRequest::default() };
            let siblings = match item.values {
                Some(listed) => listed.siblings,
                None if let Response::Got(got) = call(cluster, node, Request::Get(get))? => {
                    got.siblings
                }
                None => panic!("not the response to a get"),
            };
            if siblings.iter().any(|version| version.value == Some("v".into())) {
                assert!(found.insert(item.key), "a key is listed once");
            }
        }
    }
    Ok(found.len())
}

fn assert_complete(cluster: &mut TestCluster, node: usize) {
    for values in [true, false] {
        assert_eq!(scan(cluster, node, Some(Coverage::Complete), values), Ok(KEYS));
    }
}

fn assert_not_complete(cluster: &mut TestCluster, node: usize) {
    let error = scan(cluster, node, Some(Coverage::Complete), true).unwrap_err();
    assert_eq!(error.code, ErrorCode::Unavailable);
    assert!(error.message.contains("only copies of acknowledged writes"), "{error}");
}

#[test]
fn sweep_finds_writes_that_only_hints_have_and_fails_without_w_nodes() {
    let mut cluster = with_bucket(Options::fault_free(1));
    for node in [0, 1] {
        cluster.world.processes[node].disk.set_full(true);
    }
    fill(&mut cluster, 2);
    kill(&mut cluster, &[2]);
    assert!(scan(&mut cluster, 0, None, true).unwrap() < KEYS, "no reachable owner has some keys");
    assert_complete(&mut cluster, 0);

    kill(&mut cluster, &[1]);
    assert_not_complete(&mut cluster, 0);
    assert_eq!(scan(&mut cluster, 0, Some(Coverage::MajoritySide), true), Ok(KEYS));

    kill(&mut cluster, &[0]);
    assert!(scan(&mut cluster, 3, Some(Coverage::MajoritySide), true).is_err());
    assert_eq!(scan(&mut cluster, 3, Some(Coverage::AnySide), true), Ok(KEYS));
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn sweep_misses_nothing_while_hints_are_delivered_and_ring_changes() {
    let mut options = Options::fault_free(2);
    options.spare = 1;
    let mut cluster = with_bucket(options);
    kill(&mut cluster, &[0, 1, 2]);
    fill(&mut cluster, 3);
    for node in [0, 1, 2] {
        cluster.world.start(node);
    }
    let mut complete = 0;
    while complete < 3 {
        match scan(&mut cluster, 3, Some(Coverage::Complete), true) {
            Ok(keys) => {
                assert_eq!(keys, KEYS);
                complete += 1;
            }
            Err(_) => cluster.wait(5),
        }
        assert!(cluster.world.now < 120_000_000_000, "the nodes are back");
    }
    cluster.wait(10_000);
    let digest = cluster.stage(3, &[(NodeChange::Join, 5), (NodeChange::Leave, 4)]);
    cluster.ring_request(3, commit(&digest)).unwrap();
    while !cluster.is_settled() {
        assert_complete(&mut cluster, 3);
        cluster.wait(200);
    }
    kill(&mut cluster, &[0, 4]);
    assert_complete(&mut cluster, 3);
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn sweep_reads_all_sites_and_tolerates_one_node_in_each() {
    let mut options = Options::fault_free(3);
    options.sites = SiteOptions::of(&[3, 3], "eu=3,us=3", "eu=3");
    options.nodes = 6;
    let mut cluster = with_bucket(options);
    cluster.world.cut_site(0, true, true);
    fill(&mut cluster, 3);
    kill(&mut cluster, &[2, 3]);
    assert_not_complete(&mut cluster, 0);
    cluster.world.network.heal();
    let healed = cluster.world.now;
    let keys = loop {
        if let Ok(keys) = scan(&mut cluster, 0, Some(Coverage::Complete), true) {
            break keys;
        }
        assert!(cluster.world.now < healed + 60_000_000_000, "the sites are connected again");
        cluster.wait(50);
    };
    assert_eq!(keys, KEYS);
}
