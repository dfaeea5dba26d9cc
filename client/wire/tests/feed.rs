//! Golden-byte tests of long-poll and change feed messages.

use bytes::{Bytes, BytesMut};
use quorate_wire::{
    FeedPart, FeedReply, FeedRequest, GetRequest, QueryItem, Request, Response, WaitRequest,
    WatchedRead,
};

const ID: u64 = 1;

fn bytes(text: &'static str) -> Bytes {
    text.into()
}

fn long_poll_requests() -> Vec<(Request, &'static str)> {
    let get = GetRequest { bucket: "b".to_owned(), key: bytes("k"), ..GetRequest::default() };
    let wait = WaitRequest {
        watched: WatchedRead::Key { get, unless: Some(bytes("c")) },
        wait_ms: 300,
        timeout_ms: 500,
    };
    let feed = FeedRequest {
        bucket: "b".to_owned(),
        part: Some(FeedPart { number: 1, of: 4 }),
        limit: 10,
        timeout_ms: 500,
        ..FeedRequest::default()
    };
    vec![
        (
            Request::Wait(Box::new(wait)),
            "530000000a0000010100000000000000\
             83a77761746368656481a36b657982a367657483a66275636b6574a162a36b6579c4016b\
             aa74696d656f75745f6d7300a6756e6c657373c40163a7776169745f6d73cd012caa7469\
             6d656f75745f6d73cd01f4",
        ),
        (
            Request::Feed(feed),
            "560000000b0000010100000000000000\
             88a66275636b6574a162a6637572736f72c400a866726f6d5f6e6f77c2a47061727482a6\
             6e756d62657201a26f6604a76469676573747390a56c696d69740aa7776169745f6d7300\
             aa74696d656f75745f6d73cd01f4",
        ),
    ]
}

#[test]
fn wait_and_feed_requests_match_golden_bytes() {
    for (request, golden) in long_poll_requests() {
        let mut out = BytesMut::new();
        request.append_to(&mut out, ID).unwrap();
        assert_eq!(format!("{out:x}"), golden);
    }
}

#[test]
fn feed_page_matches_golden_bytes() {
    let changes = Response::Feed(FeedReply {
        changes: vec![QueryItem { key: bytes("k"), context: bytes("c"), ..QueryItem::default() }],
        digests: vec![7],
        cursor: bytes("n"),
        snapshot_ends: true,
        current: true,
        unresponsive: Vec::new(),
        stalled: false,
    });
    let golden = "5b000000700000010100000000000000\
             86a76368616e6765739183a36b6579c4016ba87369626c696e677390a7636f6e74657874\
             c40163a7646967657374739107a6637572736f72c4016ead736e617073686f745f656e64\
             73c3a763757272656e74c3a673696c656e7490";
    let mut out = BytesMut::new();
    changes.append_to(&mut out, ID).unwrap();
    assert_eq!(format!("{out:x}"), golden);
}
