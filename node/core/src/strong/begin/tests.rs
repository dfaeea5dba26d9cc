//! Tests with one node that is the only replica.

use bytes::Bytes;
use quorate_wire::{
    BucketChange, BucketOptions, Condition, GetRequest, Mode, Request, Response, Update,
    WriteRequest,
};

use crate::node::fixture::Bench;

fn with_strong_bucket() -> Bench {
    let mut bench = Bench::new(1);
    let options = BucketOptions {
        mode: Some(Mode::Strong),
        n: Some(1),
        ..BucketOptions::default()
    };
    let created = bench.ask(BucketChange::Create(options).of("strong").within(5_000));
    bench.pass(3_000);
    let reply = bench.reply(created);
    assert!(matches!(reply, Some(Response::Bucket(_))), "{reply:?}");
    bench
}

fn put(bench: &mut Bench, change: impl FnOnce(&mut WriteRequest)) -> u64 {
    let put = bench.put("k", |write| {
        write.bucket = "strong".to_owned();
        change(write);
    });
    bench.pass(10);
    put
}

fn get(bench: &mut Bench) -> u64 {
    let get = bench.ask(Request::Get(GetRequest {
        bucket: "strong".to_owned(),
        key: Bytes::from_static(b"k"),
        timeout_ms: 5_000,
        ..GetRequest::default()
    }));
    bench.pass(10);
    get
}

#[test]
fn the_context_of_a_missing_key_allows_one_write() {
    let mut bench = with_strong_bucket();
    let read = get(&mut bench);
    assert_eq!(bench.got(read).version, Some(0));
    let context = bench.got(read).context.clone();
    let with_context = |condition| {
        let context = context.clone();
        move |write: &mut WriteRequest| {
            write.context = context;
            write.condition = condition;
        }
    };
    let first = put(&mut bench, with_context(Condition::IfMatch));
    assert_eq!(bench.written(first).version, Some(1));
    for value in [Some(Bytes::from_static(b"v")), None] {
        // Also if the key was deleted meanwhile.
        put(&mut bench, |write| write.value = value);
        for condition in [Condition::None, Condition::IfMatch] {
            let second = put(&mut bench, with_context(condition));
            assert_eq!(bench.code(second), "conflict");
        }
    }
}

#[test]
fn an_operation_id_may_look_like_a_time_in_the_future() {
    let mut bench = with_strong_bucket();
    let id = Bytes::copy_from_slice(&(u128::MAX << 80 | 7 << 76 | 0b10 << 62).to_be_bytes());
    for _ in 0..2 {
        let add = put(&mut bench, |write| {
            write.op_id = id.clone();
            write.retry = true;
            write.update = Update::Increment;
            write.value = Some(Bytes::from_static(b"2"));
        });
        assert_eq!(bench.written(add).number, Some(2));
    }
}

#[test]
fn an_increment_is_refused_elsewhere_and_quorums_are_refused_here() {
    let mut bench = with_strong_bucket();
    let add = |write: &mut WriteRequest| {
        write.update = Update::Increment;
        write.value = Some(Bytes::from_static(b"2"));
    };
    let elsewhere = bench.put("k", add);
    assert_eq!(bench.code(elsewhere), "invalid_argument");
    let here = put(&mut bench, add);
    assert_eq!(bench.written(here).number, Some(2));
    let quorum = put(&mut bench, |write| write.w = Some(1));
    assert_eq!(bench.code(quorum), "invalid_argument");
    // 0 means that there is no value, also if there was one.
    let not_there = |write: &mut WriteRequest| write.if_version = Some(0);
    let refused = put(&mut bench, not_there);
    assert_eq!(bench.code(refused), "conflict");
    let deleted = bench.ask(Request::Delete(WriteRequest {
        bucket: "strong".to_owned(),
        key: Bytes::from_static(b"k"),
        op_id: Bytes::from_static(&[9; 16]),
        timeout_ms: 5_000,
        ..WriteRequest::default()
    }));
    bench.pass(10);
    bench.written(deleted);
    let created = put(&mut bench, not_there);
    bench.written(created);
    let two = put(&mut bench, |write| {
        write.condition = Condition::IfAbsent;
        write.if_version = Some(1);
    });
    assert_eq!(bench.code(two), "invalid_argument");
}
