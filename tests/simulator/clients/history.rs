//! The history of a run: the clients' writes and their known outcomes. All oracles use it.
//!
//! Operations are numbered, and each version can be traced to its operation by its id. Each write records
//! which writes its client had *seen* through its context. Following that relation back from the live
//! versions shows which writes were legitimately replaced. The only inputs from the nodes are their responses
//! and the dots that they report having allocated.

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use bytes::Bytes;
use quorate_model::versions::{
    CONTEXT_OP_IDS_MAX, Dot, HlcTimestamp, RETAINED_OP_IDS_MIN, VersionVector,
};
use quorate_wire::{Condition, TermKind};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::{
    clients::{index_terms, op_ids_and_node_affinity::ClientOpId},
    oracle::{
        read_consistency::VisibleWrite,
        retries::{MarkedRetries, RETRY_WINDOW},
    },
};

/// Number of an operation in this run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OpIndex(pub u32);

impl OpIndex {
    /// Returns the content type of this write's value. Every third write has one.
    #[must_use]
    pub fn content_type(self) -> Option<quorate_wire::ContentType> {
        let text = self.index().is_multiple_of(3).then(|| format!("x/{}", self.index()));
        text.and_then(|text| text.parse().ok())
    }

    /// Returns the index into [`History::ops`].
    #[must_use]
    pub fn index(self) -> usize {
        index_of(self.0)
    }
}

/// Converts the number of a key or an operation to an index.
#[must_use]
pub fn index_of(number: u32) -> usize {
    usize::try_from(number).expect("indexes have at least 32 bits")
}

/// A causal context, and the writes that the client had seen when it received that context.
#[derive(Clone, Debug)]
pub struct ReadContext {
    /// The encoded causal context, as the node returned it.
    pub context: Bytes,
    /// The writes whose versions were returned with the causal context, and the deletes that the context
    /// covers.
    pub ops: Rc<[OpIndex]>,
}

/// The outcome of a write, as far as an observer can know it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpStatus {
    /// No attempt has received a response, or one returned `unknown_outcome`.
    Unknown,
    /// Every attempt so far was rejected and definitely had no effect.
    NotApplied,
    /// A node has acknowledged the write.
    Acknowledged {
        /// When a node first acknowledged the write, in simulated nanoseconds.
        at: u64,
    },
}

/// Whether an operation id was used for another write too.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IdReuse {
    /// Clients have used the operation id for one write only.
    No,
    /// A client has also sent the operation id with a different write.
    Tried,
    /// A node created a version under the operation id after its reuse, so that version may belong to either
    /// write.
    Applied,
}

