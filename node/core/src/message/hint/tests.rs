//! Golden bytes of messages about hints. Lines may only be added.

use quorate_ring::NodeUuid;
use quorate_wire::Limit;

use super::*;
use crate::{
    message::{Message, RpcId, wire::golden},
    storage::BucketId,
    versions::{Actor, Clock, Dot},
};

const RECORD: Bytes = Bytes::from_static(b"\x00record");

fn samples() -> Vec<Message> {
    let key = RecordKey::new(u64::MAX, BucketId(1), "key".into());
    let epoch = RingEpoch::new(1);
    let (uuid, owner) = (NodeUuid::new(0xabcd), NodeId::new(2));
    let mut clock = Clock::new();
    let actor = Actor { uuid, epoch: 3 };
    clock.insert(Dot { actor, n: 5 });
    let kept = HintTotals {
        count: 3,
        bytes: 4,
        oldest_ms: 5,
        per_minute: 6,
        trouble: "t".to_owned(),
    };
    let bodies = vec![
        HintMessage::Store {
            epoch,
            key: key.clone(),
            owner,
            record: RECORD,
            generation: 9,
        },
        HintMessage::Deliver {
            epoch,
            key: key.clone(),
            record: RECORD,
            generation: 9,
        },
        HintMessage::Delivered {
            verdict: Verdict::Durable,
            clock,
        },
        HintMessage::Delivered {
            verdict: Verdict::Overloaded(Limit::DiskFull),
            clock: Clock::new(),
        },
        HintMessage::Ask { key },
        HintMessage::Held {
            complete: true,
            hints: vec![(owner, RECORD)],
            generation: 9,
        },
        HintMessage::Count,
        HintMessage::Counted {
            complete: false,
            kept: vec![(owner, kept)],
        },
    ];
    let id = RpcId(0x102);
    let message = |body| Message::Hint { id, body };
    bodies.into_iter().map(message).collect()
}

/// In the order of [`samples`].
const GOLDEN: &[&str] = &[
    "2d000000f0000001020100000000000085a16501a16b83a174cfffffffffffffffffa16201a16bc4036b6579\
     a16f02a172c407007265636f7264a16709",
    "2a000000f1000001020100000000000084a16501a16b83a174cfffffffffffffffffa16201a16bc4036b6579\
     a172c407007265636f7264a16709",
    "1c000000f2000001020100000000000082a17601a163c414010000000000000000000000000000abcd010305",
    "15000000f2000001020100000000000083a17603a164a96469736b5f66756c6ca163c40100",
    "19000000f3000001020100000000000081a16b83a174cfffffffffffffffffa16201a16bc4036b6579",
    "2d000000f4000001020100000000000083a8636f6d706c657465c3a568696e74739182a16f02a172c4070072\
     65636f7264aa67656e65726174696f6e09",
    "01000000f5000001020100000000000080",
    "48000000f6000001020100000000000082a8636f6d706c657465c2a46b6570749186a56f776e657202a5636f\
     756e7403a5627974657304a96f6c646573745f6d7305aa7065725f6d696e75746506a774726f75626c65a174",
];

#[test]
fn messages_about_hints_have_these_bytes() {
    golden::have_these_bytes(&samples(), GOLDEN);
}

#[test]
fn a_cut_message_about_hints_is_refused() {
    golden::are_refused_when_cut(&samples());
}
