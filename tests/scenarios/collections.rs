//! The work for a collection follows what is asked or what differs, not the size of the collection.

use std::time::Duration;

use bytes::Bytes;
use quorate_core::effect::event::Mark;
use quorate_sim::{Options, oracle::merkle, story::Story};
use quorate_wire::{
    QueryReply, QueryRequest, QueryRange, Request, Response, QuerySource, WaitRequest, WatchedRead,
};

const ITEMS: u32 = 600;
const SECTION_RECORDS: usize = 16;

/// Returns a cluster in which all owners have the items of one collection.
fn with_collection(mut options: Options) -> Story {
    options.workload.keys = ITEMS as usize;
    options.data.collections = 1;
    options.limits.chunk_records = SECTION_RECORDS;
    let mut story = Story::with(options);
    for item in 0..ITEMS {
        story.put(story.owner(item, 0), item, None);
    }
    story.wait(60_000);
    story
}

/// Returns the numbers of the items, in the order of their sort keys.
fn items_by_sort_key(story: &Story) -> Vec<u32> {
    let mut items: Vec<u32> = (0..ITEMS).collect();
    items.sort_by_key(|item| story.world.workload.name(*item).sort);
    items
}

fn query(story: &Story, reverse: bool, limit: u32) -> QueryRequest {
    QueryRequest {
        bucket: story.world.options.bucket().to_owned(),
        source: QuerySource::Items(story.world.workload.name(0).key),
        range: QueryRange::default(),
        reverse,
        cursor: Bytes::new(),
        limit,
        r: None,
        timeout_ms: 5_000,
    }
}

