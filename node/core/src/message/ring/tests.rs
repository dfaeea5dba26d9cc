//! Golden bytes of messages about the ring. Lines may only be added.

use super::*;
use crate::{
    message::{Message, RpcId, wire::golden},
    storage::BucketId,
};

const VALUE: Bytes = Bytes::from_static(b"value");

const fn empty_page(error: Option<String>, generations: Vec<(u8, u64)>) -> RingMessage {
    RingMessage::Page {
        after: Bytes::new(),
        items: Vec::new(),
        next: Bytes::new(),
        error,
        share: 0,
        generations,
    }
}

fn samples() -> Vec<Message> {
    let epoch = RingEpoch::new(7);
    let ballot = |round| Ballot {
        round,
        uuid: 1 << 64 | 2,
        boot: 3,
    };
    let voted = |vote| RingMessage::Voted {
        epoch,
        ballot: ballot(4),
        vote,
    };
    let progress = Progress {
        epoch: 7,
        uuid: 1 << 64 | 2,
        staged: 3,
        done: 4,
        total: 5,
        bytes: 6,
        disk_bytes: 7,
        disk_free: 8,
        clean: true,
        draining: false,
        config_format: 0,
    };
    let item = |generation| Item {
        key: RecordKey::new(u64::MAX, BucketId(1), "key".into()),
        record: Bytes::from_static(b"\x00record"),
        generation,
    };
    let messages = [
        RingMessage::Prepare {
            epoch,
            ballot: ballot(4),
        },
        RingMessage::Propose {
            epoch,
            ballot: ballot(4),
            value: VALUE,
        },
        voted(Vote::Promise(None)),
        voted(Vote::Promise(Some((ballot(3), VALUE)))),
        voted(Vote::Accepted),
        voted(Vote::Refused(ballot(5))),
        RingMessage::ClusterConfig(VALUE),
        RingMessage::Stale(VALUE),
        RingMessage::Want,
        RingMessage::Beat(progress),
        RingMessage::Beat(Progress::default()),
        RingMessage::Staged(VALUE),
        RingMessage::StagedIs(9),
        RingMessage::Pull {
            epoch,
            first: 1,
            last: u64::MAX,
            after: VALUE,
            held: Vec::new(),
        },
        RingMessage::Pull {
            epoch,
            first: 0,
            last: 1,
            after: Bytes::new(),
            held: Vec::new(),
        },
        RingMessage::Page {
            after: VALUE,
            items: vec![item(0), item(9)],
            next: Bytes::from_static(b"next"),
            error: None,
            share: 500,
            generations: Vec::new(),
        },
        empty_page(Some("no".to_owned()), Vec::new()),
        RingMessage::Pull {
            epoch,
            first: 0,
            last: 1,
            after: Bytes::new(),
            held: vec![1, u64::MAX],
        },
        empty_page(None, vec![(3, 9)]),
    ];
    let id = RpcId(0x0102);
    messages
        .map(|message| Message::Ring { id, message })
        .to_vec()
}

/// In the order of [`samples`].
const GOLDEN: &[&str] = &[
    "280000000e010001020100000000000082a565706f636807a662616c6c6f7484a5726f756e6404a468696768\
     01a36c6f7702a4626f6f7403",
    "350000000f010001020100000000000083a565706f636807a662616c6c6f7484a5726f756e6404a468696768\
     01a36c6f7702a4626f6f7403a576616c7565c40576616c7565",
    "2e00000010010001020100000000000083a565706f636807a662616c6c6f7484a5726f756e6404a468696768\
     01a36c6f7702a4626f6f7403a4636f646501",
    "5a00000010010001020100000000000085a565706f636807a662616c6c6f7484a5726f756e6404a468696768\
     01a36c6f7702a4626f6f7403a56f7468657284a5726f756e6403a46869676801a36c6f7702a4626f6f7403a4\
     636f646501a576616c7565c40576616c7565",
    "2e00000010010001020100000000000083a565706f636807a662616c6c6f7484a5726f756e6404a468696768\
     01a36c6f7702a4626f6f7403a4636f646502",
    "4d00000010010001020100000000000084a565706f636807a662616c6c6f7484a5726f756e6404a468696768\
     01a36c6f7702a4626f6f7403a56f7468657284a5726f756e6405a46869676801a36c6f7702a4626f6f7403a4\
     636f646503",
    "0e00000011010001020100000000000081a576616c7565c40576616c7565",
    "0e00000012010001020100000000000081a576616c7565c40576616c7565",
    "0100000013010001020100000000000080",
    "5600000014010001020100000000000082a565706f636807a870726f67726573738aa46869676801a36c6f77\
     02a673746167656403a4646f6e6504a5746f74616c05a5627974657306a46469736b07a46672656508a5636c\
     65616ec3a8647261696e696e67c2",
    "4900000014010001020100000000000081a870726f677265737389a46869676800a36c6f7700a67374616765\
     6400a4646f6e6500a5746f74616c00a5627974657300a46469736b00a5636c65616ec2a8647261696e696e67\
     c2",
    "0e00000015010001020100000000000081a576616c7565c40576616c7565",
    "0700000016010001020100000000000081a4636f646509",
    "2a00000017010001020100000000000084a565706f636807a576616c7565c40576616c7565a5666972737401\
     a46c617374cfffffffffffffffff",
    "0e00000017010001020100000000000082a565706f636807a46c61737401",
    "7400000018010001020100000000000084a576616c7565c40576616c7565a46e657874c4046e657874a56974\
     656d739282a16b83a174cfffffffffffffffffa16201a16bc4036b6579a172c407007265636f726483a16b83\
     a174cfffffffffffffffffa16201a16bc4036b6579a172c407007265636f7264a16709a57368617265cd01f4",
    "0a00000018010001020100000000000081a56572726f72a26e6f",
    "1e00000017010001020100000000000083a565706f636807a46c61737401a468656c649201cfffffffffffff\
     ffff",
    "1100000018010001020100000000000081ab67656e65726174696f6e7391920309",
];

#[test]
fn messages_about_the_ring_have_these_bytes() {
    golden::have_these_bytes(&samples(), GOLDEN);
}

#[test]
fn a_cut_message_about_the_ring_is_refused() {
    golden::are_refused_when_cut(&samples());
}
