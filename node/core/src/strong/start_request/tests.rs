//! Tests reads and writes of strong keys on a single node, which is their only replica.

use bytes::Bytes;
use quorate_wire::{
    BucketChange, BucketOptions, Condition, GetRequest, Mode, Request, Response, UpdateKind,
    WriteRequest,
};

use crate::node::fixture::Fixture;

fn with_strong_bucket() -> Fixture {
    let mut fixture = Fixture::new(1);
    let options =
        BucketOptions { mode: Some(Mode::Strong), n: Some(1), ..BucketOptions::default() };
    let created =
        fixture.request(BucketChange::Create(options).for_bucket("strong").with_timeout(5_000));
    fixture.advance_ms(3_000);
    let reply = fixture.reply_for(created);
    assert!(matches!(reply, Some(Response::Bucket(_))), "{reply:?}");
    fixture
}

fn put(fixture: &mut Fixture, change: impl FnOnce(&mut WriteRequest)) -> u64 {
    let put = fixture.put("k", |write| {
        write.bucket = "strong".to_owned();
        change(write);
    });
    fixture.advance_ms(10);
    put
}

fn get(fixture: &mut Fixture) -> u64 {
    let get = fixture.request(Request::Get(GetRequest {
        bucket: "strong".to_owned(),
        key: Bytes::from_static(b"k"),
        timeout_ms: 5_000,
        ..GetRequest::default()
    }));
    fixture.advance_ms(10);
    get
}

#[test]
fn context_of_absent_strong_key_allows_exactly_one_write() {
    let mut fixture = with_strong_bucket();
    let read = get(&mut fixture);
    assert_eq!(fixture.expect_get_reply(read).version, Some(0));
    let context = fixture.expect_get_reply(read).context.clone();
    let with_context = |condition| {
        let context = context.clone();
        move |write: &mut WriteRequest| {
            write.context = context;
            write.condition = condition;
        }
    };
    let first = put(&mut fixture, with_context(Condition::IfMatch));
    assert_eq!(fixture.expect_written(first).version, Some(1));
    for value in [Some(Bytes::from_static(b"v")), None] {
        // The old context conflicts after a later put, and also after a delete.
        put(&mut fixture, |write| write.value = value);
        for condition in [Condition::None, Condition::IfMatch] {
            let second = put(&mut fixture, with_context(condition));
            assert_eq!(fixture.error_code(second), "conflict");
        }
    }
}

#[test]
fn strong_write_accepts_op_id_resembling_future_time() {
    let mut fixture = with_strong_bucket();
    let id = Bytes::copy_from_slice(&(u128::MAX << 80 | 7 << 76 | 0b10 << 62).to_be_bytes());
    for _ in 0..2 {
        let add = put(&mut fixture, |write| {
            write.op_id = id.clone();
            write.retry = true;
            write.update = UpdateKind::Increment;
            write.value = Some(Bytes::from_static(b"2"));
        });
        assert_eq!(fixture.expect_written(add).number, Some(2));
    }
}

#[test]
fn strong_bucket_validates_increments_quorums_and_conditions() {
    let mut fixture = with_strong_bucket();
    let add = |write: &mut WriteRequest| {
        write.update = UpdateKind::Increment;
        write.value = Some(Bytes::from_static(b"2"));
    };
    let elsewhere = fixture.put("k", add);
    assert_eq!(fixture.error_code(elsewhere), "invalid_argument");
    let here = put(&mut fixture, add);
    assert_eq!(fixture.expect_written(here).number, Some(2));
    let quorum = put(&mut fixture, |write| write.w = Some(1));
    assert_eq!(fixture.error_code(quorum), "invalid_argument");
    // `if_version` 0 requires that the key has no value; a deleted key qualifies.
    let not_there = |write: &mut WriteRequest| write.if_version = Some(0);
    let rejected = put(&mut fixture, not_there);
    assert_eq!(fixture.error_code(rejected), "conflict");
    let deleted = fixture.request(Request::Delete(WriteRequest {
        bucket: "strong".to_owned(),
        key: Bytes::from_static(b"k"),
        op_id: Bytes::from_static(&[9; 16]),
        timeout_ms: 5_000,
        ..WriteRequest::default()
    }));
    fixture.advance_ms(10);
    fixture.expect_written(deleted);
    let created = put(&mut fixture, not_there);
    fixture.expect_written(created);
    let two = put(&mut fixture, |write| {
        write.condition = Condition::IfAbsent;
        write.if_version = Some(1);
    });
    assert_eq!(fixture.error_code(two), "invalid_argument");
}
