//! Records which writes were acknowledged, and checks reads against that.
//!
//! By default, each record belongs to one client. The client gives its values rising sequence numbers,
//! and writes each with the context of the last response. So a value replaces all acknowledged values
//! with lower numbers. This defines four anomalies:
//! - *stale*: a read returns only lower numbers than one that was acknowledged before it began;
//! - *lost*: the same, still half a minute after the run;
//! - *duplicated*: a read returns a number twice, so the write was applied twice;
//! - *resurrected*: a read returns an acknowledged number together with a higher one, which had
//!   replaced it. Failed writes are exempt: the client never got a context that covers them.
//!
//! With shared keys, a value replaces only what its writer has read. [`Lineage`] keeps track of that.

mod lineage;

use std::{
    collections::BTreeMap,
    sync::{
        Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use quorate_wire::{ErrorBody, ErrorCode};

use self::lineage::Lineage;
pub(crate) use self::lineage::WriteOutcome;
use crate::key_value_generator::{self, RunIdentity, ValueId};

/// The maximum number of writes with an unknown outcome that are remembered. Beyond it, the check for
/// overwritten values that reappear is switched off.
const UNKNOWN_WRITES_MAX: usize = 100_000;

/// The writes of a run.
#[derive(Debug)]
pub(crate) struct WriteLedger {
    /// The highest acknowledged sequence number of each record; zero if no write was acknowledged. With
    /// shared keys, it is that from before the load.
    acknowledged: Vec<AtomicU64>,
    /// One for each record with shared keys, and otherwise empty.
    lineages: Vec<Mutex<Lineage>>,
    unknown_writes: Mutex<UnknownWrites>,
    /// For each counter, how many increments were acknowledged, and how many have an unknown outcome. Other
    /// workloads never allocate it.
    increments: OnceLock<Vec<[AtomicU64; 2]>>,
    run: RunIdentity,
}

/// The sequence numbers of failed writes, which may have been applied.
#[derive(Debug, Default)]
struct UnknownWrites {
    by_record: BTreeMap<usize, Vec<u64>>,
    count: usize,
}

/// What had been acknowledged for a record when a read began. The read must return at least that.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReadStart {
    sequence: u64,
    shared_acknowledgements: u64,
}

/// The result of checking one read against the ledger.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "the anomalies are independent")]
pub(crate) struct ReadCheck {
    /// The highest sequence number among the values that the read returned; zero if there is no value.
    pub(crate) newest: u64,
    pub(crate) stale: bool,
    pub(crate) duplicated: bool,
    pub(crate) resurrected: bool,
    /// True if another run writes the same record, so that the read could not be checked.
    pub(crate) foreign: bool,
}

impl WriteLedger {
    pub(crate) fn new(records: usize, has_shared_keys: bool, run: RunIdentity) -> Self {
        let shared_records = if has_shared_keys { records } else { 0 };
        Self {
            acknowledged: (0..records).map(|_| AtomicU64::new(0)).collect(),
            lineages: (0..shared_records).map(|_| Mutex::default()).collect(),
            unknown_writes: Mutex::default(),
            increments: <_>::default(),
            run,
        }
    }

    /// Returns the highest acknowledged sequence number of a record.
    pub(crate) fn acknowledged(&self, record: usize) -> u64 {
        self.acknowledged[record].load(Ordering::Acquire)
    }

    pub(crate) fn acknowledge(&self, record: usize, number: u64) {
        self.acknowledged[record].fetch_max(number, Ordering::AcqRel);
    }

    /// Records a write with an unknown outcome.
    pub(crate) fn record_unknown(&self, record: usize, number: u64) {
        let mut unknown_writes = self.unknown_writes.lock().unwrap_or_else(PoisonError::into_inner);
        unknown_writes.count += 1;
        if unknown_writes.count <= UNKNOWN_WRITES_MAX {
            unknown_writes.by_record.entry(record).or_default().push(number);
        }
    }

    fn lineage(&self, record: usize) -> Option<MutexGuard<'_, Lineage>> {
        Some(self.lineages.get(record)?.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Makes the values that this run has loaded the first writes of the shared records.
    pub(crate) fn end_loading(&self) {
        for record in 0..self.lineages.len() {
            let loaded = self.acknowledged(record);
            if loaded >= self.run.first_sequence()
                && let Some(mut lineage) = self.lineage(record)
            {
                lineage.begin(loaded, Vec::new());
                lineage.end(loaded, WriteOutcome::Acknowledged);
            }
        }
    }

    /// Records the start of a write that replaces the `read` values of a shared record. Returns the new
    /// value's sequence number.
    pub(crate) fn begin_shared_write(&self, record: usize, read: &[Bytes]) -> u64 {
        let parents: Vec<u64> = value_ids(record, read).map(|id| id.sequence).collect();
        let earliest = self.run.sequence_after(parents.iter().copied().max().unwrap_or(0));
        self.lineage(record).map_or(earliest, |mut lineage| lineage.begin(earliest, parents))
    }

    pub(crate) fn end_shared_write(&self, record: usize, sequence: u64, outcome: WriteOutcome) {
        if let Some(mut lineage) = self.lineage(record) {
            lineage.end(sequence, outcome);
        }
    }

    fn increments(&self, record: usize) -> &[AtomicU64; 2] {
        let zeros = || self.acknowledged.iter().map(|_| <_>::default()).collect();
        &self.increments.get_or_init(zeros)[record]
    }

    /// Records an increment, which was acknowledged or has ended with `error`.
    pub(crate) fn record_increment(&self, record: usize, error: Option<&ErrorBody>) {
        if error.is_none_or(|error| error.code == ErrorCode::UnknownOutcome) {
            self.increments(record)[usize::from(error.is_some())].fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Returns the lower and upper bound on the number of increments that were applied to a counter.
    pub(crate) fn increment_bounds(&self, record: usize) -> [u64; 2] {
        let [acked, unknown] =
            self.increments(record).each_ref().map(|count| count.load(Ordering::Relaxed));
        [acked, acked + unknown]
    }

    pub(crate) fn begin_read(&self, record: usize) -> ReadStart {
        ReadStart {
            sequence: self.acknowledged(record),
            shared_acknowledgements: self.lineage(record).map_or(0, |own| own.acknowledgements),
        }
    }

    /// Checks the values that a read returned for anomalies.
    pub(crate) fn check_read(
        &self,
        record: usize,
        values: &[Bytes],
        start: ReadStart,
    ) -> ReadCheck {
        let ids = || value_ids(record, values);
        let newest = ids().map(|id| id.sequence).max().unwrap_or(0);
        let mut foreign = ids().any(|id| self.run.is_foreign(id));
        let mut lineage = self.lineage(record);
        if let Some(lineage) = &mut lineage {
            lineage.has_foreign_writes |= foreign;
            foreign = lineage.has_foreign_writes;
        }
        let stale = !foreign && newest < start.sequence;
        let mut result = ReadCheck { newest, stale, foreign, ..ReadCheck::default() };
        if foreign || (values.len() < 2 && lineage.is_none()) {
            return result;
        }
        let mut returned: Vec<u64> =
            ids().filter(|id| id.run == self.run.id).map(|id| id.sequence).collect();
        returned.sort_unstable();
        result.duplicated = returned.windows(2).any(|pair| pair[0] == pair[1]);
        if let Some(lineage) = lineage {
            result.stale |= lineage.is_stale(&returned, start.shared_acknowledgements);
            result.resurrected = lineage.has_resurrected(&returned);
            return result;
        }
        let unknown_writes = self.unknown_writes.lock().unwrap_or_else(PoisonError::into_inner);
        let unknown = unknown_writes.by_record.get(&record);
        let is_unknown = |number| unknown.is_some_and(|unknown| unknown.contains(&number));
        result.resurrected = unknown_writes.count <= UNKNOWN_WRITES_MAX
            && returned.into_iter().any(|number| number < newest && !is_unknown(number));
        result
    }
}

fn value_ids(record: usize, values: &[Bytes]) -> impl Iterator<Item = ValueId> {
    values.iter().filter_map(move |value| key_value_generator::identify(record, value))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(record: usize, run: u32, sequence: u64) -> Bytes {
        key_value_generator::generate(record, ValueId { run, sequence }, 20)
    }

    fn check(ledger: &WriteLedger, values: &[Bytes]) -> ReadCheck {
        ledger.check_read(3, values, ledger.begin_read(3))
    }

    fn check_values(ledger: &WriteLedger, numbers: &[u64]) -> ReadCheck {
        let values = numbers.iter().map(|number| value(3, ledger.run.id, *number));
        check(ledger, &values.collect::<Vec<_>>())
    }

    #[test]
    fn record_that_a_simultaneous_run_writes_is_not_checked() {
        let run = RunIdentity::new();
        let foreign = [value(3, !run.id, run.first_sequence() + 1)];
        for has_shared_keys in [false, true] {
            let ledger = WriteLedger::new(4, has_shared_keys, run);
            ledger.acknowledge(3, run.first_sequence() + 2);
            ledger.end_loading();
            let earlier = check(&ledger, &[value(3, !run.id, run.first_sequence() - 1)]);
            assert!(earlier.stale && !earlier.foreign);
            let simultaneous = check(&ledger, &foreign);
            assert!(simultaneous.foreign && !simultaneous.stale);
            let next = ledger.begin_shared_write(3, &foreign) + 2;
            assert!(!check_values(&ledger, &[next]).stale);
        }
    }

    #[test]
    fn read_missing_acknowledged_write_is_flagged_stale() {
        let ledger = WriteLedger::new(4, false, RunIdentity::new());
        ledger.acknowledge(3, 5);
        ledger.acknowledge(3, 4);
        assert_eq!(ledger.acknowledged(3), 5);
        assert!(check_values(&ledger, &[4]).stale);
        assert!(check_values(&ledger, &[]).stale);
        assert!(!check_values(&ledger, &[2, 5]).stale);
        assert!(!check_values(&ledger, &[6]).stale);
        let other = [value(2, ledger.run.id, 9)];
        assert_eq!(check(&ledger, &other).newest, 0, "a value of another record");
    }

    #[test]
    fn overwritten_value_in_read_is_flagged_resurrected() {
        let ledger = WriteLedger::new(4, false, RunIdentity::new());
        ledger.acknowledge(3, 6);
        assert!(check_values(&ledger, &[5, 6]).resurrected);
        ledger.record_unknown(3, 5);
        assert_eq!(check_values(&ledger, &[5, 6]), ReadCheck { newest: 6, ..ReadCheck::default() });
        assert!(check_values(&ledger, &[4, 5, 6]).resurrected);
        let values = [value(3, !ledger.run.id, 1), value(3, ledger.run.id, 6)];
        assert!(!check(&ledger, &values).resurrected, "of an earlier run");
    }

    #[test]
    fn value_returned_twice_is_flagged_duplicated() {
        let ledger = WriteLedger::new(4, false, RunIdentity::new());
        assert!(check_values(&ledger, &[6, 6]).duplicated);
        assert!(!check_values(&ledger, &[5, 6]).duplicated);
    }
}