/// A put or delete.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct Op {
    /// The index of the written key among the keys of the run.
    pub key: u32,
    /// The operation id, assigned at the first attempt.
    pub id: Option<ClientOpId>,
    /// True for a delete.
    pub delete: bool,
    /// The size of the written value, in bytes.
    pub value_bytes: usize,
    /// The written value; `None` for a delete.
    pub value: Option<Bytes>,
    /// The causal context that the write carries; the same in every attempt.
    pub seen: Option<ReadContext>,
    /// The time to live of the written value, in milliseconds. Zero means that the value never expires.
    pub ttl_ms: u64,
    /// The number of durable copies that the write asks for.
    pub w: u8,
    /// How many of the `w` durable copies must be on the key's own replicas, not on fallback nodes.
    pub pw: u8,
    /// Whether fallbacks may keep hints for replicas.
    pub sloppy: bool,
    /// The write's precondition, such as `if-absent` or `if-match`.
    pub condition: Condition,
    /// For a conditional write: the earlier writes that its precondition check has to see. These were
    /// acknowledged, or returned by a quorum read, before this write was first sent.
    pub frontier: Vec<VisibleWrite>,
    /// A forged context, issued by no node for this key. Nodes must reject a write that carries one.
    pub forged_context: Option<Bytes>,
    /// When the client first sent the write, in simulated nanoseconds.
    pub started: u64,
    /// How many operation ids the key had received when this write got its first dot. A record remembers only
    /// its latest ids, so oracles use this to tell whether this write's id may be forgotten.
    pub ids_before: usize,
    /// Cluster time at the write's first dot, in Unix milliseconds. Set only if most clocks may be wrong.
    pub cluster_ms: Option<u64>,
    /// True if an attempt was applied that the retry watermark does not cover.
    pub is_unprotected: bool,
    /// True if one of the key's replicas acknowledged the write with a strict quorum, before the client
    /// retried.
    pub acked_first_try: bool,
    /// True if the first acknowledgement counted hints, because fewer than `w` replicas had the write.
    pub acked_with_hints: bool,
    /// A bitmask of the sites whose nodes counted towards this write's acknowledgements.
    pub acked_sites: u8,
    /// The bit of a lost site, if no other site had the write when that site died. Zero otherwise.
    pub lost_site: u8,
    /// How often the client has sent this write, including retries.
    pub attempts: u32,
    /// The number of attempts that were rejected and definitely had no effect.
    pub rejections: u32,
    /// Whether the write is acknowledged, rejected or still unknown.
    pub outcome: OpStatus,
    /// Whether a client used this write's operation id for another write.
    pub reuse: IdReuse,
    /// The dots (unique version ids) that nodes created for this write. Retries can cause more than one.
    pub dots: Vec<Dot>,
    /// If the value has a TTL: the earliest and the latest time at which it may expire.
    pub expires: Option<(u64, u64)>,
    /// In a last-write-wins bucket: the timestamps of this write's versions.
    pub timestamps: Vec<HlcTimestamp>,
    /// True once an acknowledged write is known to have replaced this one.
    pub superseded: bool,
    /// The time, `w` and site bitmask of the first acknowledged write that replaced this one.
    pub replaced: Option<(u64, u8, u8)>,
    /// The number of the last call of [`History::visit_ancestors`] that visited this write, so that each call
    /// visits it only once.
    pub last_traversal: u32,
}

impl Op {
    /// Returns whether this write is a delete or has a TTL. A read may omit such a version even though no
    /// later write has replaced it.
    #[must_use]
    pub const fn may_vanish(&self) -> bool {
        self.delete || self.ttl_ms > 0
    }

    /// Returns whether only a lost site has acknowledged this write, and no other site had it then.
    #[must_use]
    pub const fn may_be_lost(&self) -> bool {
        self.lost_site != 0 && self.acked_sites == self.lost_site
    }

    /// Returns whether this write is a delete or its value has expired, so that a coordinator may drop it.
    #[must_use]
    pub const fn is_deleted_or_expired(&self, now: u64) -> bool {
        self.delete || (self.ttl_ms > 0 && self.started + self.ttl_ms * 1_000_000 <= now)
    }
}

/// All operations of a run.
#[derive(Debug, Default)]
pub struct History {
    /// All operations, indexed by their number.
    pub ops: Vec<Op>,
    /// Indexed by key: maps each dot (version id) to the write that created it.
    pub dots: Vec<BTreeMap<Dot, OpIndex>>,
    /// Indexed by key: how many operation ids the key's record has received. A write brings its own id, and
    /// the ids of the writes that its client had read.
    pub op_id_counts: Vec<usize>,
    /// Indexed by key: when the key's tombstone was last garbage-collected. Replicas forgot the key's
    /// operation ids then, although retries of these operations may still be in flight.
    pub purged_at: Vec<u64>,
    /// The highest cluster time at any dot allocation, in Unix milliseconds. Tracked only if most clocks may
    /// be wrong, because jumps in cluster time then expire operation ids early.
    pub cluster_ms: u64,
    /// Garbage-collected deletes and expired values.
    pub purged_ops: BTreeSet<OpIndex>,
    /// The operations by their ids.
    pub ops_by_id: BTreeMap<u128, OpIndex>,
    /// If set, values are JSON documents with index terms of this kind.
    pub term_kind: Option<TermKind>,
    /// The writes that were applied as retries.
    pub retries: MarkedRetries,
    traversal: u32,
}

impl History {
    /// Returns an empty history for this many keys.
    #[must_use]
    pub fn new(keys: usize) -> Self {
        Self {
            dots: vec![BTreeMap::new(); keys],
            op_id_counts: vec![0; keys],
            purged_at: vec![0; keys],
            ..Self::default()
        }
    }

