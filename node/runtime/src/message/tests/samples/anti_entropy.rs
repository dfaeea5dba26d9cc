//! Samples of the messages of anti-entropy.

use super::*;

pub(super) fn messages() -> Vec<Message> {
    let prefix = TokenPrefix::new(8, 3).unwrap();
    let mut vector = VersionVector::new();
    let uuid = NodeUuid::new(7);
    let actor = Actor { uuid, epoch: 2 };
    vector.insert(Dot { actor, n: 5 });
    let epoch = RingEpoch::FIRST;
    let entry = |summary| LeafKey { record_key: record_key(), summary };
    let bodies = [
        TreeMessage::CompareHashes {
            epoch,
            placement: Placement::new(3),
            branches: vec![SubtreeHash { prefix, hash: 9 }],
            suspect_leaves: vec![1],
        },
        TreeMessage::Hashes {
            readiness: TreeReadiness::Ready,
            differing: vec![DifferingSubtree { prefix, hashes: vec![0, u64::MAX] }],
        },
        TreeMessage::AskLeaves {
            epoch,
            placement: Placement::new(3),
            leaves: vec![4],
            range: KeyRange { after: Some(record_key()), until: None },
        },
        TreeMessage::Leaves {
            entries: vec![
                entry(RecordSummary::Record { vector, hash: 6 }),
                entry(RecordSummary::Unreadable),
            ],
            more: true,
            is_incomplete: false,
        },
        TreeMessage::Pull { record_keys: vec![record_key()] },
        TreeMessage::Pulled {
            records: vec![
                (record_key(), ReplicaKeyState::Present(RECORD), GcEpoch::ZERO),
                (record_key(), ReplicaKeyState::Absent, GcEpoch::ZERO),
                (record_key(), ReplicaKeyState::Unreadable, GcEpoch::ZERO),
            ],
        },
        TreeMessage::Push { records: vec![(record_key(), RECORD, GcEpoch::ZERO)] },
        TreeMessage::Pushed { failed: 1 },
        TreeMessage::AskRoots(AskRoots { compare: true }),
        TreeMessage::Agreed { placement: Placement::new(3), ms_ago: 7 },
        TreeMessage::Roots(MerkleRoots {
            ready: true,
            hints: 1,
            repair_seq: 2,
            pairs: vec![report()],
            hint_lag_ms: None,
        }),
        TreeMessage::Leaves { entries: Vec::new(), more: false, is_incomplete: true },
    ];
    let id = ID;
    bodies.map(|body| Message::Tree { id, body }).to_vec()
}
