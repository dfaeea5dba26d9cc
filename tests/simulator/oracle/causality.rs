//! P2: concurrent writes become siblings, and a write with a context replaces exactly the versions that the
//! context covers. W1: each dot is allocated once. W4: a key's version vector on a node shrinks only if all
//! owners agree.
//!
//! The durability oracle checks that nothing else is replaced: a version that disappears without
//! being covered is lost. This oracle checks that covered versions do disappear, and that no dot is
//! used twice.

use std::collections::BTreeMap;

use quorate_model::versions::{Dot, VersionVector};

use super::{CheckResult, SiblingList, Violation, exempt_if, idempotence::OP_ID_FORGOTTEN};
use crate::clients::history::{History, OpIndex, index_of};

const GUARANTEE: &str = "causality (P2, W1, W4)";

/// The latest version vector of each node's record of each key.
#[derive(Debug, Default)]
pub struct CausalityOracle {
    vectors: BTreeMap<(usize, u32), VersionVector>,
    /// The records, as (node, key), whose version vector may shrink once, because all replicas agreed to
    /// compact it. Each has the vector before that compaction.
    shrinkable: BTreeMap<(usize, u32), VersionVector>,
}

/// Records a dot that a node has allocated, and checks that no other operation has the same dot.
pub fn check_unique_dot(
    history: &mut History,
    key: u32,
    dot: Dot,
    op: OpIndex,
    at: u64,
) -> CheckResult {
    if let Some(before) = history.dots[index_of(key)].insert(dot, op) {
        let detail = format!("dot {dot:?} of key {key} allocated for {before:?} and for {op:?}");
        return Err(Violation::new(GUARANTEE, at, detail));
    }
    let ids = &mut history.op_id_counts[index_of(key)];
    let op = &mut history.ops[op.index()];
    if op.dots.is_empty() {
        op.ids_before = *ids;
    }
    *ids += 1 + op.seen.as_ref().map_or(0, |seen| seen.ops.len());
    op.dots.push(dot);
    Ok(())
}

/// Checks that a response never returns a version together with a write that has replaced it. This must hold
/// even if retries gave the replaced write several dots.
pub fn check_siblings(history: &History, listing: &SiblingList) -> CheckResult {
    if listing.ops.len() < 2 {
        return Ok(());
    }
    for &index in &listing.ops {
        let Some(seen) = &history.op(index).seen else {
            continue;
        };
        for &other in &listing.ops {
            if other != index
                && history.replaces(seen, other)
                && !exempt_if(
                    history.may_be_forgotten(other, listing.at),
                    GUARANTEE,
                    OP_ID_FORGOTTEN,
                )
            {
                let key = listing.key;
                let detail = format!("key {key} lists {other:?} beside {index:?}, which saw it");
                return Err(Violation::new(GUARANTEE, listing.at, detail));
            }
        }
    }
    Ok(())
}

impl CausalityOracle {
    /// Checks that a key's version vector on a node's synced disk has not shrunk without agreement.
    pub fn check_vector_grows(
        &mut self,
        node: usize,
        key: u32,
        vector: &VersionVector,
        at: u64,
    ) -> CheckResult {
        if let Some(before) = self.vectors.get(&(node, key))
            && !vector.dominates(before)
        {
            let Some(uncompacted) = self.shrinkable.get(&(node, key)) else {
                let detail =
                    format!("the version vector of key {key} shrank from {before:?} to {vector:?}");
                return Err(Violation::new(GUARANTEE, at, detail));
            };
            // Otherwise the disk shows an earlier compaction, and has not synced the last one yet.
            if vector != uncompacted {
                self.shrinkable.remove(&(node, key));
            }
        }
        self.vectors.insert((node, key), vector.clone());
        Ok(())
    }

    /// Allows a record's version vector to shrink once, because all owners have agreed to remove entries
    /// from it.
    pub fn allow_shrink(&mut self, node: usize, key: u32, uncompacted: &VersionVector) {
        self.shrinkable.insert((node, key), uncompacted.clone());
    }

    /// Forgets the last known version vector of a corrupt record, because the node may rebuild the record
    /// from nothing.
    pub fn forget(&mut self, node: usize, key: u32) {
        self.vectors.remove(&(node, key));
    }
}
