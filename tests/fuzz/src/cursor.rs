//! Forged cursors of feeds, listings and queries.

use std::cell::RefCell;

use bytes::Bytes;
use quorate_model::{
    cursor::{CursorScope, unverified_cursor_position},
    storage::{
        scan::{ScanOrder, StoreRange},
        secondary_index,
    },
};
use quorate_runtime::cluster::buckets::Catalogue;
use quorate_wire::{
    ErrorCode, FeedRequest, KeysRequest, QueryRange, QueryRequest, Request, Response,
};

use crate::{
    in_memory_cluster::{INITIAL_CONFIG, MemoryCluster},
    seed_requests,
};

const FEED: u8 = 0;
const LISTING: u8 = 1;
const QUERY: u8 = 2;

thread_local! {
    /// All inputs share a cluster, because they only read.
    static CLUSTER: RefCell<MemoryCluster> = RefCell::new(MemoryCluster::new());
}

/// Requests the two pages after a cursor. Input: one byte for the kind, then the cursor without its checksum.
pub(crate) fn run(input: &[u8]) -> Option<()> {
    let (&kind, body) = input.split_first()?;
    let cursor = with_checksum(kind, body)?;
    let ask = |cursor| CLUSTER.with_borrow_mut(|cluster| cluster.execute(request(kind, cursor)));
    let response = ask(cursor);
    if matches!(&response, Response::Error(error) if error.code == ErrorCode::InvalidArgument) {
        return None;
    }
    if let Some(cursor) = next_cursor(response) {
        ask(cursor);
    }
    Some(())
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let mut cluster = MemoryCluster::new();
    let mut seeds = Vec::new();
    for (kind, pages) in [(FEED, 4), (LISTING, 1), (QUERY, 1)] {
        let mut cursor = Bytes::new();
        for _ in 0..pages {
            let response = cluster.execute(request(kind, cursor));
            cursor = next_cursor(response.clone())
                .unwrap_or_else(|| panic!("no cursor in {response:?}"));
            seeds.push([&[kind], &unverified_cursor_position(&cursor)[..]].concat());
        }
    }
    seeds
}

fn with_checksum(kind: u8, body: &[u8]) -> Option<Bytes> {
    let bucket = Catalogue::from_bytes(&INITIAL_CONFIG.buckets).unwrap().find("a").unwrap();
    let id = bucket.info.indexes[0].id;
    let terms = StoreRange {
        start: secondary_index::exact_term_key_prefix(id, b"a").into(),
        end: secondary_index::exact_term_key_prefix(id, b"z").into(),
    };
    let scope = match kind {
        FEED => CursorScope::Feed("a"),
        LISTING => CursorScope::Listing { seed: INITIAL_CONFIG.ring.seed(), bucket: bucket.id },
        QUERY => CursorScope::Query(&terms, ScanOrder::Ascending),
        _ => return None,
    };
    Some(scope.encode_cursor(body))
}

fn request(kind: u8, cursor: Bytes) -> Request {
    match kind {
        FEED => Request::Feed(FeedRequest { cursor, ..seed_requests::feed() }),
        LISTING => Request::Keys(KeysRequest { cursor, ..seed_requests::keys() }),
        _ => {
            let range = QueryRange {
                from: Some("a".into()),
                to: Some("z".into()),
                ..QueryRange::default()
            };
            Request::Query(QueryRequest { cursor, range, ..seed_requests::query() })
        }
    }
}

fn next_cursor(response: Response) -> Option<Bytes> {
    match response {
        Response::Feed(page) => Some(page.cursor),
        Response::Keys(page) => page.cursor,
        Response::Query(page) => page.cursor,
        _ => None,
    }
}
