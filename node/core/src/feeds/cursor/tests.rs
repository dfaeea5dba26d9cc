//! Tests feed cursors that a client has forged with a valid checksum.

use quorate_model::storage::{BucketId, change_log::start_count_after_restore};
use quorate_runtime::fixtures::member_id;
use quorate_wire::{BucketChange, BucketOptions, FeedReply, Request, Response};

use super::*;
use crate::node::fixture::Fixture;

const BUCKET: &str = "followed";

/// Returns a cluster of one node, and a cursor in the middle of the snapshot of its three keys.
fn mid_snapshot_cursor() -> (Fixture, FeedCursor) {
    let mut fixture = Fixture::new(1);
    fixture.advance_ms(5_000);
    let options = BucketOptions { feed_ms: Some(3_600_000), ..BucketOptions::default() };
    let create = fixture.request(BucketChange::Create(options).for_bucket(BUCKET).with_timeout(0));
    fixture.advance_ms(1_000);
    let created = fixture.reply_for(create);
    assert!(matches!(created, Some(Response::Bucket(_))), "{created:?}");
    for key in ["a", "b", "c"] {
        let put = fixture.put(key, |write| BUCKET.clone_into(&mut write.bucket));
        fixture.expect_written(put);
    }
    let first = page(&mut fixture, Bytes::new(), 1).unwrap().cursor;
    let cursor = decode_body(&CursorScope::Feed(BUCKET).decode_cursor(&first).unwrap()).unwrap();
    (fixture, cursor)
}

fn page(fixture: &mut Fixture, cursor: Bytes, limit: u32) -> Result<FeedReply, ErrorCode> {
    let request = fixture.request(Request::Feed(FeedRequest {
        bucket: BUCKET.to_owned(),
        cursor,
        limit,
        timeout_ms: 100,
        ..FeedRequest::default()
    }));
    if fixture.reply_for(request).is_none() {
        fixture.advance_ms(100);
    }
    match fixture.reply_for(request) {
        Some(Response::Feed(page)) => Ok(page.clone()),
        Some(Response::Error(error)) => Err(error.code),
        other => panic!("{other:?}"),
    }
}

/// Asks for a page with these bytes as the body of the cursor. Returns whether the page is current.
fn request_with_forged_cursor(fixture: &mut Fixture, body: &[u8]) -> Result<bool, ErrorCode> {
    page(fixture, CursorScope::Feed(BUCKET).encode_cursor(body), 10).map(|page| page.current)
}

#[test]
fn forged_cursor_field_returns_error_or_current_page() {
    use ErrorCode::{InvalidArgument, Resync, Unavailable};
    type Forgery = fn(&mut FeedCursor);
    fn add_unknown_logs(cursor: &mut FeedCursor, count: usize) {
        let log = cursor.logs[0].clone();
        cursor.logs.extend(
            (2..).take(count).map(|number| LogCursor { node: member_id(number), ..log.clone() }),
        );
    }
    let forgeries: [(Forgery, _); 16] = [
        (|_| {}, Ok(true)),
        (|it| it.incarnation += 1, Err(Resync)),
        (|it| it.logs.clear(), Ok(true)),
        (|it| it.logs[0].directory = Some(7), Ok(true)),
        (|it| it.logs[0].snapshot_key = Some("no key".into()), Ok(true)),
        (|it| add_unknown_logs(it, 5), Ok(true)),
        (|it| add_unknown_logs(it, MEMBERS_MAX), Err(InvalidArgument)),
        (|it| it.logs.push(it.logs[0].clone()), Err(InvalidArgument)),
        (|it| it.digests = vec![1; 100_000], Err(InvalidArgument)),
        (|it| (it.interest.first, it.interest.last) = (1, 0), Err(InvalidArgument)),
        (|it| it.logs[0].snapshot_key = Some(vec![0; 1 << 20].into()), Err(InvalidArgument)),
        (|it| it.logs[0].after = Some(LogPosition(u64::MAX, u64::MAX)), Err(Resync)),
        (|it| it.logs[0].after = None, Err(Resync)),
        (|it| it.interest.bucket = BucketId(u64::MAX), Err(Resync)),
        (|it| it.retired_dirs_max = 0, Err(Resync)),
        // A node cannot distinguish a forged epoch from one that it has not adopted yet.
        (|it| it.epoch = RingEpoch::new(u64::MAX), Err(Unavailable)),
    ];
    let (mut fixture, cursor) = mid_snapshot_cursor();
    for (at, (forge, expected)) in forgeries.into_iter().enumerate() {
        let mut cursor = cursor.clone();
        forge(&mut cursor);
        let body = rmp_serde::to_vec(&cursor).unwrap();
        assert_eq!(request_with_forged_cursor(&mut fixture, &body), expected, "forgery {at}");
    }
}

#[test]
fn cursor_with_huge_length_or_deep_nesting_is_invalid() {
    let (mut fixture, _) = mid_snapshot_cursor();
    // In `MessagePack`, 0xdd begins an array, 0xdf a map, and 0xc6 bytes, each with a length of 32 bits.
    let claims = [0xdd, 0xdf, 0xc6].map(|marker| vec![marker, 0xff, 0xff, 0xff, 0xff]);
    let nested = [&b"\x81\xa1x"[..], &vec![0x91; 100_000]].concat();
    for body in claims.into_iter().chain([nested, Vec::new()]) {
        assert_eq!(
            request_with_forged_cursor(&mut fixture, &body),
            Err(ErrorCode::InvalidArgument)
        );
    }
}

#[test]
fn mutated_or_truncated_cursor_returns_page_or_error() {
    use ErrorCode::{InvalidArgument, Resync, Unavailable};
    let (mut fixture, cursor) = mid_snapshot_cursor();
    let body = rmp_serde::to_vec(&cursor).unwrap();
    for at in 0..body.len() {
        assert_eq!(request_with_forged_cursor(&mut fixture, &body[..at]), Err(InvalidArgument));
        for byte in [0, 1, 0x7f, 0x90, 0x9f, 0xc0, 0xc3, 0xc6, 0xcf, 0xdd, 0xff] {
            let mut body = body.clone();
            body[at] = byte;
            let response = request_with_forged_cursor(&mut fixture, &body);
            let is_clear =
                matches!(response, Ok(true) | Err(InvalidArgument | Resync | Unavailable));
            assert!(is_clear, "{byte:#x} at {at}: {response:?}");
        }
    }
}

#[test]
fn forced_ring_change_invalidates_only_cursors_from_configs_it_may_have_lost() {
    let (mut fixture, mut cursor) = mid_snapshot_cursor();
    let forced = RingEpoch::new(cursor.epoch.get() + 1);
    fixture.node.shared.cluster.catalogue.record_forced_ring_change(forced);
    assert_eq!(
        request_with_forged_cursor(&mut fixture, &rmp_serde::to_vec(&cursor).unwrap()),
        Ok(true)
    );
    cursor.epoch = forced;
    assert_eq!(
        request_with_forged_cursor(&mut fixture, &rmp_serde::to_vec(&cursor).unwrap()),
        Err(ErrorCode::Resync)
    );
}

#[test]
fn cursor_from_rolled_back_epoch_must_resync() {
    let (mut fixture, mut cursor) = mid_snapshot_cursor();
    cursor.epoch = RingEpoch::new(cursor.epoch.get() + 1);
    cursor.logs[0].after = Some(LogPosition(start_count_after_restore(1, 5_000), 0));
    assert_eq!(
        request_with_forged_cursor(&mut fixture, &rmp_serde::to_vec(&cursor).unwrap()),
        Err(ErrorCode::Resync)
    );
}
