//! Tests that messages match their golden bytes and round-trip, and that malformed bytes are rejected.

mod batches;
mod samples;

use std::{fmt::Write as _, time::Duration};

use bytes::{Bytes, BytesMut};
use proptest::prelude::*;
use quorate_model::{
    gc_epoch::GcEpoch,
    storage::{RecordKey, merkle_trie::TokenPrefix},
};
use quorate_ring::{Placement, RingEpoch};
use quorate_wire::{
    DecodeError, Frame, WriteRequest,
    frame::{HEADER_BYTES, kind},
};

use self::samples::{record_key, samples};
use crate::message::{
    BucketId, ForwardRequest, Message, Principal, ReplicaKeyState, Role, RpcId, TraceParent,
    WriteAck,
    anti_entropy::{SubtreeHash, TreeMessage},
    fetch_record::FetchReply,
    range_read::{RangePage, Row},
    wire::{decode, decode_frame, encode},
};

/// The frame of each sample in hex, one on each line. A line that changes is a change of the
/// protocol.
const GOLDEN: &str = include_str!("tests/golden.txt");

fn decode_body(body: &[u8]) -> Result<Message, DecodeError> {
    decode_frame(&Frame {
        kind: kind::PEER_MESSAGE,
        flags: 0,
        id: 0,
        body: Bytes::copy_from_slice(body),
    })
}

#[test]
fn messages_match_golden_bytes() {
    let mut found = String::new();
    for message in samples() {
        let frame = encode(&message).unwrap();
        assert_eq!(decode(&frame).unwrap(), message);
        for byte in frame {
            write!(found, "{byte:02x}").unwrap();
        }
        found.push('\n');
    }
    assert!(found == GOLDEN, "golden.txt differs from:\n{found}");
}

#[test]
fn record_is_encoded_as_msgpack_binary() {
    let message = Message::Replicate {
        id: RpcId(u64::MAX),
        epoch: RingEpoch::FIRST,
        key: record_key(),
        record: Bytes::from(vec![200; 1_000]),
        gc_epoch: GcEpoch::ZERO,
        overwrite: None,
    };
    assert!(encode(&message).unwrap().len() < 1_100);
}

#[test]
fn truncated_or_padded_frame_is_rejected() {
    for message in samples() {
        let whole = encode(&message).unwrap();
        for end in 0..whole.len() {
            assert!(decode(&whole.slice(..end)).is_err());
        }
        let body = &whole[HEADER_BYTES..];
        for end in 0..body.len() {
            assert!(decode_body(&body[..end]).is_err(), "{message:?} cut at {end}");
        }
        assert!(decode_body(&[body, &[0xc0]].concat()).is_err(), "{message:?} padded");
    }
}

#[test]
fn decode_skips_unknown_fields_and_rejects_unknown_variants() {
    let id = RpcId(1);
    let verdict = WriteAck::Durable;
    let later = b"\x81\xaaReplicated\x83\xa2id\x01\xa7verdict\xa7Durable\xa5later\x92\x01\x02";
    assert_eq!(decode_body(later).unwrap(), Message::Replicated { id, verdict });
    assert!(decode_body(b"\x81\xaaReplicated\x82\xa2id\x01\xa7verdict\xa5Later").is_err());
    assert!(decode_body(b"\x81\xa5Later\x80").is_err());
}

#[test]
fn unknown_frame_kind_is_rejected() {
    let body = encode(&samples()[0]).unwrap().slice(HEADER_BYTES..);
    let frame = Frame { kind: 999, flags: 0, id: 0, body };
    assert!(matches!(decode_frame(&frame), Err(DecodeError::UnknownKind { kind: 999 })));
}

#[test]
fn huge_lengths_and_deep_nesting_are_rejected() {
    let hostile: [&[u8]; 4] = [
        b"\xc6\xff\xff\xff\xff", // bin of 4 GiB
        b"\xdd\xff\xff\xff\xff", // array of 4 G items
        b"\xdf\xff\xff\xff\xff", // map of 4 G entries
        &[0x91; 4_000],          // arrays in arrays
    ];
    let positions: [&[u8]; 4] = [
        b"",
        b"\x81\xa9RangePage\x81\xa4page\x81\xa2Ok\x81\xa4rows",
        b"\x81\xa9RangePage\x81\xa5later",
        b"\x81\xa6Gossip\x81\xa7updates",
    ];
    for position in positions {
        for item in hostile {
            assert!(decode_body(&[position, item].concat()).is_err());
        }
    }
}

