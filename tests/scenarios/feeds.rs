//! Waiters, and consumers of a feed at the moments that few seeds reach.

use std::time::Duration;

use bytes::Bytes;
use quorate_core::storage::Table;
use quorate_ring::NodeUuid;
use quorate_sim::{Options, clients::workload::CallOutcome, story::Story};
use quorate_store::memory::DiskImage;
use quorate_wire::{
    BucketChange, BucketOptions, Condition, ErrorCode, FeedReply, FeedRequest, GetRequest, Request,
    Response, WaitRequest, WatchedRead, WriteRequest,
};

const KEY: u32 = 0;
const MS: u64 = 1_000_000;
const HOUR_MS: u64 = 3_600_000;

fn with_long_timeouts(seed: u64, feed_ms: u64) -> Story {
    let mut options = Options::fault_free(seed);
    options.workload.timeout = Duration::from_secs(10);
    options.data.feed_ms = feed_ms;
    options.limits.tombstone_age = Duration::from_secs(20);
    Story::with(options)
}

fn wait_request(story: &Story, bucket: &str, unless: Option<Bytes>) -> Request {
    let key = story.world.workload.name(KEY).key;
    let get = GetRequest {
        bucket: bucket.to_owned(),
        key,
        ..GetRequest::default()
    };
    Request::Wait(Box::new(WaitRequest {
        watched: WatchedRead::Key { get, unless },
        wait_ms: 5_000,
        timeout_ms: 9_000,
    }))
}

/// The write lands at every moment between a waiter's request and its first read.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn no_waiter_needs_its_five_seconds() {
    let mut story = with_long_timeouts(1, 0);
    let mut seen = story.put(story.owner(KEY, 0), KEY, None).1.context();
    for step in 0..300 {
        let op = story.prepare_write(KEY, false, Some(seen.clone()), Condition::None);
        let write = story.start_write(story.owner(KEY, step % 3), op);
        story
            .world
            .run_until(story.world.now + step as u64 * MS / 100);
        let began = story.world.now;
        let request = wait_request(&story, "default", Some(seen.context.clone()));
        let response = story.request(step % 5, request, 9_000);
        assert!(matches!(response, Some(Response::Got(_))), "{response:?}");
        assert!(story.world.now < began + 200 * MS, "step {step}");
        seen = story.await_result(write).context();
        story.wait(50);
    }
    let began = story.world.now;
    let request = wait_request(&story, "default", Some(seen.context));
    assert_eq!(story.request(0, request, 9_000), Some(Response::Unchanged));
    assert!(story.world.now >= began + 4_900 * MS);
    story.end();
}

#[test]
fn a_waiter_wakes_when_the_value_expires_and_only_once() {
    let mut story = with_long_timeouts(2, 0);
    let create = BucketChange::Create(BucketOptions::default()).for_bucket("leases");
    story.request(0, create.with_timeout(5_000), 5_000);
    let put = Request::Put(WriteRequest {
        bucket: "leases".to_owned(),
        key: story.world.workload.name(KEY).key,
        value: Some("held".into()),
        op_id: vec![1; 16].into(),
        ttl_ms: Some(2_000),
        timeout_ms: 5_000,
        ..WriteRequest::default()
    });
    let Some(Response::Written(written)) = story.request(0, put, 5_000) else {
        panic!("the put succeeds");
    };
    let began = story.world.now;
    let request = wait_request(&story, "leases", Some(written.context));
    let Some(Response::Got(got)) = story.request(1, request, 9_000) else {
        panic!("the expiry is a change");
    };
    assert!(got.siblings.is_empty() && story.world.now < began + 2_200 * MS);
    let again = wait_request(&story, "leases", got.context);
    assert_eq!(story.request(2, again, 9_000), Some(Response::Unchanged));
}

fn feed_request(cursor: &Bytes) -> FeedRequest {
    FeedRequest {
        bucket: "default".to_owned(),
        cursor: cursor.clone(),
        limit: 100,
        timeout_ms: 9_000,
        ..FeedRequest::default()
    }
}

