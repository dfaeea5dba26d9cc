//! Tracks which write has replaced which, for a record that all clients write.
//!
//! Each write replaces the values that its client has just read, its *parents*. An acknowledged write must
//! stay readable until a descendant takes its place, as in an application that merges what it reads into what
//! it writes. So a lost write is found however often the record is overwritten afterwards.
//!
//! Once a write is acknowledged, it stands for its ancestors, and they are forgotten. A record therefore
//! needs only about as many entries as it has siblings and writes in progress.

/// The maximum number of writes that are remembered for one record. Only a store that loses writes, or
/// leaves their outcome unknown, comes near it.
const WRITES_MAX: usize = 1_024;

/// The writes of one record that no acknowledged write has replaced.
#[derive(Debug, Default)]
pub(super) struct Lineage {
    /// Ordered by sequence number.
    writes: Vec<TrackedWrite>,
    last_sequence: u64,
    /// The number of acknowledgements so far. It orders them relative to the starts of reads.
    pub(super) acknowledgements: u64,
    /// True once another run has written the record. That run's parents are unknown, so nothing can be
    /// checked any more.
    pub(super) has_foreign_writes: bool,
}

#[derive(Debug)]
struct TrackedWrite {
    sequence: u64,
    parents: Vec<u64>,
    state: State,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    InProgress,
    Unknown,
    /// With the number of earlier acknowledgements.
    Acknowledged(u64),
}

/// How a write has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteOutcome {
    Acknowledged,
    Unknown,
    Rejected,
}

impl Lineage {
    /// Records the start of a write. Returns its sequence number, which is unique and at least `earliest`.
    pub(super) fn begin(&mut self, earliest: u64, parents: Vec<u64>) -> u64 {
        let sequence = earliest.max(self.last_sequence + 1);
        self.last_sequence = sequence;
        self.writes.push(TrackedWrite { sequence, parents, state: State::InProgress });
        sequence
    }

    pub(super) fn end(&mut self, sequence: u64, outcome: WriteOutcome) {
        // Another client may have read and replaced the value before its writer got the response.
        let Some(index) = self.position(sequence) else {
            return;
        };
        match outcome {
            WriteOutcome::Rejected => drop(self.writes.remove(index)),
            WriteOutcome::Unknown => self.writes[index].state = State::Unknown,
            WriteOutcome::Acknowledged => {
                self.writes[index].state = State::Acknowledged(self.acknowledgements);
                self.acknowledgements += 1;
                self.forget_ancestors(sequence);
            }
        }
        if self.writes.len() > WRITES_MAX {
            // Keep the oldest acknowledged writes, since they are the most likely to be lost.
            let unknown = self.writes.iter().find(|write| write.state == State::Unknown);
            let forgotten = unknown.map_or(sequence, |write| write.sequence);
            self.forget_ancestors(forgotten);
            self.writes.retain(|write| write.sequence != forgotten);
        }
    }

    /// Returns true if a read lacks one of the first `acknowledgements` writes, and any descendant of it.
    pub(super) fn is_stale(&self, returned: &[u64], acknowledgements: u64) -> bool {
        let replaced = self.ancestors(returned);
        self.writes.iter().any(|write| {
            matches!(write.state, State::Acknowledged(earlier) if earlier < acknowledgements)
                && !returned.contains(&write.sequence)
                && !replaced.contains(&write.sequence)
        })
    }

    /// Returns true if a read has returned a value together with one that had replaced it.
    pub(super) fn has_resurrected(&self, returned: &[u64]) -> bool {
        returned.len() > 1 && self.ancestors(returned).iter().any(|old| returned.contains(old))
    }

    fn forget_ancestors(&mut self, sequence: u64) {
        let replaced = self.ancestors(&[sequence]);
        self.writes.retain(|write| !replaced.contains(&write.sequence));
    }

    fn ancestors(&self, of: &[u64]) -> Vec<u64> {
        let mut ancestors = Vec::new();
        let mut unvisited = of.to_vec();
        while let Some(sequence) = unvisited.pop() {
            let write = self.position(sequence).map(|index| &self.writes[index]);
            for parent in write.into_iter().flat_map(|write| &write.parents) {
                if !ancestors.contains(parent) {
                    ancestors.push(*parent);
                    unvisited.push(*parent);
                }
            }
        }
        ancestors
    }

    fn position(&self, sequence: u64) -> Option<usize> {
        self.writes.binary_search_by_key(&sequence, |write| write.sequence).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::{WriteOutcome::*, *};

    fn write(lineage: &mut Lineage, parents: &[u64], outcome: WriteOutcome) -> u64 {
        let sequence = lineage.begin(0, parents.to_vec());
        lineage.end(sequence, outcome);
        sequence
    }

    #[test]
    fn write_that_nobody_has_read_stays_missing_after_overwrites() {
        let mut lineage = Lineage::default();
        let base = write(&mut lineage, &[], Acknowledged);
        let lost = write(&mut lineage, &[base], Acknowledged);
        let mut newest = base;
        for _ in 0..10 {
            newest = write(&mut lineage, &[newest], Acknowledged);
        }
        assert_eq!(lineage.writes.len(), 2);
        assert!(lineage.is_stale(&[newest], u64::MAX));
        assert!(!lineage.is_stale(&[lost, newest], u64::MAX));
        assert!(!lineage.is_stale(&[base], 1), "the read began before the other writes");
    }

    #[test]
    fn write_with_unknown_outcome_may_or_may_not_replace_its_parents() {
        let mut lineage = Lineage::default();
        let base = write(&mut lineage, &[], Acknowledged);
        let first = write(&mut lineage, &[base], Unknown);
        let second = write(&mut lineage, &[first], Unknown);
        let rejected = write(&mut lineage, &[base], Rejected);
        for returned in [base, first, second] {
            assert!(!lineage.is_stale(&[returned], u64::MAX));
        }
        assert!(lineage.is_stale(&[], u64::MAX) && lineage.is_stale(&[rejected], u64::MAX));
        assert!(lineage.has_resurrected(&[base, second]));
        write(&mut lineage, &[second], Acknowledged);
        assert_eq!(lineage.writes.len(), 1);
    }

    #[test]
    fn write_may_be_replaced_before_its_acknowledgement_arrives() {
        let mut lineage = Lineage::default();
        let slow = lineage.begin(0, Vec::new());
        let fast = write(&mut lineage, &[slow], Acknowledged);
        lineage.end(slow, Acknowledged);
        assert!(!lineage.is_stale(&[fast], u64::MAX));
    }

    #[test]
    fn full_lineage_still_finds_a_lost_write() {
        let mut lineage = Lineage::default();
        let lost = write(&mut lineage, &[], Acknowledged);
        for _ in 0..WRITES_MAX + 10 {
            write(&mut lineage, &[], Unknown);
        }
        assert_eq!(lineage.writes.len(), WRITES_MAX);
        assert!(lineage.is_stale(&[], u64::MAX) && !lineage.is_stale(&[lost], u64::MAX));
    }
}
