//! The cost of a query or repair depends on the items requested or differing, not on the collection's size.

use std::time::Duration;

use bytes::Bytes;
use quorate_runtime::effect::observability_event::CoveragePoint;
use quorate_sim::{Options, oracle::merkle, test_cluster::TestCluster};
use quorate_wire::{
    QueryRange, QueryReply, QueryRequest, QuerySource, Request, Response, WaitRequest, WatchedRead,
};

const ITEMS: u32 = 600;
const SUBRANGE_RECORDS: usize = 16;

/// Returns a cluster in which all owners have the items of one collection.
fn with_collection(mut options: Options) -> TestCluster {
    options.workload.keys = ITEMS as usize;
    options.data.collections = 1;
    options.limits.subrange_records = SUBRANGE_RECORDS;
    let mut cluster = TestCluster::with_options(options);
    for item in 0..ITEMS {
        cluster.put(cluster.owner(item, 0), item, None);
    }
    cluster.wait(60_000);
    cluster
}

/// Returns the numbers of the items, in the order of their sort keys.
fn items_by_sort_key(cluster: &TestCluster) -> Vec<u32> {
    let mut items: Vec<u32> = (0..ITEMS).collect();
    items.sort_by_key(|item| cluster.world.workload.name(*item).sort);
    items
}

fn query(cluster: &TestCluster, reverse: bool, limit: u32) -> QueryRequest {
    QueryRequest {
        bucket: cluster.world.options.bucket().to_owned(),
        source: QuerySource::Items(cluster.world.workload.name(0).key),
        range: QueryRange::default(),
        reverse,
        cursor: Bytes::new(),
        limit,
        r: None,
        timeout_ms: 5_000,
    }
}

