//! Golden bytes of messages about strong keys. Lines may only be added.

use super::*;
use crate::{
    message::{Message, RpcId, wire::golden},
    storage::BucketId,
};

fn samples() -> Vec<Message> {
    let epoch = RingEpoch::new(7);
    let key = RecordKey::new(u64::MAX, BucketId(1), "key".into());
    let record = Bytes::from_static(b"\x00record");

    let round = RoundName(Round {
        stamp: Stamp::new(7 << 32 | 1),
        actor: Actor {
            uuid: NodeUuid::new(1 << 64 | 2),
            epoch: 3,
        },
    });
    let messages = [
        StrongMessage::Prepare {
            epoch,
            key: key.clone(),
            round,
        },
        StrongMessage::Promised {
            record: record.clone(),
            generation: 0,
        },
        StrongMessage::Accept {
            epoch,
            key,
            record,
            generation: 1 << 32,
        },
        StrongMessage::Accepted { round, n: 4 },
        StrongMessage::Refused { promised: round },
    ];
    let id = RpcId(0x0102);
    messages.map(|body| Message::Strong { id, body }).to_vec()
}

/// In the order of [`samples`].
const GOLDEN: &[&str] = &[
    "330000002c010001020100000000000083a16507a16b83a174cfffffffffffffffffa16201a16bc4036b6579\
     a17084a173cf0000000700000001a16801a16c02a16503",
    "0c0000002d010001020100000000000081a172c407007265636f7264",
    "320000002e010001020100000000000084a16507a16b83a174cfffffffffffffffffa16201a16bc4036b6579\
     a172c407007265636f7264a167cf0000000100000000",
    "1b0000002f010001020100000000000082a17084a173cf0000000700000001a16801a16c02a16503a16e04",
    "1800000030010001020100000000000081a17084a173cf0000000700000001a16801a16c02a16503",
];

#[test]
fn messages_about_strong_keys_have_these_bytes() {
    golden::have_these_bytes(&samples(), GOLDEN);
}

#[test]
fn a_cut_message_about_strong_keys_is_refused() {
    golden::are_refused_when_cut(&samples());
}