fn read_page(story: &mut Story, node: usize, cursor: &Bytes) -> Result<FeedReply, ErrorCode> {
    let response = story.request(node, Request::Feed(feed_request(cursor)), 9_000);
    if let Some(Response::Error(error)) = &response {
        return Err(error.code);
    }
    let Some(Response::Feed(page)) = response else {
        panic!("{response:?}");
    };
    Ok(page)
}

/// Returns the cursor after a snapshot of one key.
fn snapshot_cursor(story: &mut Story) -> Bytes {
    story.put(story.owner(KEY, 0), KEY, None);
    story.wait(100);
    let Ok(first) = read_page(story, 0, &Bytes::new()) else {
        panic!("no snapshot")
    };
    assert!(
        first.changes.len() == 1 && first.snapshot_ends && first.current,
        "{first:?}"
    );
    first.cursor
}

#[test]
fn a_delete_is_handed_out_after_its_tombstone_was_collected() {
    let mut story = with_long_timeouts(3, HOUR_MS);
    let cursor = snapshot_cursor(&mut story);
    let seen = story.get(0, KEY, 2).context();
    story.delete(0, KEY, seen);
    story.wait(90_000);
    assert!((0..5).all(|node| story.world.stored_record(node, KEY).is_none()));
    let next = read_page(&mut story, 3, &cursor).unwrap();
    assert!(
        matches!(&next.changes[..], [only] if only.siblings.is_empty()),
        "{next:?}"
    );
}

#[test]
fn a_trim_voids_only_the_cursors_before_it_also_after_a_restart() {
    let mut story = with_long_timeouts(4, 5_000);
    let before = snapshot_cursor(&mut story);
    story.put(story.owner(KEY, 0), KEY, None);
    story.wait(100);
    let after = read_page(&mut story, 0, &before).unwrap().cursor;
    story.wait(10_000);
    for _ in 0..2 {
        assert_eq!(read_page(&mut story, 1, &before), Err(ErrorCode::Resync));
        assert!(read_page(&mut story, 1, &after).unwrap().current);
        for node in 0..5 {
            assert_eq!(
                story.world.processes[node]
                    .machine
                    .as_ref()
                    .unwrap()
                    .view()
                    .feed_log_stats(),
                (0, None)
            );
            story.world.crash(node, None);
            story.world.start(node);
        }
        story.wait(10_000);
    }
}

#[test]
fn a_feed_that_was_off_for_a_moment_voids_its_cursors() {
    let mut story = with_long_timeouts(5, HOUR_MS);
    let cursor = snapshot_cursor(&mut story);
    for (feed_ms, code) in [
        (0, ErrorCode::InvalidArgument),
        (HOUR_MS, ErrorCode::Resync),
    ] {
        let options = BucketOptions {
            feed_ms: Some(feed_ms),
            ..BucketOptions::default()
        };
        story.request(
            0,
            BucketChange::Set(options).for_bucket("default").with_timeout(5_000),
            5_000,
        );
        assert_eq!(read_page(&mut story, 1, &cursor), Err(code));
    }
}

