//! Tests of pages: what they cost, when a key is known absent, and where a transfer resumes.
//!
//! The keys here have small tokens, so all are in the first range of a rebuild, and in one Merkle leaf.

use std::ops::Range;

use bytes::Bytes;
use quorate_model::{
    key::store_key_successor,
    storage::{
        Command, RecordKey, Table, Write,
        cluster_state::META_TRANSFER_CHECKPOINT_KEY,
        format,
        lost_range::LostTokenRange,
        merkle_format::{self, TreeRow},
        scan::StoreRange,
    },
    versions::fixtures::{dot_allocator, put},
};
use quorate_ring::{ConfigVoter, NodeUuid, Placement};
use quorate_runtime::{
    fixtures::{encoded_record, member_id, ring_change_config},
    message::range_read::{PageExtra, PageRejection, RangeReadPurpose, ReadRange, Row},
    replica::{IncomingMerge, Job, JobRequester, absent_key_tracking::TRACKED_KEYS_MAX},
};
use quorate_wire::{BucketOptions, JobProgress};

use super::plan::{self, TransferReason};
use crate::node::fixture::{
    Fixture,
    range_reads::{SentRangeRead, row},
};

/// The writers of the concurrent versions that the node and its source have.
const LOCAL_WRITER: u8 = 8;
const SOURCE_WRITER: u8 = 9;
/// A token in the middle of the first range.
const MID_TOKEN: u64 = 1 << 59;

fn key(fixture: &Fixture, token: u64) -> RecordKey {
    RecordKey::new(token, fixture.record_key("").bucket, token.to_string().into())
}

fn row_by_writer(fixture: &Fixture, token: u64, writer: u8, value: &str) -> Row {
    let key = key(fixture, token);
    row(
        &key,
        encoded_record(
            &key,
            put(None, &mut dot_allocator(writer), writer.into(), &[], Some(value)),
        ),
    )
}

fn set_directory(fixture: &mut Fixture, voter: ConfigVoter) {
    fixture.adopt_config(&fixture.config().with_data_dir_ids(&[voter], String::new()));
}

fn suspend(fixture: &mut Fixture) {
    set_directory(fixture, ConfigVoter { node: member_id(1), uuid: NodeUuid::new(99) });
    fixture.adopt_config(&fixture.config().with_suspended_members(&[member_id(1)], String::new()));
}

/// Returns a node that is rebuilt, and its first request for the first range.
fn start_rebuild() -> (Fixture, SentRangeRead) {
    let mut fixture = Fixture::new(3);
    suspend(&mut fixture);
    let pull = next_pull(&mut fixture);
    (fixture, pull)
}

fn sent_pull(fixture: &mut Fixture) -> Option<SentRangeRead> {
    let mut pulls = fixture.take_range_reads().into_iter();
    pulls.rfind(|pull| *pull.request.keys.token_range().start() < 2 * MID_TOKEN)
}

fn next_pull(fixture: &mut Fixture) -> SentRangeRead {
    let pull = (0..200).find_map(|_| {
        fixture.advance_ms(100);
        sent_pull(fixture)
    });
    pull.expect("the node pulls the first range")
}

/// Makes the node scan its own records again.
fn rescan(fixture: &mut Fixture, pull: &SentRangeRead) -> SentRangeRead {
    fixture.receive_peer_page(pull, Err(PageRejection::Busy));
    next_pull(fixture)
}

/// Responds with the source's versions of these keys, indicating that more pages follow.
fn respond(fixture: &mut Fixture, pull: &SentRangeRead, tokens: Range<u64>) {
    let rows = tokens.map(|token| row_by_writer(fixture, token, SOURCE_WRITER, "theirs"));
    let mut page = fixture.page_with_current_gc_epochs(rows.collect());
    page.last_key = page.rows.last().map(|row| row.key.clone());
    fixture.receive_peer_page(pull, Ok(page));
}

/// Lets the node store versions of its own, and keeps them out of its cache.
fn write(fixture: &mut Fixture, tokens: Range<u64>, value: &str) {
    for token in tokens {
        let key = key(fixture, token);
        let bytes = row_by_writer(fixture, token, LOCAL_WRITER, value).record;
        let cx = &mut fixture.node.shared.cx();
        let merge = IncomingMerge::from_peer_record(
            format::decode(&key, &bytes).unwrap(),
            bytes,
            cx.replica.gc_epoch(token),
        );
        cx.submit_job_for_requester(JobRequester::Nobody, &key, Job::Merge(merge));
    }
    fixture.advance_ms(300);
    fixture.node.shared.replica.clear_cache();
}

