//! Generates arbitrary version vectors and version sets for property tests.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use proptest::prelude::*;

use crate::versions::{
    Actor, Dot, ModeState, OpHash, OpId, RecentOp, RecentOps, Sibling, VersionSet, VersionVector,
    fixtures::uuid,
};

fn op_id() -> impl Strategy<Value = OpId> {
    (0..3_u64, any::<u128>()).prop_map(|(principal, id)| OpId { principal, id })
}

/// Any version vector with up to four nodes and up to three epochs each.
pub(crate) fn version_vector() -> impl Strategy<Value = VersionVector> {
    let number = || prop_oneof![1..10_u64, 1..=u64::MAX];
    let entries = prop::collection::btree_map((0..4_u8, number()), number(), 0..8);
    entries.prop_map(|entries| {
        let actor = |(node, epoch)| Actor { uuid: uuid(node), epoch };
        let entries = entries.into_iter().map(|(key, n)| (actor(key), n));
        VersionVector::from_sorted(entries.collect()).expect("a map is sorted")
    })
}

fn sibling() -> impl Strategy<Value = Sibling> {
    let value = prop::option::of(prop::collection::vec(any::<u8>(), 0..50).prop_map(Bytes::from));
    let times = (any::<u64>(), prop::option::of(any::<u64>()), 0..2_u64);
    let content_type =
        prop::option::of("[!-~]{1,20}|[a-z]{255}".prop_map(|text| text.parse().unwrap()));
    let parts = (value, content_type, op_id(), any::<u64>(), times);
    parts.prop_map(|(value, content_type, op, request_hash, times)| Sibling {
        value,
        content_type,
        op,
        request_hash,
        written_at_ms: times.0,
        expires_at_ms: times.1,
        renewed_at_ms: times.2,
    })
}

fn op_hash() -> impl Strategy<Value = OpHash> {
    op_id().prop_map(OpId::hash)
}

/// Any valid version set, even if no history leads to it.
pub(crate) fn version_set() -> impl Strategy<Value = VersionSet> {
    let live = prop::collection::vec((any::<prop::sample::Index>(), any::<u64>(), sibling()), 0..5);
    let recent = prop::collection::btree_map(op_hash(), (any::<u32>(), any::<u64>()), 0..5);
    let horizon_ms = prop_oneof![Just(0), any::<u64>()];
    (version_vector(), live, recent, horizon_ms).prop_map(|(vector, live, recent, horizon_ms)| {
        let entries: Vec<(Actor, u64)> = vector.iter().collect();
        let mut siblings = BTreeMap::new();
        for (at, n, sibling) in live {
            if !entries.is_empty() {
                let (actor, max) = *at.get(&entries);
                let n = n % max + 1;
                siblings.insert(Dot { actor, n }, sibling);
            }
        }
        let recent = recent.into_iter().map(|(op, (request_hash, at_ms))| RecentOp {
            op,
            request_hash,
            at_ms,
        });
        let alive: BTreeSet<_> = siblings.values().map(|live| live.op.hash()).collect();
        let recent = recent.filter(|known| !alive.contains(&known.op)).collect();
        VersionSet::from_parts(
            ModeState::Siblings,
            siblings.into_iter().collect(),
            vector,
            RecentOps::from_parts(Bytes::new(), recent, horizon_ms).expect("a map is sorted"),
        )
        .expect("the parts obey the invariants")
    })
}
