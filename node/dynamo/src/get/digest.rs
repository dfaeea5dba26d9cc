//! Digest reads, which avoid transferring the same large value from every replica.
//!
//! The coordinator requests the full record from the preferred replica only. The other replicas return
//! a *digest*: the record's versions and version vector, without the large values. Usually the full
//! record supplies every value that is needed. The merge then has the same result as with full records,
//! and each digest counts towards the quorum.
//!
//! If a digest contains a version that no full record covers, the coordinator requests that replica's
//! full record, and does not count the replica until the record arrives.
//!
//! This relies on a version having the same value on every replica. As a check, digests include the
//! hash of the request that wrote each version. Digests are never used to recover a corrupt record.

use std::sync::Arc;

use quorate_model::{
    storage::format::Record,
    versions::{VersionSet, VersionVector},
};
use quorate_ring::MemberId;
use quorate_runtime::{context::Cx, replica::StoredRecord};

use super::{coordinator_state::ReadCoordinator, replica_call::FetchedCopy};

impl ReadCoordinator {
    /// Returns the full records received so far.
    pub(super) fn full_records(&self) -> impl Iterator<Item = &Arc<StoredRecord>> {
        self.fetched_copies().filter_map(|(_, copy)| match copy {
            FetchedCopy::Full(stored) => Some(stored),
            FetchedCopy::Absent | FetchedCopy::Digest(_) => None,
        })
    }

    pub(super) fn merge_full_records(&self) -> VersionSet {
        let mut merged = VersionSet::new();
        for stored in self.full_records() {
            merged.merge(&stored.record.version_set);
        }
        merged
    }

    pub(super) fn has_full_record(&self) -> bool {
        self.full_records().next().is_some()
    }

    /// Returns the record on which all responses agree. None if they differ.
    pub(super) fn unanimous_record(&self) -> Option<Arc<StoredRecord>> {
        let first = self.full_records().next()?;
        let mut metadata = None;
        let mut same = |copy: &FetchedCopy| match copy {
            FetchedCopy::Absent => false,
            FetchedCopy::Full(stored) => {
                Arc::ptr_eq(stored, first) || stored.has_same_encoding(&first.bytes)
            }
            FetchedCopy::Digest(record) => {
                let metadata = metadata.get_or_insert_with(|| Record {
                    version_set: first.record.version_set.without_values(),
                    suspect: first.record.suspect,
                    vote: None,
                });
                **record == *metadata
            }
        };
        self.fetched_copies().all(|(_, copy)| same(copy)).then(|| Arc::clone(first))
    }

    /// Adds the digests to `merged`, the merge of the full records. If a digest has versions whose values are
    /// missing, asks its replica for the full record and returns None.
    pub(super) fn merge_digests(
        &mut self,
        cx: &mut Cx<'_>,
        mut merged: VersionSet,
    ) -> Option<VersionSet> {
        let mut missing = Vec::new();
        for (node, copy) in self.fetched_copies() {
            if let FetchedCopy::Digest(record) = copy {
                match merged.merged_with_valueless_state(&record.version_set) {
                    Some(more) => merged = more,
                    None => missing.push((node, record.version_set.version_vector())),
                }
            }
        }
        if missing.is_empty() {
            return Some(merged);
        }
        missing.sort_by_key(|(node, _)| {
            (
                !cx.cluster.can_reach(*node),
                cx.cluster.is_in_remote_site(*node),
                cx.should_avoid_node(*node),
                cx.latencies.expected_latency(*node),
            )
        });
        for node in choose_full_record_sources(&missing) {
            self.fetch_from(cx, node, true);
        }
        None
    }
}

/// Chooses which of the nodes that sent digests (`missing`) to ask for full records. Skips a node if a
/// chosen node's version vector covers its version vector.
fn choose_full_record_sources(missing: &[(MemberId, &VersionVector)]) -> Vec<MemberId> {
    let mut chosen: Vec<(MemberId, &VersionVector)> = Vec::new();
    for (node, vector) in missing {
        if !chosen.iter().any(|(_, other)| other.dominates(vector)) {
            chosen.retain(|(_, other)| !vector.dominates(other));
            chosen.push((*node, vector));
        }
    }
    chosen.into_iter().map(|(node, _)| node).collect()
}
