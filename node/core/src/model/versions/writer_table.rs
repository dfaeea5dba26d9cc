//! Decides which operations a key remembers beyond its list of recent ones, in every mode.
//!
//! Only the last write of a [writer](quorate_wire::op_id) can be repeated. So the *writer table* keeps that
//! write alone, and its size follows the number of callers, not the rate of writes. An id that no writer has
//! made is a writer of its own.
//!
//! A key must know what it may have forgotten. An entry of the table *stands for* the earlier writes of its
//! writer. An entry that leaves the table raises the *horizon*: the date up to which any write may be
//! forgotten.

use super::dot::OpHash;

/// A writer's last operation stays until it is this many milliseconds older than the key's whole list.
pub const WRITER_RETENTION_MS: u64 = 30_000;

/// A writer table has at most this many entries. Beyond that, the oldest go early.
pub const WRITERS_MAX: usize = 4_096;

/// An operation with a date, in unix milliseconds. A remembered one is never dated before its first attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct DatedOp {
    pub(super) at_ms: u64,
    pub(super) op: OpHash,
}

impl DatedOp {
    /// True if a key that remembers this operation may have dropped `earlier` for it.
    pub(super) const fn subsumes(self, earlier: Self) -> bool {
        self.op.is_later_of_same_writer(earlier.op) && earlier.at_ms <= self.at_ms
    }
}

/// What becomes of an operation that is no longer in its key's list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Retention {
    /// It is in the writer table.
    InTable,
    /// It is dropped, and a later operation of its writer stands for it.
    Replaced,
    /// It is dropped, and its date must raise the horizon.
    Evicted,
}

/// Decides on each of the `unlisted` operations: those of the table, and those that leave the list.
///
/// `listed_since_ms` is the oldest date in the list. Ages count from there, so all replicas decide alike,
/// and no single date can empty the table. At most `capacity` operations are kept.
pub(super) fn decide_retention(
    unlisted: &[DatedOp],
    listed_since_ms: u64,
    capacity: usize,
) -> Vec<Retention> {
    let mut decisions = vec![Retention::Evicted; unlisted.len()];
    let mut order: Vec<usize> = (0..unlisted.len()).collect();
    order.sort_by_key(|at| unlisted[*at].op);
    let mut last: Option<DatedOp> = None;
    let mut young = Vec::new();
    for at in order.into_iter().rev() {
        let entry = unlisted[at];
        if last.is_some_and(|last| last.subsumes(entry)) {
            decisions[at] = Retention::Replaced;
            continue;
        }
        last = Some(entry);
        if listed_since_ms <= entry.at_ms.saturating_add(WRITER_RETENTION_MS) {
            young.push(at);
        }
    }
    let excess = young.len().saturating_sub(capacity);
    if excess > 0 {
        young.select_nth_unstable_by_key(excess - 1, |at| unlisted[*at]);
    }
    for at in &young[excess..] {
        decisions[*at] = Retention::InTable;
    }
    decisions
}

/// Returns the writer table that remains of `unlisted`, in its order, and raises `horizon_ms`.
pub(super) fn build_writer_table<T>(
    unlisted: Vec<T>,
    dated: impl Fn(&T) -> DatedOp,
    listed_since_ms: u64,
    horizon_ms: &mut u64,
) -> Vec<T> {
    let ops: Vec<_> = unlisted.iter().map(&dated).collect();
    let decisions = decide_retention(&ops, listed_since_ms, WRITERS_MAX);
    let mut table = Vec::new();
    for (entry, decision) in unlisted.into_iter().zip(decisions) {
        match decision {
            Retention::InTable => table.push(entry),
            Retention::Replaced => {}
            Retention::Evicted => *horizon_ms = dated(&entry).at_ms.max(*horizon_ms),
        }
    }
    table
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::model::versions::tests::sample::numbered_op;

    fn dated(writer: u64, number: u16, at_ms: u64) -> DatedOp {
        let op = numbered_op(writer, number).hash();
        DatedOp { at_ms, op }
    }

    #[test]
    fn writer_table_keeps_last_op_per_writer_for_30_seconds() {
        use Retention::{Evicted, InTable, Replaced};
        let unlisted = [dated(1, 7, 10), dated(2, 9, 11), dated(1, 8, 12)];
        let after = |ms, capacity| decide_retention(&unlisted, WRITER_RETENTION_MS + ms, capacity);
        assert_eq!(after(11, 2), [Replaced, InTable, InTable]);
        assert_eq!(after(12, 2), [Replaced, Evicted, InTable]);
        assert_eq!(after(11, 1), [Replaced, Evicted, InTable]);
    }

    proptest! {
        #[test]
        fn evicted_op_is_never_mistaken_for_new(
            steps in prop::collection::vec((0..4_u64, 0..8_u16, 1..90_000_u64, 0..90_000_u64), 1..30),
        ) {
            let mut table = Vec::new();
            let mut horizon_ms = 0;
            for (writer, number, at_ms, listed_since_ms) in steps.iter().copied() {
                table.push(dated(writer, number, at_ms));
                table = build_writer_table(table, |entry| *entry, listed_since_ms, &mut horizon_ms);
            }
            for (writer, number, at_ms, _) in steps {
                let retry = dated(writer, number, at_ms);
                let shows = |entry: &DatedOp| entry.op == retry.op || entry.subsumes(retry);
                prop_assert!(at_ms <= horizon_ms || table.iter().any(shows));
            }
        }
    }
}
