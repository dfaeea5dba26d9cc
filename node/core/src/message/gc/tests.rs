//! Golden bytes of messages about garbage collection, and malformed ones that are refused.

use bytes::{Bytes, BytesMut};
use quorate_wire::frame;

use super::*;
use crate::{
    message::{
        BucketId, Message, RpcId,
        wire::{decode, golden},
    },
    storage::RecordKey,
};

fn samples() -> Vec<Message> {
    let epoch = RingEpoch::FIRST;
    let place = RecordKey {
        token: u64::MAX,
        bucket: BucketId(1),
        key: Bytes::from_static(b"key"),
    };
    let candidate = |goal| Candidate {
        place: place.clone(),
        digest: 1 << 64 | 2,
        goal,
    };
    let (slot, generation) = (255, 1 << 32);
    let bodies = [
        GcMessage::Vote {
            epoch,
            slot,
            candidates: vec![candidate(Goal::Collect), candidate(Goal::Compact)],
        },
        GcMessage::Voted {
            readiness: GcReadiness::Good,
            generation,
            agreed: vec![true, false],
        },
        GcMessage::Fence {
            epoch,
            slot,
            generation,
        },
        GcMessage::Fenced {
            readiness: GcReadiness::Hints,
        },
        GcMessage::Commit {
            epoch,
            slot,
            generation,
            candidates: vec![candidate(Goal::Collect)],
        },
        GcMessage::Committed { done: 1 },
        GcMessage::Behind { slot, generation },
    ];
    let id = RpcId(0x0102);
    bodies.map(|body| Message::Gc { id, body }).to_vec()
}

/// In the order of [`samples`].
const GOLDEN: &[&str] = &[
    "4f00000022010001020100000000000083a16501a173ccffa1699284a16b83a174cfffffffffffffffffa162\
     01a16bc4036b6579a16801a16c02a1770184a16b83a174cfffffffffffffffffa16201a16bc4036b6579a168\
     01a16c02a17702",
    "1400000023010001020100000000000083a167cf0000000100000000a16301a16192c3c2",
    "1300000024010001020100000000000083a16501a173ccffa167cf0000000100000000",
    "0400000025010001020100000000000081a16305",
    "3800000026010001020100000000000084a16501a173ccffa167cf0000000100000000a1699184a16b83a174\
     cfffffffffffffffffa16201a16bc4036b6579a16801a16c02a17701",
    "0400000027010001020100000000000081a16301",
    "1000000028010001020100000000000082a173ccffa167cf0000000100000000",
];

#[test]
fn messages_about_gc_have_these_bytes() {
    golden::have_these_bytes(&samples(), GOLDEN);
}

#[test]
fn a_cut_message_about_gc_is_refused() {
    golden::are_refused_when_cut(&samples());
}

#[test]
fn unknown_goals_and_readiness_are_refused() {
    #[derive(Serialize)]
    struct Fenced {
        c: u64,
    }
    for (code, known) in [(5, true), (99, false)] {
        let mut out = BytesMut::new();
        frame::append(&mut out, 293, 1, &Fenced { c: code }).unwrap();
        assert_eq!(decode(&out.freeze()).is_ok(), known);
    }
}