/// Returns the first page of the collection, and how many rows its owners have sent for it.
fn first_page(story: &mut Story, reverse: bool, limit: u32) -> (QueryReply, usize) {
    let request = Request::Query(query(story, reverse, limit));
    let before = story.world.queries.rows;
    let response = story.request(story.owner(0, 0), request, 5_000);
    let Some(Response::Query(page)) = response else {
        panic!("{response:?}");
    };
    (page, story.world.queries.rows - before)
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn twenty_items_from_either_end_cost_twenty_rows_of_each_owner() {
    let mut story = with_collection(Options::fault_free(1));
    let items = items_by_sort_key(&story);
    for (reverse, first) in [(false, items[0]), (true, items[items.len() - 1])] {
        let (page, rows) = first_page(&mut story, reverse, 20);
        assert_eq!((page.items.len(), page.examined), (20, 20));
        assert_eq!(page.items[0].sort, story.world.workload.name(first).sort);
        assert!(rows <= 2 * 20, "{rows} rows");
    }
    story.end();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn deletes_that_one_owner_has_missed_neither_show_nor_end_a_page() {
    let mut story = with_collection(Options::fault_free(2));
    let items = items_by_sort_key(&story);
    let behind = story.owner(0, 0);
    let other = story.owner(0, 1);
    let old: Vec<_> = items[..30]
        .iter()
        .map(|item| story.world.stored_record(behind, *item))
        .collect();
    for item in &items[..30] {
        let seen = story.get(other, *item, 2).context();
        story.delete(other, *item, seen);
    }
    story.wait(100);
    for (item, old) in items.iter().zip(old) {
        story
            .world
            .revert_record(behind, *item, old.expect("all owners had it"));
    }
    let (page, _) = first_page(&mut story, false, 5);
    assert_eq!((page.items.len(), page.examined), (5, 35));
    assert_eq!(
        page.items[0].sort,
        story.world.workload.name(items[30]).sort
    );
    story.end();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn an_owner_that_lacks_items_does_not_carry_a_page_past_them() {
    let mut story = with_collection(Options::fault_free(5));
    let items = items_by_sort_key(&story);
    let behind = story.owner(0, 0);
    for item in &items[..3] {
        let seen = story.get(behind, *item, 2).context();
        story.delete(behind, *item, seen);
    }
    story.wait(100);
    for item in &items[..30] {
        assert!(story.world.lose_record(behind, *item));
    }
    let (page, _) = first_page(&mut story, false, 5);
    let sorts = items[3..8]
        .iter()
        .map(|item| story.world.workload.name(*item).sort);
    assert!(page.items.into_iter().map(|item| item.sort).eq(sorts));
}

/// Returns a collection whose first item is followed by deleted ones only, which fill many pages.
fn with_drained_queue(mut options: Options) -> Story {
    options.limits.query_records_max = 20;
    options.limits.tombstone_age = Duration::from_hours(1);
    let mut story = with_collection(options);
    let owner = story.owner(0, 0);
    for item in items_by_sort_key(&story).into_iter().skip(1) {
        let seen = story.get(owner, item, 2).context();
        story.delete(owner, item, seen);
    }
    story
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn a_waiter_for_a_prefix_is_woken_by_its_item() {
    let mut story = with_collection(Options::fault_free(5));
    let item = items_by_sort_key(&story)[7];
    let owner = story.owner(0, 0);
    let mut query = query(&story, false, 2);
    query.range.prefix = Some(story.world.workload.name(item).sort);
    let Some(Response::Query(seen)) = story.request(owner, Request::Query(query.clone()), 1_000) else {
        panic!("no page");
    };
    let watched = WatchedRead::Items {
        query,
        unless: seen.digest,
    };
    let request = WaitRequest {
        watched,
        wait_ms: 4_000,
        timeout_ms: 9_000,
    };
    let waiter = story.start_admin(owner, Request::Wait(Box::new(request)), 9_000);
    story.wait(500);
    story.put(owner, item, None);
    let response = story.await_admin(waiter);
    assert!(matches!(response, Some(Response::Query(_))), "{response:?}");
}

/// Waits for a change of the first two items, for half of `timeout_ms`. `None` if there is none.
fn wait_for_change(story: &mut Story, seen: &QueryReply, timeout_ms: u32) -> Option<QueryReply> {
    let request = Request::Wait(Box::new(WaitRequest {
        watched: WatchedRead::Items {
            query: query(story, false, 2),
            unless: seen.digest,
        },
        wait_ms: timeout_ms / 2,
        timeout_ms,
    }));
    match story.request(story.owner(0, 0), request, 9_000) {
        Some(Response::Query(page)) => Some(page),
        Some(Response::Unchanged) => None,
        other => panic!("{other:?}"),
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn a_waiter_sees_an_item_behind_many_pages_of_deleted_ones() {
    let mut story = with_drained_queue(Options::fault_free(7));
    let (short, _) = first_page(&mut story, false, 2);
    assert!(short.items.len() == 1 && short.cursor.is_some());
    assert_eq!(wait_for_change(&mut story, &short, 2_000), None);
    let late = items_by_sort_key(&story)[500];
    story.put(story.owner(0, 1), late, None);
    let full = wait_for_change(&mut story, &short, 2_000).expect("an item has come");
    assert_eq!(full.items[0].sort, short.items[0].sort);
    assert_eq!(full.items[1].sort, story.world.workload.name(late).sort);
    assert_eq!(full.examined, 501);
    assert_eq!(wait_for_change(&mut story, &full, 2_000), None);
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn a_waiter_that_has_no_time_for_all_deleted_items_gets_a_cursor() {
    let mut options = Options::fault_free(8);
    options.disk.read_mean = 10_000_000;
    let mut story = with_drained_queue(options);
    let (short, _) = first_page(&mut story, false, 2);
    let part = wait_for_change(&mut story, &short, 600).expect("the rest is unknown");
    assert!(part.cursor.is_some() && short.examined < part.examined);
}

/// Takes an item from one of its owners, and waits until it is back. `watch` looks ten times a second.
fn lose_until_repaired(
    story: &mut Story,
    position: usize,
    item: u32,
    mut watch: impl FnMut(&Story),
) {
    let victim = story.owner(item, position);
    assert!(story.world.lose_record(victim, item));
    let is_repaired = (0..6_000).any(|_| {
        story.wait(100);
        watch(story);
        story.world.stored_record(victim, item).is_some()
            && merkle::disagreement(&story.world.processes).is_none()
    });
    assert!(is_repaired, "owner {position} still lacks item {item}");
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn a_pair_does_not_count_as_agreed_while_a_leaf_that_differs_backs_off() {
    let mut options = Options::fault_free(4);
    options.disk.read_mean = 50_000_000;
    let mut story = with_collection(options);
    let mut has_reported = false;
    for _ in 0..4 {
        lose_until_repaired(&mut story, 0, 300, |story| {
            let nodes = story
                .world
                .processes
                .iter()
                .filter_map(|process| process.machine.as_ref());
            let mut pairs = nodes.flat_map(|node| node.view().pair_reports());
            has_reported |= pairs.any(|pair| pair.trouble.contains("a large collection differs"));
        });
    }
    assert!(has_reported && (0..5).any(|node| story.has_reached(node, Mark::WideLeafSkipped)));
    story.end();
}

/// The second repair gets ten times as long as the hang, and a rest by the whole hang would be twenty times.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn a_read_that_hangs_during_a_walk_does_not_delay_the_next_repair() {
    let mut story = with_collection(Options::fault_free(6));
    let [victim, other, third] = [0, 1, 2].map(|position| story.owner(0, position));
    // Only one pair is left, so no other comparison repairs what this one leaves alone.
    story.world.crash(third, None);
    story.world.events = Some(Vec::new());
    assert!(story.world.lose_record(victim, 300));
    let until = story.world.now + 600_000_000_000;
    let leader = loop {
        story.world.step();
        assert!(story.world.now < until, "no leaf was walked");
        let has_walked = |node: &usize| story.has_reached(*node, Mark::WideLeafCompared);
        if let Some(leader) = [victim, other].into_iter().find(has_walked) {
            break leader;
        }
        story.world.events = Some(Vec::new());
    };
    story.world.hang_reads(leader);
    story.wait(60_000);
    assert!(story.world.stored_record(victim, 300).is_none(), "the walk hangs");
    story.world.resume_reads(leader);
    story.wait(10_000);
    assert!(story.world.stored_record(victim, 300).is_some());
    assert!(story.world.lose_record(victim, 301));
    let is_repaired = (0..600).any(|_| {
        story.wait(1_000);
        story.world.stored_record(victim, 301).is_some()
    });
    assert!(is_repaired, "the leaf still backs off");
    story.world.start(third);
    story.end();
}

/// The leader of a comparison cuts its own records into chunks. So each owner in turn lacks an item, and also
/// the last one, which lies behind all chunks.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn one_missing_item_is_repaired_without_listing_its_collection() {
    let mut story = with_collection(Options::fault_free(3));
    let items = items_by_sort_key(&story);
    for (position, item) in
        (0..3).flat_map(|position| [(position, items[300]), (position, items[items.len() - 1])])
    {
        let before = story.world.queries.leaf_keys;
        lose_until_repaired(&mut story, position, item, |_| {});
        let listed = story.world.queries.leaf_keys - before;
        assert!(listed <= 16 * SECTION_RECORDS, "{listed} keys were listed");
    }
    assert!((0..5).any(|node| story.has_reached(node, Mark::WideLeafCompared)));
    story.end();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn a_missed_write_is_repaired_without_reading_its_collection_also_after_a_restart() {
    const MANY_ITEMS: u32 = 8_000;
    let mut options = Options::fault_free(9);
    options.workload.keys = MANY_ITEMS as usize;
    options.data.collections = 1;
    options.limits.chunk_records = SECTION_RECORDS;
    options.anti_entropy.audit_pause = Duration::from_hours(1_000);
    let mut story = Story::with(options);
    let owners = [0, 1, 2].map(|position| story.owner(0, position));
    for item in 3..MANY_ITEMS {
        story.put(owners[0], item, None);
    }
    story.wait(30_000);
    let read = |story: &Story| owners.map(|node| story.world.processes[node].disk.values_read);
    for (item, at) in (0..).zip(0..3) {
        story.world.crash(owners[at], None);
        story.put(owners[(at + 1) % 3], item, None);
        story.wait(20_000);
        let before = read(&story);
        story.world.start(owners[at]);
        story.wait(30_000);
        assert!(story.world.stored_record(owners[at], item).is_some());
        for (after, before) in read(&story).into_iter().zip(before) {
            assert!(
                after - before < MANY_ITEMS as usize / 3,
                "{} reads",
                after - before
            );
        }
    }
}