/// Returns the number of siblings of each stored record.
fn sibling_counts(fixture: &Fixture) -> Vec<usize> {
    let count = |(key, _): (Bytes, Bytes)| {
        let bytes = fixture.read_from_disk(Table::Objects, &key).unwrap();
        let record = format::decode(&RecordKey::parse_store_key(&key).unwrap(), &bytes).unwrap();
        record.version_set.siblings().count()
    };
    fixture.table_contents(Table::Objects).into_iter().map(count).collect()
}

/// Calls [`respond`], and returns the number of point reads and record writes that this causes.
fn count_store_io(
    fixture: &mut Fixture,
    pull: &SentRangeRead,
    tokens: Range<u64>,
) -> (usize, usize) {
    fixture.store_log = Some(Vec::new());
    respond(fixture, pull, tokens);
    let (mut reads, mut batches) = (0, 0);
    for command in fixture.store_log.take().unwrap() {
        match command {
            Command::Read { .. } | Command::ReadMany { .. } => reads += 1,
            Command::Write { writes, .. } => {
                batches += usize::from(writes[0].table() != Table::Meta);
            }
            Command::Scan { .. } => {}
        }
    }
    (reads, batches)
}

#[test]
fn transfer_writes_new_keys_in_batches_without_reads() {
    let (mut fixture, pull) = start_rebuild();
    assert_eq!(count_store_io(&mut fixture, &pull, 1..1_001), (0, 4));
    assert_eq!(sibling_counts(&fixture), [1; 1_000]);
}

#[test]
fn transfer_batch_stores_merkle_leaf_hash() {
    let (mut fixture, pull) = start_rebuild();
    write(&mut fixture, 3..5, "ours");
    fixture.advance_ms(10_000);
    respond(&mut fixture, &pull, 3..5);
    let stored = fixture.table_contents(Table::Trees);
    let mut items =
        stored.iter().filter_map(|(key, value)| merkle_format::parse_tree_row(key, value));
    assert!(items.any(|item| matches!(item, TreeRow::Leaf(0, hashes) if !hashes.is_empty())));
    let records = fixture.table_contents(Table::Objects);
    assert_eq!(fixture.node.state_view().audit_stored_merkle_tree(&records, stored), None);
}

#[test]
fn transfer_merges_existing_keys_with_one_read() {
    let (mut fixture, pull) = start_rebuild();
    write(&mut fixture, 1..101, "ours");
    let pull = rescan(&mut fixture, &pull);
    assert_eq!(count_store_io(&mut fixture, &pull, 1..101), (1, 1));
    assert_eq!(sibling_counts(&fixture), [2; 100]);
}

#[test]
fn transfer_splits_reads_of_large_records() {
    let (mut fixture, pull) = start_rebuild();
    write(&mut fixture, 1..5, &"x".repeat(600_000));
    assert_eq!(count_store_io(&mut fixture, &pull, 1..5).0, 2);
    assert_eq!(sibling_counts(&fixture), [2; 4]);
}

#[test]
fn transfer_prefetches_one_page() {
    let (mut fixture, first) = start_rebuild();
    fixture.hold_disk_completions();
    respond(&mut fixture, &first, 1..3);
    let second = next_pull(&mut fixture);
    respond(&mut fixture, &second, 3..5);
    fixture.advance_ms(500);
    assert!(sent_pull(&mut fixture).is_none());
    fixture.release_disk_completions();
    assert_eq!(*next_pull(&mut fixture).request.keys.token_range().start(), 4);
}

/// The source must throttle too, because the receiver may have no clients whose latency it could measure.
#[test]
fn receiver_pauses_transfer_when_source_asks_it_to_slow_down() {
    for (granted, pauses) in [(1_000, false), (20, true)] {
        let (mut fixture, first) = start_rebuild();
        respond(&mut fixture, &first, 1..2);
        let pull = sent_pull(&mut fixture).unwrap();
        let row = row_by_writer(&fixture, 2, SOURCE_WRITER, "theirs");
        let mut page = fixture.page_with_current_gc_epochs(vec![row.clone()]);
        page.last_key = Some(row.key);
        if let Some(PageExtra::Transfer { time_share: share, .. }) = &mut page.extra {
            *share = granted;
        }
        fixture.receive_peer_page(&pull, Ok(page));
        assert_eq!(sent_pull(&mut fixture).is_none(), pauses);
    }
}