#[test]
fn a_node_that_is_down_causes_no_rewind_and_no_wait() {
    let mut story = with_long_timeouts(6, HOUR_MS);
    let cursor = snapshot_cursor(&mut story);
    let [down, up] = [0, 1].map(|position| story.owner(KEY, position));
    story.world.crash(down, None);
    story.put(up, 1, None);
    let next = read_page(&mut story, up, &cursor).unwrap();
    assert_eq!(
        (next.changes.len(), next.current, next.silent.len()),
        (1, true, 1)
    );
    story.world.start(down);
    story.wait(20_000);
    let last = read_page(&mut story, down, &next.cursor).unwrap();
    assert!(
        last.changes.is_empty() && last.silent.is_empty(),
        "{last:?}"
    );
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn one_lost_disk_is_forgiven_and_two_unseen_ones_are_not() {
    let mut story = with_long_timeouts(7, HOUR_MS);
    let away = snapshot_cursor(&mut story);
    let mut cursor = away.clone();
    for node in [0, 1, 2] {
        story.world.replace_directory(node, None, DiskImage::default());
        story.world.start(node);
        story.wait(60_000);
        cursor = read_page(&mut story, 4, &cursor).unwrap().cursor;
        assert_eq!(read_page(&mut story, 4, &away).is_ok(), node == 0);
    }
}

#[test]
fn the_log_of_a_distant_member_is_followed() {
    let mut story = with_long_timeouts(8, HOUR_MS);
    let mut cursor = snapshot_cursor(&mut story);
    story.world.network.slow_down(Some(4), 100);
    // The nodes learn how far it is.
    for key in 0..40 {
        story.get(0, key % 3, 3);
        cursor = read_page(&mut story, 0, &cursor).unwrap().cursor;
    }
    assert_eq!(read_page(&mut story, 0, &cursor).unwrap().silent, [""; 0]);
}

#[test]
fn a_busy_log_does_not_keep_another_from_being_trimmed() {
    let mut story = with_long_timeouts(9, 2_000);
    let options = BucketOptions {
        feed_ms: Some(2_000),
        n: Some(5),
        ..BucketOptions::default()
    };
    story.request(
        0,
        BucketChange::Create(options).for_bucket("quiet").with_timeout(5_000),
        5_000,
    );
    let owner = story.owner(KEY, 0);
    let stay_busy = |story: &mut Story| {
        for _ in 0..40 {
            story.put(owner, KEY, None);
            story.wait(250);
        }
    };
    stay_busy(&mut story);
    let put = Request::Put(WriteRequest {
        bucket: "quiet".to_owned(),
        key: "once".into(),
        value: Some(Bytes::new()),
        op_id: vec![1; 16].into(),
        timeout_ms: 5_000,
        ..WriteRequest::default()
    });
    assert!(matches!(
        story.request(owner, put, 5_000),
        Some(Response::Written(_))
    ));
    let logs = |story: &Story| {
        let entries = story.world.processes[owner].disk.keys(Table::Feed);
        entries.chunk_by(|a, b| a[..8] == b[..8]).count()
    };
    story.wait(100);
    assert_eq!(logs(&story), 2);
    stay_busy(&mut story);
    assert_eq!(logs(&story), 1);
}

/// Returns the owners of the key, and another node.
fn owners_and_other(story: &Story) -> ([usize; 3], usize) {
    let owners = [0, 1, 2].map(|position| story.owner(KEY, position));
    (
        owners,
        (0..5).find(|node| !owners.contains(node)).unwrap_or(0),
    )
}

fn cut_links(story: &mut Story, one: usize, others: &[usize]) {
    for other in others {
        story.world.network.set_cut(one, *other, true);
        story.world.network.set_cut(*other, one, true);
    }
}

/// Reads this many pages. Returns the number of values in the last change.
fn read_pages(story: &mut Story, node: usize, cursor: &mut Bytes, pages: usize) -> Option<usize> {
    let mut values = None;
    for _ in 0..pages {
        let Ok(next) = read_page(story, node, cursor) else {
            panic!("the feed goes on")
        };
        values = next
            .changes
            .last()
            .map(|change| change.siblings.len())
            .or(values);
        *cursor = next.cursor;
    }
    values
}

/// The one owner that is left takes writes, so the cursor moves although the feed cannot become current.
#[test]
fn a_feed_is_stalled_while_some_key_lacks_a_majority() {
    let mut story = with_long_timeouts(17, HOUR_MS);
    let ([a, b, c], node) = owners_and_other(&story);
    let mut cursor = snapshot_cursor(&mut story);
    for owner in [b, c] {
        story.world.crash(owner, None);
    }
    for key in 0..3 {
        story.put(a, key, None);
        match read_page(&mut story, node, &cursor) {
            Ok(next) => {
                assert!(
                    next.stalled && !next.current && !next.changes.is_empty(),
                    "{next:?}"
                );
                cursor = next.cursor;
            }
            Err(code) => assert_eq!(code, ErrorCode::Unavailable),
        }
    }
    story.world.start(b);
    story.world.start(c);
    story.wait(20_000);
    // A page that is too short to be current is not stalled.
    let short = Request::Feed(FeedRequest {
        limit: 1,
        ..feed_request(&Bytes::new())
    });
    let Some(Response::Feed(short)) = story.request(node, short, 9_000) else {
        panic!("a snapshot begins")
    };
    assert!(!short.stalled && !short.current, "{short:?}");
    let last = read_page(&mut story, node, &cursor).unwrap();
    assert!(last.current && !last.stalled, "{last:?}");
}

#[test]
fn a_node_that_is_cut_off_sends_its_consumers_and_waiters_away() {
    let mut story = with_long_timeouts(18, HOUR_MS);
    let ([alone, other, _], _) = owners_and_other(&story);
    let cursor = snapshot_cursor(&mut story);
    let seen = story.get(alone, KEY, 3).context();
    let rest: Vec<usize> = (0..5).filter(|node| *node != alone).collect();
    cut_links(&mut story, alone, &rest);
    story.put(other, KEY, None);
    // The first page comes before the node has noticed the network partition.
    for _ in 0..2 {
        assert_eq!(
            read_page(&mut story, alone, &cursor),
            Err(ErrorCode::Unavailable)
        );
        story.wait(4_000);
    }
    assert_eq!(read_page(&mut story, other, &cursor).unwrap().changes.len(), 1);

    let mut wait_with_one_replica = |node, wait_ms| {
        let get = GetRequest {
            bucket: "default".to_owned(),
            key: story.world.workload.name(KEY).key,
            r: Some(1),
            ..GetRequest::default()
        };
        let unless = Some(seen.context.clone());
        let request = WaitRequest {
            watched: WatchedRead::Key { get, unless },
            wait_ms,
            timeout_ms: 9_000,
        };
        story
            .request(node, Request::Wait(Box::new(request)), 9_000)
            .unwrap()
    };
    assert_eq!(wait_with_one_replica(alone, 0), Response::Unchanged);
    let rejected = wait_with_one_replica(alone, 1_000);
    assert!(
        matches!(&rejected, Response::Error(error) if error.code == ErrorCode::Unavailable),
        "{rejected:?}"
    );
    assert!(matches!(
        wait_with_one_replica(other, 1_000),
        Response::Got(_)
    ));
}

/// Only one owner rings, and the old answer of another one arrives after that.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn a_notification_during_the_read_of_a_waiter_is_not_lost() {
    for step in 0..40 {
        let mut story = with_long_timeouts(10, 0);
        let ([a, b, c], node) = owners_and_other(&story);
        let seen = story.put(a, KEY, None).1.context();
        story.wait(100);
        cut_links(&mut story, b, &[a, c]);
        story.world.network.set_cut(node, c, true);
        let began = story.world.now;
        let request = wait_request(&story, "default", Some(seen.context.clone()));
        let waiter = story.start_admin(node, request, 9_000);
        story.world.run_until(began + step * step * MS / 20);
        story.world.network.stall(b, node, began + 300 * MS);
        let (op, _) = story.put(a, KEY, Some(seen));
        assert_eq!(story.await_result(waiter).ops(), [op]);
        assert!(story.world.now < began + 3_000 * MS, "step {step}");
    }
}

