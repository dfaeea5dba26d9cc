//! Decides how a store continues after it has lost the last commits of its write-ahead log.
//!
//! A node without its metadata needs a new identity, and cannot vote until a majority has had it rebuilt. If
//! that happens to a majority, only a forced removal helps. But the store keeps a copy of the metadata
//! outside the log. With that copy the node keeps its identity and its votes, and only records are lost. That
//! is a [gap](super::lost_range) of all tokens, which the other replicas refill.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_wire::QuarantineReason;

use super::{
    DATA_LOSS_MARKER_KEY, Table, Write,
    change_log::META_TRIM_POSITIONS_KEY,
    cluster_state::{META_CONFIG_KEY, META_TRANSFER_CHECKPOINT_KEY, META_UNOWNED_CLEANUP_KEY},
    data_dir_identity::{Identity, META_IDENTITY_KEY},
    expiry_gc_schedule::META_BUILD_STATE_KEY,
    gc_epochs::META_GC_EPOCHS_KEY,
    lost_range::{self, LostTokenRange},
    merkle_format,
    secondary_index::META_BUILT_INDEXES_KEY,
    stale_record_quarantine::{self, META_IN_PROGRESS_KEY, QUARANTINE_PREFIX},
};

/// The metadata that describes the other tables. It must stay as old as they are.
const KEYS_DESCRIBING_DATA: [&[u8]; 5] = [
    META_TRANSFER_CHECKPOINT_KEY,
    META_UNOWNED_CLEANUP_KEY,
    META_BUILD_STATE_KEY,
    META_BUILT_INDEXES_KEY,
    META_TRIM_POSITIONS_KEY,
];

/// If one of these has changed in the lost commits, the remaining records may include some whose tombstones
/// were purged, or that the node had handed off or quarantined.
const KEYS_OUTDATING_RECORDS: [&[u8]; 3] =
    [META_GC_EPOCHS_KEY, META_CONFIG_KEY, META_IN_PROGRESS_KEY];

/// Returns the batch that restores the node's metadata, and replaces the store's data-loss marker by a gap.
///
/// `found` is the `Meta` table without the lost commits, and `saved` is its copy as of the last of them. No
/// commit before the lost ones may be missing. Returns `None` if the node needs a new identity regardless.
#[must_use]
pub fn recovery_writes(
    found: &BTreeMap<Bytes, Bytes>,
    saved: &BTreeMap<Bytes, Bytes>,
) -> Option<Vec<Write>> {
    let uuid = |rows: &BTreeMap<Bytes, Bytes>| {
        Some(Identity::from_bytes(rows.get(META_IDENTITY_KEY)?).ok()?.uuid)
    };
    if !saved.contains_key(META_CONFIG_KEY)
        || uuid(found)? != uuid(saved)?
        || saved.contains_key(DATA_LOSS_MARKER_KEY)
    {
        return None;
    }
    let differs = |key: &[u8]| found.get(key) != saved.get(key);
    // A gap that the lost commits have closed is open again, because they also had its refill.
    let deleted = found
        .keys()
        .filter(|key| !saved.contains_key(*key) && !key.starts_with(lost_range::MARKER_KEY_PREFIX));
    let keys = saved.keys().chain(deleted);
    let restored = keys.filter(|key| {
        differs(key)
            && !key.starts_with(QUARANTINE_PREFIX)
            && !KEYS_DESCRIBING_DATA.contains(&&key[..])
    });
    let mut writes: Vec<Write> = restored
        .map(|key| match saved.get(key) {
            Some(value) => {
                Write::Put { table: Table::Meta, key: key.clone(), value: value.clone() }
            }
            None => Write::Delete { table: Table::Meta, key: key.clone() },
        })
        .collect();
    if KEYS_OUTDATING_RECORDS.into_iter().any(differs) {
        writes.push(stale_record_quarantine::put_in_progress_marker(QuarantineReason::LostWrites));
    }
    writes.extend([merkle_format::invalidate_trees(), LostTokenRange::WHOLE_STORE.put_marker()]);
    Some(writes)
}

#[cfg(test)]
mod tests {
    use quorate_ring::{ClusterConfig, Member, MemberId, NodeUuid, PartitionCount, Ring};

    use super::*;
    use crate::storage::{
        cluster_state::META_PAXOS_ACCEPTOR_KEY, data_dir_identity::identity_for_startup,
    };

    type Rows = BTreeMap<Bytes, Bytes>;

    fn apply(mut rows: Rows, writes: Vec<Write>) -> Rows {
        for write in writes.into_iter().filter(|write| write.table() == Table::Meta) {
            match write {
                Write::Put { key, value, .. } => rows.insert(key, value),
                Write::Delete { key, .. } => rows.remove(&key),
            };
        }
        rows
    }

    fn metadata(uuid: u128, keys: &[&'static [u8]]) -> Rows {
        let started = identity_for_startup(None, 1, MemberId::new(1), false, NodeUuid::new(uuid));
        let rows = keys.iter().map(|key| (Bytes::from_static(key), "x".into())).collect();
        with_config(apply(rows, started.unwrap().1), "")
    }

    fn with_config(rows: Rows, note: &str) -> Rows {
        let member = Member::new("n1", "127.0.0.1:1", "z", 1).unwrap();
        let ring = Ring::initial(vec![member], PartitionCount::new(8).unwrap(), 0, 3).unwrap();
        let config = ClusterConfig::initial(ring).with_data_dir_ids(&[], note.to_owned());
        apply(rows, vec![Write::put_meta(META_CONFIG_KEY, config.to_bytes().into())])
    }

    #[test]
    fn gap_that_lost_commits_have_closed_is_open_again() {
        let gap = LostTokenRange::of_derived_rows(Table::Index, 1, 1);
        let found = apply(metadata(1, &[]), vec![gap.put_marker()]);
        let writes = recovery_writes(&found, &metadata(1, &[])).unwrap();
        let expected = apply(found.clone(), vec![LostTokenRange::WHOLE_STORE.put_marker()]);
        assert_eq!(apply(found, writes), expected);
    }

    #[test]
    fn votes_are_restored_but_not_the_progress_of_lost_work() {
        let found = metadata(1, &[DATA_LOSS_MARKER_KEY]);
        let saved = metadata(1, &[META_PAXOS_ACCEPTOR_KEY, META_UNOWNED_CLEANUP_KEY]);
        let writes = recovery_writes(&found, &saved).unwrap();
        let gap = vec![LostTokenRange::WHOLE_STORE.put_marker()];
        assert_eq!(apply(found, writes), apply(metadata(1, &[META_PAXOS_ACCEPTOR_KEY]), gap));
    }

    #[test]
    fn records_are_quarantined_if_lost_commits_may_have_removed_some() {
        let without = metadata(1, &[]);
        for with in [
            metadata(1, &[META_GC_EPOCHS_KEY]),
            metadata(1, &[META_IN_PROGRESS_KEY]),
            with_config(without.clone(), "later"),
        ] {
            for (found, saved) in [(&with, &without), (&without, &with)] {
                let writes = recovery_writes(found, saved).unwrap();
                assert!(apply(found.clone(), writes).contains_key(META_IN_PROGRESS_KEY));
            }
        }
    }

    #[test]
    fn copy_does_not_make_up_for_other_losses() {
        let found = metadata(1, &[DATA_LOSS_MARKER_KEY]);
        assert_eq!(recovery_writes(&found, &metadata(2, &[])), None);
        assert_eq!(recovery_writes(&found, &found), None);
        assert_eq!(recovery_writes(&Rows::new(), &found), None);
    }
}
