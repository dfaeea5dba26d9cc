//! One node, whose process ends at any moment: the next one loads trees that fit the records.

use std::collections::BTreeMap;

use bytes::Bytes;
use proptest::prelude::*;

use crate::{
    identity::table::Opinion,
    node::fixture::{Bench, address},
    runtime::event::Event,
    storage::{Table, trees, trie::leaf_of},
};

/// Some keys that share leaves, and some that do not.
fn keys(bench: &Bench) -> Vec<String> {
    let mut leaves: BTreeMap<u32, Vec<String>> = BTreeMap::new();
    for number in 0..4_000 {
        let key = format!("key-{number}");
        let leaf = leaf_of(address(&bench.node.shared.cluster, &key).token);
        leaves.entry(leaf).or_default().push(key);
    }
    let (shared, alone): (Vec<_>, Vec<_>) = leaves.into_values().partition(|keys| keys.len() > 1);
    let mut keys = shared.into_iter().take(3).flatten().collect::<Vec<_>>();
    assert!(keys.len() >= 6, "some keys share a leaf");
    keys.extend(alone.into_iter().take(2).flatten());
    keys
}

/// What the next process would load fits the records. True if it would load anything.
fn check(bench: &Bench) -> bool {
    let (objects, stored) = (bench.table(Table::Objects), bench.table(Table::Trees));
    let is_sealed = stored.iter().any(|(key, _)| key.len() == 1);
    let differs = bench.node.view().audit_stored_tree(&objects, stored);
    assert_eq!(differs, None);
    is_sealed
}

fn is_ready(bench: &Bench) -> bool {
    let differs = bench.node.view().audit_tree(&bench.table(Table::Objects));
    assert_eq!(differs, None);
    bench.node.view().is_tree_ready()
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Put(usize),
    Delete(usize),
    /// The disk completes no write until the next step of this kind.
    Hold,
    /// The disk has no room until the next step of this kind.
    Fill,
    Pass(u64),
    Restart,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => (0_usize..8).prop_map(Step::Put),
        2 => (0_usize..8).prop_map(Step::Delete),
        2 => Just(Step::Hold),
        1 => Just(Step::Fill),
        2 => (1_u64..1_500).prop_map(Step::Pass),
        1 => Just(Step::Restart),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn the_stored_trees_fit_the_records_after_every_batch(
        steps in prop::collection::vec(step(), 0..60),
    ) {
        let mut bench = Bench::new(1);
        let keys = keys(&bench);
        let mut holds = false;
        for step in steps {
            match step {
                Step::Put(key) => {
                    bench.put(&keys[key], |_| ());
                }
                Step::Delete(key) => {
                    bench.delete(&keys[key], None);
                }
                Step::Hold if holds => bench.release_disk(),
                Step::Hold => bench.hold_disk(),
                Step::Fill => bench.is_disk_full = !bench.is_disk_full,
                Step::Pass(ms) => bench.pass(ms),
                Step::Restart => bench.restart(),
            }
            holds = match step {
                Step::Hold => !holds,
                Step::Restart => false,
                Step::Put(_) | Step::Delete(_) | Step::Fill | Step::Pass(_) => holds,
            };
            check(&bench);
        }
        bench.is_disk_full = false;
        bench.release_disk();
        // A scan rests as long as the disk has taken for its last page: all steps together, at most.
        bench.pass(60 * 1_500 + 5_000);
        prop_assert!(check(&bench) && is_ready(&bench));
        let is_correction = |event: &Event| matches!(event, Event::TreeCorrected { .. });
        prop_assert!(!bench.events.iter().any(is_correction));
    }
}

#[test]
fn a_start_loads_the_trees_and_reads_no_record() {
    let mut bench = Bench::new(1);
    for key in keys(&bench) {
        bench.put(&key, |_| ());
    }
    bench.pass(2_000);
    assert!(check(&bench));
    // A tree built from the records would include this one.
    let planted = bench.record("unknown", "value");
    bench.plant("unknown", planted);
    bench.restart();
    bench.pass(2_000);
    let is_correction = |event: &Event| matches!(event, Event::TreeCorrected { leaves: 1 });
    assert!(bench.events.iter().any(is_correction), "by the scrub");
    assert!(is_ready(&bench) && check(&bench));
}

#[test]
fn a_disk_may_be_slow_to_load_the_trees() {
    let mut bench = Bench::new(1);
    bench.put("key", |_| ());
    bench.pass(2_000);
    bench.restart();
    bench.hold_disk();
    bench.pass(2_000);
    assert!(!bench.node.view().is_tree_ready());
    bench.release_disk();
    bench.pass(10_000);
    assert!(is_ready(&bench) && check(&bench));
}

#[test]
fn without_a_seal_the_trees_are_built_from_the_records() {
    let mut bench = Bench::new(1);
    for key in keys(&bench) {
        bench.put(&key, |_| ());
    }
    bench.pass(2_000);
    bench.write(vec![trees::unseal()]);
    bench.plant("unknown", Bytes::from_static(b"rotten"));
    assert!(!check(&bench));
    bench.restart();
    bench.pass(2_000);
    assert!(is_ready(&bench) && check(&bench));
}

#[test]
fn a_seal_counts_only_if_the_last_process_has_renewed_it() {
    let mut bench = Bench::new(1);
    bench.put("key", |_| ());
    bench.pass(2_000);
    bench.restart();
    // Releases that change records without their leaves leave the seal as it is.
    let planted = bench.record("unknown", "value");
    bench.plant("unknown", planted);
    bench.restart();
    bench.pass(2_000);
    let is_correction = |event: &Event| matches!(event, Event::TreeCorrected { .. });
    assert!(
        !bench.events.iter().any(is_correction),
        "it was built from the records"
    );
    assert!(is_ready(&bench) && check(&bench));
}

#[test]
fn a_quarantine_breaks_the_seal() {
    let mut bench = Bench::new(3);
    bench.put("key", |write| write.w = Some(1));
    bench.pass(2_000);
    assert!(check(&bench));
    bench.opinion = Some(Opinion::Refused);
    bench.put("another", |write| write.w = Some(1));
    bench.hold_disk();
    bench.pass(2_500);
    bench.release_disk();
    assert_eq!(bench.quarantined(), 2);
    assert!(!check(&bench));
}