#[test]
fn invalid_merkle_prefix_is_rejected() {
    for (depth, bits) in [(29, 0), (8, 256), (255, 1)] {
        let prefix = TokenPrefix { depth, bits };
        let body = TreeMessage::CompareHashes {
            epoch: RingEpoch::FIRST,
            placement: Placement::new(3),
            branches: vec![SubtreeHash { prefix, hash: 0 }],
            suspect_leaves: Vec::new(),
        };
        let id = RpcId(1);
        assert!(decode(&encode(&Message::Tree { id, body }).unwrap()).is_err());
    }
}

fn messages() -> impl Strategy<Value = Message> {
    let bytes = || prop::collection::vec(any::<u8>(), 0..300).prop_map(Bytes::from);
    let replicate = (any::<(u64, u64, u64, u64, u64)>(), bytes(), bytes()).prop_map(
        |((id, epoch, bucket, token, gc_epoch), key, record)| Message::Replicate {
            id: RpcId(id),
            epoch: RingEpoch::new(epoch),
            key: RecordKey::new(token, BucketId(bucket), key),
            record,
            gc_epoch: GcEpoch::new(gc_epoch),
            overwrite: None,
        },
    );
    let fetched = (any::<(u64, bool, u8, u64)>(), bytes());
    let fetched = fetched.prop_map(|((id, suspect, state, gc_epoch), record)| Message::Fetched {
        id: RpcId(id),
        reply: FetchReply {
            suspect,
            digest: state % 3 == 1 && gc_epoch % 2 == 1,
            gc_epoch: GcEpoch::new(gc_epoch),
            state: match state % 3 {
                0 => ReplicaKeyState::Absent,
                1 => ReplicaKeyState::Present(record),
                _ => ReplicaKeyState::Unreadable,
            },
            accepted: false,
        },
    });
    let row = (bytes(), bytes(), any::<Option<u64>>()).prop_map(|(key, record, digest)| Row {
        key,
        record,
        digest,
        ..Row::default()
    });
    let page = (any::<u64>(), prop::collection::vec(row, 0..5), prop::option::of(bytes()));
    let page = page.prop_map(|(id, rows, last_key)| Message::RangePage {
        id: RpcId(id),
        page: Box::new(Ok(RangePage { rows, last_key, extra: None })),
    });
    let forward = (any::<(u64, u32, u32)>(), any::<String>(), bytes());
    let forward = forward.prop_map(|((id, budget, timeout_ms), name, value)| {
        Message::Forward(Box::new(ForwardRequest {
            id: RpcId(id),
            principal: Principal::for_internal_request(name, Role::Admin),
            bucket: BucketId(1),
            time_left: Duration::from_micros(u64::from(budget)),
            trace: (id % 2 == 0)
                .then(|| Box::new(TraceParent { trace_id: u128::from(id) << 40, span_id: id })),
            write: WriteRequest {
                value: Some(value),
                issued_ms: id,
                timeout_ms,
                ..WriteRequest::default()
            },
            is_fallback: timeout_ms % 2 == 0,
            gc_epoch: GcEpoch::new(budget.into()),
        }))
    });
    prop_oneof![replicate, fetched, page, forward]
}

proptest! {
    #[test]
    fn messages_round_trip(message in messages()) {
        prop_assert_eq!(decode(&encode(&message).unwrap()).unwrap(), message);
    }

    #[test]
    fn decoding_random_bytes_does_not_panic(
                body in prop::collection::vec(any::<u8>(), 0..200),
    ) {
        let body = Bytes::from(body);
        let _ = decode(&body);
        let _ = decode_frame(&Frame { kind: kind::PEER_MESSAGE, flags: 0, id: 1, body });
    }

    #[test]
    fn decoding_corrupt_message_does_not_panic(
        which in any::<usize>(),
        at in any::<usize>(),
        to in any::<u8>(),
    ) {
        let samples = samples();
        let message = &samples[which % samples.len()];
        let mut bytes = BytesMut::from(&encode(message).unwrap()[..]);
        let at = at % bytes.len();
        bytes[at] = to;
        let _ = decode(&bytes.freeze());
    }
}
