//! Golden bytes of messages about maintenance. Lines may only be added.

use super::*;
use crate::{
    message::{BucketId, Message, RpcId, wire::golden},
    storage::RecordKey,
};

fn samples() -> Vec<Message> {
    let seen = |hash, suspect| Seen {
        place: RecordKey {
            token: u64::MAX,
            bucket: BucketId(1),
            key: Bytes::from_static(b"key"),
        },
        hash,
        suspect,
    };
    let progress = ScrubProgress {
        wished: 2,
        fulfilled: 1,
        passes: 3,
        running: true,
        reached_millionths: 500_000,
        records: 4,
        bytes: 5,
        damaged: 6,
        ended_ms_ago: Some(7),
    };
    let bodies = [
        MaintenanceMessage::Scrub { begin: true },
        MaintenanceMessage::Scrubbing(progress),
        MaintenanceMessage::Inspect {
            first: Bytes::from_static(b"f"),
            end: Bytes::new(),
            look: 2,
        },
        MaintenanceMessage::Inspected {
            look: 2,
            records: vec![seen(Some(9), false), seen(None, false), seen(Some(0), true)],
            bytes: 10,
            next: Bytes::from_static(b"n"),
            blind_until: Bytes::from_static(b"b"),
        },
        MaintenanceMessage::Drain { on: true },
        MaintenanceMessage::Drained { on: false },
        MaintenanceMessage::ListQuarantine {
            first: Bytes::from_static(b"f"),
        },
        MaintenanceMessage::QuarantinePage {
            records: vec![(Bytes::from_static(b"k"), Bytes::from_static(b"v"))],
            next: Bytes::from_static(b"n"),
        },
        MaintenanceMessage::Discard {
            keys: vec![Bytes::from_static(b"k"), Bytes::from_static(b"l")],
        },
        MaintenanceMessage::Discarded { count: 2 },
        MaintenanceMessage::Compact { begin: true },
        MaintenanceMessage::Compacting(Box::new(CompactionStatus {
            wished: 2,
            fulfilled: 1,
            percent: 3,
            disk_bytes: 4,
            failure: Some("f".to_owned()),
            ..CompactionStatus::default()
        })),
    ];
    let id = RpcId(0x0102);
    bodies
        .map(|body| Message::Maintenance { id, body })
        .to_vec()
}

/// In the order of [`samples`].
const GOLDEN: &[&str] = &[
    "0800000004010001020100000000000081a5626567696ec3",
    "5900000005010001020100000000000089a677697368656402a966756c66696c6c656401a670617373657303\
     a772756e6e696e67c3a772656163686564ce0007a120a77265636f72647304a5627974657305a764616d6167\
     656406ac656e6465645f6d735f61676f07",
    "1600000006010001020100000000000083a56669727374c40166a3656e64c400a46c6f6f6b02",
    "7300000007010001020100000000000085a46c6f6f6b02a1699382a16b83a174cfffffffffffffffffa16201\
     a16bc4036b6579a1680983a174cfffffffffffffffffa16201a16bc4036b657983a16b83a174cfffffffffff\
     ffffffa16201a16bc4036b6579a16800a178c3a562797465730aa46e657874c4016ea5626c696e64c40162",
    "0500000008010001020100000000000081a26f6ec3",
    "0500000009010001020100000000000081a26f6ec2",
    "0a0000000a010001020100000000000081a56669727374c40166",
    "170000000b010001020100000000000082a1699182a16bc4016ba176c40176a46e657874c4016e",
    "0d0000000c010001020100000000000081a46b65797392c4016bc4016c",
    "080000000d010001020100000000000081a5636f756e7402",
    "0800000036010001020100000000000081a5626567696ec3",
    "4c00000037010001020100000000000088a46e6f6465a0a673696c656e74c2a677697368656402a966756c66\
     696c6c656401a9736372756262696e67c2a770657263656e7403aa6469736b5f627974657304a76661696c757265a166",
];

#[test]
fn messages_about_maintenance_have_these_bytes() {
    golden::have_these_bytes(&samples(), GOLDEN);
}

#[test]
fn a_cut_message_about_maintenance_is_refused() {
    golden::are_refused_when_cut(&samples());
}
