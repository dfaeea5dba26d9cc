//! Tests that after a crash at any point, the restored Merkle trees match the records.

use std::collections::BTreeMap;

use bytes::Bytes;
use proptest::prelude::*;
use quorate_model::{
    gc_epoch::GcEpoch,
    storage::{
        Table, data_dir_identity::member_incarnations::DataDirCheckResult, merkle_format,
        merkle_trie::MerkleDepth,
    },
};
use quorate_runtime::{
    effect::observability_event::Event,
    fixtures::record_key,
    message::{
        Message, RpcId,
        handoff::{Handoff, HandoffRecord},
    },
};

use crate::node::fixture::Fixture;

impl Fixture {
    /// Changes the depth of the trees, as a ring of another size would. A restart undoes that.
    pub(crate) fn deepen_trees_at(&mut self, sizes: [u32; 2]) {
        let shared = &mut self.node.shared;
        shared.cluster.limits.tree_depth_thresholds = sizes;
        shared.replica.set_merkle_tree_depth(shared.cluster.merkle_tree_depth());
        self.node.components.derived_tables().configure(&shared.cx());
    }
}

/// Returns test keys of which some share a Merkle leaf and some do not.
fn keys_sharing_leaves(fixture: &Fixture) -> Vec<String> {
    let mut leaves: BTreeMap<u32, Vec<String>> = BTreeMap::new();
    for number in 0..4_000 {
        let key = format!("key-{number}");
        let leaf =
            MerkleDepth::MIN.leaf_of_token(record_key(&fixture.node.shared.cluster, &key).token);
        leaves.entry(leaf).or_default().push(key);
    }
    let (shared, alone): (Vec<_>, Vec<_>) = leaves.into_values().partition(|keys| keys.len() > 1);
    let mut keys = shared.into_iter().take(3).flatten().collect::<Vec<_>>();
    assert!(keys.len() >= 6, "some keys share a leaf");
    keys.extend(alone.into_iter().take(2).flatten());
    keys
}

/// Asserts that the stored leaf hashes match the records. Returns true if a restart would use them.
fn check_stored_hashes(fixture: &Fixture) -> bool {
    let objects = fixture.table_contents(Table::Objects);
    let stored = fixture.table_contents(Table::Trees);
    let is_sealed = stored.iter().any(|(key, _)| key.len() == 1);
    let differs = fixture.node.state_view().audit_stored_merkle_tree(&objects, stored);
    assert_eq!(differs, None);
    is_sealed
}

fn is_ready(fixture: &Fixture) -> bool {
    let differs =
        fixture.node.state_view().audit_merkle_tree(&fixture.table_contents(Table::Objects));
    assert_eq!(differs, None);
    fixture.node.state_view().is_merkle_tree_ready()
}

#[derive(Clone, Copy, Debug)]
enum TestStep {
    Put(usize),
    Delete(usize),
    /// The simulated disk stops completing writes, until the next `ToggleDiskStall` step.
    ToggleDiskStall,
    /// The disk is full until the next `ToggleDiskFull` step.
    ToggleDiskFull,
    AdvanceTime(u64),
    Restart,
    DeepenAt([u32; 2]),
}

