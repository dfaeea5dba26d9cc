//! Waiters and feed consumers, under timings that random simulator runs rarely produce.

use std::time::Duration;

use bytes::Bytes;
use quorate_model::storage::Table;
use quorate_ring::NodeUuid;
use quorate_sim::{Options, clients::workload::CallOutcome, test_cluster::TestCluster};
use quorate_store::memory::DiskImage;
use quorate_wire::{
    BucketChange, BucketOptions, Condition, ErrorCode, FeedReply, FeedRequest, GetRequest, Request,
    Response, WaitRequest, WatchedRead, WriteRequest,
};

const KEY: u32 = 0;
const MS: u64 = 1_000_000;
const HOUR_MS: u64 = 3_600_000;

fn with_long_timeouts(seed: u64, feed_ms: u64) -> TestCluster {
    let mut options = Options::fault_free(seed);
    options.workload.timeout = Duration::from_secs(10);
    options.data.feed_ms = feed_ms;
    options.limits.tombstone_age = Duration::from_secs(20);
    TestCluster::with_options(options)
}

fn wait_request(cluster: &TestCluster, bucket: &str, unless: Option<Bytes>) -> Request {
    let key = cluster.world.workload.name(KEY).key;
    let get = GetRequest { bucket: bucket.to_owned(), key, ..GetRequest::default() };
    Request::Wait(Box::new(WaitRequest {
        watched: WatchedRead::Key { get, unless },
        wait_ms: 5_000,
        timeout_ms: 9_000,
    }))
}

/// Varies the timing of a write across the window between a waiter's request and its first read.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn waiter_racing_with_write_wakes_promptly() {
    let mut cluster = with_long_timeouts(1, 0);
    let mut seen = cluster.put(cluster.owner(KEY, 0), KEY, None).1.context();
    for step in 0..300 {
        let op = cluster.prepare_write(KEY, false, Some(seen.clone()), Condition::None);
        let write = cluster.start_write(cluster.owner(KEY, step % 3), op);
        cluster.world.run_until(cluster.world.now + step as u64 * MS / 100);
        let began = cluster.world.now;
        let request = wait_request(&cluster, "default", Some(seen.context.clone()));
        let response = cluster.request(step % 5, request, 9_000);
        assert!(matches!(response, Some(Response::Got(_))), "{response:?}");
        assert!(cluster.world.now < began + 200 * MS, "step {step}");
        seen = cluster.await_result(write).context();
        cluster.wait(50);
    }
    let began = cluster.world.now;
    let request = wait_request(&cluster, "default", Some(seen.context));
    assert_eq!(cluster.request(0, request, 9_000), Some(Response::Unchanged));
    assert!(cluster.world.now >= began + 4_900 * MS);
    cluster.finish();
}