/// The link of the only owner with the write is clogged at every moment of a page.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn a_name_is_read_from_the_owner_that_has_logged_it() {
    for step in 0..40 {
        let mut story = with_long_timeouts(11, HOUR_MS);
        let ([a, b, c], node) = owners_and_other(&story);
        let request = feed_request(&snapshot_cursor(&mut story));
        cut_links(&mut story, a, &[b, c]);
        let op = story.prepare_write(KEY, false, None, Condition::None);
        story.start_write(a, op);
        story.wait(200);
        let began = story.world.now;
        let serial = story.start_admin(node, Request::Feed(request), 9_000);
        story.world.run_until(began + step * step * MS / 50);
        story.world.network.stall(a, node, began + 1_500 * MS);
        story.await_result(serial);
        let Some(CallOutcome::Response(response, _)) = story.world.outcomes.as_ref().unwrap().get(&serial)
        else {
            panic!("the page is answered");
        };
        let Response::Feed(mut first) = (**response).clone() else {
            panic!("{response:?}")
        };
        story.wait(2_000);
        let last = read_pages(&mut story, node, &mut first.cursor, 2);
        assert_eq!(
            last.or_else(|| first.changes.last().map(|change| change.siblings.len())),
            Some(2)
        );
    }
}

/// The new directory has restarted less often than the old one, and is the only one in reach with the write.
#[test]
fn the_log_of_a_new_directory_is_read_from_its_beginning() {
    let mut story = with_long_timeouts(12, HOUR_MS);
    let ([a, b, c], node) = owners_and_other(&story);
    story.world.crash(a, None);
    story.world.start(a);
    story.wait(10_000);
    let mut cursor = snapshot_cursor(&mut story);
    story.world.replace_directory(a, None, DiskImage::default());
    story.world.start(a);
    story.wait(60_000);
    cut_links(&mut story, c, &[a, b]);
    assert_eq!(story.put(a, KEY, None).1.ops().len(), 2);
    story.world.crash(b, None);
    assert_eq!(read_pages(&mut story, node, &mut cursor, 3), Some(2));
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn a_lost_disk_is_not_forgiven_during_its_rebuild_or_while_a_log_is_unread() {
    for is_rebuilding in [true, false] {
        let mut story = with_long_timeouts(13, HOUR_MS);
        let mut cursor = snapshot_cursor(&mut story);
        story.world.replace_directory(0, None, DiskImage::default());
        story.world.start(0);
        if is_rebuilding {
            while story
                .config()
                .voters
                .iter()
                .all(|voter| voter.uuid != NodeUuid::NONE)
            {
                story.world.step();
            }
        } else {
            story.wait(60_000);
        }
        story.world.isolate(0);
        story.wait(10_000);
        read_pages(&mut story, 4, &mut cursor, 2);
        story.world.network.restore_links();
        story.wait(60_000);
        story.world.replace_directory(1, None, DiskImage::default());
        story.world.start(1);
        story.wait(60_000);
        assert_eq!(
            read_page(&mut story, 4, &cursor),
            Err(ErrorCode::Resync),
            "{is_rebuilding}"
        );
    }
}

#[test]
fn a_page_that_waits_follows_a_new_configuration() {
    let mut story = with_long_timeouts(14, HOUR_MS);
    let request = Request::Feed(FeedRequest {
        wait_ms: 5_000,
        ..feed_request(&snapshot_cursor(&mut story))
    });
    let waiting = story.start_admin(1, request, 9_000);
    story.wait(100);
    let off = BucketOptions {
        feed_ms: Some(0),
        ..BucketOptions::default()
    };
    story.request(0, BucketChange::Set(off).for_bucket("default").with_timeout(5_000), 5_000);
    assert_eq!(story.await_result(waiting).code(), Some(ErrorCode::InvalidArgument));
}

#[test]
fn a_record_and_its_entry_reach_the_disk_together() {
    let mut story = with_long_timeouts(15, HOUR_MS);
    let owner = story.owner(KEY, 0);
    let op = story.prepare_write(KEY, false, None, Condition::None);
    story.start_write(owner, op);
    while story.world.stored_record(owner, KEY).is_none() {
        story.world.step();
    }
    assert_eq!(story.world.processes[owner].disk.keys(Table::Feed).len(), 1);
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn a_consumer_does_not_pass_a_write_that_is_on_its_way_to_the_disk() {
    let mut story = with_long_timeouts(16, HOUR_MS);
    let (owners, node) = owners_and_other(&story);
    let mut cursor = snapshot_cursor(&mut story);
    for owner in owners {
        story.world.processes[owner].disk.set_slow(true);
    }
    for values in 2..12 {
        let op = story.prepare_write(KEY, false, None, Condition::None);
        story.start_write(owners[0], op);
        let until = story.world.now + 2_000 * MS;
        let mut last = None;
        while story.world.now < until {
            last = read_pages(&mut story, node, &mut cursor, 1).or(last);
        }
        assert_eq!(last, Some(values));
    }
}

/// One owner has removed an expired value, and the others still hold it. Each page reads another pair.
#[test]
fn an_expired_value_does_not_come_back_after_its_removal() {
    let mut story = with_long_timeouts(18, HOUR_MS);
    let ([a, b, c], node) = owners_and_other(&story);
    let mut cursor = read_page(&mut story, node, &Bytes::new()).unwrap().cursor;
    let op = story.prepare_write(KEY, false, None, Condition::None);
    story.world.history.ops[op.index()].ttl_ms = 2_000;
    story.send(a, op);
    story.wait(100);
    for late in [b, c] {
        story.world.processes[late].disk.set_full(true);
    }
    let with_value = story.world.stored_record(a, KEY);
    cut_links(&mut story, a, &[b, c]);
    while story.world.stored_record(a, KEY) == with_value {
        story.wait(100);
    }
    assert_eq!(story.world.stored_record(b, KEY), with_value);

    cut_links(&mut story, node, &[c]);
    story.world.processes[b].disk.set_full(false);
    assert_eq!(read_pages(&mut story, node, &mut cursor, 1), Some(0));
    story.world.processes[b].disk.set_full(true);

    story.world.network.restore_links();
    story.world.isolate(a);
    story.wait(10_000);
    story.world.processes[c].disk.set_full(false);
    let next = read_page(&mut story, node, &cursor).unwrap();
    assert!(next.current && next.changes.is_empty(), "{next:?}");
}

/// The network partition is too short for the node to notice. So only the renewal of its watchers can tell
/// the waiter.
#[test]
fn a_long_wait_outlives_its_watchers_and_notices_a_lost_notification() {
    for (is_lost, within_ms) in [(false, 500), (true, 5_500)] {
        let mut options = Options::fault_free(17);
        options.workload.timeout = Duration::from_mins(1);
        let mut story = Story::with(options);
        let (owners, node) = owners_and_other(&story);
        let mut request = wait_request(&story, "default", None);
        if let Request::Wait(wait) = &mut request {
            wait.wait_ms = 60_000;
            wait.timeout_ms = 65_000;
        }
        let waiter = story.start_admin(node, request, 65_000);
        story.wait(17_000);
        let began = story.world.now;
        if is_lost {
            cut_links(&mut story, node, &owners);
        }
        let (op, _) = story.put(owners[0], KEY, None);
        story.wait(100);
        story.world.network.restore_links();
        assert_eq!(story.await_result(waiter).ops(), [op]);
        assert!(story.world.now < began + within_ms * MS, "{is_lost}");
    }
}

#[test]
fn waiters_and_pages_that_wake_together_share_two_permits() {
    let mut options = Options::fault_free(18);
    options.data.feed_ms = HOUR_MS;
    options.limits.waiter_reads_max = 2;
    let mut story = Story::with(options);
    let page = Request::Feed(FeedRequest {
        wait_ms: 5_000,
        ..feed_request(&snapshot_cursor(&mut story))
    });
    let seen = story.get(0, KEY, 3).context();
    let wait = wait_request(&story, "default", Some(seen.context.clone()));
    let herd = [(); 20]
        .map(|()| [&wait, &page].map(|request| story.start_admin(0, request.clone(), 9_000)));
    story.wait(1_000);
    let began = story.world.now;
    let (op, _) = story.put(0, KEY, Some(seen));
    for [waiter, page] in herd {
        assert_eq!(story.await_result(waiter).ops(), [op]);
        assert_eq!(story.await_result(page).code(), None);
    }
    assert!(story.world.now < began + 2_000 * MS);
}
