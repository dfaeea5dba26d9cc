//! Golden bytes of messages about Merkle trees. Lines may only be added.

use bytes::BytesMut;
use quorate_ring::{NodeUuid, Placement};
use quorate_wire::frame;

use super::*;
use crate::{
    message::{
        Message, RpcId,
        wire::{decode, golden},
    },
    storage::{BucketId, RecordKey},
    versions::{Actor, Clock, Dot},
};

const KEY: Bytes = Bytes::from_static(b"key");
const RECORD: Bytes = Bytes::from_static(b"\x00record");

fn place() -> RecordKey {
    RecordKey {
        token: u64::MAX,
        bucket: BucketId(1),
        key: KEY,
    }
}

fn report() -> PairReport {
    PairReport {
        peer: NodeId::new(2),
        placement: Placement::new(3),
        root: 4,
        leads: true,
        generation: 5,
        agreed_ms_ago: Some(6),
        behind_keys: 7,
        moved_keys: 8,
        moved_bytes: 9,
        trouble: "t".to_owned(),
    }
}

fn samples() -> Vec<Message> {
    let prefix = Prefix::new(8, 3).unwrap();
    let mut clock = Clock::new();
    let uuid = NodeUuid::new(7);
    let actor = Actor { uuid, epoch: 2 };
    clock.insert(Dot { actor, n: 5 });
    let epoch = RingEpoch::FIRST;
    let entry = |holds| Entry {
        place: place(),
        holds,
    };
    let bodies = [
        TreeMessage::Ask {
            epoch,
            placement: Placement::new(3),
            branches: vec![Branch { prefix, sum: 9 }],
            doubtful: vec![1],
        },
        TreeMessage::Sums {
            readiness: TreeReadiness::Ready,
            differing: vec![Differing {
                prefix,
                sums: vec![0, u64::MAX],
            }],
        },
        TreeMessage::AskLeaves {
            epoch,
            placement: Placement::new(3),
            leaves: vec![4],
            after: Some(place()),
        },
        TreeMessage::Leaves {
            entries: vec![
                entry(Holds::Record { clock, hash: 6 }),
                entry(Holds::Unreadable),
            ],
            more: true,
            blind: false,
        },
        TreeMessage::Pull {
            places: vec![place()],
        },
        TreeMessage::Pulled {
            records: vec![
                (place(), ReplicaState::Present(RECORD), 0),
                (place(), ReplicaState::Absent, 0),
                (place(), ReplicaState::Unreadable, 0),
            ],
        },
        TreeMessage::Push {
            records: vec![(place(), RECORD, 0)],
        },
        TreeMessage::Pushed { failed: 1 },
        TreeMessage::AskRoots { compare: true },
        TreeMessage::Roots {
            ready: true,
            hints: 1,
            generation: 2,
            pairs: vec![report()],
        },
        TreeMessage::Leaves {
            entries: Vec::new(),
            more: false,
            blind: true,
        },
    ];
    let id = RpcId(0x0102);
    bodies.map(|body| Message::Tree { id, body }).to_vec()
}

/// In the order of [`samples`].
const GOLDEN: &[&str] = &[
    "12000000fa000001020100000000000084a16501a16e03a1629193080309a1649101",
    "15000000fb000001020100000000000082a17301a164919308039200cfffffffffffffffff",
    "23000000fc000001020100000000000084a16501a16e03a16c9104a16183a174cfffffffffffffffffa16201\
     a16bc4036b6579",
    "57000000fd000001020100000000000082a1699283a16b83a174cfffffffffffffffffa16201a16bc4036b65\
     79a163c4140100000000000000000000000000000007010205a1680682a16b83a174cfffffffffffffffffa1\
     6201a16bc4036b6579a16800a16dc3",
    "1a000000fe000001020100000000000081a1699183a174cfffffffffffffffffa16201a16bc4036b6579",
    "6b000000ff000001020100000000000081a1699383a16b83a174cfffffffffffffffffa16201a16bc4036b65\
     79a17302a172c407007265636f726483a16b83a174cfffffffffffffffffa16201a16bc4036b6579a17301a1\
     72c40083a16b83a174cfffffffffffffffffa16201a16bc4036b6579a17303a172c400",
    "2b00000000010001020100000000000081a1699183a16b83a174cfffffffffffffffffa16201a16bc4036b65\
     79a17302a172c407007265636f7264",
    "0400000001010001020100000000000081a16601",
    "0a00000002010001020100000000000081a7636f6d70617265c3",
    "8400000003010001020100000000000084a57265616479c3a568696e747301aa67656e65726174696f6e02a5\
     7061697273918aa47065657202a16e03a4726f6f7404a56c65616473c3aa67656e65726174696f6e05ad6167\
     726565645f6d735f61676f06ab626568696e645f6b65797307aa6d6f7665645f6b65797308ab6d6f7665645f\
     627974657309a774726f75626c65a174",
    "0e000000fd000001020100000000000083a16990a16dc2a5626c696e64c3",
];

#[test]
fn messages_about_trees_have_these_bytes() {
    golden::have_these_bytes(&samples(), GOLDEN);
}

#[test]
fn a_cut_message_about_trees_is_refused() {
    golden::are_refused_when_cut(&samples());
}

#[test]
fn prefixes_that_do_not_exist_are_refused() {
    for (depth, bits) in [(21, 0), (8, 256), (255, 1)] {
        let prefix = Prefix { depth, bits };
        let body = TreeMessage::Ask {
            epoch: RingEpoch::FIRST,
            placement: Placement::new(3),
            branches: vec![Branch { prefix, sum: 0 }],
            doubtful: Vec::new(),
        };
        let mut out = BytesMut::new();
        frame::append_variant(&mut out, 1, &body).unwrap();
        assert!(decode(&out.freeze()).is_err());
    }
}