    /// Adds an operation.
    ///
    /// # Panics
    ///
    /// If a run has more than `u32::MAX` operations.
    pub fn push(&mut self, mut op: Op) -> OpIndex {
        let index = u32::try_from(self.ops.len()).expect("a run has fewer operations");
        let index = OpIndex(index);
        op.value = (!op.delete).then(|| value(index, op.value_bytes));
        if let Some(value) = &mut op.value
            && let Some(kind) = self.term_kind
            && !self.terms(index, op.value_bytes).is_empty()
        {
            let json = index_terms::json(kind, index.0, &self.terms(index, op.value_bytes));
            *value = format!("{json:0$}", op.value_bytes).into();
            op.value_bytes = value.len();
        }
        self.ops.push(op);
        index
    }

    /// Returns the index terms of the value that an operation writes. Values that are not JSON have none.
    #[must_use]
    pub fn terms(&self, index: OpIndex, bytes: usize) -> Vec<&'static str> {
        let hash = xxh3_64_with_seed(&index.0.to_le_bytes(), 1).to_le_bytes();
        let count = [1, 1, 1, 1, 2, 3, 0][usize::from(hash[0]) % 7];
        let Some(all) = self.term_kind.filter(|_| bytes < 10_000).map(index_terms::all) else {
            return Vec::new();
        };
        let term = |byte: &u8| all[usize::from(*byte) % all.len()];
        hash[1..].iter().take(count).map(term).collect()
    }

    /// Returns the operation with this number.
    #[must_use]
    pub fn op(&self, index: OpIndex) -> &Op {
        &self.ops[index.index()]
    }

    /// Returns whether a record with this version vector has a write, or one that replaced it. The context
    /// that a write returns may name it only by its id, so that a retry finds it replaced without its dot.
    pub(crate) fn is_covered_by(&self, index: OpIndex, vector: &VersionVector) -> bool {
        let op = self.op(index);
        let has_seen = |other: &OpIndex| {
            self.op(*other).seen.as_ref().is_some_and(|seen| seen.ops.contains(&index))
        };
        let mut applied = self.dots[index_of(op.key)].iter();
        op.dots.iter().any(|&dot| vector.covers(dot))
            || op.attempts > 1 && applied.any(|(dot, other)| vector.covers(*dot) && has_seen(other))
    }

    /// Returns whether an operation is a delete whose client has seen only deletes.
    pub(crate) fn deletes_no_known_value(&self, index: OpIndex) -> bool {
        let op = self.op(index);
        op.delete
            && op.seen.as_ref().is_some_and(|seen| seen.ops.iter().all(|it| self.op(*it).delete))
    }

    /// Returns whether a write with the causal context `seen` replaces every version of the operation
    /// `other`. Retries may have given `other` several versions.
    ///
    /// A context lists a limited number of operation ids, and none of deletes or expired values. If `other`
    /// is not listed, the write replaces only the versions that the context's version vector covers.
    ///
    /// No version vector covers a garbage-collected tombstone any more, so it may return from a slow
    /// replica. That is harmless, and [`gc`](crate::oracle::gc) checks that no value returns with it.
    #[must_use]
    pub fn replaces(&self, seen: &ReadContext, other: OpIndex) -> bool {
        let op = self.op(other);
        let named = seen.ops.len() < CONTEXT_OP_IDS_MAX && !op.may_vanish();
        seen.ops.contains(&other)
            && (named || op.dots.len() < 2)
            && !self.purged_ops.contains(&other)
    }

    /// Returns whether replicas may have forgotten the id of an operation that was executed twice. A
    /// late copy may then bring the value back, because replicas cannot tell it from a new write.
    #[must_use]
    pub fn may_be_forgotten(&self, index: OpIndex, now: u64) -> bool {
        let op = self.op(index);
        let since = self.op_id_counts[index_of(op.key)] - op.ids_before;
        let has_jumped = |ms| ms + RETRY_WINDOW / 1_000_000 < self.cluster_ms;
        let old = op.is_unprotected && op.started + RETRY_WINDOW < now
            || op.cluster_ms.is_some_and(has_jumped);
        let purged = op.started < self.purged_at[index_of(op.key)];
        // With wrong clocks, cluster time can jump beyond the retention of retries too.
        let is_kept = self.retries.must_be_remembered(index, op.key) && op.cluster_ms.is_none();
        op.dots.len() > 1 && (purged || (since > RETAINED_OP_IDS_MIN && old && !is_kept))
    }

    /// Returns the operation with this operation id, if the workload issued the id.
    #[must_use]
    pub fn find(&self, op_id: &[u8]) -> Option<OpIndex> {
        self.find_by_id(u128::from_be_bytes(op_id.try_into().ok()?))
    }

    /// Returns the operation whose id is this number, if the workload issued the id.
    #[must_use]
    pub fn find_by_id(&self, op_id: u128) -> Option<OpIndex> {
        self.ops_by_id.get(&op_id).copied()
    }

    /// Walks the causal past of the writes in `from`: the writes that their clients had read, and so on,
    /// transitively. `visit` is called once for each write, and returns false to go no further on that path.
    pub fn visit_ancestors(
        &mut self,
        from: &[OpIndex],
        mut visit: impl FnMut(&mut Op, OpIndex) -> bool,
    ) {
        self.traversal += 1;
        let traversal = self.traversal;
        let mut stack: Vec<OpIndex> = from.to_vec();
        for index in from {
            self.ops[index.index()].last_traversal = traversal;
        }
        while let Some(index) = stack.pop() {
            let Some(seen) = self.ops[index.index()].seen.as_ref() else {
                continue;
            };
            let seen = Rc::clone(&seen.ops);
            for &parent in seen.iter() {
                let op = &mut self.ops[parent.index()];
                if op.last_traversal != traversal {
                    op.last_traversal = traversal;
                    if visit(op, parent) {
                        stack.push(parent);
                    }
                }
            }
        }
    }

    /// Returns whether any write was sent with a causal context that covers this operation.
    #[must_use]
    pub fn was_seen(&self, index: OpIndex) -> bool {
        let key = self.op(index).key;
        let mut later = self.ops[index.index()..].iter().filter(|op| op.key == key);
        later.any(|op| op.seen.as_ref().is_some_and(|seen| seen.ops.contains(&index)))
    }

    /// Returns a hash of the dots of every write, of when it was acknowledged, and of what its client
    /// had seen.
    #[must_use]
    pub fn fingerprint(&self) -> u64 {
        let mut hash = 0;
        for op in &self.ops {
            let seen = op.seen.as_ref().map(|seen| &seen.ops);
            let text = format!("{:?} {:?} {seen:?}", op.dots, op.outcome);
            hash = xxh3_64_with_seed(text.as_bytes(), hash);
        }
        hash
    }

    /// Returns whether the latest call of `visit_ancestors` visited this operation or started from it.
    #[must_use]
    pub fn was_visited(&self, index: OpIndex) -> bool {
        self.op(index).last_traversal == self.traversal
    }
}

