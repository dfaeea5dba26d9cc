//! Digest reads: large values cross the network only once.
//!
//! The best replica is asked for its full record. The others leave out large values, and send
//! everything else: their versions and their clock. Such a digest counts like any other answer,
//! since a quorum is about what the replicas know. If the full records have all values, merging
//! them with the digests gives the same result as merging full records. If a digest has a version
//! that no full record covers, its replica is asked again, for the full record, and counts when it
//! has sent that.
//!
//! The value of a version is the same on every replica. To check this, the coordinator compares the
//! hash of the request that wrote the version, which digests include. Damaged records are recovered
//! from full records only.

use std::sync::Arc;

use quorate_ring::NodeId;

use super::{FetchedCopy, ReadOp};
use crate::{
    model::versions::{Clock, EqualDotsDiffer, VersionSet},
    replica::Stored,
    runtime::context::Cx,
    storage::format::Record,
};

impl ReadOp {
    /// Returns the full records received so far.
    pub(super) fn full_records(&self) -> impl Iterator<Item = &Arc<Stored>> {
        self.copies().filter_map(|(_, copy)| match copy {
            FetchedCopy::Full(stored) => Some(stored),
            FetchedCopy::Nothing | FetchedCopy::Digest(_) => None,
        })
    }

    pub(super) fn has_full_record(&self) -> bool {
        self.full_records().next().is_some()
    }

    /// Returns the record on which all answers agree. None if they differ, or if the local record
    /// is suspect (may lack versions).
    pub(super) fn unanimous_record(&self) -> Option<Arc<Stored>> {
        let first = self.full_records().next().filter(|_| !self.own_suspect)?;
        let mut outline = None;
        let mut same = |known: &FetchedCopy| match known {
            FetchedCopy::Nothing => false,
            FetchedCopy::Full(stored) => {
                Arc::ptr_eq(stored, first) || stored.has_bytes(&first.bytes)
            }
            FetchedCopy::Digest(record) => {
                let outline = outline.get_or_insert_with(|| Record {
                    version_set: first.record.version_set.without_values(),
                    suspect: first.record.suspect,
                    vote: None,
                });
                **record == *outline
            }
        };
        self.copies()
            .all(|(_, copy)| same(copy))
            .then(|| Arc::clone(first))
    }

    /// Merges all answers. If a digest has versions whose values are missing, asks its replica for
    /// the full record and returns None.
    pub(super) fn merge_answers(
        &mut self,
        cx: &mut Cx<'_>,
    ) -> Result<Option<VersionSet>, EqualDotsDiffer> {
        let mut merged = VersionSet::new();
        for stored in self.full_records() {
            merged.sync(&stored.record.version_set)?;
        }
        let mut missing = Vec::new();
        for (node, copy) in self.copies() {
            if let FetchedCopy::Digest(record) = copy {
                match merged.with_digest(&record.version_set)? {
                    Some(more) => merged = more,
                    None => missing.push((node, record.version_set.clock())),
                }
            }
        }
        if missing.is_empty() {
            return Ok(Some(merged));
        }
        missing.sort_by_key(|(node, _)| {
            (!cx.cluster.reaches(*node), cx.peers.expected_latency(*node))
        });
        for node in choose_nodes_to_fetch(&missing) {
            self.ask(cx, node, true);
        }
        Ok(None)
    }
}

/// Chooses which of the nodes that sent digests (`missing`) to ask for full records. Skips a node if a
/// chosen node's clock covers its clock.
fn choose_nodes_to_fetch(missing: &[(NodeId, &Clock)]) -> Vec<NodeId> {
    let mut chosen: Vec<(NodeId, &Clock)> = Vec::new();
    for (node, clock) in missing {
        if !chosen.iter().any(|(_, other)| other.dominates(clock)) {
            chosen.retain(|(_, other)| !clock.dominates(other));
            chosen.push((*node, clock));
        }
    }
    chosen.into_iter().map(|(node, _)| node).collect()
}