#[test]
fn transfer_source_under_client_load_asks_receiver_to_slow_down() {
    let mut fixture = Fixture::new(3);
    for _ in 0..5 {
        fixture.put("key", |write| write.w = Some(1));
        fixture.advance_ms(300);
    }
    let (_, mut pull) = start_rebuild();
    pull.request.keys = StoreRange::default();
    let extra = fixture.serve_range_read_locally(&pull.request).unwrap().extra;
    assert!(matches!(extra, Some(PageExtra::Transfer { time_share: ..=500, .. })));
}

#[test]
fn key_written_after_scan_is_not_assumed_absent() {
    let (mut fixture, pull) = start_rebuild();
    write(&mut fixture, 2..3, "ours");
    respond(&mut fixture, &pull, 1..4);
    assert_eq!(sibling_counts(&fixture), [1, 2, 1]);
}

#[test]
fn key_written_during_scan_is_not_assumed_absent() {
    let mut fixture = Fixture::new(3);
    fixture.hold_disk_completions();
    write(&mut fixture, 2..3, "ours");
    let keys = [1, 2].map(|token| key(&fixture, token));
    let replica = &mut fixture.node.shared.replica;
    let tracker = replica.track_writes_in_range(StoreRange::default());
    replica.range_trackers.on_range_scanned(&tracker, &StoreRange::default(), &[]);
    assert_eq!(
        keys.map(|key| replica.is_certainly_absent(&tracker, &key, &key.store_key())),
        [true, false]
    );
}

#[test]
fn keys_are_not_assumed_absent_after_failed_scan() {
    let (mut fixture, pull) = start_rebuild();
    write(&mut fixture, 1..2, "ours");
    fixture.fails_scans = true;
    let pull = rescan(&mut fixture, &pull);
    respond(&mut fixture, &pull, 1..2);
    assert_eq!(sibling_counts(&fixture), [2]);
}

#[test]
fn keys_beyond_scan_end_are_not_assumed_absent() {
    let (mut fixture, pull) = start_rebuild();
    write(&mut fixture, 1..4, &"x".repeat(600_000));
    let pull = rescan(&mut fixture, &pull);
    respond(&mut fixture, &pull, 3..4);
    assert_eq!(sibling_counts(&fixture), [1, 1, 2]);
}

#[test]
fn transfer_keeps_concurrent_writes_when_there_are_too_many_to_track() {
    let (mut fixture, pull) = start_rebuild();
    let last = TRACKED_KEYS_MAX as u64 + 1;
    write(&mut fixture, 1..last, "ours");
    write(&mut fixture, last..last + 1, "ours");
    respond(&mut fixture, &pull, last..last + 1);
    assert_eq!(sibling_counts(&fixture).last(), Some(&2));
}

#[test]
fn keys_in_lost_range_are_not_assumed_absent() {
    let (mut fixture, pull) = start_rebuild();
    fixture.node.handle_lost_token_ranges(vec![LostTokenRange { first: 2, last: 2, bucket: None }]);
    assert_eq!(count_store_io(&mut fixture, &pull, 1..4).0, 1);
}

#[test]
fn transfer_source_omits_buckets_whose_replica_placement_receiver_excludes() {
    let mut fixture = Fixture::new(3);
    write(&mut fixture, 1..2, "ours");
    for (replicas, rows) in [(2, 1), (3, 0)] {
        let kind = RangeReadPurpose::Transfer {
            existing_hashes: [].into(),
            skipped_placements: vec![Placement::new(replicas)],
            only_bucket: None,
            bytes_max: usize::MAX,
        };
        let page =
            fixture.serve_range_read_locally(&ReadRange::new(kind, StoreRange::default(), 10));
        assert_eq!(page.unwrap().rows.len(), rows);
    }
}

#[test]
fn transfer_plan_skips_placements_without_buckets() {
    let config = ring_change_config(&Fixture::new(3).config(), &[1, 2, 3, 4]);
    let planned = |replicas| {
        plan::plan_ring_change_transfers(&config, member_id(4), &[Placement::new(replicas)]).len()
    };
    assert!(2 * planned(1) < planned(3));
}

