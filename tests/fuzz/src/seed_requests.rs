//! Well-formed requests, from which the seeds of several targets are made.

use bytes::Bytes;
use quorate_wire::{
    AccessChange, AccessRequest, BucketChange, BucketOptions, BucketRequest, CredentialId,
    ExplainRequest, FeedPart, FeedRequest, GetRequest, Grant, IndexInfo, KeysRequest,
    MaintenanceRequest, Mode, QueryRange, QueryRequest, QuerySource, Request, RingRequest,
    StagedChange, Subject, UpdateKind, WaitRequest, WatchedRead, WithTimeout, WriteRequest,
};

/// The wall-clock time at the start of every fuzz case, in Unix milliseconds.
pub(crate) const NOW_MS: u64 = 1_700_000_000_000;
/// The names differ in one byte, so that a mutation turns one into another. `a` is sorted and has an index.
pub(crate) const BUCKETS: [(&str, Mode); 5] = [
    ("a", Mode::Siblings),
    ("b", Mode::Lww),
    ("c", Mode::Counter),
    ("d", Mode::Strong),
    ("f", Mode::Document),
];
const KEY: Bytes = Bytes::from_static(b"k");
const TIMEOUT_MS: u32 = 1_000;

/// Returns the writes that fill a new cluster.
pub(crate) fn first_writes() -> [Request; 5] {
    let item = |sort: &'static str| WriteRequest {
        sort: Some(sort.into()),
        value: Some(r#"{"a":"x"}"#.into()),
        ..write("a", UpdateKind::Set)
    };
    let writes = [
        item("s"),
        item("t"),
        write("b", UpdateKind::Set),
        write("c", UpdateKind::Increment),
        write("d", UpdateKind::Set),
    ];
    writes.map(|write| Request::Put(WriteRequest { op_id: vec![2; 16].into(), ..write }))
}

/// Returns requests of all kinds. Only append to the list: `peer` inputs refer to requests by index.
pub(crate) fn samples() -> Vec<Request> {
    let mut all = Vec::new();
    for (bucket, update) in [
        ("a", UpdateKind::Set),
        ("b", UpdateKind::Set),
        ("c", UpdateKind::Increment),
        ("d", UpdateKind::Increment),
    ] {
        let write = write(bucket, update);
        let bucket = write.bucket.clone();
        let sort = write.sort.clone();
        let get =
            GetRequest { bucket, key: KEY, sort, timeout_ms: TIMEOUT_MS, ..GetRequest::default() };
        let delete = WriteRequest { value: None, update: UpdateKind::Set, ..write.clone() };
        all.extend([
            Request::Get(get.clone()),
            Request::Put(write.clone()),
            Request::Put(WriteRequest {
                retry: true,
                issued_ms: NOW_MS,
                expires_at_ms: Some(NOW_MS + 9_000),
                ..write
            }),
            Request::Put(WriteRequest {
                update: UpdateKind::Renew,
                ttl_ms: Some(9_000),
                ..delete.clone()
            }),
            Request::Delete(delete),
            wait(WatchedRead::Key { get, unless: None }),
        ]);
    }
    let range =
        QueryRange { from: Some("a".into()), to: Some("z".into()), ..QueryRange::default() };
    let items = QueryRequest { source: QuerySource::Items(KEY), range, reverse: true, ..query() };
    all.extend([
        Request::Put(WriteRequest { if_version: Some(1), ..write("d", UpdateKind::Append) }),
        Request::Put(WriteRequest { value: Some(Bytes::new()), ..write("a", UpdateKind::Add) }),
        Request::Keys(keys()),
        Request::Query(query()),
        Request::Query(items.clone()),
        wait(WatchedRead::Items { query: items, unless: 1 }),
        Request::Feed(feed()),
        Request::Feed(FeedRequest {
            part: Some(FeedPart { number: 1, of: 2 }),
            from_now: true,
            wait_ms: 100,
            ..feed()
        }),
        Request::Explain(ExplainRequest {
            bucket: "b".to_owned(),
            key: KEY,
            sort: None,
            timeout_ms: TIMEOUT_MS,
        }),
    ]);
    all.extend(admin_requests());
    all.extend(access_requests());
    all.extend(document_writes());
    all
}

