//! Property tests of version sets: laws that must hold after any history of writes and merges.

use proptest::prelude::*;

use super::reference_model::{
    CausalModel, REPLICAS, faulty_history, id_reuse_history, retrying_history,
};
use crate::{
    storage::{
        RecordKey,
        format::{self, Record},
    },
    versions::VersionSet,
};

fn merge_of(a: &VersionSet, b: &VersionSet) -> VersionSet {
    let mut merged = a.clone();
    let changed = merged.merge(b);
    assert_eq!(changed, merged != *a, "merge says whether it changed anything");
    merged
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_000))]

    #[test]
    fn live_versions_match_causal_history_model(history in faulty_history()) {
        let mut world = CausalModel::from_history(&[]);
        for step in history {
            world.step(step);
            for replica in 0..REPLICAS {
                let model: Vec<_> = world.expected_live_ops(replica).into_iter().collect();
                prop_assert_eq!(world.actual_live_ops(replica), model);
            }
        }
    }

    #[test]
    fn merge_is_commutative_associative_and_idempotent(history in faulty_history()) {
        let world = CausalModel::from_history(&history);
        let actual = |replica: usize| world.states[replica].clone().unwrap_or_default();
        let a = actual(0);
        let b = actual(1);
        let c = actual(2);
        prop_assert_eq!(merge_of(&a, &b), merge_of(&b, &a));
        prop_assert_eq!(merge_of(&merge_of(&a, &b), &c), merge_of(&a, &merge_of(&b, &c)));
        let ab = merge_of(&a, &b);
        prop_assert_eq!(merge_of(&a, &a), a);
        prop_assert_eq!(merge_of(&ab, &b), ab);
    }

    #[test]
    fn merge_keeps_concurrent_versions(history in faulty_history()) {
        let world = CausalModel::from_history(&history);
        let actual = |replica: usize| world.states[replica].clone().unwrap_or_default();
        let a = actual(0);
        let b = actual(1);
        let merged = merge_of(&a, &b);
        prop_assert!(merged.version_vector().dominates(a.version_vector()));
        prop_assert!(merged.version_vector().dominates(b.version_vector()));
        for (ours, theirs) in [(&a, &b), (&b, &a)] {
            for (dot, sibling) in ours.siblings() {
                if !theirs.version_vector().covers(dot) {
                    prop_assert!(merged.siblings().any(|kept| kept == (dot, sibling)));
                }
            }
        }
    }

    #[test]
    fn retried_write_is_neither_lost_nor_duplicated(
        history in retrying_history(),
    ) {
        let mut world = CausalModel::from_history(&[]);
        for step in history {
            world.step(step);
            for replica in 0..REPLICAS {
                let actual = world.actual_live_ops(replica);
                prop_assert!(actual.windows(2).all(|pair| pair[0] != pair[1]));
                let model = world.expected_live_ops(replica);
                prop_assert!(model.iter().all(|op| actual.contains(op)));
            }
        }
    }

    #[test]
    fn retried_write_is_applied_once_after_convergence(history in retrying_history()) {
        let mut world = CausalModel::from_history(&history);
        world.merge_all();
        world.merge_all();
        for replica in 0..REPLICAS {
            let model: Vec<_> = world.expected_live_ops(replica).into_iter().collect();
            prop_assert_eq!(world.actual_live_ops(replica), model);
            prop_assert_eq!(&world.states[replica], &world.states[0]);
        }
    }

    #[test]
    #[ignore = "second tier"]
    fn merged_records_round_trip_despite_reused_op_ids(history in id_reuse_history()) {
        let mut world = CausalModel::from_history(&[]);
        for step in history {
            world.step(step);
            let actual: Vec<VersionSet> = world.states.iter().flatten().cloned().collect();
            let pairs = actual.iter().flat_map(|a| actual.iter().map(move |b| (a, b)));
            for (a, b) in pairs {
                let version_set = merge_of(a, b);
                prop_assert_eq!(&version_set, &merge_of(b, a));
                let record = Record::from_version_set(version_set);
                let stored = format::encode(&RecordKey::token_lower_bound(1), &record);
                prop_assert_eq!(format::decode(&RecordKey::token_lower_bound(1), &stored), Ok(record));
            }
        }
    }

    #[test]
    fn replicas_converge_despite_reused_op_ids(history in id_reuse_history()) {
        let mut world = CausalModel::from_history(&history);
        world.merge_all();
        world.merge_all();
        for replica in 0..REPLICAS {
            prop_assert_eq!(&world.states[replica], &world.states[0]);
        }
    }
}