fn any_step() -> impl Strategy<Value = TestStep> {
    prop_oneof![
        8 => (0_usize..8).prop_map(TestStep::Put),
        2 => (0_usize..8).prop_map(TestStep::Delete),
        2 => Just(TestStep::ToggleDiskStall),
        1 => Just(TestStep::ToggleDiskFull),
        2 => (1_u64..1_500).prop_map(TestStep::AdvanceTime),
        1 => Just(TestStep::Restart),
        2 => [1_u32..3, 1_u32..3].prop_map(TestStep::DeepenAt),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    #[ignore = "second tier"]
    fn stored_merkle_hashes_match_records_after_every_batch(
        steps in prop::collection::vec(any_step(), 0..60),
    ) {
        let mut fixture = Fixture::new(1);
        let keys = keys_sharing_leaves(&fixture);
        let mut is_stalled = false;
        for step in steps {
            match step {
                TestStep::Put(key) => {
                    fixture.put(&keys[key], |_| ());
                }
                TestStep::Delete(key) => {
                    fixture.delete(&keys[key], None);
                }
                TestStep::ToggleDiskStall if is_stalled => fixture.release_disk_completions(),
                TestStep::ToggleDiskStall => fixture.hold_disk_completions(),
                TestStep::ToggleDiskFull => fixture.is_disk_full = !fixture.is_disk_full,
                TestStep::AdvanceTime(ms) => fixture.advance_ms(ms),
                TestStep::Restart => fixture.restart(),
                TestStep::DeepenAt(sizes) => fixture.deepen_trees_at(sizes),
            }
            is_stalled = match step {
                TestStep::ToggleDiskStall => !is_stalled,
                TestStep::Restart => false,
                TestStep::Put(_) | TestStep::Delete(_) | TestStep::ToggleDiskFull
                | TestStep::AdvanceTime(_) | TestStep::DeepenAt(_) => is_stalled,
            };
            check_stored_hashes(&fixture);
        }
        fixture.is_disk_full = false;
        fixture.release_disk_completions();
        // Wait until the background scan resumes. It pauses as long as its last page took, which is at
        // most the duration of all test steps.
        fixture.advance_ms(60 * 1_500 + 5_000);
        prop_assert!(check_stored_hashes(&fixture) && is_ready(&fixture));
        let is_correction = |event: &Event| matches!(event, Event::TreeCorrected { .. });
        prop_assert!(!fixture.events.iter().any(is_correction));
    }
}

#[test]
fn restart_restores_merkle_trees_without_reading_records() {
    let mut fixture = Fixture::new(1);
    for key in keys_sharing_leaves(&fixture) {
        fixture.put(&key, |_| ());
    }
    fixture.advance_ms(2_000);
    assert!(check_stored_hashes(&fixture));
    // Put a record directly into the store. A Merkle tree rebuilt from the records would include it; a
    // tree restored from stored hashes would not.
    let planted = fixture.record_written_by_peer("unknown", "value");
    fixture.store_raw_record("unknown", planted);
    fixture.restart();
    fixture.advance_ms(2_000);
    let is_correction = |event: &Event| matches!(event, Event::TreeCorrected { leaves: 1 });
    assert!(fixture.events.iter().any(is_correction), "by the scrub");
    assert!(is_ready(&fixture) && check_stored_hashes(&fixture));
}

#[test]
fn merkle_trees_become_ready_after_stalled_disk_read() {
    let mut fixture = Fixture::new(1);
    fixture.put("key", |_| ());
    fixture.advance_ms(2_000);
    fixture.restart();
    fixture.hold_disk_completions();
    fixture.advance_ms(2_000);
    assert!(!fixture.node.state_view().is_merkle_tree_ready());
    fixture.release_disk_completions();
    fixture.advance_ms(10_000);
    assert!(is_ready(&fixture) && check_stored_hashes(&fixture));
}

#[test]
fn invalidated_merkle_trees_are_rebuilt_from_records() {
    let mut fixture = Fixture::new(1);
    for key in keys_sharing_leaves(&fixture) {
        fixture.put(&key, |_| ());
    }
    fixture.advance_ms(2_000);
    fixture.write_to_disk(vec![merkle_format::invalidate_trees()]);
    fixture.store_raw_record("unknown", Bytes::from_static(b"rotten"));
    assert!(!check_stored_hashes(&fixture));
    fixture.restart();
    fixture.advance_ms(2_000);
    assert!(is_ready(&fixture) && check_stored_hashes(&fixture));
}

#[test]
fn stored_merkle_hashes_are_ignored_if_last_process_did_not_maintain_them() {
    let mut fixture = Fixture::new(1);
    fixture.put("key", |_| ());
    fixture.advance_ms(2_000);
    fixture.restart();
    // Imitate a release that changes records but updates neither the leaf hashes nor their validity seal.
    let planted = fixture.record_written_by_peer("unknown", "value");
    fixture.store_raw_record("unknown", planted);
    fixture.restart();
    fixture.advance_ms(2_000);
    let is_correction = |event: &Event| matches!(event, Event::TreeCorrected { .. });
    assert!(!fixture.events.iter().any(is_correction), "it was built from the records");
    assert!(is_ready(&fixture) && check_stored_hashes(&fixture));
}

#[test]
fn setting_stale_records_aside_invalidates_stored_merkle_hashes() {
    let mut fixture = Fixture::new(3);
    fixture.put("key", |write| write.w = Some(1));
    fixture.advance_ms(2_000);
    assert!(check_stored_hashes(&fixture));
    fixture.directory_verdict = Some(DataDirCheckResult::Rejected);
    fixture.put("another", |write| write.w = Some(1));
    fixture.hold_disk_completions();
    fixture.advance_ms(2_500);
    fixture.release_disk_completions();
    assert_eq!(fixture.quarantined_count(), 2);
    assert!(!check_stored_hashes(&fixture));
}

#[test]
fn write_after_tree_depth_change_invalidates_stored_merkle_hashes() {
    let mut fixture = Fixture::new(1);
    fixture.put("key", |_| ());
    fixture.advance_ms(2_000);
    assert!(check_stored_hashes(&fixture));
    fixture.deepen_trees_at([1, 1]);
    fixture.put("another", |_| ());
    fixture.restart();
    assert!(!check_stored_hashes(&fixture));
}

#[test]
fn handoff_after_tree_depth_change_stores_merkle_hashes_at_new_depth() {
    let mut fixture = Fixture::new(3);
    fixture.advance_ms(3_000);
    fixture.node.shared.cluster.limits.tree_depth_thresholds = [1, 1];
    fixture.adopt_config(&fixture.config().with_access_rules(Vec::new()));
    fixture.advance_ms(3_000);
    // The records of a handoff share one batch. Some shared a leaf at the old depth.
    let keys = keys_sharing_leaves(&fixture);
    let records = keys.iter().map(|key| HandoffRecord {
        key: fixture.record_key(key),
        record: fixture.record_written_by_peer(key, "value"),
        hash: None,
        gc_epoch: GcEpoch::ZERO,
    });
    let handoff = Message::Handoff {
        id: RpcId(1),
        epoch: fixture.config().epoch,
        request: Handoff { records: records.collect() },
    };
    fixture.receive(2, handoff);
    assert!(keys.iter().all(|key| fixture.stored_record(key).is_some()));
    assert!(is_ready(&fixture) && check_stored_hashes(&fixture));
}
