//! Tests that batched messages round-trip in order, and that frames respect their size limits.

use bytes::{Bytes, BytesMut};
use quorate_model::gc_epoch::GcEpoch;
use quorate_ring::RingEpoch;
use quorate_wire::Frame;

use super::samples::{record_key, samples};
use crate::message::{
    Message, RpcId,
    batch::{FramePacker, MESSAGES_MAX, append_frame, decode_frame},
    wire::parse_single_frame,
};

fn frames(messages: impl IntoIterator<Item = Message>) -> Vec<Frame> {
    let mut packer = FramePacker::default();
    for message in messages {
        packer.push(message);
    }
    let encode = |messages: Vec<Message>| {
        let mut out = BytesMut::new();
        append_frame(&messages, &mut out).unwrap();
        parse_single_frame(&out.freeze()).unwrap()
    };
    packer.into_frames().into_iter().map(encode).collect()
}

fn write_of(bytes: usize) -> Message {
    Message::Replicate {
        id: RpcId(1),
        epoch: RingEpoch::FIRST,
        key: record_key(),
        record: Bytes::from(vec![0; bytes]),
        gc_epoch: GcEpoch::ZERO,
        overwrite: None,
    }
}

#[test]
fn batched_messages_round_trip_in_order() {
    let sent: Vec<_> = samples().into_iter().flat_map(|sample| [write_of(1), sample]).collect();
    let frames = frames(sent.clone());
    let arrived = frames.iter().flat_map(|frame| decode_frame(frame).unwrap());
    assert_eq!(arrived.collect::<Vec<_>>(), sent);
}

#[test]
fn batches_match_golden_bytes() {
    let mut bodies = Vec::new();
    for sample in samples() {
        if let [frame] = &frames([sample.clone(), sample])[..] {
            bodies.extend_from_slice(&frame.body);
        }
    }
    assert_eq!(crc32c::crc32c(&bodies), 0xb8a9_ee55, "the protocol has changed");
}

#[test]
fn batch_frame_respects_message_and_byte_limits() {
    let counts = |sizes: &[usize]| -> Vec<usize> {
        let frames = frames(sizes.iter().copied().map(write_of));
        frames.iter().map(|frame| decode_frame(frame).unwrap().len()).collect()
    };
    assert_eq!(counts(&[200; MESSAGES_MAX + 2]), [MESSAGES_MAX, 2]);
    assert_eq!(counts(&[30_000; 5]), [2, 2, 1]);
    assert_eq!(counts(&[1, 1, 2 << 20, 1, 1]), [2, 1, 2]);
}

#[test]
fn truncated_batch_is_rejected() {
    let mut frame = frames([write_of(1), write_of(2)]).remove(0);
    for end in (0..frame.body.len()).rev() {
        frame.body.truncate(end);
        assert!(decode_frame(&frame).is_err());
    }
}