fn progress(fixture: &Fixture) -> (u64, u32) {
    let transfers = &fixture.node.components.rebalance.transfers;
    let JobProgress { bytes, millionths, .. } =
        transfers.job_progress(TransferReason::Rebuild, fixture.now.mono).unwrap();
    (bytes, millionths)
}

/// Handles every pull with `respond` until the transfers count as stalled, and returns the node's report.
fn stall_report(fixture: &mut Fixture, respond: impl Fn(&mut Fixture, &SentRangeRead)) -> String {
    for _ in 0..80 {
        fixture.advance_ms(100);
        for pull in fixture.take_range_reads() {
            respond(fixture, &pull);
        }
    }
    fixture.node.state_view().status().stalls.concat()
}

#[test]
fn stalled_rebuild_reports_cause_and_no_eta() {
    let (mut fixture, _) = start_partial_rebuild();
    let time_left =
        |fixture: &Fixture| fixture.node.state_view().status().jobs[0].progress.seconds_left;
    assert!(time_left(&fixture).is_some());
    for (rejection, expected) in [
        (Some(PageRejection::Busy), "too many concurrent"),
        (Some(PageRejection::Unreadable("EIO".into())), "cannot read"),
        (None, "does not respond"),
    ] {
        let report = stall_report(&mut fixture, |fixture, pull| {
            if let Some(rejection) = &rejection {
                fixture.receive_peer_page(pull, Err(rejection.clone()));
            }
        });
        assert!(
            report.starts_with("the rebuild on n1 waits for n") && report.contains(expected),
            "{report}"
        );
        assert_eq!(time_left(&fixture), None);
    }
    let pull = next_pull(&mut fixture);
    respond(&mut fixture, &pull, MID_TOKEN + 1..MID_TOKEN + 2);
    assert!(fixture.node.state_view().status().stalls.is_empty() && time_left(&fixture).is_some());

    fixture.stop_peer(member_id(3));
    let report = stall_report(&mut fixture, |_, _| {});
    assert!(report.contains("n3, which is unreachable"), "{report}");
    fixture.adopt_config(&ring_change_config(&fixture.config(), &[1, 2, 3, 4]));
    let report = stall_report(&mut fixture, |_, _| {});
    assert!(report.contains("waits for the ring change to end"), "{report}");
}

/// Returns a node that has stored half of the first range and a checkpoint, and its next request.
fn start_partial_rebuild() -> (Fixture, SentRangeRead) {
    let (mut fixture, pull) = start_rebuild();
    fixture.advance_ms(1_000);
    respond(&mut fixture, &pull, MID_TOKEN..MID_TOKEN + 1);
    let pull = next_pull(&mut fixture);
    assert_eq!(pull.request.keys.start, store_key_successor(&key(&fixture, MID_TOKEN).store_key()));
    (fixture, pull)
}

/// Restarts the node, and returns the token at which the transfer resumes.
fn restart(fixture: &mut Fixture) -> u64 {
    fixture.sent.clear();
    fixture.restart();
    *next_pull(fixture).request.keys.token_range().start()
}

#[test]
fn rebuild_resumes_after_new_epoch_and_restart() {
    let (mut fixture, pull) = start_partial_rebuild();
    let before = progress(&fixture);
    assert!(before.0 > 0);
    assert_eq!(before.1, 1_000_000 / 64);
    fixture.adopt_config(&fixture.config().with_access_rules(Vec::new()));
    assert_eq!(next_pull(&mut fixture).request.keys, pull.request.keys);
    assert_eq!(restart(&mut fixture), MID_TOKEN);
    assert_eq!(progress(&fixture), before);
}

#[test]
fn transfer_cursor_stays_before_page_rejected_by_full_disk() {
    let (mut fixture, pull) = start_partial_rebuild();
    fixture.advance_ms(1_000);
    fixture.hold_disk_completions();
    fixture.is_disk_full = true;
    respond(&mut fixture, &pull, MID_TOKEN + 1..MID_TOKEN + 3);
    fixture.is_disk_full = false;
    let ahead = next_pull(&mut fixture);
    respond(&mut fixture, &ahead, MID_TOKEN + 3..MID_TOKEN + 5);
    fixture.release_disk_completions();
    assert_eq!(next_pull(&mut fixture).request.keys, pull.request.keys);
    assert_eq!(restart(&mut fixture), MID_TOKEN);
}