/// Returns the first page of the collection, and how many rows its owners have sent for it.
fn first_page(cluster: &mut TestCluster, reverse: bool, limit: u32) -> (QueryReply, usize) {
    let request = Request::Query(query(cluster, reverse, limit));
    let before = cluster.world.queries.rows;
    let response = cluster.request(cluster.owner(0, 0), request, 5_000);
    let Some(Response::Query(page)) = response else {
        panic!("{response:?}");
    };
    (page, cluster.world.queries.rows - before)
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn query_reads_only_limit_rows_per_owner_in_both_directions() {
    let mut cluster = with_collection(Options::fault_free(1));
    let items = items_by_sort_key(&cluster);
    for (reverse, first) in [(false, items[0]), (true, items[items.len() - 1])] {
        let (page, rows) = first_page(&mut cluster, reverse, 20);
        assert_eq!((page.items.len(), page.examined), (20, 20));
        assert_eq!(page.items[0].sort, cluster.world.workload.name(first).sort);
        assert!(rows <= 2 * 20, "{rows} rows");
    }
    cluster.finish();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn query_skips_deletes_missed_by_one_owner() {
    let mut cluster = with_collection(Options::fault_free(2));
    let items = items_by_sort_key(&cluster);
    let behind = cluster.owner(0, 0);
    let other = cluster.owner(0, 1);
    let old: Vec<_> =
        items[..30].iter().map(|item| cluster.world.stored_record(behind, *item)).collect();
    for item in &items[..30] {
        let seen = cluster.get(other, *item, 2).context();
        cluster.delete(other, *item, seen);
    }
    cluster.wait(100);
    for (item, old) in items.iter().zip(old) {
        cluster.world.revert_record(behind, *item, old.expect("all owners had it"));
    }
    let (page, _) = first_page(&mut cluster, false, 5);
    assert_eq!((page.items.len(), page.examined), (5, 35));
    assert_eq!(page.items[0].sort, cluster.world.workload.name(items[30]).sort);
    cluster.finish();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn query_includes_items_missing_on_one_owner() {
    let mut cluster = with_collection(Options::fault_free(5));
    let items = items_by_sort_key(&cluster);
    let behind = cluster.owner(0, 0);
    for item in &items[..3] {
        let seen = cluster.get(behind, *item, 2).context();
        cluster.delete(behind, *item, seen);
    }
    cluster.wait(100);
    for item in &items[..30] {
        assert!(cluster.world.lose_record(behind, *item));
    }
    let (page, _) = first_page(&mut cluster, false, 5);
    let sorts = items[3..8].iter().map(|item| cluster.world.workload.name(*item).sort);
    assert!(page.items.into_iter().map(|item| item.sort).eq(sorts));
}

/// Returns a cluster whose collection has one live item, followed by many pages of tombstones.
fn with_drained_queue(mut options: Options) -> TestCluster {
    options.limits.query_records_max = 20;
    options.limits.tombstone_age = Duration::from_hours(1);
    let mut cluster = with_collection(options);
    let owner = cluster.owner(0, 0);
    for item in items_by_sort_key(&cluster).into_iter().skip(1) {
        let seen = cluster.get(owner, item, 2).context();
        cluster.delete(owner, item, seen);
    }
    cluster
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn prefix_waiter_wakes_on_matching_item() {
    let mut cluster = with_collection(Options::fault_free(5));
    let item = items_by_sort_key(&cluster)[7];
    let owner = cluster.owner(0, 0);
    let mut query = query(&cluster, false, 2);
    query.range.prefix = Some(cluster.world.workload.name(item).sort);
    let Some(Response::Query(seen)) = cluster.request(owner, Request::Query(query.clone()), 1_000)
    else {
        panic!("no page");
    };
    let watched = WatchedRead::Items { query, unless: seen.digest };
    let request = WaitRequest { watched, wait_ms: 4_000, timeout_ms: 9_000 };
    let waiter = cluster.start_admin(owner, Request::Wait(Box::new(request)), 9_000);
    cluster.wait(500);
    cluster.put(owner, item, None);
    let response = cluster.await_admin(waiter);
    assert!(matches!(response, Some(Response::Query(_))), "{response:?}");
}

/// Waits up to half of `timeout_ms` for the first two items to change. Returns `None` if they do not.
fn wait_for_change(
    cluster: &mut TestCluster,
    seen: &QueryReply,
    timeout_ms: u32,
) -> Option<QueryReply> {
    let request = Request::Wait(Box::new(WaitRequest {
        watched: WatchedRead::Items { query: query(cluster, false, 2), unless: seen.digest },
        wait_ms: timeout_ms / 2,
        timeout_ms,
    }));
    match cluster.request(cluster.owner(0, 0), request, 9_000) {
        Some(Response::Query(page)) => Some(page),
        Some(Response::Unchanged) => None,
        other => panic!("{other:?}"),
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn waiter_sees_item_after_many_pages_of_tombstones() {
    let mut cluster = with_drained_queue(Options::fault_free(7));
    let (short, _) = first_page(&mut cluster, false, 2);
    assert!(short.items.len() == 1 && short.cursor.is_some());
    assert_eq!(wait_for_change(&mut cluster, &short, 2_000), None);
    let late = items_by_sort_key(&cluster)[500];
    cluster.put(cluster.owner(0, 1), late, None);
    let full = wait_for_change(&mut cluster, &short, 2_000).expect("an item has come");
    assert_eq!(full.items[0].sort, short.items[0].sort);
    assert_eq!(full.items[1].sort, cluster.world.workload.name(late).sort);
    assert_eq!(full.examined, 501);
    assert_eq!(wait_for_change(&mut cluster, &full, 2_000), None);
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn waiter_gets_cursor_if_tombstone_scan_times_out() {
    let mut options = Options::fault_free(8);
    options.disk.read_mean = 10_000_000;
    let mut cluster = with_drained_queue(options);
    let (short, _) = first_page(&mut cluster, false, 2);
    let part = wait_for_change(&mut cluster, &short, 600).expect("the rest is unknown");
    assert!(part.cursor.is_some() && short.examined < part.examined);
}

/// Drops an item from one owner's disk, and waits until it is repaired. Calls `watch` every 100 ms.
fn lose_until_repaired(
    cluster: &mut TestCluster,
    position: usize,
    item: u32,
    mut watch: impl FnMut(&TestCluster),
) {
    let victim = cluster.owner(item, position);
    assert!(cluster.world.lose_record(victim, item));
    let is_repaired = (0..6_000).any(|_| {
        cluster.wait(100);
        watch(cluster);
        cluster.world.stored_record(victim, item).is_some()
            && merkle::disagreement(&cluster.world.processes).is_none()
    });
    assert!(is_repaired, "owner {position} still lacks item {item}");
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn postponed_repair_of_large_collection_is_reported_as_difference() {
    let mut options = Options::fault_free(4);
    options.disk.read_mean = 50_000_000;
    let mut cluster = with_collection(options);
    let mut has_reported = false;
    for _ in 0..4 {
        lose_until_repaired(&mut cluster, 0, 300, |cluster| {
            let nodes =
                cluster.world.processes.iter().filter_map(|process| process.machine.as_ref());
            let mut pairs = nodes.flat_map(|node| node.state_view().peer_sync_reports());
            has_reported |=
                pairs.any(|pair| pair.last_error.contains("a large collection differs"));
        });
    }
    assert!(
        has_reported
            && (0..5).any(|node| cluster.has_reached(node, CoveragePoint::WideLeafSkipped))
    );
    cluster.finish();
}

/// A backoff that counted the hang would last 20 times as long as the hang. The test allows only 10 times.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn hanging_read_during_leaf_scan_does_not_delay_next_repair() {
    let mut cluster = with_collection(Options::fault_free(6));
    let [victim, other, third] = [0, 1, 2].map(|position| cluster.owner(0, position));
    // Leave only one pair of replicas, so that no other pair can do the repair while this one backs off.
    cluster.world.crash(third, None);
    cluster.world.events = Some(Vec::new());
    assert!(cluster.world.lose_record(victim, 300));
    let until = cluster.world.now + 600_000_000_000;
    let leader = loop {
        cluster.world.step();
        assert!(cluster.world.now < until, "no leaf was walked");
        let has_walked = |node: &usize| cluster.has_reached(*node, CoveragePoint::WideLeafCompared);
        if let Some(leader) = [victim, other].into_iter().find(has_walked) {
            break leader;
        }
        cluster.world.events = Some(Vec::new());
    };
    cluster.world.hang_reads(leader);
    cluster.wait(60_000);
    assert!(cluster.world.stored_record(victim, 300).is_none(), "the walk hangs");
    cluster.world.resume_reads(leader);
    cluster.wait(10_000);
    assert!(cluster.world.stored_record(victim, 300).is_some());
    assert!(cluster.world.lose_record(victim, 301));
    let is_repaired = (0..600).any(|_| {
        cluster.wait(1_000);
        cluster.world.stored_record(victim, 301).is_some()
    });
    assert!(is_repaired, "the leaf still backs off");
    cluster.world.start(third);
    cluster.finish();
}

/// The node that leads a comparison derives the subranges from its own records. Each owner in turn therefore
/// loses a middle item, and the last item, which lies beyond all of that owner's subranges.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn missing_item_is_repaired_without_listing_whole_collection() {
    let mut cluster = with_collection(Options::fault_free(3));
    let items = items_by_sort_key(&cluster);
    for (position, item) in
        (0..3).flat_map(|position| [(position, items[300]), (position, items[items.len() - 1])])
    {
        let before = cluster.world.queries.leaf_keys;
        lose_until_repaired(&mut cluster, position, item, |_| {});
        let listed = cluster.world.queries.leaf_keys - before;
        assert!(listed <= 16 * SUBRANGE_RECORDS, "{listed} keys were listed");
    }
    assert!((0..5).any(|node| cluster.has_reached(node, CoveragePoint::WideLeafCompared)));
    cluster.finish();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn missed_write_is_repaired_after_restart_without_full_scan() {
    const MANY_ITEMS: u32 = 8_000;
    let mut options = Options::fault_free(9);
    options.workload.keys = MANY_ITEMS as usize;
    options.data.collections = 1;
    options.limits.subrange_records = SUBRANGE_RECORDS;
    options.anti_entropy.audit_pause = Duration::from_hours(1_000);
    let mut cluster = TestCluster::with_options(options);
    let owners = [0, 1, 2].map(|position| cluster.owner(0, position));
    for item in 3..MANY_ITEMS {
        cluster.put(owners[0], item, None);
    }
    cluster.wait(30_000);
    let read =
        |cluster: &TestCluster| owners.map(|node| cluster.world.processes[node].disk.values_read);
    for (item, at) in (0..).zip(0..3) {
        cluster.world.crash(owners[at], None);
        cluster.put(owners[(at + 1) % 3], item, None);
        cluster.wait(20_000);
        let before = read(&cluster);
        cluster.world.start(owners[at]);
        cluster.wait(30_000);
        assert!(cluster.world.stored_record(owners[at], item).is_some());
        for (after, before) in read(&cluster).into_iter().zip(before) {
            assert!(after - before < MANY_ITEMS as usize / 3, "{} reads", after - before);
        }
    }
}