#[test]
fn waiter_wakes_once_on_expiry() {
    let mut cluster = with_long_timeouts(2, 0);
    let create = BucketChange::Create(BucketOptions::default()).for_bucket("leases");
    cluster.request(0, create.with_timeout(5_000), 5_000);
    let put = Request::Put(WriteRequest {
        bucket: "leases".to_owned(),
        key: cluster.world.workload.name(KEY).key,
        value: Some("held".into()),
        op_id: vec![1; 16].into(),
        ttl_ms: Some(2_000),
        timeout_ms: 5_000,
        ..WriteRequest::default()
    });
    let Some(Response::Written(written)) = cluster.request(0, put, 5_000) else {
        panic!("the put succeeds");
    };
    let began = cluster.world.now;
    let request = wait_request(&cluster, "leases", Some(written.context));
    let Some(Response::Got(got)) = cluster.request(1, request, 9_000) else {
        panic!("the expiry is a change");
    };
    assert!(got.siblings.is_empty() && cluster.world.now < began + 2_200 * MS);
    let again = wait_request(&cluster, "leases", got.context);
    assert_eq!(cluster.request(2, again, 9_000), Some(Response::Unchanged));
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

fn read_page(
    cluster: &mut TestCluster,
    node: usize,
    cursor: &Bytes,
) -> Result<FeedReply, ErrorCode> {
    let response = cluster.request(node, Request::Feed(feed_request(cursor)), 9_000);
    if let Some(Response::Error(error)) = &response {
        return Err(error.code);
    }
    let Some(Response::Feed(page)) = response else {
        panic!("{response:?}");
    };
    Ok(page)
}

/// Writes one key, reads the feed's initial snapshot, and returns the cursor that follows it.
fn snapshot_cursor(cluster: &mut TestCluster) -> Bytes {
    cluster.put(cluster.owner(KEY, 0), KEY, None);
    cluster.wait(100);
    let Ok(first) = read_page(cluster, 0, &Bytes::new()) else { panic!("no snapshot") };
    assert!(first.changes.len() == 1 && first.snapshot_ends && first.current, "{first:?}");
    first.cursor
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn feed_reports_delete_after_tombstone_gc() {
    let mut cluster = with_long_timeouts(3, HOUR_MS);
    let cursor = snapshot_cursor(&mut cluster);
    let seen = cluster.get(0, KEY, 2).context();
    cluster.delete(0, KEY, seen);
    cluster.wait(90_000);
    assert!((0..5).all(|node| cluster.world.stored_record(node, KEY).is_none()));
    let next = read_page(&mut cluster, 3, &cursor).unwrap();
    assert!(matches!(&next.changes[..], [only] if only.siblings.is_empty()), "{next:?}");
}

#[test]
fn log_trim_invalidates_only_older_cursors_across_restart() {
    let mut cluster = with_long_timeouts(4, 5_000);
    let before = snapshot_cursor(&mut cluster);
    cluster.put(cluster.owner(KEY, 0), KEY, None);
    cluster.wait(100);
    let after = read_page(&mut cluster, 0, &before).unwrap().cursor;
    cluster.wait(10_000);
    for _ in 0..2 {
        assert_eq!(read_page(&mut cluster, 1, &before), Err(ErrorCode::Resync));
        assert!(read_page(&mut cluster, 1, &after).unwrap().current);
        for node in 0..5 {
            assert_eq!(
                cluster.world.processes[node]
                    .machine
                    .as_ref()
                    .unwrap()
                    .state_view()
                    .feed_log_stats(),
                (0, None)
            );
            cluster.world.crash(node, None);
            cluster.world.start(node);
        }
        cluster.wait(10_000);
    }
}

#[test]
fn disabling_feed_invalidates_its_cursors() {
    let mut cluster = with_long_timeouts(5, HOUR_MS);
    let cursor = snapshot_cursor(&mut cluster);
    for (feed_ms, code) in [(0, ErrorCode::InvalidArgument), (HOUR_MS, ErrorCode::Resync)] {
        let options = BucketOptions { feed_ms: Some(feed_ms), ..BucketOptions::default() };
        cluster.request(
            0,
            BucketChange::Set(options).for_bucket("default").with_timeout(5_000),
            5_000,
        );
        assert_eq!(read_page(&mut cluster, 1, &cursor), Err(code));
    }
}

#[test]
fn feed_neither_rewinds_nor_stalls_with_one_node_down() {
    let mut cluster = with_long_timeouts(6, HOUR_MS);
    let cursor = snapshot_cursor(&mut cluster);
    let [down, up] = [0, 1].map(|position| cluster.owner(KEY, position));
    cluster.world.crash(down, None);
    cluster.put(up, 1, None);
    let next = read_page(&mut cluster, up, &cursor).unwrap();
    assert_eq!((next.changes.len(), next.current, next.unresponsive.len()), (1, true, 1));
    cluster.world.start(down);
    cluster.wait(20_000);
    let last = read_page(&mut cluster, down, &next.cursor).unwrap();
    assert!(last.changes.is_empty() && last.unresponsive.is_empty(), "{last:?}");
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn cursor_survives_one_disk_loss_but_needs_resync_after_two() {
    let mut cluster = with_long_timeouts(7, HOUR_MS);
    let away = snapshot_cursor(&mut cluster);
    let mut cursor = away.clone();
    for node in [0, 1, 2] {
        cluster.world.replace_directory(node, None, DiskImage::default());
        cluster.world.start(node);
        cluster.wait(60_000);
        cursor = read_page(&mut cluster, 4, &cursor).unwrap().cursor;
        assert_eq!(read_page(&mut cluster, 4, &away).is_ok(), node == 0);
    }
}

#[test]
fn feed_follows_log_of_high_latency_member() {
    let mut cluster = with_long_timeouts(8, HOUR_MS);
    let mut cursor = snapshot_cursor(&mut cluster);
    cluster.world.network.slow_down(Some(4), 100);
    // These requests let the nodes measure the slow member's latency.
    for key in 0..40 {
        cluster.get(0, key % 3, 3);
        cursor = read_page(&mut cluster, 0, &cursor).unwrap().cursor;
    }
    assert_eq!(read_page(&mut cluster, 0, &cursor).unwrap().unresponsive, [""; 0]);
}

#[test]
fn busy_log_does_not_block_trimming_of_other_log() {
    let mut cluster = with_long_timeouts(9, 2_000);
    let options = BucketOptions { feed_ms: Some(2_000), n: Some(5), ..BucketOptions::default() };
    cluster.request(
        0,
        BucketChange::Create(options).for_bucket("quiet").with_timeout(5_000),
        5_000,
    );
    let owner = cluster.owner(KEY, 0);
    let stay_busy = |cluster: &mut TestCluster| {
        for _ in 0..40 {
            cluster.put(owner, KEY, None);
            cluster.wait(250);
        }
    };
    stay_busy(&mut cluster);
    let put = Request::Put(WriteRequest {
        bucket: "quiet".to_owned(),
        key: "once".into(),
        value: Some(Bytes::new()),
        op_id: vec![1; 16].into(),
        timeout_ms: 5_000,
        ..WriteRequest::default()
    });
    assert!(matches!(cluster.request(owner, put, 5_000), Some(Response::Written(_))));
    let logs = |cluster: &TestCluster| {
        let entries = cluster.world.processes[owner].disk.keys(Table::Feed);
        entries.chunk_by(|a, b| a[..8] == b[..8]).count()
    };
    cluster.wait(100);
    assert_eq!(logs(&cluster), 2);
    stay_busy(&mut cluster);
    assert_eq!(logs(&cluster), 1);
}

/// Returns the owners of the key, and another node.
fn owners_and_other(cluster: &TestCluster) -> ([usize; 3], usize) {
    let owners = [0, 1, 2].map(|position| cluster.owner(KEY, position));
    (owners, (0..5).find(|node| !owners.contains(node)).unwrap_or(0))
}

fn cut_links(cluster: &mut TestCluster, one: usize, others: &[usize]) {
    for other in others {
        cluster.world.network.set_cut(one, *other, true);
        cluster.world.network.set_cut(*other, one, true);
    }
    cluster.world.record_health();
}

/// Reads `pages` feed pages, advancing `cursor`. Returns the sibling count of the last change, if any.
fn read_pages(
    cluster: &mut TestCluster,
    node: usize,
    cursor: &mut Bytes,
    pages: usize,
) -> Option<usize> {
    let mut values = None;
    for _ in 0..pages {
        let Ok(next) = read_page(cluster, node, cursor) else { panic!("the feed request failed") };
        values = next.changes.last().map(|change| change.siblings.len()).or(values);
        *cursor = next.cursor;
    }
    values
}

/// The remaining owner still stores writes, so the cursor advances although the feed cannot catch up.
#[test]
fn feed_stalls_while_any_key_lacks_majority() {
    let mut cluster = with_long_timeouts(17, HOUR_MS);
    let ([a, b, c], node) = owners_and_other(&cluster);
    let mut cursor = snapshot_cursor(&mut cluster);
    for owner in [b, c] {
        cluster.world.crash(owner, None);
    }
    for key in 0..3 {
        cluster.put(a, key, None);
        match read_page(&mut cluster, node, &cursor) {
            Ok(next) => {
                assert!(next.stalled && !next.current && !next.changes.is_empty(), "{next:?}");
                cursor = next.cursor;
            }
            Err(code) => assert_eq!(code, ErrorCode::Unavailable),
        }
    }
    cluster.world.start(b);
    cluster.world.start(c);
    cluster.wait(20_000);
    // A page that is cut short by `limit` is not current, but must not be reported as stalled.
    let short = Request::Feed(FeedRequest { limit: 1, ..feed_request(&Bytes::new()) });
    let Some(Response::Feed(short)) = cluster.request(node, short, 9_000) else {
        panic!("a snapshot begins")
    };
    assert!(!short.stalled && !short.current, "{short:?}");
    let last = read_page(&mut cluster, node, &cursor).unwrap();
    assert!(last.current && !last.stalled, "{last:?}");
}

#[test]
fn isolated_node_rejects_feed_and_wait_requests() {
    let mut cluster = with_long_timeouts(18, HOUR_MS);
    let ([alone, other, _], _) = owners_and_other(&cluster);
    let cursor = snapshot_cursor(&mut cluster);
    let seen = cluster.get(alone, KEY, 3).context();
    let rest: Vec<usize> = (0..5).filter(|node| *node != alone).collect();
    cut_links(&mut cluster, alone, &rest);
    cluster.put(other, KEY, None);
    // Request a page both before and after the node detects the network partition.
    for _ in 0..2 {
        assert_eq!(read_page(&mut cluster, alone, &cursor), Err(ErrorCode::Unavailable));
        cluster.wait(4_000);
    }
    assert_eq!(read_page(&mut cluster, other, &cursor).unwrap().changes.len(), 1);

    let mut wait_with_one_replica = |node, wait_ms| {
        let get = GetRequest {
            bucket: "default".to_owned(),
            key: cluster.world.workload.name(KEY).key,
            r: Some(1),
            ..GetRequest::default()
        };
        let unless = Some(seen.context.clone());
        let request =
            WaitRequest { watched: WatchedRead::Key { get, unless }, wait_ms, timeout_ms: 9_000 };
        cluster.request(node, Request::Wait(Box::new(request)), 9_000).unwrap()
    };
    assert_eq!(wait_with_one_replica(alone, 0), Response::Unchanged);
    let rejected = wait_with_one_replica(alone, 1_000);
    assert!(
        matches!(&rejected, Response::Error(error) if error.code == ErrorCode::Unavailable),
        "{rejected:?}"
    );
    assert!(matches!(wait_with_one_replica(other, 1_000), Response::Got(_)));
}

/// Only one owner notifies the waiter of the write, and another owner's stale read response arrives later.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn notification_during_waiter_read_is_not_lost() {
    for step in 0..40 {
        let mut cluster = with_long_timeouts(10, 0);
        let ([a, b, c], node) = owners_and_other(&cluster);
        let seen = cluster.put(a, KEY, None).1.context();
        cluster.wait(100);
        cut_links(&mut cluster, b, &[a, c]);
        cluster.world.network.set_cut(node, c, true);
        let began = cluster.world.now;
        let request = wait_request(&cluster, "default", Some(seen.context.clone()));
        let waiter = cluster.start_admin(node, request, 9_000);
        cluster.world.run_until(began + step * step * MS / 20);
        cluster.world.network.stall(b, node, began + 300 * MS);
        let (op, _) = cluster.put(a, KEY, Some(seen));
        assert_eq!(cluster.await_result(waiter).ops(), [op]);
        assert!(cluster.world.now < began + 3_000 * MS, "step {step}");
    }
}

/// Only one owner has the write. Each iteration stalls its link at a different point of the feed request.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn feed_reads_changed_key_from_owner_that_logged_it() {
    for step in 0..40 {
        let mut cluster = with_long_timeouts(11, HOUR_MS);
        let ([a, b, c], node) = owners_and_other(&cluster);
        let request = feed_request(&snapshot_cursor(&mut cluster));
        cut_links(&mut cluster, a, &[b, c]);
        let op = cluster.prepare_write(KEY, false, None, Condition::None);
        cluster.start_write(a, op);
        cluster.wait(200);
        let began = cluster.world.now;
        let serial = cluster.start_admin(node, Request::Feed(request), 9_000);
        cluster.world.run_until(began + step * step * MS / 50);
        cluster.world.network.stall(a, node, began + 1_500 * MS);
        cluster.await_result(serial);
        let Some(CallOutcome::Response(response, _)) =
            cluster.world.outcomes.as_ref().unwrap().get(&serial)
        else {
            panic!("the feed request got no response");
        };
        let Response::Feed(mut first) = (**response).clone() else { panic!("{response:?}") };
        // A late response would repair the other owners, whose logs would then report a skipped change.
        cluster.world.crash(node, None);
        cluster.wait(2_000);
        cluster.world.start(node);
        cluster.wait(5_000);
        let last = read_pages(&mut cluster, node, &mut first.cursor, 2);
        assert_eq!(
            last.or_else(|| first.changes.last().map(|change| change.siblings.len())),
            Some(2)
        );
    }
}

/// The rebuilt node's restart count is lower than before, and no other reachable replica has the write.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn feed_reads_log_of_rebuilt_node_from_start() {
    let mut cluster = with_long_timeouts(12, HOUR_MS);
    let ([a, b, c], node) = owners_and_other(&cluster);
    cluster.world.crash(a, None);
    cluster.world.start(a);
    cluster.wait(10_000);
    let mut cursor = snapshot_cursor(&mut cluster);
    cluster.world.replace_directory(a, None, DiskImage::default());
    cluster.world.start(a);
    cluster.wait(60_000);
    cut_links(&mut cluster, c, &[a, b]);
    assert_eq!(cluster.put(a, KEY, None).1.ops().len(), 2);
    cluster.world.crash(b, None);
    assert_eq!(read_pages(&mut cluster, node, &mut cursor, 3), Some(2));
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn second_disk_loss_forces_resync_if_rebuilt_log_was_unread() {
    for is_rebuilding in [true, false] {
        let mut cluster = with_long_timeouts(13, HOUR_MS);
        let mut cursor = snapshot_cursor(&mut cluster);
        cluster.world.replace_directory(0, None, DiskImage::default());
        cluster.world.start(0);
        if is_rebuilding {
            while cluster.config().voters.iter().all(|voter| voter.uuid != NodeUuid::NONE) {
                cluster.world.step();
            }
        } else {
            cluster.wait(60_000);
        }
        cluster.world.isolate(0);
        cluster.wait(10_000);
        read_pages(&mut cluster, 4, &mut cursor, 2);
        cluster.world.network.restore_links();
        cluster.wait(60_000);
        cluster.world.replace_directory(1, None, DiskImage::default());
        cluster.world.start(1);
        cluster.wait(60_000);
        assert_eq!(read_page(&mut cluster, 4, &cursor), Err(ErrorCode::Resync), "{is_rebuilding}");
    }
}

#[test]
fn waiting_feed_request_fails_when_feed_is_disabled() {
    let mut cluster = with_long_timeouts(14, HOUR_MS);
    let request = Request::Feed(FeedRequest {
        wait_ms: 5_000,
        ..feed_request(&snapshot_cursor(&mut cluster))
    });
    let waiting = cluster.start_admin(1, request, 9_000);
    cluster.wait(100);
    let off = BucketOptions { feed_ms: Some(0), ..BucketOptions::default() };
    cluster.request(0, BucketChange::Set(off).for_bucket("default").with_timeout(5_000), 5_000);
    assert_eq!(cluster.await_result(waiting).code(), Some(ErrorCode::InvalidArgument));
}

#[test]
fn record_and_feed_entry_are_written_atomically() {
    let mut cluster = with_long_timeouts(15, HOUR_MS);
    let owner = cluster.owner(KEY, 0);
    let op = cluster.prepare_write(KEY, false, None, Condition::None);
    cluster.start_write(owner, op);
    while cluster.world.stored_record(owner, KEY).is_none() {
        cluster.world.step();
    }
    assert_eq!(cluster.world.processes[owner].disk.keys(Table::Feed).len(), 1);
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn cursor_does_not_skip_unsynced_write() {
    let mut cluster = with_long_timeouts(16, HOUR_MS);
    let (owners, node) = owners_and_other(&cluster);
    let mut cursor = snapshot_cursor(&mut cluster);
    for owner in owners {
        cluster.world.processes[owner].disk.set_slow(true);
    }
    for values in 2..12 {
        let op = cluster.prepare_write(KEY, false, None, Condition::None);
        cluster.start_write(owners[0], op);
        let until = cluster.world.now + 2_000 * MS;
        let mut last = None;
        while cluster.world.now < until {
            last = read_pages(&mut cluster, node, &mut cursor, 1).or(last);
        }
        assert_eq!(last, Some(values));
    }
}

/// One owner has removed an expired value, and two still store it. The two pages read different owners.
#[test]
fn feed_does_not_resurrect_expired_value() {
    let mut cluster = with_long_timeouts(18, HOUR_MS);
    let ([a, b, c], node) = owners_and_other(&cluster);
    let mut cursor = read_page(&mut cluster, node, &Bytes::new()).unwrap().cursor;
    let op = cluster.prepare_write(KEY, false, None, Condition::None);
    cluster.world.history.ops[op.index()].ttl_ms = 2_000;
    cluster.send(a, op);
    cluster.wait(100);
    for late in [b, c] {
        cluster.world.processes[late].disk.set_full(true);
    }
    let with_value = cluster.world.stored_record(a, KEY);
    cut_links(&mut cluster, a, &[b, c]);
    while cluster.world.stored_record(a, KEY) == with_value {
        cluster.wait(100);
    }
    assert_eq!(cluster.world.stored_record(b, KEY), with_value);

    cut_links(&mut cluster, node, &[c]);
    cluster.world.processes[b].disk.set_full(false);
    assert_eq!(read_pages(&mut cluster, node, &mut cursor, 1), Some(0));
    cluster.world.processes[b].disk.set_full(true);

    cluster.world.network.restore_links();
    cluster.world.isolate(a);
    cluster.wait(10_000);
    cluster.world.processes[c].disk.set_full(false);
    let next = read_page(&mut cluster, node, &cursor).unwrap();
    assert!(next.current && next.changes.is_empty(), "{next:?}");
}

/// A network partition that is too brief to detect drops the notification. The waiter can then discover the
/// write only when it renews its watchers.
#[test]
fn long_wait_renews_watchers_and_detects_lost_notification() {
    for (is_lost, within_ms) in [(false, 500), (true, 5_500)] {
        let mut options = Options::fault_free(17);
        options.workload.timeout = Duration::from_mins(1);
        let mut cluster = TestCluster::with_options(options);
        let (owners, node) = owners_and_other(&cluster);
        let mut request = wait_request(&cluster, "default", None);
        if let Request::Wait(wait) = &mut request {
            wait.wait_ms = 60_000;
            wait.timeout_ms = 65_000;
        }
        let waiter = cluster.start_admin(node, request, 65_000);
        cluster.wait(17_000);
        let began = cluster.world.now;
        if is_lost {
            cut_links(&mut cluster, node, &owners);
        }
        let (op, _) = cluster.put(owners[0], KEY, None);
        cluster.wait(100);
        cluster.world.network.restore_links();
        assert_eq!(cluster.await_result(waiter).ops(), [op]);
        assert!(cluster.world.now < began + within_ms * MS, "{is_lost}");
    }
}

#[test]
fn simultaneous_wakeups_complete_under_concurrency_limit() {
    let mut options = Options::fault_free(18);
    options.data.feed_ms = HOUR_MS;
    options.limits.waiter_reads_max = 2;
    let mut cluster = TestCluster::with_options(options);
    let page = Request::Feed(FeedRequest {
        wait_ms: 5_000,
        ..feed_request(&snapshot_cursor(&mut cluster))
    });
    let seen = cluster.get(0, KEY, 3).context();
    let wait = wait_request(&cluster, "default", Some(seen.context.clone()));
    let herd = [(); 20]
        .map(|()| [&wait, &page].map(|request| cluster.start_admin(0, request.clone(), 9_000)));
    cluster.wait(1_000);
    let began = cluster.world.now;
    let (op, _) = cluster.put(0, KEY, Some(seen));
    for [waiter, page] in herd {
        assert_eq!(cluster.await_result(waiter).ops(), [op]);
        assert_eq!(cluster.await_result(page).code(), None);
    }
    assert!(cluster.world.now < began + 2_000 * MS);
}