/// Returns the value that an operation writes: its number, then bytes derived from that number.
#[must_use]
pub fn value(index: OpIndex, bytes: usize) -> Bytes {
    let mut value = Vec::with_capacity(bytes.max(4));
    value.extend_from_slice(&index.0.to_le_bytes());
    let mut word = index.0;
    while value.len() < bytes {
        word = word.wrapping_mul(747_796_405).wrapping_add(2_891_336_453);
        value.extend_from_slice(&word.to_le_bytes());
    }
    value.truncate(bytes.max(4));
    Bytes::from(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn op(seen: &[u32]) -> Op {
        let ops: Vec<OpIndex> = seen.iter().map(|&index| OpIndex(index)).collect();
        let op = Op::new(0, false, 0);
        if ops.is_empty() { op } else { op.with_context(Bytes::new(), &ops) }
    }

    #[test]
    fn ancestor_traversal_is_transitive() {
        let mut history = History::new(1);
        for seen in [&[][..], &[0], &[], &[1]] {
            history.push(op(seen));
        }
        let mut visited = Vec::new();
        history.visit_ancestors(&[OpIndex(3)], |_, index| {
            visited.push(index);
            true
        });
        assert_eq!(visited, [OpIndex(1), OpIndex(0)]);
        assert!(history.was_visited(OpIndex(0)) && !history.was_visited(OpIndex(2)));
    }

    #[test]
    fn generated_value_starts_with_operation_index() {
        assert_eq!(value(OpIndex(9), 100).len(), 100);
        assert_eq!(value(OpIndex(9), 100)[..4], 9_u32.to_le_bytes());
    }
}