/// Returns document writes, including a blind put that creates a field conflict.
fn document_writes() -> [Request; 4] {
    [
        (3, "f", UpdateKind::Patch, r#"{"a":{"b":1.0,"c":[{}]},"d":"x"}"#),
        (4, "f", UpdateKind::Set, r#"{"a":1,"d":null}"#),
        (5, "f", UpdateKind::Patch, r#"{"a":{"b":null}}"#),
        (6, "d", UpdateKind::Patch, r#"{"a":{"b":null}}"#),
    ]
    .map(|(id, bucket, update, value)| {
        Request::Put(WriteRequest {
            key: "j".into(),
            value: Some(value.into()),
            blind: update == UpdateKind::Set,
            op_id: vec![id; 16].into(),
            ..write(bucket, update)
        })
    })
}

fn admin_requests() -> Vec<Request> {
    let node = || "n2".to_owned();
    let options = BucketOptions { feed_ms: Some(7_200_000), ..BucketOptions::default() };
    let index =
        IndexInfo { name: "j".to_owned(), pointer: "/a".to_owned(), ..IndexInfo::default() };
    let buckets = [
        ("e", BucketChange::Create(options.clone())),
        ("a", BucketChange::Set(options)),
        (
            "d",
            BucketChange::Set(BucketOptions { version_floor: Some(9), ..BucketOptions::default() }),
        ),
        ("b", BucketChange::CreateIndex(index)),
        ("d", BucketChange::Drop),
    ];
    let maintenance = [
        MaintenanceRequest::Repair { bucket: None, start: true },
        MaintenanceRequest::Scrub { start: true },
        MaintenanceRequest::Compact { start: true },
        MaintenanceRequest::Verify { after: None },
        MaintenanceRequest::Verify { after: Some(vec![0; 17].into()) },
        MaintenanceRequest::Hints,
        MaintenanceRequest::Quarantine { node: node(), after: Some(KEY) },
        MaintenanceRequest::Discard { node: node(), ids: vec![KEY] },
        MaintenanceRequest::Drain { node: node(), on: true },
        MaintenanceRequest::Finalize,
        MaintenanceRequest::Top,
        MaintenanceRequest::Slow { limit: 1 },
        MaintenanceRequest::AcceptLoss {
            node: node(),
            ranges: vec![quorate_wire::LostRange {
                bucket: String::new(),
                bucket_id: 1,
                first: 0,
                last: 9,
            }],
        },
    ];
    let ring = [
        RingRequest::Stage(StagedChange::Weight { node: node(), weight: 2 }),
        RingRequest::Stage(StagedChange::Resize { partitions: 16 }),
        RingRequest::Stage(StagedChange::Leave { node: node() }),
        RingRequest::Plan,
        RingRequest::Transfers,
    ];
    let mut all = vec![Request::Ring, Request::Status];
    all.extend(buckets.map(|(name, change)| {
        BucketRequest::Change { name: name.to_owned(), change }.with_timeout(TIMEOUT_MS)
    }));
    all.extend(maintenance.map(|action| action.with_timeout(TIMEOUT_MS)));
    all.extend(ring.map(|action| action.with_timeout(TIMEOUT_MS)));
    all
}

fn access_requests() -> [Request; 3] {
    let grant = Grant { read: vec!["a*".to_owned()], write: vec!["b".to_owned()] };
    let subject = Subject::Credential(CredentialId::Token(1));
    let actions = [
        AccessRequest::List,
        AccessRequest::Change(AccessChange::Grant { user: "u".to_owned(), grant }),
        AccessRequest::Change(AccessChange::Revoke { subject, even_own: false }),
    ];
    actions.map(|action| Request::Access(WithTimeout { action, timeout_ms: TIMEOUT_MS }))
}

pub(crate) fn keys() -> KeysRequest {
    KeysRequest {
        bucket: "a".to_owned(),
        limit: 1,
        timeout_ms: TIMEOUT_MS,
        ..KeysRequest::default()
    }
}

pub(crate) fn feed() -> FeedRequest {
    FeedRequest {
        bucket: "a".to_owned(),
        limit: 1,
        timeout_ms: TIMEOUT_MS,
        ..FeedRequest::default()
    }
}

pub(crate) fn query() -> QueryRequest {
    QueryRequest {
        bucket: "a".to_owned(),
        source: QuerySource::Index("i".to_owned()),
        range: QueryRange::default(),
        reverse: false,
        cursor: Bytes::new(),
        limit: 1,
        r: Some(2),
        timeout_ms: TIMEOUT_MS,
    }
}

fn wait(watched: WatchedRead) -> Request {
    Request::Wait(Box::new(WaitRequest { watched, wait_ms: 100, timeout_ms: TIMEOUT_MS }))
}

pub(crate) fn write(bucket: &str, update: UpdateKind) -> WriteRequest {
    WriteRequest {
        bucket: bucket.to_owned(),
        key: KEY,
        sort: Some(Bytes::from(if bucket == "a" { "s" } else { "" })),
        value: Some("1".into()),
        op_id: vec![1; 16].into(),
        update,
        timeout_ms: TIMEOUT_MS,
        ..WriteRequest::default()
    }
}
