//! Golden-byte tests of every message, and tests of invalid input.

#![allow(clippy::unwrap_used, reason = "tests")]

mod properties;

use bytes::{Bytes, BytesMut};
use quorate_ring::Phase;
use quorate_wire::{
    BucketChange, BucketInfo, BucketOptions, ClusterStatus, Condition, CopyState, DecodeError,
    ErrorBody, ErrorCode, ExplainRequest, Explanation, FrameReader, GetReply, GetRequest, Hello,
    HelloReply, KeyContexts, KeyItem, KeysReply, KeysRequest, Limit, MaintenanceReply,
    MaintenanceRequest, Mode, NodeStatus, PairStatus, QueryItem, QueryRange, QueryReply,
    QueryRequest, QuerySource, RepairReport, ReplicaReport, Request, Response, RingReply,
    RingRequest, SessionToken, StagedChange, UpdateKind, Version, WriteReply, WriteRequest,
    decode_body, frame, frame::kind,
};

fn hex(bytes: &[u8]) -> String {
    use std::fmt::Write;
    bytes.iter().fold(String::new(), |mut text, byte| {
        write!(text, "{byte:02x}").unwrap();
        text
    })
}

fn bytes(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

fn frame_of(append: impl FnOnce(&mut BytesMut)) -> Bytes {
    let mut out = BytesMut::new();
    append(&mut out);
    out.freeze()
}

fn request_bytes(request: &Request) -> Bytes {
    frame_of(|out| request.append_to(out, 1).unwrap())
}

fn response_bytes(response: &Response) -> Bytes {
    frame_of(|out| response.append_to(out, 1).unwrap())
}

fn version() -> Version {
    Version {
        dot: "a:1".to_owned(),
        value: Some(bytes("v")),
        tombstone: false,
        written_at_ms: 5,
        op_id: bytes("0123456789abcdef"),
        ..Version::default()
    }
}

fn write() -> WriteRequest {
    WriteRequest {
        bucket: "b".to_owned(),
        key: bytes("k"),
        value: Some(bytes("v")),
        context: Some(bytes("c")),
        w: Some(2),
        pw: None,
        sloppy: Some(true),
        op_id: bytes("0123456789abcdef"),
        retry: true,
        issued_ms: 0,
        ttl_ms: Some(1000),
        condition: Condition::IfMatch,
        timeout_ms: 500,
        ..WriteRequest::default()
    }
}

fn requests() -> Vec<(Request, &'static str)> {
    let query = Request::Query(QueryRequest {
        bucket: "b".to_owned(),
        source: QuerySource::Items(bytes("k")),
        range: QueryRange { prefix: Some(bytes("p")), ..QueryRange::default() },
        reverse: true,
        cursor: Bytes::new(),
        limit: 10,
        r: None,
        timeout_ms: 500,
    });
    let golden = "4a000000090000010100000000000000\
             86a66275636b6574a162a6736f7572636581a56974656d73c4016ba572616e676581a670\
             7265666978c40170a772657665727365c3a56c696d69740aaa74696d656f75745f6d73cd\
             01f4";
    [requests_for_keys(), requests_for_buckets_and_nodes(), vec![(query, golden)]].concat()
}

fn requests_for_keys() -> Vec<(Request, &'static str)> {
    vec![
        (
            Request::Get(GetRequest {
                sites: None,
                sort: None,
                bucket: "b".to_owned(),
                key: bytes("k"),
                r: Some(2),
                pr: None,
                session_contexts: Vec::new(),
                timeout_ms: 500,
                background: false,
                all_conflicts: false,
                coverage: None,
            }),
            "22000000010000010100000000000000\
             84a66275636b6574a162a36b6579c4016ba17202aa74696d656f75745f6d73cd01f4",
        ),
        (
            Request::Get(GetRequest {
                sites: None,
                sort: None,
                bucket: "b".to_owned(),
                key: bytes("k"),
                r: None,
                pr: None,
                session_contexts: vec![bytes("c"), bytes("d")],
                timeout_ms: 500,
                background: false,
                all_conflicts: false,
                coverage: None,
            }),
            "2b000000010000010100000000000000\
             84a66275636b6574a162a36b6579c4016ba47365656e92c40163c40164aa74696d656f75\
             745f6d73cd01f4",
        ),
        (
            Request::Put(write()),
            "77000000020000010100000000000000\
             8ba66275636b6574a162a36b6579c4016ba576616c7565c40176a7636f6e74657874c401\
             63a17702a6736c6f707079c3a56f705f6964c41030313233343536373839616263646566\
             a57265747279c3a674746c5f6d73cd03e8a9636f6e646974696f6ea56d61746368aa7469\
             6d656f75745f6d73cd01f4",
        ),
        (
            Request::Delete(WriteRequest { value: None, condition: Condition::None, ..write() }),
            "5e000000030000010100000000000000\
             89a66275636b6574a162a36b6579c4016ba7636f6e74657874c40163a17702a6736c6f70\
             7079c3a56f705f6964c41030313233343536373839616263646566a57265747279c3a674\
             746c5f6d73cd03e8aa74696d656f75745f6d73cd01f4",
        ),
    ]
}

#[test]
fn cancel_frame_matches_golden_bytes() {
    let bytes = frame_of(|out| frame::append_cancel(out, 1));
    let golden = "0100000029000001010000000000000080";
    assert_eq!(hex(&bytes), golden);
}

#[test]
fn session_token_matches_golden_bytes() {
    let token = SessionToken {
        keys: vec![KeyContexts {
            sort: Bytes::new(),
            bucket: "b".to_owned(),
            key: bytes("k"),
            contexts: vec![bytes("c")],
            on_owners: true,
            has_unread_values: false,
        }],
    };
    let bytes = frame_of(|out| token.append_to(out));
    let golden = "0181a46b6579739185a66275636b6574a162a36b6579c4016ba8636f6e746578747391\
                  c40163a7736574746c6564c3a6756e72656164c2";
    assert_eq!(hex(&bytes), golden);
    assert_eq!(SessionToken::decode(&bytes), Some(token));
    for cut in 0..bytes.len() {
        assert_eq!(SessionToken::decode(&bytes[..cut]), None);
    }
}

fn requests_for_buckets_and_nodes() -> Vec<(Request, &'static str)> {
    vec![
        (
            Request::Keys(KeysRequest {
                bucket: "b".to_owned(),
                prefix: bytes("p"),
                cursor: bytes("c"),
                limit: 10,
                r: None,
                timeout_ms: 500,
                ..KeysRequest::default()
            }),
            "33000000040000010100000000000000\
             85a66275636b6574a162a6707265666978c40170a6637572736f72c40163a56c696d6974\
             0aaa74696d656f75745f6d73cd01f4",
        ),
        (
            Request::Explain(ExplainRequest {
                sort: None,
                bucket: "b".to_owned(),
                key: bytes("k"),
                timeout_ms: 500,
            }),
            "1f000000050000010100000000000000\
             83a66275636b6574a162a36b6579c4016baa74696d656f75745f6d73cd01f4",
        ),
        (
            BucketChange::Create(BucketOptions {
                n: Some(3),
                mode: Some(Mode::Lww),
                ..BucketOptions::default()
            })
            .for_bucket("b")
            .with_timeout(500),
            "8e000000060000010100000000000000\
             82a6616374696f6e81a66368616e676582a46e616d65a162a66368616e676581a6637265\
             6174658ba16e03a172c0a177c0a27072c0a27077c0a6736c6f707079c0a46d6f6465a36c\
             7777a674746c5f6d73c0af76616c75655f62797465735f6d6178c0ad7369626c696e6773\
             5f7761726ec0ac7369626c696e67735f6d6178c0aa74696d656f75745f6d73cd01f4",
        ),
        (
            Request::Ring,
            "01000000070000010100000000000000\
         80",
        ),
        (
            MaintenanceRequest::Repair { bucket: Some("b".to_owned()), start: false }
                .with_timeout(7),
            "2d000000170000010100000000000000\
             82a6616374696f6e81a672657061697282a66275636b6574a162a57374617274c2aa7469\
             6d656f75745f6d7307",
        ),
        (
            RingRequest::Plan.with_timeout(7),
            "190000001f0000010100000000000000\
             82a6616374696f6ea4706c616eaa74696d656f75745f6d7307",
        ),
        (
            RingRequest::Stage(StagedChange::Join {
                nodes: vec!["n4".to_owned(), "n5".to_owned()],
                zone: None,
                weight: Some(2),
            })
            .with_timeout(7),
            "3d0000001f0000010100000000000000\
             82a6616374696f6e81a5737461676581a46a6f696e83a56e6f64657392a26e34a26e35a4\
             7a6f6e65c0a677656967687402aa74696d656f75745f6d7307",
        ),
        (
            Request::Status,
            "01000000080000010100000000000000\
         80",
        ),
    ]
}

fn bucket() -> BucketInfo {
    BucketInfo {
        placed: None,
        sorted: false,
        feed_ms: 0,
        feed_starts: 0,
        indexes: Vec::new(),
        id: None,
        name: "b".to_owned(),
        n: 3,
        r: 2,
        w: 2,
        pr: 0,
        pw: 0,
        sloppy: true,
        mode: Mode::Siblings,
        ttl_ms: 0,
        value_bytes_max: 1 << 20,
        siblings_warn: 25,
        version_floor: None,
        version_bound: None,
        loads: None,
        siblings_max: 100,
    }
}

fn responses() -> Vec<(Response, &'static str)> {
    let query = Response::Query(QueryReply {
        items: vec![QueryItem {
            sort: bytes("s"),
            siblings: vec![version()],
            context: bytes("c"),
            ..QueryItem::default()
        }],
        cursor: None,
        examined: 2,
        digest: 0,
    });
    let golden = "7c0000006e0000010100000000000000\
             83a56974656d739183a4736f7274c40173a87369626c696e67739185a3646f74a3613a31\
             a576616c7565c40176a9746f6d6273746f6e65c2ad7772697474656e5f61745f6d7305a5\
             6f705f6964c41030313233343536373839616263646566a7636f6e74657874c40163a663\
             7572736f72c0a86578616d696e656402";
    [responses_for_keys(), responses_for_buckets_and_nodes(), vec![(query, golden)]].concat()
}

fn responses_for_keys() -> Vec<(Response, &'static str)> {
    vec![
        (
            Response::Got(GetReply {
                siblings: vec![version()],
                context: Some(bytes("c")),
                contacted: 3,
                responded: 2,
                fallbacks: 0,
                replicas: None,
                version: None,
                background_share: None,
                digest: None,
            }),
            "6b000000650000010100000000000000\
             84a87369626c696e67739185a3646f74a3613a31a576616c7565c40176a9746f6d627374\
             6f6e65c2ad7772697474656e5f61745f6d7305a56f705f6964c410303132333435363738\
             39616263646566a7636f6e74657874c40163a561736b656403a8616e73776572656402",
        ),
        (
            Response::Written(WriteReply {
                context: bytes("c"),
                siblings: vec![],
                durable_on: vec!["n1".to_owned()],
                stored_on: vec!["n1".to_owned(), "n2".to_owned()],
                primaries: 2,
                hinted: 0,
                op_id: bytes("0123456789abcdef"),
                time_ms: 0,
                version: None,
                number: None,
                resent: false,
                unread_context: None,
                own_context: None,
            }),
            "61000000660000010100000000000000\
             87a7636f6e74657874c40163a87369626c696e677390aa64757261626c655f6f6e91a26e\
             31a973746f7265645f6f6e92a26e31a26e32a97072696d617269657302a668696e746564\
             00a56f705f6964c41030313233343536373839616263646566",
        ),
        (
            Response::Keys(KeysReply {
                items: vec![KeyItem {
                    sort: Bytes::new(),
                    key: bytes("k"),
                    digest: None,
                    ..KeyItem::default()
                }],
                cursor: Some(bytes("c")),
                ..KeysReply::default()
            }),
            "1a000000670000010100000000000000\
             82a56974656d739181a36b6579c4016ba6637572736f72c40163",
        ),
        (
            Response::Explained(Explanation {
                token: u64::MAX,
                partition: 7,
                replicas: vec![ReplicaReport {
                    node: "n1".to_owned(),
                    state: CopyState::Present,
                    versions: vec![],
                    clock: vec![("a".to_owned(), 1)],
                    agreement: None,
                }],
                fallbacks: vec!["n4".to_owned()],
                hints: vec![],
            }),
            "5f000000680000010100000000000000\
             84a5746f6b656ecfffffffffffffffffa9706172746974696f6e07a87265706c69636173\
             9184a46e6f6465a26e31a57374617465a770726573656e74a876657273696f6e7390a563\
             6c6f636b9192a16101a966616c6c6261636b7391a26e34",
        ),
    ]
}

fn responses_for_buckets_and_nodes() -> Vec<(Response, &'static str)> {
    vec![
        (
            Response::Buckets(vec![bucket()]),
            "73000000690000010100000000000000\
         81a76275636b657473918ca46e616d65a162a16e03a17202a17702a2707200a2707700a6\
         736c6f707079c3a46d6f6465a87369626c696e6773a674746c5f6d7300af76616c75655f\
         62797465735f6d6178ce00100000ad7369626c696e67735f7761726e19ac7369626c696e\
         67735f6d617864",
        ),
        (
            Response::Ring(RingReply { ring: bytes("ring"), state: Phase::Stable, time_ms: 0 }),
            "190000006a0000010100000000000000\
             82a472696e67c40472696e67a57374617465a6737461626c65",
        ),
        (
            Response::Status(ClusterStatus {
                cluster_version: quorate_ring::ClusterVersion::V1,
                cluster_name: "dev".to_owned(),
                cluster_id: "00".to_owned(),
                epoch: 1,
                ring_state: Phase::Stable,
                nodes: vec![NodeStatus { name: "n1".to_owned(), ..NodeStatus::default() }],
                under_replicated: None,
                departed: Vec::new(),
            }),
            "e70000006b0000010100000000000000\
             85ac636c75737465725f6e616d65a3646576aa636c75737465725f6964a23030a565706f\
             636801aa72696e675f7374617465a6737461626c65a56e6f64657391de0010a46e616d65\
             a26e31a26964c0a761646472657373a0a57374617465a27570a47a6f6e65a0a677656967\
             687400b06f776e65645f6d696c6c696f6e74687300a565706f636800aa68696e74735f68\
             656c6400aa68696e74735f6f77656400a7636f727275707400ab626568696e645f6b6579\
             7300aa6469736b5f627974657300a776657273696f6ec0ae757074696d655f7365636f6e\
             647300aa72656275696c64696e67c2",
        ),
        (
            Response::Maintenance(MaintenanceReply::Repair(RepairReport {
                reasons: vec!["r".to_owned()],
                pairs: vec![PairStatus::default()],
                ..RepairReport::default()
            })),
            "a80000007b0000010100000000000000\
             81a672657061697288a9636f6e766572676564c2a7726561736f6e7391a172a673696c65\
             6e7490a568696e747300a57061697273918aa46e6f6465a0a470656572a0a16e00a56571\
             75616cc2a4646f6e65c2ad6167726565645f6d735f61676fc0ab626568696e645f6b6579\
             7300aa6d6f7665645f6b65797300ab6d6f7665645f627974657300a774726f75626c65c0\
             a7736574746c6564c2a565706f636800a664696765737400",
        ),
        (
            Response::Error(ErrorBody {
                stored_on: vec!["n1".to_owned()],
                ..ErrorBody::overloaded(Limit::DiskFull, "m")
            }),
            "390000006c0000010100000000000000\
             84a4636f6465aa6f7665726c6f61646564a76d657373616765a16da56c696d6974a96469\
             736b5f66756c6ca973746f7265645f6f6e91a26e31",
        ),
    ]
}

#[test]
fn requests_match_golden_bytes() {
    for (request, golden) in requests() {
        let encoded = request_bytes(&request);
        assert_eq!(hex(&encoded), golden, "{request:?}");
        let decoded = Request::decode(request.kind(), &encoded[frame::HEADER_BYTES..]).unwrap();
        assert_eq!(decoded, request);
    }
}

#[test]
fn defaults_in_requests_may_be_stated() {
    let get = b"\x85\xa6bucket\xa1b\xa3key\xc4\x01k\xa1r\x02\xa2pr\xc0\xaatimeout_ms\xcd\x01\xf4";
    assert_eq!(Request::decode(kind::GET, get).unwrap(), requests_for_keys()[0].0);
    let delete =
        b"\x8c\xa6bucket\xa0\xa3key\xc4\x00\xa5value\xc0\xa7context\xc0\xa1w\xc0\xa2pw\xc0\
                   \xa6sloppy\xc0\xa5op_id\xc4\x00\xa5retry\xc2\xa6ttl_ms\xc0\xa9condition\xa4none\
                   \xaatimeout_ms\x00";
    let expected = Request::Delete(WriteRequest::default());
    assert_eq!(Request::decode(kind::DELETE, delete).unwrap(), expected);
}

#[test]
fn responses_match_golden_bytes() {
    for (response, golden) in responses() {
        let encoded = response_bytes(&response);
        assert_eq!(hex(&encoded), golden, "{response:?}");
        let decoded = Response::decode(response.kind(), &encoded[frame::HEADER_BYTES..]).unwrap();
        assert_eq!(decoded, response);
    }
}

#[test]
fn hello_and_reply_match_golden_bytes() {
    let hello = Hello::new(7, "c1", 3);
    let encoded = frame_of(|out| frame::append(out, kind::HELLO, 0, &hello).unwrap());
    assert_eq!(
        hex(&encoded),
        "45000000e80300010000000000000000\
         85a970726f746f5f6d696e01a970726f746f5f6d617805a7636c7573746572c410000000\
         00000000000000000000000007a46e616d65a26331aa72696e675f65706f636803"
    );
    assert_eq!(decode_body::<Hello>(&encoded[16..]).unwrap(), hello);
    let reply = HelloReply::new(3, 7, "n1", 3);
    let encoded = frame_of(|out| frame::append(out, kind::HELLO_REPLY, 0, &reply).unwrap());
    assert_eq!(
        hex(&encoded),
        "36000000e90300010000000000000000\
     84a570726f746f03a7636c7573746572c41000000000000000000000000000000007a46e\
     6f6465a26e31aa72696e675f65706f636803"
    );
    assert_eq!(decode_body::<HelloReply>(&encoded[16..]).unwrap(), reply);
}

#[test]
fn frame_kind_numbers_are_stable() {
    let kinds = [
        (kind::GET, 1),
        (kind::PUT, 2),
        (kind::DELETE, 3),
        (kind::RESTORE, 12),
        (kind::WRITE_BATCH, 13),
        (kind::WRITE_BATCH_REPLY, 113),
        (kind::KEYS, 4),
        (kind::EXPLAIN, 5),
        (kind::BUCKET, 6),
        (kind::RING, 7),
        (kind::STATUS, 8),
        (kind::GET_REPLY, 101),
        (kind::WRITE_REPLY, 102),
        (kind::KEYS_REPLY, 103),
        (kind::EXPLAIN_REPLY, 104),
        (kind::BUCKETS_REPLY, 105),
        (kind::RING_REPLY, 106),
        (kind::STATUS_REPLY, 107),
        (kind::ERROR, 108),
        (kind::BUCKET_REPLY, 109),
        (kind::MAINTENANCE, 23),
        (kind::MAINTENANCE_REPLY, 123),
        (kind::RING_CHANGE, 31),
        (kind::RING_CHANGE_REPLY, 131),
        (kind::PLAN_REPLY, 132),
        (kind::HELLO, 1000),
        (kind::HELLO_REPLY, 1001),
    ];
    for (number, expected) in kinds {
        assert_eq!(number, expected);
    }
}

#[test]
fn values_encode_as_binary_with_minimal_overhead() {
    let put = |size: usize| {
        request_bytes(&Request::Put(WriteRequest {
            value: Some(Bytes::from(vec![200; size])),
            ..write()
        }))
        .len()
    };
    let empty = put(0);
    assert_eq!(put(100) - empty, 100);
    assert_eq!(put(1000) - empty, 1000 + 1);
    assert_eq!(put(100_000) - empty, 100_000 + 3);
}

#[test]
fn unknown_frame_kind_is_reported_in_error() {
    assert!(matches!(
        Request::decode(kind::GET_REPLY, &[0x80]),
        Err(DecodeError::UnknownKind { kind: kind::GET_REPLY })
    ));
    assert!(matches!(
        Response::decode(9999, &[0x80]),
        Err(DecodeError::UnknownKind { kind: 9999 })
    ));
}

#[test]
fn trailing_bytes_after_body_are_rejected() {
    for tail in [&[0xc0][..], &[0xc1], &[0x91], &[0xdd, 255, 255], &[0x00; 9], &[0xc2]] {
        let mut body = vec![0x80];
        body.extend_from_slice(tail);
        assert!(
            matches!(Request::decode(kind::RING, &body), Err(DecodeError::TrailingBytes)),
            "{tail:?}"
        );
    }
}

#[test]
fn missing_request_fields_get_defaults() {
    // {"bucket": "b", "key": bin "k", "timeout_ms": 5}
    let body = b"\x83\xa6bucket\xa1b\xa3key\xc4\x01k\xaatimeout_ms\x05";
    let expected = GetRequest {
        bucket: "b".to_owned(),
        key: bytes("k"),
        timeout_ms: 5,
        ..GetRequest::default()
    };
    assert_eq!(Request::decode(kind::GET, body).unwrap(), Request::Get(expected));
}

/// Returns the body of a frame with one more field, `"site": [1, {"x": nil}]`.
fn with_unknown_field(frame: &[u8]) -> Vec<u8> {
    let mut body = frame[frame::HEADER_BYTES..].to_vec();
    assert!((0x80..0x8f).contains(&body[0]), "a short map");
    body[0] += 1;
    body.extend_from_slice(b"\xa4site\x92\x01\x81\xa1x\xc0");
    body
}

#[test]
fn unknown_request_field_is_rejected() {
    for (request, _) in requests() {
        let body = with_unknown_field(&request_bytes(&request));
        let error = Request::decode(request.kind(), &body).unwrap_err();
        assert!(error.to_string().contains("`site`"), "{request:?}: {error}");
    }
    // {"action": {"scrub": {"start": true, "site": 1}}, "timeout_ms": 5}
    let nested = b"\x82\xa6action\x81\xa5scrub\x82\xa5start\xc3\xa4site\x01\xaatimeout_ms\x05";
    let error = Request::decode(kind::MAINTENANCE, nested).unwrap_err();
    assert!(error.to_string().contains("`site`"), "{error}");
}

#[test]
fn unknown_response_field_is_ignored() {
    for (response, _) in responses_for_keys() {
        let body = with_unknown_field(&response_bytes(&response));
        assert_eq!(Response::decode(response.kind(), &body).unwrap(), response);
    }
}

#[test]
fn unknown_limit_name_decodes_as_other() {
    assert_eq!(decode_body::<Limit>(b"\xa5later").unwrap(), Limit::Other);
}

#[test]
fn deeply_nested_body_is_rejected() {
    let nested = |depth: usize| {
        let mut body = b"\x82\xa5items\x90\xa5later".to_vec();
        body.extend(std::iter::repeat_n(0x91, depth));
        body.push(0xc0);
        Response::decode(kind::KEYS_REPLY, &body)
    };
    assert!(nested(10).is_ok());
    assert!(matches!(nested(40), Err(DecodeError::Body(_))));
    assert!(matches!(nested(100_000), Err(DecodeError::Body(_))));
}

#[test]
fn huge_declared_lengths_fail_without_allocation() {
    // These tiny bodies claim huge lengths: a key of 4 GiB, and arrays of four billion prefix bytes,
    // siblings and skipped elements. Reserving memory for them would exhaust it.
    let requests: [(u16, &[u8]); 3] = [
        (kind::GET, b"\x81\xa3key\xc6\xff\xff\xff\xff"),
        (kind::KEYS, b"\x81\xa6prefix\xdd\xff\xff\xff\xff"),
        (kind::STATUS, b"\x81\xa5later\xdd\xff\xff\xff\xff\x01"),
    ];
    for (kind, body) in requests {
        assert!(matches!(Request::decode(kind, body), Err(DecodeError::Body(_))));
    }
    assert!(Response::decode(kind::GET_REPLY, b"\x81\xa8siblings\xdd\xff\xff\xff\xff").is_err());
    assert!(Response::decode(kind::BUCKETS_REPLY, b"\xdf\xff\xff\xff\xff").is_err());
}

#[test]
fn error_codes_are_encoded_by_name() {
    for code in [
        ErrorCode::InvalidArgument,
        ErrorCode::UnknownBucket,
        ErrorCode::BadContext,
        ErrorCode::NotFound,
        ErrorCode::UnknownOutcome,
        ErrorCode::Unavailable,
        ErrorCode::Overloaded,
        ErrorCode::Conflict,
        ErrorCode::TooManySiblings,
        ErrorCode::OpIdReused,
        ErrorCode::Denied,
        ErrorCode::Internal,
    ] {
        let encoded = response_bytes(&Response::Error(ErrorBody::new(code, "")));
        let word = code.as_str().as_bytes();
        assert!(encoded.windows(word.len()).any(|window| window == word));
    }
}