#[test]
fn transfer_restarts_when_source_directory_changes() {
    let (mut fixture, pull) = start_partial_rebuild();
    set_directory(&mut fixture, ConfigVoter { node: pull.to, uuid: NodeUuid::new(77) });
    assert_eq!(restart(&mut fixture), 0);
}

#[test]
fn later_rebuild_ignores_old_checkpoint() {
    let (mut fixture, _) = start_partial_rebuild();
    let checkpoint = |fixture: &Fixture| {
        let mut meta = fixture.table_contents(Table::Meta).into_iter();
        meta.find(|(key, _)| key == META_TRANSFER_CHECKPOINT_KEY)
    };
    let (_, earlier) = checkpoint(&fixture).unwrap();
    suspend(&mut fixture);
    next_pull(&mut fixture);
    assert_eq!(checkpoint(&fixture), None, "the quarantine deletes it");
    fixture.write_to_disk(vec![Write::put_meta(META_TRANSFER_CHECKPOINT_KEY, earlier)]);
    assert_eq!(restart(&mut fixture), 0);
}

/// Creates a bucket that has a placement of its own, or drops it again.
fn toggle_bucket(fixture: &mut Fixture) {
    let config = fixture.config();
    let mut catalogue = fixture.node.shared.cluster.catalogue.clone();
    if catalogue.drop_bucket("junk").is_err() {
        let options = BucketOptions { n: Some(1), ..BucketOptions::default() };
        catalogue.create(member_id(2), "junk", &options, &config.ring).unwrap();
    }
    fixture.adopt_config(&config.with_buckets(catalogue.to_bytes().into(), config.note.clone()));
}

/// Dropping the bucket merges transfer ranges that its placement had kept separate.
#[test]
fn rebuild_resumes_without_gaps_after_placement_is_dropped() {
    let mut fixture = Fixture::new(3);
    toggle_bucket(&mut fixture);
    suspend(&mut fixture);
    let mut done = Vec::new();
    let mut slow = None;
    for _ in 0..20 {
        for pull in fixture.take_range_reads() {
            let tokens = pull.request.keys.token_range();
            if *tokens.start() == 0 {
                respond(&mut fixture, &pull, 7..8);
                slow = Some(pull.to);
            } else if *tokens.start() != 7 {
                let page = fixture.page_with_current_gc_epochs(Vec::new());
                fixture.receive_peer_page(&pull, Ok(page));
                done.push((pull.to, tokens));
            }
        }
        fixture.advance_ms(50);
    }
    toggle_bucket(&mut fixture);
    fixture.sent.clear();
    fixture.restart();
    fixture.advance_ms(300);
    let pulled = fixture.reply_to_transfer_requests(&[]);
    assert!(pulled.contains(&(slow.unwrap(), 7..=2 * MID_TOKEN - 1)), "{pulled:?}");
    assert!(pulled.len() < 2 * 16);
    done.extend(pulled);
    for source in [member_id(2), member_id(3)] {
        for token in (0..64).map(|partition| (partition << 58) + 8) {
            assert!(done.iter().any(|(from, range)| *from == source && range.contains(&token)));
        }
    }
}

#[test]
fn ring_change_resumes_exactly_after_bucket_drop_and_restart() {
    let mut fixture = Fixture::new(5);
    toggle_bucket(&mut fixture);
    fixture.adopt_config(&ring_change_config(&fixture.config(), &[1, 2]));
    let planned =
        plan::plan_ring_change_transfers(&fixture.config(), member_id(1), &[Placement::new(3)]);
    let mut missing: Vec<_> =
        planned.iter().map(|one| (one.source, one.first..=one.last)).collect();
    for _ in 0..3 {
        for pull in fixture.take_range_reads() {
            missing.retain(|range| *range != (pull.to, pull.request.keys.token_range()));
            let page = fixture.page_with_current_gc_epochs(Vec::new());
            fixture.receive_peer_page(&pull, Ok(page));
        }
        fixture.advance_ms(100);
    }
    assert!((1..planned.len()).contains(&missing.len()));
    toggle_bucket(&mut fixture);
    fixture.sent.clear();
    fixture.restart();
    fixture.advance_ms(300);
    let pulled = fixture.reply_to_transfer_requests(&[]);
    assert!(pulled.iter().all(|range| missing.contains(range)));
    assert!(missing.iter().all(|range| pulled.contains(range)));
}
